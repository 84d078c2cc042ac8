"""Locks in a `Table`: on laila's nodes, in S3, and for the writers of an artifact in any pool.

The queue of a lock is a row (coordination/lock_queue.py). Through nodes, a node makes the calls on it and holds back
the answer to a waiter (coordination/lock_queues.py), so a hand-over takes two requests, however many processes wait.
This module is the client. With a `ttl` of 10 s, and a node that is paused just before a renewal:

    0.0 s   "acquire" is sent to node1, and granted; the lease is valid until 9.0 s
    3.3 s   "renew" is sent to node1, which does not answer
    4.3 s   the same call is also sent to node2, which answers; the lease is valid until 12.3 s
    later   "release" goes to node2, and leaves a tombstone, because node1 may yet make its call

A waiter renews its lease by sending "acquire" again each time that the answer has been held back for a third of `ttl`.

Limits: locks are as durable as the table, so a PostgreSQL failover to an asynchronous standby may lose a hold, whose
holder learns that at its next renewal. A jump of the table's clock can end a lease early if the node that sees it has
seen no renewal of that lease.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import ClassVar, Literal, cast

from msgspec.structs import replace

from laila.connection.embedded.address import EmbeddedAddress, is_embedded
from laila.connection.embedded.clock import clock_in
from laila.connection.embedded.directory import StoreDirectory
from laila.connection.opening import open_table
from laila.coordination.lock_queue import (
    MAX_CALLS,
    NAMED_LOCKS,
    REVOCATION_GRACE,
    HeldBackAnswers,
    LockAnswers,
    LockCall,
    LockRequest,
    Requester,
    Submission,
)
from laila.coordination.lock_queues import MAX_WAIT
from laila.coordination.table import Table
from laila.errors import (
    BadConfig,
    Closed,
    DeadlineExceeded,
    LailaError,
    LockLost,
    LockRefused,
    LockUnavailable,
)
from laila.locks.addresses import is_advisory
from laila.locks.base import GRACE_FRACTION, Deadline, Holder, Lock, LockService
from laila.locks.callers import holder_record, printable_line
from laila.locks.leases import LEASED, RENEWALS_PER_LEASE, VALID_FRACTION, LeasedHold, LeasedRequests
from laila.locks.lock_server import ServerSettings
from laila.pools.backend import is_transient
from laila.pools.base import Pool
from laila.pools.schemes import server_kind
from laila.system.call_log import run_logged
from laila.system.files.reserve import is_full
from laila.system.runtime import call_trace, deadlines
from laila.system.runtime.backoff import doubling
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.interrupts import raise_if_interrupt
from laila.system.runtime.reentry import request_context
from laila.trust.keyring import Secret, cluster_keyring

MAX_PATIENCE = 1.0
"""Seconds after which a call is also sent to the next node. A short `ttl` shortens them to a tenth of itself."""
FAILOVER_TIME = 3.0
"""Seconds that a renewal may take while nodes replace one that is paused, and elect a leader."""
_FIRST_PAUSE = 0.005
_MAX_PAUSE = 0.25
_MIN_REQUEST_TIMEOUT = 2.0

Answers = list[LockRequest | None]


class _GivenUpError(Exception):
    """The waiter was cancelled, or its service was closed."""


class TableHold(LeasedHold):
    """A request in the queue of a lock.

    Attributes:
        took_over: Whether the exclusive holder before this one never released the lock, and so may still be running.
    """

    service: TableService

    def __init__(self, service: TableService, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(service, lock, shared, purpose)
        node, host, pid, _, note = holder_record(service.node, 0.0, purpose)
        requester = Requester(node, printable_line(host), pid, note)
        self.call = LockCall("renew", service.key_of(lock), os.urandom(12), service.ttl, shared, requester)
        self.took_over = False
        self._is_granted = False

    @property
    def needs_renewal(self) -> bool:
        """Whether the lock was granted, and its holder has not been told that it is lost."""
        return self._is_granted and not self._loss

    @property
    def time_left(self) -> float:
        """The seconds until the caller's timeout. A single attempt has none, and may take the service's."""
        return self.deadline.remaining(math.inf) if self.deadline.timeout else math.inf

    @property
    def has_given_up(self) -> bool:
        return self.deadline.cancelled or self.service.closed

    def try_acquire(self, queue: bool) -> int | None:
        renewal_interval = self.call.ttl / RENEWALS_PER_LEASE
        clock = self.service.clock
        sent = clock.boot()
        request = self._ask_for_lock(queue, self.deadline.remaining(min(renewal_interval, MAX_WAIT)))
        if request is not None and request.token is not None and clock.boot() - sent > renewal_interval:
            sent = clock.boot()  # the answer was slow, so the lease has too little left
            request = self._ask_for_lock(queue, 0.0)
        if request is None or request.token is None:
            return None
        self.lease.renewed(sent)
        if self.lease.remaining <= 0:
            return None
        self.token = request.token
        self.since = request.since
        self.took_over = request.took_over
        self._is_granted = True
        return request.token

    def wait_for_turn(self, deadline: Deadline) -> None:
        """Do nothing, because `try_acquire` has waited."""

    def query_loss(self, timeout: float) -> str:
        (request,) = self.service.ask([replace(self.call, action="inspect")], timeout)
        return self.loss_in(request)

    def _remaining(self) -> float:
        # The nodes end the locks of a revoked credential, however long their leases are.
        if revocation := self.service.table.revocation():
            self.lease.invalidate(revocation)
        return super()._remaining()

    def _check_loss(self) -> str:
        return super()._check_loss() if self._remaining() > 0 else self.lease.loss

    def remove(self, timeout: float) -> None:
        action: Literal["release", "withdraw"] = "release" if self._is_granted else "withdraw"
        ask = partial(self.service.ask, [replace(self.call, action=action, in_doubt=self.in_doubt)], timeout)
        run_logged(self.service.table.call_log, "unlock", self.name, ask)

    def loss_in(self, request: LockRequest | None) -> str:
        """Return why the lock is no longer held, given the table's answer about this request; "" while it is."""
        if request is None or request.token != self.token:
            return self.lease.loss or "its lease has ended at the server"
        return ""

    def confirm(self) -> None:
        """Raise LockLost unless the table says that nobody else has had the lock since this hold began.

        Unlike `check`, it outlasts an outage as the table's other calls do, and does not mind a lapse of the lease.
        """
        if not (loss := self._loss or ("it was released" if self._released.locked() else "")):
            (request,) = self.service.ask_persistently([replace(self.call, action="inspect")])
            loss = self.loss_in(request)
        if loss:
            self.service.require_open()
            raise LockLost(
                f"lock {self.name!r} has passed to another process, because this one was paused, cut off or forked; "
                "load the artifact again and redo the work"
            )

    def _ask_for_lock(self, queue: bool, wait: float) -> LockRequest | None:
        call = replace(self.call, action="acquire" if queue else "try", wait=wait)
        try:
            (request,) = self.service.ask_for_caller([call], self)
        except _GivenUpError:
            return None
        self.queued = request is not None
        return request


class TableService(LockService):
    """Locks in a table, whose rows are in `space`. `connect` opens one for `laila://` and `s3://`."""

    kind = "table"
    capabilities = LEASED
    poll_interval: ClassVar[float] = 1.0

    def __init__(
        self,
        table: Table,
        settings: ServerSettings,
        node: str = "",
        space: str = NAMED_LOCKS,
        clock: Clock = SYSTEM,
    ) -> None:
        super().__init__(node, clock)
        self.table = table
        self._call_log = table.call_log
        self._where = table.location
        self.settings = settings
        self._space = space
        self._after_fork()

    def _after_fork(self) -> None:
        self.leases = LeasedRequests(self, self._max_renewal_interval)

    def _max_renewal_interval(self) -> float:
        """A renewal moves a hold to the program's new credential, before the revocation of the old one ends it."""
        return REVOCATION_GRACE / RENEWALS_PER_LEASE if self.table.is_revocable() else math.inf

    @property
    def ttl(self) -> float:
        return self.settings.ttl

    def key_of(self, lock: Lock) -> str:
        return f"{self._space}/{self.settings.prefix}{lock.name}"

    def renew(self, requests: list[TableHold], timeout: float) -> None:
        holds = [request for request in requests if request.needs_renewal]
        for start in range(0, len(holds), MAX_CALLS):
            batch = holds[start : start + MAX_CALLS]
            sent = self.clock.boot()
            for hold, request in zip(batch, self.ask([hold.call for hold in batch], timeout), strict=True):
                if loss := hold.loss_in(request):
                    hold.lease.invalidate(loss)
                else:
                    hold.lease.renewed(sent)

    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> LeasedHold | None:
        return self.leases.acquire(TableHold(self, lock, shared, purpose), deadline)

    def _inspect(self, lock: Lock) -> tuple[Holder | None, str]:
        ask = partial(self.ask_for_caller, [LockCall("inspect", self.key_of(lock))])
        (first,) = run_logged(self._call_log, "holder", lock.name, ask)
        if first is None or first.token is None:
            return None, ""
        node, host, pid, purpose = first.requester
        holder = Holder(
            printable_line(node), printable_line(host), pid, first.since, printable_line(purpose), first.token
        )
        if first.shared:
            return None, f"{holder}, shared"
        return holder, ""

    def _revocation(self) -> str:
        return self.table.revocation()

    def _disconnect(self) -> None:
        self.leases.close()
        self.table.close()

    # -- calls --

    def ask(self, calls: Sequence[LockCall], timeout: float, waiter: TableHold | None = None) -> Answers:
        """Return the answers to calls within `timeout` seconds. Raises LockUnavailable.

        `waiter` is the request that asks for the lock. It may give up, and is `in_doubt` if a call goes unanswered.
        """
        deadline = self.clock.boot() + timeout
        pauses = doubling(_FIRST_PAUSE, _MAX_PAUSE)
        cause: LailaError | None = None
        while True:
            try:
                left = deadline - self.clock.boot()
                return deadlines.Deadline(left, 0.0).run(self._attempt, calls, deadline, waiter)
            except LailaError as error:
                raise_if_interrupt(error)
                if is_transient(error):
                    call_trace.fail(error)
                # An attempt that the deadline has cut short says less than the one before it.
                if cause is None or self.clock.boot() < deadline or not is_transient(error):
                    cause = error
                pause = next(pauses)
                if not is_transient(error) or self.clock.boot() + pause >= deadline:
                    raise self._lock_error(cause) from cause
            self.clock.sleep(pause)
            if waiter is not None and waiter.has_given_up:
                raise _GivenUpError
            calls = _without_waiting(calls)

    def ask_for_caller(self, calls: Sequence[LockCall], waiter: TableHold | None = None) -> Answers:
        """Return the answers to calls for which a caller of the lock waits. Raises LockUnavailable."""
        timeout = calls[0].wait + self.settings.timeout
        if self.max_outage and waiter is not None:
            timeout = min(timeout, waiter.time_left + deadlines.GRACE)
        return self.ask(calls, timeout, waiter)

    def ask_persistently(self, calls: Sequence[LockCall], waiter: TableHold | None = None) -> Answers:
        """Return the answers to calls, with the timeouts, retries and errors of the table's other calls."""

        def attempt() -> Answers:
            return self._attempt(
                calls, self.clock.boot() + calls[0].wait + deadlines.within(math.inf), waiter
            )

        return self.table.persist(attempt)

    def _lock_error(self, error: LailaError) -> LailaError:
        if is_transient(error) or is_full(error):
            return LockUnavailable(f"{self.table.location} cannot lock now: {error}")
        return LockRefused(f"{self.table.location} cannot lock: {error}")

    def _attempt(self, calls: Sequence[LockCall], deadline: float, waiter: TableHold | None) -> Answers:
        """Return the first answers. While there are none, the calls are also sent to further nodes.

        The earlier nodes may still answer, so a short patience fails no call when all nodes are merely slow.
        """
        outcomes: SimpleQueue[LockAnswers | Exception] = self.clock.queue()
        began = self.clock.boot()
        submissions: list[Submission] = []
        patience = min(self.ttl / 10, MAX_PATIENCE)
        overdue_at = began + calls[0].wait + patience
        failures = 0
        was_in_doubt = waiter is not None and waiter.in_doubt
        try:
            if waiter is not None:
                waiter.in_doubt = True
            call_trace.begin_request()
            submissions.append(self.table.submit_lock_calls(calls, outcomes.put))
            while (now := self.clock.boot()) < deadline:
                try:
                    outcome = outcomes.get(
                        timeout=max(0.0, min(overdue_at, deadline, now + self.poll_interval) - now)
                    )
                except Empty:
                    if waiter is not None and waiter.has_given_up:
                        call_trace.blame_holder()
                        raise _GivenUpError from None
                    if self.clock.boot() >= overdue_at:
                        overdue_at = self.clock.boot() + patience * len(submissions)
                        if request_context().run(submissions[-1].reroute):
                            call_trace.fail()
                            call_trace.begin_request()
                            with contextlib.suppress(LailaError):  # the earlier ones may yet be answered
                                submissions.append(
                                    self.table.submit_lock_calls(_without_waiting(calls), outcomes.put)
                                )
                    continue
                if isinstance(outcome, LockAnswers):
                    if waiter is not None and len(submissions) == 1:
                        waiter.in_doubt = was_in_doubt
                    if isinstance(outcome, HeldBackAnswers):
                        call_trace.blame_holder()
                    call_trace.end_request()
                    return outcome.requests
                failures += 1
                if failures == len(submissions):
                    raise outcome
            request_context().run(submissions[-1].reroute)
            raise DeadlineExceeded(f"there was no answer within {deadline - began:.3g} s")
        finally:
            for submission in submissions:
                request_context().run(submission.cancel)


class StoreTableService(TableService):
    """The locks that a store takes in its own table. A wait outlasts an outage, and the table stays the store's."""

    ask_for_caller = TableService.ask_persistently
    _verb = "edit"  # unlike the wait for a named lock, that for another writer makes a call slow

    def hold(
        self, name: str, timeout: float | None, purpose: str, *, shared: bool = False
    ) -> contextlib.AbstractContextManager[TableHold]:
        """Hold the lock of an artifact in a `with` block. That raises like `Lock.acquire`, and the table's errors."""
        holding = self.lock(name).hold(timeout, shared=shared, purpose=purpose)
        return cast("contextlib.AbstractContextManager[TableHold]", holding)

    def require_open(self) -> None:
        if self.closed:
            raise Closed(f"the store in {self.table.location} was closed; open it again")

    def _disconnect(self) -> None:
        self.leases.close()


def connect_table(
    url: str,
    *,
    node: str = "",
    secret: Secret | None = None,
    clock: Clock = SYSTEM,
    beside: Pool | None = None,
    **options: float | str | None,
) -> TableService:
    """Return the lock service in an embedded store, or on nodes or in a pool's server without contacting it.

    The arguments are `connect`'s, and `beside` is `open_table`'s.
    """
    if is_embedded(url):
        embedded = EmbeddedAddress.parse(url)
        settings = ServerSettings.parse(f"?{embedded.query}", options)[0]
        store_clock = clock_in(StoreDirectory(embedded.root).clock)
        return TableService(open_table(embedded.place), settings, node, clock=store_clock)
    settings, address = ServerSettings.parse(url, options)
    if server_kind(address) == "postgres" and is_advisory(address):
        raise BadConfig("a connection has no advisory locks; open them with laila.locks.connect")
    if not address.startswith("laila://"):
        # A request that is stuck holds up the renewals of its lock, so it must end well within a lease.
        timeout = min(settings.timeout, max(settings.ttl / RENEWALS_PER_LEASE, _MIN_REQUEST_TIMEOUT))
        address += f"{'&' if '?' in address else '?'}timeout={timeout:g}"
    elif "?" in address:
        unknown = address.partition("?")[2].partition("=")[0]
        raise BadConfig(f"locks on nodes have no option {unknown!r}; the options are ttl, timeout and prefix")
    table = open_table(
        address, cluster_keyring(secret), lazily=True, create=False, clock=clock, beside=beside
    )
    return TableService(table, settings, node, clock=clock)


def min_ttl(grace: float | None) -> float:
    """Return the shortest `ttl` with which a holder need not stop when one node fails. None is the default grace."""
    spare = VALID_FRACTION - 1 / RENEWALS_PER_LEASE
    if grace is None:
        return FAILOVER_TIME / (spare - GRACE_FRACTION)
    return (FAILOVER_TIME + grace) / spare


def _without_waiting(calls: Sequence[LockCall]) -> list[LockCall]:
    return [replace(call, wait=0.0) for call in calls]
