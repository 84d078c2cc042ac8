"""A persistent lab of real processes, as its commands, its live page and its report show it."""

import http.client
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

import laila
from laila.lab.drivers import run_registry
from laila.lab.persistent.event_log import EventLog
from laila.lab.remote import supervisor
from laila.lab.run import persistent_labs
from tests.support.labs import lab
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

LAILA = (sys.executable, "-m", "laila.cli.main")
WORKING = "store: working; it survives 1 failure"


def status():
    return json.loads(lab("status", "--json").stdout)


def node(name):
    return next(one for one in status()["nodes"] if one["name"] == name)


def wait_for_status(words):
    return wait_until(
        lambda: (text := lab("status").stdout) and words in text and text, f"{words!r} in the status"
    )


def wait_for_event(text):
    log = EventLog(persistent_labs.find(None))
    wait_until(lambda: any(text in event["text"] for event in log.events()), f"the event {text!r}")


def crash(name):
    with persistent_labs.attached(persistent_labs.find(None)) as driver:
        driver.kill(name)


@contextmanager
def running(*words):
    """A command that runs until Ctrl-C, which is no error."""
    with subprocess.Popen([*LAILA, "lab", *words], stdout=subprocess.PIPE, text=True) as command:
        try:
            yield command.stdout
        finally:
            command.send_signal(signal.SIGINT)
            command.communicate(timeout=60)
    assert command.returncode == 0


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(home))
        assert lab("up", "--driver", "process").returncode == 0
    yield home
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(home))
        assert lab("down", "--out", str(home / "out")).returncode == 0


@pytest.fixture
def healthy(home, lab_home, monkeypatch):
    monkeypatch.setenv("LAILA_LAB_HOME", str(home))
    wait_for_status(WORKING)
    yield
    assert lab("fault", "heal").returncode == 0
    assert lab("start", "node1", "node2", "node3").returncode == 0


@pytest.fixture
def page(healthy):
    with running("ui", "--json") as output:
        yield json.loads(output.readline())["url"]


def connect():
    variables = json.loads(lab("env", "--json").stdout)
    return laila.connect(f"{variables['LAILA_STORE']}/shop", secret=Path(variables["LAILA_SECRET_FILE"]))


# -- commands


@pytest.mark.usefixtures("healthy")
def test_the_status_shows_the_leader_the_faults_and_the_lost_quorum_in_80_columns():
    text = wait_for_status(WORKING)
    assert len(re.findall(r"^node\d +ready +leader +0 +node\d, node\d$", text, re.MULTILINE)) == 1, text
    assert "no active faults" in text

    assert lab("fault", "inject", "kill@node1").returncode == 0
    text = wait_for_status("store: still working; one more failure stops it")
    assert re.search(r"^node1 +exited", text, re.MULTILINE)
    assert re.search(r"^active fault: \w+ kill@node1 on node1", text, re.MULTILINE)
    assert "keeps node1 down; heal it" in lab("start", "node1").stderr

    assert lab("fault", "inject", "pause@node2").returncode == 0
    wait_for_status("store: no quorum: reads and writes fail")
    wait_until(lambda: node("node3")["ready"] is False, "the last node to be not ready")
    shown = subprocess.check_output([*LAILA, "lab", "status"], text=True, timeout=60)
    assert re.search(r"^node3 +not ready", shown, re.MULTILINE), shown
    assert max(map(len, shown.splitlines())) <= 80


@pytest.mark.usefixtures("healthy")
def test_a_node_that_freezes_outside_the_lab_is_shown_and_recorded():
    run = persistent_labs.find(None)
    page = urlsplit(node("node3")["page"])
    listeners = (one for one in psutil.net_connections() if one.status == psutil.CONN_LISTEN)
    (pid,) = {one.pid for one in listeners if one.laddr == (page.hostname, page.port)}
    os.kill(pid, signal.SIGSTOP)
    try:
        assert "node3: it does not answer" in lab("status", "--run", run.run_id).stdout
        wait_for_event("node3 is not ready: it does not answer")
    finally:
        os.kill(pid, signal.SIGCONT)
    log = EventLog(run)
    wait_until(lambda: [one for one in log.events() if "is_ready" in one][-1]["is_ready"], "its recovery")


@pytest.mark.usefixtures("healthy")
def test_members_that_are_found_by_name_have_the_names_of_their_links():
    shown = json.loads(lab("exec", "node1", "--", "laila", "status", "--json").stdout)
    assert sorted(member["name"] for member in shown["replicas"][0]["members"]) == ["node1", "node2", "node3"]


@pytest.mark.usefixtures("healthy")
def test_a_watch_and_the_merged_logs_follow_a_node_that_is_stopped_and_started():
    def read_until(output, is_wanted):
        return next(record for record in map(json.loads, output) if is_wanted(record))

    with running("status", "--watch", "--json") as views, running("logs", "--follow", "--json") as lines:
        read_until(views, lambda view: view["nodes"][1]["ready"])
        crash("node2")
        read_until(views, lambda view: view["nodes"][1]["state"] == "exited")
        assert lab("start", "node2", "node1").stdout == "started: node2\nnode1 is already running\n"
        read_until(views, lambda view: view["nodes"][1]["ready"])
        last_start = [
            line for line in lab("logs", "node2").stdout.splitlines() if '"event": "ready"' in line
        ][-1]
        assert read_until(lines, lambda line: line["text"] == last_start)["node"] == "node2"
    merged = lab("logs", "node1", "node3").stdout
    assert set(re.findall(r"^[\d:.]{12} (\w+) \| ", merged, re.MULTILINE)) == {"node1", "node3"}
    assert "it has node1, node2, node3" in lab("start", "shop").stderr


@pytest.mark.usefixtures("healthy")
def test_a_program_on_the_host_connects_after_eval(tmp_path):
    program = "import laila; print(laila.connect().update('visits', lambda count: count + 1, default=6).data)"
    script = 'eval "$("$0" -m laila.cli.main lab env)" && "$0" -c "$1" && cat "$LAILA_SECRET_FILE"'
    environment = {**os.environ, "LAILA_STATE_DIR": str(tmp_path)}
    output = subprocess.check_output(
        ["sh", "-c", script, sys.executable, program], env=environment, timeout=60
    )
    count, credential = output.decode().split()
    assert count == "7"
    assert credential == lab("exec", "node1", "--", "laila", "secret", "credential", "write").stdout.strip()


# -- the live page


def request(url, method="GET", path="/state.json", token=None, body=None, **headers):
    address = urlsplit(url)
    query = address.query if token is None else f"token={token}"
    with closing(http.client.HTTPConnection(address.netloc, timeout=60)) as connection:
        connection.request(method, f"{path}?{query}", body, headers)
        return connection.getresponse().status


def test_the_page_needs_its_token_a_local_host_and_its_own_origin(page):
    own = f"http://{urlsplit(page).netloc}"
    pause = json.dumps({"target": "pause@node1"})
    assert own.startswith("http://127.0.0.1:")
    assert [request(page), request(page, Host="localhost:9")] == [200, 200]
    refused = [
        request(page, path="/", token=""),
        request(page, token="wrong"),  # noqa: S106
        request(page, Host="shop.example"),
        request(page, Origin="http://shop.example"),
        request(page, "POST", "/inject", body=pause),
        request(page, "POST", "/inject", body=pause, Origin="http://127.0.0.1:1"),
        request(page, "POST", "/inject", token="", body=pause, Origin=own),
    ]
    assert refused == [403] * 7
    bad = ("[", '{"target": 7}', '{"target": "melt"}', '{"target": "pause", "seconds": -1}')
    assert [request(page, "POST", "/inject", body=body, Origin=own) for body in bad] == [400] * 4
    assert status()["faults"] == []


def test_the_page_shows_the_lab_and_breaks_and_heals_it(page, browser, tmp_path):
    def wait_for(selector, words):
        wait_until(lambda: words in browser.text(selector), f"{words!r} in {selector}")

    def count(selector):
        return browser.run(f"return document.querySelectorAll('{selector}').length")

    browser.open(page)
    wait_for("#state", WORKING)
    assert "leader" in browser.text("#nodes")
    wait_until(lambda: count("#map line.good") == 6, "both ends of each link")
    with connect() as cluster, cluster.lock("report &amp; more"):
        wait_for("#locks", "report &amp; more\tshop")
    wait_for("#locks", "No locks are held")

    wait_until(lambda: count("#kind option"), "the faults on offer")
    browser.type_into("#kind", "isolate")
    browser.type_into("#target", "node3")
    browser.click_on("#submit")
    wait_for("#outcome", "isolate@node3 is in effect")
    wait_for("#faults", "isolate@node3")
    wait_for("#state", "one more failure stops it")
    wait_until(lambda: count("#map line.bad") == 4, "both ends of two links")
    wait_until(lambda: browser.run("return timeline.scene.lanes[2].faults.at(-1)?.open"), "the fault's bar")
    assert browser.run("return document.activeElement.id") == "submit"
    browser.screenshot(tmp_path / "light.png")
    browser.dark(True)
    browser.resize(320, 700)
    browser.screenshot(tmp_path / "phone.png")
    assert browser.run("return document.documentElement.scrollWidth <= innerWidth")

    browser.click_on("#faults button")
    wait_for("#faults", "No active faults")
    wait_for("#events", "isolate@node3 is over")
    crash("node1")
    wait_for("#nodes", "Start")
    browser.click_on("#nodes button")
    wait_for("#events", "node1 started again")
    wait_for("#state", WORKING)
    assert browser.errors() == []

    browser.type_into("#fault", ".node9")
    browser.click_on("#submit")
    wait_for("#outcome", "there is no node node9")


# -- the report


def test_down_leaves_a_report_with_the_faults_the_restarts_and_the_logs(browser, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("DB_PASSWORD", "Tr0ub4dor-and-3")
        run_id = json.loads(lab("up", "--driver", "process", "--json").stdout)["run_id"]
    try:
        wait_for_event("node3 is running")
        assert lab("fault", "inject", "latency:ms=20@node1").returncode == 0
        assert lab("fault", "heal").returncode == 0
        crash("node2")
        wait_for_event("node2 went down")  # no command has run meanwhile
        assert lab("start", "node2").returncode == 0
        with next(run_registry.load(run_id).path.glob("*/nodes/node1/log")).open("a") as log:
            log.write("the login with Tr0ub4dor-and-3 has failed\n")
        (tmp_path / "file").touch()
        assert "choose another with --out" in lab("down", "--out", str(tmp_path / "file")).stderr
        assert node("node1")["state"] == "running"
    finally:
        done = lab("down", "--out", str(tmp_path), "--json")
    assert run_registry.runs() == []
    assert supervisor.marked((persistent_labs.BACKGROUND, run_id)) == []
    report = Path(json.loads(done.stdout)["report"])
    assert "the login with *** has failed" in (report.parent / "logs/node1.log").read_text()

    browser.open(report.as_uri())
    assert browser.text("#sentence").startswith("1 fault and 1 restart in ")
    assert "latency:ms=20@node1" in browser.text("#faults")
    assert re.search(r"node2 went down.*node2 started again", browser.text("#restarts"), re.DOTALL)
    assert browser.run("return data.lanes.map((lane) => lane.life.length)") == [1, 2, 1]
    browser.screenshot(tmp_path / "report.png")
    browser.resize(320, 700)
    assert browser.run("return document.documentElement.scrollWidth <= innerWidth")
    assert browser.errors() == []
    assert "logs/node2.log" in browser.text("#files")
