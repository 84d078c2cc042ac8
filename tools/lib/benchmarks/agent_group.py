"""Workers that share out empty tasks through a local directory, and one that restarts after all have finished."""

from __future__ import annotations

from functools import partial
from typing import Any

from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Table, interleaved

TASKS = {"workers": 1000, "restart": 10_000}
CONTENDERS = {"laila": Facts("agent_driver", "workers", "laila", environment="artifacts", checkout=True)}
TABLES: dict[str, tuple[Table, ...]] = {
    "workers": (
        Table(
            "Empty tasks per CPU second",
            (("workers.one", "one worker", ",.0f"), ("workers.four", "four workers", ",.0f")),
        ),
        Table(
            "The cost of a task with four workers",
            (
                ("workers.cost", "CPU time / that with one", ".2f"),
                ("workers.fsyncs", "fsyncs", ".1f"),
                ("workers.inodes", "inodes", ".1f"),
            ),
            ratios=False,
        ),
    ),
    "restart": (
        Table("Finished tasks that a new worker skips", (("restart.rate", "per CPU second", ",.0f"),)),
    ),
}


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload in its own process."""
    (work,) = works
    return plan.measure(CONTENDERS[name], "agent_driver", work, TASKS[work] // (2 if plan.quick else 1))


GROUP = Group(
    name="agents",
    contenders=CONTENDERS,
    works=tuple(TASKS),
    tables=TABLES,
    references=(),
    note="Each build runs the worker loop of its own documentation.",
    bars=(Bar("workers.cost", 1, at_most=True),),
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
