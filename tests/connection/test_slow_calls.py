"""A connection logs its slow calls with their causes, and at DEBUG all calls."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.coordination.held_locks import held_locks
from laila.errors import BadConfig, LailaError
from laila.system import call_log
from laila.system.runtime import call_trace
from tests.node.replicated_nodes import address_of, leader_first
from tests.support.pauses import pause
from tests.support.ports import free_port
from tests.support.running_nodes import Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

HOUR = 3600.0
SLOW = HOUR / 4
"""The threshold of these tests. Only `Stopwatch.skip` reaches it, or a tenth of it."""


class Stopwatch:
    """The time of traces: the real one, and the skips that a test makes at chosen moments of a call."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._skipped = 0.0
        real = call_trace.monotonic
        for module in (call_trace, call_log):
            monkeypatch.setattr(module, "monotonic", lambda: real() + self._skipped)

    def skip(self, seconds: float = HOUR) -> None:
        self._skipped += seconds


class Lines:
    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self._caplog = caplog

    def at(self, level: int) -> list[logging.LogRecord]:
        return [one for one in self._caplog.records if hasattr(one, "laila_call") and one.levelno == level]

    def calls(self, level: int) -> list[tuple[str, str]]:
        return [(one.laila_call["verb"], one.laila_call["name"]) for one in self.at(level)]

    def slow(self, verb: str) -> dict[str, Any]:
        def find() -> list[dict[str, Any]]:
            return [one.laila_call for one in self.at(logging.WARNING) if one.laila_call["verb"] == verb]

        (fields,) = wait_until(find, f"a slow {verb}")
        return fields


@pytest.fixture
def stopwatch(monkeypatch: pytest.MonkeyPatch) -> Stopwatch:
    return Stopwatch(monkeypatch)


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Lines:
    monkeypatch.setattr(call_log, "budgets", {level: call_log.LineBudget() for level in call_log.budgets})
    caplog.set_level(logging.DEBUG, "laila")
    return Lines(caplog)


@pytest.fixture
def connection(store, stopwatch: Stopwatch) -> Iterator[laila.Connection]:
    with laila.connect(store.address, secret=store.secret, timeout=60, slow_call=SLOW) as opened:
        opened.exists("first").wait()
        yield opened


def hours(fields: dict[str, Any]) -> dict[str, int]:
    """Return the phases in which the stopwatch has skipped."""
    phases = ("queue", "network", "conflicts", "failover", "local")
    return {phase: round(fields[phase] / HOUR) for phase in phases if fields[phase] > SLOW}


def test_at_debug_each_call_has_one_line_without_values(
    connection: laila.Connection, store, lines: Lines, caplog: pytest.LogCaptureFixture
) -> None:
    connection.memorize(laila.constant("confidential", nickname="a")).wait()
    connection.remember("a").wait()
    connection.remember(prefix="a").wait()
    connection.update("b", lambda text: text, default="confidential")
    with connection.lock("c"):
        connection.artifacts.create("d", "confidential")
    with connection.artifacts.edit("d") as artifact:
        artifact.add_text("confidential")
    worker = connection.agent("worker")
    worker.register(metadata={"key": "confidential"})
    assert worker.claim_task("e")
    worker.publish_result("e", {"key": "confidential"})
    expected = [
        *[("memorize", "a"), ("remember", "a"), ("remember", "a"), ("update", "b")],
        *[("lock", "c"), ("create", "d"), ("unlock", "c")],
        *[("edit", "d"), ("load", "d"), ("save", "d"), ("unlock", "d")],
        *[("register", ""), ("claim_task", "e"), ("publish_result", "e")],
    ]

    def logged() -> list[tuple[str, str]]:
        return [call for call in lines.calls(logging.DEBUG) if call != ("exists", "first")]

    # The dispatcher logs a call that has ended before its caller waits.
    wait_until(lambda: len(logged()) >= len(expected))
    assert sorted(logged()) == sorted(expected)
    assert all(line.laila_call["attempts"] for line in lines.at(logging.DEBUG))
    assert "confidential" not in caplog.text
    assert store.secret not in caplog.text


def test_calls_for_which_no_thread_waits_are_logged(connection: laila.Connection, lines: Lines) -> None:
    async def write() -> None:
        await connection.memorize(laila.constant(1, nickname="awaited"))

    asyncio.run(write())
    wait_until(lambda: ("memorize", "awaited") in lines.calls(logging.DEBUG))


@pytest.mark.parametrize("store", ["node", "postgres"], indirect=True)  # replicas might elect another leader
def test_a_silent_store_is_the_network_and_the_call_behind_queues(
    connection: laila.Connection, store, lines: Lines, stopwatch: Stopwatch
) -> None:
    connection.memorize(laila.constant(0, nickname="stuck")).wait()
    with store.paused():
        write = connection.memorize(laila.constant(1, nickname="stuck"))
        read = connection.remember("stuck")
        wait_until(lambda: write.driver.trace.attempts)
        stopwatch.skip()
    read.wait()
    assert hours(lines.slow("memorize")) == {"network": 1}
    assert hours(lines.slow("remember")) == {"queue": 1}


def test_a_lost_race_is_a_conflict(connection: laila.Connection, lines: Lines, stopwatch: Stopwatch) -> None:
    rivals = [laila.variable(5, nickname="count", history=False)]

    def increase(count: int) -> int:
        stopwatch.skip()
        if rivals:
            connection.memorize(rivals.pop()).wait()
        return count + 1

    assert connection.update("count", increase, default=0).data == 6
    fields = lines.slow("update")
    assert (fields["name"], fields["attempts"]) == ("count", 2)
    assert hours(fields) == {"conflicts": 1, "local": 1}


def test_the_wait_for_a_named_lock_is_not_slow(
    connection: laila.Connection, lines: Lines, stopwatch: Stopwatch
) -> None:
    lock = connection.lock("held", ttl=600)
    table = connection._table(create=False)
    with ThreadPoolExecutor(1) as executor:
        with lock:
            waiter = executor.submit(lambda: lock.acquire().release())
            wait_until(lambda: any(held.waiters for held in held_locks(table)), "the waiter")
            stopwatch.skip()
        waiter.result()
    waits = [hours(line.laila_call) for line in lines.at(logging.DEBUG) if line.laila_call["verb"] == "lock"]
    assert waits == [{}, {"conflicts": 1}]
    assert lines.at(logging.WARNING) == []


def test_a_failover_is_named(cluster: list[Running], lines: Lines, stopwatch: Stopwatch) -> None:
    leader, *_ = leader_first(cluster)
    with laila.connect(address_of(cluster, "alpha"), secret=leader.secret_file, slow_call=SLOW) as connection:
        connection.memorize(laila.constant(0, nickname="plan")).wait()
        pause(leader.process.pid)
        write = connection.memorize(laila.constant(1, nickname="plan"))
        wait_until(lambda: write.driver.trace.attempts)
        stopwatch.skip()
        leader.kill()
        write.wait()
    fields = lines.slow("memorize")
    assert hours(fields) == {"failover": 1}
    assert fields["attempts"] > 1


def test_an_outage_does_not_flood_the_log(lines: Lines, stopwatch: Stopwatch) -> None:
    address = f"laila://127.0.0.1:{free_port()}/alpha"
    with laila.connect(address, secret=laila.new_secret(), timeout=0.2, slow_call=1e-9) as connection:
        for read in [connection.remember(f"entry-{number}") for number in range(50)]:
            assert isinstance(read.exception, LailaError)
        wait_until(lambda: len(lines.at(logging.DEBUG)) == 40)
        assert len(lines.at(logging.WARNING)) == 10
        stopwatch.skip()
        assert isinstance(connection.remember("later").exception, LailaError)
    *first, later = lines.at(logging.WARNING)
    assert sum("further ones are only counted" in line.message for line in first) == 1
    assert later.message.startswith("slow call: remember 'later' failed with PeerLost after")
    assert later.message.endswith("left out since the last line: 40 slow calls")
    assert later.laila_call["failover"] > 0


def test_a_name_cannot_forge_a_line(tmp_path: Path, lines: Lines) -> None:
    with laila.connect(tmp_path / "data", slow_call=1e-9) as connection:
        connection.memorize(laila.constant(1, nickname="a\nERROR \x1b[2J\u2028%s" + "x" * 5000)).wait()
    (line,) = lines.at(logging.WARNING)
    assert r"memorize 'a\nERROR \x1b[2J\u2028%sxx" in line.message
    assert line.message.isprintable()
    assert len(line.message) < 500


@pytest.mark.parametrize(
    ("variable", "argument", "level"),
    [
        ("30m", None, logging.WARNING),
        ("30m", 2 * HOUR, logging.INFO),
        ("inf", None, logging.DEBUG),
        ("", math.inf, logging.DEBUG),
        ("", None, logging.WARNING),
    ],
)
def test_the_threshold_is_a_setting(
    tmp_path: Path,
    lines: Lines,
    stopwatch: Stopwatch,
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    argument: float | None,
    level: int,
) -> None:
    monkeypatch.setenv("LAILA_SLOW_CALL", variable)
    with laila.connect(tmp_path / "data", slow_call=argument) as connection:
        connection.update("count", lambda _: stopwatch.skip(), default=0)
    assert lines.calls(level) == [("update", "count")]
    assert logging.getLogger("laila").handlers == []


@pytest.mark.parametrize(
    ("variable", "argument"), [("soon", None), ("0", None), ("", -1), ("", math.nan), ("", "1")]
)
def test_an_invalid_threshold_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, argument: Any
) -> None:
    monkeypatch.setenv("LAILA_SLOW_CALL", variable)
    with pytest.raises(BadConfig, match="LAILA_SLOW_CALL" if variable else "slow_call"):
        laila.connect(tmp_path / "data", slow_call=argument)
