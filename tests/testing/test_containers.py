"""The testcontainers module: real nodes, used from the test through their mapped ports."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from testcontainers.core.config import testcontainers_config

import laila
from laila.errors import BadConfig, LabError, QuorumLost, WeakSecret
from laila.lab.drivers.docker import engine
from laila.maif import create_maif
from laila.testing import Lab
from laila.testing.containers import LailaCluster, LailaContainer
from laila.trust.secret import new_secret
from tests.support.compose_projects import IMAGE, need_testcontainers
from tests.support.ports import free_port

pytestmark = pytest.mark.container


@pytest.fixture(scope="module", autouse=True)
def _engine() -> None:
    need_testcontainers()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LailaCluster]:
    with LailaCluster(image=IMAGE) as started:
        yield started
    assert leftovers(started) == []


def leftovers(cluster: LailaCluster) -> list[object]:
    name = cluster.network.name
    with closing(engine.connect()) as client:
        return [
            *client.api.networks(names=[name]),
            *client.api.containers(all=True, filters={"network": name}),
        ]


def save(store: laila.ReplicatedStore, name: str) -> None:
    artifact = create_maif(name)
    artifact.add_text(name)
    store.save(name, artifact)


def test_a_cluster_is_connected_when_it_has_started(cluster: LailaCluster) -> None:
    for name, node in cluster.nodes.items():
        with urllib.request.urlopen(f"{node.get_status_url()}/status.json", timeout=30) as page:  # noqa: S310  ours
            status = json.load(page)
        assert status["ready"]
        assert {peer["peer_name"] for peer in status["peers"]} >= cluster.nodes.keys() - {name}
    with pytest.raises(LabError, match="already running"):
        cluster.start()


def test_each_node_is_a_peer_with_its_own_memory(cluster: LailaCluster) -> None:
    with laila.Policy() as policy, laila.using(policy):
        peers = [laila.add_peer(node.get_peer_url(), cluster.secret) for node in cluster.nodes.values()]
        laila.memorize(laila.constant(42, nickname="answer"), policy=peers[0]).wait()
        assert [laila.exists(nickname="answer", policy=peer).data for peer in peers] == [True, False, False]


def test_a_program_sees_the_pools_of_the_compose_file(cluster: LailaCluster) -> None:
    shipped = yaml.safe_load((Path(__file__).parents[2] / "compose/replicated.yaml").read_text())[
        "x-environment"
    ]
    for name in ("LAILA_POOLS", "LAILA_REPLICAS", "LAILA_STORE"):
        assert cluster.nodes["node1"].env[name] == shipped[name]
    with laila.Policy() as policy, laila.using(policy):
        peers = [laila.add_peer(node.get_peer_url(), cluster.secret) for node in cluster.nodes.values()]
        laila.memorize(laila.constant(7, nickname="seven"), policy=peers[0], pool="cluster").wait()
        assert [laila.remember(nickname="seven", policy=peer, pool="cluster").data for peer in peers] == [
            7,
            7,
            7,
        ]


def test_a_program_on_the_clusters_network_finds_all_members(cluster: LailaCluster) -> None:
    with cluster.get_store() as store:
        save(store, "first")
    code, output = cluster.nodes["node2"].exec("laila replicas members --store laila://node1:7400/store")
    assert code == 0, output
    assert b"laila://node3:7400/store" in output
    # With other LAILA_POOLS there are no initial members, and the store records the advertised addresses.
    assert cluster.nodes["node3"].exec("printenv LAILA_ADVERTISE").output == b"node3:7400\n"


@pytest.mark.thorough
def test_a_replica_that_the_test_cannot_reach_gets_its_writes(cluster: LailaCluster, tmp_path: Path) -> None:
    with cluster.get_store() as store, Lab.adopt(cluster.nodes, out=tmp_path) as lab:
        save(store, "before")
        with lab.fault("reset:again=1@test/node1"):
            save(store, "during")
            assert store.load("during").texts == ["during"]
            repaired = "until test -e replica/during.maif; do sleep 0.2; done"
            assert cluster.nodes["node1"].exec(["timeout", "120", "sh", "-c", repaired]).exit_code == 0
        assert lab.manual.injected[0].traffic["node1", "test"] > 0


@pytest.mark.thorough
def test_the_store_needs_a_majority_and_survives_restarts(cluster: LailaCluster, tmp_path: Path) -> None:
    with Lab.adopt(cluster.nodes, out=tmp_path) as lab:
        with cluster.get_store(timeout=10) as store:
            save(store, "kept")
            with lab.fault("pause@node1.node2"), pytest.raises(QuorumLost):
                store.load("kept")
        with lab.fault("kill@node1.node2"), pytest.raises(LabError, match="its container is exited"):
            cluster.get_store()
    with cluster.get_store() as store:
        assert store.load("kept").texts == ["kept"]


@pytest.mark.thorough
def test_a_single_node_with_a_fixed_port_keeps_its_store_through_a_restart(tmp_path: Path) -> None:
    secret = new_secret()
    with LailaContainer(IMAGE, secret=secret).with_bind_ports(7400, free_port()) as node:
        with laila.ReplicatedStore([node.get_replica_url()], secret=secret) as store:
            save(store, "kept")
            with Lab.adopt({"one": node}, out=tmp_path) as lab, lab.fault("kill"):
                pass
            assert store.load("kept").texts == ["kept"]


@pytest.mark.thorough
def test_an_invalid_setting_is_reported_and_nothing_is_left() -> None:
    cluster = LailaCluster(2, image=IMAGE)
    cluster.nodes["node2"].with_env("LAILA_POOLS", "kept=nowhere")
    with pytest.raises(LabError, match="node2 exited before it was ready; .*LAILA_POOLS"):
        cluster.start()
    assert leftovers(cluster) == []


def test_a_single_node_has_the_pool_cluster_too() -> None:
    with LailaContainer(IMAGE) as node, laila.Policy() as policy, laila.using(policy):
        peer = laila.add_peer(node.get_peer_url(), node.secret)
        laila.memorize(laila.constant(7, nickname="seven"), policy=peer, pool="cluster").wait()
        assert laila.remember(nickname="seven", policy=peer, pool="cluster").data == 7


def test_invalid_arguments() -> None:
    with pytest.raises(BadConfig, match="at least 1, not 0"):
        LailaCluster(0)
    with pytest.raises(WeakSecret):
        LailaContainer(secret="short")  # noqa: S106  weak on purpose


def test_an_image_that_cannot_be_pulled_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    missing = f"127.0.0.1:{free_port()}/missing:1"
    with pytest.raises(LabError, match="docker load"):
        LailaContainer(missing).start()
    monkeypatch.setattr(testcontainers_config, "ryuk_disabled", False)
    monkeypatch.setattr(testcontainers_config, "ryuk_image", missing)
    with pytest.raises(LabError, match="TESTCONTAINERS_RYUK_DISABLED=true"):
        LailaContainer(IMAGE).start()
