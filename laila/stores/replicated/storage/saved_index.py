"""The index of a large directory replica, saved for the next start, because verifying a head takes half a millisecond.

It lists the fingerprint and the version of each file whose head was verified. An entry counts only while the
fingerprint shows that its file is unchanged, as in Git's index. It is a cache in the private directory of this user or
node, not in the replica: a program that can write there must not be able to declare a version verified. If it is
missing or damaged, all heads are read.

A file consists of the machine's name and the replica's path, a NUL, a checksum, and the entries. Each save removes the
files that are no longer needed.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import stat
from collections.abc import Iterable
from pathlib import Path

import msgpack

from laila.common.system.durable_files import AtomicWrite, cache_home, private_directory, sweep
from laila.common.system.mounts import mount_of
from laila.errors import LailaError
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.versions import VERSION, VersionInfo
from laila.stores.replicated.storage.directory_layout import contents

Entry = tuple[tuple[int, ...], VersionInfo, bytes | None]
"""The fields of a file's fingerprint, its version, and the certificate of its writer."""
_IO_ERRORS = (OSError, LailaError, OverflowError)
"""OverflowError: a file time exceeds 64 bits."""
_SCHEME = b"laila replica index, version 2\0"
_CHECKSUM = 32
_NAME = re.compile("[0-9a-f]{32}")
_MAX_LOCATION = 8192


def load(root: Path, state: Path | None) -> dict[str, Entry]:
    """Return the saved entries of the replica in this directory, by the path of their files.

    `state` is the private directory, or None for the cache directory of this user or node.
    """
    with contextlib.suppress(*_IO_ERRORS):
        file = _file_of(root, state)
        data = contents(file).partition(b"\0")[2]
        checksum, data = data[:_CHECKSUM], data[_CHECKSUM:]
        if checksum == _checksum(data):
            with contextlib.suppress(OSError):  # a read-only index can still be used
                os.utime(file)
            rows = msgpack.unpackb(data, use_list=False, unicode_errors="surrogateescape")
            return {
                path: (stat_fields, VERSION.decode(list(fields)), certificate)
                for path, stat_fields, fields, certificate in rows
            }
    return {}


def save(root: Path, state: Path | None, entries: Iterable[tuple[str, Entry]], timeouts: Timeouts) -> None:
    """Replace the saved entries, if possible."""
    with contextlib.suppress(*_IO_ERRORS):
        rows = [
            (path, stat_fields, info.encode(), certificate)
            for path, (stat_fields, info, certificate) in entries
        ]
        data = msgpack.packb(rows, unicode_errors="surrogateescape")
        target = _file_of(root, state)
        _remove_unneeded(target.parent, timeouts)
        with AtomicWrite(target.parent, private=True) as file:  # no fsync: a torn file has a wrong checksum
            file.write(_place(root) + b"\0" + _checksum(data) + data)
            file.publish(target, durably=False)


def _machine() -> bytes:
    return os.fsencode(f"{os.uname().nodename}:")


def _place(root: Path) -> bytes:
    """Name a replica for `_is_gone`, unless it is on a network volume, where a stat may hang."""
    with contextlib.suppress(LailaError):  # there is no /proc
        if mount_of(root).one_kernel:
            return _machine() + os.fsencode(root)
    return b""


def _is_gone(place: bytes) -> bool:
    """Return whether this is a directory of this machine that no longer exists. Raises OSError if that is unknown."""
    if place.startswith(_machine()):
        try:
            os.lstat(place.removeprefix(_machine()))
        except FileNotFoundError:
            return True
    return False


def _remove_unneeded(directory: Path, timeouts: Timeouts) -> None:
    """Remove the indexes whose replica is gone or that have long been unused, and the files of killed writers."""
    for path in directory.iterdir():
        with contextlib.suppress(OSError):  # another process was first
            status = path.lstat()
            if _NAME.fullmatch(path.name) and stat.S_ISREG(status.st_mode):
                with path.open("rb") as file:
                    place = file.read(_MAX_LOCATION).partition(b"\0")[0]
                if timeouts.clock.wall() - status.st_mtime > timeouts.unused_index or _is_gone(place):
                    path.unlink()
    with contextlib.suppress(OSError):
        sweep(directory)


def _checksum(data: bytes) -> bytes:
    return hashlib.sha256(_SCHEME + data).digest()


def _file_of(root: Path, state: Path | None) -> Path:
    return (
        private_directory(state or cache_home(), "replica-indexes")
        / hashlib.sha256(os.fsencode(root)).hexdigest()[:32]
    )
