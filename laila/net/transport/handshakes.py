"""The accepted connections that have not proved the secret yet. Further ones wait in the system's queue.

When they are at their limit, the cause is either a crowd of clients or a flood of strangers. A crowd gets in fastest if
nobody is disturbed, because each closed handshake must be repeated. A flood must be cleared away, or it would keep
everybody out. The outcomes tell them apart: most handshakes of a crowd succeed, and those of a flood do not.
"""

from __future__ import annotations

import time
from itertools import chain

from laila.errors import Busy
from laila.net.transport.link import Link

HANDSHAKE_GRACE = 1.0
"""Seconds that a connection gets to prove the secret before it may be closed to make room for another."""
STANDSTILL = 3.0
"""Seconds without a successful handshake after which connections are closed even if there is no sign of a flood."""
FLOOD = 16
"""By how many the recent failures must outnumber the successes to count as a flood."""


class Handshakes:
    """At most `limit` accepted links that are not open yet. Only `end` may be called outside the I/O thread."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._links: dict[Link, None] = {}
        """The oldest comes first."""
        self._succeeded_at = 0.0
        self._excess_failures = 0

    def __len__(self) -> int:
        return len(self._links)

    def begin(self, link: Link) -> None:
        self._links[link] = None

    def end(self, link: Link, *, succeeded: bool) -> None:
        """Record the outcome of a handshake, unless it has ended already."""
        try:
            del self._links[link]
        except KeyError:
            return
        if not succeeded:
            self._excess_failures = min(self._excess_failures + 1, 2 * FLOOD)
            return
        self._succeeded_at = time.monotonic()
        if self._succeeded_at > link.since + HANDSHAKE_GRACE:
            self._excess_failures = (
                0  # real clients are slow now, so closing the slow ones would cause the failures
            )
        else:
            self._excess_failures = max(self._excess_failures - 1, 0)

    def free_a_slot(self) -> bool:
        """Return whether another connection may be accepted. An idle one may be closed for it."""
        links = list(self._links)
        if len(links) < self._limit:
            return True
        now = time.monotonic()
        if self._excess_failures < FLOOD and now < max(self._succeeded_at, links[0].since) + STANDSTILL:
            return False
        silent = (link for link in links if not link.bytes_in and not link.peek())
        overdue = (link for link in links if _is_overdue(link, now))
        chosen = next(chain(silent, overdue), None)
        if chosen is None:
            return False
        chosen.fail(Busy(f"more than {self._limit} connections have not proved the secret"), "overloaded")
        return True


def _is_overdue(link: Link, now: float) -> bool:
    """Whether a link has had its time. One whose bytes this node has left unread is not to blame."""
    if now <= link.since + HANDSHAKE_GRACE:
        return False
    return now <= link.last_contact + HANDSHAKE_GRACE or not link.peek()
