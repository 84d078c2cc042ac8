"""Files are damaged beneath nodes: seen beside them, put back by whoever comes, and never over what the system did."""

from __future__ import annotations

import hashlib
import random
import signal
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import ClassVar

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import faults
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Pausing
from laila.lab.faults import damage, fault_journal, healing
from laila.lab.faults.base import Fault, FaultHadNoEffect
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology
from laila.testing import Lab
from tests.support import fault_holder
from tests.support.effort import left_out
from tests.support.fault_conformance import SEED, FaultConformance, beginning, interrupt, short_timeout
from tests.support.tiny_labs import tiny
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

ONE, TWO = "probe/one.bin", "probe/two.bin"
LIVE = "probe/live"
LOG, RECORD = "probe/log", b"record"
AGED = f"rollback:files={LIVE}:after=0.1@node1"


class DamageFaults(FaultConformance):
    specs: ClassVar[tuple[str, ...]] = (
        "flip:files=probe/*.bin:count=2@node1",
        "truncate:files=probe/*.bin@*",
    )
    turns: ClassVar[tuple[str, ...]] = ("flip:files=probe/one.bin@node1+truncate:files=probe/two.bin@*",)
    test_it_heals_when_its_controller_and_its_agents_are_killed = left_out("they have no agents")
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "they start no program that Ctrl-C could reach"
    )

    @classmethod
    def shape(cls) -> Topology:
        return tiny(2)

    @pytest.fixture(autouse=True)
    def originals(self, driver: Driver, _healthy: None) -> Iterator[dict[str, bytes]]:
        """Files that nobody but the test cares for, on every node; what a fault kept of them is gone afterwards."""
        rng = random.Random(SEED)  # noqa: S311  a seed that is told
        bytes_of = {ONE: rng.randbytes(5000), TWO: rng.randbytes(70_000)}
        for node in driver.topology.names:
            assert driver.exec(node, ["mkdir", "-p", f"{driver.files.state_path(node)}/probe"]).code == 0
            for path, data in bytes_of.items():
                driver.files.write(node, path, data)
        yield bytes_of
        assert healing.heal_all(driver) == []
        for node in driver.topology.names:
            kept = driver.exec(node, ["ls", "-A", driver.files.state_path(node)]).stdout.decode().split()
            assert damage.KEPT not in kept

    def fault(self, driver: Driver, text: str) -> Fault:
        return faults.make(fault_holder.context_of(driver, SEED), FaultSpec.parse(text))

    def test_one_bit_is_flipped_in_place(self, driver: Driver, originals: dict[str, bytes]) -> None:
        """The file is the same one, with its owner, mode and time; one bit of it is not."""
        look = ["stat", "-c", "%i %u %a %y %s", f"{driver.files.state_path('node1')}/{ONE}"]
        before = driver.exec("node1", look).stdout
        fault = self.fault(driver, f"flip:files={ONE}@node1")
        entry = fault_journal.inject(fault)
        assert driver.exec("node1", look).stdout == before
        now = driver.files.read("node1", ONE)
        assert sum(bin(a ^ b).count("1") for a, b in zip(now, originals[ONE], strict=True)) == 1
        fault_journal.heal(fault, entry)
        assert driver.exec("node1", look).stdout == before
        assert driver.files.read("node1", ONE) == originals[ONE]

    def test_a_file_that_the_system_replaced_is_left_alone(self, driver: Driver) -> None:
        for what, do in {
            "changed by the system": lambda: driver.files.write("node1", ONE, b"newer"),
            "removed by the system": lambda: driver.exec(
                "node1", ["rm", f"{driver.files.state_path('node1')}/{ONE}"]
            ),
        }.items():
            driver.files.write("node1", ONE, b"as it was")
            fault = self.fault(driver, f"truncate:files={ONE}@node1")
            entry = fault_journal.inject(fault)
            do()
            assert fault.prove().endswith(f"{what.split()[0]} since")
            fault_journal.heal(fault, entry)
            assert what in fault.prove_healed()
            there = driver.exec("node1", ["cat", f"{driver.files.state_path('node1')}/{ONE}"])
            assert (there.code, there.stdout) == ((1, b"") if "removed" in what else (0, b"newer"))

    def test_an_older_version_is_put_back(self, driver: Driver) -> None:
        driver.files.write("node1", ONE, b"older")

        def renew() -> None:
            copied = f"{driver.files.state_path('node1')}/{damage.KEPT}/*/old/1"
            wait_until(
                lambda: driver.exec("node1", ["sh", "-c", f"test -e {copied}"]).code == 0, "a copy of both"
            )
            driver.files.write("node1", ONE, b"the newer one")

        writer = threading.Thread(target=renew)
        fault = self.fault(driver, "rollback:files=probe/*.bin:after=0.2@node1")
        writer.start()
        entry = fault_journal.inject(fault)
        writer.join()
        assert driver.files.read("node1", ONE) == b"older"
        assert "rolled back by" in fault.prove()
        with pytest.raises(LabError, match=ONE):
            fault.prove_healed()
        fault_journal.heal(fault, entry)
        assert driver.files.read("node1", ONE) == b"the newer one"
        assert (
            f"{ONE} of node1 is {hashlib.sha256(b'the newer one').hexdigest()[:8]} again"
            in fault.prove_healed()
        )

    def test_what_never_changes_cannot_be_rolled_back(self, driver: Driver) -> None:
        fault = self.fault(driver, f"rollback:files={ONE}:after=0@node1")
        fault.context.proof_timeout = 0.5
        with pytest.raises(
            FaultHadNoEffect, match="waited 0.5 s for 1 of the 1 files probe/one.bin of node1 to change"
        ):
            fault.inject()
        fault.heal()

    def test_a_node_that_is_down_is_healed_too(self, driver: Driver, originals: dict[str, bytes]) -> None:
        fault = self.fault(driver, f"flip:files={ONE}@node1")
        entry = fault_journal.inject(fault)
        driver.kill("node1")
        fault_journal.heal(fault, entry)
        assert driver.files.read("node1", ONE) == originals[ONE]
        self.ready(driver)
        fault.prove_healed()

    @pytest.mark.parametrize("stop", ["kill", "pause"])
    def test_a_node_that_does_not_run_is_damaged(
        self, driver: Driver, originals: dict[str, bytes], stop: str
    ) -> None:
        (driver.require(Pausing).pause if stop == "pause" else getattr(driver, stop))("node1")
        fault = self.fault(driver, f"truncate:files={ONE}@node1")
        entry = fault_journal.inject(fault)
        left = driver.files.read("node1", ONE)
        assert f"cut from 5000 bytes to {len(left)}," in fault.prove()
        assert originals[ONE].startswith(left)
        assert fault.prove_again({}).endswith("was down throughout" if stop == "kill" else "is damaged")
        fault_journal.heal(fault, entry)
        assert driver.files.read("node1", ONE) == originals[ONE]
        self.ready(driver)

    def test_without_a_file_nothing_is_damaged(self, driver: Driver) -> None:
        fault = self.fault(driver, "flip:files=nothing/here@node1")
        with (
            short_timeout(fault),
            pytest.raises(FaultHadNoEffect, match="node1 has no file matching nothing/here to"),
        ):
            fault.inject()
        for outside in ("/etc/passwd", "../secrets/*"):
            with pytest.raises(BadConfig, match="must be inside the node's state directory"):
                self.fault(driver, f"flip:files={outside}@node1")

    def test_the_seed_chooses_the_file_and_the_bit(self, driver: Driver) -> None:
        proofs = []
        for _ in range(2):
            fault = self.fault(driver, "flip:files=probe/*")
            entry = fault_journal.inject(fault)
            proofs.append(fault.prove())
            fault_journal.heal(fault, entry)
        assert proofs[0] == proofs[1]


class TestDamageToProcesses(DamageFaults):
    driver_name = "process"
    specs: ClassVar[tuple[str, ...]] = (*DamageFaults.specs, AGED)
    turns: ClassVar[tuple[str, ...]] = (*DamageFaults.turns, AGED)

    @pytest.fixture(autouse=True)
    def renewed(self, driver: Driver, originals: dict[str, bytes]) -> Iterator[None]:
        """A file that the system renews once, as soon as somebody keeps a copy of it."""
        state, over = Path(driver.files.state_path("node1")), threading.Event()
        driver.files.write("node1", LIVE, b"version 0")

        def renew() -> None:
            seen: set[Path] = set()
            while not over.wait(0.02):
                now = (state / LIVE).read_bytes()
                with suppress(OSError):  # copies go away at any moment, also while they are listed
                    for copy in set(state.glob(f"{damage.KEPT}/*/old/0")) - seen:
                        if copy.read_bytes() == now:
                            seen.add(copy)
                            driver.files.write("node1", LIVE, b"version %d" % len(seen))

        system = threading.Thread(target=renew)
        system.start()
        yield
        over.set()
        system.join()

    @pytest.fixture
    def log(self, driver: Driver) -> Iterator[Path]:
        """A log of node1 to which the system appends all the time."""
        path, over = Path(driver.files.state_path("node1"), LOG), threading.Event()
        path.write_bytes(RECORD * 1000)

        def append() -> None:
            with path.open("ab", buffering=0) as file:
                while not over.wait(0.002):
                    file.write(RECORD)

        system = threading.Thread(target=append)
        system.start()
        yield path
        over.set()
        system.join()
        path.unlink()

    def test_a_bit_of_a_growing_file_is_flipped_and_put_back(self, driver: Driver, log: Path) -> None:
        fault = self.fault(driver, f"flip:files={LOG}@node1")
        entry = fault_journal.inject(fault)
        damaged = log.read_bytes()
        assert len(damaged.replace(RECORD, b"")) == len(RECORD)
        assert fault.prove_again({}) == f"{LOG} of node1 is damaged"
        fault_journal.heal(fault, entry)
        assert "again" in fault.prove_healed()
        healed = log.read_bytes()
        assert (healed.replace(RECORD, b""), len(healed) >= len(damaged)) == (b"", True)

    def test_healing_keeps_what_was_appended_to_a_file_that_was_cut(self, driver: Driver, log: Path) -> None:
        fault = self.fault(driver, f"truncate:files={LOG}@node1")
        entry = fault_journal.inject(fault)
        assert "cut from" in fault.prove()
        with log.open("ab") as file:
            file.write(b"acknowledged")
        fault_journal.heal(fault, entry)
        fault.prove_healed()
        assert b"acknowledged" in log.read_bytes()

    @pytest.mark.parametrize("kind", ["flip", "truncate"])
    def test_the_unused_part_of_a_preallocated_file_is_spared(self, driver: Driver, kind: str) -> None:
        unused = bytes(1 << 19)
        driver.files.write("node1", ONE, unused + RECORD * 10 + unused)
        fault_journal.inject(self.fault(driver, f"{kind}:files={ONE}@node1"))
        damaged = driver.files.read("node1", ONE)
        assert damaged.startswith(unused)
        assert RECORD * 10 not in damaged

    def test_a_file_that_is_away_after_the_first_try_is_waited_for(
        self, driver: Driver, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """As when a node moves the damaged file to quarantine at once, and then gets it from a peer again."""
        file, ask = Path(driver.files.state_path("node1"), ONE), damage.run_script
        away, moves = file.with_name("away"), [damage._APPLY, damage._LIST]

        def moving(
            driver: Driver, node: str, what: str, script: str, *args: str, at_state: bool
        ) -> list[str]:
            if not (moves and script.endswith(moves[0])):
                return ask(driver, node, what, script, *args, at_state=at_state)
            if moves.pop(0) == damage._APPLY:
                file.rename(away)
            message = ask(driver, node, what, script, *args, at_state=at_state)
            if not moves:
                away.rename(file)
            return message

        monkeypatch.setattr(damage, "run_script", moving)
        fault = self.fault(driver, f"flip:files={ONE}@node1")
        fault_journal.inject(fault)
        assert ("flipped" in fault.prove(), moves) == (True, [])

    @pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
    def test_a_controller_ends_while_it_keeps_an_older_version(
        self, driver: Driver, originals: dict[str, bytes], number: signal.Signals
    ) -> None:
        """It waits for the file to change, and has done nothing to it yet: no copy is left."""
        kept = Path(driver.files.state_path("node1")) / damage.KEPT
        with beginning(driver, f"rollback:files={ONE}:after=60@node1") as controller:
            wait_until(lambda: [*kept.glob("*/old/0")], "a copy of it", 60)
            if number is signal.SIGINT:
                interrupt(controller)
            else:
                controller.kill()
                controller.wait()
        assert bool(fault_journal.open_entries(driver.run)) == kept.exists() == (number is signal.SIGKILL)
        assert healing.heal_all(driver) == []
        assert not kept.exists()
        assert driver.files.read("node1", ONE) == originals[ONE]


@pytest.mark.container
@pytest.mark.thorough
class TestDamageToContainers(DamageFaults):
    driver_name = "docker"
    specs: ClassVar[tuple[str, ...]] = DamageFaults.specs[:1]
    test_a_file_that_the_system_replaced_is_left_alone = left_out(
        "the fault alone decides that, for every driver"
    )
    test_what_never_changes_cannot_be_rolled_back = left_out("the fault alone decides that, for every driver")
    test_without_a_file_nothing_is_damaged = left_out("the fault alone decides that, for every driver")
    test_the_seed_chooses_the_file_and_the_bit = left_out("the fault alone decides that, for every driver")
    test_it_is_seen_while_it_lasts_and_only_then = left_out("in the lab of TestLifeOfContainers")


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["flip", "truncate"])
def test_laila_loses_nothing_when_it_starts_on_a_damaged_log(tmp_path: Path, kind: str) -> None:
    with Lab.start("replicated", driver="process", out=tmp_path) as lab:
        faults = f"kill@node1+{kind}:files=replica/.laila/log/0*@node1"
        ran = lab.run("register", "set", faults=faults, clients=2).check()
    assert ran.faults[1]["proof_of_healing"].endswith("of node1 was removed by the system")
