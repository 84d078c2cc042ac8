"""Faults follow their nodes through restarts, and one that is gone before its end is never reported as if it held."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from laila.errors import LabError
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import Links, Mounts, Packets, Restarts
from laila.lab.drivers.docker import engine
from laila.lab.faults import fault_class
from laila.lab.faults.base import FaultHadNoEffect
from laila.lab.faults.schedule import FaultSpec
from laila.testing import Lab
from tests.support.compose_projects import need_engine, write
from tests.support.effort import amount
from tests.support.labs import lab as laila_lab
from tests.support.tiny_labs import tiny_with_clients
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

IMAGE = "laila-base:3.15"
SERVER = """
import os, signal, socket
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
server = socket.create_server(("", 8000))
while True:
    try:
        server.accept()[0].close()
    except OSError:
        signal.pause()
"""
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], 8000), 0.5)"


@pytest.fixture(scope="module", autouse=True)
def lab_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """These tests share their labs, and so a home."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(tmp_path_factory.mktemp("lab-home")))
        yield


@pytest.fixture
def lab(started: Lab) -> Iterator[Lab]:
    started.begin_test("test")
    yield started
    started.begin_test()


def restart(lab: Lab, *names: str) -> None:
    for name in names:
        lab.nodes[name].kill()
    for name in names:
        lab.nodes[name].start()


def last_proof(lab: Lab) -> str:
    """What the report says about the first fault of the test."""
    return str(lab.manual.injected[0].to_dict(0.0)["proof"])


def follows_a_restart(lab: Lab, text: str, node: str) -> None:
    """The fault is proven again after its node was killed and started; the block raises if it is gone."""
    spec = FaultSpec.parse(text)
    if why := fault_class(spec).unsupported_reason(lab.driver, spec):
        pytest.skip(why)
    with lab.fault(text):
        restart(lab, node)
    assert "at its end: " in last_proof(lab)
    assert lab.nodes[node].state == "running"


@pytest.mark.container
class TestContainers:
    @pytest.fixture(scope="class")
    @classmethod
    def started(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
        need_engine(IMAGE)
        folder = tmp_path_factory.mktemp("restarts")
        node = {"image": IMAGE, "init": True, "restart": "always", "command": ["python3", "-c", SERVER]}
        services = {name: {**node, "volumes": [f"data-{name}:/data"]} for name in amount("ab", "abc")}
        file = write(
            folder, json.dumps({"services": services, "volumes": {f"data-{name}": {} for name in services}})
        )
        with Lab.start(str(file), out=folder / "out", faults=amount("partition", "slow-fsync,clock")) as lab:
            yield lab

    def reaches(self, lab: Lab, source: str, target: str) -> bool:
        host = lab.driver.require(Packets).ips(target)[0]
        return lab.nodes[source].exec("python3", "-c", CONNECT, host).code == 0

    @pytest.mark.thorough
    def test_a_partition_holds_when_all_nodes_restart_with_other_addresses(self, lab: Lab) -> None:
        with lab.fault("partition@a/b"):
            before = {name: lab.driver.require(Packets).ips(name) for name in "abc"}
            restart(lab, *sorted("abc", key=before.__getitem__, reverse=True))
            assert before != {name: lab.driver.require(Packets).ips(name) for name in "abc"}
            assert not self.reaches(lab, "a", "b")
            wait_until(lambda: self.reaches(lab, "a", "c") and self.reaches(lab, "b", "c"), "the other links")
        assert "of each of 2 restarts of a, b; at its end: a-b cut: 2 timed out" in last_proof(lab)

    def test_a_restart_that_the_lab_did_not_make_is_followed(self, lab: Lab) -> None:
        if why := unsupported_reason(lab.driver, Mounts):
            pytest.skip(why)
        with lab.fault("read-only@a"):
            container = f"laila-{lab.driver.run.run_id}-a-1"
            subprocess.run(["docker", "restart", container], check=True, capture_output=True, timeout=60)
            wait_until(lambda: lab.nodes["a"].exec("touch", "/data/new").code, "the mount to be there again")
        assert "of a restart of a; at its end: on a, writing 64 KiB to /data fails with EROFS" in last_proof(
            lab
        )

    @pytest.mark.thorough
    def test_a_fault_whose_rules_are_gone_is_an_error(self, lab: Lab) -> None:
        """As when an agent dies or its lease expires. A later restart of the other end must not hide it."""
        error = "could not be proven again at its end: .*its rules are gone from the network of a"
        with pytest.raises(FaultHadNoEffect, match=error), lab.fault("partition@a/b"):
            lab.manual.context.agent("a").close()
            restart(lab, "b")
        assert "NOT PROVEN at its end" in last_proof(lab)

    @pytest.mark.thorough
    def test_the_commands_of_a_lab_that_stays_apply_earlier_faults_again(self, lab: Lab) -> None:
        def command(*args: str) -> str:
            done = laila_lab("fault", *args, "--run", lab.driver.run.run_id)
            assert done.returncode == 0, done.stderr
            return done.stdout

        for fault in ("partition@a/b", "latency:ms=600@a/c", "restart@a.b"):
            command("inject", fault)
        assert not self.reaches(lab, "a", "b")
        assert not self.reaches(lab, "a", "c")
        assert "may no longer apply" not in command("list")
        lab.driver.kill("a")
        lab.driver.start("a")
        assert "may no longer apply, because a restarted" in command("list")
        command("heal")
        wait_until(
            lambda: self.reaches(lab, "a", "b") and self.reaches(lab, "a", "c"), "the links to be healed"
        )

    @pytest.mark.thorough
    def test_a_restart_by_a_policy_is_followed(self, lab: Lab) -> None:
        with lab.fault("latency:ms=50@a/b"):
            lab.nodes["a"].exec("sh", "-c", "kill 1")
            wait_until(lambda: lab.nodes["a"].state == "exited", "a to exit")
            assert lab.driver.require(Restarts).restart_by_policy("a")
        assert "of a restart of a; at its end: round trips" in last_proof(lab)

    @pytest.mark.thorough
    def test_a_node_that_was_down_at_the_injection_is_cut_off_too(self, lab: Lab) -> None:
        lab.nodes["c"].kill()
        with lab.fault("isolate@a"):
            lab.nodes["c"].start()
            assert not self.reaches(lab, "c", "a")

    @pytest.mark.thorough
    @pytest.mark.parametrize(
        "text",
        [
            "one-way", "one-way:new=1", "latency", "loss", "bandwidth", "refuse", "reset:again=1", "pause",
            "clock", "pids", "nofile", "disk-full", "read-only", "volume-gone", "slow-fsync",
        ],
    )  # fmt: skip
    def test_every_kind_follows(self, lab: Lab, text: str) -> None:
        follows_a_restart(lab, f"{text}@a", "a")

    @pytest.mark.thorough
    def test_a_node_without_memory_is_killed_again(self, lab: Lab) -> None:
        with lab.fault("oom@a"):
            lab.nodes["a"].start()
            wait_until(lambda: lab.nodes["a"].state == "exited", "a to be killed again")
        assert "of a restart of a; at its end: a was killed by the kernel" in last_proof(lab)

    @pytest.mark.thorough
    @pytest.mark.parametrize(
        "text",
        [
            "latency@a/b+partition@a/b",
            "slow-fsync@a+read-only@a",
            "clock@a+pids@a",
            "read-only@a+pause@a",
            "partition@a+kill@a.b.c",
        ],
    )
    def test_a_later_fault_does_not_spoil_the_last_proof(self, lab: Lab, text: str) -> None:
        first, _, second = text.partition("+")
        with lab.fault(first), lab.fault(second):
            lab.manual.injected[0].prove_again()


@pytest.mark.container
@pytest.mark.thorough
def test_a_container_that_its_engine_restarts_runs_out_of_memory_again(tmp_path: Path) -> None:
    need_engine(IMAGE)
    with closing(engine.connect()) as client:
        container = client.containers.run(
            IMAGE, ["python3", "-c", SERVER], detach=True, init=True, restart_policy={"Name": "always"}
        )
        try:
            with Lab.adopt({"db": container}, out=tmp_path) as lab:
                with lab.fault("oom@db"):
                    wait_until(lambda: lab.manual.injected[0].follower.gaps, "the fault to be applied again")
                assert "of db; at its end: db was killed by the kernel" in last_proof(lab)
        finally:
            container.remove(force=True)


class TestProcesses:
    @pytest.fixture(scope="class")
    @classmethod
    def started(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
        shape, out = tiny_with_clients(2), tmp_path_factory.mktemp("out")
        with Lab.start(shape, driver="process", out=out, faults="slow-fsync,clock") as lab:
            yield lab

    def test_a_paused_node_is_paused_again(self, lab: Lab) -> None:
        with lab.fault("pause@node1"):
            restart(lab, "node1")
            assert lab.nodes["node1"].state == "paused"
        assert last_proof(lab).endswith("of a restart of node1; at its end: node1 is paused")

    @pytest.mark.parametrize("proof", ["prove", "prove_healed"])
    def test_a_proof_is_repeated_if_a_node_restarts_during_it(
        self, lab: Lab, monkeypatch: pytest.MonkeyPatch, proof: str
    ) -> None:
        kind = fault_class(FaultSpec("latency"))
        original, victims = getattr(kind, proof), ["node2"]

        def interrupted(fault: object) -> str:
            if not victims:
                return original(fault)
            restart(lab, victims.pop())
            raise LabError("node2 has exited")

        monkeypatch.setattr(kind, proof, interrupted)
        with lab.fault("latency:ms=20@node1"):
            pass
        assert not victims

    def test_a_killed_node_that_the_test_starts_is_an_error(self, lab: Lab) -> None:
        error = "something started node1 before the fault was over"
        with pytest.raises(FaultHadNoEffect, match=error), lab.fault("kill@node1"):
            lab.nodes["node1"].start()

    @pytest.mark.thorough
    def test_the_end_of_a_pause_does_not_start_a_node_that_a_kill_keeps_down(self, lab: Lab) -> None:
        ran = lab.run("register", faults="pause@node1:for=0.3+kill@node1:delay=0.1:for=2").check()
        assert ran.faults[1]["proof"].endswith("at its end: node1 still down")

    def test_a_run_inside_a_fault_that_is_gone_has_no_verdict(self, lab: Lab) -> None:
        with pytest.raises(FaultHadNoEffect), lab.fault("latency:ms=20@node1"):
            lab.driver.require(Links).clear(lab.manual.injected[0].fault.id)
            lab.run("register")
        assert lab.runs[0].verdict == "unknown"
        assert "there is no rule" in lab.runs[0].error
        assert "NOT PROVEN at its end: there is no rule" in lab.runs[0].faults[0]["proof"]

    @pytest.mark.thorough
    @pytest.mark.parametrize("text", ["partition", "clock", "pids", "nofile", "slow-fsync"])
    def test_every_kind_follows(self, lab: Lab, text: str) -> None:
        follows_a_restart(lab, f"{text}@node1", "node1")

    @pytest.mark.thorough
    def test_a_pause_follows_the_restarts_of_a_schedule(self, lab: Lab) -> None:
        ran = lab.run("register", faults="pause@node1+kill@node1:delay=0.1:for=0.1:repeat=2").check()
        assert "each of 2 restarts of node1; at its end: node1 is paused" in ran.faults[0]["proof"]
