"""Locks in a server: the settings, errors and closing of all of them, and the leases of Redis, etcd and Kubernetes.

A back end with leases has a LeasedHold, with the messages of one request for a lock, and a LeasedLockService, with
those for a whole server. Queueing, renewal, releases that are repeated, closing and forks are implemented here.

The server ends a lease `ttl` seconds after it *received* the last renewal. The holder counts from before it *sent* that
renewal, and treats the lease as over after the part VALID_FRACTION of `ttl`. So the holder knows that a hold is lost before the
server gives it to others. This does not depend on wall clocks, only on both clocks running at about the same rate. The
clock continues while a machine is suspended.

An answer may be lost after the server gave the lock. The renewer thread releases such a lock as soon as it can; the end
of the lease releases it in any case. A wait lasts at most as long as its caller allows, plus one request.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

from laila.common.servers.server_address import ServerAddress, one_line, split
from laila.errors import BadConfig, LockUnavailable
from laila.locks.base import Deadline, Hold, Lock, LockCapabilities, LockService

MAX_PREFIX = 200


def first_cause(error: BaseException) -> str:
    """Return the message of the error from which this one came, in one line."""
    while error.__cause__ or error.__context__:
        error = error.__cause__ or error.__context__ or error
    return one_line(error)


@dataclass(frozen=True, slots=True)
class LeaseSettings:
    """Options that all lock servers have, each also possible in the address (`...?ttl=5&prefix=a`)."""

    ttl: float = 10.0
    """Seconds after which a holder that died, or was cut off, no longer blocks others."""
    timeout: float = 5.0
    """Seconds that one request to the server may take."""
    prefix: str = "laila/locks/"
    """Text before every name; services with different prefixes do not see each other's locks."""

    def __post_init__(self) -> None:
        if not isinstance(self.prefix, str) or not self.prefix.isprintable() or len(self.prefix) > MAX_PREFIX:
            raise BadConfig(f"prefix of a lock service is printable text of at most {MAX_PREFIX} characters")


class ServedLockService(LockService):
    """Locks in a server. It connects when first used.

    Options, also in the address as `?ttl=5`: those of LeaseSettings, and `node`. Raises BadConfig.
    """

    poll_interval: ClassVar[float]
    """Seconds after which a waiter checks whether its caller went away or the service was closed."""
    server: ServerAddress

    def __init__(self, url: str, *, node: str = "", **settings: float | str | None) -> None:
        options, address = split("a lock service", url, ("ttl", "timeout", "prefix"), settings)
        self.settings = LeaseSettings(**options)
        super().__init__(node)
        self._configure(address)
        self._after_fork()

    @abstractmethod
    def _configure(self, address: str) -> None:
        """Read the address, which has no lease settings any more. Raises BadConfig."""

    def _after_fork(self) -> None:
        self._mutex = threading.Condition()
        self._in_use: set[Any] = set()

    def enter(self, request: object) -> None:
        """Keep the connections open until `leave`, also when the service is closed."""
        with self._mutex:
            self._in_use.add(request)

    def leave(self, request: object) -> None:
        """End `enter`."""
        with self._mutex:
            self._in_use.discard(request)
            self._mutex.notify_all()

    def _disconnect(self) -> None:
        with self._mutex:  # waiters notice the closing within `poll_interval` seconds, and leave their queues
            self._mutex.wait_for(lambda: not self._in_use, self.settings.timeout + self.poll_interval)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.server.where}{' closed' if self.closed else ''}>"


VALID_FRACTION = 0.9
"""The part of a lease that counts as valid; the rest allows for clocks that run at different rates."""
RENEWALS_PER_LEASE = 3
"""Renewals in one lease: two in a row may fail."""
RELEASE_RETRY_DELAY = 0.2
"""Seconds until the first retry of a failed release."""

# On macOS, CLOCK_MONOTONIC goes on while the machine sleeps; `time.monotonic` does not.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def now() -> float:
    """Return seconds that never go back and that include time in suspension."""
    return time.clock_gettime(_CLOCK)


class Lease:
    """How long a lease is certainly valid. Thread-safe: one attribute is written at a time, and an end is final."""

    __slots__ = ("_ends", "_invalid_reason", "ttl")

    def __init__(self, sent: float, ttl: float) -> None:
        self.ttl = ttl
        self._ends = sent + ttl * VALID_FRACTION
        self._invalid_reason = ""

    def renewed(self, sent: float) -> None:
        """Extend the lease: the server renewed it, after a request sent at `sent`."""
        self._ends = max(self._ends, sent + self.ttl * VALID_FRACTION)

    def invalidate(self, why: str) -> None:
        """End the lease, because the server ended it; `why` is a clause for people."""
        self._invalid_reason = self._invalid_reason or why

    @property
    def remaining(self) -> float:
        """Seconds for which the lease is certainly valid; 0 or less afterwards."""
        return 0.0 if self._invalid_reason else self._ends - now()

    @property
    def loss(self) -> str:
        """Why the lease is over; "" while it is valid."""
        if self._invalid_reason or now() < self._ends:
            return self._invalid_reason
        return f"its lease of {self.ttl:g} s was not renewed in time"


class LeaseRenewer:
    """One thread that calls `renew` while holds need renewal; `renew` returns the seconds until its next call.

    It starts with `wake`. It ends by itself when `idle()` is true at a beat, and by `close`. `renew` must not raise.
    """

    def __init__(self, renew: Callable[[], float], idle: Callable[[], bool], first_delay: float) -> None:
        self._renew = renew
        self._idle = idle
        self._first_delay = first_delay
        self._changed = threading.Condition()
        self._due = math.inf
        self._closed = False
        self._thread: threading.Thread | None = None

    def wake(self, within: float | None = None) -> None:
        """Start the thread if needed; call it after `idle()` became false.

        The next beat is within that many seconds.
        """
        with self._changed:
            due = now() + (self._first_delay if within is None else within)
            if self._closed:
                return
            if self._thread is None:
                self._due = due
                self._thread = threading.Thread(target=self._run, name="laila-lease", daemon=True)
                self._thread.start()
            elif within is not None and due < self._due:
                self._due = due
                self._changed.notify()

    def _run(self) -> None:
        while True:
            with self._changed:
                while not self._closed and (wait_time := self._due - now()) > 0:
                    self._changed.wait(wait_time)
                if self._closed or self._idle():
                    self._thread = None
                    return
                self._due = math.inf
            pause = self._renew()
            with self._changed:
                self._due = min(self._due, now() + pause)

    def close(self, timeout: float) -> None:
        """End the thread, and wait for it for at most `timeout` seconds. Nothing is renewed afterwards."""
        with self._changed:
            self._closed = True
            thread = self._thread
            self._changed.notify()
        if thread is not None and thread is not threading.current_thread():
            thread.join(timeout)


class LeasedHold(Hold):
    """One request for a lock, and the hold that it becomes: it asks, waits and holds. For one thread, until it holds.

    `lost` asks the server, for at most a second; without an answer our own clock decides.
    """

    service: LeasedLockService

    def __init__(self, service: LeasedLockService, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(lock, 0, shared, 0.0, purpose)
        self.service, ttl = service, service.ttl  # read once: etcd may set another one meanwhile
        self.lease = Lease(now() - ttl, ttl)  # not valid yet
        self.queued = False
        """Whether it may be in the server's queue."""
        self.held = False
        self.lifetime = ttl
        """Seconds after which the server removes it by itself."""

    @abstractmethod
    def try_acquire(self, queue: bool) -> int | None:
        """Return the token if the lock can be held now; else join the queue, if `queue`. Raises LockUnavailable."""

    @abstractmethod
    def wait_for_turn(self, deadline: Deadline) -> None:
        """Wait until it is worth asking again, at most as long as `deadline`. Raises LockUnavailable."""

    @abstractmethod
    def query_loss(self, timeout: float) -> str:
        """Ask the server why the lock is no longer held; "" while it is. Raises LockUnavailable."""

    @abstractmethod
    def remove(self, timeout: float) -> None:
        """Release the lock, or leave the queue; no error when neither is so. Raises LockUnavailable."""

    def _check_loss(self) -> str:
        if not self.lease.loss:
            timeout = min(self.service.settings.timeout, self.lease.ttl / 10, 1.0)
            with contextlib.suppress(LockUnavailable):
                return self.query_loss(timeout) or self.lease.loss
        return self.lease.loss

    def _unlock(self) -> None:
        self.service.withdraw(self)


class LeasedLockService(ServedLockService):
    """Locks whose holds end by themselves: one thread renews them, and repeats releases that failed.

    Waiters are served in order of arrival, readers together. A waiter's place ends with its lease.
    """

    capabilities = LockCapabilities(leased=True, survives_holder_pause=False)
    poll_interval = 0.5

    holds: ClassVar[Callable[..., LeasedHold]]
    """The class of its requests and holds."""

    @abstractmethod
    def _renew(self, requests: list[Any], timeout: float) -> None:
        """Renew the leases of these requests. Raises LockUnavailable."""

    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> LeasedHold | None:
        request = self.holds(self, lock, shared, purpose)
        self.enter(request)
        try:
            while (token := request.try_acquire(queue=deadline.timeout != 0)) is None:
                if deadline.expired or self.closed:
                    break
                request.wait_for_turn(deadline)
            else:
                request.token, request.held = token, True
                return request
        except BaseException:
            self.release_later(request)
            raise
        if request.queued:
            self.withdraw(request)
        else:
            self.leave(request)
        self._require_open()
        return None

    def _after_fork(self) -> None:
        super()._after_fork()
        self._pending: dict[Callable[[float], None], float] = {}
        """Removals that must be repeated, and until when. Each takes a timeout."""
        self._renewer = LeaseRenewer(self._renew_all, self._idle, self.ttl / RENEWALS_PER_LEASE)

    @property
    def ttl(self) -> float:
        """Seconds of a lease, as the server counts them."""
        return self.settings.ttl

    def enter(self, request: object) -> None:
        super().enter(request)
        self._renewer.wake()

    def withdraw(self, request: LeasedHold) -> None:
        """Remove the request now, or later if the server does not answer. Does not raise."""
        if not (self.closed and self._pending):  # else the server did not answer a moment ago
            with contextlib.suppress(LockUnavailable):
                request.remove(self.settings.timeout)
                self.leave(request)
                return
        self.release_later(request)

    def release_later(self, request: LeasedHold) -> None:
        """End a request that may be in the server; the renewer thread removes it there."""
        self._remove_later(request.remove, request.lifetime)
        self.leave(request)

    def _remove_later(self, remove: Callable[[float], None], lifetime: float) -> None:
        """Repeat `remove` until it succeeds, or the server has done it by itself after `lifetime` seconds."""
        with self._mutex:
            self._pending[remove] = now() + lifetime + self.settings.timeout
        self._renewer.wake(RELEASE_RETRY_DELAY)

    def _idle(self) -> bool:
        with self._mutex:
            return not self._in_use and not self._pending

    def _renew_all(self) -> float:
        """Renew the leases and do the pending releases; return the seconds until the next call."""
        with self._mutex:
            requests = list(self._in_use)
        timeout = min(self.settings.timeout, self.ttl / RENEWALS_PER_LEASE)
        try:
            self._renew(requests, timeout)
            self._flush_pending_releases(timeout)
        except LockUnavailable:
            return min(self.ttl / (RENEWALS_PER_LEASE * 4), self.settings.timeout)
        return self.ttl / RENEWALS_PER_LEASE

    def _flush_pending_releases(self, timeout: float) -> None:
        with self._mutex:
            pending = dict(self._pending)
        for remove, until in pending.items():
            if now() < until:
                remove(timeout)
            with self._mutex:
                self._pending.pop(remove, None)

    def _disconnect(self) -> None:
        super()._disconnect()
        self._renewer.close(self.settings.timeout + self.poll_interval)
        with contextlib.suppress(LockUnavailable):  # then the leases end by themselves
            self._flush_pending_releases(min(self.settings.timeout, 1.0))
