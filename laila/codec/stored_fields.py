"""The names of the fields in an encoded value, for one that this program cannot decode."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from msgpack import ExtType

from laila.codec import decoder as tags
from laila.codec import msgpack_head

_WITH_FIELDS = ("collections.namedtuple", "pydantic.BaseModel")


def fields_by_class(head: bytes) -> dict[str, set[str]]:
    """Return the fields that any object of a class has, by the stored name of the class. No code of a class runs.

    The fields of a class with an encode function are the keys of the dict that it returns.
    """
    found: dict[str, set[str]] = defaultdict(set)
    nodes = [msgpack_head.unpack(head, ExtType)]
    while nodes:
        node = nodes.pop()
        if type(node) is dict:
            nodes += node.values()
        elif type(node) is list:
            nodes += node
            name, fields = _object_in(node)
            if isinstance(name, str):
                found[name].update(field for field in fields if isinstance(field, str))
    return found


def _object_in(node: list[Any]) -> tuple[object, Iterable[object]]:
    match node:
        case [tags.DATACLASS.packed, name, *pairs]:
            return name, pairs[::2]
        case [tags.CUSTOM.packed, name, dict(fields)]:
            return name, fields
        case [tags.ADAPTED.packed, adapter, name, dict(fields), *_] if adapter in _WITH_FIELDS:
            return name, fields
    return None, ()
