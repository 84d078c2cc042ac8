"""Commands that use the `ssh` program ignore what a login prints. The lab's driver has tests with a real sshd."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from laila.cli.secret.deployments import RemoteSecretFile
from laila.errors import Unreachable
from laila.locks.volumecheck.nodes import AgentNode

pytestmark = pytest.mark.real
NOISE = "echo Now using node v22; echo no tty >&2; printf 'no newline'"
Login = Callable[[str], None]


@pytest.fixture
def login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Login:
    """A function that installs an `ssh` which runs a start-up script, and then the command on this machine."""

    def install(script: str) -> None:
        (tmp_path / "ssh").write_text(f'#!/bin/sh\n{script}\nfor last; do :; done\neval "$last"\n')
        (tmp_path / "ssh").chmod(0o700)

    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    return install


@pytest.mark.linux
def test_a_secret_file_and_its_errors(login: Login, tmp_path: Path) -> None:
    login(NOISE)
    file = RemoteSecretFile("host", str(tmp_path / "it's secret"))
    with pytest.raises(Unreachable, match="^cat: "):
        file.read()
    Path(file.path).touch()
    file.write(["old", "new"])
    assert file.read() == ["old", "new"]


def test_the_agent_of_a_volume_check(login: Login) -> None:
    login(NOISE)
    script = """read request; echo '{"id": 1, "ok": true, "result": {}}'"""
    with AgentNode(["sh", "-c", script], host="host") as node:
        assert node.ask({}, 60) == {}


def test_a_login_that_exits_with_0_has_written_nothing(login: Login) -> None:
    login("echo This account is closed; exit 0")
    with pytest.raises(Unreachable, match="host did not run the command .This account is closed"):
        RemoteSecretFile("host", "secret").write(["new"])
