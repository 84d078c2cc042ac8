"""The record of the highest versions seen, so that an older version that is put back is refused.

There is a directory per name, and in it an empty file `<sequence>.<root>` for each version seen. A new version adds its
file and then removes the lower ones. So no lock is needed, no file can be half written, and the highest version stays
when a process is killed at any point. Each reader asks for the highest version *before* it reads the volume: the file
that it finds may be newer, never older. All processes of the user (or node) share the record, and it outlives them. It
is not fsynced, so a power failure may lose its last seconds.

Two versions with the same sequence and different roots are a fork: two histories under one name, of which only one can
be right.
"""

from __future__ import annotations

import logging
import os
import re
import threading
from dataclasses import dataclass
from pathlib import Path

from laila.errors import RolledBack, StorageError
from laila.system.files.durable_files import reported, storage_error
from laila.system.forks import unlocked_in_child
from laila.system.macos import IS_MACOS

log = logging.getLogger("laila.artifacts.stores.shared")
_MARK = re.compile(r"([1-9][0-9]{0,18})\.([0-9a-f]{8,128})", re.ASCII)


@dataclass(frozen=True, slots=True, order=True)
class HighWaterMark:
    """A version of a name: its sequence number and its Merkle root (hex)."""

    sequence: int
    root: str


class RollbackGuard:
    """The versions of one store that this user's processes have seen. Thread-safe and process-safe."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._highest: dict[str, HighWaterMark] = {}
        self._mutex = unlocked_in_child(threading.Lock())
        self._warned = False

    def highest(self, name: str) -> HighWaterMark | None:
        """The newest version seen by any process that shares this record. Raises StorageError."""
        stored = max(self._stored(name), default=None)
        with self._mutex:
            known = self._highest.get(name)
            if stored is not None and (known is None or stored.sequence > known.sequence):
                self._highest[name] = known = stored
            return known

    def record(self, name: str, mark: HighWaterMark) -> None:
        """Remember a version that was verified. One older than the highest changes nothing.

        When it cannot be written, as on a full disk, only this process remembers it, and a warning is logged. Raises
        RolledBack when another version with the same number was seen.
        """
        with self._mutex:
            if self._highest.get(name) == mark:
                return
        stored = self._stored(name)
        with self._mutex:
            marks = [*stored, *([self._highest[name]] if name in self._highest else [])]
        other = next(
            (
                other_mark
                for other_mark in marks
                if other_mark.sequence == mark.sequence and other_mark != mark
            ),
            None,
        )
        if other is not None:
            raise fork_error(name, other, mark)
        if any(other_mark.sequence > mark.sequence for other_mark in marks):
            return
        try:
            with reported(f"remember version {mark.sequence} of {name!r} in {self.directory}"):
                self._store(name, mark, stored)
        except StorageError as error:
            if not self._warned:
                log.warning("other programs will not detect a rollback to an older version: %s", error)
            self._warned = True
        with self._mutex:
            known = self._highest.get(name)
            if known is None or known.sequence < mark.sequence:
                self._highest[name] = mark

    def forget(self, name: str | None = None) -> None:
        """Forget the versions seen of one name, or of all names, after older versions were deliberately restored."""
        with reported(f"forget the versions seen in {self.directory}"):
            for artifact in self.names() if name is None else [name]:
                for mark in self._stored(artifact):
                    self._file(artifact, mark).unlink(missing_ok=True)
        with self._mutex:
            if name is None:
                self._highest.clear()
            else:
                self._highest.pop(name, None)

    def names(self) -> list[str]:
        """Return the names of the artifacts for which a version has been seen. Raises StorageError."""
        with reported(f"read {self.directory}"):
            return [name.replace("|", "") for name in os.listdir(self.directory)]  # noqa: PTH208  names are wanted

    def _directory_of(self, name: str) -> Path:
        if IS_MACOS:  # its disks ignore case, while the store's volume may not; no name has a `|`
            name = "".join(
                other_mark if other_mark == other_mark.casefold() else f"|{other_mark}" for other_mark in name
            )
        return self.directory / name

    def _file(self, name: str, mark: HighWaterMark) -> Path:
        return self._directory_of(name) / f"{mark.sequence}.{mark.root}"

    def _stored(self, name: str) -> list[HighWaterMark]:
        try:
            files = os.listdir(self._directory_of(name))  # noqa: PTH208  # names are wanted, and often
        except FileNotFoundError:
            return []
        except OSError as error:
            raise storage_error(f"read the versions seen of {name!r} in {self.directory}", error) from error
        matches = [_MARK.fullmatch(file) for file in files]
        return [HighWaterMark(int(match[1]), match[2]) for match in matches if match]

    def _store(self, name: str, mark: HighWaterMark, stored: list[HighWaterMark]) -> None:
        file = self._file(name, mark)
        file.parent.mkdir(mode=0o700, exist_ok=True)
        file.touch(mode=0o600)
        for lower in stored:
            if lower.sequence < mark.sequence:
                self._file(name, lower).unlink(missing_ok=True)


def fork_error(name: str, known: HighWaterMark, mark: HighWaterMark) -> RolledBack:
    """The error for two versions with the same number."""
    return RolledBack(
        f"there are two versions {mark.sequence} of {name!r}: root {known.root[:16]} was seen before, {mark.root[:16]} "
        "is there now; one was written by a holder that was overtaken, or copied there: find out which one is right, "
        "put it back, and call forget_seen() if it is not the one seen first; after a backup was restored, `laila "
        "volume restored DIRECTORY` tells all readers"
    )


def rollback_error(
    name: str, known: HighWaterMark | None, mark: HighWaterMark, path: str
) -> RolledBack | None:
    """The error for a version that is older than one that was seen, or a fork of it; None when it is neither."""
    if known is None or mark.sequence > known.sequence or mark == known:
        return None
    if mark.sequence == known.sequence:
        return fork_error(name, known, mark)
    held = f"version {mark.sequence}" if mark.sequence else "a file without a version"
    return RolledBack(
        f"{path} holds {held} of {name!r}, but version {known.sequence} was seen before: an older file was put back, "
        "or this volume shows stale data; restore the newest one, or call forget_seen() if the rollback is intended; "
        "after a backup was restored, `laila volume restored DIRECTORY` tells all readers",
        path=path,
    )
