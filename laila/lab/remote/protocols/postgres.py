"""PostgreSQL's protocol, version 3. A call is a query, or the statements executed before a Sync or a Flush.

For a serialization failure, the server gets a statement that raises one in place of the client's. So a transaction that
is reported as aborted is aborted. After a statement has taken effect, a server can only report its own shutdown.
"""

from __future__ import annotations

import re
import struct
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from ..calls import Control, Outcome, Protocol
from . import sql
from .base import (
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
    UnreadableError,
    template,
)

_COUNTED = re.compile(r"(?:INSERT \d+|UPDATE|DELETE|MERGE) (\d+)")
"""The command tags that count written rows."""
_RESULT_ENDS = b"CIs"
"""CommandComplete, EmptyQueryResponse and PortalSuspended, one of which answers each successful Execute."""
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
        kind = bytes(unread[at : at + 1])
        length = int.from_bytes(unread[at + 1 : at + 5], "big")
        if length < 4 or not kind.isalnum():
            raise UnreadableError("not a message")
        if len(unread) < (end := at + 1 + length):
            return
        yield kind, bytes(unread[at + 5 : end]), end
        at = end


def _has_value(row: bytes) -> bool:
    return len(row) > 2 + 4 * int.from_bytes(row[:2], "big")


@dataclass
class _Batch:
    """The messages of one call."""

    call: OpenCall
    unanswered: int = 0
    is_flushed: bool = False
    rows: int = 0
    has_data: bool = False
    is_copying: bool = False


@dataclass
class _Cycle:
    """The messages that one ReadyForQuery answers. Its last call lasts until then, since its commit may fail."""

    batches: deque[_Batch] = field(default_factory=deque)
    closed_by: bytes = b""

    @property
    def has_finished_batch(self) -> bool:
        return len(self.batches) > 1 and self.batches[0].unanswered <= 0


class PostgresReader(Reader):
    protocol = Protocol.POSTGRES

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._has_started = False
        self._cycles = deque([_Cycle(closed_by=b"startup")])
        self._statements: dict[bytes, tuple[sql.Statement, bytes]] = {}
        self._portals: dict[bytes, tuple[sql.Statement, bytes]] = {}
        """The description and the text of each statement."""
        self._last_bind = b""
        """The latest Bind message.

        Its parameters belong to the next call, even if a Flush comes between the two, as from pg8000.
        """
        self._session = sql.SqlSession()

    def _read_request(self, unread: bytearray) -> bool:
        if not self._has_started:
            length = int.from_bytes(unread[:4], "big")
            self._has_started = len(unread) >= max(4, length)
            if self._has_started:
                self._pass(REQUEST, length)
            return self._has_started
        executed = []
        results = 0
        last = b""
        length = 0
        for last, body, length in _messages(unread):  # noqa: B007  the last values are used
            executed += self._executes(last, body)
            results += last in b"EQ"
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
        if executed and (not cycle.batches or cycle.batches[-1].is_flushed):
            self._begin(cycle, executed, bytes(unread[:length]))
        if executed:
            self._last_bind = b""
        call = None
        if cycle.batches:
            batch = cycle.batches[-1]
            batch.unanswered += results
            batch.is_flushed |= last == b"H"
            call = batch.call
        if call is not None and call.fails_at == REQUEST:
            # A COMMIT that fails ends its transaction.
            ends = any(statement.control is Control.COMMIT for statement, _ in executed)
            self._replace(REQUEST, length, _message(b"Q", (b"ROLLBACK; " if ends else b"") + _RAISE + b"\0"))
        else:
            self._pass(REQUEST, length, call)
        return True

    def _executes(self, kind: bytes, body: bytes) -> list[tuple[sql.Statement, bytes]]:
        """Note a message, and return the statement that it runs, if any."""
        first, _, rest = body.partition(b"\0")
        second = rest.partition(b"\0")[0]
        if kind == b"P":
            self._statements[first] = sql.describe(sql.excerpt(second)), second
        elif kind == b"B":  # SQL's PREPARE creates statements too
            self._last_bind = body
            self._portals[first] = self._statements.get(second) or (
                sql.Statement(f"EXECUTE {template(second.decode())}", "EXECUTE"),
                b"",
            )
        elif kind == b"C":
            (self._statements if first[:1] == b"S" else self._portals).pop(first[1:], None)
        elif kind == b"E" and first in self._portals:
            return [self._portals.pop(first)] if self._portals[first][0].name else []
        elif kind == b"Q" and (statement := sql.describe(sql.excerpt(first))).name:
            return [(statement, first)]
        return []

    def _begin(self, cycle: _Cycle, executed: list[tuple[sql.Statement, bytes]], data: bytes) -> None:
        texts = [*dict.fromkeys(text for _, text in executed), self._last_bind]
        searched = b" ".join([*(text for text in texts if text not in data), data])
        call = self._session.call([statement for statement, _ in executed], searched)
        if cycle.batches or not cycle.closed_by:  # only a whole cycle can be replaced
            call.failable = ()
        cycle.batches.append(_Batch(call))
        self._end_finished_batch(cycle)
        self._announce(call)

    def _end_finished_batch(self, cycle: _Cycle) -> None:
        if cycle.has_finished_batch:
            call = cycle.batches.popleft().call
            call.uncommitted = call.control not in (Control.COMMIT, Control.ROLLBACK)
            self._end(call)

    def _read_reply(self, unread: bytearray) -> bool:
        cycle = self._cycles[0] if self._cycles else _Cycle()  # notices and notifications come at any time
        batch = next(iter(cycle.batches), None)
        last = b""
        body = b""
        length = 0
        for last, body, length in _messages(unread):  # noqa: B007  the last values are used
            if last == b"W" or (last == b"G" and cycle.closed_by != b"Q" and len(self._cycles) > 1):
                raise UnreadableError("replication, or a COPY in a pipeline")
            if last == b"G" and cycle.closed_by == b"S":
                cycle.closed_by = (
                    b""  # the server ignores that Sync, and the client sends another after its data
                )
            if batch is not None:
                self._note(batch, last, body)
            if last == b"Z" or cycle.has_finished_batch:
                break
        if not length:
            return False
        if batch is None or not batch.call.fails_at:
            self._pass(
                REPLY,
                length,
                batch.call if batch and (batch.call.status or batch.rows or last == b"Z") else None,
            )
        elif last == b"Z":
            self._fail(batch.call, length, _message(last, body))
        else:
            self._replace(REPLY, length)
        if last == b"Z":
            self._end_cycle(is_idle=body == b"I")
        else:
            self._end_finished_batch(cycle)
        return True

    def _fail(self, call: OpenCall, length: int, ready: bytes) -> None:
        call.outcome = Outcome.UNAVAILABLE
        if call.fails_at == REQUEST:
            call.status = "ERROR 40001"
            self._replace(REPLY, length, _CONFLICT + ready, call)
        else:
            call.status = "FATAL 57P01"
            self._replace(REPLY, len(self.unread[REPLY]), _SHUTDOWN, call)
            for side in (REPLY, REQUEST):
                self._observer.forward(side, b"", None)

    def _end_cycle(self, *, is_idle: bool) -> None:
        for batch in self._cycles.popleft().batches:
            call = batch.call
            if call.outcome is Outcome.NO_REPLY:  # after an error, the server skips everything until the Sync
                call.status = "skipped"
                call.outcome = Outcome.REJECTED
            call.uncommitted = not is_idle
            self._end(call)
        if is_idle and not self._cycles:
            self._session.end_transaction()

    def _note(self, batch: _Batch, kind: bytes, body: bytes) -> None:
        call = batch.call
        if kind in _RESULT_ENDS:
            batch.unanswered -= 1
            call.outcome = Outcome.OK
        if kind == b"D":
            batch.rows += 1
            batch.has_data |= _has_value(body)  # a function that finds nothing returns one row of nulls
        elif kind == b"C":
            self._note_tag(batch, body[:-1].decode("ascii", "replace"))
        elif kind == b"G":
            batch.is_copying = True
        elif kind == b"E":
            fields = {part[:1]: part[1:] for part in body.split(b"\0")}
            code = fields.get(b"C", b"XX000")[:5].decode("ascii", "replace")
            call.status = f"ERROR {code}"
            call.outcome = sql.outcome_of(code)

    def _note_tag(self, batch: _Batch, tag: str) -> None:
        call = batch.call
        call.status = tag
        call.empty = not batch.has_data if batch.rows else tag.endswith(" 0")
        if _COUNTED.fullmatch(tag) or batch.is_copying:
            self._session.count(call, int(tag.rpartition(" ")[2]))
        if tag == "ROLLBACK" and call.control is Control.COMMIT:
            call.control = Control.ROLLBACK
        batch.is_copying = False
