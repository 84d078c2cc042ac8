"""The bytes of an artifact: in memory, or in a large file that is mapped.

Files up to `READ_UP_TO` are read, because truncating a mapped file kills the process that reads it (SIGBUS). Larger
ones are mapped privately. While a map is processed, its pages are released every few milliseconds (`trimming`), so a
file of any size is checked in little memory. A mapped block that the disk cannot read would kill the process, too. So
each part of a map is first read once with a system call, which raises an error instead.

A block's signature covers 108 bytes that are not directly before the data in the file. `message` writes them there for
a moment, in this process's private copy of the page, so that a large block is verified in place.
"""

from __future__ import annotations

import mmap
import os
import stat
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from laila.errors import ArtifactCorrupt, NotAnArtifact
from laila.system import buffers
from laila.system.activity import checkpoint
from laila.system.files.durable_files import reported
from laila.system.files.mounts import mount_of
from laila.system.files.paths import local_path
from laila.system.macos import IS_MACOS

READ_UP_TO = 128 << 20
JOINED_UP_TO = 64 << 10
"""Messages up to this size are joined in a copy instead of in place."""
TRIM_EVERY = 0.005
_PAGE = mmap.PAGESIZE
_TRIM_FROM = 16 << 20
_scratch = memoryview(bytearray(1 << 20))
"""A target for reads whose data is not used, so all threads share it."""


class InputBuffer:
    """The bytes of one artifact, in any buffer. `message` changes a writable buffer for a moment and restores it."""

    _descriptor = -1  # `__del__` also runs if the object was never initialized

    def __init__(
        self, memory: bytes | bytearray | memoryview | mmap.mmap, path: str = "", descriptor: int = -1
    ) -> None:
        """`descriptor` belongs to the mapped file, and is closed with this object."""
        self._map = memory if isinstance(memory, mmap.mmap) else None
        self._view = memoryview(memory).cast("B") if not isinstance(memory, mmap.mmap) else memoryview(memory)
        self._patched: set[tuple[int, int, int]] = set()
        self._guard = threading.Lock()
        self.path = path
        self.size = len(self._view)
        self._descriptor = descriptor

    @classmethod
    def open(cls, path: str | os.PathLike[str], *, read_up_to: int = READ_UP_TO) -> InputBuffer:
        """Read the file, or map it if it is larger than `read_up_to` bytes.

        Raises OSError, and NotAnArtifact if it is not a regular file.
        """
        local_path(path, "the file to read")
        name = os.fspath(path)
        descriptor = os.open(name, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            size = regular_file_size(descriptor, name)
            if size > read_up_to:
                if not mount_of(descriptor).one_kernel:
                    return cls(_mapped_copy(descriptor, size, name), name)
                source = cls(private_map(descriptor, size), name)
                source._descriptor, descriptor = descriptor, -1
                return source
            memory = buffers.read(descriptor, size)
            if len(memory) < size:
                raise _truncated_error(name)
            return cls(memory, name)
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    def __del__(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)

    def _check_readable(self, at: int, size: int) -> None:
        """Read these bytes of a map, each time: the disk may have failed since the last time. Raises StorageError."""
        if self._descriptor < 0:
            return
        with reported(f"read {self.path}"):
            for begin in range(at, at + size, len(_scratch)):
                checkpoint()
                if not os.preadv(self._descriptor, [_scratch[: at + size - begin]], begin):
                    raise _truncated_error(self.path)

    @property
    def mapped(self) -> bool:
        return self._map is not None

    def make_readonly(self) -> None:
        """Have `message` copy from now on, instead of changing the buffer."""
        self._view = self._view.toreadonly()

    def view(self, at: int, size: int) -> memoryview:
        """A read-only view of these bytes, without a copy."""
        self._check_readable(at, size)
        return self._view[at : at + size].toreadonly()

    def read(self, at: int, size: int) -> bytes:
        self._check_readable(at, size)
        return bytes(self._view[at : at + size])

    @contextmanager
    def message(self, prefix: bytes, at: int, size: int) -> Iterator[bytes | memoryview]:
        """Provide `prefix` followed by the `size` bytes at offset `at` as one contiguous buffer."""
        begin = at - len(prefix)
        self._check_readable(begin, len(prefix) + size)
        if size <= JOINED_UP_TO or self._view.readonly:
            yield prefix + self._view[at : at + size]
            return
        patch = (begin // _PAGE * _PAGE, -(-at // _PAGE) * _PAGE, begin)
        before = bytes(self._view[begin:at])
        with self._guard:  # `_trim` in between would drop the changed page
            self._patched.add(patch)
            self._view[begin:at] = prefix
        try:
            yield self._view[begin : at + size]
        finally:
            with self._guard:
                self._view[begin:at] = before
                self._patched.discard(patch)

    @contextmanager
    def trimming(self) -> Iterator[None]:
        """Release the pages read from a large map every 5 ms, until the context exits."""
        if self._map is None or self.size < _TRIM_FROM or not hasattr(mmap, "MADV_DONTNEED"):
            yield
            return
        stop = threading.Event()

        def work() -> None:
            while not stop.wait(TRIM_EVERY):
                self._trim()

        thread = threading.Thread(target=work, name="laila-artifact-trim", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def _trim(self) -> None:
        """Release all pages except those that `message` changed, which exist only in memory."""
        assert self._map is not None
        with self._guard:
            at = 0
            for begin, end, _ in sorted(self._patched):
                if begin > at:
                    self._map.madvise(mmap.MADV_DONTNEED, at, begin - at)
                at = max(at, end)
            if at < len(self._map):
                self._map.madvise(mmap.MADV_DONTNEED, at, len(self._map) - at)


def _mapped_copy(descriptor: int, size: int, name: str) -> mmap.mmap:
    """Map a private copy of the file. With a network volume, an outage would kill a process that mapped it."""
    with tempfile.TemporaryFile() as copy:
        done = 0
        while done < size:
            checkpoint()
            if IS_MACOS:  # its sendfile writes only to sockets
                count = os.write(copy.fileno(), os.pread(descriptor, min(size - done, 4 << 20), done))
            else:
                count = os.sendfile(copy.fileno(), descriptor, done, min(size - done, 64 << 20))
            if not count:
                raise _truncated_error(name)
            done += count
        return private_map(copy.fileno(), size)


def private_map(descriptor: int, size: int) -> mmap.mmap:
    """A writable private map. Only pages that are written to take memory, so none is reserved."""
    flags = mmap.MAP_PRIVATE | getattr(mmap, "MAP_NORESERVE", 0x4000 if sys.platform == "linux" else 0)
    return mmap.mmap(descriptor, size, flags=flags, prot=mmap.PROT_READ | mmap.PROT_WRITE)


def regular_file_size(descriptor: int, name: str, max_size: int = sys.maxsize) -> int:
    """The size of an open file. Raises NotAnArtifact unless it is regular, and ArtifactCorrupt if it is too large."""
    status = os.fstat(descriptor)
    if not stat.S_ISREG(status.st_mode):
        raise NotAnArtifact(f"{name} is not a regular file; pass the path of a .maif file", path=name)
    if status.st_size > max_size:
        raise ArtifactCorrupt(
            f"{name} has {status.st_size} bytes; the limit is {max_size}: check where it came from", path=name
        )
    return status.st_size


def _truncated_error(name: str) -> ArtifactCorrupt:
    return ArtifactCorrupt(f"{name} was truncated while being read; load it again", path=name)
