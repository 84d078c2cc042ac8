"""Which addresses and directories become an embedded store, and which are refused untouched."""

from __future__ import annotations

import gc
import pickle
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

import laila
from laila import constant
from laila.errors import BadConfig, LailaError, NotFound, StorageError
from laila.pools import FilesystemPool


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def test_the_variable_names_a_directory_and_an_application(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LAILA_STORE", "./data?application=shop")
    monkeypatch.setenv("LAILA_SECRET_FILE", "/the/credential/of/production")
    with laila.connect() as shop, laila.connect("data") as plain:
        monkeypatch.chdir("/")
        shop.memorize(constant(1, nickname="visits")).wait()
        shop.artifacts.create("plan", "text")
        assert shop.address == f"{here}/data?application=shop"
        assert (shop.exists("visits").data, plain.exists("visits").data) == (True, False)
    assert stat.S_IMODE((here / "data").stat().st_mode) == 0o700
    assert (here / "data/.gitignore").read_text() == "*\n"


@pytest.mark.parametrize(
    "address",
    [
        "data",
        "localhost",
        "localhost:7400",
        "node1:7400/cluster/shop",
        "//node1:7400/cluster",
        "laila:/node1:7400/cluster",
        "laila//node1/cluster",
        "lalia://node1:7400/cluster",
        Path("laila://node1:7400/cluster"),
        "postgresql:/app:hunter2@db/app",
        "./laila://node1:7400",
        "~/data",
        "./$DATA",
        "./data ",
        "./missing/data",
        "./data?aplication=shop",
        "./data?application=",
        "./data?application=Shop",
        "./data?application=a&application=b",
        "./data?shop",
        "./data?ttl=soon",
    ],
)
def test_a_mistyped_address_creates_nothing(address: str | Path, here: Path) -> None:
    with pytest.raises(BadConfig) as refusal:
        laila.connect(address)
    assert "hunter2" not in str(refusal.value)
    assert contents(here) == {}


def shared_store(path: Path) -> None:
    with laila.SharedArtifactStore(path) as store:
        store.create("plan", "text")


def filesystem_pool(path: Path) -> None:
    with FilesystemPool(path) as pool:
        pool["answer"] = 42


def replica(path: Path) -> None:
    laila.ReplicatedPool([path]).close()


def project(path: Path) -> None:
    path.mkdir()
    (path / "main.py").write_text("print()")


@pytest.mark.parametrize(
    ("fill", "message"),
    [
        (shared_store, "is a shared store"),
        (filesystem_pool, "is a FilesystemPool"),
        (replica, "is a replica"),
        (project, "has other files, such as 'main.py'"),
        (Path.touch, "is a file"),
    ],
)
def test_something_else_is_refused_untouched(fill: Callable[[Path], None], message: str, here: Path) -> None:
    fill(here / "data")
    before = contents(here)
    with pytest.raises(BadConfig, match=message):
        laila.connect("./data")
    assert contents(here) == before


@pytest.mark.parametrize("use", [filesystem_pool, replica])
def test_other_kinds_of_storage_refuse_an_embedded_store(use: Callable[[Path], None], here: Path) -> None:
    laila.connect("./data").close()
    before = contents(here)
    with pytest.raises(LailaError, match="embedded store"):
        use(here / "data")
    assert contents(here) == before


@pytest.mark.real
def test_stores_agents_and_locks_take_the_address_as_they_take_that_of_a_cluster() -> None:
    address = "./data?application=shop"
    with laila.connect(address) as shop:
        with laila.SharedArtifactStore(address) as store, laila.DistributedAgent("worker", address) as agent:
            store.create("plan", "text")
            agent.run(lambda task: {"done": task}, ["a"])
        assert shop.artifacts.load("plan").texts == ["text"]
        assert shop.agent().wait_result("a")["result"] == {"done": "a"}
        with laila.locks.connect(address) as locks, locks.lock("report"):
            assert shop.lock("report").try_acquire() is None


def test_a_store_says_that_there_is_no_embedded_one_in_a_mistyped_directory(here: Path) -> None:
    with pytest.raises(BadConfig, match=f"no embedded store in {here}/dta;"):
        laila.SharedArtifactStore("./dta?application=shop")
    assert contents(here) == {}


def test_the_format_of_a_later_release_is_refused_untouched(here: Path) -> None:
    laila.connect("./data").close()
    (here / "data/.laila/format").write_text("embedded 2\n")
    before = contents(here)
    with pytest.raises(StorageError, match="upgrade laila"):
        laila.connect("./data")
    assert contents(here) == before


@pytest.mark.parametrize("left", [{".laila/format": "embedded 1\n"}, {".laila/.0123.tmp": "emb"}])
def test_an_interrupted_creation_is_finished(left: dict[str, str], here: Path) -> None:
    (here / "data/.laila").mkdir(parents=True)
    for name, text in left.items():
        (here / "data" / name).write_text(text)
    with laila.connect("./data") as connection:
        assert connection.update("count", abs, default=-1).data == 1


def test_a_copy_is_a_store_of_its_own(here: Path) -> None:
    with laila.connect("./data") as connection:
        connection.artifacts.create("plan", "text")
    shutil.copytree(here / "data", here / "copy")
    with laila.connect("./copy") as copy, laila.connect("./data") as original:
        assert copy.artifacts.load("plan").texts == ["text"]
        copy.artifacts.remove("plan")
        assert original.artifacts.names() == ["plan"]


def test_a_connection_stays_with_its_store(here: Path) -> None:
    with laila.connect("./data", timeout=0.2) as old:
        shutil.rmtree(here / "data")
        with pytest.raises(LailaError):
            old.update("count", abs, default=-1)
        assert contents(here) == {}
        with laila.connect("./data") as new:
            with pytest.raises(LailaError, match="another store"):
                old.update("count", abs, default=-1)
            assert new.keys().data == []


def test_a_pickle_creates_no_store_on_another_machine(here: Path) -> None:
    with laila.connect("./data") as connection:
        pickled = pickle.dumps(connection)
    shutil.rmtree(here / "data")
    del connection  # or the pickle would stand for it
    gc.collect()
    with pytest.raises(NotFound, match="no embedded store"):
        pickle.loads(pickled)  # noqa: S301


def test_an_application_after_a_slash_makes_no_store_inside_the_store(here):
    (here / "data").mkdir()
    (here / "data/.gitkeep").touch()
    laila.connect("./data").close()
    with pytest.raises(BadConfig, match=r"write .*/data\?application=shop"):
        laila.connect("./data/shop")
    assert not (here / "data/shop").exists()
