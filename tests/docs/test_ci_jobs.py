"""The CI jobs in docs/examples/ci match their schemas, and use options that exist."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import pages
from tests.support.inner_pytest import run_pytest

pytestmark = pytest.mark.real

SCHEMAS = {
    "races": ["vendor.github-workflows"],
    "campaign": ["vendor.github-workflows"],
    "gitlab": ["vendor.gitlab-ci", "--regex-variant=nonunicode"],
}


def job(name: str) -> str:
    return pages.read(f"docs/examples/ci/{name}.yaml")


def python(directory: Path, *argv: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", *argv], cwd=directory, capture_output=True, text=True, timeout=120
    )


@pytest.mark.parametrize("name", SCHEMAS)
def test_the_job_matches_its_schema(name: str, tmp_path: Path) -> None:
    (tmp_path / "job.yml").write_text(job(name))
    (tmp_path / "misspelled.yml").write_text(job(name).replace("timeout", "timout"))
    done = python(
        tmp_path, "check_jsonschema", "--builtin-schema", *SCHEMAS[name], "job.yml", "misspelled.yml"
    )
    assert "misspelled.yml" in done.stdout, done.stderr
    assert "job.yml" not in done.stdout


def test_the_jobs_use_real_options(tmp_path: Path) -> None:
    options = re.findall(r"pytest tests (.*)", "".join(map(job, SCHEMAS)))
    assert len(options) == 1
    done = run_pytest(tmp_path, *" ".join(options).split(), timeout=120)
    assert done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED, done.stderr
