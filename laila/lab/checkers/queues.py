"""Queues: every acknowledged message is delivered, and none twice. The order of messages is not judged.

`enqueue` has the message in `value`. `dequeue` has it in `result`, or null when the queue was empty. Every message is
enqueued once. A dequeue with unknown outcome may have taken one message, unless the queue delivers at least once: then
it must deliver that message again. A message may come late, so it is lost only if the clients have waited for it.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter

from laila.lab.checkers.operations import FAIL, UNKNOWN, Op, backwards, plain, said
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each

CHECK = "queue"
LOST = "an acknowledged message is lost"
TWICE = "a message is delivered twice"
PHANTOM = "a message that no client enqueued"
REFUSED = "a message whose enqueue was refused"
EARLY = "a message before its enqueue was begun"


def judge_all(ops: Iterable[Op], redelivery: bool = False, within: float = 0.0) -> list[Judgement]:
    """Judge each key, sorted by key. `redelivery`: the queue delivers at least once, not exactly once. `within`: the
    seconds for which clients wait for a missing message at the end.
    """
    return judge_each(
        CHECK, ops, ("enqueue", "dequeue"), partial(judge, redelivery=redelivery, within=within)
    )


def judge(ops: Sequence[Op], key: str, redelivery: bool = False, within: float = 0.0) -> Judgement:
    """Judge one queue, which is empty at the beginning."""
    ops = sorted(ops, key=attrgetter("end", "start"))
    enqueues, dequeues = ([op for op in ops if op.op == kind] for kind in ("enqueue", "dequeue"))
    sent = {plain(op.value): op for op in enqueues}
    if len(sent) < len(enqueues):
        return conclude(
            CHECK, key, len(ops), reason="a message was enqueued twice, so it may be delivered twice"
        )
    if reason := backwards(ops):
        return conclude(CHECK, key, len(ops), reason=reason)
    deliveries = [op for op in dequeues if op.ok and op.result is not None]
    faults = list(_wrong(deliveries, sent, redelivery))
    count, delivered = len(faults), {plain(op.result) for op in deliveries}
    missing = [op for message, op in sent.items() if op.ok and message not in delivered]
    last = max((op for op in dequeues if op.ok), key=attrgetter("start"), default=None)
    # a trial that ends early is judged too: then its last dequeue is one of the load, and has waited for nothing
    arrivals = [*enqueues, *(op for op in dequeues if redelivery and op.outcome == UNKNOWN)]
    waited = max((op.start for op in arrivals), default=0.0) + within
    due = [op for op in missing if last and last.result is None and max(op.end, waited) < last.start]
    excused = 0 if redelivery else sum(op.outcome == UNKNOWN for op in dequeues)
    loss = None
    if last is not None and len(due) > excused:
        faults.append(loss := _lost(due, last, excused))
        count += len(due) - excused
    if len(due) < len(missing):
        reason = (
            f"the queue was not emptied at the end: {len(missing)} acknowledged messages may still be in it"
        )
    elif not deliveries:
        reason = "no message was delivered"
    return conclude(CHECK, key, len(ops), faults, reason, count=count, loss=loss)


def _wrong(deliveries: Sequence[Op], sent: Mapping[Hashable, Op], redelivery: bool) -> Iterator[Explanation]:
    """Yield the deliveries that must not happen."""
    first: dict[Hashable, Op] = {}
    for op in deliveries:
        message = plain(op.result)
        enqueue, earlier = sent.get(message), first.setdefault(message, op)
        if enqueue is None:
            yield Explanation.of(PHANTOM, f"{said(op)} has a message that no client enqueued", (op,), op)
        elif enqueue.outcome == FAIL:
            yield Explanation.of(REFUSED, f"{said(op)} has the message of {said(enqueue)}", (op, enqueue), op)
        elif op.end < enqueue.start:
            yield Explanation.of(
                EARLY, f"{said(op)} was over before {said(enqueue)} began", (op, enqueue), op
            )
        elif earlier is not op and not redelivery:
            yield Explanation.of(TWICE, f"{said(op)} repeats {said(earlier)}", (enqueue, earlier, op), op)


def _lost(due: Sequence[Op], last: Op, excused: int) -> Explanation:
    text = f"{said(due[0])} was acknowledged, no dequeue gave its message, and the last one is {said(last)}"
    if len(due) > 1:
        text += f"; {len(due)} messages are missing"
    if excused:
        text += f", and dequeues without an answer can have taken only {excused} of them"
    return Explanation.of(LOST, text, (due[0], last), last)
