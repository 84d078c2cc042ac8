"""Runs the schedules of a race in a copy of the test's process, on a shadow database."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from laila.finder.effects.case import Setting
from laila.finder.effects.recording import CommandRun, Recording, Sending
from laila.finder.effects.rows import Masker, RowChange
from laila.finder.races.experiment import (
    ALONE,
    FORWARD,
    TWICE,
    ChangesNothing,
    Impossible,
    Schedule,
    Unfaithful,
)
from laila.finder.races.holds import Hold
from laila.finder.races.in_process.agents import ProcessCopy
from laila.finder.races.in_process.calls import (
    DATABASE,
    TestRequest,
    effective_writes,
    request_call,
    statement_calls,
)
from laila.finder.races.in_process.messages import Progress, Response
from laila.finder.races.shadows.base import Snapshot
from laila.finder.races.shadows.shadow import Shadow
from laila.lab.faults.base import Miss
from laila.lab.remote.calls import Call, Hit, Outcome, Protocol, SourceLine, Write
from laila.lab.remote.protocols.base import REQUEST

_TIMEOUT = 20.0
"""Seconds after which a copy of a request is given up."""
_MAX_SILENCE = 1.0
"""Seconds without a statement after which the second request is taken to wait for a lock in the application."""
_LONGEST_HOLD = 3.0
_BLOCKED = 0.1
_POLL_INTERVAL = 0.02
_BUSY = 0.002
"""The processor time between two polls from which a copy counts as working."""
_MAX_TURNS = 6
_ANY_TABLE = ""


class Unusable(Exception):
    """A copy has been stopped by its guard, or hangs. The message is a clause that says why."""


class Hanging(Unusable):
    """A copy does not end, as when it waits for a used-up mock, or for a thread that a fork does not have."""


class CopyStage:
    """The stage for one request or one pair. Besides the usual errors, `run` raises Unusable and LabError.

    Args:
        shadow: The database, which `load` fills.
        check_time: Called before each run. It may raise to end the search.

    Attributes:
        blind_spot: Why the experiment may have missed a race although it has run; empty if there is no such reason.
        wait_in_process: Where a request has waited without any statement while the other one was held, as a clause.
    """

    def __init__(
        self,
        copy: ProcessCopy,
        shadow: Shadow,
        requests: Sequence[TestRequest],
        setting: Setting,
        masker: Masker,
        check_time: Callable[[], None],
    ) -> None:
        self._copy = copy
        self._shadow = shadow
        self._requests = requests
        self.setting = setting
        self._masker = masker
        self._check_time = check_time
        self.blind_spot = ""
        self.wait_in_process = ""
        self._unseen: set[str] | None = None
        """The tables that the first run has changed although no recorded write names them, as with COPY."""
        self._written_by_test: set[tuple[str, str]] = set()
        """The verb and the table of each write with which a request has only flushed a change of its test."""
        self._held_for = 0.0
        self._changes: list[RowChange] = []
        self._held: int | None = None
        """The position of the held statement in the first request."""

    def load(self, snapshot: Snapshot, request: TestRequest) -> None:
        """Let all runs begin with the rows from before a request, and the changes that its test had not flushed."""
        self._shadow.load(snapshot)
        if not request.exchange.has_unflushed_changes:
            return
        self._copy.flush(0, request.exchange)
        response = self._wait(0).response
        if response.exception:
            raise Unfaithful(
                f"the changes that its test leaves unflushed raise {response.exception} without the request "
                "(call session.flush() before it)"
            )
        self._written_by_test = {
            (call.verb, call.subject) for call in statement_calls(response) if call.write
        }
        self._shadow.keep()

    def can_hold(self, hold: Hold) -> bool:
        return not hold.table

    def run(self, schedule: Schedule) -> Recording:
        self._check_time()
        self._shadow.restore()
        self._copy.reset(self._requests[0].exchange)
        self._changes = []
        self._held = None
        requests = [self._requests[number] for number in schedule.order]
        responses = (self._overlap if schedule.overlaps else self._in_turn)(requests, schedule.hold)
        recording = self._assemble(schedule, requests, responses)
        for call in recording.calls:
            if call.protocol is Protocol.SQLITE and call.outcome is Outcome.UNAVAILABLE:
                self.blind_spot = f'SQLite answers its statement{_at(call.stack)} with "database is locked"'
                raise Impossible(self.blind_spot)
        if not schedule.overlaps and schedule.order[0] == 0:
            self._require_faithful(schedule, responses, recording)
        return recording

    def _in_turn(self, requests: Sequence[TestRequest], hold: Hold | None) -> list[Response]:
        responses = []
        for worker, request in enumerate(requests):
            if hold and worker == 0:
                self._send_until(request, hold)
                time.sleep(self._held_for)
                self._copy.resume(worker)
            else:
                self._copy.send(worker, request.exchange)
            responses.append(self._wait(worker).response)
            self._compare(responses[-1:])
        return responses

    def _overlap(self, requests: Sequence[TestRequest], hold: Hold | None) -> list[Response]:
        """Let one request run at a time, so that the outcome does not depend on the system's scheduler."""
        began = time.monotonic()
        self._compare([self._send_until(requests[0], hold)])
        reached = time.monotonic()
        lead = 3 * (reached - began)
        self._copy.send(1, requests[1].exchange)
        second = self._run_until_blocked(1, requests[1], lead)
        self._held_for = time.monotonic() - reached
        if second:
            self._compare([second])
        for turn in range(0 if second else _MAX_TURNS):
            worker = turn % 2
            self._copy.pause(1 - worker)
            if self._run_until_blocked(worker, requests[worker], lead):
                break
        responses = [self._wait(worker, releasing=(0, 1)).response for worker in (0, 1)]
        self._compare(responses)
        return responses

    def _send_until(self, request: TestRequest, hold: Hold | None) -> Response:
        """Run the first request up to a hold; without one, up to its first write."""
        self._copy.send(0, request.exchange, pauses=True)
        while (progress := self._wait(0)).state == "paused":
            calls = statement_calls(progress.response)
            if (
                not hold
                or sum((call.name, call.context) == (hold.call, hold.context) for call in calls) >= hold.nth
            ):
                self._held = len(calls) - 1
                return progress.response
            self._copy.resume(0, pauses=True)
        self._compare([progress.response])
        raise Impossible(Miss.NOTHING_TO_HOLD)

    def _run_until_blocked(self, worker: int, request: TestRequest, lead: float) -> Response | None:
        """Return the response of a request, unless it waits for the other one.

        A lock in the application shows only as idle time. Time spent on computing or in the database is not idle,
        because a busy machine stretches it; but a request with far more statements than usual is polling.
        """
        began = time.monotonic()
        polled = began
        idle = 0.0
        silent = 0.0
        other = self._poll(1 - worker, 0)
        previous = self._poll(worker, 0)
        while (progress := self._poll(worker, _POLL_INTERVAL)).state != "done":
            if other.state == "running":  # until it pauses, it may be the one that waits in the database
                other = self._poll(1 - worker, 0)
            elif progress.has_met_cache_lock or self._waits_in_database(progress, other.response):
                return None
            if progress.state == "paused":
                self._copy.resume(worker)
            elapsed = time.monotonic() - polled
            polled += elapsed
            is_working = progress.waited or progress.processor_time > previous.processor_time + _BUSY
            if not is_working or progress.statements > 2 * len(request.statements):
                idle += elapsed
                silent += elapsed
            if progress.statements > previous.statements:
                silent = 0.0
            if silent > _MAX_SILENCE + lead or idle > _LONGEST_HOLD + lead or polled > began + _TIMEOUT / 2:
                if not progress.statements:
                    where = _at(self._copy.stack(worker))
                    self.wait_in_process = f"one request waits{where} while the other is held"
                return None
            previous = progress
        return progress.response

    def _waits_in_database(self, progress: Progress, other: Response) -> bool:
        if progress.waited <= _POLL_INTERVAL / 4:
            return False
        if (has_waiter := self._shadow.has_waiter()) is not None:
            return has_waiter
        may_have_locks = any(statement.uncommitted for statement in other.statements[:-1])
        return progress.waited > (_BLOCKED if may_have_locks else _MAX_SILENCE)

    def _wait(self, worker: int, releasing: Sequence[int] = ()) -> Progress:
        """Wait until a request pauses or ends. The workers in `releasing` are resumed whenever they pause."""
        deadline = time.monotonic() + _TIMEOUT
        while True:
            for each in releasing:
                if self._poll(each, 0).state == "paused":
                    self._copy.resume(each)
            progress = self._poll(worker, 5 * _POLL_INTERVAL)
            if progress.state == "done" or (progress.state == "paused" and worker not in releasing):
                return progress
            if time.monotonic() > deadline:
                where = _at(self._copy.stack(worker)) or " running"
                raise Hanging(f"its copy is still{where} after {_TIMEOUT:.0f} s")

    def _poll(self, worker: int, seconds: float) -> Progress:
        progress = self._copy.wait(worker, seconds)
        if progress.obstacles:
            raise Unusable(progress.obstacles[0])
        return progress

    def _compare(self, responses: Sequence[Response]) -> None:
        """Note the rows that have been committed since the last comparison."""
        calls = [call for response in responses for call in statement_calls(response) if call.end]
        written = {
            table for call in calls if call.write is Write.STATEMENT for table in call.tables or [_ANY_TABLE]
        }
        moment = self._copy.epoch + max((call.end for call in calls), default=0.0)
        changes = self._shadow.changes(written | (self._unseen or set())) if calls else []
        if self._unseen is None:
            others = self._shadow.changes([_ANY_TABLE])
            changes += others
            self._unseen = {table.name for table, _, _ in others}
            if others:
                self.blind_spot = f"it writes to {min(self._unseen)} in a way that the lab cannot hold"
        self._changes += [
            self._masker.change(
                DATABASE, table.name, table.key, old, new, moment, is_exact=False, place=table.sql
            )
            for table, old, new in changes
        ]

    def _assemble(
        self, schedule: Schedule, requests: Sequence[TestRequest], responses: Sequence[Response]
    ) -> Recording:
        roots: dict[Call, Call] = {}
        sent: list[Call] = []
        for request, response in zip(requests, responses, strict=True):
            statements = statement_calls(response, self._copy.epoch)
            if not sent and self._held is not None:
                statements[self._held] = replace(statements[self._held], hit=Hit("suspend", REQUEST))
            sent.append(request_call(request.exchange, response, self._copy.epoch))
            roots |= dict.fromkeys([sent[-1], *statements], sent[-1])
        calls = sorted(roots, key=lambda call: call.start)
        indexes = {root: calls.index(root) for root in sent}
        end = max(call.end for call in calls)
        return Recording(
            CommandRun(calls[0].start, end),
            tuple(calls),
            tuple(indexes[roots[call]] for call in calls),
            tuple(self._changes),
            watched=(DATABASE,),
            sending=Sending(schedule.order, tuple(indexes.values()), end, schedule.overlaps),
        )

    def _require_faithful(
        self, schedule: Schedule, responses: Sequence[Response], recording: Recording
    ) -> None:
        for request, response in zip(
            self._requests, responses[: 2 if schedule.order == FORWARD else 1], strict=False
        ):
            if response.status != (usual := request.exchange.response.status):
                copy = "its copy" if len(self._requests) == 1 else f"the copy of {request.call.name}"
                raise Unfaithful(f"{copy} is answered with {_outcome_of(response)} instead of {usual}")
        if len(self._requests) > 1:
            return
        copied = effective_writes(statement_calls(responses[0]))
        for write in self._requests[0].writes:
            if (write.verb, write.subject) in self._written_by_test:
                continue
            if not any(call.subject == write.subject and _is_same_write(write, call) for call in copied):
                where = _at(_lines_beyond(write, statement_calls(responses[0])) or write.stack)
                raise Unfaithful(f"its copy skips the write to {write.subject}{where}")
        if schedule.order == ALONE and not self._changes:
            writes = effective_writes(recording.calls)
            call = self._requests[0].call
            if call.write and call.succeeded and writes and not any(map(recording.is_committed, writes)):
                raise Unfaithful(f"its copy does not commit the write{_at(writes[0].stack)}")
            raise ChangesNothing
        if schedule.order == TWICE and responses[1].status >= 500:
            self.blind_spot = (
                f"a second copy is answered with {_outcome_of(responses[1])} even without an overlap"
            )


def _is_same_write(original: Call, copied: Call) -> bool:
    """Whether a copy's write is the original's statement, or comes from the same line.

    An ORM may name other columns from the same line. Only the original's stack includes files of the tests.
    """
    files = {line.file for line in copied.stack}
    innermost = next((line for line in original.stack if line.file in files), None)
    if innermost is None or original.name == copied.name:
        return True
    return any((line.file, line.line) == (innermost.file, innermost.line) for line in copied.stack)


def _lines_beyond(original: Call, copied: Sequence[Call]) -> list[SourceLine]:
    """Return the lines of a statement without those that a copy has run too, such as a helper for all statements."""
    reached = {(line.file, line.line) for call in copied for line in call.stack}
    return [line for line in original.stack if (line.file, line.line) not in reached]


def _at(stack: Sequence[SourceLine]) -> str:
    return f" at {stack[0]}" if stack else ""


def _outcome_of(response: Response) -> str:
    where = _at(response.stack)
    return f"{response.status} ({response.exception}{where})" if response.exception else str(response.status)
