"""The base of all check steps: the context with nodes, client programs and history, and the ways in which a step ends.

A step returns its result in a sentence with numbers. It raises CheckFailed when the nodes did something wrong; any
other error means that nothing could be judged. Every operation goes through `CheckContext.op`, so it is in the history.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures import wait as wait_for_futures
from dataclasses import dataclass
from typing import Any, NoReturn, TypeVar

from laila.errors import LabError
from laila.lab.checkers.verdict import Judgement
from laila.lab.client_connection import Outcome
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.history.record import History
from laila.lab.run.client import ProgramClient
from laila.lab.run.client_programs import START, Programs
from laila.lab.run.progress import ProgressDisplay
from laila.lab.topology import Topology, VolumeSpec
from laila.selfcheck.link_monitor import LinkMonitor

T = TypeVar("T")


class CheckFailed(Exception):
    """The nodes did something that they must never do. `evidence` is one line for each finding."""

    def __init__(self, message: str, evidence: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.evidence = tuple(evidence)


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The amounts, limits and timeouts of a check. Sizes are bytes, times seconds."""

    small: int = 20
    array_bytes: int = 64 << 20
    workers: int = 4
    load_for: float = 2.0
    """The least time that the load runs undisturbed before a node is killed, and again after it is back."""
    least_writes: int = 50
    """Durable writes that must have been acknowledged before the kill; with fewer there is no verdict."""
    least_after: int = 20
    ready_within: float = 60.0
    heal_within: float = 30.0
    op_timeout: float = 10.0
    array_timeout: float = 60.0
    stranger_stays: float = 2.0
    volume_for: float = 4.0
    """Seconds for all repeated parts of the volume check."""
    least_tried: int = 10
    """The operations of each workload that must be begun in each undisturbed part of a trial."""
    replica_timeout: float = 5.0
    """The limit for one operation on the replicated store."""
    converge_within: float = 60.0
    """From the end of all work until the replicas are equal, without a manual repair."""
    repair_within: float = 4.0
    """The time for damaged replicas to repair themselves, before a scrub is requested."""
    file_timeout: float = 30.0


SHARED = Thresholds(array_bytes=16 << 20)
"""For a volume on one machine. The larger arrays are used only where peering alone is checked."""
NETWORKED = Thresholds(
    volume_for=6.0,
    least_tried=3,
    file_timeout=120.0,
    op_timeout=90.0,
    heal_within=240.0,
    ready_within=120.0,
)
"""For network volumes, where every operation is slow: fewer operations and longer limits."""


def thresholds_for(topology: Topology) -> Thresholds:
    """Return the thresholds for this topology."""
    shared = topology.common_volume
    if shared is None:
        return Thresholds()
    return NETWORKED if shared.networked else SHARED


@dataclass(frozen=True, slots=True)
class Step:
    """One step, a line of the table. After a vital one fails, only the steps with `always` still run."""

    key: str
    title: str
    run: Callable[[CheckContext], str]
    vital: bool = False
    always: bool = False


class Unsupported(Exception):
    """The machine or driver lacks something that this step needs: the step is skipped with this reason."""


def remaining(find: Callable[[], T], within: float, every: float = 0.02) -> T:
    """Call `find` until it finds nothing, for at most `within` seconds. Return its last result."""
    deadline = time.monotonic() + within
    while (found := find()) and time.monotonic() <= deadline:
        time.sleep(every)
    return found


class CheckContext:
    """The state of one check, shared by its steps."""

    def __init__(
        self,
        driver: Driver,
        history: History,
        progress: ProgressDisplay,
        *,
        seed: int,
        thresholds: Thresholds | None = None,
    ) -> None:
        self.driver = driver
        self.topology: Topology = driver.topology
        self.history = history
        self.progress, self.tell = progress, progress.tell
        self.thresholds = thresholds or thresholds_for(self.topology)
        self.random = random.Random(seed)  # noqa: S311  repeatable on purpose
        self.watch = LinkMonitor(history)
        self.clients: dict[str, ProgramClient] = {}
        """The client of each node's memory."""
        self.step = ""
        self.facts: dict[str, Any] = {}
        """Results of steps, for later steps and for the report."""
        self.judged: list[Judgement] = []
        """The judgements of the last trial."""
        self.away: set[str] = set()
        """Nodes that a fault is about to end, or that are not back yet."""
        self.programs = Programs(driver, self.thresholds.replica_timeout, self.thresholds.ready_within)
        """The programs beside the nodes, except the clients of their memory."""

    @property
    def names(self) -> tuple[str, ...]:
        return self.topology.names

    @property
    def volume(self) -> VolumeSpec:
        """The volume that all nodes share. Raises LabError when there is none."""
        if (found := self.topology.common_volume) is None:
            raise LabError(f"the nodes of {self.topology.name!r} share no volume")
        return found

    def need_safe(self) -> None:
        """Raise Unsupported when the volume is known to be UNSAFE, because stores refuse to work on it."""
        if "unsafe" in self.facts:
            raise Unsupported("the volume is UNSAFE, and stores refuse to work on it")

    def op(
        self,
        client: str | ProgramClient,
        op: str,
        *,
        at: Any = None,
        timeout: float = 0.0,
        phase: str = "",
        **words: Any,
    ) -> Outcome:
        """Do one operation with a program, or with the client of this node's memory, and add it to the history.

        `at` is the other node on whose memory that client works; a program gets it as a field of its request.
        """
        program = self.clients[client] if isinstance(client, str) else client
        if at is not None and at != client:
            words["at"] = at
        outcome = program.client.call(op, timeout=timeout or self.thresholds.op_timeout, **words)
        brief: dict[str, Any] = {key: words[key] for key in ("name", "path", "pool") if key in words}
        if "key" in words:
            brief["name"] = words["key"]
        if several := words.get("ids") or words.get("entries"):
            brief["count"] = len(several)
        node = at if at and isinstance(client, str) else program.client.node
        self.history.op(op, outcome, client=program.name, at=node, phase=phase or self.step, **brief)
        return outcome

    def must(self, client: str | ProgramClient, op: str, **words: Any) -> dict[str, Any]:
        """Return the result of an operation that must succeed; the step fails when it does not."""
        outcome = self.op(client, op, **words)
        if not outcome.ok:
            name, at = client if isinstance(client, str) else client.name, words.get("at")
            self.fail(f"{op} by {name}{f' on {at}' if at else ''} failed: {outcome}")
        return outcome.result

    def fail(self, message: str, evidence: Sequence[str] = ()) -> NoReturn:
        raise CheckFailed(message, evidence)

    def fail_on(self, findings: Sequence[str], message: str) -> None:
        """Fail the step if there are findings; they are its evidence."""
        if findings:
            self.fail(message, findings)

    def join(self, name: str, watch: bool = True) -> None:
        """Connect a client beside a node that was just started, and `watch` the node's links from now on.

        Raises LabError with the node's last log line.
        """
        within = self.thresholds.ready_within
        try:
            client = self.driver.client(name, wait=within)
            client.greet(f"the client beside {name}", within + START, wanted=lambda: self.runs(name))
        except LabError as error:
            what = f"{error}; {name} says" if self.runs(name) else f"{name} ended right after its start"
            lines = self.driver.logs(name).decode("utf-8", "replace").strip().splitlines()
            raise LabError(f"{what}: {lines[-1] if lines else 'nothing'}") from error
        former, self.clients[name] = self.clients.get(name), ProgramClient(client, name=name)
        if former is not None:  # the client of the node's previous run
            former.client.close(0.1)
        if watch:
            self.watch.follow(client)

    def leave(self, name: str) -> None:
        """End the programs beside a node."""
        self.watch.unfollow(name)
        self.programs.leave(name)
        if (client := self.clients.pop(name, None)) is not None:
            client.client.close()

    def runs(self, name: str) -> bool:
        return self.driver.state(name) is NodeState.RUNNING

    def each(self, work: Callable[[str], T], names: Sequence[str] = ()) -> dict[str, T]:
        """Run `work` for these nodes, by default all, in parallel; the first error is raised after all have ended."""
        names = names or self.names
        pool = ThreadPoolExecutor(max_workers=len(names))
        try:
            futures = {name: pool.submit(work, name) for name in names}
            wait_for_futures(futures.values())
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # an interrupt must not wait for slow nodes
        return {name: future.result() for name, future in futures.items()}

    def close(self) -> None:
        """End all programs; the nodes keep running."""
        self.programs.close()
        for name in list(self.clients):
            self.leave(name)
        self.watch.close()
