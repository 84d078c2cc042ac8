"""Lock files: their directory, their open file descriptions, their content, and the errors of locking them.

flock locks belong to open file descriptions, so each hold has one of its own; this also excludes threads of one process
from each other. Files are opened read-write for both modes, because NFS emulates flock by byte-range locks, which need
write access. They are never truncated. Forked children close them, so that a dead parent's lock does not remain there.
On SMB a record lock takes the place of flock (record_locks.py).

A lock file contains its last exclusive holder and that holder's token, in 512 bytes of text that a person can read with
`cat`:

    laila lock, last taken with token     1763812345678902 by
    {"since_us":    1763812345678902,"purpose":"","pid":7,"host":"web1","node":"n1"}
    (spaces)
    end of token     1763812345678902

The holder writes it in one call under the exclusive lock. The record stays when the lock is released, so it does not
prove that its holder still has the lock. The token appears at both ends, at fixed offsets, so that it is read quickly
and a torn or damaged record is detected. `since_us` is in microseconds since the epoch.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import json
import os
import stat
from dataclasses import dataclass
from pathlib import Path

from laila.errors import LockRefused, LockUnavailable, StorageError
from laila.locks.callers import Holder, printable_line
from laila.system.files.durable_files import drop_cached, hand_over, identity, open_or_create, share
from laila.system.files.mounts import ONE_KERNEL, mount_of
from laila.system.files.record_locks import OPEN_FLAGS, RecordLock
from laila.system.files.revalidation import SMB, revalidate
from laila.system.runtime import forks
from laila.system.runtime.interrupts import ignoring

READ_ONLY = (errno.EROFS, errno.EACCES, errno.EPERM)
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL)
_MISCONFIGURED = (*READ_ONLY, *_NO_LOCKS, errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP)
# O_NONBLOCK: opening a pipe of that name would wait for its other end
_FLAGS = os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
_NO_ATIME = getattr(os, "O_NOATIME", 0)  # only Linux has it

RECORD_SIZE = 512
_HEAD = b"laila lock, last taken with token "
_NUMBER = "%20d"
_TOKEN_OFFSET = len(_HEAD)
_BODY_OFFSET = len(_HEAD + b"%20d by\n" % 0)
_END = b"\nend of token "
_MAX_FIELD = 100
"""Maximum bytes of a host, node or purpose in a record."""


def _open_without_atime(path: str, flags: int) -> int:
    """Open a file with O_NOATIME where that is allowed: updating the access time costs more than reading."""
    try:
        return os.open(path, flags | _FLAGS | _NO_ATIME, 0o666)
    except PermissionError:  # only the file's owner may use O_NOATIME
        return os.open(path, flags | _FLAGS, 0o666)
    except FileExistsError:  # open_or_create explains this error
        return open_or_create(path, flags | _FLAGS)


def _open(path: str, create: bool, flags: int = 0) -> tuple[int, int]:
    """Return a descriptor, and the errno that forced it to be read-only or 0. Raises as `LockFile.open` does."""
    if not create:
        revalidate(path, _fstype_of_directory(Path(path).parent))
    try:
        return _open_without_atime(path, flags | os.O_RDWR | (os.O_CREAT if create else 0)), 0
    except OSError as error:
        if error.errno == errno.ENOENT and not create:
            raise
        if error.errno not in READ_ONLY:
            raise unavailable(path, error) from error
        try:
            return _open_without_atime(path, flags | os.O_RDONLY), error.errno or errno.EACCES
        except OSError as second_error:
            if second_error.errno == errno.ENOENT and not create:
                raise
            raise unavailable(path, error) from error


fstype_by_device: dict[int, str] = {}


def _fstype(device: int, path: str) -> str:
    """Return the type of this file system, or "" when that is not known."""
    known = fstype_by_device.get(device)
    if known is None:
        try:
            known = mount_of(path).fstype
        except OSError:
            known = ""
        fstype_by_device[device] = known
    return known


def _fstype_of_directory(directory: Path) -> str | None:
    try:
        return _fstype(directory.stat().st_dev, str(directory)) or None
    except OSError:  # NFS may remember that it was missing
        return None


class LockFile:
    """An open lock file.

    `write_errno` is 0, or the errno that forced it to be opened read-only, in which case it supports only shared holds.
    """

    __slots__ = (
        "__weakref__",
        "at_gate",
        "device",
        "fd",
        "fstype",
        "inode",
        "mode",
        "networked",
        "record_lock",
        "write_errno",
    )

    def __init__(self, fd: int, write_errno: int, path: str, record_lock: RecordLock | None = None) -> None:
        self.fd = fd
        self.record_lock = record_lock
        self.write_errno = write_errno
        self.at_gate = False  # whether its holder is still visible at the gate file
        status = os.fstat(fd)
        self.inode = status.st_ino
        self.device = status.st_dev
        self.mode = status.st_mode
        self.fstype = _fstype(self.device, path)
        self.networked = self.fstype not in ONE_KERNEL
        forks.connected.add(self)

    @classmethod
    def open(cls, path: str, *, create: bool = True, on_smb: bool = False) -> LockFile:
        """Open a lock file. With `on_smb` it has a `record_lock`, which can be taken once and ends with `close`.

        Raises FileNotFoundError for a missing file without `create`; LockUnavailable for any other failure.
        """
        record_lock = None
        if on_smb:
            record_lock = RecordLock(path, lambda: _open(path, create, OPEN_FLAGS)[0])
            fd = record_lock.fd
            write_errno = 0 if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_RDWR else errno.EACCES
        else:
            fd, write_errno = _open(path, create)
        file = cls(fd, write_errno, path, record_lock)
        if create and not write_errno and not file.mode & 0o020 and os.fstat(fd).st_size == 0:
            share(fd, Path(path).parent)
            hand_over(path)
        if not stat.S_ISREG(file.mode):
            file.close()
            raise LockRefused(f"{path} is not a regular file, so it cannot be a lock; remove it")
        return file

    def read(self) -> bytes:
        """Return the file's content, at most RECORD_SIZE bytes. Raises OSError.

        Under the lock that is what the last holder wrote, also on another machine. Without `posix_fadvise` some clients
        of file servers (GlusterFS, measured) return older pages from their cache.
        """
        if self.networked:
            drop_cached(self.fd)
        return os.pread(self.fd, RECORD_SIZE, 0)

    def close(self) -> None:
        """Close the file, which also unlocks it: no other descriptor has this description. Idempotent."""
        fd, self.fd = self.fd, -1
        if self.record_lock is not None:
            self.record_lock.close()
        elif fd >= 0:
            with ignoring(OSError):  # a volume that went away reports it here
                os.close(fd)

    leave_to_parent = close  # in a forked child, an open description would keep a dead parent's lock

    def __del__(self) -> None:
        # An interrupt between locking and returning the hold must not leave the file locked.
        if hasattr(self, "record_lock"):  # it may also have come in `__init__`
            self.close()

    def probe(self) -> bool:
        """Return whether another process holds the file exclusively, or True if that cannot be determined.

        The probe briefly takes a shared lock on a free file, so a concurrent non-blocking exclusive attempt can fail.
        """
        try:
            if self.record_lock is not None:
                return not self.record_lock.try_lock(shared=True)
            fcntl.flock(self.fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            return True
        fcntl.flock(self.fd, fcntl.LOCK_UN)
        return False


def record_template(own: Holder) -> bytes:
    """Return a holder's record as a template, to be completed with `template % (token, since_us, token)`."""
    fields = (
        f'"purpose":{_quoted(printable_line(own.purpose))},"pid":{own.pid},'
        f'"host":{_quoted(own.host)},"node":{_quoted(own.node)}'
    )
    text = f'{_HEAD.decode()}{_NUMBER} by\n{{"since_us":{_NUMBER},{fields.replace("%", "%%")}}}'.encode()
    end = _END + _NUMBER.encode() + b"\n"
    return text + b" " * (RECORD_SIZE - len((text + end) % (0, 0, 0))) + end


def parse_token(content: bytes) -> int:
    """Return the last token in a lock file's bytes; 0 when they are empty, torn, damaged or not written by laila."""
    digits = content[_TOKEN_OFFSET : _TOKEN_OFFSET + 20]
    if len(content) != RECORD_SIZE or content[-21:-1] != digits:
        return 0
    try:
        return int(digits)
    except ValueError:
        return 0


def parse_holder(content: bytes) -> Holder | None:
    """Return the last exclusive holder; None when there is no complete record."""
    last = parse_token(content)
    if not last:
        return None
    try:
        fields = json.loads(content[_BODY_OFFSET : content.rindex(_END)])
        return Holder(
            node=str(fields["node"]),
            host=str(fields["host"]),
            pid=int(fields["pid"]),
            since=int(fields["since_us"]) / 1e6,
            purpose=str(fields["purpose"]),
            token=last,
        )
    except ValueError, KeyError, TypeError:
        return None


@functools.lru_cache(maxsize=256)
def _quoted(text: str) -> str:
    """Return text as JSON of at most _MAX_FIELD bytes; the rest is cut off."""
    quoted = json.dumps(text, ensure_ascii=False)
    while len(quoted.encode()) > _MAX_FIELD:
        text = text[:-1]
        quoted = json.dumps(text, ensure_ascii=False)
    return quoted


@dataclass(slots=True, eq=False)
class LockDirectory:
    """The directory that contains the lock files. Detects when its volume has been unmounted."""

    path: Path
    networked: bool = False
    """Whether other machines may use its file system, as of the last `require_mounted`."""
    on_smb: bool = False
    _identity: tuple[int, int] = (-1, -1)
    _mount_point: str = ""

    def require_mounted(self) -> None:
        """Raise LockUnavailable if the volume was unmounted, since no other node would see a lock taken there."""
        try:
            now = identity(self.path)
        except OSError:  # opening a lock file reports it
            return
        if now == self._identity:
            return
        with contextlib.suppress(StorageError):  # without /proc the mounts are not known
            mount = mount_of(self.path)
            point = mount.point
            self.networked = not mount.one_kernel
            self.on_smb = mount.fstype in SMB
            if self._mount_point not in ("", point) and Path(self._mount_point).is_relative_to(point):
                raise LockUnavailable(
                    f"the volume of {self.path} is no longer mounted at {self._mount_point}; mount it, then try again"
                )
            self._mount_point = point
        self._identity = now


def unavailable(path: str, error: OSError) -> LockUnavailable:
    """Return the LockUnavailable for an OS error, with its meaning and a remedy."""
    directory = Path(path).parent
    reason = errno.errorcode.get(error.errno or 0, "?")
    if error.errno in READ_ONLY:
        text = f"{path} cannot be locked, because it is read-only for this process ({reason})"
        remedy = "get write permission, or read artifacts without a lock"
    elif error.errno in (errno.ENOENT, errno.ENOTDIR):
        text = f"the directory {directory} does not exist ({reason})"
        remedy = "create it, or mount the volume"
    elif error.errno in _NO_LOCKS:
        text = f"{path} cannot be locked: this volume does not support flock ({reason})"
        remedy = "use another lock service: redis://, etcd:// or postgresql://"
    elif error.errno == errno.ESTALE:
        text = f"{path} cannot be locked: another machine keeps removing it, or it is no longer exported ({reason})"
        remedy = "check the mount, then try again"
    elif error.errno == errno.ELOOP:
        text = f"{path} is a symbolic link"
        remedy = "remove it: a lock file must be a regular file"
    elif error.errno in (errno.ENOSPC, errno.EDQUOT):
        text = f"the volume of {directory} is full ({reason})"
        remedy = "free some space: a lock stores its token there"
    else:
        text = f"{path} cannot be locked: {error.strerror} ({reason})"
        remedy = "repair the volume, then try again"
    kind = LockRefused if error.errno in _MISCONFIGURED else LockUnavailable
    return kind(f"{text}; {remedy}")
