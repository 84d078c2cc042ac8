"""Keeps the other users of a machine away from secrets, backups and restored data."""

from __future__ import annotations

import contextlib
import io
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any

from laila.errors import BadConfig
from laila.system.runtime.interrupts import ignoring

_GROUP_AND_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_OF_EMPTY_FOLDERS = ("lost+found", ".gitkeep", ".keep", ".DS_Store")


def make_private(stream: IO[Any], name: str) -> None:
    """Let only its owner read the file behind a stream, if any. `name` is for the message. Raises BadConfig."""
    try:
        descriptor = stream.fileno()
    except io.UnsupportedOperation:  # it is in memory
        return
    mode = os.fstat(descriptor).st_mode
    if not stat.S_ISREG(mode) or not mode & _GROUP_AND_OTHERS:
        return
    with ignoring(OSError):  # the mode tells, since some file systems ignore the call
        os.fchmod(descriptor, stat.S_IMODE(mode) & ~_GROUP_AND_OTHERS)
    if os.fstat(descriptor).st_mode & _GROUP_AND_OTHERS:
        raise BadConfig(
            f"other users can read {name}, and its mode cannot be changed; create the file after `umask 077`, or if "
            "it is protected in another way, write it through a pipe: … | cat >FILE"
        )


def is_open_to_all(path: Path) -> bool:
    """Return whether every user of this machine can read or write a file. Raises OSError and StorageError.

    A container sees nothing of the folders that protect a file which is mounted into it, so that one does not count.
    """
    path = path.resolve()
    mode = path.stat().st_mode
    if not stat.S_ISREG(mode) or not mode & (stat.S_IROTH | stat.S_IWOTH):
        return False
    if not all(folder.stat().st_mode & stat.S_IXOTH for folder in path.parents):
        return False
    if any(folder.name.startswith("..") for folder in path.parents):  # how the kubelet mounts a Secret
        return False
    from laila.system.files.mounts import mount_of  # short commands do not load it

    mount = mount_of(path)
    is_bind_mount = mount.root != "/" and mount.point != "/"
    return not is_bind_mount


class NewPlaces:
    """Those of some directories and database files that are missing or empty, and that are about to get data.

    `close_to_others` makes them private once they exist. A group keeps its access only where it could write before, as
    on a volume that it shares. Raises OSError.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        self._closed_bits = {path: _bits_to_close(path) for path in paths if _is_blank(path)}

    def close_to_others(self) -> None:
        for path, bits in self._closed_bits.items():
            for place in _with_journals(path):
                # The root of a volume may be another user's, who has then chosen its mode.
                with contextlib.suppress(FileNotFoundError, PermissionError):
                    place.chmod(stat.S_IMODE(place.stat().st_mode) & ~bits)


def _is_blank(path: Path) -> bool:
    if path.is_dir():
        return all(entry.name in _OF_EMPTY_FOLDERS for entry in path.iterdir())
    return not path.exists() or path.stat().st_size == 0


def _bits_to_close(path: Path) -> int:
    mode = next(place for place in (path, *path.absolute().parents) if place.exists()).stat().st_mode
    is_shared = mode & stat.S_IWGRP and not mode & stat.S_ISVTX
    return stat.S_IRWXO if is_shared else _GROUP_AND_OTHERS


def _with_journals(path: Path) -> Iterator[Path]:
    yield path
    if path.is_file():  # SQLite gives later journals the mode of the database
        yield from (Path(f"{path}{suffix}") for suffix in ("-wal", "-shm"))
