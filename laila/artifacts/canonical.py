"""How MAIF hashes: JSON in one canonical form, the content of a block, and the Merkle root of a file.

Canonical JSON has its keys sorted, the separators `", "` and `": "`, and non-ASCII escaped. The Merkle root is pairwise
SHA-256 over the content hashes; with an odd number the last one is doubled.
"""

from __future__ import annotations

import functools
import hashlib
import json
import sys
from collections.abc import Callable
from typing import Any

from laila.errors import BadValue, UnsupportedType

EMPTY = b"{}"
"""The stored form of empty metadata. The content hash does not include it."""
MAX_METADATA = 1 << 20
"""Maximum size in bytes of the metadata written for one block."""
MAX_ALL_METADATA = 32 << 20
"""Maximum size in bytes of all metadata in a file. Parsed JSON takes up to twenty times as much memory."""
MAX_DEPTH = 64
"""Maximum nesting depth of JSON in a file."""


def json_bytes(what: str, value: Any, **options: Any) -> bytes:
    """Encode a value as JSON. Raises UnsupportedType, or BadValue for what JSON or UTF-8 cannot represent."""
    try:
        return _encoder(**options).encode(value).encode()
    except TypeError as error:
        raise UnsupportedType(
            f"{what} must be JSON: strings, numbers, lists and mappings with string keys; {error}"
        ) from error
    except (ValueError, RecursionError) as error:
        raise BadValue(
            f"{what} must be JSON, without NaN, infinity, lone surrogates or circular references: {error}"
        ) from error


@functools.cache
def _encoder(**options: Any) -> json.JSONEncoder:
    return json.JSONEncoder(allow_nan=False, default=_from_numpy, **options)


def _from_numpy(value: Any) -> Any:
    """Convert numpy's numbers, booleans and arrays of them, as a count or a mean usually is. Raises TypeError."""
    numpy = sys.modules.get("numpy")
    if numpy and isinstance(value, numpy.generic | numpy.ndarray) and value.dtype.kind in "biuf":
        return (value.astype(float) if value.dtype.kind == "f" else value).tolist()
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


def canonical(value: Any) -> bytes:
    """The value as canonical JSON. Raises like `json_bytes`, or BadValue if it is nested too deeply."""
    raw = json_bytes("metadata", value, sort_keys=True)
    _check_depth(value, raw)  # after the encoder, which detects circular references
    return raw


def load_json(raw: bytes, *, constant: Callable[[str], Any] | None = None) -> Any:
    """Parse JSON from a file. Raises ValueError for invalid JSON, duplicate keys or excessive nesting.

    NaN and infinities also raise ValueError, unless `constant` converts them to values.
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
    return [item for item in inner if isinstance(item, dict | list | tuple)]


def _object_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        raise ValueError("a key occurs twice in one object")
    return result


def check_keys(raw: bytes) -> None:
    """Raise BadValue if two keys encode to the same JSON string, as 1 and "1" do: a reader would lose one."""
    try:
        _DECODER.decode(raw.decode())
    except (ValueError, RecursionError) as error:
        raise BadValue(f"this value could not be read back: {error}; use strings as keys") from error


def _reject_constant(token: str) -> None:
    raise ValueError(f"{token} is not a JSON number")


_DECODER = json.JSONDecoder(parse_constant=_reject_constant, object_pairs_hook=_object_without_duplicates)


def load_object(raw: bytes, *, constant: Callable[[str], Any] | None = None) -> dict[str, Any]:
    """Parse a JSON object from a file. Raises ValueError for any other value, and as `load_json` does."""
    value = load_json(raw, constant=constant)
    if type(value) is not dict:
        raise ValueError("it is not a JSON object")
    return value


def parse_metadata(raw: bytes, *, constant: Callable[[str], Any] = float) -> dict[str, Any]:
    """Parse a block's metadata. Raises ValueError when it is not a JSON object.

    Python programs also write NaN and infinities there; `constant` converts them to values.
    """
    return load_object(raw, constant=constant) if raw and raw != EMPTY else {}


def content_hash(data: Any, metadata: bytes) -> bytes:
    """SHA-256 of the data; with metadata, SHA-256 of that hash and the metadata's bytes."""
    digest = hashlib.sha256(data).digest()
    if metadata and metadata != EMPTY:
        return hashlib.sha256(digest + metadata).digest()
    return digest


class MerkleTree:
    """A growing tree, of which only the roots of the complete subtrees are kept.

    The root can be computed after each leaf with as many hashes as the tree has levels, because a file has a root for
    each of its versions.
    """

    def __init__(self) -> None:
        self._unpaired: list[bytes | None] = []
        """For each height, the node that still waits for its right sibling."""

    def copy(self) -> MerkleTree:
        other = MerkleTree()
        other._unpaired = self._unpaired.copy()
        return other

    def add(self, leaf: bytes) -> None:
        """Append a content hash, 32 bytes."""
        node = leaf
        for height, left in enumerate(self._unpaired):
            if left is None:
                self._unpaired[height] = node
                return
            self._unpaired[height] = None
            node = hashlib.sha256(left + node).digest()
        self._unpaired.append(node)

    @property
    def root(self) -> bytes:
        """The Merkle root, 32 bytes; zeros if the tree has no leaves."""
        if not self._unpaired:
            return bytes(32)
        *lower, top = self._unpaired
        assert top is not None
        right = None
        for left in lower:
            if first := left or right:  # a node without a sibling is doubled
                right = hashlib.sha256(first + (right or first)).digest()
        return top if right is None else hashlib.sha256(top + right).digest()
