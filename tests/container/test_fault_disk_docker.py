"""Disks of containers: they can be full, slow, read-only and without power, one node alone; nothing is left of them."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab import drivers, faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Disks
from laila.lab.drivers.linux import disks
from laila.lab.drivers.process_id import ProcessId
from laila.lab.faults import fault_journal
from laila.lab.faults.base import FaultContext
from laila.lab.faults.probes import written
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Resources, Topology, VolumeSpec
from laila.promises.builtin_topologies import replicated, shared_volume
from tests.support.effort import left_out
from tests.support.fault_conformance import FaultConformance
from tests.support.fault_holder import is_ready
from tests.support.tiny_labs import tiny
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.container,
    pytest.mark.usefixtures("engine"),
    pytest.mark.skipif(
        bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
    ),
]
SMALL = VolumeSpec("small", "/mnt/small", size_mib=4)


@contextmanager
def context_of(driver: Driver) -> Iterator[FaultContext]:
    chance = random.Random(1)  # noqa: S311  repeatable on purpose
    context = FaultContext(driver, driver.topology.names, chance, proof_timeout=60.0)
    try:
        yield context
    finally:
        context.close_agents()


@contextmanager
def broken(driver: Driver, text: str) -> Iterator[str]:
    """A fault that has bitten; its proof. Afterwards it is healed, and that is proved."""
    with context_of(driver) as context:
        fault = faults.make(context, FaultSpec.parse(text))
        entry = fault_journal.inject(fault)
        try:
            yield fault.prove()
            context.proof_timeout = 0.1
            with pytest.raises(LabError):
                fault.prove_healed()
        finally:
            context.proof_timeout = 60.0
            fault_journal.heal(fault, entry)
        fault.prove_healed()


@pytest.mark.thorough(but=["then[power-loss", "disk_of_one", "volume-gone", "nodes_own"])
class TestDiskFaultsOfContainers(FaultConformance):
    driver_name = "docker"
    specs = ("power-loss", "read-only", "slow-fsync")
    turns = ("power-loss", "read-only@node1+slow-fsync@node2")
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "as with processes: it undoes its faults itself"
    )

    @pytest.fixture(autouse=True)
    def _needs_engine(self, engine: Any) -> None:
        """Before the lab is made."""

    @classmethod
    def shape(cls) -> Topology:
        return tiny(2, volumes=(*shared_volume(2).volumes, SMALL), state_mib=32)

    def test_the_disk_of_one_node_is_full_and_the_others_is_not(self, driver: Driver) -> None:
        with broken(driver, "disk-full@node1") as proof:
            assert "on node1, writing 64 KiB to /var/lib/laila fails with ENOSPC" in proof
            assert written(driver, "node2", "/var/lib/laila") == ""

    def test_a_small_volume_is_full_for_all_who_mount_it(self, driver: Driver) -> None:
        with broken(driver, "disk-full:volume=small@node2") as proof:
            assert "on node1, writing 64 KiB to /mnt/small fails with ENOSPC" in proof
            assert written(driver, "node2", "/mnt/small") == "ENOSPC"

    @pytest.mark.parametrize("kind", ["read-only", "volume-gone"])
    def test_a_shared_volume_is_affected_for_one_node_alone(self, driver: Driver, kind: str) -> None:
        driver.exec("node2", ["touch", "/mnt/shared/kept"])
        with broken(driver, f"{kind}:volume=shared@node1") as proof:
            assert "fails with EROFS" in proof
            assert ("now 0 entries" in proof) == (kind == "volume-gone")
            assert written(driver, "node2", "/mnt/shared") == ""
            seen = driver.exec("node1", ["ls", "/mnt/shared"]).stdout.split()
            assert (b"kept" in seen) == (kind == "read-only")

    def test_the_disk_is_the_nodes_own_and_of_that_size(self, driver: Driver) -> None:
        assert driver.require(Disks).devices.holds("node1", driver.require(Disks).host_path("node1"))
        assert not driver.require(Disks).devices.holds("node2", driver.require(Disks).host_path("node1"))
        owner = driver.exec("node1", ["stat", "-c", "%u:%g %a", "/var/lib/laila"]).stdout.strip()
        assert owner == b"10001:0 770"
        assert (24 << 20) < os.statvfs(driver.require(Disks).host_path("node1")).f_blocks * 4096 < (32 << 20)


def made(shape: Topology) -> Driver:
    run = run_registry.Run(
        run_registry.new_run_id(), "docker", shape.to_dict(), "check", ProcessId.of(os.getpid())
    )
    run.save()
    return drivers.make(run, shape)


def test_a_disk_in_memory_is_filled_although_it_is_larger_than_the_nodes_memory(engine: Any) -> None:
    driver = made(replace(replicated(2), state_mib=256, resources=Resources(memory_mib=192)))
    obstacle = driver.run.path / "disks"
    obstacle.write_text("in the way")
    with driver:
        try:
            driver.prepare()
            driver.start("node1")
            wait_until(lambda: is_ready(driver, "node1"), "node1 to be healthy", 90)
            with broken(driver, "disk-full@node1") as proof:
                assert "ENOSPC" in proof
                assert driver.state("node1") is NodeState.RUNNING
        finally:
            obstacle.unlink()
            assert driver.remove() == []


@pytest.mark.thorough
def test_without_disks_state_is_in_memory_that_outlives_a_killed_node(engine: Any) -> None:
    driver = made(replace(replicated(2), state_mib=16))
    (driver.run.path / "disks").write_text("in the way")
    try:
        with driver:
            driver.prepare()
            assert "File exists" in unsupported_reason(driver, Disks)
            driver.start("node1")
            wait_until(lambda: is_ready(driver, "node1"), "node1 to be healthy", 90)
            driver.files.write("node1", "kept", b"here")
            driver.kill("node1")
            driver.start("node1")
            assert driver.files.read("node1", "kept") == b"here"
            wait_until(lambda: is_ready(driver, "node1"), "node1 to be healthy", 90)
            with broken(driver, "disk-full@node1") as proof:
                assert "ENOSPC" in proof
            with context_of(driver) as context, pytest.raises(LabError, match="File exists"):
                fault_journal.inject(faults.make(context, FaultSpec.parse("slow-fsync@node1")))
            (driver.run.path / "disks").unlink()
            assert driver.remove() == []
    finally:
        driver.close()
