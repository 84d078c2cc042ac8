"""What a running node says that it has: its volumes, replicas and pools.

A client program on the node takes the inventory (`clients/own_node.py`), so it is the same for every driver, and does
not depend on whether the node was configured by variables, flags or a file.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class PoolInventory:
    """One pool of a running node. Only a replicated pool has a `replica` and `initial_members`."""

    kind: str
    replica: str = ""
    initial_members: tuple[str, ...] = ()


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
    has_access_rules: bool = False
    listens_on_loopback: bool = False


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
