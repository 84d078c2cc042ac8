"""Whole campaigns: on processes, and with `--thorough` on the applications of the benchmark."""

import itertools
import json
import math
import os
import re
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from laila.cli.main import main
from laila.finder.campaign.candidates import RANDOM_ONLY, SYSTEMATIC, Candidates
from laila.finder.campaign.saved_schedules import SavedSchedules
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver
from laila.lab.faults import healing
from laila.lab.report.recheck import recheck
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions
from laila.lab.run.signals import interruptible
from laila.system.runtime.concurrency import wait_until
from laila.testing import Lab, at_end, eventually, operation, sometimes, unique
from tests.support.browser import Browser
from tests.support.compose_projects import ROOT, need_engine
from tests.support.inner_pytest import run_pytest
from tests.support.ledger import PORT, Ledger, ask, write_topology
from tests.support.tiny_labs import tiny

pytestmark = pytest.mark.real
CULPRIT = "drop-reply:match=BOOK@gateway/store"
ONLY_DROPS = "[excluded_faults]\n" + "".join(
    f'{kind} = "too slow"\n' for kind in (*SYSTEMATIC, *RANDOM_ONLY) if not kind.startswith("drop-")
)


@pytest.fixture(autouse=True)
def short_campaigns(monkeypatch: pytest.MonkeyPatch) -> None:
    """End after two random turns, so that no test depends on its time budget."""
    random_turns = Candidates.random_turns
    monkeypatch.setattr(Candidates, "random_turns", lambda self: itertools.islice(random_turns(self), 2))
    monkeypatch.setattr("laila.finder.campaign.trials.OBSERVATION", 0.5)
    monkeypatch.setattr("laila.finder.campaign.shrink.ATTEMPTS", 1)
    monkeypatch.setattr("laila.finder.campaign.shrink.CONFIRMATIONS", 1)


def campaign(
    directory: Path, capsys: pytest.CaptureFixture[str], *options: str, dedupe: bool
) -> tuple[int, dict]:
    topology = write_topology(directory, dedupe=dedupe, more=ONLY_DROPS)
    code = main(["lab", "campaign", topology, "--copies", "1", "--out", str(directory), "--json", *options])
    return code, json.loads(capsys.readouterr().out)


def test_a_bug_is_found_shrunk_saved_and_tried_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code, result = campaign(tmp_path, capsys, dedupe=False)
    figures = result["summary"]["details"]["campaign"]
    assert code == 1
    (failure,) = figures["failures"]
    assert (failure["rule"], failure["schedule"]) == ("Ledger: booked_once", CULPRIT)
    assert (failure["replays"], failure["failed_replays"], figures["left"]) == (1, 1, 0)
    calls = [(row["source"], row["target"], row["effect"]) for row in failure["diagram"]["broken"]]
    assert calls[:3] == [("test", "gateway", ""), ("gateway", "store", "dropped"), ("gateway", "store", "")]
    assert [row["source"] for row in failure["diagram"]["healthy"]] == ["test", "gateway"]
    assert result["command"] == f'lab.run(Ledger, faults="{CULPRIT}", settle=0).check()'
    assert not Path(result["folder"]).name.startswith(result["run_id"]), "the replay had the original nodes"
    assert recheck(result["folder"]).same

    saved = tmp_path / "failing-schedules/ledger-Ledger.txt"
    assert saved.read_text() == f"{CULPRIT}\n"
    saved.write_text(f"kill@renamed\nkill-on-reply@store\n{CULPRIT}\n")
    code, result = campaign(tmp_path, capsys, "--shrink", "0", "--time", "0.001", dedupe=False)
    assert (code, result["summary"]["details"]["campaign"]["trials"]) == (1, 3)
    assert run_registry.runs() == []


def test_conditions_and_hits_count_for_the_whole_campaign(tmp_path: Path) -> None:
    trials = itertools.count()

    class Rare(Ledger):
        def setup(self):
            self.trial = next(trials)

        @sometimes
        def in_the_third_trial(self):
            return self.trial == 2

    with Lab.start(write_topology(tmp_path, dedupe=True, more=ONLY_DROPS), out=tmp_path) as lab:
        run_id = lab.controller.run_id
        summary = lab.campaign(Rare, time=600).check().summary
        assert "6 of the 6 systematic faults were tried" in summary
        assert "covered: drop-reply at gateway→store match=BOOK, test→gateway match=BOOK\n" in summary
        assert "covered: drop-reply with its retry at gateway→store match=BOOK\n" in summary
        assert "not covered: stopping store: it is in keep_alive" in summary
        assert lab.controller.run_id == run_id

        result = lab.campaign(Rare, time=0.001)
    assert result.verdict == "unknown"
    for text in (
        "incomplete: 0 of the 4",
        "in_the_third_trial: it never held",
        "no fault hit",
        "not reached: drop-reply (2)",
    ):
        assert text in result.error


@pytest.mark.thorough
def test_the_search_goes_on_after_one_violation_without_a_fault(tmp_path: Path) -> None:
    trials = itertools.count()

    class Racy(Ledger):
        def setup(self):
            self.trial = next(trials)

        @at_end
        def has_no_race(self):
            assert self.trial

    with Lab.start(write_topology(tmp_path, dedupe=True, more=ONLY_DROPS), out=tmp_path) as lab:
        error = lab.campaign(Racy, time=0.001, shrink=0).error
    assert "has_no_race is violated without any fault" in error
    assert "0 of the 4 systematic faults were tried" in error


def write_booking(directory: Path, more: str = "") -> str:
    """The application `booking` as processes, with its bug."""
    code = ROOT / "tests/finder/applications"
    text = f'workloads = ["{code}/workloads.py:Booking"]\nkeep_alive = ["api", "bank"]\n{ONLY_DROPS}'
    text += f'drop-reply = "too slow"\n{more}\n'
    for name, own in (("bank", ""), ("api", ', BANK = "{address:bank}"')):
        text += f"""
            [[nodes]]
            name = "{name}"
            command = ["{{python}}", "-S", "{code}/booking/app.py", "{name}"]
            environment = {{BUG = "1", PYTHONPATH = "{code}", PORT = "{{port}}"{own}}}
            ports = {{http = 8000}}
            probe = "http"
            """
    (directory / "booking.toml").write_text(text)
    return str(directory / "booking.toml")


def test_a_bug_that_needs_two_faults_is_found_and_drawn(tmp_path: Path, browser: Browser) -> None:
    with Lab.start(write_booking(tmp_path), out=tmp_path) as lab:
        result = lab.campaign(shrink=0, copies=2)
    assert result.verdict == "illegal"
    assert "\n  calls: " in result.error
    assert "api→bank POST /refund/* ✘ request dropped" in result.error
    assert run_registry.runs() == []
    browser.open((result.folder / "report.html").as_uri())
    assert browser.run(
        "return [...document.querySelectorAll('.failure .broken title')].map(one => one.textContent)"
    )[-1] == ("POST /refund/*: dropped")
    assert "POST /seat/*" in browser.run("return document.querySelectorAll('.diagrams svg')[1].textContent")
    assert re.search("what .*api.* logged", browser.text(".failure dl"))
    assert browser.errors() == []


def test_a_known_failure_is_accepted_and_hides_no_other(tmp_path: Path) -> None:
    known = '[known_failures]\n"drop-reply*booked_once" = "issue 7"\n"never" = "it was fixed"\n'

    class Strict(Ledger):
        @at_end
        def the_gateway_got_every_request(self):
            assert not self.unsent

        def setup(self):
            self.unsent = []

        @operation(entry=unique)
        def book(self, entry):
            try:
                super().book(entry)
            except OSError:
                if entry not in ask(self.nodes["store"].address(PORT), f"LIST {self.key}"):
                    self.unsent.append(entry)

    with Lab.start(write_topology(tmp_path, dedupe=False, more=ONLY_DROPS + known), out=tmp_path) as lab:
        result = lab.campaign(Strict, shrink=0)
    assert result.verdict == "illegal"
    assert re.search(r"known: Strict: booked_once is violated after the reply .* \(issue 7\)", result.error)
    assert "found: Strict: the_gateway_got_every_request is violated after BOOK was lost" in result.error
    assert "a known failure did not occur: never" in result.error


@pytest.mark.parametrize(
    ("needs", "verdict"),
    [
        ("time", r"is late: it holds after \d s instead of 0.3 s:"),
        ("load", "is late: .* only when more operations follow"),
        ("a miracle", "does not hold within 0.3 s, nor after"),
    ],
)
def test_late_is_told_from_lost_and_a_quiet_system_is_checked(
    tmp_path: Path, needs: str, verdict: str
) -> None:
    class Lagging(Ledger):
        def setup(self):
            self.first_check, self.started = math.inf, []

        @operation(entry=unique)
        def book(self, entry):
            self.started.append(time.monotonic())
            super().book(entry)

        @eventually(within=0.3)
        def catches_up(self):
            """A rule is overdue only if an evaluation that began too late has failed, so those are counted."""
            now = time.monotonic()
            self.first_check, was_overdue = min(self.first_check, now), getattr(self, "is_overdue", False)
            self.is_overdue = now > self.first_check + 0.35
            assert {"time": was_overdue, "load": max(self.started) > self.first_check + 0.3}.get(needs)

    with Lab.start(write_topology(tmp_path, dedupe=True), out=tmp_path) as lab:
        plan = Plan((Lagging,), "drop-reply@gateway/store", settle=0.0, overtime=True, brief=True)
        (cause,) = lab.controller.run(plan).causes
    assert re.search(verdict, f"{cause['why']['kind']}:")


@pytest.mark.thorough
def test_state_that_leaks_between_trials_is_not_blamed_on_a_fault(tmp_path: Path) -> None:
    trials = itertools.count()

    class Leaky(Ledger):
        @at_end
        def starts_empty(self):
            assert next(trials) == 0

    with Lab.start(write_topology(tmp_path, dedupe=True), out=tmp_path) as lab:
        assert "keeps its data under self.key" in lab.campaign(Leaky, time=600, shrink=0).error


def test_a_fault_that_the_system_does_not_recover_from_is_a_violation(tmp_path: Path) -> None:
    with Lab.start(
        write_topology(tmp_path, dedupe=True, gateway="fragile", more=ONLY_DROPS), out=tmp_path
    ) as lab:
        result = lab.campaign(Ledger, time=600, shrink=0)
    assert result.verdict == "illegal"
    assert "the system does not recover after the reply to BOOK was lost" in str(result)


@pytest.mark.thorough
def test_a_node_that_does_not_start_again_is_a_violation_and_the_search_goes_on(tmp_path: Path) -> None:
    stops = ("kill", "restart")
    excluded = "".join(f'{kind} = "too slow"\n' for kind in (*SYSTEMATIC, *RANDOM_ONLY) if kind not in stops)
    topology = write_topology(
        tmp_path, dedupe=True, gateway="{state}/lock", more=f"[excluded_faults]\n{excluded}"
    )
    with Lab.start(topology, out=tmp_path) as lab:
        result = lab.campaign(Ledger, shrink=0)
    assert result.verdict == "illegal"
    assert "gateway does not start again" in result.error
    assert "2 of the 2 systematic faults were tried" in str(result)


def test_an_interrupt_while_the_nodes_are_replaced_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    end = healing.end

    def interrupted(driver: Driver) -> list[str]:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        return end(driver)

    with interruptible(), LabController(tiny(), RunOptions(driver="process")) as lab:
        lab.start()
        monkeypatch.setattr(healing, "end", interrupted)
        with pytest.raises(KeyboardInterrupt, match="SIGTERM"):
            lab.recreate()
    wait_until(lambda: not run_registry.runs(), 60, what="the removal of the old nodes")


def test_the_pytest_option_turns_a_run_into_a_campaign(tmp_path: Path) -> None:
    write_topology(tmp_path, dedupe=False, more=ONLY_DROPS)
    (tmp_path / "test_it.py").write_text(
        "import pytest\nfrom laila.finder.campaign import shrink\nshrink.ATTEMPTS, shrink.CONFIRMATIONS = 0, 1\n"
        "@pytest.mark.lab('ledger.toml')\ndef test_it(lab):\n    lab.run()\n"
    )
    SavedSchedules(tmp_path / "lab-runs", "ledger-Ledger").add(CULPRIT)  # shortens the search
    done = run_pytest(tmp_path, "--lab-campaign", "0.001", timeout=300)
    assert f'again: lab.run(Ledger, faults="{CULPRIT}", settle=0).check()' in done.stdout, done.stdout


@pytest.mark.thorough
@pytest.mark.container
@pytest.mark.parametrize(
    ("application", "bug", "rule"),
    [
        ("docs/examples/shop", "early-ack", "Shop: every_order_is_charged"),
        ("docs/examples/shop", "retry", "Shop: no_order_is_charged_twice"),
        ("tests/finder/applications/lock", "1", "Lock: linearizable"),
        ("tests/finder/applications/cache", "1", "Cache: prices_are_current"),
        ("tests/finder/applications/mailer", "1", "Mailer: all_mail_is_delivered"),
        ("tests/finder/applications/booking", "1", "Booking: nobody_pays_for_nothing"),
        ("tests/finder/applications/notes", "1", "Notes: no_note_is_lost"),
    ],
)
def test_each_planted_bug_is_found(tmp_path: Path, application: str, bug: str, rule: str) -> None:
    need_engine()
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)
    argv = [sys.executable, "-m", "laila.cli.main", "lab", "campaign", ROOT / application / "app.toml"]
    argv += ["--time", "60", "--shrink", "0", "--out", tmp_path, "--json"]
    for _ in range(10):  # each continues the previous one, so a busy machine only needs more of them
        done = subprocess.run(
            argv, env=os.environ | {"BUG": bug}, capture_output=True, timeout=900, check=False
        )
        if done.returncode != 2:
            break
    assert done.returncode == 1, done.stderr
    failures = json.loads(done.stdout)["summary"]["details"]["campaign"]["failures"]
    assert rule in [failure["rule"] for failure in failures]


@pytest.mark.thorough
@pytest.mark.container
@pytest.mark.usefixtures("paced")  # so that a starved worker can catch up
def test_a_second_fault_may_kill_the_node_that_the_first_one_restarts(tmp_path: Path) -> None:
    need_engine()
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)
    faults = "kill-on-request:call=XGROUP_CREATE:node=worker@worker/broker+restart:grace=5@worker:for=0.1"
    options = ["--time", "0", "--settle", "0", "--faults", faults, "--out", str(tmp_path)]
    assert main(["lab", "check", str(ROOT / "tests/finder/applications/mailer/app.toml"), *options]) == 0


@pytest.mark.thorough
def test_a_campaign_is_never_greener_than_its_plain_test(tmp_path: Path) -> None:
    with Lab.start(write_topology(tmp_path, dedupe=False), out=tmp_path) as lab:
        lab.begin_test(defaults=Plan(faults="drop-reply:match=typo@store:timeout=0.1"))
        assert "had no verdict: drop-reply:match=typo" in lab.campaign(time=0.001).error
        lab.begin_test(defaults=Plan(faults="drop-reply:match=BOOK k@store", seconds=0.1, settle=0.2))
        assert "time=0.1, settle=0.2" in lab.campaign(time=0.001, shrink=0).command
    assert SavedSchedules(tmp_path, "ledger-Ledger").load() == ["drop-reply:match=BOOK k@store"]
