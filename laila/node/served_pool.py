"""A node's replicated pool, and the creation of its store in a new cluster."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from urllib.parse import quote

from laila.common.keyring import Keyring
from laila.node.replicas import PEER_TIMEOUT, ServedReplica
from laila.node.settings import ListenAddress
from laila.peering.policy import Policy
from laila.pooling.base import Pool
from laila.stores.replicated.members.replica_addresses import SCHEME
from laila.stores.replicated.pool import ReplicatedPool
from laila.stores.replicated.register.entries import Entries
from laila.stores.replicated.store import ReplicatedStore

log = logging.getLogger("laila.node.replicas")

_TIMEOUT_SHARE = 1 / 6
"""The part of `request_timeout` that a call waits for a quorum. Its caller should get QuorumLost rather than a timeout,
even if the call first had to wait for a worker.
"""
_JOIN_TIMEOUT_SHARE = 3 / 4
"""The part that it waits for its pod to join the store. All pods of a new cluster are ready and get calls, but the
store may be created on only some of them, and cluster DNS can hide the others for 30 seconds.
"""


class ServedPool(ReplicatedPool):
    """The pool on the store that the node maintains. It exists before that store does, and its calls wait for it."""

    def __init__(self, served: ServedReplica, request_timeout: float) -> None:
        Pool.__init__(self)  # there is no store to pass on yet
        self._served = served
        self._timeout = request_timeout * _TIMEOUT_SHARE
        self._join_timeout = request_timeout * _JOIN_TIMEOUT_SHARE
        self._where = served.name
        served.on_open = self._expiry.supervise  # not earlier, or its reads would create the store

    @property
    def store(self) -> ReplicatedStore:
        self._check_open()
        return self._served.store(self._join_timeout if self._served.will_join else self._timeout)

    @property
    def _entries(self) -> Entries:
        return self.store.entries.with_timeout(self._timeout)

    def _close(self) -> None:
        """The store belongs to the served replica."""


def create_store(
    served: ServedReplica, members: Callable[[], Sequence[ListenAddress]], policy: Policy, secret: Keyring
) -> None:
    """Create the store on these nodes, unless one of them has it. All must answer. Raises a LailaError.

    Nodes that do this concurrently get one store, because the replicas decide on the first membership by Paxos.
    """
    with ReplicatedStore(
        [f"{SCHEME}{quote(str(member), safe=':[]')}/{served.name}" for member in members()],
        identity=policy.identity,
        trust=served.service.trust,
        secret=secret,
        policy=policy,
        timeout=PEER_TIMEOUT,
        background=False,
    ) as store:
        log.info(
            "the initial members have a store", extra={"replica": served.name, "store": store.view.store}
        )
