"""The steps of the jobs that run our tests, on an imitation of GitHub's runner. Nothing is installed or tested."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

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
