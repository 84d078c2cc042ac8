"""Advisory locks in a real PostgreSQL: the suites, and what connections, tables and users do."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import psycopg
import pytest

from laila.errors import BadConfig, LockTimeout, LockUnavailable
from laila.locks import connect, postgres_lock
from laila.locks.postgres_lock import PostgresService, lock_key
from laila.servers.postgres_session import PostgresSession, PostgresSessions
from tests.locks.lock_conformance import SOON
from tests.locks.served import ServedLock
from tests.locks.servers import PASSWORD, PostgresServer, query, reload, running, started
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("postgres")]


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    yield from running(PostgresServer)


class TestPostgresLock(ServedLock):
    server_class = PostgresServer
    client = "psycopg"
    extra = "postgres"

    @pytest.fixture
    def raw(self, server: PostgresServer) -> Iterator[psycopg.Connection]:
        """The server as its administrator sees it."""
        with closing(psycopg.connect(server.url, autocommit=True)) as connection:
            yield connection

    def protected(self) -> tuple[Any, str, str]:
        server = started(PostgresServer)
        return server, server.lock_url, server.lock_url.replace(PASSWORD, PASSWORD[::-1])

    @staticmethod
    def backends(raw: psycopg.Connection) -> int:
        found = raw.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'laila'"
        ).fetchone()
        assert found is not None
        return int(found[0])

    def lift_timeout(self, service: Any, patch: pytest.MonkeyPatch) -> None:
        super().lift_timeout(service, patch)
        results = PostgresSession.read_results  # a session keeps the timeout with which it was opened
        patch.setattr(
            PostgresSession,
            "read_results",
            lambda session, most, stop: results(session, max(most, SOON), stop),
        )
        patch.setitem(service.sessions._parameters, "connect_timeout", int(SOON))

    def count_waiters(self, server: Any, service: Any, name: str) -> int:
        key = lock_key(service.lock(name).state) & 0xFFFFFFFF
        return len(query(server, f"SELECT pid FROM pg_locks WHERE objid = {key} AND NOT granted"))  # noqa: S608  # a number

    def test_probes_keep_a_hold_for_longer_than_its_ttl(self, url):
        clock = ManualClock()
        with connect(url, clock=clock) as service, service.lock("a") as hold:
            clock.advance(3 * service.ttl)
            assert not hold.wait_lost(0)

    @pytest.mark.parametrize("shared", [False, True])
    def test_a_lock_that_is_granted_as_the_wait_times_out_is_released(self, url, raw, monkeypatch, shared):
        """The server fails the statement although it has granted the lock, which then outlives the transaction."""
        execute = PostgresSession.execute
        clock = ManualClock()

        def timing_out(session: PostgresSession, sql: str, *values: Any, **options: Any) -> Any:
            if "pg_try_advisory_lock" in sql:
                sql = "SELECT false"
            elif "lock_timeout" in sql:
                sql += "; DO $$ BEGIN RAISE lock_not_available; END $$"
                clock.jump(SOON)
            return execute(session, sql, *values, **options)

        monkeypatch.setattr(PostgresSession, "execute", timing_out)
        with connect(url, clock=clock) as service:
            with pytest.raises(LockTimeout):
                service.lock("a").acquire(SOON, shared=shared)
            key = lock_key(service.lock("a").state)
            assert raw.execute("SELECT pg_try_advisory_xact_lock(%s)", [key]).fetchone() == (True,)

    def test_a_paused_holder_keeps_it(self, service, other):
        """A connection lives on while its process is stopped: nobody overtakes it, and it has lost nothing."""
        token = other("acquire", "a", SOON)
        other.stop()
        assert service.lock("a").try_acquire() is None
        other.go_on()
        assert other("loss", "a") == ""
        assert service.lock("a").holder().token == token

    def test_a_connection_that_ends_loses_the_hold(self, service, another, raw):
        """Another one gets it with a greater token; release is quiet."""
        hold = service.lock("a").acquire(0)
        raw.execute("SELECT pg_terminate_backend(%s)", [hold._session.announced_pid])
        with another.lock("a").acquire(SOON) as later:
            assert later.token > hold.token
            assert hold.wait_lost(SOON, grace=0)
            assert hold.lost
            assert "connection ended" in hold.loss
            hold.release()
            assert not later.lost

    def test_a_lock_that_was_taken_away_and_given_to_another_is_lost(self, service, another, raw):
        """Where somebody else has a later token, the hold is lost, whatever its own connection believes."""
        hold = service.lock("a").acquire(0)
        hold._session.execute("SELECT pg_advisory_unlock_all()")
        with another.lock("a").acquire(SOON):
            assert "another client" in hold.loss

    def test_idle_connections_that_ended_are_replaced(self, service, raw):
        """The server may end what is idle: the next acquisition, or question, opens a new one."""
        lock = service.lock("a")
        for ask in (lambda: lock.acquire(0).release(), lock.holder):
            lock.acquire(0).release()
            wait_until(lambda: self.backends(raw) == 1)  # one that was ended is listed for a while yet
            raw.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'laila'"
            )
            ask()

    def test_a_waiter_whose_connection_ended_waits_on(self, service, another, raw):
        """It has a new connection, and gets the lock when it is free."""
        queued = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
        with service.lock("a").acquire(0) as hold, ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(another.lock("a").acquire, SOON)
            wait_until(lambda: raw.execute(queued).fetchone())
            (first,) = raw.execute(queued).fetchone()
            raw.execute("SELECT pg_terminate_backend(%s)", [first])
            wait_until(lambda: raw.execute(queued).fetchone() not in (None, (first,)))
            hold.release()
            waiting.result(SOON).release()

    def test_few_connections_stay_open_and_none_after_closing(self, service, raw):
        """As many as there are holds; a handful stays for the next ones."""
        holds = [service.lock(f"a{each}").acquire(0) for each in range(8)]
        wait_until(lambda: self.backends(raw) == 8)  # those of the test before may still be listed
        for hold in holds:
            hold.release()
        wait_until(lambda: self.backends(raw) == 4)
        service.close()
        wait_until(lambda: self.backends(raw) == 0)

    def test_a_wait_that_was_given_up_ends_at_the_server(self, server, raw):
        """Closing a service takes its statement out of the server's queue, which does not look itself here."""
        url = server.locks_at(ttl=600, prefix="queue/")
        with connect(url) as service, service.lock("a").acquire(0), ThreadPoolExecutor(1) as pool:
            theirs = connect(url)
            waiting = pool.submit(theirs.lock("a").acquire)
            queued = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
            wait_until(lambda: raw.execute(queued).fetchone() == (1,))
            theirs.close()
            wait_until(lambda: raw.execute(queued).fetchone() == (0,))
            assert isinstance(waiting.exception(SOON), LockUnavailable)

    def test_names_with_the_same_hash_exclude_each_other_and_nothing_worse(self, server, monkeypatch):
        """A collision of 64 bits: over-exclusion, with tokens and holders of each name for itself."""
        monkeypatch.setattr(postgres_lock, "lock_key", lambda text: 7)
        with (
            connect(server.locks_at(prefix="same/")) as service,
            connect(server.locks_at(prefix="same/")) as another,
        ):
            with service.lock("a").acquire(0) as hold:
                assert another.lock("b").try_acquire() is None
                assert another.lock("b").holder() is None
                assert another.lock("a").holder().token == hold.token
            with another.lock("b").acquire(0) as later:
                assert service.lock("a").holder() is None
                assert not later.lost

    def test_a_user_who_may_not_make_the_table_is_told(self, own):
        """LockUnavailable with the server's reason, and the lock is free for who may."""
        with closing(psycopg.connect(own.url, autocommit=True)) as raw:
            raw.execute(f"CREATE USER weak PASSWORD '{PASSWORD}'")
        with connect(own.lock_url.replace("laila:", "weak:")) as weak, connect(own.lock_url) as service:
            with pytest.raises(LockUnavailable, match=r"permission denied.*grant this user CREATE"):
                weak.lock("a").acquire(0)
            service.lock("a").acquire(SOON).release()

    def test_a_server_that_only_reads_is_refused(self, own):
        """Nobody can be given a token there."""
        reload(own, "default_transaction_read_only", "on")
        with connect(own.lock_url) as service, pytest.raises(LockUnavailable, match="read-only"):
            service.lock("a").acquire(0)

    def test_a_token_rises_when_the_table_was_dropped(self, service, raw):
        """It is at least the server's microseconds since the epoch; and a hold is not lost for that."""
        with service.lock("a").acquire(0) as hold:
            raw.execute("DROP TABLE laila_locks")
            assert not hold.lost
        with service.lock("a").acquire(0) as later:
            assert later.token > hold.token

    def test_addresses(self):
        """Several hosts, ports and whatever libpq takes; what is given beats what we would set."""
        found = PostgresSessions(
            "postgresql://me:p%40ss@one:1,two:2/db?application_name=x", timeout=5, silence=10
        )
        server = found.server
        assert server.secret == "p@ss"  # noqa: S105  # of nobody
        assert found._parameters["application_name"] == "x"
        assert found._parameters["tcp_user_timeout"] == 10000
        assert "p@ss" not in f"{found!r} {server!r}"
        assert str(server) == "the PostgreSQL server at one:1,two:2"

    @pytest.mark.parametrize(
        "url", ["postgresql://h/?unheard=of", "postgresql://h/%zz", "postgresql://[::1/x"]
    )
    def test_addresses_that_cannot_be_used(self, url):
        """BadConfig at once."""
        with pytest.raises(BadConfig):
            PostgresService(url)
