"""Memory for large values. It is allocated and filled once, and copied only where two owners would share it.

Large buffers are anonymous maps, because the kernel can use huge pages for them: several times fewer page faults than
with a bytearray of the same size. Their memory goes back to the system as soon as they are freed. In a command,
the largest ones are maps of temporary files instead (scratch.py).
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from itertools import accumulate

from laila.codec import Buffer, Encoded, nbytes_of
from laila.system.files.extents import BLOCK, THRESHOLD, Extent, view_of

MAP_FROM = 1024 * 1024
NAME_OVERHEAD = 32
"""Bytes that count for each name of a listing, beside its length."""
_LISTING_STEP = 1 << 16
_PIECE = 4 << 20
_MAX_READ = 1 << 30  # macOS refuses a read or a write of 2 GiB or more
_HUGE_PAGE = 2 << 20
_HUGE_PAGES = getattr(mmap, "MADV_HUGEPAGE", None)
_counts: ContextVar[Callable[[int | None], None] | None] = ContextVar("laila_counts", default=None)
"""The argument of the `counted` block around the caller."""
_ALIGNMENT = 64
_spill: Callable[[int], memoryview | None] | None = None


@contextlib.contextmanager
def spilling_to(spill: Callable[[int], memoryview | None]) -> Iterator[None]:
    """In all threads, get buffers above `THRESHOLD` from this function. It may return None for ordinary memory."""
    global _spill
    before, _spill = _spill, spill
    try:
        yield
    finally:
        _spill = before


def spills(size: int) -> bool:
    """Whether a buffer of this size should be kept out of memory."""
    return _spill is not None and size > THRESHOLD


@contextlib.contextmanager
def counted(before: Callable[[int | None], None]) -> Iterator[None]:
    """Track the allocations made inside the block.

    `before` is called with the size of each large allocation and each small record, and with None before a long read
    that allocates nothing. Other threads are included if they run in a copy of the block's context.
    """
    token = _counts.set(before)
    try:
        yield
    finally:
        _counts.reset(token)


@contextlib.contextmanager
def uncounted() -> Iterator[None]:
    """Suspend `counted` for memory that is not part of an answer, as in a search or when receiving from a link."""
    token = _counts.set(None)
    try:
        yield
    finally:
        _counts.reset(token)


def counting() -> bool:
    """Whether this thread is in a block of `counted`."""
    return _counts.get() is not None


def allocate(size: int) -> memoryview:
    """Return `size` bytes of new, writable memory. In a command, it may raise StorageError."""
    if size < MAP_FROM:
        return memoryview(bytearray(size))
    if _spill is not None and size > THRESHOLD and (spilled := _spill(size)) is not None:
        return spilled
    count(size)
    # Linux aligns only a map of whole huge pages. Filling one of almost 8 MiB took 2.6 times as long as one of 8.
    spare = -size % _HUGE_PAGE
    length = size + spare if spare <= size // 8 else size
    # Private: a forked child would write into shared memory, and Linux keeps that without huge pages.
    area = mmap.mmap(-1, length, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if _HUGE_PAGES is not None:
        with contextlib.suppress(OSError):  # a kernel without huge pages uses ordinary ones
            area.madvise(_HUGE_PAGES)
    return memoryview(area)[:size]


def allocate_each(sizes: Sequence[int]) -> Iterator[memoryview]:
    """Return an iterator over new buffers of these sizes. It raises nothing, since the large ones are allocated now.

    A small one is allocated only in its turn, because that fills it with zeros. For all layers of a checkpoint at once,
    that would take seconds.
    """
    if spills(sum(sizes)):
        starts = list(accumulate((size + -size % _ALIGNMENT for size in sizes), initial=0))
        whole = allocate(starts.pop())
        return (whole[start : start + size] for start, size in zip(starts, sizes, strict=True))
    large = deque(allocate(size) for size in sizes if size >= MAP_FROM)
    return (large.popleft() if size >= MAP_FROM else allocate(size) for size in sizes)


def joined(pieces: Sequence[Buffer]) -> bytes | memoryview:
    """Return a copy of these pieces in one buffer."""
    if _spill is None or not spills(size := sum(map(nbytes_of, pieces))):
        return b"".join(pieces)
    whole = allocate(size)
    at = 0
    for piece in pieces:
        fill(whole[at:], memoryview(piece).cast("B"))
        at += nbytes_of(piece)
    return whole


def count_small(size: int) -> None:
    """Count a record that is smaller than MAP_FROM bytes, and so was not created by `allocate`."""
    before = _counts.get()
    if before is not None and size < MAP_FROM:
        before(size)


def count(size: int) -> None:
    """Count memory of any size. `allocate` does that by itself."""
    if before := _counts.get():
        before(size)


def announce_long_read() -> None:
    """Tell the `counted` block around the caller that a large file is about to be read piece by piece."""
    if before := _counts.get():
        before(None)


def in_memory(buffers: Iterable[Buffer | Extent]) -> int:
    """Return the bytes of those buffers that are not in files."""
    return sum(nbytes_of(buffer) for buffer in buffers if not isinstance(buffer, Extent))


def foresee(size: int) -> None:
    """Make space for this many bytes before they are fetched. They are still counted afterwards."""
    count(size)
    count(-size)


def foreseen[T](items: Iterable[T], size: Callable[[T], int]) -> Iterator[T]:
    """Yield the items of a listing, making space for them as it grows. `size` gives the length of an item's name."""
    if not counting():
        yield from items
        return
    total = 0
    reported = 0
    for item in items:
        total += size(item) + NAME_OVERHEAD
        if total - reported > _LISTING_STEP:
            foresee(reported := total)
        yield item


def read(descriptor: int, size: int) -> memoryview:
    """Read the first `size` bytes of an open file, or fewer if it is shorter. Raises OSError.

    The file is read rather than mapped, so that an unreadable disk block raises an error instead of killing the process
    with SIGBUS.
    """
    memory = allocate(size)
    done = 0
    while done < size and (count := os.preadv(descriptor, [memory[done : done + _MAX_READ]], done)):
        done += count
    return memory[:done]


def copy(buffer: Buffer) -> memoryview:
    """Copy a buffer to new memory."""
    source = memoryview(buffer).cast("B")
    target = allocate(source.nbytes)
    fill(target, source)
    return target


def fill(target: memoryview, source: memoryview) -> None:
    """Copy `source` to the beginning of `target`."""
    # Other threads can run only between two pieces, not within one.
    for at in range(0, source.nbytes, _PIECE):
        piece = source[at : at + _PIECE]
        target[at : at + len(piece)] = piece


def chunks(pieces: Iterable[Buffer], size: int) -> Iterator[bytes | memoryview]:
    """Yield the bytes of `pieces` one after the other, in chunks of `size` bytes and a last one, which may be empty."""
    pending: list[memoryview] = []
    remaining = size
    for piece in pieces:
        rest = memoryview(piece).cast("B")
        while rest.nbytes >= remaining:
            yield b"".join([*pending, rest[:remaining]]) if pending else rest[:remaining]
            rest = rest[remaining:]
            pending = []
            remaining = size
        pending.append(rest)
        remaining -= rest.nbytes
    yield pending[0] if len(pending) == 1 else b"".join(pending)


def same(one: Encoded | None, other: Encoded | None) -> bool:
    """Whether two records are equal byte for byte. None equals None only."""
    if one is None or other is None:
        return one is other
    return (
        one.head == other.head
        and len(one.buffers) == len(other.buffers)
        and all(map(_same, one.buffers, other.buffers, strict=False))
    )


def _same(one: Buffer, other: Buffer) -> bool:
    a = view_of(one)
    b = view_of(other)
    return a.nbytes == b.nbytes and all(
        bytes(a[at : at + BLOCK]) == bytes(b[at : at + BLOCK]) for at in range(0, a.nbytes, BLOCK)
    )


def private(record: Encoded) -> Encoded:
    """Return the record with its buffers copied, so that no other code can modify them. `bytes` are not copied."""
    if not record.buffers:
        return record
    return Encoded(record.head, tuple(b if type(b) is bytes else copy(b) for b in record.buffers))


def writable(records: Iterable[Encoded], *, shared: bool) -> list[Encoded]:
    """Return the records of a read with buffers that the caller may change, each without affecting anything else.

    A record is copied if a buffer is read-only, if it occurs again, or if the records are `shared` with other code.
    """
    result = []
    seen = set()
    for record in records:
        if record.buffers:
            if shared or id(record) in seen or any(memoryview(buffer).readonly for buffer in record.buffers):
                record = Encoded(record.head, tuple(map(copy, record.buffers)))
            seen.add(id(record))
        result.append(record)
    return result


def readonly(record: Encoded) -> Encoded:
    """Return the record with read-only views of its buffers."""
    if not record.buffers:
        return record
    return Encoded(record.head, tuple(map(readonly_view, record.buffers)))


def readonly_view(buffer: Buffer) -> Buffer:
    """Return a read-only view of a buffer. `bytes` and extents are immutable, and are left as they are."""
    return buffer if type(buffer) in (bytes, Extent) else memoryview(buffer).toreadonly()


class MemoryReservation:
    """Keeps memory counted in a budget for as long as this object is referred to.

    `unclaimed` is the size of memory that no budget has granted. It counts toward the backlog of its link instead.
    """

    __slots__ = ("__weakref__", "unclaimed")

    def __init__(self, unclaimed: int = 0) -> None:
        self.unclaimed = unclaimed

    def until_freed(self, release: Callable[[], object]) -> MemoryReservation:
        """Call `release` when the reservation is freed, which may happen in any thread, and under any lock."""
        weakref.finalize(self, release).atexit = False
        return self
