"""The commands that start nodes: `laila lab check`, `campaign`, `races` and `up`."""

from __future__ import annotations

import argparse
import math
import secrets
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from importlib.util import find_spec

from laila.cli.lab.output import print_result
from laila.errors import BadConfig
from laila.finder.campaign import known_findings
from laila.finder.campaign.options import SHRINK_SECONDS, CampaignOptions, Scope
from laila.finder.campaign.report import findings
from laila.finder.campaign.search import Campaign, prepare_for_campaign
from laila.finder.check import check_command
from laila.finder.command.docker_shim import ComposeCall
from laila.finder.harness import CommandHarness, prepare_for_command
from laila.finder.standalone import StandaloneSearch
from laila.finder.suite.learning import Learning
from laila.lab import drivers
from laila.lab.drivers import Choice
from laila.lab.faults.schedule import LONGEST
from laila.lab.report import causes, job_summary, pull_request, run_folder
from laila.lab.report.result import RunResult
from laila.lab.run import progress
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.lab.run.signals import interruptible
from laila.lab.run.system import system_of
from laila.lab.topology import ComposeSpec, KubernetesSpec, Topology
from laila.selfcheck.topologies import SHIPPED, shared_volume
from laila.system.display.formatting import quantity
from laila.testing import topologies

REPEATED = (
    "volume", "context", "confirm_namespace", "nodes", "image", "faults", "duration", "settle", "time",
    "workloads", "clients", "shrink", "allow_incomplete", "shard", "copies", "changed", "test", "accept", "strict",
    "request", "values", "known",
)  # fmt: skip
"""The options that the command to reproduce a check must repeat, besides topology, driver and seed."""
_FOR_COMMANDS = ("changed", "test", "strict", "values")
_NOT_FOR_RACES = {"driver": "auto"} | dict.fromkeys((
    "context", "confirm_namespace", "volume", "nodes", "image", "workloads", "clients", "copies", "settle",
    "shrink", "seed",
))  # fmt: skip
"""The defaults of the options that `campaign` has and `races` does not."""
_SHOWN_OUTPUT = 12


def check(options: argparse.Namespace) -> int:
    topology, trial, command = load_topology(options), _trial(options), _user_command(options)
    if command and not (trial and trial.schedule()):
        raise BadConfig("a check of a command needs --faults; to search for faults, use `laila lab campaign`")
    choice = choose_driver(options, topology)
    if choice.name == "process" and options.topology in SHIPPED and not (trial or find_spec("numpy")):
        raise BadConfig("this check also sends arrays, so its nodes need numpy: run `pip install numpy`")
    topology, plan = (
        (prepare_for_command(topology, command, trial), trial or Plan())
        if command
        else plan_check(topology, trial)
    )
    seed = secrets.randbelow(1 << 31) if options.seed is None else options.seed
    run_options = RunOptions(
        seed,
        options.out,
        options.keep,
        choice,
        command=_command(options, "check", choice.name, seed),
    )
    outcome = None
    with closing(_display(options, "check", topology, choice, f", seed {seed}")) as display:
        if missing := drivers.limitations(choice.name):
            display.print(f"note: {'; '.join(missing)}")
        with interruptible(), LabController(topology, run_options, display) as lab:
            if command:
                lab.validate(plan := replace(plan, trial=False))
                lab.start_or_save_logs()
                logs = lab.make_directory("learning") / "logs"
                learning = Learning(lab, command, logs, shows_values=options.values)
                result, outcome = check_command(learning, plan, options.test or "")
                shutil.rmtree(logs.parent)
            else:
                result = lab.run(plan, last=True)
    kept = lab.driver.run.state == "persistent"
    hints = [f"the nodes keep running; remove them with `laila lab down {lab.run_id}`"] if kept else []
    for suspicion in outcome.suspicions if outcome else ():
        hints += [f"suspicion: {suspicion.title}", f"  result: {suspicion.explanation}"]
        hints.append(f"  to make it a violation: --strict {shlex.quote(str(suspicion.key))}")
    if outcome and outcome.proven and outcome.output:
        hints += [
            "the test's output:",
            *(f"  {line}" for line in outcome.output.splitlines()[-_SHOWN_OUTPUT:]),
        ]
    return _report(options, "check", result, hints)


def races(options: argparse.Namespace) -> int:
    if not options.trailing:
        raise BadConfig("name the command that runs your tests after --, as in `laila lab races -- pytest`")
    options = argparse.Namespace(**_NOT_FOR_RACES, **vars(options))
    if options.topology:
        return _search(options, "races")
    if ComposeCall.of(options.trailing):
        raise BadConfig(
            f"name the compose file too, as in `laila lab races compose.yaml -- {shlex.join(options.trailing)}`"
        )
    command, known = _user_command(options) or (), _accepted(options)
    campaign_options, scope = _campaign_options(options, "races"), _scope(options, options.strict or ())
    run_options = RunOptions(directory=options.out, command=_command(options, "races", "", 0))
    title = f"laila lab races: {shlex.join(command)}"
    with (
        closing(progress.for_stream(sys.stderr if options.json else sys.stdout, title)) as display,
        interruptible(),
    ):
        result = StandaloneSearch(command, campaign_options, run_options, scope, known, display).run()
    return _report(options, "races", result, findings(result))


def campaign(options: argparse.Namespace) -> int:
    return _search(argparse.Namespace(request=None, test=None, **vars(options)), "campaign")


def _campaign_options(options: argparse.Namespace, name: str) -> CampaignOptions:
    return CampaignOptions(
        math.inf if options.time is None else options.time,
        SHRINK_SECONDS if options.shrink is None else options.shrink,
        options.allow_incomplete,
        options.shard or "1/1",
        options.copies,
        options.changed,
        only_races=name == "races",
    )


def _scope(options: argparse.Namespace, strict: Sequence[str]) -> Scope:
    return Scope(options.request or (), options.test or "", tuple(strict), options.values)


def _accepted(options: argparse.Namespace) -> dict[str, str]:
    file, keys = getattr(options, "known", None), getattr(options, "accept", None) or ()
    return (known_findings.read(file) if file else {}) | dict.fromkeys(keys, "accepted with --accept")


def _search(options: argparse.Namespace, name: str) -> int:
    campaign_options = _campaign_options(options, name)
    topology, command = load_topology(options), _user_command(options)
    plan = Plan(_workloads(options), clients=options.clients, settle=options.settle, trial=command is None)
    choice = choose_driver(options, topology)
    seed = secrets.randbelow(1 << 31) if options.seed is None else options.seed
    run_options = RunOptions(
        seed, options.out, driver=choice, command=_command(options, name, choice.name, seed)
    )
    topology = prepare_for_command(topology, command) if command else prepare_for_campaign(topology)
    with (
        closing(
            _display(options, name, topology, choice, "" if name == "races" else f", seed {seed}")
        ) as display,
        interruptible(),
        LabController(topology, run_options, display) as lab,
    ):
        harness = None
        if command:
            harness = CommandHarness(
                lab,
                plan,
                campaign_options,
                command,
                options.topology,
                _scope(options, topology.strict),
            )
        result = Campaign(lab, plan, campaign_options, harness).run()
    return _report(options, name, result, findings(result))


def _report(options: argparse.Namespace, command: str, result: RunResult, more: Sequence[str] = ()) -> int:
    """Print the verdict and further lines, and return the exit code."""
    job_summary.write(result, f"laila lab {command} {options.topology or ''}".rstrip())
    pull_request.annotate(result)
    text = "".join(f"\n{line}" for line in result.promise_lines)
    text += f"\n{result.verdict.value.upper()}: {result.sentence}{result.errors}"
    if result.causes and command == "check":  # the findings of a search say the same
        text += f"\n{causes.as_text(result.causes)}"
    text += "".join(f"\n{line}" for line in more)
    text += f"\nreport: {result.directory / run_folder.REPORT}"
    if result.verdict.exit_code and (repeat := f"repeat: {result.command}") not in map(str.strip, more):
        text += f"\n{repeat}"
    print_result(options, {**result.to_dict(), "folder": str(result.directory)}, text)
    return result.verdict.exit_code


def up(options: argparse.Namespace) -> None:
    topology = load_topology(options)
    choice = choose_driver(options, topology)
    with (
        closing(_display(options, "up", topology, choice)) as display,
        interruptible(),
        LabController(topology, RunOptions(keep=True, driver=choice), display, mode="up") as lab,
    ):
        lab.start()
    text = f"\nup: {lab.run_id}\ninspect it with `laila lab status`, remove it with `laila lab down`"
    print_result(options, {"run_id": lab.run_id, "driver": choice.name, "nodes": list(topology.names)}, text)


def load_topology(options: argparse.Namespace) -> Topology:
    """Load the requested topology. Raises BadConfig."""
    topology = topologies.load(options.topology, options.nodes, context=options.context or "")
    if options.volume:
        if options.topology != "shared-volume":
            raise BadConfig("--volume only applies to shared-volume; a .toml file describes its own volumes")
        topology = shared_volume(len(topology.nodes), options.volume)
    if options.image:
        if isinstance(topology.source, KubernetesSpec):
            raise BadConfig("--image does not apply to a chart or manifests: they name their own images")
        topology = replace(topology, image=options.image)
    topology = system_of(topology).for_driver(topology, options.driver)
    source = topology.source
    if options.context and isinstance(source, KubernetesSpec):
        source = replace(source, context=options.context)
    elif options.context and options.driver != "kubernetes":
        raise BadConfig("--context requires --driver kubernetes")
    if options.confirm_namespace:
        if not (isinstance(source, KubernetesSpec) and source.borrowed):
            raise BadConfig("--confirm-namespace applies only to a topology with `attach` in [kubernetes]")
        source = replace(source, confirmed=options.confirm_namespace)
    strict = (*topology.strict, *(getattr(options, "strict", None) or ()))
    return replace(
        topology,
        source=source,
        known_failures={**topology.known_failures, **_accepted(options)},
        strict=strict,
    )


def choose_driver(options: argparse.Namespace, topology: Topology) -> Choice:
    """Choose the driver for these nodes. Raises BadConfig for an --image that no node would use."""
    if options.image and isinstance(topology.source, ComposeSpec):
        raise BadConfig("--image does not apply to a compose file: each of its services names its own image")
    if options.image and all(topology.network_volume_of(name) for name in topology.names):
        raise BadConfig(
            f"--image does not apply to nodes on a network volume: they use {topology.volumes_image}"
        )
    choice = drivers.choose(options.driver, topology)
    if options.image and choice.name not in ("docker", "compose", "kubernetes"):
        raise BadConfig(
            f"--image applies to containers, and the {choice.name} driver ({choice.reason}) creates none: "
            "omit it, or use --driver docker"
        )
    return choice


def _display(
    options: argparse.Namespace, command: str, topology: Topology, choice: Choice, more: str = ""
) -> progress.ProgressDisplay:
    """Create the progress display. With --json it goes to stderr."""
    driver = f"{choice.name} driver"
    if options.driver == "auto" and choice.name == "process":  # the user may expect containers
        driver += f" ({choice.reason})"
    title = f"laila lab {command} {options.topology}: {quantity(len(topology.nodes), 'node')}, {driver}"
    return progress.for_stream(sys.stderr if options.json else sys.stdout, title + more)


def _trial(options: argparse.Namespace) -> Plan | None:
    """Return the trial that the options ask for, or None for the standard check. Raises BadConfig."""
    clients = options.clients
    if clients is not None and clients < 1:
        raise BadConfig(f"--clients must be at least 1, not {clients}")
    if options.time is not None and not 0 <= options.time < math.inf:
        raise BadConfig(f"--time must be 0 or more seconds, not {options.time:g}")
    if options.duration is not None and not 0 < options.duration <= LONGEST:
        raise BadConfig(
            f"--duration must be greater than 0 and at most {LONGEST:g}, not {options.duration:g}"
        )
    if options.settle is not None and not 0 <= options.settle <= LONGEST:
        raise BadConfig(f"--settle must be between 0 and {LONGEST:g} seconds, not {options.settle:g}")
    trial_options = ("faults", "duration", "settle", "time", "workloads", "clients")
    if all(getattr(options, name) is None for name in trial_options):
        return None
    plan = Plan(
        _workloads(options),
        options.faults,
        seconds=options.time or 0.0,
        clients=clients,
        duration=options.duration or 0.0,
        settle=options.settle,
    )
    if plan.schedule() == () and options.faults != "none":
        raise BadConfig("--faults is empty; use --faults none to run without faults")
    return plan


def _user_command(options: argparse.Namespace) -> tuple[str, ...] | None:
    """Return the command after `--`, if there is one. Raises BadConfig."""
    if not options.trailing:
        if given := [name for name in _FOR_COMMANDS if getattr(options, name, None)]:
            raise BadConfig(f"--{given[0]} applies only to a command after --")
        return None
    if options.workloads or options.clients or (hasattr(options, "faults") and options.time):
        raise BadConfig("the command is the workload: leave out --workloads, --clients and a check's --time")
    if shutil.which(options.trailing[0]) is None and options.trailing[0] != "docker-compose":
        raise BadConfig(
            f"cannot run {options.trailing[0]}: it is not an executable file, and not on the PATH"
        )
    return tuple(options.trailing)


def _workloads(options: argparse.Namespace) -> tuple[str, ...]:
    return tuple(name.strip() for name in (options.workloads or "").split(",") if name.strip())


def _command(options: argparse.Namespace, command: str, driver: str, seed: int) -> str:
    """Return the command that reproduces the run."""
    argv = ["laila", "lab", command, *filter(None, [options.topology])]
    argv += [] if command == "races" else ["--driver", driver]
    for name in REPEATED:
        value, flag = getattr(options, name, None), f"--{name.replace('_', '-')}"
        if value is True:
            argv.append(flag)
        elif isinstance(value, list):
            argv += [word for each in value for word in (flag, each)]
        elif value is not None and value is not False and value != "":
            argv += [flag, f"{value:g}" if isinstance(value, float) else str(value)]
    argv += [] if command == "races" else ["--seed", str(seed)]
    return shlex.join([*argv, *(["--", *options.trailing] if options.trailing else [])])
