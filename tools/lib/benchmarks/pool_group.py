"""Entries of about 100 bytes into an empty filesystem pool; each is on disk when its call is answered."""

from __future__ import annotations

from functools import partial
from typing import Any

from . import older_build
from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Table, interleaved

WORKS = {
    "one-call": (10_000, "in one call"),
    "call-each": (10_000, "by a call each, in one guarantee block"),
    "from-peer": (10_000, "by a call each of a peer, in one guarantee block"),
    "awaited": (1000, "by a call each, which is awaited before the next"),
}
"""The number of entries, and how they are memorized."""
GROUPED = ("one-call", "call-each", "from-peer")
CONTENDERS = {"laila": Facts("pool_driver", "filled", "laila", environment="artifacts", checkout=True)}
TABLES: dict[str, tuple[Table, ...]] = {
    work: (Table(f"{count:,} entries {how}", ((f"{work}.rate", "entries/s", ",.0f"),)),)
    for work, (count, how) in WORKS.items()
}


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """One work, in a process of its own."""
    (work,) = works
    return plan.measure(CONTENDERS[name], "pool_driver", work, WORKS[work][0])


GROUP = Group(
    name="pools",
    contenders=CONTENDERS,
    works=tuple(WORKS),
    tables=TABLES,
    references=(),
    note="The ratios in the bars are meant for a build without group commit: see docs/reference/performance.md.",
    bars=tuple(
        bar
        for work in GROUPED
        for bar in (Bar(f"{work}.rate", 2570), Bar(f"{work}.rate", 5, older_build.NAME))
    ),
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
