"""The verdict of a run names the strongest isolation level that held, whether the run passes or fails."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.compose_projects import ROOT
from tests.testing.examples import pytest_in

TESTS = """
import functools
import threading
import time

import pytest

from laila.testing import ok

pytestmark = pytest.mark.lab("app.toml")
lock, lists = threading.Lock(), {}


class Client:
    def __init__(self, node, garbage=()):
        self.garbage = garbage

    def invoke(self, op):
        with lock:
            time.sleep(0.01)  # makes the transactions overlap
            return ok([self.step(*step) for step in op.value])

    def step(self, what, key, element):
        if what == "r":
            return [what, key, [*lists.get(key, ()), *self.garbage]]
        lists.setdefault(key, []).append(element)
        return [what, key, element]


def test_correct(lab):
    found = lab.run("transactions:pause=0", client=Client, faults="none", clients=2, time=0.5).check()
    assert "; the strongest level that held: strict-serializable" in found.result.sentence


def test_broken(lab):
    found = lab.run("transactions", client=functools.partial(Client, garbage=[-1]), faults="none", time=0.5)
    assert "; no isolation level held" in found.result.sentence
    with pytest.raises(AssertionError, match="no isolation level held"):
        found.check()
"""


@pytest.mark.real
def test_a_run_names_the_strongest_level(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    example = tmp_path / "server"
    shutil.copytree(
        ROOT / "docs/examples/server", example, ignore=shutil.ignore_patterns("__pycache__", "lab-runs")
    )
    (example / "test_server.py").write_text(TESTS)
    monkeypatch.setenv("LAILA_LAB_SETTLE", "0.1")
    done = pytest_in(example)
    assert "2 passed" in done.stdout, done.stdout
