"""A table that waits for a failover or a restart of its server, so that a worker loop needs no error handling for it.

A conditional write can be sent again after its answer was lost, because its first success has ended the version that it
requires. If it then fails, the row shows whose write has won.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

from laila.codec import Buffer
from laila.connection.detached import run_detached
from laila.connection.retries import LARGE_WRITE, MAX_OUTAGE, retry_pauses
from laila.coordination.lock_queue import LockCall, Reply, Submission
from laila.coordination.survey import Survey
from laila.coordination.table import ListedRow, RowWrite, SizedRow, StoredRow, Table, TableInfo
from laila.errors import Closed, LailaError, OutcomeUnknown, StorageError, Unreachable
from laila.pools.backend import MAYBE_CHANGED, is_transient, may_have_run
from laila.system.runtime import call_trace, deadlines, interrupts, reentry
from laila.system.runtime.activity import stop_if_abandoned
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.deadlines import Deadline
from laila.system.runtime.forks import notice_fork

_PAUSE_AFTER_WAIT = 0.25


class Overwritten(OutcomeUnknown):
    """A write got no answer, and the row is another writer's now. Only its content can tell which came first."""


class RetryingTable(Table):
    """Repeats the calls on another table. `on_close` releases that one. A closed table raises Closed.

    With `create`, its first call gives a new table its id, and checks its format. A call is given up after `timeout`
    seconds without progress, which default to `MAX_OUTAGE`. With `is_detached`, it is made in another thread.
    """

    def __init__(
        self,
        table: Table,
        info: TableInfo | None = None,
        on_close: Callable[[], None] = lambda: None,
        clock: Clock = SYSTEM,
        *,
        create: bool = False,
        timeout: float | None = None,
        is_detached: bool = False,
    ) -> None:
        self.location = table.location
        self.argument = table.argument
        self.application = table.application
        self._table = table
        self._info = info
        self._on_close = on_close
        self._clock = clock
        self._closed = False
        self._must_create = create and info is None
        self._timeout = timeout
        self._is_detached = is_detached
        self._failure: tuple[float, str] | None = None
        """When and how the last attempt has failed, unless one has succeeded since."""

    def deadline(self, wait: float = 0.0) -> Deadline:
        """Return the deadline of this thread's call, or a new one. `wait` is how long its answer may be held back."""
        timeout = MAX_OUTAGE if self._timeout is None else self._timeout
        return deadlines.current() or Deadline(wait + timeout, timeout, self._clock.now)

    @property
    def whole(self) -> Table:
        if not self.application:
            return self
        return RetryingTable(
            self._table.whole, clock=self._clock, timeout=self._timeout, is_detached=self._is_detached
        )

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

    def names_from(self, space: str, prefix: str, after: str = "") -> tuple[list[str], bool]:
        return self._repeat(partial(self._table.names_from, space, prefix, after))

    def sized(self, keys: Sequence[str]) -> list[SizedRow | None]:
        return self._repeat(partial(self._table.sized, keys))

    def listing(self, space: str) -> list[ListedRow]:
        return self._repeat(partial(self._table.listing, space))

    def applications(self, space: str) -> list[str]:
        return self._repeat(partial(self._table.applications, space))

    def application_names(self) -> list[str]:
        return self._repeat(self._table.application_names)

    def survey(self, application: str, largest: int = 0) -> Survey:
        return self._repeat(partial(self._table.survey, application, largest))

    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        """Write a row on a condition, as `Table.put` does. Two writers must not have equal rows. Raises Overwritten."""
        doubts: list[LailaError] = []
        written = self._repeat(
            partial(self._table.put, key, version, value, summary), doubts, size=len(value)
        )
        if written is not None:
            return written
        if doubts:
            return self._own_version(RowWrite(key, version, value, summary), doubts)
        call_trace.lose_race()
        return None

    def is_revocable(self) -> bool:
        return self._table.is_revocable()

    def revocation(self) -> str:
        return self._table.revocation()

    def has_transactions(self) -> bool:
        return self._repeat(self._table.has_transactions)

    def write_all(self, writes: Sequence[RowWrite]) -> bool:
        if not self.has_transactions():
            return super().write_all(writes)
        doubts: list[LailaError] = []
        size = sum(len(write.value or b"") for write in writes)
        is_written = self._repeat(partial(self._table.write_all, writes), doubts, size=size)
        if is_written:
            return True
        if doubts:
            return bool(self._own_version(writes[-1], doubts))
        call_trace.lose_race()
        return False

    def _own_version(self, write: RowWrite, doubts: list[LailaError]) -> str:
        """Return the version that an attempt without an answer has given its row. Raises Overwritten."""
        key, _, value, summary = write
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
        wait = partial(self._table.wait, key, version, timeout, patient=patient)
        try:
            return self._once(wait, self.deadline(timeout))
        except LailaError as error:
            if not (self._closed or is_transient(error)):
                raise
        # A read outlasts an outage, or raises its error. If a node only has no capacity for the wait, the caller polls.
        if self.versions([key]) != [version]:
            return True
        self._clock.sleep(max(0.0, min(_PAUSE_AFTER_WAIT, deadline - self._clock.now())))
        return False

    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        return self._once(partial(self._table.submit_lock_calls, calls, reply), self.deadline())

    def persist[T](self, call: Callable[[], T]) -> T:
        return self._repeat(call, is_request=False)

    def end_waits(self) -> None:
        self._table.end_waits()

    def close(self) -> None:
        self._closed = True
        self.end_waits()
        reentry.between_requests(self._on_close)

    def _repeat[T](
        self,
        call: Callable[[], T],
        doubts: list[LailaError] | None = None,
        *,
        size: int = 0,
        is_request: bool = True,
    ) -> T:
        """Repeat a call while its errors are transient. Unless `is_request`, it makes requests on this table itself.

        For a write of `size` bytes, `doubts` collects the errors of the attempts that may have taken effect.
        """
        deadline = self.deadline()
        self._require_time(deadline, doubts)
        pauses = retry_pauses()
        while True:
            call_trace.begin_request()
            try:
                if self._must_create:
                    self._info = self._once(self._table.info, deadline)
                    self._must_create = False
                result = self._once(call, deadline, size) if is_request else deadline.run(call)
            except LailaError as error:
                interrupts.raise_if_interrupt(error)
                if doubts is not None and may_have_run(error) and not self._must_create:
                    doubts.append(error)
                if self._closed:
                    raise Closed(
                        f"{self.location} was closed" + (f"; {MAYBE_CHANGED}" if doubts else "")
                    ) from None
                if is_transient(error):
                    self._failure = deadline.now(), str(error)
                    call_trace.fail(error)
                if not is_transient(error) or deadline.has_passed:
                    if doubts and not may_have_run(error):
                        raise OutcomeUnknown(f"{error}; {MAYBE_CHANGED}") from error
                    raise
            else:
                call_trace.end_request()
                self._failure = None
                deadline.advance(deadline.now())
                return result
            self._clock.sleep(min(next(pauses), deadline.allowance))

    def _require_time(self, deadline: Deadline, doubts: list[LailaError] | None) -> None:
        """Fail a call that has spent its time in an outage, as behind another thread. Other delays do not count."""
        if not deadline.has_passed:
            return
        failure = self._failure
        if failure is None or failure[0] < deadline.began:
            deadline.advance(deadline.now())
        elif doubts:
            raise OutcomeUnknown(f"{failure[1]}; {MAYBE_CHANGED}")
        else:
            raise Unreachable(f"{self.location} has not answered within {deadline.seconds:g} s: {failure[1]}")

    def _once[T](self, call: Callable[[], T], deadline: Deadline, size: int = 0) -> T:
        if self._closed:
            raise Closed("it was closed")
        if reentry.is_in_request():
            raise RuntimeError(f"a call on {self.location} was not made: {reentry.REFUSAL}")
        notice_fork()
        stop_if_abandoned()
        if self._is_detached:
            limit = deadline if size <= LARGE_WRITE else Deadline(math.inf, math.inf)
            run = partial(deadline.run, run_detached, call, limit, partial(self._silence, deadline))
        else:
            run = partial(deadline.run_request, call)
        try:
            result: T = run()
        except KeyboardInterrupt:
            interrupts.note_interrupt()
            raise
        interrupts.note_answer()
        return result

    def _silence(self, deadline: Deadline) -> StorageError:
        return StorageError(
            f"{self.location} has not answered within {deadline.seconds:g} s",
            reason="ETIMEDOUT",
            executed="maybe",
        )
