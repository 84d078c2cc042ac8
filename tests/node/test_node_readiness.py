"""A node is ready only as a voter that knows a leader, so that it can serve clients and another node may be stopped."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import closing

import pytest

from laila import constant
from laila.errors import LailaError, QuorumLost
from tests.node.replicated_nodes import (
    IMPATIENT,
    Balancer,
    address_of,
    configure,
    connect,
    content,
    lose_disk,
    open_store,
    places,
    replica_of,
    run,
    start,
    text,
    wait_for_reason,
)
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def save(cluster: Sequence[Running]) -> None:
    with open_store(cluster) as store:
        store.save("plan", text("kept"))
    wait_until(lambda: all(map(has_artifact, cluster)), "every replica to have the artifact")


def has_artifact(node: Running) -> bool:
    return (node.state / "replica/plan.maif").exists()


def test_no_store_is_created_while_a_silent_peer_may_have_one(nodes: Nodes) -> None:
    """As when a cluster has grown, and its initial members have lost their disks."""
    *initial, silent = configure(nodes, initial=2)
    for node in initial:
        node.start(*IMPATIENT)
    for node in initial:
        wait_for_reason(node, f"{silent.address} does not answer")
    with pytest.raises(LailaError, match="a peer may have the store"):
        open_store(initial, timeout=1)
    assert [replica_of(node)["state"] for node in initial] == ["blank", "blank"]

    silent.flags = ()  # a peer without a replica cannot have the store
    silent.start()
    assert len({replica_of(node.ready())["id"] for node in initial} - {None}) == 1


def test_a_node_that_lost_its_disk_is_not_ready_until_it_is_rebuilt(cluster: list[Running]) -> None:
    _, second, third = cluster
    save(cluster)
    second.kill()  # so that the rebuild cannot begin
    lose_disk(third)
    wait_for_reason(third.start(), "laila replicas recover")  # blank, or already a learner of the last leader
    second.start()
    assert replica_of(third.ready())["rows"] == replica_of(second.ready())["rows"] > 0
    assert [member["voter"] for member in replica_of(third)["members"]] == [True] * 3

    (third.state / "replica").rename(third.state / "unmounted")
    wait_for_reason(third, f"{third.state}/replica", never_ready=False)


def test_a_new_node_is_not_ready_until_it_is_added_nor_after_it_is_removed(nodes: Nodes) -> None:
    *members, new = configure(nodes, 4)
    new.flags, flags = (), new.flags
    start([new, *members])
    save(members)
    new.kill()
    wait_for_reason(new.start(*flags), "laila replicas members add")
    with pytest.raises(LailaError, match="no new store is created"):
        open_store([new], timeout=1)  # as the member of a store of its own, it would be ready
    replica = "--store", places(members)[0]
    run(nodes, "replicas", "members", "add", *places([new]), *replica)
    wait_until(lambda: new.is_ready() and has_artifact(new), "the new member")
    run(nodes, "replicas", "members", "remove", *places([new]), *replica)
    wait_for_reason(new, "it was removed from its store", never_ready=False)


def test_a_lost_majority_takes_an_explicit_command(nodes: Nodes, cluster: list[Running]) -> None:
    survivor, *lost = cluster
    save(cluster)
    for node in cluster:
        node.kill()
    for node in lost:
        lose_disk(node)
        node.start()
    for node in lost:
        wait_for_reason(node, f"{survivor.address} does not answer")
    with pytest.raises(QuorumLost, match="all replicas of a new store must answer"):
        open_store(cluster, timeout=1)  # an empty store must not take the place of the lost one

    wait_for_reason(survivor.start(), "it has lost its data")
    for node in lost:
        wait_for_reason(node, "laila replicas recover")
    replica = "--store", address_of(cluster)
    assert "laila replicas recover" in run(nodes, "replicas", "status", *replica, code=2)
    run(nodes, "replicas", "recover", *replica)
    for node in cluster:
        node.ready()
    survivor.kill()
    with open_store(cluster) as store:
        assert content(store.load("plan")) == "kept"


def test_a_node_that_is_cut_off_is_not_ready_and_its_client_moves_on(
    nodes: Nodes, cluster: list[Running]
) -> None:
    alone = cluster[0]
    with closing(Balancer(cluster)) as balancer, connect(nodes, balancer.address) as peer:
        alone.kill()
        alone.start(*IMPATIENT, "--allow-nodes", peer._dispatcher().route.network.identity.node_id)
        wait_for_reason(alone, "it reaches no majority of the 3 members")
        assert peer.remember(peer.memorize(constant(1)).wait()).data == 1


def test_a_node_with_the_directory_of_another_store_is_not_ready(
    nodes: Nodes, cluster: list[Running]
) -> None:
    first, _, third = cluster
    for node in cluster:
        node.kill()
    earlier = shutil.move(third.state, nodes.folder / "earlier")
    for node in cluster[:2]:
        lose_disk(node)
    start(cluster)
    lose_disk(third)
    shutil.move(earlier, third.state)
    # It says "another store" until it has heard that the other one is newer, and then "an earlier store".
    wait_for_reason(third.start(), "belongs to an")
    first.ready()
    assert "another store" in run(nodes, "replicas", "status", "--store", places(cluster)[0], code=1)


def test_the_majority_of_an_earlier_store_is_not_ready_beside_a_new_one(cluster: list[Running]) -> None:
    """As when one pod starts anew, and the StatefulSet then grows over the claims that were kept."""
    first, *others = cluster
    for node in cluster:
        node.kill()
    lose_disk(first)
    first.flags = ("--replicas", f"store={first.state}/new")  # like a pod, it remembers nothing
    open_store(start([first])).close()
    for node in [node.start() for node in others]:
        wait_for_reason(node, f"belongs to an earlier store than {places(cluster)[0]}", never_ready=False)
    assert first.is_ready()
