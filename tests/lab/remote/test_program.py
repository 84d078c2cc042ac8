"""The zip file that the lab sends to machines without laila."""

from __future__ import annotations

import ast
import io
import json
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from laila.lab.drivers.remote_program import remote_program
from laila.lab.remote.program import ARCHIVE, FAULT_AGENT, OPTIONS, PROCESS_AGENT, SUPERVISOR, command
from laila.lab.remote.supervisor import RUN

IMPORT_ALL = """
import importlib, sys, zipfile
sys.path.insert(0, sys.argv[1])
for name in zipfile.ZipFile(sys.argv[1]).namelist():
    if name.endswith(".py"):
        importlib.import_module(name.removesuffix(".py").removesuffix("/__init__").replace("/", "."))
"""


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    (tmp_path / ARCHIVE).write_bytes(remote_program(relay=True))
    return tmp_path / ARCHIVE


def ask(argv: list[str], **request: object) -> dict[str, object]:
    line = json.dumps({"id": 1, **request}).encode() + b"\n"
    return json.loads(subprocess.check_output(argv, input=line, env={RUN: "run"}, timeout=60))["result"]


@pytest.mark.real
@pytest.mark.linux
def test_each_entry_point_runs_without_laila(archive: Path) -> None:
    assert ask([*command(FAULT_AGENT, archive), "--measure-only"], op="lease", seconds=5) is None
    hello = ask([*command(SUPERVISOR, archive), "serve", str(archive.parent)], op="hello")
    assert hello["python"] == sys.executable
    refusal = subprocess.run(
        [*command(PROCESS_AGENT, archive), "pause", "1"], capture_output=True, timeout=60
    )
    assert (refusal.returncode, refusal.stderr) == (1, b"'1' is not the id of a container or a pod\n")


@pytest.mark.real
@pytest.mark.linux
def test_it_has_everything_that_it_imports(archive: Path) -> None:
    subprocess.run([sys.executable, OPTIONS, "-c", IMPORT_ALL, archive], check=True, timeout=60)


def test_all_but_the_relay_has_the_syntax_of_python_3_9() -> None:
    parts = ("fault_agent/", "supervisor", "/proc", "/program", "__main__", "json_lines")
    with zipfile.ZipFile(io.BytesIO(remote_program())) as archive:
        names = [name for name in archive.namelist() if any(part in name for part in parts)]
        for name in names:
            ast.parse(archive.read(name), name, feature_version=(3, 9))
    assert len(names) > len(parts)
