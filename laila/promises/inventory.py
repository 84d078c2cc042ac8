"""What a running node says that it has: its volumes, replicas and pools.

A client program on the node takes the inventory (`clients/survey.py`), so it is the same for every driver, and does
not depend on whether the node was configured by variables, flags or a file.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # client programs import this module, and need no driver
    from laila.lab.drivers.deployment import Application, Entrance, Storage


@dataclass(frozen=True, slots=True)
class PoolInventory:
    """One pool of a running node. Only a replicated pool has a `replica` and `initial_members`."""

    kind: str
    replica: str = ""
    initial_members: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    """The hosts in the address of a pool that is in a server."""

    @property
    def is_shared(self) -> bool:
        """Whether the pool is meant to be the same on all nodes."""
        return bool(self.replica or self.hosts)


@dataclass(frozen=True, slots=True)
class ReplicaInventory:
    """One replica of a running node."""

    path: str
    ephemeral_storage: str = ""
    """Names the storage of `path` if its data ends with the container, such as `tmpfs`; otherwise empty."""


@dataclass(frozen=True, slots=True)
class Inventory:
    """The settings with which one node runs. Paths are absolute, as the node sees them."""

    name: str
    """The name that the node's peers see, which need not be that of its service or pod."""
    ports: Mapping[str, int]
    dead_after: float
    """Seconds of silence after which the node gives up a link."""
    secret_digests: tuple[str, ...]
    """A salted digest of each secret that the node accepts. Digests can be compared only within one survey."""
    volumes: tuple[str, ...]
    pools: Mapping[str, PoolInventory]
    replicas: Mapping[str, ReplicaInventory]
    advertise: str = ""
    """The address that the node gives to its peers, if one is configured."""
    denied: tuple[str, ...] = ()
    """The pools and services that the node's access rules deny to the lab's clients, by their names in such rules."""
    secret_file: str = ""
    listens_on_loopback: bool = False
    version: str = ""
    fingerprint: str = ""
    """That of the node's package. Unlike the version, it shows uncommitted changes, and ignores other commits."""


@dataclass(frozen=True, slots=True)
class FileReview:
    """What the real secret, credentials and applications of a compose project show. The copy has others."""

    secret_problem: str = ""
    """Why no node would accept the secret."""
    why_unread: str = ""
    """Why the lab could not judge the secret."""
    start_problem: str = ""
    """Why compose could not give a service one of its secrets."""
    application_problem: str = ""
    """Why the nodes would not serve one of the project's applications."""
    distant_application: str = ""
    """Says which application shares no network with the nodes, and may reach them in another way."""
    inactive_services: tuple[str, ...] = ()
    """Those that only a profile starts, and the copy does not."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What the lab has learned about a deployment from its files and its driver, rather than from its nodes."""

    storage: Mapping[str, Mapping[str, Storage]] = field(default_factory=dict)
    """For each node, the storage at each mount point."""
    entrances: tuple[Entrance, ...] = ()
    applications: tuple[Application, ...] = ()
    spared_pools: tuple[str, ...] = ()
    """The pools that the lab may not write to, because their server is not part of the copy."""
    files: FileReview = FileReview()


def with_aligned_volumes(inventories: Mapping[str, Inventory]) -> dict[str, Inventory]:
    """Order the volumes so that each position means the same volume on every node.

    The paths that all nodes have come first. The others correspond in the order in which they are configured.
    """
    first, *others = (inventory.volumes for inventory in inventories.values())
    common = [path for path in first if all(path in volumes for volumes in others)]
    return {
        node: replace(
            inventory, volumes=(*common, *(path for path in inventory.volumes if path not in common))
        )
        for node, inventory in inventories.items()
    }
