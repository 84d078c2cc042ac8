"""An artifact: add content, save, load and verify it.

Several threads may use one artifact, but only one at a time may add to it.

A loaded artifact returns no content before it was verified. Saving with the same key keeps the old blocks byte for
byte. Another key signs everything again, after everything was verified, because a file has only one signer.
"""

from __future__ import annotations

import functools
import io
import os
import threading
import time
import uuid
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from numbers import Real
from pathlib import Path
from types import EllipsisType
from typing import Any, ParamSpec, Self, TypeVar

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila.artifacts import contents, layout, provenance
from laila.artifacts.canonical import parse_metadata
from laila.artifacts.contents import Metadata, PendingBlock, Title
from laila.artifacts.encryption import CIPHER, PRIVATE, ItemKey, check_bool, key_id_of
from laila.artifacts.file_writer import FileIdentity, FileOutput, FileWriter, Saved
from laila.artifacts.input_buffer import READ_UP_TO, InputBuffer
from laila.artifacts.layout import Version, Versioned
from laila.artifacts.reading import ParsedFile, read
from laila.artifacts.signing import Signer, ascii_agent_id, check_agent_id, default_identity
from laila.artifacts.trust import TrustSet
from laila.artifacts.verification import UNSIGNED, Finding, Verification, raise_for, untrusted
from laila.common.secret import check_secret
from laila.errors import ArtifactCorrupt, ArtifactError, BadValue, UnsupportedType
from laila.peering.transport.identity import Identity

P = ParamSpec("P")
T = TypeVar("T")
Key = Signer | Identity | Ed25519PrivateKey
DEFAULT_AGENT = "default-agent"


def keyword_aliases(**aliases: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Let a function take keyword arguments under other names too, given as `other="ours"`."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            for alias in aliases:
                if alias in kwargs:
                    if aliases[alias] in kwargs:
                        raise BadValue(
                            f"{alias}= is another name for {aliases[alias]}=; give only one of them"
                        )
                    kwargs[aliases[alias]] = kwargs.pop(alias)
            return function(*args, **kwargs)

        return call

    return decorate


def now_us() -> int:
    """Microseconds of the epoch."""
    return time.time_ns() // 1000


class UnsignedWarning(UserWarning):
    """An artifact was saved without signatures."""


class Artifact(Versioned):
    """Content with its provenance: a new, empty artifact of this agent (printable ASCII, at most 55 bytes).

    `enable_privacy=True` makes it private: it encrypts every item that is added without `encrypt=False`, also after it
    was loaded again. `secret`, as for `unlock`, makes it private too. Raises: BadName, BadValue, WeakSecret (also for
    `secret=None`: an unset variable must not turn encryption off).
    """

    def __init__(
        self,
        agent_id: str | FileIdentity = DEFAULT_AGENT,
        enable_privacy: bool | None = None,
        *,
        secret: str | EllipsisType = ...,
    ) -> None:
        if not isinstance(agent_id, FileIdentity):
            agent_id = FileIdentity(
                check_agent_id(agent_id), uuid.uuid4().bytes, uuid.uuid4().bytes, now_us()
            )
        self._identity = agent_id
        self._document: ParsedFile | None = None
        """The document that was loaded or saved last."""
        self._drafts: list[PendingBlock] = []
        self._key: ItemKey | None = None
        self._lock = threading.RLock()
        self._next_version: Version | None = None
        self._findings: list[Finding] | None = None
        self._unusual: list[Finding] = []
        self._written_valid = False
        """Whether this object made its document in memory while it was `known_valid`."""
        private = (
            secret is not ... if enable_privacy is None else check_bool("enable_privacy", enable_privacy)
        )
        if secret is not ...:
            if not private:
                raise BadValue("a secret makes the artifact private; add its open items with encrypt=False")
            self.unlock(secret)
        elif private:
            self._make_private(ItemKey(None))

    @classmethod
    def create(cls, agent_id: str) -> Artifact:
        """The same as `Artifact(agent_id)`."""
        return cls(agent_id)

    @classmethod
    @keyword_aliases(filepath="path")
    def load(
        cls, path: str | os.PathLike[str], *, trust: TrustSet | None = None, read_up_to: int = READ_UP_TO
    ) -> Artifact:
        """Load the artifact in a file. Its content is verified before any of it is returned.

        With `trust` everything is verified now, also the signer. Files over `read_up_to` bytes are mapped, not read.
        Raises: OSError unchanged (FileNotFoundError, …), NotAnArtifact, UnsupportedVersion, ArtifactCorrupt; with
        `trust` also Unsigned and UntrustedSigner.
        """
        return cls._from_buffer(InputBuffer.open(path, read_up_to=read_up_to), trust)

    @classmethod
    def from_bytes(
        cls, data: bytes | bytearray | memoryview, *, trust: TrustSet | None = None, path: str = ""
    ) -> Artifact:
        """The artifact in a buffer, which must not change while it is used. `path` is for messages."""
        return cls._from_buffer(InputBuffer(memoryview(data).toreadonly(), path), trust)

    @classmethod
    def _from_buffer(cls, source: InputBuffer, trust: TrustSet | None) -> Artifact:
        document = read(source)
        header = document.header
        did, signer = header.did.rstrip(b"\0").decode("utf-8", "replace"), document.security.get("signer_id")
        agent = did.removeprefix(layout.DID_PREFIX)
        if agent == did == document.security.get("signer_did") and type(signer) is str:
            agent = signer  # other programs write both a DID of any method and a plain name
        artifact = cls(FileIdentity(agent, header.file_id, header.creator_id, header.created))
        artifact._document = document
        if trust is not None:
            artifact.require(trust)
        return artifact

    # ---- identity and state ----

    @property
    def agent_id(self) -> str:
        """The agent that the artifact belongs to."""
        return self._identity.agent_id

    @property
    def path(self) -> str | None:
        """The path that it was loaded from or saved to last."""
        return None if self._document is None else self._document.path or None

    @property
    def estimated_size(self) -> int:
        """The bytes that a save would write, without the few hundred that each version adds."""
        saved_size = 0 if self._document is None else self._document.source.size
        return saved_size + sum(draft.size for draft in self._drafts)

    @property
    def changed(self) -> bool:
        """Whether something was added since it was loaded or saved."""
        return bool(self._drafts)

    @property
    def name(self) -> str | None:
        """The name in its lineage, which a store or `name_as` gave it."""
        return super().name

    @name.setter
    def name(self, name: str) -> None:
        raise BadValue(f"a name is signed together with a version number: call name_as({name!r}, sequence=1)")

    @property
    def file_id(self) -> str:
        """The file's id, the same in all versions; 32 hex digits."""
        return self._identity.file_id.hex()

    @property
    def created(self) -> float:
        """The time of its creation, in seconds of the epoch by its author's clock."""
        return self._identity.created / 1e6

    @property
    def modified(self) -> float:
        """The time of the last save, in seconds of the epoch by its writer's clock; `created` before the first save."""
        return self.created if self._document is None else self._document.header.modified / 1e6

    @property
    def root(self) -> str:
        """The Merkle root of the version that was loaded or saved last, in hex; empty before."""
        return "" if self._document is None else self._document.header.root.hex()

    @property
    def digest(self) -> str:
        """SHA-256 of all bytes before the footer, as the footer says; hex, empty before it was saved."""
        return "" if self._document is None else layout.footer_digest(self._document.footer).hex()

    @property
    def signer(self) -> str | None:
        """The public key that signed the version that was loaded or saved last, in hex."""
        key = None if self._document is None else self._document.public_key
        return None if key is None else key.hex()

    @property
    def signer_id(self) -> str | None:
        """The signer's id, as the signer wrote it into the file."""
        if self._document is None or self.signer is None:
            return None
        return str(self._document.security.get("signer_id"))

    @property
    def version(self) -> Version | None:  # type: ignore[override]  # Versioned only reads it
        """The newest version in its lineage. Raises ArtifactCorrupt when the lineage cannot be read."""
        document = self._document
        return None if document is None else self._parsed("its lineage", document.newest)

    @property
    def history(self) -> tuple[Version, ...]:
        """The versions in its lineage, oldest first. Raises ArtifactCorrupt when verification fails."""
        if self._document is None:
            return ()
        self._require_verified()
        return tuple(version for _, version in self._parsed("a lineage block", self._document.versions))

    @property
    def provenance(self) -> list[dict[str, Any]]:
        """The signed entries that say which agent did what, as loaded or saved last. Raises ArtifactCorrupt."""
        if self._document is None:
            return []
        self._require_verified()
        return self._parsed("its provenance", partial(provenance.parse, self._document.provenance))

    @property
    def known_valid(self) -> bool:
        """Whether a signed save of it is sure to pass verification.

        False if its file was not verified yet, or if it has bytes in a mapped file, which may change meanwhile.
        """
        old = self._document
        return (
            (old is None or ((self._written_valid or self._findings == []) and not old.source.mapped))
            and all(draft.source is None for draft in self._drafts)
            and provenance.is_plain_agent_id(self.agent_id)
        )

    def __repr__(self) -> str:
        try:
            version, blocks = self.version, 0 if self._document is None else len(self._document.blocks)
        except ArtifactError:
            return f"<Artifact of {self.agent_id!r}, damaged>"
        named = f" {version.name!r} version {version.sequence}" if version is not None else ""
        changed = ", changed" if self._drafts else ""
        return f"<Artifact of {self.agent_id!r}{named}, {blocks + len(self._drafts)} blocks{changed}>"

    def _parsed(self, what: str, parse: Callable[[], T]) -> T:
        """The result of `parse`. Raises its ValueError as ArtifactCorrupt."""
        try:
            return parse()
        except ValueError as error:
            message = f"{self.path or 'the artifact'}: {what} cannot be read: {error}"
            raise ArtifactCorrupt(message, path=self.path or "") from error

    # ---- adding ----

    @keyword_aliases(content="text")
    def add_text(
        self,
        text: str,
        title: Title = None,
        metadata: Metadata = None,
        *,
        encrypt: bool | None = None,
        anonymize: bool = False,
    ) -> str:
        """Add a text. `anonymize=True` raises BadValue."""
        if anonymize:
            raise BadValue(
                "anonymize=True is refused: patterns miss names and addresses, and the text would only look "
                "anonymous; remove personal data before add_text, or hide the whole text with encrypt=True"
            )
        data = InputBuffer(contents.text_data(text))
        return self._add(b"TEXT", data, contents.metadata_of(title, metadata), encrypt)

    def add_json(
        self, value: Any, title: Title = None, metadata: Metadata = None, *, encrypt: bool | None = None
    ) -> str:
        """Add a value as JSON text; `get_content_list` gives the value back as `content`."""
        raw = contents.metadata_of(title, metadata, **{contents.CONTENT_TYPE: contents.JSON})
        return self._add(b"TEXT", InputBuffer(contents.json_data(value)), raw, encrypt)

    @keyword_aliases(name="title")
    def add_binary(
        self, data: Any, title: Title = None, metadata: Metadata = None, *, encrypt: bool | None = None
    ) -> str:
        """Add bytes: a buffer, which is copied unless it is `bytes`, or the file at a Path, which must not change until
        the artifact is saved. Raises: BadValue from 4 GiB on, OSError.
        """
        return self._add(b"BINA", contents.binary_data(data), contents.metadata_of(title, metadata), encrypt)

    @keyword_aliases(path="data", image_path="data")
    def add_image(
        self,
        data: Any,
        title: Title = None,
        metadata: Metadata = None,
        *,
        extract_metadata: bool = False,
        encrypt: bool | None = None,
    ) -> str:
        """Add an encoded image: bytes, or the file at a path (text or Path), as `add_binary` does.

        The metadata gets `filename`; with `extract_metadata=True` also `format`, `mime_type`, `width` and `height`,
        which Pillow reads. That raises BadConfig without Pillow, and BadValue when they cannot be read.
        """
        return self._add_media(
            b"IMAG", data, contents.merge_title(title, metadata), extract_metadata, encrypt
        )

    @keyword_aliases(path="data", video_path="data")
    def add_video(
        self,
        data: Any,
        title: Title = None,
        metadata: Metadata = None,
        *,
        extract_metadata: bool = False,
        encrypt: bool | None = None,
    ) -> str:
        """Add an encoded video, like `add_image`. PyAV extracts `codec`, `width`, `height` and `duration` (seconds)."""
        return self._add_media(
            b"VIDE", data, contents.merge_title(title, metadata), extract_metadata, encrypt
        )

    def _add_media(
        self, kind: bytes, data: Any, labels: dict[str, Any], extract: bool, encrypt: bool | None
    ) -> str:
        file = Path(data) if isinstance(data, str | os.PathLike) else None
        source = contents.binary_data(data if file is None else file)
        fields = {} if file is None else {"filename": file.name}
        if extract:
            from laila.artifacts.media import describe  # few programs need it

            with io.BytesIO(source.view(0, source.size)) if file is None else file.open("rb") as opened:
                fields |= describe(opened, video=kind == b"VIDE")
        return self._add(kind, source, contents.metadata_of(None, fields | labels), encrypt)

    @keyword_aliases(embeddings="vectors")
    def add_embeddings(
        self,
        vectors: Any,
        title: Title = None,
        metadata: Metadata = None,
        *,
        model_name: str | None = None,
        compress: bool = False,
        encrypt: bool | None = None,
    ) -> str:
        """Add vectors as float32, shape (rows, dimensions): lists of numbers, or a 2-D array.

        `model_name` is kept in the metadata as `model`. `compress=True` compresses them without loss, if that makes
        the item smaller; other MAIF programs then see a binary block.
        """
        data, rows, dimensions = contents.embedding_data(vectors)
        fields = {"count": rows, "dimensions": dimensions, "dtype": "float32", "byte_order": "little"}
        if model_name is not None:
            fields["model"] = model_name
        kind = b"EMBD"
        if compress and (smaller := contents.compressed(data)) is not None:
            kind, data, fields[contents.CONTENT_TYPE] = b"BINA", smaller, contents.COMPRESSED
        return self._add(kind, InputBuffer(data), contents.metadata_of(title, metadata, **fields), encrypt)

    def add_multimodal(
        self,
        content: Mapping[str, Any],
        title: Title = None,
        metadata: Metadata = None,
        *,
        use_acam: bool = False,
        encrypt: bool | None = None,
    ) -> str:
        """Add several kinds at once, all or none, and return the id of the first item.

        The keys `text`, `image_path`, `video_path` and `embeddings` (one vector, or rows) become an item each, and all
        other keys one JSON item. Each item gets the title, the metadata, the map under the key `metadata`, and a common
        random id as `multimodal`. `use_acam=True` raises BadValue.
        """
        if use_acam:
            raise BadValue(
                "use_acam=True is refused: laila has no model that computes attention between the parts; leave it "
                "out, and give the vectors of your own model under the key 'embeddings'"
            )
        if not isinstance(content, Mapping):
            raise UnsupportedType(
                f"add_multimodal takes a map such as {{'text': …}}, not {type(content).__name__}"
            )
        rest = dict(content)
        shared = contents.merge_title(title, metadata) | contents.merge_title(
            None, rest.pop("metadata", None)
        )
        shared["multimodal"] = uuid.uuid4().hex
        if _is_vector(rest.get("embeddings")):
            rest["embeddings"] = [rest["embeddings"]]
        kinds: dict[str, Callable[..., str]] = {
            "text": self.add_text,
            "image_path": self.add_image,
            "video_path": self.add_video,
            "embeddings": self.add_embeddings,
        }
        parts = [(add, rest.pop(key)) for key, add in kinds.items() if rest.get(key) is not None]
        if rest or not parts:
            parts.append((self.add_json, rest))
        with self._lock:
            before = len(self._drafts)
            try:
                ids = [add(value, shared, encrypt=encrypt) for add, value in parts]
            except BaseException:
                del self._drafts[before:]
                raise
        return ids[0]

    def _add(self, kind: bytes, data: InputBuffer, metadata: bytes, encrypt: bool | None = None) -> str:
        contents.check_size(data.size)  # a view reads the whole file
        view: Any = data.view(0, data.size)
        draft = PendingBlock(
            kind, view, metadata, uuid.uuid4().bytes, now_us(), data if data.mapped else None
        )
        contents.check_size(draft.size)
        if encrypt is None:  # also after `unlock`: any writer of the file can remove its first block
            encrypt = self._private or (self._key is not None and self._key.origin == "secret")
        if check_bool("encrypt", encrypt):
            draft = self._own_key().encrypt(draft)
        with self._lock:
            self._drafts.append(draft)
        return draft.block_id.hex()

    # ---- encryption ----

    def unlock(self, secret: str) -> Self:
        """Encrypt and decrypt with the key that is derived from this secret, and return the artifact.

        From now on this object encrypts every item that is added without `encrypt=False`. A new artifact without
        items becomes private. Without a secret the key is derived from the identity of this node or user.
        Raises: WeakSecret, Denied when the artifact has another key, ArtifactCorrupt.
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
        self._key, self._drafts = key, [PendingBlock(b"META", key.id, PRIVATE, uuid.uuid4().bytes, now_us())]

    @property
    def _private(self) -> bool:
        """Whether its first block marks it as private."""
        drafts = self._drafts  # before the document: a save replaces the document first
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
            "privacy is chosen at the start: create_maif(enable_privacy=True); or add with encrypt=True"
        )

    def get_privacy_report(self) -> dict[str, Any]:
        """`privacy_enabled`, the counts `total_blocks` and `encrypted_blocks` of items, and `cipher`. Needs no key."""
        key_ids = [key_id_of(block) for block in self._items() if not _marks_private(block)]
        encrypted = len(key_ids) - key_ids.count(None)
        return {
            "privacy_enabled": self._private,
            "total_blocks": len(key_ids),
            "encrypted_blocks": encrypted,
            "cipher": CIPHER if encrypted else None,
        }

    # ---- reading ----

    def get_content_list(self, *, decrypt: bool = True) -> list[dict[str, Any]]:
        """All items in order: maps with index, type, title, text, content, metadata, id.

        With `decrypt=False` an encrypted item has the type "encrypted", and its ciphertext as content.
        Raises: ArtifactCorrupt when the loaded file fails verification, Denied without the key of an item.
        """
        items: list[dict[str, Any]] = []
        for block in self._items():
            if key_id_of(block) is None:
                if not _marks_private(block):
                    items.append(contents.item(len(items), block))
            elif decrypt:
                items.append(contents.item(len(items), self._own_key().decrypt(block, self.path or "")))
            else:
                items.append(contents.item(len(items), block) | {"type": "encrypted"})
        return items

    def _items(self) -> Iterator[PendingBlock]:
        """The blocks of the file, which is verified first, without its lineage; then those that were added since."""
        document = self._document
        if document is not None:
            self._require_verified()
            yield from (
                document.content(block) for block in document.blocks if not document.is_lineage(block)
            )
        yield from self._drafts

    @property
    def texts(self) -> list[str]:
        """The texts in order, without JSON items. Raises as `get_content_list`."""
        return [item["text"] for item in self.get_content_list() if item["type"] == "text"]

    def search(self, query: str, top_k: int = 5) -> list[dict[str, Any]]:
        """The `top_k` items whose titles and texts match the words of `query` best, each with a `score` above 0.

        The ranking is BM25: it compares words, not meanings. Each call reads all items. Raises as `get_content_list`.
        """
        from laila.artifacts.search import ranked  # compiles patterns that few programs need

        return ranked(self.get_content_list(), query, top_k)

    @property
    def blocks(self) -> list[dict[str, Any]]:
        """All blocks of the file as stored, also its lineage; empty before the first save. Raises ArtifactCorrupt.

        Each has index, type (its four letters as a big-endian number), size (bytes), hash (hex) and metadata.
        """
        if (document := self._document) is None:
            return []
        self._require_verified()
        return [
            {
                "index": index,
                "type": int.from_bytes(block.kind, "big"),
                "size": block.size,
                "hash": block.content_hash.hex(),
                "metadata": parse_metadata(document.metadata(block)),
            }
            for index, block in enumerate(document.blocks)
        ]

    @property
    def file_info(self) -> dict[str, Any]:
        """The agent, counts of the items that are not encrypted, and after a load or save the file header's fields.

        `embedding_count` counts vectors of known dimensions; times are microseconds of the epoch.
        Raises ArtifactCorrupt.
        """
        items = self.get_content_list(decrypt=False)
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
        """A few lines for people: the agent, the file and the number of items of each type. Raises ArtifactCorrupt."""
        types = Counter(item["type"] for item in self.get_content_list(decrypt=False))
        lines = [f"Agent: {self.agent_id}"]
        if self._document is not None:
            lines.append(
                f"File: {self.path or 'in memory'}, {'signed' if self._document.signed else 'not signed'}"
            )
        counts = ", ".join(f"{count} {name}" for name, count in types.items()) or "none"
        return "\n".join([*lines, f"Items: {counts}{' (not all saved)' if self.changed else ''}"])

    # ---- versions and copies ----

    def name_as(
        self, name: str, *, sequence: int, parent: str = "", fence: int = 0, tombstone: bool = False
    ) -> None:
        """Make the next save version `sequence` of `name`, after the version with Merkle root `parent` (hex).

        With `tombstone` the version is a tombstone: it records that the name was forgotten.
        Without this call, saving a changed artifact that has a lineage continues it. Raises: BadName, BadValue.
        """
        version = Version(name, sequence, parent, fence, tombstone=tombstone)
        with self._lock:
            self._next_version = version

    def copy(self, agent_id: str | None = None) -> Artifact:
        """A new artifact with this one's items, without its history: to continue under another name or agent.

        An agent id from another program that is not ASCII is changed to ASCII. Raises: ArtifactCorrupt, BadName.
        """
        other = Artifact(ascii_agent_id(self.agent_id) if agent_id is None else agent_id)
        other._key = self._key
        for item in self._items():
            other._drafts.append(replace(item, block_id=uuid.uuid4().bytes, timestamp=now_us()))
        return other

    def as_loaded(self) -> Artifact:
        """Another object for the file that was loaded or saved last, which is not parsed or verified again."""
        other = Artifact(self._identity)
        other._document, other._findings, other._unusual = self._document, self._findings, self._unusual
        return other

    # ---- verifying ----

    def check(self, trust: TrustSet | None = None) -> list[Finding]:
        """All errors with their places; empty when there are none. With `trust` also whether the signer is trusted.

        An artifact that was never saved has the finding that it is unsigned.
        """
        document = self._document
        if document is None:
            return [Finding(UNSIGNED, "the artifact", "was never saved, so it is not signed", 0)]
        findings = list(self._verify_once(document))
        if self._drafts:
            findings.append(
                Finding(
                    UNSIGNED, "the artifact", "has content that was added and not saved", document.source.size
                )
            )
        if any(finding.kind == UNSIGNED for finding in findings):
            return findings
        key, signer_id = document.public_key, document.security.get("signer_id")
        try:
            version = document.newest()
        except ValueError:
            version = None
        return findings + untrusted(
            trust, key, version, document.header.security_at, f"{str(signer_id)[:80]!r} with "
        )

    @property
    def unusual(self) -> list[Finding]:
        """Features that other programs write and laila does not, such as agents without did:maif.

        They are read nevertheless. `copy` makes an artifact without them.
        """
        if self._document is not None:
            self._verify_once(self._document)
        return list(self._unusual)

    def _verify_once(self, document: ParsedFile) -> list[Finding]:
        with self._lock:
            if self._findings is None:
                check = Verification(document)
                self._findings, self._unusual = check.run(), check.unusual
            return self._findings

    def verify(self, trust: TrustSet | None = None) -> bool:
        """Whether it is undamaged and signed by the key that it names; with `trust` also whether the key is trusted."""
        return not self.check(trust)

    def verify_integrity(self, trust: TrustSet | None = None) -> bool:
        """The same as `verify`: without a signature there is no proof of integrity."""
        return self.verify(trust)

    def is_tampered(self, trust: TrustSet | None = None) -> bool:
        """Whether the file that was loaded or saved last fails `verify`. An unsigned file does: it proves nothing."""
        if self._document is None:
            return False
        self._verify_once(self._document)
        return not self.as_loaded().verify(trust)  # without what was added since

    def require(self, trust: TrustSet | None = None) -> None:
        """Verify it as `check` does. Raises: ArtifactCorrupt, Unsigned, UntrustedSigner."""
        if findings := self.check(trust):
            raise_for(
                findings, self.path or "", None if self._document is None else self._document.public_key
            )

    def _require_verified(self) -> None:
        """Verify it before content is returned; an unsigned file is accepted. Raises ArtifactCorrupt."""
        assert self._document is not None
        if findings := self._verify_once(self._document):
            self._raise_for_damage(findings)

    def _raise_for_damage(self, findings: list[Finding]) -> None:
        raise_for([finding for finding in findings if finding.kind != UNSIGNED], self.path or "", None)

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
        """Write it to `path`, atomically: readers and crashes see the old file or the new one.

        `key` signs; None is the identity of this node or user. `sign=False` writes hashes only: they detect accidental
        damage, but not a deliberate change, the author is unknown, and `verify` returns False (UnsignedWarning is
        issued). `durable=False` omits fsync: after a power cut the file may be missing or incomplete, which `verify`
        detects. `before_publish` is called right before the rename; if it raises, the old file stays. A file
        over `read_up_to` bytes is mapped afterwards, as by `load`, and not read back into memory.
        Raises: StorageError (the old version is intact), ArtifactCorrupt when the loaded file fails verification,
        BadValue.
        """
        target = Path(path)
        if not target.name or "\0" in str(target):
            raise BadValue(f"{os.fspath(path)!r} names no file; give the path of the .maif file to write")
        signer = self._signer(sign, key, stacklevel=4)  # `keyword_aliases` adds a frame
        with self._lock, FileOutput(target, read_up_to) as output:
            added, requested = len(self._drafts), self._next_version
            writer = self._make_writer(signer)
            if writer is None:
                assert self._document is not None
                output.write_at(0, [self._document.source.view(0, self._document.source.size)])
            else:
                written = read(writer.write(output))  # before it replaces the old version: it may be damaged
            output.publish(durable=durable, before=before_publish)
            if writer is not None:
                self._adopt_written(written, added, requested)
            assert self._document is not None
            size = self._document.source.size
            return Saved(os.fspath(target), self.root, self.digest, size, self.sequence)

    def to_bytes(self, sign: bool = True, key: Key | None = None) -> bytes:
        """The file that `save` would write. Afterwards the artifact is in the same state as after a save."""
        signer = self._signer(sign, key)
        with self._lock:
            added, requested = len(self._drafts), self._next_version
            writer = self._make_writer(signer)
            if writer is None:
                assert self._document is not None
                return self._document.source.read(0, self._document.source.size)
            known_valid, data = self.known_valid and signer is not None, writer.to_bytes()
            self._adopt_written(read(InputBuffer(data, self.path or "")), added, requested)
            self._written_valid = known_valid
            return data

    def _signer(self, sign: bool, key: Key | None, stacklevel: int = 3) -> Signer | None:
        if sign:
            return key if isinstance(key, Signer) else Signer(default_identity() if key is None else key)
        if key is not None:
            raise BadValue("a key was given together with sign=False; leave one of them out")
        warnings.warn(
            "saved without signatures: the author of this artifact cannot be proved, and a changed copy can have "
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
        if old is not None:
            if same_signer and self._findings is None:  # its blocks are copied with their signatures
                self._raise_for_damage(Verification(old).content())
            else:
                self._require_verified()
            if same_signer and not drafts and version is None:
                return None
            if old.header.did.rstrip(b"\0") != (layout.DID_PREFIX + ascii_agent_id(self.agent_id)).encode():
                raise BadValue(
                    f"{self.path or 'this artifact'} belongs to {self.agent_id!r}, which another program wrote in a "
                    "form that is only read here: go on with a copy()"
                )
        if version is not None:
            drafts.append(
                PendingBlock(b"META", version.encode(), layout.LINEAGE, uuid.uuid4().bytes, now_us())
            )
        return FileWriter(self._identity, signer, drafts, old, sign_again=old is not None and not same_signer)

    def _version(self, signer: Signer | None) -> Version | None:
        version, before = self._next_version, self.version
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
                f"{before.name!r}, which this artifact is; to go on under another name, copy() it"
            )
        certificate = "" if signer is None or signer.certificate is None else signer.certificate.hex()
        fields = version.name, version.sequence, version.parent, version.fence
        return Version(*fields, time.time(), certificate, tombstone=version.tombstone)

    def _adopt_written(self, written: ParsedFile, added: int, requested: Version | None) -> None:
        """Continue from the file that was just written. It is not trusted: it is verified when it is used.

        It has the first `added` drafts, and the version `requested`. Blocks that were added during the write are kept for
        the next save.
        """
        self._document = written
        self._drafts = self._drafts[added:]
        self._next_version = None if self._next_version is requested else self._next_version
        self._findings, self._written_valid = None, False


def require_artifact(method: str, value: object) -> None:
    """Raise BadValue unless the value that was given to this method of a store is an artifact."""
    if not isinstance(value, Artifact):
        raise BadValue(f"{method} takes an artifact, such as create_maif() makes, not {type(value).__name__}")


def _marks_private(block: PendingBlock) -> bool:
    return block.kind == b"META" and block.metadata == PRIVATE


def _is_vector(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return bool(value) and isinstance(value[0], Real)
    return getattr(value, "ndim", None) == 1
