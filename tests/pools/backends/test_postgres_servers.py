"""Pools and locks on PostgreSQL as it is run in practice: tuned for speed, behind poolers, with a standby."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg
import pytest

from laila.errors import LockTimeout, LockUnavailable, StorageError
from laila.locks import connect, postgres_lock
from laila.pools import PostgresPool
from laila.pools.backends import postgres as postgres_module
from tests.locks.servers import (
    WAIT_TIMEOUT,
    DurablePostgresServer,
    PostgresServer,
    advisory,
    query,
    reload,
    running,
    started,
)
from tests.pools.proxies import PgBouncer, Pgpool, Standby
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("postgres")]

ADVISORY_LOCKS = "SELECT pid FROM pg_locks WHERE locktype = 'advisory'"


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    yield from running(DurablePostgresServer)


# -- durability -------------------------------------------------------------------------------------------


@pytest.fixture
def lazy_server() -> Iterator[PostgresServer]:
    """A server that keeps an asynchronous commit in memory for 10 s, so a crash loses it."""
    for server in running(DurablePostgresServer):
        reload(server, "wal_writer_delay", "10s")
        yield server


def test_entries_survive_a_crash_after_a_reload_turned_synchronous_commit_off(
    lazy_server: PostgresServer,
) -> None:
    with PostgresPool(lazy_server.url) as pool:
        pool["first"] = 0
        reload(lazy_server, "synchronous_commit", "off")
        for number in range(10):
            pool[f"k{number}"] = number
        lazy_server.stop()
        lazy_server.start()
        assert pool.count() == 11


def test_tokens_rise_after_a_crash_without_help_from_the_clock(lazy_server: PostgresServer) -> None:
    """The token is ahead of the clock, as after the clock was set back, so only its row keeps it rising."""
    with connect(advisory(lazy_server.url)) as service:
        service.lock("a").acquire(0).release()
        query(lazy_server, "UPDATE laila_locks SET token = token * 2")
        reload(lazy_server, "synchronous_commit", "off")
        for _ in range(10):
            with service.lock("a").acquire(WAIT_TIMEOUT) as hold:
                pass
        lazy_server.stop()
        lazy_server.start()
        with service.lock("a").acquire(WAIT_TIMEOUT) as later:
            assert later.token > hold.token
        assert query(lazy_server, "SELECT * FROM pg_sequences") == []  # `nextval` can repeat after a crash


@pytest.mark.parametrize(("configured", "used"), [("off", "on"), ("remote_apply", "remote_apply")])
def test_each_commit_is_synchronous_behind_a_pooler(
    server: PostgresServer, configured: str, used: str
) -> None:
    """The pooler resets the session after each transaction, which equals getting another one."""
    query(server, f"ALTER DATABASE postgres SET synchronous_commit = {configured}")
    pooler = started(PgBouncer, server, pool_mode="transaction", server_reset_query_always=1)
    try:
        with PostgresPool(pooler.at(pool="pooled")) as pool:
            pool["k"] = 1
            assert pool["k"] == 1
            assert pool.backend._change(
                "write", lambda session: session.execute("SHOW synchronous_commit")
            ).rows == [(used,)]
    finally:
        pooler.close()
        query(server, "ALTER DATABASE postgres RESET synchronous_commit")


def test_a_server_without_fsync_is_refused_for_writes() -> None:
    for server in running(DurablePostgresServer):
        with PostgresPool(server.url) as pool:
            pool["k"] = "old"
            server.stop()
            server.fsync = "off"
            server.start()
            for use in (lambda: pool.__setitem__("k", "new"), pool.probe):
                with pytest.raises(StorageError, match="set fsync = on") as caught:
                    use()
                assert caught.value.reason == "ENOTSUP"
            assert pool["k"] == "old"

            with psycopg.connect(server.url, autocommit=True) as admin:
                admin.execute("CREATE FUNCTION aurora_version() RETURNS text RETURN '17.5'")
                with PostgresPool(server.url) as on_aurora:
                    on_aurora["k"] = "new"
                admin.execute("DROP FUNCTION aurora_version")

            reload(server, "synchronous_standby_names", "walproposer")  # the settings of Neon
            with PostgresPool(
                server.url
            ) as on_neon:  # no standby confirms a commit here, so nothing is written
                on_neon.backend._change("write", lambda session: None)


def test_a_promotion_is_followed_when_each_server_has_a_pooler() -> None:
    with ExitStack() as stack:
        primary = stack.enter_context(closing(started(DurablePostgresServer)))
        standby = stack.enter_context(closing(started(Standby, primary)))
        first = stack.enter_context(closing(started(PgBouncer, primary, query_wait_timeout=1)))
        second = stack.enter_context(closing(started(PgBouncer, standby, pool_mode="transaction")))
        url = second.url.replace("@", f"@127.0.0.1:{first.port},")
        pool = stack.enter_context(PostgresPool(url))
        primary.stop()
        with pytest.raises(StorageError, match="a standby answered") as caught:
            pool["k"] = "early"
        assert caught.value.retryable

        query(standby, "SELECT pg_promote()")
        pool["k"] = "new"
        assert pool["k"] == "new"


# -- locks behind PgBouncer -------------------------------------------------------------------------------


def check_locks(url: str) -> None:
    """A lock excludes, names its holder, is not lost, and passes to a waiter."""
    with connect(advisory(url)) as first, connect(advisory(url)) as second, ThreadPoolExecutor(1) as thread:
        with first.lock("a").acquire(WAIT_TIMEOUT) as hold:
            with pytest.raises(LockTimeout):
                second.lock("a").acquire(0.1, shared=True)
            assert second.lock("a").holder().token == hold.token
            waiting = thread.submit(second.lock("a").acquire, WAIT_TIMEOUT)
            assert hold.loss == ""
        with waiting.result(WAIT_TIMEOUT) as later:
            assert later.token > hold.token
            assert later.loss == ""


def test_locks_work_in_session_mode(server: PostgresServer) -> None:
    for pooler in running(PgBouncer, server, pool_mode="session"):
        check_locks(pooler.url)
        check_locks(pooler.url)  # on the backends that the first clients left


def test_session_mode_needs_only_one_backend_for_one_lock(server: PostgresServer) -> None:
    for pooler in running(PgBouncer, server, pool_mode="session", default_pool_size=1):
        with connect(advisory(pooler.url)) as service, service.lock("a").acquire(WAIT_TIMEOUT) as hold:
            assert hold.loss == ""


@pytest.mark.parametrize(
    "settings",
    [{}, {"server_round_robin": 1}, {"server_reset_query_always": 1}, {"pool_mode": "statement"}],
    ids=["default", "round-robin", "reset-always", "statement"],
)
def test_transaction_mode_is_refused_before_a_lock_is_taken(
    server: PostgresServer, settings: dict[str, str | int]
) -> None:
    for pooler in running(PgBouncer, server, **{"pool_mode": "transaction", **settings}):
        if "server_round_robin" in settings:
            with psycopg.connect(pooler.url) as one, psycopg.connect(pooler.url) as two:
                one.execute("SELECT 1")  # two open transactions make the pooler open two backends
                two.execute("SELECT 1")
        with connect(advisory(pooler.url)) as service:
            for shared in (False, True):
                with pytest.raises(LockUnavailable, match="set pool_mode = session"):
                    service.lock("a").acquire(0, shared=shared)
        assert query(pooler, "SHOW tcp_keepalives_count") == query(server, "SHOW tcp_keepalives_count")
        wait_until(lambda: query(server, ADVISORY_LOCKS) == [])


def test_a_pooler_that_passed_the_test_still_cannot_grant_a_lock_twice(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its mode may be changed later, or other clients may have hidden the mode."""
    monkeypatch.setattr(postgres_lock.PostgresService, "check_pooler", lambda service, session: None)
    for pooler in running(PgBouncer, server, pool_mode="transaction", default_pool_size=1):
        with (
            connect(advisory(pooler.url)) as first,
            connect(advisory(pooler.url)) as second,
            first.lock("a").acquire(WAIT_TIMEOUT),
        ):
            with pytest.raises(LockUnavailable, match="set pool_mode = session"):
                second.lock("a").acquire(0)


# -- pgpool-II with a standby -----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def pgpool(server: PostgresServer) -> Iterator[Pgpool]:
    """With a list of writing functions, as in many configurations, pgpool-II takes all other functions for reads."""
    with PostgresPool(server.at(pool="balanced")) as pool:
        pool["k"] = "stale"
    for standby in running(Standby, server):
        yield from running(Pgpool, standby, write_function_list="nextval,setval")


def test_a_pool_reads_its_writes_behind_pgpool(pgpool: Pgpool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(postgres_module, "CHUNK", 1000)
    with PostgresPool(pgpool.at(pool="balanced")) as pool:
        pool["k"], pool["large"] = "fresh", bytes(5000)
        assert (pool["k"], pool["large"]) == ("fresh", bytes(5000))
        assert (pool.count(), sorted(pool), pool.exists("large")) == (2, ["k", "large"], True)


def test_locks_work_behind_pgpool(pgpool: Pgpool) -> None:
    check_locks(pgpool.url)


def test_a_standby_is_refused(pgpool: Pgpool) -> None:
    with PostgresPool(pgpool.standby.url) as pool, connect(advisory(pgpool.standby.url)) as service:
        with pytest.raises(StorageError, match="EROFS.*connect to the primary"):
            pool.get("k")
        with pytest.raises(LockUnavailable, match="connect to the primary"):
            service.lock("a").acquire(0)


def test_a_proxy_that_sends_reads_to_a_standby_anyway_is_refused(pgpool: Pgpool) -> None:
    with (
        closing(started(Pgpool, pgpool.standby, **pgpool.settings, allow_sql_comments="on")) as proxy,
        PostgresPool(proxy.at(pool="balanced")) as pool,
        connect(advisory(proxy.url)) as service,
    ):
        for key in ("k", "absent"):
            with pytest.raises(StorageError, match="a standby answered"):
                pool.get(key)
        with pytest.raises(LockUnavailable, match="a standby answered"):
            service.lock("a").acquire(0, shared=True)
