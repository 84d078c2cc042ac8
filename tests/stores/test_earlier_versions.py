"""Earlier versions, `revert` and `ttl` mean the same in every store."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import math
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import laila
from laila import SharedArtifactStore
from laila.artifacts import TrustSet, load_maif, storing
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    ArtifactNotFound,
    BadValue,
    LailaError,
    RolledBack,
    StorageError,
)
from laila.pools.pool_table import PoolTable
from laila.replication.client import Client
from laila.stores import expiry_sweep, rows
from laila.stores.base import Store
from laila.stores.kept_rows import KeptRows
from laila.stores.shared.kept_files import KeptOnVolume
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.coordination.storages import POSTGRES, S3
from tests.stores.machines import artifact_with
from tests.stores.version_sites import VersionSite, numbers

STORES = ["directory", "sqlite", "replicated"]
EVERYWHERE = [*STORES, "nodes", POSTGRES, S3]
everywhere = pytest.mark.parametrize("site", EVERYWHERE, indirect=True)
on_a_volume = pytest.mark.parametrize("site", ["directory"], indirect=True)


@pytest.fixture(params=STORES)
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[VersionSite]:
    with VersionSite(tmp_path, request.param) as opened:
        yield opened


@pytest.fixture
def store(site: VersionSite) -> Iterator[Store]:
    with site.store_on("writer") as opened:
        yield opened


def replace(store: Store, *texts: str, name: str = "plan") -> None:
    for text in texts:
        store.save(name, artifact_with(text))


class TestLoading:
    @everywhere
    def test_each_version_is_loaded_as_it_was_saved(self, site: VersionSite, store: Store) -> None:
        saved = {}
        for step in ["new", "add", "add", "new", "new", "add"]:
            if step == "new":
                replace(store, f"new {len(saved)}")
            else:
                store.add("plan", f"more {len(saved)}")
            current = store.load("plan")
            saved[current.version] = current.texts
        with site.store_on("reader") as reader:
            assert reader.history("plan") == tuple(saved)
            for version, texts in saved.items():
                earlier = reader.load("plan", version=version.sequence)
                assert (earlier.version, earlier.texts) == (version, texts)
                assert earlier.verify(TrustSet.default())
            assert reader.load("plan").sequence == 6  # the guard is not tripped
            with pytest.raises(ArtifactNotFound, match="at version 6, and the store has no version 7"):
                reader.load("plan", version=7)

    def test_a_version_that_was_added_to_shows_nothing_later(self, site: VersionSite, tmp_path: Path) -> None:
        with site.store_on("ann") as ann:
            replace(ann, "first")
        with site.store_on("bob") as bob:
            bob.add("plan", "later secret")
            first = bob.load("plan", version=1)
            assert first.verify(TrustSet.default())
            assert [entry["action"] for entry in first.provenance].count("finalize") == 1
            first.save(tmp_path / "first.maif")
            assert load_maif(tmp_path / "first.maif").verify(TrustSet.default())
            assert b"later secret" not in (tmp_path / "first.maif").read_bytes()

    @pytest.mark.parametrize("site", ["nodes"], indirect=True)
    def test_a_read_only_credential_is_enough(self, site: VersionSite, store: Store) -> None:
        replace(store, "one", "two")
        store.add("plan", "three")
        reading = credential(site.secret("first").read_text(), Role.READ)
        site.secret("reading").write_text(reading)
        with site.machine("reader", "reading"), laila.connect(site.address) as connection:
            reader = connection.artifacts
            assert [reader.load("plan", version=number).texts[-1] for number in numbers(reader)] == [
                "one",
                "two",
                "three",
            ]
            with pytest.raises(LailaError, match="read-only|may not"):
                reader.revert("plan", 1)

    def test_a_rolled_back_store_gives_no_earlier_version(self, tmp_path: Path) -> None:
        with SharedArtifactStore(tmp_path / "volume", tmp_path / "cache") as store:
            replace(store, "one", "two", "three")
            store.load("plan", version=2).save(tmp_path / "volume" / "plan.maif")
            for version in (None, 1, 2):
                with pytest.raises(RolledBack):
                    store.load("plan", version=version)

    def test_an_earlier_version_is_stale(self, store: Store) -> None:
        replace(store, "one", "two")
        store.add("plan", "three")
        for number in (1, 2):
            with pytest.raises(AlreadyPublished):
                store.save("plan", store.load("plan", version=number))

    @everywhere
    def test_revert_makes_a_new_version_and_can_be_undone(self, store: Store) -> None:
        replace(store, "good")
        store.add("plan", "better")
        replace(store, "bug")
        assert store.revert("plan", 2).sequence == 4
        assert store.load("plan").texts == ["good", "better"]
        assert asyncio.run(store.revert_async("plan", 3)).sequence == 5
        assert store.load("plan").texts == ["bug"]
        assert asyncio.run(store.load_async("plan", version=1)).texts == ["good"]

    @pytest.mark.parametrize("site", ["sqlite"], indirect=True)
    def test_bad_arguments_change_nothing(self, site: VersionSite, store: Store) -> None:
        replace(store, "one")
        for version in (0, -1, "1", 1.0, True):
            with pytest.raises(BadValue, match="a version is a number"):
                store.revert("plan", version)
        for ttl in (0, -1, math.nan, "1h", True, 1e30):
            with pytest.raises(BadValue, match="ttl"):
                store.save("plan", artifact_with("two"), ttl=ttl)
        for keep in (-1, 1001, 2.0):
            with pytest.raises(BadValue, match="keep_versions"):
                site.open(keep_versions=keep)
        assert numbers(store) == [1]

    def test_versions_outlast_a_rotation_of_the_secret(self, site: VersionSite) -> None:
        for machine in ("ann", "bob", "eve"):
            with site.store_on(machine) as store:
                replace(store, machine)
        assert site.renew("first", "second") == 0
        with site.store_on("reader", "second") as store:
            assert [store.load("plan", version=number).texts for number in numbers(store)] == [
                ["ann"],
                ["bob"],
                ["eve"],
            ]

    def test_a_kept_file_is_verified(self, site: VersionSite, store: Store) -> None:
        replace(store, "one", "two", "three", "four")
        site.overwrite_kept(store, 1, bytes(storing.file_bytes(store.load("plan", version=2))))
        site.overwrite_kept(
            store, 3, bytes(storing.file_bytes(store.load("plan", version=3))).replace(b"three", b"THREE")
        )
        for number in (1, 3):
            with pytest.raises(ArtifactCorrupt):
                store.load("plan", version=number)
        assert store.load("plan", version=2).texts == ["two"]

    @on_a_volume
    def test_a_damaged_artifact_has_its_earlier_versions(self, site: VersionSite, store: Store) -> None:
        replace(store, "one", "two")
        (site.volume / "plan.maif").write_bytes(b"garbage")
        assert store.load("plan", version=1).texts == ["one"]

    @on_a_volume
    def test_a_file_that_a_maif_program_overwrites_is_kept(
        self, site: VersionSite, store: SharedArtifactStore
    ) -> None:
        replace(store, "one")
        with store.locked_artifact("plan", "w") as path:
            Path(path).write_bytes(artifact_with("two").to_bytes())
        with store.locked_artifact("plan", "w") as path:
            artifact_with("three").save(path)
        assert [store.load("plan", version=number).texts for number in (1, 2)] == [["one"], ["two"]]
        assert [path.name for path in site.volume.glob("*.maif")] == ["plan.maif"]
        assert load_maif(site.volume / "plan.maif").texts == ["three"]

    @on_a_volume
    def test_a_volume_without_hard_links_gets_a_copy(
        self, store: Store, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def refuse(*values: Any, **named: Any) -> None:
            raise PermissionError(errno.EPERM, "Operation not permitted")

        monkeypatch.setattr(os, "link", refuse)
        replace(store, "one", "two")
        assert store.load("plan", version=1).texts == ["one"]


class TestSpace:
    def test_ten_replaced_versions_are_kept_by_default(self, site: VersionSite, store: Store) -> None:
        replace(store, *map(str, range(1, 15)))
        assert numbers(store) == list(range(4, 15))
        assert site.kept_files(store) == 10
        with pytest.raises(ArtifactNotFound, match="no version 3"):
            store.load("plan", version=3)

    def test_the_number_can_be_set_and_a_writer_without_one_respects_it(self, site: VersionSite) -> None:
        for keep, count, expected in [(12, 14, 12), (None, 2, 12), (2, 1, 2), (0, 1, 0)]:
            with site.store_on("writer", keep_versions=keep) as store:
                replace(store, *["text"] * count)
                assert (len(numbers(store)) - 1, site.kept_files(store)) == (expected, expected)

    def test_an_artifact_that_only_grows_is_stored_once(self, site: VersionSite, store: Store) -> None:
        content = os.urandom(2 << 20)
        large = artifact_with()
        large.add_binary(content)
        store.save("plan", large)
        for number in range(3):
            store.add("plan", str(number))
        assert site.kept_files(store) == 0
        assert [bytes(item["content"]) for item in store.load("plan", version=1).get_content_list()] == [
            content
        ]

    @everywhere
    def test_a_removal_takes_all_versions(self, site: VersionSite, store: Store) -> None:
        replace(store, "one", "two", "three")
        store.remove("plan")
        assert site.kept_files(store) == 0
        replace(store, "other")
        assert len(numbers(store)) == 1
        with pytest.raises(ArtifactNotFound):
            store.load("plan", version=2)

    def test_versions_do_not_return_after_a_removal_that_ignored_them(
        self, site: VersionSite, store: Store, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        replace(store, "one", "two", "three")
        replace(store, "one", "two", name="other")
        with monkeypatch.context() as as_in_the_first_release:
            as_in_the_first_release.setattr(KeptRows, "delete", lambda *_: None)
            as_in_the_first_release.setattr(KeptRows, "clearing", lambda *_: [])
            as_in_the_first_release.setattr(KeptOnVolume, "delete_all", lambda *_: None)
            store.remove("plan")
            replace(store, "again")
        assert len(numbers(store)) == 1
        with pytest.raises(ArtifactNotFound):
            store.load("plan", version=1)
        assert site.kept_files(store) == 3
        store.prune()
        assert (site.kept_files(store), numbers(store, "other")) == (1, [1, 2])

    def test_concurrent_writers_keep_every_version(self, site: VersionSite) -> None:
        with site.store_on("writer", keep_versions=20) as store, ThreadPoolExecutor(4) as threads:
            saved = list(threads.map(lambda text: store.save("plan", artifact_with(text)), "abcdefghijkl"))
            assert [store.load("plan", version=version.sequence).texts[0] for version in saved] == list(
                "abcdefghijkl"
            )
            assert site.kept_files(store) == 11

    @pytest.mark.parametrize("site", ["replicated"], indirect=True)
    def test_a_save_on_replicas_is_one_read_and_one_transaction(
        self, store: Store, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        replace(store, *map(str, range(12)))
        calls = []

        def counting(real: Any) -> Any:
            def call(*values: Any, **named: Any) -> Any:
                calls.append(real.__name__)
                return real(*values, **named)

            return call

        monkeypatch.setattr(Client, "get", counting(Client.get))
        monkeypatch.setattr(Client, "commit", counting(Client.commit))
        replace(store, "counted")
        assert calls == ["get", "commit"]

    @pytest.mark.parametrize("site", ["sqlite"], indirect=True)
    @pytest.mark.parametrize("verb", ["save", "remove"])
    def test_a_writer_that_stops_at_any_write_leaks_nothing(self, site: VersionSite, verb: str) -> None:
        with site.store_on("writer", keep_versions=2) as store:
            for writes in itertools.count():
                replace(store, "one", "two", "three")
                with stopping_after(writes) as has_stopped, contextlib.suppress(StorageError):
                    store.remove("plan") if verb == "remove" else replace(store, "four")
                if not has_stopped():
                    break
                loadable = [store.load("plan", version=number).texts for number in numbers(store)]
                assert loadable[-1] == ["three"]
                assert verb == "remove" or ["two"] in loadable
                store.remove("plan")
                assert site.kept_files(store) == 0
        assert writes >= 4


@contextlib.contextmanager
def stopping_after(writes: int) -> Iterator[Callable[[], bool]]:
    """Fail all writes of a pool after that many, except those of locks."""
    left = writes

    def failing(real: Any) -> Any:
        def write(table: PoolTable, key: str, *values: Any, **named: Any) -> Any:
            nonlocal left
            if key.startswith((rows.ARTIFACTS, rows.KEPT, rows.EARLIER, rows.REMOVALS)):
                left -= 1
                if left < 0:
                    raise StorageError("the disk has failed", reason="EACCES")
            return real(table, key, *values, **named)

        return write

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PoolTable, "put", failing(PoolTable.put))
        patch.setattr(PoolTable, "delete", failing(PoolTable.delete))
        yield lambda: left < 0


class TestExpiry:
    @everywhere
    def test_an_artifact_is_gone_after_its_ttl(self, site: VersionSite, store: Store) -> None:
        replace(store, "one")
        replace(store, "stays", name="other")
        first = store.save("plan", artifact_with("two"), ttl=100)
        store.add("plan", "three")
        store.revert("plan", first.sequence)
        assert store.version("plan").expires == first.expires == pytest.approx(first.at + 100, abs=5)
        site.advance(90)
        assert (store.exists("plan"), store.names(), store.prune()) == (True, ["other", "plan"], [])
        site.advance(20)
        assert (store.exists("plan"), store.names(), list(store.watch("plan", timeout=0))) == (
            False,
            ["other"],
            [],
        )
        for verb in (store.load, store.version, store.history, lambda name: store.load(name, version=1)):
            with pytest.raises(ArtifactNotFound, match="has expired"):
                verb("plan")
        assert (store.prune(), site.kept_files(store), store.names()) == (["plan"], 0, ["other"])

    @pytest.mark.parametrize(("earlier", "current"), [(None, 10), (10, None), (100, 10), (10, 100)])
    def test_a_revert_never_shortens_a_life(self, site: VersionSite, store: Store, earlier, current) -> None:
        store.save("plan", artifact_with("right"), ttl=earlier)
        store.save("plan", artifact_with("wrong"), ttl=current)
        store.revert("plan", 1)
        site.advance(50)
        assert store.load("plan").texts == ["right"]
        site.advance(100)
        assert store.exists("plan") == (None in (earlier, current))

    def test_an_expired_name_is_free(self, site: VersionSite, store: Store) -> None:
        replace(store, "one")
        stale = artifact_with("two")
        store.save("plan", stale, ttl=10)
        site.advance(20)
        with pytest.raises(AlreadyPublished, match="removed since"):
            store.save("plan", stale)
        store.save("plan", artifact_with("three"), exclusive=True, ttl=10)
        site.advance(20)
        with store.edit("plan", create=True) as plan:
            plan.add_text("four")
        (version,) = store.history("plan")
        assert (version.sequence > 3, version.expires, store.load("plan").texts) == (True, None, ["four"])

    def test_a_ttl_can_be_changed_and_taken_away(self, site: VersionSite, store: Store) -> None:
        for name in ("longer", "lifted", "replaced"):
            store.save(name, artifact_with("text"), ttl=10)
        store.save("longer", store.load("longer"), ttl=100)
        store.save("lifted", store.load("lifted"), ttl=math.inf)
        replace(store, "new", name="replaced")
        site.advance(50)
        assert store.names() == ["lifted", "longer", "replaced"]
        site.advance(100)
        assert store.prune() == ["longer"]

    def test_saves_with_a_ttl_free_the_space(
        self, site: VersionSite, store: Store, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(expiry_sweep, "INTERVAL", 0.0)
        for text in ("one", "two"):
            store.save("plan", artifact_with(text), ttl=10)
        site.advance(20)
        assert site.kept_files(store) == 1
        store.save("next", artifact_with("text"), ttl=10)
        assert (site.kept_files(store), store.prune()) == (0, [])

    @pytest.mark.parametrize("site", ["sqlite"], indirect=True)
    def test_a_failed_save_does_not_change_the_ttl(self, site: VersionSite, store: Store) -> None:
        store.save("plan", artifact_with("one"), ttl=100)
        with stopping_after(0), pytest.raises(StorageError):
            store.save("plan", store.load("plan"), ttl=10)
        site.advance(50)
        assert (store.exists("plan"), store.prune()) == (True, [])
        site.advance(100)
        assert store.prune() == ["plan"]


@everywhere
def test_names_take_a_prefix(store: Store) -> None:
    long = "a." + "é" * 55  # a pool stores it under its hash
    for name in ("a", "a.1", "a.2", long, "a%", "ab", "b"):
        replace(store, "text", name=name)
    assert store.names("a.") == ["a.1", "a.2", long]
    assert store.names("a%") == ["a%"]
    assert store.names("c") == store.names("a/") == store.names("\0") == store.names("a" * 5000) == []
