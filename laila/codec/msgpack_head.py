"""Heads and limits: packs and unpacks the msgpack bytes of a value, and checks them before objects are built.

msgpack's C code packs and unpacks. It is fast, but it trusts its input: it allocates an array of N items as soon as N
is announced, and 1 byte may become a 64-byte object. So a long head is first read without building objects (`skip`),
which proves that all announced data exists. Its items are counted when they could exceed the limit. After that, memory
is limited by the received bytes.

Packers are kept in a list, whose `pop` and `append` are atomic. So threads never share one, and a finaliser that runs
during a `pack` and encodes something itself gets another one.
"""

from __future__ import annotations

import mmap
import re
from collections.abc import Callable, Iterator
from typing import Any

import msgpack

from laila.errors import BadValue, Corrupt, LimitExceeded, UnsupportedType

Buffer = bytes | bytearray | memoryview | mmap.mmap
ATOMS = frozenset((type(None), bool, int, float, str))  # types that msgpack packs itself, with any value

CODE_INT = 1  # an int that does not fit into 64 bits

UNPROVEN = 1024  # bytes; a wrong length in a shorter head wastes at most a few MiB of unused address space
_LARGEST = 2**32 - 1  # bytes or items; the largest length in msgpack
_POOLED = 65536  # bytes; a packer with a larger buffer is not kept

_packers: list[msgpack.Packer] = []


def _pack_big_int(value: Any) -> msgpack.ExtType:
    """Pack an int beyond 64 bits. The types were checked before, so every other type is an error."""
    if type(value) is int:
        return msgpack.ExtType(CODE_INT, value.to_bytes((value.bit_length() + 8) // 8, "big", signed=True))
    raise BadValue(f"a {type(value).__qualname__} appeared in the value while it was being encoded")


def pack(tree: Any) -> bytes:
    """Pack a tree of None, bool, int, float, str, bytes, list, dict and ExtType.

    Raises LimitExceeded for a str, int or container that is too large for msgpack.
    """
    try:
        packer = _packers.pop()
    except IndexError:
        packer = msgpack.Packer(default=_pack_big_int, strict_types=True)
    try:
        head: bytes = packer.pack(tree)
    except UnicodeEncodeError:  # a lone surrogate; the packer for it is slower, so it is used only here
        packer = msgpack.Packer(default=_pack_big_int, strict_types=True, unicode_errors="surrogatepass")
        return bytes(packer.pack(tree))
    except BadValue:
        raise
    except (ValueError, OverflowError) as error:
        raise LimitExceeded(
            f"the value is too large: {error}", limit="max_bytes", allowed=_LARGEST
        ) from error
    if len(head) <= _POOLED:
        _packers.append(packer)
    return head


def unpack(head: bytes, ext: Callable[[int, bytes], Any]) -> Any:
    """Unpack a head; `ext` builds each extension. Raises the errors of msgpack."""
    return msgpack.unpackb(
        head, ext_hook=ext, strict_map_key=False, unicode_errors="surrogatepass", timestamp=3
    )


def prove(head: bytes, max_items: int) -> None:
    """Check that `head` is one complete msgpack value with at most `max_items` items. Builds no objects.

    Not needed for heads below UNPROVEN bytes and items: `unpack` finds their errors.
    """
    size = len(head)
    walker = msgpack.Unpacker(max_buffer_size=size)
    walker.feed(head)
    walker.skip()
    if walker.tell() != size:
        raise Corrupt(f"{size - walker.tell()} bytes follow the end of the value")
    if size > max_items:
        check_items(count_items(head, max_items), max_items)


# Runs of tokens of the same width, counted by a division. The quantifiers are possessive, so that the regex engine
# keeps no state for backtracking.
_RUN = re.compile(
    rb"([\x00-\x9f\xa0\xc0\xc2\xc3\xe0-\xff]++)"
    rb"|((?:[\xcc\xd0].)++)"
    rb"|((?:[\xcd\xd1\xdc\xde]..)++)"
    rb"|((?:[\xca\xce\xd2\xdd\xdf].{4})++)"
    rb"|((?:[\xcb\xcf\xd3].{8})++)",
    re.DOTALL,
)
_WIDTHS = (0, 1, 2, 3, 5, 9)
_STRINGS = frozenset((*range(0xA0, 0xC0), 0xD9, 0xDA, 0xDB))
_FIXEXT = {0xD4: 3, 0xD5: 4, 0xD6: 6, 0xD7: 10, 0xD8: 18}
_LENGTH = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xC7: 1, 0xC8: 2, 0xC9: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}


def count_items(head: bytes | memoryview, enough: int) -> int:
    """Count the items in all containers of a valid head: elements of arrays, and keys and values of maps.

    Every token except the outermost is an item, so nesting does not matter. Counting stops above `enough`.
    """
    total = 0
    for count, _ in tokens(head):
        total += count
        if total > enough + 1:
            break
    return total - 1


def tokens(head: bytes | memoryview) -> Iterator[tuple[int, int]]:
    """Yield the number of tokens in each run, and the size of a string. Raises Corrupt for an invalid token."""
    position = 0
    size = len(head)
    while position < size:
        run = _RUN.match(head, position)
        if run is not None:
            yield (run.end() - position) // _WIDTHS[run.lastindex or 0], 0
            position = run.end()
        else:
            length = _token_size(head, position)
            yield 1, length if head[position] in _STRINGS else 0
            position += length


def _token_size(head: bytes | memoryview, position: int) -> int:
    first = head[position]
    if first <= 0xBF:  # a short str; all other tokens below 0xC0 are in _RUN
        return 1 + (first & 0x1F)
    if first in _FIXEXT:
        return _FIXEXT[first]
    width = _LENGTH.get(first)
    if width is None:
        raise Corrupt(f"byte 0x{first:02x} is not the start of a value")
    type_byte = 1 if 0xC7 <= first <= 0xC9 else 0
    return 1 + width + type_byte + int.from_bytes(head[position + 1 : position + 1 + width], "big")


# ---- the limits of one value ----

MAX_DEPTH = 100
"""The limit on levels of nested containers; msgpack and Python's own stack can hold 256."""
MAX_BYTES = 4 * 1024**3
"""The limit on the total bytes of the head and all buffers."""
MAX_ITEMS = 50_000_000
"""The limit on the items in all containers together; a pair of a dict counts as two, a tag or a name as one."""


def nbytes_of(buffer: Buffer) -> int:
    """The size of a buffer in bytes."""
    return buffer.nbytes if isinstance(buffer, memoryview) else len(buffer)


def check_bytes(size: int) -> None:
    """Raise LimitExceeded when `size` is above max_bytes."""
    if size > MAX_BYTES:
        message = (
            f"the value has {size} bytes, more than max_bytes={MAX_BYTES}: split it into several entries"
        )
        raise LimitExceeded(message, limit="max_bytes", allowed=MAX_BYTES, got=size)


def check_items(items: int, allowed: int) -> None:
    """Raise LimitExceeded when `items` is above max_items."""
    if items > allowed:
        message = f"the value has more than max_items={allowed} items"
        raise LimitExceeded(message, limit="max_items", allowed=allowed, got=items)


def unknown_type(label: str) -> UnsupportedType:
    """Return the error for a tag, code or name that only a later release of laila can have written."""
    return UnsupportedType(
        f"holds a type with {label}, which this release of laila does not know: upgrade laila-kit"
    )


def too_deep() -> LimitExceeded:
    """The error for a value above max_depth."""
    message = f"the value is nested deeper than max_depth={MAX_DEPTH}, or contains itself"
    return LimitExceeded(message, limit="max_depth", allowed=MAX_DEPTH, got=MAX_DEPTH + 1)


def out_of_memory() -> LimitExceeded:
    """The error for a value within max_bytes that does not fit into this machine's memory."""
    message = f"there is not enough memory for the value, although max_bytes={MAX_BYTES} may allow it"
    return LimitExceeded(message, limit="max_bytes", allowed=MAX_BYTES)
