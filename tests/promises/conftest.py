"""Each test has its own registry of runs, and the drills do no more than a test needs."""

import pytest

from tests.support.effort import THOROUGH
from tests.support.lab_home import lab_home  # noqa: F401  an autouse fixture


@pytest.fixture(autouse=True)
def light_drills(monkeypatch: pytest.MonkeyPatch) -> None:
    if not THOROUGH:
        monkeypatch.setattr("laila.promises.link_monitor.POLL_INTERVAL", 0.4)
