"""The gate stops calls in front of a real PostgreSQL."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial

import psycopg
import pytest

from laila.lab.remote.gate import Gate
from laila.lab.remote.protocols.base import REPLY, REQUEST
from laila.system.runtime.concurrency import wait_until
from tests.lab.remote.proxy import Proxy
from tests.locks.servers import PostgresServer, running

pytestmark = pytest.mark.real
Send = Callable[[str], Future[object]]


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    yield from running(PostgresServer)


@pytest.fixture
def send(proxy: Proxy, postgres: PostgresServer) -> Iterator[Send]:
    connection = psycopg.connect(postgres.url, port=proxy.before(postgres.port), autocommit=True)
    with closing(connection), ThreadPoolExecutor(1) as thread:
        connection.execute("create temp table a (n int)")
        yield partial(thread.submit, connection.execute)
        proxy.call("set_gate", mode=Gate.OPEN)


def test_a_migration_stops_before_it_after_it_and_after_its_commit(proxy: Proxy, send: Send) -> None:
    proxy.call("set_gate", mode=Gate.SCHEMA)
    stops = {}
    for statement in (
        "begin",
        "create table b ()",
        "drop table b",
        "select 1",
        "commit",
        "select 2",
        "delete from a",
    ):
        result = send(statement)
        while not result.done():
            if stop := proxy.call("wait_at_gate", seconds=0.01):
                stops[statement] = stop["schema_changed"]
                proxy.call("admit")
    assert stops == {"create table b ()": False, "select 1": True, "select 2": True}


def test_a_held_call_stops_after_its_release_and_starts_when_admitted(proxy: Proxy, send: Send) -> None:
    proxy.call("set_gate", mode=Gate.WRITES)
    proxy.call("arm", rule="r", action={"name": "suspend", "side": REQUEST, "deliver": True})
    result = send("delete from a")
    assert wait_until(lambda: proxy.status()["hits"], 30)
    assert not proxy.call("wait_at_gate", seconds=0)
    proxy.call("disarm", rule="r")
    assert proxy.call("wait_at_gate", seconds=30)
    before = time.time()
    proxy.call("admit")
    result.result()
    assert proxy.calls()[-1].start >= before


def test_a_call_is_admitted_without_the_lab_and_can_be_hit(
    proxy: Proxy, send: Send, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("laila.lab.remote.timed_gate.LONGEST_STOP", 0.01)
    proxy.call("set_gate", mode=Gate.WRITES)
    proxy.arm("fail", REPLY)
    assert isinstance(send("delete from a").exception(30), psycopg.errors.AdminShutdown)
