"""Runs a command without faults: as a whole to find its calls, and then each test that a fault needs, for its baseline.

A test is run in the cheapest way in which it passes again and again. That is in a runner that stays alive; or else in a
new one, after the earlier tests, or on new nodes.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from laila.errors import BadConfig, LabError
from laila.finder.campaign import points
from laila.finder.campaign.failures import services_of
from laila.finder.campaign.harness import TimeLimit
from laila.finder.campaign.outcome import Aim
from laila.finder.command.program import Launcher, RunningCommand
from laila.finder.command.readiness import Readiness
from laila.finder.command.recorder import Recorder
from laila.finder.command.runner import TIMEOUT, Runner, Selection
from laila.finder.effects import names
from laila.finder.effects.baseline import Baseline
from laila.finder.effects.case import Setting
from laila.finder.effects.recording import CommandRun, Recording
from laila.finder.suite.suite import Suite
from laila.lab.faults.schedule import FaultSpec, Schedule
from laila.lab.remote.calls import Control, Pin
from laila.lab.remote.protocols.base import as_pattern, is_named
from laila.lab.report import run_folder
from laila.lab.run.lab import LabController
from laila.lab.run.progress import ProgressDisplay
from laila.system.display.formatting import quantity

QUIET = 1.0
"""Seconds without a write after which a command's work is taken to be done."""
IDLE = 1.5
"""Seconds for which an idle system is observed."""
_RUNS = 2
"""How often a test runs for its baseline."""
_CHEAP_RUNS = 3
"""How often a test runs for its baseline if its runner stays alive."""
_LONG_RUN = 60.0
"""Seconds above which a suite runs only once. The baseline of each test shows its varying words too."""
_QUICK_FAILURE = 10.0
_MAX_FIRST_RUNS = 5
_FETCH_INTERVAL = 0.5
_PRINT_INTERVAL = 15.0


class TrialSetup(NamedTuple):
    """How a schedule is tried. Its fault may have been aimed at a later one of the calls that it selects."""

    selection: Selection
    baseline: Baseline
    schedule: Schedule


class Learning:
    """The runs of a command without faults. Methods raise LabError if it fails.

    Args:
        lab: The lab, whose nodes may be replaced.
        argv: The command.
        logs: The directory for the command's output.
        limit: Checked before each run and each replacement of the nodes, which then raise OutOfTime.
        shows_values: Whether recordings have the values of rows.

    Attributes:
        needs_new_nodes: Whether a trial has left the nodes unusable.
        may_have_stale_state: Whether rows were undone behind the back of the current nodes.
        unjudged: The effects that some trial could not judge, each with the reason.
    """

    suite: Suite
    setting: Setting

    def __init__(
        self,
        lab: LabController,
        argv: Sequence[str],
        logs: Path,
        limit: TimeLimit | None = None,
        *,
        shows_values: bool = False,
    ) -> None:
        self._lab = lab
        self._logs = logs
        self._limit = limit or TimeLimit()
        self.launcher = Launcher(lab, argv)
        self.runner = Runner(self.launcher)
        self.readiness = Readiness(lab)
        self.recorder = Recorder(self.launcher, shows_values=shows_values)
        self.needs_new_nodes = False
        self.may_have_stale_state = False
        self.unjudged: dict[str, None] = {}
        self._baselines: dict[Selection, Baseline | None] = {}
        self._last_failure: CommandRun | None = None
        self._pin: Pin | None = None
        self._runs_twice = True
        self._is_new = False
        """Whether nothing has run on the current nodes."""

    def close(self) -> None:
        self.runner.kill_session()
        self.recorder.rows.close()

    def remarks(self, unjudged: Sequence[str]) -> list[str]:
        """Return the sentences of a verdict on what was not judged, and on what the lab has added to the nodes."""
        remarks = [f"Not judged: {'; '.join(dict.fromkeys(unjudged))}."] if unjudged else []
        additions = self.recorder.rows.additions.items()
        return remarks + [f"To read the rows of {node}, the lab added {what}." for node, what in additions]

    # -- the whole command

    def learn(self, patterns: Collection[str] | None, *, runs_twice: bool) -> None:
        """Run the whole command. A second run shows which words of its calls vary, unless `patterns` say so.

        The relays keep the requests of the first run, and the recorder all changes, so that races can go back to it.
        """
        lab = self._lab
        recorder = self.recorder
        recorder.keeps_history = True
        services = services_of(lab.topology)
        counts = Counter(services.values())
        lab.interception.keep_requests(True, [node for node in services if counts[services[node]] > 1])
        first = self._first_run()
        lab.interception.keep_requests(False)
        recorder.observe_idle(IDLE)
        self.readiness.tend()
        runs = [replace(first, root_indexes=recorder.root_indexes(first.calls))]
        if patterns is None and runs_twice and first.run.end - first.run.start < _LONG_RUN:
            runs += self._second_run()
        if patterns is None:
            patterns = names.varying([recording.calls for recording in runs])
        self.setting = Setting(recorder.background.idle, tuple(patterns), strict=lab.topology.strict)
        self.suite = Suite(runs, recorder.background, patterns)

    def _second_run(self) -> list[Recording]:
        if (second := self._run_whole("the second run")).run.passed:
            return [second]
        self._lab.progress.print(
            f"the command {second.run.outcome} if it runs again on the same data. Tests that do so need new "
            "nodes for each fault, which is slow"
        )
        self._runs_twice = False
        self.needs_new_nodes = True
        return []

    def _first_run(self) -> Recording:
        """Run the whole command, and repeat a failed run only while the services seem not to have been ready."""
        self.readiness.wait()
        for attempt in range(_MAX_FIRST_RUNS):
            self.recorder.rows.open()
            before = self.readiness.state()
            recording = self._run_whole("the first run")
            if (run := recording.run).passed or run.code is None:
                break
            if not attempt:
                first = run
                self._lab.progress.print(
                    f"the command {run.outcome}; checking whether a service was not ready"
                )
            was_busy = self.readiness.wait(for_work=True)
            is_quick = run.end - run.start < _QUICK_FAILURE
            if self.readiness.state() == before and (attempt or not (was_busy or is_quick)):
                break
        if not run.passed:
            # A later run may only fail because of the data that the first has left.
            outcome = (
                run.outcome
                if not attempt or first.error == run.error
                else f"{first.outcome}, and then {run.outcome}"
            )
            raise LabError(
                f"the command fails without any fault: it {outcome}. Make it pass first; all of its output is in "
                f"{self._logs / 'command.log'}"
            )
        if not recording.own and recording.gaps:
            raise LabError(
                "; ".join(
                    f"the calls to {node} were not recorded: {why}" for node, why in recording.gaps.items()
                )
            )
        if not recording.own and not self.launcher.has_application:
            raise LabError(
                "the command passes without calling any service. It must run in one, with `docker compose run` or "
                "`exec`, or reach them at the ports that the compose file publishes. If the tests start containers of "
                "their own, as with testcontainers, give those to Lab.adopt (docs/test/drivers.md)"
            )
        return recording

    def run_with_agents(self, directory: Path, test: str) -> CommandRun:
        """Run the command for the races within its process. That is not recorded, since the copies make calls too."""
        self._lab.interception.begin(self._lab.topology.names)
        self._is_new = False
        with closing(self.launcher.start(test, races=directory)) as session:
            try:
                session.wait(math.inf)
            finally:
                self._save_output(session)
            return session.result()

    def _save_output(self, session: RunningCommand) -> None:
        self._logs.mkdir(parents=True, exist_ok=True)
        output = session.output_file.read_bytes()
        run_folder.append_log(self._logs / "command.log", output, self._lab.driver.passwords)

    def _run_whole(self, title: str) -> Recording:
        with self.recorder.recording(), closing(self.launcher.start()) as session:
            try:
                session.wait(
                    TIMEOUT,
                    tick=self._progress(
                        title, lambda: sum(event["kind"] == "end" for event in session.events)
                    ),
                )
            finally:
                self._save_output(session)
            run = session.result()
            self.recorder.wait_until_quiet(QUIET if run.passed else 0.0)
            return self.recorder.result(run)

    def _progress(self, title: str, tests: Callable[[], int]) -> Callable[[], None]:
        """Return a function that now and then fetches the calls, so that the relays need not keep them."""
        began = time.monotonic()
        fetched = began
        printed = began

        def tick() -> None:
            nonlocal fetched, printed
            if (now := time.monotonic()) < fetched + _FETCH_INTERVAL:
                return
            fetched = now
            calls = len(self._lab.interception.recorded_so_far().calls)
            counts = quantity(calls, "call")
            counts = f"{quantity(tests(), 'test')} and {counts}" if tests() else counts
            text = f"{title} of the command: {counts} in {now - began:.0f} s"
            self._lab.progress.set_status(text)
            if now >= printed + _PRINT_INTERVAL:
                printed = now
                self._lab.progress.print(text)

        return tick

    # -- new nodes

    def renew(self) -> None:
        """Replace the nodes with new ones, which have only the data that they create themselves."""
        self._limit.check()
        self._lab.progress.set_status("replacing the nodes")
        self.close()
        self._lab.recreate(ProgressDisplay())
        self.readiness = Readiness(self._lab)
        self.readiness.wait()
        self.recorder.rows.open()
        self.runner.has_left_a_process = False
        self.needs_new_nodes = False
        self.may_have_stale_state = False
        self._is_new = True

    def prepare(self, selection: Selection) -> None:
        """Bring the nodes into the state in which the selection's baseline was learned."""
        self._limit.check()
        if (
            self.needs_new_nodes
            or self.runner.has_left_a_process
            or (selection.is_clean and not self._is_new)
        ):
            self.renew()
        if self._is_new and not selection.is_clean and not self._run(selection).run.passed:
            # A first run may do more than the later ones, or come too early.
            self.readiness.wait(for_work=True)
            self._run(selection)
        self._is_new = False

    def forget(self, test: str) -> None:
        """Learn a test's baseline again when it is next needed."""
        self._baselines = {
            selection: known
            for selection, known in self._baselines.items()
            if selection.test != test or not known
        }

    # -- single tests

    @contextmanager
    def pinned(self, pin: Pin) -> Iterator[None]:
        """Let all runs in this block reach the same replica. They have baselines of their own."""
        usual = self._baselines
        self._baselines = {selection: None for selection, known in usual.items() if known is None}
        self._pin = pin
        try:
            yield
        finally:
            self._baselines = usual
            self._pin = None
            self._lab.interception.set_pin([*pin.others, pin.node], None)

    def intercept(self) -> None:
        """Prepare the relays of the current nodes for a run."""
        self._lab.interception.begin(self._lab.topology.names)
        if pin := self._pin:
            self._lab.interception.set_pin([pin.node, *pin.others], pin)

    def choose(self, schedule: Schedule, aim: Aim) -> TrialSetup:
        """Return the cheapest way to run a test that reaches a schedule's faults; if none does, any that passes."""
        specs = [spec for turn in schedule for spec in turn]
        self._lab.manual.validate(specs)
        if unknown := [test for test in aim.tests if test and test not in self.suite.windows]:
            raise BadConfig(f"the command has no test {unknown[0]} that passes")
        tests = list(aim.tests) or self._tests_reaching(specs) or [""]
        fallback = None
        for selection in self._selections(tests):
            if (
                fallback
                and (selection.in_order or selection.is_clean)
                and not self._is_write(specs, selection.test)
            ):
                break
            if (baseline := self._baseline(selection)) is None:
                continue
            if len(specs) == 1 and (aimed := _aimed(specs[0], aim, baseline, selection.test)):
                return TrialSetup(selection, baseline, ((aimed,),))
            choice = TrialSetup(selection, baseline, schedule)
            calls = baseline.last.calls
            if len(specs) > 1 and any(points.concerns(spec, call) for spec in specs for call in calls):
                return choice
            fallback = fallback or choice
        if fallback is None:
            assert self._last_failure is not None
            raise LabError(
                f"{tests[0] or 'the command'} is flaky: it passed at first, but even on new nodes and without any "
                f"fault it {self._last_failure.outcome}"
            )
        return fallback

    def _tests_reaching(self, specs: Sequence[FaultSpec]) -> list[str]:
        """Return the two best tests whose calls these faults can hit.

        Tests that write come first, then those that are known already, and then those with few calls.
        """
        known = {selection.test for selection, baseline in self._baselines.items() if baseline}
        ranks = {}
        for test, calls in self.suite.calls.items():
            if reached := sum(any(points.concerns(spec, call) for call in calls) for spec in specs):
                ranks[test] = -reached, not any(call.write for call in calls), test not in known, len(calls)
        return sorted(ranks, key=ranks.__getitem__)[:2]

    def _is_write(self, specs: Sequence[FaultSpec], test: str) -> bool:
        calls = [
            call for call in self.suite.calls.get(test, ()) if call.write or call.control is Control.COMMIT
        ]
        return any(points.concerns(spec, call) for spec in specs for call in calls)

    def _selections(self, tests: Sequence[str]) -> Iterator[Selection]:
        windows = self.suite.windows
        singles = [Selection(test, windows[test].pauses) for test in tests if test]
        yield from (single._replace(stays=True) for single in singles if single.pauses)
        yield from singles
        first = singles[0] if singles else Selection()
        in_order = first._replace(in_order=True) if first.pauses else Selection()
        if self._runs_twice:
            yield in_order
        yield from dict.fromkeys([first._replace(is_clean=True), in_order._replace(is_clean=True)])

    def _baseline(self, selection: Selection) -> Baseline | None:
        if selection not in self._baselines:
            self._lab.progress.set_status(f"running {selection} without faults")
            is_like_first_runs = selection == Selection() and not (self.suite.windows or self._pin)
            runs = list(self.suite.runs[1:]) if is_like_first_runs else []
            while len(runs) < (_CHEAP_RUNS if selection.stays else _RUNS):
                self.prepare(selection)
                if (recording := self._run(selection)).run.passed:
                    runs.append(recording)
                elif self.may_have_stale_state:  # a cache may remember rows that were undone
                    self.needs_new_nodes = True
                else:
                    self._baselines[selection] = None
                    self._last_failure = recording.run
                    self.runner.end_session()
                    return None
            self._baselines[selection] = Baseline(runs, self.recorder.background, selection.test)
        return self._baselines[selection]

    def _run(self, selection: Selection) -> Recording:
        interception = self._lab.interception
        self.intercept()
        quiet = QUIET if any(not site.is_awaited for site in self.suite.sites) else 0.0
        with self.runner.prepared(selection) as execution, self.recorder.recording():
            if execution.failed_set_up is not None:
                return Recording(execution.failed_set_up)
            self.recorder.wait_until_quiet(quiet / 4 if selection.pauses else 0.0)
            execution.start()
            while not execution.wait(_FETCH_INTERVAL) and time.time() < execution.result().start + TIMEOUT:
                interception.recorded_so_far()
            run = execution.result()
            self.recorder.wait_until_quiet(quiet if run.passed else 0.0)
            return self.recorder.result(run)


def _aimed(spec: FaultSpec, aim: Aim, baseline: Baseline, test: str) -> FaultSpec | None:
    """Return a fault so that it hits the body of a test, within a request; None if the test has no such call."""
    recording = baseline.last
    name = spec.options.get("call", "")
    within = aim.within
    window = next((window for window in recording.run.tests if window.test == test), None)
    general = [
        {"call": as_pattern(pattern)} for pattern in baseline.patterns if name and is_named(name, pattern)
    ]
    for variant in (replace(spec, options={**spec.options, **changes}) for changes in (*general, {})):
        selected = [call for call in recording.calls if points.concerns(variant, call)]
        # With fixed names, a request may succeed only on new nodes, and the test may accept that.
        if spec.kind == "duplicate" and not any(call.succeeded or call.error_in_body for call in selected):
            continue
        if selected and (not points.is_request_fault(spec) or spec.options.keys() & {"nth", "empty"}):
            return variant
        ranks = [
            (
                window is not None and call.start < window.start,
                bool(within)
                and not (call in recording.roots and is_named(recording.roots[call].name, within)),
                nth,
            )
            for nth, call in enumerate(selected, 1)
        ]
        if ranks:
            nth = sorted(ranks)[min(aim.occurrence, len(ranks) - 1)][-1]
            return replace(variant, options={**variant.options, "nth": str(nth)}) if nth > 1 else variant
    return None
