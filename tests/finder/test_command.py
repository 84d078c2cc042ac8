"""`laila lab campaign compose.yaml -- COMMAND`, on containers. tests/finder/effects has the judge."""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from laila.cli.main import main
from laila.finder.campaign.coverage import Coverage
from laila.finder.command.recorder import Recorder
from laila.finder.races.experiment import Experiment
from laila.finder.recheck import recheck_recordings
from laila.lab.drivers import run_registry
from laila.lab.faults.schedule import format_schedule
from laila.promises.topologies import load
from laila.system.runtime.concurrency import wait_until
from tests.support.compose_projects import ROOT, need_engine
from tests.support.effort import amount
from tests.support.ports import free_port

pytestmark = pytest.mark.real
IMAGE = "laila-base:3.15"
COMPOSE = """
x-app: &app
  image: {image}
  init: true
  environment: {{BUG: "${{BUG:-}}", PYTHONPATH: /code, API: "api:8000"}}
  volumes: ["{root}/tests/finder/applications:/code:ro", "./data:/directory", "mine:/volume", ".:/project"]
  working_dir: /project
services:
  api: {{<<: *app, command: python3 -S /code/guestbook/app.py api, ports: ["127.0.0.1:{port}:8000"]}}
  store: {{<<: *app, command: python3 -S /code/guestbook/app.py store}}
  tests: {{<<: *app, command: python3 -m unittest, profiles: [test]}}
volumes:
  mine: {{external: true, name: {volume}}}
"""
TESTS = """
import os, unittest, uuid
from urllib.request import urlopen

def call(path):
    if log := os.environ.get("CALLS"):
        with open(log, "a") as file:
            file.write(path.partition("/")[0] + "\\n")
    with urlopen(f"http://{os.environ['API']}/{path}", b"", 10) as response:
        response.read()

class Guestbook(unittest.TestCase):
    def test_ping(self):
        for _ in range(int(os.environ.get("PINGS", "1"))):
            call("ping")

    def test_sign(self):
        call(f"sign/{uuid.uuid4()}")
"""
PYTEST = [sys.executable, "-m", "pytest", "-q", "--assert=plain", "-pno:cacheprovider", "test_guestbook.py"]
SCRIPT = [sys.executable, "-Sc", "import test_guestbook; test_guestbook.Guestbook().test_sign()"]
RESERVATION = """
import test_guestbook, uuid
for table in [uuid.uuid4()] * 2:
    test_guestbook.call(f"reserve/{table}")
"""
PATIENT_UPLOAD = """
import http.client, os, uuid
connection = http.client.HTTPConnection(os.environ["API"], timeout=30)
connection.request("POST", f"/sign/{uuid.uuid4()}", headers={"Content-Length": "1", "Expect": "100-continue"})
assert connection.getresponse().status == 200
"""
RACE = "race-reply:POST_/reserve/*:POST_/reserve/*"
RACES_OF_LOANS = {
    "race-more:POST_/borrow/*:loans@db",
    "race-value:POST_/like/*:books@db",
    "race-value:POST_/edit/*/title/Emma+POST_/edit/*/shelf/top:books@db",
}
LOSS = "fail-request:call=POST_/append/*@api/store"
TITLE = "POST /sign/* answered 200, but POST /append/* never took effect in store"
Result = dict[str, Any]
Campaign = Callable[..., Result]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A user's directory, as the working directory. Yields the name of a volume of theirs."""
    need_engine(IMAGE)
    port, volume = free_port(), f"laila-test-{secrets.token_hex(4)}"
    (tmp_path / "compose.yaml").write_text(COMPOSE.format(image=IMAGE, root=ROOT, port=port, volume=volume))
    (tmp_path / "test_guestbook.py").write_text(TESTS)
    (tmp_path / "data").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("API", f"127.0.0.1:{port}")
    monkeypatch.setenv("CALLS", "calls")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    for name in ("learning.QUIET", "learning.IDLE", "trial.SHORT_WAIT"):
        monkeypatch.setattr(f"laila.finder.suite.{name}", 0.05)
    subprocess.run(["docker", "volume", "create", volume], check=True, capture_output=True)
    yield volume
    subprocess.run(["docker", "volume", "rm", volume], check=True, capture_output=True)


@pytest.fixture
def campaign(project: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Campaign:
    """Runs a campaign that tries only one of its systematic faults, and returns its result with its exit code."""
    monkeypatch.setattr(Coverage, "skips", lambda _, candidate: format_schedule((candidate.turn,)) != LOSS)
    monkeypatch.setattr(Experiment, "race_with_itself", lambda _: None)

    def run(command: Sequence[str], *options: str) -> Result:
        options = ("--settle", "0.1", "--shrink", "0", "--json", *options)
        code = main(["lab", "campaign", "compose.yaml", *options, "--", *command])
        result = json.loads(capsys.readouterr().out)
        return {**result, **result["summary"]["details"].get("campaign", {}), "code": code}

    return run


def require_untouched(volume: str) -> None:
    assert list(Path("data").iterdir()) == []
    listing = ["docker", "run", "--rm", "--network=none", "-v", f"{volume}:/volume", IMAGE, "ls", "/volume"]
    assert subprocess.check_output(listing) == b""
    assert run_registry.runs() == []


@pytest.mark.container
def test_a_lost_write_is_found_with_one_test_after_many_calls(
    project: str, campaign: Campaign, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BUG", "1")
    monkeypatch.setenv("PINGS", amount("30", "1500"))
    result = campaign(PYTEST)
    (failure,) = result["failures"]
    assert (result["code"], failure["headline"]) == (1, TITLE)
    assert result["sentence"] == result["summary"]["sentence"] == TITLE
    assert [row["label"] for row in failure["diagram"]["broken"]] == ["POST /sign/*", "POST /append/*"]
    assert (result["not_masked"], result["suspicions"]) == ([], [])
    line = ["compose.yaml", "--faults", LOSS, "--test", "test_guestbook.py::Guestbook::test_sign"]
    assert shlex.split(failure["command"])[3:8] == line
    assert recheck_recordings(result["folder"]).same
    assert f">{TITLE}<" in Path(result["folder"], "report.html").read_text()
    assert Path("calls").read_text().split()[-5:] == ["sign"] * 5, "only the test that reaches the point runs"
    require_untouched(project)


@pytest.mark.container
@pytest.mark.parametrize(
    "script",
    [
        "docker compose -p mine up -d --build; docker compose -p mine run --rm -it tests; docker compose down -v",
        "docker compose exec -e API=127.0.0.1:8000 api python3 -m unittest",
    ],
    ids=["run", "exec"],
)
@pytest.mark.thorough(but=["[run]"])
def test_tests_in_a_service_reach_the_labs_project_without_a_published_port(
    project: str, campaign: Campaign, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    monkeypatch.setenv("BUG", "1")
    file = Path("compose.yaml")
    file.write_text(re.sub(r", ports: \[.*?\]", "", file.read_text()))
    result = campaign(["sh", "-ec", script])
    (failure,) = result["failures"]
    assert (failure["headline"], failure["test"]) == (TITLE, "test_guestbook.Guestbook.test_sign")
    require_untouched(project)


def races(capsys: pytest.CaptureFixture[str], *arguments: str) -> Result:
    code = main(["lab", "races", "--json", *arguments])
    result = json.loads(capsys.readouterr().out)
    return {**result, **result["summary"]["details"]["campaign"], "code": code}


@pytest.mark.container
def test_races_in_rows_are_found_with_one_run_of_the_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    need_engine()
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BUG", "1")
    monkeypatch.setenv("API_PORT", str(free_port()))
    applications = ROOT / "tests/finder/applications"
    script = "echo run >>runs; " + shlex.join([sys.executable, str(applications / "happy_paths.py"), "loans"])
    result = races(capsys, str(applications / "loans/compose.yaml"), "--", "sh", "-c", script)
    titles = {failure["key"]: failure["headline"] for failure in result["failures"]}
    assert (result["code"], titles.keys(), result["races_left"]) == (1, RACES_OF_LOANS, 0)
    assert titles["race-value:POST_/like/*:books@db"].endswith("`likes` is 1, and sequentially it is 2")
    assert Path("runs").read_text() == "run\n"
    rechecked = recheck_recordings(result["folder"])
    assert rechecked.same
    assert {str(finding.key) for finding in rechecked.findings} >= RACES_OF_LOANS


@pytest.mark.container
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("bug", ["1", pytest.param("", marks=pytest.mark.thorough)])
def test_a_race_outside_the_rows_is_found_by_running_the_test_again(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], bug: str
) -> None:
    monkeypatch.setenv("BUG", bug)
    result = races(capsys, "compose.yaml", "--", sys.executable, "-Sc", RESERVATION)
    assert (result["code"], [failure["key"] for failure in result["failures"]]) == (
        (1, [RACE]) if bug else (0, [])
    )
    for failure in result["failures"]:
        assert {row["source"] for row in failure["diagram"]["broken"]} == {"test", "api (1)", "api (2)"}
    for failure in amount((), result["failures"]):  # test_in_process.py repeats and accepts a finding too
        again = races(capsys, "--accept", RACE, *shlex.split(failure["command"])[3:])
        assert (again["code"], [known["key"] for known in again["failures"]]) == (0, [RACE])


@pytest.mark.container
@pytest.mark.thorough
@pytest.mark.usefixtures("project")
def test_the_verdict_names_a_request_that_cannot_be_copied(capsys: pytest.CaptureFixture[str]) -> None:
    result = races(capsys, "compose.yaml", "--", sys.executable, "-Sc", PATIENT_UPLOAD)
    assert result["code"] == 2
    assert "Not judged: the races of POST /sign/*, because the request cannot be" in " ".join(
        result["remarks"]
    )


@pytest.mark.container
def test_a_pull_request_tries_only_what_has_changed(campaign: Campaign, tmp_path: Path) -> None:
    assert campaign(PYTEST, "--out", "cache")["trials"] == 1
    Path("cache").rename("restored")
    unchanged = campaign(PYTEST, "--out", "restored", "--changed", "--time", "0.01")
    assert (unchanged["code"], unchanged["trials"]) == (0, 0)
    assert "passed in the last complete campaign, and were skipped" in unchanged["sentence"]
    assert str(tmp_path) not in "".join(
        path.read_text() for path in Path("restored/campaign-progress").iterdir()
    )


@pytest.mark.container
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(("bug", "code"), [("1", 1), ("", 0)])
@pytest.mark.thorough(but=["1-1"])
def test_a_check_replays_a_fault(monkeypatch: pytest.MonkeyPatch, bug: str, code: int) -> None:
    monkeypatch.setenv("BUG", bug)
    assert main(["lab", "check", "compose.yaml", "--faults", LOSS, "--settle", "0.1", "--", *SCRIPT]) == code


@pytest.mark.container
@pytest.mark.thorough
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("fault", ["fail-request:call", "duplicate:call", "duplicate:of"])
def test_a_check_lists_the_names_if_none_matches(capsys: pytest.CaptureFixture[str], fault: str) -> None:
    assert (
        main(["lab", "check", "compose.yaml", "--faults", f"{fault}=POST_/sign@test/api", "--", *SCRIPT]) == 2
    )
    assert "= are POST_/sign/*" in " ".join(" ".join(capsys.readouterr()).split())


@pytest.mark.container
@pytest.mark.thorough
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("way", ["env", "docker compose run tests", "docker compose exec api"])
def test_the_tests_end_with_a_killed_lab(way: str) -> None:
    seconds = f"300.{secrets.randbelow(10**9)}"

    def is_running() -> bool:
        return subprocess.run(["pgrep", "-fx", f"sleep {seconds}"], capture_output=True).returncode == 0

    command = "lab", "races", "compose.yaml", "--", *way.split(), "sleep", seconds
    with subprocess.Popen([sys.executable, "-m", "laila.cli.main", *command]) as lab:
        has_started = wait_until(is_running, 120, interval=0.2)
        lab.kill()
    assert has_started
    assert wait_until(lambda: not is_running(), 120, interval=0.2)
    assert wait_until(lambda: all(run.controller.pid != lab.pid for run in run_registry.runs()), 120)


@pytest.mark.container
@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("true", "passes without calling any service.*Lab.adopt"),
        (
            "echo 'KeyError: my own words'; seq 500 | sed 's/^/    at frame /'; exit 3",
            "fails without any fault: it exits with code 3 .*my own words.*command.log",
        ),
        ("docker compose -f other.yaml run tests; sleep 600", "was stopped, because it uses .* other.yaml"),
    ],
    ids=["idle", "failing", "trespassing"],
)
@pytest.mark.thorough(but=["trespassing"])
def test_a_command_that_proves_nothing_is_refused(campaign: Campaign, script: str, message: str) -> None:
    result = campaign(["sh", "-c", script])
    assert result["code"] == 2
    assert re.search(message, result["sentence"]), result["sentence"]
    assert (Path(result["folder"]) / "logs/command.log").exists()


@pytest.mark.container
@pytest.mark.thorough
def test_a_file_that_works_with_compose_up_works_here(campaign: Campaign, tmp_path: Path) -> None:
    """It has one-shot services that nobody awaits, a volume that is a directory, and an image with newer sources."""
    image, file = f"laila-test-{secrets.token_hex(4)}", Path("compose.yaml")
    Path("Dockerfile").write_text(f"FROM {IMAGE}\nCMD exit 3\n")
    subprocess.run(["docker", "build", "-t", image, "."], check=True, capture_output=True)
    Path("Dockerfile").write_text(f"FROM {IMAGE}\nCMD rm /bound/mine\n")
    (bound := tmp_path / "bound").mkdir()
    (bound / "mine").touch()
    services = f"""
  quick: {{image: {image}, build: ., volumes: ["bound:/bound"]}}
  slow: {{image: {IMAGE}, command: sleep 2}}
volumes:
  bound: {{driver_opts: {{type: none, o: bind, device: "{bound}"}}}}
"""
    file.write_text(file.read_text().replace("\nvolumes:\n", services))
    try:
        result = campaign(PYTEST)
    finally:
        subprocess.run(["docker", "image", "rm", image], check=False, capture_output=True)
    assert (result["code"], result["trials"]) == (0, 1), result["sentence"]
    assert (bound / "mine").exists()


@pytest.mark.container
@pytest.mark.parametrize("service", ["upload", "publish"])
def test_a_command_that_runs_a_service_with_a_way_out_is_told_the_cause(
    campaign: Campaign, service: str
) -> None:
    tools = (
        "  upload: {<<: *app, network_mode: host, profiles: [tools]}\n"
        "  publish: {<<: *app, depends_on: [upload], profiles: [tools]}\n"
    )
    file = Path("compose.yaml")
    file.write_text(file.read_text().replace("services:\n", f"services:\n{tools}"))
    result = campaign(["docker", "compose", "run", "--rm", service, "true"])
    assert result["code"] == 2
    assert "upload has `network_mode: host`" in result["sentence"]
    assert '`unconfined = ["upload"]`' in result["sentence"]


@pytest.mark.container
@pytest.mark.usefixtures("project")
@pytest.mark.thorough
def test_a_port_that_is_taken_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    port = int(os.environ["API"].partition(":")[2])
    with socket.create_server(("127.0.0.1", port)):
        assert main(["lab", "campaign", "compose.yaml", "--json", "--", *PYTEST]) == 2
    assert f"another program has the host's port {port}" in capsys.readouterr().out
    assert not Path("calls").exists()
    assert load("compose.yaml").names == ("api", "store")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("campaign replicated --driver process -- true", "a command needs a compose file"),
        ("campaign replicated --", "a command must follow --"),
        ("campaign -- no-such-program", "cannot run no-such-program"),
        ("campaign --workloads set -- true", "the command is the workload"),
        ("races compose.yaml", "name the command that runs your tests after --"),
        ("check -- true", "a check of a command needs --faults"),
    ],
)
def test_a_wrong_command_line_is_explained(
    capsys: pytest.CaptureFixture[str], arguments: str, message: str
) -> None:
    assert main(["lab", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


def campaign_figures(application: str, test: Sequence[str], out: Path, variables: dict[str, str]) -> Result:
    """Run a complete campaign in a process of its own."""
    argv = [sys.executable, "-m", "laila.cli.main", "lab", "campaign", "compose.yaml", "--out", out, "--json"]
    argv += ["--settle", "10", "--shrink", "0", "--", sys.executable, *test]
    done = subprocess.run(
        argv, cwd=ROOT / application, env=os.environ | variables, capture_output=True, timeout=3000
    )
    result = json.loads(done.stdout)
    figures = result["summary"]["details"]["campaign"]
    assert done.returncode == bool(figures["failures"]), result["sentence"]
    return figures


@pytest.mark.thorough
@pytest.mark.container
@pytest.mark.parametrize(
    ("application", "bug", "rule"),
    [
        ("docs/examples/shop", "early-ack", "no_effect_is_lost"),
        ("docs/examples/shop", "retry", "no_effect_is_repeated"),
        ("docs/examples/shop", "", ""),
        ("tests/finder/applications/cache", "1", "no_effect_is_lost"),
        ("tests/finder/applications/cache", "", ""),
        ("tests/finder/applications/mailer", "1", "no_effect_is_lost"),
        ("tests/finder/applications/mailer", "", ""),
        ("tests/finder/applications/orders", "1", "no_effect_is_lost"),
        ("tests/finder/applications/orders", "", ""),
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
    variables = {"BUG": bug, "API_PORT": str(free_port()), "PSP_PORT": str(free_port())}
    figures = campaign_figures(application, test, tmp_path, variables)
    assert {failure["rule"] for failure in figures["failures"]} == ({f"command: {rule}"} if bug else set())
    assert figures["not_masked"]
    assert bug or sum("sigterm" not in suspicion["key"] for suspicion in figures["suspicions"]) <= 1


@pytest.mark.thorough
@pytest.mark.container
@pytest.mark.long
@pytest.mark.parametrize("bug", ["1", ""])
@pytest.mark.parametrize(
    ("database", "package"), [("postgres", ""), ("mysql", "mysql-server"), ("mongodb", "mongodb")]
)
def test_planted_races_are_found_on_each_database(
    tmp_path: Path, database: str, package: str, bug: str
) -> None:
    need_engine()
    clients = ROOT / ".build/applications/loans"
    subprocess.run(
        [ROOT / "tools/lib/example-packages", clients, "pymysql", "pymongo"], check=True, timeout=600
    )
    variables = {"BUG": bug, "API_PORT": str(free_port()), "DATABASE": database, "PACKAGES": str(clients)}
    if package:
        installer = [ROOT / "tools/lib/conda-forge", database, package]
        variables["SERVER"] = subprocess.check_output(installer, text=True, timeout=600).strip()
    figures = campaign_figures(
        "tests/finder/applications/loans", ["../happy_paths.py", "loans"], tmp_path, variables
    )
    found = {failure["key"] for failure in figures["failures"]}
    assert found == ({*RACES_OF_LOANS, "repeated:POST_/fine/*:INSERT_fines@db"} if bug else set())


@pytest.mark.thorough
@pytest.mark.container
@pytest.mark.long
def test_a_row_that_comes_during_a_later_trial_is_not_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    need_engine()
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)
    monkeypatch.chdir(ROOT / "tests/finder/applications/orders")
    monkeypatch.setenv("BUG", "late")
    monkeypatch.setenv("API_PORT", str(free_port()))
    monkeypatch.setattr(Coverage, "skips", lambda _, candidate: candidate.kind != "drop-request")
    command = [sys.executable, "../happy_paths.py", "orders"]
    with mock.patch.object(Recorder, "expect", autospec=True, side_effect=Recorder.expect) as expect:
        assert main(["lab", "campaign", "compose.yaml", "--out", str(tmp_path), "--", *command]) == 0
    expect.assert_called()  # otherwise the first trial has waited by itself
