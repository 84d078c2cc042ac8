"""Sets: every list contains all elements that were acknowledged before it, and none whose removal was.

`add` and `remove` have the element in `value`, `list` has all elements in `result`. Every element is added once, and
may be removed at any time. An addition with unknown outcome may take effect at any later time, or never, but an
element that was listed once must stay, until a client begins to remove it. Once it is gone, it must not come back.
So each element by itself is linearizable.

A missing element is a *lost write* if the last list through every node lacks it; otherwise the list is a *stale read*.
Each wrong element counts once, however many lists show it.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from laila.lab.checkers.operations import FAIL, OK, Op, by_value, describe, hashable, invalid_times, short
from laila.lab.checkers.verdict import (
    LOST_WRITE,
    STALE_READ,
    Explanation,
    Judgement,
    conclude,
    excused,
    judge_each,
)

CHECK = "set"
LOST = "an acknowledged element is missing"
GONE = "an element that was listed has disappeared"
PHANTOM = "an element that no client added"
EARLY = "an element listed before its addition began"
REFUSED = "an element whose addition was refused"
DOUBLE = "an element that is listed twice"
RESURRECTED = "an element whose removal was acknowledged"
RETURNED = "a removed element has reappeared"


def judge_all(ops: Iterable[Op], noun: str = "element") -> list[Judgement]:
    """Judge each key, sorted by key; `noun` is the word for an element in messages."""
    return judge_each(CHECK, ops, ("add", "remove", "list"), partial(judge, noun=noun))


def judge(ops: Sequence[Op], key: str, noun: str = "element") -> Judgement:
    """Judge one set, which is initially empty."""
    adds = [op for op in ops if op.op == "add"]
    lists = sorted((op for op in ops if op.op == "list" and op.outcome == OK), key=lambda op: op.start)
    count = len(adds) + len(lists)
    removals = [op for op in ops if op.op == "remove" and op.outcome != FAIL]
    if reason := invalid_times([*adds, *removals, *lists]):
        return conclude(CHECK, key, count, reason=reason)
    if (added := by_value(adds)) is None:
        twice = Counter(hashable(op.value) for op in adds if op.outcome != FAIL).most_common(1)[0][0]
        reason = f"{twice} was added more than once, so a list cannot be matched to an addition"
        return conclude(CHECK, key, count, reason=reason)
    listings = _Listings(added, removals, lists, noun)
    violations = listings.violations()
    loss = next((why for why in violations if why.anomaly == LOST_WRITE), None)
    reason = _why_vacuous(adds, lists, noun)
    if (absent := listings.excused()) and not reason and not listings.contents[-1]:
        reason = f"the last list is empty, so the set may have lost every {noun}"
    excuses = excused(f"missing {noun}s that unanswered removals may have taken", absent)
    return conclude(
        CHECK,
        key,
        count,
        violations,
        reason,
        count=len(listings.wrong),
        loss=loss,
        excuses=excuses,
        affected=[*listings.lost_additions, *listings.lost_removals()],
    )


class _Listings:
    """Lists in the order of their starts, and the elements that each must have: those added or listed before it."""

    def __init__(
        self, added: dict[Hashable, Op], removals: Sequence[Op], lists: Sequence[Op], noun: str
    ) -> None:
        self.added = added
        self.lists = lists
        self.noun = noun
        self.contents = [dict.fromkeys(hashable(item) for item in op.result) for op in lists]
        self.wrong: set[Hashable] = set()
        """The elements that a list wrongly contains or lacks."""
        self.lost_additions: list[Op] = []
        self.first: dict[Hashable, Op] = {}
        """For each element, the list with it that ended first."""
        for op, contents in sorted(zip(lists, self.contents, strict=True), key=lambda pair: pair[0].end):
            self.first |= dict.fromkeys(contents.keys() - self.first.keys(), op)
        self.removed: dict[Hashable, list[Op]] = defaultdict(list)
        """For each element, the removals that may have come after its addition, in the order of their starts."""
        self.gone: dict[Hashable, Op] = {}
        """For each element that was there and is gone, the removal or list that showed this first."""
        for op in sorted(removals, key=lambda op: op.start):
            if (add := added.get(element := hashable(op.value))) and add.start <= op.end:
                self.removed[element].append(op)
                if op.ok and min(add.end, self.first.get(element, add).end) < op.start:
                    _keep_first(self.gone, element, op)
        self.last_seen: dict[Hashable, float] = {}
        """For each element with a removal, the latest start of a list with it."""
        for op, contents in zip(lists, self.contents, strict=True):
            self.last_seen |= dict.fromkeys(contents.keys() & self.removed.keys(), op.start)

    def excused(self) -> int:
        """Return the number of elements that are gone, although none of their removals was acknowledged."""
        return sum(not any(op.ok for op in self.removed[element]) for element in self.gone)

    def lost_removals(self) -> Iterator[Op]:
        """Yield the acknowledged removals whose element is in the last list of every node that listed after them."""
        last = {op.node: (op, contents) for op, contents in zip(self.lists, self.contents, strict=True)}
        for element in self.wrong & self.gone.keys():
            if (removal := self.gone[element]).op == "remove":
                later = [contents for op, contents in last.values() if op.start > removal.end]
                if later and all(element in contents for contents in later):
                    yield removal

    def violations(self) -> list[Explanation]:
        """Return the first violation of each list with an unexpected element, and of the first lists that lack one."""
        missing = self._missing()  # first, because it completes `gone`
        unexpected = [
            self._unexpected(op, contents) for op, contents in zip(self.lists, self.contents, strict=True)
        ]
        return [why for why in (*unexpected, *missing) if why is not None]

    def _unexpected(self, op: Op, contents: dict[Hashable, None]) -> Explanation | None:
        """Explain the first element that the list must not have."""
        listed: list[Explanation] = []

        def report(kind: str, element: Hashable, detail: str, *others: Op) -> None:
            self.wrong.add(element)
            if not listed:
                text = f"{describe(op)} has {self.noun} {short(element)}, {detail}"
                listed.append(Explanation.of(kind, text, (op, *others), op))

        for element in contents:
            add = self.added.get(element)
            if add is None:
                report(PHANTOM, element, "which no client added")
            elif add.outcome == FAIL:
                report(REFUSED, element, f"despite {describe(add)}", add)
            elif add.start > op.end:
                report(EARLY, element, f"and ended before {describe(add)} began", add)
            elif (gone := self.gone.get(element)) and gone.end < op.start:
                if gone.op == "remove":
                    report(RESURRECTED, element, f"and began after {describe(gone)} was acknowledged", gone)
                else:
                    detail = f"and began after {describe(gone)} had shown the effect of its removal"
                    report(RETURNED, element, detail, gone, self.removed[element][0])
        if len(contents) < len(op.result):
            for element, times in Counter(hashable(item) for item in op.result).items():
                if times > 1:
                    report(DOUBLE, element, f"{times} times")
        return listed[0] if listed else None

    def _missing(self) -> list[Explanation]:
        """Explain the first list that lacks an element which was acknowledged, or listed, before the list began.

        If that element is not lost, also explain the first one that is.
        """
        due = [(op.end, element) for element, op in self.first.items() if element in self.added]
        due += [(add.end, element) for element, add in self.added.items() if add.outcome == OK]
        due.sort(key=lambda pair: pair[0])
        required: set[Hashable] = set()
        missed: dict[Hashable, Op] = {}  # the list without the element that ended first
        index = 0
        for op, contents in zip(self.lists, self.contents, strict=True):
            while index < len(due) and due[index][0] < op.start:
                required.add(due[index][1])
                index += 1
            for element in required - contents.keys():
                if element not in self.removed or self.removed[element][0].start > op.end:
                    _keep_first(missed, element, op)
                elif element not in self.gone or op.end < self.gone[element].end:
                    self.gone[element] = op
        for element, op in self.gone.items():
            # a removal that ended before a list with the element began has not removed it
            seen = self.last_seen.get(element, -math.inf)
            if seen <= op.end and not any(
                seen <= by.end and by.start <= op.end for by in self.removed[element]
            ):
                _keep_first(missed, element, op)
        self.wrong.update(missed)
        if not missed:
            return []
        missed = {element: missed[element] for _, element in due if element in missed}
        why, lost = self._explain_missing(missed, missed)
        self.lost_additions = [self.added[element] for element in lost]
        if lost and why.anomaly != LOST_WRITE:
            return [why, self._explain_missing(lost, missed)[0]]
        return [why]

    def _explain_missing(
        self, some: Collection[Hashable], missed: dict[Hashable, Op]
    ) -> tuple[Explanation, list[Hashable]]:
        """Explain the first list that lacks one of `some` missed elements. Also returns all that are lost."""
        op = min((missed[element] for element in some), key=lambda op: (op.end, op.start))
        lacking = [element for element in some if missed[element] is op]
        acknowledged = [
            element for element in lacking if self.added[element].ok and self.added[element].end < op.start
        ]
        element = (acknowledged or lacking)[0]
        add = self.added[element]
        known = bool(acknowledged)
        before, was = (
            (add, "was acknowledged") if known else (self.first[element], "had ended, which contains it")
        )
        text = (
            f"{describe(op)} lacks {self.noun} {short(element)}, and it began after {describe(before)} {was}"
        )
        why = Explanation.of(LOST if known else GONE, text, (op, before), op)
        last = {op.node: (op, contents) for op, contents in zip(self.lists, self.contents, strict=True)}
        # a node that listed nothing after the offender began, perhaps because it is down, shows nothing
        final = [contents for op, contents in last.values() if op.start >= why.offender.start]
        lost = [
            element
            for element in missed
            if element not in self.removed and not any(element in contents for contents in final)
        ]
        if element in lost:
            anomaly = LOST_WRITE
            evidence = "no node has it at the end"
        elif any(element in contents for contents in final):
            anomaly = STALE_READ
            evidence = "a node has it at the end"
        else:
            anomaly = STALE_READ
            evidence = "it may also be lost: a client removed it later"
        if len(missed) > 1:
            evidence += f"; of {len(missed):,} {self.noun}s that lists lacked, {len(lost):,} are lost"
        return replace(why, anomaly=anomaly, evidence=evidence), lost


def _keep_first(ops: dict[Hashable, Op], element: Hashable, op: Op) -> None:
    """Record the operation for the element, unless the recorded one ended earlier."""
    if element not in ops or op.end < ops[element].end:
        ops[element] = op


def _why_vacuous(adds: Sequence[Op], lists: Sequence[Op], noun: str) -> str:
    """Return why a correct history proves nothing, or an empty string if it does prove something."""
    done = [op.end for op in adds if op.outcome == OK]
    if not done:
        return f"no {noun} was acknowledged, so none could have been lost"
    if not any(op.start > max(done) for op in lists):
        return f"no client listed the set after the last {noun} was acknowledged, so some may be missing"
    return ""
