"""The steps of a trial: workloads on all nodes while faults strike in turn, and one verdict for each workload."""

from __future__ import annotations

import math
import os
import random
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial

from laila.errors import BadConfig, LabError, LailaError
from laila.lab import faults, idle_links, workloads
from laila.lab.checkers.verdict import Verdict, all_excuses
from laila.lab.drivers.base import Driver
from laila.lab.faults.base import FaultContext, Unrecovered
from laila.lab.faults.damage import Damage
from laila.lab.faults.kill_client import KillClient
from laila.lab.faults.link_faults import NetworkFault
from laila.lab.faults.process_faults import Drain, PodFault
from laila.lab.faults.schedule import HOOK, LONGEST, FaultSpec, Schedule, schedule
from laila.lab.report import causes
from laila.lab.report.result import counted
from laila.lab.run.client import Client
from laila.lab.run.exits import ExitWatch
from laila.lab.run.steps import CheckContext, CheckFailed, Step, Unsupported
from laila.lab.run.system import DEFAULT_FAULTS, system_of
from laila.lab.run.trial import PROGRESS_TIMEOUT, SETTLE, Plan, Trial
from laila.lab.topology import Topology
from laila.lab.workloads.base import ClientId, Keyed, Workload

ALL = "all"
SKIPPED = "skipped_faults"
LEAST_PEERING = 16.0
"""The least seconds of watching the peering for a verdict."""
SETTLE_VARIABLE = "LAILA_LAB_SETTLE"
"""The environment variable that replaces the default settling time."""


@dataclass(frozen=True, slots=True)
class TrialOptions:
    """The options of a trial. By default it uses the usual faults that are possible, and every workload once."""

    workloads: tuple[str, ...] = ()
    faults: str | None = None
    """A schedule as `laila.lab.faults.schedule.schedule` takes it, or `all`, or `none`."""
    seconds: float = 0.0
    clients: int = 1
    usual: tuple[str, ...] = DEFAULT_FAULTS
    """The faults to use when `faults` is None, as far as the driver supports them."""
    duration: float = 0.0
    """Seconds of a fault without `for`; 0: as the topology says."""
    roles: Mapping[str, Callable[[str], object]] = field(default_factory=dict)
    hooks: Mapping[str, Callable[[str], object]] = field(default_factory=dict)
    """See `FaultContext`."""
    during: Callable[[], object] | None = None
    """See `Plan`."""
    settle: float | None = None
    """Seconds for which the clients go on working after the last fault was healed; None: the default."""

    def __post_init__(self) -> None:
        if not 0 <= self.settling_time <= LONGEST:
            raise BadConfig(f"the settling time is 0 to {LONGEST:g} seconds, not {self.settling_time:g}")
        if not 0 <= self.duration <= LONGEST:
            raise BadConfig(f"the duration of faults is 0 to {LONGEST:g} seconds, not {self.duration:g}")
        if self.clients < 1:
            raise BadConfig(
                f"a trial takes 1 client or more of each workload beside each node, not {self.clients}"
            )
        if not 0 <= self.seconds < math.inf:
            raise BadConfig(f"a trial takes seconds of 0 or more, not {self.seconds:g}")

    @property
    def settling_time(self) -> float:
        """`settle`, or else the default. Raises BadConfig when the environment variable is not a number."""
        if self.settle is not None:
            return self.settle
        text = os.environ.get(SETTLE_VARIABLE)
        try:
            return float(text) if text else SETTLE
        except ValueError:
            raise BadConfig(f"{SETTLE_VARIABLE} must be a number of seconds, not {text!r}") from None

    def schedule(self) -> Schedule | None:
        """Return the schedule; None when the run chooses it. Raises BadConfig for a wrong schedule or fault."""
        if self.faults is None or self.faults == ALL:
            return None
        turns = () if self.faults == "none" else schedule(self.faults)
        for spec in (spec for turn in turns for spec in turn):
            faults.fault_class(spec)
        return turns

    def candidates(self) -> Schedule:
        """Return the schedule, or else one turn for each fault from which the run chooses."""
        if (asked := self.schedule()) is not None:
            return asked
        texts = faults.KINDS if self.faults == ALL else self.usual
        return tuple((FaultSpec.parse(text),) for text in texts)

    def kinds(self) -> frozenset[str]:
        """Return the kinds of faults that may occur."""
        return frozenset(spec.kind for turn in self.candidates() for spec in turn)


def steps(topology: Topology, order: TrialOptions) -> tuple[Step, ...]:
    """Return the steps: one plays the trial, one for each workload gives its verdict, one reports skipped faults."""
    subjects = system_of(topology).workloads(topology, order.workloads)
    judged = tuple(
        Step(
            f"judge-{one.name}",
            f"{one.name}: {one.summary}",
            partial(verdict_of, one.name, subjects[one.name]),
            always=True,
            explanation=workloads.EXPLANATIONS.get(one.name, ""),
        )
        for one in (made_for(topology, name, order.workloads) for name in subjects)
    )
    play = Step("trial", "work while faults strike", lambda context: _play(context, order, subjects))
    every = "every usual fault" if order.faults is None else "every fault that was asked for"
    return (play, *judged, Step("cannot", every, _skipped, always=True))


def _play(context: CheckContext, order: TrialOptions, subjects: dict[str, str]) -> str:
    subjects = {name: kind for name, kind in subjects.items() if not context.session.skip_reason(kind)}
    if context.session.skip_faults:
        order = replace(order, faults="none")
    made = tuple(
        fresh(made_for(context.topology, name, order.workloads), context.driver) for name in subjects
    )
    return play(context, order, made, partial(client_of, context, subjects))


def client_of(
    context: CheckContext, kinds: Mapping[str, str], workload: Workload, client_id: ClientId
) -> Client:
    return context.session.client(kinds[workload.name], workload, client_id)


def made_for(topology: Topology, name: str, wanted: Sequence[str] = ()) -> Workload:
    """Return the workload with the options for these nodes. Those in `wanted` come first. Raises BadConfig."""
    options = system_of(topology).workload_options(topology, name)
    return workloads.make(name, **(options | asked_options(topology, name, wanted)))


def asked_options(topology: Topology, name: str, wanted: Sequence[str]) -> dict[str, str]:
    """Return the options of a workload in the topology's client, replaced by those in `wanted`. Raises BadConfig."""
    words = (topology.client.workloads if topology.client else (), wanted)
    general, special = (workloads.parse(one).get(name, ("", {}))[1] for one in words)
    return general | special


def fresh(workload: Workload, driver: Driver, trial: str = "") -> Workload:
    """Use names that no other trial has: a system may outlive a run, and earlier values would look like errors."""
    if isinstance(workload, Keyed) and not workload.prefix:
        return replace(workload, prefix=f"{driver.run.run_id.rpartition('-')[2]}-{trial}")
    return workload


def play(
    context: CheckContext,
    order: TrialOptions,
    made: tuple[Workload, ...],
    start: Callable[[Workload, ClientId], Client],
    around: Callable[[Trial], AbstractContextManager[None]] = lambda trial: nullcontext(),
) -> str:
    """Play a trial on running nodes, and return a summary. `context.facts` holds all results, even if this raises.

    The trial runs inside the context manager that `around` makes for it.
    """
    fault_context = replace(_fault_context(context), roles=order.roles, hooks=order.hooks)
    plan = _plan(context, order, made, fault_context.rng)
    trial = Trial(
        plan,
        fault_context,
        context.history,
        start,
        ExitWatch(
            context.driver, context.away.__contains__, partial(_ends, context), fault_context.wait_ready
        ),
        settled=context.session.wait_settled,
        alive=lambda node: node not in context.away and context.runs(node),
    )
    fault_context.holders, fault_context.writers = trial.holders, trial.writers
    fault_context.idle = trial.idle
    fault_context.set_full_speed, context.facts["spared"] = (
        trial.set_full_speed,
        fault_context.unaffected_volumes,
    )
    context.judged = trial.judgements
    try:
        with around(trial):
            trial.run()
    except (LailaError, CheckFailed) as error:
        text, exits = str(error), trial.exits.summary()
        if exits and not any(one.text in text for one in trial.exits.exits):
            text += f"; {exits}"  # an exit is often the cause
        if isinstance(error, Unrecovered | CheckFailed):
            context.fail(text, getattr(error, "evidence", ()))
        raise LabError(text) from error
    finally:
        context.facts |= trial.facts()
        fault_context.close_agents()
    return _told(context, trial)


def _plan(context: CheckContext, order: TrialOptions, made: tuple[Workload, ...], rng: random.Random) -> Plan:
    found = ahead(context.driver, order, [one.name for one in made])
    context.facts[SKIPPED] = dict(found.skipped)
    turns = list(found.turns)
    if order.schedule() is None:
        rng.shuffle(turns)
    thresholds = context.thresholds
    least = LEAST_PEERING if any(one.name == "peering" for one in made) else 0.0
    return Plan(
        made,
        tuple(turns),
        seed=context.random.randrange(1 << 31),
        seconds=max(order.seconds, least),
        clients=order.clients,
        timeout=thresholds.op_timeout,
        hold=(order.duration,) * 2 if order.duration else context.topology.durations,
        during=order.during,
        settle=order.settling_time,
        least=thresholds.least_tried,
        patience=max(PROGRESS_TIMEOUT, thresholds.heal_within, thresholds.ready_within),
    )


def _told(context: CheckContext, trial: Trial) -> str:
    """A summary of a trial that went through."""
    done = "nothing was broken"
    if healed := [one.kind for one in trial.records if one.healed and one.kind != HOOK]:
        done = f"{counted(healed)}, each proven to take effect and to heal"
    if lasting := ", ".join(one.spec for one in trial.lasting):
        done = f"{done}; " * bool(healed) + f"{lasting} lasted to the end"
    if hooks := [one.spec.partition("@")[0] for one in trial.records if one.kind == HOOK]:
        done += f"; {counted(hooks)} ran"
    if exits := trial.exits.summary():
        context.facts["exits"] = exits
        done += f"; {exits}"
    if idle := context.facts[idle_links.FACT]:
        done += f"; not covered: {idle_links.listed(idle)}"
    counts = Counter(op.outcome for ops in trial.ops.values() for op in ops)
    return (
        f"{counts.total()} operations of {len(trial.plan.workloads)} workloads through {len(context.names)} nodes, "
        f"{counts['unknown']} of them without an answer{all_excuses(trial.judgements)}; {done}"
    )


# -- the fault context --------------------------------------------------------------------------------------


def _ends(context: CheckContext, node: str, exited: str = "", leave: bool = True) -> None:
    """Record once that a node ends, by a fault or by itself (`exited`), and end the programs beside it."""
    if node not in context.away:
        context.away.add(node)
        text = exited or f"{node} is about to be ended"
        context.history.event("exit" if exited else "kill", text, node=node)
    if leave:
        context.session.detach(node)


def _fault_context(context: CheckContext) -> FaultContext:
    def ready(node: str) -> None:
        context.history.event("up", f"{node} started again on the same state", node=node)
        context.session.wait_ready(node)
        context.away.discard(node)

    rng = random.Random(context.random.randrange(1 << 31))  # noqa: S311  repeatable on purpose
    within = context.thresholds.heal_within
    left, dying = partial(_ends, context), partial(_ends, context, leave=False)
    return FaultContext(
        context.driver, context.names, rng, ready, left, dying, context.tell, proof_timeout=within
    )


# -- what can be done


@dataclass(frozen=True, slots=True)
class Ahead:
    """The faults that a trial will use, and the default ones that it leaves out, with the reasons."""

    turns: Schedule
    skipped: Mapping[str, str]
    """Faults that this machine or driver does not support."""
    idle: Mapping[str, str]
    """Faults without a target on any machine, and faults that are used only on request."""


def validate_spec(driver: Driver, order: TrialOptions) -> None:
    """Raise BadConfig for a fault with a node, an option or a value that these nodes do not have.

    This needs no prepared driver.
    """
    asked = order.schedule()
    if asked == () and order.faults != "none":
        raise BadConfig("no fault is named; to break nothing say none")
    rng = random.Random(0)  # noqa: S311  not used
    context = FaultContext(driver, driver.topology.names, rng, roles=order.roles, hooks=order.hooks)
    for spec in (spec for turn in asked or () for spec in turn):
        faults.validate_spec(context, spec)


def ahead(driver: Driver, order: TrialOptions, played: Collection[str]) -> Ahead:
    """Return the possible faults of a trial with these workloads, on a prepared driver.

    Raises BadConfig as `validate_spec` does. Raises LabError when a fault that was requested by name is impossible, and
    when all faults of `all` are.
    """
    validate_spec(driver, order)
    turns = order.candidates()
    idle: dict[str, str] = {}
    skipped: dict[str, str] = {}
    for spec in (spec for turn in turns for spec in turn):
        if reason := _idle(spec, driver, played) or (order.faults == ALL and _unasked(spec, driver)):
            idle[str(spec)] = reason
        elif reason := faults.fault_class(spec).hindrance(driver, spec):
            skipped[str(spec)] = reason
    without = idle | skipped
    if order.schedule() and without:
        raise LabError("; ".join(f"{spec} cannot be done here: {reason}" for spec, reason in without.items()))
    turns = tuple(turn for turn in turns if str(turn[0]) not in without)
    if not turns and order.faults == ALL:
        raise LabError("none of the faults can be done here: see `laila lab doctor`")
    return Ahead(turns, skipped, idle)


def foresee(context: CheckContext, order: TrialOptions) -> None:
    """Report the faults that will be left out, with the reasons, before any node runs. Raises as `ahead` does."""
    found = ahead(
        context.driver, order, system_of(context.topology).workloads(context.topology, order.workloads)
    )
    context.facts[SKIPPED] = dict(found.skipped)
    for spec, why in found.skipped.items():
        context.progress.say(f"cannot be done here, skipped: {spec}: {why}")
    for spec, why in found.idle.items():
        context.progress.say(f"left out: {spec}: {why}")


def _idle(spec: FaultSpec, driver: Driver, played: Collection[str]) -> str:
    """Return why the fault has no target; empty when it has one, or when that is not known."""
    if spec.kind == "kill-holder" and "lock" not in played and set(played) <= set(workloads.WORKLOADS):
        return f"none of the workloads has locks ({', '.join(played)}); add lock"
    kind = faults.fault_class(spec)
    if issubclass(kind, NetworkFault):
        return kind.no_links(driver)
    return kind.hindrance(driver, spec) if issubclass(kind, Damage) else ""


def _unasked(spec: FaultSpec, driver: Driver) -> str:
    """Return why `all` does not include the fault, on any machine; empty when it does."""
    kind = faults.fault_class(spec)
    if issubclass(kind, PodFault) and not driver.capabilities.pods:
        return f"nodes of the {driver.name} driver are not pods"
    if issubclass(kind, Drain):
        return "it drains machines that all users of the cluster share; name it to include it"
    if kind is KillClient:
        return "it needs clients that are programs beside the nodes and tell their pid; name it to include it"
    return ""


# -- verdicts -----------------------------------------------------------------------------------------------


def verdict_of(workload: str, client_kind: str, context: CheckContext) -> str:
    found = [one for one in context.judged if one.workload == workload]
    if not found:
        if reason := context.session.skip_reason(client_kind):
            raise Unsupported(reason)
        raise LabError("nothing was judged")
    if groups := causes.grouped(one.to_dict() for one in found):
        firsts = {(group[0]["check"], group[0]["name"]) for group in groups}
        context.fail(causes.summary(groups), [str(one) for one in found if (one.check, one.name) in firsts])
    if undecided := [str(one) for one in found if one.verdict is Verdict.UNKNOWN]:
        raise LabError("; ".join(undecided)[:500])
    names = ", ".join(dict.fromkeys(one.check for one in found))
    return f"{sum(one.operations for one in found)} operations judged: {names}{all_excuses(found)}"


def _skipped(context: CheckContext) -> str:
    skipped: dict[str, str] = context.facts.get(SKIPPED, {})
    if skipped:
        raise Unsupported("; ".join(f"{spec}: {why}" for spec, why in skipped.items()))
    return "all of them can be done here"
