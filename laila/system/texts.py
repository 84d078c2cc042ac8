"""Helpers for strings."""

from __future__ import annotations

from collections.abc import Collection


def common_prefix(texts: Collection[str]) -> str:
    """Return the longest string with which all of them begin."""
    first = min(texts)
    for index, (one, other) in enumerate(zip(first, max(texts), strict=False)):
        if one != other:
            return first[:index]
    return first
