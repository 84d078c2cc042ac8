"""The cached state of one Lease object: its newest version, changes by compare-and-swap, and the age of each beat.

A member counts as dead when its beat is older than its lease. Its owner counts from before it sent that beat, so it has
given up by then. A dead member is removed by compare-and-swap on the same version of the object in which it was seen.
There are two ways to know the age of a beat:

1. We have *seen* it unchanged for that long, by our own monotonic clock. That needs no other clock, but a job that
   starts an hour after the holder was killed, and does not wait, would never get the lock.
2. The API server's clock says so, and the clocks of the member and of this machine say so too. Neither is trusted
   alone: clients' clocks differ, and a server's may jump, or differ from that of the next API server.

For example, a holder with a lease of 10 s has its last beat written at 12:00:00.7, which the server records as
12:00:00. From 12:00:10 on the beat is *overdue*: its lease may have ended. From 12:00:11 on that is certain. A request
that finds only overdue members before it waits for certainty, even if its caller does not wait for a held lock. That
takes up to two seconds, or up to a whole lease if the clocks disagree.

A watch wakes the waiters; one thread keeps it for all waiters of this process. Without a watch, because it broke or is
not allowed, the object is read every FALLBACK_POLL_INTERVAL seconds; and every POLL_INTERVAL seconds in any case.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

from laila.errors import LockUnavailable
from laila.locks.kubernetes_gateway import KubernetesGateway, WatchExpired
from laila.locks.kubernetes_queue import (
    QueueEntry,
    QueueState,
    new_lease,
    object_name,
    state_of,
    updated_lease,
    version_of,
)
from laila.system.runtime.backoff import doubling
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.jitter import jitter

WATCH_SECONDS = 20
"""The duration of one watch. The thread ends after a watch when no waiter is left."""
POLL_INTERVAL = 5.0
FALLBACK_POLL_INTERVAL = 0.5
CLOCK_RESOLUTION = 1.0
"""The API server rounds its times down to whole seconds."""
INITIAL_BACKOFF = 0.02
"""Maximum seconds before the next try after a lost race; it doubles each time, up to sixteen times that."""

Update = Callable[[QueueState, int], QueueState | None]
"""Returns the state that a caller wants, given the current state and its resourceVersion; None for no change."""


class LeaseCache:
    """The Lease object of one lock. Thread-safe. Methods that ask the server raise LockUnavailable.

    `full_name` is the lock's name with its prefix.
    """

    def __init__(self, gateway: KubernetesGateway, full_name: str, clock: Clock) -> None:
        self.full_name = full_name
        self.name = object_name(full_name)
        self.changed = threading.Condition()
        self.serial = 0
        """Increases with every change that was seen."""
        self.state = QueueState()
        self.version = 0
        self._gateway = gateway
        self._clock = clock
        self._lease: dict[str, Any] | None = None
        self._known = False
        self._updated_at = -FALLBACK_POLL_INTERVAL
        self._seen: dict[str, tuple[int, float]] = {}
        self._write_lock = threading.Lock()
        self._waiters = 0
        self._watching = False
        self._watch_connected = False
        self._closed = False
        self._response: Any = None

    # --- reading and changing

    def refresh(self, timeout: float) -> QueueState:
        """Read the state from the server. Raises LockUnavailable."""
        before = self.serial
        lease = self._gateway.get(timeout, self.name)
        return self._store(lease, older_at=before)

    def change(
        self, timeout: float, update: Update, *, use_cached: bool = False, create: bool = True
    ) -> tuple[QueueState, int]:
        """Apply `update`, and return the resulting state and its version. With `create`, a missing object is created.

        With `use_cached`, an update that changes nothing is checked only against the cached state. The write may have
        succeeded even if this raises.
        """
        until = SYSTEM.boot() + timeout  # it limits real requests
        pauses = doubling(INITIAL_BACKOFF, INITIAL_BACKOFF * 16)
        current = False
        with contextlib.ExitStack() as stack:
            # Threads take turns, to avoid lost races between them. Correctness does not depend on it.
            if self._write_lock.acquire(timeout=timeout):
                stack.callback(self._write_lock.release)
            while True:
                if not self._known:
                    self.refresh(max(until - SYSTEM.boot(), 0.01))
                    current = True
                with self.changed:
                    lease = self._lease
                    state = self.state
                    version = self.version
                if lease is None and create:
                    self._create(max(until - SYSTEM.boot(), 0.01))
                    current = True
                    continue
                wanted = update(state, version)
                if wanted is None or lease is None:
                    if current or use_cached:
                        return state, version
                elif (
                    done := self._write(lease, state, wanted, max(until - SYSTEM.boot(), 0.01))
                ) is not None:
                    return done
                elif SYSTEM.boot() >= until:
                    raise self._gateway.failed(f"other clients keep changing the Lease {self.name}")
                else:
                    SYSTEM.sleep(jitter.uniform(0, next(pauses)))  # jitter, so that competitors take turns
                self.refresh(max(until - SYSTEM.boot(), 0.01))
                current = True

    def _write(
        self, lease: dict[str, Any], old: QueueState, new: QueueState, timeout: float
    ) -> tuple[QueueState, int] | None:
        try:
            body = updated_lease(lease, old, new, self._clock.wall())
        except ValueError as error:
            raise self._gateway.failed(f"the Lease {self.name}: {error}") from None
        response = self._gateway.replace(timeout, body)
        return None if response is None else (self._store(response), version_of(response))

    def _create(self, timeout: float) -> None:
        """Create the object empty. A second write takes the lock: a token needs the object's first version."""
        response = self._gateway.create(
            timeout, new_lease(self._gateway.namespace, self.name, self.full_name)
        )
        if response is None:
            self.refresh(timeout)
        else:
            self._store(response)

    def _store(self, lease: dict[str, Any] | None, *, older_at: int | None = None) -> QueueState:
        """Store the object, and return its state. With `older_at`, an older one is stored only at that serial."""
        try:
            state = QueueState() if lease is None else state_of(lease, self.full_name)
            version = self.version if lease is None else version_of(lease)
        except (ValueError, KeyError, TypeError) as error:
            raise self._gateway.failed(
                f"the Lease {self.name} in {self._gateway.namespace}: {error}"
            ) from None
        with self.changed:
            self._updated_at = self._clock.boot()
            if version < self.version and older_at not in (None, self.serial):
                return state
            if not self._known or version != self.version or (lease is None) != (self._lease is None):
                self.serial += 1
                self.changed.notify_all()
            self._lease = lease
            self.state = state
            self.version = version
            self._known = True
            seen = self._seen
            self._seen = {
                entry.request_id: seen[entry.request_id]
                if seen.get(entry.request_id, (None,))[0] == entry.beat
                else (entry.beat, self._updated_at)
                for entry in state.queue
            }
            return state

    # --- dead members

    def expired_entries(self, state: QueueState, *, excluding: str = "") -> frozenset[str]:
        """Return the members whose beat has not changed for their whole lease, except `excluding`."""
        return frozenset(
            entry.request_id
            for entry in state.queue
            if entry.request_id != excluding and self._remaining(entry) <= 0
        )

    def time_to_expiry(self, state: QueueState, request_id: str, shared: bool) -> float:
        """Return the seconds until the first member that blocks `request_id` may count as dead."""
        return min((self._remaining(entry) for entry in state.ahead(request_id, shared)), default=0.0)

    def is_overdue(self, member: QueueEntry) -> bool:
        """Whether the member's lease may have ended: by the API server's clock, or without that by the clients'."""
        server_time = self._gateway.server_time()
        if server_time is None or not member.written:
            return self._clock.wall() >= member.sent + member.seconds
        return server_time + CLOCK_RESOLUTION > member.written + member.seconds

    def _remaining(self, member: QueueEntry) -> float:
        """Return the seconds until the member is certain to be dead, unless its beat changes."""
        with self.changed:
            beat, since = self._seen.get(member.request_id, (None, 0.0))
        if beat != member.beat:
            return float(member.seconds)
        by_watching = since + member.seconds - self._clock.boot()
        server_time = self._gateway.server_time()
        if server_time is None or not member.written:
            return by_watching
        by_server = member.written + CLOCK_RESOLUTION + member.seconds - server_time
        by_clients = member.sent + member.seconds - self._clock.wall()
        return min(by_watching, max(by_server, by_clients))

    # --- waiting

    def wait(self, serial: int, seconds: float, timeout: float) -> None:
        """Wait up to `seconds` for the cached state to change from `serial`, while a background thread watches it.

        Also refreshes the object from the server if a poll is due.
        """
        with self.changed:
            self._waiters += 1
            if not self._watching and not self._closed:
                self._watching = True
                threading.Thread(target=self._watch, name=f"laila-watch {self.name}", daemon=True).start()
            try:
                if self.serial == serial and not self._closed:
                    self.changed.wait(seconds)
            finally:
                self._waiters -= 1
            silent = self._clock.boot() - self._updated_at
            due = self.serial == serial and silent >= (
                POLL_INTERVAL if self._watch_connected else FALLBACK_POLL_INTERVAL
            )
        if due:
            self.refresh(timeout)

    @property
    def busy(self) -> bool:
        """Whether a caller is waiting or the watch thread is running."""
        return self._watching or self._waiters > 0

    def close(self) -> None:
        """End the watch, and wake the waiters."""
        with self.changed:
            self._closed = True
            response = self._response
            self.changed.notify_all()
        if response is not None:
            self._gateway.interrupt(response)

    def _watch(self) -> None:
        while True:
            with self.changed:
                if self._closed or not self._waiters:
                    self._watching = False
                    return
                version = self.version
            try:
                self._read_watch(version)
            except WatchExpired:
                with contextlib.suppress(LockUnavailable):
                    self.refresh(POLL_INTERVAL)
            except LockUnavailable:
                with self.changed:  # meanwhile the waiters read the object, and report the error
                    self.changed.wait_for(lambda: self._closed, FALLBACK_POLL_INTERVAL)

    def _read_watch(self, version: int) -> None:
        response = self._gateway.watch(POLL_INTERVAL, self.name, version, WATCH_SECONDS)
        with self.changed:
            self._response = response
            closed = self._closed
            self._watch_connected = True
        try:
            if closed:
                response.close()
                return
            for exists, lease in self._gateway.events(response):
                # Ignore the deletion of an object that has been recreated since.
                if exists or version_of(lease) > self.version:
                    self._store(lease if exists else None, older_at=-1)
        finally:
            with self.changed:
                self._response = None
                self._watch_connected = False
