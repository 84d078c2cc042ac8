"""A new process reads a value equal and with its types, or refuses it and names the package's release.

`./tools/lowest` sets LAILA_TEST_READER to a Python with other releases of the packages.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from laila.codec.adapter import LOWEST_RELEASES
from tests.support.data_samples import RECENT
from tests.support.sameness import forged
from tests.support.scheduling import DATA_PACKAGES

ROOT = Path(__file__).parents[2]
READER = os.environ.get("LAILA_TEST_READER", sys.executable)
pytestmark = DATA_PACKAGES


def run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, cwd=ROOT)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.real
@pytest.mark.thorough(but=["pyarrow"])
@pytest.mark.parametrize("package", LOWEST_RELEASES)
def test_a_value_is_equal_or_refused(package: str, tmp_path: Path) -> None:
    find = f"import importlib.util; print(importlib.util.find_spec({package!r}))"
    if os.environ.get("CI") != "true" and "None\n" in [
        run(python, "-c", find) for python in {sys.executable, READER}
    ]:
        pytest.skip(f"{package} is not installed: run tools/lib/data-packages")
    run(sys.executable, "-m", "tests.support.data_samples", "write", package, tmp_path / "values")
    outcomes = json.loads(
        run(READER, "-m", "tests.support.data_samples", "read", package, tmp_path / "values")
    )
    assert outcomes
    may_refuse = sys.executable != READER
    failures = [
        f"{name}: {outcome}"
        for name, outcome in outcomes.items()
        if outcome != "equal" and not (outcome == "refused" and may_refuse and name.startswith(RECENT))
    ]
    assert not failures, "\n".join(failures)


@pytest.mark.real
def test_a_package_that_is_too_old_is_named_with_its_version() -> None:
    program = f"""
import sys, types
from laila import codec, errors
sys.modules["polars"] = types.SimpleNamespace(__version__="1.9.0")
try: codec.decode(({forged("polars.Series", b"").head}, ()))
except errors.UnsupportedType as error: print(error)
"""
    assert run(sys.executable, "-c", program) == (
        "the value needs polars 2.0 or newer, but polars 1.9.0 is installed: pip install 'laila-kit[polars]'\n"
    )


def test_the_lowest_releases_are_those_of_the_extras() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    bounds = {f"{name.replace('PIL', 'pillow')}>={version}" for name, version in LOWEST_RELEASES.items()}
    assert bounds <= {requirements[0] for requirements in extras.values()}
