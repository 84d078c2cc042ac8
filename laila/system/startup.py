"""Garbage collection and allocator tuning for the `laila` command.

Imports create many long-lived objects. Scanning them, at startup and at exit, took a quarter of the processor time of a
node's imports.
"""

from __future__ import annotations

import gc
import os
import sys

_DEFAULT_THRESHOLDS = gc.get_threshold()
_STARTUP_THRESHOLD = 100_000
"""New objects between two collections. The imports of `laila replicas` create 52,000."""
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_LARGE_BLOCK = 5 << 20
"""The size from which malloc maps a block separately.

It is above the pieces that replicas exchange, which would be slower in newly mapped memory.
"""


def begin() -> None:
    """Make garbage collection infrequent until `end` is called."""
    gc.set_threshold(_STARTUP_THRESHOLD)


def end() -> None:
    """Exempt all existing objects from garbage collection, and restore the usual frequency."""
    if gc.get_threshold()[0] == _STARTUP_THRESHOLD:
        gc.freeze()
        gc.set_threshold(*_DEFAULT_THRESHOLDS)


def limit_malloc_reserves() -> None:
    """Make glibc's malloc share its arenas and give large blocks back, unless `MALLOC_ARENA_MAX` is set.

    By default there are eight arenas per core, and each keeps up to 64 MB that its threads have freed.
    Under the GIL, threads gain little from them. This has an effect only between `begin` and `end`.
    """
    if (
        gc.get_threshold()[0] == _STARTUP_THRESHOLD
        and sys.platform == "linux"
        and "MALLOC_ARENA_MAX" not in os.environ
    ):
        import ctypes  # other commands do not need it

        if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
            mallopt(_M_ARENA_MAX, 1)
            mallopt(_M_MMAP_THRESHOLD, _LARGE_BLOCK)
            mallopt(_M_TRIM_THRESHOLD, 2 * _LARGE_BLOCK)
