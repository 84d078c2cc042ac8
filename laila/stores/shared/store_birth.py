"""Tells the store that a process has opened in a directory from a blank one, or from another store at the same path.

A directory has no id. But its format file is written once, before the first change, and a snapshot or a faithful copy
keeps the time of that. The time is compared only after the directory itself was replaced on a local disk, because two
first writers may both write the file, and a network volume may round times and renumber its files.
"""

from __future__ import annotations

import math
import os
from pathlib import Path

from laila.system.files.durable_files import reported
from laila.system.files.format_file import RECHECK
from laila.system.runtime.clock import SYSTEM

_CLOCK_STEP = 0.05
"""Seconds by which the time of a new file may lag behind the clock."""


class StoreBirth:
    """The time at which the store in one directory was first written. Its methods raise StorageError."""

    def __init__(self, format_file: Path, restore_record: Path, *, is_local: bool) -> None:
        self._format_file = str(format_file)
        self._restore_record = str(restore_record)
        self._is_local = is_local
        self._born_at = _written_at(self._format_file)
        self._is_doubted = False
        self._confirmed_at = SYSTEM.wall()
        self._next_look = -math.inf

    def is_same_store(self, *, has_moved: bool) -> bool:
        """Return whether the path still leads to this store, or to one that has recorded a restore since."""
        if not (self._is_local or has_moved) and SYSTEM.now() < self._next_look:  # a look is a request
            return True
        now = SYSTEM.wall()
        born_at = self._born_at  # before the look, since another thread may make the first write meanwhile
        found = _written_at(self._format_file)
        if born_at is not None and found != born_at:
            self._is_doubted |= self._is_local and (has_moved or found is None)
            if (found is None or self._is_doubted) and not self._was_restored():
                self._next_look = -math.inf
                return False
        if found != born_at:
            self._born_at = found
        self._is_doubted = False
        self._confirmed_at = now
        self._next_look = SYSTEM.now() + RECHECK
        return True

    def _was_restored(self) -> bool:
        recorded_at = _written_at(self._restore_record)
        return recorded_at is not None and recorded_at > self._confirmed_at - _CLOCK_STEP


def _written_at(path: str) -> float | None:
    try:
        return os.stat(path).st_mtime  # noqa: PTH116  # at each call of a store, and Path takes twice as long
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError:
        with reported(f"read {path}"):
            raise
