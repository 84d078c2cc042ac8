"""One address is enough: an application that uses `laila.connect` goes on while the nodes restart, pause and die.

The application (application.py) runs where the deployment's own applications do. It is given the first node, or on
Kubernetes the Service. A shared volume has no pool in common, and so no such address.
"""

import time
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest

from laila.testing import Lab

TIMEOUT = 120
TTL = 8
PROGRESS = ("counted", "watched", "locked", "artifacts")


class Application:
    def __init__(self, ask: Callable[..., dict], address: str, credential: str) -> None:
        self.report = ask
        ask(address=address, credential=credential, ttl=TTL)
        self.await_progress()

    def await_progress(self, seconds: float = 0) -> dict:
        """Wait until each kind of call has succeeded twice, and for at least this long. Return the report."""
        began = time.monotonic()
        before = self.report()
        while True:
            report = self.report()
            waited = time.monotonic() - began
            if waited >= seconds and all(report[kind] > before[kind] + 1 for kind in PROGRESS):
                return report
            assert waited < TIMEOUT, report
            time.sleep(0.1)

    def assert_nothing_is_lost(self) -> None:
        """Only a write that was under way when its node failed may have an unknown outcome."""
        report = self.await_progress()
        assert [error for error in report["errors"] if error["executed"] != "maybe"] == []
        assert report["counted"] <= report["stored"] <= report["counted"] + len(report["errors"]) + 1
        assert report["loss"] == ""


@pytest.fixture
def application(lab: Lab, cluster, run_as_application) -> Application:
    ask, node = run_as_application(lab, Path(__file__).with_name("application.py"))
    return Application(ask, f"laila://{node}/cluster/{uuid.uuid4().hex}", cluster.credential)


def test_a_rolling_restart_fails_no_call(lab: Lab, application: Application) -> None:
    for fault in (
        ["rollout"] if lab.driver.name == "kubernetes" else [f"restart@{node}" for node in lab.nodes]
    ):
        with lab.fault(fault):
            pass
        report = application.await_progress()
    assert report["errors"] == []
    application.assert_nothing_is_lost()


@pytest.mark.thorough(but=["compose-replicated"])
def test_a_hold_survives_a_pause_of_the_node_in_the_address(lab: Lab, application: Application) -> None:
    with lab.fault(f"pause@{next(iter(lab.nodes))}"):
        application.await_progress(TTL + 1)
    application.assert_nothing_is_lost()


@pytest.mark.thorough(but=["processes"])
def test_calls_go_on_without_the_leader(lab: Lab, application: Application) -> None:
    victim = "leader" if "leader" in lab.topology.roles else next(iter(lab.nodes))
    with lab.fault(f"kill@{victim}"):
        application.await_progress()
    application.assert_nothing_is_lost()
