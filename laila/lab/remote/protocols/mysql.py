"""The client/server protocol of MySQL and MariaDB. A call is a query, or the execution of a prepared statement.

For a deadlock, the server gets a ROLLBACK in place of the client's statement, because InnoDB rolls back the whole
transaction of a deadlock's victim. After a statement has taken effect, a server can only report its own shutdown.

Source: the chapters "Client/Server Protocol" of both servers' documentation.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Generator
from dataclasses import dataclass

from ..calls import Outcome, Protocol, Write
from . import sql
from .base import (
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
    UnreadableError,
)
from .writes import MYSQL_COMMENT, MYSQL_STRING, PROCEDURE_VERBS

_HEADER = 4
_MAX_PAYLOAD = 0xFFFFFF
_OK = b"\x00"
_EOF = b"\xfe"
_ERROR = b"\xff"
_PROGRESS = b"\xff\xff\xff"
_COMPRESS, _SSL, _DEPRECATE_EOF, _OPTIONAL_METADATA, _ZSTD, _ATTRIBUTES = (
    1 << n for n in (5, 11, 24, 25, 26, 27)
)
_CACHE_METADATA = 1 << 36
"""MariaDB's capability to cache result metadata. Its flag lies in bytes that MySQL reserves."""
_IN_TRANSACTION = 1
_MORE_RESULTS = 8
_HAS_CURSOR = 64
_QUERY = 3
_CHANGE_USER = 17
_PREPARE = 22
_EXECUTE = 23
_CLOSE = 25
_FETCH = 28
_BULK = 250
_WITHOUT_REPLY = (1, 24, _CLOSE)
_WITH_ONE_PACKET = (2, 9, 12, 14, 26, 27, 31)
_LAST_PREPARED = b"\xff" * 4
_SSL_REQUEST = _HEADER + 32
_DEADLOCK = 1213
_TRANSIENT = (1020, 1205, 1290, 1317, 1927)
"""Errors whose SQLSTATE does not say so: a changed record, a lock timeout, a read-only server, and kills."""
_DIALECT = re.compile(rf"(?s)(?P<comment>{MYSQL_COMMENT})|{MYSQL_STRING}|`(?P<name>[^`]*)`|\b0x\w+")

Parser = Generator[None, bytes, None]
"""A generator that is sent the payloads of a reply, and returns after the last one."""


def _packet(sequence: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([sequence]) + payload


def _error(code: int, state: bytes, text: bytes) -> bytes:
    return _packet(1, _ERROR + code.to_bytes(2, "little") + b"#" + state + text)


_CONFLICT = _error(_DEADLOCK, b"40001", b"Deadlock found when trying to get lock; try restarting transaction")
_SHUTDOWN = _error(1053, b"08S01", b"Server shutdown in progress")


def _payload(unread: bytearray) -> bytes | None:
    length = int.from_bytes(unread[:3], "little")
    if length == _MAX_PAYLOAD:
        raise UnreadableError("a message of several packets")
    return bytes(unread[_HEADER : _HEADER + length]) if len(unread) >= _HEADER + length else None


def _integer(data: bytes, at: int) -> tuple[int, int]:
    """Return a length-encoded integer, and its end."""
    if size := {0xFC: 2, 0xFD: 3, 0xFE: 8}.get(data[at]):
        return int.from_bytes(data[at + 1 : at + 1 + size], "little"), at + 1 + size
    return data[at], at + 1


def in_standard_sql(statement: bytes) -> str:
    """Return a statement with the quotes of standard SQL, and without the contents of its strings."""

    def translate(part: re.Match[str]) -> str:
        if part["comment"]:
            return " "
        return f'"{part["name"]}"' if part["name"] else "''"

    return _DIALECT.sub(translate, sql.excerpt(statement))


@dataclass
class _Command:
    """A command that waits for its reply."""

    parser: Parser
    call: OpenCall | None = None


class MySqlReader(Reader):
    protocol = Protocol.MYSQL

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._offered = 0
        self._capabilities = 0
        self._is_logging_in = True
        self._commands: deque[_Command] = deque()
        self._statements: dict[bytes, bytes] = {}
        self._session = sql.SqlSession()
        self._status = 0
        self._await(self._greeting())

    def plain_part(self, data: bytes) -> int:
        is_request = not self._capabilities and data.startswith(b"\x20\0\0\x01")
        return _SSL_REQUEST if is_request and not self.unread[REQUEST] else len(data)

    def _await(self, parser: Parser, call: OpenCall | None = None) -> None:
        next(parser)
        self._commands.append(_Command(parser, call))

    # -- the client

    def _read_request(self, unread: bytearray) -> bool:
        if (payload := _payload(unread)) is None:
            return False
        call = None
        if self._is_logging_in:
            self._note_capabilities(payload)
        elif unread[3]:
            raise UnreadableError("not a command")
        else:
            call = self._command(payload)
        if call is not None and call.fails_at == REQUEST:
            attributes = b"\0\x01" if self._capabilities & _ATTRIBUTES else b""
            self._replace(REQUEST, _HEADER + len(payload), _packet(0, b"\x03" + attributes + b"ROLLBACK"))
        else:
            self._pass(REQUEST, _HEADER + len(payload), call)
        return True

    def _note_capabilities(self, response: bytes) -> None:
        self.expects_tls = False
        if not self._capabilities:
            self._capabilities = self._offered & int.from_bytes(response[:4] + response[28:32], "little")
            self.expects_tls = bool(self._capabilities & _SSL)
            if self._capabilities & (_COMPRESS | _ZSTD | _OPTIONAL_METADATA):
                raise UnreadableError("compression, or results without metadata")

    def _command(self, payload: bytes) -> OpenCall | None:
        kind = payload[0]
        statement = payload[1:]
        if kind == _QUERY:
            if self._capabilities & _ATTRIBUTES and statement[0]:
                raise UnreadableError("a query with attributes")
            return self._begin(statement[2:] if self._capabilities & _ATTRIBUTES else statement)
        if kind in (_EXECUTE, _BULK):
            return self._begin(self._statements[payload[1:5]])
        if kind == _PREPARE:
            self._statements[_LAST_PREPARED] = (
                statement  # MariaDB's clients execute it without waiting for its id
            )
            self._await(self._preparation(statement))
        elif kind == _CLOSE:
            self._statements.pop(payload[1:5], None)
        elif kind == _FETCH:
            self._await(self._rows(OpenCall("")))
        elif kind == _CHANGE_USER:
            self._is_logging_in = True
            self._await(self._login())
        elif kind in _WITH_ONE_PACKET:
            self._await(self._skip(1))
        elif kind not in _WITHOUT_REPLY:
            raise UnreadableError("replication, or another rare command")
        return None

    def _begin(self, statement: bytes) -> OpenCall:
        text = in_standard_sql(statement)
        described = sql.describe(text, folds_case=False)
        call = self._session.call(
            [described if described.name else sql.Statement("QUERY", "QUERY")], statement
        )
        self._announce(call)
        self._await(self._results(call, is_upsert=sql.is_upsert(text)), call)
        return call

    # -- the server

    def _read_reply(self, unread: bytearray) -> bool:
        if (payload := _payload(unread)) is None:
            return False
        length = _HEADER + len(payload)
        # A server says why it closes an idle connection.
        if not self._commands or payload.startswith(_PROGRESS):
            self._pass(REPLY, length)
            return True
        command = self._commands[0]
        is_last = False
        try:
            command.parser.send(payload)
        except StopIteration:
            is_last = True
        if (call := command.call) is None or not call.fails_at:
            self._pass(REPLY, length, call)
        elif not is_last:
            self._replace(REPLY, length)
        elif call.fails_at == REQUEST:
            call.status = "ERROR 40001"
            call.outcome = Outcome.UNAVAILABLE
            self._replace(REPLY, length, _CONFLICT, call)
        else:
            call.status = "FATAL 08S01"
            call.outcome = Outcome.UNAVAILABLE
            self._replace(REPLY, len(unread), _SHUTDOWN, call)
            for side in (REPLY, REQUEST):
                self._observer.forward(side, b"", None)
        if is_last:
            self._end(self._commands.popleft().call)
            if not self._commands and not self._status & _IN_TRANSACTION:
                self._session.end_transaction()
        return True

    def _greeting(self) -> Parser:
        version, _, rest = (yield)[1:].partition(b"\0")
        self._offered = int.from_bytes(rest[13:15] + rest[18:20] + rest[27:31], "little")
        if b"MariaDB" in version:
            self.protocol = Protocol.MARIADB
        yield from self._login()

    def _login(self) -> Parser:
        while (yield)[:1] not in (_OK, _ERROR):
            pass
        self._is_logging_in = False

    @staticmethod
    def _skip(packets: int) -> Parser:
        for _ in range(packets):
            yield

    def _preparation(self, statement: bytes) -> Parser:
        if (first := (yield))[:1] == _OK:
            self._statements[first[1:5]] = statement
            for count in (int.from_bytes(first[at : at + 2], "little") for at in (5, 7)):
                yield from self._skip(count + bool(count and not self._capabilities & _DEPRECATE_EOF))

    def _results(self, call: OpenCall, *, is_upsert: bool) -> Parser:
        while True:
            if (first := (yield))[:1] == _ERROR:
                self._note_error(call, first)
            elif first[:1] == _OK:
                count = self._note_status(first)
                if count and call.verb == "EXECUTE":
                    call.write = Write.STATEMENT
                self._note_count(call, min(count, 1) if is_upsert else count)  # a replaced row counts twice
            elif first[:1] == b"\xfb":
                raise UnreadableError("a local file")
            else:
                yield from self._result_set(call, first)
            call.uncommitted = bool(self._status & _IN_TRANSACTION)
            if call.outcome is not Outcome.OK or not self._status & _MORE_RESULTS:
                return

    def _result_set(self, call: OpenCall, first: bytes) -> Parser:
        columns, end = _integer(first, 0)
        if not self._capabilities & _CACHE_METADATA or first[end]:
            yield from self._skip(columns)
        if not self._capabilities & _DEPRECATE_EOF:
            self._note_status((yield))
            if self._status & _HAS_CURSOR:
                call.outcome = Outcome.OK
                return
        yield from self._rows(call)

    def _rows(self, call: OpenCall) -> Parser:
        count = 0
        while (payload := (yield))[:1] not in (_EOF, _ERROR):
            count += 1
        if payload[:1] == _ERROR:
            self._note_error(call, payload)
        else:
            self._note_status(payload)
            self._note_count(call, count)  # a write has rows with MariaDB's RETURNING

    def _note_status(self, payload: bytes) -> int:
        """Read an OK or an EOF packet, and return the number of affected rows."""
        affected = 0
        at = 3
        if payload[:1] == _OK or self._capabilities & _DEPRECATE_EOF:
            affected, at = _integer(payload, 1)
            at = _integer(payload, at)[1]
        self._status = int.from_bytes(payload[at : at + 2], "little")
        return affected

    def _note_count(self, call: OpenCall, count: int) -> None:
        """Record a call's number of rows, with a status in the form of PostgreSQL's command tag."""
        call.status = call.verb
        call.outcome = Outcome.OK
        if call.verb.lower() in PROCEDURE_VERBS:
            return  # it may count rows that were selected
        if call.write or call.verb == "SELECT":
            call.status = f"{call.verb} {count}"
            call.empty = not count
        if call.write:
            self._session.count(call, count)

    def _note_error(self, call: OpenCall, payload: bytes) -> None:
        code = int.from_bytes(payload[1:3], "little")
        state = payload[4:9].decode("ascii")
        call.status = f"ERROR {state}"
        call.outcome = Outcome.UNAVAILABLE if code in _TRANSIENT else sql.outcome_of(state)
        if code == _DEADLOCK:
            self._status = 0
