"""Nodes as plain processes of this machine, for machines without a container engine.

Each node has its own directory and loopback ports. Nodes, and programs beside them, dial other nodes through a proxy of
the lab that carries every directed link (`links`). So links can be cut, while programs beside a node still reach that
node. The proxy also keeps the ports while a node is down.
"""

from __future__ import annotations

import os
import platform
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

import laila.lab.drivers.linux.cgroups as cgroups
import laila.lab.drivers.linux.clock_shift as clock_shift
import laila.lab.drivers.linux.disks as disks
import laila.lab.drivers.linux.volume_mounts as mounts
from laila.common.line_channel import LocalProgram, Output, Program
from laila.errors import LabError
from laila.lab.drivers.base import (
    ALIVE,
    DOWN,
    LOOPBACK,
    DriverCapabilities,
    Ending,
    FaultCapability,
    NodeAddress,
    NodeState,
)
from laila.lab.drivers.linux.cgroups import Usage
from laila.lab.drivers.process.proxy_control import CONTROL, ProxyControlClient, start_proxy
from laila.lab.drivers.supervised import HostedDriver, programs
from laila.lab.process_id import ProcessId
from laila.lab.remote import supervisor
from laila.lab.run_registry import Run
from laila.lab.topology import Topology

_NO_PACKETS = (
    "nodes that are processes share this machine's network, so no packet belongs to one node; faults that the "
    "program for their links cannot make need --driver docker"
)
_INHERITED = ("PATH", "HOME", "LANG", "LC_ALL", "TMPDIR", "PYTHONPATH")


class ProcessDriver(HostedDriver):
    """See the top of this file."""

    name: ClassVar[str] = "process"
    capabilities: ClassVar[DriverCapabilities] = DriverCapabilities(isolated=False, resource_limits=False)

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._nodes = supervisor.Supervisor(run.path / "machine", run.run_id)
        self._proxy: subprocess.Popen[bytes] | None = None
        self._links: ProxyControlClient | None = None

    # -- the run

    @classmethod
    def check(cls, topology: Topology) -> None:
        if not supervisor.PROC.exists():
            raise LabError(
                "the process driver needs Linux, because it finds its nodes in /proc; use --driver docker or ssh"
            )

    def prepare(self) -> None:
        names, root = list(self.topology.all_names), self._nodes.root
        self._nodes.make(programs(), names, self._new_secrets())
        self._proxy, found = start_proxy(root / "links", names, self._inherited())
        self.note(carrier=str(ProcessId.of(self._proxy.pid)), ports=found["ports"], doors=found["doors"])
        if self.topology.state_mib:
            for place in (shared := self._volume_disks()).values():
                place.mkdir(mode=0o700)
            states = {name: self.outside(name) for name in names}
            self.note(disks=self.disks.place({**states, **shared}))
        self.note(hindrances=mounts.make(root / "volumes", self.topology.volumes))
        if self.topology.clocks:
            self.note(clocks=self._place_clocks())

    def remove(self) -> list[str]:
        left = [f"process {pid}" for pid in self._nodes.end_all()]
        if self._proxy is not None and not left:
            self._proxy.wait()
        self.close()
        left += supervisor.unmount(self._nodes.root) + self.disks.remove()
        left += [why for group in cgroups.of_run(self._group("").name) for why in group.remove()]
        return left or supervisor.remove_tree(self._nodes.root)

    def close(self) -> None:
        if self._proxy is not None and self._proxy.poll() is None:
            self._proxy.returncode = 0  # it goes on, and this object no longer waits for it
        if self._links is not None:
            self._links.close()
            self._links = None

    def remains(self) -> list[str]:
        found = [f"process {pid}" for pid in supervisor.marked((supervisor.RUN, self.run.run_id))]
        found += [f"control group {group.name}" for group in cgroups.of_run(self._group("").name)]
        return found + [str(self._nodes.root)] * self._nodes.root.exists() + self.disks.remains()

    # -- one node

    def start(self, name: str) -> None:
        self.need(name, DOWN, "start")
        self._mount_disks(name)
        super().start(name)

    def _mount_disks(self, name: str) -> None:
        """Mount the disks of a node if they are not mounted. After a power failure this replays their journals."""
        if self.topology.state_mib and not self.lever(FaultCapability.DISK):
            for disk, place in {name: self.outside(name), **self._volume_disks()}.items():
                self.disks.mount(disk, place)
            volumes = self._nodes.root / "volumes"
            for spec in self.topology.volumes:
                place = volumes / spec.name
                if spec.read_only_of and not supervisor.mounted(place) and not self.hindrance(spec.name):
                    mounts.read_only(volumes / spec.read_only_of, place)

    def state(self, name: str) -> NodeState:
        if (state := super().state(name)) in ALIVE:
            links = ProcessId.from_text(self.run.facts["carrier"])
            if links is None or not links.alive:
                why = f"the program that carries its links is gone{self.links.last_words()}"
                raise LabError(f"{name} runs, but {why}")
        return state

    def address(self, name: str) -> NodeAddress:
        return NodeAddress(LOOPBACK, *self._ports(name))

    def _local_pid(self, name: str) -> int:
        return self._nodes.pid(self.node(name).name) or 0

    def door(self, name: str, seen_from: str = "") -> str:
        """See Driver.door. Programs beside a node dial it directly. Without `seen_from` it is the port for unknown
        clients, to which every rule between this node and any other node applies.
        """
        own = self.address(name)
        if seen_from:
            self.node(seen_from)
        return str(own) if seen_from == name else f"{LOOPBACK}:{self.run.facts['doors'][name][seen_from]}"

    # -- for faults

    @property
    def _levers(self) -> Mapping[FaultCapability, str | Callable[[], str]]:
        return {
            FaultCapability.LINKS: "",
            FaultCapability.PACKETS: _NO_PACKETS,
            FaultCapability.DISK: lambda: disks.missing(self.run, self.topology),
            FaultCapability.MOUNTS: mounts.hindrance,
            FaultCapability.CLOCK: lambda: clock_shift.lever(self),
            FaultCapability.LIMITS: cgroups.hindrance,
        }

    @property
    def links(self) -> ProxyControlClient:
        if self._links is None:
            doors = self.run.facts.get("doors", {})
            self._links = ProxyControlClient(self._nodes.root / "links" / CONTROL, doors)
        return self._links

    def outside(self, name: str, path: str = "") -> Path:
        return Path(path or self.state_path(name))

    def ending(self, name: str) -> Ending:
        return Ending(super().ending(name).code, self._group(name).oom_kills() > 0)

    def usage(self, name: str) -> Usage:
        """See Driver.usage. Programs beside it that started before it was limited are not counted."""
        self.need(name, NodeState.RUNNING, "read the usage of")
        return self._group(name).usage(cgroups.descent(self.main_pid(name)))

    def limit(
        self, name: str, *, memory: int | None = None, swap: int | None = None, pids: int | None = None
    ) -> None:
        """See Driver.limit. Swap is not limited. Of the programs beside the node, only those that start afterwards are
        limited.
        """
        if why := self.lever(FaultCapability.LIMITS):
            raise LabError(f"{name}: {why}")
        lives = self.state(name) in ALIVE
        its = cgroups.descent(self.main_pid(name)) if lives else []
        for controller, most in ((cgroups.MEMORY, memory), (cgroups.PIDS, pids)):
            if most:
                self._group(name).limit(controller, most, its)
            elif most is not None:
                self._group(name).unlimit(controller)

    def slow_disk(self, name: str, rate: int) -> None:
        """See Driver.slow_disk. Of the programs beside the node, only those that start afterwards are limited."""
        if why := self.lever(FaultCapability.SLOW_DISK):
            raise LabError(f"{name}: {why}")
        if not rate:
            self._group(name).unlimit(cgroups.IO)
        else:
            limit = cgroups.writes(self.disks.number(name), rate)
            self._group(name).limit(cgroups.IO, limit, cgroups.descent(self.main_pid(name)))

    # -- beside a node

    def _beside(self, name: str, marks: Mapping[str, str], argv: Sequence[str], stdin: bool) -> Program:
        environment = {**self._environment(name), **marks}
        try:
            program, words = supervisor.program_of(list(argv), environment)
        except supervisor.SupervisorError as error:
            raise LabError(str(error)) from error
        command = self._group(name).entering([program, *words[1:]])
        return LocalProgram(command, environment, self._nodes.node(name))

    def exec_at_state(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        self._mount_disks(name)
        return super().exec_at_state(name, argv, timeout=timeout)

    def volume_path(self, name: str, volume: str) -> str:
        return str(self._nodes.root / "volumes" / self.volume(name, volume).name)

    def describe(self) -> dict[str, str]:
        where = str(self._nodes.root)
        return {"nodes are": "processes", "python": platform.python_version(), "directory": where}

    # -- inside

    def _ask(self, name: str, op: str, **words: Any) -> dict[str, Any]:
        answer = supervisor.answer(self._nodes, {"id": 0, "op": op, "node": self.node(name).name, **words})
        if not answer["ok"]:
            raise LabError(answer["error"]["message"])
        return dict(answer["result"])

    def _root(self, name: str) -> str:
        self.node(name)
        return str(self._nodes.root)

    def _interface(self, name: str) -> str:
        return LOOPBACK

    def _volume_disks(self) -> dict[str, Path]:
        """The mount point of each volume that has a disk."""
        specs = self.topology.disk_volumes
        return {spec.disk: self._nodes.root / "volumes" / spec.name for spec in specs}

    def _environment(self, name: str) -> dict[str, str]:
        return {**self._inherited(), **super()._environment(name)}

    def _inherited(self) -> dict[str, str]:
        """The environment variables of every process of the run."""
        found = {key: os.environ[key] for key in _INHERITED if key in os.environ}
        return {**found, supervisor.RUN: self.run.run_id, "PYTHONUNBUFFERED": "1"}

    def _place_clocks(self) -> str:
        """Write the library that nodes preload. Returns why that failed, else an empty string."""
        try:
            (self._nodes.root / clock_shift.LIBRARY).write_bytes(clock_shift.library())
        except (LabError, OSError) as error:
            return str(error)
        return ""

    def _group(self, name: str) -> cgroups.Group:
        return cgroups.Group(f"laila-lab-{self.run.run_id}-{name}")
