"""The slow stage of the race experiment: the test runs again for each trial, and the relay duplicates its request.

This resets whatever the test resets itself, and shows what it reads afterwards. Of two different requests, the earlier
one has already taken effect when its copy overlaps the later one, which may need its reply.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace

from laila.finder.campaign import points
from laila.finder.campaign.outcome import Aim
from laila.finder.effects.case import Setting
from laila.finder.effects.handling import Handling
from laila.finder.effects.recording import Recording, Sending
from laila.finder.races.end_to_end.replicas import NeedsItsReplica, subjects_written_by
from laila.finder.races.end_to_end.rewind import BLOCKED_AFTER
from laila.finder.races.experiment import BACKWARD, FORWARD, TWICE, Impossible, Schedule
from laila.finder.races.holds import Hold
from laila.finder.suite.trials import CommandTrials
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.calls import Control
from laila.lab.remote.interference import AFTER, BEFORE
from laila.lab.remote.protocols.base import as_pattern

DUPLICATE = "duplicate"
_OF_SCHEDULE = ("order", "hold", "hold_after", "at", "ms")
_USUAL_LEAD = 0.15
"""Seconds before its hold that the fault's default allows a request."""
_OFF_COURSE = "the test does not send it in the same way when it runs again"


def schedule_of(spec: FaultSpec) -> Schedule:
    """Return the schedule that a `duplicate` fault describes."""
    options = spec.options
    order = TWICE if "of" not in options else BACKWARD if options.get("order") == AFTER else FORWARD
    if "hold" not in options:
        return Schedule(order, overlaps=options.get("order") not in (BEFORE, AFTER))
    lead = float(options.get("ms", 0)) / 2000
    return Schedule(
        order, True, Hold(options["at"], options["hold"], options.get("hold_after", ""), lead=lead)
    )


class RerunStage:
    """The stage for the request that a `duplicate` fault selects. Raises LabError if its test is flaky.

    Args:
        names: The test's own names for the request or the pair, if the fault selects them behind a proxy.
    """

    def __init__(self, trials: CommandTrials, spec: FaultSpec, aim: Aim, names: Sequence[str] = ()) -> None:
        self._names = names
        self._turns = itertools.cycle(
            (AFTER, BEFORE) if spec.options.get("order") == AFTER else (BEFORE, AFTER)
        )
        """When a copy for another replica is sent in the sequential runs."""
        self._trials = trials
        self._aim = aim
        options = {name: value for name, value in spec.options.items() if name not in _OF_SCHEDULE}
        self._choice = trials.learning.choose(((replace(spec, options=options),),), aim)
        self._spec = self._choice.schedule[0][0]
        self._baseline = self._choice.baseline
        self._unused = list(self._baseline.runs)

    @property
    def setting(self) -> Setting:
        setting = self._trials.learning.setting
        return replace(setting, patterns=(*setting.patterns, *self._baseline.patterns))

    def can_hold(self, hold: Hold) -> bool:
        """Whether a hold is possible. One in the database is not, if the test changes a schema.

        A hold in the database needs a connection there, which would keep the test from dropping that database.
        """
        return not (hold.table and any(call.control is Control.SCHEMA for call in self._baseline.last.calls))

    def run(self, schedule: Schedule) -> Recording:
        if len(schedule.order) == 1:
            return self._alone(schedule)
        if (hold := schedule.hold) and (schedule.order == BACKWARD or not schedule.overlaps):
            raise Impossible("only a copy that overlaps can be held")
        if hold and hold.table:
            with self._trials.learning.recorder.rows.delaying(hold.node, hold.table, BLOCKED_AFTER):
                return self.run(replace(schedule, hold=None))
        options = {**self._spec.options, **_options(schedule)}
        if "to" in options and schedule == Schedule(TWICE):
            options["order"] = next(self._turns)
        spec = replace(self._spec, options=options)
        for _ in range(2):
            attempt = self._trials.run(self._choice._replace(schedule=((spec,),)), self._aim, judges=False)
            problem = attempt.missed or attempt.error
            if not problem and (sending := self._sending(attempt.outcome.recording, schedule)):
                recording = self._with_sending(attempt.outcome.recording, sending)
                if "to" in options and options.get("order") == BEFORE:
                    self._require_handled(Handling(recording, self.setting))
                return recording
            if problem and not self._trials.learning.needs_new_nodes:
                break
            # An earlier trial may have left data that misleads the test.
            self._trials.learning.needs_new_nodes = True
        raise Impossible(problem or _OFF_COURSE)

    def _with_sending(self, recording: Recording, sending: Sending) -> Recording:
        calls = list(recording.calls)
        if self._names:
            for number, index in zip(sending.order, sending.calls, strict=True):
                calls[index] = replace(calls[index], name=self._names[number])
        return replace(recording, calls=tuple(calls), sending=sending)

    def _require_handled(self, run: Handling) -> None:
        """Raise NeedsItsReplica unless a copy that comes first gets as far as the original does afterwards."""
        copy, original = run.requests
        is_refused = original.succeeded and not copy.succeeded
        is_idle = subjects_written_by(original.target, run.calls) and not subjects_written_by(
            copy.target, run.calls
        )
        if is_refused or is_idle:
            raise NeedsItsReplica

    def _alone(self, schedule: Schedule) -> Recording:
        """Return a run without faults. In those, the earlier request of a pair never comes at this point."""
        if not self._unused or schedule.order != (int("of" in self._spec.options),):
            raise Impossible("no run has it alone")
        recording = self._unused.pop()
        nth = int(self._spec.options.get("nth", 1))
        selected = [index for index, call in enumerate(recording.calls) if points.concerns(self._spec, call)]
        if len(selected) < nth:
            raise Impossible(_OFF_COURSE)
        index = selected[nth - 1]
        return self._with_sending(recording, Sending(schedule.order, (index,), recording.calls[index].end))

    def _sending(self, recording: Recording, schedule: Schedule) -> Sending | None:
        """Locate the two requests in a recording; None if none was copied, or an earlier one got an unusual reply."""
        hits = {call.hit.action: call for call in recording.calls if call.hit}
        if DUPLICATE not in hits or "copy" not in hits:
            return None
        calls = [hits["copy"], hits[DUPLICATE]]
        if not schedule.overlaps:
            calls.sort(key=lambda call: call.start)
        earlier = [call for call in recording.own if 0 < call.end < min(other.start for other in calls)]
        if not all(map(self._baseline.is_usual, earlier)):
            return None
        until = max(call.end or call.start for call in calls)
        return Sending(schedule.order, tuple(map(recording.calls.index, calls)), until, schedule.overlaps)


def _options(schedule: Schedule) -> dict[str, str]:
    if (hold := schedule.hold) is None:
        return {} if schedule.overlaps else {"order": BEFORE if schedule.order == FORWARD else AFTER}
    options = {"hold": as_pattern(hold.call), "at": hold.node}
    if hold.context:
        options["hold_after"] = as_pattern(hold.context)
    if hold.lead > _USUAL_LEAD:
        options["ms"] = str(min(10_000, round(2000 * hold.lead)))
    return options
