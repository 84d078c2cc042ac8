"""Calls whose answers nobody waits for: they arrive, or somebody is told."""

from __future__ import annotations

import gc
import logging
import subprocess
import sys
import time
from pathlib import Path

import pytest

import laila
from laila.codec import Encoded
from laila.macros.defaults import DefaultPolicy
from laila.pools import MemoryPool, SqlitePool
from laila.pools.base import PoolCapabilities
from tests.peering.support import SECRET, node

LEAVES = """
import sys
import laila
from laila.macros.defaults import DefaultPolicy
policy = DefaultPolicy(name="guest")
hub = policy.communication.peers[policy.communication.add_tcpip_peer("127.0.0.1", int(sys.argv[1]), sys.argv[2])]
for number in range(300):
    hub.memorize(laila.constant(bytes(5000), nickname=f"entry-{number}"), pool_nickname="store")
"""

LATE = LEAVES.replace("for number", "def late():\n  import time; time.sleep(0.5)\n  for number") + (
    "import threading; threading.Thread(target=late).start()"
)
"""The same, in a thread that goes on when the program has come to its end."""

FORKS = """
import multiprocessing, sys
program = sys.argv[3]
child = multiprocessing.get_context("fork").Process(target=exec, args=(program, {}))
child.start()
child.join()
"""
HOLDS = """
import laila
held = [laila.memorize(laila.constant(number), pool_nickname="typo") for number in range(3)]
"""
SAME_ENTRY = """
import sys
import laila
from laila.pools import SqlitePool
laila.memory.extend(SqlitePool(sys.argv[1]), "kept")
for number in range(100):
    laila.memorize(laila.constant(number, nickname="same"), pool_nickname="kept")
"""


class Slow(MemoryPool):
    """A pool on a busy disk."""

    capabilities = PoolCapabilities(durable=False, blocking=True, shared=False)

    def put(self, key: str, record: Encoded) -> None:
        time.sleep(0.1)
        super().put(key, record)


@pytest.mark.real
def test_a_program_waits_at_its_end_as_long_as_answers_come() -> None:
    script = LEAVES.replace(
        "policy =", "import laila.peering.communication as c; c.DRAIN_TIMEOUT = 2.0; policy ="
    )
    with node("hub") as (hub, port):
        slow = hub.memory.extend(Slow(), "store", replace=True)
        subprocess.run([sys.executable, "-c", script, str(port.port), SECRET], check=True, timeout=120)
        assert slow.count() == 300  # 3.75 s


@pytest.mark.real
def test_a_forked_process_that_ends_has_handed_over_what_it_memorized() -> None:
    with node("hub") as (hub, port):
        large = LEAVES.replace("5000", "300_000")
        subprocess.run([sys.executable, "-c", FORKS, str(port.port), SECRET, large], check=True, timeout=120)
        assert hub.memory.pool("store").count() == 300


@pytest.mark.real
def test_a_forked_process_ends_after_its_threads() -> None:
    with node("hub") as (hub, port):
        subprocess.run([sys.executable, "-c", FORKS, str(port.port), SECRET, LATE], check=True, timeout=120)
        assert hub.memory.pool("store").count() == 300


@pytest.mark.real
def test_the_last_of_many_writes_to_one_entry_is_kept_when_the_program_ends(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", SAME_ENTRY, str(tmp_path / "kept")], check=True, timeout=120)
    with SqlitePool(tmp_path / "kept") as pool:
        assert [pool[key] for key in pool] == [99]


@pytest.mark.parametrize("grace", [None, 60.0])
def test_calls_that_wait_for_an_earlier_one_are_sent_before_a_policy_closes(grace: float | None) -> None:
    with node("hub") as (hub, port):
        with DefaultPolicy(name="guest") as guest:
            peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
            for value in (bytes(1 << 20), "small", bytes(1 << 20), "last"):
                peer.memorize(laila.constant(value, nickname="same"), pool_nickname="store")
            guest.close(grace)
        assert hub.remember(nickname="same", pool_nickname="store").data == "last"


@pytest.mark.real
def test_failures_of_futures_that_are_held_to_the_end_are_told() -> None:
    done = subprocess.run(
        [sys.executable, "-c", HOLDS], capture_output=True, text=True, check=True, timeout=120
    )
    (logged,) = done.stderr.splitlines()
    assert "no pool is called 'typo'" in logged
    assert "2 more calls failed like it" in logged


@pytest.mark.real
def test_a_forked_child_tells_no_failure_of_its_parents_calls() -> None:
    """Neither of those that failed before, nor of those whose answers the parent will get."""
    forks = (
        HOLDS
        + "import warnings\nwarnings.filterwarnings('ignore', '.*multi-threaded')\n"
        + "import os, sys\npid = os.fork()\nif pid: os.waitpid(pid, 0); held[0].exception; os._exit(0)\n"
    )
    with node("hub") as (_, port):
        calls = LEAVES.replace("hub.memorize(", "kept = hub.memorize(") + forks
        done = subprocess.run(
            [sys.executable, "-c", calls, str(port.port), SECRET], capture_output=True, text=True, timeout=120
        )
    assert (done.returncode, done.stderr) == (0, "")


def test_a_failure_that_nobody_looked_at_is_told_once(caplog: pytest.LogCaptureFixture, poller: str) -> None:
    gc.collect()  # futures that other tests have left are told too
    caplog.clear()
    with DefaultPolicy(name="alone") as policy:
        for number in range(3):  # the same failure is not told twice in a row, also not by two tests
            policy.memorize(laila.constant(number), pool_nickname=f"typo-{poller}")
        seen = policy.memorize(laila.constant("x"), pool_nickname="another typo")
        assert seen.exception is not None
        del seen
        gc.collect()
    logged = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert len(logged) == 1
    assert "its result was never read" in logged[0]
    assert "typo" in logged[0]
