"""The commands of a persistent lab on a compose project that has a service of the user's."""

import copy
import json
import re
import subprocess
import urllib.request
from pathlib import Path

import pytest

import laila
from laila.promises.images import NODE
from tests.support.edited_deployments import SECRET, shipped, write_secret
from tests.support.labs import lab
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]

PASSWORD = "Tr0ub4dor-and-3"  # noqa: S105


def test_a_users_service_is_shown_started_and_reported(tmp_path):
    table = copy.deepcopy(shipped("replicated"))
    table["secrets"]["laila_secret"] = write_secret(tmp_path / "secret.txt", SECRET)
    table["services"]["web"] = {
        "image": NODE.name,
        "entrypoint": ["sh", "-c", "echo logging in with $$DB_PASSWORD; exec python3 -m http.server 8000"],
        "environment": {"DB_PASSWORD": PASSWORD},
        "healthcheck": {"disable": True},
        "ports": ["127.0.0.1::8000"],
    }
    (tmp_path / "compose.yaml").write_text(json.dumps(table))
    up = lab("up", str(tmp_path / "compose.yaml"), "--json")
    assert up.returncode == 0, up.stderr
    try:
        text = wait_until(lambda: "working" in (shown := lab("status").stdout) and shown, "a quorum")
        assert re.search(r"^web +running", text, re.MULTILINE), text
        address = re.search(r"^web +8000/tcp +(\S+)", text, re.MULTILINE)[1]
        wait_until(lambda: is_served(address), "the published port")
        assert "| logging in with" in lab("logs", "web", "node1").stdout

        variables = json.loads(lab("env", "--json").stdout)
        with laila.connect(variables["LAILA_STORE"], secret=Path(variables["LAILA_SECRET_FILE"])) as cluster:
            assert cluster.update("visits", lambda count: count + 1, default=0).data == 1

        subprocess.run(["docker", "kill", f"laila-{json.loads(up.stdout)['run_id']}-web-1"], check=True)
        text = lab("status").stdout
        assert re.search(r"^web +exited", text, re.MULTILINE)
        assert "not ready: web" in text.partition("\n\n")[0]
        assert lab("start", "web").stdout == "started: web\n"
    finally:
        down = lab("down", "--out", str(tmp_path / "out"), "--json")
    report = Path(json.loads(down.stdout)["report"])
    assert "web started again" in report.read_text()
    (log,) = report.parent.glob("logs/web*.log")
    assert log.read_text().count("logging in with ***") == 2


def test_a_crash_loop_and_a_failing_health_check_are_headlines(tmp_path):
    def service(script, **more):
        return {"image": NODE.name, "entrypoint": ["sh", "-c", script], "stop_grace_period": "0s", **more}

    check = {"test": "test ! -e /tmp/ill || { echo no database; exit 1; }", "interval": "1s", "retries": 1}
    once = "until rm /tmp/crash 2>/dev/null; do sleep 0.2; done; exit 1"
    services = {
        "web": service("sleep 600", healthcheck=check),
        "worker": service(once, healthcheck={"disable": True}, restart="always"),
    }
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
    assert lab("up", str(tmp_path / "compose.yaml")).returncode == 0
    try:
        assert lab("exec", "web", "--", "sh", "-c", "touch /tmp/ill").returncode == 0
        lab("exec", "worker", "--", "sh", "-c", "touch /tmp/crash")
        headlines = "not ready: web\nhas crashed: worker\n"
        text = wait_until(lambda: headlines in (shown := lab("status").stdout) and shown, "both headlines")
        assert "web: its health check fails: no database" in text
        assert "worker: it has exited and was restarted 1 time" in text
    finally:
        assert lab("down", "--out", str(tmp_path / "out")).returncode == 0


def is_served(address):
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://{address}/", timeout=5
        ):
            return True
    except OSError:
        return False
