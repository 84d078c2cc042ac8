"""Locks in a Kubernetes cluster: one Lease object per name, changed by compare-and-swap on its resourceVersion.

Strategy: each request joins the end of the queue in the object (kubernetes_queue.py) and shows by a changing number,
its beat, that it is alive. One thread renews the beats of all holds and requests of this service. A hold is lost by our
own clock before another process that saw its last beat may treat it as dead (served.py, lease_cache.py). Waiters watch
the object.

Rules
- A hold that is over by our own clock is never renewed again, even if it is still in the object.
- A request that failed may have been written all the same. The renewer thread removes it later, and writes even if it
  is not in the queue, so that a request that is still on its way meets a newer version and fails.

Limit: when a Lease object is deleted, its lock is lost without notice. Then two processes can hold it at once, until
the first one asks (`lost`, `check`) or renews, which happens three times in a lease. Tokens still rise.
"""

from __future__ import annotations

import math
import secrets
import threading
import time
from collections import OrderedDict

from laila.locks.base import Deadline, Holder, Lock
from laila.locks.callers import told
from laila.locks.kubernetes_gateway import KubernetesAddress, KubernetesGateway
from laila.locks.kubernetes_queue import QueueEntry, QueueState
from laila.locks.lease_cache import LeaseCache
from laila.locks.served import LeasedHold, LeasedLockService, now

VIEWS = 4096
"""Number of names whose state is cached, in addition to those in use."""


class KubernetesHold(LeasedHold):
    """One entry in the queue of a Lease object, from its first message to its end."""

    service: KubernetesService

    def __init__(self, service: KubernetesService, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(service, lock, shared, purpose)
        self.view = service.view(lock.name)
        self.who = secrets.token_hex(12)
        self.version = 0
        """resourceVersion of the object in which this request was last seen."""
        self._mutex = threading.Lock()
        self._last = 0
        self._sent: dict[int, float] = {}
        self._serial = 0
        self._state: QueueState | None = None  # None: nothing was asked, or the last answer did not arrive

    def beat(self) -> int:
        """Return a new beat, for a message that is sent after this call."""
        with self._mutex:
            self._last += 1
            self._sent[self._last] = now()
            return self._last

    def saw(self, state: QueueState, version: int) -> None:
        """Renew the lease from the time when the beat in the object was sent."""
        mine = state.find(self.who)
        if mine is None:
            return
        with self._mutex:
            self.version = max(self.version, version)
            sent = self._sent.get(mine.beat)
            self._sent = {beat: at for beat, at in self._sent.items() if beat >= mine.beat}
        if sent is not None:
            self.term.renewed(sent)

    def ask(self, queue: bool) -> int | None:
        """Do what the state allows: join the queue, take the turn, remove dead entries."""
        view = self.view

        def wish(state: QueueState, version: int) -> QueueState | None:
            living = state.without(view.dead(state, but=self.who))
            turn = not living.ahead(self.who, self.shared)
            mine = living.find(self.who)
            if mine is None:
                if not turn and not queue:
                    return None
                described = told(self.service.node, time.time(), self.purpose)
                entry = QueueEntry(self.who, self.shared, self.beat(), self.service.ttl, 0, *described)
                living = living.joined(entry)
            elif turn and self.shared and self.term.left < self.term.ttl / 4:
                living = living.beaten({self.who: self.beat()})
            if turn and not self.shared and not (mine and mine.token):
                living = living.sealed(self.who, version, self.beat(), time.time())
            return None if living == state else living

        trusting, self._state = self._state is not None, None
        self._serial = view.serial
        state, version = view.change(self.service.settings.timeout, wish, trusting=trusting)
        self._state = state
        self.saw(state, version)
        self.queued = state.find(self.who) is not None
        mine = state.holds(self.who)
        if mine is None or self.term.left <= 0:
            return None
        self.since = time.time()
        return mine.token or state.token

    def doze(self, wait: Deadline) -> None:
        """Wait until the object has changed, or an entry before this one may be dead."""
        view, service = self.view, self.service
        longest = max(0.01, view.until_death(self._state or QueueState(), self.who, self.shared) + 0.01)
        seconds = min(service.slice, longest, wait.left(service.slice))
        view.wait(self._serial, seconds, service.settings.timeout)

    def ask_loss(self, timeout: float) -> str:
        if self.view.look(timeout).holds(self.who) is None:
            self.term.broken(
                "it is no longer in the Lease object: it was taken out, or the object was deleted"
            )
        return self.term.loss

    def remove(self, timeout: float) -> None:
        written = self._state is not None

        def wish(state: QueueState, version: int) -> QueueState | None:
            nonlocal written
            if written and state.find(self.who) is None:
                return None
            written = True  # else a request that is still on its way could join the queue later
            return state.without({self.who})

        self.view.change(timeout, wish, create=False)


class KubernetesService(LeasedLockService):
    """Locks at `kubernetes://[NAMESPACE]`: by KUBECONFIG, else the pod's service account, else `~/.kube/config`.

    Options in the address: `kubeconfig` (a file), `context`; and, also as arguments, `ttl` seconds of a lease (whole
    ones), `timeout` of one request, `prefix` of the names. The account needs a Role, see `k8s/locks`. Raises BadConfig;
    connects when first used.
    """

    kind = "kubernetes"
    holds = KubernetesHold

    def _configure(self, address: str) -> None:
        self._address = KubernetesAddress.of(address)

    def _after_fork(self) -> None:
        super()._after_fork()
        self.gateway = KubernetesGateway(self._address)
        self.server = self.gateway.server
        self._views: OrderedDict[str, LeaseCache] = OrderedDict()

    @property
    def ttl(self) -> int:
        return math.ceil(self.settings.ttl)

    def view(self, name: str) -> LeaseCache:
        """Return the cached state of a lock's object."""
        full = self.settings.prefix + name
        with self._mutex:
            found = self._views.get(full)
            if found is None:
                found = self._views[full] = LeaseCache(self.gateway, full)
            self._views.move_to_end(full)
            if len(self._views) > VIEWS:
                oldest = next(iter(self._views))
                if not self._views[oldest].busy:
                    del self._views[oldest]
            return found

    def _look(self, lock: Lock) -> tuple[Holder | None, str]:
        view = self.view(lock.name)
        state = view.look(self.settings.timeout)
        state = state.without(view.dead(state))
        writer, readers = state.writer(), state.readers()
        others = f"{len(readers)} shared holders, one is {readers[0].holder()}" if readers else ""
        return writer.holder() if writer else None, others

    def _renew(self, requests: list[KubernetesHold], timeout: float) -> None:
        by_view: dict[LeaseCache, dict[str, KubernetesHold]] = {}
        for each in requests:
            if each.held and each.term.loss:
                each.term.broken(each.term.loss)
                self.release_later(each)
            elif each.queued:
                by_view.setdefault(each.view, {})[each.who] = each
        for view, mine in by_view.items():
            self._renew_in(view, mine, timeout)

    def _renew_in(self, view: LeaseCache, mine: dict[str, KubernetesHold], timeout: float) -> None:
        held = [each for each in mine.values() if each.held]

        def wish(state: QueueState, version: int) -> QueueState | None:
            beats = {who: each.beat() for who, each in mine.items() if state.find(who)}
            return state.without(view.dead(state) - mine.keys()).beaten(beats) if beats else None

        state, version = view.change(timeout, wish, create=False)
        for each in mine.values():
            each.saw(state, version)
        for each in held:
            if state.find(each.who) is None and (version >= each.version or not state.queue):
                each.term.broken(
                    "its lease ended: it was removed from the Lease object, or the object was deleted"
                )

    def _shut(self) -> None:
        for view in list(self._views.values()):
            view.close()  # wakes the waiters, which leave their queues
        super()._shut()
        self.gateway.close()

    def __repr__(self) -> str:
        where = f"{self.gateway.namespace} at {self.server.where}"
        return f"<KubernetesService {where}{' closed' if self.closed else ''}>"
