"""Converts between files and encoded values piece by piece, for values that are too large to decode in memory.

Whatever fits into a window is left to `json` and `msgpack`. Only the strings and containers that do not are taken apart
here.
"""

from __future__ import annotations

import base64
import codecs
import contextlib
import json
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NoReturn

import msgpack

from laila.codec import Buffer, msgpack_head
from laila.codec.decoder import is_deeper
from laila.codec.scalars import decode_scalar

Collect = Callable[[Iterable[Buffer]], memoryview]
"""Joins pieces in a writable buffer."""
WINDOW = 3 << 17
"""A multiple of 3, so that pieces of base64 can be joined."""
HEADER_SIZE = 5
"""The bytes of msgpack before the content of a long string."""
_STRING = 0xDB
_ARRAY = 0xDD
_MAP = 0xDF
"""The msgpack codes that are followed by a length of four bytes."""
_NOT_JSON = "JSON has no such value"
_SPACE = re.compile(r"[ \t\n\r]*")
# It never ends inside an escape, or between the two escapes of a surrogate pair. A match is shorter than the window.
_STRING_PART = re.compile(r'(?:[^"\\]{1,256}|\\u[dD][89abAB]..\\u[dD][c-fC-F]..|\\u....|\\.){1,1000}')


def decoded(blocks: Iterable[Buffer], errors: str = "strict", encoding: str = "utf-8") -> Iterator[str]:
    """Yield the text in blocks of UTF-8. Raises UnicodeDecodeError."""
    return codecs.iterdecode(map(bytes, blocks), encoding, errors)


def windows(data: memoryview) -> Iterator[memoryview]:
    return (data[at : at + WINDOW] for at in range(0, len(data), WINDOW))


def pack_text(text: Iterable[str], collect: Collect) -> memoryview:
    """Return a string as msgpack. Raises LimitExceeded."""

    def pieces() -> Iterator[bytes]:
        yield bytes((_STRING, 0, 0, 0, 0))
        yield from map(str.encode, text)

    packed = collect(pieces())
    msgpack_head.check_bytes(len(packed))
    packed[1:HEADER_SIZE] = (len(packed) - HEADER_SIZE).to_bytes(4)
    return packed


def pack_json(text: Iterator[str], collect: Collect) -> memoryview:
    """Return a JSON document as msgpack. Raises ValueError, RecursionError and LimitExceeded."""
    packer = _JsonPacker(text)
    packed = collect(packer.document())
    msgpack_head.check_bytes(len(packed))
    for offset, length in packer.lengths.items():
        packed[offset : offset + 4] = length.to_bytes(4)
    if len(packed) > (limit := msgpack_head.MAX_ITEMS):
        msgpack_head.check_items(msgpack_head.count_items(packed, limit), limit)
    return packed


class _JsonPacker:
    """Yields msgpack in which the `lengths` of large strings and containers, by their offsets, are yet to be set."""

    def __init__(self, text: Iterator[str]) -> None:
        self.lengths: dict[int, int] = {}
        self._source = text
        self._decode = json.JSONDecoder().raw_decode
        self._text = ""
        self._at = 0
        self._skipped = 0
        """The characters before `_text`."""
        self._size = 0
        """The bytes that have been yielded."""
        self._pending: list[Any] = []
        """Values that are packed together, which is faster."""

    def document(self) -> Iterator[bytes]:
        yield from self._value(1)  # the value of an entry is in a list
        yield self._flush(1)
        if self._peek():
            self._fail("Extra data")

    def _value(self, depth: int) -> Iterator[bytes]:
        first = self._peek()
        try:
            value, self._at = self._decode(self._text, self._at)
        except json.JSONDecodeError as error:
            if first not in ('"', "[", "{"):
                self._fail(error.msg)
        else:
            self._pending.append(value)
            return
        yield self._flush(depth)
        self._at += 1
        if first == '"':
            yield from self._string()
        else:
            yield from self._container(depth + 1, is_object=first == "{")

    def _string(self) -> Iterator[bytes]:
        yield self._counted(bytes((_STRING, 0, 0, 0, 0)))
        start = self._size
        self._refill()
        while part := _STRING_PART.match(self._text, self._at):
            try:
                text = json.loads(f'"{part[0]}"')
            except json.JSONDecodeError as error:
                self._at += error.pos - 1
                self._fail(error.msg)
            yield self._counted(text.encode(errors="surrogatepass"))
            self._at = part.end()
            self._refill()
        self.lengths[start - 4] = self._size - start
        if not self._text.startswith('"', self._at):
            self._fail("Unterminated string")
        self._at += 1

    def _container(self, depth: int, *, is_object: bool) -> Iterator[bytes]:
        if depth > msgpack_head.MAX_DEPTH:
            raise msgpack_head.too_deep()
        yield self._counted(bytes((_MAP if is_object else _ARRAY, 0, 0, 0, 0)))
        offset = self._size - 4
        count = 0
        skipped = self._skipped
        while self._peek() != ("}" if is_object else "]"):
            if count:
                self._take(",")
            if is_object:
                if self._peek() != '"':
                    self._fail("Expecting property name enclosed in double quotes")
                yield from self._value(depth)
                self._take(":")
            yield from self._value(depth)
            count += 1
            if skipped != self._skipped:  # the window has moved
                skipped = self._skipped
                yield self._flush(depth)
        self._at += 1
        self.lengths[offset] = count
        yield self._flush(depth)

    def _flush(self, depth: int) -> bytes:
        """Pack the pending values, which are inside this many containers."""
        values, self._pending = self._pending, []
        if is_deeper(values, msgpack_head.MAX_DEPTH - depth + 1):
            raise msgpack_head.too_deep()
        header = msgpack.Packer().pack_array_header(len(values))
        return self._counted(msgpack_head.pack(values)[len(header) :])

    def _counted(self, piece: bytes) -> bytes:
        self._size += len(piece)
        return piece

    def _take(self, delimiter: str) -> None:
        if self._peek() != delimiter:
            self._fail(f"Expecting {delimiter!r} delimiter")
        self._at += 1

    def _peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end."""
        while True:
            self._refill()
            space = _SPACE.match(self._text, self._at)
            if not space or not space[0]:
                return self._text[self._at : self._at + 1]
            self._at = space.end()

    def _refill(self) -> None:
        while len(self._text) - self._at < WINDOW and (more := next(self._source, "")):
            self._skipped += self._at
            self._text = self._text[self._at :] + more
            self._at = 0

    def _fail(self, problem: str) -> NoReturn:
        raise ValueError(f"{problem}: character {self._skipped + self._at}")


def bytes_as_json(data: memoryview) -> Iterator[str]:
    yield '{"$type": "bytes", "base64": "'
    for piece in windows(data):
        yield base64.b64encode(piece).decode()
    yield '"}'


def bytes_as_literal(data: memoryview) -> Iterator[str]:
    yield "b'"
    for piece in windows(data):
        yield repr(b'"' + piece)[3:-1]  # with a double quote in it, every piece is in single ones
    yield "'"


class JsonPrinter:
    """Yields a value in msgpack as JSON on one line. Call `checked_type` first."""

    def __init__(self, packed: memoryview) -> None:
        self._packed = packed
        self._at = 0

    def __iter__(self) -> Iterator[str]:
        self._at = 0
        return self._items(1, is_object=False)

    def checked_type(self) -> str | None:
        """Return "str", "list" or "dict". Return None for other values, and if any part is damaged or not JSON."""
        with contextlib.suppress(ValueError, TypeError, IndexError, RecursionError, msgpack.UnpackException):
            first, *_ = (text[:1] for text in self)
            if self._at == len(self._packed):
                return {'"': "str", "[": "list", "{": "dict"}.get(first)
        return None

    def _items(self, count: int, *, is_object: bool) -> Iterator[str]:
        """Yield this many values. In an object, every other one is a key."""
        done = 0
        while done < count:
            is_key = is_object and done % 2 == 0
            if done:
                yield ": " if is_object and not is_key else ", "
            values = self._small(1 if is_object and not is_key else count - done)
            if is_key and not all(map(_is_name, values[::2])):
                raise TypeError(_NOT_JSON)
            if values:
                yield _joined(values, are_pairs=is_key)
            elif is_key and self._packed[self._at] != _STRING:
                raise TypeError(_NOT_JSON)
            else:
                yield from self._large()
            done += len(values) or 1

    def _small(self, count: int) -> list[Any]:
        """Decode up to this many values, as far as they are within the window."""
        unpacker = msgpack.Unpacker()
        unpacker.feed(self._packed[self._at : self._at + WINDOW])
        end = 0
        found = 0
        with contextlib.suppress(msgpack.OutOfData):
            while found < count:
                unpacker.skip()  # it allocates nothing for the items that a container announces
                end = unpacker.tell()
                found += 1
        array = msgpack.Packer().pack_array_header(found) + self._packed[self._at : self._at + end]
        self._at += end
        values: list[Any] = msgpack.unpackb(
            array, ext_hook=_extension, object_hook=_object, unicode_errors="surrogatepass"
        )
        return values

    def _large(self) -> Iterator[str]:
        if self._packed[self._at] == _STRING:
            start = self._at + HEADER_SIZE
            self._at = start + int.from_bytes(self._packed[start - 4 : start])
            yield '"'
            for text in decoded(windows(self._packed[start : self._at]), "surrogatepass"):
                yield json.dumps(text)[1:-1]
            yield '"'
            return
        code = self._packed[self._at]
        is_object = code in (_MAP, _MAP - 1) or code >> 4 == 0x8
        header = msgpack.Unpacker()
        header.feed(self._packed[self._at : self._at + HEADER_SIZE])
        count = 2 * header.read_map_header() if is_object else header.read_array_header()
        self._at += header.tell()
        yield "{" if is_object else "["
        yield from self._items(count, is_object=is_object)
        yield "}" if is_object else "]"


def _is_name(key: Any) -> bool:
    return type(key) is str and key != "$type"


def _object(pairs: dict[Any, Any]) -> dict[Any, Any]:
    if not all(map(_is_name, pairs)):
        raise TypeError(_NOT_JSON)
    return pairs


def _extension(code: int, data: bytes) -> Any:
    if code != msgpack_head.CODE_INT:
        raise TypeError(_NOT_JSON)
    return decode_scalar(code, data)


def _joined(values: list[Any], *, are_pairs: bool) -> str:
    """Return values as the inside of an array, or of an object whose last key may still lack its value."""
    if not are_pairs:
        return json.dumps(values, allow_nan=False)[1:-1]
    texts = [json.dumps(value, allow_nan=False) for value in values]
    return ", ".join(": ".join(texts[at : at + 2]) for at in range(0, len(texts), 2))
