"""The `Artifact` class: add content, then save, load and verify it.

A loaded artifact returns no content until it has been verified. Saving with the same key keeps the old blocks byte for
byte. Saving with another key verifies everything and signs it all again, because a file has only one signer.

The public MAIF library has two versions of its simple interface: the one in its documentation, and the one in its
`maif_api` module. The methods here accept the arguments of both; *Coming from MAIF* in the docs lists the differences.

The `add_` methods, which turn values into blocks, are in the base class `AddsItems`, and the properties that only
describe the file in `SavedFile`. Encrypting, reading and saving all use the unsaved blocks, so they stay together.
"""

from __future__ import annotations

import math
import os
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from types import EllipsisType
from typing import Any, Self

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila.artifacts import layout, provenance
from laila.artifacts.file_writer import FileIdentity, FileOutput, FileWriter, Saved, excerpt
from laila.artifacts.input_buffer import READ_UP_TO, InputBuffer
from laila.artifacts.items import contents
from laila.artifacts.items.adding import AddsItems
from laila.artifacts.items.contents import PendingBlock
from laila.artifacts.items.encryption import CIPHER, PRIVATE, ItemKey, check_bool, key_id_of
from laila.artifacts.keyword_aliases import keyword_aliases
from laila.artifacts.layout import Version
from laila.artifacts.reading import ParsedFile, read
from laila.artifacts.saved_file import SavedFile
from laila.artifacts.signing import Signer, ascii_agent_id, check_agent_id, default_signer
from laila.artifacts.trust import TrustSet
from laila.artifacts.verification import UNSIGNED, Finding, Verification, raise_for, untrusted
from laila.errors import ArtifactError, BadValue
from laila.system.files.paths import file_path
from laila.trust.identity import Identity
from laila.trust.secret import check_secret

Key = Signer | Identity | Ed25519PrivateKey
DEFAULT_AGENT = "default-agent"


class UnsignedWarning(UserWarning):
    """Issued when an artifact is saved with `sign=False`, so that neither author nor content can be proved."""


class Artifact(AddsItems, SavedFile):
    """A signed file of text, JSON, Python values, binary data and embeddings, with a record of who added what.

    The constructor creates an empty artifact. Use `Artifact.load` to open an existing one. Any number of threads may
    read an artifact, but only one at a time may add to it.

    Example:
        >>> from laila.artifacts import Artifact
        >>> artifact = Artifact("analyst")
        >>> item_id = artifact.add_text("Revenue rose by 4%.", title="Summary")
        >>> loaded = Artifact.from_bytes(artifact.to_bytes())
        >>> loaded.verify(), loaded.texts
        (True, ['Revenue rose by 4%.'])

    Args:
        agent_id: The agent that owns the artifact: printable ASCII, at most 55 bytes.
        enable_privacy: If True, encrypt every item that is added without `encrypt=False`. The setting is stored in
            the file. Defaults to True if `secret` is given.
        secret: The secret from which the encryption key is derived, as for `unlock`. If omitted, the key is derived
            from the identity of this node or user.

    Raises:
        BadName: `agent_id` is not valid.
        BadValue: `secret` was given together with `enable_privacy=False`.
        WeakSecret: `secret` is too weak, or is None. An unset variable must not silently turn encryption off.
    """

    _unlisted = "known_valid"

    def __init__(
        self,
        agent_id: str | FileIdentity = DEFAULT_AGENT,
        enable_privacy: bool | None = None,
        *,
        secret: str | EllipsisType = ...,
    ) -> None:
        if not isinstance(agent_id, FileIdentity):
            agent_id = FileIdentity(check_agent_id(agent_id))
        super().__init__()
        self._identity = agent_id
        self._drafts: list[PendingBlock] = []
        self._key: ItemKey | None = None
        self._next_version: Version | None = None
        self._written_valid = False
        """Whether this object serialized its document in memory while `known_valid` was true."""
        private = (
            secret is not ... if enable_privacy is None else check_bool("enable_privacy", enable_privacy)
        )
        if secret is not ...:
            if not private:
                raise BadValue(
                    "a secret makes the artifact private; add unencrypted items with encrypt=False"
                )
            self.unlock(secret)
        elif private:
            self._make_private(ItemKey(None))

    @classmethod
    def create(cls, agent_id: str) -> Artifact:
        """Return a new, empty artifact. Equivalent to `Artifact(agent_id)`."""
        return cls(agent_id)

    @classmethod
    @keyword_aliases(filepath="path")
    def load(
        cls, path: str | os.PathLike[str], *, trust: TrustSet | None = None, read_up_to: int = READ_UP_TO
    ) -> Artifact:
        """Load an artifact from a file. Its content is verified before any of it is returned.

        Args:
            path: The `.maif` file.
            trust: If given, verify the whole file now, and require a signer in this set.
            read_up_to: Files larger than this many bytes are memory-mapped instead of read.

        Raises:
            OSError: The file cannot be opened or read.
            NotAnArtifact: It is not a MAIF file of version 2.1.
            ArtifactCorrupt: It is damaged.
            Unsigned: `trust` was given and the file is not signed.
            UntrustedSigner: `trust` was given and does not contain the signer.
        """
        return cls._from_buffer(InputBuffer.open(path, read_up_to=read_up_to), trust)

    @classmethod
    def from_bytes(
        cls, data: bytes | bytearray | memoryview, *, trust: TrustSet | None = None, path: str = ""
    ) -> Artifact:
        """Load an artifact from a buffer, which must not change while in use. `path` appears only in messages."""
        return cls._from_buffer(InputBuffer(memoryview(data).toreadonly(), path), trust)

    @classmethod
    def _from_buffer(cls, source: InputBuffer, trust: TrustSet | None) -> Artifact:
        document = read(source)
        header = document.header
        did = header.did.rstrip(b"\0").decode("utf-8", "replace")
        signer = document.security.get("signer_id")
        agent = did.removeprefix(layout.DID_PREFIX)
        if agent == did == document.security.get("signer_did") and type(signer) is str:
            agent = signer  # other programs write both a DID of any method and a plain name
        artifact = cls(FileIdentity(agent, header.file_id, header.creator_id, header.created))
        artifact._document = document
        if trust is not None:
            artifact._require(trust)
        return artifact

    # ---- identity and state ----

    @property
    def agent_id(self) -> str:
        """The agent that owns the artifact."""
        return self._identity.agent_id

    @property
    def estimated_size(self) -> int:
        """The number of bytes that a save would write, excluding a few hundred for each new version."""
        saved_size = 0 if self._document is None else self._document.source.size
        return saved_size + sum(draft.size for draft in self._drafts)

    @property
    def changed(self) -> bool:
        """Whether anything has been added since the artifact was loaded or saved."""
        return bool(self._drafts)

    @property
    def name(self) -> str | None:
        """The name in the artifact's lineage, as set by a store or by `name_as`, or None."""
        return super().name

    @name.setter
    def name(self, name: str) -> None:
        raise BadValue(f"a name is signed together with a version number: call name_as({name!r}, sequence=1)")

    @property
    def file_id(self) -> str:
        """The id of the file, as 32 hex digits. All versions share it."""
        return self._identity.file_id.hex()

    @property
    def created(self) -> float:
        """The creation time in seconds since the epoch, by the author's clock."""
        return self._identity.created / 1e6

    @property
    def modified(self) -> float:
        """The time of the last save in seconds since the epoch, by the writer's clock. Initially `created`."""
        return self.created if self._document is None else self._document.header.modified / 1e6

    @property
    def known_valid(self) -> bool:
        """Whether a signed save of this artifact is certain to pass verification.

        False if its file has not been verified yet, or if it refers to a memory-mapped file, which could change.
        """
        old = self._document
        return (
            (old is None or ((self._written_valid or self._findings == []) and not old.source.mapped))
            and all(draft.source is None for draft in self._drafts)
            and provenance.is_plain_agent_id(self.agent_id)
        )

    @property
    def is_writable(self) -> bool:
        """False if another program named the agent in a form that laila cannot write. A `copy` can be saved."""
        own = layout.DID_PREFIX + ascii_agent_id(self.agent_id)
        return self._document is None or self._document.header.did.rstrip(b"\0") == own.encode()

    def __repr__(self) -> str:
        try:
            version = self.version
            blocks = 0 if self._document is None else len(self._document.blocks)
        except ArtifactError:
            return f"<Artifact of {self.agent_id!r}, damaged>"
        named = f" {version.name!r} version {version.sequence}" if version is not None else ""
        changed = ", changed" if self._drafts else ""
        return f"<Artifact of {self.agent_id!r}{named}, {blocks + len(self._drafts)} blocks{changed}>"

    # ---- adding ----

    def _add(self, kind: bytes, data: InputBuffer, metadata: bytes, encrypt: bool | None = None) -> str:
        contents.check_size(data.size)  # a view reads the whole file
        view: Any = data.view(0, data.size)
        draft = PendingBlock(kind, view, metadata, source=data if data.mapped else None)
        contents.check_size(draft.size)
        if encrypt is None:  # after `unlock` too, because any writer of the file can remove its first block
            encrypt = self._private or (self._key is not None and self._key.origin == "secret")
        if check_bool("encrypt", encrypt):
            draft = self._own_key().encrypt(draft)
        with self._lock:
            self._drafts.append(draft)
        return draft.block_id.hex()

    @contextmanager
    def _all_or_nothing(self) -> Iterator[None]:
        with self._lock:
            before = len(self._drafts)
            try:
                yield
            except BaseException:
                del self._drafts[before:]
                raise

    # ---- encryption ----

    def unlock(self, secret: str) -> Self:
        """Encrypt and decrypt with the key derived from `secret`, and return the artifact itself.

        From now on, this object encrypts every item that is added without `encrypt=False`. A new artifact that has no
        items becomes private. If `unlock` is never called, the key is derived from the identity of this node or user.

        Raises:
            WeakSecret: The secret is too weak.
            Denied: The artifact is encrypted with a different key.
            ArtifactCorrupt: The file fails verification.
        """
        key = ItemKey(check_secret(secret))
        with self._lock:
            if self._document is None and all(map(_marks_private, self._drafts)):
                self._make_private(key)
            else:
                self._adopt(key)
        return self

    def _own_key(self) -> ItemKey:
        return self._key or self._adopt(ItemKey(None))

    def _adopt(self, key: ItemKey) -> ItemKey:
        """Use this key, unless the artifact has another one: with two, no reader could list all items."""
        for block in self._items():
            if key_id := bytes(block.data) if _marks_private(block) else key_id_of(block):
                key.require(key_id, self.path or "")
                break
        self._key = key
        return key

    def _make_private(self, key: ItemKey) -> None:
        """Begin a new artifact with the block that names its key."""
        self._drafts = [PendingBlock(b"META", key.id, PRIVATE)]
        self._key = key

    @property
    def _private(self) -> bool:
        """Whether the artifact's first block marks it as private."""
        drafts = self._drafts  # read before the document, which a save replaces first
        document = self._document
        if document is None or not document.blocks:
            return bool(drafts) and _marks_private(drafts[0])
        return document.blocks[0].kind == b"META" and _marks_private(document.content(document.blocks[0]))

    @property
    def enable_privacy(self) -> bool:
        """Whether the artifact is private. Assigning it raises BadValue."""
        return self._private

    @enable_privacy.setter
    def enable_privacy(self, value: bool) -> None:
        raise BadValue(
            "privacy cannot be changed later; use create_maif(enable_privacy=True), or add items with encrypt=True"
        )

    def get_privacy_report(self) -> dict[str, Any]:
        """Return `privacy_enabled`, `total_blocks`, `encrypted_blocks` and `cipher` in a dict. No key is needed."""
        key_ids = [key_id_of(block) for block in self._items() if not _marks_private(block)]
        encrypted = len(key_ids) - key_ids.count(None)
        return {
            "privacy_enabled": self._private,
            "total_blocks": len(key_ids),
            "encrypted_blocks": encrypted,
            "cipher": CIPHER if encrypted else None,
        }

    # ---- reading ----

    def get_content_list(self, *, decrypt: bool = True, decode: bool = True) -> list[dict[str, Any]]:
        """Return all items, in the order in which they were added.

        Args:
            decrypt: If False, an encrypted item has the type "encrypted" and its ciphertext as content.
            decode: If False, an item of the type "value" has its encoded bytes as content.

        Returns:
            A dict for each item, with the keys `index`, `type`, `title`, `text`, `content`, `metadata` and `id`.

        Raises:
            ArtifactCorrupt: The file fails verification.
            Denied: An item is encrypted with a key that this program does not have.
            UnsupportedType: A value needs a package or a class that is missing or different here.
            Corrupt: An item is marked as a value, but its writer stored something else.
        """
        items = map(contents.expanded, self._stored_items(decrypt))
        return list(map(contents.decoded, items) if decode else items)

    def _stored_items(
        self, decrypt: bool = True, describe: Callable[[int, PendingBlock], dict[str, Any]] = contents.item
    ) -> list[dict[str, Any]]:
        items: list[dict[str, Any]] = []
        for block in self._items():
            if key_id_of(block) is None:
                if not _marks_private(block):
                    items.append(describe(len(items), block))
            elif decrypt:
                items.append(describe(len(items), self._own_key().decrypt(block, self.path or "")))
            else:
                items.append(describe(len(items), block) | {"type": "encrypted"})
        return items

    def _items(self) -> Iterator[PendingBlock]:
        """Verify the file, and yield its blocks except the lineage, followed by the unsaved blocks."""
        document = self._document
        if document is not None:
            self._require_verified()
            yield from (
                document.content(block) for block in document.blocks if not document.is_lineage(block)
            )
        yield from self._drafts

    @property
    def texts(self) -> list[str]:
        """The text items in order, excluding JSON items. Raises the same errors as `get_content_list`."""
        return [item["text"] for item in self._stored_items() if item["type"] == "text"]

    @property
    def values(self) -> list[Any]:
        """New copies of the values added with `add_value`, in order. Raises the same errors as `get_content_list`."""
        return [contents.decoded(item)["content"] for item in self._stored_items() if item["type"] == "value"]

    def search(self, query: str, top_k: int = 5) -> list[dict[str, Any]]:
        """Return the `top_k` items whose title and text best match `query`, each with a positive `score`.

        Ranking uses BM25, which compares words, not meanings. Every call reads all items, and raises the same errors as
        `get_content_list`.
        """
        from laila.artifacts.items.search import ranked  # compiles patterns that few programs need

        return [
            contents.decoded(contents.expanded(item)) for item in ranked(self._stored_items(), query, top_k)
        ]

    @property
    def file_info(self) -> dict[str, Any]:
        """A dict with the agent, counts of the unencrypted items and, once loaded or saved, the header's fields.

        `embedding_count` counts the vectors whose dimensions are known. Times are in microseconds since the epoch.
        Raises ArtifactCorrupt.
        """
        items = self.get_content_list(decrypt=False, decode=False)
        types = Counter(item["type"] for item in items)
        vectors = (item["content"] for item in items if item["type"] == "embeddings")
        info = {
            "agent_id": self.agent_id,
            "text_count": types["text"],
            "embedding_count": sum(len(rows) for rows in vectors if getattr(rows, "ndim", 0) == 2),
            "binary_count": types["binary"] + types["image"] + types["video"] + types["audio"],
        }
        if (document := self._document) is None:
            return info
        header = document.header
        return info | {
            "file_id": header.file_id.hex(),
            "creator_id": header.creator_id.hex(),
            "agent_did": header.did.rstrip(b"\0").decode("utf-8", "replace"),
            "version": f"{layout.MAJOR}.{layout.MINOR}",
            "created": header.created,
            "modified": header.modified,
            "block_count": header.blocks,
            "merkle_root": header.root.hex(),
            "is_signed": document.signed,
            "is_finalized": bool(header.flags & layout.FILE_FINAL),
            "key_algorithm": document.security.get("key_algorithm"),
        }

    def summary(self) -> str:
        """Return a few readable lines about the agent, the file and the items. Raises ArtifactCorrupt."""
        types = Counter(item["type"] for item in self.get_content_list(decrypt=False, decode=False))
        lines = [f"Agent: {self.agent_id}"]
        if self._document is not None:
            lines.append(
                f"File: {self.path or 'in memory'}, {'signed' if self._document.signed else 'not signed'}"
            )
        counts = ", ".join(f"{count} {name}" for name, count in types.items()) or "none"
        return "\n".join([*lines, f"Items: {counts}{' (not all saved)' if self.changed else ''}"])

    # ---- versions and copies ----

    def name_as(
        self,
        name: str,
        *,
        sequence: int,
        parent: str = "",
        fence: int = 0,
        tombstone: bool = False,
        plain_files: tuple[str, ...] = (),
        expires: float | None = None,
    ) -> None:
        """Set the name and version number for the next save. Stores call this for you.

        Without this call, saving a changed artifact continues its lineage, if it has one.

        Args:
            name: The artifact's name.
            sequence: The version number, starting at 1.
            parent: The Merkle root of the previous version, in hex.
            fence: The fencing token under which the version is published.
            tombstone: Whether the version records that the name was deleted.
            plain_files: See `Version`. Defaults to those of the artifact's current version.
            expires: See `Version`; `math.inf` means never. Defaults to that of the artifact's current version.

        Raises:
            BadName: `name` is not a valid name.
            BadValue: Another argument is out of range.
        """
        version = Version(
            name, sequence, parent, fence, tombstone=tombstone, plain_files=plain_files, expires=expires
        )
        with self._lock:
            self._next_version = version

    def copy(self, agent_id: str | None = None) -> Artifact:
        """Return a new artifact with the same items and no history, to continue under another name or agent.

        A non-ASCII agent id written by another program is converted to ASCII. Raises ArtifactCorrupt or BadName.
        """
        other = Artifact(ascii_agent_id(self.agent_id) if agent_id is None else agent_id)
        other._key = self._key
        for item in self._items():
            other._drafts.append(PendingBlock(item.kind, item.data, item.metadata, source=item.source))
        return other

    def _earlier_version(self, sequence: int) -> Artifact | None:
        """Return the version with this number, if it is this one or in its lineage. Raises ArtifactCorrupt."""
        document = self._document
        if document is None or self.sequence == sequence:
            return None if document is None else self
        self._require_verified()
        for block, version in document.versions():
            if version.sequence == sequence:
                earlier = Artifact(self._identity)
                earlier._document = excerpt(document, block + 1, version.root)
                earlier._findings = self._findings  # the verification of this file has covered all of it
                return earlier
        return None

    def _detached(self) -> Artifact:
        """Return a second object in the same state, which can be saved without changing this one."""
        with self._lock:
            other = Artifact(self._identity)
            other._document = self._document
            other._findings = self._findings
            other._unusual = self._unusual
            other._drafts = [*self._drafts]
            other._key = self._key
            other._written_valid = self._written_valid
            return other

    def __deepcopy__(self, memo: dict[int, object]) -> Artifact:
        with self._lock:
            other = self._detached()
            # A save writes their offsets into them.
            other._drafts = [replace(draft) for draft in self._drafts]
            other._next_version = self._next_version
            return other

    def _continue_from(self, saved: Artifact, before: Artifact) -> None:
        """Become the version that was saved from the earlier state `before`. Items added since stay unsaved."""
        with self._lock:
            written = {draft.block_id for draft in before._drafts}
            self._drafts = [draft for draft in self._drafts if draft.block_id not in written]
            self._identity = saved._identity
            self._document = saved._document
            self._next_version = None
            self._findings = saved._findings
            self._written_valid = saved._written_valid

    # ---- verifying ----

    def check(self, trust: TrustSet | None = None) -> list[Finding]:
        """Verify the artifact, and return a `Finding` for every problem. The list is empty if there is none.

        With `trust`, an untrusted signer is a problem too. An artifact that was never saved is reported as unsigned.
        """
        document = self._document
        if document is None:
            return [Finding(UNSIGNED, "the artifact", "was never saved, so it is not signed", 0)]
        findings = list(self._verify_once(document))
        if self._drafts:
            findings.append(Finding(UNSIGNED, "the artifact", "has unsaved content", document.source.size))
        if any(finding.kind == UNSIGNED for finding in findings):
            return findings
        key = document.public_key
        signer_id = document.security.get("signer_id")
        return findings + untrusted(
            trust, key, self.certificate, document.header.security_at, f"{str(signer_id)[:80]!r} with "
        )

    def verify(self, trust: TrustSet | None = None) -> bool:
        """Return whether the artifact is intact and signed by the key that it names.

        Anyone can sign a file, so pass `trust` to require a trusted key as well. `check` explains a False result.
        """
        return not self.check(trust)

    def verify_integrity(self, trust: TrustSet | None = None) -> bool:
        """Equivalent to `verify`, because integrity cannot be proved without a signature."""
        return self.verify(trust)

    def _require(self, trust: TrustSet | None = None) -> None:
        """Verify the artifact, and raise ArtifactCorrupt, Unsigned or UntrustedSigner if that fails."""
        if findings := self.check(trust):
            raise_for(
                findings, self.path or "", None if self._document is None else self._document.public_key
            )

    # ---- saving ----

    @keyword_aliases(filepath="path")
    def save(
        self,
        path: str | os.PathLike[str],
        sign: bool = True,
        key: Key | None = None,
        *,
        durable: bool = True,
        before_publish: Callable[[], None] | None = None,
        read_up_to: int = READ_UP_TO,
    ) -> Saved:
        """Write the artifact atomically: a reader, or a crash, sees either the old file or the new one.

        Args:
            path: The file to write.
            sign: If False, write only hashes and issue an UnsignedWarning. Hashes detect accidental damage but not
                tampering, the author is unknown, and `verify` returns False.
            key: The signing key. Defaults to the identity of this node or user, certified with the secret in
                LAILA_SECRET_FILE if that is set, so that the cluster's stores trust the file.
            durable: If False, skip fsync. After a power failure the file may then be missing or incomplete, which
                `verify` detects.
            before_publish: Called just before the rename. If it raises, the old file is kept.
            read_up_to: A file larger than this many bytes is memory-mapped afterwards, as by `load`.

        Returns:
            The path, Merkle root, digest, size and version number of the file.

        Raises:
            StorageError: The file could not be written. The old version is intact.
            ArtifactCorrupt: The loaded file fails verification.
            BadValue: The arguments are invalid, or the version does not follow the loaded one.
        """
        target = file_path(path, "the file of an artifact")
        if not target.name or "\0" in str(target):
            raise BadValue(
                f"{os.fspath(path)!r} does not name a file; pass the path of the .maif file to write"
            )
        signer = self._signer(sign, key, stacklevel=4)  # `keyword_aliases` adds a frame
        with self._lock, FileOutput(target, read_up_to) as output:
            added = len(self._drafts)
            requested = self._next_version
            writer = self._make_writer(signer)
            if writer is None:
                output.write_at(0, [self._file_bytes()])
            else:
                written = read(writer.write(output))  # before it replaces the old version: it may be damaged
            output.publish(durable=durable, before=before_publish)
            if writer is not None:
                self._adopt_written(written, added, requested)
            assert self._document is not None
            size = self._document.source.size
            return Saved(os.fspath(target), self.root, self.digest, size, self.sequence)

    def to_bytes(self, sign: bool = True, key: Key | None = None) -> bytes:
        """Return the bytes that `save` would write, and leave the artifact in the same state as after a save."""
        signer = self._signer(sign, key)
        with self._lock:
            added = len(self._drafts)
            requested = self._next_version
            writer = self._make_writer(signer)
            if writer is None:
                assert self._document is not None
                return self._document.source.read(0, self._document.source.size)
            known_valid = self.known_valid and signer is not None
            data = writer.to_bytes()
            self._adopt_written(read(InputBuffer(data, self.path or "")), added, requested)
            self._written_valid = known_valid
            return data

    def _signer(self, sign: bool, key: Key | None, stacklevel: int = 3) -> Signer | None:
        if sign:
            if key is None:
                return default_signer()
            return key if isinstance(key, Signer) else Signer(key)
        if key is not None:
            raise BadValue("a key cannot be combined with sign=False; omit one of them")
        warnings.warn(
            "saved without signatures: the author of this artifact cannot be proved, and a modified copy can have "
            "valid hashes",
            UnsignedWarning,
            stacklevel=stacklevel,
        )
        return None

    def _make_writer(self, signer: Signer | None) -> FileWriter | None:
        """The writer for the next version; None when nothing changed."""
        old = self._document
        same_signer = (
            old is not None
            and old.signed == (signer is not None)
            and old.public_key == (None if signer is None else signer.public_key)
        )
        drafts = [*self._drafts]
        version = self._version(signer)
        certificate = signer.certificate if signer is not None and version is None else None
        if old is not None:
            if same_signer and self._findings is None:  # its blocks are copied with their signatures
                self._raise_for_damage(Verification(old).content())
            else:
                self._require_verified()
            is_unchanged = same_signer and not drafts and version is None and not old.is_excerpt
            if is_unchanged and certificate in (None, self.certificate):
                return None
            if not self.is_writable:
                raise BadValue(
                    f"{self.path or 'this artifact'} belongs to {self.agent_id!r}, which another program wrote in a "
                    "form that laila can read but not write; continue with a copy()"
                )
        if version is not None:
            drafts.append(PendingBlock(b"META", version.encode(), layout.LINEAGE))
        sign_again = old is not None and not same_signer
        return FileWriter(self._identity, signer, drafts, old, sign_again, certificate)

    def _version(self, signer: Signer | None) -> Version | None:
        version = self._next_version
        before = self.version
        if version is None:
            if before is None or not self._drafts:
                return None
            version = Version(before.name, before.sequence + 1, before.root, before.fence)
        elif before is not None and (
            (version.name, version.sequence, version.parent)
            != (before.name, before.sequence + 1, before.root)
            or version.fence < before.fence
        ):
            raise BadValue(
                f"version {version.sequence} of {version.name!r} does not follow version {before.sequence} of "
                f"{before.name!r}, the current version of this artifact; to continue under another name, use copy()"
            )
        certificate = "" if signer is None or signer.certificate is None else signer.certificate.hex()
        plain_files = version.plain_files or (() if before is None else before.plain_files)
        expires = version.expires
        if expires is None and before is not None:
            expires = before.expires
        if expires == math.inf:
            expires = None
        return replace(
            version, at=time.time(), certificate_hex=certificate, plain_files=plain_files, expires=expires
        )

    def _adopt_written(self, written: ParsedFile, added: int, requested: Version | None) -> None:
        """Switch to the file that was just written. Like any other file, it is verified when it is used.

        It contains the first `added` drafts and the version `requested`. Blocks added during the write are kept for the
        next save.
        """
        self._document = written
        self._drafts = self._drafts[added:]
        self._next_version = None if self._next_version is requested else self._next_version
        self._findings = None
        self._written_valid = False


def _marks_private(block: PendingBlock) -> bool:
    return block.kind == b"META" and block.metadata == PRIVATE
