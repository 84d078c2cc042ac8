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

import contextlib
import os
import re
import secrets
import shutil
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from laila.artifacts import Artifact, create_maif
from laila.errors import RolledBack, StorageError
from laila.servers.store_argument import StoreArgument
from laila.system.files.durable_files import reported, storage_error
from laila.system.macos import IS_MACOS
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.forks import unlocked_in_child

RESTORED = "laila-restored"
"""The name of the record of a restored backup."""
_MARK = re.compile(r"([1-9][0-9]{0,18})\.([0-9a-f]{8,128})", re.ASCII)
_RESET = "reset."
"""Begins the file that tells running processes that the versions of a name were forgotten."""
_RESTORES = ".restores"
"""The marks of restored backups are kept under this name, which no artifact can have."""
_NO_RECORD = "a rollback would go unnoticed without that; free space there, or give another local_cache"
_MAX_IN_MEMORY = 16_384
MAX_REMOVED = 1024
PRUNE_INTERVAL = 256
"""The average number of new names between two searches for removed ones."""


@dataclass(frozen=True, slots=True, order=True)
class HighWaterMark:
    """A version of a name: its sequence number and its Merkle root (hex)."""

    sequence: int
    root: str


class RollbackGuard:
    """The versions of one store that this user's processes have seen. Thread-safe and process-safe.

    Args:
        directory: Where the versions are recorded.
        prepare: Creates the parent of `directory` again after it has vanished.
        existing: Returns the names that the store has now. Of the others, only the latest `MAX_REMOVED` are kept.
        store: How a command reaches the store, if one can.
    """

    def __init__(
        self,
        directory: Path,
        prepare: Callable[[], object] = lambda: None,
        existing: Callable[[], Iterable[str]] | None = None,
        store: StoreArgument | None = None,
    ) -> None:
        self.directory = directory
        remedy = "the store's restored()" if store is None else store.command("backup restored")
        self._restore_advice = f"after a backup was restored, {remedy} tells all readers"
        self._prepare = prepare
        self._existing = existing
        self._highest: dict[str, HighWaterMark] = {}
        """The highest versions in memory, which outlast the directory."""
        self._resets: dict[str, str] = {}
        self._applied_restore = 0
        self._mutex = unlocked_in_child(threading.Lock())

    def highest(self, name: str) -> HighWaterMark | None:
        """The newest version seen by any process that shares this record. Raises StorageError."""
        stored = max(self._stored(name), default=None)
        with self._mutex:
            if stored is not None:
                self._remember(name, stored)
            return self._highest.get(name)

    def require(
        self,
        name: str,
        floor: HighWaterMark | None,
        mark: HighWaterMark,
        location: str,
        apply_restore: Callable[[], None],
    ) -> None:
        """Raise RolledBack for a version below `floor`, unless `apply_restore` finds that a backup was restored."""
        if rollback_error(name, floor, mark, location, self._restore_advice) is not None:
            apply_restore()
            if (
                error := rollback_error(name, self.highest(name), mark, location, self._restore_advice)
            ) is not None:
                raise error

    def record(self, name: str, mark: HighWaterMark) -> None:
        """Remember a version that was verified. One older than the highest changes nothing.

        Raises RolledBack when another version with the same number was seen, and StorageError when it cannot be
        written: the next program would accept an older version.
        """
        with self._mutex:
            if self._highest.get(name) == mark:
                return
        stored = self._stored(name)
        with self._mutex:
            marks = [*stored, *([self._highest[name]] if name in self._highest else [])]
        for other in marks:
            if other.sequence == mark.sequence and other != mark:
                raise fork_error(name, other, mark, self._restore_advice)
        if any(other.sequence > mark.sequence for other in marks):
            return
        with reported(f"remember version {mark.sequence} of {name!r} in {self.directory} ({_NO_RECORD})"):
            self._store(name, mark, stored)
        with self._mutex:
            self._remember(name, mark)

    def require_writable(self) -> None:
        """Raise StorageError if no version can be recorded. A writer asks first, so that it fails before a change."""
        with reported(f"remember versions in {self.directory} ({_NO_RECORD})"):
            probe = self.directory.parent / f".probe-{secrets.token_hex(8)}"
            try:
                probe.mkdir(mode=0o700)
            except FileNotFoundError:  # the cache was cleared
                self._prepare()
            else:
                with contextlib.suppress(FileNotFoundError):
                    probe.rmdir()

    @contextlib.contextmanager
    def after_saving(self, name: str) -> Iterator[None]:
        """Make an error of the block, which records a new version, say that this version is in the store."""
        try:
            yield
        except StorageError as error:
            raise StorageError(
                f"{name!r} was saved, so do not repeat that; but {error}",
                reason=error.reason,
                executed="maybe",
            ) from error

    def forget(self, name: str) -> None:
        """Make all processes forget the versions seen of a name, after an older one was deliberately put back."""
        with reported(f"forget the versions seen in {self.directory}"):
            self._erase(name)
            self._create(self._directory_of(name) / f"{_RESET}{secrets.token_hex(8)}")
        with self._mutex:
            self._highest.pop(name, None)

    def last_restore(self) -> int:
        """The number of the newest restore that a process has applied, or 0. Raises StorageError."""
        known = self.highest(_RESTORES)
        return 0 if known is None else known.sequence

    def restore_record(self) -> Artifact:
        """Return an unsigned record that a backup has been restored."""
        # The backup has brought an older record back too, so only the time exceeds the numbers that readers know.
        sequence = max(self.last_restore(), int(SYSTEM.wall() * 1e6))
        record = create_maif(RESTORED)
        record.add_text("older versions were put back on purpose", title="Restored")
        record.name_as(RESTORED, sequence=sequence + 1)
        return record

    def apply_restore(self, record: HighWaterMark) -> None:
        """Forget all versions seen: once in the directory, and once in each process. Raises StorageError."""
        if record.sequence <= self._applied_restore:
            return
        if record.sequence > self.last_restore():
            with reported(f"forget the versions seen in {self.directory}"):
                for name in self.names():
                    self._erase(name)
            self.record(_RESTORES, record)
        with self._mutex:
            self._highest.clear()
            self._applied_restore = record.sequence

    def names(self) -> list[str]:
        """Return the names of the artifacts for which a version has been seen. Raises StorageError."""
        with reported(f"read {self.directory}"):
            return [name.replace("|", "") for name in _files_in(self.directory) if name != _RESTORES]

    def _remember(self, name: str, mark: HighWaterMark) -> None:
        known = self._highest.pop(name, mark)
        self._highest[name] = mark if mark.sequence > known.sequence else known
        if len(self._highest) > _MAX_IN_MEMORY:
            del self._highest[next(iter(self._highest))]

    def _erase(self, name: str) -> None:
        directory = self._directory_of(name)
        for file in _files_in(directory):
            (directory / file).unlink(missing_ok=True)

    def _prune(self, existing: Iterable[str]) -> None:
        removed = []
        for name in set(self.names()).difference(existing):
            with contextlib.suppress(FileNotFoundError):
                removed.append((self._directory_of(name).stat().st_mtime_ns, name))
        for _, name in sorted(removed, reverse=True)[MAX_REMOVED:]:
            shutil.rmtree(self._directory_of(name), ignore_errors=True)

    def _directory_of(self, name: str) -> Path:
        if IS_MACOS:  # its disks ignore case, while the store's volume may not; no name has a `|`
            name = "".join(letter if letter == letter.casefold() else f"|{letter}" for letter in name)
        return self.directory / name

    def _file(self, name: str, mark: HighWaterMark) -> Path:
        return self._directory_of(name) / f"{mark.sequence}.{mark.root}"

    def _stored(self, name: str) -> list[HighWaterMark]:
        try:
            files = _files_in(self._directory_of(name))
        except OSError as error:
            raise storage_error(f"read the versions seen of {name!r} in {self.directory}", error) from error
        if reset := max((file for file in files if file.startswith(_RESET)), default=""):
            with self._mutex:
                if self._resets.get(name) != reset:
                    self._resets[name] = reset
                    self._highest.pop(name, None)
        matches = [_MARK.fullmatch(file) for file in files]
        return [HighWaterMark(int(match[1]), match[2]) for match in matches if match]

    def _store(self, name: str, mark: HighWaterMark, stored: list[HighWaterMark]) -> None:
        self._create(self._file(name, mark))
        for lower in stored:
            if lower.sequence < mark.sequence:
                self._file(name, lower).unlink(missing_ok=True)
        # A hash chooses the moment, because a counter would never get there in a short-lived process.
        if not stored and self._existing is not None and zlib.crc32(name.encode()) % PRUNE_INTERVAL == 0:
            self._prune(self._existing())

    def _create(self, file: Path) -> None:
        try:
            file.parent.mkdir(mode=0o700, exist_ok=True)
        except FileNotFoundError:
            self._prepare()
            self.directory.mkdir(mode=0o700, exist_ok=True)
            file.parent.mkdir(mode=0o700, exist_ok=True)
        file.touch(mode=0o600)


def _files_in(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)  # noqa: PTH208  # names are wanted, and often
    except FileNotFoundError:
        return []


def fork_error(name: str, known: HighWaterMark, mark: HighWaterMark, advice: str) -> RolledBack:
    """The error for two versions with the same number."""
    return RolledBack(
        f"there are two versions {mark.sequence} of {name!r}: root {known.root[:16]} was seen before, {mark.root[:16]} "
        "is there now; one was written by a holder that was overtaken, or copied there: find out which one is right, "
        f"put it back, and call forget_seen() if it is not the one seen first; {advice}"
    )


def rollback_error(
    name: str, known: HighWaterMark | None, mark: HighWaterMark, path: str, advice: str
) -> RolledBack | None:
    """The error for a version that is older than one that was seen, or a fork of it; None when it is neither."""
    if known is None or mark.sequence > known.sequence or mark == known:
        return None
    if mark.sequence == known.sequence:
        return fork_error(name, known, mark, advice)
    held = f"version {mark.sequence}" if mark.sequence else "a file without a version"
    return RolledBack(
        f"{path} holds {held} of {name!r}, but version {known.sequence} was seen before: an older file was put back, "
        "or this volume shows stale data; restore the newest one, or call forget_seen() if the rollback is intended; "
        f"{advice}",
        path=path,
    )
