"""Failed trials are grouped by their cause."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from laila.lab.campaign.failures import Failures
from laila.lab.campaign.outcome import LOST, Anomaly, Outcome
from laila.lab.drivers.compose import file as compose_file
from laila.lab.faults.schedule import schedule
from laila.lab.topology import ComposeSpec, NodeSpec

OWNERS = {"web": "deployment/web", "web-2": "deployment/web", "web-3": "deployment/another"}


@pytest.mark.parametrize("fault", ["kill@{}", "drop-reply:call=COMMIT@{}/db"])
@pytest.mark.parametrize("driver", ["kubernetes", "compose"])
def test_replicas_share_one_failure(fault: str, driver: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if driver == "compose":
        table = compose_file.normalized({"services": {"web": {"scale": 2}, "web-3": {}}})
        monkeypatch.setattr(compose_file, "read", lambda *_: table)
        source, nodes = ComposeSpec(files=("compose.yaml",)), list(map(NodeSpec, OWNERS))
    else:
        source, nodes = None, [NodeSpec(name, workload=owner) for name, owner in OWNERS.items()]
    failures = Failures(Mock(source=source, nodes=nodes, known_failures={}))
    for name in OWNERS:
        failures.add(
            Mock(schedule=schedule(fault.format(name)), violated=["once"], outcome=Outcome(), calls=())
        )
    assert [len(failure.schedules) for failure in failures] == [2, 1]


def test_replicas_share_one_lost_write() -> None:
    nodes = [NodeSpec(name, workload=owner) for name, owner in OWNERS.items()]
    failures = Failures(Mock(nodes=nodes, known_failures={}))
    for name in OWNERS:
        anomaly = Anomaly(LOST, f"COMMIT@{name}/db", "POST /orders", "an order is lost", "")
        failures.add(Mock(schedule=(), violated=[anomaly.rule], outcome=Mock(proven=[anomaly])))
    assert [len(failure.schedules) for failure in failures] == [2, 1]
