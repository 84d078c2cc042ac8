"""Chooses the disks on which a node keeps large values while they pass through it."""

from __future__ import annotations

from collections.abc import Mapping

from laila.node.config import NodeConfig
from laila.node.pools import REPLICATED
from laila.node.replicas import ServedReplica
from laila.peering.policy import Policy
from laila.pools.schemes import SERVER_KINDS
from laila.system.files.mounts import mount_of
from laila.system.memory.spool import Spool

_FILESYSTEM = "filesystem"


def add_spools(config: NodeConfig, policy: Policy, replicated: Mapping[str, ServedReplica]) -> None:
    """Give the node's filesystem and replicated pools a spool, and its relay too. Raises StorageError.

    A pool uses its own disk, so that one that hangs delays no other pool. On a network volume it uses the state
    directory instead, because not every file server keeps an open file that has no name.
    """
    policy.communication.relay_spool = _in_state_directory(config)
    for pool in config.pools:
        served = replicated.get(pool.name)
        directory = served.path if served else pool.path
        if directory is None or pool.kind not in (_FILESYSTEM, REPLICATED):
            continue
        is_local = mount_of(directory).one_kernel
        if is_local:
            spool: Spool | None = Spool(directory, config.limits.max_body, is_lasting=served is not None)
        else:
            spool = _in_state_directory(config)
        policy.memory.pool(pool.name).backend.spool = spool
        if served and spool:
            if is_local:
                spool.hangs = served.service.disk_hangs
                spool.on_sync = served.service.values.count_sync
            served.client.disk = spool, served.service


def _in_state_directory(config: NodeConfig) -> Spool | None:
    """Return a spool in the state directory; None if that is in memory, or the ephemeral disk of a stateless node."""
    kinds = {pool.kind for pool in config.pools}
    is_stateless = not kinds.isdisjoint(SERVER_KINDS) and kinds.isdisjoint((_FILESYSTEM, REPLICATED))
    if config.state_dir is None or is_stateless or mount_of(config.state_dir).is_in_memory:
        return None
    return Spool(config.state_dir, config.limits.max_body)
