"""Locks in a Kubernetes cluster: one Lease object per name, changed by compare-and-swap on its resourceVersion.

Strategy: each request joins the end of the queue in the object (kubernetes_queue.py) and shows that it is alive by
incrementing a heartbeat counter, its beat. One thread renews the beats of all holds and requests of this service. A
hold is lost by our own clock before another process that saw its last beat may treat it as dead (leases.py,
lease_cache.py). Waiters watch the object.

Rules
- A hold that has expired by our own clock is never renewed again, even if it is still in the object.
- A request that failed may have been written anyway. The renewer thread removes it later, and writes even if it
  is not in the queue, so that a request that is still in flight meets a newer version and fails.

Limit: when a Lease object is deleted, its lock is lost without notice. Then two processes can hold it at once, until
the first one asks (`lost`, `check`) or renews, which happens three times per lease. Tokens still increase.

In Kubernetes the fencing token is the Lease's `resourceVersion`. `leaseTransitions` begins at 0 again when somebody
deletes the object. Since Kubernetes 1.35 clients may compare a resourceVersion as a number.
"""

from __future__ import annotations

import math
import secrets
import threading
from collections import OrderedDict
from typing import ClassVar

from laila.locks.base import Deadline, Holder, Lock, LockService
from laila.locks.callers import holder_record
from laila.locks.kubernetes_gateway import KubernetesAddress, KubernetesGateway
from laila.locks.kubernetes_queue import QueueEntry, QueueState
from laila.locks.lease_cache import LeaseCache
from laila.locks.leases import LEASED, LeasedHold, LeasedRequests
from laila.locks.lock_server import ServerSettings
from laila.system.runtime.clock import SYSTEM, Clock

MAX_CACHED_LEASES = 4096
"""Number of names whose state is cached, in addition to those in use."""


class KubernetesHold(LeasedHold):
    """One entry in the queue of a Lease object, from its first message to its end."""

    service: KubernetesService

    def __init__(self, service: KubernetesService, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(service, lock, shared, purpose)
        self.cache = service.cache(lock.name)
        self.request_id = secrets.token_hex(12)
        self.version = 0
        """resourceVersion of the object in which this request was last seen."""
        self._mutex = threading.Lock()
        self._last = 0
        self._sent: dict[int, float] = {}
        self._serial = 0
        self._state: QueueState | None = None  # None: nothing was asked, or the last answer did not arrive

    def next_beat(self) -> int:
        """Return a new beat, for a message that is sent after this call."""
        with self._mutex:
            self._last += 1
            self._sent[self._last] = self.service.clock.boot()
            return self._last

    def observe(self, state: QueueState, version: int) -> None:
        """Renew the lease from the time when the beat in the object was sent."""
        own = state.find(self.request_id)
        if own is None:
            return
        with self._mutex:
            self.version = max(self.version, version)
            sent = self._sent.get(own.beat)
            self._sent = {beat: at for beat, at in self._sent.items() if beat >= own.beat}
        if sent is not None:
            self.lease.renewed(sent)

    def try_acquire(self, queue: bool) -> int | None:
        """Advance the request. A first attempt waits while only overdue members block it, to see if they are dead."""
        is_first = self._state is None
        token = self._advance(queue)
        if is_first and token is None:
            overdue = {
                (entry.request_id, entry.beat) for entry in self._blockers() if self.cache.is_overdue(entry)
            }
            while token is None and self._is_blocked_only_by(overdue) and not self.service.closed:
                self.wait_for_turn(Deadline(None))
                token = self._advance(queue)
        return token

    def _blockers(self) -> tuple[QueueEntry, ...]:
        return (self._state or QueueState()).ahead(self.request_id, self.shared)

    def _is_blocked_only_by(self, beats: set[tuple[str, int]]) -> bool:
        blockers = self._blockers()
        return bool(blockers) and all((entry.request_id, entry.beat) in beats for entry in blockers)

    def _advance(self, queue: bool) -> int | None:
        """Advance the request as far as possible: join the queue, take the lock, remove dead entries."""
        cache = self.cache

        def update(state: QueueState, version: int) -> QueueState | None:
            alive = state.without(cache.expired_entries(state, excluding=self.request_id))
            turn = not alive.ahead(self.request_id, self.shared)
            own = alive.find(self.request_id)
            if own is None:
                if not turn and not queue:
                    return None
                record = holder_record(self.service.node, self.service.clock.wall(), self.purpose)
                entry = QueueEntry(
                    self.request_id, self.shared, self.next_beat(), self.service.ttl, 0, *record
                )
                alive = alive.with_entry(entry)
            elif turn and self.shared and self.lease.remaining < self.lease.ttl / 4:
                alive = alive.with_beats({self.request_id: self.next_beat()})
            if turn and not self.shared and not (own and own.token):
                alive = alive.with_token(
                    self.request_id, version, self.next_beat(), self.service.clock.wall()
                )
            return None if alive == state else alive

        use_cached = self._state is not None
        self._state = None
        self._serial = cache.serial
        state, version = cache.change(self.service.settings.timeout, update, use_cached=use_cached)
        self._state = state
        self.observe(state, version)
        self.queued = state.find(self.request_id) is not None
        own = state.holds(self.request_id)
        if own is None or self.lease.remaining <= 0:
            return None
        self.since = self.service.clock.wall()
        return own.token or state.token

    def wait_for_turn(self, deadline: Deadline) -> None:
        """Wait until the object has changed, or an entry before this one may be dead."""
        cache = self.cache
        service = self.service
        longest = max(
            0.01, cache.time_to_expiry(self._state or QueueState(), self.request_id, self.shared) + 0.01
        )
        seconds = min(service.poll_interval, longest, deadline.remaining(service.poll_interval))
        cache.wait(self._serial, seconds, service.settings.timeout)

    def query_loss(self, timeout: float) -> str:
        if self.cache.refresh(timeout).holds(self.request_id) is None:
            self.lease.invalidate(
                "it is no longer in the Lease object: it was removed, or the object was deleted"
            )
        return self.lease.loss

    def remove(self, timeout: float) -> None:
        written = self._state is not None

        def update(state: QueueState, version: int) -> QueueState | None:
            nonlocal written
            if written and state.find(self.request_id) is None:
                return None
            written = True  # otherwise a request that is still in flight could join the queue later
            return state.without({self.request_id})

        self.cache.change(timeout, update, create=False)


class KubernetesService(LockService):
    """Locks in Lease objects. Create it with `connect`, which describes the options. It connects on first use.

    The URL is `kubernetes://[NAMESPACE][?kubeconfig=FILE][&context=NAME]`. Credentials come from that file, KUBECONFIG,
    the pod's service account or `~/.kube/config`, in that order. The account needs the Role in `k8s/locks`. `ttl` is
    rounded up to whole seconds. Raises BadConfig.
    """

    kind = "kubernetes"
    capabilities = LEASED
    poll_interval: ClassVar[float] = 0.5

    def __init__(
        self, url: str, *, node: str = "", clock: Clock = SYSTEM, **options: float | str | None
    ) -> None:
        self.settings, address = ServerSettings.parse(url, options)
        super().__init__(node, clock)
        self._address = KubernetesAddress.of(address)
        self._after_fork()

    def _after_fork(self) -> None:
        self.leases = LeasedRequests(self)
        self.gateway = KubernetesGateway(self._address, self.clock)
        self.server = self.gateway.server
        self._where = f"{self.gateway.namespace} at {self.server.where}"
        self._mutex = threading.Lock()
        self._caches: OrderedDict[str, LeaseCache] = OrderedDict()

    @property
    def ttl(self) -> int:
        return math.ceil(self.settings.ttl)

    def cache(self, name: str) -> LeaseCache:
        """Return the cached state of a lock's object."""
        full_name = self.settings.prefix + name
        with self._mutex:
            cache = self._caches.get(full_name)
            if cache is None:
                cache = LeaseCache(self.gateway, full_name, self.clock)
                self._caches[full_name] = cache
            self._caches.move_to_end(full_name)
            if len(self._caches) > MAX_CACHED_LEASES:
                oldest = next(iter(self._caches))
                if not self._caches[oldest].busy:
                    del self._caches[oldest]
            return cache

    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> LeasedHold | None:
        return self.leases.acquire(KubernetesHold(self, lock, shared, purpose), deadline)

    def _inspect(self, lock: Lock) -> tuple[Holder | None, str]:
        cache = self.cache(lock.name)
        state = cache.refresh(self.settings.timeout)
        state = state.without(cache.expired_entries(state))
        writer = state.writer()
        readers = state.readers()
        others = f"{len(readers)} shared holders, one is {readers[0].holder()}" if readers else ""
        return writer.holder() if writer else None, others

    def renew(self, requests: list[KubernetesHold], timeout: float) -> None:
        by_cache: dict[LeaseCache, dict[str, KubernetesHold]] = {}
        for request in requests:
            if request.held and request.lease.loss:
                request.lease.invalidate(request.lease.loss)
                self.leases.release_later(request)
            elif request.queued:
                by_cache.setdefault(request.cache, {})[request.request_id] = request
        for cache, own in by_cache.items():
            self._renew_in(cache, own, timeout)

    def _renew_in(self, cache: LeaseCache, own: dict[str, KubernetesHold], timeout: float) -> None:
        held = [request for request in own.values() if request.held]

        def update(state: QueueState, version: int) -> QueueState | None:
            beats = {
                request_id: request.next_beat()
                for request_id, request in own.items()
                if state.find(request_id)
            }
            return (
                state.without(cache.expired_entries(state) - own.keys()).with_beats(beats) if beats else None
            )

        state, version = cache.change(timeout, update, create=False)
        for request in own.values():
            request.observe(state, version)
        for request in held:
            if state.find(request.request_id) is None and (version >= request.version or not state.queue):
                request.lease.invalidate(
                    "its lease ended: it was removed from the Lease object, or the object was deleted"
                )

    def _disconnect(self) -> None:
        for cache in list(self._caches.values()):
            cache.close()  # wakes the waiters, which leave their queues
        self.leases.close()
        self.gateway.close()
