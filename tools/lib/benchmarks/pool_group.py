"""Writing entries of about 100 bytes durably to an empty filesystem pool, and listing a few among a million."""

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
LISTINGS = {"list-memory": "in memory", "list-sqlite": "in SQLite"}
LISTED_AMONG = 1_000_000
WRITES = {"batches": "in batches", "named": "named", "replaced": "replaced", "unnamed": "unnamed"}
TABLES |= {
    work: (
        Table(
            f"The first listing of 5 entries among a million {where}",
            ((f"{work}.listings", "per CPU second", ",.2f"),),
        ),
        Table(
            f"Entries written per CPU second {where}",
            tuple((f"{work}.{how}", title, ",.0f") for how, title in WRITES.items()),
        ),
    )
    for work, where in LISTINGS.items()
}


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload in its own process."""
    (work,) = works
    if work in LISTINGS:
        return plan.measure(CONTENDERS[name], "listing_driver", work.removeprefix("list-"), LISTED_AMONG)
    return plan.measure(CONTENDERS[name], "pool_driver", work, WORKS[work][0])


GROUP = Group(
    name="pools",
    contenders=CONTENDERS,
    works=(*WORKS, *LISTINGS),
    tables=TABLES,
    references=(),
    note="The ratio bars expect an --against build without group commit, or an index of names; see "
    "docs/internals/optimization.md.",
    bars=tuple(
        bar
        for work in GROUPED
        for bar in (Bar(f"{work}.rate", 2570), Bar(f"{work}.rate", 5, older_build.NAME))
    )
    + tuple(Bar(f"{work}.listings", 100, older_build.NAME) for work in LISTINGS)
    + tuple(Bar(f"{work}.{how}", 0.9, older_build.NAME) for work in LISTINGS for how in WRITES),
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
