"""A node's network, with the memory and the services that it serves. `laila.communication` is the active policy's."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, cast

from laila.codec import Encoded
from laila.entries.call_future import CallFuture
from laila.entries.keyed_executor import KeyedExecutor
from laila.entries.pool_operations import persist
from laila.errors import (
    AccessDenied,
    BadConfig,
    BadValue,
    Closed,
    DeadlineExceeded,
    LailaError,
)
from laila.net.futures import Future
from laila.net.limits import Limits
from laila.net.network import Network
from laila.net.peer_table import PeerTable
from laila.net.stats import Stats
from laila.net.transport.link import Link
from laila.net.transport.memory_budget import MemoryBudget
from laila.net.transport.multiplexer import Multiplexer
from laila.net.transport.tcp import Listener
from laila.peering.access_rules import AccessRules
from laila.peering.budgets import AnswerBudget
from laila.peering.peer import Peer
from laila.peering.request_handler import RequestHandler
from laila.peering.services import Services
from laila.pools.pool_registry import PoolRegistry
from laila.system.host_port import split_address
from laila.system.memory.buffers import private
from laila.trust.identity import Identity
from laila.trust.keyring import Secret

if TYPE_CHECKING:
    from laila.system.memory.spool import Spool

_listening: weakref.WeakValueDictionary[str, Communication] = weakref.WeakValueDictionary()
"""The nodes of this process that have listened, by id."""


def _split_uri(uri: str, example: str, *, any_port: bool = False) -> tuple[str, int]:
    if "@" in uri:  # not shown, because it contains a secret
        raise BadConfig(
            f"an address cannot contain credentials; write it like {example!r}, and then the secret"
        )
    scheme, _, address = uri.rpartition("://")
    if scheme == "laila":
        raise BadConfig(
            f"a peer is one node, as in {example!r}; for a pool of nodes, use laila.connect({uri!r})"
        )
    if scheme not in ("", "tcp", "tls", "ws", "wss"):
        raise BadConfig(
            f"laila has one kind of link, TCP with mutual TLS; write tcp://host:port, not {scheme}://"
        )
    return split_address(address.removesuffix("/"), example, any_port=any_port)


class Communication(Network[Peer]):
    """The listeners, dialers and links of one node. `laila.communication` is the active policy's.

    `laila.listen` and `laila.add_peer` cover the common cases. Use this object for access rules, services, link events
    and statistics, and to remove peers.

    Example:
        >>> import laila
        >>> with laila.Policy() as policy:
        ...     policy.communication.access.add("deny * private")
        ...     policy.communication.links()
        []

    Attributes:
        access: The access rules for peers.
        services: The services that this node offers.
        events: Link events, to which you can `subscribe`.
        stats: Counters of requests, bytes and refused connections.
        peers: The peers, by id.
    """

    _unlisted = (
        "abandon act_for add_link advertised_address authenticated denied dialers dialing forget_dialer forked gate "
        "hello_received instance keep lost may_close opened paused reactor relay_spool stop_reason vet"
    )

    def __init__(
        self,
        identity: Identity,
        name: str,
        memory: PoolRegistry,
        limits: Limits,
        executor: Callable[[], KeyedExecutor],
    ) -> None:
        self.access = AccessRules(memory.nicknames_of)
        self.services = Services(name)
        self._memory = memory
        self._executor = executor
        self.relay_spool: Spool | None = None
        """If set, the large values of relayed calls are kept there instead of in memory."""
        stats = Stats()
        peers = PeerTable(
            identity.node_id, name, lambda peer_id: Peer(self, peer_id), self.access.trusts_name_of
        )
        self._handler = RequestHandler(
            name,
            memory,
            self.access,
            limits,
            stats,
            executor,
            self.services,
            AnswerBudget(limits),
            MemoryBudget(limits.body_budget),
            peers,
            self.links,
            self._check_relayed,
            lambda: self.relay_spool,
            lambda: self.gate,
        )
        super().__init__(identity, name, limits, peers, self._handler, stats)

    # ---- for users ----

    @property
    def policy_id(self) -> str:
        """The node's id. Assigning another one raises BadValue."""
        return self.identity.node_id

    @policy_id.setter
    def policy_id(self, value: str) -> None:
        if value != self.identity.node_id:
            raise BadValue(
                "a node's id comes from its key, so that no other node can claim it; give it a name="
            )

    def listen(
        self,
        address: str,
        secret: Secret | None = None,
        *,
        also_accept: Sequence[str] = (),
        allow: Collection[str] | None = None,
        advertise: str | None = None,
    ) -> Listener:
        """Accept peers at `host:port`, and return the listener. The arguments are those of `laila.listen`."""
        if not isinstance(address, str) or ":" not in address:  # not shown, because it may be the secret
            raise BadConfig("listen takes an address like '0.0.0.0:7400', and then the secret")
        host, port = _split_uri(address, "0.0.0.0:7400", any_port=True)
        if advertise is not None:
            split_address(str(advertise))
        return self.add_connection(
            Listener(host, port, secret, also_accept=also_accept, allow=allow, advertise=advertise)
        )

    def add_connection(self, protocol: Listener) -> Listener:
        """Start a listener and return it. Afterwards `protocol.port` is the bound port. Raises BadConfig."""
        super().add_connection(protocol)
        _listening[self.identity.node_id] = self
        return protocol

    def add_peer(self, uri: str, secret: Secret | None = None, *, timeout: float | None = None) -> str:
        """Connect to the node at `host:port` and return its id. The arguments and errors are those of `laila.add_peer`.

        The schemes `tcp://`, `tls://`, `ws://` and `wss://` are equivalent: a link always uses laila's protocol over
        TLS. `loopback://ID` refers to a listening policy in this process.
        """
        if not isinstance(uri, str) or ":" not in uri:  # not shown, because it may be the secret
            raise BadConfig("add_peer takes an address like 'tcp://host:7400', and then the secret")
        scheme, _, address = uri.rpartition("://")
        if scheme == "loopback":
            other = _listening.get(address)
            listeners = sorted(
                other.connections if other else (), key=lambda link: link.peer_secret_key != secret
            )
            if not listeners:
                raise BadConfig(f"no policy of this process listens as {address}; call its listen() first")
            host = listeners[0].host
            port = listeners[0].port
        else:
            host, port = _split_uri(uri, "tcp://host:7400")
        return self.add_tcpip_peer(host, port, secret, timeout=timeout)

    def add_tcpip_peer(
        self,
        host: str,
        port: int,
        secret: Secret | None = None,
        *,
        also_accept: Sequence[str] = (),
        timeout: float | None = None,
    ) -> str:
        """Connect to a node and return its id, like `laila.add_peer`. A lost link is redialed until `remove_peer`.

        Args:
            host: The node's host name or IP address.
            port: The node's port.
            secret: The secret or credential that this node proves, as for `laila.add_peer`.
            also_accept: Other secrets that the listener may prove instead.
            timeout: The maximum time to wait, in seconds. The default is `Limits.connect_timeout` plus 2 seconds.
        """
        first = Future(f"peering with {host}:{port}")
        timeout = self.limits.connect_timeout + 2 if timeout is None else timeout
        until = time.monotonic() + timeout
        dialer = self.maintain(host, port, secret, also_accept=also_accept, first=first, until=until)
        try:
            first.finish(timeout)
        except DeadlineExceeded:
            # The handshake may end at this moment. The I/O thread decides, so that no peer stays after an error.
            self._run(lambda: None if first.done else self.forget_dialer(dialer))
            if not dialer.peer_id:
                if dialer.last_error is not None:
                    raise dialer.last_error from None
                raise
        except BaseException:
            self.forget_dialer(dialer)
            raise
        peer_id: str = first.data
        return peer_id

    def stop(self, grace: float | None = None) -> None:
        """Close the links after at most `grace` seconds for calls in flight, or with None once its own have ended."""
        if not self.forked:
            self._handler.long_polls.close()
        super().stop(grace)
        if self._reactor is not None:
            self.services.close()

    # ---- for peers and links ----

    def keep(self, future: CallFuture, records: list[Encoded]) -> None:
        """Store remembered entries in this node's default pool, and then complete the future."""

        def work() -> None:
            try:
                persist(self._memory.alpha_pool, future.ids, list(map(private, records)))
                future.resolve(records)
            except Exception as error:  # the waiting caller gets the error
                future.reject(error)

        future.driver = None  # a worker thread completes the future, so its caller need not read the link
        try:
            self._executor().submit(work, pool=self._memory.alpha_pool)
        except Closed:  # the program is ending: there are no more workers
            work()
        except LailaError as error:
            future.reject(error)

    def _admits(self, link: Multiplexer, node_id: str) -> bool:
        allowed = self.access.allowed_nodes
        return super()._admits(link, node_id) and (allowed is None or node_id in allowed)

    def _check_relayed(self, link: Multiplexer, origin: str) -> None:
        """Raise AccessDenied unless this node takes part in a relayed call of `origin` that arrives on this link."""
        if not self._admits(link, origin):
            raise AccessDenied(f"node {origin} is not in this node's list of allowed nodes")
        chosen = self.access.relayed_calls
        if not (self._listens_for(link, origin) if chosen is None else chosen):
            raise AccessDenied(
                f"{self.name or self.identity.node_id} takes no part in relayed calls; to allow them, set "
                "`communication.access.relayed_calls = True` in that program"
            )

    def _listens_for(self, link: Multiplexer, node_id: str) -> bool:
        """Whether a listener would admit this node with the secret of this link."""
        source = self._links.get(cast("Link", link))
        return source is not None and any(
            source.context.keyring.secrets[0] in server.context.keyring.secrets
            and (listener.allow is None or node_id in listener.allow)
            for listener, server in self._listeners.copy().items()
        )
