"""Turns values into bytes and back, with their types. It never uses pickle or eval. Format: docs/internals/codec.md.

Most values are a few dicts and lists of scalars. For these, one fast check of the types is enough, and msgpack does the
rest. All others use the encoder and decoder trees. Received bytes are not trusted: every error in them raises Corrupt
or LimitExceeded. Intact bytes that this program cannot read raise UnsupportedType.

This package imports only `errors`. Start reading below, and then at `encoder.py`.
"""

from __future__ import annotations

import contextlib
import reprlib
import sys
import warnings
from collections.abc import Callable, Collection
from typing import Any, NamedTuple, overload

import msgpack

from laila.codec import adapter, msgpack_head, type_registry, unknown_fields
from laila.codec.decoder import TAG_PREFIX, Decoder, extension, is_deeper
from laila.codec.encoder import BYTES_OUT_OF_BAND, Encoder, is_native
from laila.codec.msgpack_head import (
    ATOMS,
    Buffer,
    check_bytes,
    nbytes_of,
    out_of_memory,
    too_deep,
)
from laila.codec.saved_fields import SavedFields
from laila.codec.scalars import decode_scalar
from laila.codec.type_registry import Convert, unregister
from laila.codec.unknown_fields import Rewrite
from laila.errors import BadValue, Corrupt, UnsupportedType

__all__ = [
    "Buffer",
    "Encoded",
    "decode",
    "encode",
    "nbytes_of",
    "register",
    "unregister",
]


_SHORT = 2048  # total items; the encoder checks larger values faster
_SMALL = 4096  # bytes; for shorter heads the containers are counted, for longer ones the depth is measured
_BEGINS_CONTAINER = bytes(0x80 <= byte < 0xA0 or 0xDC <= byte < 0xE0 for byte in range(256))
_FIRST = TAG_PREFIX[0]


class Encoded(NamedTuple):
    """An encoded value: a msgpack head, and the large buffers that the head refers to by number.

    Example:
        >>> from laila import codec
        >>> encoded = codec.encode([1, 2])
        >>> encoded.nbytes, encoded.buffers
        (3, ())

    Attributes:
        head: The value as msgpack, with references in place of its large buffers.
        buffers: The large buffers, in the order of their numbers.
    """

    head: bytes
    buffers: tuple[Buffer, ...] = ()

    @property
    def nbytes(self) -> int:
        """Total bytes of the head and all buffers."""
        return len(self.head) + (sum(map(nbytes_of, self.buffers)) if self.buffers else 0)


def encode(value: Any, rewrite: Rewrite | None = None) -> Encoded:
    """Encode a value. The buffers are views of its large arrays, tensors, bytes and bytearrays, not copies.

    It warns once if it copies from a GPU, or may leave out stored fields that a class lacks. Entries pass a `rewrite`
    for the record that the value replaces.

    Raises:
        UnsupportedType: The value contains a type that cannot be encoded; the error has its path.
        LimitExceeded: The value is too large or too deeply nested.
        BadValue: An object is missing a field, or a registered function failed.
    """
    if rewrite is not None and type_registry.outdated:
        return _encode_tree(value, rewrite)
    if not _is_plain(value):
        return _encode_tree(value, rewrite)
    try:
        head = msgpack_head.pack(value)
    except MemoryError as error:
        raise out_of_memory() from error
    if len(head) > msgpack_head.MAX_BYTES:
        check_bytes(len(head))
    return tuple.__new__(Encoded, (head, ()))  # without the Python function that the class calls


def _is_plain(value: Any) -> bool:
    """Whether a value has few items, only types that msgpack packs itself, and no large bytes."""
    items = [value]
    containers = 0
    count = 0
    for item in items:  # the content of each container is appended, and checked in its turn
        if type(item) in ATOMS:
            continue
        if type(item) is list:
            count += len(item)
        elif type(item) is dict and len(item) < _SHORT and ATOMS.issuperset(map(type, item)):
            count += 2 * len(item)
            item = item.values()
        elif type(item) is bytes and len(item) < BYTES_OUT_OF_BAND:
            continue
        else:  # also large bytes: msgpack would copy them, and no other thread could run meanwhile
            return False
        containers += 1
        if count > _SHORT or count > msgpack_head.MAX_ITEMS or containers > msgpack_head.MAX_DEPTH:
            return False
        items += item
    return True


def _encode_tree(value: Any, rewrite: Rewrite | None) -> Encoded:
    encoder = Encoder(rewrite)
    try:
        tree = encoder.tree(value, 0)
        if rewrite is not None and _inherits(value, encoder, rewrite):
            encoder = Encoder(rewrite)
            tree = encoder.tree(value, 0)
        head = msgpack_head.pack(tree)
    except UnsupportedType as error:
        path = f"value{error.path}"
        raise UnsupportedType(
            f"{path} {error.message}", path=path, type_name=error.type_name
        ) from error.__cause__
    except RecursionError as error:
        raise too_deep() from error
    except MemoryError as error:
        raise out_of_memory() from error
    check_bytes(len(head) + encoder.nbytes)
    if encoder.device:
        _warn(
            f"laila copied data from {encoder.device} to main memory, and does not store the device: move the value "
            "back after reading it. To avoid this warning, move it to the CPU first"
        )
    if encoder.classes or encoder.has_custom or type_registry.outdated:
        _note_risks(value, encoder, rewrite)
    return tuple.__new__(Encoded, (head, tuple(encoder.buffers)))


def _note_risks(value: Any, encoder: Encoder, rewrite: Rewrite | None) -> None:
    """Warn of untraceable objects, and tell the `rewrite` whether its value may lack unknown fields."""
    classes = unknown_fields.untraceable(encoder.outdated_objects, rewrite)
    for cls in classes:
        _warn(unknown_fields.warning(cls))
    if rewrite is None:
        return
    # Another release may have stored fields of a class, even if this process has not seen any yet.
    classes |= encoder.classes.difference(type_registry.outdated)
    if classes or encoder.has_custom or unknown_fields.has_lookalike(value):
        rewrite.untraceable = classes


def require_unknown_fields(stored: Encoded, new: Encoded, classes: Collection[type]) -> None:
    """Raise UnsupportedType if a new record lacks fields of a stored one that this program does not know.

    `classes` are those of which the new value has untraceable objects. Objects of the others were removed on purpose.
    """
    before = Rewrite(stored)
    _read_former(before)
    if before.dropped is not None:
        raise before.dropped
    if not before.is_read:
        _require_stored_names(stored, new)
    if not before.is_read or not any(unknown for _, unknown in before.objects.values()):
        return
    after = Rewrite(new)
    before.refuse_conversions(decode(_private(new), after)[-1])
    before.refuse_losses(after, classes, _content_of)


def _require_stored_names(stored: Encoded, new: Encoded) -> None:
    """Compare by the names of the fields alone. A later release may also have added a class, or a member of an enum."""
    from laila.codec.stored_fields import fields_by_class  # few programs meet such a value

    try:
        before = fields_by_class(stored.head)
    except ValueError, TypeError, msgpack.UnpackException:  # a damaged record may be replaced
        return
    for name, fields in fields_by_class(new.head).items():
        if (registration := type_registry.by_name.get(name)) is not None:
            unknown_fields.refuse_lacking(registration, before.get(name, set()) - fields)


def _content_of(value: Any) -> tuple[bytes, ...]:
    head, buffers = encode(value)
    return (head, *map(bytes, buffers))


def _private(record: tuple[bytes, tuple[Buffer, ...]]) -> Encoded:
    """Copy the buffers of a record, because decode functions may change those that they get."""
    head, buffers = record
    return Encoded(head, tuple(data if type(data) is bytes else bytearray(data) for data in buffers))


def _read_former(rewrite: Rewrite) -> None:
    assert rewrite.record is not None
    with contextlib.suppress(
        Corrupt, UnsupportedType
    ):  # a record that cannot be read may still be overwritten
        decode(_private(rewrite.record), rewrite)


def _inherits(value: Any, encoder: Encoder, rewrite: Rewrite) -> bool:
    """Pass unknown fields on from the record that `value` replaces, and return whether there were any."""
    if rewrite.record is None:
        return False
    has_copies = bool(
        encoder.outdated_objects and unknown_fields.untraceable(encoder.outdated_objects, rewrite)
    )
    if not rewrite.is_read and (has_copies or encoder.has_custom):
        _read_former(rewrite)
    if rewrite.dropped is not None:
        raise rewrite.dropped
    return has_copies and rewrite.inherit(value, encoder.outdated_objects)


def _warn(text: str) -> None:
    """Attribute a warning to the first caller outside laila, so that Python shows it once for that line."""
    level = 1
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("laila."):
        level += 1
        frame = frame.f_back
    warnings.warn(text, stacklevel=level)


def decode(encoded: Encoded | tuple[bytes, tuple[Buffer, ...]], rewrite: Rewrite | None = None) -> Any:
    """Decode a value.

    Large arrays use the given buffers directly, and are writable if the buffers are. Types that cannot be read-only,
    such as tensors, copy a read-only buffer. Entries pass a `rewrite` if the value is going to be replaced.

    Raises:
        Corrupt: The bytes are damaged.
        LimitExceeded: The value is too large or too deeply nested.
        UnsupportedType: The value needs a package or a class that is missing here, or that differs too much from the
            writer's.
    """
    head, buffers = encoded
    if type(head) is not bytes:
        head = bytes(head)
    try:
        size = len(head)
        if buffers or size > msgpack_head.MAX_BYTES:
            check_bytes(size + sum(map(nbytes_of, buffers)))
        if size > msgpack_head.UNPROVEN or size > msgpack_head.MAX_ITEMS:
            msgpack_head.prove(head, msgpack_head.MAX_ITEMS)
        if buffers or (_FIRST in head and TAG_PREFIX in head):
            return _decode_tree(head, buffers, rewrite)
        # Without type tags the tree is the value. Its depth is at most the number of bytes that can begin a container.
        tree = msgpack_head.unpack(head, decode_scalar)
        depth = size if size > _SMALL else head.translate(_BEGINS_CONTAINER).count(1)
        if depth > msgpack_head.MAX_DEPTH and is_deeper(tree, msgpack_head.MAX_DEPTH):
            raise too_deep()
        return tree
    except UnsupportedType as error:
        raise UnsupportedType(f"the value {error.message}", type_name=error.type_name) from error.__cause__
    except Corrupt, BadValue:
        raise
    except (msgpack.StackError, RecursionError) as error:
        raise too_deep() from error
    except MemoryError as error:
        raise out_of_memory() from error
    except Exception as error:
        raise Corrupt(f"not an encoded value: {str(error)[:200] or type(error).__name__}") from error


def _decode_tree(head: bytes, buffers: tuple[Buffer, ...], rewrite: Rewrite | None) -> Any:
    try:
        return Decoder(buffers, SavedFields, rewrite).value(msgpack_head.unpack(head, extension))
    except UnsupportedType as error:
        # numpy raises ValueError if a constructor or a decode function writes to a read-only array.
        if not isinstance(error.__cause__, ValueError) or not any(
            memoryview(data).readonly for data in buffers
        ):
            raise
    if rewrite is not None:
        rewrite.objects.clear()
    return _decode_tree(head, tuple(map(bytearray, buffers)), rewrite)


@overload
def register[T: type](
    cls: T,
    *,
    name: str | None = None,
    encode: Convert = None,
    decode: Convert = None,
    removed: Collection[str] = (),
) -> T: ...
@overload
def register[T: type](
    cls: None = None,
    *,
    name: str | None = None,
    encode: Convert = None,
    decode: Convert = None,
    removed: Collection[str] = (),
) -> Callable[[T], T]: ...
def register[T: type](
    cls: T | None = None,
    *,
    name: str | None = None,
    encode: Convert = None,
    decode: Convert = None,
    removed: Collection[str] = (),
) -> T | Callable[[T], T]:
    """Register a class so that its instances can be stored in entries. It also works as a decorator.

    Enums, dataclasses, named tuples and pydantic models need no functions. A dataclass is rebuilt by calling it with
    its fields, so its `__post_init__` runs. A class that is defined again, as when a notebook cell runs twice, replaces
    its earlier definition.

    Stored fields are matched by name. A field that was not stored gets its default, and one that the class lacks is
    kept for the programs that have it.

    Example:
        >>> import laila
        >>> from fractions import Fraction
        >>> _ = laila.register(Fraction, encode=str, decode=Fraction)
        >>> laila.constant(Fraction(1, 3)).data
        Fraction(1, 3)

    Args:
        cls: The class.
        name: The name that identifies the class in encoded data; by default its module and qualified name. Every
            process that reads the class must register it under the same name.
        encode: Converts an instance to a supported value.
        decode: Converts that value back to an instance.
        removed: The names of former fields that no program needs any more. Their stored values are discarded.

    Returns:
        The class, or a decorator if `cls` is omitted.

    Raises:
        BadValue: The name belongs to another class, the class is registered under another name or is already supported,
            or it needs `encode` and `decode`.
    """
    if cls is None:
        return lambda decorated: register(decorated, name=name, encode=encode, decode=decode, removed=removed)
    if not isinstance(cls, type):
        raise BadValue(f"register takes a class, not {reprlib.repr(cls)}")
    of_user = type_registry.is_namedtuple(cls) or type_registry.is_model(cls)
    if is_native(cls) or (encode is None and not of_user and adapter.for_type(cls) is not None):
        raise BadValue(f"{cls.__qualname__} is already supported and cannot be registered")
    if isinstance(removed, str):
        raise BadValue(f"removed= takes a list of field names, such as [{removed!r}]")
    type_registry.add(type_registry.describe(cls, name, encode, decode)._replace(removed=frozenset(removed)))
    return cls


def __dir__() -> list[str]:
    return __all__
