"""The lab's node supervisor, which runs on this machine and on the hosts of the ssh driver.

It starts, signals, reads and removes a run's processes and files there. It needs only Python and Linux.

`serve` reads requests as JSON lines from stdin, answers each with one line, and exits when stdin is closed. `keep`
starts a node, waits for it and records its exit code, so nodes keep running without `serve`. `beside` executes a
program in a node's environment. `end` stops fault agents, for callers that need root to do so.

When `serve` loses its controller, it undoes what that controller has done to the nodes: see `Host.recover`.

Everything that a run starts has marks in its environment: the run's id, the node's name, and a token for each extra
program on a node. That is how it is found again, including its forks. A process is identified by its pid, start time
and boot.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import functools
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from laila.lab.remote import proc
from laila.lab.remote.proc import PROC, ProcessInfo, process_info, start_time
from laila.lab.remote.program import ARCHIVE, FAULT_AGENT, FILE, SUPERVISOR, command
from laila.system.json_lines import LineServer, write_stdout

T = TypeVar("T")

# Environment variables that mark processes. HELPER is 1 for this program, `agent` for a fault agent.
RUN = "LAILA_LAB_RUN"
NODE = "LAILA_LAB_NODE"
TOKEN = "LAILA_LAB_TOKEN"  # noqa: S105  # the name of a variable
HELPER = "LAILA_LAB_HELPER"

FOLDER = "laila-lab"
IDLE_TIMEOUT = 900
"""Seconds without a request after which `serve` exits, assuming that its connection was silently lost."""
LEASE = 10.0
"""Seconds after which a supervisor or a fault agent undoes its faults, unless its controller renews the lease."""
INHERITED = ("HOME", "LANG", "LC_ALL", "LOGNAME", "PATH", "TMPDIR", "TZ", "USER")
WATCHED = {signal.SIGCHLD, signal.SIGTERM, signal.SIGINT}
PORT_OFFSETS = 80
"""A node gets the ports that it declares if they are free, else each plus 1, and so on. After this many attempts it
gets any free ports.
"""
_MAX_REQUEST = 1 << 30
"""The size of the largest request, in bytes. One may hold the files of all nodes."""
_EXECVE_TIMEOUT = 2.0
"""Seconds that execve may take on a busy machine."""
SIGNAL_TIMEOUT = 20.0
"""Seconds that processes may take to end or stop after a signal, on a busy machine."""
_EXIT_CODE_TIMEOUT = 10.0
"""Seconds that a keeper may take to record the exit code of its node, on a busy machine."""


class SupervisorError(Exception):
    """The request failed. The controller shows the message."""


# -- processes


def environment_of(pid: int) -> bytes:
    """Return a process's NAME=VALUE items, each between NULs. Raises OSError if it has exited or is another user's.

    During execve, Linux shows no environment for a process: a read returns nothing, or fails with ESRCH. This was
    measured in 1 of 130 reads, for a process that does little else. So an empty environment is read again.
    """
    deadline = time.monotonic() + _EXECVE_TIMEOUT
    while True:
        try:
            content = proc.read(pid, "environ")
        except ProcessLookupError:
            content = b""
        if content or not _is_active(pid) or time.monotonic() > deadline:
            return b"\0" + content + b"\0"
        time.sleep(0.001)


def _is_active(pid: int) -> bool:
    """Whether a process runs, or waits for a disk. Raises OSError if it is gone."""
    process = ProcessInfo.parse(proc.read(pid, "stat"))
    return process is not None and process.state in "RD"


@functools.cache
def boot() -> str:
    return (PROC / "sys/kernel/random/boot_id").read_text().strip()


def missing_capabilities(status: str) -> list[str]:
    """The capabilities that faults need and a process lacks. `status` is the text of its /proc/PID/status."""
    effective = int(status.partition("CapEff:")[2].split()[0], 16)
    return [name for name, bit in (("SYS_ADMIN", 21), ("NET_ADMIN", 12)) if not effective >> bit & 1]


def marked(*marks: tuple[str, str]) -> list[int]:
    """Return the pids of other live processes whose environment has all of these marks. Empty except on Linux."""
    wanted = [f"\0{name}={value}\0".encode() for name, value in marks]
    pids = []
    names = os.listdir(PROC) if PROC.exists() else ()  # noqa: PTH208  hundreds of names, and no paths are needed
    for pid in {int(name) for name in names if name.isdigit()} - {os.getpid()}:
        with contextlib.suppress(OSError):  # it ended, or belongs to another user
            environment = environment_of(pid)
            if all(item in environment for item in wanted) and process_info(pid):
                pids.append(pid)
    return sorted(pids)


def family_of(leader: int | None) -> list[int]:
    """Return the pids of the live processes in the group of `leader`, and of their descendants; none without one."""
    pids = []
    children: dict[int, list[int]] = {}
    for name in os.listdir(PROC) if leader else ():  # noqa: PTH208  as in `marked`
        with contextlib.suppress(OSError):  # it ended
            if not name.isdigit() or (process := process_info(int(name))) is None:
                continue
            if os.getpgid(process.pid) == leader:
                pids.append(process.pid)
            else:
                children.setdefault(process.parent, []).append(process.pid)
    for pid in pids:  # the list grows by one generation after the other
        pids += children.pop(pid, ())
    return pids


def signal_all(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def until(done: Callable[[], T], timeout: float, every: float = 0.01) -> T:
    """Call `done` until it returns something true, for at most `timeout` seconds. Return its last result."""
    deadline = time.monotonic() + timeout
    while not (result := done()) and time.monotonic() <= deadline:
        time.sleep(every)
    return result


def run_program(args: list[str], timeout: float, cwd: str | None = None) -> subprocess.CompletedProcess[str]:
    """Run a program to completion without input, and capture its output. Raises OSError, subprocess.TimeoutExpired."""
    return subprocess.run(
        args, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=timeout, cwd=cwd
    )


def last_line(output: str, default: str) -> str:
    """The last line of a program's output, which usually says why it failed.

    Lines without words are skipped, such as the rule that ends the traceback of an ExceptionGroup.
    """
    return next(
        (line for line in reversed(output.strip().splitlines()) if any(map(str.isalnum, line))), default
    )


def end(find: Callable[[], list[int]], timeout: float = SIGNAL_TIMEOUT) -> list[int]:
    """Send SIGKILL to the processes that `find` returns until none is left, including any forked meanwhile.

    Returns the pids that survived.
    """

    def gone() -> bool:
        signal_all(pids := find(), signal.SIGKILL)
        return not pids

    return [] if until(gone, timeout) else find()


def agents_of(run: str, token: str = "") -> list[int]:
    """Pids of the fault agents of a run on this machine, or of the one with a token."""
    return marked((RUN, run), (HELPER, "agent"), *([(TOKEN, token)] if token else []))


def end_agents(run: str, token: str = "") -> None:
    """Stop fault agents: send SIGTERM, give them time to undo their faults, then send SIGKILL."""
    signal_all(agents := agents_of(run, token), signal.SIGTERM)
    if agents and not until(lambda: not agents_of(run, token), 5.0):
        end(lambda: agents_of(run, token))


# -- files


def write_whole(path: Path, data: str | bytes) -> None:
    """Replace a file atomically, so that a reader sees the old bytes or the new ones. Only its owner can read it."""
    new = path.with_name(path.name + ".new")
    new.touch(mode=0o600)
    new.write_bytes(data.encode() if isinstance(data, str) else data)
    new.replace(path)


def read_json(path: Path) -> dict[str, Any]:
    """The contents of a JSON file; empty when the file is missing or damaged."""
    try:
        return dict(json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError):
        return {}


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    lock = os.open(directory, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):  # some network file systems do not lock directories
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield
    finally:
        os.close(lock)


def part(path: Path, offset: int, limit: int) -> dict[str, Any]:
    with path.open("rb") as file:
        file.seek(offset)
        return {"data": base64.b64encode(file.read(limit)).decode()}


def mounted(below: Path, device: str = "", process: str = "self") -> list[Path]:
    """Return the mount points at and below a directory, in the order in which they were mounted.

    They are those in the mount namespace of `process`, and are limited to one device if `device` is given.
    """
    try:
        lines = (PROC / process / "mounts").read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return []  # no /proc here, and nothing of ours is mounted; or the process ended
    below = below.resolve()
    entries = [line.split()[:2] for line in lines]
    # In this list a space is \040.
    points = [
        re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), place)
        for what, place in entries
        if not device or what == device
    ]
    return [Path(place) for place in points if Path(place).is_relative_to(below)]


def unmount(below: Path) -> list[str]:
    """Unmount everything at and below a directory. Returns the mounts that are left.

    A killed process no longer shows its environment but may still have files open, so this retries for a while.
    """

    def done() -> bool:
        for place in reversed(mounted(below)):
            run_program(["umount", str(place)], 20)
        return not mounted(below)

    until(done, SIGNAL_TIMEOUT, every=0.1)
    return [f"mount {place}" for place in mounted(below)]


def remove_tree(path: Path) -> list[str]:
    """Unmount everything below a directory, then remove it. Return what is left.

    Nothing is removed while any mount remains.
    """
    if still := unmount(path):
        return still

    def gone() -> bool:
        shutil.rmtree(path, ignore_errors=True)
        return not path.exists()

    return [] if until(gone, 2.0) else [str(path)]


class Supervisor:
    """The nodes below one directory, and the operations on them that all drivers use.

    The methods named `op_…` are the operations, and their arguments are the fields of the request. An operation that
    returns None has an empty result.
    """

    def __init__(self, root: Path, run: str = "") -> None:
        self.root = root
        self.run = run or os.environ.get(RUN, root.name)

    def make(self, program: bytes, nodes: dict[str, dict[str, tuple[str, int]]]) -> None:
        """Write the lab's program, and create the nodes' directories. Their files map paths to base64 and a mode."""
        for part in ("", "nodes", "volumes", "faults"):
            (self.root / part).mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(self.root / ARCHIVE, program)
        for name, files in nodes.items():
            for part in ("", "state", "files", "client"):
                (self.node(name) / part).mkdir(mode=0o700, exist_ok=True)
            for path, (data, mode) in files.items():
                write_whole(self.node(name) / path, base64.b64decode(data))
                (self.node(name) / path).chmod(mode)

    def execute(self, request: dict[str, Any]) -> dict[str, Any]:
        """Call the method `op_…` that a request names. Raises SupervisorError."""
        arguments = {name: value for name, value in request.items() if name not in ("op", "timeout")}
        try:
            return getattr(self, f"op_{request['op']}")(**arguments) or {}
        except OSError as error:
            raise SupervisorError(
                f"{error.filename}: {error.strerror}" if error.filename else str(error)
            ) from error
        except subprocess.TimeoutExpired as error:
            raise SupervisorError(str(error)) from error

    def end_all(self) -> list[int]:
        """End every process of this run here, keepers before their nodes. Returns the pids that are left."""
        end(lambda: marked((RUN, self.run), (HELPER, "1")))
        nodes = [directory.name for directory in self.root.glob("nodes/*")]
        return end(
            lambda: sorted(set(marked((RUN, self.run))).union(*(family_of(self.pid(name)) for name in nodes)))
        )

    def node(self, name: str) -> Path:
        return self.root / "nodes" / name

    def inside(self, name: str, path: str) -> Path:
        """Resolve a path in a node's state directory, refusing any that escapes it, even through a link."""
        state = (self.node(name) / "state").resolve()
        target = (state / path).resolve()
        if target != state and state not in target.parents:
            raise SupervisorError(f"{path!r} is not inside the state directory of {name}")
        return target

    def pid(self, name: str) -> int | None:
        """Return the node's pid, or None if it is not running."""
        record = read_json(self.node(name) / "process")
        if record and record["boot"] == boot() and start_time(record["pid"]) == record["started"] != "":
            return int(record["pid"])
        return None

    def state(self, name: str) -> str:
        """Return the node's state.

        `paused` means paused by the lab. A node that something else has stopped must still be killed if it does not
        exit.
        """
        if self.pid(name) is not None:
            return "paused" if (self.node(name) / "paused").exists() else "running"
        known = any((self.node(name) / file).exists() for file in ("process", "exit"))
        return "exited" if known else "absent"

    def processes_of(self, name: str) -> list[int]:
        """The pids of the node and of every program on it."""
        # Servers such as Redis and nginx overwrite their environment, and so the marks, with a process title.
        # The children of PostgreSQL also leave its process group.
        return sorted({*marked((RUN, self.run), (NODE, name)), *family_of(self.pid(name))})

    def op_hello(self) -> dict[str, Any]:
        return {
            "root": str(self.root),
            "python": sys.executable,
            "version": list(sys.version_info[:3]),
            "system": os.uname().sysname,
            "machine": os.uname().machine,
            "kernel": os.uname().release,
            "connection": os.environ.get("SSH_CONNECTION", "").split(),
        }

    def op_state(self, node: str) -> dict[str, Any]:
        return {"state": self.state(node), "pid": self.pid(node)}

    def op_start(self, node: str, argv: list[str], environment: dict[str, str]) -> None:
        """Start a node through its keeper."""
        directory = self.node(node)
        state = self.state(node)
        if state not in ("absent", "exited"):
            raise SupervisorError(f"cannot start {node}: it is {state}")
        written = directory / "exit"
        if state == "exited":
            until(written.exists, _EXIT_CODE_TIMEOUT)
            written.unlink(missing_ok=True)
        inherited = {name: os.environ[name] for name in INHERITED if name in os.environ}
        path = f"{Path(sys.executable).parent}:{inherited.get('PATH') or os.defpath}"
        marks = {RUN: self.run, NODE: node, "PYTHONUNBUFFERED": "1"}
        write_whole(
            directory / "environment", json.dumps({**inherited, "PATH": path, **environment, **marks})
        )
        subprocess.run(  # it daemonizes, so nobody has to wait for it
            [*command(SUPERVISOR, self.root / ARCHIVE), "keep", node, *argv],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={**os.environ, RUN: self.run, HELPER: "1"},
            start_new_session=True,
        )
        until(lambda: self.pid(node) or written.exists(), 20.0)
        if error_message := read_json(written).get("error"):
            raise SupervisorError(f"cannot start {node}: {error_message}")

    def op_terminate(self, node: str) -> None:
        pid = self.pid(node)
        signal_all([] if pid is None else [pid], signal.SIGTERM)

    def op_kill(self, node: str) -> dict[str, Any]:
        """Kill the node first, then every program on it."""
        pid = self.pid(node)
        signal_all([] if pid is None else [pid, *family_of(pid)], signal.SIGKILL)
        return {"left": end(lambda: self.processes_of(node))}

    def op_exit_code(self, node: str) -> dict[str, Any]:
        written = self.node(node) / "exit"
        until(written.exists, _EXIT_CODE_TIMEOUT)
        return {"code": read_json(written).get("code")}

    def op_pause(self, node: str) -> dict[str, Any]:
        def still() -> bool:
            processes = filter(None, map(process_info, self.processes_of(node)))
            moving = [process.pid for process in processes if process.state not in "Tt"]
            signal_all(moving, signal.SIGSTOP)
            return not moving

        (self.node(node) / "paused").touch()  # first, so that a later command can resume the node
        return {"still": until(still, SIGNAL_TIMEOUT)}

    def op_resume(self, node: str) -> None:
        signal_all(self.processes_of(node), signal.SIGCONT)
        (self.node(node) / "paused").unlink(missing_ok=True)

    def op_end(self, token: str, sudo: bool = False) -> dict[str, Any]:
        """End a program on a node, or an agent, together with everything it started."""
        end_agents(self.run, token)
        self.end_agents_as_root(sudo, token)
        return {"left": end(lambda: marked((RUN, self.run), (TOKEN, token)))}

    def end_agents_as_root(self, sudo: bool, token: str) -> None:
        program = self.root / ARCHIVE
        if sudo and os.getuid() and program.exists():
            with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                run_program(["sudo", "-n", *command(SUPERVISOR, program), "end", token], 60)

    def op_run(self, node: str, argv: list[str], seconds: float) -> dict[str, Any]:
        """Run a program to completion. It is not marked as the node's, so the node may be paused or down."""
        try:
            done = subprocess.run(
                argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=seconds, check=False
            )
        except subprocess.TimeoutExpired:
            raise SupervisorError(f"a program for {node} did not finish within {seconds:g} s") from None
        streams = {"stdout": done.stdout, "stderr": done.stderr}
        return {
            "code": done.returncode,
            **{name: base64.b64encode(data).decode() for name, data in streams.items()},
        }

    def op_write(self, node: str, path: str, data: str, first: bool) -> None:
        target = self.inside(node, path)
        target.parent.mkdir(parents=True, exist_ok=True)
        with target.open("wb" if first else "ab") as file:
            file.write(base64.b64decode(data))

    def op_put(self, path: str, data: str) -> None:
        """Replace a file of the run. A program that has the old file open keeps seeing it."""
        write_whole(self.root / path, base64.b64decode(data))

    def op_shift_clock(self, node: str, data: str) -> None:
        write_whole(self.node(node) / "clock", base64.b64decode(data))

    def op_read(self, node: str, path: str, offset: int, limit: int) -> dict[str, Any]:
        return part(self.inside(node, path), offset, limit)

    def op_log(self, node: str, offset: int, limit: int) -> dict[str, Any]:
        path = self.node(node) / "log"
        return part(path, offset, limit) if path.exists() else {"data": ""}

    def op_assertions(self, node: str, offset: int, limit: int) -> dict[str, Any]:
        path = self.node(node) / "assertions"
        return part(path, offset, limit) if path.is_file() else {"data": ""}


class Host(Supervisor):
    """The operations on a whole host, which the ssh driver uses."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self._held: list[socket.socket] = []
        """Sockets that are bound and never listen. They reserve the nodes' ports as long as this program runs."""
        self._undo: dict[tuple[str, str], Callable[[], object]] = {}
        """What ends each of the controller's faults, by node and fault."""

    # -- faults end when the controller is lost

    def recover(self) -> None:
        """End the controller's faults, newest first. Stopped nodes start last, when their files are intact again."""
        for key in sorted(reversed(self._undo), key=lambda key: key[1] == "stop"):
            # One failure must not keep the other faults. `laila lab gc` tries again, and reports it.
            with contextlib.suppress(SupervisorError, OSError):
                self._undo.pop(key)()

    def op_renew(self) -> None:
        """Do nothing. Every request renews the lease."""

    def op_release(self) -> None:
        """Let the current faults outlive the controller."""
        self._undo.clear()

    def op_on_loss(self, node: str, fault: str, argv: list[str]) -> None:
        """Set the command that ends a fault. An empty one means that the fault is over."""
        self._undo.pop((node, fault), None)
        if argv:
            self._undo[node, fault] = lambda: self.op_run(node, argv, 60)

    def op_shift_clock(self, node: str, data: str) -> None:
        no_shift = bytes(len(base64.b64decode(data)))
        self._undo[node, "clock"] = lambda: write_whole(self.node(node) / "clock", no_shift)
        super().op_shift_clock(node, data)

    def op_pause(self, node: str) -> dict[str, Any]:
        self._undo[node, "pause"] = lambda: self.op_resume(node)
        return super().op_pause(node)

    def op_resume(self, node: str) -> None:
        super().op_resume(node)
        self._undo.pop((node, "pause"), None)

    def op_terminate(self, node: str) -> None:
        self._restart_on_loss(node)
        super().op_terminate(node)

    def op_kill(self, node: str) -> dict[str, Any]:
        self._restart_on_loss(node)
        return super().op_kill(node)

    def _restart_on_loss(self, node: str) -> None:
        def restart() -> None:
            until(lambda: self.state(node) == "exited", SIGNAL_TIMEOUT)  # it may still be shutting down
            if last_start := read_json(self.node(node) / "start"):
                self.op_start(node, **last_start)

        self._undo[node, "stop"] = restart

    def op_start(self, node: str, argv: list[str], environment: dict[str, str]) -> None:
        self._undo.pop((node, "stop"), None)
        # The supervisor of a lost controller and that of `laila lab gc` may both start the node.
        with locked(self.node(node)):
            write_whole(self.node(node) / "start", json.dumps({"argv": argv, "environment": environment}))
            super().op_start(node, argv, environment)

    # -- the run

    def op_version(self, name: str, arguments: list[str]) -> dict[str, Any]:
        """Return the version of a Python package: the second word that Python prints with these arguments."""
        done = run_program([sys.executable, *arguments], 60, cwd="/")
        if done.returncode:
            why = last_line(done.stderr, "it printed nothing")
            raise SupervisorError(f"{sys.executable} has no {name} that works: {why}")
        return {"version": done.stdout.split()[1]}

    def op_make(
        self,
        nodes: dict[str, dict[str, tuple[str, int]]],
        ports: dict[str, list[int]],
        volumes: list[dict[str, Any]],
        ipv6: bool,
    ) -> dict[str, Any]:
        self.make(FILE.read_bytes(), nodes)
        caveats = {spec["name"]: make_volume(spec) for spec in volumes}
        return {
            "ports": self._choose_ports(ports, ipv6),
            "caveats": {name: why for name, why in caveats.items() if why},
        }

    def op_leave_mark(self, path: str, name: str) -> None:
        (Path(path) / name).touch()

    def op_marks(self, path: str) -> dict[str, Any]:
        return {"names": sorted(entry.name for entry in Path(path).iterdir())}

    def op_remains(self, volumes: list[str]) -> dict[str, Any]:
        helpers = marked((RUN, self.run), (HELPER, "1"))
        mine = [pid for pid in marked((RUN, self.run)) if pid not in helpers]
        paths = [path for path in (str(self.root), *volumes) if Path(path).exists()]
        return {"found": [f"process {pid}" for pid in mine] + paths}

    def op_end_all(self, sudo: bool) -> dict[str, Any]:
        """End every process of this run here. Fault agents first undo their faults."""
        self._undo.clear()
        end_agents(self.run)
        self.end_agents_as_root(sudo, "")
        undo_faults(self.root)
        for held in self._held:
            held.close()
        self._held.clear()
        return {"left": [f"process {pid}" for pid in self.end_all()]}

    def op_clear(self, volumes: list[str]) -> dict[str, Any]:
        """Remove this run's files."""
        left = [leftover for path in (self.root, *map(Path, volumes)) for leftover in remove_tree(path)]
        with contextlib.suppress(OSError):  # other runs are there
            self.root.parent.rmdir()
        return {"left": left}

    # -- ports, chosen under a lock for all runs of this user, whose files reserve theirs

    def _choose_ports(self, declared: dict[str, list[int]], ipv6: bool) -> dict[str, list[int]]:
        chosen: dict[str, list[int]] = {}
        with locked(self.root.parent):
            files = self.root.parent.glob("*/nodes/*/ports")
            taken = {port for file in files for port in read_json(file).get("ports", [])}
            for name, ports in declared.items():
                chosen[name] = self._free_ports(ports, taken, ipv6)
                taken.update(chosen[name])
                write_whole(self.node(name) / "ports", json.dumps({"ports": chosen[name]}))
        return chosen

    def _free_ports(self, declared: list[int], taken: set[int], ipv6: bool) -> list[int]:
        for offset in range(min(PORT_OFFSETS, 65536 - max(declared, default=0))):
            ports = [port + offset for port in declared]
            if not taken & set(ports) and self._hold(ports, ipv6):
                return ports
        for _ in range(100):
            if self._hold([0] * len(declared), ipv6):
                ports = [held.getsockname()[1] for held in self._held[-len(declared) :]]
                if not taken & set(ports):
                    return ports
        raise SupervisorError("no free ports are left here")

    def _hold(self, ports: list[int], ipv6: bool) -> bool:
        """Bind all of these ports, or none. Returns whether that worked."""
        opened: list[socket.socket] = []
        try:
            for port in ports:
                opened.append(socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET))
                opened[-1].bind(("", port))  # fails when any program has it, listening or not
                # So that a node may bind it too.
                opened[-1].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        except OSError:
            for directory in opened:
                directory.close()
            return False
        self._held += opened
        return True

    # -- for faults

    def op_powers(self) -> dict[str, Any]:
        """Report whether root is available (directly or through sudo), whether it may mount, and what agents lack."""
        sudo = [] if os.getuid() == 0 else ["sudo", "-n"]
        try:
            status = run_program(["env", "LC_ALL=C", *sudo, "cat", "/proc/self/status"], 15)
        except (OSError, subprocess.TimeoutExpired) as error:
            return {"root": False, "why": str(error)}
        if status.returncode:
            return {"root": False, "why": "; ".join(status.stderr.splitlines()[-3:])}
        with tempfile.TemporaryDirectory() as place:
            program = Path(place) / ARCHIVE
            program.write_bytes(FILE.read_bytes())
            tried = run_program([*sudo, *command(FAULT_AGENT, program), "--try"], 60)
        if tried.returncode:
            raise SupervisorError(last_line(tried.stderr, "the fault agent's self-test failed"))
        mounts = "SYS_ADMIN" not in missing_capabilities(status.stdout)
        return {"root": True, "sudo": bool(sudo), "mounts": mounts, "lacks": json.loads(tried.stdout)}

    def op_resolve(self, host: str) -> dict[str, Any]:
        try:
            return {"ips": sorted({str(info[4][0]) for info in socket.getaddrinfo(host, None)})}
        except OSError as error:
            raise SupervisorError(f"cannot find the address of {host}: {error.strerror or error}") from None

    def op_sources(self, targets: list[str]) -> dict[str, Any]:
        """Return the source addresses that this host uses for packets to these targets."""
        sources = set()
        for target in targets:
            family = socket.AF_INET6 if ":" in target else socket.AF_INET
            # Without a route to the target, `connect` fails.
            with socket.socket(family, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
                probe.connect((target, 9))  # sends nothing
                sources.add(str(probe.getsockname()[0]))
        return {"ips": sorted(sources)}


def make_volume(spec: dict[str, Any]) -> str:
    """Create this run's directory for a volume, on the file system that is mounted at `at`.

    Returns why the volume differs from its description, or an empty string if it does not.
    """
    path = Path(spec["path"])
    limited = bool(spec["size_mib"])
    if not limited and not spec["read_only_of"] and not Path(spec["at"]).is_dir():
        raise SupervisorError(
            f"there is no directory {spec['at']}: mount the volume {spec['name']!r} there first"
        )
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    if limited:
        return "the ssh driver uses the hosts' mounts as volumes, and does not limit their size"
    if not spec["read_only_of"]:
        return ""
    if os.getuid() != 0:
        return "only root can mount"
    for args in (["--bind", spec["original"], str(path)], ["-o", "remount,bind,ro", str(path)]):
        done = run_program(["mount", *args], 20)
        if done.returncode:
            return last_line(done.stderr, "mount failed")
    return ""


def undo_faults(root: Path) -> None:
    """Undo the faults of killed agents: rules that are recorded here, and mounts below this directory.

    It needs root.
    """
    names = root / "faults"
    if os.getuid() != 0:
        return
    if names.exists() and any(names.iterdir()):
        run_program([*command(FAULT_AGENT, root / ARCHIVE), "--book", str(names), "--clear"], 60)
    unmount(root)


# -- the modes of this program


def serve(host: Host) -> None:
    """Answer requests until the input ends. End the controller's faults then, and whenever its lease expires."""
    server = LineServer(host.execute, max_line=_MAX_REQUEST)
    try:
        while True:
            signal.alarm(IDLE_TIMEOUT)
            if not select.select([0], [], [], LEASE)[0]:
                host.recover()
            if not (data := os.read(0, 1 << 16)):
                return
            server.feed(data)
    finally:
        host.recover()


def write_line(line: str) -> None:
    write_stdout(line.encode() + b"\n")


def find_program(name: str, environment: dict[str, str]) -> str:
    """Return the path of a program, searching the PATH of this environment."""
    if (program := shutil.which(name, path=environment.get("PATH"))) is None:
        raise SupervisorError(f"there is no program {name!r}")
    return program


def exec_on_node(nodes: Supervisor, node: str, argv: list[str]) -> None:
    """Execute a program in a node's environment. First print one line: `+`, or `!` with the reason why it cannot
    start.
    """
    if (state := nodes.state(node)) not in ("running", "paused"):
        return write_line("! the node is no longer running")
    environment = {**read_json(nodes.node(node) / "environment"), TOKEN: os.environ[TOKEN]}
    os.chdir(nodes.node(node))
    try:
        program = find_program(argv[0], environment)
    except SupervisorError as error:
        return write_line(f"! {error}")
    with contextlib.suppress(OSError):  # it leads a session already
        os.setsid()
    if state == "paused":
        os.kill(os.getpid(), signal.SIGSTOP)
    write_line("+")
    os.execve(program, argv, environment)  # noqa: S606  its argv is the caller's


def keep(nodes: Supervisor, node: str, argv: list[str]) -> int:
    """Start a node, wait for it, and record and return its exit code. A termination signal is passed on to it."""
    signal.pthread_sigmask(signal.SIG_BLOCK, WATCHED)
    directory = nodes.node(node)
    if not (pid := launch(directory, argv)):
        return 0
    while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
        if signal.sigwait(WATCHED) != signal.SIGCHLD:
            signal_all(nodes.processes_of(node), signal.SIGCONT)
            signal_all([pid], signal.SIGTERM)
    code = os.waitstatus_to_exitcode(ended[1])
    write_whole(directory / "exit", json.dumps({"code": code}))
    return code if code >= 0 else 128 - code


def launch(directory: Path, argv: list[str]) -> int:
    """Start the node, and record its process or the reason why it failed to start. Return its pid, or 0."""
    environment = read_json(directory / "environment")
    log = (os.POSIX_SPAWN_OPEN, 1, str(directory / "log"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    outputs = [log, (os.POSIX_SPAWN_DUP2, 1, 2)]
    for written in ("exit", "paused"):
        (directory / written).unlink(missing_ok=True)
    try:
        os.chdir(directory)
        program = find_program(argv[0], environment)
        spawn = functools.partial(
            os.posix_spawn, program, argv, environment, file_actions=outputs, setsigmask=[]
        )
        try:
            pid = spawn(setsid=True)  # signals to the node's process group do not reach the keeper
        except NotImplementedError:  # conda-forge's Python
            pid = spawn(setpgroup=0)
    except Exception as error:  # the keeper's own output goes nowhere
        write_whole(directory / "exit", json.dumps({"code": None, "error": str(error)}))
        return 0
    process = {"pid": pid, "started": start_time(pid), "boot": boot()}
    write_whole(directory / "process", json.dumps(process))
    return pid


def main(arguments: list[str]) -> int:
    mode, *args = arguments
    if mode == "serve":
        try:
            directory = Path("~", Path(args[0]).expanduser()).expanduser()
        except RuntimeError:
            sys.exit("the user has no home directory; set `home` of this host to an absolute path")
        serve(Host(directory / FOLDER / os.environ[RUN]))
        return 0
    nodes = Supervisor(FILE.resolve().parent)
    if mode == "keep":
        if os.fork():
            return 0
        return keep(nodes, args[0], args[1:])
    elif mode == "beside":
        exec_on_node(nodes, args[0], args[1:])
    else:
        end_agents(nodes.run, args[0])
        if not args[0]:
            undo_faults(nodes.root)
    return 0
