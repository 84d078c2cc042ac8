"""Garbage collection tuning for the `laila` command.

Imports create many long-lived objects. Scanning them, at startup and at exit, took a quarter of the processor time of a
node's imports.
"""

from __future__ import annotations

import gc

_DEFAULT_THRESHOLDS = gc.get_threshold()
_STARTUP_THRESHOLD = 100_000
"""New objects between two collections. The imports of `laila replicas` create 52,000."""


def begin() -> None:
    """Make garbage collection infrequent until `end` is called."""
    gc.set_threshold(_STARTUP_THRESHOLD)


def end() -> None:
    """Exempt all existing objects from garbage collection, and restore the usual frequency."""
    if gc.get_threshold()[0] == _STARTUP_THRESHOLD:
        gc.freeze()
        gc.set_threshold(*_DEFAULT_THRESHOLDS)
