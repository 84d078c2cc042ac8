"""The commands that need the finder: `laila lab races`, `campaign`, and `check` with a test command."""

from __future__ import annotations

import argparse
import math
import shlex
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from laila.cli.lab.arguments import (
    CampaignArguments,
    CheckArguments,
    NodeArguments,
    RacesArguments,
    RunArguments,
    SearchArguments,
)
from laila.cli.lab.runs import choose_driver, describe_nodes, load_topology, report, running, trial_options
from laila.errors import BadConfig
from laila.finder.campaign import known_findings
from laila.finder.campaign.options import SHRINK_SECONDS, CampaignOptions, Scope
from laila.finder.campaign.report import Interrupted, findings
from laila.finder.campaign.search import Campaign, prepare_for_campaign
from laila.finder.check import check_command
from laila.finder.command.docker_shim import ComposeCall
from laila.finder.harness import CommandHarness, prepare_for_command
from laila.finder.standalone import StandaloneSearch
from laila.finder.suite.learning import Learning
from laila.lab.report.result import RunResult
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions
from laila.lab.topology import Topology

_SHOWN_OUTPUT = 12


def races(options: argparse.Namespace) -> int:
    arguments = RacesArguments.of(options)
    return _report_search(arguments, partial(_race, arguments))


def campaign(options: argparse.Namespace) -> int:
    arguments = CampaignArguments.of(options)
    return _report_search(arguments, partial(_run_campaign, arguments))


def _report_search(arguments: SearchArguments, search: Callable[[], RunResult]) -> int:
    try:
        result = search()
    except Interrupted as interrupt:
        report(arguments, interrupt.result, findings(interrupt.result))
        raise
    return report(arguments, result, findings(result))


def _race(arguments: RacesArguments) -> RunResult:
    command = arguments.trailing
    if not command:
        raise BadConfig("name the command that runs your tests after --, as in `laila lab races -- pytest`")
    if not arguments.topology and ComposeCall.of(command):
        raise BadConfig(
            f"name the compose file too, as in `laila lab races compose.yaml -- {shlex.join(command)}`"
        )
    arguments.validate()
    options = replace(_campaign_options(arguments), only_races=True)
    scope = Scope(
        command,
        arguments.topology,
        arguments.request,
        arguments.test,
        tuple(arguments.strict),
        arguments.values,
    )
    run_options = RunOptions(directory=arguments.out, command=arguments.command_line())
    if not arguments.topology:
        known = _accepted(arguments)
        with running(arguments, shlex.join(command)) as display:
            return StandaloneSearch(options, run_options, scope, known, display).run()
    nodes = NodeArguments(topology=arguments.topology)
    topology = _with_known_findings(arguments, load_topology(nodes))
    choice = choose_driver(nodes, topology)
    topology = prepare_topology(arguments, topology)
    scope = replace(scope, strict=topology.strict)
    plan = Plan(trial=False)
    with (
        running(arguments, describe_nodes(nodes, topology, choice)) as display,
        LabController(topology, replace(run_options, driver=choice), display) as lab,
    ):
        return Campaign(lab, plan, options, CommandHarness(lab, plan, options, scope)).run()


def _run_campaign(arguments: CampaignArguments) -> RunResult:
    shrink = SHRINK_SECONDS if arguments.shrink is None else arguments.shrink
    options = replace(_campaign_options(arguments), shrink=shrink, copies=arguments.copies)
    topology = _with_known_findings(arguments, load_topology(arguments))
    arguments.validate()
    command = arguments.trailing
    plan = Plan(
        arguments.workload_names, clients=arguments.clients, settle=arguments.settle, trial=not command
    )
    choice = choose_driver(arguments, topology)
    topology = prepare_topology(arguments, topology) if command else prepare_for_campaign(topology)
    scope = Scope(command, arguments.topology, strict=topology.strict, shows_values=arguments.values)
    with (
        running(arguments, describe_nodes(arguments, topology, choice)) as display,
        LabController(topology, trial_options(arguments, choice), display) as lab,
    ):
        harness = CommandHarness(lab, plan, options, scope) if command else None
        return Campaign(lab, plan, options, harness).run()


def _campaign_options(arguments: SearchArguments) -> CampaignOptions:
    return CampaignOptions(
        math.inf if arguments.time is None else arguments.time,
        allow_incomplete=arguments.allow_incomplete,
        shard=arguments.shard or "1/1",
        only_changed=arguments.changed,
        only_damage=arguments.fail_on == "damage",
    )


def _accepted(arguments: SearchArguments) -> dict[str, str]:
    listed = known_findings.read(arguments.known) if arguments.known else {}
    return listed | dict.fromkeys(arguments.accept, "accepted with --accept")


def _with_known_findings(arguments: SearchArguments, topology: Topology) -> Topology:
    return replace(topology, known_failures={**topology.known_failures, **_accepted(arguments)})


def prepare_topology(arguments: RunArguments, topology: Topology, plan: Plan | None = None) -> Topology:
    """Return the topology for the test command, with what the faults of a plan need. Raises BadConfig."""
    topology = replace(topology, strict=(*topology.strict, *arguments.strict))
    return prepare_for_command(topology, arguments.trailing, plan)


def check_tests(arguments: CheckArguments, lab: LabController, plan: Plan) -> tuple[RunResult, list[str]]:
    """Run the test command under the plan's faults. Return the result, and the lines that follow its verdict."""
    plan = replace(plan, trial=False)
    lab.validate(plan)
    lab.start_or_save_logs()
    logs = lab.make_directory("learning") / "logs"
    learning = Learning(lab, arguments.trailing, logs, shows_values=arguments.values)
    result, outcome = check_command(learning, plan, arguments.test)
    shutil.rmtree(logs.parent)
    lines = []
    for suspicion in outcome.suspicions:
        lines += [f"suspicion: {suspicion.title}", f"  result: {suspicion.explanation}"]
        lines.append(f"  to make it a violation: --strict {shlex.quote(str(suspicion.key))}")
    if outcome.proven and outcome.output:
        lines.append("the test's output:")
        lines += [f"  {line}" for line in outcome.output.splitlines()[-_SHOWN_OUTPUT:]]
    return result, lines
