"""The two objects that configure a lab: a `Plan` says what to run, and `RunOptions` say how and where."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from laila.errors import BadConfig
from laila.lab import faults
from laila.lab.drivers import Choice
from laila.lab.faults.requests.base import RequestFault
from laila.lab.faults.schedule import LONGEST, NONE, FaultSpec, Schedule, schedule
from laila.lab.report.result import Promise
from laila.lab.run.client import Client
from laila.lab.run.node import Node
from laila.lab.run.rules.runner import RuleRunner, WorkloadFactory, resolve
from laila.lab.run.steps import Step
from laila.lab.run.system import DEFAULT_FAULTS, system_of
from laila.lab.topology import ComposeSpec, Topology
from laila.lab.workloads import user_code
from laila.lab.workloads.base import Workload
from laila.system import units
from laila.system.files.paths import local_path

ALL = "all"
"""The value of `Plan.faults` that asks for every supported fault."""
SETTLE = 5.0
"""The default settling time in seconds."""
SETTLE_VARIABLE = "LAILA_LAB_SETTLE"
"""The environment variable that overrides the default settling time."""
STATE_MIB = 512
"""The size of a node's own disk in MiB, if a fault needs one."""
NEED_DISK = frozenset({"disk-full", "power-loss", "slow-fsync"})
NEED_CLOCKS = frozenset({"clock"})
NEED_RELAYS = frozenset(kind for kind, fault in faults.KINDS.items() if issubclass(fault, RequestFault))


@dataclass(frozen=True, slots=True)
class RunOptions:
    """How a lab runs its plans, and where it writes their reports.

    Example:
        RunOptions(seed=7, directory="build/lab", driver="process")

    Args:
        seed: Determines the operations, the faults, their nodes and their order, but not their timing. Random by
            default.
        directory: The parent of the runs' output directories.
        keep: Leave the nodes running as a persistent lab when the lab is closed.
        driver: The name of a driver, `auto`, or a choice that `drivers.choose` has already made.
        name: The prefix of the output directories' names. Defaults to the lab's id.
        command: The command that reproduces the run, for the report.
    """

    seed: int | None = None
    directory: str | Path = "lab-runs"
    keep: bool = False
    driver: str | Choice = "auto"
    name: str = ""
    command: str = ""

    def __post_init__(self) -> None:
        local_path(self.directory, "the directory for reports")


@dataclass(frozen=True, slots=True)
class Plan:
    """What a lab runs: `steps`, then a trial of workloads under faults, then `final_steps`.

    Example:
        Plan(workloads=("register", "set"), faults="kill,partition+latency", seconds=30)

    Args:
        workloads: Workloads, their names as `NAME[:OPTION=VALUE]`, subclasses of `RuleBasedWorkload`, or such classes
            as `FILE.py:CLASS`. Defaults to the topology's, or else to all that the system offers.
        faults: A schedule or its text, `all` for every supported fault, or `none`. Defaults to the topology's
            schedule, or else to `default_faults`.
        default_faults: Faults to inject in random order, skipping those that the driver does not support.
        seconds: The minimum duration of the trial. The faults repeat until it has passed.
        clients: The number of clients per workload and node. By default each workload decides.
        clients_on: The nodes that get clients. Defaults to the topology's `clients_on`.
        duration: The duration in seconds of each fault without `for`. If 0, the topology decides.
        settle: Seconds for which the clients keep working after the last fault. Defaults to $LAILA_LAB_SETTLE or 5.
            With 0, they wait until the rules of `@eventually` hold, which shows work that waits for more work.
        overtime: Whether a rule of `@eventually` is still evaluated after its time, to tell late from lost.
        roles: Functions that tell whether the named node has a role. They override the topology's roles.
        hooks: Functions that perform an operator's action on the named node. They override the topology's hooks.
        during: Called once while the clients work, before the first scheduled fault.
        client: Creates a client for the named node, in place of the system's own clients.
        brief: Whether the trial is one of many, as in a campaign. It then has no warm-up, needs fewer operations,
            slows its clients down while it waits, and accepts network faults that hit no traffic.
        trial: Whether to run the trial. If false, only the steps run.
        steps: Steps to run before the trial.
        final_steps: Steps to run after the trial.
        promises: The guarantees that each get a verdict of their own.
        deferred: Returns the plan to run instead, for the topology as it is known once the nodes have started.

    Raises:
        BadConfig: A number is out of range.
    """

    workloads: tuple[str | Workload | WorkloadFactory, ...] = ()
    faults: str | Schedule | None = None
    default_faults: tuple[str, ...] = DEFAULT_FAULTS
    seconds: float = 0.0
    clients: int | None = None
    clients_on: tuple[str, ...] = ()
    duration: float = 0.0
    settle: float | None = None
    overtime: bool = False
    roles: Mapping[str, Callable[[str], object]] = field(default_factory=dict)
    hooks: Mapping[str, Callable[[str], object]] = field(default_factory=dict)
    during: Callable[[], object] | None = None
    client: Callable[[str], Client] | None = None
    brief: bool = False
    trial: bool = True
    steps: tuple[Step, ...] = ()
    final_steps: tuple[Step, ...] = ()
    promises: tuple[Promise, ...] = ()
    deferred: Callable[[Topology], Plan] | None = None

    def __post_init__(self) -> None:
        for name, seconds in (("settling time", self.settling_time), ("fault duration", self.duration)):
            if not 0 <= seconds <= LONGEST:
                raise BadConfig(f"the {name} must be between 0 and {LONGEST:g} seconds, not {seconds:g}")
        if self.clients is not None and self.clients < 1:
            raise BadConfig(f"a trial needs at least 1 client per workload and node, not {self.clients}")
        if not 0 <= self.seconds < math.inf:
            raise BadConfig(f"the duration of a trial must be 0 or more seconds, not {self.seconds:g}")

    @property
    def settling_time(self) -> float:
        """`settle` or its default. Raises BadConfig if the environment variable is not a duration."""
        if self.settle is not None:
            return self.settle
        text = os.environ.get(SETTLE_VARIABLE)
        try:
            return units.seconds(text) if text else SETTLE
        except BadConfig as error:
            raise BadConfig(f"{SETTLE_VARIABLE}: {error}") from error

    @property
    def workload_names(self) -> list[str]:
        """The requested workloads that need a client, as `NAME[:OPTION=VALUE]`."""
        return [
            workload if isinstance(workload, str) else workload.name
            for workload in self.workloads
            if isinstance(workload, str | Workload) and not isinstance(workload, RuleRunner)
        ]

    def for_trial(self, topology: Topology, nodes: Mapping[str, Node]) -> Plan:
        """Return the plan with the topology's defaults, and new instances of the user's workloads. Raises BadConfig."""
        topology.check_nodes("clients_on", self.clients_on)
        plan = self.with_faults_of(topology)
        requested = self.workloads
        if not requested and self.trial and self.client is None:
            requested = topology.workloads or tuple(
                system_of(topology).workloads_under(topology, plan.named_kinds())
            )
        return replace(
            plan,
            workloads=tuple(
                resolve(workload, nodes, topology.test_name, overtime=self.overtime) for workload in requested
            ),
            clients_on=tuple(dict.fromkeys(self.clients_on or topology.clients_on)),
        )

    def schedule(self) -> Schedule | None:
        """Return the requested schedule, or None if the lab chooses the faults. Raises BadConfig if it is invalid."""
        if self.faults is None or self.faults == ALL:
            return None
        if self.faults == NONE:
            return ()
        turns = schedule(self.faults) if isinstance(self.faults, str) else self.faults
        for spec in (spec for turn in turns for spec in turn):
            faults.fault_class(spec)
        return turns

    def candidates(self) -> Schedule:
        """Return the requested schedule, or else one turn for each fault that the lab may choose."""
        if (requested := self.schedule()) is not None:
            return requested
        specs = faults.KINDS if self.faults == ALL else self.default_faults
        return tuple((FaultSpec.parse(spec),) for spec in specs)

    def kinds(self) -> frozenset[str]:
        """Return the kinds of fault that the trial may inject."""
        return frozenset(spec.kind for turn in self.candidates() for spec in turn if self.trial)

    def named_kinds(self) -> frozenset[str]:
        """Return the kinds of fault in the requested schedule. The lab chooses none that destroys data by itself."""
        return frozenset(spec.kind for turn in self.schedule() or () for spec in turn)

    def with_faults_of(self, topology: Topology) -> Plan:
        """Return the plan with the topology's schedule, unless it names faults itself."""
        return replace(self, faults=topology.faults) if self.faults is None and topology.faults else self


def prepare_for_faults(topology: Topology, plan: Plan) -> Topology:
    """Return the topology with the separate disks, shiftable clocks and relays that a plan's faults need."""
    kinds = plan.kinds()
    if not topology.state_mib and NEED_DISK & kinds:
        topology = replace(topology, state_mib=STATE_MIB)
    if NEED_CLOCKS & kinds:
        topology = replace(topology, clocks=True)
    if NEED_RELAYS & kinds and plan.faults != ALL:
        topology = topology.prepared(relayed=True)
    return topology


def plan_check(topology: Topology, trial: Plan | None = None) -> tuple[Topology, Plan]:
    """Plan `laila lab check`: the system's standard check, or only the given trial. Raises BadConfig.

    Returns the topology with everything that the steps and faults need, and the plan.
    """
    system = system_of(topology)
    if isinstance(topology.source, ComposeSpec):
        topology = topology.prepared(spares_data=True)
    if topology.source.defines_nodes and not topology.source.borrowed:
        topology = topology.prepared(judges_start=True)
    plan = trial
    if plan is None and (defaults := system.defaults(topology)) is not None:
        plan = Plan(defaults.workloads, default_faults=defaults.faults, settle=defaults.settle)
    plan = (plan or Plan(trial=bool(topology.faults))).with_faults_of(topology)
    if not _involves_applications(topology, plan):
        topology = topology.without_applications()
    if not system.is_known(topology):
        return _defer_check(topology, plan, trial)
    topology = prepare_for_faults(system.for_check(topology), plan)
    has_faults = plan.faults != NONE
    first = [step for step in system.preconditions(topology) if has_faults or not step.disruptive]
    last = [step for step in system.final_steps(topology) if has_faults or not step.disruptive]
    plan = replace(
        plan,
        steps=(*first, *(system.steps(topology) if trial is None else plan.steps)),
        final_steps=(*plan.final_steps, *last),
    )
    return topology, replace(plan, promises=_promises(topology, plan))


def _involves_applications(topology: Topology, plan: Plan) -> bool:
    """Whether a check runs a workload of the user's, or names an application. Otherwise it leaves them alone."""
    has_own_workload = any(
        not isinstance(workload, str) or user_code.is_reference(workload)
        for workload in plan.workloads or topology.workloads
    )
    specs = [spec for turn in plan.schedule() or () for spec in turn]
    targets = {name for spec in specs for group in spec.groups for name in group}
    return has_own_workload or any(node.application and node.name in targets for node in topology.nodes)


def _defer_check(topology: Topology, provisional: Plan, trial: Plan | None) -> tuple[Topology, Plan]:
    """Plan a check whose nodes must run first. Only the faults that it names are prepared for, and validated."""

    def deferred(known: Topology) -> Plan:
        _, plan = plan_check(known, trial)
        defaults = system_of(known).defaults(known)
        return plan if defaults is None else replace(plan, default_faults=defaults.faults)

    prepared = prepare_for_faults(topology, replace(provisional, default_faults=()))
    promises = _as_required(topology, system_of(topology).promises(topology, (), {}))
    return prepared, Plan(faults=provisional.faults, trial=False, promises=promises, deferred=deferred)


def _promises(topology: Topology, plan: Plan) -> tuple[Promise, ...]:
    """Return the system's promises for a check. Only its own workloads and clients count towards them."""
    system = system_of(topology)
    steps = [step.key for step in (*system.start_steps(topology), *plan.steps)]
    if not _as_required(topology, system.promises(topology, steps, {})):
        return ()
    names = [name for name in plan.workload_names if not user_code.is_reference(name)]
    has_workloads = (
        plan.trial and plan.client is None and (names or not (plan.workloads or topology.workloads))
    )
    clients = {}
    if has_workloads:
        clients = system.workloads(topology, names or system.workloads_under(topology, plan.named_kinds()))
    promises = _as_required(topology, system.promises(topology, steps, clients))
    if plan.faults == NONE:
        return tuple(
            one if one.not_checked else replace(one, not_checked="no fault was injected", is_left_out=True)
            for one in promises
        )
    return promises


def _as_required(topology: Topology, promises: Sequence[Promise]) -> tuple[Promise, ...]:
    """Apply the topology's list of required promises, if it has one. Raises BadConfig for an unknown title."""
    if topology.promises is None:
        return tuple(promises)
    titles = [promise.title for promise in promises]
    if unknown := [title for title in topology.promises if title not in titles]:
        known = ", ".join(map(repr, titles)) or "none"
        raise BadConfig(f"promises: {topology.name} makes no promise {unknown[0]!r}; it makes {known}")
    return tuple(replace(promise, is_required=promise.title in topology.promises) for promise in promises)
