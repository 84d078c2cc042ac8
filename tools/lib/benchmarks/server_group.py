"""Agents and stores on Debian's PostgreSQL and on SeaweedFS, beside the task queue procrastinate."""

from __future__ import annotations

from functools import partial
from typing import Any

from . import older_build
from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Table, interleaved

COUNTS = {"rate": 1000, "requests": 400, "scale": 100_000}
CONTENDERS = {
    "laila": Facts("server_driver", "rate", "laila", environment="servers", checkout=True),
    "procrastinate": Facts(
        "server_driver",
        "procrastinate_rate",
        "procrastinate",
        environment="servers",
        works=("rate",),
        checkout=True,
    ),
}
TABLES: dict[str, tuple[Table, ...]] = {
    "rate": (Table("Four workers on empty tasks, on PostgreSQL", (("rate.tasks", "tasks/s", ",.0f"),)),),
    "requests": (
        Table(
            "Requests to S3 for each task",
            (("requests.one", "one worker", ".2f"), ("requests.eight", "eight workers", ".2f")),
            ratios=False,
        ),
    ),
    "scale": (
        Table(
            "Time among 100,000 / among 100, on PostgreSQL",
            (("scale.claim", "claim a task", ".2f"), ("scale.load", "load an artifact", ".2f")),
            ratios=False,
        ),
    ),
}


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload in its own process."""
    (work,) = works
    function = CONTENDERS[name].name if work == "rate" else work
    if plan.build is not None:
        if work != "rate":
            return {}
        function = "directory_rate"
    # The variable keeps the servers' data off tmpfs.
    return plan.measure(CONTENDERS[name], "server_driver", function, COUNTS[work], LAILA_TEST_THOROUGH="1")


GROUP = Group(
    name="servers",
    contenders=CONTENDERS,
    works=tuple(COUNTS),
    tables=TABLES,
    references=(("procrastinate", "of procrastinate"),),
    note="The --against build runs on a local directory. procrastinate neither signs nor stores results.",
    bars=(
        Bar("rate.tasks", 3, older_build.NAME),
        *(Bar(f"requests.{workers}", 4, at_most=True) for workers in ("one", "eight")),
        *(Bar(f"scale.{call}", 1.5, at_most=True) for call in ("claim", "load")),
    ),
    steps=partial(interleaved, CONTENDERS),
    do=do,
    by_default=False,
)
