"""Groups of items that are read or written in one request."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from laila.replication.commands import MAX_INLINE_OPERATIONS

_ROW_OVERHEAD = 400


def batches[T](sized: Iterable[tuple[T, int]]) -> Iterator[list[T]]:
    """Group items by their sizes, so that each group fits into one entry of a replica's log."""
    batch: list[T] = []
    total = 0
    for item, size in sized:
        if batch and total + size > MAX_INLINE_OPERATIONS:
            yield batch
            batch = []
            total = 0
        batch.append(item)
        total += size + _ROW_OVERHEAD
    if batch:
        yield batch
