"""File systems of a test's own: programs that run in a mount namespace, where a small tmpfs is mounted for them."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest


def with_mounts(*mounts: list[str]) -> str:
    """The code that moves a program into a new mount namespace, and calls `mount` there with each list of arguments."""
    return f"""
import ctypes, subprocess
CLONE_NEWNS = 0x20000
if ctypes.CDLL(None).unshare(CLONE_NEWNS):
    raise SystemExit("cannot create a mount namespace")
for arguments in {[["--make-rprivate", "/"], *mounts]!r}:
    subprocess.run(["mount", *arguments], check=True)
"""


def mounted(directory: Path, options: str = "size=16m", fstype: str = "tmpfs") -> str:
    """The code to put before a program, so that a file system is mounted at `directory` for it alone.

    Skips where that is impossible.
    """
    able = os.geteuid() == 0 and shutil.which("unshare") is not None
    if able:
        able = subprocess.run(["unshare", "-m", "true"], capture_output=True, timeout=60).returncode == 0
    if not able:
        why_not = "no mount namespace can be made here: it takes root and unshare"
        if os.environ.get("CI"):
            pytest.fail(f"these tests must run in CI, but {why_not}")
        pytest.skip(why_not)
    directory.mkdir(exist_ok=True)
    return with_mounts(["-t", fstype, "-o", options, "none", str(directory)])
