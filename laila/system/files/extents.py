"""`Extent`: bytes in a file that stand in for a buffer, so that a node need not hold a large value in memory.

Only a pool with a spool (system/memory/spool.py) takes and returns extents. Code that may get one uses `pieces_of`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Protocol, cast

from laila.codec import Buffer
from laila.system.runtime.activity import checkpoint

BLOCK = 512 << 10
"""The bytes that are read, written and verified at once."""
THRESHOLD = 16 << 20
"""The bytes of one call's values beyond which they stay on disk."""


class Blocks(Protocol):
    def block(self, index: int) -> memoryview:
        """Read one block. Raises StorageError."""


@dataclass(frozen=True, slots=True)
class Extent:
    """A range of a file that does not change. Reading it waits for the disk, and may raise StorageError."""

    file: Blocks
    offset: int
    nbytes: int

    def __len__(self) -> int:
        return self.nbytes

    def __getitem__(self, part: slice) -> Extent:
        start, stop, _ = part.indices(self.nbytes)
        return Extent(self.file, self.offset + start, max(0, stop - start))

    def __bytes__(self) -> bytes:
        return b"".join(self.pieces())

    def pieces(self) -> Iterator[memoryview]:
        """Yield the content, at most one block at a time."""
        position = self.offset
        end = self.offset + self.nbytes
        while position < end:
            checkpoint()
            index, skipped = divmod(position, BLOCK)
            piece = self.file.block(index)[skipped : skipped + end - position]
            position += len(piece)
            yield piece

    def as_buffer(self) -> Buffer:
        """Return this extent with the type that records and messages declare."""
        return cast(Buffer, self)


def has_extents(buffers: Iterable[object]) -> bool:
    return Extent in map(type, buffers)


def view_of(buffer: Buffer | Extent) -> memoryview | Extent:
    """Return a buffer in a form that can be sliced by bytes without a copy."""
    return buffer if isinstance(buffer, Extent) else memoryview(buffer).cast("B")


def pieces_of(buffers: Iterable[Buffer | Extent]) -> Iterator[Buffer]:
    """Yield the bytes of these buffers in order. Extents are read block by block."""
    for buffer in buffers:
        if isinstance(buffer, Extent):
            yield from buffer.pieces()
        else:
            yield buffer
