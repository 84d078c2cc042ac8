"""Locks: there is never more than one holder, and every later holder has a greater token.

Shared holds may overlap each other, but no exclusive one. Their token is at least that of the last exclusive hold.

Each lock is checked twice. The first check compares the times of certain holds and their tokens, and finds releases by
clients that never acquired the lock. It is exact, in O(n log n), and its explanations name one or two holders. The
second looks for an order of all exclusive holds that a lock with fencing tokens allows: it tries the order of the
tokens, and then searches (`laila.lab.checkers.wing_gong`) within bounds. If it cannot decide, the verdict is unknown.

A lock in a Jepsen history is held until it is released, as in Knossos. In a run of the lab, a hold counts only until
the holder's last response, because the lab kills clients, and a longer hold would wrongly blame the lock. Both kinds of
hold go to the same checker.
"""

from __future__ import annotations

import bisect
import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op, by_client, gc_paused, invalid_times
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, nothing
from laila.lab.checkers.wing_gong import (
    DEFAULT_BOUNDS,
    IMPOSSIBLE,
    Bounds,
    ModelCall,
    SearchResult,
    Unit,
    search,
    smallest,
)

CHECK = "mutual exclusion"
OVERLAP = "two holders at the same time"
NOT_INCREASING = "a fencing token that does not increase"
STRAY = "a lock released by a client that did not hold it"
NO_ORDER = "holds that no order allows"

MAX_LISTED = 12
"""The maximum number of operations in an explanation, besides the offender."""
_ACQUIRE, _RELEASE = range(2)


@gc_paused()
def judge_all(
    ops: Iterable[Op], lease: float = 0.0, bounds: Bounds = DEFAULT_BOUNDS, waits: int = 1
) -> list[Judgement]:
    """Judge each lock, sorted by key. For `ops` and `lease` see `holds_by_lock`."""
    lock = holds_by_lock(ops, lease)
    return [judge(lock[key], key, lease, bounds, waits) for key in sorted(lock)] or [nothing(CHECK)]


def judge(
    lock: LockHistory, key: str, lease: float = 0.0, bounds: Bounds = DEFAULT_BOUNDS, waits: int = 1
) -> Judgement:
    """Judge one lock. The verdict is unknown if clients had to wait for each other fewer than `waits` times."""
    count = sum(len(interval.ops) for interval in lock.holds) + len(lock.strays)
    if reason := invalid_times(interval.acquired for interval in lock.holds):
        return conclude(CHECK, key, count, reason=reason)
    violations = [*overlaps(lock.holds), *stale_tokens(lock.holds), *(() if lease > 0 else strays(lock))]
    if violations:
        return conclude(
            CHECK, key, count, violations, count=len({id(fault.offender) for fault in violations})
        )
    if ordered_by_token(lock, leased=lease > 0):
        return conclude(CHECK, key, count, reason=_why_vacuous(lock, waits))
    units = calls_of(lock, leased=lease > 0)
    result = decide(units, bounds)
    if result.blocked is not None:
        violations.append(_explain(units, result.blocked))
    return conclude(CHECK, key, count, violations, result.reason or _why_vacuous(lock, waits))


# -- by times and tokens


def overlaps(held: Sequence[LockInterval]) -> list[Explanation]:
    """Return a violation for each hold that overlaps an earlier one, if one of the two is exclusive.

    Each hold is compared only with the earlier one that ends last.
    """
    explanations: list[Explanation] = []
    longest: dict[bool, LockInterval] = {}  # by whether it is shared
    for interval in sorted((hold for hold in held if hold.lasted), key=lambda hold: (hold.got, hold.until)):
        before = [longest[kind] for kind in longest if not (kind and interval.shared)]
        last = max(before, key=lambda other: other.until, default=None)
        if last is not None and interval.got < last.until:
            both = min(interval.until, last.until) - interval.got
            text = f"two clients held it{_tokens(last, interval)}, for {both * 1000:.3f} ms: {last} and {interval}"
            explanations.append(Explanation.of(OVERLAP, text, (*last.ops, *interval.ops), interval.acquired))
        if interval.shared not in longest or interval.until > longest[interval.shared].until:
            longest[interval.shared] = interval
    return explanations


def stale_tokens(held: Sequence[LockInterval]) -> list[Explanation]:
    """Return a violation for each hold whose token is not greater than those of all earlier exclusive holds.

    A shared hold may have an equal token.
    """
    with_token = sorted((hold for hold in held if hold.token is not None), key=lambda hold: hold.got)
    exclusive = [hold for hold in with_token if not hold.shared]
    greatest: list[LockInterval] = []
    for interval in exclusive:
        greatest.append(
            interval if not greatest or _number(interval) > _number(greatest[-1]) else greatest[-1]
        )
    ends = [hold.got for hold in exclusive]
    explanations = []
    for interval in with_token:
        # a hold that lasted existed when its answer arrived; any other began some time after its request
        index = bisect.bisect_left(ends, interval.got if interval.lasted else interval.acquired.start)
        if index and _number(interval) < _number(before := greatest[index - 1]) + (not interval.shared):
            holders = (
                "one client held it twice"
                if before.client == interval.client
                else "two clients held it in turn"
            )
            text = f"{holders}{_tokens(before, interval)}: {before}, then {interval}"
            explanations.append(
                Explanation(NOT_INCREASING, text, (before.acquired, interval.acquired), interval.acquired)
            )
    return explanations


def _tokens(first: LockInterval, second: LockInterval) -> str:
    if first.token is None or second.token is None:
        return ""
    if first.token == second.token:
        return f", both with token {first.token}"
    return f", with tokens {first.token} and {second.token}"


def strays(lock: LockHistory) -> list[Explanation]:
    """Return a violation for each successful release by a client that had never acquired the lock."""
    return [
        Explanation(
            STRAY,
            f"{op.client} released {op.key or 'the lock'} ({op.end:.4f} s), and had never acquired it",
            (op,),
            op,
        )
        for op in lock.strays
    ]


def _number(hold: LockInterval) -> int:
    return 0 if hold.token is None else hold.token


# -- by search


def ordered_by_token(lock: LockHistory, *, leased: bool) -> bool:
    """Return whether ordering by token, or else by response time, is valid, which makes the search unnecessary."""
    holds = [interval for interval in lock.holds if not interval.shared]
    tokens = [interval.token for interval in holds]
    ranks: Sequence[Any] = [interval.got for interval in holds] if None in tokens else tokens
    free = -math.inf
    last = -math.inf
    for number in sorted(range(len(holds)), key=ranks.__getitem__):
        hold = holds[number]
        token = tokens[number]
        since, until = _release(hold, leased)
        free = max(free, hold.acquired.start)
        if free > hold.acquired.end or free > until or since > until or (token is not None and token <= last):
            return False
        free = max(free, since)
        last = last if token is None else token
    return not lock.indeterminate


def _release(hold: LockInterval, leased: bool) -> tuple[float, float]:
    """The earliest and the latest end of a hold; the latest is infinite if the hold may have ended by itself."""
    release = hold.released
    if release is not None and release.outcome == OK and not leased:
        return release.start, release.end
    return hold.until if hold.lasted else hold.acquired.start, math.inf


def calls_of(lock: LockHistory, *, leased: bool) -> list[Unit]:
    """Return the acquisitions and releases of exclusive holds as calls, grouped by hold.

    A release that may have happened by itself is an open call. An acquisition with unknown outcome is ignored, unless a
    later release succeeded. Releases without an acquisition are left out: `strays` reports them before any search.
    """
    units: list[Unit] = []
    for number, interval in enumerate(hold for hold in lock.holds if not hold.shared):
        take = ModelCall(
            (_ACQUIRE, number, interval.token), interval.acquired.start, interval.got, interval.acquired
        )
        give = ModelCall(
            (_RELEASE, number), *_release(interval, leased), interval.released or interval.acquired
        )
        units.append((take, give))
    indeterminate = [pair for pair in lock.indeterminate if pair[0].value != SHARED]
    for number, (asked, release) in enumerate(indeterminate, len(units)):
        take = ModelCall((_ACQUIRE, number, None), asked.start, math.inf, asked)
        units.append((take, ModelCall((_RELEASE, number), release.start, release.end, release)))
    return units


def decide(units: Sequence[Unit], bounds: Bounds = DEFAULT_BOUNDS) -> SearchResult:
    """Search for an order of the calls that a lock allows."""
    return search((None, -math.inf), step, (call for unit in units for call in unit), bounds)


def step(state: tuple[Hashable, float], what: tuple[Any, ...]) -> Any:
    """The model of a lock: the state is its holder and the last token."""
    holder, last = state
    if what[0] == _RELEASE:
        return (None, last) if holder == what[1] else IMPOSSIBLE
    if holder is not None:
        return IMPOSSIBLE
    token = what[2]
    if token is None:
        return (what[1], last)
    return (what[1], token) if token > last else IMPOSSIBLE


def _explain(units: Sequence[Unit], blocked: ModelCall) -> Explanation:
    def related(unit: Unit) -> bool:
        return bool(unit[0].what[1] == blocked.what[1])

    # leaving out whole holds is safe: a valid order stays valid without them
    kept = smallest(units, blocked, decide, related)
    ops = {id(call.op): call.op for unit in kept for call in unit}
    chosen = sorted(ops.values(), key=lambda op: (op.start, op.end))
    offender = blocked.op if id(blocked.op) in ops else chosen[-1]
    listed = [op for op in chosen if op is not offender][-MAX_LISTED:]
    text = f"{offender}: no order is consistent with it and {'; '.join(map(str, listed))}"
    return Explanation(NO_ORDER, text, tuple(op for op in chosen if op in listed or op is offender), offender)


def count_waits(lock: LockHistory) -> int:
    """Return how many times a client acquired the lock after waiting for another client."""
    certain = sorted((hold for hold in lock.holds if hold.got <= hold.until), key=lambda hold: hold.got)
    starts = [hold.got for hold in certain]
    waited = 0
    for interval in lock.holds:
        index = bisect.bisect_left(starts, interval.got) - 1
        waited += (
            index >= 0
            and certain[index].client != interval.client
            and certain[index].until > interval.acquired.start
        )
    return waited


def _why_vacuous(lock: LockHistory, waits: int) -> str:
    """Return why a correct history proves nothing, or an empty string if it does prove something."""
    if len(lock.holds) < 2:
        return (
            f"the lock was acquired {len(lock.holds)} times, and testing mutual exclusion takes at least two"
        )
    if not (waited := count_waits(lock) + lock.refusals):
        return "no client had to wait for the lock, so exclusion was not tested"
    return "" if waited >= waits else f"clients waited for the lock {waited} times; a verdict needs {waits}"


# -- the times for which clients held locks, from their requests and answers
#
# A client certainly holds the lock from the end of its `acquire` to the beginning of its `release`, if the release
# succeeded. Otherwise the hold counts only until the last operation that the client answered. It may have died right
# after that, before the response arrived, and the lock may have been taken back. A leased lock is held at most for the
# lease, counted from the request.

ACQUIRE = "acquire"
RELEASE = "release"
SHARED = "shared"
"""The value of an `acquire` that asks for a shared hold."""


# Not frozen, and with fields instead of properties: a million operations take 5.6 s instead of 10.
@dataclass(slots=True, eq=False)
class LockInterval:
    """One hold of one lock by one client."""

    acquired: Op
    until: float
    """The time until which the client certainly held the lock."""
    released: Op | None = None
    """The release; None when the client never asked for it."""
    got: float = field(init=False)
    shared: bool = field(init=False)
    token: int | None = field(init=False)
    lasted: bool = field(init=False)
    """Whether the client certainly held the lock for some time. False if its last response was that to `acquire`, which
    may have arrived late: the hold then took place at an unknown time after the request.
    """

    def __post_init__(self) -> None:
        acquired = self.acquired
        self.got = acquired.end
        self.shared = acquired.value == SHARED
        self.lasted = acquired.end < self.until
        self.token = acquired.result if isinstance(acquired.result, int) else None

    @property
    def client(self) -> str:
        return self.acquired.client

    @property
    def ops(self) -> tuple[Op, ...]:
        return (self.acquired,) if self.released is None else (self.acquired, self.released)

    def __str__(self) -> str:
        until = f"to {self.until:.4f} s" if self.until < math.inf else "on"
        return f"{self.client} ({'shared, ' if self.shared else ''}from {self.got:.4f} {until})"


@dataclass(slots=True)
class LockHistory:
    """All holds of one lock."""

    holds: list[LockInterval]
    strays: list[Op]
    """Successful releases by clients that had never acquired the lock."""
    indeterminate: list[tuple[Op, Op]]
    """Acquisitions with unknown outcome, each with the later successful release that proves that it succeeded."""
    refusals: int = 0
    """Requests that were refused during another client's hold, in a history whose clients need not wait."""


def holds_by_lock(ops: Iterable[Op], lease: float = 0.0) -> dict[str, LockHistory]:
    """Return the holds of each lock, by key.

    `ops` are all operations of the clients, on any key: they show how long each client lived. `lease` is in seconds; 0
    means that a lock is held until it is released.
    """
    histories: dict[str, LockHistory] = defaultdict(lambda: LockHistory([], [], []))
    for own in by_client(ops):
        _of_client(own, histories, lease)
    return dict(histories)


def _of_client(own: Sequence[Op], histories: dict[str, LockHistory], lease: float) -> None:
    held: dict[str, Op] = {}
    indeterminate: dict[str, Op] = {}
    last = own[0]
    """The last operation that the client answered. It may have died before that answer arrived."""

    def end(key: str, at: float, release: Op | None) -> None:
        acquired = held.pop(key)
        at = max(at, acquired.end)
        until = min(at, acquired.start + lease) if lease else at
        histories[key].holds.append(LockInterval(acquired, until, release))

    for op in own:
        if op.op == ACQUIRE:
            histories[op.key]  # creates the entry: a lock without holds is judged too
            if op.key in held:  # a second `acquire` ends the first hold
                end(op.key, op.start, None)
            if op.outcome == OK:
                held[op.key] = op
            elif op.outcome == UNKNOWN:
                indeterminate[op.key] = op
        elif op.op == RELEASE:
            if op.key in held:
                end(op.key, {OK: op.start, FAIL: last.end}.get(op.outcome, last.start), op)
            elif op.outcome == OK and op.key in indeterminate:
                histories[op.key].indeterminate.append((indeterminate.pop(op.key), op))
            elif op.outcome == OK:
                histories[op.key].strays.append(op)
        if op.outcome in (OK, FAIL):
            last = op
    for key in tuple(held):
        end(key, last.start, None)
