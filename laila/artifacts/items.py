"""The items of an artifact: add, list and search them.

The public MAIF library has two versions of its simple interface: the one in its documentation, and the one in its
module `maif_api`. The methods take the arguments of both; docs/library/coming-from-maif.md lists the differences.
"""

from __future__ import annotations

import functools
import io
import os
import threading
import time
import uuid
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from numbers import Real
from pathlib import Path
from typing import Any, ParamSpec, Self, TypeVar

from laila.artifacts import contents, layout
from laila.artifacts.canonical import parse_metadata
from laila.artifacts.contents import Metadata, PendingBlock, Title
from laila.artifacts.encryption import CIPHER, PRIVATE, ItemKey, check_bool, key_id_of
from laila.artifacts.file_writer import FileIdentity
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.reading import ParsedFile
from laila.common.secret import check_secret
from laila.errors import BadValue, UnsupportedType

P = ParamSpec("P")
T = TypeVar("T")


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


class ItemList(ABC):
    """The items of a file, and those that were added since it was loaded or saved.

    Each `add_` method returns the new item's id (32 hex digits). `title` is kept in the metadata; a map in its place is
    the metadata. `encrypt=True` encrypts the item with its title and metadata; it is the default in a private artifact
    and after `unlock`. They raise UnsupportedType and BadValue for what cannot be stored, and Denied without the key.
    """

    def __init__(self, identity: FileIdentity) -> None:
        self._identity = identity
        self._document: ParsedFile | None = None
        """The document that was loaded or saved last."""
        self._drafts: list[PendingBlock] = []
        self._key: ItemKey | None = None
        self._lock = threading.RLock()

    @abstractmethod
    def _require_verified(self) -> None:
        """Verify the document. Raises ArtifactCorrupt."""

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


def _marks_private(block: PendingBlock) -> bool:
    return block.kind == b"META" and block.metadata == PRIVATE


def _is_vector(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return bool(value) and isinstance(value[0], Real)
    return getattr(value, "ndim", None) == 1
