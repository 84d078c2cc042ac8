"""Workloads: the operations that clients issue, as data, and the checkers that judge them.

A workload provides a seeded generator for each client. The generator yields an `Invocation` and is sent the resulting
`Op`, so it can react to the response: release a lock that it acquired, or swap a value that it read. A workload does
not know how the system is reached. A client program on a node or on this machine, or a Python object, executes the
invocation and returns ok, fail or unknown.
"""

from __future__ import annotations

import abc
import dataclasses
import random
from collections.abc import Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Judgement


@dataclass(frozen=True, slots=True)
class Invocation:
    """A request for one operation, which a workload generates and the lab passes to a client's `invoke`.

    Example:
        def invoke(self, op):
            if op.op == "write":
                self.connection.set(op.key, op.value)
                return ok()
            return ok(self.connection.get(op.key))

    Attributes:
        op: The name of the operation, such as "read" or "write".
        key: The key that it applies to.
        value: Its argument, such as the value to write.
        timeout: Its timeout in seconds; 0 means the run's default.
        fields: Any further fields of the request.
        pause: Seconds to wait before the request, to set the pace. The wait is not part of the operation.
        retry: Whether the lab repeats the request until it succeeds, if it is part of the setup or the final reads.
    """

    op: str
    key: str
    value: Any = None
    timeout: float = 0.0
    fields: Mapping[str, Any] = field(default_factory=dict)
    pause: float = 0.0
    retry: bool = True


@dataclass(frozen=True, slots=True)
class ClientId:
    """Identifies a logical client: number `number` on `node`, out of `clients` in total."""

    name: str
    node: str
    number: int
    clients: int
    nodes: tuple[str, ...]
    incarnation: int = 0
    """How many earlier clients in this slot ended with an unknown outcome."""
    observer: bool = False
    """Whether the client only checks the system. Its operations then do not count as progress."""


Script = Generator[Invocation, Op]
"""A generator that yields requests and is sent their outcomes. It may run forever."""


class Workload(abc.ABC):
    """The base class of workloads: what clients do, and how their history is judged.

    A workload is a dataclass whose fields are its options, all JSON values. They are saved with the history, so that it
    can be judged again with the same options. A subclass sets `name` (used in `--workloads`), `summary` and `ops` (the
    operations that a client must implement), and implements `script` and `judge`.

    Example:
        >>> from laila.lab.workloads import make
        >>> make("queue", redelivery=True).ops
        ('enqueue', 'dequeue')
    """

    name: ClassVar[str]
    summary: ClassVar[str]
    ops: ClassVar[tuple[str, ...]]
    optional_ops: ClassVar[tuple[str, ...]] = ()
    """Operations that are used only if the client implements them."""
    offered: Collection[str] | None = None
    """The operations that the client implements. None while they are not known yet; all are assumed then."""
    full_speed = False
    """A node is about to die. Clients skip short pauses, and a script may prefer writes, since only those can be lost.
    """
    pause_at_full_speed = 0.0
    """The part of a short pause that is left at full speed."""
    paused = False
    """Whether clients other than observers wait before their next operation."""
    faults_active = False
    """Whether a fault outlasts the trial, so that the final reads run on a system that has not recovered."""

    def client_ids(self, nodes: Sequence[str], placement: Sequence[str], count: int | None) -> list[ClientId]:
        """Return the clients: `count` on each node of `placement`, by default one on each of all `nodes`."""
        placement = tuple(placement or nodes)
        count = count or 1
        return [
            ClientId(f"{node}/{self.name}/{number}", node, number, len(placement) * count, placement)
            for node in placement
            for number in range(count)
        ]

    def setup(self, client_id: ClientId) -> Script:
        """Create the initial data. One client runs this before the others start. Does nothing by default."""
        yield from ()

    @abc.abstractmethod
    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        """Generate this client's operations for the main part of the run, with and without faults."""

    def check_without_load(self) -> None:  # noqa: B027  optional
        """Have an observer check what must become true while the other clients are paused, and wait for that."""

    def finish(self, client_id: ClientId) -> Script:
        """Do the final reads. Every client runs this once after all faults are healed. Does nothing by default."""
        yield from ()

    @property
    def needs_teardown(self) -> bool:
        """Whether `teardown` has anything to do."""
        return False

    def teardown(self, client_id: ClientId) -> Script:
        """Clean up. One client runs this last, even after an error."""
        yield from ()

    def needs_more(self, ops: Sequence[Op]) -> bool:
        """Return whether a verdict needs more operations than these, in which case the trial continues."""
        return False

    @abc.abstractmethod
    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        """Judge this workload's operations, given in any order. Returns one judgement per key; has no side effects."""

    def settings(self) -> dict[str, Any]:
        """Return the options and their values, for the history."""
        return dataclasses.asdict(self)  # type: ignore[call-overload,no-any-return]  # every workload is a dataclass

    def offers(self, *ops: str) -> bool:
        """Return whether the client implements all of these operations."""
        return self.offered is None or set(ops) <= set(self.offered)


@dataclass
class Keyed(Workload):
    """A workload that uses its own keys."""

    prefix: str = ""
    """A prefix for every key, so that several runs against one system do not share keys."""
