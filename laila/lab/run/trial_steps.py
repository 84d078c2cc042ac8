"""A plan's trial as steps: one runs the workloads under faults, and one for each workload reports its verdict."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial

from laila.errors import BadConfig, LabError, LailaError
from laila.lab import workloads
from laila.lab.checkers.verdict import Verdict, format_excuses, format_remarks
from laila.lab.faults.base import FaultContext, Unrecovered
from laila.lab.faults.schedule import HOOK, NONE
from laila.lab.history import client_errors
from laila.lab.report import causes, idle_links
from laila.lab.report.result import counted
from laila.lab.run import fault_selection
from laila.lab.run.client import Client
from laila.lab.run.exits import ExitWatch
from laila.lab.run.plan import Plan
from laila.lab.run.role_watch import RoleWatch
from laila.lab.run.rules.runner import RuleRunner
from laila.lab.run.steps import CheckFailed, SkipStep, Step, StepContext
from laila.lab.run.system import system_of
from laila.lab.run.trial import PROGRESS_TIMEOUT, Trial
from laila.lab.topology import Topology
from laila.lab.workloads.base import ClientId, Keyed, Workload
from laila.system.display import terminal
from laila.system.display.formatting import quantity

Observer = Callable[[Trial], AbstractContextManager[None]]
"""Returns a context manager in which the trial runs."""


def steps(
    topology: Topology, plan: Plan, observer: Observer = lambda trial: nullcontext(), key_suffix: str = ""
) -> tuple[Step, ...]:
    """Return the steps of a plan's trial, if it has one. Raises BadConfig for an invalid workload.

    `key_suffix` keeps the workloads' keys apart from those of other trials on the same nodes.
    """
    if not plan.trial:
        return ()
    trial = Step("trial", "run workloads under faults", partial(_run_trial, plan, observer, key_suffix))
    verdicts = [
        Step(
            f"judge-{name}",
            f"{name}: {make_workload(topology, plan, name).summary}",
            partial(verdict_of, name, client_kind),
            always=True,
            explanation=workloads.EXPLANATIONS.get(name, ""),
        )
        for name, client_kind in client_kinds(topology, plan).items()
    ]
    return (trial, *verdicts)


def coverage_steps(context: StepContext) -> list[Step]:
    """Return a skipped step that names the unsupported faults, if there are any."""
    skipped = context.trial.skipped_faults

    def skip(context: StepContext) -> str:
        raise SkipStep("; ".join(f"{spec}: {reason}" for spec, reason in skipped.items()))

    title = f"the {'fault' if len(skipped) == 1 else 'faults'} {', '.join(skipped)}"
    return [Step("coverage", title, skip)] if skipped else []


def announce_faults(context: StepContext, plan: Plan) -> None:
    """Say which faults will be left out and why, before any node runs. Raises as `fault_selection.select` does."""
    selection = fault_selection.select(context.driver, plan, client_kinds(context.topology, plan))
    context.trial.skipped_faults = dict(selection.skipped)
    for spec, reason in selection.skipped.items():
        context.progress.print(f"skipped, not supported here: {spec}: {reason}")
    for spec, reason in selection.inapplicable.items():
        context.progress.print(f"left out: {spec}: {reason}")


# -- workloads


def client_kinds(topology: Topology, plan: Plan) -> dict[str, str]:
    """Return the names of a plan's workloads, each with the kind of client that runs it. Raises BadConfig."""
    own = [workload.name for workload in plan.workloads if isinstance(workload, RuleRunner)]
    kinds: dict[str, str] = {}
    if plan.client is not None:
        if not plan.workload_names:
            raise BadConfig("specify which workload the client is for: lab.run('register', client=Client)")
        kinds = dict.fromkeys(workloads.parse(plan.workload_names), "")
    elif plan.workload_names or not own:
        kinds = system_of(topology).workloads(topology, plan.workload_names)
    if taken := [name for name in own if name in workloads.WORKLOADS or own.count(name) > 1]:
        raise BadConfig(f"there is already a workload called {taken[0]}; give the class another name")
    return kinds | dict.fromkeys(own, "")


def make_workload(topology: Topology, plan: Plan, name: str) -> Workload:
    """Return a plan's workload. The plan's options override the topology's, and those override the system's."""
    for workload in plan.workloads:
        if isinstance(workload, Workload) and workload.name == name:
            return workload
    defaults = {} if plan.client else system_of(topology).workload_options(topology, name)
    sources = (topology.client.workloads if topology.client else (), plan.workload_names)
    general, special = (workloads.parse(source).get(name, ("", {}))[1] for source in sources)
    return workloads.make(name, **(defaults | general | special))


def _with_prefix(workload: Workload, prefix: str) -> Workload:
    """Give a workload keys of its own: values that an earlier trial left behind would look like violations."""
    return (
        replace(workload, prefix=prefix) if isinstance(workload, Keyed) and not workload.prefix else workload
    )


# -- the trial


def _run_trial(plan: Plan, observer: Observer, key_suffix: str, context: StepContext) -> str:
    """Run the trial and return its summary. `context.trial` gets the results even if this raises."""
    trial = _make_trial(
        context, replace(plan, faults=NONE) if context.session.skip_faults else plan, key_suffix
    )
    roles = RoleWatch(trial.context, context.history)
    try:
        with observer(trial), roles.watching(polls=system_of(context.topology).polls_roles):
            trial.run()
    except (LailaError, CheckFailed) as error:
        message = str(error)
        exits = trial.exits.summary()
        if exits and not any(exit_.text in message for exit_ in trial.exits.exits):
            message += f"; {exits}"  # an exit is often the cause
        if hint := context.driver.take_client_hint():
            message += f"; {hint}"
        if isinstance(error, Unrecovered | CheckFailed):
            context.fail(message, getattr(error, "evidence", ()))
        raise LabError(message) from error
    finally:
        record = context.trial
        record.judgements = trial.judgements
        record.faults = trial.proven_faults()
        record.unaffected_volumes = trial.context.unaffected_volumes
        record.exits = trial.exits.summary()
        record.errors_without_faults = client_errors.repeated(trial.errors_without_faults().most_common())
        record.operations = {name: dict(Counter(op.outcome for op in ops)) for name, ops in trial.ops.items()}
        trial.context.close_agents()
    skipped = ", ".join(context.trial.skipped_faults)
    return _summarize(trial) + (f"; skipped: {skipped}" if skipped else "")


def _make_trial(context: StepContext, plan: Plan, key_suffix: str) -> Trial:
    topology = context.topology
    session = context.session
    thresholds = context.thresholds
    kinds = {
        name: kind for name, kind in client_kinds(topology, plan).items() if not session.skip_reason(kind)
    }
    prefix = terminal.key_prefix(context.driver.run.run_id, key_suffix)

    def start_client(workload: Workload, client_id: ClientId) -> Client:
        if isinstance(workload, RuleRunner):
            return workload.client(client_id)
        if plan.client is not None:
            return plan.client(client_id.node)
        return session.client(kinds[workload.name], workload, client_id)

    fault_context = make_fault_context(context, plan)
    selection = fault_selection.select(context.driver, plan, kinds)
    context.trial.skipped_faults = dict(selection.skipped)
    turns = list(selection.turns)
    if plan.schedule() is None:
        fault_context.rng.shuffle(turns)
    trial = Trial(
        tuple(_with_prefix(make_workload(topology, plan, name), prefix) for name in kinds),
        tuple(turns),
        fault_context,
        context.history,
        start_client,
        make_exit_watch(context, fault_context),
        seed=context.rng.randrange(1 << 31),
        plan=plan,
        client_nodes=topology.system_names,
        op_timeout=thresholds.op_timeout,
        min_operations=thresholds.min_operations,
        progress_timeout=max(PROGRESS_TIMEOUT, thresholds.heal_within, thresholds.ready_within),
        settled=session.wait_settled,
        alive=partial(_can_run_clients, context),
    )
    fault_context.holders = trial.holders
    fault_context.writers = trial.writers
    fault_context.idle = trial.idle
    fault_context.set_full_speed = trial.set_full_speed
    fault_context.keep_pace = trial.pace.restart
    return trial


def make_exit_watch(context: StepContext, fault_context: FaultContext) -> ExitWatch:
    """Return a watch for the exits that none of a trial's faults has caused."""
    return ExitWatch(
        context.driver,
        partial(_stopped_by_fault, context, fault_context),
        partial(_mark_down, context),
        fault_context.wait_ready,
    )


def _stopped_by_fault(context: StepContext, fault_context: FaultContext, node: str) -> bool:
    return any(expects(node) for expects in fault_context.expected_exits.copy()) or node in context.down


def _can_run_clients(context: StepContext, node: str) -> bool:
    try:
        return node == context.topology.test_name or (node not in context.down and context.is_running(node))
    except LabError:  # its machine cannot be reached, which the trial reports; this is a client's thread
        return False


def make_fault_context(context: StepContext, plan: Plan) -> FaultContext:
    """Return the context for a trial's faults, which notes in the history when a node stops or starts.

    The driver announces what it does itself. These notes cover the rest, such as a pod that its cluster replaces.
    """

    def wait_ready(node: str) -> None:
        context.history.event("up", f"{node} started again", node=node)
        context.session.wait_ready(node)
        context.down.discard(node)

    return FaultContext(
        context.driver,
        context.names,
        random.Random(context.rng.randrange(1 << 31)),  # noqa: S311  repeatable on purpose
        wait_ready=wait_ready,
        close_clients=partial(_mark_down, context),
        before_kill=partial(_mark_down, context, detach=False),
        progress=context.set_status,
        proof_timeout=context.thresholds.heal_within,
        roles=plan.roles,
        hooks=plan.hooks,
    )


def _mark_down(context: StepContext, node: str, exited: str = "", detach: bool = True) -> None:
    """Record once that a node is going down, because of a fault or by itself (`exited`), and disconnect from it."""
    if node not in context.down:
        context.down.add(node)
        context.history.event(
            "exit" if exited else "kill", exited or f"{node} is about to be stopped", node=node
        )
    if detach:
        context.session.detach(node)


def _summarize(trial: Trial) -> str:
    """Describe a trial that ran to its end."""
    parts = []
    if healed := [record.kind for record in trial.records if record.healed and record.kind != HOOK]:
        parts.append(f"{counted(healed)}, each proven to take effect and to heal")
    if active_faults := ", ".join(record.spec for record in trial.active_faults):
        parts.append(f"{active_faults} lasted to the end")
    parts = parts or ["no faults were injected"]
    if hooks := [record.spec.partition("@")[0] for record in trial.records if record.kind == HOOK]:
        parts.append(f"{counted(hooks)} ran")
    if exits := trial.exits.summary():
        parts.append(exits)
    if idle := idle_links.find(trial.proven_faults()):
        parts.append(f"not covered: {idle_links.listed(idle)}")
    counts = Counter(op.outcome for ops in trial.ops.values() for op in ops)
    return (
        f"{counts.total()} operations of {quantity(len(trial.workloads), 'workload')} "
        f"through {quantity(len(trial.context.names), 'node')}, "
        f"{counts['unknown']} with an unknown outcome{format_excuses(trial.judgements)}; {'; '.join(parts)}"
    )


# -- verdicts


def verdict_of(workload: str, client_kind: str, context: StepContext) -> str:
    """Turn the judgements of one workload into the outcome of a step."""
    judgements = [judgement for judgement in context.trial.judgements if judgement.workload == workload]
    if not judgements:
        if reason := context.session.skip_reason(client_kind):
            raise SkipStep(reason)
        raise LabError("nothing was judged")
    if groups := causes.grouped(judgement.to_dict() for judgement in judgements):
        firsts = {(group[0]["check"], group[0]["name"]) for group in groups}
        context.fail(
            causes.summary(groups) + format_remarks(judgements),
            [str(judgement) for judgement in judgements if (judgement.check, judgement.name) in firsts],
        )
    if undecided := [str(judgement) for judgement in judgements if judgement.verdict is Verdict.UNKNOWN]:
        raise LabError("; ".join(undecided)[:500])
    names = ", ".join(dict.fromkeys(judgement.check for judgement in judgements)) + format_remarks(judgements)
    count = sum(context.trial.operations.get(workload, {}).values())
    return f"{count} operations judged: {names}{format_excuses(judgements)}"
