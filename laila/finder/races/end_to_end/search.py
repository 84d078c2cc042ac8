"""Tries all races of a command: by undoing the rows of its first run, and the rest by running their tests again."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial

from laila.errors import BadConfig, LabError
from laila.finder.campaign.candidates import Candidate
from laila.finder.campaign.failures import services_of
from laila.finder.campaign.harness import Ledger, OutOfTime
from laila.finder.campaign.options import Scope
from laila.finder.campaign.outcome import Aim
from laila.finder.campaign.points import InjectionPoint
from laila.finder.races.end_to_end.planning import RacePlan, RecordedRace, Request
from laila.finder.races.end_to_end.replicas import Delivery, NeedsItsReplica, Replicas
from laila.finder.races.end_to_end.rerun import DUPLICATE, RerunStage
from laila.finder.races.end_to_end.rewind import NeedsEarlierResult, Rewinder, RewindStage
from laila.finder.races.experiment import ChangesNothing, Experiment, Impossible, Stage, Unfaithful
from laila.finder.races.tally import Tally
from laila.finder.suite.trials import CommandTrials
from laila.lab.faults.base import Miss
from laila.lab.remote.calls import Pin
from laila.lab.remote.protocols.base import as_pattern
from laila.lab.report import run_folder

_MAX_ROWS = 2000
"""The most rows that a raced request may change. With more, each trial would take seconds."""
_TOO_LARGE = f"it changes more than {_MAX_ROWS:,} rows (name it with --request to try it)"
_NO_REQUESTS = "Races were not tried, because the tests send no writing request of HTTP or gRPC to a service."


class EndToEndSearch:
    """The races of a command that has run once.

    Attributes:
        unjudged: The races and the effects that could not be judged, each with the reason.

    Raises:
        BadConfig: The command does not send one of the requests of the scope.
    """

    def __init__(self, trials: CommandTrials, ledger: Ledger, scope: Scope) -> None:
        self._trials = trials
        self._learning = trials.learning
        self._ledger = ledger
        self._recording = trials.learning.suite.runs[0]
        self._plan = RacePlan(self._recording, self._learning.setting)
        races = [*self._plan.races, *self._plan.probes]
        if not self._learning.launcher.has_application:  # otherwise that may get them
            _require_known(races, scope)
        self._candidates = {
            race: Candidate((), "race", str(race), Aim(version=race.version))
            for race in races
            if all(scope.selects(request.name, request.test) for request in race.requests)
        }
        self._without_effect = dict.fromkeys(self._plan.without_effect)
        self._slow: dict[RecordedRace, str] = {}
        """The races whose test must run again, each with the reason."""
        self._tally = Tally(ledger, self._trials.lab.progress, scope)
        self._is_selection = bool(scope.requests)
        self._replicas = Replicas(services_of(self._trials.lab.topology))
        self._on_one_replica: dict[str, str] = {}
        """The names of the races whose two requests may have reached the same replica, each with the reason."""
        for footprint in self._plan.footprints:
            self._tally.own_writes.note(footprint)

    @property
    def candidates(self) -> list[Candidate]:
        return list(self._candidates.values())

    @property
    def unjudged(self) -> list[str]:
        untried = [
            f"the races of {', '.join(names)}, because {why}" for why, names in self._tally.reasons.items()
        ]
        untried += [f"{name} on two replicas, because {why}" for name, why in self._on_one_replica.items()]
        return [*untried, *self._tally.unjudged]

    def remarks(self) -> list[str]:
        """Say whether the races are complete, and which requests needed none."""
        left = sum(map(self._ledger.agenda.is_open, self.candidates))
        if left:
            remarks = [f"The races are incomplete: {left} of {len(self._candidates)} are left."]
        elif self._on_one_replica:
            remarks = ["The races are incomplete: not all were tried on two different replicas."]
        elif self._candidates:
            remarks = [
                f"The races are complete{', apart from those not judged' if self._tally.untried else ''}."
            ]
        else:
            remarks = ["Races were not tried."] if self._plan.without_effect else [_NO_REQUESTS]
        if self._without_effect:
            remarks.append(f"Not raced, because they change nothing: {', '.join(self._without_effect)}.")
        return remarks

    def run(self) -> str:
        """Try the races that are open, and return a summary. The ledger gets the findings even after an interrupt."""
        try:
            self._try_all()
        finally:
            run_folder.save_logs(self._ledger.directory, self._trials.lab.driver)
            self._tally.conclude()
        return self._tally.summary

    def _try_all(self) -> None:
        for race in filter(self._is_too_large, self._candidates):
            self._note_untried(race, _TOO_LARGE)
            if self._ledger.agenda.is_open(self._candidates[race]):
                self._finish(race)
        races = [
            race for race, candidate in self._candidates.items() if self._ledger.agenda.is_open(candidate)
        ]
        for race in races:
            is_single = len(race.requests) == 1 and race not in self._plan.probes
            if is_single and (state := race.requests[0].state_outside_rows):
                self._slow[race] = f"it {state}"
        with suppress(OutOfTime):
            quick = [race for race in races if race.requests[0].can_rewind or race in self._plan.probes]
            self._rewind(sorted(quick, key=lambda race: race.requests[0].call.start))
            for race in filter(self._slow.__contains__, races):
                self._rerun(race)

    def _is_too_large(self, race: RecordedRace) -> bool:
        return not self._is_selection and any(len(request.effects) > _MAX_ROWS for request in race.requests)

    # -- the fast way

    def _rewind(self, races: list[RecordedRace]) -> None:
        if not races:
            return
        learning = self._learning
        learning.may_have_stale_state = True
        try:
            with (
                self._trials.lab.interception.recording(everything=True),
                learning.recorder.rows.gated(at_writes=False),
            ):
                rewinder = Rewinder(
                    learning.recorder, self._recording, learning.setting, self._ledger.limit.check
                )
                with suppress(OutOfTime):
                    while races:
                        self._try_by_undo(rewinder, races[-1])
                        races.pop()
                rewinder.go_to(math.inf)
            if late := sorted({target.subject for target, _ in rewinder.setting.late}):
                self._tally.unjudged[
                    f"in races, the rows that timers or workers write to {', '.join(late)}"
                ] = None
            learning.readiness.tend()
        except LabError as error:
            self._slow |= dict.fromkeys(races, f"the lab cannot go on with undos ({error})")
            learning.needs_new_nodes = True

    def _try_by_undo(self, rewinder: Rewinder, race: RecordedRace) -> None:
        if race.inserts or race.needs_copy:
            (self._try_inserts if race.inserts else self._try_with_a_copy)(rewinder, race)
            self._finish(race)
            return
        request = race.requests[0]
        rewinder.go_to(request.call.start)
        try:
            if missing := self._try_apart(race, race.requests, partial(RewindStage, rewinder)).missing:
                self._slow[race] = f"after an undo it does not change {missing[0]}"
        except NeedsEarlierResult:
            self._try_with_a_copy(rewinder, race)
        except Unfaithful as error:
            self._slow[race] = str(error)
            self._learning.readiness.tend()  # a trial may have ended its service
        except ChangesNothing:
            if request.call.write:
                self._slow[race] = "after an undo it has no effect"
        if race in self._plan.probes:
            self._slow.pop(race, None)
            if str(race) in self._tally.raced:
                del self._without_effect[str(race)]
        if race not in self._slow:
            self._finish(race)

    def _try_with_a_copy(self, rewinder: Rewinder, race: RecordedRace) -> None:
        """Overlap the later request of a pair with a copy of the earlier one, which has taken effect already."""
        rewinder.go_to(race.requests[-1].call.start)
        try:
            copy, changes = rewinder.send_copy(self._replicas.as_in_test(race.requests[0]))
            # If the copy creates a row of its own or is refused, the two requests cannot meet at a row.
            if not race.needs_copy or race.shares_a_row_with(changes):
                self._try_apart(race, (copy, race.requests[-1]), partial(RewindStage, rewinder))
        except NeedsEarlierResult, Unfaithful, ChangesNothing:
            self._note_untried(race, "the later request needs the result of the earlier one")

    def _try_inserts(self, rewinder: Rewinder, race: RecordedRace) -> None:
        """Race two requests from the first moment at which both can insert. Without one, they cannot meet."""
        for request in race.requests:
            rewinder.go_to(request.call.start)
            with suppress(NeedsEarlierResult, Unfaithful, ChangesNothing):
                self._try_apart(race, race.requests, partial(RewindStage, rewinder))
                return

    # -- the slow way

    def _rerun(self, race: RecordedRace) -> None:
        self._ledger.limit.check()
        request = race.requests[-1]
        suite = self._learning.suite
        why = self._slow[race]
        entry = self._replicas.as_in_test(request).entry
        point = suite.point_of(entry)
        test = request.test if suite.windows else ""
        if test is None or point is None:
            self._note_untried(race, f"{why}, and only a set-up or a teardown sends it")
        elif not request.call.copyable:
            self._note_untried(race, Miss.UNCOPYABLE)
        else:
            self._trials.lab.progress.print(f"{race}: {why}, so its test runs again for each trial")
            others = self._replicas.beside(entry.target)
            with (
                self._learning.pinned(Pin(entry.source, entry.port, entry.target, others))
                if others
                else nullcontext()
            ):
                self._try_apart(race, [request], partial(self._rerun_stage, race, test, point))
        self._finish(race)

    def _rerun_stage(
        self, race: RecordedRace, test: str, point: InjectionPoint, deliveries: Sequence[Delivery]
    ) -> RerunStage:
        """Return a stage on which the test's own request takes the first delivery, and its copy the second."""
        original, copy = deliveries
        nodes = original.node, *self._replicas.beside(original.node)
        occurrence = sum(
            point.selects(replace(call, target=original.node))
            for call in self._learning.suite.calls[test]
            if call.target in nodes and call.start < original.entry.start
        )
        options = {"to": copy.node} if copy.is_moved else {}
        if len(race.requests) > 1:
            earlier = self._replicas.as_in_test(race.requests[0]).entry
            options["of"] = as_pattern(self._learning.suite.name_of(earlier))
        is_behind_proxy = original.entry is not original.request.call
        names = [request.name for request in race.requests] if is_behind_proxy else []
        return RerunStage(
            self._trials, point.fault(DUPLICATE, **options), Aim((test,), occurrence=occurrence), names
        )

    # -- both ways

    def _try_apart[S: Stage](
        self, race: RecordedRace, requests: Sequence[Request], stage_for: Callable[[Sequence[Delivery]], S]
    ) -> S:
        """Run the experiment on different replicas, or else on those of the test. Return the stage that has run it."""
        try:
            self._try(race, stage := stage_for(self._replicas.apart(requests)))
        except NeedsItsReplica as error:
            deliveries = [self._replicas.as_in_test(request) for request in (requests[0], requests[-1])]
            self._try(race, stage := stage_for(deliveries))
            self._on_one_replica[str(race)] = str(error)
        if services := self._replicas.out_of_reach(race.requests):
            self._on_one_replica[str(race)] = f"another service chooses the replica of {services[0]}"
        return stage

    def _try(self, race: RecordedRace, stage: Stage) -> None:
        """Run the experiment. If its stage turns out to be unfaithful, its findings are void."""
        self._trials.lab.progress.set_status(
            f"race {self._ledger.coverage.races + 1} of {len(self._candidates)}: {race}"
        )
        experiment = Experiment(stage)
        try:
            if race.inserts:
                experiment.race_inserts(race.table)
            elif len(race.requests) > 1:
                experiment.race_pair(race.table)
            else:
                experiment.race_with_itself()
            self._tally.note_raced(str(race), self._candidates[race])
        except Impossible as error:
            self._note_untried(race, str(error))
        except OutOfTime:
            self._note(race, experiment)
            raise
        self._note(race, experiment)

    def _note(self, race: RecordedRace, experiment: Experiment) -> None:
        requests = [request.footprint for request in race.requests]
        self._tally.note_experiment(self._candidates[race], experiment, requests)

    def _note_untried(self, race: RecordedRace, reason: str) -> None:
        self._tally.note_untried(str(race), reason, self._candidates[race])

    def _finish(self, race: RecordedRace) -> None:
        self._tally.finish(self._candidates[race])


def _require_known(races: Sequence[RecordedRace], scope: Scope) -> None:
    known = {request.name for race in races for request in race.requests}
    if mismatch := scope.mismatch(known, "writing request"):
        raise BadConfig(mismatch)
    if scope.test and all(race.requests[-1].test != scope.test for race in races):
        raise BadConfig(
            f"the command has no test {scope.test} whose requests are raced; select them with --request"
        )
