"""A group is a set of contenders that run the same workloads. It defines what to run, in which order, and the report.

Groups share only the harness. Each `…_group` module defines one as data.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import environments
from .bars import Bar
from .facts import Facts
from .processes import Child
from .results import Results

Column = tuple[str, str, str]  # metric, heading, format
Step = tuple[int, tuple[str, ...], str]  # repetition, workloads that share their processes, contender
WORK_TIMEOUT = 600.0  # seconds per workload


@dataclass(frozen=True, slots=True)
class Table:
    """A heading and its columns. With `ratios`, each column is followed by its ratios to the references."""

    heading: str
    columns: tuple[Column, ...]
    ratios: bool = True


@dataclass(frozen=True, slots=True)
class Plan:
    """The options of a run. `seconds` is the time for measuring one rate, `concurrent_seconds` with many clients."""

    repetitions: int
    seconds: float
    concurrent_seconds: float
    quick: bool
    home: str
    redis: str | None
    pin: str
    etcd: str | None = None
    system_etcd: str | None = None
    names: int = 10_000  # the number of entries in the replicated store for listing, rebuild and restore
    seed: int = 0  # for the sizes of the group `calls`
    rows: tuple[str, ...] = ()  # the calls, inputs or rows of that group to run; all if it is empty
    build: Path | None = None  # a directory whose `laila` package is measured instead of this checkout's

    def settings(self) -> dict[str, str]:
        """Return the environment variables for every contender process."""
        path = os.pathsep.join(str(one) for one in (self.build, Path(__file__).resolve().parents[1]) if one)
        # An installed package has its bytecode, so a checkout must be allowed to write it.
        return {"HOME": self.home, "TMPDIR": self.home, "PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""}

    def start(self, facts: Facts, module: str, *args: object, **variables: str) -> Child:
        """Start a module of this package in a contender's environment, with extra environment variables."""
        command = [environments.python(facts.environment), "-m", f"benchmarks.{module}", *map(str, args)]
        return Child(command, self.settings() | variables, self.home)

    def measure(self, facts: Facts, module: str, *args: object, **variables: str) -> dict[str, Any]:
        """Run a module as `start` does, and return its results. Raises ChildFailed."""
        with self.start(facts, module, *args, **variables) as child:
            return child.read(WORK_TIMEOUT)

    @contextlib.contextmanager
    def folder(self) -> Iterator[Path]:
        """Yield an empty temporary directory for one step."""
        with tempfile.TemporaryDirectory(dir=self.home, ignore_cleanup_errors=True) as name:
            yield Path(name)

    def cores(self, side: str) -> dict[str, str]:
        """Return the variable that pins a side to a core: one core each for `apart`, the same one for `together`."""
        have = sorted(os.sched_getaffinity(0))
        if self.pin == "free":
            return {}
        return {"BENCH_CORES": str(have[-1] if self.pin == "apart" and side == "client" else have[0])}


def interleaved(contenders: Mapping[str, Facts], plan: Plan, results: Results) -> Iterator[Step]:
    """Yield the steps of each repetition, so that all contenders run a workload before the next one starts."""
    for repetition in range(plan.repetitions):
        for work in results.works:
            yield from (
                (repetition, (work,), name) for name in results.contenders if contenders[name].does(work)
            )


@dataclass(frozen=True, slots=True)
class Group:
    """Contenders, keyed by their command-line names, with their workloads, tables and bars."""

    name: str
    contenders: Mapping[str, Facts]
    works: tuple[str, ...]
    tables: Mapping[str, tuple[Table, ...]]  # by workload
    references: tuple[tuple[str, str], ...]  # contender, column heading of the ratio to it
    note: str
    bars: tuple[Bar, ...]
    steps: Callable[[Plan, Results], Iterator[Step]]
    do: Callable[[Plan, tuple[str, ...], str], dict[str, Any]]
    by_default: bool = True  # whether it runs if no group is named
    on_request: tuple[str, ...] = ()  # workloads that run only if `--works` names them
    ranking: Callable[[Plan, Results], Iterator[str]] | None = None  # lines that follow its tables
