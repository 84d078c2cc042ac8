"""The data that `createTimeline` in page/timeline.js draws: nodes, faults, roles and operations over time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from laila.lab.history import ROLE, ROLE_END
from laila.lab.history.record import HistorySummary
from laila.lab.report.operation_columns import operations
from laila.lab.topology import TEST

_ENDINGS: Mapping[str, str] = {"kill": "killed", "exit": "exited by itself", "down": "stopped"}
"""Events that end a node, with the page's words for them."""
_LIFE = ("up", *_ENDINGS)


def timeline_data(
    events: Sequence[Mapping[str, Any]],
    faults: Iterable[Mapping[str, Any]],
    *,
    nodes: Sequence[str],
    end: float,
    topology: Mapping[str, Any] | None = None,
    history: HistorySummary | None = None,
) -> dict[str, Any]:
    """Return the timeline of a run, which may still be going on. Times are seconds since it began.

    A caller may add `log` to a lane: the address of the node's log, to which the details of a selection link.

    Args:
        events: The events of a history, in any order.
        faults: The faults that have a record, as `FaultRecord.to_dict` gives them. A `fault` event without a record is
            drawn too, until its `heal` event or the end.
        nodes: The names of the nodes.
        end: Where the timeline ends.
        topology: The topology as plain data, which tells applications and extra nodes from the others.
        history: The operations, if there are any.
    """
    events = sorted(events, key=lambda event: event["t"])
    topology = topology or {}
    injected = fault_spans(faults, events, end)
    ops = operations(history or HistorySummary())
    extra = {node["name"]: node.get("label") or "extra" for node in topology.get("extra_nodes", ())}
    named = [*nodes, *(event["node"] for event in events if event.get("node") in extra)]
    named += [node for fault in injected for node in fault["nodes"]] + ops["tables"]["node"]
    named += [event["node"] for event in events if event["what"] == "bad" and event.get("node")]
    test = f"_{TEST}" if TEST in (*nodes, *extra) else TEST
    names = sorted(dict.fromkeys(named), key=lambda name: name != test)
    applications = {node["name"] for node in topology.get("nodes", ()) if node.get("application")}
    peers = [name for name in names if name not in applications]
    lanes = [
        {
            **node_row(name, peers, name in nodes and name in peers, events, end),
            "extra": extra.get(name, ""),
            "application": name in applications,
        }
        for name in names
    ]
    return {
        "end": end,
        "nodes": list(nodes),
        "test": test,
        "lanes": lanes,
        "faults": injected,
        "roles": role_spans(events, end),
        "ops": ops,
    }


# -- faults -------------------------------------------------------------------------------------------------


def fault_spans(
    recorded: Iterable[Mapping[str, Any]], events: Iterable[Mapping[str, Any]], end: float
) -> list[dict[str, Any]]:
    """The faults in chronological order. One without a record has no proof, and is `open` until it is healed."""
    proven = list(recorded)
    unproven: list[dict[str, Any]] = []
    for event in events:
        node = str(event.get("node", ""))
        spec = str(event["text"])
        at = event["t"]
        if event["what"] == "fault" and not any(_same(fault, node, at) for fault in proven):
            times = {"from": at, "injected": at, "to": end, "healed": end, "open": True}
            unproven.append({"spec": spec, "nodes": [node], **times, "proof": "", "proof_of_healing": ""})
        elif event["what"] == "heal":
            for fault in unproven:
                if fault["open"] and fault["nodes"] == [node] and spec.startswith(fault["spec"]):
                    fault |= {"to": at, "healed": at, "open": False}
    return [
        {"open": False, **fault, "label": label(fault["spec"]), "healing": fault["proof_of_healing"]}
        for fault in sorted([*proven, *unproven], key=lambda fault: fault["from"])
    ]


def label(spec: str) -> str:
    """The label of a fault in the picture, without its nodes: `latency ms=200`."""
    return spec.partition("@")[0].replace(":", " ").strip()


def _same(record: Mapping[str, Any], node: str, at: float) -> bool:
    return node in record["nodes"] and bool(record["from"] - 0.01 <= at <= record["healed"] + 0.01)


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
