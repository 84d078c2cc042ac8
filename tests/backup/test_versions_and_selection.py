"""Backups carry earlier versions and the ttl, and a restore can bring back a part of one."""

from __future__ import annotations

from pathlib import Path

import pytest

import laila
from tests.stores.machines import artifact_with, command
from tests.stores.version_sites import VersionSite, numbers
from tests.support.signers import own_state  # noqa: F401  # a fixture


@pytest.mark.parametrize(
    ("source_kind", "target_kind"),
    [("directory", "replicated"), ("replicated", "sqlite"), ("sqlite", "directory")],
)
def test_a_backup_carries_versions_and_the_ttl(tmp_path: Path, source_kind: str, target_kind: str) -> None:
    file = tmp_path / "backup"
    with VersionSite(tmp_path, source_kind, "source") as source:
        for machine in ("ann", "bob"):
            with source.store_on(machine) as store:
                store.save("plan", artifact_with(machine))
                store.add("plan", "more")
        with source.store_on("bob") as store:
            for name, ttl in [("removed", None), ("expired", 10), ("brief", 1000)]:
                for text in ("customer data", "later"):
                    store.save(name, artifact_with(f"{text} of {name}"), ttl=ttl)
            store.remove("removed")
            source.advance(20)
            history = store.history("plan")
            assert source.back_up(file) == 0
    assert b"of removed" not in file.read_bytes()
    assert b"of expired" not in file.read_bytes()
    with VersionSite(tmp_path, target_kind, "target") as target, target.machine("operator", "second"):
        for _ in range(2):
            assert target.restore(file, "--also-accept", target.secret("first")) == 0
        with target.store_on("reader", "second") as store:
            assert store.history("plan") == history
            assert [store.load("plan", version=number).texts for number in (1, 2)] == [
                ["ann"],
                ["ann", "more"],
            ]
            assert (store.names(), target.kept_files(store)) == (["brief", "plan"], 2)
            target.advance(2000)
            assert store.prune() == ["brief"]


@pytest.mark.parametrize("kind", ["directory", "sqlite", "replicated"])
def test_one_name_is_restored_with_its_versions(tmp_path: Path, kind: str) -> None:
    file = tmp_path / "backup"
    with VersionSite(tmp_path, kind) as site, site.store_on("writer") as store:
        for name in ("plan", "other"):
            for text in ("one", "two"):
                store.save(name, artifact_with(text))
        assert site.back_up(file) == 0
        for name in ("plan", "other"):
            store.remove(name)
        assert site.restore(file, "--only", "plan", "--only", "mistyped") == 1
        assert store.names() == []
        assert site.restore(file, "--only", "plan") == 0
        assert (store.names(), store.load("plan", version=1).texts) == (["plan"], ["one"])
        store.save("plan", artifact_with("bug"))
        assert site.restore(file, "--only", "plan") == 1
        assert site.restore(file, "--only", "plan", "--overwrite") == 0
        assert [store.load("plan", version=number).texts[0] for number in numbers(store)] == [
            "one",
            "two",
            "bug",
            "two",
        ]


class TestApplications:
    @pytest.fixture
    def store(self, tmp_path: Path) -> str:
        """An embedded store with two applications, of which `backup` was taken."""
        store = str(tmp_path / "store")
        for application in ("shop", "hr"):
            with laila.connect(f"{store}?application={application}") as cluster:
                for text in ("first", application):
                    cluster.artifacts.create("plan", text)
                    cluster.memorize(laila.constant(application, nickname=f"{text}-entry")).wait()
                with cluster.agent("worker") as agent:
                    agent.register()
                    agent.publish_result("task", {"by": application})
        assert command("backup", "create", tmp_path / "backup", "--store", store) == 0
        return store

    @pytest.mark.parametrize("by_address", [False, True])
    def test_one_is_restored_under_another_name(self, store: str, tmp_path: Path, by_address: bool) -> None:
        target = (
            ["--store", f"{store}?application=copy"] if by_address else ["--store", store, "--as", "copy"]
        )
        assert command("backup", "restore", tmp_path / "backup", "--application", "shop", *target) == 0
        with laila.connect(f"{store}?application=copy") as copy:
            assert [copy.artifacts.load("plan", version=number).texts for number in (1, 2)] == [
                ["first"],
                ["shop"],
            ]
            assert copy.remember(nickname="first-entry").data == "shop"
            assert not copy.exists(nickname="hr-entry").data
            with copy.agent("reader") as agent:
                assert agent.wait_result("task", timeout=5)["result"] == {"by": "shop"}

    def test_one_entry_is_restored_by_its_name(self, store: str, tmp_path: Path) -> None:
        shop = f"{store}?application=shop"
        with laila.connect(shop) as cluster:
            for name in ("first-entry", "shop-entry"):
                cluster.forget(nickname=name).wait()
        assert (
            command("backup", "restore", tmp_path / "backup", "--only", "first-entry", "--store", shop) == 0
        )
        with laila.connect(shop) as cluster:
            assert cluster.remember(nickname="first-entry").data == "shop"
            assert not cluster.exists(nickname="shop-entry").data

    def test_a_wrong_choice_names_the_applications(
        self, store: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        for choice in (["--application", "shpo"], ["--only", "plan"]):
            assert command("backup", "restore", tmp_path / "backup", *choice, "--store", store) == 1
            assert "hr, shop" in capsys.readouterr().err

    def test_a_manifest_is_not_restored_without_its_entries(
        self, store: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        with laila.connect(store) as cluster:
            cluster.memorize(laila.Manifest({"weights": laila.constant(1)}, nickname="model")).wait()
        assert command("backup", "create", tmp_path / "backup", "--store", store) == 0
        assert command("backup", "restore", tmp_path / "backup", "--only", "model", "--store", store) == 2
        assert "'model' is a manifest" in capsys.readouterr().err
