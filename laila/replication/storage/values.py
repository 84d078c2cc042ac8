"""Large values, which are files named by their digest, and the files that publish values under their keys."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from laila.codec import Buffer
from laila.replication.commands import FILE, MAX_PART, Row
from laila.system.files import syncfs
from laila.system.files.durable_files import (
    NO_LINKS,
    AtomicWrite,
    closing,
    drop_cached,
    fdatasync,
    fsync,
    open_shared,
    sync_directory,
    write_all,
)
from laila.system.files.extents import Extent
from laila.system.files.mounts import mount_of
from laila.system.memory.spool import link_file
from laila.system.runtime.interrupts import ignoring

READING = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
_PIECE = 64 << 10
"""The size of a read. BLAKE3 is fastest on a power of two, and malloc maps larger buffers anew each time."""
_DAMAGE = (errno.ENOENT, errno.EIO, errno.ELOOP, errno.EISDIR, errno.EBADMSG)


class IncomingValue:
    """A value whose pieces arrive in any order. One job at a time may use it. Its methods raise OSError.

    Attributes:
        received: The bytes before the first gap.
        ahead: The end of each piece behind a gap, by its offset.
        is_busy: Whether a piece of an upload is being written.
    """

    def __init__(self, path: Path, digest: bytes, size: int) -> None:
        self.path = path
        self.digest = digest
        self.size = size
        self.received = 0
        self.ahead: dict[int, int] = {}
        self.is_busy = False
        self.is_discarded = False
        self._has_file = False

    @property
    def is_complete(self) -> bool:
        return self.received >= self.size

    def write(self, offset: int, piece: Buffer) -> None:
        """Write a piece. The disk takes it while the next one travels, which then waits for that.

        More unwritten data could delay an fsync of the log for long.
        """
        flags = os.O_WRONLY | os.O_CLOEXEC
        exists, self._has_file = self._has_file, True
        with closing(os.open(self.path, flags) if exists else open_shared(self.path, flags)) as descriptor:
            if exists:
                fdatasync(descriptor)
            os.lseek(descriptor, offset, os.SEEK_SET)
            write_all(descriptor, piece)
            self.ahead[offset] = max(offset + len(piece), self.ahead.get(offset, 0))
            for start in sorted(self.ahead):
                if start <= self.received:
                    self.received = max(self.received, self.ahead.pop(start))
            if not self.is_complete:
                # Linux begins to write the pages, and keeps them because they are not yet clean.
                drop_cached(descriptor, offset, len(piece))
        if self.is_discarded:  # while this job was waiting to run
            self.discard()

    def link(self, pieces: Sequence[Buffer | Extent]) -> bool:
        """Take the temporary file that has all pieces, if that needs no copy. Return whether it was taken."""
        self._has_file = True
        self._has_file = link_file(self.path, pieces)
        if self._has_file:
            with closing(open_shared(self.path, os.O_WRONLY)) as descriptor:
                fdatasync(descriptor)
            self.received = self.size
        return self._has_file

    def is_damaged(self) -> bool:
        """Whether the value is complete, but its file does not have its digest."""
        return self.is_complete and digest_of(self.path) != self.digest

    def discard(self) -> None:
        self.is_discarded = True
        if self._has_file:
            with ignoring(OSError):
                self.path.unlink()


class Piece(NamedTuple):
    value: IncomingValue
    offset: int
    data: Buffer


class Values:
    """The directory of one member's large values, which `member.retention` manages. Its methods raise OSError."""

    def __init__(self, directory: Path, incoming: Path, quarantine: Path) -> None:
        self.directory = directory
        self._incoming = incoming
        self._quarantine = quarantine
        self.synced_pieces = 0
        """Changes whenever the disk has confirmed a piece."""

    def path(self, digest: bytes) -> Path:
        return self.directory / digest.hex()

    def inode(self, digest: bytes) -> int:
        """Return the inode number of a value's file, or 0 if there is none."""
        try:
            return self.path(digest).lstat().st_ino
        except FileNotFoundError:
            return 0

    def digests(self) -> list[bytes]:
        return [bytes.fromhex(path.name) for path in self.directory.glob("[0-9a-f]" * 64)]

    def open(self, digest: bytes) -> int:
        """Return a descriptor for reading a value. Raises OSError."""
        return os.open(self.path(digest), READING)

    def read(self, digest: bytes, offset: int, size: int) -> bytes | None:
        """Return a piece of a value, or None if its file is missing or unreadable."""
        try:
            with closing(self.open(digest)) as descriptor:
                return os.pread(descriptor, size, offset)
        except OSError as error:
            if error.errno not in _DAMAGE:
                raise
            return None

    def intact_size(self, digest: bytes) -> int | None:
        """Read a value, and return its size if it has its digest."""
        with contextlib.suppress(FileNotFoundError):
            size = self.path(digest).stat().st_size
            return size if digest_of(self.path(digest)) == digest else None
        return None

    def write(self, pieces: Sequence[Piece]) -> None:
        """Write a piece of each value, and make those durable that are complete then."""
        with closing(os.open(self._incoming, os.O_RDONLY | os.O_CLOEXEC)) as directory:
            for incoming, offset, data in pieces:
                incoming.write(offset, data)
            is_synced = _synced_at_once(directory, len(pieces))
        for incoming, offset, _ in pieces:
            if incoming.is_complete and not is_synced:
                with closing(os.open(incoming.path, READING)) as descriptor:
                    fdatasync(descriptor)
            if incoming.is_complete or offset:  # a first piece waits for nothing
                self.count_sync()

    def count_sync(self) -> None:
        """Note that the disk has confirmed a piece of a value. Any thread may call it."""
        self.synced_pieces += 1

    def temporary(self) -> Path:
        """Return an unused path. Its content is removed when the directory is opened again."""
        return self._incoming / secrets.token_hex(8)

    def retire(self, digest: bytes) -> Path | None:
        """Give a value a temporary name, and return that. Removing a large file takes much longer."""
        try:
            return self.path(digest).rename(self.temporary())
        except FileNotFoundError:
            return None

    def set_aside(self, digest: bytes) -> None:
        """Move a damaged file to quarantine, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self.path(digest).rename(self._quarantine / f"{digest.hex()}.{secrets.token_hex(4)}")

    def reuse(self, digests: Iterable[bytes]) -> None:
        """Link the files of these values from quarantine, so that a rebuild needs no space for a second copy."""
        for earlier in sorted(self._quarantine.glob("*/values"))[-1:]:
            for digest in digests:
                with ignoring(OSError):  # then it is fetched
                    os.link(earlier / digest.hex(), self.path(digest))


class PublishedFiles:
    """The copies of values that other programs can read: the key `FILE + b"a.maif"` is the file `root/a.maif`.

    They are written after the transaction, and can be written again from the table. Its methods raise OSError.
    """

    def __init__(self, root: Path, values: Values, quarantine: Path) -> None:
        self._root = root
        self._values = values
        self._quarantine = quarantine

    def path(self, key: bytes) -> Path:
        return self._root / key.removeprefix(FILE).decode()

    def write(self, row: Row, *, foreign: bool) -> None:
        """Make the key's file have this value. A `foreign` file in its place is moved to quarantine."""
        path = self.path(row.key)
        if foreign and os.path.lexists(path) and digest_of(path) != row.digest:
            self.set_aside(path)
        temporary = self._values.temporary()
        if row.value is not None:
            with AtomicWrite(temporary.parent, name=temporary.name) as file:
                file.write(row.value)
                file.publish(path, durably=False)
            return
        try:
            os.link(self._values.path(row.digest), temporary)
        except FileNotFoundError:  # it is published when the value has been fetched
            return
        except OSError as error:
            if error.errno not in NO_LINKS:
                raise
            shutil.copyfile(self._values.path(row.digest), temporary)
        temporary.rename(path)
        temporary.unlink(missing_ok=True)  # it stays if both names were links to one file

    def set_aside(self, path: Path) -> None:
        """Move a damaged or foreign file to quarantine, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            path.rename(self._quarantine / f"{path.stem}.{secrets.token_hex(4)}{path.suffix}")

    def sync(self, keys: Iterable[bytes]) -> None:
        """Make the files of these keys durable, or their absence."""
        paths = [self.path(key) for key in keys]
        with closing(os.open(self._root, os.O_RDONLY | os.O_CLOEXEC)) as root:
            if _synced_at_once(root, len(paths)):
                return
        for path in paths:
            with contextlib.suppress(FileNotFoundError), closing(os.open(path, READING)) as descriptor:
                fsync(descriptor)
        sync_directory(self._root)


def read_part(values: Values, digest: bytes) -> bytes | None:
    """Return a part of a transaction, or None if it is missing or damaged."""
    data = values.read(digest, 0, MAX_PART)
    return data if data is not None and blake3(data).digest() == digest else None


def _synced_at_once(directory: int, files: int) -> bool:
    """Sync the file system of an open directory, if that can replace an fsync of each file. Return whether it did."""
    if worthwhile := syncfs.is_faster(files) and syncfs.is_safe(mount_of(directory).fstype):
        syncfs.sync(directory)
    return worthwhile


def digest_of(path: Path) -> bytes | None:
    """Return the digest of a file, or None if it is missing or the disk cannot read it. Raises OSError."""
    hash = blake3()
    try:
        with closing(os.open(path, READING)) as descriptor:
            while piece := os.read(descriptor, _PIECE):
                hash.update(piece)
    except OSError as error:
        if error.errno not in _DAMAGE:
            raise
        return None
    return hash.digest()
