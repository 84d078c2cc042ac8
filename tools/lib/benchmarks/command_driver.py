"""Runs campaigns on a test command as a user would: `python -m benchmarks.command_driver WORK OUT`."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from laila.lab.faults import KINDS

from .campaign_group import ONE_BUG, OWN, SUITE, UNIT_TESTS
from .driver import say
from .environments import CHECKOUT, python
from .processes import begin_child

_SEARCH = "240"
"""Seconds after which the lab's estimate for the rest will do."""
_SPIRIT_SETTINGS = """\
from test_project.test_project.settings.test import *

server = {"USER": "postgres", "HOST": "127.0.0.1", "PORT": os.getenv("DB_PORT", "8432")}
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "spirit", **server}}
"""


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


@contextmanager
def _postgres() -> Iterator[None]:
    """Run the library's database without the lab."""
    compose = ["docker", "compose", "--progress", "quiet", "--project-name", f"laila-bench-{os.getpid()}"]
    compose += ["--file", str(OWN / "library/compose.yaml")]
    try:
        subprocess.run([*compose, "up", "--wait"], check=True)
        yield
    finally:
        subprocess.run([*compose, "down", "--volumes", "--timeout", "0"])


def _timed(command: Sequence[str], *, check: bool = True) -> tuple[float, bytes]:
    began = time.monotonic()
    output = subprocess.run(command, check=check, capture_output=True).stdout
    return time.monotonic() - began, output


def one_bug(out: str) -> dict[str, float]:
    os.chdir(OWN / "orders")
    seconds, result = _campaign(out, [sys.executable, "../happy_paths.py", "orders"], BUG="1")
    findings = result["summary"]["details"]["campaign"]["failures"]
    return {"seconds": seconds, "findings": len(findings)}


def suite(out: str) -> dict[str, float]:
    os.chdir(OWN / "library")
    command = [python("django"), "manage.py", "test", "--noinput"]
    with _postgres():
        alone, _ = _timed(command)
    seconds, result = _campaign(out, command, "--time", _SEARCH, "--changed")
    changed, _ = _campaign(out, command, "--changed", CHANGED="1")
    return {"seconds": seconds, "changed": changed / alone, "alarms": float(result["verdict"] == "failed")}


def unit_tests(out: str) -> dict[str, float]:
    """A few of Spirit's tests assume SQLite, and fail with and without the lab."""
    os.chdir(out)
    os.environ["PATH"] = os.pathsep.join([str(Path(python(UNIT_TESTS)).parent), os.environ["PATH"]])
    os.environ["ST_UPLOAD_FILE_ENABLED"] = "0"  # that would need libmagic
    subprocess.run(["spirit", "startproject", "test_project"], check=True, capture_output=True)
    Path("on_postgres.py").write_text(_SPIRIT_SETTINGS)
    command = ["python", "-m", "django", "test", "--noinput", "--settings", "on_postgres", "spirit"]
    with _postgres():
        alone, _ = _timed(command, check=False)
        lab = [sys.executable, "-m", "laila.cli.main", "lab", "races", "--json", "--", *command]
        seconds, output = _timed(lab, check=False)
    result = json.loads(output)
    found = [failure["found_after"] for failure in result["summary"]["details"]["campaign"]["failures"]]
    if not found:
        raise RuntimeError(result["sentence"])
    return {
        "races": len(found),
        "first": min(found),
        "seconds": seconds,
        "alone": alone,
        "overhead": seconds / alone,
    }


def races(application: str, out: str) -> dict[str, float]:
    """A campaign whose topology excludes every other kind of fault does this in older builds too."""
    excluded = ", ".join(f'{kind} = "not a race"' for kind in KINDS if kind != "duplicate")
    examples = CHECKOUT / "docs/examples/applications"
    topology = Path(out, "races.toml")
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
        figures = {ONE_BUG: one_bug, SUITE: suite, UNIT_TESTS: unit_tests}.get(work, partial(races, work))(
            directory
        )
        say({f"{work}.{name}": value for name, value in figures.items()})
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
