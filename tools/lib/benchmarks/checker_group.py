"""The lab's checkers: the zone-based register checker compared with the Wing-Gong search, on the same histories.

`some` and `million` check operations in memory; `file` reads and checks a history.jsonl of a million lines. In `swaps`,
half of the operations are compare-and-set, which only the search can check. `transactions` and `anomalies` are checked
for cycles. Memory is the resident size of the whole process.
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
        (f"{work}.computing", "CPU s", ",.2f"),
        (f"{work}.peak", "MiB", ",.0f"),
    )
    return (Table(title, columns, ratios=False),)


TABLES: dict[str, tuple[Table, ...]] = {
    "some": _table("some", "100,000 reads and writes of 4 names"),
    "million": _table("million", "1,000,000 reads and writes of 4 names"),
    "wrong": _table("wrong", "the same with stale reads through one node in the second half"),
    "file": _table("file", "the same, read from a history.jsonl, with the integrity check"),
    "swaps": _table("swaps", "1,000,000 reads, writes and swaps of 4 names"),
    "locks": _table("locks", "1,000,000 acquisitions and releases of 4 locks"),
    "transactions": _table("transactions", "100,000 serializable transactions, read from a history.jsonl"),
    "anomalies": _table("anomalies", "100,000 transactions with stale reads, which cause many cycles"),
}

_MILLIONS = (*((work, "laila") for work in ("million", "wrong", "file", "locks")), ("swaps", "search"))
BARS: tuple[Bar, ...] = (
    *(Bar(f"{work}.rate", 100_000) for work in ("some", "million")),
    *(Bar(f"{work}.computing", 10, at_most=True, contender=name) for work, name in _MILLIONS),
    *(Bar(f"{work}.peak", 1000, at_most=True, contender=name) for work, name in _MILLIONS),
    *(Bar(f"{work}.seconds", 10, at_most=True) for work in ("transactions", "anomalies")),
)


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload once for one contender, in its own process. A separate process writes the history file."""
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
    note="Each workload is one history, checked once per repetition. An invalid one can run the search to its limits.",
    bars=BARS,
    steps=partial(interleaved, CONTENDERS),
    do=do,
)
