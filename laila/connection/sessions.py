"""What a connection has open in one process: the links to its nodes, or the pool in its server.

A forked child opens a session of its own, so nothing here needs to survive a fork.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from laila.connection.failover import Failover
from laila.connection.pool_nodes import PoolNodes, View
from laila.connection.retrying_table import Outage, retry_pauses
from laila.entries.call_future import CallFuture
from laila.entries.pool_operations import perform
from laila.entries.replaced_fields import ReplacedEntries
from laila.entries.requests import CallRequest, request_of, versioned_request_of
from laila.entries.versioned_calls import VersionedFuture
from laila.entries.versioned_operations import VersionedOperation
from laila.errors import LailaError
from laila.net.limits import client_limits
from laila.net.link_future import left_to_parent
from laila.net.network import drain_timeout
from laila.net.transport.link import Link
from laila.net.wire.messages import WRITES, Opcode, pack_call
from laila.peering.policy import Policy
from laila.pools.backend import is_transient, may_have_run
from laila.pools.base import Pool
from laila.replication.addresses import NodesAddress
from laila.replication.client import Client
from laila.replication.pool import ReplicatedPool
from laila.system.runtime import forks
from laila.trust.identity import Identity
from laila.trust.keyring import Keyring

T = TypeVar("T")


class _OwnPolicy(Policy):
    """A policy that the program does not see. It repeats the calls on a pool during an outage."""

    _is_hidden = True

    def __init__(self, timeout: float) -> None:
        super().__init__(name=f"laila-client-{os.getpid()}", limits=client_limits(request_timeout=timeout))
        self._outage = Outage(timeout)

    def _register(self) -> None:
        """Stay out of `laila.local_policies`, and never become active."""

    def _perform(self, op: Opcode, pool: Pool, nickname: str, arguments: Any) -> Any:  # type: ignore[override]
        return self._repeat(partial(perform, op, pool, nickname, arguments), writes=op in WRITES)

    def _read(self, read: Callable[[], None]) -> None:
        self._repeat(read, writes=False)

    def _prepare(self, operation: VersionedOperation) -> None:
        operation.reading = lambda read: (self._repeat(read, writes=False), None)
        operation.writing = partial(self._repeat, writes=True)

    def _repeat(self, call: Callable[[], T], *, writes: bool) -> T:
        began = time.monotonic()
        pauses = retry_pauses()
        while True:
            try:
                result = call()
            except LailaError as error:
                is_repeatable = is_transient(error) and not (
                    writes and (may_have_run(error) or not error.retryable)
                )
                if self._closed or not is_repeatable or not self._outage.allows_retry(began):
                    raise
            else:
                self._outage.end()
                return result
            time.sleep(next(pauses))


class Session:
    """The calls of one process on a pool that it reaches itself."""

    def __init__(self, pool: Pool | None, timeout: float) -> None:
        self._pool = pool
        self._policy = _OwnPolicy(timeout)

    def call(self, future: CallFuture, arguments: Any) -> None:
        self._policy._call(future, self._pool, arguments)

    def call_versioned(self, future: VersionedFuture) -> None:
        self._policy._call_versioned(future, self._pool)

    def leave_to_parent(self) -> None:
        with left_to_parent():
            self._policy.abandon()

    def close(self) -> None:
        self._finish_calls()
        self._policy.close()

    def finish_at_exit(self) -> None:
        """Let the last writes finish. A server's pool needs nothing for that."""

    def _finish_calls(self) -> None:
        """End the waits, and give the other calls a few seconds."""
        self._policy._long_polls.close()
        self._policy.executor().drain(drain_timeout())


class NodesSession(Session):
    """The calls of one process on a pool of nodes. They go to the leader of a replicated pool, and else to a node.

    `known` is what the parent of a forked process has learned of the nodes.
    """

    def __init__(
        self,
        address: NodesAddress,
        keyring: Keyring,
        principal: Identity | None,
        timeout: float,
        known: View | None,
    ) -> None:
        super().__init__(None, timeout)
        communication = self._policy.communication
        communication.act_for(principal)
        reactor = communication.reactor
        self.nodes = PoolNodes(address, keyring, communication, self, known=known, owns_network=True)
        self._address = address
        self._pool_name = f"{address.name}/{address.application}".removesuffix("/")
        self._timeout = timeout
        self._replicated: tuple[Client, Pool] | None = None
        self._opening = forks.unlocked_in_child(threading.Lock())
        self._failover = Failover(
            self.nodes, self._replicated_pool, self._policy.limits, lambda: reactor.inside
        )

    def call(self, future: CallFuture, arguments: Any) -> None:
        if self._failover.is_idle and (pool := self._replicated_pool()) is not None:
            self._policy._call(future, pool, arguments)
            return
        send = self._sender(future, request_of(future, self._pool_name, arguments))
        self._failover.submit(future, send, partial(self._policy._call, future, arguments=arguments))

    def call_versioned(self, future: VersionedFuture) -> None:
        if self._failover.is_idle and (pool := self._replicated_pool()) is not None:
            self._policy._call_versioned(future, pool)
            return
        send = self._sender(future, versioned_request_of(future, self._pool_name))
        self._failover.submit(future, send, partial(self._policy._call_versioned, future))

    def leave_to_parent(self) -> None:
        super().leave_to_parent()
        with left_to_parent():
            self._failover.leave_to_parent()

    def close(self) -> None:
        self._finish_calls()
        self.nodes.close()
        self._close_replicated()
        self._policy.close()

    def finish_at_exit(self) -> None:
        self._finish_calls()
        self._policy.communication.stop()  # without a goodbye, the nodes would notice only the silence

    def _finish_calls(self) -> None:
        self._failover.close(drain_timeout())
        super()._finish_calls()

    def _sender(self, future: CallFuture, request: CallRequest) -> Callable[[Link], None]:
        if future.op in WRITES:
            self.nodes.create_table()
        op, pool, arguments, buffers, ids = request
        envelope = pack_call(op, pool, arguments)

        def send(link: Link) -> None:
            link.submit(envelope, buffers, future, self._timeout, ids)

        if not future.at_risk:
            return send
        replaced = ReplacedEntries(future.at_risk, self.call_versioned)

        def compare_and_send(link: Link) -> None:
            replaced.require_known_fields()  # without waiting: a write is held until the reads of its keys have ended
            send(link)

        return compare_and_send

    def _replicated_pool(self) -> Pool | None:
        """Return the pool on the replicas, if calls may go there and a leader is known."""
        replicas = self.nodes.view.replicas
        if replicas is None or not replicas.has_leader:
            return None
        opened = self._replicated
        if opened is None or opened[0].transport is not replicas:
            with self._opening:
                if self._replicated is None or self._replicated[0].transport is not replicas:
                    self._close_replicated()
                    self._replicated = self._open_replicated(Client(replicas, self._timeout))
                opened = self._replicated
        return opened[1]

    def _open_replicated(self, client: Client) -> tuple[Client, Pool]:
        pool: Pool = ReplicatedPool(client)
        if self._address.application:
            pool = pool.only_application(self._address.application)
        pool.nickname = self._pool_name
        return client, pool

    def _close_replicated(self) -> None:
        if self._replicated is not None:
            client, pool = self._replicated
            client.subscriptions.close()
            pool.close()
