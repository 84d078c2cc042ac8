"""A Redis server in a container and a client of 31 lines: the lab works on them, and knows nothing of laila there."""

from __future__ import annotations

import json
import os
import random
import re
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import drivers, faults, workloads
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Clients, Pausing
from laila.lab.drivers.client_connection import OperationResult, RemoteClient
from laila.lab.drivers.clients import read_files
from laila.lab.drivers.compose.driver import ComposeDriver
from laila.lab.drivers.docker.clients import CLIENT_DIR, ContainerClients
from laila.lab.faults import fault_journal
from laila.lab.faults.base import FaultContext
from laila.lab.faults.schedule import FaultSpec
from laila.lab.run.client import answer
from laila.lab.topology import BESIDE, HERE, ClientSpec
from laila.lab.workloads import protocol
from laila.lab.workloads.base import Invocation
from laila.promises.builtin_topologies import replicated
from laila.promises.topologies import load
from tests.support.compose_projects import FOREIGN, ROOT, need_engine, new_run, redis_image
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("lab")]
REDIS = "redis"


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where the run of this module is registered."""
    return tmp_path_factory.mktemp("module-home")


@pytest.fixture(scope="module")
def lab(home: Path) -> Iterator[Driver]:
    """A Redis server that runs."""
    need_engine()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("REDIS_IMAGE", redis_image())
        patch.setenv("LAILA_LAB_HOME", str(home))
        shape = replace(load(str(FOREIGN / "redis.toml")), state_mib=32, clocks=True)
        assert drivers.choose("auto", shape).name == "compose"
        driver = drivers.make(new_run(shape), shape)
        try:
            driver.prepare()
            driver.start(REDIS)
            yield driver
        finally:
            patch.setenv("LAILA_LAB_HOME", str(home))
            left = driver.remove()
            driver.close()
    assert left == []


@pytest.fixture
def driver(lab: Driver, home: Path, lab_home: Path, monkeypatch: pytest.MonkeyPatch) -> Driver:
    """The same, and it works."""
    monkeypatch.setenv("LAILA_LAB_HOME", str(home))
    if lab.state(REDIS) is NodeState.PAUSED:
        lab.require(Pausing).resume(REDIS)
    if lab.state(REDIS) is not NodeState.RUNNING:
        lab.start(REDIS)
    lab.wait_ready(REDIS)
    return lab


def elsewhere(driver: Driver, **changes: object) -> Driver:
    """The same nodes with another client."""
    client = driver.topology.client
    assert client is not None
    return drivers.make(driver.run, replace(driver.topology, client=replace(client, **changes)))  # type: ignore[arg-type]  # fields of ClientSpec


@pytest.fixture(params=[HERE, BESIDE])
def client(request: pytest.FixtureRequest, driver: Driver) -> Iterator[RemoteClient]:
    """The client on this machine, and in the server's container, into which it is copied."""
    if request.param == HERE:
        opened = RemoteClient(driver.require(Clients).open(REDIS), REDIS)
        yield opened
        opened.close()
        return
    beside = elsewhere(
        driver, where=BESIDE, argv=("python3", "{files}/client.py", "{address}"), files=("client.py",)
    )
    opened = RemoteClient(beside.require(Clients).open(REDIS), REDIS)
    yield opened
    opened.close()
    beside.close()


def ask(
    client: RemoteClient, op: str, key: str, value: object = None, timeout: float = 60.0
) -> OperationResult:
    """As a trial asks."""
    return client.call(op, timeout=timeout, **protocol.request(Invocation(op, key, value)))


def told(op: str, outcome: OperationResult) -> tuple[str, object]:
    """As a trial understands it."""
    found = answer(Invocation(op, ""), outcome)
    return found.outcome, found.value


def test_operations_go_through(client: RemoteClient, request: pytest.FixtureRequest) -> None:
    key = request.node.name
    output = [
        told(op, ask(client, op, key, value))
        for op, value in [
            ("read", None),
            ("cas", (None, {"n": 1})),
            ("cas", (None, 2)),
            ("write", 'Ü "\\'),
            ("read", None),
            ("cas", ('Ü "\\', [1, None])),
            ("read", None),
        ]
    ]
    assert output == [
        ("ok", None),
        ("ok", True),
        ("ok", False),
        ("ok", None),
        ("ok", 'Ü "\\'),
        ("ok", True),
        ("ok", [1, None]),
    ]
    assert told("acquire", ask(client, "acquire", "x")) == ("fail", None), "it has no such operation"


@pytest.mark.thorough
def test_what_was_acknowledged_outlives_a_kill(driver: Driver, client: RemoteClient) -> None:
    """The client dies with its node, wherever it runs; another one finds what was written."""
    assert told("write", ask(client, "write", "kept", 7)) == ("ok", None)
    driver.kill(REDIS)
    wait_until(lambda: client.gone, "the client to end")
    outcome = ask(client, "read", "kept")
    assert (outcome.error, told("read", outcome)[0]) == ("ClientGone", "unknown")
    with pytest.raises(LabError, match="cannot start a client of redis: it is exited, not running"):
        driver.require(Clients).open(REDIS)
    driver.start(REDIS)
    driver.wait_ready(REDIS)
    again = RemoteClient(driver.require(Clients).open(REDIS), REDIS)
    assert told("read", ask(again, "read", "kept")) == ("ok", 7)
    again.close()


@pytest.mark.thorough
def test_a_restart_keeps_it_too(driver: Driver) -> None:
    client = RemoteClient(driver.require(Clients).open(REDIS), REDIS)
    assert ask(client, "write", "again", 8).ok
    driver.stop(REDIS)
    driver.start(REDIS)
    driver.wait_ready(REDIS)
    client.close()
    client = RemoteClient(driver.require(Clients).open(REDIS), REDIS)
    assert told("read", ask(client, "read", "again")) == ("ok", 8)
    client.close()


def test_of_what_a_paused_server_was_asked_nobody_knows(driver: Driver) -> None:
    client = RemoteClient(driver.require(Clients).open(REDIS), REDIS)
    assert ask(client, "write", "paused", 1).ok
    driver.require(Pausing).pause(REDIS)
    outcome = ask(client, "write", "paused", 2, timeout=0.5)
    assert (outcome.executed, told("write", outcome)) == ("maybe", ("unknown", None))
    driver.require(Pausing).resume(REDIS)
    value = told("read", ask(client, "read", "paused"))
    assert value in (("ok", 1), ("ok", 2))
    client.close()


@pytest.mark.parametrize("spec", ["pause", "power-loss", "disk-full", "clock"])
@pytest.mark.thorough
def test_faults_take_effect_and_heal_and_lose_nothing(driver: Driver, spec: str) -> None:
    """Its state lies on a disk that can lose power, its programs are started with clocks that can be bent."""
    client = RemoteClient(driver.require(Clients).open(REDIS), REDIS)
    assert ask(client, "write", spec, "acknowledged").ok
    rng = random.Random(7)  # noqa: S311  repeatable on purpose
    context = FaultContext(driver, (REDIS,), rng, wait_ready=driver.wait_ready)
    fault = faults.make(context, FaultSpec.parse(spec))
    if why := type(fault).unsupported_reason(driver):
        if os.environ.get("CI"):
            pytest.fail(why)
        pytest.skip(why)
    entry = fault_journal.inject(fault)
    try:
        fault.prove()
    finally:
        fault_journal.heal(fault, entry)
    fault.prove_healed()
    driver.wait_ready(REDIS)
    again = RemoteClient(driver.require(Clients).open(REDIS), REDIS)
    assert told("read", ask(again, "read", spec)) == ("ok", "acknowledged")
    for one in (client, again, *context.agents.values()):
        one.close()


# -- the program


def test_a_client_is_told_where_its_node_is(driver: Driver, tmp_path: Path) -> None:
    """In its arguments and in its environment; other braces are its own business."""
    told = "[sys.argv[1:], os.environ['LAB_NODE'], os.environ['LAB_ADDRESS']]"
    program = f"import json, os, sys; print(json.dumps({told}))"
    argv = ("python3", "-c", program, "{node}", "{number}", "{address}", "{files}", "{x} {}")
    for where, address, files in [
        (HERE, str(driver.address(REDIS)), str(tmp_path)),
        (BESIDE, "127.0.0.1:6379", CLIENT_DIR),
    ]:
        other = elsewhere(driver, where=where, argv=argv, directory=str(tmp_path))
        channel = other.require(Clients).open(REDIS, 3)
        assert json.loads(next(iter(channel.lines()))) == [
            ["redis", "3", address, files, "{x} {}"],
            "redis",
            address,
        ]
        channel.close()
        other.close()


def test_a_client_on_this_machine_runs_beside_the_topology_file(driver: Driver, tmp_path: Path) -> None:
    other = elsewhere(driver, argv=("pwd",), directory=str(tmp_path))
    channel = other.require(Clients).open(REDIS)
    assert list(channel.lines()) == [str(tmp_path).encode()]
    channel.close()
    other.close()


def test_clients_end_with_the_run(driver: Driver) -> None:
    other = elsewhere(driver, argv=("sleep", "100"))
    assert isinstance(other, ComposeDriver)
    channel = other.require(Clients).open(REDIS)
    ended = threading.Thread(target=lambda: list(channel.lines()))
    ended.start()
    other._local_clients.kill_all()
    ended.join(60)
    assert not ended.is_alive()
    channel.close()
    other.close()


def test_a_program_that_is_not_there(driver: Driver) -> None:
    for where, words in ((HERE, "cannot run 'no-such' on this machine"), (BESIDE, "no-such")):
        other = elsewhere(driver, where=where, argv=("no-such",))
        if where == HERE:
            with pytest.raises(LabError, match=words):
                other.require(Clients).open(REDIS)
        else:
            channel = other.require(Clients).open(REDIS)
            output = b"".join(channel.lines()) + channel.stderr().encode()
            assert b"no-such" in output
            channel.close()
        other.close()


def test_a_file_that_is_not_there(driver: Driver) -> None:
    other = elsewhere(driver, where=BESIDE, files=("no-such.py",))
    with pytest.raises(
        BadConfig, match=f"the client's file {FOREIGN}/no-such.py cannot be read: No such file"
    ):
        other.require(Clients).open(REDIS)
    other.close()


def test_laila_is_not_looked_for(driver: Driver) -> None:
    """No stranger, no secret, no environment of laila's."""
    assert driver.topology.all_names == (REDIS,)
    assert b"LAILA_NAME" not in driver.exec(REDIS, ["env"]).stdout
    assert driver.peer_address(REDIS) == "redis:6379"
    assert driver.describe()["image"] == "laila-lab-redis:dev"


def test_files_of_its_state_keep_their_owner(driver: Driver) -> None:
    """They are read and written below the only volume that it mounts."""
    assert driver.files.state_path(REDIS) == "/data"
    owner = ["sh", "-c", "echo old > /data/x; chown 42:43 /data/x; chmod 640 /data/x"]
    assert driver.exec(REDIS, owner).code == 0
    driver.files.write(REDIS, "x", b"new")
    driver.files.write(REDIS, "y", b"other")
    shown = driver.exec(REDIS, ["stat", "-c", "%n %u %g %a", "/data/x", "/data/y"]).stdout.decode()
    assert shown == "/data/x 42 43 640\n/data/y 0 0 644\n"
    assert (driver.files.read(REDIS, "x"), driver.files.read(REDIS, "y")) == (b"new", b"other")


# -- what others read


def test_the_pages_name_every_operation_and_workload() -> None:
    page = (ROOT / "docs/test/clients.md").read_text()
    named = set(re.findall(r"^\| `(\w+)`", page, re.MULTILINE))
    assert set(protocol.OPS) <= named
    page = (ROOT / "docs/reference/workloads.md").read_text()
    assert {name for name in workloads.WORKLOADS if f"`{name}`" not in page} == set()


# -- without an engine


def test_only_a_topology_with_a_client_has_one() -> None:
    with pytest.raises(BadConfig, match=r"the topology 'replicated' has no \[client\]"):
        ContainerClients(SimpleNamespace(topology=replicated()), None).open("node1")


def test_two_files_of_one_name(tmp_path: Path) -> None:
    for folder in ("a", "b"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "x").write_text("")
    spec = ClientSpec(("x",), files=("a/x", "b/x"), directory=str(tmp_path))
    with pytest.raises(BadConfig, match="two of the client's files are named x"):
        read_files(spec)
