"""The directory of one check, `PATH/.laila/probe-ID`; a check touches no file outside it.

All files are opened relative to descriptors of directories and without following links, so that no path can escape the
directory, even if other users write to the volume. All users may write the files, since the nodes of a check may run as
different users. The directory's name is random and it exists only briefly.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import secrets
import stat
import time
from collections.abc import Sequence
from pathlib import Path

from laila.errors import BadValue, Denied, StorageError
from laila.system import macos
from laila.system.files.durable_files import closing, fsync, open_or_create, reported
from laila.system.files.mounts import mount_of
from laila.system.files.revalidation import read_current, refresh_directory, revalidate
from laila.system.files.volume_verdict import FILE, LAILA, VolumeVerdict

STALE_AFTER = 3600.0
"""Seconds, by the volume's clock, after which the next check removes the directory of a killed check."""
_PROBE = re.compile(r"[0-9a-f]{16}")
_PROBE_DIRECTORY = re.compile(r"probe-[0-9a-f]{16}")
_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_NO_SYNC = {errno.EINVAL, errno.ENOSYS, errno.ENOTSUP}
"""Errors of file systems whose directories cannot be synced, and need no sync."""
_MAX_FILE = 1 << 20
_MODE_WAIT = 1.0
"""Seconds for another user, who has just created a file, to make it writable."""
MIN_VERSION_SIZE = 8192
"""Minimum bytes of a published version."""


def open_volume(path: str, roots: Sequence[Path] | None = None) -> int:
    """Open the directory at `path` and return its descriptor.

    If `roots` is given, raises Denied unless the directory is inside one of them once symbolic links are resolved.
    Raises BadValue if the path is not absolute, and StorageError if it cannot be opened.
    """
    if not path.startswith("/") or "\0" in path:
        raise BadValue(f"{path[:200]!r} is not an absolute path; use the volume's path on that node")
    with reported(f"use the directory {path}"):
        volume = os.open(path, _DIRECTORY)
    if roots is not None:
        # The path of the opened directory, even if `path` changed.
        real = Path(macos.path_of(volume)) if macos.IS_MACOS else Path(f"/proc/self/fd/{volume}").readlink()
        if not any(real.is_relative_to(root.resolve()) for root in roots):
            os.close(volume)
            raise Denied(f"{path} is not below a volume that this node offers; list it under `volumes` there")
    return volume


def _make_laila(volume: int) -> int:
    """Open `.laila` in the directory `volume`; create it with the mode of `volume` if it is missing. Raises OSError."""
    return _make(LAILA, volume, stat.S_IMODE(os.fstat(volume).st_mode) & 0o3777)


def _make(name: str, parent: int, mode: int) -> int:
    """Open a directory; create it with `mode`, independent of the umask, if it is missing."""
    created = True
    try:
        os.mkdir(name, 0o700, dir_fd=parent)
    except FileExistsError:
        created = False
        revalidate(f"/proc/self/fd/{parent}/{name}")  # NFS may remember that the name was missing
    directory = os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    if created:
        with contextlib.suppress(PermissionError, NotImplementedError):  # a volume without modes
            os.fchmod(directory, mode)
    return directory


def sync_directory_entries(directory: int) -> None:
    """Make the names in a directory durable, where the file system supports that. Raises OSError."""
    try:
        fsync(directory)
    except OSError as error:
        if error.errno not in _NO_SYNC:
            raise


def write_and_rename(descriptor: int, temporary: str, name: str, directory: int, data: bytes) -> None:
    """Write `data` to the new file, close its descriptor, and rename it from `temporary` to `name`. Raises OSError."""
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            fsync(descriptor)
        os.rename(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary, dir_fd=directory)
        raise


def keep(path: str | os.PathLike[str], verdict: VolumeVerdict, roots: Sequence[Path] | None = None) -> Path:
    """Write the verdict to `path`/.laila/volume.json, atomically and durably; return that path.

    Raises as `open_volume` does.
    """
    temporary = f"{FILE}.{secrets.token_hex(4)}"
    data = json.dumps(verdict.to_dict(), ensure_ascii=False, indent=1).encode("utf-8", "replace")
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    parent = open_volume(str(Path(path).absolute()), roots)
    with closing(parent), reported(f"store the verdict at {path}/{LAILA}/{FILE}"):
        with closing(_make_laila(parent)) as laila:
            descriptor = os.open(temporary, flags, 0o644, dir_fd=laila)
            with contextlib.suppress(OSError):  # a volume without modes
                os.fchmod(descriptor, 0o644)  # whatever the umask: every user of the volume must obey it
            write_and_rename(descriptor, temporary, FILE, laila, data)
            sync_directory_entries(laila)
        sync_directory_entries(parent)
    return Path(path, LAILA, FILE)


class ProbeDirectory:
    """One node's access to the directory of a check. `close` closes the descriptors, `remove` removes the directory."""

    def __init__(self, path: str, probe: str, roots: Sequence[Path] | None = None) -> None:
        if not _PROBE.fullmatch(probe):
            raise BadValue("the id of a check must be 16 hexadecimal digits")
        self.path = path
        self._name = f"probe-{probe}"
        self.location = Path(path, LAILA, self._name)
        with closing(open_volume(path, roots)) as volume, reported(f"write in {path}"):
            self.fstype = mount_of(volume).fstype
            self._laila = _make_laila(volume)
        try:
            with reported(f"write in {path}/{LAILA}"):
                self.directory = _make(self._name, self._laila, 0o777)  # nodes may run as different users
        except BaseException:
            os.close(self._laila)
            raise

    def path_of(self, name: str) -> Path:
        """Return the path of one of the check's files. Raises BadValue."""
        if not _NAME.fullmatch(name):
            raise BadValue(f"{name[:80]!r} is not a valid file name for a check")
        return self.location / name

    def open(self, name: str, flags: int) -> int:
        """Open one of the check's files and return its descriptor. Raises BadValue, OSError."""
        self.path_of(name)
        if not flags & os.O_CREAT or flags & os.O_EXCL:
            return os.open(name, flags | os.O_NOFOLLOW | os.O_CLOEXEC, 0o666, dir_fd=self.directory)
        return self.open_for_all(name, flags)

    def open_for_all(self, name: str, flags: int) -> int:
        """Open or create a file that all users may write. The caller has checked the name. Raises OSError."""
        deadline = time.monotonic() + _MODE_WAIT
        while True:
            try:
                descriptor = open_or_create(name, flags | os.O_NOFOLLOW, directory=self.directory)
                break
            except PermissionError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.01)
        with contextlib.suppress(PermissionError):  # another user created it, and set its mode
            if stat.S_IMODE(os.fstat(descriptor).st_mode) != 0o666:
                os.fchmod(descriptor, 0o666)
        return descriptor

    def read(self, name: str) -> bytes:
        """Return the bytes of a file, read as laila reads them. Raises OSError."""
        return read_current(self.path_of(name), self.fstype, lambda: self.read_plainly(name))

    def read_plainly(self, name: str) -> bytes:
        """Open the file and return its bytes, as any program would. Raises OSError."""
        descriptor = self.open(name, os.O_RDONLY)
        with os.fdopen(descriptor, "rb") as file:
            return file.read(_MAX_FILE)

    def create(self, name: str) -> None:
        """Create the empty file. Raises FileExistsError when it exists, OSError."""
        os.close(self.open(name, os.O_WRONLY | os.O_EXCL | os.O_CREAT))

    def write(self, name: str, data: bytes) -> None:
        """Overwrite the file in place with `data`, and truncate it to that length. Raises OSError."""
        with os.fdopen(self.open(name, os.O_WRONLY | os.O_CREAT), "wb") as file:
            file.write(data)
            file.truncate()
            # MooseFS 3.0 takes up to 30 s to unlock a file that two nodes wrote without fsync
            os.fsync(file.fileno())

    def publish(self, name: str, data: bytes) -> None:
        """Replace the file the way the stores do: write, fsync, rename. Raises OSError."""
        temporary = f"{name}.{secrets.token_hex(4)}"
        descriptor = self.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        with contextlib.suppress(PermissionError):  # a volume without modes
            os.fchmod(descriptor, 0o666)
        write_and_rename(descriptor, temporary, name, self.directory, data)

    def link(self, source: str, name: str) -> None:
        """Create a hard link. Raises OSError."""
        os.link(source, name, src_dir_fd=self.directory, dst_dir_fd=self.directory, follow_symlinks=False)

    def remove(self) -> None:
        """Remove the directory, and those of killed checks. Several nodes may do this at the same time."""
        now = 0.0
        with contextlib.suppress(OSError):  # another node has removed it already
            now = os.fstat(self.directory).st_mtime
        with reported(f"remove {self.path}/{LAILA}/{self._name}"):
            _remove(self._laila, self._name)
            for leftover in sorted(os.listdir(self._laila)):  # noqa: PTH208  # it is a descriptor
                if _PROBE_DIRECTORY.fullmatch(leftover):
                    with contextlib.suppress(OSError):  # it may belong to another user
                        if (
                            now - os.stat(leftover, dir_fd=self._laila, follow_symlinks=False).st_mtime
                            > STALE_AFTER
                        ):
                            _remove(self._laila, leftover)

    def close(self) -> None:
        for descriptor in (self.directory, self._laila):
            with contextlib.suppress(OSError):  # such as ESTALE, when the volume is gone
                os.close(descriptor)


def version_bytes(version: int) -> bytes:
    """Return the content of a version. Sizes vary, so that a stale cached size shows up as a truncated file."""
    line = b"%012d\n" % version
    return line * (MIN_VERSION_SIZE // len(line) + 1 + version % 7)


def version_of(data: bytes) -> int | None:
    """Return the version, or None for bytes that are not a complete version."""
    head = data[:12]
    return int(head) if head.isdigit() and data == version_bytes(int(head)) else None


def _remove(parent: int, name: str) -> None:
    for attempt in range(5):  # files that other nodes have open may remain for a moment under another name
        try:
            with closing(os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)) as directory:
                refresh_directory(f"/proc/self/fd/{directory}")
                for entry in sorted(os.listdir(directory)):  # noqa: PTH208  # it is a descriptor
                    with contextlib.suppress(FileNotFoundError):
                        if stat.S_ISDIR(os.stat(entry, dir_fd=directory, follow_symlinks=False).st_mode):
                            _remove(directory, entry)
                        else:
                            os.unlink(entry, dir_fd=directory)
            os.rmdir(name, dir_fd=parent)
            return
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ESTALE, errno.EBUSY):
                raise
            time.sleep(0.1 * attempt)
    raise StorageError(
        f"the directory {name} of a check could not be emptied; remove it by hand", reason="ENOTEMPTY"
    )
