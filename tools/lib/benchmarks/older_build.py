"""`--against COMMIT`: runs this checkout's benchmarks on the laila of that commit as well, in the same run."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

from . import environments
from .group import Group

NAME = "against"
"""The older build's name as a contender."""


@dataclass(frozen=True, slots=True)
class OlderBuild:
    """A directory that contains the `laila` package of a commit."""

    commit: str
    folder: Path


def export(revision: str, repository: Path = environments.CHECKOUT) -> OlderBuild:
    """Extract a commit's `laila/` into the build directory, unless it is already there. Raises SetupFailed."""
    found = _git(repository, revision, "rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}")
    commit = found.decode().strip()
    folder = environments.BUILD / "commits" / commit
    if not folder.is_dir():
        archive = _git(repository, revision, "archive", commit, "laila")
        folder.parent.mkdir(parents=True, exist_ok=True)
        unfinished = tempfile.mkdtemp(dir=folder.parent)
        try:
            subprocess.run(["tar", "-x", "-C", unfinished], input=archive, check=True)
            Path(unfinished).rename(folder)
        finally:
            shutil.rmtree(unfinished, ignore_errors=True)
    return OlderBuild(commit, folder)


def _git(repository: Path, revision: str, *args: str) -> bytes:
    try:
        return subprocess.run(["git", "-C", repository, *args], capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise environments.SetupFailed(
            f"--against {revision}: no such commit containing laila/ in {repository}; see `git log`"
        ) from error


def beside(group: Group, older: OlderBuild) -> Group:
    """Return the group with the older build as a contender, and with a ratio to it in every table."""
    short = older.commit[:7]
    facts = replace(group.contenders["laila"], title=f"laila at {short}")
    references = (*group.references, (NAME, f"of {short}"))
    return replace(group, contenders={**group.contenders, NAME: facts}, references=references)
