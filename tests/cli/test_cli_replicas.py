"""`laila replicas`: what it prints for people and machines, what it changes, and what it exits with."""

from __future__ import annotations

import json
import os
import re
import shutil
from contextlib import redirect_stderr
from pathlib import Path
from typing import Any

import pytest

from laila.cli.output import ProgressBar
from laila.stores.replicated.store import ReplicatedStore
from laila.trust.identity import Identity
from laila.trust.secret import new_secret
from tests.node.replicated_nodes import address_of
from tests.stores.replicated.support import Cluster, artifact, damage
from tests.support.running_nodes import laila

pytestmark = pytest.mark.real


class Trio:
    """A store on three directories, and the command on it, run by somebody else of the same cluster."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.where = [str(folder / name) for name in ("primary", "backup1", "backup2")]
        self.secret = new_secret()
        self.secret_file = folder / "secret"
        self.secret_file.write_text(self.secret)
        self.secret_file.chmod(0o600)
        self.env = {"LAILA_STATE_DIR": str(folder / "state"), "LAILA_SECRET_FILE": str(self.secret_file)}

    def save(self, name: str, *texts: str) -> None:
        """Save one version for each text."""
        with ReplicatedStore(self.where, identity=Identity.ephemeral(), secret=self.secret) as store:
            for text in texts:
                with store.edit(name, create=True) as artifact:
                    artifact.add_text(text)

    def run(self, *words: str, code: int = 0, at: list[str] | None = None) -> str:
        """What it prints on stdout; on the other stream there is nothing."""
        done = self.done(*words, at=at)
        assert (done.returncode, done.stderr.decode()) == (code, ""), done
        return done.stdout.decode()

    def json(self, *words: str, code: int = 0) -> Any:
        return json.loads(self.run(*words, "--json", code=code))

    def fails(self, *words: str, code: int, at: list[str] | None = None) -> str:
        """The one sentence on stderr."""
        done = self.done(*words, at=at)
        assert (done.returncode, done.stdout) == (code, b""), done
        lines = done.stderr.decode().splitlines()
        assert len(lines) == 1
        return lines[0].removeprefix("laila: ")

    def done(self, *words: str, at: list[str] | None = None) -> Any:
        where = {"LAILA_STORE": ",".join(self.where if at is None else at)}
        return laila("replicas", *words, env=self.env | where)

    def file(self, name: str, replica: int = 1) -> Path:
        return Path(self.where[replica]) / f"{name}.maif"


@pytest.fixture
def trio(tmp_path: Path) -> Trio:
    found = Trio(tmp_path)
    found.save("plan", "first", "second")
    return found


def cells(text: str) -> list[list[str]]:
    """The cells of the table in a text."""
    lines = text.split("\n\n")[1].splitlines()
    return [re.split(r"  +", line) for line in lines]


def test_status_when_all_is_well(trio: Trio) -> None:
    text = trio.run("status", at=trio.where[:1])  # one replica names the others
    assert text.startswith("3 of 3 replicas are ok; the store has a quorum")
    head, *rows = cells(text)
    assert head == ["REPLICA", "STATE", "ROLE", "ROWS", "LAG", "SIZE", "FREE", "QUARANTINED", "VERSION"]
    assert [row[:2] for row in rows] == [[where, "ok"] for where in trio.where]
    assert sorted(row[2] for row in rows) == ["follower", "follower", "leader"]
    found = trio.json("status")
    assert (found["ok"], found["quorum"], [one["lag"] for one in found["replicas"]]) == (True, True, [0] * 3)


def test_replicas_that_are_away_and_then_lost(trio: Trio) -> None:
    shutil.rmtree(trio.where[2])
    text = trio.run("status", code=1)
    assert cells(text)[3][:2] == [trio.where[2], "unreachable"]
    assert f"{trio.where[2]}: " in text.split("\n\n")[2]
    shutil.rmtree(trio.where[1])
    assert "NO QUORUM" in trio.run("status", code=2)
    assert trio.where[1] in trio.fails("history", "plan", code=2)
    assert not any(Path(where).exists() for where in trio.where[1:])

    Path(trio.where[1]).mkdir()
    assert "--lost" in trio.fails("recover", code=2)
    assert f"continues from {trio.where[0]}" in trio.run("recover", "--lost", trio.where[2])
    assert trio.file("plan", 1).read_bytes() == trio.file("plan", 0).read_bytes()
    assert "nothing was rebuilt" in trio.run("recover", at=trio.where[:2])


def test_verify_finds_damage_and_scrub_repairs_it(trio: Trio) -> None:
    damage(trio.file("plan", 1))
    trio.file("plan", 2).unlink()
    found = trio.json("verify", "plan", code=1)["names"]["plan"]
    assert [(found[where]["exists"], found[where]["valid"]) for where in trio.where] == [
        (True, True), (True, False), (False, False),
    ]  # fmt: skip
    done = trio.done("scrub", "--rate", "50MB/s")
    assert done.returncode == 1
    assert all(f"{where}: repaired plan.maif" in done.stdout.decode() for where in trio.where[1:])
    assert "nothing is damaged" in trio.run("scrub")
    assert "1 of 2 names agree" in trio.run("verify", "plan", "absent", code=1)
    assert "\nall replicas agree at revision" in trio.run("verify")
    shutil.rmtree(trio.where[2])
    assert "NOT all replicas agree" in trio.run("verify", code=1)


def test_history(trio: Trio) -> None:
    first, second = trio.json("history", "plan")["versions"]
    assert (first["version"], first["parent"], second["parent"]) == (1, "", first["root"])
    assert [line.split()[0] for line in trio.run("history", "plan").splitlines()] == ["VERSION", "1", "2"]
    assert "not found" in trio.fails("history", "nothing", code=1)
    stranger = {"LAILA_STATE_DIR": str(trio.folder / "other")}
    done = laila("replicas", "history", "plan", "--store", ",".join(trio.where), env=stranger)
    assert (done.returncode, done.stdout, b"trust" in done.stderr) == (2, b"", True)


def test_members(trio: Trio) -> None:
    def members(*words: str) -> list[str]:
        return [one["address"] for one in trio.json("members", *words)["members"]]

    fourth, fifth = str(trio.folder / "fourth"), str(trio.folder / "fifth")
    assert members() == trio.where
    assert members("add", fourth) == [*trio.where, fourth]
    assert trio.where[1] not in trio.run("members", "remove", trio.where[1])
    trio.where = trio.where[:1]
    for _ in range(2):  # the second time, nothing changes
        assert members("set", trio.where[0], fifth) == [trio.where[0], fifth]
    assert (Path(fifth) / "plan.maif").read_bytes() == trio.file("plan", 0).read_bytes()


def test_usage_errors(trio: Trio) -> None:
    for words, at, message in [
        ("members add", None, "is not a valid change; expected add WHERE"),
        ("members replace /a /b", None, "is not a valid change; expected add WHERE"),
        ("members remove /nobody", None, "/nobody is not a member"),
        ("status", [], "no storage was specified"),
        ("status", ["s3://bucket"], "s3://"),
        ("status", ["laila://node2/store"], "HOST:PORT"),
        ("scrub --rate fast", None, "--rate"),
        ("scrub --rate 0/s", None, "--rate"),
        ("status --timeout 0", None, "--timeout"),
        ("status --trust xyz", None, "64 hex digits"),
    ]:
        assert message in trio.fails(*words.split(), code=2, at=at)


def test_looking_makes_no_store(tmp_path: Path) -> None:
    trio = Trio(tmp_path)
    Path(trio.where[0]).mkdir()
    for action in ("status", "members"):
        assert "there is no store" in trio.fails(action, code=1)
    assert (list(Path(trio.where[0]).iterdir()), Path(trio.where[1]).exists()) == ([], False)


def test_replicas_on_nodes(tmp_path: Path) -> None:
    def run(*words: str, code: int = 0) -> str:
        done = laila("replicas", *words, "--secret-file", str(cluster.nodes.secret_file), env=env)
        assert done.returncode == code, done
        return done.stdout.decode()

    with Cluster(tmp_path) as cluster:
        store = cluster.start().store()
        env = {"LAILA_STATE_DIR": str(tmp_path / "state"), "LAILA_STORE": address_of(cluster.members)}
        cluster.members[1].kill()
        store.save("plan", artifact("one"))
        assert [row[1] for row in cells(run("status", code=1))[1:]] == ["ok", "unreachable", "ok"]
        cluster.members[1].start()
        cluster.await_ok(store.admin)
        assert "1 of 1 names agree" in run("verify", "plan")
        assert cluster.urls[0] not in run("members", "remove", cluster.urls[0])
        assert run("status", "--store", f"{cluster.urls[1]}-misspelled", code=2) == "", "that is no outage"
        done = laila("replicas", "status", env=env)
        assert (done.returncode, b"secret_file" in done.stderr) == (2, True)


def test_the_bar_is_for_terminals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On one it is drawn, and wiped at the end; elsewhere there is not a byte."""
    monkeypatch.setenv("TERM", "xterm")
    master, slave = os.openpty()
    with os.fdopen(slave, "w") as terminal, redirect_stderr(terminal), ProgressBar("repairing") as bar:
        bar.update(5, 10, 1 << 20)
        bar.update(10, 10)
    drawn = b""
    while not drawn.endswith(b"\x1b[1A\x1b[2K"):  # a terminal gives what it has
        drawn += os.read(master, 4096)
    assert re.search("repairing .*━.* 50%  5 of 10 names  1.0 MiB", drawn.decode())
    os.close(master)
    with (tmp_path / "file").open("w") as file, redirect_stderr(file), ProgressBar("repairing") as bar:
        bar.update(5, 10)
    assert (tmp_path / "file").read_text() == ""
