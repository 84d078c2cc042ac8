"""Write a file from blocks: hash, chain, sign, and write every byte once.

Existing blocks that the same key signed are copied unchanged, after the footer and the Merkle root have been verified,
so that no damage is signed. Small files are built in memory and written with one call. A large block is written first
and signed in place, because its signature covers it in one piece. Meanwhile another core hashes it.

A file is written under a temporary name, in the directory where it will be published: by fsync, rename, and fsync of
the directory. A crash at any instruction leaves the old version or the new one.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from laila.artifacts import layout
from laila.artifacts.canonical import MAX_ALL_METADATA, MerkleTree, content_hash
from laila.artifacts.input_buffer import READ_UP_TO, InputBuffer
from laila.artifacts.items.contents import PendingBlock, check_size, metadata_of, new_id, now_us, text_data
from laila.artifacts.layout import FILE_HEADER, FOOTER, NO_HASH, NO_SIGNATURE, Block, FileHeader, Version
from laila.artifacts.provenance import Chain, finalizes, parse, sign_again
from laila.artifacts.reading import MAX_PROVENANCE, SECURITY_CERTIFICATE, ParsedFile, certificate_of, read
from laila.artifacts.signing import SIGNATURE_COST, Signer, check_agent_id, did_of, run_jobs
from laila.codec import Buffer
from laila.errors import ArtifactCorrupt, BadValue
from laila.system.files import staging
from laila.system.files.durable_files import TEMPORARY, fsync, hand_over, reported, sync_directory
from laila.system.files.maps import map_file
from laila.system.files.mounts import mount_of
from laila.system.memory import buffers
from laila.system.runtime.interrupts import ignoring

LARGE_BLOCK = 1 << 20
"""Blocks of at least this many bytes are signed in place."""
IN_MEMORY_LIMIT = 16 << 20
"""Smaller blocks are joined in memory when together they have fewer bytes than this."""
_CHUNK = 8 << 20
_MAX_BUFFERS = 512
"""Maximum number of buffers in one system call; the kernel accepts 1024."""


class FileOutput:
    """A temporary file next to `path`. Leaving the context removes it, unless it was published.

    It is mapped only when no other kernel uses the file system. On a network volume, accessing a mapped file while the
    server is down kills the process instead of raising an error.
    """

    def __init__(self, path: Path, read_up_to: int = READ_UP_TO) -> None:
        self.path = path
        self._read_up_to = read_up_to
        self._temporary = path.with_name(f".{path.name}.{secrets.token_hex(6)}{TEMPORARY}")
        self._descriptor = -1
        self._published = False
        self.signs_in_place = False

    def __enter__(self) -> FileOutput:
        with reported(f"write {self.path}"), ExitStack() as undo:
            self._descriptor = os.open(
                self._temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666
            )
            undo.callback(self.__exit__)
            with contextlib.suppress(FileNotFoundError):  # there is no old version
                os.fchmod(self._descriptor, stat.S_IMODE(self.path.stat().st_mode))
            hand_over(self._temporary)
            undo.pop_all()
        return self

    def check_mappable(self) -> None:
        """Find out whether this file may be mapped. Small files do not need it."""
        with ignoring(OSError):  # StorageError is an OSError; without /proc the file is not mapped
            self.signs_in_place = mount_of(self.path.parent).one_kernel

    def __exit__(self, *exc: object) -> None:
        with ignoring(OSError):  # an unreachable volume has already raised its error
            os.close(self._descriptor)
        if not self._published:
            with ignoring(OSError):
                self._temporary.unlink()

    def write_at(self, at: int, pieces: Sequence[Buffer]) -> None:
        with reported(f"write {self.path}"):
            for begin in range(0, len(pieces), _MAX_BUFFERS):
                at = self._write(
                    at, [memoryview(piece).cast("B") for piece in pieces[begin : begin + _MAX_BUFFERS]]
                )

    def _write(self, at: int, views: list[memoryview]) -> int:
        while views:
            # macOS refuses a write of 2 GiB or more.
            alone = len(views[0]) > _CHUNK or sum(map(len, views)) >= 1 << 31
            head = [views[0][:_CHUNK]] if alone else views
            count = os.pwritev(self._descriptor, head, at)
            at += count
            while views and count >= len(views[0]):
                count -= len(views.pop(0))
            if views and count:
                views[0] = views[0][count:]
        return at

    def mapped(self) -> InputBuffer | None:
        """Map the bytes written so far, to sign large blocks in place. Return None if mapping is not allowed."""
        if not self.signs_in_place:
            return None
        with reported(f"map {self._temporary}"):
            size = os.fstat(self._descriptor).st_size
            return InputBuffer(map_file(self._descriptor, size), str(self.path))

    def source(self) -> InputBuffer:
        """The written bytes, read through the open descriptor: another process may soon replace the file at `path`.

        As in `InputBuffer.open`, only a large file is mapped.
        """
        with reported(f"read {self._temporary} back"):
            size = os.fstat(self._descriptor).st_size
            if self.signs_in_place and size > self._read_up_to:
                return InputBuffer(map_file(self._descriptor, size), str(self.path), is_file=True)
            return InputBuffer(buffers.read(self._descriptor, size), str(self.path))

    def publish(self, *, durable: bool, before: Callable[[], None] | None) -> None:
        """Rename the file to `path`. If `before` raises, the old file is kept."""
        with reported(f"write {self.path}"):
            if durable:
                fsync(self._descriptor)
        if before is not None:
            before()
        with reported(f"publish {self.path}"):
            staging.rename(self._temporary, self.path)
        self._published = True
        if durable:
            with reported(
                f"make {self.path} durable (it is in place, but a power failure may bring the old one back)"
            ):
                sync_directory(self.path.parent)


@dataclass(frozen=True, slots=True)
class FileIdentity:
    """The identity of a file, the same in all its versions."""

    agent_id: str
    file_id: bytes = field(default_factory=new_id)
    creator_id: bytes = field(default_factory=new_id)
    created: int = field(default_factory=now_us)


@dataclass(frozen=True, slots=True)
class Saved:
    """The result of `Artifact.save`. It can be used wherever a path is expected.

    Example:
        >>> import tempfile
        >>> from laila.artifacts import Artifact
        >>> saved = Artifact("analyst").save(tempfile.mkdtemp() + "/report.maif")
        >>> saved.path.endswith("report.maif"), saved.sequence
        (True, 0)

    Attributes:
        path: The file that was written.
        root: Its Merkle root, in hex.
        digest: The SHA-256 of everything before the footer, in hex.
        size: Its size in bytes.
        sequence: Its version number, or 0 if it has no lineage.
    """

    path: str
    root: str
    digest: str
    size: int
    sequence: int

    def __fspath__(self) -> str:
        return self.path

    __str__ = __fspath__


@dataclass(slots=True)
class FileWriter:
    """Writes one file. The blocks of `old` come first; with `sign_again` they are signed with the new key."""

    identity: FileIdentity
    signer: Signer | None
    drafts: Sequence[PendingBlock]
    old: ParsedFile | None = None
    sign_again: bool = False
    certificate: bytes | None = None
    """The signer's certificate, if no new lineage block has it."""
    blocks: list[PendingBlock] = field(default_factory=list)
    """The blocks to sign: `drafts`, and with `sign_again` the old ones before them."""
    body_end: int = 0
    """The offset at which the blocks end."""
    root: bytes = NO_HASH

    @property
    def _append_offset(self) -> int:
        return FILE_HEADER if self.old is None else self.old.header.provenance_at

    @property
    def small(self) -> bool:
        """Whether the file is built in memory."""
        if any(map(_is_large, self.drafts)):
            return False
        return (
            sum(draft.size for draft in self.drafts) + (self._append_offset if self.sign_again else 0)
            < IN_MEMORY_LIMIT
        )

    def to_bytes(self) -> bytes:
        """The whole file."""
        self._sign()
        return b"".join(self._pieces())

    def write(self, output: FileOutput) -> InputBuffer:
        """Write the whole file to `output`, and return its bytes."""
        if self.small and self.old is None:
            data = self.to_bytes()
            output.write_at(0, [data])
            return InputBuffer(data, str(output.path))
        output.check_mappable()
        self._sign(None if self.small else output)
        pieces = self._pieces()
        if self.small:
            output.write_at(0, pieces)
        else:
            output.write_at(0, pieces[: 1 if self.old is None or self.sign_again else 2])
            for block in self.blocks:  # `_sign` has written the bodies of the large ones
                body = [] if _is_large(block) else [block.data, block.metadata]
                output.write_at(block.offset, [block.header, *body])
            output.write_at(self.body_end, pieces[-4:])
        return output.source()

    # ---- blocks ----

    def _plan(self) -> None:
        """Give each block its place in the file."""
        old = [] if self.old is None else self.old.blocks
        metadata = [block.metadata_size for block in old] + [len(draft.metadata) for draft in self.drafts]
        if sum(metadata) > MAX_ALL_METADATA:
            raise BadValue(
                f"more than {MAX_ALL_METADATA} bytes of metadata in one artifact; move some into the data"
            )
        self.blocks = [*self.drafts]
        at = self._append_offset
        if self.old is not None and self.sign_again:
            self.blocks = [*map(self.old.content, old), *self.drafts]
            at = FILE_HEADER
        for block in self.blocks:
            check_size(block.size)
            block.offset = at
            at += block.size
        self.body_end = at

    def _hash(self, block: PendingBlock) -> None:
        block.digest = content_hash(block.data, block.metadata)

    def _chain(self) -> None:
        """Link each block to the one before it, and compute the Merkle root."""
        tree = MerkleTree()
        previous = NO_HASH
        if self.old is not None and self.old.blocks and not self.sign_again:
            tree = self.old.tree()
            previous = self.old.blocks[-1].content_hash
        for block in self.blocks:
            block.previous = previous
            previous = block.digest
            tree.add(block.digest)
        self.root = tree.root

    def _sign(self, output: FileOutput | None = None) -> None:
        """Hash, chain and sign the blocks. With `output`, the bodies of large ones are written there meanwhile."""
        self._plan()
        cost = sum(block.size for block in self.blocks)
        jobs = [partial(self._hash, block) for block in self.blocks]
        large = [] if output is None else list(filter(_is_large, self.blocks))
        if output is not None:
            jobs += [partial(output.write_at, block.data_at, [block.data, block.metadata]) for block in large]
        with self._trimming():
            run_jobs(jobs, cost=cost)
        self._chain()
        written = output.mapped() if output is not None and large else None
        heads = [partial(self._sign_header, block, written) for block in self.blocks]
        with self._trimming(written):
            run_jobs(heads, cost=cost + SIGNATURE_COST * len(heads))

    def _unsigned(self, block: PendingBlock) -> Block:
        """The fields of a block's header, without its signature."""
        flags = layout.BLOCK_IMMUTABLE | (layout.BLOCK_SIGNED if self.signer is not None else 0)
        ids = (block.timestamp, block.block_id, block.previous, block.digest)
        return Block(block.offset, block.size, block.kind, flags, 1, *ids, NO_SIGNATURE, len(block.metadata))

    def _sign_header(self, block: PendingBlock, written: InputBuffer | None) -> None:
        """Sign a block and make its header. `written` has the bodies of large blocks."""
        fields = self._unsigned(block)
        if self.signer is not None:
            if written is None or not _is_large(block):
                raw = self.signer.sign(buffers.joined((fields.signed_header, block.data, block.metadata)))
            else:
                with written.message(fields.signed_header, fields.data_at, fields.body_size) as message:
                    raw = self.signer.sign(message)
            fields = fields._replace(signature=layout.signature_field(raw))
        block.header = fields.header

    # ---- the rest ----

    def _pieces(self) -> list[Buffer]:
        """The whole file, in order."""
        pieces: list[Buffer] = []
        if self.old is not None and not self.sign_again:
            pieces.append(self.old.source.view(FILE_HEADER, self._append_offset - FILE_HEADER))
        for block in self.blocks:
            pieces += [block.header, block.data, block.metadata]
        now = max(now_us(), self.identity.created, *(block.timestamp for block in self.blocks), 0)
        before = b"" if self.old is None or self.sign_again else self.old.index
        index = (self._unsigned(block).index_entry for block in self.blocks)
        sections = [
            _length_prefixed(self._provenance(now)),
            _length_prefixed(self._security(now)),
            before + b"".join(index),
        ]
        pieces = [self._file_header(now, sections), *pieces, *sections]
        digest = hashlib.sha256()
        with self._trimming():
            for piece in pieces:
                digest.update(piece)
        size = sum(map(len, pieces)) + FOOTER
        return [*pieces, layout.pack_footer(size, digest.digest())]

    def _provenance(self, now: int) -> bytes:
        sign = None if self.signer is None else self.signer.sign
        if self.old is None:
            chain = Chain(self._signer_id, sign)
            chain.genesis(self.identity.created, self.identity.file_id, self.identity.creator_id)
        else:
            try:
                raw = sign_again(self.old.provenance, sign) if self.sign_again else self.old.provenance
                chain = Chain(self._signer_id, sign, raw)
            except ValueError as error:
                raise ArtifactCorrupt(
                    f"{self.old.path or 'the artifact'} must not be used: its provenance cannot be read: {error}",
                    path=self.old.path,
                ) from error
        for draft in self.drafts:
            block_type = layout.type_name(draft.kind)
            chain.added(draft.timestamp, block_type, draft.digest, draft.block_id, len(draft.data))
        chain.finalized(now, self.root, self._count)
        raw = chain.finish()
        if len(raw) > MAX_PROVENANCE:
            raise BadValue(
                f"its provenance has grown to {len(raw)} bytes; start a new artifact with the same content"
            )
        return raw

    @property
    def _signer_id(self) -> str:
        return (self.signer.agent_id if self.signer is not None else None) or self.identity.agent_id

    @property
    def _count(self) -> int:
        return len(self.drafts) + (0 if self.old is None else len(self.old.blocks))

    def _security(self, now: int) -> bytes:
        algorithm = "none" if self.signer is None else "Ed25519"
        section: dict[str, Any] = {
            "signer_id": self._signer_id,
            "signer_did": did_of(self._signer_id),
            "public_key": "" if self.signer is None else self.signer.public_key.hex(),
            "key_algorithm": algorithm,
            "signature_algorithm": algorithm,
            "signed_at": 0 if self.signer is None else now,
        }
        if self.certificate is not None:
            section[SECURITY_CERTIFICATE] = self.certificate.hex()
        return json.dumps(section).encode("ascii")

    def _file_header(self, now: int, sections: Sequence[bytes]) -> bytes:
        at = self.body_end
        signed = layout.FILE_SIGNED if self.signer is not None else 0
        header = FileHeader(
            flags=layout.FILE_FINAL | layout.FILE_PROVENANCE | signed,
            created=self.identity.created,
            modified=now,
            file_id=self.identity.file_id,
            creator_id=self.identity.creator_id,
            did=layout.did_field(self.identity.agent_id),
            blocks=self._count,
            provenance_at=at,
            security_at=at + len(sections[0]),
            index_at=at + len(sections[0]) + len(sections[1]),
            root=self.root,
        ).pack()
        field = NO_SIGNATURE if self.signer is None else layout.signature_field(self.signer.sign(header))
        return header + field + bytes(4)

    def _trimming(self, written: InputBuffer | None = None) -> contextlib.AbstractContextManager[object]:
        """Release the pages of mapped sources that were read, until the context ends."""
        old = None if self.old is None else self.old.source
        sources = [written, old, *[block.source for block in self.blocks]]
        if not any(sources):
            return contextlib.nullcontext()
        stack = ExitStack()
        for source in {id(source): source for source in sources}.values():
            if source is not None and source.mapped:
                stack.enter_context(source.trimming())
        return stack


def _is_large(block: PendingBlock) -> bool:
    return block.size >= LARGE_BLOCK


def _length_prefixed(section: bytes) -> bytes:
    return len(section).to_bytes(4, "big") + section


def excerpt(document: ParsedFile, count: int, root: str) -> ParsedFile:
    """Return the earlier version with this root, which consists of the first `count` blocks of a verified file.

    Its blocks and its provenance keep the signatures of that file. Nothing of the later versions is in it.
    """
    last = document.blocks[count - 1]
    body_end = last.offset + last.size
    entries = parse(document.provenance)
    end = next((at for at, entry in enumerate(entries) if finalizes(entry, root)), None)
    if end is None:
        raise ArtifactCorrupt("its provenance does not end each of its versions", path=document.path)
    chain = _length_prefixed(json.dumps(entries[: end + 1]).encode("ascii"))
    fields = dict(document.security)
    if certificate := certificate_of(document.security, document.newest()):
        fields[SECURITY_CERTIFICATE] = certificate.hex()  # that in the lineage may be another signer's
    security = _length_prefixed(json.dumps(fields).encode("ascii"))
    header = document.header._replace(
        modified=max(entries[end]["timestamp"], 0),
        blocks=count,
        provenance_at=body_end,
        security_at=body_end + len(chain),
        index_at=body_end + len(chain) + len(security),
        root=bytes.fromhex(root),
    )
    pieces: list[Buffer] = [
        header.pack().ljust(FILE_HEADER, b"\0"),
        document.source.view(FILE_HEADER, body_end - FILE_HEADER),
        chain,
        security,
        document.index[: count * layout.INDEX_ENTRY],
    ]
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    footer = layout.pack_footer(sum(map(len, pieces)) + FOOTER, digest.digest())
    earlier = read(InputBuffer(buffers.joined([*pieces, footer])))
    earlier.is_excerpt = True
    return earlier


def signed_text(agent_id: str, name: str, title: str, text: str, signer: Signer) -> bytes:
    """Return the first version of an artifact with one text. Unlike an `Artifact`, it does not parse its output."""
    identity = FileIdentity(check_agent_id(agent_id))
    version = Version(name, 1, "", 0, time.time(), (signer.certificate or b"").hex())
    contents = (
        (b"TEXT", text_data(text), metadata_of(title, None)),
        (b"META", version.encode(), layout.LINEAGE),
    )
    drafts = [PendingBlock(*content, timestamp=identity.created) for content in contents]
    return FileWriter(identity, signer, drafts).to_bytes()
