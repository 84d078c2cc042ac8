"""Checks the metadata of an Arrow IPC message, so that reading the message needs no more memory than its size allows.

pyarrow trusts the sizes in a message: it decompresses to any announced length, and copies a string once for each
reference to it. It also gives the parameters of an extension type to the class that any package has registered under
that name, and some of those unpickle them. It has no option to prevent any of this. The field numbers are those of
Arrow's Message.fbs and Schema.fbs.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Iterator

from laila.codec.adapter import require
from laila.errors import UnsupportedType

_VERSION_5 = 4
_SCHEMA = 1
_DICTIONARY = 2
_BATCH = 3
_TIMESTAMP = 10
_UNION = 14
_PAIR = struct.Struct("<QQ")
EXTENSION_NAME = b"ARROW:extension:name"
OF_PANDAS = (b"pandas.period", b"pandas.interval")  # their parameters are JSON


class _FlatBuffer:
    """A table of a FlatBuffer. Reading beyond the data raises struct.error."""

    def __init__(self, data: bytes, at: int) -> None:
        self.data = data
        self.at = at + self._read("<I", at)

    def _read(self, form: str, at: int) -> int:
        return int(struct.unpack_from(form, self.data, at)[0])

    def place(self, field: int) -> int:
        """The position of a field; 0 if it is absent."""
        fields = self.at - self._read("<i", self.at)
        offset = self._read("<H", fields + 4 + 2 * field) if 4 + 2 * field < self._read("<H", fields) else 0
        return offset and self.at + offset

    def byte(self, field: int) -> int:
        return self.place(field) and self.data[self.place(field)]

    def table(self, field: int) -> _FlatBuffer:
        require(self.place(field), "a message is missing a part")
        return _FlatBuffer(self.data, self.place(field))

    def vector(self, field: int, width: int = 1) -> range:
        """The positions of the items of a vector, or of the bytes of a string."""
        at = self.place(field)
        if not at:
            return range(0)
        at += self._read("<I", at)
        return range(at + 4, at + 4 + width * self._read("<I", at), width)

    def tables(self, field: int) -> Iterator[_FlatBuffer]:
        return (_FlatBuffer(self.data, at) for at in self.vector(field, 4))

    def text(self, field: int) -> bytes:
        span = self.vector(field)
        return self.data[span.start : span.stop]

    def numbers(self, field: int) -> list[int]:
        return [self._read("<Q", at) for at in self.vector(field, 8)]

    def pairs(self, field: int) -> list[tuple[int, int]]:
        return [_PAIR.unpack_from(self.data, at) for at in self.vector(field, _PAIR.size)]


def count_items(metadata: bytes, body_bytes: int) -> int:
    """Check one message, and return the number of items in its arrays. Raises ValueError or struct.error, and
    UnsupportedType for an extension type of another package.
    """
    message = _FlatBuffer(metadata, 0)
    require(message.byte(0) == _VERSION_5, "a message has a version other than 5")
    kind = message.byte(1)
    header = message.table(2)
    require(not message.vector(4), "a message has metadata of its own")
    if kind == _SCHEMA:
        # pyarrow would swap the bytes of arrays that are not validated yet.
        if header.byte(0) != (sys.byteorder == "big"):
            raise UnsupportedType(
                "holds Arrow data whose byte order differs from this machine's: read it on a machine like the "
                "writer's, and store it as a Parquet file"
            )
        remaining = len(metadata)
        for size in _sizes(header, 1, 2):
            remaining -= size
            require(remaining >= 0, "its schema uses the same bytes several times")
        return 0
    require(kind in (_DICTIONARY, _BATCH), "a message is not part of a table")
    if kind == _DICTIONARY:
        require(not header.byte(2), "a dictionary comes in parts")
        header = header.table(1)
    require(not header.place(3), "it is compressed")
    require(sum(size for _, size in header.pairs(2)) <= body_bytes, "its buffers overlap")
    require(sum(header.numbers(4)) <= len(header.vector(2)), "its views announce more buffers than it has")
    return sum(length for length, _ in header.pairs(1))


def _check_extension(name: bytes) -> None:
    if name not in OF_PANDAS and (not name.startswith(b"arrow.") or name == b"arrow.py_extension_type"):
        shown = name[:100].decode(errors="replace")
        raise UnsupportedType(
            f"has a column of the extension type {shown!r}, and laila runs no code that stored data names: "
            "store the bytes that pyarrow.ipc.new_stream writes, and open them if you trust the writer",
            path="",
            type_name=shown,
        )


def _sizes(owner: _FlatBuffer, children: int, metadata: int) -> Iterator[int]:
    """Yield the least number of bytes that each part of a schema, or of one of its fields, takes."""
    for pair in owner.tables(metadata):
        yield 4 + len(pair.vector(0)) + len(pair.vector(1))
        if pair.text(0) == EXTENSION_NAME:
            _check_extension(pair.text(1))
    for field in owner.tables(children):
        yield 4 + len(field.vector(0))
        if field.byte(2) in (_TIMESTAMP, _UNION):
            yield len(field.table(3).vector(1))  # the zone, or the codes of the members
        yield from _sizes(field, 5, 6)
