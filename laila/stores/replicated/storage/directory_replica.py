"""A directory as a replica. Many processes may serve the same directory. The store program in tests/seeds can read
it.

The steps of a put (stored_replica.py); after a kill at any point the old version or the new one is there:
1. Verify the copy; write it to `.laila/incoming`, fsync.
2. Take the lock of the name. If its state is not that for which the copy was found newer, look again.
3. Rename it to its place, fsync the directory. A tombstone is in place before the live file is removed, and a live
version before the tombstone is removed. Of two files the greater tag counts, so the name never looks empty in
between. The next scan removes the older file that a kill left: other programs read the live files directly.

- The live versions of one `put_many` take each step together, and share the fsync of the directory (group commit).
  It comes after their locks are released: a program that finds such a file syncs the directory itself (index.py).
- Before and after each call, the directory must be the one that was opened. A directory that was mounted again is
  recognised by its stamp.
"""

from __future__ import annotations

import contextlib
import hashlib
import operator
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from laila.artifacts import TrustSet
from laila.artifacts.layout import FOOTER
from laila.common.concurrency import in_parallel
from laila.common.system.durable_files import (
    AtomicWrite,
    closing,
    drop_cached,
    make_directory,
    replace_durably,
    reported,
    reported_unless_missing,
    storage_error,
    sweep,
    sync_directory,
)
from laila.common.system.mounts import Disk, mount_of, remember, require_mounted
from laila.errors import (
    ArtifactCorrupt,
    ArtifactError,
    BadName,
    Corrupt,
    StorageError,
    UnsafeVolume,
    UntrustedSigner,
)
from laila.stores.replicated.model.replica import PARALLEL, ReplicaIdentity
from laila.stores.replicated.model.version_file import SMALL, IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import Suspect, VersionInfo
from laila.stores.replicated.storage.directory_layout import (
    READING,
    UNREADABLE,
    DirectoryLayout,
    Stripes,
    contents,
)
from laila.stores.replicated.storage.index import File, Index, IndexEntry
from laila.stores.replicated.storage.stored_records import BALLOT, CERTIFICATES, IDENTITY
from laila.stores.replicated.storage.stored_replica import StoredReplica
from laila.stores.shared.store_directory import Fingerprint, check_volume

GROUP_SIZE = 16
"""Maximum versions of one group commit. Each has an open file, and a process often may have only 1024."""
SLOW = 0.01
"""Seconds of a group's first fsync from which on the others run in parallel, as a network volume allows."""
_Body = tuple[AtomicWrite, bytes | None]
"""A file that is on disk, and the certificate of its writer."""
_CHECKSUM = 32
"""Bytes before the content of a ballot file."""


class DirectoryReplica(StoredReplica[IndexEntry]):
    """One directory as a replica. The first call creates it if `create` is set; before that, nothing is touched.

    Every call raises StorageError when the directory cannot be used (missing, unmounted, full, read-only, a lock held
    for too long), and UnsafeVolume on volumes where locks do not exclude other writers.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        trust: TrustSet,
        *,
        where: str | None = None,
        create: bool = True,
        state: Path | None = None,
    ) -> None:
        """`state`: the private directory for its saved index; None is the cache directory of this user or node."""
        self._state = state
        self._layout = DirectoryLayout(path, create=create)
        super().__init__(str(self._layout.root) if where is None else where, trust)
        self._opening = threading.Lock()
        self._known: tuple[int, int] | None = None
        """Device and inode of the directory."""
        self._disk: Disk | None = None
        """The disk that the directory was on when it had a stamp."""

    def _reset(self) -> None:
        super()._reset()
        self._records: dict[str, tuple[Fingerprint, bytes]] = {}
        self._stripes = Stripes(self._layout)
        self._index = Index(self._layout, self._trust, self._names, self._state)

    def prepare(self) -> None:
        with reported(f"make {self._layout.root}"):
            if not self._layout.root.exists():
                require_mounted(self._layout.root)
            make_directory(self._layout.root)

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        done = super().set_identity(identity, before)
        if done:
            self._identity()
            self._remember_mount()
        return done

    def receive(self, name: str, size: int) -> IncomingVersion:
        self._require()
        self._layout.make_housekeeping()
        return IncomingVersion(name, size, self._layout.incoming)

    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        return self.put_many([copy], number)[0]

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        for copy in copies:
            self._admit(copy)
        with self._member(number):
            groups = (copies[at : at + GROUP_SIZE] for at in range(0, len(copies), GROUP_SIZE))
            placed = {copy for group in groups for copy in self._put_together(group)}
            return [copy.info if copy in placed else self._put(copy) for copy in copies]

    def quarantined(self) -> list[str]:
        self._require()
        return self._layout.quarantined()

    def close(self) -> None:
        super().close()
        self._stripes.close()

    # -- identity of the directory --

    def _require(self) -> None:
        """Raise StorageError unless the directory is the one that was opened, and has a known format."""
        super()._require()
        if self._known is None:
            self._first()
        try:
            inode = self._layout.inode()
        except StorageError:
            if not (self._disk is not None and self._disk.exchanged()):
                raise
            self.prepare()
            inode = self._layout.inode()
        if inode != self._known:
            self._again(inode)
        self._layout.format.check()

    def _first(self) -> None:
        with self._opening:
            if self._known is not None:
                return
            if not self._layout.root.exists():
                require_mounted(self._layout.root)
            self._layout.open()
            try:
                check_volume(self._layout.root)
            except UnsafeVolume as error:
                raise UnsafeVolume(
                    f"{self._layout.root} cannot be a replica: locks on that volume do not exclude, so two writers "
                    "would overwrite each other; give a directory on a local disk, or on a volume that locks "
                    f"(`laila volume check`), or a pool (`pool:NICKNAME`). In detail: {error}",
                    reason="UNSAFE",
                ) from error
            inode = self._layout.inode()
            if self._identity().store:
                self._remember_mount()
            else:  # a new one, or the mount point of one whose disk is not mounted
                require_mounted(self._layout.root)
            self._certified(self._record(CERTIFICATES))
            if self._layout.incoming.is_dir():
                with contextlib.suppress(OSError):  # a read-only directory can still be read
                    sweep(self._layout.incoming)
            self._known = inode

    def _again(self, inode: tuple[int, int]) -> None:
        """Handle another directory at the same path. It is the same replica, mounted again, or an empty one after its
        disk was exchanged. A bare mount point raises StorageError.
        """
        with self._opening:
            if inode == self._known:
                return
            self._layout.require_real()
            self._records.clear()
            before, now = self._last_identity[1], self._identity_in(self._record(IDENTITY))
            if not before.store or (now.store, now.replica) != (before.store, before.replica):
                if before.store and not self._exchanged():
                    raise self._layout.unavailable()
                self._stripes.close()
                self._layout = DirectoryLayout(self._layout.root, create=False)
                self._reset()
            self._known = inode

    def _exchanged(self) -> bool:
        """Return whether an empty directory is on a disk that is mounted where the old one was."""
        disk, layout = self._disk, self._layout
        return disk is not None and not layout.identity.exists() and mount_of(layout.root).point == disk.point

    def _remember_mount(self) -> None:
        self._disk = Disk(self._layout.root)
        remember(self._layout.root)

    @contextlib.contextmanager
    def _member(self, number: int) -> Iterator[None]:
        with super()._member(number):
            self._identity()  # after a restoration, an older version is no loss
            yield

    # -- records --

    def _home(self) -> Path:
        return self._layout.housekeeping

    def _location(self, record: str) -> str:
        return str(self._layout.records[record])

    def _read(self, record: str) -> bytes | None:
        path, known = self._layout.records[record], self._records.get(record)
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

    def _change(self, record: str, action: str, decide: Callable[[bytes | None], bytes | None]) -> bool:
        with self._writing(action), self._stripes.record(record):
            now = self._undamaged(record, lambda: self._read(record))
            after = decide(now)
            if after is not None and after != now:
                checksum = hashlib.sha256(after).digest() if record == BALLOT else b""
                path, incoming = self._layout.records[record], self._layout.incoming
                replace_durably(path, checksum + after, None, directory=incoming)
            return after is not None

    # -- names --

    def _changed(self) -> list[str]:
        with reported(f"list {self._layout.root}"):
            return self._index.changed()

    def _slots(self, names: Iterable[str]) -> Iterator[tuple[str, IndexEntry]]:
        with reported(f"look at the files in {self._layout.root}"):
            yield from self._index.stat(names)

    def _open(self, name: str, slot: IndexEntry, again: bool) -> VersionFile | None:
        path, file = next((path, file) for path, file in self._files(name, slot) if file.found == slot.info)
        try:
            with reported_unless_missing(f"read {path}"):
                if again:
                    _forget_cached(path)
                size = os.lstat(path).st_size
                if size > SMALL and file.put_here and not again and slot.info and size == slot.info.size:
                    # It was verified when it was put. A digest can stop after any piece; a signature check cannot.
                    copy = VersionFile(
                        name, slot.info, None, os.open(path, READING), certificate=file.certificate
                    )
                    copy.require_digest(self._trust)
                    return copy
                if size > SMALL:
                    return VersionFile.of_descriptor(name, os.open(path, READING), self._trust)
                copy = VersionFile.of_bytes(name, contents(path), None)
                known = file.put_here and copy.info == file.found and not again
                (copy.require_digest if known else copy.require)(self._trust)
                return copy
        except FileNotFoundError:
            return None
        except StorageError as error:
            if again and error.reason in UNREADABLE:
                raise ArtifactCorrupt(str(error), path=path) from error
            raise

    def _put_together(self, copies: Sequence[VersionFile]) -> Collection[VersionFile]:
        """Store the copies that only replace an older live file, or nothing. Return those that are on disk now."""
        newest: dict[str, VersionFile] = {}
        for copy in copies:
            if newest.setdefault(copy.name, copy).info.tag < copy.info.tag:
                newest[copy.name] = copy
        plain = {
            newest[name]: slot for name, slot in self._stat_slots(newest) if follows(newest[name].info, slot)
        }
        if not plain:
            return ()
        with self._writing(f"keep {', '.join(map(repr, newest))}"), contextlib.ExitStack() as stack:
            files = [self._unsynced(copy, stack) for copy in plain]
            _sync(files)
            placed = {}
            for (copy, slot), file in zip(plain.items(), files, strict=True):
                with self._stripes.name(copy.name):
                    if self._still(copy.name, slot):
                        status = file.publish(self._layout.live_file(copy.name), durably=False)
                        placed[copy] = IndexEntry.of(
                            _written_now(status, copy.info, copy.certificate), None, None
                        )
            sync_directory(self._layout.root)
            for copy, entry in placed.items():
                self._names.keep(copy.name, entry)
        return placed

    def _unsynced(self, copy: VersionFile, stack: contextlib.ExitStack) -> AtomicWrite:
        """Write a copy to `incoming`. The end of `stack` removes the file, unless it was published."""
        unnamed = copy.descriptor if copy.home == self._layout.incoming else -1
        file = stack.enter_context(AtomicWrite(self._layout.incoming, unnamed))
        if not file.taken:
            _write(file, copy)
        return file

    @contextlib.contextmanager
    def _written(self, copy: VersionFile) -> Iterator[_Body]:
        with self._writing(f"keep {copy.name!r}"), contextlib.ExitStack() as stack:
            file = self._unsynced(copy, stack)
            file.sync()
            yield file, copy.certificate

    def _place(self, name: str, slot: IndexEntry, info: VersionInfo, body: _Body) -> IndexEntry | None:
        written, certificate = body
        # The tag has the footer's digest, so a file with a damaged footer may look like an older version.
        damaged = bool(slot.suspect and slot.info) and isinstance(
            self._read_verified(name, slot, again=True), ArtifactError
        )

        def change() -> IndexEntry:
            self._quarantine(name, slot, newest=damaged)
            live, gone = self._layout.live_file(name), self._layout.gone_file(name)
            status = written.publish(gone if info.gone else live)
            _remove(live if info.gone else gone)
            file = _written_now(status, info, certificate)
            return (
                IndexEntry.of(None, file, slot.suspect)
                if info.gone
                else IndexEntry.of(file, None, slot.suspect)
            )

        return self._locked(name, slot, "keep", change)

    def _mark(self, name: str, slot: IndexEntry, reason: str, writing: bool) -> IndexEntry | None:
        return self._locked(name, slot, "mark", lambda: self._layout.mark(name, reason))

    def _set_aside_in(self, name: str, slot: IndexEntry, reason: str) -> IndexEntry | None:
        def change() -> None:
            self._layout.mark(name, reason)
            self._quarantine(name, slot, newest=True)

        return self._locked(name, slot, "set aside", change)

    def _clear(self, name: str, slot: IndexEntry) -> IndexEntry | None:
        def change() -> None:
            self._quarantine(name, slot)
            self._layout.clear_mark(name)

        return self._locked(name, slot, "clear the mark of", change)

    def _sweep(self) -> None:
        sweep(self._layout.incoming)

    def _refresh(self) -> None:
        """Also remove the older file of each name that has a live version and a tombstone."""
        super()._refresh()
        self._index.scanned()
        for name, slot in self._names.slots().items():
            if slot.live and slot.gone and slot.live.found != slot.gone.found and not slot.problem:
                older = next(path for path, file in self._files(name, slot) if file.found != slot.info)
                with contextlib.suppress(StorageError):  # read-only, or its writer is still at work
                    self._locked(name, slot, "tidy", partial(_remove, older), timeout=0)

    def _locked(
        self,
        name: str,
        slot: IndexEntry,
        action: str,
        change: Callable[[], IndexEntry | None],
        timeout: float | None = None,
    ) -> IndexEntry | None:
        """Change a name under its lock, if it is still in this state. Return the state then, else None.

        Raises the errors of `_require_own`.
        """
        with self._writing(f"{action} {name!r}"), self._stripes.name(name, timeout):
            if not self._still(name, slot):
                return None
            self._require_own(name, slot)
            return change() or dict(self._index.stat([name]))[name]

    def _still(self, name: str, slot: IndexEntry) -> bool:
        """Return whether the name is in this state now."""
        return dict(self._index.stat([name]))[name] == slot

    def _require_own(self, name: str, slot: IndexEntry) -> None:
        """Raise the error for a file that only this process cannot verify, and so must not touch."""
        if not slot.local_error:
            return
        if slot.clash:
            raise BadName(slot.problem)
        if all(file.local_error is not UntrustedSigner for _, file in self._files(name, slot)):
            raise StorageError(f"{slot.problem}; try again", reason="EAGAIN")
        raise UntrustedSigner(
            f"{self.where} has a version of {name!r} by a signer that this program does not trust, so it must not be "
            f"replaced: add the signer to the trust set ({slot.problem})",
            path=name,
        )

    def _files(self, name: str, slot: IndexEntry) -> list[tuple[str, File]]:
        files = (self._layout.live_file(name), slot.live), (self._layout.gone_file(name), slot.gone)
        return [(path, file) for path, file in files if file is not None]

    def _quarantine(self, name: str, slot: IndexEntry, *, newest: bool = False) -> None:
        """Move the files that cannot be read to quarantine. `newest`: if there are none, the newest version."""
        files = self._files(name, slot)
        damaged = [path for path, file in files if isinstance(file.found, Suspect)]
        if newest and not damaged:
            damaged = [path for path, file in files if file.found == slot.info]
        for path in damaged:
            self._layout.set_aside(path, name)

    @contextlib.contextmanager
    def _writing(self, action: str) -> Iterator[None]:
        with reported(f"{action} in {self._layout.root}"):
            self._layout.make_housekeeping()
            yield


def _sync(files: Sequence[AtomicWrite]) -> None:
    for file in files[1:]:
        file.start_writing()
    began = time.monotonic()
    files[0].sync()
    threads = PARALLEL if time.monotonic() - began >= SLOW else 1
    in_parallel(
        operator.call,
        [file.sync for file in files[1:]],
        max_threads=threads,
        name="laila-replica-sync",
        fail_fast=True,
    )


def follows(info: VersionInfo, slot: IndexEntry) -> bool:
    """Return whether a version is live and newer than the name's, and the name has no other file or mark."""
    if info.gone or slot.gone is not None or isinstance(slot.found, Suspect):
        return False
    return slot.info is None or slot.info.tag < info.tag


def _written_now(status: os.stat_result, info: VersionInfo, certificate: bytes | None) -> File:
    """Describe a file that this program has just published.

    It counts as unchanged at once, although it is too young for its fingerprint to prove that. A change by another
    program in the same clock tick is found when the bytes are read.
    """
    return File(Fingerprint(Fingerprint.of(status).stat_fields), info, None, certificate, put_here=True)


def _write(file: AtomicWrite, copy: VersionFile) -> None:
    """Write the bytes of a copy. If another process may have changed them since they were verified, hash them again."""
    hash = None if copy.private else hashlib.sha256()
    covered = copy.size - FOOTER
    for at, piece in copy.chunks():
        file.write(piece)
        if hash is not None:
            hash.update(memoryview(piece)[: max(0, covered - at)])
    if hash is not None and hash.hexdigest() != copy.info.tag.digest:
        raise ArtifactCorrupt(f"the copy of {copy.name!r} was changed while it was read", path=copy.name)


def _remove(path: str) -> None:
    """Remove a file durably, if it exists."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)  # noqa: PTH108  # the path is a str
        sync_directory(Path(path).parent)


def _forget_cached(path: str) -> None:
    """Drop the file from the page cache, where the system can do that, so that it is read from the disk."""
    with closing(os.open(path, READING)) as descriptor, contextlib.suppress(OSError):
        drop_cached(descriptor)
