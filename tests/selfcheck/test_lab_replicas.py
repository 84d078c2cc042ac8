"""The check of a replicated store with plain processes, end to end."""

from __future__ import annotations

from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from laila.errors import QuorumLost
from laila.lab import run_registry
from laila.lab.checkers import atomic
from laila.lab.report.result import RunVerdict
from laila.lab.run.plan import Plan
from laila.lab.topology import Topology
from laila.selfcheck.clients.replicas import ReplicasClient
from laila.selfcheck.steps import FINAL_STEPS, MEMBERSHIP_STEPS, READY, REPLICA_STEPS
from laila.selfcheck.topologies import replicated
from tests.support.labs import (
    QUICK,
    break_nodes,
    check_steps,
    evidence,
    processes_of,
    run_check,
    states,
    with_node,
)

pytestmark = pytest.mark.real

KEYS = tuple(step.key for step in (*REPLICA_STEPS, *MEMBERSHIP_STEPS))


def swift() -> Topology:
    """Nodes that see soon that another one is gone."""
    return replace(replicated(), dead_after=1.5)


@pytest.mark.long
@pytest.mark.thorough
def test_correct_replicas_pass_every_step(tmp_path: Path) -> None:
    steps = (*READY[:2], *REPLICA_STEPS, *MEMBERSHIP_STEPS, *FINAL_STEPS)
    result, folder = run_check(replicated(), "process", tmp_path, thresholds=QUICK, steps=steps)
    assert {key: states(result)[key] for key in (*KEYS, "inside")} == dict.fromkeys((*KEYS, "inside"), "ok")
    assert result.verdict is RunVerdict.OK
    assert "their replicas answer as one store" in result.sentence
    assert result.summary.details["replica_damage"]["served"] == 0
    assert "damaged files, never served, good again in" in (folder / "report.html").read_text(
        encoding="utf-8"
    )
    assert (processes_of(result.run_id), run_registry.runs()) == ([], [])


def test_a_store_that_takes_one_replica_for_a_quorum_is_caught(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_nodes(monkeypatch, "loner")
    steps = check_steps(swift(), Plan(("register",), "isolate,isolate"))
    result, folder = run_check(swift(), "process", tmp_path, thresholds=QUICK, steps=steps)
    assert result.verdict is RunVerdict.FAILED, result
    said = evidence(result, "judge-register")
    kinds = (atomic.STALE, atomic.BACK, atomic.LOST)
    assert any(kind in said for kind in kinds)
    assert any(kind in (folder / "report.html").read_text(encoding="utf-8") for kind in kinds)


def test_replicas_are_checked_where_three_nodes_serve_them() -> None:
    keys = [step.key for step in check_steps(replicated())]
    assert keys[keys.index(KEYS[0]) :][: len(KEYS)] == [*KEYS]
    assert keys[-1] == "inside"
    assert not set(KEYS) & {step.key for step in check_steps(replicated(2))}
    assert not set(KEYS) & {step.key for step in check_steps(with_node(replicated(), "node2", replicas=()))}


@pytest.mark.real
def test_a_client_that_creates_the_store_waits_for_its_last_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It opens the store as soon as it has links to a majority."""
    joined: list[int] = []

    def open_store(places: list[str], **options: object) -> nullcontext[None]:
        if joined[-1] < len(places):
            raise QuorumLost("to create a store, every listed node must answer", needed=len(places))
        return nullcontext()

    monkeypatch.setattr("laila.stores.replicated.store.ReplicatedStore", open_store)
    monkeypatch.setattr(ReplicasClient, "_join", lambda self, nodes, count: joined.append(count))
    client = object.__new__(ReplicasClient)
    with ExitStack() as client.resources:
        client.open({"nodes": "a=a:1,b=b:1,c=c:1", "replicas": "a,b,c", "directory": str(tmp_path)})
    assert joined == [2, 3]
