"""The storage of a directory replica's entries, and the choice between it and the files of its artifacts.

The state of an entry is its row in the name table (name_table.py). A small entry's bytes are written in the same
transaction. A large one has an immutable file in `.laila/values`, which is on disk before the row refers to it and is
removed afterwards. All of that happens under the table's lock, so any other file there is the leftover of a kill.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from laila.codec import Buffer
from laila.common.system.durable_files import AtomicWrite, replace_durably, reported, reported_unless_missing
from laila.errors import ArtifactCorrupt, LockLost, StorageError
from laila.stores.replicated.model.ballots import later_promise
from laila.stores.replicated.model.version_file import SMALL, VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, VersionInfo, is_entry
from laila.stores.replicated.storage.base import VersionStorage
from laila.stores.replicated.storage.directory_layout import (
    READING,
    UNREADABLE,
    forget_cached,
)
from laila.stores.replicated.storage.directory_storage import DirectoryStorage
from laila.stores.replicated.storage.known_names import Slot
from laila.stores.replicated.storage.name_table import Change, NameRow, new_mark
from laila.stores.replicated.storage.stored_versions import StoredVersions

T = TypeVar("T")
U = TypeVar("U")

MAX_INLINE_SIZE = 64 << 10
"""The maximum size of an entry whose bytes are in the table."""
_NOTHING = Slot()


class EntryStorage(VersionStorage[Slot]):
    """The entries in the directory of `files`."""

    cheap_records = True

    def __init__(self, files: DirectoryStorage) -> None:
        super().__init__(files.where, files.trust, files.timeouts, files.require)
        self._files, self._table, self._layout = files, files.table, files.layout
        self.known = files.table.known

    # -- reading --

    def changed_names(self) -> Iterable[str]:
        self._table.refresh()
        return self.known.names()

    def all_names(self) -> Iterable[str]:
        return (name for name, _ in self._table.entries())

    def slots(self, names: Iterable[str]) -> Iterator[tuple[str, Slot]]:
        self._table.refresh()
        for name in names:
            yield name, _slot_of(self._table.row(name))

    def open(self, name: str, slot: Slot, uncached: bool) -> VersionFile | None:
        info = slot.info
        assert info is not None
        if not self._table.row(name).body:
            return self._open_file(name, info, uncached)

        def read() -> bytes | None:
            if uncached:
                self._table.file.drop_pages()
            row = self._table.row(name)
            return self._table.file.body(row.body) if row.info == info else None

        data = self._table.locked(read)
        if data is None:
            return None
        copy = VersionFile(name, info, data[: info.size])
        copy.require(self.trust)
        return copy

    def _open_file(self, name: str, info: VersionInfo, uncached: bool) -> VersionFile | None:
        path = self._file_of(info)
        try:
            with reported_unless_missing(f"read {path}"):
                if uncached:
                    forget_cached(path)
                copy = VersionFile(name, info, None, os.open(path, READING))
                if info.size <= SMALL:
                    with copy as file:
                        copy = VersionFile(name, info, bytes(file.read(0, info.size)))
                copy.require(self.trust)
                return copy
        except FileNotFoundError:
            return None
        except StorageError as error:
            if uncached and error.reason in UNREADABLE:
                raise ArtifactCorrupt(str(error), path=name) from error
            raise

    def is_complete(self, slot: Slot) -> bool:
        return (
            slot.info is None
            or slot.info.size <= MAX_INLINE_SIZE
            or os.path.lexists(self._file_of(slot.info))
        )

    def unknown_loss(self) -> Suspect | None:
        return self._files.unknown_loss()

    # -- writing --

    def replaces(self, copy: VersionFile) -> bool:
        """Return whether a copy is newer than the last known version of its name, which is not suspect."""
        row = self._table.row(copy.name)
        return row.suspect is None and (row.info is None or row.info.tag < copy.info.tag)

    def place_together(
        self, copies: Sequence[VersionFile], stat: Callable[[Iterable[str]], Iterator[tuple[str, Slot]]]
    ) -> Collection[VersionFile]:
        newest: dict[str, VersionFile] = {}
        for copy in copies:
            if copy.size <= MAX_INLINE_SIZE and newest.setdefault(copy.name, copy).info.tag < copy.info.tag:
                newest[copy.name] = copy

        def place() -> set[VersionFile]:
            doubted, logged = self.known.names(), self._files.wal.promise
            plain = [copy for copy in newest.values() if self.replaces(copy) and copy.name not in doubted]
            changes: list[Change] = []
            for copy in plain:
                # With its logged promise, so that a checkpoint writes each row only once.
                promise = later_promise(self._table.row(copy.name).promise, logged(copy.name))
                changes.append((copy.name, NameRow(promise, copy.info), copy.read(0, copy.size)))
            self._write(changes)
            return set(plain)

        self._table.refresh()
        return self._table.locked(place, writing=True) if any(map(self.replaces, newest.values())) else ()

    @contextlib.contextmanager
    def stage(self, copy: VersionFile) -> Iterator[Buffer | AtomicWrite]:
        if copy.size <= MAX_INLINE_SIZE:
            yield copy.read(0, copy.size)
        else:
            with self._files.stage(copy) as (file, _):
                yield file

    def place(self, name: str, slot: Slot, info: VersionInfo, body: Buffer | AtomicWrite) -> Slot | None:
        def change(row: NameRow) -> NameRow:
            if isinstance(body, AtomicWrite) and body.path.exists():  # this runs again after a salvage
                body.publish(self._file_of(info), rename=self._table.file.changes.replace)
            return row._replace(info=info, body=0)

        return self._change(name, slot, change, None if isinstance(body, AtomicWrite) else body)

    def mark(self, name: str, slot: Slot, reason: str, writing: bool) -> Slot | None:
        return self._change(name, slot, lambda row: row._replace(suspect=new_mark(reason)))

    def set_aside(self, name: str, slot: Slot, reason: str) -> Slot | None:
        def change(row: NameRow) -> NameRow:
            if row.body and (data := self._table.file.body(row.body)) is not None:
                target = self._layout.quarantine_file_of_entry(name)
                replace_durably(target, data, None, directory=self._layout.incoming)
            elif row.info is not None and os.path.lexists(self._file_of(row.info)):
                self._table.file.changes.move(
                    self._file_of(row.info), self._layout.quarantine_file_of_entry(name)
                )
            return NameRow(row.promise, suspect=new_mark(reason))

        return self._change(name, slot, change)

    def clear_mark(self, name: str, slot: Slot) -> Slot | None:
        return self._change(name, slot, lambda row: row._replace(suspect=None))

    def _change(
        self, name: str, slot: Slot, change: Callable[[NameRow], NameRow], data: Buffer | None = None
    ) -> Slot | None:
        """Replace the row of a name if it is still in this state. Return the new state, or None after a conflict."""

        def swap() -> Slot | None:
            row = self._table.row(name)
            if _slot_of(row) != slot:
                return None
            row = change(row)
            self._write([(name, row, data)])
            return _slot_of(row)

        return self._table.locked(swap, writing=True)

    def _write(self, changes: Sequence[Change]) -> None:
        """Write rows, and remove the files that they no longer refer to."""
        unused = []
        for name, row, _ in changes:
            old = self._table.row(name)
            if old.info and not old.body and (row.info is None or row.info.tag.digest != old.info.tag.digest):
                unused.append(self._file_of(old.info))
        self._table.write(changes)
        for path in unused:
            with contextlib.suppress(OSError, LockLost):  # the next sweep removes it
                self._table.file.changes.remove(path)

    def _file_of(self, info: VersionInfo) -> Path:
        """Return the file of a large entry. The digest covers the name, so no two names share one."""
        return self._layout.current(self._layout.values / info.tag.digest)

    # -- maintenance --

    def sweep(self) -> None:
        """Verify the table, and remove the files that no row refers to."""
        if self._table.file.inode is None:
            return
        self._table.locked(self._table.file.verify)
        # During a rebuild, such a file may be the last copy of an entry whose row was lost.
        if self._files.records.is_complete():
            with contextlib.suppress(StorageError), reported(f"sweep {self._layout.values}"):
                if self._unused_files():
                    self._table.locked(self._remove_unused_files, writing=True)

    def _unused_files(self) -> set[Path]:
        files = set(self._layout.values.iterdir())
        rows = map(self._table.row, self.all_names() if files else ())
        return files - {self._file_of(row.info) for row in rows if row.info is not None and not row.body}

    def _remove_unused_files(self) -> None:
        for path in self._unused_files():
            self._table.file.changes.remove(path)


class DirectoryVersions:
    """The versions of both kinds in one directory, apart from those in its log. See `StoredVersions`."""

    def __init__(self, files: DirectoryStorage) -> None:
        self._files = files
        self.reset()

    def reset(self) -> None:
        """Start over, because the storage has been replaced."""
        self.entry_storage = EntryStorage(self._files)
        self.artifacts = StoredVersions(self._files, self._files.records)
        self.entries = StoredVersions(self.entry_storage, self._files.records)

    def of(self, name: str) -> StoredVersions[Any]:
        return self.entries if is_entry(name) else self.artifacts

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        return self._by_kind(StoredVersions.stat, names, names, number)

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        return self._by_kind(StoredVersions.put_many, copies, [copy.name for copy in copies], number)

    def _by_kind(
        self,
        call: Callable[[StoredVersions[Any], Sequence[T], int], list[U]],
        items: Sequence[T],
        names: Sequence[str],
        number: int,
    ) -> list[U]:
        """Make the call once for each kind of name, and return the answers in the order of the items."""
        kinds = list(map(is_entry, names))
        if not any(kinds):
            return call(self.artifacts, items, number)
        if all(kinds):
            return call(self.entries, items, number)
        pairs = list(zip(items, kinds, strict=True))
        artifacts = iter(call(self.artifacts, [item for item, entry in pairs if not entry], number))
        entries = iter(call(self.entries, [item for item, entry in pairs if entry], number))
        return [next(entries if entry else artifacts) for entry in kinds]


def _slot_of(row: NameRow) -> Slot:
    return Slot(row.info, row.suspect) if row.info or row.suspect else _NOTHING
