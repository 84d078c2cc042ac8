"""Readers that split the bytes of a connection into calls, each for one protocol and without I/O.

A reader is imported when its protocol is first seen, because every fault agent loads this package.
"""

from __future__ import annotations

import pkgutil
import re

from .base import Observer, Reader
from .raw import RawReader

LIBRARIES = ("h11", "hpack", "pamqp", "bson")
"""The packages that readers import. They work as pure Python, and are sent to fault agents along with this one."""
_POSTGRES_OPENING = re.compile(rb"\0\0..\0\x03..[A-Za-z_\x80-\xff]", re.DOTALL)
_OPENINGS = {
    "http2:Http2Reader": re.compile(rb"PRI \* HTTP/2\.0\r\n"),
    "http1:Http1Reader": re.compile(rb"[A-Z]{3,12} [!-~]+ HTTP/1\.[01]\r\n"),
    "postgres:PostgresReader": _POSTGRES_OPENING,
    "redis:RedisReader": re.compile(rb"\*\d+\r\n\$\d+\r\n"),
    "amqp:AmqpReader": re.compile(rb"AMQP\0\0\x09\x01"),
    "mongodb:MongoDbReader": re.compile(rb"...\0....\0\0\0\0[\xd4\xdd]\x07\0\0", re.DOTALL),
    "smtp:SmtpReader": re.compile(rb"(?i)(?:EHLO|HELO) [^\n]*\n$"),
}
_MYSQL_GREETING = re.compile(rb".\0\0\0\x0a\d+\.\d+\.[ -~]+\0", re.DOTALL)
_PREAMBLE = re.compile(rb"\0\0\0.\x04\xd2\x16[\x2e-\x30]", re.DOTALL)
"""PostgreSQL's requests for a cancellation, TLS and GSSAPI. The real opening follows the last two."""


def is_preamble(data: bytes) -> bool:
    """Whether the first bytes of a client neither carry work nor show which protocol follows."""
    return bool(_PREAMBLE.match(data))


def is_undecided(data: bytes) -> bool:
    """Whether the first bytes of a client may be an incomplete opening of PostgreSQL."""
    examples = (_POSTGRES_OPENING, b"\0\0\0\x10\0\x03\0\0u"), (_PREAMBLE, b"\0\0\0\x08\x04\xd2\x16\x2f")
    return any(
        len(data) < len(whole) and opening.match(data + whole[len(data) :]) for opening, whole in examples
    )


def reader_for(data: bytes, observer: Observer) -> Reader:
    """Return the reader for a connection whose client has begun with these bytes."""
    for name, opening in _OPENINGS.items():
        if opening.match(data):
            return _load(name)(observer)
    return RawReader(observer)


def reader_for_greeting(data: bytes, observer: Observer) -> Reader | None:
    """Return the reader for a connection whose server has spoken first, if these bytes show its protocol."""
    return _load("mysql:MySqlReader")(observer) if _MYSQL_GREETING.match(data) else None


def _load(name: str) -> type[Reader]:
    reader: type[Reader] = pkgutil.resolve_name(f"{__name__}.{name}")
    return reader
