"""The ways out of a compose project that lead past the firewall, which sees only the project's own bridges."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from laila.lab.drivers.compose.egress import sockets
from laila.lab.drivers.compose.file import Table, outside_containers

_DEFAULT_BRIDGE = "laila-lab-bridge"
_ENGINE_SOCKETS = ("/run/docker.sock", "/var/run/docker.sock", "/run/podman/podman.sock")


def find(table: Table, directory: str, engine_socket: str) -> dict[str, str]:
    """Describe the first way out of each service that has one. `directory` is that of the project."""
    found = {}
    for name, service in table["services"].items():
        ways = [*_in_settings(table, service), *_in_mounts(table, name, Path(directory), engine_socket)]
        if ways:
            found[name] = ways[0]
    return found


def remaining_sockets(table: Table, directory: str, volumes: Mapping[str, str]) -> dict[str, str]:
    """Describe the sockets that services still reach once the user's files have got their overlays.

    `volumes` has the directories of the user's own volumes that the table still mounts.
    """
    found = [*sockets.in_project(table, directory), *sockets.in_volumes(table, volumes)]
    return {name: f"mounts a folder that holds the socket {socket}" for name, socket in found}


def leave_default_bridge(table: Table) -> None:
    """Move the services on the default bridge, which other containers share, to a network of the run."""
    for service in table["services"].values():
        if service.get("network_mode") in ("bridge", "default"):
            del service["network_mode"]
            service["networks"] = {_DEFAULT_BRIDGE: None}
            table.setdefault("networks", {})[_DEFAULT_BRIDGE] = {}


def _in_settings(table: Table, service: Table) -> Iterator[str]:
    for setting in outside_containers(service):
        yield f"has `{setting}`, a container that is not the lab's"
    mode = service.get("network_mode") or "bridge"
    if mode not in ("bridge", "default", "none") and not mode.startswith("service:"):
        yield f"has `network_mode: {mode}`"
    for key in service.get("networks") or ():
        network = table["networks"][key] or {}
        if network.get("driver", "bridge") != "bridge" and not network.get("external"):
            yield f"is on the {network['driver']} network {key}"
    if "provider" in service:
        yield "is created by a provider, which runs on this machine"
    if service.get("use_api_socket"):
        yield "has `use_api_socket`"
    capabilities = {name.upper().removeprefix("CAP_") for name in service.get("cap_add") or ()}
    if service.get("pid") == "host" and (service.get("privileged") or capabilities & {"ALL", "SYS_ADMIN"}):
        yield "has `pid: host` and the privileges to enter the host's network"


def _in_mounts(table: Table, name: str, project: Path, engine_socket: str) -> Iterator[str]:
    """A socket accepts connections also through a read-only mount."""
    engine_sockets = [Path(path).resolve() for path in (*_ENGINE_SOCKETS, engine_socket) if path]
    for path in sockets.host_paths(table, name):
        if path.suffix == ".sock" or sockets.is_socket(path):  # an engine on another machine has other files
            yield f"mounts the socket {path}"
        elif any(path in socket.parents for socket in engine_sockets):
            yield f"mounts {path}, which holds the engine's socket"
        elif path.is_relative_to(project.resolve()):
            continue  # it depends on how the copy mounts it, which `remaining_sockets` knows
        elif socket := next(sockets.below(path), None):
            yield f"mounts {path}, which holds the socket {socket.relative_to(path)}"
