"""The process driver: nodes are plain processes on this machine, so no container engine is needed.

Each node has its own directory and loopback ports. Nodes, and programs on them, dial other nodes through a proxy that
forwards every directed link. A link can therefore be cut while the programs on a node still reach that node. The proxy
also keeps a node's ports reserved while the node is down.
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import (
    ALIVE,
    LOOPBACK,
    NO_RESOURCE_LIMITS,
    SHARED_MACHINE,
    ExitStatus,
    NodeAddress,
    NodeState,
    record,
)
from laila.lab.drivers.capabilities import (
    Disks,
    DiskThrottling,
    Links,
    Mounts,
    Packets,
    Relays,
    ResourceLimits,
    StateDisks,
)
from laila.lab.drivers.hosted import HostedDriver
from laila.lab.drivers.linux import cgroups, clock_shift, volume_mounts
from laila.lab.drivers.process.capabilities import (
    ProcessDisks,
    ProcessDiskThrottling,
    ProcessLimits,
    ProcessMounts,
    control_group,
)
from laila.lab.drivers.process.proxy import CONTROL
from laila.lab.drivers.process.proxy_control import ProxyControlClient, start_proxy
from laila.lab.drivers.process_id import ProcessId
from laila.lab.drivers.remote_program import remote_program
from laila.lab.drivers.run_registry import Run
from laila.lab.remote import supervisor
from laila.lab.remote.proc import PROC
from laila.lab.topology import Topology, VolumeSpec
from laila.system.line_channel import LocalProgram, Program

_NO_PACKETS = (
    "nodes that are processes share this machine's network, so no packet belongs to a single node; use --driver "
    "docker for faults that the link proxy cannot inject"
)
_INHERITED = ("PATH", "HOME", "LANG", "LC_ALL", "TMPDIR", "PYTHONPATH")


def check(topology: Topology) -> None:
    """Raise LabError unless this machine runs Linux."""
    if not PROC.exists():
        raise LabError(
            "the process driver needs Linux, because it finds its nodes in /proc; use --driver docker or ssh"
        )


class ProcessDriver(HostedDriver):
    """Runs each node as a process on this machine."""

    name = "process"
    limitations = (SHARED_MACHINE, NO_RESOURCE_LIMITS)
    _local = True

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._supervisor = supervisor.Supervisor(run.path / "machine", run.run_id)
        self._proxy: subprocess.Popen[bytes] | None = None
        self._link_ports: dict[str, dict[str, int]] = dict(run.facts.get("link_ports", {}))
        self._links = ProxyControlClient(self._supervisor.root / "links" / CONTROL, self._link_ports)
        self._disks = ProcessDisks(self)
        self._capabilities |= {
            Links: self._links,
            Relays: Relays(),
            Packets: _NO_PACKETS,
            Mounts: ProcessMounts(),
            Disks: self._disks,
            StateDisks: self._disks,
            DiskThrottling: ProcessDiskThrottling(self, self._disks),
            ResourceLimits: ProcessLimits(self),
        }

    # -- the run

    def prepare(self) -> None:
        names = list(self.topology.all_names)
        root = self._supervisor.root
        self._supervisor.make(remote_program(), self._node_files())
        most_ports = max(1, *(len(node.ports) for node in self.topology.all_nodes))
        self._proxy, hello = start_proxy(root / "links", names, self._base_environment(), most_ports)
        self._link_ports.update(hello["link_ports"])
        record(
            self, proxy=str(ProcessId.of(self._proxy.pid)), ports=hello["ports"], link_ports=self._link_ports
        )
        if self.topology.state_mib:
            for path in (shared := self._volume_disks()).values():
                path.mkdir(mode=0o700)
            states = {name: Path(self.files.state_path(name)) for name in names}
            record(self, disks=self._disks.devices.provision({**states, **shared}))
        record(self, volume_caveats=volume_mounts.create_volumes(root / "volumes", self.topology.volumes))
        if self.topology.clocks:
            record(self, clocks=self._install_clock_library())

    def _install_clock_library(self) -> str:
        """Write the library that nodes preload. Returns the error message, or an empty string."""
        try:
            (self._supervisor.root / clock_shift.LIBRARY).write_bytes(clock_shift.library())
        except (LabError, OSError) as error:
            return str(error)
        return ""

    def remove(self) -> list[str]:
        self._local_clients.kill_all()
        left = [f"process {pid}" for pid in self._supervisor.end_all()]
        if self._proxy is not None and not left:
            self._proxy.wait()
        self.close()
        left += supervisor.unmount(self._supervisor.root) + self._disks.devices.remove()
        left += [error for group in self._control_groups() for error in group.remove()]
        return left or supervisor.remove_tree(self._supervisor.root)

    def leftovers(self) -> list[str]:
        descriptions = [f"process {pid}" for pid in supervisor.marked((supervisor.RUN, self.run.run_id))]
        descriptions += [f"control group {group.name}" for group in self._control_groups()]
        if self._supervisor.root.exists():
            descriptions.append(str(self._supervisor.root))
        return descriptions + self._disks.devices.leftovers()

    def _control_groups(self) -> list[cgroups.Group]:
        return cgroups.with_prefix(control_group(self, "").name)

    def describe(self) -> dict[str, str]:
        directory = str(self._supervisor.root)
        return {"nodes are": "processes", "python": platform.python_version(), "directory": directory}

    def close(self) -> None:
        if self._proxy is not None and self._proxy.poll() is None:
            self._proxy.returncode = 0  # it keeps running, and this object no longer waits for it
        self._links.close()

    # -- nodes

    def state(self, name: str) -> NodeState:
        if (state := super().state(name)) in ALIVE:
            proxy = ProcessId.from_text(self.run.facts["proxy"])
            if proxy is None or not proxy.alive:
                raise LabError(f"{name} is running, but the link proxy is gone{self._links.last_log_line()}")
        return state

    def exit_status(self, name: str) -> ExitStatus:
        return ExitStatus(super().exit_status(name).code, control_group(self, name).oom_kills() > 0)

    def address(self, name: str) -> NodeAddress:
        return NodeAddress(LOOPBACK, self._ports(name))

    def peer_address(self, name: str, seen_from: str = "") -> str:
        """Return the address that other nodes dial. Programs on a node dial that node directly.

        Without `seen_from`, this is the port for unknown clients. Every rule between the node and any other node
        applies to it.
        """
        own = self.address(name)
        if seen_from:
            self.topology.node(seen_from)
        return str(own) if seen_from == name else f"{LOOPBACK}:{self._link_ports[name][seen_from]}"

    def client_address(self, name: str, port: int) -> str:
        direct = self.reach(name, port)
        proxy_port = self._links.test_ports.get(name)
        return f"{LOOPBACK}:{proxy_port}" if proxy_port and direct == str(self.address(name)) else direct

    # -- the hooks of HostedDriver

    def request(self, name: str, op: str, **fields: Any) -> dict[str, Any]:
        request = {"op": op, "node": self.topology.node(name).name, **fields}
        if op in ("start", "run"):  # these use the state directory of a node that may have lost power
            self._mount_disks(name)
        try:
            return self._supervisor.execute(request)
        except supervisor.SupervisorError as error:
            raise LabError(str(error)) from error

    def _spawn(self, name: str, marks: Mapping[str, str], argv: Sequence[str]) -> Program:
        environment = {**self._environment(name), **marks}
        try:
            program = supervisor.find_program(argv[0], environment)
        except supervisor.SupervisorError as error:
            raise LabError(str(error)) from error
        command = control_group(self, name).wrap_command([program, *argv[1:]])
        return LocalProgram(command, environment, self._supervisor.node(name))

    def root(self, name: str) -> str:
        self.topology.node(name)
        return str(self._supervisor.root)

    def volume_path(self, name: str, volume: VolumeSpec) -> str:
        return str(self._supervisor.root / "volumes" / volume.name)

    def _interface(self, name: str) -> str:
        return LOOPBACK

    def _python(self, name: str) -> str:
        return sys.executable

    def local_pid(self, name: str) -> int:
        return self._supervisor.pid(self.topology.node(name).name) or 0

    def _environment(self, name: str) -> dict[str, str]:
        return {**self._base_environment(), **super()._environment(name)}

    def _base_environment(self) -> dict[str, str]:
        """The environment variables of every process of the run."""
        inherited = {key: os.environ[key] for key in _INHERITED if key in os.environ}
        return {**inherited, supervisor.RUN: self.run.run_id, "PYTHONUNBUFFERED": "1"}

    # -- disks

    def _mount_disks(self, name: str) -> None:
        """Mount a node's disks if they are not mounted. After a power loss, this replays their journals."""
        if self._disks.why_unusable():
            return
        for disk, path in {name: Path(self.files.state_path(name)), **self._volume_disks()}.items():
            self._disks.devices.mount(disk, path)
        volumes = self._supervisor.root / "volumes"
        for spec in self.topology.volumes:
            path = volumes / spec.name
            if spec.read_only_of and not supervisor.mounted(path) and not self.files.volume_caveat(spec.name):
                volume_mounts.read_only(volumes / spec.read_only_of, path)

    def _volume_disks(self) -> dict[str, Path]:
        """The mount point of each volume that has a disk."""
        return {
            spec.disk: self._supervisor.root / "volumes" / spec.name for spec in self.topology.disk_volumes
        }
