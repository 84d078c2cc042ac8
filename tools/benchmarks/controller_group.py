"""The lab's controller: how many operations a second it asks of clients in Python that answer at once.

Each work is a whole trial without faults: the workload `register` without pauses, with its history on disk.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from . import environments
from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Step, Table
from .processes import Child
from .results import Results

PATIENCE = 120.0
CLIENTS = {"few": 1, "many": 10}
"""Clients beside each of three nodes."""
CONTENDERS = {"laila": Facts("controller_driver", "asked", "laila", environment="artifacts", checkout=True)}
TABLES: dict[str, tuple[Table, ...]] = {
    work: (
        Table(
            f"{3 * each} clients of a dictionary",
            ((f"{work}.rate", "ops/s", ",.0f"), (f"{work}.computing", "µs each", ",.1f")),
            ratios=False,
        ),
    )
    for work, each in CLIENTS.items()
}


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    """Each work in each repetition."""
    for repetition in range(plan.repetitions):
        for work in results.works:
            yield repetition, (work,), "laila"


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """One trial, in a process of its own."""
    (work,) = works
    python = environments.python(CONTENDERS[name].environment)
    argv = [python, "-m", "benchmarks.controller_driver", work, str(CLIENTS[work]), str(plan.crowd_seconds)]
    with Child(argv, plan.settings(), plan.home) as child:
        return child.read(PATIENCE)


GROUP = Group(
    name="controller",
    contenders=CONTENDERS,
    works=tuple(CLIENTS),
    tables=TABLES,
    references=(),
    note="µs are computing time. The time for judging is not counted: see the group `checkers`.",
    bars=tuple(Bar(f"{work}.rate", 5_000) for work in CLIENTS),
    steps=steps,
    do=do,
)
