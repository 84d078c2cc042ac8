"""Leases: whether the process that claimed a task is still at work.

A process takes a lease before its first claim, and all its claims name it. The lease is the last heartbeat
of that process alone, so a forked child has its own. Removing it ends all its claims at once.

A restored directory may contain claims that their process has long ended. So the process counts its writes to the
lease, writes it whenever it ends a claim, and abandons it if it finds a lower count there.

Work that holds the GIL stops the heartbeat thread. A keeper process then renews the lease (laila.agents.keeper).

An outage of the storage stops all heartbeats. So an agent whose own were interrupted gives the others one more expiry.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Container, Iterator, Mapping

from laila.agents.keeper.client import Keeper
from laila.agents.liveness import Heartbeat, HeartbeatThread
from laila.agents.records import Claim
from laila.agents.storage import AgentStorage
from laila.errors import LailaError
from laila.system.forks import connected, unlocked_in_child

MAX_EXPIRIES = 64
"""Expiries without a heartbeat after which even a running process counts as stuck."""


class Leases:
    """The leases in one storage. Thread-safe. All methods raise StorageError."""

    def __init__(self, storage: AgentStorage) -> None:
        self._leases = storage.leases
        self._clock = storage.clock
        self.own_heartbeats: HeartbeatThread | None = None

    def is_alive(self, claim: Claim) -> bool:
        """Whether a claim still holds."""
        name = _name(claim)
        self._clock.refresh()
        self._clock.settle(claim.expiry)
        now = self._clock.now()  # before the heartbeat is read, in case this process is paused in between
        beat = self._leases.read(name)
        if beat is None:
            return False
        self._clock.advance_to(beat.at)
        age = (now - beat.at) / 1000
        if age < claim.expiry or self._leases.written_within(name, claim.expiry):
            return True
        outage = None if self.own_heartbeats is None else self.own_heartbeats.outage_age(claim.expiry)
        if outage is None:
            return False
        patience = outage + 2 * claim.expiry  # an outage does not excuse a lease that had long expired
        return age < patience or self._leases.written_within(name, patience)

    def revoke(self, agent_id: str, *, keep_instance: str = "") -> None:
        """End the leases of an agent, except those that were taken under one of its registrations."""
        for name, owner, instance in self._all():
            if owner == agent_id and instance != keep_instance:
                self._leases.remove(name)

    def remove_expired(self, expiries: Mapping[str, float], holders: Container[str]) -> None:
        """Remove the expired leases of the agents in `expiries`. Those in `holders` hold tasks, and may be busy."""
        now = self._clock.refresh()
        for name, owner, _ in self._all():
            if owner in expiries and (beat := self._leases.read(name)) is not None:
                patience = expiries[owner] * (MAX_EXPIRIES if owner in holders else 1)
                if now - beat.at >= patience * 1000 and not self._leases.written_within(name, patience):
                    self._leases.remove(name)

    def _all(self) -> list[tuple[str, str, str]]:
        """The name, agent id and instance of each lease."""
        names = {name: name.rsplit(".", 2) for name in self._leases.names()}
        return [(name, parts[0], parts[1]) for name, parts in names.items() if len(parts) == 3]


class Holdings:
    """The lease and the tasks that one agent holds in this process. Thread-safe."""

    def __init__(self, storage: AgentStorage, expiry: float) -> None:
        self.tasks: set[str] = set()
        """The tasks that were claimed, and neither finished nor released. They may have been taken over."""
        self.leases: set[str] = set()
        """The ids of all leases taken here. A claim that outlives its lease still counts until it is taken over."""
        self.abandoned: dict[str, Claim | str] = {}
        """The tasks that must still be released, each with the claim or the error that could not be written."""
        self.keeper = Keeper(expiry, MAX_EXPIRIES * expiry)
        self._changing: list[str] = []
        self._changing_mutex = unlocked_in_child(threading.RLock())
        self._stored = storage.leases
        self._is_remote = storage.is_remote
        self._mutex = unlocked_in_child(threading.RLock())
        self._claim: Claim | None = None
        self._beat = Heartbeat("", 0, 0)
        connected.add(self)

    def leave_to_parent(self) -> None:
        self.tasks = set()
        self.leases = set()
        self._claim = None
        self.abandoned = {}
        self._changing = []

    @contextlib.contextmanager
    def changing(self, task_id: str) -> Iterator[bool]:
        """Mark a task as being claimed or released, and yield whether no other thread is doing that."""
        with self._changing_mutex:
            is_first = task_id not in self._changing
            self._changing.append(task_id)
        try:
            yield is_first
        finally:
            self._changing.remove(task_id)

    def await_changes(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until no task is being claimed or released."""
        end = time.monotonic() + timeout
        while self._changing and time.monotonic() < end:
            time.sleep(0.01)

    def claim_if_renewed_since(self, at: float) -> Claim | None:
        """The claim that names the lease, if that has a heartbeat from this time or later. Raises StorageError."""
        with self._mutex:
            if self._beat.at < at:
                return None
            return self._claim if self._is_remote else self._intact_claim()

    def take_lease(self, claim: Claim, at: int) -> Claim:
        """Take the lease that `claim` names, unless there is one. Return the claim to use. Raises StorageError."""
        with self._mutex:
            if self._claim is not None:
                return self._claim
            self._write(claim, at)
            self.leases.add(claim.lease)
            self._claim = claim
            return claim

    def renew(self, at: int) -> None:
        """Write a heartbeat to the lease, if there is one. Raises StorageError."""
        with self._mutex:
            if (claim := self._intact_claim()) is not None:
                self._write(claim, at)

    def report_renewal(self, began: float) -> None:
        """Tell the keeper that the lease has a heartbeat from this monotonic time or later."""
        with self._mutex:
            if (claim := self._claim) is not None and (renewal := self._stored.renewal(_name(claim))):
                self.keeper.report(began, renewal)

    def drop(self, task_id: str) -> None:
        """Record that a task was finished or released."""
        with self._mutex:
            if task_id in self.tasks:
                self.tasks.discard(task_id)
                if not self._is_remote:
                    with contextlib.suppress(LailaError):  # the next heartbeat reports the error
                        self.renew(self._beat.at)

    def end_lease(self) -> None:
        with self._mutex, contextlib.suppress(LailaError):  # then it expires
            if (claim := self._claim) is not None:
                self._claim = None
                self.keeper.stop()
                self._stored.remove(_name(claim))

    def _intact_claim(self) -> Claim | None:
        """The claim that names the lease. A lease that was removed or replaced by an older one is ended."""
        if (claim := self._claim) is not None:
            found = self._stored.read(_name(claim))
            if found is None or found.count < self._beat.count:
                self.end_lease()
        return self._claim

    def _write(self, claim: Claim, at: int) -> None:
        beat = Heartbeat(claim.lease, self._beat.count + 1, at)
        self._stored.write(_name(claim), beat)
        self._beat = beat


def _name(claim: Claim) -> str:
    return f"{claim.agent_id}.{claim.instance}.{claim.lease}"
