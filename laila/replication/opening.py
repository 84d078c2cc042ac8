"""Opens a client for a list of replicas."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Iterator

from laila.errors import (
    AccessDenied,
    BadConfig,
    Closed,
    LailaError,
    MixedReplicas,
    NotFound,
    NotLeader,
    QuorumLost,
    UnknownService,
)
from laila.net.owners import NetworkOwner, network_of
from laila.replication import timeouts
from laila.replication.addresses import Replicas, addresses_of, is_node, replicas_command
from laila.replication.admin import Admin
from laila.replication.client import Client, end_feeds
from laila.replication.protocol import ANY, View
from laila.replication.raft.messages import Membership, membership_from_wire
from laila.replication.remote import RemoteTransport
from laila.system.runtime.forks import unlocked_in_child
from laila.trust.keyring import Secret


def open_client(
    replicas: Replicas,
    *,
    secret: Secret | None = None,
    policy: NetworkOwner | None = None,
    timeout: float | None = None,
    create: bool = False,
) -> Client:
    """Return a client without waiting for any member. `create` allows missing directories. Raises BadConfig."""
    timeout = timeouts.NO_PROGRESS if timeout is None else timeout
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
        raise BadConfig(f"timeout must be a positive number of seconds, not {timeout!r}")
    addresses = addresses_of(replicas)
    if is_node(addresses[0]):
        return Client(RemoteTransport(addresses, network_of(policy), secret), timeout)
    from laila.replication.local import LocalTransport  # a client of nodes needs no members

    return Client(LocalTransport(addresses, timeout, create=create), timeout)


def await_store(client: Client, *, create: bool, restoring: bool = False) -> None:
    """Wait until the store has a leader. Raises QuorumLost.

    With `create`, the listed replicas are where the data is to be: blank ones get a store, and BadConfig is raised if
    they have a store with other members.
    """
    with refusing_pools(client):
        _await_store(client, create=create, restoring=restoring)


@contextlib.contextmanager
def refusing_pools(client: Client) -> Iterator[None]:
    """If the block fails because the client's address names a pool, raise BadConfig with the right address."""
    try:
        yield
    except UnknownService, AccessDenied, QuorumLost:
        refuse_pools(client)
        raise


def refuse_pools(client: Client) -> None:
    """Raise BadConfig with the right address, if nodes have answered that the client's address names no replica."""
    if isinstance(client.transport, RemoteTransport):
        client.transport.refuse_pool_names()


def _await_store(client: Client, *, create: bool, restoring: bool) -> None:
    transport = client.transport
    deadline = time.monotonic() + client.timeout
    with transport.exclusive():
        pass  # this opens directories, and finds out whether the creation of their store was interrupted
    created = False
    while not transport.store:
        with contextlib.suppress(NotLeader, QuorumLost):  # it returns early if all replicas are blank
            transport.to_leader(View(ANY), min(deadline, time.monotonic() + timeouts.RETRY))
        try:
            if not transport.store and create:
                if Admin(client).create(transport.listed, restoring=restoring):
                    created = True
            elif not transport.store:
                Admin(client).status()
                refuse_pools(client)  # without waiting for a node that is down
            if transport.store or time.monotonic() > deadline:
                break
        except NotFound:
            # Nodes that have just started for a restore are about to create their store.
            if not restoring or time.monotonic() > deadline:
                raise
        except QuorumLost, MixedReplicas:
            if time.monotonic() > deadline or not isinstance(transport, RemoteTransport):
                raise
            transport.refuse_pool_names()  # without waiting for a node that is down
        time.sleep(timeouts.TICK / 5)
    client.revision()
    if foreign := [
        address for address in transport.listed if "another store" in transport.problems().get(address, "")
    ]:
        raise MixedReplicas(
            f"{foreign[0]} belongs to another store than the other replicas; correct the list"
        )
    if create and not created:  # the commands that only inspect or change the members may list any replicas
        _require_listed_members(client)
    if isinstance(transport, RemoteTransport) and created:
        _await_members(client)


def _require_listed_members(client: Client) -> None:
    """Raise BadConfig if the list promises copies that the store does not make.

    Every listed directory must be a member. Nodes are replaced while their clients keep their settings, so of those a
    majority is enough, provided that each write reaches as many members.
    """
    listed = client.transport.listed
    members = membership_from_wire(client.request(View(ANY))["members"])
    addresses = [member.address for member in members]
    majority = len(listed) // 2 + 1
    required = majority if is_node(listed[0]) else len(listed)
    outsiders = [address for address in listed if address not in addresses]
    for address in list(outsiders):
        if len(listed) - len(outsiders) < required and _may_be_member(client, address, members):
            outsiders.remove(address)
    if len(listed) - len(outsiders) >= required and len(members) // 2 + 1 >= majority:
        return
    raise BadConfig(
        f"the store's members are {', '.join(addresses)}, so {', '.join(outsiders)} would get no data; make the "
        f"listed replicas its members with {replicas_command(addresses, 'members set', *listed)}, or list only members"
    )


def _may_be_member(client: Client, address: str, members: Membership) -> bool:
    """Whether an address that the membership does not name leads to a member. That of a silent node may."""
    try:
        view = client.transport.to_member(address, View(ANY), timeouts.ANSWER)
    except UnknownService:
        return False
    except LailaError:
        return is_node(address)
    return any(member.id == view["id"] for member in members)


def _await_members(client: Client) -> None:
    """Give the followers of a new store time for its first entries, so that the creator's next command finds it ok.

    They apply entries once per tick, and count as behind until the first time. The store works without them.
    """
    deadline = time.monotonic() + min(client.timeout, timeouts.ANSWER)
    while time.monotonic() < deadline and not Admin(client).status()["ok"]:
        time.sleep(timeouts.TICK / 5)


class ForkSafeClient:
    """A client that is opened at once, and again in a forked child. Raises like `open_client` and `await_store`.

    A client that is passed in place of the replicas is used as it is, and stays its caller's.
    """

    def __init__(
        self,
        replicas: Replicas | Client,
        secret: Secret | None,
        policy: NetworkOwner | None,
        timeout: float | None,
    ) -> None:
        self._lock = unlocked_in_child(threading.Lock())
        self.closed = False
        self._owned = not isinstance(replicas, Client)
        if isinstance(replicas, Client):
            self._client = replicas
            self._pid = os.getpid()
        else:
            self._arguments = addresses_of(replicas), secret, timeout
            self._open(policy, create=True)

    @property
    def store(self) -> str:
        return self._client.transport.store

    def __call__(self) -> Client:
        """Return the client. Raises Closed."""
        if self.closed:
            raise Closed("this replicated store was closed; open it again")
        if self._pid != os.getpid() and self._owned:
            with self._lock:
                if self._pid != os.getpid():
                    self._open(None, create=False, store=self.store)
        return self._client

    def close(self) -> None:
        if self._owned and not self.closed and self._pid == os.getpid():
            self._client.transport.close()
            end_feeds(self._client)
        self.closed = True

    def _open(self, policy: NetworkOwner | None, *, create: bool, store: str = "") -> None:
        """Open the client. A forked child gives the `store` of its parent, and takes no other."""
        replicas, secret, timeout = self._arguments
        client = open_client(replicas, secret=secret, policy=policy, timeout=timeout, create=create)
        try:
            if store and isinstance(client.transport, RemoteTransport):
                client.transport.follow(store, None)
            await_store(client, create=create)
        except BaseException:
            client.transport.close()
            raise
        self._client = client
        self._pid = os.getpid()
