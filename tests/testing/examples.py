"""Runs the tests of an example as its reader would."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.inner_pytest import run_pytest

IMAGE = "laila-base:3.15"


def pytest_in(example: Path, timeout: float = 240, **variables: str) -> subprocess.CompletedProcess[str]:
    return run_pytest(example, "-W", "error", "--rootdir", ".", timeout=timeout, **variables)
