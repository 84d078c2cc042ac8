"""A plugin for the pytest that a command starts: it tells the lab when each test begins, and selects one.

It runs in the user's environment, which need not have laila.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

LOG, SELECTION = "LAILA_LAB_TEST_LOG", "LAILA_LAB_TEST"


def pytest_collection_modifyitems(config: Any, items: list[Any]) -> None:
    if test := os.environ.get(SELECTION):
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid != test])
        items[:] = [item for item in items if item.nodeid == test]


def pytest_runtest_logstart(nodeid: str) -> None:
    with Path(os.environ[LOG]).open("a", encoding="utf-8") as log:
        log.write(json.dumps([time.time(), nodeid]) + "\n")
