"""Nodes are killed, paused and restarted: seen from outside, healed by whoever comes."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import faults
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Pausing
from laila.lab.faults import fault_journal, healing
from laila.lab.faults.base import Fault, FaultHadNoEffect
from laila.lab.faults.probes import PeerProbe, process_tree
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology
from tests.support import fault_holder
from tests.support.effort import left_out
from tests.support.fault_conformance import SEED, FaultConformance, beginning
from tests.support.pauses import pause
from tests.support.tiny_labs import tiny
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


class LifeFaults(FaultConformance):
    specs: ClassVar[tuple[str, ...]] = ("kill@*", "pause@node2", "restart")
    turns: ClassVar[tuple[str, ...]] = ("kill@node1+pause@node2",)
    test_it_heals_when_its_controller_and_its_agents_are_killed = left_out("they have no agents")

    @classmethod
    def shape(cls) -> Topology:
        shape = tiny(2)
        return replace(shape, extra_nodes=(replace(shape.nodes[0], name="stranger"),))

    def fault(self, driver: Driver, text: str, seed: int = SEED) -> Fault:
        return faults.make(fault_holder.context_of(driver, seed), FaultSpec.parse(text))

    def test_clients_run_at_full_speed_until_their_node_is_dead(self, driver: Driver) -> None:
        """And the lab waits for a node after all of them were started."""
        reported: list[str] = []
        fault = self.fault(driver, "kill@*")
        fault.context.set_full_speed = lambda on: reported.append(f"hurry {on}")
        fault.context.before_kill = lambda node: reported.append(f"dying {node} {driver.state(node).value}")
        fault.context.close_clients = lambda node: reported.append(f"left {node} {driver.state(node).value}")
        fault.context.wait_ready = lambda node: reported.append(f"ready {node} {driver.state('node2').value}")
        entry = fault_journal.inject(fault)
        fault_journal.heal(fault, entry)
        assert reported == [
            "hurry True",
            "dying node1 running",
            "dying node2 running",
            "left node1 exited",
            "left node2 exited",
            "hurry False",
            "ready node1 running",
            "ready node2 running",
        ]

    def test_a_node_that_died_while_it_stood_still_is_started(self, driver: Driver) -> None:
        fault = self.fault(driver, "pause@node1")
        entry = fault_journal.inject(fault)
        fault.prove()
        driver.kill("node1")
        with pytest.raises(FaultHadNoEffect, match="node1 is exited"):
            fault.prove()
        fault_journal.heal(fault, entry)
        assert fault.prove_healed()

    def test_a_port_is_probed_from_another_node(self, driver: Driver) -> None:
        """Where this machine does not reach it."""
        address = driver.address("node1")
        beside = PeerProbe(driver, address.host, address.ports["status"], "node2", before=0.0)
        wait_until(lambda: not beside.silence(), "an answer")
        driver.require(Pausing).pause("node1")
        assert "is silent for" in beside.silence()
        driver.require(Pausing).resume("node1")
        wait_until(lambda: not beside.silence(), "another answer")


class TestLifeOfProcesses(LifeFaults):
    driver_name = "process"

    def test_a_port_that_cannot_be_probed_is_explained(self, driver: Driver, monkeypatch) -> None:
        def refuse(*_, **__):
            raise LabError("the API server does not answer")

        fault = self.fault(driver, "pause@node1")
        entry = fault_journal.inject(fault)
        fault_journal.heal(fault, entry)
        monkeypatch.setattr(fault.context, "proof_timeout", 0.1)
        monkeypatch.setattr(type(driver), "reach", refuse)
        monkeypatch.setattr(type(driver), "exec", refuse)
        with pytest.raises(LabError, match=r"to answer \(node2 cannot probe it: the API server does not"):
            fault.prove_healed()

    def test_the_seed_chooses_the_node(self, driver: Driver) -> None:
        found = [self.fault(driver, "kill", seed).nodes for seed in range(20)]
        assert set(found) == {("node1",), ("node2",)}
        assert found == [self.fault(driver, "kill", seed).nodes for seed in range(20)]

    @pytest.mark.parametrize(
        ("text", "complaint"),
        [
            ("kill@node1/node2", "affects individual nodes and has no sides; write @NODE.NODE"),
            ("kill@node7", "there is no node node7; the nodes are node1, node2"),
            ("pause@stranger", "there is no node stranger"),
            ("restart:grace=-1", "grace must be between 0.1 and 600"),
            ("restart:grace=soon", "grace='soon' is not a valid float"),
            ("kill:down=3", "kill has no option down; its options are when"),
        ],
    )
    def test_bad_options_are_reported_before_anything_is_done(
        self, driver: Driver, text: str, complaint: str
    ) -> None:
        with pytest.raises(BadConfig, match=complaint):
            self.fault(driver, text)

    def test_a_node_that_does_not_end_by_itself_was_not_restarted(self, driver: Driver) -> None:
        """It stands still, so it cannot hear that it is asked to end, and is killed after its grace."""
        fault = self.fault(driver, "restart:grace=0.5@node1")
        pid = process_tree(driver, "node1")[0].pid
        driver.exec("node1", ["sh", "-c", f"kill -STOP {pid}"])
        entry = fault_journal.inject(fault)
        with pytest.raises(FaultHadNoEffect, match="did not exit within 0.5 s and was killed; .* use kill"):
            fault.prove()
        fault_journal.heal(fault, entry)

    @pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
    @pytest.mark.thorough(but=["[9]"])
    def test_a_restart_whose_controller_ends_in_the_middle_comes_to_its_end(
        self, driver: Driver, number: signal.Signals
    ) -> None:
        """The node was asked to end, and takes its time; the ledger alone knows that it must be started again."""
        before = process_tree(driver, "node1")[0]
        pause(before.pid)
        with beginning(driver, "restart:grace=60@node1") as controller:
            wait_until(lambda: _asked_to_end(before.pid), "node1 to be asked to end", 60)
            os.killpg(controller.pid, number)
            going_on = threading.Timer(1.5, os.kill, (before.pid, signal.SIGCONT))
            going_on.start()
            controller.communicate(timeout=60)
        assert len(fault_journal.open_entries(driver.run)) == (number is signal.SIGKILL)
        assert healing.heal_all(driver) == []
        going_on.join()
        assert driver.state("node1") is NodeState.RUNNING
        assert process_tree(driver, "node1")[0] != before
        fault_holder.context_of(driver, SEED).wait_ready("node1")

    def test_the_drivers_state_alone_proves_nothing(
        self, driver: Driver, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """It says that the node stands still, and does nothing: the door answers."""
        fault = self.fault(driver, "pause@node1")
        monkeypatch.setattr(
            driver.require(Pausing),
            "pause",
            lambda name: (Path(driver.files.state_path(name)).parent / "paused").touch(),
        )
        entry = fault_journal.inject(fault)
        assert driver.state("node1") is NodeState.PAUSED
        fault.context.proof_timeout = 0.1
        with pytest.raises(FaultHadNoEffect, match="the port of node1 to stop answering"):
            fault.prove()
        fault_journal.heal(fault, entry)

    def test_a_node_that_is_down_cannot_be_killed(self, driver: Driver) -> None:
        driver.kill("node1")
        with pytest.raises(Exception, match="node1"):
            fault_journal.inject(self.fault(driver, "kill@node1"))
        assert driver.state("node1") is NodeState.EXITED


def _asked_to_end(pid: int) -> bool:
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    pending = [int(line.split()[1], 16) for line in status.splitlines() if line.startswith("ShdPnd")]
    return bool(pending[0] & 1 << signal.SIGTERM - 1)


@pytest.mark.container
@pytest.mark.thorough(but=["seen_while_it_lasts", "port_is_probed"])
class TestLifeOfContainers(LifeFaults):
    """Other faults of single nodes share this lab, whose start costs more than they do. The main job has `pause`."""

    driver_name = "docker"
    specs: ClassVar[tuple[str, ...]] = (
        "kill@node1",
        "restart",
        "oom@node1",
        "clock:seconds=-7200@*",
        "flip:files=*.bin:count=2@node1",
    )
    test_clients_run_at_full_speed_until_their_node_is_dead = left_out("the same for every driver")
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "as with processes: it undoes its faults itself"
    )

    @classmethod
    def shape(cls) -> Topology:
        return tiny(2, clocks=True)

    @pytest.fixture(autouse=True)
    def _files_to_damage(
        self, driver: Driver, _healthy: None, request: pytest.FixtureRequest
    ) -> Iterator[None]:
        files = ("first.bin", "second.bin") if "flip" in request.node.name else ()
        for file in files:
            driver.files.write("node1", file, bytes(range(256)) * 20)
        yield
        if files:
            listing = driver.exec("node1", ["ls", "-A", driver.files.state_path("node1")]).stdout.decode()
            assert listing.split() == [*files, "started"], "the fault keeps no copies"
