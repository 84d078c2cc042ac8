"""Nodes that talk through ports of their host or through a proxy: faults cut the first path, and report the second."""

from __future__ import annotations

import json
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from laila.lab import drivers
from laila.lab.drivers.base import NodeState
from laila.lab.drivers.capabilities import Packets, Pausing
from laila.lab.faults.probes import PeerProbe
from laila.lab.report.recheck import recheck
from laila.lab.run import persistent_labs
from laila.promises.topologies import load
from laila.testing import ClientResult, Invocation, Lab, Node, ok
from tests.support.compose_projects import need_engine, new_run, project
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("paced")]
IMAGE = "laila-base:3.15"
PORT = 8000
STORE = Path(__file__).parents[2] / "support" / "redis_project" / "lossy_store.py"
COMPOSE = f"""
x-node: &node
  image: {IMAGE}
  init: true
  command: [python3, /store.py]
  volumes: ["{STORE}:/store.py:ro"]
  ports: ["{PORT}"]
  extra_hosts: ["outer:host-gateway"]
services:
  leader: *node
  follower: *node
  spare: *node
  proxy: *node
"""
NODES = ("leader", "follower", "spare")


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The topology file of a running project, in which `proxy` is not a node."""
    need_engine(IMAGE)
    folder = tmp_path_factory.mktemp("stack")
    (folder / "compose.yaml").write_text(COMPOSE)
    with project(folder / "compose.yaml") as name:
        nodes = "".join(f'[[nodes]]\nname = "{node}"\n' for node in NODES)
        (folder / "app.toml").write_text(f'attach = "{name}"\n{nodes}')
        yield folder / "app.toml"


@pytest.fixture
def lab(stack: Path, tmp_path: Path) -> Iterator[Lab]:
    with Lab.start(str(stack), seed=1, out=tmp_path) as started:
        addresses = [f"{name}:{PORT}" for name in (*NODES, "proxy")]
        wait_until(lambda: all(reaches(started, "spare", one) for one in addresses), "the services to listen")
        yield started


def request(node: Node, method: str, path: str, value: Any = None) -> Any:
    body = None if value is None else json.dumps(value).encode()
    asked = urllib.request.Request(f"http://{node.address(PORT)}/{path}", body, method=method)
    with urllib.request.urlopen(asked, timeout=30) as answer:  # noqa: S310  a container of this test
        return json.loads(answer.read())


def reaches(lab: Lab, name: str, address: str) -> bool:
    """Whether a node gets an answer from that address on a new connection."""
    try:
        request(lab.nodes[name], "GET", f"via/{address}/nothing")
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:  # it does not listen yet
        return False
    return True


def published(lab: Lab, name: str, host: str = "outer") -> str:
    """The address of a node's published port. `outer` is the host's address on Docker's default bridge."""
    args = ["docker", "port", f"{lab.topology.source.attach}-{name}-1", str(PORT)]
    mapped = subprocess.run(args, capture_output=True, text=True, check=True, timeout=60).stdout
    return f"{host}:{mapped.split()[0].rpartition(':')[2]}"


class Client:
    """Writes at the leader, and reads at the follower."""

    def __init__(self, node: Node) -> None:
        self.nodes = node.lab.nodes

    def invoke(self, op: Invocation) -> ClientResult:
        if op.op == "write":
            return ok(request(self.nodes["leader"], "PUT", op.key, op.value))
        return ok(request(self.nodes["follower"], "GET", op.key))


@pytest.mark.thorough
def test_a_partition_cuts_published_ports_at_every_address_of_the_host(lab: Lab) -> None:
    gateway = str(lab.driver.require(Packets).interfaces("leader")[0].gateway)
    to_follower = [published(lab, "follower", host) for host in ("outer", gateway)]
    cut = [("leader", address) for address in to_follower] + [("follower", published(lab, "leader"))]
    free = [("spare", to_follower[0]), ("leader", published(lab, "spare"))]
    wait_until(lambda: all(reaches(lab, *path) for path in cut), "the paths to work")
    with lab.fault("partition@leader/follower") as (proof,):
        assert [reaches(lab, *path) for path in cut] == [False] * 3
        wait_until(lambda: all(reaches(lab, *path) for path in free), "the other paths to work")
        with closing(HTTPConnection(published(lab, "follower", "127.0.0.1"), timeout=30)) as from_host:
            from_host.request("GET", "/nothing")
            assert from_host.getresponse().status == 200, "clients on the host use the same port"
    assert ", 0 of the system's own so far" in proof, "probes do not count"
    assert lab.manual.injected[0].traffic["follower", "leader"] >= len(cut)
    wait_until(lambda: all(reaches(lab, *path) for path in cut), "the paths to work again")


def test_a_broken_store_behind_published_ports_does_not_pass(lab: Lab) -> None:
    request(lab.nodes["leader"], "PUT", "follower", [published(lab, "follower"), 0.2])
    with lab.fault("partition@leader"):
        ran = lab.run("register", client=Client, clients=1)
    assert ran.verdict == "illegal"
    assert ran.result.idle_links == {"partition": [["leader", "spare"]]}


def test_a_partition_that_a_proxy_bypasses_shows_nothing(lab: Lab) -> None:
    request(lab.nodes["leader"], "PUT", "follower", [f"proxy:{PORT}/via/follower:{PORT}", 30])
    ran = lab.run("register", client=Client, faults="partition@leader/follower", duration=0.1, clients=1)
    assert ran.verdict == "unknown"
    assert "no network fault met the system's own traffic (partition on follower-leader)" in ran.error
    again = recheck(ran.folder)
    assert again.verdict.value == "unknown"
    assert "through a proxy or a load balancer, make it a node" in again.text


def test_a_project_that_runs_already_is_left_as_it_was(stack: Path, tmp_path: Path) -> None:
    """Without a list of nodes, every service is one."""
    (tmp_path / "all.toml").write_text(stack.read_text().partition("[[nodes]]")[0])
    shape, broken = load(str(tmp_path / "all.toml")), ("spare", "proxy")
    assert (list(shape.names), drivers.choose("auto", shape).name) == (sorted([*NODES, "proxy"]), "compose")
    with closing(drivers.make(new_run(shape), shape)) as driver:
        driver.prepare()
        ids = [driver.exec(node, ["cat", "/etc/hostname"]).stdout for node in broken]
        driver.require(Pausing).pause("spare")
        driver.kill("proxy")
        with persistent_labs.attached(driver.run) as another:  # as gc has it
            assert another.remove() == []
        assert {driver.state(node) for node in shape.names} == {NodeState.RUNNING}
        assert [driver.exec(node, ["cat", "/etc/hostname"]).stdout for node in broken] == ids


@pytest.mark.thorough
def test_the_probes_of_other_faults_are_not_the_systems_traffic(lab: Lab) -> None:
    """`kill` and `pause` may ask a node's own port from beside another node."""
    probe = PeerProbe(lab.driver, lab.driver.require(Packets).ips("spare")[0], PORT, "follower")
    with lab.fault("latency:ms=5@follower/spare"):
        for _ in range(2):  # the first connection keeps its port for a while
            wait_until(lambda: probe.silence() == "", "an answer")
    assert lab.manual.injected[0].traffic == {("follower", "spare"): 0}


@pytest.mark.thorough
@pytest.mark.parametrize(
    "spec", ["one-way@leader/follower", "one-way@follower/leader", "one-way:new=1@leader/follower",
             "refuse@leader/follower", "reset:again=1@leader/follower"]
)  # fmt: skip
def test_other_faults_stop_requests_to_a_published_port(lab: Lab, spec: str) -> None:
    address = published(lab, "follower")
    with lab.fault(spec):
        assert not reaches(lab, "leader", address)
    assert lab.manual.injected[0].traffic["follower", "leader"] > 0


@pytest.mark.thorough
def test_latency_delays_both_directions_through_a_published_port(lab: Lab) -> None:
    address = published(lab, "follower")
    with lab.fault("latency:ms=200@leader/follower"):
        began = time.monotonic()
        wait_until(lambda: reaches(lab, "leader", address), "an answer")
        assert time.monotonic() - began > 0.75, "two round trips"


TRANSFER = """
import json, sys, time, urllib.request as web
began = time.monotonic()
web.urlopen(web.Request(sys.argv[1], json.dumps("x" * 200_000).encode(), method="PUT"), timeout=60).read()
sent = time.monotonic()
web.urlopen(sys.argv[1], timeout=60).read()
print(sent - began, time.monotonic() - sent)
"""


@pytest.mark.thorough
def test_bandwidth_is_limited_in_both_directions_through_a_published_port(lab: Lab) -> None:
    url = f"http://{published(lab, 'follower')}/large"
    with lab.fault("bandwidth:kbit=800@leader/follower"):
        seconds = lab.nodes["leader"].exec("python3", "-c", TRANSFER, url, timeout=120).stdout.split()
    assert [float(one) > 1.5 for one in seconds] == [True, True]


KEEPS_A_CONNECTION = """
import socket, sys
with socket.create_connection(sys.argv[1].split(":"), 30) as connection:
    print("connected", flush=True)
    sys.stdin.readline()
    try:
        connection.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
        print(connection.recv(4).decode())
    except OSError as error:
        print(type(error).__name__)
"""


@pytest.mark.thorough
def test_a_connection_to_a_published_port_is_reset(lab: Lab) -> None:
    args = ["python3", "-c", KEEPS_A_CONNECTION, published(lab, "follower")]
    with closing(lab.driver.open("leader", args)) as program:
        lines = program.lines()
        assert next(lines) == b"connected"
        with lab.fault("reset@leader/follower"):
            program.send(b"go")
            assert next(lines) == b"ConnectionResetError"
    assert lab.manual.injected[0].traffic["follower", "leader"] > 0


@pytest.mark.thorough
def test_a_partition_follows_a_published_port_that_changes_at_a_restart(lab: Lab) -> None:
    with lab.fault("partition@leader/follower"):
        assert not reaches(lab, "leader", published(lab, "follower"))
        for name in ("follower", "leader"):
            lab.nodes[name].kill()
            lab.nodes[name].start()
            wait_until(lambda name=name: reaches(lab, "spare", published(lab, name)), f"{name} to listen")
            assert not reaches(lab, "leader", published(lab, "follower"))
            assert not reaches(lab, "follower", published(lab, "leader"))
    assert lab.manual.injected[0].traffic["follower", "leader"] >= 2
