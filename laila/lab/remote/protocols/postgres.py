"""PostgreSQL's protocol, version 3. A call is a query, or the statements that a client executes before a Sync.

For a serialization failure, the server gets a statement that raises one in place of the client's. So a transaction that
is reported as aborted is aborted. After a statement has taken effect, a server can only report its own shutdown.
"""

from __future__ import annotations

import re
import struct
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from . import sql
from .base import ADDITIVE, IDEMPOTENT, REPLY, REQUEST, Call, Observer, Reader, UnreadableError, template

_COUNTED = re.compile(r"(?:INSERT \d+|UPDATE|DELETE|MERGE) (\d+)")
"""The command tags that count written rows."""
_RAISE = b"DO $$BEGIN RAISE serialization_failure; END$$"


def _message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">I", len(body) + 4) + body


def _error(severity: bytes, code: bytes, text: bytes) -> bytes:
    return _message(b"E", b"S%b\0V%b\0C%b\0M%b\0\0" % (severity, severity, code, text))


_CONFLICT = _error(b"ERROR", b"40001", b"could not serialize access due to concurrent update")
_SHUTDOWN = _error(b"FATAL", b"57P01", b"terminating connection due to administrator command")


def _messages(unread: bytearray) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield the kind, the body and the end of each complete message."""
    at = 0
    while len(unread) >= at + 5:
        kind, length = bytes(unread[at : at + 1]), int.from_bytes(unread[at + 1 : at + 5], "big")
        if length < 4 or not kind.isalnum():
            raise UnreadableError("not a message")
        if len(unread) < (end := at + 1 + length):
            return
        yield kind, bytes(unread[at + 5 : end]), end
        at = end


def _has_value(row: bytes) -> bool:
    return len(row) > 2 + 4 * int.from_bytes(row[:2], "big")


@dataclass
class _Cycle:
    """The messages that one ReadyForQuery answers."""

    call: Call | None = None
    closed_by: bytes = b""
    rows: int = 0
    has_data: bool = False
    is_copying: bool = False


class Postgres(Reader):
    name = "PostgreSQL"

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._has_started = False
        self._cycles = deque([_Cycle(closed_by=b"startup")])
        self._statements: dict[bytes, tuple[str, bytes]] = {}
        self._portals: dict[bytes, tuple[str, bytes]] = {}
        """The name and the text of each statement."""
        self._session = sql.Session()

    def _read_request(self, unread: bytearray) -> bool:
        if not self._has_started:
            length = int.from_bytes(unread[:4], "big")
            self._has_started = len(unread) >= max(4, length)
            if self._has_started:
                self._pass(REQUEST, length)
            return self._has_started
        executed, last, length = [], b"", 0
        for last, body, length in _messages(unread):  # noqa: B007  the last values are used
            executed += self._executes(last, body)
            if last in b"SHQF":
                break
        if not length:
            return False
        if last in b"pdcfX" and not executed:  # logins, COPY data and the end belong to no cycle
            self._pass(REQUEST, length)
            return True
        if not self._cycles or self._cycles[-1].closed_by:
            self._cycles.append(_Cycle())
        cycle = self._cycles[-1]
        cycle.closed_by = last if last in b"SQF" else b""
        if executed and cycle.call is None:
            cycle.call = self._begin(executed, bytes(unread[:length]), is_whole=bool(cycle.closed_by))
        if cycle.call is not None and cycle.call.fails_at == REQUEST:
            # A COMMIT that fails ends its transaction.
            ends = any(name in sql.COMMITS for name, _ in executed)
            self._replace(REQUEST, length, _message(b"Q", b"ROLLBACK; " * ends + _RAISE + b"\0"))
        else:
            self._pass(REQUEST, length, cycle.call)
        return True

    def _executes(self, kind: bytes, body: bytes) -> list[tuple[str, bytes]]:
        """Note a message, and return the statement that it runs, if any."""
        first, _, rest = body.partition(b"\0")
        second = rest.partition(b"\0")[0]
        if kind == b"P":
            self._statements[first] = sql.statement_name(sql.excerpt(second)), second
        elif kind == b"B":  # SQL's PREPARE creates statements too
            self._portals[first] = self._statements.get(second, (f"EXECUTE {template(second.decode())}", b""))
        elif kind == b"C":
            (self._statements if first[:1] == b"S" else self._portals).pop(first[1:], None)
        elif kind == b"E" and first in self._portals:
            return [self._portals.pop(first)] if self._portals[first][0] else []
        elif kind == b"Q" and (name := sql.statement_name(sql.excerpt(first))):
            return [(name, first)]
        return []

    def _begin(self, executed: list[tuple[str, bytes]], data: bytes, *, is_whole: bool) -> Call:
        texts = list(dict.fromkeys(text for _, text in executed))
        searched = b" ".join([*(text for text in texts if text not in data), data])
        call = self._session.call([name for name, _ in executed], list(map(sql.excerpt, texts)), searched)
        if not is_whole:
            call.failable = ()
        self._observer.began(call)
        return call

    def _read_reply(self, unread: bytearray) -> bool:
        cycle = self._cycles[0] if self._cycles else _Cycle()  # notices and notifications come at any time
        call, last, body, length = cycle.call, b"", b"", 0
        for last, body, length in _messages(unread):  # noqa: B007  the last values are used
            if last == b"W" or (last == b"G" and cycle.closed_by != b"Q"):
                raise UnreadableError("replication, or a COPY that ignores Sync")
            if call is not None:
                self._note(cycle, call, last, body)
            if last == b"Z":
                break
        if not length:
            return False
        if call is None or not call.fails_at:
            self._pass(REPLY, length, call if call and (call.status or cycle.rows or last == b"Z") else None)
        elif last != b"Z":
            self._replace(REPLY, length)
        elif call.fails_at == REQUEST:
            call.status = "ERROR 40001"
            self._replace(REPLY, length, _CONFLICT + _message(last, body), call)
        else:
            call.status = "FATAL 57P01"
            self._replace(REPLY, len(unread), _SHUTDOWN, call)
            for side in (REPLY, REQUEST):
                self._observer.forward(side, b"", None)
        if last == b"Z":
            self._end(self._cycles.popleft().call)
            if body == b"I" and not self._cycles:
                self._session.end_transaction()
        return True

    @staticmethod
    def _note(cycle: _Cycle, call: Call, kind: bytes, body: bytes) -> None:
        if kind == b"D":
            cycle.rows += 1
            cycle.has_data |= _has_value(body)  # a function that finds nothing returns one row of nulls
        elif kind == b"C":
            call.status = body[:-1].decode("ascii", "replace")
            call.empty = not cycle.has_data if cycle.rows else call.status.endswith(" 0")
            counted = _COUNTED.fullmatch(call.status)
            if counted or cycle.is_copying:  # the tag also shows the write of an EXECUTE
                call.write = call.write or (ADDITIVE if cycle.is_copying else IDEMPOTENT)
                call.rows = (call.rows or 0) + int(call.status.rpartition(" ")[2])
            cycle.is_copying = False
        elif kind == b"G":
            cycle.is_copying = True
        elif kind == b"E" and (code := re.search(rb"\0C(\w{5})\0", body)):
            call.status, call.refused = f"ERROR {code[1].decode()}", True
        elif kind == b"Z":
            call.uncommitted = body != b"I"


READER = Postgres
