"""Writing entries of about 100 bytes to an empty filesystem pool. Each is on disk when its call completes."""

from __future__ import annotations

from functools import partial
from typing import Any

from . import older_build
from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Table, interleaved

WORKS = {
    "one-call": (10_000, "in one call"),
    "call-each": (10_000, "with one call each, in one guarantee block"),
    "from-peer": (10_000, "from a peer, with one call each, in one guarantee block"),
    "awaited": (1000, "with one call each, waiting for each call"),
}
"""The number of entries, and how they are memorized."""
GROUPED = ("one-call", "call-each", "from-peer")
CONTENDERS = {"laila": Facts("pool_driver", "filled", "laila", environment="artifacts", checkout=True)}
TABLES: dict[str, tuple[Table, ...]] = {
    work: (Table(f"{count:,} entries {how}", ((f"{work}.rate", "entries/s", ",.0f"),)),)
    for work, (count, how) in WORKS.items()
}


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload in its own process."""
    (work,) = works
    return plan.measure(CONTENDERS[name], "pool_driver", work, WORKS[work][0])


GROUP = Group(
    name="pools",
    contenders=CONTENDERS,
    works=tuple(WORKS),
    tables=TABLES,
    references=(),
    note="The ratio bars expect an --against build without group commit; see docs/internals/optimization.md.",
    bars=tuple(
        bar
        for work in GROUPED
        for bar in (Bar(f"{work}.rate", 2570), Bar(f"{work}.rate", 5, older_build.NAME))
    ),
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
