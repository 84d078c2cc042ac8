"""Network faults between the test's own process and containers, observed on the test's own sockets."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig, LabError
from laila.lab.drivers.capabilities import Packets
from laila.lab.drivers.docker import engine, fault_agents
from laila.lab.drivers.docker.endpoint import EngineEndpoint
from laila.lab.faults.base import FaultHadNoEffect
from laila.lab.faults.probes import PeerProbe
from laila.lab.topology.image_recipe import TAG
from laila.system.host_port import split_address
from laila.testing import ClientResult, Invocation, Lab, Node, ok
from tests.support.compose_projects import ROOT, need_testcontainers
from tests.support.tiny_labs import tiny
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("paced")]
IMAGE = "laila-base:3.15"
PORT = 8000
SERVER = f"""
import socketserver
values = {{}}
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            verb, _, rest = line.decode().strip().partition(" ")
            if verb == "write":
                values.update([rest.split(" ", 1)])
            answer = {{"source": self.client_address[0], "read": values.get(rest, "null")}}.get(verb, rest)
            self.wfile.write(answer.encode() + b"\\n")
socketserver.ThreadingTCPServer.request_queue_size = 128
socketserver.ThreadingTCPServer(("", {PORT}), Handler).serve_forever()
"""
Address = tuple[str, int]


@pytest.fixture(scope="module")
def containers() -> Iterator[dict[str, Any]]:
    need_testcontainers(IMAGE)
    from testcontainers.core.container import DockerContainer
    from testcontainers.core.network import Network

    with Network() as network:
        settings = {"command": ["python3", "-c", SERVER], "ports": [PORT], "network": network}
        with DockerContainer(IMAGE, **settings) as db, DockerContainer(IMAGE, **settings) as api:
            yield {"db": db, "api": api}


@pytest.fixture
def lab(containers: dict[str, Any], tmp_path: Path) -> Iterator[Lab]:
    with Lab.adopt(containers, seed=1, out=tmp_path) as adopted:
        wait_until(lambda: all(answers(direct(node)) for node in adopted.nodes.values()), "the servers")
        yield adopted


@pytest.fixture
def paths(lab: Lab, containers: dict[str, Any]) -> dict[str, Address]:
    """The addresses at which the test reaches db."""
    port = containers["db"].get_exposed_port(PORT)
    own = subprocess.run(["hostname", "-I"], capture_output=True, text=True, check=True).stdout.split()[0]
    return {"direct": direct(lab.nodes["db"]), "docker-proxy": ("127.0.0.1", port), "DNAT": (own, port)}


def direct(node: Node) -> Address:
    return split_address(node.address(PORT))


def ask(connection: socket.socket, line: str = "source", timeout: float = 30) -> str:
    connection.settimeout(timeout)
    connection.sendall(f"{line}\n".encode())
    with connection.makefile() as reader:
        return reader.readline().strip()


def answers(address: Address, timeout: float = 30) -> str:
    """The test's address as the server sees it on a new connection; empty if there is no answer."""
    try:
        with socket.create_connection(address, timeout) as connection:
            return ask(connection, timeout=timeout)
    except OSError:
        return ""


def connects(node: Node, address: Address, timeout: float = 20) -> bool:
    return (
        node.exec("python3", "-c", f"import socket; socket.create_connection({address}, {timeout})").code == 0
    )


def test_a_partition_cuts_every_path_of_the_test_and_nothing_else(
    lab: Lab, paths: dict[str, Address], containers: dict[str, Any]
) -> None:
    db, api = lab.nodes["db"], lab.nodes["api"]
    assert {answers(path) for path in paths.values()} <= set(lab.driver.require(Packets).test_ips("db"))
    gateway = answers(paths["direct"])
    with (
        socket.create_connection(paths["docker-proxy"]) as kept,
        socket.create_server((gateway, 0)) as callback,
    ):
        assert ask(kept)
        with lab.fault("partition@test/db") as (proof,):
            with pytest.raises(TimeoutError):
                ask(kept, "echo late", timeout=0.3)
            assert [name for name, path in paths.items() if answers(path, 0.3)] == []
            assert not connects(db, callback.getsockname(), 0.3)
            assert answers(direct(api))
            assert connects(api, paths["direct"])
            assert connects(db, (gateway, containers["api"].get_exposed_port(PORT)))
        kept.settimeout(60)
        assert kept.recv(100) == b"late\n"
    assert proof.startswith("db-test cut: 2 timed out")
    assert "api-test: new connections answer" in proof
    assert lab.manual.injected[0].nodes == ("db",)
    assert lab.manual.injected[0].traffic["db", "test"] >= 5


def test_latency_delays_both_directions(lab: Lab, paths: dict[str, Address]) -> None:
    with socket.create_connection(paths["docker-proxy"]) as kept, lab.fault("latency:ms=40@test/db"):
        for _ in range(3):
            began = time.monotonic()
            assert ask(kept)
            assert time.monotonic() - began >= 0.08


def test_the_labs_own_connections_pass_and_do_not_count(lab: Lab) -> None:
    with lab.fault("refuse@test/api"):
        probe = PeerProbe.of(lab.driver, "api", timeout=30)
        assert probe is not None
        assert not probe.source, "it was probed from this machine"
    assert lab.manual.injected[0].traffic == {("api", "test"): 0}


def test_the_agent_of_the_test_cannot_change_its_network(lab: Lab) -> None:
    with pytest.raises(LabError, match="cannot change the network"):
        lab.manual.context.agent("test").must("filter", fault="x", rules=["-s 192.0.2.1 -j DROP"])


def test_only_network_faults_take_the_test(lab: Lab) -> None:
    with pytest.raises(BadConfig, match="no node test; .* in network faults"), lab.fault("kill@test"):
        raise AssertionError("not here")


def test_a_remote_engine_is_refused(
    containers: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "remote_reason", lambda client: "the engine is elsewhere")
    with Lab.adopt(containers, out=tmp_path) as lab:
        with (
            pytest.raises(LabError, match="is elsewhere; run the tests in a container"),
            lab.fault("loss@test"),
        ):
            raise AssertionError("not here")


def test_processes_are_refused(tmp_path: Path) -> None:
    with Lab.start(tiny(2), driver="process", out=tmp_path) as lab:
        with (
            pytest.raises(LabError, match="only to containers; use --driver docker"),
            lab.fault("reset@test"),
        ):
            raise AssertionError("not here")


@pytest.mark.parametrize("path", ["direct", "docker-proxy", "DNAT"])
@pytest.mark.thorough(but=["DNAT"])
def test_an_open_connection_is_reset(lab: Lab, paths: dict[str, Address], path: str) -> None:
    with socket.create_connection(paths[path]) as kept:
        assert ask(kept)
        with lab.fault("reset@test/db"):
            if path == "docker-proxy":  # it may turn the reset into an orderly close
                with suppress(ConnectionResetError):
                    assert ask(kept) == ""
            else:
                with pytest.raises(ConnectionResetError):
                    ask(kept)
            assert answers(paths[path])
    assert lab.manual.injected[0].traffic["db", "test"] > 0


@pytest.mark.thorough
@pytest.mark.parametrize("spec", ["partition@*", "isolate@db"])
def test_the_test_is_spared_unless_it_is_named(lab: Lab, paths: dict[str, Address], spec: str) -> None:
    with lab.fault(spec) as (proof,):
        assert all(map(answers, paths.values()))
    assert "test" not in proof


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("spec", "open_ones_work"),
    [
        ("isolate@test", False),
        ("partition@db/test.api", False),
        ("one-way@test/db", False),
        ("one-way@db/test", False),
        ("loss:percent=100@test/db", False),
        ("one-way:new=1@test/db", True),
        ("refuse@test/db", True),
    ],
)
def test_new_connections_fail(lab: Lab, paths: dict[str, Address], spec: str, open_ones_work: bool) -> None:
    with socket.create_connection(paths["docker-proxy"]) as kept:
        assert ask(kept)
        with lab.fault(spec):
            assert [name for name, path in paths.items() if answers(path, 0.2)] == []
            if open_ones_work:
                assert ask(kept)
            else:
                with pytest.raises(TimeoutError):
                    ask(kept, timeout=0.2)


@pytest.mark.thorough
def test_bandwidth_is_limited_in_both_directions(lab: Lab, paths: dict[str, Address]) -> None:
    with socket.create_connection(paths["docker-proxy"]) as kept, lab.fault("bandwidth:kbit=800@test/db"):
        began = time.monotonic()
        assert len(ask(kept, "echo " + "x" * 100_000)) == 100_000
        assert time.monotonic() - began > 2


@pytest.mark.thorough
def test_a_partition_follows_a_restart(lab: Lab) -> None:
    db = lab.nodes["db"]
    with lab.fault("partition@test/db"):
        db.kill()
        db.start()
        wait_until(lambda: connects(lab.nodes["api"], direct(db)), "db to listen")
        assert not answers(direct(db), 0.5)
    assert answers(direct(db))


@pytest.mark.thorough
def test_a_node_that_is_killed_at_once_leaves_nothing_to_prove(lab: Lab) -> None:
    with pytest.raises(FaultHadNoEffect, match="kill@db:delay=1"), lab.fault("partition@test/db+kill@db"):
        raise AssertionError("not here")


class Client:
    """Works at db, whichever node it is given."""

    def __init__(self, node: Node) -> None:
        self.db = node.lab.nodes["db"]

    def invoke(self, op: Invocation) -> ClientResult:
        with socket.create_connection(direct(self.db), 2) as connection:
            if op.op == "read":
                return ok(json.loads(ask(connection, f"read {op.key}", 2)))
            assert ask(connection, f"write {op.key} {json.dumps(op.value)}", 2)
            return ok()


@pytest.mark.thorough
def test_a_trial_passes_only_if_the_fault_hit_its_clients(lab: Lab) -> None:
    hit = lab.run("register", client=Client, faults="partition@test/db+kill@api:delay=1", duration=1).check()
    assert hit.faults[0]["traffic"][0]["link"] == ["db", "test"]
    missed = lab.run("register", client=Client, faults="partition@test/api+kill@api:delay=1", duration=1)
    assert missed.verdict == "unknown"
    assert "no network fault met the system's own traffic (partition on api-test)" in missed.error


WITHOUT_ROOT = """
import socket, sys, time
from laila.testing import Lab
with Lab.adopt({"db": sys.argv[1]}) as lab, socket.create_connection(("127.0.0.1", sys.argv[2]), 30) as kept:
    with lab.fault("latency:ms=100@test/db"):
        began = time.monotonic()
        kept.sendall(b"source\\n")
        assert kept.recv(100)
        print(time.monotonic() - began)
"""


@pytest.mark.thorough
@pytest.mark.skipif(os.geteuid() != 0, reason="without root, all other tests show this")
def test_a_user_in_the_docker_group_needs_no_root(
    containers: dict[str, Any], paths: dict[str, Address]
) -> None:
    need_testcontainers(fault_agents.IMAGE)
    nobody, docker_group = 65534, Path(EngineEndpoint.current().socket).stat().st_gid
    args = [containers["db"].get_container_id(), str(paths["docker-proxy"][1])]
    with tempfile.TemporaryDirectory() as home:  # only root can enter pytest's directories
        for name in ("laila", "images"):
            shutil.copytree(ROOT / name, Path(home, name))
        os.chown(home, nobody, nobody)
        done = subprocess.run(
            [sys.executable, "-c", WITHOUT_ROOT, *args],
            user=nobody,
            group=nobody,
            extra_groups=[docker_group],
            cwd=home,
            env={"HOME": home, "PATH": os.defpath, "LAILA_IMAGE_TAG": TAG},
            capture_output=True,
            text=True,
            timeout=240,
        )
    assert done.returncode == 0, done.stderr
    assert float(done.stdout) >= 0.2
