"""PostgreSQL advisory locks, using psycopg: a connection for each hold, and a row with the fencing token for each name.

Strategy: the lock is `pg_advisory_lock`, or its shared form, on a 64-bit hash of prefix and name. The server queues the
waiters, and releases the lock when the connection ends. Under the lock, the row of the name in table `laila_locks` gets
the next token and the holder's record. `pg_locks`, not the row, shows whether that holder still has the lock.

Rules
- One connection holds one lock, so each hold needs one (mind the server's max_connections); a few are kept for the next
  ones. At most MAX_WAITERS waiters of a service queue at the server. Others poll until one of those places is free.
- Two names with the same hash (one chance in 10^19 for a pair) exclude each other; this causes needless waits only.
- A wait lasts at most as long as its caller allows, plus one request.
- A lock belongs to a backend, the server's process for one connection. A pooler in transaction mode shares backends
  between clients, and each of them would get the same lock again. So a session claims its backend by a setting, is
  refused if another session has claimed it, and locks only in a statement that finds its own claim there.
- Behind a pooler, the server's keep-alives reach only the pooler. There a hold is a lease: the server ends a session
  that is idle for `ttl` seconds.
- Either way, the server keeps a lock for `ttl` seconds after it last heard from the holder. So each hold is probed by a
  query three times per `ttl`. That keeps a pooled session busy, and tells `wait_lost` how long the holder may go on.
- A former primary keeps its locks, but they exclude nobody on the new one. So a probe also checks the server's role,
  and while there are waiters, who cannot ask, another session does that for them.
- Tokens come from a row, not from a sequence: after a crash `nextval` can return a number a second time.

Limit: a hold lasts as long as its connection. Without a pooler, a holder that is stopped keeps it. A holder whose
machine failed, or was cut off, loses it after about `ttl` seconds, and its next `lost` or `check` reports that. After a
restart or a failover the server does not have the locks; the tokens are in a table, and still increase.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from laila.errors import LockUnavailable
from laila.locks.base import Deadline, Hold, Holder, Lock, LockCapabilities, LockService
from laila.locks.callers import holder_record
from laila.locks.leases import LEASED, RENEWALS_PER_LEASE, Lease, LeaseRenewer
from laila.locks.lock_server import ActiveRequests, ServerSettings
from laila.servers.postgres_schemas import begin_creation, has_lock_table
from laila.servers.postgres_session import (
    LOCK_TIMED_OUT,
    MAX_CONNECTIONS,
    SLICE,
    SYNCHRONOUS_COMMIT,
    Failed,
    NotPrimaryError,
    PostgresSession,
    PostgresSessions,
    lost_client_settings,
)
from laila.servers.server_address import UnsuitableServerError, client_library, split
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.interrupts import clean_up

MAX_IDLE_CONNECTIONS = 4
"""Maximum number of idle connections that are kept for the next hold."""
NO_TABLE = "42P01"
MAX_WAITERS = MAX_CONNECTIONS - 2
"""The most connections that may wait for locks. Some stay free, or a holder could not take a second lock."""
POOLER_WAIT = 1.0
"""Seconds that the test of a pooler waits for a second backend."""
_CLAIMED_BY = "current_setting('laila.session', true)"
_CLAIM = f"SELECT set_config('laila.session', $1, false) WHERE coalesce({_CLAIMED_BY}, '') = ''"
_TIMEOUTS = (
    "statement_timeout",
    "idle_session_timeout",
    "idle_in_transaction_session_timeout",
    "transaction_timeout",
)
"""The settings with which a server would end a hold or a wait."""
_CREATE = """
CREATE TABLE laila_locks (
  name text PRIMARY KEY, token bigint NOT NULL, node text NOT NULL, host text NOT NULL, pid bigint NOT NULL,
  since double precision NOT NULL, purpose text NOT NULL, backend integer NOT NULL)
"""
_ISSUE_TOKEN = f"""
INSERT INTO laila_locks AS old (name, token, node, host, pid, since, purpose, backend)
VALUES ($1, (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, $2, $3, $4::bigint, $5::float8, $6,
        pg_backend_pid())
ON CONFLICT (name) DO UPDATE SET token = greatest(old.token + 1, excluded.token), node = excluded.node,
  host = excluded.host, pid = excluded.pid, since = excluded.since, purpose = excluded.purpose,
  backend = excluded.backend
RETURNING token, {SYNCHRONOUS_COMMIT}
"""  # noqa: S608  # it has no values
_LOCKS = """
  l.locktype = 'advisory' AND l.granted AND l.objsubid = 1 AND l.classid = $1::bigint::oid AND l.objid = $2::bigint::oid
  AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""
_HOLDER = f"""
SELECT r.node, r.host, r.pid, r.since, r.purpose, r.token FROM laila_locks r JOIN pg_locks l ON l.pid = r.backend
WHERE r.name = $3 AND l.mode = 'ExclusiveLock' AND {_LOCKS}
"""  # noqa: S608  # it has no values
_HOLD = f"SELECT coalesce({_CLAIMED_BY}, ''), (SELECT token FROM laila_locks WHERE name = $1)"  # noqa: S608  # it has no values
_HOLD_WITHOUT_TABLE = f"SELECT coalesce({_CLAIMED_BY}, ''), 0"
_READERS = f"SELECT count(*) FROM pg_locks l WHERE l.mode = 'ShareLock' AND {_LOCKS}"  # noqa: S608  # it has no values


class PostgresService(LockService):
    """Locks in PostgreSQL 12 or later. Create it with `connect`, which describes the options. It connects on first use.

    The URL is `postgresql://user@host/database?locks=advisory`, with any libpq options. `ttl` is the time after which
    the lock of a holder whose machine has failed is released. The table `laila_locks` is created if it is missing. A
    database has one, and a login whose search path does not lead to it is refused. Raises BadConfig.

    A connection pooler must be in session mode. In transaction mode, acquiring a lock raises LockUnavailable. Behind a
    pooler, holds are leases, which `capabilities` shows after the first use. See docs/operate/servers.md.
    """

    kind = "postgresql"
    capabilities = LockCapabilities(leased=False, survives_holder_pause=True)

    def __init__(
        self, url: str, *, node: str = "", clock: Clock = SYSTEM, **options: float | str | None
    ) -> None:
        self.settings, address = ServerSettings.parse(url, options)
        address = split("a lock service", address, ("locks",), {})[1]  # see `is_advisory`
        super().__init__(node, clock)
        client_library("the postgresql lock service", "psycopg", "postgres")
        ttl = self.settings.ttl
        timeout = self.settings.timeout
        self.sessions = PostgresSessions(
            address, timeout=timeout, silence=ttl, max_idle=MAX_IDLE_CONNECTIONS, prepare=self._prepare
        )
        self.server = self.sessions.server
        self._where = self.server.where
        self._pooler_tested = False
        self._after_fork()

    def _after_fork(self) -> None:
        self._active = ActiveRequests[Deadline]()
        self._waiters = threading.Semaphore(MAX_WAITERS)
        self.probed = ActiveRequests[PostgresHold]()
        self._waiting = ActiveRequests[PostgresSession]()
        self._is_checking_role = False
        self.prober = LeaseRenewer(self._probe_all, self._is_idle, self.ttl / RENEWALS_PER_LEASE, self.clock)

    def _is_idle(self) -> bool:
        return not self.probed.snapshot() and not self._waiting.snapshot()

    @property
    def ttl(self) -> float:
        return self.settings.ttl

    def _probe_all(self) -> float:
        for hold in self.probed.snapshot():
            hold.start_probe()
        if self._waiting.snapshot() and not self._is_checking_role:
            self._is_checking_role = True
            self.clock.start(self._check_role, "laila-probe")
        return self.ttl / RENEWALS_PER_LEASE

    def _check_role(self) -> None:
        try:
            with contextlib.suppress(
                Failed, UnsuitableServerError
            ):  # only the effect on `is_outdated` matters
                self.sessions.use(PostgresSession.require_primary)
        finally:
            self._is_checking_role = False

    def _prepare(self, session: PostgresSession) -> None:
        """Claim the backend of a new session; only then change its settings, which a pooler would pass on to others."""
        _claim_backend(session)
        if not session.owns_backend and not self._pooler_tested:
            self.check_pooler(session)
            self._pooler_tested = True
        settings = {**dict.fromkeys(_TIMEOUTS, 0), **lost_client_settings(self.settings.ttl)}
        if not session.owns_backend:
            self.capabilities = LEASED
            settings["idle_session_timeout"] = int(self.settings.ttl * 1000)
        session.configure(settings)
        has_lock_table(session, "laila_locks")

    def check_pooler(self, session: PostgresSession) -> None:
        """Refuse a pooler in transaction mode before the first lock, which might never be released there.

        Such a pooler gives the idle backend of `session` to a second client, or gives `session` another one.
        """
        # A pooler in session mode may have no capacity for a second client, so a failure says nothing against it.
        with contextlib.suppress(Failed), contextlib.closing(self.sessions.connect()) as second:
            _claim_backend(second, POOLER_WAIT)
        for _ in range(2):  # with round robin, every other statement may reach the right backend
            _on_own_backend(session, "true")

    def _state_for(self, name: str) -> str:
        """Return the name's row in the table."""
        return self.settings.prefix + name

    def use[Result](self, operation: Callable[[PostgresSession], Result]) -> Result:
        """Run `operation` with a dedicated connection and return its result. Raises LockUnavailable."""
        try:
            return self.sessions.use(operation)
        except UnsuitableServerError as error:
            failure = self.server.cannot_lock(error, advice=error.advice, refused=error.is_permanent)
        except Failed as failed:
            failure = self.unavailable(failed)
        raise failure

    def unavailable(self, failed: Failed) -> LockUnavailable:
        return self.server.cannot_lock(failed.error, str(failed), failed.advice, refused=failed.denied)

    def _disconnect(self) -> None:
        self._active.drain(self.settings.timeout + SLICE)  # waiters notice the close within SLICE seconds
        self.prober.close(self.settings.timeout)
        self.sessions.close()

    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> PostgresHold | None:
        self._active.add(deadline)
        try:
            while True:
                hold = self.use(lambda session: self._acquire_in(session, lock, deadline, shared, purpose))
                if hold is not None or deadline.expired:
                    return hold
                # Pause, but no longer than until a place in the server's queue is free.
                if self._waiters.acquire(timeout=deadline.remaining(SLICE)):
                    self._waiters.release()
                self.require_open()
        finally:
            self._active.discard(deadline)

    def _acquire_in(
        self, session: PostgresSession, lock: Lock, deadline: Deadline, shared: bool, purpose: str
    ) -> PostgresHold | None:
        if not self._try_lock(session, lock.state, deadline, shared):
            return None
        hold = PostgresHold(self, session, lock, shared, purpose)
        if shared:
            hold.token = self._last_token(session, lock.state)
        else:
            hold.token = self._issue_token(session, lock.state, hold.since, purpose)
        session.held = True
        self.probed.add(hold)
        self.prober.wake()
        return hold

    def _try_lock(self, session: PostgresSession, row: str, deadline: Deadline, shared: bool) -> bool:
        """Try to get the lock; return whether the session has it."""
        suffix = "_shared" if shared else ""
        if _on_own_backend(session, f"pg_try_advisory_lock{suffix}({lock_key(row)})"):
            return True
        if deadline.expired or not self._waiters.acquire(blocking=False):
            return False
        try:
            self._waiting.add(session)
            self.prober.wake()
            return self._wait_for_lock(session, row, deadline, suffix)
        finally:
            self._waiting.discard(session)
            self._waiters.release()

    def _wait_for_lock(self, session: PostgresSession, row: str, deadline: Deadline, suffix: str) -> bool:
        left = None if deadline.timeout is None else deadline.remaining(deadline.timeout)
        milliseconds = 0 if left is None else max(1, min(math.ceil(left * 1000), 2**31 - 1))
        granted = _on_own_backend(
            session,
            f"pg_advisory_lock{suffix}({lock_key(row)}) IS NOT NULL",
            before=f"SET LOCAL lock_timeout = {milliseconds}; ",
            allowed=(LOCK_TIMED_OUT,),
            timeout=math.inf if left is None else left + self.settings.timeout,
            stop=lambda: deadline.cancelled or self.closed or self.sessions.is_outdated(session),
        )
        self.require_open()
        if not granted and not session.broken:
            # A wait may fail after the lock was granted (docs/evidence/postgres-lock-timeout-keeps-advisory-lock.sh).
            _on_own_backend(session, "pg_advisory_unlock_all() IS NOT NULL")
        return granted

    def _issue_token(self, session: PostgresSession, row: str, since: float, purpose: str) -> int:
        """Write the next token and the holder's record into the row; return the token."""
        values = (row, *holder_record(self.node, since, purpose))
        answer = session.execute(_ISSUE_TOKEN, *values, allowed=(NO_TABLE,))
        if not answer.rows:
            begin_creation(session)
            if not has_lock_table(session, "laila_locks"):
                session.execute(_CREATE)
            session.execute("COMMIT")
            answer = session.execute(_ISSUE_TOKEN, *values)
        return int(answer.rows[0][0])

    def _last_token(self, session: PostgresSession, row: str) -> int:
        rows = _read(session, "SELECT token FROM laila_locks WHERE name = $1", row)
        return int(rows[0][0]) if rows else 0

    def _inspect(self, lock: Lock) -> tuple[Holder | None, str]:
        key_halves = lock_key(lock.state) >> 32 & 0xFFFFFFFF, lock_key(lock.state) & 0xFFFFFFFF

        def query(sql: str, *values: str | int) -> list[tuple[Any, ...]]:
            return self.use(lambda session: _read(session, sql, *values))

        if rows := query(_HOLDER, *key_halves, lock.state):
            return Holder(*rows[0]), ""
        readers = query(_READERS, *key_halves)[0][0]
        return None, f"{readers} shared holders" if readers else ""


def _read(session: PostgresSession, sql: str, *values: str | int) -> list[tuple[Any, ...]]:
    """Return the rows of a query, or none if the database has no table of locks yet."""
    try:
        return session.read(sql, *values)
    except Failed as failed:
        if failed.sqlstate != NO_TABLE:
            raise
    return session.read(sql, *values) if has_lock_table(session, "laila_locks") else []


def _claim_backend(session: PostgresSession, timeout: float | None = None) -> None:
    """Mark the session's backend as its own. Raises UnsuitableServerError."""
    if not session.read(_CLAIM, session.id, timeout=timeout):
        raise _shared_backend()


def _on_own_backend(session: PostgresSession, condition: str, before: str = "", **options: Any) -> bool:
    """Evaluate an SQL condition only on the backend that the session claimed. Raises UnsuitableServerError elsewhere.

    `before` is SQL for the same transaction. `options` are those of `session.execute`; without an answer it is false.
    """
    sql = f"{before}SELECT CASE WHEN {_CLAIMED_BY} = '{session.id}' THEN {condition} END"
    rows = session.execute(sql, **options).rows
    if rows == [(None,)]:
        raise _shared_backend()
    return rows == [(True,)]


def _shared_backend() -> UnsuitableServerError:
    return UnsuitableServerError(
        "a pooler shares its sessions between clients, so two of them could hold one lock",
        "connect to the server itself, set pool_mode = session and keep the default server_reset_query, or move all "
        "holders from ?locks=advisory to ?pool=laila, whose locks work in any mode",
    )


def lock_key(text: str) -> int:
    """Return a BLAKE2b hash as a signed 64-bit number, the form that advisory locks need."""
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big", signed=True)


class PostgresHold(Hold):
    """An advisory lock held by one connection. `lost` queries the server, and treats a timeout as a lost lock."""

    def __init__(
        self, service: PostgresService, session: PostgresSession, lock: Lock, shared: bool, purpose: str
    ) -> None:
        super().__init__(lock, 0, shared, service.clock.wall(), purpose)
        self._service = service
        self._session = session
        self._socket = session.fileno()
        self._session_lock = threading.Lock()
        self._is_probing = False
        self._lease = Lease(service.clock.boot(), service.ttl, service.clock)  # the token's query follows

    def start_probe(self) -> None:
        """Renew the lease by a query, in a thread of its own: one silent connection must not delay the others."""
        if not self._is_probing and not self._loss:
            self._is_probing = True
            self._service.clock.start(self._probe, "laila-probe")

    def _probe(self) -> None:
        # It has no timeout: giving up closes the connection, which would release the lock without any grace.
        patient_until = SYSTEM.boot() + self._service.settings.timeout

        def is_unwanted() -> bool:
            return bool(self._loss or self._released.locked()) and SYSTEM.boot() >= patient_until

        with self._session_lock:
            if reason := self._query_loss(math.inf, is_unwanted):
                self._lease.invalidate(reason)
            else:
                self._is_probing = False

    def _remaining(self) -> float:
        if self._session_lock.acquire(blocking=False):
            try:
                if not self._released.locked() and not self._session.alive():
                    # The server has sent a message, which usually means that it has ended the session.
                    self._service.prober.wake(0)
            finally:
                self._session_lock.release()
        return self._lease.remaining

    def _check_loss(self) -> str:
        timeout = self._service.settings.timeout
        if not self._session_lock.acquire(timeout=timeout):  # a probe waits for the server
            return self._lease.loss
        try:
            return self._query_loss(timeout, lambda: False)
        finally:
            self._session_lock.release()

    def _query_loss(self, timeout: float, stop: Callable[[], bool]) -> str:
        """Ask the server why the lock is no longer held; "" while it is. The caller holds `_session_lock`."""
        if self._released.locked():  # the session may serve another hold by now
            return "it was released"
        if self._session.broken:
            return self._lease.loss or "its connection ended"
        sent = self._service.clock.boot()
        read = partial(self._session.read, timeout=timeout, stop=stop)
        try:
            rows = read(_HOLD, self._lock.state, allowed=(NO_TABLE,))
            if not rows and not self._session.broken:
                rows = read(_HOLD_WITHOUT_TABLE)
            if self._service.sessions.is_outdated(self._session):
                raise NotPrimaryError("its address leads to another server")
        except NotPrimaryError as error:
            self._session.close()
            self._service.sessions.leave_server_of(self._session)
            return f"its server is no longer the primary ({error})"
        except Failed as failed:
            self._session.close()  # a server that still runs releases the lock now, not at `release`
            return f"its connection ended ({self._service.unavailable(failed)})"
        if stop():
            self._session.close()
            return "the server did not answer in time"
        for claim, token in rows:
            if claim != self._session.id:
                return "a pooler gave its connection to another client"
            if (token or 0) > self.token:
                return "another client has taken it"
        self._lease.renewed(sent)
        return ""

    def _descriptor(self) -> int:
        return self._socket

    def _unlock(self) -> None:
        clean_up(self._unlock_at_server)

    def _unlock_at_server(self) -> None:
        self._service.probed.discard(self)
        with self._session_lock:  # waits for a query in progress; later ones see the release
            session = self._session
        suffix = "_shared" if self.shared else ""
        unlocked = False
        try:
            with contextlib.suppress(Failed, UnsuitableServerError):
                unlock = f"pg_advisory_unlock{suffix}({lock_key(self._lock.state)})"
                unlocked = not session.broken and _on_own_backend(session, unlock)
        finally:
            session.broken = not unlocked  # then closing the connection releases the lock
            self._service.sessions.release(session)
