"""Deleting expired artifacts. Readers ignore them at once; this frees their space.

Nothing runs in the background. The programs that give artifacts a ttl do the work, after some of their saves, so
expired artifacts cannot pile up while new ones are made.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator, Sequence
from itertools import batched
from typing import Protocol

from laila.errors import ArtifactError, Denied, LailaError, LockReentered, LockTimeout
from laila.stores.retention import log
from laila.system.runtime.clock import Clock

INTERVAL = 60.0
"""Seconds between two sweeps of a store, unless the last one has left work."""
BUDGET = 0.25
"""Seconds after which a sweep returns to the save that began it."""
_PAGE = 256


class Expiring(Protocol):
    """What an `Engine` knows about artifacts with a ttl."""

    def expiring(self) -> list[str]:
        """Return the names that may have a ttl."""

    def expired(self, names: Sequence[str]) -> list[str]:
        """Return those of these artifacts whose time is up."""

    def remove_expired(self, name: str) -> bool:
        """Remove an artifact if its time is still up, and return whether it was."""


def remove_all_expired(engine: Expiring) -> list[str]:
    """Return the removed names, sorted. Raises the first refusal, after all others have been removed."""
    removed = []
    refusals: list[LailaError] = []
    for page in _expired_pages(engine):
        for name in page:
            try:
                if engine.remove_expired(name):
                    removed.append(name)
            except (ArtifactError, Denied, LockReentered, LockTimeout) as error:
                refusals.append(error)
    if refusals:
        raise refusals[0]
    return sorted(removed)


class ExpirySweep:
    """Decides when one store sweeps. Two threads may sweep at once, which does no harm."""

    def __init__(self) -> None:
        self._due = -math.inf

    def after_save(self, engine: Expiring, clock: Clock) -> None:
        """Sweep for a moment, if that is due. The save has succeeded, so an error is only logged."""
        began = clock.now()
        if began < self._due:
            return
        self._due = began + INTERVAL
        try:
            for page in _expired_pages(engine):
                for name in page:
                    engine.remove_expired(name)
                    if clock.now() - began > BUDGET:
                        self._due = began
                        return
                if clock.now() - began > BUDGET:
                    return
        except LailaError as error:
            log.warning("expired artifacts were not removed: %s", error)


def _expired_pages(engine: Expiring) -> Iterator[list[str]]:
    """The order is random, so that sweeps which end early still reach every name."""
    names = engine.expiring()
    random.Random().shuffle(names)  # noqa: S311
    for page in batched(names, _PAGE, strict=False):
        yield engine.expired(page)
