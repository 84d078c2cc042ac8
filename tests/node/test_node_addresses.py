"""Members are known by their identity and the address that they advertise; programs may reach them by another."""

from __future__ import annotations

import contextlib
import json
import shutil
from typing import Any

import pytest

from laila.artifacts import TrustSet, create_maif
from laila.errors import BadConfig, LinkError, MixedReplicas, QuorumLost
from laila.stores.replicated.members.bootstrap import MembershipDiffers
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from laila.stores.replicated.store import ReplicatedStore
from tests.peering.slow_line import slow_line
from tests.stores.replicated.timing import override_timeouts
from tests.support.ports import free_port
from tests.support.running_nodes import Nodes, Running, laila
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


class Cluster:
    """Three nodes with a replica each. `places` are the addresses on which they listen."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.all = [self.node(name) for name in ("n1", "n2", "n3")]

    def node(self, name: str) -> Running:
        return self.nodes.node(name, "--replicas", f"store={self.nodes.folder / name}")

    @property
    def places(self) -> list[str]:
        return [f"laila://{node.address}/store" for node in self.all]

    def start(self, advertise: list[str] | None = None) -> None:
        for number, node in enumerate(self.all):
            node.kill()
            node.start(*(("--advertise", advertise[number]) if advertise else ()))
        for node in self.all:
            listening(node)

    def open(self, places: list[str] | None = None) -> ReplicatedStore:
        return ReplicatedStore(places or self.places, secret=self.nodes.secret, background=False)

    def command(self, *words: str) -> tuple[int, str]:
        env = {"LAILA_SECRET_FILE": str(self.nodes.secret_file), "LAILA_REPLICATED": ",".join(self.places)}
        done = laila("replicas", *words, env=env)
        return done.returncode, (done.stdout + done.stderr).decode()


@pytest.fixture
def cluster(nodes: Nodes) -> Cluster:
    return Cluster(nodes)


def listening(node: Running) -> None:
    wait_until(lambda: status_of(node).get("listen"), f"{node.name} listens")


def status_of(node: Running) -> dict[str, Any]:
    try:
        return node.status()
    except OSError:
        return {}


def save(store: ReplicatedStore, name: str) -> None:
    artifact = create_maif("writer")
    artifact.add_text(name)
    store.save(name, artifact)


def internal_addresses() -> list[str]:
    """Addresses that cannot be reached from here, as those inside a Kubernetes cluster."""
    return [f"127.0.0.1:{free_port()}" for _ in range(3)]


def recorded(store: ReplicatedStore) -> list[str]:
    return [member.where.split("/")[2] for member in store.members]


def test_the_membership_has_the_advertised_addresses_and_a_program_uses_its_own(cluster: Cluster) -> None:
    inside = internal_addresses()
    cluster.start(inside)
    first, second, third = cluster.all
    with cluster.open() as store:  # a warning would fail the test
        save(store, "plan")
        assert recorded(store) == inside
        assert list(store.verify_replicas("plan")) == cluster.places
        assert store.repair().ok

    third.kill()  # nothing tells which member is behind its address
    with pytest.warns(MembershipDiffers, match="does not answer"):
        store = cluster.open()
    with store:
        listening(third.start("--advertise", inside[2]))
        first.kill()
        save(store, "report")

    listening(first.start("--advertise", inside[0]))
    second.kill()
    shutil.rmtree(cluster.nodes.folder / second.name)
    listening(second.start("--advertise", inside[1]))
    with cluster.open() as store:  # a blank one is known by what it advertises
        assert store.repair().rebuilt == [f"laila://{inside[1]}/store"]

        fourth, address = cluster.node("n4"), internal_addresses()[0]
        listening(fourth.start("--advertise", address))
        store.replace_replica(cluster.places[0], f"laila://{fourth.address}/store")
        assert recorded(store) == [address, *inside[1:]]
        assert store.names() == ["plan", "report"]


def test_status_tells_when_nodes_cannot_reach_each_other_and_an_update_ends_that(cluster: Cluster) -> None:
    """The membership is as earlier versions wrote it after a first save through forwarded ports."""
    wrong = internal_addresses()
    cluster.start(wrong)
    with cluster.open() as running:
        save(running, "plan")
        assert running.repair().ok
        cluster.start()

        code, said = cluster.command("status")
        assert code == 1
        assert f"{cluster.places[0]} cannot reach laila://{wrong[1]}/store" in said
        assert "laila replicas members update" in said
        with pytest.warns(MembershipDiffers, match="members update"):
            cluster.open().close()

        code, said = cluster.command("members", "update", "--json")
        assert (code, [one["where"] for one in json.loads(said)["members"]]) == (0, cluster.places)
        assert cluster.command("status")[0] == 0
        assert json.loads(cluster.command("members", "update", "--json")[1])["number"] == 2
        for node in cluster.all:
            wait_until(lambda node=node: node.status()["replicas"][0]["quorum"], f"{node.name} has a quorum")
        save(running, "report")
        assert [member.where for member in running.members] == cluster.places


def test_a_node_counts_once_when_the_address_of_another_member_begins_to_lead_to_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As behind a load balancer, or a port that is forwarded to a Service."""
    override_timeouts(monkeypatch, identity_cache=3600.0)
    cluster.start()
    first, second, third = cluster.all
    with (
        slow_line(first.port) as balancer,
        cluster.open([f"laila://127.0.0.1:{balancer.port}/store", *cluster.places[1:]]) as store,
    ):
        save(store, "plan")
        assert store.status()["fit"] == 3
        balancer.target = second.port
        first.kill()
        third.kill()
        monkeypatch.setattr(store, "_timeout", 3.0)
        with pytest.raises(QuorumLost):
            save(store, "report")
        with pytest.raises(QuorumLost):  # a node grants a ballot only once, but would answer a read twice
            store.load("plan")


@pytest.mark.thorough
def test_a_blank_node_does_not_become_the_member_whose_address_leads_to_it(cluster: Cluster) -> None:
    cluster.all += [cluster.node("n4"), cluster.node("n5")]  # a rebuild needs a majority of the others
    cluster.start([*internal_addresses(), *internal_addresses()])
    first, second, *_ = cluster.all
    with (
        slow_line(first.port) as balancer,
        cluster.open([f"laila://127.0.0.1:{balancer.port}/store", *cluster.places[1:]]) as store,
    ):
        inside = recorded(store)
        second.kill()
        shutil.rmtree(cluster.nodes.folder / second.name)
        listening(second.start("--advertise", inside[1]))
        balancer.target = second.port
        first.kill()
        # `status` would ask both members at once, and the second one might claim the node first.
        members, view = store._members, store.view
        id = view.members[0].id

        def is_refused() -> bool:
            members.expire_identities()
            try:
                members.verify_identity(view, id, members.replicas.by_id[id])
            except LinkError:
                return False
            except MixedReplicas as error:
                return "advertises the address of another member" in str(error)
            raise AssertionError("it was taken for the first member")

        wait_until(is_refused, "the address is refused")


@pytest.mark.thorough
def test_the_original_of_a_moved_node_does_not_count_at_its_old_address(cluster: Cluster) -> None:
    cluster.start()
    with cluster.open() as running:
        save(running, "plan")
        assert running.repair().ok
        original, cluster.all[0] = cluster.all[0], cluster.node("n4")
        original.kill()
        shutil.copytree(cluster.nodes.folder / original.name, cluster.nodes.folder / "n4")
        snapshot = DirectoryReplica(cluster.nodes.folder / "n4", TrustSet(secret=cluster.nodes.secret))
        with contextlib.closing(snapshot):  # unlike a copy of the files, a snapshot is at home
            snapshot.set_identity(snapshot.identity())
        listening(cluster.all[0].start())
        code, said = cluster.command("members", "update")
        assert code == 0, said
        wait_until(lambda: running.status()["fit"] == 3, "the program has followed")
        cluster.all[0].kill()
        listening(original.start())
        for _ in range(3):  # the first call would find it, and the next ones would use it
            running._members.expire_identities()
            assert running.status()["fit"] == 2


@pytest.mark.thorough
def test_an_empty_node_stands_in_for_a_lost_one_whose_address_is_gone(cluster: Cluster) -> None:
    """The way out that docs/library/replication.md gives for a lost majority."""
    cluster.all.pop()
    cluster.start()
    with cluster.open() as store:
        save(store, "plan")
    lost, cluster.all[1] = cluster.all[1], cluster.node("n4")
    lost.kill()
    listening(cluster.all[1].start("--advertise", lost.address))
    assert cluster.command("recover")[0] == 0
    cluster.start()
    assert cluster.command("members", "update")[0] == 0
    assert cluster.command("status")[0] == 0
    with cluster.open() as store:
        assert store.names() == ["plan"]


@pytest.mark.thorough
def test_nodes_may_swap_their_addresses(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    override_timeouts(monkeypatch, identity_cache=600)  # the new membership alone must make it check again
    cluster.start()
    with cluster.open() as running:
        save(running, "plan")
        assert running.repair().ok
        first, second, _ = cluster.all
        first.kill()
        second.kill()
        first.port, second.port = second.port, first.port
        cluster.start()
        assert cluster.command("status")[0] == 1
        assert cluster.command("members", "update")[0] == 0
        assert cluster.command("status")[0] == 0
        save(running, "report")
        assert running.names() == ["plan", "report"]
        assert [member.where for member in running.members] == cluster.places


@pytest.mark.thorough
@pytest.mark.parametrize("address", ["0.0.0.0:7400", "127.0.0.1:7400"])
def test_an_address_that_names_no_single_node_is_not_recorded(cluster: Cluster, address: str) -> None:
    cluster.start([address] * 3)
    with cluster.open() as store:
        save(store, "plan")
        assert [member.where for member in store.members] == cluster.places
        if address.startswith("0."):
            assert store.update_addresses().number == 1
        else:
            with pytest.raises(BadConfig, match="give each node its own `advertise`"):
                store.update_addresses()
