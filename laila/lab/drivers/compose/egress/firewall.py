"""Confines the copy of a compose project, with rules for its bridges on the engine's machine.

Rules in a container's own network could come only after its first process has started. Those on the bridges are there
before any container starts, and hold for restarts, for one-shot services and for `docker compose run`. No service can
change them. A container in the host's network, the *guard*, installs them, so the lab needs no root and the engine may
be anywhere.

A reboot removes the rules, and the engine then starts services by their restart policies. So every service mounts a
directory that exists only in memory, and only once the rules do. Without it, the engine cannot start the service.
"""

from __future__ import annotations

import ipaddress
import json
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, record
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.egress import name_servers, rules
from laila.lab.drivers.compose.egress.rules import NameServer, Opening
from laila.lab.drivers.compose.file import Table
from laila.lab.drivers.compose.ports import fixed_ports
from laila.lab.drivers.confinement import WAIVER, Confinement
from laila.lab.drivers.docker import podman
from laila.lab.drivers.docker.containers import run_script
from laila.lab.drivers.docker.engine import UNDO_LABEL, is_rootless
from laila.lab.drivers.docker.fault_image import FAULTS
from laila.lab.drivers.docker.run_engine import FIREWALL_DIR, RunEngine
from laila.lab.topology.destinations import Destination

_FACT = "firewall"
_MARKER = "laila-lab-firewall"
_HOST = "laila-lab-host"
"""The guard's name for the address that services know as `host-gateway`."""
_HOST_ENTRY = re.compile(r"([^=:]+)[=:]\[?(.*?)\]?")
_RESOLVE = """
import json, socket, sys
def addresses(name):
    try:
        return sorted({entry[4][0] for entry in socket.getaddrinfo(name, None)})
    except socket.gaierror:
        return []
print(json.dumps({name: addresses(name) for name in sys.argv[1:]}))
"""


class Firewall(Confinement):
    """The rules of one run. Call `adapt` before compose creates the project, and `install` after that.

    `RunEngine.remove` removes them. Methods raise LabError.
    """

    def __init__(self, driver: Driver, engine: RunEngine, project: str) -> None:
        self._driver = driver
        self._engine = engine
        self._prefix = compose_file.bridge_prefix(project)
        self._guard = engine.name("firewall.guard")
        self._openings: list[Opening | NameServer] | None = None
        """None if the project needs no rules."""

    def adapt(self, table: Table) -> None:
        """Start the guard, and make the services of an adapted table depend on its rules. Raises BadConfig too."""
        networks = _own_bridges(table)
        if not networks or self._driver.topology.reaches_everything:
            return
        client = self._engine.client
        if podman.version(client) and is_rootless(client.info()):
            # Its bridges are in a namespace that no container can enter. Nothing else is in there.
            if all(network.get("internal") for network in networks):
                return
            raise LabError(
                "with rootless podman, the lab cannot keep the copy from reaching your real systems: give all its "
                f"networks `internal: true`, or use another engine; {WAIVER}"
            )
        destinations = self._driver.topology.destinations
        names = [one.host for one in destinations if one.network is None]
        hosts = [f"{name}:{address}" for name, address in _extra_hosts(table) if name in names]
        if fixed_ports(table):
            names.append(_HOST)
            hosts.append(f"{_HOST}:host-gateway")
        marker = self._start_guard(sorted(set(hosts)))
        addresses = self._resolve(names)
        self._openings = [
            *name_servers.needed(client, self._run("cat /etc/resolv.conf")),
            *_own_ports(table, addresses.pop(_HOST, ())),
            *_named(destinations, addresses),
        ]
        table["volumes"][_MARKER] = {"name": marker, "external": True}
        for service in table["services"].values():
            compose_file.mount(table, service, _MARKER, FIREWALL_DIR, read_only=True, volume={"nocopy": True})
            _pin(service, addresses)

    def install(self) -> None:
        """Install the rules, upon which the services can start."""
        if self._openings is None:
            return
        script = rules.install_script(self._prefix, self._openings)
        if not podman.version(self._engine.client):  # it creates a bridge when the first container starts
            script = f"{_bridge_check(self._prefix, self._engine.client.info())}\n{script}"
        try:
            self._run(f"{script}mkdir {FIREWALL_DIR}/installed")
        except LabError as error:
            raise _cannot_block(error) from error
        record(self._driver, **{_FACT: True})

    def blocked(self) -> Sequence[str]:
        if not self._driver.run.facts.get(_FACT):
            return []
        try:
            return rules.refused(self._run(rules.listing_script(self._prefix)))
        except LabError as error:
            raise LabError(f"the firewall of this lab is gone ({error}); start a new run") from error

    def _start_guard(self, hosts: Sequence[str]) -> str:
        """Start the guard, and return the name of the volume that can be mounted only while the rules exist."""
        engine = self._engine

        def start() -> str:
            memory = engine.create_volume("firewall", {"type": "tmpfs", "device": "tmpfs"})
            engine.client.containers.create(
                FAULTS.name,
                name=self._guard,
                labels=engine.labels(**{UNDO_LABEL: rules.removal_script(self._prefix)}),
                network_mode="host",
                userns_mode="host",  # with userns-remap, the engine allows the host's network only like this
                extra_hosts=list(hosts),
                volumes=[f"{memory}:{FIREWALL_DIR}"],
                cap_drop=["ALL"],
                cap_add=["NET_ADMIN", "NET_RAW"],  # older versions of iptables need NET_RAW
                security_opt=["no-new-privileges"],
            ).start()
            directory = engine.client.volumes.get(memory).attrs["Mountpoint"]
            options = {"type": "none", "o": "bind", "device": f"{directory}/installed"}
            return engine.create_volume("firewall-is-installed", options)

        try:
            engine.ensure_image(FAULTS)
            return engine.request("start the container of the firewall", start)
        except LabError as error:
            raise _cannot_block(error) from error

    def _run(self, script: str, *arguments: str) -> str:
        api = self._engine.client.api
        return self._engine.request(
            "reach the firewall", lambda: run_script(api, self._guard, script, *arguments)
        )

    def _resolve(self, names: Sequence[str]) -> dict[str, list[str]]:
        """Look names up on the engine's machine, which may know other ones than this."""
        if not names:
            return {}
        addresses: dict[str, list[str]] = json.loads(self._run('exec python3 -BIS -c "$@"', _RESOLVE, *names))
        if unknown := [name for name in names if not addresses[name]]:
            raise BadConfig(
                f"reachable: the engine's machine finds no address for {unknown[0]}; correct the name"
            )
        return addresses


def _bridge_check(prefix: str, info: Mapping[str, Any]) -> str:
    """Return a shell command that fails if the guard does not see the run's bridges, so that no rule would apply."""
    problem = "the bridges of the engine are not in the network of its host"
    if is_rootless(info):
        problem += (
            "; start rootless Docker 29.5 or later with DOCKERD_ROOTLESS_ROOTLESSKIT_DETACH_NETNS=false"
        )
    return f"grep -q {prefix} /proc/net/dev || {{ echo {shlex.quote(problem)} >&2; exit 1; }}"


def _cannot_block(error: LabError) -> LabError:
    return LabError(
        f"the lab cannot keep the copy from reaching your real systems, so it has started nothing: {error}. It needs "
        f"a container with NET_ADMIN in the network of the engine's machine; {WAIVER}"
    )


def _own_bridges(table: Table) -> list[Table]:
    """Return the bridge networks that compose creates for the project."""
    used = {key for service in table["services"].values() for key in service.get("networks") or ()}
    return [table["networks"][key] for key in used if compose_file.is_own_bridge(table["networks"][key])]


def _extra_hosts(table: Table) -> Iterator[tuple[str, str]]:
    for service in table["services"].values():
        yield from _hosts_of(service)


def _hosts_of(service: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for entry in service.get("extra_hosts") or ():
        if match := _HOST_ENTRY.fullmatch(entry):
            yield match[1].lower(), match[2]


def _pin(service: Table, addresses: Mapping[str, Sequence[str]]) -> None:
    """Give a service the addresses that the rules allow for each name. Its own lookup might return other ones."""
    own = {name for name, _ in _hosts_of(service)}
    pinned = [f"{name}={one}" for name in addresses if name not in own for one in addresses[name]]
    if pinned and service.get("networks"):
        service["extra_hosts"] = [*service.get("extra_hosts", ()), *pinned]


def _named(destinations: Sequence[Destination], addresses: Mapping[str, Sequence[str]]) -> Iterator[Opening]:
    for destination in destinations:
        for address in addresses.get(destination.host, [destination.host]):
            yield Opening(ipaddress.ip_network(address), destination.port)


def _own_ports(table: Table, gateways: Sequence[str]) -> Iterator[Opening]:
    """The fixed host ports that the project keeps lead back into it. The lab makes sure that nobody else has them."""
    for port in fixed_ports(table):
        networks = [None, *map(ipaddress.ip_network, gateways)]
        if port.host_ip and not ipaddress.ip_address(port.host_ip).is_unspecified:
            networks = [ipaddress.ip_network(port.host_ip)]
        for number in port.numbers:
            yield from (Opening(network, number, [port.protocol]) for network in networks)
