"""Makes the calls on the locks of one table, and tells each waiter when it has been granted its lock.

A node has one `LockQueues` for all clients of a pool, and a process that opens a table itself has its own. Suppose that
eight clients of one node compete for a lock:

1. Their calls wait in one list. A worker applies all that have arrived to its copy of the queue (lock_queue.py), and
   writes the row once, on the condition that it still has the version of that copy. So they never conflict with each
   other, and no call needs a read.
2. The write of a release also grants the lock to the next request, whose long poll is answered at once. The six others
   hear nothing.
3. If a client of another node changes the row, the next write fails and is made again after a read. While clients wait,
   one thread waits for such a change, or for the holder's lease to expire.

A lease ends by the table's clock, so that a new process can tell at once that a holder is dead. That clock may jump.
Whoever has seen a renewal therefore also counts by its own monotonic clock, and ends a lease neither much earlier nor
later than that.

Programs that use a server directly each write the row themselves, so a crowd of waiters could make the holder's renewal
lose every race. Therefore, while a holder stays long enough to renew, only the first few waiters keep their places. The
others just read, and join in their order of arrival when their turn is near and no renewal is due.
"""

from __future__ import annotations

import contextlib
import math
import threading
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol

import msgspec

from laila.coordination.lock_queue import (
    MAX_REQUESTS,
    NAMED_LOCKS,
    WANTED_EXCLUSIVELY,
    HeldBackAnswers,
    LockAnswers,
    LockCall,
    LockQueue,
    LockRequest,
    Reply,
    Requester,
    Submission,
)
from laila.coordination.lock_rows import (
    IDLE_AFTER,
    Rows,
    decode_queue,
    encode_queue,
    space_of,
    sweep,
    token_floor,
)
from laila.errors import Busy, LailaError
from laila.system.runtime import forks
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.jitter import jitter
from laila.system.runtime.timers import Timers, call_later

MAX_WAIT = 15.0
"""The longest time for which an answer is held back, in seconds."""
CLOCK_AGE = 10.0
"""Seconds for which a reading of the table's clock is carried forward."""
UNKNOWN_HOLDER_TTL = 10.0
"""The least time for which a lock with a damaged row is granted to nobody, in seconds."""
MAX_DIRECT_WAITERS = 2
"""The waiters that keep their places behind a long hold, if each writes to a server itself."""
_LONG_HOLD = 0.25
"""The fraction of its `ttl` after which a hold counts as long. Its first renewal is due soon after."""
_SLOW_POLL = 0.5
"""Seconds between two reads of the first waiter behind a long hold, on a server without notifications."""
SWEEP_INTERVAL = 2 * IDLE_AFTER
_EARLY_SWEEP_CHANCE = 1 / 32
"""How often a process sweeps at once. Where all of them end within a minute, no other sweep would happen."""
_POLLS_PER_LEASE = 3
_MAX_WORKERS = 16
_MAX_FOLLOWERS = 512
"""The waiters for further locks learn of a release at another node only when they renew their leases."""
_MAX_PENDING = 10_000
_MAX_IDLE_LOCKS = 1024
_MAX_CONFLICTS = 200
_LINGER = 1.0
"""Seconds for which a worker waits for further calls."""
_PAUSE = 0.1
_MIN_HOLD = 0.001
"""Seconds for which an answer is held back at least. The rest of a period can be lost in rounding."""
_SLOW_READING = 0.25


class _QueueStorage(Rows, Protocol):
    """What is needed of the `DirectTable` that owns the queues."""

    location: str

    def info(self) -> Any: ...

    def stored_info(self) -> Any: ...

    def time_bounds(self) -> tuple[float, float]: ...

    def wait(self, key: str, version: str | None, timeout: float) -> bool: ...


class _Submission:
    def __init__(self, count: int, reply: Reply) -> None:
        self.ended = False
        self.is_held_back = False
        self.on_end: list[Callable[[], object]] = []
        self._reply = reply
        self._answers: dict[int, LockRequest | None] = {}
        self._count = count
        self._ending = threading.Lock()

    def answer(self, position: int, request: LockRequest | None) -> None:
        self._answers[position] = request
        if len(self._answers) == self._count:
            kind = HeldBackAnswers if self.is_held_back else LockAnswers
            self.end(kind([self._answers[n] for n in range(self._count)]))

    def end(self, outcome: LockAnswers | Exception | None) -> None:
        if self._ending.acquire(blocking=False):
            self.ended = True
            if outcome is not None:
                self._reply(outcome)
            for action in self.on_end:
                action()

    def cancel(self) -> None:
        self.end(None)

    def reroute(self) -> bool:
        return False


@dataclass(frozen=True, slots=True, eq=False)
class _Pending:
    call: LockCall
    submission: _Submission
    position: int


class _Sighting(NamedTuple):
    """The local times between which the lease with the deadline `expires` must end, whatever the table's clock says."""

    expires: float
    earliest: float
    latest: float


class _Moment(NamedTuple):
    """A local time, and the bounds of the table's Unix time at it."""

    local: float
    earliest: float
    latest: float

    def after(self, seconds: float) -> _Moment:
        return _Moment(self.local + seconds, self.earliest + seconds, self.latest + seconds)


@dataclass(slots=True, eq=False)
class _Lock:
    """What is known of one row. A new one is taken for absent, which its first write either confirms or refutes."""

    key: str
    version: str | None = None
    queue: LockQueue = field(default_factory=LockQueue)
    known_at: float = -math.inf
    """A local time at which no later version existed yet."""
    sightings: dict[bytes, _Sighting] = field(default_factory=dict)
    own_ids: set[bytes] = field(default_factory=set)
    """The requests in the queue whose calls come through here."""
    arrivals: dict[bytes, float] = field(default_factory=dict)
    """The Unix time of the first call of each direct waiter here, which may lose its place in the queue."""
    pending: list[_Pending] = field(default_factory=list)
    waiters: set[_Pending] = field(default_factory=set)
    is_scheduled: bool = False
    is_followed: bool = False

    def adopt(
        self, version: str | None, queue: LockQueue, *, written_after: float, asked_at: float, now: float
    ) -> None:
        """Take a version as the current one. Its new leases have begun between `written_after` and `now`."""
        sightings = {}
        for request in queue.requests:
            sighting = self.sightings.get(request.id)
            if sighting is None or sighting.expires != request.expires:
                sighting = _Sighting(request.expires, written_after + request.ttl, now + request.ttl)
            sightings[request.id] = sighting
        self.sightings = sightings
        self.own_ids = self.own_ids.intersection(sightings)
        self.queue = queue
        self.version = version
        self.known_at = asked_at

    def time_left(self, now: _Moment, request: LockRequest) -> float:
        """Return the seconds until a request's lease expires."""
        sighting = self.sightings.get(request.id)
        if sighting is None or sighting.expires != request.expires:  # it is being written
            return request.ttl
        by_table = request.expires - now.earliest
        return min(max(by_table, sighting.earliest - now.local), sighting.latest - now.local)

    def has_expired(self, now: _Moment, request: LockRequest) -> bool:
        return self.time_left(now, request) <= 0

    def waiters_ahead(self, now: _Moment, id: bytes) -> int:
        """Return how many live waiters are ahead of a request, or would be if it joined."""
        requests = self.queue.requests
        own = self.queue.find(id)
        position = self.queue.position_for(self.arrivals.get(id)) if own is None else requests.index(own)
        return sum(1 for one in requests[:position] if one.token is None and not self.has_expired(now, one))

    def long_holder(self, now: _Moment) -> LockRequest | None:
        """Return a live holder that has had the lock for so long that it needs renewals."""
        for request in self.queue.requests:
            if request.token is None:
                break
            if now.latest - request.since > request.ttl * _LONG_HOLD and not self.has_expired(now, request):
                return request
        return None


class LockQueues:
    """The locks in a table. Thread-safe. Its threads run only while there are calls.

    Attributes:
        is_direct: Whether each waiter is a program of its own, which writes to a server. A node resets it.
        is_polled: Whether that server has no notifications.
    """

    def __init__(
        self, table: _QueueStorage, clock: Clock = SYSTEM, *, is_direct: bool = False, is_polled: bool = False
    ) -> None:
        self.is_direct = is_direct
        self.is_polled = is_polled
        self._has_id = False
        self._table = table
        self._clock = clock
        self._timers = Timers(clock, "laila-lock-timers")
        self.leave_to_parent()
        forks.connected.add(self)

    def leave_to_parent(self) -> None:
        """Start without calls and without threads, as a forked child must."""
        self._changed = self._clock.condition()
        self._locks = OrderedDict[str, _Lock]()
        self._scheduled = deque[_Lock]()
        self._pending = 0
        self._workers = 0
        self._idle_workers = 0
        self._followers = 0
        self._reading = _Moment(-math.inf, 0.0, 0.0)
        self._reading_ends = -math.inf
        self._floors: dict[str, int] = {}
        """The `token_floor` of each space. It is no older than the reading of the clock."""
        self._is_sweep_planned: dict[str, bool] = {}
        """For each space in which a row was created here."""

    def submit(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        """Make one or more calls, without blocking. `reply` gets all answers, or the first error. Raises Busy."""
        submission = _Submission(len(calls), reply)
        with self._changed:
            if self._pending >= _MAX_PENDING:
                raise Busy(f"too many calls are waiting for the locks in {self._table.location}; try again")
            if not self._workers:
                self._start_worker()
            for position, call in enumerate(calls):
                lock = self._lock(call.key)
                lock.pending.append(_Pending(call, submission, position))
                self._pending += 1
                self._schedule(lock)
        return submission

    # -- scheduling; the caller holds the condition --

    def _lock(self, key: str) -> _Lock:
        if (lock := self._locks.get(key)) is not None:
            self._locks.move_to_end(key)
            return lock
        if len(self._locks) >= _MAX_IDLE_LOCKS:
            idle = (
                old
                for old in self._locks.values()
                if not (old.is_scheduled or old.waiters or old.is_followed)
            )
            if (oldest := next(idle, None)) is not None:
                del self._locks[oldest.key]
        return self._locks.setdefault(key, _Lock(key))

    def _schedule(self, lock: _Lock) -> None:
        if lock.is_scheduled:
            return
        lock.is_scheduled = True
        self._scheduled.append(lock)
        self._changed.notify()
        if len(self._scheduled) > self._idle_workers and self._workers < _MAX_WORKERS:
            with contextlib.suppress(Busy):  # one of the others will get to it
                self._start_worker()

    def _start_worker(self) -> None:
        self._start_thread(self._work)
        self._workers += 1
        self._idle_workers += 1

    # -- the workers --

    def _work(self) -> None:
        while True:
            with self._changed:
                has_work = self._changed.wait_for(lambda: self._scheduled, _LINGER)
                self._idle_workers -= 1
                if not has_work:
                    self._workers -= 1
                    return
                lock = self._scheduled.popleft()
                batch, lock.pending = lock.pending, []
                self._pending -= len(batch)
            try:
                self._serve(lock, batch)
            except Exception as error:  # the callers get the error
                for pending in batch:
                    pending.submission.end(error)
            with self._changed:
                self._idle_workers += 1
                lock.is_scheduled = False
                if lock.pending:
                    self._schedule(lock)

    def _serve(self, lock: _Lock, batch: list[_Pending]) -> None:
        # During an outage, callers give up and ask again. Only their releases are worth making late.
        calls = [
            pending.call
            for pending in batch
            if not pending.submission.ended or pending.call.action in ("release", "withdraw")
        ]
        if not calls:
            return
        now = self._update(lock, calls)
        requests = {request.id: request for request in lock.queue.requests}
        with self._changed:
            waiters = list(lock.waiters)
        for waiter in waiters:
            request = requests.get(waiter.call.id)
            if request is None or request.token is not None:
                waiter.submission.answer(waiter.position, request)
        for pending in batch:
            call = pending.call
            request = lock.queue.answer(call, partial(lock.has_expired, now))
            if self.is_direct and call.action == "acquire":
                lock.arrivals.setdefault(call.id, now.latest)
            else:
                lock.arrivals.pop(call.id, None)
            if call.action == "acquire" and request is None and len(requests) >= MAX_REQUESTS:
                pending.submission.end(Busy(f"{MAX_REQUESTS:,} requests are waiting for this lock already"))
            elif call.wait > 0 and self._must_stand_back(lock, call, now):
                self._answer_later(pending, request, lock.waiters_ahead(now, call.id))
            elif call.action == "acquire" and call.wait > 0 and request is not None and request.token is None:
                self._hold_back(lock, pending, request)
            else:
                pending.submission.answer(pending.position, request)

    def _update(self, lock: _Lock, calls: list[LockCall]) -> _Moment:
        """Apply calls to the row, and return when that was. Raises the errors of the table."""
        was_read = False
        for conflicts in range(_MAX_CONFLICTS):
            now = self._now()
            queue = self._applied(lock, calls, now)
            if queue == lock.queue:
                if was_read:  # otherwise nothing shows that the copy is current
                    return now
            elif self._write(lock, queue, now):
                lock.own_ids = lock.own_ids.union(call.id for call in calls)
                return now
            if conflicts >= 2:
                self._clock.sleep(
                    jitter.uniform(0, min((self._clock.boot() - now.local) * conflicts, _PAUSE))
                )
            self._read(lock)
            was_read = True
        raise Busy(f"others keep changing {lock.key} in {self._table.location}; try again")

    def _applied(self, lock: _Lock, calls: list[LockCall], now: _Moment) -> LockQueue:
        """Return the queue after these calls."""
        queue = lock.queue.copy()
        is_named = lock.key.startswith(NAMED_LOCKS)
        if is_named and lock.version is None and any(call.action in ("acquire", "try") for call in calls):
            space = space_of(lock.key)
            if (floor := self._floors.get(space)) is None:
                floor = token_floor(self._table, space)
                self._floors[space] = floor
            queue.token = floor
        for call in calls:
            if not self._must_stand_back(lock, call, now):
                queue.apply(call, now.latest, partial(lock.has_expired, now), lock.arrivals.get(call.id))
        if queue.is_unused and (lock.version is None or not is_named):
            return LockQueue()
        return queue

    def _must_stand_back(self, lock: _Lock, call: LockCall, now: _Moment) -> bool:
        """Return whether a call would only join the queue or renew a place in it, and must not write for that."""
        if not self.is_direct or call.action != "acquire" or (holder := lock.long_holder(now)) is None:
            return False
        own = lock.queue.find(call.id)
        if own is not None and own.token is not None:
            return False
        if lock.waiters_ahead(now, call.id) >= MAX_DIRECT_WAITERS:
            return True
        is_renewal_due = holder.expires - now.latest < holder.ttl * (1 - 1 / _POLLS_PER_LEASE)
        return own is None and is_renewal_due and not holder.shared

    def _write(self, lock: _Lock, queue: LockQueue, now: _Moment) -> bool:
        if not self._has_id:  # this also refuses a table of an unknown format
            self._has_id = bool(self._table.info().id)
        version = None
        if queue == LockQueue() and lock.version is not None:
            if not self._table.delete(lock.key, lock.version):
                return False
        else:
            summary = b"" if all(request.shared for request in queue.requests) else WANTED_EXCLUSIVELY
            version = self._table.put(lock.key, lock.version, encode_queue(queue), summary)
            if version is None:
                return False
            if lock.key.startswith(NAMED_LOCKS):
                space = space_of(lock.key)
                if (
                    lock.version is None or space not in self._is_sweep_planned
                ):  # a restart has lost the timer
                    self._plan_sweep(space)
        lock.adopt(version, queue, written_after=now.local, asked_at=now.local, now=self._clock.boot())
        return True

    def _read(self, lock: _Lock) -> None:
        asked_at = self._clock.boot()
        (row,) = self._table.get([lock.key])
        try:
            queue = LockQueue() if row is None else decode_queue(row.value)
        except msgspec.DecodeError, UnicodeError:
            assert row is not None
            self._replace_damaged(lock, row.version)
            self._read(lock)
            return
        lock.adopt(
            row and row.version, queue, written_after=lock.known_at, asked_at=asked_at, now=self._clock.boot()
        )

    def _replace_damaged(self, lock: _Lock, version: str) -> None:
        """Give the lock to an unknown holder for one lease, by whose end the real one has learned of its loss."""
        ttl = max([UNKNOWN_HOLDER_TTL, *(request.ttl for request in lock.queue.requests)])
        unknown = LockRequest(b"?", False, ttl, self._now().latest + ttl, Requester(), lock.queue.token)
        data = encode_queue(LockQueue([unknown], lock.queue.token))
        if self._table.put(lock.key, version, data, WANTED_EXCLUSIVELY) is not None:
            return
        if self._table.delete(lock.key, version):  # some backends cannot replace a damaged record
            self._table.put(lock.key, None, data, WANTED_EXCLUSIVELY)

    def _now(self) -> _Moment:
        """Return the time. Raises the errors of the table, which is asked every few seconds."""
        if self._clock.boot() >= self._reading_ends:
            self._has_id = bool(self._table.stored_info().id)
            asked_at = self._clock.boot()
            earliest, latest = self._table.time_bounds()
            answered_at = self._clock.boot()
            duration = answered_at - asked_at
            self._floors = {}
            self._reading = _Moment(answered_at, earliest, latest + duration)
            self._reading_ends = answered_at + (CLOCK_AGE if duration < _SLOW_READING else duration)
        reading = self._reading
        return reading.after(self._clock.boot() - reading.local)

    # -- idle rows --

    def _plan_sweep(self, space: str) -> None:
        with self._changed:
            is_planned = self._is_sweep_planned.get(space)
            self._is_sweep_planned[space] = True
        if not is_planned:
            is_early = is_planned is None and self.is_direct and jitter.random() < _EARLY_SWEEP_CHANCE
            with contextlib.suppress(Busy):
                call_later(
                    0.0 if is_early else SWEEP_INTERVAL, partial(_start_sweep, weakref.ref(self), space)
                )

    def _sweep(self, space: str) -> None:
        def expire(key: str) -> None:
            self.submit([LockCall("renew", key)], lambda _: None)

        self._is_sweep_planned[space] = False
        with contextlib.suppress(LailaError):  # then the next new row plans another one
            if sweep(self._table, space, self._now().earliest, expire):
                self._plan_sweep(space)

    # -- waiting --

    def _answer_later(self, waiter: _Pending, request: LockRequest | None, ahead: int) -> None:
        """Answer a call that has stood back, when its caller should ask again."""
        waiter.submission.is_held_back = True
        seconds = waiter.call.wait
        if ahead < MAX_DIRECT_WAITERS:  # it waits only for a renewal
            seconds = min(seconds, _SLOW_POLL)
        answer = partial(waiter.submission.answer, waiter.position, request)
        waiter.submission.on_end.append(self._timers.call_later(seconds, answer))

    def _hold_back(self, lock: _Lock, waiter: _Pending, request: LockRequest) -> None:
        """Answer a call when its request is granted, or else in time for it to be renewed."""

        def leave() -> None:
            cancel_timer()
            with self._changed:
                lock.waiters.discard(waiter)

        waiter.submission.is_held_back = True
        # All waiters are answered at the same moments, so that their renewals share a write.
        period = min(max(waiter.call.ttl / _POLLS_PER_LEASE, _PAUSE), MAX_WAIT)
        seconds = min(waiter.call.wait, max(period - self._clock.now() % period, _MIN_HOLD))
        cancel_timer = self._timers.call_later(
            seconds, partial(waiter.submission.answer, waiter.position, request)
        )
        with self._changed:
            lock.waiters.add(waiter)
            if not lock.is_followed and self._followers < _MAX_FOLLOWERS:
                self._start_thread(partial(self._follow, lock))
                lock.is_followed = True
                self._followers += 1
        waiter.submission.on_end.append(leave)
        if waiter.submission.ended:
            leave()

    def _follow(self, lock: _Lock) -> None:
        """While a lock has waiters, have its row read after each change from elsewhere, and when a lease expires."""
        while True:
            holders = [request.id for request in lock.queue.requests if request.token is not None]
            if lock.own_ids.issuperset(holders):  # the release will come through here, and so may many more
                self._clock.sleep(_PAUSE)
            with self._changed:
                if not lock.waiters:
                    lock.is_followed = False
                    self._followers -= 1
                    return
            try:
                self._await_change(lock)
            except LailaError:  # the waiters get it when they renew their leases
                self._clock.sleep(_PAUSE * 5)

    def _await_change(self, lock: _Lock) -> None:
        version = lock.version
        now = self._now()
        time_left = min(map(partial(lock.time_left, now), lock.queue.requests), default=MAX_WAIT)
        if time_left > 0 and self.is_direct and self.is_polled and lock.long_holder(now) is not None:
            place = min(map(partial(lock.waiters_ahead, now), lock.own_ids), default=0)
            self._clock.sleep(min(time_left, _SLOW_POLL * (1 + place)))
        elif time_left > 0:
            has_changed = self._table.wait(lock.key, version, min(time_left, MAX_WAIT))
            if not has_changed or lock.version != version:  # then a worker has made or read that change
                return
        outcomes = self._clock.queue()
        # It renews nobody, but removes those that have expired.
        self.submit([LockCall("renew", lock.key)], outcomes.put)
        if isinstance(outcomes.get(), Exception):
            self._clock.sleep(_PAUSE * 5)

    def _start_thread(self, target: Callable[[], None]) -> None:
        try:
            self._clock.start(target, "laila-lock-queue")
        except RuntimeError as error:
            raise Busy(f"this process {error}; try again in a moment") from error


def _start_sweep(reference: weakref.ref[LockQueues], space: str) -> None:
    if (queues := reference()) is not None:
        with contextlib.suppress(Busy):
            queues._start_thread(partial(queues._sweep, space))
