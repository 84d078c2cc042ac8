"""The two topologies that laila ships."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from laila.errors import BadConfig
from laila.lab.topology import (
    DEFAULT_POOLS,
    DEFAULT_REPLICAS,
    MAX_NODES,
    PLAIN,
    NodeSpec,
    ReplicaSpec,
    Topology,
    VolumeSpec,
)
from laila.selfcheck.system import LailaSystem


def _mesh(count: int, replicas: tuple[ReplicaSpec, ...] = ()) -> dict[str, Any]:
    """`count` nodes that all dial each other, and a stranger that dials all of them."""
    if not 2 <= count <= MAX_NODES:
        raise BadConfig(f"--nodes must be 2 to {MAX_NODES}, not {count}")
    names = [f"node{number}" for number in range(1, count + 1)]
    nodes = tuple(
        NodeSpec(name, peers=tuple(n for n in names if n != name), replicas=replicas) for name in names
    )
    stranger = NodeSpec("stranger", pools=DEFAULT_POOLS[:1], secret="stranger", peers=tuple(names))  # noqa: S106
    return {"nodes": nodes, "stranger": stranger, "system": LailaSystem()}


def replicated(nodes: int = 3) -> Topology:
    """Nodes that each have their own volume, with a replica of one store. They synchronise only over their links."""
    return Topology("replicated", **_mesh(nodes, DEFAULT_REPLICAS))


def shared_volume(nodes: int = 3, kind: str = PLAIN) -> Topology:
    """Nodes that all mount one volume at /mnt/shared. `kind` is one of VOLUME_KINDS."""
    return Topology(
        "shared-volume", volumes=(VolumeSpec("shared", "/mnt/shared", kind=kind),), **_mesh(nodes)
    )


SHIPPED: Mapping[str, Callable[[int], Topology]] = {"replicated": replicated, "shared-volume": shared_volume}
