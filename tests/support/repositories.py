"""Throwaway git repositories."""

from __future__ import annotations

import subprocess
from pathlib import Path


def git(directory: Path, *arguments: str) -> str:
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
    return subprocess.check_output(
        ["git", *identity, *arguments], cwd=directory, text=True, timeout=60
    ).strip()
