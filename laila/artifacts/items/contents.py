"""Convert values to blocks of an artifact, and blocks to items of a content list."""

from __future__ import annotations

import json
import os
import sys
import time
import uuid
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from laila import codec
from laila.artifacts.canonical import MAX_METADATA, canonical, check_keys, json_bytes, parse_metadata
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.layout import BLOCK_HEADER, MAX_BLOCK, NO_HASH, type_name
from laila.errors import BadValue, NotAnArtifact, UnsupportedType
from laila.system.memory import buffers

JSON = "application/json"
CONTENT_TYPE = "content_type"
"""The metadata key that marks a JSON text, an encoded value, and compressed embeddings."""
VALUE = "application/x-laila-value"
VALUE_TYPE = "value_type"
"""The metadata key with the name of a value's class, so that a listing need not decode it."""
COMPRESSED = "application/x-laila-embeddings+zlib"
MAX_RATIO = 8
"""Maximum expansion of compressed embeddings: a Huffman code uses at least one bit per byte."""
_PREVIEW = 4096
Metadata = Mapping[str, Any] | None
Title = str | Metadata


def now_us() -> int:
    """Return the current time in microseconds since the epoch."""
    return time.time_ns() // 1000


def new_id() -> bytes:
    return uuid.uuid4().bytes


@dataclass(slots=True)
class PendingBlock:
    """A block that is ready to be written: its content and the writer's fields.

    Times are microseconds since the epoch.
    """

    kind: bytes
    data: bytes | memoryview
    metadata: bytes
    block_id: bytes = field(default_factory=new_id)
    timestamp: int = field(default_factory=now_us)
    source: InputBuffer | None = None
    """The mapped file that `data` is a view of, if any."""
    offset: int = 0
    """The offset in the file being written. The writer sets this field and the following ones."""
    digest: bytes = NO_HASH
    previous: bytes = NO_HASH
    header: bytes = b""

    @property
    def size(self) -> int:
        return BLOCK_HEADER + len(self.data) + len(self.metadata)

    @property
    def data_at(self) -> int:
        return self.offset + BLOCK_HEADER


def merge_title(title: Title, metadata: Metadata) -> dict[str, Any]:
    """The caller's metadata, with the title under "title". `maif_api` passes the metadata in the title's position."""
    if metadata is not None and not isinstance(metadata, Mapping):
        raise UnsupportedType(
            f"metadata must be a mapping with string keys, not {type(metadata).__name__}; pass options by keyword, as "
            "in encrypt=True"
        )
    if title is None or isinstance(title, str):
        return {**(metadata or {}), **({} if title is None else {"title": title})}
    if isinstance(title, Mapping) and metadata is None:
        return dict(title)
    raise UnsupportedType(f"a title must be a string, not {type(title).__name__}")


def metadata_of(title: Title, metadata: Metadata, **extra: Any) -> bytes:
    """A block's metadata as stored: the caller's `merge_title`, and the fields of the kind of block."""
    combined = merge_title(title, metadata) | extra
    if invalid := [key for key in combined if not isinstance(key, str)]:
        raise UnsupportedType(f"metadata must be a mapping with string keys, not {invalid[0]!r}")
    raw = canonical(combined)
    if len(raw) > MAX_METADATA:
        raise BadValue(
            f"the metadata has {len(raw)} bytes, but at most {MAX_METADATA} fit; move the rest into the data"
        )
    try:
        parse_metadata(raw)
    except ValueError as error:  # two keys may have the same JSON text
        raise BadValue(f"this metadata could not be read back: {error}; use other keys") from error
    return raw


def text_data(text: object) -> bytes:
    if not isinstance(text, str):
        raise UnsupportedType(
            f"add_text takes a string, not {type(text).__name__}; use add_json, add_value or add_binary"
        )
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise BadValue(
            f"the text has a lone surrogate at index {error.start}, which UTF-8 cannot encode"
        ) from error


def json_data(value: Any) -> bytes:
    raw = json_bytes("the value", value, ensure_ascii=False)
    check_keys(raw)
    return raw


def value_data(value: Any) -> bytes:
    """Encode a value as a record without a key. Raises the errors of `codec.encode`."""
    from laila.pools import record_format  # most users of artifacts need no pools

    encoded = codec.encode(value)
    check_size(encoded.nbytes)  # before it is copied
    return b"".join(record_format.pack(b"", encoded))


def decoded(item: dict[str, Any]) -> dict[str, Any]:
    """Return the item with its value decoded, if it has one. Raises the errors of `codec.decode`."""
    if item["type"] != "value":
        return item
    from laila.pools import record_format

    record = record_format.unpack(item["content"], b"", f"item {item['index']} of the artifact")
    # Arrays use their buffers directly. The file's own bytes are neither aligned nor writable.
    return item | {"content": codec.decode((record.head, tuple(map(buffers.copy, record.buffers))))}


def binary_data(data: object) -> InputBuffer:
    """Return `data` as a buffer: `bytes` as is, a path's file read or mapped, and any other buffer copied.

    Raises UnsupportedType for other objects, and OSError if the file cannot be read.
    """
    if isinstance(data, bytes):
        return InputBuffer(data)
    if isinstance(data, os.PathLike):
        try:
            return InputBuffer.open(data)
        except NotAnArtifact:
            raise BadValue(
                f"{os.fspath(data)} is not a regular file; pass the path of a file, or its bytes"
            ) from None
    try:
        view = memoryview(data)  # type: ignore[arg-type]  # memoryview refuses what has no bytes
    except (TypeError, ValueError) as error:
        raise UnsupportedType(
            f"{type(data).__name__} is not bytes-like; pass bytes, a buffer or a Path"
        ) from error
    if "O" in "".join(view.format.split(":")[::2]):  # the names of fields are between colons
        raise UnsupportedType("an array of objects holds only their addresses; pass its tolist() to add_json")
    return InputBuffer(bytes(view))


def compressed(floats: bytes) -> bytes | None:
    """Compress float32 values losslessly. Return None if that saves no space.

    The first bytes of all values come first, then the second ones, and so on. Each of these planes gets its own Huffman
    code, because only sign and exponent are predictable.
    """
    compressor = zlib.compressobj(strategy=zlib.Z_HUFFMAN_ONLY)
    planes = [compressor.compress(floats[plane::4]) + compressor.flush(zlib.Z_BLOCK) for plane in range(4)]
    data = b"".join([*planes, compressor.flush()])
    return data if len(data) + len(CONTENT_TYPE) + len(COMPRESSED) + 8 < len(floats) else None


def _decompressed(data: memoryview) -> memoryview | None:
    """Reverse `compressed`. Return None for bytes that it cannot have produced."""
    decompressor = zlib.decompressobj()
    try:
        planes = decompressor.decompress(data, MAX_RATIO * len(data))
    except zlib.error:
        return None
    count, remainder = divmod(len(planes), 4)
    if remainder or not decompressor.eof:
        return None
    floats = bytearray(len(planes))
    for plane in range(4):
        floats[plane::4] = planes[plane * count : (plane + 1) * count]
    return memoryview(floats).toreadonly()


def expanded(item: dict[str, Any]) -> dict[str, Any]:
    """Return the item with its embeddings decompressed, if it has compressed ones."""
    if item["type"] != "binary" or item["metadata"].get(CONTENT_TYPE) != COMPRESSED:
        return item
    floats = _decompressed(item["content"])
    return (
        item
        if floats is None
        else item | {"type": "embeddings", "content": _matrix(floats, item["metadata"])}
    )


def check_size(size: int) -> None:
    """Raise BadValue for a block whose size does not fit a u32."""
    if size > MAX_BLOCK:
        raise BadValue(
            f"a block of {size} bytes is too large: header, data and metadata must total less than 4 GiB; split the "
            "data"
        )


def item(index: int, block: PendingBlock) -> dict[str, Any]:
    """One entry of a content list. Raises ValueError for metadata that cannot be read.

    `content` is the text, the parsed value of a JSON block, a (rows, dimensions) view of float32, or the bytes (a view
    above 1 MiB). `text` is empty except for text and JSON items. Values stay encoded and embeddings stay compressed;
    see `decoded` and `expanded`.
    """
    item_type = type_name(block.kind)
    data = memoryview(block.data)
    metadata = parse_metadata(block.metadata)
    text = ""
    content = _bytes(data)
    if item_type == "text":
        text = bytes(data).decode("utf-8", "replace")
        content = text
        if metadata.get(CONTENT_TYPE) == JSON:
            item_type = "json"
            content = _parsed(text)
    elif item_type == "embeddings":
        content = _matrix(data, metadata)
    elif item_type == "binary" and metadata.get(CONTENT_TYPE) == VALUE:
        item_type = "value"
    return {
        "index": index,
        "type": item_type,
        "title": str(metadata.get("title", "")),
        "text": text,
        "content": content,
        "metadata": metadata,
        "id": block.block_id.hex(),
    }


def preview(index: int, block: PendingBlock) -> dict[str, Any]:
    """Return an `item` with only the beginning of its content, and with its stored size as `bytes`."""
    shown = item(index, replace(block, data=block.data[:_PREVIEW]))
    shown["bytes"] = len(block.data)
    if shown["type"] == "binary" and shown["metadata"].get(CONTENT_TYPE) == COMPRESSED:
        shown["type"] = "embeddings"
    return shown


def _bytes(data: memoryview) -> Any:
    return bytes(data) if len(data) <= 1 << 20 else data


def _parsed(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return text  # marked as JSON, but not valid: return the text


def _matrix(data: memoryview, metadata: dict[str, Any]) -> Any:
    dimensions = metadata.get("dimensions")
    if type(dimensions) is not int or dimensions < 1 or len(data) % (4 * dimensions):
        return _bytes(data)
    if sys.byteorder == "big":
        import array

        values = array.array("f", bytes(data))
        values.byteswap()
        data = memoryview(values.tobytes())
    return data.cast("B").cast("f", [len(data) // (4 * dimensions), dimensions]) if len(data) else []
