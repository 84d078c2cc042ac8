"""Decoder: builds a value from the tree that msgpack unpacked, and its buffers.

The tree is rebuilt in place, from the outside in; parts without marks are not changed. Depth is counted on the way
down, and every buffer must be used exactly once; only tensors may share one.

A mark (type tag) is the first item of an array that represents a type other than list. See docs/reference/codec.md. It
is extension 0 with one byte, so every head with marks contains the bytes d4 00, and a head without them can be decoded
by msgpack alone. Marks cannot be hashed, so unpacking fails when one is used as a key. Each mark has one builder, which
checks all its input.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from msgpack import ExtType

from laila.codec import adapter, arrays, msgpack_head, type_registry
from laila.codec.msgpack_head import ATOMS, Buffer, nbytes_of, too_deep
from laila.codec.scalars import decode_scalar
from laila.codec.type_registry import RegisteredClass
from laila.errors import Corrupt, LimitExceeded, UnsupportedType

FLAT = ATOMS | {bytes}
_CODE = 0
MARK = b"\xd4\x00"  # the first bytes of a mark in a head


class TypeTag:
    """One mark. Only the codec creates marks; no value decodes to one."""

    __hash__ = None  # type: ignore[assignment]  # not hashable on purpose, see the module's docstring
    __slots__ = ("build", "name", "packed")

    def __init__(self, byte: int, name: str, build: Callable[[Decoder, list[Any]], Any]) -> None:
        self.name = name
        self.build = build
        self.packed = ExtType(_CODE, bytes((byte,)))


_TREES = (list, dict, TypeTag)


def extension(code: int, data: bytes) -> Any:
    """Decode one msgpack extension: a mark or a scalar."""
    if code == _CODE:
        mark = _BY_BYTE.get(data)
        if mark is None:
            raise Corrupt(f"no array has the mark 0x{data[:8].hex()}")
        return mark
    return decode_scalar(code, data)


def is_deeper(tree: Any, allowed: int) -> bool:
    """Whether a tree without marks has more than `allowed` levels of containers. Does not recurse."""
    level = [tree]
    for _ in range(allowed):
        inner: list[Any] = []
        for node in level:
            if type(node) is list:
                parts: Any = node
            elif type(node) is dict:
                parts = node.values()
            else:
                continue
            if not FLAT.issuperset(map(type, parts)):
                inner += [part for part in parts if type(part) is list or type(part) is dict]
        if not inner:
            return False
        level = inner
    return True


class Decoder:
    """The state of one decoding: the buffers, and which of them are not used yet."""

    __slots__ = ("buffers", "shared", "unused")

    def __init__(self, buffers: Sequence[Buffer]) -> None:
        self.buffers = buffers
        self.unused = set(range(len(buffers)))
        self.shared: dict[int, memoryview] = {}

    def value(self, tree: Any) -> Any:
        """Decode the whole tree. Raises Corrupt when a buffer is left over."""
        value = self.build(tree, 0)
        if self.unused:
            raise Corrupt(f"{len(self.unused)} of {len(self.buffers)} buffers are not used by the head")
        return value

    def build(self, node: Any, depth: int) -> Any:
        """Decode one node, nested `depth` containers deep."""
        kind = type(node)
        if kind is list:
            if depth >= msgpack_head.MAX_DEPTH:
                raise too_deep()
            if node and type(node[0]) is TypeTag:
                mark = node[0]
                self.each(node, 1, depth + 1)
                return mark.build(self, node)
            self.each(node, 0, depth + 1)
        elif kind is dict:
            if depth >= msgpack_head.MAX_DEPTH:
                raise too_deep()
            if not FLAT.issuperset(map(type, node.values())):
                for key, part in node.items():
                    if type(part) in _TREES:
                        node[key] = self.build(part, depth + 1)
        elif kind is TypeTag:
            raise Corrupt(f"the mark of a {node.name} is not at the beginning of an array")
        return node

    def each(self, nodes: list[Any], start: int, depth: int) -> None:
        """Decode the nodes of a list from `start` on, in place."""
        if start == 0 and FLAT.issuperset(map(type, nodes)):
            return
        for index in range(start, len(nodes)):
            if type(nodes[index]) in _TREES:
                nodes[index] = self.build(nodes[index], depth)

    def take(self, number: Any, size: Any) -> Buffer:
        """Take a buffer by its number. Each can be taken only once."""
        if type(number) is not int or number not in self.unused:
            raise Corrupt(f"the head asks for a buffer that is not there, or twice: {str(number)[:20]}")
        self.unused.remove(number)
        buffer = self.buffers[number]
        if size is not None and (type(size) is not int or size != nbytes_of(buffer)):
            raise Corrupt(f"buffer {number} has {nbytes_of(buffer)} bytes, but the head says otherwise")
        return buffer

    def block(self, data: Any, shared: bool) -> memoryview:
        """Return the memory of a block, given as bytes or as a buffer number.

        A shared block is writable, and every request for it returns the same memory, so that tied weights stay tied.
        """
        if type(data) is bytes:
            return arrays.aligned(data, write=shared)
        if shared and type(data) is int and data in self.shared:
            return self.shared[data]
        memory = arrays.aligned(self.take(data, None), write=shared)
        if shared:
            self.shared[data] = memory
        return memory


def _parts(node: list[Any], count: int) -> list[Any]:
    if len(node) != count + 1:
        raise Corrupt(f"a {node[0].name} of {len(node) - 1} parts")
    return node[1:]


def _tuple(decoder: Decoder, node: list[Any]) -> tuple[Any, ...]:
    del node[0]
    return tuple(node)


def _set(decoder: Decoder, node: list[Any]) -> set[Any]:
    del node[0]
    value = set(node)
    if len(value) != len(node):
        raise Corrupt("a set that holds an item twice")
    return value


def _frozenset(decoder: Decoder, node: list[Any]) -> frozenset[Any]:
    return frozenset(_set(decoder, node))


def _dict(decoder: Decoder, node: list[Any]) -> dict[Any, Any]:
    keys = node[1::2]
    value = dict(zip(keys, node[2::2], strict=True))
    if len(value) != len(keys):
        raise Corrupt("a dict that holds a key twice")
    return value


def _bytes(decoder: Decoder, node: list[Any]) -> bytes:
    buffer = decoder.take(*_parts(node, 2))
    return buffer if type(buffer) is bytes else bytes(buffer)


def _bytearray(decoder: Decoder, node: list[Any]) -> bytearray:
    return bytearray(decoder.take(*_parts(node, 2)))


def _range(decoder: Decoder, node: list[Any]) -> range:
    parts = _parts(node, 3)
    if any(type(part) is not int for part in parts):
        raise Corrupt("a range whose bounds are not integers")
    return range(*parts)


def _slice(decoder: Decoder, node: list[Any]) -> slice:
    return slice(*_parts(node, 3))


def _find(name: Any, kinds: tuple[str, ...]) -> RegisteredClass:
    registration = type_registry.by_name.get(name) if type(name) is str else None
    if registration is None:
        raise Corrupt(f"no class is registered under the name {str(name)[:200]!r}: call laila.register first")
    if registration.kind not in kinds:
        raise Corrupt(
            f"{registration.name} is registered as {registration.kind}, and the value says otherwise"
        )
    return registration


def _enum(decoder: Decoder, node: list[Any]) -> Any:
    name, key = _parts(node, 2)
    registration = _find(name, ("enum", "flag"))
    cls: Any = registration.cls
    try:
        if registration.kind == "enum" and type(key) is str:
            return cls.__members__[key]
        if registration.kind == "flag" and type(key) is int:
            return cls(key)
    except (KeyError, ValueError) as error:
        raise Corrupt(f"{registration.name} has no member {str(key)[:200]!r}") from error
    raise Corrupt(f"{registration.name} has no member {str(key)[:200]!r}")


def _dataclass(decoder: Decoder, node: list[Any]) -> Any:
    if len(node) < 2 or len(node) % 2:
        raise Corrupt("a dataclass whose fields are not pairs")
    registration = _find(node[1], ("dataclass",))
    names = node[2::2]
    if any(type(name) is not str for name in names) or sorted(names) != sorted(registration.fields):
        given = ", ".join(str(name)[:50] for name in names[:20])
        raise Corrupt(f"{registration.name} has the fields {', '.join(registration.fields)}, not {given}")
    fields = dict(zip(names, node[3::2], strict=True))
    taken = {name: part for name, part in fields.items() if name not in registration.late}
    try:
        value = registration.cls(**taken)
        # Set all fields, because __post_init__ may have changed a field that was already computed when it was encoded.
        for name, part in fields.items():
            object.__setattr__(value, name, part)
    except Exception as error:
        raise Corrupt(f"{registration.name} cannot be built from its fields: {error!r}") from error
    return value


def _custom(decoder: Decoder, node: list[Any]) -> Any:
    name, part = _parts(node, 2)
    registration = _find(name, ("custom",))
    assert registration.decode is not None
    try:
        return registration.decode(part)
    except Exception as error:
        raise Corrupt(f"the decode function of {registration.name} failed: {error!r}") from error


def _array(decoder: Decoder, node: list[Any]) -> Any:
    if len(node) < 4:
        raise Corrupt("a numpy array without its parts")
    _, dtype, order, data, *shape = node
    # Small arrays get their own memory, so that they are writable.
    buffer = bytearray(data) if type(data) is bytes else decoder.take(data, None)
    return arrays.build_array(dtype, order, shape, buffer, nbytes_of(buffer))


def _numpy_scalar(decoder: Decoder, node: list[Any]) -> Any:
    return arrays.build_scalar(*_parts(node, 2))


def _adapted(decoder: Decoder, node: list[Any]) -> Any:
    named = adapter.named(node[1] if len(node) > 1 else None)
    parts = _parts(node, len(named.parts) + 1)[1:]
    for index, kind in enumerate(named.parts):
        if kind is adapter.RawBytes or kind is adapter.SharedBytes:
            parts[index] = decoder.block(parts[index], kind is adapter.SharedBytes)
        elif not isinstance(parts[index], kind):  # a range, for example, would give any number of items
            raise Corrupt(f"part {index} of a {named.name} is a {type(parts[index]).__qualname__}")
    try:
        return named.join(*parts)
    except (Corrupt, LimitExceeded, UnsupportedType, MemoryError):
        raise
    except Exception as error:
        raise Corrupt(
            f"a {named.name} cannot be built: {str(error)[:200] or type(error).__name__}"
        ) from error


TUPLE = TypeTag(1, "tuple", _tuple)
SET = TypeTag(2, "set", _set)
FROZENSET = TypeTag(3, "frozenset", _frozenset)
DICT = TypeTag(4, "dict", _dict)  # with keys that are not all None, bool, int, float or str
BYTES_BUFFER = TypeTag(5, "bytes", _bytes)
BYTEARRAY_BUFFER = TypeTag(6, "bytearray", _bytearray)
RANGE = TypeTag(7, "range", _range)
SLICE = TypeTag(8, "slice", _slice)
ENUM = TypeTag(9, "enum", _enum)
DATACLASS = TypeTag(10, "dataclass", _dataclass)
CUSTOM = TypeTag(11, "registered class", _custom)
NDARRAY = TypeTag(12, "numpy array", _array)
NPSCALAR = TypeTag(13, "numpy scalar", _numpy_scalar)
ADAPTED = TypeTag(14, "value of another package", _adapted)
_BY_BYTE = {mark.packed.data: mark for mark in list(globals().values()) if type(mark) is TypeTag}
