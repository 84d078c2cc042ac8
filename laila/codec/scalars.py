"""Scalars: values without parts, each encoded as one msgpack extension. See docs/internals/codec.md.

One fixed table covers both directions. Types are matched exactly, so a subclass is never encoded as its base. decimal,
zoneinfo and pathlib are not imported here, to keep the import fast: before the program imports them, no value of their
types can exist.
"""

from __future__ import annotations

import functools
import re
import struct
import sys
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Any
from uuid import UUID

from laila.codec.msgpack_head import CODE_INT, unknown_type
from laila.errors import Corrupt, UnsupportedType

CODE_BYTEARRAY = 10
Pack = Callable[[Any], bytes]

_COMPLEX = struct.Struct(">dd")
_DATETIME = struct.Struct(">HBBBBBIB")  # year month day hour minute second microsecond flags
_DATE = struct.Struct(">HBB")
_TIME = struct.Struct(">BBBIB")  # hour minute second microsecond flags
_TIMEDELTA = struct.Struct(">iii")  # days seconds microseconds
_OFFSET = struct.Struct(">q")  # microseconds east of UTC

# Flags of a datetime or time: bit 0 is fold, the other bits are the kind of its zone. The description of the zone
# follows.
_NAIVE, _UTC, _FIXED, _NAMED, _KEYED = range(5)

_DECIMAL_TEXT = re.compile(rb"-?(?:[0-9]+(?:\.[0-9]*)?(?:[Ee][+-]?[0-9]+)?|Infinity|s?NaN[0-9]*)")
_ZONE_KEY = re.compile(r"(?!/)(?:(?!\.\.?(?:/|$))[A-Za-z0-9_+.-]+(?:/(?=.)|$))+")
_is_zone_key = functools.lru_cache(64)(_ZONE_KEY.fullmatch)
_LONGEST_KEY = 255
_PATH_KINDS = {"PurePosixPath": b"x", "PureWindowsPath": b"w", "PosixPath": b"p", "WindowsPath": b"p"}


def _pack_datetime(value: datetime) -> bytes:
    zone, text = _describe_zone(value.tzinfo)
    packed = _DATETIME.pack(
        value.year,
        value.month,
        value.day,
        value.hour,
        value.minute,
        value.second,
        value.microsecond,
        zone << 1 | value.fold,
    )
    return packed + text


def _pack_time(value: time) -> bytes:
    zone, text = _describe_zone(value.tzinfo)
    packed = _TIME.pack(value.hour, value.minute, value.second, value.microsecond, zone << 1 | value.fold)
    return packed + text


def _pack_path(value: Any) -> bytes:
    kind = _PATH_KINDS[type(value).__name__]
    text = value.as_posix() if kind == b"p" else str(value)
    return kind + text.encode("utf-8", "surrogatepass")


def _describe_zone(zone: tzinfo | None) -> tuple[int, bytes]:
    if zone is None:
        return _NAIVE, b""
    if zone is UTC:
        return _UTC, b""
    if type(zone) is timezone:
        offset = _OFFSET.pack(zone.utcoffset(None) // timedelta(microseconds=1))
        if repr(zone) == repr(timezone(zone.utcoffset(None))):
            return _FIXED, offset
        return _NAMED, offset + zone.tzname(None).encode("utf-8", "surrogatepass")
    if type(zone).__name__ == "ZoneInfo" and _is_from("zoneinfo", type(zone)):
        key = getattr(zone, "key", None)
        if key is not None and len(key) <= _LONGEST_KEY and _is_zone_key(key):
            return _KEYED, key.encode("utf-8", "surrogatepass")
    name = type(zone).__qualname__
    # pydantic parses every offset to this class.
    if name == "TzInfo" and _is_from("pydantic_core", type(zone)):
        return _describe_zone(timezone(zone.utcoffset(None) or timedelta(0)))
    raise UnsupportedType(
        f"is a {name}, which is neither a datetime.timezone nor a zoneinfo.ZoneInfo with a key: "
        "convert to one of those, with astimezone() or tz_convert()",
        path=".tzinfo",
        type_name=name,
    )


def _unpack_int(data: bytes) -> int:
    if len(data) < 9:
        raise Corrupt("a long int that would fit into 64 bits")
    return int.from_bytes(data, "big", signed=True)


def _unpack_datetime(data: bytes) -> datetime:
    year, month, day, hour, minute, second, micro, flags = _DATETIME.unpack_from(data)
    zone = _rebuild_zone(flags >> 1, data[_DATETIME.size :])
    return datetime(year, month, day, hour, minute, second, micro, zone, fold=flags & 1)


def _unpack_time(data: bytes) -> time:
    hour, minute, second, micro, flags = _TIME.unpack_from(data)
    zone = _rebuild_zone(flags >> 1, data[_TIME.size :])
    return time(hour, minute, second, micro, zone, fold=flags & 1)


def _unpack_decimal(data: bytes) -> Any:
    from decimal import Decimal

    # Decimal() would also accept underscores, spaces and non-ASCII digits.
    if not _DECIMAL_TEXT.fullmatch(data):
        raise Corrupt("a Decimal whose text is not a number")
    return Decimal(data.decode("ascii"))


def _unpack_path(data: bytes) -> Any:
    import pathlib

    kinds = {b"x": pathlib.PurePosixPath, b"w": pathlib.PureWindowsPath, b"p": pathlib.Path}
    kind = kinds.get(data[:1])
    if kind is None:
        raise Corrupt("a path of an unknown kind")
    return kind(data[1:].decode("utf-8", "surrogatepass"))


def _rebuild_zone(kind: int, text: bytes) -> tzinfo | None:
    if kind in (_FIXED, _NAMED):
        offset = timedelta(microseconds=_OFFSET.unpack_from(text)[0])
        name = text[_OFFSET.size :]
        if kind == _NAMED:
            return timezone(offset, name.decode("utf-8", "surrogatepass"))
        text = name
        zone: tzinfo | None = timezone(offset)
    elif kind == _KEYED:
        return find_zone(text.decode("utf-8"))
    elif kind in (_NAIVE, _UTC):
        zone = UTC if kind == _UTC else None
    else:
        raise Corrupt(f"a zone of unknown kind {kind}")
    if text:
        raise Corrupt("bytes follow the end of a zone")
    return zone


def find_zone(key: str) -> tzinfo:
    from zoneinfo import ZoneInfo

    if len(key) > _LONGEST_KEY or not _is_zone_key(key):  # the key is used as a file name
        raise Corrupt("an invalid time zone key")
    try:
        return ZoneInfo(key)
    except (KeyError, ValueError, OSError) as error:
        raise UnsupportedType(
            f"has the time zone {key!r}, which this machine does not know: pip install --upgrade tzdata",
            type_name="ZoneInfo",
        ) from error


_TABLE: dict[int, tuple[type | str, Pack, Callable[[bytes], Any]]] = {
    2: (complex, lambda v: _COMPLEX.pack(v.real, v.imag), lambda data: complex(*_COMPLEX.unpack(data))),
    3: (datetime, _pack_datetime, _unpack_datetime),
    4: (date, lambda v: _DATE.pack(v.year, v.month, v.day), lambda data: date(*_DATE.unpack(data))),
    5: (time, _pack_time, _unpack_time),
    6: (
        timedelta,
        lambda v: _TIMEDELTA.pack(v.days, v.seconds, v.microseconds),
        lambda data: timedelta(*_TIMEDELTA.unpack(data)),
    ),
    7: (UUID, lambda v: v.bytes, lambda data: UUID(bytes=data)),
    8: ("decimal", lambda v: str(v).encode("ascii"), _unpack_decimal),
    9: ("pathlib", _pack_path, _unpack_path),
}
"""Extension code -> the type, or the module of types that are found by name; to bytes; from bytes."""
SCALARS: dict[type, tuple[int, Pack]] = {
    kind: (code, pack) for code, (kind, pack, _) in _TABLE.items() if isinstance(kind, type)
}
_UNPACK: dict[int, Callable[[bytes], Any]] = {
    CODE_INT: _unpack_int,
    **{code: unpack for code, (_, _, unpack) in _TABLE.items()},
    CODE_BYTEARRAY: bytearray,
}


def find_scalar(kind: type) -> tuple[int, Pack] | None:
    """Return the extension code and packer for exactly this type, or None if it is not one of these scalars."""
    name = kind.__name__
    if name == "Decimal" and _is_from("decimal", kind):
        return 8, _TABLE[8][1]
    if name in _PATH_KINDS and _is_from("pathlib", kind):
        return 9, _TABLE[9][1]
    return SCALARS.get(kind)


def _is_from(module: str, kind: type) -> bool:
    return getattr(sys.modules.get(module), kind.__name__, None) is kind


def decode_scalar(code: int, data: bytes) -> Any:
    """Decode one extension. Raises Corrupt, or an error of the type's constructor."""
    unpack = _UNPACK.get(code)
    if unpack is None:
        if code > 0:
            raise unknown_type(f"the extension code {code}")
        raise Corrupt(f"no value has extension code {code}")
    return unpack(data)
