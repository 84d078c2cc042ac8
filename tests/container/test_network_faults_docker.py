"""Faults of the network between containers: by agents of this host, and by side containers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, unsupported_reason
from laila.lab.drivers.capabilities import Agents, Mounts, Packets
from laila.lab.drivers.client_connection import AgentClient
from laila.lab.drivers.docker.engine import RUN_LABEL
from laila.lab.drivers.docker.fault_agents import AGENT_LABEL, MODE_VARIABLE
from laila.lab.faults import fault_journal, healing
from laila.lab.run import persistent_labs
from laila.lab.topology import Topology
from tests.support import fault_holder
from tests.support.effort import amount, left_out
from tests.support.fault_conformance import FaultConformance, made
from tests.support.tiny_labs import tiny
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]


@pytest.mark.thorough(but=["seen_while_it_lasts", "its_agents_are_killed"])
class TestNetworkFaultsOfContainers(FaultConformance):
    """Partitions are among the turns, latency is in TestBySideContainers, and the main job has a plain `one-way`."""

    test_it_can_be_done_here = left_out("each fault is injected below")
    driver_name = "docker"
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "as with processes: it undoes its faults itself"
    )
    heals_alone = True
    specs: ClassVar[tuple[str, ...]] = (
        *amount((), ("isolate@node2",)),  # the main job in containers has it
        "one-way:new=1@node3",
        "loss:percent=25@node1",
        "bandwidth:kbit=800@node1/node3",
        "reset:again=1@node1/node2",
        "refuse@node3",
    )
    turns: ClassVar[tuple[str, ...]] = (
        "partition@node1/node2+loss:percent=25@node1/node3" + amount("", "+bandwidth:kbit=800@node2/node3"),
    )

    @pytest.mark.thorough
    def test_a_node_that_starts_anew_is_still_parted(self, driver: Driver) -> None:
        """Its network is a new one, without a rule; those of the others hold."""
        with made(driver, "partition@node1") as (fault,):
            entry = fault_journal.inject(fault)
            fault.prove()
            before = fault.context.agent("node1")
            driver.kill("node1")
            driver.start("node1")
            assert before.stale
            assert fault.context.agent("node1") is not before
            assert "timed out" in fault.prove()
            fault_journal.heal(fault, entry)
            fault.prove_healed()

    @pytest.mark.thorough
    def test_a_node_that_is_killed_while_it_is_parted_spoils_no_proof(self, driver: Driver) -> None:
        with made(driver, "partition@node2+latency:ms=50@node1/node3") as several:
            done = [(fault, fault_journal.inject(fault)) for fault in several]
            driver.kill("node2")
            proofs = [fault.prove() for fault in several]
            assert "node1-node2, node2-node3 cut: its nodes are not running" in proofs[0]
            assert proofs[1].endswith("others: none")
            driver.start("node2")
            for fault, entry in done:
                fault_journal.heal(fault, entry)
                fault.prove_healed()

    def test_what_does_not_run_cannot_be_parted(self, driver: Driver) -> None:
        driver.kill("node2")
        with made(driver, "partition@node2") as (fault,):
            with pytest.raises(LabError, match="no node runs at one end of node1-node2, node2-node3"):
                fault_journal.inject(fault)

    def test_a_detached_fault_outlives_its_controller_until_it_is_healed(self, driver: Driver) -> None:
        with made(driver, "partition@node3") as (fault,):
            fault_journal.inject(fault)
            for agent in fault.context.agents.values():
                agent.must("detach", seconds=120)
        assert len(self.agents(driver)) >= 1
        with made(driver, "partition@node3") as (again,):
            assert "timed out" in str(again.control.dial(("node1", "node3"), 0.8))
            assert healing.heal_all(driver) == []
            again.prove_healed()
        wait_until(lambda: self.agents(driver) == [], "the agents to see that nothing is left")

    def test_removal_ends_agents_that_were_detached(self) -> None:
        with self.make() as second:
            second.prepare()
            second.start("node1")
            agent = AgentClient(second.require(Agents).open("node1"), "node1")
            agent.must("filter", fault="stays", rules=["-s 192.0.2.1 -j DROP"])
            agent.must("detach", seconds=600)
            agent.close()
            assert [one for one in second.leftovers() if one.startswith("fault agent")]
            assert second.remove() == []
            assert second.leftovers() == []

    def test_without_rights_or_image_it_says_what_to_do(
        self, driver: Driver, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv(MODE_VARIABLE, "side")
        monkeypatch.setenv("LAILA_BASE_IMAGE", "127.0.0.1:1/python")
        with persistent_labs.attached(run_registry.load(driver.run.run_id)) as other:
            why = unsupported_reason(other, Packets)
            assert "a side container would work, but the lab cannot build the image" in why
            assert faults.KINDS["partition"].unsupported_reason(other) == why
            assert "only root on the engine's machine" in unsupported_reason(other, Mounts)
            with pytest.raises(LabError, match="set LAILA_BASE_IMAGE"):
                other.require(Agents).open("node1")
        monkeypatch.setenv(MODE_VARIABLE, "nowhere")
        with (
            persistent_labs.attached(run_registry.load(driver.run.run_id)) as other,
            pytest.raises(BadConfig, match="must be auto, host or side, not 'nowhere'"),
        ):
            other.require(Packets)


@pytest.mark.thorough
class TestLinksOfTheTest(FaultConformance):
    driver_name = "docker"
    heals_alone = True
    specs: ClassVar[tuple[str, ...]] = (
        "partition@test",
        "one-way@node1/test",
        "one-way:new=1@test/node3",
        "latency:ms=60@test.node1/node2",
        "loss:percent=25@test/node1",
        "bandwidth:kbit=800@test/node3",
        "reset@test/node2",
        "reset:again=1@test/node2",
        "refuse@test/node3",
    )
    turns: ClassVar[tuple[str, ...]] = ("partition@test/node1+loss:percent=25@test/node2",)


@pytest.mark.usefixtures("faults_image")
@pytest.mark.thorough(but=["seen_while_it_lasts", "nothing_else"])
class TestBySideContainers(FaultConformance):
    """As where this process is not root beside the engine."""

    driver_name = "docker"
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "as with processes: it undoes its faults itself"
    )
    heals_alone = True
    specs: ClassVar[tuple[str, ...]] = ("latency:ms=60:jitter=20@node2",)
    turns: ClassVar[tuple[str, ...]] = ("partition@node1",)

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def _aside(cls) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(MODE_VARIABLE, "side")
            yield

    @classmethod
    def shape(cls) -> Topology:
        return tiny(2)

    def sides(self, driver: Driver, engine: Any) -> list[Any]:
        labels = [f"{RUN_LABEL}={driver.run.run_id}", AGENT_LABEL]
        return list(engine.containers.list(filters={"label": labels}))

    @pytest.fixture(autouse=True)
    def _engine(self, engine: Any) -> None:
        self.engine = engine

    def kill_agents(self, driver: Driver) -> None:
        assert self.agents(driver) == [], "none on this host"
        sides = self.sides(driver, self.engine)
        assert sides
        for side in sides:
            side.kill()

    def test_they_have_the_network_and_nothing_else(self, driver: Driver, engine: Any) -> None:
        agent = AgentClient(driver.require(Agents).open("node1"), "node1")
        (side,) = [one for one in self.sides(driver, engine) if one.name.endswith("node1")]
        host = side.attrs["HostConfig"]
        given = sorted(name.removeprefix("CAP_") for name in host["CapAdd"])
        assert (host["CapDrop"], given) == (["ALL"], ["NET_ADMIN", "NET_RAW"])
        assert host["Privileged"] is False
        assert unsupported_reason(driver, Packets) == ""
        assert "only root on the engine's machine can mount" in unsupported_reason(driver, Mounts)
        with pytest.raises(LabError, match="cannot change the node's mounts"):
            agent.must("cover", fault="x", path="/var/lib/laila")
        agent.close()

    def test_a_node_that_starts_anew_gets_another_one(self, driver: Driver, engine: Any) -> None:
        context = fault_holder.context_of(driver, 1)
        before = context.agent("node2")
        (old,) = [one.id for one in self.sides(driver, engine) if one.name.endswith("node2")]
        driver.kill("node2")
        driver.start("node2")
        assert before.stale
        assert context.agent("node2").must("hello")["alive"]
        (new,) = [one.id for one in self.sides(driver, engine) if one.name.endswith("node2")]
        assert new != old
        context.close_agents()
