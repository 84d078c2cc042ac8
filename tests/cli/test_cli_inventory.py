"""`laila applications`, `largest` and `locks`, and what commands say when the application is missing or mistyped."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import laila
from laila.cli.main import main
from laila.connection.opening import open_pool, open_table
from laila.entries import table_operations
from laila.pools import Pool
from laila.servers.server_address import with_application
from tests.coordination.storages import POSTGRES, S3, opened_storage, serving
from tests.peering.support import SECRET
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until

NODES_OVER_POSTGRES = pytest.param("nodes over postgres", marks=POSTGRES.marks)
NODES_OVER_S3 = pytest.param("nodes over s3", marks=S3.marks)
EVERYWHERE = ["embedded", "nodes over replicas", NODES_OVER_POSTGRES, NODES_OVER_S3, POSTGRES, S3]


class Outcome(NamedTuple):
    code: int
    out: str
    err: str


class Cluster(NamedTuple):
    address: str
    capsys: pytest.CaptureFixture[str]

    def of(self, application: str) -> str:
        return with_application(self.address, application) if application else self.address

    def connect(self, application: str) -> laila.Connection:
        return laila.connect(self.of(application))

    def run(self, command: str, application: str = "") -> Outcome:
        self.capsys.readouterr()
        code = main([*command.split(), "--store", self.of(application)])
        return Outcome(code, *self.capsys.readouterr())

    def json(self, command: str, application: str = "") -> Any:
        code, out, err = self.run(f"{command} --json", application)
        assert code == 0, err
        return json.loads(out)


@pytest.fixture
def cluster(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Iterator[Cluster]:
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text(SECRET)
    monkeypatch.setenv("LAILA_SECRET_FILE", str(secret))
    monkeypatch.setenv("LAILA_STATE_DIR", str(tmp_path / "state"))
    kind = getattr(request, "param", "nodes over sqlite")
    with contextlib.ExitStack() as stack:
        if kind == "embedded":
            storage = str(tmp_path / "data")
        else:
            storage = stack.enter_context(opened_storage(kind.removeprefix("nodes over "), tmp_path))
        if kind.startswith("nodes"):
            pool = storage if isinstance(storage, Pool) else stack.enter_context(open_pool(storage))
            storage = stack.enter_context(serving(pool))[0]
        yield Cluster(storage, capsys)


@pytest.mark.parametrize("cluster", EVERYWHERE, indirect=True)
def test_each_application_is_listed_with_what_it_has_stored(cluster: Cluster) -> None:
    with cluster.connect("shop") as shop, cluster.connect("shop-2") as other, cluster.connect("") as whole:
        shop.memorize(laila.constant(os.urandom(300_000), nickname="uploads/photo")).wait()
        shop.memorize([laila.constant(number) for number in range(3)]).wait()
        shop.artifacts.create("plan", os.urandom(100_000).hex())
        shop.agent().publish_result("resize", {"data": "x" * 20_000})
        other.memorize(laila.constant(1, nickname="only")).wait()
        whole.memorize(laila.constant(bytes(5000), nickname="shop/decoy")).wait()
        with open_table(shop) as table:
            table.put("earlier/plan.1", None, bytes(500_000))
        with shop.lock("released"):
            pass
        with shop.lock("held"):
            listed = {one["name"]: one for one in cluster.json("applications")["applications"]}
    kinds = "entries", "artifacts", "tasks", "locks"
    assert {name: [one[kind]["count"] for kind in kinds] for name, one in listed.items()} == {
        "shop": [4, 1, 1, 1],
        "shop-2": [1, 0, 0, 0],
        None: [1, 0, 0, 0],
    }
    assert 300_000 < listed["shop"]["entries"]["bytes"] < 305_000
    assert listed["shop"]["artifacts"]["bytes"] > 600_000
    assert 20_000 < listed["shop"]["tasks"]["bytes"] < 30_000
    assert 5000 < listed[None]["bytes"] < 6000
    assert [line.split()[0] for line in cluster.run("applications", "shop").out.splitlines()] == [
        "APPLICATION", "shop", "shop-2", "-",
    ]  # fmt: skip
    assert [(item["kind"], item["name"]) for item in cluster.json("largest --limit 4", "shop")["items"]] == [
        ("artifact (earlier)", "plan.1"),
        ("entry", "uploads/photo"),
        ("artifact", "plan"),
        ("task", "resize"),
    ]
    assert [item["name"] for item in cluster.json("largest")["items"]] == ["shop/decoy"]


@pytest.mark.parametrize("cluster", EVERYWHERE, indirect=True)
def test_a_held_lock_is_listed_with_its_holder_and_its_waiters(cluster: Cluster) -> None:
    def wait_for_lock() -> None:
        with second.lock("report"):
            pass

    def waiters() -> list[Any]:
        return list(cluster.json("locks", "shop")["locks"][0]["waiters"])

    with cluster.connect("shop") as first, cluster.connect("shop") as second, ThreadPoolExecutor(1) as thread:
        with first.lock("report").acquire(purpose="nightly") as hold:
            waiting = thread.submit(wait_for_lock)
            wait_until(waiters)
            (lock,) = cluster.json("locks", "shop")["locks"]
            row = cluster.run("locks", "shop").out.splitlines()[1].split()
        waiting.result()
    (holder,), (waiter,) = lock["holders"], lock["waiters"]
    assert (lock["name"], holder["pid"], holder["token"], waiter["token"]) == (
        "report",
        os.getpid(),
        hold.token,
        None,
    )
    assert 0 <= waiter["age"] <= holder["age"] < 60
    assert row[:2] + row[-2:] == ["report", "exclusive", "1", "nightly"]
    assert cluster.run("locks", "shop").err.startswith("no locks are held in")


COMMANDS = [
    "ls", "ls --ids", "ls --json", "remember --nickname order", "remember --prefix or", "forget --nickname order",
    "forget --prefix or", "agents", "agents --remove failed", "results", "results resize", "lock report --show",
    "lock report --show --json", "locks", "largest", "task remove resize", "task remove --prefix re",
    "task rerun resize",
]  # fmt: skip


@pytest.mark.parametrize("application", ["", "shpo"])
def test_commands_name_the_applications_instead_of_finding_nothing(
    cluster: Cluster, application: str
) -> None:
    with cluster.connect("shop") as shop, cluster.connect("blog") as blog:
        shop.memorize(laila.constant(1, nickname="order")).wait()
        blog.agent().publish_result("resize", {})
    for command in COMMANDS:
        _, out, err = cluster.run(command, application)
        assert "blog, shop" in out + err, command
        assert cluster.of("shop" if application else "blog") in out + err, command
        assert "no entries" not in err or not application


def test_an_application_that_exists_gets_no_hint(cluster: Cluster) -> None:
    with cluster.connect("shop") as shop:
        shop.memorize(laila.constant(1, nickname="order")).wait()
    assert cluster.run("ls other", "shop").err == f"no entries begin with 'other' in {cluster.of('shop')}\n"
    assert cluster.run("forget --nickname order", "shop") == (0, "", "")


def test_a_listing_of_a_node_s_pool_names_the_applications(cluster: Cluster) -> None:
    with cluster.connect("shop") as shop:
        shop.memorize(laila.constant(1, nickname="order")).wait()
    assert main(["ls", "--node", cluster.address.split("/")[2], "--pool", "cluster"]) == 0
    assert cluster.of("shop") in cluster.capsys.readouterr().err


def test_a_node_without_these_operations_costs_only_the_hint(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with cluster.connect("shop") as shop:
        shop.memorize(laila.constant(1, nickname="order")).wait()
    monkeypatch.delitem(table_operations.OPERATIONS, "application_names")
    assert cluster.run("ls") == (0, "", f"no entries in {cluster.address}\n")
    assert cluster.run("applications").code == 1


@pytest.mark.real
def test_a_credential_sees_only_its_applications(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("LAILA_SECRET_FILE", str(nodes.secret_file))
    monkeypatch.setenv("LAILA_STATE_DIR", str(tmp_path / "state"))
    members = [nodes.node(name, "--replicas", f"store={tmp_path / name}") for name in ("n1", "n2", "n3")]
    addresses = ",".join(node.address for node in members)
    for node in members:
        node.start("--pools", f"cluster=laila://{addresses}/store", "--peers", addresses)
    cluster = Cluster(f"laila://{members[0].ready().address}/cluster", capsys)
    for application in ("shop", "payroll", ""):
        with cluster.connect(application) as connection:
            connection.memorize(laila.constant(1, nickname="first")).wait()
    credential = tmp_path / "reporting"
    credential.touch(0o600)
    credential.write_text(cluster.run("credential create reporting --read shop --read shpo").out)
    option = f"--secret-file {credential}"
    with cluster.connect("shop") as shop, shop.lock("report"):
        (listed,) = cluster.json(f"applications {option}")["applications"]
        assert cluster.json(f"locks {option}", "shop")["count"] == 1
    assert (listed["name"], listed["entries"]["count"], listed["locks"]["count"]) == ("shop", 1, 1)
    for command in ("applications", "largest", "locks"):
        refused = cluster.run(f"{command} {option}", "payroll")
        assert refused[:2] == (1, "")
        assert "may not read" in refused.err
    assert "the pool has these: shop. Name" in cluster.run(f"ls {option}", "shpo").err
    for application in ("", "shopp"):
        error = cluster.run(f"ls {option}", application).err
        assert "shop" in error.replace("shopp", "")
        assert "payroll" not in error
