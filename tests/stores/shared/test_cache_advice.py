"""Each test meets an error of the local cache, follows its advice, and sees it go."""

from __future__ import annotations

import errno
import os
import pwd
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from laila.artifacts import Head, default_identity, read_head
from laila.errors import ArtifactCorrupt, BadConfig, StorageError
from laila.stores.shared import cache
from tests.stores.machines import Site, artifact_with
from tests.support.system_calls import failing


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path, "shared")
    with site.store_on("writer") as store:
        store.create("plan", "one")
    with site.machine("reader"):
        default_identity()
        yield site


def read(site: Site, **options: Any) -> list[str]:
    with site.open(**options) as store:
        return store.load_cached("plan").texts


def test_load_a_file_again_that_grew_while_it_was_copied(site: Site) -> None:
    def earlier_status(descriptor: int) -> Any:
        return mock.Mock(st_size=os.fstat(descriptor).st_size // 2)

    with site.open() as store:
        with (
            mock.patch.object(cache, "os", SimpleNamespace(**vars(os) | {"fstat": earlier_status})),
            pytest.raises(ArtifactCorrupt, match="changed while being copied; load it again"),
        ):
            store.load_cached("plan")
        assert store.load_cached("plan").texts == ["one"]


def test_use_a_cache_that_no_other_program_changes(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def replace_and_read(path: Path) -> Head:
        if path.parent == copies:
            artifact_with("another").save(path)
        return read_head(path)

    monkeypatch.setattr(cache, "read_head", replace_and_read)
    with site.open() as store:
        copies = Path(store.local_cache, "artifacts")
        with pytest.raises(StorageError, match="use a local_cache that no other program uses"):
            store.load_cached("plan")
    assert read(site, local_cache=site.root / "another") == ["one"]


def test_free_space_for_the_cache(site: Site) -> None:
    with site.open() as store:
        with failing("write", errno.ENOSPC), pytest.raises(StorageError, match="free space"):
            store.load_cached("plan")
        assert store.load_cached("plan").texts == ["one"]


def test_give_a_cache_where_this_user_may_write(site: Site) -> None:
    with failing("mkdir", errno.EACCES), pytest.raises(StorageError, match="give a local_cache"):
        read(site)
    assert read(site, local_cache=site.root / "another") == ["one"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_give_a_cache_that_belongs_to_this_user(site: Site) -> None:
    with site.open() as store:
        os.chown(store.local_cache, 1234, 1234)
    with pytest.raises(BadConfig, match="local_cache that belongs to this user"):
        read(site)
    assert read(site, local_cache=site.root / "another") == ["one"]


def test_set_a_variable_for_a_user_without_a_home(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    identity = default_identity()
    for variable in ("HOME", "LAILA_STATE_DIR", "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", mock.Mock(side_effect=KeyError))
    with pytest.raises(BadConfig, match="set LAILA_STATE_DIR or XDG_CACHE_HOME"):
        read(site)
    monkeypatch.setenv("XDG_CACHE_HOME", str(site.root / "cache"))
    assert read(site, identity=identity) == ["one"]
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setenv("LAILA_STATE_DIR", str(site.root / "state"))
    assert read(site) == ["one"]
