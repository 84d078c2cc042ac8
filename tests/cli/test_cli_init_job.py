"""The CI job that `laila init` writes, step by step on a fresh clone, as a user without root."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from laila.cli.init.project import SECRET, WORKFLOW
from laila.cli.main import main
from laila.lab.drivers.docker.endpoint import EngineEndpoint
from tests.support.compose_projects import need_engine
from tests.support.runner import Runner, fresh_runner

pytestmark = pytest.mark.real

PYTHON = f"{sys.executable} -P -m"
FOR_BUILDS = re.compile(r"LAILA_BASE_IMAGE|PIP_.*|.*_PROXY|SSL_CERT_FILE", re.IGNORECASE)
NEEDS_SECRET = f'[[ -s {SECRET} ]] || {{ echo "there is no secret yet" >&2; exit 1; }}'


@pytest.fixture
def runner() -> Iterator[Runner]:
    with fresh_runner() as runner:
        runner.stand_in("pip")
        yield runner


def check_out(runner: Runner, project: Path, *options: str) -> dict[str, Any]:
    """Commit a new project, clone it onto the runner, and return its job."""
    assert main(["init", *options, str(project)]) == 0
    git = ["git", "-C", str(project), "-c", "user.name=a", "-c", "user.email=a@example.org"]
    for arguments in (
        ["init"],
        ["add", "."],
        ["commit", "-m", "a"],
        ["clone", "--no-hardlinks", ".", str(runner.checkout)],
    ):
        subprocess.run([*git, *arguments], check=True, capture_output=True, timeout=60)
    workflow = yaml.safe_load((runner.checkout / WORKFLOW).read_text())
    runner.environment |= workflow["env"]
    return workflow["jobs"]["lab"]


@pytest.mark.parametrize("options", [[], ["--kubernetes"]], ids=["compose", "kubernetes"])
def test_the_secret_exists_before_a_lab_starts(runner: Runner, tmp_path: Path, options: list[str]) -> None:
    job = check_out(runner, tmp_path, *options)
    runner.stand_in("kind")
    runner.stand_in("pytest", NEEDS_SECRET)
    runner.stand_in(
        "laila", f'if [[ $1 == init ]]; then exec {PYTHON} laila.cli.main "$@"; fi\n{NEEDS_SECRET}'
    )
    runner.run(job)
    assert runner.calls()[-2:] == ["runner: pytest test_tickets.py", "runner: laila lab check lab.toml"]


@pytest.mark.container
@pytest.mark.thorough
def test_the_job_for_compose_passes(runner: Runner, tmp_path: Path) -> None:
    need_engine()
    job = check_out(runner, tmp_path)
    runner.stand_in("pytest", f'exec {PYTHON} pytest "$@"')
    runner.stand_in("laila", f'exec {PYTHON} laila.cli.main "$@"')
    socket = Path(EngineEndpoint.current().socket)
    runner.environment["DOCKER_HOST"] = f"unix://{socket}"
    runner.environment |= {name: value for name, value in os.environ.items() if FOR_BUILDS.fullmatch(name)}
    output = runner.run(job, groups=[socket.stat().st_gid], timeout=900)
    assert "1 passed" in output
    assert output.count(" OK ") == 3
