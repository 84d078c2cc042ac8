"""Commands that users and health checks wait for. Each starts a new process, so imports take most of the time."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from . import environments
from .bars import Bar
from .command_works import COMMANDS, measure
from .facts import Facts
from .group import Group, Plan, Step, Table, interleaved
from .processes import ChildFailed
from .results import Results

IMAGE = "laila-node:dev"
CONTENDERS = {"laila": Facts("command_works", "measure", "laila", environment="artifacts", checkout=True)}
HEALTH = {"health": "laila health", "image": f"laila health in a container of {IMAGE}"}
HEADINGS = {
    "status": "laila --help, version, status, peers",
    "entries": "laila memorize, remember, ls, forget",
    "files": "laila secret new, node --check, artifact verify, agents, results, volume show",
    "store": "laila replicas …, on three nodes",
    "lab": "laila lab …, on three processes",
}
TABLES: dict[str, tuple[Table, ...]] = {
    **{
        work: (Table(f"{heading}: ms of CPU time", ((f"{work}.processor", "ms", ".0f"),)),)
        for work, heading in HEALTH.items()
    },
    **{
        work: (Table(f"{HEADINGS[work]}: ms", tuple((f"{work}.{name}", name, ".0f") for name in commands)),)
        for work, commands in COMMANDS.items()
    },
}


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    """Yield each workload for each repetition, skipping the container workload if the image is missing."""
    missing = "image" in results.works and not has_image()
    if missing:
        results.remarks.append(f"the container was skipped: {IMAGE} is missing; tools/image node builds it")
    return (
        step for step in interleaved(CONTENDERS, plan, results) if not (missing and step[1] == ("image",))
    )


def has_image() -> bool:
    asking = ["docker", "image", "inspect", IMAGE]
    return bool(shutil.which("docker")) and subprocess.run(asking, capture_output=True).returncode == 0


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Time the commands of one workload."""
    (work,) = works
    if work != "image":
        return dict(measure(work, environments.python(CONTENDERS[name].environment), plan.settings()))
    mounts = {
        (plan.build or environments.CHECKOUT) / "laila": "/source",
        Path(__file__).parent: "/bench/benchmarks",
    }
    argv = [
        "docker",
        "run",
        "--rm",
        "--read-only",
        "--network=none",
        "--no-healthcheck",
        "--tmpfs=/tmp",
        "--workdir=/bench",
    ]
    argv += [f"--volume={here}:{there}:ro" for here, there in mounts.items()]
    argv += ["--entrypoint=/opt/laila/bin/python", IMAGE, "-m", "benchmarks.command_works"]
    done = subprocess.run(argv, capture_output=True, text=True)
    if done.returncode:
        raise ChildFailed(f"the container failed: {' | '.join(done.stderr.strip().splitlines()[-3:])}")
    return dict(json.loads(done.stdout))


GROUP = Group(
    name="commands",
    contenders=CONTENDERS,
    works=tuple(TABLES),
    tables=TABLES,
    references=(),
    note="Times are from process start to exit, with cached bytecode and warm caches.",
    bars=(
        *(Bar(f"{work}.processor", 100, at_most=True) for work in HEALTH),
        *(
            Bar(f"{work}.{name}", 250, at_most=True)
            for work, commands in COMMANDS.items()
            for name in commands
        ),
    ),
    steps=steps,
    do=do,
)
