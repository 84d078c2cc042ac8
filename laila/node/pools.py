"""The configuration of a node's pools, and how they are opened.

A pool in a server has an address. An address with a password is read only from a file and is never shown, because every
user of the machine may see arguments, environment variables and printed output.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.errors import BadConfig
from laila.net.limits import memory
from laila.node.settings import (
    alternatives,
    checked_name,
    distinct,
    items,
    kind_of,
    named,
    path,
    quantity,
    text_of,
    within,
)
from laila.pools.schemes import SERVER_KINDS, open_server_pool
from laila.replication.addresses import DEFAULT_STORE, SCHEME, NodesAddress, is_node
from laila.servers.server_address import has_password
from laila.system import units
from laila.system.files.text_files import read_text
from laila.system.host_port import ListenAddress
from laila.trust.secret import MAX_FILE_BYTES, require_private

if TYPE_CHECKING:
    from laila.pools.base import Pool


REPLICATED = "replicated"
POOL_KINDS = ("memory", "filesystem", "sqlite", REPLICATED, *SERVER_KINDS)
_POOL_KEYS = ("kind", "path", "url", "url_file", "max_entries", "max_bytes", "replica", "initial_members")
_POOL_TEXT = re.compile(rf"[^,=]*=\s*{SCHEME}[^/=]*/[^,]*|[^,]+")
"""One pool in a string of several. Commas separate them, except between the nodes of an address."""
_EXAMPLES = {
    "redis": "redis://host:6379/0?pool=NAME",
    "postgres": "postgresql://user@host/database?pool=NAME",
    "s3": "s3://bucket/prefix?endpoint=https://s3.example.org&pool=NAME",
}


@dataclass(frozen=True, slots=True)
class PoolConfig:
    """One pool of the node: its nickname, its kind, and the location of its data."""

    name: str
    kind: str
    path: Path | None = None
    url: str | None = None
    """The address of a server, without a password."""
    url_file: Path | None = None
    """The file that holds the address of the pool's server."""
    max_entries: int | None = None
    max_bytes: int | None = None
    replica: str | None = None
    """The name of the node's replica whose store holds the entries."""
    initial_members: tuple[ListenAddress, ...] = ()
    """The nodes on which the pool's replicated store is created if it does not exist."""

    def __post_init__(self) -> None:
        checked_name(self.name, "pool name")
        if problem := self._problem():
            raise BadConfig(f"pool {self.name!r} {problem}")

    def _problem(self) -> str | None:
        if self.kind not in POOL_KINDS:
            return f"has the unknown kind {self.kind!r}; use one of {alternatives(POOL_KINDS)}"
        if self.kind != "memory" and (self.max_entries is not None or self.max_bytes is not None):
            return f"is {self.kind}; only memory pools have max_entries and max_bytes"
        if self.kind == REPLICATED:
            return self._replica_problem()
        if self.replica is not None or self.initial_members:
            return f"is {self.kind}; only replicated pools have replica and initial_members"
        if self.kind in SERVER_KINDS:
            return self._address_problem()
        if self.kind == "memory" and self.path is not None:
            return 'is in memory and takes no path; remove the path, or use kind "sqlite"'
        if self.url is not None or self.url_file is not None:
            return f"is {self.kind} and takes no address; remove url and url_file"
        if self.kind != "memory" and self.path is None:
            return f"of kind {self.kind!r} needs a path, such as /var/lib/laila/{self.name}"
        return None

    def _replica_problem(self) -> str | None:
        if not self.replica or self.path or self.url or self.url_file:
            return (
                "needs the name of one of the node's replicas, and takes no path or address; "
                f'write {self.name}=replicated:store, or replica = "store" in a file'
            )
        if len(set(self.initial_members)) < len(self.initial_members):
            return "lists an initial member twice; list each node once"
        if len(self.initial_members) == 1:
            return "has only one initial member; list every node by its own address, including this one"
        return None

    def _address_problem(self) -> str | None:
        example = _EXAMPLES[self.kind]
        if self.path is not None:
            return "is on a server and takes no path; set url_file, a file that holds its address"
        if (self.url is None) == (self.url_file is None):
            return (
                f"of kind {self.kind!r} needs either url, like {example}, or url_file, a file that holds such an "
                "address, with its password"
            )
        if self.url is not None and "://" not in self.url:
            return f"has an invalid url; expected one like {example}"
        if self.url is not None and has_password(self.url):
            return (
                "has a url that holds a password, which other users could read; put the address in a file "
                "that only the node can read, and set url_file"
            )
        return None

    def __str__(self) -> str:
        if self.initial_members:
            return f"{self.name}={NodesAddress(tuple(map(str, self.initial_members)), str(self.replica))}"
        place = self.url or self.url_file or self.path or self.replica
        return f"{self.name}={self.kind}" + (f":{place}" if place is not None else "")


def pools(value: Any, base: Path) -> tuple[PoolConfig, ...]:
    what = 'tables like [pools.scratch], or a string like "scratch=memory,kept=sqlite:/data/kept.sqlite"'
    form = "pool; expected NAME=KIND[:PATH], like 'kept=sqlite:/data/kept.sqlite'"
    tables = isinstance(value, dict)
    if isinstance(value, str):
        value = _POOL_TEXT.findall(value)
    configs = named(value, what, form, lambda name, part: _pool(name, part if tables else _table(part), base))
    distinct((pool.name for pool in configs), "the pool {!r} is defined twice; use unique names")
    distinct(
        (place for pool in configs if (place := pool.url or pool.url_file) is not None),
        "two pools use the address {}; give each its own, for example with ?pool=NAME",
    )
    distinct(
        (pool.replica for pool in configs if pool.replica),
        "two pools use the replica {!r}; give each its own",
    )
    return configs


def _pool(name: str, table: Any, base: Path) -> PoolConfig:
    if not isinstance(table, dict):
        raise BadConfig(f"pool {name!r} is {kind_of(table)}; write [pools.{name}] and its kind")
    fields: dict[str, Any] = {}
    for key, value in table.items():
        with within(key):
            fields[key] = _field(name, key, value, base)
    if "kind" not in fields:
        raise BadConfig(f"pool {name!r} has no kind; set kind to {alternatives(POOL_KINDS)}")
    with within("kind"):
        return PoolConfig(name, **fields)


def _field(name: str, key: str, value: Any, base: Path) -> Any:
    if key not in _POOL_KEYS:
        raise BadConfig(f"pool {name!r} has the unknown key {key!r}; expected {alternatives(_POOL_KEYS)}")
    if key in ("path", "url_file"):
        return path(value, base)
    if key == "replica":
        return text_of(value, "the name of a replica")
    if key == "initial_members":
        addresses = items(value, 'a list of addresses, such as ["node1:7400", "node2:7400"]')
        return tuple(ListenAddress.parse(text, example="node1:7400", any_port=False) for text in addresses)
    if key in ("kind", "url"):
        return text_of(value, "the kind of a pool" if key == "kind" else "the address of a pool")
    number = quantity(value, units.size if key == "max_bytes" else units.count, f"pool {name!r}, {key}")
    if number < 1:
        raise BadConfig(f"pool {name!r}: {key} must be above 0")
    return number


def _table(text: str) -> dict[str, Any]:
    """Return the table of a pool that is written as KIND[:PLACE], or as the address of its replicas."""
    if is_node(text):
        address = NodesAddress.parse(text, DEFAULT_STORE)
        if address.application:
            raise BadConfig(f"a pool is on a whole store; remove /{address.application} from its address")
        return {"kind": REPLICATED, "replica": address.name, "initial_members": list(address.nodes)}
    kind, place = (word.strip() for word in text.partition(":")[::2])
    table = {"kind": kind}
    if kind == REPLICATED:
        table["replica"] = place
    elif "://" in place or (place.startswith("//") and kind in SERVER_KINDS):
        table["url"] = place if "://" in place else f"{kind}:{place}"
    elif place:
        table["url_file" if kind in SERVER_KINDS else "path"] = place
    return table


def default_max_bytes(configs: Sequence[PoolConfig]) -> int:
    """Return the limit for each memory pool without `max_bytes`. Together they get a quarter of the memory."""
    unlimited = [pool for pool in configs if pool.kind == "memory" and pool.max_bytes is None]
    return memory() // 4 // max(1, len(unlimited))


def open_pool(config: PoolConfig, default_max_bytes: int | None = None) -> Pool:
    """Open the pool. `default_max_bytes` limits a memory pool that has no limit of its own. Raises a LailaError."""
    from laila.pools import FilesystemPool, MemoryPool, SqlitePool

    if config.kind == "memory":
        return MemoryPool(max_entries=config.max_entries, max_bytes=config.max_bytes or default_max_bytes)
    if config.kind in SERVER_KINDS:
        return open_server_pool(config.kind, address_of(config))
    assert config.path is not None  # checked by PoolConfig
    return SqlitePool(config.path) if config.kind == "sqlite" else FilesystemPool(config.path)


def address_of(config: PoolConfig) -> str:
    """Return the address of a pool in a server. Raises BadConfig, which never shows the content of its file."""
    if config.url is not None:
        return config.url
    file = config.url_file
    assert file is not None  # checked by PoolConfig
    address = read_text(file, "write the address of the pool into it", MAX_FILE_BYTES).strip()
    require_private(file)
    if len(address.split()) != 1:
        raise BadConfig(
            f"{file} does not contain an address; expected one line like {_EXAMPLES[config.kind]}, with its password"
        )
    return address
