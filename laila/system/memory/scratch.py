"""Temporary files that stand in for memory, so that a command can handle a value of any size.

A signature covers a block in one piece, and a record is parsed as one buffer. So a large value is not streamed, but
kept in the shared map of a file without a name. The kernel can write such pages back and free them, and nothing is left
of the file even after kill -9.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path

from laila.codec import Buffer
from laila.errors import StorageError
from laila.system.files.durable_files import reported, write_all
from laila.system.files.extents import THRESHOLD
from laila.system.files.maps import map_file
from laila.system.files.mounts import mount_of
from laila.system.files.reserve import allocate_blocks, kept_free
from laila.system.memory import buffers

_RELEASE_EVERY = 0.01
"""Seconds between two releases of the pages that the process has touched."""


def temporary_map(size: int) -> mmap.mmap:
    """Return the shared map of a new file in TMPDIR. Raises StorageError."""
    with _temporary_file() as descriptor:
        _require_space(size)
        allocate_blocks(descriptor, 0, size)  # writing to a hole of a map on a full disk raises SIGBUS
        return map_file(descriptor, size, shared=True)


@contextlib.contextmanager
def _temporary_file() -> Iterator[int]:
    with (
        reported(f"write a temporary file in {tempfile.gettempdir()} (TMPDIR)"),
        tempfile.TemporaryFile(prefix="laila-") as file,
    ):
        yield file.fileno()


def _require_space(size: int) -> None:
    """Leave free what a replica on the same disk needs for removals. Raises OSError."""
    usage = shutil.disk_usage(tempfile.gettempdir())
    if size > usage.free - kept_free(usage.total):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class Scratch:
    """While this context lasts, the whole process keeps its large buffers in temporary files. Only commands use it.

    Attributes:
        directory: Where the files are, or None if no disk can be written.
        max_in_memory: The largest buffer that is kept in memory after all if it gets no file.
    """

    def __init__(self, max_in_memory: int) -> None:
        self.directory = _directory_on_disk()
        self.max_in_memory = max(max_in_memory, THRESHOLD)
        self._maps: list[weakref.ref[mmap.mmap]] = []
        self._mutex = threading.Lock()
        self._releaser: threading.Thread | None = None
        self._ended = threading.Event()

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        before = tempfile.tempdir
        if self.directory is not None:
            tempfile.tempdir = self.directory
        try:
            with buffers.spilling_to(self._allocate):
                yield
        finally:
            tempfile.tempdir = before
            self._ended.set()

    def collect(self, pieces: Iterable[Buffer]) -> memoryview:
        """Join pieces whose total size is not known in advance in a writable buffer. Raises StorageError."""
        limit = self.max_in_memory if self.directory is None else THRESHOLD
        rest = iter(pieces)
        beginning = bytearray()
        while len(beginning) <= limit:
            if (piece := next(rest, None)) is None:
                return memoryview(beginning)
            beginning += piece
        if self.directory is None:
            raise self._no_disk()
        with _temporary_file() as descriptor:
            for piece in chain([beginning], rest):
                _require_space(len(piece))
                write_all(descriptor, piece)
            return self._watched(map_file(descriptor, os.fstat(descriptor).st_size, shared=True))

    def _allocate(self, size: int) -> memoryview | None:
        try:
            if self.directory is None:
                raise self._no_disk()
            return self._watched(temporary_map(size))
        except StorageError:
            if size > self.max_in_memory:
                raise
            return None

    def _no_disk(self) -> StorageError:
        return StorageError(
            f"a value of more than {self.max_in_memory:,} bytes needs a temporary file, and {tempfile.gettempdir()} is "
            "in memory or read-only; set TMPDIR to a directory on a disk, or allow this command more memory",
            reason="ENOMEM",
            executed="no",
        )

    def _watched(self, area: mmap.mmap) -> memoryview:
        with self._mutex:
            self._maps = [*(one for one in self._maps if one() is not None), weakref.ref(area)]
            if self._releaser is None:
                self._releaser = threading.Thread(
                    target=self._release_pages, name="laila-scratch", daemon=True
                )
                self._releaser.start()
        return memoryview(area)

    def _release_pages(self) -> None:
        """Unmapped pages keep their content. The kernel frees them first, and they do not count as resident."""
        while not self._ended.wait(_RELEASE_EVERY):
            for reference in self._maps:
                _release(reference())


def _release(area: mmap.mmap | None) -> None:
    if area is not None:
        with contextlib.suppress(OSError):  # it is only a hint
            area.madvise(mmap.MADV_DONTNEED)


def _directory_on_disk() -> str | None:
    """Return TMPDIR, or else the first usual place, unless it is in memory, as /tmp often is in a container."""
    if chosen := os.environ.get("TMPDIR"):
        candidates = [chosen]
    else:
        candidates = [os.environ.get("LAILA_STATE_DIR", ""), "/tmp", "/var/tmp"]  # noqa: S108  # files have no names
    remote = None
    for directory in candidates:
        if os.access(directory, os.W_OK) and Path(directory).is_dir():
            try:
                mount = mount_of(directory)
            except StorageError:  # there is no /proc
                return directory
            if not mount.one_kernel:  # an outage of its server would kill the command
                remote = remote or directory
            elif not mount.is_in_memory:
                return directory
    return remote
