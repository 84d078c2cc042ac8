"""The version of this package, its compatibility level, and the commit of a build that is not a release."""

from __future__ import annotations

from functools import cache
from pathlib import Path

VERSION = "0.2.0"
LEVEL = 2
"""The compatibility level. A release raises it if it adds to a message or a format (docs/operate/upgrades.md)."""
STAMP = Path(__file__).with_name("BUILD")
"""In a wheel or an image, this file has the commit, or `RELEASE`. system/stamping.py writes it."""
RELEASE = "release"
UNKNOWN = "unknown"


@cache
def build() -> str:
    """Return `RELEASE`, the commit of this code, or `UNKNOWN`. Uncommitted changes do not show."""
    try:
        if STAMP.exists():
            return STAMP.read_text(encoding="ascii").strip()
        return _head_of(STAMP.parents[1] / ".git")
    except OSError, ValueError:
        return UNKNOWN


def full_version() -> str:
    """Return `0.1.0` for a release, and a local version of PEP 440, such as `0.1.0+g1a2b3c4d`, for any other build."""
    if build() == RELEASE:
        return VERSION
    if build() == UNKNOWN:
        return f"{VERSION}+{UNKNOWN}"
    return f"{VERSION}+g{build()[:8]}"


def _head_of(git: Path) -> str:
    """Return the commit of a checkout, from the files of gitrepository-layout(5), which is faster than git."""
    common = git
    if git.is_file():  # a linked worktree, or a submodule
        git = git.parent / git.read_text().removeprefix("gitdir:").strip()
        common = git
        if (git / "commondir").exists():
            common = git / (git / "commondir").read_text().strip()
    head = (git / "HEAD").read_text().strip()
    if not head.startswith("ref:"):
        return head
    branch = head.removeprefix("ref:").strip()
    if (common / branch).exists():
        return (common / branch).read_text().strip()
    for line in (common / "packed-refs").read_text().splitlines():
        commit, _, name = line.partition(" ")
        if name == branch:
            return commit
    return UNKNOWN
