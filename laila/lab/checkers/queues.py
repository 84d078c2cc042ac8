"""Queues: every acknowledged message is delivered, and none twice. The order of messages is not judged.

`enqueue` has the message in `value`. `dequeue` has it in `result`, or null when the queue was empty. Every message is
enqueued once. A dequeue with unknown outcome may have taken one message, unless the queue delivers at least once: then
it must deliver that message again. A message may come late, so it is lost only if the clients have waited for it.

Unanswered dequeues are frequent while a queue is down, which is just when it loses messages. They always prevent an
illegal verdict. But calling every such history unknown would fail a correct queue whenever a kill meets a dequeue. So
these excuses are counted, the queue starts with a backlog, and the verdict is ok only if some message survived each
outage: see `_why_excuse_is_weak`.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from operator import attrgetter

from laila.lab.checkers.operations import FAIL, UNKNOWN, Op, by_value, describe, hashable, invalid_times
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, excused, judge_each
from laila.system.grouping import grouped

CHECK = "queue"
LOST = "an acknowledged message is lost"
TWICE = "a message is delivered twice"
PHANTOM = "a message that no client enqueued"
REFUSED = "a message whose enqueue was refused"
EARLY = "a message delivered before its enqueue began"
IMMEDIATE = 0.5
"""Seconds. If a client's next operation began sooner than this after a dequeue began, that dequeue did not time out."""


def judge_all(ops: Iterable[Op], redelivery: bool = False, within: float = 0.0) -> list[Judgement]:
    """Judge each key, sorted by key.

    With `redelivery`, the queue delivers at least once instead of exactly once. `within` is how many seconds clients
    wait for a missing message at the end.
    """
    return judge_each(
        CHECK, ops, ("enqueue", "dequeue"), partial(judge, redelivery=redelivery, within=within)
    )


def judge(ops: Sequence[Op], key: str, redelivery: bool = False, within: float = 0.0) -> Judgement:
    """Judge one queue, which is initially empty."""
    ops = sorted(ops, key=attrgetter("end", "start"))
    enqueues, dequeues = ([op for op in ops if op.op == kind] for kind in ("enqueue", "dequeue"))
    if (sent := by_value(enqueues)) is None:
        return conclude(
            CHECK, key, len(ops), reason="a message was enqueued twice, so it may be delivered twice"
        )
    if reason := invalid_times(ops):
        return conclude(CHECK, key, len(ops), reason=reason)
    deliveries = [op for op in dequeues if op.ok and op.result is not None]
    violations = list(_invalid_deliveries(deliveries, sent, redelivery))
    count = len(violations)
    delivered = {hashable(op.result) for op in deliveries}
    missing = [op for message, op in sent.items() if op.ok and message not in delivered]
    # the dequeues of one Jepsen drain share their times, and the empty one is the last of them
    last = max((op for op in dequeues if op.ok), key=lambda op: (op.start, op.result is None), default=None)
    # a trial that ends early is judged too: then its last dequeue is one of the load, and has waited for nothing
    arrivals = [*enqueues, *(op for op in dequeues if redelivery and op.outcome == UNKNOWN)]
    waited = max((op.start for op in arrivals), default=0.0) + within
    due = [op for op in missing if last and last.result is None and max(op.end, waited) < last.start]
    unanswered = [op for op in dequeues if op.outcome == UNKNOWN and last and op.start <= last.end]
    takers = 0 if redelivery else len(unanswered)
    loss = None
    if last is not None and len(due) > takers:
        violations.append(loss := _lost(due, last, takers))
        count += len(due) - takers
    if len(due) < len(missing):
        reason = (
            f"the queue was not drained at the end: {len(missing)} acknowledged messages may still be in it"
        )
    elif not deliveries:
        reason = "no message was delivered"
    elif due and not violations:
        reason = _why_excuse_is_weak(
            ops, due, unanswered, [(sent[hashable(op.result)], op) for op in deliveries]
        )
    excuses = excused("missing messages that unanswered dequeues may have taken", len(due))
    return conclude(
        CHECK,
        key,
        len(ops),
        violations,
        reason,
        count=count,
        loss=loss,
        excuses=excuses,
        affected=due if loss else (),
    )


def _why_excuse_is_weak(
    ops: Sequence[Op], missing: Sequence[Op], unanswered: Sequence[Op], delivered: Sequence[tuple[Op, Op]]
) -> str:
    """Return why the unanswered dequeues are too weak an excuse for the missing messages; empty if they are not.

    `delivered` has the enqueue and the dequeue of each delivery.
    """
    advice = "make the client report `fail` when it has sent nothing"
    if (error := _outage_without_survivor(ops, missing, delivered)) is not None:
        return f"the queue may have lost all its messages at {error.start:.4f} s, when an operation failed; {advice}"
    plausible = len({id(op) for op in unanswered} - {id(op) for op in _repeated_errors(ops)})
    if plausible < len(missing):
        return (
            f"of {len(unanswered):,} unanswered dequeues, all but {plausible:,} failed immediately "
            "after another error, "
            f"and probably took nothing; {advice}"
        )
    return ""


def _outage_without_survivor(
    ops: Sequence[Op], missing: Sequence[Op], delivered: Sequence[tuple[Op, Op]]
) -> Op | None:
    """Return an operation that failed while a missing message may have been in the queue, and no delivered one was."""
    intervals = sorted((enqueue.end, dequeue.start) for enqueue, dequeue in delivered)
    latest = [-math.inf, *accumulate((until for _, until in intervals), max)]
    since = min(op.start for op in missing)
    errors = sorted((op for op in ops if not op.ok and op.start >= since), key=attrgetter("start"))
    # after the last enqueue the clients empty the queue on purpose, so further errors there show nothing
    until = max(op.start for op in ops if op.op == "enqueue")
    errors[1:] = [op for op in errors[1:] if op.start <= until]
    return next((op for op in errors if latest[bisect.bisect_left(intervals, (op.start,))] <= op.start), None)


def _repeated_errors(ops: Sequence[Op]) -> Iterator[Op]:
    """Yield the operations that followed an error of their client and ended at once, as when a server is down."""
    # after an unknown outcome, NAME continues as NAME#1
    clients = grouped((op.client.partition("#")[0], op) for op in sorted(ops, key=attrgetter("start")))
    for own in clients.values():
        for before, op, after in zip(own, own[1:], own[2:], strict=False):
            if not before.ok and after.start - op.start < IMMEDIATE:
                yield op


def _invalid_deliveries(
    deliveries: Sequence[Op], sent: Mapping[Hashable, Op], redelivery: bool
) -> Iterator[Explanation]:
    """Yield the deliveries that must not happen."""
    first: dict[Hashable, Op] = {}
    for op in deliveries:
        message = hashable(op.result)
        enqueue = sent.get(message)
        earlier = first.setdefault(message, op)
        if enqueue is None:
            yield Explanation.of(PHANTOM, f"{describe(op)} has a message that no client enqueued", (op,), op)
        elif enqueue.outcome == FAIL:
            yield Explanation.of(
                REFUSED, f"{describe(op)} has the message of {describe(enqueue)}", (op, enqueue), op
            )
        elif op.end < enqueue.start:
            yield Explanation.of(
                EARLY, f"{describe(op)} ended before {describe(enqueue)} began", (op, enqueue), op
            )
        elif earlier is not op and not redelivery:
            yield Explanation.of(
                TWICE, f"{describe(op)} repeats {describe(earlier)}", (enqueue, earlier, op), op
            )


def _lost(due: Sequence[Op], last: Op, takers: int) -> Explanation:
    text = f"{describe(due[0])} was acknowledged, no dequeue returned its message, and the last one is {describe(last)}"
    if len(due) > 1:
        text += f"; {len(due)} messages are missing"
    if takers:
        text += f", and unanswered dequeues can have taken only {takers} of them"
    return Explanation.of(LOST, text, (due[0], last), last)
