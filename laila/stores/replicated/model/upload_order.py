"""Prioritise the uploads of a write quorum, because all uploads of a copy share the writer's processors and network.

With three replicas, a save then waits for two transfers instead of three. An upload yields only to fast uploads, so a
replica that is slow, hangs or fails delays the others by a bounded time, and never stops them.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Iterator

from laila.codec import Buffer
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts

FAST_RATE = 100e6
"""The average rate, in bytes per second, at which an upload counts as fast."""
Piece = tuple[int, Buffer]


class UploadOrder:
    """The uploads of one copy, of which `needed` form a write quorum. `deadline` is that of the save. Thread-safe."""

    def __init__(self, needed: int, deadline: float, timeouts: Timeouts = DEFAULT_TIMEOUTS) -> None:
        self._needed = needed
        self._timeouts, self._clock = timeouts, timeouts.clock
        now = self._clock.now()
        self._latest = now + min(timeouts.upload_max_pause, (deadline - now) / 10)
        self._ended = threading.Condition()
        self._running: dict[object, tuple[int, float]] = {}
        """The bytes that each upload has sent, and the time until which it is fast."""
        self._stored = 0

    @contextlib.contextmanager
    def upload(self, pieces: Iterable[Piece]) -> Iterator[Iterator[Piece]]:
        """Yield the pieces of one upload, each in its turn. Leaving the block without an error counts it as stored."""
        key, stored = object(), False
        try:
            yield self._in_turn(key, pieces)
            stored = True
        finally:
            with self._ended:
                self._running.pop(key, None)
                self._stored += stored
                self._ended.notify_all()

    def _in_turn(self, key: object, pieces: Iterable[Piece]) -> Iterator[Piece]:
        began = self._clock.now()
        for at, piece in pieces:
            with self._ended:
                while (pause := self._pause(at)) > 0:
                    self._ended.wait(pause)
                sent = at + len(piece)
                self._running[key] = (
                    sent,
                    min(began + sent / FAST_RATE, self._clock.now() + self._timeouts.upload_stall),
                )
            yield at, piece

    def _pause(self, sent: int) -> float:
        """Return the seconds for which a quorum of fast uploads is certain to stay ahead of this one."""
        missing = self._needed - self._stored
        ahead = sorted(until for theirs, until in self._running.values() if theirs > sent)
        return min(ahead[-missing], self._latest) - self._clock.now() if 0 < missing <= len(ahead) else 0.0
