"""The operations of the fault agent, and the loop that serves them."""

from __future__ import annotations

import contextlib
import inspect
import json
import os
import select
import signal
import socket
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from laila.lab.remote.fault_agent.fields import checked
from laila.lab.remote.fault_agent.mounts import in_mounts, mounts_at, mounts_of
from laila.lab.remote.fault_agent.packet_queue import HOLD, QueueProcess
from laila.lab.remote.fault_agent.probes import Probes, tcp_sockets
from laila.lab.remote.fault_agent.streams import Streams, dial, unix_listeners
from laila.lab.remote.fault_agent.system import (
    AgentError,
)
from laila.lab.remote.fault_agent.tables import Tables
from laila.lab.remote.proc import start_time
from laila.system.json_lines import LineServer, write_stdout

WORKERS = 24
OPERATIONS = (  # noqa: SIM905  a list would have 20 lines
    "hello filter hold counters clear left connections sink probe burst hang_up mounts cover remount uncover "
    "relay lease detach listeners tunnel"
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
        self._writing = threading.Lock()
        self.streams = Streams(lambda line: self.write(line + b"\n"))

    def write(self, data: bytes) -> None:
        """Write to the output, which answers and the tunnel's frames share."""
        with self._writing:
            write_stdout(data)

    def execute(self, request: dict[str, Any]) -> Any:
        """Run an operation, and return its result, if it has one. Raises AgentError."""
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

    def lease(self, seconds: float) -> None:
        """Renew the lease for `seconds` from now, or forever with 0. When it expires, everything is undone."""
        if not self.detached:  # a renewal that was in flight would end a detached agent
            self.ends = time.monotonic() + (seconds or float("inf"))
            self.leased = seconds

    def detach(self, seconds: float) -> None:
        """Continue without input for `seconds` from now."""
        self.lease(0.0)
        self.ends = time.monotonic() + seconds
        self.detached = True

    # -- the tunnel

    def listeners(self) -> dict[str, Any]:
        """List the host and port of each socket that `tunnel` can reach. A Unix socket has its path and port 0."""
        paths = unix_listeners() if self.pid else []
        return {"listeners": [row[:2] for row in tcp_sockets(listening=True)] + [[path, 0] for path in paths]}

    def tunnel(self, connection: int, host: str, port: int = 0) -> None:
        """Connect to a listener, and carry its bytes as the stream with the number `connection`."""
        self.streams.add(connection, dial(self.pid, host, port))
        self.streams.start(connection)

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

    def filter(self, fault: str, rules: list[str]) -> None:
        """Replace this fault's iptables rules with these. No packet slips through in between."""
        with self._changing(fault):
            if fault in self.holds:
                self._undo(fault)
            self._tables.install(fault, "filter", ["INPUT", "OUTPUT"], rules)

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

    def clear(self, fault: str) -> None:
        """Undo a fault completely, even if another agent injected it."""
        with self._lock:
            self._undo(fault)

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
                from laila.lab.remote.interceptor import Interceptor  # it needs Python 3.11

                self._interceptor = Interceptor(install, tcp_sockets)
        return dict(self._interceptor.execute(**json.loads(message)))

    # -- mounts

    def mounts(self, path: str) -> dict[str, Any]:
        """The number of mounts at `path`."""
        with mounts_of(self._inside()) as known:
            return {"depth": len(mounts_at(known, path))}

    def cover(self, fault: str, path: str) -> None:
        """Mount an empty read-only directory over `path`."""
        self._mount(fault, "cover", path)

    def remount(self, fault: str, path: str) -> None:
        """Mount `path` over itself, read-only. Files that are open for writing stay writable."""
        self._mount(fault, "remount", path)

    def _mount(self, fault: str, action: str, path: str) -> None:
        with self._changing(fault):
            self._mounts.append((fault, path, self.mounts(path)["depth"]))
            in_mounts(self._inside(), action, path)

    def uncover(self, path: str, depth: int) -> None:
        """Remove mounts at `path`, including another agent's, until `depth` are left."""
        with self._lock:
            in_mounts(self._inside(), "uncover", path, depth)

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

    def _undo(self, name: str) -> None:
        """Undo a fault. The process that holds packets is stopped after the rule that feeds it has been removed."""
        self._tables.remove(name)
        if name in self.holds:
            self.holds.pop(name).end()
        for entry in [mount for mount in reversed(self._mounts) if mount[0] == name]:
            if self.alive:
                in_mounts(self.pid, "uncover", *entry[1:])
            self._mounts.remove(entry)
        self._journal.pop(name, None)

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
        elif isinstance(request, dict) and request.keys() == {"stream", "data"}:
            agent.streams.deliver(request)  # in this thread, so that the frames stay in order
        else:
            pool.submit(reply, request)

    server = LineServer(agent.execute, describe, send=agent.write, submit=submit)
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
