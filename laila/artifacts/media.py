"""Read format, size in pixels and duration from the headers of images and videos. No picture is decoded.

Sources: PNG (ISO 15948), GIF89a, JPEG (ITU T.81, annex B), WebP (RFC 9649), MP4 and MOV (ISO 14496-12). The names of
the fields are those of public MAIF files.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any

from .input_buffer import InputBuffer

FORMATS = "PNG, JPEG, GIF, WebP, MP4 and MOV"
MOST_PARTS = 1024
"""The most segments of a JPEG, and boxes in one box of an MP4, that are looked at."""
_FRAMES = set(range(0xC0, 0xD0)) - {0xC4, 0xC8, 0xCC}
"""The JPEG markers that start a frame."""
Facts = dict[str, Any]


def describe(data: InputBuffer) -> Facts:
    """`format`, `mime_type`, `width` and `height` in pixels as stored, and for a video `duration` in seconds.

    Empty for other formats and for damaged headers.
    """
    front = data.read(0, min(data.size, 16))
    try:
        if front.startswith(b"\x89PNG\r\n\x1a\n") and front[12:] == b"IHDR":
            return _facts("PNG", "image/png", *_fields(data, 16, ">II"))
        if front[:6] in (b"GIF87a", b"GIF89a"):
            return _facts("GIF", "image/gif", *_fields(data, 6, "<HH"))
        if front.startswith(b"\xff\xd8\xff"):
            return _facts("JPEG", "image/jpeg", *_jpeg(data))
        if front.startswith(b"RIFF") and front[8:12] == b"WEBP":
            return _facts("WEBP", "image/webp", *_webp(data, front[12:]))
        if front[4:8] == b"ftyp":
            return _movie(
                data, *(("MOV", "video/quicktime") if front[8:12] == b"qt  " else ("MP4", "video/mp4"))
            )
    except ValueError:
        pass
    return {}


def _facts(name: str, mime_type: str, width: int, height: int) -> Facts:
    if not width or not height:
        raise ValueError("no size")
    return {"format": name, "mime_type": mime_type, "width": width, "height": height}


def _fields(data: InputBuffer, at: int, form: str) -> tuple[Any, ...]:
    size = struct.calcsize(form)
    if at + size > data.size:
        raise ValueError("cut off")
    return struct.unpack(form, data.read(at, size))


def _jpeg(data: InputBuffer) -> tuple[int, int]:
    at = 2
    for _ in range(MOST_PARTS):
        mark, kind, size = _fields(data, at, ">BBH")
        if mark != 0xFF:
            break
        if kind in _FRAMES:
            height, width = _fields(data, at + 5, ">HH")
            return width, height
        at += 1 if kind == 0xFF else 2 + size  # 0xFF is a fill byte
    raise ValueError("no frame")


def _webp(data: InputBuffer, chunk: bytes) -> tuple[int, int]:
    if chunk == b"VP8 ":
        width, height = _fields(data, 26, "<HH")
        return width & 0x3FFF, height & 0x3FFF
    if chunk == b"VP8L":
        (bits,) = _fields(data, 21, "<I")
        return (bits & 0x3FFF) + 1, (bits >> 14 & 0x3FFF) + 1
    if chunk == b"VP8X":
        width, height = (int.from_bytes(field, "little") + 1 for field in _fields(data, 24, "3s3s"))
        return width, height
    raise ValueError("no picture")


def _boxes(data: InputBuffer, at: int, end: int, kind: bytes, *inner: bytes) -> Iterator[tuple[int, int]]:
    """Begin and end of the content of each box of this kind, or of the `inner` ones below it."""
    for _ in range(MOST_PARTS):
        if at + 8 > end:
            return
        (size, name), begin = _fields(data, at, ">I4s"), at + 8
        if size == 1:
            (size,), begin = _fields(data, begin, ">Q"), begin + 8
        at = at + size if size else end
        if not begin <= at <= end:
            raise ValueError("a box does not fit")
        if name == kind:
            yield from _boxes(data, begin, at, *inner) if inner else [(begin, at)]


def _movie(data: InputBuffer, name: str, mime_type: str) -> Facts:
    movie = next(_boxes(data, 0, data.size, b"moov"), (0, 0))
    sizes = (_fields(data, end - 8, ">H2xH2x") for _, end in _boxes(data, *movie, b"trak", b"tkhd"))
    facts = _facts(name, mime_type, *next(filter(all, sizes), (0, 0)))  # sound tracks have no size
    for begin, _ in _boxes(data, *movie, b"mvhd"):
        per_second, ticks = _fields(data, begin, ">20xIQ" if _fields(data, begin, "B")[0] else ">12xII")
        # A fragmented movie (it has an mvex box) states only the duration of its first part here.
        if per_second and ticks and not any(_boxes(data, *movie, b"mvex")):
            facts["duration"] = ticks / per_second
        break
    return facts
