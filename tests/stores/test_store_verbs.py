"""The verbs of `Store` mean the same in every store."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from laila import ReplicatedStore, SharedArtifactStore
from laila.errors import ArtifactNotFound, BadName, BadValue, Closed, ConditionFailed, LockReentered
from laila.pools import SqlitePool
from laila.stores.base import Store
from tests.stores.machines import artifact_with


@pytest.fixture(params=["volume", "pool", "replicas"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    with SqlitePool(tmp_path / "pool") as pool:
        if request.param == "replicas":
            opened: Store = ReplicatedStore([tmp_path / "replica"])
        else:
            storage = pool if request.param == "pool" else tmp_path / "volume"
            opened = SharedArtifactStore(storage, tmp_path / "cache")
        with opened:
            yield opened


class TestVerbs:
    def test_the_life_of_a_name(self, store: Store) -> None:
        assert (store.exists("plan"), store.names()) == (False, [])
        first = store.save("plan", artifact_with("one"))
        assert (first.name, first.sequence) == ("plan", 1)
        assert store.version("plan") == first
        with store.edit("plan") as plan:
            plan.add_text("two")
        store.add("plan", "three")
        assert store.load("plan").texts == ["one", "two", "three"]
        assert [version.sequence for version in store.history("plan")] == [1, 2, 3]
        assert (store.exists("plan"), store.names()) == (True, ["plan"])

        store.remove("plan")
        store.remove("plan", missing_ok=True)
        for verb in (store.load, store.version, store.history, store.remove):
            with pytest.raises(ArtifactNotFound):
                verb("plan")
        assert store.save("plan", artifact_with("again")).sequence > 3

    def test_a_lost_race_is_a_failed_condition(self, store: Store) -> None:
        store.save("plan", artifact_with("one"), exclusive=True)
        stale = store.load("plan")
        stale.add_text("late")
        store.add("plan", "two")
        with pytest.raises(ConditionFailed, match="load it again"):
            store.save("plan", stale)
        with pytest.raises(FileExistsError, match="already exists"):
            store.save("plan", artifact_with("other"), exclusive=True)
        assert store.load("plan").texts == ["one", "two"]

    def test_an_edit_inside_an_edit_is_refused(self, store: Store) -> None:
        with store.edit("plan", create=True), pytest.raises(LockReentered):
            store.add("plan", "inner")

    def test_a_watch_waits_for_each_version_and_outlasts_a_removal(self, store: Store) -> None:
        assert list(store.watch("plan", timeout=0)) == []
        watched = store.watch("plan", timeout=60)
        with ThreadPoolExecutor(1) as thread:
            for text in ("one", "two"):
                waiting = thread.submit(next, watched)
                store.save("plan", artifact_with(text))
                assert waiting.result(60).texts == [text]
                store.remove("plan")
        watched.close()
        store.save("plan", artifact_with("three"))
        assert [plan.texts for plan in store.watch("plan", timeout=0)] == [["three"]]

    def test_coroutines_have_the_same_verbs(self, store: Store) -> None:
        async def work() -> None:
            await asyncio.gather(*(store.save_async(name, artifact_with(name)) for name in "xyz"))
            await store.remove_async("z")
            assert (await store.names_async(), await store.exists_async("z")) == (["x", "y"], False)
            assert (await store.load_async("x")).history == await store.history_async("x")
            assert (await store.version_async("x")).sequence == 1
            assert [found.texts async for found in store.watch_async("y", timeout=0)] == [["y"]]

        asyncio.run(work())

    def test_bad_arguments_and_a_closed_store_are_refused(self, store: Store) -> None:
        verbs = store.load, store.remove, store.exists, store.version, store.history, store.watch
        for verb in verbs:
            with pytest.raises(BadName):
                verb("../plan")
        with pytest.raises(BadValue, match="timeout"):
            store.watch("plan", timeout=-1)
        store.close()
        for verb in verbs:
            with pytest.raises(Closed):
                verb("plan")
