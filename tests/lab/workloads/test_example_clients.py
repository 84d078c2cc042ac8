"""The clients of docs/examples/clients on real servers: PostgreSQL at each isolation level, and a Redis list."""

from __future__ import annotations

import runpy
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.lab import workloads
from laila.lab.checkers import bank, dependencies
from laila.lab.checkers.verdict import Judgement, Verdict, worst
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.drivers.clients import LocalPrograms
from laila.lab.history.read import judge_history
from laila.lab.run.client import Client, ObjectClient, ProgramClient
from laila.lab.workloads.base import ClientId, Workload
from tests.lab.run.trials import trial
from tests.locks.servers import PASSWORD, PostgresServer, RedisServer, running
from tests.support.histories import kind_of

CLIENTS = Path(__file__).parents[3] / "docs" / "examples" / "clients"
SEARCH_TIMEOUT = 120.0
Start = Callable[[Workload, ClientId], Client]


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PGUSER", "laila")
        patch.setenv("PGPASSWORD", PASSWORD)
        yield from running(PostgresServer)


@pytest.fixture
def redis() -> Iterator[RedisServer]:
    yield from running(RedisServer)


def of_postgres(server: PostgresServer, name: str, level: str) -> Start:
    make = runpy.run_path(str(CLIENTS / f"{name}_client.py"))["Client"]
    node = SimpleNamespace(address=lambda port: f"127.0.0.1:{server.port}")
    return lambda workload, client_id: ObjectClient(make(node, level))


def trials(folder: Path, start: Start, name: str, **options: Any) -> Iterator[list[Judgement]]:
    """Yield the judgements of short trials, as long as the test needs more: a short one may show nothing."""
    deadline = time.monotonic() + SEARCH_TIMEOUT
    while time.monotonic() < deadline:
        workload = workloads.make(name, prefix=f"{time.monotonic_ns()}-", **options)
        for started in trial(folder, start, progress_timeout=60.0, op_timeout=60.0, seconds=0.3):
            started.workloads = (workload,)
            started.run()
        with (folder / "history.jsonl").open() as lines:
            assert list(map(str, judge_history(lines))) == list(map(str, started.judgements))
        yield started.judgements
    pytest.fail(f"no trial showed it in {SEARCH_TIMEOUT:g} s")


def assert_ok(found: Iterator[list[Judgement]]) -> None:
    decided = next(one for one in found if worst(one) is not Verdict.UNKNOWN)
    assert worst(decided) is Verdict.OK, [str(one) for one in decided]


def assert_finds(found: Iterator[list[Judgement]], kind: str) -> None:
    assert any(kind_of(one) == kind for judgements in found for one in judgements)


@pytest.mark.real
@pytest.mark.parametrize(
    ("level", "isolation"),
    [
        ("read committed", "read-committed"),
        ("repeatable read", "strong-snapshot-isolation"),
        ("serializable", "serializable"),
    ],
)
def test_postgres_keeps_each_level(
    postgres: PostgresServer, tmp_path: Path, level: str, isolation: str
) -> None:
    assert_ok(
        trials(tmp_path, of_postgres(postgres, "transactions", level), "transactions", isolation=isolation)
    )


@pytest.mark.real
@pytest.mark.parametrize(
    ("level", "isolation", "kind"),
    [
        ("read committed", "snapshot-isolation", dependencies.G_SINGLE),
        ("repeatable read", "serializable", dependencies.G2),
    ],
)
def test_postgres_does_not_keep_the_next_level(
    postgres: PostgresServer, tmp_path: Path, level: str, isolation: str, kind: str
) -> None:
    start = of_postgres(postgres, "transactions", level)
    assert_finds(
        trials(tmp_path, start, "transactions", isolation=isolation, ratio=0.3, steps=6, pause=0), kind
    )


@pytest.mark.real
@pytest.mark.thorough
def test_a_bank_in_postgres_needs_repeatable_read(postgres: PostgresServer, tmp_path: Path) -> None:
    assert_ok(trials(tmp_path, of_postgres(postgres, "bank", "repeatable read"), "bank"))
    start = of_postgres(postgres, "bank", "read committed")
    assert_finds(trials(tmp_path, start, "bank", accounts=3, ratio=0.8, pause=0), bank.TOTAL)


@pytest.mark.real
def test_a_redis_list_is_a_queue(redis: RedisServer, tmp_path: Path) -> None:
    argv = [sys.executable, str(CLIENTS / "queue_client.py"), f"127.0.0.1:{redis.port}"]
    with closing(RemoteClient(LocalPrograms("a-test").open("east", argv, {}), "east")) as program:
        assert_ok(trials(tmp_path, lambda workload, client_id: ProgramClient(program), "queue", within=60))


def test_each_client_has_40_lines_at_most_and_is_linked() -> None:
    page = (CLIENTS.parents[1] / "reference/workloads.md").read_text()
    for name in ("transactions", "bank", "queue"):
        assert len((CLIENTS / f"{name}_client.py").read_text().splitlines()) <= 40
    assert "(../examples/README.md#clients)" in page
