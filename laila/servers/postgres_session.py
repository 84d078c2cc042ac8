"""Sessions with a PostgreSQL server, through psycopg, for locks and pools. Requests time out and can be cancelled.

Strategy: psycopg's own `execute` waits without a limit. So statements are sent, and their results awaited, through its
`pq` layer. A session serves one operation at a time, and at most MAX_CONNECTIONS operations run at once.

A backend, the server's process for a connection, does not notice a closed connection while it waits. So:
- A statement that gives up is cancelled, and its connection is closed.
- A cancellation can get lost, and a client can vanish. So each statement names its client and its timeout in a comment,
  and each new session first ends the backends that are overdue. If too many of its client's remain, it does no work.
- A commit whose wait for a standby is cancelled, by anyone, succeeds with a warning. Here it fails, as `unknown`.

A proxy may send a SELECT to a standby, which lags behind and has its own locks. Every statement tells pgpool-II not to
do that, and `read` refuses the answer of a standby behind any other proxy.

After a switchover, the former primary may keep its connections, as a standby behind a pooler or with
`default_transaction_read_only`. So every `read` checks both. A session is *outdated* once any other has found its
server like that, or has reached another server at the same address. That is how those that only wait learn of it.

A forked child never uses its parent's connections: they are kept unused, and the child opens its own.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import secrets
import select
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from laila.errors import BadConfig
from laila.servers.server_address import LOGIN_ADVICE, ServerAddress, UnsuitableServerError
from laila.system.runtime import forks, interrupts
from laila.system.runtime.green_threads import require_poll

if TYPE_CHECKING:
    from psycopg.errors import Diagnostic
    from psycopg.pq.abc import PGresult

SLICE = 0.25
"""Seconds after which a waiter checks whether to continue."""
MAX_TRIES = 5
"""Maximum number of restarts of a transaction."""
MAX_CONNECTIONS = 10
"""Maximum number of operations of a pool or a lock service that run at once. Others wait for their turn."""
CANCEL_TIMEOUT = 1.0
"""Seconds that the server gets to receive a cancellation, and again to end the statement."""
EXAMPLE = "postgresql://user:password@host:5432/database"
INSUFFICIENT_PRIVILEGE = "42501"
_INVALID_AUTHORIZATION = "28"
LOCK_TIMED_OUT = "55P03"
_CANCELLED = "57014"
_READ_ONLY = "25006"
_IDLE_TOO_LONG = "25P03"
_REFUSALS = ("0A", "2", "3", "4", "53", "54", "55", "P0", _CANCELLED)
"""SQLSTATEs and classes of errors that abort a transaction. A proxy's error or an I/O error may follow a commit."""
_RETRY_SQLSTATES = ("40001", "40P01")
"""The server ended a transaction because of another one."""
SYNCHRONOUS_COMMIT = (
    "set_config('synchronous_commit', "
    "coalesce(nullif(current_setting('synchronous_commit'), 'off'), 'on'), true) "
    "|| set_config('client_min_messages', 'warning', true)"
)
"""An SQL expression that makes the commit of its transaction wait for the disk, and keeps stricter settings. It is part
of each transaction, because a reload changes open sessions and a pooler swaps them. It also makes sure that the server
sends its warning about an unconfirmed commit."""
_END_OVERDUE = r"""
SELECT count(*) FILTER (WHERE tag[1] = $1 AND state = 'active' AND wait_event IS DISTINCT FROM 'advisory'),
  count(CASE WHEN wait_event = 'SyncRep' AND seconds > 2 * tag[2]::float8
    OR wait_event = 'ClientRead' AND (backend_xid IS NOT NULL OR state = 'idle in transaction (aborted)')
    THEN pg_terminate_backend(pid) END)
FROM pg_stat_activity, regexp_match(query, '^[^;'']{0,30}/[*]laila ([0-9a-f]+) ([0-9]+[.][0-9]+)[*]/') AS tag,
  date_part('epoch', now() - state_change) AS seconds
WHERE usename = session_user AND datname = current_database() AND seconds > tag[2]::float8
"""
"""Counts the overdue backends of one client, and ends those of any client that no timeout of the server covers: they
wait for a standby, or for the rest of a message."""
_CONFIGURE = (
    "SELECT set_config(name, value, false) FROM pg_settings JOIN json_each_text($1::json) ON name = key"
)
SERVER_STARTED = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint"
_ROLE = "pg_is_in_recovery(), current_setting('default_transaction_read_only') = 'on'"
_USE_PRIMARY = "connect to the primary; behind a proxy, turn off load balancing for this user"
TO_PRIMARY = b"/*NO LOAD BALANCE*/ "
"""pgpool-II sends a statement that starts with this comment to the primary."""

Value = str | bytes | memoryview | int | float


class UnconfirmedError(TimeoutError):
    """A commit is visible on the primary, but a failover could lose it."""

    def __init__(self) -> None:
        super().__init__("no synchronous standby has confirmed the commit")


class NotPrimaryError(UnsuitableServerError):
    """The server is a standby, or is read-only."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem, _USE_PRIMARY, "EROFS")


class Failed(Exception):
    """A statement that failed, or an answer that did not come. Locks and pools raise an error of laila instead."""

    def __init__(self, error: BaseException, sqlstate: str = "", *, aborted: bool = False) -> None:
        super().__init__(f"{error} (SQLSTATE {sqlstate})" if sqlstate else str(error))
        self.error = error
        self.sqlstate = sqlstate
        self.aborted = aborted
        """Whether the server has said that it rolled the transaction back."""
        self.unknown = False
        """Whether a change may have been made that must not be made twice."""

    @property
    def lost(self) -> bool:
        """Whether the connection ended, so that a new one may work."""
        if self.sqlstate:
            return self.sqlstate.startswith(("57P", "08", _IDLE_TOO_LONG))
        return not isinstance(self.error, TimeoutError)

    @property
    def denied(self) -> bool:
        """Whether the server has rejected the login, or the user lacks a privilege."""
        if self.sqlstate:
            return self.sqlstate.startswith((_INVALID_AUTHORIZATION, INSUFFICIENT_PRIVILEGE))
        # libpq gives no SQLSTATE for a failed login, but it tells whether the server got as far as the password.
        login = getattr(self.error, "pgconn", None)
        return login is not None and bool(login.needs_password or login.used_password)

    @property
    def advice(self) -> str:
        """What the user can do about the failure."""
        if isinstance(self.error, UnconfirmedError):
            return "start the standby, or remove it from synchronous_standby_names"
        if isinstance(self.error, TimeoutError):
            return "check that it is running, and see in pg_stat_activity what its sessions wait for"
        if self.sqlstate == _READ_ONLY:
            return _USE_PRIMARY
        if self.sqlstate == INSUFFICIENT_PRIVILEGE:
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

    idle, interval = _keepalives(silence)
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
        advice = (
            "the option locks= is only for a lock service" if "locks=" in url else f"write it as {EXAMPLE}"
        )
        raise BadConfig(f"this is not a valid PostgreSQL address; {advice}") from None
    return {**defaults, **given, "client_encoding": "utf8"}


def _server(parameters: dict[str, Any]) -> ServerAddress:
    hosts = str(parameters.get("host") or parameters.get("hostaddr") or "localhost").split(",")
    ports = str(parameters.get("port") or 5432).split(",")
    ports = ports * len(hosts) if len(ports) == 1 else ports
    where = ",".join(f"{host}:{port}" for host, port in zip(hosts, ports, strict=False))
    return ServerAddress("PostgreSQL", where, str(parameters.get("password") or ""))


def _keepalives(silence: float) -> tuple[int, int]:
    """Return the keep-alive idle time and probe interval in seconds, chosen to add up to about `silence`."""
    return max(1, int(silence / 2)), max(1, int(silence / 4))


def lost_client_settings(silence: float) -> dict[str, object]:
    """Return the settings with which a server ends a session about `silence` seconds after its client has vanished."""
    idle, interval = _keepalives(silence)
    return {
        "client_connection_check_interval": int(silence * 1000),
        "tcp_user_timeout": int(silence * 1000),
        "tcp_keepalives_idle": idle,
        "tcp_keepalives_interval": interval,
        "tcp_keepalives_count": 2,
    }


class PostgresSession:
    """One connection, for one thread at a time. Raises Failed and NotPrimaryError."""

    def __init__(self, parameters: dict[str, Any], timeout: float, client: str, *, must_write: bool) -> None:
        import psycopg
        from psycopg.adapt import PyFormat, Transformer

        require_poll("a connection to PostgreSQL")
        self.broken = False
        """Whether the connection must be closed, not used again."""
        self.held = False
        """Whether a lock of the session outlives the operation that took it."""
        self.id = secrets.token_hex(16)
        """A random name, with which the session can mark its backend at the server."""
        self.owns_backend = False
        """Whether no pooler is in between, so that statements stay prepared. `find_backend` sets it."""
        self.server_started = 0
        """When the server was started, which tells it apart from others. `find_backend` sets it."""
        self._must_write = must_write
        self._timeout = timeout
        self._tag = f"/*laila {client} {timeout:.3f}*/ ".encode()
        self._prepared: dict[object, bytes] = {}
        """The name of each prepared statement, by its text and its types."""
        self._unnamed: object = None
        """The text and the types of the unnamed prepared statement, if it can run again."""
        self._unconfirmed = threading.Event()
        self._failures = (psycopg.Error, OSError)
        try:
            self._connection = psycopg.connect(**parameters, autocommit=True)
        except self._failures as error:
            if "session is read-only" in str(error):  # libpq's answer to `target_session_attrs`
                raise NotPrimaryError(str(error)) from None
            raise Failed(error, getattr(error, "sqlstate", "") or "") from error
        self._pg = self._connection.pgconn
        self._pq = psycopg.pq
        self._adapter = Transformer(self._connection)
        self._format = PyFormat.AUTO
        self._connection.add_notice_handler(partial(_note_unconfirmed, self._unconfirmed))
        forks.connected.add(self)

    @property
    def announced_pid(self) -> int:
        """The process id that the server reported at login. A connection pooler reports a made-up one."""
        return self._pg.backend_pid

    def fileno(self) -> int:
        """Return the descriptor of the connection's socket."""
        return self._pg.socket

    def find_backend(self) -> None:
        """Ask the server who it is, and whether a pooler is in between."""
        ((pid, self.server_started),) = self.read(f"SELECT pg_backend_pid(), {SERVER_STARTED}")
        self.owns_backend = pid == self.announced_pid

    def require_primary(self) -> None:
        """Raise NotPrimaryError unless the server is the primary."""
        self.read("SELECT true")

    def configure(self, settings: dict[str, object]) -> None:
        """Change those of the backend's settings that this server has. A pooler would pass them on to other clients."""
        self.execute(_CONFIGURE, json.dumps(settings))

    def read(self, sql: str, *values: Value, **options: Any) -> list[tuple[Any, ...]]:
        """Return the rows of a SELECT whose first column is never null. `options` are those of `execute`.

        Raises NotPrimaryError if the answer may be stale.
        """
        return self.read_with("true", sql, *values, **options)[1]

    def read_with(
        self, condition: str, sql: str, *values: Value, **options: Any
    ) -> tuple[bool, list[tuple[Any, ...]]]:
        """Return the value of an SQL condition, and the rows that `read` would return."""
        # One statement, because a proxy chooses the server for each. The join gives a row even if `sql` gives none.
        checked = f"SELECT * FROM (SELECT {condition}, {_ROLE}) AS server LEFT JOIN ({sql}) AS result ON true"  # noqa: S608 - ours
        rows = self.execute(checked, *values, **options).rows
        if not rows:
            return False, []
        holds, is_standby, is_read_only = rows[0][:3]
        if is_standby:
            raise NotPrimaryError("a standby answered, and its data may be stale")
        if is_read_only and self._must_write:
            raise NotPrimaryError("it is read-only, and its data may be stale")
        return bool(holds), [row[3:] for row in rows if row[3] is not None]

    def execute(
        self,
        sql: str,
        *values: Value,
        allowed: tuple[str, ...] = (),
        timeout: float | None = None,
        stop: Callable[[], bool] = lambda: False,
        cached: bool = False,
    ) -> QueryResult:
        """Return the answer to a statement, or to several without values. SQLSTATEs in `allowed` are empty answers.

        The call waits at most `timeout` seconds without progress; None means the timeout of the address. When `stop()`
        becomes true, the statement is cancelled, and the answer is empty. The server keeps the plan of a `cached`
        statement if it can, so that plan must suit tables of any size.
        """
        try:
            self._send(TO_PRIMARY + self._tag + sql.encode(), values, cached and self.owns_backend)
            results = self.read_results(self._timeout if timeout is None else timeout, stop)
            if self._unconfirmed.is_set():
                raise UnconfirmedError
            return self._answer(results, allowed)
        except self._failures as error:
            aborted = self._cancel()
            raise Failed(
                UnconfirmedError() if self._unconfirmed.is_set() else error, aborted=aborted
            ) from error
        except BaseException:  # such as Ctrl-C
            began = time.monotonic()
            self._cancel()
            if time.monotonic() - began >= CANCEL_TIMEOUT:
                interrupts.note_silence()
            raise

    def _send(self, statement: bytes, values: tuple[Value, ...], cached: bool) -> None:
        if not values:
            self._unnamed = None
            self._pg.send_query(statement)
            return
        adapter = self._adapter
        binary = self._pq.Format.BINARY  # for the results, because bytes as text are twice as long
        raw = adapter.dump_sequence(values, [self._format] * len(values))
        key = statement, adapter.types
        if cached:
            if key not in self._prepared:
                self._prepared[key] = self._parse(b"laila_%d" % len(self._prepared), statement)
            self._pg.send_query_prepared(self._prepared[key], raw, adapter.formats, binary)
        elif self._pg.transaction_status == self._pq.TransactionStatus.INTRANS:
            # A transaction's idle timeout covers only the first message of a request, so that must be the large one.
            if key != self._unnamed:
                self._parse(b"", statement)
                self._unnamed = key
            self._pg.send_query_prepared(b"", raw, adapter.formats, binary)
        else:
            self._pg.send_query_params(statement, raw, adapter.types, adapter.formats, binary)

    def _parse(self, name: bytes, statement: bytes) -> bytes:
        """Prepare a statement for the values that were dumped last, and return its name."""
        self._pg.send_prepare(name, statement, self._adapter.types)
        self._answer(self.read_results(self._timeout, lambda: False), ())
        return name

    def commit(self, sql: str = "COMMIT", *values: Value) -> QueryResult:
        """Commit the transaction, or run a statement as one. Raises Failed, which is `unknown` unless it is aborted."""
        try:
            return self.execute(sql, *values, cached=True)
        except Failed as failed:
            failed.unknown = not failed.aborted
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
                self._cancel()
                return []
            poller.register(self._pg.socket, select.POLLIN | (select.POLLOUT if waiting else 0))
            if poller.poll(max(0.0, min(SLICE, until - time.monotonic())) * 1000):
                until = time.monotonic() + timeout
            elif time.monotonic() >= until:
                raise TimeoutError("it did not answer in time")
            self._pg.consume_input()

    def _cancel(self) -> bool:
        """End the running statement, if there is one, and return whether the server has reported a rollback."""
        import psycopg

        # Before version 17, libpq cancels without a timeout. There the next session ends the statement.
        is_running = self._pg.transaction_status == self._pq.TransactionStatus.ACTIVE
        if not is_running or not psycopg.capabilities.has_cancel_safe():
            return False
        try:
            with contextlib.suppress(*self._failures):
                self._connection.cancel_safe(timeout=CANCEL_TIMEOUT)
                self._answer(self.read_results(CANCEL_TIMEOUT, lambda: False), ())
        except Failed as failed:
            return failed.aborted
        finally:
            self.broken = True  # the signal may arrive late, and hit another statement
        return False

    def _answer(self, results: list[PGresult], allowed: tuple[str, ...]) -> QueryResult:
        """Return the answer of the last statement. Raises Failed when one failed."""
        status = self._pq.ExecStatus
        field = self._pq.DiagnosticField
        for result in results:
            if result.status in (status.FATAL_ERROR, status.BAD_RESPONSE):
                sqlstate = (result.error_field(field.SQLSTATE) or b"").decode()
                if sqlstate in allowed:
                    return QueryResult([], 0)
                message = result.error_field(field.MESSAGE_PRIMARY) or b"the connection ended"
                is_panic = result.error_field(field.SEVERITY_NONLOCALIZED) == b"PANIC"
                aborted = sqlstate.startswith(_REFUSALS) and not is_panic
                raise Failed(RuntimeError(message.decode(errors="replace")), sqlstate, aborted=aborted)
        if not results:
            return QueryResult([], 0)
        self._adapter.set_pgresult(results[-1])
        rows = self._adapter.load_rows(0, results[-1].ntuples, tuple)
        self._adapter.set_pgresult(None)  # an idle session must not keep a large result
        return QueryResult(rows, results[-1].command_tuples or 0)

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


def _note_unconfirmed(unconfirmed: threading.Event, notice: Diagnostic) -> None:
    # The warning has no SQLSTATE of its own, and its text is translated.
    if notice.source_function == "SyncRepWaitForLSN":
        unconfirmed.set()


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
        self._timed_out_at = -math.inf
        self._primary: object = None
        self._server_started: int | None = None
        """That of the newest session; None once its server has turned out not to be the primary."""
        self.leave_to_parent()
        forks.connected.add(self)

    def leave_to_parent(self) -> None:
        """Start as a new client without running operations, as a forked child must."""
        self._client = secrets.token_hex(8)
        self._turns = threading.Semaphore(MAX_CONNECTIONS)
        self._queue = threading.Lock()

    def use[Result](self, operation: Callable[[PostgresSession], Result]) -> Result:
        """Run `operation` with a session of its own, and return its result. Raises Failed.

        It is retried once, on a new connection, if the old one was lost before a `commit`, or led to a former primary.
        It is retried up to MAX_TRIES times after a serialization failure or a deadlock.
        """
        turns = self._turns
        self._wait_for_turn()
        try:
            return self._run(operation)
        except Failed as failed:
            if not failed.sqlstate or failed.sqlstate == LOCK_TIMED_OUT:
                self._timed_out_at = time.monotonic()
            raise
        finally:
            turns.release()

    def _wait_for_turn(self) -> None:
        """Wait for as long as the running operations make progress. Once one has failed to, the timeout applies."""
        began = time.monotonic()
        with self._queue:  # or a thread that has just had its turn would overtake those that wait
            while self._timed_out_at < began or time.monotonic() < began + self._timeout:
                if self._turns.acquire(timeout=SLICE):
                    return
        raise Failed(TimeoutError(f"all {MAX_CONNECTIONS} connections are waiting for it"))

    def _run[Result](self, operation: Callable[[PostgresSession], Result]) -> Result:
        lost = False
        ended = 0
        while True:
            session = self._take(fresh=lost)
            try:
                result = operation(session)
            except Failed as failed:
                session.close()
                was_demoted = failed.sqlstate == _READ_ONLY
                if was_demoted:
                    self.leave_server_of(session)
                if failed.sqlstate in _RETRY_SQLSTATES and ended < MAX_TRIES:
                    ended += 1
                elif (failed.lost or was_demoted) and not failed.unknown and not lost:
                    lost = True
                else:
                    raise
            except NotPrimaryError:
                session.close()
                self.leave_server_of(session)
                if lost:
                    raise
                lost = True
            except BaseException:
                session.close()
                raise
            else:
                if not session.held:
                    self.release(session)
                return result

    def is_outdated(self, session: PostgresSession) -> bool:
        """Return whether a session is known not to lead to the primary. This sends no request."""
        return session.server_started != self._server_started

    def leave_server_of(self, session: PostgresSession) -> None:
        """Make all sessions with the server of this one outdated."""
        if not self.is_outdated(session):
            self._server_started = None
        self._close_outdated()

    def _close_outdated(self) -> None:
        for session in filter(self.is_outdated, self._idle.copy()):
            with contextlib.suppress(ValueError):  # another thread has taken it
                self._idle.remove(session)
                session.close()

    def _take(self, *, fresh: bool) -> PostgresSession:
        with contextlib.suppress(IndexError):
            while not fresh:
                session = self._idle.pop()
                if session.alive() and not self.is_outdated(session):
                    return session
                session.close()
        session = self.open()
        try:
            overdue = session.execute(_END_OVERDUE, self._client, allowed=(INSUFFICIENT_PRIVILEGE,)).rows
            if overdue and overdue[0][0] >= MAX_CONNECTIONS:
                raise Failed(TimeoutError(f"it has not yet ended {overdue[0][0]} statements that timed out"))
            self._prepare(session)
        except BaseException:
            session.close()
            raise
        return session

    def open(self) -> PostgresSession:
        """Like `connect`, but the session knows its backend and its server."""
        session = self.connect()
        try:
            session.find_backend()
        except BaseException:
            session.close()
            raise
        self._server_started = session.server_started
        self._close_outdated()
        return session

    def connect(self) -> PostgresSession:
        """Return a new session that is not prepared; the caller closes it. Raises Failed."""
        target = self._parameters["target_session_attrs"]
        if "," in self.server.where and target in ("read-write", "primary"):
            return self._find_primary()
        return PostgresSession(
            self._parameters, self._timeout, self._client, must_write=target == "read-write"
        )

    def _find_primary(self) -> PostgresSession:
        """Return a session with the first of several hosts that can write, starting with the last one that could.

        libpq would choose by the login, which a pooler answers from its cache, even after a failure or a promotion.
        """
        import psycopg
        from psycopg.conninfo import conninfo_attempts

        try:
            hosts = conninfo_attempts({**self._parameters, "target_session_attrs": "any"})
        except psycopg.Error as error:
            raise Failed(error) from error
        errors: list[Exception] = []
        for host in sorted(hosts, key=lambda host: host != self._primary):
            try:
                with contextlib.ExitStack() as stack:
                    session = PostgresSession(host, self._timeout, self._client, must_write=True)
                    stack.callback(session.close)
                    session.require_primary()
                    self._primary = host
                    stack.pop_all()
                    return session
            except (Failed, NotPrimaryError) as error:
                errors.append(error)
        reasons = "; ".join(map(str, errors))
        if any(isinstance(error, NotPrimaryError) for error in errors):
            raise NotPrimaryError(reasons)
        raise Failed(psycopg.OperationalError(reasons))

    def release(self, session: PostgresSession) -> None:
        """Return a session to the pool if it is still usable, and otherwise close it."""
        session.held = False
        if session.broken or self.is_outdated(session):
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
