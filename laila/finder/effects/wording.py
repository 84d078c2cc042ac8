"""The clauses with which findings describe effects and rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from laila.finder.effects.rows import Operation, RowChange, Value, show
from laila.finder.effects.state import Aspect, Increment, Measure
from laila.finder.effects.writes import Target
from laila.system.display.formatting import first_few, quantity

_MAX_ROWS = 3
_MAX_COLUMNS = 4
_LOSSES = {
    Operation.INSERT: "its row in {} was not stored",
    Operation.UPDATE: "its update of {} was not stored",
    Operation.DELETE: "its row in {} was not deleted",
    None: "{} never took effect in {}",
}
_REPETITIONS = {
    Operation.INSERT: "its row in {} was stored twice",
    Operation.UPDATE: "its update of {} was applied twice",
    Operation.DELETE: "too many rows of {} were deleted",
    None: "{} reached {} twice",
}


def loss(target: Target) -> str:
    return _LOSSES[target.operation].format(target.subject, target.node)


def repetition(target: Target) -> str:
    return _REPETITIONS[target.operation].format(target.subject, target.node)


def amount(target: Target, count: int) -> str:
    return quantity(count, "row" if target.operation else "call")


def difference(measure: Measure, actual: Any, expected: Any, reference: str = "sequentially") -> str:
    """Describe how a measure of a trial differs from that of the run which `reference` names.

    Example:
        >>> difference(Measure(Aspect.VALUES, "db", "lines", "quantity"), {1: -1, 2: 1}, {1: -1, 3: 1})
        '`quantity` is 2, and sequentially it is 3'
    """
    subject = measure.subject
    column = f"`{measure.column}`"
    if measure.aspect is Aspect.ROWS:
        surplus = (actual or 0) - (expected or 0)
        return f"{subject} has {quantity(abs(surplus), 'row')} too {'many' if surplus > 0 else 'few'}"
    if measure.aspect is Aspect.CALLS:
        return f"{subject} takes effect {quantity(actual or 0, 'time')} instead of {expected or 0}"
    if measure.aspect is Aspect.DUPLICATES:
        return f"two rows get the same {column}"
    if measure.aspect is Aspect.STEP:
        steps = actual or Increment(), expected or Increment()
        if any(step.masked for step in steps):
            return f"{column} changes by another amount than {reference}"
        return f"{column} changes by {steps[0].total:+g}, and {reference} by {steps[1].total:+g}"
    gains = Counter[Value](actual or {})
    gains.subtract(expected or {})
    found, wanted = (_listed(values) for values in (+gains, -gains))
    if not (found or wanted):
        return f"{column} has another value than {reference}"
    if not found:
        return f"{column} is not {wanted}, as it is {reference}"
    return f"{column} is {found}, and {reference} it is {wanted or 'not'}"


def rows(changes: Sequence[RowChange]) -> str:
    """List changed rows with the values that may be shown, as in `UPDATE lines (id=4, quantity=1→2)`."""
    return first_few(list(map(_row, changes)), _MAX_ROWS) or "no change"


def compared_rows(actual: Sequence[RowChange], sequential: Sequence[RowChange]) -> str:
    """List the changes of an overlap and of a sequential run. If there are many, leave out those that both have."""
    if max(len(actual), len(sequential)) > _MAX_ROWS:
        only_actual = _without(actual, sequential)
        only_sequential = _without(sequential, actual)
        if (only_actual or only_sequential) and (shared := len(actual) - len(only_actual)):
            return (
                f"{rows(only_actual)}; sequentially {rows(only_sequential)} "
                f"(apart from {quantity(shared, 'change')} that both runs make)"
            )
    return f"{rows(actual)}; sequentially {rows(sequential)}"


def _without(changes: Sequence[RowChange], others: Sequence[RowChange]) -> list[RowChange]:
    unmatched = list(map(_content, others))
    remaining = []
    for change in changes:
        if (content := _content(change)) in unmatched:
            unmatched.remove(content)
        else:
            remaining.append(change)
    return remaining


def _content(change: RowChange) -> object:
    if change.operation is Operation.INSERT:  # its key is usually new in every run
        return {name: value for name, value in change.new.items() if name not in change.key}
    return change.operation, change.row, change.new


def _row(change: RowChange) -> str:
    cells = {name: show(value) or "…" for name, value in change.key.items()}
    for name in sorted(change.columns):
        old = show(change.old.get(name))
        new = show(change.new.get(name))
        cells[name] = f"{old or '…'}→{new or '…'}" if old or new else "…"
    if change.operation is Operation.INSERT:
        cells |= {name: show(value) for name, value in change.new.items() if value and show(value)}
    shown = ", ".join(f"{name}={text}" for name, text in list(cells.items())[:_MAX_COLUMNS])
    return f"{change.operation} {change.table}" + (f" ({shown})" if shown else "")


def _listed(values: Counter[Value]) -> str:
    texts = sorted(map(show, values.elements()))[:3]
    return (" and ".join(texts) or "missing") if all(texts) else ""
