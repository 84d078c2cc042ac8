"""The workflows for GitHub: valid by GitHub's own schema, few rights, no kept passwords, and true to this checkout."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
FILES = sorted((ROOT / ".github/workflows").glob("*.yml"))
WORKFLOWS: dict[str, dict[Any, Any]] = {file.stem: yaml.safe_load(file.read_text()) for file in FILES}
#: What a job may have beside reading the repository, and why it needs it is said in its file.
GRANTED = {
    ("images", "node"): {"packages": "write", "id-token": "write", "attestations": "write"},
    ("images", "chart"): {"packages": "write"},
    ("images", "scan"): {"packages": "read"},
    ("release", "images"): {"packages": "write", "id-token": "write", "attestations": "write"},
    ("release", "publish"): {"id-token": "write", "attestations": "write"},
}


def jobs() -> list[Any]:
    return [
        pytest.param(workflow, job, id=f"{workflow}-{job}")
        for workflow, content in WORKFLOWS.items()
        for job in content["jobs"]
    ]


def steps(workflow: str) -> list[dict[str, Any]]:
    return [step for job in WORKFLOWS[workflow]["jobs"].values() for step in job.get("steps", ())]


def scripts(workflow: str) -> str:
    return "\n".join(step.get("run", "") for step in steps(workflow))


def test_there_is_a_workflow_for_each_purpose() -> None:
    assert set(WORKFLOWS) == {"tests", "thorough", "kubernetes", "images", "release"}


def test_the_thorough_suite_and_the_mutants_are_scheduled() -> None:
    workflow = WORKFLOWS["thorough"]
    commands = [job["command"] for job in workflow["jobs"]["thorough"]["strategy"]["matrix"]["include"]]
    assert "schedule" in workflow[True]
    assert commands[-2:] == ["./tools/mutants", "./tools/lowest"]
    *parts, others = (command.removeprefix("./tools/test --thorough ").split() for command in commands[:-2])
    assert others == [f"--ignore={directory}" for directory in chain(*parts)]
    assert all((ROOT / directory).is_dir() for directory in chain(*parts))


@pytest.mark.real
@pytest.mark.parametrize(
    ("schema", "files"),
    [("github-workflows", FILES), ("dependabot", [ROOT / ".github/dependabot.yml"])],
    ids=["workflows", "dependabot"],
)
def test_the_schema_is_kept(schema: str, files: list[Path]) -> None:
    """By the schema that check-jsonschema carries: nothing is asked of the network."""
    argv = [
        sys.executable,
        "-m",
        "check_jsonschema",
        "--builtin-schema",
        f"vendor.{schema}",
        *map(str, files),
    ]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_a_workflow_has_no_rights_and_runs_once_for_each_change(workflow: str) -> None:
    content = WORKFLOWS[workflow]
    assert content["permissions"] == {}, "rights are given to jobs"
    assert "${{ github.ref }}" in content["concurrency"]["group"]
    triggers = content[True]  # `on`, as YAML 1.1 reads it
    assert "pull_request_target" not in triggers, "it would run other people's code with our rights"


@pytest.mark.parametrize(("workflow", "job"), jobs())
def test_a_job_has_the_least_rights_and_an_end(workflow: str, job: str) -> None:
    content = WORKFLOWS[workflow]["jobs"][job]
    assert content["permissions"] == {"contents": "read"} | GRANTED.get((workflow, job), {})
    limit = 360 if job == "thorough" else 100
    assert "uses" in content or content["timeout-minutes"] <= limit  # a called workflow has its own timeouts


@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_actions_are_named_by_major_version(workflow: str) -> None:
    named = [step["uses"] for step in steps(workflow) if "uses" in step]
    assert named
    for action in named:
        assert re.fullmatch(r"[\w.-]+/[\w./-]+@(v\d+|release/v\d+)", action), action


@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_a_checkout_keeps_no_token(workflow: str) -> None:
    for step in steps(workflow):
        if step.get("uses", "").startswith("actions/checkout@"):
            assert step["with"]["persist-credentials"] is False


@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_nothing_kept_is_used_and_nothing_foreign_gets_into_a_script(workflow: str) -> None:
    """No secret is stored for any workflow; what a pull request's author chose reaches scripts by variables only."""
    assert "secrets." not in (ROOT / f".github/workflows/{workflow}.yml").read_text()
    assert "${{" not in scripts(workflow).replace("${{ matrix.", "")


def test_pypi_trusts_the_workflow_and_no_password() -> None:
    publish = WORKFLOWS["release"]["jobs"]["publish"]
    (upload,) = [step for step in publish["steps"] if "pypi-publish" in step.get("uses", "")]
    assert upload["with"] == {"attestations": True}, "neither user nor password"
    assert publish["environment"] == "pypi"
    assert publish["needs"] == "build"
    assert not any("run" in step for step in publish["steps"]), (
        "the job that may publish runs no code of ours"
    )
    assert WORKFLOWS["release"][True] == {"push": {"tags": ["v*"]}}
    assert WORKFLOWS["release"]["concurrency"]["cancel-in-progress"] is False


def test_a_release_publishes_nothing_before_the_tests_have_passed() -> None:
    release = WORKFLOWS["release"]["jobs"]
    assert release["tests"]["uses"] == "$/.github/workflows/tests.yml"
    assert {name: job.get("needs") for name, job in release.items()} == {
        "tests": None,
        "build": "tests",
        "images": "build",
        "publish": "build",
    }
    triggers = {name: content[True] for name, content in WORKFLOWS.items()}
    assert [name for name, on in triggers.items() if "tags" in on.get("push", ())] == ["release"]
    assert [name for name, on in triggers.items() if "workflow_call" in on] == ["images", "tests"]


def test_the_constraints_pin_every_requirement_to_a_version_that_it_allows() -> None:
    """If this fails after a change of pyproject.toml, run tools/release/constraints."""
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    groups = [*project["project"]["optional-dependencies"].values(), *project["dependency-groups"].values()]
    for requirement in map(Requirement, chain(project["project"]["dependencies"], *groups)):
        name = canonicalize_name(requirement.name)
        if name not in ("laila-kit", "torch"):
            versions = [pin.version for each in pins if each.name == name for pin in each.specifier]
            assert versions, f"{name} is not pinned"
            assert all(version in requirement.specifier for version in versions), name


def test_images_are_for_two_processors_with_sbom_provenance_and_labels() -> None:
    (build,) = [step for step in steps("images") if "build-push-action" in step.get("uses", "")]
    chosen = build["with"]
    assert chosen["platforms"].split(",") == ["linux/amd64", "linux/arm64"]
    assert chosen["sbom"] is True
    assert chosen["provenance"] == "mode=max"
    assert "push=${{ github.event_name != 'pull_request' }}" in chosen["outputs"]
    assert "rewrite-timestamp=true" in chosen["outputs"]
    assert "SOURCE_DATE_EPOCH" in build["env"]
    (metadata,) = [step for step in steps("images") if "metadata-action" in step.get("uses", "")]
    labels = {
        line.partition("=")[0].rpartition(".image.")[2] for line in metadata["with"]["labels"].splitlines()
    }
    # The action adds source, revision and url by itself.
    assert labels >= {"title", "description", "licenses", "version", "created", "documentation"}
    assert labels >= {"base.name", "base.digest"}
    dockerfile = (ROOT / "images/node/Dockerfile").read_text()
    for label in ("title", "description"):
        (output,) = re.findall(rf"image\.{label}=(.*)", metadata["with"]["labels"])
        assert f'image.{label}="{output}"' in dockerfile


def test_every_supported_python_is_tested() -> None:
    matrix = WORKFLOWS["tests"]["jobs"]["tests"]["strategy"]["matrix"]["python"]
    assert matrix == ["3.15"]
    project = (ROOT / "pyproject.toml").read_text()
    assert 'requires-python = ">=3.15"' in project
    assert re.findall(r"Python :: (3\.\d+)", project) == matrix


def test_the_job_on_macos_runs_tests_that_are_here_and_no_script() -> None:
    job = WORKFLOWS["tests"]["jobs"]["macos"]
    words = " ".join(step.get("run", "") for step in job["steps"]).split()
    assert job["runs-on"].startswith("macos-")
    assert {"tests/peering", "tests/platforms/macos_checks.py"} <= set(words)
    assert [
        word for word in words if "/" in word and not (word.startswith("tests/") and (ROOT / word).exists())
    ] == []


@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_what_a_script_calls_is_here(workflow: str) -> None:
    for tool in re.findall(r"(?<![\w/])(?:\./)?(tools/[\w/-]+)", scripts(workflow)):
        assert (ROOT / tool).is_file(), tool


@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_every_path_that_a_workflow_watches_matches_a_file(workflow: str) -> None:
    triggers = [trigger for trigger in WORKFLOWS[workflow][True].values() if isinstance(trigger, dict)]
    patterns = [path for on in triggers for key in ("paths", "paths-ignore") for path in on.get(key, ())]
    assert [path for path in patterns if not any(ROOT.glob(path.removeprefix("!")))] == []


def test_ci_runs_the_whole_suite() -> None:
    assert any(line.endswith(" ./tools/test --all") for line in scripts("tests").splitlines())
    assert "./tools/test --all " in (ROOT / ".ci/run").read_text()
