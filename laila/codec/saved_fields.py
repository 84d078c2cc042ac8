"""`SavedFields` undoes what the constructor of a dataclass does to the stored fields in place.

The writer's constructor has changed the fields already, and the reader's must not do so again. Giving it copies would
be simpler, but other attributes that it sets, such as an index of a list's items, would then refer to those copies.

Containers and objects with fields get their content back in place. Arrays, frames, tensors and objects with their own
functions are *opaque*: they are encoded before and after the call, and decoded again if the bytes differ.
"""

from __future__ import annotations

import operator
from collections import Counter, OrderedDict, deque
from collections.abc import Collection
from typing import Any

from laila.codec import adapter, arrays, msgpack_head, type_registry
from laila.codec.decoder import FLAT, Decoder, extension
from laila.codec.encoder import Encoder
from laila.codec.msgpack_head import Buffer
from laila.errors import BadValue, UnsupportedType

_CONTAINERS = frozenset({list, dict, set, deque, OrderedDict, Counter, bytearray})
_MODEL_STATE = ("__dict__", "__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")
_IMMUTABLE_PACKAGES = ("pyarrow.", "jax.", "jaxlib.")
_MISSING = object()


class SavedFields:
    """The content of a dict of decoded fields, at every depth."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self._seen: set[int] = set()
        self._containers: list[tuple[Any, Any]] = []
        self._attributes: list[tuple[Any, dict[str, Any]]] = []
        self._opaque: list[Any] = []
        self._add(fields)
        encoded = _encoded(self._opaque) if self._opaque else []
        self._encoded = [bytearray(memoryview(part)) for part in encoded]

    def restore(self) -> None:
        """Give the dict, and everything in it, its former content."""
        fresh = self._replacements()
        for value, attributes in self._attributes:
            for name, part in _with_replacements(attributes, fresh).items():
                if part is not _MISSING and getattr(value, name, _MISSING) is not part:
                    object.__setattr__(value, name, part)
        for container, content in self._containers:
            container.clear()
            fill = container.update if isinstance(container, dict | set) else container.extend
            fill(_with_replacements(content, fresh))

    def _add_all(self, values: Collection[Any]) -> None:
        if not FLAT.issuperset(map(type, values)):
            for value in values:
                if type(value) not in FLAT and id(value) not in self._seen:
                    self._seen.add(id(value))
                    self._add(value)

    def _add(self, value: Any) -> None:
        cls = type(value)
        if cls in _CONTAINERS:
            self._containers.append((value, value.copy()))
            if cls is not bytearray:
                self._add_all(value.values() if isinstance(value, dict) else value)
        elif isinstance(value, tuple):
            self._add_all(value)
        elif (names := type_registry.field_names(cls)) is not None:
            if type_registry.is_model(cls):
                names = _MODEL_STATE
            attributes = {name: getattr(value, name, _MISSING) for name in names}
            self._attributes.append((value, attributes))
            self._add_all(attributes.values())
        elif _may_change(value):
            self._opaque.append(value)

    def _replacements(self) -> dict[int, Any]:
        """Return new opaque values by the `id` of the old ones, or none if these are unchanged."""
        if not self._encoded or self._encoded == _encoded(self._opaque):
            return {}
        head, *buffers = self._encoded
        values = Decoder(buffers, SavedFields).value(msgpack_head.unpack(bytes(head), extension))
        return dict(zip(map(id, self._opaque), values, strict=True))


def _may_change(value: Any) -> bool:
    cls: type = type(value)
    if arrays.is_array(cls):
        return bool(value.flags.writeable)
    if (registration := type_registry.by_class.get(cls)) is not None:
        return registration.kind == "custom"
    return adapter.for_type(cls) is not None and not cls.__module__.startswith(_IMMUTABLE_PACKAGES)


def _encoded(values: list[Any]) -> list[Buffer]:
    """Return the head and the buffers of these values, or nothing if they cannot be encoded."""
    encoder = Encoder()
    try:
        return [msgpack_head.pack(encoder.tree(values, 0)), *encoder.buffers]
    except BadValue, UnsupportedType:
        return []


def _with_replacements(content: Any, fresh: dict[int, Any]) -> Any:
    if not fresh:
        return content
    if isinstance(content, dict):
        return {key: _replaced(item, fresh) for key, item in content.items()}
    return [_replaced(item, fresh) for item in content]


def _replaced(value: Any, fresh: dict[int, Any]) -> Any:
    if not isinstance(value, tuple):
        return fresh.get(id(value), value)
    items = _with_replacements(value, fresh)
    return value if all(map(operator.is_, items, value, strict=True)) else tuple.__new__(type(value), items)
