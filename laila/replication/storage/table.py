"""The table: the state that the log's entries have produced, in a SQLite database.

The applied index is part of the same SQLite transaction as the rows. So the table needs no fsync before an answer: what
a crash takes from it is applied again from the log. Each row has a checksum, and the XOR of all checksums is the hash
by which members are compared.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any

from laila.common.system.durable_files import sync_file
from laila.replication.commands import Row, pack, unpack
from laila.replication.raft.log import Applied
from laila.replication.raft.messages import membership_from_wire
from laila.replication.storage import history

PAGE_BYTES = 2 << 20
"""The size at which an answer with many rows ends."""
ROW_OVERHEAD = 150

# `due` is `expires`, or NULL while a keeper holds the row.
_SCHEMA = f"""
PRAGMA auto_vacuum = INCREMENTAL;
BEGIN;
CREATE TABLE rows (
    key BLOB NOT NULL UNIQUE, revision INTEGER, size INTEGER, digest BLOB, label BLOB, summary BLOB, expires REAL,
    keeper BLOB, checksum INTEGER, due REAL, value BLOB
);
CREATE INDEX rows_by_label ON rows (label, key) WHERE label IS NOT NULL;
CREATE INDEX rows_by_due ON rows (due, key) WHERE due IS NOT NULL;
CREATE INDEX rows_held ON rows (keeper) WHERE keeper IS NOT NULL AND due IS NULL;
CREATE INDEX rows_files ON rows (digest) WHERE value IS NULL;
CREATE TABLE sessions (id BLOB PRIMARY KEY, state BLOB) WITHOUT ROWID;
CREATE TABLE unsynced_files (key BLOB PRIMARY KEY, revision INTEGER) WITHOUT ROWID;
CREATE TABLE header (state BLOB, checksum INTEGER);
{history.SCHEMA}
COMMIT;
"""
_FIELDS = "key, revision, size, digest, label, summary, expires, keeper"
COLUMNS = f"{_FIELDS}, value, checksum"
_WITHOUT_VALUE = f"{_FIELDS}, NULL, checksum"
INSERT = f"INSERT OR REPLACE INTO rows ({COLUMNS}, due) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"  # noqa: S608


class TableDamaged(Exception):
    """The table has lost rows, or has wrong ones."""


@dataclass(slots=True)
class Header:
    """The table's state besides its rows.

    Attributes:
        offset: The revision of an entry minus its index.
        session_floor: The highest revision at which a session that has expired was used.
        totals: The number and the size of the rows, by the first byte of their keys.
    """

    applied: Applied = field(default_factory=Applied)
    offset: int = 0
    hash: int = 0
    session_floor: int = 0
    totals: dict[bytes, tuple[int, int]] = field(default_factory=dict)

    @property
    def revision(self) -> int:
        return self.offset + self.applied.position

    def pack(self) -> bytes:
        return pack((self.applied, self.offset, self.hash, self.session_floor, self.totals))

    @classmethod
    def unpack(cls, data: bytes) -> Header:
        (*position, members), *others = unpack(data)
        return cls(Applied._make((*position, membership_from_wire(members))), *others)


def checksum_of(fields: object) -> int:
    return int.from_bytes(blake2b(pack(fields), digest_size=8).digest(), signed=True)


def verified(fields: Any) -> Row:
    """Return the row for the `COLUMNS` of a query. Its value is verified by whoever uses it. Raises TableDamaged."""
    if checksum_of(fields[:8]) != fields[9]:
        raise TableDamaged("a row does not match its checksum")
    return Row._make(fields[:9])


def connect(path: Path, mode: str = "rw") -> sqlite3.Connection:
    return sqlite3.connect(
        f"{path.as_uri()}?mode={mode}", uri=True, isolation_level=None, check_same_thread=False
    )


def create(path: Path) -> sqlite3.Connection:
    """Create an empty table that is not durable yet, and begin a transaction. Finish it with `seal`."""
    database = connect(path, "rwc")
    database.executescript(f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {_SCHEMA} BEGIN;")
    return database


def seal(database: sqlite3.Connection, path: Path, header: Header) -> None:
    """Finish a table from `create`, and make it durable."""
    with contextlib.closing(database):
        database.execute("INSERT INTO header VALUES (?, ?)", (state := header.pack(), checksum_of(state)))
        database.execute("UPDATE history_state SET floor = ?", (header.revision,))
        database.execute("COMMIT")
        database.execute("PRAGMA journal_mode = WAL")
    sync_file(path)


def read_header(database: sqlite3.Connection) -> Header:
    state, checksum = database.execute("SELECT state, checksum FROM header").fetchone() or (b"", None)
    if checksum_of(state) != checksum:
        raise TableDamaged("its header does not match its checksum")
    return Header.unpack(state)


class Table:
    """An open table. Changes are in one transaction until `commit`. Methods raise TableDamaged and sqlite3.Error."""

    def __init__(self, path: Path) -> None:
        if not path.exists():
            raise TableDamaged("it is missing")
        self.path = path
        self.database = connect(path)
        try:
            self.database.executescript(
                "PRAGMA synchronous = NORMAL; PRAGMA wal_autocheckpoint = 0; PRAGMA secure_delete = OFF;"
                "PRAGMA cache_size = -16384; PRAGMA temp_store = MEMORY; BEGIN;"
            )
            self.header = read_header(self.database)
            self.history = history.History(self.database)
        except BaseException:
            self.database.close()
            raise
        self._execute = self.database.execute
        self._saved_header = self.header.pack()

    def get(self, key: bytes, *, value: bool = True) -> Row | None:
        fields = self._execute(_GET if value else _STAT, (key,)).fetchone()
        return None if fields is None else verified(fields)

    def put(self, row: Row, replaced: Row | None) -> None:
        if replaced is not None:
            self._count(replaced, -1)
        self._execute(INSERT, (*row, self._count(row, 1), row.expires))

    def delete(self, row: Row) -> None:
        self._count(row, -1)
        self._execute("DELETE FROM rows WHERE key = ?", (row.key,))

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Yield the rows with `start <= key < end` in order, without their values."""
        return map(verified, self._execute(_SCAN, (start, end)))

    def labelled(self, start: bytes, end: bytes, after_key: bytes = b"") -> Iterator[Row]:
        """Yield the rows from the label `start` up to before `end`, in order and without their values."""
        return map(verified, self._execute(_LABELLED, (start, after_key, end)))

    def next_due(self) -> tuple[float, bytes] | None:
        """Return the time and the key of the row that expires first."""
        query = "SELECT due, key FROM rows WHERE due IS NOT NULL ORDER BY due, key LIMIT 1"
        due: tuple[float, bytes] | None = self._execute(query).fetchone()
        return due

    def hold(self, key: bytes) -> None:
        """Keep a row from expiring until its keeper is released."""
        self._execute("UPDATE rows SET due = NULL WHERE key = ?", (key,))

    def release(self, keeper: bytes) -> bool:
        """Let the rows expire that this label has held, and return whether there were any."""
        query = "UPDATE rows SET due = expires WHERE keeper = ? AND keeper IS NOT NULL AND due IS NULL"
        return self._execute(query, (keeper,)).rowcount > 0

    def uses(self, digest: bytes) -> bool:
        """Whether a row or the history has this large value."""
        user = self._execute("SELECT 1 FROM rows WHERE digest = ? AND value IS NULL", (digest,)).fetchone()
        return user is not None or self.history.uses(digest)

    def commit(self, *, durable: bool, shrink: bool = False) -> bool:
        """Make the changes visible to other connections, and return whether the files have unused space.

        With `shrink`, some of that space is returned to the file system.
        """
        if (state := self.header.pack()) != self._saved_header:
            self._execute("UPDATE header SET state = ?, checksum = ?", (state, checksum_of(state)))
            self._saved_header = state
        self._execute("COMMIT")
        unused = True
        if shrink:
            self.database.executescript("PRAGMA incremental_vacuum(4096)")
        if durable:
            sync_file(
                f"{self.path}-wal"
            )  # SQLite's checkpoint skips its fsync while a snapshot is being read
            self._execute("PRAGMA busy_timeout = 0")
            busy, *_ = self._execute(
                f"PRAGMA wal_checkpoint({'TRUNCATE' if shrink else 'PASSIVE'})"
            ).fetchone()
            self._execute("PRAGMA busy_timeout = 5000")
            unused = not shrink or busy or self._execute("PRAGMA freelist_count").fetchone()[0]
        self._execute("BEGIN")
        return bool(unused)

    def close(self) -> None:
        """Close the database, and discard what was not committed."""
        self.database.close()

    def _count(self, row: Row, sign: int) -> int:
        """Add a row to the header's totals, or subtract it. Return its checksum."""
        header, checksum, space = self.header, checksum_of(row[:8]), row.key[:1]
        count, size = header.totals.get(space, (0, 0))
        header.totals[space] = count + sign, size + sign * row.size
        header.hash ^= checksum
        return checksum


_GET = f"SELECT {COLUMNS} FROM rows WHERE key = ?"  # noqa: S608
_STAT = f"SELECT {_WITHOUT_VALUE} FROM rows WHERE key = ?"  # noqa: S608
_SCAN = f"SELECT {_WITHOUT_VALUE} FROM rows WHERE key >= ? AND key < ? ORDER BY key"  # noqa: S608
_LABELLED = (
    f"SELECT {_WITHOUT_VALUE} FROM rows WHERE label IS NOT NULL AND (label, key) > (?, ?) AND label < ? "  # noqa: S608
    "ORDER BY label, key"
)
