"""A user in the group docker who is not root has only the wheel, a directory, and a base image."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import uuid
import venv
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from importlib import metadata
from importlib.util import cache_from_source
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from laila.finder.campaign.saved_schedules import SavedSchedules
from laila.lab.drivers.docker.images import ImageBuilder
from laila.selfcheck.images import NODE
from tests.support import pages
from tests.support.pages import ROOT

pytestmark = pytest.mark.container
NOBODY = 65534
PRELUDE = """
import time, pytest, test_app

class Client(test_app.Client):
    def invoke(self, op):
        time.sleep(0.1)  # at their usual speed, the clients and nodes take both processors
        return super().invoke(op)
"""


def build_wheel(directory: Path) -> Path:
    for name in ("laila", "images"):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, directory)
    build = "from setuptools import build_meta; build_meta.build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=directory, check=True, capture_output=True, timeout=300)
    (wheel,) = (directory / "dist").iterdir()
    assert wheel.name.endswith("-py3-none-any.whl")
    return wheel


def with_requirements(name: str, extra: str = "") -> Iterator[str]:
    yield name
    for requirement in map(Requirement, metadata.requires(name) or ()):
        if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
            yield from with_requirements(requirement.name)


def install(wheel: Path, environment: Path) -> None:
    """Like `pip install 'WHEEL[lab]' pytest`, but the requirements and all bytecode are copied from here."""
    venv.create(environment, symlinks=True)
    (site,) = environment.glob("lib/python*/site-packages")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    for module in site.glob("laila/**/*.py"):
        source = ROOT / module.relative_to(site)
        if (bytecode := Path(cache_from_source(source))).exists():
            shutil.copystat(source, module)  # bytecode is valid for a size and a modification time
            (module.parent / "__pycache__").mkdir(exist_ok=True)
            shutil.copy(bytecode, module.parent / "__pycache__")
    names = {*with_requirements("laila-kit", "lab"), *with_requirements("pytest")} - {"laila-kit"}
    entries = {
        distribution.locate_file(file.parts[0])
        for distribution in map(metadata.distribution, names)
        for file in distribution.files
        if file.parts[0] not in ("..", "__pycache__")
    }
    subprocess.run(["cp", "-RpL", *entries, site], check=True, timeout=300)


@dataclass
class User:
    home: Path
    tag: str
    base: str
    engine: Any

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `python -m` with these arguments, which must succeed."""
        inherited = re.compile(r"PATH|PIP_.*|.*_PROXY|SSL_CERT_FILE|LAILA_LAB_SETTLE", re.IGNORECASE)
        environment = {name: value for name, value in os.environ.items() if inherited.fullmatch(name)}
        environment |= {
            "HOME": str(self.home),
            "DOCKER_HOST": self.engine.endpoint.host,
            "LAILA_IMAGE_TAG": self.tag,
            "PYTHON_IMAGE": self.base,
        }
        if "LAILA_BASE_IMAGE" in os.environ:  # its name may be one that the lab does not look for
            environment["LAILA_BASE_IMAGE"] = self.base
        docker_group = Path(self.engine.endpoint.socket).stat().st_gid
        identity = {} if os.geteuid() else {"user": NOBODY, "group": NOBODY, "extra_groups": [docker_group]}
        argv = [self.home / "venv/bin/python", "-m", *arguments]
        result = subprocess.run(
            argv, cwd=self.home, env=environment, capture_output=True, text=True, timeout=900, **identity
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result


@pytest.fixture(scope="module")
def user(engine: Any, base_image: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[User]:
    """The engine has no image with this user's tag."""
    tag = f"test-{uuid.uuid4().hex[:8]}"
    with tempfile.TemporaryDirectory(prefix="laila-user-") as directory:  # pytest's own are closed to others
        home = Path(directory)
        install(build_wheel(tmp_path_factory.mktemp("wheel")), home / "venv")
        for file in (ROOT / "docs/examples/keyvalue").glob("[!.]*.*"):
            shutil.copy(file, home)
        if os.geteuid() == 0:
            subprocess.run(["chown", "-hR", f"{NOBODY}:{NOBODY}", home], check=True, timeout=300)
        yield User(home, tag, base_image, engine)
    for name in (f"laila-faults:{tag}", f"laila-node:{tag}"):
        if engine.images.list(name=name):
            engine.images.remove(name, force=True)


def test_the_readmes_test_passes_as_a_campaign(user: User) -> None:
    """A campaign includes the trial as it is written, and a trial has each of its faults however short it is."""
    (block,) = (block for block in pages.blocks("README.md") if block.section == "Test your own system")
    test = block.text.replace("time=20", "time=1")
    (user.home / "test_readme.py").write_text(PRELUDE + test)
    compose = user.home / "compose.yaml"  # each health check costs 0.1 s of processor time
    compose.write_text(compose.read_text().replace("interval: 2s", "interval: 5s"))
    # Saved schedules are tried whatever the budget, so the search does not depend on this machine's speed.
    saved = SavedSchedules(user.home / "lab-runs", "keyvalue-register")
    saved.add("drop-request@east/leader")
    (user.home / "lab-runs").chmod(0o777)
    saved.path.chmod(0o644)
    options = "--lab-campaign=0.001", "--lab-allow-incomplete", "--lab-evidence=all"
    result = user.run("pytest", "--assert=plain", "test_readme.py", *options)
    assert result.stderr.count(f"building the image laila-faults:{user.tag}") == 1
    (report,) = user.home.glob("lab-runs/*campaign*/result.json")
    kinds = {re.split("[:@]", fault["spec"])[0] for fault in json.loads(report.read_bytes())["faults"]}
    assert kinds == {"partition", "pause", "drop-request"}, result.stdout


@pytest.mark.thorough
def test_the_node_image_is_built_from_the_installed_package(user: User) -> None:
    result = user.run("laila.cli.main", "lab", "up", "--nodes=2")
    user.run("laila.cli.main", "lab", "down")
    assert f"building the image laila-node:{user.tag}" in result.stderr
    built = replace(NODE, name=f"laila-node:{user.tag}")
    assert ImageBuilder(user.engine).is_current(built), "the wheel has the same files as the checkout"
