"""What must hold for every fault on every driver. A test file subclasses FaultConformance and says which faults.

One lab serves all tests of a class. A fault must be seen when it is there, and only then: its proofs must fail on nodes
that nothing was done to, and its proofs of healing while it lasts. Besides, whoever does it is interrupted and killed.

    class TestDiskFaultsInContainers(FaultConformance):
        driver_name = "docker"
        specs = ("disk-full@node1", "read-only")

        @classmethod
        def shape(cls) -> Topology:
            return tiny(3, state_mib=64)

A fault's proofs are asked of new objects too, of the same spec and seed, in another process than the one that did it.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import ClassVar

import pytest

from laila.errors import LabError
from laila.lab import drivers, faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Pausing, Restarts
from laila.lab.drivers.process_id import ProcessId
from laila.lab.faults import fault_journal, healing
from laila.lab.faults.base import Fault, FaultHadNoEffect
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology
from tests.support import fault_holder, forked
from tests.support.labs import processes_of
from tests.support.tiny_labs import shorten_waits, tiny

SEED = 11
ROOT = Path(__file__).parents[2]
SHORT = 0.05
"""Seconds that a proof may take which is expected to fail."""


class FaultConformance:
    """`driver_name` is the driver's name, `specs` the faults as they are written."""

    driver_name: ClassVar[str]
    specs: ClassVar[tuple[str, ...]]
    turns: ClassVar[tuple[str, ...]] = ()
    """Faults that are held at once (`SPEC+SPEC`) by controllers that are interrupted and killed; else one by one."""
    momentary: ClassVar[frozenset[str]] = frozenset({"reset", "restart", "kill-client", "kill-holder"})
    """Kinds that are over by themselves, so that their healing needs nothing."""
    answered: ClassVar[dict[str, str]]
    """Of each node the life in which it answered."""
    heals_alone: ClassVar[bool] = False
    """They end with the controller that does them, whatever it dies of, without `heal_all`."""

    @classmethod
    def shape(cls) -> Topology:
        return tiny(3)

    @classmethod
    def make(cls) -> Driver:
        """A new run, registered, nothing made yet."""
        shape = cls.shape()
        controller = ProcessId.of(os.getpid())
        run = run_registry.Run(
            run_registry.new_run_id(), cls.driver_name, shape.to_dict(), "check", controller
        )
        run.save()
        return drivers.make(run, shape)

    def agents(self, driver: Driver) -> list[int]:
        """Pids of fault agents of this run that live on this machine."""
        return agents_of(driver.run.run_id)

    def kill_agents(self, driver: Driver) -> None:
        """SIGKILL them all, so that none of them undoes anything."""
        kill_agents_of(driver.run.run_id)

    # -- the lab

    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> None:
        if "spec" in metafunc.fixturenames:
            metafunc.parametrize("spec", self.specs)
        if "turn" in metafunc.fixturenames:
            metafunc.parametrize("turn", self.turns or self.specs)

    @pytest.fixture(scope="class")
    @classmethod
    def home(cls, tmp_path_factory: pytest.TempPathFactory) -> Path:
        return tmp_path_factory.mktemp("class-home")

    @pytest.fixture(autouse=True)
    def _same_home(self, home: Path, lab_home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("LAILA_LAB_HOME", str(home))

    @pytest.fixture(scope="class")
    @classmethod
    def driver(cls, home: Path) -> Iterator[Driver]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LAILA_LAB_HOME", str(home))
            cls.answered, created = {}, cls.make()
            try:
                created.prepare()
                for name in created.topology.names:
                    created.start(name)
                yield created  # each test waits until they answer
            finally:
                patch.setenv("LAILA_LAB_HOME", str(home))
                left = created.remove()
                created.close()
        assert left == []

    @pytest.fixture(autouse=True)
    def _short_waits(self, monkeypatch: pytest.MonkeyPatch) -> None:
        shorten_waits(monkeypatch.setattr)

    @pytest.fixture(autouse=True)
    def _healthy(self, driver: Driver, _same_home: None) -> Iterator[None]:
        """Before a test, and what a failed test left is mended after it."""
        self.ready(driver)
        yield
        assert healing.heal_all(driver) == []

    def ready(self, driver: Driver) -> None:
        """All nodes answer, those too that a healed fault has just started: one that is starting ends when it finds its
        disk read-only.
        """
        context = fault_holder.context_of(driver, SEED)
        for name in driver.topology.names:
            if (state := driver.state(name)) is NodeState.PAUSED:
                driver.require(Pausing).resume(name)
            elif state is not NodeState.RUNNING:
                driver.start(name)
        for name in driver.topology.names:
            supervised = unsupported_reason(driver, Restarts)
            life = str(driver.main_pid(name)) if supervised else driver.require(Restarts).started_at(name)
            if life != self.answered.get(name):
                context.wait_ready(name)
                self.answered[name] = life

    # -- the promises

    def test_it_can_be_done_here(self, driver: Driver, spec: str) -> None:
        why = faults.KINDS[FaultSpec.parse(spec).kind].unsupported_reason(driver)
        assert why == "", why

    def test_it_is_seen_while_it_lasts_and_only_then(
        self, driver: Driver, spec: str, record_property: Callable[[str, object], None]
    ) -> None:
        with made(driver, spec) as (fault,):
            with short_timeout(fault), pytest.raises(FaultHadNoEffect):
                fault.prove()
            began = time.monotonic()
            entry = fault_journal.inject(fault)
            injected = time.monotonic()
            assert [one.id for one in fault_journal.open_entries(driver.run)] == [entry.id]
            proof = fault.prove()
            assert any(letter.isdigit() for letter in proof), f"no number in the proof: {proof}"
            if fault.kind not in self.momentary:
                with short_timeout(fault), pytest.raises(LabError):
                    fault.prove_healed()
            healing = time.monotonic()
            fault_journal.heal(fault, entry)
            healed = time.monotonic()
            fault.heal()
            fault.undo(driver, entry.facts)
            over = fault.prove_healed()
            assert any(letter.isdigit() for letter in over), f"no number in the proof of healing: {over}"
            took = f"done in {injected - began:.3f} s, undone in {healed - healing:.3f} s"
            print(f"\n{spec}: {proof}; {over}; {took}")
            record_property("fault", f"{spec}: {proof}; {over}; {took}")

    def test_it_heals_when_its_controller_is_interrupted(self, driver: Driver, turn: str) -> None:
        with holding(driver, turn) as holder:
            interrupt(holder)
        assert fault_journal.open_entries(driver.run) == []
        self.healed(driver, turn)

    def test_it_heals_when_its_controller_is_killed(self, driver: Driver, turn: str) -> None:
        with holding(driver, turn) as holder:
            holder.kill()
            holder.wait()
        if self.heals_alone:
            self.healed(driver, turn)
        assert len(fault_journal.open_entries(driver.run)) == len(turn.split("+"))
        assert healing.heal_all(driver) == []
        assert fault_journal.open_entries(driver.run) == []
        if not self.heals_alone:
            self.healed(driver, turn)

    def test_it_heals_when_its_controller_and_its_agents_are_killed(self, driver: Driver, turn: str) -> None:
        with holding(driver, turn) as holder:
            self.kill_agents(driver)
            holder.kill()
            holder.wait()
        assert healing.heal_all(driver) == []
        assert healing.heal_all(driver) == [], "nothing is left to be healed"
        self.healed(driver, turn)

    def healed(self, driver: Driver, turn: str) -> None:
        with made(driver, turn) as several:
            for fault in several:
                fault.prove_healed()


@contextmanager
def made(driver: Driver, turn: str) -> Iterator[list[Fault]]:
    """Faults that are not done yet."""
    context = fault_holder.context_of(driver, SEED)
    try:
        yield fault_holder.made(context, turn)
    finally:
        context.close_agents()


@contextmanager
def short_timeout(fault: Fault) -> Iterator[None]:
    """Its proofs give up soon."""
    within, fault.context.proof_timeout = fault.context.proof_timeout, SHORT
    yield
    fault.context.proof_timeout = within


@contextmanager
def beginning(driver: Driver, turn: str, *holder: object) -> Iterator[subprocess.Popen[str]]:
    """Another controller that is about to do these faults; `fault_holder` says what it prints when."""
    argv = [sys.executable, "-m", fault_holder.__name__, driver.run.run_id, turn, SEED, *holder]
    with forked.Forked(
        argv,
        imports=[fault_holder.__name__, type(driver).__module__],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as holder:
        try:
            yield holder
        finally:
            if holder.poll() is None:
                holder.kill()


@contextmanager
def holding(driver: Driver, turn: str, *holder: object) -> Iterator[subprocess.Popen[str]]:
    """Another controller that has said its line: it holds these faults, which have bitten."""
    with beginning(driver, turn, *holder) as program:
        assert program.stdout is not None
        ready, _, _ = select.select([program.stdout], [], [], 90)
        proof = program.stdout.readline() if ready else ""
        if not proof:
            program.kill()
            pytest.fail(f"the controller did not do {turn}:\n{program.communicate()[1]}")
        yield program


def interrupt(holder: subprocess.Popen[str]) -> None:
    """Ctrl-C as a terminal does it: everybody in the foreground gets it. It ends, and of nothing else."""
    os.killpg(holder.pid, signal.SIGINT)
    _, complaint = holder.communicate(timeout=60)
    assert "KeyboardInterrupt" in complaint, complaint


def agents_of(run_id: str) -> list[int]:
    """Pids of fault agents of a run that live on this machine, in whatever container."""
    return [pid for pid in processes_of(run_id) if b"fault-agent" in _command(pid)]


def kill_agents_of(run_id: str) -> None:
    """Kill children first: when the shell above an agent dies, sshd ends its input, and it undoes its faults."""
    for pid in sorted(agents_of(run_id), key=_depth, reverse=True):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _depth(pid: int) -> int:
    """The number of ancestors of a process; 0 for one that has ended."""
    try:
        parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0
    return 1 + _depth(parent) if parent else 0


def _command(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""
