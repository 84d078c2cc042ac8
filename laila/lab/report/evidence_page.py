"""The data of a run's page: results, skipped parts, faults, explanations of illegal histories, the nodes over time, and
all operations as columns of small numbers: some twenty bytes for each.

All data comes from the facts that the steps stored and from the events of the history. The page only draws it, so the
data can be tested without a browser.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeVar

from laila.lab import idle_links
from laila.lab.checkers.locks import ACQUIRE, tenures
from laila.lab.checkers.operations import FAIL, OK, OUTCOMES, UNKNOWN, Op, in_words, short, shortened
from laila.lab.history import client_errors
from laila.lab.history.record import HistorySummary, Invoked
from laila.lab.report import causes
from laila.lab.report.result import RunResult
from laila.lab.report.run_folder import ENVIRONMENT, HISTORY, JUNIT, RESULT, SavedRun

T = TypeVar("T")
MAX_KEYS = 24
"""Names that are listed for one check."""
MAX_CAUSES = 12
"""Causes that are drawn."""
VERBS: Mapping[str, str] = {"get": "reads", "put": "writes", "cas": "swaps", "list": "lists"}
"""Verbs for operations, as the page shows them; other operations get an s."""
MAX_ERROR_LENGTH = 128
"""The most characters of an error that the page shows."""
TABLES = ("client", "node", "workload", "op", "key")
MAX_EVENTS = 2000
"""The most events that are listed, the last ones."""
_ENDINGS: Mapping[str, str] = {"kill": "killed", "exit": "exited by itself", "down": "stopped"}
"""Events that end a node, with the page's words for them."""
_LIFE = ("up", *_ENDINGS)
MEANING: Mapping[str, str] = {
    "prepare": "The lab could not make the nodes' network, volumes or secrets, so no check ran. The reason is the "
    "engine's or the system's.",
    "start": "A node or the client beside it did not come up. Its own log, linked below, says why.",
    "links": "Every node must list every other one as connected. A missing link means that "
    "a node was not reachable at its advertised address, or that the two did not accept each "
    "other's secret.",
    "lists": "Peering is symmetric: when one node lists another, the other must list it too, whichever "
    "node is asked.",
    "memory": "A node works on another's memory as on its own. A stored value must come back with the same "
    "type and bytes, its owner must see a replacement, and a forgotten entry must be gone.",
    "stranger": "A node that does not know the secret must get no link, must be in no list of peers, and must not "
    "disturb the others.",
    "crash": "A node may die at any moment. Its peers must see that in time, calls in flight must end with "
    "PeerLost, never with a wrong value or a hang, and the links must come back without help.",
    "durable": "An acknowledged write into a durable pool must survive kill -9.",
    "volume": "Nodes can share files only where locks exclude each other and loads see all writes. An UNSAFE volume is "
    "no fault of the nodes: use another volume, or a lock service beside it, as the reason says.",
    "full": "A full volume must refuse writes and keep the old version; when there is room again, writes must succeed.",
    "read-only": "A reader on a read-only mount must be able to load all versions, new ones too, and to change none.",
    "damage": "Changed bytes, versions signed with an unknown key and old versions that were put back must never be "
    "served.",
    "judge-register": "Reads and writes through all nodes must behave as on a single store: no read may give an older "
    "version than an earlier one. A writer that dies at any instruction leaves the old version or the new one, whole.",
    "judge-lock": "Two holders of one lock at the same time overwrite each other's work. The next holder must have a "
    "greater fencing token, so that storage can refuse a late write of a dead one.",
    "judge-registrations": "Every node must list every acknowledged registration.",
    "judge-convergence": "After all faults are healed, replicas must become equal without help.",
    "judge-set": "An acknowledged element must stay on every list. A removed one must not come back, for example "
    "from a node that missed the removal.",
    "judge-transactions": "Transactions must keep the isolation level that the store promises. In a cycle each "
    "transaction must come before the next one, so no order of them explains what they read.",
    "judge-queue": "A consumer must get every acknowledged message, and get it once unless redelivery is allowed.",
    "judge-bank": "A transfer changes two accounts at once. Another total means that a read saw half of one, or that "
    "one overwrote another.",
    "hurt": "Bytes that a disk damaged must never be served, must be found, and must be repaired from other replicas.",
    "missed": "A replica that was away during a save or a forget must not hide the save, nor bring the name back.",
    "members": "A change of the members must bring the next members up to date, and needs quorums of both groups until "
    "then. Else acknowledged saves are lost.",
    "disk": "A replica with an empty disk must not count until it is rebuilt. Else acknowledged saves seem to be gone.",
    "removed": "Every node must see at once that an artifact was created or removed, also with a cache.",
    "alive": "Only the time since an agent's last heartbeat decides whether it is active, not the clock of a machine.",
    "inside": "A node goes on after an unexpected error, but may have dropped the operation. Its log has "
    "the details.",
    "remove": "A run must leave nothing behind. `laila lab gc` removes what is still there.",
}

Facts = Mapping[str, Any]


def page_data(run: SavedRun) -> dict[str, Any]:
    """All data that the page draws. Times are seconds since the run began."""
    result, events, environment = run.result, run.history.events, run.environment
    end = max([result.seconds, *(event["t"] for event in events)])
    injected = faults(result.facts, events, end)
    ops = operations(run.history)
    stranger = str((environment.get("topology") or {}).get("stranger", {}).get("name", "stranger"))
    named = [*result.nodes, *(event["node"] for event in events if event.get("node") == stranger)]
    named += [node for fault in injected for node in fault["nodes"]] + ops["tables"]["node"]
    names = list(dict.fromkeys(named))
    lanes = [
        {**lane(name, names, name in result.nodes, events, end), "stranger": name == stranger}
        for name in names
    ]
    logs = [f"logs/{one['name']}.log" for one in lanes if one["life"] or not one["stranger"]]
    fields = {key: value for key, value in result.to_dict().items() if key != "facts"}
    return {
        "result": fields,
        "when": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(result.started)),
        "end": end,
        "tiles": tiles(result, events),
        "meaning": {
            step.key: MEANING.get(step.key, "") for step in result.steps if step.state in ("failed", "error")
        },
        "checked": checked(result),
        "notChecked": not_checked(result, environment),
        "causes": [_cause_data(one) for one in causes_of(run)[:MAX_CAUSES]],
        "faults": injected,
        "clientErrors": list(map(client_errors.line, result.facts["client_errors"])) if result.errors else [],
        "lanes": lanes,
        "ops": ops,
        "volume": result.facts.get("volume"),
        "damage": result.facts.get("damage", {}).get("cases", []),
        "events": events[-MAX_EVENTS:],
        "environment": environment,
        "files": [
            name for name in (HISTORY, RESULT, ENVIRONMENT, JUNIT, *logs) if (run.path / name).is_file()
        ],
    }


# -- results ------------------------------------------------------------------------------------------------


def checked(result: RunResult) -> list[dict[str, Any]]:
    """One line for each check and verdict, the worst first. Without judgements: the steps that were ok."""
    groups: dict[tuple[str, str], list[Mapping[str, Any]]] = {}
    for one in result.facts.get("judgements", ()):
        groups.setdefault((one["check"], one["verdict"]), []).append(one)
    if not groups:
        return [{"verdict": OK, "check": s.title, "detail": s.detail} for s in result.steps if s.state == OK]
    order = ("illegal", UNKNOWN, OK)
    return [
        _group(*key, groups[key]) for key in sorted(groups, key=lambda key: (order.index(key[1]), key[0]))
    ]


def _group(check: str, verdict: str, judged: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    names = [str(one["name"]) for one in judged if one["name"]]
    return {
        "check": check,
        "verdict": verdict,
        "names": names[:MAX_KEYS],
        "more": max(0, len(names) - MAX_KEYS),
        "operations": sum(one["operations"] for one in judged),
        "violations": sum(one["violations"] for one in judged),
        "detail": next((one["reason"] for one in judged if one["reason"]), ""),
    }


def not_checked(result: RunResult, environment: Mapping[str, Any]) -> list[dict[str, str]]:
    """The skipped parts with reasons: impossible faults, idle links, skipped steps, limits of the driver."""
    faults = result.facts.get("skipped_faults", {})
    found = [{"what": f"the fault {spec}", "why": str(why)} for spec, why in faults.items()]
    found += [{"what": str(text), "why": ""} for text in result.facts.get("spared", ())]
    found += [
        {
            "what": idle_links.describe(kind, links),
            "why": "not covered: the system sent nothing that met the fault",
        }
        for kind, links in result.facts.get(idle_links.FACT, {}).items()
    ]
    describe_operation = "; ".join(f"{spec}: {why}" for spec, why in faults.items())
    skipped = [
        step
        for step in result.steps
        if step.state == "skipped" and (not describe_operation or step.detail != describe_operation)
    ]
    found += [{"what": step.title, "why": step.detail} for step in skipped]
    return found + [
        {"what": str(line), "why": ""} for line in environment.get("not shown by this driver", ())
    ]


# -- faults -------------------------------------------------------------------------------------------------


def faults(facts: Facts, events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """The faults in the order of time. A fault that was still open at the end of the run has no proof."""
    found = list(facts.get("faults", ()))
    open_ones: dict[tuple[str, str], dict[str, Any]] = {}
    for event in events:
        node, spec, at = str(event.get("node", "")), str(event["text"]), event["t"]
        if event["what"] == "fault" and not any(_same(one, node, at) for one in found):
            times = {"from": at, "injected": at, "to": end, "healed": end}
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


def causes_of(run: SavedRun) -> list[dict[str, Any]]:
    """The causes of a run's illegal histories, as `causes.find` gives them."""
    result = run.result
    injected = faults(result.facts, run.history.events, result.seconds)
    return causes.find(result.facts.get("judgements", ()), injected, result.started, run.path / "logs")


def _cause_data(cause: Mapping[str, Any]) -> dict[str, Any]:
    why, rows = cause["why"], []
    for row in why["rows"]:
        same = {name: row[name] for name in ("client", "node", "outcome", "offender")}
        rows.append({**same, "from": row["start"], "to": row["end"], "text": describe_operation(row)})
    return {
        **{name: cause[name] for name in ("at", "node", "client", "fault", "log_title", "log", "count")},
        "title": ", ".join(filter(None, (cause["check"], cause["names"][0]))),
        "kind": why.get("title", why["kind"]),
        "text": why["text"],
        "evidence": why.get("evidence", ""),
        "names": len(cause["names"]),
        "rows": rows,
    }


def describe_operation(row: Mapping[str, Any]) -> str:
    """An operation in a few words: `node1/0 writes 17`, `node2/0 reads nothing`."""
    op, value, result = row["op"], row.get("value"), row.get("result")
    verb = VERBS.get(op, f"{op}es" if op.endswith(("s", "sh", "ch", "x")) else f"{op}s")
    parts = [row["client"], verb, *([format_value(value)] if value is not None else [])]
    if steps := in_words(op, value, result):
        parts, result = [row["client"], steps], None
    if row["outcome"] == FAIL:
        parts.append("(refused)")
    elif row["outcome"] == UNKNOWN:
        parts.append("(no answer)")
    elif result is not None or op in ("read", "get", "dequeue"):
        found = "nothing" if result is None else format_value(result)
        parts.append(found if value is None else f"→ {found}")
    return " ".join(parts)


# -- numbers ------------------------------------------------------------------------------------------------


def tiles(result: RunResult, events: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """The numbers that readers need first."""
    facts, nodes = result.facts, len(result.nodes)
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
    seen = {
        (event["node"], event["peer"])
        for event in events
        if event["what"] == "link" and event["peer"] in result.nodes
    }
    if seen or any(step.key == "links" for step in result.steps):
        found.append(tile(f"{len(seen)} / {nodes * (nodes - 1)}", "directed links shook hands"))
    operations = sum(facts.get("operations", {}).values())
    found.append(tile(f"{operations:,}", "operations of clients"))
    if crash := facts.get("crash"):
        late = max(crash["lost_seen"].values())
        found.append(tile(f"{late:.2f} s", f"until all saw {crash['victim']} die"))
        found.append(tile(f"{crash['healed']:.1f} s", "from its start to all links healed"))
    if "acknowledged" in facts:
        known, lost = facts["acknowledged"], facts.get("lost", 0)
        text = f"of {known:,} acknowledged writes lost" if lost else "acknowledged writes, none lost"
        found.append(tile(f"{lost or known:,}", text, bool(lost)))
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


# -- nodes over time --------------------------------------------------------------------------------------


def lane(
    name: str, names: Sequence[str], member: bool, events: Sequence[Mapping[str, Any]], end: float
) -> dict[str, Any]:
    """One node over time. Its view of its peers is drawn for members only, because a stranger has no peers."""
    own = [event for event in events if event.get("node") == name]
    return {
        "name": name,
        "life": uptime(name, events, end),
        "sees": {peer: peer_spans(name, peer, events, end) for peer in names if member and peer != name},
        "refused": [event["t"] for event in own if event["what"] == "refused"],
        "bad": [[event["t"], event["text"]] for event in own if event["what"] == "bad"],
    }


def uptime(node: str, events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """The times at which the node ran, each with its end (`_ENDINGS`; empty: it still ran at the end of the run).

    An `up` event of a running node starts no new span: the node was only paused.
    """
    own = (event for event in events if event.get("node") == node)
    return _spans(((one["t"], _ENDINGS.get(one["what"], "")) for one in own if one["what"] in _LIFE), end)


def peer_spans(node: str, peer: str, events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """The times at which `node` itself listed `peer` as connected. A span that ended while both ran says `lost`."""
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
        "kind": [_index(kinds, (op.client, op.node, name, op.op, op.key)) for name, op in ops],
        "value": [_index(texts, _argument(op)) for _, op in ops],
        "answer": [_index(texts, _result(op)) for _, op in ops],
        "kinds": [
            [_index(table, field) for table, field in zip(tables.values(), fields, strict=True)]
            for fields in kinds
        ],
        "tables": {name: list(table) for name, table in tables.items()},
        "rows": [row(client, node) for client, node, *_ in kinds],
        "texts": list(texts),
    }


def _argument(op: Op) -> str:
    """The value of an operation. The steps of a transaction have its answer too."""
    return in_words(op.op, op.value, op.result) if op.op in ("txn", "transfer") else format_value(op.value)


def _result(op: Op) -> str:
    return op.error[:MAX_ERROR_LENGTH] if not op.ok else "" if op.op == "txn" else format_value(op.result)


def _holds(history: HistorySummary) -> list[Invoked]:
    """The holds of locks, from an answer to the next release. A sample of the operations does not show them."""
    kept = [*history.succeeded.kept, *history.unsuccessful.kept]
    locked = {workload for workload, op in kept if op.op == ACQUIRE and history.succeeded.every == 1}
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


def format_value(value: Any) -> str:
    """A value as the page shows it: short, and different from other values. Both values of a swap are shown."""
    if value is None:
        return ""
    if isinstance(value, str):
        return short(value)
    if isinstance(value, list) and len(value) == 2 and all(isinstance(one, str) for one in value):
        return f"[{short(value[0])}, {short(value[1])}]"
    return shortened(json.dumps(value, separators=(",", ":"), default=str))


def _index(known: dict[T, int], item: T) -> int:
    """The number of a thing, in the order in which they were first asked for."""
    return known.setdefault(item, len(known))


def _micros(seconds: float) -> int:
    return round(seconds * 1e6)
