"""Unknown fields: stored fields that this program's class lacks, and how they survive a write.

A class is *outdated* once this process has read an object of it with unknown fields. An object is *traceable* if laila
knows which unknown fields belong to it. No unknown field is dropped silently:

- The fields stay undecoded, because they may hold classes that this program lacks too. A table links them to the object
  that was read, and they are written whenever that object is. The object itself does not show them.
- A copy is not traceable, nor is an object without weak references outside of an `update`. If the write replaces a
  known record, `Rewrite` finds the object's predecessor, or refuses the write.
- An entry with an untraceable object, or with a dict that has the fields of an outdated class, is compared with the
  stored entry that it would replace. It is refused if that has unknown fields which it lacks. Until a class is
  outdated, none of its objects is traceable.
- A write that replaces nothing erases nothing, and an old program must still be able to store new objects. But the
  object may be a copy, so encoding it warns.

A model with `extra="allow"` shows its unknown fields as extra values, so a copy that has them all is traceable too.
"""

from __future__ import annotations

import weakref
from collections import Counter, deque
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from msgpack import ExtType

from laila.codec import type_registry
from laila.codec.msgpack_head import Buffer
from laila.codec.type_registry import RegisteredClass
from laila.errors import Corrupt, UnsupportedType

UnknownFields = dict[int, Any]
"""The index of an object's part -> what was taken out of it: a dict of fields, or a list of their names."""
FIELDS = 1
"""The index of the part with the fields, which follows the name of the class."""
EXTRA = 3
"""The index of a model's extra values. Unknown fields among them are only listed, until they are inherited."""
_MAX_NAMES = 1024
"""The most names of unknown fields that are remembered for a class."""
_HOW_TO_REPLACE = (
    "Use laila.update, or `evolve` of the variable that you read; "
    "to replace the value on purpose, forget it first"
)
_Path = tuple[Any, ...]

_by_object: dict[int, tuple[weakref.ref[Any], UnknownFields]] = {}


class Undecoded(NamedTuple):
    """An array with a tag inside an unknown field. `RawBytes` stands in place of a buffer number."""

    tag: ExtType
    parts: list[Any]


def take(stored: dict[str, Any], known: Container[str]) -> dict[str, Any]:
    """Remove the fields that are not `known` from `stored`, and return them. Raises Corrupt."""
    if any(type(name) is not str for name in stored):
        raise Corrupt("an object whose fields have no names")
    return {name: stored.pop(name) for name in list(stored) if name not in known}


def merge(cls: type, parts: Sequence[Any], unknown: UnknownFields) -> list[Any]:
    """Return the parts of an object with its unknown fields put back."""
    merged = list(parts)
    for index, taken in unknown.items():
        if type(taken) is dict:
            merged[index] = (parts[index] or {}) | taken
        elif index != EXTRA:
            merged[index] = sorted({*parts[index], *taken})
    if len(merged) > EXTRA and merged[EXTRA]:
        # They are stored as fields again, or the next old program would take them for ordinary extra values.
        names = type_registry.outdated.get(cls, ())
        extra = dict(merged[EXTRA])
        merged[EXTRA] = extra
        merged[FIELDS] = merged[FIELDS] | {name: extra.pop(name) for name in list(extra) if name in names}
    return merged


def keep(registration: RegisteredClass, value: Any, unknown: UnknownFields) -> UnknownFields:
    """Link unknown fields to their object for as long as it lives. Return those that are not declared as removed."""
    kept: UnknownFields = {}
    for index, taken in unknown.items():
        if names := [name for name in taken if name not in registration.removed]:
            kept[index] = {name: taken[name] for name in names} if type(taken) is dict else names
    if kept:
        earlier = type_registry.outdated.get(type(value), [])
        type_registry.outdated[type(value)] = _names(earlier, *kept.values(), limit=_MAX_NAMES)
    if type(value) in type_registry.outdated and type(value).__weakrefoffset__:
        key = id(value)
        forget = _by_object.pop  # the module's globals may be gone when the callback runs at exit
        _by_object[key] = weakref.ref(value, lambda _: forget(key, None)), kept
    return kept


def of(value: Any, rewrite: Rewrite | None) -> UnknownFields | None:
    """Return the unknown fields of an object, or None if it is not traceable."""
    found = (rewrite and rewrite.objects.get(id(value))) or _by_object.get(id(value))
    if found:
        return found[1]
    extra = _extra_values(value)
    return (
        {} if extra and all(name in extra for name in type_registry.outdated.get(type(value), ())) else None
    )


def _extra_values(value: Any) -> dict[str, Any]:
    return (value.__pydantic_extra__ or {}) if type_registry.is_model(type(value)) else {}


def _inherited(unknown: UnknownFields, owner: Any, successor: Any) -> UnknownFields:
    """Return what an object gets from the one that it replaces. Its own extra values stay."""
    if EXTRA not in unknown:
        return unknown
    lacking = set(unknown[EXTRA]).difference(_extra_values(successor))
    return unknown | {EXTRA: {name: part for name, part in _extra_values(owner).items() if name in lacking}}


def untraceable(objects: dict[int, Any], rewrite: Rewrite | None) -> set[type]:
    """Return the classes of the objects that are not traceable."""
    return {type(value) for value in objects.values() if of(value, rewrite) is None}


def warning(cls: type) -> str:
    """Return the warning for writing an untraceable object of an outdated class."""
    names = _names(type_registry.outdated.get(cls, []))
    return (
        f"this program has read a {cls.__qualname__} with the fields {names}, which its class lacks, and now stores "
        f"one without them. To change a stored value without losing them, use laila.update, and put each "
        f"copy in the place of its original. {_remedy(cls, names)}"
    )


def has_lookalike(value: Any) -> bool:
    """Whether a value has a dict, or an object of another class, with all the fields of an outdated class."""
    shapes = {cls: frozenset(type_registry.field_names(cls) or ()) for cls in list(type_registry.outdated)}
    return any(
        fields and fields <= names and type(part) is not cls
        for part, names in _records(value)
        for cls, fields in shapes.items()
    )


def _names(*groups: Iterable[str], limit: int = 20) -> list[str]:
    return sorted({name[:100] for group in groups for name in group})[:limit]


def _remedy(cls: type, names: list[str]) -> str:
    return (
        f"If the fields are new, upgrade this program; if they are obsolete, register {cls.__qualname__} with "
        f"removed={names}"
    )


def _refusal(cls: type, names: list[str], why: str) -> UnsupportedType:
    return UnsupportedType(
        f"would lose the stored fields {names} of a {cls.__qualname__}, {why}. {_remedy(cls, names)}",
        path="",
        type_name=cls.__qualname__,
    )


def refuse_lacking(registration: RegisteredClass, lacking: set[str]) -> None:
    """Raise UnsupportedType unless these stored fields are none, or are declared as removed."""
    if names := _names(lacking - registration.removed):
        raise _refusal(registration.cls, names, f"which this program's class lacks. {_HOW_TO_REPLACE}")


def refuse_members(classes: Iterable[type]) -> None:
    """Raise UnsupportedType if one of these classes is outdated. Their objects would replace a manifest's members."""
    for cls in classes:
        if names := _names(type_registry.outdated.get(cls, [])):
            why = "which the members of the stored manifest may have. Give the members nicknames and update them, or"
            raise _refusal(cls, names, f"{why} forget the manifest first")


class Rewrite:
    """The replacement of a record, which is an encoded list whose last item is the value.

    Pass it to `decode` for the old record, and to `encode` for the new one. If the first step is left out, `encode`
    takes it when it has to. The old record is None for a new entry, which may later replace any record.
    """

    __slots__ = ("dropped", "is_read", "objects", "paths", "record", "untraceable")

    def __init__(self, record: tuple[bytes, tuple[Buffer, ...]] | None) -> None:
        self.record = record
        self.is_read = False
        self.dropped: UnsupportedType | None = None
        """The refusal of the write, if the functions of a class drop keys of the old value."""
        self.objects: dict[int, tuple[Any, UnknownFields]] = {}
        """All dataclasses, named tuples and models of the old value, by their `id`."""
        self.paths: dict[int, _Path] = {}
        self.untraceable: set[type] | None = None
        """The classes of which the new value has untraceable objects. None if it cannot lack unknown fields at all."""

    def note_read(self, record: list[Any]) -> None:
        """Note where the objects of the old value are, before the caller changes it."""
        self.is_read = True
        if type_registry.outdated and any(unknown for _, unknown in self.objects.values()):
            self.paths = dict(_paths(record[-1], ()))

    def note_keys(self, registration: RegisteredClass, stored: dict[_Path, set[str]], written: Any) -> None:
        """Note whether the functions of a class drop any of the `stored` keys, which `keys_in` has returned.

        The keys are not put back, because only these functions know what they mean.
        """
        lost = {key for path, keys in keys_in(written).items() for key in stored.get(path, keys) - keys}
        if names := _names(lost - registration.removed):
            self.dropped = _refusal(registration.cls, names, "which its decode and encode functions drop")

    def refuse_conversions(self, value: Any) -> None:
        """Raise UnsupportedType if the new value has an object with unknown fields as a dict or as another class."""
        owners = [old for old in self.objects.values() if old[1]]
        if not owners:
            return
        parts = list(_records(value))
        kept = {id(part) for part, _ in parts}
        shapes = {(type(part), names) for part, names in parts if id(part) not in self.objects}
        for owner, unknown in owners:
            cls = type(owner)
            fields = frozenset(type_registry.field_names(cls) or ())
            if id(owner) in kept or (cls, fields) in shapes:  # `inherit` decides about copies
                continue
            lacking = set().union(*unknown.values())
            is_shown = lacking <= _extra_values(owner).keys()
            if fields and any(fields <= names and not (is_shown and lacking <= names) for _, names in shapes):
                why = "which this program's class lacks, by converting it to another type"
                raise _refusal(cls, _names(*unknown.values()), why)

    def refuse_losses(
        self, successor: Rewrite, classes: Container[type], content: Callable[[Any], Hashable]
    ) -> None:
        """Raise UnsupportedType if objects of these classes have unknown fields that another record lacks.

        Both records have been read. `content` makes unknown fields comparable.
        """
        kept = Counter(content(unknown) for _, unknown in successor.objects.values() if unknown)
        for owner, unknown in self.objects.values():
            if not unknown or type(owner) not in classes:
                continue
            fields = content(unknown)
            if not kept[fields]:
                raise _refusal(
                    type(owner),
                    _names(*unknown.values()),
                    f"which this program's class lacks. {_HOW_TO_REPLACE}",
                )
            kept[fields] -= 1

    def inherit(self, record: list[Any], written: dict[int, Any]) -> bool:
        """Pass unknown fields on to the objects that replace their owners, and return whether there were any.

        `written` has the new record's objects of outdated classes. An object inherits only if it is the one new object
        of its class, and has the path of the one that is gone or has made way for it. Raises UnsupportedType in all
        other cases in which fields may be lost, because a guess could attach them to the wrong object.
        """
        has_inherited = False
        places = set(_paths(record[-1], ())) if self.paths else set()
        for cls in untraceable(written, self):
            taken = {
                path
                for key, path in places
                if type(written.get(key)) is cls and of(written[key], self) is None
            }
            displaced = {
                key for key, path in self.paths.items() if path in taken and (key, path) not in places
            }
            gone = {
                key: unknown
                for key, (value, unknown) in self.objects.items()
                if type(value) is cls and (key not in written or key in displaced)
            }
            owner = next((key for key, unknown in gone.items() if unknown), None)
            if owner is None:
                continue
            new = [key for key, value in written.items() if type(value) is cls and key not in self.objects]
            is_single = len(gone) == len(new) == 1
            path = self.paths.get(owner)
            if not is_single or path is None or (new[0], path) not in places:
                raise _refusal(
                    cls,
                    _names(*gone[owner].values()),
                    "which this program's class lacks: laila cannot tell which new object they belong to. Use "
                    "laila.update, and either change objects in place, or replace one object per update and leave its "
                    "key or position, and the length of its list, as they are",
                )
            successor = written[new[0]]
            self.objects[new[0]] = successor, _inherited(gone[owner], self.objects[owner][0], successor)
            has_inherited = True
        return has_inherited


def keys_in(value: Any) -> dict[_Path, set[str]]:
    """Return the string keys of the dicts in a value, by their path. All items of a list have the same path."""
    keys: dict[_Path, set[str]] = {}

    def visit(part: Any, path: _Path) -> None:
        if isinstance(part, dict):
            keys.setdefault(path, set()).update(key for key in part if type(key) is str)
            for key, item in part.items():
                visit(item, (*path, key))
        elif isinstance(part, list | tuple):
            for item in part:
                visit(item, (*path, ...))

    visit(value, ())
    return keys


def _records(value: Any) -> Iterator[tuple[Any, frozenset[Any]]]:
    """Yield each dict and each object with fields in a value that can be encoded, with its keys or field names."""
    parts: Iterable[Any] = ()
    if isinstance(value, dict):
        yield value, frozenset(dict.keys(value))  # a sparse matrix is a dict that iterates over its rows
        parts = dict.values(value)
    elif (names := type_registry.field_names(type(value))) is not None:
        yield value, frozenset(names)
        parts = (getattr(value, name, None) for name in names)
    elif isinstance(value, list | tuple | set | frozenset):
        parts = value
    for part in parts:
        yield from _records(part)


def _paths(value: Any, path: _Path) -> Iterator[tuple[int, _Path]]:
    """Yield the `id` and path of each object with fields. A position counts only among lists of the same length."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _paths(key, (*path, ...))
            yield from _paths(item, (*path, key))
    elif (names := type_registry.field_names(type(value))) is not None:
        yield id(value), path
        for name in names:
            yield from _paths(getattr(value, name), (*path, name))
    elif isinstance(value, list | tuple | deque):
        for index, item in enumerate(value):
            yield from _paths(item, (*path, index, len(value)))
    elif isinstance(value, set | frozenset):
        for item in value:
            yield from _paths(item, (*path, ...))
