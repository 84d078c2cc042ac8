"""Faults are healed in any case: at the end of a `broken` block, or by any process from the facts in the journal."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from laila.errors import LabError, LailaError
from laila.lab.drivers.base import Driver
from laila.lab.faults import KINDS, fault_journal, make
from laila.lab.faults.base import Fault, FaultContext, FaultRecord, FaultSpec


@dataclass(slots=True, kw_only=True)
class ScheduledFault(FaultRecord):
    """The record of one fault of a turn, with the fault itself and its entry in the journal."""

    fault: Fault
    entry: fault_journal.JournalEntry | None = None


@contextmanager
def broken(
    context: FaultContext, specs: Sequence[FaultSpec], struck: Callable[[ScheduledFault], None]
) -> Iterator[list[ScheduledFault]]:
    """Break something for the duration of the block. The effect is proven before it, and the healing after it.

    `struck` is called for each fault as soon as its nodes are known, also when it could not be injected. All faults are
    healed, even after an error. Raises FaultHadNoEffect, NotHealed, and LabError when something could not be undone.
    """
    turns: list[ScheduledFault] = []
    try:
        for spec in specs:
            fault = make(context, spec)
            turns.append(turn := ScheduledFault(str(spec), fault.kind, fault.nodes, fault=fault))
            context.tell(f"{spec} strikes {', '.join(fault.nodes)}")
            turn.injecting = time.monotonic()
            try:
                turn.entry = fault_journal.inject(fault)
            finally:  # some faults choose their nodes only then
                turn.nodes = fault.nodes
                struck(turn)
            turn.injected = time.monotonic()
        for turn in turns:
            turn.proof = turn.fault.prove()
            context.tell(f"{turn.fault.spec}: {turn.proof}")
        yield turns
    except BaseException as problem:
        for trouble in _heal(turns):
            problem.add_note(f"could not undo a fault: {trouble}")
        raise
    if troubles := _heal(turns):
        raise LabError(f"could not undo a fault: {troubles[0]}") from troubles[0]
    for turn in reversed(turns):
        turn.proof_of_healing = turn.fault.prove_healed()


def _heal(turns: Sequence[ScheduledFault]) -> list[LailaError]:
    """Heal all faults, even when some fail. Returns the errors."""
    troubles = []
    for turn in reversed(turns):
        turn.healing = time.monotonic()
        try:
            if turn.entry is not None:
                fault_journal.heal(turn.fault, turn.entry)
        except LailaError as error:
            troubles.append(error)
    return troubles


def end(driver: Driver) -> list[str]:
    """Undo all faults and remove the run. Returns what is left of both, without faults on removed nodes.

    The registry keeps the run's record while something is left, so that `laila lab gc` can try again.
    """
    failed = heal_all(driver)
    left = [*(failed if driver.guest else ()), *driver.remove()]
    if not left:
        driver.run.forget()
    return left


def heal_all(driver: Driver, ids: Sequence[str] | None = None) -> list[str]:
    """Undo the faults in this run's journal, newest first: all, or those in `ids`. Returns the failures."""
    left = []
    for entry in reversed(fault_journal.open_entries(driver.run)):
        if ids is not None and entry.id not in ids:
            continue
        try:
            KINDS[entry.kind].undo(driver, entry.facts)
        except (LailaError, OSError) as error:
            left.append(f"{entry.spec}: {error}")
        else:
            entry.path.unlink(missing_ok=True)
    return left
