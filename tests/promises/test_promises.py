"""The main job gives each promise a verdict of its own. tests/container/test_lab_check_docker.py has correct nodes."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from laila.lab.checkers import locks, peering
from laila.lab.report.result import RunResult, StepResult
from laila.lab.run.plan import plan_check
from laila.promises.builtin_topologies import promises
from laila.promises.short_checks import PromisesSystem
from tests.support.labs import break_nodes, check_steps, lab

ROOT = Path(__file__).parents[2]
PROMISES = plan_check(promises())[1].promises
TRIAL = PromisesSystem().defaults(promises())


@pytest.mark.real
@pytest.mark.long
@pytest.mark.usefixtures("paced")
def test_the_main_job_catches_a_mutant_of_each_promise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its first fault and one workload for each promise are enough for these."""
    workloads = tuple(name for name in TRIAL.workloads if name.startswith(("peering", "lock", "register")))
    trial = "--workloads", ",".join(workloads), "--faults", TRIAL.faults[0]
    break_nodes(monkeypatch, "unaware+clinging+autonomous")
    done = lab("check", "--driver", "process", *trial, "--out", str(tmp_path))
    assert done.returncode == 1, done.stdout
    (report,) = tmp_path.glob("*/report.html")
    for output in (done.stdout, lab("recheck", str(report.parent)).stdout):
        assert f"\nsymmetric peering    FAILED  {peering.ONE_SIDED}" in output, output
        assert f"\nfile locking         FAILED  {locks.NOT_INCREASING}" in output
        assert "\nreplica consistency  FAILED  " in output
        assert "\nlinearizable register register-" in output
    for promise in PROMISES:
        assert f"{promise.title}: FAILED" in report.read_text()


@pytest.mark.real
@pytest.mark.long
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("mutant", "promise", "cause"),
    [
        ("unaware", "symmetric_peering", peering.ONE_SIDED),
        ("clinging", "file_locking", locks.NOT_INCREASING),
        ("autonomous", "replica_consistency", "linearizable register"),
    ],
)
def test_the_integration_suite_fails_for_the_right_reason(
    mutant: str, promise: str, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_nodes(monkeypatch, mutant)
    monkeypatch.delenv("LAILA_TEST_THOROUGH")
    selection = f"tests/integration/test_{promise}.py", "-k", "processes", f"--lab-out={tmp_path}"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *selection], cwd=ROOT, capture_output=True, text=True, timeout=900
    )
    assert done.returncode == 1, done.stdout
    assert "verdict: illegal" in done.stdout
    assert cause in done.stdout


def result_with(states: dict[str, str]) -> RunResult:
    """A result of the main job in which all other steps succeeded."""
    steps = [
        StepResult(step.key, step.title, states.get(step.key, "ok"), "") for step in check_steps(promises())
    ]
    return RunResult(
        "", "", "", "", (), 0, "", 0.0, 0.0, tuple(steps), promises=PROMISES, faults=({"what": "pause"},)
    )


def verdicts(result: RunResult) -> str:
    return " ".join(row["verdict"] for row in result.to_dict()["promise_verdicts"])


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ({}, "ok ok ok"),
        ({"volume": "failed"}, "ok failed ok"),
        ({"judge-convergence": "error"}, "ok ok unknown"),
        ({"links": "failed", "trial": "skipped"}, "failed unknown unknown"),
        ({"trial": "error"}, "unknown unknown unknown"),
    ],
)
def test_a_promise_depends_on_its_own_steps_and_the_common_ones(
    states: dict[str, str], expected: str
) -> None:
    assert verdicts(result_with(states)) == expected


def test_no_promise_is_ok_without_faults() -> None:
    """As on an unsafe volume, where the trial injects none."""
    assert verdicts(replace(result_with({"volume": "failed"}), faults=())) == "unknown failed unknown"


def test_a_required_promise_that_was_not_checked_gives_unknown_and_the_key_that_waives_it() -> None:
    required = [replace(promise, is_required=True) for promise in PROMISES]
    required[1] = replace(required[1], not_checked="the nodes share nothing")
    result = replace(result_with({}), promises=tuple(required))
    assert result.verdict.exit_code == 2
    waiver = tomllib.loads(result.sentence.splitlines()[1])
    assert waiver == {"promises": ["symmetric peering", "replica consistency"]}

    required[1] = replace(required[1], is_required=False)
    assert replace(result, promises=tuple(required)).verdict.exit_code == 0


def test_the_last_line_lists_no_promise_that_was_not_checked() -> None:
    waived = tuple(replace(promise, not_checked="no fault was injected") for promise in PROMISES)
    judgements = tuple({"check": check, "operations": 9} for check in (peering.CHECK, peering.CHECK_END))
    result = replace(result_with({}), promises=waived, judgements=judgements, faults=())
    assert result.sentence.endswith(f"without faults: {peering.CHECK_END}.")
