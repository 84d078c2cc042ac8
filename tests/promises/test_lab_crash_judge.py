"""The judge of a crash, on outcomes with known verdicts: no cluster is needed to be wrong in every way."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from laila.errors import LabError
from laila.lab.checkers.operations import FAIL, OK, Op
from laila.lab.drivers.capabilities import Unsupported
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.run.steps import CheckFailed
from laila.promises.steps import crashes
from laila.promises.steps.crashes import CrashTimes, find_violation

CRASH_TIMES = CrashTimes(killing=100.0, dead=100.2, starting=103.0, healed=105.0)


def done(
    started: float, ended: float, error: str = "", *, at: str = "victim", op: str = "memorize", got: str = "x"
) -> Op:
    return Op("node1", at, op, "id", "x", got, started, ended, FAIL if error else OK, error)


@pytest.mark.parametrize(
    ("case", "fault"),
    [
        (done(99, 99.1), ""),
        (done(99, 99.1, "PeerLost"), "a failure before the kill"),
        (done(99.9, 100.1), ""),
        (done(99.9, 100.3, "PeerLost"), ""),
        (done(100.1, 100.3, "PeerLost"), ""),
        (done(99.9, 100.3, "Unreachable"), "a call in flight that did not end with PeerLost"),
        (
            done(99.9, 110.0, "DeadlineExceeded"),
            "a call in flight that did not end with PeerLost",
        ),
        (done(99.9, 113.0, "NoAnswer"), "a hang"),
        (done(101, 101.1, "PeerLost"), ""),
        (done(101, 101.1, "UnknownPeer"), ""),
        (done(101, 111, "DeadlineExceeded"), "a call to a dead node that did not end with a link error"),
        (done(101, 101.1, "RemoteError"), "a call to a dead node that did not end with a link error"),
        (done(101, 101.1), "an answer for a dead node"),
        (done(101, 104.0), ""),
        (done(105.5, 105.6, "PeerLost"), ""),
        (done(106.5, 106.6, "PeerLost"), "a failure after healing"),
        (done(106.5, 106.6), ""),
        (done(104, 104.1, "EntryNotFound", op="remember"), "an acknowledged entry was not there"),
        (done(99, 99.1, op="remember", got="y"), "a wrong value"),
        (done(106, 106.1, op="remember", got="y", at="other"), "a wrong value"),
        (done(101, 101.1, at="other"), ""),
        (done(101, 101.1, "PeerLost", at="other"), "work between survivors was disturbed"),
    ],
)
def test_each_outcome_is_judged(case: Op, fault: str) -> None:
    assert find_violation(case, "victim", CRASH_TIMES) == fault


def judge_executed(there: bool, no_pause: str = "", **calls: OperationResult) -> None:
    """Judge these calls, and one write that ended with "no" and is `there` on the victim, or not."""

    def fail_on(findings: list[str], message: str) -> None:
        if findings:
            raise CheckFailed(findings[0])

    context: Any = SimpleNamespace(
        must=lambda *words, **more: {"exists": [there]}, fail_on=fail_on, durable_pool="durable"
    )
    context.driver = Mock(require=Mock(side_effect=Unsupported(no_pause) if no_pause else None))
    crashes.judge_executed(context, ["id"], "victim", calls)


def test_a_write_that_cannot_have_run_must_not_be_there() -> None:
    sent = OperationResult(0, 1, error="PeerLost", executed="maybe")
    judge_executed(False, maybe=sent, no=OperationResult(2, 3, error="UnknownPeer"))
    with pytest.raises(CheckFailed, match="the write of id ended with executed='no', and victim has it"):
        judge_executed(True, maybe=sent)


def test_without_a_call_that_was_sent_there_is_no_verdict() -> None:
    with pytest.raises(LabError, match="no call could be sent"):
        judge_executed(False)
    judge_executed(False, no_pause="this engine pauses no container")
