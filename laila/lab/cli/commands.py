"""The commands of `laila lab`, except `doctor` and the programs beside nodes.

`check` makes a run; `recheck` judges its history again, and `report` draws its page again. `judge` takes a history
file of any tool. `up`, `status`, `logs`, `exec`, `fault` and `down` are for labs that stay, and `gc` is for abandoned
runs.
"""

from __future__ import annotations

import argparse
import math
import random
import secrets
import shlex
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from laila.cli.output import show, table, tell
from laila.errors import BadConfig, LabError
from laila.lab import (
    causes,
    drivers,
    faults,
    persistent_labs,
    progress,
    run_folder,
    run_registry,
    runner,
    topology_file,
)
from laila.lab import recheck as rechecking
from laila.lab import report as page
from laila.lab.checkers.wing_gong import Bounds
from laila.lab.checks import CheckPlan
from laila.lab.checks.trials import TrialOptions
from laila.lab.drivers import Choice
from laila.lab.faults import fault_journal, healing
from laila.lab.faults.base import FaultContext
from laila.lab.faults.fault_journal import JournalEntry
from laila.lab.faults.roles import Roles
from laila.lab.faults.schedule import HOOK, LONGEST, FaultSpec
from laila.lab.history_files import edn
from laila.lab.history_files.judge import JudgeOptions, judge_file
from laila.lab.topology import Topology, shared_volume

REPEATED = (
    "volume", "context", "storage_class", "shared_class", "nodes", "image", "faults", "duration", "time", "workloads",
    "clients", "fail_fast",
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
    found = topology_file.load(options.topology, options.nodes)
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
    if all(getattr(options, name) is None for name in ("faults", "duration", "time", "workloads", "clients")):
        return None
    names = tuple(name.strip() for name in (options.workloads or "").split(",") if name.strip())
    order = TrialOptions(
        names, options.faults, options.time or 0.0, clients, duration=options.duration or 0.0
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


def recheck(options: argparse.Namespace) -> int:
    found = rechecking.recheck(options.folder, write=options.write)
    judged = [one.to_dict() for one in found.judgements]
    told = {"verdict": found.verdict.value, "same": found.same, "judgements": judged, "causes": found.causes}
    tell(options, told, found.text)
    return found.verdict.exit_code


def judge(options: argparse.Namespace) -> int:
    if not 0 < options.search < math.inf:
        raise BadConfig(f"--search takes seconds above 0, not {options.search:g}")
    try:
        ((_, initial),) = edn.values(options.initial)
    except ValueError:
        raise BadConfig(f'--initial takes one value, such as 0 or "a", not {options.initial!r}') from None
    found = judge_file(
        options.file, options.model, JudgeOptions(initial, Bounds(options.search), options.isolation or "")
    )
    judged = [one.to_dict() for one in found.judgements]
    tell(options, {"verdict": found.verdict.value, "judgements": judged}, found.text)
    return {"ok": 0, "illegal": 1, "unknown": 2}[found.verdict.value]


def report(options: argparse.Namespace) -> None:
    out = Path(options.out) if options.out else Path(options.folder, run_folder.REPORT)
    try:
        out.write_text(page.from_folder(options.folder), encoding="utf-8")
    except OSError as error:
        raise BadConfig(f"cannot write {out}: {error.strerror}; choose another with --out") from error
    tell(options, {"report": str(out)}, f"report: {out}")


# -- labs that stay ----------------------------------------------------------------------------------------


def up(options: argparse.Namespace) -> None:
    shape = topology(options)
    choice = driver(options, shape)
    with closing(display(options, "up", shape, choice)) as shown:
        run = runner.up(shape, choice, shown)
    text = f"\nup: {run.run_id}\nsee it with `laila lab status`, end it with `laila lab down`"
    tell(options, {"run_id": run.run_id, "driver": run.driver, "nodes": list(shape.names)}, text)


def status(options: argparse.Namespace) -> None:
    run = persistent_labs.find(options.run_id)
    with persistent_labs.attached(run) as driver:
        nodes = persistent_labs.view(driver)
    rows = [
        [one["name"], one["state"], one["address"], ", ".join(one["peers"]) or "-", one["page"]]
        for one in nodes
    ]
    text = f"{run.run_id} ({run.driver} driver)\n{table(['node', 'state', 'address', 'sees', 'page'], rows)}"
    tell(options, {"run_id": run.run_id, "driver": run.driver, "nodes": nodes}, text)


def logs(options: argparse.Namespace) -> None:
    with persistent_labs.attached(persistent_labs.find(options.run_id)) as driver:
        text = driver.logs(options.node)
    if options.json:
        show({"node": options.node, "text": text.decode(errors="replace")})
    else:
        sys.stdout.buffer.write(text)


def execute(options: argparse.Namespace) -> int:
    argv = options.argv[1:] if options.argv[:1] == ["--"] else options.argv
    if not argv:
        raise BadConfig("the command is missing; for example: laila lab exec node1 -- laila peers")
    with persistent_labs.attached(persistent_labs.find(options.run_id)) as driver:
        output = driver.exec(options.node, argv, timeout=options.timeout)
    if options.json:
        texts = {name: getattr(output, name).decode(errors="replace") for name in ("stdout", "stderr")}
        show({"code": output.code, **texts})
        return output.code
    sys.stdout.buffer.write(output.stdout)
    sys.stderr.buffer.write(output.stderr)
    return output.code if output.code >= 0 else 128 - output.code


def down(options: argparse.Namespace) -> None:
    run = persistent_labs.find(options.run_id)
    persistent_labs.down(run)
    tell(options, {"run_id": run.run_id, "removed": True}, f"down: {run.run_id}")


def gc(options: argparse.Namespace) -> int:
    done = persistent_labs.collect(everything=options.everything)
    lines = []
    for item in done:
        found = {"healed": ", ".join(item.healed), "left": ", ".join(item.left)}
        what = "; ".join(f"{key}: {names}" for key, names in found.items() if names) or "removed"
        lines.append(f"{item.run_id} ({item.driver}): {what}")
    tell(options, [asdict(item) for item in done], "\n".join(lines) or "nothing to remove")
    return 2 if any(item.left for item in done) else 0


# -- faults ---------------------------------------------------------------------------------------------------


def inject(options: argparse.Namespace) -> None:
    spec = FaultSpec.parse(options.fault)
    if options.seconds is not None and not options.seconds > 0:
        raise BadConfig(f"--for takes seconds above 0, not {options.seconds:g}")
    if spec.timing.later or spec.timing.until:
        raise BadConfig(
            f"{spec}: when, delay, until and repeat are for the schedule of `laila lab check --faults`"
        )
    if options.seconds and spec.timing.lasts:
        raise BadConfig(f"{spec} has a duration already; leave out --for")
    seconds = options.seconds or spec.timing.lasts or None
    with persistent_labs.attached(persistent_labs.find(options.run_id)) as driver, runner.interruptible():
        chance = random.Random(options.seed)  # noqa: S311  repeatable on purpose
        context = FaultContext(driver, driver.topology.names, chance, ready=driver.wait_ready)
        faults.well_written(context, spec)
        entry, proof = _inject_to_stay(context, Roles(context).resolved(spec), seconds)
    until = (
        f" for {seconds:g} s" if seconds else "; heal it with `laila lab fault heal`" * (spec.kind != HOOK)
    )
    told = {"id": entry.id, "fault": entry.spec, "nodes": entry.nodes, "proof": proof}
    tell(options, told, f"{entry.id}: {entry.spec} on {', '.join(entry.nodes)}{until}\n{proof}")


def _inject_to_stay(
    context: FaultContext, spec: FaultSpec, seconds: float | None
) -> tuple[JournalEntry, str]:
    """Inject a fault that outlasts this command, until it is healed or its time is over, and prove it.

    Returns its journal entry and the proof. Raises FaultHadNoEffect after undoing it, and LabError when it cannot be
    injected here.
    """
    lasts = min(seconds or LONGEST, LONGEST)
    context.until = time.time() + lasts
    fault = faults.make(context, spec)
    if why := fault.hindrance(context.driver, spec):
        raise LabError(f"{spec.kind} cannot be done here: {why}")
    entry = fault_journal.inject(fault, context.until)
    try:
        proof = fault.prove()
        for agent in context.agents.values():
            agent.must("detach", seconds=lasts)
        entry.hand_over()
    except BaseException:
        fault_journal.heal(fault, entry)
        raise
    finally:
        context.dismiss()
    if spec.kind == HOOK:  # nothing is broken
        fault_journal.heal(fault, entry)
    elif seconds is not None:
        _heal_later(context, entry, lasts)
    return entry, proof


def _heal_later(context: FaultContext, entry: JournalEntry, seconds: float) -> None:
    """Start a separate program that heals the fault in time, because not every fault ends by itself."""
    words = ["lab", "fault", "heal", "--run", context.driver.run.run_id, "--after", f"{seconds:g}", entry.id]
    subprocess.Popen(
        [sys.executable, "-m", "laila.cli.main", *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ).returncode = 0  # the program outlives this command: no ResourceWarning


def heal(options: argparse.Namespace) -> None:
    if not 0 <= options.after <= LONGEST:
        raise BadConfig(f"--after takes seconds from 0 to {LONGEST:g}, not {options.after:g}")
    time.sleep(options.after)
    run = persistent_labs.find(options.run_id)
    known = {entry.id: entry for entry in fault_journal.open_entries(run)}
    if unknown := [one for one in options.ids if one not in known]:
        raise BadConfig(f"no fault {unknown[0]!r} is in effect; there are {', '.join(known) or 'none'}")
    with persistent_labs.attached(run) as driver:
        left = healing.heal_all(driver, options.ids or None)
    if left:
        raise LabError(f"could not undo {'; '.join(left)}")
    healed = [known[one].spec for one in options.ids or known]
    tell(options, {"healed": healed}, "\n".join(f"healed: {one}" for one in healed) or "nothing is broken")


def list_faults(options: argparse.Namespace) -> None:
    """List the kinds of faults; with a lab, also whether it can have them, and those in effect."""
    run = None
    if options.run_id or sum(one.state == "standing" for one in run_registry.runs()) == 1:
        run = persistent_labs.find(options.run_id)
    hindrances: dict[str, str] = {}
    broken: list[dict[str, Any]] = []
    if run is not None:
        with persistent_labs.attached(run) as driver:
            hindrances = {name: fault.hindrance(driver) for name, fault in faults.KINDS.items()}
        for entry in fault_journal.open_entries(run):
            seconds = round(entry.until - time.time(), 1) if entry.until else None
            broken.append(
                {"id": entry.id, "fault": entry.spec, "nodes": entry.nodes, "seconds_left": seconds}
            )
    kinds, rows = [], []
    for name, fault in faults.KINDS.items():
        known = {key: f"{one.text} (default {one.default}{one.unit})" for key, one in fault.options.items()}
        why = hindrances.get(name)
        kinds.append({"kind": name, "breaks": fault.summary, "options": known, "hindrance": why})
        rows.append([name, fault.summary, " ".join(known) or "-", "" if run is None else why or "yes"])
    lines = [table(["fault", "what breaks", "options", "" if run is None else "can be done here"], rows)]
    for one in broken:
        left = f", {one['seconds_left']} s left" if one["seconds_left"] else ""
        lines.append(f"broken now: {one['id']} {one['fault']} on {', '.join(one['nodes'])}{left}")
    told = {"run_id": run.run_id if run else None, "kinds": kinds, "broken": broken}
    tell(options, told, "\n".join(lines))
    if run is None and not options.json:
        print(
            "\nNo lab stands here (laila lab up); laila lab doctor says what this machine can do.",
            file=sys.stderr,
        )
