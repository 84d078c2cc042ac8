"""Turns an agent's reports into calls, with the same names that a relay gives them."""

from __future__ import annotations

import dataclasses
import functools
import re
import zlib
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from laila.finder.effects.rows import Operation
from laila.finder.races.in_process.messages import Exchange, Response, Statement
from laila.finder.races.pairs import Footprint
from laila.lab.remote.calls import Call, Control, Outcome, Protocol, Write
from laila.lab.remote.protocols import mysql, sql, web
from laila.lab.remote.protocols.base import OpenCall, fingerprint, template
from laila.lab.remote.recording import fields_of, lengths_of

TEST = "test"
APPLICATION = "app"
DATABASE = "db"
MAIL = "mail"
_SHARED_FIELDS = {field.name for field in dataclasses.fields(OpenCall)} & set(Call.__slots__)
_PLACEHOLDER = re.compile(r"%(?:\(\w+\))?s")
_TEMPORARY_FUNCTION = re.compile(
    r"(?s)^CREATE OR REPLACE FUNCTION pg_temp\..*? BEGIN (INSERT .*?) RETURNING .*"
)
"""Matches the function in which Sequelize's `findOrCreate` wraps its INSERT."""
_NUMBERED_WORD = re.compile(r"[a-z_.-]{1,24}\d{1,2}[a-z_.-]{0,24}")
_CONFLICT_CLAUSE = re.compile(r"(?i)^\s*(insert|update)\s+or\s+\w+")


@dataclass(frozen=True, eq=False)
class TestRequest:
    """A request as its test has sent it, and its statements."""

    exchange: Exchange
    call: Call
    statements: Sequence[Call]
    test: str = ""

    @classmethod
    def of(cls, exchange: Exchange, test: str = "") -> TestRequest:
        return cls(
            exchange, request_call(exchange, exchange.response), statement_calls(exchange.response), test
        )

    @functools.cached_property
    def writes(self) -> list[Call]:
        return effective_writes(self.statements)

    @functools.cached_property
    def footprint(self) -> Footprint:
        saved = {call.subject for call in self.writes if call.verb == Operation.UPDATE}
        changed = {call.subject for call in self.writes if call.verb != Operation.INSERT}
        return Footprint(self.call.name, self.test, self.call, self.statements, self.writes, saved, changed)


def effective_writes(calls: Sequence[Call]) -> list[Call]:
    return [call for call in calls if call.write is Write.STATEMENT and call.succeeded and call.rows != 0]


def route_name(route: str) -> str:
    """Replace the ids in a route with `*`. The agent has replaced its parameters, so `step2` is not an id."""
    return "/".join(part if _NUMBERED_WORD.fullmatch(part) else template(part) for part in route.split("/"))


def request_call(exchange: Exchange, response: Response, epoch: float = 0.0) -> Call:
    headers = {_bytes(name): _bytes(value) for name, value in exchange.headers.items()}
    call = web.call_of(_bytes(exchange.method), _bytes(exchange.route), headers, _bytes(exchange.body))
    call.name = call.name.replace(template(exchange.route), route_name(exchange.route), 1)
    call.body = bytearray(_bytes(response.body))
    web.note_status(call, response.status)
    web.note_body(call)
    return _finished(
        call,
        source=TEST,
        target=APPLICATION,
        start=epoch + response.start,
        end=epoch + response.end,
        digest=zlib.crc32(_bytes(call.name + exchange.body)),
        fields=fields_of(bytes(call.body)),
        lengths=lengths_of(bytes(call.body)),
        exception=response.exception,
        stack=response.stack,
    )


def statement_calls(response: Response, epoch: float = 0.0) -> list[Call]:
    sessions: dict[int, sql.SqlSession] = defaultdict(sql.SqlSession)
    return [_statement_call(each, sessions[each.connection], epoch) for each in response.statements]


def _statement_call(statement: Statement, session: sql.SqlSession, epoch: float) -> Call:
    protocol = next((known for known in Protocol if known == statement.protocol), Protocol.UNKNOWN)
    if protocol is Protocol.SMTP:
        call = OpenCall("MAIL", verb="MAIL", write=Write.ADDITIVE)
    elif statement.collection:
        call = session.call([_describe_command(statement)], b"")
    else:
        call = session.call([_describe(statement.text, protocol, statement.writes)], b"")
    if not statement.uncommitted:
        session.end_transaction()
    call.protocol = protocol
    call.uncommitted = statement.uncommitted
    if statement.sqlstate:
        call.status = f"ERROR {statement.sqlstate}"
        call.outcome = sql.outcome_of(statement.sqlstate)
    else:
        rows = statement.rows if call.control is Control.NONE else None
        call.status = call.verb if rows is None else f"{call.verb} {rows}"
        call.outcome = Outcome.OK
        call.rows = rows if call.write else None
        call.empty = rows == 0
    return _finished(
        call,
        source=APPLICATION,
        target=MAIL if protocol is Protocol.SMTP else DATABASE,
        connection=statement.connection,
        start=epoch + statement.start,
        end=epoch + statement.end,
        digest=statement.digest,
        stack=statement.stack,
        load_stack=statement.load_stack,
        callers=statement.callers,
    )


@functools.lru_cache(4096)
def _describe(text: str, protocol: Protocol, writes: bool) -> sql.Statement:
    text = _PLACEHOLDER.sub("?", _TEMPORARY_FUNCTION.sub(r"\1", text))
    if protocol is Protocol.MYSQL:
        text = mysql.in_standard_sql(text.encode(errors="replace"))
    elif protocol is Protocol.SQLITE:
        text = _CONFLICT_CLAUSE.sub(r"\1", text).replace("`", '"')
    described = sql.describe(text, folds_case=protocol is Protocol.POSTGRES)
    return dataclasses.replace(
        described if described.name else sql.Statement("QUERY", "QUERY"), writes=writes
    )


def _describe_command(statement: Statement) -> sql.Statement:
    verb = statement.text
    collection = statement.collection
    name = f"{verb} {collection} {fingerprint(statement.shape)}"
    return sql.Statement(name, verb, collection, (collection,), writes=statement.writes)


def _finished(call: OpenCall, **fields: Any) -> Call:
    return Call(**{name: getattr(call, name) for name in _SHARED_FIELDS}, **fields)


def _bytes(text: str) -> bytes:
    return text.encode("latin-1", "replace")
