"""Maps of files that hold no descriptor, so that a program can keep thousands of them."""

from __future__ import annotations

import errno
import functools
import mmap
import os
import sys
from typing import Any

from laila.system.libc import last_error

_MAP_NORESERVE = 0x4000 if sys.platform == "linux" else 0
_MADV_POPULATE_READ = 22
_PAGES_PER_WRITE = 512
"""Every pipe has space for this many bytes, and `writev` takes that many buffers."""


def map_file(descriptor: int, size: int, *, shared: bool = False) -> mmap.mmap:
    """Return a writable map of the first `size` bytes of an open file. Raises OSError.

    Changes reach the file only if the map is `shared`. Otherwise only the changed pages take memory.
    """
    flags = mmap.MAP_SHARED if shared else mmap.MAP_PRIVATE | _MAP_NORESERVE
    try:
        return mmap.mmap(descriptor, size, flags, trackfd=False)
    except ValueError as error:  # it was truncated
        raise OSError(errno.EIO, f"the file has fewer than {size} bytes") from error


def page_in(area: mmap.mmap, at: int, size: int) -> bool:
    """Have the kernel read these bytes of a map, and return whether it could. Raises OSError.

    It cannot if the disk fails or the file was truncated. A process that touched such bytes would get SIGBUS.
    """
    begin = at - at % mmap.PAGESIZE
    try:
        if not can_populate():
            return _copy_from_each_page(area, begin, at + size)
        if _libc().madvise(_address_of(area) + begin, at + size - begin, _MADV_POPULATE_READ):
            raise last_error()
    except OSError as error:
        if error.errno != errno.EFAULT:
            raise
        return False
    return True


@functools.cache
def can_populate() -> bool:
    """Whether the kernel has MADV_POPULATE_READ, which came with Linux 5.14."""
    if sys.platform != "linux":
        return False
    with mmap.mmap(-1, mmap.PAGESIZE) as area:
        return not _libc().madvise(_address_of(area), mmap.PAGESIZE, _MADV_POPULATE_READ)


def _copy_from_each_page(area: mmap.mmap, begin: int, end: int) -> bool:
    """Write one byte of each page to a pipe. At a page that cannot be read, that ends early or raises EFAULT."""
    view = memoryview(area)
    pages = range(begin, end, mmap.PAGESIZE)
    reader, writer = os.pipe()
    try:
        for first in range(0, len(pages), _PAGES_PER_WRITE):
            samples = [view[at : at + 1] for at in pages[first : first + _PAGES_PER_WRITE]]
            if os.writev(writer, samples) < len(samples):
                return False
            os.read(reader, len(samples))
        return True
    finally:
        os.close(reader)
        os.close(writer)


def _address_of(area: mmap.mmap) -> int:
    import ctypes

    return ctypes.addressof(ctypes.c_char.from_buffer(area))


@functools.cache
def _libc() -> Any:
    import ctypes  # only large files need it

    library = ctypes.CDLL(None, use_errno=True)
    library.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    return library
