"""Both ends of a link agree: when A lists B, B lists A, except for a short time after a change.

`peers` has in `result` the names of the peers that the node sees as up. Every node is asked again and again. Two equal
answers in a row count for the whole time between them, unless that time is long or a request failed in between. At the
end (operations with the key `closing`) every node must list every other one.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from laila.lab.checkers.operations import OK, Op
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, excused

CHECK = "symmetric peering"
CHECK_END = "all links up"
ONE_SIDED = "one node lists another that does not list it"
DOWN = "a link that is not up in the end"
DURING, CLOSING = "during", "closing"
"""Keys of the operations."""


@dataclass(frozen=True, slots=True)
class TrueSpan:
    """Successive equal answers of one node about another node: from the end of `first` to the start of `last`."""

    up: bool
    first: Op
    last: Op


def judge(ops: Iterable[Op], grace: float) -> list[Judgement]:
    """Judge all links during the run, and at its end; `grace` is for how many seconds the two ends may differ."""
    asked = sorted((op for op in ops if op.op == "peers"), key=lambda op: op.start)
    nodes = sorted({op.node for op in asked})
    return [_during(asked, nodes, grace), _in_the_end([op for op in asked if op.key == CLOSING], nodes)]


def _during(asked: Sequence[Op], nodes: Sequence[str], grace: float) -> Judgement:
    count = sum(op.outcome == OK for op in asked)
    if len(nodes) < 2:
        reason = f"{len(nodes)} nodes were asked for their peers, and a link has two ends"
        return conclude(CHECK, "links", count, reason=reason)
    by_node = {node: [op for op in asked if op.node == node] for node in nodes}
    answers = {node: [op for op in by_node[node] if op.outcome == OK] for node in nodes}
    found: list[Explanation] = []
    shared = dict.fromkeys(itertools.combinations(nodes, 2), 0.0)
    hidden, unproven = 0, []
    for one, other in shared:
        ends = [*_runs(by_node[one], other, grace)], [*_runs(by_node[other], one, grace)]
        for here, there, since, until in _together(*ends):
            shared[one, other] += until - since
            if here.up != there.up and until - since > grace:
                found.append(_one_sided(here, there, since, until, grace))
        spans = [*_together(*([*_runs(answers[a], b, grace)] for a, b in ((one, other), (other, one))))]
        if gaps := sum(here.up != there.up and until - since > grace for here, there, since, until in spans):
            hidden += gaps
            if sum(until - since for here, there, since, until in spans if here.up == there.up) <= grace:
                unproven.append(f"{one} and {other} disagreed nearly whenever both answered")
    few = [
        f"the two ends of {one} and {other} were seen together for {seconds:.1f} s, and may differ for {grace:g} s"
        for (one, other), seconds in shared.items()
        if seconds <= grace
    ]
    excuses = excused(f"one-sided links of over {grace:g} s that failed requests interrupted", hidden)
    return conclude(CHECK, "links", count, found, next(iter(few + unproven), ""), excuses=excuses)


def _in_the_end(asked: Sequence[Op], nodes: Sequence[str]) -> Judgement:
    last = {op.node: op for op in asked if op.outcome == OK}
    silent = [node for node in nodes if node not in last]
    if len(nodes) < 2 or silent:
        few = f"{len(nodes)} nodes were asked for their peers, and a link has two ends"
        reason = f"{', '.join(silent)} did not report its peers at the end" if silent else few
        return conclude(CHECK_END, "links", len(last), reason=reason)
    found = []
    for node, op in sorted(last.items()):
        if missing := [other for other in nodes if other != node and other not in op.result]:
            when = f"({op.start:.4f} to {op.end:.4f} s)"
            text = f"{node} does not list {', '.join(missing)} {when}, after everything was healed"
            found.append(Explanation(DOWN, text, (op,), op))
    return conclude(CHECK_END, "links", len(last), found)


def _runs(asked: Sequence[Op], other: str, longest: float) -> Iterator[TrueSpan]:
    """Return the spans of equal answers about `other`. A failure, or a gap of over `longest` seconds, ends a span."""
    span: TrueSpan | None = None
    for op in asked:
        up = op.outcome == OK and other in op.result
        same = span is not None and op.outcome == OK and up == span.up and op.end - span.last.start <= longest
        if span is not None and not same:
            yield span
        span = None if op.outcome != OK else TrueSpan(up, span.first if span is not None and same else op, op)
    if span is not None:
        yield span


def _together(
    one: list[TrueSpan], other: list[TrueSpan]
) -> Iterator[tuple[TrueSpan, TrueSpan, float, float]]:
    """Return the pairs of spans of the two ends that overlap in time, and since and until when they do."""
    here = there = 0
    while here < len(one) and there < len(other):
        pair = one[here], other[there]
        since, until = max(span.first.end for span in pair), min(span.last.start for span in pair)
        if since < until:
            yield *pair, since, until
        if one[here].last.start == until:
            here += 1
        else:
            there += 1


def _one_sided(here: TrueSpan, there: TrueSpan, since: float, until: float, grace: float) -> Explanation:
    up, down = (here, there) if here.up else (there, here)
    one, other = up.first.node, down.first.node
    text = (
        f"{one} listed {other} from {since:.2f} to {until:.2f} s, and {other} did not list {one}: "
        f"{until - since:.1f} s, of {grace:g} s that are allowed"
    )
    return Explanation.of(ONE_SIDED, text, (up.first, up.last, down.first, down.last), down.last)
