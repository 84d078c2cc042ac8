"""Entries that expire: hiding them from reads, and reclaiming their space.

The pool writes a deadline into the record by its own clock, and a read compares it with that clock. Space is reclaimed
by a thread, which runs while this process knows of a deadline: from a write, a read or a scan. It deletes
conditionally, so it never removes a newer write.

If the pool has a server, its clock is the server's. Reads use an estimate of it, and each deletion a new reading.

A pool outside of memory gets the record `laila@expiry` before its first expiring entry. Without that notice, `exists`
and `keys` need not read any header. The notice contains the time until which writers may go on without renewing it.
Each renewal causes a scan, which finds the entries of processes that have ended. So an idle pool is not scanned.
"""

from __future__ import annotations

import contextlib
import heapq
import math
import threading
import weakref
from collections.abc import Iterable, Sequence
from itertools import compress
from typing import Protocol

import msgpack

from laila.codec import Encoded
from laila.errors import Corrupt, LailaError
from laila.pools.backend import EntrySummary, Transactional
from laila.pools.entries import EXPIRING, MAX_TIME, deadline_of, retention_of, with_deadline
from laila.pools.ids import COPY, EXPIRY, pin_key, split_application_entry, split_reference
from laila.pools.listing import deadlines, matching
from laila.pools.variable_index import RecordStore, VariableIndex
from laila.servers.server_clock import ServerClock
from laila.system.name_rules import is_application_name
from laila.system.runtime import forks
from laila.system.runtime.clock import Clock, Pace

Items = Sequence[tuple[str, Encoded]]

NOTICE_KEY = f"laila{EXPIRY}"
SCAN_INTERVAL = 600.0
"""Seconds for which a notice is valid, and after which a removal that failed or was prevented is tried again."""
MAX_SCHEDULED = 100_000
"""The maximum number of deadlines in memory for one pool. A scan finds the other entries."""
_MAX_SCHEDULED_KEY = 300
_MAX_SLEEP = 10.0  # the clock may be set meanwhile
_MIN_RETRY = 1.0  # a server may report only whole seconds


class ExpiringStore(RecordStore, Protocol):
    """The operations of a pool that expiry uses."""

    @property
    def closed(self) -> bool: ...
    @property
    def place(self) -> str: ...
    def put(self, key: str, record: Encoded) -> None: ...
    def application(self, name: str) -> ExpiringStore: ...
    @property
    def expiry(self) -> Expiry: ...


def recent_time(clock: Clock) -> float:
    """Return the Unix time. A server is asked for it every few seconds at most."""
    return clock.recent() if isinstance(clock, ServerClock) else clock.wall()


def dated(record: Encoded, clock: Clock) -> Encoded:
    """Start the time to live of a record. One that another pool has stored keeps its deadline."""
    if deadline_of(record) != MAX_TIME:
        return record
    return with_deadline(record, recent_time(clock) + (retention_of(record).ttl or 0.0))


class Expiry:
    """The expiring entries of one pool."""

    def __init__(self, pool: ExpiringStore, *, in_memory: bool) -> None:
        self._needs_notice = not in_memory
        self.in_background = True
        """Whether a thread reclaims expired entries. Otherwise only `Pool.remove_expired` does."""
        self._backend = pool.backend
        self.whole: Expiry | None = None
        """In the pool of an application: that of the whole pool, whose scans cover all applications."""
        self.in_use = False
        """Whether this process has written an expiring record to the pool."""
        self._pool: ExpiringStore = weakref.proxy(pool)
        self.leave_to_parent()
        forks.connected.add(self)

    def leave_to_parent(self) -> None:
        """Start with nothing to do. A forked child has neither the thread nor the duties of its parent."""
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        self._queue: list[tuple[float, str]] = []
        self._scheduled: dict[str, float] = {}
        self._scan_at = math.inf
        self._check_at = math.inf
        self._last_scan = -math.inf
        self._no_scan_before = -math.inf
        self._pace = Pace()

    # -- the time --

    @property
    def clock(self) -> Clock:
        return self._backend.clock

    def now(self) -> float:
        return recent_time(self.clock)

    def read_clock(self) -> float:
        """Return the pool's time, which is never before one that any process has read earlier."""
        return self.clock.read() if isinstance(self.clock, ServerClock) else self.clock.wall()

    # -- reading and writing --

    def hide(self, keys: Sequence[str], records: list[Encoded | None]) -> list[Encoded | None]:
        """Return the records, with None in place of those that have expired."""
        for record in records:
            if record is not None and record.head[:1] == EXPIRING:
                break
        else:
            return records
        pairs = list(zip(keys, records, strict=True))
        expired = self.expired((key, deadline_of(record)) for key, record in pairs if record)
        return [None if key in expired else record for key, record in pairs]

    def expired(self, expiries: Iterable[tuple[str, float | None]]) -> set[str]:
        """Return the keys whose deadline has passed and that no manifest names, and schedule their removal."""
        expiring = [(key, deadline) for key, deadline in expiries if deadline]
        if not expiring:
            return set()
        now = self.now()
        expired = self._unpinned([key for key, deadline in expiring if deadline <= now])
        for key in expired:
            self._schedule(key, now)
        return set(expired)

    def find(self, keys: Sequence[str]) -> list[bool]:
        """Return for each key whether it has a record that has not expired."""
        if not (self.in_use or self._backend.peeks_cheaply):
            if not self._needs_notice or not keys:
                return self._backend.find(keys)
            *here, may_expire = self._backend.find([*keys, NOTICE_KEY])
            if not may_expire:
                return here
        live = set(self.live(keys))
        return [key in live for key in keys]

    def live(self, keys: Sequence[str]) -> list[str]:
        """Return those keys that have a record which has not expired."""
        expiries = dict(deadlines(self._backend, keys))
        expired = self.expired(expiries.items())
        return [key for key in expiries if key not in expired]

    def live_matching(self, prefix: str) -> list[tuple[str, EntrySummary]]:
        """Return the rows of a listing, without the expired entries."""
        rows = matching(self._backend, prefix)
        expired = self.expired((key, summary.expires) for key, summary in rows)
        return [row for row in rows if row[0] not in expired]

    def _unpinned(self, keys: list[str]) -> list[str]:
        keys = [key for key in keys if not split_reference(key)[1].startswith(COPY)]
        pins = {pin: key for key in keys if (pin := pin_key(key))}
        pinned = set(compress(pins.values(), self._backend.find(list(pins)))) if pins else ()
        return [key for key in keys if key not in pinned]

    def before_write(self, items: Items) -> Items:
        """Return the records as they are to be stored, and store the notice if any of them expire."""
        if not any(record.head[:1] == EXPIRING for _, record in items):
            return items
        self.in_use = True
        if self._needs_notice:
            self._renew_notice()
        return [(key, dated(record, self.clock)) for key, record in items]

    def after_write(self, items: Items) -> None:
        for key, record in items if self.in_use else ():
            if deadline := deadline_of(record):
                self._schedule(key, deadline)

    def _renew_notice(self, at_least_until: float = 0.0) -> None:
        now = self.now()
        valid_until = self._notice()
        if (
            valid_until is None
            or abs(valid_until - now) > 2 * SCAN_INTERVAL
            or valid_until <= max(now, at_least_until)
        ):
            self._pool.put(NOTICE_KEY, Encoded(msgpack.packb(["constant", None, 0, now + SCAN_INTERVAL])))
            if valid_until is not None:
                self._schedule_scan(now)
            if self.whole is not None:  # a node looks only at that notice
                self.whole._renew_notice(at_least_until=now + SCAN_INTERVAL)

    def _notice(self) -> float | None:
        """Return the time in the notice, or None if there is none. A damaged notice counts as a very old one."""
        try:
            record = self._backend.read([NOTICE_KEY])[0]
            valid_until = None if record is None else float(msgpack.unpackb(record.head)[3])
        except Corrupt, ValueError, TypeError, LookupError, msgpack.UnpackException:
            return 0.0
        return valid_until if valid_until is None or math.isfinite(valid_until) else 0.0

    # -- reclaiming --

    def scan(self) -> int:
        """Remove all expired records, schedule the other expiring ones, and return how many were removed."""
        began = self.now()
        removed = 0
        for key, deadline in deadlines(self._backend, self._backend.keys()):
            if deadline and deadline > began:
                self._schedule(key, deadline)
            elif deadline:
                with contextlib.suppress(Corrupt):  # its deadline cannot be trusted
                    removed += self._reclaim(key)
        self._last_scan = began
        return removed

    def _reclaim(self, key: str) -> bool:
        """Remove the record if it has expired, and return whether it did."""
        application, own_key = split_application_entry(key)
        if self.whole is None and is_application_name(
            application
        ):  # only its pool knows what a manifest keeps
            return self._pool.application(application).expiry._reclaim(own_key)
        if split_reference(key)[1].startswith(COPY):
            return False
        record = self._backend.read([key])[0]
        if record is None or not (deadline := deadline_of(record)):
            return False
        # The clock is read before the pin, and a manifest writes its pin before it reads the clock.
        now = self.read_clock()
        if deadline > now or not self._unpinned([key]):
            self._schedule(key, max(deadline, now + _MIN_RETRY) if deadline > now else now + SCAN_INTERVAL)
            return False
        if removed := self._backend.swap(key, record, None):
            VariableIndex(self._pool).discard([key])
        return removed

    # -- the thread --

    def supervise(self) -> None:
        """Reclaim the expired entries of all processes, now and until the pool is closed. A node does this."""
        if self._needs_notice:
            with self._lock:
                self._check_at = self.clock.wall()
                self._wake()

    def close(self) -> None:
        """Wait for the thread, which ends as soon as it sees that the pool is closed."""
        with self._lock:
            thread = self._thread
            self._changed.notify()
        if thread is not None and thread is not threading.current_thread():
            thread.join(_MAX_SLEEP)

    def _schedule(self, key: str, at: float) -> None:
        with self._lock:
            if self._scheduled.get(key, math.inf) <= at:
                return  # a later deadline is found then
            if len(self._queue) >= MAX_SCHEDULED or len(key) > _MAX_SCHEDULED_KEY:
                self._schedule_scan(at)
                return
            self._scheduled[key] = at
            heapq.heappush(self._queue, (at, key))
            if self._queue[0] == (at, key):
                self._wake()

    def _schedule_scan(self, at: float) -> None:
        with self._lock:
            if at < self._scan_at:
                self._scan_at = at
                self._wake()

    def _wake(self) -> None:
        self._changed.notify()
        if self._thread is None and self.in_background:
            self._changed = self.clock.condition(self._lock)  # the backend may have got another clock
            with contextlib.suppress(RuntimeError):  # Python is exiting; a later scan does the work
                self._thread = self.clock.start(self._run, "laila-expiry")

    def _run(self) -> None:
        failing = False
        with contextlib.suppress(ReferenceError):  # the pool was dropped without being closed
            while self._await_work():
                try:
                    self._work()
                    failing = False
                except LailaError as error:
                    self._schedule_scan(self.clock.wall() + SCAN_INTERVAL)
                    if not failing and not self._pool.closed:
                        _warn(self._pool.place, error)
                    failing = True

    def _await_work(self) -> bool:
        """Wait until something is due. Return False if nothing ever will be."""
        with (lock := self._lock):
            # Under gevent the thread is a greenlet, which a forked child inherits.
            while lock is self._lock:
                first = self._queue[0][0] if self._queue else math.inf
                due = min(first, self._check_at, max(self._scan_at, self._no_scan_before))
                if due == math.inf or self._pool.closed:
                    self._thread = None
                    return False
                if (left := due - self.clock.wall()) <= 0:
                    return True
                self._changed.wait(min(left, _MAX_SLEEP))
        return False

    def _work(self) -> None:
        now = self.clock.wall()
        if self._check_at <= now:
            self._check_notice(now)
        elif max(self._scan_at, self._no_scan_before) <= now:
            self._scan_at = math.inf
            began = self.clock.now()
            self.scan()
            self._no_scan_before = self.clock.wall() + self._pace.pause(self.clock.now() - began)
        elif (key := self._next_key()) is not None:
            self._reclaim(key)

    def _check_notice(self, now: float) -> None:
        self._check_at = now + SCAN_INTERVAL
        try:
            valid_until = self._notice()
        except LailaError:  # a node starts even while its server, or a quorum of its replicas, is away
            self._check_at = now + _MAX_SLEEP
        else:
            if valid_until is not None and valid_until > self._last_scan:
                self._schedule_scan(now)

    def _next_key(self) -> str | None:
        with self._lock:
            if not self._queue:
                return None
            at, key = heapq.heappop(self._queue)
            if self._scheduled.get(key) != at:  # it was scheduled again for an earlier time
                return None
            del self._scheduled[key]
            return key


class ExpiryByBackend(Expiry):
    """A transactional backend expires its records itself. Whatever it has is live, by the clock of any process."""

    def expired(self, expiries: Iterable[tuple[str, float | None]]) -> set[str]:
        return set()

    def find(self, keys: Sequence[str]) -> list[bool]:
        return self._backend.find(keys)

    def live_matching(self, prefix: str) -> list[tuple[str, EntrySummary]]:
        assert isinstance(self._backend, Transactional)
        return self._backend.matching(prefix)

    def read_clock(self) -> float:
        return -math.inf

    def before_write(self, items: Items) -> Items:
        return items  # the backend dates them, once for all attempts of a transaction

    def scan(self) -> int:
        return 0

    def supervise(self) -> None:
        """Do nothing, because the backend reclaims expired records itself."""


def _warn(place: str, error: LailaError) -> None:
    import logging  # imported only after a failure

    logging.getLogger("laila").warning("laila: expired entries still take up space in %s: %s", place, error)
