"""Containers that somebody else started, as nodes: testcontainers start them, the lab breaks them, and they stay."""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig, LabError
from laila.lab.drivers import run_registry
from laila.lab.drivers.docker import engine
from laila.lab.run import fault_selection, persistent_labs
from laila.lab.run.plan import Plan
from laila.testing import ClientResult, Invocation, Lab, Node, ok
from tests.support.compose_projects import ROOT, need_testcontainers

pytestmark = pytest.mark.container
IMAGE = "laila-base:3.15"
APP = ROOT / "docs" / "examples" / "keyvalue" / "app.py"
PORT = 8000


@pytest.fixture(scope="module")
def containers() -> Iterator[dict[str, Any]]:
    """A leader and a follower of the example, as users of testcontainers start them; and one on another network."""
    need_testcontainers(IMAGE)
    from testcontainers.core.container import DockerContainer
    from testcontainers.core.network import Network
    from testcontainers.core.wait_strategies import HttpWaitStrategy

    def node(name: str) -> Any:
        return (
            DockerContainer(IMAGE)
            .with_volume_mapping(str(APP), "/app.py", "ro")
            .with_env("ME", name)
            .with_env("LEADER", "leader")
            .with_env("FOLLOWERS", "east")
            .with_command(["python3", "/app.py"])
            .with_exposed_ports(PORT)
            .waiting_for(HttpWaitStrategy(PORT).for_status_code(200))
        )

    with Network() as network:
        leader = node("leader").with_network(network).with_network_aliases("leader")
        east = node("east").with_network(network).with_network_aliases("east")
        with leader, east, DockerContainer(IMAGE).with_command(["sleep", "600"]) as other:
            yield {"leader": leader, "east": east, "other": other}


@pytest.fixture(scope="module")
def pair(containers: dict[str, Any]) -> dict[str, Any]:
    return {name: containers[name] for name in ("leader", "east")}


@pytest.fixture
def lab(pair: dict[str, Any], tmp_path: Path) -> Iterator[Lab]:
    with Lab.adopt(pair, seed=3, out=tmp_path) as adopted:
        yield adopted
    assert statuses(pair) == {"leader": "running", "east": "running"}
    assert run_registry.runs() == []
    assert labelled(adopted) == []


def statuses(pair: dict[str, Any]) -> dict[str, str]:
    wrapped = {name: one.get_wrapped_container() for name, one in pair.items()}
    for one in wrapped.values():
        one.reload()
    return {name: one.status for name, one in wrapped.items()}


def labelled(lab: Lab) -> list[Any]:
    """What the engine has of a run."""
    client = engine.connect()
    try:
        label = {"label": f"{engine.RUN_LABEL}={lab.driver.run.run_id}"}
        return [
            *client.containers.list(all=True, filters=label),
            *client.networks.list(filters=label),
            *client.volumes.list(filters=label),
        ]
    finally:
        client.close()


class Client:
    def __init__(self, node: Node) -> None:
        self.node = node

    def invoke(self, op: Invocation) -> ClientResult:
        method, body = ("PUT", json.dumps(op.value).encode()) if op.op == "write" else ("GET", None)
        answer = ask(self.node, method, op.key, body, timeout=2)
        return ok(answer if op.op == "read" else None)


def ask(node: Node, method: str, key: str, body: bytes | None = None, timeout: float = 30) -> Any:
    request = urllib.request.Request(f"http://{node.address(PORT)}/{key}", body, method=method)
    with urllib.request.urlopen(request, timeout=timeout) as answer:  # noqa: S310  http it is
        return json.loads(answer.read())


def refused(node: Node, key: str) -> bool:
    """Whether the node says that it cannot."""
    try:
        ask(node, "GET", key)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code == 503
    return False


@pytest.mark.usefixtures("paced")
@pytest.mark.thorough
def test_a_trial_on_them(lab: Lab) -> None:
    ran = lab.run("register", client=Client, faults="partition@leader/east,kill@east", duration=0.5).check()
    assert [record["what"] for record in ran.faults] == ["partition", "kill"]
    assert ":8000 answered in" in ran.faults[1]["proof"]
    facts = json.loads((ran.folder / "environment.json").read_text())["driver"]
    assert facts["name"] == "adopted"
    assert facts["nodes are"] == "containers that the lab did not start"


@pytest.mark.thorough
def test_faults_of_every_kind_take_effect_and_heal(lab: Lab) -> None:
    """Measured by the lab's own proofs, and by what the application says."""
    east = lab.nodes["east"]
    assert ask(east, "GET", "x") is None
    with lab.fault("partition@leader/east"):
        assert refused(east, "x")
    assert ask(east, "GET", "x") is None
    with lab.fault("one-way@leader/east"):
        assert refused(east, "x")
    with lab.fault("latency:ms=150@east") as proofs:
        began = time.monotonic()
        assert ask(east, "GET", "x") is None
        assert time.monotonic() - began > 0.25, proofs
    with lab.fault("pause@east"):
        assert east.state == "paused"
        with pytest.raises(OSError, match="timed out"):
            ask(east, "GET", "x", timeout=0.3)
    with lab.fault("isolate@leader"):
        assert refused(east, "x")
    assert ask(east, "GET", "x") is None


def test_they_are_left_as_they_were_found(pair: dict[str, Any], tmp_path: Path) -> None:
    lab = Lab.adopt(pair, out=tmp_path)
    lab.nodes["east"].kill()
    lab.nodes["leader"].pause()
    assert statuses(pair) == {"leader": "paused", "east": "exited"}
    lab.close()
    assert statuses(pair) == {"leader": "running", "east": "running"}
    assert not list(tmp_path.iterdir())


def test_another_command_ends_it_too(pair: dict[str, Any], tmp_path: Path) -> None:
    """As gc and `laila lab down` do, by the record alone."""
    lab = Lab.adopt(pair, out=tmp_path)
    lab.nodes["east"].pause()
    run_id = lab.driver.run.run_id
    assert run_id in lab.keep()
    persistent_labs.down(run_registry.load(run_id))
    assert statuses(pair) == {"leader": "running", "east": "running"}
    assert run_registry.runs() == []


def test_containers_are_found_by_object_id_and_name(pair: dict[str, Any], tmp_path: Path) -> None:
    wrapped = pair["leader"].get_wrapped_container()
    name = pair["east"].get_wrapped_container().name
    for leader in (wrapped, wrapped.short_id):
        with Lab.adopt({"leader": leader, "east": name}, out=tmp_path) as lab:
            assert ask(lab.nodes["leader"], "GET", "x") is None
            assert lab.nodes["east"].exec("echo", "here").stdout == b"here\n"


@pytest.mark.thorough
def test_what_cannot_be_a_node_is_refused(containers: dict[str, Any], tmp_path: Path) -> None:
    from testcontainers.core.container import DockerContainer

    leader, other = containers["leader"], containers["other"]
    name = leader.get_wrapped_container().name
    wrong: list[tuple[dict[str, Any], type[Exception], str]] = [
        ({}, BadConfig, "no containers were given"),
        ({"leader": 5}, BadConfig, "leader: 5 is not a container; pass one from testcontainers"),
        ({"leader": DockerContainer(IMAGE)}, LabError, "leader is not running: start its container"),
        ({"leader": "laila-none"}, LabError, "leader: the engine could not find the container laila-none"),
        ({"leader": leader, "again": name}, BadConfig, "leader and again are the same container"),
        ({"Leader_1": leader}, BadConfig, "Leader_1"),
    ]
    for given, error, text in wrong:
        with pytest.raises(error, match=text):
            Lab.adopt(given, out=tmp_path)
    with Lab.adopt({"leader": leader, "other": other}, out=tmp_path) as lab:
        with (
            pytest.raises(LabError, match="leader-other; put them on the same network"),
            lab.fault("partition"),
        ):
            raise AssertionError("not here")
    with DockerContainer(IMAGE).with_command(["sleep", "60"]).with_kwargs(network_mode="host") as own:
        with pytest.raises(LabError, match="other has no network of its own .it has `host`"):
            Lab.adopt({"leader": leader, "other": own}, out=tmp_path)
        own.get_wrapped_container().kill()
        with pytest.raises(LabError, match="other is exited, not running"):
            Lab.adopt({"leader": leader, "other": own.get_wrapped_container().id}, out=tmp_path)
    assert run_registry.runs() == []


def test_without_a_client_it_says_what_to_do(lab: Lab) -> None:
    with pytest.raises(
        BadConfig,
        match=r"'adopted' has no client: .*pass a client in Python: lab.run\('register', client=Client\)",
    ):
        lab.run("register")
    with pytest.raises(BadConfig, match="specify which workload"):
        lab.run(client=Client)


def test_advice_fits_containers_without_a_topology(lab: Lab) -> None:
    for fault in ("power-loss", "disk-full", "slow-fsync", "clock", "flip:files=*", "evict"):
        with pytest.raises((BadConfig, LabError)) as raised, lab.fault(fault):
            raise AssertionError("not here")
        assert not [word for word in ("topology", "[[nodes]]", "--driver") if word in str(raised.value)], (
            fault
        )


@pytest.mark.usefixtures("containers")
@pytest.mark.thorough
def test_a_container_that_would_vanish_is_not_killed_and_its_owner_may_remove_it(tmp_path: Path) -> None:
    from testcontainers.core.container import DockerContainer

    with DockerContainer(IMAGE).with_command(["sleep", "60"]).with_kwargs(auto_remove=True) as container:
        lab = Lab.adopt({"one": container}, out=tmp_path)
        with pytest.raises(LabError, match="cannot kill one: the engine removes its container"):
            lab.nodes["one"].kill()
        with lab.fault("pause@one"):
            assert lab.nodes["one"].state == "paused"
    lab.close()
    assert run_registry.runs() == []


@pytest.mark.thorough
def test_a_single_node_has_no_network_faults(pair: dict[str, Any], tmp_path: Path) -> None:
    with Lab.adopt({"leader": pair["leader"]}, out=tmp_path) as lab:
        for fault in ("partition", "isolate@leader", "one-way", "latency@*"):
            with (
                pytest.raises(BadConfig, match="between two nodes, and leader is the only one"),
                lab.fault(fault),
            ):
                raise AssertionError("not here")
        usual = fault_selection.select(lab.driver, Plan(), ["register"])
        assert [str(spec) for (spec,) in usual.turns] == ["pause", "kill"]
        assert set(usual.inapplicable) == {"isolate", "one-way", "latency", "reset"}
