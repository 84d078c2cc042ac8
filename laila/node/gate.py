"""Decides whether a node accepts a named credential: that depends on the registry in the credential's pool."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from laila.errors import AuthenticationFailed, LailaError

if TYPE_CHECKING:
    from laila.node.registry_watch import RegistryWatch
    from laila.peering.policy import Policy
    from laila.trust.grants import NamedCredential
    from laila.trust.keyring import Keyring


class NodeGate:
    """The `CredentialGate` of a node. It reads no registry until a credential of that pool has connected."""

    def __init__(self, policy: Policy, keyring: Keyring) -> None:
        self._policy = policy
        self._keyring = keyring
        self._watches: dict[str, RegistryWatch] = {}

    def admit(self, named: NamedCredential, done: Callable[[LailaError | None], None]) -> None:
        from laila.node.registry_watch import RegistryWatch  # an idle node does without its imports

        if problem := self._problem(named.pool):
            done(AuthenticationFailed(f"{named} is for the pool {named.pool!r}, but {problem}"))
            return
        if named.pool not in self._watches:
            table = self._policy.memory.pool(named.pool).table
            self._watches[named.pool] = RegistryWatch(table, self._keyring)
        self._watches[named.pool].admit(named, done)

    def revocation(self, named: NamedCredential) -> LailaError | None:
        return self._watches[named.pool].revocation(named)

    def require_valid(self, named: NamedCredential) -> None:
        self._watches[named.pool].require_valid(named)

    def close(self) -> None:
        for watch in list(self._watches.values()):
            watch.close()

    def _problem(self, nickname: str) -> str:
        """Return why a revocation in this pool would not reach all nodes, or would not last."""
        pool = self._policy.memory.pools.get(nickname)
        peers = self._policy.communication.peers
        if pool is None:
            return "this node has no such pool"
        if pool.is_lost_at_restart:
            return "that is in memory, where a restart would undo a revocation"
        if pool.is_per_node and (peers.are_expected or peers.listening()):
            return (
                "each node has its own, which a revocation would not reach; use a pool that all nodes share"
            )
        return ""
