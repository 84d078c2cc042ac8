"""Encoder: turns a value into a tree that msgpack can pack, and its buffers.

One recursive walk uses a table of handlers by exact type. A handler returns the node for the value. A container with
only types that msgpack supports is returned without a copy. Depth, items and bytes are counted on the way down, so a
value that contains itself fails early. The path in an UnsupportedType is put together on the way up.
"""

from __future__ import annotations

import enum
import reprlib
from collections.abc import Callable, Hashable, Iterable
from functools import lru_cache, partial
from itertools import chain, islice
from typing import Any

from msgpack import ExtType

from laila.codec import adapter, arrays, msgpack_head, type_registry, unknown_fields
from laila.codec import decoder as tags
from laila.codec.msgpack_head import (
    ATOMS,
    Buffer,
    check_bytes,
    check_items,
    nbytes_of,
    too_deep,
)
from laila.codec.scalars import CODE_BYTEARRAY, SCALARS, Pack, find_scalar
from laila.codec.type_registry import RegisteredClass, call_encode, outdated
from laila.codec.unknown_fields import FIELDS, Rewrite, Undecoded, UnknownFields
from laila.errors import BadValue, LailaError, UnsupportedType

ARRAY_OUT_OF_BAND = 4096  # bytes; larger array data becomes a buffer
BYTES_OUT_OF_BAND = 65536  # bytes; larger bytes and bytearrays become buffers

Handler = Callable[["Encoder", Any, int], Any]
Step = Callable[[int], str]  # index of an item -> its part of the path


class Encoder:
    """The state of one encoding: the counts for the limits, and the buffers so far."""

    __slots__ = (
        "buffers",
        "classes",
        "device",
        "has_custom",
        "items",
        "nbytes",
        "outdated_objects",
        "places",
        "rewrite",
    )

    def __init__(self, rewrite: Rewrite | None = None) -> None:
        self.rewrite = rewrite
        self.classes: set[type] = set()
        """The user's classes with fields, of which the value has objects."""
        self.has_custom = False
        """Whether an encode function has returned a container, from which it may have dropped keys."""
        self.outdated_objects: dict[int, Any] = {}
        """The objects of classes that lack some stored fields, by their `id`."""
        self.buffers: list[Buffer] = []
        self.items = 0
        self.nbytes = 0
        self.device = ""
        """A GPU that data was copied from."""
        self.places: dict[Hashable, tuple[list[Any], int, adapter.RawBytes]] = {}
        """The node and index of each block's data. The block keeps its memory alive, so its address is not reused."""

    def tree(self, value: Any, depth: int) -> Any:
        """Return the node for `value`, which is nested `depth` containers deep."""
        kind = type(value)
        if kind in ATOMS:
            return value
        return (_HANDLERS.get(kind) or _find_handler(kind))(self, value, depth)

    def enter(self, depth: int, items: int) -> int:
        """Count a container and its items; return the depth of its content."""
        if depth >= msgpack_head.MAX_DEPTH:
            raise too_deep()
        self.items += items
        if self.items > msgpack_head.MAX_ITEMS:
            check_items(self.items, msgpack_head.MAX_ITEMS)
        return depth + 1

    def extend(self, out: list[Any], values: Iterable[Any], depth: int, step: Step) -> list[Any]:
        """Append the node of each value."""
        start = len(out)
        append = out.append
        handlers = _HANDLERS
        try:
            for value in values:
                kind = type(value)
                if kind in ATOMS:
                    append(value)
                else:
                    append((handlers.get(kind) or _find_handler(kind))(self, value, depth))
        except UnsupportedType as error:
            error.path = step(len(out) - start) + error.path
            raise
        return out

    def unknown_fields_of(self, value: Any) -> UnknownFields:
        """Note an object of an outdated class, and return the fields that must be written beside its own."""
        self.outdated_objects[id(value)] = value
        return unknown_fields.of(value, self.rewrite) or {}

    def attach(self, buffer: Buffer) -> int:
        """Add a buffer and return its number in the head."""
        self.nbytes += nbytes_of(buffer)
        check_bytes(self.nbytes)
        self.buffers.append(buffer)
        return len(self.buffers) - 1

    def append_block(self, node: list[Any], block: adapter.RawBytes) -> None:
        """Append the bytes of a block, or the number of its buffer. Blocks with the same `place` share a buffer."""
        if block.place in self.places:
            first, index, _ = self.places[block.place]
            if type(first[index]) is bytes:
                first[index] = self.attach(first[index])
            node.append(first[index])
            return
        check_bytes(self.nbytes + block.nbytes)  # before a copy is made
        if block.place is not None:
            self.places[block.place] = node, len(node), block
        self.device = self.device or block.device
        data = block.read()
        node.append(bytes(data) if block.nbytes < ARRAY_OUT_OF_BAND else self.attach(data))


def _find_handler(kind: type) -> Handler:
    """The handler of a type that is not in the table: a registered one, or one of a module that is imported late."""
    registration = type_registry.by_class.get(kind)
    if registration is not None and registration.kind in _REGISTERED:
        return partial(_REGISTERED[registration.kind], registration)
    scalar = find_scalar(kind)
    if scalar is not None:
        return _scalar(*scalar)
    if arrays.is_array(kind):
        return _array
    if arrays.is_scalar(kind):
        return _numpy_scalar
    if adapter.for_type(kind) is not None:
        return _adapted
    raise _unsupported(kind)


def _unsupported(kind: type) -> UnsupportedType:
    name = kind.__qualname__
    # Futures and entries say how to get their value.
    if kind.__module__.startswith("laila.") and (instead := getattr(kind, "_value_hint", "")):
        return UnsupportedType(f"is a laila {name}, not a value: {instead}", path="", type_name=name)
    if advice := adapter.advice_for(kind):
        remedy = advice
    elif issubclass(kind, enum.Enum) or "__dataclass_fields__" in vars(kind):
        remedy = f"call laila.register({name})"
    else:
        remedy = f"call laila.register({name}, encode=..., decode=...)"
    return UnsupportedType(f"is a {name}, which has no codec: {remedy}", path="", type_name=name)


def _scalar(code: int, pack: Pack) -> Handler:
    return lambda encoder, value, depth: ExtType(code, pack(value))


def _by_index(index: int) -> str:
    return f"[{index}]"


def _by_key(keys: Iterable[Any]) -> Step:
    return lambda index: f"[{_show(next(islice(keys, index, None)))}]"


def _by_item(items: Iterable[Any]) -> Step:
    return lambda index: f"{{{_show(next(islice(items, index, None)))}}}"


def _show(value: Any) -> str:
    try:
        return reprlib.repr(value)
    except Exception:  # the user's __repr__ failed; the error being raised is more important
        return f"<{type(value).__qualname__}>"


def _list(encoder: Encoder, value: list[Any], depth: int) -> list[Any]:
    inner = encoder.enter(depth, len(value))
    if ATOMS.issuperset(map(type, value)):
        return value
    return encoder.extend([], value, inner, _by_index)


def _sequence(tag: tags.TypeTag, steps: Callable[[Any], Step]) -> Handler:
    def encode(encoder: Encoder, value: Any, depth: int) -> list[Any]:
        inner = encoder.enter(depth, len(value) + 1)
        return encoder.extend([tag.packed], value, inner, steps(value))

    return encode


def _dict(encoder: Encoder, value: dict[Any, Any], depth: int) -> Any:
    if not ATOMS.issuperset(map(type, value)):
        return _dict_of_pairs(encoder, value, depth)
    inner = encoder.enter(depth, 2 * len(value))
    if ATOMS.issuperset(map(type, value.values())):
        return value
    return dict(zip(value, encoder.extend([], value.values(), inner, _by_key(value)), strict=True))


def _dict_of_pairs(encoder: Encoder, value: dict[Any, Any], depth: int) -> list[Any]:
    inner = encoder.enter(depth, 2 * len(value) + 1)
    keys = encoder.extend([], value, inner, lambda index: f".keys(){_by_item(value)(index)}")
    values = encoder.extend([], value.values(), inner, _by_key(value))
    return [tags.DICT.packed, *chain.from_iterable(zip(keys, values, strict=True))]


def _large(tag: tags.TypeTag, small: Callable[[Any], Any]) -> Handler:
    def encode(encoder: Encoder, value: Any, depth: int) -> Any:
        if len(value) < BYTES_OUT_OF_BAND:
            return small(value)
        encoder.enter(depth, 3)
        return [tag.packed, encoder.attach(value), len(value)]

    return encode


def _bounds(tag: tags.TypeTag) -> Handler:
    def encode(encoder: Encoder, value: range | slice, depth: int) -> list[Any]:
        inner = encoder.enter(depth, 4)
        parts = (value.start, value.stop, value.step)
        return encoder.extend([tag.packed], parts, inner, (".start", ".stop", ".step").__getitem__)

    return encode


def _refuse_metadata(value: Any, dtype: Any) -> None:
    if arrays.has_metadata(dtype):
        raise adapter.refusal(
            value,
            "with the metadata of a numpy dtype, which would be lost: store that beside "
            "array.view(numpy.lib.format.drop_metadata(array.dtype))",
        )


def _array(encoder: Encoder, value: Any, depth: int) -> list[Any]:
    _refuse_metadata(value, value.dtype)
    if value.dtype.kind == "O":
        return _adapted(encoder, value, depth)
    encoder.enter(depth, 4 + value.ndim)
    dtype = arrays.describe_dtype(value.dtype)
    check_bytes(encoder.nbytes + value.nbytes)  # before a copy is made
    order, block = arrays.block_of(value)
    data = block.tobytes() if block.nbytes < ARRAY_OUT_OF_BAND else encoder.attach(block)
    return [tags.NDARRAY.packed, dtype, order, data, *value.shape]


def _numpy_scalar(encoder: Encoder, value: Any, depth: int) -> list[Any]:
    encoder.enter(depth, 3)
    _refuse_metadata(value, value.dtype)
    return [tags.NPSCALAR.packed, *arrays.describe_scalar(value)]


def _adapted(encoder: Encoder, value: Any, depth: int) -> list[Any]:
    kind: type = type(value)
    type_adapter = adapter.for_type(kind)
    assert type_adapter is not None
    inner = encoder.enter(depth, 2 + len(type_adapter.parts))
    node = [tags.ADAPTED.packed, type_adapter.name]
    if type_adapter.name == "numpy.dtype":
        _refuse_metadata(value, value)
    try:
        parts = type_adapter.split(value)
        if parts and type(parts[0]) is adapter.RawBytes:
            encoder.append_block(node, parts[0])
    except LailaError, MemoryError, RecursionError:
        raise
    except Exception as error:
        raise adapter.refusal(value, f"that cannot be encoded: {error}") from error
    if type_adapter.match is not None:
        encoder.classes.add(kind)
    if kind in outdated:
        parts = unknown_fields.merge(kind, parts, encoder.unknown_fields_of(value))
    return encoder.extend(node, parts[len(node) - 2 :], inner, lambda index: type_adapter.step)


def _undecoded(encoder: Encoder, value: Undecoded, depth: int) -> list[Any]:
    inner = encoder.enter(depth, 1 + len(value.parts))
    node = [value.tag]
    for part in value.parts:
        if type(part) is adapter.RawBytes:
            encoder.append_block(node, part)
        else:
            node.append(encoder.tree(part, inner))
    return node


def _replaced(registration: RegisteredClass, encoder: Encoder, value: Any, depth: int) -> list[Any]:
    raise adapter.refusal(
        value,
        "from before its class was defined and registered again with other fields or members: create it again",
    )


def _enum(registration: RegisteredClass, encoder: Encoder, value: enum.Enum, depth: int) -> list[Any]:
    encoder.enter(depth, 3)
    if registration.kind == "flag":
        return [tags.ENUM.packed, registration.name, _flag_key(registration.cls, value._value_)]
    if value._name_ not in registration.members:
        raise adapter.refusal(
            value, "that is not a member of its class: register it with encode= and decode="
        )
    return [tags.ENUM.packed, registration.name, value._name_]


@lru_cache(1024)
def _flag_key(cls: Any, bits: int) -> str | int:
    """Return a flag as `READ|WRITE`, followed by any bits without a name. `auto()` renumbers members that move."""
    terms = []
    for member in cls:
        if bits & member._value_ and member._name_.isidentifier():
            terms.append(member._name_)
            bits &= ~member._value_
    if terms and bits:
        terms.append(str(bits))
    return "|".join(terms) or bits


def _dataclass(registration: RegisteredClass, encoder: Encoder, value: Any, depth: int) -> list[Any]:
    names = registration.fields
    try:
        parts = [getattr(value, name) for name in names]
    except AttributeError as error:
        raise BadValue(f"a {type(value).__qualname__} is missing one of its fields: {error}") from error
    encoder.classes.add(type(value))
    if type(value) in outdated and (unknown := encoder.unknown_fields_of(value)):
        names += tuple(unknown[FIELDS])
        parts += unknown[FIELDS].values()
    inner = encoder.enter(depth, 2 + 2 * len(names))
    parts = encoder.extend([], parts, inner, lambda index: f".{names[index]}")
    return [
        tags.DATACLASS.packed,
        registration.name,
        *chain.from_iterable(zip(names, parts, strict=True)),
    ]


def _custom(registration: RegisteredClass, encoder: Encoder, value: Any, depth: int) -> list[Any]:
    inner = encoder.enter(depth, 3)
    part = call_encode(registration, value)
    encoder.has_custom |= isinstance(part, dict | list | tuple)
    return encoder.extend([tags.CUSTOM.packed, registration.name], (part,), inner, lambda index: ".<encoded>")


_HANDLERS: dict[type, Handler] = {
    list: _list,
    tuple: _sequence(tags.TUPLE, lambda value: _by_index),
    set: _sequence(tags.SET, _by_item),
    frozenset: _sequence(tags.FROZENSET, _by_item),
    dict: _dict,
    bytes: _large(tags.BYTES_BUFFER, lambda value: value),
    bytearray: _large(tags.BYTEARRAY_BUFFER, lambda value: ExtType(CODE_BYTEARRAY, bytes(value))),
    range: _bounds(tags.RANGE),
    slice: _bounds(tags.SLICE),
    Undecoded: _undecoded,
    **{kind: _scalar(*scalar) for kind, scalar in SCALARS.items()},
}
_REGISTERED: dict[str, Callable[..., Any]] = {
    "enum": _enum,
    "flag": _enum,
    "dataclass": _dataclass,
    "custom": _custom,
    "replaced": _replaced,
}


def is_native(kind: type) -> bool:
    """Whether values of exactly this type have a layout of their own, which no registration can replace."""
    is_known = kind in ATOMS or kind in _HANDLERS or find_scalar(kind) is not None
    return is_known or arrays.is_array(kind) or arrays.is_scalar(kind)
