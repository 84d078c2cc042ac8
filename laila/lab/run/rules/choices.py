"""Which operation a client of a user's workload calls next, and with which of the listed values.

With `write(customer=["A", "B", "C"])` and `read()` of the same weight, one client might go:

    write B, read, write C, write A     it tries each listed value once before any comes again
    write C, as a repetition            another client's `write C` is held up, and a race needs two such calls
    read                                it has drawn `write`, which the repetition has used up, and then `read`

So each operation keeps the share of its weight, however often its calls are held up.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

MAX_REPETITIONS = 2
"""By how many repetitions an operation may be ahead of its share."""
MAX_TRIED_IN_TURN = 1000
"""The values of a longer sequence are drawn independently from the start, since no trial would get through them."""


class Choices:
    """The choices of one client. They outlast the restarts of its script."""

    def __init__(self, weights: Mapping[str, float]) -> None:
        self._weights = weights
        self._repetitions = Counter[str]()
        self._untried: dict[tuple[str, str], list[Any]] = {}

    def operation(self, enabled: Sequence[str], rng: random.Random) -> str:
        while True:
            (name,) = rng.choices(enabled, [self._weights[name] for name in enabled])
            if not self._repetitions[name]:
                return name
            self._repetitions[name] -= 1

    def value(self, operation: str, parameter: str, values: Sequence[Any], rng: random.Random) -> Any:
        key = operation, parameter
        if key not in self._untried:
            self._untried[key] = rng.sample(values, len(values)) if len(values) <= MAX_TRIED_IN_TURN else []
        return self._untried[key].pop() if self._untried[key] else rng.choice(values)

    def may_repeat(self, operation: str) -> bool:
        return self._repetitions[operation] < MAX_REPETITIONS

    def note_repetition(self, operation: str) -> None:
        self._repetitions[operation] += 1
