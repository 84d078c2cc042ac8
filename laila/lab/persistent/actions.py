"""What a user does to a persistent lab, by a command or on its page: inject a fault, heal it, and start a service."""

from __future__ import annotations

import random
import secrets
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from laila.errors import BadConfig, LabError
from laila.lab import faults
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Unsupported
from laila.lab.drivers.services import Services
from laila.lab.faults import fault_journal, healing
from laila.lab.faults.base import FaultContext
from laila.lab.faults.fault_journal import JournalEntry
from laila.lab.faults.restarts import Follower, RestartWatch, start_ids
from laila.lab.faults.roles import Roles
from laila.lab.faults.schedule import HOOK, LONGEST, FaultSpec
from laila.lab.persistent import recorder
from laila.lab.persistent.event_log import FAULT, EventLog


def parse_fault(text: str, seconds: float | None) -> tuple[FaultSpec, float | None]:
    """Return a fault, and its duration if it heals by itself. Raises BadConfig."""
    spec = FaultSpec.parse(text)
    if seconds is not None and not seconds > 0:
        raise BadConfig(f"--for must be greater than 0, not {seconds:g}")
    if seconds is not None and seconds > LONGEST:
        raise BadConfig(f"--for must be at most {LONGEST:g} seconds, not {seconds:g}")
    if spec.timing.later or spec.timing.until:
        raise BadConfig(
            f"{spec}: when, delay, until and repeat can only be used with `laila lab check --faults`"
        )
    if seconds and spec.timing.lasts:
        raise BadConfig(f"{spec} already has a duration; omit --for")
    return spec, seconds or spec.timing.lasts or None


def inject(
    driver: Driver, spec: FaultSpec, seconds: float | None, seed: int | None = None
) -> tuple[JournalEntry, str]:
    """Inject and prove a fault that outlives this process, and return its journal entry and the proof.

    Raises BadConfig, FaultHadNoEffect after undoing the fault, or LabError if it is not supported here.
    """
    if seed is None:
        seed = secrets.randbelow(1 << 31)
    context = _context(driver, seed)
    faults.validate_spec(context, spec)
    with _reapplying_faults(driver):
        return _inject_persistent(driver, seed, Roles(context).resolved(spec), seconds)


def heal(driver: Driver, ids: Sequence[str] = ()) -> list[str]:
    """Heal the faults with these ids, or all, and return them. Raises BadConfig for an unknown id, and LabError."""
    active = {entry.id: entry.spec for entry in fault_journal.open_entries(driver.run)}
    if unknown := [id for id in ids if id not in active]:
        raise BadConfig(
            f"no active fault has the id {unknown[0]!r}; active faults: {', '.join(active) or 'none'}"
        )
    with _reapplying_faults(driver, exclude=ids or active):
        left = healing.heal_all(driver, ids or None)
    EventLog(driver.run).note_healed()
    if left:
        raise LabError(f"could not undo {'; '.join(left)}")
    return [active[id] for id in ids or active]


def start(driver: Driver, name: str) -> bool:
    """Start a node or a service, and wait until it is up. Returns False if it was running. Raises LabError."""
    if name not in driver.topology.names:
        return _start_service(driver, name)
    state = driver.state(name)
    if state is NodeState.RUNNING:
        return False
    if fault := fault_journal.affected(driver.run, (*fault_journal.KEEP_DOWN, "pause")).get(name):
        raise LabError(f"the fault {fault} keeps {name} down; heal it with `laila lab fault heal`")
    if state is NodeState.PAUSED:
        raise LabError(f"{name} has not stopped, but was paused outside the lab; resume it in the same way")
    with _reapplying_faults(driver):
        driver.start(name)
    if not fault_journal.open_entries(driver.run):  # a fault may keep it from becoming ready
        driver.wait_ready(name)
    return True


def _start_service(driver: Driver, name: str) -> bool:
    others = {}
    with suppress(Unsupported):
        others = {service.name: service for service in driver.require(Services).others()}
    if name not in others:
        known = ", ".join([*driver.topology.names, *others])
        raise BadConfig(f"the lab has no node or service {name!r}; it has {known}")
    if others[name].started:
        return False
    driver.require(Services).start(name)
    return True


def _context(driver: Driver, seed: int, until: float = 0.0) -> FaultContext:
    rng = random.Random(seed)  # noqa: S311  repeatable on purpose
    return FaultContext(driver, driver.topology.names, rng, wait_ready=driver.wait_ready, until=until)


@contextmanager
def _reapplying_faults(driver: Driver, exclude: Collection[str] = ()) -> Iterator[None]:
    """Reapply the faults of earlier commands to nodes that have restarted since, or that restart inside the block.

    `exclude` lists the ids of faults that the block heals. Raises LabError if a fault cannot be reapplied.
    """
    watch = RestartWatch(driver, driver.topology.names)
    with ExitStack() as stack:
        for entry in fault_journal.open_entries(driver.run):
            if entry.starts and entry.id not in exclude:
                fault = faults.make(_context(driver, entry.seed, entry.until), FaultSpec.parse(entry.spec))
                fault.id = entry.fault_id
                fault.facts = entry.facts
                watch.add(follower := Follower(fault, entry.starts))
                stack.callback(_hand_over_again, follower, entry)
        with watch.watching():
            watch.update()
            yield
            watch.update()


def _hand_over_again(follower: Follower, entry: JournalEntry) -> None:
    """Make a reapplied fault outlive this command, or undo it if the fault has been healed in the meantime."""
    context = follower.fault.context
    try:
        if follower.gaps and not entry.path.exists():
            follower.fault.undo(context.driver, entry.facts)
        elif follower.starts != entry.starts and entry.path.exists():
            _detach_agents(context)
            entry.hand_over(entry.fault_id, entry.seed, follower.starts)
    finally:
        context.close_agents()
    if follower.error is not None:
        raise LabError(f"{entry.spec} could not be reapplied after a restart; heal it: {follower.error}")


def _detach_agents(context: FaultContext) -> None:
    for agent in context.agents.values():
        if not agent.stale:
            agent.must("detach", seconds=max(0.0, context.until - time.time()))


def _inject_persistent(
    driver: Driver, seed: int, spec: FaultSpec, seconds: float | None
) -> tuple[JournalEntry, str]:
    lasts = seconds or LONGEST
    context = _context(driver, seed, time.time() + lasts)
    fault = faults.make(context, spec)
    if why := fault.unsupported_reason(context.driver, spec):
        raise LabError(f"{spec.kind} is not supported here: {why}")
    log = EventLog(driver.run)
    began = log.now()
    entry = fault_journal.inject(fault, context.until)
    injected = log.now()
    try:
        proof = fault.prove()
        _detach_agents(context)
        entry.hand_over(fault.id, seed, start_ids(driver, context.names))
    except BaseException:
        fault_journal.heal(fault, entry)
        raise
    finally:
        context.close_agents()
    facts = {"id": entry.id, "kind": entry.kind, "nodes": entry.nodes, "injected": injected, "proof": proof}
    log.add(FAULT, entry.spec, t=began, **facts)
    if spec.kind == HOOK:  # nothing is broken
        fault_journal.heal(fault, entry)
        log.note_healed()
    elif seconds is not None:  # not every fault expires on its own
        run = driver.run
        recorder.run_in_background(
            run, "fault", "heal", "--run", run.run_id, "--after", f"{lasts:g}", entry.id
        )
    return entry, proof
