"""A build that is not a release says which commit it is."""

from __future__ import annotations

import json
import os
import runpy
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from laila import version
from laila.cli.main import main
from tests.peering.support import connect, node
from tests.support.pages import ROOT
from tests.support.repositories import git


def version_in(root: Path) -> str:
    return str(runpy.run_path(str(root / "laila/version.py"))["full_version"]())


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A repository with the files that stamp a build."""
    root = tmp_path / "checkout"
    for name in (
        "pyproject.toml",
        "README.md",
        "LICENSE",
        "laila/version.py",
        "laila/system/stamping.py",
        "images/node/Dockerfile",
        "compose/replicated.yaml",
        "k8s/chart/Chart.yaml",
    ):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, root / name)
    assert version_in(root) == f"{version.VERSION}+unknown"
    git(root, "init", "--quiet")
    git(root, "add", ".")
    git(root, "commit", "--quiet", "--message=first")
    return root


@pytest.mark.real
def test_a_checkout_knows_its_commit(checkout: Path, tmp_path: Path) -> None:
    expected = f"{version.VERSION}+g{git(checkout, 'rev-parse', 'HEAD')[:8]}"
    assert version_in(checkout) == expected
    git(checkout, "worktree", "add", "--quiet", str(tmp_path / "linked"))
    git(checkout, "pack-refs", "--all")
    assert (version_in(checkout), version_in(tmp_path / "linked")) == (expected, expected)
    git(checkout, "checkout", "--quiet", "--detach")
    assert version_in(checkout) == expected


@pytest.mark.real
@pytest.mark.parametrize("is_release", [False, True])
def test_a_wheel_from_an_sdist_keeps_the_stamp(checkout: Path, tmp_path: Path, is_release: bool) -> None:
    def build(kind: str, source: Path, **variables: str) -> Path:
        program = f"from setuptools import build_meta; build_meta.build_{kind}({str(tmp_path / kind)!r})"
        subprocess.run(
            [sys.executable, "-c", program], cwd=source, env=os.environ | variables, check=True, timeout=120
        )
        return next((tmp_path / kind).iterdir())

    with tarfile.open(build("sdist", checkout, LAILA_BUILD="release" if is_release else "")) as sdist:
        sdist.extraction_filter = lambda member, path: member
        sdist.extractall(tmp_path / "source")  # noqa: S202  it was built above
    with zipfile.ZipFile(build("wheel", next((tmp_path / "source").iterdir()))) as wheel:
        wheel.extractall(tmp_path / "installed")  # noqa: S202
    assert version_in(tmp_path / "installed") == (version.VERSION if is_release else version_in(checkout))


def test_the_command_and_the_hello_have_the_full_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["version", "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert (printed["version"], printed["commit"]) == (version.full_version(), version.build())
    with node() as (client, _), node() as (server, _):
        hello = connect(client, server).link.peer
    assert (hello.software, hello.level) == (version.full_version(), version.LEVEL)
