"""The bytes of a MAIF 2.1 file: sizes, offsets and fixed records, all big-endian; no I/O.

Sections follow each other without a gap: file header, blocks, provenance, security, index, footer.
docs/internals/maif.md describes the fields, and how they are signed and hashed.

The lineage of a named artifact is a signed META block that ends each version. It has the artifact's name, the version's
sequence number, the Merkle root of the version before it (the parent), and the fencing token under which it was
published. So a reader that has seen version 7 of a name can refuse version 6, and a version is not accepted under
another name. The blocks of each version begin with all blocks of the version before.
"""

from __future__ import annotations

import functools
import re
import struct
from dataclasses import dataclass
from json.encoder import encode_basestring_ascii as _quoted
from typing import Any, NamedTuple

from laila.artifacts.canonical import canonical, load_json
from laila.errors import BadValue
from laila.system.name_rules import check_name

MAGIC = b"MAIF"
END_MAGIC = b"FIAM"
MAJOR = 2
MINOR = 1

FILE_SIGNED = 1
FILE_FINAL = 2
FILE_PROVENANCE = 4
BLOCK_SIGNED = 1
BLOCK_IMMUTABLE = 2
UNSIGNED_BITS = 0x33
"""Flags that are cleared before a block's header is signed."""

FILE_HEADER = 444
SIGNED_PART = 184
"""The number of bytes of the file header that the file signature covers."""
BLOCK_HEADER = 372
BLOCK_SIGNATURE_OFFSET = 104
"""A block's header up to its signature."""
SIGNATURE_FIELD = 256
INDEX_ENTRY = 24
FOOTER = 48
MAX_BLOCK = (1 << 32) - 1
"""A block's size is a u32: header, data and metadata together."""

NO_HASH = bytes(32)
SIGNATURE_MARK = b"ED25519:"
_SIGNATURE_PADDING = bytes(SIGNATURE_FIELD - len(SIGNATURE_MARK) - 64)
NO_SIGNATURE = bytes(SIGNATURE_FIELD)
DID_PREFIX = "did:maif:"
MAX_AGENT_ID = 64 - len(DID_PREFIX)

_FILE = struct.Struct(">4sHHIQQ16s16s64sIQQQ32s")
_SIGNED = struct.Struct(">I4sIIQ16s32s32sI")
_BLOCK = struct.Struct(">I4sIIQ16s32s32s256sI8s")
_INDEX = struct.Struct(">QQ4sI")
_FOOTER = struct.Struct(">4sQ32s4x")

TYPES = {
    b"TEXT": "text",
    b"EMBD": "embeddings",
    b"IMAG": "image",
    b"AUDI": "audio",
    b"VIDE": "video",
    b"KNOW": "knowledge",
    b"BINA": "binary",
    b"META": "metadata",
}
"""The eight block types, and their names in `add_<word>_block`."""


def type_name(kind: bytes) -> str:
    """Return the name of a block type, or "unknown" for the extra types that other programs write."""
    return TYPES.get(kind, "unknown")


class FileHeader(NamedTuple):
    """The signed part of the file header, after magic and version. Times are microseconds since the epoch."""

    flags: int
    created: int
    modified: int
    file_id: bytes
    creator_id: bytes
    did: bytes
    blocks: int
    provenance_at: int
    security_at: int
    index_at: int
    root: bytes

    def pack(self) -> bytes:
        """The 184 bytes that are signed."""
        return _FILE.pack(MAGIC, MAJOR, MINOR, *self)


class Block(NamedTuple):
    """One block: its offset in the file, and the fields of its header."""

    offset: int
    size: int
    kind: bytes
    flags: int
    version: int
    timestamp: int
    block_id: bytes
    previous: bytes
    content_hash: bytes
    signature: bytes
    """The 256-byte field that holds the block's signature."""
    metadata_size: int
    reserved: bytes = bytes(8)

    @property
    def data_at(self) -> int:
        return self.offset + BLOCK_HEADER

    @property
    def data_size(self) -> int:
        return self.size - BLOCK_HEADER - self.metadata_size

    @property
    def body_size(self) -> int:
        """The size of the block's data and metadata, in bytes."""
        return self.size - BLOCK_HEADER

    @property
    def header(self) -> bytes:
        """The block's header: the 372 bytes before its data."""
        return _BLOCK.pack(*self[1:])

    @property
    def signed_header(self) -> bytes:
        """The 108 bytes that precede the data and metadata in the block's signed message."""
        rest = (self.version, self.timestamp, self.block_id, self.previous, self.content_hash)
        return _SIGNED.pack(self.size, self.kind, self.flags & ~UNSIGNED_BITS, *rest, self.metadata_size)

    @property
    def index_entry(self) -> bytes:
        return _INDEX.pack(self.offset, self.size, self.kind, self.flags)


def unpack_file_header(data: bytes) -> FileHeader:
    """Parse the fields after the magic number and version, from a buffer of at least 184 bytes."""
    return FileHeader(*_FILE.unpack_from(data)[3:])


def unpack_block(offset: int, data: bytes | memoryview, at: int = 0) -> Block:
    """Parse the header of the block at this offset of a file, from the 372 bytes at `at` in `data`."""
    # This skips the constructor of the class, which is written in Python.
    return tuple.__new__(Block, (offset, *_BLOCK.unpack_from(data, at)))


def unpack_index(entry: bytes) -> tuple[int, int, bytes, int]:
    """Offset, size, type and flags of one block."""
    return _INDEX.unpack(entry)


def pack_footer(size: int, digest: bytes) -> bytes:
    """The last 48 bytes of a file of this size; `digest` is SHA-256 of all bytes before them."""
    return _FOOTER.pack(END_MAGIC, size, digest)


def footer_digest(footer: bytes) -> bytes:
    return footer[12:44]


def signature_field(signature: bytes) -> bytes:
    """Encode a 64-byte raw signature as the 256-byte field."""
    return SIGNATURE_MARK + signature + _SIGNATURE_PADDING


def raw_signature(field: bytes) -> bytes | None:
    """The 64 raw bytes of a signature field; None when its mark or padding is wrong."""
    end = len(SIGNATURE_MARK) + 64
    if not field.startswith(SIGNATURE_MARK) or field[end:] != _SIGNATURE_PADDING:
        return None
    return field[len(SIGNATURE_MARK) : end]


def did_field(agent_id: str) -> bytes:
    """`did:maif:<agent>`, NUL-padded to 64 bytes."""
    return (DID_PREFIX + agent_id).encode("ascii").ljust(64, b"\0")


LINEAGE = canonical({"type": "laila.lineage"})
"""The metadata that marks a lineage block."""
SCHEME = 1
MAX_LINEAGE = 4096
_INT_LIMIT = 1 << 63
_HASH = re.compile("(?:[0-9a-f]{64})?")
_CERTIFICATE = re.compile("(?:[0-9a-f]{128})?")
_FIELDS = {"name": str, "sequence": int, "parent": str, "fence": int, "at": int, "voucher": str}
"""The fields of a version in a lineage block, where `at` is microseconds."""


@dataclass(frozen=True, slots=True)
class Version:
    """One version in an artifact's lineage, as found in `Artifact.version` and `Artifact.history`.

    Example:
        >>> import tempfile
        >>> from laila.artifacts import Artifact
        >>> artifact = Artifact("analyst")
        >>> artifact.name_as("report", sequence=1)
        >>> saved = artifact.save(tempfile.mkdtemp() + "/report.maif")
        >>> artifact.version.name, artifact.version.sequence
        ('report', 1)

    Attributes:
        name: The artifact's name.
        sequence: The version number, starting at 1.
        parent: The Merkle root of the previous version in hex, or empty if there is none.
        fence: The fencing token under which the version was published.
        at: The time of the save in seconds since the epoch, by the writer's clock.
        certificate_hex: The certificate of the signer's key in hex, or empty if there is none.
        root: The version's Merkle root; set only when it was read from a file.
        tombstone: Whether this version is a tombstone: the name was forgotten, and there is no content.
        plain_files: The first 12 digits of the ids of files without a lineage that a store has had under this name.
        expires: The time from which stores treat the artifact as removed, in seconds since the epoch, or None.
    """

    name: str
    sequence: int
    parent: str
    fence: int = 0
    at: float = 0.0
    certificate_hex: str = ""
    root: str = ""
    tombstone: bool = False
    plain_files: tuple[str, ...] = ()
    expires: float | None = None

    def __post_init__(self) -> None:
        check_name("artifact", self.name)
        for what, number, minimum in (("sequence", self.sequence, 1), ("fencing token", self.fence, 0)):
            if type(number) is not int or not minimum <= number < _INT_LIMIT:
                raise BadValue(f"the {what} of {self.name!r} must be an integer >= {minimum}, not {number!r}")
        if type(self.parent) is not str or not _HASH.fullmatch(self.parent):
            raise BadValue(
                f"the parent of a version of {self.name!r} must be a Merkle root (64 hex digits) or empty"
            )

    @property
    def certificate(self) -> bytes | None:
        """The certificate of the signer's key."""
        return bytes.fromhex(self.certificate_hex) or None

    def encode(self) -> bytes:
        """The block's data: only integers and strings, so that programs in every language compute the same hash."""
        tombstone = '"gone": 1, ' if self.tombstone else ""
        plain = f'"plain": {_quoted(" ".join(self.plain_files))}, ' if self.plain_files else ""
        expires = "" if self.expires is None else f'"expires": {round(self.expires * 1e6)}, '
        return (
            f'{{"at": {int(self.at * 1e6)}, {expires}"fence": {self.fence}, {tombstone}"name": {_quoted(self.name)}, '
            f'"parent": "{self.parent}", {plain}"scheme": {SCHEME}, "sequence": {self.sequence}, '
            f'"voucher": {_quoted(self.certificate_hex)}}}'
        ).encode("ascii")


class Versioned:
    """A mixin that exposes the fields of `version`, with defaults for a file that has no lineage."""

    __slots__ = ()
    version: Version | None

    @property
    def name(self) -> str | None:
        """The artifact's name, as recorded in its lineage."""
        version = self.version
        return None if version is None else version.name

    @property
    def sequence(self) -> int:
        """The version's number in its lineage; 0 without one."""
        version = self.version
        return 0 if version is None else version.sequence

    @property
    def fence(self) -> int:
        """The fencing token under which the version was published."""
        version = self.version
        return 0 if version is None else version.fence


@functools.lru_cache(maxsize=256)  # saving and loading decode the same version many times
def decode_version(data: bytes, root: str = "") -> Version:
    """Parse a lineage block's data. Raises ValueError with the reason."""
    if len(data) > MAX_LINEAGE:
        raise ValueError(f"it has {len(data)} bytes; at most {MAX_LINEAGE} are expected")
    value = load_json(data)
    if type(value) is not dict or value.get("scheme") != SCHEME:
        raise ValueError(f"it is not a lineage of scheme {SCHEME}")
    fields: list[Any] = list(map(value.get, _FIELDS))
    name, sequence, parent, fence, at, certificate_hex = fields
    if list(map(type, fields)) != list(_FIELDS.values()):
        raise ValueError("a field is missing or of the wrong type")
    if value.get("gone", 1) != 1:
        raise ValueError("its field 'gone' is not 1")
    if not 0 <= at < _INT_LIMIT or not _CERTIFICATE.fullmatch(certificate_hex):
        raise ValueError("its time or its certificate is not valid")
    if type(plain := value.get("plain", "")) is not str:
        raise ValueError("its field 'plain' is not a string")
    plain_files = tuple(plain.split())
    expires = None
    if "expires" in value:
        if type(value["expires"]) is not int or not 0 <= value["expires"] < _INT_LIMIT:
            raise ValueError("its field 'expires' is not a time")
        expires = value["expires"] / 1e6
    return Version(
        name, sequence, parent, fence, at / 1e6, certificate_hex, root, "gone" in value, plain_files, expires
    )
