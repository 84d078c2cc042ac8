"""What the lab learns from running nodes, and the mistakes that it finds in their answers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import laila
from laila.errors import BadConfig
from laila.lab.drivers.deployment import Application, Entrance, Storage
from laila.lab.run.plan import Plan, plan_check
from laila.lab.run.trial_steps import client_kinds
from laila.lab.topology import ComposeSpec, NodeSpec, Topology
from laila.promises import steps
from laila.promises.builtin_topologies import deployment
from laila.promises.deployment.entrances import entrances_of
from laila.promises.inventory import (
    FileReview,
    Inventory,
    PoolInventory,
    ReplicaInventory,
    Surroundings,
)
from laila.promises.nodes import inventories, laila_system
from laila.promises.services import is_node, node_services, node_workloads
from laila.promises.system import offered_workloads
from laila.testing import Lab
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role

BARE = Inventory("", {"peers": 7400, "status": 7480}, 6.0, (), (), {}, {})
IN_SERVER = {"cluster": PoolInventory("postgres", hosts=("db",))}
REPLICA = {"store": ReplicaInventory("/data")}


def surveyed(known: Surroundings | None = None, **fields: Any) -> Topology:
    topology = deployment(Topology("mine", tuple(map(NodeSpec, "abc")), source=ComposeSpec(("mine.yaml",))))
    answers = {name: replace(BARE, name=name, **fields) for name in topology.names}
    return laila_system(topology).surveyed(topology, answers, known)


def everywhere(storage: Storage) -> Surroundings:
    return Surroundings(storage={node: {"/data": storage} for node in "abc"})


@pytest.mark.parametrize(
    ("fields", "trial", "reasons"),
    [
        ({}, None, ["", "neither a volume", "no replica"]),
        ({"volumes": ("/data",)}, None, ["", "", "no replica"]),
        ({"replicas": REPLICA}, None, ["", "neither a volume", ""]),
        ({"replicas": REPLICA}, Plan(("register",)), ["the workload peering", "neither a volume", ""]),
        ({"replicas": REPLICA}, Plan(faults="none"), ["no fault", "neither a volume", "no fault"]),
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
    topology = surveyed(replicas=REPLICA)
    _, plan = plan_check(replace(topology, source=ComposeSpec(attach="shop")))
    assert [step.key for step in plan.steps] == ["store", "lists", "memory", "crash", "durable"]
    _, plan = plan_check(topology)
    assert [step.key for step in plan.steps] == ["store", "starts", "places", "lists", "memory"]


def test_only_what_access_rules_deny_is_left_out() -> None:
    pools = {"durable": PoolInventory("sqlite"), "scratch": PoolInventory("memory")}
    _, plan = plan_check(surveyed(pools=pools, denied=("durable",)))
    assert [step.key for step in plan.steps] == ["usable", "starts", "places", "lists", "memory"]
    assert plan.promises[0].statement.endswith("not checked: durable, because of access rules")


@pytest.mark.parametrize(
    ("known", "fields", "number", "reason"),
    [
        (everywhere(Storage(stand_in_for="the NFS")), {"volumes": ("/data/a",)}, 1, "stood in for the NFS"),
        (everywhere(Storage(stand_in_for="the NFS")), {"replicas": REPLICA}, 2, "stood in for the NFS"),
        (Surroundings(spared_pools=("cluster",)), {"pools": IN_SERVER}, 2, "--use-real-storage"),
        (Surroundings(files=FileReview(why_unread="it is root's")), {}, 0, "it is root's"),
        (None, {"replicas": REPLICA, "denied": ("service:replica/store",)}, 2, "access rules"),
    ],
)
def test_a_stand_in_causes_no_verdict(
    known: Surroundings | None, fields: dict[str, Any], number: int, reason: str
) -> None:
    _, plan = plan_check(surveyed(known, **fields), Plan(faults="pause"))
    assert reason in plan.promises[number].not_checked
    assert plan.promises[number].is_required


@pytest.mark.parametrize(
    ("fields", "named", "required"),
    [
        ({}, None, [True, True, True]),
        ({"replicas": REPLICA}, None, [True, True, True]),
        ({"pools": IN_SERVER}, None, [True, True, True]),
        ({"volumes": ("/data",)}, None, [True, True, False]),
        ({"volumes": ("/data",), "replicas": REPLICA}, None, [True, True, True]),
        ({"volumes": ("/data",)}, ("replica consistency",), [False, False, True]),
        ({}, (), [False, False, False]),
    ],
)
def test_a_deployment_requires_the_promises_of_its_kind_or_those_that_it_names(
    fields: dict[str, Any], named: tuple[str, ...] | None, required: list[bool]
) -> None:
    _, plan = plan_check(replace(surveyed(**fields), promises=named))
    assert [promise.is_required for promise in plan.promises] == required


def test_a_misspelled_promise_is_refused_before_the_nodes_start() -> None:
    nodes = tuple(map(NodeSpec, "abc"))
    topology = deployment(Topology("mine", nodes, source=ComposeSpec(("mine.yaml",)), promises=("locking",)))
    with pytest.raises(BadConfig, match="no promise 'locking'; it makes 'symmetric peering', 'file locking'"):
        plan_check(topology)


def test_a_job_that_the_copy_does_not_run_is_named() -> None:
    topology = surveyed(everywhere(Storage(schedules=("the job",))), volumes=("/data",))
    assert "not checked: the job" in plan_check(topology)[1].promises[1].statement


@pytest.mark.parametrize(
    ("source", "trial", "events"),
    [
        (ComposeSpec(("mine.yaml",)), None, ["recreate", "restart", "reboot"]),
        (ComposeSpec(("mine.yaml",)), Plan(faults="pause"), ["recreate", "restart", "reboot"]),
        (ComposeSpec(("mine.yaml",)), Plan(faults="none"), []),
        (ComposeSpec(attach="shop"), None, []),
    ],
)
def test_every_check_that_may_stop_nodes_lives_through_all_events(source, trial, events):
    _, plan = plan_check(replace(surveyed(volumes=("/data",)), source=source), trial)
    assert [step.key for step in plan.final_steps if step.disruptive] == events


def test_a_real_store_gets_entries_but_no_artifacts(tmp_path: Path) -> None:
    topology = surveyed(everywhere(Storage(directory=str(tmp_path))), replicas=REPLICA, pools=cluster())
    assert offered_workloads(topology)["register"] == "replicas"
    (tmp_path / "log").touch()
    assert offered_workloads(topology)["register"] == "cluster"
    assert "not checked: artifacts" in plan_check(topology)[1].promises[2].statement


def test_a_pool_named_cluster_must_be_the_same_on_all_nodes() -> None:
    _, plan = plan_check(
        surveyed(replicas=REPLICA, pools={"cluster": PoolInventory("sqlite")}), Plan(faults="pause")
    )
    assert "visible" in plan.promises[2].steps


def test_a_server_gets_workloads_unless_it_is_spared() -> None:
    _, plan = plan_check(surveyed(pools=IN_SERVER))
    assert (plan.promises[2].not_checked, plan.workloads[-1]) == ("", "register:pause=0.05")
    _, plan = plan_check(surveyed(Surroundings(spared_pools=("cluster",)), pools=IN_SERVER))
    assert (plan.workloads, [step.key for step in plan.steps]) == (
        ("peering",),
        ["servers", "starts", "places", "lists"],
    )


@pytest.mark.parametrize(
    ("fault", "is_kept"), [("pause", True), ("node-pool-upgrade", False), ("lose-volume", False)]
)
def test_a_fault_that_destroys_volumes_leaves_out_the_nodes_own_pools(fault: str, is_kept: bool) -> None:
    topology, plan = plan_check(surveyed(pools={"durable": PoolInventory("sqlite")}), Plan(faults=fault))
    assert ("sessions" in client_kinds(topology, plan.for_trial(topology, {}))) == is_kept
    assert ("judge-sessions" in plan.promises[0].steps) == is_kept


@pytest.mark.parametrize(
    ("environment", "mount_point", "addresses", "problem"),
    [
        (
            {"LAILA_NODE": "laila:7400", "LOCKS": "laila://a:7400,laila:7400"},
            "/run/secrets",
            ["laila:7400", "a:7400"],
            "",
        ),
        ({"LAILA_NODE": "laila:7400", "LAILA_SECRET_FILE": "/key"}, "/key", ["laila:7400"], ""),
        ({"LAILA_NODE": "laila:7400"}, "/var/lib/postgresql", ["offered:7400"], ""),
        ({"LAILA_NODE": "laila"}, "/run/secrets", [], "LAILA_NODE of the shop is wrong: 'laila' has no port"),
        ({"LOCKS": "laila://a:7400/clustr"}, "/run/secrets", [], "the nodes have no pool or store clustr"),
    ],
    ids=["several", "own path", "no credential", "no port", "no such pool"],
)
def test_the_client_dials_the_addresses_that_an_application_is_given(
    environment: dict[str, str], mount_point: str, addresses: list[str], problem: str
) -> None:
    driver: Any = SimpleNamespace(
        entrance_of=lambda application, ports: Entrance("its networks"),
        entrances=lambda ports: [Entrance("the nodes' network", {"offered:7400": "a"})],
    )
    shop = Application("the shop", "shop", environment=environment, mount_points=(mount_point,))
    (entrance,) = entrances_of(driver, [shop], {"a": replace(BARE, pools=cluster())})
    assert list(entrance.addresses) == addresses
    assert problem in entrance.problem
    assert bool(entrance.problem) == bool(problem)


@pytest.mark.parametrize(
    ("address", "is_wrong"),
    [("all:7400/own", True), ("a:7400,b:7400/own", True), ("a:7400/own", False), ("all:7400/cluster", False)],
)
def test_an_address_of_several_nodes_needs_a_pool_that_they_share(address, is_wrong):
    driver = SimpleNamespace(entrance_of=lambda application, ports: Entrance("its networks"))
    node = replace(BARE, pools=cluster() | {"own": PoolInventory("sqlite")})
    shop = Application(
        "the shop", "shop", environment={"STORE": f"laila://{address}"}, mount_points=("/run/secrets",)
    )
    (entrance,) = entrances_of(driver, [shop], {"a": node, "b": node})
    assert ("STORE of the shop is wrong: it may lead to any node" in entrance.problem) == is_wrong


def test_a_credential_is_replaced_under_any_name() -> None:
    real = laila.new_secret()
    new = laila.new_secret()
    secrets = {
        "laila_secret": real,
        "alias": real,
        "/srv/reader.txt": credential(real, Role.READ),
        "smtp": "x",
        "/": "",
    }
    assert laila_system(surveyed()).compose_secrets(secrets, lambda name: new) == {
        "laila_secret": new,
        "alias": new,
        "/srv/reader.txt": credential(new, Role.READ),
    }
    missing = {"laila_secret": "", "laila_write_credential": "", "smtp": ""}
    assert laila_system(surveyed()).compose_secrets(missing, lambda name: new) == {
        "laila_secret": new,
        "laila_write_credential": credential(new, Role.WRITE),
    }


def test_a_named_credential_keeps_its_grants_in_the_copy() -> None:
    real = laila.new_secret()
    new = laila.new_secret()
    grants = {"read": ["shop"], "write": ["reports"]}
    reporting = credential(real, NamedCredential.new("reporting", "cluster", **grants))
    secrets = {"laila_secret": real, "/srv/reporting.txt": reporting, "laila_app_credential": ""}
    assert laila_system(surveyed()).compose_secrets(secrets, lambda name: new) == {
        "laila_secret": new,
        "/srv/reporting.txt": credential(
            new, NamedCredential.new("reporting", "cluster", **grants, generation=1)
        ),
        "laila_app_credential": credential(new, NamedCredential.for_application("app")),
    }


def workload(name: str, peers: str = "", **container: Any) -> dict[str, Any]:
    main = {
        "name": "main",
        "image": "laila-node:dev",
        "env": [{"name": "LAILA_PEERS", "value": peers}],
        **container,
    }
    pod = {"containers": [{"name": "proxy", "image": "envoy"}, main]}
    spec = {"replicas": 3, "selector": {"matchLabels": {"app": name}}, "template": {"spec": pod}}
    return {"metadata": {"name": name}, "spec": spec}


def test_workloads_of_nodes_are_told_from_applications_and_from_each_other() -> None:
    nodes = workload("orders", "dns:orders:7400")
    assert node_workloads([workload("shop", command=["python3", "shop.py"]), nodes], []) == [(nodes, "main")]
    with pytest.raises(BadConfig, match='`selector = "app=orders"`'):
        node_workloads([nodes, workload("cache", "dns:cache:7400")], [])


def test_volumes_correspond_by_their_paths_or_else_by_their_order() -> None:
    topology = surveyed()
    offered = {"a": ("/a", "/b", "/all"), "b": ("/all", "/z", "/y"), "c": ("/a", "/all", "/b")}
    answers = {node: replace(BARE, volumes=volumes) for node, volumes in offered.items()}
    learned = inventories(laila_system(topology).surveyed(topology, answers))
    assert learned["a"].volumes == learned["c"].volumes == ("/all", "/a", "/b")
    assert learned["b"].volumes == ("/all", "/z", "/y")


def test_a_verdict_claims_only_what_was_tested() -> None:
    _, plan = plan_check(surveyed(volumes=("/a", "/b"), replicas=REPLICA), Plan(("lock", "register")))
    assert [step.key for step in plan.steps] == ["mounts", "store", "starts", "places"]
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
        ({"image": "laila-node:1", "command": ["backup", "create", "-"]}, False),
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
