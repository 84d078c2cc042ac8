"""The keeper of a node starts it with every build of Python, or writes down why it cannot."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from laila.lab.remote import supervisor

pytestmark = pytest.mark.real


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)  # the keeper changes its directory
    (tmp_path / "environment").write_text(json.dumps({"PATH": os.environ["PATH"]}))
    return tmp_path


def test_a_node_gets_its_own_process_group_without_setsid(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with conda-forge's Python."""
    spawn = os.posix_spawn

    def without_setsid(*arguments: Any, setsid: bool = False, **options: Any) -> int:
        if setsid:
            raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
        return spawn(*arguments, **options)

    monkeypatch.setattr(os, "posix_spawn", without_setsid)
    pid = supervisor.launch(node, ["sleep", "60"])
    assert pid
    try:
        assert os.getpgid(pid) == pid
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def test_an_unexpected_error_of_a_start_is_written_down(node: Path) -> None:
    assert supervisor.launch(node, ["sleep", "6\0"]) == 0
    assert "null" in json.loads((node / "exit").read_text())["error"]
