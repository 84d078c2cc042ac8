"""Snapshots: the table at one revision, read page by page while writes go on. Backups, rebuilds and scrubs use them."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from laila.errors import Corrupt
from laila.replication.commands import FILE
from laila.replication.storage import table
from laila.replication.storage.table import COLUMNS, INSERT, PAGE_BYTES, ROW_OVERHEAD, Header, TableDamaged

Page = Sequence[Sequence[Any]]
"""Rows in the order of their keys. Each has the fields of a `Row`, its checksum, and when it is due."""

FOREIGN = -1
"""The revision in `unsynced_files` of a key that is new here, so that a file with its name is somebody else's."""


class Snapshot:
    """The committed state of a table. Thread-safe. Its methods raise TableDamaged and sqlite3.Error."""

    def __init__(self, path: Path) -> None:
        self._database = table.connect(path)
        self._lock = threading.Lock()
        self._database.execute("BEGIN")
        self.header = table.read_header(self._database)
        self.sessions = self._database.execute("SELECT id, state FROM sessions").fetchall()
        self._read_up_to, self._hash = b"", 0

    def page(self, after: bytes, max_value_bytes: float = math.inf) -> Page:
        """Return the rows after a key; none at the end. Rows that are missing are noticed there."""
        rows, size, hash = [], 0, 0
        query = f"SELECT {COLUMNS}, due FROM rows WHERE key > ? ORDER BY key"  # noqa: S608
        with self._lock:
            for fields in self._database.execute(query, (after,)):
                row = table.verified(fields)
                rows.append(fields)
                hash ^= fields[9]
                size += ROW_OVERHEAD + len(row.key) + len(row.label or b"") + len(row.value or b"")
                max_value_bytes -= row.size
                if size >= PAGE_BYTES or max_value_bytes <= 0:
                    break
            if after == self._read_up_to and rows:
                self._read_up_to, self._hash = rows[-1][0], self._hash ^ hash
            elif after == self._read_up_to and self._hash != self.header.hash:
                raise TableDamaged("its rows do not match its hash")
        return rows

    def check_structure(self) -> None:
        """Verify that the indexes agree with the rows."""
        with self._lock:
            (result,) = self._database.execute("PRAGMA integrity_check(1)").fetchone()
        if result != "ok":
            raise TableDamaged(result)

    def close(self) -> None:
        self._database.interrupt()
        with self._lock:
            self._database.close()


class SnapshotWriter:
    """Builds a new table at `path` from the pages of another member's snapshot."""

    def __init__(self, path: Path, header: Header, sessions: Sequence[Sequence[bytes]]) -> None:
        self.path, self.header = path, header
        self._database = table.create(path)
        self._database.executemany("INSERT INTO sessions VALUES (?, ?)", sessions)
        self._hash = 0

    def add(self, page: Page) -> None:
        for fields in page:
            self._hash ^= fields[9]
        self._database.executemany(INSERT, page)
        files = ((fields[0], FOREIGN) for fields in page if fields[0].startswith(FILE))
        self._database.executemany("INSERT INTO unsynced_files VALUES (?, ?)", files)

    def finish(self) -> None:
        """Make the table durable. Raises Corrupt if it is incomplete."""
        if self._hash != self.header.hash:
            raise Corrupt("the snapshot does not match its hash")
        table.seal(self._database, self.path, self.header)

    def review_files(self, keys: Iterable[bytes]) -> None:
        """Have these published files checked against the finished table, which may no longer have their keys."""
        with contextlib.closing(table.connect(self.path)) as database:
            database.execute("BEGIN")
            database.executemany(
                "INSERT OR REPLACE INTO unsynced_files VALUES (?, 0)", ((key,) for key in keys)
            )
            database.execute("COMMIT")

    def discard(self) -> None:
        self._database.close()
        self.path.unlink(missing_ok=True)
