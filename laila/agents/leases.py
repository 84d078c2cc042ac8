"""Leases: whether the process that claimed a task is still at work.

A process takes a lease before its first claim, and all its claims name it. The lease is the last heartbeat
of that process alone, so a forked child has its own. Removing it ends all its claims at once.

A heartbeat keeps alive only what its process still holds, because a failover or a restore can bring back a claim that
has long ended. So heartbeats are counted and list the held tasks, and a claim has the count of the last one before it:

    heartbeat 7 lists nothing
    the claim of "report" has the count 7    alive, because the lease has no later heartbeat
    heartbeat 8 lists "report"               alive, because it is listed
    the result is published, and then lost
    heartbeat 9 lists nothing                the claim has ended, and any worker may take the task

Work that holds the GIL stops the heartbeat thread. A keeper process then renews the lease (laila.agents.keeper).

An outage of the storage stops all heartbeats. So an agent whose own were interrupted gives the others one more expiry.

Idle workers wait for one record beside the leases, which whoever frees a task writes anew: `announce_release`.
"""

from __future__ import annotations

import contextlib
import math
import threading
import uuid
from collections.abc import Callable, Collection, Container, Mapping
from dataclasses import replace
from typing import NamedTuple

from laila.agents.keeper.client import Keeper
from laila.agents.liveness import Heartbeat, HeartbeatThread, task_digest
from laila.agents.records import Claim, Failure
from laila.agents.storage import AgentStorage
from laila.agents.task_logs import Wait
from laila.errors import LailaError
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.forks import connected, unlocked_in_child

MAX_EXPIRIES = 64
"""Expiries without a heartbeat after which even a running process counts as stuck."""
_LAST_RELEASE = "last-release"
_LOOKS_PER_EXPIRY = 4


class LiveLease(NamedTuple):
    """The last heartbeat of a lease that has not expired, and the time at which to check that again."""

    beat: Heartbeat
    until: int

    def holds(self, task_id: str, claim: Claim) -> bool:
        """Whether a claim under this lease is alive."""
        return self.beat.count <= claim.renewals or task_digest(task_id) in self.beat.held


class Leases:
    """The leases in one storage. Thread-safe. All methods raise StorageError."""

    def __init__(self, storage: AgentStorage) -> None:
        self._leases = storage.leases
        self._clock = storage.clock
        self.own_heartbeats: HeartbeatThread | None = None
        self.watching_since = -math.inf
        """The monotonic time at which a worker has started. It cannot know about an outage before that."""

    def alive(self, claims: Collection[Claim]) -> dict[str, LiveLease]:
        """Return the leases of these claims that have not expired, by their ids. It reads them all at once."""
        by_name = {_name(claim): claim for claim in claims}
        if not by_name:
            return {}
        self._clock.refresh()
        self._clock.settle(min(claim.expiry for claim in claims))
        now = self._clock.now()  # before the heartbeats are read, in case this process is paused in between
        alive = {}
        for (name, claim), beat in zip(by_name.items(), self._leases.read_many(list(by_name)), strict=True):
            if beat is not None and (until := self._alive_until(name, beat, claim.expiry, now)):
                alive[claim.lease] = LiveLease(beat, until)
        return alive

    def probably_alive(self, claims: Collection[Claim]) -> dict[str, LiveLease]:
        """Like `alive` for a listing, which cannot watch whether a lease from before a correction is still renewed."""
        expiries = {claim.lease: claim.expiry for claim in claims}
        return {
            lease_id: lease
            for lease_id, lease in self.alive(claims).items()
            if not lease.beat.is_from_fast_clock(expiries[lease_id])
        }

    def _alive_until(self, name: str, beat: Heartbeat, expiry: float, now: int) -> int | None:
        self._clock.advance_to(beat.at)
        age = (now - beat.at) / 1000
        if age < expiry:
            return beat.at + math.ceil(expiry * 1000)
        if (rest := self.watching_since + expiry - self._clock.local.now()) > 0:
            return now + math.ceil(rest * 1000)
        if self._leases.written_within(name, expiry) or self._is_excused(name, age, expiry):
            return now + math.ceil(expiry * 1000 / _LOOKS_PER_EXPIRY)
        return None

    def _is_excused(self, name: str, age: float, expiry: float) -> bool:
        """Whether an outage that this agent has seen may be why a lease has no recent heartbeat."""
        outage = None if self.own_heartbeats is None else self.own_heartbeats.outage_age(expiry)
        if outage is None:
            return False
        patience = outage + 2 * expiry  # an outage does not excuse a lease that had long expired
        return age < patience or self._leases.written_within(name, patience)

    def horizon(self, expiries_of: Callable[[list[str]], Mapping[str, float]]) -> int | None:
        """Return the earliest horizon of the live leases, if any has one. `expiries_of` takes the ids of agents."""
        now = self._clock.refresh()
        leases = [(name, owner, beat) for name, owner, beat in self._read_all() if beat.horizon]
        expiries = expiries_of(list({owner for _, owner, _ in leases}))
        horizons = [
            beat.horizon
            for name, owner, beat in leases
            if self._alive_until(name, beat, expiries[owner], now)
        ]
        return min(horizons, default=None)

    def begin_watching(self) -> None:
        """Read all leases, so that those from before a correction of the server's clock age from now on."""
        self._read_all()

    def announce_release(self) -> None:
        """Wake the idle workers. Without this, they would find a free task only at their next look."""
        with contextlib.suppress(LailaError):
            self._leases.write(_LAST_RELEASE, Heartbeat(uuid.uuid4().hex, 0, 0))

    def next_release(self) -> Wait:
        """Return a function that waits for the next `announce_release` of any process."""
        return self._leases.next_change(_LAST_RELEASE)

    def revoke(self, agent_id: str, *, keep_instance: str = "") -> None:
        """End the leases of an agent, except those that were taken under one of its registrations."""
        names = [
            name for name, owner, instance in self._all() if owner == agent_id and instance != keep_instance
        ]
        for name in names:
            self._leases.remove(name)
        if names:
            self.announce_release()

    def remove_expired(self, expiries: Mapping[str, float], holders: Container[str]) -> None:
        """Remove the expired leases of the agents in `expiries`. Those in `holders` hold tasks, and may be busy."""
        now = self._clock.refresh()
        for name, owner, beat in self._read_all():
            if owner in expiries:
                patience = expiries[owner] * (MAX_EXPIRIES if owner in holders else 1)
                if now - beat.at >= patience * 1000 and not self._leases.written_within(name, patience):
                    self._leases.remove(name)

    def _read_all(self) -> list[tuple[str, str, Heartbeat]]:
        """The name, agent id and heartbeat of each lease."""
        leases = self._all()
        beats = self._leases.read_many([name for name, _, _ in leases])
        return [(name, owner, beat) for (name, owner, _), beat in zip(leases, beats, strict=True) if beat]

    def _all(self) -> list[tuple[str, str, str]]:
        """The name, agent id and instance of each lease."""
        names = {name: name.rsplit(".", 2) for name in self._leases.names()}
        return [(name, parts[0], parts[1]) for name, parts in names.items() if len(parts) == 3]


class Holdings:
    """The lease and the tasks that one agent holds in this process. Thread-safe."""

    def __init__(self, storage: AgentStorage, expiry: float) -> None:
        self.keeper = Keeper(expiry, MAX_EXPIRIES * expiry)
        self._changing_mutex = unlocked_in_child(threading.RLock())
        self._stored = storage.leases
        self._clock = storage.clock
        self._is_remote = storage.is_remote
        self._mutex = unlocked_in_child(threading.RLock())
        self._renewals = 0
        self.leave_to_parent()
        connected.add(self)

    def leave_to_parent(self) -> None:
        """Start without a lease and without tasks, as a forked child must."""
        self.tasks: dict[str, object] = {}
        """The tasks that were claimed and have not ended, each with its claimant. They may have been taken over."""
        self.leases: set[str] = set()
        """The ids of all leases taken here. A claim that outlives its lease still counts until it is taken over."""
        self.abandoned: dict[str, Claim | Failure] = {}
        """The tasks that must still be released, each with the claim or the failure that could not be written."""
        self.horizons: dict[object, int] = {}
        """For each running worker loop, the time from which on clean-up must spare finished tasks."""
        self._changes: dict[threading.Lock, str] = {}
        self._claim: Claim | None = None

    def begin_change(self, task_id: str, change: threading.Lock) -> bool:
        """Mark a task as being claimed or released, and return whether no other thread is doing that.

        The mark lasts while the caller holds `change`, which the interpreter releases whatever interrupts the caller.
        """
        with self._changing_mutex:
            is_first = task_id not in self._changing()
            self._changes[change] = task_id
        return is_first

    def _changing(self) -> list[str]:
        for change in self._changes.copy():
            if not change.locked():
                self._changes.pop(change, None)
        return list(self._changes.copy().values())

    def await_changes(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until no task is being claimed or released."""
        end = SYSTEM.now() + timeout
        while self._changing() and SYSTEM.now() < end:
            SYSTEM.sleep(0.01)

    def claim_if_renewed_since(self, at: float) -> Claim | None:
        """The claim that names the lease, if that has a heartbeat from this time or later. Raises StorageError."""
        with self._mutex:
            if self._claim is None or self._claim.at < at:
                return None
            return self._claim if self._is_remote else self._intact_claim()

    def take_lease(self, claim: Claim, at: int) -> Claim:
        """Take the lease that `claim` names, unless there is one. Return the claim to use. Raises StorageError."""
        with self._mutex:
            if self._claim is not None:
                return self._claim
            self.leases.add(claim.lease)
            return self._write(claim, at)

    def renew(self, at: int) -> None:
        """Write a heartbeat to the lease, if there is one. Raises StorageError."""
        with self._mutex:
            if (claim := self._intact_claim()) is not None:
                self._write(claim, at)

    def report_renewal(self, began: float) -> None:
        """Tell the keeper that the lease has a heartbeat from this monotonic time or later."""
        if not self._clock.is_real:  # another process cannot follow a replaced clock
            return
        with self._mutex:
            if (claim := self._claim) is not None and (renewal := self._stored.renewal(_name(claim))):
                self.keeper.report(began, renewal)

    def end_lease(self) -> None:
        with self._mutex, contextlib.suppress(LailaError):  # then it expires
            if (claim := self._claim) is not None:
                self._claim = None
                self.keeper.stop()
                self._stored.remove(_name(claim))

    def _intact_claim(self) -> Claim | None:
        """The claim that names the lease. A lease that was removed is ended."""
        if (claim := self._claim) is not None and self._stored.read(_name(claim)) is None:
            self.end_lease()
        return self._claim

    def _write(self, claim: Claim, at: int) -> Claim:
        """Write a heartbeat, and return the claim to use until the next one."""
        # A write that fails may still arrive, so later claims must not count on being listed in it.
        self._renewals += 1
        if self._claim is not None:
            self._claim = replace(claim, renewals=self._renewals)
        # A task joins the next of these before it leaves the one before, so this order misses none.
        held = frozenset(map(task_digest, [*self._changing(), *self.tasks.copy(), *self.abandoned.copy()]))
        horizon = min(self.horizons.copy().values(), default=0)
        self._stored.write(_name(claim), Heartbeat(claim.lease, self._renewals, at, held, horizon))
        self._claim = replace(claim, renewals=self._renewals, at=at)
        return self._claim


def _name(claim: Claim) -> str:
    return f"{claim.agent_id}.{claim.instance}.{claim.lease}"
