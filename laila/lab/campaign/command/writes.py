"""The writes in a trace of calls, and whether each has taken effect.

An effect is a committed row, not a statement. The database counts the rows in its replies, so no SQL is parsed.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from laila.lab.campaign.calls import ObservedCall
from laila.lab.remote.protocols.base import ROLLBACK_TO, SAVEPOINT

CERTAIN, POSSIBLE, NONE = "certain", "possible", "none"
_SERVER_CLASSES = (
    "08",
    "40",
    "53",
    "57",
    "58",
    "XX",
    "WriteConflict",
    "ExceededTimeLimit",
    "NotWritable",
    "Interrupted",
)
"""The classes of SQLSTATE, and errors of MongoDB, that say nothing about the statement."""


@dataclass(slots=True)
class Write:
    """A call that changes something.

    Attributes:
        effect: CERTAIN, POSSIBLE or NONE.
        was_hit: Whether a fault has hit it, or a later call of its transaction.
        was_cut_off: Whether its connection has ended before its transaction did.
        transaction: A number that only the writes of the same transaction share.
    """

    call: ObservedCall
    effect: str
    was_hit: bool
    was_cut_off: bool = False
    transaction: int = 0

    @property
    def rows(self) -> int:
        """Its rows; 1 in a protocol that has none."""
        return 1 if self.call.rows is None else self.call.rows


class _Connection:
    """The open transaction of one connection."""

    def __init__(self) -> None:
        self.writes: list[Write] = []
        self.savepoints: dict[int, int] = {}
        """How many of the writes came before each."""

    def end(self, number: int, effect: str, *, was_cut_off: bool = False) -> None:
        for write in self.writes:
            write.transaction = number
            if write.effect != NONE:
                write.effect, write.was_cut_off = effect, was_cut_off and effect == NONE
        self.writes, self.savepoints = [], {}


def writes_in(calls: Iterable[ObservedCall]) -> list[Write]:
    """Return the writes among calls that are in order. One in a transaction shares the fate of its COMMIT."""
    writes: list[Write] = []
    connections: dict[tuple[str, int], _Connection] = defaultdict(_Connection)
    numbers = itertools.count(1)
    attempts: dict[int, int] = {}
    for call in calls:
        connection, effect = connections[call.link, call.operation or call.connection], _effect(call)
        if call.operation and _is_retried(call, effect, attempts, writes):
            continue
        if call.position == 1 and not call.operation:  # a new connection may have the number of an old one
            connection.end(next(numbers), NONE, was_cut_off=True)
        is_in_transaction = bool(connection.writes)
        if call.write:
            writes.append(Write(call, effect, was_hit=False))
            connection.writes.append(writes[-1])
        for write in connection.writes if call.effect else ():
            write.was_hit = True
        if call.name == SAVEPOINT:
            connection.savepoints[call.savepoint] = len(connection.writes)
        elif call.name == ROLLBACK_TO and effect != NONE:
            for write in connection.writes[connection.savepoints.get(call.savepoint, 0) :]:
                write.effect = NONE
        if call.uncommitted:
            continue
        if call.context or not is_in_transaction:  # it ends a transaction, or needs none
            is_rollback = "ROLLBACK" in (call.name, call.status)
            connection.end(next(numbers), NONE if is_rollback else effect, was_cut_off=bool(call.effect))
        elif call.end and not call.effect and not call.refused:  # a script has committed
            connection.end(next(numbers), POSSIBLE)
        else:
            connection.end(next(numbers), NONE, was_cut_off=True)
    for connection in connections.values():
        connection.end(next(numbers), NONE, was_cut_off=True)
    return writes


def _is_retried(call: ObservedCall, effect: str, attempts: dict[int, int], writes: list[Write]) -> bool:
    """Whether a call is dealt with, because its server recognizes a retry: MongoDB's writes and COMMITs are.

    `attempts` has the place of each retryable write among the `writes`.
    """
    if (
        call.context
    ):  # a COMMIT that has not arrived leaves its transaction open, whatever becomes of its connection
        return call.effect == "drop request" or not call.end
    if call.uncommitted or not call.write:
        return False
    if (first := attempts.setdefault(call.operation, len(writes))) == len(writes):
        return False
    if writes[first].effect != CERTAIN and effect != NONE:
        writes[first].call, writes[first].effect = call, effect
    return True


def _effect(call: ObservedCall) -> str:
    if call.effect in ("drop request", "fail request") or (call.effect == "hold request" and not call.end):
        return NONE
    if call.effect == "fail reply":
        return CERTAIN
    if call.refused:
        is_statement = call.status.startswith("ERROR ")  # a database does not carry out what it refuses
        return POSSIBLE if is_server_error(call) and not is_statement else NONE
    return CERTAIN if call.end else POSSIBLE


def is_server_error(call: ObservedCall) -> bool:
    """Whether a call has failed in another way than by a refusal of this particular request, such as 404 or 409."""
    if not call.end or call.abandoned:
        return True
    if call.status.startswith("ERROR "):
        return call.status.removeprefix("ERROR ").startswith(_SERVER_CLASSES)
    return call.refused and not call.status.startswith(("4", "status "))
