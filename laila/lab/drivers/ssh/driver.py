"""Nodes on machines that are reached by SSH: virtual machines and bare metal, each with its own network and files.

Each node runs on the host that the topology names for it, as the user of the login. All files of a run are in
`<home>/laila-lab/<run id>/` on each host: secrets, the nodes' state and logs, and the ids of their processes. So
another command finds everything by the run's record, which names the hosts. Nodes go on when the connection ends. Fault
agents undo their faults when it ends, and when their lease is not renewed for ten seconds.
"""

from __future__ import annotations

import base64
import ipaddress
import platform
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

import laila.lab.drivers.linux.clock_shift as clock_shift
from laila.common.host_port import format_address
from laila.common.line_channel import LineChannel, Program, started
from laila.errors import LabError
from laila.lab.drivers.base import DriverCapabilities, FaultCapability, NodeAddress, NodeState
from laila.lab.drivers.ssh import connection
from laila.lab.drivers.ssh.host import SshHost, SshHosts, SshVolumes
from laila.lab.drivers.supervised import HostedDriver, programs
from laila.lab.run_registry import Run
from laila.lab.topology import Topology
from laila.version import VERSION

_NO_DISKS = "the ssh driver makes no disks on machines that are not its own; use --driver docker or process"
_NO_LIMITS = "the ssh driver limits nothing on machines that are not its own; use --driver docker or process"


class SshDriver(HostedDriver):
    """See the top of this file."""

    name: ClassVar[str] = "ssh"
    capabilities: ClassVar[DriverCapabilities] = DriverCapabilities(resource_limits=False)
    guest = True

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._hosts = SshHosts(topology, run.run_id)
        self._volumes = SshVolumes(topology, self._hosts, run.run_id)
        self._addresses: dict[str, tuple[str, ...]] = {}

    # -- the run

    @classmethod
    def check(cls, topology: Topology) -> None:
        SshHosts(topology, "")
        connection.library()

    def prepare(self) -> None:
        self._hosts.everywhere(_version)  # check all hosts before anything is made on one
        self.note(places={name: self._hosts.of(name).root for name in self.topology.all_names})
        texts = self._new_secrets()
        made = self._hosts.everywhere(lambda host: self._make(host, texts)).values()
        self.note(
            ports={name: pair for found in made for name, pair in found["ports"].items()},
            hindrances={name: why for found in made for name, why in found["hindrances"].items()},
        )
        self._volumes.show_shared()
        if self.topology.clocks:
            self.note(clocks=self._place_clocks())

    def _make(self, host: SshHost, texts: dict[str, str]) -> dict[str, Any]:
        names = self._hosts.names(host)
        return host.ask(
            "make",
            programs=programs(),
            nodes=names,
            secrets={secret: texts[secret] for secret in {self.node(name).secret for name in names}},
            volumes=self._volumes.to_make(host),
            ipv6=any(":" in self._hosts.dialed(name) for name in names),
            timeout=60,
        )

    def _place_clocks(self) -> str:
        """Put the library that shifts clocks on each host. Returns why that failed, else an empty string."""
        if why := clock_shift.missing():
            return why
        here = platform.machine()
        if others := [host.where for host in self._hosts if host.hello()["machine"] != here]:
            return f"the library that shifts clocks is built for {here}, which {', '.join(others)} is not"
        data = base64.b64encode(clock_shift.library()).decode()
        self._hosts.everywhere(lambda host: host.ask("put", path=clock_shift.LIBRARY, data=data))
        return ""

    def remove(self) -> list[str]:
        if "places" not in self.run.facts:
            return []  # nothing was made anywhere
        sudo = bool(self.run.facts.get("sudo"))
        ended = self._hosts.tried(lambda host: host.ask("end_all", sudo=sudo, timeout=60))
        reached = [host for host, found in ended.items() if not isinstance(found, LabError)]
        cleared = self._hosts.tried(
            lambda host: host.ask("clear", volumes=self._volumes.outside(host), timeout=60), reached
        )
        return _left(ended, "left") + _left(cleared, "left")

    def remains(self) -> list[str]:
        if "places" not in self.run.facts:
            return []
        found = self._hosts.tried(lambda host: host.ask("remains", volumes=self._volumes.outside(host)))
        return sorted(_left(found, "found"))

    def close(self) -> None:
        """Close the connections; nodes go on."""
        for host in self._hosts:
            host.close()

    # -- one node

    def address(self, name: str) -> NodeAddress:
        """See Driver.address. The address for this machine; `door` returns the one for peers."""
        return NodeAddress(self._hosts.spec(name).address, *self._ports(name))

    def door(self, name: str, seen_from: str = "") -> str:
        return format_address(self._hosts.dialed(name), self._ports(name)[0])

    # -- for faults

    def reached(self, name: str) -> bool:
        """See Driver.reached. Faults are in the node's machine, which stays when the node ends."""
        return self.state(name) is not NodeState.ABSENT

    @property
    def _levers(self) -> Mapping[FaultCapability, str | Callable[[], str]]:
        return {
            FaultCapability.PACKETS: lambda: self.lacks("drop"),
            FaultCapability.MOUNTS: lambda: self._hindered("mounts"),
            FaultCapability.CLOCK: lambda: clock_shift.lever(self),
            FaultCapability.DISK: _NO_DISKS,
            FaultCapability.LIMITS: _NO_LIMITS,
        }

    def lacks(self, feature: str) -> str:
        for host in self._hosts:
            names = [name for name in self.topology.names if self._hosts.of(name) is host]
            if len(names) > 1:
                both = " and ".join(names)
                return f"{both} are on one machine, {host.where}: packets between them cannot be told apart"
        return self._hindered(feature)

    def _hindered(self, feature: str) -> str:
        """Why agents lack `mounts` or a packet feature, with the first such host; empty when they have it."""
        nodes_hosts = dict.fromkeys(self._hosts.of(name) for name in self.topology.names)
        for host, powers in self._hosts.tried(lambda host: host.powers(), nodes_hosts).items():
            if isinstance(powers, LabError):
                return str(powers)
            if not powers["root"]:
                return _without_root(host, powers["why"])
            lacks = {**powers["lacks"], "mounts": "" if powers["mounts"] else "root may not mount there"}
            if said := lacks.get(feature):
                return f"{host.where}: {said}"
        return ""

    def ips(self, name: str) -> tuple[str, ...]:
        """See Driver.ips. The addresses to which the other nodes resolve its name, and those from which it dials
        them.
        """
        if name not in self._addresses:
            others = [other for other in self.topology.names if other != name]
            targets = [ip for other in others for ip in self._resolved(other, by=name)]
            found = {
                *self._resolved(name, by=others[0]),
                *self._hosts.of(name).ask("sources", targets=targets)["ips"],
            }
            known = sorted(str(ipaddress.ip_address(ip.partition("%")[0])) for ip in found)
            self._addresses[name] = tuple(known)
        return self._addresses[name]

    def _resolved(self, name: str, by: str) -> list[str]:
        """The addresses of a node's door, as another node's host knows them."""
        return list(self._hosts.of(by).ask("resolve", host=self._hosts.dialed(name))["ips"])

    def agent(self, name: str) -> LineChannel:
        """See Driver.agent. Its faults affect the whole host, and it has a lease of ten seconds."""
        root, host = self._root(name), self._hosts.of(name)
        if why := self.lever(FaultCapability.PACKETS):
            raise LabError(f"no fault agent for {name}: {why}")
        if host.powers()["sudo"] and not self.run.facts.get("sudo"):
            self.note(sudo=True)  # `remove` then ends the agent with sudo too
        return LineChannel(host.agent(root, mounts=host.powers()["mounts"]))

    # -- beside a node

    def _beside(self, name: str, marks: Mapping[str, str], argv: Sequence[str], stdin: bool) -> Program:
        program = f"{self._root(name)}/supervisor.py"
        return started(self._hosts.of(name).python(marks, program, "beside", name, *argv))

    def volume_path(self, name: str, volume: str) -> str:
        return self._volumes.place(self.volume(name, volume), self._root(name))

    def describe(self) -> dict[str, str]:
        found = self._hosts.everywhere(lambda host: (host.hello(), _version(host)))
        described = {"nodes are": "processes on machines that are reached by SSH"}
        for host, (hello, version) in found.items():
            python = ".".join(map(str, hello["version"]))
            told = (
                f"laila {version}, Python {python}, {hello['system']} {hello['kernel']} ({hello['machine']})"
            )
            described[" and ".join(self._hosts.names(host))] = f"{host.where}: {told}"
        versions = {version for _, version in found.values()} | {VERSION}
        if len(versions) > 1:
            described["versions differ"] = f"{', '.join(sorted(versions))}; this machine has {VERSION}"
        return described

    # -- inside

    def _ask(self, name: str, op: str, **words: Any) -> dict[str, Any]:
        self._root(name)
        return self._hosts.of(name).ask(op, node=name, **words)

    def _root(self, name: str) -> str:
        """This run's directory on the node's host."""
        self.node(name)
        places = self.run.facts.get("places")
        if places is None:
            raise LabError(f"nothing was made for {name} yet: prepare the run first")
        return str(places[name])

    def _interface(self, name: str) -> str:
        return "[::]" if ":" in self._hosts.dialed(name) else "0.0.0.0"  # noqa: S104  its peers are elsewhere


def _version(host: SshHost) -> str:
    """The version of laila on a host. Raises LabError that says how to install it."""
    if (system := host.hello()["system"]) != "Linux":
        raise LabError(f"{host.where} is {system}; the ssh driver works with Linux")
    try:
        return str(host.ask("laila", timeout=90)["version"])
    except LabError as error:
        how = (
            f"install it there (pip install laila-kit=={VERSION}), or name the Python that has it by `python`"
        )
        raise LabError(f"{error}; {how}") from error


def _without_root(host: SshHost, why: str) -> str:
    """Say why a user cannot become root, and what to do. `why` is the error of sudo."""
    user = host.spec.user
    rule = f"Defaults:{user} !requiretty" if "must have a tty" in why else f"{user} ALL=(ALL) NOPASSWD: ALL"
    return (
        f"{host.where} is not root, and cannot use sudo ({why}): log in as root, or put `{rule}` into "
        f"/etc/sudoers.d/{user}"
    )


def _left(told: dict[SshHost, Any], word: str) -> list[str]:
    """The things that are left on every host, or the error of a host that was not reached."""
    found = []
    for host, answer in told.items():
        if isinstance(answer, LabError):
            found.append(f"remains on {host.where}: {answer}")
        else:
            found += [f"{one} on {host.where}" for one in answer[word]]
    return found
