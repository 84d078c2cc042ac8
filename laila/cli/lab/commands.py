"""The commands that start nodes: `laila lab check` makes a run, and `laila lab up` a lab that stays."""

from __future__ import annotations

import argparse
import math
import secrets
import shlex
import sys
from contextlib import closing
from dataclasses import replace

from laila import topologies
from laila.cli.output import tell
from laila.errors import BadConfig
from laila.lab import drivers
from laila.lab.drivers import Choice
from laila.lab.faults.schedule import LONGEST
from laila.lab.report import causes, run_folder
from laila.lab.run import progress, runner
from laila.lab.run.plan import CheckPlan
from laila.lab.run.trial_steps import TrialOptions
from laila.lab.topology import Topology
from laila.selfcheck.topologies import shared_volume

REPEATED = (
    "volume", "context", "storage_class", "shared_class", "nodes", "image", "faults", "duration", "settle", "time",
    "workloads", "clients", "fail_fast",
)  # fmt: skip
"""The options that belong to the command which repeats a check, besides topology, driver and seed."""


def check(options: argparse.Namespace) -> int:
    shape = topology(options)
    trial = _trial(options)
    choice = driver(options, shape)
    seed = secrets.randbelow(1 << 31) if options.seed is None else options.seed
    command = _command(options, choice.name, seed)
    plan = CheckPlan.of(shape, trial)
    order = runner.CheckOptions(plan, choice, seed, command, options.out, options.keep, options.fail_fast)
    with closing(display(options, "check", shape, choice, f", seed {seed}")) as shown:
        if missing := drivers.capabilities(choice.name).lines():
            shown.say(f"not shown by the {choice.name} driver: {'; '.join(missing)}")
        result, folder = runner.check(order, shown)
    text = f"\n{result.verdict.value.upper()}: {result.sentence}{result.errors}"
    if found := result.facts.get("causes"):
        text += f"\n{causes.as_text(found)}"
    text += f"\nreport: {folder / run_folder.REPORT}"
    if result.verdict.exit_code:
        text += f"\nrepeat: {result.command}"
    tell(options, {**result.to_dict(), "folder": str(folder)}, text)
    return result.verdict.exit_code


def topology(options: argparse.Namespace) -> Topology:
    """The requested topology. Raises BadConfig."""
    found = topologies.load(options.topology, options.nodes)
    if options.volume:
        if options.topology != "shared-volume":
            raise BadConfig("--volume goes with shared-volume; a .toml file describes its own volumes")
        found = shared_volume(len(found.nodes), options.volume)
    cluster = {name: getattr(options, name) for name in ("context", "storage_class", "shared_class")}
    if said := {name: value for name, value in cluster.items() if value}:
        if options.driver != "kubernetes":
            raise BadConfig(f"--{next(iter(said)).replace('_', '-')} goes with --driver kubernetes")
        found = replace(found, cluster=replace(found.cluster, **said))
    return replace(found, image=options.image) if options.image else found


def driver(options: argparse.Namespace, shape: Topology) -> Choice:
    """Choose the driver for these nodes. Raises BadConfig for an --image that no node would use."""
    if options.image and (shape.compose or shape.attach):
        raise BadConfig(
            "--image is not for a compose file of yours: each of its services names its own image"
        )
    if options.image and all(shape.network_volume_of(name) for name in shape.names):
        raise BadConfig(f"--image is not for nodes on a network volume: they use {shape.volumes_image}")
    choice = drivers.choose(options.driver, shape)
    if options.image and choice.name not in ("docker", "compose", "kubernetes"):
        raise BadConfig(
            f"--image is for containers, and the {choice.name} driver ({choice.reason}) makes none: "
            "leave it out, or take --driver docker"
        )
    return choice


def display(
    options: argparse.Namespace, command: str, shape: Topology, choice: Choice, more: str = ""
) -> progress.ProgressDisplay:
    """The display of a command's progress; it leaves stdout to the JSON object."""
    title = f"laila lab {command} {options.topology}: {len(shape.nodes)} nodes, {choice.name} driver ({choice.reason})"
    return progress.for_stream(sys.stderr if options.json else sys.stdout, title + more)


def _trial(options: argparse.Namespace) -> TrialOptions | None:
    """The options of a trial; None when no trial was requested: the usual check has one. Raises BadConfig."""
    clients = 1 if options.clients is None else options.clients
    if clients < 1:
        raise BadConfig(f"--clients takes a number of 1 or more, not {clients}")
    if options.time is not None and not 0 <= options.time < math.inf:
        raise BadConfig(f"--time takes seconds of 0 or more, not {options.time:g}")
    if options.duration is not None and not 0 < options.duration <= LONGEST:
        raise BadConfig(f"--duration takes seconds above 0, up to {LONGEST:g}, not {options.duration:g}")
    if options.settle is not None and not 0 <= options.settle <= LONGEST:
        raise BadConfig(f"--settle takes seconds from 0 to {LONGEST:g}, not {options.settle:g}")
    of_a_trial = ("faults", "duration", "settle", "time", "workloads", "clients")
    if all(getattr(options, name) is None for name in of_a_trial):
        return None
    names = tuple(name.strip() for name in (options.workloads or "").split(",") if name.strip())
    order = TrialOptions(
        names,
        options.faults,
        options.time or 0.0,
        clients,
        duration=options.duration or 0.0,
        settle=options.settle,
    )
    if order.schedule() == () and options.faults != "none":
        raise BadConfig("--faults names none; to break nothing write --faults none")
    return order


def _command(options: argparse.Namespace, driver: str, seed: int) -> str:
    """The command that repeats the check."""
    words = ["laila", "lab", "check", options.topology, "--driver", driver]
    for name in REPEATED:
        value, flag = getattr(options, name), f"--{name.replace('_', '-')}"
        if value is True:
            words.append(flag)
        elif value is not None and value is not False and value != "":
            words += [flag, f"{value:g}" if isinstance(value, float) else str(value)]
    return shlex.join([*words, "--seed", str(seed)])


def up(options: argparse.Namespace) -> None:
    shape = topology(options)
    choice = driver(options, shape)
    with closing(display(options, "up", shape, choice)) as shown:
        run = runner.up(shape, choice, shown)
    text = f"\nup: {run.run_id}\nsee it with `laila lab status`, end it with `laila lab down`"
    tell(options, {"run_id": run.run_id, "driver": run.driver, "nodes": list(shape.names)}, text)
