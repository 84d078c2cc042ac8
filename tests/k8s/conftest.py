"""Tests on a real cluster. `./tools/test --kubernetes` makes one, loads the images, and sets these variables:

LAILA_TEST_KUBECONFIG       the cluster's kubeconfig; without it the tests are skipped, whatever KUBECONFIG says
LAILA_TEST_IMAGE            the node image
LAILA_TEST_PREVIOUS_IMAGE   the node image from which upgrades start
LAILA_TEST_NEXT_IMAGE       the node image of an imagined next release

The tests run side by side, each in namespaces of its own. Those that share a fixture need an `xdist_group`, and those
that cordon a machine need the mark `CORDONS` of tests/support/scheduling.py.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from tests.k8s.drills.table import Row, as_markdown

TABLE = pytest.StashKey[list[Row]]()
_WORKER_ROWS = "drills"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.nodeid.startswith("tests/k8s/"):
            item.add_marker(pytest.mark.real)
            item.add_marker(pytest.mark.kubernetes)
            item.add_marker(pytest.mark.long)


def pytest_sessionfinish(session: pytest.Session) -> None:
    if (output := getattr(session.config, "workeroutput", None)) is not None:
        output[_WORKER_ROWS] = [asdict(row) for row in session.config.stash.get(TABLE, [])]


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    rows = getattr(node, "workeroutput", {}).pop(_WORKER_ROWS, [])
    node.config.stash.setdefault(TABLE, []).extend(Row(**row) for row in rows)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if rows := config.stash.get(TABLE, []):
        terminalreporter.section("drills")
        for line in as_markdown(rows):
            terminalreporter.write_line(line)


@pytest.fixture(scope="session")
def drill_table(pytestconfig: pytest.Config) -> list[Row]:
    """The rows that are printed after the tests."""
    return pytestconfig.stash.setdefault(TABLE, [])


@pytest.fixture(scope="module", autouse=True)
def lab_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The tests of a module share their labs, and so the labs' registry."""
    home = tmp_path_factory.mktemp("lab-home")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(home))
        yield home


@pytest.fixture(scope="session")
def kubeconfig() -> str:
    return os.environ["LAILA_TEST_KUBECONFIG"]
