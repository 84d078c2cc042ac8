"""Where the calls of a connection go: to a pool that this process reaches itself, or over a link to a node.

A node that reports no quorum may be cut off from the others. Its link is given up, so that the address is dialed again.
So is that of a node whose disk does not respond.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod

from laila.connection.calls import Call
from laila.connection.pool_nodes import Node, PoolNodes
from laila.errors import Busy, DeadlineExceeded, LailaError, PeerLost, QuorumLost, StorageError
from laila.net.client_network import client_network
from laila.net.limits import client_limits
from laila.pools.backend import is_transient
from laila.pools.base import Pool
from laila.replication.addresses import NodesAddress, replicas_command
from laila.replication.client import Client, end_feeds
from laila.replication.pool import ReplicatedPool
from laila.system.runtime import forks
from laila.trust.identity import Identity
from laila.trust.keyring import Keyring


class Route(ABC):
    """The way from one process to a pool. No method but `close` and `refusal` waits."""

    name: str
    """How messages and nodes refer to the pool."""
    is_settled = True
    """False during the first seconds, until it is known which nodes answer."""

    @abstractmethod
    def pool(self) -> Pool | None:
        """Return the pool on which calls run in this process, or None while there is none."""

    @abstractmethod
    def silence(self, call: Call, waited: str) -> LailaError:
        """Return the error for a call that has not been answered within its time."""

    def node(self) -> Node | None:
        """Return the node to which calls are sent, or None while there is none."""
        return None

    def refusal(self) -> LailaError | None:
        """Return why calls fail, if waiting would not help."""
        return None

    def prepare_write(self) -> None:  # noqa: B027  # a server's pool does that itself
        """Give a new store its id."""

    def note_failure(self, call: Call, error: LailaError) -> None:  # noqa: B027  # a server has no alternative
        """Learn that an attempt has failed with a transient error."""

    def is_io_thread(self) -> bool:
        return False

    def close(self) -> None:  # noqa: B027  # a server's pool outlives a fork, and so belongs to the connection
        """Release what this process has opened."""

    def say_goodbye(self) -> None:  # noqa: B027
        """Tell the other side that this process is exiting."""

    def leave_to_parent(self) -> None:  # noqa: B027
        """Stop using the links in a forked child."""


class ServerRoute(Route):
    """A pool in PostgreSQL or S3."""

    def __init__(self, pool: Pool) -> None:
        self.name = pool.place
        self._pool = pool
        self._last_failure = ""

    def pool(self) -> Pool:
        return self._pool

    def note_failure(self, call: Call, error: LailaError) -> None:
        self._last_failure = f" (the last failure: {error})"

    def silence(self, call: Call, waited: str) -> LailaError:
        return StorageError(
            f"{call.future.what}: {self.name} has not answered within {waited}; {call.outcome}{self._last_failure}",
            reason="ETIMEDOUT",
            executed="maybe" if call.may_have_run else "no",
        )


class NodesRoute(Route):
    """A pool of nodes. Calls go to the leader of a replicated pool, and otherwise to any node that serves it.

    `parent` is the route of the process from which this one was forked. Its nodes are dialed too.
    """

    def __init__(
        self,
        address: NodesAddress,
        keyring: Keyring,
        principal: Identity | None,
        timeout: float,
        parent: NodesRoute | None,
    ) -> None:
        self.name = f"{address.name}/{address.application}".removesuffix("/")
        self.network = client_network(client_limits(request_timeout=timeout), principal)
        self._reactor = self.network.reactor
        known = None if parent is None else parent.nodes.view
        self.nodes: PoolNodes = PoolNodes(
            address, keyring, self.network, self, known=known, owns_network=True
        )
        self._application = address.application
        self._timeout = timeout
        self._replicated: tuple[Client, Pool] | None = None
        self._opening = forks.unlocked_in_child(threading.RLock())

    @property
    def is_settled(self) -> bool:  # type: ignore[override]
        return self.nodes.view.is_compared

    def pool(self) -> Pool | None:
        replicas = self.nodes.view.replicas
        if replicas is None or not replicas.has_leader:
            return None
        opened = self._replicated
        if opened is None or opened[0].transport is not replicas:
            with self._opening:
                opened = self._replicated
                if opened is None or opened[0].transport is not replicas:
                    self._close_replicated()
                    opened = self._open_replicated(Client(replicas, self._timeout))
                    self._replicated = opened
        return opened[1]

    def node(self) -> Node | None:
        view = self.nodes.view
        if view.replicas is not None or not view.nodes:
            return None
        try:
            return view.pick()
        except LailaError:
            return None

    def refusal(self) -> LailaError | None:
        view = self.nodes.view
        if view.nodes or is_transient(view.problem):
            return None
        return self.nodes.explained(view.error())

    def prepare_write(self) -> None:
        self.nodes.create_table()

    def note_failure(self, call: Call, error: LailaError) -> None:
        if call.node is None:
            return
        if isinstance(error, QuorumLost) or (isinstance(error, StorageError) and error.reason == "hung"):
            self.nodes.leave(call.node)
        elif not isinstance(error, Busy):
            self.nodes.avoid(call.node)

    def silence(self, call: Call, waited: str) -> LailaError:
        what = call.future.what
        view = self.nodes.view
        if call.may_have_run:
            return DeadlineExceeded(f"{what}: no answer within {waited}; it may have run")
        if view.nodes and view.replicas is not None:
            problems = view.replicas.problems()
            details = "; ".join(f"{address}: {problem}" for address, problem in problems.items())
            return QuorumLost(
                f"{what}: no majority of the replicas has answered for {waited}, and the call has not run "
                f"({details or 'the leader is silent'}); see {replicas_command(view.replicas.listed, 'status')}",
                executed="no",
                reasons=problems,
            )
        problem = "the nodes are silent" if self.node() is not None else view.problem
        return PeerLost(
            f"{what}: no node took the call within {waited}; it has not run ({problem})", executed="no"
        )

    def is_io_thread(self) -> bool:
        return self._reactor.inside

    def close(self) -> None:
        self.nodes.close()
        self._close_replicated()
        self.network.stop_reason = f"the connection to {self.nodes.address} was closed"
        self.network.stop()

    def say_goodbye(self) -> None:
        self.network.stop()  # without it, the nodes would notice only the silence

    def leave_to_parent(self) -> None:
        self.network.abandon()

    def _open_replicated(self, client: Client) -> tuple[Client, Pool]:
        client.follows_calls = True
        pool: Pool = ReplicatedPool(client)
        if self._application:
            pool = pool.only_application(self._application)
        pool.nickname = self.name
        return client, pool

    def _close_replicated(self) -> None:
        if self._replicated is not None:
            client, pool = self._replicated
            end_feeds(client)
            pool.close()
