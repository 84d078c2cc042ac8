"""The check of a shared volume across real containers, as a person runs it.

On strict GlusterFS, and on sshfs, which must be shown for what it is. For other volumes see test_volumes.py, for the
steps on a plain one tests/promises/test_lab_shared_volume.py.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from laila.lab.checkers.locks import NOT_INCREASING, OVERLAP
from laila.lab.run import trial_steps as trials
from laila.lab.run.plan import Plan
from laila.promises.builtin_topologies import shared_volume
from laila.promises.steps import FINAL_STEPS, READY, VOLUME_STEPS
from laila.promises.thresholds import NETWORKED
from tests.support.effort import amount
from tests.support.labs import run_check, typed

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]


def left(engine: Any, run_id: str) -> list[str]:
    """What the engine still has of a run."""
    mine = {"label": f"laila.lab.run={run_id}"}
    every = engine.containers.list(all=True, filters=mine) + engine.networks.list(filters=mine)
    return [thing.name for thing in every + engine.volumes.list(filters=mine)]


def check(out: Path, *words: str) -> tuple[int, dict[str, Any]]:
    """Exit code and result of `laila lab check shared-volume …`."""
    done = typed(
        "check", "shared-volume", "--driver", "docker", "--out", str(out), "--json", *words, timeout=580
    )
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def states(result: dict[str, Any]) -> dict[str, str]:
    return {step["key"]: step["state"] for step in result["steps"]}


def said(result: dict[str, Any], key: str) -> str:
    return next(
        "\n".join([step["detail"], *step["evidence"]]) for step in result["steps"] if step["key"] == key
    )


@pytest.mark.alone
@pytest.mark.usefixtures("paced")
@pytest.mark.usefixtures("volumes_image")
@pytest.mark.thorough
def test_three_containers_on_strict_glusterfs(engine: Any, tmp_path: Path) -> None:
    """Each container has a client of its own, so this is evidence for a network volume. With low thresholds: the whole
    trial of a network volume is played on a plain one (test_lab_shared_volume.py).
    """
    shape = shared_volume(kind="glusterfs")
    few = "kill-holder:node=1:within=60,kill-client:workload=register:times=1"
    trial = trials.steps(shape, Plan(("register", "lock"), few))
    # By themselves: beside other clients one registration took up to 51 s, and each phase of a trial waits for three.
    agents = trials.steps(shape, Plan(("registrations",), "none"))
    on_it = [step for step in VOLUME_STEPS if step.key != "full"]  # that step fills another volume
    steps = (*READY, *on_it, *amount((), agents), *trial, *FINAL_STEPS)
    result, _ = run_check(
        shape, "docker", tmp_path, steps=steps, thresholds=replace(NETWORKED, volume_check_duration=3.0)
    )
    assert not (bad := [step for step in result.steps if step.state != "ok"]), "\n".join(map(str, bad))
    verdict = result.summary.details["volume"]
    assert (verdict["answer"], verdict["one_kernel"], verdict["mount"]["fstype"]) == (
        "SAFE",
        False,
        "fuse.glusterfs",
    )
    assert left(engine, result.run_id) == []


@pytest.mark.usefixtures("volumes_image")
@pytest.mark.thorough
def test_a_volume_that_does_not_lock_is_named_unsafe(engine: Any, tmp_path: Path) -> None:
    code, result = check(tmp_path, "--volume", "sshfs")
    found = states(result)
    assert (code, result["verdict"]) == (1, "failed"), result
    assert found["start"] == found["links"] == "ok", result
    assert found["volume"] == found["judge-lock"] == "failed", result
    assert "is UNSAFE" in result["sentence"]
    assert "sshfs" in result["sentence"]
    first = said(result, "judge-lock")  # a client may get its second token before two clients overlap
    assert OVERLAP in first or NOT_INCREASING in first, first
    skipped = ("judge-register", "judge-registrations", "read-only", "damage")
    assert {found[key] for key in skipped} == {"skipped"}
    assert "UNSAFE" in (Path(result["folder"]) / "report.html").read_text(encoding="utf-8")
    assert left(engine, result["run_id"]) == []
