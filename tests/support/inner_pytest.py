"""Run pytest on a user's test files, in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support import forked
from tests.support.labs import unwrapped

_UNUSED_PLUGINS = ("cacheprovider", "hypothesispytest", "anyio")
# To rewrite assertions, pytest would have to be the first to import laila.
PYTEST = [sys.executable, "-m", "pytest", "--assert=plain", *(f"-pno:{name}" for name in _UNUSED_PLUGINS)]
IMPORTS = ("pytest", "laila.testing.lab")


def run_pytest(
    folder: Path, *args: str, timeout: float, **variables: str
) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, **variables}
    done = forked.run(
        [*PYTEST, *args], imports=IMPORTS, cwd=folder, env=environment, text=True, timeout=timeout
    )
    done.stdout = unwrapped(done.stdout)
    return done
