"""Several programs on one embedded store: workers, a killed one, the commands, and a backup that moves it to nodes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import laila
from laila import Connection, constant
from laila.cli.main import main
from laila.connection.opening import open_pool
from laila.errors import ConditionFailed
from tests.node import replicated_nodes
from tests.support import forked
from tests.support.running_nodes import Nodes

pytestmark = pytest.mark.real

WORKER = """
import laila, os
with laila.connect() as shop:
    def work(task):
        shop.update("unlocked", lambda count: count + 1, default=0)
        with shop.lock("count"):
            count = shop.remember("locked").data if shop.exists("locked").data else 0
            shop.memorize(laila.constant(count + 1, nickname="locked")).wait()
        shop.memorize(laila.constant(task, nickname=f"done/{task}")).wait()
        return {"task": task}
    shop.agent().run(work, [f"task-{number}" for number in range(9)])
    shop.artifacts.create(f"by-{os.getpid()}", "text")
"""

WRITER = """
import itertools, laila
shop = laila.connect()
shop.lock("writer", ttl=3600).acquire()
for number in itertools.count():
    shop.memorize([laila.constant(number, nickname=name) for name in ("debit", "credit")]).wait()
    print(number, flush=True)
"""

REPLACER = """
import laila
with laila.connect() as shop:
    shop.forget("before").wait()
    shop.memorize(laila.constant(1, nickname="after")).wait()
"""


def program(source: str, directory: Path, **variables: str) -> subprocess.Popen[bytes]:
    """Start a program with a key of its own, as in a container."""
    directory.mkdir()
    (directory / "program.py").write_text(source)
    environment = {**os.environ, "LAILA_STATE_DIR": str(directory / "state"), **variables}
    return forked.Forked([sys.executable, directory / "program.py"], stdout=subprocess.PIPE, env=environment)


@pytest.fixture
def address(tmp_path: Path) -> str:
    return f"{tmp_path}/data?application=shop"


@pytest.fixture
def shop(address: str) -> Iterator[Connection]:
    with laila.connect(address) as connection:
        yield connection


def test_programs_that_start_together_share_one_store(address: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        workers = [
            stack.enter_context(program(WORKER, tmp_path / name, LAILA_STORE=address)) for name in "abc"
        ]
        api = stack.enter_context(laila.connect(address))
        with closing(api.watch(prefix="done/", timeout=120)) as changes:
            assert len({next(changes).nickname for _ in range(9)}) == 9
        assert [worker.wait(120) for worker in workers] == [0, 0, 0]
        assert api.remember(["unlocked", "locked"]).data == [9, 9]
        assert api.agent().wait_result("task-8")["result"] == {"task": "task-8"}
        assert [api.artifacts.load(name).texts for name in api.artifacts.names()] == [["text"]] * 3


def test_a_killed_program_loses_no_acknowledged_write_and_tears_none(
    laila_connection: Connection, laila_clock: laila.testing.StoreClock, tmp_path: Path
) -> None:
    for attempt in range(3):
        with program(WRITER, tmp_path / str(attempt)) as writer:
            for _ in range(5 + attempt):
                assert writer.stdout.readline()
            assert laila_connection.lock("writer").try_acquire() is None  # and the writer starves nobody
            writer.kill()
            acknowledged = 4 + attempt + len(writer.stdout.read().split())
        debit, credit = laila_connection.remember(["debit", "credit"]).data
        assert debit == credit >= acknowledged
        laila_clock.advance(3601)


def test_a_condition_on_several_entries_is_one_transaction(shop: Connection, address: str) -> None:
    shop.memorize(constant(1, nickname="stock")).wait()
    seen = shop.remember("stock", versioned=True).result
    order = [constant(0, nickname="stock"), constant("ann", nickname="order")]
    with laila.connect(address) as other:
        other.memorize(constant(5, nickname="stock")).wait()
    with pytest.raises(ConditionFailed):
        shop.memorize(order, if_version=[seen.version, None]).wait()
    assert not shop.exists("order").data
    current = shop.remember("stock", versioned=True).result
    shop.memorize(order, if_version=[current.version, None]).wait()
    assert shop.remember(["stock", "order"]).data == [0, "ann"]


def test_the_commands_work_on_it(
    shop: Connection, address: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    def run(*words: str) -> dict:
        assert main([*words, "--store", address, "--json"]) == 0
        return json.loads(capfd.readouterr().out)

    with program(WORKER, tmp_path / "worker", LAILA_STORE=address) as worker:
        assert worker.wait(120) == 0
    run("memorize", "--nickname", "answer", "42")
    assert shop.remember("answer").data == 42
    assert "answer" in str(run("ls"))
    assert {result["status"] for result in run("results")["results"]} == {"ok"}
    assert len(run("agents")["tasks"]) == 9
    assert "shop" in str(run("applications"))
    with shop.lock("report"):
        assert run("lock", "report", "--show")["holder"]["pid"] == os.getpid()
        assert "report" in str(run("locks"))
    assert f"by-{worker.pid}" in str(run("artifact", "ls"))
    run("artifact", "put", "script", __file__)
    assert shop.artifacts.load("script").sequence == 1
    assert run("replicas", "status")["ok"]
    assert run("replicas", "verify", f"by-{worker.pid}")["ok"]
    assert main(["replicas", "members", "add", str(tmp_path / "second"), "--store", address]) == 2
    assert not (tmp_path / "second").exists()


@pytest.mark.parametrize("words", [["ls"], ["memorize", "1"], ["agents"], ["lock", "a", "--show"]])
def test_no_command_creates_a_store(words: list[str], tmp_path: Path) -> None:
    assert main([words[0], "--store", str(tmp_path / "dta"), *words[1:]]) != 0
    assert not (tmp_path / "dta").exists()


def test_a_backup_of_a_mistyped_application_advises_an_address_that_works(shop, address, tmp_path, capsys):
    shop.memorize(constant(1, nickname="one")).wait()
    create = ["backup", "create", str(tmp_path / "backup"), "--store"]
    assert main([*create, address.replace("=shop", "=shpo")]) != 0
    advised = capsys.readouterr().err.split("as in ")[1].split()[0]
    assert main([*create, advised]) == 0


def test_a_backup_stops_no_writer_and_has_one_revision(shop: Connection, tmp_path: Path) -> None:
    large = os.urandom(3 << 20)
    shop.memorize(constant(large, nickname="before")).wait()
    (tmp_path / "data/snapshots/of-a-killed-backup").mkdir(parents=True)
    with open_pool(str(tmp_path / "data")) as pool, pool.backend.client.snapshot() as snapshot:
        with program(REPLACER, tmp_path / "writer", LAILA_STORE=shop.address) as writer:
            assert writer.wait(120) == 0
        assert [large in bytes(row.value) for row in snapshot.rows if row.key.startswith(b"e")] == [True]
    assert list((tmp_path / "data/snapshots").iterdir()) == []


def test_a_backup_is_restored_into_another_embedded_store(shop: Connection, tmp_path: Path) -> None:
    shop.artifacts.create("plan", "text")
    assert main(["backup", "create", str(tmp_path / "backup"), "--store", shop.address]) == 0
    with laila.connect(f"{tmp_path}/other?application=blog") as blog:
        assert main(["backup", "restore", str(tmp_path / "backup"), "--store", blog.address]) == 0
        assert blog.artifacts.load("plan").texts == ["text"]


def test_a_backup_moves_its_data_to_nodes_which_trust_it(address: str, tmp_path: Path) -> None:
    with program(WORKER, tmp_path / "worker", LAILA_STORE=address) as worker:
        assert worker.wait(120) == 0
    (tmp_path / "nodes").mkdir()
    with closing(Nodes(tmp_path / "nodes")) as nodes:
        cluster = replicated_nodes.start(replicated_nodes.configure(nodes))
        target = replicated_nodes.address_of(cluster, "alpha")
        backup = str(tmp_path / "laila.backup")
        assert main(["backup", "create", backup, "--store", str(tmp_path / "data")]) == 0
        # The operator is another user, who does not know the developer's key.
        secret = str(tmp_path / "data/secret")
        replicated_nodes.run(nodes, "backup", "restore", backup, "--store", target, "--also-accept", secret)
        with replicated_nodes.connect(nodes, cluster[0].address, "shop") as shop:
            assert shop.remember("locked").data == 9
            assert shop.artifacts.load(f"by-{worker.pid}").texts == ["text"]
            assert shop.agent().wait_result("task-8", timeout=0)["result"] == {"task": "task-8"}
