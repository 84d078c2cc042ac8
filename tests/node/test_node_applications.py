"""One address opens everything on a cluster, and gives each application its own part of it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import laila
from laila import DistributedAgent, ReplicatedPool, ReplicatedStore, SharedArtifactStore
from laila.errors import BadConfig, LailaError
from laila.locks import connect
from laila.replication.addresses import NodesAddress
from tests.node.replicated_nodes import address_of, configure, run, start, text
from tests.stores.machines import CombinedSite, command
from tests.support.running_nodes import Nodes


@pytest.mark.parametrize(
    ("address", "advice"),
    [
        ("laila://a:1/store,laila://b:2/store", "one address: laila://a:1,b:2/store$"),
        ("laila://app:hunter2@a:1/cluster", "^((?!hunter2).)*LAILA_SECRET_FILE$"),
        ("laila://a:1,/cluster", "not an address of nodes"),
        ("laila://a:1//shop", "not an address of nodes"),
        ("laila://a:1/cluster/shop/orders", "not an address of nodes"),
        ("laila://a:1/cluster/..", "cannot name an application"),
        ("laila://a:1,b:x/cluster", "not a port number"),
    ],
)
def test_every_class_refuses_a_bad_address_in_the_same_words(address: str, advice: str) -> None:
    for kind in (
        SharedArtifactStore,
        ReplicatedStore,
        ReplicatedPool,
        lambda at: DistributedAgent("one", at),
    ):
        with pytest.raises(BadConfig, match=advice):
            kind(address)


def test_an_address_is_printed_as_it_is_parsed() -> None:
    address = NodesAddress.parse("laila://a:1,[::1]:2/pool/shop/", "cluster")
    assert address == NodesAddress(("a:1", "[::1]:2"), "pool", "shop")
    assert str(address) == "laila://a:1,[::1]:2/pool/shop"
    assert str(NodesAddress.parse("laila://a:1", "cluster")) == "laila://a:1/cluster"


@pytest.mark.real
def test_both_names_of_replicas_with_a_node_down(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start(configure(nodes))
    cluster[0].kill()
    monkeypatch.setenv("LAILA_SECRET_FILE", str(nodes.secret_file))
    monkeypatch.setenv("LAILA_STATE_DIR", str(nodes.folder / "program"))
    pool, replicas = address_of(cluster, "alpha"), address_of(cluster)
    with laila.Policy() as policy, laila.using(policy):
        with pytest.raises(BadConfig, match=f"as in {pool}/shop$"):
            SharedArtifactStore(f"{replicas}/shop")
        with pytest.raises(LailaError, match=f"as in {pool}/shop"), connect(f"{replicas}/shop") as locks:
            locks.lock("scheduler").try_acquire()
        for kind, application in ((ReplicatedStore, "/shop"), (ReplicatedPool, "")):
            with pytest.raises(BadConfig, match=f"as in {replicas}{application}$"):
                kind(pool + application)
        with pytest.raises(BadConfig, match="remove /shop"):
            ReplicatedPool(f"{replicas}/shop")
        with SharedArtifactStore(f"{pool}/shop") as shared, ReplicatedStore(f"{replicas}/shop") as replicated:
            watched = replicated.watch("plan", timeout=60)
            shared.save("plan", text("one"))
            assert next(watched).texts == ["one"]
            watched.close()
        with ReplicatedStore(replicas) as whole:
            assert whole.names() == []
    assert f"as in {replicas}/shop" in run(nodes, "replicas", "status", "--store", f"{pool}/shop", code=2)
    assert f"as in {replicas}/shop" in run(
        nodes, "replicas", "history", "plan", "--store", f"{pool}/shop", code=2
    )
    verdicts = run(nodes, "replicas", "verify", "plan", "--json", "--store", f"{replicas}/shop", code=1)
    assert [row["valid"] for row in json.loads(verdicts)["names"]["plan"].values()].count(True) == 2
    for address in (replicas, pool):
        made = json.loads(run(nodes, "backup", "create", f"{nodes.folder}/", "--json", "--store", address))
        assert made["artifacts"] == 1
        assert (made["notes"], made["missing"]) == ([], {})


def work(address: str, result: str) -> None:
    with SharedArtifactStore(address) as store, DistributedAgent("worker", address) as agent:
        store.create("plan", result, exclusive=True)
        agent.register()
        assert agent.claim_task("task")
        agent.publish_result("task", {"by": result})


def contents(address: str | Path) -> tuple[list[str], object]:
    with SharedArtifactStore(address) as store, DistributedAgent("reader", address) as agent:
        result = agent.get_result("task")
        return store.load("plan").texts, result and result["result"]["by"]


def test_applications_share_no_names_and_outlast_a_new_secret(tmp_path: Path) -> None:
    with CombinedSite(tmp_path, "nodes") as site:
        shop, blog = f"{site.address}/shop", f"{site.address}/blog"
        for address, name in ((site.address, "whole"), (shop, "shop"), (blog, "blog")):
            with site.machine(name):
                work(address, name)
        with site.machine("operator"):
            with connect(shop) as one, connect(shop) as same, connect(blog) as other, one.lock("scheduler"):
                assert same.lock("scheduler").try_acquire() is None
                other.lock("scheduler").try_acquire().release()
            assert command("agents", "--store", shop, "--remove", "finished", "--older-than", "0") == 0
            assert site.renew("first", "second") == 0
        laila.activate_policy(site.enter_context(laila.Policy()))
        with site.machine("reader", "second"):
            assert contents(site.address) == (["whole"], "whole")
            assert contents(shop) == (["shop"], None)
            assert contents(blog) == (["blog"], "blog")


def test_a_backup_has_all_applications_or_the_one_that_is_named(tmp_path: Path) -> None:
    everything, only_shop = tmp_path / "everything", tmp_path / "only-shop"
    with CombinedSite(tmp_path, "nodes", "old") as old, old.machine("operator"):
        for name in ("shop", "blog"):
            work(f"{old.address}/{name}", name)
        assert old.back_up(everything) == 0
        assert command("backup", "create", only_shop, "--store", f"{old.address}/shop") == 0
    with CombinedSite(tmp_path, "nodes", "new") as new, new.machine("operator"):
        work(f"{new.address}/shop", "newer")
        assert new.restore(everything) == 1
        with SharedArtifactStore(f"{new.address}/blog") as blog:
            assert blog.names() == [], "a conflict in one application stops the whole restore"
        assert new.restore(everything, "--overwrite") == 0
        assert command("backup", "restore", everything, "--store", f"{new.address}/copy") == 2
        assert command("backup", "restore", only_shop, "--store", f"{new.address}/copy") == 0
        for name, expected in (("shop", "shop"), ("blog", "blog"), ("copy", "shop")):
            assert contents(f"{new.address}/{name}") == ([expected], expected)
        for _ in range(2):
            assert command("backup", "restore", everything, "--store", tmp_path / "volume") == 0
        assert contents(tmp_path / "volume/applications/blog") == (["blog"], "blog")
