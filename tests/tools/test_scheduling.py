"""Workers get their tests in the right turn, and Ctrl-C lets them clean up (tests/support/scheduling.py)."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import wait_until

pytestmark = pytest.mark.real
ROOT = Path(__file__).parents[2]
ALONE = """
import os, pytest
@pytest.mark.alone
def test_alone(): assert os.path.exists("stopped")
"""
WITH_SERVER = """
import contextlib, pathlib, time, pytest
@pytest.fixture(scope="session")
def server():
    yield
    time.sleep(0.5)
    pathlib.Path("stopped").touch()
def test_passes(server): pass
def test_waits(server):
    with contextlib.suppress(KeyboardInterrupt):  # as a command of the lab does
        pathlib.Path("begun").touch()
        time.sleep({seconds})
def test_next(server):
    time.sleep({seconds})
"""


def start(directory: Path, seconds: float) -> subprocess.Popen[str]:
    (directory / "test_a.py").write_text(ALONE)
    (directory / "test_b.py").write_text(WITH_SERVER.format(seconds=seconds))
    (directory / "pytest.ini").write_text("[pytest]\nmarkers = alone")
    options = (
        "--disable-plugin-autoload -p xdist -p tests.conftest -n 2 --dist loadgroup --no-loadscope-reorder"
    )
    return subprocess.Popen(
        [sys.executable, "-m", "pytest", *options.split()],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        text=True,
    )


@pytest.mark.thorough
def test_a_test_runs_alone_after_the_fixtures_of_other_workers_have_ended(tmp_path: Path) -> None:
    with start(tmp_path, 0) as run:
        assert "4 passed" in run.communicate(timeout=300)[0]


def test_fixtures_end_after_ctrl_c(tmp_path: Path) -> None:
    with start(tmp_path, 600) as run:
        wait_until((tmp_path / "begun").exists, "the test to begin")
        run.send_signal(signal.SIGINT)
        run.communicate(timeout=300)
    assert (run.returncode, (tmp_path / "stopped").exists()) == (pytest.ExitCode.INTERRUPTED, True)
