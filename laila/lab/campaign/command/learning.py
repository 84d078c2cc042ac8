"""Runs a command without faults, to learn its baseline, and that of the one test that a fault needs."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from laila.errors import LabError
from laila.lab.campaign import points
from laila.lab.campaign.calls import ObservedCall, calls_of
from laila.lab.campaign.command.baseline import Baseline, Trace
from laila.lab.campaign.command.program import Command, CommandRun
from laila.lab.campaign.command.writes import is_server_error
from laila.lab.faults.schedule import FaultSpec, Schedule
from laila.lab.run.lab import LabController

RUNS = 3
"""How often a command runs without faults."""
TIMEOUT = 900.0
"""Seconds that it may take for that."""
READY_WITHIN = 60.0
"""Seconds for which a first run is repeated while the services do not answer: they may lack a health check."""
QUIET = 1.0
"""Seconds without a write after which a command's work is taken to be done."""
IDLE = 2.0
"""Seconds for which an idle system is observed."""
_MAX_QUIET_WAITS = 5
_TESTS_TRIED = 2


class Learning:
    """The baselines of a command and its tests on one system. Methods raise LabError if the command fails.

    Attributes:
        idle: The calls of the system while no command runs.
        startup: The seconds for which new nodes did not answer the command.
    """

    def __init__(self, lab: LabController, command: Command) -> None:
        self._lab, self._command = lab, command
        self._baselines: dict[str, Baseline | None] = {}
        """By test; None for one that fails if it runs alone."""
        self._warm_nodes = ""
        self.idle: list[ObservedCall] = []
        self.startup = 0.0

    def baseline(self) -> Baseline:
        """Return the baseline of the whole command. Afterwards, it has run on the current nodes."""
        first = None if self._warm_nodes == self._lab.run_id else self._warm_up()
        if (baseline := self._baselines.get("")) is None:
            assert first is not None
            with self._lab.interception.recording(self._lab.topology.test_name) as samples:
                time.sleep(IDLE)
            self.idle = calls_of(samples, self._lab.topology)
            traces = [first, *(self._trace(self._command) for _ in range(RUNS - 1))]
            if failed := [run for trace in traces for run in trace.runs if not run.passed]:
                raise LabError(
                    f"the command is flaky, or cannot run twice: it passed at first, but in {len(failed)} of {RUNS} "
                    f"runs without any fault it {failed[0].outcome}. Let each run use names of its own, or clean up"
                )
            baseline = self._baselines[""] = Baseline(traces, self.idle, self._lab.topology.test_name)
        return baseline

    def narrowed(self, schedule: Schedule) -> tuple[Command, Baseline]:
        """Return a test that reaches the faults of a schedule if it runs alone, or else the whole command."""
        whole = self.baseline()
        for spec in schedule[0] if len(schedule) == 1 else ():
            for test in self._tests_reaching(spec, whole.traces[-1])[:_TESTS_TRIED]:
                baseline = self._of_test(test)
                if baseline and any(points.concerns(spec, call) for call in baseline.traces[-1].calls):
                    return replace(self._command, test=test), baseline
        return self._command, whole

    def _tests_reaching(self, spec: FaultSpec, trace: Trace) -> list[str]:
        """Tests that write come first, then those that are known already, and then the short ones."""
        (run,) = trace.runs
        ranks = {}
        ends = [*(window.start for window in run.tests[1:]), run.end + QUIET]
        for (test, start, _), end in zip(run.tests, ends, strict=True) if len(run.tests) > 1 else ():
            calls = [call for call in trace.calls if start <= call.start < end]
            if any(points.concerns(spec, call) for call in calls) and self._baselines.get(test, True):
                writes = any(call.write and call.source == self._lab.topology.test_name for call in calls)
                ranks[test] = not writes, test not in self._baselines, end - start
        return sorted(ranks, key=ranks.__getitem__)

    def _of_test(self, test: str) -> Baseline | None:
        if test not in self._baselines:
            traces: list[Trace] = []
            while len(traces) < RUNS and all(trace.runs[0].passed for trace in traces):
                traces.append(self._trace(replace(self._command, test=test)))
            passed = traces[-1].runs[0].passed
            self._baselines[test] = (
                Baseline(traces, self.idle, self._lab.topology.test_name) if passed else None
            )
        return self._baselines[test]

    def _warm_up(self) -> Trace:
        began, caller = time.time(), self._lab.topology.test_name
        while True:
            trace = self._trace(self._command)
            (run,), own = trace.runs, [call for call in trace.calls if call.source == caller]
            is_answered = bool(own) and not any(map(is_server_error, own))
            if run.passed or run.code is None or is_answered or time.time() > began + READY_WITHIN:
                break
        if not run.passed:
            raise LabError(f"the command fails without any fault: it {run.outcome}. Make it pass first")
        if not own:
            raise LabError(
                "the command passes without calling any service. It must reach them on this machine, at the ports "
                "that the compose file publishes"
            )
        self._warm_nodes, self.startup = self._lab.run_id, max(self.startup, run.start - began)
        return trace

    def _trace(self, command: Command) -> Trace:
        lab = self._lab
        with lab.interception.recording(lab.topology.test_name) as samples:
            with command.started(lab) as running:
                running.wait(TIMEOUT)
                run = running.result()
            self._wait_until_quiet(run)
        return Trace([run], calls_of(samples, lab.topology), samples.gaps)

    def _wait_until_quiet(self, run: CommandRun) -> None:
        background, since = _names(self.idle), run.end
        for _ in range(_MAX_QUIET_WAITS):
            time.sleep(QUIET)
            calls = calls_of(self._lab.interception.recorded_so_far(), self._lab.topology)
            if _names([call for call in calls if call.start > since]) <= background:
                return
            since = time.time()


def _names(calls: Sequence[ObservedCall]) -> set[tuple[str, str]]:
    return {(call.link, call.name) for call in calls if call.write and not call.empty}
