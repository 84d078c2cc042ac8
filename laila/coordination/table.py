"""`Table`: what stores, agents and locks need of a pool, which is rows of bytes that are replaced on a condition.

A key is `SPACE/NAME`, such as `tasks/image-1`. Every write gives its row a new *version*, and names the version that it
expects to replace. That is enough for two workers to agree on who runs a task:

    ann = table.put("tasks/image-1", None, b"claimed by Ann")    # None expects no row; it returns the new version
    bob = table.put("tasks/image-1", None, b"claimed by Bob")    # returns None, because there is a row now
    table.wait("tasks/image-1", ann, 60)                         # Bob waits until that version is gone
    table.put("tasks/image-1", ann, b"done by Ann")              # succeeds only if nobody has taken the task over

A version never returns, even if a row gets its earlier value again. So a write that was delayed for an hour cannot
succeed by accident, and one whose answer was lost can safely be sent again (connection/retrying_table.py).

Beside its value, which may be large, a row has a small *summary* that can be read by itself. The first byte of the
summary is the row's *status byte*. It is cheaper still: a worker asks for those of hundreds of tasks in one request, to
skip the finished ones.

Rows are not entries: listings omit them, and they never expire. `PoolTable` keeps them in any backend of a pool, and
`ReplicaTable` on replicas. tests/coordination/test_table_conformance.py tests every implementation.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from itertools import islice
from queue import Empty, SimpleQueue
from typing import NamedTuple

from laila.codec import Buffer
from laila.coordination.lock_queue import LockCall, Reply, Submission
from laila.coordination.lock_queues import LockQueues
from laila.coordination.survey import Survey
from laila.errors import Busy, Closed
from laila.servers.server_address import with_application
from laila.servers.server_clock import ServerClock
from laila.servers.store_argument import StoreArgument
from laila.system.call_log import CallLog
from laila.system.closable import Closable
from laila.system.runtime import deadlines
from laila.system.runtime.activity import stop_if_abandoned, wake_if_abandoned
from laila.system.runtime.clock import SYSTEM, Clock, Pace
from laila.system.runtime.deadlines import Deadline
from laila.system.runtime.reentry import while_idle
from laila.system.runtime.subscriptions import Subscription, Wake

ANY_VERSION = "*"
"""Makes a write unconditional."""
FILE_SPACE = "artifacts"
"""The space whose rows a replica also publishes as files."""
APPLICATION_SEPARATOR = "@"
"""Follows the space in the keys of an application: `tasks@shop/image-1` (coordination/application_table.py)."""
_SCAN_ROWS = 16
_SCAN_BYTES = 1 << 20
_MAX_CONFLICTS = 1000
_MAX_PAUSE = 3600.0
"""A queue takes no infinite timeout."""


class StoredRow(NamedTuple):
    """A row as it was read. A damaged one has only its `version`, so that it can be replaced or deleted.

    Attributes:
        version: An opaque string that changes with every write, and never returns.
        summary: A few hundred bytes that can be read without the value. The first one is the row's *status byte*.
    """

    version: str
    summary: bytes = b""
    value: Buffer = b""


class RowWrite(NamedTuple):
    """The arguments of `Table.put`. With None as the `value`, the row is deleted, if there is one."""

    key: str
    version: str | None
    value: Buffer | None = b""
    summary: bytes = b""


class SizedRow(NamedTuple):
    """The summary of a row, and its stored bytes: those of its value, and in a pool a few hundred more."""

    size: int
    summary: bytes


class ListedRow(NamedTuple):
    """A row's name, and the hints that a listing gives about it.

    Attributes:
        status_byte: That of the row, or 0 if the listing does not show it.
        written_before: A Unix time by the server's clock, or infinity if the listing shows none.
    """

    name: str
    status_byte: int = 0
    written_before: float = math.inf


class TableInfo(NamedTuple):
    """The constant facts about a table.

    Attributes:
        id: The same for all its users, whichever address they have. Empty until one of them could write it.
        detects_rollback: Whether the storage notices by itself that an older state was put back.
        resolution: The seconds by which its clock may lag.
    """

    id: str
    detects_rollback: bool = False
    resolution: float = 0.0


class Table(Closable):
    """Rows by key. Thread-safe. Each call on one row is atomic, and a write is as durable as the pool's.

    All methods raise the errors of the pool, whose `executed` says whether a write may have taken effect.
    """

    location: str
    """The whole address, without a login. A copy of a table has the same id, but another location."""
    argument: StoreArgument | None = None
    """How a command reaches the table, if one can."""
    application = ""
    """The application whose part of a pool's table this is."""
    call_log: CallLog | None = None
    """That of the connection which has opened it, for the stores, agents and locks on it."""

    @property
    def whole(self) -> Table:
        """The table of which this one is an application's part; otherwise this one. It needs no `close`."""
        return self

    def address_of(self, application: str) -> str:
        """Return the address of an application in the same pool, or with "" that of the pool."""
        whole = self.whole
        pool = whole.location if whole.argument is None else whole.argument.where
        return with_application(pool, application) if application else pool

    @abstractmethod
    def info(self) -> TableInfo:
        """Describe the table, and give a new one its id. Raises BadConfig if it has an unknown format."""

    def stored_info(self) -> TableInfo:
        """Describe the table without changing it, so a new one has no id. Raises like `info`."""
        return self.info()

    def is_in_use(self, spaces: Sequence[str]) -> bool:
        """Return whether any program has used the table, which may show only in these spaces. This changes nothing."""
        return bool(self.stored_info().id) or self.has_rows(spaces)

    def has_rows(self, spaces: Sequence[str]) -> bool:
        """Return whether any of these spaces has a row, also of an application."""
        return any(self.names(space, 1) or self.applications(space) for space in spaces)

    @abstractmethod
    def time(self) -> float:
        """Return the Unix time by the server's clock."""

    @abstractmethod
    def get(self, keys: Sequence[str], *, values: bool = True) -> list[StoredRow | None]:
        """Return the row of each key. Without `values`, a summary may be newer than the version beside it."""

    @abstractmethod
    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        """Write a row if it has this version, or with None if there is none. Return the new version, or else None."""

    @abstractmethod
    def delete(self, key: str, version: str) -> bool:
        """Delete a row if it has this version, and return whether it did."""

    @abstractmethod
    def names(self, space: str, limit: int | None = None) -> list[str]:
        """Return the names in a space, sorted. With a `limit`, return any that many."""

    @abstractmethod
    def names_from(self, space: str, prefix: str, after: str = "") -> tuple[list[str], bool]:
        """Return names that begin with a prefix, and whether more follow. For those, pass the last name as `after`.

        Replicas return a page at a time, in the order of their keys. A pool returns all of them, sorted.
        """

    @abstractmethod
    def sized(self, keys: Sequence[str]) -> list[SizedRow | None]:
        """Return the size and the summary of each row."""

    @abstractmethod
    def applications(self, space: str) -> list[str]:
        """Return the applications that have rows in their part of a space, sorted."""

    @abstractmethod
    def application_names(self) -> list[str]:
        """Return the applications of the pool that have entries or rows and that the caller may see, sorted."""

    @abstractmethod
    def survey(self, application: str, largest: int = 0) -> Survey:
        """Add up what any application of the pool has stored, or with "" what belongs to none.

        It names up to `largest` items, which must not exceed `MAX_LARGEST`. The work is done where the data is, and
        reports its progress.
        """

    @abstractmethod
    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        """Return True as soon as a row does not have this version. None stands for no row.

        A change that was made before the call counts too, so none is missed between a read and the wait. The result is
        False after `timeout` seconds, which may be infinite. It may be False earlier, so callers loop. Raises Closed if
        the table is closed meanwhile.

        Where a server does not report a change, the row is read again from time to time. A `patient` wait does that
        less often, and suits a caller that may wait for days.
        """

    @abstractmethod
    def end_waits(self) -> None:
        """Make every wait raise Closed, now and later. It takes no lock, so a signal handler may call it."""

    @abstractmethod
    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        """Make calls on the queues of locks once, without blocking. `reply` gets the outcome, unless this raises."""

    def deadline(self) -> Deadline:
        """Return the deadline of a call that begins now, or that of the call which this thread is running."""
        return deadlines.current() or Deadline(math.inf, math.inf)

    def persist[T](self, call: Callable[[], T]) -> T:
        """Make a call on this table, and repeat it during an outage if the table does so with its own."""
        return call()

    def is_revocable(self) -> bool:
        """Return whether this process reaches the table with a named credential."""
        return False

    def revocation(self) -> str:
        """Return why this process's credential has ended, or "" unless a node has said so. It never waits."""
        return ""

    def has_transactions(self) -> bool:
        """Return whether `write_all` is atomic, and takes one request."""
        return False

    def write_all(self, writes: Sequence[RowWrite]) -> bool:
        """Make writes to different rows, the last of which is a put. Return False if a condition fails.

        Without transactions they are made in order, and those before the failed one stay.
        """
        for key, version, value, summary in writes:
            if value is None:
                if not self.delete(key, version or ANY_VERSION) and version != ANY_VERSION:
                    return False
            elif self.put(key, version, value, summary) is None:
                return False
        return True

    def status_bytes(self, keys: Sequence[str]) -> list[int | None]:
        """Return the status byte of each row, or 0 if its summary is empty. Many rows need only a few requests."""
        return [row and status_byte_of(row.summary) for row in self.get(keys, values=False)]

    def summary(self, key: str) -> bytes | None:
        """Return the summary of a row, or None if there is no row. The version can cost a read of the value."""
        (row,) = self.get([key], values=False)
        return row and row.summary

    def listing(self, space: str) -> list[ListedRow]:
        """Return the `names` of a space. Where each read is a request, as on S3, they come with hints."""
        return list(map(ListedRow, self.names(space)))

    def next_change(self, key: str, *, patient: bool = False) -> Callable[[float], bool]:
        """Return a function that waits like `wait`, for the given seconds, until a row is no longer as it is now.

        Call this first, then look at the row, and then wait.
        """
        return partial(self.wait, key, self.versions([key])[0], patient=patient)

    def versions(self, keys: Sequence[str]) -> list[str | None]:
        """Return the version of each row."""
        return [row.version if row else None for row in self.get(keys, values=False)]

    def scan(self, keys: Sequence[str]) -> Iterator[tuple[str, StoredRow]]:
        """Yield the existing rows with their keys. The larger they are, the fewer are read at once."""
        remaining = iter(keys)
        count = 1
        while batch := list(islice(remaining, count)):
            rows = [(key, row) for key, row in zip(batch, self.get(batch), strict=True) if row]
            yield from rows
            are_small = sum(len(row.value) for _, row in rows) < _SCAN_BYTES
            count = min(2 * count, _SCAN_ROWS) if are_small else 1

    def update(self, key: str, change: Callable[[bytes], bytes]) -> None:
        """Replace a value, which is empty if there is no row, with what `change` makes of it."""
        for _ in range(_MAX_CONFLICTS):
            (row,) = self.get([key])
            if self.put(key, row and row.version, change(bytes(row.value) if row else b"")):
                return
        raise Busy(f"others keep changing {key} in {self.location}; try again")

    def close(self) -> None:
        """End the waits, and release what the table has opened itself."""
        self.end_waits()

    @cached_property
    def clock(self) -> ServerClock:
        """The server's clock, for readings that need no request each."""
        return ServerClock.of(self.time)


class Waiters:
    """The threads that wait in one table. Each sleeps on a queue, which even a signal handler may fill."""

    def __init__(self) -> None:
        self._queues: set[SimpleQueue[bool]] = set()
        self._ended = False

    @contextmanager
    def waiter(self, clock: Clock = SYSTEM) -> Iterator[SimpleQueue[bool]]:
        """Yield the queue of a new waiter. Its `put` is the waiter's `Wake`."""
        wakeups = clock.queue()
        self._queues.add(wakeups)
        try:
            yield wakeups
        finally:
            self._queues.discard(wakeups)

    def sleep(self, wakeups: SimpleQueue[bool], seconds: float) -> bool:
        """Sleep until a wake-up, for at most this long. Return whether a change is certain. Raises Closed."""
        is_certain = False
        if not self._ended:
            wake_if_abandoned(partial(wakeups.put, False))
            with suppress(Empty):
                is_certain = while_idle(partial(wakeups.get, timeout=min(max(seconds, 0.0), _MAX_PAUSE)))
                while True:  # one read serves all that have piled up
                    is_certain |= wakeups.get_nowait()
        stop_if_abandoned()
        if self._ended:
            raise Closed("the table was closed while this call waited for a change")
        return is_certain

    def end(self) -> None:
        self._ended = True
        for wakeups in self._queues.copy():
            wakeups.put(False)


class DirectTable(Table):
    """A table whose storage this process reaches itself, and which can therefore notify it of changes.

    A thread waits in `wait`. A node holds the waits of its clients with `subscribe`, and needs no thread for them.
    """

    def __init__(self, location: str) -> None:
        self.location = location
        self._waiters = Waiters()

    @property
    def local_clock(self) -> Clock:
        """The clock that times the waits of this process."""
        return SYSTEM

    @abstractmethod
    def subscribe(
        self, key: str, version: str | None, seconds: float, wake: Wake, *, patient: bool = False
    ) -> Subscription:
        """For the next `seconds`, call `wake` whenever a row may have lost this version. Never blocks."""

    @abstractmethod
    def time_bounds(self) -> tuple[float, float]:
        """Ask the server for its Unix time, and return the earliest and the latest that it was during the call."""

    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        return self._lock_queues.submit(calls, reply)

    def serve_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        """Submit the calls of a node's client. The calls of all its clients share their writes."""
        self._lock_queues.is_direct = False
        return self.submit_lock_calls(calls, reply)

    @cached_property
    def _lock_queues(self) -> LockQueues:
        return LockQueues(self, self.local_clock)

    def has_changed(self, key: str, version: str | None) -> bool:
        """Return whether a row does not have this version."""
        return self.versions([key]) != [version]

    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        clock = self.local_clock
        deadline = clock.now() + timeout
        pace = Pace()
        rest = 0.0
        with self._waiters.waiter(clock) as wakeups:
            subscription = self.subscribe(key, version, timeout, wakeups.put, patient=patient)
            try:
                while True:
                    pause = max(next(subscription.pauses), rest)
                    if self._waiters.sleep(wakeups, min(pause, deadline - clock.now())):
                        return True
                    began = clock.now()
                    if self.has_changed(key, version):
                        return True
                    if clock.now() >= deadline:
                        return False
                    rest = pace.pause(clock.now() - began)
            finally:
                subscription.cancel()

    def end_waits(self) -> None:
        self._waiters.end()


def space_of(key: str) -> str:
    """Return the space of a key, whichever application it belongs to."""
    return key.partition("/")[0].partition(APPLICATION_SEPARATOR)[0]


def status_byte_of(summary: bytes) -> int:
    return summary[0] if summary else 0
