"""The directory of one member.

    NAME.maif               the published values
    .laila/format           the format of the directory
    .laila/member.json      the identity with a checksum, twice
    .laila/lock             held by the one process that uses the directory
    .laila/log/             the log
    .laila/table            the table; SQLite adds table-wal
    .laila/values/          large values, by digest
    .laila/incoming/        files that are being written or removed
    .laila/reserve          space that is given up when the disk is full
    .laila/probe            overwritten to find out whether the disk responds
    .laila/quarantine/      damaged and superseded data, which is never deleted

A member's id stands for everything that it has promised. So a directory that has lost any of that gets a new id, under
which it neither votes nor leads until the leader has added it again.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import secrets
import shutil
import socket
import time
import zlib
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import apsw

from laila.errors import StorageError, UnsafeVolume
from laila.replication.commands import FILE_SUFFIX, command_in
from laila.replication.raft.core import HardState
from laila.replication.raft.log import RaftLog
from laila.replication.storage import pages, snapshots, table
from laila.replication.storage.table import Header, TableDamaged, TableFile
from laila.replication.storage.values import PublishedFiles, Values
from laila.replication.storage.wal import StoredLog, WriteAheadLog
from laila.system.files import mounts
from laila.system.files.durable_files import (
    make_directory,
    open_shared,
    refuse_links,
    replace_durably,
    share,
    sync_directory,
    try_flock,
)
from laila.system.files.format_file import REPLICA_FORMATS, SHARED, FormatFile
from laila.system.files.reserve import Reserve, kept_free
from laila.system.files.revalidation import SMB
from laila.system.files.volume_verdict import VolumeGuard
from laila.system.runtime.interrupts import ignoring

log = logging.getLogger("laila.replication")

_TABLE_FILES = ("table-wal", "table-shm", "table")
RESERVE_FILE = 512 << 10


@dataclass(frozen=True, slots=True)
class Identity:
    """Who a member is.

    Attributes:
        store: The id of its store, or "" while it is blank.
        epoch: Increases when the store is recovered. Members of different epochs exchange no entries.
        inode: That of `.laila`, which a copy does not share.
        place: The directory's path, or its node's address and id.
        initialized: False until the log and the table are those of this id.
        orphaned: Whether it is blank because its identity was destroyed. No new store is created on it then.
    """

    member: str
    store: str = ""
    epoch: int = 0
    inode: int = 0
    place: str = ""
    initialized: bool = False
    orphaned: bool = False

    def was_copied_to(self, root: Path) -> bool:
        """Whether the directory in which this identity was found is not the one in which it was written."""
        return self.inode != (root / ".laila").stat().st_ino


@dataclass(slots=True)
class Storage:
    """The open files of a member, and the state that they had."""

    wal: WriteAheadLog
    table: TableFile
    state: HardState
    log: RaftLog


class Directory:
    """A member's directory. Methods that change its content need the lock. All raise OSError."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._metadata = root / ".laila"
        self.quarantine = self._metadata / "quarantine"
        self.probe = self._metadata / "probe"
        self._incoming = self._metadata / "incoming"
        self.values = Values(self._metadata / "values", self._incoming, self.quarantine)
        self.files = PublishedFiles(root, self.values, self.quarantine)
        self.format = self._format_at(1)
        self._lock_path = self._metadata / "lock"
        self._subdirectories = self._metadata / "log", self.values.directory, self._incoming, self.quarantine
        self._volume = VolumeGuard(root)
        self.identity = Identity("")
        self.lock_file = -1
        self.reserve = kept_free(0)
        """The bytes of the disk that are kept free for removals."""
        self.unreadable = ""
        """If set, what is wrong with a page of the table. The next `open` then copies its rows to a new one."""
        self.repairs = 0
        """The number of damaged values and tables that were replaced."""

    def create(self) -> None:
        """Create the root if it is missing, unless that is because its disk is not mounted."""
        if not self.root.is_dir():
            mounts.require_mounted(self.root)
            make_directory(self.root)

    def lock(self) -> bool:
        """Take the directory, unless another process has it. A directory of an unknown format is refused untouched."""
        self._volume.require()
        if not (self._metadata / "member.json").exists():
            self._prepare()
        self.format.check()
        descriptor = open_shared(self._lock_path, os.O_RDWR | os.O_NOFOLLOW)
        try:
            if try_flock(descriptor, fcntl.LOCK_EX):
                self.lock_file, descriptor = descriptor, -1
        finally:
            if descriptor >= 0:
                os.close(descriptor)
        return self.lock_file >= 0

    def unlock(self) -> None:
        """Give the directory up. If an interrupt ends this call, the next one finishes it."""
        if self.lock_file >= 0:
            with ignoring(OSError):
                fcntl.flock(self.lock_file, fcntl.LOCK_UN)  # a forked child may have the descriptor too
            descriptor, self.lock_file = self.lock_file, -1
            with ignoring(OSError):
                os.close(descriptor)

    def record_level(self, level: int) -> None:
        """State the format of a level, before the table gets it. A release without that level then touches nothing."""
        self._format_at(level).write(self._incoming)

    def _format_at(self, level: int) -> FormatFile:
        earlier = SHARED, *REPLICA_FORMATS[: level - 1]
        path = self._metadata / "format"
        return FormatFile(self.root, path, REPLICA_FORMATS[level - 1], earlier, REPLICA_FORMATS[level:])

    def stored_identity(self) -> Identity | None:
        try:
            data = (self._metadata / "member.json").read_bytes()
        except FileNotFoundError, NotADirectoryError:
            if not (self._metadata / "table").exists():
                return None
            data = b""
        for copy in (data[: len(data) // 2], data[len(data) // 2 :]):
            with contextlib.suppress(ValueError, TypeError, LookupError):
                if _encoded(identity := Identity(**json.loads(copy)["identity"])) == copy:
                    return identity
        return Identity("", orphaned=True)

    def open(self, place: str) -> Storage:
        """Open the log and the table. After an error for which `is_damage` holds, call `note_damage` and try again."""
        self.format.write()
        self._require_own_host()
        for path in self._subdirectories:
            make_directory(path, below=self.root)
        refuse_links(self._metadata, *(self._metadata / part for part in ("log", "values", "incoming")))
        for leftover in self._incoming.iterdir():
            leftover.unlink()
        self.identity = self.stored_identity() or Identity("")
        if self.identity.orphaned and not self.identity.member:
            log.warning("the member in %s is rebuilt, because its identity is missing or damaged", self.root)
        if self.identity.store and self.identity.place != place:
            mounts.remember(self.root)
        member = self.identity.member or secrets.token_hex(8)
        self._set_identity(member=member, inode=self._metadata.stat().st_ino, place=place)
        return self._load()

    def join(self, store: str, epoch: int) -> None:
        self._set_identity(store=store, epoch=epoch, orphaned=False)
        mounts.remember(self.root)

    def note_damage(self, error: Exception) -> None:
        """Have the next `open` replace the table: from its own rows if that may be possible, or else by a rebuild."""
        if pages.is_unreadable(error) and not self.unreadable:
            self.unreadable = str(error)
        else:
            self.renew(f"its table is damaged: {error}", keep_data=False)

    def renew(self, reason: str, *, keep_data: bool, epoch: int | None = None) -> None:
        """Take a new id. Without `keep_data`, the next `open` moves the log and the table to quarantine."""
        log.warning("the member in %s gets a new id and is rebuilt, because %s", self.root, reason)
        self._set_identity(
            member=secrets.token_hex(8), initialized=keep_data, epoch=epoch or self.identity.epoch
        )

    def install(self, new_table: Path) -> None:
        """Replace the closed table with a snapshot's."""
        for name in _TABLE_FILES[:-1]:
            (self._metadata / name).unlink(missing_ok=True)
        sync_directory(self._metadata)
        share(new_table, self._metadata)
        new_table.rename(self._metadata / "table")
        sync_directory(self._metadata)

    def disk_space(self) -> tuple[int, int]:
        """Return the free bytes beyond those that are reserved for removals, and the size of the file system.

        Raises StorageError if the directory has been removed or unmounted, since nothing written there would last.
        """
        if not os.path.samestat(os.fstat(self.lock_file), self._lock_path.stat()):
            raise StorageError(f"{self.root} was replaced while it was in use", reason="ESTALE")
        for path in self._subdirectories:
            if not path.is_dir():
                raise StorageError(f"{path} was removed while it was in use", reason="ENOENT")
        usage = os.fstatvfs(self.lock_file)
        total = usage.f_blocks * usage.f_frsize
        self.reserve = kept_free(total)
        return usage.f_bavail * usage.f_frsize - self.reserve, total

    def keep_reserve(self, wanted: bool) -> None:
        """Fill or release the file whose space lets a member remove rows after other programs have filled its disk."""
        reserve = Reserve(self._metadata / "reserve")
        if wanted:
            reserve.refill(RESERVE_FILE)
        else:
            reserve.release()

    def _prepare(self) -> None:
        self.format.check(now=True)
        if not self.root.is_dir():
            raise StorageError(
                f"{self.root} is not a directory; mount its volume, or create an empty directory to have this replica "
                "rebuilt in it",
                reason="ENOTDIR" if self.root.exists() else "ENOENT",
            )
        if not any(self.root.iterdir()):
            mounts.require_mounted(self.root)
        if mounts.mount_of(self.root).fstype in SMB:
            raise UnsafeVolume(f"{self.root} is on SMB, which cannot hold a replica; use a local disk")
        make_directory(self._metadata, below=self.root)
        self.format.write()

    def _require_own_host(self) -> None:
        """Refuse a directory that belongs to another host.

        A host that has lost its lock on a network volume could still write to the log. So only one ever has it.
        """
        if mounts.mount_of(self.root).fstype not in mounts.NETWORK:
            return
        path = self._metadata / "host"
        host = socket.gethostname()
        with contextlib.suppress(FileExistsError):
            path.symlink_to(host)
        if (owner := os.readlink(path)) != host:  # noqa: PTH115  # it is not a path
            raise UnsafeVolume(
                f"{self.root} is on a network volume, where only one host may use a replica, and that is {owner}. Let "
                f"a node there serve it; or, if {owner} no longer uses it, remove {path}"
            )

    def _set_identity(self, **changes: object) -> None:
        identity = replace(self.identity, **changes)  # type: ignore[arg-type]
        path = self._metadata / "member.json"
        data = 2 * _encoded(identity)
        if not path.exists() or path.read_bytes() != data:
            replace_durably(path, data, None, directory=self._incoming)
        self.identity = identity

    def _salvage(self) -> None:
        """Copy the rows of a damaged table to a new one. Raises TableDamaged if rows are lost."""
        copy = self.values.temporary()
        try:
            intact = snapshots.salvage(self._metadata / "table", copy)
        except apsw.FullError as error:
            raise StorageError(
                f"the table in {self.root} is damaged, and its disk is too full for a repaired copy; enlarge the disk, "
                "or free some space on it",
                reason="ENOSPC",
            ) from error
        if not intact:
            raise TableDamaged(self.unreadable)
        log.warning("repaired the table in %s: %s", self.root, self.unreadable)
        with ignoring(OSError):  # it is only evidence
            os.link(self._metadata / "table", self._new_quarantine() / "table")
        self.install(copy)
        self.unreadable = ""
        self.repairs += 1

    def _load(self) -> Storage:
        if not self.identity.initialized:
            self._start_empty()
        elif self.unreadable:
            self._salvage()
        with contextlib.ExitStack() as undo:
            opened = undo.enter_context(contextlib.closing(TableFile(self._metadata / "table")))
            wal = undo.enter_context(contextlib.closing(WriteAheadLog(self._metadata / "log")))
            stored = self._recover_log(wal, opened.header)
            raft_log = RaftLog(opened.header.applied, stored.base, stored.entries)
            raft_log.commit = max(raft_log.commit, min(stored.commit, raft_log.last))
            undo.pop_all()
        return Storage(wal, opened, stored.state, raft_log)

    def _recover_log(self, wal: WriteAheadLog, header: Header) -> StoredLog:
        applied = header.applied
        try:
            stored = wal.read()
            for entry in stored.entries[max(0, applied.position - stored.base) :]:
                command_in(entry.data)
        except (
            ValueError
        ) as error:  # the checksums are right, so this is not damage, and no entry may be skipped
            raise table.too_new(f"its log has an unknown entry ({error!s:.200})") from None
        if stored.base > applied.position:
            raise TableDamaged("it lacks entries that the log no longer has")
        if stored.damage:
            self.renew(f"its log is damaged: {stored.damage}", keep_data=True)
            with ignoring(OSError):  # it is only evidence
                shutil.copytree(self._metadata / "log", self._new_quarantine() / "log")
        else:
            # Also before a restart: once another segment exists, what follows the last record looks like damage.
            wal.resume(stored)
        continues = stored.base == applied.position or (
            stored.last >= applied.position
            and stored.entries[applied.position - stored.base - 1].term == applied.term
        )
        if not continues:  # the table is a snapshot that was just installed, or reaches beyond the damage
            stored = replace(stored, commit=0, base=applied.position, entries=[])
        if stored.damage or not continues:
            wal.restart(stored.state, stored.base + 1, stored.entries)
        return stored

    def _start_empty(self) -> None:
        if self.identity.store or self.identity.orphaned:
            aside = self._new_quarantine()
            for path in [
                *self.root.glob(f"*{FILE_SUFFIX}"),
                *(self._metadata / n for n in (*_TABLE_FILES, "log", "values")),
            ]:
                with contextlib.suppress(FileNotFoundError):
                    path.rename(aside / path.name)
            for part in ("log", "values"):
                make_directory(self._metadata / part, below=self.root)
            sync_directory(self.root)
        with contextlib.closing(WriteAheadLog(self._metadata / "log")) as wal:
            wal.read()
            wal.restart(HardState(), 1)
        path = self.values.temporary()
        table.seal(table.create(path), path, Header())
        self.install(path)
        self._set_identity(initialized=True)
        self.unreadable = ""

    def _new_quarantine(self) -> Path:
        path = self.quarantine / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{secrets.token_hex(4)}"
        make_directory(path, below=self.root)
        return path


def _encoded(identity: Identity) -> bytes:
    """Encode an identity with its checksum.

    A flipped bit must not change an id, or raise the epoch, which would make all other members drop their data.
    """
    fields = asdict(identity)
    return json.dumps({"identity": fields, "crc32": zlib.crc32(json.dumps(fields).encode())}).encode() + b"\n"
