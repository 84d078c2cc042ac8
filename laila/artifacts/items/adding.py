"""The `add_` methods of an `Artifact`: each turns a value into the type, data and metadata of a block.

`anonymize=True` is refused. Patterns find numbers, but not names, and partly masked text looks safe.
"""

from __future__ import annotations

import io
import os
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from numbers import Real
from pathlib import Path
from typing import Any

from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.items import contents
from laila.artifacts.items.contents import Metadata, Title
from laila.artifacts.items.embeddings import embedding_data
from laila.artifacts.keyword_aliases import keyword_aliases
from laila.errors import BadValue, UnsupportedType


class AddsItems(ABC):
    """Encodes items of every kind, and passes them to `_add`. It has no state."""

    @abstractmethod
    def _add(self, kind: bytes, data: InputBuffer, metadata: bytes, encrypt: bool | None = None) -> str:
        """Keep a block for the next save, and return its id."""

    @abstractmethod
    def _all_or_nothing(self) -> AbstractContextManager[None]:
        """Return a context whose blocks are dropped again if it ends with an error."""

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
        """Add a text item. Like every `add_` method, this takes effect in the file at the next save.

        Args:
            text: The string to store.
            title: A title, stored in the metadata. A mapping in this position is taken as `metadata`.
            metadata: A JSON-serializable mapping with string keys, at most 1 MiB.
            encrypt: Whether to encrypt the item, including its title and metadata. Defaults to True in a private
                artifact and after `unlock`.
            anonymize: Exists in the public MAIF library. Passing True raises BadValue.

        Returns:
            The id of the new item, as 32 hex digits.

        Raises:
            UnsupportedType: An argument has the wrong type.
            BadValue: The text or the metadata cannot be stored.
            Denied: The item must be encrypted, but the artifact uses a different key.
        """
        if anonymize:
            raise BadValue(
                "anonymize=True is not supported: patterns miss names and addresses, and the text would only look "
                "anonymous; remove personal data before add_text, or hide the whole text with encrypt=True"
            )
        data = InputBuffer(contents.text_data(text))
        return self._add(b"TEXT", data, contents.metadata_of(title, metadata), encrypt)

    def add_json(
        self, value: Any, title: Title = None, metadata: Metadata = None, *, encrypt: bool | None = None
    ) -> str:
        """Add a JSON-serializable value, which `get_content_list` returns as `content`. Otherwise like `add_text`."""
        raw = contents.metadata_of(title, metadata, **{contents.CONTENT_TYPE: contents.JSON})
        return self._add(b"TEXT", InputBuffer(contents.json_data(value)), raw, encrypt)

    def add_value(
        self, value: Any, title: Title = None, metadata: Metadata = None, *, encrypt: bool | None = None
    ) -> str:
        """Add a snapshot of any value that an entry can hold, such as a tensor or a table. Otherwise like `add_text`.

        `values` and `get_content_list` return it with its type. Other MAIF programs see a binary block.

        Example:
            >>> from laila.artifacts import Artifact
            >>> artifact = Artifact("trainer")
            >>> item_id = artifact.add_value({"shape": (2, 3), "seen": {7}}, title="State")
            >>> Artifact.from_bytes(artifact.to_bytes()).values
            [{'shape': (2, 3), 'seen': {7}}]

        Raises:
            UnsupportedType: The value contains a type that cannot be encoded; see `laila.register`.
            LimitExceeded: The value is too large or too deeply nested for the codec.
            BadValue: The encoded value has 4 GiB or more.
        """
        fields = {contents.CONTENT_TYPE: contents.VALUE, contents.VALUE_TYPE: type(value).__name__}
        raw = contents.metadata_of(title, metadata, **fields)
        return self._add(b"BINA", InputBuffer(contents.value_data(value)), raw, encrypt)

    @keyword_aliases(name="title")
    def add_binary(
        self, data: Any, title: Title = None, metadata: Metadata = None, *, encrypt: bool | None = None
    ) -> str:
        """Add binary data of less than 4 GiB. Otherwise like `add_text`.

        `data` is a buffer, which is copied unless it is `bytes`, or the `Path` of a file, which must not change until
        the artifact is saved. Raises OSError if that file cannot be read.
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
        """Add an encoded image, given as bytes or as a path (a string or a `Path`). Otherwise like `add_binary`.

        The name of the file is stored in the metadata as `filename`. With `extract_metadata=True`, Pillow also supplies
        `format`, `mime_type`, `width` and `height`. That raises BadConfig if Pillow is not installed, and BadValue if
        it cannot read the image.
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
            from laila.artifacts.items.media import describe  # few programs need it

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
        """Add vectors, stored as float32. Otherwise like `add_text`.

        Args:
            vectors: Lists of numbers, an array or a tensor, of shape (rows, dimensions).
            model_name: Stored in the metadata as `model`.
            compress: Compress the vectors losslessly if that saves space. Other MAIF programs then see a binary block.
        """
        data, rows, dimensions = embedding_data(vectors)
        fields = {"count": rows, "dimensions": dimensions, "dtype": "float32", "byte_order": "little"}
        if model_name is not None:
            fields["model"] = model_name
        kind = b"EMBD"
        if compress and (smaller := contents.compressed(data)) is not None:
            kind = b"BINA"
            data = smaller
            fields[contents.CONTENT_TYPE] = contents.COMPRESSED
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
        """Add several kinds of content atomically, and return the id of the first item.

        The keys `text`, `image_path`, `video_path` and `embeddings` (one vector, or several) of `content` each become
        an item, and all other keys together become one JSON item. Every item gets `title`, `metadata`, the mapping
        under the key `metadata`, and a common random id as `multimodal`. Passing `use_acam=True` raises BadValue.
        """
        if use_acam:
            raise BadValue(
                "use_acam=True is not supported: laila has no model that computes attention between the parts; omit "
                "it, and pass the vectors of your own model under the key 'embeddings'"
            )
        if not isinstance(content, Mapping):
            raise UnsupportedType(
                f"add_multimodal takes a mapping such as {{'text': …}}, not {type(content).__name__}"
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
        with self._all_or_nothing():
            ids = [add(value, shared, encrypt=encrypt) for add, value in parts]
        return ids[0]


def _is_vector(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return bool(value) and isinstance(value[0], Real)
    return getattr(value, "ndim", None) == 1
