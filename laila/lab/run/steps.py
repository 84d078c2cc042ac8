"""Steps, and the context that they share.

A step returns its result as a sentence with numbers. It raises CheckFailed if the nodes did something wrong; any other
error means that nothing could be judged.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures import wait as wait_for_futures
from dataclasses import dataclass
from typing import Any, NoReturn, TypeVar

from laila.lab.checkers.verdict import Judgement
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.history.record import History
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.session import Session, Thresholds
from laila.lab.topology import Topology

T = TypeVar("T")


class CheckFailed(Exception):
    """The nodes did something that they must never do. `evidence` is one line for each finding."""

    def __init__(self, message: str, evidence: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.evidence = tuple(evidence)


@dataclass(frozen=True, slots=True)
class Step:
    """One step, a line of the table. After a vital one fails, only the steps with `always` still run."""

    key: str
    title: str
    run: Callable[[CheckContext], str]
    vital: bool = False
    always: bool = False
    explanation: str = ""
    """What the step demands and why. The report shows it if the step does not succeed."""


class Unsupported(Exception):
    """The machine or driver lacks something that this step needs: the step is skipped with this reason."""


def remaining(find: Callable[[], T], within: float, every: float = 0.02) -> T:
    """Call `find` until it finds nothing, for at most `within` seconds. Return its last result."""
    deadline = time.monotonic() + within
    while (found := find()) and time.monotonic() <= deadline:
        time.sleep(every)
    return found


class CheckContext:
    """The state of one check, shared by its steps."""

    def __init__(
        self,
        driver: Driver,
        history: History,
        progress: ProgressDisplay,
        *,
        seed: int,
        thresholds: Thresholds,
        open_session: Callable[[CheckContext], Session],
    ) -> None:
        self.driver = driver
        self.topology: Topology = driver.topology
        self.history = history
        self.progress, self.tell = progress, progress.tell
        self.thresholds = thresholds
        self.random = random.Random(seed)  # noqa: S311  repeatable on purpose
        self.step = ""
        self.facts: dict[str, Any] = {}
        """Results of steps, for later steps and for the report."""
        self.judged: list[Judgement] = []
        """The judgements of the last trial."""
        self.away: set[str] = set()
        """Nodes that a fault is about to end, or that are not back yet."""
        self.session = open_session(self)

    @property
    def names(self) -> tuple[str, ...]:
        return self.topology.names

    def fail(self, message: str, evidence: Sequence[str] = ()) -> NoReturn:
        raise CheckFailed(message, evidence)

    def fail_on(self, findings: Sequence[str], message: str) -> None:
        """Fail the step if there are findings; they are its evidence."""
        if findings:
            self.fail(message, findings)

    def runs(self, name: str) -> bool:
        return self.driver.state(name) is NodeState.RUNNING

    def each(self, work: Callable[[str], T], names: Sequence[str] = ()) -> dict[str, T]:
        """Run `work` for these nodes, by default all, in parallel; the first error is raised after all have ended."""
        names = names or self.names
        pool = ThreadPoolExecutor(max_workers=len(names))
        try:
            futures = {name: pool.submit(work, name) for name in names}
            wait_for_futures(futures.values())
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # an interrupt must not wait for slow nodes
        return {name: future.result() for name, future in futures.items()}

    def close(self) -> None:
        """End all programs; the nodes keep running."""
        self.session.close()
