"""`laila artifact ls|get|put|rm|history|revert|prune`."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import laila
from laila.artifacts import TrustSet, load_maif
from laila.coordination.table import RowWrite
from tests.coordination.storages import POSTGRES, S3
from tests.stores.machines import artifact_with, command
from tests.stores.version_sites import VersionSite


class Shell(NamedTuple):
    site: VersionSite
    captured: pytest.CaptureFixture[bytes]

    def run(self, *words: object, store: str = "") -> tuple[int, bytes, str]:
        self.captured.readouterr()
        code = command(*words, "--store", store or self.site.store_argument)
        out, err = self.captured.readouterr()
        return code, out, err.decode()

    def json(self, *words: object) -> list[Any]:
        code, out, err = self.run("artifact", *words, "--json")
        assert code == 0, err
        return list(map(json.loads, out.splitlines()))


@pytest.fixture
def shell(
    request: pytest.FixtureRequest, tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> Iterator[Shell]:
    with VersionSite(tmp_path, getattr(request, "param", "nodes")) as site, site.machine("operator"):
        yield Shell(site, capsysbinary)


@pytest.mark.parametrize("shell", ["directory", "replicated", "nodes", POSTGRES, S3], indirect=True)
def test_an_overwritten_artifact_is_found_and_recovered(shell: Shell, tmp_path: Path) -> None:
    with shell.site.open() as store:
        store.save("plan", artifact_with("one"))
        store.add("plan", "two")
    upload = tmp_path / "upload.bin"
    upload.write_bytes(os.urandom(100_000))
    assert shell.json("put", "plan", upload)[0]["version"] == 3
    assert shell.json("put", "upload-1", upload, "--ttl", "1h")[0]["expires"] is not None

    plan, uploaded = shell.json("ls")
    assert (plan["name"], plan["version"], plan["expires"]) == ("plan", 3, None)
    assert 100_000 < plan["bytes"] < 110_000
    assert uploaded["expires"] == pytest.approx(uploaded["at"] + 3600, abs=5)
    assert shell.json("ls", "up") == [uploaded]
    assert shell.run("artifact", "ls")[1].split()[:4] == [b"SIZE", b"VERSION", b"SAVED", b"NAME"]

    assert shell.run("artifact", "get", "plan", "--item", 0)[1] == upload.read_bytes()
    assert [version["version"] for version in shell.json("history", "plan")[0]["versions"]] == [1, 2, 3]
    for version, texts in [(1, ["one"]), (2, ["one", "two"])]:
        shell.json("get", "plan", tmp_path / "plan.maif", "--version", version)
        assert load_maif(tmp_path / "plan.maif").verify(TrustSet.default())
        assert load_maif(tmp_path / "plan.maif").texts == texts
    assert shell.json("revert", "plan", 1)[0]["version"] == 4
    assert shell.run("artifact", "get", "plan", "--item", 0)[1] == b"one"
    shell.json("put", "copy", tmp_path / "plan.maif")
    assert shell.run("artifact", "get", "copy", "--item", 1)[1] == b"two"

    shell.site.advance(4000)
    assert [artifact["name"] for artifact in shell.json("ls")] == ["copy", "plan"]
    assert shell.json("prune") == [{"removed": ["upload-1"]}]
    assert shell.json("rm", "--prefix", "co") == [{"removed": ["copy"]}]
    assert shell.json("rm", "plan") == [{"removed": ["plan"]}]
    assert shell.run("artifact", "ls") == (0, b"", "no artifacts\n")


def test_mistakes_are_explained_and_change_nothing(shell: Shell, tmp_path: Path) -> None:
    with shell.site.open() as store:
        store.save("plan", artifact_with("one"))
    cut = tmp_path / "cut.maif"
    cut.write_bytes(artifact_with("text").to_bytes()[:-10])
    (tmp_path / "file").touch()
    for words, code, message in [
        (["get", "plan", "--version", 2], 1, "no version 2"),
        (["get", "plan", "--item", 1], 2, "has 1 item"),
        (["get", "plan", "--json"], 2, "name a FILE"),
        (["put", "plan", cut], 1, "damaged"),
        (["put", "plan", tmp_path / "missing"], 2, "missing"),
        (["put", "plan", tmp_path / "file", "--exclusive"], 1, "already exists"),
        (["revert", "plan", 0], 2, "a version is a number"),
        (["rm", "--prefix", ""], 2, "empty prefix"),
        (["rm", "other"], 1, "not found"),
        (["rm", "other", "--missing-ok"], 0, "not found"),
    ]:
        outcome = shell.run("artifact", *words)
        assert (outcome[0], message in outcome[2]) == (code, True), (words, outcome)
    assert [artifact["version"] for artifact in shell.json("ls")] == [1]


def test_a_wrong_application_is_named_as_the_cause(shell: Shell, tmp_path: Path) -> None:
    address = shell.site.address
    with laila.connect(f"{address}/shop") as shop:
        shop.artifacts.create("plan", "text")
    actions = [["ls"], ["get", "plan"], ["history", "plan"], ["revert", "plan", 1], ["rm", "plan"], ["prune"]]
    for store in (f"{address}/shpo", address):
        for words in actions:
            assert f"{address}/shop" in shell.run("artifact", *words, store=store)[2], words
    assert f"{address}/shop" in shell.run("backup", "create", tmp_path / "backup", store=f"{address}/shpo")[2]


@pytest.mark.parametrize("shell", ["replicated"], indirect=True)
def test_a_listing_has_many_pages(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.replication.storage.table.PAGE_BYTES", 4096)
    monkeypatch.setattr("laila.stores.listing.PAGE", 4)
    names = [f"n{number:05}" for number in range(50)]
    with shell.site.open() as store:
        store.save("n", artifact_with("text"))
        table = store._engine.table
        (row,) = table.get(["artifacts/n"])
        table.write_all([RowWrite(f"artifacts/{name}", None, b"x", row.summary) for name in names])
        assert table.names_from("artifacts", "n")[1]
        assert store.names("n") == ["n", *names]
    assert [artifact["name"] for artifact in shell.json("ls", "n")] == ["n", *names]
