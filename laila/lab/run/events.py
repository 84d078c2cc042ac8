"""The events of a run in its history, from which the report draws its timeline."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from laila.lab.checkers.verdict import Judgement, Verdict
from laila.lab.drivers.base import Driver, NodeChange
from laila.lab.faults.base import FaultRecord
from laila.lab.history.record import History

_EVENT_KINDS = {NodeChange.STARTED: "up", NodeChange.STOPPED: "down", NodeChange.KILLED: "kill"}


@contextmanager
def noting_node_changes(history: History, driver: Driver) -> Iterator[None]:
    """Record each start, stop and kill of a node during the block, whoever asks the driver for it."""

    def note(node: str, change: NodeChange) -> None:
        history.event(_EVENT_KINDS[change], f"{node} was {change.value}", node=node)

    driver.change_listeners.append(note)
    try:
        yield
    finally:
        driver.change_listeners.remove(note)


def note_fault(history: History, record: FaultRecord) -> None:
    for node in record.nodes:
        history.event("fault", record.spec, node=node, at=max(record.injecting, history.began))


def note_healing(history: History, record: FaultRecord) -> None:
    for node in record.nodes:
        history.event("heal", f"{record.spec} is over", node=node, at=max(record.healed, history.began))


def note_violations(history: History, judgements: Iterable[Judgement]) -> None:
    for judgement in judgements:
        if judgement.verdict is Verdict.ILLEGAL and (why := judgement.why) is not None:
            text = f"{judgement.check}, {judgement.name}: {why.kind}: {why.text}"
            at = history.began + min(why.offender.end, history.now())
            history.event("bad", text, node=why.offender.node, at=at)
