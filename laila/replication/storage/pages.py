"""SQLite with a checksum in every page, so that damage is an error instead of a wrong answer.

SQLite has none of its own: one flipped bit in an index hides a row, and no query fails. Its checksum extension does not
cover the pages in the write-ahead log (docs/evidence/sqlite-cksumvfs-skips-the-wal.sh). So this VFS keeps a CRC-32 in
the last bytes of each page, which the file format reserves for that purpose, both in the database and in its log.
SQLite itself always sees zeros there, so the checksums of its own frames hold. Other programs can read a cleanly closed
table.

This needs APSW, because the standard library's `sqlite3` cannot have a VFS.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from zlib import crc32

import apsw

PAGE = 4096
_CHECKSUM = 4
_BLANK = bytes(_CHECKSUM)
_FRAME = 24 + PAGE
"""A page in the log, with its header."""
_LOG_HEADER = 32
_FILE_HEADER = 100
"""SQLite reads that much of the first page before it reads the whole."""


class PageDamaged(Exception):
    """A page does not match its checksum."""


def _checksum(content: bytes, offset: int) -> bytes:
    # With the offset, a page that the disk has written to the wrong place is noticed too.
    return crc32(content, offset & 0xFFFFFFFF).to_bytes(_CHECKSUM)


class _File(apsw.VFSFile):
    verifies = True

    def xWrite(self, data: Any, offset: int) -> None:
        if len(data) == PAGE:
            content = data[:-_CHECKSUM]
            data = content + _checksum(content, offset)
        super().xWrite(data, offset)

    def xRead(self, amount: int, offset: int) -> bytes:
        data = bytes(super().xRead(amount, offset))
        if amount <= _FILE_HEADER:
            return data
        content = data[:-_CHECKSUM]
        start = amount - PAGE
        if start in (0, _FRAME - PAGE) and _checksum(content[start:], offset + start) == data[-_CHECKSUM:]:
            return content + _BLANK
        # Whole frames are read after a crash, and a torn one must end the log. SQLite's own checksum does that.
        if self.verifies and amount != _FRAME:
            raise PageDamaged(f"the page at byte {offset} does not match its checksum")
        return data

    def xDeviceCharacteristics(self) -> int:
        """Have SQLite read only whole pages."""
        return super().xDeviceCharacteristics() & ~apsw.SQLITE_IOCAP_SUBPAGE_READ


class _Vfs(apsw.VFS):
    def __init__(self, name: str, *, verifies: bool) -> None:
        super().__init__(name, base="")
        self.name = name
        self._verifies = verifies

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        if not flags[0] & (apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_WAL):
            return apsw.VFSFile("", name, flags)
        file = _File("", name, flags)
        file.verifies = self._verifies
        return file


_VERIFYING = _Vfs("laila-verifying", verifies=True)
_TRUSTING = _Vfs("laila-trusting", verifies=False)


class _TableDatabase(apsw.Connection):
    file: os.stat_result | None = None


def connect(path: Path, *, create: bool = False, verify: bool = True) -> apsw.Connection:
    """Open a database. With `verify`, its statements raise PageDamaged. All raise apsw.Error."""
    flags = apsw.SQLITE_OPEN_READWRITE | (apsw.SQLITE_OPEN_CREATE if create else 0)
    # SQLite reports a symbolic link in the path with a code that a VFS in Python takes for an error.
    database = _TableDatabase(os.path.realpath(path), flags, (_VERIFYING if verify else _TRUSTING).name)
    database.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    database.file = path.stat()
    if create:
        database.pragma("page_size", PAGE)
        database.reserve_bytes("main", _CHECKSUM)
    return database


@contextlib.contextmanager
def private_index(path: Path, close: Callable[[], None]) -> Iterator[None]:
    """Have the connection that the block opens build its own index of SQLite's log, which has no file afterwards.

    That index has no checksums, and a flipped bit in it hides a page. The later connections of this process share it in
    memory. So do the earlier ones, whose index is stale if another process has written meanwhile: they are closed.
    """
    index = Path(f"{path}-shm")
    file = path.stat()
    for database in apsw.connections():
        if isinstance(database, _TableDatabase) and database.file and os.path.samestat(database.file, file):
            database.close(True)
    index.unlink(missing_ok=True)
    yield
    try:
        index.unlink()
    except OSError:  # if it is missing, another thread was still closing an earlier connection
        close()
        raise


def verify_log(database: apsw.Connection, path: Path) -> None:
    """Check the pages in SQLite's log, outside a transaction. Raises PageDamaged.

    A checkpoint that met a damaged page would stop after copying some of the others, and leave a mix of two states.
    """
    _, frames, _ = database.execute("PRAGMA wal_checkpoint(NOOP)").get
    with Path(f"{path}-wal").open("rb", buffering=64 * _FRAME) as file:
        file.seek(_LOG_HEADER)
        for end in range(_LOG_HEADER + _FRAME, _LOG_HEADER + frames * _FRAME + 1, _FRAME):
            frame = file.read(_FRAME)
            if _checksum(frame[-PAGE:-_CHECKSUM], end - PAGE) != frame[-_CHECKSUM:]:
                raise PageDamaged(f"the page at byte {end - PAGE} of its log does not match its checksum")


def is_unreadable(error: BaseException) -> bool:
    """Whether an error means that a database's bytes are wrong, rather than that its disk is unusable for now."""
    return isinstance(error, PageDamaged | apsw.CorruptError | apsw.NotADBError)
