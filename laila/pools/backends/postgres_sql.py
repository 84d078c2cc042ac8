"""The tables and statements of the PostgreSQL pool. In every statement, $1 is the pool and $2 an id or a list of ids.

A commit becomes visible without a standby's confirmation if its wait is cancelled or the server restarts. A failover
would lose it, so nobody may rely on it. On a server with synchronous standbys, a change therefore adds a *marker* for
each of its entries, and removes that after the confirmation. A marker is a row of the pool `NAME/unconfirmed`, whose id
is the entry's id and the transaction's. Standbys confirm commits in order, so any later commit confirms a marked one.
"""

# ruff: noqa: S608  # values are never formatted into these statements

from __future__ import annotations

import functools
from collections.abc import Iterable

from laila.servers.postgres_session import SERVER_STARTED, SYNCHRONOUS_COMMIT

SCHEMA = """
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
_SYNCS = """current_setting('fsync') = 'on' OR (
  current_setting('synchronous_standby_names') = 'walproposer' AND current_setting('synchronous_commit') <> 'local'
) OR to_regproc('aurora_version') IS NOT NULL"""
"""Whether a commit reaches a disk. In Neon and Aurora it waits for their storage nodes, whatever `fsync` says."""
HAS_STANDBY = (
    "current_setting('synchronous_standby_names') <> '' AND current_setting('synchronous_commit') <> 'local'"
)

# -- changes of one row. Each is completed with the condition on which it may run.

_INSERT = (
    "INSERT INTO laila_records AS stored SELECT $1::text, $2, $3, $4, $5, $6, $7 WHERE {} "
    "ON CONFLICT (pool, id) DO "
)
INSERT_OR_KEEP = _INSERT + "NOTHING"
INSERT_OR_REPLACE = _INSERT + (
    "UPDATE SET digest = excluded.digest, size = excluded.size, content = excluded.content, name = excluded.name"
)
INSERT_OR_REPLACE_UNCHUNKED = INSERT_OR_REPLACE + " WHERE stored.size = length(stored.content)"
UPDATE_IF = (
    "UPDATE laila_records SET digest = $4, size = $5, content = $6, name = $7 "
    "WHERE {} AND pool = $1 AND id = $2 AND key = $3 AND digest = $8"
)
DELETE = "DELETE FROM laila_records WHERE {} AND pool = $1 AND id = $2"
DELETE_IF = DELETE + " AND digest = $3"

# -- chunks

_WANTED = "unnest($2::text::bytea[]) AS wanted (id)"
DROP_CHUNKS = "DELETE FROM laila_chunks WHERE pool = $1 AND id = $2"
ADD_CHUNK = "INSERT INTO laila_chunks VALUES ($1, $2, $3, $4)"
FIRST_CHUNK = (
    "SELECT size, content, (SELECT coalesce(sum(length(data)), 0)::bigint FROM laila_chunks "
    "WHERE pool = $1 AND id = $2) FROM laila_records WHERE pool = $1 AND id = $2"
)
NEXT_CHUNK = "SELECT data FROM laila_chunks WHERE pool = $1 AND id = $2 AND number = $3"

# -- surveys, which take keys apart as applications.py does. Here $2 is the id of a record to leave out.

_IS_ROW = "(substring(key FOR 6) = 'laila-' AND substring(key FROM length(key) - 9) = '@table_row')"
IS_APPLICATION_ENTRY = "substring(key FROM length(key) - 17) = '@application_entry'"
_DIRECTORY = "split_part(encode(substring(key FOR 256), 'escape'), '/', 1)"
_APPLICATION = (
    f"CASE WHEN {IS_APPLICATION_ENTRY} THEN {_DIRECTORY} "
    f"WHEN {_IS_ROW} THEN split_part({_DIRECTORY}, '@', 2) ELSE '' END"
)
_SPACE = f"CASE WHEN {_IS_ROW} THEN split_part(substring({_DIRECTORY} FROM 7), '@', 1) ELSE '' END"
_RECORDS = "FROM laila_records WHERE pool = $1 AND id <> $2"
FREE_PLANNING = "set_config('enable_seqscan', 'on', true) || set_config('plan_cache_mode', 'auto', true)"
"""Undoes for one transaction the settings of a session that make every statement use an index."""
NAMES_AFTER = (
    "SELECT name, key FROM laila_records WHERE pool = $1 AND name <> '' AND name > $2 ORDER BY name LIMIT $3"
)
APPLICATIONS = (
    f"SELECT convert_to(owner, 'UTF8') FROM (SELECT DISTINCT {_APPLICATION} AS owner {_RECORDS}) AS found"
)


def _records_of(application: str) -> str:
    """Return the source of an application's records, whose name is $3. It lets the server use the index of names."""
    if not application:
        return f"{_RECORDS} AND NOT {IS_APPLICATION_ENTRY} AND convert_to({_APPLICATION}, 'UTF8') = $3"
    return (
        f"{_RECORDS} AND name <> '' AND ("
        f"(name >= $3 || '/'::bytea AND name < $3 || '0'::bytea AND {IS_APPLICATION_ENTRY}) OR "
        f"(name >= 'laila-' AND name < 'laila.' AND {_IS_ROW} AND convert_to({_APPLICATION}, 'UTF8') = $3))"
    )


def amounts(application: str) -> str:
    """Return the query for each space's name, count and bytes. $4 is the pattern of the keys that have a selector."""
    own_key = "substring(key FOR length(key) - 18)" if application else "key"
    is_counted = (
        f"CASE WHEN position('@' IN {own_key}) = 0 OR {_IS_ROW} THEN true "
        f"ELSE encode({own_key}, 'escape') !~ $4::text END"
    )
    return (
        f"SELECT convert_to(space, 'UTF8'), number, size FROM ("
        f"SELECT {_SPACE} AS space, count(*) FILTER (WHERE {is_counted}) AS number, sum(size)::bigint AS size "
        f"{_records_of(application)} GROUP BY 1) AS found"
    )


def largest(application: str) -> str:
    """Return the query for the sizes and the keys of the $4 largest records."""
    return f"SELECT size, key {_records_of(application)} ORDER BY size DESC LIMIT $4"


# -- markers

EVERY_ENTRY = bytes(32)
"""The id that is marked for a change of the whole pool."""
_MARKERS = "$1::text || '/unconfirmed'"
_MARK = f"INSERT INTO laila_records SELECT {_MARKERS}, {{}} || int8send(txid_current()), '', '', 0, '', ''"
MARK = f"{_MARK.format('id')} FROM {_WANTED} RETURNING id"
UNMARK = f"""
DELETE FROM laila_records WHERE ctid = ANY (ARRAY(SELECT marker.ctid FROM {_WANTED}, LATERAL (
  SELECT ctid FROM laila_records WHERE pool = {_MARKERS} AND id = wanted.id FOR UPDATE SKIP LOCKED) AS marker))
"""
UNMARK_LAZILY = f"{UNMARK} AND set_config('synchronous_commit', 'off', true) = 'off'"
ALL_MARKERS = f"SELECT id FROM laila_records WHERE pool = {_MARKERS}"
MARKERS = f"""
SELECT marker.id FROM {_WANTED}, LATERAL (
  {ALL_MARKERS} AND id > wanted.id AND id < wanted.id || decode('ff', 'hex') OFFSET 0) AS marker
"""


def array(ids: Iterable[bytes]) -> str:
    """Return a list of ids as one value."""
    return "{" + ",".join(f'"\\\\x{each.hex()}"' for each in ids) + "}"


def rows(columns: str) -> str:
    """Return the query for the id and these columns of some entries. OFFSET forces one lookup for each id."""
    return (
        f"SELECT wanted.id, found.* FROM {_WANTED}, "
        f"LATERAL (SELECT {columns} FROM laila_records WHERE pool = $1 AND id = wanted.id OFFSET 0) AS found"
    )


def channel(listening_lock: int) -> str:
    return f"laila_{listening_lock}"


LISTENER_LEFT = "left"
"""The notification that the listening lock is free."""


def take_listening_lock(lock: int) -> str:
    """Return the query for whether it has taken the lock, and whether a listener has it rather than some writers."""
    return f"SELECT pg_try_advisory_lock({lock}), NOT pg_try_advisory_xact_lock_shared({lock})"


def leave_listening_lock(lock: int) -> str:
    return f"SELECT pg_advisory_unlock({lock}), pg_notify('{channel(lock)}', '{LISTENER_LEFT}')::text"


def limits(timeout: float) -> str:
    """Return an expression that limits its transaction, also behind a pooler.

    A silent client loses its transaction after half the timeout, so that a writer who waits for it still succeeds.
    """
    return (
        f"set_config('lock_timeout', '{timeout * 1000:.0f}', true) || "
        f"set_config('idle_in_transaction_session_timeout', '{timeout * 500:.0f}', true)"
    )


def _server(timeout: float, listening_lock: int) -> str:
    return (
        f"SELECT {_SYNCS} AS syncs, {HAS_STANDBY} AS has_standby, "
        f"NOT pg_try_advisory_xact_lock_shared({listening_lock}) AS has_listener, "
        f"{SYNCHRONOUS_COMMIT} || {limits(timeout)} AS settings"
    )


def begin(timeout: float, listening_lock: int) -> str:
    """Return the statements that begin a change. Their row has `syncs`, `has_standby`, `has_listener`, `settings`."""
    return f"BEGIN ISOLATION LEVEL READ COMMITTED; {_server(timeout, listening_lock)}"


@functools.lru_cache(64)
def whole_transaction(change: str, timeout: float, listening_lock: int) -> str:
    """Return one statement with everything that a change of one row needs.

    Its row begins with whether the entry has changed, and the marker or null. If the server's settings do not allow
    this form, it has no row and no effect.
    """
    return f"""
WITH server AS MATERIALIZED ({_server(timeout, listening_lock)}),
suitable AS (SELECT * FROM server WHERE syncs AND current_setting('transaction_isolation') = 'read committed'),
changed AS ({change.format("EXISTS (TABLE suitable)")} RETURNING 1),
marker AS ({_MARK.format("$2")} FROM suitable WHERE has_standby RETURNING id)
SELECT EXISTS (TABLE changed), (TABLE marker),
  (SELECT pg_notify('{channel(listening_lock)}', encode($2, 'hex'))::text FROM changed WHERE has_listener)
FROM suitable
"""


IDENTITY = f"""
SELECT {SERVER_STARTED},
       convert_to(current_database(), 'UTF8'),
       convert_to(coalesce(
         (SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('laila_records')),
         current_schema(), ''), 'UTF8'),
       convert_to(coalesce(host(inet_server_addr()), ''), 'UTF8')
"""
"""The server's start time, the database and schema of the pools, and the server's address.

The start time tells servers apart without any privilege, even if one is a copy of the other with its system identifier.
"""
