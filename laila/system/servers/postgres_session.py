"""Sessions with a PostgreSQL server, through psycopg, for locks and pools. Requests time out and can be cancelled.

Strategy: psycopg's own `execute` waits without a limit. So statements are sent, and their results awaited, through its
`pq` layer. A session serves one operation at a time, so there are as many connections as operations that run at once.
When an answer did not come, or was cancelled, the session is broken: the server may still be working on the statement.
Closing the connection makes the server end the transaction and release the locks.

A proxy may send a SELECT to a standby, which lags behind and has its own locks. Every statement tells pgpool-II not to
do that, and `read` refuses the answer of a standby behind any other proxy.

A forked child never uses its parent's connections: they are kept unused, and the child opens its own.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import select
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from laila.errors import BadConfig
from laila.system import forks
from laila.system.green_threads import require_poll
from laila.system.servers.server_address import LOGIN_ADVICE, ServerAddress, UnsuitableServerError

if TYPE_CHECKING:
    from psycopg.abc import Transformer
    from psycopg.pq.abc import PGresult

SLICE = 0.25
"""Seconds after which a waiter checks whether to continue."""
MAX_TRIES = 5
"""Maximum number of restarts of a transaction."""
EXAMPLE = "postgresql://user:password@host:5432/database"
_INSUFFICIENT_PRIVILEGE, _INVALID_AUTHORIZATION = "42501", "28"
_RETRY_SQLSTATES = ("40001", "40P01")
"""The server ended a transaction because of another one."""
SYNCHRONOUS_COMMIT = (
    "set_config('synchronous_commit', "
    "coalesce(nullif(current_setting('synchronous_commit'), 'off'), 'on'), true)"
)
"""An SQL expression that makes the commit of its transaction wait for the disk, and keeps stricter settings. It is part
of each transaction, because a reload changes open sessions and a pooler swaps them."""
_USE_PRIMARY = "connect to the primary; behind a proxy, turn off load balancing for this user"
TO_PRIMARY = b"/*NO LOAD BALANCE*/ "
"""pgpool-II sends a statement that starts with this comment to the primary."""

Result = TypeVar("Result")


class Failed(Exception):
    """A statement that failed, or an answer that did not come. Locks and pools raise an error of laila instead."""

    def __init__(self, error: BaseException, sqlstate: str = "") -> None:
        super().__init__(f"{error} (SQLSTATE {sqlstate})" if sqlstate else str(error))
        self.error = error
        self.sqlstate = sqlstate
        self.unknown = False
        """Whether a change may have been made that must not be made twice."""

    @property
    def lost(self) -> bool:
        """Whether the connection ended, so that a new one may work."""
        if self.sqlstate:
            return self.sqlstate[:3] == "57P" or self.sqlstate[:2] == "08"
        return not isinstance(self.error, TimeoutError)

    @property
    def advice(self) -> str:
        """What the user can do about it."""
        if self.sqlstate == _INSUFFICIENT_PRIVILEGE:
            return (
                "grant this user CREATE on the schema, so that it can create laila's tables, or SELECT, INSERT, UPDATE "
                "and DELETE on those that exist"
            )
        refused = self.sqlstate and not self.lost and not self.sqlstate.startswith(_INVALID_AUTHORIZATION)
        return "see its log" if refused else LOGIN_ADVICE


class QueryResult(NamedTuple):
    """The rows as Python values, and the number of changed rows."""

    rows: list[tuple[Any, ...]]
    changed: int


def _parameters(url: str, timeout: float, silence: float) -> dict[str, Any]:
    """Return the parameters for libpq. Raises BadConfig, whose message contains no password."""
    import psycopg
    from psycopg.conninfo import conninfo_to_dict

    idle, interval = keepalives(silence)
    defaults = {
        "connect_timeout": max(2, math.ceil(timeout)),
        "keepalives_idle": idle,
        "keepalives_interval": interval,
        "keepalives_count": 2,
        "tcp_user_timeout": int(silence * 1000),
        "application_name": "laila",
        "target_session_attrs": "read-write",
    }
    try:
        given = conninfo_to_dict(url)
        if not url.strip():
            raise psycopg.ProgrammingError("it is empty")
    except psycopg.Error:
        raise BadConfig(f"this is not a valid PostgreSQL address; write it as {EXAMPLE}") from None
    return {**defaults, **given, "client_encoding": "utf8"}


def _server(parameters: dict[str, Any]) -> ServerAddress:
    hosts = str(parameters.get("host") or parameters.get("hostaddr") or "localhost").split(",")
    ports = str(parameters.get("port") or 5432).split(",")
    ports = ports * len(hosts) if len(ports) == 1 else ports
    where = ",".join(f"{host}:{port}" for host, port in zip(hosts, ports, strict=False))
    return ServerAddress("PostgreSQL", where, str(parameters.get("password") or ""))


def keepalives(silence: float) -> tuple[int, int]:
    """Return the keep-alive idle time and probe interval in seconds, chosen to add up to about `silence`."""
    return max(1, int(silence / 2)), max(1, int(silence / 4))


class PostgresSession:
    """One connection, for one thread at a time. Raises Failed, or UnsuitableServerError for a standby."""

    def __init__(self, parameters: dict[str, Any], timeout: float) -> None:
        import psycopg

        require_poll("a connection to PostgreSQL")
        self.broken = False
        """Whether the connection must be closed, not used again."""
        self.held = False
        """Whether a lock of the session outlives the operation that took it."""
        self.id = secrets.token_hex(16)
        """A random name, with which the session can mark its backend at the server."""
        self._timeout = timeout
        self._failures = (psycopg.Error, OSError)
        try:
            self._connection = psycopg.connect(**parameters, autocommit=True)
        except self._failures as error:
            if "session is read-only" in str(error):  # libpq's answer to `target_session_attrs`
                raise UnsuitableServerError(str(error), _USE_PRIMARY, "EROFS") from None
            raise Failed(error, getattr(error, "sqlstate", "") or "") from error
        self._pg = self._connection.pgconn
        forks.connected.add(self)

    @property
    def announced_pid(self) -> int:
        """The process id that the server reported at login. A connection pooler reports a made-up one."""
        return self._pg.backend_pid

    def read(self, sql: str, *values: str | bytes | int, **options: Any) -> list[tuple[Any, ...]]:
        """Return the rows of a SELECT whose first column is never null. `options` are those of `execute`.

        Raises UnsuitableServerError if a standby answered.
        """
        # One statement, because a proxy chooses the server for each. The join gives a row even if `sql` gives none.
        checked = f"SELECT * FROM pg_is_in_recovery() AS standby LEFT JOIN ({sql}) AS result ON true"  # noqa: S608 - ours
        rows = self.execute(checked, *values, **options).rows
        if rows and rows[0][0]:
            raise UnsuitableServerError(
                "a standby answered, and its data may be stale",
                _USE_PRIMARY,
                "EROFS",
            )
        return [row[1:] for row in rows if row[1] is not None]

    def execute(
        self,
        sql: str,
        *values: str | bytes | memoryview | int | float,
        allowed: tuple[str, ...] = (),
        timeout: float | None = None,
        stop: Callable[[], bool] = lambda: False,
    ) -> QueryResult:
        """Return the answer to a statement, or to several without values. SQLSTATEs in `allowed` are empty answers.

        The call waits at most `timeout` seconds without progress; None means the timeout of the address. When `stop()`
        becomes true, the statement is cancelled, and the answer is empty.
        """
        from psycopg.adapt import PyFormat, Transformer
        from psycopg.pq import Format

        adapter = Transformer(self._connection)
        statement = TO_PRIMARY + sql.encode()
        try:
            if values:  # the results are binary too, because bytes as text are twice as long
                raw = adapter.dump_sequence(values, [PyFormat.AUTO] * len(values))
                self._pg.send_query_params(statement, raw, adapter.types, adapter.formats, Format.BINARY)
            else:
                self._pg.send_query(statement)
            results = self.read_results(self._timeout if timeout is None else timeout, stop)
            return _answer(adapter, results, allowed)
        except self._failures as error:
            raise Failed(error) from error

    def commit(self) -> None:
        """Commit the transaction. Raises Failed, which is `unknown` unless the server has asked for a retry."""
        try:
            self.execute("COMMIT")
        except Failed as failed:
            failed.unknown = failed.sqlstate not in _RETRY_SQLSTATES
            raise

    def read_results(self, timeout: float, stop: Callable[[], bool]) -> list[PGresult]:
        """Return all results; the time limit starts again whenever data was sent or received."""
        self.broken = True  # until all results are here
        results: list[PGresult] = []
        poller = select.poll()
        until = time.monotonic() + timeout
        while True:
            waiting = self._pg.flush()
            if not self._pg.is_busy():
                result = self._pg.get_result()
                if result is None:
                    self.broken = False
                    return results
                results.append(result)
                continue
            if stop():
                # Still broken: the signal may arrive late and hit another statement. When it fails, closing the
                # connection ends the statement, later.
                with contextlib.suppress(*self._failures):
                    self._connection.cancel_safe(timeout=self._timeout)
                return []
            poller.register(self._pg.socket, select.POLLIN | (select.POLLOUT if waiting else 0))
            if poller.poll(max(0.0, min(SLICE, until - time.monotonic())) * 1000):
                until = time.monotonic() + timeout
            elif time.monotonic() >= until:
                raise TimeoutError("it did not answer in time")
            self._pg.consume_input()

    def notifications(self, timeout: float) -> list[bytes]:
        """Return the payloads that have come after a LISTEN, or none after `timeout` seconds."""
        try:
            notifications = list(iter(self._pg.notifies, None))
            poller = select.poll()
            poller.register(self._pg.socket, select.POLLIN)
            if not notifications and poller.poll(timeout * 1000):
                self._pg.consume_input()
                notifications = list(iter(self._pg.notifies, None))
        except self._failures as error:
            raise Failed(error) from error
        return [notification.extra for notification in notifications]

    def alive(self) -> bool:
        """Whether the connection looks usable, without a request: a server that ended it has sent a message."""
        if self.broken:
            return False
        poller = select.poll()
        try:
            poller.register(self._pg.socket, select.POLLIN)
        except self._failures:
            return False
        return not poller.poll(0)

    def close(self) -> None:
        """Close the connection; the server ends its transaction and releases its locks."""
        self.broken = True
        if self not in forks.inherited:
            self._connection.close()

    def leave_to_parent(self) -> None:
        """Close the copy of the parent's socket in a forked child, without sending anything through it."""
        self.broken = True
        forks.inherited.append(self)
        forks.connected.discard(self)  # after another fork, the number may belong to another file
        with contextlib.suppress(*self._failures):
            os.close(self._pg.socket)


def _answer(adapter: Transformer, results: list[PGresult], allowed: tuple[str, ...]) -> QueryResult:
    """Return the answer of the last statement. Raises Failed when one failed."""
    from psycopg.pq import DiagnosticField, ExecStatus

    answer = QueryResult([], 0)
    for result in results:
        if result.status in (ExecStatus.FATAL_ERROR, ExecStatus.BAD_RESPONSE):
            sqlstate = (result.error_field(DiagnosticField.SQLSTATE) or b"").decode()
            if sqlstate in allowed:
                return QueryResult([], 0)
            message = result.error_field(DiagnosticField.MESSAGE_PRIMARY) or b"the connection ended"
            raise Failed(RuntimeError(message.decode(errors="replace")), sqlstate)
        adapter.set_pgresult(result)
        answer = QueryResult(adapter.load_rows(0, result.ntuples, tuple), result.command_tuples or 0)
    return answer


class PostgresSessions:
    """The sessions of a lock service or a pool, opened as needed; at most `max_idle` idle ones are kept. Thread-safe.

    A statement may take `timeout` seconds without progress. Keep-alives detect a server that is dead for about
    `silence` seconds. `prepare` is called with each new session. Raises BadConfig.
    """

    def __init__(
        self,
        url: str,
        *,
        timeout: float,
        silence: float,
        max_idle: float = math.inf,
        prepare: Callable[[PostgresSession], None] = lambda session: None,
    ) -> None:
        self._parameters = _parameters(url, timeout, silence)
        self.server = _server(self._parameters)
        self._timeout = timeout
        self._prepare = prepare
        self._max_idle = max_idle
        self._idle: list[PostgresSession] = []

    def use(self, operation: Callable[[PostgresSession], Result]) -> Result:
        """Run `operation` with a session of its own, and return its result. Raises Failed.

        It is retried once, on a new connection, if the old one was lost before a `commit`. It is retried up to
        MAX_TRIES times after a serialization failure or a deadlock.
        """
        lost, ended = False, 0
        while True:
            session = self._take(fresh=lost)
            try:
                result = operation(session)
            except Failed as failed:
                session.close()
                if failed.sqlstate in _RETRY_SQLSTATES and ended < MAX_TRIES:
                    ended += 1
                elif failed.lost and not failed.unknown and not lost:
                    lost = True
                else:
                    raise
            except BaseException:
                session.close()
                raise
            else:
                if not session.held:
                    self.release(session)
                return result

    def _take(self, *, fresh: bool) -> PostgresSession:
        with contextlib.suppress(IndexError):
            while not fresh:
                session = self._idle.pop()
                if session.alive():
                    return session
                session.close()
        session = self.connect()
        try:
            self._prepare(session)
        except BaseException:
            session.close()
            raise
        return session

    def connect(self) -> PostgresSession:
        """Return a new session that is not prepared; the caller closes it. Raises Failed."""
        return PostgresSession(self._parameters, self._timeout)

    def release(self, session: PostgresSession) -> None:
        """Return a session to the pool if it is still usable, and otherwise close it."""
        session.held = False
        if session.broken:
            session.close()
        else:
            self._idle.append(session)
            self._trim()

    def _trim(self) -> None:
        with contextlib.suppress(IndexError):
            while len(self._idle) > self._max_idle:
                self._idle.pop().close()

    def close(self) -> None:
        """Close all sessions; those in use are closed when they come back."""
        self._max_idle = 0
        self._trim()
