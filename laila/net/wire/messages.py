"""The content of frames: hello, requests, answers and errors, as msgpack, checked when received.

A request's envelope is `[op, pool, route, arguments]`. `route` is nil, `["to", peer]` (relay this request to that peer
of yours) or `["from", id, name, role]` (relayed for that peer), which its named credential may follow. Records stay
encoded: their heads are in the envelope, their buffers are the message's buffers, and `counts` has the number of
buffers of each head (nil: there are none).
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple, cast

import msgpack

from laila import errors
from laila.codec import Buffer, Encoded
from laila.codec.msgpack_head import prove
from laila.errors import BadValue, InvalidRequest, LailaError, ProtocolError, RemoteError, UpgradeRequired
from laila.system.runtime.interrupts import raise_if_interrupt
from laila.version import LEVEL, full_version

# The range of protocol versions that this build speaks. Two nodes connect only if their ranges overlap.
VERSION_FIRST = 4
VERSION_LAST = 4

MAX_BATCH_ITEMS = 4096
MAX_BATCH_POOL = 255
"""The maximum length of the pool's nickname in a batch: an error for each item may repeat it."""
_MAX_TEXT = 4000
_CALL_FIELDS = 4
_MAX_HEADER = 128 * 1024
_LARGE_ENVELOPE = 64 * 1024
MAX_ITEMS = 3_000_100
"""The maximum number of values in one envelope: the id, head and count of a million entries. It bounds the memory
that a short envelope can need.
"""
MAX_LISTED = MAX_ITEMS // 8
"""The maximum number of entries in a listing with details, each of which is seven values."""


class Opcode(IntEnum):
    MEMORIZE = 1
    REMEMBER = 2
    FORGET = 3
    EXISTS = 4
    KEYS = 5
    POOLS = 6
    PEERS = 7
    INVOKE = 8


# Every request is compared with these, and looking up a member of an enum takes as long as a call.
MEMORIZE = Opcode.MEMORIZE
REMEMBER = Opcode.REMEMBER
FORGET = Opcode.FORGET
EXISTS = Opcode.EXISTS
KEYS = Opcode.KEYS
POOLS = Opcode.POOLS
PEERS = Opcode.PEERS
INVOKE = Opcode.INVOKE
WRITES = frozenset({Opcode.MEMORIZE, Opcode.FORGET, Opcode.INVOKE})
_STR_ONLY = frozenset({str})
new_tuple = tuple.__new__
"""Builds a named tuple from all its fields, bypassing the Python function that its class calls."""
_OPS = {int(op): op for op in Opcode}
_packers: list[msgpack.Packer] = []
"""Packers that are not in use. `pop` and `append` are atomic, so threads never share one."""


class Hello(NamedTuple):
    """The first message of each side. `instance` is new at each start of a node."""

    node_id: str
    name: str
    instance: str
    listen: str = ""
    software: str = ""
    """The sender's `full_version`."""
    first: int = VERSION_FIRST
    last: int = VERSION_LAST
    max_requests: int = 1024
    max_body: int = 0
    level: int = LEVEL
    delegation: bytes = b""
    """If the sender acts for another key, the proof of that; see `Identity.delegation`."""


Call = tuple[Opcode, str | None, list[Any] | None, Any]
"""An unpacked request: op, pool, route, and the arguments, which `arguments_of` checks."""


def pack(value: Any) -> bytes:
    """Encode plain values that this module built as msgpack."""
    try:
        packer = _packers.pop()
    except IndexError:
        packer = msgpack.Packer()
    data: bytes = packer.pack(value)
    if len(data) <= _LARGE_ENVELOPE:  # otherwise the packer would keep a large buffer
        _packers.append(packer)
    return data


def unpack(data: bytes) -> Any:
    """Decode the single msgpack value in `data`. Raises ProtocolError."""
    try:
        if len(data) > _LARGE_ENVELOPE:
            prove(data, MAX_ITEMS)
        return msgpack.unpackb(data, strict_map_key=False, max_ext_len=0)
    except Exception as error:
        raise_if_interrupt(error)
        raise ProtocolError(f"the other side sent an envelope that is not msgpack ({error})") from error


def pack_hello(hello: Hello) -> bytes:
    return pack(
        {
            "v": [hello.first, hello.last],
            "id": hello.node_id,
            "name": hello.name[:200],
            "instance": hello.instance,
            "listen": hello.listen[:300],
            "software": hello.software[:100],
            "max_requests": hello.max_requests,
            "max_body": hello.max_body,
            "level": hello.level,
            **({"delegation": hello.delegation} if hello.delegation else {}),
        }
    )


def unpack_hello(payload: bytes) -> Hello:
    """Read a hello. Raises ProtocolError. Unknown keys are ignored, so that later versions can add some."""
    value = unpack(payload)
    try:
        value = {"listen": "", "software": "", "level": 0, **value}
        strings = [value[name] for name in ("id", "name", "instance", "listen", "software")]
        first, last = value["v"]
        numbers = [first, last, value["max_requests"], value["max_body"], value["level"]]
    except (TypeError, KeyError, ValueError) as error:
        raise ProtocolError("the other side's hello is missing a field") from error
    delegation = value.get("delegation", b"")
    are_strings = all(type(text) is str for text in strings)
    if (
        not are_strings
        or not all(type(n) is int and n >= 0 for n in numbers)
        or type(delegation) is not bytes
    ):
        raise ProtocolError("the other side's hello has a field of the wrong type")
    if not value["max_requests"]:
        raise ProtocolError("the other side's hello allows no requests")
    return Hello._make((*strings, *numbers, delegation))


def pack_goodbye(code: str, text: str) -> bytes:
    return pack([code, text[:1000]])


def unpack_goodbye(payload: bytes) -> tuple[str, str]:
    value = unpack(payload)
    if not (type(value) is list and len(value) == 2 and all(type(part) is str for part in value)):
        raise ProtocolError("the other side's goodbye cannot be read")
    return value[0], value[1]


# ---- requests ----


def pack_call(op: int, pool: str | None, arguments: Any, route: list[Any] | None = None) -> bytes:
    try:
        return pack((op, pool, route, arguments))
    except UnicodeEncodeError as error:
        raise BadValue(f"an id or a pool's nickname is not valid Unicode: {error.reason}") from None


def unpack_call(envelope: bytes) -> Call:
    """Read a request. Raises InvalidRequest for one that a later release may send, and otherwise ProtocolError."""
    value = unpack(envelope)
    if type(value) is not list or len(value) != _CALL_FIELDS or type(value[0]) is not int:
        _refuse_further_fields(len(value) if type(value) is list else 0)
        raise ProtocolError("the other side sent a request that cannot be read")
    code, pool, route, arguments = value
    op = _OPS.get(code)
    if op is None:
        raise InvalidRequest.to("a node", f"the operation {code} is unknown")
    if pool is not None and type(pool) is not str:
        raise ProtocolError("the other side sent a pool name that is not a string")
    match route:
        case None | ["to", str()] | ["from", str(), str(), int(1 | 2 | 3)]:
            return op, pool, route, arguments
        case ["from", str(), str(), int(1 | 2), str()]:
            return op, pool, route, arguments
    raise ProtocolError("the other side sent a route that cannot be read")


def _refuse_further_fields(count: int) -> None:
    if count > _CALL_FIELDS:
        raise InvalidRequest.to("a node", f"it has {count} fields instead of {_CALL_FIELDS}")


def unpack_header(envelope: bytes) -> tuple[Call, int]:
    """Read a request up to its arguments, and return it with their offset. Raises ProtocolError."""
    reader = msgpack.Unpacker(max_buffer_size=_MAX_HEADER)
    reader.feed(envelope[:_MAX_HEADER])
    try:
        fields = reader.read_array_header()
        for _ in range(_CALL_FIELDS - 1):
            reader.skip()
    except (ValueError, msgpack.UnpackException) as error:
        raise ProtocolError("the other side sent a request whose pool or route cannot be read") from error
    _refuse_further_fields(fields)
    return unpack_call(envelope[: reader.tell()] + pack(None)), reader.tell()


def unpack_preview(beginning: bytes) -> Call:
    """Read the beginning of a request. Of its arguments, only a map's field "pool" is kept. Raises ProtocolError."""
    (op, name, route, _), offset = unpack_header(beginning)
    reader = msgpack.Unpacker(max_buffer_size=_MAX_HEADER)
    reader.feed(beginning[offset:_MAX_HEADER])
    # The data may not be a map, or may be cut off before that field.
    with contextlib.suppress(ValueError, msgpack.UnpackException):
        for _ in range(reader.read_map_header()):
            if reader.unpack() == "pool":
                return op, name, route, {"pool": reader.unpack()}
            reader.skip()
    return op, name, route, None


def size_of_only_head(envelope: bytes) -> int | None:
    """Return the size of the head if a request writes one entry, or else None. It decodes no list, however long."""
    with contextlib.suppress(ProtocolError, ValueError, msgpack.UnpackException):
        (op, *_), offset = unpack_header(envelope)
        reader = msgpack.Unpacker(io.BytesIO(envelope), max_array_len=0, max_map_len=0)
        reader.read_bytes(offset)
        if op is INVOKE:  # a conditional write has the same arguments in one of its fields
            for _ in range(reader.read_map_header()):
                if reader.unpack() == "items":
                    break
                reader.skip()
        reader.read_array_header()
        reader.skip()
        if reader.read_array_header() == 1 and type(head := reader.unpack()) is bytes:
            return len(head)
    return None


def unpack_batch(payload: bytes) -> tuple[Opcode, str | None, list[Any]]:
    """Read a batch: op, pool and items. Raises ProtocolError."""
    value = unpack(payload)
    if type(value) is list and len(value) == 3:
        code, pool, items = value
        if (
            type(code) is int
            and type(items) is list
            and len(items) <= MAX_BATCH_ITEMS
            and (pool is None or (type(pool) is str and len(pool) <= MAX_BATCH_POOL))
        ):
            if code == REMEMBER:
                return REMEMBER, pool, _ids(items)
            for item in items:
                if (
                    type(item) is not list
                    or len(item) != 2
                    or type(item[0]) is not str
                    or type(item[1]) is not bytes
                ):
                    break
            else:
                if code == MEMORIZE:
                    return MEMORIZE, pool, items
    raise ProtocolError("the other side sent a batch that cannot be read")


def pack_item(op: Opcode, pool: str | None, item: Any) -> bytes:
    """Return the envelope of the standalone request that is equivalent to one item of a batch."""
    return pack_call(op, pool, [item] if op is REMEMBER else ([item[0]], [item[1]], None))


def arguments_of(op: Opcode, arguments: Any, buffers: Sequence[Buffer]) -> Any:
    """Return the validated arguments of a request. Raises InvalidRequest for surplus ones, or else ProtocolError.

    For REMEMBER and EXISTS they are the ids; for MEMORIZE, the ids and one record for each; for FORGET, the ids and
    whether to ignore missing ones; for KEYS, the prefix or None; and for INVOKE, the map for the service.
    """
    if op is REMEMBER or op is EXISTS:
        return _ids(arguments)
    if op is MEMORIZE:
        if type(arguments) is not list or len(arguments) != 3:
            _refuse_surplus(op, arguments, 3)
            raise ProtocolError("the other side sent entries that cannot be read")
        keys = _ids(arguments[0])
        records = join_records(arguments[1], arguments[2], buffers)
        if len(keys) != len(records):
            raise ProtocolError("the other side sent different numbers of ids and entries")
        return keys, records
    if op is FORGET:
        if type(arguments) is not list or len(arguments) != 2 or type(arguments[1]) is not bool:
            _refuse_surplus(op, arguments, 2)
            raise ProtocolError("the other side sent a forget that cannot be read")
        return _ids(arguments[0]), arguments[1]
    if op is INVOKE and (type(arguments) is not dict or not _STR_ONLY.issuperset(map(type, arguments))):
        raise ProtocolError("the other side sent a service request that is not a map with string keys")
    if op is KEYS and arguments is not None and type(arguments) is not str:
        _refuse_surplus(op, arguments, 1)
        raise ProtocolError("the other side sent a prefix that is not a string")
    if op is INVOKE or op is KEYS:
        return arguments
    return None


def _refuse_surplus(op: Opcode, arguments: Any, known: int) -> None:
    if type(arguments) is list and len(arguments) > known:
        raise InvalidRequest.to("a node", f"{op.name} has {len(arguments)} arguments instead of {known}")


def refuse_unknown_fields(service: str, fields: Any, known: frozenset[str]) -> None:
    """Raise InvalidRequest for a field that this release does not know. It may be a condition, so it is not ignored."""
    if type(fields) is dict and not known.issuperset(fields):
        name = next(name for name in fields if name not in known)
        raise InvalidRequest.to(f"the service {service}", f"the field {name!r:.80} is unknown")


def _ids(arguments: Any) -> list[str]:
    if type(arguments) is list:
        for argument in arguments:
            if type(argument) is not str:
                break
        else:
            return arguments
    raise ProtocolError("the other side sent ids that are not a list of strings")


class ServiceAnswer(NamedTuple):
    """The answer of a service: a map of plain values, and buffers."""

    fields: Mapping[str, Any]
    buffers: Sequence[Buffer] = ()


def split_records(records: Sequence[Encoded]) -> tuple[list[bytes], list[int] | None, list[Buffer]]:
    """Split records into heads, counts and buffers, as they are sent."""
    heads: list[bytes] = []
    buffers: list[Buffer] = []
    for record in records:
        heads.append(record.head)
        buffers += record.buffers
    return heads, [len(record.buffers) for record in records] if buffers else None, buffers


def join_records(heads: Any, counts: Any, buffers: Sequence[Buffer]) -> list[Encoded]:
    """Join heads, counts and buffers into records. Raises ProtocolError when they do not match."""
    if type(heads) is not list:
        raise ProtocolError("the other side sent entries without heads")
    records = []
    for head in heads:
        if type(head) is not bytes:
            raise ProtocolError("the other side sent entries without heads")
        records.append(new_tuple(Encoded, (head, ())))
    if counts is None and not buffers:
        return records
    if type(counts) is not list or len(counts) != len(heads):
        raise ProtocolError("the other side did not say which entries the buffers belong to")
    start = 0
    for index, count in enumerate(counts):
        if type(count) is not int or count < 0:
            raise ProtocolError("the other side sent a negative number of buffers")
        records[index] = Encoded(heads[index], tuple(buffers[start : start + count]))
        start += count
    if start != len(buffers):
        raise ProtocolError("the other side sent buffers that belong to no entry")
    return records


# ---- errors ----

_CLASSES = {
    name: value
    for name, value in vars(errors).items()
    if isinstance(value, type) and issubclass(value, LailaError)
}


def pack_error(error: BaseException) -> bytes:
    """Encode an error as its class, fields and base classes. Anything but a LailaError becomes a RemoteError."""
    if not isinstance(error, LailaError):
        error = RemoteError(f"{type(error).__name__}: {error}", kind=type(error).__name__)
    kept = {name: _shortened(value, _MAX_TEXT) for name, value in error.fields().items()}
    name, *bases = [kind.__name__ for kind in type(error).__mro__ if issubclass(kind, LailaError)]
    return cast(bytes, msgpack.packb([name, kept, *bases[:-1]], unicode_errors="replace"))


def _shortened(value: Any, length: int) -> Any:
    """Cut a field of an error, which must fit into one frame."""
    if isinstance(value, list):
        return [_shortened(item, length // 8) for item in value[:20]]
    return value[:length] if isinstance(value, str) else value


def unpack_error(envelope: bytes) -> LailaError:
    """Decode an error as its class, or as its nearest base class that this release has, or else as RemoteError."""
    try:
        name, fields, *bases = unpack(envelope)
        kind = next(filter(None, map(_CLASSES.get, [name, *bases])), None)
        if kind is None:
            return RemoteError(str(fields.get("message", name))[:_MAX_TEXT], kind=str(name)[:200])
        if type(fields.get("message")) is not str:
            raise ProtocolError("an error without a message")
        known = ("message", *(kind.__init__.__kwdefaults__ or ()))  # a later release may send more
        error = kind(**{field: fields[field] for field in known if field in fields})
        if isinstance(error, InvalidRequest) and error.level not in (0, LEVEL):
            return _upgrade_required(error)
        return error
    except ProtocolError, TypeError, ValueError, AttributeError:
        return RemoteError("the other node failed and its error cannot be read", kind="unreadable")


def _upgrade_required(error: InvalidRequest) -> UpgradeRequired:
    own = f"laila {full_version()}"
    older = error.node if error.level < LEVEL else f"the program that runs {own}"
    problem = error.problem.replace("Invalid", "unknown")  # msgspec's word for a tag that it does not know
    return UpgradeRequired(
        f"{error.node} runs laila {error.version}, which does not support this request of {own} ({problem}); "
        f"upgrade {older}"
    )
