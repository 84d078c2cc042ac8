"""Parse a file into its parts. Only the structure is checked here; verification.py checks the rest.

An error that makes it impossible to locate the parts is raised here, with its offset. Sizes and counts are used only
after they were compared with the file's own size.
"""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass, field
from typing import Any, NoReturn

from laila.artifacts import layout
from laila.artifacts.canonical import MAX_ALL_METADATA, MerkleTree, load_object
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.items.contents import PendingBlock
from laila.artifacts.layout import BLOCK_HEADER, FILE_HEADER, FOOTER, INDEX_ENTRY, Block, FileHeader, Version
from laila.errors import ArtifactCorrupt, ArtifactError, NotAnArtifact

MAX_SECURITY = 64 << 10
MAX_PROVENANCE = 64 << 20
"""The largest provenance in bytes, about 90,000 entries. JSON takes ten times its size in memory."""
_WINDOW = 64 << 10
"""Bytes that are read at once to find block headers: each read of a mapped file costs a system call."""
SECURITY_CERTIFICATE = "laila_certificate"
_U32 = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class BlockSummary:
    """What is needed to continue after the first `count` blocks of a file. Copy `tree` before adding to it."""

    count: int = 0
    last_hash: bytes = layout.NO_HASH
    tree: MerkleTree = field(default_factory=MerkleTree)
    versions: tuple[tuple[int, Version], ...] = ()
    """The block number and the version of each lineage block."""


NO_BLOCKS = BlockSummary()


@dataclass(slots=True, weakref_slot=True)
class ParsedFile:
    """A parsed file."""

    source: InputBuffer
    header: FileHeader
    header_raw: bytes
    blocks: list[Block]
    provenance: bytes
    security: dict[str, Any]
    index: bytes
    footer: bytes
    verified: BlockSummary = NO_BLOCKS
    """The summary of all blocks, once they have passed verification."""
    is_excerpt: bool = False
    """Whether it was cut out of a later version. Its header then has no signature, so it must be signed to be saved."""
    _newest: Version | None = None

    @property
    def path(self) -> str:
        return self.source.path

    @property
    def public_key(self) -> bytes | None:
        """The signer's key that the file names; None when the file is not signed."""
        return public_key_of(self.security) if self.signed else None

    @property
    def signed(self) -> bool:
        """Whether the file is marked as signed."""
        return bool(self.header.flags & layout.FILE_SIGNED)

    def data(self, block: Block) -> memoryview:
        return self.source.view(block.data_at, block.data_size)

    def metadata(self, block: Block) -> bytes:
        return self.source.read(block.data_at + block.data_size, block.metadata_size)

    def content(self, block: Block) -> PendingBlock:
        """The content of a block, to write it again."""
        source = self.source if self.source.mapped else None
        data = self.data(block)
        metadata = self.metadata(block)
        return PendingBlock(block.kind, data, metadata, block.block_id, block.timestamp, source)

    def is_lineage(self, block: Block) -> bool:
        return (
            block.kind == b"META"
            and block.metadata_size == len(layout.LINEAGE)
            and self.metadata(block) == layout.LINEAGE
        )

    def newest(self) -> Version | None:
        """The version recorded in the file's last block. Raises ValueError if it cannot be read."""
        if self._newest is None and self.blocks and self.is_lineage(self.blocks[-1]):
            self._newest = layout.decode_version(bytes(self.data(self.blocks[-1])), self.header.root.hex())
        return self._newest

    def versions(self) -> tuple[tuple[int, Version], ...]:
        """(block number, version) of each lineage block. Raises ValueError when one cannot be read."""
        return self.summarize(self.verified).versions

    def summarize(self, first: BlockSummary) -> BlockSummary:
        """Extend a summary of the first blocks to all. Raises ValueError when a lineage block cannot be read."""
        last_hash = first.last_hash
        tree = first.tree.copy()
        summaries = []
        for number, block in enumerate(self.blocks[first.count :], first.count):
            last_hash = block.content_hash
            tree.add(last_hash)
            if self.is_lineage(block):
                summaries.append((number, layout.decode_version(bytes(self.data(block)), tree.root.hex())))
        return BlockSummary(len(self.blocks), last_hash, tree, (*first.versions, *summaries))

    def tree(self) -> MerkleTree:
        """Return a new Merkle tree of all blocks."""
        verified = self.verified
        tree = verified.tree.copy()
        for block in self.blocks[verified.count :]:
            tree.add(block.content_hash)
        return tree


def public_key_of(security: dict[str, Any]) -> bytes | None:
    """The 32 bytes of a security section's key; None when it has no valid one."""
    text = security.get("public_key")
    try:
        raw = bytes.fromhex(text) if type(text) is str else b""
    except ValueError:
        return None
    return raw if len(raw) == 32 else None


def certificate_of(security: dict[str, Any], version: Version | None) -> bytes | None:
    """The signer's certificate, unverified: from the security section, or else from the file's latest version."""
    text = security.get(SECURITY_CERTIFICATE)
    if type(text) is str and re.fullmatch("[0-9a-f]{128}", text):
        return bytes.fromhex(text)
    return None if version is None else version.certificate


def read(source: InputBuffer) -> ParsedFile:
    """Parse a file. Raises ArtifactError, or a subclass: NotAnArtifact, ArtifactCorrupt."""
    raw = source.read(0, FILE_HEADER)
    header = check_header(raw, source.size, source.path)
    blocks = _blocks(source, header)
    provenance = _section(source, "provenance", header.provenance_at, header.security_at)
    try:
        security = load_object(_section(source, "security", header.security_at, header.index_at))
    except ValueError as error:
        _fail(source.path, "the security section", header.security_at, f"cannot be read: {error}")
    index = source.read(header.index_at, INDEX_ENTRY * header.blocks)
    footer = source.read(source.size - FOOTER, FOOTER)
    return ParsedFile(source, header, raw, blocks, provenance, security, index, footer)


def _blocks(source: InputBuffer, header: FileHeader) -> list[Block]:
    blocks = []
    at = FILE_HEADER
    end = header.provenance_at
    metadata_size = 0
    window = memoryview(b"")
    window_at = at
    for number in range(header.blocks):  # `check_header` compared it with the index
        if end - at < BLOCK_HEADER:
            _fail(source.path, f"block {number}", at, f"begins {end - at} bytes before the provenance")
        if at + BLOCK_HEADER > window_at + len(window):
            window = source.view(at, min(_WINDOW, end - at))
            window_at = at
        block = layout.unpack_block(at, window, at - window_at)
        if not BLOCK_HEADER + block.metadata_size <= block.size <= end - at:
            what = f"claims to have {block.size} bytes; {end - at} are available"
            _fail(source.path, f"block {number}", at, what)
        if (metadata_size := metadata_size + block.metadata_size) > MAX_ALL_METADATA:
            _too_large(source.path, "metadata", MAX_ALL_METADATA)
        blocks.append(block)
        at += block.size
    if at != end:
        _fail(source.path, "the provenance", end, f"begins {end - at} bytes after the last block")
    return blocks


def _section(source: InputBuffer, name: str, at: int, end: int) -> bytes:
    where = f"the {name} section"
    size = _U32.unpack(source.read(at, 4))[0] if end - at >= 4 else -1
    if at + 4 + size != end:
        _fail(source.path, where, at, f"claims to have {size} bytes; {end - at - 4} are available")
    if name == "security" and size > MAX_SECURITY:
        _fail(source.path, where, at, f"has {size} bytes; the limit is {MAX_SECURITY}")
    if size > MAX_PROVENANCE:
        _too_large(source.path, name, MAX_PROVENANCE)
    return source.read(at + 4, size)


def _too_large(path: str, what: str, limit: int) -> NoReturn:
    """Refuse a file that may be valid, but whose JSON would take ten times its size in memory."""
    raise ArtifactError(
        f"{path or 'the artifact'} has more than {limit} bytes of {what}, which is over the limit; write the file "
        "again with that content in data blocks",
        path=path,
    )


def check_header(raw: bytes, size: int, path: str) -> FileHeader:
    """Parse the file header of a file of `size` bytes, and check that its sections fit into the file.

    Raises NotAnArtifact, ArtifactCorrupt.
    """
    name = path or "the data"
    if not raw.startswith(layout.MAGIC):
        what = "is empty" if not size else "does not begin with 'MAIF'"
        raise NotAnArtifact(f"{name} is not an artifact: it {what}", path=path)
    if len(raw) < 8:
        _fail(path, "the file header", 0, f"is truncated after {size} bytes")
    if (version := struct.unpack(">HH", raw[4:8])) != (layout.MAJOR, layout.MINOR):
        raise NotAnArtifact(
            f"{name} is MAIF {version[0]}.{version[1]}, but laila reads only {layout.MAJOR}.{layout.MINOR}: "
            "convert it with the program that wrote it",
            path=path,
        )
    if size < FILE_HEADER + FOOTER + 8:
        _fail(path, "the file", size, f"is truncated: {size} bytes are too few for header and footer")
    header = layout.unpack_file_header(raw)
    end = size - FOOTER
    sections = (header.provenance_at, header.security_at, header.index_at)
    if not FILE_HEADER <= sections[0] < sections[1] < sections[2] <= end:
        _fail(path, "the file header", 128, f"puts sections at {sections} in a file of {size} bytes")
    if header.index_at + INDEX_ENTRY * header.blocks != end:
        problem = f"of {header.blocks} blocks does not end where the footer begins"
        _fail(path, "the index", header.index_at, problem)
    return header


def _fail(path: str, what: str, offset: int, problem: str) -> NoReturn:
    finding = f"{what} {problem} (offset {offset})"
    raise ArtifactCorrupt(
        f"{path or 'the artifact'} is damaged: {finding}; restore it from a replica or a copy",
        path=path,
        findings=(finding,),
    )
