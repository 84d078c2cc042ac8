"""Open a replica from its address or object.

    /data/backup1, a Path              a directory
    laila://NODE/STORE                 a replica that a node serves: NODE is a peer's name or id, or HOST:PORT
    pool:NICKNAME, a Pool              a pool of this process's policy; a Pool is named by its kind and location

Nodes given as HOST:PORT are dialed with the cluster's secret. A process with a policy dials through it, so that one
link serves everything. A process without one gets an endpoint just for its replicas, which is closed with the store.

The membership records the address that a node advertises, because that is what the other nodes dial. A process may know
the node by another address, such as a forwarded port.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from laila.artifacts import TrustSet
from laila.common.host_port import format_address, split_address
from laila.common.ids import has_name
from laila.common.keyring import Secret, cluster_keyring
from laila.common.name_rules import check_name
from laila.common.system import forks
from laila.common.system.home import expanded
from laila.errors import BadConfig, LailaError, Unreachable
from laila.peering.call_future import left_to_parent
from laila.pools import Pool
from laila.stores.replicated.model.replica import Replica
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.remote.peer_replica import OwnNode, PeerReplica, Unavailable

if TYPE_CHECKING:
    from laila.peering.communication import Communication
    from laila.peering.dialer import Dialer
    from laila.peering.peer import Peer
    from laila.peering.policy import Policy

ReplicaPlace = str | os.PathLike[str] | Pool | Replica
SCHEME = "laila://"
POOL = "pool:"
STORE = "store"
"""The default name of a store in a pool or on a node."""
_HOST_PORT = re.compile(r"[^/]+:[0-9]{2,5}(/[^/]*)?")


class StillConnecting(Unreachable):
    """The first attempt to reach a node has neither failed nor succeeded yet."""


def where_of(place: ReplicaPlace) -> str:
    """Return the string that names a location in the membership. Raises BadConfig for an invalid location."""
    if isinstance(place, Replica):
        return place.where
    if isinstance(place, Pool):
        return f"{POOL}{place.place}"
    text = os.fspath(place) if isinstance(place, str | os.PathLike) else ""
    if not isinstance(text, str) or not text or "\0" in text:
        raise BadConfig(
            f"{place!r} is not the location of a replica; use a directory, {SCHEME}NODE/STORE or {POOL}NAME"
        )
    if text.startswith((SCHEME, POOL)):
        return text.rstrip("/")
    if "://" in text:
        scheme = text.partition("://")[0]
        raise BadConfig(
            f"replicas do not support {scheme}://; use a directory, {SCHEME}NODE/STORE, or {POOL}NICKNAME for one of "
            "this process's pools (Redis, PostgreSQL and S3 are pools)"
        )
    if isinstance(place, str) and _HOST_PORT.fullmatch(text) and not Path(text).is_dir():
        # As directories, all "replicas" would silently be on this machine.
        raise BadConfig(
            f"{text!r} looks like a node's address; write {SCHEME}{text} for its replica, or ./{text} for a directory"
        )
    return str(expanded(text).absolute())


def advertised_place(replica: Replica) -> str:
    """Return `laila://HOST:PORT/STORE` with the address that the replica's node advertised when it last answered.

    Returns "" for a replica that was not given as HOST:PORT, and for an address at which others cannot reach the node:
    a wildcard, or the loopback address of a node on another machine.
    """
    if not replica.where.startswith(SCHEME):
        return ""
    node, _, store = replica.where.removeprefix(SCHEME).partition("/")
    advertised = replica.advertised_address()
    try:
        dialed, (host, _) = address_of(unquote(node)), split_address(advertised)
    except BadConfig:
        return ""
    ip = _ip_address(host)
    if dialed is None or (ip and ip.is_unspecified) or (_is_loopback(host) and not _is_loopback(dialed[0])):
        return ""
    return f"{SCHEME}{quote(advertised, safe=':[]')}/{store or STORE}"


def places_to_record(replicas: Sequence[Replica]) -> list[str]:
    """Return the location of each replica for a new membership: the advertised ones, unless two of them are equal."""
    wanted = [advertised_place(replica) or replica.where for replica in replicas]
    return wanted if len(set(wanted)) == len(wanted) else [replica.where for replica in replicas]


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _is_loopback(host: str) -> bool:
    ip = _ip_address(host)
    return host == "localhost" if ip is None else ip.is_loopback


@dataclass(eq=False, repr=False)
class ReplicaAddresses:
    """Opens replicas for one store. Close it after them."""

    trust: TrustSet
    policy: Policy | None = None
    secret: Secret | None = None
    timeout: float = 30.0
    state: Path | None = None
    timeouts: Timeouts = DEFAULT_TIMEOUTS

    def __post_init__(self) -> None:
        self.secret = cluster_keyring(self.secret)
        self._lock = threading.Lock()
        self._own: Communication | None = None
        self._undo = contextlib.ExitStack()
        forks.connected.add(self)

    def open(self, place: ReplicaPlace) -> Replica:
        """Open the replica at a location, without calling it yet. Raises BadConfig and StorageError."""
        if isinstance(place, Replica):
            return place
        where = where_of(place)
        if where.startswith(SCHEME):
            return self._peer(where)
        if where.startswith(POOL):
            from laila.stores.replicated.storage.pool_replica import (
                PoolReplica,  # imported late: a command that only calls nodes needs no storage
            )

            if not isinstance(place, Pool):
                place = self._policy_of(where).memory.pool(where.removeprefix(POOL))
            return PoolReplica(place, self.trust, where=where, store=STORE, timeouts=self.timeouts)
        from laila.stores.replicated.storage.directory_replica import DirectoryReplica

        return DirectoryReplica(
            where, self.trust, where=where, create=False, state=self.state, timeouts=self.timeouts
        )

    def close(self) -> None:
        """Stop dialing. The links of the process's own policy stay open."""
        with self._lock:
            self._own, undo = None, self._undo.pop_all()
        undo.close()

    def leave_to_parent(self) -> None:
        """Close a forked child's copies of the sockets, so that the nodes notice when the parent exits."""
        if self._own is not None:
            with left_to_parent():
                self._own.abandon()

    def _peer(self, where: str) -> Replica:
        node, _, store = where.removeprefix(SCHEME).partition("/")
        node, store = unquote(node), check_name("store", unquote(store) or STORE)
        if not node:
            raise BadConfig(f"{where!r} names no node; use {SCHEME}NODE/{store}")
        address, service = address_of(node), f"replica/{store}"
        if address is None:
            find = partial(_node_named, self._policy_of(where), node, self.timeouts)
            return PeerReplica(where, find, service, self.trust, self.timeout, self.timeouts)
        if self.secret is None:
            raise BadConfig(
                f"cannot connect to {where} without the cluster's secret: pass `secret`, or set LAILA_SECRET_FILE"
            )
        connect = partial(self._connect, where, *address, self.secret)
        return PeerReplica(where, connect, service, self.trust, self.timeout, self.timeouts)

    def _connect(self, where: str, host: str, port: int, secret: Secret) -> Peer | OwnNode:
        """Return the node at an address, reusing a dialer of the process's policy if there is one."""
        from laila.peering.dialer import DialerState

        address = format_address(host, port)
        with self._lock:
            communication = self._communication()
            dialer = next(
                (
                    existing
                    for existing in communication.dialers
                    if existing.address == address and not existing.closed
                ),
                None,
            )
            if dialer is None:
                dialer = communication.maintain(host, port, secret)
                if self.policy is not None:
                    self._undo.callback(communication.forget_dialer, dialer)
        _dial([dialer], self.timeouts)
        if dialer.state is DialerState.SELF and self.policy is not None:
            return OwnNode(self.policy)
        peer = communication.peers.get(dialer.peer_id) if dialer.peer_id else None
        if peer is None or not peer.connected:
            error = dialer.last_error
            kind = StillConnecting if error is None else Unreachable if error.retryable else Unavailable
            raise kind(f"{where} is not connected: {error or 'it does not answer'}")
        return peer

    def _communication(self) -> Communication:
        if self.policy is not None:
            return self.policy.communication
        if self._own is None:
            from laila.common.limits import Limits
            from laila.peering.communication import Communication
            from laila.peering.keyed_executor import KeyedExecutor
            from laila.peering.transport.identity import Identity
            from laila.pooling.pool_registry import PoolRegistry

            executor = KeyedExecutor(1, "replicas")
            self._undo.callback(executor.close)
            self._own = Communication(
                Identity.ephemeral(), "replicas", PoolRegistry(), Limits(), lambda: executor
            )
            self._undo.callback(self._own.stop)
        return self._own

    def _policy_of(self, where: str) -> Policy:
        if self.policy is None:
            raise BadConfig(
                f"{where} is a peer or a pool of a policy, but this process has no policy: create one (laila.Policy), "
                f"pass `policy`, or use {SCHEME}HOST:PORT/STORE"
            )
        return self.policy


def _dial(dialers: Iterable[Dialer], timeouts: Timeouts) -> None:
    """Make the dialers without a link dial now, and wait up to `Timeouts.connect` for the outcome.

    Only the call that triggers a new attempt waits for it. Otherwise a machine that is off would delay every call.
    """
    from laila.peering.dialer import DialerState

    pending = []
    for dialer in dialers:
        before = dialer.last_error
        if (before is None and not dialer.peer_id) or dialer.redial():
            pending.append((dialer, before))
    end = timeouts.clock.now() + timeouts.connect
    for dialer, before in pending:
        while (
            dialer.state in (DialerState.CONNECTING, DialerState.WAITING)
            and dialer.last_error is before
            and timeouts.clock.now() < end
        ):
            time.sleep(0.002)


def _node_named(policy: Policy, node: str, timeouts: Timeouts) -> Peer | OwnNode:
    """Return the process's own node if it has this name or id, or else that peer. Raises UnknownPeer."""
    if node == policy.global_id or has_name(
        policy.name, node
    ):  # first, since a peer can choose the same name
        return OwnNode(policy)
    peer = policy.communication.peers.named(node)
    if peer.connected:
        return peer
    _dial([dialer for dialer in policy.communication.dialers if dialer.peer_id == peer.global_id], timeouts)
    return policy.communication.peers.named(node)  # it may have come back with another id


def address_of(node: str) -> tuple[str, int] | None:
    """Split HOST:PORT, with an IPv6 address in brackets. Return None for a peer's name or id. Raises BadConfig."""
    try:
        return split_address(node) if ":" in node else None
    except BadConfig as error:
        raise BadConfig(f"{node!r} is not HOST:PORT; use the form node2:7400, or [::1]:7400") from error


def close_quietly(replicas: Iterable[Replica]) -> None:
    """Close every replica, even if closing one of them fails."""
    for replica in replicas:
        with contextlib.suppress(LailaError):
            replica.close()
