"""The addresses of nodes, and the locations of replicas. Every class and command parses `laila://` here.

    laila://node1:7400,node2:7400,node3:7400/cluster        a pool of these nodes
    laila://node1:7400,node2:7400,node3:7400/store          their replicas
    laila://node1:7400,node2:7400,node3:7400/cluster/shop   the part of either that belongs to one application

A membership records each replica by itself: as such an address with one node, or as a directory. Directories and nodes
do not mix. One path is a different directory on each machine, so that member would exist several times.
"""

from __future__ import annotations

import ipaddress
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from urllib.parse import quote, unquote

from laila.errors import BadConfig
from laila.servers.store_argument import StoreArgument
from laila.system.files.paths import expanded
from laila.system.host_port import split_address
from laila.system.name_rules import check_application_name

Location = str | os.PathLike[str]
Replicas = str | Sequence[Location]
"""The address of nodes, or a list of such addresses or of directories."""
SCHEME = "laila://"
OWN = f"{SCHEME}self/"
"""The address of a node's own member, which it reaches without a link."""
DEFAULT_STORE = "store"
DEFAULT_POOL = "cluster"
_HOST_PORT = re.compile(r"[^/]+:[0-9]{2,5}(/[^/]*)?")
_EXAMPLE = f"{SCHEME}node1:7400,node2:7400,node3:7400"


@dataclass(frozen=True, slots=True)
class NodesAddress:
    """A parsed `laila://NODE[,NODE…][/NAME[/APPLICATION]]`.

    Attributes:
        nodes: Each is HOST:PORT, or the name of a peer.
        name: The name of a pool or of a replica on those nodes.
        application: The application that has entries, a store, agents and locks of its own there, or "".
    """

    nodes: tuple[str, ...]
    name: str
    application: str = ""

    @classmethod
    def parse(cls, text: str, default_name: str) -> NodesAddress:
        """Parse an address. Raises BadConfig, whose message has no password."""
        if "@" in text or "?" in text:
            raise BadConfig(
                f"an address of nodes has no login and no options; write it like {_EXAMPLE}/{default_name}, and name "
                "the credential in LAILA_SECRET_FILE"
            )
        if f",{SCHEME}" in text.replace(" ", ""):
            raise BadConfig(f"list all nodes in one address: {_joined(text, default_name)}")
        hosts, *path = text.removeprefix(SCHEME).rstrip("/").split("/")
        nodes = tuple(unquote(node.strip()) for node in hosts.split(","))
        if not all(nodes) or not all(path) or len(path) > 2:
            raise BadConfig(f"this is not an address of nodes; write it like {_EXAMPLE}/{default_name}")
        for node in nodes:
            if ":" in node:
                split_address(node)
        address = cls(nodes, *path) if path else cls(nodes, default_name)
        if address.application:
            check_application_name(address.application)
        return address

    def members(self) -> list[str]:
        """Return one address for each node, without the application."""
        return [node_address(node, self.name) for node in self.nodes]

    def require_ports(self) -> None:
        """Raise BadConfig for a node without a port. Only a program that is its peer already can resolve that."""
        for node in self.nodes:
            if ":" not in node:
                raise BadConfig(f"the node {node!r} has no port; use {SCHEME}HOST:PORT/{self.name}")

    def __str__(self) -> str:
        hosts = ",".join(quote(node, safe=":[]") for node in self.nodes)
        return f"{SCHEME}{hosts}/{self.name}/{self.application}".removesuffix("/")


def _joined(addresses: str, default_name: str) -> NodesAddress:
    parsed = [
        NodesAddress.parse(text, default_name)
        for text in addresses.replace(" ", "").rstrip(",").split(f",{SCHEME}")
    ]
    return replace(parsed[0], nodes=tuple(node for address in parsed for node in address.nodes))


def joined_address(replicas: Sequence[str]) -> str:
    """Return the addresses of replicas as one value of `--store`."""
    text = ",".join(replicas)
    return str(_joined(text, DEFAULT_STORE)) if is_node(text) else text


def replicas_command(replicas: Sequence[str], action: str, *arguments: str) -> str:
    """Return `laila replicas ACTION` for these replicas, as a message advises it."""
    if OWN in replicas:  # the message goes to a client, which may know the nodes by any address
        return f"`{shlex.join(['laila', 'replicas', *action.split(), *arguments])}` on one of the nodes"
    return StoreArgument(joined_address(replicas)).command(f"replicas {action}", *arguments)


def address_of(location: Location) -> str:
    """Return the string that names a location in a membership. Raises BadConfig."""
    text = os.fspath(location) if isinstance(location, str | os.PathLike) else ""
    if not isinstance(text, str) or not text or "\0" in text or text.startswith("pool:"):
        raise BadConfig(
            f"{location!r} is not the location of a replica; use a directory, or {SCHEME}NODE/STORE"
        )
    if is_node(text):
        return node_address(*split_node(text))
    if "://" in text:
        raise BadConfig(
            f"replicas do not support {text.partition('://')[0]}://; use a directory, or {SCHEME}NODE/STORE"
        )
    if isinstance(location, str) and _HOST_PORT.fullmatch(text) and not Path(text).is_dir():
        # As directories, all "replicas" would silently be on this machine.
        raise BadConfig(
            f"{text!r} looks like a node's address; write {SCHEME}{text} for its replica, or ./{text} for a directory"
        )
    if isinstance(location, str) and "," in text and not Path(text).is_dir():
        raise BadConfig(
            f"{text!r} looks like several replicas; split it at its commas, or pass a Path for one"
        )
    return os.path.normpath(expanded(text).absolute())


def listed_replicas(replicas: Replicas) -> tuple[list[Location], str]:
    """Return one location for each replica, and the application that the addresses name, or "". Raises BadConfig."""
    if isinstance(replicas, str) and is_node(replicas):
        replicas = [replicas]
    if isinstance(replicas, str | bytes) or not isinstance(replicas, Sequence) or not replicas:
        shown = (
            f"{replicas.partition('://')[0]}://…"
            if isinstance(replicas, str) and "://" in replicas
            else replicas
        )
        raise BadConfig(
            f"expected an address like {_EXAMPLE}/{DEFAULT_STORE}, or a list of replicas like "
            f"['/data/primary', '/data/backup1', '/data/backup2'], not {shown!r}"
        )
    locations: list[Location] = []
    applications = set()
    for location in replicas:
        if isinstance(location, str) and is_node(location):
            address = NodesAddress.parse(location, DEFAULT_STORE)
            applications.add(address.application)
            is_one_member = len(address.nodes) == 1 and not address.application
            locations += [location] if is_one_member else address.members()
        else:
            locations.append(location)
    if len(applications) > 1:
        raise BadConfig("these addresses name different applications; list all nodes in one address")
    return locations, "".join(applications)


def addresses_of(replicas: Replicas) -> list[str]:
    """Return the address of each replica: all are nodes, or all directories. Raises BadConfig."""
    locations, application = listed_replicas(replicas)
    if application:
        raise BadConfig(
            f"members and entries belong to the whole store, not to the application {application!r}; remove "
            f"/{application} from the address"
        )
    addresses = list(map(address_of, locations))
    if len(set(addresses)) < len(addresses):
        raise BadConfig("a replica is listed twice; each replica needs its own location")
    if len(set(map(is_node, addresses))) > 1:
        raise BadConfig(
            "the replicas of a store are either all nodes or all directories, because one path is a different "
            "directory on each machine; let a node serve the directory"
        )
    return addresses


def check_member_address(address: str, *, node: bool) -> None:
    """Raise BadConfig unless a membership of nodes, or else one of directories, may have this address."""
    if is_node(address) != node or address_of(address) != address:
        raise BadConfig(f"{address!r:.200} is not the address of a {'node' if node else 'directory'}")


def is_node(address: str) -> bool:
    return address.startswith(SCHEME)


def node_address(node: str, store: str) -> str:
    return f"{SCHEME}{quote(node, safe=':[]')}/{store}"


@lru_cache(maxsize=256)
def split_node(address: str) -> tuple[str, str]:
    """Return the node, as HOST:PORT or a peer's name, and the name of its replica. Raises BadConfig."""
    parsed = NodesAddress.parse(address, DEFAULT_STORE)
    if len(parsed.nodes) > 1 or parsed.application:
        raise BadConfig(f"expected the address of one replica, such as {parsed.members()[0]}")
    return parsed.nodes[0], parsed.name


def is_usable(advertised: str, address: str) -> bool:
    """Whether a member that was reached at `address` is recorded at the address that it advertises."""
    return bool(advertised) and (is_loopback(address) or not is_loopback(advertised))


def is_loopback(address: str) -> bool:
    node = split_node(address)[0]
    host = split_address(node)[0] if ":" in node else ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
