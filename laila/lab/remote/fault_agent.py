"""The fault agent: it breaks the network and the mounts of one node, and undoes everything that it did.

It is sent as one script that needs only Python 3.9 or newer, and root. It can run on a container's
host, where it enters the container's namespaces (`--pid`), in a sidecar that shares the node's network, or on a machine
behind ssh. It reads operations as JSON lines from its input and answers on its output; `OPERATIONS` lists them.
An operation that fails gets an error with a reason.

The agent undoes all faults when its input ends, on SIGTERM, and when its lease expires without renewal. Chains in the
kernel have the fault's name, LAILA-<id>, so another agent can clear what a killed agent left. A child process holds
delayed packets; if it dies, they pass.

Only the operation `relay` needs more: Python 3.11, and the rest of this package or RELAY_ARCHIVE next to this file.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import errno
import fcntl
import heapq
import importlib
import inspect
import ipaddress
import json
import os
import random
import re
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any, Iterator  # noqa: UP035  Python 3.9 too

from laila.system.json_lines import LineServer

WORKERS = 24
COMMAND_TIMEOUT = 20.0
BURST_RATE = 4000.0
"""Datagrams per second."""
SYSTEM_PATHS = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CLONE_NEWNS, CLONE_NEWNET = 0x00020000, 0x40000000
EXEMPT = "-j RETURN"
HOLD = "-j NFQUEUE"
RELAY_ARCHIVE = "relay.zip"
PROBE_PORTS = range(64900, 64964)
"""The ports of sinks, by which rules distinguish any agent's probes from the system's packets. They are above Linux's
ephemeral range (32768 to 60999 by default)."""


class AgentError(Exception):
    """Raised for an invalid operation, or one that cannot be done here. The message says why."""


# -- requests


FIELDS: dict[str, Any] = {
    "port": (1, 65535),
    "connection": (0, 1 << 62),
    "depth": (0, 1000),
    "trips": (0, 1000),
    "count": (1, 100_000),
    "bytes": (0, 1 << 30),
    "kbit": (8.0, 1e8),
    "ms": (0.0, 60_000.0),
    "jitter_ms": (0.0, 60_000.0),
    "within": (0.01, 120.0),
    "seconds": (0.0, 86400.0),
    "fault": "[0-9a-z]{1,16}",
    "host": "(?s).*",
    "message": "(?s).*",
    "tag": "[ -~]{8}",
    "path": r"(?s)/[^\0]*",
    "rules": ["-[sd] [0-9a-f.:]+ [ -~]+"],
}
"""The valid values of each field: bounds for a number (integer bounds mean an integer), or a pattern for a string or
for the strings in a list.
"""


def checked(name: str, value: Any) -> Any:
    """Return a field's validated value. Raises AgentError, saying what was expected."""
    constraint = FIELDS[name]
    if isinstance(constraint, tuple):
        if type(value) in (int, float) and constraint[0] <= value <= constraint[1]:
            return type(constraint[0])(value)
        raise AgentError(
            f"{name} must be a number from {constraint[0]:g} to {constraint[1]:g}, not {value!r}"
        )
    several = isinstance(constraint, list)
    strings, pattern = (value, constraint[0]) if several else ([value], constraint)
    if not (isinstance(strings, list) and strings and all(isinstance(string, str) for string in strings)):
        raise AgentError(f"{name} must be {'a list of strings' if several else 'a string'}, not {value!r}")
    if wrong := [string for string in strings if not re.fullmatch(pattern, string)]:
        raise AgentError(f"{name} must match {pattern}, not {wrong[0]!r}")
    return os.path.normpath(value) if name == "path" else value


# -- system programs


def find_program(*names: str) -> str:
    """Return the path of the first of these programs that is installed, else an empty string."""
    search = f"{os.environ.get('PATH', '')}:{SYSTEM_PATHS}"
    return next((path for path in (shutil.which(name, path=search) for name in names) if path), "")


def run(argv: list[str], stdin: str = "", name: str = "") -> str:
    """Run a program and return its output. Raises AgentError with its `name` or command, and the end of its stderr."""
    name = name or " ".join(argv)
    try:
        done = subprocess.run(
            argv, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT, check=False
        )
    except subprocess.TimeoutExpired:
        raise AgentError(f"{name} did not finish within {COMMAND_TIMEOUT:g} s") from None
    except OSError as error:
        raise AgentError(f"{argv[0]}: {error.strerror}") from None
    if done.returncode:
        message = [line for line in done.stderr.strip().splitlines() if not line.startswith("Try `")]
        raise AgentError(f"{name}: {' '.join(message)[-300:] or f'exit code {done.returncode}'}")
    return done.stdout


def child(*args: Any) -> list[str]:
    """Return the command that runs `hold` or `mount`, as named by the first argument, in another process."""
    program = ["-Pm", __spec__.name] if __package__ else ["-I", str(Path(__file__).absolute())]
    return [sys.executable, *program, "--child", json.dumps(args)]


def import_sibling(name: str) -> Any:
    """Import a module of the relay from laila, or else from the archive next to this script."""
    if not __package__:
        sys.path.insert(0, str(Path(__file__).with_name(RELAY_ARCHIVE)))
    return importlib.import_module(f"{__package__ or 'remote'}.{name}")


def enter(pid: int, what: str, flag: int) -> None:
    """Move this thread, and the threads that it starts later, into a namespace of a process."""
    try:
        with open(f"/proc/{pid}/ns/{what}", "rb") as namespace:  # noqa: PTH123  one file, one idiom
            libc = ctypes.CDLL(None, use_errno=True)
            if libc.setns(namespace.fileno(), flag):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    except OSError as error:
        raise AgentError(f"cannot enter the {what} namespace of process {pid}: {error.strerror}") from None


def start_time(pid: int) -> str:
    """The start time of a process, empty when it is gone. It identifies the process, because pids are reused."""
    try:
        with open(f"/proc/{pid}/stat", encoding="ascii", errors="replace") as file:  # noqa: PTH123  as above
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return ""
    return "" if fields[0] in "ZX" else fields[19]


# -- packet filters


TABLES = {4: "iptables", 6: "ip6tables"}
"""The program for each IP version."""


class Tables:
    """Manages iptables rules, and ip6tables rules for IPv6 peers, with one chain per fault and table.

    No chain affects connections of `spare`, an address and a port of this machine (`ADDRESS,PORT`). `journal` is a
    directory with an empty file named after each fault, so that another program can clear them. With `disabled`,
    iptables is never run.
    """

    def __init__(self, spare: str = "", journal: str = "", disabled: bool = False) -> None:
        address, _, port = spare.rpartition(",")
        self._journal = journal
        self._exempt_rules = (ipaddress.ip_address(address).version if address else 0, [
            f"-p tcp -s {address} --dport {port} {EXEMPT}", f"-p tcp -d {address} --sport {port} {EXEMPT}"
        ])  # fmt: skip
        self._programs = {
            version: find_program(name, f"{name}-nft", f"{name}-legacy")
            for version, name in TABLES.items()
            if not disabled
        }
        self._chains: dict[str, set[tuple[str, str]]] = {}
        """For each fault that was installed here, the programs and tables that have its chain."""

    def install(self, name: str, table: str, hooks: list[str], rules: list[str]) -> None:
        """Create a fault's chain and insert it at the top of the hooks, or replace its rules.

        Each of the `rules` begins with a source (-s) or destination (-d) address. The change is atomic for each IP
        version.
        """
        if not self._programs:
            raise AgentError("this agent cannot change the network: it was started with --measure-only")
        if self._journal:
            Path(self._journal, name).touch()
        chain = f"LAILA-{name}"
        if name in self._chains:  # looking for it takes longer than changing it
            with contextlib.suppress(AgentError):  # another program has removed it
                self._write(chain, table, hooks, rules, self._chains[name])
                return
        existing = {(program, its) for program, its, line in self._saved() if line.startswith(f":{chain} ")}
        self._write(chain, table, hooks, rules, existing)
        self._chains[name] = existing

    def _write(
        self, chain: str, table: str, hooks: list[str], rules: list[str], existing: set[tuple[str, str]]
    ) -> None:
        """Write a chain. `existing` has the programs and tables that have it, and is kept up to date."""
        for version, program in self._programs.items():
            mine = [rule for rule in rules if (":" in rule.split()[1]) == (version == 6)]
            if not mine and (program, table) not in existing:
                continue
            if not program:
                raise AgentError(f"{TABLES[version]} is not installed; install iptables")
            if version == self._exempt_rules[0]:
                mine = [*self._exempt_rules[1], *mine]
            lines = [f"-A {chain} {rule}" for rule in mine]
            if (program, table) in existing:
                lines = [f"-F {chain}", *lines]
            else:
                lines = [f":{chain} - [0:0]", *lines, *(f"-I {hook} 1 -j {chain}" for hook in hooks)]
            self._change(program, table, lines)
            existing.add((program, table))

    def remove(self, name: str) -> bool:
        """Remove the chains of a fault. Returns whether there was one."""
        chain, changes = f"LAILA-{name}", dict[tuple[str, str], list[str]]()
        self._chains.pop(name, None)
        for program, table, line in self._saved():
            if line.startswith(f":{chain} "):
                changes[program, table] = [f"-F {chain}", f"-X {chain}"]
            elif line.endswith(f" -j {chain}"):
                changes[program, table].insert(0, f"-D {line.split()[2]} -j {chain}")
        for (program, table), lines in changes.items():
            self._change(program, table, lines)
        return bool(changes)

    def names(self) -> set[str]:
        """The faults that have a chain."""
        return {line.split()[0][7:] for _, _, line in self._saved() if line.startswith(":LAILA-")}

    def packets(self, name: str) -> Counter[str]:
        """Count the packets that a fault's rules have matched, by comment. Rules without one are under `""`."""
        counts = Counter[str]()
        for _, _, line in self._saved():
            if f" -A LAILA-{name} " in line and not line.endswith(EXEMPT):
                comment = line.partition(" --comment ")[2].strip('" ')
                counts[comment] += int(line[1:].partition(":")[0])
        return counts

    def _saved(self) -> Iterator[tuple[str, str, str]]:
        """Yield program, table and line of all chains (`:NAME …`), then of all rules (`[PACKETS:BYTES] -A NAME …`)."""
        for version, program in self._programs.items():
            try:
                lines = run([f"{program}-save", "-c"]).splitlines() if program else []
            except AgentError:
                if version == 4:
                    raise
                continue  # a kernel without IPv6
            table = ""
            for line in lines:
                table = line[1:] if line.startswith("*") else table
                yield program, table, line

    @staticmethod
    def _change(program: str, table: str, lines: list[str]) -> None:
        text = "\n".join([f"*{table}", *lines, "COMMIT", ""])
        run([f"{program}-restore", "-w", "5", "--noflush"], text)


# -- delayed packets: held by a separate process, so that other work does not delay them more


LONGEST_QUEUE = 0.4
"""Seconds."""


def enlarge_buffer(sock: socket.socket, size: int) -> None:
    """Set the receive buffer of a socket, in bytes. In a rootless container it is capped at `net.core.rmem_max`."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, 33, size)  # SO_RCVBUFFORCE


class QueueProcess(subprocess.Popen[str]):
    """The child process that holds the packets of one kernel queue (NFQUEUE). The arguments are those of `hold`."""

    def __init__(self, *args: float) -> None:
        self.settings, pipe = args, subprocess.PIPE
        super().__init__(child("hold", *args), stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)
        assert self.stdout is not None
        message = "no reason given"
        while (line := self.stdout.readline()) != "ready\n":  # warnings of the system may come first
            if not line:
                self.end()
                raise AgentError(f"cannot delay packets here: {message}")
            message = line.strip()

    def end(self) -> None:
        """End the child; it releases the packets that it holds."""
        with self:  # waits for it, and closes its pipes
            with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                self.communicate(timeout=5)
            self.kill()


class PacketQueue:
    """One kernel packet queue (NFQUEUE) whose verdicts this process issues. Raises OSError."""

    PACKET, VERDICT, CONFIG = 3 << 8, 3 << 8 | 1, 3 << 8 | 2
    DROP, ACCEPT = 0, 1

    def __init__(self, number: int, *, whole: bool) -> None:
        """With `whole`, packets may be as large as the sender created them, instead of being split for the network."""
        self.number = number
        self.link = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)  # NETLINK_NETFILTER
        self.link.setsockopt(270, 5, 1)  # NETLINK_NO_ENOBUFS: an overflow is accepted, not lost
        enlarge_buffer(self.link, 16 << 20)
        self.link.bind((0, 0))
        self._configure((1, struct.pack(">BBH", 1, 0, 0)))  # bind
        # Copy 64 bytes of each packet: enough to know its flow.
        self._configure((2, struct.pack(">IB", 64, 2)))
        self._configure((3, struct.pack(">I", 65536)))  # maximum number of waiting packets
        # The mask and the flags: accept packets when the queue is full; give them whole.
        self._configure((4, struct.pack(">I", 5)), (5, struct.pack(">I", 5 if whole else 1)))
        self.link.setblocking(False)

    def _send(self, kind: int, *parts: tuple[int, bytes], flags: int = 1) -> None:
        body = struct.pack(">BBH", 0, 0, self.number)
        for attribute, value in parts:
            body += struct.pack("=HH", 4 + len(value), attribute) + value + b"\0" * (-len(value) % 4)
        self.link.send(struct.pack("=IHHII", 16 + len(body), kind, flags, 0, 0) + body)

    def _configure(self, *parts: tuple[int, bytes]) -> None:
        self._send(self.CONFIG, *parts, flags=5)  # REQUEST and ACK
        code = -int(struct.unpack_from("=i", self.link.recv(4096), 16)[0])
        if code:
            raise OSError(code, f"NFQUEUE {self.number}: {os.strerror(code)}")

    def arrived(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the packets that have arrived, each with its kernel id and its first bytes."""
        while True:
            try:
                message = self.link.recv(65536)
            except BlockingIOError:
                return
            if struct.unpack_from("=H", message, 4) == (
                self.PACKET,
            ):  # else the answer to a verdict that came too late
                parts = attributes(message)
                yield parts[1][:4], parts.get(10, bytes(64))

    def decide(self, verdict: int, packet: bytes) -> None:
        with contextlib.suppress(OSError):  # its connection may be gone already
            self._send(self.VERDICT, (2, struct.pack(">I", verdict) + packet))


def hold(number: int, seconds: float, jitter: float, pace: float) -> None:
    """Delay each packet of a queue by `seconds` ± `jitter`, preserving order within a flow, until stdin is closed.

    With `pace`, the packets between two addresses pass one at a time, and each byte takes `pace` seconds. Packets that
    would then queue for longer than LONGEST_QUEUE are dropped, as a router would do; otherwise large transfers would
    delay all calls.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    queue = PacketQueue(number, whole=not pace)
    print("ready", flush=True)
    waiting: list[tuple[float, int, bytes]] = []
    latest: dict[bytes, float] = {}
    count, open_, ends = 0, True, list[Any]([queue.link, 0])
    while open_:
        pause = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        readable, _, _ = select.select(ends, [], [], pause)
        now = time.monotonic()
        if 0 in readable and not os.read(0, 4096):
            open_ = False
        for packet, head in queue.arrived() if queue.link in readable else ():
            flow, size = flow_of(head)
            flow = flow[1:-4] if pace else flow
            due = now + seconds + random.uniform(-jitter, jitter)  # noqa: S311  not a secret
            due = max(due, latest.get(flow, 0.0))
            if pace and due > now + LONGEST_QUEUE:
                queue.decide(queue.DROP, packet)
                continue
            latest[flow] = due = due + size * pace
            count += 1
            heapq.heappush(waiting, (due, count, packet))
        now = time.monotonic()
        while waiting and (waiting[0][0] <= now or not open_):
            queue.decide(queue.ACCEPT, heapq.heappop(waiting)[2])
        if len(latest) > 4096:
            latest = {flow: due for flow, due in latest.items() if due > now}


def attributes(message: bytes) -> dict[int, bytes]:
    """Return a packet message's attributes by number: 1 holds the packet id, and 10 its first bytes."""
    by_type, at = dict[int, bytes](), 20
    while at + 4 <= len(message):
        size, attribute = struct.unpack_from("=HH", message, at)
        by_type[attribute] = message[at + 4 : at + size]
        at += max(4, (size + 3) & ~3)
    return by_type


def flow_of(head: bytes) -> tuple[bytes, int]:
    """Return a packet's flow (protocol, addresses and ports) and its length, parsed from its first bytes."""
    if head[0] >> 4 == 6:
        return head[6:7] + head[8:44], 40 + int.from_bytes(head[4:6], "big")
    ports = 4 * (head[0] & 15)
    return head[9:10] + head[12:20] + head[ports : ports + 4], int.from_bytes(head[2:4], "big")


# -- mounts: another process, because a program with threads cannot enter a mount namespace


def in_mounts(pid: int, action: str, place: str, depth: int = 0) -> dict[str, Any]:
    """Call `mount` in the mount namespace of a process."""
    return {"depth": int(run(child("mount", pid, action, place, depth), name=f"{action} {place}"))}


def mount(pid: int, action: str, place: str, depth: int) -> None:
    """Cover a directory with an empty one, remount it read-only, or uncover it until `depth` mounts are left.

    Prints the number of mounts at that path.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    path = os.fsencode(place)

    def system(name: str, *args: Any) -> None:
        if getattr(libc, name)(*args):
            raise AgentError(f"{name} {place}: {os.strerror(ctypes.get_errno())}")

    def put(source: bytes, kind: bytes | None, flags: int, data: bytes | None = None) -> None:
        system("mount", source, path, kind, ctypes.c_ulong(flags), data)

    with Path(__file__).open("rb") as lock_file, mounts_of(pid) as known:
        # One at a time on this host: an agent that ends and one that clears after it would each remove a mount.
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        enter(pid, "mnt", CLONE_NEWNS)  # after this, /proc is another one
        if action == "cover":  # as if the disk were gone
            put(b"laila-lab-gone", b"tmpfs", 1 | 2 | 4 | 8, b"size=4k,mode=0555")
        elif action == "remount":
            flags, options = 0x1000 | 0x20 | 1, "".join(mounts_at(known, place)[-1:])  # BIND REMOUNT RDONLY
            for option, flag in (("nosuid", 2), ("nodev", 4), ("noexec", 8)):
                flags |= flag if option in options else 0
            for attempts_left in range(
                50, 0, -1
            ):  # fails as busy when a node opened a file for writing in between
                put(path, None, 0x1000)
                try:
                    put(b"", None, flags)
                    break
                except AgentError:
                    system("umount2", path, 2)
                    if attempts_left == 1:
                        raise
        while action == "uncover" and len(mounts_at(known, place)) > depth:
            system("umount2", path, 2 | 8)  # DETACH NOFOLLOW
        print(len(mounts_at(known, place)))


def mounts_of(pid: int) -> IO[str]:
    """Open the list of mounts that a process sees. Raises AgentError when the process is gone."""
    try:
        return open(f"/proc/{pid}/mountinfo", encoding="utf-8", errors="surrogateescape")  # noqa: PTH123
    except OSError as error:
        raise AgentError(f"the mounts of process {pid} cannot be read: {error.strerror}") from None


def mounts_at(known: IO[str], place: str) -> list[str]:
    """Return the options of each mount at a path, topmost last."""
    known.seek(0)
    fields = [line.split(" ") for line in known.read().splitlines()]
    path = re.sub(r"[ \t\n\\]", lambda match: f"\\{ord(match.group()):03o}", place)
    return [field[5] for field in fields if field[4] == path]


# -- measuring between two agents


class Sink:
    """Receives the measurements of other agents on one port, over both TCP and UDP.

    A TCP message begins with its length in 8 bytes, and is acknowledged with one byte. `host` is the address to listen
    on; by default, all addresses.
    """

    def __init__(self, host: str = "") -> None:
        self.arrived: dict[bytes, int] = {}
        """Datagrams by tag, their first 8 bytes."""
        for port in PROBE_PORTS:
            try:
                self._listen(host, port)
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        else:
            raise AgentError(f"probes need a free port from {PROBE_PORTS[0]} to {PROBE_PORTS[-1]}")
        self.port = port
        for target in (self._accept, self._count):
            threading.Thread(target=target, daemon=True).start()

    def _listen(self, host: str, port: int) -> None:
        dual = not host and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if dual or ":" in host else socket.AF_INET
        with contextlib.ExitStack() as on_error:
            self._udp = on_error.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            enlarge_buffer(self._udp, 8 << 20)  # avoids losses here
            if dual:
                self._udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            self._udp.bind((host, port))
            self._tcp = socket.create_server((host, port), family=family, dualstack_ipv6=dual, backlog=128)
            on_error.pop_all()

    def _accept(self) -> None:
        while True:
            with contextlib.suppress(OSError):  # a connection that was reset before it was accepted
                connection, _ = self._tcp.accept()
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.settimeout(300)
            while head := connection.recv(8, socket.MSG_WAITALL):
                left = int.from_bytes(head, "big")
                while left and (data := connection.recv(min(left, 1 << 16))):
                    left -= len(data)
                connection.sendall(b"x")

    def _count(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                tag = self._udp.recv(2048)[:8]
                self.arrived[tag] = self.arrived.get(tag, 0) + 1


def outcome(error: OSError) -> str:
    """The outcome of a failed connection, in a word or two."""
    if isinstance(error, (socket.timeout, TimeoutError)):
        return "timed out"
    if isinstance(error, ConnectionError):
        return "refused" if isinstance(error, ConnectionRefusedError) else "reset"
    return "unreachable" if error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH) else f"failed: {error}"


class Probes:
    """The measuring operations: this agent's sink, and connections to the sinks of other agents."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._sinks: dict[str, Sink] = {}
        self._kept: dict[int, socket.socket] = {}

    def sink(self, tag: str = "", host: str = "") -> dict[str, Any]:
        """The port of this agent's sink on `host`, and the number of datagrams with `tag` that have arrived there."""
        with self._lock:
            if host not in self._sinks:
                self._sinks[host] = Sink(host)
            sink = self._sinks[host]
            return {"port": sink.port, "arrived": sink.arrived.get(tag.encode(), 0)}

    def probe(
        self,
        host: str,
        port: int,
        within: float = 2.0,
        trips: int = 0,
        bytes: int = 0,
        connection: int = 0,
    ) -> dict[str, Any]:
        """Open a connection and measure `trips` round trips, each sending `bytes` bytes and receiving one.

        If `connection` is a positive number, chosen by the caller, the connection stays open. The next probe with that
        number reuses it, unless it was reset.
        """
        began, took = time.monotonic(), list[float]()
        sock = self._kept.pop(connection, None)
        try:
            sock = sock or socket.create_connection((host, port), within)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.settimeout(within)
            for _ in range(trips):
                sent = time.monotonic()
                sock.sendall(bytes.to_bytes(8, "big"))
                for at in range(0, bytes, 65536):
                    sock.sendall(b"x" * min(65536, bytes - at))
                if not sock.recv(1):
                    raise ConnectionResetError(errno.ECONNRESET, "closed")
                took.append(time.monotonic() - sent)
            message = "connected"
        except OSError as error:
            message = f"connected, then {outcome(error)}" if sock else outcome(error)
        if sock and connection and not message.endswith("reset"):
            self._kept[connection] = sock
        elif sock:
            sock.close()
        return {"outcome": message, "seconds": time.monotonic() - began, "trips": took}

    def hang_up(self, connection: int) -> dict[str, Any]:
        """Close a connection that `probe` has kept open."""
        if connection not in self._kept:
            raise AgentError(f"there is no connection {connection}")
        self._kept.pop(connection).close()
        return {}

    def burst(self, host: str, port: int, tag: str, count: int = 100) -> dict[str, Any]:
        """Send `count` evenly spaced datagrams with `tag`."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        began = time.monotonic()
        with socket.socket(family, socket.SOCK_DGRAM) as sending:
            for number in range(1, count + 1):
                with contextlib.suppress(OSError):  # sendto fails when a local filter drops the packet
                    sending.sendto(tag.encode() + b"x" * 56, (host, port))
                if (ahead := began + number / BURST_RATE - time.monotonic()) > 0.002:
                    time.sleep(ahead)
        return {"sent": count}

    def connections(self) -> dict[str, Any]:
        """Established TCP connections: local address, local port, peer address, peer port."""
        return {"connections": tcp_sockets(listening=False)}


def tcp_sockets(listening: bool) -> list[list[Any]]:
    """Return the listening or the established TCP sockets, in the form of `Probes.connections`."""
    sockets = []
    for file in (Path("/proc/thread-self/net/tcp"), Path("/proc/thread-self/net/tcp6")):
        with contextlib.suppress(OSError):  # a kernel without IPv6
            for line in file.read_text(encoding="ascii").splitlines()[1:]:
                _, local, remote, state, *_ = line.split()
                if state == ("0A" if listening else "01"):
                    sockets.append([*_socket(local), *_socket(remote)])
    return sockets


def _socket(written: str) -> tuple[str, int]:
    """Parse an address and a port of /proc/net: 32-bit words in the machine's byte order."""
    address, _, port = written.partition(":")
    packed = struct.pack(
        f"={len(address) // 8}I", *(int(address[n : n + 8], 16) for n in range(0, len(address), 8))
    )
    ip = ipaddress.ip_address(packed)
    mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None
    return str(mapped or ip), int(port, 16)


# -- the agent


OPERATIONS = (  # noqa: SIM905  a list would have 17 lines
    "hello filter hold counters clear left connections sink probe burst hang_up mounts cover remount uncover "
    "relay lease detach"
).split()
"""Methods of `Agent` that can be requested. Their parameters are the fields of the requests."""


class Agent(Probes):
    """The operations of the agent, and the faults that it has to undo."""

    def __init__(self, pid: int, lease: float, tables: Tables) -> None:
        super().__init__()
        self.pid = pid
        self.detached = False
        self.lease(lease)
        self._target = start_time(pid) if pid else ""
        self._devices = dict(socket.if_nameindex())
        self._tables = tables
        self._journal: dict[str, None] = {}
        self.holds: dict[str, QueueProcess] = {}
        self._mounts: list[tuple[str, str, int]] = []
        self._stopping = False
        self._interceptor: Any = None
        self._starting_relay = threading.Lock()

    def execute(self, request: dict[str, Any]) -> Any:
        """Run an operation, and return its result. Raises AgentError."""
        if request.get("op") not in OPERATIONS:
            raise AgentError(f"unknown operation {request.get('op')!r}; choose from {', '.join(OPERATIONS)}")
        operation = getattr(self, request["op"])
        fields = inspect.signature(operation).parameters.values()
        names = [field.name for field in fields if field.name in request or field.default is field.empty]
        return operation(**{name: checked(name, request.get(name)) for name in names})

    # -- the agent itself

    def hello(self) -> dict[str, Any]:
        """Describe the agent. `alive` says whether the node still uses this network."""
        faults = sorted(self._journal)
        return {"pid": os.getpid(), "alive": self.alive, "lease": self.leased, "faults": faults}

    @property
    def alive(self) -> bool:
        """Whether the node that the agent was started for still has this network."""
        if self.pid:
            return bool(self._target) and start_time(self.pid) == self._target
        here = dict(socket.if_nameindex())
        return self._devices.keys() <= here.keys() or len(here) > 1

    def lease(self, seconds: float) -> dict[str, Any]:
        """Renew the lease for `seconds` from now, or forever with 0. When it expires, everything is undone."""
        if not self.detached:  # a renewal that was in flight would end a detached agent
            self.leased, self.ends = seconds, time.monotonic() + (seconds or float("inf"))
        return {"seconds": seconds}

    def detach(self, seconds: float) -> dict[str, Any]:
        """Continue without input for `seconds` from now."""
        self.lease(0.0)
        self.detached, self.ends = True, time.monotonic() + seconds
        return {"seconds": seconds}

    # -- the network

    @contextlib.contextmanager
    def _changing(self, name: str) -> Iterator[None]:
        """Record a fault while it is changed. When the change fails, all of the fault is undone."""
        with self._lock:
            if self._stopping:
                raise AgentError("the agent is shutting down")
            try:
                yield
                self._journal[name] = None
            except BaseException:
                self._undo(name)
                raise

    def filter(self, fault: str, rules: list[str]) -> dict[str, Any]:
        """Replace this fault's iptables rules with these. No packet slips through in between."""
        with self._changing(fault):
            if fault in self.holds:
                self._undo(fault)
            self._tables.install(fault, "filter", ["INPUT", "OUTPUT"], rules)
        return {"rules": len(rules)}

    def hold(
        self, fault: str, rules: list[str], ms: float = 0.0, jitter_ms: float = 0.0, kbit: float = 0.0
    ) -> dict[str, Any]:
        """Like `filter`, but delay the packets of rules that end with HOLD by `ms`, plus or minus `jitter_ms`.

        Each flow keeps its order. With `kbit`, packets are delayed so that each pair of addresses gets that rate. A
        sender that still owns the delayed packets blocks, as it would on a slow device.
        """
        # Another agent may still have the queue with which it began this fault.
        queue = 1 + zlib.crc32(f"{fault} {os.getpid()}".encode()) % 0xFFFE
        rules = [rule.replace(HOLD, f"{HOLD} --queue-num {queue} --queue-bypass") for rule in rules]
        with self._changing(fault):
            args = (queue, ms / 1000, min(jitter_ms, ms) / 1000, 0.008 / kbit if kbit else 0.0)
            holder = self.holds.get(fault)
            if holder is None or holder.settings != args or holder.poll() is not None:
                self._undo(fault)
                self.holds[fault] = QueueProcess(*args)
            self._tables.install(fault, "mangle", ["INPUT", "POSTROUTING"], rules)
            return {"holder": self.holds[fault].pid}

    def counters(self, fault: str) -> dict[str, Any]:
        """Return the number of `packets` that a fault has affected so far.

        Rules with a comment have no action. Their packets are reported in `counted`, by comment.
        """
        counts = self._tables.packets(fault)
        return {"packets": counts.pop("", 0), "counted": counts}

    def clear(self, fault: str) -> dict[str, Any]:
        """Undo a fault completely, even if another agent injected it.

        `found` says whether there was anything to undo.
        """
        with self._lock:
            return {"found": self._undo(fault)}

    def left(self) -> dict[str, Any]:
        """Faults that still have a chain in the kernel."""
        return {"faults": sorted(self._tables.names())}

    def relay(self, message: str) -> dict[str, Any]:
        """Pass a command, in JSON, to the interceptor. The first one starts it."""

        def install(name: str, table: str, hooks: list[str], rules: list[str]) -> None:
            with self._changing(name):
                self._tables.install(name, table, hooks, rules)

        with self._starting_relay:
            if self._interceptor is None:
                self._interceptor = import_sibling("interceptor").Interceptor(install, tcp_sockets)
        return dict(self._interceptor.execute(**json.loads(message)))

    # -- mounts

    def mounts(self, path: str) -> dict[str, Any]:
        """The number of mounts at `path`."""
        with mounts_of(self._inside()) as known:
            return {"depth": len(mounts_at(known, path))}

    def cover(self, fault: str, path: str) -> dict[str, Any]:
        """Mount an empty read-only directory over `path`."""
        return self._mount(fault, "cover", path)

    def remount(self, fault: str, path: str) -> dict[str, Any]:
        """Mount `path` over itself, read-only. Files that are open for writing stay writable."""
        return self._mount(fault, "remount", path)

    def _mount(self, fault: str, action: str, path: str) -> dict[str, Any]:
        with self._changing(fault):
            self._mounts.append((fault, path, self.mounts(path)["depth"]))
            return in_mounts(self._inside(), action, path)

    def uncover(self, path: str, depth: int) -> dict[str, Any]:
        """Remove mounts at `path`, including another agent's, until `depth` are left."""
        with self._lock:
            return in_mounts(self._inside(), "uncover", path, depth)

    def _inside(self) -> int:
        """The process whose mounts are changed. Raises AgentError when there is none."""
        if not self.pid:
            raise AgentError("this agent cannot change the node's mounts: it was started without --pid")
        if not self.alive:
            raise AgentError(f"cannot change the files of process {self.pid}: it has exited")
        return self.pid

    # -- the end

    def undo_all(self) -> list[str]:
        """Undo every fault of this agent, newest first. Returns the faults that could not be undone."""
        failed = []
        with self._lock:
            self._stopping = True
            for name in reversed(list(self._journal)):
                for attempt in (1, 2, 3):
                    try:
                        self._undo(name)
                        break
                    except Exception as error:  # the rest must be undone all the same
                        if attempt == 3:
                            failed.append(f"{name}: {error}")
                        time.sleep(0.2)
        return failed

    def _undo(self, name: str) -> bool:
        """Undo a fault, and return whether there was anything to undo.

        The process that holds packets is stopped after the rule that feeds it has been removed.
        """
        removed = [self._tables.remove(name)]
        if name in self.holds:
            self.holds.pop(name).end()
            removed.append(True)
        for entry in [mount for mount in reversed(self._mounts) if mount[0] == name]:
            if self.alive:
                in_mounts(self.pid, "uncover", *entry[1:])
            self._mounts.remove(entry)
            removed.append(True)
        self._journal.pop(name, None)
        return any(removed)

    @property
    def idle(self) -> bool:
        """Whether another agent has already undone all faults of this one."""
        with self._lock:
            covered = any(self.alive and self.mounts(path)["depth"] > was for _, path, was in self._mounts)
            return not (covered or self._tables.names() & set(self._journal))

    def leave(self) -> None:
        """Continue in a forked process, so that the parent sees this one exit. Only the calling thread survives."""
        with self._lock:
            if os.fork():
                os._exit(0)
        nothing = os.open(os.devnull, os.O_RDWR)
        for end in (0, 1, 2):
            os.dup2(nothing, end)


def describe(error: Exception) -> dict[str, Any]:
    if isinstance(error, AgentError):
        return {"code": "Refused", "message": str(error)}
    return {"code": "AgentError", "message": f"{type(error).__name__}: {error}"}


def serve(agent: Agent) -> None:
    """Answer requests until stdin is closed, a signal arrives or the time is up.

    A detached agent keeps running after stdin is closed, until nothing is left to undo.
    """
    pool = ThreadPoolExecutor(WORKERS, thread_name_prefix="operation")

    def submit(reply: Callable[[Any], None], request: Any) -> None:
        if isinstance(request, dict) and request.get("op") in ("lease", "detach"):
            reply(request)  # in this thread, so that the loop uses the new deadline
        else:
            pool.submit(reply, request)

    server = LineServer(agent.execute, describe, submit=submit)
    wake, waker = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(waker)
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, lambda *_: None)  # the byte in the wakeup pipe ends the loop
    ends = [wake, 0]
    while True:
        left = agent.ends - time.monotonic()
        ready, _, _ = select.select(ends, [], [], max(0.0, min(left, 2.0)))
        if wake in ready or time.monotonic() >= agent.ends or (0 not in ends and agent.idle):
            return
        if 0 not in ready:
            continue
        if data := os.read(0, 65536):
            server.feed(data)
        elif agent.detached:
            agent.leave()
            ends.remove(0)
        else:
            return


# -- features of this kernel


PEER = "192.0.2.1"
_COUNT = f"-s {PEER} -p tcp -m multiport ! --ports 1:2 -m comment --comment counted"
FEATURES: dict[str, dict[str, Any]] = {
    "drop": {"op": "filter", "rules": [_COUNT, f"-s {PEER} -j DROP"]},
    "reject": {"op": "filter", "rules": [f"-s {PEER} -p tcp -j REJECT --reject-with tcp-reset"]},
    "chance": {"op": "filter", "rules": [f"-s {PEER} -m statistic --mode random --probability 0.5 -j DROP"]},
    "delay": {"op": "hold", "rules": [f"-s {PEER} {HOLD}"], "ms": 1},
    "shape": {"op": "hold", "rules": [f"-d {PEER} {HOLD}"], "kbit": 1000},
}
"""For each feature that faults need, a request that must succeed."""


def probe_features() -> dict[str, str]:
    """Test each feature in a new network namespace, and return why it cannot be used, or "" if it can."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET):
        message = os.strerror(ctypes.get_errno())
        return dict.fromkeys(FEATURES, f"no permission to change the network: {message}")
    agent, reasons = Agent(0, 0.0, Tables()), dict[str, str]()
    for feature, request in FEATURES.items():
        try:
            agent.execute({**request, "fault": f"try{feature}"})
            reasons[feature] = ""
        except (AgentError, OSError) as error:
            reasons[feature] = str(error)
    for held in agent.holds.values():
        held.end()
    return reasons


def main() -> int:
    """Run the agent. Exit code 0: everything is undone; 1: something could not be undone; 2: it cannot work here."""
    parser = argparse.ArgumentParser(description="the fault agent of laila lab")
    for name, default, text in (
        ("--pid", 0, "work in the namespaces of this process"),
        ("--lease", 0.0, "seconds after which all faults are undone unless renewed"),
        ("--spare", "", "ADDRESS,PORT: no fault affects these connections to this machine"),
        ("--book", "", "record the names of all faults in this directory"),
        ("--child", "", argparse.SUPPRESS),
    ):
        parser.add_argument(name, type=type(default), default=default, help=text)
    parser.add_argument(
        "--try", dest="probe", action="store_true", help="print the faults that work here, and exit"
    )
    parser.add_argument("--clear", action="store_true", help="undo the recorded faults and exit")
    parser.add_argument("--measure-only", action="store_true", help="change nothing; this needs no root")
    args = parser.parse_args()
    if args.child:
        action, *rest = json.loads(args.child)
        (hold if action == "hold" else mount)(*rest)
        return 0
    if args.probe:
        print(json.dumps(probe_features()))
        return 0
    if args.clear:
        tables = Tables()
        for name in tables.names():
            if Path(args.book, name).exists():
                tables.remove(name)
        return 0
    if args.pid:
        enter(args.pid, "net", CLONE_NEWNET)
    agent = Agent(args.pid, args.lease, Tables(args.spare, args.book, disabled=args.measure_only))
    serve(agent)
    failed = agent.undo_all()
    for failure in failed:
        print(f"fault agent: could not undo {failure}", file=sys.stderr)
    sys.stderr.flush()
    os._exit(1 if failed else 0)  # does not wait for threads that still measure


if __name__ == "__main__":
    try:
        sys.exit(main())
    except AgentError as refusal:
        print(f"fault agent: {refusal}", file=sys.stderr)
        sys.exit(2)
