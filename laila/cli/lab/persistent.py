"""The commands that change a persistent lab (`exec`, `fault`, `start`, `down`), and `gc` for abandoned runs.

They should start quickly, so this module imports neither the trials nor the checkers.
"""

from __future__ import annotations

import argparse
import sys
import time
from dataclasses import asdict

from laila.cli.lab.output import print_result
from laila.cli.lab.status_text import fault_line
from laila.cli.lab.watching import find, probing
from laila.cli.output import show
from laila.errors import BadConfig
from laila.lab import faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import NodeState
from laila.lab.faults.restarts import start_ids
from laila.lab.faults.schedule import HOOK, LONGEST
from laila.lab.persistent import actions
from laila.lab.persistent.view import ActiveFault, active_faults
from laila.lab.run import persistent_labs
from laila.lab.run.signals import interruptible
from laila.system.display import terminal
from laila.system.display.formatting import plain_log, table


def execute(options: argparse.Namespace) -> int:
    argv = options.argv[1:] if options.argv[:1] == ["--"] else options.argv
    if not argv:
        raise BadConfig("no command given; for example: laila lab exec node1 -- laila peers")
    with persistent_labs.attached(find(options)) as driver:
        output = driver.exec(options.node, argv, timeout=options.timeout)
    if options.json:
        texts = {name: getattr(output, name).decode(errors="replace") for name in ("stdout", "stderr")}
        show({"code": output.code, **texts})
        return output.code
    for stream, content in ((sys.stdout, output.stdout), (sys.stderr, output.stderr)):
        if stream.isatty():
            stream.write(plain_log(content))
        else:  # it may be a file of the node
            stream.buffer.write(content)
    return output.code if output.code >= 0 else 128 - output.code


def start(options: argparse.Namespace) -> None:
    with persistent_labs.attached(find(options)) as driver, interruptible():
        started = [name for name in options.names if actions.start(driver, name)]
        stopped = [name for name in driver.topology.names if driver.state(name) is NodeState.EXITED]
    lines = [
        f"started: {name}" if name in started else f"{name} is already running" for name in options.names
    ]
    if stopped:  # a service's replicas have names of their own
        lines.append(f"still stopped: {', '.join(stopped)}")
    print_result(options, {"started": started}, "\n".join(lines))


def down(options: argparse.Namespace) -> None:
    from laila.lab.persistent.final_report import write_report  # it loads the checkers

    run = persistent_labs.find(options.run_id)
    persistent_labs.end_background(run)
    # An unusable --out keeps the lab, so that its logs are not lost.
    with probing(run) as probe:
        report = write_report(probe, options.out)
    persistent_labs.down(run)
    output = {"run_id": run.run_id, "removed": True, "report": str(report)}
    print_result(options, output, f"down: {run.run_id}\nreport: {report}")


def gc(options: argparse.Namespace) -> int:
    done = persistent_labs.collect(everything=options.everything)
    lines = []
    for item in done:
        details = {"healed": ", ".join(item.healed), "left": ", ".join(item.left)}
        what = "; ".join(f"{key}: {names}" for key, names in details.items() if names) or "removed"
        lines.append(f"{item.run_id} ({item.driver}): {what}")
    print_result(options, [asdict(item) for item in done], "\n".join(lines) or "nothing to remove")
    return 2 if any(item.left for item in done) else 0


# -- faults ---------------------------------------------------------------------------------------------------


def inject(options: argparse.Namespace) -> None:
    spec, seconds = actions.parse_fault(options.fault, options.seconds)
    with persistent_labs.attached(find(options)) as driver, interruptible():
        entry, proof = actions.inject(driver, spec, seconds, options.seed)
    until = ""
    if seconds:
        until = f" for {seconds:g} s"
    elif spec.kind != HOOK:
        until = "; heal it with `laila lab fault heal`"
    output = {"id": entry.id, "fault": entry.spec, "nodes": entry.nodes, "proof": proof}
    print_result(options, output, f"{entry.id}: {entry.spec} on {', '.join(entry.nodes)}{until}\n{proof}")


def heal(options: argparse.Namespace) -> None:
    if not 0 <= options.after <= LONGEST:
        raise BadConfig(f"--after must be between 0 and {LONGEST:g} seconds, not {options.after:g}")
    time.sleep(options.after)
    with persistent_labs.attached(find(options)) as driver:
        healed = actions.heal(driver, options.ids)
    print_result(
        options, {"healed": healed}, "\n".join(f"healed: {fault}" for fault in healed) or "no active faults"
    )


def list_faults(options: argparse.Namespace) -> None:
    """List the kinds of fault. If there is a lab, also show which it supports and which are active."""
    run = None
    if options.run_id or sum(run.state == "persistent" for run in run_registry.runs()) == 1:
        run = persistent_labs.find(options.run_id)
    reasons: dict[str, str] = {}
    active: list[ActiveFault] = []
    if run is not None:
        with persistent_labs.attached(run) as driver:
            reasons = {name: fault.unsupported_reason(driver) for name, fault in faults.KINDS.items()}
            active = active_faults(driver, start_ids(driver, driver.topology.names))
    kinds = []
    rows = []
    for name, fault in faults.KINDS.items():
        known = {
            key: f"{option.text} (default {option.default}{option.unit})"
            for key, option in fault.options.items()
        }
        why = reasons.get(name)
        kinds.append({"kind": name, "breaks": fault.summary, "options": known, "unsupported_reason": why})
        rows.append([name, fault.summary + (f" (options: {', '.join(known)})" if known else "")])
    lines = [table(["fault", "effect"], rows)]
    for reason in dict.fromkeys(filter(None, reasons.values())):
        names = ", ".join(name for name in reasons if reasons[name] == reason)
        lines.append(f"not supported here: {names}: {reason}")
    lines += [f"active: {fault_line(fault)}" for fault in active]
    output = {"run_id": run.run_id if run else None, "kinds": kinds, "active": list(map(asdict, active))}
    print_result(options, output, "\n".join(lines))
    if run is None and not options.json:
        terminal.write(
            "\nNo persistent lab is running (laila lab up); laila lab doctor shows what this machine supports.",
            sys.stderr,
        )
