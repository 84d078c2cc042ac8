"""`DOCKER_HOST=ssh://…`, with the real `ssh` and a real sshd in front of this machine's engine."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from laila.errors import LabError
from laila.lab.drivers.docker import engine
from laila.lab.drivers.docker.ssh_engine import ssh_command
from laila.testing import Lab
from tests.support.compose_projects import IMAGE, engine_access, write
from tests.support.ssh_machines import MAX_SESSIONS, Machines, appended, machines, need_image


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    need_image()
    with machines(tmp_path_factory.mktemp("keys"), 1, engine_access()) as found:
        yield found


@pytest.fixture
def over_ssh(server: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The engine is at a name that only the configuration of ssh knows. ssh does not look for that in $HOME."""
    settings = {
        "HostName": server.each[0].address,
        "User": "root",
        "IdentityFile": server.folder / "key",
        "UserKnownHostsFile": server.known_hosts,
        "KexAlgorithms": "curve25519-sha256",  # the default takes ten times the processor time
    }
    (tmp_path / "config").write_text(
        "Host engine\n" + "".join(f"{key} {value}\n" for key, value in settings.items())
    )
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n')
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("DOCKER_HOST", "ssh://engine")


@pytest.mark.container
@pytest.mark.usefixtures("over_ssh")
class TestOverSsh:
    def test_a_partition_with_more_programs_than_sshd_allows_sessions(self, tmp_path: Path) -> None:
        node = (
            f"{{image: {IMAGE}, entrypoint: [sleep, infinity], command: [], healthcheck: {{disable: true}}}}"
        )
        with Lab.start(str(write(tmp_path, f"services: {{a: {node}, b: {node}}}")), out=tmp_path) as lab:
            driver = lab.driver
            channels = [driver.open("a", ["cat"]) for _ in range(MAX_SESSIONS + 1)]
            with lab.fault("partition@a/b"):
                for channel in channels:
                    channel.send(b"hello")
                    assert next(channel.lines()) == b"hello"
            assert [channel.close(30) for channel in channels] == [0] * len(channels)
        with closing(engine.connect()) as client:
            assert list(engine.labelled(client, f"{engine.RUN_LABEL}={driver.run.run_id}")) == []

    def test_output_of_the_login_shell_is_skipped(self, server: Machines) -> None:
        with (
            appended(server.each[0], "/root/.bashrc", "echo Welcome; printf 'no newline'"),
            closing(engine.connect()) as client,
        ):
            assert client.ping()

    @pytest.mark.thorough
    def test_a_check_of_lailas_own_nodes(self, tmp_path: Path) -> None:
        words = ["lab", "check", "--driver", "docker", "--workloads", "register", "--out", str(tmp_path)]
        command = [str(Path(sys.executable).with_name("laila"))]
        done = subprocess.run(
            [*command, *words, "--clients", "1", "--faults", "partition:for=0.5,kill:for=0.5"],
            capture_output=True,
            text=True,
            timeout=500,
        )
        assert done.returncode == 0, done.stdout + done.stderr

    @pytest.mark.parametrize(
        ("host", "message"),
        [
            ("ssh://nobody@engine", r"ssh: nobody@.*Permission denied \(publickey\)"),
            ("ssh://engine:2022", "ssh: connect to host .* port 2022: Connection refused"),
            ("ssh://engine/no/docker.sock", "ssh: .*/no/docker.sock"),
        ],
    )
    def test_an_error_has_the_words_of_ssh(
        self, monkeypatch: pytest.MonkeyPatch, host: str, message: str
    ) -> None:
        monkeypatch.setenv("DOCKER_HOST", host)
        with pytest.raises(LabError, match=f"no container engine answers .{host}: {message}"):
            engine.connect()


@pytest.mark.parametrize(
    ("url", "end"),
    [
        ("ssh://Build", ["--", "Build", "docker system dial-stdio"]),
        ("ssh://me@[fd00::5]:2222/", ["-l", "me", "-p", "2222", "--", "fd00::5", "docker system dial-stdio"]),
        ("ssh://far/run/my.sock", ["--", "far", "docker --host unix:///run/my.sock system dial-stdio"]),
    ],
)
def test_the_command_for_an_address(url: str, end: list[str]) -> None:
    assert ssh_command(url)[-len(end) :] == end
