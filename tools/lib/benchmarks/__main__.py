"""The entry point of `./tools/bench`. Exit codes: 0 success; 1 a contender failed; 2 a setup or usage error."""

from __future__ import annotations

import argparse
import json
import os
import platform
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from . import (
    agent_group,
    artifact_group,
    call_group,
    campaign_group,
    checker_group,
    command_group,
    controller_group,
    crowd_group,
    data_group,
    environments,
    lock_group,
    older_build,
    peer_group,
    pool_group,
    replica_group,
    server_group,
)
from .bars import Verdict, judge
from .call_sizes import draw
from .group import Group, Plan
from .replica_contender import LISTED
from .results import Results
from .run import run
from .table import describe, report

GROUPS: dict[str, Group] = {
    module.GROUP.name: module.GROUP
    for module in (
        peer_group,
        crowd_group,
        artifact_group,
        lock_group,
        replica_group,
        call_group,
        checker_group,
        controller_group,
        pool_group,
        agent_group,
        server_group,
        command_group,
        data_group,
        campaign_group,
    )
}
CONTENDER_NAMES = tuple(dict.fromkeys(name for group in GROUPS.values() for name in group.contenders))
WORK_NAMES = tuple(work for group in GROUPS.values() for work in group.works)
INTERRUPTED = "the run was interrupted"

Say = Callable[[str], None]
Measured = list[tuple[Group, Results, list[Verdict]]]


def main() -> int:
    """Set up and run the benchmarks, report the results, and return the exit code."""
    options = parse()
    # Both signals stop the children on exit, even when a shell started this in the background with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    began = time.time()

    def say(line: str) -> None:
        print(f"{time.time() - began:7.1f} s  {line}", file=sys.stderr, flush=True)

    chosen = choose(options)
    try:
        older = older_build.export(options.against) if options.against else None
        redis = set_up(chosen, say)
    except environments.SetupFailed as error:
        print(f"tools/bench: {error}", file=sys.stderr)
        return 2
    if older is not None:
        chosen = [(older_build.beside(group, older), results) for group, results in chosen]
    load = [os.getloadavg()[0]]
    home = tempfile.mkdtemp(prefix="run-", dir=environments.BUILD)
    plan = Plan(
        repetitions=options.reps,
        seconds=0.25 if options.quick else 0.5,
        concurrent_seconds=1.0 if options.quick else 2.0,
        quick=options.quick,
        home=home,
        redis=redis,
        pin=options.pin,
        etcd=options.etcd,
        system_etcd=shutil.which("etcd"),
        names=options.names,
        seed=options.seed,
        rows=options.rows,
    )
    try:
        for group, results in chosen:
            run(group, plan, results, say, older)
    except KeyboardInterrupt:
        print("interrupted; the results so far:", file=sys.stderr)
        chosen[-1][1].failures.append(INTERRUPTED)
    finally:
        shutil.rmtree(home, ignore_errors=True)
    load.append(os.getloadavg()[0])
    measured = [(group, results, judge(results, group.bars)) for group, results in chosen]
    for group, results, verdicts in measured:
        print(report(group, plan, results, verdicts))
    if load[0] > 0.5:
        print(f"The machine was busy before the run (load {load[0]:.1f}): the ratios are approximate.")
    write(options.json, plan, measured, {"began": began, "load": load, "against": older and older.commit})
    print(f"written: {options.json}", file=sys.stderr)
    failures = [failure for _, results, _ in measured for failure in results.failures]
    return 130 if INTERRUPTED in failures else 1 if failures else 0


def parse() -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(
        prog="tools/bench", description="Benchmark laila against comparable tools on this machine."
    )
    parser.add_argument(
        "groups",
        nargs="*",
        metavar="GROUP",
        help=f"what to measure: {', '.join(GROUPS)} (default: all but campaigns)",
    )
    parser.add_argument(
        "--only",
        type=_names(CONTENDER_NAMES),
        default=CONTENDER_NAMES,
        metavar="A,B",
        help="measure only these contenders",
    )
    parser.add_argument("--works", type=_names(WORK_NAMES), metavar="A,B", help="run only these workloads")
    parser.add_argument(
        "--etcd",
        type=_program,
        metavar="PROGRAM",
        help="the etcd for `calls`, `replicas` and `locks` (default: the one on PATH)",
    )
    parser.add_argument(
        "--against", metavar="COMMIT", help="also measure laila at this commit, and compare with it"
    )
    parser.add_argument(
        "--reps",
        type=int,
        default=None,
        metavar="N",
        help="number of repetitions (default: 5, or 2 with --quick)",
    )
    parser.add_argument("--quick", action="store_true", help="run two repetitions of half the usual length")
    parser.add_argument(
        "--names",
        type=int,
        default=10_000,
        metavar="N",
        help="number of entries for listing, rebuild and restore (default: 10000)",
    )
    parser.add_argument(
        "--seed",
        type=int,
        default=secrets.randbelow(10_000),
        metavar="N",
        help="the seed for the sizes of `calls` (default: a new one)",
    )
    parser.add_argument(
        "--rows",
        type=_names(dict.fromkeys(part for row in draw(0) for part in (row, *row.split(".")))),
        default=(),
        metavar="A,B",
        help="run only these rows of `calls`: a call, an input, or both, as in put, tenfold or get.small",
    )
    parser.add_argument(
        "--pin",
        choices=("free", "apart", "together"),
        default="free",
        help="CPU affinity of the two peers: none (the default), one core each, or one core for both",
    )
    parser.add_argument(
        "--json",
        type=Path,
        default=environments.BUILD / "result.json",
        metavar="FILE",
        help="where to write the results",
    )
    parser.epilog = " ".join(
        f"{name}: contenders {', '.join(group.contenders)}; workloads {', '.join(group.works)}."
        + (f" Only with --works: {', '.join(group.on_request)}." if group.on_request else "")
        for name, group in GROUPS.items()
    )
    options = parser.parse_args()
    for name in options.groups:
        if name not in GROUPS:
            parser.error(f"{name!r} is not one of {', '.join(GROUPS)}")
    options.reps = options.reps if options.reps is not None else 2 if options.quick else 5
    if options.reps < 1:
        parser.error("--reps must be at least 1")
    if options.names < LISTED:
        parser.error(f"--names must be at least {LISTED}, the number of entries that are listed")
    if options.pin != "free" and options.groups != ["peers"]:
        parser.error("--pin applies to the two ends of a link; select only the group `peers`")
    if options.against and "laila" not in options.only:
        parser.error("--against compares two builds of laila: add laila to --only")
    if not choose(options):
        parser.error("no contender in --only runs a workload in --works in the selected groups")
    return options


def _names(known: Iterable[str]) -> Callable[[str], tuple[str, ...]]:
    """Return a parser for comma-separated names, which returns them in the order of `known`."""
    allowed = tuple(known)

    def names(text: str) -> tuple[str, ...]:
        asked = [part.strip() for part in text.split(",")]
        for name in asked:
            if name not in allowed:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(allowed)}")
        return tuple(name for name in allowed if name in asked)

    return names


def _program(text: str) -> str:
    if (found := shutil.which(text)) is None:
        raise argparse.ArgumentTypeError(f"{text} is not a program")
    return str(Path(found).absolute())


def choose(options: argparse.Namespace) -> list[tuple[Group, Results]]:
    """Return the selected groups with their contenders and workloads, omitting groups with nothing to run."""
    chosen = []
    for name in GROUPS:
        group = GROUPS[name]
        wanted = options.works or set(group.works) - set(group.on_request)
        works = tuple(work for work in group.works if work in wanted)
        only = {contender for contender in group.contenders if contender in options.only}
        if name == "peers" and "laila" in only:
            only.add("laila-node")
        if works and only and (name in options.groups if options.groups else group.by_default):
            chosen.append((group, Results(works, tuple(c for c in group.contenders if c in only))))
    return chosen


def set_up(chosen: list[tuple[Group, Results]], say: Say) -> str | None:
    """Create the environments, and return the path of redis-server if a contender needs it. Raises SetupFailed."""
    facts = [group.contenders[name] for group, results in chosen for name in results.contenders]
    for environment in sorted({each.environment for each in facts}):
        ours = any(each.checkout for each in facts if each.environment == environment)
        environments.ensure(environment, say, checkout=ours)
    wanting = [group.name for group, results in chosen if "redis" in results.contenders]
    if not wanting:
        return None
    try:
        return environments.redis_server(say)
    except environments.SetupFailed:
        if "peers" in wanting:
            raise
        return None


def write(path: Path, plan: Plan, measured: Measured, when: dict[str, Any]) -> None:
    """Write the run as JSON: the machine, versions, all values, medians, and the bars."""
    used = {
        group.contenders[name].environment for group, results, _ in measured for name in results.contenders
    }
    document = {
        **when,
        "took_seconds": round(time.time() - when["began"], 1),
        "machine": {
            "cpus": os.cpu_count(),
            "kernel": platform.release(),
            "python": platform.python_version(),
        },
        "versions": {environment: environments.versions(environment) for environment in sorted(used)},
        "repetitions": plan.repetitions,
        "pin": plan.pin,
        "seed": plan.seed,
        "groups": {group.name: _group(group, results, verdicts) for group, results, verdicts in measured},
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document, indent=1))


def _group(group: Group, results: Results, verdicts: list[Verdict]) -> dict[str, Any]:
    return {
        "values": results.values,
        "medians": {
            name: {metric: results.median(list(values.values())) for metric, values in metrics.items()}
            for name, metrics in results.values.items()
        },
        "bars": [
            {
                "description": describe(group, v.bar),
                **asdict(v.bar),
                "value": v.value,
                "range": None if v.value is None else [v.low, v.high],
                "met": v.met,
            }
            for v in verdicts
        ],
        "failures": results.failures,
        "remarks": results.remarks,
    }


if __name__ == "__main__":
    sys.exit(main())
