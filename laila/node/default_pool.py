"""Chooses the pool that a call gets when it names none. It is in memory only if the settings say so.

    the settings have a pool `alpha`         that one
    they have `cluster`, in a server         that one, which is also the default of `laila.connect`
    they have other pools, only in servers   none: such a stateless node may lose its disk at any restart
    otherwise                                `alpha`, in a SQLite file in the state directory

Once that file exists, the node keeps using it, so that a new pool in the settings hides no data.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from laila.node.pools import PoolConfig
from laila.node.replica_settings import ReplicaConfig
from laila.pools.pool_registry import ALPHA
from laila.pools.schemes import SERVER_KINDS
from laila.replication.addresses import DEFAULT_POOL

FILE = f"{ALPHA}.sqlite"


def choose(
    pools: Sequence[PoolConfig], replicas: Sequence[ReplicaConfig], state_dir: Path | None
) -> str | None:
    """Return the name of the default pool, or None. If `pools` lack it, it belongs in `FILE`."""
    if any(pool.name == ALPHA for pool in pools):
        return ALPHA
    if state_dir is not None and os.path.exists(state_dir / FILE):  # noqa: PTH110  # it raises no error
        return ALPHA
    in_servers = [pool.name for pool in pools if pool.kind in SERVER_KINDS]
    if DEFAULT_POOL in in_servers:
        return DEFAULT_POOL
    has_disk = bool(replicas) or any(pool.path is not None for pool in pools)
    if in_servers and not has_disk:
        return None
    return ALPHA
