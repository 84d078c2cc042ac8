"""The rules for tasks: who holds one, whose result counts, and when it is given up.

A task's state follows from its log (task_logs.py) of claims, releases and results:

- *finished*: it has a trusted result. The first one is the task's result.
- *running*: the log ends with a claim whose lease is alive (leases.py).
- *untrusted*: it has a result that was certified under a secret which the reader lacks.
- *failed*: `max_attempts` claims have ended with an error, or with their lease.
- *open*: any agent may claim it, though after an error perhaps only when a delay has passed.

A claim is not a lock. A paused holder would keep a flock, and could publish after its lease has ended. Instead, its
result and a takeover compete for the same place in the log, so exactly one of them happens. Leases only decide when a
takeover is tried. Nobody takes over the last attempt, so a holder that was merely slow can still finish a failed task.

On a volume, a writer that was paused while its task was removed and claimed again may append to the new log, and die
before it withdraws the record. So results and releases name their lease, and are void after the claim of another.

A result counts if its signer is trusted. It does not depend on the agent's registration, which may be replaced or
removed. Damaged and untrusted records are kept, but neither finish a task nor count as attempts. An untrusted claim is
respected while its lease is alive, or else two agents with different secrets would keep ousting each other. Neither of
them can tell whose secret is the right one, so neither repeats or removes the other's work.

An agent does not retry a task that it has failed while it sees another one at work that has not. Or else a broken
worker, which fails quickly, would use up all attempts while the healthy ones are busy.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

from laila.agents.leases import LiveLease
from laila.agents.liveness import AgentClock
from laila.agents.records import CLAIM, RESULT, Claim, Failure, Result, ends_other_claim
from laila.agents.signatures import Signatures, is_labeled, status_of
from laila.agents.task_logs import Record, TaskLogs
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    ArtifactError,
    Busy,
    LockError,
    LockLost,
    StorageError,
    UntrustedSigner,
)
from laila.system.name_rules import refuse_case_clash

log = logging.getLogger("laila.agents")
_MAX_APPENDS = 1000
"""How often a record may lose its place in the log to another writer."""
_ANY_TASK = "task"
"""The name in a claim's file. A lease's claims between two heartbeats are equal, so they are signed only once."""
MAX_RETRY_DELAY = 3600.0
_HEAD_START = 1.25
"""An agent that has failed a task waits this many times the delay, so that an idle one that has not comes first."""
_LOGS_PER_READ = 256
RUNNING_FOR = 1.0
"""Seconds for which a claim relies on `pending` having seen that a task is running."""
_MAX_CLOCK_LEAD = 86_400_000
"""Milliseconds. A time further ahead is from the clock of another storage, whose backup was restored here."""


class Status(StrEnum):
    OPEN = "open"
    RUNNING = "running"
    FINISHED = "finished"
    FAILED = "failed"
    UNTRUSTED = "untrusted"


class TaskState(NamedTuple):
    """What a look at a task has shown.

    Attributes:
        holder: The claim, if the task is running.
        until: If a worker cannot claim the task yet, the time at which that may change without any write.
    """

    status: Status
    holder: Claim | None = None
    until: int | None = None

    @property
    def is_pending(self) -> bool:
        return self.status in (Status.OPEN, Status.RUNNING)


class Moment(NamedTuple):
    """A time in milliseconds by the storage's clock, and in seconds by this machine's wall clock."""

    at: int
    wall: float


_NEW = TaskState(Status.OPEN)
_FINISHED = TaskState(Status.FINISHED)


@dataclass(frozen=True, slots=True)
class StoredResult:
    """A result and its signer. If it is invalid or untrusted, `error` says why, and `result` contains only the ids."""

    record: Record
    result: Result
    signer: str | None = None
    signed_by: str | None = None
    error: ArtifactError | None = None
    has_other_secret: bool = False
    """Whether the result is intact and untrusted, and its signer has a certificate."""

    def describe(self) -> dict[str, Any]:
        """Return a dict with a superset of the keys that public MAIF programs use."""
        return {
            "task_id": self.result.task_id,
            "agent_id": self.result.agent_id,
            "result": None if self.error else self.result.result,
            "timestamp": None if self.error else self.result.timestamp,
            "status": status_of(self.error) if self.error else "ok",
            "signed_by": self.signed_by,
            "signer": self.signer,
            "problem": self.error and str(self.error),
        }


@dataclass(slots=True)
class Task:
    """The state of one task at the time that it was read."""

    task_id: str
    log: list[Record]
    public: Record | None
    results: list[StoredResult] = field(default_factory=list)
    holder: Claim | None = None
    """The claim with which the log ends, whether or not it is trusted or alive."""
    held_until: int | None = None
    """When the holder's lease is to be checked again, once it was found to be alive."""
    last_trusted: Claim | None = None
    """The last trusted claim or release."""
    failures: list[str] = field(default_factory=list)
    """Why each failed attempt ended."""
    failed_agents: set[str] = field(default_factory=set)
    """The agents that have reported an error. A death says nothing about the other processes of an agent."""

    @property
    def other_secret_error(self) -> ArtifactError | None:
        """The error of the first result that was certified under another secret."""
        return next((stored.error for stored in self.results if stored.has_other_secret), None)

    @property
    def trusted_results(self) -> list[StoredResult]:
        return [stored for stored in self.results if stored.error is None]

    def add_claim(self, claim: Claim, *, trusted: bool) -> None:
        """Apply the next claim or release of the log."""
        if not claim.released:
            self.expire_holder()
        elif trusted and claim.error:
            self.failures.append(f"agent {claim.agent_id!r} reported {claim.error}")
            self.failed_agents.add(claim.agent_id)
        self.holder = None if claim.released else claim
        if trusted:
            self.last_trusted = claim

    def expire_holder(self) -> None:
        """End the holder's attempt as a failure."""
        if self.holder is not None and self.holder is self.last_trusted:
            self.failures.append(
                f"agent {self.holder.agent_id!r} died, or sent no heartbeat within its expiry of "
                f"{self.holder.expiry:g} s, or the storage lost its result"
            )
        self.holder = None


class Tasks:
    """The tasks in one storage. The caller has checked their names. Thread-safe.

    `alive` returns the live leases of some claims (`Leases.alive`).
    """

    def __init__(
        self,
        logs: TaskLogs,
        signatures: Signatures,
        alive: Callable[[Collection[Claim]], Mapping[str, LiveLease]],
        clock: AgentClock,
    ) -> None:
        self._logs = logs
        self._signatures = signatures
        self._alive = alive
        self._clock = clock
        self._seen_working: dict[str, tuple[Claim, int]] = {}
        """For each lease, a trusted claim and when that was last seen on a running task."""
        self._seen_running: dict[str, tuple[int, float]] = {}
        """The running tasks of the last `pending`, each with the storage's and the monotonic time when that lapses."""
        self._skipped: set[str] = set()
        """The untrusted tasks about which a warning was logged."""
        self._suspect: set[str] = set()
        """The tasks with a result that failed verification in this process."""
        self._trusted_status_bytes: set[int] = set()
        """The status bytes of the trusted results found so far. A task with one of them is skipped without a read."""

    # -- reading -----------------------------------------------------------------------------------------

    def result(self, task_id: str) -> StoredResult | None:
        """The first trusted result; None when there is no result at all. Otherwise raises the first one's error."""
        errors = []
        for stored in self.results(task_id):
            if stored.error is None:
                return stored
            errors.append(stored.error)
        if errors:
            raise errors[0]
        return None

    def results(self, task_id: str) -> Iterator[StoredResult]:
        """Yield all results of a task, in the order of their publication."""
        logged = []
        trusted: list[Result] = []
        for stored in self._replay(Task(task_id, [], None), self._logs.read(task_id)):
            logged.append(stored.record)
            if stored.error is not None:
                yield stored
            elif stored.result not in trusted:  # its agent may have signed it again under a new secret
                trusted.append(stored.result)
                yield stored
        yield from self._outside_log(task_id, logged, self._logs.public_result(task_id))

    def looks_finished(self, task_id: str, status_byte: int = 0) -> bool:
        """Whether a task's status byte or public result is a trusted signer's. If not, it may still be finished."""
        if status_byte in self._trusted_status_bytes:
            return task_id not in self._suspect
        record = None if task_id in self._suspect else self._logs.public_result(task_id)
        if record is None or not is_labeled(record.data, RESULT, task_id):
            return False
        return self._signatures.looks_trusted(record.data)

    def describe_all(self) -> list[dict[str, Any]]:
        task_ids = self._logs.task_ids()
        status_bytes = self._logs.survey(task_ids)
        return [
            self.describe(task_id, status_bytes[task_id]) for task_id in task_ids if task_id in status_bytes
        ]

    def describe(self, task_id: str, status_byte: int = 0) -> dict[str, Any]:
        """Return a task's entry in a listing."""
        entry: dict[str, Any] = {
            "task_id": task_id,
            "status": Status.FINISHED.value,
            "agent_id": None,
            "pid": None,
            "age": None,
            "failures": [],
        }
        if self.looks_finished(task_id, status_byte):
            return entry
        task = self._read(task_id)
        status = self._settle(task)
        if status is Status.FINISHED:
            return entry
        if status is Status.UNTRUSTED:
            task.failures.append(str(task.other_secret_error))
        if (holder := task.holder) is not None:
            age = max(0, self._clock.now() - holder.at) / 1000
            entry |= {"agent_id": holder.agent_id, "pid": holder.pid, "age": age}
        return {**entry, "status": status.value, "failures": task.failures}

    def state(self, task_id: str) -> TaskState:
        """Return the state of a task for a reader, who changes nothing."""
        task = self._read(task_id)
        return TaskState(self._settle(task), task.holder, task.held_until)

    def _read(self, task_id: str, expected: list[Record] | None = None) -> Task:
        records = list(self._logs.read(task_id)) if expected is None else expected
        task = Task(task_id, records, self._logs.public_result(task_id))
        for stored in self._replay(task, records):
            task.results.append(stored)
            if stored.record.status_byte and stored.record is records[-1] and stored.error is None:
                self._trusted_status_bytes.add(stored.record.status_byte)
        task.results += self._outside_log(task_id, task.log, task.public)
        return task

    def _replay(self, task: Task, records: Iterable[Record]) -> Iterator[StoredResult]:
        """Apply the claims and releases of a log to a task, and yield its results."""
        lease = ""  # of the preceding record, if that is an intact claim or release
        for record in records:
            if record.is_void:
                continue
            if is_labeled(record.data, CLAIM, _ANY_TASK):
                with contextlib.suppress(ArtifactError):
                    signed = self._signatures.verify(record.data, record.location, untrusted_ok=True)
                    claim = signed.record(Claim.parse, record.location)
                    if not ends_other_claim(claim, lease):
                        task.add_claim(claim, trusted=bool(signed.trust_reason))
                        lease = claim.lease
                    continue
            else:
                stored = self._verified(task.task_id, record)
                if ends_other_claim(stored.result, lease):
                    public = self._logs.public_result(task.task_id)
                    if public is None or public.data != record.data:  # `publish` copies that one into the log
                        continue
                yield stored
            task.holder = None
            lease = ""

    def _outside_log(
        self, task_id: str, logged: Iterable[Record], public: Record | None
    ) -> Iterator[StoredResult]:
        """Yield the public result if the log lacks it, as when a public MAIF program wrote it."""
        if public is not None and all(record.data != public.data for record in logged):
            yield self._verified(task_id, public)

    def _verified(self, task_id: str, record: Record) -> StoredResult:
        agent_id = ""
        try:
            if record.error is not None:
                raise record.error
            signed = self._signatures.verify(record.data, record.location, untrusted_ok=True)
            result = signed.record(Result.parse, record.location)
            agent_id = result.agent_id
            _require_task(result, task_id, record.location)
            self._signatures.require_trust(signed, record.location)
        except ArtifactError as error:
            self._suspect.add(task_id)
            stored = StoredResult(record, Result(task_id, agent_id, {}, ""), error=error)
            if isinstance(error, UntrustedSigner):
                return replace(stored, signer=error.signer, has_other_secret=signed.certificate is not None)
            return stored
        return StoredResult(record, result, signed.signer, signed.signed_by)

    def _settle(self, task: Task, alive: Mapping[str, LiveLease] | None = None) -> Status:
        """Return a task's status, after expiring its holder if that is dead. `alive` saves reading its lease."""
        if task.trusted_results:
            return Status.FINISHED
        if (holder := task.holder) is not None:
            if alive is None:
                alive = self._alive([holder])
            lease = alive.get(holder.lease)
            if lease is not None and lease.holds(task.task_id, holder):
                if holder is task.last_trusted:
                    self._seen_working[holder.lease] = holder, self._clock.now()
                task.held_until = lease.until
                return Status.RUNNING
            # The holder may have finished between the reads of the log and of the lease. A takeover would notice that
            # by itself, but giving the task up would not.
            is_last_attempt = len(task.failures) + 1 >= holder.max_attempts
            if is_last_attempt and list(self._logs.read(task.task_id)) != task.log:
                task.held_until = self._clock.now()
                return Status.RUNNING
        task.expire_holder()
        if task.other_secret_error is not None:
            return Status.UNTRUSTED
        if task.last_trusted is not None and len(task.failures) >= task.last_trusted.max_attempts:
            return Status.FAILED
        return Status.OPEN

    # -- writing, by an agent; `leases` are the ids of all leases that the caller has had -----------------

    def pending(self, task_ids: Sequence[str], agent_id: str, leases: Container[str]) -> list[str]:
        """Return the tasks that are open or running."""
        states = self.look(task_ids, agent_id, {})
        lapses = self._clock.local.now() + RUNNING_FOR
        self._seen_running = {
            task_id: (state.until, lapses)
            for task_id, state in states.items()
            if state.holder and state.until and state.holder.lease not in leases
        }
        return [task_id for task_id in task_ids if states[task_id].is_pending]

    def look(
        self, task_ids: Collection[str], agent_id: str, holders: Mapping[str, Claim]
    ) -> dict[str, TaskState]:
        """Return the state of each task for an agent. In a pool, hundreds of tasks take three requests.

        `holders` has the claims that an earlier look has found. While those are alive, their logs are not read again.
        """
        states = dict.fromkeys(task_ids, _NEW)
        known = {}
        unread = []
        for task_id, status_byte in self._logs.survey(task_ids).items():
            if self.looks_finished(task_id, status_byte):
                states[task_id] = _FINISHED
            elif status_byte:  # this read may show that all others with this status byte are finished
                states[task_id] = self._state_for_worker(self._read(task_id), agent_id)
            elif task_id in holders:
                known[task_id] = holders[task_id]
            else:
                unread.append(task_id)
        alive = self._alive(known.values())
        for task_id, holder in known.items():
            if (lease := alive.get(holder.lease)) is not None and lease.holds(task_id, holder):
                if holder.lease in self._seen_working:
                    self._seen_working[holder.lease] = holder, self._clock.now()
                states[task_id] = TaskState(Status.RUNNING, holder, lease.until)
            else:
                unread.append(task_id)
        for start in range(0, len(unread), _LOGS_PER_READ):
            batch = unread[start : start + _LOGS_PER_READ]
            tasks = list(map(self._read, batch, self._logs.read_many(batch), strict=True))
            alive = self._alive([task.holder for task in tasks if task.holder])
            states |= {task.task_id: self._state_for_worker(task, agent_id, alive) for task in tasks}
        self._forget_former_workers()
        return states

    def follow_finished(self) -> Callable[[], list[str]]:
        """Return a function that names some of the tasks that this cluster has finished since its last call."""
        results = self._logs.follow_results()
        return lambda: [
            task_id for task_id in results(self._signatures.own_status_byte) if task_id not in self._suspect
        ]

    def was_taken(self, task_id: str) -> bool:
        """Return True, once, if another process is known to have claimed a task, so that a claim would be in vain."""
        if (
            (seen := self._seen_running.pop(task_id, None))
            and self._clock.now() < seen[0]
            and self._clock.local.now() < seen[1]
        ):
            return True
        return self._logs.was_taken(task_id)

    def claim(self, task_id: str, claim: Claim, *, is_working: bool = False) -> bool:
        """Append a claim if the task is open, and return whether the caller may begin.

        Unless it `is_working` on the task, a stored copy of its claim counts too, or else nobody would ever do the
        work. The write may have arrived late, or a failover may have lost the result.
        """
        for task in self._readings(task_id):
            predecessor = task.holder
            state = self._state_for_worker(task, claim.agent_id)
            if state.holder is not None:
                return state.holder.lease == claim.lease and not is_working
            if state != _NEW:
                return False
            if self._append_claim(task, claim):
                break
            if self._logs.was_taken(task_id):
                return False
        if predecessor is not None:
            log.warning(
                "took task %r over from agent %r, which died, sent no heartbeat for %g s, or whose result the storage "
                "has lost; if it was only busy, give it a longer expiry",
                task_id,
                predecessor.agent_id,
                predecessor.expiry,
            )
        if task.results:
            log.warning(
                "task %r runs again, because its result is unusable: %s", task_id, task.results[0].error
            )
        return True

    def release(self, task_id: str, leases: Container[str], failure: Failure) -> bool:
        """End the caller's claim, and return whether it held the task."""
        for task in self._readings(task_id, claimed=True):
            if task.holder is None or task.holder.lease not in leases:
                break
            release = replace(task.holder, released=True, error=failure.error)
            if failure.error:
                doublings = min(len(task.failures), 32)
                delay = min(failure.retry_delay * 2**doublings, MAX_RETRY_DELAY)
                release = replace(release, at=self._clock.now(), delay=delay)
            if self._append_claim(task, release):
                return True
        return False

    def append_release(self, task_id: str, lease: str, record: bytes) -> bool:
        """End a claim with the release that its own process has signed. Return whether that lease held the task."""
        for task in self._readings(task_id):
            if task.holder is None or task.holder.lease != lease:
                break
            if self._logs.append(task_id, task.log, record) is not None:
                self._logs.sync(task_id)
                return True
        return False

    def signed_release(self, claim: Claim) -> bytes:
        """Return the record for `append_release`."""
        return self._signatures.sign(CLAIM, _ANY_TASK, replace(claim, released=True).text())

    def publish(self, result: Result, leases: Container[str], *, claimed: bool) -> StoredResult:
        """Durably publish a result, unless the agent has published it before. `claimed`: the caller claimed the task.

        Raises LockLost, AlreadyPublished, StorageError, and the errors of the lock where one is needed.
        """
        task_id = result.task_id
        for task in self._readings(task_id, claimed=claimed):
            earlier = task.trusted_results
            own = _published_before(task, result, claimed=claimed)
            if own is None:
                _require_turn(task, result.agent_id, leases, claimed=claimed)
            if earlier and earlier[0].record is task.public:
                self._logs.append(task_id, task.log, earlier[0].record.data)  # so that it stays the first
                continue
            if own is not None and not self._needs_certificate(task, own):
                published = own
                break
            lease = task.holder.lease if task.holder and own is None else ""
            content = replace(result if own is None else own.result, lease=lease)
            data = self._signatures.sign(RESULT, task_id, content.text())
            if (
                record := self._logs.append(
                    task_id, task.log, data, status_byte=self._signatures.own_status_byte
                )
            ) is not None:
                published = StoredResult(record, content, *self._signatures.own_signer())
                break
        self._make_public(task, earlier[0] if earlier else published)
        self._logs.sync(task_id)
        if claimed:
            self._logs.announce_result(task_id, self._signatures.own_status_byte)
        return published

    def remove(self, task_id: str, status: Status, min_age: float, now: Moment) -> bool:
        """Remove a task if it had had this status for `min_age` seconds by `now`. Return whether it was removed."""
        task = self._read(task_id)
        if self._settle(task) is not status or _age(task, now) < min_age:
            return False
        if (error := self._needed_by_others(task)) is not None:
            log.warning("task %r was not removed, because others may need its result: %s", task_id, error)
            return False
        return self._logs.remove(task_id, task.log)

    def remove_unless_held(self, task_id: str) -> bool:
        """Remove a task whatever its status and age, and return whether it was stored.

        A claim competes with the removal for the next place in the log, so no worker loses one. Raises Busy if the task
        is running, and UntrustedSigner if others may need its result.
        """
        for _ in range(_MAX_APPENDS):
            task = self._read(task_id)
            if not task.log and task.public is None:
                return False
            if self._settle(task) is Status.RUNNING and task.holder is not None:
                raise Busy(
                    f"task {task_id!r} was left as it is, because agent {task.holder.agent_id!r} is working on it; "
                    "try again when it has ended"
                )
            if (error := self._needed_by_others(task)) is not None:
                raise error
            if self._logs.remove(task_id, task.log):
                return True
        raise Busy(
            f"task {task_id!r} has changed during each of {_MAX_APPENDS} attempts to remove it; try again"
        )

    def _needed_by_others(self, task: Task) -> UntrustedSigner | None:
        """Return the error of a result that this agent may not remove, if the task has one."""
        for stored in task.results:
            if isinstance(stored.error, UntrustedSigner) and not self._outranks(stored):
                return stored.error
        return None

    def _outranks(self, untrusted: StoredResult) -> bool:
        """Whether this agent belongs to a cluster, and the signer of an untrusted result to none."""
        return self._signatures.signer.certificate is not None and not untrusted.has_other_secret

    def _status_for_worker(self, task: Task, alive: Mapping[str, LiveLease] | None) -> Status:
        """Repair a task and return its status. If it is untrusted, warn, or raise UntrustedSigner without a secret."""
        self._repair(task)
        status = self._settle(task, alive)
        if status is Status.UNTRUSTED and (error := task.other_secret_error) is not None:
            if self._signatures.signer.certificate is None:
                raise error
            if task.task_id not in self._skipped:
                self._skipped.add(task.task_id)
                log.warning(
                    "task %r is skipped, because it was finished under another secret: %s",
                    task.task_id,
                    error,
                )
        return status

    def _state_for_worker(
        self, task: Task, agent_id: str, alive: Mapping[str, LiveLease] | None = None
    ) -> TaskState:
        status = self._status_for_worker(task, alive)
        if status is Status.RUNNING:
            return TaskState(status, task.holder, task.held_until)
        if status is Status.OPEN:
            return TaskState(
                status, None, self._retry_time(task, agent_id) or self._left_to_others(task, agent_id)
            )
        return TaskState(status)

    def _retry_time(self, task: Task, agent_id: str) -> int | None:
        """Return the time from which this agent may claim an open task, unless that has come."""
        release = task.last_trusted
        if release is None or not release.delay:
            return None
        delay = release.delay * 1000
        if agent_id in task.failed_agents:
            delay *= _HEAD_START
        now = self._clock.now()
        # A release from the future has been restored from another storage, or the clock was set back.
        if abs(now - release.at) < max(delay, 1000 * release.expiry) and now < release.at + delay:
            return release.at + math.ceil(delay)
        return None

    def _left_to_others(self, task: Task, agent_id: str) -> int | None:
        """If this agent has failed a task, and has recently seen a live worker that has not, say when to look again."""
        if agent_id not in task.failed_agents:
            return None
        self._forget_former_workers()
        others = [
            claim
            for claim, _ in self._seen_working.copy().values()
            if claim.agent_id not in task.failed_agents
        ]
        return min((lease.until for lease in self._alive(others).values()), default=None)

    def _forget_former_workers(self) -> None:
        for lease, (claim, seen_at) in self._seen_working.copy().items():
            if self._clock.now() - seen_at > claim.expiry * 1000:
                self._seen_working.pop(lease, None)

    def _readings(self, task_id: str, *, claimed: bool = False) -> Iterator[Task]:
        """Read a task again each time that the caller has lost its place in the log. Raises StorageError in the end."""
        for _ in range(_MAX_APPENDS):
            expected = self._logs.expected(task_id)  # another thread's survey may be older than the claim
            yield self._read(task_id, None if claimed and not expected else expected)
        raise StorageError(
            f"task {task_id!r} has changed during each of {_MAX_APPENDS} attempts to write it; try again"
        )

    def _needs_certificate(self, task: Task, own: StoredResult) -> bool:
        """Whether the agent has the cluster's secret now, but published its result without it."""
        copies = [stored for stored in task.trusted_results if stored.result.agent_id == own.result.agent_id]
        return not any(self._signatures.is_certified_like_own(stored.record.data) for stored in copies)

    def _append_claim(self, task: Task, claim: Claim) -> bool:
        data = self._signatures.sign_cached(CLAIM, _ANY_TASK, claim.text())
        if self._logs.append(task.task_id, task.log, data, reused=not claim.error) is None:
            return False
        # A power failure that loses a first claim has ended its process too. Later records count the attempts.
        if task.log:
            self._logs.sync(task.task_id)
        return True

    def _repair(self, task: Task) -> None:
        """Restore the public result if it is damaged, or its agent died before writing it."""
        with contextlib.suppress(StorageError, LockError):  # laila's own readers do not need it
            if (results := task.trusted_results) and self._make_public(task, results[0]):
                self._logs.sync(task.task_id)

    def _make_public(self, task: Task, first: StoredResult) -> bool:
        """Make the first result the public one. Return False if another one stays.

        An untrusted one is replaced only if this agent outranks its signer, and the log keeps it.
        """
        damaged = None
        if task.public is not None:
            public = self._verified(task.task_id, task.public)
            is_logged = any(record.data == task.public.data for record in task.log)
            if public.error is None:
                return False
            if isinstance(public.error, UntrustedSigner) and not (is_logged and self._outranks(public)):
                return False
            damaged = replace(task.public, error=public.error)
        self._logs.make_public(task.task_id, first.record, damaged)
        return True


def _age(task: Task, now: Moment) -> float:
    """Return the seconds since a task has ended. Where the clocks disagree, the shortest time counts."""
    results = [stored.result for stored in task.trusted_results]
    times = [result.at for result in results]
    if not results and task.last_trusted is not None:
        times.append(task.last_trusted.at)
    ages = [(now.at - at) / 1000 for at in times if 0 < at < now.at + _MAX_CLOCK_LEAD]
    for result in results:
        # A public MAIF program may have written anything.
        with contextlib.suppress(ValueError, OverflowError):
            ages.append(now.wall - datetime.fromisoformat(result.timestamp).timestamp())
    return max(0.0, min(ages, default=math.inf))


def _require_task(result: Result, task_id: str, location: str) -> None:
    if result.task_id != task_id:
        refuse_case_clash(Path(location), task_id, result.task_id)
        raise ArtifactCorrupt(
            f"{location} holds the result of agent {result.agent_id!r} for task {result.task_id!r}; it was copied or "
            "moved there",
            path=location,
        )


def _published_before(task: Task, result: Result, *, claimed: bool) -> StoredResult | None:
    """Return the agent's earlier result if it is the same. Raises AlreadyPublished if it differs."""
    own = next((stored for stored in task.trusted_results if stored.result.agent_id == result.agent_id), None)
    if own is None or json.dumps(own.result.result, sort_keys=True) == json.dumps(
        result.result, sort_keys=True
    ):
        return own
    if claimed:  # another process with this agent id took the task over
        return None
    raise AlreadyPublished(
        f"agent {result.agent_id!r} published a different result for task {result.task_id!r} at "
        f"{own.result.timestamp}; results are written once: use another task id"
    )


def _require_turn(task: Task, agent_id: str, leases: Container[str], *, claimed: bool) -> None:
    """Raise LockLost unless the caller holds the task, or nobody has ever claimed it."""
    if not (claimed or task.holder or task.last_trusted):
        return
    if task.trusted_results:
        state = f"agent {task.trusted_results[0].result.agent_id!r} has finished it"
    elif task.holder is None:
        state = "its claim was released, removed or damaged"
    elif task.holder.lease not in leases:
        state = f"agent {task.holder.agent_id!r} has claimed it"
        if task.holder.agent_id == agent_id:
            state = (
                f"the claim belongs to a DistributedAgent with the same id in process {task.holder.pid}, and "
                "is not shared with other instances or forked children"
            )
    else:
        return
    raise LockLost(
        f"agent {agent_id!r} does not hold task {task.task_id!r}: {state}. Discard this result. Call claim_task() in "
        "the process that works on a task, and choose an expiry that is longer than any gap between its heartbeats"
    )
