"""The one command of the log, a transaction, and the rows that it changes.

Keys and labels are bytes. A key that begins with `FILE` is also a file in the directory of each member. The revision of
a row is that of the transaction which wrote it. Revisions increase over the whole store, with gaps.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

import msgpack

FILE = b"/"
MAX_INLINE_VALUE = 64 << 10
"""The largest value that is part of the log and the table, in bytes. A larger one is a file, named by its digest."""
MAX_INLINE_OPERATIONS = 512 << 10
"""The most bytes of operations in one log entry. More are split into parts, which are stored like large values."""
ABSENT = 0
"""The revision of a key that has no row."""
PRESENT = -1
"""In a comparison, any revision but `ABSENT`."""


def pack(value: Any) -> bytes:
    data: bytes = msgpack.packb(value)
    return data


def unpack(data: Any) -> Any:
    return msgpack.unpackb(data, use_list=False, strict_map_key=False)


class Row(NamedTuple):
    """A key with its value. `value` is None for a large one, and where it was not requested.

    Attributes:
        digest: The SHA-256 of the value.
        label: A second name, by which rows can be listed. Rows may share one.
        summary: A few bytes that such a listing returns in place of the value.
        expires: The Unix time from which the row is removed, by the members' clocks.
        keeper: A label. The row does not expire while any row has it.
    """

    key: bytes
    revision: int
    size: int
    digest: bytes
    label: bytes | None = None
    summary: bytes | None = None
    expires: float | None = None
    keeper: bytes | None = None
    value: bytes | None = None


class Operation(IntEnum):
    """The first item of an operation, which is a tuple. Comparisons come before writes."""

    IF_REVISION = 1
    """key, revision"""
    IF_NOT_WRITTEN = 2
    """label, revision: no row with the label has a higher revision"""
    PUT = 3
    """key, value or None, size, digest, label, summary, seconds to live, keeper, whether to replace a row"""
    DELETE = 4
    """key"""


class Transaction(NamedTuple):
    """Operations that take effect together and at most once, if all comparisons among them hold.

    Attributes:
        session: The client's random id.
        sequence: The transaction's number in its session.
        finished: The client no longer waits for any lower number.
        seen: The highest revision that the client knew before it first sent the transaction.
        operations: The packed list of operations, if it is small.
        parts: Otherwise, the digests of its parts.
    """

    session: bytes
    sequence: int
    finished: int
    seen: int
    operations: bytes
    parts: tuple[bytes, ...] = ()


class Status(IntEnum):
    COMMITTED = 0
    FAILED = 1
    """A comparison did not hold."""
    INVALID = 2
    SESSION_EXPIRED = 3
    """It was not run now, and whether it was run earlier is no longer known."""
    ROLLED_BACK = 4
    """It was not run, because the client has seen a higher revision than the store has."""


class Result(NamedTuple):
    status: int
    revision: int
    deleted: int = 0
