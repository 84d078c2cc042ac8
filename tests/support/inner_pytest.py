"""Run pytest on a user's test files, in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support import forked

PYTEST = [sys.executable, "-m", "pytest", "-pno:cacheprovider", "-pno:hypothesispytest", "-pno:anyio"]
IMPORTS = ("pytest", "laila.testing.lab")


def run_pytest(
    folder: Path, *args: str, timeout: float, **variables: str
) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, **variables}
    return forked.run(
        [*PYTEST, *args], imports=IMPORTS, cwd=folder, env=environment, text=True, timeout=timeout
    )
