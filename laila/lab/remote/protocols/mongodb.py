"""MongoDB's wire protocol. A call is a command, named like the statement of SQL that does the same.

A transaction and a retryable write belong to a session, and may continue on another connection. `OpenCall.operation`
connects their calls. For a write conflict, the server gets an abortTransaction in place of the client's command.

Source: the OP_MSG, retryable writes and transactions specifications of MongoDB's drivers.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping
from typing import Any

import bson

from ..calls import Control, Outcome, Protocol, Write
from .base import (
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
    UnreadableError,
    fingerprint,
    table_template,
    template,
)
from .writes import MONGODB_ROW_COMMANDS, is_mongodb_write

Document = dict[str, Any]
_HEADER = struct.Struct("<iiii")
_REPLY = 1
_QUERY = 2004
_COMPRESSED = 2012
_MESSAGE = 2013
_HAS_CHECKSUM = 1
_MORE_TO_COME = 2
_UNCOMPRESSED = 0
_ZLIB = 2
_CODEC: Any = bson.CodecOptions(
    unicode_decode_error_handler="replace", datetime_conversion=bson.DatetimeConversion.DATETIME_MS
)
_HOUSEKEEPING = frozenset({
    "hello", "ismaster", "ping", "buildinfo", "saslstart", "saslcontinue", "authenticate", "endsessions", "killcursors",
})  # fmt: skip
_ENDINGS = {"committransaction": Control.COMMIT, "aborttransaction": Control.ROLLBACK}
_SCHEMA_CHANGES = (
    "create",
    "createindexes",
    "collmod",
    "drop",
    "dropdatabase",
    "dropindexes",
    "renamecollection",
)
_READS = ("find", "aggregate", "count", "distinct")
_DUPLICATE_KEY = 11000
_TRANSIENT = (6, 7, 24, 50, 89, 91, 112, 189, 251, 262, 9001, 10107, 11600, 11601, 11602, 13435, 13436)
"""The codes of network errors, time limits, write conflicts, shutdowns and changes of the primary."""
_OUTCOMES = {
    1: Outcome.SERVER_ERROR,
    _DUPLICATE_KEY: Outcome.CONFLICT,
    **dict.fromkeys(_TRANSIENT, Outcome.UNAVAILABLE),
}
_CONFLICT = {"code": 112, "codeName": "WriteConflict", "errorLabels": ["TransientTransactionError"]}
_TIME_LIMIT = {"code": 262, "codeName": "ExceededTimeLimit"}
"""The error for an exceeded time limit. Drivers may retry after it, without looking for a new primary."""


def _decode(body: bytes) -> tuple[int, Document]:
    """Return the flags of an OP_MSG and its document, with each sequence of documents as a field."""
    flags = int.from_bytes(body[:4], "little")
    at = 4
    document = {}
    sequences = {}
    while at < len(body) - (4 if flags & _HAS_CHECKSUM else 0):
        size = int.from_bytes(body[at + 1 : at + 5], "little")
        if body[at]:
            name, _, documents = body[at + 5 : at + 1 + size].partition(b"\0")
            sequences[name.decode()] = bson.decode_all(documents, _CODEC)
        else:
            document = bson.decode(body[at + 1 : at + 1 + size], _CODEC)
        at += 1 + size
    return flags, document | sequences


def _encode(id: int, response_to: int, document: Document) -> bytes:
    body = bytes(5) + bson.encode(document)
    return _HEADER.pack(_HEADER.size + len(body), id, response_to, _MESSAGE) + body


def _shape(value: Any) -> Any:
    """Return the fields and operators of a query, without its values."""
    if isinstance(value, Mapping):
        return sorted((template(key), _shape(inner)) for key, inner in value.items())
    if isinstance(value, list):
        return [shape for shape in dict.fromkeys(str(_shape(inner)) for inner in value) if shape != "[]"]
    return []


def _fingerprint(kind: str, command: Document) -> str:
    """Return the fingerprint of a command.

    The fields that an update sets vary with its data, so only its operators count.
    """
    statement = command[f"{kind}s"][0] if kind in ("update", "delete") else command
    query = [_shape(statement[part]) for part in ("q", "query", "filter", "pipeline") if part in statement]
    change = statement.get("u", statement.get("update"))
    operators = [key for key in change if key[:1] == "$"] if isinstance(change, Mapping) else []
    return fingerprint(str([kind, query, operators]))


def _call(command: Document) -> OpenCall | None:
    (name, collection), *_ = command.items()
    if (kind := name.lower()) in _HOUSEKEEPING:
        return None
    if control := _ENDINGS.get(kind):
        failable = (REQUEST, REPLY) if control is Control.COMMIT else ()
        return OpenCall(
            control.name, verb=control.name, control=control, context="a transaction", failable=failable
        )
    verb = kind.upper()
    subject = collection if isinstance(collection, str) else ""
    if kind == "findandmodify":
        verb = "DELETE" if command.get("remove") else "UPDATE"
    has_query = kind in (*_READS, *MONGODB_ROW_COMMANDS)
    words = verb, table_template(subject), _fingerprint(kind, command) if has_query else ""
    call = OpenCall(
        " ".join(filter(None, words)), verb=verb, subject=subject, tables=(subject,) if subject else ()
    )
    call.control = Control.SCHEMA if kind in _SCHEMA_CHANGES else Control.NONE
    if is_mongodb_write(kind, command.get("pipeline", ())):
        call.may_write_elsewhere = kind not in MONGODB_ROW_COMMANDS
        call.write = Write.STATEMENT
        # In a transaction, a write that has got an error has no effect.
        call.failable = (REQUEST,) if "autocommit" in command else (REQUEST, REPLY)
    elif kind in _READS:
        call.failable = (REQUEST,)
    return call


def _note(call: OpenCall, command: Document, reply: Document) -> None:
    verb = call.verb
    call.outcome = Outcome.OK
    count = None
    if (cursor := reply.get("cursor")) and not call.write:
        count = len(cursor.get("firstBatch", cursor.get("nextBatch", ())))
    elif "nModified" in reply:
        count = reply["nModified"] + len(reply.get("upserted", ()))
    elif "n" in (counts := reply.get("lastErrorObject", reply)):
        count = int(counts["n"])
    call.status = verb if count is None else f"{verb} {count}"
    call.empty = count == 0
    if call.write and not call.may_write_elsewhere:
        call.rows = count
    error = reply if not reply.get("ok") else next(iter(reply.get("writeErrors", ())), None)
    if error is not None and not call.rows:  # otherwise a part of a batch was written
        name = (
            "DuplicateKey"
            if error.get("code") == _DUPLICATE_KEY
            else error.get("codeName", error.get("code"))
        )
        call.status = f"ERROR {name}"
        call.empty = False
        call.outcome = _OUTCOMES.get(error.get("code", 0), Outcome.REJECTED)
    # Any error aborts a transaction.
    call.uncommitted = "autocommit" in command and not call.context and error is None


class MongoDbReader(Reader):
    protocol = Protocol.MONGODB

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._awaited: dict[int, tuple[OpenCall, Document]] = {}

    @staticmethod
    def _next(unread: bytearray) -> tuple[int, int, int, bytes] | None:
        """Return a message's length, its id, the id that it answers, and its body if it is an OP_MSG."""
        if len(unread) < _HEADER.size:
            return None
        length, id, response_to, kind = _HEADER.unpack_from(unread)
        if length < _HEADER.size or kind not in (_REPLY, _QUERY, _COMPRESSED, _MESSAGE):
            raise UnreadableError("not a message")
        if len(unread) < length:
            return None
        body = bytes(unread[_HEADER.size : length])
        if kind == _COMPRESSED:
            kind, size, compressor = struct.unpack_from("<iiB", body)
            if compressor not in (_UNCOMPRESSED, _ZLIB):
                raise UnreadableError("Snappy or Zstandard")
            body = zlib.decompressobj().decompress(body[9:], max(1, size)) if compressor else body[9:]
        return length, id, response_to, body if kind == _MESSAGE else b""

    def _read_request(self, unread: bytearray) -> bool:
        if (message := self._next(unread)) is None:
            return False
        length, id, _, body = message
        flags, command = _decode(body)
        if not command or (call := _call(command)) is None:
            self._pass(REQUEST, length)
            return True
        if "txnNumber" in command:
            call.operation = zlib.crc32(bson.encode({key: command[key] for key in ("lsid", "txnNumber")}))
        if flags & _MORE_TO_COME:  # nothing answers it
            call.failable = ()
            call.outcome = Outcome.OK
        call.text = body
        self._announce(call)
        if call.fails_at == REQUEST:
            self._replace(REQUEST, length, _encode(id, 0, self._substitute(command)))
        else:
            self._pass(REQUEST, length, call)
        if flags & _MORE_TO_COME:
            self._end(call)
        else:
            self._awaited[id] = call, command
        return True

    @staticmethod
    def _substitute(command: Document) -> Document:
        if "autocommit" not in command:
            return {"ping": 1, "$db": "admin"}
        return {"abortTransaction": 1, "$db": "admin"} | {
            key: command[key] for key in ("lsid", "txnNumber", "autocommit")
        }

    def _read_reply(self, unread: bytearray) -> bool:
        if (message := self._next(unread)) is None:
            return False
        length, id, response_to, body = message
        if response_to not in self._awaited:
            self._pass(REPLY, length)
            return True
        call, command = self._awaited[response_to]
        reply = _decode(body)[1]
        if call.fails_at == REQUEST:
            reply = self._error(call, command)
        _note(call, command, reply)
        if call.fails_at:
            error = self._error(call, command)
            call.status = f"ERROR {error['codeName']}"
            call.outcome = Outcome.UNAVAILABLE
            self._replace(REPLY, length, _encode(id, response_to, error), call)
        else:
            self._pass(REPLY, length, call)
        self._end(self._awaited.pop(response_to)[0])
        return True

    @staticmethod
    def _error(call: OpenCall, command: Document) -> Document:
        error: Document = _CONFLICT if "autocommit" in command and call.fails_at == REQUEST else _TIME_LIMIT
        if error is _TIME_LIMIT and call.operation and ("autocommit" not in command or call.context):
            error = error | {"errorLabels": ["RetryableWriteError"]}
        return {"ok": 0.0, "errmsg": error["codeName"], **error}
