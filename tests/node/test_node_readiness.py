"""A node is ready only when its replica counts, so that another node may be stopped."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from laila.errors import LailaError, QuorumLost
from laila.maif import create_maif
from laila.peering.transport.identity import Identity
from laila.stores.replicated.store import ReplicatedStore
from tests.support.effort import amount
from tests.support.running_nodes import Nodes, Running, laila
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

NAMES = [f"name-{number}" for number in range(amount(3, 10))]


class Cluster:
    """Three nodes that have each other as peers, each with a replica. None is started yet."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self.nodes = [self.node(name) for name in ("n1", "n2", "n3")]
        self.places = [place(node) for node in self.nodes]

    def node(self, name: str) -> Running:
        return self._nodes.node(name, "--replicas", f"store={self._nodes.folder / name}-state/replica")

    def start(self, *nodes: Running) -> None:
        for node in nodes:
            node.start("--peers", ",".join(peer.address for peer in self.nodes))

    def open(self, *only: Running, timeout: float = 60) -> ReplicatedStore:
        return ReplicatedStore(
            [place(node) for node in only] or self.places,
            identity=Identity.ephemeral(),
            secret=self._nodes.secret,
            timeout=timeout,
            background=False,
        )

    def run(self, *arguments: str) -> tuple[int, str]:
        """Run `laila replicas …`; return its exit code and output."""
        settings = {
            "LAILA_REPLICATED": ",".join(self.places),
            "LAILA_SECRET_FILE": str(self._nodes.secret_file),
            "LAILA_STATE_DIR": str(self._nodes.folder / "operator"),
        }
        done = laila("replicas", *arguments, env=settings)
        return done.returncode, (done.stdout + done.stderr).decode()


@pytest.fixture
def cluster(nodes: Nodes) -> Cluster:
    """A running cluster whose replicas all have `NAMES`."""
    cluster = Cluster(nodes)
    cluster.start(*cluster.nodes)
    for node in cluster.nodes:
        node.ready()
    with cluster.open() as store:
        for name in NAMES:
            store.save(name, create_maif(name))
        assert store.repair().ok
    return cluster


def place(node: Running) -> str:
    return f"laila://{node.address}/store"


def stored_names(node: Running) -> list[str]:
    return sorted(path.stem for path in (node.state / "replica").glob("*.maif"))


def lose_disk(node: Running) -> None:
    node.kill()
    shutil.rmtree(node.state)


def wait_for_reason(node: Running, text: str) -> None:
    """Wait until the node gives this reason. Fails if it is ready in the meantime."""

    def found() -> bool:
        try:
            answer = node.get("/readyz")
        except LailaError:  # it does not listen yet
            return False
        assert answer.status == 503, f"{node.name} is ready"
        return any(text in reason for reason in answer.json()["reasons"])

    wait_until(found, f"the reason {text!r} at {node.name}")


def test_a_new_cluster_is_ready_when_all_peers_answer_that_they_are_blank(nodes: Nodes) -> None:
    cluster = Cluster(nodes)
    first, second, third = cluster.nodes
    cluster.start(first, second)
    wait_for_reason(first, f"{third.address} does not answer")
    third.flags = ()  # a peer without a replica cannot have the store
    cluster.start(third)
    first.ready()
    second.ready()


def test_a_node_that_lost_its_disk_is_not_ready_until_it_is_rebuilt(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    second.kill()  # so that the rebuild cannot begin
    lose_disk(third)
    cluster.start(third)
    wait_for_reason(third, "is rebuilt while a majority counts")
    assert first.is_ready(), "a member that counts does not depend on its peers"
    cluster.start(second)
    third.ready()
    assert stored_names(third) == NAMES


def test_a_replica_that_is_being_rebuilt_or_is_out_of_reach_is_not_ready(
    nodes: Nodes, tmp_path: Path
) -> None:
    directory = tmp_path / "replica"
    (directory / ".laila").mkdir(parents=True)
    identity_file = directory / ".laila" / "replica.json"
    identity_file.write_text('{"store": "one", "replica": "first", "rebuilding": true}')
    node = nodes.node("n1", "--replicas", f"store={directory}").start()
    wait_for_reason(node, "replica store is being rebuilt")
    directory.rename(tmp_path / "unmounted")
    wait_for_reason(node, "is unavailable")


def test_a_node_joins_while_it_is_not_ready(cluster: Cluster) -> None:
    new = cluster.node("n4")
    cluster.start(new)
    wait_for_reason(new, "laila replicas members add")
    with pytest.raises(QuorumLost, match="no second store is created"):
        cluster.open(new)  # as a member of a store of its own it would be ready
    code, output = cluster.run("members", "add", place(new))
    assert code == 0, output
    new.ready()
    assert stored_names(new) == NAMES


def test_a_lost_majority_takes_an_explicit_command(cluster: Cluster) -> None:
    survivor, *lost = cluster.nodes
    for node in cluster.nodes:
        node.kill()
    for node in lost:
        lose_disk(node)
    cluster.start(*lost)
    for node in lost:
        wait_for_reason(node, f"{survivor.address} does not answer")
    with pytest.raises(QuorumLost, match="every listed node must answer"):
        cluster.open(timeout=1)  # an empty store must not take the place of the lost one

    cluster.start(survivor)
    for node in lost:
        wait_for_reason(node, "laila replicas recover")
    code, output = cluster.run("status")
    assert code == 2
    assert "laila replicas recover" in output

    code, output = cluster.run("recover")
    assert code == 0, output
    for node in lost:
        node.ready()
        assert stored_names(node) == NAMES
    survivor.kill()
    with cluster.open() as store:
        assert store.names() == NAMES
