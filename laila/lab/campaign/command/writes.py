"""The writes in a trace of calls, and whether each has taken effect."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from laila.lab.campaign.calls import ObservedCall

CERTAIN, POSSIBLE, NONE = "certain", "possible", "none"


@dataclass(frozen=True, slots=True)
class Write:
    """A call that changes something.

    Attributes:
        effect: CERTAIN, POSSIBLE or NONE.
        was_hit: Whether a fault has hit it, or the end of its transaction.
    """

    call: ObservedCall
    effect: str
    was_hit: bool


def writes_in(calls: Iterable[ObservedCall]) -> list[Write]:
    """Return the writes among calls that are in order. One in a transaction shares the fate of its COMMIT."""
    writes: list[Write] = []
    uncommitted: dict[tuple[str, int], list[Write]] = defaultdict(list)
    for call in calls:
        pending, effect = uncommitted[call.link, call.connection], _effect(call)
        if call.position == 1:  # a new connection may have the number of an old one
            writes += _ended(pending, NONE)
        if call.write:
            pending.append(Write(call, effect, bool(call.effect)))
        if call.uncommitted:
            continue
        if call.context or not pending[: -1 if call.write else None]:  # it ends a transaction, or needs none
            is_rollback = "ROLLBACK" in (call.name, call.status)
            writes += _ended(pending, NONE if is_rollback else effect, was_hit=bool(call.effect))
        else:  # the session has ended in the middle, or a script of several statements has committed
            writes += _ended(pending, POSSIBLE if call.end and not call.effect and not call.refused else NONE)
    writes += [write for pending in uncommitted.values() for write in _ended(pending, NONE)]
    return sorted(writes, key=lambda write: write.call.start)


def _ended(pending: list[Write], effect: str, *, was_hit: bool = False) -> Sequence[Write]:
    ended = [
        replace(write, effect=NONE if write.effect == NONE else effect, was_hit=write.was_hit or was_hit)
        for write in pending
    ]
    pending.clear()
    return ended


def _effect(call: ObservedCall) -> str:
    if call.effect in ("drop request", "fail request") or (call.effect == "hold request" and not call.end):
        return NONE
    if call.effect == "fail reply":
        return CERTAIN
    if call.refused:
        return POSSIBLE if is_server_error(call) else NONE
    return CERTAIN if call.end else POSSIBLE


def is_server_error(call: ObservedCall) -> bool:
    """Whether a call has failed in another way than by a refusal of this particular request, such as 404 or 409."""
    return (
        not call.end
        or call.abandoned
        or (call.refused and not call.status.startswith(("4", "ERROR 2", "status ")))
    )
