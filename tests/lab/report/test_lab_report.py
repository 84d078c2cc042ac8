"""The report says what the history says, needs nothing but itself, and draws in a real browser."""

from __future__ import annotations

import base64
import hashlib
import json
import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig
from laila.lab.checkers.operations import Op
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.history.record import History
from laila.lab.report import evidence_page, operation_columns, timeline_data
from laila.lab.report import render as report
from laila.lab.report import run_folder as folders
from laila.lab.report.recheck import recheck
from laila.lab.report.result import RunResult, RunVerdict, StepResult
from laila.promises.summary import summarize
from tests.lab.report.plain_runs import EVENTS, page, result
from tests.support.reports import NODES, clients_at_work, run_folder, with_a_stale_read


@pytest.mark.parametrize(
    ("states", "left", "verdict", "code"),
    [
        (("ok", "ok"), (), RunVerdict.OK, 0),
        (("ok", "failed", "skipped"), (), RunVerdict.FAILED, 1),
        (("error", "failed"), (), RunVerdict.FAILED, 1),
        (("ok", "error", "skipped"), (), RunVerdict.UNKNOWN, 2),
        (("ok", "skipped"), (), RunVerdict.UNKNOWN, 2),
        ((), (), RunVerdict.UNKNOWN, 2),
        (("ok", "ok"), ("container x",), RunVerdict.UNKNOWN, 2),
    ],
)
def test_only_steps_that_were_all_shown_are_ok(
    states: tuple[str, ...], left: tuple[str, ...], verdict: RunVerdict, code: int
) -> None:
    run = result(*states, left_behind=left)
    assert (run.verdict, run.verdict.exit_code) == (verdict, code)


def test_a_node_lives_in_spans() -> None:
    assert timeline_data.uptime("b", EVENTS, 10.0) == [
        {"from": 0.2, "to": 4.0, "ended": "killed"},
        {"from": 6.0, "to": 10.0, "ended": ""},
    ]


def test_a_node_that_is_reported_to_be_up_again_goes_on() -> None:
    events = [
        {"t": t, "what": what, "text": "", "node": "a"} for t, what in ((1, "up"), (3, "up"), (5, "kill"))
    ]
    assert timeline_data.uptime("a", events, 10.0) == [{"from": 1, "to": 5, "ended": "killed"}]


def test_who_saw_whom_ends_with_a_loss_or_with_the_own_death() -> None:
    assert timeline_data.peer_spans("a", "b", EVENTS, 10.0) == [
        {"from": 1.0, "to": 4.5, "ended": "lost"},
        {"from": 7.0, "to": 10.0, "ended": ""},
    ]
    assert timeline_data.peer_spans("b", "a", EVENTS, 10.0) == [
        {"from": 1.1, "to": 4.0, "ended": "died"},
        {"from": 7.2, "to": 10.0, "ended": ""},
    ]


def test_operations_of_checks_are_drawn_where_they_worked(tmp_path: Path) -> None:
    with History(tmp_path / "history.jsonl") as history:
        began = history.began
        for op, at, phase, error, executed in (
            ("remember", "b", "memory", "", None),
            ("remember", "b", "memory", "EntryNotFound", "yes"),
            ("remember", "b", "after", "EntryNotFound", "yes"),
            ("memorize", "b", "down", "PeerLost", "maybe"),
            ("memorize", "b", "down", "PeerLost", "no"),
            ("peers", "b", "lists", "", None),
        ):
            outcome = OperationResult(began + 1, began + 2, error=error, message="why", executed=executed)
            history.op(op, outcome, client="a", at=at, phase=phase, pool="durable")
        found = operation_columns.operations(history)
    assert (found["outcome"], found["seen"]) == ("00121", 5), "what was right to refuse went well"
    assert found["tables"]["node"] == ["b"]
    assert found["tables"]["workload"] == ["memory", "after", "down"]
    assert [found["texts"][answer] for answer in found["answer"]] == [
        "",
        "refused as expected: EntryNotFound",
        "EntryNotFound: why",
        "PeerLost: why",
        "PeerLost: why",
    ]


def test_columns_tell_every_operation_exactly() -> None:
    ops = [
        Op("a/register/0", "a", "write", "k", "v1", None, 1.0, 1.25),
        Op("b/register/0#2", "b", "read", "k", None, ["v1", 2], 0.5, 0.500001),
        Op("a/register/0", "a", "write", "k", "v2", None, 2.0, math.inf, "unknown", "no answer"),
    ]
    found = operation_columns.columns(("register", op) for op in ops)
    assert (found["start"], found["length"], found["outcome"]) == (
        [500000, 500000, 1000000],
        [1, 250000, -1],
        "002",
    )
    kinds = [
        [found["tables"][name][n] for name, n in zip(operation_columns.TABLES, kind, strict=True)]
        for kind in found["kinds"]
    ]
    assert [kinds[kind] for kind in found["kind"]] == [
        ["b/register/0#2", "b", "register", "read", "k"],
        ["a/register/0", "a", "register", "write", "k"],
        ["a/register/0", "a", "register", "write", "k"],
    ]
    assert [found["rows"][kind] for kind in found["kind"]] == ["register/0"] * 3, (
        "its place is taken by others"
    )
    reported = [
        (found["texts"][value], found["texts"][answer])
        for value, answer in zip(found["value"], found["answer"], strict=True)
    ]
    assert reported == [("", '["v1",2]'), ("v1", ""), ("v2", "no answer")]


@pytest.mark.thorough
def test_a_hundred_thousand_operations_are_a_page_of_a_few_megabytes(tmp_path: Path) -> None:
    ops = [
        Op(
            f"n{n % 5}/register/0",
            f"n{n % 5}",
            "write",
            f"k{n % 4}",
            f"n{n % 5}.{n}",
            None,
            n * 1e-3,
            n * 1e-3 + 2e-3,
        )
        for n in range(100_000)
    ]
    columns = operation_columns.columns(("register", op) for op in ops)
    assert len(json.dumps(columns, separators=(",", ":"))) < 40 * len(ops)


FAULT = {
    "what": "pause",
    "spec": "pause:for=2@b",
    "nodes": ["b"],
    "from": 2.0,
    "injected": 2.1,
    "to": 3.0,
    "healed": 3.2,
}


def test_faults_are_reported_whoever_did_them() -> None:
    recorded = [{**FAULT, "proof": "it stands", "proof_of_healing": "it goes"}]
    events = [
        {"t": 2.0, "what": "fault", "text": "pause:for=2@b", "node": "b"},
        {"t": 5.0, "what": "fault", "text": "isolate@a", "node": "a"},
        {"t": 6.5, "what": "heal", "text": "isolate@a", "node": "a"},
        {"t": 8.0, "what": "fault", "text": "latency:ms=20", "node": "b"},
    ]
    first, second, third = timeline_data.fault_spans(recorded, events, 10.0)
    assert (first["label"], first["nodes"], first["proof"], first["healing"]) == (
        "pause for=2",
        ["b"],
        "it stands",
        "it goes",
    )
    assert (second["label"], second["nodes"], second["injected"], second["healed"]) == (
        "isolate",
        ["a"],
        5.0,
        6.5,
    )
    assert (third["label"], third["from"], third["healed"], third["proof"]) == (
        "latency ms=20",
        8.0,
        10.0,
        "",
    ), "the run ended in it"


def judgement(name: str, verdict: str, **more: Any) -> dict[str, Any]:
    plain = {
        "workload": "w",
        "check": "linearizable register",
        "operations": 10,
        "violations": 0,
        "reason": "",
        "why": None,
    }
    return {**plain, "name": name, "verdict": verdict, **more}


def test_what_was_checked_is_reported_by_check_the_worst_first() -> None:
    judged = [
        judgement("a", "ok"),
        judgement("b", "ok"),
        judgement("c", "illegal", violations=3),
        judgement("d", "unknown", reason="capped"),
    ]
    found = evidence_page.checked(result("ok", judgements=judged))
    assert [(one["verdict"], one["names"], one["operations"]) for one in found] == [
        ("illegal", ["c"], 10),
        ("unknown", ["d"], 10),
        ("ok", ["a", "b"], 20),
    ]
    assert (found[0]["violations"], found[1]["detail"]) == (3, "capped")
    assert [one["check"] for one in evidence_page.checked(result("ok", "failed"))] == ["step start"], (
        "else, the steps"
    )


def test_what_was_not_checked_has_its_reason_once() -> None:
    faults = {"oom": "no memory controller", "disk-full": "no loop device"}
    skipped = StepResult(
        "coverage", "all faults", "skipped", "; ".join(f"{k}: {v}" for k, v in faults.items()), excused=True
    )
    other = StepResult("full", "a full volume", "skipped", "no root", excused=True)
    run = RunResult("r", "t", "process", "", ("a",), 1, "", 0.0, 1.0, (skipped, other), skipped_faults=faults)
    assert evidence_page.not_checked(run, {"not shown by this driver": ["no limits"]}) == [
        {"what": "the fault oom", "why": "no memory controller"},
        {"what": "the fault disk-full", "why": "no loop device"},
        {"what": "a full volume", "why": "no root"},
        {"what": "no limits", "why": ""},
    ]


@pytest.mark.parametrize(
    ("fields", "reported"),
    [
        ({"op": "write", "value": 17}, "c writes 17"),
        ({"op": "read", "result": 17}, "c reads 17"),
        ({"op": "read"}, "c reads nothing"),
        ({"op": "cas", "value": [1, 2], "result": True}, "c swaps [1,2] → true"),
        ({"op": "cas", "value": ["a" * 40, "b"], "result": False}, f"c swaps [{'a' * 40}, b] → false"),
        ({"op": "acquire", "result": {"token": 3}}, 'c acquires {"token":3}'),
        ({"op": "release", "outcome": "unknown", "end": None}, "c releases (outcome unknown)"),
        ({"op": "write", "value": "x", "outcome": "fail"}, "c writes x (refused)"),
        ({"op": "push", "value": "x"}, "c pushes x"),
    ],
)
def test_operations_are_reported_in_a_few_words(fields: dict[str, Any], reported: str) -> None:
    assert evidence_page.describe_operation({"client": "c", "outcome": "ok", **fields}) == reported


def test_a_page_is_made_again_from_its_folder_alone(tmp_path: Path) -> None:
    run = run_folder(tmp_path / "run", clients_at_work(500, 5.0), 5.0)
    again, first = (
        report.render(folders.read(run.path)),
        (run.path / "report.html").read_text(encoding="utf-8"),
    )

    def data(page: str) -> dict[str, Any]:
        found = re.search(r'<script id="data"[^>]*>(.*?)</script>', page, re.DOTALL)
        assert found is not None
        reported: dict[str, Any] = json.loads(found[1])
        return reported

    before, after = data(first), data(again)
    assert set(after["files"]) == {
        "history.jsonl",
        "result.json",
        "environment.json",
        "junit.xml",
        *(f"logs/{n}.log" for n in NODES),
    }
    assert after == before


def test_an_interrupted_run_still_gives_a_page_that_is_unknown(tmp_path: Path) -> None:
    run = run_folder(tmp_path / "run", clients_at_work(500, 5.0), 5.0)
    (run.path / "result.json").unlink()
    history = run.path / "history.jsonl"
    whole = history.read_bytes()
    history.write_bytes(whole[: len(whole) - 30])
    found = folders.read(run.path)
    assert found.interrupted
    assert found.result.verdict is RunVerdict.UNKNOWN
    assert found.result.nodes == NODES
    assert len(found.history.succeeded.kept) + len(found.history.unsuccessful.kept) == len(run.ops) - 1
    page = report.render(folders.read(run.path))
    assert "<h1>UNKNOWN</h1>" in page
    assert "the run was killed" in page
    (run.path / "environment.json").unlink()
    assert folders.read(run.path).result.nodes == NODES, "known by the events, too"


def test_a_directory_without_a_run_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(BadConfig, match=r"is not a run directory: it has no history\.jsonl"):
        recheck(tmp_path, write=True)
    (tmp_path / "history.jsonl").write_text("")
    for text in ("[]", "{", '{"steps": 3}', '{"steps": [{"key": "a"}]}'):
        (tmp_path / "result.json").write_text(text)
        with pytest.raises(BadConfig, match=r"result\.json"):
            recheck(tmp_path, write=True)


def test_without_scripts_the_page_tells_the_verdict_and_why(tmp_path: Path) -> None:
    ops = with_a_stale_read(clients_at_work(2000, 20.0), 10.0)
    text = (run_folder(tmp_path / "run", ops, 20.0).path / "report.html").read_text(encoding="utf-8")
    bare = re.sub(r"<script.*?</script>", "", text, flags=re.DOTALL)
    assert "<h1>FAILED</h1>" in bare
    plain = re.search(r"<noscript>(.*?)</noscript>", bare, re.DOTALL)
    assert plain is not None
    assert "FAILED: linearizable register" in plain[1]
    assert "ok: integrity" in plain[1]


def test_lost_writes_are_not_called_kept() -> None:
    summary = summarize({"acknowledged": 1000, "lost": 4}, ("a", "b"), (), judged=False)
    tile = evidence_page.tiles(replace(result("failed"), summary=summary))[-1]
    assert tile == {"number": "4", "text": "of 1,000 acknowledged writes lost", "bad": True}


def test_the_page_stands_alone_and_nothing_in_it_can_break_out(tmp_path: Path) -> None:
    evil = "</script><script>alert(1)</script><img src=x>"
    text = page(result("ok", "failed", detail=evil, evidence=(evil,)), tmp_path).read_text(encoding="utf-8")
    assert "<img" not in text
    assert not re.search(r'(src|href)="', text)
    assert "default-src 'none'" in text
    scripts = re.findall(r"<script>(.*?)</script>", text, re.DOTALL)
    assert text.count("<script") == len(scripts) + 1, "beside the data, only the page's own"
    for script in scripts:
        assert base64.b64encode(hashlib.sha256(script.encode()).digest()).decode() in text
    assert "'unsafe-inline'" not in text.partition("script-src")[2].partition(";")[0]
    data = re.search(r'<script id="data"[^>]*>(.*?)</script>', text, re.DOTALL)
    assert data is not None
    assert json.loads(data[1])["result"]["steps"][1]["evidence"] == [evil]
    assert "@@" not in text


def test_an_ok_result_lists_repeated_errors_and_prints_those_that_no_fault_explains() -> None:
    cut_off, denied, once = (
        {"text": text, "count": count, "ops": ["write"], "nodes": ["a"]}
        for text, count in (("cut off", 90), ("denied", 3), ("once", 1))
    )
    passed = result("ok", client_errors=(cut_off, denied, once), errors_without_faults=(denied,))
    assert passed.listed_errors == [denied, cut_off]
    assert passed.errors.splitlines()[1:] == [
        "repeated errors with no fault active:",
        "  3 times (write at a): denied",
    ]
