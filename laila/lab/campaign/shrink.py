"""Shrink a failing schedule. Timing cannot be reproduced, so a reduction gets several replays to fail again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from laila.lab.faults.schedule import Schedule, format_schedule

ATTEMPTS = 3
"""A reduction is kept if one of this many replays fails."""
CONFIRMATIONS = 5
"""The number of replays that the final schedule gets, if there is time."""


@dataclass(slots=True)
class Shrinker:
    """Searches for a smallest schedule that still fails.

    Args:
        replay: Runs a schedule on fresh state, and returns whether it violates the same rule.
        has_time: Whether the budget allows a replay of this schedule.
    """

    replay: Callable[[Schedule], bool]
    has_time: Callable[[Schedule], bool]
    _outcomes: dict[str, list[bool]] = field(default_factory=dict)

    def shrink(self, earlier: Schedule, last: Schedule) -> Schedule:
        """Return the smallest schedule that has failed again, or `last` if none has.

        `last` is the schedule of the trial that failed, and `earlier` is what the same nodes had been through
        before. That is added only as far as necessary.
        """
        best = next(filter(self._fails, _suffixes(earlier, last)), None)
        if best is None:
            return last
        while (smaller := next(filter(self._fails, _reductions(best)), None)) is not None:
            best = smaller
        outcomes = self.outcomes(best)
        while len(outcomes) < CONFIRMATIONS and self.has_time(best):
            outcomes.append(self.replay(best))
        # Trials without faults have passed before, so only a failure that comes and goes can be a plain race.
        return () if not all(outcomes) and self._fails(()) else best

    def outcomes(self, schedule: Schedule) -> list[bool]:
        """Return for each replay of a schedule whether it has failed."""
        return self._outcomes.setdefault(format_schedule(schedule), [])

    def _fails(self, schedule: Schedule) -> bool:
        outcomes = self.outcomes(schedule)
        while not any(outcomes) and len(outcomes) < ATTEMPTS and self.has_time(schedule):
            outcomes.append(self.replay(schedule))
        return any(outcomes)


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
                    spec, options={name: one for name, one in spec.options.items() if name != option}
                )
                turns.append((*turn[:index], plain, *turn[index + 1 :]))
        yield from ((*schedule[:at], smaller, *schedule[at + 1 :]) for smaller in turns)
