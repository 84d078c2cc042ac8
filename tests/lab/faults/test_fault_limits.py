"""Memory, processes and files run out: seen from outside, healed by whoever comes."""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar

import pytest

from laila.errors import LabError
from laila.lab import faults
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import ResourceLimits
from laila.lab.drivers.linux import cgroups
from laila.lab.faults import fault_journal
from laila.lab.faults.limit_faults import open_files
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology
from tests.support import fault_holder
from tests.support.effort import left_out
from tests.support.fault_conformance import SEED, FaultConformance
from tests.support.tiny_labs import tiny

pytestmark = pytest.mark.real


class LimitFaults(FaultConformance):
    specs: ClassVar[tuple[str, ...]] = ("oom@node1", "nofile@node2")
    turns: ClassVar[tuple[str, ...]] = ("oom@node1+nofile@node2",)
    test_it_heals_when_its_controller_and_its_agents_are_killed = left_out("they have no agents")
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "they start no program that Ctrl-C could reach"
    )

    @classmethod
    def shape(cls) -> Topology:
        return tiny(2)

    def test_limits_are_what_they_were(self, driver: Driver) -> None:
        """Also those that the driver set itself, and the numbers of files of every process."""
        before = [
            driver.require(ResourceLimits).usage("node1"),
            [one.soft for one in open_files(driver, "node2")],
        ]
        context = fault_holder.context_of(driver, SEED)
        for spec in LimitFaults.specs:
            fault = faults.make(context, FaultSpec.parse(spec))
            entry = fault_journal.inject(fault)
            fault.prove()
            fault_journal.heal(fault, entry)
        now = driver.require(ResourceLimits).usage("node1")
        limits = [(u.memory_limit, u.swap_limit, u.pids_limit) for u in (before[0], now)]
        assert limits[0] == limits[1]
        assert [one.soft for one in open_files(driver, "node2")] == before[1]


class ProcessLimits(FaultConformance):
    specs: ClassVar[tuple[str, ...]] = ("pids@*",)
    test_it_heals_when_its_controller_and_its_agents_are_killed = left_out("they have no agents")
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "they start no program that Ctrl-C could reach"
    )

    @classmethod
    def shape(cls) -> Topology:
        return tiny(2)


class TestLimitsOfProcesses(LimitFaults):
    driver_name = "process"

    def test_a_limited_process_goes_back_to_its_own_control_groups(self, driver: Driver) -> None:
        pid = driver.main_pid("node1")
        before = _groups(pid)
        driver.require(ResourceLimits).limit("node1", memory=256 << 20, pids=64)
        assert [line for line in _groups(pid) if f"{driver.run.run_id}-node1" in line]
        assert [line for line in driver.leftovers() if "control group" in line]
        assert driver.require(ResourceLimits).usage("node1").pids_limit == 64
        assert driver.require(ResourceLimits).usage("node1").memory_limit == 256 << 20
        driver.require(ResourceLimits).limit("node1", memory=0, pids=0)
        assert _groups(pid) == before
        assert not [line for line in driver.leftovers() if "control group" in line]

    def test_without_root_it_says_what_to_do(self, monkeypatch: pytest.MonkeyPatch, driver: Driver) -> None:
        monkeypatch.setattr(cgroups.os, "geteuid", lambda: 1000)
        assert "run the lab as root" in faults.KINDS["oom"].unsupported_reason(driver)
        with pytest.raises(LabError, match="process limits need root"):
            driver.require(ResourceLimits).limit("node1", pids=100)
        assert faults.KINDS["nofile"].unsupported_reason(driver) == ""


class TestProcessLimitsOfProcesses(ProcessLimits):
    driver_name = "process"


@pytest.mark.container
@pytest.mark.thorough
class TestLimitsOfContainers(LimitFaults):
    driver_name = "docker"
    specs: ClassVar[tuple[str, ...]] = ("nofile@node2",)  # `oom` is in the lab of TestLifeOfContainers


@pytest.mark.container
@pytest.mark.thorough
class TestProcessLimitsOfContainers(ProcessLimits):
    driver_name = "docker"


def _groups(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/cgroup").read_text(encoding="ascii").splitlines()
