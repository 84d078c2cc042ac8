"""Which calls a report draws."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from laila.finder.campaign.diagram import diagrams, most_similar
from laila.lab.remote.calls import Call, Hit


def order(at: float, *statements: str) -> list[Call]:
    calls = [Call("test", "api", name="POST /orders", start=at, end=at + 0.5)]
    for number, name in enumerate(statements, 1):
        calls.append(Call("api", "db", name=name, start=at + number / 10, end=at + number / 9))
    return calls


def test_the_healthy_operation_is_one_that_was_recorded_completely() -> None:
    broken, complete = order(9, "BEGIN", "INSERT", "COMMIT"), order(1, "BEGIN", "INSERT", "COMMIT")
    undisturbed = [*order(0, "COMMIT"), *complete, *order(2, "BEGIN"), *order(3), *order(4)]
    assert most_similar(broken, broken[:1], undisturbed, ["api", "db"]) == complete


def test_a_call_that_only_follows_a_fault_has_no_healthy_operation() -> None:
    broken = order(9, "ROLLBACK")
    assert most_similar(broken, broken[1:], order(0, "COMMIT"), ["api", "db"]) == []


def test_a_kill_at_a_request_is_drawn_at_its_node_and_after_its_message() -> None:
    request, begin, commit = order(9, "BEGIN", "COMMIT")
    fault = {
        "what": "kill-on-request",
        "spec": "kill-on-request:node=api@api/db",
        "nodes": ["api"],
        "from": 1,
    }
    attempt: Any = SimpleNamespace(
        result=SimpleNamespace(nodes=["api", "db"], started=0.0, faults=[fault]),
        calls=[request, begin, replace(commit, end=0.0, hit=Hit("hold", "request"))],
        judgements=[],
    )
    (outage,) = diagrams(attempt, [])["faults"]
    assert (outage["nodes"], outage["text"], round(outage["at"], 2)) == (["api"], "SIGKILL to api", 0.2)
