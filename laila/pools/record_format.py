"""One entry as one file: its bytes and its name. For the filesystem pool, and for pools in a server.

A file, little endian:   magic 8s "LAILAREC", format u16, zero u16, crc32 u32 of everything after it,
                         key length u32, number of buffers u32, head length u64, a u64 length per buffer,
                         key, head, then each buffer at a multiple of 64 (so that mapped arrays are aligned)

The file name is a reversible encoding of the key. It survives file systems that ignore case or normalize names: bytes
other than a-z 0-9 - _ become =xx. A key that is too long for that gets its hash as the name. The file always contains
the key.

The checksum detects accidents (a bad block, half a copy), not forgery: a user who can write to the directory can write
entries. Replicas leave it out, because their client verifies a digest of the same bytes.
"""

from __future__ import annotations

import functools
import hashlib
import os
import struct
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, BinaryIO, cast

from laila.codec import Buffer, Encoded, nbytes_of
from laila.errors import Corrupt
from laila.pools.backend import PEEK, Peek
from laila.system.files.durable_files import fdatasync, open_directory, start_writing, write_all
from laila.system.files.extents import Extent, pieces_of
from laila.system.files.record_layout import ALIGNMENT, FIXED, buffer_positions
from laila.system.memory import buffers

MAX_STEM = 128
"""Longest encoded file name; for longer keys the name is a hash."""
RECORD_SUFFIX = ".rec"
HASHED_SUFFIX = ".long"

_MAGIC = b"LAILAREC"
_FORMAT = 1
_START = struct.Struct("<8sHHI")
_CHECKED_FROM = _START.size  # the checksum covers what follows it
PREFIX_BYTES = FIXED.size
"""The first bytes of a file, which have its checksum and so change with its content."""
_WRITEBACK_STEP = 4 << 20
_SYNC_STEP = 64 << 20
"""Bytes that are written between two syncs.

Unwritten pages count toward a container's memory, and one long fsync would report no progress.
"""
_EXTENT_COST = 200
"""Bytes of memory for each buffer of a record that stays in its file."""
_PLAIN = b"abcdefghijklmnopqrstuvwxyz0123456789-_"
_BYTE_ESCAPES = [chr(byte) if byte in _PLAIN else f"={byte:02x}" for byte in range(256)]


def pack(key: bytes, record: Encoded, *, crc: bool = True) -> list[bytes | memoryview]:
    """Return the parts of a record's file. Without `crc`, its checksum is zero."""
    views = []
    front = struct.pack("<IIQ", len(key), len(record.buffers), len(record.head))
    if record.buffers:
        views = [
            cast(memoryview, one) if isinstance(one, Extent) else memoryview(one) for one in record.buffers
        ]
        front += struct.pack(f"<{len(views)}Q", *(view.nbytes for view in views))
    front += key
    position = _CHECKED_FROM + len(front) + len(record.head)
    is_large = len(record.head) >= buffers.MAP_FROM
    pieces: list[bytes | memoryview] = [front, record.head] if is_large else [front + record.head]
    for view in views:
        padding = -position % ALIGNMENT
        pieces += [bytes(padding), view] if view.nbytes else [bytes(padding)]
        position += padding + view.nbytes
    return [_START.pack(_MAGIC, _FORMAT, 0, _crc(pieces) if crc else 0), *pieces]


@functools.lru_cache(maxsize=4096)
def bare_prefix(size: int) -> bytes:
    """Return how a record of this size begins if it has no buffers, key and checksum. One that does so is valid."""
    return FIXED.pack(_MAGIC, _FORMAT, 0, 0, 0, 0, max(0, size - FIXED.size))


def _crc(pieces: Iterable[Buffer]) -> int:
    checksum = 0
    for piece in pieces:
        checksum = zlib.crc32(piece, checksum)
    return checksum


def write_in_pieces(descriptor: int, key: bytes, record: Encoded) -> None:
    """Write a record with extents to a new file, reading them once. Raises OSError."""
    start, *parts = pack(key, record, crc=False)
    write_all(descriptor, start)
    checksum = 0
    size = 0
    for piece in pieces_of(parts):
        checksum = zlib.crc32(piece, checksum)
        write_all(descriptor, piece)
        size += len(piece)
        if size % _SYNC_STEP < len(piece):
            fdatasync(descriptor)
        elif size % _WRITEBACK_STEP < len(piece):
            start_writing(descriptor, size - _WRITEBACK_STEP)
    os.lseek(descriptor, 0, os.SEEK_SET)
    write_all(descriptor, _START.pack(_MAGIC, _FORMAT, 0, checksum))


def packed_size(key: bytes, record: Encoded) -> int:
    """Return the size of a record's file, without reading its buffers."""
    sizes = [*map(nbytes_of, record.buffers)]
    if not sizes:
        return FIXED.size + len(key) + len(record.head)
    return buffer_positions(key, len(record.head), sizes)[-1] + sizes[-1]


def unpack(data: Buffer | Extent, key: bytes, path: Path | str, *, crc: bool = True) -> Encoded:
    """Return the record in a file's content, whose buffers are views of it. Raises Corrupt, which names `path`."""
    view: memoryview | Extent
    if isinstance(data, Extent):
        view = data
        front = memoryview(bytes(data[: FIXED.size]))
    else:
        view = memoryview(data)
        front = view
        buffers.count_small(len(view))
    if len(view) < FIXED.size:
        raise Corrupt(f"{path} is damaged: {len(view)} bytes are too few for an entry")
    magic, version, zero, checksum, key_length, count, head_length = FIXED.unpack_from(front)
    if magic != _MAGIC:
        raise Corrupt(f"{path} is damaged, or is not a laila entry: it does not begin with {_MAGIC!r}")
    if version != _FORMAT or zero:
        raise Corrupt(f"{path} has format {version}.{zero}; this version of laila reads format {_FORMAT}.0")
    if crc and _crc(pieces_of([view[_CHECKED_FROM:]])) != checksum:
        raise Corrupt(
            f"{path} is damaged: its checksum is wrong; restore it from a replica and delete this file"
        )
    position = FIXED.size + 8 * count
    if position > len(view):
        raise Corrupt(f"{path} is damaged: it announces {count} buffers")
    if view is not front:  # only now, because damaged lengths could ask for any amount of memory
        buffers.count(key_length + head_length + _EXTENT_COST * count)
        front = memoryview(bytes(view[: position + key_length]))
    if front[position : position + key_length] != key:
        raise Corrupt(f"{path} holds a key that does not match its name; was it renamed by hand?")
    position += key_length
    head = bytes(view[position : position + head_length])
    position += head_length
    parts: list[Any] = []
    for length in struct.unpack_from(f"<{count}Q", front, FIXED.size) if count else ():
        position += -position % ALIGNMENT
        parts.append(view[position : position + length])
        position += length
    if position != len(view):
        raise Corrupt(f"{path} has {len(view)} bytes where its header says {position}")
    return Encoded(head, tuple(parts))


def unpack_verified(data: Buffer | Extent, row_key: bytes) -> Encoded:
    """Return the record in a row of replicas, which has neither a key nor a checksum. Raises Corrupt."""
    if type(data) is bytes and data.startswith(bare_prefix(len(data))):
        buffers.count_small(len(data))
        return tuple.__new__(Encoded, (data[FIXED.size :], ()))
    return unpack(data, b"", f"the entry {row_key[1:].decode(errors='replace')}", crc=False)


def packed_key(data: Buffer, path: Path | str) -> bytes:
    """Return the key in a file's content. Raises Corrupt, which names `path`."""
    view = memoryview(data)
    key_length, count = FIXED.unpack_from(view)[4:6] if len(view) >= FIXED.size else (0, 0)
    key = bytes(view[FIXED.size + 8 * count :][:key_length])
    unpack(view, key, path)
    return key


def _peek(beginning: bytes) -> Peek:
    """Return as much of the head as a file's beginning contains, and the record's size. The head may be empty."""
    if len(beginning) < FIXED.size:
        return b"", 0
    magic, version, _, _, key_length, count, head_length = FIXED.unpack_from(beginning)
    start = FIXED.size + 8 * count + key_length
    if magic != _MAGIC or version != _FORMAT or start > len(beginning):
        return b"", 0
    size = head_length + sum(struct.unpack_from(f"<{count}Q", beginning, FIXED.size))
    return (beginning[start : start + head_length], size) if size < 1 << 63 else (b"", 0)


def peek_many(read: Callable[[list[bytes], int], list[bytes | None]], keys: list[bytes]) -> list[Peek | None]:
    """Return the beginning and the size of records. `read(keys, size)` returns the first bytes of their files."""
    peeks: list[Peek | None] = []
    for key, beginning in zip(keys, read(keys, PEEK), strict=True):
        if beginning is not None and len(beginning) == PEEK:
            # The key and the lengths of the buffers come first, and a model's weights are hundreds of buffers.
            front = 8 * FIXED.unpack_from(beginning)[5] + len(key)
            if PEEK // 2 < front < buffers.MAP_FROM:
                [beginning] = read([key], front + PEEK)
        peeks.append(None if beginning is None else _peek(beginning))
    return peeks


def content(
    path: Path, keep: Callable[[int, int], Extent | None] | None = None
) -> tuple[Buffer | Extent, int]:
    """Return a file's bytes and its ctime in nanoseconds. Raises OSError, including for a symbolic link.

    `keep` gets the descriptor and the size, and may return an extent to use instead of reading the file.
    """
    parent, _, name = str(path).rpartition("/")  # much faster than path.parent
    directory = open_directory(parent)
    try:
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    finally:
        os.close(directory)
    try:
        status = os.fstat(descriptor)
        size = status.st_size
        if keep is not None and (extent := keep(descriptor, size)):
            return extent, status.st_ctime_ns
        data = os.read(descriptor, size) if size < buffers.MAP_FROM else buffers.read(descriptor, size)
        return data, status.st_ctime_ns
    finally:
        os.close(descriptor)


def file_name(key: bytes, longest: int = MAX_STEM) -> str:
    plain = not key.translate(None, _PLAIN)
    stem = key.decode() if plain else "".join(map(_BYTE_ESCAPES.__getitem__, key))
    if not stem:
        return "=" + RECORD_SUFFIX
    if len(stem) <= longest:
        return stem + RECORD_SUFFIX
    return hashlib.blake2b(key, digest_size=32).hexdigest() + HASHED_SUFFIX


def key_of(path: Path) -> str | None:
    """Return the key of an entry's file; None if the file is not an entry, or was removed."""
    if path.suffix != HASHED_SUFFIX:
        return decode_file_name(path.name)
    try:
        with path.open("rb") as file:
            return key_in(file, path.name, path)
    except FileNotFoundError:
        return None


def decode_file_name(name: str, longest: int = MAX_STEM) -> str | None:
    """Return the key that a file name encodes, or None if it is not an encoded key."""
    first, *escaped = name.removesuffix(RECORD_SUFFIX).split("=")
    if name == "=" + RECORD_SUFFIX:
        return ""
    try:
        raw = first.encode() + b"".join(bytes.fromhex(part[:2]) + part[2:].encode() for part in escaped)
        return raw.decode() if file_name(raw, longest) == name else None
    except ValueError:
        return None


def key_in(file: BinaryIO, name: str, path: Path | str, longest: int = MAX_STEM) -> str:
    """Return the key in a file whose name is the key's hash, and so verifies it. Raises Corrupt, which names `path`."""
    fixed = file.read(FIXED.size)
    if len(fixed) == FIXED.size:
        key_length, count = FIXED.unpack(fixed)[4:6]
        file.seek(8 * count, os.SEEK_CUR)
        key = file.read(key_length)
        if file_name(key, longest) == name:
            return key.decode()
    raise Corrupt(f"{path} is damaged: the key in it is not the one it is named for")
