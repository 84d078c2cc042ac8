"""Locks in etcd, through its HTTP gateway: leases that one thread renews, and queues in order of revision.

The readers-and-writer recipe of etcd, as transactions. {base} is the prefix and the name of a lock:

    {base}queue/x{id}, {base}queue/r{id}    an exclusive or a shared request: a key on the lease of its service
    {base}last                              the record of the last exclusive holder; never deleted
    {base}ended/{id}                        the tombstone of a request whose message may still arrive; on the lease too

A writer has its turn when no older key is in the queue, a reader when no older writer's key is. A turn stays valid,
because revisions only grow. A writer then writes `last`, in a transaction that also checks that its own key is in the
queue; the revision of that write is its fencing token. Readers get the revision of `last`. A waiter watches the key
before its own.

Rules
- A hold is lost when the lease has expired by our own clock, which is before the server ends it (leases.py), or when
  its key is gone.
- A lease that has expired by our own clock is never used again, even if the server still has it.

Limit: locks are as durable as the data of etcd's majority. A cluster that was restored from an older snapshot continues
at an older revision, and so do the tokens (etcd's `--bump-revision` prevents that).
"""

from __future__ import annotations

import json
import math
import secrets
import threading
from typing import Any, ClassVar

from laila.locks.base import Deadline, Holder, Lock, LockService
from laila.locks.callers import holder_record
from laila.locks.etcd_gateway import EtcdAddress, EtcdGateway, from_base64, to_base64
from laila.locks.leases import LEASED, Lease, LeasedHold, LeasedRequests
from laila.locks.lock_server import ServerSettings
from laila.servers.server_address import client_library
from laila.system.runtime.clock import SYSTEM, Clock

WATCH_RETRY_INTERVAL = 0.05
"""Seconds before the same key is watched again: a watch may end at once when a server or a proxy cuts it."""


class EtcdLease(Lease):
    """A lease at the server, for all keys of a service."""

    def __init__(self, id: int, sent: float, ttl: float, clock: Clock) -> None:
        super().__init__(sent, ttl, clock)
        self.id = id


class QueueKeys:
    """The keys of one lock; `base` is their prefix."""

    def __init__(self, base: str) -> None:
        self.last = f"{base}last"
        self.ended = f"{base}ended/"
        self.first = f"{base}queue/"
        self.all = {"key": to_base64(self.first), "range_end": to_base64(f"{base}queue0")}
        self.writers = {"key": to_base64(f"{base}queue/x"), "range_end": to_base64(f"{base}queue/y")}


class EtcdHold(LeasedHold):
    """A lock request, represented by a key in the queue. It waits or holds the lock as long as the key exists."""

    service: EtcdService

    def __init__(self, service: EtcdService, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(service, lock, shared, purpose)
        queue = service.queue(lock)
        self.queue = queue
        request_id = secrets.token_hex(12)
        self.key = f"{queue.first}{'r' if shared else 'x'}{request_id}"
        self._tombstone = {"key": to_base64(queue.ended + request_id)}
        self.lifetime = math.inf  # other holds renew the same lease
        self._conflicting = queue.writers if shared else queue.all
        self._created = 0
        self._revision = 0
        self._blocker = ""
        """The newest key that blocked this one at the last request."""
        self._watched = ""
        """The blocking key that was last watched."""

    def try_acquire(self, queue: bool) -> int | None:
        self.since = self.service.clock.wall()
        if self.queued:
            return self._check_turn()
        lease = self.service.valid_lease()
        self.lease = lease
        token = self._join(lease, queue)
        return self._check_turn() if token is None and self.queued else token

    def _join(self, lease: EtcdLease, queue: bool) -> int | None:
        """Return the token if the lock is free; else, with `queue`, put the key into the queue. One round trip."""
        put = {"request_put": {**self._record(self.key), "lease": lease.id}}
        # Without `queue` too: an earlier attempt of this request may have run, and its answer may have been lost.
        reads = [_range(self.key)]
        absent = {"target": "VERSION", "result": "EQUAL", "version": 0}
        join = {
            "compare": [self._conflicting | absent],
            "success": [put, _range(self.queue.last) if self.shared else self._record_holder()],
            "failure": [put, *reads] if queue else reads,
        }
        with self.asking(self.service.gateway):
            outer = self._transact([self._tombstone | absent], [{"request_txn": join}])
        answer = outer["responses"][0]["response_txn"] | {"header": outer["header"]}
        if answer.get("succeeded"):
            return self._token(answer)
        keys = _keys(answer, len(answer["responses"]) - 1)
        self._created = int(keys[0]["create_revision"]) if keys else 0
        self.queued = bool(keys)
        return None

    def _check_turn(self) -> int | None:
        """Return the token if it is this request's turn.

        Otherwise record the key that blocks it. If its own key was deleted, it will rejoin the queue.
        """
        own = self._created
        before = self._created - 1
        newest = {"sort_target": "CREATE", "sort_order": "DESCEND", "limit": 1, "keys_only": True}
        reads: list[Any] = [
            {"request_range": {**self._conflicting, **newest, "max_create_revision": before}},
            _range(self.queue.last),
            _range(self.key, keys_only=True),
        ]
        if self.shared:  # reads only: no atomic write is needed
            answer = self._transact([], reads)
        else:
            own_key = {
                "key": to_base64(self.key),
                "target": "CREATE",
                "result": "EQUAL",
                "create_revision": own,
            }
            first = {**self._conflicting, "target": "CREATE", "result": "GREATER", "create_revision": before}
            answer = self._transact([own_key, first], [self._record_holder()], reads)
            if answer.get("succeeded"):
                return self._token(answer)
        blocking, _, own_keys = (_keys(answer, index) for index in range(3))
        self.queued = bool(own_keys)
        if self.shared and own_keys and not blocking:
            return self._token(answer)
        self._blocker = from_base64(blocking[0]["key"]) if own_keys and blocking else ""
        self._revision = int(answer["header"]["revision"])
        return None

    def wait_for_turn(self, deadline: Deadline) -> None:
        """Wait until the key before this one is deleted."""
        if not self.queued:
            return
        if self._blocker == self._watched:
            deadline.sleep(WATCH_RETRY_INTERVAL)
        self._watched = self._blocker
        if self._blocker and (seconds := deadline.remaining(self.service.poll_interval)) > 0:
            gateway = self.service.gateway
            timeout = self.service.settings.timeout
            gateway.wait(timeout, self._blocker, self._revision + 1, seconds)

    def query_loss(self, timeout: float) -> str:
        answer = self.service.gateway.transact(timeout, [], [_range(self.key, keys_only=True)])
        return "" if _keys(answer, 0) else "its key is gone from the server"

    def remove(self, timeout: float) -> None:
        lease = self.service.lease
        if lease is None or lease is not self.lease:
            return  # the end of the lease deletes the key
        changes: list[Any] = [{"request_delete_range": {"key": to_base64(self.key)}}]
        if self.in_doubt:
            changes.append({"request_put": {**self._tombstone, "lease": lease.id}})
        self.service.gateway.transact(timeout, [], changes)

    def _transact(self, compare: list[Any], success: list[Any], failure: list[Any] | None = None) -> Any:
        return self.service.gateway.transact(self.service.settings.timeout, compare, success, failure)

    def _record_holder(self) -> dict[str, Any]:
        return {"request_put": self._record(self.queue.last)}

    def _record(self, key: str) -> dict[str, str]:
        record = [self.key, *holder_record(self.service.node, self.since, self.purpose)]
        return {"key": to_base64(key), "value": to_base64(json.dumps(record))}

    def _token(self, answer: dict[str, Any]) -> int:
        if not self.shared:
            return int(answer["header"]["revision"])
        last = _keys(answer, 1)
        return int(last[0]["mod_revision"]) if last else 0


class EtcdService(LockService):
    """Locks in etcd 3.4 or later. Create it with `connect`, which describes the options. It connects on first use.

    The URL is `etcd://[user:password@]host[:port][,host...]`. For TLS use `etcds://`, and name files with `?ca=`,
    `cert=` and `key=`. `ttl` is rounded up to whole seconds, and etcd has a minimum of its own. Raises BadConfig.
    """

    kind = "etcd"
    capabilities = LEASED
    poll_interval: ClassVar[float] = 1.0

    def __init__(
        self, url: str, *, node: str = "", clock: Clock = SYSTEM, **options: float | str | None
    ) -> None:
        self.settings, address = ServerSettings.parse(url, options)
        super().__init__(node, clock)
        client_library("the etcd lock service", "etcd3gw", "etcd")
        self._address = EtcdAddress.of(address)
        self.server = self._address.server()
        self._where = self.server.where
        self._after_fork()

    def _after_fork(self) -> None:
        self.lease: EtcdLease | None = None
        """The lease that is in use now."""
        self._opening = threading.Lock()
        self._mutex = threading.Lock()
        self.gateway = EtcdGateway(self._address)
        self.leases = LeasedRequests(self)

    @property
    def ttl(self) -> float:
        lease = self.lease
        return lease.ttl if lease is not None else self.settings.ttl

    def valid_lease(self) -> EtcdLease:
        """Return a lease with enough time left: the current one, or a new one."""
        with self.gateway.turn(self._opening, self.settings.timeout):
            lease = self.lease
            if lease is not None and lease.remaining < lease.ttl / 2:
                self.renew([], self.settings.timeout)
            if lease is None or lease.remaining <= 0:
                sent = self.clock.boot()
                id, ttl = self.gateway.grant(self.settings.timeout, math.ceil(self.settings.ttl))
                lease = EtcdLease(id, sent, ttl, self.clock)
                self.lease = lease
            return lease

    def renew(self, requests: list[EtcdHold], timeout: float) -> None:
        lease = self.lease
        sent = self.clock.boot()
        if lease is None:
            return
        if lease.remaining > 0 and self.gateway.renew(timeout, lease.id):
            lease.renewed(sent)
        else:
            self._abandon_lease(lease, "its lease was not renewed in time, or the server ended it")

    def _abandon_lease(self, lease: EtcdLease, why: str) -> None:
        """End the lease, with all its holds and waiters."""
        lease.invalidate(why)
        with self._mutex:
            if self.lease is lease:
                self.lease = None
        self.leases.remove_later(lambda timeout: self.gateway.revoke(timeout, lease.id), lease.ttl)

    def _abandon_current_lease(self) -> None:
        if (lease := self.lease) is not None:
            self._abandon_lease(lease, "the service was closed")

    def queue(self, lock: Lock) -> QueueKeys:
        return QueueKeys(f"{self.settings.prefix}{lock.name}/")

    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> LeasedHold | None:
        return self.leases.acquire(EtcdHold(self, lock, shared, purpose), deadline)

    def _inspect(self, lock: Lock) -> tuple[Holder | None, str]:
        queue = self.queue(lock)
        oldest = {**queue.all, "sort_target": "CREATE", "sort_order": "ASCEND", "limit": 1}
        answer = self.gateway.transact(
            self.settings.timeout, [], [{"request_range": oldest}, _range(queue.last)]
        )
        for first in _keys(answer, 0):
            key = from_base64(first["key"])
            if key.removeprefix(queue.first).startswith("r"):
                return None, f"{_holder(first, 0)}, shared"
            for last in _keys(answer, 1):
                # With another key there, the writer has its turn but did not write `last` yet.
                if json.loads(from_base64(last["value"]))[0] == key:
                    return _holder(last, int(last["mod_revision"])), ""
        return None, ""

    def _disconnect(self) -> None:
        self.leases.close(on_drained=self._abandon_current_lease)
        self.gateway.close()


def _range(key: str, *, keys_only: bool = False) -> dict[str, Any]:
    return {"request_range": {"key": to_base64(key), "keys_only": keys_only}}


def _keys(answer: dict[str, Any], index: int) -> list[dict[str, str]]:
    """Return the keys that the range request at that index of a transaction found."""
    keys: list[dict[str, str]] = answer["responses"][index]["response_range"].get("kvs", [])
    return keys


def _holder(entry: dict[str, str], token: int) -> Holder:
    _, node, host, pid, since, purpose = json.loads(from_base64(entry["value"]))
    return Holder(node, host, pid, since, purpose, token)
