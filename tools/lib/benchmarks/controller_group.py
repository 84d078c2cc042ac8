"""The lab's controller: how many operations per second it can issue to Python clients that respond immediately.

Each workload is a complete trial without faults: `register` without pauses, with its history written to disk.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Table, interleaved

CLIENTS = {"few": 1, "many": 10}
"""The number of clients per node; there are three nodes."""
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


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one trial in its own process."""
    (work,) = works
    return plan.measure(CONTENDERS[name], "controller_driver", work, CLIENTS[work], plan.concurrent_seconds)


GROUP = Group(
    name="controller",
    contenders=CONTENDERS,
    works=tuple(CLIENTS),
    tables=TABLES,
    references=(),
    note="µs is CPU time per operation. Checking the history is not included; see the `checkers` group.",
    bars=tuple(Bar(f"{work}.rate", 5_000) for work in CLIENTS),
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
