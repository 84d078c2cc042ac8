"""The evidence of a run in the report: results, skipped parts, faults, explanations of illegal histories, the
checks of a shared volume, and all operations as columns of small numbers: some twenty bytes for each.

All data comes from the facts that the steps stored and from the events of the history; the page only draws it.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeVar

from laila.lab.checkers.locks import ACQUIRE, tenures
from laila.lab.checkers.operations import FAIL, OK, OUTCOMES, UNKNOWN, Op, short
from laila.lab.history import Invoked, Told
from laila.lab.result import RunResult

T = TypeVar("T")
NAMES = 24
"""Names that are listed for one check."""
WHYS = 12
"""Contradictions that are drawn."""
VERBS: Mapping[str, str] = {"get": "reads", "put": "writes", "cas": "swaps", "list": "lists"}
"""Verbs for operations, as the page shows them; other operations get an s."""
SHOWN = 32
"""The most characters of a value that the page shows."""
TABLES = ("client", "node", "workload", "op", "key")

Facts = Mapping[str, Any]


# -- results ------------------------------------------------------------------------------------------------


def shown(result: RunResult) -> list[dict[str, Any]]:
    """One line for each check and verdict, the worst first. Without judgements: the steps that were ok."""
    groups: dict[tuple[str, str], list[Mapping[str, Any]]] = {}
    for one in result.facts.get("judgements", ()):
        groups.setdefault((one["check"], one["verdict"]), []).append(one)
    if not groups:
        return [{"verdict": OK, "check": s.title, "said": s.detail} for s in result.steps if s.state == OK]
    order = ("illegal", UNKNOWN, OK)
    return [
        _group(*key, groups[key]) for key in sorted(groups, key=lambda key: (order.index(key[1]), key[0]))
    ]


def _group(check: str, verdict: str, judged: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    names = [str(one["name"]) for one in judged if one["name"]]
    return {
        "check": check,
        "verdict": verdict,
        "names": names[:NAMES],
        "more": max(0, len(names) - NAMES),
        "operations": sum(one["operations"] for one in judged),
        "faults": sum(one["faults"] for one in judged),
        "said": next((one["reason"] for one in judged if one["reason"]), ""),
    }


def not_shown(result: RunResult, environment: Mapping[str, Any]) -> list[dict[str, str]]:
    """The skipped parts with reasons: faults that could not be injected, skipped steps, limits of the driver."""
    faults = result.facts.get("skipped_faults", {})
    found = [{"what": f"the fault {spec}", "why": str(why)} for spec, why in faults.items()]
    told = "; ".join(f"{spec}: {why}" for spec, why in faults.items())
    skipped = [step for step in result.steps if step.state == "skipped" and (not told or step.detail != told)]
    found += [{"what": step.title, "why": step.detail} for step in skipped]
    return found + [
        {"what": str(line), "why": ""} for line in environment.get("not shown by this driver", ())
    ]


# -- faults -------------------------------------------------------------------------------------------------


def faults(facts: Facts, events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """The faults in the order of time. A fault that was still open at the end of the run has no proof."""
    found = list(facts.get("bites", ()))
    open_ones: dict[tuple[str, str], dict[str, Any]] = {}
    for event in events:
        node, spec, at = str(event.get("node", "")), str(event["text"]), event["t"]
        if event["what"] == "fault" and not any(_same(one, node, at) for one in found):
            times = {"from": at, "bitten": at, "to": end, "healed": end}
            proofs = {"proof": "", "proof_of_healing": ""}
            open_ones[node, spec] = {"spec": spec, "nodes": [node], **times, **proofs}
        elif event["what"] == "heal":
            for key in [key for key in open_ones if key[0] == node and spec.startswith(key[1])]:
                open_ones[key] |= {"to": at, "healed": at}
    return [
        {**one, "label": label(one["spec"]), "healing": one["proof_of_healing"]}
        for one in sorted([*found, *open_ones.values()], key=lambda one: one["from"])
    ]


def label(spec: str) -> str:
    """The label of a fault in the picture, without its nodes: `latency ms=200`."""
    return spec.partition("@")[0].replace(":", " ").strip()


def _same(record: Mapping[str, Any], node: str, at: float) -> bool:
    return node in record["nodes"] and bool(record["from"] - 0.01 <= at <= record["healed"] + 0.01)


# -- explanations of illegal histories ----------------------------------------------------------------------


def whys(facts: Facts) -> list[dict[str, Any]]:
    """The explanations of illegal histories, in the order of time."""
    found = [_why(one) for one in facts.get("judgements", ()) if one.get("why")]
    return sorted(found, key=lambda one: one["at"])[:WHYS]


def _why(judged: Mapping[str, Any]) -> dict[str, Any]:
    why, rows = judged["why"], []
    for row in why["rows"]:
        same = {name: row[name] for name in ("client", "node", "outcome", "offender")}
        rows.append({**same, "from": row["start"], "to": row["end"], "said": told(row)})
    bad = next((row for row in rows if row["offender"]), rows[-1] if rows else None)
    return {
        "title": f"{judged['check']}, {judged['name']}" if judged["name"] else judged["check"],
        "kind": why["kind"],
        "text": why["text"],
        "rows": rows,
        "at": 0.0 if bad is None else bad["from"] if bad["to"] is None else bad["to"],
        "node": "" if bad is None else bad["node"],
        "faults": judged["faults"],
    }


def told(row: Mapping[str, Any]) -> str:
    """An operation in a few words: `node1/0 writes 17`, `node2/0 reads nothing`."""
    op, value, result = row["op"], row.get("value"), row.get("result")
    verb = VERBS.get(op, f"{op}es" if op.endswith(("s", "sh", "ch", "x")) else f"{op}s")
    words = [row["client"], verb, *([short(said(value))] if value is not None else [])]
    if row["outcome"] == FAIL:
        words.append("(refused)")
    elif row["outcome"] == UNKNOWN:
        words.append("(no answer)")
    elif result is not None or op in ("read", "get"):
        found = "nothing" if result is None else short(said(result))
        words.append(found if value is None else f"→ {found}")
    return " ".join(words)


# -- numbers ------------------------------------------------------------------------------------------------


def tiles(facts: Facts) -> list[dict[str, Any]]:
    """The numbers that readers need first."""
    found: list[dict[str, Any]] = []
    if judged := facts.get("judgements", ()):
        counts = Counter(one["verdict"] for one in judged)
        number, text = f"{counts[OK]} / {len(judged)}", "histories judged, all of them ok"
        if counts["illegal"]:
            text = f"histories ok; {counts['illegal']} are illegal"
        elif counts[UNKNOWN]:
            text = f"histories ok; {counts[UNKNOWN]} are undecided"
        found.append(tile(number, text, bool(counts["illegal"])))
    if (damage := facts.get("replica_damage")) is not None:
        found.append(_damaged(damage))
    if (verdict := facts.get("volume")) is not None:
        mount, answer = verdict["mount"].get("fstype", "unknown"), verdict["answer"]
        where = f"{mount}, one kernel" if verdict["one_kernel"] else mount
        found.append(tile(answer, f"locks on the volume ({where})", answer == "UNSAFE"))
    if (bad_files := facts.get("damage")) is not None:
        found.append(_refused(bad_files))
    return found


def _damaged(found: Facts) -> dict[str, Any]:
    if found["served"]:
        return tile(f"{found['served']}", f"of {found['loads']} loads wrong after damage", True)
    if "seconds" not in found:
        return tile(f"{found['cases']}", "damaged files, not all repaired", True)
    return tile(f"{found['cases']}", f"damaged files, never served, good again in {found['seconds']:.1f} s")


def _refused(damage: Facts) -> dict[str, Any]:
    cases = damage["cases"]
    if served := sum(bool(case["served"]) for case in cases):
        return tile(f"{served} / {len(cases)}", "damaged, forged or old files served", True)
    if damage["wrong"]:
        return tile(f"{damage['wrong']}", "refusals of bad files for a wrong reason", True)
    return tile(f"{len(cases)}", "damaged, forged and old files, refused by every node")


def tile(number: str, text: str, bad: bool = False) -> dict[str, Any]:
    """One number with what it counts."""
    return {"number": number, "text": text, **({"bad": True} if bad else {})}


# -- a shared volume ----------------------------------------------------------------------------------------


def volume(facts: Facts) -> dict[str, Any]:
    """The verdict on the volume, and each node's answer to each bad file; empty when the nodes share none."""
    if "volume" not in facts:
        return {}
    cases: Sequence[Mapping[str, Any]] = facts.get("damage", {}).get("cases", ())
    nodes = list(cases[0]["said"]) if cases else []
    rows = [
        {"what": c["what"], "proof": c["proof"], "said": [c["said"].get(node, []) for node in nodes]}
        for c in cases
    ]
    return {"verdict": facts["volume"], "damage": {"nodes": nodes, "rows": rows} if cases else None}


# -- operations ---------------------------------------------------------------------------------------------


def operations(told: Told) -> dict[str, Any]:
    """The page's data: `columns` of all operations in memory, and how many operations there were."""
    holds = _holds(told)
    return {
        **columns([*told.through.kept, *told.others.kept, *holds]),
        "seen": told.through.seen + told.others.seen + len(holds),
        "every": {OK: told.through.every, "others": told.others.every},
    }


def columns(found: Iterable[Invoked]) -> dict[str, Any]:
    """The operations as columns, sorted by their start.

    `start` is the difference to the operation before, `length` is -1 for an open end, both in microseconds. `kind` is
    an index into `kinds`, whose rows are indexes into `tables`. `value` and `answer` (the result, or the error) are
    indexes into `texts`, whose first text is empty.
    """
    ops = sorted(found, key=lambda one: one[1].start)
    texts: dict[str, int] = {"": 0}
    kinds: dict[tuple[str, ...], int] = {}
    tables: dict[str, dict[str, int]] = {name: {} for name in TABLES}
    starts = [_micros(op.start) for _, op in ops]
    return {
        "start": [start - before for start, before in zip(starts, [0, *starts], strict=False)],
        "length": [-1 if op.end == math.inf else _micros(op.end) - _micros(op.start) for _, op in ops],
        "outcome": "".join(str(OUTCOMES.index(op.outcome)) for _, op in ops),
        "kind": [_number(kinds, (op.client, op.node, name, op.op, op.key)) for name, op in ops],
        "value": [_number(texts, said(op.value)) for _, op in ops],
        "answer": [_number(texts, said(op.result) if op.ok else op.error[: 4 * SHOWN]) for _, op in ops],
        "kinds": [
            [_number(table, field) for table, field in zip(tables.values(), fields, strict=True)]
            for fields in kinds
        ],
        "tables": {name: list(table) for name, table in tables.items()},
        "rows": [row(client, node) for client, node, *_ in kinds],
        "texts": list(texts),
    }


def _holds(told: Told) -> list[Invoked]:
    """The holds of locks, from an answer to the next release. A sample of the operations does not show them."""
    kept = [*told.through.kept, *told.others.kept]
    locked = {workload for workload, op in kept if op.op == ACQUIRE and told.through.every == 1}
    return [
        (workload, Op(one.client, one.acquired.node, "hold", key, None, one.token, one.got, one.until))
        for workload in locked
        for key, taken in tenures(op for name, op in kept if name == workload).items()
        for one in taken.tenures
        if one.lasted
    ]


def row(client: str, node: str) -> str:
    """The row of a client: its name without its node. Clients that replaced each other share one row."""
    place = re.split("[#:]", client, maxsplit=1)[0]
    return place.removeprefix(f"{node}/") or place


def said(value: Any) -> str:
    """A value as the page shows it, shortened to SHOWN characters."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":"), default=str)
    return text if len(text) <= SHOWN else f"{text[: SHOWN - 1]}…"


def _number(known: dict[T, int], thing: T) -> int:
    """The number of a thing, in the order in which they were first asked for."""
    return known.setdefault(thing, len(known))


def _micros(seconds: float) -> int:
    return round(seconds * 1e6)
