"""Leases: whether the process that claimed a task is still at work.

A process takes a lease before its first claim, and all its claims name it. The lease is a file with the last heartbeat
of that process alone, so a forked child has its own. Removing the file ends all its claims at once.

A restored directory may contain claims that their process has long ended. So the process counts its writes to the
lease, writes it whenever it ends a claim, and abandons it if it finds a lower count there.

Work that holds the GIL stops the heartbeat thread. An agent that can see the process running therefore waits much
longer than the expiry. One on another machine cannot tell busy from dead, and waits twice as long after each failed
attempt.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Container, Mapping
from dataclasses import replace
from pathlib import Path

from laila.artifacts.stores.agents.liveness import Heartbeat, VolumeClock, write_in_place
from laila.artifacts.stores.agents.records import Claim
from laila.artifacts.stores.agents.signed_files import AgentFiles
from laila.artifacts.stores.agents.worker_process import ProcessState
from laila.artifacts.stores.shared.store_directory import names_in
from laila.errors import StorageError
from laila.system.files.durable_files import reported
from laila.system.forks import connected, unlocked_in_child

MAX_EXPIRIES = 64
"""Expiries without a heartbeat after which even a running process counts as stuck."""


class Leases:
    """The leases in one directory. Thread-safe. All methods raise StorageError."""

    def __init__(self, files: AgentFiles, clock: VolumeClock) -> None:
        self._files = files
        self._clock = clock

    def is_alive(self, claim: Claim, failures: int) -> bool:
        """Whether a claim still holds, after this many failed attempts at its task."""
        path = _path(self._files, claim)
        self._clock.refresh()
        self._clock.settle(claim.expiry)
        now = self._clock.now()  # before the heartbeat is read, in case this process is paused in between
        beat = self._files.heartbeat(path)
        if beat is None:
            return False
        self._clock.advance_to(beat.at)
        age = (now - beat.at) / 1000
        if age < claim.expiry:
            return True
        patience = claim.expiry * (
            _expiries(claim.process.state(beat.thread), failures) if beat.thread else 1
        )
        return age < patience or self._clock.written_within(path, patience)

    def revoke(self, agent_id: str, *, keep_instance: str = "") -> None:
        """End the leases of an agent, except those that were taken under one of its registrations."""
        for path, owner, instance in self._all():
            if owner == agent_id and instance != keep_instance:
                _remove(path)

    def remove_expired(self, expiries: Mapping[str, float], holders: Container[str]) -> None:
        """Remove the expired leases of the agents in `expiries`. Those in `holders` hold tasks, and may be busy."""
        now = self._clock.refresh()
        for path, owner, _ in self._all():
            if owner in expiries and (beat := self._files.heartbeat(path)) is not None:
                patience = expiries[owner] * (MAX_EXPIRIES if owner in holders else 1)
                if now - beat.at >= patience * 1000 and not self._clock.written_within(path, patience):
                    _remove(path)

    def _all(self) -> list[tuple[Path, str, str]]:
        """The file, agent id and instance of each lease."""
        names = {name: name.rsplit(".", 2) for name in names_in(self._files.leases, checked=False)}
        return [
            (self._files.leases / name, parts[0], parts[1])
            for name, parts in names.items()
            if len(parts) == 3
        ]


class Holdings:
    """The lease and the tasks that one agent holds in this process. Thread-safe."""

    def __init__(self, files: AgentFiles) -> None:
        self.tasks: set[str] = set()
        """The tasks that were claimed, and neither finished nor released. They may have been taken over."""
        self.leases: set[str] = set()
        """The ids of all its leases. A claim that outlives its lease still counts until it is taken over."""
        self._files = files
        self._mutex = unlocked_in_child(threading.RLock())
        self._claim: Claim | None = None
        self._beat = Heartbeat("", 0, 0)
        connected.add(self)

    def leave_to_parent(self) -> None:
        self.tasks = set()
        self.leases = set()
        self._claim = None

    def claim_if_renewed_since(self, at: float) -> Claim | None:
        """The claim that names the lease, if that has a heartbeat from this time or later. Raises StorageError."""
        with self._mutex:
            return self._intact_claim() if self._beat.at >= at else None

    def take_lease(self, claim: Claim, at: int) -> Claim:
        """Take the lease that `claim` names, unless there is one. Return the claim to use. Raises StorageError."""
        with self._mutex:
            if self._claim is not None:
                return self._claim
            self._files.make_directory(self._files.leases)
            self._write(claim, at)
            self.leases.add(claim.lease)
            self._claim = claim
            return claim

    def renew(self, at: int) -> None:
        """Write a heartbeat to the lease, if there is one. Raises StorageError."""
        with self._mutex:
            if (claim := self._intact_claim()) is not None:
                self._write(claim, at)

    def set_thread(self, native_id: int) -> None:
        """Record which thread sends the heartbeats, or 0 if none does."""
        with self._mutex:
            self._beat = replace(self._beat, thread=native_id)
            self._rewrite()

    def drop(self, task_id: str) -> None:
        """Record that a task was finished or released."""
        with self._mutex:
            if task_id in self.tasks:
                self.tasks.discard(task_id)
                self._rewrite()

    def end_lease(self) -> None:
        with self._mutex, contextlib.suppress(StorageError):  # then it expires
            if (claim := self._claim) is not None:
                self._claim = None
                _remove(_path(self._files, claim))

    def _intact_claim(self) -> Claim | None:
        """The claim that names the lease. A lease that was removed or replaced by an older one is ended."""
        if (claim := self._claim) is not None:
            found = self._files.heartbeat(_path(self._files, claim))
            if found is None or found.count < self._beat.count:
                self.end_lease()
        return self._claim

    def _rewrite(self) -> None:
        with contextlib.suppress(StorageError):  # the next heartbeat tries again, and reports the error
            self.renew(self._beat.at)

    def _write(self, claim: Claim, at: int) -> None:
        beat = Heartbeat(claim.lease, self._beat.count + 1, at, self._beat.thread)
        write_in_place(_path(self._files, claim), beat.encode())
        self._beat = beat


def _expiries(state: ProcessState, failures: int) -> int:
    """How many expiries to wait for a heartbeat thread that has fallen silent."""
    match state:
        case ProcessState.RUNNING:
            return MAX_EXPIRIES
        case ProcessState.HALTED:
            return 1
        case ProcessState.UNKNOWN:
            return min(1 << failures, MAX_EXPIRIES)


def _path(files: AgentFiles, claim: Claim) -> Path:
    return files.leases / f"{claim.agent_id}.{claim.instance}.{claim.lease}"


def _remove(path: Path) -> None:
    with reported(f"remove {path}"):
        path.unlink(missing_ok=True)
