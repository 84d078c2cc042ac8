"""Heals the faults of a run from any process, using the facts in its journal."""

from __future__ import annotations

from collections.abc import Sequence

from laila.errors import LailaError
from laila.lab.drivers import interception
from laila.lab.drivers.base import Driver
from laila.lab.faults import fault_class, fault_journal
from laila.lab.faults.base import undo_by_agents
from laila.lab.faults.schedule import FaultSpec


def end(driver: Driver) -> list[str]:
    """Undo all faults and remove the run. Return any leftovers, except for faults on removed nodes.

    The registry keeps the run's record as long as anything is left, so that `laila lab gc` can try again.
    """
    failed = heal_all(driver)
    left = [*(failed + _clear_relays(driver) if driver.borrowed else ()), *driver.remove()]
    if not left:
        driver.run.forget()
    return left


def _clear_relays(driver: Driver) -> list[str]:
    """Remove the rules of relays whose agents were killed, since they redirect to nothing. Returns the failures."""
    from laila.lab.remote import interceptor  # it loads asyncio

    nodes = driver.run.facts.get(interception.FACT, ())
    try:
        for chain in interceptor.CHAINS:
            undo_by_agents(driver, "clear", {node: {"fault": chain} for node in nodes})
    except LailaError as error:
        return [f"the proxies of {', '.join(nodes)}: {error}"]
    return []


def heal_all(driver: Driver, ids: Sequence[str] | None = None) -> list[str]:
    """Undo the faults in this run's journal, newest first: all, or those in `ids`. Returns the failures."""
    left = []
    for entry in reversed(fault_journal.open_entries(driver.run)):
        if ids is not None and entry.id not in ids:
            continue
        try:
            if entry.kind == fault_journal.SCRIPTED:
                fault_journal.undo_scripted(driver, entry.facts)
            else:
                fault_class(FaultSpec(entry.kind)).undo(driver, entry.facts)
        except (LailaError, OSError) as error:
            left.append(f"{entry.spec}: {error}")
        else:
            entry.path.unlink(missing_ok=True)
    return left
