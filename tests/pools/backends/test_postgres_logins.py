"""One address is one pool and one set of locks, whatever the search path of a login is."""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from laila.errors import LockRefused, StorageError
from laila.locks import connect
from laila.pools import PostgresPool
from laila.servers.postgres_schemas import CREATION_LOCK
from tests.coordination.storages import postgres_server
from tests.locks.servers import PASSWORD, WAIT_TIMEOUT, advisory, query
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("postgres")]

Address = Callable[[str], str]
TABLES = "SELECT schemaname FROM pg_tables WHERE tablename LIKE 'laila%'"


@pytest.fixture
def address() -> Address:
    """A new database in which `web` and `batch` have their own schemas, as PostgreSQL's manual recommends."""
    server = postgres_server()
    database = f"d{uuid.uuid4().hex}"
    query(server, f"CREATE DATABASE {database}")

    def address(user: str) -> str:
        return f"postgresql://{user}:{PASSWORD}@127.0.0.1:{server.port}/{database}"

    for user in ("web", "batch"):
        if (user,) not in query(server, "SELECT rolname FROM pg_roles"):
            query(server, f"CREATE ROLE {user} LOGIN PASSWORD '{server.initial_password()}'")
        run(address, f"CREATE SCHEMA AUTHORIZATION {user}")
    return address


def run(address: Address, sql: str) -> list[tuple[object, ...]]:
    with closing(psycopg.connect(address("laila"), autocommit=True)) as admin:
        cursor = admin.execute(sql)
        return cursor.fetchall() if cursor.description else []


def follow(address: Address, error: Exception) -> str:
    """Do what an error advises, and return the new address of `batch`."""
    run(address, "GRANT USAGE ON SCHEMA web TO batch; GRANT ALL ON ALL TABLES IN SCHEMA web TO batch")
    return f"{address('batch')}?{re.findall('options=[^ ]+', str(error))[0]}"


def test_another_login_is_told_where_the_pool_is(address: Address) -> None:
    with PostgresPool(address("web")) as web:
        web["k"] = 1
    for user in ("laila", "batch"):
        with PostgresPool(address(user)) as other:
            for use in (other.count, other.probe, lambda: other.get("k")):
                with pytest.raises(StorageError, match="the schema web has") as caught:
                    use()
    with PostgresPool(follow(address, caught.value)) as batch:
        assert batch["k"] == 1
    assert set(run(address, TABLES)) == {("web",)}


def test_of_two_logins_that_begin_together_one_is_refused(address: Address) -> None:
    with (
        PostgresPool(address("web"), timeout=WAIT_TIMEOUT) as web,
        PostgresPool(address("batch"), timeout=WAIT_TIMEOUT) as batch,
        ThreadPoolExecutor(2) as threads,
    ):
        with closing(psycopg.connect(address("laila"), autocommit=True)) as admin:
            admin.execute("SELECT pg_advisory_lock(%s)", [CREATION_LOCK])
            probes = [threads.submit(pool.probe) for pool in (web, batch)]
            wait_until(lambda: len(run(address, "SELECT 1 FROM pg_locks WHERE NOT granted")) == 2)
        assert sorted(probe.exception() is None for probe in probes) == [False, True]


def test_a_schema_in_the_address_is_a_pool_of_its_own(address: Address) -> None:
    run(address, "CREATE SCHEMA staging AUTHORIZATION batch")
    with PostgresPool(address("web")) as web:
        web["k"] = "production"
    with PostgresPool(address("batch") + "?options=-csearch_path%3Dstaging") as staging:
        staging["k"] = "staging"
    with PostgresPool(address("web")) as web:
        assert web["k"] == "production"
    with PostgresPool(address("batch") + "?options=-csearch_path%3Dbatch") as batch:
        batch["k"] = "ambiguous"
    for user, other in [("web", "batch"), ("batch", "web")]:
        with (
            PostgresPool(address(user)) as pool,
            pytest.raises(StorageError, match=f"the schema {other} has"),
        ):
            pool.get("k")


def test_reads_create_no_table(address: Address) -> None:
    with PostgresPool(address("web")) as reader, PostgresPool(address("web")) as writer:
        assert (reader.get("k"), reader.count(), list(reader.keys())) == (None, 0, [])
        assert run(address, TABLES) == []
        writer["k"] = 1
        assert reader["k"] == 1


def test_all_logins_share_the_tokens_of_locks(address: Address) -> None:
    with connect(advisory(address("web"))) as web, connect(advisory(address("batch"))) as batch:
        assert batch.lock("a").holder() is None
        with web.lock("a").acquire(0) as first:
            pass
        for use in (batch.lock("a").holder, batch.lock("a").try_acquire):
            with pytest.raises(LockRefused, match="the schema web has") as caught:
                use()
        with (
            connect(advisory(follow(address, caught.value))) as batch,
            batch.lock("a").acquire(WAIT_TIMEOUT) as second,
        ):
            assert web.lock("a").holder().token == second.token > first.token
