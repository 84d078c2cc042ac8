"""The cached state of one Lease object: its newest version, changes by compare-and-swap, and the age of each beat.

Clocks of other machines are not used. A member counts as dead when its beat has not changed for its whole lease, by our
own monotonic clock, since we first *saw* this beat. The beat was written before that, and its owner counts from before
it sent it. A dead member is removed by compare-and-swap on the same version of the object in which it was seen.

A watch wakes the waiters; one thread keeps it for all waiters of this process. Without a watch, because it broke or is
not allowed, the object is read every BLIND seconds; and every POLL seconds in any case.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Callable
from typing import Any

from laila.errors import LockUnavailable
from laila.locks.kubernetes_gateway import Expired, KubernetesGateway
from laila.locks.kubernetes_queue import (
    QueueEntry,
    QueueState,
    fresh,
    object_name,
    state_of,
    version_of,
    written,
)
from laila.locks.served import now

WATCH = 20
"""Seconds of one watch: the thread ends after a watch when no waiter is left."""
POLL, BLIND = 5.0, 0.5
CALM = 0.02
"""Maximum seconds before the next try after a lost race; it doubles each time, up to sixteen times that."""

Wish = Callable[[QueueState, int], QueueState | None]
"""Returns the state that a caller wants, given the present state and its resourceVersion; None for no change."""


class LeaseCache:
    """The object of one lock; `full` is the lock's name with its prefix. Thread-safe."""

    def __init__(self, gateway: KubernetesGateway, full: str) -> None:
        self.full = full
        self.name = object_name(full)
        self.changed = threading.Condition()
        self.serial = 0
        """Rises with every change that was seen."""
        self.state = QueueState()
        self.version = 0
        self._gateway = gateway
        self._lease: dict[str, Any] | None = None
        self._known = False
        self._heard = -BLIND
        self._seen: dict[str, tuple[int, float]] = {}
        self._turn = threading.Lock()
        self._waiters = 0
        self._watching = self._following = self._closed = False
        self._answer: Any = None

    # --- reading and changing

    def look(self, timeout: float) -> QueueState:
        """Read the state from the server. Raises LockUnavailable, as the methods below do."""
        before = self.serial
        lease = self._gateway.get(timeout, self.name)
        return self._saw(lease, unless=before)

    def change(
        self, timeout: float, wish: Wish, *, trusting: bool = False, create: bool = True
    ) -> tuple[QueueState, int]:
        """Apply a wish; return the resulting state and its version. `create`: create a missing object.

        With `trusting`, a wish that changes nothing is checked against the cached state only. A write may have been
        carried out although this raises.
        """
        until = now() + timeout
        calm, current = CALM, False
        with contextlib.ExitStack() as turn:
            # Threads take turns, to avoid lost races between them. Correctness does not depend on it.
            if self._turn.acquire(timeout=timeout):
                turn.callback(self._turn.release)
            while True:
                if not self._known:
                    self.look(max(until - now(), 0.01))
                    current = True
                with self.changed:
                    lease, state, version = self._lease, self.state, self.version
                if lease is None and create:
                    self._create(max(until - now(), 0.01))
                    current = True
                    continue
                wanted = wish(state, version)
                if wanted is None or lease is None:
                    if current or trusting:
                        return state, version
                elif (done := self._write(lease, state, wanted, max(until - now(), 0.01))) is not None:
                    return done
                elif now() >= until:
                    raise self._gateway.failed(f"others changed the Lease {self.name} all the time")
                else:
                    time.sleep(random.uniform(0, calm))  # noqa: S311  # so that rivals come one after another
                    calm = min(calm * 2, CALM * 16)
                self.look(max(until - now(), 0.01))
                current = True

    def _write(
        self, lease: dict[str, Any], old: QueueState, new: QueueState, timeout: float
    ) -> tuple[QueueState, int] | None:
        try:
            body = written(lease, old, new, time.time())
        except ValueError as error:
            raise self._gateway.failed(f"the Lease {self.name}: {error}") from None
        answer = self._gateway.replace(timeout, body)
        return None if answer is None else (self._saw(answer), version_of(answer))

    def _create(self, timeout: float) -> None:
        """Create the object empty. A second write takes the lock: a token needs the object's first version."""
        answer = self._gateway.create(timeout, fresh(self._gateway.namespace, self.name, self.full))
        if answer is None:
            self.look(timeout)
        else:
            self._saw(answer)

    def _saw(self, lease: dict[str, Any] | None, *, unless: int | None = None) -> QueueState:
        """Store the object as it is now; return its state. An older one is stored only if the serial is `unless`."""
        try:
            state = QueueState() if lease is None else state_of(lease, self.full)
            version = self.version if lease is None else version_of(lease)
        except (ValueError, KeyError, TypeError) as error:
            raise self._gateway.failed(
                f"the Lease {self.name} in {self._gateway.namespace}: {error}"
            ) from None
        with self.changed:
            self._heard = now()
            if version < self.version and unless not in (None, self.serial):
                return state
            if not self._known or version != self.version or (lease is None) != (self._lease is None):
                self.serial += 1
                self.changed.notify_all()
            self._lease, self.state, self.version, self._known = lease, state, version, True
            seen = self._seen
            self._seen = {
                each.who: seen[each.who]
                if seen.get(each.who, (None,))[0] == each.beat
                else (each.beat, self._heard)
                for each in state.queue
            }
            return state

    # --- dead members

    def dead(self, state: QueueState, *, but: str = "") -> frozenset[str]:
        """Return the members whose beat has not changed for their whole lease, except `but`."""
        return frozenset(each.who for each in state.queue if each.who != but and self._left(each) <= 0)

    def until_death(self, state: QueueState, who: str, shared: bool) -> float:
        """Return the seconds until the first member that blocks `who` may count as dead."""
        return min((self._left(each) for each in state.ahead(who, shared)), default=0.0)

    def _left(self, member: QueueEntry) -> float:
        with self.changed:
            beat, since = self._seen.get(member.who, (None, 0.0))
        return since + member.seconds - now() if beat == member.beat else float(member.seconds)

    # --- waiting

    def wait(self, serial: int, seconds: float, timeout: float) -> None:
        """Wait until something has changed since that serial, at most `seconds`, while a thread watches for changes.

        Reads the object when a read is due.
        """
        with self.changed:
            self._waiters += 1
            if not self._watching and not self._closed:
                self._watching = True
                threading.Thread(target=self._watch, name=f"laila-watch {self.name}", daemon=True).start()
            try:
                if self.serial == serial and not self._closed:
                    self.changed.wait(seconds)
            finally:
                self._waiters -= 1
            silent = now() - self._heard
            due = self.serial == serial and silent >= (POLL if self._following else BLIND)
        if due:
            self.look(timeout)

    @property
    def busy(self) -> bool:
        """Whether a caller waits, or a thread watches."""
        return self._watching or self._waiters > 0

    def close(self) -> None:
        """End the watch, and wake the waiters."""
        with self.changed:
            self._closed = True
            answer = self._answer
            self.changed.notify_all()
        if answer is not None:
            self._gateway.cut(answer)

    def _watch(self) -> None:
        while True:
            with self.changed:
                if self._closed or not self._waiters:
                    self._watching = False
                    return
                version = self.version
            try:
                self._follow(version)
            except Expired:
                with contextlib.suppress(LockUnavailable):
                    self.look(POLL)
            except LockUnavailable:
                with self.changed:  # meanwhile the waiters read the object, and report the error
                    self.changed.wait_for(lambda: self._closed, BLIND)

    def _follow(self, version: int) -> None:
        answer = self._gateway.watch(POLL, self.name, version, WATCH)
        with self.changed:
            self._answer, closed, self._following = answer, self._closed, True
        try:
            if closed:
                answer.close()
                return
            for there, lease in self._gateway.events(answer):
                if there or version_of(lease) > self.version:  # else the object was created again since
                    self._saw(lease if there else None, unless=-1)
        finally:
            with self.changed:
                self._answer, self._following = None, False
