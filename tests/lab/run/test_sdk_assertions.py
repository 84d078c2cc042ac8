"""Assertions inside the services, made with the real Antithesis SDK."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any
from xmlrpc.client import ServerProxy
from zipfile import ZipFile

import pytest

from laila.lab.drivers.capabilities import MAX_SDK_OUTPUT, SDK_VARIABLE
from laila.lab.drivers.docker import engine
from laila.lab.drivers.linux import disks
from laila.lab.report import run_folder
from laila.lab.report.evidence_page import page_data
from laila.lab.report.recheck import recheck
from laila.lab.run import assertions
from laila.lab.run.steps import Step
from laila.promises.topologies import load
from laila.testing import Lab, Node, TrialResult, ok
from tests.support.compose_projects import IMAGE, ROOT, need_engine, project, write
from tests.support.ssh_machines import machines
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real
USES_SDK = True

CHARGED, RETRIED = "always charged once", "sometimes a retry happened"
NODE = """
[[nodes]]
name = "NAME"
command = ["{python}", "{files}/sdk_service.py", "{host}", "{port}", "truncate"]
ports = {api = 9000}
files = ["sdk_service.py", "antithesis.zip"]
"""
API = '[[nodes]]\nname = "api"\n'


@pytest.fixture
def app(tmp_path: Path) -> Path:
    """A directory with the service and the SDK."""
    (directory := tmp_path / "app").mkdir()
    shutil.copy(ROOT / "tests/support/sdk_service.py", directory)
    with ZipFile(directory / "antithesis.zip", "w") as archive:
        for file in metadata.files("antithesis") or ():
            if file.suffix == ".py" or file.name == "METADATA":
                archive.writestr(str(file), file.read_binary())
        archive.mkdir("antithesis")  # it is a namespace package
    return directory


@pytest.fixture
def no_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOCAL_INTERVAL", "REMOTE_INTERVAL", "UNUSED_INTERVAL"):
        monkeypatch.setattr(assertions, name, 3600)


@pytest.fixture
def lab(app: Path) -> Iterator[Lab]:
    with Lab.start(topology(app, "api"), driver="process", out=app.parent) as started:
        yield started


def topology(app: Path, *names: str) -> str:
    nodes = "".join(NODE.replace("NAME", name) for name in names)
    (app / "app.toml").write_text(f'image = "{IMAGE}"\n{nodes}')
    return str(app / "app.toml")


def call(node: Node, function: str, *arguments: Any) -> Any:
    with ServerProxy(f"http://{node.lab.driver.reach(node.name, 9000)}", allow_none=True) as proxy:
        return getattr(proxy, function)(*arguments)


def run_python(lab: Lab, code: str) -> None:
    """Run code in another process of the node `api`. `output` is the SDK's file."""
    prelude = f"import os; output = open(os.environ['{SDK_VARIABLE}'], 'ab', buffering=0)\n"
    result = lab.nodes["api"].exec(sys.executable, "-c", prelude + code)
    assert result.code == 0, result.stderr


def judge(lab: Lab, action: Callable[[], object] = lambda: None) -> TrialResult:
    """Perform an action in a run, and check that the run's history gives the same judgements."""
    result = lab.run_steps(Step("action", "perform the action", lambda context: str(action())))
    assert recheck(result.folder).judgements == lab.controller.judgements
    return result


def verdicts(result: TrialResult) -> dict[str, str]:
    return {f"{one['check']} {one['name']}": one["verdict"] for one in result.result.judgements}


class Client:
    def __init__(self, node: Node) -> None:
        self.node = node

    def invoke(self, op: Any) -> Any:
        if op.op == "read":
            return ok(call(self.node, "get", op.key))
        return ok(call(self.node, "write", op.key, op.value))


def test_a_violation_fails_a_trial_whose_history_is_correct(lab: Lab) -> None:
    api = lab.nodes["api"]
    result = lab.run("register", client=Client, clients=2, settle=0, during=lambda: call(api, "charge", 2))
    message = (
        r'"charged once" was false in api at \S*sdk_service.py:21 \(charge\), with the details {"times": 2}'
    )
    with pytest.raises(AssertionError, match=f"{message}\n  node: api\n"):
        result.check()
    assert [step.key for step in result.result.steps if step.state == "failed"] == ["judge-sdk-assertions"]
    assert "sdk_service.py:21" in (result.folder / "report.html").read_text()
    assert recheck(result.folder, write=True).same


def test_a_system_without_assertions_gets_no_step_and_no_record(lab: Lab) -> None:
    result = judge(lab).check()
    assert [step.key for step in result.result.steps] == ["attach", "action", "detach"]
    assert "assertion" not in (result.folder / "history.jsonl").read_text()


def test_a_condition_must_hold_once_in_any_service_and_any_run(app: Path) -> None:
    with Lab.start(topology(app, "api", "other"), driver="process", out=app.parent) as lab:
        result = judge(lab, lambda: call(lab.nodes["api"], "attempt", 1))
        assert (result.verdict, verdicts(result)) == ("unknown", {RETRIED: "unknown"})
        assert "never true in api at" in result.error
        judge(lab, lambda: call(lab.nodes["other"], "attempt", 2)).check()
        assert verdicts(judge(lab)) == {RETRIED: "ok"}


EVERY_KIND = """
from antithesis.assertions import always, always_or_unreachable, reachable, sometimes, unreachable

def evaluate(condition):
    always(condition, "a", {"ratio": float("nan")})
    always_or_unreachable(condition, "b", {})
    sometimes(condition, "c", {})
    reachable("d", {})
    if not condition:
        unreachable("e", {})
"""


def test_every_kind_of_assertion_when_declared_true_and_false(lab: Lab, tmp_path: Path) -> None:
    (source := tmp_path / "source").mkdir()
    (source / "kinds.py").write_text(EVERY_KIND)
    catalog = tmp_path / "catalog.json"
    subprocess.run([sys.executable, "-m", "antithesis.catalog", source, "-o", catalog], check=True)
    required = ['sometimes "a" is reached', "sometimes c", "sometimes d"]
    invariants = ["always a", "always b", "unreachable e"]

    run_python(lab, f"os.environ['ANTITHESIS_ASSERTION_CATALOG'] = '{catalog}'{EVERY_KIND}")
    assert verdicts(judge(lab)) == dict.fromkeys(required, "unknown") | dict.fromkeys(invariants, "ok")
    run_python(lab, f"{EVERY_KIND}evaluate(True)")
    assert verdicts(judge(lab)) == dict.fromkeys(required + invariants, "ok")
    run_python(lab, f"{EVERY_KIND}evaluate(False)")
    assert verdicts(judge(lab)) == dict.fromkeys(required, "ok") | dict.fromkeys(invariants, "illegal")


def test_a_violation_is_dated_by_polling_and_survives_a_truncation(lab: Lab) -> None:
    def violate() -> None:
        call(lab.nodes["api"], "charge", 2)
        wait_until(lambda: lab.controller._assertions._files["api"].first)
        run_python(lab, "output.truncate(0)")

    result = judge(lab, violate).result
    step = result.steps[1]
    assert step.began < result.causes[0]["at"] < step.began + step.seconds
    assert "before this run began" in judge(lab).result.causes[0]["why"]["text"]


FIELDS = {"message": "m", "assert_type": "always", "hit": True, "must_hit": True, "condition": False}
FAILURE = json.dumps({"antithesis_assert": FIELDS}).encode()
UNREADABLE = {"readable assertions api": "unknown"}


@pytest.mark.parametrize(
    ("writes", "expected"),
    [
        pytest.param([FAILURE[:30], FAILURE[30:]], {"always m": "illegal"}, id="unfinished"),
        pytest.param([b'\0\0{"event": 1}' + FAILURE + b"\n\n"], {"always m": "illegal"}, id="interleaved"),
        pytest.param([FAILURE[30:] + b"\n"], UNREADABLE, id="overwritten"),
        pytest.param([b'{"antithesis_assert": 1}\n'], UNREADABLE, id="no fields"),
    ],
)
def test_irregular_lines(lab: Lab, writes: list[bytes], expected: dict[str, str]) -> None:
    for data in writes:
        assert verdicts(judge(lab)) == {}
        run_python(lab, f"output.write({data!r})")
    assert verdicts(judge(lab)) == expected


@pytest.mark.thorough
def test_too_much_output_is_not_ok(lab: Lab) -> None:
    run_python(lab, f"output.truncate({1000 * MAX_SDK_OUTPUT})")
    assert "exceeds 64 MiB" in judge(lab).error


def check_restart(lab: Lab) -> None:
    """A violation is found although the node is killed, and the next process replaces its lines."""
    api = lab.nodes["api"]
    call(api, "charge", 2)
    api.kill()
    api.start()
    call(api, "attempt", 2)
    api.kill()
    assert verdicts(judge(lab)).items() >= {CHARGED: "illegal", RETRIED: "ok"}.items()


@pytest.mark.usefixtures("no_polling")
@pytest.mark.parametrize("driver", ["process", pytest.param("docker", marks=pytest.mark.container)])
def test_lines_of_a_killed_node_count(app: Path, driver: str) -> None:
    if driver == "docker":
        need_engine()
    with Lab.start(topology(app, "api"), driver=driver, out=app.parent) as lab:
        check_restart(lab)


@pytest.mark.thorough
@pytest.mark.container
def test_over_ssh(app: Path, tmp_path: Path) -> None:
    with machines(tmp_path, 1) as hosts:
        local = load(topology(app, "api"))
        remote = replace(local, nodes=(replace(local.nodes[0], host=hosts.host(0, "lab")),))
        with Lab.start(remote, driver="ssh", out=tmp_path) as lab:
            check_restart(lab)


def services(api: str | None = None, job: str | None = None) -> str:
    """A server, and a job that fails an assertion before it. The arguments are their values of the variable."""
    common = {"image": IMAGE, "command": [], "read_only": True, "cap_drop": ["ALL"], "tmpfs": ["/scratch"]}
    probe = ["CMD", "python3", "-c", "import socket; socket.create_connection(('127.0.0.1', 9000))"]
    failing = "from antithesis.assertions import unreachable; unreachable('no schema', {})"
    table: dict[str, Any] = {
        "api": {
            "entrypoint": ["python3", "/app/sdk_service.py", "", "9000", "truncate"],
            "ports": ["127.0.0.1::9000"],
            "healthcheck": {"test": probe, "interval": "1s", "retries": 60},
            "depends_on": {"job": {"condition": "service_completed_successfully"}},
        },
        "job": {"entrypoint": ["python3", "-c", failing], "user": "4321:0"},
    }
    for name, path in {"api": api, "job": job}.items():
        environment = {"PYTHONPATH": "/app/antithesis.zip", **({} if path is None else {SDK_VARIABLE: path})}
        table[name] |= {**common, "environment": environment, "volumes": [".:/app:ro", "/var/lib/laila"]}
    return json.dumps({"services": table})


@pytest.mark.container
@pytest.mark.usefixtures("no_polling")
class TestCompose:
    @pytest.fixture(autouse=True)
    def _engine(self) -> None:
        need_engine()

    @pytest.mark.parametrize("remote", ["", "remote"])
    @pytest.mark.thorough
    def test_no_service_needs_configuration(
        self, app: Path, remote: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(engine, "remote_reason", lambda client: remote)
        with Lab.start(str(write(app, services(), API)), out=app.parent) as lab:
            assert lab.driver.files.state_path("api") == "/var/lib/laila"
            check_restart(lab)
            assert '"no schema" was reached in job' in lab.runs[-1].error
            rows = page_data(run_folder.read(lab.runs[-1].folder))["lanes"]
            assert [row["name"] for row in rows if row["bad"]] == ["api", "job"]

    @pytest.mark.thorough
    def test_a_path_is_replaced_and_an_empty_value_is_kept(self, app: Path) -> None:
        with Lab.start(str(write(app, services("/scratch/out", ""), API)), out=app.parent) as lab:
            assert verdicts(judge(lab, lambda: call(lab.nodes["api"], "charge", 1))) == {CHARGED: "ok"}

    @pytest.mark.thorough
    @pytest.mark.skipif(
        bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
    )
    def test_lines_survive_a_power_loss(self, app: Path) -> None:
        with Lab.start(str(write(app, services(), API)), out=app.parent, faults="power-loss") as lab:
            call(lab.nodes["api"], "charge", 2)
            with lab.fault("power-loss@api") as proofs:
                assert "not affected" not in proofs[0]
            assert verdicts(judge(lab))[CHARGED] == "illegal"

    @pytest.mark.thorough
    def test_attached_containers_are_read_where_they_write(self, app: Path) -> None:
        (app / "compose.yaml").write_text(services("/var/lib/laila/sdk.jsonl", "/scratch/sdk.jsonl"))
        with project(app / "compose.yaml") as name:
            (app / "app.toml").write_text(f'attach = "{name}"\n{API}')
            with Lab.start(str(app / "app.toml"), out=app.parent) as lab:
                check_restart(lab)
                assert "job: unknown, /scratch/sdk.jsonl is on a tmpfs" in str(lab.controller.judgements[0])
            with Lab.adopt({"api": f"{name}-api-1"}, out=app.parent) as lab:
                lab.controller.wait_ready("api")
                assert verdicts(judge(lab, lambda: call(lab.nodes["api"], "charge", 1))) == {CHARGED: "ok"}
