"""Results by contender, metric and repetition, with medians and per-repetition ratios."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field

from .works import Numbers


@dataclass(slots=True)
class Results:
    """The measurements of a run. A repetition that failed is missing, and `failures` says why."""

    works: tuple[str, ...]
    contenders: tuple[str, ...]
    values: dict[str, dict[str, dict[int, float]]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)  # what was skipped, and why

    def add(self, contender: str, repetition: int, numbers: Numbers) -> None:
        """Record the results of one repetition."""
        for metric, value in numbers.items():
            self.values.setdefault(contender, {}).setdefault(metric, {})[repetition] = value

    def all(self, contender: str, metric: str) -> dict[int, float]:
        """Return all values of a metric, keyed by repetition."""
        return self.values.get(contender, {}).get(metric, {})

    def ratios(self, contender: str, metric: str, reference: str | None) -> list[float]:
        """Return the values, each divided by the reference's value in the same repetition if there is a reference."""
        values = self.all(contender, metric)
        if reference is None:
            return list(values.values())
        others = self.all(reference, metric)
        return [value / others[repetition] for repetition, value in values.items() if others.get(repetition)]

    @staticmethod
    def median(values: list[float]) -> float | None:
        """Return the median, or None if there are no values."""
        return statistics.median(values) if values else None
