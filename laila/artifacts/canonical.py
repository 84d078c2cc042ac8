"""How MAIF hashes: JSON in one canonical form, the content of a block, and the Merkle root of a file.

Canonical JSON has its keys sorted, the separators `", "` and `": "`, and non-ASCII escaped. The Merkle root is pairwise
SHA-256 over the content hashes; with an odd number the last one is doubled.
"""

from __future__ import annotations

import functools
import hashlib
import json
from collections.abc import Callable, Iterable
from typing import Any

from laila.errors import BadValue, UnsupportedType

EMPTY = b"{}"
"""The stored form of empty metadata. The content hash does not include it."""
MAX_METADATA = 1 << 20
"""The most bytes of metadata that are written for one block."""
MAX_ALL_METADATA = 32 << 20
"""The most bytes of all metadata in a file: as Python objects, JSON takes twenty times its size."""
MAX_DEPTH = 64
"""The deepest nesting of JSON in a file."""


def json_bytes(what: str, value: Any, **options: Any) -> bytes:
    """The value as JSON text. Raises UnsupportedType for other types, BadValue for what JSON or UTF-8 cannot hold."""
    try:
        return _encoder(**options).encode(value).encode()
    except TypeError as error:
        raise UnsupportedType(
            f"{what} must be JSON: texts, numbers, lists, maps with text keys; {error}"
        ) from error
    except (ValueError, RecursionError) as error:
        raise BadValue(
            f"{what} must be JSON, without NaN, infinities, half characters and endless nesting: {error}"
        ) from error


@functools.cache
def _encoder(**options: Any) -> json.JSONEncoder:
    return json.JSONEncoder(allow_nan=False, **options)


def canonical(value: Any) -> bytes:
    """The value as canonical JSON. Raises as `json_bytes`, and BadValue for too deep nesting."""
    raw = json_bytes("metadata", value, sort_keys=True)
    _check_depth(value, raw)  # after the encoder, which finds circles
    return raw


def load_json(raw: bytes, *, constant: Callable[[str], Any] | None = None) -> Any:
    """Parse JSON from a file. Raises ValueError for invalid JSON, a key twice in one object, too deep nesting.

    NaN and infinities also raise ValueError, unless `constant` converts these words to values.
    """
    try:
        if constant is None:
            value = _DECODER.decode(raw.decode(json.detect_encoding(raw), "surrogatepass"))  # as `json.loads`
        else:
            value = json.loads(raw, parse_constant=constant, object_pairs_hook=_object_without_duplicates)
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error
    _check_depth(value, raw)
    return value


def _check_depth(value: Any, raw: bytes) -> None:
    """Raise BadValue for JSON that is nested too deeply to be read again. `raw`: its text."""
    if raw.count(b"{") + raw.count(b"[") < MAX_DEPTH:
        return
    layer = [value]
    for _ in range(MAX_DEPTH):
        layer = [inner for outer in layer for inner in _children(outer)]
        if not layer:
            return
    raise BadValue(f"its JSON is nested more than {MAX_DEPTH} deep")


def _children(value: Any) -> list[Any]:
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
    return [one for one in inner if isinstance(one, dict | list | tuple)]


def _object_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        raise ValueError("a key stands twice in one object")
    return result


def check_keys(raw: bytes) -> None:
    """Raise BadValue if two keys of one map became the same JSON text, as 1 and "1" do: a reader would lose one."""
    try:
        _DECODER.decode(raw.decode())
    except (ValueError, RecursionError) as error:
        raise BadValue(f"this value could not be read again: {error}; use texts as keys") from error


def _reject_constant(token: str) -> None:
    raise ValueError(f"{token} is no number of JSON")


_DECODER = json.JSONDecoder(parse_constant=_reject_constant, object_pairs_hook=_object_without_duplicates)


def load_object(raw: bytes, *, constant: Callable[[str], Any] | None = None) -> dict[str, Any]:
    """As `load_json`, and raises ValueError when it is not a JSON object."""
    value = load_json(raw, constant=constant)
    if type(value) is not dict:
        raise ValueError("it is no JSON object")
    return value


def parse_metadata(raw: bytes, *, constant: Callable[[str], Any] = float) -> dict[str, Any]:
    """Parse a block's metadata. Raises ValueError when it is not a JSON object.

    Python programs also write NaN and infinities there; `constant` converts these words to values.
    """
    return load_object(raw, constant=constant) if raw and raw != EMPTY else {}


def content_hash(data: Any, metadata: bytes) -> bytes:
    """SHA-256 of the data; with metadata, SHA-256 of that hash and the metadata's bytes."""
    digest = hashlib.sha256(data).digest()
    if metadata and metadata != EMPTY:
        return hashlib.sha256(digest + metadata).digest()
    return digest


class MerkleTree:
    """The leaves, and the inner nodes whose leaves are complete.

    The root can be computed after each leaf with as many hashes as the tree has levels, because a file has a root for
    each of its versions.
    """

    def __init__(self, leaves: Iterable[bytes] = ()) -> None:
        self._levels: list[list[bytes]] = [[]]
        for leaf in leaves:
            self.add(leaf)

    def add(self, leaf: bytes) -> None:
        """Append a content hash, 32 bytes."""
        node = leaf
        for level in self._levels:
            level.append(node)
            if len(level) % 2:
                return
            node = hashlib.sha256(level[-2] + node).digest()
        self._levels.append([node])

    @property
    def root(self) -> bytes:
        """32 bytes; zeros for no leaves."""
        count, height = len(self._levels[0]), 0
        if not count:
            return bytes(32)
        last = self._levels[0][-1]
        while count > 1:
            left = last if count % 2 else self._levels[height][count - 2]
            last = hashlib.sha256(left + last).digest()
            count, height = (count + 1) // 2, height + 1
        return last
