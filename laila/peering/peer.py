"""Peers: proxies for other nodes, with the same verbs as local memory, and the state and events of their links."""

from __future__ import annotations

import contextlib
import sys
import time
import traceback
from abc import abstractmethod
from collections.abc import Callable, ItemsView, Iterator, Mapping, Sequence, ValuesView
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NoReturn, Protocol

from laila.codec import Buffer, Encoded
from laila.errors import (
    BadConfig,
    BadValue,
    Closed,
    PeerLost,
    ProtocolError,
    SelfPeer,
    UnknownPeer,
    UnsupportedType,
    VersionMismatch,
)
from laila.peering.limits import Limits
from laila.peering.transport.link import Link
from laila.peering.transport.multiplexer import LinkState
from laila.peering.verbs.call_future import CallFuture, LinkFuture
from laila.peering.verbs.memory_api import FORKED, MemoryApi
from laila.peering.verbs.replaced_fields import ReplacedEntries
from laila.peering.verbs.versioned_calls import VersionedFuture
from laila.peering.verbs.versioned_operations import SERVICE
from laila.peering.wire.messages import (
    MEMORIZE,
    VERSION_FIRST,
    VERSION_LAST,
    Hello,
    Opcode,
    ServiceAnswer,
    pack_call,
    split_records,
)
from laila.pools.ids import has_name, resolve_ids
from laila.system.display.formatting import plain, size
from laila.system.display.prompt import Facts, HtmlRepr
from laila.system.host_port import WILDCARDS, format_address, split_address
from laila.system.identity import Identity
from laila.system.keyring import Role
from laila.system.mutex import new_mutex


class PeerOwner(Protocol):
    """The members of the local node that a proxy uses."""

    identity: Identity
    limits: Limits
    forked: bool
    peers: PeerTable

    def keep(self, future: CallFuture, records: list[Encoded]) -> None:
        """Store remembered entries in this node's default pool, and then complete the future."""


@dataclass(frozen=True, slots=True)
class LinkInfo:
    """The state of the link to one peer. `since` and `last_contact` are Unix times, and `rtt` is in seconds."""

    peer_id: str
    peer_name: str
    address: str
    direction: str
    """"dialed" when this side opened the connection, else "accepted"."""
    state: str
    """"up" or "lost"."""
    since: float
    last_contact: float
    rtt: float | None
    bytes_in: int
    bytes_out: int
    requests_in: int
    requests_out: int
    errors: int

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


_DUPLICATE_GRACE = 5.0
Subscriber = Callable[[str, dict[str, Any]], object]


class Events:
    """Delivers link events to subscribers.

    The kinds of event are link_up, link_lost, refused, dial_failed and crashed. The `reason` of a lost link is a single
    word; "goodbye" means that the other side closed it cleanly.
    """

    def __init__(self) -> None:
        self._subscribers: list[Subscriber] = []
        self.observers: set[Callable[[], object]] = set()
        """Parts of laila that are called after each event. Unlike subscribers, they do not report it."""

    def subscribe(self, subscriber: Subscriber) -> None:
        """Call `subscriber(kind, fields)` for every event. It runs in the I/O thread and must be quick."""
        self._subscribers.append(subscriber)

    def crashed(self, error: BaseException) -> None:
        """Report an unexpected error in the I/O thread, which continues. Without a subscriber it goes to stderr."""
        trace = "".join(traceback.format_exception(error))
        if not self.emit("crashed", error=trace):
            sys.stderr.write(f"laila: an unexpected error in the I/O thread\n{trace}")

    def emit(self, event: str, /, **fields: Any) -> bool:
        """Call the subscribers. Return whether there are any."""
        for subscriber in self._subscribers:
            try:
                subscriber(event, fields)
            except Exception as error:  # an error in a listener must not stop the links
                sys.excepthook(type(error), error, error.__traceback__)
        for observer in self.observers.copy():
            observer()
        return bool(self._subscribers)


CallRequest = tuple[Opcode, str | None, Any, Sequence[Buffer], Sequence[str]]
"""An envelope's operation, pool and arguments, its buffers, and the entries on which it keeps its order."""


def request_of(
    future: CallFuture, pool: str | None, arguments: Any, buffers: Sequence[Buffer] = ()
) -> CallRequest:
    """Return what a link sends for the call of a verb."""
    if future.op is MEMORIZE:
        heads, counts, buffers = split_records(arguments[1])
        arguments = (future.ids, heads, counts)
    return future.op, pool, arguments, buffers, _entries_of(future)


def versioned_request_of(future: VersionedFuture, pool: str | None) -> CallRequest:
    return Opcode.INVOKE, SERVICE, *future.request.to_wire(pool), _entries_of(future)


def _entries_of(future: CallFuture) -> Sequence[str]:
    return future.ids and resolve_ids(future.ids, nicknames=future.op is not MEMORIZE)


class RemoteMemory(MemoryApi):
    """The verbs on another node, over a direct link or relayed by a peer."""

    def __init__(self, communication: PeerOwner) -> None:
        self.communication = communication

    @abstractmethod
    def _route(self) -> tuple[Link, list[str] | None]:
        """The link, and the route for the request's envelope. Raises PeerLost."""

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

    def _call(
        self, future: CallFuture, pool: str | None, arguments: Any, buffers: Sequence[Buffer] = ()
    ) -> None:
        if future.persist:
            future.keep = self.communication.keep
        if future.at_risk:
            self._require_known_fields(future, pool)
        if len(future.ids) == 1:
            link, route = self._route()
            future.driver = link
            if route is None and link.collect(future, pool, arguments):
                return
        if self.communication.forked:
            raise Closed(FORKED)
        self.enqueue(future, *request_of(future, pool, arguments, buffers))

    def _call_versioned(self, future: VersionedFuture, pool: str | None) -> None:
        if self.communication.forked:
            raise Closed(FORKED)
        if future.at_risk:
            self._require_known_fields(future, pool)
        self.enqueue(future, *versioned_request_of(future, pool))

    def _require_known_fields(self, write: CallFuture, pool: str | None) -> None:
        """Compare in the caller's thread, so that none of its later calls overtakes the write."""
        ReplacedEntries(write.at_risk, partial(self._call_versioned, pool=pool)).require_known_fields()

    def enqueue(
        self,
        future: LinkFuture,
        op: Opcode,
        pool: str | None,
        arguments: Any,
        buffers: Sequence[Buffer],
        ids: Sequence[str] = (),
        *,
        send: bool = True,
    ) -> Link:
        """Pass a request to `Link.submit`, and return the link. Raises PeerLost."""
        timeout = self.communication.limits.request_timeout
        link, route = self._route()
        while True:
            future.driver = link
            try:
                envelope = pack_call(op, pool, arguments, route)
                link.submit(envelope, buffers, future, timeout, ids, send=send)
            except PeerLost as error:
                # This link may have been retired in the meantime because it was one of two. Then the other link is
                # used.
                before = link
                link, route = self._route()
                if link is before or error.executed != "no":
                    raise
            else:
                return link

    @property
    def pools(self) -> list[dict[str, Any]]:
        """The pools that this node may use there: their `name`, `kind`, `durable`, `replica`, `read` and `write`."""
        return self._query(Opcode.POOLS)  # type: ignore[no-any-return]  # the answer to POOLS, see docs/reference/wire.md

    @property
    def peers(self) -> list[dict[str, Any]]:
        """The node's own peers, each as a dict of `LinkInfo` fields."""
        return self._query(Opcode.PEERS)  # type: ignore[no-any-return]  # the answer to PEERS, see docs/reference/wire.md

    def ask(self, service: str, question: dict[str, Any], *, timeout: float | None = None) -> dict[str, Any]:
        """Call a service of the node and return its answer. An error that the service raises is raised here.

        Args:
            service: The name under which the node offers the service.
            question: The request, a dict of values that msgpack supports.
            timeout: The maximum time to wait, in seconds.

        Raises:
            UnknownService: The node does not offer the service.
            AccessDenied: The node's access rules forbid the call.
            PeerLost: The link was lost.
            DeadlineExceeded: The timeout expired.
        """
        future = self.invoke(service, question)
        try:
            answer: ServiceAnswer = future.wait(timeout)
        finally:
            future.abandon()
        return dict(answer.fields)

    def invoke(self, service: str, question: dict[str, Any], buffers: Sequence[Buffer] = ()) -> CallFuture:
        """Call a service without waiting, and return a future of its `ServiceAnswer`.

        `buffers` are sent without copying, and must not change until the answer arrives. Raises PeerLost; the future
        raises the errors of `ask`.
        """
        future = CallFuture(Opcode.INVOKE, (), True)
        future.service = service
        self._call(future, service, question, buffers)
        return future

    def ping(self, timeout: float = 5.0) -> float:
        """Return the round-trip time of one request, in seconds. Raises PeerLost or DeadlineExceeded."""
        started = time.perf_counter()
        self._query(Opcode.POOLS, timeout)
        return time.perf_counter() - started

    def _query(self, op: Opcode, timeout: float | None = None) -> Any:
        future = CallFuture(op, (), True)
        self._call(future, None, None)
        return future.wait(timeout)


class Peer(RemoteMemory):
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

    def __init__(self, communication: PeerOwner, global_id: str) -> None:
        super().__init__(communication)
        self.global_id = global_id
        self.name = ""
        self.instance = ""
        self.address = ""
        self.link: Link | None = None
        self.replaced: Link | None = None
        """The link before this one, while it may have calls in flight."""
        self.lost_at: float | None = None
        self.last_link: Link | None = None

    @property
    def connected(self) -> bool:
        """Whether a link is up."""
        return self.link is not None and self.link.state is LinkState.OPEN

    @property
    def link_for_calls(self) -> Link | None:
        """The link for new calls. A replaced link is used while it has calls in flight, to keep them in order."""
        if self.replaced is not None and not self.replaced.retire_duplicate():
            return self.replaced
        self.replaced = None
        return self.link

    @property
    def last_contact(self) -> float | None:
        """When bytes last arrived from the peer, as a Unix time."""
        return self.info().last_contact if self.last_link else None

    def at(self, peer: str) -> RelayedPeer:
        """Return a proxy for a peer of this peer, given by id or name. Its calls are relayed through this peer.

        The relay's rules must allow `service:relay`, and the target's rules apply to both this node and the relay. A
        program that only dials refuses such calls, unless it sets `communication.access.relayed_calls`.
        """
        if not isinstance(peer, str) or not peer:
            raise BadValue(f"a peer is named by its id or its name, not by {peer!r}")
        return RelayedPeer(self.communication, self, peer)

    def _find_node(self, name: str) -> MemoryApi:
        return self if name == self.global_id or has_name(self.name, name) else self.at(name)

    def info(self) -> LinkInfo:
        """The current state of the link."""
        link = self.last_link
        offset = time.time() - time.monotonic()
        return LinkInfo(
            peer_id=self.global_id,
            peer_name=self.name,
            address=self.address,
            direction="dialed" if link is not None and link.dialed else "accepted",
            state="up" if self.connected else "lost",
            since=offset + (link.since if link is not None else time.monotonic()),
            last_contact=offset + (link.last_contact if link is not None else 0.0),
            rtt=link.round_trips.last if link is not None else None,
            bytes_in=link.bytes_in if link is not None else 0,
            bytes_out=link.bytes_out if link is not None else 0,
            requests_in=link.requests_in if link is not None else 0,
            requests_out=link.requests_out if link is not None else 0,
            errors=link.errors if link is not None else 0,
        )

    def _route(self) -> tuple[Link, list[str] | None]:
        link = self.link if self.replaced is None else self.link_for_calls
        if link is None:
            if self.communication.forked:
                raise Closed(FORKED)
            raise PeerLost(
                f"{self.name or self.global_id} is not connected; the call was not sent{self._restart_hint()}",
                executed="no",
            )
        return link, None

    def _restart_hint(self) -> str:
        """Return advice if the node at this address has restarted with a new identity, or else ""."""
        for other in self.communication.peers.values():
            if other.connected and other.address == self.address and other is not self:
                return (
                    f". The node at {self.address} has the new id {other.global_id}: use that, "
                    "or let the node keep its id with Policy(identity_dir=…). "
                    "For a pool that several nodes serve, use laila.connect"
                )
        return ""

    def __repr__(self) -> str:
        state = "up" if self.connected else "lost"
        return plain(f"<Peer {self.name or '?'} {self.global_id} at {self.address or '?'} {state}>")

    def _facts(self) -> Facts:
        info = self.info()
        facts = {"name": self.name or "?", "id": self.global_id, "address": self.address, "state": info.state}
        return {**facts, "sent": size(info.bytes_out), "received": size(info.bytes_in)}


class RelayedPeer(RemoteMemory):
    """A node that is reached through a peer, which relays the encoded bytes and never decodes them."""

    _unlisted = "communication enqueue"

    def __init__(self, communication: PeerOwner, via: Peer, target: str) -> None:
        super().__init__(communication)
        self.via = via
        self.target = target

    def _route(self) -> tuple[Link, list[str] | None]:
        return self.via._route()[0], ["to", self.target]

    def _find_node(self, name: str) -> MemoryApi:
        return self.via._find_node(name)

    def __repr__(self) -> str:
        return f"<RelayedPeer {self.target} through {self.via!r}>"

    def _facts(self) -> Facts:
        return {"target": self.target, "through": self.via.name or self.via.global_id}


class PeerTable(Mapping[str, Peer], HtmlRepr):
    """Peers by id, in the order in which they connected. Only `Communication` changes the table.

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
        self._lock = new_mutex()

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
            if has_name(peer.name, target) and peer.last_link is not None and peer.last_link.role is Role.NODE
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
