"""The bytes of an artifact: in memory, or in a large file that is mapped.

Files up to `READ_UP_TO` are read, because truncating a mapped file kills the process that reads it (SIGBUS). Larger
ones are mapped privately. While a map is processed, its pages are released every few milliseconds (`trimming`), so a
file of any size is checked in little memory. A mapped block that the disk cannot read would kill the process, too. So
each part of a map is first paged in with a system call, which raises an error instead. A map holds no descriptor.

A block's signature covers 108 bytes that are not directly before the data in the file. `message` writes them there for
a moment, in this process's private copy of the page, so that a large block is verified in place.
"""

from __future__ import annotations

import errno
import mmap
import os
import stat
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from laila.errors import ArtifactCorrupt, NotAnArtifact
from laila.system.files.durable_files import reported
from laila.system.files.maps import map_file, page_in
from laila.system.files.mounts import mount_of
from laila.system.files.paths import file_path
from laila.system.macos import IS_MACOS
from laila.system.memory import buffers
from laila.system.runtime.activity import checkpoint
from laila.system.runtime.interrupts import ignoring

READ_UP_TO = 128 << 20
JOINED_UP_TO = 64 << 10
"""Messages up to this size are joined in a copy instead of in place."""
TRIM_EVERY = 0.005
_PAGE = mmap.PAGESIZE
_TRIM_FROM = 16 << 20
_PAGED_IN_AT_ONCE = 2 << 20


class InputBuffer:
    """The bytes of one artifact, in any buffer. `message` changes a writable buffer for a moment and restores it."""

    def __init__(
        self, memory: bytes | bytearray | memoryview | mmap.mmap, path: str = "", *, is_file: bool = False
    ) -> None:
        """With `is_file`, `memory` is a map of the file at `path`, which may become unreadable."""
        self._map = memory if isinstance(memory, mmap.mmap) else None
        self._view = memoryview(memory).cast("B") if not isinstance(memory, mmap.mmap) else memoryview(memory)
        self._patched: set[tuple[int, int, int]] = set()
        self._guard = threading.Lock()
        self.path = path
        self.size = len(self._view)
        self._is_file = is_file
        self._paged_in = 0
        """The bytes that were paged in since the pages were last released."""

    @classmethod
    def open(cls, path: str | os.PathLike[str], *, read_up_to: int = READ_UP_TO) -> InputBuffer:
        """Read the file, or map it if it is larger than `read_up_to` bytes.

        Raises OSError, and NotAnArtifact if it is not a regular file.
        """
        file_path(path, "the file to read")
        name = os.fspath(path)
        descriptor = os.open(name, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            size = regular_file_size(descriptor, name)
            if size > read_up_to:
                if not mount_of(descriptor).one_kernel:
                    return cls(_mapped_copy(descriptor, size, name), name)
                return cls(map_file(descriptor, size), name, is_file=True)
            memory = buffers.read(descriptor, size)
            if len(memory) < size:
                raise _truncated_error(name)
            return cls(memory, name)
        finally:
            os.close(descriptor)

    def _check_readable(self, at: int, size: int) -> None:
        """Page these bytes of a file in, each time: the disk may have failed since. Raises StorageError."""
        if self._map is None or not self._is_file:
            return
        end = min(at + size, self.size)
        with reported(f"read {self.path}"):
            for begin in range(at, end, _PAGED_IN_AT_ONCE):
                checkpoint()
                count = min(end - begin, _PAGED_IN_AT_ONCE)
                if not page_in(self._map, begin, count):
                    raise self._read_error()
                self._paged_in += max(count, _PAGE)
                if self._paged_in >= _PAGED_IN_AT_ONCE and self._can_trim:
                    self._trim()

    def _read_error(self) -> Exception:
        with ignoring(OSError):  # the file may have been removed
            if os.stat(self.path).st_size < self.size:  # noqa: PTH116  # `path` is a string
                return _truncated_error(self.path)
        return OSError(errno.EIO, os.strerror(errno.EIO))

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
            yield buffers.joined((prefix, self._view[at : at + size]))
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
        if not self._can_trim:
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

    @property
    def _can_trim(self) -> bool:
        return self._map is not None and self.size >= _TRIM_FROM and hasattr(mmap, "MADV_DONTNEED")

    def _trim(self) -> None:
        """Release all pages except those that `message` changed, which exist only in memory."""
        assert self._map is not None
        with self._guard:
            self._paged_in = 0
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
        return map_file(copy.fileno(), size)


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
