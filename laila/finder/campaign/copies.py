"""Further copies of the system under test. A trial mostly waits, so several run side by side."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from laila.errors import LabError, LailaError
from laila.finder.campaign.trials import RuleTrials, Trials
from laila.lab.drivers.compose import file as compose_file
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan
from laila.lab.run.signals import uninterruptible
from laila.lab.topology import ComposeSpec
from laila.system.runtime.concurrency import in_parallel

_MAX_DEFAULT = 8


def default_count(lab: LabController) -> int:
    """Return how many copies to run, including the first: one if they might share any state."""
    source = lab.topology.source
    if lab.driver.borrowed or lab.driver.name not in ("process", "docker", "compose"):
        return 1
    if isinstance(source, ComposeSpec) and _shares_state(compose_file.read(source.files, source.profiles)):
        return 1
    return min(_MAX_DEFAULT, 2 * (os.cpu_count() or 1) + 1)


def _shares_state(project: compose_file.Table) -> bool:
    services = project["services"].values()
    resources = [
        resource or {} for kind in ("volumes", "networks") for resource in project.get(kind, {}).values()
    ]
    mounts = [mount for service in services for mount in service.get("volumes", ())]
    return (
        any(resource.get("external") for resource in resources)
        or any(mount["type"] == "bind" and not mount.get("read_only") for mount in mounts)
        or any(service.get("network_mode") == "host" for service in services)
    )


class Copies:
    """The lab that a campaign was given, and others like it. A copy that does not work is left out.

    Attributes:
        first: The trials on the given lab.
        problems: Why copies were left out.
        stopping: Set when the work on the given lab has been interrupted.
    """

    def __init__(self, first: Trials, plan: Plan, directory: Path) -> None:
        self.first = first
        self.problems: list[str] = []
        self.stopping = threading.Event()
        self._plan = plan
        self._directory = directory
        self._labs: list[LabController] = []
        self._others: list[Future[Trials | None]] = []

    def start(self, count: int) -> None:
        """Start copies in the background, until there are `count` in all."""
        threads = ThreadPoolExecutor(count, "laila-copy")
        self._others = [threads.submit(self._start, number) for number in range(2, count + 1)]
        threads.shutdown(wait=False)

    def _start(self, number: int) -> Trials | None:
        try:
            self._labs.append(lab := self.first.lab.copy(number))
            lab.start()
            trials = RuleTrials(lab, self._plan, self._directory, f"trial-{number}")
            attempt, _ = trials.observe(0.0)
            if attempt.violated or attempt.error:
                raise LabError(f"a trial without faults failed: {attempt.result.sentence}")
        except LailaError as error:
            self.problems.append(str(error))
            return None
        return trials

    @property
    def count(self) -> int:
        return 1 + len(self._others) - len(self.problems)

    def each(self, work: Callable[[Trials], None]) -> None:
        """Run `work` on all copies at once, and wait for it. It must return soon after `stopping` is set."""

        def on_copy(starting: Future[Trials | None]) -> None:
            if (trials := starting.result()) is not None:
                work(trials)

        with ThreadPoolExecutor(len(self._others) + 1, "laila-copy") as threads:
            running = [threads.submit(on_copy, starting) for starting in self._others]
            try:
                work(self.first)  # in this thread, which Ctrl-C reaches
                for future in running:
                    future.result()
            except BaseException:
                if running:
                    self.stopping.set()
                raise

    def close(self) -> None:
        """Remove the copies. Raises LabError if anything is left."""
        with uninterruptible():
            self.first.close()
            for starting in self._others:
                starting.exception()
            in_parallel(lambda index: self._labs[index].close(), range(len(self._labs)))
