"""Races the requests of a run that has ended, by undoing its rows.

The relays have kept the bytes of each request, and the databases each change. The lab walks backwards through the run:
it undoes everything since a request, sends that request as often as the experiment needs, and undoes each trial.

Racing a request while the test waits for it would need no history. But the test's own timeouts would fail it, one
request with state outside the rows would spoil all later ones, and the judge would not yet know how tables are used.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from laila.errors import LabError
from laila.finder.command.recorder import Recorder
from laila.finder.command.row_log import Entry
from laila.finder.effects.case import Setting
from laila.finder.effects.handling import NO_REPLY, Handling
from laila.finder.effects.recording import CommandRun, Order, Recording, Sending
from laila.finder.effects.rows import Operation, RowChange
from laila.finder.effects.state import state_after
from laila.finder.effects.writes import Target, effects_of
from laila.finder.races.end_to_end.planning import AFTERMATH, Request, is_self_evident, written_targets
from laila.finder.races.end_to_end.replicas import Delivery, NeedsItsReplica, subjects_written_by
from laila.finder.races.experiment import ALONE, FORWARD, ChangesNothing, Impossible, Schedule, Unfaithful
from laila.finder.races.holds import Hold
from laila.lab.faults.base import Miss
from laila.lab.faults.requests.base import RuleStatus
from laila.lab.remote.calls import Call
from laila.lab.remote.interference import Action
from laila.lab.remote.protocols.base import REQUEST, as_pattern

BLOCKED_AFTER = 0.3
"""Seconds without a call after which the second request is taken to wait, besides the time that the first took."""
_SLOW_REPLY = 2.0
_POLL_INTERVAL = 0.005
_LONGEST_HOLD = 2.0
_QUIET = 0.05
"""Seconds without a write after which the work that follows a reply is taken to be done."""
_UNDO_ATTEMPTS = 4
_RULE = "race hold"
_Sent = tuple[str, int]
"""The node whose relay has sent a request, and its number there."""


class NeedsEarlierResult(Exception):
    """The later request of a pair needs the reply to the earlier one, or a request between the two."""


class Rewinder:
    """Moves the databases to any moment of a recording, and sends requests there. Methods raise LabError.

    Args:
        recorder: Its row log has all changes since the recording began. Its relays must be recording.
        check_time: Called before each run, and during a long one. It may raise to end the search.

    Attributes:
        setting: The judge's setting, with the effects that have come late so far.
    """

    def __init__(
        self, recorder: Recorder, recording: Recording, setting: Setting, check_time: Callable[[], None]
    ) -> None:
        self._recorder = recorder
        self._interception = recorder.lab.interception
        self._check_time = check_time
        self.rows = recorder.rows
        self.setting = setting
        self._history = [(_commit_time(entry, recording), entry) for entry in self.rows.take()]
        self._position = math.inf
        self._held_for = 0.0
        self._undone: Sequence[Entry] = ()
        self._late: dict[tuple[Target, str], None] = {}
        effects = effects_of(recording, recorder.background, setting.patterns)
        self._note_late(
            effect.change for effect in effects if effect.change and effect.call and not effect.root
        )

    def go_to(self, moment: float) -> None:
        """Leave the rows that were committed before a moment."""
        self._undo_late_changes()
        first, last = sorted((moment, self._position))
        entries = [entry for committed, entry in self._history if first <= committed < last]
        if moment < self._position:
            self._undo(entries)
        else:
            self.rows.redo(entries)
            self._undone = []
        self._position = moment
        # Rows that could not be restored, as in a dropped table, show in the requests that need them.
        self.rows.collect()
        if self.rows.gaps():
            self.rows.watch()

    def run(self, deliveries: Sequence[Delivery], schedule: Schedule, *, quiet: float) -> Recording:
        """Send requests in this order, wait until nothing has been written for `quiet` seconds, and undo their rows."""
        self._check_time()
        self._undo_late_changes()
        start = time.time()
        try:
            if schedule.overlaps:
                sent = self._overlap(deliveries[0], deliveries[1], schedule.hold)
            else:
                sent = self._send_sequentially(deliveries, schedule.hold, quiet)
            self._recorder.wait_until_quiet(quiet)
        finally:
            self._undo(entries := self.rows.take())
        end = time.time()
        samples = self._interception.take_recorded()
        if not all(key in samples.calls for key in sent):
            raise Unfaithful("its service has stopped")
        for key, delivery in zip(sent, deliveries, strict=True):
            original = delivery.request.call  # a proxy may have stood in between
            samples.calls[key] = replace(samples.calls[key], source=original.source, name=original.name)
        recording = self._recorder.assemble(CommandRun(start, end), samples, entries)
        indexes = tuple(recording.calls.index(samples.calls[key]) for key in sent)
        sending = Sending(schedule.order, indexes, end, schedule.overlaps)
        return replace(recording, sending=sending)

    def send_copy(self, delivery: Delivery) -> tuple[Request, Sequence[RowChange]]:
        """Send a request that has taken effect already. Return it with the status to expect now, and its changes."""
        request = delivery.request
        recording = self.run([delivery], Schedule(ALONE), quiet=0.0)
        (copy,) = Handling(recording, self.setting).requests
        if copy.succeeded:  # such as 200 for "found", after 201 for "created"
            request = replace(request, call=replace(request.call, status=copy.status))
        return request, recording.changes

    def _undo_late_changes(self) -> None:
        """Undo the changes that have come since the last undo.

        A worker may have changed a row just before its last undo. Its previous version is then that of a trial.
        """
        if late := self._take_late():
            rows = {(entry.change.table, entry.masked.row) for entry in late if entry.change.table.key}
            self._undo(
                [*(entry for entry in self._undone if (entry.change.table, entry.masked.row) in rows), *late]
            )

    def _undo(self, entries: Sequence[Entry], attempts: int = _UNDO_ATTEMPTS) -> None:
        """Undo changes. If a row that a worker has just written is in the way, undo that too."""
        try:
            self.rows.undo(entries)
            self._undone = entries
        except LabError:
            self._recorder.wait_until_quiet(2 * _QUIET)
            if attempts == 1 or not (late := self._take_late()):
                raise
            self._undo([*entries, *late], attempts - 1)

    def _take_late(self) -> list[Entry]:
        entries = self.rows.take()
        background = self._recorder.background
        self._note_late(
            entry.masked for entry in entries if not background.explains_change(entry.masked, None)
        )
        return entries

    def _note_late(self, changes: Iterable[RowChange]) -> None:
        for change in changes:
            columns = change.new if change.operation is Operation.UPDATE else ("", *change.old, *change.new)
            self._late |= {
                (Target(change.node, change.table, change.operation), name): None for name in columns
            }
        self.setting = replace(self.setting, late=tuple(self._late))

    def _send(self, delivery: Delivery) -> _Sent:
        if (number := self._interception.resend(delivery.entry, delivery.node)) is None:
            raise Unfaithful(Miss.UNCOPYABLE)
        return delivery.entry.target, number

    def _has_ended(self, sent: _Sent, seconds: float = _POLL_INTERVAL) -> bool:
        return self._interception.wait_for_reply(*sent, seconds)

    def _wait_for_reply(self, sent: _Sent) -> None:
        """Wait until a request is answered, or the relay gives it up after 30 s."""
        while not self._has_ended(sent, _SLOW_REPLY):
            self._check_time()

    def _send_sequentially(
        self, deliveries: Sequence[Delivery], hold: Hold | None, quiet: float
    ) -> list[_Sent]:
        if hold is None:
            sent = [self._send(deliveries[0])]
        else:
            with self._holding(hold) as is_reached:
                sent = [self._send_until(deliveries[0], is_reached)]
                time.sleep(self._held_for)
        self._wait_for_reply(sent[0])
        for delivery in deliveries[1:]:
            self._recorder.wait_until_quiet(quiet)
            self.rows.compare_states()
            sent.append(self._send(delivery))
            self._wait_for_reply(sent[-1])
        return sent

    def _send_until(self, delivery: Delivery, is_reached: Callable[[], bool]) -> _Sent:
        """Send a request, and wait until it has reached its hold."""
        began = time.monotonic()
        sent = self._send(delivery)
        while not is_reached():
            if self._has_ended(sent):
                raise Impossible(Miss.NOTHING_TO_HOLD)
            if time.monotonic() > began + _SLOW_REPLY:
                self._check_time()
        return sent

    def _overlap(self, first: Delivery, second: Delivery, hold: Hold | None) -> list[_Sent]:
        if hold is None:
            sent = [self._send(first), self._send(second)]
        else:
            with self._holding(hold) as is_reached:
                began = time.monotonic()
                sent = [self._send_until(first, is_reached)]
                reached = time.monotonic()
                sent.append(self._send(second))
                self._wait_for_second(sent[1], hold, BLOCKED_AFTER + reached - began)
                self._held_for = time.monotonic() - reached
        for request in sent:
            self._wait_for_reply(request)
        return sent

    @contextmanager
    def _holding(self, hold: Hold) -> Iterator[Callable[[], bool]]:
        """Yield a function that tells whether a request has reached the hold."""
        if hold.table:
            self.rows.hold(hold.node, hold.table)
            try:
                yield lambda: self.rows.is_holding(hold.node)
            finally:
                self.rows.hold(hold.node, None)
            return
        action = dataclasses.asdict(Action("suspend", REQUEST, deliver=True))
        self._rule(
            hold,
            "arm",
            action=action,
            call=as_pattern(hold.call),
            after=as_pattern(hold.context),
            nth=hold.nth,
        )
        try:
            yield lambda: bool(self._rule(hold, "status").total)
        finally:
            self._rule(hold, "disarm")

    def _rule(self, hold: Hold, command: str, **arguments: object) -> RuleStatus:
        return RuleStatus(**self._interception.call(hold.node, command, rule=_RULE, **arguments))

    def _wait_for_second(self, second: _Sent, hold: Hold, timeout: float) -> None:
        """Wait until the second request is answered, waits for a lock, or stalls.

        A longer hold would cause timeouts.
        """
        began = time.monotonic()
        progressed = began
        seen = 0
        while not (self._has_ended(second) or self.rows.has_waiter()):
            if (now := time.monotonic()) > progressed + timeout:
                before, seen = seen, self._rule(hold, "status").seen
                progressed = now
                if seen == before or now > began + _LONGEST_HOLD:
                    return
            elif not seen:
                seen = self._rule(hold, "status").seen


def _commit_time(entry: Entry, recording: Recording) -> float:
    writer = recording.writers.get(entry.masked)
    return recording.transactions[writer][-1].start if writer else entry.masked.time


class RewindStage:
    """The stage for the requests of one race, at the rewinder's current position.

    Args:
        deliveries: One for each request of a pair, or for each of two copies of one request.

    Attributes:
        missing: The tables that the request has changed in the test, but not here.
    """

    def __init__(self, rewinder: Rewinder, deliveries: Sequence[Delivery]) -> None:
        self._rewinder = rewinder
        self._deliveries = deliveries
        self._requests = list(dict.fromkeys(delivery.request for delivery in deliveries))
        self._quiet = None if self._requests[0].effects else AFTERMATH
        self._sequential_runs = Counter[Order]()
        self._alone: Handling | None = None
        self.missing: list[str] = []

    @property
    def setting(self) -> Setting:
        return self._rewinder.setting

    def can_hold(self, hold: Hold) -> bool:
        return not hold.table or self._rewinder.rows.can_hold(hold.node)

    def run(self, schedule: Schedule) -> Recording:
        deliveries = self._deliveries_for(schedule)
        recording = self._rewinder.run(
            deliveries, schedule, quiet=_QUIET if self._quiet is None else self._quiet
        )
        handling = Handling(recording, self.setting)
        if self._quiet is None:  # most requests have done their work when they reply
            is_late = any(_ends_after(effect.call, handling) for effect in handling.effects if effect.call)
            self._quiet = 2 * _QUIET if is_late else 0.0
        if not schedule.overlaps and schedule.order[0] == 0:
            try:
                self._require_same_statuses(handling)
                if schedule == Schedule(ALONE) and len(self._requests) == 1:
                    self._require_same_effects(handling)
            except (Unfaithful, NeedsEarlierResult, ChangesNothing) as error:
                if any(delivery.is_moved for delivery in deliveries):
                    raise NeedsItsReplica from error
                raise
        if schedule == Schedule(FORWARD) and (moved := deliveries[1]).is_moved:
            usual = subjects_written_by(moved.entry.target, moved.request.calls)
            if usual - subjects_written_by(moved.node, handling.calls):
                raise NeedsItsReplica
        return recording

    def _deliveries_for(self, schedule: Schedule) -> Sequence[Delivery]:
        """Return a run's deliveries. In sequential runs, the replicas of two copies take turns at being first."""
        if len(self._requests) > 1:
            return [self._deliveries[number] for number in schedule.order]
        if schedule.overlaps:
            return self._deliveries
        is_swapped = self._sequential_runs[schedule.order] % 2
        self._sequential_runs[schedule.order] += 1
        return (self._deliveries[::-1] if is_swapped else self._deliveries)[: len(schedule.order)]

    def _require_same_statuses(self, handling: Handling) -> None:
        copies = handling.requests if handling.order == FORWARD else handling.requests[:1]
        for request, copy in zip(self._requests, copies, strict=False):
            if copy.status != request.call.status:
                if not (request.call.write or request.is_exclusive):
                    raise ChangesNothing
                if request is not self._requests[0]:
                    raise NeedsEarlierResult
                answer = f"is answered with {copy.status or NO_REPLY} instead of {request.call.status}"
                raise Unfaithful(
                    f"after an undo {request.name if len(self._requests) > 1 else 'it'} {answer}"
                )

    def _require_same_effects(self, handling: Handling) -> None:
        (request,) = self._requests
        previous, self._alone = self._alone, handling
        written = written_targets(handling.effects)
        late = {target for target, _ in self.setting.late}
        if not any(map(is_self_evident, handling.effects)) or not (written or request.call.write):
            if request.is_exclusive and request.call.write:
                raise Unfaithful("after an undo it has no effect")
            raise ChangesNothing
        if previous is None:
            rows = state_after(
                effect
                for effect in request.effects
                if effect.change and effect.change.is_substantial and request.is_exclusive
            )
            self.missing = sorted(
                {measure.subject for measure in rows} - {target.subject for target in (*written, *late)}
            )
            return
        before = written_targets(previous.effects)
        if differing := [
            target for target in before | written if before[target] != written[target] and target not in late
        ]:
            raise Unfaithful(f"after each undo it changes other rows of {differing[0].subject}")
        if drifting := _drifting_column(previous, handling):
            raise Unfaithful(f"after each undo it writes another number to {drifting}, as if from a cache")


def _ends_after(call: Call, handling: Handling) -> bool:
    return (handling.recording.transactions[call][-1].end or math.inf) > handling.requests[-1].end


def _drifting_column(first: Handling, second: Handling) -> str:
    """Return a column in which two runs from the same rows have counted differently. New ids are expected to."""
    ids = {
        value
        for run in (first, second)
        for change in run.changes
        if change.operation is Operation.INSERT
        for value in change.new.values()
    }
    numbers = [
        {
            (change.table, change.row, column): change.new[column]
            for change in run.changes
            for column in change.steps
            if type(change.new[column]) is int
        }
        for run in (first, second)
    ]
    for cell, value in numbers[0].items():
        if numbers[1].get(cell, value) != value and not {value, numbers[1][cell]} <= ids:
            return f"{cell[0]}.{cell[2]}"
    return ""
