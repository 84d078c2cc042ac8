"""The write-ahead log of a directory replica: versions and promises that are on disk, but maybe not yet in place.

The log consists of segments: files in `.laila/log`, named by 32 random hex digits. One process appends to a segment,
and holds its flock meanwhile. Any process may read it. A segment has three parts; each is a sequence of records, and
then zeros. A record is a u32 size of the body, a u32 CRC-32 of the body, and the body.

    offset 0        the header     one record: a u64, the size of the segment after the last fsync, and `_INDEXED`
    offset `INDEX`  the index      for each version a record with the msgpack list `[start, end, name, sequence]`
    offset `DATA`   the versions   for each a record with the msgpack list `[[name, version, bytes of the file]]`

Promises are logged among the versions, as a record with the msgpack map `{name: promise}`. The index repeats them, as
`[start, end, map]`, so damage to one record loses none.

The header is written after each fsync. So a segment is damaged if its valid versions end before that size. After that
size, a power failure may have torn a record that was never acknowledged.

The index is read only after damage. It says which version a damaged record had, and where the next record begins. It is
in different disk blocks from the versions, and a truncated file loses it last. Only damage to both the index and
another part leaves it unknown which names are affected.

The first segments had no index: their header is only the u64, and their versions follow it. They can still be read.

Each version in a record is a put that may be repeated at any time, because a replica takes only newer versions. The
same holds for promises. So the order of records and segments does not matter.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import operator
import os
import re
import secrets
import struct
import threading
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgpack

from laila.artifacts import TrustSet
from laila.common.system.durable_files import (
    AtomicWrite,
    closing,
    identity,
    move_durably,
    sync_directory,
)
from laila.errors import ArtifactError, LailaError, UntrustedSigner
from laila.stores.replicated.model.ballots import MAX_BALLOT, NO_PROMISE, Promise, later_promise
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import (
    VERSION,
    Found,
    Suspect,
    Tag,
    VersionInfo,
    check_version_name,
)
from laila.stores.replicated.storage.directory_layout import (
    LOG_SUFFIX,
    READING,
    UNREADABLE,
    DirectoryLayout,
    sync_if_writable,
)
from laila.stores.shared.store_directory import Fingerprint

SEGMENT_SIZE = 4 << 20
"""The size at which a segment is full. Its versions are kept in memory, and are verified after a crash."""
PREALLOCATION = 256 << 10
"""The number of zeros that are written after a record. A sync takes half as long if the file has not grown."""
_MAX_LENGTH = 64 << 20
"""The maximum size of a segment, whose last group may hold the versions of many threads."""
_HEAD = struct.Struct(">II")
_SYNCED = 8
_INDEXED = b"indexed"
_BLOCK = 4096
"""The number of bytes that a disk loses together."""
INDEX, DATA = _BLOCK, 128 << 10
"""The offsets of the index and of the versions. The index has room for some 3,000 versions with short names."""
_INDEX_FULL = DATA - _BLOCK
"""A segment ends when its index reaches this offset, so that few groups find no room there."""
_MAX_HASH = "f" * 64
_NAME = re.compile("[0-9a-f]{32}")

Promises = dict[str, Promise]
Item = VersionFile | Promises
"""The content of a record."""


@dataclass(slots=True)
class Logged:
    """A version in the log. `suspicion` is set if this process does not accept it."""

    copy: VersionFile
    suspicion: Suspect | None = None
    untrusted: bool = False
    """Whether the only reason is that this process does not trust the writer; others may."""

    def follows(self, found: Found) -> bool:
        """Return whether this version supersedes the state of its name in the files."""
        return found is None or (not isinstance(found, Suspect) and found.tag < self.copy.info.tag)

    @property
    def found(self) -> Found:
        return self.suspicion or self.copy.info


@dataclass(eq=False, repr=False)
class Segment:
    """One file of the log, and the newest version of each name in it."""

    path: Path
    own: bool
    """Whether this log object created it."""
    versions: dict[str, Logged] = field(default_factory=dict)
    lost: dict[str, Logged] = field(default_factory=dict)
    """The newest version of each name among the damaged records. It has no bytes, only its number and a `suspicion`."""
    promises: Promises = field(default_factory=dict)
    size: int = 0
    """The number of bytes that were written or read."""
    index_end: int = INDEX
    """The offset of the next record of the index."""
    room: int = 0
    """The size of the file, including the zeros after the last record."""
    ended: bool = False
    """Whether it will get no further records."""
    damaged: bool = False
    lost_unknown: bool = False
    """Whether versions may have been lost whose names are unknown."""

    def add(self, versions: Iterable[Logged]) -> None:
        for entry in versions:
            known = self.versions.get(entry.copy.name)
            if known is None or not known.follows(entry.copy.info):
                self.versions[entry.copy.name] = entry

    def take(self, items: Sequence[Item]) -> None:
        """Add the content of records."""
        self.add([Logged(item) for item in items if not isinstance(item, dict)])
        for item in items:
            if isinstance(item, dict):
                for name, promise in item.items():
                    known = self.promises.get(name)
                    self.promises[name] = promise if known is None else later_promise(known, promise)

    def lose(self, name: str, sequence: int) -> None:
        """Record a damaged version. Its tag is unknown, so only a version with a higher number supersedes it."""
        known = self.lost.get(name)
        if known is None or known.copy.info.sequence < sequence:
            version = VersionInfo(Tag(sequence, MAX_BALLOT, _MAX_HASH, _MAX_HASH), _MAX_HASH, False, 0, 0.0)
            reason = f"version {sequence} of {name!r} was damaged in the write-ahead log"
            self.lost[name] = Logged(VersionFile(name, version, b""), Suspect(reason))


@dataclass(eq=False, repr=False, slots=True)
class _Group:
    """The records that share one fsync, from all threads that arrived while the previous group was being written."""

    items: list[Item] = field(default_factory=list)
    logged: bool | None = None


class WriteAheadLog:
    """The log of one directory, as this process knows it. Thread-safe."""

    def __init__(self, layout: DirectoryLayout, trust: TrustSet) -> None:
        self._layout, self._trust = layout, trust
        self.segments: dict[str, Segment] = {}
        """By file name. The dict is replaced rather than changed, so that it can be read without a lock."""
        self.foreign: list[Segment] = []
        """The segments of other processes. Only these can be damaged."""
        self._mutex = threading.Lock()
        self._reading, self._writing = threading.Lock(), threading.Lock()
        self._waiting = _Group()
        self._open: tuple[Segment, AtomicWrite, tuple[int, int]] | None = None
        """The segment that is being appended to, its file, and the file's device and inode."""
        self._closed = False
        self._directory = str(layout.log)
        self._listed: Fingerprint | None = None
        """The log's directory as it was when it last had only segments of this process."""

    # -- reading --

    def newest(self, name: str) -> Logged | None:
        """Return the newest version of a name. Call it before reading the files: a checkpoint may move it there."""
        found = None
        for segment in self.segments.values():
            for entry in (segment.versions.get(name), segment.lost.get(name)):
                if entry is not None and (found is None or entry.follows(found.copy.info)):
                    found = entry
        return found

    def promise(self, name: str) -> Promise:
        """Return the latest logged promise for a name. Call it before reading the name table."""
        found = NO_PROMISE
        for segment in self.segments.values():
            if (promise := segment.promises.get(name)) is not None:
                found = promise if found is NO_PROMISE else later_promise(found, promise)
        return found

    @property
    def lost_unknown(self) -> bool:
        """Whether acknowledged versions may have been lost without their names being known."""
        return bool(self.foreign) and any(segment.lost_unknown for segment in self.foreign)

    def everything(self) -> dict[str, Logged]:
        """Return the newest version of each name."""
        merged = Segment(self._layout.log, own=False)
        for segment in self.segments.values():
            merged.add([*segment.versions.values(), *segment.lost.values()])
        return merged.versions

    def read(self) -> list[Segment]:
        """Read what other processes have logged. Return their segments that have been removed since. Raises OSError."""
        listed = None
        try:
            if self._layout.is_local:
                status = os.lstat(self._directory)
                if self._listed is not None and self._listed.matches(status) and not self.foreign:
                    return []
                listed = Fingerprint.of(status)
            names = os.listdir(self._layout.log)  # noqa: PTH208  # names are wanted
        except FileNotFoundError:
            names = []
        known = self.segments
        if known.keys() >= set(names) and all(segment.own for segment in known.values()):
            self._listed = listed or self._listed
            return []
        with self._reading:
            for name in filter(_NAME.fullmatch, names):
                self._enter(Segment(self._layout.log / name, own=False))
            return [
                segment
                for segment in self.segments.values()
                if not segment.own and not self._catch_up(segment)
            ]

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
            segment.lost_unknown = segment.damaged = segment.ended = True
        segment.add([self.verified(entry.copy) for entry in segment.versions.values() if entry.untrusted])
        return True

    def _take_records(self, segment: Segment, descriptor: int) -> None:
        ended = _is_unlocked(descriptor)
        if ended:
            items = _recover(segment, descriptor)
        else:  # a running writer changes the header, and has all its versions in memory
            at = segment.size or _first_record(os.pread(descriptor, _HEAD.size, 0))
            count = min(os.fstat(descriptor).st_size, _MAX_LENGTH) - at
            items, size = _items(os.pread(descriptor, max(count, 0), at), 0)
        new = Segment(segment.path, own=False)
        new.take(items)
        if items:
            sync_if_writable(
                descriptor
            )  # no decision may be based on a record that a power failure could remove
        segment.add(self.verified(entry.copy) for entry in new.versions.values())
        segment.take([new.promises])
        if not ended:
            segment.size = at + size
        segment.ended = ended

    def verified(self, copy: VersionFile) -> Logged:
        """Verify every byte of a logged version."""
        try:
            copy.require(self._trust)
        except ArtifactError as error:
            suspicion = Suspect(f"in the log of {self._layout.root}: {error}")
            return Logged(copy, suspicion, isinstance(error, UntrustedSigner))
        return Logged(copy)

    # -- writing --

    def append(self, items: Sequence[Item]) -> bool:
        """Log promises and verified in-memory copies. Return True if they are on disk; after False that is unknown."""
        with self._mutex:
            group = self._waiting
            group.items += items
        with self._writing:
            if group.logged is None:
                with self._mutex:
                    self._waiting = _Group()
                group.logged = False
                try:
                    group.logged = self._write(group.items)
                except (
                    OSError
                ):  # the caller writes the files instead, and reports what is wrong with the disk
                    self._end()
            return group.logged

    def _write(self, items: Sequence[Item]) -> bool:
        if self._open is None:
            if self._closed or sum(segment.own for segment in self.segments.values()) > 1:
                return False  # the files are two segments behind
            self._open = self._begin()
        segment, file, same = self._open
        records, index = _packed(items, segment.size)
        size = segment.size + len(records)
        if size > _MAX_LENGTH or segment.index_end + len(index) > DATA:
            self._end()
            return False
        file.write_at(segment.index_end, index)
        file.write(records)
        if size > segment.room:
            file.write_at(size, bytes(PREALLOCATION))
            segment.room = size + PREALLOCATION
        file.sync_data()
        if identity(segment.path) != same:
            raise FileNotFoundError(f"{segment.path} was replaced")
        segment.take(items)
        file.write_at(0, _header(size))
        segment.size = size
        segment.index_end += len(index)
        if size >= SEGMENT_SIZE or segment.index_end >= _INDEX_FULL or self._closed:
            self._end()
        return True

    def _begin(self) -> tuple[Segment, AtomicWrite, tuple[int, int]]:
        """Create a segment. It is locked before it is named, so that no reader mistakes it for an ended one."""
        segment = Segment(self._layout.log / secrets.token_hex(16), own=True, size=DATA)
        self._layout.make_metadata_dirs()
        with contextlib.ExitStack() as undo:
            file = undo.enter_context(AtomicWrite(self._layout.incoming))
            undo.callback(setattr, segment, "ended", True)
            self._enter(segment)
            file.write(_header(DATA).ljust(DATA, b"\0"))
            file.sync()
            status = file.publish(segment.path)
            undo.pop_all()
        return segment, file, (status.st_dev, status.st_ino)

    def wait_for_append(self) -> None:
        """Wait for a running append, which other processes can read sooner than the threads of this one."""
        with self._writing:
            pass

    def end_segment(self) -> None:
        """End the current segment. The next record starts a new one."""
        with self._writing:
            self._end()

    def _end(self) -> None:
        open, self._open = self._open, None
        if open is not None:
            open[1].__exit__()
            open[0].ended = True

    def close(self) -> None:
        """Accept no further records. Does not wait for one that is being written, because its disk may hang."""
        self._closed = True
        if self._writing.acquire(blocking=False):
            try:
                self._end()
            finally:
                self._writing.release()

    # -- segments --

    def remove(self, segment: Segment) -> None:
        """Remove a segment whose versions are in their files; one with damage goes to quarantine. Raises OSError."""
        if segment.damaged or any(entry.suspicion for entry in segment.versions.values()):
            move_durably(segment.path, self._layout.quarantine / f"{segment.path.name}{LOG_SUFFIX}")
        else:
            with contextlib.suppress(FileNotFoundError):
                segment.path.unlink()
                sync_directory(self._layout.log)
        self.forget(segment)

    def forget(self, segment: Segment) -> None:
        with self._mutex:
            self._use({name: other for name, other in self.segments.items() if other is not segment})

    def _enter(self, segment: Segment) -> None:
        with self._mutex:
            self._use({segment.path.name: segment, **self.segments})

    def _use(self, segments: dict[str, Segment]) -> None:
        self.foreign = [segment for segment in segments.values() if not segment.own]
        self.segments = segments


def _is_unlocked(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _record(body: bytes) -> bytes:
    return _HEAD.pack(len(body), zlib.crc32(body)) + body


def _header(synced: int) -> bytes:
    return _record(synced.to_bytes(_SYNCED) + _INDEXED)


def _packed(items: Sequence[Item], start: int) -> tuple[bytes, bytes]:
    """Return the records of these items, which are written at the offset `start`, and their records for the index."""
    records, index = [], []
    pack = msgpack.Packer().pack
    for item in items:
        if isinstance(item, dict):
            records.append(_record(pack(item)))
            end = start + len(records[-1])
            index.append(_record(pack([start, end, item])))
        else:
            records.append(_record(pack([(item.name, item.info.encode(), item.read(0, item.size))])))
            end = start + len(records[-1])
            index.append(_record(pack([start, end, item.name, item.info.sequence])))
        start = end
    return b"".join(records), b"".join(index)


def _first_record(data: bytes) -> int:
    """Return the offset of the versions, from the size of the header, which unlike its content never changes."""
    return _HEAD.size + _SYNCED if data[:4] == _SYNCED.to_bytes(4) else DATA


def _read_all(descriptor: int) -> tuple[bytes, bool]:
    """Return the bytes of a segment, with zeros for unreadable blocks, and whether all were readable."""
    size = min(os.fstat(descriptor).st_size, _MAX_LENGTH)
    data = _read(descriptor, size, 0)
    if data is not None:
        return data, True
    blocks = [_read(descriptor, _BLOCK, at) for at in range(0, size, _BLOCK)]
    return b"".join(block or bytes(_BLOCK) for block in blocks), None not in blocks


def _read(descriptor: int, count: int, at: int) -> bytes | None:
    """Return None if the disk cannot read these bytes."""
    try:
        return os.pread(descriptor, count, at)
    except OSError as error:
        if errno.errorcode.get(error.errno or 0) not in UNREADABLE:
            raise
        return None


def _recover(segment: Segment, descriptor: int) -> list[Item]:
    """Return the unread items in a segment that has ended, and record its damage in `segment`."""
    data, readable = _read_all(descriptor)
    header = _body(data, 0)
    # An unreadable block may have held the last versions, which the header may not know of after a power failure.
    synced = int.from_bytes(header[:_SYNCED]) if header and readable else None
    items, at = _items(data, segment.size or _first_record(data))
    if synced is None or at < synced:
        index = _index(data)
        end = max((end for end, _ in index.values()), default=None) if synced is None else synced
        while at in index and at < (end or 0):
            after, content = index[at]
            if isinstance(content, dict):
                items.append(content)
            else:
                segment.lose(*content)
            more, at = _items(data, after)
            items += more
        segment.damaged = True
        segment.lost_unknown = at != end if synced is None else at < synced
    return items


def _index(data: bytes) -> dict[int, tuple[int, tuple[str, int] | Promises]]:
    """Return the end of each record by its start, with its name and sequence or its promises. Stops at damage."""
    index: dict[int, tuple[int, tuple[str, int] | Promises]] = {}
    at = INDEX
    while at < DATA and (body := _body(data, at)):
        try:
            match msgpack.unpackb(body):
                case [int(start), int(end), name, int(sequence)] if start < end:
                    index[start] = end, (check_version_name(name), sequence)
                case [int(start), int(end), dict(promises)] if start < end:
                    index[start] = end, _promises(promises)
                case _:
                    break
        except (ValueError, TypeError, LailaError, msgpack.UnpackException):
            break
        at += _HEAD.size + len(body)
    return index


def _body(data: bytes, at: int) -> bytes | None:
    """Return the body of the record at this offset, or None if there is no valid one."""
    if at + _HEAD.size > len(data):
        return None
    size, checksum = _HEAD.unpack_from(data, at)
    body = data[at + _HEAD.size : at + _HEAD.size + size]
    return body if len(body) == size and zlib.crc32(body) == checksum else None


def _items(data: bytes, at: int) -> tuple[list[Item], int]:
    """Return the unverified items from this offset on, and the offset of the first invalid record."""
    items: list[Item] = []
    while body := _body(data, at):
        try:
            content = msgpack.unpackb(body)
            items += [_promises(content)] if isinstance(content, dict) else [_copy(*row) for row in content]
        except (ValueError, TypeError, LailaError, msgpack.UnpackException):
            break
        at += _HEAD.size + len(body)
    return items, at


def _copy(name: str, fields: object, data: bytes) -> VersionFile:
    return VersionFile(check_version_name(name), VERSION.decode(fields), data)


def _promises(fields: dict[str, list[int]]) -> Promises:
    return {check_version_name(name): Promise._make(map(operator.index, row)) for name, row in fields.items()}
