"""After all faults are healed, all nodes hold the same data within a given time.

`digest` has in `result` a digest of each name that the node itself holds. After the last write, every node is asked
again and again. The time starts with the first question.
"""

from __future__ import annotations

from collections.abc import Iterable

from laila.lab.checkers.operations import OK, Op, short
from laila.lab.checkers.verdict import Explanation, Judgement, conclude

CHECK = "convergence"
DIFFERENT = "nodes that do not become equal"
LATE = "nodes that became equal too late"
TOLD = 3
"""The most names that an explanation lists."""


def judge(ops: Iterable[Op], within: float) -> Judgement:
    """Judge the digests of all nodes; `within` is in seconds. Every node that was asked must have answered."""
    asked = [op for op in ops if op.op == "digest"]
    answers = sorted((op for op in asked if op.outcome == OK), key=lambda op: op.start)
    nodes, name = sorted({op.node for op in asked}), "all names"

    def unknown(reason: str) -> Judgement:
        return conclude(CHECK, name, len(answers), reason=reason)

    def illegal(kind: str, text: str, *pair: Op) -> Judgement:
        first, second = sorted(pair, key=lambda op: (op.start, op.end))
        return conclude(CHECK, name, len(answers), [Explanation(kind, text, (first, second), second)])

    if len(nodes) < 2:
        return unknown(f"{len(nodes)} nodes were asked for digests, and it takes two to be equal")
    last = {op.node: op for op in answers}
    if silent := [node for node in nodes if node not in last]:
        return unknown(f"{', '.join(silent)} never reported its digests")
    if not any(op.result for op in last.values()):
        return unknown("no node holds an entry, so their equality proves nothing")
    began = min(op.start for op in asked)
    final = next(iter(last.values()))
    if (other := next((op for op in last.values() if op.result != final.result), None)) is not None:
        if (early := min(op.start for op in last.values()) - began) < within:
            return unknown(
                f"the nodes differ, but were asked for {early:.1f} s only, and have {within:g} s: {_said(final, other)}"
            )
        return illegal(DIFFERENT, f"{within:g} s after all was healed: {_said(final, other)}", final, other)
    late = next((op for op in reversed(answers) if op.result != final.result), None)
    if late is not None and late.start - began > within:
        text = (
            f"after {within:g} s, the time limit for equality, the nodes still differed: {_said(final, late)}"
        )
        return illegal(LATE, text, final, late)
    in_time = {op.node for op in answers if op.result == final.result and op.start - began <= within}
    if unseen := sorted({op.node for op in asked if not op.ok and op.start - began > within} - in_time):
        return unknown(
            f"{', '.join(unseen)} gave no answer after {within:g} s, and may have become equal too late"
        )
    return conclude(CHECK, name, len(answers))


def _said(one: Op, other: Op) -> str:
    names = sorted(
        key for key in one.result.keys() | other.result.keys() if one.result.get(key) != other.result.get(key)
    )
    told = [
        f"{key} is {_short(one, key)} on {one.node} and {_short(other, key)} on {other.node}"
        for key in names[:TOLD]
    ]
    more = f"; {len(names) - TOLD} more names" if len(names) > TOLD else ""
    return "; ".join(told) + more


def _short(op: Op, key: str) -> str:
    return short(op.result[key]) if key in op.result else "nothing"
