"""`watch(prefix=…)`: one long poll for all entries whose names begin with a prefix.

The watcher sends a cursor, and gets a `ChangePage` with the next one. A node keeps nothing that the watcher depends on,
so after a failover it sends the same cursor to another node.

A replicated pool has a history, and its pages are the very changes. The pages of other pools have the current state of
the entries that may have changed (pools/prefix_view.py), which the watcher compares with the versions that it has seen.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from laila.codec import Buffer
from laila.entries.keyed_executor import KeyedExecutor, leave_workers
from laila.entries.repeated_read import Reading, RepeatedRead
from laila.entries.versioned_calls import Send, Steps, VersionedFuture, deadline_of, polling
from laila.entries.versioned_operations import PREFIX, VersionedRequest
from laila.errors import HistoryCompacted, ProtocolError
from laila.net.long_poll import MAX_HOLD
from laila.net.wire.messages import ServiceAnswer, join_records, split_records, unpack
from laila.pools.backend import ChangePage, NamedChange, Transactional
from laila.pools.entries import Entry, header_of, name_entry, name_record, removal
from laila.pools.prefix_view import PrefixView, view_of
from laila.system.memory.buffers import MemoryReservation
from laila.system.runtime.subscriptions import ANY_KEY

if TYPE_CHECKING:
    from laila.pools.base import Pool

_BRIEFLY = 0.05


class _WirePage(msgspec.Struct):
    cursor: bytes
    changes: list[tuple[str, str, bool, str | None]]
    """The id and the version of each, whether it has a record, and the nickname of a removed entry."""
    more: bool
    exact: bool
    restarts: bool
    heads: Any
    counts: Any


class PageAnswer(NamedTuple):
    """A page, and the reservation of the memory of its records."""

    page: ChangePage
    reservation: MemoryReservation | None = None

    def to_wire(self) -> ServiceAnswer:
        page = self.page
        heads, counts, buffers = split_records([change.record for change in page.changes if change.record])
        changes = [
            (key, version, record is not None, nickname) for key, version, record, nickname in page.changes
        ]
        fields = _WirePage(page.cursor, changes, page.more, page.exact, page.restarts, heads, counts)
        return ServiceAnswer(msgspec.structs.asdict(fields), buffers)

    @classmethod
    def from_wire(cls, fields: Any, buffers: Sequence[Buffer]) -> PageAnswer:
        """Return a peer's answer. Raises ProtocolError."""
        try:
            wire = msgspec.convert(fields, _WirePage)
        except msgspec.ValidationError as error:
            raise ProtocolError(f"the other side's answer to a watch is invalid: {error}") from None
        records = deque(join_records(wire.heads, wire.counts, buffers))
        if len(records) != sum(has_record for _, _, has_record, _ in wire.changes):
            raise ProtocolError("the other side's answer to a watch has the wrong number of entries")
        changes = [
            NamedChange(key, version, records.popleft() if has_record else None, nickname)
            for key, version, has_record, nickname in wire.changes
        ]
        return cls(ChangePage(wire.cursor, changes, wire.more, wire.exact, wire.restarts))


# ---- where the pool is ----


def prefix_operation(
    request: VersionedRequest,
    pool: Pool,
    executor: KeyedExecutor,
    reading: Reading = lambda read: (read(), None),
) -> _PrefixOperation:
    """Return the operation that answers a request with a `PageAnswer`, as soon as there is a change."""
    if pool.transactional and pool.upstream is None:
        return _HistoryOperation(request, pool, executor, reading)
    return _ViewOperation(request, pool, executor, reading)


class _PrefixOperation(RepeatedRead):
    def __init__(
        self, request: VersionedRequest, pool: Pool, executor: KeyedExecutor, reading: Reading
    ) -> None:
        super().__init__(request.seconds, pool, executor)
        self._prefix = request.key
        self._after = request.version
        self._reading = reading
        self._cursor = request.cursor
        self._values = request.values
        self._last_answer: PageAnswer | None = None

    def start(self) -> None:
        self._submit()

    def _read_page(self, read: Callable[[], ChangePage]) -> PageAnswer | None:
        """Return the next page if it has news. Otherwise only advance the cursor."""
        page, reservation = self._reading(read)
        self._cursor = page.cursor
        if page.changes or page.more or page.restarts:
            return PageAnswer(page, reservation)
        self._last_answer = PageAnswer(page)
        return None

    def _unchanged(self) -> PageAnswer | None:
        return self._last_answer


class _HistoryOperation(_PrefixOperation):
    """Reads from a pool that keeps all changes."""

    _is_subscribed = False
    _subscription_has_ended = False

    def _read(self) -> PageAnswer | None:
        backend = self._pool.backend
        assert isinstance(backend, Transactional)
        is_last_read = self._subscription_has_ended
        answer = self._read_page(
            partial(backend.changes_named, self._prefix, self._cursor, self._after, values=self._values)
        )
        if answer is not None or is_last_read:
            return answer or self._unchanged()
        if not self._is_subscribed:  # the cursor tells of every later change, so none falls between the two
            self._is_subscribed = True
            seconds = self._deadline - time.monotonic()
            subscription = backend.subscribe_named(self._prefix, self._cursor, seconds, self._notified)
            self.add_done_callback(lambda _: subscription.cancel())
        return None

    def _notified(self, is_certain: bool) -> None:
        if is_certain:
            self._subscription_has_ended = True
        self._wake()

    def _next_pause(self) -> float:
        return math.inf


class _ViewOperation(_PrefixOperation):
    """Reads from a pool that has only the current state."""

    def start(self) -> None:
        if self._after is not None:
            reason = f"a {self._pool.kind} pool keeps no history, so it cannot tell what has changed after a version"
            self.end(HistoryCompacted(f"{reason}; watch the prefix again without after="))
            return
        self._subscribe([ANY_KEY])
        super().start()

    def _read(self) -> PageAnswer | None:
        leave_workers()  # a listing takes long, and the other watchers of the view wait for it
        view = view_of(self._pools, self._prefix)
        answer = self._read_page(partial(self._read_view, view, scan=False))
        # A shorter poll ends the caller's watch, which must not leave out a write that nobody has reported.
        if answer is None and self.seconds < MAX_HOLD and time.monotonic() >= self._deadline:
            return self._read_page(partial(self._read_view, view, scan=True))
        return answer

    def _read_view(self, view: PrefixView, *, scan: bool) -> ChangePage:
        page = view.read(self._cursor, scan=scan)
        if self._values:
            return page
        return page._replace(changes=list(map(_without_value, page.changes)))

    def _next_pause(self) -> float:
        return view_of(self._pools, self._prefix).pause()


def _without_value(change: NamedChange) -> NamedChange:
    if change.record is None:
        return change
    return change._replace(record=name_record(header_of(change.record)[1]))


# ---- where the watcher is ----


class PrefixFuture(VersionedFuture):
    """The future of one long poll of a watcher. Its `data` is a `ChangePage`."""

    __slots__ = ()

    @property
    def what(self) -> str:
        return f"watch the prefix {self.request.key!r}"

    def finish(self, timeout: float | None) -> None:
        """Read the link only briefly. While a caller does so, the I/O thread looks after it 50 times a second."""
        if timeout is not None:
            super().finish(timeout)
        elif not self._wait_until(time.monotonic() + _BRIEFLY):
            self.detach()
            self.block(None)

    def read(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> Any:
        return self.accept(PageAnswer.from_wire(unpack(envelope), buffers))

    def accept(self, answer: Any) -> Any:
        return answer.page

    def _to_data(self, value: Any) -> Any:
        return value

    def _to_result(self, value: Any) -> Any:
        return value


class _Seen(NamedTuple):
    version: str
    nickname: str | None


class PrefixWatcher:
    """The state of one `watch(prefix=…)`."""

    def __init__(
        self, send: Send, prefix: str, after: str | None, timeout: float | None, *, resync: bool, values: bool
    ) -> None:
        self._send = send
        self._resync = resync
        self._request = VersionedRequest(PREFIX, prefix, after, values=values).checked()
        self._timeout = timeout
        self._ready = deque[Entry]()
        self._seen: dict[str, _Seen] = {}
        """The entries that exist as far as the caller knows. Exact pages need no such memory."""
        self._unconfirmed: set[str] = set()
        """Those of them that the pages since the last restart have not shown yet."""

    def next_change(self) -> Steps[Entry | None]:
        """The steps that return the next entry, or None at the timeout."""
        deadline = deadline_of(self._timeout)
        while not self._ready:
            future = yield from polling(self._send, self._request, deadline, outlasts_rollback=self._resync)
            if self._resync and self._request.cursor and isinstance(future.exception, HistoryCompacted):
                self._request = self._request._replace(cursor=b"")
                self._unconfirmed = set(self._seen)
                continue
            page: ChangePage = future.data
            self._request = self._request._replace(version=None, cursor=page.cursor)
            if page.exact and not self._resync:
                self._ready.extend(map(self._entry_of, page.changes))
            else:
                self._compare(page)
            if not self._ready and not page.more and time.monotonic() >= deadline:
                return None
        return self._ready.popleft()

    def _compare(self, page: ChangePage) -> None:
        if page.restarts:
            self._unconfirmed = set(self._seen)
        for change in page.changes:
            self._unconfirmed.discard(change.key)
            seen = self._seen.get(change.key)
            if change.record is None:
                self._note_removal(change.key)
            elif seen is None or seen.version != change.version:
                entry = self._entry_of(change)
                self._seen[change.key] = _Seen(change.version, entry.nickname)
                self._ready.append(entry)
        while self._unconfirmed and not page.more:
            self._note_removal(self._unconfirmed.pop())

    def _note_removal(self, key: str) -> None:
        if (seen := self._seen.pop(key, None)) is not None:
            self._ready.append(removal(key, f"{seen.version}-removed", seen.nickname))

    def _entry_of(self, change: NamedChange) -> Entry:
        if change.record is None:
            return removal(change.key, change.version, change.nickname)
        build = Entry.from_record if self._request.values else name_entry
        return build(change.key, change.record)._at_version(change.version)
