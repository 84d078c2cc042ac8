"""A run is judged again from its folder: the same verdict, or what differs; and never more than the folder can tell."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as xml

import pytest

from laila.cli.main import main
from laila.errors import BadConfig
from laila.lab.checkers import verdict as verdicts
from laila.lab.history.judge import judge_file
from laila.lab.history.record import History
from laila.lab.report.recheck import recheck
from laila.lab.report.result import RunResult, RunVerdict, StepResult
from laila.lab.report.run_folder import write_json
from tests.support import forked
from tests.support.reports import Made, clients_at_work, run_folder, with_a_stale_read

ILLEGAL = verdicts.Verdict.ILLEGAL


@pytest.fixture
def good(tmp_path: Path) -> Made:
    return run_folder(tmp_path / "good", clients_at_work(1500, 15.0), 15.0)


@pytest.fixture
def bad(tmp_path: Path) -> Made:
    return run_folder(tmp_path / "bad", with_a_stale_read(clients_at_work(1500, 15.0), 7.0), 15.0)


def change(path: Path, by: Callable[[dict[str, Any]], None]) -> None:
    found = json.loads(path.read_text())
    by(found)
    path.write_text(json.dumps(found))


def files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


def test_a_good_run_is_good_again_and_its_folder_is_left_alone(good: Made) -> None:
    before = files(good.path)
    found = recheck(good.path)
    assert (found.verdict, found.same) == (RunVerdict.OK, True), found.text
    assert [one.to_dict() for one in found.judgements] == [one.to_dict() for one in good.judgements]
    assert found.text.startswith("ok: 5 histories of ")
    assert files(good.path) == before


def test_idle_links_stay_in_the_verdict(good: Made) -> None:
    caveat = "Not covered, because the links were idle: latency on node2-node4."
    assert json.loads((good.path / "result.json").read_text())["sentence"].endswith(caveat)
    assert caveat in recheck(good.path).text.splitlines()


def test_a_failed_run_fails_again_with_the_same_explanation(bad: Made) -> None:
    found = recheck(str(bad.path))
    assert (found.verdict, found.same) == (RunVerdict.FAILED, True), found.text
    (why,) = [one.why for one in found.judgements if one.why is not None]
    (was,) = [one.why for one in bad.judgements if one.why is not None]
    assert why == was
    assert f"linearizable register {why.offender.key}: stale read ({why.kind}) at " in found.text
    assert why.text in found.text


def test_a_wrong_ok_verdict_is_detected(bad: Made) -> None:
    """Its result says that all was well, its history says otherwise."""

    def whitewash(saved: dict[str, Any]) -> None:
        for step in saved["steps"]:
            step["state"] = "ok"
        for one in saved["judgements"]:
            one |= {"verdict": "ok", "why": None, "violations": 0}

    change(bad.path / "result.json", whitewash)
    found = recheck(bad.path)
    assert (found.verdict, found.same) == (RunVerdict.FAILED, False)
    assert "differs: the run said ok, now it is linearizable register" in found.text


def test_a_run_that_was_accused_wrongly_is_cleared(good: Made) -> None:
    def accuse(saved: dict[str, Any]) -> None:
        saved["judgements"][0]["verdict"] = "illegal"
        for step in saved["steps"]:
            step["state"] = "failed" if step["key"] == "judge-register" else "ok"

    change(good.path / "result.json", accuse)
    found = recheck(good.path)
    assert (found.verdict, found.same) == (RunVerdict.OK, False)
    assert "differs: the run said illegal, now it is linearizable register register-0: ok" in found.text


def test_each_judgement_may_have_a_step_of_its_own(bad: Made) -> None:
    """As runs from a test have it."""

    def split(saved: dict[str, Any]) -> None:
        keys = [f"judge-register-{one['check']}-{one['name']}" for one in saved["judgements"]]
        saved["steps"] = [{"key": key, "title": key, "state": "ok", "detail": ""} for key in keys]

    change(bad.path / "result.json", split)
    recheck(bad.path, write=True)
    root = xml.parse(bad.path / "junit.xml").getroot()  # noqa: S314  our own
    steps = [case for case in root.iter("testcase") if str(case.get("classname")).endswith(".steps")]
    failed = [str(case.get("name")) for case in steps if case.find("failure") is not None]
    (why,) = [one.why for one in bad.judgements if one.why is not None]
    assert failed == [f"judge-register-linearizable register-{why.offender.key}"]


def test_what_no_history_tells_stays_as_the_run_saw_it(good: Made) -> None:
    step = {"key": "inside", "title": "no node logged a crash", "state": "failed", "detail": "node2 did"}
    change(good.path / "result.json", lambda saved: saved["steps"].append(step))
    found = recheck(good.path)
    assert (found.verdict, found.same) == (RunVerdict.FAILED, True)
    assert "no node logged a crash: node2 did" in found.text


def test_judgements_that_the_run_never_made_and_those_that_are_gone_are_reported(good: Made) -> None:
    def other(saved: dict[str, Any]) -> None:
        judged = saved["judgements"]
        judged[0]["name"] = "another"

    change(good.path / "result.json", other)
    found = recheck(good.path)
    assert not found.same
    assert (
        "differs: the run had no verdict on it, now it is linearizable register register-0: ok" in found.text
    )
    assert (
        "differs: linearizable register another: the run said ok, and it is not in the history" in found.text
    )


def test_write_puts_the_new_judgements_into_report_and_junit(bad: Made) -> None:
    change(bad.path / "result.json", lambda saved: [step.update(state="ok") for step in saved["steps"]])
    result = (bad.path / "result.json").read_bytes()
    assert recheck(bad.path, write=True).verdict is RunVerdict.FAILED
    assert "<h1>FAILED</h1>" in (bad.path / "report.html").read_text()
    root = xml.parse(bad.path / "junit.xml").getroot()  # noqa: S314  our own
    (step,) = [case for case in root.iter("testcase") if case.get("name") == "register: reads and writes"]
    assert [child.tag for child in step] == ["failure"]
    assert (bad.path / "result.json").read_bytes() == result, "what the run said stays"


def test_an_interrupted_run_is_unknown_and_accuses_nobody(bad: Made) -> None:
    """An operation that was under way when the run was killed is not in the history, and may have been seen."""
    (bad.path / "result.json").unlink()
    found = recheck(bad.path)
    assert (found.verdict, found.same) == (RunVerdict.UNKNOWN, False)
    assert ILLEGAL not in {one.verdict for one in found.judgements}
    assert "the run was interrupted" in found.text
    assert "operations in flight when the run ended are missing; without them: a value older" in found.text
    recheck(bad.path, write=True)
    assert "<h1>UNKNOWN</h1>" in (bad.path / "report.html").read_text()


@pytest.mark.parametrize("run", ["good", "bad"])
def test_a_history_that_was_cut_between_two_lines_is_unknown(
    run: str, request: pytest.FixtureRequest
) -> None:
    folder = request.getfixturevalue(run).path
    history = folder / "history.jsonl"
    history.write_text("".join(history.read_text().splitlines(keepends=True)[:-20]))
    judged, again = judge_file(history, "register"), recheck(folder)
    assert (judged.verdict.value, again.verdict.value) == ("unknown", "unknown")
    assert "the history is incomplete" in judged.text
    assert "the history is incomplete" in again.text


KILLED = """
import os, signal, sys
from pathlib import Path
from laila.lab.checkers.operations import Op
from laila.lab.history.record import History

history = History(Path(sys.argv[1]))
history.workload("register", {})
history.invoke("register", Op("a/0", "a", "write", "x", 1, None, 0, 1))
history.invoke("register", Op("a/0", "a", "read", "x", None, 2, 2, 3))  # the write of 2 is still under way
history.event("note", "an event flushes the file")
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.real
def test_the_history_of_a_killed_process_accuses_nobody(tmp_path: Path) -> None:
    history = tmp_path / "history.jsonl"
    forked.run([sys.executable, "-c", KILLED, history], timeout=120)
    found = judge_file(history, "register")
    assert found.text.startswith("unknown: the history is incomplete")
    assert "without them: a value that no client wrote" in found.text
    assert {one.verdict.value for one in recheck(tmp_path).judgements} == {"unknown"}


def test_a_damaged_history_is_never_ok(good: Made) -> None:
    history = good.path / "history.jsonl"
    lines = history.read_text().splitlines()
    lines[100] = lines[100][:20]
    history.write_text("\n".join(lines) + "\n")
    found = recheck(good.path)
    assert (found.verdict, found.same) == (RunVerdict.UNKNOWN, False)
    assert "line 101" in found.text


def test_a_run_without_anything_to_judge_says_so(tmp_path: Path) -> None:
    with History(tmp_path / "history.jsonl") as history:
        history.event("note", "nothing happened")
    step = StepResult("links", "every link", "ok", "")
    result = RunResult("r", "t", "process", "", ("a",), 1, "", 0.0, 1.0, (step,))
    write_json(tmp_path / "result.json", result.to_dict())
    found = recheck(tmp_path)
    assert (found.verdict, found.same, found.judgements) == (RunVerdict.UNKNOWN, False, ())
    assert found.text.startswith("unknown: nothing in this history can be judged again; the run said ok")


def test_a_directory_without_a_run_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(BadConfig, match=r"is not a run directory: it has no history\.jsonl"):
        recheck(tmp_path)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("result.json", '{"steps": 5}'),
        ("result.json", "[" * 100_000),
        ("environment.json", '{"topology": "x", "driver": 7, "seed": []}'),
    ],
)
def test_files_that_no_run_has_written_are_refused(good: Made, file: str, text: str) -> None:
    """In words, never with a trace of calls."""
    (good.path / "result.json").unlink()
    (good.path / file).write_text(text)
    for ask in (recheck, partial(recheck, write=True)):
        with pytest.raises(BadConfig, match=r"not written by a run|cannot be read|no result of a run"):
            ask(good.path)


PASSED_OVER = ('{"what": ["hold"]}', '{"what": {}}')
LINE = '"what": "invoke", "node": "a", "key": "k", "end": 2, "outcome": "ok"}'


@pytest.mark.parametrize(
    "line",
    [
        "[" * 100_000,
        *PASSED_OVER,
        f'{{"workload": "sessions", "op": "write", "client": "a", "value": [], "start": 1, {LINE}',
        f'{{"workload": "register", "op": "read", "client": "a", "start": NaN, {LINE}',
        f'{{"workload": "register", "op": "read", "client": "\\ud800", "result": "\\ud800\\u001b", "start": 1, {LINE}',
    ],
    ids=["deep", "a list", "an object", "no number", "no time", "no text"],
)
def test_lines_that_no_run_has_written_are_reported(
    good: Made, line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with (good.path / "history.jsonl").open("a") as file:
        file.write(line + "\n")
    passed_over = line in PASSED_OVER
    assert (recheck(good.path, write=True).verdict is RunVerdict.OK) is passed_over
    assert (main(["lab", "recheck", str(good.path)]) == 0) is passed_over
    capsys.readouterr().out.encode()
