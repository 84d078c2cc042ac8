"""Nodes that are broken on purpose are caught by the steps of the standard check; whole ones raise no alarm.

A mutant is one thing broken in every program of the nodes (tests/promises/mutants). Those that break a shared
volume are in test_lab_shared_volume.py.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from laila.lab.drivers import Choice
from laila.lab.faults import KINDS
from laila.lab.faults.pods.base import PodFault
from laila.lab.faults.requests.base import RequestFault
from laila.lab.report.result import RunResult, RunVerdict
from laila.lab.run import trial_steps as trials
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.lab.topology import Topology
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.session import LailaSession
from laila.promises.system import offered_workloads
from tests.support.labs import (
    break_nodes,
    evidence,
    run_plan,
    states,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

MUTANTS = Path(__file__).parent / "mutants"


def checked(topology: Topology, plan: Plan, out: Path) -> RunResult:
    """A check with the thresholds that people have."""
    return run_plan(topology, plan, RunOptions(1, out, driver=Choice("process", "a test")))


def test_oneeyed_nodes_are_caught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wait_for_links = LailaSession.wait_for_links

    def briefly(session: LailaSession, within: float, *, is_start: bool) -> None:
        wait_until(lambda: session.links.up("node1", "node2"), "the end that lists its peer")
        wait_for_links(session, 1.0)

    monkeypatch.setattr(LailaSession, "wait_for_links", briefly)
    break_nodes(monkeypatch, "oneeyed")
    result = checked(replicated(2), Plan(trial=False), tmp_path)
    assert result.verdict is RunVerdict.FAILED, result
    assert "node2 does not see node1" in evidence(result, "links")


def test_the_page_names_the_mutants() -> None:
    page = (MUTANTS / "README.md").read_text()
    assert {path.parent.name for path in MUTANTS.glob("*/sitecustomize.py")} <= set(
        re.findall(r"`(\w+)`", page)
    )


RUNS = (
    ("replicated", "peering,cas", "bandwidth,clock,disk-full"),
    ("replicated", "register,cas", "flip+isolate,kill,restart,rollback,slow-fsync"),
    ("shared-volume", "lock", "kill-holder,latency,nofile"),
    ("shared-volume", "cas", "kill-client,one-way+oom,partition"),
    ("replicated", "set,convergence,cas", "pause,pids,power-loss"),
    ("shared-volume", "registrations", "read-only+refuse,reset"),
    ("replicated", "register,sessions", "truncate+volume-gone"),
)
"""Topology, workloads, faults. More of them together, with other seeds, are tried by tools/soak."""


def test_every_fault_and_workload_is_among_the_runs() -> None:
    """But for what only containers or pods can have, and for request faults, which need a link to be named."""
    here = {kind for kind, fault in KINDS.items() if not issubclass(fault, PodFault | RequestFault)} - {
        "loss",
        "new-address",
    }
    assert set(re.split("[,+]", ",".join(faults for _, _, faults in RUNS))) == here
    ours = {*offered_workloads(replicated()), *offered_workloads(shared_volume())}
    assert set(",".join(names for _, names, _ in RUNS).split(",")) == ours


@pytest.mark.long
@pytest.mark.usefixtures("paced")
@pytest.mark.parametrize(("topology", "names", "faults"), RUNS)
@pytest.mark.thorough
def test_whole_nodes_raise_no_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, topology: str, names: str, faults: str
) -> None:
    monkeypatch.delenv("CI", raising=False)  # what this machine cannot do is not the question here
    # With few agents, as on a network volume: each list reads all of them.
    make_workload = trials.make_workload
    monkeypatch.setattr(
        trials, "make_workload", lambda _, *more: make_workload(shared_volume(kind="sshfs"), *more)
    )
    shape = replicated() if topology == "replicated" else shared_volume()
    result = checked(*plan_check(shape, Plan(tuple(names.split(",")), faults)), tmp_path)
    assert result.verdict is RunVerdict.OK, "\n".join(evidence(result, key) for key in states(result))
    assert {one["verdict"] for one in result.judgements} == {"ok"}
