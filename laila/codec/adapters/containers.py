"""Adapters for the containers of `collections`: OrderedDict, Counter, deque and named tuples."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from typing import Any

from laila.codec import type_registry
from laila.codec.adapter import Adapter, refusal, require


def _join_ordered(items: dict[Any, Any], attributes: dict[Any, Any]) -> OrderedDict[Any, Any]:
    """The attributes matter for the state dict of a torch module: `_metadata` has the versions of its layers."""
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
    require(maxlen is None or len(items) <= maxlen, "it has more items than its maxlen")
    return deque(items, maxlen)


def _split_named(value: Any) -> tuple[Any, ...]:
    if getattr(value, "__dict__", None):
        raise refusal(value, "with attributes other than its fields: register it with encode= and decode=")
    fields = dict(zip(value._fields, tuple.__iter__(value), strict=True))
    return type_registry.name_for_writing(type(value), value._fields), fields


def _join_named(name: str, fields: dict[Any, Any]) -> Any:
    return tuple.__new__(type_registry.class_for_reading(name, "namedtuple", fields), fields.values())


ADAPTERS = (
    Adapter("collections.OrderedDict", OrderedDict, _split_ordered, _join_ordered, (dict, dict), ""),
    Adapter("collections.Counter", Counter, lambda value: (dict(value),), Counter, (dict,), ""),
    Adapter("collections.deque", deque, lambda v: (list(v), v.maxlen), _join_deque, (list, int | None), ""),
    Adapter(
        "collections.namedtuple", type_registry.is_namedtuple, _split_named, _join_named, (str, dict), ""
    ),
)
