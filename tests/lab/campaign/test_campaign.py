"""Whole campaigns: on processes, and with `--thorough` on the applications of the benchmark."""

import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from laila.cli.main import main
from laila.lab import run_registry
from laila.lab.campaign.candidates import RANDOM_ONLY, SYSTEMATIC, Candidates
from laila.lab.campaign.saved_schedules import SavedSchedules
from laila.lab.report.recheck import recheck
from laila.lab.run.plan import Plan
from laila.testing import Lab, at_end, sometimes
from tests.support.compose_projects import ROOT, need_engine
from tests.support.inner_pytest import run_pytest
from tests.support.ledger import Ledger, write_topology

pytestmark = pytest.mark.real
CULPRIT = "drop-reply:match=BOOK@gateway/store"
ONLY_DROPS = "[excluded_faults]\n" + "".join(
    f'{kind} = "too slow"\n' for kind in (*SYSTEMATIC[2:], *RANDOM_ONLY)
)


@pytest.fixture(autouse=True)
def short_campaigns(monkeypatch: pytest.MonkeyPatch) -> None:
    """End after two random turns, so that no test depends on its time budget."""
    random_turns = Candidates.random_turns
    monkeypatch.setattr(Candidates, "random_turns", lambda self: itertools.islice(random_turns(self), 2))
    monkeypatch.setattr("laila.lab.campaign.trials.OBSERVATION", 0.5)
    monkeypatch.setattr("laila.lab.campaign.shrink.ATTEMPTS", 1)
    monkeypatch.setattr("laila.lab.campaign.shrink.CONFIRMATIONS", 1)


def campaign(
    directory: Path, capsys: pytest.CaptureFixture[str], *options: str, dedupe: bool
) -> tuple[int, dict]:
    topology = write_topology(directory, dedupe=dedupe, more=ONLY_DROPS)
    code = main(["lab", "campaign", topology, "--time", "600", "--out", str(directory), "--json", *options])
    return code, json.loads(capsys.readouterr().out)


def test_a_bug_is_found_shrunk_saved_and_tried_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code, result = campaign(tmp_path, capsys, dedupe=False)
    figures = result["summary"]["details"]["campaign"]
    assert code == 1
    assert figures["trials"] in (5, 6), "the seed decides which of the two links comes first"
    assert figures["failure"] == {
        "rule": "Ledger: booked_once",
        "schedule": CULPRIT,
        "replays": 1,
        "failed_replays": 1,
    }
    assert result["command"] == f'lab.run(Ledger, faults="{CULPRIT}", settle=0).check()'
    assert not Path(result["folder"]).name.startswith(result["run_id"]), "the replay had the original nodes"
    assert recheck(result["folder"]).same

    saved = tmp_path / "failing-schedules/ledger-Ledger.txt"
    assert saved.read_text() == f"{CULPRIT}\n"
    saved.write_text(f"kill@renamed\nkill-on-reply@store\n{CULPRIT}\n")
    code, result = campaign(tmp_path, capsys, "--shrink", "0", dedupe=False)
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
        assert "including 4 of the 4 systematic ones" in summary
        assert "covered: drop-reply at gateway→store match=BOOK, test→gateway match=BOOK\n" in summary
        assert "not covered: killing store: it is in keep_alive" in summary
        assert lab.controller.run_id == run_id

        result = lab.campaign(Rare, time=0.001)
    assert result.verdict == "unknown"
    for text in (
        "in_the_third_trial: it never held",
        "no fault hit",
        "not covered: drop-reply (not reached)",
    ):
        assert text in result.error


def test_state_that_leaks_between_trials_is_not_blamed_on_a_fault(tmp_path: Path) -> None:
    trials = itertools.count()

    class Leaky(Ledger):
        @at_end
        def starts_empty(self):
            assert next(trials) == 0

    with Lab.start(write_topology(tmp_path, dedupe=True), out=tmp_path) as lab:
        assert "keeps its data under self.key" in lab.campaign(Leaky, time=600, shrink=0).error


def test_a_fault_that_the_system_does_not_recover_from_is_a_violation(tmp_path: Path) -> None:
    with Lab.start(write_topology(tmp_path, dedupe=True, fragile=True, more=ONLY_DROPS), out=tmp_path) as lab:
        result = lab.campaign(Ledger, time=600, shrink=0)
    assert result.verdict == "illegal"
    assert "violates the system recovers" in str(result)


def test_the_pytest_option_turns_a_run_into_a_campaign(tmp_path: Path) -> None:
    write_topology(tmp_path, dedupe=False, more=ONLY_DROPS)
    (tmp_path / "test_it.py").write_text(
        "import pytest\nfrom laila.lab.campaign import shrink\nshrink.ATTEMPTS, shrink.CONFIRMATIONS = 0, 1\n"
        "@pytest.mark.lab('ledger.toml')\ndef test_it(lab):\n    lab.run()\n"
    )
    SavedSchedules(tmp_path / "lab-runs", "ledger", ["Ledger"]).add(CULPRIT)  # shortens the search
    done = run_pytest(tmp_path, "--lab-campaign", "600", timeout=300)
    assert f'again: lab.run(Ledger, faults="{CULPRIT}", settle=0).check()' in done.stdout, done.stdout


@pytest.mark.thorough
@pytest.mark.container
@pytest.mark.parametrize(
    ("application", "bug", "rule"),
    [
        ("docs/examples/shop", "early-ack", "Shop: every_order_is_charged"),
        ("docs/examples/shop", "retry", "Shop: no_order_is_charged_twice"),
        ("tests/applications/lock", "1", "Lock: linearizable"),
        ("tests/applications/cache", "1", "Cache: prices_are_current"),
        ("tests/applications/mailer", "1", "Mailer: all_mail_is_delivered"),
        ("tests/applications/notes", "1", "Notes: no_note_is_lost"),
    ],
)
def test_each_planted_bug_is_found(tmp_path: Path, application: str, bug: str, rule: str) -> None:
    need_engine()
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)
    argv = [sys.executable, "-m", "laila.cli.main", "lab", "campaign", ROOT / application / "app.toml"]
    argv += ["--time", "600", "--shrink", "0", "--out", tmp_path, "--json"]
    done = subprocess.run(argv, env=os.environ | {"BUG": bug}, capture_output=True, timeout=900, check=False)
    assert done.returncode == 1, done.stderr
    assert json.loads(done.stdout)["summary"]["details"]["campaign"]["failure"]["rule"] == rule


@pytest.mark.thorough
def test_a_campaign_is_never_greener_than_its_plain_test(tmp_path: Path) -> None:
    with Lab.start(write_topology(tmp_path, dedupe=False), out=tmp_path) as lab:
        lab.begin_test(defaults=Plan(faults="drop-reply:match=typo@store:timeout=0.1"))
        assert "had no verdict: drop-reply:match=typo" in lab.campaign(time=0.001).error
        lab.begin_test(defaults=Plan(faults="drop-reply:match=BOOK k@store", seconds=0.1, settle=0.2))
        assert "time=0.1, settle=0.2" in lab.campaign(time=0.001, shrink=0).command
    assert SavedSchedules(tmp_path, "ledger", ["Ledger"]).load() == ["drop-reply:match=BOOK k@store"]
