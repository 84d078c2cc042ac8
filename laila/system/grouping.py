"""Collects values by their keys."""

from __future__ import annotations

from collections.abc import Hashable, Iterable


def grouped[K: Hashable, V](pairs: Iterable[tuple[K, V]]) -> dict[K, list[V]]:
    """Return the values of each key. Unlike for `itertools.groupby`, the pairs need not be sorted."""
    groups: dict[K, list[V]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups
