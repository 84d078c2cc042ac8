"""laila's wheel, and an environment that has it as a user would."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from importlib import metadata
from importlib.util import cache_from_source
from pathlib import Path

from packaging.requirements import Requirement

from laila.system.files.shipped import FOLDERS
from tests.support.pages import ROOT


def build_wheel(directory: Path) -> Path:
    for name in ("laila", *FOLDERS):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    (directory / "compose/secret.txt").write_text("an operator's secret")
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, directory)
    build = "from setuptools import build_meta; build_meta.build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=directory, check=True, capture_output=True, timeout=300)
    (wheel,) = (directory / "dist").iterdir()
    assert wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert "laila/compose/secret.txt" not in archive.namelist()
    return wheel


def with_requirements(name: str, extra: str = "") -> Iterator[str]:
    yield name
    for requirement in map(Requirement, metadata.requires(name) or ()):
        if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
            yield from with_requirements(requirement.name)


def install(wheel: Path, environment: Path, *extras: str) -> None:
    """Like `pip install 'WHEEL[EXTRAS]' pytest-xdist`, but the requirements and all bytecode are copied from here."""
    # By its real path, since the links of pyenv lead through a home that other users cannot enter.
    subprocess.run([Path(sys.executable).resolve(), "-m", "venv", "--without-pip", environment], check=True)
    (site,) = environment.glob("lib/python*/site-packages")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    for module in site.glob("laila/**/*.py"):
        source = ROOT / module.relative_to(site)
        if source.exists() and (bytecode := Path(cache_from_source(source))).exists():
            shutil.copystat(source, module)  # bytecode is valid for a size and a modification time
            (module.parent / "__pycache__").mkdir(exist_ok=True)
            shutil.copy(bytecode, module.parent / "__pycache__")
    (information,) = site.glob("laila_kit-*.dist-info")
    kept = Path(shutil.copy(wheel, environment))
    (information / "direct_url.json").write_text(json.dumps({"url": kept.as_uri(), "archive_info": {}}))
    for name, module in (("laila", "laila.cli.main"), ("pytest", "pytest")):
        script = environment / "bin" / name
        script.write_text(f'#!/bin/sh\nexec "{environment}/bin/python" -P -m {module} "$@"\n')
        script.chmod(0o755)
    names = set(with_requirements("pytest-xdist"))
    for extra in extras:
        names |= set(with_requirements("laila-kit", extra)) - {"laila-kit"}
    entries = {
        distribution.locate_file(file.parts[0])
        for distribution in map(metadata.distribution, names)
        for file in distribution.files
        if file.parts[0] not in ("..", "__pycache__")
    }
    subprocess.run(["cp", "-RpL", *entries, site], check=True, timeout=300)
