"""Waits for a change on replicas, without a thread and without asking again and again.

Eight processes queue for a lock, and each waits for the row of the one before it. Each wait is a long poll at the
leader, which answers only the one whose row has changed. So a hand-over costs one message, however long the queue is.

A long poll cannot always be sent: the members are directories, no leader is known, or too many polls are waiting. Such
waiters share the client's feed instead, which reports all keys that change, and then read their row.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from laila.replication import timeouts
from laila.replication.client import Client
from laila.replication.protocol import Request
from laila.system.runtime.subscriptions import Feed, Subscription, Subscriptions, Wake


class LeaderWait:
    """One wait of at most `seconds`.

    `request` returns the long poll for a number of seconds, and `key` is what the waiter subscribes to in the feed.
    That is the client's feed of all keys, unless `shared` names other subscriptions and their feed.
    """

    def __init__(
        self,
        client: Client,
        request: Callable[[float], Request],
        key: str,
        seconds: float,
        wake: Wake,
        shared: tuple[Subscriptions, Feed] | None = None,
    ) -> None:
        self._feed: Feed
        self._subscriptions, self._feed = shared or (client.subscriptions, partial(client.follow, b""))
        self._client = client
        self._request = request
        self._key = key
        self._deadline = time.monotonic() + seconds
        self._wake = wake
        self._hint = partial(wake, False)
        self._lock = threading.Lock()
        self._cancelled = False
        self._cancel_poll: Callable[[], None] = lambda: None

    def start(self, *, may_poll: bool = True) -> Subscription:
        if may_poll:
            self._poll()
        else:
            self._use_feed()
        return Subscription(self._cancel, itertools.repeat(math.inf))

    def _poll(self) -> None:
        seconds = min(self._deadline - time.monotonic(), timeouts.LONG_POLL)
        if seconds <= 0 or self._cancelled:
            return
        cancel = self._client.transport.poll_leader(self._request(seconds), self._answered)
        if cancel is None:
            self._use_feed()
            return
        self._cancel_poll = cancel
        if self._cancelled:
            cancel()

    def _answered(self, answer: Any) -> None:
        if answer is True:
            self._cancel_poll = lambda: None
            self._wake(True)
        elif answer is False:
            self._poll()
        else:  # the waiter's read finds the next leader, or raises the error
            self._use_feed()

    def _use_feed(self) -> None:
        with self._lock:
            if self._cancelled:
                return
            self._subscriptions.add(self._key, self._hint, self._feed)
        self._hint()

    def _cancel(self) -> None:
        with self._lock:
            self._cancelled = True
            if self._key in self._subscriptions.by_key:
                self._subscriptions.remove(self._key, self._hint)
        self._cancel_poll()
