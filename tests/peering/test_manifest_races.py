"""An entry that is memorized at any point during the removal of a manifest stays."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

import laila
from laila.pools import MemoryPool, entries, manifest_index
from laila.pools.ids import random_id

UNNAMED: dict[str, Callable[..., laila.Entry]] = {
    "constant": laila.constant,
    "variable": laila.variable,
    "variable without history": partial(laila.variable, history=False),
}
each_kind = pytest.mark.parametrize("make", UNNAMED.values(), ids=UNNAMED)


class Race:
    """Runs a write just before one of the backend calls that a removal makes."""

    def __init__(self, policy: laila.Policy, step: int) -> None:
        self.policy, self.pool, self.remaining = policy, MemoryPool(), step

    def memorize(self, entry: Any) -> None:
        self.policy.memorize(entry, pool=self.pool).wait()

    def forget(self, entry: Any) -> None:
        self.policy.forget(entry, pool=self.pool).wait()

    def check(self, removal: Callable[[], None], entry: laila.Entry) -> None:
        def overtaken(call: Callable[..., Any], *arguments: Any) -> Any:
            self.remaining -= 1
            if self.remaining == 0:
                manifest_index.store(self.pool, keys, [entry.record] * len(keys))
            return call(*arguments)

        keys, backend = list({entry.global_id, entry.reference}), self.pool.backend
        with pytest.MonkeyPatch.context() as patch:
            # A backend's calls of its own methods are inside an atomic step, so they bypass the proxy.
            patch.setattr(self.pool, "backend", Proxy(backend, overtaken))
            removal()
        if self.remaining <= 0:
            assert self.policy.remember(keys, pool=self.pool).data == [entry.data] * len(keys)


class Proxy:
    def __init__(self, backend: Any, around: Callable[..., Any]) -> None:
        self._backend, self._around = backend, around

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._backend, name)
        is_step = name.startswith(("read", "peek", "find", "keys", "swap", "remove"))
        return partial(self._around, found) if is_step else found


def races() -> Iterator[Race]:
    """Yield a race for each backend call, until the removal ends before the write."""
    with laila.Policy() as policy:
        for step in count(1):
            yield (race := Race(policy, step))
            if race.remaining > 0:
                assert step > 5
                return


@each_kind
@pytest.mark.parametrize("content", ["same", "new"])
@pytest.mark.parametrize("removal", ["forget", "replace"])
def test_an_entry_that_is_memorized_during_a_removal_stays(make: Any, content: str, removal: str) -> None:
    for race in races():
        race.memorize(manifest := laila.manifest({"w": (entry := make(1))}, nickname="latest"))
        successor = laila.manifest({"w": laila.constant(0)}, nickname="latest")
        race.check(
            partial(race.forget, manifest) if removal == "forget" else partial(race.memorize, successor),
            entry if content == "same" else make(2, global_id=entry.global_id),
        )


@each_kind
def test_a_newer_entry_under_a_plain_id_stays(make: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # Only its creation time shows that such an entry is newer, so no two times may be equal.
    monkeypatch.setattr(entries, "SYSTEM", SimpleNamespace(wall=count(1e9).__next__))
    for race in races():
        race.memorize(entry := make(1))
        race.memorize(manifest := laila.manifest({"w": entry.global_id}))
        race.check(partial(race.forget, manifest), make(2, global_id=entry.global_id))
    assert race.pool.count() == 0


def test_an_inner_manifest_that_is_memorized_before_the_lock_is_taken_stays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def random_ids() -> Iterator[str]:
        yield random_id()  # for the list of members; the next one names the holder of the lock
        monkeypatch.undo()
        other.memorize(inner, pool=pool).wait()
        yield random_id()

    pool, inner = MemoryPool(), laila.manifest({"w": laila.constant(1)})
    with laila.Policy() as policy, laila.Policy() as other:
        policy.memorize(laila.manifest({"inner": inner}, nickname="latest"), pool=pool).wait()
        monkeypatch.setattr(manifest_index, "random_id", random_ids().__next__)
        policy.memorize(laila.manifest({"w": laila.constant(2)}, nickname="latest"), pool=pool).wait()
        assert policy.exists([inner.global_id, inner["w"]], pool=pool).data == [True, True]


def test_an_inner_manifest_whose_memorize_is_halfway_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    def overtaken(records: Any, **options: Any) -> None:
        if inner.global_id in records:  # its list has been written by now
            monkeypatch.undo()
            other.memorize(laila.manifest({"w": laila.constant(2)}, nickname="latest"), pool=pool).wait()
        write(records, **options)

    pool, inner = MemoryPool(), laila.manifest({"w": laila.constant(1)})
    write = pool.backend.write
    with laila.Policy() as policy, laila.Policy() as other:
        policy.memorize(laila.manifest({"inner": inner}, nickname="latest"), pool=pool).wait()
        monkeypatch.setattr(pool.backend, "write", overtaken)
        policy.memorize(inner, pool=pool).wait()
        assert pool.backend.write is not overtaken
        assert policy.exists([inner.global_id, inner["w"]], pool=pool).data == [True, True]
