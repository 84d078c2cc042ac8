"""The log on disk: segments of records, each written with one fsync.

A segment is named `NUMBER-SALT`. A record is the salt 8s, the payload's size u32 and its CRC-32 u32, then the payload:
the hard state, the commit index, the index of the first entry, the entries, and whether they begin a new log.

A power failure can tear the last record, which was never acknowledged. Any other bad record is damage, and must not be
mistaken for the end of the log (Alagappan and others, "Protocol-Aware Recovery for Consensus-Based Storage", 2018). Two
things prove that a record was complete: a later record, and the file `synced`, which has the end of the last fsync.
"""

from __future__ import annotations

import os
import re
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from laila.replication.commands import pack
from laila.replication.raft.core import HardState
from laila.replication.raft.messages import LogEntry
from laila.system.files.durable_files import fdatasync, open_shared, sync_directory
from laila.system.files.revalidation import drop_pages
from laila.system.runtime.interrupts import ignoring

_HEADER = struct.Struct("<8sII")
_MARK = struct.Struct("<QQ")
_SEGMENT = re.compile(r"([0-9]{12})-([0-9a-f]{16})")
PADDING = bytes(128 << 10)
"""Follows a record that extends its segment. An fsync that changes no file size needs no commit of the journal."""
_FLAGS = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW
_decode = msgspec.msgpack.Decoder(tuple[HardState, int, int, list[LogEntry], bool]).decode


@dataclass(slots=True)
class _Segment:
    number: int
    salt: bytes
    size: int = 0
    """The bytes of the segment's valid records."""
    highest: int = 0
    """The highest index that was written to the segment."""

    @property
    def name(self) -> str:
        return f"{self.number:012d}-{self.salt.hex()}"


@dataclass(slots=True)
class StoredLog:
    """The valid part of a log. `entries` follow the index `base`. `damage` says what is wrong with the rest."""

    state: HardState = field(default_factory=HardState)
    commit: int = 0
    base: int = 0
    entries: list[LogEntry] = field(default_factory=list)
    damage: str = ""

    @property
    def last(self) -> int:
        return self.base + len(self.entries)


class WriteAheadLog:
    """The segments in a directory. Call `read`, and then `resume`, or `restart` after damage. All raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._segments: list[_Segment] = []
        self._file = -1
        self._file_size = 0
        self._mark = open_shared(directory / "synced", _FLAGS)

    def read(self) -> StoredLog:
        """Read the log up to its end or its first damage. This changes nothing."""
        # On NFS, a cached listing may lack a segment that this machine has created.
        drop_pages(self._directory)
        names = filter(None, map(_SEGMENT.fullmatch, sorted(path.name for path in self._directory.iterdir())))
        self._segments = [_Segment(int(name[1]), bytes.fromhex(name[2])) for name in names]
        log = StoredLog()
        for segment in self._segments:
            data = (self._directory / segment.name).read_bytes()
            log.damage = _replay(log, segment, data, continues=segment is not self._segments[0])
            torn = segment is self._segments[-1] and not _has_record_after(data, segment)
            if not log.damage and segment.size < max(len(data), 1) and not torn:
                log.damage = f"the record at byte {segment.size} of {segment.name} is damaged"
            if log.damage:
                return log
        end = max(
            ((segment.number, segment.size) for segment in self._segments if segment.size), default=None
        )
        if end is None or end < self._synced():
            log.damage = "its end is missing"
        return log

    def resume(self, log: StoredLog) -> None:
        """Continue a log without damage, after removing a torn record."""
        segment = self._segments[-1]
        self._file = os.open(self._directory / segment.name, _FLAGS)
        self._cut_padding()  # its fsync also covers a record that a killed process left in the cache
        if not segment.size:
            self.append(log.state, log.commit, log.last + 1, ())
        sync_directory(self._directory)
        self._mark_synced()

    def restart(self, state: HardState, first: int, entries: Sequence[LogEntry] = ()) -> None:
        """Replace the whole log with these entries."""
        self._begin_segment(state, 0, first, entries, new_log=True)
        while len(self._segments) > 1:
            self._remove_oldest()

    def append(
        self, state: HardState, commit: int, first: int, entries: Sequence[LogEntry], *, new_log: bool = False
    ) -> None:
        """Durably replace the hard state, and the entries from the index `first` on."""
        segment = self._segments[-1]
        payload = pack((state, commit, first, entries, new_log))
        record = _HEADER.pack(segment.salt, len(payload), zlib.crc32(payload)) + payload
        data = record + PADDING if entries and segment.size + len(record) > self._file_size else record
        try:
            written = 0
            while written < len(record):
                written += os.pwrite(self._file, data[written:], segment.size + written)
            fdatasync(self._file)
        except OSError:
            # After a failed fsync, the cache has bytes that the disk lacks.
            with ignoring(OSError):
                os.ftruncate(self._file, segment.size)
            raise
        self._file_size = max(self._file_size, segment.size + written)
        segment.size += len(record)
        segment.highest = max(segment.highest, first + len(entries) - 1 if entries else 0)
        if segment.size > len(record):  # the name of a new segment is not durable yet
            self._mark_synced()

    def compact(self, index: int, state: HardState, last: int) -> None:
        """Remove the segments that have no entry after `index`. `last` is the index at which the log ends."""
        if self._segments[-1].highest:
            self._begin_segment(state, index, last + 1, (), new_log=False)
        while len(self._segments) > 1 and self._segments[0].highest <= index:
            self._remove_oldest()

    def close(self) -> None:
        for descriptor in (self._file, self._mark):
            if descriptor >= 0:
                with ignoring(OSError):
                    os.close(descriptor)
        self._file = -1
        self._mark = -1

    def _begin_segment(
        self, state: HardState, commit: int, first: int, entries: Sequence[LogEntry], *, new_log: bool
    ) -> None:
        number = max(self._synced()[0], self._segments[-1].number if self._segments else 0) + 1
        segment = _Segment(number, os.urandom(8))
        if self._file >= 0:
            self._cut_padding()
        self._file_size = 0
        previous, self._file = self._file, open_shared(self._directory / segment.name, _FLAGS)
        if previous >= 0:
            os.close(previous)
        self._segments.append(segment)
        self.append(state, commit, first, entries, new_log=new_log)
        sync_directory(self._directory)
        self._mark_synced()

    def _cut_padding(self) -> None:
        """Remove the padding of a segment. Only the last segment may have anything after its records."""
        self._file_size = self._segments[-1].size
        os.ftruncate(self._file, self._file_size)
        fdatasync(self._file)

    def _remove_oldest(self) -> None:
        (self._directory / self._segments.pop(0).name).unlink(missing_ok=True)
        sync_directory(self._directory)  # a gap would look like damage

    def _mark_synced(self) -> None:
        """Record how far the log is durable.

        This needs no fsync of its own: an older mark, or a torn one, only proves less.
        """
        mark = _MARK.pack(self._segments[-1].number, self._segments[-1].size)
        os.pwrite(self._mark, mark + zlib.crc32(mark).to_bytes(4), 0)

    def _synced(self) -> tuple[int, ...]:
        """Return the segment and the offset up to which the log was complete at some time."""
        data = os.pread(self._mark, _MARK.size + 4, 0)
        mark = data[: _MARK.size]
        checksum = data[_MARK.size :]
        return _MARK.unpack(mark) if mark and zlib.crc32(mark).to_bytes(4) == checksum else (0, 0)


def _replay(log: StoredLog, segment: _Segment, data: bytes, *, continues: bool) -> str:
    """Add the valid records of a segment to the log. Return what is wrong if they do not fit."""
    while (payload := _payload_at(data, segment.size, segment.salt)) is not None:
        state, commit, first, entries, new_log = _decode(payload)
        opens = not segment.size
        if new_log or (opens and not continues):
            log.base = first - 1
            log.entries = []
        elif first > log.last + 1 or (opens and first != log.last + 1):
            return f"entries before {segment.name} are missing"
        elif first <= log.base:
            log.base = first - 1
            log.entries = []
        log.entries[first - log.base - 1 :] = entries
        log.state = state
        log.commit = commit
        segment.size += _HEADER.size + len(payload)
        segment.highest = max(segment.highest, log.last if entries else 0)
    return ""


def _payload_at(data: bytes, offset: int, salt: bytes) -> memoryview | None:
    if offset + _HEADER.size > len(data):
        return None
    stored_salt, size, checksum = _HEADER.unpack_from(data, offset)
    payload = memoryview(data)[offset + _HEADER.size : offset + _HEADER.size + size]
    return (
        payload
        if stored_salt == salt and 0 < size == len(payload) and zlib.crc32(payload) == checksum
        else None
    )


def _has_record_after(data: bytes, segment: _Segment) -> bool:
    offset = segment.size
    while (offset := data.find(segment.salt, offset + 1)) >= 0:
        if _payload_at(data, offset, segment.salt) is not None:
            return True
    return False
