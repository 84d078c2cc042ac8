"""Runs that never were: an honest register worked on by clients of five nodes, with faults, as a run leaves it."""

from __future__ import annotations

import json
import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from laila.lab.checkers import integrity
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Explanation, Judgement, Verdict, conclude
from laila.lab.faults.base import FaultRecord
from laila.lab.history.record import History, HistorySummary
from laila.lab.report import idle_links
from laila.lab.report import render as report
from laila.lab.report.result import RunResult, StepResult, Summary, Tile
from laila.lab.report.run_folder import SavedRun, write_json
from laila.lab.report.run_folder import read as read_run
from laila.lab.workloads import make

NODES = tuple(f"node{number}" for number in range(1, 6))
CUT = (0.2, 0.35)
"""Parts of the run in which node2 is cut off."""


def clients_at_work(count: int, seconds: float, seed: int = 7, clients: int = 2) -> list[Op]:
    """What clients of a register see that is one: each operation happens at one instant of its time."""
    rng = random.Random(seed)  # noqa: S311  repeatable on purpose
    mean = seconds * len(NODES) * clients / count
    found: list[tuple[float, Op]] = []
    for node in NODES:
        for number in range(clients):
            found += _client(node, number, mean, seconds, rng)
    value: dict[str, str] = {}
    ops = []
    for _, op in sorted(found, key=lambda one: one[0]):
        if op.op == "read" and op.ok:
            op = replace(op, result=value.get(op.key))
        elif op.op == "write" and op.outcome != FAIL:
            value[op.key] = op.value
        ops.append(op)
    return sorted(ops, key=lambda op: op.start)


def _client(
    node: str, number: int, mean: float, seconds: float, rng: random.Random
) -> list[tuple[float, Op]]:
    found = []
    time, turn, incarnation = rng.random() * mean, 0, 0
    while time < seconds:
        name = f"{node}/register/{number}" + (f"#{incarnation}" if incarnation else "")
        cut = node == "node2" and CUT[0] * seconds < time < CUT[1] * seconds
        luck, lasts = rng.random(), mean * rng.uniform(0.3, 0.9)
        outcome = OK if not cut else FAIL if luck < 0.6 else UNKNOWN
        end, error = round(time + lasts, 6), "" if not cut else "QuorumLost: 1 of 5 replicas answered"
        key, write = f"register-{rng.randrange(4)}", rng.random() < 0.4
        value = integrity.with_checksum(f"{name}.{turn}:") if write else None
        instant = rng.uniform(time, end)
        start = round(time, 6)
        op = Op(name, node, "write" if write else "read", key, value, None, start, end, outcome, error)
        found.append((instant, replace(op, end=math.inf) if outcome == UNKNOWN else op))
        incarnation += outcome == UNKNOWN
        time, turn = time + lasts + mean * 0.4, turn + 1
    return found


def with_a_stale_read(ops: Sequence[Op], after: float) -> list[Op]:
    """One read gives a value that was overwritten, acknowledged and read long before."""
    found = list(ops)
    for place, read in enumerate(ops):
        if read.op != "read" or not read.ok or read.start < after:
            continue
        writes = [
            op for op in ops if op.op == "write" and op.ok and op.key == read.key and op.end < read.start
        ]
        writes.sort(key=lambda op: op.end)
        for older, newer in reversed([*pairwise(writes)]):
            if older.end < newer.start and newer.end < read.start - 0.2:
                found[place] = replace(read, result=older.value)
                return found
    raise AssertionError("no read can be made stale")


@dataclass(frozen=True)
class Made:
    """A folder as a run leaves it."""

    path: Path
    ops: list[Op]
    judgements: list[Judgement]
    result: RunResult

    @property
    def page(self) -> str:
        return (self.path / "report.html").as_uri()


def injected_faults(seconds: float) -> list[dict[str, Any]]:
    """Two faults, as a trial tells of them."""
    start, end = (part * seconds for part in CUT)
    long = (0.6 * seconds, 0.7 * seconds)
    cut = FaultRecord(
        "partition@node2/node1", "partition", ("node2",), start, start + 0.1, end, end + 0.3, "cut", "whole"
    )
    slow = FaultRecord(
        "latency:ms=200", "latency", ("node4",), long[0], long[0], long[1], long[1], "203 ms", "1 ms"
    )
    cut.traffic = {("node1", "node2"): 1234}
    slow.traffic = {("node1", "node4"): 56, ("node2", "node4"): 0}
    return [cut.to_dict(0.0), slow.to_dict(0.0)]


def run_folder(path: Path, ops: Sequence[Op], seconds: float, **changes: Any) -> Made:
    """History, result, environment, junit.xml and report of a trial of the workload `register`."""
    path.mkdir(parents=True)
    (path / "logs").mkdir()
    workload = make("register")
    judgements = [replace(one, workload="register") for one in workload.judge(ops)]
    illegal = [one for one in judgements if one.verdict is Verdict.ILLEGAL]
    with History(path / "history.jsonl") as history:
        for node in NODES:
            history.event("up", f"{node} started", node=node, at=history.began + 0.01)
            (path / "logs" / f"{node}.log").write_text(f"2027-01-15T08:00:00.010Z {node} <started>\n")
        history.workload("register", workload.settings())
        for op in ops:
            history.invoke("register", op)
        state = "failed" if illegal else "ok"
        detail = f"{len(illegal)} violations" if illegal else f"{len(ops)} operations judged"
        steps = (
            StepResult("trial", "run workloads under faults", "ok", "a lot of work", 0.0, seconds),
            StepResult("judge-register", "register: reads and writes", state, detail, seconds, 0.1),
        )
        fields: dict[str, Any] = {
            "steps": steps,
            "faults": injected_faults(seconds),
            "idle_links": idle_links.find(injected_faults(seconds)),
            "judgements": [one.to_dict() for one in judgements],
            "operations": dict(history.counts),
            **changes,
        }
        command = "laila lab check replicated --seed 7"
        result = RunResult(
            path.name, "replicated", "docker", "asked for", NODES, 7, command, 1.8e9, seconds, **fields
        )
        environment = {"topology": {"name": "replicated", "nodes": [{"name": name} for name in NODES]}}
        environment |= {"seed": 7, "command": command, "driver": {"name": "docker"}}
        (path / "environment.json").write_text(json.dumps(environment))
    write_json(path / "result.json", result.to_dict())
    report.publish(SavedRun(path, result, history, environment))
    return Made(path, list(ops), judgements, result)


def campaign(path: Path, state: str) -> RunResult:
    """Write the report of a search that ends in this state: steps and a hundred short faults, but no operations."""
    nodes = ("api", "db", "worker")
    faults = []
    for n in range(3, 103):
        node, times = nodes[n % 3], (n, n + 0.1, n + 0.4, n + 0.5)
        record = FaultRecord(f"drop-reply:n={n}@{node}", "drop-reply", (node,), *times, "dropped", "forwards")
        faults.append(record.to_dict(0.0))
    paste = '@pytest.mark.faults("drop-reply:n=102@api")'
    steps = (
        StepResult("learn", "watch the links", "ok", "2 links", 0, 3, ("api-db: 12 exchanges", "  COMMIT")),
        StepResult("search", "search for a fault", state, "an order is charged once", 3, 100, (paste,)),
    )
    summary = Summary("No fault broke a rule.", (Tile("100", "trials"), Tile("12 / 14", "exchanges covered")))
    result = RunResult("run", "shop", "compose", "", nodes, 7, "again --seed 7", 1.8e9, 104, steps)
    result = replace(result, faults=tuple(faults), summary=summary, directory=path)
    report.publish(SavedRun(path, result, HistorySummary(), {}))
    return result


def shop(path: Path) -> str:
    """Write the report of a user's workload in the test's own process, and return its URL.

    There are 50 orders a second. They take 2 ms, or 16 ms during a fault from 4 to 6 s. Those of the fifth second are
    affected. A rule is evaluated all the time, and takes 400 ms. The role `primary` moves from db to standby.
    """
    orders = []
    for n in range(500):
        start, took = n / 50 + 0.001, 0.016 if 200 <= n < 300 else 0.002
        arguments = {"order": n, "item": "book"}
        orders.append(Op("test/shop/0", "test", "place()", "", arguments, {"paid": 5}, start, start + took))
    rules = [
        Op("test/rules", "test", "charged()", "always", None, n < 18, n / 2, n / 2 + 0.4) for n in range(19)
    ]
    why = Explanation.of("a broken rule", "order 200 has no charge", (orders[200], rules[-1]), rules[-1])
    judgement = replace(conclude("always", "charged", 19, [why], affected=orders[200:250]), workload="shop")
    fault = FaultRecord("latency@test/db", "latency", ("db",), 4, 4, 6, 6, "slow", "fast")
    fault.traffic = {("db", "test"): 100}
    steps = (StepResult("judge-shop", "shop", "failed", why.kind, 10, 0, (str(judgement),)),)
    result = RunResult("run", "shop", "compose", "", ("db", "standby"), 7, "again", 1.8e9, 10, steps)
    result = replace(result, judgements=(judgement.to_dict(),), faults=(fault.to_dict(0.0),))
    with History(path / "history.jsonl") as history:
        for op in (*orders, *rules):
            history.invoke("shop", op)
        for what, node, at in (("role", "db", 1), ("role", "standby", 5), ("role-end", "db", 7)):
            history.event(what, what, node=node, role="primary", at=history.began + at)
    write_json(path / "result.json", result.to_dict())
    (path / "report.html").write_text(report.render(read_run(path)), encoding="utf-8")
    return (path / "report.html").as_uri()
