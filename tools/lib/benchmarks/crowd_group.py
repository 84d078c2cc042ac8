"""One node with many clients: the memory of their links, and what it costs to admit more while it is saturated."""

from __future__ import annotations

from functools import partial
from typing import Any

from . import older_build
from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Table, interleaved

CONTENDERS = {"laila": Facts("crowd_driver", "main", "laila", environment="artifacts", checkout=True)}
TABLES: dict[str, tuple[Table, ...]] = {
    "links": (
        Table(
            "KiB of the node's memory for an idle link",
            (("links.fresh", "new", ",.1f"), ("links.used", "after values of 1 MiB", ",.1f")),
        ),
    ),
    "admission": (
        Table(
            "40 clients dial beside 128 busy ones; for each of them",
            (("admission.computing", "ms", ",.1f"), ("admission.requests", "requests served", ",.1f")),
        ),
    ),
}
# For c1093c61, which gave each link a receive buffer, and made one step of one handshake in each round.
BARS = (
    Bar("links.fresh", 0.3, older_build.NAME, at_most=True),
    Bar("links.used", 0.3, older_build.NAME, at_most=True),
    Bar("admission.computing", 0.15, older_build.NAME, at_most=True),
)


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload against a new node."""
    with plan.folder() as folder:
        return plan.measure(CONTENDERS[name], "crowd_driver", *works, folder)


GROUP = Group(
    name="crowds",
    contenders=CONTENDERS,
    works=tuple(TABLES),
    tables=TABLES,
    references=(),
    note="ms is the node's CPU time until all new clients are in, including the requests that it serves meanwhile.",
    bars=BARS,
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
