"""The ssh driver: nodes run on remote machines, virtual or bare metal, each with its own network and files.

Each node runs as the login user on the host that the topology names for it. On every host, all files of a run are in
`<home>/laila-lab/<run id>/`: the nodes' files, state and logs, and their process ids. A later command therefore needs
only the run's record, which names the hosts. Nodes keep running when the connection closes. Supervisors and fault
agents undo their faults when it is lost, or when their lease has not been renewed for ten seconds.
"""

from __future__ import annotations

import base64
import platform
from collections.abc import Mapping, Sequence
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import NO_RESOURCE_LIMITS, NodeAddress, record
from laila.lab.drivers.capabilities import (
    Agents,
    Disks,
    DiskThrottling,
    Mounts,
    Packets,
    ResourceLimits,
    StateDisks,
)
from laila.lab.drivers.hosted import HostedDriver
from laila.lab.drivers.linux import clock_shift
from laila.lab.drivers.run_registry import Run
from laila.lab.drivers.ssh import connection
from laila.lab.drivers.ssh.capabilities import SshAgents, SshMounts, SshPackets
from laila.lab.drivers.ssh.host import SshHost, SshHosts, SshVolumes
from laila.lab.remote.program import ARCHIVE, SUPERVISOR
from laila.lab.topology import Topology, VolumeSpec
from laila.system.host_port import format_address
from laila.system.line_channel import Program, started

_NO_DISKS = "the ssh driver does not create disks on remote machines; use --driver docker or process"
_NO_LIMITS = "the ssh driver does not set limits on remote machines; use --driver docker or process"


def check(topology: Topology) -> None:
    """Raise BadConfig if a node has no host, and LabError if paramiko is not installed."""
    SshHosts(topology, "")
    connection.library()


class SshDriver(HostedDriver):
    """Runs each node as a process on a machine that is reached over SSH."""

    name = "ssh"
    limitations = (NO_RESOURCE_LIMITS,)
    borrowed = True

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._hosts = SshHosts(topology, run.run_id)
        self._volumes = SshVolumes(topology, self._hosts, run.run_id)
        self._capabilities |= {
            Agents: SshAgents(self, self._hosts),
            Packets: SshPackets(topology, self._hosts),
            Mounts: SshMounts(topology, self._hosts),
            Disks: _NO_DISKS,
            StateDisks: _NO_DISKS,
            DiskThrottling: _NO_DISKS,
            ResourceLimits: _NO_LIMITS,
        }

    # -- the run

    def prepare(self) -> None:
        self._hosts.on_all(self._check_host)  # check every host before anything is created
        record(
            self,
            roots={name: self._hosts.of(name).root for name in self.topology.all_names},
            connections=[ends for host in self._hosts for ends in host.connections()],
        )
        files = self._node_files()
        results = self._hosts.on_all(lambda host: self._prepare_host(host, files)).values()
        record(
            self,
            ports={name: ports for result in results for name, ports in result["ports"].items()},
            volume_caveats={name: why for result in results for name, why in result["caveats"].items()},
        )
        self._volumes.verify_shared()
        if self.topology.clocks:
            record(self, clocks=self._install_clock_library())

    def _check_host(self, host: SshHost) -> str:
        """Return the version of the topology's package on a host, if it has one. Raises LabError if it is missing."""
        if (system := host.hello()["system"]) != "Linux":
            raise LabError(f"{host.where} is {system}; the ssh driver needs Linux hosts")
        if (package := self.topology.package) is None:
            return ""
        arguments = ["-m", package.module, *package.version_arguments]
        try:
            return str(
                host.request("version", name=package.command, arguments=arguments, timeout=90)["version"]
            )
        except LabError as error:
            how = f"install it there (pip install {package.requirement}), or name the Python that has it by `python`"
            raise LabError(f"{error}; {how}") from error

    def _prepare_host(self, host: SshHost, files: Mapping[str, Any]) -> dict[str, Any]:
        names = self._hosts.names(host)
        return host.request(
            "make",
            nodes={name: files[name] for name in names},
            ports={name: list(self.topology.node(name).ports.values()) for name in names},
            volumes=self._volumes.to_create(host),
            ipv6=any(":" in self._hosts.peer_host(name) for name in names),
            timeout=60,
        )

    def _install_clock_library(self) -> str:
        """Copy the clock shift library to each host. Returns why that is impossible, or an empty string."""
        if reason := clock_shift.unavailable_reason():
            return reason
        machine = platform.machine()
        if others := [host.where for host in self._hosts if host.hello()["machine"] != machine]:
            return f"the clock shift library is built for {machine}, and cannot run on {', '.join(others)}"
        data = base64.b64encode(clock_shift.library()).decode()
        self._hosts.on_all(lambda host: host.request("put", path=clock_shift.LIBRARY, data=data))
        return ""

    def remove(self) -> list[str]:
        self._local_clients.kill_all()
        if "roots" not in self.run.facts:
            return []  # nothing was created
        sudo = bool(self.run.facts.get("sudo"))
        stopped = self._hosts.try_each(lambda host: host.request("end_all", sudo=sudo, timeout=60))
        reachable = [host for host, result in stopped.items() if not isinstance(result, LabError)]
        cleared = self._hosts.try_each(
            lambda host: host.request("clear", volumes=self._volumes.external_paths(host), timeout=60),
            reachable,
        )
        return _leftovers(stopped, "left") + _leftovers(cleared, "left")

    def leftovers(self) -> list[str]:
        if "roots" not in self.run.facts:
            return []
        results = self._hosts.try_each(
            lambda host: host.request("remains", volumes=self._volumes.external_paths(host))
        )
        return sorted(_leftovers(results, "found"))

    def describe(self) -> dict[str, str]:
        results = self._hosts.on_all(lambda host: (host.hello(), self._check_host(host)))
        package = self.topology.package
        description = {"nodes are": "processes on machines that are reached by SSH"}
        for host, (hello, version) in results.items():
            python = ".".join(map(str, hello["version"]))
            system = f"{hello['system']} {hello['kernel']} ({hello['machine']})"
            nodes = " and ".join(self._hosts.names(host))
            installed = "" if package is None else f"{package.command} {version}, "
            description[nodes] = f"{host.where}: {installed}Python {python}, {system}"
        versions = {version for _, version in results.values()}
        if package is not None and versions != {package.version}:
            listed = ", ".join(sorted({*versions, package.version}))
            description["versions differ"] = f"{listed}; this machine has {package.version}"
        return description

    def close(self) -> None:
        for host in self._hosts:
            host.close()

    # -- nodes

    def address(self, name: str) -> NodeAddress:
        """Return a node's address as this machine uses it. Peers may use another: see `peer_address`."""
        return NodeAddress(self._hosts.spec(name).address, self._ports(name))

    def peer_address(self, name: str, seen_from: str = "") -> str:
        return format_address(self._hosts.peer_host(name), self.address(name).port)

    def on_loss(self, name: str, fault: str, argv: Sequence[str]) -> None:
        self.request(name, "on_loss", fault=fault, argv=list(argv))

    # -- the hooks of HostedDriver

    def request(self, name: str, op: str, **fields: Any) -> dict[str, Any]:
        self.root(name)
        return self._hosts.of(name).request(op, node=name, **fields)

    def _spawn(self, name: str, marks: Mapping[str, str], argv: Sequence[str]) -> Program:
        program = f"{self.root(name)}/{ARCHIVE}"
        return started(self._hosts.of(name).python(marks, program, SUPERVISOR, "beside", name, *argv))

    def root(self, name: str) -> str:
        self.topology.node(name)
        if (roots := self.run.facts.get("roots")) is None:
            raise LabError(f"nothing has been created for {name} yet: prepare the run first")
        return str(roots[name])

    def volume_path(self, name: str, volume: VolumeSpec) -> str:
        return self._volumes.path(volume, self.root(name))

    def _python(self, name: str) -> str:
        return str(self._hosts.of(name).hello()["python"])

    def _interface(self, name: str) -> str:
        return "[::]" if ":" in self._hosts.peer_host(name) else "0.0.0.0"  # noqa: S104  its peers are remote


def _leftovers(results: dict[SshHost, Any], key: str) -> list[str]:
    """List what each host's result has under `key`, or the error of a host that could not be reached."""
    descriptions = []
    for host, result in results.items():
        if isinstance(result, LabError):
            descriptions.append(f"leftovers on {host.where}: {result}")
        else:
            descriptions += [f"{item} on {host.where}" for item in result[key]]
    return descriptions
