"""What a caller needs to wait for the next version of an entry in one pool: `pool.changes`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

from laila.codec import Encoded
from laila.pools.backend import Backend, Served, Shared
from laila.system.runtime.subscriptions import Feed, Subscriptions

_FINGERPRINT_FROM = 1 << 16
"""Bytes from which reading a watched record again costs more than asking for its fingerprint."""
_MAX_FINGERPRINTS = 1024
_FIRST_PAUSE = 0.02
_PAUSE_GROWTH = 1.5
_PAUSE_WITH_FEED = 5
"""A server's feed reports nearly every write, so a waiter reads this many times less often."""
_PATIENCE = 5
"""So does a patient waiter."""


class Changes(Subscriptions):
    """The subscribers of a pool, and a cheap way for them to see that a large record has not changed."""

    def __init__(self, backend: Backend) -> None:
        super().__init__()
        self._backend = backend
        self._shared = backend if isinstance(backend, Shared) else None
        self._fingerprints: dict[str, tuple[object, str]] = {}
        """The fingerprint and the version of large records that are watched."""

    def subscribe(self, key: str, wake: Callable[[], object]) -> None:
        """Call `wake` after each write of the key, including those that the backend's feed reports."""
        self.add(key, wake, self.feed())

    def feed(self) -> Feed | None:
        return None if self._shared is None else self._shared.feed()

    @property
    def reports_all_writes(self) -> bool:
        """Whether a server's feed is open. That of a directory does not see what other machines write."""
        return self.feed_is_live and isinstance(self._backend.whole, Served)

    def pauses(self, *, patient: bool = False) -> Iterator[float]:
        """Yield the seconds before each read of a new subscriber, for the writes that nobody reports.

        The first read is due at once. Without a feed the pauses then grow, so that a short wait ends soon after the
        write, and a long one costs little.
        """
        yield 0.0
        longest = self._backend.recheck_interval
        pause = _FIRST_PAUSE
        if patient:
            longest *= _PATIENCE
            pause = longest
        while True:
            if self.reports_all_writes:
                yield _PAUSE_WITH_FEED * longest
            elif self.feed_is_live or math.isinf(longest):
                yield longest
            else:
                yield min(pause, longest)
                pause *= _PAUSE_GROWTH

    def read_unless(
        self, read: Callable[[str], tuple[Encoded, str] | None], key: str, version: str | None
    ) -> tuple[Encoded | None, str] | None:
        """Return what `read` does, but without the record if it has this version. A large one is then not read."""
        known = self._fingerprints.get(key)
        fingerprint = self._fingerprint(key) if known is not None and version is not None else None
        if version is not None and fingerprint is not None and known == (fingerprint, version):
            return None, version
        current = read(key)
        if current is None or current[1] != version:
            return current
        if current[0].nbytes >= _FINGERPRINT_FROM:
            if len(self._fingerprints) >= _MAX_FINGERPRINTS:
                self._fingerprints.clear()
            # The fingerprint belongs to this record only if it was the same before and after the read.
            unchanged = fingerprint is not None and fingerprint == self._fingerprint(key)
            self._fingerprints[key] = (fingerprint if unchanged else None), current[1]
        return None, current[1]

    def _fingerprint(self, key: str) -> object:
        return None if self._shared is None else self._shared.fingerprint(key)
