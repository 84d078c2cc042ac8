"""The steps of our jobs, on an imitation of GitHub's runner. Nothing is installed on this machine, or published."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from laila.version import VERSION
from tests.support.runner import Runner, fresh_runner

pytestmark = pytest.mark.real

ROOT = Path(__file__).parents[2]
SUDO = """
kept=()
if [[ $1 == --preserve-env=* ]]; then
  IFS=, read -ra names <<<"${1#*=}"
  for name in "${names[@]}"; do kept+=("$name=${!name}"); done
  shift
fi
exec env -i "PATH=$(dirname "$0"):/usr/bin:/bin" USER=root "${kept[@]}" "$@"
"""
"""Like sudo, it drops the environment. Only the variable USER becomes root's."""
APT_GET = """
[[ $USER == root ]]
for package; do
  case $package in
    chromium*) echo "$package is a snap" >&2; exit 100 ;;
    mariadb-server) echo "$package would take over the data directory of MySQL" >&2; exit 100 ;;
    promtool) ln -s /bin/true "$(dirname "$0")/promtool" ;;
  esac
done
"""
UNZIP = """
mkdir "$4/chrome-headless-shell-linux64"
ln -s /bin/true "$4/chrome-headless-shell-linux64/chrome-headless-shell"
"""
SUITE = """
[[ $CI == true && -n $CONDA ]]
for program in promtool chromium-headless-shell; do
  [[ $(command -v $program) -ef /bin/true ]] || { echo "the job has not installed $program" >&2; exit 1; }
done
"""


def job_of(workflow: str, name: str) -> dict[str, Any]:
    return yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"][name]


@pytest.fixture
def runner() -> Iterator[Runner]:
    with fresh_runner() as runner:
        (library := runner.checkout / "tools/lib").mkdir(parents=True)
        for name in ("steps.sh", "debian-packages", "prepare-runner"):
            shutil.copy(ROOT / "tools/lib" / name, library)
        runner.stand_in("sudo", SUDO)
        runner.stand_in("apt-get", APT_GET)
        runner.stand_in("unzip", UNZIP)
        runner.stand_in("chromedriver", "echo 'ChromeDriver 150.0.1.2 (0a1b)'")
        for program in ("apt-cache", "curl", "chown", "tools/setup", ".venv/bin/uv", ".venv/bin/coverage"):
            runner.stand_in(program)
        for program in ("tools/test", "tools/mutants", "tools/lowest"):
            runner.stand_in(program, SUITE)
        yield runner


@pytest.mark.parametrize(
    ("workflow", "job", "command"),
    [
        ("tests", "tests", "tools/test --all"),
        ("tests", "coverage", "tools/test --all --only-tests -p pytest_cov --cov --cov-report=html"),
        ("thorough", "thorough", "tools/test --thorough"),
        ("thorough", "thorough", "tools/mutants"),
    ],
)
def test_the_tests_run_as_root_once_their_programs_are_installed(
    runner: Runner, workflow: str, job: str, command: str
) -> None:
    runner.run(job_of(workflow, job), {"command": f"./{command}"})
    assert f"root: {command}" in runner.calls()
    (download,) = (call for call in runner.calls() if "curl" in call)
    assert "/150.0.1.2/" in download, "chromedriver drives only a browser of its own version"


def test_a_machine_that_is_not_githubs_is_left_alone(runner: Runner) -> None:
    runner.environment["RUNNER_ENVIRONMENT"] = "self-hosted"
    with pytest.raises(AssertionError, match="only on GitHub's runners"):
        runner.run(job_of("tests", "tests"))
    assert runner.calls() == []


@pytest.fixture
def clone():
    """A runner whose checkout is a clone of this repository."""
    with fresh_runner() as runner:
        subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", ROOT, runner.checkout], check=True)
        runner.environment |= {"GITHUB_OUTPUT": str(runner.home / "output"), "GITHUB_REPOSITORY": "Ada/Laila"}
        yield runner


@pytest.mark.thorough
def test_the_image_gets_its_name_and_version(clone):
    clone.stand_in("docker", "echo sha256:0a1b")
    clone.environment |= yaml.safe_load((ROOT / ".github/workflows/images.yml").read_text())["env"]
    clone.run(job_of("images", "node"))
    outputs = dict(line.split("=") for line in (clone.home / "output").read_text().splitlines())
    assert outputs["name"].endswith("/ada/laila/node")
    assert (outputs["version"], outputs["digest"]) == (VERSION, "sha256:0a1b")


@pytest.mark.thorough
def test_a_tag_builds_a_wheel_that_works_once_the_changelog_has_a_date(clone):
    subprocess.run([sys.executable, "-m", "venv", clone.home / "python"], check=True)
    clone.environment |= {name: value for name, value in os.environ.items() if name.startswith("PIP_")}
    clone.environment["PATH"] = f"{clone.home}/python/bin:{clone.environment['PATH']}"
    clone.environment["GITHUB_REF_NAME"] = f"v{VERSION}"
    changelog = clone.checkout / "CHANGELOG.md"

    def build(date):
        changelog.write_text(
            re.sub(rf"(?m)^## {VERSION} .*", f"## {VERSION} ({date})", changelog.read_text())
        )
        clone.run(job_of("release", "build"), timeout=600)

    with pytest.raises(AssertionError, match="has no date"):
        build("not yet released")
    build("2027-01-01")
    assert [wheel.name for wheel in clone.checkout.glob("dist/*.whl")] == [
        f"laila_kit-{VERSION}-py3-none-any.whl"
    ]
