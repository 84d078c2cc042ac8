"""The judges of the lab: registers by zones beside the search of Wing and Gong, on the same histories.

`some` and `million` are operations in memory, `file` is a million lines of a history.jsonl, read and judged. In `swaps`
half are compare-and-set, which only the search can judge. `transactions` and `anomalies` are judged for
cycles. Memory is all that the process has resident.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Table, interleaved

MILLION = 1_000_000
COUNTS = {
    "some": 100_000,
    "million": MILLION,
    "wrong": MILLION,
    "file": MILLION,
    "swaps": MILLION,
    "locks": MILLION,
    "transactions": 100_000,
    "anomalies": 100_000,
}

CONTENDERS: dict[str, Facts] = {
    "laila": Facts(
        "checker_works", "zones", "zones", environment="artifacts", checkout=True,
        works=("some", "million", "wrong", "file", "locks", "transactions", "anomalies"),
    ),
    "search": Facts(
        "checker_works", "search", "Wing-Gong-Lowe", environment="artifacts", works=("some", "million", "swaps"),
        checkout=True,
    ),
}  # fmt: skip


def _table(work: str, title: str) -> tuple[Table, ...]:
    columns = (
        (f"{work}.rate", "ops/s", ",.0f"),
        (f"{work}.seconds", "s", ",.2f"),
        (f"{work}.computing", "computing s", ",.2f"),
        (f"{work}.peak", "MiB", ",.0f"),
    )
    return (Table(title, columns, ratios=False),)


TABLES: dict[str, tuple[Table, ...]] = {
    "some": _table("some", "100,000 reads and writes of 4 names"),
    "million": _table("million", "1,000,000 reads and writes of 4 names"),
    "wrong": _table("wrong", "the same with stale reads through one node in the second half"),
    "file": _table("file", "the same from the lines of a history.jsonl, with integrity"),
    "swaps": _table("swaps", "1,000,000 reads, writes and swaps of 4 names"),
    "locks": _table("locks", "1,000,000 acquisitions and releases of 4 locks"),
    "transactions": _table(
        "transactions", "100,000 serializable transactions, from the lines of a history.jsonl"
    ),
    "anomalies": _table("anomalies", "100,000 transactions with stale reads, and so with cycles everywhere"),
}

_MILLIONS = (*((work, "laila") for work in ("million", "wrong", "file", "locks")), ("swaps", "search"))
BARS: tuple[Bar, ...] = (
    *(Bar(f"{work}.rate", 100_000) for work in ("some", "million")),
    *(Bar(f"{work}.computing", 10, at_most=True, contender=name) for work, name in _MILLIONS),
    *(Bar(f"{work}.peak", 1000, at_most=True, contender=name) for work, name in _MILLIONS),
    *(Bar(f"{work}.seconds", 10, at_most=True) for work in ("transactions", "anomalies")),
)


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """One contender, one work, once, in a process of its own; what makes the file is another one."""
    (work,) = works
    with plan.folder() as folder:
        args = work, COUNTS[work], folder / "history.jsonl"
        if work in ("file", "transactions"):
            plan.measure(CONTENDERS[name], "checker_driver", "make", *args)
        return plan.measure(CONTENDERS[name], "checker_driver", name, *args)


GROUP = Group(
    name="checkers",
    contenders=CONTENDERS,
    works=tuple(COUNTS),
    tables=TABLES,
    references=(),
    note="Each work is one history, judged once per repetition. A wrong one takes the search until its bounds at most.",
    bars=BARS,
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
