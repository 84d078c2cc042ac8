"""Registry: the user's classes that can be encoded, by class and by name.

Bytes name a class, and only names that this process registered are accepted; nothing is imported or called by name.
Named tuples and pydantic models are restored without calling their class, and `class_for_reading` also accepts some
that are not registered. Writers hold a lock and replace whole tables, so readers need no lock.
"""

from __future__ import annotations

import enum
import functools
import sys
import threading
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any, Generic, Literal, NamedTuple

from laila.errors import BadValue, Corrupt, UnsupportedType

Kind = Literal["enum", "flag", "dataclass", "namedtuple", "pydantic model", "custom", "replaced"]
Convert = Callable[[Any], Any] | None
"""A user-supplied function that converts an object to a supported value, or back."""


class RegisteredClass(NamedTuple):
    """How one class is encoded.

    `late` are the dataclass fields that `__init__` does not take, and `required` those that it needs. `members` are the
    names in an enum. `removed` are former fields, whose stored values are discarded. `runs_code` is true if the
    constructor of a dataclass may do more than set its fields, and `with_setters` are the fields that are properties
    or other descriptors.
    """

    cls: type
    name: str
    kind: Kind
    fields: tuple[str, ...] = ()
    late: frozenset[str] = frozenset()
    encode: Convert = None
    decode: Convert = None
    members: frozenset[str] = frozenset()
    required: frozenset[str] = frozenset()
    removed: frozenset[str] = frozenset()
    runs_code: bool = False
    with_setters: tuple[str, ...] = ()


_lock = threading.Lock()
by_class: dict[type, RegisteredClass] = {}
by_name: dict[str, RegisteredClass] = {}
written_classes: dict[tuple[str, tuple[str, ...]], type] = {}
"""Name and fields -> the named tuple or model that this process has encoded without registering it."""
outdated: dict[type, list[str]] = {}
"""The classes that lack fields of an object that this process has read, with the names of those fields."""
_OF_EVERY_NAMEDTUPLE = {"__repr__", "__getnewargs__", "__replace__", "__annotate__", "__annotate_func__"}


def add(new: RegisteredClass) -> None:
    """Add a class, or replace its earlier definition. Raises BadValue when its name or the class is taken."""
    global by_class, by_name
    with _lock:
        holder = by_name.get(new.name)
        if holder is not None and _describe(holder.cls) != _describe(new.cls):
            raise BadValue(
                f"the name {new.name!r} is taken by {_describe(holder.cls)}: "
                f"register {_describe(new.cls)} under another with name=..., or unregister the first"
            )
        known = by_class.get(new.cls)
        if known is not None and known.name != new.name:
            raise BadValue(f"{_describe(new.cls)} is already registered, as {known.name!r}")
        earlier = {cls: _succeed(old, new) for cls, old in by_class.items() if old.name == new.name}
        by_class = {**by_class, **earlier, new.cls: new}
        by_name = {**by_name, new.name: new}
        if new.removed and new.removed.issuperset(outdated.get(new.cls, ())):
            outdated.pop(new.cls, None)


def _succeed(old: RegisteredClass, new: RegisteredClass) -> RegisteredClass:
    """Return how instances of an earlier definition are encoded: as the new one, unless it could not read them."""
    fits = old.members <= new.members and old.fields == new.fields
    if fits and old.kind == new.kind:
        return old._replace(encode=new.encode)
    return old._replace(kind="replaced")


def unregister(cls: type) -> None:
    """Remove a registered class with its earlier definitions. Raises BadValue when it is not registered."""
    global by_class, by_name
    with _lock:
        if cls not in by_class:
            raise BadValue(f"{_describe(cls)} is not registered")
        name = by_class[cls].name
        by_class = {key: value for key, value in by_class.items() if value.name != name}
        by_name = {key: value for key, value in by_name.items() if key != name}


def describe(cls: type, name: str | None, encode: Convert, decode: Convert) -> RegisteredClass:
    """Find how a class can be encoded. Raises BadValue when it needs functions that are missing."""
    if name is None:
        name = _describe(cls)
    if not isinstance(name, str) or not name:
        raise BadValue("a registered name must be a non-empty string")
    if (encode is None) != (decode is None):
        raise BadValue(f"register {_describe(cls)} with both encode= and decode=, or with neither")
    if encode is not None:
        if not callable(encode) or not callable(decode):
            raise BadValue("encode= and decode= must be functions")
        return RegisteredClass(cls, name, "custom", encode=encode, decode=decode)
    if issubclass(cls, enum.Flag):
        return RegisteredClass(cls, name, "flag", members=frozenset(cls.__members__))
    if issubclass(cls, enum.Enum):
        return RegisteredClass(cls, name, "enum", members=frozenset(cls.__members__))
    if is_namedtuple(cls) or is_model(cls):
        return RegisteredClass(
            cls, name, "namedtuple" if is_namedtuple(cls) else "pydantic model", _fields(cls)
        )
    if "__dataclass_fields__" in vars(cls):
        return _describe_dataclass(cls, name)
    raise BadValue(
        f"{_describe(cls)} is neither an enum nor a dataclass: "
        "give encode= (object to a supported value) and decode= (that value to an object)"
    )


_VALUES = (bool, int, float, complex, str, bytes, bytearray, list, tuple, set, frozenset, dict, frozendict)


def _describe_dataclass(cls: Any, name: str) -> RegisteredClass:
    # Imported here, because these modules take a third of the time of `import laila`, and only dataclasses need them.
    import dataclasses
    import inspect
    from annotationlib import Format  # evaluating the annotations would fail for a forward reference

    if issubclass(cls, _VALUES) or getattr(cls, "__pydantic_config__", {}).get("extra") == "allow":
        raise BadValue(f"{_describe(cls)} has state other than its fields: give encode= and decode=")
    fields = dataclasses.fields(cls)
    taken = {field.name for field in fields if field.init}
    parameters = inspect.signature(cls, annotation_format=Format.STRING).parameters.values()
    named = {p.name for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)}
    any_name = any(p.kind is p.VAR_KEYWORD for p in parameters)
    needed = {p.name for p in parameters if p.name in named and p.default is p.empty}
    if not needed <= taken or not (any_name or taken <= named):
        raise BadValue(f"{_describe(cls)} cannot be built from its fields alone: give encode= and decode=")
    names = tuple(field.name for field in fields)
    attributes = {name: inspect.getattr_static(cls, name, None) for name in names}
    with_setters = tuple(
        name
        for name, attribute in attributes.items()
        if inspect.isdatadescriptor(attribute) and not inspect.ismemberdescriptor(attribute)
    )
    is_generated = inspect.isfunction(cls.__init__) and cls.__init__.__code__.co_filename == "<string>"
    return RegisteredClass(
        cls,
        name,
        "dataclass",
        fields=names,
        late=frozenset(names) - taken,
        required=frozenset(needed),
        runs_code=hasattr(cls, "__post_init__") or not is_generated,
        with_setters=with_setters,
    )


def is_namedtuple(cls: type) -> bool:
    """Whether a class is, or derives from, one created by `collections.namedtuple` or `typing.NamedTuple`."""
    return issubclass(cls, tuple) and hasattr(cls, "_make") and type(getattr(cls, "_fields", None)) is tuple


def is_model(cls: type) -> bool:
    """Whether a class is a pydantic 2 model."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return base is not None and base in cls.__mro__ and hasattr(cls, "model_fields")


def _fields(cls: Any) -> tuple[str, ...]:
    return tuple(cls._fields if issubclass(cls, tuple) else cls.model_fields)


def name_for_writing(cls: type, fields: tuple[str, ...]) -> str:
    """Return the encoded name of a named tuple or model, and allow this process to decode that class from now on."""
    known = by_class.get(cls)
    if known is not None:
        return known.name
    name = _describe(cls)
    written_classes[name, fields] = cls
    return name


def class_for_reading(name: str, kind: Kind, names: tuple[Any, ...]) -> RegisteredClass:
    """The named tuple or model for a name in the bytes. Raises UnsupportedType if there is none, and Corrupt.

    It must be a registered class, one that this process has written, or a plain named tuple of an imported module. A
    class with exactly the stored fields is preferred, because generated classes often share a name.
    """
    known = by_name.get(name)
    if known is not None and known.fields == names and known.kind == kind:
        return known
    written = _unregistered(written_classes.get((name, names)), kind)
    current = _unregistered(_imported(name), kind)
    if written is not None:
        # The module's class comes first, because it is newer if a cell ran twice.
        return current if current and current.fields == names else written
    if any(type(field) is not str for field in names):
        raise Corrupt(f"a {kind} whose fields have no names")
    if known is not None:
        return find(name, kind)
    if current and ((name, current.fields) in written_classes or _is_plain(current.cls)):
        return current
    name = name[:200]
    shown = ", ".join(names)[:200]
    raise UnsupportedType(
        f"holds a {kind} {name} with the fields {shown}, and laila loads no class that stored data names: "
        f"import or define that class, and call laila.register({name.rpartition('.')[2]}, name={name!r})",
        type_name=name,
    )


@functools.lru_cache(256)
def _unregistered(cls: type | None, kind: Kind) -> RegisteredClass | None:
    is_kind = is_namedtuple if kind == "namedtuple" else is_model
    return describe(cls, None, None, None) if cls is not None and is_kind(cls) else None


def find(name: Any, *kinds: Kind) -> RegisteredClass:
    """The class that is registered under a name in the bytes. Raises UnsupportedType if there is none, and Corrupt."""
    if type(name) is not str:
        raise Corrupt("a class whose name is not a string")
    registration = by_name.get(name)
    if registration is None:
        name = name[:200]
        functions = ", encode=..., decode=..." if "custom" in kinds else ""
        raise UnsupportedType(
            f"holds a {name}, and no class is registered under that name: import or define the class, and call "
            f"laila.register({name.rpartition('.')[2]}, name={name!r}{functions})",
            type_name=name,
        )
    if registration.kind not in kinds:
        raise mismatch(
            registration,
            f"that was stored as {kinds[0]}, but is registered as {registration.kind}: register the writer's class "
            "under this name, and the other class under a new one",
        )
    return registration


def mismatch(registration: RegisteredClass, why: str) -> UnsupportedType:
    """Return the error for a stored object that this program's class cannot hold. `why` must end with the advice."""
    return UnsupportedType(f"holds a {registration.name} {why}", type_name=registration.name)


def missing_field(registration: RegisteredClass, name: str) -> UnsupportedType:
    """Return the error for a field that has neither a stored value nor a default."""
    return mismatch(
        registration,
        f"without the field {name!r}, which this program's class requires: give that field a default",
    )


def call_encode(registration: RegisteredClass, value: Any) -> Any:
    """Call the encode function of a class. Raises BadValue if it fails."""
    assert registration.encode is not None
    try:
        return registration.encode(value)
    except Exception as error:
        raise BadValue(f"the encode function of {registration.name} failed: {error!r}") from error


def field_names(cls: type) -> tuple[str, ...] | None:
    """The fields of a registered dataclass, a named tuple or a model; None for any other class."""
    known = by_class.get(cls)
    if known is not None:
        return known.fields if known.kind in ("dataclass", "namedtuple", "pydantic model") else None
    return _fields(cls) if is_namedtuple(cls) or is_model(cls) else None


def _imported(name: str) -> type | None:
    """The class with this name in a module that is imported already. Runs no code, not even a lazy module's."""
    where, _, last = name.rpartition(".")
    module = sys.modules.get(where)
    if not issubclass(type(module), ModuleType):
        return None
    attribute: type = object.__getattribute__(module, "__dict__").get(last)
    return attribute if issubclass(type(attribute), type) else None


def _is_plain(cls: type) -> bool:
    """Whether a class is a tuple without a constructor or operators of its own, which Python might call."""
    if type(cls) is not type or cls.__bases__ not in ((tuple,), (tuple, Generic)):
        return False
    special = {
        key for key, value in vars(cls).items() if key.startswith("__") and type(value) is FunctionType
    }
    return special <= _OF_EVERY_NAMEDTUPLE


def _describe(cls: type) -> str:
    # A worker that multiprocessing has spawned imports the main script under another name.
    module = "__main__" if cls.__module__ == "__mp_main__" else cls.__module__
    return f"{module}.{cls.__qualname__}"
