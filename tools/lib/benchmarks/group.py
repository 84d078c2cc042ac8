"""A group is a set of contenders that do the same works: what to run, in which order, how to print and to judge it.

Groups share nothing but the harness: each module `…_group` holds one as data.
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
Step = tuple[int, tuple[str, ...], str]  # repetition, works that share their processes, contender
WORK_TIMEOUT = 600.0  # seconds for a work; 1,000 appends by the public MAIF need some 160


@dataclass(frozen=True, slots=True)
class Table:
    """A heading and the columns under it; with `ratios`, each column is followed by those to the references."""

    heading: str
    columns: tuple[Column, ...]
    ratios: bool = True


@dataclass(frozen=True, slots=True)
class Plan:
    """How to run. `seconds` is for one rate, `concurrent_seconds` for many clients at once."""

    repetitions: int
    seconds: float
    concurrent_seconds: float
    quick: bool
    home: str
    redis: str | None
    maif: Path | None
    pin: str
    etcd: str | None = None
    names: int = 10_000  # that a replicated store has when all of it is verified
    build: Path | None = None  # a folder whose package `laila` is measured instead of this checkout's

    def settings(self) -> dict[str, str]:
        """The environment variables that every process of a contender gets."""
        path = os.pathsep.join(str(one) for one in (self.build, Path(__file__).resolve().parents[1]) if one)
        return {"HOME": self.home, "TMPDIR": self.home, "PYTHONPATH": path}

    def start(self, facts: Facts, module: str, *args: object, **variables: str) -> Child:
        """Start a module of this package in the environment of a contender, with further environment variables."""
        command = [environments.python(facts.environment), "-m", f"benchmarks.{module}", *map(str, args)]
        return Child(command, self.settings() | variables, self.home)

    def measure(self, facts: Facts, module: str, *args: object, **variables: str) -> dict[str, Any]:
        """Run a module as `start` does, and return its numbers. Raises ChildFailed."""
        with self.start(facts, module, *args, **variables) as child:
            return child.read(WORK_TIMEOUT)

    @contextlib.contextmanager
    def folder(self) -> Iterator[Path]:
        """An empty folder for one step."""
        with tempfile.TemporaryDirectory(dir=self.home, ignore_cleanup_errors=True) as name:
            yield Path(name)

    def cores(self, side: str) -> dict[str, str]:
        """The setting that keeps a side to its cores: `apart` is one core each, `together` both on one."""
        have = sorted(os.sched_getaffinity(0))
        if self.pin == "free":
            return {}
        return {"BENCH_CORES": str(have[-1] if self.pin == "apart" and side == "client" else have[0])}


def interleaved(contenders: Mapping[str, Facts], plan: Plan, results: Results) -> Iterator[Step]:
    """Each work in each repetition: all contenders that take part do it before the next begins."""
    for repetition in range(plan.repetitions):
        for work in results.works:
            yield from (
                (repetition, (work,), name) for name in results.contenders if contenders[name].does(work)
            )


@dataclass(frozen=True, slots=True)
class Group:
    """Contenders by their names on the command line; the works, tables and bars that are theirs."""

    name: str
    contenders: Mapping[str, Facts]
    works: tuple[str, ...]
    tables: Mapping[str, tuple[Table, ...]]  # by work
    references: tuple[tuple[str, str], ...]  # contender, column heading of the ratio to it
    note: str
    bars: tuple[Bar, ...]
    steps: Callable[[Plan, Results], Iterator[Step]]
    do: Callable[[Plan, tuple[str, ...], str], dict[str, Any]]
