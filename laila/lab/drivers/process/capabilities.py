"""Mounts, disks and limits for nodes that are processes of this machine. All of them need root."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from laila.lab.drivers.base import ALIVE, Driver, NodeState, require_state, topology_storage
from laila.lab.drivers.capabilities import (
    DataDirectory,
    Disks,
    DiskThrottling,
    Mounts,
    ResourceLimits,
    StateDisks,
)
from laila.lab.drivers.linux import cgroups, disks, volume_mounts
from laila.lab.drivers.linux.cgroups import Usage


def control_group(driver: Driver, name: str) -> cgroups.Group:
    """Return the control group of a node. With an empty name, its name is the prefix of all groups of the run."""
    return cgroups.Group(f"laila-lab-{driver.run.run_id}-{name}")


class ProcessMounts(Mounts):
    shared = True

    def why_unusable(self) -> str:
        return volume_mounts.unavailable_reason()


class ProcessDisks(Disks, StateDisks):
    def __init__(self, driver: Driver) -> None:
        self.devices = disks.LoopDisks(driver.run.path / "disks", driver.topology.state_mib)
        self._driver = driver

    def why_unusable(self) -> str:
        return disks.no_disks_reason(self._driver.run, self._driver.topology)

    def storage(self, names: Collection[str]) -> list[DataDirectory]:
        return topology_storage(self._driver, names)

    def host_path(self, name: str, path: str = "") -> Path:
        return Path(path or self._driver.files.state_path(name))


class ProcessDiskThrottling(DiskThrottling):
    """Slows down a node's writes. Programs on the node are limited only if they start after the limit is set."""

    def __init__(self, driver: Driver, state_disks: StateDisks) -> None:
        self._driver = driver
        self._disks = state_disks

    def why_unusable(self) -> str:
        return self._disks.why_unusable() or cgroups.unavailable_reason(cgroups.IO)

    def limit_writes(self, name: str, rate: int) -> None:
        group = control_group(self._driver, name)
        if not rate:
            group.unlimit(cgroups.IO)
        else:
            limit = cgroups.write_limit(self._disks.devices.number(name), rate)
            group.limit(cgroups.IO, limit, cgroups.process_tree(self._driver.main_pid(name)))


class ProcessLimits(ResourceLimits):
    """Limits the memory and the processes of a node through its control group.

    A node with a memory limit gets no swap. Only the programs on it that start after a limit count towards it.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def why_unusable(self) -> str:
        return cgroups.unavailable_reason()

    def usage(self, name: str) -> Usage:
        require_state(self._driver, name, NodeState.RUNNING, "read the usage of")
        return control_group(self._driver, name).usage(cgroups.process_tree(self._driver.main_pid(name)))

    def limit(
        self, name: str, *, memory: int | None = None, swap: int | None = None, pids: int | None = None
    ) -> None:
        group = control_group(self._driver, name)
        alive = self._driver.state(name) in ALIVE
        processes = cgroups.process_tree(self._driver.main_pid(name)) if alive else []
        for controller, maximum in ((cgroups.MEMORY, memory), (cgroups.PIDS, pids)):
            if maximum:
                group.limit(controller, maximum, processes)
            elif maximum is not None:
                group.unlimit(controller)
