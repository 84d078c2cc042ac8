"""The file in which a directory states its format, so that a build refuses data that it would misread.

It has one line, such as `replica 1`. Increment the number with any change that would make earlier builds misread a
directory, for example because they would overlook a new kind of file. A directory without the file is new.
"""

from __future__ import annotations

import errno
import math
import os
import re
import stat
import time
from pathlib import Path

from laila.errors import StorageError
from laila.system.files.durable_files import closing, make_directory, replace_durably, reported
from laila.system.runtime.interrupts import ignoring
from laila.version import LEVEL

# The formats of this build. Shared stores and agents have one, because they may use the same directory.
REPLICA_FORMATS = tuple(f"replica {6 + level}" for level in range(1, LEVEL + 1))
"""The format of a replica at each compatibility level of its store, from the first."""
SHARED = "shared 1"
POOL = "pool 1"
EMBEDDED = "embedded 1"

RECHECK = 1.0
"""Seconds after which a running program reads the file again: a newer build may have upgraded the directory."""
_UNWRITABLE = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES, errno.EPERM)


def unknown_format(where: str, stated: bytes, known: str, record: str) -> StorageError:
    """Return the error for a place that states a format other than `known`, in the file or key `record`."""
    text = stated.decode(errors="replace").strip()
    if not re.fullmatch("[a-z]{1,20} [0-9]{1,9}", text):
        advice = (
            f"{record} is damaged. If no newer build of laila has used it, remove that, or else restore it"
        )
        return StorageError(f"{where} has an unknown format: {advice}", reason="EPROTO")
    advice = f"upgrade laila to the release that wrote it, or to a later one; if there was none, {record} is damaged"
    if text in REPLICA_FORMATS:
        advice = "open it with ReplicatedStore, which also reads its log"
    if text == EMBEDDED:
        advice = "it is an embedded store, which laila.connect opens"
    return StorageError(
        f"{where} has an unknown format: it is {text!r}, and this program needs {known!r}; {advice}",
        reason="EPROTO",
    )


class FormatFile:
    """The file `path`, which states the format of the directory `root`.

    `current` is the format that this build writes. It also accepts those in `adopts`, and replaces them in `write`;
    and those in `keeps`, which stay.
    """

    def __init__(
        self, root: Path, path: Path, current: str, adopts: tuple[str, ...] = (), keeps: tuple[str, ...] = ()
    ) -> None:
        self._root = root
        self._path = path
        self._current = current
        self._kept = (current, *keeps)
        self._accepted = (*self._kept, *adopts)
        self._checked_at = -math.inf

    def check(self, *, now: bool = False) -> None:
        """Raise StorageError unless this build knows the format. Reads the file `now`, or once in `RECHECK` seconds."""
        began = time.monotonic()
        if now or began - self._checked_at >= RECHECK:
            self._stated()
            self._checked_at = began

    def write(self, directory: Path | None = None) -> None:
        """Record the format durably before the first change. The temporary file is created in `directory`.

        On a full or read-only disk the file is not written. Raises StorageError.
        """
        if self._stated() in self._kept:
            return
        if self._path.parent != self._root and self._path.parent.is_symlink():
            return  # nothing is written through a link; the next program that opens the directory refuses it
        with reported(f"write {self._path}"):
            try:
                self._make_parent()
                replace_durably(self._path, f"{self._current}\n".encode(), directory=directory)
            except OSError as error:
                if error.errno not in _UNWRITABLE:
                    raise

    def _make_parent(self) -> None:
        """Make the file's directory as accessible as the root, whatever the umask: every reader needs the file."""
        parent = self._path.parent
        if parent != self._root and not parent.exists():
            make_directory(parent, below=self._root)
            with ignoring(OSError):  # a volume without modes, or another user was first
                parent.chmod(stat.S_IMODE(self._root.stat().st_mode))

    def _stated(self) -> str | None:
        """Return the format, or None if none is stated. Raises StorageError for one that is not accepted."""
        with reported(f"read {self._path}"):
            try:
                flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
                with closing(os.open(self._path, flags)) as descriptor:
                    stated = os.read(descriptor, 100)
            except FileNotFoundError, NotADirectoryError:
                return None
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                raise StorageError(
                    f"the format of {self._root} is unknown, because {self._path} cannot be read (EIO). Check the disk "
                    "and its mount; if only that file is damaged and no newer build of laila has used it, remove it",
                    reason="EIO",
                ) from error
        text = stated.decode(errors="replace").strip()
        if text not in self._accepted:
            raise unknown_format(str(self._root), stated, self._current, str(self._path))
        return text
