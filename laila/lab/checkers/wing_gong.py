"""The search of Wing and Gong for a valid order of calls, with Lowe's memo, for any sequential model, with bounds.

It looks for an order of all calls that have ended, and of some open ones. Each call takes effect between its start and
its end, and the model must allow it. A point of the search is the set of ordered calls and the state after them; no
point is visited twice. Four rules keep the search small without changing its answer:

- A call that is possible now and changes nothing is ordered at once: it cannot prevent another call.
- An open call is tried after all closed calls and, unless effects are cumulative, only where it makes another call
  possible. Of identical open calls only the earliest unused one is tried.
- A point is skipped if a visited point has the same ordered calls and state, but used fewer of the open calls.
- Ordered calls are kept as a number (all calls before it) and a bit set for the few after it.

The search is exponential in the number of concurrent calls, so it is bounded in seconds and in points. If it cannot
decide within the bounds, the verdict is unknown.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final

from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Verdict

IMPOSSIBLE: Final = object()
"""The result of a model's step for a call that the state does not allow."""
CLOCK_INTERVAL = 256
"""The number of points between two readings of the clock."""
BITS_PER_POINT = 2000
"""A large point counts as one extra point for each multiple of this number of bits."""

Transition = Callable[[Any, tuple[Any, ...]], Any]
"""Maps (state, what) to the next state, or to IMPOSSIBLE. States are hashable."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The limits of one search.

    Args:
        seconds: CPU time, so that a busy machine does not change the verdict.
        points: The number of search states to keep; each takes about 300 bytes.
    """

    seconds: float = 20.0
    points: int = 1_000_000


DEFAULT_BOUNDS: Final = Bounds()


@dataclass(slots=True, eq=False)  # not frozen, which would cost an extra second per million
class ModelCall:
    """A call; `what` is for the model. With an infinite end it may take effect any time after its start, or never."""

    what: tuple[Any, ...]
    start: float
    end: float
    op: Op
    """The operation that the call was derived from."""
    read_only: bool = False
    """The call never changes the state."""

    @property
    def open(self) -> bool:
        return self.end == math.inf


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search. No order gets past `blocked`: the calls that started by its end are already illegal."""

    verdict: Verdict
    points: int
    blocked: ModelCall | None = None
    reason: str = ""
    """Why the verdict is unknown, and how far the search got."""


def search(
    initial: Hashable,
    step: Transition,
    calls: Iterable[ModelCall],
    bounds: Bounds = DEFAULT_BOUNDS,
    *,
    cumulative: bool = False,
) -> SearchResult:
    """Search for an order of the calls. No call may end before it starts.

    Pass `cumulative` if effects may add up, as increments and appends do. Without it the search is faster, and assumes
    that calls overwrite: if two states differ by an open call, a call that changes both leads to the same state.
    """
    return _Search(initial, step, calls, bounds, cumulative).run()


@dataclass(slots=True)
class _Point:
    """A point of the search.

    All closed calls before number `base` are ordered; `mask` has a bit for each later one that is. `first` and `used`
    are the same for open calls.
    """

    base: int
    mask: int
    first: int
    used: int
    state: Any
    until: float = 0.0
    """The earliest end of a closed call that is not ordered: a call that starts later cannot be next."""
    branches: list[tuple[int, Any]] = field(default_factory=list)
    """Calls that can be next, with the state after each: a closed call by its number, an open one as -1 - number."""
    closed_only: bool = True
    """True while `branches` does not have the open calls yet."""


class _Search:
    def __init__(
        self,
        initial: Hashable,
        step: Transition,
        calls: Iterable[ModelCall],
        bounds: Bounds,
        cumulative: bool,
    ) -> None:
        self.cumulative = cumulative
        ordered = sorted(calls, key=attrgetter("start"))
        self.closed = [call for call in ordered if call.end < math.inf]
        self.opened = [call for call in ordered if call.end == math.inf]
        self.initial = initial
        self.step = step
        self.bounds = bounds
        self.starts = [call.start for call in self.closed]
        self.ends = [call.end for call in self.closed]
        self.actions = [call.what for call in self.closed]
        self.read_only = [call.read_only for call in self.closed]
        self.previous_twin = _previous_twins(self.opened)
        self.farthest = -math.inf
        self.blocked = -1
        self.ordered = 0

    def run(self) -> SearchResult:
        began = time.thread_time()
        seen: dict[tuple[int, int, Any], list[int]] = {}
        stack: list[_Point] = []
        point: _Point | None = _Point(0, 0, 0, 0, self.initial)
        points = 0
        kept = 0
        while point is not None:
            if not self._settle(point):
                return SearchResult(Verdict.OK, points)
            used = point.used << point.first | (1 << point.first) - 1
            if _already_visited(seen.setdefault((point.base, point.mask, point.state), []), used):
                point = self._backtrack(stack)
                continue
            points += 1
            kept += 1 + (used.bit_length() + point.mask.bit_length()) // BITS_PER_POINT
            if points % CLOCK_INTERVAL == 0 and time.thread_time() - began > self.bounds.seconds:
                return self._give_up(f"after {self.bounds.seconds:g} s of CPU time", points)
            if kept > self.bounds.points:
                return self._give_up(f"after {points:,} points", points)
            if len(point.branches) > 1 or self._has_open(point):
                stack.append(point)
                point = self._backtrack(stack)
                continue
            if not stack:
                seen.clear()  # no other path leads to this point, and none goes back
                kept = 0
            point = self._next(point) if point.branches else self._backtrack(stack)
        return SearchResult(Verdict.ILLEGAL, points, None if self.blocked < 0 else self.closed[self.blocked])

    def _settle(self, point: _Point) -> bool:
        """Order the calls that change nothing, and find the branches; False when all closed calls are ordered."""
        starts = self.starts
        ends = self.ends
        actions = self.actions
        read_only = self.read_only
        step = self.step
        base = point.base
        mask = point.mask
        state = point.state
        count = len(starts)
        again = True
        while again:
            again = False
            while mask & 1:
                mask >>= 1
                base += 1
            if base == count:
                return False
            branches = []
            first_end = math.inf
            first = -1
            number = base
            while number < count and starts[number] <= first_end:
                if not mask >> (number - base) & 1:
                    if ends[number] < first_end:
                        first_end = ends[number]
                        first = number
                    after = step(state, actions[number])
                    if after is not IMPOSSIBLE:
                        if read_only[number]:
                            mask |= 1 << (number - base)
                            again = True
                        else:
                            branches.append((number, after))
                number += 1
        point.base = base
        point.mask = mask
        if first_end > self.farthest:
            self.farthest = first_end
            self.blocked = first
            self.ordered = base + mask.bit_count()
        if len(branches) > 1:
            branches.sort(key=lambda branch: ends[branch[0]], reverse=True)
        point.branches = branches
        point.until = first_end
        return True

    def _has_open(self, point: _Point) -> bool:
        """Whether an open call may be next."""
        while point.used & 1:
            point.used >>= 1
            point.first += 1
        return point.first < len(self.opened) and self.opened[point.first].start <= point.until

    def _open_branches(self, point: _Point) -> list[tuple[int, Any]]:
        """Return the open calls that are worth trying, the earliest last."""
        step = self.step
        state = point.state
        opened = self.opened
        possible: list[tuple[int, Any]] = []
        impossible: list[tuple[Any, ...]] = []
        for number in range(point.first, len(opened)):
            if opened[number].start > point.until:
                break
            if not point.used >> (number - point.first) & 1:
                after = step(state, opened[number].what)
                if after is IMPOSSIBLE:
                    impossible.append(opened[number].what)
                elif after != state and not self._has_unused_twin(point, number):
                    possible.append((-1 - number, after))
        if self.cumulative:
            return possible[::-1]
        number = point.base
        while number < len(self.starts) and self.starts[number] <= point.until:
            if (
                not point.mask >> (number - point.base) & 1
                and step(state, self.actions[number]) is IMPOSSIBLE
            ):
                impossible.append(self.actions[number])
            number += 1
        enabling = [
            option
            for option in possible
            if any(step(option[1], what) is not IMPOSSIBLE for what in impossible)
        ]
        enabling.reverse()
        return enabling

    def _has_unused_twin(self, point: _Point, number: int) -> bool:
        """Whether an identical earlier open call is unused."""
        before = self.previous_twin[number] - point.first
        return before >= 0 and not point.used >> before & 1

    def _next(self, point: _Point) -> _Point:
        number, after = point.branches.pop()
        mask = point.mask
        used = point.used
        if number < 0:
            used |= 1 << (-1 - number - point.first)
        else:
            mask |= 1 << (number - point.base)
        return _Point(point.base, mask, point.first, used, after)

    def _backtrack(self, stack: list[_Point]) -> _Point | None:
        """Return the next untried branch of the last point that has one."""
        while stack:
            point = stack[-1]
            if not point.branches and point.closed_only:
                point.closed_only = False
                point.branches = self._open_branches(point)
            if point.branches:
                following = self._next(point)
                if not point.branches and not point.closed_only:
                    stack.pop()
                return following
            stack.pop()
        return None

    def _give_up(self, why: str, points: int) -> SearchResult:
        progress = f"{self.ordered} of {len(self.closed)} operations, until {self.farthest:.4f} s"
        return SearchResult(
            Verdict.UNKNOWN, points, reason=f"the search gave up {why}: it had ordered {progress}"
        )


def _already_visited(known: list[int], used: int) -> bool:
    """Whether this point, or one with the same ordered calls and fewer used open calls, was visited.

    Such a point reaches everything that this one reaches. Otherwise this point is remembered.
    """
    for other in known:
        if other & used == other:
            return True
    known[:] = [other for other in known if other & used != used]
    known.append(used)
    return False


def _previous_twins(opened: Sequence[ModelCall]) -> list[int]:
    """Return for each open call the previous identical one, or -1."""
    last: dict[tuple[Hashable, ...], int] = {}
    twins = []
    for number, call in enumerate(opened):
        twins.append(last.get(call.what, -1))
        last[call.what] = number
    return twins


# -- the smallest explanation: from calls without a valid order, find a few that already have none
#
# A part of a history is a contradiction only if no other call can resolve it. So the other calls are not deleted but
# weakened: a call that may have changed something stays, as one that may take effect at any time after its start, or
# never. This allows for all effects of the other calls: if the part is illegal, the whole history is.

Unit = tuple[ModelCall, ...]
"""Calls that are kept or left out together."""
Judge = Callable[[Sequence[Unit], Bounds], SearchResult]
"""Searches for an order of these units together with all other calls, which are weakened."""

SHRINK_SECONDS = 3.0
"""CPU seconds for shrinking. If they run out, the result is still a contradiction, but may not be minimal."""
SHRINK_BOUNDS = Bounds(seconds=1.0, points=100_000)
"""The bounds of one search. Units are left out only if the search decides within them."""
INITIAL_UNITS = 4
"""The number of last units that are tried first."""


def smallest(
    units: Sequence[Unit], blocked: ModelCall, judge: Judge, related: Callable[[Unit], bool]
) -> list[Unit]:
    """Shrink `units`, which have no valid order, to a contradictory subset that is minimal unless time runs out.

    `related` marks the units that the blocked call most likely contradicts. They are tried first, wherever they are.
    """
    end = time.thread_time() + SHRINK_SECONDS

    def illegal(kept: Sequence[Unit]) -> bool:
        left = min(SHRINK_BOUNDS.seconds, end - time.thread_time())
        return left > 0 and judge(kept, Bounds(left, SHRINK_BOUNDS.points)).verdict is Verdict.ILLEGAL

    beginning = [unit for unit in units if min(call.start for call in unit) <= blocked.end]
    beginning.sort(key=lambda unit: (blocked in unit, related(unit), max(call.start for call in unit)))
    kept = _last(beginning, illegal)
    size = max(1, len(kept) // 2)
    while time.thread_time() < end:
        smaller = _without(kept, size, illegal)
        if size == 1 and len(smaller) == len(kept):
            break
        kept = smaller
        size = max(1, min(size, len(smaller)) // 2)
    return kept


def _last(order: list[Unit], illegal: Callable[[Sequence[Unit]], bool]) -> list[Unit]:
    """Return the last units that are illegal together; their number starts at `INITIAL_UNITS` and grows by a factor of
    4.
    """
    count = INITIAL_UNITS
    while count < len(order):
        if illegal(order[-count:]):
            return order[-count:]
        count *= 4
    return order


def _without(kept: list[Unit], size: int, illegal: Callable[[Sequence[Unit]], bool]) -> list[Unit]:
    """Leave out groups of `size` units, starting at the front, as long as the rest is still illegal."""
    at = 0
    while at < len(kept):
        fewer = kept[:at] + kept[at + size :]
        if fewer and illegal(fewer):
            kept = fewer
        else:
            at += size
    return kept
