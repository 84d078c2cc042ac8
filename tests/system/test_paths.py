"""Where laila expects a path, it refuses an address, creates nothing, and shows no password."""

from __future__ import annotations

import traceback
from pathlib import Path

import pytest

import laila
from laila.artifacts import Artifact
from laila.artifacts.head import read_head
from laila.cli.main import main
from laila.errors import BadConfig
from laila.locks import FlockService, connect
from laila.node.config import load
from laila.peering.policy import Policy
from laila.pools import FilesystemPool, SqlitePool
from laila.replication.addresses import address_of
from laila.system.files.paths import local_path
from laila.testing import Lab

ADDRESS = "postgresql://app:hunter2@db/app"
USES = {
    "files": FilesystemPool,
    "sqlite": SqlitePool,
    "flock": FlockService,
    "connect": lambda address: connect(f"flock:{address}"),
    "save": lambda address: Artifact("writer").save(address),
    "load": Artifact.load,
    "image": lambda address: Artifact("writer").add_image(address),
    "head": read_head,
    "identity": lambda address: Policy(identity_dir=address),
    "arguments": laila.read_args,
    "replica": address_of,
    "reports": lambda address: Lab.start("replicated", out=address).__enter__(),
    "topology": lambda address: Lab.start(str(address)).__enter__(),
}


@pytest.fixture(autouse=True)
def _nothing_is_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    yield
    assert not list(tmp_path.glob("*:*"))


@pytest.mark.parametrize("form", [str, Path])
@pytest.mark.parametrize("use", USES)
def test_the_library(use: str, form: type) -> None:
    with pytest.raises(BadConfig) as caught:
        USES[use](form(ADDRESS))
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    "setting",
    [
        "CONFIG=",
        "STATE_DIR=",
        "SECRET_FILE=",
        "VOLUMES=",
        "POOLS=a=sqlite:",
        "POOLS=",
        "POOLS=a=",
        "REPLICAS=a=",
        "REPLICAS=",
    ],
)
def test_the_settings_of_a_node(setting: str) -> None:
    name, _, prefix = setting.partition("=")
    with pytest.raises(BadConfig) as caught:
        load({}, {"LAILA_SECRET_FILE": "secret", f"LAILA_{name}": prefix + ADDRESS})
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    "command",
    [
        "id", "artifact verify", "volume check", "ls --secret-file", "node --state-dir", "lab check", "lab doctor",
        "lab check --out", "lab recheck", "secret rotate --save-old",
    ],
)  # fmt: skip
def test_the_command_line(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*command.split(), ADDRESS]) == 2
    printed = "".join(capsys.readouterr())
    assert "must be a path" in printed
    assert "hunter2" not in printed


@pytest.mark.parametrize("command", ["", "status --json", "replicas", "agents --store . --trust"])
def test_an_address_in_the_wrong_place(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    for address in (ADDRESS, f"s3://key:a/\\@{'hunter2' * 20}@bucket", "postgresql://db?password=hunter2"):
        assert main([*command.split(), address]) == 2
        assert "hunter2" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "address",
    [
        "S3://bucket",
        "jdbc:postgresql://db",
        "postgresql+psycopg://db",
        "/home/s3:/bucket",
        "host=db password=x",
        "password=x host=db",
        "host=db dbname=app",
        f'"{ADDRESS}"',
        f"STORAGE={ADDRESS}",
        "postgresql//app:x@db/app",
        "app:x@db:5432/app",
        "node1:7400/cluster",
        "10.0.0.1:7400,10.0.0.2:7400",
        "/home/laila:/node1:7400/cluster",
        "sqlite:jobs.db",
    ],
)
def test_other_notations_are_addresses_too(address: str) -> None:
    with pytest.raises(BadConfig):
        local_path(address, "it")


@pytest.mark.parametrize(
    "path", ["runs/12:30/a", "a:b", "/data/notes:/a", "a.yaml:/b.yaml", "year=2026/a", "-"]
)
def test_a_path_may_contain_a_colon(path: str) -> None:
    assert local_path(path, "it") == Path(path)
