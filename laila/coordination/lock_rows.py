"""Removes the rows of named locks that have become idle, so that a lock for each order leaves nothing behind.

A row has the lock's last token, and the next one must be higher. Tokens have the time as a floor, but a clock can be
set back. So one further row in each space keeps the highest token of all that were removed, and a new row begins there:

    locks/report    token 7, idle for a minute
    locks/.         is raised to 7, and only then is the other row removed
    locks/report    is created again with a token above 7
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec

from laila.codec import Buffer
from laila.coordination.lock_queue import TOKENS_PER_SECOND, LockQueue
from laila.system.records import later_release

IDLE_AFTER = 60.0
"""Seconds after its last grant at which a free lock's row may go. Two readings of the clock differ by far less."""
_FLOOR = "."
"""No lock has this name."""
_BATCH = 256

encode_queue = msgspec.msgpack.Encoder().encode
_decode_queue = msgspec.msgpack.Decoder(LockQueue).decode
_decode_fields = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_FIELDS = frozenset(field.name for field in dataclasses.fields(LockQueue))


class Rows(Protocol):
    """What is needed of a `Table`."""

    def names(self, space: str) -> list[str]: ...

    def get(self, keys: Sequence[str]) -> Sequence[Any]: ...

    def put(self, key: str, version: str | None, value: bytes, summary: bytes) -> str | None: ...

    def delete(self, key: str, version: str) -> bool: ...


def decode_queue(data: Buffer) -> LockQueue:
    """Parse a lock's row. Raises DecodeError or UnicodeError if it is damaged.

    A later format has a further field, and raises UpgradeRequired. Rewriting it would take the lock from its holder.
    """
    if unknown := _decode_fields(data).keys() - _FIELDS:
        raise later_release(f"a lock with the field {min(unknown)!r:.50}")
    return _decode_queue(data)


def space_of(key: str) -> str:
    return key.partition("/")[0]


def token_floor(table: Rows, space: str) -> int:
    """Return a token that is at least the last one of each removed row. Raises the errors of the table."""
    (row,) = table.get([f"{space}/{_FLOOR}"])
    return _token_in(row)


def sweep(table: Rows, space: str, now: float, expire: Callable[[str], object]) -> bool:
    """Remove the rows that are idle at a Unix time, and return whether others will be idle soon.

    `expire` is called with the key of each lock whose requests have long expired. Raises the errors of the table.
    """
    keys = [f"{space}/{name}" for name in table.names(space) if name != _FLOOR]
    long_ago = now - IDLE_AFTER
    is_due_again = False
    for start in range(0, len(keys), _BATCH):
        batch = keys[start : start + _BATCH]
        idle = {}
        for key, row in zip(batch, table.get(batch), strict=True):
            if (queue := queue_in(row)) is None or any(one.expires > long_ago for one in queue.requests):
                continue
            if queue.requests:
                expire(key)
                is_due_again = True
            elif max([queue.token / TOKENS_PER_SECOND, *queue.tombstones.values()]) > long_ago:
                is_due_again = True
            else:
                idle[key] = row
        if idle and not _raise_floor(table, space, max(map(_token_in, idle.values()))):
            return True  # another process is sweeping
        for key, row in idle.items():
            table.delete(key, row.version)
    return is_due_again


def _raise_floor(table: Rows, space: str, token: int) -> bool:
    key = f"{space}/{_FLOOR}"
    (row,) = table.get([key])
    if _token_in(row) >= token:
        return True
    return table.put(key, row and row.version, encode_queue(LockQueue(token=token)), b"") is not None


def queue_in(row: Any) -> LockQueue | None:
    with contextlib.suppress(msgspec.DecodeError, UnicodeError):
        return None if row is None else decode_queue(row.value)
    return None


def _token_in(row: Any) -> int:
    queue = queue_in(row)
    return 0 if queue is None else queue.token
