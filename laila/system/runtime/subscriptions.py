"""Tells the callers that wait for a key when it may have been written.

A notification is only a hint to read again, so a surplus one is harmless. The writes of this process are reported by
the writing thread. Those of other processes come from the backend's *feed*, which one thread reads while there are
subscribers. A feed can miss writes, as while it reconnects, so subscribers also read again from time to time.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from typing import NamedTuple

from laila.errors import Denied
from laila.system.runtime import forks
from laila.system.runtime.backoff import doubling
from laila.system.runtime.clock import SYSTEM

Notifications = Generator[Iterable[str]]
Feed = Callable[[Collection[str]], Notifications]
"""Takes a live view of the subscribed keys, and yields those that may have been written: at least every `FEED_TURN`
seconds, and each key once when the feed has begun to cover it. Each result is iterated under the lock that guards
the view."""

Wake = Callable[[bool], object]
"""Wakes a waiter, with True if the change is certain, and with False if only a read can tell. It must not block."""

Listener = Callable[[Sequence[str]], object]
"""Takes keys that may have been written. `ANY_KEY` among them stands for keys that the feed could not name."""

ANY_KEY = "\0"
"""Its subscribers are woken by every write."""
FEED_TURN = 0.1
_LINGER = 5.0
"""Seconds for which a feed stays open without subscribers: a watcher has none while it handles a version."""
_FIRST_PAUSE = 0.5
"""Seconds before a failed feed is first opened again."""
_MAX_PAUSE = 30.0
"""The longest pause between attempts to open a feed, in seconds."""
_CLOSE_TIMEOUT = 2.0


class Subscription(NamedTuple):
    """What one waiter is told about changes.

    Attributes:
        cancel: Ends the notifications.
        pauses: The seconds before each read that is due without a notification. It never ends.
    """

    cancel: Callable[[], None]
    pauses: Iterator[float]


class Subscriptions:
    """The subscribers of one pool or store. Thread-safe."""

    def __init__(self) -> None:
        self.by_key: dict[str, set[Callable[[], object]]] = {}
        self.leave_to_parent()

    def leave_to_parent(self) -> None:
        """Start without subscribers and without a thread, as a forked child must."""
        self.by_key.clear()
        self._listeners: dict[Listener, Callable[[], None]] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self.feed_is_live = False
        """Whether a feed is open and reports writes."""
        self._thread: threading.Thread | None = None
        self._used_at = 0.0

    def add(self, key: str, wake: Callable[[], object], feed: Feed | None = None) -> None:
        """Call `wake` after each write of the key. It must neither block nor raise."""
        forks.connected.add(self)
        thread = None
        with self._lock:
            self.by_key.setdefault(key, set()).add(wake)
            if feed is not None and self._thread is None:
                thread = threading.Thread(target=self._follow, args=(feed,), name="laila-feed", daemon=True)
                self._thread = thread
        if thread is not None:  # not under the lock, which may be older than gevent's patch: a start switches
            try:
                thread.start()
            except BaseException as error:
                self._thread = None
                if not isinstance(error, RuntimeError):  # out of threads: the periodic reads remain
                    raise

    def remove(self, key: str, wake: Callable[[], object]) -> None:
        with self._lock:
            self._used_at = SYSTEM.now()
            subscribers = self.by_key.get(key, set())
            subscribers.discard(wake)
            if not subscribers:
                self.by_key.pop(key, None)

    def add_listener(self, listener: Listener, feed: Feed | None) -> None:
        """Tell `listener` of every write, before its subscribers are woken. It must neither block nor raise."""

        def placeholder() -> None:
            """Do nothing. Writers and feeds report only while there is a subscriber."""

        with self._lock:
            self._listeners[listener] = placeholder
        self.add(ANY_KEY, placeholder, feed)

    def remove_listener(self, listener: Listener) -> None:
        with self._lock:
            placeholder = self._listeners.pop(listener, None)
        if placeholder is not None:
            self.remove(ANY_KEY, placeholder)

    def notify(self, keys: Iterable[str]) -> None:
        """Wake the subscribers of these keys. Call it without any lock that a read needs."""
        if not self.by_key:
            return
        with self._lock:
            written = list(filter(None, keys))
            if not written:
                return
            woken = {wake for key in (*written, ANY_KEY) for wake in self.by_key.get(key, ())}
            listeners = list(self._listeners)
        for listener in listeners:
            listener(written)
        for wake in woken:
            wake()

    def close(self) -> None:
        """End the feed, and wake all subscribers, whose next read fails."""
        self._closed.set()
        self.notify(self.by_key)
        thread = self._thread
        if thread is not None and thread.is_alive() and thread is not threading.current_thread():
            thread.join(_CLOSE_TIMEOUT)

    def _follow(self, feed: Feed) -> None:
        pauses = doubling(_FIRST_PAUSE, _MAX_PAUSE)
        while self._continues():
            # If the backend is down, the subscribers' reads report that. If it only forbids the feed, they suffice.
            with contextlib.suppress(Exception):
                try:
                    with contextlib.closing(feed(self.by_key.keys())) as batches:
                        for keys in batches:
                            self.feed_is_live = True
                            self.notify(keys)
                            pauses = doubling(_FIRST_PAUSE, _MAX_PAUSE)
                            if not self._continues():
                                return
                except Denied:  # some subscribers read only when they are woken
                    self.notify(self.by_key)
            self.feed_is_live = False
            self._closed.wait(next(pauses))

    def _continues(self) -> bool:
        """Whether the calling thread should go on reading the feed. If not, the next subscriber starts another."""
        with self._lock:
            if not self.by_key and SYSTEM.now() - self._used_at > _LINGER:
                self._thread = None
                self.feed_is_live = False
            return self._thread is threading.current_thread() and not self._closed.is_set()
