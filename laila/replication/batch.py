"""What a client writes: `Value`, and the `Batch` of one transaction."""

from __future__ import annotations

from collections.abc import Sequence

from blake3 import blake3

from laila.codec import Buffer
from laila.replication.commands import (
    MAX_INLINE_OPERATIONS,
    MAX_INLINE_VALUE,
    Delete,
    IfNotWritten,
    IfRevision,
    Operation,
    Put,
    pack,
)
from laila.system.files.extents import Extent, pieces_of, view_of


class Value:
    """The bytes of a value, in pieces that must not change. A large one is sent only once, however often it is put."""

    __slots__ = ("data", "digest", "lease", "pieces", "size")

    def __init__(self, pieces: Sequence[Buffer | Extent]) -> None:
        self.pieces = [
            piece if type(piece) is bytes and len(piece) <= MAX_INLINE_VALUE else view_of(piece)
            for piece in pieces
        ]
        self.size = sum(map(len, self.pieces))
        self.data = b"".join(map(bytes, self.pieces)) if self.size <= MAX_INLINE_VALUE else None
        hash = blake3(self.data or b"")
        if self.data is None:
            for piece in pieces_of(self.pieces):
                hash.update(piece)
        self.digest = hash.digest()
        self.lease = b""
        """The lease under which the value was uploaded, if it was."""

    def read(self, offset: int, size: int) -> memoryview:
        parts = []
        for piece in self.pieces:
            if size > 0 and offset < len(piece):
                parts.append(piece[offset : offset + size])
                size -= len(parts[-1])
            offset = max(0, offset - len(piece))
        loaded = list(pieces_of(parts))
        return memoryview(loaded[0] if len(loaded) == 1 else b"".join(loaded))


class Batch:
    """The comparisons and writes of one transaction. It has at most one write for each key."""

    __slots__ = ("comparisons", "large", "writes")

    def __init__(self) -> None:
        self.comparisons: list[IfRevision | IfNotWritten] = []
        self.writes: dict[bytes, Put | Delete] = {}
        self.large: dict[bytes, Value] = {}

    def require(self, key: bytes, revision: int) -> None:
        """Commit only if the key's row has this revision, which may be `ABSENT` or `PRESENT`."""
        self.comparisons.append(IfRevision(key, revision))

    def require_not_written(self, label: bytes, revision: int) -> None:
        """Commit only if no row with this label has been written after this revision."""
        self.comparisons.append(IfNotWritten(label, revision))

    def put(
        self,
        key: bytes,
        value: Value,
        *,
        label: bytes | None = None,
        summary: bytes | None = None,
        ttl: float | None = None,
        anchor: bytes | None = None,
        replace: bool = True,
        expires: float | None = None,
    ) -> None:
        """Write a row; see `Put`."""
        if value.data is None:
            self.large[value.digest] = value
        self.writes[key] = Put(
            key, value.data, value.size, value.digest, label, summary, ttl, anchor, replace, expires
        )

    def delete(self, key: bytes) -> None:
        self.writes[key] = Delete(key)


def split_into_parts(operations: tuple[Operation, ...]) -> tuple[tuple[Operation, ...], list[Value]]:
    """Return the operations if they fit into one entry of the log, or else their parts."""
    if len(operations) <= 2:
        return operations, []
    groups: list[list[Operation]] = [[]]
    size = 0
    for operation in operations:
        packed = len(pack(operation))
        if size and size + packed > MAX_INLINE_OPERATIONS:
            groups.append([])
            size = 0
        groups[-1].append(operation)
        size += packed
    if len(groups) == 1:
        return operations, []
    return (), [Value([pack(group)]) for group in groups]
