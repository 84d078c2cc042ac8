"""The fixtures `laila_connection` and `laila_clock`."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import laila
from laila import Connection, constant
from laila.coordination.lock_rows import decode_queue
from laila.errors import BadValue, LockLost
from laila.testing import StoreClock
from tests.support.waiting import wait_until

DAY = 86400


@pytest.mark.parametrize("attempt", range(2))
def test_each_test_has_an_empty_store_that_its_code_finds(laila_connection: Connection, attempt: int) -> None:
    assert laila_connection.keys().data == []
    with laila.connect() as own:
        own.memorize(constant(attempt, nickname="attempt")).wait()
    assert laila_connection.remember("attempt").data == attempt


APPLICATION = """
import laila

cluster = laila.connect()

def count():
    with cluster.lock("counter"):
        return cluster.update("counter", lambda number: number + 1, default=0).data
"""
ITS_TESTS = """
import pytest
import early

def test_before():
    assert early.count() == 1

@pytest.mark.parametrize("attempt", range(2))
def test_with_the_fixture(laila_connection, attempt):
    import late

    assert (early.count(), late.count(), laila_connection.remember("counter").data) == (1, 2, 2)

def test_afterwards():
    assert early.count() == 2
"""


@pytest.mark.real
def test_the_global_connection_of_a_module_moves_to_the_store_of_the_test(tmp_path):
    for name, source in {"early": APPLICATION, "late": APPLICATION, "test_counter": ITS_TESTS}.items():
        (tmp_path / f"{name}.py").write_text(source)
    settings = os.environ | {"LAILA_STORE": "./real", "LAILA_STATE_DIR": str(tmp_path / "state")}
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error"]
    done = subprocess.run(command, cwd=tmp_path, env=settings, capture_output=True, text=True, timeout=120)
    assert "4 passed" in done.stdout, done.stdout + done.stderr


def test_an_entry_expires(laila_connection: Connection, laila_clock: StoreClock) -> None:
    laila_clock.advance(10 * DAY)  # a time to live begins at the store's time
    laila_connection.memorize(constant("ann", nickname="sessions/1", ttl=DAY)).wait()
    changes = laila_connection.watch(prefix="sessions/", timeout=60)
    assert not next(changes).removed
    laila_clock.advance(DAY - 600)
    assert laila_connection.exists("sessions/1").data
    laila_clock.advance(601)
    assert next(changes).removed
    assert not laila_connection.exists("sessions/1").data
    changes.close()


def test_an_artifact_expires(laila_connection: Connection, laila_clock: StoreClock) -> None:
    store = laila_connection.artifacts
    store.create("draft", "text", ttl=DAY)
    laila_clock.advance(DAY - 600)
    assert store.names() == ["draft"]
    laila_clock.advance(601)
    assert (store.names(), store.exists("draft")) == ([], False)


def test_the_lease_of_a_lock_ends(laila_connection: Connection, laila_clock: StoreClock) -> None:
    with laila.connect() as other:
        hold = laila_connection.lock("report", ttl=3600).acquire()
        assert other.lock("report").try_acquire() is None
        laila_clock.advance(3601)
        assert hold.lost
        with other.lock("report", timeout=0) as successor:
            assert successor.token > hold.token
        with pytest.raises(LockLost):
            hold.check()
        hold.release()


def test_a_waiter_gets_the_lock_whose_lease_has_ended(
    laila_connection: Connection, laila_clock: StoreClock
) -> None:
    def take() -> int:
        with other.lock("report", timeout=60) as successor:
            return successor.token

    with laila.connect() as other, ThreadPoolExecutor(1) as thread:
        hold = laila_connection.lock("report", ttl=3600).acquire()
        waiting = thread.submit(take)
        table = other._table(create=False)
        wait_until(lambda: len(decode_queue(table.get([hold.call.key])[0].value).requests) == 2)
        laila_clock.advance(3601)
        assert waiting.result(60) > hold.token
        hold.release()


@pytest.mark.real
def test_the_lease_of_a_worker_ends(laila_connection: Connection, laila_clock: StoreClock) -> None:
    stuck = laila_connection.agent("stuck", expiry=3600)
    other = laila_connection.agent("other")
    stuck.register()
    other.register()
    assert stuck.claim_task("image-1")
    assert not other.claim_task("image-1")
    laila_clock.advance(3700)
    assert other.run(lambda task: {"by": "other"}, ["image-1"]).finished == 1
    assert other.wait_result("image-1")["result"] == {"by": "other"}


@pytest.mark.real
def test_an_idle_worker_notices_an_advance(laila_connection: Connection, laila_clock: StoreClock) -> None:
    stuck = laila_connection.agent("stuck", expiry=3600)
    stuck.register()
    assert stuck.claim_task("image-1")
    with ThreadPoolExecutor(1) as thread, laila_connection.agent("idle", expiry=3600) as idle:
        running = thread.submit(idle.run, lambda task: {}, ["image-1"])
        wait_until(lambda: any(worker._watched for worker in list(idle._workers)))
        laila_clock.advance(3700)
        assert running.result(60).finished == 1


@pytest.mark.parametrize("seconds", [-1, math.nan, math.inf, "60", True])
def test_the_clock_only_goes_forward(laila_clock: StoreClock, seconds: float) -> None:
    with pytest.raises(BadValue, match="advances by"):
        laila_clock.advance(seconds)
