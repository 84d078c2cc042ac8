"""Snapshots: the table at one revision, read page by page while writes go on. Long reads and rebuilds use them."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

import apsw

from laila.errors import Corrupt, NotFound
from laila.replication.commands import FILE
from laila.replication.storage import history, pages, table
from laila.replication.storage.history import HistoryPage
from laila.replication.storage.table import (
    COLUMNS,
    INSERT,
    Header,
    Reader,
    TableDamaged,
)

Page = Sequence[Sequence[Any]]
"""Rows in the order in which they are stored. Each has the fields of a `Row`, and its checksum.

In the order of their keys, which are random, nearly every row would need a read of its own.
"""
_ROWS = f"SELECT {COLUMNS} FROM rows"  # noqa: S608
_FIRST_ROWS = f"{_ROWS} ORDER BY rowid"
_NEXT_ROWS = f"{_ROWS} WHERE rowid > (SELECT rowid FROM rows WHERE key = ?) ORDER BY rowid"  # noqa: S608

_SALVAGE_ROWS = 200
FOREIGN = -1
"""The revision in `unsynced_files` of a key that is new here, so that a file with its name is somebody else's."""


def snapshot_ended() -> NotFound:
    return NotFound(
        "the snapshot has ended, because its member was restarted, or it was read too slowly for the writes "
        "meanwhile; try again"
    )


class Snapshot:
    """The committed state of a table. Thread-safe. Its methods raise like those of `Reader`, and NotFound."""

    def __init__(self, path: Path) -> None:
        self._reader = Reader(path)
        self._lock = threading.Lock()
        self.header = self._reader.header
        self._read_up_to = b""
        self._hash = 0

    def read[T](self, query: Callable[[Reader], T]) -> T:
        with self._lock:
            try:
                return query(self._reader)
            except apsw.InterruptError, apsw.ConnectionClosedError:
                raise snapshot_ended() from None

    def page(self, after: bytes) -> Page:
        """Return the rows after the one with this key; none at the end. Rows that are missing are noticed there."""
        return self.read(lambda reader: self._page(reader, after))

    def history_page(self, after: int) -> HistoryPage:
        return self.read(lambda reader: history.read_page(reader.database, after, table.PAGE_BYTES))

    def verify(self) -> None:
        """Read the whole table. Its indexes must agree with its rows, and those with its hash."""
        if (
            result := self.read(lambda reader: reader.database.execute("PRAGMA integrity_check(1)").get)
        ) != "ok":
            raise pages.PageDamaged(result)
        after = b""
        while page := self.page(after):
            after = page[-1][0]

    def close(self) -> None:
        with contextlib.suppress(apsw.ConnectionClosedError):
            self._reader.database.interrupt()
        with self._lock:
            self._reader.database.close()

    def _page(self, reader: Reader, after: bytes) -> Page:
        execute = reader.database.execute
        rows, _ = table.verified_page(execute(_NEXT_ROWS, (after,)) if after else execute(_FIRST_ROWS))
        if after == self._read_up_to and rows:
            self._read_up_to = rows[-1][0]
            for fields in rows:
                self._hash ^= fields[9]
        elif after == self._read_up_to and self._hash != self.header.hash:
            raise TableDamaged("its rows do not match its hash")
        return rows


class SnapshotWriter:
    """Builds a new table at `path` from pages of rows. Thread-safe."""

    def __init__(self, path: Path, header: Header, sessions: Iterable[Sequence[bytes]]) -> None:
        self.path = path
        self.header = header
        self._database = table.create(path)
        self._lock = threading.Lock()
        table.put_sessions(self._database, sessions)
        self._hash = 0

    def add(self, page: Page) -> None:
        with self._lock:
            for fields in page:
                self._hash ^= fields[9]
            self._database.executemany(INSERT, page)
            files = ((fields[0], FOREIGN) for fields in page if fields[0].startswith(FILE))
            self._database.executemany("INSERT INTO unsynced_files VALUES (?, ?)", files)

    def add_history(self, page: HistoryPage, now: float, lost: Collection[bytes]) -> None:
        with self._lock:
            history.write_page(self._database, page, now, lost)

    def finish(self, history_end: HistoryPage | None = None) -> None:
        """Make the table durable, with its history if that has an end. Raises Corrupt if it is incomplete."""
        with self._lock:
            if self._hash != self.header.hash:
                raise Corrupt("the snapshot does not match its hash")
            table.seal(self._database, self.path, self.header, history_end)

    def review_files(self, keys: Iterable[bytes]) -> None:
        """Have these published files checked against the finished table, which may no longer have their keys."""
        with contextlib.closing(pages.connect(self.path)) as database:
            database.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)
            with database:
                database.executemany(
                    "INSERT OR REPLACE INTO unsynced_files VALUES (?, 0)", ((key,) for key in keys)
                )

    def discard(self) -> None:
        # A job that holds the lock closes the connection with its last reference.
        if self._lock.acquire(blocking=False):
            self._database.close(True)
            self._lock.release()
        self.path.unlink(missing_ok=True)


def salvage(damaged: Path, path: Path) -> bool:
    """Copy the rows of a table with damaged pages to a new one at `path`. Return False unless they are all intact.

    The checksums of the rows prove that, so damage to an index or to the history costs no member. A damaged value is
    copied as it is, and fetched from another member when it is read. Raises OSError and apsw.Error.
    """
    with contextlib.ExitStack() as stack:
        try:
            reader = Reader(damaged, verify=False)
            stack.callback(reader.database.close, True)
            writer = SnapshotWriter(path, reader.header, reader.sessions())
            with contextlib.ExitStack() as undo:
                undo.callback(writer.discard)
                rows = reader.database.execute(f"{_ROWS} NOT INDEXED")
                while page := list(itertools.islice(rows, _SALVAGE_ROWS)):
                    writer.add([_salvaged(fields) for fields in page])
                writer.finish()
                undo.pop_all()
        except (TableDamaged, Corrupt, ValueError, TypeError, MemoryError, apsw.Error) as error:
            if isinstance(error, apsw.FullError | apsw.IOError | apsw.CantOpenError):
                raise
            return False
    return True


def _salvaged(fields: Sequence[Any]) -> Sequence[Any]:
    row = table.verified(fields)
    if not isinstance(row.value, bytes | None):
        raise TableDamaged("a value has another type")
    return fields
