"""Runs a command without faults: as a whole to find its calls, and then each test that a fault needs, for its baseline.

A test is run in the cheapest way in which it passes again and again. That is in a runner that stays alive; or else in a
new one, after the earlier tests, or on new nodes.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from laila.errors import BadConfig, LabError
from laila.lab.campaign import points
from laila.lab.campaign.command import races
from laila.lab.campaign.command.baseline import Baseline
from laila.lab.campaign.command.program import CommandRun, Launcher
from laila.lab.campaign.command.readiness import Readiness
from laila.lab.campaign.command.runner import TIMEOUT, Runner, Selection
from laila.lab.campaign.command.suite import Suite
from laila.lab.campaign.command.trace import Background, Recorder, Trace, roots_of
from laila.lab.campaign.outcome import Aim
from laila.lab.faults import fault_class
from laila.lab.faults.requests.base import RequestFault
from laila.lab.faults.schedule import FaultSpec, Schedule
from laila.lab.remote.protocols.base import as_pattern, is_named
from laila.lab.run.lab import LabController
from laila.lab.run.progress import ProgressDisplay
from laila.system.display.formatting import quantity

QUIET = 1.0
"""Seconds without a write after which a command's work is taken to be done."""
IDLE = 1.5
"""Seconds for which an idle system is observed."""
_RUNS, _CHEAP_RUNS = 2, 3
"""How often a test runs for its baseline, and how often in a runner that stays alive."""
_LONG_RUN = 60.0
"""Seconds above which a suite runs only once. The baseline of each test shows its varying words too."""
_QUICK_FAILURE = 10.0
_MAX_FIRST_RUNS = 5
_FETCH_INTERVAL, _PRINT_INTERVAL = 0.5, 15.0


class Choice(NamedTuple):
    """How a schedule is tried. Its fault may have been aimed at a later one of the calls that it selects."""

    selection: Selection
    baseline: Baseline
    schedule: Schedule


class Learning:
    """The runs of a command without faults. Methods raise LabError if it fails.

    Args:
        lab: Its nodes may be replaced.
        argv: The command.
        logs: The directory for the command's output.

    Attributes:
        patterns: The names of the calls that have a varying word, with `*` for that.
    """

    suite: Suite

    def __init__(self, lab: LabController, argv: Sequence[str], logs: Path) -> None:
        self._lab, self._logs = lab, logs
        self.launcher = Launcher(lab, argv)
        self.runner, self.recorder, self.readiness = (
            Runner(self.launcher),
            Recorder(self.launcher),
            Readiness(lab),
        )
        self.patterns: Collection[str] = ()
        self.races = races.Races()
        self._baselines: dict[Selection, Baseline | None] = {}
        self._last_failure: CommandRun | None = None
        self._runs_twice = True
        self._is_new = False
        """Whether nothing has run on the current nodes."""

    # -- the whole command

    def learn(self, patterns: Collection[str] | None, *, is_for_search: bool = True) -> None:
        """Run the whole command. A second run shows which words of its calls vary, unless `patterns` say so."""
        lab = self._lab
        first = self._first_run()
        with lab.interception.recording(everything=True):
            time.sleep(IDLE)
            self.recorder.background = background = Background(self.recorder.calls())
        self.readiness.tend()
        traces = [
            replace(
                first,
                roots=roots_of(first.calls, lab.topology.test_name, self.launcher.test_hosts, background),
            )
        ]
        is_long = first.run.tests and first.run.end - first.run.start > _LONG_RUN
        if patterns is None and is_for_search and not is_long:
            second = self._run_whole("the second run")
            traces += [second] if second.run.passed else []
            self._runs_twice = second.run.passed
            patterns = points.varying([{call.name for call in trace.calls} for trace in traces])
        self.patterns = patterns or ()
        self.suite = Suite(traces, background, self.patterns)
        if not self._runs_twice:
            lab.progress.print(
                f"the command {second.run.outcome} if it runs again on the same data. Tests that do so need new "
                "nodes for each trial, which is slow"
            )
            self.renew()

    def _first_run(self) -> Trace:
        """Repeat a run that has failed only while there is a reason to think that the services were not ready."""
        self.readiness.wait()
        for attempt in range(_MAX_FIRST_RUNS):
            before, trace = self.readiness.state(), self._run_whole("the first run")
            if (run := trace.run).passed or run.code is None:
                break
            if not attempt:
                self._lab.progress.print(
                    f"the command {run.outcome}; checking whether a service was not ready"
                )
            was_busy = self.readiness.wait(for_work=True)
            is_quick = run.end - run.start < _QUICK_FAILURE
            if self.readiness.state() == before and (attempt or not (was_busy or is_quick)):
                break
        if not run.passed:
            raise LabError(
                f"the command fails without any fault: it {run.outcome}. Make it pass first; all of its output is in "
                f"{self._logs / 'command.log'}"
            )
        if not trace.own and trace.gaps:
            raise LabError(
                "; ".join(f"the calls to {node} were not recorded: {why}" for node, why in trace.gaps.items())
            )
        if not trace.own:
            raise LabError(
                "the command passes without calling any service. It must run in one, with `docker compose run` or "
                "`exec`, or reach them at the ports that the compose file publishes. If the tests start containers of "
                "their own, as with testcontainers, give those to Lab.adopt (docs/lab/testing.md)"
            )
        return trace

    def _run_whole(self, title: str) -> Trace:
        lab = self._lab
        with lab.interception.recording(everything=True), closing(self.launcher.start()) as session:
            try:
                session.wait(
                    TIMEOUT,
                    tick=self._progress(title, lambda: sum(one["kind"] == "end" for one in session.events)),
                )
            finally:
                self._logs.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(session.output_file, self._logs / "command.log")
            run = session.result()
            self.recorder.wait_until_quiet(QUIET if run.passed else 0.0)
            return self.recorder.trace(run)

    def _progress(self, title: str, tests: Callable[[], int]) -> Callable[[], None]:
        """Return a function that now and then fetches the calls, so that the relays need not keep them."""
        began = fetched = printed = time.monotonic()

        def tick() -> None:
            nonlocal fetched, printed
            if (now := time.monotonic()) < fetched + _FETCH_INTERVAL:
                return
            fetched, calls = now, len(self._lab.interception.recorded_so_far().calls)
            counts = f"{quantity(tests(), 'test')} and {quantity(calls, 'call')}"
            text = f"{title} of the command: {counts} in {now - began:.0f} s"
            self._lab.progress.set_status(text)
            if now >= printed + _PRINT_INTERVAL:
                printed = now
                self._lab.progress.print(text)

        return tick

    # -- new nodes

    def renew(self) -> None:
        """Replace the nodes with new ones, which have only the data that they create themselves."""
        self.runner.kill_session()
        self._lab.recreate(ProgressDisplay())
        self.readiness = Readiness(self._lab)
        self.readiness.wait()
        self.runner.has_left_a_process, self._is_new = False, True

    def prepare(self, selection: Selection) -> None:
        """Bring the nodes into the state in which the selection's baseline was learned."""
        if selection.is_clean and not self._is_new:
            self.renew()
        elif self._is_new and not selection.is_clean and not self._run(selection).run.passed:
            # A first run may do more than the later ones, or come too early.
            self.readiness.wait(for_work=True)
            self._run(selection)
        self._is_new = False

    def forget(self, test: str) -> None:
        """Learn a test's baseline again when it is next needed."""
        self._baselines = {
            one: known for one, known in self._baselines.items() if one.test != test or not known
        }

    # -- single tests

    def choose(self, schedule: Schedule, aim: Aim) -> Choice:
        """Return the cheapest way to run a test that reaches a schedule's faults; if none does, any that passes."""
        specs = [spec for turn in schedule for spec in turn]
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
                return Choice(selection, baseline, ((aimed,),))
            choice = Choice(selection, baseline, schedule)
            calls = baseline.traces[-1].calls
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
        """Tests that write come first, then those that are known already, and then those with few calls."""
        known, ranks = {selection.test for selection, baseline in self._baselines.items() if baseline}, {}
        for test, calls in self.suite.calls.items():
            if reached := sum(any(points.concerns(spec, call) for call in calls) for spec in specs):
                ranks[test] = -reached, not any(call.write for call in calls), test not in known, len(calls)
        return sorted(ranks, key=ranks.__getitem__)[:2]

    def _is_write(self, specs: Sequence[FaultSpec], test: str) -> bool:
        calls = [call for call in self.suite.calls.get(test, ()) if call.write or call.context]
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
            traces = (
                list(self.suite.traces[1:]) if selection == Selection() and not self.suite.windows else []
            )
            while len(traces) < (_CHEAP_RUNS if selection.stays else _RUNS):
                self.prepare(selection)
                if not (trace := self._run(selection)).run.passed:
                    self._baselines[selection], self._last_failure = None, trace.run
                    self.runner.end_session()
                    return None
                traces.append(trace)
            self._baselines[selection] = Baseline(traces, self.recorder.background, selection.test)
        return self._baselines[selection]

    def _run(self, selection: Selection) -> Trace:
        interception = self._lab.interception
        interception.begin(self._lab.topology.names)
        quiet = QUIET if any(not site.is_awaited for site in self.suite.sites) else 0.0
        with self.runner.prepared(selection) as execution, interception.recording(everything=True):
            if execution.failed_set_up is not None:
                return Trace(execution.failed_set_up, (), {})
            self.recorder.wait_until_quiet(quiet / 4 if selection.pauses else 0.0)
            execution.start()
            while not execution.wait(_FETCH_INTERVAL) and time.time() < execution.result().start + TIMEOUT:
                interception.recorded_so_far()
            run = execution.result()
            self.recorder.wait_until_quiet(quiet if run.passed else 0.0)
            return self.recorder.trace(run)


def _aimed(spec: FaultSpec, aim: Aim, baseline: Baseline, test: str) -> FaultSpec | None:
    """Return a fault so that it hits the body of a test, within a request; None if the test has no such call."""
    trace, name, within = baseline.traces[-1], spec.options.get("call", ""), aim.within
    window = next((window for window in trace.run.tests if window.test == test), None)
    general = [
        {"call": as_pattern(pattern)} for pattern in baseline.patterns if name and is_named(name, pattern)
    ]
    for variant in (replace(spec, options={**spec.options, **changes}) for changes in (*general, {})):
        selected = [call for call in trace.calls if points.concerns(variant, call)]
        # With fixed names, a request may succeed only on new nodes, and the test may accept that.
        if spec.kind == races.KIND and all(races.is_error(call.status) for call in selected):
            continue
        if selected and (
            not issubclass(fault_class(spec), RequestFault) or spec.options.keys() & {"nth", "empty"}
        ):
            return variant
        ranks = [
            (
                window is not None and call.start < window.start,
                bool(within) and not (call in trace.roots and is_named(trace.roots[call].name, within)),
                nth,
            )
            for nth, call in enumerate(selected, 1)
        ]
        if ranks:
            nth = sorted(ranks)[min(aim.occurrence, len(ranks) - 1)][-1]
            return replace(variant, options={**variant.options, "nth": str(nth)}) if nth > 1 else variant
    return None
