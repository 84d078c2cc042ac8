"""A node's command, environment and files, with the placeholders replaced.

    {node}           the node's name
    {state}          its state directory, which survives restarts
    {files}          the directory of its `files`
    {volume:NAME}    the directory of a volume that it mounts
    {host}           the address on which it should listen
    {port}           its first port; {port:NAME} is the port with that name
    {address}        the `host:port` that other nodes dial to reach it
    {address:NODE}   the `host:port` that it dials to reach another node
    {python}         the Python interpreter on its machine

Other text in braces is left as it is.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from laila.errors import BadConfig
from laila.lab.drivers.capabilities import SDK_VARIABLE
from laila.lab.topology import FileSpec, NodeSpec, Topology
from laila.trust.secret import new_secret

CONTAINER_STATE_DIR = "/var/lib/node"
"""The state directory in a container, unless the node names another."""
_PLACEHOLDER = re.compile(r"\{([a-z]+)(?::([a-z][a-z0-9-]*))?\}")


@dataclass(frozen=True, slots=True)
class Layout:
    """Where a driver has put a node. The defaults suit a container."""

    files: str
    peer_address: Callable[[str], str]
    """Returns the address at which this node reaches a node."""
    state: str = ""
    volumes: Mapping[str, str] = field(default_factory=dict)
    """The directories of volumes that are not at their usual mount points."""
    ports: Mapping[str, int] = field(default_factory=dict)
    """The ports that do not have the numbers which the node declares."""
    host: str = "0.0.0.0"  # noqa: S104  its peers are elsewhere
    address: str = ""
    """The address that the node advertises, if it differs from `peer_address`."""
    python: str = "python3"


class NodeFile(NamedTuple):
    data: bytes
    executable: bool = False


def container_state(node: NodeSpec) -> str:
    """Return the state directory of a node in a container that the lab creates."""
    return node.state or CONTAINER_STATE_DIR


def command(topology: Topology, name: str, layout: Layout) -> list[str]:
    """Return a node's command. Raises BadConfig for a placeholder that names an unknown port, volume or node."""
    return [_expand(argument, topology, name, layout) for argument in topology.node(name).command]


def environment(topology: Topology, name: str, layout: Layout) -> dict[str, str]:
    """Return a node's environment variables. Raises as `command` does."""
    variables = topology.node(name).environment
    return {key: _expand(value, topology, name, layout) for key, value in variables.items()}


def sdk_environment(own: Mapping[str, str | None], path: str) -> dict[str, str]:
    """Return the variable that sends the Antithesis SDK's output to a file, unless a service has set it to ''."""
    return {} if own.get(SDK_VARIABLE) == "" else {SDK_VARIABLE: path}


def _expand(text: str, topology: Topology, name: str, layout: Layout) -> str:
    node = topology.node(name)
    ports = {**node.ports, **layout.ports}
    named: Mapping[str, Mapping[str, object]] = {
        "port": ports,
        "volume": {**{volume.name: volume.at for volume in topology.volumes_of(name)}, **layout.volumes},
    }
    plain = {
        "node": name,
        "state": layout.state or container_state(node),
        "files": layout.files,
        "host": layout.host,
        "python": layout.python,
    }

    def value(match: re.Match[str]) -> str:
        kind = match[1]
        key = match[2]
        if kind == "address":
            if not topology.node(key or name).ports:
                raise BadConfig(f"node {name!r} uses {match[0]}, but {key or name} has no `ports`")
            return layout.peer_address(key) if key else layout.address or layout.peer_address(name)
        if kind not in named:
            return match[0] if key else plain.get(kind, match[0])
        if kind == "port" and not key:
            key = next(iter(ports), "")
        if key not in named[kind]:
            raise BadConfig(
                f"node {name!r} uses {match[0]}, but its {kind}s are: {', '.join(named[kind]) or 'none'}"
            )
        return str(named[kind][key])

    return _PLACEHOLDER.sub(value, text)


class RunFiles:
    """The contents of the nodes' files in one run. Each random token is generated when it is first needed."""

    def __init__(self) -> None:
        self._tokens: dict[str, NodeFile] = {}

    def token(self, name: str) -> NodeFile:
        return self._tokens.setdefault(name, NodeFile(f"{new_secret()}\n".encode()))

    def of(self, node: NodeSpec) -> dict[str, NodeFile]:
        """Return a node's files by name. Raises BadConfig if one cannot be read."""
        return self.read(node.files, f"node {node.name!r}")

    def read(self, files: Iterable[FileSpec], owner: str) -> dict[str, NodeFile]:
        """Return the contents of these files by name. Raises BadConfig, naming their `owner`."""
        return {file.name: self.token(file.random) if file.random else _read(owner, file) for file in files}


def _read(owner: str, file: FileSpec) -> NodeFile:
    try:
        return NodeFile(Path(file.source).read_bytes(), os.access(file.source, os.X_OK))
    except OSError as error:
        raise BadConfig(f"cannot read the file {file.source} of {owner}: {error.strerror}") from error
