"""The server's clock decides what has expired. Here the servers have the right time, and this process has not."""

from __future__ import annotations

import errno
import os
import time
from dataclasses import replace
from pathlib import Path

import pytest

import laila
from laila import errors
from laila.pools import FilesystemPool
from laila.pools.backends import filesystem
from laila.servers.server_clock import ServerClock
from tests.pools.dict_pool import DictPool
from tests.pools.served_conformance import assert_a_fast_clock_deletes_nothing, shift_clock
from tests.support.clock import ManualClock

HOUR = 3600


class SharedDictPool(DictPool):
    capabilities = replace(DictPool.capabilities, shared=True)

    def _swap(self, key: str, before: bytes | None, after: bytes | None) -> bool:
        return super()._swap(key, before, after)


class TimedDictPool(SharedDictPool):
    def _server_time(self) -> float:
        return time.time_ns() / 1e9


@pytest.fixture
def network_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(filesystem, "ONE_KERNEL", ())


@pytest.mark.usefixtures("network_volume")
def test_the_file_server_decides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_a_fast_clock_deletes_nothing(lambda: FilesystemPool(tmp_path), monkeypatch)
    assert not list(tmp_path.glob(".tmp/*"))


@pytest.mark.usefixtures("network_volume")
@pytest.mark.parametrize("number", [errno.EROFS, errno.ENOSPC])
def test_a_volume_that_takes_no_new_file_can_be_read(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(directory: Path) -> None:
        raise OSError(number, os.strerror(number))

    with FilesystemPool(tmp_path) as pool:
        pool["k"] = laila.constant(1, ttl=HOUR)
    monkeypatch.setattr(filesystem, "announce", refuse)
    with FilesystemPool(tmp_path) as pool:
        assert pool["k"] == 1


def test_a_custom_pool_may_give_the_time_of_its_store(monkeypatch: pytest.MonkeyPatch) -> None:
    data: dict[str, bytes] = {}
    assert_a_fast_clock_deletes_nothing(lambda: TimedDictPool(store=data), monkeypatch)


def test_a_shared_custom_pool_without_that_time_reclaims_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    with SharedDictPool(store={}) as pool:
        pool["k"] = laila.constant(1, ttl=HOUR)
        shift_clock(monkeypatch, 2 * HOUR)
        with pytest.raises(errors.BadValue, match="override `_server_time`"):
            pool.remove_expired()
        assert "k" in pool.store


def test_the_server_is_asked_rarely_and_only_for_entries_that_expire() -> None:
    asked: list[float] = []

    class Counting(TimedDictPool):
        def _server_time(self) -> float:
            asked.append(1)
            return time.time()

    with Counting(store={}) as pool:
        for ttl, expected in ((None, 0), (HOUR, 1)):
            for key in "abc":
                pool[key] = laila.constant(1, ttl=ttl)
                assert (pool[key], key in pool, key in pool.keys(prefix="")) == (1, True, True)
            assert len(asked) == expected


def test_a_coarse_clock_goes_back_only_if_the_server_was_set_back() -> None:
    local = ManualClock(0)

    class Estimate(ServerClock):
        def now(self) -> float:
            return local.now()

    clock = Estimate(iter([100.0, 100.0, 50.0]).__next__, resolution=1.0)
    clock.read()
    local.advance(0.5)
    assert (clock.read(), clock.wall()) == (100, 100.5)
    assert (clock.read(), clock.wall()) == (50, 51)
