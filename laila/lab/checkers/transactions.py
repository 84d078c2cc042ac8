"""Transactions over lists, judged against an isolation level as Elle does (Kingsbury and Alvaro, VLDB 2020).

`txn` has its steps in `value`: `["append", key, element]` and `["r", key, null]`. `result` has the same steps with the
lists that were read; null is an empty list. Each element is appended to its list once. So a read shows the order of all
appends in it, and an append that was never read comes after the longest read. A transaction with unknown outcome has
committed if a read has one of its elements; otherwise it is ignored.

Most levels allow stale reads, so a store that keeps nothing violates none of them. Only the lab's final reads prove a
loss. Without them, appends that later reads lack are excused and counted.

The strongest isolation level may be two levels, because serializability and the strong variants of snapshot isolation
do not imply each other. All levels share one dependency graph, so naming it adds less than half to the time of a
passing check.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice, pairwise
from operator import attrgetter
from typing import Any

from laila.lab.checkers.dependencies import LEVELS, RW, WR, WW, Dependencies, Level, LevelCheck
from laila.lab.checkers.operations import (
    FAIL,
    UNKNOWN,
    Op,
    concurrent,
    describe,
    gc_paused,
    hashable,
    invalid_times,
    short,
    tail,
)
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, excused, nothing
from laila.system.grouping import grouped

DURING = "lists"
"""The key of a transaction's operation during the run."""
CLOSING = "final"
"""The key of a final read, which waits for all acknowledged appends."""
G1A = "G1a (aborted read)"
G1B = "G1b (intermediate read)"
LOST_UPDATE = "lost update (two appends to the version that both had read)"
DIVERGED = "incompatible order (two reads disagree on a list)"
INTERNAL = "internal (a transaction contradicts its own appends)"
PHANTOM = "garbage read (an element that no client appended)"
DOUBLE = "duplicate (an element appears twice in a list)"
LOST = "lost append (acknowledged, but missing from all final reads)"
UNREAD = 64
"""The maximum number of transactions with unread appends to one list. Each needs an edge from every last reader."""


@gc_paused()
def judge(ops: Iterable[Op], isolation: str) -> list[Judgement]:
    """Judge transactions against one of `dependencies.LEVELS`. Their steps must pass `protocol.validation_error`.

    Returns a judgement for each kind of anomaly that was found, the earliest first; without any, one judgement. The
    remark of the first names the strongest level that held.
    """
    check = f"{isolation} transactions"
    txns = sorted((op for op in ops if op.op == "txn"), key=attrgetter("end", "start", "client"))
    if not txns:
        return [nothing(check)]
    lists = _lists(txns)
    if reason := invalid_times(txns) or next(
        (key_list.ambiguous for key_list in lists if key_list.ambiguous), ""
    ):
        return [conclude(check, DURING, len(txns), reason=reason)]
    analysis = _Analysis(txns, lists)
    explanations, reason = analysis.check(LEVELS[isolation])
    if explanations:
        first, *others = _by_kind(
            check, explanations, len(txns), [op for key_list in lists for op in key_list.lost_appends]
        )
        return [replace(first, remark=analysis.strongest()), *others]
    excuses = excused("acknowledged appends that all later reads lack, which may be stale", analysis.missed)
    judgement = conclude(check, DURING, len(txns), reason=reason, excuses=excuses)
    return [judgement if analysis.vacuous else replace(judgement, remark=analysis.strongest())]


class _Analysis:
    """What a history shows whatever the level: wrong reads, and the dependencies between its transactions."""

    def __init__(self, txns: Sequence[Op], lists: Sequence[_List]) -> None:
        wrong_reads = [history.first_violation() for history in lists]
        commits = _commits(txns, lists)
        violations = [
            [why for why in (wrong, history.lost(commits)) if why is not None]
            for history, wrong in zip(lists, wrong_reads, strict=True)
        ]
        self.violations = [why for explanations in violations for why in explanations]
        committed = {number for number, op in enumerate(txns) if op.ok}
        committed.update(history.writers[element] for history in lists for element in history.places)
        self.lists = lists
        self.graph = Dependencies(txns, committed)
        for key_list, explanations in zip(lists, violations, strict=True):
            # a list with a violation has no order, and would give cycles that never happened
            if not explanations:
                self.violations += key_list.connect(self.graph, committed)
        seen, self.missed = map(sum, zip(*(history.visibility() for history in lists), (0, 0), strict=True))
        self.vacuous = _why_vacuous(txns, lists, seen, self.missed)

    def check(self, level: Level, limit: int | None = None) -> tuple[list[Explanation], str]:
        """Return the anomalies that a level forbids; if there are none, why it is undecided, or an empty string.

        With a `limit`, the search ends when it has found that many.
        """
        search = LevelCheck(self.graph, level)
        direct = (why for why in self.violations if level.snapshots or why.kind != LOST_UPDATE)
        unread = ((key_list.key, key_list.unread(self.graph.committed)[:UNREAD]) for key_list in self.lists)
        for anomalies in (chain(direct, search.anomalies()), search.conflicts(unread)):
            if explanations := list(islice(anomalies, limit)):
                return explanations, ""
        incomplete = next(
            (key_list.incomplete for key_list in self.lists if key_list.incomplete and level.snapshots), ""
        )
        return [], incomplete or search.undecided or self.vacuous

    def strongest(self) -> str:
        """Name the strongest level whose verdict would be ok. There are two if neither implies the other."""
        held: list[str] = []
        undecided: list[str] = []
        for name, level in reversed(list(LEVELS.items())):
            if not any(LEVELS[stronger].implies(level) for stronger in held):
                explanations, reason = self.check(level, limit=1)
                if not explanations:
                    (undecided if reason else held).append(name)
        if held:
            text = f"the strongest {'levels' if held[1:] else 'level'} that held: {' and '.join(held)}"
        else:
            text = "no isolation level is known to have held" if undecided else "no isolation level held"
        return text + (f" (undecided: {', '.join(reversed(undecided))})" if undecided else "")


def _commits(ops: Sequence[Op], lists: Sequence[_List]) -> dict[int, float]:
    """Return when each transaction was known to have committed: by its answer, or by a read of one of its elements.

    Final reads do not count, because the other final reads have not waited for what they found.
    """
    commits = {number: op.end for number, op in enumerate(ops) if op.ok}
    for key_list in lists:
        for element, place in key_list.places.items():
            if ops[writer := key_list.writers[element]].outcome == UNKNOWN:
                readers = (
                    ops[reader] for reader, seen, _ in key_list.reads if seen[place : place + 1] == [element]
                )
                end = next((op.end for op in readers if op.key != CLOSING), math.inf)
                commits[writer] = min(end, commits.get(writer, math.inf))
    return commits


def _by_kind(
    check: str, anomalies: Iterable[Explanation], operations: int, lost: Sequence[Op]
) -> list[Judgement]:
    """Create a judgement for each kind. Reports add up their operations, so all but the first count only their own."""
    kinds = grouped((why.kind, why) for why in sorted(anomalies, key=lambda why: why.offender.end))
    counts = [len(explanations[0].operations) for explanations in kinds.values()]
    if counts:
        counts[0] = max(counts[0], operations - sum(counts[1:]))
    return [
        conclude(check, kind.partition(" (")[0], count, explanations, affected=lost if kind == LOST else ())
        for (kind, explanations), count in zip(kinds.items(), counts, strict=True)
    ]


@dataclass(slots=True)
class _List:
    """The appends and reads of one key. Transactions are indexes into `ops`, elements are in their `hashable` form."""

    key: Any
    ops: Sequence[Op]
    writers: dict[Hashable, int] = field(default_factory=dict)
    appends: dict[int, list[Hashable]] = field(default_factory=dict)
    """The elements of each transaction, in their order."""
    positions: dict[Hashable, int] = field(default_factory=dict)
    """The index of each element among those of its transaction."""
    reads: list[tuple[int, list[Hashable], int]] = field(default_factory=list)
    """The reader, the elements, and how many elements the reader had appended before; in the order of time."""
    places: dict[Hashable, int] = field(default_factory=dict)
    """The elements of the longest read, with their places in it."""
    lost_appends: list[Op] = field(default_factory=list)
    """The transactions with an append that no final read has; `lost` finds them."""
    ambiguous: str = ""
    """Why the list cannot be judged."""
    incomplete: str = ""
    """Why some of the list's dependencies are not in the graph."""

    def first_violation(self) -> Explanation | None:
        """Find the order of the elements. Returns the first read that is impossible at every level."""
        longest: list[Hashable] = []
        witness = 0
        for reader, seen, own in self.reads:
            common = min(len(seen), len(longest))
            if seen[:common] != longest[:common]:
                at = next(at for at in range(common) if seen[at] != longest[at])
                detail = f"but {describe(self.ops[witness])} found {_format(longest[at])} in that place"
                return self._invalid_element(reader, seen, at) or self._violation(
                    DIVERGED, reader, seen, detail, witness, at
                )
            for at in range(common, len(seen)):
                if why := self._invalid_element(reader, seen, at):
                    return why
                self.places[seen[at]] = at
                longest = seen
                witness = reader
            if mine := self.appends.get(reader):
                before = len(seen) - own
                if seen[before:] != mine[:own] or self.places.get(mine[0], before) < before:
                    had = _tail(mine[:own]) if own else f"nothing yet, and appended {_tail(mine)} later"
                    return self._violation(INTERNAL, reader, seen, f"though it had appended {had}")
        return None

    def _invalid_element(self, reader: int, seen: list[Hashable], at: int) -> Explanation | None:
        """Return why a read cannot have its element at this place; None if it can."""
        writer = self.writers.get(element := seen[at])
        if writer is None:
            return self._violation(PHANTOM, reader, seen, "which no client appended", at=at)
        op = self.ops[writer]
        earlier = self.appends[writer][self.positions[element] - 1]
        if op.outcome == FAIL:
            return self._violation(G1A, reader, seen, f"which {describe(op)} appended", writer, at)
        if self.places.get(element, at) < at:
            return self._violation(DOUBLE, reader, seen, "for the second time", writer, at)
        if self.positions[element] and self.places.get(earlier, at) >= at:
            detail = f"though {describe(op)} appended {_format(earlier)} before it"
            return self._violation(INTERNAL, reader, seen, detail, writer, at)
        return None

    def _violation(
        self,
        kind: str,
        reader: int,
        seen: list[Hashable],
        detail: str,
        other: int | None = None,
        at: int = -1,
    ) -> Explanation:
        """Explain a wrong read, or its element at the place `at`."""
        op = self.ops[reader]
        what = _tail(seen) if at < 0 else f"{_format(seen[at])} as element number {at + 1}"
        text = f"{describe(op)} found {what} in {self.key}, {detail}"
        return Explanation.of(kind, text, (op, None if other is None else self.ops[other]), op)

    def lost(self, commits: Mapping[int, float]) -> Explanation | None:
        """Return the first committed append that no final read has; None if there is no final read."""
        final = [(reader, seen) for reader, seen, _ in self.reads if self.ops[reader].key == CLOSING]
        if not final:
            return None
        there = {element for _, seen in final for element in seen}
        reader, seen = final[-1]
        missing = [
            (element, writer)
            for element, writer in self.writers.items()
            if element not in there and commits.get(writer, math.inf) < self.ops[reader].start
        ]
        if not missing:
            return None
        self.lost_appends = [self.ops[writer] for _, writer in missing]
        element, writer = missing[0]
        op = self.ops[writer]
        detail = f"without the {_format(element)} of {describe(op)}"
        if not op.ok:
            detail += ", whose commit was seen"
        return self._violation(LOST, reader, seen, detail, writer)

    def unread(self, committed: Collection[int]) -> list[int]:
        """Return the committed transactions whose last append no read has."""
        return [n for n, own in self.appends.items() if n in committed and own[-1] not in self.places]

    def visibility(self) -> tuple[int, int]:
        """Count the acknowledged appends that another transaction read, and those that only later reads lack."""
        length = max((len(seen) - own for _, seen, own in self.reads), default=0)
        latest = max((self.ops[reader].start for reader, _, _ in self.reads), default=-math.inf)
        seen = 0
        missed = 0
        for element, writer in self.writers.items():
            if (op := self.ops[writer]).ok:
                if self.places.get(element, length) < length:
                    seen += 1
                elif op.end < latest:
                    missed += 1
        return seen, missed

    def connect(self, graph: Dependencies, committed: Collection[int]) -> Iterator[Explanation]:
        """Add the list's dependencies to the graph. Yields intermediate reads and lost updates, which need no cycle."""
        order = [(self.writers[element], _raw(element)) for element in self.places]
        unread = [(writer, _raw(self.appends[writer][-1])) for writer in self.unread(committed)]
        for (first, _), (second, element) in pairwise(order):
            graph.add(first, second, WW, self.key, element)
        for second, element in unread if order else ():
            graph.add(order[-1][0], second, WW, self.key, element)
        if len(unread) > UNREAD:
            self.incomplete = (
                f"the appends of {len(unread)} transactions to {self.key} were never read, "
                "so their order is unknown"
            )
        updaters: dict[int, int] = {}
        for reader, seen, own in self.reads:
            if own:  # such a read shows no more than the place of the reader's own append
                continue
            if seen:
                writer, element = order[len(seen) - 1]
                if (last := self.appends[writer][-1]) != seen[-1]:
                    detail = f"in the middle of {describe(self.ops[writer])}, which went on to append {_format(last)}"
                    yield self._violation(G1B, reader, seen, detail, writer)
                    continue
                graph.add(writer, reader, WR, self.key, element)
            missed = [order[len(seen)]] if len(seen) < len(order) else unread[:UNREAD]
            for writer, element in missed:
                graph.add(reader, writer, RW, self.key, element)
            if reader in self.appends and (other := updaters.setdefault(len(seen), reader)) != reader:
                detail = f"as did {describe(self.ops[other])}; then both appended to it, and both committed"
                yield self._violation(LOST_UPDATE, reader, seen, detail, other)


def _lists(ops: Sequence[Op]) -> list[_List]:
    """Sort the steps of all transactions by their keys."""
    lists: dict[Hashable, _List] = {}
    for number, op in enumerate(ops):
        for what, key, value in op.result if op.ok else op.value:
            if (key_list := lists.get(name := hashable(key))) is None:
                key_list = _List(key, ops)
                lists[name] = key_list
            if what == "append":
                if (element := hashable(value)) in key_list.writers:
                    key_list.ambiguous = (
                        f"{short(value)} was appended to {key} twice, so its reads are ambiguous"
                    )
                mine = key_list.appends.setdefault(number, [])
                key_list.writers[element] = number
                key_list.positions[element] = len(mine)
                mine.append(element)
            elif op.ok:
                key_list.reads.append(
                    (number, list(map(hashable, value or ())), len(key_list.appends.get(number, ())))
                )
    return list(lists.values())


def _why_vacuous(ops: Sequence[Op], lists: Sequence[_List], seen: int, missed: int) -> str:
    """Return why a correct history proves nothing, or an empty string if it does prove something."""
    if not any(
        key_list.reads and (key_list.places or any(ops[writer].ok for writer in key_list.appends))
        for key_list in lists
    ):
        return "no list had both an acknowledged append and a read"
    during = [op for op in ops if op.key != CLOSING]
    if len(during) < len(ops) and not concurrent(during):  # only a run of the lab can be given more clients
        return "no two transactions ran at the same time, so their isolation was not tested: use more clients"
    if missed > seen:
        return (
            f"other transactions read only {seen:,} acknowledged appends, so the store may have lost the rest; "
            "strong-snapshot-isolation and strict-serializable forbid stale reads"
        )
    return ""


def _raw(element: Hashable) -> Any:
    """Return an element as explanations show it. The `hashable` form of a float or a boolean has its JSON text last."""
    return json.loads(element[-1]) if isinstance(element, tuple) else element


def _format(element: Hashable) -> str:
    return short(_raw(element))


def _tail(elements: Sequence[Hashable]) -> str:
    return tail([_raw(element) for element in elements])
