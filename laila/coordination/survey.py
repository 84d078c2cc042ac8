"""What one application has stored, as `Table.survey` returns it. Its size does not grow with the number of records."""

from __future__ import annotations

import heapq
from typing import NamedTuple

ENTRIES = ""
"""Stands for the pool's entries among the spaces of its table."""
MAX_LARGEST = 1000
"""The most items that a survey names."""


class Amount(NamedTuple):
    """A number of rows or entries, and their stored bytes. The history of an entry adds only to the bytes."""

    number: int = 0
    size: int = 0


class StoredItem(NamedTuple):
    """A row, or a record of an entry, with its stored bytes."""

    size: int
    space: str
    name: str


class Survey(NamedTuple):
    """The amount in each space that is not empty, and the largest items, beginning with the largest."""

    spaces: dict[str, Amount]
    largest: list[StoredItem]


class SurveyBuilder:
    """Adds up the parts of a survey, and keeps only the `largest` of the items that it is shown."""

    def __init__(self, largest: int) -> None:
        self._limit = largest
        self._spaces: dict[str, Amount] = {}
        self._heap: list[StoredItem] = []

    def add(self, space: str, number: int, size: int) -> None:
        if number or size:
            before = self._spaces.get(space, Amount())
            self._spaces[space] = Amount(before.number + number, before.size + size)

    def consider(self, item: StoredItem) -> None:
        if len(self._heap) < self._limit:
            heapq.heappush(self._heap, item)
        else:
            heapq.heappushpop(self._heap, item)

    def build(self) -> Survey:
        return Survey(self._spaces, sorted(self._heap, reverse=True))
