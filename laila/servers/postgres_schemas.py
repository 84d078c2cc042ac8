"""Which schema of a PostgreSQL database has a table of laila.

A search path may depend on the login: the default one begins with a schema of the user's name. Two logins with one
address would then each create a table, and never see each other. So a session is refused, with the name of the other
schema, unless it finds the table that all logins mean. It does not simply use that one, because the owner of a table
can run code as whoever writes to it.
"""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import quote

from laila.servers.postgres_session import PostgresSession
from laila.servers.server_address import UnsuitableServerError

CREATION_LOCK = 7810199112030212205
_COPIES = """
SELECT quote_ident(nspname), array_position(current_schemas(false), nspname),
  nspname = 'public' OR EXISTS (SELECT FROM pg_roles WHERE rolname = nspname) OR EXISTS (
    SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting
    WHERE setting LIKE 'search\\_path=%' AND strpos(setting, nspname) > 0),
  nspname = current_user OR path.source IN ('user', 'database user'),
  path.source IN ('client', 'session') AND strpos(path.setting, '$user') = 0
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace, pg_settings AS path
WHERE relname = $1 AND relpersistence <> 't' AND path.name = 'search_path'
ORDER BY pg_class.oid
"""


class _Copy(NamedTuple):
    """A table of the wanted name, as one session sees it."""

    schema: str
    position: int | None
    """Its place in the session's search path, if it is there and the user may use it."""
    is_default_of_some_login: bool
    depends_on_login: bool
    """Whether another login would have another search path in its place."""
    address_has_path: bool


def has_pool_table(session: PostgresSession, table: str) -> bool:
    """Return whether the session finds the table. Raises UnsuitableServerError if other logins would use another.

    An address with a search path of its own is the same for all logins, so it may have its own table.
    """
    copies = _copies(session, table)
    own = _first_in_path(copies)
    if not copies or copies[0].address_has_path:
        return own is not None
    if own is None:
        raise _elsewhere(table, copies[0], "or name another schema there for a separate store")
    for other in copies:
        if other != own and other.is_default_of_some_login and own.depends_on_login:
            raise _elsewhere(table, other, f"or name {own.schema} there for the one that this login finds")
    return True


def has_lock_table(session: PostgresSession, table: str) -> bool:
    """Return whether the session finds the table. Raises UnsuitableServerError unless that is the database's oldest.

    Advisory locks belong to the whole database, so their tokens must too.
    """
    copies = _copies(session, table)
    if copies and _first_in_path(copies) != copies[0]:
        raise _elsewhere(table, copies[0], "and use prefix= to keep the locks of two applications apart")
    return bool(copies)


def begin_creation(session: PostgresSession) -> None:
    """Begin a transaction in which no other session creates a table of laila. Raises UnsuitableServerError."""
    session.execute(f"BEGIN ISOLATION LEVEL READ COMMITTED; SELECT pg_advisory_xact_lock({CREATION_LOCK})")
    if not session.read("SELECT current_schema()"):
        raise UnsuitableServerError(
            "no schema in the search path exists and is open to this user",
            "create the schema, or grant this user USAGE on it",
            "EACCES",
        )


def _copies(session: PostgresSession, table: str) -> list[_Copy]:
    return [_Copy(*row) for row in session.read(_COPIES, table)]


def _first_in_path(copies: list[_Copy]) -> _Copy | None:
    in_path = [copy for copy in copies if copy.position is not None]
    return min(in_path, key=lambda copy: copy.position or 0, default=None)


def _elsewhere(table: str, other: _Copy, alternative: str) -> UnsuitableServerError:
    escaped = other.schema.replace("\\", "\\\\").replace(" ", "\\ ")  # the server splits options at spaces
    option = quote(f"-csearch_path={escaped}", safe="")
    return UnsuitableServerError(
        f"the schema {other.schema} has the table {table}, which this login would not use",
        f"grant it USAGE on that schema and access to its tables, and add options={option} to the query of the "
        f"address; {alternative}",
        "EINVAL",
    )
