"""Proxies for other nodes, through which requests are sent. A `Peer` adds the verbs on entries to them."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Protocol

from laila.codec import Buffer
from laila.errors import (
    Closed,
    PeerLost,
)
from laila.net.limits import Limits
from laila.net.link_future import LinkFuture, RequestFuture
from laila.net.transport.link import Link
from laila.net.transport.multiplexer import LinkState
from laila.net.wire.messages import (
    Opcode,
    ServiceAnswer,
    pack_call,
)
from laila.system.display.formatting import plain, size
from laila.system.display.prompt import Facts, HtmlRepr
from laila.system.runtime.forks import FORKED


class NodeOwner(Protocol):
    """The members of the local node that a proxy uses."""

    limits: Limits
    forked: bool

    @property
    def peers(self) -> Mapping[str, LinkedNode]: ...


@dataclass(frozen=True, slots=True)
class LinkInfo:
    """The state of the link to one peer. `rtt` is in seconds.

    `since` is the Unix time at which the link got this `state`, and `last_contact` is a Unix time too.
    """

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


class RemoteNode(HtmlRepr, ABC):
    """Another node, over a direct link or relayed by a peer."""

    def __init__(self, communication: NodeOwner) -> None:
        self.communication = communication

    @abstractmethod
    def _route(self) -> tuple[Link, list[str] | None]:
        """The link, and the route for the request's envelope. Raises PeerLost."""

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
        is_barrier: bool = False,
        check: Callable[[], None] | None = None,
    ) -> Link:
        """Pass a request to `Link.submit`, and return the link. Raises PeerLost."""
        if self.communication.forked:
            raise Closed(FORKED)
        timeout = self.communication.limits.request_timeout
        link, route = self._route()
        while True:
            future.driver = link
            try:
                envelope = pack_call(op, pool, arguments, route)
                link.submit(
                    envelope, buffers, future, timeout, ids, send=send, is_barrier=is_barrier, check=check
                )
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
        return self._query(Opcode.POOLS)  # type: ignore[no-any-return]  # the answer to POOLS, see docs/internals/wire.md

    @property
    def peers(self) -> list[dict[str, Any]]:
        """The node's own peers, each as a dict of `LinkInfo` fields."""
        return self._query(Opcode.PEERS)  # type: ignore[no-any-return]  # the answer to PEERS, see docs/internals/wire.md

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

    def invoke(self, service: str, question: dict[str, Any], buffers: Sequence[Buffer] = ()) -> RequestFuture:
        """Call a service without waiting, and return a future of its `ServiceAnswer`.

        `buffers` are sent without copying, and must not change until the answer arrives. Raises PeerLost; the future
        raises the errors of `ask`.
        """
        future = RequestFuture(Opcode.INVOKE)
        future.service = service
        self.enqueue(future, Opcode.INVOKE, service, question, buffers)
        return future

    def ping(self, timeout: float = 5.0) -> float:
        """Return the round-trip time of one request, in seconds. Raises PeerLost or DeadlineExceeded."""
        started = time.perf_counter()
        self._query(Opcode.POOLS, timeout)
        return time.perf_counter() - started

    def _query(self, op: Opcode, timeout: float | None = None) -> Any:
        future = RequestFuture(op)
        self.enqueue(future, op, None, None, ())
        return future.wait(timeout)


class LinkedNode(RemoteNode):
    """A node with a link of its own. The object remains valid when that is lost and restored."""

    def __init__(self, communication: NodeOwner, global_id: str) -> None:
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

    def at(self, peer: str) -> RemoteNode:
        """Return a proxy for a peer of this node, given by id or name."""
        return RelayedNode(self.communication, self, peer)

    def _has_name(self, name: str) -> bool:
        return name == self.name

    def info(self) -> LinkInfo:
        """The current state of the link."""
        link = self.last_link
        offset = time.time() - time.monotonic()
        opened_at = link.since if link is not None else time.monotonic()
        return LinkInfo(
            peer_id=self.global_id,
            peer_name=self.name,
            address=self.address,
            direction="dialed" if link is not None and link.dialed else "accepted",
            state="up" if self.connected else "lost",
            since=offset + (self.lost_at or opened_at),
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


class RelayedNode(RemoteNode):
    """A node that is reached through a peer, which relays the encoded bytes and never decodes them."""

    def __init__(self, communication: NodeOwner, via: LinkedNode, target: str) -> None:
        super().__init__(communication)
        self.via = via
        self.target = target

    def _route(self) -> tuple[Link, list[str] | None]:
        return self.via._route()[0], ["to", self.target]

    def __repr__(self) -> str:
        return f"<RelayedPeer {self.target} through {self.via!r}>"

    def _facts(self) -> Facts:
        return {"target": self.target, "through": self.via.name or self.via.global_id}
