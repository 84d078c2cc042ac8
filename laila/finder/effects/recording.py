"""Everything that the lab has observed of one run: the test's result, the calls, and the committed rows."""

from __future__ import annotations

import bisect
import itertools
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from laila.finder.effects.rows import Operation, RowChange
from laila.lab.remote.calls import Call, Control, Termination

Order = tuple[int, ...]
"""Requests in the order in which they are sent: (0, 0) is one request twice, and (1, 0) two different ones."""
_LOOKBACK = 200
"""How many earlier calls to a node may still be in progress."""


class Window(NamedTuple):
    """When a test that has passed began and ended, in seconds since the epoch, and whether its runner can pause."""

    test: str
    start: float
    end: float
    pauses: bool = False


@dataclass(frozen=True, slots=True)
class CommandRun:
    """One run of a command, or of one of its tests. Times are in seconds since the epoch.

    Attributes:
        code: Its exit code; None if it did not end in time.
        output: The end of both of its outputs.
        error: Its error in one line.
        tests: The tests that have passed in it, as far as its runner tells.
        is_test: Whether it is one test in a runner that goes on.
    """

    start: float
    end: float
    code: int | None = 0
    output: str = ""
    error: str = ""
    tests: tuple[Window, ...] = ()
    is_test: bool = False

    @property
    def passed(self) -> bool:
        return self.code == 0

    @property
    def outcome(self) -> str:
        """How the run has ended, with its error."""
        ending = "fails" if self.is_test else f"exits with code {self.code}"
        if self.code is None:
            ending = f"does not end within {self.end - self.start:.0f} s"
        return f"{ending} ({self.error})" if self.error else ending


@dataclass(frozen=True, slots=True)
class Sending:
    """The requests of a race experiment within a recording.

    Attributes:
        calls: The index of the call of each request in `order`.
        until: When their effects end, in seconds since the epoch.
    """

    order: Order
    calls: tuple[int, ...]
    until: float
    overlaps: bool = False


@dataclass(frozen=True, eq=False)
class Recording:
    """A run, and what all nodes did meanwhile and afterwards.

    Attributes:
        calls: All calls, in the order in which they began.
        root_indexes: For each call, the index of the command's own call that was waiting for it, or -1.
        watched: The databases whose changes are all in `changes`.
        gaps: The nodes to which a call may have gone unseen, each with the reason.
        row_gaps: The databases whose changes are missing or incomplete, each with the reason.
        silenced: The nodes that a fault has kept from answering. A refused connection is not a call.
        terminations: The nodes that have got SIGTERM.
    """

    run: CommandRun
    calls: tuple[Call, ...] = ()
    root_indexes: tuple[int, ...] = ()
    changes: tuple[RowChange, ...] = ()
    watched: tuple[str, ...] = ()
    gaps: Mapping[str, str] = field(default_factory=dict)
    row_gaps: Mapping[str, str] = field(default_factory=dict)
    silenced: tuple[str, ...] = ()
    terminations: tuple[Termination, ...] = ()
    sending: Sending | None = None

    @cached_property
    def roots(self) -> Mapping[Call, Call]:
        """For each call that the command has made or waited for, the command's own call. Others are asynchronous."""
        pairs = zip(self.calls, self.root_indexes, strict=True)
        return {call: self.calls[index] for call, index in pairs if index >= 0}

    @cached_property
    def own(self) -> Sequence[Call]:
        return [call for call, root in self.roots.items() if call is root]

    @cached_property
    def transactions(self) -> Mapping[Call, Sequence[Call]]:
        """For each call, all calls of its transaction, as the servers' replies delimit it."""
        unfinished: dict[tuple[str, int], list[Call]] = defaultdict(list)
        transactions = {}
        for call in self.calls:
            session = call.link, call.operation or call.connection
            unfinished[session].append(call)
            transactions[call] = unfinished[session] if call.uncommitted else unfinished.pop(session)
        return transactions

    def is_committed(self, call: Call) -> bool:
        """Whether the transaction of a call has ended well."""
        last = self.transactions[call][-1]
        return last.succeeded and not last.uncommitted and last.control is not Control.ROLLBACK

    @cached_property
    def writers(self) -> Mapping[RowChange, Call]:
        """For each change, the call that its database was working on, if the relay has seen that."""
        received = defaultdict(list)
        for call in self.calls:
            received[call.target].append(call)
        writers = {}
        for change in self.changes:
            end = bisect.bisect_right(received[change.node], change.time, key=lambda call: call.start)
            if writer := _writer(change, received[change.node][max(0, end - _LOOKBACK) : end]):
                writers[change] = writer
        return writers

    def time_of(self, change: RowChange) -> float:
        """Return when a row was written, as precisely as that is known."""
        return change.time if change.is_exact or change not in self.writers else self.writers[change].start


def _writer(change: RowChange, earlier: Sequence[Call]) -> Call | None:
    if change.is_exact:
        candidates = [call for call in earlier if (call.end or math.inf) >= change.time]
    else:
        candidates = [call for call in earlier if (call.write and call.rows != 0) or not call.name]
    return max(
        candidates,
        key=lambda call: (
            bool(call.end),
            bool(call.write),
            call.subject == change.table,
            not change.is_exact and call.verb == change.operation,
            call.start,
        ),
        default=None,
    )


class Background:
    """The work that the system does while no command runs."""

    def __init__(self, idle: Recording | None = None) -> None:
        self.idle = idle or Recording(CommandRun(0.0, 0.0))
        self._kinds = {_kind(call) for call in self.idle.calls}
        self._with_data = {_kind(call) for call in self.idle.calls if not call.empty}
        self._changes = set(map(_kind_of_change, self.idle.changes))

    def has_kind(self, call: Call) -> bool:
        return _kind(call) in self._kinds

    def explains(self, call: Call) -> bool:
        """Whether a call comes by itself. A poll that has found work does not."""
        return self.has_kind(call) and (call.empty or _kind(call) in self._with_data)

    def explains_change(self, change: RowChange, writer: Call | None) -> bool:
        """Whether a change comes by itself. A timer may write to the same table as the requests do."""
        return _kind_of_change(change) in self._changes and (
            writer is None or not writer.name or self.has_kind(writer)
        )


def _kind_of_change(change: RowChange) -> object:
    keeps_its_key = change.operation is Operation.UPDATE and change.row == change.previous_row
    return change.table, change.operation, change.columns, change.row if keeps_its_key else None


def _kind(call: Call) -> tuple[str, str]:
    return call.link, call.name or str(call)


def root_indexes(
    calls: Sequence[Call], caller: str, hosts: Collection[str], background: Background
) -> tuple[int, ...]:
    """Return `Recording.root_indexes`.

    A node works for the latest call that it has not answered, but rather for one that writes: a browser loads other
    things while it sends a form. The tests may run in one of the `hosts`. The calls of that node are then the
    command's, unless it makes them for another call.
    """
    roots: dict[Call, int] = {}
    unanswered: dict[str, list[Call]] = defaultdict(list)
    for index, call in enumerate(calls):
        for node in (call.source, call.target):
            recent = unanswered[node][-_LOOKBACK:]
            unanswered[node] = [other for other in recent if (other.end or math.inf) >= call.start]
        waiting = unanswered[call.source][::-1]
        if call.source == caller:
            roots[call] = index
        elif waiting and not (background.has_kind(call) and call.empty):
            writing = (other for other in waiting if other.write and other.end)
            roots[call] = roots[next(itertools.chain(writing, waiting))]
        elif call.source in hosts and not background.has_kind(call):
            roots[call] = index
        if call in roots:
            unanswered[call.target].append(call)
    return tuple(roots.get(call, -1) for call in calls)
