"""Faults of processes: nodes are killed, paused or restarted, and pods are replaced.

They are proven by the driver, the nodes' ports and main processes, and by the pods' UIDs, which the API server gives
only once. While a node is down or paused, its port must not answer, if it answered before. After healing it must
answer. After a restart, the main process must be another one.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, ClassVar

from laila.errors import LabError
from laila.lab.drivers.base import ALIVE, Driver, NodeState, require_state, unsupported_reason
from laila.lab.drivers.capabilities import Pausing, Pod, Pods, Unsupported
from laila.lab.faults import fault_journal
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, NodeFault, NotHealed, Option, start_fallen
from laila.lab.faults.probes import KILLED, PeerProbe, died, incarnation
from laila.lab.faults.schedule import FaultSpec

_HURRY = 0.05
"""Seconds for which clients work without pauses before a node dies. It is longer than their usual pauses."""


class ProcessFault(NodeFault):
    """Base class: records the processes before the fault, affects one node after another, and checks that all nodes are
    back. Healing starts the nodes that have exited, and waits until they work.
    """

    needed: ClassVar[tuple[NodeState, ...]] = (NodeState.RUNNING,)
    """The states in which a node can be affected."""

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._ports: dict[str, PeerProbe] = {}
        self._were: dict[str, str] = {}

    def _measure_before(self, name: str) -> Any:
        """Record the process and the port."""
        require_state(self.driver, name, self.needed, self.kind)
        self._were[name] = incarnation(self.driver, name)
        if (port := PeerProbe.of(self.driver, name)) is not None:
            self._ports[name] = port

    def _facts(self) -> dict[str, Any]:
        return {"were": self._were}

    @contextmanager
    def _under_load(self) -> Iterator[None]:
        """Let clients work without pauses during a block in which the nodes die, with the client programs beside them.

        A system loses only its last writes: PostgreSQL without `synchronous_commit` those of 0 to 200 ms.
        """
        self.context.set_full_speed(True)
        try:
            time.sleep(_HURRY)
            for name in self.nodes:
                self.context.before_kill(name)
            yield
        finally:
            self.context.set_full_speed(False)

    def _kill(self, name: str) -> None:
        self.driver.kill(name)
        self.context.close_clients(name)

    def _must_be(self, state: NodeState, name: str) -> None:
        if (now := self.driver.state(name)) is not state:
            raise FaultHadNoEffect(f"{self.spec}: {name} is {now.value}")

    def _still_down(self) -> str:
        """Check that nothing has started the nodes. Their ports show nothing now: other nodes may have their addresses.
        Raises FaultHadNoEffect.
        """
        if started := [name for name in self.nodes if self.driver.state(name) in ALIVE]:
            raise FaultHadNoEffect(
                f"{self.spec}: something started {', '.join(started)} before the fault was over; end the fault "
                "instead, with for= or at the end of its block"
            )
        return f"{', '.join(self.nodes)} still down"

    def _unanswered(self, name: str) -> str:
        """Check that the port does not answer any more. Raises FaultHadNoEffect."""
        if (port := self._ports.get(name)) is None:
            return "its port cannot be probed from here"
        now = self.until(port.silence, FaultHadNoEffect, f"the port of {name} to stop answering")
        return f"{port} answered in {port.before * 1000:.0f} ms before, {now}"

    def _back(self, name: str) -> str:
        """Check that the node runs and answers. Raises NotHealed."""
        self._until_it_runs(name)
        who = incarnation(self.driver, name)
        text = f"{name} runs" + (f" as {who}" if who else "")
        if name not in self._ports and not self.driver.topology.node(name).probe:
            return text
        what = f"the port of {name} to answer"
        port = self.until(lambda: PeerProbe.of(self.driver, name), NotHealed, what)
        return f"{text}, {port} answers in {port.before * 1000:.0f} ms"

    def _proof_of_healing(self, name: str) -> str:
        """Check that another process runs now, and answers."""
        text, was = self._back(name), self._were.get(name, "")
        if was and incarnation(self.driver, name) == was:
            raise NotHealed(f"{self.spec}: {name} still runs as {was}, as before")
        return f"{text} (before: {was})" if was else text

    def heal(self) -> None:
        super().heal()
        for name in self.facts.get("nodes", ()):
            self.context.wait_ready(name)

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Start the nodes that have exited, except those that another fault keeps down."""
        kinds = () if cls.kind in fault_journal.KEEP_DOWN else fault_journal.KEEP_DOWN
        kept_down = fault_journal.affected(driver.run, kinds)
        start_fallen(driver, [name for name in facts.get("nodes", ()) if name not in kept_down])


class Kill(ProcessFault, kind="kill"):
    """Nodes die of SIGKILL and are started again later."""

    breaks_clients = sudden = True
    needed = ALIVE

    def _inject_all(self) -> None:
        with self._under_load():
            for name in self.nodes:
                self._kill(name)

    def _proof(self, name: str) -> str:
        """Check that the node has exited, and that its port does not answer."""
        self._must_be(NodeState.EXITED, name)
        was = f" (was {self._were[name]})" if self._were.get(name) else ""
        return f"{died(self.driver, name)}{was}; {self._unanswered(name)}"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return self._still_down()


class Pause(ProcessFault, kind="pause"):
    """Nodes are paused, and resumed later."""

    silences = True
    capability = Pausing

    def _inject_into(self, name: str) -> None:
        self.driver.require(Pausing).pause(name)

    def _proof(self, name: str) -> str:
        """Check that the driver reports the node as paused, and that its port does not answer."""
        self._must_be(NodeState.PAUSED, name)
        return f"{name} is paused; {self._unanswered(name)}"

    def _reinject(self, name: str) -> bool:
        if self.driver.state(name) is NodeState.RUNNING:
            self._inject_into(name)
        return True

    def prove_again(self, masked: Mapping[str, str]) -> str:
        states = {name: self.driver.state(name) for name in self.nodes}
        if resumed := [name for name, state in states.items() if state is NodeState.RUNNING]:
            raise FaultHadNoEffect(
                f"{self.spec}: something resumed {', '.join(resumed)} before the fault was over"
            )
        return ", ".join(f"{name} is {state.value}" for name, state in states.items())

    def _proof_of_healing(self, name: str) -> str:
        return self._back(name)

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Continue the paused nodes, and start nodes again that have exited. A freezer that fails to release them is
        asked up to three times.
        """
        for attempt in (1, 2, 3):
            for name in facts.get("nodes", ()):
                if driver.state(name) is NodeState.PAUSED:
                    try:
                        driver.require(Pausing).resume(name)
                    except LabError:
                        if attempt == 3:
                            raise
        super().undo(driver, facts)


class Restart(ProcessFault, kind="restart"):
    """Nodes are asked to end, and are started again at once."""

    grace = Option(30.0, "how long a node may take to end", " s", 0.1, 600)
    breaks_clients = True
    needed = ALIVE

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._codes: dict[str, int] = {}

    def inject(self) -> None:
        """Stop all nodes, then start all nodes."""
        super().inject()
        start_fallen(self.driver, self.nodes)

    def _inject_into(self, name: str) -> None:
        self._codes[name] = self.driver.stop(name, self.grace)

    def _proof(self, name: str) -> str:
        """Check that the node ended by itself, and that another process runs in its place."""
        if name not in self._codes:
            raise FaultHadNoEffect(f"{self.spec}: {name} was not restarted")
        if (code := self._codes[name]) in KILLED:
            raise FaultHadNoEffect(
                f"{self.spec}: {name} did not end within {self.grace:g} s and was killed; give it more "
                f"time with restart:grace=SECONDS, or use kill"
            )
        was, now = self._were[name], incarnation(self.driver, name)
        if was and was == now:
            raise FaultHadNoEffect(f"{self.spec}: {name} still runs as {was}")
        new = f"it ran as {was} and runs as {now}" if was and now else "it was started again"
        return f"{name} ended with {code}; {new}"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return ""

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """See Fault.undo. A node that was asked to end may still be about to do so: the restart is completed."""
        for name, was in facts.get("were", {}).items():
            if was and driver.state(name) is NodeState.RUNNING and incarnation(driver, name) == was:
                with suppress(LabError):  # it ended meanwhile
                    driver.stop(name)
        super().undo(driver, facts)


_LOOKS = 40
"""Number of looks at a pod, two seconds or more in all, until it counts as one that finds no machine."""


class PodFault(ProcessFault):
    """Base class: each node of the fault gets another pod. The state of the nodes stays: without storage that outlasts
    pods, these faults cannot be injected. Except for `Drain`, they are over as soon as the new pods run.
    """

    breaks_clients = True
    act: ClassVar[str]
    """The method of `Pods` that replaces the pod of a node, and returns when the old pod is gone."""

    @classmethod
    def hindrance(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        if unsupported_reason(driver, Pods):
            advice = (
                "use --driver kubernetes"
                if driver.topology.image
                else "only nodes with an `image` run as pods"
            )
            return f"nodes of the {driver.name} driver are not pods; {advice}"
        try:
            cls._require_permissions(driver.require(Pods))
        except Unsupported as error:
            return str(error)
        return ""

    @staticmethod
    def _require_permissions(pods: Pods) -> None:
        pods.require_replacing()

    def inject(self) -> None:
        """Replace the pods one after another."""
        self._before = {name: self._measure_before(name) for name in self.nodes}
        self.remember(nodes=list(self.nodes))
        for name in self.nodes:
            self.context.close_clients(name)
            getattr(self.driver.require(Pods), self.act)(name)
            start_fallen(self.driver, (name,))

    def _measure_before(self, name: str) -> Pod:
        super()._measure_before(name)
        pod: Pod | None = self.driver.require(Pods).pod(name)
        if pod is None:
            raise LabError(f"{self.spec}: {name} has no pod")
        return pod

    def _proof(self, name: str) -> str:
        """Check that the node does not have its former pod."""
        was, now = self._before.get(name), self.driver.require(Pods).pod(name)
        if was is None or (now is not None and now.uid == was.uid):
            raise FaultHadNoEffect(f"{self.spec}: {name} still has the pod {now}, as before")
        return f"{name} ran in pod {was}, now {'it has none' if now is None else f'in {now}'}"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return ""

    def _proof_of_healing(self, name: str) -> str:
        return f"{super()._proof_of_healing(name)}, in pod {self.driver.require(Pods).pod(name)}"


class Rollout(PodFault, kind="rollout"):
    """Pods are replaced by a rollout restart.

    The StatefulSet gets a new revision, as by `kubectl rollout restart`.
    """

    act = "roll"


class Evict(PodFault, kind="evict"):
    """Pods are evicted, as the disruption budget allows it."""

    act = "evict"


class DeletePod(PodFault, kind="delete-pod"):
    """Pods are deleted.

    The disruption budget is not checked.
    """

    act = "delete"


class Drain(PodFault, kind="drain"):
    """The nodes' machines are cordoned and drained, and opened again later.

    Only pods of this run are evicted; other pods stay.
    """

    _closed: tuple[str, ...] = ()

    @staticmethod
    def _require_permissions(pods: Pods) -> None:
        pods.require_replacing()
        pods.require_draining()

    def inject(self) -> None:
        """Cordon the machines, and evict one pod after another, until a new pod finds no other machine. That pod waits
        until the machines are open again, and the remaining pods stay.
        """
        placement = self.driver.require(Pods)
        self._closed = tuple(dict.fromkeys(self._measure_before(name).machine for name in self.nodes))
        there = {name: placement.pod(name) for name in self.context.names}
        self.nodes = tuple(
            name
            for name, pod in there.items()
            if pod is not None
            and pod.machine in self._closed
            and (name in self.nodes or self.driver.state(name) is NodeState.RUNNING)
        )
        self._before = {name: self._measure_before(name) for name in self.nodes}
        self.remember(nodes=list(self.nodes), machines=list(self._closed))
        for machine in self._closed:
            placement.cordon(machine)
        for number, name in enumerate(self.nodes, 1):
            self.context.close_clients(name)
            placement.evict(name)
            if not self._found_a_machine(name):  # the disruption budget allows no other eviction now
                self.nodes = self.nodes[:number]
                break

    def _found_a_machine(self, name: str) -> bool:
        """Wait until the new pod has a machine and runs. Returns false when it finds no machine in time."""
        looks = itertools.count(1)

        def settled() -> tuple[str] | None:
            pod = self.driver.require(Pods).pod(name)
            return (pod.machine,) if pod and (pod.machine or next(looks) >= _LOOKS) else None

        (machine,) = self.until(settled, FaultHadNoEffect, f"another pod of {name}")
        if machine:
            start_fallen(self.driver, (name,))
        return bool(machine)

    def prove(self) -> str:
        """Check that this run has cordoned the machines, and that none of its nodes is there."""
        closed = [machine for machine in self.driver.require(Pods).cordoned() if machine in self._closed]
        if not closed:
            raise FaultHadNoEffect(f"{self.spec}: no machine is cordoned by it")
        return f"{', '.join(closed)} cordoned; {super().prove()}"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return self.prove()

    def _proof(self, name: str) -> str:
        text, now = super()._proof(name), self.driver.require(Pods).pod(name)
        if now is not None and now.machine in self._closed:
            raise FaultHadNoEffect(f"{self.spec}: {name} is still on {now.machine}")
        return text

    def prove_healed(self) -> str:
        """Check that the machines are open, and that the nodes run and answer."""
        closed = self.driver.require(Pods).cordoned()
        if left := [machine for machine in closed if machine in (self._closed or closed)]:
            raise NotHealed(f"{self.spec}: {', '.join(left)} is still cordoned")
        return f"its machine is open; {super().prove_healed()}"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Uncordon the machines; pods that waited for one get it."""
        driver.require(Pods).uncordon(tuple(facts.get("machines", ())))
        super().undo(driver, facts)
