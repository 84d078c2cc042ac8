"""The check of a shared volume with plain processes: it passes on what is right, and fails on each thing that is wrong.

The mutants are whole nodes that run with one thing broken (see mutants/); one more is a volume that is none.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from laila.lab import run_registry
from laila.lab.checkers import atomic, critical_section, locks, sets
from laila.lab.drivers.process.driver import ProcessDriver
from laila.lab.report.result import RunResult, RunVerdict
from laila.lab.run import trial_steps as trials
from laila.lab.run.plan import Plan
from laila.lab.run.steps import Step
from laila.lab.topology import VolumeSpec
from laila.selfcheck.commands import TRIAL_DIRECTORY
from laila.selfcheck.steps import READY, VOLUME_STEPS, volume
from laila.selfcheck.system import NETWORK_VOLUME_TRIAL, READ_ONLY, SMALL
from laila.selfcheck.topologies import shared_volume
from tests.support.labs import QUICK, break_nodes, check_steps, evidence, lab, processes_of, run_check, states

pytestmark = pytest.mark.real

SWIFT = replace(QUICK, volume_check_duration=1.0)
NEED_ROOT = ("full", "read-only")


def on_the_volume(*keys: str) -> tuple[Step, ...]:
    """Nodes that see each other, and then these steps on their volume."""
    return (*READY[:2], *(step for step in VOLUME_STEPS if step.key in keys))


def trial(workload: str, faults: str = "none") -> tuple[Step, ...]:
    """Nodes that see each other, and this workload on their volume."""
    return check_steps(shared_volume(2), Plan((workload,), faults))


def check_volume(out: Path, steps: Sequence[Step], nodes: int = 2) -> tuple[RunResult, Path]:
    return run_check(shared_volume(nodes), "process", out, thresholds=SWIFT, steps=tuple(steps))


def test_everything_on_a_volume_passes(tmp_path: Path) -> None:
    result, folder = check_volume(tmp_path, (*READY, *VOLUME_STEPS), nodes=3)
    found = states(result)
    for key in NEED_ROOT:
        if found[key] == "skipped":  # no right to mount here: said, and in CI a failure
            assert os.geteuid() != 0 or "mount" in evidence(result, key)
            found[key] = "ok"
    assert found == dict.fromkeys(
        ("prepare", *(step.key for step in (*READY, *VOLUME_STEPS)), "remove"), "ok"
    ), result
    assert processes_of(result.run_id) == []
    assert run_registry.runs() == []
    assert result.summary.details["volume"]["answer"] == "SAFE"
    assert result.summary.details["volume"]["one_kernel"] is True
    assert {len(case["said"]) for case in result.summary.details["damage"]["cases"]} == {3}
    ops = {json.loads(line).get("op") for line in (folder / "history.jsonl").read_text().splitlines()}
    assert {"probe", "create", "load", "flip", "cut", "forge", "copy"} <= ops


@pytest.mark.long
@pytest.mark.usefixtures("paced")
@pytest.mark.thorough
def test_the_trial_of_a_network_volume_passes_on_a_plain_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With as few agents as there."""
    make_workload = trials.make_workload
    monkeypatch.setattr(
        trials, "make_workload", lambda _, *more: make_workload(shared_volume(kind="glusterfs"), *more)
    )
    shape = shared_volume(3)
    order = Plan(NETWORK_VOLUME_TRIAL.workloads, default_faults=NETWORK_VOLUME_TRIAL.faults)
    result, _ = check_volume(tmp_path, (*READY[:2], *trials.steps(shape, order)), nodes=3)
    assert set(states(result).values()) == {"ok"}, result
    assert {one["verdict"] for one in result.judgements} == {"ok"}
    holders, whole, writers = (
        next(record for record in result.faults if record["spec"] == spec)
        for spec in NETWORK_VOLUME_TRIAL.faults
    )
    assert (len(holders["nodes"]), len(whole["nodes"]), len(writers["nodes"])) == (3, 1, 3)
    assert whole["proof"].count(" held a lock ") == 1


@pytest.mark.parametrize(
    ("mutant", "steps", "failed", "said"),
    [
        ("nolock", on_the_volume("volume"), "volume", r"is UNSAFE: "),
        ("nolock", trial("lock"), "judge-lock", locks.OVERLAP),
        ("sticky", trial("lock", "kill-holder:within=2"), "trial", r"2 s for another client to hold a lock"),
        ("clinging", trial("lock"), "judge-lock", locks.NOT_INCREASING),
        ("forgetful", trial("registrations"), "judge-registrations", sets.LOST),
        ("stale", trial("register"), "judge-register", f"{atomic.STALE}|{atomic.BACK}|{atomic.LOST}"),
        ("torn", trial("register", "kill-client:times=12"), "judge-register", r"Artifact"),
        ("gullible", on_the_volume("damage"), "damage", "served: other content"),
        ("deaf", on_the_volume("full"), "full", "was not refused as it should be"),
    ],
)
def test_a_node_that_is_wrong_is_caught(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mutant: str,
    steps: tuple[Step, ...],
    failed: str,
    said: str,
) -> None:
    if failed in NEED_ROOT and os.geteuid() != 0:
        pytest.skip("a volume with a size limit needs root")
    break_nodes(monkeypatch, mutant)
    result, folder = check_volume(tmp_path, steps)
    assert result.verdict is RunVerdict.FAILED, result
    assert states(result)[failed] == "failed"
    told = evidence(result, failed)
    assert re.search(said, told), told
    assert "FAILED" in (folder / "report.html").read_text(encoding="utf-8")


class Apart(ProcessDriver):
    """A volume that is none: every node has a directory of its own under the same name."""

    def _volume_path(self, name: str, volume: VolumeSpec) -> str:
        place = Path(super()._volume_path(name, volume)) / f"of-{name}"
        place.mkdir(exist_ok=True)
        return str(place)


class LocksApart(ProcessDriver):
    """One volume but for the lock files, which every node has for itself, as with a lock that is local to a client."""

    def _volume_path(self, name: str, volume: VolumeSpec) -> str:
        whole = Path(super()._volume_path(name, volume))
        place, common = whole / f"of-{name}", whole / "common"
        for directory in (place / TRIAL_DIRECTORY / "locks", common):
            directory.mkdir(parents=True, exist_ok=True)
        values = place / TRIAL_DIRECTORY / "values"
        if not values.is_symlink():
            values.symlink_to(common)
        return str(place)


@pytest.mark.parametrize(
    ("driver", "steps", "failed", "said"),
    [
        (Apart, on_the_volume("volume"), "volume", "UNSAFE"),
        (
            LocksApart,
            trial("lock"),
            "judge-lock",
            f"(?s)(?=.*({locks.OVERLAP}|{locks.NOT_INCREASING}))(?=.*{critical_section.LOST})",
        ),
    ],
)
@pytest.mark.thorough(but=["LocksApart"])
def test_what_is_not_shared_is_caught(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    driver: type[ProcessDriver],
    steps: tuple[Step, ...],
    failed: str,
    said: str,
) -> None:
    monkeypatch.setattr("laila.lab.drivers.make", driver)
    result, _ = check_volume(tmp_path, steps)
    assert states(result)[failed] == "failed", result
    assert re.search(said, evidence(result, failed))


@pytest.mark.thorough
def test_on_an_unsafe_volume_stores_refuse_and_only_locks_are_tried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("laila.lab.drivers.make", Apart)
    order = Plan(NETWORK_VOLUME_TRIAL.workloads, default_faults=NETWORK_VOLUME_TRIAL.faults)
    steps = (*on_the_volume("volume", "read-only", "damage"), *trials.steps(shared_volume(2), order))
    result, _ = check_volume(tmp_path, steps)
    found = states(result)
    assert found["volume"] == found["judge-lock"] == "failed"
    skipped = ("read-only", "damage", "judge-register", "judge-registrations")
    assert {found[key] for key in skipped} == {"skipped"}
    assert "UNSAFE" in result.sentence
    assert result.verdict is RunVerdict.FAILED
    assert "refuse" in evidence(result, "judge-register")


def test_a_volume_that_nothing_can_be_said_of_is_no_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One node alone shows nothing; the check must not call that SAFE."""
    alone = volume.check.run
    monkeypatch.setattr(volume.check, "run", lambda path, nodes, **more: alone(path, nodes[:1], **more))
    result, _ = check_volume(tmp_path, on_the_volume("volume"))
    assert result.verdict is RunVerdict.UNKNOWN
    assert "no verdict on the volume" in evidence(result, "volume")


@pytest.mark.parametrize(("ci", "verdict"), [("", RunVerdict.OK), ("true", RunVerdict.UNKNOWN)])
@pytest.mark.thorough(but=["true"])
def test_what_this_machine_cannot_do_is_skipped_and_said_and_in_ci_no_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ci: str, verdict: RunVerdict
) -> None:
    monkeypatch.setenv("CI", ci)
    monkeypatch.setattr(
        "laila.lab.drivers.linux.volume_mounts.mount", lambda *words: "must be superuser to use mount."
    )
    result, _ = check_volume(tmp_path, on_the_volume(*NEED_ROOT))
    assert [states(result)[key] for key in NEED_ROOT] == ["skipped", "skipped"]
    assert result.verdict is verdict
    assert "must be superuser" in evidence(result, "full")
    assert "must be superuser" in evidence(result, "read-only")
    assert ("Not checked here: a full volume" in result.sentence) == (verdict is RunVerdict.OK)


def test_the_volumes_of_the_check_are_not_part_of_the_topology() -> None:
    """They would have to be in the compose files too."""
    assert {SMALL, READ_ONLY}.isdisjoint(volume.name for volume in shared_volume().volumes)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            ["replicated", "--volume", "glusterfs", "--driver", "process"],
            "--volume only applies to shared-volume",
        ),
        (["shared-volume", "--volume", "nfs", "--driver", "process"], "docker, glusterfs"),
        (["shared-volume", "--volume", "glusterfs", "--driver", "process"], "use --driver docker"),
    ],
)
def test_volumes_that_cannot_be_had_are_said_in_one_line(words: list[str], message: str) -> None:
    done = lab("check", *words)
    assert (done.returncode, message in done.stderr, len(done.stderr.splitlines())) == (2, True, 1), (
        done.stderr
    )
    assert run_registry.runs() == []
