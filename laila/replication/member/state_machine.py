"""Applies committed entries to the table. Every member gets the same result, so no clock decides about a row.

Applying is a generator that pauses often, so that a large transaction delays no heartbeat.
"""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from laila.replication.commands import (
    ABSENT,
    FILE,
    PRESENT,
    Commit,
    Expire,
    IfNotWritten,
    IfRevision,
    Operation,
    Put,
    Result,
    Row,
    Status,
    Transaction,
    decode_command,
    decode_part,
    pack,
    unpack,
)
from laila.replication.member.listings import Listings
from laila.replication.member.retention import WRITE, Retention
from laila.replication.raft.log import Applied
from laila.replication.raft.messages import LogEntry
from laila.replication.storage.table import PAGE_BYTES, TableDamaged, TableFile, get_each, put_sessions
from laila.replication.storage.values import Values, read_part

type Steps[T] = Generator[None, None, T]
Decided = Callable[[Result], object]

MAX_SESSIONS = 4096
MAX_RESULTS = 1 << 16
"""The most results of transactions that are kept, in all sessions together."""
OPERATIONS_PER_STEP = 500
"""The operations between two pauses."""
_RECENT_CHANGES = 10_000


@dataclass(slots=True)
class _Session:
    """The results that one client may still ask for (6.3). An earlier session with its id may end at `floor`."""

    floor: int
    used: int = 0
    finished: int = 0
    results: dict[int, Any] = field(default_factory=dict)


class Sessions:
    """Makes a transaction that is sent again take effect once. The least recently used sessions expire."""

    def __init__(self, table: TableFile) -> None:
        self._table = table
        sessions = [(id, _Session(*unpack(state))) for id, state in table.sessions()]
        self._sessions = OrderedDict(sorted(sessions, key=lambda pair: pair[1].used))
        self._changed: set[bytes] = set()
        self._results = sum(len(session.results) for _, session in sessions)

    def earlier_result(self, transaction: Transaction, revision: int) -> Result | None:
        """Return the result if the transaction must not run now."""
        session = self._sessions.get(transaction.session) or _Session(self._table.header.session_floor)
        if transaction.sequence in session.results:
            return Result(*session.results[transaction.sequence])
        if transaction.sequence < session.finished or transaction.seen < session.floor:
            return Result(Status.SESSION_EXPIRED, revision)
        return None

    def record(self, transaction: Transaction, result: Result) -> None:
        header = self._table.header
        id = transaction.session
        session = self._sessions.pop(id, None) or _Session(header.session_floor)
        self._sessions[id] = session
        session.used = result.revision
        session.finished = max(session.finished, transaction.finished)
        results = session.results
        while results and (oldest := next(iter(results))) < session.finished:
            del results[oldest]
            self._results -= 1
        results[transaction.sequence] = result
        self._results += 1
        self._changed.add(id)
        while len(self._sessions) > MAX_SESSIONS or self._results > MAX_RESULTS:
            id, expired = self._sessions.popitem(last=False)
            self._results -= len(expired.results)
            header.session_floor = expired.used
            self._changed.add(id)

    def save(self) -> None:
        database = self._table.database
        for id in self._changed:
            if session := self._sessions.get(id):
                state = session.floor, session.used, session.finished, session.results
                put_sessions(database, [(id, pack(state))])
            else:
                database.execute("DELETE FROM sessions WHERE id = ?", (id,))
        self._changed.clear()


def _steps_of(operations: Iterable[Operation]) -> Iterator[tuple[type[Operation], list[Any]]]:
    """Yield the operations in lists of one kind."""
    for kind, run in itertools.groupby(operations, type):
        while step := list(itertools.islice(run, OPERATIONS_PER_STEP)):
            yield kind, step


class StateMachine:
    """The replicated state of one member. `wall` dates the versions in its history, which is not replicated.

    Attributes:
        next_due: The Unix time at which the next row expires.
        changed_files: The published keys that have changed, and whether each was absent before. The member clears it.
        last_change: The revision of the last change of a row, as far as it is known.
    """

    def __init__(
        self, table: TableFile, values: Values, retention: Retention, wall: Callable[[], float]
    ) -> None:
        self.table = table
        self._values = values
        self._retention = retention
        self._wall = wall
        self.sessions = Sessions(table)
        self.changed_files: dict[bytes, bool] = {}
        self.last_change = table.header.revision
        self.listings = Listings(self.table)
        self._recent_floor = self.last_change
        self._recent: deque[tuple[int, bytes, tuple[bytes, ...]]] = deque()
        """The revision and the key of each recent change, and the labels of its row before and after it."""
        self._recent_bytes = 0
        self._released = OrderedDict.fromkeys(table.anchors())
        """The anchors whose rows may be removed.

        Includes each anchor that is gone and still holds rows. Marking those rows could take any amount of disk.
        """
        self.next_due = math.inf
        self._find_next_due()

    def apply(self, index: int, entry: LogEntry, decided: Decided | None = None) -> Steps[Result | None]:
        """Apply the next entry. The table must be neither read nor committed until the generator has ended.

        `decided` may get the result before the last row is written, so that a client need not wait for that.
        """
        header = self.table.header
        result = None
        if entry.data:
            command = decode_command(entry.data)
            if isinstance(command, Commit):
                result = yield from self._run(
                    command.transaction,
                    header.offset + index,
                    command.time,
                    None if entry.values else decided,
                )
                if entry.values and result.status == Status.COMMITTED:
                    self._retention.end(WRITE, command.transaction.lease, stored=True)
                elif entry.values and (lease := self._retention.renew(WRITE, command.transaction.lease)):
                    lease.is_suspected = True  # its client may try again, or give up without a word
            elif isinstance(command, Expire):
                yield from self._expire(header.offset + index, command)
            else:
                header.offset = max(header.offset, command.revision - index)
                header.level = max(header.level, command.level)
                if command.clock_error is not None:
                    header.clock_error = command.clock_error
                if command.begins_history:
                    header.history_start = header.offset + index
                    self.last_change = header.history_start  # wakes all watchers
                    self._recent_floor = header.history_start
                    self._recent.clear()
                    self._recent_bytes = 0
        if entry.membership is None:
            header.applied = Applied(index, entry.term, *header.applied[2:])
        else:
            header.applied = Applied(index, entry.term, index, entry.membership)
        return result

    def changed_since(
        self, revision: int, label_range: tuple[bytes, bytes] | None = None
    ) -> list[bytes] | None:
        """Return the keys that have changed after a revision, or None if they are no longer known.

        With `label_range`, only those count whose label was or is from its start up to before its end.
        """
        if revision < self._recent_floor:
            return None
        keys = set()
        for changed, key, labels in reversed(self._recent):
            if changed <= revision:
                break
            if label_range is None or any(label_range[0] <= label < label_range[1] for label in labels):
                keys.add(key)
        return list(keys)

    def due_keys(self, time: float) -> Iterator[bytes]:
        """Yield the keys of the rows that may have to be removed at a Unix time."""
        released = (anchor for anchor in self._released if not self._is_kept(anchor))
        for anchor in itertools.chain(released, [None]):
            for expires, key in self.table.deadlines(held_by=anchor):
                if expires > time:
                    break
                yield key

    def due_among(self, keys: Iterable[bytes], time: float) -> Iterator[bytes]:
        """Yield the keys of those rows that must be removed at a Unix time, or of the due rows that still keep them."""

        def has_expired(row: Row) -> bool:
            return row.expires is not None and row.expires <= time

        rows = filter(None, (self.table.get(key, value=False) for key in keys))
        groups: list[Iterator[Row]] = [filter(has_expired, rows)]
        visited: set[bytes] = set()
        while groups:
            for row in groups.pop():
                if row.anchor is None or not self._is_kept(row.anchor):
                    yield row.key
                elif row.anchor not in visited:
                    visited.add(row.anchor)
                    anchors = self.table.labelled(row.anchor, row.anchor + b"\0")
                    groups.append(itertools.takewhile(has_expired, anchors))  # one that lasts is enough

    def _run(
        self, transaction: Transaction, revision: int, time: float, decided: Decided | None
    ) -> Steps[Result]:
        if earlier := self.sessions.earlier_result(transaction, revision):
            return earlier
        if transaction.seen >= revision:
            result = Result(Status.ROLLED_BACK, revision)
        else:
            result = yield from self._execute(transaction, revision, time, decided)
        self.sessions.record(transaction, result)
        return result

    def _parts(self, transaction: Transaction) -> Iterator[Operation]:
        for digest in transaction.parts:
            if (data := read_part(self._values, digest)) is None:
                raise TableDamaged("a part of the next transaction is missing or damaged")
            yield from decode_part(data)

    def _execute(
        self, transaction: Transaction, revision: int, time: float, decided: Decided | None
    ) -> Steps[Result]:
        """Run a transaction. The comparisons come first, so nothing has been written when one of them fails."""
        operations = self._parts(transaction) if transaction.parts else transaction.operations
        deleted = 0
        count = 0
        last_writes: dict[bytes, int] = {}
        for kind, step in _steps_of(operations):
            # A transaction writes each key once, so the rows can be read ahead.
            keys = [operation.key for operation in step] if kind is not IfNotWritten else []
            rows = get_each(self.table, keys, values=kind is not IfRevision)
            for operation in step:
                count += 1
                if isinstance(operation, Put):
                    publishes = self.changed_files or operation.key.startswith(FILE)
                    if decided is not None and count == len(transaction.operations) and not publishes:
                        decided(Result(Status.COMMITTED, revision, deleted))
                    self._put(operation, next(rows), revision, time)
                elif isinstance(operation, IfRevision):
                    row = next(rows)
                    if operation.revision not in ((ABSENT,) if row is None else (row.revision, PRESENT)):
                        return Result(Status.FAILED, revision)
                elif isinstance(operation, IfNotWritten):
                    if operation.label not in last_writes:
                        last_writes[operation.label] = self.table.last_write(operation.label)
                        yield  # any number of rows may have the label
                    if last_writes[operation.label] > operation.revision:
                        return Result(Status.FAILED, revision)
                elif row := next(rows):
                    self._delete(row, revision)
                    deleted += 1
                if not count % OPERATIONS_PER_STEP:
                    yield
        return Result(Status.COMMITTED, revision, deleted)

    def _put(self, put: Put, old: Row | None, revision: int, time: float) -> None:
        if old is not None and not put.replace:
            return
        expires = put.expires if put.ttl is None else time + put.ttl
        if expires == 0:
            expires = 0.0  # SQLite may return -0.0 as 0.0, which would not match the row's checksum
        row = Row(
            put.key, revision, put.size, put.digest, put.label, put.summary, expires, put.anchor, put.value
        )
        self.table.replace(old, row)
        self._note_change(put.key, old, revision, put.label, removed=False)
        if old is not None and old.label != put.label:
            self._release(old.label)
        if expires is not None:
            self.next_due = min(self.next_due, expires)

    def _delete(self, row: Row, revision: int) -> None:
        self.table.delete(row)
        self._note_change(row.key, row, revision, None, removed=True)
        self._release(row.label)

    def _release(self, label: bytes | None) -> None:
        if (
            label is not None
            and (expires := self._first_deadline(label)) < math.inf
            and not self._is_kept(label)
        ):
            self._released[label] = None
            self.next_due = min(self.next_due, expires)

    def _is_kept(self, anchor: bytes | None) -> bool:
        return anchor is not None and next(self.table.labelled(anchor, anchor + b"\0"), None) is not None

    def _note_change(
        self, key: bytes, old: Row | None, revision: int, label: bytes | None, *, removed: bool
    ) -> None:
        if old is not None:
            self.table.history.add(old, revision, self._wall(), removed=removed, label=label)
            if old.value is None:
                self._retention.replace(old)
        if key.startswith(FILE):
            self.changed_files.setdefault(key, old is None)
            self.table.database.execute(
                "INSERT OR REPLACE INTO unsynced_files VALUES (?, ?)", (key, revision)
            )
        self.last_change = revision
        labels = tuple(filter(None, {label, old and old.label}))
        self._recent.append((revision, key, labels))
        self._recent_bytes += len(key) + sum(map(len, labels))
        while len(self._recent) > _RECENT_CHANGES or self._recent_bytes > PAGE_BYTES:
            self._recent_floor, key, labels = self._recent.popleft()
            self._recent_bytes -= len(key) + sum(map(len, labels))

    def _expire(self, revision: int, command: Expire) -> Steps[None]:
        for count, key in enumerate(command.keys, 1):
            row = self.table.get(key)
            if row is not None and row.expires is not None and row.expires <= command.time:
                if self._is_kept(row.anchor):
                    self.table.hold(key)
                else:
                    self._delete(row, revision)
            if not count % OPERATIONS_PER_STEP:
                yield
        self._find_next_due()

    def _find_next_due(self) -> None:
        """Find the time at which the next row is due.

        All held rows have expired, so the first released anchor that has any stands for the others.
        """
        self.next_due = self._first_deadline(None)
        while self._released:
            anchor = next(iter(self._released))
            if (expires := self._first_deadline(anchor)) < math.inf and not self._is_kept(anchor):
                self.next_due = min(self.next_due, expires)
                return
            del self._released[anchor]

    def _first_deadline(self, anchor: bytes | None) -> float:
        return next((expires for expires, _ in self.table.deadlines(held_by=anchor)), math.inf)
