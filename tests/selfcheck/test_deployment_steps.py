"""What the lab learns from running nodes, and the mistakes that it finds in their answers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from laila.lab.run.plan import Plan, plan_check
from laila.lab.topology import ComposeSpec, NodeSpec, Topology
from laila.selfcheck import steps
from laila.selfcheck.inventory import Inventory, PoolInventory, ReplicaInventory
from laila.selfcheck.nodes import inventories, laila_system
from laila.selfcheck.services import is_node, node_services
from laila.selfcheck.topologies import deployment
from laila.testing import Lab

BARE = Inventory("", {"peers": 7400, "status": 7480}, 6.0, (), (), {}, {})
REPLICA = {"store": ReplicaInventory("/data")}


def surveyed(**fields: Any) -> Topology:
    topology = deployment(Topology("mine", tuple(map(NodeSpec, "abc")), source=ComposeSpec(("mine.yaml",))))
    answers = {name: replace(BARE, name=name, **fields) for name in topology.names}
    return laila_system(topology).surveyed(topology, answers)


@pytest.mark.parametrize(
    ("fields", "trial", "reasons"),
    [
        ({}, None, ["", "no shared volume", "no replica"]),
        ({"volumes": ("/data",)}, None, ["", "", "no replica"]),
        ({"replicas": REPLICA}, None, ["", "no shared volume", ""]),
        ({"replicas": REPLICA}, Plan(("register",)), ["the workload peering", "no shared volume", ""]),
        ({"replicas": REPLICA}, Plan(faults="none"), ["no fault", "no shared volume", "no fault"]),
    ],
)
def test_a_promise_that_is_not_checked_says_why(
    fields: dict[str, Any], trial: Plan | None, reasons: list[str]
) -> None:
    _, plan = plan_check(surveyed(**fields), trial)
    for promise, reason in zip(plan.promises, reasons, strict=True):
        assert reason in promise.not_checked
        assert bool(promise.not_checked) == bool(reason)


def test_a_deployment_keeps_its_members_and_its_disks() -> None:
    """It may be one that is running, to which the lab has attached."""
    _, plan = plan_check(surveyed(replicas=REPLICA))
    assert [step.key for step in plan.steps] == ["store", "lists", "memory"]


def test_pools_with_access_rules_are_left_out_and_named() -> None:
    _, plan = plan_check(surveyed(pools={"durable": PoolInventory("sqlite")}, has_access_rules=True))
    assert [step.key for step in plan.steps] == ["usable", "lists"]
    assert plan.promises[0].statement.endswith("the pools, which have access rules")


def test_volumes_correspond_by_their_paths_or_else_by_their_order() -> None:
    topology = surveyed()
    offered = {"a": ("/a", "/b", "/all"), "b": ("/all", "/z", "/y"), "c": ("/a", "/all", "/b")}
    answers = {node: replace(BARE, volumes=volumes) for node, volumes in offered.items()}
    learned = inventories(laila_system(topology).surveyed(topology, answers))
    assert learned["a"].volumes == learned["c"].volumes == ("/all", "/a", "/b")
    assert learned["b"].volumes == ("/all", "/z", "/y")


def test_a_verdict_claims_only_what_was_tested() -> None:
    _, plan = plan_check(surveyed(volumes=("/a", "/b"), replicas=REPLICA), Plan(("lock", "register")))
    assert [step.key for step in plan.steps] == ["mounts", "store"]
    assert plan.promises[1].statement.endswith("; no workload ran on /b")
    assert plan.promises[2].statement == "reads return the newest write"


@pytest.mark.parametrize(
    ("service", "expected"),
    [
        ({"environment": {"LAILA_PEERS": "b:7400"}}, True),
        ({"environment": {"LAILA_CONFIG": "/node.toml"}}, True),
        ({"command": ["node", "--config", "/node.toml"]}, True),
        ({"entrypoint": ["sh", "-c", "sleep 1; exec /opt/bin/laila node"]}, True),
        ({"environment": {"LAILA_NAME": "app", "LAILA_SECRET_FILE": "/credential"}}, False),
        ({"command": ["node", "server.js"], "environment": {"LAILA_PEERS": "b:7400"}}, False),
        ({"environment": {"LAILA_PEERS": "b:7400"}, "secrets": [{"source": "laila_read_credential"}]}, False),
        ({"image": "laila-node:1", "command": ["replicas", "backup", "-"]}, False),
    ],
)
def test_nodes_are_told_from_applications(service: dict[str, Any], expected: bool) -> None:
    assert is_node({"image": "theirs", "environment": {}, **service}) is expected


def test_a_node_with_a_wrong_command_is_not_left_out() -> None:
    other = {"environment": {}, "command": ["--log-level", "debug"]}
    services = {"a": {"environment": {"LAILA_PEERS": "b:7400"}}, "b": other, "app": other}
    assert list(node_services(services)) == ["a", "b"]


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with Lab.start("replicated", driver="process", nodes=2, out=tmp_path_factory.mktemp("runs")) as lab:
        yield lab


def cluster(*members: str) -> dict[str, PoolInventory]:
    return {"cluster": PoolInventory("replicated", "store", members)}


@pytest.mark.real
@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"secret_digests": ("other",)}, "node1 has another secret than node2"),
        ({"replicas": {"store": ReplicaInventory("/data", "tmpfs")}}, "the replica of node2 is on tmpfs"),
        ({"replicas": {"mine": REPLICA["store"]}}, "different stores (node1: store; node2: mine)"),
        ({"pools": {}}, "node2: no such pool"),
        ({"pools": cluster("b:1")}, "a store of its own"),
        ({"pools": {"cluster": PoolInventory("memory")}}, "the pool cluster is not in one store"),
    ],
)
def test_a_node_that_differs_is_named(
    running: Lab, changes: dict[str, Any], cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """tests/container/test_edited_deployments.py makes these mistakes in compose files, with --thorough."""
    answers = {
        node: replace(inventory, replicas=REPLICA, pools=cluster("a:1", "b:1"))
        for node, inventory in inventories(running.topology).items()
    }
    answers["node2"] = replace(answers["node2"], **changes)
    topology = replace(running.topology, source=ComposeSpec(("mine.yaml",)))
    monkeypatch.setattr(running.driver, "topology", laila_system(topology).surveyed(topology, answers))
    result = running.run_steps(steps.READY[1], steps.ONE_STORE)
    assert result.verdict == "illegal"
    assert cause in result.error
