"""The example of docs/test/drivers.md: a server that is not laila, with its own step, on each kind of driver."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from laila.lab.drivers import run_registry
from tests.support.compose_projects import ROOT, need_engine
from tests.support.labs import lab
from tests.support.ssh_machines import machines
from tests.testing.examples import IMAGE, pytest_in

pytestmark = pytest.mark.real
KEEPS_TORN_RECORDS = ("self.log.truncate(len(complete) + bool(complete))", "pass")
FORGETS_ON_READ = ('self.values.get(request["key"])', 'self.values.pop(request["key"], None)')


@pytest.fixture
def example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the example, with shorter faults."""
    copy = tmp_path / "server"
    shutil.copytree(
        ROOT / "docs/examples/server", copy, ignore=shutil.ignore_patterns("__pycache__", "lab-runs")
    )
    edit(copy / "app.toml", "duration = 1", "duration = 0.2")
    monkeypatch.setenv("LAILA_LAB_SETTLE", "0.1")
    return copy


def edit(path: Path, old: str, new: str) -> None:
    assert path.read_text().count(old) == 1
    path.write_text(path.read_text().replace(old, new))


def check(example: Path, *options: str) -> tuple[int, dict[str, Any], dict[str, Any]]:
    """Run `laila lab check`. Returns its exit code, its result, and the steps by key."""
    done = lab("check", str(example / "app.toml"), "--json", "--out", str(example / "runs"), *options)
    result = json.loads(done.stdout)
    assert "steps" in result, result
    assert run_registry.runs() == []
    return done.returncode, result, {step["key"]: step for step in result["steps"]}


def assert_passes(example: Path, driver: str) -> None:
    code, result, steps = check(example)
    assert (code, result["driver"]) == (0, driver), result["sentence"]
    assert steps["torn"]["state"] == steps["judge-register"]["state"] == "ok"
    assert [fault["what"] for fault in result["faults"] if fault["proof_of_healing"]] == [
        "kill",
        "pause",
        "latency",
    ]


def assert_the_step_catches_a_broken_server(example: Path) -> None:
    edit(example / "server.py", *KEEPS_TORN_RECORDS)
    code, _, steps = check(example)
    assert (code, steps["torn"]["state"]) == (1, "failed")
    assert "JSONDecodeError" in steps["torn"]["evidence"][0]
    pages = [page.read_text() for page in example.glob("runs/*/report.html")]
    assert any("A crash can leave half a record" in page for page in pages)


@pytest.mark.thorough
def test_it_passes_as_processes(example: Path) -> None:
    assert_passes(example, "process")


def test_its_own_step_catches_a_broken_server(example: Path) -> None:
    assert_the_step_catches_a_broken_server(example)


@pytest.mark.thorough
def test_steps_that_succeed_are_ok_without_any_judgement(example: Path) -> None:
    edit(example / "test_server.py", "def test_it_is_linearizable", "def not_collected")
    done = pytest_in(example)
    assert "1 passed" in done.stdout, done.stdout


def test_the_fixture_runs_the_step_and_the_workload_and_both_can_fail(example: Path) -> None:
    edit(example / "server.py", *KEEPS_TORN_RECORDS)
    edit(example / "server.py", *FORGETS_ON_READ)
    edit(example / "app.toml", "kill@store,pause@gateway,latency:ms=20", "none")
    done = pytest_in(example)
    assert "2 failed" in done.stdout, done.stdout
    assert "store did not recover from a torn record" in done.stdout
    assert done.stdout.count("E       AssertionError: verdict: illegal") == 2, done.stdout


@pytest.mark.container
@pytest.mark.thorough
def test_it_passes_over_ssh_and_a_broken_server_does_not(example: Path, tmp_path: Path) -> None:
    with machines(tmp_path, count=2) as hosts:
        for number, name in enumerate(("store", "gateway")):
            host = hosts.host(number)
            fields = ", ".join(f'{key} = "{getattr(host, key)}"' for key in ("address", "key", "known_hosts"))
            edit(example / "app.toml", f'name = "{name}"', f'name = "{name}"\nhost = {{{fields}}}')
        assert_passes(example, "ssh")
        assert_the_step_catches_a_broken_server(example)


@pytest.mark.container
@pytest.mark.thorough
def test_it_passes_in_containers(example: Path) -> None:
    need_engine(IMAGE)
    edit(example / "app.toml", "duration =", f'image = "{IMAGE}"\nduration =')
    assert_passes(example, "docker")
