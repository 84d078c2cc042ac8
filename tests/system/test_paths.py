"""Where laila expects a path, it refuses an address or a mangled path, creates nothing, and shows no password."""

from __future__ import annotations

import traceback
from pathlib import Path

import pytest

import laila
from laila.artifacts import Artifact
from laila.artifacts.head import read_head
from laila.artifacts.signing import default_identity
from laila.cli.main import main
from laila.errors import BadConfig
from laila.locks import FlockService, connect
from laila.node.config import load
from laila.peering.policy import Policy
from laila.pools import FilesystemPool, SqlitePool
from laila.replication.addresses import address_of
from laila.system.files.durable_files import cache_home
from laila.system.files.paths import expanded, local_path
from laila.testing import Lab
from laila.trust.identity import client_identity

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


def test_an_address_without_its_scheme(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["replicas", "status", "--store", "app:hunter2@127.0.0.1:1/db"]) == 2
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
        "redis//db:6379",
        "redis/:x@db",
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


MANGLED = {
    "DIR/locks\r": "carriage return",
    "DIR\r/locks": "carriage return",
    "DIR/locks\n": "invisible character",
    "DIR/locks\u200b": "invisible character",
    "DIR/locks,": "separator",
    "DIR/locks\\n": "an escape",
    "LAILA_LOCKS=DIR": "assignment",
    "NoneDIR": "is None",
    "DIR/locks ": "white space",
    "DIR/locks\xa0": "white space",
    "DIR /locks": "white space",
    " DIR/locks": "white space",
    "\ufeffDIR/locks": "byte order mark",
    '"DIR/locks"': "quotes",
    "'DIR/locks'": "quotes",
    "\u201cDIR/locks\u201d": "quotes",
    'DIR/"a"/locks': "quotes",
    "~/locks": "a ~",
    "DIR/~/locks": "a ~",
    "$HOME/locks": "variable",
    "DIR/$stage": "variable",
    "DIR/${STAGE}": "variable",
    "DIR/locks-$(STAGE)": "variable",
    "DIR/{{ .Values.stage }}": "variable",
    "%HOME%/locks": "variable",
    "DIR/locks # shared": "comment",
    "DIR/locks?ttl=60": "options",
    "": "empty",
}
DIRECTORIES = {
    "locks": connect,
    "flock": lambda path: connect(f"flock:{path}"),
    "store": laila.SharedArtifactStore,
    "agents": lambda path: laila.DistributedAgent("worker", path),
    "files": FilesystemPool,
}


@pytest.mark.parametrize("use", DIRECTORIES)
def test_a_mangled_path_creates_no_directory(use: str, tmp_path: Path) -> None:
    for path, problem in MANGLED.items():
        with pytest.raises(BadConfig, match=problem):
            DIRECTORIES[use](path.replace("DIR", str(tmp_path / "a")))
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("variable", "use"),
    [
        ("LAILA_STATE_DIR", cache_home),
        ("LAILA_STATE_DIR", default_identity),
        ("XDG_STATE_HOME", default_identity),
        ("XDG_CACHE_HOME", cache_home),
        ("XDG_DATA_HOME", lambda: FilesystemPool(nickname="a")),
        ("LAILA_IDENTITY_DIR", lambda: client_identity(None)),
    ],
)
def test_a_mangled_variable(variable: str, use, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LAILA_STATE_DIR", raising=False)
    monkeypatch.setenv(variable, f"{tmp_path}/a\r")
    with pytest.raises(BadConfig, match="carriage return"):
        use()


@pytest.mark.parametrize("command", ["id", "volume check", "volume show", "lock job --show --locks"])
def test_a_mangled_argument(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*command.split(), "locks "]) == 2
    assert "white space" in capsys.readouterr().err


def test_a_second_directory_that_exists_already_is_not_used(tmp_path: Path) -> None:
    (tmp_path / "locks\r").mkdir()
    with pytest.raises(BadConfig, match="carriage return.*rename it"):
        connect(f"{tmp_path}/locks\r")


def test_a_home_is_expanded_only_where_that_is_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    assert expanded("~/state") == Path("/home/me/state")
    with pytest.raises(BadConfig, match="carriage return"):
        expanded("~/state\r")


@pytest.mark.parametrize(
    "path",
    ["/Users/me/My Drive/a", "/home/o'brien/a", "/mnt/c$/a$b", "a~", "Project #2/a", "100%/a", "\udcff", "."],
)
def test_an_unusual_name_is_not_mangled(path: str) -> None:
    assert local_path(path, "it") == Path(path)


def test_the_name_of_an_artifact_may_look_mangled(tmp_path: Path) -> None:
    with laila.SharedArtifactStore(tmp_path / "store") as store:
        for name in ("$HOME", "issue #a", "~", "{{a}}"):
            assert not store.exists(name)
            store.create(name, "one")
            with store.locked_artifact(name, "w") as file:
                artifact = Artifact.load(file)
                artifact.add_text("two")
                artifact.save(file)
            assert store.load(name).sequence == 2
