"""The check of a shared volume with plain processes: it fails on each thing that is wrong.

The mutants are whole nodes that run with one thing broken (see mutants/); one more is a volume that is none.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from laila.lab.checkers import atomic, critical_section, locks, sets
from laila.lab.drivers import run_registry
from laila.lab.drivers.process.driver import ProcessDriver
from laila.lab.report.result import RunResult, RunVerdict
from laila.lab.run import trial_steps as trials
from laila.lab.run.plan import Plan
from laila.lab.run.steps import Step
from laila.lab.run.trial import Trial
from laila.lab.topology import VolumeSpec
from laila.promises.builtin_topologies import shared_volume
from laila.promises.steps import READY, VOLUME_STEPS, volume
from laila.promises.system import NETWORK_VOLUME_TRIAL, READ_ONLY, SMALL
from tests.support.labs import QUICK, break_nodes, evidence, lab, run_check, states

pytestmark = pytest.mark.real

SWIFT = replace(QUICK, volume_check_duration=1.0)
NEED_ROOT = ("full", "read-only")


def on_the_volume(*keys: str) -> tuple[Step, ...]:
    """Nodes that see each other, and then these steps on their volume."""
    return (*READY[:2], *(step for step in VOLUME_STEPS if step.key in keys))


def check_volume(out: Path, steps: Sequence[Step], nodes: int = 2) -> tuple[RunResult, Path]:
    return run_check(shared_volume(nodes), "process", out, thresholds=SWIFT, steps=tuple(steps))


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
    ("mutants", "faults", "findings"),
    [
        (
            "nolock",
            "none",
            {
                "volume": "is UNSAFE: ",
                "judge-lock": f"(?s)(?=.*{locks.OVERLAP})(?=.*{critical_section.LOST})",
            },
        ),
        ("sticky", "kill-holder:within=2", {"trial": "2 s for another client to hold a lock"}),
        (
            "stale+forgetful",
            "none",
            {
                "judge-register": f"{atomic.STALE}|{atomic.BACK}|{atomic.LOST}",
                "judge-registrations": sets.LOST,
            },
        ),
        (
            "gullible+deaf+stampede",
            "none",
            {
                "damage": "served: other content",
                "full": "was not refused as it should be",
                "judge-registrations": sets.LOST,
            },
        ),
    ],
)
def test_a_node_that_is_wrong_is_caught(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mutants: str, faults: str, findings: dict[str, str]
) -> None:
    """Mutants that do not hide each other share their nodes. `findings` has what each step must report."""
    break_nodes(monkeypatch, mutants)
    workloads = tuple(key.removeprefix("judge-") for key in findings if key.startswith("judge-"))
    trial = trials.steps(shared_volume(2), Plan(workloads or ("lock",), faults))
    result, _ = check_volume(tmp_path, (*on_the_volume(*findings), *trial))
    assert result.verdict is RunVerdict.FAILED, result
    for key, finding in findings.items():
        if key not in NEED_ROOT or os.geteuid() == 0:
            assert states(result)[key] == "failed", evidence(result, key)
            assert re.search(finding, evidence(result, key)), evidence(result, key)


def test_a_file_that_a_killed_writer_has_torn_is_caught(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kill is aimed, because most writes in flight have not reached the file yet."""
    markers = tmp_path / "half-written"
    markers.mkdir()
    writers = Trial.writers

    def halfway(trial: Trial) -> dict[str, tuple[str, int]]:
        return {
            name: (node, pid) for name, (node, pid) in writers(trial).items() if any(markers.glob(f"*.{pid}"))
        }

    break_nodes(monkeypatch, "torn")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(Trial, "writers", halfway)
    trial = trials.steps(shared_volume(2), Plan(("register",), "kill-client"))
    result, _ = check_volume(tmp_path, (*on_the_volume(), *trial))
    assert len(list(markers.iterdir())) == 1, result
    assert (result.verdict, states(result)["judge-register"]) == (RunVerdict.FAILED, "failed"), result
    assert "ArtifactCorrupt" in evidence(result, "judge-register")


class Apart(ProcessDriver):
    """A volume that is none: every node has a directory of its own under the same name."""

    def volume_path(self, name: str, volume: VolumeSpec) -> str:
        place = Path(super().volume_path(name, volume)) / f"of-{name}"
        place.mkdir(exist_ok=True)
        return str(place)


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


def test_what_could_not_be_checked_is_no_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One node alone shows nothing about a volume, and in CI a step that needs root is not excused."""
    monkeypatch.setenv("CI", "true")
    monkeypatch.setattr(
        "laila.lab.drivers.linux.volume_mounts.mount", lambda *words: "must be superuser to use mount."
    )
    alone = volume.check.run
    monkeypatch.setattr(volume.check, "run", lambda path, nodes, **more: alone(path, nodes[:1], **more))
    result, _ = check_volume(tmp_path, on_the_volume("volume", *NEED_ROOT))
    assert [states(result)[key] for key in ("volume", *NEED_ROOT)] == ["error", "skipped", "skipped"]
    assert "no verdict on the volume" in evidence(result, "volume")
    assert all("must be superuser" in evidence(result, key) for key in NEED_ROOT)
    only_skipped = replace(result, steps=tuple(step for step in result.steps if step.key != "volume"))
    assert only_skipped.verdict is RunVerdict.UNKNOWN
    assert only_skipped.sentence.startswith("Not checked here: a full volume")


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
        (["shared-volume", "--volume", "afs", "--driver", "process"], "docker, glusterfs"),
        (["shared-volume", "--volume", "glusterfs", "--driver", "process"], "use --driver docker"),
    ],
)
def test_volumes_that_cannot_be_had_are_said_in_one_line(words: list[str], message: str) -> None:
    done = lab("check", *words)
    assert (done.returncode, message in done.stderr, len(done.stderr.splitlines())) == (2, True, 1), (
        done.stderr
    )
    assert run_registry.runs() == []
