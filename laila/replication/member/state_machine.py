"""Applies committed entries to the table. Every member gets the same result, so nothing here reads a clock.

The data of an entry is the leader's time, a revision to skip to or 0, and a transaction or None. Rows expire only in an
entry without a transaction. Applying is a generator that pauses often, so that a large transaction delays no heartbeat.
"""

from __future__ import annotations

import hashlib
import math
from collections import OrderedDict, deque
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from typing import Any, TypeVar

from laila.common.name_rules import is_name
from laila.replication.commands import (
    ABSENT,
    FILE,
    MAX_INLINE_VALUE,
    PRESENT,
    Operation,
    Result,
    Row,
    Status,
    Transaction,
    pack,
    unpack,
)
from laila.replication.raft.log import Applied
from laila.replication.raft.messages import LogEntry
from laila.replication.storage.directory import PUBLISHED
from laila.replication.storage.table import Table, TableDamaged
from laila.replication.storage.values import Values

T = TypeVar("T")
Steps = Generator[None, None, T]

MAX_SESSIONS = 4096
MAX_KEY = 1 << 17
_STEP = 500
"""The operations between two pauses."""
_RECENT_CHANGES = 10_000
_RECENT_HASHES = 16
_SUFFIX = PUBLISHED.removeprefix("*").encode()


@dataclass(slots=True)
class _Session:
    """The results that one client may still ask for (6.3). An earlier session with its id may end at `floor`."""

    floor: int
    used: int = 0
    finished: int = 0
    results: dict[int, Any] = field(default_factory=dict)


class Sessions:
    """Makes a transaction that is sent again take effect once. The least recently used sessions expire."""

    def __init__(self, table: Table) -> None:
        self._table = table
        stored = table.database.execute("SELECT id, state FROM sessions")
        sessions = [(id, _Session(*unpack(state))) for id, state in stored]
        self._sessions = OrderedDict(sorted(sessions, key=lambda pair: pair[1].used))
        self._changed: set[bytes] = set()

    def earlier_result(self, transaction: Transaction, revision: int) -> Result | None:
        """Return the result if the transaction must not run now."""
        session = self._sessions.get(transaction.session) or _Session(self._table.header.session_floor)
        if transaction.sequence in session.results:
            return Result(*session.results[transaction.sequence])
        if transaction.sequence < session.finished or transaction.seen < session.floor:
            return Result(Status.SESSION_EXPIRED, revision)
        return None

    def record(self, transaction: Transaction, result: Result) -> None:
        header, id = self._table.header, transaction.session
        session = self._sessions.pop(id, None) or _Session(header.session_floor)
        self._sessions[id] = session
        session.used, session.finished = result.revision, max(session.finished, transaction.finished)
        results = session.results
        while results and (oldest := next(iter(results))) < session.finished:
            del results[oldest]
        results[transaction.sequence] = result
        self._changed.add(id)
        if len(self._sessions) > MAX_SESSIONS:
            id, expired = self._sessions.popitem(last=False)
            header.session_floor = expired.used
            self._changed.add(id)

    def save(self) -> None:
        execute = self._table.database.execute
        for id in self._changed:
            if session := self._sessions.get(id):
                state = session.floor, session.used, session.finished, session.results
                execute("INSERT OR REPLACE INTO sessions VALUES (?, ?)", (id, pack(state)))
            else:
                execute("DELETE FROM sessions WHERE id = ?", (id,))
        self._changed.clear()


class StateMachine:
    """The replicated state of one member.

    Attributes:
        next_due: The Unix time at which the next row expires.
        changed_files: The published keys that have changed, and whether each was absent before. The member clears it.
        released: The digests of large values that may no longer be needed. The member clears it.
        hashes: The table's hash at the last few transactions without operations, by revision.
        last_change: The revision of the last change of a row, as far as it is known.
    """

    def __init__(self, table: Table, values: Values) -> None:
        self.table, self._values = table, values
        self.sessions = Sessions(table)
        self.changed_files: dict[bytes, bool] = {}
        self.released: set[bytes] = set()
        self.hashes: dict[int, int] = {}
        self.last_change = self._recent_floor = table.header.revision
        self._recent: deque[tuple[int, bytes]] = deque()
        self.next_due = math.inf
        self._find_next_due()

    def apply(self, index: int, entry: LogEntry) -> Steps[Result | None]:
        """Apply the next entry. The table must be neither read nor committed until the generator has ended."""
        header, result = self.table.header, None
        if entry.data:
            time, skip_to, transaction = unpack(entry.data)
            header.offset = max(header.offset, skip_to - index)
            if transaction is None:
                yield from self._expire(header.offset + index, time)
            else:
                result = yield from self._run(Transaction(*transaction), entry, header.offset + index, time)
        if entry.membership is None:
            header.applied = Applied(index, entry.term, *header.applied[2:])
        else:
            header.applied = Applied(index, entry.term, index, entry.membership)
        return result

    def changed_since(self, revision: int) -> list[bytes] | None:
        """Return the keys that have changed after a revision, or None if that is no longer known."""
        if revision < self._recent_floor:
            return None
        keys = set()
        for changed, key in reversed(self._recent):
            if changed <= revision:
                break
            keys.add(key)
        return list(keys)

    def _run(self, transaction: Transaction, entry: LogEntry, revision: int, time: float) -> Steps[Result]:
        if earlier := self.sessions.earlier_result(transaction, revision):
            return earlier
        if transaction.seen >= revision:
            status, deleted = Status.ROLLED_BACK, 0
        elif transaction.parts:
            status = yield from self._check(self._parts(transaction), dict(entry.values), revision)
            deleted = 0 if status else (yield from self._write(self._parts(transaction), revision, time))
        else:
            operations = _operations(transaction.operations)
            status = yield from self._check(iter(operations), dict(entry.values), revision)
            deleted = 0 if status else (yield from self._write(iter(operations), revision, time))
        result = Result(status, revision, deleted)
        self.sessions.record(transaction, result)
        return result

    def _parts(self, transaction: Transaction) -> Iterator[Any]:
        for digest in transaction.parts:
            try:
                data = self._values.path(digest).read_bytes()
            except FileNotFoundError:
                data = b""
            if hashlib.sha256(data).digest() != digest:
                raise TableDamaged("a part of the next transaction is missing or damaged")
            yield from _operations(data)

    def _check(self, operations: Iterator[Any], values: dict[bytes, int], revision: int) -> Steps[Status]:
        """Evaluate the comparisons, and validate everything: an entry that raised an error would stop all members."""
        written: set[bytes] = set()
        count = 0
        for count, operation in enumerate(operations, 1):
            match operation:
                case (Operation.IF_REVISION, bytes(key), int(expected)) if not written:
                    row = self.table.get(key, value=False)
                    if expected not in ((ABSENT,) if row is None else (row.revision, PRESENT)):
                        return Status.FAILED
                case (Operation.IF_NOT_WRITTEN, bytes(label), int(since)) if not written:
                    if any(row.revision > since for row in self.table.labelled(label, label + b"\0")):
                        return Status.FAILED
                case (Operation.PUT, bytes(key), *fields) if key not in written and _is_put(
                    key, fields, values
                ):
                    written.add(key)
                case (Operation.DELETE, bytes(key)) if key not in written:
                    written.add(key)
                case _:
                    return Status.INVALID
            if not count % _STEP:
                yield
        if not count:
            self.hashes = dict([*self.hashes.items(), (revision, self.table.header.hash)][-_RECENT_HASHES:])
        return Status.COMMITTED

    def _write(self, operations: Iterator[Any], revision: int, time: float) -> Steps[int]:
        deleted = 0
        for count, operation in enumerate(operations, 1):
            if operation[0] == Operation.PUT:
                self._put(operation, revision, time)
            elif operation[0] == Operation.DELETE and (row := self.table.get(operation[1])):
                self._delete(row, revision, time)
                deleted += 1
            if not count % _STEP:
                yield
        return deleted

    def _put(self, operation: Any, revision: int, time: float) -> None:
        _, key, value, size, digest, label, summary, ttl, keeper, replace = operation
        old = self.table.get(key)
        if old is not None and not replace:
            return
        expires = None if ttl is None else time + ttl
        self.table.put(Row(key, revision, size, digest, label, summary, expires, keeper, value), old)
        self._note_change(key, old, revision, time, removed=False)
        if old is not None and old.label != label:
            self._release(old.label)
        if expires is not None:
            self.next_due = min(self.next_due, expires)

    def _delete(self, row: Row, revision: int, time: float) -> None:
        self.table.delete(row)
        self._note_change(row.key, row, revision, time, removed=True)
        self._release(row.label)

    def _release(self, label: bytes | None) -> None:
        if label is not None and not self._is_kept(label) and self.table.release(label):
            self._find_next_due()

    def _is_kept(self, keeper: bytes | None) -> bool:
        return keeper is not None and next(self.table.labelled(keeper, keeper + b"\0"), None) is not None

    def _note_change(self, key: bytes, old: Row | None, revision: int, time: float, *, removed: bool) -> None:
        if old is not None:
            self.table.history.add(old, revision, time, removed=removed)
            if old.value is None:
                self.released.add(old.digest)
        if key.startswith(FILE):
            self.changed_files.setdefault(key, old is None)
            self.table.database.execute(
                "INSERT OR REPLACE INTO unsynced_files VALUES (?, ?)", (key, revision)
            )
        self.last_change = revision
        self._recent.append((revision, key))
        if len(self._recent) > _RECENT_CHANGES:
            self._recent_floor = self._recent.popleft()[0]

    def _expire(self, revision: int, time: float) -> Steps[None]:
        count = 0
        while (due := self.table.next_due()) is not None and due[0] <= time:
            row = self.table.get(due[1])
            if row is None:
                raise TableDamaged("an index has a row that the table lacks")
            if self._is_kept(row.keeper):
                self.table.hold(row.key)
            else:
                self._delete(row, revision, time)
            if not (count := count + 1) % _STEP:
                yield
        self._find_next_due()

    def _find_next_due(self) -> None:
        due = self.table.next_due()
        self.next_due = math.inf if due is None else due[0]


def _operations(data: bytes) -> tuple[Any, ...]:
    """Unpack operations. Anything else becomes one invalid operation."""
    try:
        operations = unpack(data)
    except (ValueError, TypeError):
        operations = None
    return operations if type(operations) is tuple else (None,)


def _is_put(key: bytes, fields: list[Any], values: dict[bytes, int]) -> bool:
    match fields:
        case [
            None | bytes() as value,
            int(size),
            bytes(digest),
            None | bytes(),
            None | bytes(),
            None | float() as ttl,
            None | bytes(),
            bool(),
        ] if type(size) is int and 0 < len(key) <= MAX_KEY and (ttl is None or abs(ttl) < 1e12):
            if key.startswith(FILE) and not _is_file_name(key.removeprefix(FILE)):
                return False
            if value is None:
                return values.get(digest) == size
            return len(value) == size <= MAX_INLINE_VALUE and hashlib.sha256(value).digest() == digest
    return False


def _is_file_name(name: bytes) -> bool:
    try:
        return name.endswith(_SUFFIX) and is_name(name.removesuffix(_SUFFIX).decode())
    except UnicodeDecodeError:
        return False
