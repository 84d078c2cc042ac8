"""Registry: the user's classes that can be encoded, by class and by name.

Bytes name a class, and only names that this process registered are accepted; nothing is imported or called by name.
Writers hold a lock and replace whole tables, so readers need no lock.
"""

from __future__ import annotations

import enum
import threading
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from laila.errors import BadValue

Kind = Literal["enum", "flag", "dataclass", "custom"]
Convert = Callable[[Any], Any] | None
"""A function of the user that turns an object into a supported value, or back."""


class RegisteredClass(NamedTuple):
    """How one class is encoded. `fields`: the fields of a dataclass; `late`: those that its __init__ does not take."""

    cls: type
    name: str
    kind: Kind
    fields: tuple[str, ...] = ()
    late: frozenset[str] = frozenset()
    encode: Convert = None
    decode: Convert = None


_lock = threading.Lock()
by_class: dict[type, RegisteredClass] = {}
by_name: dict[str, RegisteredClass] = {}


def add(new: RegisteredClass) -> None:
    """Add a class. Raises BadValue when its name or the class is taken; adding it again replaces only its
    functions.
    """
    global by_class, by_name
    with _lock:
        holder = by_name.get(new.name)
        if holder is not None and holder.cls is not new.cls:
            raise BadValue(
                f"the name {new.name!r} is taken by {_describe(holder.cls)}: "
                f"register {_describe(new.cls)} under another with name=..., or unregister the first"
            )
        known = by_class.get(new.cls)
        if known is not None and known.name != new.name:
            raise BadValue(f"{_describe(new.cls)} is already registered, as {known.name!r}")
        by_class = {**by_class, new.cls: new}
        by_name = {**by_name, new.name: new}


def unregister(cls: type) -> None:
    """Remove a registered class, for example to define it again. Raises BadValue when it is not registered."""
    global by_class, by_name
    with _lock:
        if cls not in by_class:
            raise BadValue(f"{_describe(cls)} is not registered")
        by_class = {key: value for key, value in by_class.items() if key is not cls}
        by_name = {key: value for key, value in by_name.items() if value.cls is not cls}


def describe(cls: type, name: str | None, encode: Convert, decode: Convert) -> RegisteredClass:
    """Find how a class can be encoded. Raises BadValue when it needs functions that are missing."""
    if name is None:
        name = _describe(cls)
    if not isinstance(name, str) or not name:
        raise BadValue("a registered name is a str that is not empty")
    if (encode is None) != (decode is None):
        raise BadValue(f"register {_describe(cls)} with both encode= and decode=, or with neither")
    if encode is not None:
        if not callable(encode) or not callable(decode):
            raise BadValue("encode= and decode= are functions")
        return RegisteredClass(cls, name, "custom", encode=encode, decode=decode)
    if issubclass(cls, enum.Flag):
        return RegisteredClass(cls, name, "flag")
    if issubclass(cls, enum.Enum):
        return RegisteredClass(cls, name, "enum")
    if "__dataclass_fields__" in vars(cls):
        return _describe_dataclass(cls, name)
    raise BadValue(
        f"{_describe(cls)} is neither an enum nor a dataclass: "
        "give encode= (object to a supported value) and decode= (that value to an object)"
    )


_VALUES = (bool, int, float, complex, str, bytes, bytearray, list, tuple, set, frozenset, dict)


def _describe_dataclass(cls: Any, name: str) -> RegisteredClass:
    # Imported here, because these two modules take a third of the time of `import laila`, and only dataclasses need
    # them.
    import dataclasses
    import inspect

    if issubclass(cls, _VALUES):
        raise BadValue(f"{_describe(cls)} has content beside its fields: give encode= and decode=")
    fields = dataclasses.fields(cls)
    taken = {field.name for field in fields if field.init}
    parameters = inspect.signature(cls).parameters.values()
    named = {p.name for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)}
    any_name = any(p.kind is p.VAR_KEYWORD for p in parameters)
    needed = {p.name for p in parameters if p.name in named and p.default is p.empty}
    if not needed <= taken or not (any_name or taken <= named):
        raise BadValue(f"{_describe(cls)} cannot be built from its fields alone: give encode= and decode=")
    names = tuple(field.name for field in fields)
    return RegisteredClass(cls, name, "dataclass", fields=names, late=frozenset(names) - taken)


def _describe(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
