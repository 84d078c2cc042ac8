"""`pytest --workers` (tests/support/workers.py) reports every test, however it ends."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIRST = """
import os, pytest
def test_prints_and_fails(): print("my own output"); assert 1 + 1 == 3
def test_dies(): os._exit(7)
def test_after_the_death(): pass
@pytest.mark.alone
def test_alone(): assert os.path.exists("ended")
"""
SECOND = """
import pathlib, pytest
@pytest.fixture(scope="session")
def server():
    yield
    pathlib.Path("stopped").touch()
def test_passes(server): print("the output of another")
def test_skips(): pathlib.Path("ended").touch(); pytest.skip("not here")
"""


@pytest.mark.real
def test_failures_deaths_and_skips_are_reported_and_fixtures_end(tmp_path: Path) -> None:
    (tmp_path / "test_first.py").write_text(FIRST)
    (tmp_path / "test_second.py").write_text(SECOND)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = alone")
    argv = [
        sys.executable,
        "-m",
        "pytest",
        "--disable-plugin-autoload",
        "-p",
        "tests.conftest",
        "--workers",
        "2",
    ]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 1
    assert "2 failed, 3 passed, 1 skipped" in done.stdout
    assert "a worker exited with code 7 in this test" in done.stdout
    assert "\nmy own output\n" in done.stdout
    assert "the output of another" not in done.stdout
    assert (tmp_path / "stopped").exists()
