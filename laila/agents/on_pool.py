"""The `AgentStorage` in the table of a pool. The rules are in tasks.py and leases.py; this module only stores.

When the worker "ann" runs the task "image-1", it writes these rows:

    agents/ann                  `register` stores its signed registration
    beats/ann                   its heartbeat, which shows others that the agent is active
    leases/ann.INSTANCE.LEASE   the heartbeat of this very process; it lists the tasks whose claims it keeps alive
    tasks/image-1               `claim_task` creates the row with the log [claim], on the condition that there is none
    tasks/image-1               `publish_result` replaces it with [claim, result], on the condition that it is unchanged

If Ann dies in between, Bob reads the log, finds that her lease has expired, and writes [claim, claim of Bob]. If she
was only paused, her result and his claim name the same version of the row, so exactly one of them is stored.

While native code holds Ann's GIL, her keeper process renews the lease in the row `kept/ann.INSTANCE.LEASE`. It needs a
row of its own, or a delayed write of the worker could replace a newer heartbeat with an older one.

A task usually takes just those two requests, because the worker does not read a row that it can guess (`_TaskRows`).
All times are those of the server, so the clocks of the workers may differ.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

import msgspec

from laila.agents.liveness import AgentClock, Heartbeat
from laila.agents.signatures import Signatures
from laila.agents.storage import AgentStorage, RegistrationChange
from laila.agents.task_logs import Record, TaskLogs, Wait
from laila.artifacts import TrustSet
from laila.connection.retrying_table import Overwritten
from laila.coordination.table import ANY_VERSION, StoredRow, Table
from laila.errors import ArtifactError
from laila.stores import rows
from laila.system.name_rules import check_name
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.deadlines import Deadline
from laila.system.runtime.interrupts import clean_up
from laila.system.runtime.reentry import between_requests

log = logging.getLogger("laila.agents")
AGENTS = "agents"
TASKS = "tasks"
CONTENT_SPACES = (rows.ARTIFACTS, rows.REMOVALS, AGENTS, TASKS)
"""The spaces whose rows show that a table has a store."""
_LEASES = "leases"
_KEPT = "kept"
_BEATS = "beats"
LIVENESS_SPACES = (AGENTS, _BEATS, _LEASES, _KEPT)
"""The spaces that describe running agents."""
_MAX_REMEMBERED = 10_000
_REGISTRATIONS_PER_READ = 256
"""With the most metadata, this many are about as large as the largest result."""
_EXPIRY_STEP = 1.1
"""The status byte of a heartbeat is its expiry in milliseconds, as an exponent of this: 228 for 30 days."""
_MIN_SURVEY = 8
"""The fewest new tasks for which asking about all at once is cheaper than asking about each."""
_SURVEY_FACTOR = 12
"""Workers ask about all new tasks again once their lost races have cost this fraction of the time that takes."""


class PoolStorage(AgentStorage):
    is_remote = True

    def __init__(
        self, table: Table, trust: TrustSet, clock: Clock, opener: Callable[[], Table] | None
    ) -> None:
        self._table = table
        self.call_log = table.call_log
        self.location = table.location
        self.argument = table.argument
        self.application = table.application
        self.signatures = Signatures(
            trust.for_application(table.application).with_certificate_source(
                partial(rows.certificates, table), table.argument
            )
        )
        self.clock = AgentClock(table.clock.recent if clock is SYSTEM else clock.now, clock)
        self.has_simulated_clock = table.clock.is_simulated
        self.beats = _HeartbeatRows(table, self.clock, _BEATS)
        self.leases = _HeartbeatRows(table, self.clock, _LEASES, opener)
        self.logs = _TaskRows(table, clock)

    def deadline(self) -> Deadline:
        return self._table.deadline()

    def require(self) -> None:
        """Do nothing, because each request reports by itself that the pool is unreachable."""

    def advance(self) -> int:
        return self.clock.now()

    def agent_ids(self) -> list[str]:
        return self._table.names(AGENTS)

    def registrations(self, agent_ids: Sequence[str], *, expected: bool) -> Iterator[Record | None]:
        keys = [f"{AGENTS}/{check_name('agent', agent_id)}" for agent_id in agent_ids]
        for start in range(0, len(keys), _REGISTRATIONS_PER_READ):
            batch = keys[start : start + _REGISTRATIONS_PER_READ]
            for key, row in zip(batch, self._table.get(batch), strict=True):
                yield row and Record(bytes(row.value), f"{self.location}#{key}")

    @holding
    def changing(self, agent_id: str) -> Iterator[RegistrationChange]:
        (row,) = self._table.get([f"{AGENTS}/{agent_id}"])
        yield _RowChange(self._table, agent_id, row and row.version)

    def adding(self, agent_id: str) -> None:
        return None

    def close(self, last_writes: Callable[[], None]) -> None:
        def leave() -> None:
            last_writes()
            self._table.close()

        self._table.end_waits()  # a signal handler may have interrupted one
        between_requests(partial(clean_up, leave))


@dataclass(frozen=True, slots=True)
class _HeartbeatRows:
    table: Table
    clock: AgentClock
    space: str
    opener: Callable[[], Table] | None = None
    early: dict[Heartbeat, int] = field(default_factory=dict)
    """When each heartbeat from the future was first read. The server's clock may have been set back since."""

    def names(self) -> list[str]:
        return self.table.names(self.space)

    def recent_names(self) -> list[str]:
        if not self.clock.is_real:  # the times in a listing do not follow a replaced clock
            return self.names()
        now = self.clock.now() / 1000 - self.table.info().resolution  # the margin that `_parse` grants
        return [
            row.name
            for row in self.table.listing(self.space)
            if not row.status_byte or now < row.written_before + _EXPIRY_STEP**row.status_byte / 1000
        ]

    def read(self, name: str) -> Heartbeat | None:
        return self.read_many([name])[0]

    def read_many(self, names: Sequence[str]) -> list[Heartbeat | None]:
        return list(map(self._parse, self.table.get([f"{self.space}/{name}" for name in names])))

    def next_change(self, name: str) -> Wait:
        return self.table.next_change(f"{self.space}/{name}", patient=True)

    def _parse(self, row: StoredRow | None) -> Heartbeat | None:
        if row is None:
            return None
        beat = Heartbeat.parse(bytes(row.value))
        if beat is None:
            return None
        if len(self.early) > _MAX_REMEMBERED:
            self.early.clear()
        # The clock of S3 shows whole seconds, so a heartbeat may be that much newer than it says.
        latest = beat.at + int(self.table.info().resolution * 1000)
        now = self.clock.now()
        if latest > now:
            self.early.setdefault(beat, now)
        return replace(beat, at=self.early.get(beat, latest), lead=max(0, beat.at - now))

    def write(self, name: str, beat: Heartbeat) -> None:
        summary = bytes([math.ceil(math.log(beat.expiry, _EXPIRY_STEP))]) if beat.expiry else b""
        self.table.put(f"{self.space}/{name}", ANY_VERSION, beat.encode(), summary)

    def remove(self, name: str) -> None:
        self.table.delete(f"{self.space}/{name}", ANY_VERSION)
        if self.space == _LEASES:
            self.table.delete(f"{_KEPT}/{name}", ANY_VERSION)

    def written_within(self, name: str, seconds: float) -> bool:
        now = self.clock.now()
        beat = self._parse(self.table.get([f"{_KEPT}/{name}"])[0])
        return beat is not None and now - beat.at < seconds * 1000

    def renewal(self, name: str) -> Callable[[], object] | None:
        return None if self.opener is None else _LeaseRenewal(self.opener, name)


@dataclass
class _LeaseRenewal:
    """Renews a lease from a keeper process, which connects to the pool at its first renewal."""

    opener: Callable[[], Table]
    name: str

    @cached_property
    def _table(self) -> Table:
        return self.opener()

    def __call__(self) -> None:
        if self._table.status_bytes([f"{_LEASES}/{self.name}"]) != [None]:
            beat = Heartbeat(self.name.rpartition(".")[2], 0, int(self._table.time() * 1000))
            self._table.put(f"{_KEPT}/{self.name}", ANY_VERSION, beat.encode())


@dataclass(frozen=True, slots=True)
class _RowChange:
    table: Table
    agent_id: str
    version: str | None
    fence: int = 0

    def write(self, data: bytes, sequence: int, *, is_first: bool) -> bool:
        with contextlib.suppress(Overwritten):
            return self.table.put(f"{AGENTS}/{self.agent_id}", self.version, data) is not None
        return False

    def remove(self) -> bool:
        if removed := self.table.delete(f"{AGENTS}/{self.agent_id}", self.version or ""):
            self.table.delete(f"{_BEATS}/{self.agent_id}", ANY_VERSION)
        return removed

    def quarantine(self, why: ArtifactError) -> None:
        log.warning("the registration of %r failed verification, and is replaced: %s", self.agent_id, why)


def records_in(row: StoredRow) -> list[bytes]:
    """Return the records in the row of a task. A damaged row is one record."""
    value = bytes(row.value)  # in a node, it may be in a file
    with contextlib.suppress(msgspec.DecodeError):
        if records := msgspec.msgpack.decode(value, type=list[bytes]):
            return records
    return [value]


class _TaskRows(TaskLogs):
    """The logs of tasks, as rows of a table.

    A worker first *surveys* its list of tasks, in one request. For a task that had no row then, it writes its claim
    without reading. If other workers go through the same list, most of those writes lose their race. So once the lost
    races have cost a fair share of the time of a survey, it surveys again, and skips what the others have taken.

    What it remembers only saves requests: a write that rests on a wrong guess fails its condition.
    """

    def __init__(self, table: Table, clock: Clock) -> None:
        self._table = table
        self._clock = clock
        self._new: set[str] = set()
        """The tasks of the last survey that had no row."""
        self._taken: set[str] = set()
        """The tasks that were new at the last survey, and that others have claimed since."""
        self._claimed: dict[str, list[Record]] = {}
        """The logs that this worker's own claims have begun, which its results follow without a read."""
        self._seconds_until_survey = 0.0
        """How much more time lost races may cost before the next survey."""
        self._has_many_new_tasks = False

    def task_ids(self) -> list[str]:
        return self._table.names(TASKS)

    def survey(self, task_ids: Collection[str]) -> dict[str, int]:
        status_bytes = self._status_bytes(task_ids)
        self._new = set(task_ids).difference(status_bytes)
        self._taken = set()
        self._has_many_new_tasks = len(self._new) >= _MIN_SURVEY
        return status_bytes

    def _status_bytes(self, task_ids: Collection[str]) -> dict[str, int]:
        began = self._clock.now()
        status_bytes = self._table.status_bytes([f"{TASKS}/{task_id}" for task_id in task_ids])
        self._seconds_until_survey = (self._clock.now() - began) / _SURVEY_FACTOR
        return {
            task_id: status_byte
            for task_id, status_byte in zip(task_ids, status_bytes, strict=True)
            if status_byte is not None
        }

    def next_change(self, task_id: str, *, patient: bool = False) -> Wait:
        return self._table.next_change(f"{TASKS}/{task_id}", patient=patient)

    def assume_new(self, task_id: str) -> None:
        self._new = {task_id}
        self._has_many_new_tasks = False

    def was_taken(self, task_id: str) -> bool:
        taken = task_id in self._taken
        self._taken.discard(task_id)
        return taken

    def expected(self, task_id: str) -> list[Record] | None:
        is_new = task_id in self._new
        self._new.discard(task_id)
        return self._claimed.pop(task_id, [] if is_new else None)

    def read(self, task_id: str) -> Iterator[Record]:
        (row,) = self._table.get([f"{TASKS}/{task_id}"])
        return iter(self._log(task_id, row) if row else ())

    def read_many(self, task_ids: Sequence[str]) -> list[list[Record]]:
        stored = self._table.get([f"{TASKS}/{task_id}" for task_id in task_ids])
        return [self._log(task_id, row) if row else [] for task_id, row in zip(task_ids, stored, strict=True)]

    def _log(self, task_id: str, row: StoredRow) -> list[Record]:
        location = f"{self._table.location}#{TASKS}/{task_id}"
        return [
            Record(data, location, None, row.version, int.from_bytes(row.summary[:1]))
            for data in records_in(row)
        ]

    def append(
        self, task_id: str, log: Sequence[Record], data: bytes, *, reused: bool = False, status_byte: int = 0
    ) -> Record | None:
        began = self._clock.now()
        value = msgspec.msgpack.encode([*(record.data for record in log), data])
        summary = bytes([status_byte]) + os.urandom(8)  # two threads of one agent make equal claims
        self._claimed.pop(task_id, None)
        try:
            version = self._table.put(f"{TASKS}/{task_id}", log[-1].version if log else None, value, summary)
        except Overwritten:
            return None  # the caller reads the log again, and recognizes its own record
        if version is None:
            if not log and self._has_many_new_tasks:
                self._lost_race(task_id, self._clock.now() - began)
            return None
        written = self._log(task_id, StoredRow(version, summary, value))
        if reused and not log:
            self._claimed[task_id] = written
        return written[-1]

    def _lost_race(self, task_id: str, seconds: float) -> None:
        self._taken.add(task_id)
        self._seconds_until_survey -= seconds
        if self._seconds_until_survey <= 0:
            self._taken.update(self._status_bytes(list(self._new)))
            self._new -= self._taken

    def remove(self, task_id: str, log: Sequence[Record]) -> bool:
        return bool(log) and self._table.delete(f"{TASKS}/{task_id}", log[-1].version)
