"""`Table.application_names` and `Table.survey` on every kind of pool, in steps so small that each takes several."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.connection.opening import open_pool
from laila.coordination.survey import ENTRIES, MAX_LARGEST
from laila.entries.table_operations import TableRequest
from laila.errors import InvalidRequest
from laila.pools import MemoryPool, Pool, S3Pool
from laila.pools.backends import postgres
from laila.replication.storage import measures
from tests.coordination.storages import POSTGRES, REDIS, S3, SEAWEEDFS, opened_storage

LONG_NAME = "Ä" * 60


@pytest.fixture
def listings() -> list[dict[str, Any]]:
    """The requests for pages of S3's listings."""
    return []


@pytest.fixture(params=["memory", "files", "sqlite", "replicas", REDIS, POSTGRES, S3, SEAWEEDFS])
def pool(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    listings: list[dict[str, Any]],
) -> Iterator[Pool]:
    def shorten(params: dict[str, Any], **_: object) -> None:
        params["MaxKeys"] = 3
        listings.append(params)

    for name in ("KEYS_PER_STEP", "ROWS_PER_STEP", "MAX_DIRECTORIES"):
        monkeypatch.setattr(measures, name, 3)
    monkeypatch.setattr(measures, "ROWS_PER_PAGE", 4)
    monkeypatch.setattr(postgres, "NAMES_PER_LOOK", 3)
    with contextlib.ExitStack() as stack:
        storage = stack.enter_context(opened_storage(request.param, tmp_path))
        opened = storage if isinstance(storage, Pool) else stack.enter_context(open_pool(storage))
        if isinstance(opened, S3Pool):
            opened.backend.objects.client().meta.events.register(
                "provide-client-params.s3.ListObjectsV2", shorten
            )
        yield opened


def store(pool: Pool, nicknames: list[str], size: int = 1) -> None:
    laila.memorize([laila.constant(bytes(size), nickname=name) for name in nicknames], pool=pool).wait()


def test_every_record_counts_once_for_its_own_application(pool: Pool) -> None:
    shop, blog = pool.application("shop"), pool.application("blog")
    store(shop, [f"order-{number}" for number in range(20)])
    store(blog, [f"post-{number}" for number in range(7)], 1000)
    store(pool, ["shop/decoy", "laila-tasks@ghost/decoy", "plain"])
    store(shop, ["upload"], 50_000)
    shop["k" * 300] = 1
    shop.table.put(f"tasks/{LONG_NAME}", None, bytes(20_000))
    pool.application("rows-only").table.put("tasks/a", None)
    pool.table.put("artifacts/plan", None, bytes(9000))
    table = shop.table
    assert table.application_names() == ["blog", "rows-only", "shop"]
    surveys = {name: table.survey(name, 2) for name in ("shop", "blog", "", "sho")}
    numbers = {
        name: {space: amount.number for space, amount in survey.spaces.items() if space != "table"}
        for name, survey in surveys.items()
    }
    assert numbers == {
        "shop": {ENTRIES: 22, "tasks": 1},
        "blog": {ENTRIES: 7},
        "": {ENTRIES: 3, "artifacts": 1},
        "sho": {},
    }
    assert 7000 < surveys["blog"].spaces[ENTRIES].size < 10_000
    assert [item[1:] for item in surveys["shop"].largest] == [(ENTRIES, "upload"), ("tasks", LONG_NAME)]
    assert surveys[""].largest[0][1:] == ("artifacts", "plan")


def test_the_history_of_a_variable_adds_only_to_the_bytes(pool: Pool) -> None:
    shop = pool.application("shop")
    weights = laila.variable(bytes(90_000), nickname="weights")
    laila.memorize(weights, pool=shop).wait()
    weights.data = bytes(10_000)
    laila.memorize(weights, pool=shop).wait()
    spaces, largest = pool.table.survey("shop", 1)
    assert spaces[ENTRIES].number == 1
    assert spaces[ENTRIES].size > 100_000
    assert largest[0].name == "weights@evolution=0"


@pytest.mark.parametrize("pool", [POSTGRES], indirect=True)
def test_applications_are_found_among_many_entries_of_none(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres, "MAX_LOOKS", 2)
    store(pool, [f"a-{number}" for number in range(10)])
    store(pool.application("shop"), ["order"])
    pool.application("blog").table.put("tasks/a", None)
    assert pool.table.application_names() == ["blog", "shop"]


@pytest.mark.parametrize("pool", [S3], indirect=True)
def test_the_names_of_applications_take_a_page_of_a_listing_each(
    pool: Pool, listings: list[dict[str, Any]]
) -> None:
    for name in ("blog", "shop"):
        store(pool.application(name), [f"entry-{number}" for number in range(15)])
    listings.clear()
    assert pool.table.application_names() == ["blog", "shop"]
    assert len(listings) <= 3


@pytest.mark.parametrize(
    ("application", "limit"), [("shop/", 1), ("shop@blog", 1), ("shop", MAX_LARGEST + 1)]
)
def test_a_node_refuses_an_invalid_survey(application: str, limit: int) -> None:
    with MemoryPool() as pool, pytest.raises(InvalidRequest):
        TableRequest("survey", "pool", [application], limit=limit).answer(pool, ())
