"""A policy: the memory and the links of one node, whose verbs work on its own memory; the policies of this process; and
the active one, on which `laila.memorize` and the other verbs work.

There are two ways to choose it. `laila.active_policy = policy_or_peer` is for the process. `with
laila.using(policy_or_peer):` is for this thread or task only, and takes precedence. A node that serves its peers always
uses its own memory, not the active policy.

Pools are imported with the first policy, and `Communication` with the first use of a link, so that `import laila` is
quick and a policy without peers never loads TLS.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from ..codec import Encoded
from ..common.buffers import copy
from ..common.closable import Closable
from ..common.display import Facts
from ..errors import BadValue, Closed
from .memory_api import CallFuture, MemoryApi, Put, at_exit, left_to_parent, may_block, perform, tell_unread
from .wire.messages import Opcode

if TYPE_CHECKING:
    from ..common.limits import Limits
    from ..pools.base import Pool
    from .communication import Communication
    from .keyed_executor import KeyedExecutor
    from .peer import Peer
    from .services import Services
    from .transport.identity import Identity


class DefaultPolicy(MemoryApi, Closable):
    """A node in this process. The first one becomes the active policy.

    `name`: the name that peers show in messages. `identity_dir`: the directory of its identity key, which is created at
    the first start; without it the node has a new identity at each start. `limits`: see `Limits`.
    """

    _unlisted = "abandon lanes owns"

    def __init__(
        self,
        *,
        name: str = "",
        identity_dir: str | os.PathLike[str] | None = None,
        limits: Limits | None = None,
    ) -> None:
        global _active
        from ..common.limits import Limits
        from ..pools.pool_registry import PoolRegistry

        self.name = name
        self.limits = limits or Limits()
        self.memory = PoolRegistry()
        self._identity_dir = identity_dir
        self._identity: Identity | None = None
        self._communication: Communication | None = None
        self._lanes: KeyedExecutor | None = None
        self._making = threading.RLock()
        self._closed = False
        if identity_dir is not None:
            self.identity  # noqa: B018  # an unusable state directory must fail here, not at the first peer
        with _lock:
            _policies.append(self)
            _active = _active or self

    @property
    def identity(self) -> Identity:
        """The identity key of this node, which it proves to its peers."""
        with self._making:
            if self._identity is None:
                from .transport.identity import Identity

                directory = self._identity_dir
                self._identity = (
                    Identity.ephemeral() if directory is None else Identity.load_or_create(directory)
                )
            return self._identity

    @property
    def global_id(self) -> str:
        """The node's id, derived from its identity key."""
        return self.identity.node_id

    @property
    def communication(self) -> Communication:
        """Listeners, dialers, links."""
        with self._making:
            if self._communication is None:
                if self._closed:
                    raise Closed("this policy was closed; make another")
                from .communication import Communication

                self._communication = Communication(
                    self.identity, self.name, self.memory, self.limits, self.lanes
                )
                _stop_at_exit(self._communication)
            return self._communication

    @property
    def peers(self) -> Mapping[str, Peer]:
        """The peers by id, including those whose link is being restored."""
        return self.communication.peers

    @property
    def services(self) -> Services:
        """The services that this node offers to its peers."""
        return self.communication.services

    @property
    def alpha_pool(self) -> Pool:
        """The default pool."""
        return self.memory.alpha_pool

    def lanes(self) -> KeyedExecutor:
        """Worker threads for pools that wait for a disk or a network, started at the first use."""
        with self._making:
            if self._lanes is None:
                from .keyed_executor import KeyedExecutor

                self._lanes = KeyedExecutor(self.limits.workers, self.name)
            return self._lanes

    def close(self, grace: float | None = None) -> None:
        """Close links, pools and threads. Waits at most `grace` seconds for calls in flight on links, also those of
        peers. With `grace=None`, waits at most 5 seconds for this program's own calls. Calls in worker threads are
        always finished.
        """
        global _active
        with self._making:
            if self._closed:
                return
            self._closed = True
        with _lock:
            if self in _policies:
                _policies.remove(self)
            if self.owns(_active):
                _active = _policies[0] if _policies else None
        if self._communication is not None:
            self._communication.stop(grace)
        if self._lanes is not None:
            self._lanes.close()
        self.memory.close()

    terminate = close

    def abandon(self) -> None:
        """Release the parent's policy in a forked child. The links belong to the parent and stay open."""
        self._closed = True
        if self._communication is not None:
            self._communication.abandon()

    def owns(self, chosen: MemoryApi | None) -> bool:
        """Whether `chosen` is this policy or one of its peers."""
        if isinstance(chosen, DefaultPolicy):  # reading its `communication` would create it and load TLS
            return chosen is self
        communication = getattr(chosen, "communication", None)
        return communication is not None and communication is self._communication

    def __repr__(self) -> str:
        pools, peers = ", ".join(self.memory.pools), len(self._tables()["peers"])
        state = "closed" if self._closed else f"pools: {pools}; peers: {peers}"
        return f"<DefaultPolicy {self.name or '?'} {state}>"

    def _facts(self) -> Facts:
        # `global_id` and `communication` would make a key and load TLS.
        listeners = self._communication.connections if self._communication else []
        return {
            "name": self.name or None,
            "id": self._identity and self._identity.node_id,
            "state": "closed" if self._closed else "open",
            "listens at": ", ".join(listener.advertise for listener in listeners) or None,
        }

    def _tables(self) -> dict[str, list[Facts]]:
        peers = self._communication.peers._tables() if self._communication else {"peers": []}
        return self.memory._tables() | peers

    # ---- verbs ----

    def _call(self, future: CallFuture, pool: str | None, arguments: Any) -> None:
        if self._closed:
            raise Closed("this policy was closed; make another")
        store = self.memory.pool(pool)
        if may_block(store) or future.persist:
            keys = [("", store.global_id, key) for key in future.ids]
            grouped = store.commits_groups and future.op is Opcode.MEMORIZE and len(keys) == 1
            put = Put(store, future.ids[0], arguments[1][0], future.stored) if grouped else None
            self.lanes().submit(lambda: self._run(future, store, pool, arguments), keys, put)
        else:
            self._run(future, store, pool, arguments)

    def _run(self, future: CallFuture, store: Pool, nickname: str | None, arguments: Any) -> None:
        try:
            value = perform(future.op, store, nickname, arguments)
            if future.persist and store is not self.memory.alpha_pool:
                self.memory.alpha_pool.put_many(list(zip(future.ids, value, strict=True)))
            if future.op is Opcode.REMEMBER:
                # The caller may change the buffers of the answer, but those of the pool must stay as they are.
                value = [Encoded(r.head, tuple(map(copy, r.buffers))) if r.buffers else r for r in value]
        except Exception as error:  # the waiting caller gets the error
            future.reject(error)
        else:
            future.resolve(value)


_lock = threading.RLock()
_policies: list[DefaultPolicy] = []
"""All policies that are not closed, the oldest first."""
_active: MemoryApi | None = None
"""The active policy or peer of the process; None while there is no policy."""
_using: ContextVar[MemoryApi | None] = ContextVar("laila_active", default=None)


def _forked() -> None:
    """Start a forked child without a policy: it must not write to the links of its parent."""
    global _active, _lock
    _lock = threading.RLock()
    with left_to_parent():
        for policy in _policies:
            policy.abandon()
    _policies.clear()
    _active = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)


def policies() -> list[DefaultPolicy]:
    """The policies of this process that are not closed, the oldest first."""
    with _lock:
        return list(_policies)


def get() -> MemoryApi:
    """The active policy. One is created if there is none."""
    chosen = _using.get() or _active
    if chosen is not None:
        return chosen
    with _lock:
        return _active or DefaultPolicy()


def assign(policy: MemoryApi) -> None:
    """Make `policy` the active policy of the process, as `laila.active_policy = policy` does."""
    global _active
    if not isinstance(policy, MemoryApi):
        raise BadValue(f"the active policy is a policy or a peer, not {type(policy).__name__}")
    _active = policy


@contextmanager
def using(policy: MemoryApi) -> Iterator[MemoryApi]:
    """Make `policy` the active one in this thread or task, for the block."""
    if not isinstance(policy, MemoryApi):
        raise BadValue(f"using takes a policy or a peer, not {type(policy).__name__}")
    token = _using.set(policy)
    try:
        yield policy
    finally:
        _using.reset(token)


def local() -> DefaultPolicy:
    """The active policy itself if it belongs to this process, else the local policy that the active peer belongs to."""
    chosen = get()
    if isinstance(chosen, DefaultPolicy):
        return chosen
    for policy in policies():
        if policy.owns(chosen):
            return policy
    raise Closed("the active policy belongs to a policy that was closed; assign laila.active_policy")


def local_policies() -> dict[str, DefaultPolicy]:
    """The policies of this process by id."""
    return {policy.global_id: policy for policy in policies()}


def universe() -> dict[str, MemoryApi]:
    """All policies of this process and their peers, by id. Each of them can be made active."""
    known: dict[str, MemoryApi] = {}
    for policy in policies():
        known.update(policy.peers)
    known.update(local_policies())
    return known


def terminate(wait: bool = True) -> None:
    """Close every policy of this process; with `wait`, calls under way get up to ten seconds to end."""
    for policy in policies():
        policy.close(grace=10.0 if wait else 0.0)


class _Active(MemoryApi):
    """The verbs of the policy that is active when they are called."""

    def _call(self, future: CallFuture, pool: str | None, arguments: Any) -> None:
        (_using.get() or _active or get())._call(future, pool, arguments)


_verbs = _Active()
memorize, remember, forget = _verbs.memorize, _verbs.remember, _verbs.forget
exists, keys = _verbs.exists, _verbs.keys


def _stop_at_exit(communication: Communication) -> None:
    # Without a goodbye, peers would notice the end of this node only by its silence.
    reference = weakref.ref(communication)

    def stop() -> None:
        alive = reference()
        if alive is not None:
            alive.stop()
        tell_unread()

    at_exit(stop)
