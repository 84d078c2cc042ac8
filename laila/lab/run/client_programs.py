"""The client programs of a run: they take operations as JSON lines, for workloads and for steps."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from laila.errors import LabError
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.run.client import ProgramClient
from laila.system.runtime.concurrency import in_parallel

MIN_START_TIMEOUT = 30.0
"""Seconds that a workload's program always gets to start. After that the trial tries again."""
START_TIMEOUT = 60.0
"""Seconds that a step's program may take to start on a busy machine."""
_FIRST_START = 0.9
"""The fraction of `ready_within` for a program's first start. It ends before the trial does, which shows its error."""
_RESTART = 0.5
"""The fraction of `ready_within` for a later start. A fault may make it hang, so a second attempt must fit in."""


class ProgramKey(NamedTuple):
    """Identifies a client program. The system defines the meaning of `kind` and `variant`."""

    node: str
    kind: str
    variant: str
    number: int


@dataclass(slots=True)
class Programs:
    """Starts each program when it is first needed, and ends it with its node. Thread-safe."""

    launch: Callable[[ProgramKey], RemoteClient]
    ready_within: float
    """Seconds that a start may take on this machine."""
    _open: dict[ProgramKey, ProgramClient] = field(default_factory=dict)
    _locks: dict[ProgramKey, threading.Lock] = field(default_factory=dict)
    _guard: threading.Lock = field(default_factory=threading.Lock)
    _closed: bool = False

    def for_workload(self, node: str, kind: str, number: int = 0, variant: str = "") -> ProgramClient:
        """Return a workload's program, starting it if necessary.

        The first start gets the most time: all programs of a node start at once, and on a busy machine a second attempt
        would only repeat their work.
        """
        fraction = _RESTART if ProgramKey(node, kind, variant, number) in self._locks else _FIRST_START
        return self.at(node, kind, number, variant, max(MIN_START_TIMEOUT, self.ready_within * fraction))

    def at(
        self, node: str, kind: str, number: int = 0, variant: str = "", timeout: float = START_TIMEOUT
    ) -> ProgramClient:
        """Return a program on a node, and start it if it is not running.

        Raises LabError with the program's last output if it cannot start, and after `close`.
        """
        key = ProgramKey(node, kind, variant, number)
        with self._guard:
            lock = self._locks.setdefault(key, threading.Lock())
        with lock:
            client = self._open.get(key)
            if client is None or client.gone:
                if client is not None:
                    client.client.close()
                client = self._start(key, timeout)
                with self._guard:
                    self._open[key] = client
                    closed = self._closed
                if closed:  # opened by a client that still works while the run ends
                    client.client.close()
                    raise LabError("the trial has ended")
        return client

    def _start(self, key: ProgramKey, timeout: float) -> ProgramClient:
        client = self.launch(key)
        hello = client.handshake(f"the client on {key.node}", timeout, optional=True)
        pid = hello.get("pid")
        ops = hello.get("ops")
        offers = tuple(str(op) for op in ops) if isinstance(ops, list) else ()
        name = f"{key.node}/{key.variant or key.kind}/{key.number}"
        return ProgramClient(client, pid if isinstance(pid, int) else 0, offers, name)

    def leave(self, node: str) -> None:
        """Close the programs of a node that is going down."""
        self._end(lambda key, program: key.node == node, 0.5)

    def dismiss(self, *programs: ProgramClient) -> None:
        """End programs that are no longer needed, or forget programs that were killed."""
        self._end(lambda key, program: program in programs)

    def close(self) -> None:
        self._closed = True  # first: a program that opens now ends itself
        self._end(lambda key, program: True)

    def _end(self, selected: Callable[[ProgramKey, ProgramClient], bool], timeout: float = 5.0) -> None:
        with self._guard:
            ended = [self._open.pop(key) for key, client in list(self._open.items()) if selected(key, client)]
        in_parallel(lambda program: program.client.close(timeout), ended)
