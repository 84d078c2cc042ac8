"""The internals of the replicated store that the benchmarks use.

`--against` runs these benchmarks with the package of an older commit, which may keep these modules in one directory.
"""

from __future__ import annotations

try:
    from laila.stores.replicated.members.replica_addresses import ReplicaAddresses
    from laila.stores.replicated.model.replica import MerkleNode
    from laila.stores.replicated.model.version_file import CHUNK, VersionFile
    from laila.stores.replicated.remote.peer_replica import PeerReplica
except ModuleNotFoundError:
    from laila.stores.replicated.peer_replica import PeerReplica
    from laila.stores.replicated.replica import MerkleNode
    from laila.stores.replicated.replica_addresses import ReplicaAddresses
    from laila.stores.replicated.version_file import CHUNK, VersionFile

__all__ = ["CHUNK", "MerkleNode", "PeerReplica", "ReplicaAddresses", "VersionFile"]
