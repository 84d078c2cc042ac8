"""When a directory replica uses its write-ahead log (write_ahead_log.py), and how the log is checkpointed.

Writing a version to its own file costs two fsyncs and ten system calls. A busy node therefore appends small versions to
the log, with one fsync for all waiting puts, and acknowledges them. A moment later a checkpoint writes the files, only
the newest of each name, and removes the segment. Idle nodes, repairs, and processes that open the directory themselves
write the files immediately. Entries and promises end up in the name table. No other program reads that, so even an
idle node logs entries, and checkpoints them later: a transaction takes several times as long as an append.

- Every process that opens the directory reads the log. The state of a name is the newer of its file and its log entry.
- The next process that finds the segment of a dead writer checkpoints it.
- A name whose newest version is damaged in a segment becomes suspect, and keeps its newest intact version. Only if the
  damage hides which names are affected does the whole replica stop counting until it is rebuilt.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import uuid
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from laila.common.system.durable_files import reported, storage_error
from laila.common.system.macos import IS_MACOS
from laila.errors import LailaError, StorageError
from laila.stores.replicated.model.replica import ANY, MAX_BATCHED_SIZE, RESTORED, ReplicaIdentity
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import VersionInfo, first_ballot, is_entry
from laila.stores.replicated.storage.base import DAMAGED
from laila.stores.replicated.storage.directory_storage import DirectoryStorage, follows
from laila.stores.replicated.storage.entry_storage import DirectoryVersions
from laila.stores.replicated.storage.records import Records
from laila.stores.replicated.storage.write_ahead_log import Item, Promises, Segment, WriteAheadLog

log = logging.getLogger("laila.stores.replicated")

BUSY_THRESHOLD = 32
"""The number of consecutive versions, with no pause of `Timeouts.log_idle`, after which a node starts logging.

A rate would not work: on a slow disk, which needs the log most, the saves of one thread would never reach it.
"""


class ReplicaLog:
    """The log of one directory replica, and the thread that checkpoints it.

    The log is always read, but appended to only with `appends`. `set_identity` is the replica's, without the checkpoint
    that precedes it there.
    """

    def __init__(
        self,
        storage: DirectoryStorage,
        records: Records,
        versions: DirectoryVersions,
        set_identity: Callable[[ReplicaIdentity, ReplicaIdentity], bool],
        *,
        appends: bool,
    ) -> None:
        self._storage, self._records, self._versions = storage, records, versions
        self._set_identity = set_identity
        self._timeouts, self._clock = storage.timeouts, storage.timeouts.clock
        # On macOS two names may share one file, and the log would acknowledge both.
        self.appends = appends and not IS_MACOS
        self._mutex, self._checkpointing = threading.Lock(), threading.Lock()
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._consecutive = 0
        self._last_put = -math.inf
        """When the last put ended; infinite while one is running."""
        self._failed_at = -math.inf
        self._incarnation = ""
        """The replica's incarnation when the segments of other processes were last read."""

    # -- reading --

    def read(self) -> WriteAheadLog:
        """Return the log, including everything that other processes have appended. Raises StorageError."""
        self._storage.require()
        return self.catch_up()

    def catch_up(self) -> WriteAheadLog:
        """Like `read`, within a call that has already checked the directory."""
        wal = self._storage.wal
        try:
            removed = wal.read()
        except OSError as error:
            raise storage_error(f"read the log of {self._storage.where}", error) from error
        if others := wal.foreign:
            incarnation = self._records.identity().incarnation
            restored = incarnation != self._incarnation and incarnation.startswith(RESTORED)
            for segment in removed:
                self._expect_files(segment, restored)
                wal.forget(segment)
            self._incarnation = incarnation
            if (
                any(segment.ended for segment in others)
                and self._since_failure >= self._timeouts.checkpoint_interval
            ):
                self._start_checkpoints()
        return wal

    def read_undamaged(self) -> WriteAheadLog:
        """Like `read`, but raise StorageError if unknown names may be missing."""
        wal = self.read()
        if (loss := self._storage.unknown_loss()) is not None:
            raise StorageError(f"{self._storage.where}: {loss.reason}", reason=DAMAGED)
        return wal

    def only_in_log(self) -> list[str]:
        """Implement `Replica.only_in_log`."""
        segments = [
            segment for segment in self._storage.wal.segments.values() if segment.own or segment.ended
        ]
        logged = [entry for segment in segments for entry in list(segment.versions.values())]
        return sorted(
            {entry.copy.name for entry in logged if entry.follows(self._last_stored(entry.copy.name))}
        )

    def _last_stored(self, name: str) -> VersionInfo | None:
        """Return the version that was last found outside the log."""
        state = self._storage.table.row(name) if is_entry(name) else self._storage.known.get(name)
        return None if state is None else state.info

    def _expect_files(self, segment: Segment, restored: bool) -> None:
        """Stat the files of a segment that another process has removed.

        An older version there is a loss, unless it was deliberately `restored`. The Merkle tree must know the files
        before the segment is forgotten.
        """
        versions, table = dict(segment.versions), self._storage.table
        table.refresh()
        if not restored and self._records.is_complete():
            table.save_promises(dict(segment.promises))
        for name, entry in versions.items():
            if entry.suspicion is None and not restored and entry.follows(self._last_stored(name)):
                (table.known if is_entry(name) else self._storage.known).saw(name, entry.copy.info.tag)
        for _ in self._versions.artifacts.slots(name for name in versions if not is_entry(name)):
            pass

    # -- writing --

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        """Append the copies to the log if the node is busy, and write their files otherwise."""
        wal = self.read()
        newest = [wal.newest(copy.name) for copy in copies]
        self._storage.table.refresh()
        if self._idle:
            self._consecutive = 0
        try:
            self._last_put = math.inf
            if self._worth_logging(copies) and self._append(copies, number, wal):
                found = [copy.info for copy in copies]
            else:
                found = self._versions.put_many(copies, number)
        finally:
            self._last_put = self._clock.now()
        return [
            entry.copy.info if entry is not None and entry.suspicion is None and entry.follows(info) else info
            for entry, info in zip(newest, found, strict=True)
        ]

    def append_entries(self, copies: Sequence[VersionFile]) -> bool:
        """Like `put_many` after the caller's own checks, but only into the log. Return whether they are on disk."""
        if not self._worth_logging(copies):
            return False
        try:
            self._last_put = math.inf
            self._storage.table.create()
            return self._append_to(self._storage.wal, copies)
        finally:
            self._last_put = self._clock.now()

    def save_promises(self, promises: Promises) -> None:
        """Append the promises to the log if their versions will be, and write them to the name table otherwise."""
        wal, table = self._storage.wal, self._storage.table
        if self._idle:
            self._consecutive = 0
        try:
            self._last_put = math.inf
            worth_logging = self._consecutive >= BUSY_THRESHOLD or all(map(is_entry, promises))
            if self.appends and worth_logging and not self._stopped.is_set():
                table.create()
                if self._append_to(wal, [promises]):
                    return
            table.save_promises(promises)
            wal.wait_for_append()  # a version that another process has reported as a vote must be in the answer
        finally:
            self._last_put = self._clock.now()

    @property
    def _idle(self) -> bool:
        return self._clock.now() - self._last_put >= self._timeouts.log_idle

    def _worth_logging(self, copies: Sequence[VersionFile]) -> bool:
        """Return whether the copies are small new versions from their writer: entries, or those of a busy node."""
        if not self.appends or self._stopped.is_set():
            return False
        if not all(
            copy.intact_for is self._storage.trust and copy.size <= MAX_BATCHED_SIZE for copy in copies
        ):
            return False
        if artifacts := sum(not is_entry(copy.name) for copy in copies):
            self._consecutive += artifacts
            if self._consecutive <= BUSY_THRESHOLD:
                return False
        return all(map(self._is_newer, copies))

    def _is_newer(self, copy: VersionFile) -> bool:
        """Compare a copy with the cached state, which is good enough: the checkpoint reads the state again."""
        if is_entry(copy.name):
            return self._versions.entry_storage.replaces(copy)
        return follows(
            copy.info, self._storage.known.get(copy.name) or self._versions.artifacts.slot(copy.name)
        )

    def _append(self, copies: Sequence[VersionFile], number: int, wal: WriteAheadLog) -> bool:
        """Log the copies. Return whether they are on disk."""
        self._records.require_membership(number)
        if any(
            is_entry(copy.name) or copy.info.tag.ballot != first_ballot(copy.info.sequence) for copy in copies
        ):
            self._storage.table.create()  # earlier builds would take these records for damage
        logged = self._append_to(wal, copies)
        self._records.require_membership(number)
        return logged

    def _append_to(self, wal: WriteAheadLog, items: Sequence[Item]) -> bool:
        try:
            return wal.append(items)
        finally:
            self._start_checkpoints()

    # -- checkpoints --

    def checkpoint(self) -> None:
        """Write the files of all logged versions now, as far as possible. Raises StorageError."""
        wal = self.read()
        wal.end_segment()
        self._write_files(wal, wal.segments.values())

    def checkpoint_if_logged(self, name: str) -> None:
        """Run a checkpoint if the log has a version of this name."""
        if self.read().newest(name) is not None:
            self.checkpoint()

    def close(self) -> None:
        """Wait a limited time for the last checkpoint, and close the log."""
        if any(segment.ended for segment in self._storage.wal.segments.values()):
            self._start_checkpoints()  # an earlier one failed, and the disk may have room by now
        self._stopped.set()
        if (thread := self._thread) is not None:
            thread.join(self._timeouts.close)
        self._storage.wal.close()

    @property
    def _since_failure(self) -> float:
        """The seconds since a checkpoint last failed."""
        return self._clock.now() - self._failed_at

    def _start_checkpoints(self) -> None:
        with self._mutex:
            if self._thread is None and not self._stopped.is_set():
                thread = threading.Thread(target=self._run_checkpoints, name="laila-checkpoints", daemon=True)
                with contextlib.suppress(RuntimeError):  # no thread is available; the next put tries again
                    thread.start()
                    self._thread = thread

    def _run_checkpoints(self) -> None:
        """Checkpoint periodically, until this process has no segment left."""
        try:
            while True:
                wal = self._storage.wal
                last = self._wait_for_checkpoint()
                if last or self._idle or not self._has_full_segment:
                    wal.end_segment()
                self._write_files(wal, [segment for segment in wal.segments.values() if segment.ended])
                with self._mutex:
                    if last or not any(segment.own for segment in self._storage.wal.segments.values()):
                        self._thread = None
                        return
        except BaseException:
            self._thread = None  # the next call starts another one
            raise

    @property
    def _has_full_segment(self) -> bool:
        return any(segment.own and segment.ended for segment in self._storage.wal.segments.values())

    @property
    def _has_only_entries(self) -> bool:
        """Whether the log is open for more, and delays no artifact's file."""
        segments = self._storage.wal.segments.values()
        return bool(segments) and all(
            not segment.ended and all(map(is_entry, list(segment.versions))) for segment in segments
        )

    def _wait_for_checkpoint(self) -> bool:
        """Wait for the interval, a full segment or an idle replica. Return whether the log was closed.

        Right after a failed checkpoint, only the interval ends the wait.
        """
        interval = self._timeouts.checkpoint_interval
        began, failed = self._clock.now(), self._since_failure < interval
        while not self._stopped.wait(self._timeouts.log_idle):
            waited = self._clock.now() - began
            if self._has_only_entries and waited < self._timeouts.entry_checkpoint_interval:
                continue
            if waited >= interval or ((self._idle or self._has_full_segment) and not failed):
                return False
        return True

    def _write_files(self, wal: WriteAheadLog, segments: Iterable[Segment]) -> None:
        """Write the files of these segments, and remove those that have ended. After an error they stay."""
        with self._checkpointing:
            for segment in segments:
                try:
                    with reported(f"write the logged versions of {self._storage.where}"):
                        self._write_segment(wal, segment)
                except LailaError as error:
                    if self._since_failure > 20 * self._timeouts.checkpoint_interval:
                        log.warning("versions stay in the log", extra={"reason": str(error)})
                    self._failed_at = self._clock.now()

    def _write_segment(self, wal: WriteAheadLog, segment: Segment) -> None:
        self._storage.require()
        if wal.segments.get(segment.path.name) is not segment or wal is not self._storage.wal:
            return  # another thread was first, or the disk was replaced
        ended, versions = segment.ended, list(segment.versions.values())
        self._versions.put_many([entry.copy for entry in versions if entry.suspicion is None], ANY)
        self._storage.table.save_promises(dict(segment.promises))
        if not ended:
            return
        where = self._storage.where
        if segment.lost_unknown and (identity := self._records.identity()).store:
            rebuilding = replace(identity, rebuilding=True, incarnation=uuid.uuid4().hex[:16])
            if not self._set_identity(rebuilding, identity):
                return
            log.warning("the log was damaged: the replica will be rebuilt", extra={"replica": where})
        suspected = [entry for entry in (*versions, *segment.lost.values()) if entry.suspicion]
        missing = [
            entry
            for entry in suspected
            if entry.follows(self._versions.of(entry.copy.name).slot(entry.copy.name).info)
        ]
        if not segment.lost_unknown and any(entry.untrusted for entry in missing):
            self._failed_at = self._clock.now()  # leave them for a process that trusts their writer
            return
        for entry in missing:
            name = entry.copy.name
            self._versions.of(name).mark_lost(name, entry.suspicion.reason if entry.suspicion else "")
        wal.remove(segment)
        if segment.damaged:
            names = sorted(entry.copy.name for entry in missing)
            log.warning("a damaged log is in quarantine", extra={"replica": where, "suspect": names})
