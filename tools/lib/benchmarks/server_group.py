"""Agents and stores on Debian's PostgreSQL, on nodes and on SeaweedFS, beside the task queue procrastinate."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .bars import Bar
from .facts import Facts
from .group import Column, Group, Plan, Step, Table, interleaved
from .results import Results

COUNTS = {"rate": 1000, "latency": 15, "crowd": 1000, "counts": 20, "requests": 400, "scale": 100_000}
"""The tasks of each workload. For `counts`, the seconds for which an idle worker is watched: a multiple of the
intervals of heartbeats and long polls."""
ONCE = ("crowd", "counts")
"""The long workloads, whose results hardly depend on the machine's load."""
LATENCIES = tuple(
    f"latency.{leg}_{storage}" for leg in ("start", "result") for storage in ("postgres", "nodes")
)
CONTENDERS = {
    "laila": Facts("server_driver", "", "laila", environment="servers", checkout=True),
    "procrastinate": Facts(
        "procrastinate_driver",
        "",
        "procrastinate",
        environment="servers",
        works=("rate", "latency", "counts"),
        checkout=True,
    ),
}


def _by_storage(metric: str, form: str, *others: tuple[str, str]) -> tuple[Column, ...]:
    storages = (("postgres", "PostgreSQL"), ("nodes", "nodes"), *others)
    return tuple((f"{metric}_{storage}", heading, form) for storage, heading in storages)


TABLES: dict[str, tuple[Table, ...]] = {
    "rate": (
        Table(
            "Four workers on empty tasks, on PostgreSQL; the CPU time includes the server's",
            (("rate.tasks", "tasks/s", ",.0f"), ("rate.processor", "per CPU s", ",.0f")),
        ),
    ),
    "latency": (
        Table("Milliseconds from a new task to its start", _by_storage("latency.start", ".1f")),
        Table("Milliseconds from a result to its reader", _by_storage("latency.result", ".1f")),
    ),
    "crowd": (
        Table(
            "Milliseconds of CPU time for an empty task, in a directory",
            (
                ("crowd.few", "4 workers", ".1f"),
                ("crowd.many", "100 workers", ".1f"),
                ("crowd.growth", "ratio", ".1f"),
            ),
            ratios=False,
        ),
    ),
    "counts": tuple(
        Table(heading, _by_storage(f"counts.{name}", ",.0f", ("s3", "S3")), ratios=False)
        for name, heading in (
            ("idle", "Requests a minute of an idle worker, while ten tasks run elsewhere"),
            ("look", "Requests for one look at 40 running tasks"),
            ("restarts", "Requests of get_active_agents after 300 restarts"),
        )
    ),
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
BARS = (
    Bar("rate.tasks", 1.25, "procrastinate"),
    *(Bar(metric, 1.1, "procrastinate", at_most=True) for metric in LATENCIES),
    Bar("crowd.growth", 3, at_most=True),
    *(Bar(f"counts.idle_{storage}", 1, "procrastinate", at_most=True) for storage in ("postgres", "nodes")),
    Bar("counts.idle_s3", 120, at_most=True),
    *(Bar(f"counts.look_{storage}", 3, at_most=True) for storage in ("postgres", "nodes")),
    *(Bar(f"counts.restarts_{storage}", 5, at_most=True) for storage in ("postgres", "nodes", "s3")),
    *(Bar(f"requests.{workers}", 4, at_most=True) for workers in ("one", "eight")),
    *(Bar(f"scale.{call}", 1.5, at_most=True) for call in ("claim", "load")),
)


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    for repetition, works, name in interleaved(CONTENDERS, plan, results):
        if repetition == 0 or works[0] not in ONCE:
            yield repetition, works, name


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload in its own process."""
    (work,) = works
    facts = CONTENDERS[name]
    # The variable keeps the servers' data off tmpfs.
    return plan.measure(facts, facts.module, work, COUNTS[work], LAILA_TEST_THOROUGH="1")


GROUP = Group(
    name="servers",
    contenders=CONTENDERS,
    works=tuple(COUNTS),
    tables=TABLES,
    references=(("procrastinate", "of procr."),),
    note="procrastinate neither signs nor stores results. All its figures are from PostgreSQL, and all its latencies "
    "are the time to start a job. `crowd` and `counts` run once.",
    bars=BARS,
    steps=steps,
    do=do,
    by_default=False,
    on_request=("requests", "scale"),
)
