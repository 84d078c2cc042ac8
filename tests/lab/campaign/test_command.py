"""`laila lab campaign compose.yaml -- COMMAND`, on containers. test_baseline.py has the comparison of traces."""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila.cli.main import main
from laila.errors import BadConfig, LabError
from laila.lab.campaign.command.learning import Learning
from laila.lab.campaign.command.program import Command
from laila.lab.campaign.coverage import Coverage
from laila.lab.drivers import run_registry
from laila.lab.drivers.compose.file import detach_resources
from laila.lab.faults.schedule import format_schedule
from laila.lab.report.recheck import recheck
from laila.testing.topologies import load
from tests.support.compose_projects import ROOT, need_engine
from tests.support.ports import free_port

pytestmark = pytest.mark.real
IMAGE = "laila-base:3.13"
COMPOSE = """
x-app: &app
  image: {image}
  init: true
  environment: {{BUG: "${{BUG:-}}", PYTHONPATH: /code}}
  volumes: ["{root}/tests/applications:/code:ro", "./data:/directory", "mine:/volume"]
services:
  api: {{<<: *app, command: python3 -S /code/guestbook/app.py api, ports: ["127.0.0.1:{port}:8000"]}}
  store: {{<<: *app, command: python3 -S /code/guestbook/app.py store}}
volumes:
  mine: {{external: true, name: {volume}}}
"""
TESTS = """
import os, uuid
from urllib.request import urlopen

def call(path):
    with open("calls", "a") as file:
        file.write(path.partition("/")[0] + "\\n")
    urlopen(f"http://127.0.0.1:{os.environ['PORT']}/{path}", b"", 10).close()

def test_ping():
    call("ping")

def test_sign():
    call(f"sign/{uuid.uuid4()}")
"""
PYTEST = [sys.executable, "-m", "pytest", "-q", "--assert=plain", "-pno:cacheprovider", "test_guestbook.py"]
SCRIPT = [sys.executable, "-Sc", "import test_guestbook; test_guestbook.test_sign()"]
LOSS = "fail-request:call=POST_/append/*@api/store"


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A user's directory, as the working directory. Yields the name of a volume of theirs."""
    need_engine(IMAGE)
    port, volume = free_port(), f"laila-test-{secrets.token_hex(4)}"
    (tmp_path / "compose.yaml").write_text(COMPOSE.format(image=IMAGE, root=ROOT, port=port, volume=volume))
    (tmp_path / "test_guestbook.py").write_text(TESTS)
    (tmp_path / "data").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PORT", str(port))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    for name, value in (("QUIET", 0.05), ("IDLE", 0.05), ("RUNS", 2)):
        monkeypatch.setattr(f"laila.lab.campaign.command.learning.{name}", value)
    monkeypatch.setattr("laila.lab.campaign.command.trial.SHORT_WAIT", 0.0)
    subprocess.run(["docker", "volume", "create", volume], check=True, capture_output=True)
    yield volume
    subprocess.run(["docker", "volume", "rm", volume], check=True, capture_output=True)


def campaign(monkeypatch: pytest.MonkeyPatch, schedules: list[str], command: list[str]) -> int:
    """Run a campaign that tries only these of its systematic faults."""
    monkeypatch.setattr(
        Coverage, "skips", lambda _, candidate: format_schedule((candidate.turn,)) not in schedules
    )
    return main(
        ["lab", "campaign", "compose.yaml", "--settle", "0.1", "--shrink", "0", "--json", "--", *command]
    )


@pytest.mark.container
def test_a_lost_write_is_found_with_one_test_and_the_users_data_stays_untouched(
    project: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("BUG", "1")
    assert campaign(monkeypatch, [LOSS], PYTEST) == 1
    result = json.loads(capsys.readouterr().out)
    figures = result["summary"]["details"]["campaign"]
    (failure,) = figures["failures"]
    assert "api→store POST /append/* never took effect" in failure["violation"]
    assert [row["label"] for row in failure["diagram"]["broken"]] == ["POST /sign/*", "POST /append/*"]
    assert (figures["not_masked"], figures["suspicions"]) == ([], [])
    assert shlex.split(failure["command"])[3:6] == ["compose.yaml", "--faults", LOSS]
    assert recheck(result["folder"]).same
    assert Path("calls").read_text().split()[-5:] == ["sign"] * 5, "only the test that reaches the point runs"

    assert list(Path("data").iterdir()) == []
    listing = ["docker", "run", "--rm", "--network=none", "-v", f"{project}:/volume", IMAGE, "ls", "/volume"]
    assert subprocess.check_output(listing) == b""
    assert run_registry.runs() == []


@pytest.mark.container
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(("bug", "code"), [("1", 1), ("", 0)])
def test_a_check_replays_a_fault(monkeypatch: pytest.MonkeyPatch, bug: str, code: int) -> None:
    monkeypatch.setenv("BUG", bug)
    assert main(["lab", "check", "compose.yaml", "--faults", LOSS, "--settle", "0.1", "--", *SCRIPT]) == code


@pytest.mark.container
@pytest.mark.usefixtures("project")
def test_a_command_that_proves_nothing_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The other commands are tried on the nodes of the campaign, just before its own."""
    test, baseline = shlex.join(SCRIPT), Learning.baseline
    others = {
        f"{test} && mkdir once": "is flaky, or cannot run twice",
        "true": "passes without calling any service",
    }

    def after_the_others(learning: Learning) -> object:
        while others:
            script, message = others.popitem()
            with pytest.raises(LabError, match=message):
                baseline(Learning(learning._lab, Command(("sh", "-c", script))))
        return baseline(learning)

    monkeypatch.setattr(Learning, "baseline", after_the_others)
    assert campaign(monkeypatch, [LOSS], ["sh", "-c", f"{test}; echo my own words; exit 3"]) == 2
    sentence = json.loads(capsys.readouterr().out)["sentence"]
    assert re.search("fails without any fault: it exits with code 3 .*my own words", sentence), sentence
    assert not others


@pytest.mark.container
@pytest.mark.usefixtures("project")
def test_a_port_that_is_taken_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", int(os.environ["PORT"]))):
        assert main(["lab", "campaign", "compose.yaml", "--json", "--", *PYTEST]) == 2
    assert f"another program has the host's port {os.environ['PORT']}" in capsys.readouterr().out
    assert not Path("calls").exists()
    assert load("compose.yaml").names == ("api", "store")


@pytest.mark.parametrize(
    ("key", "value"), [("volumes_from", ["container:mine"]), ("network_mode", "container:mine")]
)
def test_a_service_may_not_reach_into_a_container_of_the_user(key: str, value: object) -> None:
    detach_resources({"services": {"api": {"volumes_from": ["db", "container:mine:ro"]}}})
    with pytest.raises(BadConfig, match=f"api has `{key}: container:mine`"):
        detach_resources({"services": {"api": {key: value}}})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("campaign replicated --driver process -- true", "a command needs a compose file"),
        ("campaign replicated --", "a command must follow --"),
        ("campaign -- no-such-program", "cannot run no-such-program"),
        ("campaign --workloads set -- true", "the command is the workload"),
        ("check -- true", "a check of a command needs --faults"),
    ],
)
def test_a_wrong_command_line_is_explained(
    capsys: pytest.CaptureFixture[str], arguments: str, message: str
) -> None:
    assert main(["lab", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


def test_a_command_that_does_not_end_is_killed_with_its_children() -> None:
    read_end, write_end = os.pipe()
    script = f"exec 3>/proc/{os.getpid()}/fd/{write_end}; sleep 600 & echo started >&3; wait"
    with Command(("sh", "-c", script)).started("none") as running:
        assert os.read(read_end, 100) == b"started\n"
        assert running.finish(0).outcome.startswith("does not end within")
    os.close(write_end)
    assert os.read(read_end, 100) == b""
    os.close(read_end)


@pytest.mark.thorough
@pytest.mark.container
@pytest.mark.parametrize(
    ("application", "bug", "rule"),
    [
        ("docs/examples/shop", "early-ack", "no_effect_is_lost"),
        ("docs/examples/shop", "retry", "no_effect_is_repeated"),
        ("docs/examples/shop", "", ""),
        ("tests/applications/cache", "1", "no_effect_is_lost"),
        ("tests/applications/cache", "", ""),
        ("tests/applications/mailer", "1", "no_effect_is_lost"),
        ("tests/applications/mailer", "", ""),
    ],
)
@pytest.mark.long
def test_an_ordinary_test_shows_a_planted_bug_and_no_other(
    tmp_path: Path, application: str, bug: str, rule: str
) -> None:
    need_engine()
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)
    test = (
        ["../happy_paths.py", Path(application).name]
        if "tests" in application
        else ["-m", "pytest", "smoke.py"]
    )
    argv = [
        sys.executable,
        "-m",
        "laila.cli.main",
        "lab",
        "campaign",
        "compose.yaml",
        "--out",
        tmp_path,
        "--json",
    ]
    argv += ["--settle", "10", "--shrink", "0", "--", sys.executable, *test]
    done = subprocess.run(
        argv,
        cwd=ROOT / application,
        env=os.environ | {"BUG": bug, "API_PORT": str(free_port()), "PSP_PORT": str(free_port())},
        capture_output=True,
        timeout=3000,
        check=False,
    )
    figures = json.loads(done.stdout)["summary"]["details"]["campaign"]
    assert {failure["rule"] for failure in figures["failures"]} == ({f"command: {rule}"} if bug else set())
    assert done.returncode == bool(bug)
    assert figures["not_masked"]
    assert bug or len(figures["suspicions"]) <= 1
