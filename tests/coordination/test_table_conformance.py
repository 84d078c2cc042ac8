"""What every `Table` promises."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from laila.connection.opening import open_table
from laila.coordination.application_table import keys_in, table_of
from laila.coordination.table import ANY_VERSION, Table
from laila.errors import Closed
from laila.pools import Pool
from tests.coordination.storages import POSTGRES, REDIS, S3, SEAWEEDFS, opened_storage
from tests.peering.support import SECRET

WHOLE_TABLES = ["memory", "files", "sqlite", "replicas", "embedded", "nodes", REDIS, POSTGRES, S3, SEAWEEDFS]


@pytest.fixture(params=[*WHOLE_TABLES, "application"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Pool | str]:
    with opened_storage(request.param, tmp_path) as opened:
        yield opened


@pytest.fixture
def table(storage: Pool | str) -> Iterator[Table]:
    with open_table(storage, SECRET) as opened:
        yield opened


def test_a_change_needs_the_current_version_which_never_returns(table: Table) -> None:
    key = "artifacts/plan"
    large = os.urandom(3 << 20)
    first = table.put(key, None, b"one", b"summary")
    assert table.put(key, None, b"two") is None
    second = table.put(key, first, large, b"large")
    assert table.get([key, "artifacts/none"]) == [(second, b"large", large), None]
    assert table.get([key, "artifacts/none"], values=False) == [(second, b"large", b""), None]
    third = table.put(key, second, b"one", b"summary")
    for stale in (first, second, "no version", ""):
        assert table.put(key, stale, b"late") is None
        assert not table.delete(key, stale)
    assert table.get([key]) == [(third, b"summary", b"one")]
    assert [table.delete(key, third), table.delete(key, third)] == [True, False]
    assert table.put(key, third, b"late") is None
    assert table.put(key, None, b"one", b"summary") not in (None, first, third)
    assert table.put(key, ANY_VERSION)
    assert table.get([key])[0].value == b""
    assert table.delete(key, ANY_VERSION)
    assert table.names("artifacts") == []


@pytest.mark.parametrize("storage", WHOLE_TABLES, indirect=True)
def test_the_rows_of_applications_are_apart_and_can_be_found(table: Table) -> None:
    long_name = "Ä" * 60
    shop, blog = table_of(table, "shop"), table_of(table, "blog")
    for part, name in ((table, "own"), (shop, "order"), (blog, long_name)):
        assert part.put("artifacts/plan", None, name.encode())
        assert part.put(f"tasks/{name}", None)
    assert [part.names("tasks") for part in (table, shop, blog)] == [["own"], ["order"], [long_name]]
    assert shop.get(["artifacts/plan"])[0].value == b"order"
    assert len({part.info().id for part in (table, shop, blog)}) == 3
    assert keys_in(table, ["tasks"]) == ["tasks/own", f"tasks@blog/{long_name}", "tasks@shop/order"]
    assert table.applications("artifacts") == ["blog", "shop"]


def test_names_and_status_bytes_need_no_values(table: Table) -> None:
    status_bytes = {"a": 0, "a.b": 1, "A": 64, "a@index": 77, "#a": 200, "Ä" * 60: 255}
    for name, status_byte in status_bytes.items():
        table.put(f"tasks/{name}", None, bytes(status_byte * 3), bytes([status_byte, 9]))
    table.put("tasks2/other", None)
    assert table.names("tasks") == sorted(status_bytes)
    assert len(table.names("tasks", 2)) == 2
    assert table.status_bytes([f"tasks/{name}" for name in (*status_bytes, "b")]) == [
        *status_bytes.values(),
        None,
    ]
    assert (table.status_bytes(["tasks/A"]), table.status_bytes([]), table.get([])) == ([64], [], [])


def test_no_concurrent_update_is_lost(table: Table) -> None:
    began = time.time()
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda _: table.update("plain/count", lambda value: value + b"x"), range(9)))
    assert table.get(["plain/count"])[0].value == b"x" * 9
    assert table.info().id
    assert began - 60 < table.time() <= time.time()


def test_a_wait_ends_when_the_row_has_another_version[T](
    storage: Pool | str, table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "laila.system.runtime.clock.PAUSE_FACTOR", 0
    )  # or the pauses would grow on a busy machine
    key = "tasks/a"
    assert not table.wait(key, None, 0)
    assert table.wait(key, "no version", 60)
    with open_table(storage, SECRET) as writer, ThreadPoolExecutor(1) as thread:

        def waits_for(version: str | None, change: Callable[[], T]) -> T:
            waiting = thread.submit(table.wait, key, version, math.inf)
            writer.put("tasks/b", ANY_VERSION)
            assert not table.wait(key, version, 0.05)
            assert not waiting.done()
            result = change()
            try:
                assert waiting.result(15)  # before a long poll runs out
            except TimeoutError:
                table.close()
                raise
            assert table.wait(key, version, 0)  # a change before the call counts
            return result

        first = waits_for(None, lambda: writer.put(key, None, b"one"))
        second = waits_for(first, lambda: writer.put(key, first, b"one"))
        waits_for(second, lambda: writer.delete(key, second))


def test_closing_ends_a_wait(table: Table) -> None:
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(table.wait, "tasks/a", None, 18)
        assert not table.wait("tasks/a", None, 0.05)
        table.close()
        assert isinstance(waiting.exception(15), Closed)
