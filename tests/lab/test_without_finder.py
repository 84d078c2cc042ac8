"""The library, the lab and the pytest plugin work without the package `laila.finder`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tiny_labs import tiny_toml

PROGRAM = """
import glob, sys
sys.modules["laila.finder"] = None  # importing it now fails
import pytest
import laila.cli.lab.doctor, laila.cli.lab.persistent
from laila.cli.main import main

assert main("lab check tiny.toml --driver process --faults none --workloads register --time 0.2".split()) == 0
assert main(["lab", "recheck", *glob.glob("lab-runs/2*")]) == 0
sys.exit(pytest.main(["--disable-plugin-autoload", "-p", "laila.testing.plugin"]))
"""
TEST = """
import pytest

@pytest.mark.lab("tiny.toml", driver="process")
def test_it(lab):
    assert len(lab.nodes) == 2
"""


@pytest.mark.real
def test_a_check_a_recheck_and_the_fixture(tmp_path: Path) -> None:
    (tmp_path / "tiny.toml").write_text(tiny_toml())
    (tmp_path / "test_it.py").write_text(TEST)
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True, timeout=300)
