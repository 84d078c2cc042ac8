"""`laila lab check postgres`, `redis` and `s3`, with real servers."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from laila.errors import BadConfig, LabError
from laila.lab.drivers import Choice
from laila.lab.report.result import RunResult, RunVerdict
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.lab.run.system import system_of
from laila.promises.stateless.system import FAULTS, KINDS, stateless
from tests.support.labs import break_nodes, evidence, run_plan, states

ROOT = Path(__file__).parents[2]


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """A kind of server that is installed."""
    if request.param == "s3":
        install = [ROOT / "tools/lib/conda-forge", "minio", "minio-server"]
        found = subprocess.run(install, stdout=subprocess.PIPE, text=True, timeout=600).stdout.strip()
        monkeypatch.setenv("PATH", os.pathsep.join(filter(None, [found, os.environ["PATH"]])))
    topology = stateless(request.param)
    try:
        system_of(topology).for_driver(topology, "auto")
    except LabError as error:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(str(error))
    return str(request.param)


def checked(kind: str, nodes: int, plan: Plan | None, out: Path) -> RunResult:
    options = RunOptions(1, out, driver=Choice("process", "a test"))
    return run_plan(*plan_check(stateless(kind, nodes), plan), options)


@pytest.mark.real
@pytest.mark.thorough
def test_whole_nodes_pass_under_faults(kind: str, tmp_path: Path) -> None:
    result = checked(kind, 3, None, tmp_path)
    assert result.verdict is RunVerdict.OK, "\n".join(evidence(result, key) for key in states(result))
    assert "judge-register" in states(result)
    assert ({"judge-cas", "judge-lock"} <= states(result).keys()) == (kind != "s3")
    assert ({"silent", "vanish", "standby", "promotion"} <= states(result).keys()) == (kind == "postgres")
    assert len(result.faults) > len(FAULTS) + len(KINDS[kind].lost_replies)


@pytest.mark.real
@pytest.mark.long
@pytest.mark.thorough(but=["redis", "postgres"])
def test_a_write_whose_reply_is_lost_takes_effect_once(kind: str, tmp_path: Path) -> None:
    plan = Plan(("register:ratio=0.4",), KINDS[kind].lost_replies[0], settle=0.5)
    result = checked(kind, 2, plan, tmp_path)
    assert result.verdict is RunVerdict.OK, "\n".join(evidence(result, key) for key in states(result))


@pytest.mark.real
@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["postgres", "redis"], indirect=True)
def test_a_condition_that_is_not_atomic_is_caught(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_nodes(monkeypatch, "unconditional_swap")
    result = checked(kind, 2, Plan(("cas:keys=1:writes=0:swaps=0.99",), "none"), tmp_path)
    assert states(result)["judge-cas"] == "failed", result.sentence


def test_what_cannot_run_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    topology = stateless("s3")
    with pytest.raises(BadConfig, match="omit --driver docker"):
        system_of(topology).for_driver(topology, "docker")
    with pytest.raises(LabError, match="install minio-server"):
        system_of(topology).for_driver(topology, "auto")
