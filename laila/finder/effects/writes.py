"""The effects of a run. In a database they are its changed rows; for any other service they are its writing calls."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from laila.finder.effects.names import general_name
from laila.finder.effects.recording import Background, Recording
from laila.finder.effects.rows import Operation, RowChange
from laila.lab.remote.calls import Call, Hit, Protocol
from laila.lab.remote.protocols.base import REPLY, REQUEST


class Target(NamedTuple):
    """A kind of effect: an operation on a table, or without an operation the name of a call."""

    node: str
    subject: str
    operation: Operation | None = None

    def __str__(self) -> str:
        return f"{self.operation} {self.subject}" if self.operation else self.subject


@dataclass(frozen=True, slots=True, eq=False)
class Effect:
    """A changed row or a writing call.

    Attributes:
        call: The call itself, or the one that has changed the row if the relay has seen it.
        root: The test's request that was waiting for it.
        is_certain: False for a call whose server may or may not have carried it out.
    """

    target: Target
    time: float
    call: Call | None
    root: Call | None
    change: RowChange | None = None
    is_certain: bool = True


def effects_of(recording: Recording, background: Background, patterns: Collection[str]) -> list[Effect]:
    """Return the effects in their order, without those that an idle system has too."""
    effects = []
    for change in recording.changes:
        writer = recording.writers.get(change)
        if not background.explains_change(change, writer):
            root = recording.roots.get(writer) if writer else None
            target = Target(change.node, change.table, change.operation)
            effects.append(Effect(target, recording.time_of(change), writer, root, change))
    for call in recording.calls:
        if call.write and not (call.protocol.has_rows or _had_no_effect(call) or background.explains(call)):
            is_certain = call.succeeded or call.error_in_body or call.hit == Hit("fail", REPLY)
            target = Target(call.target, general_name(call, patterns))
            effects.append(Effect(target, call.start, call, recording.roots.get(call), None, is_certain))
    return sorted(effects, key=lambda effect: effect.time)


def _had_no_effect(call: Call) -> bool:
    if call.hit in (Hit("drop", REQUEST), Hit("fail", REQUEST)):
        return True
    if call.hit == Hit("hold", REQUEST) and not call.end:
        return True
    if call.hit == Hit("fail", REPLY) or call.error_in_body:
        return False
    return call.outcome.is_refusal or (call.protocol is Protocol.SMTP and call.has_error)
