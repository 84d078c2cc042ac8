"""The data for a run's report page.

It covers results, skipped parts, explanations of illegal histories, and the timeline (`timeline_data`).

All data comes from the run's result and from the events of the history. The page only draws it, so the data can be
tested without a browser.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, describe_compound
from laila.lab.checkers.rules import RULE_KINDS
from laila.lab.history import client_errors
from laila.lab.report import affected, causes, idle_links
from laila.lab.report.operation_columns import format_arguments, format_value
from laila.lab.report.result import RunResult, Tile
from laila.lab.report.run_folder import ENVIRONMENT, HISTORY, JUNIT, RESULT, SavedRun
from laila.lab.report.timeline_data import fault_spans, timeline_data
from laila.lab.workloads.protocol import is_method
from laila.system.grouping import grouped

MAX_KEYS = 24
"""The maximum number of keys listed for one check."""
MAX_CAUSES = 12
"""The maximum number of causes drawn."""
VERBS: Mapping[str, str] = {"get": "reads", "put": "writes", "cas": "swaps", "list": "lists"}
"""Verbs for operations, as the page shows them; other operations get an s."""
MAX_EVENTS = 2000
"""The maximum number of events listed; the latest are kept."""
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


def page_data(run: SavedRun) -> dict[str, Any]:
    """All data that the page draws. Times are seconds since the run began."""
    result = run.result
    events = run.history.events
    environment = run.environment
    end = max([result.seconds, *(event["t"] for event in events)])
    timeline = timeline_data(
        events,
        result.faults,
        nodes=result.nodes,
        end=end,
        topology=environment.get("topology"),
        history=run.history,
    )
    for lane in timeline["lanes"]:
        log = f"logs/{lane['name']}.log"
        if (run.path / log).is_file():
            lane["log"] = log
    logs = [lane["log"] for lane in timeline["lanes"] if "log" in lane]
    causes = causes_of(run)[:MAX_CAUSES]
    fields = {key: value for key, value in result.to_dict().items() if key not in _DRAWN_SEPARATELY}
    return {
        **timeline,
        "result": fields,
        "when": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(result.started)),
        "tiles": tiles(result),
        "finding": finding(result, causes),
        "checked": checked(result),
        "notChecked": not_checked(result, environment),
        "causes": [_cause_data(cause) for cause in causes],
        "affected": affected.groups(result.judgements),
        "clientErrors": list(map(client_errors.line, result.listed_errors)),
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


# -- explanations of illegal histories ----------------------------------------------------------------------


def causes_of(run: SavedRun) -> list[dict[str, Any]]:
    """The causes of a run's illegal histories, as `causes.find` gives them."""
    result = run.result
    injected = fault_spans(result.faults, run.history.events, result.seconds)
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
