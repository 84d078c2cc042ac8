"""Builds dataclasses from parsed JSON and TOML tables.

msgspec is not used here. msgspec 0.23 ignores an unknown key when it fills a dataclass, so a misspelled option would
pass, and a table of settings needs a remedy for each key anyway.
"""

from __future__ import annotations

import dataclasses
import functools
import re
import tomllib
from collections.abc import Mapping
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

from laila.errors import BadConfig, BadValue
from laila.system.input_limits import InputTooLarge

_types = functools.cache(get_type_hints)
"""Evaluates the annotations of a dataclass, which takes longer than reading a table."""
MAX_KEY_PARTS = 32
"""The maximum number of parts in a dotted key or a table's header. tomllib's time and memory grow with its square."""
_KEY_PART = r"""[ \t]*+ (?: [\w-]++ | "(?:[^"\\\n]|\\.)*+" | '[^'\n]*+' ) [ \t]*+"""
_DEEP_KEY = rf"(?mx) (?: ^[ \t]*+\[{{0,2}} | [{{,] ) (?: {_KEY_PART} \. ){{{MAX_KEY_PARTS}}}"
"""Too many parts where a key can begin: on a line, in a header, or in an inline table."""


def build[T](kind: type[T], table: object, source: str, *, others: bool = False, defaults: bool = True) -> T:
    """Build a dataclass, including nested ones, from a table.

    Args:
        kind: The dataclass.
        table: The mapping that was read from JSON or TOML.
        source: Where the table came from, for messages.
        others: Ignore unknown keys.
        defaults: Allow fields that have a default to be missing.

    Raises:
        BadValue: A key is unknown or missing, or a value has the wrong type. The dataclass may raise errors too.
    """
    if not isinstance(table, Mapping):
        raise BadValue(f"{source}: {kind.__name__} is a table, not {table!r:.200}")
    types = _types(kind)  # type: ignore[arg-type]  # a class is hashable
    known = dataclasses.fields(kind)  # type: ignore[arg-type]  # called with dataclasses
    if unknown := sorted(map(str, set(table) - {field.name for field in known})) if not others else []:
        has = ", ".join(sorted(field.name for field in known))
        raise BadValue(f"{source}: unknown key {', '.join(unknown)}; {kind.__name__} has {has}")
    values = {}
    for field in known:
        if field.name in table:
            where = f"{source}: {field.name} of {kind.__name__}"
            values[field.name] = _value(types[field.name], table[field.name], where, others, defaults)
        elif not defaults or field.default is field.default_factory is dataclasses.MISSING:
            raise BadValue(f"{source}: {kind.__name__} needs {field.name}")
    return kind(**values)


def _value(wanted: Any, value: Any, where: str, others: bool, defaults: bool) -> Any:
    """Return the value as this type. A list becomes a tuple, a table a dataclass."""
    origin = get_origin(wanted)
    inner = get_args(wanted)
    if origin is UnionType:  # `X | None`
        return None if value is None else _value(inner[0], value, where, others, defaults)
    if origin is tuple and isinstance(value, list | tuple):
        return tuple(_value(inner[0], element, where, others, defaults) for element in value)
    if origin is Mapping and isinstance(value, Mapping) and _is_one_type(inner[1]):
        return {key: _value(inner[1], element, where, others, defaults) for key, element in value.items()}
    if isinstance(wanted, type) and dataclasses.is_dataclass(wanted):
        return build(wanted, value, where, others=others, defaults=defaults)
    fits = isinstance(value, int | float if wanted is float else origin or wanted)
    if not fits or (isinstance(value, bool) and wanted is not bool):
        raise BadValue(f"{where} is {getattr(wanted, '__name__', wanted)}, not {value!r:.200}")
    return value


def _is_one_type(wanted: Any) -> bool:
    return wanted is not Any and get_origin(wanted) is not UnionType


def parse_toml(text: str, source: str) -> dict[str, Any]:
    """Parse TOML. Raises BadConfig with `source` and the line of the error."""
    if deep := re.search(_DEEP_KEY, text):
        line = text.count("\n", 0, deep.end()) + 1
        raise InputTooLarge(f"{source}:{line}: a key has more than {MAX_KEY_PARTS} parts; use flat tables")
    try:
        return tomllib.loads(text)
    except RecursionError as error:
        raise InputTooLarge(f"{source}: nested too deeply for a laila config; use flat tables") from error
    except tomllib.TOMLDecodeError as error:
        reason = str(error).lower().removesuffix(" (at end of document)")
        message = f"{source}: not valid TOML at its end: {reason}; correct the last lines"
        if match := re.search(r"^(.*) \(at line (\d+), column (\d+)\)$", reason):
            message = (
                f"{source}:{match[2]}: not valid TOML at column {match[3]}: {match[1]}; correct that line"
            )
        raise BadConfig(message) from error
    except ValueError as error:  # Python limits the digits of an integer
        raise BadConfig(f"{source}: a number has too many digits; write it in quotes") from error
