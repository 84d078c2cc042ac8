"""Faults and node actions that a test performs itself, recorded in the lab's history and in a running trial's."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Protocol

from laila.errors import BadConfig, LabError, LailaError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Pausing
from laila.lab.drivers.interception import Interception
from laila.lab.faults import fault_class, fault_journal, validate_spec
from laila.lab.faults.base import FaultContext, FaultRecord
from laila.lab.faults.roles import IN_ROLE_QUERY
from laila.lab.faults.schedule import FaultSpec, Schedule, schedule
from laila.lab.faults.turn_runner import ScheduledFault, run_turn
from laila.lab.history.record import History
from laila.lab.report.run_folder import HISTORY
from laila.lab.run.events import noting_node_changes

_TRIAL_CALLBACKS = (
    "wait_ready",
    "close_clients",
    "before_kill",
    "expected_exits",
    "holders",
    "writers",
    "set_full_speed",
    "unaffected_volumes",
    "idle",
)
"""The fields of `FaultContext` through which faults interact with the clients of a trial."""


class RunningTrial(Protocol):
    """The part of a `Trial` that manual actions report to."""

    turns: Schedule
    context: FaultContext
    history: History

    def fault_injected(self, record: FaultRecord) -> None: ...
    def wait_for_traffic(self) -> None: ...


class ManualActions:
    """The manual actions of one test. `ready` waits until a node that was started is working."""

    def __init__(
        self, driver: Driver, seed: int, ready: Callable[[str], None], interception: Interception
    ) -> None:
        self.driver = driver
        self.history = History(driver.run.path / HISTORY, driver.passwords)
        """The history of the manual actions. It is copied to the output directory only if the test fails."""
        self._recording = ExitStack()
        self._recording.enter_context(noting_node_changes(self.history, driver))
        self.injected: list[ScheduledFault] = []
        self._stopped: dict[str, FaultRecord] = {}
        """The nodes that the test has killed or paused."""
        self._trial: RunningTrial | None = None
        rng = random.Random(seed)  # noqa: S311  repeatable on purpose
        self.context = FaultContext(
            driver, driver.topology.names, rng, ready, idle=self.idle, interception=interception
        )

    def note(self, what: str, text: str, node: str = "", at: float | None = None) -> None:
        """Add an event to the lab's history."""
        self.history.event(what, text[:300], node=node, at=at)

    def close(self) -> None:
        """Stop the fault agents and close the history."""
        self._recording.close()
        self.context.close_agents()
        self.history.close()

    # -- trials

    @property
    def active_faults(self) -> list[FaultRecord]:
        """The faults that have not been healed."""
        return [record for record in (*self.injected, *self._stopped.values()) if not record.healed]

    def idle(self) -> set[str]:
        """Return the nodes that the test currently keeps stopped or paused."""
        return {node for record in self.active_faults for node in record.idle}

    @contextmanager
    def during(self, trial: RunningTrial) -> Iterator[None]:
        """Report the active faults, and those injected inside the block, to a trial. It shares the lab's proxies."""
        trial.context.interception = self.context.interception
        self.prepare(trial.turns)
        for record in self.active_faults:
            trial.fault_injected(record)
        before = {name: getattr(self.context, name) for name in _TRIAL_CALLBACKS}
        self._trial = trial
        for name in _TRIAL_CALLBACKS:
            setattr(self.context, name, getattr(trial.context, name))
        try:
            yield
        finally:
            self._trial = None
            for name, own in before.items():
                setattr(self.context, name, own)

    # -- faults

    def validate(self, specs: Sequence[FaultSpec]) -> None:
        """Raise BadConfig for an invalid fault, and LabError for one that is not supported here."""
        for spec in specs:
            validate_spec(self.context, spec)
            if why := fault_class(spec).unsupported_reason(self.driver, spec):
                raise LabError(f"{spec} is not supported here: {why}")

    def prepare(self, turns: Schedule) -> None:
        """Prepare for the supported ones of these faults, before any client connects."""
        for spec in (spec for turn in turns for spec in turn):
            if not (kind := fault_class(spec)).unsupported_reason(self.driver, spec):
                kind.prepare(self.context, spec)

    @contextmanager
    def fault(self, text: str) -> Iterator[list[str]]:
        """Inject faults for the duration of the block, and yield their proofs. See `laila.testing.Lab.fault`."""
        turns = schedule(text)
        if len(turns) != 1 or any(spec.timing.later for spec in turns[0]):
            raise BadConfig(
                f"use lab.run(faults={text!r}) for a sequence of faults; a block takes faults joined by +, "
                "without when, delay and repeat"
            )
        self.validate(turns[0])
        injected: list[ScheduledFault] = []
        begun = False
        try:
            with run_turn(
                self.context, turns[0], partial(self._on_inject, injected=injected), before_heal=self._ending
            ) as records:
                begun = True
                yield [record.proof for record in records]
        except LailaError as error:
            if not begun:
                requested = "+".join(map(str, turns[0]))
                message = str(error)
                self.note("note", message if message.startswith(requested) else f"{requested}: {message}")
            raise
        finally:
            for record in injected:
                for node in record.nodes:
                    self.note("heal", f"{record.spec} is over", node, record.healed)
            self.refresh()
        # The test relies on the faults of enclosing blocks, and their next poll may be too late for a replaced pod.
        for watch in {record.watch for record in self.injected if not record.healed}:
            watch.update()

    def refresh(self) -> None:
        """End kill and pause faults on running nodes, since healing a fault starts its nodes whoever stopped them."""
        for name in [name for name in self._stopped if self.driver.state(name) is NodeState.RUNNING]:
            with self._resuming(name, "it is running again"):
                pass

    def _ending(self, records: Sequence[ScheduledFault]) -> None:
        if trial := self._trial:
            trial.wait_for_traffic()

    def _on_inject(self, record: ScheduledFault, injected: list[ScheduledFault]) -> None:
        """Record a fault, unless it could not be injected."""
        if record.entry is not None:
            injected.append(record)
            self.injected.append(record)
            for node in record.nodes:
                self.note("fault", record.spec, node, record.injecting)
            if trial := self._trial:
                trial.fault_injected(record)

    # -- nodes

    def note_command(self, name: str, text: str) -> None:
        """Record a command that the test runs on a node."""
        if IN_ROLE_QUERY.get():
            return
        self.note("note", text, name)
        if trial := self._trial:
            trial.history.event("note", text[:300], node=name)

    def kill(self, name: str) -> None:
        self.note("note", "killed by the test", name)
        with self._stopping(name, "kill", "killed by the test"):
            self.context.close_clients(name)
            self.driver.kill(name)

    def pause(self, name: str) -> None:
        self.note("note", "paused by the test", name)
        with self._stopping(name, "pause", "paused by the test"):
            self.driver.require(Pausing).pause(name)

    def start(self, name: str) -> None:
        self.note("note", "started by the test", name)
        with self._resuming(name, "started by the test"):
            self.driver.start(name)
            if name not in fault_journal.affected(self.driver.run, fault_journal.KEEP_UNREADY):
                self.context.wait_ready(name)

    def resume(self, name: str) -> None:
        self.note("note", "resumed by the test", name)
        with self._resuming(name, "resumed by the test"):
            self.driver.require(Pausing).resume(name)

    @contextmanager
    def _stopping(self, name: str, kind: str, proof: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        with self._resuming(name, proof):  # a paused node can be killed
            record = FaultRecord(f"{kind}@{name}", kind, (name,), began, time.monotonic(), idle=(name,))
        record.proof = proof
        self._stopped[name] = record
        if trial := self._trial:
            trial.fault_injected(record)

    @contextmanager
    def _resuming(self, name: str, proof: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        if record := self._stopped.pop(name, None):
            record.healing = began
            record.healed = time.monotonic()
            record.proof_of_healing = proof
