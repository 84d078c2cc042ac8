"""`version()` answers from a signed summary, without reading the artifact."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila import ReplicatedStore, SharedArtifactStore
from laila.artifacts import TrustSet
from laila.coordination.table import ANY_VERSION
from laila.errors import ArtifactError, RolledBack, UntrustedSigner
from laila.pools import MemoryPool
from laila.pools.backends.sqlite import SqliteBackend
from laila.stores import rows
from laila.stores.rows import VersionSummary
from tests.coordination.storages import POSTGRES, S3
from tests.stores.machines import CombinedSite, artifact_with

NAMES = ["plan", "é" * 60]


def forbid_loading(patch: pytest.MonkeyPatch) -> None:
    read = SqliteBackend.read

    def read_others(backend: SqliteBackend, keys: list[str]) -> object:
        assert not any("artifacts" in key for key in keys)
        return read(backend, keys)

    patch.setattr(rows, "verified", lambda name, *_: pytest.fail(f"{name} was loaded"))
    patch.setattr(SqliteBackend, "read", read_others)


@pytest.mark.parametrize("kind", ["sqlite", "nodes", "replicas", POSTGRES, S3])
def test_the_artifact_is_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    with CombinedSite(tmp_path, kind) as site:
        with site.store_on("writer") as store:
            for name in NAMES:
                store.create(name, "first")
                store.add(name, "second")
            versions = [store.load(name).version for name in NAMES]
        with site.store_on("reader") as store:
            forbid_loading(monkeypatch)
            assert list(map(store.version, NAMES)) == versions


def test_nor_after_a_restore_by_another_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with CombinedSite(tmp_path, "directory") as old, CombinedSite(tmp_path, "sqlite", "new") as new:
        with old.store_on("writer") as store:
            version = store.save("plan", artifact_with("text"))
        with old.machine("operator"):
            assert old.back_up(tmp_path / "backup") == new.restore(tmp_path / "backup") == 0
        with new.store_on("reader") as store:
            store.load("plan")
            forbid_loading(monkeypatch)
            assert store.version("plan") == version


def test_nor_on_replicas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ReplicatedStore([tmp_path / "replica"]) as store:
        version = store.save("plan", artifact_with("text"))
        forbid_loading(monkeypatch)
        assert store.version("plan") == version


def test_a_summary_is_not_believed_without_a_trusted_signature() -> None:
    with MemoryPool() as pool, SharedArtifactStore(pool) as store:
        store.create("plan", "first")
        (old,) = pool.table.get(["artifacts/plan"])
        store.add("plan", "second")
        (row,) = pool.table.get(["artifacts/plan"])
        with SharedArtifactStore(pool, trust=TrustSet()) as stranger, pytest.raises(UntrustedSigner):
            stranger.version("plan")

        forged = VersionSummary.parse("plan", row.summary)._replace(sequence=9)
        pool.table.put("artifacts/plan", ANY_VERSION, row.value, forged.packed())
        assert store.version("plan").sequence == 2
        pool.table.put("artifacts/other", ANY_VERSION, row.value, row.summary)
        with pytest.raises(ArtifactError):
            store.version("other")
        pool.table.put("artifacts/plan", ANY_VERSION, old.value, old.summary)
        with pytest.raises(RolledBack):
            store.version("plan")
