"""The work of a service that has a thread of its own. While that thread is busy, it reads its links itself.

A request that the I/O thread reads must wake the service's thread, which costs about as much as handling it. So a busy
thread *borrows* the channels on which its requests arrive, and handles all of their events as the I/O thread would.

It may block between two reads, as on a hung disk. A watchdog then returns its channels to the I/O thread, as it does
when the service becomes idle. A channel also returns when a caller waits on it, and when a large body arrives.
Other calls must not wait for the service's disk, so a channel that carries one returns for `SHARED_SECONDS`.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable

from laila.errors import Busy
from laila.net.transport.channel import Channel
from laila.net.transport.pollers import READ, new_poller
from laila.net.transport.reactor import Reactor
from laila.system.runtime.watchdog import Watchdog

MAX_ABSENCE = 0.03
"""The seconds for which a borrowed channel may go unread."""
BUSY_EVENTS = 16
BUSY_SECONDS = 0.1
"""A thread is busy if it handles `BUSY_EVENTS` within this time."""
SHARED_SECONDS = 1.0
_BATCH = 256
"""The most events that one call of `run` handles."""


class Inbox:
    """A queue of events that any thread may add to. One thread runs them, inside a `with` block.

    Args:
        reactor: The I/O thread of the node.
        channel_to: Returns the channel to the peer with an id, if it is connected.

    Attributes:
        peers: The service adds the id of each peer that it exchanges a request with.
    """

    def __init__(self, reactor: Reactor, channel_to: Callable[[str], Channel | None]) -> None:
        self.peers: set[str] = set()
        self._reactor = reactor
        self._channel_to = channel_to
        self._events: deque[Callable[[], object]] = deque()
        self._poller = new_poller()
        self._waiting = False
        self._channels: dict[int, Channel] = {}
        self._shared_until: dict[int, float] = {}
        """The monotonic time until which a channel is not borrowed again, by descriptor."""
        self._watchdog = Watchdog(MAX_ABSENCE, self._return_channels)
        self._count = 0
        self._counted_since = -math.inf

    def __enter__(self) -> None:
        self._reactor.serving_threads.add(threading.get_ident())

    def __exit__(self, *_: object) -> None:
        self._return_channels()
        self._reactor.serving_threads.discard(threading.get_ident())

    def put(self, event: Callable[[], object]) -> None:
        self._events.append(event)
        if self._waiting:
            self._waiting = False
            self._poller.wake()

    def run(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for an event, and run those that are there."""
        events = self._events
        self._waiting = True  # first, so that an event is either seen now or wakes this thread
        ready = self._poller.poll(0 if events or timeout < 0 else timeout)
        self._waiting = False
        if self._count >= BUSY_EVENTS:
            self._borrow_if_busy()
        if self._channels:
            try:
                self._watchdog.feed()
            except Busy:
                self._return_channels()
        for descriptor, mask in ready:
            if (channel := self._channels.get(descriptor)) is not None:
                others = channel.messages_in - len(events)  # each message for the service adds an event
                try:
                    channel.ready(mask)
                except Exception as error:  # an error of one link must not end the service
                    self._reactor.failed(error)
                if channel.messages_in - len(events) > others:
                    self._shared_until[descriptor] = time.monotonic() + SHARED_SECONDS
                    channel.end_loan()
                elif channel.session.receiving:
                    channel.end_loan()
            elif descriptor == self._poller.wake_descriptor:
                self._poller.clear()
        count = min(len(events), _BATCH)
        self._count += count
        for _ in range(count):
            events.popleft()()

    def close(self) -> None:
        """Run the remaining events, and close the descriptors."""
        while self._events:
            self._events.popleft()()
        self._watchdog.cancel()
        self._poller.close()

    # ---- called by a channel, with its lock ----

    def watch(self, descriptor: int, channel: Channel) -> bool:
        if time.monotonic() < self._shared_until.get(descriptor, -math.inf):
            return False
        self._poller.register(descriptor, READ)
        self._channels[descriptor] = channel
        return True

    def unwatch(self, descriptor: int) -> None:
        del self._channels[descriptor]
        self._poller.unregister(descriptor)

    def _borrow_if_busy(self) -> None:
        now = time.monotonic()
        peers = list(self.peers)
        self.peers.clear()
        if now - self._counted_since < BUSY_SECONDS:
            for channel in filter(None, map(self._channel_to, peers)):
                channel.lend(self)
        self._count = 0
        self._counted_since = now

    def _return_channels(self) -> None:
        for channel in list(self._channels.values()):
            channel.end_loan()
