"""Runs campaigns on a test command as a user would: `python -m benchmarks.command_driver WORK OUT`."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from laila.lab.faults import KINDS

from .campaign_group import ONE_BUG, OWN, SUITE
from .driver import say
from .environments import CHECKOUT, python
from .processes import begin_child

_SEARCH = "240"
"""Seconds after which the lab's estimate for the rest will do."""


def _campaign(
    out: str, command: Sequence[str], *options: str, **variables: str
) -> tuple[float, dict[str, Any]]:
    """Return the seconds from start to exit, with those that are estimated for the rest, and the result."""
    argv = [sys.executable, "-m", "laila.cli.main", "lab", "campaign", "compose.yaml", "--out", out, "--json"]
    began = time.monotonic()
    done = subprocess.run([*argv, *options, "--", *command], env=os.environ | variables, capture_output=True)
    result = json.loads(done.stdout)
    rest = re.search(r"the rest would take about (\d+) min", result["sentence"])
    if result["verdict"] not in ("ok", "failed") and not rest:
        raise RuntimeError(result["sentence"])
    return time.monotonic() - began + (60 * int(rest[1]) if rest else 0), result


def _without_the_lab(command: Sequence[str]) -> float:
    compose = ["docker", "compose", "--progress", "quiet", "--project-name", f"laila-bench-{os.getpid()}"]
    try:
        subprocess.run([*compose, "up", "--wait"], check=True)
        began = time.monotonic()
        subprocess.run(command, check=True, capture_output=True)
        return time.monotonic() - began
    finally:
        subprocess.run([*compose, "down", "--volumes", "--timeout", "0"])


def one_bug(out: str) -> dict[str, float]:
    os.chdir(OWN / "orders")
    seconds, result = _campaign(out, [sys.executable, "../happy_paths.py", "orders"], BUG="1")
    findings = result["summary"]["details"]["campaign"]["failures"]
    return {"seconds": seconds, "findings": len(findings)}


def suite(out: str) -> dict[str, float]:
    os.chdir(OWN / "library")
    command = [python("django"), "manage.py", "test", "--noinput"]
    alone = _without_the_lab(command)
    seconds, result = _campaign(out, command, "--time", _SEARCH, "--changed")
    changed, _ = _campaign(out, command, "--changed", CHANGED="1")
    return {"seconds": seconds, "changed": changed / alone, "alarms": float(result["verdict"] == "failed")}


def races(application: str, out: str) -> dict[str, float]:
    """A campaign whose topology excludes every other kind of fault does this in older builds too."""
    excluded = ", ".join(f'{kind} = "not a race"' for kind in KINDS if kind != "duplicate")
    examples, topology = CHECKOUT / "docs/examples/applications", Path(out, "races.toml")
    topology.write_text(f'compose = "{examples}/compose.yaml"\nexcluded_faults = {{{excluded}}}\n')
    argv = [examples / "run", application, "campaign", "--out", out, "--shrink", "0", "--json"]
    variables = {"TOPOLOGY": str(topology), "LAILA": f"{sys.executable} -Pm laila.cli.main"}
    started = time.monotonic()
    done = subprocess.run(argv, env=os.environ | variables, stdout=subprocess.PIPE)
    total = time.monotonic() - started
    result = json.loads(done.stdout)
    figures = result["summary"]["details"]["campaign"]
    seconds = sum(step["seconds"] for step in result["steps"] if step["key"] in ("races", "search"))
    began = figures["seconds"] - seconds
    found = [failure["found_after"] - began for failure in figures["failures"]]
    return {
        "races": len(found),
        "seconds": seconds,
        "total": total,
        **({"first": min(found)} if found else {}),
    }


if __name__ == "__main__":
    begin_child()
    work, directory = sys.argv[1:]
    try:
        figures = {ONE_BUG: one_bug, SUITE: suite}.get(work, partial(races, work))(directory)
        say({f"{work}.{name}": value for name, value in figures.items()})
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
