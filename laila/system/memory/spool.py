"""The files in which a node keeps large values while they pass through it.

A value that arrives is written to a temporary file without a name, so nothing is left of it even after kill -9. A value
that is stored on this machine is read from its own file, which stays open in case the value is replaced meanwhile.

A replica takes such a file as its own, so that the value is written only once. For that, the file has gaps from the
start, where the stored form has a header and padding.

Files are read and written rather than mapped: a disk error is then an exception instead of SIGBUS, and no thread waits
for the disk unless it means to. A value is read several times, such as for its digest and to send it. So the digest of
each block is kept in memory, and a disk that returns other bytes the next time causes an error.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import os
import queue
import shutil
import sys
import tempfile
import threading
import time
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import IO, ClassVar

from blake3 import blake3

from laila.codec import Buffer
from laila.errors import StorageError
from laila.system.files.durable_files import (
    closing,
    fdatasync,
    open_directory,
    reported,
    start_writing,
    write_all,
)
from laila.system.files.extents import BLOCK, THRESHOLD, Extent
from laila.system.files.reserve import kept_free
from laila.system.memory import buffers
from laila.system.open_files import leaves_spare_descriptors
from laila.system.runtime.activity import Activity, checkpoint, contribute_to

COLLECT_INTERVAL = 30.0
"""Seconds without a job after which open files cause a garbage collection."""
_SMALL_RECORD = 64 << 10
"""A record of up to this size is not worth an open file."""
_MAX_UNSYNCED = 32 * BLOCK
_SYNC_SECONDS = 0.2
"""How long a sync of a lasting file should take. The log and the probe of a replica wait behind it."""
_MANY = 16
"""Space is short if it does not suffice for this many values like the next one."""
_FILE_COST = 1500
_BLOCK_COST = 150
"""Bytes of memory for an open file, and for the digest of each of its blocks."""
_last_read = threading.local()
"""The digest and the content of the block that each thread has read last. Many small buffers may share one."""


class Spool:
    """Temporary files in one directory, and a thread that waits for its disk on behalf of the links.

    Attributes:
        max_in_memory: The largest value that is kept in memory after all if it gets no file, as on a full disk.
        threshold: The bytes of one call's values beyond which they stay on disk.
        is_lasting: Whether its pool may keep the temporary files; see `link_file`.
        descriptors: The descriptors of its open files.
        transfers: Advances with every call that uses its files. The calls that wait behind those do not time out.
        hangs: Tells without blocking whether its disk is known not to respond. Values then pass through memory.
        on_sync: Called whenever the disk has confirmed a part of a lasting file, and so does not hang.
    """

    _lock: ClassVar = threading.Lock()
    _temporary: ClassVar[weakref.WeakKeyDictionary[BlockFile, int]] = weakref.WeakKeyDictionary()
    """The temporary files of all spools, each with the device that it is on."""

    def __init__(self, directory: Path, max_in_memory: int, *, is_lasting: bool = False) -> None:
        self.is_lasting = is_lasting
        self.directory = directory
        self.max_in_memory = max_in_memory
        self.threshold = min(THRESHOLD, max_in_memory)
        self.descriptors: set[int] = set()
        self.transfers = Activity()
        self.hangs: Callable[[], bool] = lambda: False
        self.on_sync: Callable[[], None] = lambda: None
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        threading.Thread(
            target=_run_jobs, args=(self._jobs, self.descriptors), name="laila-spool", daemon=True
        ).start()
        weakref.finalize(self, self._jobs.put, None).atexit = False

    def submit(self, job: Callable[[], object]) -> None:
        """Run a job in the spool's thread, after the earlier ones. This is safe under any lock and in a finalizer."""
        self._jobs.put(job)

    def create(self, size: int, *, fits_memory: bool = False) -> BlockFile:
        """Return an empty temporary file for this many bytes. Raises StorageError.

        The disk must have space for every temporary file and for a second copy of it, which its pool is going to write.
        On a replica that is short of space, a value that `fits_memory` gets no file: while it waits for its
        reservation, it would take the space of the writes before it.
        """
        copies = _MANY if fits_memory and self.is_lasting else 2
        with reported(f"keep a large value in {self.directory}"):
            with self._open_nameless() as opened:
                file = self.adopt(opened.fileno(), size)
                device = os.fstat(opened.fileno()).st_dev
            free_bytes = self.free_bytes()
        with self._lock:
            others = [other for other, its_device in self._temporary.items() if its_device == device]
            free_bytes -= sum(2 * other.size - other.written for other in others if not other.closed)
            if copies * size <= free_bytes:
                self._temporary[file] = device
                return file
        file.close()
        raise self.no_space(size, free_bytes)

    def copy(self, pieces: Iterable[Buffer], size: int) -> BlockFile:
        """Return a temporary file with these `size` bytes. Raises StorageError."""
        file = self.create(size)
        try:
            for block in buffers.chunks(pieces, BLOCK):
                checkpoint()
                file.append(memoryview(block))
        except BaseException:
            file.close()
            raise
        return file

    def adopt(self, descriptor: int, size: int) -> BlockFile:
        """Return a file that does not change, with a descriptor of its own. Raises OSError."""
        if not leaves_spare_descriptors(descriptor):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return BlockFile(self, os.dup(descriptor), size)

    def placement(self, records: int) -> Placement:
        """Begin a read of this many records."""
        return Placement(self, records)

    def free_bytes(self) -> int:
        """Return the free bytes beyond those that a replica on this disk needs for removals. Raises OSError."""
        usage = shutil.disk_usage(self.directory)
        return usage.free - kept_free(usage.total)

    def no_response(self) -> StorageError:
        return StorageError(
            f"the disk of {self.directory} does not respond, and large values pass through it; check it, and use "
            "another node meanwhile",
            reason="hung",
            executed="no",
        )

    def _open_nameless(self) -> IO[bytes]:
        if self.is_lasting and hasattr(os, "O_TMPFILE"):
            # `tempfile` adds O_EXCL, with which the file could never get a name.
            with contextlib.suppress(OSError):
                descriptor = os.open(self.directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o666)
                return os.fdopen(descriptor, "r+b", buffering=0)
        return tempfile.TemporaryFile(dir=self.directory, prefix=".spool-", buffering=0)

    def no_space(self, size: int, free_bytes: int) -> StorageError:
        return StorageError(
            f"the disk of {self.directory} has {max(0, free_bytes):,} free bytes, and a value of {size:,} bytes needs "
            "twice its size while it is transferred; enlarge the disk, free some space, or send fewer values at once",
            reason="ENOSPC",
            executed="no",
        )


class Placement:
    """Decides for each record of one read whether it stays in a file."""

    __slots__ = ("_space", "spool")

    def __init__(self, spool: Spool, records: int) -> None:
        self.spool = spool
        # A call on several entries may take several reads, and needs space for their heads too.
        self._space = spool.threshold if records == 1 else spool.threshold // 4

    def count_in_memory(self, sizes: Iterable[int]) -> int:
        """Return how many of the next records, which have these sizes, will be in memory before the first file."""
        return bisect_right(list(accumulate(sizes)), self._space)

    def in_file(self, size: int, open_file: Callable[[], Extent]) -> Extent | None:
        """Return what `open_file` does, or None if a record of this size belongs in memory. Raises OSError."""
        if size <= max(self._space, _SMALL_RECORD):
            self._space -= size
            return None
        buffers.announce_long_read()
        buffers.count(_FILE_COST + size // BLOCK * _BLOCK_COST)
        try:
            if self.spool.hangs():
                raise self.spool.no_response()
            return open_file()
        except OSError:
            if size > self.spool.max_in_memory:
                raise
            return None


class BlockFile:
    """An open file whose blocks are verified whenever they are read again. Its methods raise StorageError.

    The spool's thread closes it, because freeing a large file takes long. That also happens once nothing refers to it.
    """

    def __init__(self, spool: Spool, descriptor: int, size: int) -> None:
        self.spool = spool
        self.size = size
        self.written = 0
        self._descriptor = descriptor
        self._digests: dict[int, bytes] = {}
        self._last_block: memoryview | None = None
        self._starts = [0]
        self._positions: Sequence[int] = [0]
        """Where each part begins in the content, and where in the file."""
        self._is_linked = False
        self._unsynced = 0
        self._sync_step = 2 * BLOCK
        self._in_use = threading.Lock()
        spool.descriptors.add(descriptor)
        self.close = weakref.finalize(self, spool.submit, partial(_close, spool, descriptor, self._in_use))
        self.close.atexit = False

    @property
    def closed(self) -> bool:
        return not self.close.alive

    @property
    def content(self) -> Extent:
        return Extent(self, 0, self.size)

    def lay_out(self, sizes: Sequence[int], positions: Sequence[int]) -> None:
        """Keep the parts of the content, which have these sizes, at these positions. Call it before the first write."""
        self._starts = list(accumulate(sizes[:-1], initial=0))
        self._positions = positions

    def link(self, path: Path, pieces: Sequence[Buffer | Extent]) -> bool:
        """Make the file consist of these pieces, and give it a name. Raises OSError.

        Return False unless its whole content is among them, and already in place. The others then fill its gaps.
        """
        gaps = []
        offset = 0
        position = 0
        for piece in pieces:
            if not isinstance(piece, Extent):
                gaps.append((position, piece))
            elif piece == Extent(self, offset, len(piece)) and self._is_at(piece, position):
                offset += len(piece)
            else:
                return False
            position += len(piece)
        with self._in_use:
            self._require_open()
            if offset != self.size or self._is_linked:  # a stored value must not change
                return False
            try:
                with closing(open_directory(path.parent)) as directory:
                    os.link(f"/proc/self/fd/{self._descriptor}", path.name, dst_dir_fd=directory)
            except OSError:  # it is on another disk, or the system cannot name it
                return False
            self._is_linked = True
            for position, piece in gaps:
                self._write_at(position, piece)
            if self._last_block is not None:
                self._write(self.written, self._last_block)
        return True

    def end_with(self, block: memoryview) -> None:
        """Add the last block without waiting for the disk. It stays in memory."""
        self._last_block = block

    def append(self, block: memoryview) -> None:
        """Write the next block."""
        self._digests[self.written // BLOCK] = blake3(block).digest()
        with self._in_use, reported(f"keep a large value in {self.spool.directory}"):
            self._require_open()
            if (free_bytes := self.spool.free_bytes()) < len(block):  # others have filled the disk since
                raise self.spool.no_space(self.size, free_bytes + self.written)
            self._write(self.written, block)
            if self.spool.is_lasting:
                self._write_back(len(block))
        self.written += len(block)
        contribute_to(self.spool.transfers)

    def block(self, index: int) -> memoryview:
        offset = index * BLOCK
        if self._last_block is not None and offset == self.written:
            return self._last_block
        if self._digests.get(index) == getattr(_last_read, "digest", b""):
            return memoryview(_last_read.data)
        size = min(BLOCK, self.size - offset)
        with reported(f"read a large value in {self.spool.directory}"):
            with self._in_use:
                self._require_open()
                data = b"".join(
                    os.pread(self._descriptor, length, at) for at, length in self._ranges(offset, size)
                )
            digest = blake3(data).digest()
            if len(data) != size or self._digests.setdefault(index, digest) != digest:
                raise OSError(errno.EIO, "its file has changed on the disk")
        contribute_to(self.spool.transfers)
        _last_read.digest = digest
        _last_read.data = data
        return memoryview(data)

    def _write_back(self, size: int) -> None:
        """Pass the last bytes on to the disk, and wait for it as often as keeps its queue short."""
        self._unsynced += size
        if self._unsynced < self._sync_step:
            start_writing(self._descriptor, self.written)
            return
        began = time.monotonic()
        fdatasync(self._descriptor)
        seconds = max(time.monotonic() - began, _SYNC_SECONDS / 4)  # so the step grows fourfold at most
        self._sync_step = min(int(self._unsynced * _SYNC_SECONDS / seconds), _MAX_UNSYNCED)
        self._unsynced = 0
        self.spool.on_sync()

    def _ranges(self, offset: int, size: int) -> Iterator[tuple[int, int]]:
        """Yield the position and the length of each range of the file that has some of this content."""
        end = offset + size
        while offset < end:
            following = bisect_right(self._starts, offset)
            stop = min([end, *self._starts[following : following + 1]])
            yield self._positions[following - 1] + offset - self._starts[following - 1], stop - offset
            offset = stop

    def _is_at(self, piece: Extent, position: int) -> bool:
        return list(self._ranges(piece.offset, len(piece))) == [(position, len(piece))]

    def _write(self, offset: int, data: memoryview) -> None:
        for position, length in self._ranges(offset, len(data)):
            self._write_at(position, data[:length])
            data = data[length:]

    def _write_at(self, position: int, data: Buffer) -> None:
        os.lseek(self._descriptor, position, os.SEEK_SET)
        write_all(self._descriptor, data)

    def _require_open(self) -> None:
        if self.closed:  # the descriptor may belong to another file by now
            raise OSError(errno.EBADF, "its transfer has ended")


def link_file(path: Path, pieces: Sequence[Buffer | Extent]) -> bool:
    """Create a file of these pieces from the temporary one that has them, if that needs no copy. Raises OSError."""
    file = next((piece.file for piece in pieces if isinstance(piece, Extent)), None)
    return isinstance(file, BlockFile) and file.link(path, pieces)


def _close(spool: Spool, descriptor: int, in_use: threading.Lock) -> None:
    spool.descriptors.remove(descriptor)
    with in_use, contextlib.suppress(OSError):
        os.close(descriptor)


def _run_jobs(jobs: queue.SimpleQueue[Callable[[], object] | None], descriptors: set[int]) -> None:
    while True:
        try:
            job = jobs.get(timeout=COLLECT_INTERVAL)
        except queue.Empty:
            if descriptors:  # a traceback may keep a file in a cycle, which an idle node would never collect
                gc.collect()
            continue
        if job is None:
            return
        try:
            job()
        except Exception as error:  # other transfers still need this thread
            sys.excepthook(type(error), error, error.__traceback__)
        del job  # it may refer to a file, which would stay open until the next job
