"""Steps of the standard check find faults that the trial misses, or finds only by luck. Each mutant has its finding."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from laila.lab.drivers import capabilities
from laila.lab.drivers.linux import clock_shift
from laila.lab.report.result import RunResult, RunVerdict
from laila.lab.run.steps import SkipStep
from laila.lab.topology import Topology
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.steps import agents
from tests.support.labs import QUICK, break_nodes, check_steps, evidence, run_check, states

pytestmark = pytest.mark.real

FINDINGS = {
    "never_sent": ("crash", "and not answered ended with executed='no'"),
    "always_sent": ("crash", "was seen ended with executed='maybe'"),
    "no_read_barrier": ("majority", "answered a read without a majority"),
    "lone_commit": ("majority", "answered a create without a majority"),
    "no_sessions": ("majority", "so it ran twice"),
    "same_id": ("disk", "counted before it was rebuilt"),
    "cached_names": ("removed", r"names by \S+ found it after"),
    "wall_clock": ("alive", r"old reader on \S+ does not list before-"),
    "file_times": ("alive", r"new reader on \S+ does not list before-"),
    "no_expiry": ("alive", "lists silent-"),
}
"""The step that must fail with each mutant, and what it must say."""
TOGETHER = (
    "no_read_barrier+no_sessions+same_id+never_sent",
    "cached_names+wall_clock",
)
"""The usual suite starts nodes once for each of these groups of mutants, which do not hide each other."""


def run_steps(topology: Topology, keys: set[str], out: Path, **changes: float) -> RunResult:
    """Run these steps of the standard check."""
    if "alive" in keys and (why := clock_shift.unavailable_reason()):
        pytest.skip(why)
    steps = [step for step in check_steps(topology) if step.key in ("start", "links", *keys)]
    # The wrong election ends the wait for it, and may take several rounds: votes can split, and a machine can stall.
    thresholds = replace(QUICK, workers=1, load_duration=0.0, election=20.0, **changes)
    return run_check(replace(topology, clocks="alive" in keys), "process", out, steps, thresholds=thresholds)[
        0
    ]


@pytest.mark.long
@pytest.mark.thorough(but=["+", "lone_commit"])
@pytest.mark.parametrize("names", [*TOGETHER, *FINDINGS])
def test_a_step_finds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names: str) -> None:
    mutants = names.split("+")
    break_nodes(monkeypatch, names)
    keys = {FINDINGS[mutant][0] for mutant in mutants}
    topology = shared_volume(2) if keys & {"removed", "alive"} else replicated()
    result = run_steps(
        topology, keys, tmp_path / "runs", **({"heal_within": 3.0} if "no_expiry" in mutants else {})
    )
    assert result.verdict is RunVerdict.FAILED, result
    for key, finding in map(FINDINGS.__getitem__, mutants):
        assert states(result)[key] == "failed", evidence(result, key)
        assert re.search(finding, evidence(result, key)), evidence(result, key)


@pytest.mark.thorough
def test_correct_agents_ignore_jumps_of_the_clock(tmp_path: Path) -> None:
    """Apart from the other steps in test_lab_check.py, because a program with a shifted clock cannot be forked."""
    assert states(run_steps(shared_volume(2), {"alive"}, tmp_path))["alive"] == "ok"


def test_without_clocks_that_can_be_shifted_the_step_is_skipped() -> None:
    context = SimpleNamespace(
        require_safe_volume=lambda: None,
        driver=Mock(require=Mock(side_effect=capabilities.Unsupported("no compiler"))),
    )
    with pytest.raises(SkipStep, match="no compiler"):
        agents.clock_jumps_are_ignored(context)  # type: ignore[arg-type]  # all that it asks for


@pytest.mark.long
@pytest.mark.thorough
@pytest.mark.parametrize("nodes", [4, 5])
def test_correct_stores_with_more_members_pass(tmp_path: Path, nodes: int) -> None:
    """test_lab_check.py has three."""
    result = run_steps(replicated(nodes), {"majority", "members", "disk"}, tmp_path)
    assert result.verdict is RunVerdict.OK, result


@pytest.mark.long
def test_large_values_meet_bad_disks(tmp_path: Path) -> None:
    result = run_steps(replace(replicated(), state_mib=256), {"create-store", "large"}, tmp_path)
    if states(result)["large"] == "skipped":
        pytest.skip(evidence(result, "large"))
    assert result.verdict is RunVerdict.OK, evidence(result, "large")
    assert "2 were stored" in evidence(result, "large")
