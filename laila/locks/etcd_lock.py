"""Locks in etcd, by etcd3gw over its HTTP gateway: leases that one thread renews, and queues in order of revision.

The readers-and-writer recipe of etcd, as transactions. {base} is the prefix and the name of a lock:

    {base}queue/x{id}, {base}queue/r{id}    an exclusive or a shared request: a key on the lease of its service
    {base}last                              the record of the last exclusive holder; never deleted

A writer has its turn when no older key is in the queue, a reader when no older writer's key is. A turn stays valid,
because revisions only grow. A writer then writes `last`, in a transaction that also checks that its own key is in the
queue; the revision of that write is its fencing token. Readers get the revision of `last`. A waiter watches the key
before its own.

Rules
- A hold is lost when the lease is over by our own clock, which is before the server ends it (served.py), or when its
  key is gone.
- A lease that is over by our own clock is never used again, even if the server still has it.

Limit: locks are as durable as the data of etcd's majority. A cluster that was restored from an older snapshot continues
at an older revision, and so do the tokens (etcd's `--bump-revision` prevents that).
"""

from __future__ import annotations

import json
import math
import secrets
import threading
import time
from typing import Any

from laila.common.servers.server_address import client_library
from laila.locks.base import Deadline, Holder, Lock
from laila.locks.callers import told
from laila.locks.etcd_gateway import EtcdAddress, EtcdGateway, plain64, text64
from laila.locks.served import Lease, LeasedHold, LeasedLockService, now

PAUSE = 0.05
"""Seconds before the same key is watched again: a watch may end at once when a server or a proxy cuts it."""


class EtcdLease(Lease):
    """A lease at the server, for all keys of a service."""

    def __init__(self, id: int, sent: float, ttl: float) -> None:
        super().__init__(sent, ttl)
        self.id = id


class Queue:
    """The keys of one lock; `base` is their prefix."""

    def __init__(self, base: str) -> None:
        self.last = f"{base}last"
        self.first = f"{base}queue/"
        self.all = {"key": text64(self.first), "range_end": text64(f"{base}queue0")}
        self.writers = {"key": text64(f"{base}queue/x"), "range_end": text64(f"{base}queue/y")}


class EtcdHold(LeasedHold):
    """One key in a queue: it requests the lock, waits, and holds as long as the key exists."""

    service: EtcdService

    def __init__(self, service: EtcdService, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(service, lock, shared, purpose)
        self.queue = queue = service.queue(lock)
        self.key = ""
        self.lasts = math.inf  # other holds renew the same lease
        self._rivals = queue.writers if shared else queue.all
        self._created = self._revision = 0
        self._before = self._watched = ""
        """The youngest key that blocked this one at the last request, and at the last watch."""

    def ask(self, queue: bool) -> int | None:
        self.since = time.time()
        if self.queued:
            return self._turn()
        self.term = lease = self.service.valid_lease()
        self.key = f"{self.queue.first}{'r' if self.shared else 'x'}{secrets.token_hex(12)}"
        token = self._join(lease, queue)
        return self._turn() if token is None and self.queued else token

    def _join(self, lease: EtcdLease, queue: bool) -> int | None:
        """Return the token if the lock is free; else, with `queue`, put the key into the queue. One round trip."""
        put = {"request_put": {**self._record(self.key), "lease": lease.id}}
        # Without `queue` too: an earlier attempt of this request may have run, and its answer may have been lost.
        look = [_range(self.key)]
        answer = self._transact(
            [{**self._rivals, "target": "VERSION", "result": "EQUAL", "version": 0}],
            [put, _range(self.queue.last) if self.shared else self._seal()],
            [put, *look] if queue else look,
        )
        if answer.get("succeeded"):
            return self._token(answer)
        found = _keys(answer, len(answer["responses"]) - 1)
        self._created = int(found[0]["create_revision"]) if found else 0
        self.queued = bool(found)
        return None

    def _turn(self) -> int | None:
        """Return the token if it is this request's turn.

        Else note the key that blocks it, or that its own key was deleted: then it joins the queue again.
        """
        own, before = self._created, self._created - 1
        youngest = {"sort_target": "CREATE", "sort_order": "DESCEND", "limit": 1, "keys_only": True}
        look: list[Any] = [
            {"request_range": {**self._rivals, **youngest, "max_create_revision": before}},
            _range(self.queue.last),
            _range(self.key, keys_only=True),
        ]
        if self.shared:  # reads only: no atomic write is needed
            answer = self._transact([], look)
        else:
            mine = {"key": text64(self.key), "target": "CREATE", "result": "EQUAL", "create_revision": own}
            first = {**self._rivals, "target": "CREATE", "result": "GREATER", "create_revision": before}
            answer = self._transact([mine, first], [self._seal()], look)
            if answer.get("succeeded"):
                return self._token(answer)
        blocking, _, found = (_keys(answer, place) for place in range(3))
        self.queued = bool(found)
        if self.shared and found and not blocking:
            return self._token(answer)
        self._before = plain64(blocking[0]["key"]) if found and blocking else ""
        self._revision = int(answer["header"]["revision"])
        return None

    def doze(self, wait: Deadline) -> None:
        """Wait until the key before this one is deleted."""
        if not self.queued:
            return
        if self._before == self._watched:
            wait.pause(PAUSE)
        self._watched = self._before
        if self._before and (seconds := wait.left(self.service.slice)) > 0:
            gateway, timeout = self.service.gateway, self.service.settings.timeout
            gateway.wait(timeout, self._before, self._revision + 1, seconds)

    def ask_loss(self, timeout: float) -> str:
        answer = self.service.gateway.transact(timeout, [], [_range(self.key, keys_only=True)])
        return "" if _keys(answer, 0) else "its key is gone from the server"

    def remove(self, timeout: float) -> None:
        if self.term is self.service.lease:  # else the end of the lease deletes the key
            self.service.gateway.transact(timeout, [], [{"request_delete_range": {"key": text64(self.key)}}])

    def _transact(self, compare: list[Any], success: list[Any], failure: list[Any] | None = None) -> Any:
        return self.service.gateway.transact(self.service.settings.timeout, compare, success, failure)

    def _seal(self) -> dict[str, Any]:
        return {"request_put": self._record(self.queue.last)}

    def _record(self, key: str) -> dict[str, str]:
        record = [self.key, *told(self.service.node, self.since, self.purpose)]
        return {"key": text64(key), "value": text64(json.dumps(record))}

    def _token(self, answer: dict[str, Any]) -> int:
        if not self.shared:
            return int(answer["header"]["revision"])
        last = _keys(answer, 1)
        return int(last[0]["mod_revision"]) if last else 0


class EtcdService(LeasedLockService):
    """Locks at `etcd://[user:password@]host[:port][,host...]`, or `etcds://` (TLS, files by `?ca=`, `cert=`, `key=`).

    Options, also in the address as `?ttl=5`: `ttl` seconds of a lease (whole ones; etcd has a minimum of its own),
    `timeout` of one request, `prefix` of the keys. etcd 3.4 or later. Raises BadConfig; connects when first used.
    """

    kind = "etcd"
    holds = EtcdHold
    slice = 1.0

    def _configure(self, address: str) -> None:
        client_library("the etcd lock service", "etcd3gw", "etcd")
        self._address = EtcdAddress.of(address)
        self.server = self._address.server()

    def _after_fork(self) -> None:
        self.lease: EtcdLease | None = None
        """The lease that is in use now."""
        self._opening = threading.Lock()
        self.gateway = EtcdGateway(self._address)
        super()._after_fork()

    @property
    def ttl(self) -> float:
        lease = self.lease
        return lease.ttl if lease is not None else self.settings.ttl

    def valid_lease(self) -> EtcdLease:
        """Return a lease with enough time left: the present one, or a new one."""
        with self._opening:
            lease = self.lease
            if lease is not None and lease.left < lease.ttl / 2:
                self._renew([], self.settings.timeout)
            if lease is None or lease.left <= 0:
                sent = now()
                id, ttl = self.gateway.grant(self.settings.timeout, math.ceil(self.settings.ttl))
                self.lease = lease = EtcdLease(id, sent, ttl)
            return lease

    def _renew(self, requests: list[EtcdHold], timeout: float) -> None:
        lease, sent = self.lease, now()
        if lease is None:
            return
        if lease.left > 0 and self.gateway.renew(timeout, lease.id):
            lease.renewed(sent)
        else:
            self._give_up(lease, "its lease was not renewed in time, or the server ended it")

    def _give_up(self, lease: EtcdLease, why: str) -> None:
        """End the lease, with all its holds and waiters."""
        lease.broken(why)
        with self._mutex:
            if self.lease is lease:
                self.lease = None
        self._remove_later(lambda timeout: self.gateway.revoke(timeout, lease.id), lease.ttl)

    def _flush_pending_releases(self, timeout: float) -> None:
        if self.closed and not self._in_use and self.lease is not None:
            self._give_up(self.lease, "the service was closed")
        super()._flush_pending_releases(timeout)

    def queue(self, lock: Lock) -> Queue:
        return Queue(f"{self.settings.prefix}{lock.name}/")

    def _look(self, lock: Lock) -> tuple[Holder | None, str]:
        queue = self.queue(lock)
        oldest = {**queue.all, "sort_target": "CREATE", "sort_order": "ASCEND", "limit": 1}
        answer = self.gateway.transact(
            self.settings.timeout, [], [{"request_range": oldest}, _range(queue.last)]
        )
        for first in _keys(answer, 0):
            key = plain64(first["key"])
            if key.removeprefix(queue.first).startswith("r"):
                return None, f"{_holder(first, 0)}, shared"
            for last in _keys(answer, 1):
                # With another key there, the writer has its turn but did not write `last` yet.
                if json.loads(plain64(last["value"]))[0] == key:
                    return _holder(last, int(last["mod_revision"])), ""
        return None, ""

    def _shut(self) -> None:
        super()._shut()
        self.gateway.close()


def _range(key: str, *, keys_only: bool = False) -> dict[str, Any]:
    return {"request_range": {"key": text64(key), "keys_only": keys_only}}


def _keys(answer: dict[str, Any], place: int) -> list[dict[str, str]]:
    """Return the keys that the range request at that index of a transaction found."""
    found: list[dict[str, str]] = answer["responses"][place]["response_range"].get("kvs", [])
    return found


def _holder(entry: dict[str, str], token: int) -> Holder:
    return Holder(*[*json.loads(plain64(entry["value"]))[1:], token])
