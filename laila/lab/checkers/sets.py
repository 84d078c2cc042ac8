"""Sets: every list contains all elements that were acknowledged before it, and none whose removal was.

`add` and `remove` have the element in `value`, `list` has all elements in `result`. Every element is added once, and
removed once at most. An addition with unknown outcome may take effect at any later time, or never, but an element that
was listed once must stay, until a client begins to remove it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from functools import partial

from laila.lab.checkers.operations import FAIL, OK, Op, backwards, plain, said, short
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each

CHECK = "set"
LOST = "an acknowledged element is not there"
GONE = "an element that was there is gone"
PHANTOM = "an element that no client added"
EARLY = "an element before its addition was begun"
REFUSED = "an element whose addition was refused"
DOUBLE = "an element that is listed twice"
RISEN = "an element whose removal was acknowledged"


def judge_all(ops: Iterable[Op], noun: str = "element") -> list[Judgement]:
    """Judge each key, sorted by key; `noun` is the word for an element in messages."""
    return judge_each(CHECK, ops, ("add", "remove", "list"), partial(judge, noun=noun))


def judge(ops: Sequence[Op], key: str, noun: str = "element") -> Judgement:
    """Judge one set, which is empty at the beginning."""
    adds = [op for op in ops if op.op == "add"]
    lists = sorted((op for op in ops if op.op == "list" and op.outcome == OK), key=lambda op: op.start)
    count = len(adds) + len(lists)
    if reason := backwards([*adds, *lists]):
        return conclude(CHECK, key, count, reason=reason)
    added = {plain(op.value): op for op in adds}
    if len(added) < len(adds):
        twice = Counter(plain(op.value) for op in adds).most_common(1)[0][0]
        reason = f"{twice} was added more than once, so it cannot be known which addition is seen"
        return conclude(CHECK, key, count, reason=reason)
    removed = {plain(op.value): op for op in ops if op.op == "remove" and op.outcome != FAIL}
    listings = _Listings(added, removed, lists, noun)
    faults = listings.faults()
    told = sorted(listings.told, key=lambda why: (why.offender.end, len(why.operations)))
    return conclude(CHECK, key, count, told, _vacuous(adds, lists, noun), count=faults)


class _Listings:
    """Lists in the order of their starts, and the elements that each must have: those added or listed before it."""

    def __init__(
        self, added: dict[Hashable, Op], removed: dict[Hashable, Op], lists: Sequence[Op], noun: str
    ) -> None:
        self.added, self.removed, self.lists, self.noun = added, removed, lists, noun
        self.shown = [dict.fromkeys(plain(one) for one in op.result) for op in lists]
        self.told: list[Explanation] = []
        """The first fault of each kind in each list."""

    def faults(self) -> int:
        """Return the number of wrong elements in all lists together."""
        strange = sum(self._strange(op, shown) for op, shown in zip(self.lists, self.shown, strict=True))
        return strange + self._missing()

    def _strange(self, op: Op, shown: dict[Hashable, None]) -> int:
        """Count the elements that the list must not have."""
        kinds: Counter[str] = Counter()

        def tell(kind: str, element: Hashable, but: str, *others: Op) -> None:
            kinds[kind] += 1
            if kinds[kind] == 1:
                text = f"{said(op)} has {self.noun} {short(element)}, {but}"
                self.told.append(Explanation.of(kind, text, (op, *others), op))

        for element in shown:
            add = self.added.get(element)
            if add is None:
                tell(PHANTOM, element, "which no client added")
            elif add.outcome == FAIL:
                tell(REFUSED, element, f"though {said(add)}", add)
            elif add.start > op.end:
                tell(EARLY, element, f"and was over before {said(add)} was begun", add)
            elif (gone := self.removed.get(element)) and gone.outcome == OK and gone.end < op.start:
                tell(RISEN, element, f"and began after {said(gone)} was acknowledged", gone)
        if len(shown) < len(op.result):
            for element, times in Counter(plain(one) for one in op.result).items():
                if times > 1:
                    tell(DOUBLE, element, f"{times} times")
        return kinds.total()

    def _missing(self) -> int:
        """Count the elements that lists lack, though they were acknowledged, or listed, before these lists began."""
        first: dict[Hashable, Op] = {}  # the list with the element that ended first
        for op, shown in sorted(zip(self.lists, self.shown, strict=True), key=lambda pair: pair[0].end):
            first |= dict.fromkeys(shown.keys() - first.keys(), op)
        due = [(op.end, one) for one, op in first.items() if one in self.added]
        due += [(add.end, one) for one, add in self.added.items() if add.outcome == OK]
        due.sort(key=lambda pair: pair[0])
        there: set[Hashable] = set()
        turn, count = 0, 0
        for op, shown in zip(self.lists, self.shown, strict=True):
            while turn < len(due) and due[turn][0] < op.start:
                there.add(due[turn][1])
                turn += 1
            lacking: dict[str, list[tuple[Hashable, Op]]] = {LOST: [], GONE: []}
            for element in there - shown.keys():
                removal, add = self.removed.get(element), self.added[element]
                if removal is None or removal.start >= op.end:
                    known = add.outcome == OK and add.end < op.start
                    lacking[LOST if known else GONE].append((element, add if known else first[element]))
            for kind, found in lacking.items():
                count += len(found)
                if found:
                    element, before = min(found, key=lambda pair: pair[1].end)
                    was = "was acknowledged" if kind == LOST else "had ended, which has it"
                    text = f"{said(op)} lacks {self.noun} {short(element)}, and it began after {said(before)} {was}"
                    self.told.append(Explanation.of(kind, text, (op, before), op))
        return count


def _vacuous(adds: Sequence[Op], lists: Sequence[Op], noun: str) -> str:
    """Return why a correct history proves nothing; empty when it proves something."""
    done = [op.end for op in adds if op.outcome == OK]
    if not done:
        return f"no {noun} was acknowledged, so none could have been lost"
    if not any(op.start > max(done) for op in lists):
        return f"no client listed after the last {noun} was acknowledged, so it is not known whether all are there"
    return ""
