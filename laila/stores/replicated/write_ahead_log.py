"""The write-ahead log of a directory replica: versions that are on disk, and whose files may not exist yet.

The log consists of segments: files in `.laila/log`, named by 32 random hex digits. One process appends to a segment,
and holds its flock meanwhile. Any process may read it. A segment is a sequence of records, and then zeros:

    u32 size of the body, u32 CRC-32 of the body, the body

The body of the first record is a u64: the size of the segment after the last fsync, which is written after each. So a
segment is damaged if its valid records end before that offset. Behind it, a power failure may have torn a record that
was never acknowledged. The other bodies are msgpack lists of `[name, version, bytes of the file]`.

Each version in a record is a put that may be repeated at any time, because a replica takes only newer versions. So the
order of records and segments does not matter.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import secrets
import struct
import threading
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgpack

from ...artifacts import TrustSet
from ...common.durable_files import AtomicWrite, closing, fsync, identity, move_durably, sync_directory
from ...common.name_rules import check_name
from ...errors import ArtifactError, LailaError, UntrustedSigner
from .directory_layout import READING, UNREADABLE, DirectoryLayout
from .version_file import VersionFile
from .versions import VERSION, Found, Suspect

FULL = 4 << 20
"""Bytes from which on a segment takes no further record. Its versions are in memory, and are verified after a crash."""
AHEAD = 256 << 10
"""Bytes of zeros that are written behind a record. A sync takes half as long if the file has not grown."""
_LONGEST = 64 << 20
"""Maximum bytes of a segment, whose last record may have the versions of many threads."""
_HEAD = struct.Struct(">II")
_SYNCED = 8
_START = _HEAD.size + _SYNCED
"""The offset of the first record with versions."""
_NAME = re.compile("[0-9a-f]{32}")


@dataclass(slots=True)
class Logged:
    """A version in the log. `doubt`: why this process does not accept it, if so."""

    copy: VersionFile
    doubt: Suspect | None = None
    untrusted: bool = False
    """Whether the only reason is that this process does not trust the writer; others may."""

    def follows(self, found: Found) -> bool:
        """Return whether this version counts instead of the state of its name in the files."""
        return found is None or (not isinstance(found, Suspect) and found.tag < self.copy.stand.tag)

    @property
    def found(self) -> Found:
        return self.doubt or self.copy.stand


@dataclass(eq=False, repr=False)
class Segment:
    """One file of the log, and the newest version of each name in it."""

    path: Path
    own: bool
    """Whether this object's log made it."""
    versions: dict[str, Logged] = field(default_factory=dict)
    size: int = 0
    """Bytes that were written or read."""
    room: int = 0
    """Bytes of the file, with the zeros behind the last record."""
    ended: bool = False
    """Whether it gets no further record."""
    damaged: bool = False

    def add(self, versions: Iterable[Logged]) -> None:
        for one in versions:
            known = self.versions.get(one.copy.name)
            if known is None or not known.follows(one.copy.stand):
                self.versions[one.copy.name] = one


@dataclass(eq=False, repr=False, slots=True)
class _Group:
    """The versions of one record, from all threads that came while the record before it was written."""

    copies: list[VersionFile] = field(default_factory=list)
    logged: bool | None = None


class WriteAheadLog:
    """The log of one directory, as this process knows it. Safe under threads."""

    def __init__(self, layout: DirectoryLayout, trust: TrustSet) -> None:
        self._layout, self._trust = layout, trust
        self.segments: dict[str, Segment] = {}
        """By file name. It is replaced and never changed, so that it can be read without a lock."""
        self._mutex = threading.Lock()
        self._reading, self._writing = threading.Lock(), threading.Lock()
        self._waiting = _Group()
        self._open: tuple[Segment, AtomicWrite, tuple[int, int]] | None = None
        """The segment that takes records, its file, and the file's identity."""
        self._closed = False

    # -- reading --

    def newest(self, name: str) -> Logged | None:
        """Return the newest version of a name. Call it before a look at the files, which may take it over meanwhile."""
        found = None
        for segment in self.segments.values():
            one = segment.versions.get(name)
            if one is not None and (found is None or one.follows(found.copy.stand)):
                found = one
        return found

    @property
    def damaged(self) -> bool:
        """Whether acknowledged versions cannot be read."""
        return any(segment.damaged for segment in self.segments.values())

    def everything(self) -> dict[str, Logged]:
        """Return the newest version of each name."""
        merged = Segment(self._layout.log, own=False)
        for segment in self.segments.values():
            merged.add(list(segment.versions.values()))
        return merged.versions

    def read(self) -> list[Segment]:
        """Read what other processes have logged. Return their segments that were removed since. Raises OSError."""
        try:
            names = os.listdir(self._layout.log)  # noqa: PTH208  # names are wanted
        except FileNotFoundError:
            names = []
        known = self.segments
        if known.keys() >= set(names) and all([one.own for one in known.values()]):
            return []
        with self._reading:
            for name in filter(_NAME.fullmatch, names):
                self._enter(Segment(self._layout.log / name, own=False))
            return [one for one in self.segments.values() if not one.own and not self._catch_up(one)]

    def _catch_up(self, segment: Segment) -> bool:
        """Read the new records of another process, and verify their versions. Return whether the segment exists."""
        try:
            with closing(os.open(segment.path, READING)) as descriptor:
                if not segment.ended:
                    self._take_records(segment, descriptor)
        except FileNotFoundError:
            return False
        except OSError as error:
            if errno.errorcode.get(error.errno or 0) not in (*UNREADABLE, "EISDIR", "ESPIPE"):
                raise
            segment.damaged = segment.ended = True
        segment.add([self.verified(one.copy) for one in segment.versions.values() if one.untrusted])
        return True

    def _take_records(self, segment: Segment, descriptor: int) -> None:
        ended, at = _is_unlocked(descriptor), max(segment.size, _START)
        count = min(os.fstat(descriptor).st_size, _LONGEST) - at
        new = Segment(segment.path, own=False)
        for copies, size in _records(os.pread(descriptor, max(count, 0), at)):
            new.add(map(Logged, copies))
            at += size
        if new.versions:
            _sync(descriptor)  # no decision is based on a version that a power failure removes
        segment.add(self.verified(one.copy) for one in new.versions.values())
        if ended:  # a running writer changes the first record, and has all its versions in memory
            synced = _body(os.pread(descriptor, _START, 0), 0)
            segment.damaged = synced is None or len(synced) != _SYNCED or at < int.from_bytes(synced)
        segment.size, segment.ended = at, ended

    def verified(self, copy: VersionFile) -> Logged:
        """Verify every byte of a logged version."""
        try:
            copy.require(self._trust)
        except ArtifactError as error:
            doubt = Suspect(f"in the log of {self._layout.root}: {error}")
            return Logged(copy, doubt, isinstance(error, UntrustedSigner))
        return Logged(copy)

    # -- writing --

    def append(self, copies: Sequence[VersionFile]) -> bool:
        """Log verified copies that are in memory. Return whether they are on disk; if not, they still may be."""
        with self._mutex:
            group = self._waiting
            group.copies += copies
        with self._writing:
            if group.logged is None:
                with self._mutex:
                    self._waiting = _Group()
                group.logged = False
                try:
                    group.logged = self._write(group.copies)
                except (
                    OSError
                ):  # the caller writes the files instead, and reports what is wrong with the disk
                    self._end()
            return group.logged

    def _write(self, copies: Sequence[VersionFile]) -> bool:
        if self._open is None:
            if self._closed or sum(one.own for one in self.segments.values()) > 1:
                return False  # the files are two segments behind
            self._open = self._begin()
        segment, file, same = self._open
        body = msgpack.packb([(copy.name, copy.stand.words(), copy.read(0, copy.size)) for copy in copies])
        size = segment.size + _HEAD.size + len(body)
        if size > _LONGEST:
            return False
        file.write(_record(body))
        if size > segment.room:
            file.write_at(size, bytes(AHEAD))
            segment.room = size + AHEAD
        file.sync_data()
        if identity(segment.path) != same:
            raise FileNotFoundError(f"{segment.path} was replaced")
        segment.add(map(Logged, copies))
        file.write_at(0, _record(size.to_bytes(_SYNCED)))
        segment.size = size
        if size >= FULL or self._closed:
            self._end()
        return True

    def _begin(self) -> tuple[Segment, AtomicWrite, tuple[int, int]]:
        """Make a segment. It is locked before it has its name, so that no reader takes it for one that has ended."""
        segment = Segment(self._layout.log / secrets.token_hex(16), own=True, size=_START)
        self._layout.make_housekeeping()
        with contextlib.ExitStack() as undo:
            file = undo.enter_context(AtomicWrite(self._layout.incoming))
            undo.callback(setattr, segment, "ended", True)
            self._enter(segment)
            file.write(_record(_START.to_bytes(_SYNCED)))
            file.sync()
            status = file.publish(segment.path)
            undo.pop_all()
        return segment, file, (status.st_dev, status.st_ino)

    def end_segment(self) -> None:
        """End the segment that takes records. The next record begins another one."""
        with self._writing:
            self._end()

    def _end(self) -> None:
        open, self._open = self._open, None
        if open is not None:
            open[1].__exit__()
            open[0].ended = True

    def close(self) -> None:
        """Take no further record. Does not wait for one that is being written: its disk may hang."""
        self._closed = True
        if self._writing.acquire(blocking=False):
            try:
                self._end()
            finally:
                self._writing.release()

    # -- segments --

    def remove(self, segment: Segment) -> None:
        """Remove a segment whose versions are in their files; one with damage goes to quarantine. Raises OSError."""
        if segment.damaged or any(one.doubt for one in segment.versions.values()):
            move_durably(segment.path, self._layout.quarantine / f"{segment.path.name}.log")
        else:
            with contextlib.suppress(FileNotFoundError):
                segment.path.unlink()
                sync_directory(self._layout.log)
        self.forget(segment)

    def forget(self, segment: Segment) -> None:
        with self._mutex:
            self.segments = {name: one for name, one in self.segments.items() if one is not segment}

    def _enter(self, segment: Segment) -> None:
        with self._mutex:
            self.segments = {segment.path.name: segment, **self.segments}


def _is_unlocked(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _sync(descriptor: int) -> None:
    try:
        fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EROFS):  # a read-only file system has nothing to write
            raise


def _record(body: bytes) -> bytes:
    return _HEAD.pack(len(body), zlib.crc32(body)) + body


def _body(data: bytes, at: int) -> bytes | None:
    """Return the body of the record at this offset; None if there is no valid one."""
    if at + _HEAD.size > len(data):
        return None
    size, checksum = _HEAD.unpack_from(data, at)
    body = data[at + _HEAD.size : at + _HEAD.size + size]
    return body if len(body) == size and zlib.crc32(body) == checksum else None


def _records(data: bytes) -> Iterator[tuple[list[VersionFile], int]]:
    """Yield the copies of each record, which are not verified, and its size; up to the first that is not valid."""
    at = 0
    while body := _body(data, at):
        try:
            copies = [_copy(*row) for row in msgpack.unpackb(body)]
        except (ValueError, TypeError, LailaError, msgpack.UnpackException):
            return
        at += _HEAD.size + len(body)
        yield copies, _HEAD.size + len(body)


def _copy(name: str, words: object, data: bytes) -> VersionFile:
    return VersionFile(check_name("artifact", name), VERSION.decode(words), data)
