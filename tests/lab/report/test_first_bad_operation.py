"""First invalid operation is the first in time; it is called lost or stale, with its fault, its node and its log."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from laila.cli.main import main
from laila.lab.checkers import atomic, queues, rules, sessions, sets, swaps
from laila.lab.checkers.operations import OK, UNKNOWN, Op
from laila.lab.checkers.verdict import LOST_WRITE, STALE_READ, Judgement
from laila.lab.faults.base import FaultRecord
from laila.lab.report import causes, evidence_page
from laila.lab.report import run_folder as folders
from laila.lab.report.result import RunResult, StepResult
from tests.support.histories import (
    done,
    of_register,
    read,
    seeded,
    some_order,
    some_register,
    some_swaps,
    swap,
    write,
)
from tests.support.labs import unwrapped
from tests.support.reports import clients_at_work, run_folder

Judge = Callable[[Sequence[Op], str], Judgement]

# -- the first in time


def prefix(ops: Sequence[Op], until: float) -> list[Op]:
    """The history as it was known at a time: an operation that may still change something has no outcome yet."""
    begun = [op for op in ops if op.start <= until]
    changes = [op for op in begun if op.end > until and op.outcome == OK and op.result is not False]
    opened = [replace(op, end=math.inf, outcome=UNKNOWN, result=None) for op in changes]
    return [*(op for op in begun if op.end <= until or op.outcome == UNKNOWN), *opened]


@pytest.mark.parametrize(("judge", "make"), [(atomic.judge, some_register), (swaps.judge, some_swaps)])
def test_the_offender_ends_the_shortest_illegal_prefix(judge: Judge, make: Callable[..., list[Op]]) -> None:
    """Each prefix is judged by trying every order."""
    rng, illegal = seeded(8), 0
    for _ in range(700):
        ops = make(rng, 9)
        if (why := judge(ops, "x").why) is not None:
            ends = sorted({op.end for op in ops if op.outcome == OK})
            first = next(end for end in ends if not some_order(prefix(ops, end), None, of_register))
            assert why.offender.end == first, ops
            illegal += 1
    assert illegal > 300


@pytest.mark.parametrize("judge", [atomic.judge, swaps.judge, sessions.judge])
def test_a_later_contradiction_with_a_smaller_explanation_does_not_come_first(judge: Judge) -> None:
    first = read(1, 4, 5, "node1/0")
    later = (read(1, 6, 7, "node1/0"), read(None, 8, 9, "node1/0"), read(99, 10, 11, "node1/0"))
    why = judge([write(1, 0, 1), write(2, 2, 3), *later, first], "x").why
    assert why is not None
    assert why.offender is first


# -- lost or stale

OLD = (write("a", 0, 1), read("a", 1.1, 1.2, "node1/0"), write("b", 2, 3), read("a", 4, 5))
"""node2 misses the write of b."""


@pytest.mark.parametrize("judge", [atomic.judge, swaps.judge])
@pytest.mark.parametrize(
    ("later", "anomaly", "evidence"),
    [
        ((read("b", 6, 7, "node1/0"),), STALE_READ, "later seen by the read by node1/0 that returned b"),
        ((), LOST_WRITE, "no later operation found"),
        ((read("b", 4.1, 4.2, "node1/0"),), LOST_WRITE, "no later operation found"),
        ((read("a", 6, 7, "node1/0"), write("c", 8, 9), read("c", 10, 11)), LOST_WRITE, "no later operation"),
        ((read("a", 6, 7), write("c", 8, 9), read("c", 10, 11)), STALE_READ, "may also be lost"),
    ],
    ids=["found later", "never found", "found before the answer", "no node has it", "one node was not asked"],
)
def test_a_missed_write_is_lost_or_stale(
    judge: Judge, later: tuple[Op, ...], anomaly: str, evidence: str
) -> None:
    found = judge([*OLD, *later], "x")
    assert found.why is not None
    assert (found.why.anomaly, found.why.offender) == (anomaly, OLD[-1])
    assert f"illegal, {anomaly} (" in str(found)
    assert evidence in str(found)


def test_a_value_that_is_written_again_does_not_show_that_it_survived() -> None:
    why = swaps.judge([*OLD, read("a", 6, 7, "node1/0"), write("b", 8, 9), read("b", 10, 11)], "x").why
    assert why is not None
    assert why.anomaly == LOST_WRITE


def test_a_swap_from_a_replaced_value_loses_a_write() -> None:
    why = swaps.judge([*OLD[:2], swap("a", "b", True, 2, 3), swap("a", "c", True, 4, 5)], "x").why
    assert why is not None
    assert why.title == f"lost write ({swaps.TWICE})"


@pytest.mark.parametrize("judge", [atomic.judge, swaps.judge])
def test_a_value_that_no_client_wrote_is_neither(judge: Judge) -> None:
    why = judge([*OLD[:3], read("z", 4, 5)], "x").why
    assert why is not None
    assert why.title == atomic.PHANTOM


def listed(elements: str, at: float, node: str) -> Op:
    return done("list", at, at + 1, f"{node}/0", result=list(elements))


@pytest.mark.parametrize(
    ("later", "anomaly", "evidence"),
    [
        (
            (listed("abc", 8, "node1"),),
            STALE_READ,
            "a node has it at the end; of 2 elements that lists lacked, 0 are",
        ),
        ((listed("ab", 8, "node1"),), STALE_READ, "of 2 elements that lists lacked, 1 are lost"),
        ((listed("abc", 8, "node1"), listed("a", 10, "node1")), LOST_WRITE, "no node has it at the end"),
        ((done("remove", 8, 9, value="b"), listed("ac", 10, "node1")), STALE_READ, "may also be lost"),
    ],
)
def test_a_missing_element_is_lost_if_no_node_has_it_in_the_end(
    later: tuple[Op, ...], anomaly: str, evidence: str
) -> None:
    adds = [done("add", at, at + 0.5, value=element) for at, element in enumerate("abc")]
    why = sets.judge([*adds, listed("abc", 3, "node3"), listed("a", 6, "node2"), *later], "x").why
    assert why is not None
    assert why.anomaly == anomaly
    assert evidence in why.evidence


LAGGING = (write(1, 0, 1), write(2, 2, 3), read(2, 3.1, 3.2), read(1, 4, 5), read(2, 6, 7, "node1/0"))
"""A stale read through node2."""
FORGOTTEN = (write(3, 8, 9), read(2, 10, 11, "node1/0"), read(2, 12, 13))
"""Then no node has the write of 3."""


@pytest.mark.parametrize("judge", [atomic.judge, sessions.judge])
def test_a_stale_read_does_not_hide_a_later_lost_write(judge: Judge) -> None:
    found = judge([*LAGGING, *FORGOTTEN], "x")
    assert re.search("stale read .*; later, lost write", str(found))
    summary = causes.summary(causes.grouped([found.to_dict()]))
    assert re.fullmatch(r"stale read .* at 5.00 s .*; later, lost write .* at 11.00 s through node1", summary)


def test_the_last_read_of_a_replica_that_lags_is_not_a_later_loss() -> None:
    assert (
        atomic.judge([*LAGGING, write(3, 8, 9), read(3, 10, 11, "node1/0"), read(2, 12, 13)], "x").loss
        is None
    )


def test_an_earlier_fault_does_not_hide_a_lost_element_or_message() -> None:
    adds = [done("add", 0, 1, value="a"), done("add", 4, 5, value="b")]
    found = sets.judge([*adds, listed("", 2, "node2"), listed("a", 6, "node2")], "x")
    assert re.search("stale read .* element a.*; later, lost write .* element b", str(found))
    sent = [replace(op, op="enqueue") for op in adds]
    taken = [done("dequeue", at, at + 1, result=message) for at, message in ((6, "a"), (8, "a"), (10, None))]
    summary = causes.summary(causes.grouped([queues.judge([*sent, *taken], "x").to_dict()]))
    assert re.match(f"{queues.TWICE} .*; later, {queues.LOST}", summary)


def test_a_later_loss_is_a_cause_in_recheck_and_in_the_judgement_of_a_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = run_folder(tmp_path / "run", [*LAGGING, *FORGOTTEN], 14.0)
    for args in (
        ["recheck", str(folder.path)],
        ["judge", str(folder.path / "history.jsonl"), "--as", "register"],
    ):
        assert main(["lab", *args]) == 1
        assert re.search("stale read.*lost write", capsys.readouterr().out, re.DOTALL)


# -- the circumstances

STARTED = 1.8e9
"""2027-01-15T08:00:00Z"""


def fault(spec: str, begin: float, end: float, healed: float) -> dict[str, Any]:
    return {**FaultRecord(spec, spec, ("node2",)).to_dict(0.0), "from": begin, "to": end, "healed": healed}


def cause(logs: Path, *faults: dict[str, Any]) -> dict[str, Any]:
    """The read from 4 to 5 s through node2 misses a write of 2 to 3 s; the explanation begins at 0 s."""
    (found,) = causes.find([atomic.judge(OLD, "x").to_dict()], faults, STARTED, logs)
    return found


@pytest.mark.parametrize(
    ("faults", "text"),
    [
        ((), "the run had no faults"),
        ((fault("kill", 6, 7, 8),), "no fault had begun yet"),
        (
            (fault("isolate@node2", 1, 6, 7), fault("kill", 8, 9, 9)),
            "isolate@node2 (1.00 to 6.00 s) was active",
        ),
        ((fault("kill@leader", 1, 6, 7),), "kill@leader on node2 (1.00 to 6.00 s) was active"),
        (
            (fault("hook:fix@node2", 1, 2, 2),),
            "none was active; hook:fix@node2 (1.00 to 2.00 s) ran 2.00 s before",
        ),
        ((fault("kill", 3.1, 3.5, 4.5),), "kill on node2 (3.10 to 3.50 s) was being healed"),
        (
            (fault("power-loss", 3.1, 3.2, 3.5), fault("pause", -9, -8, -7)),
            "none was active; power-loss on node2 (3.10 to 3.20 s) was healed 0.50 s before",
        ),
        (
            (fault("kill", 3.1, 3.2, 3.5), fault("latency", 1, 9, 9)),
            "latency on node2 (1.00 to 9.00 s) was active; kill on node2 (3.10 to 3.20 s) was healed 0.50 s before",
        ),
        (
            (fault("kill", -9, -8, -7),),
            "none was active; kill on node2 (-9.00 to -8.00 s) was healed 11.00 s before",
        ),
    ],
)
def test_the_faults_of_that_time_are_named(
    tmp_path: Path, faults: tuple[dict[str, Any], ...], text: str
) -> None:
    assert cause(tmp_path, *faults)["fault"] == text


@pytest.mark.parametrize(
    ("log", "title", "lines"),
    [
        (
            "2027-01-15T08:00:03.500000000Z \x1b[31mredo done\x1b[0m\a\n  detail\n2027-01-15T08:00:06Z late\n  too\n",
            "the last lines of node2 up to that point",
            ["3.50 s  redo done", "3.50 s  detail"],
        ),
        (
            '{"time": "2027-01-15T10:00:04+02:00"}\n{"time": "2027-01-15T10:00:09+02:00"}\n',
            "the last lines of node2 up to that point",
            ['4.00 s  {"time": "2027-01-15T10:00:04+02:00"}'],
        ),
        ("2027-01-15T08:00:06Z late\n", "node2 had not logged anything yet", []),
        (
            "a\nb\nc\nd\ne\n2027-13-15T08:00:06Z\n",
            "has no timestamps",
            ["b", "c", "d", "e", "2027-13-15T08:00:06Z"],
        ),
        (None, "the run has no log of this node", []),
    ],
    ids=["engine", "laila", "later", "no timestamps", "no log"],
)
def test_the_log_of_the_node_is_shown_until_its_answer(
    tmp_path: Path, log: str | None, title: str, lines: list[str]
) -> None:
    (tmp_path / "node1.log").write_text("another node\n")
    if log is not None:
        (tmp_path / "node2.log").write_text(log)
    found = cause(tmp_path)
    assert title in found["log_title"]
    assert (found["node"], found["log"]) == ("node2", lines)


# -- one cause with a count


def test_all_stale_reads_of_a_run_are_one_cause(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """From 6.5 s on, during a fault, node3 answers from the copies that it had then. One value comes from nowhere."""
    ops, copies = clients_at_work(1000, 10.0), dict[str, Any]()
    for place, op in enumerate(ops):
        if op.op == "read" and op.node == "node3" and op.start > 6.5:
            ops[place] = replace(op, result=copies.setdefault(op.key, op.result))
    folder = run_folder(tmp_path / "run", [*ops, read("z", 9.9, 9.95, key="other")], 10.0)
    stale = [one for one in folder.judgements if one.why and one.why.anomaly]
    count, first = sum(one.violations for one in stale), min(one.why.offender.end for one in stale if one.why)
    assert (len(stale), count > 20) == (4, True)

    whys = evidence_page.page_data(folders.read(folder.path))["causes"]
    assert [why["headline"].partition("the first of ")[2] for why in whys] == [
        f"{count:,} violations on 4 keys",
        "",
        "",
    ]
    assert main(["lab", "recheck", str(folder.path)]) == 1
    text = unwrapped(capsys.readouterr().out)
    assert text.count("stale read") == 1
    assert f"at {first:.2f} s through node3, the first of {count} violations on 4 keys\n" in text
    assert "  node: node3 answered client node3/register/" in text
    assert re.search(r"\d; node[124] acknowledged the write at [\d.]+ s\n", text)
    assert "  fault: latency:ms=200 on node4 (6.00 to 7.00 s) was active" in text
    assert "  log: the last lines of node3 up to that point\n    0.01 s  node3 <started>\n" in text
    assert main(["lab", "recheck", str(folder.path), "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["causes"][0]["count"] == count


def test_a_fault_in_which_the_run_ended_is_named_by_its_event(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = run_folder(
        tmp_path / "run", [replace(op, start=op.start + 8, end=op.end + 8) for op in OLD], 14.0
    )
    with (folder.path / "history.jsonl").open("a") as file:
        file.write('{"t":11.5,"what":"fault","text":"isolate@node2","node":"node2"}\n')
    assert main(["lab", "recheck", str(folder.path)]) == 1
    assert "isolate@node2 (11.50 to 14.00 s) was active" in unwrapped(capsys.readouterr().out)


def test_the_sentence_of_a_run_names_the_workload_that_failed_first() -> None:
    steps = tuple(StepResult(f"judge-{name}", name, "failed", f"{name} at …") for name in ("set", "cas"))
    result = RunResult("r", "t", "process", "", (), 1, "", 0.0, 1.0, steps, causes=({"headline": "cas at"},))
    assert result.sentence == "cas: cas at …"


def test_the_logs_after_a_fault_show_errors_first_and_no_credentials(tmp_path: Path) -> None:
    (tmp_path / "db.log").write_text("1970-01-01T00:00:09Z checkpoint\n")
    (tmp_path / "worker.log").write_text(
        "1970-01-01T00:00:01Z ERROR of an earlier trial\n1970-01-01T00:00:06Z polling\n"
        "1970-01-01T00:00:07Z ERROR at postgres://app:sesame@db with password='open sesame' and Bearer sesame123\n"
    )
    fault = {"from": 5.0, "nodes": ["db"], "traffic": [{"link": ["db", "worker"], "count": 1}]}
    assert [list(log.lines) for log in causes.logs_after([fault], 0.0, tmp_path)] == [
        ["7.00 s  ERROR at postgres://app:***@db with password=*** and Bearer ***"],
        ["9.00 s  checkpoint"],
    ]


def test_a_rule_names_its_fault_in_one_sentence_and_only_the_page_has_the_logs(tmp_path: Path) -> None:
    error = "it closed the connection, " * 15
    record = {
        "time": "2027-01-15T08:00:02Z",
        "level": "warning",
        "event": "link lost",
        "peer": "db",
        "error": error,
    }
    (tmp_path / "api.log").write_text(json.dumps(record))
    kill = {
        **fault("kill:for=1@api.db.web", 1, 2, 3),
        "nodes": ["api", "db", "web"],
        "proof": "pid 7 is gone",
    }
    evaluation = Op("rules", "test", "holds()", rules.ALWAYS, None, False, 4, 5, error="it was sold twice")
    found = causes.find(
        [rules.judge_rule("holds", rules.ALWAYS, 0, [evaluation]).to_dict()], [kill], STARTED, tmp_path
    )
    assert causes.as_text(found).splitlines()[1:] == [
        "  why: it was sold twice",
        "  fault: kill on api, db and web from 1.00 to 2.00 s",
    ]
    assert found[0]["fault_logs"][0]["lines"] == (f"2.00 s  WARNING link lost: {error} (peer=db)",)


def test_an_application_is_no_peer(tmp_path: Path) -> None:
    run = folders.read(run_folder(tmp_path / "run", OLD, 10.0).path)
    run.environment["topology"]["nodes"][1]["application"] = True
    sees = {lane["name"]: list(lane["sees"]) for lane in evidence_page.page_data(run)["lanes"]}
    assert (sees["node1"], sees["node2"]) == (["node3", "node4", "node5"], [])
