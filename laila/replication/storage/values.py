"""Large values, which are files named by their SHA-256, and the files that publish values under their keys."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import secrets
import shutil
from collections.abc import Iterable
from pathlib import Path

from laila.codec import Buffer
from laila.common.system import syncfs
from laila.common.system.durable_files import (
    NO_LINKS,
    AtomicWrite,
    closing,
    fdatasync,
    fsync,
    open_shared,
    sync_directory,
)
from laila.common.system.mounts import mount_of
from laila.errors import Corrupt
from laila.replication.commands import FILE, Row

READING = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
_PIECE = 4 << 20
_DAMAGE = (errno.ENOENT, errno.EIO, errno.ELOOP, errno.EISDIR, errno.EBADMSG)


class Upload:
    """A value that arrives in order, piece by piece. Its methods raise OSError."""

    def __init__(self, values: Values, digest: bytes, size: int) -> None:
        self._values, self._digest, self._size = values, digest, size
        self._path = values.temporary()
        self._hash = hashlib.sha256()
        self.received = 0

    def write(self, piece: Buffer) -> bool:
        """Append a piece, and return whether the value is complete and durable. Raises Corrupt."""
        with os.fdopen(open_shared(self._path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC), "ab") as file:
            file.write(piece)
            file.flush()
            fdatasync(file.fileno())  # with much unwritten data, an fsync of the log could wait for seconds
        self._hash.update(piece)
        self.received += len(piece)
        if self.received < self._size:
            return False
        if self._hash.digest() != self._digest:
            raise Corrupt(f"the bytes of the value {self._digest.hex()[:16]} do not match its digest")
        self._values.add(self._path, self._digest)
        return True

    def discard(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()


class Values:
    """The large values of one member. Thread-safe. Its methods raise OSError."""

    def __init__(self, directory: Path, incoming: Path) -> None:
        self.directory, self._incoming = directory, incoming
        self._unsynced: set[bytes] = set()

    def path(self, digest: bytes) -> Path:
        return self.directory / digest.hex()

    def has(self, digest: bytes) -> bool:
        """Whether a value is here, durably."""
        return self.path(digest).exists() and digest not in self._unsynced

    def add(self, path: Path, digest: bytes) -> None:
        """Make a durable file the value with this digest."""
        self._unsynced.add(digest)
        path.rename(self.path(digest))
        sync_directory(self.directory)
        self._unsynced.discard(digest)

    def digests(self) -> list[bytes]:
        return [bytes.fromhex(path.name) for path in self.directory.glob("[0-9a-f]" * 64)]

    def read(self, digest: bytes, offset: int, size: int) -> bytes:
        with closing(os.open(self.path(digest), READING)) as descriptor:
            return os.pread(descriptor, size, offset)

    def temporary(self) -> Path:
        """Return an unused path. What is there is removed when the directory is opened again."""
        return self._incoming / secrets.token_hex(8)

    def retire(self, digest: bytes) -> Path | None:
        """Give a value a temporary name, and return that. Removing a large file takes much longer."""
        try:
            return self.path(digest).rename(self.temporary())
        except FileNotFoundError:
            return None


class PublishedFiles:
    """The copies of values that other programs can read: the key `FILE + b"a.maif"` is the file `root/a.maif`.

    They are written after the transaction, and can be written again from the table. Its methods raise OSError.
    """

    def __init__(self, root: Path, values: Values, quarantine: Path) -> None:
        self._root, self._values, self._quarantine = root, values, quarantine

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
        except FileNotFoundError:  # a read or a scrub notices that, and repairs both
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
            if syncfs.is_faster(len(paths)) and syncfs.is_safe(mount_of(root).fstype):
                syncfs.sync(root)
                return
        for path in paths:
            with contextlib.suppress(FileNotFoundError), closing(os.open(path, READING)) as descriptor:
                fsync(descriptor)
        sync_directory(self._root)


def digest_of(path: Path) -> bytes | None:
    """Return the SHA-256 of a file, or None if it is missing or the disk cannot read it. Raises OSError."""
    hash = hashlib.sha256()
    try:
        with closing(os.open(path, READING)) as descriptor:
            while piece := os.read(descriptor, _PIECE):
                hash.update(piece)
    except OSError as error:
        if error.errno not in _DAMAGE:
            raise
        return None
    return hash.digest()
