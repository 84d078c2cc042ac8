"""Where a replicated store is checked, and where faults can target its leader."""

from __future__ import annotations

from laila.lab.run.plan import plan_check
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.steps import MEMBERSHIP_STEPS, REPLICA_STEPS
from tests.support.labs import check_steps, with_node

KEYS = tuple(step.key for step in (*REPLICA_STEPS, *MEMBERSHIP_STEPS))


def test_replicas_are_checked_where_three_nodes_serve_them() -> None:
    keys = [step.key for step in check_steps(replicated())]
    assert keys[keys.index(KEYS[0]) :][: len(KEYS)] == [*KEYS]
    assert keys[-1] == "inside"
    assert not set(KEYS) & {step.key for step in check_steps(replicated(2))}
    assert not set(KEYS) & {step.key for step in check_steps(with_node(replicated(), "node2", replicas=()))}


def test_the_long_check_aims_at_the_leader() -> None:
    aimed = [
        turn[0].kind for turn in plan_check(replicated())[1].candidates() if turn[0].groups == (("leader",),)
    ]
    assert aimed == ["kill", "pause", "isolate", "power-loss"]
    assert list(replicated().roles) == ["leader"]
    assert not any(topology.roles for topology in (replicated(2), shared_volume()))
