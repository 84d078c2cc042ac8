"""Adapters for the containers of `collections`: OrderedDict, Counter, deque and named tuples."""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, deque
from copy import deepcopy
from typing import Any

from laila.codec import type_registry, unknown_fields
from laila.codec.adapter import Adapter, refusal, require
from laila.codec.type_registry import RegisteredClass
from laila.codec.unknown_fields import FIELDS, UnknownFields


def _join_ordered(items: dict[Any, Any], attributes: dict[Any, Any]) -> OrderedDict[Any, Any]:
    """Rebuild an OrderedDict with its attributes.

    The attributes matter for the state dict of a torch module: `_metadata` has the versions of its layers.
    """
    value = OrderedDict(items)
    require(all(map(_is_free, attributes)), "an attribute hides a method")
    vars(value).update(attributes)
    return value


def _is_free(name: Any) -> bool:
    return type(name) is str and not name.startswith("__") and not hasattr(OrderedDict, name)


def _split_ordered(value: OrderedDict[Any, Any]) -> tuple[Any, ...]:
    if not all(map(_is_free, vars(value))):
        raise refusal(value, "with an attribute that hides a method: delete the attribute")
    return dict(value), vars(value)


def _join_deque(items: list[Any], maxlen: int | None) -> deque[Any]:
    require(maxlen is None or len(items) <= maxlen <= sys.maxsize, "it has more items than its maxlen")
    return deque(items, maxlen)


def _split_named(value: Any) -> tuple[Any, ...]:
    if getattr(value, "__dict__", None):
        raise refusal(value, "with attributes other than its fields: register it with encode= and decode=")
    fields = dict(zip(value._fields, tuple.__iter__(value), strict=True))
    return type_registry.name_for_writing(type(value), value._fields), fields


def _match_named(name: str, fields: dict[Any, Any]) -> tuple[RegisteredClass, UnknownFields]:
    names = tuple(fields)
    registration = type_registry.class_for_reading(name, "namedtuple", names)
    if names == registration.fields:
        return registration, {}
    return registration, {FIELDS: unknown_fields.take(fields, registration.fields)}


def _join_named(registration: RegisteredClass, fields: dict[str, Any]) -> Any:
    cls: Any = registration.cls
    if len(fields) < len(registration.fields):
        # Copies, because the caller may change the value that it has read.
        fields |= {name: deepcopy(value) for name, value in cls._field_defaults.items() if name not in fields}
    try:
        return tuple.__new__(cls, map(fields.__getitem__, registration.fields))
    except KeyError as error:
        raise type_registry.missing_field(registration, error.args[0]) from None


ADAPTERS = (
    Adapter("collections.OrderedDict", OrderedDict, _split_ordered, _join_ordered, (dict, dict), ""),
    Adapter("collections.Counter", Counter, lambda value: (dict(value),), Counter, (dict,), ""),
    Adapter("collections.deque", deque, lambda v: (list(v), v.maxlen), _join_deque, (list, int | None), ""),
    Adapter(
        "collections.namedtuple",
        type_registry.is_namedtuple,
        _split_named,
        _join_named,
        (str, dict),
        "",
        _match_named,
    ),
)
