"""The commands `laila lab check` and `laila lab up`."""

from __future__ import annotations

import argparse
import math
from importlib.util import find_spec

from laila.cli.lab.arguments import (
    CheckArguments,
    UpArguments,
)
from laila.cli.lab.output import print_result
from laila.cli.lab.runs import choose_driver, describe_nodes, load_topology, report, running, trial_options
from laila.errors import BadConfig
from laila.lab import drivers
from laila.lab.drivers import run_registry
from laila.lab.faults.schedule import LONGEST
from laila.lab.persistent import recorder
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.promises.builtin_topologies import SHIPPED


def check(options: argparse.Namespace) -> int:
    arguments = CheckArguments.of(options)
    topology = load_topology(arguments)
    trial = _trial(arguments)
    arguments.validate()
    if arguments.trailing and not (trial and trial.schedule()):
        raise BadConfig("a check of a command needs --faults; to search for faults, use `laila lab campaign`")
    choice = choose_driver(arguments, topology)
    if choice.name == "process" and arguments.topology in SHIPPED and not (trial or find_spec("numpy")):
        raise BadConfig("this check also sends arrays, so its nodes need numpy: run `pip install numpy`")
    if arguments.trailing and trial:
        from laila.cli.lab import search  # only a test command needs the finder

        topology = search.prepare_topology(arguments, topology, trial)
        plan = trial
    else:
        topology, plan = plan_check(topology, trial)
    hints: list[str] = []
    with running(arguments, describe_nodes(arguments, topology, choice)) as display:
        if missing := drivers.limitations(choice.name):
            display.print(f"note: {'; '.join(missing)}")
        with LabController(topology, trial_options(arguments, choice, keep=arguments.keep), display) as lab:
            if arguments.trailing:
                result, hints = search.check_tests(arguments, lab, plan)
            else:
                result = lab.run(plan, last=True)
    if lab.driver.run.state == "persistent":
        recorder.ensure_running(lab.driver.run)
        hints.insert(0, f"the nodes keep running; remove them with `laila lab down {lab.run_id}`")
    return report(arguments, result, hints)


def up(options: argparse.Namespace) -> None:
    arguments = UpArguments.of(options)
    topology = load_topology(arguments)
    choice = choose_driver(arguments, topology)
    with (
        running(arguments, describe_nodes(arguments, topology, choice)) as display,
        LabController(topology, RunOptions(keep=True, driver=choice), display, mode="up") as lab,
    ):
        lab.start()
    recorder.ensure_running(lab.driver.run)
    text = f"\nup: {lab.run_id}\nwatch it with `laila lab status` or `laila lab ui`, remove it with `laila lab down`"
    if sum(run.state == "persistent" for run in run_registry.runs()) > 1:
        text += f"\nanother lab is running too, so add `--run {lab.run_id}` to these commands"
    print_result(options, {"run_id": lab.run_id, "driver": choice.name, "nodes": list(topology.names)}, text)


def _trial(arguments: CheckArguments) -> Plan | None:
    """Return the trial that the options ask for, or None for the standard check. Raises BadConfig."""
    clients = arguments.clients
    if clients is not None and clients < 1:
        raise BadConfig(f"--clients must be at least 1, not {clients}")
    if arguments.time is not None and not 0 <= arguments.time < math.inf:
        raise BadConfig(f"--time must be 0 or more seconds, not {arguments.time:g}")
    if arguments.duration is not None and not 0 < arguments.duration <= LONGEST:
        raise BadConfig(
            f"--duration must be greater than 0 and at most {LONGEST:g}, not {arguments.duration:g}"
        )
    if arguments.settle is not None and not 0 <= arguments.settle <= LONGEST:
        raise BadConfig(f"--settle must be between 0 and {LONGEST:g} seconds, not {arguments.settle:g}")
    values = (
        arguments.faults,
        arguments.duration,
        arguments.settle,
        arguments.time,
        arguments.workloads,
        clients,
    )
    if all(value is None for value in values):
        return None
    plan = Plan(
        arguments.workload_names,
        arguments.faults,
        seconds=arguments.time or 0.0,
        clients=clients,
        duration=arguments.duration or 0.0,
        settle=arguments.settle,
    )
    if plan.schedule() == () and arguments.faults != "none":
        raise BadConfig("--faults is empty; use --faults none to run without faults")
    return plan
