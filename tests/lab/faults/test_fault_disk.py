"""Disk faults with plain processes: they take effect and heal, even if the controller is killed."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import drivers, faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Disks, Pausing
from laila.lab.drivers.linux import disks
from laila.lab.drivers.process_id import ProcessId
from laila.lab.faults import fault_journal
from laila.lab.faults.base import Fault, FaultContext, FaultHadNoEffect
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology, VolumeSpec
from tests.support.effort import left_out
from tests.support.fault_conformance import FaultConformance, short_timeout
from tests.support.fault_holder import is_ready
from tests.support.tiny_labs import tiny
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

needs_disks = pytest.mark.skipif(
    bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
)


@needs_disks
class TestDiskFaultsOfProcesses(FaultConformance):
    driver_name = "process"
    specs = ("power-loss", "disk-full", "read-only", "volume-gone", "slow-fsync")
    turns = ("power-loss", "disk-full@node1+slow-fsync@node2", "read-only@node1+volume-gone@node2")
    test_it_heals_when_its_controller_is_killed = left_out(
        "the test that also kills the agents does the same"
    )

    @classmethod
    def shape(cls) -> Topology:
        return tiny(2, state_mib=32)


RNG = random.Random(1)  # noqa: S311  repeatable on purpose


def made(shape: Topology) -> Driver:
    run = run_registry.Run(
        run_registry.new_run_id(), "process", shape.to_dict(), "check", ProcessId.of(os.getpid())
    )
    run.save()
    return drivers.make(run, shape)


def started(driver: Driver, node: str) -> None:
    """Until it works: a node that comes to a full disk ends."""
    driver.start(node)
    wait_until(lambda: is_ready(driver, node), f"{node} to be healthy", 90)


@pytest.fixture
def volumes() -> Iterator[FaultContext]:
    """Two nodes without disks, with a volume of their own each, one that both mount, and a small one."""
    several = (
        VolumeSpec("mine", "/mnt/mine", nodes=("node1",)),
        VolumeSpec("shared", "/mnt/shared"),
        VolumeSpec("small", "/mnt/small", size_mib=4),
        VolumeSpec("again", "/mnt/again", read_only_of="shared"),
    )
    with made(tiny(2, volumes=several)) as driver:
        driver.prepare()
        for name in driver.topology.names:
            driver.start(name)
        yield FaultContext(driver, driver.topology.names, RNG, proof_timeout=60.0)


def fault(context: FaultContext, text: str) -> Fault:
    return faults.make(context, FaultSpec.parse(text))


def goes(context: FaultContext, text: str) -> tuple[str, str]:
    """Do it and undo it; both proofs."""
    one = fault(context, text)
    entry = fault_journal.inject(one)
    proof = one.prove()
    with short_timeout(one), pytest.raises(LabError):
        one.prove_healed()
    fault_journal.heal(one, entry)
    return proof, one.prove_healed()


@needs_disks
def test_a_small_volume_is_filled_for_all_who_mount_it(volumes: FaultContext) -> None:
    """Without disks it is what `disk-full` means, and it takes no name."""
    assert fault(volumes, "disk-full").unsupported_reason(volumes.driver) == ""
    for text in ("disk-full", "disk-full:volume=small@node2"):
        proof, healed = goes(volumes, text)
        assert "on node1, writing 64 KiB" in proof
        assert "on node2, writing 64 KiB" in proof
        assert "ENOSPC" in proof
        assert "of 4096 KiB free" in healed
    assert list(Path(volumes.driver.files.volume_path("node1", "small")).iterdir()) == []


@needs_disks
def test_nobody_elses_disk_is_filled(volumes: FaultContext) -> None:
    for text in ("disk-full:volume=shared", "disk-full:volume=again"):
        with pytest.raises(BadConfig, match=r"has no size limit .*unless you set really=1"):
            fault(volumes, text)
    with pytest.raises(BadConfig, match=r"node2 mounts no volume 'mine'; it has shared, small, again"):
        fault(volumes, "disk-full:volume=mine@node2")
    with made(tiny(2)) as plain:
        with pytest.raises(BadConfig, match=r"is not on a dedicated disk \(.*state_mib"):
            fault(FaultContext(plain, ("node1", "node2"), RNG), "disk-full@node1")
        kind = faults.KINDS["disk-full"]
        assert "state_mib" in kind.unsupported_reason(plain)
        assert kind.unsupported_reason(plain, FaultSpec.parse("disk-full:really=1")) == ""


@needs_disks
def test_a_file_system_that_is_not_the_one_that_was_made_is_left_alone(volumes: FaultContext) -> None:
    """Its mount was lost, say: beneath it is the disk of this machine."""
    from laila.lab.drivers.linux import volume_mounts

    one, place = fault(volumes, "disk-full@node1"), Path(volumes.driver.files.volume_path("node1", "small"))
    volume_mounts.unmount(place)
    with pytest.raises(LabError, match="instead of the 4 that the lab gave it; refusing to fill it"):
        fault_journal.inject(one)
    assert list(place.iterdir()) == []


@needs_disks
def test_a_volume_of_one_node_is_gone_or_read_only_and_one_of_all_processes_is_not_touched(
    volumes: FaultContext,
) -> None:
    place = Path(volumes.driver.files.volume_path("node1", "mine"))
    (place / "kept").write_text("here")
    proof, _ = goes(volumes, "volume-gone:volume=mine@node1")
    assert "1 entries on device" in proof
    assert "now 0 entries on device" in proof
    proof, _ = goes(volumes, "read-only:volume=mine@node1")
    assert "fails with EROFS" in proof
    assert (place / "kept").read_text() == "here"
    with pytest.raises(BadConfig, match=r"shared would be affected for node2 too; use --driver docker"):
        fault(volumes, "read-only:volume=shared@node1")
    with pytest.raises(BadConfig, match="already mounts again read-only"):
        fault(volumes, "volume-gone:volume=again@node1")


@needs_disks
def test_what_needs_disks_says_so_where_there_are_none(volumes: FaultContext) -> None:
    for kind in ("power-loss", "slow-fsync"):
        assert "give the topology state_mib" in faults.KINDS[kind].unsupported_reason(volumes.driver)


@needs_disks
def test_a_full_disk_is_healed_also_when_the_node_is_down() -> None:
    with made(tiny(2, state_mib=16)) as driver:
        driver.prepare()
        started(driver, "node1")
        context = FaultContext(driver, ("node1",), RNG)
        one = fault(context, "disk-full")
        entry = fault_journal.inject(one)
        assert "ENOSPC" in one.prove()
        driver.kill("node1")
        fault_journal.heal(one, entry)
        driver.start("node1")
        one.prove_healed()
        assert not [
            path for path in driver.require(Disks).host_path("node1").iterdir() if "ballast" in path.name
        ]


@needs_disks
def test_a_power_failure_that_was_broken_off_ends_with_a_node_that_works() -> None:
    """Whatever was reached: frozen, without a disk, dead."""
    with made(tiny(2, state_mib=16)) as driver:
        driver.prepare()
        context = FaultContext(driver, ("node1",), RNG)
        for reached in range(4):
            if driver.state("node1") is not NodeState.RUNNING:
                driver.start("node1")
            one = fault(context, "power-loss@node1")
            if reached > 0:
                driver.require(Pausing).pause("node1")
            if reached > 1:
                driver.require(Disks).devices.cut("node1", driver.require(Disks).host_path("node1"))
            if reached > 2:
                driver.kill("node1")
            with pytest.raises(FaultHadNoEffect):
                one.prove()
            one.undo(driver, {"nodes": ["node1"], "disks": ["node1"]})
            assert driver.state("node1") is NodeState.RUNNING
            assert "64 KiB written and fsynced" in one.prove_healed()


@needs_disks
def test_disks_that_cannot_be_are_memory_which_can_be_full_and_keeps_nothing(tmp_path: Path) -> None:
    driver = made(tiny(2, state_mib=16))
    (driver.run.path / "disks").write_text("in the way")
    with driver:
        driver.prepare()
        assert driver.run.facts[disks.FACT]["kind"] == disks.TMPFS
        started(driver, "node1")
        assert "File exists" in unsupported_reason(driver, Disks)
        context = FaultContext(driver, ("node1",), RNG, proof_timeout=60.0)
        assert "of 16384 KiB free" in goes(context, "disk-full")[1]
        for kind in ("power-loss", "slow-fsync"):
            assert "File exists" in faults.KINDS[kind].unsupported_reason(driver)
        (driver.run.path / "disks").unlink()
        assert driver.remove() == []
