"""Redis's protocol, RESP2 and RESP3. A call is a command, or a whole transaction from MULTI to EXEC.

A command that is to fail is replaced by one without effect, so that the replies of a pipeline keep their order. Redis
has no error that comes after a command has taken effect.
"""

from __future__ import annotations

import hashlib
import re
from collections import deque

from .base import (
    ADDITIVE,
    EXPIRING,
    IDEMPOTENT,
    REMOVAL,
    REPLY,
    REQUEST,
    SCRIPT,
    SUBMISSION,
    WRITES,
    Call,
    Observer,
    Reader,
    UnreadableError,
    template,
)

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
"""After these, replies no longer correspond to commands."""
_WITHOUT_KEY = {"ACL", "CONFIG", "ECHO", "FUNCTION", "MIGRATE", "SCRIPT", "XREAD", "XREADGROUP"}
_READS = re.compile(
    r"[HM]?GET(ALL|RANGE|BIT)?|[HSZ]?SCAN|[HLX]LEN|[SZ]CARD|[LXZ](REV)?RANGE\w*|H?EXISTS|S\w*MEMBERS?|P?TTL|XREAD"
    r"|Z(SCORE|COUNT|RANK)|H(MGET|KEYS|VALS)|LINDEX|STRLEN|TYPE|KEYS|TIME|\w+_RO"
)
_WRITES = {
    ADDITIVE: re.compile(r"[HZ]?(IN|DE)CR\w*|APPEND"),
    SUBMISSION: re.compile(r"[LR]PUSH|XADD"),
    IDEMPOTENT: re.compile(r"H?M?SET(NX)?|[SZ]ADD|HDEL|[SZL]REM"),
    REMOVAL: re.compile(r"DEL|UNLINK"),
    SCRIPT: re.compile(r"EVAL(SHA)?|FCALL"),
    EXPIRING: re.compile(r"P?SETEX"),
}
"""Taking a message from a queue and acknowledging it are no writes: they are a part of its delivery."""
_NOT_FAILABLE = {"WATCH", "UNWATCH", "DISCARD", "PUBLISH", *_WITHOUT_KEY} - {"XREAD", "XREADGROUP"}
_READONLY = b"READONLY You can't write against a read only replica.\r\n"
_LOADING = b"-LOADING Redis is loading the dataset in memory\r\n"
_EXECABORT = b"-EXECABORT Transaction discarded because of: " + _READONLY
_PING, _DISCARD = b"*1\r\n$4\r\nPING\r\n", b"*1\r\n$7\r\nDISCARD\r\n"
_NOTHING = (b"", b"0", b"f")


class _Parser:
    """Reads the values of one direction. It remembers how far it has got, since a long one arrives in many pieces."""

    def __init__(self) -> None:
        self._items: list[bytes] = []
        self._left, self._length = 1, 0

    def parse(self, unread: bytearray, start: int) -> tuple[list[bytes], int] | None:
        """Return the strings and numbers of the value at an offset, flattened, and its end; None until it is whole."""
        while self._left:
            at = start + self._length
            if (line_end := unread.find(b"\r\n", at)) < 0:
                return None
            kind, line, end = unread[at : at + 1], bytes(unread[at + 1 : line_end]), line_end + 2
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
            self._left, self._length = self._left - 1, end - start
        value = self._items, start + self._length
        self._items, self._left, self._length = [], 1, 0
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
        key = [template(words[3].decode("latin-1"))] if int(words[2]) else []
        return " ".join([verb, script, *key, *action])
    return (
        verb if verb in _WITHOUT_KEY or len(words) < 2 else f"{verb} {template(words[1].decode('latin-1'))}"
    )


def _write_of(words: list[bytes]) -> str:
    verb = words[0].decode("ascii").upper()
    if verb == "SET" and {word[:5].upper() for word in words[3:]} & {b"EX", b"PX", b"EXAT", b"PXAT"}:
        return EXPIRING
    return next((write for write, verbs in _WRITES.items() if verbs.fullmatch(verb)), "")


class Redis(Reader):
    name = "Redis"

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._requests, self._replies = _Parser(), _Parser()
        self._awaited: deque[Call | None] = deque()
        self._queued: list[str] | None = None
        self._queued_writes: set[str] = set()
        """The commands of the open transaction, and their kinds of write."""

    def _read_request(self, unread: bytearray) -> bool:
        """The commands of a transaction that arrive together are one message, so that a fault hits all of them."""
        start = end = 0
        call = None
        while not end or self._queued is not None:
            if len(unread) > end and not unread.startswith(b"*", end):
                raise UnreadableError("an inline command")
            if (parsed := self._requests.parse(unread, end)) is None:
                break
            start, (words, end) = end, parsed
            call = self._call_of(words)
            self._awaited.append(call)
        if call is not None:
            call.text = bytes(unread[:end])
            self._observer.began(call)
        if call is not None and call.fails_at:
            substitute = _DISCARD if call.name.startswith("MULTI") else _PING
            self._replace(REQUEST, end, bytes(unread[:start]) + substitute)
        else:
            self._pass(REQUEST, end, call)
        return bool(end)

    def _call_of(self, words: list[bytes]) -> Call | None:
        verb, queued = words[0].decode("ascii").upper(), self._queued
        if verb in _UNPAIRED or (verb == "CLIENT" and words[1].upper() == b"REPLY"):
            raise UnreadableError(verb)
        if verb in ("MULTI", "EXEC", "DISCARD"):
            self._queued = [] if verb == "MULTI" else None
        if queued is not None and verb == "EXEC":
            verbs = list(dict.fromkeys(name.partition(" ")[0] for name in queued))
            writes = not all(map(_READS.fullmatch, verbs))
            write = next((write for write in WRITES if write in self._queued_writes), "")
            if write != SUBMISSION and write and {"EXPIRE", "PEXPIRE"} & set(verbs):
                write = EXPIRING
            return Call(
                " ".join(["MULTI", *queued[:1], *verbs[1:6]]),
                failable=(REQUEST,) if writes else (),
                write=write,
            )
        if verb == "MULTI":
            self._queued_writes.clear()
        if queued is not None and verb not in _SETUP:
            queued.append(command_name(words))
            self._queued_writes.add(_write_of(words))
        if queued is not None or verb in _SETUP:
            return None
        failable = () if verb in _NOT_FAILABLE else (REQUEST,)
        return Call(command_name(words), failable=failable, write=_write_of(words))

    def _read_reply(self, unread: bytearray) -> bool:
        if (parsed := self._replies.parse(unread, 0)) is None:
            return False
        items, length = parsed
        call = None if unread[:1] == b">" else self._awaited.popleft()
        if call is None:
            self._pass(REPLY, length)
        elif call.fails_at:
            verb = call.name.partition(" ")[0]
            error = (
                _EXECABORT if verb == "MULTI" else _LOADING if _READS.fullmatch(verb) else b"-" + _READONLY
            )
            self._replace(REPLY, length, error, call)
            self._end(call, error[1:].split()[0].decode())
        else:
            call.empty = all(item in _NOTHING for item in items)
            error = items[0].partition(b" ")[0] if unread[:1] in b"-!" else b""
            call.refused = bool(error)
            self._pass(REPLY, length, call)
            self._end(call, template(error.decode("latin-1")) or ("nothing" if call.empty else "ok"))
        return True


READER = Redis
