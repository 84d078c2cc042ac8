"""The examples in the docstrings of the library's core run, and print what they show."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

MODULES = (
    "codec errors peering.communication net.futures net.limits peering.manifests peering.peer peering.policy "
    "net.transport.tcp entries.memory_api pools.backends.filesystem pools.backends.key_value "
    "pools.backends.memory pools.backends.postgres pools.backends.redis pools.backends.s3 pools.backends.sqlite "
    "pools.base pools.entries pools.ids system.runtime.activity"
)
PROGRAM = """
import doctest, importlib, sys
for name in sys.argv[1:]:
    result = doctest.testmod(importlib.import_module(f"laila.{name}"))
    assert result.attempted and not result.failed, name
"""


@pytest.mark.real
def test_the_examples_run(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, *MODULES.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
