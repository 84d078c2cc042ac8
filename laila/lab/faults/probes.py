"""Measure a node with standard programs that run on it: its processes, its port, and writes to its disks.

These probes are independent of the mechanism that a fault uses. A port that did not answer before the fault proves
nothing during it, so a port's probe is created while the node still answers.
"""

from __future__ import annotations

import errno
import inspect
import json
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address

from laila.errors import LabError, LailaError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Restarts
from laila.lab.drivers.linux import local_addresses
from laila.lab.remote.fault_agent.probes import PROBE_PORTS
from laila.lab.remote.proc import ProcessInfo, process_info
from laila.lab.remote.supervisor import last_line
from laila.lab.topology import KubernetesSpec
from laila.system.host_port import format_address, split_address
from laila.system.line_channel import Output

EXEC_TIMEOUT = 30.0
"""The timeout for a small program on a busy node, in seconds."""
DISK_TIMEOUT = 60.0
"""The timeout for a program that waits for a disk, in seconds."""
_SILENCE_TIMEOUT = 1.0
"""Seconds without an answer that count as silence; an answer takes milliseconds."""
SOURCE_PORTS = PROBE_PORTS[len(PROBE_PORTS) // 4 :]
"""The ports from which the lab connects to a node's own port. The lower probe ports are left to sinks."""
Sources = Sequence[tuple[str, int]]
_HERE = ""
_ERRNOS = {
    "No space left on device": "ENOSPC",
    "Read-only file system": "EROFS",
    "No such file or directory": "ENOENT",
    "Input/output error": "EIO",
    "Permission denied": "EACCES",
    "Disk quota exceeded": "EDQUOT",
}
_EVERY_STAT = (
    'for each in /proc/[0-9]*/stat; do read -r line <"$each" && echo "$line"; done 2>/dev/null; true'
)


def shell(driver: Driver, node: str, script: str, *args: str, timeout: float = EXEC_TIMEOUT) -> Output:
    """Run a shell script on the node, with messages in English; `args` are $1, $2 …"""
    return driver.exec(node, shell_argv(script, args), timeout=timeout)


def shell_argv(script: str, args: Sequence[str]) -> list[str]:
    return ["env", "LC_ALL=C", "sh", "-c", script, "sh", *args]


def run_script(
    driver: Driver, node: str, action: str, script: str, *args: str, at_state: bool = False
) -> list[str]:
    """Run a script that may wait for a disk, and return its lines. Raises LabError that names the `action`.

    With `at_state`, the script needs only the state directory, so the node may be paused or down.
    """
    stopped = at_state and driver.state(node) is not NodeState.RUNNING
    run = driver.files.exec_offline if stopped else driver.exec
    output = run(node, shell_argv(script, args), timeout=DISK_TIMEOUT)
    if output.code:
        raise LabError(f"cannot {action} on {node}: {reason(output)}")
    return output.stdout.decode("utf-8", "surrogateescape").splitlines()


def reason(output: Output) -> str:
    """Return the errno name from a failed program's output, such as ENOSPC, or else its last line."""
    message = (output.stdout + output.stderr).decode("utf-8", "replace")
    known = next((word for text, word in _ERRNOS.items() if text in message), "")
    return known or last_line(message, f"exit code {output.code}")


# -- processes


def process_tree(driver: Driver, name: str) -> list[ProcessInfo]:
    """The processes of a running node, the main process first, without programs that the lab runs on it.

    Raises LabError when there is no shell on the node, or when the main process is not visible there.
    """
    output = shell(driver, name, _EVERY_STAT)
    seen = {
        process.pid: process for line in output.stdout.splitlines() if (process := ProcessInfo.parse(line))
    }
    main = seen.get(driver.main_pid(name))
    if main is None:
        stderr = output.stderr.decode("utf-8", "replace").strip()
        detail = f": {stderr}" if stderr else ""
        raise LabError(f"the main process of {name} is not visible on the node{detail}")
    processes = [main]
    for process in processes:  # the list grows in the loop
        processes += [
            child for child in seen.values() if child.parent == process.pid and child not in processes
        ]
    return processes


def incarnation(driver: Driver, name: str) -> str:
    """The main process of a running node as `pid/start time`; empty when it cannot be read.

    For a pod it is the container, because the image need not have a shell. On this machine the kernel is asked
    directly, because running a program in a container takes 0.1 s of processor time.
    """
    try:
        if isinstance(driver.topology.source, KubernetesSpec):
            return driver.require(Restarts).started_at(name)
        if pid := driver.local_pid(name):
            return str(process_info(pid) or "")
        return str(process_tree(driver, name)[0])
    except LabError, OSError:
        return ""


KILLED = (-9, 137)
"""Exit codes of a process that was killed by SIGKILL."""


def exit_message(driver: Driver, name: str) -> str:
    """Return a message with the exit code of a node that has exited, or an empty string while it is running."""
    if driver.state(name) is not NodeState.EXITED:
        return ""
    code = driver.exit_status(name).code
    return f"{name} has exited{'' if code is None else f' with code {code}'}"


# -- the port


def own_sources(host: str) -> Sources:
    """Return the local addresses by which a network fault tells the lab's connections to `host` from the test's.

    They name an interface, so that runs on different networks do not compete for the few ports.
    """
    with suppress(ValueError, OSError):  # a host name, or no route: not a container of this machine
        if not ip_address(host).is_loopback:
            local = local_addresses.source_for(host)
            return [(local, port) for port in SOURCE_PORTS]
    return ()


def connect_from(sources: Sources, host: str, port: int, timeout: float) -> socket.socket:
    """Connect from the first free address of `sources`, or else from any port. Raises OSError."""
    for source in sources:
        try:
            return socket.create_connection((host, port), timeout, source)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    return socket.create_connection((host, port), timeout)


def connect_probe(host: str, port: int, timeout: float, sources: Sources = ()) -> tuple[float, str]:
    """Connect and wait for a byte. Return the elapsed seconds and the failure reason, which is empty on success.

    Any byte is an answer, whatever the protocol: the probe sends an HTTP request, and other servers answer it with an
    error. A frozen program's port still accepts connections, because the kernel does that, but no byte comes back.
    This function and `connect_from` also run standalone on a node, so they use only `errno`, `socket` and `time`.
    """
    began = time.monotonic()
    why = ""
    try:
        with connect_from(sources, host, port, timeout) as connection:
            connection.settimeout(max(0.01, timeout - (time.monotonic() - began)))
            connection.sendall(b"GET / HTTP/1.0\r\nUser-Agent: laila-lab\r\n\r\n")  # exchanges.PORT_PROBE
            if not connection.recv(1):
                why = "closes the connection without an answer"
    except TimeoutError:
        why = f"is silent for {time.monotonic() - began:.1f} s"
    except OSError as error:
        why = f"refuses ({error.strerror or error})"
    return time.monotonic() - began, why


@dataclass(frozen=True, slots=True)
class PeerProbe:
    """The port of one node, and the place from which it is probed: this machine, or another node."""

    driver: Driver
    host: str
    port: int
    source: str
    before: float = 0.0
    """Seconds in which the port answered when this probe was created."""

    @classmethod
    def of(cls, driver: Driver, node: str, timeout: float = 2.0) -> PeerProbe | None:
        """Create a probe for a running node.

        Return None if it does not answer, since later silence would prove nothing.
        """
        try:
            return cls.require(driver, node, timeout)
        except LabError:
            return None

    @classmethod
    def require(cls, driver: Driver, node: str, timeout: float = 2.0) -> PeerProbe:
        """Like `of`, but raise a LabError that says what has happened at each place from which it was probed."""
        address = driver.address(node)
        spec = driver.topology.node(node)
        port = address.ports.get(spec.probe, address.port)
        declared = spec.ports.get(spec.probe, spec.port or port)
        if not port:
            raise LabError(f"{node} has no port")
        probes = [cls(driver, address.host, port, name) for name in driver.topology.names if name != node]
        with suppress(LailaError):  # this machine does not reach the port, or the node has none
            probes.insert(0, cls(driver, *split_address(driver.reach(node, declared)), _HERE))
        problems = []
        for probe in probes:
            try:
                seconds, why = probe._connect(timeout)
            except LailaError as error:
                problems.append(f"{probe.source} cannot probe it: {error}")
                continue
            if not why:
                return replace(probe, before=seconds)
            problems.append(f"from {probe.source or 'this machine'} it {why}")
        raise LabError("; ".join(problems) or "there is no place from which to probe it")

    def silence(self) -> str:
        """Describe how the port fails to answer; empty if it answers."""
        try:
            why = self._connect(_SILENCE_TIMEOUT)[1]
        except LailaError as error:
            return f"no node is left to probe it ({error})"
        return why and f"now it {why}"

    def __str__(self) -> str:
        origin = f", probed from {self.source}" if self.source else ""
        return f"{format_address(self.host, self.port)}{origin}"

    def _connect(self, timeout: float) -> tuple[float, str]:
        """Call `connect_probe` here or on another node. Raises a LailaError if that is not possible."""
        if self.source == _HERE:
            return connect_probe(self.host, self.port, timeout, own_sources(self.host))
        if (state := self.driver.state(self.source)) is not NodeState.RUNNING:
            raise LabError(f"{self.source} is {state.value}")
        # From these ports, a network fault does not count it as the system's.
        sources = [("", port) for port in SOURCE_PORTS]
        call = (
            f"print(json.dumps(connect_probe(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), {sources})))"
        )
        imports = "from __future__ import annotations\nimport errno, json, socket, sys, time"
        program = "\n".join(
            [imports, inspect.getsource(connect_from), inspect.getsource(connect_probe), call]
        )
        args = ["python3", "-c", program, self.host, str(self.port), str(timeout)]
        output = self.driver.exec(self.source, args, timeout=timeout + EXEC_TIMEOUT)
        if output.code:
            raise LabError(f"python3 has ended with the exit code {output.code} on {self.source}")
        seconds, why = json.loads(output.stdout)
        return seconds, why


# -- disks


def written(driver: Driver, node: str, place: str, kib: int = 64) -> str:
    """Write and fsync a file of `kib` KiB, and remove it. Returns the error, such as ENOSPC; empty on success."""
    script = 'dd if=/dev/zero of="$1" bs=1024 count="$2" conv=fsync 2>&1; code=$?; rm -f "$1" 2>/dev/null; exit $code'
    file = f"{place}/.lab-probe-{secrets.token_hex(4)}"
    output = shell(driver, node, script, file, str(kib), timeout=DISK_TIMEOUT)
    return "" if output.code == 0 else reason(output)


def fsync_seconds(driver: Driver, node: str, place: str, kib: int) -> float:
    """Write and fsync a new file of `kib` KiB on the node, and return the seconds taken, including call overhead.

    Raises LabError with the reason, such as ENOSPC, on failure.
    """
    began = time.monotonic()
    if why := written(driver, node, place, kib):
        raise LabError(f"cannot write {kib} KiB to {place} on {node}: {why}")
    return time.monotonic() - began


def free_kib(driver: Driver, node: str, place: str) -> tuple[int, int]:
    """Return the space available to an ordinary user and the file system's size, both in KiB. Raises LabError."""
    [line] = run_script(driver, node, f"read the free space of {place}", 'stat -f -c "%a %b %S" "$1"', place)
    free, blocks, size = map(int, line.split())
    return free * size >> 10, blocks * size >> 10
