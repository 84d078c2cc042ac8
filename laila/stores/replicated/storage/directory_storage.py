"""The storage of a directory replica: its records, and one file per artifact (directory_layout.py).

A put takes three steps. If the process is killed at any point, either the old version or the new one is there.

1. Write the verified copy to `.laila/incoming`, and fsync it.
2. Take the lock of the name. If the name has changed since the copy was found to be newer, start over. Record
   the ballot of a contested version in the name table, beside that of the current file.
3. Rename the file into place, and fsync the directory. A tombstone is in place before the live file is removed, and a
   live version before the tombstone is removed. Of two files the greater tag wins, so the name never looks empty in
   between. The next scan removes an older file that a kill left behind, because other programs read live files
   directly.

The live versions of one `put_many` take each step together, and share the fsync of the directory (group commit). That
fsync comes after their locks are released: a process that finds such a file syncs the directory itself (index.py).
"""

from __future__ import annotations

import contextlib
import hashlib
import operator
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from laila.artifacts import TrustSet
from laila.common.concurrency import in_parallel
from laila.common.system.durable_files import (
    AtomicWrite,
    replace_durably,
    reported,
    reported_unless_missing,
    storage_error,
    sweep,
    sync_directory,
)
from laila.common.system.mounts import Disk
from laila.common.system.staging import Changes
from laila.errors import (
    ArtifactCorrupt,
    ArtifactError,
    BadName,
    Corrupt,
    StorageError,
    UntrustedSigner,
)
from laila.stores.replicated.model.replica import PARALLEL
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.version_file import SMALL, VersionFile
from laila.stores.replicated.model.versions import Suspect, VersionInfo
from laila.stores.replicated.storage.base import BALLOT, CERTIFICATES, ReadRecord, Storage
from laila.stores.replicated.storage.directory_layout import (
    READING,
    UNREADABLE,
    DirectoryLayout,
    Stripes,
    contents,
    forget_cached,
)
from laila.stores.replicated.storage.index import File, Index, IndexEntry, ballot_of
from laila.stores.replicated.storage.known_names import KnownNames
from laila.stores.replicated.storage.name_table import NameTable
from laila.stores.replicated.storage.records import Records
from laila.stores.replicated.storage.write_ahead_log import WriteAheadLog
from laila.stores.shared.store_directory import Fingerprint

GROUP_SIZE = 16
"""The maximum number of versions in a group commit. Each has an open file, and many processes are limited to 1024."""
_Body = tuple[AtomicWrite, bytes | None]
"""A file that is on disk, and the certificate of its writer."""
_Stat = Callable[[Iterable[str]], Iterator[tuple[str, IndexEntry]]]
_CHECKSUM = 32
"""The size of the checksum at the start of a ballot file."""
_DAMAGED_LOG = "its log is damaged, so it must be rebuilt; that begins as soon as a process can write to it"


class DirectoryStorage(Storage[IndexEntry]):
    """The files of one directory. `state` is the private directory for the saved index, or None for the default."""

    cheap_records = True

    def __init__(
        self,
        layout: DirectoryLayout,
        state: Path | None,
        where: str,
        trust: TrustSet,
        timeouts: Timeouts,
        require: Callable[[], None],
    ) -> None:
        super().__init__(where, trust, timeouts, require)
        self._state = state
        self.records = Records(self)
        self._use(layout)

    def _use(self, layout: DirectoryLayout) -> None:
        self.layout = layout
        self._records: dict[str, tuple[Fingerprint, bytes]] = {}
        self._stripes = Stripes(layout, self.timeouts)
        self.table = NameTable(layout, self.records, self.timeouts, self.require)
        self.known = KnownNames(self.where, self.table.tree)
        self._index = Index(layout, self.trust, self.known, self.table, self._state, self.timeouts)
        self.wal = WriteAheadLog(layout, self.trust)

    def reset(self) -> None:
        """Start over with the different directory that is now at the same path."""
        old_wal = self.wal
        self.close()
        self._use(DirectoryLayout(self.layout.root, create=False))
        self.layout.fstype = Disk(self.layout.root).fstype
        old_wal.close()

    def close(self) -> None:
        """Release the lock files and the table. Later writes raise StorageError."""
        self._stripes.close()
        self.table.file.close()

    def forget_seen(self) -> None:
        super().forget_seen()
        self.table.forget_seen()

    # -- records --

    def forget_records(self) -> None:
        """Drop the cached records, so that they are read from their files again."""
        self._records.clear()

    def home(self) -> Path:
        return self.layout.metadata_dir

    def location(self, record: str) -> str:
        return str(self.layout.records[record])

    def read_record(self, record: str) -> bytes | None:
        path, known = self.layout.records[record], self._records.get(record)
        try:
            status = os.lstat(path)
            if known is not None and known[0].matches(status):
                return known[1]
            fingerprint = Fingerprint.of(status)
            data = contents(path)
        except OSError as cause:
            error = storage_error(f"read {path}", cause)
            if error.reason == "ENOENT" or record == CERTIFICATES:
                return None  # without certificates, fewer signers are trusted
            if error.reason in UNREADABLE:
                raise Corrupt(str(error)) from cause
            raise error from cause
        if record == BALLOT:
            checksum, data = data[:_CHECKSUM], data[_CHECKSUM:]
            if hashlib.sha256(data).digest() != checksum:
                raise Corrupt("the promises in it are lost")
        self._records[record] = fingerprint, data
        return data

    def update_record(self, record: str, action: str, update: Callable[[ReadRecord], bytes | None]) -> None:
        with self._writing(action), self._stripes.record(record) as changes:
            after = update(partial(self.read_record, record))
            if after is not None:
                checksum = hashlib.sha256(after).digest() if record == BALLOT else b""
                path, incoming = self.layout.records[record], self.layout.incoming
                replace_durably(path, checksum + after, None, directory=incoming, rename=changes.replace)

    # -- names --

    def changed_names(self) -> list[str]:
        with reported(f"list {self.layout.root}"):
            return self._index.changed()

    def slots(self, names: Iterable[str]) -> Iterator[tuple[str, IndexEntry]]:
        with reported(f"stat the files in {self.layout.root}"):
            yield from self._index.stat(names)

    def open(self, name: str, slot: IndexEntry, uncached: bool) -> VersionFile | None:
        path, file = next((path, file) for path, file in self._files(name, slot) if file.found == slot.info)
        try:
            with reported_unless_missing(f"read {path}"):
                if uncached:
                    forget_cached(path)
                size = os.lstat(path).st_size
                if size > SMALL and file.put_here and not uncached and slot.info and size == slot.info.size:
                    # It was verified when it was put. A digest can be abandoned after any piece; a signature check
                    # cannot.
                    large = VersionFile(
                        name, slot.info, None, os.open(path, READING), certificate=file.certificate
                    )
                    large.require_digest(self.trust)
                    return large
                if size > SMALL:
                    return _as_stored(
                        VersionFile.of_descriptor(name, os.open(path, READING), self.trust), slot
                    )
                copy = _as_stored(VersionFile.of_bytes(name, contents(path), None), slot)
                if copy is None:
                    return None
                known = file.put_here and copy.info == file.found and not uncached
                (copy.require_digest if known else copy.require)(self.trust)
                return copy
        except FileNotFoundError:
            return None
        except StorageError as error:
            if uncached and error.reason in UNREADABLE:
                raise ArtifactCorrupt(str(error), path=path) from error
            raise

    def unknown_loss(self) -> Suspect | None:
        return Suspect(_DAMAGED_LOG) if self.wal.lost_unknown else None

    def place_together(self, copies: Sequence[VersionFile], stat: _Stat) -> Collection[VersionFile]:
        groups = (copies[at : at + GROUP_SIZE] for at in range(0, len(copies), GROUP_SIZE))
        return {copy for group in groups for copy in self._place_group(group, stat)}

    def _place_group(self, copies: Sequence[VersionFile], stat: _Stat) -> Collection[VersionFile]:
        """Store the copies that replace only an older live file, or nothing. Return those that are now on disk."""
        newest: dict[str, VersionFile] = {}
        for copy in copies:
            if newest.setdefault(copy.name, copy).info.tag < copy.info.tag:
                newest[copy.name] = copy
        plain = {newest[name]: slot for name, slot in stat(newest) if follows(newest[name].info, slot)}
        if not plain:
            return ()
        with self._writing(f"store {', '.join(map(repr, newest))}"), contextlib.ExitStack() as stack:
            files = [self._unsynced(copy, stack) for copy in plain]
            _sync(files, self.timeouts)
            placed = {}
            for (copy, slot), file in zip(plain.items(), files, strict=True):
                with self._stripes.name(copy.name) as changes:
                    if self._unchanged(copy.name, slot):
                        self._record_ballot(copy.name, slot, copy.info)
                        status = file.publish(
                            self.layout.live_file(copy.name), durably=False, rename=changes.replace
                        )
                        placed[copy] = IndexEntry.of(
                            _written_now(status, copy.info, copy.certificate), None, None
                        )
            sync_directory(self.layout.root)
            for copy, entry in placed.items():
                self.known.keep(copy.name, entry)
        return placed

    def _unsynced(self, copy: VersionFile, stack: contextlib.ExitStack) -> AtomicWrite:
        """Write a copy to `incoming`. Closing `stack` removes the file, unless it was published."""
        unnamed = copy.descriptor if copy.home == self.layout.incoming else -1
        file = stack.enter_context(AtomicWrite(self.layout.incoming, unnamed))
        if not file.taken:
            _write(file, copy)
        return file

    @contextlib.contextmanager
    def stage(self, copy: VersionFile) -> Iterator[_Body]:
        with self._writing(f"store {copy.name!r}"), contextlib.ExitStack() as stack:
            file = self._unsynced(copy, stack)
            file.sync()
            yield file, copy.certificate

    def place(self, name: str, slot: IndexEntry, info: VersionInfo, body: _Body) -> IndexEntry | None:
        written, certificate = body
        # The tag has the footer's digest, so a file with a damaged footer may look like an older version.
        damaged = bool(slot.suspect and slot.info) and isinstance(
            self.read_verified(name, slot, uncached=True), ArtifactError
        )

        def change(changes: Changes) -> IndexEntry:
            self._quarantine(name, slot, changes, newest=damaged)
            live, gone = self.layout.live_file(name), self.layout.gone_file(name)
            self._record_ballot(name, slot, info)
            status = written.publish(gone if info.gone else live, rename=changes.replace)
            _remove(live if info.gone else gone, changes)
            file = _written_now(status, info, certificate)
            return (
                IndexEntry.of(None, file, slot.suspect)
                if info.gone
                else IndexEntry.of(file, None, slot.suspect)
            )

        return self._locked(name, slot, "store", change)

    def _record_ballot(self, name: str, slot: IndexEntry, info: VersionInfo) -> None:
        """Record the ballot of a file that is about to be placed, if necessary. The caller holds the name's lock."""
        table = self.table
        if ballot_of(info, table.ballots.get(name, ())) != info.tag.ballot:
            ballots = tuple({one.tag.digest: one.tag.ballot for one in (slot.info, info) if one}.items())
            table.locked(
                lambda: table.write([(name, table.row(name)._replace(ballots=ballots), None)]), writing=True
            )

    def mark(self, name: str, slot: IndexEntry, reason: str, writing: bool) -> IndexEntry | None:
        return self._locked(name, slot, "mark", lambda changes: self.layout.mark(name, reason))

    def set_aside(self, name: str, slot: IndexEntry, reason: str) -> IndexEntry | None:
        def change(changes: Changes) -> None:
            self.layout.mark(name, reason)
            self._quarantine(name, slot, changes, newest=True)

        return self._locked(name, slot, "quarantine", change)

    def clear_mark(self, name: str, slot: IndexEntry) -> IndexEntry | None:
        def change(changes: Changes) -> None:
            self._quarantine(name, slot, changes)
            self.layout.clear_mark(name, changes)

        return self._locked(name, slot, "clear the mark of", change)

    def sweep(self) -> None:
        sweep(self.layout.incoming)

    def after_scan(self) -> None:
        """Save the index, and remove the older file of each name that has a live version and a tombstone."""
        self._index.scanned()
        for name, slot in self.known.slots().items():
            if slot.live and slot.gone and slot.live.found != slot.gone.found and not slot.problem:
                older = next(path for path, file in self._files(name, slot) if file.found != slot.info)
                with contextlib.suppress(StorageError):  # read-only, or its writer is still at work
                    self._locked(name, slot, "tidy", partial(_remove, older), timeout=0)

    def _locked(
        self,
        name: str,
        slot: IndexEntry,
        action: str,
        change: Callable[[Changes], IndexEntry | None],
        timeout: float | None = None,
    ) -> IndexEntry | None:
        """Change a name under its lock, if it is still in this state. Return the new state, or None after a conflict.

        Raises the errors of `_require_usable`.
        """
        with self._writing(f"{action} {name!r}"), self._stripes.name(name, timeout) as changes:
            if not self._unchanged(name, slot):
                return None
            self._require_usable(name, slot)
            return change(changes) or dict(self._index.stat([name]))[name]

    def _unchanged(self, name: str, slot: IndexEntry) -> bool:
        """Return whether the name is still in this state."""
        return dict(self._index.stat([name]))[name] == slot

    def _require_usable(self, name: str, slot: IndexEntry) -> None:
        """Raise the error for a file that only this process cannot verify, and therefore must not touch."""
        if not slot.local_error:
            return
        if slot.clash:
            raise BadName(slot.problem)
        if all(file.local_error is not UntrustedSigner for _, file in self._files(name, slot)):
            raise StorageError(f"{slot.problem}; try again", reason="EAGAIN")
        raise UntrustedSigner(
            f"{self.where} has a version of {name!r} from a signer that this process does not trust, so it must not "
            f"be replaced: add the signer to the trust set ({slot.problem})",
            path=name,
        )

    def _files(self, name: str, slot: IndexEntry) -> list[tuple[str, File]]:
        files = (self.layout.live_file(name), slot.live), (self.layout.gone_file(name), slot.gone)
        return [(path, file) for path, file in files if file is not None]

    def _quarantine(self, name: str, slot: IndexEntry, changes: Changes, *, newest: bool = False) -> None:
        """Quarantine the unreadable files. With `newest`, quarantine the newest version if there are none."""
        files = self._files(name, slot)
        damaged = [path for path, file in files if isinstance(file.found, Suspect)]
        if newest and not damaged:
            damaged = [path for path, file in files if file.found == slot.info]
        for path in damaged:
            self.layout.set_aside(path, name, changes)

    @contextlib.contextmanager
    def _writing(self, action: str) -> Iterator[None]:
        with reported(f"{action} in {self.layout.root}"):
            self.layout.make_metadata_dirs()
            yield


def _sync(files: Sequence[AtomicWrite], timeouts: Timeouts) -> None:
    for file in files[1:]:
        file.start_writing()
    began = timeouts.clock.now()
    files[0].sync()
    threads = PARALLEL if timeouts.clock.now() - began >= timeouts.slow_fsync else 1
    syncs = [file.sync for file in files[1:]]
    in_parallel(operator.call, syncs, max_threads=threads, name="laila-replica-sync", fail_fast=True)


def follows(info: VersionInfo, slot: IndexEntry) -> bool:
    """Return whether a live version is newer than the name's current one, and the name has no other file or mark."""
    if info.gone or slot.gone is not None or isinstance(slot.found, Suspect):
        return False
    return slot.info is None or slot.info.tag < info.tag


def _as_stored(copy: VersionFile, slot: IndexEntry) -> VersionFile | None:
    """Give a copy that was read from a file its ballot. Return None if the file has just been replaced."""
    if slot.info is None or copy.info.tag.digest != slot.info.tag.digest:
        return None
    return copy.under(slot.info.tag.ballot)


def _written_now(status: os.stat_result, info: VersionInfo, certificate: bytes | None) -> File:
    """Describe a file that this process has just published.

    It counts as unchanged immediately, although it is too new for its fingerprint to prove that. A change by another
    process within the same clock tick is detected when the bytes are read.
    """
    return File(Fingerprint(Fingerprint.of(status).stat_fields), info, None, certificate, put_here=True)


def _write(file: AtomicWrite, copy: VersionFile) -> None:
    """Write the bytes of a copy. If another process may have changed them since they were verified, hash them again."""
    hash = None if copy.private else hashlib.sha256()
    covered = copy.hashed_size
    for at, piece in copy.chunks():
        file.write(piece)
        if hash is not None:
            hash.update(memoryview(piece)[: max(0, covered - at)])
    if hash is not None and hash.hexdigest() != copy.info.tag.digest:
        raise ArtifactCorrupt(f"the copy of {copy.name!r} changed while it was being read", path=copy.name)


def _remove(path: str, changes: Changes) -> None:
    """Remove a file durably, if it exists."""
    if changes.remove(path):
        sync_directory(Path(path).parent)
