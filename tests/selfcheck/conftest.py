"""Each test has its own registry of runs, and the drills do no more than a test needs."""

import time
from typing import Any

import pytest

from laila.lab.checkers.operations import Op
from laila.selfcheck.steps.crashes import Load
from tests.support.effort import THOROUGH
from tests.support.lab_home import lab_home  # noqa: F401  an autouse fixture


@pytest.fixture(autouse=True)
def light_drills(monkeypatch: pytest.MonkeyPatch) -> None:
    operate = Load._do

    def paced(load: Load, client: str, target: str, *args: Any, **fields: Any) -> Op:
        """Only work on the victim needs full speed, so that a call is in flight when it dies."""
        if target != load.session.victim:
            time.sleep(0.2)
        return operate(load, client, target, *args, **fields)

    if not THOROUGH:
        monkeypatch.setattr(Load, "_do", paced)
        monkeypatch.setattr("laila.selfcheck.link_monitor.POLL_INTERVAL", 0.4)
        monkeypatch.setattr("laila.selfcheck.steps.members._PAUSE", 0.3)
