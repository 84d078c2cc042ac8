"""Pools and locks do no harm to a PostgreSQL server, directly and behind PgBouncer, when either side fails."""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from unittest import mock

import psycopg
import pytest

from laila import constant
from laila.errors import LockUnavailable, StorageError
from laila.locks import connect
from laila.locks.postgres_lock import MAX_WAITERS
from laila.pools import PostgresPool
from laila.pools.store_binding import ID_KEY
from laila.servers import postgres_session
from laila.servers.postgres_session import MAX_CONNECTIONS, PostgresSession
from tests.locks.servers import (
    PASSWORD,
    WAIT_TIMEOUT,
    DurablePostgresServer,
    PostgresServer,
    advisory,
    running,
)
from tests.pools.pool_conformance import record
from tests.pools.proxies import MovingAddress, PgBouncer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("postgres")]

SESSIONS = "FROM pg_stat_activity WHERE application_name = 'laila'"


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    yield from running(DurablePostgresServer)


@pytest.fixture(params=["direct", "pgbouncer"])
def front(request: pytest.FixtureRequest, server: PostgresServer) -> Iterator[PostgresServer]:
    """What clients connect to."""
    if request.param == "direct":
        yield server
    else:
        yield from running(PgBouncer, server, pool_mode="transaction", default_pool_size=50)


@pytest.fixture
def admin(server: PostgresServer) -> Iterator[psycopg.Connection]:
    with closing(psycopg.connect(server.url, autocommit=True)) as connection:
        connection.execute("SET synchronous_commit = local")
        connection.execute("ALTER ROLE laila SET client_min_messages = error")
        yield connection


@pytest.fixture
def pool(front: PostgresServer, admin: psycopg.Connection) -> Iterator[PostgresPool]:
    """A pool that does not time out, with the entries `k` and `other`."""
    wait_until(lambda: not sessions(admin))
    with PostgresPool(front.url, timeout=WAIT_TIMEOUT) as pool:
        pool.empty()
        pool["k"] = pool["other"] = "old"
        yield pool


def sessions(admin: psycopg.Connection, condition: str = "true") -> int:
    return admin.execute(f"SELECT {SESSIONS} AND {condition}").rowcount


def fails(call: Callable[[], object]) -> StorageError | None:
    try:
        call()
    except StorageError as error:
        return error
    return None


@contextmanager
def cancelled_commits(admin: psycopg.Connection) -> Iterator[None]:
    """Cancel every wait for a standby, as an administrator may."""
    done = threading.Event()

    def cancel() -> None:
        cancelled: set[object] = set()  # a second signal could hit the next statement
        while not done.wait(0.01):
            waiting = "SELECT pid, backend_xid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            for commit in set(admin.execute(waiting)) - cancelled:
                admin.execute("SELECT pg_cancel_backend(%s)", commit[:1])
                cancelled.add(commit)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(cancel)
        try:
            yield
        finally:
            done.set()


@contextmanager
def lost_standby(server: PostgresServer, admin: psycopg.Connection) -> Iterator[None]:
    admin.execute("ALTER SYSTEM SET synchronous_standby_names = 'gone'")
    admin.execute("SELECT pg_reload_conf()")
    try:
        with cancelled_commits(admin), closing(psycopg.connect(server.url, autocommit=True)) as other:
            warnings: list[object] = []
            other.add_notice_handler(warnings.append)
            commit = "SET client_min_messages = warning; SELECT pg_logical_emit_message(true, '', '')"
            wait_until(lambda: other.execute(commit) and warnings)
        yield
    finally:
        admin.execute("ALTER SYSTEM RESET synchronous_standby_names")
        admin.execute("SELECT pg_reload_conf()")


@contextmanager
def locked_table(server: PostgresServer) -> Iterator[None]:
    with closing(psycopg.connect(server.url)) as holder:
        holder.execute("LOCK laila_records")
        yield


# -- calls that give up -----------------------------------------------------------------------------------


def test_a_commit_that_times_out_ends_on_the_server(server, front, admin, pool, monkeypatch) -> None:
    monkeypatch.setattr(postgres_session, "CANCEL_TIMEOUT", WAIT_TIMEOUT)
    with lost_standby(server, admin), PostgresPool(front.url, timeout=0.2) as hasty:
        wait_until(lambda: "start the standby" in str(fails(lambda: hasty.put("k", record()))))
        assert not sessions(admin, "wait_event = 'SyncRep'")


def test_a_commit_whose_cancellation_is_lost_is_ended_by_the_next_session(
    server, front, admin, pool, monkeypatch
) -> None:
    monkeypatch.setattr(psycopg.capabilities, "has_cancel_safe", lambda: False)

    def is_ended() -> bool:
        with PostgresPool(front.url) as another:
            another.count()
        return not sessions(admin, "wait_event = 'SyncRep'")

    with lost_standby(server, admin), PostgresPool(front.url, timeout=0.2) as hasty:
        wait_until(lambda: fails(hasty.probe) and sessions(admin, "wait_event = 'SyncRep'"))
        wait_until(is_ended)


@pytest.mark.parametrize("front", ["pgbouncer"], indirect=True)
def test_statements_that_cannot_be_ended_do_not_pile_up(server, front, admin, pool, monkeypatch) -> None:
    monkeypatch.setattr(psycopg.capabilities, "has_cancel_safe", lambda: False)
    monkeypatch.setattr(postgres_session, "MAX_CONNECTIONS", 2)
    with locked_table(server), PostgresPool(front.url, timeout=0.2) as hasty:
        wait_until(lambda: "has not yet ended" in str(fails(hasty.count)))


def test_threads_share_a_bounded_number_of_connections(server, admin, pool) -> None:
    with ThreadPoolExecutor(2 * MAX_CONNECTIONS) as threads:
        with locked_table(server):
            writes = [threads.submit(pool.put, "k", record()) for _ in range(2 * MAX_CONNECTIONS)]
            wait_until(lambda: sessions(admin, "wait_event = 'relation'") >= MAX_CONNECTIONS)
        assert not any(write.exception() for write in writes)
    assert sessions(admin) == MAX_CONNECTIONS


def test_waiters_for_a_lock_share_a_bounded_number_of_connections(server, admin) -> None:
    with connect(advisory(server.url), timeout=WAIT_TIMEOUT) as service, ThreadPoolExecutor(20) as threads:
        with service.lock("a").acquire(0):
            turns = [
                threads.submit(lambda: service.lock("a").acquire(WAIT_TIMEOUT).release()) for _ in range(20)
            ]
            wait_until(lambda: sessions(admin, "wait_event = 'advisory'") >= MAX_WAITERS)
            service.lock("b").acquire(0).release()
            assert sessions(admin, "wait_event = 'advisory'") == MAX_WAITERS
        assert not any(turn.exception() for turn in turns)


# -- commits that no standby has confirmed ----------------------------------------------------------------


def test_no_answer_rests_on_an_unconfirmed_commit(server, admin, pool) -> None:
    new = constant("new").record
    changes = [
        lambda: pool.swap("swapped", None, new),
        lambda: pool.put_many([("a", new), ("b", new)], replace=False),
        lambda: pool.put("large", record(bytes(3 << 20))),
        lambda: pool.delete("k"),
    ]
    reads = [lambda key=key: pool.get(key) for key in ("swapped", "b", "large", "k")]
    with lost_standby(server, admin), cancelled_commits(admin):
        for call in (*changes, *changes, *reads, lambda: pool.exists("a"), pool.keys, pool.probe):
            with pytest.raises(StorageError, match="no synchronous standby has confirmed") as caught:
                call()
            assert caught.value.executed == ("maybe" if call in changes else "no")
        assert pool["other"] == "old"
        assert fails(pool.backend.clear)  # `empty` would first list the locks, and fail there
        assert fails(lambda: pool.get("other"))
    pool.probe()
    assert admin.execute("SELECT key FROM laila_records").fetchall() == [(ID_KEY.encode(),)]


def test_a_user_who_may_only_read_gets_no_unconfirmed_value(server, admin) -> None:
    address = server.url.replace("//laila:", "//reader:")
    with PostgresPool(server.url) as pool, PostgresPool(address, timeout=0.2) as reader:
        pool.probe()
        admin.execute(
            f"CREATE ROLE reader LOGIN PASSWORD '{PASSWORD}'; GRANT SELECT ON laila_records TO reader"
        )
        with lost_standby(server, admin), cancelled_commits(admin):
            assert fails(lambda: pool.put("k", record()))
            wait_until(lambda: "start the standby" in str(fails(lambda: reader.get("k"))))
        pool.probe()


def test_a_lock_with_an_unconfirmed_token_is_not_granted(server, admin) -> None:
    with connect(advisory(server.url), timeout=WAIT_TIMEOUT) as service:
        service.lock("a").acquire(WAIT_TIMEOUT).release()
        with lost_standby(server, admin), cancelled_commits(admin):
            with pytest.raises(LockUnavailable, match="start the standby"):
                service.lock("a").acquire(0)


# -- clients that vanish ----------------------------------------------------------------------------------


class Vanishing(MovingAddress):
    """Forwards a connection until its client has sent `limit` bytes. Then the server hears nothing more of it."""

    def __init__(self, target: int, limit: int) -> None:
        self.limit = limit
        self.vanished = threading.Event()
        self.done = threading.Event()
        super().__init__(target)

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        if self.vanished.is_set():
            return
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as server:
            other = {request: server, server: request}
            sent = 0
            while sent < self.limit:
                for source in select.select(list(other), [], [])[0]:
                    if not (data := source.recv(4096)):
                        return
                    other[source].sendall(data)
                    sent += len(data) if source is request else 0
            self.vanished.set()
            request.close()
            self.done.wait()

    def server_close(self) -> None:
        self.done.set()
        super().server_close()


def test_the_server_frees_the_entry_of_a_client_that_vanishes_in_a_chunk(front, pool) -> None:
    with Vanishing(front.port, 200_000) as link:
        with PostgresPool(front.url.replace(f":{front.port}", f":{link.port}"), timeout=1) as doomed:
            wait_until(
                lambda: fails(lambda: doomed.put("k", record(bytes(3 << 20)))) and link.vanished.is_set()
            )
        pool["k"] = "new"
        assert pool["k"] == "new"


def test_behind_a_pooler_a_holder_renews_its_lock_until_it_vanishes(server, admin) -> None:
    for pooler in running(PgBouncer, server, pool_mode="session"):
        with (
            Vanishing(pooler.port, 1 << 30) as link,
            connect(advisory(pooler.url.replace(f":{pooler.port}", f":{link.port}"))) as doomed,
            connect(advisory(server.url)) as other,
        ):
            hold = doomed.lock("a").acquire(WAIT_TIMEOUT)
            link.limit = 0  # it vanishes with its next renewal
            assert link.vanished.wait(WAIT_TIMEOUT)
            assert doomed.capabilities.leased
            other.lock("a").acquire(WAIT_TIMEOUT).release()
            assert hold.lost


# -- round trips ------------------------------------------------------------------------------------------


def test_a_call_on_one_entry_is_one_round_trip(pool) -> None:
    def use() -> None:
        assert pool.swap("new", None, record(b"1"))
        assert pool.swap("new", record(b"1"), record(b"2"))
        pool.put("new", record(b"3"))
        assert pool.get("new")
        assert pool.delete("new")

    use()
    with mock.patch.object(
        PostgresSession, "read_results", autospec=True, side_effect=PostgresSession.read_results
    ) as round_trip:
        use()
    assert round_trip.call_count == 5


def test_writes_work_where_transactions_are_serializable_by_default(front, admin) -> None:
    admin.execute("ALTER ROLE laila SET default_transaction_isolation = serializable")
    try:
        admin.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE state = 'idle'")
        with PostgresPool(front.url) as pool:
            pool.put("k", record(b"1"))
            assert [pool.swap("k", record(b"1"), record(b"2")) for _ in range(2)] == [True, False]
            assert pool.delete("k")
    finally:
        admin.execute("ALTER ROLE laila RESET default_transaction_isolation")
