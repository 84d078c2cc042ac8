"""Power loss: data written without fsync is lost.

This applies to the nodes' own disks, and to volumes whose nodes all lose power. It finds nodes that report success
before their data is on disk. Every other directory that the nodes mount is reported, with the reason why it keeps its
data.

The nodes are frozen together while clients write, so that they send nothing more. Then their file systems are stopped
at once (`EXT4_IOC_SHUTDOWN`, without the journal), and only then are the nodes killed.

For the proof, test files are written to each disk beforehand. When the disk is mounted again, the data written with
fsync must be intact, and the rest must be gone. That fsync comes two seconds early, because it also flushes the writes
of others.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import ALIVE, Driver, NodeState, require_state
from laila.lab.drivers.capabilities import DataDirectory, Disks, Pausing
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, NodeFault
from laila.lab.faults.probes import fsync_seconds
from laila.lab.faults.process_faults import NodeProcesses, restart_exited
from laila.lab.faults.schedule import FaultSpec
from laila.system.files.durable_files import sync_directory
from laila.system.runtime.concurrency import in_parallel

QUIET_PERIOD = 2.0
"""Seconds in which the nodes write and the lab does not fsync, because that would also save the nodes' data."""
_TEST_FILE = ".lab-witness"
_SIZE = 65536
_ROOT_INODE = 2
"""The inode of the top directory of ext4."""


class PowerLoss(NodeFault, kind="power-loss"):
    """Nodes lose power (all of them by default), and data written without fsync is lost.

    Healing restarts them with whatever is on their disks.
    """

    kills_clients = True
    abrupt = True
    may_stop_nodes = True
    capability = Disks

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        if not spec.groups:
            self.nodes = context.names
        self._processes = NodeProcesses(self)
        self._disks: dict[str, DataDirectory] = {}
        self._unaffected: list[str] = []
        self._fsynced = os.urandom(_SIZE)
        """The data that is written with fsync to the test files `kept` and `over`."""
        self._unsynced = os.urandom(_SIZE)
        """The data that is written later, without fsync, to the test files `new` and `over`."""

    def inject(self) -> None:
        """Freeze the nodes, stop their disks, then kill the nodes."""
        driver = self.driver
        for name in self.nodes:
            require_state(driver, name, ALIVE, "cut the power of")
        self._choose(driver.require(Disks).storage(self.nodes))
        disks = {name: self._host_path(directory) for name, directory in self._disks.items()}
        self.save_facts(nodes=list(self.nodes), disks=list(disks))
        for place in disks.values():
            _write_test_files(place, ("over", "kept"), self._fsynced, fsync=True)
        time.sleep(QUIET_PERIOD)
        with self._processes.under_load():
            in_parallel(
                driver.require(Pausing).pause,
                [name for name in self.nodes if driver.state(name) is NodeState.RUNNING],
            )
        for place in disks.values():
            _write_test_files(place, ("over", "new"), self._unsynced, fsync=False)
        for name, place in disks.items():
            driver.require(Disks).devices.cut(name, place)
        for name in self.nodes:
            self._processes.kill(name)
        for name in disks:
            driver.require(Disks).devices.unmount(name)

    def _choose(self, storage: Sequence[DataDirectory]) -> None:
        """Choose the disks, and report the other directories. Raises FaultHadNoEffect when there is no disk."""
        for directory in storage:
            # A node may mount only a part of a volume, and the test files must be at its top.
            if (
                directory.disk
                and directory.disk not in self._disks
                and self._host_path(directory).stat().st_ino == _ROOT_INODE
            ):
                self._disks[directory.disk] = directory
        self._unaffected = [
            f"{volume.path} of {volume.node} {volume.why or 'is only part of a volume'}"
            for volume in storage
            if volume.disk not in self._disks
        ]
        if not self._disks:
            raise FaultHadNoEffect(f"{self.spec}: no disk can lose power: {'; '.join(self._unaffected)}")
        message = (f"Not affected by the power loss: {text}" for text in self._unaffected)
        self.context.unaffected_volumes += [
            text for text in message if text not in self.context.unaffected_volumes
        ]

    def _host_path(self, storage: DataDirectory) -> Path:
        return self.driver.require(Disks).host_path(storage.node, storage.path)

    def prove(self) -> str:
        """Check that the nodes are dead and that the test files on their disks are as expected.

        Raises FaultHadNoEffect.
        """
        super().prove()
        for name in self._disks:
            with self.driver.require(Disks).devices.opened(name) as place:
                if wrong := self._difference(place):
                    raise FaultHadNoEffect(f"{self.spec}: on the disk of {name}, {wrong}")
        names = ", ".join(self._disks)
        kib = f"{_SIZE >> 10} KiB"
        return (
            f"on {len(self._disks)} disks ({names}), read after their journals were replayed: {kib} written with "
            f"fsync are intact, {kib} written without it are gone, and {kib} overwritten without it are unchanged"
        ) + "".join(f"; not affected: {text}" for text in self._unaffected)

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return self._processes.prove_still_down()

    def _difference(self, place: Path) -> str:
        """How the test files differ from what a power loss leaves; empty when they do not."""
        contents = {file.suffix: file.read_bytes() for file in place.glob(f"{_TEST_FILE}.*")}
        if contents.get(".kept") != self._fsynced:
            return "data written with fsync is missing or changed"
        if contents.get(".over") != self._fsynced:
            return "data overwritten without fsync has changed"
        return "data written without fsync is still there" if contents.get(".new") else ""

    def _prove_node(self, name: str) -> str:
        self._processes.prove_state(NodeState.EXITED, name)
        if not self._disks:
            raise FaultHadNoEffect(f"{self.spec}: no disk of {name} lost power")
        return f"{name} is dead"

    def _prove_node_healed(self, name: str) -> str:
        """Check that the node runs on its disks, and that a write with fsync succeeds on its own one."""
        self.wait_until_running(name)
        for disk, directory in self._disks.items():
            if directory.node == name and not self.driver.require(Disks).devices.holds(
                disk, self._host_path(directory)
            ):
                raise LabError(f"{self.spec}: {directory.path} of {name} is not on its disk")
        if not self.driver.require(Disks).devices.device(name):
            return f"{name} runs"
        try:
            seconds = fsync_seconds(self.driver, name, self.driver.files.state_path(name), _SIZE >> 10)
        except LabError as error:
            raise LabError(f"{self.spec}: {error}") from error
        return f"{name} runs on its disk, {_SIZE >> 10} KiB written and fsynced in {seconds * 1000:.0f} ms"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Undo the fault from any stage: kill frozen nodes, and start all nodes from the data on their disks.

        Disks are named after their nodes, or after their volumes with a dot.
        """
        disks = facts.get("disks", ())
        names = facts.get("nodes", [])
        for name in names:
            if driver.state(name) is NodeState.PAUSED:
                driver.kill(name)
        exited = [name for name in names if driver.state(name) is NodeState.EXITED]
        for name in disks if exited == names else [name for name in exited if name in disks]:
            driver.require(Disks).devices.unmount(name)
            with driver.require(Disks).devices.opened(name) as place:
                for file in place.glob(f"{_TEST_FILE}.*"):
                    file.unlink(missing_ok=True)
        restart_exited(driver, {"nodes": names}, cls.kind)


def _write_test_files(place: Path, suffixes: Sequence[str], data: bytes, *, fsync: bool) -> None:
    """Write test files; with `fsync` they and their names are on disk afterwards. Raises LabError."""
    try:
        for suffix in suffixes:
            descriptor = os.open(place / f"{_TEST_FILE}.{suffix}", os.O_CREAT | os.O_WRONLY, 0o600)
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
                file.flush()
                if fsync:
                    os.fsync(file.fileno())
        if fsync:
            sync_directory(place)
    except OSError as error:
        raise LabError(f"cannot write test data on the disk at {place}: {error.strerror}") from error
