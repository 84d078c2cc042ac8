"""Redis's protocol, RESP2 and RESP3. A call is a command, or a whole transaction from MULTI to EXEC.

A command that is to fail is replaced by one without effect, so that the replies of a pipeline keep their order. Redis
has no error that comes after a command has taken effect.

The server's own flags say which commands write. If `redis_commands` lacks an inspected command, as it does those of
modules, the reader first sends COMMAND INFO on the client's connection, which is logged in, and keeps the reply.
"""

from __future__ import annotations

import hashlib
import re
from collections import deque
from dataclasses import dataclass

from ..calls import Outcome, Protocol, Write
from .base import (
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
    UnreadableError,
    template,
)
from .redis_commands import KNOWN, READ_ONLY, WRITING

_SETUP = {
    "AUTH",
    "HELLO",
    "CLIENT",
    "SELECT",
    "PING",
    "QUIT",
    "RESET",
    "COMMAND",
    "INFO",
    "READONLY",
    "MULTI",
}
_UNPAIRED = {"SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "MONITOR", "SYNC", "PSYNC", "REPLCONF"}
"""The commands after which replies no longer correspond to commands."""
_WITHOUT_KEY = {"ACL", "CONFIG", "ECHO", "FUNCTION", "MIGRATE", "SCRIPT", "XREAD", "XREADGROUP"}
_KINDS = {
    Write.ADDITIVE: re.compile(r"[HZ]?(IN|DE)CR\w*|APPEND|LINSERT"),
    Write.SUBMISSION: re.compile(r"[LR]PUSHX?|XADD"),
    Write.REMOVAL: re.compile(r"(GET)?DEL|UNLINK"),
    Write.EXPIRING: re.compile(r"[HP]?[GS]ETEX|H?P?EXPIRE(AT)?"),
    Write.NONE: re.compile(r"B?[LRSZ]M?POP\w*|B?LMOVE|X(ACK\w*|DEL\w*|READGROUP|(AUTO)?CLAIM)"),
}
"""The kind of write of each command.

Taking a message from a queue and acknowledging it are not writes: they are a part of its delivery.
"""
_PRECEDENCE = (
    Write.ADDITIVE,
    Write.SUBMISSION,
    Write.IDEMPOTENT,
    Write.REMOVAL,
    Write.SCRIPT,
    Write.EXPIRING,
    Write.NONE,
)
"""A transaction has the first of these kinds that any of its commands has."""
_WRITING_OPTIONS = {
    **{verb: {b"STORE", b"STOREDIST"} for verb in ("SORT", "GEORADIUS", "GEORADIUSBYMEMBER")},
    "BITFIELD": {b"SET", b"INCRBY"},
}
"""The commands that have the flag `write`, but write only with one of these options."""
_OUTCOMES = {
    **dict.fromkeys(
        (b"LOADING", b"READONLY", b"BUSY", b"TRYAGAIN", b"CLUSTERDOWN", b"MASTERDOWN"), Outcome.UNAVAILABLE
    ),
    **dict.fromkeys((b"OOM", b"MISCONF"), Outcome.SERVER_ERROR),
}
_NOT_FAILABLE = {"WATCH", "UNWATCH", "DISCARD", "PUBLISH", *_WITHOUT_KEY} - {"XREAD", "XREADGROUP"}
_READONLY = b"READONLY You can't write against a read only replica.\r\n"
_LOADING = b"-LOADING Redis is loading the dataset in memory\r\n"
_EXECABORT = b"-EXECABORT Transaction discarded because of: " + _READONLY
_PING = b"*1\r\n$4\r\nPING\r\n"
_DISCARD = b"*1\r\n$7\r\nDISCARD\r\n"
_NOTHING = (b"", b"0", b"f")


class _Parser:
    """Reads the values of one direction. It remembers how far it has got, since a long one arrives in many pieces."""

    def __init__(self) -> None:
        self._items: list[bytes] = []
        self._left = 1
        self._length = 0

    def parse(self, unread: bytearray, start: int) -> tuple[list[bytes], int] | None:
        """Return the strings and numbers of the value at an offset, flattened, and its end; None until it is whole."""
        while self._left:
            at = start + self._length
            if (line_end := unread.find(b"\r\n", at)) < 0:
                return None
            kind = unread[at : at + 1]
            line = bytes(unread[at + 1 : line_end])
            end = line_end + 2
            if kind in b"*~>%|":
                self._left += max(0, int(line)) * (2 if kind in b"%|" else 1) + (kind == b"|")
            elif kind in b"$!=" and (size := int(line)) >= 0:
                if len(unread) < end + size + 2:
                    return None
                self._items.append(bytes(unread[end : end + size]))
                end += size + 2
            elif kind in b"+-:,(#":
                self._items.append(line)
            elif kind not in b"$_":
                raise UnreadableError("not a value")
            self._left -= 1
            self._length = end - start
        value = self._items, start + self._length
        self._items = []
        self._left = 1
        self._length = 0
        return value


def command_name(words: list[bytes]) -> str:
    """Name a command by its verb and its key, and a script also by its hash and by the action that it is given."""
    verb = words[0].decode("ascii").upper()
    if verb.startswith(("EVAL", "FCALL")):
        script = words[1].decode("latin-1")
        if not verb.startswith("FCALL"):
            script = (script if "SHA" in verb else hashlib.sha1(words[1], usedforsecurity=False).hexdigest())[
                :6
            ]
        action = [
            word.decode() for word in words[3 + int(words[2]) :][:1] if re.fullmatch(rb"[a-z_]{3,20}", word)
        ]
        return " ".join(filter(None, [verb, script, _key_of(verb, words), *action]))
    return f"{verb} {_key_of(verb, words)}".rstrip()


def _key_of(verb: str, words: list[bytes]) -> str:
    if verb.startswith(("EVAL", "FCALL")):
        return template(words[3].decode("latin-1")) if int(words[2]) else ""
    return "" if verb in _WITHOUT_KEY or len(words) < 2 else template(words[1].decode("latin-1"))


def _kind_of_write(verb: str, words: list[bytes]) -> Write:
    """Return the kind of a command that has the flag `write`."""
    options = [word[:10].upper() for word in words[2:]]
    if verb == "SET" and {b"EX", b"PX", b"EXAT", b"PXAT"}.intersection(options[1:]):
        return Write.EXPIRING
    if verb in _WRITING_OPTIONS and _WRITING_OPTIONS[verb].isdisjoint(options):
        return Write.NONE
    return next((kind for kind, verbs in _KINDS.items() if verbs.fullmatch(verb)), Write.IDEMPOTENT)


def _transaction(commands: list[OpenCall]) -> OpenCall:
    verbs = list(dict.fromkeys(command.verb for command in commands))
    main = min(commands, key=lambda command: _PRECEDENCE.index(command.write), default=OpenCall(""))
    expires = any(command.write is Write.EXPIRING and command.subject == main.subject for command in commands)
    return OpenCall(
        " ".join(["MULTI", *(command.name for command in commands[:1]), *verbs[1:6]]),
        verb="MULTI",
        subject=main.subject,
        failable=() if READ_ONLY.issuperset(verbs) else (REQUEST,),
        write=Write.EXPIRING if expires and main.write is not Write.SUBMISSION else main.write,
    )


def _note(call: OpenCall, reply: bytearray, items: list[bytes]) -> None:
    call.empty = all(item in _NOTHING for item in items)
    if reply[:1] in b"-!":
        error = items[0].partition(b" ")[0]
        call.status = template(error.decode("latin-1"))
        call.outcome = _OUTCOMES.get(error, Outcome.REJECTED)
    elif call.verb == "MULTI" and reply.startswith((b"*-1", b"_")):  # a watched key has changed
        call.status = "aborted"
        call.outcome = Outcome.CONFLICT
    else:
        call.status = "nothing" if call.empty else "ok"
        call.outcome = Outcome.OK


@dataclass(frozen=True, slots=True)
class _Question:
    """The reader's own COMMAND INFO about a call."""

    call: OpenCall


class RedisReader(Reader):
    protocol = Protocol.REDIS

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._requests = _Parser()
        self._replies = _Parser()
        self._awaited: deque[OpenCall | _Question | None] = deque()
        self._queued: list[OpenCall] | None = None
        """The commands of the open transaction."""
        self._learned: dict[str, Write] = {}

    def _read_request(self, unread: bytearray) -> bool:
        """Handle the client's next message.

        The commands of a transaction that arrive together are one message, so that a fault hits all of them.
        """
        start = 0
        end = 0
        call = None
        while not end or self._queued is not None:
            if len(unread) > end and not unread.startswith(b"*", end):
                raise UnreadableError("an inline command")
            if (parsed := self._requests.parse(unread, end)) is None:
                break
            start = end
            words, end = parsed
            call = self._call_of(words)
            self._awaited.append(call)
        if call is not None:
            call.text = bytes(unread[:end])
            self._announce(call)
            if call.is_inspected and call.verb not in KNOWN and call.verb not in self._learned:
                self._ask_about(call)
        if call is not None and call.fails_at:
            substitute = _DISCARD if call.verb == "MULTI" else _PING
            self._replace(REQUEST, end, bytes(unread[:start]) + substitute)
        else:
            self._pass(REQUEST, end, call)
        return bool(end)

    def _call_of(self, words: list[bytes]) -> OpenCall | None:
        verb = words[0].decode("ascii").upper()
        queued = self._queued
        if verb in _UNPAIRED or (verb == "CLIENT" and words[1].upper() == b"REPLY"):
            raise UnreadableError(verb)
        if verb in ("MULTI", "EXEC", "DISCARD"):
            self._queued = [] if verb == "MULTI" else None
        if queued is not None and verb == "EXEC":
            return _transaction(queued)
        if verb in _SETUP:
            return None
        call = OpenCall(command_name(words), verb=verb, subject=_key_of(verb, words))
        call.failable = () if verb in _NOT_FAILABLE else (REQUEST,)
        if verb in WRITING:
            call.write = _kind_of_write(verb, words)
        elif verb in ("EVAL", "EVALSHA", "FCALL") or verb not in KNOWN:
            call.write = self._learned.get(verb, Write.SCRIPT)
        if queued is None:
            return call
        queued.append(call)
        return None

    def _ask_about(self, call: OpenCall) -> None:
        self._awaited.insert(len(self._awaited) - 1, _Question(call))
        question = f"*3\r\n$7\r\nCOMMAND\r\n$4\r\nINFO\r\n${len(call.verb)}\r\n{call.verb}\r\n"
        self._observer.forward(REQUEST, question.encode(), None)

    def _learn(self, call: OpenCall, description: list[bytes]) -> None:
        if b"write" in description:
            call.write = _kind_of_write(call.verb, [])
        elif b"readonly" in description:
            call.write = Write.NONE
        self._learned[call.verb] = call.write

    def _read_reply(self, unread: bytearray) -> bool:
        if (parsed := self._replies.parse(unread, 0)) is None:
            return False
        items, length = parsed
        call = None if unread[:1] == b">" else self._awaited.popleft()
        if call is None:
            self._pass(REPLY, length)
        elif isinstance(call, _Question):
            self._learn(call.call, items)
            self._replace(REPLY, length)
        elif call.fails_at:
            error = (
                _EXECABORT
                if call.verb == "MULTI"
                else _LOADING
                if call.verb in READ_ONLY
                else b"-" + _READONLY
            )
            call.outcome = Outcome.UNAVAILABLE
            self._replace(REPLY, length, error, call)
            self._end(call, error[1:].split()[0].decode())
        else:
            _note(call, unread, items)
            self._pass(REPLY, length, call)
            self._end(call)
        return True
