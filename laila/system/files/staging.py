"""Changes under a lock that the file system itself refuses once the lock has another holder.

A check before a rename is never enough. The holder may be paused between the two, and after a partition the kernel
sends a pending request again, however long ago the file server gave the lock to another client. So each holder has a
*staging directory*, and makes every change by a rename or link into it or out of it:

1. Acquire the lock, and create a staging directory with a random name.
2. *Revoke* all earlier holders: empty their staging directories, and remove them.
3. Only then read what the lock protects.
4. Publish a file by renaming it out of the staging directory. Remove one by renaming it into that directory.

Of two holders, at least one finds the other's directory in step 2. The other's changes then either came before step 3,
and are read, or fail for lack of a directory. No clock is involved, and neither is the lock, which only keeps holders
from revoking each other all the time. A directory is removed rather than renamed, because an NFS request names it by a
handle that survives a rename.

    <parent>/<lock>.x<random>/             the staging directory of an exclusive holder; `s` for a shared one
    <parent>/revoked/<directory>.<file>    an empty file for each file that was in a revoked directory
    <parent>/spare/                        an empty directory, so that files can be removed from a full volume

A request that is sent again also fails if its first copy was executed and only the reply was lost. The files in
`revoked` tell a late holder which of the two happened.

An SMB server may refuse to replace a file that a client has open. Linux then removes that file and renames again, which
can fail too, and the file is lost (docs/evidence/smb-rename-over-open-file.sh). So on SMB a holder first *displaces*
the old file into its staging directory. If it stops before the new one is in place, its successor puts the old one
back. A reader that finds no file there must read again under the lock.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import stat
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, Self
from urllib.parse import unquote

from laila.errors import LockLost, StorageError
from laila.system.files.durable_files import (
    NO_LINKS,
    TEMPORARY,
    closing,
    hand_over,
    make_directory,
    refuse_links,
)
from laila.system.files.revalidation import MISSING, SMB, refresh_listing, revalidate
from laila.system.runtime.blocks import holding
from laila.system.runtime.forks import in_child
from laila.system.runtime.interrupts import ignoring

EVIDENCE_LIFETIME = 24 * 3600.0
"""Seconds for which the files in `revoked` are kept."""
_REVOKED = "revoked"
_SPARE = "spare"
_EXCLUSIVE = "x"
_SHARED = "s"
_NEW = "new"
"""The prefix of a staged file that is to be published."""
_OLD = "old"
"""The prefix of a staged file that was removed."""
_DISPLACED = "was "
"""The prefix of a displaced file. The rest of its name is its quoted path, relative to the root."""
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_REVOKE_ATTEMPTS = 100  # a holder that still runs can stage another file between the listing and the rmdir

StrPath = str | os.PathLike[str]


class Changes(Protocol):
    """The changes that the holder of a lock makes. The caller syncs the directory of the target.

    With `dir_fd`, the target is a name in that directory. All methods raise OSError, and LockLost if the holder was
    overtaken and the call has changed nothing.
    """

    def replace(self, source: StrPath, target: StrPath, dir_fd: int | None = None) -> None:
        """Rename a file of this holder to `target`."""

    def create(self, source: StrPath, target: StrPath, dir_fd: int | None = None) -> bool:
        """Rename a file of this holder to `target`. If that exists, remove `source` and return False."""

    def remove(self, target: StrPath, dir_fd: int | None = None) -> bool:
        """Remove a file. Return False if there is none."""

    def move(self, target: StrPath, new: StrPath) -> bool:
        """Rename a file that others may also change, as into quarantine. Return False if there is none."""


class DirectChanges:
    """`Changes` without staging, for a lock that cannot be lost: flock on a file system of one kernel."""

    def replace(self, source: StrPath, target: StrPath, dir_fd: int | None = None) -> None:
        os.replace(source, target, dst_dir_fd=dir_fd)

    def create(self, source: StrPath, target: StrPath, dir_fd: int | None = None) -> bool:
        linked = _link(source, target, dir_fd)
        if linked is None:  # a write in this instant would be lost, unless the caller's lock is exclusive
            self.replace(source, target, dir_fd)
            return True
        os.unlink(source)  # noqa: PTH108  # it may be a str
        return linked

    def remove(self, target: StrPath, dir_fd: int | None = None) -> bool:
        try:
            os.unlink(target, dir_fd=dir_fd)
        except FileNotFoundError:
            return False
        return True

    def move(self, target: StrPath, new: StrPath) -> bool:
        try:
            os.rename(target, new)  # noqa: PTH104  # it may be a str
        except FileNotFoundError:
            return False
        return True


DIRECT = DirectChanges()


class Staging:
    """The `Changes` of one hold of a lock. Enter it after acquiring the lock, and before reading anything.

    Entering raises OSError and LockLost.

    Args:
        root: The directory that the lock protects. It is never created.
        parent: The directory for all staging directories, below `root`.
        lock: The name of the lock.
        fstype: The type of the file system. On SMB all holds must be exclusive.
        shared: Whether the hold is shared. Shared holders do not revoke each other.
        check: Raises if the lock was lost, so that a late holder does not revoke its successor.
    """

    def __init__(
        self,
        root: Path,
        parent: Path,
        lock: str,
        fstype: str,
        *,
        shared: bool = False,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self._root = root
        self._parent = parent
        self._lock = lock
        self._shared = shared
        self._check = check
        self._name = f"{lock}.{_SHARED if shared else _EXCLUSIVE}{secrets.token_hex(8)}"
        self._path = f"{parent}/{self._name}"
        self._displaces = fstype in SMB
        self._count = 0
        self._leftovers: set[str] = set()
        self._took_spare = False

    def __enter__(self) -> Self:
        try:
            with closing(self._open_parent()) as parent:
                self._make_own(parent)
                self._revoke_others(parent)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        for path in self._leftovers:
            with ignoring(OSError):
                self._discard(path)
        with ignoring(OSError):  # it was revoked, or will be
            os.rmdir(self._path)  # noqa: PTH106  # it is a str
            if self._took_spare:
                (self._parent / _SPARE).mkdir()

    # -- changes --

    def replace(self, source: StrPath, target: StrPath, dir_fd: int | None = None) -> None:
        staged = self._stage(source)
        displaced = self._displace(target, dir_fd) if self._displaces else None
        try:
            self._publish(staged, target, dir_fd)
        except BaseException:
            if displaced is not None:
                with ignoring(OSError):  # then the next holder does it
                    _put_back(Path(displaced), self._root)
            raise
        if displaced is not None:
            self._leftovers.add(displaced)

    def create(self, source: StrPath, target: StrPath, dir_fd: int | None = None) -> bool:
        staged = self._stage(source)
        with self._publishing(staged, target):
            linked = _link(staged, target, dir_fd)
        if linked is None:
            self._publish(staged, target, dir_fd)
        return linked is not False

    def remove(self, target: StrPath, dir_fd: int | None = None) -> bool:
        return self._take(target, dir_fd) is not None

    def move(self, target: StrPath, new: StrPath) -> bool:
        try:
            os.link(target, new, follow_symlinks=False)  # first, so that a kill does not lose the file
        except OSError:  # it is missing or a directory, or the volume has no hard links
            staged = self._take(target, None)
            if staged is not None:
                self._publish(staged, new, None)
            return staged is not None
        try:
            return self.remove(target)
        except LockLost:
            os.unlink(new)  # noqa: PTH108  # it may be a str
            raise

    def guarding(self, path: Path) -> contextlib.AbstractContextManager[None]:
        """Make `rename` publish to `path` through this directory, in whichever code the block calls it."""

        def publish(source: Path) -> None:
            if os.path.lexists(path):
                self.replace(source, path)
            elif not self.create(source, path):
                raise LockLost(
                    f"{path} was missing, but another process has created it; load it and redo the work"
                )

        return intercepting(path, publish)

    def _next(self, prefix: str) -> str:
        self._count += 1
        path = f"{self._path}/{prefix}{self._count}"
        self._leftovers.add(path)
        return path

    def _stage(self, source: StrPath) -> str:
        staged = self._next(_NEW)
        try:
            os.rename(source, staged)  # noqa: PTH104  # they are strs
        except OSError as error:
            if error.errno in MISSING and self._is_revoked():
                raise self._lost() from None
            raise
        return staged

    def _displace(self, target: StrPath, dir_fd: int | None) -> str | None:
        """Move a file out of the way. Return its new path, or None if there is no such file."""
        path = Path(target if dir_fd is None else f"/proc/self/fd/{dir_fd}/{os.fspath(target)}")
        path = path.parent.resolve() / path.name
        if not _exists(str(path)):
            return None
        relative = str(path.relative_to(self._root.resolve()))
        displaced = f"{self._path}/{_DISPLACED}{relative.replace('%', '%25').replace('/', '%2F')}"
        try:
            path.rename(displaced)
        except OSError as error:
            if self._is_revoked():
                raise self._lost() from None
            if error.errno not in MISSING:
                raise
            return displaced if _exists(displaced) else None
        return displaced

    def _discard(self, path: StrPath) -> None:
        """Remove a staged file. NFS and SMB keep it in its directory while a process has it open, so move it first."""
        Path(path).rename(self._parent / _REVOKED / f"{secrets.token_hex(8)}{TEMPORARY}").unlink()

    def _publish(self, staged: str, target: StrPath, dir_fd: int | None) -> None:
        with self._publishing(staged, target):
            os.replace(staged, target, dst_dir_fd=dir_fd)
        self._leftovers.discard(staged)

    @contextlib.contextmanager
    def _publishing(self, staged: str, target: StrPath) -> Iterator[None]:
        """Explain the failure of a rename or link whose source has gone."""
        try:
            yield
        except OSError as error:
            if error.errno not in MISSING or _exists(staged):
                raise
            if self._was_revoked(staged):
                raise self._lost() from None
            raise StorageError(
                f"it is unknown whether {os.fspath(target)} in {self._root} was written: the file server's reply was "
                "lost, and another process may have taken the lock since; read it before you write again",
                reason="ESTALE",
            ) from None

    def _take(self, target: StrPath, dir_fd: int | None) -> str | None:
        """Rename a file into the staging directory. Return its new path, or None if there is no such file."""
        staged = self._next(_OLD)
        try:
            os.rename(target, staged, src_dir_fd=dir_fd)
        except OSError as error:
            if error.errno not in MISSING:
                raise
            if _exists(staged) or self._was_revoked(staged):
                return staged
            if self._is_revoked():
                raise self._lost() from None
            self._leftovers.discard(staged)
            return None
        return staged

    def _is_revoked(self) -> bool:
        return not _exists(self._path)

    def _was_revoked(self, staged: str) -> bool:
        """Whether a later holder found this file in the staging directory."""
        return _exists(f"{self._parent}/{_REVOKED}/{self._name}.{Path(staged).name}")

    def _lost(self) -> LockLost:
        return LockLost(
            f"lock {self._lock!r} in {self._root} is no longer held: another process has taken it over, and the "
            "file system refused this change; acquire it again and redo the work"
        )

    # -- taking over --

    def _open_parent(self) -> int:
        if self._parent.parent != self._root:
            refuse_links(self._parent.parent)
        try:
            return os.open(self._parent, _DIRECTORY)
        except FileNotFoundError:
            make_directory(self._parent, below=self._root)
            _copy_mode(self._parent, self._root.stat())
        except NotADirectoryError:
            refuse_links(self._parent)
            raise
        return os.open(self._parent, _DIRECTORY)

    def _make_own(self, parent: int) -> None:
        try:
            with contextlib.suppress(FileExistsError):  # the request was sent twice
                os.mkdir(self._name, dir_fd=parent)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not DIRECT.move(
                self._parent / _SPARE, self._path
            ):
                raise
            self._took_spare = True
        _copy_mode(self._path, os.fstat(parent))

    def _revoke_others(self, parent: int) -> None:
        names = os.listdir(parent)  # it is a descriptor
        if self._name not in names:  # NFS may have kept its listing despite this machine's own change
            refresh_listing(self._parent)
            names = os.listdir(parent)
        if self._name not in names:
            raise self._lost()
        for missing in {_REVOKED, _SPARE}.difference(names):
            with ignoring(OSError):  # another holder was first, or the volume is full
                os.mkdir(missing, dir_fd=parent)
                _copy_mode(self._parent / missing, os.fstat(parent))
        others = [name for name in names if name != self._name and self._excludes(name)]
        if not others:
            return
        self._check()
        with closing(os.open(_REVOKED, _DIRECTORY, dir_fd=parent)) as revoked:
            for name in others:
                self._revoke(parent, name, revoked)
            _remove_old_evidence(revoked)

    def _excludes(self, name: str) -> bool:
        lock, _, holder = name.rpartition(".")
        return lock == self._lock and not (self._shared and holder.startswith(_SHARED))

    def _revoke(self, parent: int, name: str, revoked: int) -> None:
        """Empty a staging directory and remove it. Its holder, and other successors, may be at work in it."""
        for _ in range(_REVOKE_ATTEMPTS):
            try:
                os.rmdir(name, dir_fd=parent)
            except OSError as error:
                if error.errno in MISSING:
                    return
                if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                    raise
            else:
                return
            with _unless_missing(), closing(os.open(name, _DIRECTORY, dir_fd=parent)) as directory:
                refresh_listing(self._parent / name)
                # Displaced files come last, when nothing can take their place any more.
                for file in sorted(os.listdir(directory)):  # noqa: PTH208  # it is a descriptor
                    with _unless_missing():
                        if not file.startswith(_DISPLACED):
                            os.rename(file, f"{name}.{file}", src_dir_fd=directory, dst_dir_fd=revoked)
                            _discard_content(f"{name}.{file}", revoked, is_new=file.startswith(_NEW))
                        elif not _put_back(self._parent / name / file, self._root):
                            self._discard(self._parent / name / file)
        raise OSError(errno.EBUSY, f"an earlier holder keeps writing in its staging directory {name}")


def _put_back(displaced: Path, root: Path) -> bool:
    """Give a displaced file its old name, and return True, unless a new file has that name."""
    relative = Path(unquote(displaced.name.removeprefix(_DISPLACED)))
    if relative.is_absolute() or ".." in relative.parts or _exists(str(root / relative)):
        return False
    displaced.rename(root / relative)
    return True


def _discard_content(name: str, revoked: int, *, is_new: bool) -> None:
    """Replace a revoked file with an empty one, so that a link that is on its way fails too."""
    status = os.stat(name, dir_fd=revoked, follow_symlinks=False)
    if stat.S_ISDIR(status.st_mode):
        return
    if not (is_new and status.st_nlink > 1):  # otherwise it was published by a link, and is no evidence
        with ignoring(OSError):  # the volume is full, or the file is open on an SMB client
            empty = f"{secrets.token_hex(8)}{TEMPORARY}"
            os.close(
                os.open(empty, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o444, dir_fd=revoked)
            )
            os.replace(empty, name, src_dir_fd=revoked, dst_dir_fd=revoked)
            return
    os.unlink(name, dir_fd=revoked)


def _remove_old_evidence(revoked: int) -> None:
    for name in os.listdir(revoked):  # it is a descriptor
        with ignoring(OSError):
            if (
                time.time() - os.stat(name, dir_fd=revoked, follow_symlinks=False).st_ctime
                > EVIDENCE_LIFETIME
            ):
                os.unlink(name, dir_fd=revoked)


@contextlib.contextmanager
def _unless_missing() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in MISSING:
            raise


def _copy_mode(directory: StrPath, model: os.stat_result) -> None:
    """Let every user who may write in the model write in the directory, whatever the umask."""
    wanted = stat.S_IMODE(model.st_mode) & ~stat.S_ISVTX
    with ignoring(OSError):  # a volume without modes, or the directory of another user
        if stat.S_IMODE(os.lstat(directory).st_mode) != wanted:
            os.chmod(directory, wanted)  # noqa: PTH101  # it may be a str
    hand_over(os.fspath(directory))


def _exists(path: str) -> bool:
    """Whether the server has this file now. Unlike `stat`, opening is not answered from the cache of an SMB client."""
    revalidate(path)
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC))
    except OSError as error:
        if error.errno in (errno.EACCES, errno.ELOOP):
            return True
        if error.errno not in MISSING:
            raise
        return False
    return True


def _link(source: StrPath, target: StrPath, dir_fd: int | None) -> bool | None:
    """Create a hard link. Return False if the target exists, and None if it is missing and cannot be a link."""
    try:
        os.link(source, target, dst_dir_fd=dir_fd)
    except OSError as error:
        if error.errno not in (errno.EEXIST, *NO_LINKS):
            raise
        try:
            target_stat = os.stat(target, dir_fd=dir_fd, follow_symlinks=False)
        except FileNotFoundError:
            return False if error.errno == errno.EEXIST else None
        return os.path.samestat(target_stat, os.lstat(source))  # the request may have been sent twice
    return True


# ---- renames in code that does not know of the lock, such as `Artifact.save` in a `locked_artifact` block ----


@dataclass(frozen=True, slots=True, eq=False)
class _Guard:
    path: Path
    thread: int
    publish: Callable[[Path], None]

    def covers(self, target: Path) -> bool:
        if target.name != self.path.name:
            return False
        return target == self.path or target.parent.resolve() == self.path.parent.resolve()


_guards: list[_Guard] = []
in_child(_guards.clear)


@holding
def intercepting(path: Path, publish: Callable[[Path], None]) -> Iterator[None]:
    """Make `rename` to `path` pass its source to `publish` instead. A thread's innermost block counts."""
    guard = _Guard(path, threading.get_ident(), publish)
    try:
        _guards.append(guard)
        yield
    finally:
        try:  # noqa: SIM105  an interrupt could come within `suppress`
            _guards.remove(guard)
        except ValueError:  # in a forked child
            pass


def rename(source: Path, target: Path) -> None:
    """Rename a file over `target`, unless a block is `intercepting` that.

    Raises OSError and LockLost.
    """
    guards = [guard for guard in _guards.copy() if guard.covers(target)]
    if not guards:
        source.replace(target)
        return
    guard = next((guard for guard in reversed(guards) if guard.thread == threading.get_ident()), guards[-1])
    guard.publish(source)
