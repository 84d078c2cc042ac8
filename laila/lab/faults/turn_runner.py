"""One turn of a schedule: its faults begin, overlap, repeat and end as their timing says, and are always healed.

One thread does everything, in the order in which it is due, so that no proof runs during another injection. All times
are therefore lower bounds. Faults that are due together are all injected before the first is proven. The healing of a
fault is proven only when no fault of the turn is active, because another fault may still cut the same links. Only then
must a restarted node of another system be ready, because its health check may need a quorum.

An active fault is reapplied when its nodes restart (`restarts`), and is proven again before it is healed.

A fault that is gone at its end is an error, and is not injected again: there is no way to know when it disappeared.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

from laila.errors import LabError, LailaError
from laila.lab.drivers.base import NodeState
from laila.lab.faults import fault_class, fault_journal, make
from laila.lab.faults.base import (
    Fault,
    FaultContext,
    FaultHadNoEffect,
    FaultRecord,
    NodeFault,
    Unrecovered,
    start_exited,
)
from laila.lab.faults.damage import Damage, resume_if_paused
from laila.lab.faults.restarts import Follower, RestartWatch, start_ids
from laila.lab.faults.roles import NEW, POLL_INTERVAL, Roles, timeout_of
from laila.lab.faults.schedule import ALL, HEALED, HOOK, FaultSpec

_PROOF_ATTEMPTS = 3
"""How many times a proof is tried, if nodes exit or restart during it."""


@dataclass(slots=True, kw_only=True)
class ScheduledFault(FaultRecord):
    """The record of one fault of a turn, with the fault itself and its entry in the journal."""

    fault: Fault
    follower: Follower
    watch: RestartWatch
    entry: fault_journal.JournalEntry | None = None

    def count_traffic(self) -> None:
        if not self.proof or self.healing:
            return
        try:
            self.traffic = self.fault.traffic()
        except LabError:
            if not self.healing:  # otherwise another thread has just counted and healed it
                raise

    def prove_again(self) -> None:
        if self.entry is None or not self.proof or self.healing:
            return
        try:
            measured = self.despite_restarts(partial(self._measure, self.entry))
        except LabError as error:
            if self.healing:  # another thread has just proven and healed it
                return
            why = str(error).removeprefix(f"{self.fault.spec}: ")
            self.lost = True
            self.last_proof = f"NOT PROVEN at its end: {why}"
            self.miss = error.miss if isinstance(error, FaultHadNoEffect) else None
            raise FaultHadNoEffect(
                f"{self.spec} could not be proven again at its end: {why}", self.miss
            ) from error
        if not self.lost:
            parts = (self.follower.summary(), measured and f"at its end: {measured}")
            self.last_proof = "; ".join(filter(None, parts))
            self.measurements = self.fault.measurements()

    def _measure(self, entry: fault_journal.JournalEntry) -> str:
        self.watch.update()
        if (error := self.follower.error) is not None:
            raise LabError(f"it could not be applied again after a restart: {error}")
        masked = fault_journal.affected(self.fault.driver.run, self.fault.masked_by, entry.id)
        return self.fault.prove_again(masked)

    def despite_restarts(self, prove: Callable[[], str]) -> str:
        """Return a proof. It measures from the nodes, so it is tried again if one exits or restarts meanwhile."""
        driver = self.fault.driver
        names = self.fault.context.names
        for _ in range(_PROOF_ATTEMPTS - 1):
            starts = start_ids(driver, names)
            try:
                return prove()
            except LabError:
                if start_ids(driver, names) == starts:
                    raise
            self.watch.update()
        return prove()


@contextmanager
def run_turn(
    context: FaultContext,
    specs: Sequence[FaultSpec],
    on_inject: Callable[[ScheduledFault], None] = lambda record: None,
    duration: float = 0.0,
    before_heal: Callable[[Sequence[ScheduledFault]], None] = lambda records: None,
) -> Iterator[list[ScheduledFault]]:
    """Run a turn. The block runs after its first faults and hooks; the rest of the turn follows the block.

    `on_inject` is called for each fault as soon as its nodes are known, even if it could not be injected. `duration` is
    the length in seconds of faults without `for`. `before_heal` is called with faults before they are healed, and may
    wait. All faults are healed, even after an error. Raises FaultHadNoEffect, Unrecovered when an event does not
    occur, and LabError when a hook fails or something could not be undone.
    """
    watch = RestartWatch(context.driver, context.names)
    turn = _Turn(context, on_inject, duration, before_heal, Roles(context), watch)
    try:
        with watch.watching():
            turn.begin([spec for spec in specs if spec.timing.when != HEALED])
            yield turn.records
            turn.finish()
            turn.begin([spec for spec in specs if spec.timing.when == HEALED])
            turn.finish()
    except BaseException as failure:
        for error in turn.undo(turn.active_faults):
            failure.add_note(f"could not undo a fault: {error}")
        raise


@dataclass(slots=True, eq=False)
class _Wait:
    """The wait for the beginning of a fault, or for its end: for an event, if there is one, and then for `seconds`."""

    spec: FaultSpec
    times: int
    """How many more times the fault will be injected."""
    seconds: float
    event: str = ""
    known: frozenset[str] = frozenset()
    """The nodes that do not count for the event, because they had the role before."""
    since: float = 0.0
    record: ScheduledFault | None = None
    """The fault that ends; None for one that begins."""

    @property
    def due(self) -> float:
        return math.inf if self.event else self.since + self.seconds


@dataclass(slots=True)
class _Turn:
    context: FaultContext
    on_inject: Callable[[ScheduledFault], None]
    duration: float
    before_heal: Callable[[Sequence[ScheduledFault]], None]
    roles: Roles
    watch: RestartWatch
    records: list[ScheduledFault] = field(default_factory=list)
    _waits: list[_Wait] = field(default_factory=list)
    _started: list[str] = field(default_factory=list)
    """The nodes that a healing has started, until they are ready."""
    _holders: dict[str, frozenset[str]] = field(default_factory=dict)
    """For the role of each event `new-ROLE`, the last nodes that had it when a wait began."""

    @property
    def active_faults(self) -> list[ScheduledFault]:
        return [record for record in self.records if not record.healing]

    def begin(self, specs: Sequence[FaultSpec]) -> None:
        """Inject the faults and run the hooks that have no delay. The delays of the others count from that point."""
        self.roles.forget()
        waits = [self._baseline(spec, spec.timing.repeat) for spec in specs]
        for spec in specs:  # now, while the role is not vacant
            self._known(spec, spec.timing.until)
        first = [wait for wait in waits if not wait.event and not wait.seconds]
        since = self._inject([wait for wait in first if wait.spec.kind != HOOK])
        for wait in waits:
            wait.since = since
            if wait not in first:
                self._waits.append(wait)
            elif wait.spec.kind == HOOK:
                self.roles.forget()
                self._inject([wait])

    def finish(self) -> None:
        """Run everything that is due, until nothing is waiting. Faults without their own end time then end."""
        while self._waits:
            self._poll_events()
            first = min(self._waits, key=lambda wait: (wait.due, wait.spec.kind == HOOK))
            if (left := first.due - time.monotonic()) > 0:
                time.sleep(min(left, POLL_INTERVAL))
            elif first.record is not None:
                self._end(self._take(lambda wait: wait.record is not None, first))
            elif first.spec.kind == HOOK:  # alone, because it may change what the next one finds
                self._waits.remove(first)
                self._inject([first])
            else:
                self._inject(self._take(lambda wait: wait.record is None and wait.spec.kind != HOOK, first))
        if active_faults := self.active_faults:
            if not all(record.fault.momentary for record in active_faults):
                time.sleep(max(0.0, self.records[-1].injected + self.duration - time.monotonic()))
            self._heal(active_faults)

    def _take(self, alike: Callable[[_Wait], bool], first: _Wait) -> list[_Wait]:
        """Remove the waits that are due together with the first."""
        taken = [wait for wait in self._waits if wait.due == first.due and alike(wait)]
        self._waits = [wait for wait in self._waits if wait not in taken]
        return taken

    # -- events

    def _baseline(self, spec: FaultSpec, times: int) -> _Wait:
        event = "" if spec.timing.when == HEALED else spec.timing.when
        return _Wait(spec, times, spec.timing.delay, event, self._known(spec, event))

    def _known(self, spec: FaultSpec, event: str) -> frozenset[str]:
        """Return the nodes that have, or last had, the role of `new-ROLE`.

        The first time, some node must have it, or else the old leader could count as new.
        """
        if (role := event.removeprefix(NEW)) == event:
            return frozenset()
        now = self.roles.holders(role) if role in self._holders else self.roles.need(role, spec)
        self._holders[role] = frozenset(now) or self._holders[role]
        return self._holders[role]

    def _poll_events(self) -> None:
        """Start the delays of waits whose event has occurred. Raises Unrecovered if an event takes too long."""
        self.roles.forget()
        asked = time.monotonic()
        waiting = [wait for wait in self._waits if wait.event]
        holders = [frozenset(self.roles.holders(wait.event.removeprefix(NEW))) for wait in waiting]
        now = time.monotonic()
        for wait, nodes in zip(waiting, holders, strict=True):
            role = wait.event.removeprefix(NEW)
            if new := sorted(nodes - wait.known):
                text = f"{new[0]} had the role {role} within {now - wait.since:.1f} s"
                self.context.progress(f"{wait.spec}: {text}")
                if wait.record is not None:
                    wait.record.proof += f"; {text}"
                wait.event = ""
                wait.since = now
            elif asked > wait.since + (timeout := timeout_of(self.context, wait.spec)):
                nobody = "no other node" if wait.known else "no node"
                raise Unrecovered(
                    f"{wait.spec}: {nobody} took the role {role} within {timeout:g} s "
                    f"({self.roles.answers(role)})"
                )
            elif len(wait.known) > 1:  # a deposed leader has stepped down, and may be elected again
                wait.known = wait.known & (nodes | self._affected) or wait.known

    # -- faults

    @property
    def _affected(self) -> set[str]:
        return {node for record in self.active_faults if record.kind != HOOK for node in record.nodes}

    def _rank(self, wait: _Wait, taken: Sequence[FaultSpec], node: str) -> tuple[bool, bool, float]:
        """The order of the nodes that have a role: a deposed leader may still claim it alongside its successor."""
        busy = node in self._affected or any(node in group for spec in taken for group in spec.groups)
        return node in wait.known, busy, self.context.last_injected.get(node, -math.inf)

    def _inject(self, due: Sequence[_Wait]) -> float:
        """Inject faults together, and prove them. Returns the time from which all of them had an effect.

        While a fault is active, a fault whose role is vacant waits for it, and the rest of the turn continues.
        """
        waits: list[_Wait] = []
        specs: list[FaultSpec] = []
        for wait in due:  # all roles are queried before any of them changes
            if self._affected and (role := self.roles.vacant(wait.spec)):
                self._waits.append(_Wait(wait.spec, wait.times, 0.0, role, since=time.monotonic()))
            else:
                waits.append(wait)
                specs.append(self.roles.resolved(wait.spec, partial(self._rank, wait, specs)))
        ends = [self._until(wait) for wait in waits]
        for place, (end, spec) in enumerate(zip(ends, specs, strict=True)):
            end.record = self._inject_one(str(end.spec), spec, specs[place + 1 :])
        since = time.monotonic()
        for end, record in zip(ends, self.records[len(self.records) - len(ends) :], strict=True):
            record.proof = record.despite_restarts(record.fault.prove)
            self.context.progress(f"{record.spec}: {record.proof}")
            end.since = since
            timing = end.spec.timing
            if record.fault.momentary:
                end.seconds = timing.lasts
            if timing.lasts or timing.until or timing.repeat > 1 or end.spec.kind == HOOK:
                self._waits.append(end)
        return since

    def _until(self, before: _Wait) -> _Wait:
        spec = before.spec
        timing = before.spec.timing
        seconds = timing.lasts or (0.0 if spec.kind == HOOK else self.duration)
        return _Wait(spec, before.times - 1, seconds, timing.until, self._known(spec, timing.until))

    def _before_kill(self, following: Sequence[FaultSpec], paused: list[str], node: str) -> None:
        """Time a node's death so that it has the files that a fault right after the kill will damage."""
        for spec in following:
            kind = fault_class(spec)
            named = any({node, ALL} & set(group) for group in spec.groups)
            if issubclass(kind, Damage) and named and self.context.driver.state(node) is NodeState.RUNNING:
                paused.append(node)
                kind(self.context, spec).pause_with_files(node)
        self.context.before_kill(node)

    def _inject_one(self, text: str, spec: FaultSpec, following: Sequence[FaultSpec]) -> ScheduledFault:
        paused: list[str] = []
        before_kill = partial(self._before_kill, following, paused)
        context = replace(
            self.context,
            wait_ready=self._started.append,
            wait_ready_now=self.context.wait_ready,
            before_kill=before_kill,
        )
        fault = make(context, spec)
        follower = Follower(fault, start_ids(self.context.driver, self.context.names))
        record = ScheduledFault(
            text, fault.kind, fault.nodes, fault=fault, follower=follower, watch=self.watch
        )
        self.records.append(record)
        self.context.progress(f"injecting {text} into {', '.join(fault.nodes)}")
        record.injecting = time.monotonic()
        try:
            record.entry = fault_journal.inject(fault)
            self.watch.add(follower)
        finally:  # some faults choose their nodes only then
            record.nodes = fault.nodes
            record.proof = fault.partial_proof
            record.idle = fault.idle
            if spec.kind != HOOK:
                self.context.last_injected |= dict.fromkeys(fault.nodes, record.injecting)
            self.on_inject(record)
            for node in paused:  # the kill may have been interrupted
                resume_if_paused(self.context.driver, node)
        record.injected = time.monotonic()
        return record

    def _end(self, waits: Sequence[_Wait]) -> None:
        self._heal([wait.record for wait in waits if wait.record is not None])
        self.roles.forget()
        for wait in waits:
            if wait.times:
                self._waits.append(again := self._baseline(wait.spec, wait.times))
                again.since = time.monotonic()

    def _heal(self, records: Sequence[ScheduledFault]) -> None:
        damaged = {node for record in records if record.fault.damages_files for node in record.nodes}
        if first := [record for record in records if damaged & set(record.idle)]:
            self._heal(first)  # otherwise these nodes would never run on their damaged files
            time.sleep(self.duration or self.context.driver.topology.durations[0])
            records = [record for record in records if not record.healing]
        if faults := [record for record in records if record.kind != HOOK]:
            self.before_heal(faults)
        for record in faults:
            record.prove_again()
            record.count_traffic()
        if errors := self.undo(records):
            if all(isinstance(error, Unrecovered) for error in errors):
                raise errors[0]
            raise LabError(f"could not undo a fault: {errors[0]}") from errors[0]
        for record in () if self.active_faults else reversed(self.records):
            if not record.proof_of_healing:
                record.proof_of_healing = record.despite_restarts(record.fault.prove_healed)

    def undo(self, records: Sequence[ScheduledFault]) -> list[LailaError]:
        """Heal all these faults, even when some fail, and wait for the nodes that this starts. Returns the errors."""
        errors: list[LailaError] = []
        for record in records:  # first: the healing of one may start a node of another
            self.watch.discard(record.follower)
        for record in reversed(records):
            record.healing = time.monotonic()
            if record.entry is not None:
                _attempt(partial(fault_journal.heal, record.fault, record.entry), errors)
        needs_peers = any(node.needs_peers for node in self.context.driver.topology.nodes)
        later = self._affected and needs_peers and len(self.context.names) > 1
        if not later:
            unready = fault_journal.affected(self.context.driver.run, fault_journal.KEEP_UNREADY)
            for node in dict.fromkeys(self._started):
                if node not in unready:
                    _attempt(partial(self._wait_ready, node), errors)
            self._started.clear()
        healed = time.monotonic()
        for record in records:
            record.healed = healed
        return errors

    def _wait_ready(self, node: str) -> None:
        """Wait for a node to be ready. Raises Unrecovered if it exits although no fault affects it any more."""
        try:
            self._wait_or_start_again(node)
        except LailaError as error:
            if node in self._affected or self.context.driver.state(node) is not NodeState.EXITED:
                raise
            raise Unrecovered(f"{node} does not start again: {error}") from error

    def _wait_or_start_again(self, node: str) -> None:
        """A node that was restarted under its own fault may die of it just after healing, so it is started again."""
        try:
            self.context.wait_ready(node)
        except LailaError:
            healed = [
                record for record in self.records if record.healing and isinstance(record.fault, NodeFault)
            ]
            reinjected = any(name == node for record in healed for name, _ in record.follower.gaps)
            if not (reinjected and start_exited(self.context.driver, [node])):
                raise
            self.context.wait_ready(node)


def _attempt(step: Callable[[], None], errors: list[LailaError]) -> None:
    try:
        step()
    except LailaError as error:
        errors.append(error)
