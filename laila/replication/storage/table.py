"""The table: the state that the log's entries have produced, in a SQLite database.

The applied index is part of the same SQLite transaction as the rows. So the table needs no fsync before an answer: what
a crash takes from it is applied again from the log. Each page has a checksum (`pages`), so no query gives a wrong
answer. Each row has one too, and the XOR of those is the hash by which members are compared and copies are verified.
"""

from __future__ import annotations

import contextlib
import errno
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from dataclasses import fields as fields_of
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Any

import apsw

from laila.errors import HistoryCompacted, UpgradeRequired
from laila.replication.commands import Row, pack, row_of, unpack
from laila.replication.raft.log import Applied
from laila.replication.raft.messages import membership_from_wire
from laila.replication.storage import history, pages
from laila.system.files.durable_files import sync_file
from laila.version import LEVEL, full_version

PAGE_BYTES = 2 << 20
"""The size at which an answer with many rows ends."""
ROW_OVERHEAD = 150
_WRONG_CHECKSUM = "a row does not match its checksum"
CACHE_KIB = 16384

# `held` marks a row that has expired while its anchor existed. It is this member's own note, and not replicated. SQLite
# stores 0 and 1 in the same number of bytes, so it changes them in place instead of writing the row's value again.
_SCHEMA = f"""
PRAGMA auto_vacuum = INCREMENTAL;
BEGIN;
CREATE TABLE rows (
    key BLOB NOT NULL UNIQUE, revision INTEGER, size INTEGER, digest BLOB, label BLOB, summary BLOB, expires REAL,
    anchor BLOB, checksum INTEGER, held INTEGER DEFAULT 0, value BLOB
);
CREATE INDEX rows_by_label ON rows (label, key) WHERE label IS NOT NULL;
CREATE INDEX rows_by_expiry ON rows (expires, key) WHERE expires IS NOT NULL AND held = 0;
CREATE INDEX rows_held ON rows (anchor, expires, key) WHERE held = 1;
CREATE INDEX rows_files ON rows (digest) WHERE value IS NULL;
CREATE TABLE sessions (id BLOB PRIMARY KEY, state BLOB, checksum INTEGER) WITHOUT ROWID;
CREATE TABLE unsynced_files (key BLOB PRIMARY KEY, revision INTEGER) WITHOUT ROWID;
CREATE TABLE header (state BLOB, checksum INTEGER);
{history.SCHEMA}
COMMIT;
"""
_FIELDS = "key, revision, size, digest, label, summary, expires, anchor"
COLUMNS = f"{_FIELDS}, value, checksum"
_WITHOUT_VALUE = f"{_FIELDS}, NULL, checksum"
INSERT = f"INSERT OR REPLACE INTO rows ({COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"  # noqa: S608


Rows = tuple[list[Any], bool]
"""The fields of as many rows as fit into an answer, and whether there may be more."""


class TableDamaged(Exception):
    """The table has lost rows, or has wrong ones. Only another member can replace it."""


def is_damage(error: BaseException) -> bool:
    """Whether an error means that a table is damaged, rather than that its disk is unusable for now."""
    return isinstance(error, TableDamaged) or pages.is_unreadable(error)


@contextlib.contextmanager
def disk_errors() -> Iterator[None]:
    """Raise the errors of SQLite as OSError, unless they mean damage."""
    try:
        yield
    except apsw.Error as error:
        if is_damage(error):
            raise
        raise as_os_error(error) from error


def as_os_error(error: Exception) -> OSError:
    if isinstance(error, OSError):
        return error
    # SQLite reports a disk without space for the index of its log as an I/O error.
    code = getattr(error, "extendedresult", None)
    is_full = isinstance(error, apsw.FullError) or code == apsw.SQLITE_IOERR_SHMSIZE
    return OSError(errno.ENOSPC if is_full else errno.EIO, f"{type(error).__name__}: {error}")


@dataclass(slots=True)
class Header:
    """The table's state besides its rows.

    Attributes:
        offset: The revision of an entry minus its index.
        session_floor: The highest revision at which a session that has expired was used.
        totals: The number and the size of the rows, by the first byte of their keys.
        clock_error: The seconds by which the clock of the only voter was ahead when it became the only one.
        history_start: The revision at which the store was created, or last recovered.
        level: The store's compatibility level. It uses no log entry and no format of a higher one.
    """

    applied: Applied = field(default_factory=Applied)
    offset: int = 0
    hash: int = 0
    session_floor: int = 0
    totals: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    clock_error: float = 0.0
    history_start: int = 0
    level: int = 1

    @property
    def revision(self) -> int:
        return self.offset + self.applied.position

    @property
    def size(self) -> int:
        """The bytes of all values."""
        return sum(size for _, size in self.totals.values())

    def require_in_history(self, revision: int) -> None:
        """Raise HistoryCompacted if a watcher at this revision may have seen writes that the store does not have."""
        if not self.history_start <= revision <= self.revision:
            raise HistoryCompacted(
                f"version {revision} is from another store, or from before a recovery or a restore, which may have "
                "undone writes; watch again without after="
            )

    def pack(self) -> bytes:
        numbers = self.offset, self.hash, self.session_floor
        return pack((self.applied, *numbers, self.totals, self.clock_error, self.history_start, self.level))

    @classmethod
    def unpack(cls, data: bytes) -> Header:
        """Decode a header. Raises UpgradeRequired for one of a later release."""
        (*position, members), *others = unpack(data)
        if len(others) >= len(fields_of(cls)):
            raise too_new("its table has a header of another format")
        header = cls(Applied._make((*position, membership_from_wire(members))), *others)
        if header.level > LEVEL:
            raise too_new(f"its compatibility level is {header.level}")
        return header


def too_new(evidence: str) -> UpgradeRequired:
    return UpgradeRequired(
        f"the store needs a later release than laila {full_version()}, because {evidence}; upgrade this node or "
        "program, since a finished upgrade cannot be rolled back"
    )


def checksum_of(fields: object) -> int:
    return int.from_bytes(blake2b(pack(fields), digest_size=8).digest(), signed=True)


def verified(fields: Any) -> Row:
    """Return the row for the `COLUMNS` of a query. Its value is verified by whoever uses it. Raises TableDamaged."""
    if checksum_of(fields[:8]) != fields[9]:
        raise TableDamaged(_WRONG_CHECKSUM)
    return Row._make(fields[:9])


def verified_page(query: Iterable[Any]) -> tuple[list[Any], bool]:
    """Return the next `COLUMNS` of a query that fit into an answer, and whether that is full.

    This is `verified` for many, in half the time. Where a join has found no row, the page has None.
    """
    page: list[Any] = []
    stored = []
    checksums = bytearray()
    size = 0
    for fields in query:
        size += ROW_OVERHEAD
        if fields[0] is None:
            page.append(None)
        else:
            packed = pack(fields[:8])
            page.append(fields)
            stored.append(fields[9])
            checksums += blake2b(packed, digest_size=8).digest()
            size += len(packed) + len(fields[8] or b"")
        if size >= PAGE_BYTES:
            break
    if list(struct.unpack(f">{len(stored)}q", checksums)) != stored:
        raise TableDamaged(_WRONG_CHECKSUM)
    return page, size >= PAGE_BYTES


def _answer(query: Iterable[Any]) -> Rows:
    page, is_full = verified_page(query)
    return [fields and fields[:9] for fields in page], is_full


def size_of(row: Row) -> int:
    """Return about how many bytes a row takes in an answer."""
    key, _, _, _, label, summary, _, anchor, value = row
    return (
        ROW_OVERHEAD
        + len(key)
        + len(label or b"")
        + len(summary or b"")
        + len(anchor or b"")
        + len(value or b"")
    )


def create(path: Path) -> apsw.Connection:
    """Create an empty table that is not durable yet, and begin a transaction. Finish it with `seal`."""
    database = pages.connect(path, create=True)
    database.execute(f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {_SCHEMA} BEGIN;").fetchall()
    return database


def seal(
    database: apsw.Connection, path: Path, header: Header, end: history.HistoryPage | None = None
) -> None:
    """Finish a table from `create`, and make it durable. Without the `end` of a history, it keeps no part of one."""
    with contextlib.closing(database):
        database.execute("INSERT INTO header VALUES (?, ?)", (state := header.pack(), checksum_of(state)))
        if end is None:
            database.execute("DELETE FROM history")
            end = history.HistoryPage(header.revision, 0, ())
        database.execute("UPDATE history_state SET floor = ?, emptied = ?", (end.floor, end.emptied))
        database.execute("COMMIT")
        database.pragma("journal_mode", "WAL")
    sync_file(path)


def _require_file(path: Path) -> None:
    if not path.exists() or path.stat().st_size < pages.PAGE:  # SQLite would take it for a new database
        raise TableDamaged("it is missing or empty")


class Reader:
    """Reads a table in one SQLite transaction. Its methods raise TableDamaged, PageDamaged and apsw.Error."""

    def __init__(self, path: Path, *, verify: bool = True) -> None:
        _require_file(path)
        self.path = path
        self.database = pages.connect(path, verify=verify)
        self._execute: Callable[..., Any] = self.database.execute
        try:
            self._begin()
        except BaseException:
            self.database.close(True)
            raise

    def _begin(self) -> None:
        self._execute("BEGIN")
        state, checksum = self._execute("SELECT state, checksum FROM header").fetchone() or (b"", None)
        if checksum_of(state) != checksum:
            raise TableDamaged("its header does not match its checksum")
        self.header = Header.unpack(state)

    def get(self, key: bytes, *, value: bool = True) -> Row | None:
        fields = self._execute(_GET if value else _STAT, (key,)).fetchone()
        return None if fields is None else verified(fields)

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Yield the rows with `start <= key < end` in order, without their values."""
        return map(verified, self._execute(_SCAN, (start, end)))

    def labelled(self, start: bytes, end: bytes, after_key: bytes = b"") -> Iterator[Row]:
        """Yield the rows from the label `start` up to before `end`, in order and without their values."""
        return map(verified, self._execute(_LABELLED, (start, after_key, end)))

    def page_of_keys(self, keys: Sequence[bytes], *, values: bool) -> Rows:
        """Return the rows of the first keys, with None for an absent one."""
        if not keys:
            return [], False
        return _answer(self._execute(_GET_MANY if values else _STAT_MANY, (apsw.carray(tuple(keys)),)))

    def page_of_range(self, start: bytes, end: bytes) -> Rows:
        """Return the first rows of `scan`."""
        return _answer(self._execute(_SCAN, (start, end)))

    def page_of_labels(self, start: bytes, end: bytes, after_key: bytes, *, values: bool, limit: int) -> Rows:
        """Return the first rows of `labelled`. A `limit` of 0 is none."""
        query = self._execute(_LABELLED_VALUES if values else _LABELLED, (start, after_key, end))
        rows, is_full = _answer(islice(query, limit or None))
        return rows, is_full or 0 < limit == len(rows)

    def written(self, start: bytes, end: bytes, first: history.Position, limit: int) -> list[history.Event]:
        """Return the writes of the rows from the label `start` up to before `end`, from a position on."""
        return list(map(history.Event._make, self._execute(_WRITTEN, (start, end, *first, limit))))

    def has_more_labelled(self, start: bytes, end: bytes, count: int) -> bool:
        """Return whether more than this many rows have a label from `start` up to before `end`."""
        query = "SELECT 1 FROM rows WHERE label >= ? AND label < ? LIMIT 1 OFFSET ?"
        return self._execute(query, (start, end, count)).get is not None

    def last_write(self, label: bytes) -> int:
        """Return the highest revision of the rows with this label, or 0."""
        query = "SELECT max(revision) FROM rows WHERE label = ? AND label IS NOT NULL"
        return self._execute(query, (label,)).get or 0

    def large_values(self) -> list[tuple[bytes, int]]:
        """Return the digest and the size of each value that is a file."""
        return list(self._execute("SELECT digest, size FROM rows INDEXED BY rows_files WHERE value IS NULL"))

    def keys_with(self, digest: bytes) -> list[bytes]:
        """Return the keys of the rows that have this large value."""
        return [
            key
            for (key,) in self._execute("SELECT key FROM rows WHERE digest = ? AND value IS NULL", (digest,))
        ]

    def sessions(self) -> list[tuple[bytes, bytes]]:
        """Return the id and the packed state of each session."""
        stored = list(self._execute("SELECT id, state, checksum FROM sessions"))
        if any(checksum_of((id, state)) != checksum for id, state, checksum in stored):
            raise TableDamaged("a session does not match its checksum")
        return [(id, state) for id, state, _ in stored]


def get_each(table: Reader, keys: Sequence[bytes], *, values: bool) -> Iterator[Row | None]:
    """Yield what `Reader.get` returns for each key, in a third of its time. Only a page is in memory at once."""
    if len(keys) <= 2:  # too few for that
        yield from (table.get(key, value=values) for key in keys)
        return
    start = 0
    while start < len(keys):
        page, _ = table.page_of_keys(keys[start:], values=values)
        yield from (fields and row_of(fields) for fields in page)
        start += len(page)


def positions(table: Reader, start: bytes, end: bytes) -> Iterable[tuple[int, bytes]]:
    """Yield the revision and the key of each row from the label `start` up to before `end`, in that order."""
    yield from table.database.execute(_POSITIONS, (start, end))


def put_sessions(database: apsw.Connection, sessions: Iterable[Sequence[bytes]]) -> None:
    rows = ((id, state, checksum_of((id, state))) for id, state in sessions)
    database.executemany("INSERT OR REPLACE INTO sessions VALUES (?, ?, ?)", rows)


class TableFile(Reader):
    """An open table. Changes are in one transaction until `commit`. Only one process may use it at a time."""

    def __init__(self, path: Path) -> None:
        _require_file(path)
        with pages.private_index(path, self.close):
            super().__init__(path)

    def _begin(self) -> None:
        self._execute(
            "PRAGMA synchronous = NORMAL; PRAGMA checkpoint_fullfsync = ON; PRAGMA wal_autocheckpoint = 0;"
            f"PRAGMA secure_delete = OFF; PRAGMA cache_size = -{CACHE_KIB}; PRAGMA temp_store = MEMORY"
        ).fetchall()
        super()._begin()
        self.history = history.History(self.database)
        self._saved_header = self.header.pack()

    def replace(self, old: Row | None, row: Row) -> None:
        """Write a row in place of the one that its key has now."""
        key, revision, size, digest, label, summary, expires, anchor, value = row
        checksum = checksum_of(row[:8])
        if old is None:
            self._count(key, 1, size, checksum)
            self._execute(INSERT, (*row, checksum))
            return
        self._count(key, 0, size - old.size, checksum ^ checksum_of(old[:8]))
        if (old.label, old.anchor) == (label, anchor) and old.expires is expires is None:
            # SQLite leaves an index alone only if the statement names none of its columns.
            self._execute(_UPDATE, (revision, size, digest, summary, value, checksum, key))
        else:
            self._execute(INSERT, (*row, checksum))

    def delete(self, row: Row) -> None:
        self._count(row.key, -1, -row.size, checksum_of(row[:8]))
        self._execute("DELETE FROM rows WHERE key = ?", (row.key,))

    def deadlines(self, *, held_by: bytes | None = None) -> Iterable[tuple[float, bytes]]:
        """Yield the expiry time and the key of the rows that an anchor holds, or none does, the earliest first."""
        if held_by is None:
            return self._execute(_UNHELD)  # type: ignore[no-any-return]
        return self._execute(_HELD, (held_by,))  # type: ignore[no-any-return]

    def anchors(self) -> list[bytes]:
        """Return the labels that hold a row."""
        return [anchor for (anchor,) in self._execute("SELECT DISTINCT anchor FROM rows WHERE held = 1")]

    def hold(self, key: bytes) -> None:
        """Note that an expired row stays for as long as its anchor does."""
        self._execute("UPDATE rows SET held = 1 WHERE key = ?", (key,))

    def uses(self, digest: bytes, *, history: bool = True) -> bool:
        """Whether a row has this large value, or else the history."""
        user = self._execute("SELECT 1 FROM rows WHERE digest = ? AND value IS NULL", (digest,)).fetchone()
        return user is not None or (history and self.history.size_of(digest) is not None)

    def size(self) -> int:
        """Return the bytes of the database."""
        return int(self._execute("PRAGMA page_count").get) * pages.PAGE

    def journal_size(self) -> int:
        """Return the bytes of SQLite's own log."""
        return Path(f"{self.path}-wal").stat().st_size

    def commit(self) -> None:
        """Make the changes visible to other connections."""
        if (state := self.header.pack()) != self._saved_header:
            self._execute("UPDATE header SET state = ?, checksum = ?", (state, checksum_of(state)))
            self._saved_header = state
        self._execute("COMMIT; BEGIN")

    def checkpoint(self, *, is_read: bool, shrink: int) -> bool:
        """Commit durably, and return whether the files may have unused space. Give back up to `shrink` pages.

        SQLite's log is moved into the database as a whole, or while a snapshot `is_read` not at all. A log that was
        moved in part, and then loses its end to damage, would mix two states
        (docs/evidence/sqlite-damaged-wal-mixes.sh).
        """
        self.commit()
        self._execute("COMMIT")
        if shrink and not is_read:
            self._execute(f"PRAGMA incremental_vacuum({shrink})").fetchall()
        sync_file(f"{self.path}-wal")
        unused = True
        if not is_read:
            pages.verify_log(self.database, self.path)
            busy, *_ = self._execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0]
            unused = not shrink or busy or self._execute("PRAGMA freelist_count").get
        self._execute("BEGIN")
        return bool(unused)

    def close(self, *, merge: bool = False) -> None:
        """Close the database, and discard what was not committed. With `merge`, it no longer needs SQLite's log."""
        with contextlib.suppress(apsw.ConnectionClosedError):
            self.database.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, int(not merge))
        self.database.close()

    def _count(self, key: bytes, rows: int, size: int, checksum: int) -> None:
        """Add a change of a key to the header's totals and hash."""
        header = self.header
        space = key[:1]
        total_rows, total_size = header.totals.get(space, (0, 0))
        header.totals[space] = total_rows + rows, total_size + size
        header.hash ^= checksum


_UPDATE = (
    "UPDATE rows SET revision = ?, size = ?, digest = ?, summary = ?, value = ?, checksum = ? WHERE key = ?"
)
_GET = f"SELECT {COLUMNS} FROM rows WHERE key = ?"  # noqa: S608
_STAT = f"SELECT {_WITHOUT_VALUE} FROM rows WHERE key = ?"  # noqa: S608
_SCAN = f"SELECT {_WITHOUT_VALUE} FROM rows WHERE key >= ? AND key < ? ORDER BY key"  # noqa: S608
_WANTED = "FROM (SELECT value AS wanted FROM carray(?)) LEFT JOIN rows ON key = wanted"
_GET_MANY = f"SELECT {COLUMNS} {_WANTED}"
_STAT_MANY = f"SELECT {_WITHOUT_VALUE} {_WANTED}"
_UNHELD = "SELECT expires, key FROM rows WHERE expires IS NOT NULL AND held = 0 ORDER BY expires, key"
_HELD = "SELECT expires, key FROM rows WHERE anchor = ? AND held = 1 ORDER BY expires, key"
_WRITTEN = (
    "SELECT revision, key, label, FALSE, NULL FROM rows INDEXED BY rows_by_label "
    "WHERE label IS NOT NULL AND label >= ? AND label < ? AND (revision, key) >= (?, ?) ORDER BY revision, key LIMIT ?"
)
_POSITIONS = (
    "SELECT revision, key FROM rows INDEXED BY rows_by_label "
    "WHERE label IS NOT NULL AND label >= ? AND label < ? ORDER BY revision, key"
)
_IN_LABELS = "FROM rows WHERE label IS NOT NULL AND (label, key) > (?, ?) AND label < ? ORDER BY label, key"
_LABELLED = f"SELECT {_WITHOUT_VALUE} {_IN_LABELS}"
_LABELLED_VALUES = f"SELECT {COLUMNS} {_IN_LABELS}"
