"""The calls that a relay has seen. A campaign learns its points from them, and a report draws them.

No argument of a call in a known protocol leaves the relay: ids are recorded only as checksums, which show the calls
that belong together. So are the values in the replies of HTTP, which show whether two runs have got the same result.
"""

from __future__ import annotations

import itertools
import json
import re
import time
import zlib
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Any

from .protocols.base import MAX_BODY, REQUEST, Call, template

_PER_LINK, _AFTER_HIT, _PER_NAME = 400, 200, 5
"""Under a load, a link's first calls are recorded, then those that follow a hit, and a few of every other name."""
_MAX_UNFETCHED = 200_000
_PAGE = 200_000
"""The bytes after which an answer takes no further call. That is far below the longest line that a channel takes."""
_MAX_FIELDS = 300
_GZIP = b"\x1f\x8b"
_ID = re.compile(rb"(?<![\w-])(?=[\w-]*\d)[\w-]{8,80}(?![\w-])")
_SEARCHED, _MAX_IDS = 4096, 12


def ids_in(text: bytes) -> list[int]:
    """Return a checksum of each word that may be an id."""
    return [zlib.crc32(word) for word in dict.fromkeys(_ID.findall(text[:_SEARCHED]))][:_MAX_IDS]


def fields_of(body: bytes) -> dict[str, int]:
    """Return a checksum of each field of a JSON document, by its path, or of a message of gRPC, by its number.

    The items of a list share their paths, and their order does not count. Other content is one field without a path.

    Example:
        >>> list(fields_of(b'{"notes": [{"text": "a"}, {"text": "b"}]}'))
        ['number of notes', 'notes.text']
        >>> list(fields_of(bytes.fromhex("00 00000006 08 96 01 1a 01 61")))
        ['number of messages', 'field 1', 'field 3']
    """
    values: dict[str, list[str]] = defaultdict(list)

    def visit(path: str, value: Any) -> None:
        if isinstance(value, dict):
            for key, inner in value.items():
                visit(f"{path}.{template(key)}".removeprefix(".")[-100:], inner)
        elif isinstance(value, list):
            values[f"number of {path or 'items'}"].append(str(len(value)))
            for inner in value:
                visit(path, inner)
        else:
            values[path].append(repr(value))

    with suppress(zlib.error):
        if body.startswith(_GZIP):
            body = zlib.decompressobj(zlib.MAX_WBITS | 16).decompress(body, MAX_BODY)
    try:
        is_grpc = body[:5] == b"\0" + (len(body) - 5).to_bytes(4, "big", signed=True)
        if is_grpc:
            fields = itertools.islice(_protobuf(body[5:]).items(), _MAX_FIELDS)
            # A message whose fields all have their defaults is empty, and must not pass for one that was cut off.
            return {"number of messages": 1} | {name: zlib.crc32(value) for name, value in fields}
        visit("", json.loads(body))
    except (ValueError, LookupError, RecursionError):
        return {"": zlib.crc32(body)}
    first = itertools.islice(values.items(), _MAX_FIELDS)
    return {path: zlib.crc32(ascii(sorted(its)).encode()) for path, its in first}


def _protobuf(message: bytes) -> dict[str, bytes]:
    """Split a message into its fields, which needs no schema (protobuf.dev, "Encoding"). Nested ones stay whole."""
    fields: dict[str, bytes] = defaultdict(bytes)
    at = 0
    while at < len(message):
        tag, start = _varint(message, at)
        if tag & 7 in (0, 2):
            number, at = _varint(message, start)
            at += number if tag & 7 else 0
        else:
            at = start + {1: 8, 5: 4}[tag & 7]
        fields[f"field {tag >> 3}"] += message[start:at]
    return fields


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the number at an offset, and its end."""
    number = 0
    for count in range(10):
        number |= (data[at + count] & 0x7F) << 7 * count
        if data[at + count] < 0x80:
            return number, at + count + 1
    raise ValueError("not a varint")


def _outcome(call: Call) -> dict[str, Any]:
    return {
        "status": call.status,
        "empty": call.empty,
        "refused": call.refused,
        "uncommitted": call.uncommitted,
        "write": call.write,
        "rows": call.rows,
    }


class Recording:
    """The calls to one node. Each is a JSON object with the fields of `campaign.calls.ObservedCall`.

    With `everything` no call is left out. The lab then has to fetch them as they come.

    Attributes:
        is_complete: Whether no call was left out for lack of room.
    """

    def __init__(self, everything: bool = False) -> None:
        self.is_complete = True
        self._everything = everything
        self._numbers = itertools.count()
        self._changed: dict[int, dict[str, Any]] = {}
        self._open: dict[Call, dict[str, Any]] = {}
        self._hit: dict[Call, dict[str, Any]] = {}
        self._counts = Counter[tuple[object, ...]]()

    @property
    def has_more(self) -> bool:
        return bool(self._changed)

    def fetch(self) -> list[dict[str, Any]]:
        """Return a page of the calls that have begun or changed since they were last fetched. Each has its `number`."""
        page, size = [], 0
        while self._changed and size < _PAGE:
            page.append(self._changed.pop(next(iter(self._changed))).copy())
            size += len(json.dumps(page[-1]))
        return page

    def _update(self, sample: dict[str, Any], **fields: Any) -> None:
        sample |= fields
        self._changed[sample["number"]] = sample

    def began(self, call: Call, source: str, port: int, *, is_selected: bool, **fields: Any) -> None:
        link, kind = (source, port), (source, port, call.name or call.text[:4])
        is_rare = self._counts[kind] < _PER_NAME
        if not (self._everything or is_selected or is_rare or self._counts[link] < _PER_LINK):
            return
        if len(self._changed) >= _MAX_UNFETCHED:
            self.is_complete = False
            return
        self._counts.update((link, kind))
        sample = self._open[call] = fields | {
            "number": next(self._numbers),
            "source": source,
            "port": port,
            "name": call.name,
            "head": "" if call.name else call.text.decode("latin-1"),
            "context": call.context,
            "failable": call.failable,
            "pushed": call.pushed,
            "write": call.write,
            "savepoint": call.savepoint,
            "operation": call.operation,
            "copyable": call.copyable,
            "start": time.time(),
            "size": 0,
            "digest": 0,
            "ids": ids_in(call.text),
            "reply_ids": [],
        }
        self._update(sample)
        if self._everything and call.copyable:
            call.body = bytearray()

    def released(self, call: Call) -> None:
        """Note that a request which was held back has only now begun, as far as its server knows."""
        if (sample := self._open.get(call)) is not None:
            self._update(sample, start=time.time())

    def forwarded(self, call: Call, side: str, data: bytes) -> None:
        if (sample := self._open.get(call)) is None:
            return
        if side == REQUEST:
            self._update(sample, size=sample["size"] + len(data), digest=zlib.crc32(data, sample["digest"]))
        else:
            self._update(sample, end=time.time(), **_outcome(call))
        if len(ids := sample[key := "ids" if side == REQUEST else "reply_ids"]) < _MAX_IDS:
            sample[key] = list(dict.fromkeys(ids + ids_in(data)))[:_MAX_IDS]

    def ended(self, call: Call) -> None:
        if (sample := self._open.pop(call, None)) is not None:
            self._update(sample, **_outcome(call), fields=fields_of(bytes(call.body)) if call.body else {})

    def abandoned(self, call: Call, *, is_held: bool = False) -> None:
        """Note that a client will not get a reply. One that has begun counts as received, unless it is held."""
        sample = self._open.get(call) or self._hit.get(call)
        if sample is not None and (is_held or "end" not in sample):
            self._update(sample, abandoned=True)

    def hit(self, call: Call, effect: str) -> None:
        if (sample := self._open.get(call)) is not None:
            self._hit[call] = sample
            self._update(sample, effect=effect)
        for link in [key for key in self._counts if len(key) == 2]:
            self._counts[link] = min(self._counts[link], _PER_LINK - _AFTER_HIT)
