"""How a leader removes the rows that are due, and which requests wait for that.

Expiry is a write, and precedes each request that depends on a row that was due when the request arrived. Rows are
removed in steps, one at a time. A step begins with the rows that requests wait for, so a request waits for its own rows
and for the step in progress, however many others are due.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from laila.errors import NotLeader
from laila.replication.commands import Expire, IfNotWritten, Operation, Put
from laila.replication.member.footprint import removals_within
from laila.replication.member.host import Reply
from laila.replication.member.state_machine import StateMachine
from laila.replication.member.tasks import Tasks
from laila.replication.storage.table import Reader

STEP_ROWS = 500
"""The rows that a step removes, and that are examined for a request before others get their turn."""
MAX_SMALL_STEPS = 32
"""A request waits for this many steps that a full disk has kept small. Those may go on for minutes."""

Scope = Iterable[Sequence[bytes]] | None
"""The keys that a request depends on, in batches that are read on demand. None stands for all keys."""


def scope_of_keys(keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    for start in range(0, len(keys), STEP_ROWS):
        yield keys[start : start + STEP_ROWS]


def scope_of_range(table: Reader, start: bytes, end: bytes) -> Iterator[Sequence[bytes]]:
    while rows := list(itertools.islice(table.scan(start, end), STEP_ROWS)):
        yield [row.key for row in rows if row.expires is not None]
        start = rows[-1].key + b"\0"


def scope_of_labels(table: Reader, start: bytes, end: bytes, after: bytes = b"") -> Iterator[Sequence[bytes]]:
    while rows := list(itertools.islice(table.labelled(start, end, after), STEP_ROWS)):
        yield [row.key for row in rows if row.expires is not None]
        start = rows[-1].label or b""
        after = rows[-1].key


@dataclass(slots=True)
class Accesses:
    """What expiry needs to know about a transaction.

    Attributes:
        keys: Includes those that it only overwrites, since a watch must see their removal first.
        expiring: The number of its puts that expire.
        deadline: The earliest Unix time at which one of them does, or -inf for a time to live that is already over.
    """

    keys: list[bytes] = field(default_factory=list)
    labels: dict[bytes, None] = field(default_factory=dict)
    expiring: int = 0
    deadline: float = math.inf

    @classmethod
    def of(cls, operations: Iterable[Operation]) -> Accesses:
        accesses = cls()
        for operation in operations:
            accesses.add(operation)
        return accesses

    def add(self, operation: Operation) -> None:
        if isinstance(operation, IfNotWritten):
            self.labels[operation.label] = None
            return
        self.keys.append(operation.key)
        if not isinstance(operation, Put):
            return
        if operation.ttl is not None:
            self.expiring += 1
            if operation.ttl <= 0:
                self.deadline = -math.inf
        elif operation.expires is not None:
            self.expiring += 1
            self.deadline = min(self.deadline, operation.expires)

    def scope(self, table: Reader) -> Iterator[Sequence[bytes]]:
        yield from scope_of_keys(self.keys)
        for label in self.labels:
            yield from scope_of_labels(table, label, label + b"\0")


class _Demand(NamedTuple):
    """Rows that a request waits for. `resume` learns whether a full disk has kept their step small."""

    keys: Sequence[bytes]
    time: float
    resume: Reply


class Expiry:
    """The expiry of one leadership.

    A member without a thread of its own works at the expense of its caller. So unless it runs `in_background`, it takes
    one step for each request, and more only for that request's rows or to keep up with its writes.
    """

    def __init__(self, machine: StateMachine, tasks: Tasks, *, in_background: bool) -> None:
        self._machine = machine
        self._tasks = tasks
        self._in_background = in_background
        self._demands: list[_Demand] = []
        self._served: list[_Demand] = []
        """The demands in the current step."""
        self._waiting: dict[int, None] = {}
        """The numbers of the requests that wait, the oldest first."""
        self._numbers = itertools.count()
        self._time = -math.inf
        """The Unix time up to which rows are removed although no request waits for them."""
        self._debt = 0
        """The expiring rows that were written while others were due. Steps grow by as many, to keep up."""
        self._lacks_space = False
        self._ended = False

    @property
    def needs_step(self) -> bool:
        return bool(self._demands) or self._machine.next_due <= self._time

    def sweep(self, time: float) -> None:
        """Have the rows removed that are due at a Unix time."""
        self._time = time if self._machine.next_due <= time else -math.inf

    async def before_read(self, scope: Scope, time: float) -> None:
        """Wait until no row in a scope is due at a Unix time. Call it between transactions. Raises NotLeader."""
        self.sweep(time)
        self._waiting[number := next(self._numbers)] = None
        try:
            await (self._remove_all(time) if scope is None else self._remove(scope, time))
        finally:
            del self._waiting[number]

    async def before_write(self, accesses: Accesses, time: float, first_index: int) -> None:
        """Wait until no row that a transaction depends on is due. Unlike `before_read`, it may begin at any moment.

        Entries before `first_index` may have rows that are due.
        """
        table = self._machine.table
        number = next(self._numbers)
        await self._until(lambda: table.header.applied.position >= first_index)
        if accesses.deadline <= time:  # a stream of such puts would keep earlier requests waiting for ever
            await self._until(lambda: next(iter(self._waiting), number) >= number)
        if self._machine.next_due <= time:
            self._debt += accesses.expiring
        await self.before_read(accesses.scope(table), time)

    def begin_step(self, free_bytes: int) -> Expire:
        """Return the next step, which needs at most this many bytes of disk. The previous one must have ended."""
        keys: dict[bytes, None] = {}
        self._demands.sort(key=lambda demand: len(demand.keys))
        for demand in self._demands:
            if len(keys) >= STEP_ROWS:
                break
            keys.update(dict.fromkeys(demand.keys))
            self._served.append(demand)
        del self._demands[: len(self._served)]
        time = max([self._time, *(demand.time for demand in self._served)])
        others = (key for key in self._machine.due_keys(time) if key not in keys)
        due = itertools.islice(itertools.chain(keys, others), STEP_ROWS + self._debt)
        taken, footprint, self._lacks_space = removals_within(free_bytes, due, self._machine.table)
        self._debt = max(0, self._debt - len(taken))
        return Expire(time, taken, footprint)

    def end_step(self) -> None:
        """Resume the requests whose step has been applied."""
        if self._machine.next_due > self._time:
            self._time = -math.inf
            self._debt = 0
        elif not (self._in_background or self._debt or self._lacks_space):
            self._time = -math.inf
        served, self._served = self._served, []
        for demand in served:
            demand.resume(self._lacks_space)

    def end(self) -> None:
        """Fail all waiting requests."""
        demands = self._served + self._demands
        self._ended = True
        self._served = []
        self._demands = []
        for demand in demands:
            demand.resume(NotLeader("this member no longer leads"))

    async def _remove_all(self, time: float) -> None:
        small_steps = 0
        while self._machine.next_due <= time and small_steps < MAX_SMALL_STEPS:
            small_steps += await self._step((), time)

    async def _remove(self, batches: Iterable[Sequence[bytes]], time: float) -> None:
        small_steps = 0
        for position, keys in enumerate(batches):
            if position:
                await self._until(lambda: True)
            if self._machine.next_due > time:
                return
            while due := list(itertools.islice(self._machine.due_among(keys, time), STEP_ROWS)):
                small_steps += await self._step(due, time)
                if small_steps >= MAX_SMALL_STEPS:
                    return

    async def _step(self, keys: Sequence[bytes], time: float) -> int:
        """Wait for a step that begins with these keys. Return 1 if a full disk has kept it small, and otherwise 0."""
        return int(
            await self._tasks.answer_of(lambda resume: self._demands.append(_Demand(keys, time, resume)))
        )

    async def _until(self, condition: Callable[[], bool]) -> None:
        await self._tasks.until(lambda: self._ended or condition(), math.inf)
        if self._ended:
            raise NotLeader("this member no longer leads")
