"""Decoder: builds a value from the tree that msgpack unpacked, and its buffers.

The tree is rebuilt in place, from the outside in; parts without type tags are not changed. Depth is counted on the way
down, and every buffer must be used exactly once; only tensors may share one.

A type tag is the first item of an array that represents a type other than list. See docs/internals/codec.md. It
is extension 0 with one byte, so every head with type tags contains the bytes d4 00, and a head without them can be
decoded by msgpack alone. Type tags cannot be hashed, so unpacking fails when one is used as a key. Each tag has one
builder, which checks all its input.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from msgpack import ExtType

from laila.codec import adapter, arrays, msgpack_head, type_registry, unknown_fields
from laila.codec.msgpack_head import ATOMS, Buffer, nbytes_of, too_deep, unknown_type
from laila.codec.scalars import decode_scalar
from laila.codec.type_registry import RegisteredClass, mismatch, missing_field, outdated
from laila.codec.unknown_fields import FIELDS, Rewrite, Undecoded, UnknownFields
from laila.errors import Corrupt, LimitExceeded, UnsupportedType

FLAT = ATOMS | {bytes}
_CODE = 0
TAG_PREFIX = b"\xd4\x00"  # the first bytes of a tag in a head


class TypeTag:
    """One tag. Only the codec creates type tags; no value decodes to one.

    `build` gets the decoder and the array with its parts decoded. With `has_fields`, it gets undecoded parts and their
    depth, so that it can leave out unknown fields.
    """

    __hash__ = None  # type: ignore[assignment]  # not hashable on purpose, see the module's docstring
    __slots__ = ("build", "has_fields", "name", "packed")

    def __init__(self, byte: int, name: str, build: Callable[..., Any], has_fields: bool = False) -> None:
        self.has_fields = has_fields
        self.name = name
        self.build = build
        self.packed = ExtType(_CODE, bytes((byte,)))


_TREES = (list, dict, TypeTag)


def extension(code: int, data: bytes) -> Any:
    """Decode one msgpack extension: a tag or a scalar."""
    if code == _CODE:
        tag = _BY_BYTE.get(data)
        if tag is None:
            if len(data) == 1:
                raise unknown_type(f"the tag {data[0]}")
            raise Corrupt(f"no array has the tag 0x{data[:8].hex()}")
        return tag
    return decode_scalar(code, data)


def is_deeper(tree: Any, allowed: int) -> bool:
    """Whether a tree without type tags has more than `allowed` levels of containers. Does not recurse."""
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


class Restorable(Protocol):
    """A snapshot of decoded fields. It is passed to the decoder, because taking one needs the encoder."""

    def restore(self) -> None: ...


class Decoder:
    """The state of one decoding: the buffers, and which of them are not used yet."""

    __slots__ = ("buffers", "rewrite", "shared", "snapshot", "unused")

    def __init__(
        self,
        buffers: Sequence[Buffer],
        snapshot: Callable[[dict[str, Any]], Restorable],
        rewrite: Rewrite | None = None,
    ) -> None:
        self.snapshot = snapshot
        self.rewrite = rewrite
        self.buffers = buffers
        self.unused = set(range(len(buffers)))
        self.shared: dict[int, memoryview] = {}

    def value(self, tree: Any) -> Any:
        """Decode the whole tree. Raises Corrupt when a buffer is left over."""
        value = self.build(tree, 0)
        if self.unused:
            raise Corrupt(f"{len(self.unused)} of {len(self.buffers)} buffers are not used by the head")
        if self.rewrite is not None:
            self.rewrite.note_read(value)
        return value

    def build(self, node: Any, depth: int) -> Any:
        """Decode one node, nested `depth` containers deep."""
        kind = type(node)
        if kind is list:
            if depth >= msgpack_head.MAX_DEPTH:
                raise too_deep()
            if node and type(node[0]) is TypeTag:
                tag = node[0]
                if tag.has_fields:
                    return tag.build(self, node, depth + 1)
                self.each(node, 1, depth + 1)
                return tag.build(self, node)
            self.each(node, 0, depth + 1)
        elif kind is dict:
            if depth >= msgpack_head.MAX_DEPTH:
                raise too_deep()
            if not FLAT.issuperset(map(type, node.values())):
                for key, part in node.items():
                    if type(part) in _TREES:
                        node[key] = self.build(part, depth + 1)
        elif kind is TypeTag:
            raise Corrupt(f"the tag of a {node.name} is not at the beginning of an array")
        return node

    def each(self, nodes: list[Any], start: int, depth: int) -> None:
        """Decode the nodes of a list from `start` on, in place."""
        if start == 0 and FLAT.issuperset(map(type, nodes)):
            return
        for index in range(start, len(nodes)):
            if type(nodes[index]) in _TREES:
                nodes[index] = self.build(nodes[index], depth)

    def note_object(
        self, registration: RegisteredClass, value: Any, unknown: UnknownFields, depth: int
    ) -> None:
        """Keep the unknown fields of a decoded object for the time when it is written again."""
        if unknown or type(value) in outdated:
            undecoded = {index: self.skip(taken, depth) for index, taken in unknown.items()}
            unknown = unknown_fields.keep(registration, value, undecoded)
        if self.rewrite is not None:
            self.rewrite.objects[id(value)] = value, unknown

    def skip(self, node: Any, depth: int) -> Any:
        """Take the buffers of a node, and return a value that encodes to the same node. It needs no class."""
        if type(node) not in (list, dict) or depth >= msgpack_head.MAX_DEPTH:
            return self.build(node, depth)
        if type(node) is dict:
            return {key: self.skip(part, depth + 1) for key, part in node.items()}
        if not node or type(node[0]) is not TypeTag:
            return [self.skip(part, depth + 1) for part in node]
        tag = node[0]
        if tag is BYTES_BUFFER or tag is BYTEARRAY_BUFFER:
            return self.build(node, depth)
        parts = [self.skip(part, depth + 1) for part in node[1:]]
        if tag is NDARRAY and type(parts[2]) is int:
            parts[2] = _raw(self.take(parts[2], None), is_shared=False)
        elif tag is ADAPTED and len(parts) > 1 and type(parts[1]) is int:
            first = adapter.named(parts[0]).parts[0]
            is_shared = first is adapter.SharedBytes
            if is_shared or first is adapter.RawBytes:
                parts[1] = _raw(self.block(parts[1], is_shared), is_shared)
        return Undecoded(tag.packed, parts)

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


def _raw(buffer: Buffer, is_shared: bool) -> adapter.RawBytes:
    return adapter.RawBytes(nbytes_of(buffer), lambda: buffer, id(buffer) if is_shared else None)


def _parts(node: list[Any], count: int) -> list[Any]:
    if len(node) != count + 1:
        raise Corrupt(f"a {node[0].name} of {len(node) - 1} parts")
    return node[1:]


def _tuple(decoder: Decoder, node: list[Any]) -> tuple[Any, ...]:
    del node[0]
    return tuple(node)


def _set(decoder: Decoder, node: list[Any]) -> set[Any]:
    del node[0]
    try:
        value = set(node)
    except TypeError as error:
        raise _invalid_keys(node, f"a set with an item that has no hash ({error})") from error
    if len(value) != len(node):
        raise _invalid_keys(node, "a set that holds an item twice")
    return value


def _frozenset(decoder: Decoder, node: list[Any]) -> frozenset[Any]:
    return frozenset(_set(decoder, node))


def _dict(decoder: Decoder, node: list[Any]) -> dict[Any, Any]:
    keys = node[1::2]
    try:
        value = dict(zip(keys, node[2::2], strict=True))
    except TypeError as error:
        raise _invalid_keys(keys, f"a dict with a key that has no hash ({error})") from error
    if len(value) != len(keys):
        raise _invalid_keys(keys, "a dict that holds a key twice")
    return value


def _invalid_keys(keys: Iterable[Any], fault: str) -> Exception:
    """Return the error for keys that are equal or have no hash. A changed class can cause both in intact bytes."""
    items = list(keys)
    for item in items:
        cls = type(item)
        if cls is tuple or cls is frozenset:
            items += item
        elif cls in type_registry.by_class or type_registry.field_names(cls) is not None:
            lacking = f", and lacks the fields {names[:20]}" if (names := outdated.get(cls)) else ""
            return UnsupportedType(
                f"would have {fault}, because this program's {cls.__qualname__} differs from the writer's{lacking}: "
                "read it with the writer's definition of the class",
                type_name=cls.__qualname__,
            )
    return Corrupt(fault)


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


def _enum(decoder: Decoder, node: list[Any]) -> Any:
    name, key = _parts(node, 2)
    if type(key) is not str and type(key) is not int:
        raise Corrupt("an enum member that has neither a name nor a number")
    registration = type_registry.find(name, "enum", "flag")
    cls: Any = registration.cls
    try:
        return _flag(cls, key) if registration.kind == "flag" else cls.__members__[key]
    except (KeyError, ValueError) as error:
        member = error.args[0] if isinstance(error, KeyError) else key
        raise mismatch(
            registration,
            f"with the member {str(member)[:200]!r}, which this program's class lacks: add that member, as an alias "
            "if it was renamed",
        ) from error


@functools.lru_cache(1024)
def _flag(cls: Any, key: str | int) -> Any:
    if isinstance(key, int):
        return cls(key)
    terms = key.split("|")
    if len(terms) > len(set(terms)) or not all(map(str.isidentifier, terms[:-1])):
        raise Corrupt("a flag with a repeated or invalid member")
    bits = 0
    for term in terms:
        bits |= cls.__members__[term]._value_ if term.isidentifier() else int(term)
    return cls(bits)


def _dataclass(decoder: Decoder, node: list[Any], depth: int) -> Any:
    if len(node) < 2 or len(node) % 2:
        raise Corrupt("a dataclass whose fields are not pairs")
    registration = type_registry.find(node[1], "dataclass")
    fields = dict(zip(node[2::2], node[3::2], strict=True))
    if 2 + 2 * len(fields) != len(node):
        raise Corrupt("a dataclass that holds a field twice")
    unknown = {}
    if tuple(fields) != registration.fields:
        if taken := unknown_fields.take(fields, registration.fields):
            unknown[FIELDS] = taken
        if missing := registration.required.difference(fields):
            raise missing_field(registration, min(missing))
    # The dict of the fields is not a level of the head.
    value = _call_dataclass(decoder, registration, decoder.build(fields, depth - 1))
    if unknown or outdated or decoder.rewrite is not None:
        decoder.note_object(registration, value, unknown, depth - 1)
    return value


def _call_dataclass(decoder: Decoder, registration: RegisteredClass, fields: dict[str, Any]) -> Any:
    late = registration.late
    taken = {name: part for name, part in fields.items() if name not in late} if late else fields
    may_change = registration.runs_code and not FLAT.issuperset(map(type, taken.values()))
    snapshot = decoder.snapshot(fields) if may_change else None
    try:
        value = registration.cls(**taken)
        if snapshot is not None:
            snapshot.restore()
        # Set all fields, because __post_init__ may have changed a field that was already computed when it was encoded.
        for name, part in fields.items():
            object.__setattr__(value, name, part)
        for name in registration.with_setters:
            if name in fields and _differs(getattr(value, name), fields[name]):
                raise TypeError(f"the setter of {name!r} changes its stored value")
    except Exception as error:
        raise mismatch(
            registration,
            f"that this program's class rejects ({error!r}): make the class accept the stored fields",
        ) from error
    for name in late:
        if not hasattr(value, name):
            raise missing_field(registration, name)
    return value


def _differs(first: Any, second: Any) -> bool:
    """Whether two values certainly differ. `!=` alone is true for NaN, and gives no single answer for arrays."""
    if first is second or repr(first) == repr(second):
        return False
    try:
        return bool(first != second)
    except ValueError, TypeError, RuntimeError:
        return True


def _custom(decoder: Decoder, node: list[Any]) -> Any:
    name, part = _parts(node, 2)
    registration = type_registry.find(name, "custom")
    assert registration.decode is not None
    rewrite = decoder.rewrite
    keys = {}
    if rewrite is not None and type(part) not in FLAT:
        keys = unknown_fields.keys_in(part)  # before the function can change them
    try:
        value = registration.decode(part)
    except Exception as error:
        raise mismatch(
            registration,
            f"whose decode function failed ({error!r}): make that function accept the stored form",
        ) from error
    if rewrite is not None and keys and type(value) is registration.cls:
        rewrite.note_keys(registration, keys, type_registry.call_encode(registration, value))
    return value


def _array(decoder: Decoder, node: list[Any]) -> Any:
    if len(node) < 4:
        raise Corrupt("a numpy array without its parts")
    _, dtype, order, data, *shape = node
    # Small arrays get their own memory, so that they are writable.
    buffer = bytearray(data) if type(data) is bytes else decoder.take(data, None)
    return arrays.build_array(dtype, order, shape, buffer, nbytes_of(buffer))


def _numpy_scalar(decoder: Decoder, node: list[Any]) -> Any:
    return arrays.build_scalar(*_parts(node, 2))


def _adapted(decoder: Decoder, node: list[Any], depth: int) -> Any:
    named = adapter.named(node[1] if len(node) > 1 else None)
    parts = _parts(node, len(named.parts) + 1)[1:]
    if named.match is not None:
        return _matched(decoder, named, parts, depth)
    decoder.each(parts, 0, depth)
    for index, kind in enumerate(named.parts):
        if kind is adapter.RawBytes or kind is adapter.SharedBytes:
            parts[index] = decoder.block(parts[index], kind is adapter.SharedBytes)
        elif not isinstance(parts[index], kind):  # a range, for example, would give any number of items
            raise Corrupt(f"part {index} of a {named.name} is a {type(parts[index]).__qualname__}")
    try:
        return named.join(*parts)
    except Corrupt, LimitExceeded, UnsupportedType, MemoryError:
        raise
    except adapter.InvalidParts as error:
        raise Corrupt(f"a {named.name} cannot be built: {str(error)[:200]}") from error
    except Exception as error:
        raise adapter.other_release(named.name, str(error)[:200] or type(error).__name__) from error


def _matched(decoder: Decoder, named: adapter.Adapter, parts: list[Any], depth: int) -> Any:
    """Build a named tuple or a model, whose class may have other fields than the writer's."""
    assert named.match is not None
    if type(parts[0]) is not str or type(parts[FIELDS]) is not dict:
        raise Corrupt(f"a {named.name} without a name or without fields")
    registration, unknown = named.match(*parts)
    decoder.each(parts, 1, depth)
    if not all(map(isinstance, parts, named.parts, strict=False)):
        raise Corrupt(f"a {named.name} with a part of the wrong type")
    value = named.join(registration, *parts[1:])
    if unknown or outdated or decoder.rewrite is not None:
        decoder.note_object(registration, value, unknown, depth)
    return value


TUPLE = TypeTag(1, "tuple", _tuple)
SET = TypeTag(2, "set", _set)
FROZENSET = TypeTag(3, "frozenset", _frozenset)
DICT = TypeTag(4, "dict", _dict)  # with keys that are not all None, bool, int, float or str
BYTES_BUFFER = TypeTag(5, "bytes", _bytes)
BYTEARRAY_BUFFER = TypeTag(6, "bytearray", _bytearray)
RANGE = TypeTag(7, "range", _range)
SLICE = TypeTag(8, "slice", _slice)
ENUM = TypeTag(9, "enum", _enum)
DATACLASS = TypeTag(10, "dataclass", _dataclass, has_fields=True)
CUSTOM = TypeTag(11, "registered class", _custom)
NDARRAY = TypeTag(12, "numpy array", _array)
NPSCALAR = TypeTag(13, "numpy scalar", _numpy_scalar)
ADAPTED = TypeTag(14, "value of another package", _adapted, has_fields=True)
_BY_BYTE = {tag.packed.data: tag for tag in list(globals().values()) if type(tag) is TypeTag}
