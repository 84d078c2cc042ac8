"""Members are known by their id and the address that they advertise; programs may reach them by another."""

from __future__ import annotations

import shutil
from collections.abc import Sequence

import pytest

from laila import ReplicatedStore
from laila.errors import BadConfig
from tests.node.replicated_nodes import (
    address_of,
    configure,
    content,
    leader_first,
    open_store,
    places,
    replica_of,
    run,
    start,
    text,
)
from tests.peering.slow_line import slow_line
from tests.support.ports import free_port
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture
def blank(nodes: Nodes) -> list[Running]:
    """Three nodes that do not know each other. None is started yet."""
    return [nodes.node(name, "--replicas", f"store={nodes.folder / name}") for name in ("n1", "n2", "n3")]


def recorded(store: ReplicatedStore) -> set[str]:
    return {member.address for member in store.admin.members()}


def set_members(nodes: Nodes, cluster: Sequence[Running]) -> None:
    replica = "--store", address_of(cluster)
    run(nodes, "replicas", "members", "set", *places(cluster), *replica)
    for node in cluster:
        node.ready()


def test_a_store_that_is_created_through_tunnels_records_the_advertised_addresses(
    nodes: Nodes, blank: list[Running]
) -> None:
    first, second, third = start(blank)
    with slow_line(first.port) as one, slow_line(second.port) as two, slow_line(third.port) as three:
        tunnels = [f"laila://127.0.0.1:{line.port}/store" for line in (one, two, three)]
        with pytest.raises(BadConfig, match="lead to the same replica"):
            ReplicatedStore([*tunnels[:2], *places([first])], secret=nodes.secret)
        with ReplicatedStore(tunnels, secret=nodes.secret) as store:
            store.save("plan", text("one"))
            assert recorded(store) == set(places(blank))
            leader_first(blank)[0].kill()
            store.save("plan", text("two"))


@pytest.mark.parametrize("address", ["0.0.0.0:7400", "127.0.0.1:7400"])
def test_an_address_that_names_no_single_node_is_not_recorded(blank: list[Running], address: str) -> None:
    with open_store(start(blank, "--advertise", address)) as store:
        store.save("plan", text("one"))
        assert recorded(store) == set(places(blank))


def test_nodes_create_their_store_although_they_advertise_no_address(nodes: Nodes) -> None:
    with open_store(start(cluster := configure(nodes), "--advertise", "0.0.0.0:7400")) as store:
        assert recorded(store) == set(places(cluster))


@pytest.mark.parametrize("move", ["all get new addresses", "two swap their addresses"])
@pytest.mark.thorough(but=["all get new"])
def test_members_that_have_moved_keep_their_data(nodes: Nodes, blank: list[Running], move: str) -> None:
    first, second, _ = start(blank)
    with open_store(blank) as store:
        store.save("plan", text("kept"))
        ids = {member.id for member in store.admin.members()}
    for node in blank:
        node.ready().kill()
    if move.startswith("all"):
        for node in blank:
            node.port = free_port()
    else:
        first.port, second.port = second.port, first.port
    for node in [node.start() for node in blank]:
        wait_until(lambda node=node: node.log_text().count('"listen"') == 2, f"{node.name} to listen")
        assert move.startswith("two") or not node.is_ready()
    set_members(nodes, blank)
    with open_store(blank) as store:
        assert content(store.load("plan")) == "kept"
        assert {member.id for member in store.admin.members()} == ids
        assert recorded(store) == set(places(blank))


def test_a_copied_directory_is_refused_unless_it_takes_the_place_of_the_original(
    nodes: Nodes, blank: list[Running]
) -> None:
    with open_store(start(blank)) as store:
        store.save("plan", text("kept"))
    original, copy = blank[0].ready(), nodes.node("n4", "--replicas", f"store={nodes.folder / 'n4'}")
    members = replica_of(original)["members"]
    assert original.stop() == 0
    shutil.copytree(nodes.folder / original.name, nodes.folder / copy.name)
    assert copy.start().wait() == 2
    assert f"is a copy of the replica of {places(blank)[0]}" in copy.log_text()

    copy.port = original.port
    assert [one["id"] for one in replica_of(copy.start().ready())["members"]] == [
        one["id"] for one in members
    ]
