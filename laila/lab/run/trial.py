"""A trial: clients work, faults are injected in turns, and checkers judge the history.

A trial proves nothing, and so raises an error, if it has too few operations before, during or after a fault, if a node
never completes some kind of operation, if a client gives invalid answers, or if its network faults hit none of the
system's own traffic. Operations are recorded as they complete, so an interrupted trial can be judged too.
"""

from __future__ import annotations

import math
import random
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, NamedTuple

from laila.errors import LabError
from laila.lab.checkers.operations import FAIL, Op
from laila.lab.checkers.verdict import Judgement
from laila.lab.drivers.client_connection import MARGIN
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, FaultRecord, NotServed, Unrecovered
from laila.lab.faults.schedule import FaultSpec, Schedule
from laila.lab.faults.turn_runner import ScheduledFault, run_turn
from laila.lab.history.client_errors import ErrorCounts, in_code
from laila.lab.history.record import History
from laila.lab.report import idle_links
from laila.lab.run.client import Client, ClientFailure, ClientProcess
from laila.lab.run.defects import Defects
from laila.lab.run.events import note_fault, note_healing, note_violations
from laila.lab.run.exits import ExitWatch
from laila.lab.run.pace import Pace
from laila.lab.run.plan import Plan
from laila.lab.run.steps import CheckFailed
from laila.lab.workloads import protocol
from laila.lab.workloads.base import ClientId, Workload
from laila.system.display.formatting import quantity
from laila.system.runtime.concurrency import wait_until
from laila.system.runtime.threads import PollingLock, in_threads

PROGRESS_TIMEOUT = 60.0
"""Seconds to wait for clients to make progress: enough to give up on one that does not start, and start another."""
_IF_SLOW = "; if the system is only slow, raise `heal_within` in `System.thresholds`"
_MIN_OPERATIONS_IN_FAULT = 3
"""The operations that must start during a fault. Few, since a client that waits for a paused node starts no other."""
POLL_INTERVAL = 0.02
_TEARDOWN_TIMEOUT = 2.0
"""Seconds for which a failing teardown is retried."""
RECOVERY_GRACE = 5.0
"""Seconds after a fault in which it may still cause client failures, except for clients that have worked since."""
_SETTLE_ATTEMPTS = 3
"""How many times the settling period may start, if nodes exit during it and their policies restart them."""


class _NodeKind(NamedTuple):
    """One kind of operation of a workload, as the clients of one node run it."""

    node: str
    workload: str
    kind: str


@dataclass(slots=True)
class Trial:
    """Runs workloads while it injects the faults of `turns`, and judges the operations. Times are in seconds."""

    workloads: tuple[Workload, ...]
    turns: Schedule
    context: FaultContext
    history: History
    start: Callable[[Workload, ClientId], Client]
    """Creates a client."""
    exits: ExitWatch
    _: KW_ONLY
    seed: int
    plan: Plan = field(default_factory=Plan)
    """The plan that sets the trial's times, its clients and its other options."""
    client_nodes: Sequence[str] = ()
    """The nodes that get clients unless the plan or the workload places them; by default all."""
    op_timeout: float = 5.0
    warmup: float = 1.0
    """How long the clients work before the first fault."""
    min_operations: int = 10
    """The operations of each workload that must start before, between and after faults."""
    progress_timeout: float = PROGRESS_TIMEOUT
    """The timeout for reaching `min_operations`, for the setup and for the final reads."""
    refusal_timeout: float = 20.0
    """For how long a system may still refuse operations after a turn of faults. Counted from a client's first refusal,
    because on a busy machine a client has taken 20 s to restart.
    """
    short_final_reads: float = 10.0
    """The timeout for the final reads when some of them are known to be impossible."""
    traffic_wait: float = 5.0
    """The most by which a network fault is extended while none has hit the system's traffic. Nodes may exchange only
    heartbeats, laila's every 2 s, and a short fault would miss them by chance.
    """
    run_turn: Callable[..., AbstractContextManager[Sequence[FaultRecord]]] = run_turn
    """Injects and heals the faults of one turn; see `faults.turns.run_turn`."""
    settled: Callable[[], None] = lambda: None
    """Waits until the whole system has recovered."""
    alive: Callable[[str], bool] = lambda node: True
    records_operations: bool = True
    """Whether the history gets the operations. Those of a step's clients are in it already."""
    ops: dict[str, list[Op]] = field(default_factory=lambda: defaultdict(list))
    records: list[FaultRecord] = field(default_factory=list)
    """The scheduled and manual faults that have been injected."""
    judgements: list[Judgement] = field(default_factory=list)
    client_failures: list[ClientFailure] = field(default_factory=list)
    """The times a client exited or hung, or failed to start although its node was running."""
    invalid_answers: list[str] = field(default_factory=list)
    _defects: Defects = field(default_factory=Defects)
    clients: list[ClientProcess] = field(default_factory=list)
    _starts: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """By workload, when each of its operations began. Those of observers are left out."""
    _latest: dict[tuple[str, str, bool], Op] = field(default_factory=dict)
    """By workload and kind: the last operation that succeeded (True), and the last that did not."""
    _completed: set[_NodeKind] = field(default_factory=set)
    """The kinds of operation that have succeeded on each node."""
    _never_completed: dict[_NodeKind, list[Op]] = field(default_factory=dict)
    """The attempts of the kinds of operation that have not succeeded on a node yet."""
    _errors: list[tuple[Op, float]] = field(default_factory=list)
    """The operations that ended with an error, each with the time at which the client learned that."""
    _noted: set[int] = field(default_factory=set)
    """The indexes in `records` of the faults whose healing is already in the history."""
    _lock: PollingLock = field(default_factory=PollingLock)
    _over: threading.Event = field(default_factory=threading.Event)
    _aborted: NotServed | CheckFailed | None = None
    """Why the trial ended early."""
    pace: Pace = field(init=False)

    def __post_init__(self) -> None:
        self.pace = Pace(slows_down=self.plan.brief and bool(self.turns))
        if self.plan.brief and self.turns:  # the faults of earlier trials may have left damage
            self._defects.end_suspicion()

    def run(self) -> None:
        """Run the trial and judge its operations. Afterwards, raises an error if the trial proves nothing."""
        self.clients = list(self._make_clients())
        if self.records_operations:
            for workload in self.workloads:
                self.history.workload(workload.name, workload.settings())
        try:
            with self.exits.watching():
                self._set_up()
                began = time.monotonic()
                with in_threads({client.client_id.name: client.run for client in self.clients}, self._over):
                    try:
                        self._inject_faults(began)
                        incomplete = self._wait_for_every_kind()
                    finally:
                        self.pace.end()
                    for record in self.active_faults:  # manual faults that outlast the trial
                        record.prove_again()
                self._final_reads()
                self._count_traffic()
        finally:
            teardown_errors = self._tear_down()
            for client in self.clients:
                client.close()
            self._note_healed()
            self._judge()
        if self._aborted:
            raise self._aborted
        if lost := [record for record in self.records if record.lost]:
            raise FaultHadNoEffect(f"{lost[0].spec}: {lost[0].last_proof}", lost[0].miss)
        self._check_clients()
        if not self.plan.brief:
            self._check_traffic()
        if incomplete:
            raise LabError(incomplete)
        if teardown_errors:
            raise LabError(teardown_errors[0])

    def proven_faults(self) -> list[dict[str, Any]]:
        """Return the faults whose effect was proven, as JSON for the report."""
        return [record.to_dict(self.history.began) for record in self.records if record.proof]

    def errors_without_faults(self) -> ErrorCounts:
        """Count the errors of the operations that overlapped no fault, except for locks that another client held."""
        errors = ErrorCounts()
        for op, ended in self._errors:
            started = self.history.began + op.start
            if all(ended < record.injecting or 0 < record.healed < started for record in self.records):
                errors.add(op)
        return errors

    def fault_injected(self, record: FaultRecord) -> None:
        """Record a fault, scheduled or manual. Clients need not be served until its `healed` is set."""
        self.records.append(record)
        self._defects.end_suspicion()
        self.pace.restart()
        note_fault(self.history, record)

    @property
    def active_faults(self) -> list[FaultRecord]:
        """The faults that have not been healed."""
        return [record for record in self.records if not record.healed]

    def idle(self) -> set[str]:
        """Return the nodes that faults currently keep stopped or paused."""
        return {node for record in self.active_faults for node in record.idle}

    def wait_for_traffic(self) -> None:
        """Before healing, wait briefly if network faults are active and none has hit the system's traffic yet."""
        wait_until(self._count_traffic, self.traffic_wait, interval=0.2)

    def wait_served(self, phase: str) -> None:
        """Wait until the clients have made progress from now on. Raises LabError, which names the phase."""
        self._wait_for_progress(phase, time.monotonic())

    def holders(self) -> dict[str, tuple[str, int]]:
        """Return the node and pid of each client that currently holds an exclusive lock, by client name."""
        return {
            client.client_id.name: (client.client_id.node, client.pid)
            for client in self.clients
            if client.holding and client.pid
        }

    def writers(self) -> dict[str, tuple[str, int]]:
        """Return the node and pid of each client that has a write in flight, by client name."""
        return {
            client.client_id.name: (client.client_id.node, client.pid)
            for client in self.clients
            if client.writing and client.pid
        }

    def set_full_speed(self, on: bool) -> None:
        """Make all clients skip their pauses, or observe them again."""
        for workload in self.workloads:
            workload.full_speed = on
        self.pace.restart()

    # -- clients

    def _make_clients(self) -> Iterator[ClientProcess]:
        nodes = self.client_nodes or self.context.names
        common = (self._defects, self.alive, self.seed, self.history.began, self.op_timeout, self._over)
        for workload in self.workloads:
            for client_id in workload.client_ids(nodes, self.plan.clients_on, self.plan.clients):
                yield ClientProcess(
                    workload,
                    client_id,
                    self.start,
                    self._sink,
                    self.client_failures,
                    self.invalid_answers,
                    *common,
                    self.pace,
                )

    def _sink(self, workload: Workload, client_id: ClientId, op: Op) -> None:
        if op.node != client_id.node and op.node not in self.context.names:
            self._check_answering_node(op)
        with self._lock:
            self.ops[workload.name].append(op)
            if not client_id.observer:
                self._starts[workload.name].append(op.start)
                self._latest[workload.name, protocol.kind(op), op.ok] = op
                self._count(_NodeKind(client_id.node, workload.name, protocol.kind(op)), op)
        if self.records_operations:
            self.history.invoke(workload.name, op)

    def _count(self, key: _NodeKind, op: Op) -> None:
        if op.ok:
            self._completed.add(key)
            self._never_completed.pop(key, None)
            return
        if key not in self._completed:
            self._never_completed.setdefault(key, []).append(op)
        if not _waits_for_lock(op):
            self._errors.append((op, time.monotonic()))

    def _check_answering_node(self, op: Op) -> None:
        if op.node != self.context.driver.topology.test_name:
            self.invalid_answers.append(
                f"{op.client}: {op.op} names the node {op.node!r}; the nodes are {', '.join(self.context.names)}"
            )

    def _reachable_clients(self) -> list[ClientProcess]:
        """Return the clients whose nodes are not stopped or paused by a fault."""
        idle = self.idle()
        return [
            client
            for client in self.clients
            if client.client_id.observer or client.client_id.node not in idle
        ]

    def _set_up(self) -> None:
        """Run the setup of each workload on one client."""
        affected = {node for record in self.active_faults for node in record.nodes}
        clients = sorted(self._reachable_clients(), key=lambda client: client.client_id.node in affected)
        first = {client.workload.name: client for client in reversed(clients)}
        for name, client in first.items():
            self.context.progress(f"{name}: setting up")
            if not client.once(client.workload.setup, "opening", self.progress_timeout):
                why = f": {client.refusal}" if client.refusal else ""
                raise LabError(
                    f"the workload {name} could not begin on {client.client_id.node}{why}{self._last_failure()}"
                )

    def _tear_down(self) -> list[str]:
        """Run the teardown of each workload on its first client. Returns the errors, so that they hide no others."""
        errors = []
        for name, client in {client.workload.name: client for client in reversed(self.clients)}.items():
            done = not client.workload.needs_teardown
            with suppress(LabError):  # the client has a defect, which `refusal` describes
                done = done or client.once(client.workload.teardown, "teardown", _TEARDOWN_TIMEOUT)
            if not done:
                errors.append(f"the teardown of {name} failed: {client.refusal or 'it did not return'}")
        return errors

    def _final_reads(self) -> None:
        """Run the final reads on all clients in parallel. They find lost data even if the system refuses some clients.

        They are skipped if the clients themselves are broken.
        """
        if self._aborted is not None and not isinstance(self._aborted, Unrecovered | CheckFailed):
            return
        self.context.progress("final reads")
        for workload in self.workloads:
            workload.faults_active = bool(self.active_faults)
        clients = self._reachable_clients()
        best_effort = bool(self._aborted or self.active_faults)
        within = self.short_final_reads if best_effort else self.progress_timeout
        pool = ThreadPoolExecutor(len(clients) or 1)
        try:
            read = pool.map(lambda client: client.once(client.workload.finish, "closing", within), clients)
            failed = [client for client, done in zip(clients, read, strict=True) if not done]
        finally:
            pool.shutdown(wait=False)  # an interrupt must not wait for the reads
        if failed and not best_effort and not self.active_faults:
            self._raise_if_refused(failed, within)
            raise LabError(
                f"{len(failed)} clients could not make their final reads within {within:g} s: "
                f"{', '.join(sorted(client.client_id.name for client in failed)[:4])}{self._last_failure() or _IF_SLOW}"
            )
        if not best_effort and not self.active_faults:
            self.exits.settle(self.progress_timeout)
            self.exits.require_running()

    # -- faults

    def _inject_faults(self, began: float) -> None:
        rng = random.Random(f"{self.seed} turns")  # noqa: S311  repeatable on purpose
        self.context.progress("running without faults")
        self._wait_for_progress("before any fault", began)
        time.sleep(0 if self.plan.brief else self.warmup)
        self._defects.check()  # a rare operation may have had its first turn only now
        done = 0
        try:
            if self.plan.during is not None:
                self.plan.during()
                self._recover("the manual actions", ())
            while self.turns and (done < len(self.turns) or time.monotonic() - began < self.plan.seconds):
                self.exits.settle(self.progress_timeout)
                self.context.names = tuple(
                    name for name in self.context.names if name not in self.exits.finished
                )
                turn = self.turns[done % len(self.turns)]
                done += 1
                self._turn(
                    turn,
                    self.plan.duration or rng.uniform(*self.context.driver.topology.durations),
                    is_last=done == len(self.turns),
                )
            time.sleep(max(0.0, began + self.plan.seconds - time.monotonic() - self.plan.settling_time))
            if self.plan.settling_time or self.exits.exits or not self.plan.brief:
                self._settle()
            wait_until(
                lambda: (
                    not any(workload.needs_more(self.ops[workload.name][:]) for workload in self.workloads)
                ),
                self.progress_timeout,
                interval=0.25,
            )
        except (NotServed, CheckFailed) as error:
            self._aborted = error  # another fault would hide which one the system did not recover from

    def _settle(self) -> None:
        """Let the clients work for the settling time, because a node may crash during its own recovery.

        The time starts over when a policy restarts a node. Raises Unrecovered if a node stays down or keeps exiting.
        """
        self.context.progress("letting the system settle")
        for _ in range(_SETTLE_ATTEMPTS):
            since = time.monotonic()
            time.sleep(self.plan.settling_time)
            self.exits.settle(self.progress_timeout)
            self.wait_served("at the end")
            if self.active_faults or not self.exits.since(since):
                return
        raise Unrecovered(
            f"the nodes do not keep running for {self.plan.settling_time:g} s with no fault active: "
            f"{self.exits.summary()}"
        )

    def _turn(self, specs: Sequence[FaultSpec], duration: float, *, is_last: bool) -> None:
        """Run one turn, waiting for operations during each fault and after the last one.

        `duration` is the duration in seconds of a fault without `for`.
        """
        with self.run_turn(self.context, specs, self.fault_injected, duration, self._worked) as records:
            pass
        if is_last and not (self.plan.settling_time or self.active_faults):
            self._check_without_load()
        last = max(record.healed for record in records)
        self._recover(_kinds(records), [record for record in records if record.healed == last])

    def _check_without_load(self) -> None:
        """Steady load hides work that waits for the next operation, so the clients stop for a check."""
        try:
            for workload in self.workloads:
                workload.paused = True
            self.pace.restart()
            for workload in self.workloads:
                workload.check_without_load()
        finally:
            for workload in self.workloads:
                workload.paused = False

    def _worked(self, records: Sequence[ScheduledFault]) -> None:
        if all(record.fault.momentary for record in records):
            return  # each waits for its own request
        self._wait_for_progress(f"during {_kinds(records)}", max(record.injected for record in records))
        self.wait_for_traffic()

    def _count_traffic(self) -> bool:
        """Count the system's traffic that the active faults hit. Returns whether there is no need to wait for more."""
        active_faults = self.active_faults
        for record in active_faults:
            record.count_traffic()
        return self._met_traffic() or not any(record.traffic for record in active_faults)

    def _met_traffic(self) -> bool:
        return any(any(record.traffic.values()) for record in self.records)

    def _recover(self, what: str, records: Sequence[FaultRecord]) -> None:
        """Wait until the system works again. These faults count as healed only when it has settled."""
        if not self.active_faults:
            self.settled()
        now = time.monotonic()
        for record in records:
            record.healed = now
        self._note_healed()
        self._wait_for_progress(f"after {what}", now)

    def _note_healed(self) -> None:
        for index, record in enumerate(self.records):
            if record.healed and index not in self._noted:
                self._noted.add(index)
                note_healing(self.history, record)

    def _wait_for_progress(self, phase: str, since: float) -> None:
        """Wait for the clients to make progress. Raises LabError on timeout.

        Enough operations of every workload must have started since `since` and, if no fault is active, every client
        must have completed one.
        """
        deadline = time.monotonic() + self.progress_timeout
        self.pace.restart()
        if not self.active_faults:
            self._all_served(phase, since)
            self._every_kind_served(since)
            self.exits.require_running()
        for workload in self.workloads:
            while True:
                count = self._begun(workload.name, since - self.history.began)
                needed = self.min_operations
                if self.active_faults or self.plan.brief:
                    needed = min(needed, _MIN_OPERATIONS_IN_FAULT)
                if count >= needed or (
                    self.active_faults and (self.exits.exits or not self._any_client_works(workload))
                ):
                    break  # after an exit, perhaps no client can work until the fault is healed
                if time.monotonic() > deadline:
                    raise LabError(
                        f"{phase}: only {count} operations of the workload {workload.name} in "
                        f"{self.progress_timeout:g} s, and {needed} are needed for a verdict"
                        f"{self._last_failure() or f'{_IF_SLOW}, or give the workload more clients'}"
                    )
                time.sleep(POLL_INTERVAL)

    def _any_client_works(self, workload: Workload) -> bool:
        nodes = {client.client_id.node for client in self.clients if client.workload is workload}
        return any(map(self.alive, nodes - self.idle()))

    def _all_served(self, phase: str, since: float) -> None:
        """Wait until every client has completed an operation that started after `since`. Raises NotServed."""
        began = time.monotonic()
        for client in (client for client in self.clients if not client.client_id.observer):
            first_refusal = math.inf
            while client.served < since and not self.active_faults:
                self._defects.check()
                now = time.monotonic()
                timeout = self.progress_timeout
                late = now > began + timeout
                if self.records and client.refusal and not client.waits_for_lock:
                    first_refusal = min(first_refusal, now)
                    timeout = min(timeout, self.refusal_timeout)
                    late = late or now > first_refusal + timeout
                if late or any(map(self.exits.down, self.context.names)):
                    self._raise_if_refused([client], timeout)
                    raise NotServed(
                        f"{phase}: {client.client_id.name} completed no operation in {timeout:g} s "
                        f"with no fault active{self._last_failure() or _IF_SLOW}"
                    )
                time.sleep(POLL_INTERVAL)
        self._defects.check()

    def _every_kind_served(self, since: float) -> None:
        """Wait until each kind of operation that worked before works again for some client. Raises Unrecovered.

        A store that can only read has not recovered.
        """
        began = time.monotonic()
        while not self.active_faults and (refused := self._only_refused(since - self.history.began)):
            seconds = self._patience_with(refused)
            if time.monotonic() > began + seconds:
                op = max(refused, key=lambda op: op.start)
                if op.start < since - self.history.began:
                    return  # no client has tried again
                _raise_if_client_bug(op.client, op.error)
                raise Unrecovered(
                    f"the system does not {'recover' if self.records else 'work'}: for {seconds:g} s no client could "
                    f"{protocol.kind(op)}, which worked before; {op.client} was refused with {op.error}"
                )
            time.sleep(POLL_INTERVAL)

    def _patience_with(self, refused: Iterable[Op]) -> float:
        """Return the seconds for which operations like these may go on failing."""
        if all(map(_waits_for_lock, refused)):
            return self.progress_timeout
        return min(self.progress_timeout, self.refusal_timeout)

    def _wait_for_every_kind(self) -> str:
        """Wait until each node has completed each kind of operation that it has tried. Describes one that has not.

        The checkers accept any number of errors, so they would pass a node that can only read.
        """
        began = time.monotonic()
        while not (self.plan.brief or self._aborted or self.active_faults):
            with self._lock:
                attempts = {key: ops[:] for key, ops in self._never_completed.items()}
            if not attempts:
                break
            if time.monotonic() > began + self._patience_with(ops[-1] for ops in attempts.values()):
                return _describe_incomplete(attempts, began - self.history.began)
            time.sleep(POLL_INTERVAL)
        return ""

    def _only_refused(self, since: float) -> list[Op]:
        """Return the last refusal of each kind of operation that succeeded before `since` but not after."""
        with self._lock:
            latest = dict(self._latest)
        ops = []
        for (name, kind, ok), good in latest.items():
            bad = latest.get((name, kind, False)) if ok and good.start < since else None
            if bad is not None and bad.start > good.start:
                ops.append(bad)
        return ops

    def _begun(self, name: str, since: float) -> int:
        """Count the operations of a workload that started after `since`."""
        with self._lock:
            count = 0
            for start in reversed(self._starts[name]):
                if start < since - self.op_timeout - MARGIN:
                    break
                count += start >= since
            return count

    def _raise_if_refused(self, clients: Sequence[ClientProcess], seconds: float) -> None:
        """Raise Unrecovered if the system refuses these clients, as opposed to the clients being broken."""
        self.exits.require_running()
        refusals = [(client.client_id.name, client.refusal) for client in clients if client.refusal]
        if not refusals:
            return
        name, text = refusals[0]
        _raise_if_client_bug(name, text)
        since = "after everything was healed" if self.records else "with no fault active"
        raise Unrecovered(
            f"the system does not {'recover' if self.records else 'work'}: {seconds:g} s {since} {len(refusals)} "
            f"clients are still refused, {name} with {text}"
        )

    # -- verdicts

    def _judge(self) -> None:
        for workload in self.workloads:
            judgements = workload.judge(self.ops[workload.name])
            self.judgements += [replace(judgement, workload=workload.name) for judgement in judgements]
        note_violations(self.history, self.judgements)

    def _check_clients(self) -> None:
        """Raise LabError if clients gave invalid answers, or failed while no fault was active."""
        if self.invalid_answers:
            raise LabError(
                f"{len(self.invalid_answers)} answers were invalid, first: {self.invalid_answers[0]}"
            )
        if broken := [failure for failure in self.client_failures if not self._excused(failure)]:
            raise LabError(f"{len(broken)} client failure(s) with no fault active: {broken[0].text}")

    def _check_traffic(self) -> None:
        """Raise LabError if there were network faults and all of them affected only the lab's own probes."""
        if any(record.traffic for record in self.records) and not self._met_traffic():
            idle = idle_links.find(record.to_dict(self.history.began) for record in self.records)
            raise LabError(
                f"no network fault met the system's own traffic ({idle_links.listed(idle)}), so the run shows nothing "
                "about the network. If these nodes talk through a proxy or a load balancer, make it a node and cut "
                "its links; otherwise choose faults, links or a workload that the system's traffic depends on"
            )

    def _excused(self, failure: ClientFailure) -> bool:
        """Whether a fault or an exit of its node explains a client's failure.

        A fault does so if it was active at the time, or shortly before and the client has not worked since.
        """
        return self.exits.covers(failure.node, failure.began, failure.ended, RECOVERY_GRACE) or any(
            record.injecting < failure.ended
            and (
                failure.began < (record.healed or math.inf)
                or (
                    failure.began < record.healed + RECOVERY_GRACE
                    and not record.healed <= failure.worked < math.inf
                )
            )
            for record in self.records
        )

    def _last_failure(self) -> str:
        texts = self.invalid_answers[:1] or [failure.text for failure in self.client_failures[-1:]]
        texts += [exits] if (exits := self.exits.summary()) else []
        return "".join(f"; {text}" for text in texts)


def _kinds(records: Sequence[FaultRecord]) -> str:
    return "+".join(dict.fromkeys(record.kind for record in records))


def _waits_for_lock(op: Op) -> bool:
    """Whether an operation may have failed only because another client holds the lock."""
    return op.op == "acquire" and op.outcome == FAIL


def _describe_incomplete(attempts: Mapping[_NodeKind, Sequence[Op]], since: float) -> str:
    """Describe the kind of operation that has failed most often. One that nobody has tried `since` does not count."""
    current = [key for key, ops in attempts.items() if ops[-1].start >= since]
    if not current:
        return ""
    key = max(current, key=lambda key: len(attempts[key]))
    return (
        f"{key.node} could never {key.kind} in the workload {key.workload}, even with no fault active: "
        f"{quantity(len(attempts[key]), 'attempt')}, the last with {attempts[key][-1].error or 'no reason'}. If that "
        "is intended, send such operations to another node, or choose the nodes with `clients_on`"
    )


def _raise_if_client_bug(client: str, error: str) -> None:
    """Raise NotServed for an error in the client's own code, which says nothing about the system."""
    if in_code(error):
        raise NotServed(f"the client does not work: {client}: {error}")
