"""The part of a growing artifact that this process has already verified.

Each version of an artifact begins with the blocks and the provenance of the version before. If a file has the same key
and identity as one that passed verification, and its blocks and provenance begin with the same bytes (by SHA-256), the
checks of those bytes would give the same result again. Verification then resumes after them. Every byte is still read
and hashed, and the header, the footer and the trust in the signer are checked for each file.

The Merkle root could not identify a prefix, because it covers neither the signatures nor the provenance. Nor can a long
history be compacted: MAIF's provenance must describe every block from the first, and records who added what.
"""

from __future__ import annotations

import hashlib
import threading
from dataclasses import dataclass, field
from typing import Any

from laila.artifacts.canonical import content_hash
from laila.artifacts.layout import FILE_HEADER
from laila.artifacts.reading import NO_BLOCKS, BlockSummary, ParsedFile
from laila.system.runtime.forks import unlocked_in_child

MIN_VERSIONS = 8
"""The fewest versions for which a prefix is kept.

A shorter history is quick to verify, and most such artifacts never grow.
"""
MAX_BODY = 64 << 20
"""Maximum size in bytes of a prefix's blocks, each of which is copied once to compute it."""
MAX_BLOCKS = 1 << 16
"""Maximum number of blocks in all prefixes together. A block takes about 400 bytes here."""


@dataclass(frozen=True, slots=True)
class VerifiedPrefix:
    """The blocks and provenance entries of a file without findings. The default is the empty prefix of every file."""

    blocks: BlockSummary = NO_BLOCKS
    index: bytes = b""
    body_size: int = 0
    body_hash: hashlib._Hash = field(default_factory=hashlib.sha256)
    provenance_size: int = 0
    """The bytes of the provenance without its closing bracket, where the next version continues."""
    provenance_hash: hashlib._Hash = field(default_factory=hashlib.sha256)
    last_entry: dict[str, Any] | None = None

    def begins(self, document: ParsedFile) -> bool:
        """Whether the document's blocks and provenance begin with the bytes that were verified."""
        if FILE_HEADER + self.body_size > document.header.provenance_at:
            return False
        body = document.source.view(FILE_HEADER, self.body_size)
        provenance = memoryview(document.provenance)[: self.provenance_size]
        return (
            hashlib.sha256(body).digest() == self.body_hash.digest()
            and hashlib.sha256(provenance).digest() == self.provenance_hash.digest()
        )

    def extended(
        self, document: ParsedFile, blocks: BlockSummary, last_entry: dict[str, Any] | None
    ) -> VerifiedPrefix | None:
        """Return the prefix that covers all of a verified document, or None if its file has changed since."""
        body_hash = self.body_hash.copy()
        provenance_hash = self.provenance_hash.copy()
        for block in document.blocks[self.blocks.count :]:
            # Another process can change a mapped file at any time, so the copy that is hashed is checked again.
            data = bytes(document.data(block))
            metadata = document.metadata(block)
            if content_hash(data, metadata) != block.content_hash:
                return None
            for part in (block.header, data, metadata):
                body_hash.update(part)
        provenance_hash.update(memoryview(document.provenance)[self.provenance_size : -1])
        return VerifiedPrefix(
            blocks=blocks,
            index=document.index,
            body_size=document.header.provenance_at - FILE_HEADER,
            body_hash=body_hash,
            provenance_size=len(document.provenance) - 1,
            provenance_hash=provenance_hash,
            last_entry=last_entry,
        )


EMPTY = VerifiedPrefix()


class PrefixCache:
    """The last verified prefix of each artifact, for those that were verified most recently. Thread-safe."""

    def __init__(self) -> None:
        self._prefixes: dict[tuple[object, ...], VerifiedPrefix] = {}
        self._blocks = 0
        self._mutex = unlocked_in_child(threading.Lock())

    def find(self, document: ParsedFile) -> VerifiedPrefix | None:
        """Return the prefix with which this document begins, if there is one."""
        prefix = self._prefixes.get(_key(document))
        return prefix if prefix is not None and prefix.begins(document) else None

    def keep(self, document: ParsedFile, prefix: VerifiedPrefix) -> None:
        """Replace the prefix of this document's artifact, and evict the oldest ones above `MAX_BLOCKS`."""
        key = _key(document)
        with self._mutex:
            self._blocks += prefix.blocks.count - self._prefixes.pop(key, EMPTY).blocks.count
            self._prefixes[key] = prefix
            while self._prefixes and self._blocks > MAX_BLOCKS:
                self._blocks -= self._prefixes.pop(next(iter(self._prefixes))).blocks.count


def _key(document: ParsedFile) -> tuple[object, ...]:
    """Everything outside the blocks and the provenance on which their checks depend."""
    header = document.header
    return document.public_key, header.file_id, header.creator_id, header.created
