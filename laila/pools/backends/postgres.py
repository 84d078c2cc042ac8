"""Entries in PostgreSQL, through psycopg. Batches are atomic, and committed before a put returns.

Strategy: an entry is one row with the bytes of its file (record_format.py). The rest of a large entry is in
rows of `laila_chunks`, since a value in PostgreSQL is limited to 1 GB. A row is found by the hash of its key, because
an index takes short keys only. `swap` is one conditional INSERT, or an UPDATE that compares digests.

Rules
- Every change of an entry changes its row first: the row's lock keeps its chunks consistent. Batches change their rows
  in the order of their hashes, so that two batches cannot deadlock.
- A change of one small entry is one statement, and so one round trip. Other changes are transactions, which the server
  ends when their client is silent.
- No answer rests on a commit that the synchronous standbys have not confirmed, not even that of a read or of a write
  that changes nothing. See the markers in postgres_sql.py.
- An operation is repeated once, on a new connection, when the old one has ended; but never after its COMMIT was sent.
- NOTIFY makes the commits of the whole server take turns, so a write notifies only while somebody listens. One listener
  says so by holding the pool's advisory lock, which each writer tries to share, without ever waiting for it.
  When that listener leaves, it tells the others, and one of them takes the lock.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from typing import Any, ClassVar, NamedTuple

from laila.codec import Encoded
from laila.coordination.survey import Amount, StoredItem, Survey
from laila.errors import Corrupt
from laila.pools.applications import RecordPlace
from laila.pools.backend import (
    BatchRemoving,
    PoolIdentity,
    Searchable,
    Surveyed,
    Tagged,
    TagListing,
    Usage,
    decode_keys,
    encode_keys,
    encode_records,
    require_open,
)
from laila.pools.backends import postgres_sql as sql
from laila.pools.backends.name_index import indexed_name, name_range
from laila.pools.backends.server import ServerBackend, ServerOptions, system_reason
from laila.pools.base import Pool, PoolCapabilities
from laila.pools.ids import SELECTOR
from laila.pools.record_format import pack, packed_size, unpack
from laila.pools.store_binding import ID_KEY
from laila.servers.postgres_address import PostgresAddress
from laila.servers.postgres_schemas import begin_creation, has_pool_table
from laila.servers.postgres_session import (
    INSUFFICIENT_PRIVILEGE,
    Failed,
    PostgresSession,
    PostgresSessions,
    UnconfirmedError,
    Value,
    lost_client_settings,
)
from laila.servers.server_address import (
    UnsuitableServerError,
    client_library,
)
from laila.servers.store_argument import StoreArgument
from laila.system.memory import buffers
from laila.system.runtime import forks
from laila.system.runtime.activity import checkpoint, report_progress
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.concurrency import wait_until
from laila.system.runtime.subscriptions import ANY_KEY, FEED_TURN, Feed, Notifications

CHUNK = 2 << 20  # libpq copies a row several times, and each connection keeps buffers of that size
"""Maximum bytes of an entry in one row."""
_MIN_CHUNK = 128 << 10
_READ_PATIENCE = 20  # timeouts; a reader blocks no entry, and may have to wait for memory or a slow link
_MAX_NOTIFIED = 100  # ids in one notification, whose payload is limited to 8000 bytes
_LOCK_RETRY = 0.25  # seconds
_LISTENER_CHECK = 10.0  # seconds between two checks that another listener, which has the lock, has not died
_GROUP = 500  # entries per SELECT statement
NAMES_PER_LOOK = 50
MAX_LOOKS = 200  # into the index of names, after which a pass over all records is quicker
_REASONS = {
    "53100": "ENOSPC", "53200": "ENOMEM", "53300": "EAGAIN", "25006": "EROFS", "42501": "EACCES", "57014": "ETIMEDOUT",
    "55P03": "ETIMEDOUT", "40001": "EBUSY", "40P01": "EBUSY", "58030": "EIO", "3D000": "ENOENT", "42P01": "ENOENT",
    "42703": "EINVAL", "25P03": "ETIMEDOUT",
}  # fmt: skip
_NO_TABLE = "42P01"
_CLASSES = {"28": "EACCES", "08": "ENOTCONN", "57": "ECONNRESET", "58": "EIO", "XX": "EIO"}
_CONNECTION_ERRNOS = ("ECONNREFUSED", "ECONNRESET", "EHOSTUNREACH", "ENETUNREACH", "ETIMEDOUT", "EPIPE")


class PostgresPool(Pool):
    """A durable pool in a PostgreSQL database. It needs `pip install 'laila-kit[postgres]'`.

    It connects on first use, and reconnects after a lost connection. The first write creates the tables `laila_records`
    and `laila_chunks`. Any number of processes and machines may share it, even through a connection pooler.
    `put_many` and `delete_many` are one transaction each. At most ten calls use the server at once, and one that times
    out is cancelled there.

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
            url = os.environ.get("POSTGRES_URL") or "postgresql://"
            pool = pool or nickname
        client_library("a postgres pool", "psycopg", "postgres")
        super().__init__(PostgresBackend(ServerOptions.parse(url, login, pool, timeout)), nickname)
        self.opener = partial(PostgresPool, url, login=login, pool=pool, timeout=timeout)
        self.name = self.backend.name
        self.timeout = self.backend.timeout
        self.server = self.backend.server


class PostgresBackend(ServerBackend, BatchRemoving, Searchable, Surveyed, Tagged, TagListing):
    def __init__(self, options: ServerOptions) -> None:
        timeout = options.timeout
        self._sessions = PostgresSessions(
            options.url, timeout=timeout, silence=timeout, prepare=self._prepare_session
        )
        super().__init__(options, self._sessions.server)
        self._preparing = threading.RLock()
        self._prepared = False
        self._listening_lock = int.from_bytes(_id(f"laila/pool/{self.name}".encode())[:7])
        self._channel = sql.channel(self._listening_lock)
        forks.connected.add(self)
        address = PostgresAddress.parse(options.url)
        self.where = options.pool_at(address.database)
        login = "the password in PGPASSWORD" if self.server.secret else ""
        self.argument = StoreArgument(options.pool_at(address.without_password), login)

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        batch = encode_records(self, records)
        self.give_id(records)
        rows = sorted((_Row.of(key, record) for key, record in batch.items()), key=lambda row: row.id)
        if len(rows) == 1 and len(rows[0].content) <= CHUNK:
            insert = sql.INSERT_OR_REPLACE_UNCHUNKED if replace else sql.INSERT_OR_KEEP
            if self._change_row("write", insert, rows[0].id, *rows[0].values(CHUNK)) or not replace:
                return
        self._write("write", sql.INSERT_OR_REPLACE if replace else sql.INSERT_OR_KEEP, rows)

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        (encoded,) = encode_keys(self, [key])
        tag = before and _tag_of(encoded, before)
        if after is None:
            return tag is not None and self.remove_tagged(key, tag)
        return self.write_tagged(key, tag, after) is not None

    def write_tagged(self, key: str, tag: str | None, record: Encoded) -> str | None:
        (encoded,) = encode_keys(self, [key])
        self.give_id([key])
        row = _Row.of(encoded, record)
        digest, size = _parse_tag(tag or "")
        change, expected = (sql.INSERT_OR_KEEP, []) if tag is None else (sql.UPDATE_IF, [digest])
        if size <= min(CHUNK, _MIN_CHUNK) and len(row.content) <= CHUNK:  # neither has further chunks
            written = self._change_row("swap", change, row.id, *row.values(CHUNK), *expected)
        else:
            written = self._write("swap", change, [row], *expected)
        return _tag(row.digest, len(row.content)) if written else None

    def remove_tagged(self, key: str, tag: str) -> bool:
        (encoded,) = encode_keys(self, [key])
        return self._change_row("delete", sql.DELETE_IF, _id(encoded), _parse_tag(tag)[0])

    def _write(self, doing: str, change: str, rows: Sequence[_Row], *expected: bytes) -> bool:
        """Write entries of any size in one transaction, and return whether any was written."""

        def store(session: PostgresSession) -> bool:
            upload = _Upload(session, self.timeout)
            written: list[tuple[_Row, memoryview]] = []
            has_written = False
            for row in rows:
                rest = row.content[upload.chunk :]
                values = self.name, row.id, *row.values(upload.chunk), *expected
                may_be_unchunked = change == sql.INSERT_OR_REPLACE and len(rows) > 1 and not rest
                if may_be_unchunked and upload.send(sql.INSERT_OR_REPLACE_UNCHUNKED.format("true"), *values):
                    has_written = True  # and there are no chunks to drop, which saves a statement
                elif upload.send(change.format("true"), *values):
                    written.append((row, rest))
            for row, _ in () if change == sql.INSERT_OR_KEEP else written:  # a new row has no chunks
                session.execute(sql.DROP_CHUNKS, self.name, row.id, cached=True)
            for row, rest in written:
                upload.add_chunks(self.name, row.id, rest)
            return has_written or bool(written)

        return self._change(doing, store, [row.id for row in rows])

    def remove_unchanged(self, records: Mapping[str, Encoded]) -> int:
        rows = (_Row.of(key, record) for key, record in encode_records(self, records).items())
        return self._remove(sql.DELETE_IF, [(row.id, row.digest) for row in rows])

    def remove(self, keys: Sequence[str]) -> int:
        return self._remove(sql.DELETE, [(_id(key),) for key in encode_keys(self, keys)])

    def _remove(self, change: str, rows: Sequence[tuple[bytes, ...]]) -> int:
        if len(rows) == 1:
            return int(self._change_row("delete", change, *rows[0]))
        return self._change_rows("delete", change, sorted(rows))  # one order of locks prevents deadlocks

    def clear(self) -> None:
        drop = "DELETE FROM laila_records WHERE pool = $1 AND id <> $2"
        self._change("delete", lambda session: session.execute(drop, self.name, _ID_ROW), [sql.EVERY_ENTRY])

    def keys(self) -> list[str]:
        return self._keys("")

    def keys_without_application(self) -> list[str]:
        return self._keys(f"AND NOT {sql.IS_APPLICATION_ENTRY}")

    def keys_with(self, text: str) -> list[str]:
        return self._keys("AND position($2::bytea in key) > 0", text.encode())

    def keys_named(self, prefix: str) -> list[str]:
        return self._keys("AND name <> '' AND name >= $2 AND name < $3", *name_range(prefix))

    def keys_in_order(self, prefix: str, start: str, count: int) -> list[tuple[bytes, str]]:
        if not self._prepare(create=False):
            return []
        select = (
            "SELECT name, key FROM laila_records WHERE pool = $1 AND name <> '' AND name >= $2 AND name < $3 "
            "ORDER BY name LIMIT $4"
        )
        rows = self._confirmed_query("list", None, select, name_range(start)[0], name_range(prefix)[1], count)
        keys = decode_keys(self, (key for _, key in rows))
        return [(bytes(name), key) for (name, _), key in zip(rows, keys, strict=True)]

    def keys_from(self, prefix: str) -> list[str]:
        return self.keys_named(prefix)

    def tags_named(self, prefix: str) -> list[tuple[str, str]]:
        keys = self.keys_named(prefix) if prefix else self.keys()
        return [(key, tag) for key, tag in zip(keys, self.tags(keys), strict=True) if tag]

    def _keys(self, condition: str, *values: bytes) -> list[str]:
        source = f"FROM laila_records WHERE pool = $1 {condition}"
        if not self._prepare(create=False):
            return []
        if buffers.counting():
            totals = f"SELECT count(*), coalesce(sum(length(key)), 0)::bigint {source}"
            count, size = self._query("list", totals, self.name, *values)[0]
            buffers.foresee(2 * (size + count * buffers.NAME_OVERHEAD))  # libpq has a copy of the result
        rows = self._confirmed_query("list", None, f"SELECT key {source}", *values)
        return [key for key in decode_keys(self, (key for (key,) in rows)) if key != ID_KEY]

    def measure(self, *, sizes: bool) -> Usage:
        if not self._prepare(create=False):
            return Usage(0)
        totals = (
            "SELECT count(*), coalesce(sum(size), 0)::bigint FROM laila_records WHERE pool = $1 AND id <> $2"
        )
        return Usage(*map(int, self._query("count", totals, self.name, _ID_ROW)[0]))

    def applications(self) -> set[str]:
        found = set()
        start = b""
        for _ in range(MAX_LOOKS):
            records = self._names_after(start)
            owners = [RecordPlace.of(key).application for _, key in records]
            found.update(owners)
            if len(records) < NAMES_PER_LOOK:
                return found
            start = records[-1][0]
            if owners[-1]:  # the other records of this application or space tell nothing new
                start = start.partition(b"/")[0] + b"/\xff"
            elif start == records[0][0]:
                break
            else:  # a record of an application may have the same name
                start = max(name for name, _ in records if name != start)
        return {_text(name) for (name,) in self._long_query("list", sql.APPLICATIONS)}

    def _names_after(self, start: bytes) -> list[tuple[bytes, str]]:
        rows = self._confirmed_query("list", None, sql.NAMES_AFTER, start, NAMES_PER_LOOK)
        return [(bytes(name), _text(key)) for name, key in rows]

    def survey(self, application: str, largest: int) -> Survey:
        owner = application.encode()
        rows = self._long_query("count", sql.amounts(application), owner, SELECTOR)
        survey = Survey({_text(space): Amount(number, size) for space, number, size in rows}, [])
        if rows and largest:
            for size, key in sorted(
                self._long_query("list", sql.largest(application), owner, largest), reverse=True
            ):
                survey.largest.append(StoredItem(size, RecordPlace.of(_text(key)).space, _text(key)))
        return survey

    def _long_query(self, doing: str, query: str, *values: Value) -> list[tuple[Any, ...]]:
        """Return the rows of a survey's query. It may read the whole table, and is silent until it has."""
        if not self._prepare(create=False):
            return []
        patience = _READ_PATIENCE * self.timeout

        def keep_caller_waiting() -> bool:
            checkpoint()
            return False

        def read(session: PostgresSession) -> list[tuple[Any, ...]]:
            session.execute(f"BEGIN READ ONLY; SELECT {sql.limits(self.timeout)}, {sql.FREE_PLANNING}")
            rows = session.read(
                query, self.name, _ID_ROW, *values, timeout=patience, stop=keep_caller_waiting
            )
            session.execute("COMMIT")
            return rows

        return self._use(doing, read)

    def probe(self) -> None:
        self._prepare()
        self._use("use", lambda session: self._confirm(session, self._markers(session, None)))

    def identity(self) -> PoolIdentity:
        ((started, database, schema, ip),) = self._use("identify", lambda session: session.read(sql.IDENTITY))
        return PoolIdentity(f"{_text(database)}.{_text(schema)}, pool {self.name}", str(started), _text(ip))

    def _server_time(self) -> float:
        microseconds = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint"
        return int(self._query("read the time for", microseconds)[0][0]) / 1e6

    # -- reading -----------------------------------------------------------------------------------------

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        return [tagged and tagged[0] for tagged in self.read_tagged(keys)]

    def read_tagged(self, keys: Sequence[str]) -> list[tuple[Encoded, str] | None]:
        """Return each record and its tag.

        A large record may be newer than its tag, which then only fails a condition.
        """
        encoded = encode_keys(self, keys)
        if len(encoded) > 2 and buffers.counting():
            buffers.foresee(sum(size for (size,) in self._rows(encoded, "size").values()))
        # Large entries are read one by one, when there is memory for them.
        rows = self._rows(
            encoded, f"digest, size, CASE WHEN size < {buffers.MAP_FROM} THEN content ELSE '' END"
        )
        return [
            (record, _tag(*row[:2]))
            if (row := rows.get(_id(key))) and (record := self._record(key, row[1:]))
            else None
            for key in encoded
        ]

    def _beginnings(self, keys: list[bytes], size: int) -> list[bytes | None]:
        rows = self._rows(keys, "substring(content FROM 1 FOR $3::integer)", size)
        return [bytes(rows[id_][0]) if (id_ := _id(key)) in rows else None for key in keys]

    def find(self, keys: Sequence[str]) -> list[bool]:
        return [size is not None for size in self.sizes(keys)]

    def tags(self, keys: Sequence[str]) -> list[str | None]:
        return [_tag(*row) if row else None for row in self._columns(keys, "digest, size")]

    def sizes(self, keys: Sequence[str]) -> list[int | None]:
        return [row[0] if row else None for row in self._columns(keys, "size")]

    def _columns(self, keys: Sequence[str], columns: str) -> list[tuple[Any, ...] | None]:
        encoded = encode_keys(self, keys)
        rows = self._rows(encoded, columns)
        return [rows.get(_id(key)) for key in encoded]

    def _rows(self, keys: Sequence[bytes], columns: str, *values: int) -> dict[bytes, tuple[Any, ...]]:
        """Return the columns of the rows of these keys, by id."""
        by_key: dict[bytes, tuple[Any, ...]] = {}
        ids = list({_id(key): None for key in keys})
        for start in range(0, len(ids), _GROUP):
            group = ids[start : start + _GROUP]
            rows = self._confirmed_query("read", group, sql.rows(columns), sql.array(group), *values)
            by_key.update({row[0]: row[1:] for row in rows})
        if by_key:
            self._note_content()
        return by_key

    def _record(self, key: bytes, row: tuple[Any, ...]) -> Encoded | None:
        size, content = row
        if size == len(content):
            return unpack(content, key, self._describe_entry(key))

        def read(session: PostgresSession) -> Encoded | None:
            begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
            limits = sql.limits(_READ_PATIENCE * self.timeout)
            has_standby = session.execute(f"{begin}; SELECT {sql.HAS_STANDBY}, {limits}").rows[0][0]
            record = self._read_chunked(session, key)
            session.execute("COMMIT")
            if has_standby:
                self._require_confirmed(session, [_id(key)])
            return record

        return self._use("read", read)

    def _read_chunked(self, session: PostgresSession, key: bytes) -> Encoded | None:
        """Return an entry of several rows, from the transaction's snapshot; None when it was deleted meanwhile."""
        pool = self.name
        id_ = _id(key)
        rows = session.read(sql.FIRST_CHUNK, pool, id_, cached=True)
        if not rows:
            return None
        size, content, total = rows[0]
        damaged = Corrupt(f"{self._describe_entry(key)} is damaged: some of its chunks are missing")
        if len(content) + total != size:  # before memory is allocated for it
            raise damaged
        whole = buffers.allocate(size)
        whole[: len(content)] = content
        at = len(content)
        number = 1
        while at < size:
            rows = session.read(sql.NEXT_CHUNK, pool, id_, number, cached=True)
            report_progress(SYSTEM.now())
            if not rows or at + len(rows[0][0]) > size:
                raise damaged
            whole[at : at + len(rows[0][0])] = rows[0][0]
            at += len(rows[0][0])
            number += 1
        return unpack(whole, key, self._describe_entry(key))

    # -- waiting for writes ------------------------------------------------------------------------------

    def fingerprint(self, key: str) -> object:
        return self._rows([key.encode()], "digest")

    def feed(self) -> Feed:
        return self._notifications

    def _notifications(self, keys: Collection[str]) -> Notifications:
        with closing(self._sessions.open()) as session:
            if not session.owns_backend:
                return  # a pooler would pass the LISTEN and the lock on to its other clients
            _configure(self.timeout, session)
            session.execute(f"LISTEN {self._channel}")
            yield keys
            yield from self._listen(session, keys)

    def _listen(self, session: PostgresSession, keys: Collection[str]) -> Notifications:
        has_lock = False
        next_try = 0.0
        try:
            while not self._sessions.is_outdated(session):  # the subscribers' reads find that out
                if not has_lock and SYSTEM.now() >= next_try:
                    has_lock, has_listener = session.read(sql.take_listening_lock(self._listening_lock))[0]
                    next_try = SYSTEM.now() + (_LISTENER_CHECK if has_listener else _LOCK_RETRY)
                    if has_lock:
                        yield keys
                ids = set(b" ".join(session.notifications(FEED_TURN)).decode().split())
                if sql.LISTENER_LEFT in ids:
                    ids.remove(sql.LISTENER_LEFT)
                    next_try = 0.0
                if not ids:
                    yield ()
                elif "*" in ids:
                    yield keys
                else:
                    subscribed = (key for key in keys if _id(key.encode()).hex() in ids)
                    yield chain(subscribed, self._keys_of(session, ids) if ANY_KEY in keys else ())
        except GeneratorExit:
            if has_lock:
                session.execute(sql.leave_listening_lock(self._listening_lock))
            raise

    def _keys_of(self, session: PostgresSession, ids: Collection[str]) -> list[str]:
        """Return the keys for the ids in notifications. Those of removed entries are unknown: `ANY_KEY`."""
        rows = session.read(sql.rows("key"), self.name, sql.array(map(bytes.fromhex, ids)), cached=True)
        keys = decode_keys(self, (key for _, key in rows))
        return keys if len(keys) == len(ids) else [*keys, ANY_KEY]

    # -- commits that a standby may lack -----------------------------------------------------------------

    def _confirmed_query(
        self, doing: str, ids: Sequence[bytes] | None, query: str, *values: Value
    ) -> list[tuple[Any, ...]]:
        """Return the rows of a query about these entries, or with None about any, once no failover can undo them."""
        if not self._prepare(create=False):
            return []

        def read(session: PostgresSession) -> list[tuple[Any, ...]]:
            has_standby, rows = session.read_with(
                sql.HAS_STANDBY, query, self.name, *values, cached=bool(ids)
            )
            if has_standby:
                self._require_confirmed(session, ids)
            return rows

        return self._use(doing, read)

    def _markers(self, session: PostgresSession, ids: Sequence[bytes] | None) -> set[bytes]:
        if ids is None:
            rows = session.read(sql.ALL_MARKERS, self.name, cached=True)
        else:
            rows = session.read(sql.MARKERS, self.name, sql.array([sql.EVERY_ENTRY, *ids]), cached=True)
        return {marker for (marker,) in rows}

    def _require_confirmed(self, session: PostgresSession, ids: Sequence[bytes] | None) -> None:
        """Return once the standbys have every change of these entries that is visible now."""
        if not (markers := self._markers(session, ids)):
            return
        try:
            self._confirm(session, markers)
        except Failed as failed:
            if failed.sqlstate != INSUFFICIENT_PRIVILEGE:
                raise
            session.execute("ROLLBACK")  # a user who may only read has to wait for the writers
            if not wait_until(lambda: markers.isdisjoint(self._markers(session, ids)), self.timeout):
                raise UnsuitableServerError(
                    str(UnconfirmedError()),
                    "start the standby, and then list the pool's keys as a user who may write",
                    "ETIMEDOUT",
                ) from None

    def _confirm(self, session: PostgresSession, markers: Collection[bytes]) -> None:
        """Commit a write that leaves nothing behind. That confirms all earlier commits, so their markers can go."""
        self._begin(session)
        own = self._mark(session, [sql.EVERY_ENTRY])
        session.execute(sql.UNMARK, self.name, sql.array(own), cached=True)
        session.execute("COMMIT")
        self._unmark(session, markers)

    def _mark(self, session: PostgresSession, ids: Sequence[bytes]) -> list[bytes]:
        rows = session.execute(sql.MARK, self.name, sql.array(set(ids)), cached=True).rows
        return [marker for (marker,) in rows]

    def _unmark(self, session: PostgresSession, markers: Collection[bytes]) -> None:
        if markers:
            with suppress(Failed):  # the commit stands, and the next reader or probe removes them
                session.execute(sql.UNMARK_LAZILY, self.name, sql.array(markers), cached=True)

    # -- transactions ------------------------------------------------------------------------------------

    def _query(self, doing: str, query: str, *values: Value) -> list[tuple[Any, ...]]:
        require_open(self)
        return self._use(doing, lambda session: session.read(query, *values))

    def _change_row(self, doing: str, change: str, *values: Value) -> bool:
        """Commit a change of the row whose id is the first value, and return whether its condition held."""
        self._prepare()
        statement = sql.whole_transaction(change, self.timeout, self._listening_lock)

        def run(session: PostgresSession) -> bool | None:
            if not (rows := session.commit(statement, self.name, *values).rows):
                return None
            changed, marker, _ = rows[0]
            if marker:
                self._unmark(session, [marker])
            return bool(changed)

        changed = self._use(doing, run)
        return bool(self._change_rows(doing, change, [values])) if changed is None else changed

    def _change_rows(self, doing: str, change: str, rows: Sequence[tuple[Any, ...]]) -> int:
        """Commit a change for each tuple of values, which begins with an id. Return how many rows have changed."""
        statement = change.format("true")

        def run(session: PostgresSession) -> int:
            return sum(session.execute(statement, self.name, *row, cached=True).changed for row in rows)

        return self._change(doing, run, [row[0] for row in rows])

    def _change[Result](
        self, doing: str, operation: Callable[[PostgresSession], Result], ids: Sequence[bytes] = ()
    ) -> Result:
        """Run `operation` on these entries in a transaction: committed when this returns, rolled back when it raises.

        A StorageError may also say that the result is unknown.
        """
        self._prepare()

        def transaction(session: PostgresSession) -> Result:
            has_standby, has_listener = self._begin(session)
            result = operation(session)
            markers = self._mark(session, ids) if has_standby else []
            if has_listener:
                payload = " ".join(each.hex() for each in ids) if len(ids) <= _MAX_NOTIFIED else "*"
                session.execute(f"NOTIFY {self._channel}, '{payload}'")
            session.commit()
            self._unmark(session, markers)
            return result

        return self._use(doing, transaction)

    def _begin(self, session: PostgresSession) -> tuple[bool, bool]:
        """Begin a change, and return whether the server has synchronous standbys, and the pool a listener."""
        begin = sql.begin(self.timeout, self._listening_lock)
        syncs, has_standby, has_listener, _ = session.execute(begin).rows[0]
        if not syncs:
            raise UnsuitableServerError(
                "it runs with fsync = off, so a power cut would lose acknowledged entries",
                "set fsync = on in its configuration",
            )
        return has_standby, has_listener

    def _prepare_session(self, session: PostgresSession) -> None:
        _configure(self.timeout, session)
        if self.binding.id:
            self.binding.check(partial(self._read_small, session))

    def _read_small(self, session: PostgresSession, keys: Sequence[str]) -> list[Encoded | None]:
        """Read records of one chunk in this very session, whose database may lack the tables."""
        encoded = encode_keys(self, keys)
        found: dict[bytes, bytes] = {}
        if has_pool_table(session, "laila_records"):
            found.update(session.read(sql.rows("content"), self.name, sql.array(map(_id, encoded))))
        return [
            unpack(found[_id(key)], key, self._describe_entry(key)) if _id(key) in found else None
            for key in encoded
        ]

    def _prepare(self, *, create: bool = True) -> bool:
        """Return whether the tables exist, after creating them if `create` is true."""
        require_open(self)
        if self._prepared:
            return True
        # The lock only saves work. Without a timeout, callers would wait for a silent server one after the other.
        # It is reentrant, because `_use` may first read the id of the store, which leads here again.
        is_locked = self._preparing.acquire(timeout=self.timeout)
        try:
            if not self._prepared and self._use("prepare", partial(_find_tables, create=create)):
                self._prepared = True
            return self._prepared
        finally:
            if is_locked:
                self._preparing.release()

    def _use[Result](self, doing: str, operation: Callable[[PostgresSession], Result]) -> Result:
        """Run `operation` with a connection of its own, and return its result. Raises StorageError."""
        self.require_own_store()
        try:
            result = self._sessions.use(operation)
            report_progress(SYSTEM.now())
            return result
        except UnsuitableServerError as error:
            failure = self.request_error(doing, error, error.reason, error.advice)
        except Failed as failed:
            failure = self.request_error(
                doing, failed.error, _reason(failed), failed.advice, unknown=failed.unknown
            )
            if failed.sqlstate == _NO_TABLE and self.binding.id and not self.binding.is_checking:
                self._prepared = False  # so that the check finds no id, and gives the cause
                self.require_own_store()
        raise failure

    def close(self) -> None:
        self._sessions.close()

    def leave_to_parent(self) -> None:
        """Create a new lock in a forked child, since a thread of the parent may have held the old one."""
        self._preparing = threading.RLock()


def _configure(timeout: float, session: PostgresSession) -> None:
    if session.owns_backend:
        # A plan that is cached while the table is small must use the index too.
        plans = {"plan_cache_mode": "force_generic_plan", "enable_seqscan": "off", "jit": "off"}
        isolation = {"default_transaction_isolation": "read committed"}
        session.configure({**lost_client_settings(timeout), **plans, **isolation})


def _find_tables(session: PostgresSession, *, create: bool) -> bool:
    if not has_pool_table(session, "laila_records"):
        if not create:
            return False
        begin_creation(session)
        if not has_pool_table(session, "laila_records"):  # another login may have been first
            session.execute(sql.SCHEMA)
        session.execute("COMMIT")
    if not session.read(
        "SELECT 1::bigint FROM pg_attribute WHERE attrelid = 'laila_records'::regclass AND attname = 'name'"
    ):
        raise UnsuitableServerError(
            "its table laila_records has a format that this version of laila does not know",
            "use the version that created it, or another database",
        )
    return True


def _reason(failed: Failed) -> str:
    """Return an errno name for the failure. A failed connection has only a message, no SQLSTATE."""
    state = failed.sqlstate
    text = str(failed.error)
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


def _text(column: bytes) -> str:
    return bytes(column).decode()


def _tag(digest: bytes, size: int) -> str:
    return f"{digest.hex()}.{size}"


def _tag_of(key: bytes, record: Encoded) -> str:
    digest = hashlib.sha256()
    for piece in pack(key, record):
        digest.update(piece)
    return _tag(digest.digest(), packed_size(key, record))


def _parse_tag(tag: str) -> tuple[bytes, int]:
    """Return the digest and the size in a tag. Any other string gets a digest that no row has."""
    match = re.fullmatch(r"((?:[0-9a-f]{2})*)\.(-?[0-9]{1,19})", tag)  # a damaged row may have any values
    return (bytes.fromhex(match[1]), int(match[2])) if match else (b"-", 0)


def _id(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()


_ID_ROW = _id(ID_KEY.encode())


class _Row(NamedTuple):
    """An entry as stored in the tables."""

    key: bytes
    id: bytes
    digest: bytes
    content: memoryview
    name: bytes

    @classmethod
    def of(cls, key: bytes, record: Encoded) -> _Row:
        content = buffers.joined(pack(key, record))
        name = indexed_name(key.decode(), record.head) or b""
        return cls(key, _id(key), hashlib.sha256(content).digest(), memoryview(content), name)

    def values(self, chunk: int) -> tuple[Value, ...]:
        """Return the columns after the id, with a first chunk of this size."""
        return self.key, self.digest, len(self.content), self.content[:chunk], self.name


class _Upload:
    """Sends the chunks of one transaction. The server counts the time that one takes as silence of the client.

    So chunks start small, and grow while they arrive quickly.
    """

    def __init__(self, session: PostgresSession, timeout: float) -> None:
        self._session = session
        self._timeout = timeout
        self.chunk = min(CHUNK, _MIN_CHUNK)
        """The size of the next chunk."""

    def send(self, statement: str, *values: Value) -> bool:
        """Run a statement, and return whether it has changed a row."""
        began = SYSTEM.now()
        changed = self._session.execute(statement, *values, cached=True).changed
        report_progress(SYSTEM.now())
        sent = sum(len(value) for value in values if isinstance(value, memoryview))
        rate = sent / max(SYSTEM.now() - began, 1e-6)
        self.chunk = min(CHUNK, max(_MIN_CHUNK, int(rate * self._timeout / 20)))
        return bool(changed)

    def add_chunks(self, pool: str, id_: bytes, rest: memoryview) -> None:
        number = 0
        while rest:
            number += 1
            data = rest[: self.chunk]
            rest = rest[len(data) :]
            self.send(sql.ADD_CHUNK, pool, id_, number, data)
