"""Finds the fixed host ports of a compose file that its own services may dial.

A run normally publishes on free ports, so that it can run next to the user's own stack. A service that dials the host
on a fixed port would then reach that stack. So if the file refers to the host, the run keeps the fixed ports, and fails
if one of them is in use. The search errs towards keeping them: a false positive only costs a refusal to start.

Redirecting the ports instead would need rules in a container before its first process starts, or in the host's
firewall.
"""

from __future__ import annotations

import errno
import ipaddress
import itertools
import json
import os
import re
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from socket import gethostname
from typing import Any

from laila.lab.drivers.compose.file import PROJECT_LABEL, Table, is_fixed, own_names
from laila.lab.drivers.docker.engine import RUN_LABEL
from laila.system.files.shipped import PACKAGE

_HOST_NAMES = (
    "host-gateway",
    "host.docker.internal",
    "gateway.docker.internal",
    "host.containers.internal",
    "host.lima.internal",
    "172.17.0.1",
)
"""What containers call their host with Docker, podman and Lima; the last one is on Docker's default bridge."""
_IPV4 = re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?![\w.])")
_NAME_AND_PORT = re.compile(r"(?<![\w.-])([\w.-]+):(\d+)\b")
_ADVERTISED = re.compile(r'(?i)(?:advertis|announce)[^"]*(?:"[:,] "[^"]*)?')
"""A setting such as KAFKA_ADVERTISED_LISTENERS with its value, in JSON."""
_NOT_SETTINGS = ("image", "build", "ports", "volumes", "networks")
"""Keys of a service that hold names and addresses, but none that it dials."""
_SKIPPED = ("node_modules", "site-packages", "lab-runs")
"""Directories of libraries and of the lab's own reports, which say nothing about what a service dials."""
_MAX_FILES = 5000
"""Maximum number of files that are searched in one directory tree."""
_MAX_FILE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class FixedPort:
    """An entry of `ports` that specifies its host port."""

    service: str
    protocol: str
    published: str
    """A port, or a range such as `8000-8002`."""
    host_ip: str = ""

    @property
    def numbers(self) -> range:
        first, _, last = self.published.partition("-")
        return range(int(first), int(last or first) + 1)


def fixed_ports(table: Table) -> list[FixedPort]:
    """The fixed host ports of all services."""
    return [
        FixedPort(name, port.get("protocol", "tcp"), str(port["published"]), port.get("host_ip", ""))
        for name, service in table["services"].items()
        for port in service.get("ports") or ()
        if is_fixed(port)
    ]


def host_reference(table: Table, directory: str, engine_host: str = "") -> str:
    """Say how a service may reach a fixed host port; empty if nothing suggests that, or if there is no such port.

    `directory` is the project directory, and `engine_host` is the engine's machine if it is remote.
    """
    if not (ports := {number for port in fixed_ports(table) for number in port.numbers}):
        return ""
    own = own_names(table)
    searched = set[Path]()
    for name, service in table["services"].items():
        if service.get("network_mode") == "host":
            return f"{name} uses the host's network"
        settings = _settings(table, service)
        if reference := _host_in(settings, own, engine_host) or _port_in(settings, ports, own):
            return f"the settings of {name} contain {reference}"
        for file in _files(table, service, Path(directory), searched):
            if reference := _host_in(_read(file), own, engine_host):
                return f"{file}, a file of {name}, contains {reference}"
    return ""


def conflict(client: Any, ports: Sequence[FixedPort], project: str) -> str:
    """Say which of a project's ports is in use, and by whom; empty if all are free.

    Another run of the lab holds its ports even while its nodes are down.
    """
    containers = client.containers.list(all=True, ignore_removed=True)
    others = [container for container in containers if container.labels.get(PROJECT_LABEL) != project]
    for port in ports:
        holders = [f"the container {container.name}" for container in others if _publishes(container, port)]
        if not holders and client.endpoint.socket and any(_in_use(port, number) for number in port.numbers):
            holders = ["another program"]
        if holders:
            return f"{holders[0]} has the host's port {port.published}, which {port.service} publishes"
    return ""


# -- references to the host


def _settings(table: Table, service: Table) -> str:
    """Everything that the compose file tells a service, as one string: environment, commands, hosts, inline configs."""
    configs = [table["configs"][config["source"]].get("content") for config in service.get("configs") or ()]
    settings = {key: value for key, value in service.items() if key not in _NOT_SETTINGS}
    return json.dumps([settings, configs]).replace("\\n", " ")


def _host_in(text: str, own: set[str], engine_host: str) -> str:
    """Find a name or an address of the host in a string; empty if there is none."""
    names = [name for name in (*_HOST_NAMES, engine_host) if name and name in text]
    patterns = [rf"{re.escape(name)}(?!\w)" for name in names]
    if (machine := gethostname().partition(".")[0]) not in {*own, "localhost"} and machine in text:
        # A machine's name may be a common word, so it counts only with a port, or as the whole value of a variable.
        patterns += [rf"{re.escape(machine)}[.\w-]*:\d+", rf'(?<=": "){re.escape(machine)}(?=")']
    for pattern in patterns:
        if match := re.search(rf"(?<![\w.-]){pattern}", text):
            return match[0]
    return next((ip for ip in dict.fromkeys(_IPV4.findall(text)) if _is_local(ip)), "")


def _port_in(text: str, ports: set[int], own: set[str]) -> str:
    """Find an address that has one of these ports and may be the host's, such as `dev.example.com:9092`."""
    for match in _NAME_AND_PORT.finditer(text):
        name = match[1]
        inside = name in own or name.startswith(("127.", "0.0.0.0")) or name.endswith(".localhost")  # noqa: S104
        if int(match[2]) in ports and "." in name and not inside:
            return match[0]
    # A service that advertises a loopback address sends the clients on this machine there.
    for match in _NAME_AND_PORT.finditer(" ".join(_ADVERTISED.findall(text))):
        if int(match[2]) in ports and match[1] in ("localhost", "127.0.0.1"):
            return match[0]
    return ""


def _is_local(text: str) -> bool:
    """Whether this machine has the address on an interface other than loopback, which is tested by binding to it."""
    try:
        address = ipaddress.IPv4Address(text)
        with socket.socket() as probe:
            probe.bind((text, 0))
    except ValueError, OSError:
        return False
    return not (address.is_loopback or address.is_unspecified or address.is_multicast or address.is_reserved)


def _files(table: Table, service: Table, directory: Path, searched: set[Path]) -> Iterator[Path]:
    """Yield the files that a service mounts or is built from. Sources in `searched` are skipped; others are added.

    Mounted directories outside the project, such as `/proc` and `/var/log`, are skipped too.
    """
    sources = [volume["source"] for volume in service["volumes"] if volume.get("type") == "bind"]
    for kind in ("configs", "secrets"):
        sources += [table[kind][reference["source"]].get("file") for reference in service.get(kind) or ()]
    context = (service.get("build") or {}).get("context")
    for source in map(Path, filter(None, (*sources, context))):
        is_directory = os.path.isdir(source)  # noqa: PTH112  Path.is_dir raises without permission
        own = str(source) == context or source.resolve().is_relative_to(directory.resolve())
        if source not in searched and (own or not is_directory):
            searched.add(source)
            yield from itertools.islice(_walk(source), _MAX_FILES) if is_directory else [source]


def _walk(top: Path) -> Iterator[Path]:
    for parent, directories, files in os.walk(top):
        if _is_laila(Path(parent)):
            directories.clear()
            continue
        directories[:] = sorted(name for name in directories if name[0] != "." and name not in _SKIPPED)
        yield from (Path(parent, name) for name in sorted(files) if not name.endswith(".md"))


def _is_laila(directory: Path) -> bool:
    """Whether a directory is laila's package or its checkout. They list names of the host, but dial none."""
    is_checkout = os.path.exists(directory / "images/node/Dockerfile")  # noqa: PTH110  Path raises without permission
    package = directory / PACKAGE.name if is_checkout else directory
    return os.path.exists(package / Path(__file__).relative_to(PACKAGE))  # noqa: PTH110


def _read(file: Path) -> str:
    """The text of a small regular file; empty for anything else, and for a file that only the engine may read."""
    with suppress(OSError):
        if file.is_file() and 0 < file.stat().st_size <= _MAX_FILE_BYTES:
            data = file.read_bytes()
            return "" if b"\0" in data else data.decode("utf-8", "replace")
    return ""


# -- ports in use


def _publishes(container: Any, port: FixedPort) -> bool:
    if RUN_LABEL in container.labels and container.status not in ("running", "paused"):
        published = container.attrs["HostConfig"].get("PortBindings")
    else:
        published = container.attrs["NetworkSettings"].get("Ports")
    return any(
        exposed.endswith(f"/{port.protocol}")
        and binding["HostPort"] in {port.published, *map(str, port.numbers)}
        and _overlap((binding.get("HostIp", ""), port.host_ip))
        for exposed, bindings in (published or {}).items()
        for binding in bindings or ()
    )


def _overlap(addresses: Sequence[str]) -> bool:
    return len(set(addresses)) == 1 or any(address in ("", "0.0.0.0", "::") for address in addresses)  # noqa: S104


def _in_use(port: FixedPort, number: int) -> bool:
    """Whether a program on this machine is using the port."""
    family = socket.AF_INET6 if ":" in port.host_ip else socket.AF_INET
    tcp = port.protocol == "tcp"
    with socket.socket(family, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, tcp)  # closed connections do not count
        try:
            probe.bind((port.host_ip, number))
        except PermissionError:  # a port below 1024, which only the engine may bind
            probe.settimeout(5.0)
            return tcp and probe.connect_ex((port.host_ip or "127.0.0.1", number)) == 0
        except OSError as error:
            return error.errno == errno.EADDRINUSE  # the engine reports other errors
    return False
