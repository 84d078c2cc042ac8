"""Where tasks are stored: the interface that the rules in tasks.py need, and its implementation on a volume.

A task is a short *log* of signed records, usually a claim and then the result. The storage does not interpret them. It
guarantees that of all writers who append to the same log that they have read, exactly one succeeds.

On a volume each record is a numbered file, which gets its name by a hard link. So appending takes no lock, and a paused
worker blocks nobody.

Removing takes the directory's lock. It appends a *tombstone*, which competes with other writers like any record. It
then replaces the first record by a tombstone too, which hides the others, and removes that one last. A writer that runs
into a tombstone completes the removal. A writer that was paused during all of this finds its number free again, so it
reads the log once more after appending, and withdraws its record if the earlier ones have changed. It leaves
a *void* record there, because a gap would hide later ones. It may die before that, so a tombstone names the log that it
ends, and is void in any other.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import zlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from laila.agents.recent_results import RecentResults, record_result
from laila.agents.signed_files import REUSED_SUFFIX, AgentFiles, FencedHold
from laila.errors import ArtifactError, LockUnavailable, StorageError
from laila.stores.shared.store_directory import SUFFIX, names_in
from laila.system.files.durable_files import reported, sync_directory
from laila.system.files.reserve import is_full
from laila.system.files.revalidation import SMB
from laila.system.runtime.clock import Clock
from laila.system.runtime.interrupts import ignoring

_TOMBSTONE = b"laila: this task is being removed\n"
_VOID = b"laila: this record was withdrawn\n"
_RESERVE = 32 << 10
"""Bytes that are set aside, so that tombstones can be written on a full volume."""
_KEPT_SOURCES = 4
_FIRST_POLL = 0.002
_FIRST_PATIENT_POLL = 0.05
_POLL_FACTOR = 1.6
_MAX_POLL = 0.25

Wait = Callable[[float], bool]
"""Waits for at most some seconds, and returns whether something has changed. It may return False earlier."""


def poll_pauses(first: float = _FIRST_POLL) -> Iterator[float]:
    """Yield the seconds between two looks at a volume, which tells nobody about the writes of other machines."""
    pause = first
    while True:
        yield pause
        pause = min(pause * _POLL_FACTOR, _MAX_POLL)


def polling(read: Callable[[], object], clock: Clock, *, patient: bool) -> Wait:
    """Return a function that waits until `read` returns something else than now."""
    before = read()
    pauses = poll_pauses(_FIRST_PATIENT_POLL if patient else _FIRST_POLL)

    def wait(seconds: float) -> bool:
        clock.sleep(max(0.0, min(next(pauses), seconds)))
        return read() != before

    return wait


@dataclass(slots=True)
class Record:
    """A stored record and its location. If the storage refused to read it, `data` is empty and `error` says why."""

    data: bytes
    location: str
    error: ArtifactError | None = field(default=None, compare=False)
    version: str = ""
    """In a table, the version of the row that has the log."""
    status_byte: int = 0
    """In a table, the status byte of the last append."""

    @property
    def is_void(self) -> bool:
        """Whether the record only takes up a place in its log."""
        return self.data.startswith((_VOID, _TOMBSTONE))


class TaskLogs(ABC):
    """The storage of tasks. The caller has checked their names. All methods raise the errors of the storage."""

    @abstractmethod
    def task_ids(self) -> list[str]:
        """Return all stored tasks, sorted."""

    @abstractmethod
    def survey(self, task_ids: Collection[str]) -> dict[str, int]:
        """Return which of these tasks are stored, each with the status byte of its last append, or with 0."""

    @abstractmethod
    def read(self, task_id: str) -> Iterator[Record]:
        """Yield a task's log, oldest record first."""

    @abstractmethod
    def append(
        self, task_id: str, log: Sequence[Record], data: bytes, *, reused: bool = False, status_byte: int = 0
    ) -> Record | None:
        """Append a record, or return None if the log is no longer `log`. `reused` data recurs in many logs."""

    @abstractmethod
    def remove(self, task_id: str, log: Sequence[Record]) -> bool:
        """Durably remove a task. Return False if its log is no longer `log`."""

    @abstractmethod
    def next_change(self, task_id: str, *, patient: bool = False) -> Wait:
        """Return a function that waits until a task is no longer as it is now. A `patient` one polls less often."""

    def read_many(self, task_ids: Sequence[str]) -> list[list[Record]]:
        """Return the logs of some tasks."""
        return [list(self.read(task_id)) for task_id in task_ids]

    def expected(self, task_id: str) -> list[Record] | None:
        """Return a guess at a task's log that saves a read before an append. Each guess is returned once."""
        return None

    def assume_new(self, task_id: str) -> None:  # noqa: B027  # optional
        """Let `expected` guess that a task has no log."""

    def was_taken(self, task_id: str) -> bool:
        """Return True, once, if another process is known to have claimed a task since the last survey."""
        return False

    def announce_result(self, task_id: str, status_byte: int) -> None:  # noqa: B027  # optional
        """Tell those who `follow_results` that a task has a durable result."""

    def follow_results(self) -> Callable[[int], list[str]]:
        """Return a function that names some of the tasks that got a result with a status byte since its last call."""
        return lambda status_byte: []

    def public_result(self, task_id: str) -> Record | None:
        """Return the result that public MAIF programs read. They may also have written it, bypassing the log."""
        return None

    def make_public(self, task_id: str, record: Record, damaged: Record | None) -> None:  # noqa: B027  # optional
        """Make a record the public result, unless there is one other than `damaged`, whose `error` is set."""

    def sync(self, task_id: str) -> None:  # noqa: B027  # optional
        """Make a task's log and public result durable, if appending has not."""


class VolumeTaskLogs(TaskLogs):
    """`TaskLogs` in a directory of agents. Thread-safe.

    Paths are strings where files are read, because building a Path takes longer than reading a record.
    """

    def __init__(self, files: AgentFiles, clock: Clock) -> None:
        self._files = files
        self._clock = clock
        self._logs = str(files.logs)
        self._results = str(files.results)
        self._sources = deque[Path]()
        """The files that this object has written for reuse, oldest first."""

    def task_ids(self) -> list[str]:
        return sorted(self._listed(names_in(self._files.logs)))

    def survey(self, task_ids: Collection[str]) -> dict[str, int]:
        if self._files.mount.one_kernel:
            return dict.fromkeys(filter(self._exists, task_ids), 0)
        # On NFS, proving that a single file is missing takes a listing too.
        return dict.fromkeys(self._listed(set(map(_shard, task_ids))).intersection(task_ids), 0)

    def read(self, task_id: str) -> Iterator[Record]:
        log: list[Record] = []
        for number in itertools.count(1):
            record = self._read(self._path(task_id, number))
            if record is None or (record.is_void and record.data == _tombstone(log)):
                return
            log.append(record)
            yield record

    def append(
        self, task_id: str, log: Sequence[Record], data: bytes, *, reused: bool = False, status_byte: int = 0
    ) -> Record | None:
        if not log and self._files.mount.fstype in SMB and self._read(self._path(task_id, 2)) is not None:
            self._complete_removal(task_id)  # there the first record is missing while it is being replaced
        record = self._append(task_id, log, data, reused=reused)
        if record is None and self._has_tombstone(task_id, log):
            self._complete_removal(task_id)
        if record is not None and not log:
            self._files.reserve.refill(_RESERVE)
        return record

    def next_change(self, task_id: str, *, patient: bool = False) -> Wait:
        def records() -> tuple[list[Record], Record | None]:
            self._files.require()
            # Opening a directory makes a network file system revalidate it with the server. Looking up a name in it
            # may be answered from the client's cache.
            with ignoring(OSError):  # reading the directory next reports the error
                os.close(os.open(self._results, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
            return list(self.read(task_id)), self.public_result(task_id)

        return polling(records, self._clock, patient=patient)

    def announce_result(self, task_id: str, status_byte: int) -> None:
        if self._files.mount.one_kernel:
            record_result(self._files.recent_results, task_id, status_byte)

    def follow_results(self) -> Callable[[int], list[str]]:
        if self._files.mount.one_kernel:
            return RecentResults(self._files.recent_results)
        return super().follow_results()

    def public_result(self, task_id: str) -> Record | None:
        return self._read(self._public_path(task_id))

    def make_public(self, task_id: str, record: Record, damaged: Record | None) -> None:
        path = Path(self._public_path(task_id))
        if damaged is not None and damaged.error is not None:
            with self._lock(task_id) as hold:
                if self.public_result(task_id) == damaged:
                    hold.quarantine(path, damaged.error)
        self._files.add_name(Path(record.location), path)

    def sync(self, task_id: str) -> None:
        with reported(f"make task {task_id!r} durable"):
            sync_directory(self._files.logs / _shard(task_id))
            sync_directory(self._files.results)

    def remove(self, task_id: str, log: Sequence[Record]) -> bool:
        try:
            return self._remove(task_id, log)
        except (StorageError, LockUnavailable) as error:
            if not is_full(error):
                raise
        self._files.reserve.release(_RESERVE)
        return self._remove(task_id, log)

    def _remove(self, task_id: str, log: Sequence[Record]) -> bool:
        self._append(task_id, log, _tombstone(log), reused=False)
        return self._complete_removal(task_id)

    def _complete_removal(self, task_id: str) -> bool:
        with self._lock(task_id) as hold:
            if not self._has_tombstone(task_id, list(self.read(task_id))):
                return False
            self._erase(task_id, hold)
            return True

    def _path(self, task_id: str, number: int) -> str:
        return f"{self._logs}/{_shard(task_id)}/{task_id}.{number}{SUFFIX}"

    def _public_path(self, task_id: str) -> str:
        return f"{self._results}/{task_id}{SUFFIX}"

    def _exists(self, task_id: str) -> bool:
        return os.access(self._public_path(task_id), os.F_OK) or os.access(self._path(task_id, 1), os.F_OK)

    def _listed(self, shards: Collection[str]) -> set[str]:
        """The tasks that have a public result, or a log in one of these shards."""
        task_ids = set(names_in(self._files.results, SUFFIX))
        for shard in set(names_in(self._files.logs)).intersection(shards):
            task_ids.update(names_in(self._files.logs / shard, f".1{SUFFIX}"))
        return task_ids

    def _read(self, path: str) -> Record | None:
        try:
            data = self._files.read_bytes(path)
        except ArtifactError as error:
            return Record(b"", path, error)
        return None if data is None else Record(data, path)

    def _append(self, task_id: str, log: Sequence[Record], data: bytes, *, reused: bool) -> Record | None:
        record = Record(data, self._path(task_id, len(log) + 1))
        path = Path(record.location)
        if not log and not path.parent.is_dir():
            self._files.make_directory(path.parent)
        if not (self._add_reused if reused else self._files.add)(path, data):
            return None
        if all(self._read(earlier.location) == earlier for earlier in log):
            return record
        with self._lock(task_id) as hold:
            if self._read(record.location) == record:
                hold.replace(path, _VOID)
        return None

    def _add_reused(self, path: Path, data: bytes) -> bool:
        """Like `AgentFiles.add`, but equal records are names of one file, which saves a write and an inode each."""
        # A network client recognizes its own link by the inode if a reply was lost, so there it must be unique.
        if self._files.mount.one_kernel:
            source = self._files.new / f"{hashlib.sha256(data).hexdigest()}{REUSED_SUFFIX}"
            try:
                if self._files.read_bytes(str(source)) != data:
                    with self._files.new_file(data) as file:
                        file.publish(source, durably=False)
                    self._sources.append(source)
                    if len(self._sources) > _KEPT_SOURCES:
                        self._sources.popleft().unlink(missing_ok=True)
                os.link(source, path)
            except FileExistsError:
                return False
            except OSError:  # the source was swept or has too many names, or the volume has no hard links
                with ignoring(OSError):
                    source.unlink()
            else:
                return True
        return self._files.add(path, data)

    def _lock(self, task_id: str) -> FencedHold:
        return self._files.lock(f"task {task_id}", Path(self._public_path(task_id)))

    def _has_tombstone(self, task_id: str, log: Sequence[Record]) -> bool:
        following = self._read(self._path(task_id, len(log) + 1))
        return following is not None and following.data == _tombstone(log)

    def _erase(self, task_id: str, hold: FencedHold) -> None:
        first = Path(self._path(task_id, 1))
        if not self._has_tombstone(task_id, []):
            hold.replace(first, _tombstone([]))
        for name in names_in(first.parent, SUFFIX, checked=False):
            owner, _, number = name.rpartition(".")
            if owner == task_id and number != "1":
                hold.remove(first.with_name(name + SUFFIX))
        hold.remove(Path(self._public_path(task_id)))
        self.sync(task_id)
        hold.remove(first)  # if a power failure undoes this, the next writer repeats it


def _tombstone(log: Sequence[Record]) -> bytes:
    return _TOMBSTONE + hashlib.sha256(b"".join(record.data for record in log)).digest()


def _shard(task_id: str) -> str:
    """The directory of a task's log. Small directories keep lookups on NFS fast."""
    return f"{zlib.crc32(task_id.encode()) & 0xFF:02x}"
