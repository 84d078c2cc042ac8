"""Peers: proxies for other nodes, with the same verbs as local memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, Protocol

from laila.codec import Encoded
from laila.entries.call_future import CallFuture
from laila.entries.memory_api import MemoryApi
from laila.entries.replaced_fields import ReplacedEntries
from laila.entries.requests import request_of, versioned_request_of
from laila.entries.versioned_calls import VersionedFuture
from laila.errors import (
    BadValue,
    UnsupportedType,
)
from laila.net.remote_nodes import LinkedNode, NodeOwner, RelayedNode, RemoteNode
from laila.pools.ids import has_name


class PeerOwner(NodeOwner, Protocol):
    """The members of the local node that a peer uses."""

    def keep(self, future: CallFuture, records: list[Encoded]) -> None:
        """Store remembered entries in this node's default pool, and then complete the future."""


class RemoteMemory(RemoteNode, MemoryApi):
    """The verbs on another node, over a direct link or relayed by a peer."""

    communication: PeerOwner

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a peer belongs to the process that has its link, and cannot be pickled or copied; "
            "use laila.connect, whose connection can, or call laila.add_peer(address, secret) in the task"
        )

    def _check_pool(self, pool: object) -> None:
        raise UnsupportedType(
            f"a pool of another node is named by its nickname or id there, not by {pool!r}; "
            "a pool object works only with a policy of this process"
        )

    def _call(self, future: CallFuture, pool: str | None, arguments: Any) -> None:
        if future.persist:
            future.keep = self.communication.keep
        if future.at_risk:
            self.enqueue(future, *request_of(future, pool, arguments), check=self._comparison(future, pool))
            return
        if len(future.ids) == 1:
            link, route = self._route()
            future.driver = link
            if route is None and link.collect(future, pool, arguments):
                return
        self.enqueue(future, *request_of(future, pool, arguments))

    def _call_versioned(self, future: VersionedFuture, pool: str | None) -> None:
        check = self._comparison(future, pool) if future.at_risk else None
        self.enqueue(future, *versioned_request_of(future, pool), check=check)

    def _comparison(self, write: CallFuture, pool: str | None) -> Callable[[], None]:
        """Read the entries that a write replaces, and return its check. The link holds it until they have arrived."""

        def send(read: VersionedFuture) -> None:
            self.enqueue(read, *versioned_request_of(read, pool), is_barrier=True)

        return ReplacedEntries(write.at_risk, send).require_known_fields


class Peer(LinkedNode, RemoteMemory):
    """A proxy for another node, with the same verbs as a policy. Get one from `laila.peers`.

    The object remains valid for as long as the node is known, even when its link is lost and restored.

    Example:
        >>> import laila
        >>> with laila.Policy() as client, laila.Policy(name="server") as server:
        ...     listener = server.listen("127.0.0.1:0")
        ...     peer = client.peers[client.add_peer(listener.address, listener.secret)]
        ...     entry_id = peer.memorize(laila.constant(42)).wait()
        ...     peer.name, peer.remember(entry_id).data
        ('server', 42)

    Attributes:
        global_id: The node's id, which is derived from its key.
        name: The name that the node gave itself.
        address: The remote address of the link.
    """

    _unlisted = "communication enqueue instance last_link link link_for_calls lost_at replaced"

    def at(self, peer: str) -> RelayedPeer:
        """Return a proxy for a peer of this peer, given by id or name. Its calls are relayed through this peer.

        The relay's rules must allow `service:relay`, and the target's rules apply to both this node and the relay. A
        program that only dials refuses such calls, unless it sets `communication.access.relayed_calls`.
        """
        if not isinstance(peer, str) or not peer:
            raise BadValue(f"a peer is named by its id or its name, not by {peer!r}")
        return RelayedPeer(self.communication, self, peer)

    def _find_node(self, name: str) -> MemoryApi:
        return self if name == self.global_id or self._has_name(name) else self.at(name)

    def _has_name(self, name: str) -> bool:
        return has_name(self.name, name)


class RelayedPeer(RelayedNode, RemoteMemory):
    """The verbs on a node that is reached through a peer."""

    _unlisted = "communication enqueue"
    via: Peer

    def _find_node(self, name: str) -> MemoryApi:
        return self.via._find_node(name)
