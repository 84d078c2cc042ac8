"""The base class of cluster faults. Their proofs come from the API server, so images need nothing for them.

A cluster that gets stuck is the system's failure, not an error of the lab, so the final reads still look for lost data.
"""

from __future__ import annotations

import abc
import operator
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, ClassVar

from laila.errors import LabError
from laila.lab.drivers.base import Driver, unsupported_reason
from laila.lab.drivers.capabilities import Pod, PodAction, Pods, Unsupported
from laila.lab.faults import fault_journal
from laila.lab.faults.base import Fault, FaultContext, FaultHadNoEffect, Unrecovered, chosen
from laila.lab.faults.roles import timeout_of
from laila.lab.faults.schedule import FaultSpec
from laila.system.runtime.concurrency import wait_until
from laila.system.runtime.threads import in_threads

POLL_INTERVAL = 0.25
"""Seconds between two requests to the API server while a fault waits."""


class Stalled(LabError):
    """The cluster made no progress with what a fault asked of it."""


def wait_for_cluster(
    obstacle: Callable[[], str], timeout: float, progress: Callable[[], object] = tuple
) -> None:
    """Wait until `obstacle` returns nothing. Raises Stalled if `progress` has no new value for `timeout` seconds."""
    seen = []
    deadline = 0.0
    while text := obstacle():
        if (now := progress()) not in seen:
            seen.append(now)
            deadline = time.monotonic() + timeout
        elif time.monotonic() > deadline:
            raise Stalled(f"no progress for {timeout:g} s: {text}")
        time.sleep(POLL_INTERVAL)


def not_ready(pods: Iterable[Pod]) -> str:
    """Describe the pods that are not ready; empty if all are."""
    return "; ".join(f"{pod.name} is not ready ({pod.progress})" for pod in pods if not pod.ready)


class Replacements:
    """Stops the clients of a node when its pod terminates, and resumes them when its next pod is ready.

    The cluster decides when that happens. Without this, no client would be left by the end of a rolling update.
    """

    def __init__(self, context: FaultContext, pods: Mapping[str, Pod]) -> None:
        self._context = context
        self._uids = {name: pod.uid for name, pod in pods.items()}
        self.down: set[str] = set()
        """The nodes whose clients are stopped."""

    @contextmanager
    def following(self) -> Iterator[None]:
        """Follow the pods during the block, in threads, so that a slow client never slows the fault down."""
        over = threading.Event()
        tasks = {f"pods of {name}": partial(self._follow, name, over) for name in self._uids}
        self._context.expected_exits.append(self._is_replaced)
        try:
            with in_threads(tasks, over):
                yield
        finally:
            self._context.expected_exits.remove(self._is_replaced)

    def update(self, name: str) -> None:
        if name not in self.down and self._is_replaced(name):
            self.down.add(name)
            self._context.close_clients(name)
        pod = self._context.driver.require(Pods).pod(name)
        if name in self.down and pod is not None and pod.ready:
            (self._context.wait_ready_now or self._context.wait_ready)(name)
            self._uids[name] = pod.uid
            self.down.discard(name)

    def _follow(self, name: str, over: threading.Event) -> None:
        last = False
        while not last:
            last = over.wait(POLL_INTERVAL)
            # A system's own readiness check may raise anything; the proof of healing reports that.
            with suppress(Exception):
                self.update(name)

    def _is_replaced(self, name: str) -> bool:
        if name not in self._uids:
            return False
        pod = self._context.driver.require(Pods).pod(name)
        return pod is None or pod.terminating or pod.uid != self._uids[name]


class PodFault(Fault):
    """A fault that makes the cluster replace, add or remove pods. It is healed when every node has a ready pod."""

    kills_clients = True
    actions: ClassVar[tuple[PodAction, ...]]
    """What the user must be allowed to do."""
    all_by_default: ClassVar[bool] = False
    """Whether the fault affects all nodes that have a pod, rather than a random one, if none is named."""
    caution: ClassVar[str] = ""
    """Why the lab never chooses this fault by itself."""

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self.nodes = context.names if self.all_by_default and not spec.groups else chosen(context, spec)
        self._timeout = timeout_of(context, spec)
        self._before: dict[str, Pod] = {}
        self._evictions: dict[str, str] = {}
        """How the eviction of each node went, for the proof."""
        self._replacements = Replacements(context, {})

    @classmethod
    def unsupported_reason(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        return unsupported_reason(driver, Pods) or driver.require(Pods).denied(cls.actions)

    @classmethod
    def opt_in_reason(cls, driver: Driver) -> str:
        """Return why `all` and campaigns leave this fault out; empty if they may choose it."""
        if unsupported_reason(driver, Pods):
            return f"nodes of the {driver.name} driver are not pods"
        if cls.caution:
            return f"{cls.caution}; name it to include it"
        if driver.borrowed:
            return "pods of an attached namespace would lose what is not on a claim; name it to include it"
        return ""

    @property
    def idle(self) -> tuple[str, ...]:
        return tuple(sorted(self._replacements.down))

    @property
    def _pods(self) -> Pods:
        return self.driver.require(Pods)

    def inject(self) -> None:
        pods = {name: pod for name in self.context.names if (pod := self._pods.pod(name))}
        missing = [name for name in self.nodes if name not in pods]
        if missing and (self.spec.groups or len(missing) == len(self.nodes)):
            raise LabError(f"{self.spec}: {', '.join(missing)} has no pod at the moment")
        self.nodes = tuple(name for name in self.nodes if name in pods)
        self.nodes = self._affected(pods)
        self._before = {name: pods[name] for name in self.nodes}
        self._replacements = Replacements(self.context, self._before)
        self.save_facts(timeout=self._timeout)
        try:
            with self._judging_stalls(), self._replacements.following():
                self._disrupt()
        except Unrecovered:
            proofs = ["it got stuck"]
            for name in self.nodes:
                with suppress(FaultHadNoEffect):
                    proofs.append(self._prove_node(name))
            self.partial_proof = "; ".join(proofs)
            raise

    def _affected(self, pods: Mapping[str, Pod]) -> tuple[str, ...]:
        """Return the nodes whose pods may be replaced, given the chosen `nodes` and the pods of all nodes."""
        return self.nodes

    @abc.abstractmethod
    def _disrupt(self) -> None:
        """Make the requests, and wait until the old pods are gone."""

    def prove(self) -> str:
        return "; ".join(map(self._prove_node, self.nodes))

    def _prove_node(self, name: str) -> str:
        """Check that the node's former pod is gone. The API server never reuses a UID."""
        was = self._before.get(name)
        now = self._pods.pod(name)
        if was is None or (now is not None and now.uid == was.uid):
            raise FaultHadNoEffect(f"{self.spec}: {name} still has the pod {now}")
        how = self._evictions.get(name, "")
        return f"{name}{how}: pod {was} {'is gone' if now is None else f'became {now}'}"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return ""

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Do nothing, because the cluster replaces the pods by itself."""

    def prove_healed(self) -> str:
        """Wait until every node has a ready pod. Raises Unrecovered."""

        def obstacle() -> str:
            text = self._not_ready(self.nodes)
            for name in self.nodes:
                self._replacements.update(name)
            return text or ", ".join(f"{name} is not ready" for name in self.idle)

        with self._judging_stalls():
            wait_for_cluster(obstacle, self._timeout, lambda: self.idle)
        return "; ".join(f"{name} is ready in pod {self._pods.pod(name)}" for name in self.nodes)

    # -- for subclasses

    def _require(self, action: PodAction) -> None:
        """Raise Unsupported unless the user has a permission that only some workloads need."""
        if reason := self._pods.denied([action]):
            raise Unsupported(f"{self.spec} is not supported here: {reason}")

    def _evict(self, name: str, give_up: Callable[[], bool] = bool) -> bool:
        """Evict a node's pod as soon as its budget allows. Returns False if it is refused while `give_up` is true."""
        began = time.monotonic()
        refusals = 0

        def obstacle() -> str:
            nonlocal refusals
            if (pod := self._pods.pod(name)) is None:
                return "" if give_up() else "it has no pod"
            if refusal := self._pods.evict(pod):
                refusals += 1
                return "" if give_up() else refusal.rstrip(".")
            when = f"after {time.monotonic() - began:.1f} s of refusals" if refusals else "at once"
            self._before[name] = pod
            self._evictions[name] = f" was evicted {when}"
            return ""

        self.context.progress(f"{self.spec}: evicting {name}")
        if refusal := wait_until(obstacle, self._timeout, interval=POLL_INTERVAL, done=operator.not_):
            text = f"{name} could not be evicted for {self._timeout:g} s ({refusal})"
            if not self._evictions:
                raise FaultHadNoEffect(f"{self.spec}: {text}; see `kubectl get poddisruptionbudgets`")
            raise Stalled("; ".join(filter(None, (text, self._not_ready(self.context.names)))))
        return name in self._evictions

    def _wait_until_gone(self, name: str) -> None:
        workload = self.driver.topology.node(name).workload
        uid = self._before[name].uid

        def obstacle() -> str:
            there = any(pod.uid == uid for pod in self._pods.pods_of(workload))
            return f"the pod of {name} does not terminate" if there else ""

        wait_for_cluster(obstacle, self._timeout)

    def _not_ready(self, names: Iterable[str]) -> str:
        pods = {name: self._pods.pod(name) for name in names}
        texts = (not_ready([pod]) if pod else f"{name} has no pod" for name, pod in pods.items())
        return "; ".join(filter(None, texts))

    @contextmanager
    def _judging_stalls(self) -> Iterator[None]:
        """Blame the system if the cluster gets stuck, unless another fault is active, which may be the reason."""
        try:
            yield
        except Stalled as error:
            entries = fault_journal.open_entries(self.driver.run)
            if others := [entry.spec for entry in entries if entry.spec != str(self.spec)]:
                raise FaultHadNoEffect(
                    f"{self.spec} cannot finish during {', '.join(others)}: {error}"
                ) from error
            raise Unrecovered(f"the system does not recover from {self.spec}: {error}") from error
