"""The calls that a relay has seen. A campaign learns its points from them, and a report draws them.

No argument of a call in a known protocol leaves the relay: ids are recorded only as checksums, which show the calls
that belong together. So are the values in the replies of HTTP, which show whether two runs have got the same result.
"""

from __future__ import annotations

import functools
import itertools
import json
import re
import time
import zlib
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from .protocols.base import REQUEST, OpenCall, template

_PER_LINK = 400
"""How many of a link's first calls are recorded under a load."""
_AFTER_HIT = 200
"""How many more calls of a link are recorded after a fault has hit one."""
_PER_NAME = 5
"""How many calls of each name are recorded even beyond `_PER_LINK`."""
_MAX_UNFETCHED = 200_000
_PAGE = 200_000
"""The bytes after which an answer takes no further call. That is far below the longest line that a channel takes."""
_MAX_FIELDS = 300
_ID = re.compile(rb"(?<![\w-])(?=[\w-]*\d)[\w-]{8,80}(?![\w-])")
_SEARCHED = 4096
_MAX_IDS = 12


def ids_in(text: bytes) -> list[int]:
    """Return a checksum of each word that may be an id."""
    return [zlib.crc32(word) for word in dict.fromkeys(_ID.findall(text[:_SEARCHED]))][:_MAX_IDS]


def fields_of(body: bytes) -> dict[str, int]:
    """Return a checksum of each field of a JSON document, by its path, or of a message of gRPC, by its number.

    The items of a list share their paths, and their order does not count. Other content is one field without a path.

    Example:
        >>> list(fields_of(b'{"notes": [{"text": "a"}, {"text": "b"}]}'))
        ['notes.text']
        >>> list(fields_of(bytes.fromhex("00 00000006 08 96 01 1a 01 61")))
        ['number of messages', 'field 1', 'field 3']
    """
    values: dict[str, list[str]] = defaultdict(list)

    def visit(path: str, value: Any) -> None:
        if isinstance(value, dict):
            for key, inner in value.items():
                visit(_path_of(path, key), inner)
        elif isinstance(value, list):
            for inner in value:
                visit(path, inner)
        else:
            values[path].append(repr(value))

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
    return {path: zlib.crc32(ascii(sorted(texts)).encode()) for path, texts in first}


def lengths_of(body: bytes) -> dict[str, int]:
    """Return the number of items of each list in a JSON document, by its path. Lists that share a path are added up.

    Example:
        >>> lengths_of(b'[{"tags": [1, 2]}, {"tags": [3]}]')
        {'': 2, 'tags': 3}
    """
    lengths = Counter[str]()

    def visit(path: str, value: Any) -> None:
        if isinstance(value, dict):
            for key, inner in value.items():
                visit(_path_of(path, key), inner)
        elif isinstance(value, list):
            lengths[path] += len(value)
            for inner in value:
                visit(path, inner)

    with suppress(ValueError, RecursionError):
        visit("", json.loads(body))
    return dict(itertools.islice(lengths.items(), _MAX_FIELDS))


@functools.lru_cache(1024)
def _path_of(parent: str, key: str) -> str:
    return f"{parent}.{template(key)}".removeprefix(".")[-100:]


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


def _outcome(call: OpenCall) -> dict[str, Any]:
    return {
        "status": call.status,
        "empty": call.empty,
        "outcome": call.outcome,
        "error_in_body": call.error_in_body,
        "control": call.control,
        "uncommitted": call.uncommitted,
        "write": call.write,
        "rows": call.rows,
    }


class CallLog:
    """The calls to one node. Each is a JSON object with the fields of `calls.Call`.

    With `everything` no call is left out. The lab then has to fetch them as they come.

    Attributes:
        is_complete: Whether no call was left out for lack of capacity.
    """

    def __init__(self, everything: bool = False) -> None:
        self.is_complete = True
        self._everything = everything
        self._changed: dict[int, dict[str, Any]] = {}
        self._open: dict[OpenCall, dict[str, Any]] = {}
        self._hit = WeakKeyDictionary[OpenCall, dict[str, Any]]()
        self._counts = Counter[tuple[object, ...]]()

    @property
    def has_more(self) -> bool:
        return bool(self._changed)

    def fetch(self) -> list[dict[str, Any]]:
        """Return a page of the calls that have begun or changed since they were last fetched. Each has its `number`."""
        page = []
        size = 0
        while self._changed and size < _PAGE:
            page.append(self._changed.pop(next(iter(self._changed))).copy())
            size += len(json.dumps(page[-1]))
        return page

    def _update(self, sample: dict[str, Any], **fields: Any) -> None:
        if not fields.items() <= sample.items():
            sample |= fields
            self._changed[sample["number"]] = sample

    def began(self, call: OpenCall, source: str, port: int, *, is_selected: bool, **fields: Any) -> None:
        link = (source, port)
        kind = (source, port, call.name or call.text[:4])
        is_rare = self._counts[kind] < _PER_NAME
        if not (self._everything or is_selected or is_rare or self._counts[link] < _PER_LINK):
            return
        if len(self._changed) >= _MAX_UNFETCHED:
            self.is_complete = False
            return
        self._counts.update((link, kind))
        sample = {
            "number": call.number,
            "source": source,
            "port": port,
            "name": call.name,
            "head": "" if call.name else call.text.decode("latin-1"),
            "context": call.context,
            "failable": call.failable,
            "pushed": call.pushed,
            "protocol": call.protocol,
            "verb": call.verb,
            "subject": call.subject,
            "tables": call.tables,
            "has_subquery": call.has_subquery,
            "operation": call.operation,
            "copyable": call.copyable,
            "start": time.time(),
            "size": 0,
            "digest": 0,
            "ids": ids_in(call.text),
            "reply_ids": [],
        }
        self._open[call] = sample
        self._update(sample, **_outcome(call), **fields)
        call.is_inspected = self._everything
        if call.protocol.is_web:
            call.body = bytearray()

    def __contains__(self, call: OpenCall) -> bool:
        return call in self._open

    def released(self, call: OpenCall) -> None:
        """Note that a request which was held back has only now begun, as far as its server knows."""
        if (sample := self._open.get(call)) is not None:
            self._update(sample, start=time.time())

    def forwarded(self, call: OpenCall, side: str, data: bytes) -> None:
        if (sample := self._open.get(call)) is None:
            return
        if side == REQUEST:
            self._update(sample, size=sample["size"] + len(data), digest=zlib.crc32(data, sample["digest"]))
        else:
            self._update(sample, end=time.time(), **_outcome(call))
        if len(ids := sample[key := "ids" if side == REQUEST else "reply_ids"]) < _MAX_IDS:
            sample[key] = list(dict.fromkeys(ids + ids_in(data)))[:_MAX_IDS]

    def ended(self, call: OpenCall) -> None:
        if (sample := self._open.pop(call, None)) is None:
            return
        self._update(sample, **_outcome(call))
        if self._everything and (body := bytes(call.body or b"")):
            # The sample lacks the ids of a body that was compressed.
            ids = list(dict.fromkeys(sample["reply_ids"] + ids_in(body)))[:_MAX_IDS]
            self._update(sample, fields=fields_of(body), lengths=lengths_of(body), reply_ids=ids)

    def abandoned(self, call: OpenCall, *, is_held: bool = False) -> None:
        """Note that a client will not get a reply. One that has begun counts as received, unless it is held."""
        sample = self._open.get(call) or self._hit.get(call)
        if sample is not None and (is_held or "end" not in sample):
            self._update(sample, abandoned=True)

    def hit(self, call: OpenCall, action: str, side: str) -> None:
        if (sample := self._open.get(call)) is not None:
            self._hit[call] = sample
            self._update(sample, hit={"action": action, "side": side})
        for link in [key for key in self._counts if len(key) == 2]:
            self._counts[link] = min(self._counts[link], _PER_LINK - _AFTER_HIT)
