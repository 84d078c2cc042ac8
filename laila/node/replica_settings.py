"""Reads and checks the setting `replicas`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from laila.errors import BadConfig
from laila.node.pools import PoolConfig
from laila.node.settings import checked_name, distinct, kind_of, named, path


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """One served replica: its name and its directory."""

    name: str
    path: Path

    def __post_init__(self) -> None:
        checked_name(self.name, "replica name")

    def __str__(self) -> str:
        return f"{self.name}={self.path}"


def replicas(value: Any, base: Path) -> tuple[ReplicaConfig, ...]:
    what = 'a table like [replicas], or a string like "store=/var/lib/laila/replica"'
    form = "replica; expected NAME=PATH, like 'store=/var/lib/laila/replica'"
    configs = named(value, what, form, lambda name, location: _replica(name, location, base))
    distinct((replica.name for replica in configs), "the replica {!r} is defined twice; use unique names")
    distinct(
        (str(replica.path.absolute()) for replica in configs),
        "two replicas use the path {}; give each its own, or they fail together",
    )
    return configs


def _replica(name: str, location: Any, base: Path) -> ReplicaConfig:
    if not isinstance(location, str):
        raise BadConfig(f"replica {name!r} is {kind_of(location)}; write a path in quotes")
    location = location.strip()
    if not location or location.startswith("pool:"):
        raise BadConfig(f"replica {name!r} needs a directory; use {name}=PATH")
    return ReplicaConfig(name, path(location, base))


def check_pools(configs: Sequence[ReplicaConfig], pools: Sequence[PoolConfig]) -> None:
    """Check the replicas that pools use. Raises BadConfig."""
    for pool in pools:
        if pool.replica is not None and all(replica.name != pool.replica for replica in configs):
            raise BadConfig(
                f"pool {pool.name!r} uses replica {pool.replica!r}, which this node does not serve; "
                f"add {pool.replica}=PATH"
            )
