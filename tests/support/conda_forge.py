"""Programs from conda-forge, which are installed on first use."""

from __future__ import annotations

import functools
import subprocess
from pathlib import Path

INSTALLER = Path(__file__).parents[2] / "tools/lib/conda-forge"


@functools.cache
def conda_program(name: str, package: str, program: str) -> str | None:
    """Return the path of a package's program, or None if it cannot be installed."""
    done = subprocess.run([INSTALLER, name, package], stdout=subprocess.PIPE, text=True)
    return None if done.returncode else f"{done.stdout.strip()}/{program}"
