"""A replica in a directory. Several processes may serve the same directory, and the program in tests/seeds can read it.

The replica combines its records (records.py), its artifacts and entries (stored_versions.py, directory_storage.py,
entry_storage.py), its promises (directory_promises.py) and its write-ahead log (replica_log.py). It adds two rules:

- The state of a name is the newer of its file and its log entry. The log is read first, because a checkpoint may move
  a version from the log to its file at any time.
- Before and after each call, the directory must be the one that was opened. A remounted directory is recognised by its
  identity.

Most requests for entries take a fast path (`_FastPath`), which verifies with three system calls that memory is current.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from laila.artifacts import TrustSet
from laila.artifacts.trust import CertifiedKey
from laila.common.system.durable_files import make_directory, reported, sweep
from laila.common.system.mounts import Disk, mount_of, remember, require_mounted
from laila.common.system.revalidation import SMB
from laila.common.system.volume_verdict import check_volume
from laila.errors import StorageError, UnsafeVolume
from laila.stores.replicated.model.ballots import Grant, NameAcceptor, judge
from laila.stores.replicated.model.replica import (
    ANY,
    MAX_BATCHED_SIZE,
    Health,
    Listing,
    MerkleNode,
    Replica,
    ReplicaIdentity,
)
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.version_file import IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import Found, Tag, VersionInfo, check_version_name, is_entry
from laila.stores.replicated.storage.directory_layout import DirectoryLayout
from laila.stores.replicated.storage.directory_promises import DirectoryPromises
from laila.stores.replicated.storage.directory_storage import DirectoryStorage
from laila.stores.replicated.storage.entry_storage import DirectoryVersions
from laila.stores.replicated.storage.known_names import Slot
from laila.stores.replicated.storage.name_table import GONE, LIVE, SUSPECT
from laila.stores.replicated.storage.replica_log import ReplicaLog
from laila.stores.replicated.storage.write_ahead_log import Logged
from laila.stores.shared.store_directory import Fingerprint

_RECORDS_RECHECK = 0.25
"""Seconds after which the fast path reads the records again, because damage in place does not change `.laila`."""


class DirectoryReplica(Replica):
    """A replica in a directory. The file system is not touched before the first call.

    Every call raises StorageError if the directory is unusable (missing, unmounted, full, read-only, or locked for too
    long), and UnsafeVolume if locks on its volume do not exclude other writers.

    Args:
        path: The directory.
        trust: The signers whose versions the replica accepts.
        where: The replica's name in messages and memberships. Defaults to the absolute path.
        create: Whether the first call creates a missing directory.
        state: A private directory for the saved index. Defaults to the cache directory of this user or node.
        logs: Whether to append to the write-ahead log when busy. This takes effect only on a local file system.
        timeouts: The durations and the clock.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        trust: TrustSet,
        *,
        where: str | None = None,
        create: bool = True,
        state: Path | None = None,
        logs: bool = False,
        timeouts: Timeouts = DEFAULT_TIMEOUTS,
    ) -> None:
        layout = DirectoryLayout(path, create=create)
        self.where = str(layout.root) if where is None else where
        self._storage = DirectoryStorage(layout, state, self.where, trust, timeouts, self._require)
        self._records = self._storage.records
        self._versions = DirectoryVersions(self._storage)
        self._log = ReplicaLog(self._storage, self._records, self._versions, self._set_identity, appends=logs)
        self._promises = DirectoryPromises(self._storage, self._log)
        self._acceptor = NameAcceptor(self._promises, self._stat, self._is_complete)
        self._fast = _FastPath(self._storage, self._log)
        self._opening = threading.Lock()
        self._inode: tuple[int, int] | None = None
        """The device and inode of the directory that was opened."""
        self._disk: Disk | None = None
        """The disk that the directory was on when it last had an identity."""

    # -- records --

    def identity(self) -> ReplicaIdentity:
        if any(segment.damaged for segment in self._log.read().segments.values()):
            self.checkpoint()  # sets the suspect marks, or marks the replica as rebuilding
        self._storage.table.refresh()  # as does damage to the table
        self._require()
        return self._records.identity()

    def prepare(self) -> None:
        root = self._storage.layout.root
        with reported(f"create {root}"):
            if not root.exists():
                require_mounted(root)
            make_directory(root)

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        self.checkpoint()  # so that the files are complete when a rebuild ends
        self._storage.table.refresh()
        if self._storage.layout.format.is_upgraded:
            self._storage.table.create()  # a blank replica may lack it, but one with an identity has lost it
        return self._set_identity(identity, before)

    def membership(self) -> bytes | None:
        return self._records.membership()

    def left_under_retired_secret(self) -> bool:
        return self._records.left_under_retired_secret()

    def learn(self, document: bytes) -> None:
        self._records.learn(document)

    def ballot(self) -> bytes | None:
        return self._records.ballot()

    def swap_ballot(self, before: bytes | None, after: bytes) -> bool:
        return self._records.swap_ballot(before, after)

    def certificates(self) -> list[CertifiedKey]:
        return self._records.certificates()

    def certify(self, certificates: Collection[CertifiedKey]) -> None:
        self._records.certify(certificates)

    # -- versions --

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        if (states := self._fast.stat(names, number)) is not None:
            return judge(states, map(self._promises.cached, names))
        return self._acceptor.judged(names, self._stat_on_disk(names, number))

    def _stat(self, names: Sequence[str], number: int) -> list[Found]:
        return self._fast.stat(names, number) or self._stat_on_disk(names, number)

    def _stat_on_disk(self, names: Sequence[str], number: int) -> list[Found]:
        wal = self._log.read()
        if wal.foreign and any(name in segment.lost for segment in wal.foreign for name in names):
            self.checkpoint()  # a repair can clear the suspicion only once the name has a mark
        logged = list(map(wal.newest, names))
        return list(map(_newer, logged, self._versions.stat(names, number)))

    def fetch(self, name: str, number: int) -> VersionFile | None:
        logged, versions = self._log.read().newest(name), self._versions.of(name)
        if logged is None or not logged.follows(versions.stat([name], number)[0]):
            return self._acceptor.judged_copy(versions.fetch(name, number))
        if logged.suspicion is not None:
            raise versions.suspect_error(name, logged.suspicion)
        return self._acceptor.judged_copy(logged.copy)

    def look_up(self, names: Sequence[str], number: int) -> list[VersionFile | Found]:
        return [
            self._copy_of_entry(name, found) or self.fetch(name, number)
            if isinstance(found, VersionInfo) and found.size <= MAX_BATCHED_SIZE
            else found
            for name, found in zip(names, self.stat(names, number), strict=True)
        ]

    def _copy_of_entry(self, name: str, info: VersionInfo) -> VersionFile | None:
        """Return the version that `stat` has just found, or None if it is an artifact, damaged or replaced."""
        if not is_entry(name):
            return None
        logged = self._storage.wal.newest(name)
        if logged is not None and logged.suspicion is None and logged.copy.info == info:
            return logged.copy.described_by(info)
        copy = self._versions.entry_storage.read_verified(name, Slot(info))
        return copy if isinstance(copy, VersionFile) else None

    def receive(self, name: str, size: int) -> IncomingVersion:
        self._require()
        self._storage.layout.make_metadata_dirs()
        return IncomingVersion(name, size, self._storage.layout.incoming)

    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        return self.put_many([copy], number)[0]

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        plain = [copy.under(copy.info.tag.ballot) if copy.info.preempted else copy for copy in copies]
        names = [copy.name for copy in copies]
        found = self._put_fast(plain, names, number)
        if found is None:
            found = self._acceptor.judged_puts(copies, self._log.put_many(plain, number))
        self.subscriptions.notify(names)
        return found

    def _put_fast(
        self, copies: Sequence[VersionFile], names: Sequence[str], number: int
    ) -> list[VersionInfo] | None:
        """Log entries on the fast path. After None they may have been stored, and are put again."""
        if self._fast.applies(names, number) and self._log.append_entries(copies):
            infos = [found for found in self.stat(names, number) if isinstance(found, VersionInfo)]
            if len(infos) == len(copies):
                return infos
        return None

    # -- promises --

    def promise(self, ballots: Mapping[str, int], number: int) -> list[Grant]:
        return self._acceptor.promise(ballots, number)

    def promises(self, after: str, limit: int) -> list[tuple[str, int]]:
        return self._acceptor.storage.page(after, limit)

    def adopt_promises(self, ballots: Mapping[str, int]) -> None:
        self._require()
        self._acceptor.adopt(ballots)
        self._require()

    def _is_complete(self) -> bool:
        return self._storage.unknown_loss() is None and self._records.is_complete()

    # -- repair and verification --

    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        logged = self._log.read_undamaged().everything()
        self._versions.artifacts.scan_for(prefixes)
        entries = self._entries_outside_table(logged)
        return self._storage.known.branches(
            prefixes,
            logged.keys() | entries.keys(),
            lambda name, found: entries.get(name) or _newer(logged.get(name), found),
        )

    def names(self, number: int) -> Listing:
        found = self._states_outside_table(number)
        listing = Listing.of(found)
        for name, kind in self._storage.table.entries():
            if kind != GONE and name not in found:
                (listing.live if kind == LIVE else listing.suspect).append(name)
        return Listing(sorted(listing.live), sorted(listing.suspect))

    def count_names(self) -> tuple[int, int]:
        found, table = self._states_outside_table(ANY), self._storage.table
        listing = Listing.of(found)
        overridden = Listing.of({name: table.row(name).found for name in found if is_entry(name)})
        return (
            table.count(LIVE) + len(listing.live) - len(overridden.live),
            table.count(SUSPECT) + len(listing.suspect) - len(overridden.suspect),
        )

    def _states_outside_table(self, number: int) -> dict[str, Found]:
        """Return the state of each artifact, and of each entry for which the name table may have another one."""
        logged, found = self._log.read_undamaged().everything(), self._versions.artifacts.stat_all(number)
        found |= {name: _newer(entry, found.get(name)) for name, entry in logged.items()}
        return found | self._entries_outside_table(logged)

    def _entries_outside_table(self, logged: Mapping[str, Logged]) -> dict[str, Found]:
        """Return the state of the entries that are logged, or that this process has had doubts about."""
        table, changed = self._storage.table, self._versions.entry_storage.changed_names()
        doubted = {name: slot.found for name, slot in self._versions.entries.slots(changed)}
        return doubted | {
            name: _newer(entry, doubted.get(name) or table.row(name).found)
            for name, entry in logged.items()
            if is_entry(name)
        }

    def check(self, name: str, number: int) -> Health:
        self._log.checkpoint_if_logged(name)
        logged, health = self._storage.wal.newest(name), self._versions.of(name).check(name, number)
        if logged is None or not logged.follows(health.found):
            return health
        if logged.suspicion is None:
            logged = self._storage.wal.verified(logged.copy)  # it came after the checkpoint, or that failed
        return Health(
            logged.found, logged.suspicion is None, logged.suspicion.reason if logged.suspicion else ""
        )

    def mark_suspect(self, name: str, reason: str) -> None:
        self._log.checkpoint_if_logged(name)
        self._versions.of(name).mark_suspect(name, reason)

    def clear_suspect(self, name: str, tag: Tag | None, mark: str) -> None:
        self._require()
        self._versions.of(name).clear_suspect(name, tag, mark)

    def scrub(self) -> Iterator[tuple[str, Health]]:
        self.checkpoint()
        yield from self._versions.artifacts.scrub()
        yield from self._versions.entries.scrub()

    def quarantined(self) -> list[str]:
        self._require()
        return self._storage.layout.quarantined()

    def checkpoint(self) -> None:
        """Write the files of all logged versions now, as far as possible. Raises StorageError."""
        self._log.checkpoint()

    def only_in_log(self) -> list[str]:
        return self._log.only_in_log()

    def close(self) -> None:
        self._log.close()
        super().close()
        self._fast.enabled = False
        self._storage.close()

    # -- which directory this is --

    def _set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None) -> bool:
        done = self._records.set_identity(identity, before)
        if done:
            self._records.identity()
            self._remember_mount()
        return done

    def _require(self) -> None:
        """Raise StorageError unless the directory is the one that was opened, and has a known format."""
        if self._closed:
            raise StorageError(f"the replica {self.where} is closed; open it again", reason="EBADF")
        if self._inode is None:
            self._open()
        try:
            inode = self._storage.layout.inode()
        except StorageError:
            if not (self._disk is not None and self._disk.exchanged()):
                raise
            self.prepare()
            inode = self._storage.layout.inode()
        if inode != self._inode:
            self._reopen(inode)
        self._storage.layout.revalidate()
        self._storage.layout.format.check()

    def _open(self) -> None:
        with self._opening:
            if self._inode is not None:
                return
            layout = self._storage.layout
            if not layout.root.exists():
                require_mounted(layout.root)
            layout.open()
            if layout.fstype in SMB:
                raise UnsafeVolume(
                    f"{layout.root} cannot be a replica: an SMB client remembers missing files for a second whatever "
                    "its options, so it would overlook versions; use a directory on a local disk or on NFS",
                    reason="UNSAFE",
                )
            try:
                check_volume(layout.root)
            except UnsafeVolume as error:
                raise UnsafeVolume(
                    f"{layout.root} cannot be a replica: locks on that volume do not exclude other writers, so two "
                    "writers would overwrite each other; use a directory on a local disk or on a volume with working "
                    f"locks (`laila volume check`), or a pool (`pool:NICKNAME`). Details: {error}",
                    reason="UNSAFE",
                ) from error
            inode = layout.inode()
            if self._records.identity().store:
                self._remember_mount()
            else:  # a new replica, or the mount point of a disk that is not mounted
                require_mounted(layout.root)
            self._records.load_certificates()
            if layout.incoming.is_dir():
                with contextlib.suppress(OSError):  # a read-only directory can still be read
                    sweep(layout.incoming)
            self._inode = inode

    def _reopen(self, inode: tuple[int, int]) -> None:
        """Handle a different directory at the same path.

        It is either the same replica, remounted, or an empty directory on a replacement disk. A bare mount point raises
        StorageError.
        """
        with self._opening:
            if inode == self._inode:
                return
            self._storage.layout.require_real()
            self._storage.forget_records()
            before, now = self._records.last_identity, self._records.peek_identity()
            if not before.store or (now.store, now.replica) != (before.store, before.replica):
                if before.store and not self._disk_was_replaced():
                    raise self._storage.layout.unavailable()
                self._storage.reset()
                self._records.reset()
                self._versions.reset()
            self._inode = inode

    def _disk_was_replaced(self) -> bool:
        """Return whether the directory is empty, and on a disk that is mounted where the old one was."""
        disk, layout = self._disk, self._storage.layout
        return disk is not None and not layout.identity.exists() and mount_of(layout.root).point == disk.point

    def _remember_mount(self) -> None:
        root = self._storage.layout.root
        self._disk = Disk(root)
        remember(root)
        self._storage.layout.is_local = mount_of(root).one_kernel
        self._log.appends = self._log.appends and self._storage.layout.is_local


class _FastPath:
    """The states of entries from memory, while the replica counts and no other process writes to the directory.

    Records are replaced by renaming, so an unchanged `.laila` proves at once that this is the same directory, with the
    same format, identity and membership.
    """

    def __init__(self, storage: DirectoryStorage, log: ReplicaLog) -> None:
        self._storage, self._log = storage, log
        self._path = str(storage.layout.metadata_dir)
        self.enabled = True
        self._verified = Fingerprint(()), -1, 0.0
        """`.laila` before the records were last read, the membership number that they allowed, and until when."""

    def applies(self, names: Sequence[str], number: int) -> bool:
        """Return whether these are entries, and the replica counts. Raises MembershipStale and StorageError."""
        return self._covers(names) and self._counts_under(number)

    def stat(self, names: Sequence[str], number: int) -> list[Found] | None:
        """Return the current states, or None. After an answer, the cached promises are at least as recent."""
        wal, table = self._storage.wal, self._storage.table
        segments, changes = wal.foreign, table.foreign_changes
        if segments or not self._covers(names):
            return None
        states = [_newer(wal.newest(name), table.row(name).found) for name in names]
        if not self._counts_under(number):
            return None
        self._log.catch_up()
        self._storage.table.refresh()
        if table.known.has_any(names):
            return None
        return states if self._storage.wal.foreign is segments and table.foreign_changes == changes else None

    def _covers(self, names: Sequence[str]) -> bool:
        return (
            self.enabled
            and self._storage.layout.is_local
            and all(map(is_entry, map(check_version_name, names)))
        )

    def _counts_under(self, number: int) -> bool:
        try:
            status = os.lstat(self._path)
        except OSError:
            return False
        (fingerprint, allowed, until), now = self._verified, time.monotonic()
        if number == allowed and now < until and fingerprint.matches(status):
            return True
        fingerprint = Fingerprint.of(status)
        self._storage.records.require_membership(number)
        if not self._storage.records.is_complete():
            return False
        self._verified = fingerprint, number, now + _RECORDS_RECHECK
        return True


def _newer(logged: Logged | None, found: Found) -> Found:
    return logged.found if logged is not None and logged.follows(found) else found
