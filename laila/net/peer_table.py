"""The nodes that a node is linked to, or has recently been."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView

from laila.errors import (
    BadConfig,
    ProtocolError,
    SelfPeer,
    UnknownPeer,
    VersionMismatch,
)
from laila.net.remote_nodes import LinkedNode
from laila.net.transport.link import Link
from laila.net.transport.multiplexer import LinkState
from laila.net.wire.messages import (
    VERSION_FIRST,
    VERSION_LAST,
    Hello,
)
from laila.system.display.prompt import Facts, HtmlRepr
from laila.system.host_port import WILDCARDS, format_address, split_address
from laila.trust.keyring import Role

_DUPLICATE_GRACE = 5.0


class PeerTable[Peer: LinkedNode](Mapping[str, Peer], HtmlRepr):
    """Peers by id, in the order in which they connected. Only `Network` changes the table.

    When both nodes dial at once there are two links. Both nodes decide by the same rule, without a message: the link
    dialed by the node with the lower id stays, the other is closed once nothing is in flight on it. A lost peer that
    had dialed this node stays listed for a while, so that its proxy works again when it returns.
    """

    _unlisted = "admit are_expected attach clear detach expire listening may_close remove"

    def __init__(
        self, own_id: str, name: str, make: Callable[[str], Peer], trusts_name_of: Callable[[str], bool]
    ) -> None:
        self._own_id = own_id
        self._name = name
        self._make = make
        self._trusts_name_of = trusts_name_of
        self._peers: dict[str, Peer] = {}
        self._listening: dict[str, Link] = {}
        """The links of the few peers that listen. Every client asks for those, and there may be thousands."""
        self.are_expected = False
        """Whether this node is configured with peers, even if none is connected."""
        self._lock = threading.Lock()

    def __getitem__(self, key: str) -> Peer:
        try:
            return self._peers[key]
        except KeyError:
            known = ", ".join(f"{peer.name or '?'} ({peer.global_id})" for peer in self.values()) or "none"
            raise UnknownPeer(
                f"no peer has the id {key!r}; peers: {known}. Connect to it with laila.add_peer, or with a "
                "node's --peers"
            ) from None

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._peers))

    def __len__(self) -> int:
        return len(self._peers)

    # Views of a copy, because a peer may leave during the caller's loop.
    def items(self) -> ItemsView[str, Peer]:
        return self._peers.copy().items()

    def values(self) -> ValuesView[Peer]:
        return self._peers.copy().values()

    def named(self, target: str) -> Peer:
        """Return the peer with this id or name. Raises UnknownPeer if there is none, or if the name is ambiguous.

        A peer that has only a credential is found by its id alone, since it could take the name of a node.
        """
        peer = self._peers.get(target)
        if peer is not None:
            return peer
        claimants = [
            peer
            for peer in list(self._peers.values())
            if peer._has_name(target) and peer.last_link is not None and peer.last_link.role is Role.NODE
        ]
        matches = [peer for peer in claimants if self._trusts_name_of(peer.global_id)]
        if claimants and not matches:
            raise UnknownPeer(
                f"the peer that calls itself {target!r} is not among the ids that the access rules allow; "
                f"if it is the right one, use its id {claimants[0].global_id}"
            )
        matches = [peer for peer in matches if peer.connected] or matches  # a new start may have a new id
        if len(matches) > 1:
            raise UnknownPeer(f"{len(matches)} peers have the name {target!r}; give the id of one")
        return matches[0] if matches else self[target]

    def listening(self) -> dict[str, str]:
        """Return the address of each connected peer that listens, by its id."""
        addresses = {}
        for peer_id, link in self._listening.copy().items():
            assert link.peer is not None
            with contextlib.suppress(BadConfig):  # a program may advertise anything
                host, port = split_address(link.peer.listen)
                if host in WILDCARDS:
                    host = split_address(link.address)[0]
                addresses[peer_id] = format_address(host, port)
        return addresses

    # ---- adding links ----

    def admit(self, link: Link, hello: Hello, silent_after: float) -> Link | None:
        """Add the node that sent this hello. Returns the old link if the node was restarted. Raises LinkError to refuse
        the node.
        """
        if hello.first > VERSION_LAST or hello.last < VERSION_FIRST:
            raise VersionMismatch(
                f"{self._name or 'this node'} speaks protocol versions {VERSION_FIRST} to {VERSION_LAST}, "
                f"{hello.name or link.address} speaks {hello.first} to {hello.last}; upgrade the older one"
            )
        if hello.node_id != link.peer_id:
            raise ProtocolError(
                f"{link.address} says it is node {hello.node_id}, but authenticated as {link.peer_id}"
            )
        if hello.node_id == self._own_id:
            raise SelfPeer(f"{link.address} is this node itself; remove it from the list of peers")
        with self._lock:
            peer = self._get_or_add(hello)
            old = peer.link
            stale = None
            if old is not None and old.state is LinkState.OPEN and peer.instance not in ("", hello.instance):
                if time.monotonic() - old.last_contact < silent_after:
                    raise ProtocolError(
                        f"two nodes use the identity {hello.node_id} ({old.address} and {link.address}): "
                        "give each its own state directory"
                    )
                peer.link = None
                stale = old
            peer.name = hello.name
            peer.instance = hello.instance
        return stale

    def attach(self, link: Link) -> tuple[Peer, Link | None]:
        """Record a link that is up. Returns the peer, and the surplus link if there are two."""
        hello = link.peer
        assert hello is not None
        with self._lock:
            peer = self._get_or_add(hello)
            peer.name = hello.name
            peer.instance = hello.instance
            old = peer.link if peer.link is not None and peer.link.state is LinkState.OPEN else None
            if old is not None and not self._supersedes(link, old):
                return peer, link
            peer.replaced = old
            peer.link = link
            peer.last_link = link
            peer.address = link.address
            peer.lost_at = None
            if hello.listen:
                self._listening[hello.node_id] = link
            return peer, old

    def _get_or_add(self, hello: Hello) -> Peer:
        peer = self._peers.get(hello.node_id)
        if peer is None:
            peer = self._make(hello.node_id)
            self._peers[hello.node_id] = peer
        return peer

    def _supersedes(self, new: Link, old: Link) -> bool:
        if new.dialed == old.dialed:
            return True  # the same side dialed twice: the newer link stays
        return new.dialed == (self._own_id < new.peer_id)

    # ---- removing links ----

    def detach(self, link: Link, *, kept: bool) -> Peer | None:
        """Record a lost link. Returns its peer, or None if the peer has another link. A peer that said goodbye is
        removed, unless `kept`.
        """
        with self._lock:
            if self._listening.get(link.peer_id) is link:
                del self._listening[link.peer_id]
            peer = self._peers.get(link.peer_id)
            if peer is None or peer.link is not link:
                return None
            peer.link = None
            peer.lost_at = time.monotonic()
            if link.reason == "goodbye" and not kept:
                del self._peers[link.peer_id]
            return peer

    def may_close(self, link: Link) -> bool:
        """Whether a retired link may be closed. A link retired as a duplicate stays until the other link is up here
        too, at most 5 seconds.
        """
        peer = self._peers.get(link.peer_id)
        if peer is None or peer.link is not link or link.retired_as != "duplicate":
            return True
        return time.monotonic() - link.retired_at > _DUPLICATE_GRACE

    def expire(self, before: float, kept: Callable[[str], bool], capacity: int) -> None:
        """Remove the peers that were lost before this monotonic time, and later ones while there are too many.

        A lost peer takes as much memory as a connected one, because it keeps its last link.
        """
        with self._lock:
            lost = [(peer.lost_at, id) for id, peer in self._peers.items() if peer.lost_at is not None]
            for lost_at, peer_id in sorted(lost):
                if (lost_at < before or len(self._peers) > capacity) and not kept(peer_id):
                    del self._peers[peer_id]

    def remove(self, peer_id: str) -> None:
        with self._lock:
            self._peers.pop(peer_id, None)

    def clear(self) -> None:
        with self._lock:
            self._peers.clear()

    def _tables(self) -> dict[str, list[Facts]]:
        return {"peers": [peer._facts() for peer in list(self._peers.values())]}

    __repr__ = HtmlRepr._as_table
