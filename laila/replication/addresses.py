"""The locations of replicas: directories, and `laila://NODE/STORE` for those that nodes serve.

Directories and nodes do not mix. One path is a different directory on each machine, so that member would exist several
times.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from urllib.parse import quote, unquote

from laila.errors import BadConfig
from laila.system.files.home import expanded
from laila.system.host_port import split_address

Location = str | os.PathLike[str]
SCHEME = "laila://"
DEFAULT_STORE = "store"
_HOST_PORT = re.compile(r"[^/]+:[0-9]{2,5}(/[^/]*)?")


def address_of(location: Location) -> str:
    """Return the string that names a location in a membership. Raises BadConfig."""
    text = os.fspath(location) if isinstance(location, str | os.PathLike) else ""
    if not isinstance(text, str) or not text or "\0" in text or text.startswith("pool:"):
        raise BadConfig(
            f"{location!r} is not the location of a replica; use a directory, or {SCHEME}NODE/STORE"
        )
    if text.startswith(SCHEME):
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
    return os.path.normpath(expanded(text).absolute())


def addresses_of(locations: Sequence[Location]) -> list[str]:
    """Return the addresses of a list of replicas: all nodes, or all directories. Raises BadConfig."""
    if isinstance(locations, str | bytes) or not isinstance(locations, Sequence) or not locations:
        raise BadConfig(
            "expected a list of replicas, such as ['/data/primary', '/data/backup1', '/data/backup2'], not "
            f"{locations!r}"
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
    node, _, store = address.removeprefix(SCHEME).rstrip("/").partition("/")
    if not node or "/" in store or "@" in node:
        raise BadConfig(f"this is not a replica's address; write it like {SCHEME}node1:7400/{DEFAULT_STORE}")
    node = unquote(node)
    if ":" in node:
        split_address(node)
    return node, store or DEFAULT_STORE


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
