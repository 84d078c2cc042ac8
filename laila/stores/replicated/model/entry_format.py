"""The bytes of a version of an entry: a header and an opaque payload. The tag has the SHA-256 of all of them.

The header, little endian: magic 8s "LAILAENT", sequence u64, time f64, tombstone u8, the sizes of the name and of the
receipts as u16, the name, the receipts, and zeros up to a multiple of 64, so that arrays in the payload are aligned.

The digest detects damage, not forgery: whoever can write to a replica can write entries, as in any other pool.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable

from laila.codec import Buffer
from laila.common.activity import checkpoint
from laila.errors import ArtifactCorrupt
from laila.stores.replicated.model.versions import MAX_RECEIPTS_SIZE, Tag, VersionInfo, first_ballot

_MAGIC = b"LAILAENT"
_FIXED = struct.Struct("<8sQd?HH")
_ALIGNMENT = 64
_PIECE = 2 << 20


def header(name: str, sequence: int, at: float, gone: bool, receipts: bytes) -> bytes:
    """Return the bytes before the payload."""
    encoded = name.encode()
    data = _FIXED.pack(_MAGIC, sequence, at, gone, len(encoded), len(receipts)) + encoded + receipts
    return data + bytes(-len(data) % _ALIGNMENT)


def header_of(name: str, info: VersionInfo) -> bytes:
    """Return the header that a version with this description has."""
    return header(name, info.tag.sequence, info.at, info.gone, info.receipts)


def digest_of(read: Callable[[int, int], Buffer], size: int) -> str:
    """Return the SHA-256 of the first `size` bytes. `read(offset, count)` returns a piece of them."""
    hash = hashlib.sha256(read(0, min(_PIECE, size)))
    for at in range(_PIECE, size, _PIECE):
        checkpoint()
        hash.update(read(at, min(_PIECE, size - at)))
    return hash.hexdigest()


def describe(name: str, read: Callable[[int, int], Buffer], size: int) -> VersionInfo:
    """Describe these bytes as a version of `name`. Raises ArtifactCorrupt if they are not one.

    Damage in the payload only changes the digest, so the caller compares the result with the version that it expects.
    """
    fixed = read(0, _FIXED.size)
    if len(fixed) == _FIXED.size:
        _, sequence, at, gone, name_size, receipts_size = _FIXED.unpack(fixed)
        receipts = bytes(read(_FIXED.size + name_size, min(receipts_size, MAX_RECEIPTS_SIZE)))
        expected = header(name, sequence, at, gone, receipts)
        if read(0, len(expected)) == expected:
            tag = Tag(sequence, first_ballot(sequence), "", digest_of(read, size))
            return VersionInfo(tag, "", gone, size, at, receipts)
    raise ArtifactCorrupt(f"these bytes are damaged, or are not a version of {name!r}", path=name)
