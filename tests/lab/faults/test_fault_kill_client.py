"""A client dies while it holds a lock, or writes: only one that surely did, and the others go on."""

from __future__ import annotations

import random
import signal
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import ClassVar

import pytest

from laila.lab import faults
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Pausing
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.faults import fault_journal, healing
from laila.lab.faults.base import Fault, FaultContext, FaultHadNoEffect, Unrecovered
from laila.lab.faults.kill_client import KillHolder
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology
from tests.support.effort import left_out
from tests.support.fault_conformance import SEED, FaultConformance, holding, interrupt
from tests.support.labs import open_client
from tests.support.tiny_labs import CLIENT, tiny_with_clients
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


class Contenders:
    """One client beside each node; they take one lock in turn, until they are told to end or die."""

    def __init__(self, driver: Driver) -> None:
        self.holders: dict[str, tuple[str, int]] = {}
        self._over = threading.Event()
        self._clients = {
            f"client of {node}": open_client(driver, node, CLIENT) for node in driver.topology.names
        }
        self.pids = {name: client.must("hello", timeout=60)["pid"] for name, client in self._clients.items()}
        self._threads = [threading.Thread(target=self._contend, args=pair) for pair in self._clients.items()]
        for thread in self._threads:
            thread.start()

    def _contend(self, name: str, client: RemoteClient) -> None:
        while not self._over.is_set():
            taken = client.call("acquire", key="the lock", wait=20, timeout=20)
            if not taken.ok:
                return
            self.holders[name] = (client.node, self.pids[name])
            self._over.wait(0.1)
            del self.holders[name]
            client.call("release", key="the lock")
            self._over.wait(0.01)  # flock is not fair

    def gone(self) -> list[str]:
        return [name for name, client in self._clients.items() if client.gone]

    def close(self) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join(60)
        for client in self._clients.values():
            client.close()


class KillsOfHolders(FaultConformance):
    specs: ClassVar[tuple[str, ...]] = ()

    @classmethod
    def shape(cls) -> Topology:
        return tiny_with_clients(2)

    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> None:
        """The promises of the suite do not fit: there is nothing to be healed, and who holds is known here alone."""

    test_it_can_be_done_here = left_out("there is nothing to heal")
    test_it_is_seen_while_it_lasts_and_only_then = left_out("there is nothing to heal")
    test_it_heals_when_its_controller_is_interrupted = left_out("there is nothing to heal")
    test_it_heals_when_its_controller_is_killed = left_out("there is nothing to heal")
    test_it_heals_when_its_controller_and_its_agents_are_killed = left_out("there is nothing to heal")

    @pytest.fixture
    def contenders(self, driver: Driver) -> Iterator[Contenders]:
        started = Contenders(driver)
        yield started
        started.close()

    @pytest.fixture
    def context(self, driver: Driver, contenders: Contenders) -> FaultContext:
        return FaultContext(
            driver,
            driver.topology.names,
            random.Random(SEED),  # noqa: S311  a seed that is told
            holders=lambda: dict(contenders.holders),
        )

    def test_a_holder_dies_and_the_next_one_gets_the_lock(
        self, driver: Driver, context: FaultContext, contenders: Contenders
    ) -> None:
        fault = faults.make(context, FaultSpec.parse("kill-holder"))
        with pytest.raises(FaultHadNoEffect, match="no client was killed"):
            fault.prove()
        entry = fault_journal.inject(fault)
        proof = fault.prove()
        wait_until(lambda: bool(contenders.gone()), "the program to be gone")
        (victim,) = contenders.gone()
        assert f"{victim} (pid {contenders.pids[victim]} on" in proof
        assert fault.nodes == (victim.removeprefix("client of "),)
        assert f"{({*contenders.pids} - {victim}).pop()} held a lock " in proof
        fault_journal.heal(fault, entry)
        assert fault_journal.open_entries(driver.run) == []
        assert contenders.gone() == [victim]
        print(f"\n{proof}")

    def test_a_whole_node_dies_with_the_holder_beside_it(
        self, driver: Driver, context: FaultContext, contenders: Contenders
    ) -> None:
        reported: list[str] = []
        context.before_kill = lambda node: reported.append(f"{node} is {driver.state(node).value}")
        context.close_clients = lambda node: reported.append(f"{node} is {driver.state(node).value}")
        fault = faults.make(context, FaultSpec.parse("kill-holder:node=1@node1"))
        entry = fault_journal.inject(fault)
        assert reported == ["node1 is running", "node1 is exited"]
        assert "client of node2 held a lock " in fault.prove()
        wait_until(lambda: contenders.gone() == ["client of node1"], "the program to be gone")
        fault_journal.heal(fault, entry)
        assert driver.state("node1") is NodeState.RUNNING


class TestKillsOfHoldersInProcesses(KillsOfHolders):
    driver_name = "process"

    @pytest.fixture
    def client(self, driver: Driver) -> Iterator[tuple[RemoteClient, int]]:
        started = open_client(driver, "node1", CLIENT)
        yield started, started.must("hello", timeout=60)["pid"]
        started.close()

    @pytest.mark.thorough
    def test_it_is_proven_while_another_fault_pauses_the_node(
        self, driver: Driver, context: FaultContext
    ) -> None:
        fault = faults.make(context, FaultSpec.parse("kill-holder"))
        entry = fault_journal.inject(fault)
        [node] = fault.nodes
        driver.require(Pausing).pause(node)
        with ThreadPoolExecutor(1) as other:
            try:
                assert "held a lock" in other.submit(fault.prove).result(60)
            finally:
                driver.require(Pausing).resume(node)
        fault_journal.heal(fault, entry)

    def test_a_holder_that_releases_in_time_is_not_killed(
        self, driver: Driver, client: tuple[RemoteClient, int]
    ) -> None:
        """It is listed when it is chosen, and not any more when it stands still: it goes on."""
        program, pid = client
        looks = 0

        def holders() -> Mapping[str, tuple[str, int]]:
            nonlocal looks
            looks += 1
            return {"the client": ("node1", pid)} if looks % 2 else {}

        fault = self.fault(driver, holders, within=1.0)
        with pytest.raises(
            FaultHadNoEffect, match=r"was stopped while it held a lock; made [1-9]\d* attempts"
        ):
            fault.inject()
        fault.heal()
        assert program.call("hello").ok

    def test_nobody_holds_anything(self, driver: Driver) -> None:
        with pytest.raises(
            FaultHadNoEffect, match="no client on node1, node2 was stopped .*; made 0 attempts"
        ):
            self.fault(driver, dict, within=0.1).inject()

    def test_others_get_nothing_after_a_holder_died(
        self, driver: Driver, client: tuple[RemoteClient, int]
    ) -> None:
        _, pid = client
        fault = self.fault(driver, lambda: {"the client": ("node1", pid)})
        with pytest.raises(Unrecovered, match="another client to hold a lock after the client was killed"):
            fault.inject()
        fault.heal()

    def test_a_client_dies_in_the_middle_of_a_change(
        self, driver: Driver, client: tuple[RemoteClient, int]
    ) -> None:
        program, pid = client
        fault = self.fault(driver, dict, "kill-client:workload=set")
        fault.context.writers = lambda: {"node1/set/0": ("node1", pid), "node1/register/0": ("node1", 1)}
        fault.inject()
        assert f"killed while it had a write in flight: node1/set/0 (pid {pid} " in fault.prove()
        wait_until(lambda: program.gone, "the program to be gone")
        fault.heal()

    @pytest.mark.thorough
    def test_a_client_is_caught_though_each_journal_entry_outlasts_its_change(
        self, driver: Driver, client: tuple[RemoteClient, int]
    ) -> None:
        program, pid = client
        written: list[object] = []

        def writers() -> Mapping[str, tuple[str, int]]:
            if written:
                written.clear()
                return {}
            return {"the client": ("node1", pid)}

        fault = self.fault(driver, dict, "kill-client")
        fault.context.writers, fault._write_journal = writers, written.append
        fault.inject()
        wait_until(lambda: program.gone, "the program to be gone")
        fault.heal()

    @pytest.mark.thorough
    def test_a_client_stopped_by_a_dead_controller_is_resumed(
        self, driver: Driver, client: tuple[RemoteClient, int]
    ) -> None:
        program, pid = client
        fault = self.fault(driver, lambda: {"the client": ("node1", pid)})
        facts: dict[str, object] = {}
        fault._write_journal = facts.update  # the ledger's end of it
        fault.context.holders = once_then(fault.context.holders(), KeyboardInterrupt)
        with pytest.raises(KeyboardInterrupt):
            fault.inject()
        assert state(pid) == "T"
        KillHolder.undo(driver, {**facts, "started": "1"})
        assert state(pid) == "T", "it has the pid of another one"
        KillHolder.undo(driver, facts)
        assert program.call("hello").ok
        fault.heal()

    @pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
    @pytest.mark.thorough(but=["[9]"])
    def test_a_controller_ends_after_it_has_stopped_a_holder(
        self, driver: Driver, client: tuple[RemoteClient, int], number: signal.Signals
    ) -> None:
        """Before it knows whether to kill it. Interrupted it lets it go on; killed, whoever reads the ledger does."""
        program, pid = client
        with holding(driver, "kill-holder", "the client", "node1", pid) as controller:
            assert state(pid) == "T"
            if number is signal.SIGINT:
                interrupt(controller)
            else:
                controller.kill()
                controller.wait()
                assert state(pid) == "T"
                assert len(fault_journal.open_entries(driver.run)) == 1
                assert healing.heal_all(driver) == []
        assert fault_journal.open_entries(driver.run) == []
        assert state(pid) != "T"
        assert program.call("hello").ok

    def fault(
        self, driver: Driver, holders: object, spec: str = "kill-holder:within=1", within: float = 60.0
    ) -> Fault:
        rng = random.Random(SEED)  # noqa: S311  a seed that is told
        context = FaultContext(driver, driver.topology.names, rng, holders=holders, proof_timeout=within)
        return faults.make(context, FaultSpec.parse(spec))


@pytest.mark.container
@pytest.mark.thorough
class TestKillsOfHoldersInContainers(KillsOfHolders):
    driver_name = "docker"
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "as with processes: it undoes its faults itself"
    )


def once_then(first: object, error: type[BaseException]) -> object:
    """A function that returns this, and from then on raises that."""
    answers = iter([first])

    def ask() -> object:
        for answer in answers:
            return answer
        raise error

    return ask


def state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()[0]
