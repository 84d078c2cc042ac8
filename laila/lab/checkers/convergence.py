"""Convergence: once all faults are healed, all nodes must hold the same data within a time limit.

The `result` of `digest` maps each key that the node itself holds to a digest. After the last write, every node is
polled repeatedly. The time limit starts with the first request.
"""

from __future__ import annotations

from collections.abc import Iterable

from laila.lab.checkers.operations import OK, Op, short
from laila.lab.checkers.verdict import Explanation, Judgement, conclude

CHECK = "convergence"
DIFFERENT = "nodes that do not converge"
LATE = "nodes that converged too late"
MAX_LISTED = 3
"""The maximum number of keys in an explanation."""


def judge(ops: Iterable[Op], within: float) -> Judgement:
    """Judge the digests of all nodes; `within` is in seconds. Every node that was asked must have answered."""
    polls = [op for op in ops if op.op == "digest"]
    responses = sorted((op for op in polls if op.outcome == OK), key=lambda op: op.start)
    nodes = sorted({op.node for op in polls})
    name = "all keys"

    def unknown(reason: str) -> Judgement:
        return conclude(CHECK, name, len(responses), reason=reason)

    def illegal(kind: str, text: str, *pair: Op) -> Judgement:
        first, second = sorted(pair, key=lambda op: (op.start, op.end))
        return conclude(CHECK, name, len(responses), [Explanation(kind, text, (first, second), second)])

    if len(nodes) < 2:
        return unknown(f"{len(nodes)} nodes were asked for digests, and a comparison needs at least two")
    last = {op.node: op for op in responses}
    if silent := [node for node in nodes if node not in last]:
        return unknown(f"{', '.join(silent)} never reported its digests")
    if not any(op.result for op in last.values()):
        return unknown("no node holds an entry, so their agreement proves nothing")
    began = min(op.start for op in polls)
    final = next(iter(last.values()))
    if (other := next((op for op in last.values() if op.result != final.result), None)) is not None:
        if (early := min(op.start for op in last.values()) - began) < within:
            return unknown(
                f"the nodes differ, but were polled for only {early:.1f} s of {within:g} s: "
                f"{_differences(final, other)}"
            )
        return illegal(
            DIFFERENT,
            f"{within:g} s after all faults were healed: {_differences(final, other)}",
            final,
            other,
        )
    late = next((op for op in reversed(responses) if op.result != final.result), None)
    if late is not None and late.start - began > within:
        text = f"the nodes still differed after the limit of {within:g} s: {_differences(final, late)}"
        return illegal(LATE, text, final, late)
    in_time = {op.node for op in responses if op.result == final.result and op.start - began <= within}
    if unseen := sorted({op.node for op in polls if not op.ok and op.start - began > within} - in_time):
        return unknown(
            f"{', '.join(unseen)} did not respond after {within:g} s, and may have converged too late"
        )
    return conclude(CHECK, name, len(responses))


def _differences(first: Op, other: Op) -> str:
    names = sorted(
        key
        for key in first.result.keys() | other.result.keys()
        if first.result.get(key) != other.result.get(key)
    )
    listed = [
        f"{key} is {_short(first, key)} on {first.node} and {_short(other, key)} on {other.node}"
        for key in names[:MAX_LISTED]
    ]
    more = f"; {len(names) - MAX_LISTED} more keys" if len(names) > MAX_LISTED else ""
    return "; ".join(listed) + more


def _short(op: Op, key: str) -> str:
    return short(op.result[key]) if key in op.result else "nothing"
