"""Removing frees space on a real disk that is full, whoever has filled it."""

from __future__ import annotations

import contextlib
import itertools
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import laila
from laila.errors import LailaError
from laila.pools import FilesystemPool, SqlitePool
from laila.system.files.reserve import Reserve, is_full
from tests.support.mounts import mounts  # noqa: F401  # a fixture

pytestmark = pytest.mark.real
LARGE = "x" * 600_000


@pytest.fixture
def disk(tmp_path: Path, mounts: Callable[..., None]) -> Path:  # noqa: F811  # the fixture
    (tmp_path / "disk").mkdir()
    mounts("-t", "tmpfs", "-o", "size=10m", "tmpfs", tmp_path / "disk")
    return tmp_path / "disk"


def fill(write: Callable[[str, str], object]) -> None:
    for size in (200_000, 10_000):
        with pytest.raises(LailaError) as caught:
            for number in itertools.count():
                write(f"{size}-{number}", "x" * size)
        assert is_full(caught.value)


def take_the_rest(disk: Path) -> None:
    with contextlib.suppress(OSError), (disk / "of another program").open("ab", buffering=0) as file:
        while file.write(bytes(1 << 16)):
            pass


@pytest.mark.parametrize("kind", [FilesystemPool, SqlitePool])
@pytest.mark.parametrize("filled", ["by itself", "by another program", "while it is closed"])
def test_a_pool_forgets_and_can_write_again(kind: type, filled: str, disk: Path) -> None:
    with contextlib.ExitStack() as stack, laila.Policy() as policy:
        pool = stack.enter_context(kind(disk / "pool"))
        variable = laila.variable(LARGE, nickname="v")
        manifest = laila.Manifest({"w": laila.variable(1, nickname="w"), "x": laila.constant(LARGE)})
        small = [laila.constant("x" * 1000) for _ in range(500)]
        policy.memorize([variable, variable.evolve(1), manifest, *small], pool=pool).wait()
        if filled == "by itself":
            fill(pool.__setitem__)
        if filled == "while it is closed":
            pool.close()
            take_the_rest(disk)
            pool = stack.enter_context(kind(disk / "pool"))
        for forgotten in (small[0], manifest, "v@evolution=0", "v"):
            take_the_rest(disk)
            policy.forget(forgotten, pool=pool).wait()
        assert policy.remember(small[1:], pool=pool).data == ["x" * 1000] * 499
        take_the_rest(disk)
        pool.empty()
        assert shutil.disk_usage(disk).free > 300_000
        pool["again"] = 1


def test_a_shared_store_removes_and_can_write_again(disk: Path, tmp_path: Path) -> None:
    with laila.SharedArtifactStore(disk / "store", tmp_path / "cache") as store:
        fill(store.create)
        for number in range(3):
            take_the_rest(disk)
            store.remove(f"200000-{number}")
        store.create("again", "x" * 100_000)


def test_refused_writes_do_not_give_away_the_space_for_removals(
    disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resize = Reserve.resize
    with SqlitePool(disk / "pool") as pool:
        fill(pool.__setitem__)
        with monkeypatch.context() as patch, pytest.raises(LailaError):
            patch.setattr(Reserve, "resize", lambda *arguments: (resize(*arguments), take_the_rest(disk)))
            pool["large"] = LARGE
        take_the_rest(disk)
        del pool["200000-0"]


def test_a_sqlite_pool_removes_a_large_value(tmp_path: Path, mounts: Callable[..., None]) -> None:  # noqa: F811  # the fixture
    (disk := tmp_path / "disk").mkdir()
    mounts("-t", "tmpfs", "-o", "size=800m", "tmpfs", disk)
    with SqlitePool(disk / "pool") as pool:
        pool["large"] = bytes(200 << 20)
    with SqlitePool(disk / "pool") as pool:
        take_the_rest(disk)
        del pool["large"]
        assert shutil.disk_usage(disk).free > 190 << 20


def test_a_shared_store_removes_although_another_program_takes_the_released_space(
    disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resize, releases = Reserve.resize, itertools.count()

    def overtaken(reserve: Reserve, size: int) -> None:
        resize(reserve, size)
        if next(releases) < 2:
            take_the_rest(disk)

    with laila.SharedArtifactStore(disk / "store", tmp_path / "cache") as store:
        fill(store.create)
        take_the_rest(disk)
        monkeypatch.setattr(Reserve, "resize", overtaken)
        store.remove("200000-0")
