"""Locks that are held on a lease: the part that the Redis, etcd and Kubernetes services share.

Each of these services defines a `LeasedHold`, which sends the messages of one lock request, and owns a
`LeasedRequests`, which runs the requests, renews their leases and retries failed releases.

The server expires a lease `ttl` seconds after it *received* the last renewal. The holder counts from before it *sent*
that renewal, and treats the lease as expired after VALID_FRACTION of `ttl`. So the holder knows that a lock is lost
before the server grants it to anyone else. This does not depend on wall clocks, only on both clocks running at about
the same rate. The holder's clock keeps running while its machine is suspended.

A response can be lost after the server has granted the lock. The renewer thread releases such a lock as soon as it can,
and the lease expires in any case. A wait lasts at most the caller's timeout plus one request.

A message without a response may also still be on its way, and arrive after the release. So the release of such a
request leaves a tombstone, which makes the server refuse that message.
"""

from __future__ import annotations

import contextlib
import math
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, ClassVar, Protocol

from laila.errors import LailaError, LockUnavailable
from laila.locks.base import Deadline, Hold, Lock, LockCapabilities
from laila.locks.lock_server import ActiveRequests, ServerSettings
from laila.system.runtime import forks
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.exits import at_exit_once
from laila.system.runtime.interrupts import clean_up, note_silence, patience
from laila.system.runtime.reentry import is_in_request

LEASED = LockCapabilities(leased=True, survives_holder_pause=False)
VALID_FRACTION = 0.9
"""The fraction of a lease that counts as valid; the rest allows for clocks that run at different rates."""
RENEWALS_PER_LEASE = 3
"""Renewals in one lease: two in a row may fail."""
RELEASE_RETRY_DELAY = 0.2
"""Seconds until the first retry of a failed release."""
_EXIT_POLL = 0.005


class Lease:
    """The period for which a lease is known to be valid.

    Thread-safe, because only one attribute is written at a time and an ended lease stays ended.
    """

    __slots__ = ("_clock", "_ends", "_invalid_reason", "ttl")

    def __init__(self, sent: float, ttl: float, clock: Clock) -> None:
        self.ttl = ttl
        self._clock = clock
        self._ends = sent + ttl * VALID_FRACTION
        self._invalid_reason = ""

    def renewed(self, sent: float) -> None:
        """Extend the lease: the server renewed it, after a request sent at `sent`."""
        self._ends = max(self._ends, sent + self.ttl * VALID_FRACTION)

    def invalidate(self, why: str) -> None:
        """Mark the lease as ended by the server. `why` is a clause for error messages."""
        self._invalid_reason = self._invalid_reason or why

    @property
    def remaining(self) -> float:
        """Seconds for which the lease is known to be valid. Zero or negative once it has expired."""
        return 0.0 if self._invalid_reason else self._ends - self._clock.boot()

    @property
    def loss(self) -> str:
        """The reason why the lease has ended, or "" while it is valid."""
        if self._invalid_reason or self._clock.boot() < self._ends:
            return self._invalid_reason
        return f"its lease of {self.ttl:g} s was not renewed in time"


class LeaseRenewer:
    """A thread that calls `renew` while holds need renewal. `renew` returns the seconds until its next call.

    `wake` starts the thread. It exits when `idle()` is true at a renewal, or on `close`. `renew` must not raise.
    """

    def __init__(
        self, renew: Callable[[], float], idle: Callable[[], bool], first_delay: float, clock: Clock
    ) -> None:
        self._renew = renew
        self._idle = idle
        self._first_delay = first_delay
        self._clock = clock
        self._changed = clock.condition()
        self._due = math.inf
        self._closed = False
        self._thread: threading.Thread | None = None

    def wake(self, within: float | None = None) -> None:
        """Start the thread if needed; call it after `idle()` became false.

        If `within` is given, the next renewal happens within that many seconds.
        """
        with self._changed:
            now = self._clock.boot()
            due = now + (self._first_delay if within is None else within)
            if self._closed:
                return
            if self._thread is None:
                self._due = due
                self._thread = self._clock.start(self._run, "laila-lease")
            elif self._due <= now:  # the thread's timeout does not count the time of a suspend
                self._changed.notify()
            elif within is not None and due < self._due:
                self._due = due
                self._changed.notify()

    def _run(self) -> None:
        with self._changed:
            if self._thread is not threading.current_thread():  # Ctrl-C interrupted its start
                return
        while True:
            with self._changed:
                while not self._closed and (wait_time := self._due - self._clock.boot()) > 0:
                    self._changed.wait(wait_time)
                if self._closed or self._idle():
                    self._thread = None
                    self._changed.notify_all()
                    return
                self._due = math.inf
            pause = self._renew()
            with self._changed:
                self._due = min(self._due, self._clock.boot() + pause)

    def close(self, timeout: float) -> None:
        """End the thread, and wait for it for at most `timeout` seconds. Nothing is renewed afterwards."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            if self._thread is not threading.current_thread():
                self._changed.wait_for(lambda: self._thread is None, timeout)


class RetryingClient(Protocol):
    """A client that may send a message again without telling its caller."""

    unanswered: int
    """The number of the client's messages that got no response."""


class LeasedHold(Hold):
    """One request for a lock, which becomes the hold once it is granted. Until then only one thread uses it.

    `lost` queries the server for at most a second. If the server does not respond, the local clock decides.
    """

    service: LeaseBackend

    def __init__(self, service: LeaseBackend, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(lock, 0, shared, 0.0, purpose)
        self.service = service
        ttl = service.ttl  # read once: etcd may set another one meanwhile
        self.lease = Lease(service.clock.boot() - ttl, ttl, service.clock)  # not valid yet
        self.deadline = Deadline(None)
        """How long its caller waits for the lock."""
        self.queued = False
        """Whether the request may be in the server's queue."""
        self.in_doubt = False
        """Whether a message that asks for the lock may yet reach the server."""
        self.held = False
        self.lifetime = ttl
        """Seconds after which the server removes the request by itself."""

    @abstractmethod
    def try_acquire(self, queue: bool) -> int | None:
        """Return the token if the lock can be held now; else join the queue, if `queue`. Raises LockUnavailable."""

    @abstractmethod
    def wait_for_turn(self, deadline: Deadline) -> None:
        """Wait until another attempt is worthwhile, or the deadline expires. Raises LockUnavailable."""

    @abstractmethod
    def query_loss(self, timeout: float) -> str:
        """Ask the server why the lock is no longer held; "" while it is. Raises LockUnavailable."""

    @abstractmethod
    def remove(self, timeout: float) -> None:
        """Release the lock, or leave the queue; do nothing if it is in neither. Raises LockUnavailable."""

    @contextlib.contextmanager
    def asking(self, client: RetryingClient) -> Iterator[None]:
        """Set `in_doubt` unless the message that the block sends is answered at the first attempt."""
        unanswered = client.unanswered
        earlier = self.in_doubt
        self.in_doubt = True
        yield
        self.in_doubt = earlier or client.unanswered != unanswered

    def release_soon(self) -> None:
        """Release the lock without waiting for the server."""
        self._abandon()

    def _check_loss(self) -> str:
        if not self.lease.loss:
            timeout = min(self.service.settings.timeout, self.lease.ttl / 10, 1.0)
            with contextlib.suppress(LockUnavailable):
                return self.query_loss(timeout) or self.lease.loss
        return self.lease.loss

    def _remaining(self) -> float:
        return self.lease.remaining

    def _unlock(self) -> None:
        if is_in_request():  # a signal handler or a finalizer cannot wait for the answer
            self._unlock_later()
        else:
            clean_up(partial(self.service.leases.withdraw, self))

    def _unlock_later(self) -> None:
        self._released.acquire(False)
        self.service.leases.release_later(self, 0.0)


class LeaseBackend(Protocol):
    """What a `LeasedRequests` and its holds need from their lock service."""

    poll_interval: ClassVar[float]
    """Seconds after which a waiter checks whether it was cancelled or the service was closed."""
    settings: ServerSettings
    leases: LeasedRequests
    clock: Clock
    closed: bool

    @property
    def ttl(self) -> float:
        """The duration of a lease in seconds, as the server counts it."""

    def renew(self, requests: list[Any], timeout: float) -> None:
        """Renew the leases of these requests. Raises LockUnavailable."""

    def require_open(self) -> None:
        """Raise LockUnavailable if the service was closed."""


class LeasedRequests:
    """Runs the lock requests of one service. One thread renews their leases and retries failed releases.

    Waiters are served in order of arrival, readers together. A waiter loses its position when its lease expires.
    """

    def __init__(self, service: LeaseBackend, max_interval: Callable[[], float] = lambda: math.inf) -> None:
        """`max_interval` returns the most seconds between two renewals, however long a lease is."""
        self._service = service
        self._max_interval = max_interval
        self._clock = service.clock
        self._active = ActiveRequests[LeasedHold](service.clock)
        self._pending: dict[Callable[[float], None], float] = {}
        """Removals to retry, each with the time at which to give up. Each takes a timeout."""
        self._renewer = LeaseRenewer(
            self._renew_all, self._idle, service.ttl / RENEWALS_PER_LEASE, service.clock
        )

    def acquire(self, request: LeasedHold, deadline: Deadline) -> LeasedHold | None:
        """Return `request` once it holds the lock, or None if the deadline expires. Raises LockUnavailable."""
        request.deadline = deadline
        at_exit_once(_await_removals)
        try:
            self._active.add(request)
            self._renewer.wake()
            while not self._service.closed:  # only after `add`, from when on `close` waits for this request
                if (token := request.try_acquire(queue=deadline.timeout != 0)) is not None:
                    request.token = token
                    request.held = True
                    self._renew_in_time(request.lease)
                    return request
                if deadline.expired or self._service.closed:
                    break
                request.wait_for_turn(deadline)
            if request.queued or request.in_doubt:
                self.withdraw(request)
            else:
                self._active.discard(request)
        except BaseException as error:
            self.release_later(request, RELEASE_RETRY_DELAY if isinstance(error, LailaError) else 0.0)
            raise
        self._service.require_open()
        return None

    def _renew_in_time(self, lease: Lease) -> None:
        """Renew a new hold early if its lease began before it did. Otherwise `wait_lost` could give a false alarm."""
        age = lease.ttl * VALID_FRACTION - lease.remaining
        self._renewer.wake(max(0.0, min(lease.ttl / RENEWALS_PER_LEASE, self._max_interval()) - age))

    def withdraw(self, request: LeasedHold) -> None:
        """Remove the request from the server now, or later if the server does not respond. Does not raise."""
        if self._service.closed and self._pending:  # the server has just failed to respond
            self.release_later(request)
            return
        try:
            request.remove(self._service.settings.timeout)
        except LockUnavailable:
            self.release_later(request)
        except BaseException:  # such as Ctrl-C; an active request would be renewed forever
            self.release_later(request, 0.0)
            raise
        self._active.discard(request)

    def release_later(self, request: LeasedHold, delay: float = RELEASE_RETRY_DELAY) -> None:
        """End a request that the server may still have, and leave its removal to the renewer thread."""
        self.remove_later(request.remove, request.lifetime, delay)
        self._active.discard(request)

    def remove_later(
        self, remove: Callable[[float], None], lifetime: float, delay: float = RELEASE_RETRY_DELAY
    ) -> None:
        """Retry `remove` after `delay`, until it succeeds or the server has done it after `lifetime` seconds."""
        self._pending[remove] = self._clock.boot() + lifetime + self._service.settings.timeout
        self._renewer.wake(delay)

    def rest(self) -> None:
        """End the thread now if no request needs it, rather than at the next renewal."""
        if self._idle():
            self._renewer.wake(0.0)

    def close(self, on_drained: Callable[[], None] = lambda: None) -> None:
        """Wait for the waiters to leave their queues, stop renewing, and try the pending removals one last time.

        `on_drained` is called before that last attempt, unless a request is still active.
        """
        timeout = self._service.settings.timeout
        self._active.drain(timeout + self._service.poll_interval)
        self._renewer.close(timeout + self._service.poll_interval)
        if not self._active.snapshot():
            on_drained()
        with contextlib.suppress(LockUnavailable):  # the leases will expire instead
            self._flush_pending(min(timeout, 1.0))

    def await_removals(self) -> None:
        """Give the daemon threads a moment to remove the requests that their callers have given up."""
        began = SYSTEM.now()
        while self._has_cancelled_waiters() and SYSTEM.now() < began + self._service.poll_interval:
            SYSTEM.sleep(_EXIT_POLL)
        gives_up_at = SYSTEM.now() + patience()
        while self._has_cancelled_waiters() or self._pending:
            if SYSTEM.now() >= gives_up_at:
                note_silence()
                return
            SYSTEM.sleep(_EXIT_POLL)

    def _has_cancelled_waiters(self) -> bool:
        return any(request.deadline.cancelled for request in self._active.snapshot())

    def _idle(self) -> bool:
        # Requests first: `release_later` adds the removal before it discards the request.
        return not self._active.snapshot() and not self._pending

    def _renew_all(self) -> float:
        """Renew the leases and retry the pending removals. Return the seconds until the next call."""
        service = self._service
        timeout = min(service.settings.timeout, service.ttl / RENEWALS_PER_LEASE)
        interval = min(service.ttl / RENEWALS_PER_LEASE, self._max_interval())
        began = self._clock.boot()
        try:
            service.renew(self._active.snapshot(), timeout)
            self._flush_pending(timeout)
        except LockUnavailable:
            return min(interval / 4, service.settings.timeout)
        # A lease counts from the request, so a slow response must not delay the next renewal.
        return max(0.0, began + interval - self._clock.boot())

    def _flush_pending(self, timeout: float) -> None:
        for remove, until in self._pending.copy().items():
            if self._clock.boot() < until:
                remove(timeout)
            self._pending.pop(remove, None)


def _await_removals() -> None:
    """Run at the exit. A request that stays in a queue would get the lock, and keep it for a whole lease."""
    for service in list(forks.connected):
        if isinstance(leases := getattr(service, "leases", None), LeasedRequests) and not service.closed:
            leases.await_removals()
