"""A table that waits for a failover or a restart of its server, so that a worker loop needs no error handling for it.

A conditional write can be sent again after its answer was lost, because its first success has ended the version that it
requires. If it then fails, the row shows whose write has won.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from laila.codec import Buffer
from laila.connection.retries import MAX_OUTAGE, retry_pauses
from laila.coordination.lock_queue import LockCall, Reply, Submission
from laila.coordination.table import ListedRow, StoredRow, Table, TableInfo
from laila.errors import Closed, LailaError, OutcomeUnknown
from laila.pools.backend import MAYBE_CHANGED, is_transient, may_have_run
from laila.system.runtime import deadlines, interrupts
from laila.system.runtime.activity import stop_if_abandoned
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.forks import notice_fork

T = TypeVar("T")

_PAUSE_AFTER_WAIT = 0.25


class Overwritten(OutcomeUnknown):
    """A write got no answer, and the row is another writer's now. Only its content can tell which came first."""


class _Calls(threading.local):
    deferred: list[Callable[[], None]] | None = None
    """The actions that wait for the end of this thread's call; None outside of a call."""


_calls = _Calls()


def between_calls(action: Callable[[], None]) -> None:
    """Run an action that uses a table. In a signal handler, it waits for the end of the call that was interrupted.

    That call may hold locks of its connection, on which another call in the same thread would deadlock.
    """
    if _calls.deferred is None:
        action()
    else:
        _calls.deferred.append(action)


class Outage:
    """Tells for how long calls have been failing. Once that exceeds `limit` seconds, each is tried only once."""

    def __init__(self, limit: float | None, clock: Clock = SYSTEM) -> None:
        self._limit = limit
        self._clock = clock
        self._first_failure = -math.inf
        self._last_failure = -math.inf

    def allows_retry(self, call_began: float) -> bool:
        """Note a failure, and return whether neither this call nor all calls have been failing for too long."""
        limit = MAX_OUTAGE if self._limit is None else self._limit
        if call_began - self._last_failure > limit:
            self._first_failure = call_began
        now = self._clock.now()
        self._last_failure = now
        return now - min(self._first_failure, call_began) < limit

    def end(self) -> None:
        self._last_failure = -math.inf


class RetryingTable(Table):
    """Repeats the calls on another table. `on_close` releases that one. A closed table raises Closed.

    With `create`, its first call gives a new table its id, and checks its format. `max_outage` replaces `MAX_OUTAGE`.
    """

    def __init__(
        self,
        table: Table,
        info: TableInfo | None = None,
        on_close: Callable[[], None] = lambda: None,
        clock: Clock = SYSTEM,
        *,
        create: bool = False,
        max_outage: float | None = None,
    ) -> None:
        self.location = table.location
        self.argument = table.argument
        self._table = table
        self._info = info
        self._on_close = on_close
        self._clock = clock
        self._closed = False
        self._must_create = create and info is None
        self._outage = Outage(max_outage, clock)

    def info(self) -> TableInfo:
        return self._info or self._repeat(lambda: self._info or self._table.info())

    def stored_info(self) -> TableInfo:
        return self._info or self._repeat(self._table.stored_info)

    def is_in_use(self, spaces: Sequence[str]) -> bool:
        return self._repeat(lambda: self._table.is_in_use(spaces))

    def time(self) -> float:
        return self._repeat(self._table.time)

    def get(self, keys: Sequence[str], *, values: bool = True) -> list[StoredRow | None]:
        return self._repeat(partial(self._table.get, keys, values=values))

    def summary(self, key: str) -> bytes | None:
        return self._repeat(partial(self._table.summary, key))

    def status_bytes(self, keys: Sequence[str]) -> list[int | None]:
        return self._repeat(partial(self._table.status_bytes, keys))

    def names(self, space: str, limit: int | None = None) -> list[str]:
        return self._repeat(partial(self._table.names, space, limit))

    def listing(self, space: str) -> list[ListedRow]:
        return self._repeat(partial(self._table.listing, space))

    def applications(self, space: str) -> list[str]:
        return self._repeat(partial(self._table.applications, space))

    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        """Write a row on a condition, as `Table.put` does. Two writers must not have equal rows. Raises Overwritten."""
        doubts: list[LailaError] = []
        written = self._repeat(partial(self._table.put, key, version, value, summary), doubts)
        if written is not None or not doubts:
            return written
        (row,) = self._repeat(partial(self._table.get, [key]), doubts)
        if row is None or row.summary != summary or row.value != value:
            raise Overwritten(
                f"another process has changed {key} in {self.location}; {MAYBE_CHANGED}"
            ) from doubts[0]
        return row.version

    def delete(self, key: str, version: str) -> bool:
        doubts: list[LailaError] = []
        deleted = self._repeat(partial(self._table.delete, key, version), doubts)
        if deleted or not doubts:
            return deleted
        # An attempt whose answer was lost may have deleted the row.
        return self._repeat(partial(self._table.status_bytes, [key]), doubts) == [None]

    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        deadline = self._clock.now() + timeout
        try:
            return self._once(partial(self._table.wait, key, version, timeout, patient=patient))
        except LailaError as error:
            if not (self._closed or is_transient(error)):
                raise
        # A read outlasts an outage, or raises its error. If a node only has no capacity for the wait, the caller polls.
        if self.versions([key]) != [version]:
            return True
        self._clock.sleep(max(0.0, min(_PAUSE_AFTER_WAIT, deadline - self._clock.now())))
        return False

    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        return self._once(partial(self._table.submit_lock_calls, calls, reply))

    def persist(self, call: Callable[[], T]) -> T:
        return self._repeat(call)

    def end_waits(self) -> None:
        self._table.end_waits()

    def close(self) -> None:
        self._closed = True
        self.end_waits()
        between_calls(self._on_close)

    def _repeat(self, call: Callable[[], T], doubts: list[LailaError] | None = None) -> T:
        """Repeat a call while its errors are transient.

        For a write, `doubts` collects the errors of the attempts that may have taken effect.
        """
        pauses = retry_pauses()
        began = self._clock.now()
        while True:
            try:
                if self._must_create:
                    self._info = self._once(self._table.info)
                    self._must_create = False
                result = self._once(call)
            except LailaError as error:
                if doubts is not None and may_have_run(error) and not self._must_create:
                    doubts.append(error)
                if self._closed:
                    raise Closed(
                        f"{self.location} was closed" + (f"; {MAYBE_CHANGED}" if doubts else "")
                    ) from None
                if not (is_transient(error) and self._has_time(began)):
                    if doubts and not may_have_run(error):
                        raise OutcomeUnknown(f"{error}; {MAYBE_CHANGED}") from error
                    raise
            else:
                self._outage.end()
                deadlines.note_answer()
                return result
            self._clock.sleep(next(pauses))

    def _has_time(self, began: float) -> bool:
        """Note a failure, and return whether the call may be repeated. A wait has a deadline of its own."""
        is_allowed = self._outage.allows_retry(began)
        deadline = deadlines.current()
        return is_allowed if deadline is None else not deadline.has_passed

    def _once(self, call: Callable[[], T]) -> T:
        if self._closed:
            raise Closed("it was closed")
        notice_fork()
        stop_if_abandoned()
        outer = _calls.deferred
        deferred: list[Callable[[], None]] = []
        try:
            _calls.deferred = deferred
            result = call()
        except KeyboardInterrupt:
            interrupts.note_interrupt()
            raise
        else:
            interrupts.note_answer()
            return result
        finally:
            _calls.deferred = outer
            for action in deferred:
                between_calls(action)
