"""Failed trials are grouped by their cause."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from laila.finder.campaign.attempt import command_rule
from laila.finder.campaign.failures import Failures
from laila.finder.campaign.outcome import TrialOutcome
from laila.finder.effects.findings import Finding, Key, Symptom
from laila.lab.drivers.compose import file as compose_file
from laila.lab.faults.schedule import schedule
from laila.lab.topology import ComposeSpec, NodeSpec

OWNERS = {"web": "deployment/web", "web-2": "deployment/web", "web-3": "deployment/another"}


def attempt_with(key: Key) -> Mock:
    finding = Finding(key, "a title", "")
    return Mock(
        schedule=(),
        result=Mock(started=0.0),
        violated=[command_rule(finding)],
        outcome=TrialOutcome(findings=[finding]),
    )


@pytest.mark.parametrize("fault", ["kill@{}", "drop-reply:call=COMMIT@{}/db"])
@pytest.mark.parametrize("driver", ["kubernetes", "compose"])
def test_replicas_share_one_failure(fault: str, driver: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if driver == "compose":
        table = compose_file.normalized({"services": {"web": {"scale": 2}, "web-3": {}}})
        monkeypatch.setattr(compose_file, "read", lambda *_: table)
        source, nodes = ComposeSpec(files=("compose.yaml",)), list(map(NodeSpec, OWNERS))
    else:
        source, nodes = None, [NodeSpec(name, workload=owner) for name, owner in OWNERS.items()]
    failures = Failures({}, Mock(source=source, nodes=nodes))
    for name in OWNERS:
        failures.add(
            Mock(schedule=schedule(fault.format(name)), violated=["once"], outcome=TrialOutcome(), calls=())
        )
    assert [len(failure.schedules) for failure in failures] == [2, 1]


def test_replicas_share_one_lost_write() -> None:
    nodes = [NodeSpec(name, workload=owner) for name, owner in OWNERS.items()]
    failures = Failures({}, Mock(nodes=nodes))
    for name in OWNERS:
        failures.add(attempt_with(Key(Symptom.LOST, ("POST /orders",), "POST /charges", name)))
    assert [len(failure.schedules) for failure in failures] == [2, 1]


def test_accepting_a_key_accepts_no_other_finding() -> None:
    key = Key(Symptom.MORE, ("POST /orders/*",), "lines", "db")
    others = [
        key._replace(requests=("POST /orders/*/ship",)),
        key._replace(subject="orders"),
        key._replace(symptom=Symptom.VALUE),
        key._replace(node="db2"),
    ]
    failures = Failures({str(key): "harmless"})
    for found in (key, *others):
        failures.add(attempt_with(found))
    assert [failure.keys for failure in failures.unexpected] == [{other} for other in others]
