"""Steps, and the context that they share.

A step returns its result as a sentence with numbers. It raises CheckFailed if the nodes did something wrong; any other
error means that nothing could be judged.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn, cast

from laila.lab.checkers.verdict import Judgement
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.history.record import History
from laila.lab.report.result import Summary
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.session import SystemSession, Thresholds
from laila.lab.topology import Topology
from laila.system.runtime.concurrency import in_parallel


class CheckFailed(Exception):
    """The nodes did something that they must never do. `evidence` has one line for each finding.

    `promise` is the title of the one that is broken, for a step that tests several.
    """

    def __init__(self, message: str, evidence: Sequence[str] = (), promise: str = "") -> None:
        super().__init__(message)
        self.promise = promise
        self.evidence = tuple(evidence)


class SkipStep(Exception):
    """Raised by a step that this machine or driver does not support. The message says why."""


@dataclass(frozen=True, slots=True)
class Step:
    """One check of a run, and one line of its report.

    Example:
        def logs_version(context):
            missing = [node for node in context.names if b"version" not in context.driver.logs(node)]
            context.fail_on(missing, "some nodes did not log their version")
            return "every node logged its version"

        Step("version", "nodes log their version", logs_version)

    Args:
        key: Identifies the step in `result.json`. Must be unique within a run.
        title: The line that the progress display and the report show.
        run: Performs the step and returns a sentence about its result.
        vital: If the step does not succeed, skip the later ones.
        always: Run the step even after a vital one has failed.
        disruptive: The step stops nodes. A check without faults leaves it out.
        needs_network: The step fails if a service cannot reach what it needs. If the lab has blocked something, its
            failure therefore proves nothing.
        explanation: What the step demands and why. The report shows it if the step does not succeed.
    """

    key: str
    title: str
    run: Callable[[StepContext], str]
    vital: bool = False
    always: bool = False
    explanation: str = ""
    disruptive: bool = False
    needs_network: bool = False


def session_step[S: SystemSession](
    key: str, title: str, run: Callable[[S], str], explanation: str, **flags: bool
) -> Step:
    """Return a step that is a function of its system's session."""
    return Step(key, title, lambda context: run(cast("S", context.session)), explanation=explanation, **flags)


@dataclass(slots=True)
class TrialRecord:
    """The results of a run's trial so far. `RunResult` describes the fields."""

    judgements: list[Judgement] = field(default_factory=list)
    faults: list[dict[str, Any]] = field(default_factory=list)
    skipped_faults: dict[str, str] = field(default_factory=dict)
    unaffected_volumes: list[str] = field(default_factory=list)
    exits: str = ""
    errors_without_faults: list[Mapping[str, Any]] = field(default_factory=list)
    operations: dict[str, dict[str, int]] = field(default_factory=dict)
    summary: Summary | None = None
    """A summary for the report that replaces the system's own."""


class StepContext:
    """The context that the steps of one run share.

    Attributes:
        driver: Controls the nodes: runs commands on them, reads their logs, kills and starts them.
        topology: The nodes.
        session: The system's connection to the nodes.
        history: Records events for the report.
        thresholds: The timeouts of the run.
        rng: A random generator that the run's seed determines.
    """

    def __init__(
        self,
        driver: Driver,
        history: History,
        progress: ProgressDisplay,
        *,
        seed: int,
        thresholds: Thresholds,
        open_session: Callable[[StepContext], SystemSession],
    ) -> None:
        self.driver = driver
        self.history = history
        self.progress = progress
        self.set_status = progress.set_status
        self.thresholds = thresholds
        self.rng = random.Random(seed)  # noqa: S311  repeatable on purpose
        self.step = ""
        """The key of the running step."""
        self.trial = TrialRecord()
        self.down: set[str] = set()
        """The nodes that a fault is about to stop, or that are not back yet."""
        self.session = open_session(self)

    @property
    def topology(self) -> Topology:
        return self.driver.topology

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes."""
        return self.topology.names

    def fail(self, message: str, evidence: Sequence[str] = (), *, promise: str = "") -> NoReturn:
        """Fail the step, with the arguments of `CheckFailed`."""
        raise CheckFailed(message, evidence, promise)

    def fail_on(self, findings: Sequence[str], message: str) -> None:
        """Fail the step if there are findings; they are its evidence."""
        if findings:
            self.fail(message, findings)

    def is_running(self, name: str) -> bool:
        return self.driver.state(name) is NodeState.RUNNING

    def each[T](self, work: Callable[[str], T], names: Sequence[str] = ()) -> dict[str, T]:
        """Run `work` for these nodes (default: all) in parallel. Raises the first error once all have finished."""
        names = names or self.names
        return in_parallel(work, names, max_threads=len(names), wait_on_interrupt=False)

    def close(self) -> None:
        """Stop all client programs; the nodes keep running."""
        self.session.close()
