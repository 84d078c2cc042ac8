"""The calls of one operation across the services, as the data of a sequence diagram.

Calls belong together if they share an id that few others have, or if a node made one while it served only the other.
That is a guess from the traffic: nothing in the system is instrumented.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from laila.finder.campaign.attempt import Attempt
from laila.lab.remote.calls import Call
from laila.lab.remote.recording import ids_in
from laila.system.grouping import grouped

MAX_CALLS = 14
_MAX_REPEATS = 3
"""The most calls of one name that may share an id, if that id is to identify a single operation."""
_NEIGHBOURS = 2
"""How many calls before and after a broken one on its connection are shown."""
_MAX_GAP = 0.1
"""The longest time in seconds between a broken call and a neighbour that is shown."""
_AFTER_MESSAGE = 0.001
_CANDIDATES = 20
"""How many operations without faults are compared with the broken one."""
_EFFECTS = {
    "drop": "dropped",
    "hold": "held while a node was stopped",
    "delay": "delayed",
    "suspend": "waits",
    "duplicate": "sent twice",
    "copy": "the copy",
    "fail": "replaced by an error",
    "limit": "cut short",
    "slice": "sliced",
    "slow-close": "closed late",
}


def diagrams(attempt: Attempt, undisturbed: Sequence[Call]) -> dict[str, Any]:
    """Return the operation that a violation concerns as `broken`, and one like it without faults as `healthy`."""
    result = attempt.result
    nodes = result.nodes
    hits = [call for call in attempt.calls if call.hit]
    mentioned = {id for why in _first_arguments(attempt) for id in ids_in(why.encode())}
    affected = [call for call in attempt.calls if mentioned.intersection(call.ids)][:1]
    seeds = hits + affected
    if not seeds:  # what a client tried after the fault
        began = result.started + max((fault["to"] for fault in result.faults), default=0.0)
        seeds = [call for call in attempt.calls if call.source not in nodes and call.start > began][:1]
    if not seeds:
        return {}
    broken = _Relations(attempt.calls, nodes).around(seeds)
    outages = [
        {"at": began - broken[0].start, "nodes": fault["nodes"], "text": text}
        for fault in result.faults
        for began, text in _outage(fault, result.started, hits)
    ]
    healthy = most_similar(broken, seeds, undisturbed, nodes)
    return {"broken": rows(broken), "healthy": rows(healthy), "faults": outages}


def _outage(fault: Mapping[str, Any], started: float, hits: Sequence[Call]) -> list[tuple[float, str]]:
    """Return when a fault has affected whole nodes, and its description; nothing if it has hit only a message."""
    if fault["what"].startswith("kill-on-"):
        # The node dies at the message, not when the fault begins to wait.
        signal = "SIGTERM" if "grace=" in fault["spec"] else "SIGKILL"
        held = [call for call in hits if call.was_hit_by("hold")][:1]
        return [
            (max(call.start, call.end) + _AFTER_MESSAGE, f"{signal} to {fault['nodes'][0]}") for call in held
        ]
    if fault["what"].endswith(("-request", "-reply", "duplicate")):
        return []
    return [(started + fault["from"], fault["spec"])]


def as_text(diagram: dict[str, Any]) -> str:
    """Summarize the broken operation in one line: its first call, and those around the fault."""
    if "text" in diagram:
        return str(diagram["text"])
    broken = diagram.get("broken", [])
    marked = [index for index, row in enumerate(broken) if row["effect"]] or [len(broken) - 1]
    parts = []
    for row in (row for index, row in enumerate(broken) if index in (0, *marked[:2], marked[-1] + 1)):
        status = "" if row["status"] == row["label"] else row["status"]
        outcome = f"✘ {row['side']} {row['effect']}" if row["effect"] else status
        parts.append(f"{row['source']}→{row['target']} {row['label']} {outcome}".rstrip())
    return "; ".join(parts)


def _first_arguments(attempt: Attempt) -> list[str]:
    """Return the arguments of the first operation that each violated rule mentions."""
    return [
        json.dumps(judgement.why.operations[0].value, default=str)
        for judgement in attempt.judgements
        if judgement.why
    ]


def most_similar(
    broken: Sequence[Call],
    seeds: Sequence[Call],
    undisturbed: Sequence[Call],
    nodes: Collection[str],
) -> list[Call]:
    """Return the undisturbed operation that has the most calls in common with the broken one.

    An arbitrary one may lack calls, because it overlapped with another or because a link's recording was full.
    """
    wanted = _kinds(broken)
    relations = _Relations(undisturbed, nodes)
    operations = []
    for kind in _kinds(seeds):
        alike = [call for call in undisturbed if (call.link, _label(call)) == kind and not call.empty]
        operations += [relations.around([call]) for call in alike[:_CANDIDATES]]
    return max(
        operations,
        key=lambda calls: (len(wanted & _kinds(calls)), len(_kinds(calls)), -len(calls)),
        default=[],
    )


def _label(call: Call) -> str:
    return call.name or str(call)


def _kinds(calls: Iterable[Call]) -> set[tuple[str, str]]:
    return {(call.link, _label(call)) for call in calls}


class _Relations:
    """Which calls of a trial belong together."""

    def __init__(self, calls: Sequence[Call], nodes: Collection[str]) -> None:
        self._calls = calls
        self._groups = [*_by_id(calls, nodes), *_by_nesting(calls)]

    def around(self, seeds: Sequence[Call]) -> list[Call]:
        """Return the calls that belong to the seeds, in order; the most closely related ones if there are too many."""
        neighbours = [[seed, *(call for call in self._calls if _is_neighbour(call, seed))] for seed in seeds]
        groups = self._groups + neighbours
        reached = dict.fromkeys(seeds)
        while len(reached) < MAX_CALLS:
            more = {
                call for group in groups if not reached.keys().isdisjoint(group) for call in group
            } - reached.keys()
            if not more:
                break
            nearest = sorted(more, key=lambda call: abs(call.start - seeds[0].start))
            reached |= dict.fromkeys(nearest[: MAX_CALLS - len(reached)])
        return sorted(reached, key=lambda call: call.start)


def _by_id(calls: Sequence[Call], nodes: Collection[str]) -> Iterable[list[Call]]:
    """Group the calls that share a rare id. Replies to a test are left out, because they may list all ids."""
    users = grouped(
        (id, call) for call in calls for id in {*call.ids, *(call.reply_ids if call.source in nodes else ())}
    )
    for group in users.values():
        repeats = max(Counter((call.link, _label(call)) for call in group).values())
        if repeats <= _MAX_REPEATS and sum(call.source not in nodes for call in group) <= 1:
            yield group


def _by_nesting(calls: Sequence[Call]) -> Iterable[list[Call]]:
    served = grouped((call.target, call) for call in calls)
    for call in calls:
        parents = [
            parent for parent in served.get(call.source, ()) if parent.start <= call.start <= parent.end
        ]
        if len(parents) == 1:
            yield [call, *parents]


def _is_neighbour(call: Call, seed: Call) -> bool:
    """Whether a call is in the same transaction, as far as that shows: BEGIN and COMMIT have no ids."""
    is_close = abs(call.position - seed.position) <= _NEIGHBOURS and abs(call.start - seed.start) <= _MAX_GAP
    return (call.link, call.connection) == (seed.link, seed.connection) and is_close and bool(seed.context)


def rows(calls: Sequence[Call]) -> list[dict[str, Any]]:
    """Return the rows of a diagram, with times since the first call."""
    return [
        {
            "source": call.source or "others",
            "target": call.target,
            "label": str(call),
            "start": None if call.pushed else round(call.start - calls[0].start, 4),
            "end": round(call.end - calls[0].start, 4) if call.end else None,
            "status": call.status,
            "effect": _EFFECTS[call.hit.action] if call.hit else "",
            "side": call.hit.side if call.hit else "",
        }
        for call in calls
    ]
