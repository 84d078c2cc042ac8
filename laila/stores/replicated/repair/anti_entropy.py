"""The anti-entropy worker: one thread that keeps the replicas of a store in agreement, and reports their state.

It delivers hints (hinted_handoff.py) as soon as a replica answers again. It compares Merkle trees once per
`Timeouts.compare_interval`, and reads all stored bytes once per `Timeouts.scrub_interval`, a little at a time.

When several nodes maintain the same store
- Each worker delivers the hints of its own process. Other processes do not know them.
- Each worker is responsible for the replicas in `mine`: those that its node serves. It copies missing versions to them
  and scrubs them, so that a scrub sends no bytes over the network. In one of every `FULL_REPAIR_EVERY` comparisons it
  repairs all other replicas too, because their workers may be dead.
- A worker without replicas of its own, as in a process with a store on plain directories, is responsible for all.
- All intervals have jitter, comparing equal replicas costs one exchange, and a replica accepts only newer versions. Two
  workers that do the same work at the same time therefore waste a little, and do no harm.
"""

from __future__ import annotations

import contextlib
import logging
import os
import random
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from laila.common.clock import RateLimit
from laila.stores.replicated.model.quorum_call import ReplicaGroup, listed, with_location
from laila.stores.replicated.model.replica import Health, Replica, next_scrub_results
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.versions import VersionInfo
from laila.stores.replicated.repair.hinted_handoff import EVERYTHING, Hints
from laila.stores.replicated.repair.repair import Repair
from laila.stores.replicated.repair.reports import (
    MAX_LISTED,
    SCRUB,
    Problem,
    Progress,
    RepairReport,
    ScrubReport,
)

log = logging.getLogger("laila.stores.replicated")
log.addHandler(logging.NullHandler())  # without a handler, logging prints warnings to stderr

RATE = 32 << 20
"""The maximum rate of repairs, in bytes per second."""
SCRUB_RATE = 8 << 20
"""The maximum rate at which a scrub reads, in bytes per second."""
FULL_REPAIR_EVERY = 4
_HINT_BATCH = 256
_SCRUBBED = "scrubbed"
_HINTS, _COMPARISON, _SCRUB = "hints", "comparison", "scrub"
_COUNTED = ("comparisons", "scrubs", "repairs", "failures", "quorum_failures")
_random = random.SystemRandom()


@dataclass(eq=False, repr=False)
class AntiEntropyWorker:
    """Repairs the replicas of one store in the background. It starts immediately; close it after use.

    `mine` has the ids of the members that this worker is responsible for; empty means all. `state` is a directory that
    keeps the time of the last scrub across restarts.
    """

    repair: Repair
    hints: Hints
    mine: Collection[str] = ()
    timeouts: Timeouts = DEFAULT_TIMEOUTS
    state: str | os.PathLike[str] | None = None

    def __post_init__(self) -> None:
        self._clock = self.timeouts.clock
        self._rate = RateLimit(RATE, clock=self._clock)
        self._scrub_rate = RateLimit(SCRUB_RATE, clock=self._clock)
        self._scrubbed = None if self.state is None else Path(self.state) / _SCRUBBED
        self._stopped = threading.Event()
        self._woken = threading.Event()
        self._mutex = threading.Lock()
        self._problems: dict[str, str] = {}
        """Why the replicas do not agree, by task."""
        self._counts = Counter[str]()
        self._tries: dict[str, tuple[float, float]] = {}
        """For each replica that does not accept its hints: the last delay, and the time of the next attempt."""
        self._retry_delay = 0.0
        """Seconds until a failed comparison is repeated."""
        self._scrub: Iterator[tuple[list[str], str, float]] | None = None
        self._scrubbing = ScrubReport()
        now = self._clock.now()
        self._due = {
            _HINTS: now,
            _COMPARISON: now + _random.uniform(0, min(2.0, self.timeouts.compare_interval / 10)),
            _SCRUB: now + self._scrub_in(),
        }
        self._thread = threading.Thread(target=self._run, name="laila-anti-entropy", daemon=True)
        self._thread.start()

    # -- called by the store --

    def record_hint(self, replica: str, name: str) -> None:
        """Record that a member missed the newest version of a name. Raises BadName for an invalid name."""
        self.hints.record_hint(replica, name)
        if replica not in self._tries:  # otherwise the next attempt is already scheduled
            self._schedule_within(_HINTS, self.timeouts.hint_delay)
            self._woken.set()

    def wake(self, replica: str | None = None) -> None:
        """Retry now, because this member may be answering again. None means any member."""
        with self._mutex:
            for id in [*self._tries] if replica is None else [replica]:
                self._tries.pop(id, None)
            self._retry_delay = 0.0
        self._schedule_within(_HINTS, 0.0)
        self._schedule_within(_COMPARISON, _random.uniform(0, min(1.0, self.timeouts.compare_interval)))
        self._woken.set()

    def note_quorum_lost(self) -> None:
        """Count a read or write that had no quorum."""
        self._count(quorum_failures=1)

    def status(self) -> dict[str, Any]:
        """Return the worker's state as a JSON-serializable dictionary.

        It has counters since the start; `problem`, which is why the replicas do not agree, or None; and for each
        replica `owed`, which is the number of its hints, or "everything".
        """
        pending: dict[str, list[str]] = {}
        with contextlib.suppress(OSError):
            pending = self.hints.pending()
        amounts = {id: "everything" if EVERYTHING in names else len(names) for id, names in pending.items()}
        replicas = [
            {"id": member.id, "owed": amounts.get(member.id, 0)} for member in self.repair.members.view
        ]
        with self._mutex:
            return {
                **{name: self._counts[name] for name in _COUNTED},
                "problem": "; ".join(self._problems.values()) or None,
                "replicas": replicas,
            }

    def close(self, timeout: float = 10.0) -> None:
        """Abandon the current task, and wait up to `timeout` seconds for the thread. Idempotent."""
        self._stopped.set()
        self._woken.set()
        if self._thread is not threading.current_thread():
            self._thread.join(timeout)

    # -- the thread --

    def _run(self) -> None:
        tasks: dict[str, tuple[Callable[[], str | None], float]] = {
            _HINTS: (self._deliver, self.timeouts.anti_entropy_poll),
            _COMPARISON: (self._compare, self.timeouts.compare_interval),
            _SCRUB: (self._scrub_some, self.timeouts.compare_interval),
        }
        while not self._stopped.is_set():
            for name, (task, pause) in tasks.items():
                with self._mutex:
                    if self._stopped.is_set() or self._clock.now() < self._due[name]:
                        continue
                    # It may be brought forward while it runs.
                    self._due[name] = self._clock.now() + _jittered(pause)
                try:
                    problem = task()
                except Exception as error:  # no error may end this thread
                    problem = f"{type(error).__name__}: {error}"
                    log.debug("a task of the anti-entropy worker failed", exc_info=True)
                self._record_problem(name, problem)
            with self._mutex:
                due = min(self._due.values())
            self._woken.wait(min(self.timeouts.anti_entropy_poll, max(0.01, due - self._clock.now())))
            self._woken.clear()
        self._scrub = None  # while the replicas are still open, so that remote ones are told to end it

    # Each task returns why the replicas still disagree, "" if they agree, or None if that is not known yet.

    def _deliver(self) -> str | None:
        """Deliver the hints of each replica whose next attempt is due."""
        members = self.repair.members.view.where
        for id in self.hints.pending():
            if self._stopped.is_set():
                return None
            if id not in members:
                self.hints.drop(id)
                self._tries.pop(id, None)
            elif self._clock.now() >= self._tries.get(id, (0.0, 0.0))[1]:
                self._try(id, members[id])
        for _, at in list(self._tries.values()):
            self._schedule_within(_HINTS, at - self._clock.now())
        return ""

    def _try(self, id: str, where: str) -> None:
        seconds = min(self.timeouts.hint_ping, self.repair.timeout)
        answers = self.repair.replicas.ask(
            [id], lambda id, replica: replica.identity(), seconds, lambda _: self._stopped.is_set()
        )
        delivered = bool(answers.got) and self._deliver_all(id, where)
        with self._mutex:
            last, _ = self._tries.pop(id, (self.timeouts.hint_backoff / 2, 0.0))
            if not delivered and not self._stopped.is_set():
                pause = min(last * 2, self.timeouts.hint_max_backoff, self.timeouts.compare_interval)
                self._tries[id] = (pause, self._clock.now() + _jittered(pause))

    def _deliver_all(self, id: str, where: str) -> bool:
        """Deliver all hints of one replica. Return False when some are left."""
        while batch := self.hints.take(id, _HINT_BATCH):
            names = [hint.name for hint in batch]
            report = self._repair(None if EVERYTHING in names else names, {id})
            failed = {problem.name for problem in report.failed if problem.replica == where}
            bad = report.cancelled or where in report.unreachable or report.left.get(where, 0) > len(failed)
            for hint in batch:
                if bad or hint.name in failed or (hint.name == EVERYTHING and failed):
                    self.hints.hint_failed(hint)
                else:
                    self.hints.hint_delivered(hint)
            if bad or failed:
                return False
        return True

    def _compare(self) -> str | None:
        repair_all = self._counts["comparisons"] % FULL_REPAIR_EVERY == FULL_REPAIR_EVERY - 1
        report = self._repair(None, None if repair_all else self.mine or None)
        if report.cancelled:
            return None
        self._count(comparisons=1)
        if report.ok:
            self._retry_delay = 0.0
            return ""
        self._retry_delay = min(
            self.timeouts.compare_interval, self._retry_delay * 2 or self.timeouts.anti_entropy_poll
        )
        self._schedule_within(_COMPARISON, _jittered(self._retry_delay))
        details = [with_location(where, reason) for where, reason in report.unreachable.items()]
        details += [
            f"{problem.name!r} on {problem.replica or 'none'}: {problem.reason}"
            for problem in report.failed[:3]
        ]
        more = report.failures - 3
        return "; ".join(details) + (f"; and {more} more" if more > 0 else "")

    def _scrub_some(self) -> str | None:
        run, self._scrub = self._scrub, None  # after an error, the next turn begins another scrub
        if run is None:
            view = self.repair.members.view
            where = {id: where for id, where in view.where.items() if not self.mine or id in self.mine}
            self._scrubbing = ScrubReport()
            run = scrubbing(self.repair.replicas, where, self._scrub_rate, self._scrubbing, self._stopped)
        damaged, _, pause = next(run, (None, "", 0.0))
        if damaged:
            log.warning("damaged files were found", extra={"names": damaged[:10], "count": len(damaged)})
            self._repair(damaged, self.mine or None)
        if damaged is not None or self._stopped.is_set():
            self._scrub = run
            self._postpone(_SCRUB, pause)
            return None
        self._count(scrubs=1)
        if unreachable := self._scrubbing.unreachable:
            self._postpone(_SCRUB, min(self.timeouts.scrub_retry, self.timeouts.scrub_interval))
            return f"a scrub could not read everything: {listed(unreachable)}"
        if self._scrubbed is not None:
            with contextlib.suppress(OSError):
                self._scrubbed.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._scrubbed.touch()
        self._postpone(_SCRUB, self.timeouts.scrub_interval * _random.uniform(0.9, 1.0))
        return ""

    # -- scheduling and counters --

    def _repair(self, names: Iterable[str] | None, targets: Collection[str] | None) -> RepairReport:
        report = self.repair.run(names, targets, rate=self._rate, cancel=self._stopped)
        self._count(repairs=report.repairs, failures=report.failures, quorum_failures=report.quorum_failures)
        if report.repairs:
            details = {"repairs": report.repairs, "bytes": report.bytes, "seconds": round(report.seconds, 3)}
            log.info("replicas were repaired", extra=details)
        if report.rebuilt:
            log.info("a replica was rebuilt and counts again", extra={"replicas": report.rebuilt})
        return report

    def _scrub_in(self) -> float:
        """Return the seconds until the first scrub. They are random, so that the nodes do not all scrub at once."""
        every, past = self.timeouts.scrub_interval, -1.0
        if self._scrubbed is not None:
            with contextlib.suppress(OSError):
                past = self._clock.wall() - self._scrubbed.stat().st_mtime
        if past < 0:
            return every * _random.uniform(0.0, 0.1)
        return max(0.0, every - past) * _random.uniform(0.9, 1.0)

    def _schedule_within(self, task: str, seconds: float) -> None:
        """Make a task due within this many seconds."""
        with self._mutex:
            self._due[task] = min(self._due[task], self._clock.now() + seconds)

    def _postpone(self, task: str, seconds: float) -> None:
        with self._mutex:
            self._due[task] = self._clock.now() + seconds

    def _count(self, **more: int) -> None:
        with self._mutex:
            self._counts.update(more)

    def _record_problem(self, task: str, problem: str | None) -> None:
        """Record why the replicas do not agree, and log the reason if it is new."""
        if problem is None:
            return
        with self._mutex:
            new = self._problems.pop(task, "") != problem
            if problem:
                self._problems[task] = problem
        if new and problem:
            log.warning("replicas could not be brought into agreement", extra={"reason": problem})


def _jittered(seconds: float) -> float:
    """Return about this many seconds, with jitter."""
    return seconds * _random.uniform(0.75, 1.25)


# -- scrubs --

MAX_TURN_NAMES = 256
"""The maximum number of names in a turn."""


def scrubbing(
    replicas: ReplicaGroup,
    where: Mapping[str, str],
    rate: RateLimit,
    report: ScrubReport,
    cancel: threading.Event,
) -> Iterator[tuple[list[str], str, float]]:
    """Scrub the replicas in `where`, which maps member ids to locations, and fill in `report`.

    After each turn, yields the damaged names, the last name, and the seconds until the next turn.
    """
    running: dict[str, Iterator[tuple[str, Health]] | None] = dict.fromkeys(where)
    timeouts = replicas.timeouts

    def some(
        id: str, replica: Replica
    ) -> tuple[list[tuple[str, Health]], Iterator[tuple[str, Health]] | None]:
        names = running[id] or replica.scrub()
        results, ended = next_scrub_results(names, MAX_TURN_NAMES, timeouts.scrub_turn, timeouts.clock)
        return results, None if ended else names

    while running and not cancel.is_set():
        answers = replicas.ask(
            running, some, TimeLimit(timeouts.scrub_stall, timeouts), lambda answers: cancel.is_set()
        )
        damaged, last, size = dict[str, None](), "", 0
        for id, (results, names) in answers.got.items():
            running[id] = names
            for last, health in results:
                report.checked += 1
                size += health.found.size if isinstance(health.found, VersionInfo) else 0
                if not health.valid:
                    damaged[last] = None
                    if len(report.damaged) < MAX_LISTED:
                        report.damaged.append(Problem(last, where[id], health.error))
        if cancel.is_set():
            answers.silent.clear()
        report.unreachable |= answers.reasons(where, f"it made no progress for {timeouts.scrub_stall:g} s")
        # A turn that is still running owns its iterator, so nothing else may use it.
        running = {id: running[id] for id in answers.got if running[id] is not None}
        report.bytes += size
        yield list(damaged), last, rate.delay(size)


def scrub(
    repair: Repair,
    *,
    rate: RateLimit | None = None,
    progress: Callable[[Progress], None] | None = None,
    cancel: threading.Event | None = None,
) -> ScrubReport:
    """Scrub all replicas, and repair the damaged versions. `rate` applies to all replicas together."""
    cancel = cancel or threading.Event()
    started = repair.timeouts.clock.now()
    where = repair.members.view.where
    report, damaged = ScrubReport(), dict[str, None]()
    counts = repair.replicas.ask(where, lambda id, replica: replica.branches([""])[0].count, repair.timeout)
    total = sum(counts.got.values())  # approximate, for the progress
    for found, last, pause in scrubbing(repair.replicas, where, rate or RateLimit(), report, cancel):
        damaged |= dict.fromkeys(found)
        if progress is not None:
            progress(Progress(report.checked, max(total, report.checked), report.bytes, last, SCRUB))
        if cancel.wait(pause):
            break
    if damaged and not cancel.is_set():
        report.repair = repair.run(damaged, rate=rate, progress=progress, cancel=cancel)
    report.cancelled = cancel.is_set()
    report.seconds = repair.timeouts.clock.now() - started
    return report
