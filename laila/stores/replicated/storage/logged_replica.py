"""A directory replica with a write-ahead log (write_ahead_log.py).

A file of its own costs a version two fsyncs and ten system calls. So a node that is busy with saves appends small
versions to the log, with one fsync for all that wait, and acknowledges them. A checkpoint writes their files a moment
later, only the newest of each name, and then removes the segment. A quiet node writes the files at once, and so does
a program that uses the directory itself, and each repair.

- Every program that opens the directory reads the log. The state of a name is the newer one of file and log.
- The next program that finds the segment of a writer that has died makes its checkpoint.
- A name whose newest version is damaged in a segment becomes suspect, and keeps its newest intact version. Only when
  the damage hides which names those are, the whole replica does not count from then on, and is rebuilt.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import threading
import time
import uuid
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from laila.artifacts import TrustSet
from laila.common.system.durable_files import reported, storage_error
from laila.common.system.macos import IS_MACOS
from laila.common.system.mounts import mount_of
from laila.errors import LailaError, StorageError
from laila.stores.replicated.model.replica import (
    ANY,
    MAX_BATCHED_SIZE,
    RESTORED,
    Health,
    Listing,
    MerkleNode,
    ReplicaIdentity,
)
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, VersionInfo
from laila.stores.replicated.storage.directory_replica import DirectoryReplica, follows
from laila.stores.replicated.storage.write_ahead_log import Logged, Segment, WriteAheadLog

log = logging.getLogger("laila.stores.replicated")

BUSY_THRESHOLD = 32
"""Versions in a row, without a pause of `QUIET` between their puts, after which a node logs them. A rate would not do:
a slow disk, which needs the log most, keeps the saves of one thread below it.
"""
DELAY = 0.5
"""Seconds after which a segment gets its checkpoint at the latest; also the pause after one that failed."""
QUIET = 0.05
"""Seconds without a put after which it gets it earlier."""
_PATIENCE = 5.0
"""Seconds that closing waits for the last checkpoint: a dead disk must not keep a node from ending."""
_DAMAGED = "its log is damaged, and it must be rebuilt; that begins when a program can write to it"


class LoggedReplica(DirectoryReplica):
    """A directory as a replica, with its log. Only with `logs` does this object add to the log, and only on a file
    system of one machine. Raises as DirectoryReplica.
    """

    _log: WriteAheadLog

    def __init__(
        self,
        path: str | os.PathLike[str],
        trust: TrustSet,
        *,
        where: str | None = None,
        create: bool = True,
        state: Path | None = None,
        logs: bool = False,
    ) -> None:
        super().__init__(path, trust, where=where, create=create, state=state)
        # On macOS two names may have one file, and the log would acknowledge both.
        self._logs = logs and not IS_MACOS
        self._mutex, self._checkpointing = threading.Lock(), threading.Lock()
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._consecutive = 0
        self._last_put = -math.inf
        """When the last put ended (monotonic); infinite from the beginning of one."""
        self._failed_at = -math.inf
        self._incarnation = ""
        """The incarnation in the stamp when the segments of others were read last."""

    def _reset(self) -> None:
        super()._reset()
        before, self._log = getattr(self, "_log", None), WriteAheadLog(self._layout, self._trust)
        if before is not None:
            before.close()

    def _remember_mount(self) -> None:
        super()._remember_mount()
        self._logs = self._logs and mount_of(self._layout.root).one_kernel

    # -- calls --

    def identity(self) -> ReplicaIdentity:
        if any(segment.damaged for segment in self._read_log().segments.values()):
            self.checkpoint()  # it sets the suspect marks, or marks the replica as rebuilding
        return super().identity()

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        self.checkpoint()  # at the end of a rebuild, the files are complete
        return super().set_identity(identity, before)

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        wal = self._read_log()
        if any(name in segment.lost for segment in wal.segments.values() for name in names):
            self.checkpoint()  # a repair can clear the suspicion only when the name has its mark
        logged = list(map(wal.newest, names))
        return list(map(_newer, logged, super().stat(names, number)))

    def fetch(self, name: str, number: int) -> VersionFile | None:
        logged = self._read_log().newest(name)
        if logged is None or not logged.follows(super().stat([name], number)[0]):
            return super().fetch(name, number)
        if logged.suspicion is not None:
            raise self._no_answer(name, logged.suspicion)
        return logged.copy

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        wal = self._read_log()
        newest = [wal.newest(copy.name) for copy in copies]
        if self._quiet:
            self._consecutive = 0
        try:
            self._last_put = math.inf
            if self._worth_logging(copies) and self._appended(copies, number, wal):
                found = [copy.info for copy in copies]
            else:
                found = super().put_many(copies, number)
        finally:
            self._last_put = time.monotonic()
        return [
            one.copy.info if one is not None and one.suspicion is None and one.follows(info) else info
            for one, info in zip(newest, found, strict=True)
        ]

    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        logged = self._all_logged()
        self._scan_for(prefixes)
        return self._names.branches(prefixes, logged, lambda name, found: _newer(logged.get(name), found))

    def names(self, number: int) -> Listing:
        logged, found = self._all_logged(), self._everything(number)
        return Listing.of(found | {name: _newer(one, found.get(name)) for name, one in logged.items()})

    def check(self, name: str, number: int) -> Health:
        self._write_file_of(name)
        logged, health = self._log.newest(name), super().check(name, number)
        if logged is None or not logged.follows(health.found):
            return health
        if logged.suspicion is None:
            logged = self._log.verified(logged.copy)  # it is newer than the checkpoint, or that failed
        return Health(
            logged.found, logged.suspicion is None, logged.suspicion.reason if logged.suspicion else ""
        )

    def mark_suspect(self, name: str, reason: str) -> None:
        self._write_file_of(name)
        super().mark_suspect(name, reason)

    def scrub(self) -> Iterator[tuple[str, Health]]:
        self.checkpoint()
        yield from super().scrub()

    def checkpoint(self) -> None:
        """Write the files of all logged versions now, as far as that is possible. Raises StorageError."""
        wal = self._read_log()
        wal.end_segment()
        self._write_files(wal, wal.segments.values())

    def only_in_log(self) -> list[str]:
        segments = [one for one in self._log.segments.values() if one.own or one.ended]
        logged = [one for segment in segments for one in list(segment.versions.values())]
        files = self._names.slots()
        return sorted(
            {
                one.copy.name
                for one in logged
                if one.copy.name not in files or one.follows(files[one.copy.name].info)
            }
        )

    def close(self) -> None:
        if any(one.ended for one in self._log.segments.values()):
            self._start_checkpoints()  # an earlier one failed, and the disk may have room by now
        self._stopped.set()
        if (thread := self._thread) is not None:
            thread.join(_PATIENCE)
        self._log.close()
        super().close()

    # -- the log --

    def _read_log(self) -> WriteAheadLog:
        """Return the log with all that other processes have logged. Raises StorageError."""
        self._require()
        wal = self._log
        try:
            removed = wal.read()
        except OSError as error:
            raise storage_error(f"read the log of {self.where}", error) from error
        others = [one for one in wal.segments.values() if not one.own]
        if others:
            incarnation = self._identity().incarnation
            for segment in removed:
                self._expect_files(
                    segment, restored=incarnation != self._incarnation and incarnation.startswith(RESTORED)
                )
                wal.forget(segment)
            self._incarnation = incarnation
            if any(one.ended for one in others) and time.monotonic() - self._failed_at >= DELAY:
                self._start_checkpoints()
        return wal

    def _expect_files(self, segment: Segment, restored: bool) -> None:
        """Look at the files of a segment that another process has removed. An older version there is a loss, unless
        it was `restored` on purpose. The digest tree must know the files before the segment is forgotten.
        """
        versions = dict(segment.versions)
        for name, one in versions.items():
            if one.suspicion is None and not restored:
                self._names.saw(name, one.copy.info.tag)
        for _ in self._stat_slots(versions):
            pass

    def _write_file_of(self, name: str) -> None:
        if self._read_log().newest(name) is not None:
            self.checkpoint()

    def _all_logged(self) -> dict[str, Logged]:
        """Return the newest logged version of each name. Raises StorageError when some may be missing."""
        wal = self._read_log()
        if wal.lost_unknown:
            raise StorageError(f"{self.where}: {_DAMAGED}", reason="EBADMSG")
        return wal.everything()

    def _why_not_counted(self) -> Suspect | None:
        return Suspect(_DAMAGED) if self._log.lost_unknown else super()._why_not_counted()

    @property
    def _quiet(self) -> bool:
        return time.monotonic() - self._last_put >= QUIET

    def _worth_logging(self, copies: Sequence[VersionFile]) -> bool:
        """Return whether the node is busy, and these are small new versions from their writer."""
        if not self._logs or self._stopped.is_set():
            return False
        if not all(copy.intact_for is self._trust and copy.size <= MAX_BATCHED_SIZE for copy in copies):
            return False
        self._consecutive += len(copies)
        if self._consecutive <= BUSY_THRESHOLD:
            return False
        # What was read last will do: the checkpoint looks at the files again.
        return all(follows(copy.info, self._names.get(copy.name) or self._slot(copy.name)) for copy in copies)

    def _appended(self, copies: Sequence[VersionFile], number: int, wal: WriteAheadLog) -> bool:
        """Log the copies. Return whether they are on disk."""
        self._require_member(number)
        try:
            logged = wal.append(copies)
        finally:
            self._start_checkpoints()
        self._require_member(number)
        return logged

    def _start_checkpoints(self) -> None:
        with self._mutex:
            if self._thread is None and not self._stopped.is_set():
                thread = threading.Thread(target=self._checkpoints, name="laila-checkpoints", daemon=True)
                with contextlib.suppress(RuntimeError):  # there is no thread now; the next put tries again
                    thread.start()
                    self._thread = thread

    def _checkpoints(self) -> None:
        """Make a checkpoint from time to time, until this process has no segment left."""
        try:
            while True:
                wal = self._log
                last = self._wait_for_checkpoint()
                wal.end_segment()
                self._write_files(wal, [one for one in wal.segments.values() if one.ended])
                with self._mutex:
                    if last or not any(one.own for one in self._log.segments.values()):
                        self._thread = None
                        return
        except BaseException:
            self._thread = None  # the next call starts another one
            raise

    def _wait_for_checkpoint(self) -> bool:
        """Wait for `DELAY`, or until no put comes and no checkpoint has just failed. Return whether it is closed."""
        now = time.monotonic()
        end, failed = now + DELAY, now - self._failed_at < DELAY
        while not self._stopped.wait(QUIET):
            if time.monotonic() >= end or (self._quiet and not failed):
                return False
        return True

    def _write_files(self, wal: WriteAheadLog, segments: Iterable[Segment]) -> None:
        """Write the files of these segments, and remove those that have ended. After an error they stay in the log."""
        with self._checkpointing:
            for segment in segments:
                try:
                    with reported(f"write the logged versions of {self.where}"):
                        self._write_segment(wal, segment)
                except LailaError as error:
                    if time.monotonic() - self._failed_at > 20 * DELAY:
                        log.warning("versions stay in the log", extra={"reason": str(error)})
                    self._failed_at = time.monotonic()

    def _write_segment(self, wal: WriteAheadLog, segment: Segment) -> None:
        self._require()
        if wal.segments.get(segment.path.name) is not segment or wal is not self._log:
            return  # another thread was first, or the disk was exchanged
        ended, versions = segment.ended, list(segment.versions.values())
        super().put_many([one.copy for one in versions if one.suspicion is None], ANY)
        if not ended:
            return
        if segment.lost_unknown and (identity := self._identity()).store:
            rebuilding = replace(identity, rebuilding=True, incarnation=uuid.uuid4().hex[:16])
            if not super().set_identity(rebuilding, identity):
                return
            log.warning("the log was damaged: the replica will be rebuilt", extra={"replica": self.where})
        suspected = [one for one in (*versions, *segment.lost.values()) if one.suspicion]
        missing = [one for one in suspected if one.follows(self._slot(one.copy.name).info)]
        if not segment.lost_unknown and any(one.untrusted for one in missing):
            self._failed_at = time.monotonic()  # a program that trusts their writer must find them
            return
        for one in missing:
            self._mark_lost(one.copy.name, one.suspicion.reason if one.suspicion else "")
        wal.remove(segment)
        if segment.damaged:
            names = sorted(one.copy.name for one in missing)
            log.warning("a damaged log is in quarantine", extra={"replica": self.where, "suspect": names})

    def _mark_lost(self, name: str, reason: str) -> None:
        """Mark a name as suspect. Its file is older but intact, so it stays: `accept` may need it."""
        for _ in self._tries(f"mark {name!r}"):
            after = self._mark(name, self._slot(name, writing=True), reason, writing=True)
            if after is not None:
                self._names.keep(name, after)
                return


def _newer(logged: Logged | None, found: Found) -> Found:
    return logged.found if logged is not None and logged.follows(found) else found
