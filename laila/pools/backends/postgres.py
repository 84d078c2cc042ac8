"""Entries in PostgreSQL, through psycopg. Batches are atomic, and committed before a put returns.

Strategy: an entry is one row with the bytes of its file (record_format.py). Bytes after the first CHUNK bytes are in
rows of `laila_chunks`, since a value in PostgreSQL is limited to 1 GB. A row is found by the hash of its key, because
an index takes short keys only. `swap` is one conditional INSERT, or an UPDATE that compares digests.

Rules
- Every change of an entry changes its row first: the row's lock keeps its chunks consistent. Batches change their rows
  in the order of their hashes, so that two batches cannot deadlock.
- An operation is repeated once, on a new connection, when the old one has ended; but never after its COMMIT was sent.
- NOTIFY makes the commits of the whole server take turns, so a write notifies only while somebody listens. One listener
  says so by holding the pool's advisory lock, which each writer tries to share, without ever waiting for it.
"""

from __future__ import annotations

import errno
import hashlib
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from typing import Any, ClassVar, NamedTuple, TypeVar

from laila.codec import Encoded
from laila.errors import Corrupt
from laila.pools.backend import (
    Backend,
    BatchRemoving,
    Peek,
    Searchable,
    Shared,
    Usage,
    decode_keys,
    encode_keys,
    encode_records,
    require_open,
)
from laila.pools.backends.name_index import indexed_name, name_range
from laila.pools.backends.record_format import pack, peek_many, unpack
from laila.pools.backends.server import ServerNamespace, ServerOptions, system_reason
from laila.pools.base import Pool, PoolCapabilities
from laila.pools.server_clock import ServerClock
from laila.pools.subscriptions import FEED_TURN, Feed, Notifications
from laila.system import buffers, forks
from laila.system.servers.postgres_session import (
    SYNCHRONOUS_COMMIT,
    Failed,
    PostgresSession,
    PostgresSessions,
)
from laila.system.servers.server_address import (
    UnsuitableServerError,
    client_library,
)

CHUNK = 2 << 20  # libpq copies a row several times, and each connection keeps buffers of that size
"""Bytes of an entry in one row."""

_SCHEMA = """
SELECT pg_advisory_xact_lock(7810199112030212205);
CREATE TABLE IF NOT EXISTS laila_records (
    pool text NOT NULL,
    id bytea NOT NULL,       -- SHA-256 of the key
    key bytea NOT NULL,      -- UTF-8
    digest bytea NOT NULL,   -- SHA-256 of the content
    size bigint NOT NULL,    -- bytes of the content
    content bytea NOT NULL,  -- its first chunk
    name bytea NOT NULL,     -- the beginning of its name in listings, or empty
    PRIMARY KEY (pool, id)
);
CREATE INDEX IF NOT EXISTS laila_names ON laila_records (pool, name) WHERE name <> '';
CREATE TABLE IF NOT EXISTS laila_chunks (
    pool text NOT NULL,
    id bytea NOT NULL,
    number bigint NOT NULL,
    data bytea NOT NULL,
    PRIMARY KEY (pool, id, number),
    FOREIGN KEY (pool, id) REFERENCES laila_records ON DELETE CASCADE
);
ALTER TABLE laila_records ALTER content SET STORAGE EXTERNAL;
ALTER TABLE laila_chunks ALTER data SET STORAGE EXTERNAL;
"""
_INSERT = "INSERT INTO laila_records VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT (pool, id) DO "
_INSERT_OR_KEEP = _INSERT + "NOTHING"
_INSERT_OR_REPLACE = _INSERT + (
    "UPDATE SET digest = excluded.digest, size = excluded.size, content = excluded.content, name = excluded.name"
)
_UPDATE_IF = (
    "UPDATE laila_records SET digest = $4, size = $5, content = $6, name = $7 "
    "WHERE pool = $1 AND id = $2 AND key = $3 AND digest = $8"
)
_DELETE_IF = "DELETE FROM laila_records WHERE pool = $1 AND id = $2 AND digest = $3"
_DROP_CHUNKS = "DELETE FROM laila_chunks WHERE pool = $1 AND id = $2"
_ADD_CHUNK = "INSERT INTO laila_chunks VALUES ($1, $2, $3, $4)"
_FIRST_CHUNK = (
    "SELECT size, content, (SELECT coalesce(sum(length(data)), 0)::bigint FROM laila_chunks "
    "WHERE pool = $1 AND id = $2) FROM laila_records WHERE pool = $1 AND id = $2"
)
_MAX_NOTIFIED = 100  # ids in one notification, whose payload is limited to 8000 bytes
_LOCK_RETRY = 0.25  # seconds
_GROUP = 500  # entries per SELECT statement
_SYNCS = """current_setting('fsync') = 'on' OR (
  current_setting('synchronous_standby_names') = 'walproposer' AND current_setting('synchronous_commit') <> 'local')"""
"""Whether a commit reaches a disk. Neon runs without fsync, and a commit waits for its storage nodes instead."""
_PROBE = f"SELECT {_SYNCS} WHERE NOT EXISTS (SELECT FROM laila_records WHERE false)"  # noqa: S608 - ours
_DURABILITY = f"SELECT {_SYNCS}, {SYNCHRONOUS_COMMIT}"
_REASONS = {
    "53100": "ENOSPC", "53200": "ENOMEM", "53300": "EAGAIN", "25006": "EROFS", "42501": "EACCES", "57014": "ETIMEDOUT",
    "55P03": "EBUSY", "40001": "EBUSY", "40P01": "EBUSY", "58030": "EIO", "3D000": "ENOENT", "42P01": "ENOENT",
    "42703": "EINVAL",
}  # fmt: skip
_CLASSES = {"28": "EACCES", "08": "ENOTCONN", "57": "ECONNRESET", "58": "EIO", "XX": "EIO"}
_CONNECTION_ERRNOS = ("ECONNREFUSED", "ECONNRESET", "EHOSTUNREACH", "ENETUNREACH", "ETIMEDOUT", "EPIPE")

Result = TypeVar("Result")


class PostgresPool(Pool):
    """A durable pool in a PostgreSQL database. It needs `pip install 'laila-kit[postgres]'`.

    It connects on first use, creates the tables `laila_records` and `laila_chunks` if they are missing, and reconnects
    after a lost connection. Any number of processes and machines may share it, even through a connection pooler.
    `put_many` and `delete_many` are one transaction each.

    `synchronous_commit` is never off for the pool's transactions, so an acknowledged write is in the server's log on
    disk. Writes to a server with `fsync = off` are refused with StorageError (ENOTSUP). See docs/operate/servers.md.

    Example:
        >>> from laila.pools import PostgresPool
        >>> with PostgresPool("postgresql://app@db:5432/app", pool="models") as pool:  # doctest: +SKIP
        ...     pool["answer"] = 42

    Args:
        url: `postgresql://user:password@host:5432/database`, or any other address that libpq accepts. Its query may
            contain `pool` and `timeout`; arguments take precedence. If only a nickname is given, the default is
            `POSTGRES_URL`, or else libpq's defaults, such as `PGHOST`.
        nickname: The name under which `laila.memory.extend` registers the pool by default.
        login: The user and the password, if the address has none.
        pool: The pool's name in the database. Pools with different names do not see each other's entries. The default
            is "laila", or the nickname if there is no `url`.
        timeout: How long a statement may go without an answer or progress, in seconds. The default is 10.

    Raises:
        BadConfig: The address or an option is invalid, or psycopg is not installed.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=True, blocking=True, shared=True)
    kind: ClassVar[str] = "postgres"
    backend: PostgresBackend

    def __init__(
        self,
        url: str | None = None,
        *,
        nickname: str | None = None,
        login: tuple[str, str] | None = None,
        pool: str | None = None,
        timeout: float | None = None,
    ) -> None:
        if url is None and nickname is not None:
            url, pool = os.environ.get("POSTGRES_URL") or "postgresql://", pool or nickname
        client_library("a postgres pool", "psycopg", "postgres")
        super().__init__(PostgresBackend(ServerOptions.parse(url, login, pool, timeout)), nickname)
        self.name, self.timeout, self.server = self.backend.name, self.backend.timeout, self.backend.server


class PostgresBackend(Backend, BatchRemoving, Searchable, Shared):
    def __init__(self, options: ServerOptions) -> None:
        self.name, self.timeout = options.name, options.timeout
        self._sessions = PostgresSessions(options.url, timeout=self.timeout, silence=self.timeout)
        self._preparing = threading.Lock()
        self._prepared = False
        self._listening_lock = int.from_bytes(_id(f"laila/pool/{self.name}".encode())[:7])
        self._channel = f"laila_{self._listening_lock}"
        forks.connected.add(self)
        self.server = self._sessions.server
        self._namespace = ServerNamespace(self.server, self.name)
        self.where = self._namespace.where
        self.clock = ServerClock.of(self._server_time)

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        batch = encode_records(self, records)
        rows = sorted((_Row.of(key, record) for key, record in batch.items()), key=lambda row: row.id)
        insert = _INSERT_OR_REPLACE if replace else _INSERT_OR_KEEP

        def store(session: PostgresSession) -> None:
            for row in rows:
                self._write(session, insert, row)

        self._change("write", store, rows)

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        (encoded,) = encode_keys(self, [key])
        if after is None:
            return before is not None and self._remove_if(encoded, before)
        return self._replace_if(encoded, before, after)

    def _replace_if(self, key: bytes, before: Encoded | None, after: Encoded) -> bool:
        row = _Row.of(key, after)
        expected = () if before is None else (_Row.of(key, before).digest,)
        sql = _UPDATE_IF if expected else _INSERT_OR_KEEP
        return self._change("swap", lambda session: self._write(session, sql, row, *expected), [row])

    def _write(self, session: PostgresSession, sql: str, row: _Row, *expected: bytes) -> bool:
        """Run a statement that may write the row, and return whether it did.

        If it did, this transaction holds the row's lock, and goes on to write the remaining chunks.
        """
        pool, content = self.name, row.content
        values = (pool, row.id, row.key, row.digest, len(content), content[:CHUNK], row.name)
        if not session.execute(sql, *values, *expected).changed:
            return False
        if sql != _INSERT_OR_KEEP:  # a new row has no chunks
            session.execute(_DROP_CHUNKS, pool, row.id)
        for number, at in enumerate(range(CHUNK, len(content), CHUNK), 1):
            session.execute(_ADD_CHUNK, pool, row.id, number, content[at : at + CHUNK])
        return True

    def _remove_if(self, key: bytes, record: Encoded) -> bool:
        row = _Row.of(key, record)

        def remove(session: PostgresSession) -> bool:
            return bool(session.execute(_DELETE_IF, self.name, row.id, row.digest).changed)

        return self._change("delete", remove)

    def remove_unchanged(self, records: Mapping[str, Encoded]) -> int:
        rows = (_Row.of(key, record) for key, record in encode_records(self, records).items())
        expected = sorted((row.id, row.digest) for row in rows)  # one order of locks prevents deadlocks

        def remove(session: PostgresSession) -> int:
            return sum(session.execute(_DELETE_IF, self.name, *row).changed for row in expected)

        return self._change("delete", remove)

    def remove(self, keys: Sequence[str]) -> int:
        encoded = encode_keys(self, keys)
        pool = self.name

        def remove(session: PostgresSession) -> int:
            return sum(
                session.execute("DELETE FROM laila_records WHERE pool = $1 AND id = $2", pool, each).changed
                for each in sorted(map(_id, encoded))
            )

        return self._change("delete", remove)

    def clear(self) -> None:
        drop = "DELETE FROM laila_records WHERE pool = $1"
        self._change("delete", lambda session: session.execute(drop, self.name))

    def keys(self) -> list[str]:
        return self._keys("")

    def keys_named(self, prefix: str) -> list[str]:
        return self._keys("AND name <> '' AND name >= $2 AND name < $3", *name_range(prefix))

    def _keys(self, condition: str, *values: bytes) -> list[str]:
        def select(columns: str) -> list[tuple[Any, ...]]:
            sql = f"SELECT {columns} FROM laila_records WHERE pool = $1 {condition}"  # noqa: S608 - ours
            return self._query("list", sql, self.name, *values)

        if buffers.counting():
            count, size = select("count(*), coalesce(sum(length(key)), 0)::bigint")[0]
            buffers.foresee(2 * (size + count * buffers.NAME_OVERHEAD))  # libpq has a copy of the result
        return decode_keys(self, (key for (key,) in select("key")))

    def measure(self, *, sizes: bool) -> Usage:
        totals = "SELECT count(*), coalesce(sum(size), 0)::bigint FROM laila_records WHERE pool = $1"
        return Usage(*map(int, self._query("count", totals, self.name)[0]))

    def probe(self) -> None:
        self._prepare()
        self._use("use", lambda session: _require_fsync(session.read(_PROBE)))

    def _server_time(self) -> float:
        microseconds = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint"
        return int(self._query("read the time for", microseconds)[0][0]) / 1e6

    # -- reading -----------------------------------------------------------------------------------------

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        encoded = encode_keys(self, keys)
        if len(encoded) > 2 and buffers.counting():
            buffers.foresee(sum(size for (size,) in self._rows(encoded, "size").values()))
        # Large entries are read one by one, when there is memory for them.
        rows = self._rows(encoded, f"size, CASE WHEN size < {buffers.MAP_FROM} THEN content ELSE '' END")
        return [self._record(key, rows[id_]) if (id_ := _id(key)) in rows else None for key in encoded]

    def peek(self, keys: Sequence[str]) -> list[Peek | None]:
        return peek_many(self._beginnings, encode_keys(self, keys))

    def _beginnings(self, keys: list[bytes], size: int) -> list[bytes | None]:
        rows = self._rows(keys, f"substring(content FROM 1 FOR {size})")
        return [bytes(rows[id_][0]) if (id_ := _id(key)) in rows else None for key in keys]

    def find(self, keys: Sequence[str]) -> list[bool]:
        encoded = encode_keys(self, keys)
        rows = self._rows(encoded, "size")
        return [_id(key) in rows for key in encoded]

    def _rows(self, keys: Sequence[bytes], columns: str) -> dict[bytes, tuple[Any, ...]]:
        """Return the columns of the rows of these keys, by id."""
        by_key: dict[bytes, tuple[Any, ...]] = {}
        ids = list({_id(key): None for key in keys})
        for start in range(0, len(ids), _GROUP):
            group = ids[start : start + _GROUP]
            # A join, because comparing a list with each row takes minutes when the planner chooses badly.
            rows = self._query(
                "read",
                f"SELECT id, {columns} FROM unnest($2::text::bytea[]) AS wanted (id) "  # noqa: S608 - ours
                "JOIN laila_records USING (id) WHERE pool = $1",
                self.name,
                "{" + ",".join(f'"\\\\x{each.hex()}"' for each in group) + "}",
            )
            by_key.update({row[0]: row[1:] for row in rows})
        return by_key

    def _record(self, key: bytes, row: tuple[Any, ...]) -> Encoded | None:
        size, content = row
        if size == len(content):
            return unpack(content, key, self._namespace.describe_entry(key))
        return self._use("read", lambda session: self._read_chunked(session, key))

    def _read_chunked(self, session: PostgresSession, key: bytes) -> Encoded | None:
        """Return an entry of several rows, all from one snapshot; None when it was deleted meanwhile."""
        pool, id_ = self.name, _id(key)
        session.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        rows = session.read(_FIRST_CHUNK, pool, id_)
        if not rows:
            session.execute("COMMIT")
            return None
        size, content, total = rows[0]
        damaged = Corrupt(f"{self._namespace.describe_entry(key)} is damaged: some of its chunks are missing")
        if len(content) + total != size:  # before memory is allocated for it
            raise damaged
        whole = buffers.allocate(size)
        whole[: len(content)] = content
        at, number = len(content), 1
        while at < size:
            rows = session.read(
                "SELECT data FROM laila_chunks WHERE pool = $1 AND id = $2 AND number = $3", pool, id_, number
            )
            if not rows or at + len(rows[0][0]) > size:
                raise damaged
            whole[at : at + len(rows[0][0])] = rows[0][0]
            at, number = at + len(rows[0][0]), number + 1
        session.execute("COMMIT")
        return unpack(whole, key, self._namespace.describe_entry(key))

    # -- waiting for writes ------------------------------------------------------------------------------

    def fingerprint(self, key: str) -> object:
        return self._rows([key.encode()], "digest")

    def feed(self) -> Feed:
        return self._notifications

    def _notifications(self, keys: Collection[str]) -> Notifications:
        with closing(self._sessions.connect()) as session:
            if session.read("SELECT pg_backend_pid()")[0][0] != session.announced_pid:
                return  # a pooler would pass the LISTEN and the lock on to its other clients
            session.execute(f"LISTEN {self._channel}")
            yield keys
            locked, next_try = False, 0.0
            while True:
                if not locked and time.monotonic() >= next_try:  # a writer or another listener may have it
                    next_try = time.monotonic() + _LOCK_RETRY
                    if locked := session.read(f"SELECT pg_try_advisory_lock({self._listening_lock})")[0][0]:
                        yield keys
                ids = set(b" ".join(session.notifications(FEED_TURN)).decode().split())
                yield (key for key in keys if "*" in ids or _id(key.encode()).hex() in ids) if ids else ()

    # -- transactions ------------------------------------------------------------------------------------

    def _query(self, doing: str, sql: str, *values: str | bytes | int) -> list[tuple[Any, ...]]:
        self._prepare()
        return self._use(doing, lambda session: session.read(sql, *values))

    def _change(
        self,
        doing: str,
        operation: Callable[[PostgresSession], Result],
        written: Sequence[_Row] = (),
    ) -> Result:
        """Run `operation` in a transaction: committed when this returns, rolled back when it raises.

        A StorageError may also say that the result is unknown.
        """
        self._prepare()

        def transaction(session: PostgresSession) -> Result:
            session.execute("BEGIN ISOLATION LEVEL READ COMMITTED")
            checks = f"{_DURABILITY}, NOT pg_try_advisory_xact_lock_shared({self._listening_lock})"
            answer = session.execute(checks).rows
            _require_fsync(answer)
            result = operation(session)
            if written and answer[0][-1]:
                ids = " ".join(row.id.hex() for row in written) if len(written) <= _MAX_NOTIFIED else "*"
                session.execute(f"NOTIFY {self._channel}, '{ids}'")
            session.commit()
            return result

        return self._use(doing, transaction)

    def _prepare(self) -> None:
        """Create the tables, unless they exist."""
        require_open(self)
        with self._preparing:
            if not self._prepared:
                self._use("prepare", _create_tables)
                self._prepared = True

    def _use(self, doing: str, operation: Callable[[PostgresSession], Result]) -> Result:
        """Run `operation` with a connection of its own, and return its result. Raises StorageError."""
        try:
            return self._sessions.use(operation)
        except UnsuitableServerError as error:
            failure = self._namespace.error(doing, error, error.reason, error.advice)
        except Failed as failed:
            failure = self._namespace.error(
                doing, failed.error, _reason(failed), failed.advice, unknown=failed.unknown
            )
        raise failure

    def close(self) -> None:
        self._sessions.close()

    def leave_to_parent(self) -> None:
        """Create a new lock in a forked child, since a thread of the parent may have held the old one."""
        self._preparing = threading.Lock()


def _require_fsync(rows: list[tuple[Any, ...]]) -> None:
    """Raise UnsuitableServerError unless the first value in `rows`, the result of `_SYNCS`, is true."""
    if not rows[0][0]:
        raise UnsuitableServerError(
            "it runs with fsync = off, so a power cut would lose acknowledged entries",
            "set fsync = on in its configuration",
        )


def _create_tables(session: PostgresSession) -> None:
    if not session.read("SELECT 1::bigint WHERE to_regclass('laila_chunks') IS NOT NULL"):
        session.execute(f"BEGIN; {_SCHEMA}; COMMIT")
    if not session.read(
        "SELECT 1::bigint FROM pg_attribute WHERE attrelid = 'laila_records'::regclass AND attname = 'name'"
    ):
        raise UnsuitableServerError(
            "its table laila_records has a format that this version of laila does not know",
            "use the version that created it, or another database",
        )


def _reason(failed: Failed) -> str:
    """Return an errno name for the failure. A failed connection has only a message, no SQLSTATE."""
    state, text = failed.sqlstate, str(failed.error)
    if state:
        return _REASONS.get(state) or _CLASSES.get(state[:2]) or f"SQLSTATE {state}"
    for name in _CONNECTION_ERRNOS:
        if os.strerror(getattr(errno, name)) in text:
            return name
    if "timeout expired" in text:
        return "ETIMEDOUT"
    if "authentication" in text or "pg_hba.conf" in text or "password" in text:
        return "EACCES"
    return system_reason(failed.error)


def _id(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()


class _Row(NamedTuple):
    """An entry as stored in the tables."""

    key: bytes
    id: bytes
    digest: bytes
    content: memoryview
    name: bytes

    @classmethod
    def of(cls, key: bytes, record: Encoded) -> _Row:
        content = b"".join(pack(key, record))
        name = indexed_name(key.decode(), record.head) or b""
        return cls(key, _id(key), hashlib.sha256(content).digest(), memoryview(content), name)
