"""Which commit is a release, and from which one upgrades are tested."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from tests.support.repositories import git

pytestmark = pytest.mark.real

FIRST = "0.1.0 (2027-01-05)"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    (tmp_path / "clone/laila").mkdir(parents=True)
    git(tmp_path / "clone", "init", "--quiet")
    return tmp_path / "clone"


def commit(clone: Path, *headings: str, code: str = "") -> str:
    (clone / "CHANGELOG.md").write_text("".join(f"## {heading}\n\n" for heading in headings))
    (clone / "laila/code.py").write_text(code)
    git(clone, "add", ".")
    git(clone, "commit", "--quiet", "--allow-empty", "--message=change")
    return git(clone, "rev-parse", "HEAD")


def call(clone: Path, command: str, *, code: int = 0) -> str:
    script = (
        f"set -euo pipefail; source {ROOT}/tools/lib/steps.sh; source {ROOT}/tools/lib/releases.sh; {command}"
    )
    done = subprocess.run(
        ["bash", "-c", script], cwd=clone, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == code, done
    return (done.stdout + done.stderr).strip()


def test_upgrades_start_from_the_release_before_also_once_the_new_one_is_dated(clone: Path) -> None:
    assert commit(clone, "0.1.0 (not yet released)") == call(clone, "previous_commit 0.1.0")
    first = commit(clone, FIRST)
    commit(clone, FIRST, code="a fix")
    assert call(clone, "previous_commit 0.1.0") == first
    commit(clone, "0.2.0 (not yet released)", FIRST)
    assert call(clone, "previous_commit 0.2.0") == first
    second = commit(clone, "0.2.0 (2027-06-30)", FIRST)
    assert call(clone, "previous_commit 0.2.0") == first
    commit(clone, "0.3.0 (not yet released)", "0.2.0 (2027-06-30)", FIRST)
    assert call(clone, "previous_commit 0.3.0") == second


def test_only_the_dated_package_is_built_as_a_release(clone: Path) -> None:
    commit(clone, "0.1.0 (not yet released)")
    assert "date it" in call(clone, "require_release 0.1.0", code=1)
    dated = commit(clone, FIRST)
    commit(clone, FIRST, "A remark")
    call(clone, "require_release 0.1.0")
    commit(clone, FIRST, code="a fix")
    assert f"has changed since {dated[:8]}" in call(clone, "require_release 0.1.0", code=1)


@pytest.mark.parametrize("command", ["previous_commit 0.1.0", "require_release 0.1.0"])
def test_a_copy_without_the_history_says_so(clone: Path, tmp_path: Path, command: str) -> None:
    commit(clone, FIRST)
    commit(clone, FIRST, code="a fix")
    git(tmp_path, "clone", "--quiet", "--depth=1", clone.as_uri(), "copy")
    assert "--unshallow" in call(tmp_path / "copy", command, code=3)
    (tmp_path / "copy/.git").rename(tmp_path / "history")
    assert "not a git clone" in call(tmp_path / "copy", command, code=3)
