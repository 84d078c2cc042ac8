"""Signed artifacts: laila.artifacts compared with the minimum that the format requires."""

from __future__ import annotations

from functools import partial
from typing import Any

from . import older_build
from .artifact_contender import CONTENDERS
from .bars import Bar
from .group import Group, Plan, Table, interleaved

BULK = ("large", "pieces")


def _bulk(work: str, title: str) -> tuple[Table, ...]:
    speeds = ((f"{work}.save", "save MB/s", ",.0f"), (f"{work}.verify", "verify MB/s", ",.0f"))
    peaks = ((f"{work}.save.peak", "save", ".2f"), (f"{work}.verify.peak", "verify", ".2f"))
    return (
        Table(f"64 MiB in {title}, signed, without fsync", speeds),
        Table("peak memory above idle, in units of 64 MiB (the caller's copy is 1)", peaks, ratios=False),
    )


TABLES: dict[str, tuple[Table, ...]] = {
    "large": _bulk("large", "one block"),
    "pieces": _bulk("pieces", "16 blocks"),
    "small": (Table("1 KiB of text, signed, durable", (("small.ms", "ms", ".2f"),)),),
    "appends": (Table("1,000 x load, append and durable save", (("appends.seconds", "s", ".1f"),)),),
    "embeddings": (
        Table(
            "add_embeddings of 15 MB, MB per second of processor time",
            tuple((f"embeddings.{form}", form, ",.0f") for form in ("array", "rows", "lists")),
        ),
    ),
    "blocks": (
        Table(
            "1,000 blocks at once",
            (
                ("blocks.save", "saved/s", ",.0f"),
                ("blocks.verify", "verified/s", ",.0f"),
                ("blocks.both", "both/s", ",.0f"),
            ),
        ),
    ),
    "misses": (
        Table(
            "load_cached of a new version, ms of processor time",
            (
                ("misses.empty", "empty cache", ".1f"),
                ("misses.full", "1,500 copies", ".1f"),
                ("misses.growth", "ratio", ".2f"),
            ),
            ratios=False,
        ),
    ),
    "cached": (
        Table(
            "load_cached of an unchanged, verified 64 MiB file", (("cached.ms", "ms", ".3f"),), ratios=False
        ),
    ),
}

BARS: tuple[Bar, ...] = (
    *(Bar(f"{work}.{name}.peak", 1.2, at_most=True) for work in BULK for name in ("save", "verify")),
    Bar("embeddings.array", 20, older_build.NAME),  # for ef8a0d6d, which converted one number at a time
    Bar("small.ms", 1.5, "bare", at_most=True),
    Bar("appends.seconds", 10, at_most=True),
    Bar("misses.growth", 1.5, at_most=True),
    Bar("cached.ms", 1, at_most=True),
)


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload once for one contender, in a temporary directory."""
    with plan.folder() as folder:
        args = name, *works, plan.seconds, folder
        return plan.measure(CONTENDERS[name], "artifact_driver", *args)


GROUP = Group(
    name="artifacts",
    contenders=CONTENDERS,
    works=("large", "pieces", "small", "appends", "blocks", "cached", "misses", "embeddings"),
    tables=TABLES,
    references=(("bare", "of bare"),),
    note="Each ratio is the median of the per-repetition ratios. For times, lower is better.",
    bars=BARS,
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
