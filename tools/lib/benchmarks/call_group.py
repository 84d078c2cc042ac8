"""Every call through every interface, beside its peer: etcd on nodes, plain psycopg on PostgreSQL, and boto3 on S3.

`everyday` is the fifteen calls of the headline, on nodes. `nodes`, `postgres` and `s3` are all rows of call_sizes.py,
and take long. A call that the peer lacks, such as a task or a command, is compared with the build of `--against`.
In `grants`, a client with a named credential takes turns on the same nodes with one that has the secret.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import statistics
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from . import older_build
from .call_sizes import CALLS, EVERYDAY, WITH_GRANTS, draw
from .facts import Facts
from .group import Group, Plan, Step, interleaved
from .replica_contender import SERVERS, Place
from .replica_group import WORK_TIMEOUT, free_ports
from .results import Results

PEERS = {"everyday": "etcd", "nodes": "etcd", "postgres": "psycopg", "s3": "boto3", "grants": "the secret"}
_SOME_ROWS = {"everyday": EVERYDAY, "grants": WITH_GRANTS}
CONTENDERS = {
    "laila": Facts("", "", "laila", encrypted=True, environment="calls", checkout=True),
    "peer": Facts("", "", "its peer", environment="calls", checkout=True),
}
_START_TIMEOUT = 300.0


class Row(NamedTuple):
    """The medians of one row. `ratios` has laila's time divided by that of `reference` in each repetition."""

    name: str
    milliseconds: float
    reference: str
    ratios: list[float]

    @property
    def ratio(self) -> float:
        return statistics.median(self.ratios or [0.0])


def sizes_of(plan: Plan, work: str) -> dict[str, int]:
    """Return the rows that a workload has in this run, with their sizes."""
    sizes = draw(plan.seed)
    # A backup copies all that earlier rows have stored, so it comes first.
    rows = _SOME_ROWS.get(work) or sorted(sizes, key=lambda row: "backup" not in row)
    return {row: sizes[row] for row in rows if not plan.rows or {row, *row.split(".")} & set(plan.rows)}


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    results.remarks.append(f"The sizes were drawn with --seed {plan.seed}.")
    lacks_etcd = not (plan.etcd or plan.system_etcd)
    if lacks_etcd:
        results.remarks.append("etcd was skipped: no server found; run tools/lib/debian-packages install")
    for repetition, works, name in interleaved(CONTENDERS, plan, results):
        if works == ("grants",) and name != "laila":
            continue
        if not (lacks_etcd and name == "peer" and PEERS[works[0]] == "etcd"):
            yield repetition, works, name


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Time the rows of one workload for one contender, on fresh servers."""
    (work,) = works
    facts = CONTENDERS[name]
    with contextlib.ExitStack() as stack:
        place = Place(stack.enter_context(plan.folder()), free_ports(2 * SERVERS), secrets.token_hex(32))
        address = ""
        if work in ("postgres", "s3"):
            # The variable keeps the server's data off tmpfs.
            server = replace(plan, build=None).start(facts, "call_server", work, LAILA_TEST_THOROUGH="1")
            address = stack.enter_context(server).read(_START_TIMEOUT)["address"]
            stack.callback(server.read, _START_TIMEOUT)
            stack.callback(server.write, "stop")
        arguments = name, work, plan.seconds, json.dumps(sizes_of(plan, work)), place.to_json(), address
        driver = plan.start(facts, "call_driver", *arguments, BENCH_ETCD=plan.etcd or plan.system_etcd or "")
        return stack.enter_context(driver).read(WORK_TIMEOUT)


def rows_of(results: Results, work: str) -> list[Row]:
    """Return the rows that laila has run, the one with the worst ratio first."""
    rows = []
    for metric, times in results.values.get("laila", {}).items():
        if metric.startswith(f"{work}."):
            row = partial(Row, metric.partition(".")[2], statistics.median(times.values()))
            if work == "grants":
                with_secret = results.all("laila", metric.replace("grants.", "secret.", 1))
                rows.append(
                    row(PEERS[work], [time / with_secret[repetition] for repetition, time in times.items()])
                )
            elif ratios := results.ratios("laila", metric, "peer"):
                rows.append(row(PEERS[work], ratios))
            else:
                rows.append(row("--against", results.ratios("laila", metric, older_build.NAME)))
    return sorted(rows, key=lambda row: -row.ratio)


def ranking(plan: Plan, results: Results) -> Iterator[str]:
    """Yield the lines of the report."""
    for work in results.works:
        sizes = sizes_of(plan, work)
        rows = rows_of(results, work)
        yield f"{work:<28}{'size':>20}{'ms':>11}{'ratio':>8}   range"
        for row in rows:
            size = f"{sizes[row.name]:,} {CALLS[row.name.partition('.')[0]].unit}"
            line = f"  {row.name:<26}{size:>20}{row.milliseconds:>11,.2f}"
            if row.ratios:
                line += (
                    f"{row.ratio:>8.2f}   {min(row.ratios):.2f} - {max(row.ratios):.2f} of {row.reference}"
                )
            yield line
        if ratios := [row.ratio for row in rows if row.reference == PEERS[work]]:
            mean = statistics.geometric_mean(ratios)
            yield f"  geometric mean of the {len(ratios)} ratios to {PEERS[work]}: {mean:.2f}"
        yield ""


GROUP = Group(
    name="calls",
    contenders=CONTENDERS,
    works=tuple(PEERS),
    tables=dict.fromkeys(PEERS, ()),
    references=(),
    note="A ratio is laila's time divided by the other's, so lower is better. Only laila's links are encrypted.",
    bars=(),
    steps=steps,
    do=do,
    on_request=("nodes", "postgres", "s3", "grants"),
    ranking=ranking,
)
