"""Faults: what their environment offers, and the base classes.

A fault is injected, proven, proven again at its end, healed, and proven to be healed. A fault without a measured effect
is an error of the lab, never a pass. Each change is written to the journal before it is made, so that it can be undone
even when this process is killed.
"""

from __future__ import annotations

import abc
import random
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, ClassVar, Generic, TypeVar

from laila.errors import BadConfig, LabError
from laila.lab.client_connection import AgentClient
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Agents, Capability
from laila.lab.faults.schedule import ALL, MOST, TIMING, FaultSpec
from laila.lab.remote.supervisor import until

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")
V = TypeVar("V", int, float, str)


class FaultHadNoEffect(LabError):
    """The fault was injected and had no effect, so what the nodes did meanwhile shows nothing."""


class NotHealed(LabError):
    """The fault was healed, and its effect is still there."""


class NotServed(LabError):
    """A client gets nothing done, though nothing is broken."""


class Unrecovered(NotServed):
    """The system is the cause: it refuses operations, keeps the lock of a dead client, or a node is down."""


@dataclass(slots=True)
class Option(Generic[V]):
    """One setting of a fault, declared in its class: its default, what it means and its unit. The type is the
    default's. On a fault, the attribute is the value.
    """

    default: V
    text: str
    unit: str = ""
    least: float = 0.0
    most: float = float("inf")
    name: str = field(init=False)

    def __set_name__(self, owner: type[Fault], name: str) -> None:
        self.name = name

    def __get__(self, fault: Fault, owner: type[Fault] | None = None) -> V:
        """The value in the fault's spec, or the default. Raises BadConfig when it is out of bounds."""
        text = fault.spec.options.get(self.name)
        if text is None:
            return self.default
        try:
            value = type(self.default)(text)
        except ValueError:
            raise BadConfig(
                f"{fault.kind}: {self.name}={text!r} is no {type(self.default).__name__}"
            ) from None
        if not isinstance(value, str) and not self.least <= value <= self.most:
            raise BadConfig(f"{fault.kind}: {self.name} must be {self.least:g} to {self.most:g}, not {text}")
        return value


@dataclass(slots=True)
class FaultContext:
    """The environment of faults: the nodes with their driver, a seeded random generator, and callbacks.

    `wait_ready` waits until a node that was started works again (it raises what the nodes did wrong). `close_clients`
    is called before a node is killed or stopped: it ends the clients beside it. A fault that kills the node together
    with these clients calls `before_kill` before that, and `close_clients` afterwards.
    """

    driver: Driver
    names: tuple[str, ...]
    rng: random.Random
    wait_ready: Callable[[str], None] = lambda node: None
    close_clients: Callable[[str], None] = lambda node: None
    before_kill: Callable[[str], None] = lambda node: None
    progress: Callable[[str], None] = lambda text: None
    holders: Callable[[], Mapping[str, tuple[str, int]]] = lambda: {}
    """Client programs that hold a lock alone now: name to the node beside which it runs, and its pid there. A client is
    listed from the answer that gave it the lock until just before it is asked to release it.
    """
    writers: Callable[[], Mapping[str, tuple[str, int]]] = lambda: {}
    """Client programs that were asked to change something and have not answered yet."""
    set_full_speed: Callable[[bool], None] = lambda on: None
    """Lets all clients work without pauses, or with their pauses again."""
    unaffected_volumes: list[str] = field(default_factory=list)
    """One sentence for each volume that a power loss could not strike."""
    proof_timeout: float = 30.0
    """Maximum seconds for a proof."""
    until: float = 0.0
    """Seconds since the epoch until which faults last without this process; 0: they end with it."""
    roles: Mapping[str, Callable[[str], object]] = field(default_factory=dict)
    hooks: Mapping[str, Callable[[str], object]] = field(default_factory=dict)
    """Roles and hooks in Python, as functions of a node's name. They replace those of the topology with their names."""
    idle: Callable[[], Collection[str]] = tuple
    """The nodes that faults have ended or paused now."""
    last_injected: dict[str, float] = field(default_factory=dict)
    """For each node, when its latest fault began."""
    agents: dict[str, AgentClient] = field(default_factory=dict)
    """Open fault agents by node."""
    _opening: dict[str, threading.Lock] = field(default_factory=lambda: defaultdict(threading.Lock))
    """One lock for each node: agents of several nodes open in parallel, and each node gets only one."""

    @property
    def role_names(self) -> list[str]:
        return sorted({*self.driver.topology.roles, *self.roles})

    def agent(self, node: str) -> AgentClient:
        """The fault agent of a node, opened when it is first needed. Raises LabError when there can be none.

        A node that was killed and started again has another network. Its agent is stale then, and another one is
        opened. An agent with a lease (on a remote machine) gets renewals for as long as this process lives and reaches
        it.
        """
        with self._opening[node]:
            if node in self.agents and self.agents[node].stale:
                self.agents.pop(node).close(1.0)
            if node not in self.agents:
                self.agents[node] = AgentClient(self.driver.require(Agents).open(node), node)
            return self.agents[node]

    def close_agents(self) -> None:
        """End all agents; they undo their faults."""
        agents = dict(self.agents)
        self.agents.clear()
        at_once(agents, lambda node: agents[node].close())


def undo_by_agents(driver: Driver, op: str, requests: Mapping[str, Mapping[str, Any]]) -> None:
    """Undo what other agents left, by new ones beside these nodes. Network and mounts of a node that does not run are
    gone with it.
    """

    def one(node: str) -> None:
        with closing(AgentClient(driver.require(Agents).open(node), node)) as agent:
            agent.must(op, timeout=30, **requests[node])

    at_once([node for node in requests if driver.require(Agents).can_reach(node)], one)


def at_once(keys: Iterable[K], task: Callable[[K], T]) -> dict[K, T]:
    """Run the task for all keys in parallel and return the results. Raises the first error, after all have ended."""
    if not (every := list(keys)):
        return {}
    with ThreadPoolExecutor(min(len(every), 16)) as pool:
        futures = {key: pool.submit(task, key) for key in every}
    return {key: future.result() for key, future in futures.items()}


@dataclass(slots=True)
class FaultRecord:
    """One fault that was injected. Times are by the controller's monotonic clock; proofs say what was measured."""

    spec: str
    kind: str
    nodes: tuple[str, ...]
    """The nodes that the report shades."""
    injecting: float = 0.0
    injected: float = 0.0
    healing: float = 0.0
    healed: float = 0.0
    proof: str = ""
    proof_of_healing: str = ""
    idle: tuple[str, ...] = ()
    """The nodes beside which no client can work while it lasts."""
    traffic: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The result of `Fault.traffic`, when it was last counted."""
    last_proof: str = ""
    """What was measured at its end, and the restarts that it followed."""
    lost: bool = False
    """It could not be proven at its end."""

    def count_traffic(self) -> None:
        """Update `traffic` while the fault lasts. Raises LabError. A plain record has no fault to ask."""

    def prove_again(self) -> None:
        """Update `last_proof` while the fault lasts. Raises FaultHadNoEffect. A plain record has no fault to ask."""

    def to_dict(self, began: float) -> dict[str, Any]:
        """Convert to JSON for the report; times are seconds since the run began. A fault that is older than the run
        begins with it, and one that still lasts ends now.
        """
        now = time.monotonic()
        times = {"from": self.injecting, "injected": self.injected, "to": self.healing, "healed": self.healed}
        return {
            "spec": self.spec,
            "what": self.kind,
            "nodes": list(self.nodes),
            "proof": "; ".join(filter(None, (self.proof, self.last_proof))),
            "proof_of_healing": self.proof_of_healing,
            "traffic": [{"link": list(link), "count": count} for link, count in self.traffic.items()],
            **{key: round(max(0.0, (value or now) - began), 4) for key, value in times.items()},
        }


class Fault(abc.ABC):
    """One fault of one kind, injected once. The order of calls is inject, prove, prove_again, heal, prove_healed.
    `follow` may come between inject and heal, from another thread. `heal` may be called at any time, also twice; `undo`
    heals from another process.
    """

    kind: ClassVar[str]
    """The name of the fault: lower-case words joined by `-`. Classes have it as an argument: `class Kill(Fault,
    kind="kill")`.
    """
    summary: ClassVar[str]
    """A short description for `laila lab fault list`: the first sentence of the docstring."""
    options: ClassVar[Mapping[str, Option[Any]]] = {}
    """The attributes of the class and its bases that are an `Option`."""
    breaks_clients: ClassVar[bool] = False
    """The fault ends the client programs beside its nodes."""
    silences: ClassVar[bool] = False
    """Client programs beside its nodes do nothing while the fault lasts."""
    damages_files: ClassVar[bool] = False
    """A node that is down or paused meets the fault only when it runs again."""
    masked_by: ClassVar[tuple[str, ...]] = ()
    """The kinds of faults during which this one cannot be measured at the same node."""
    capability: ClassVar[type[Capability] | None] = None
    """The capability that the driver needs."""
    nodes: tuple[str, ...]
    """The nodes that the fault affects. Subclasses set it when they are created."""

    def __init_subclass__(cls, kind: str = "") -> None:
        own = {name: one for name, one in vars(cls).items() if isinstance(one, Option)}
        cls.options = {**cls.options, **own}
        if kind:
            text = " ".join((cls.__doc__ or "").partition("\n\n")[0].split())
            cls.kind, cls.summary = kind, text[:1].lower() + text[1:].rstrip(".")

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        """Choose the nodes. Raises BadConfig for invalid nodes, groups or options."""
        self.context = context
        self.driver = context.driver
        self.spec = spec
        self.id = secrets.token_hex(4)
        """The name of its rules, mounts and copies of files."""
        self.facts: dict[str, Any] = {}
        """The facts for `undo`, as they are in the journal."""
        if unknown := sorted(set(spec.options) - set(self.options)):
            known = ", ".join(self.options) or "none"
            raise BadConfig(
                f"{self.kind} has no option {', '.join(unknown)}; it has {known}, and every fault has "
                f"{', '.join(TIMING)}"
            )
        for name in spec.options:
            getattr(self, name)  # a value that is out of bounds raises now, not in the middle of a run

    @classmethod
    def hindrance(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        """Why this driver cannot inject the fault on this machine, and what to do about it; empty when it can. The
        options of `spec` may make a difference.
        """
        return "" if cls.capability is None else unsupported_reason(driver, cls.capability)

    @abc.abstractmethod
    def inject(self) -> None:
        """Inject the fault. First store the facts for `undo`, by `self.remember(**facts)`."""

    @abc.abstractmethod
    def prove(self) -> str:
        """Measure the effect; returns how it is known, with numbers. Raises FaultHadNoEffect."""

    def traffic(self) -> dict[tuple[str, str], int]:
        """For each link that the fault affects, how much of the system's own traffic has met it so far: packets, or
        connections where a proxy carries the links. The lab's probes do not count. Empty for a fault of nodes.
        """
        return {}

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        """Keep the fault in effect after nodes have exited or `restarted`, whether it affects them or not. Returns the
        restarted nodes to which it had to be applied again: none for a fault that outlasts a restart. Raises LabError.
        """
        return ()

    @abc.abstractmethod
    def prove_again(self, masked: Mapping[str, str]) -> str:
        """Measure that the effect is still there, and return how that is known; empty for a fault that is over as soon
        as it is injected. `masked` has the nodes with a fault of `masked_by`, and that fault. Raises FaultHadNoEffect.
        """

    def heal(self) -> None:
        """Undo the fault. Not an error when there is nothing left to undo."""
        self.undo(self.driver, self.facts)

    @abc.abstractmethod
    def prove_healed(self) -> str:
        """Measure that the effect is over; returns how that is known. Raises NotHealed."""

    @classmethod
    @abc.abstractmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Heal from the facts in the journal, in another process than the one that injected the fault. Idempotent."""

    # -- for all faults

    def remember(self, **facts: Any) -> None:
        """Write facts, as plain JSON, to the journal now. `fault_journal` sets the function that does it."""
        self.facts |= facts
        self._keep(facts)

    _keep: Callable[[dict[str, Any]], None] = staticmethod(lambda facts: None)

    def until(
        self,
        seen: Callable[[], T | None],
        error: type[LabError],
        waiting_for: str | Callable[[], str],
        within: float = 0.0,
    ) -> T:
        """Call `seen` until it returns something true, and return that. Raises `error` after `within` seconds, by
        default those of the context. `waiting_for` may be a function, for a text with what was seen last.
        """
        within = within or self.context.proof_timeout
        if found := until(seen, within, every=0.05):
            return found
        what = waiting_for if isinstance(waiting_for, str) else waiting_for()
        raise error(f"{self.spec}: waited {within:g} s for {what}")


def named(context: FaultContext, spec: FaultSpec) -> tuple[tuple[str, ...], ...]:
    """The groups of a spec; without groups, one node that the seed chooses. Raises BadConfig for unknown nodes."""
    if not spec.groups:
        working = [name for name in context.names if name not in context.idle()]
        return ((context.rng.choice(working or context.names),),)
    if unknown := [name for group in spec.groups for name in group if name not in context.names]:
        known = f"there are {', '.join(context.names)}; {ALL} alone is all"
        if roles := context.role_names:
            known += f"; the roles are {', '.join(roles)}"
        raise BadConfig(f"{spec}: there is no node {', '.join(unknown)}; {known}")
    return spec.groups


def chosen(context: FaultContext, spec: FaultSpec) -> tuple[str, ...]:
    """The named nodes, `*` for all, `most` for more than half; without names, one by the seed. Raises BadConfig."""
    if len(spec.groups) > 1:
        raise BadConfig(
            f"{spec}: {spec.kind} affects single nodes, there are no sides; write @NODE.NODE, not @NODE/NODE"
        )
    if spec.groups == ((ALL,),):
        return context.names
    if spec.groups == ((MOST,),) and MOST not in context.names:
        return tuple(sorted(context.rng.sample(context.names, len(context.names) // 2 + 1)))
    return tuple(dict.fromkeys(named(context, spec)[0]))


class NodeFault(Fault):
    """A fault that does the same to each of its nodes, and is proven for each."""

    masked_by: ClassVar[tuple[str, ...]] = ("pids",)  # proofs start programs beside the node
    sudden: ClassVar[bool] = False
    """The client programs beside its nodes are not ended first: they work until their node dies."""

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self.nodes = chosen(context, spec)
        self._before: dict[str, Any] = {}
        """The result of `_measure_before` at each node."""

    def inject(self) -> None:
        """Look at all nodes, then affect one after another, without a pause."""
        self._before = {name: self._measure_before(name) for name in self.nodes}
        self.remember(nodes=list(self.nodes), **self._facts())
        for name in self.nodes if self.breaks_clients and not self.sudden else ():
            self.context.close_clients(name)
        self._inject_all()

    def _measure_before(self, name: str) -> Any:
        """Measure a node before the fault. Raises LabError for one that cannot be affected."""

    def _facts(self) -> dict[str, Any]:
        """The facts for `undo` besides the nodes."""
        return {}

    def _inject_all(self) -> None:
        for name in self.nodes:
            self._inject_into(name)

    def _inject_into(self, name: str) -> None:
        """Affect one node. Subclasses have this, or an `inject` of their own."""
        raise NotImplementedError

    def prove(self) -> str:
        return "; ".join(self._proof(name) for name in self.nodes)

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        return [name for name in restarted if name in self.nodes and self._reinject(name)]

    def _reinject(self, name: str) -> bool:
        """Affect a restarted node. Returns False if the fault outlasts a restart, as it does by default."""
        return False

    def prove_again(self, masked: Mapping[str, str]) -> str:
        def proof(name: str) -> str:
            if (state := self.driver.state(name)) is not NodeState.RUNNING:
                return f"{name} is {state.value}, and is not measured"
            if name in masked:
                return f"{name} cannot be measured during {masked[name]}"
            return self._proof_again(name)

        return "; ".join(map(proof, self.nodes))

    def _proof_again(self, name: str) -> str:
        """Do for one running node what `prove_again` promises."""
        return self._proof(name)

    def prove_healed(self) -> str:
        return "; ".join(self._proof_of_healing(name) for name in self.nodes)

    @abc.abstractmethod
    def _proof(self, name: str) -> str:
        """Do for one node what `prove` promises."""

    @abc.abstractmethod
    def _proof_of_healing(self, name: str) -> str:
        """Do for one node what `prove_healed` promises."""

    def _until_it_runs(self, name: str) -> None:
        self.until(lambda: self.driver.state(name) is NodeState.RUNNING, NotHealed, f"{name} to run")


def start_fallen(driver: Driver, names: Sequence[str]) -> list[str]:
    """Start the nodes that have exited. Returns their names."""
    fallen = [name for name in names if driver.state(name) is NodeState.EXITED]
    for name in fallen:
        try:
            driver.start(name)
        except LabError:
            if driver.state(name) is not NodeState.RUNNING:  # the cluster restarts a pod by itself
                raise
    return fallen
