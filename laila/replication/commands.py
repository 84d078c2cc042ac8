"""The commands of the log, and the rows that they change.

Keys and labels are UTF-8. A key that begins with `FILE` is also a file in the directory of each member. The revision of
a row is that of the transaction which wrote it. Revisions increase over the whole store, with gaps.

A member appends only commands that it has decoded as these types and passed through `check_transaction`. The bounds of
the types keep every number that is computed from them within SQLite's integers, so applying a command cannot fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import IntEnum
from functools import partial
from typing import Annotated, Any, NamedTuple

import msgpack
import msgspec
from blake3 import blake3
from msgspec import Meta

from laila.errors import BadValue
from laila.system.name_rules import is_name
from laila.version import LEVEL

FILE = b"/"
FILE_SUFFIX = ".maif"
ROW = b"r"
"""Begins the key of every row of the table that is not a published file."""
ENTRY = b"e"
"""Begins the key of every row of the pool."""
NAME_LABEL = b"n"
"""The prefix of an entry's label."""
APPLICATION_LABEL = b"a"
"""With the name of an application and a slash, it begins the labels of that one's entries."""
MAX_INLINE_VALUE = 64 << 10
"""The largest value that is part of the log and the table, in bytes. A larger one is a file, named by its digest."""
MAX_INLINE_OPERATIONS = 512 << 10
"""The bytes of operations above which a client splits them into parts, which are stored like large values."""
MAX_PART = 1 << 20
"""The most bytes of operations that a leader accepts in one log entry, or in one part."""
MAX_VALUES = 1 << 17
"""The most large values and parts in one transaction."""
ALLOWED_LEVEL = b"rrestores/level"
"""The key of the row with the level to which a store may rise by itself (deferred_level.py). Backups leave it out."""
MAX_REVISION = 1 << 62
ABSENT = 0
"""The revision of a key that has no row."""
PRESENT = -1
"""In a comparison, any revision but `ABSENT`."""

Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Revision = Annotated[int, Meta(ge=0, le=MAX_REVISION)]
"""A revision that a request may set. The store has space to count on from there."""
Size = Annotated[int, Meta(ge=0, le=1 << 40)]
Seconds = Annotated[float, Meta(gt=-1e12, lt=1e12)]
Key = Annotated[bytes, Meta(min_length=1, max_length=1 << 17)]
Label = Annotated[bytes, Meta(max_length=1 << 18)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
Token = Annotated[bytes, Meta(max_length=16)]
"""A random id that a client chooses."""
LargeValues = Annotated[tuple[tuple[Digest, Size], ...], Meta(max_length=MAX_VALUES)]

pack = msgspec.msgpack.Encoder().encode


def unpack(data: Any) -> Any:
    """Decode what has a checksum, or comes from a member. Arrays become tuples."""
    return msgpack.unpackb(data, use_list=False, strict_map_key=False)


class Record(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """An array of typed fields, which begins with the tag of its class if that has one. Decoding validates it."""


class Row(NamedTuple):
    """A key with its value. `value` is None for a large one, and where it was not requested.

    Attributes:
        digest: The BLAKE3 hash of the value.
        label: A second name, by which rows can be listed. Rows may share one.
        summary: A few bytes that such a listing returns in place of the value.
        expires: The Unix time from which the row is removed, by the members' clocks.
        anchor: A label. The row does not expire while any row has it.
    """

    key: bytes
    revision: int
    size: int
    digest: bytes
    label: bytes | None = None
    summary: bytes | None = None
    expires: float | None = None
    anchor: bytes | None = None
    value: bytes | None = None


row_of: Callable[[Sequence[Any]], Row] = partial(tuple.__new__, Row)
"""Makes a row of its fields, in half the time of `Row._make`."""


class Change(NamedTuple):
    """A write of a key at a revision. `row` is None for a removal."""

    key: bytes
    revision: int
    row: Row | None


class LabelChange(NamedTuple):
    """A write of a row, or without `row` its removal."""

    key: bytes
    revision: int
    label: bytes
    row: Row | None


class IfRevision(Record, frozen=True, tag=1):
    """The key's row must have this revision, which may be `ABSENT` or `PRESENT`."""

    key: Key
    revision: Annotated[int, Meta(ge=PRESENT, le=(1 << 63) - 1)]


class IfNotWritten(Record, frozen=True, tag=2):
    """No row with the label may have a higher revision."""

    label: Label
    revision: Count


class Put(Record, frozen=True, tag=3):
    """Write a `Row`. It expires `ttl` seconds later, or at the Unix time `expires`.

    Without `replace`, an existing row stays as it is.
    """

    key: Key
    value: Annotated[bytes, Meta(max_length=MAX_INLINE_VALUE)] | None
    size: Size
    digest: Digest
    label: Label | None = None
    summary: Label | None = None
    ttl: Seconds | None = None
    anchor: Label | None = None
    replace: bool = True
    expires: Seconds | None = None


class Delete(Record, frozen=True, tag=4):
    key: Key


Operation = IfRevision | IfNotWritten | Put | Delete
Operations = Annotated[tuple[Operation, ...], Meta(max_length=MAX_PART // 4)]


class Transaction(Record, frozen=True):
    """Operations that take effect together and at most once, if all comparisons among them hold.

    Attributes:
        session: The client's random id.
        sequence: The transaction's number in its session.
        finished: The client no longer waits for any lower number.
        seen: The highest revision that the client knew before it first sent the transaction.
        operations: Comparisons come first, and a key is written at most once.
        parts: If there are too many operations for one entry, the digests of large values that each hold some of them.
        lease: The lease under which its large values were uploaded. It ends when the transaction commits.
    """

    session: Token
    sequence: Count
    finished: Count
    seen: Count
    operations: Operations
    parts: Annotated[tuple[Digest, ...], Meta(max_length=MAX_VALUES)] = ()
    lease: Token = b""


class Commit(Record, frozen=True, tag=1):
    """Run a transaction. Its times to live begin at the Unix time `time`; `footprint` is the disk that it may need."""

    time: Seconds
    transaction: Transaction
    footprint: Count


class Expire(Record, frozen=True, tag=2):
    """Remove those of these rows that have expired at this Unix time, and that no anchor holds.

    The leader lists the keys, so that it knows how much disk their removal needs.
    """

    time: Seconds
    keys: tuple[Key, ...]
    footprint: Count


class Adjust(Record, frozen=True, tag=3):
    """Raise the store's revision to at least this one, and record the `clock_error` of the table's header.

    `begins_history` says that the store is new, or may have lost writes. The store's compatibility level rises to
    at least `level`.
    """

    revision: Revision = 0
    clock_error: Seconds | None = None
    begins_history: bool = False
    level: Count = 1


Command = Commit | Expire | Adjust
decode_command = msgspec.msgpack.Decoder[Command](Command).decode
decode_part = msgspec.msgpack.Decoder[Operations](Operations).decode


class Status(IntEnum):
    """The outcome of a transaction. Only one that is `COMMITTED` has written anything now."""

    COMMITTED = 0
    FAILED = 1
    """A comparison did not hold."""
    SESSION_EXPIRED = 3
    """The transaction was not run now, and whether it was run earlier is no longer known."""
    ROLLED_BACK = 4
    """The transaction was not run, because the client has seen a higher revision than the store has."""


class Result(NamedTuple):
    status: int
    revision: int
    deleted: int = 0


def command_in(data: bytes) -> Command | None:
    """Return the command in the data of a log entry, if it has one. Raises ValueError if it needs a later release."""
    if not data:
        return None
    command = decode_command(data)
    if type(command) is Adjust and command.level > LEVEL:
        raise ValueError(f"a log entry raises the store to the compatibility level {command.level}")
    return command


def allowed_level(row: Row | None) -> int:
    """Return the level in the row `ALLOWED_LEVEL`, or the lowest. Any client that may write can put anything there."""
    value = b"" if row is None else row.value or b""
    return int(value) if value.isdigit() and len(value) < 10 else 1


def transaction_in(data: bytes) -> Transaction | None:
    """Return the transaction in the data of a log entry, if it has one."""
    command = command_in(data)
    return command.transaction if isinstance(command, Commit) else None


def check_transaction(transaction: Transaction, values: LargeValues) -> None:
    """Check what the types cannot express, except for the content of parts. Raises BadValue."""
    sizes = dict(values)
    parts = transaction.parts
    if parts and (transaction.operations or len(sizes.keys() & set(parts)) < len(parts)):
        raise BadValue(
            "a transaction with parts lists each once as a large value, and has no other operations"
        )
    check_operations(transaction.operations, sizes)


def check_operations(operations: Iterable[Operation], values: Mapping[bytes, int]) -> None:
    """Check the operations of one transaction. `values` has the size of each large value. Raises BadValue."""
    written: set[bytes] = set()
    for operation in operations:
        if type(operation) is Put:
            problem = _problem_of(operation, values)
        elif type(operation) is Delete:
            problem = ""
        elif written:
            raise BadValue("this is not a valid transaction: a comparison follows a write")
        else:
            continue
        if operation.key in written:
            problem = "is written twice"
        if problem:
            raise BadValue(f"this is not a valid transaction: the key {operation.key[:80]!r} {problem}")
        written.add(operation.key)


def _problem_of(put: Put, values: Mapping[bytes, int]) -> str:
    try:
        key = put.key.decode()
        if put.label:
            put.label.decode()
    except UnicodeDecodeError:
        return "or its label is not UTF-8"
    if put.key.startswith(FILE) and not (key.endswith(FILE_SUFFIX) and is_name(key[1 : -len(FILE_SUFFIX)])):
        return "is not the name of an artifact's file"
    if put.value is None:
        return "" if values.get(put.digest) == put.size else "has a large value that is not listed"
    if len(put.value) != put.size or blake3(put.value).digest() != put.digest:
        return "has a value of another size or digest"
    return ""
