"""Workloads: the operations that clients do, as data, and the checkers that judge them.

A workload is a seeded generator for each client. It yields an `Invocation` and is sent the resulting `Op`, so that it
can react to the answer (release a lock that it acquired, swap a value that it read). It does not depend on how the
system is reached: a client program beside a node, one on this machine, or a Python object runs the invocation and
returns ok, fail or unknown.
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
    """A request for one operation. `fields` are further fields of the request, beside `op`, `key` and `value`."""

    op: str
    key: str
    value: Any = None
    timeout: float = 0.0
    """Seconds; 0 means the run's default."""
    fields: Mapping[str, Any] = field(default_factory=dict)
    pause: float = 0.0
    """Seconds to wait before the request, to set the pace. The wait is no part of the operation."""


@dataclass(frozen=True, slots=True)
class ClientId:
    """One logical client: the `number`th beside `node`. `clients` says how many there are of them in all."""

    name: str
    node: str
    number: int
    clients: int
    nodes: tuple[str, ...]
    incarnation: int = 0
    """How many earlier clients in this place ended with an unknown outcome."""


Script = Generator[Invocation, Op, None]
"""Yields requests and is sent their outcomes. It runs for ever, or ends when it has finished."""


class Workload(abc.ABC):
    """The base class of workloads. `name` is for `--workloads`, `ops` are the operations that a client must offer.

    A workload is a dataclass: its fields are its options, plain JSON values. They are kept with the history, so that it
    can be judged again with the same options.
    """

    name: ClassVar[str]
    summary: ClassVar[str]
    ops: ClassVar[tuple[str, ...]]
    optional_ops: ClassVar[tuple[str, ...]] = ()
    """Optional operations, used if the client offers them."""
    offered: Collection[str] | None = None
    """The operations that the client offers; None: not known yet, so all are assumed."""
    full_speed = False
    """A node is about to die. Clients skip brief pauses, and a script may prefer changes: only those can be lost."""

    def setup(self, client_id: ClientId) -> Script:
        """Run once, by one client, before the others begin: create initial data. Empty by default."""
        yield from ()

    @abc.abstractmethod
    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        """The operations of this client during the run, with and without faults."""

    def finish(self, client_id: ClientId) -> Script:
        """Run once by every client, after all faults are healed: final reads. Empty by default."""
        yield from ()

    def needs_more(self, ops: Sequence[Op]) -> bool:
        """Whether these operations are too few for a verdict, and more of them would help. The trial then goes on."""
        return False

    @abc.abstractmethod
    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        """Judge the operations of this workload, given in any order. One judgement for each name. No side effects."""

    def settings(self) -> dict[str, Any]:
        """The options with their values, for the history."""
        return dataclasses.asdict(self)  # type: ignore[call-overload,no-any-return]  # every workload is a dataclass

    def offers(self, *ops: str) -> bool:
        """Whether the client offers all these operations."""
        return self.offered is None or set(ops) <= set(self.offered)


@dataclass
class Keyed(Workload):
    """A workload that uses its own names."""

    prefix: str = ""
    """The prefix of every name, so that several runs on one system use different names."""
