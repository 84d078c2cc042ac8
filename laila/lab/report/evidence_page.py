"""The data for a run's report page.

It covers results, skipped parts, faults, explanations of illegal histories, the nodes over time, and all operations.
Operations are stored as columns of small numbers, about twenty bytes each.

All data comes from the run's result and from the events of the history. The page only draws it, so the data can be
tested without a browser.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from laila.lab.checkers.locks import ACQUIRE, holds_by_lock
from laila.lab.checkers.operations import FAIL, OK, OUTCOMES, UNKNOWN, Op, describe_compound, short, shortened
from laila.lab.checkers.rules import RULE_KINDS
from laila.lab.history import client_errors
from laila.lab.history.record import ROLE, ROLE_END, HistorySummary, Invoked
from laila.lab.report import affected, causes, idle_links
from laila.lab.report.result import RunResult, Tile
from laila.lab.report.run_folder import ENVIRONMENT, HISTORY, JUNIT, RESULT, SavedRun
from laila.lab.topology import TEST
from laila.lab.workloads.protocol import is_method
from laila.system.grouping import grouped

MAX_KEYS = 24
"""The maximum number of keys listed for one check."""
MAX_CAUSES = 12
"""The maximum number of causes drawn."""
VERBS: Mapping[str, str] = {"get": "reads", "put": "writes", "cas": "swaps", "list": "lists"}
"""Verbs for operations, as the page shows them; other operations get an s."""
MAX_ERROR_LENGTH = 128
"""The maximum length of an error message on the page, in characters."""
MAX_ARGUMENTS = 6
"""The maximum number of arguments that are shown for an operation of a user's workload."""
HOLD = "hold"
TABLES = ("client", "node", "workload", "op", "key")
MAX_EVENTS = 2000
"""The maximum number of events listed; the latest are kept."""
_ENDINGS: Mapping[str, str] = {"kill": "killed", "exit": "exited by itself", "down": "stopped"}
"""Events that end a node, with the page's words for them."""
_DRAWN_SEPARATELY = (
    "judgements",
    "causes",
    "faults",
    "operations",
    "trial_operations",
    "client_errors",
    "errors_without_faults",
)
"""The large fields of a result, which the page gets in another form."""
_LIFE = ("up", *_ENDINGS)


def page_data(run: SavedRun) -> dict[str, Any]:
    """All data that the page draws. Times are seconds since the run began."""
    result = run.result
    events = run.history.events
    environment = run.environment
    end = max([result.seconds, *(event["t"] for event in events)])
    injected = faults(result.faults, events, end)
    ops = operations(run.history)
    topology = environment.get("topology") or {}
    extra = {node["name"]: node.get("label") or "extra" for node in topology.get("extra_nodes", ())}
    named = [*result.nodes, *(event["node"] for event in events if event.get("node") in extra)]
    named += [node for fault in injected for node in fault["nodes"]] + ops["tables"]["node"]
    named += [event["node"] for event in events if event["what"] == "bad" and event.get("node")]
    test = f"_{TEST}" if TEST in (*result.nodes, *extra) else TEST
    names = sorted(dict.fromkeys(named), key=lambda name: name != test)
    causes = causes_of(run)[:MAX_CAUSES]
    applications = {node["name"] for node in topology.get("nodes", ()) if node.get("application")}
    peers = [name for name in names if name not in applications]
    node_rows = [
        {
            **node_row(name, peers, name in result.nodes and name in peers, events, end),
            "extra": extra.get(name, ""),
            "application": name in applications,
        }
        for name in names
    ]
    logs = [f"logs/{row['name']}.log" for row in node_rows if row["life"] or not row["extra"]]
    fields = {key: value for key, value in result.to_dict().items() if key not in _DRAWN_SEPARATELY}
    return {
        "result": fields,
        "when": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(result.started)),
        "end": end,
        "tiles": tiles(result),
        "finding": finding(result, causes),
        "checked": checked(result),
        "notChecked": not_checked(result, environment),
        "causes": [_cause_data(cause) for cause in causes],
        "affected": affected.groups(result.judgements),
        "faults": injected,
        "clientErrors": list(map(client_errors.line, result.listed_errors)),
        "lanes": node_rows,
        "test": test,
        "roles": role_spans(events, end),
        "ops": ops,
        "volume": result.summary.details.get("volume"),
        "damage": result.summary.details.get("damage", {}).get("cases", []),
        "events": events[-MAX_EVENTS:],
        "environment": environment,
        "files": [
            name for name in (HISTORY, RESULT, ENVIRONMENT, JUNIT, *logs) if (run.path / name).is_file()
        ],
    }


# -- results ------------------------------------------------------------------------------------------------


def finding(result: RunResult, found: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Decide where the page states each failure, so that none is repeated. `found` are the run's causes.

    `sentence` is the header. The others are indexes of steps: `step` is the one in the header, if any; `explained` are
    those that only summarize causes; `problems` are all other steps that went wrong.
    """
    bad = result.bad_steps
    explained = [step for step in bad if result.causes_explain(step)]
    problems = [result.steps.index(step) for step in bad if step not in explained]
    sentence = result.sentence
    first = None
    if bad and bad[0] in explained:
        sentence = result.summary.finding or found[0]["headline"]
    elif bad:
        first = problems.pop(0)
    return {
        "sentence": sentence,
        "step": first,
        "explained": [result.steps.index(step) for step in explained],
        "problems": problems,
    }


def checked(result: RunResult) -> list[dict[str, Any]]:
    """Return one line per check and verdict, worst first. If there are no judgements, list the steps that passed."""
    groups = grouped(((one["check"], one["verdict"]), one) for one in result.judgements)
    if not groups:
        return [{"verdict": OK, "check": s.title, "detail": s.detail} for s in result.steps if s.state == OK]
    order = ("illegal", UNKNOWN, OK)
    return [
        _group(*key, groups[key]) for key in sorted(groups, key=lambda key: (order.index(key[1]), key[0]))
    ]


def _group(check: str, verdict: str, judged: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    names = [str(judgement["name"]) for judgement in judged if judgement["name"]]
    return {
        "check": check,
        "verdict": verdict,
        "names": names[:MAX_KEYS],
        "more": max(0, len(names) - MAX_KEYS),
        "operations": sum(judgement["operations"] for judgement in judged),
        "violations": sum(judgement["violations"] for judgement in judged),
        "detail": next((judgement["reason"] for judgement in judged if judgement["reason"]), ""),
    }


def not_checked(result: RunResult, environment: Mapping[str, Any]) -> list[dict[str, str]]:
    """The skipped parts with reasons: impossible faults, idle links, skipped steps, limits of the driver."""
    faults = result.skipped_faults
    rows = [{"what": f"the fault {spec}", "why": str(why)} for spec, why in faults.items()]
    rows += [{"what": str(text), "why": ""} for text in result.unaffected_volumes]
    rows += [{"what": text, "why": "blocked: it is outside the copy"} for text in result.blocked]
    rows += [
        {
            "what": idle_links.describe(kind, links),
            "why": "not covered: the system sent no traffic over it during the fault",
        }
        for kind, links in result.idle_links.items()
    ]
    coverage = "; ".join(f"{spec}: {why}" for spec, why in faults.items())
    skipped = [
        step for step in result.steps if step.state == "skipped" and (not coverage or step.detail != coverage)
    ]
    rows += [{"what": step.title, "why": step.detail} for step in skipped]
    return rows + [{"what": str(line), "why": ""} for line in environment.get("not shown by this driver", ())]


# -- faults -------------------------------------------------------------------------------------------------


def faults(
    recorded: Iterable[Mapping[str, Any]], events: Iterable[Mapping[str, Any]], end: float
) -> list[dict[str, Any]]:
    """The faults in chronological order. A fault that was still open at the end of the run has no proof."""
    faults = list(recorded)
    open_ones: dict[tuple[str, str], dict[str, Any]] = {}
    for event in events:
        node = str(event.get("node", ""))
        spec = str(event["text"])
        at = event["t"]
        if event["what"] == "fault" and not any(_same(fault, node, at) for fault in faults):
            times = {"from": at, "injected": at, "to": end, "healed": end}
            proofs = {"proof": "", "proof_of_healing": ""}
            open_ones[node, spec] = {"spec": spec, "nodes": [node], **times, **proofs}
        elif event["what"] == "heal":
            for key in [key for key in open_ones if key[0] == node and spec.startswith(key[1])]:
                open_ones[key] |= {"to": at, "healed": at}
    return [
        {**fault, "label": label(fault["spec"]), "healing": fault["proof_of_healing"]}
        for fault in sorted([*faults, *open_ones.values()], key=lambda fault: fault["from"])
    ]


def label(spec: str) -> str:
    """The label of a fault in the picture, without its nodes: `latency ms=200`."""
    return spec.partition("@")[0].replace(":", " ").strip()


def _same(record: Mapping[str, Any], node: str, at: float) -> bool:
    return node in record["nodes"] and bool(record["from"] - 0.01 <= at <= record["healed"] + 0.01)


# -- explanations of illegal histories ----------------------------------------------------------------------


def causes_of(run: SavedRun) -> list[dict[str, Any]]:
    """The causes of a run's illegal histories, as `causes.find` gives them."""
    result = run.result
    injected = faults(result.faults, run.history.events, result.seconds)
    return causes.find(result.judgements, injected, result.started, run.path / "logs")


def _cause_data(cause: Mapping[str, Any]) -> dict[str, Any]:
    why = cause["why"]
    rows = []
    for row in why["rows"]:
        same = {name: row[name] for name in ("client", "node", "outcome", "offender")}
        rows.append({**same, "from": row["start"], "to": row["end"], "text": describe_operation(row)})
    return {
        **{
            name: cause[name]
            for name in ("at", "node", "answered", "fault", "fault_logs", "log_title", "log", "headline")
        },
        "title": ", ".join(filter(None, (cause["check"], cause["names"][0]))),
        "kind": why.get("title", why["kind"]),
        "text": why["text"],
        "evidence": why.get("evidence", ""),
        "rows": rows,
    }


def describe_operation(row: Mapping[str, Any]) -> str:
    """An operation in a few words: `node1/0 writes 17`, `node2/0 reads nothing`."""
    op = row["op"]
    value = row.get("value")
    result = row.get("result")
    if row.get("key") in RULE_KINDS:
        parts = [row["client"], "checks", f"{op} ({row['key']})"]
    elif is_method(op):
        parts = [row["client"], "calls", f"{op.removesuffix('()')}({format_arguments(value)})"]
    else:
        verb = VERBS.get(op, f"{op}es" if op.endswith(("s", "sh", "ch", "x")) else f"{op}s")
        parts = [row["client"], verb, *([format_value(value)] if value is not None else [])]
    if steps := describe_compound(op, value, result):
        parts = [row["client"], steps]
        result = None
    if row["outcome"] == FAIL:
        parts.append("(refused)")
    elif row["outcome"] == UNKNOWN:
        parts.append("(outcome unknown)")
    elif result is not None or op in ("read", "get", "dequeue"):
        answer = "nothing" if result is None else format_value(result)
        parts.append(answer if len(parts) == 2 else f"→ {answer}")
    return " ".join(parts)


# -- numbers ------------------------------------------------------------------------------------------------


def tiles(result: RunResult) -> list[dict[str, Any]]:
    """Return the headline numbers."""
    figures: list[Tile] = []
    if judged := result.judgements:
        counts = Counter(judgement["verdict"] for judgement in judged)
        number = f"{counts[OK]} / {len(judged)}"
        text = "histories ok"
        if counts["illegal"]:
            text = f"histories ok, {counts['illegal']} illegal"
        elif counts[UNKNOWN]:
            text = f"histories ok, {counts[UNKNOWN]} undecided"
        figures.append(Tile(number, text, bool(counts["illegal"])))
    if operations := sum(result.operations.values()):
        figures.append(Tile(f"{operations:,}", "client operations"))
    figures += result.summary.tiles
    return list(map(asdict, figures))


# -- nodes over time --------------------------------------------------------------------------------------


def node_row(
    name: str, names: Sequence[str], member: bool, events: Sequence[Mapping[str, Any]], end: float
) -> dict[str, Any]:
    """One node over time. Its view of its peers is drawn for members only, not for extra nodes and applications."""
    own = [event for event in events if event.get("node") == name]
    return {
        "name": name,
        "life": uptime(name, events, end),
        "sees": {peer: peer_spans(name, peer, events, end) for peer in names if member and peer != name},
        "refused": [event["t"] for event in own if event["what"] == "refused"],
        "bad": [[event["t"], event["text"]] for event in own if event["what"] == "bad"],
    }


def uptime(node: str, events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """Return the spans during which the node ran, each with how it ended (`_ENDINGS`, or empty if still running).

    An `up` event for a running node starts no new span, because the node was only paused.
    """
    own = (event for event in events if event.get("node") == node)
    return _spans(
        ((event["t"], _ENDINGS.get(event["what"], "")) for event in own if event["what"] in _LIFE), end
    )


def peer_spans(node: str, peer: str, events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """Return the spans during which `node` listed `peer` as connected. One that ended while both ran is `lost`."""
    marks: list[tuple[float, str]] = []
    for event in events:
        if event.get("node") != node:
            continue
        if event["what"] in _ENDINGS:
            marks.append((event["t"], "died"))
        elif event.get("peer") == peer and event["what"] == "lost":
            marks.append((event["t"], "lost"))
        elif event.get("peer") == peer and event["what"] in ("link", "healed"):
            marks += [(event["t"], "renewed"), (event["t"], "")]
    return _spans(marks, end)


def role_spans(events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """Return each role with its holders, and for each holder the spans during which it had the role."""
    marks: dict[str, dict[str, list[tuple[float, str]]]] = defaultdict(lambda: defaultdict(list))
    for event in events:
        if event["what"] in (ROLE, ROLE_END):
            ended = event["text"] if event["what"] == ROLE_END else ""
            marks[event["role"]][event["node"]].append((event["t"], ended))
    return [
        {
            "name": role,
            "holders": [{"node": node, "spans": _spans(own, end)} for node, own in holders.items()],
        }
        for role, holders in sorted(marks.items())
    ]


def _spans(marks: Iterable[tuple[float, str]], end: float) -> list[dict[str, Any]]:
    """The spans between these times. A mark with a word ends the open span, an empty one begins one if none is open."""
    spans: list[dict[str, Any]] = []
    for at, ended in marks:
        lasts = bool(spans) and not spans[-1]["ended"]
        if lasts and ended:
            spans[-1] |= {"to": at, "ended": ended}
        elif not lasts and not ended:
            spans.append({"from": at, "to": end, "ended": ""})
    return spans


# -- operations ---------------------------------------------------------------------------------------------


def operations(history: HistorySummary) -> dict[str, Any]:
    """The page's data: `columns` of all operations in memory, and how many operations there were."""
    holds = _holds(history)
    return {
        **columns([*history.succeeded.kept, *history.unsuccessful.kept, *holds]),
        "seen": history.succeeded.seen + history.unsuccessful.seen + len(holds),
        "every": {OK: history.succeeded.every, "others": history.unsuccessful.every},
    }


def columns(invoked: Iterable[Invoked]) -> dict[str, Any]:
    """The operations as columns, sorted by their start.

    `start` is the delta from the previous operation, and `length` is -1 for an open end; both are in microseconds.
    `kind` is an index into `kinds`, whose rows are indexes into `tables`. `value` and `answer` (the result, or the
    error) are indexes into `texts`, whose first item is empty.
    """
    ops = sorted(invoked, key=lambda pair: pair[1].start)
    texts: dict[str, int] = {"": 0}
    kinds: dict[tuple[str, ...], int] = {}
    tables: dict[str, dict[str, int]] = {name: {} for name in TABLES}
    starts = [_micros(op.start) for _, op in ops]
    return {
        "start": [start - before for start, before in zip(starts, [0, *starts], strict=False)],
        "length": [-1 if op.end == math.inf else _micros(op.end) - _micros(op.start) for _, op in ops],
        "outcome": "".join(str(OUTCOMES.index(op.outcome)) for _, op in ops),
        "kind": [_index(kinds, (op.client, op.node, name, op.op, op.key)) for name, op in ops],
        "value": [_index(texts, _argument(op)) for _, op in ops],
        "answer": [_index(texts, _result(op)) for _, op in ops],
        "kinds": [
            [_index(table, field) for table, field in zip(tables.values(), fields, strict=True)]
            for fields in kinds
        ],
        "tables": {name: list(table) for name, table in tables.items()},
        "rows": [row(client, node) for client, node, *_ in kinds],
        "categories": [_category(op, key) for *_, op, key in kinds],
        "texts": list(texts),
    }


def _category(op: str, key: str) -> str:
    """Return `rule`, `hold` or `request`. Only requests count in latency and throughput."""
    if key in RULE_KINDS:
        return "rule"
    return HOLD if op == HOLD else "request"


def _argument(op: Op) -> str:
    """The value of an operation. The steps of a transaction have its answer too."""
    if is_method(op.op):
        return format_arguments(op.value)
    return (
        describe_compound(op.op, op.value, op.result)
        if op.op in ("txn", "transfer")
        else format_value(op.value)
    )


def _result(op: Op) -> str:
    return op.error[:MAX_ERROR_LENGTH] if not op.ok else "" if op.op == "txn" else format_value(op.result)


def _holds(history: HistorySummary) -> list[Invoked]:
    """The holds of locks, from an answer to the next release. A sample of the operations does not show them."""
    kept = [*history.succeeded.kept, *history.unsuccessful.kept]
    locked = {workload for workload, op in kept if op.op == ACQUIRE and history.succeeded.every == 1}
    return [
        (
            workload,
            Op(
                interval.client,
                interval.acquired.node,
                HOLD,
                key,
                None,
                interval.token,
                interval.got,
                interval.until,
            ),
        )
        for workload in locked
        for key, taken in holds_by_lock(op for name, op in kept if name == workload).items()
        for interval in taken.holds
        if interval.lasted
    ]


def row(client: str, node: str) -> str:
    """The row of a client: its name without its node. Clients that replaced each other share one row."""
    place = re.split("[#:]", client, maxsplit=1)[0]
    return place.removeprefix(f"{node}/") or place


def format_value(value: Any) -> str:
    """A value as the page shows it: short, and different from other values. Both values of a swap are shown."""
    if value is None:
        return ""
    if isinstance(value, str):
        return short(value)
    if isinstance(value, list) and len(value) == 2 and all(isinstance(element, str) for element in value):
        return f"[{short(value[0])}, {short(value[1])}]"
    return shortened(json.dumps(value, separators=(",", ":"), default=str))


def format_arguments(arguments: Any) -> str:
    """The arguments of a user's operation, as in a call: `order=17, item=book`."""
    if not isinstance(arguments, dict):
        return format_value(arguments)
    shown = [f"{name}={format_value(value) or 'null'}" for name, value in arguments.items()]
    return ", ".join(shown if len(shown) <= MAX_ARGUMENTS else [*shown[:MAX_ARGUMENTS], "…"])


def _index[T](known: dict[T, int], item: T) -> int:
    """Return an item's number. Items are numbered in the order in which they are first requested."""
    return known.setdefault(item, len(known))


def _micros(seconds: float) -> int:
    return round(seconds * 1e6)
