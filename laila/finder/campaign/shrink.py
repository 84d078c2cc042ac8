"""Shrink a failing schedule. Timing cannot be reproduced, so a reduction gets several replays to fail again."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace

from laila.finder.campaign import points
from laila.finder.campaign.attempt import Attempt, rule_name
from laila.finder.campaign.failures import Failure
from laila.finder.campaign.trials import Trials
from laila.lab.checkers.rules import EVENTUALLY
from laila.lab.faults.schedule import Schedule, format_schedule
from laila.lab.run.rules.runner import OVERTIME

ATTEMPTS = 3
"""A reduction is kept if one of this many replays fails."""
CONFIRMATIONS = 5
"""The number of replays that the final schedule gets, if there is time."""


@dataclass(slots=True)
class Shrinker:
    """Searches for a smallest schedule that still fails.

    Args:
        replay: Runs a schedule on fresh state, and returns whether it violates the same rule.
        has_time: Whether the budget allows another replay.
        narrowed: Yields the schedule with faults that are aimed more precisely.
    """

    replay: Callable[[Schedule], bool]
    has_time: Callable[[], bool]
    narrowed: Callable[[Schedule], Iterable[Schedule]] = lambda schedule: ()
    _outcomes: dict[str, list[bool]] = field(default_factory=dict)

    def shrink(self, earlier: Schedule, last: Schedule) -> Schedule:
        """Return the smallest schedule that has failed again, or `last` if none has.

        `last` is the schedule of the trial that failed, and `earlier` is what the same nodes had been through
        before. That is added only as far as necessary.
        """
        if self._fails((), attempts=1):
            return ()
        best = next(filter(self._fails, _suffixes(earlier, last)), None)
        if best is None:
            return last
        while (smaller := next(filter(self._fails, self._reductions(best)), None)) is not None:
            best = smaller
        outcomes = self.outcomes(best)
        while len(outcomes) < CONFIRMATIONS and self.has_time():
            outcomes.append(self.replay(best))
        # Trials without faults have passed before, so only a failure that comes and goes can be a plain race.
        return () if not all(outcomes) and self._fails(()) else best

    def outcomes(self, schedule: Schedule) -> list[bool]:
        """Return for each replay of a schedule whether it has failed."""
        return self._outcomes.setdefault(format_schedule(schedule), [])

    def _reductions(self, schedule: Schedule) -> Iterator[Schedule]:
        yield from _reductions(schedule)
        yield from self.narrowed(schedule)

    def _fails(self, schedule: Schedule, attempts: int | None = None) -> bool:
        outcomes = self.outcomes(schedule)
        while not any(outcomes) and len(outcomes) < min(ATTEMPTS, attempts or ATTEMPTS) and self.has_time():
            outcomes.append(self.replay(schedule))
        return any(outcomes)


def shrink_failure(
    failure: Failure, trials: Trials, deadline: float, stopping: threading.Event, show: Callable[[str], None]
) -> None:
    """Give a failure its smallest trial and its replays, by a monotonic deadline.

    If a rule has run out of time, one more replay waits longer, to tell late from lost. A replay is begun only
    if it is likely to end in time.
    """
    original = failure.attempt
    failed: dict[str, Attempt] = {}
    durations = [0.0]

    def has_time(factor: float = 1.0) -> bool:
        return time.monotonic() + factor * max(durations) < deadline and not stopping.is_set()

    def replay(schedule: Schedule, *, overtime: bool = False) -> bool:
        show(f"replaying {format_schedule(schedule)}")
        began = time.monotonic()
        attempt = trials.replay(schedule, original, overtime=overtime)
        durations.append(time.monotonic() - began)
        if has_failed := failure.is_shown_by(attempt):
            failed[format_schedule(schedule)] = attempt
        elif attempt.error and not attempt.missed:
            failure.remarks.append(f"a replay had no verdict: {attempt.error}")
        return has_failed

    shrinker = Shrinker(
        replay, has_time, lambda schedule: _narrowed(schedule, failed[format_schedule(schedule)])
    )
    smallest = shrinker.shrink(failure.earlier, original.schedule)
    failure.replays = shrinker.outcomes(smallest)
    is_timed = any(
        judgement.check == EVENTUALLY and rule_name(judgement) == failure.rule
        for judgement in original.judgements
    )
    if is_timed and has_time(1 + OVERTIME):
        failure.replays.append(replay(smallest, overtime=True))
    if failure.finding is None or smallest != original.schedule:  # its first trial has waited longest
        failure.attempt = failed.get(format_schedule(smallest), original)
    if not failure.replays:
        failure.remarks.append("no time was left for a replay")
    if trials.lab.driver.borrowed:
        failure.remarks.append("the replays had the same nodes, which the lab cannot recreate")


def _narrowed(schedule: Schedule, attempt: Attempt) -> Iterator[Schedule]:
    """Aim a fault on any request at the kind of call that it has hit."""
    hits = [point for call in attempt.calls if call.hit for point in points.learn([[call]])]
    for at, turn in enumerate(schedule):
        for index, spec in enumerate(turn):
            if points.is_request_fault(spec) and not spec.options.keys() & {"call", "match"}:
                for point in (
                    point
                    for point in hits
                    if point.selector and point.fault("").groups[-1] == spec.groups[-1]
                ):
                    kept = {
                        name: value
                        for name, value in spec.options.items()
                        if name not in ("nth", "position", "size")
                    }
                    aimed = replace(spec, options=dict(point.selector) | kept)
                    yield *schedule[:at], (*turn[:index], aimed, *turn[index + 1 :]), *schedule[at + 1 :]


def _suffixes(earlier: Schedule, last: Schedule) -> Iterator[Schedule]:
    yield last
    length = 1
    while length < len(earlier):
        yield earlier[-length:] + last
        length *= 4
    yield earlier + last


def _reductions(schedule: Schedule) -> Iterator[Schedule]:
    """Yield reductions: without some turns, without one fault of a turn, and without an option."""
    size = len(schedule) // 2
    while size:
        yield from (schedule[:at] + schedule[at + size :] for at in range(0, len(schedule), size))
        size //= 2
    for at, turn in enumerate(schedule):
        turns = [turn[:index] + turn[index + 1 :] for index in range(len(turn)) if len(turn) > 1]
        for index, spec in enumerate(turn):
            for option in sorted(spec.options.keys() & {"count", "nth"}):
                plain = replace(
                    spec, options={name: value for name, value in spec.options.items() if name != option}
                )
                turns.append((*turn[:index], plain, *turn[index + 1 :]))
        yield from ((*schedule[:at], smaller, *schedule[at + 1 :]) for smaller in turns)
