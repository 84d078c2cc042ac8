"""Symmetric peering: when A lists B, B lists A, except briefly after a change.

The `result` of `peers` holds the names of the peers that the node considers up. Every node is polled repeatedly. Two
equal responses in a row cover the whole time between them, unless that time is long or a request failed in between. At
the end (operations with the key `closing`), every node must list all others.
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
DOWN = "a link that is down at the end"
DURING = "during"
"""The key of a poll during the run."""
CLOSING = "closing"
"""The key of a final poll."""


@dataclass(frozen=True, slots=True)
class StableSpan:
    """Consecutive equal responses of one node about another, from the end of `first` to the start of `last`."""

    up: bool
    first: Op
    last: Op


def judge(ops: Iterable[Op], grace: float) -> list[Judgement]:
    """Judge all links during the run, and at its end; the two ends may disagree for `grace` seconds."""
    polls = sorted((op for op in ops if op.op == "peers"), key=lambda op: op.start)
    nodes = sorted({op.node for op in polls})
    return [_during(polls, nodes, grace), _at_end([op for op in polls if op.key == CLOSING], nodes)]


def _during(polls: Sequence[Op], nodes: Sequence[str], grace: float) -> Judgement:
    count = sum(op.outcome == OK for op in polls)
    if len(nodes) < 2:
        reason = f"{len(nodes)} nodes were asked for their peers, and a link has two ends"
        return conclude(CHECK, "links", count, reason=reason)
    by_node = {node: [op for op in polls if op.node == node] for node in nodes}
    responses = {node: [op for op in by_node[node] if op.outcome == OK] for node in nodes}
    explanations: list[Explanation] = []
    shared = dict.fromkeys(itertools.combinations(nodes, 2), 0.0)
    hidden = 0
    unproven = []
    for one, other in shared:
        ends = [*_stable_spans(by_node[one], other, grace)], [*_stable_spans(by_node[other], one, grace)]
        for here, there, since, until in _overlaps(*ends):
            shared[one, other] += until - since
            if here.up != there.up and until - since > grace:
                explanations.append(_one_sided(here, there, since, until, grace))
        spans = [
            *_overlaps(*([*_stable_spans(responses[a], b, grace)] for a, b in ((one, other), (other, one))))
        ]
        if gaps := sum(here.up != there.up and until - since > grace for here, there, since, until in spans):
            hidden += gaps
            if sum(until - since for here, there, since, until in spans if here.up == there.up) <= grace:
                unproven.append(f"{one} and {other} disagreed nearly whenever both answered")
    few = [
        f"the two ends of {one} and {other} were observed for only {seconds:.1f} s, and may disagree for {grace:g} s"
        for (one, other), seconds in shared.items()
        if seconds <= grace
    ]
    excuses = excused(f"one-sided links of over {grace:g} s that failed requests interrupted", hidden)
    return conclude(CHECK, "links", count, explanations, next(iter(few + unproven), ""), excuses=excuses)


def _at_end(polls: Sequence[Op], nodes: Sequence[str]) -> Judgement:
    last = {op.node: op for op in polls if op.outcome == OK}
    silent = [node for node in nodes if node not in last]
    if len(nodes) < 2 or silent:
        few = f"{len(nodes)} nodes were asked for their peers, and a link has two ends"
        reason = f"{', '.join(silent)} did not report its peers at the end" if silent else few
        return conclude(CHECK_END, "links", len(last), reason=reason)
    explanations = []
    for node, op in sorted(last.items()):
        if missing := [other for other in nodes if other != node and other not in op.result]:
            when = f"({op.start:.4f} to {op.end:.4f} s)"
            text = f"{node} does not list {', '.join(missing)} {when}, after everything was healed"
            explanations.append(Explanation(DOWN, text, (op,), op))
    return conclude(CHECK_END, "links", len(last), explanations)


def _stable_spans(polls: Sequence[Op], other: str, longest: float) -> Iterator[StableSpan]:
    """Return the spans of equal answers about `other`. A failure, or a gap of over `longest` seconds, ends a span."""
    span: StableSpan | None = None
    for op in polls:
        up = op.outcome == OK and other in op.result
        same = span is not None and op.outcome == OK and up == span.up and op.end - span.last.start <= longest
        if span is not None and not same:
            yield span
        span = (
            None if op.outcome != OK else StableSpan(up, span.first if span is not None and same else op, op)
        )
    if span is not None:
        yield span


def _overlaps(
    one: list[StableSpan], other: list[StableSpan]
) -> Iterator[tuple[StableSpan, StableSpan, float, float]]:
    """Return the pairs of spans of the two ends that overlap in time, each with the start and end of the overlap."""
    here = 0
    there = 0
    while here < len(one) and there < len(other):
        pair = one[here], other[there]
        since = max(span.first.end for span in pair)
        until = min(span.last.start for span in pair)
        if since < until:
            yield *pair, since, until
        if one[here].last.start == until:
            here += 1
        else:
            there += 1


def _one_sided(here: StableSpan, there: StableSpan, since: float, until: float, grace: float) -> Explanation:
    up, down = (here, there) if here.up else (there, here)
    one = up.first.node
    other = down.first.node
    text = (
        f"{one} listed {other} from {since:.2f} to {until:.2f} s, and {other} did not list {one}: "
        f"{until - since:.1f} s, where {grace:g} s are allowed"
    )
    return Explanation.of(ONE_SIDED, text, (up.first, up.last, down.first, down.last), down.last)
