"""The base classes of faults, and the context in which they run.

A fault is injected, proven, proven again at its end, healed, and proven to be healed. A fault without a measured effect
is an error of the lab, never a pass. Every change is written to the journal before it is made, so it can be undone even
if this process is killed.

A fault is three classes deep (`Fault`, `NodeFault` or `NetworkFault`, the kind), and owns its helpers, such as
`NodeProcesses`. Five families have one more level: pod faults, mount faults, limits, file damage, and network faults
that are proven by a number. Each family is in one file, and its kinds differ in a method name, a script or a
measurement. A helper object would only add forwarding methods there.
"""

from __future__ import annotations

import abc
import enum
import random
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, ClassVar

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Agents, Capability, Shells
from laila.lab.drivers.client_connection import AgentClient
from laila.lab.drivers.interception import Interception
from laila.lab.faults.schedule import ALL, MOST, TIMING, FaultSpec
from laila.system.runtime.concurrency import in_parallel, wait_until


class Miss(enum.StrEnum):
    """The ways in which a fault that works may still find nothing to act on."""

    NO_TRAFFIC = "it hit no traffic"
    UNCOPYABLE = "the request cannot be copied"
    NOTHING_TO_HOLD = "it had no call to hold"
    IGNORED_SIGTERM = "the node did not exit after SIGTERM"


class FaultHadNoEffect(LabError):
    """The fault was injected but had no measurable effect, so the nodes' behavior during it proves nothing."""

    def __init__(self, message: str, miss: Miss | None = None) -> None:
        super().__init__(message)
        self.miss = miss


class NotServed(LabError):
    """A client makes no progress, although no fault is active."""


class Unrecovered(NotServed):
    """The system did not recover: it refuses operations, keeps the lock of a dead client, or has a node down."""


@dataclass(slots=True)
class Option[V: (int, float, str)]:
    """An option of a fault, declared as a class attribute. Reading it on an instance returns its value.

    Example:
        >>> delay = Option(100.0, "the delay in each direction", " ms", minimum=2, maximum=10_000)

    Args:
        default: The default value, which also determines the type.
        text: The description for `laila lab fault list`.
        unit: The unit, with a leading space.
        minimum: The smallest valid number.
        maximum: The largest valid number.
    """

    default: V
    text: str
    unit: str = ""
    minimum: float = 0.0
    maximum: float = float("inf")
    name: str = field(init=False)

    def __set_name__(self, owner: type[Fault], name: str) -> None:
        self.name = name

    def __get__(self, fault: Fault, owner: type[Fault] | None = None) -> V:
        """The value in the fault's spec, or the default. Raises BadConfig if it is out of range."""
        text = fault.spec.options.get(self.name)
        if text is None:
            return self.default
        try:
            value = type(self.default)(text)
        except ValueError:
            raise BadConfig(
                f"{fault.kind}: {self.name}={text!r} is not a valid {type(self.default).__name__}"
            ) from None
        if not isinstance(value, str) and not self.minimum <= value <= self.maximum:
            raise BadConfig(
                f"{fault.kind}: {self.name} must be between {self.minimum:.10g} and {self.maximum:.10g}, not {text}"
            )
        return value


@dataclass(slots=True)
class FaultContext:
    """A fault's view of its run: the nodes and their driver, a seeded random generator, and callbacks.

    `wait_ready` waits until a started node works again, and raises if the system is at fault. `close_clients` ends the
    clients on a node, and is called before the node is killed or stopped. A fault that kills a node together with its
    clients calls `before_kill` first, and `close_clients` afterwards.
    """

    driver: Driver
    names: tuple[str, ...]
    rng: random.Random
    wait_ready: Callable[[str], None] = lambda node: None
    close_clients: Callable[[str], None] = lambda node: None
    before_kill: Callable[[str], None] = lambda node: None
    progress: Callable[[str], None] = lambda text: None
    holders: Callable[[], Mapping[str, tuple[str, int]]] = lambda: {}
    """The client programs that currently hold an exclusive lock, as name → (node, pid). A client is listed from the
    response that granted the lock until just before it is asked to release it.
    """
    writers: Callable[[], Mapping[str, tuple[str, int]]] = lambda: {}
    """The client programs with a write in flight."""
    set_full_speed: Callable[[bool], None] = lambda on: None
    """Turns the clients' pauses off (True) or back on (False)."""
    keep_pace: Callable[[], None] = lambda: None
    """Keeps the clients of a brief trial from slowing down, while a fault waits for one of their requests."""
    wait_ready_now: Callable[[str], None] | None = None
    """Set by a turn, which defers `wait_ready` to its end: for nodes that come back while their fault goes on."""
    expected_exits: list[Callable[[str], bool]] = field(default_factory=list)
    """Functions that tell whether the cluster is stopping a node because of a fault."""
    unaffected_volumes: list[str] = field(default_factory=list)
    """One sentence for each volume that a power loss could not affect."""
    proof_timeout: float = 30.0
    """The timeout for a proof, in seconds."""
    until: float = 0.0
    """The Unix time until which faults outlive this process; 0 means that they end with it."""
    roles: Mapping[str, Callable[[str], object]] = field(default_factory=dict)
    hooks: Mapping[str, Callable[[str], object]] = field(default_factory=dict)
    """Roles and hooks in Python, as functions of a node's name. They override the topology's of the same name."""
    on_role: Callable[[str, str, str, float], None] = lambda role, node, why_not, asked: None
    """Receives the answer to each query of a role, and the monotonic time at which the query began."""
    idle: Callable[[], Collection[str]] = tuple
    """The nodes that are currently down or paused because of a fault."""
    last_injected: dict[str, float] = field(default_factory=dict)
    """For each node, when its latest fault began."""
    interception: Interception | None = None
    """The proxies in front of the nodes; None if no process stays to control them."""
    agents: dict[str, AgentClient] = field(default_factory=dict)
    """Open fault agents by node."""
    _opening: dict[str, threading.Lock] = field(default_factory=lambda: defaultdict(threading.Lock))
    """One lock for each node: agents of several nodes open in parallel, and each node gets only one."""

    @property
    def role_names(self) -> list[str]:
        return sorted({*self.driver.topology.roles, *self.roles})

    def agent(self, node: str) -> AgentClient:
        """Return the fault agent of a node, opening it on first use. Raises LabError if the node cannot have one.

        A restarted node has a new network, so its agent is stale and is replaced. An agent with a lease (on a remote
        machine) is renewed for as long as this process lives and can reach it.
        """
        with self._opening[node]:
            if node in self.agents and self.agents[node].stale:
                self.agents.pop(node).close(1.0)
            if node not in self.agents:
                self.agents[node] = AgentClient(self.driver.require(Agents).open(node), node)
            return self.agents[node]

    def close_agents(self) -> None:
        """Stop all agents, which undo their faults as they exit."""
        agents = dict(self.agents)
        self.agents.clear()
        in_parallel(lambda node: agents[node].close(), agents)


def missing_shell(driver: Driver, spec: FaultSpec | None) -> str:
    """Why a fault cannot run scripts on its nodes; empty if it can. A role or a random choice can fall on any node."""
    names = driver.topology.names
    targets = [name for group in (spec.groups if spec else ()) for name in group]
    return driver.require(Shells).why_missing(targets if targets and set(targets) <= set(names) else names)


def undo_by_agents(driver: Driver, op: str, requests: Mapping[str, Mapping[str, Any]]) -> None:
    """Undo what other agents left behind, using new agents. A stopped node's network and mounts are gone."""

    def one(node: str) -> None:
        with closing(AgentClient(driver.require(Agents).open(node), node)) as agent:
            agent.must(op, timeout=30, **requests[node])

    in_parallel(one, [node for node in requests if driver.require(Agents).can_reach(node)])


@dataclass(slots=True)
class FaultRecord:
    """The record of an injected fault. Times are on the controller's monotonic clock."""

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
    """The nodes on which no client can work while the fault lasts."""
    traffic: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The result of `Fault.traffic`, when it was last counted."""
    last_proof: str = ""
    """What was measured at the fault's end, and the restarts after which it was reapplied."""
    measurements: Mapping[str, float] = field(default_factory=dict)
    lost: bool = False
    """Whether the fault could not be proven at its end."""
    miss: Miss | None = None

    def count_traffic(self) -> None:
        """Update `traffic` while the fault lasts. Raises LabError. Does nothing for a plain record."""

    def prove_again(self) -> None:
        """Update `last_proof` while the fault lasts. Raises FaultHadNoEffect. Does nothing for a plain record."""

    def to_dict(self, began: float) -> dict[str, Any]:
        """Convert to JSON for the report, with times in seconds since the run began.

        A fault that predates the run starts at 0, and one that is still active ends at the current time.
        """
        now = time.monotonic()
        times = {"from": self.injecting, "injected": self.injected, "to": self.healing, "healed": self.healed}
        return {
            "spec": self.spec,
            "what": self.kind,
            "nodes": list(self.nodes),
            "proof": "; ".join(filter(None, (self.proof, self.last_proof))),
            "proof_of_healing": self.proof_of_healing,
            **self.measurements,
            "traffic": [{"link": list(link), "count": count} for link, count in self.traffic.items()],
            **{key: round(max(0.0, (value or now) - began), 4) for key, value in times.items()},
        }


class Fault(abc.ABC):
    """The base class of faults. An instance is injected once.

    The methods are called in this order: `inject`, `prove`, `prove_again`, `heal`, `prove_healed`. Another thread may
    call `follow` between `inject` and `heal`. `heal` may be called at any time, even twice. `undo` heals the fault from
    another process.
    """

    kind: ClassVar[str]
    """The name of the fault, in lower case with hyphens. It is a class argument: `class Kill(Fault, kind="kill")`."""
    summary: ClassVar[str]
    """A short description for `laila lab fault list`: the first sentence of the docstring."""
    options: ClassVar[Mapping[str, Option[Any]]] = {}
    """The attributes of the class and its bases that are an `Option`."""
    kills_clients: ClassVar[bool] = False
    """The fault ends the client programs on its nodes."""
    freezes_clients: ClassVar[bool] = False
    """The client programs on its nodes are frozen while the fault lasts."""
    damages_files: ClassVar[bool] = False
    """Whether the fault acts on files, so that a node that is down or paused notices it only when it runs again."""
    masked_by: ClassVar[tuple[str, ...]] = ()
    """The kinds of faults during which this one cannot be measured at the same node."""
    capability: ClassVar[type[Capability] | None] = None
    """The capability that the driver needs."""
    nodes: tuple[str, ...]
    """The nodes that the fault affects. Subclasses set it when they are created."""
    partial_proof = ""
    """What the fault had achieved, if the system's failure kept `inject` from finishing."""
    momentary = False
    """The fault is over once it has had its effect, so the default duration does not apply."""

    def __init_subclass__(cls, kind: str = "") -> None:
        own = {name: attribute for name, attribute in vars(cls).items() if isinstance(attribute, Option)}
        cls.options = {**cls.options, **own}
        if kind:
            text = " ".join((cls.__doc__ or "").partition("\n\n")[0].split())
            cls.kind = kind
            cls.summary = text[:1].lower() + text[1:].rstrip(".")

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        """Choose the nodes. Raises BadConfig for invalid nodes, groups or options."""
        self.context = context
        self.driver = context.driver
        self.spec = spec
        self.id = secrets.token_hex(4)
        """The name of the fault's rules, mounts and copies of files."""
        self.facts: dict[str, Any] = {}
        """The facts for `undo`, as they are in the journal."""
        if unknown := sorted(set(spec.options) - set(self.options)):
            known = ", ".join([*self.options, *TIMING])
            raise BadConfig(f"{self.kind} has no option {', '.join(unknown)}; its options are {known}")
        for name in spec.options:
            getattr(self, name)  # a value that is out of range raises now, not in the middle of a run

    @classmethod
    def unsupported_reason(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        """Return why this driver cannot inject the fault on this machine, and the remedy; empty if it can.

        The options in `spec` may make a difference.
        """
        return "" if cls.capability is None else unsupported_reason(driver, cls.capability)

    @classmethod  # noqa: B027  most faults need nothing
    def prepare(cls, context: FaultContext, spec: FaultSpec) -> None:
        """Do what should happen before clients connect, if the fault is known by then."""

    @property
    def idle(self) -> tuple[str, ...]:
        """The nodes on which no client can work, from the injection until the healing."""
        return self.nodes if self.kills_clients or self.freezes_clients else ()

    @abc.abstractmethod
    def inject(self) -> None:
        """Inject the fault. Call `save_facts` first, with whatever `undo` needs."""

    @abc.abstractmethod
    def prove(self) -> str:
        """Measure the effect and return the evidence, with numbers. Raises FaultHadNoEffect."""

    def traffic(self) -> dict[tuple[str, str], int]:
        """Count the system's own traffic that the fault has affected so far, by link.

        The unit is packets, or connections where a proxy carries the links. The lab's probes do not count. Empty for a
        node fault.
        """
        return {}

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        """Keep the fault in effect after any nodes have exited or `restarted`. Raises LabError.

        Returns the restarted nodes to which it was applied again: none if the fault survives a restart.
        """
        return ()

    def measurements(self) -> Mapping[str, float]:
        """Return the figures that `prove_again` has found and a campaign can use, by their names in a result."""
        return {}

    @abc.abstractmethod
    def prove_again(self, masked: Mapping[str, str]) -> str:
        """Measure that the effect is still present and return the evidence. Raises FaultHadNoEffect.

        Returns an empty string for an instantaneous fault. `masked` maps each node that has a `masked_by` fault to that
        fault.
        """

    def heal(self) -> None:
        """Undo the fault. Does nothing if there is nothing left to undo."""
        self.undo(self.driver, self.facts)

    @abc.abstractmethod
    def prove_healed(self) -> str:
        """Measure that the effect is gone and return the evidence. Raises LabError."""

    @classmethod
    @abc.abstractmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Heal the fault from its facts in the journal, possibly in another process. Idempotent."""

    # -- for all faults

    def save_facts(self, **facts: Any) -> None:
        """Write facts, as plain JSON, to the journal now. `fault_journal` sets the function that does it."""
        self.facts |= facts
        self._write_journal(facts)

    _write_journal: Callable[[dict[str, Any]], None] = staticmethod(lambda facts: None)

    def wait_for[T](
        self,
        probe: Callable[[], T | None],
        error: type[LabError],
        waiting_for: str | Callable[[], str],
        timeout: float = 0.0,
    ) -> T:
        """Call `probe` until it returns a true value, and return that value.

        Raises `error` after `timeout` seconds, by default the context's `proof_timeout`. `waiting_for` may be a
        function, so that the message can include the last observation.
        """
        timeout = timeout or self.context.proof_timeout
        if evidence := wait_until(probe, timeout):
            return evidence
        what = waiting_for if isinstance(waiting_for, str) else waiting_for()
        raise error(f"{self.spec}: waited {timeout:g} s for {what}")

    def wait_until_running(self, name: str) -> None:
        self.wait_for(lambda: self.driver.state(name) is NodeState.RUNNING, LabError, f"{name} to run")


def named(context: FaultContext, spec: FaultSpec, *, with_test: bool = False) -> tuple[tuple[str, ...], ...]:
    """Return the groups of a spec, or one random node if it has none. Raises BadConfig for unknown nodes.

    With `with_test`, a group may contain the test's own process.
    """
    if not spec.groups:
        working = [name for name in context.names if name not in context.idle()]
        return ((context.rng.choice(working or context.names),),)
    test = context.driver.topology.test_name
    valid = (*context.names, test) if with_test else context.names
    if unknown := [name for group in spec.groups for name in group if name not in valid]:
        known = f"the nodes are {', '.join(context.names)}, or {ALL} for all"
        if roles := context.role_names:
            known += f"; the roles are {', '.join(roles)}"
        if with_test or test in unknown:
            known += f"; in network faults, {test} is the test's own process"
        raise BadConfig(f"{spec}: there is no node {', '.join(unknown)}; {known}")
    return spec.groups


def chosen(context: FaultContext, spec: FaultSpec) -> tuple[str, ...]:
    """Return the named nodes: all for `*`, a random majority for `most`, one at random by default. Raises BadConfig."""
    if len(spec.groups) > 1:
        raise BadConfig(
            f"{spec}: {spec.kind} affects individual nodes and has no sides; write @NODE.NODE, not @NODE/NODE"
        )
    if spec.groups == ((ALL,),):
        return context.names
    if spec.groups == ((MOST,),) and MOST not in context.names:
        return tuple(sorted(context.rng.sample(context.names, len(context.names) // 2 + 1)))
    return tuple(dict.fromkeys(named(context, spec)[0]))


class NodeFault(Fault):
    """A fault that is injected into each of its nodes, and proven for each."""

    masked_by: ClassVar[tuple[str, ...]] = ("pids",)  # proofs start programs on the node
    abrupt: ClassVar[bool] = False
    """Whether client programs keep working until their node dies, instead of being closed first."""
    may_stop_nodes: ClassVar[bool] = False
    """Whether nodes may be down or paused during the fault, so that healing waits until they are ready."""

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self.nodes = chosen(context, spec)
        self._baseline: dict[str, Any] = {}
        """The result of `_snapshot` at each node."""

    def inject(self) -> None:
        """Measure all nodes first, then inject the fault into each in quick succession."""
        self._baseline = {name: self._snapshot(name) for name in self.nodes}
        self.save_facts(nodes=list(self.nodes), **self._facts())
        for name in self.nodes if self.kills_clients and not self.abrupt else ():
            self.context.close_clients(name)
        self._inject_all()

    def _snapshot(self, name: str) -> Any:
        """Measure a node, at least once before the fault. Raises LabError if the node cannot be affected."""

    def _facts(self) -> dict[str, Any]:
        """The facts for `undo` besides the nodes."""
        return {}

    def _inject_all(self) -> None:
        for name in self.nodes:
            self._inject_into(name)

    def _inject_into(self, name: str) -> None:
        """Inject the fault into one node. A subclass implements this, or overrides `inject`."""
        raise NotImplementedError

    def prove(self) -> str:
        return "; ".join(self._prove_node(name) for name in self.nodes)

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        return [name for name in restarted if name in self.nodes and self._reinject(name)]

    def _reinject(self, name: str) -> bool:
        """Inject the fault into a restarted node. Returns False (the default) if it survives a restart."""
        return False

    def prove_again(self, masked: Mapping[str, str]) -> str:
        def proof(name: str) -> str:
            if (state := self.driver.state(name)) is not NodeState.RUNNING:
                return f"{name} is {state.value} and was not measured"
            if name in masked:
                return f"{name} cannot be measured during {masked[name]}"
            return self._prove_node_again(name)

        return "; ".join(map(proof, self.nodes))

    def _prove_node_again(self, name: str) -> str:
        """`prove_again` for one running node."""
        return self._prove_node(name)

    def heal(self) -> None:
        super().heal()
        for name in self.facts.get("nodes", ()) if self.may_stop_nodes else ():
            self.context.wait_ready(name)

    def prove_healed(self) -> str:
        return "; ".join(self._prove_node_healed(name) for name in self.nodes)

    @abc.abstractmethod
    def _prove_node(self, name: str) -> str:
        """`prove` for one node."""

    @abc.abstractmethod
    def _prove_node_healed(self, name: str) -> str:
        """`prove_healed` for one node."""


def start_exited(driver: Driver, names: Sequence[str]) -> list[str]:
    """Start the nodes that have exited. Returns their names."""
    exited = [name for name in names if driver.state(name) is NodeState.EXITED]
    for name in exited:
        try:
            driver.start(name)
        except LabError:
            if driver.state(name) is not NodeState.RUNNING:  # the cluster restarts a pod by itself
                raise
    return exited
