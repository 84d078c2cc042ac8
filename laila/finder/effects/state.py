"""The net result of some effects, as measures that can be compared between runs.

Rows are not matched one by one, because their keys differ from run to run. A column is described by the values that it
has gained and lost. If those vary too, as with fresh names, its total step and its duplicates still say something.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from laila.finder.effects.rows import Masked, Operation, Value, is_time
from laila.finder.effects.writes import Effect
from laila.lab.remote.calls import Write


class Aspect(enum.IntEnum):
    """What is measured. A lower one explains a difference better."""

    ROWS = 0
    """The rows that were added, less those that were removed."""
    CALLS = 1
    DUPLICATES = 2
    """The new values that are equal to another new value."""
    VALUES = 3
    CELL = 4
    """The value in one updated row. In a table of settings, another row of the same column may vary."""
    STEP = 5


class Measure(NamedTuple):
    aspect: Aspect
    node: str
    subject: str
    column: str = ""
    row: int = 0

    def of_column(self, aspect: Aspect) -> Measure:
        """Return another measure of the same column."""
        return self._replace(aspect=aspect, row=0)


class Increment(NamedTuple):
    """The sum of a column's readable steps, and the steps that are masked."""

    total: float = 0
    masked: tuple[Masked, ...] = ()

    @property
    def size(self) -> tuple[int, float]:
        return len(self.masked), abs(self.total)


State = Mapping[Measure, Any]
"""A count, an `Increment`, or for VALUES and CELL the number of rows that have gained each value."""


def state_after(effects: Iterable[Effect]) -> State:
    """Return the measures that these effects have changed."""
    counts = Counter[Measure]()
    values: dict[Measure, Counter[Value]] = defaultdict(Counter)
    steps: dict[Measure, list[Value]] = defaultdict(list)
    for effect in effects:
        place = effect.target.node, effect.target.subject
        if change := effect.change:
            counts[Measure(Aspect.ROWS, *place)] += _ROWS[change.operation]
            for row, sign in ((change.old, -1), (change.new, +1)):
                for column, value in row.items():
                    values[Measure(Aspect.VALUES, *place, column)][value] += sign
                    if change.operation is Operation.UPDATE and change.row == change.previous_row:
                        values[Measure(Aspect.CELL, *place, column, change.row)][value] += sign
            for column, step in change.steps.items():
                steps[Measure(Aspect.STEP, *place, column)].append(step)
        elif effect.is_certain and effect.call and effect.call.write in (Write.ADDITIVE, Write.SUBMISSION):
            counts[Measure(Aspect.CALLS, *place)] += 1
    state: dict[Measure, Any] = dict(counts)
    for measure, gains in values.items():
        state[measure] = {value: count for value, count in gains.items() if count}
        if measure.aspect is Aspect.VALUES:
            repeated = (count - 1 for value, count in gains.items() if count > 1 and _can_identify(value))
            state[measure.of_column(Aspect.DUPLICATES)] = sum(repeated)
    state |= {measure: _sum(parts) for measure, parts in steps.items()}
    return {measure: value for measure, value in state.items() if value and value != Increment()}


_ROWS = {Operation.INSERT: +1, Operation.UPDATE: 0, Operation.DELETE: -1}


def _can_identify(value: Value) -> bool:
    return not (value is None or isinstance(value, bool) or is_time(value))


def _sum(steps: list[Value]) -> Increment:
    total = round(sum(step for step in steps if isinstance(step, int | float)), 6)
    return Increment(total, tuple(sorted(step for step in steps if isinstance(step, Masked))))
