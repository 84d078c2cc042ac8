"""`remember` hands out the memory that a pool has read a value into, unless something else can still see it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import laila
from laila.codec import Encoded
from laila.peering.policy import Policy
from laila.pools import FilesystemPool, KeyValuePool, MemoryPool, Pool
from laila.system.memory import buffers

SIZE = buffers.MAP_FROM


@pytest.fixture
def policy() -> Iterator[Policy]:
    with Policy() as policy:
        yield policy


def filled(pool: Pool) -> Pool:
    entry = laila.constant([np.zeros(SIZE, "u1"), np.zeros(SIZE, "u1")], nickname="weights")
    pool[entry.global_id] = entry
    return pool


def assert_a_change_stays_private(policy: Policy, pool: Pool) -> None:
    policy.remember("weights", pool=pool).data[0][:] = 1
    assert not np.any(policy.remember("weights", pool=pool).data)


@pytest.mark.parametrize("kind", ["filesystem", "replicated"])
def test_arrays_are_writable_without_a_copy(
    kind: str, policy: Policy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with filled(
        FilesystemPool(tmp_path) if kind == "filesystem" else laila.ReplicatedPool([tmp_path])
    ) as pool:
        copies = []
        monkeypatch.setattr(buffers, "fill", lambda target, source: copies.append(len(source)))
        assert_a_change_stays_private(policy, pool)
        assert copies == []


def test_an_entry_that_is_named_twice_has_separate_arrays(policy: Policy, tmp_path: Path) -> None:
    with filled(FilesystemPool(tmp_path)) as pool:
        first, *others = policy.remember(["weights"] * 3, pool=pool).data
        first[0][:] = 1
        assert not np.any(others)


def test_a_cache_does_not_share_its_memory_with_the_caller(policy: Policy, tmp_path: Path) -> None:
    with MemoryPool() as cache, filled(FilesystemPool(tmp_path)) as origin:
        cache.upstream = origin
        assert_a_change_stays_private(policy, cache)


def test_a_persisted_entry_does_not_share_its_memory_with_the_caller(policy: Policy, tmp_path: Path) -> None:
    with filled(FilesystemPool(tmp_path)) as pool:
        policy.remember("weights", pool=pool, persist=True).data[0][:] = 1
    assert not np.any(policy.remember("weights").data)


def test_a_subclass_may_keep_the_records_that_it_returns(policy: Policy, tmp_path: Path) -> None:
    kept: dict[tuple[str, ...], list[Encoded | None]] = {}

    class Caching(FilesystemPool):
        def get_many(self, keys: list[str]) -> list[Encoded | None]:
            return kept.setdefault(tuple(keys), super().get_many(keys))

    with filled(Caching(tmp_path)) as pool:
        assert_a_change_stays_private(policy, pool)


def test_a_custom_pool_may_return_its_own_writable_memory(policy: Policy) -> None:
    kept: dict[str, bytearray] = {}

    class Mutable(KeyValuePool):
        def _read(self, key: str) -> bytearray | None:
            return kept.get(key)

        def _write(self, key: str, value: bytes) -> None:
            kept[key] = bytearray(value)

        def _delete(self, key: str) -> None:
            del kept[key]

        def _keys(self) -> list[str]:
            return list(kept)

    with filled(Mutable()) as pool:
        assert_a_change_stays_private(policy, pool)
