"""The errors of clients are in every verdict that is not ok, and a client that cannot work ends its trial at once."""

from __future__ import annotations

import io
import math
import random
import re
import ssl
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from email.message import Message
from http.client import InvalidURL
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import workloads
from laila.lab.checkers.operations import UNKNOWN, Op
from laila.lab.checkers.verdict import Judgement, Verdict, worst
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.drivers.clients import LocalPrograms
from laila.lab.faults.base import FaultContext, Unrecovered
from laila.lab.history import client_errors
from laila.lab.history.client_errors import ErrorCounts
from laila.lab.history.record import History
from laila.lab.report import render as report
from laila.lab.report import run_folder
from laila.lab.report.result import StepResult
from laila.lab.run import defects
from laila.lab.run.client import Client, ObjectClient, ok
from laila.lab.run.client_programs import Programs
from laila.lab.run.plan import Plan
from laila.lab.run.trial import Trial
from laila.lab.workloads.base import ClientId, Invocation, Workload
from laila.testing import TrialResult
from tests.support.labs import no_exits

MISTAKE = "AttributeError: 'Client' object has no attribute 'db'"


def failed(error: str, op: str = "read", node: str = "east") -> Op:
    return Op(f"{node}/0", node, op, "k", None, None, 1.0, math.inf, UNKNOWN, error)


def lines(*ops: Op) -> list[str]:
    counts = ErrorCounts()
    for op in ops:
        counts.add(op)
    return [client_errors.line(one) for one in counts.most_common()]


def test_errors_that_differ_in_numbers_are_one_and_the_commonest_comes_first() -> None:
    found = lines(
        failed("no leader"),
        failed("10.0.0.2:5432 refused\n\tafter 12 ms"),
        failed("10.0.0.13:5432 refused after 7 ms", "write", "west"),
    )
    assert found == [
        "2 times (read, write at east, west): 10.0.0.2:5432 refused after 12 ms",
        "once (read at east): no leader",
    ]


def test_many_other_errors_do_not_hide_a_mistake_in_the_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_errors, "MAX_GROUPS", 10)
    found = lines(*[failed("x" * length) for length in range(1, 21)] * 2, failed(MISTAKE))
    assert found[:2] == [f"once (read at east): {MISTAKE}", "20 times (read at east): other errors"]
    assert len(found) == client_errors.MAX_KEPT


@pytest.mark.parametrize("state", ["ok", "failed", "error"])
def test_verdict_and_reports_have_the_errors_unless_they_are_ok(tmp_path: Path, state: str) -> None:
    with History(tmp_path / "history.jsonl") as history:
        history.invoke("register", failed("no leader"))
    run = run_folder.read(tmp_path)
    run = replace(run, result=replace(run.result, steps=(StepResult("trial", "work", state, ""),)))
    for text in (run.result.errors, report.render(run), report.junit(run.result).decode()):
        assert ("once (read at east): no leader" in text) == (state != "ok")
    with pytest.raises(AssertionError, match=r"client errors:\n  once \(read at east\): no leader\nreport"):
        TrialResult(run.result).check()


def test_an_ok_verdict_names_the_volumes_that_kept_their_power(tmp_path: Path) -> None:
    spared = "Not affected by the power loss: /data of db is a path of this machine"
    History(tmp_path / "history.jsonl").close()
    run = run_folder.read(tmp_path)
    result = replace(run.result, steps=(StepResult("trial", "work", "ok", ""),), unaffected_volumes=(spared,))
    assert result.sentence.endswith(f" {spared}.")
    assert f"not checked: {spared}" in report.render(replace(run, result=result))
    right = (Judgement("linearizable register", "k", Verdict.OK, 5),)
    with pytest.warns(UserWarning, match=spared):
        TrialResult(result, right).check()


# -- clients that cannot work


class Mistaken:
    """A right store, whose client raises an error where `wrong` is true."""

    def __init__(self, wrong: Callable[[Invocation, int], bool]) -> None:
        self.data: dict[str, Any] = {}
        self.wrong, self.asked = wrong, 0

    def invoke(self, op: Invocation) -> Any:
        self.asked += 1
        if self.wrong(op, self.asked):
            return self.db  # type: ignore[attr-defined]  # the mistake
        if op.op == "write":
            self.data[op.key] = op.value
        return ok(self.data.get(op.key) if op.op == "read" else None)


def play(
    tmp_path: Path, start: Callable[[Workload, ClientId], Client], progress_timeout: float = 600.0
) -> Trial:
    context = FaultContext(None, ("east",), random.Random(3))  # type: ignore[arg-type]  # noqa: S311
    with History(tmp_path / "history.jsonl") as history:
        trial = Trial(
            (workloads.make("register"),),
            (),
            context,
            history,
            start,
            no_exits(),
            seed=3,
            plan=Plan(clients=1, settle=0.1),
            warmup=0.1,
            progress_timeout=progress_timeout,
        )
        trial.run()
    return trial


@pytest.mark.parametrize("kind", ["write", "read"])
def test_a_mistake_in_the_code_ends_the_trial_with_its_place(tmp_path: Path, kind: str) -> None:
    """The trial has a progress timeout of ten minutes."""
    client = Mistaken(lambda op, asked: op.op == kind)
    place = r"\(test_client_errors.py, line (\d+)\)"
    message = rf"^the client does not work: {kind} by east/\S+: AttributeError: .*'db' {place}$"
    with pytest.raises(LabError, match=message) as raised:
        play(tmp_path, lambda workload, client_id: ObjectClient(client))
    number = int(re.findall(message, str(raised.value))[0])
    assert "the mistake" in Path(__file__).read_text().splitlines()[number - 1]


class Raising:
    def __init__(self, error: Exception) -> None:
        self.error = error

    def invoke(self, op: Invocation) -> None:
        raise self.error


def http_error(status: int) -> HTTPError:
    return HTTPError("http://shop/odrers", status, "refused", Message(), None)


@pytest.mark.parametrize(
    "error", [KeyError("id"), http_error(404), BadConfig("no such pool")], ids=["key", "404", "config"]
)
def test_a_likely_mistake_before_any_fault_ends_the_trial_as_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    """The trial has a progress timeout of ten minutes."""
    monkeypatch.setattr(defects, "SUSPICION_GRACE", 0.0)
    message = rf"{type(error).__name__}: .* \(test_client_errors.py, line \d+\). This looks like a mistake in the test"
    with pytest.raises(LabError, match=message):
        play(tmp_path, lambda workload, client_id: ObjectClient(Raising(error)))


def test_the_response_that_a_client_raises_is_closed(tmp_path: Path) -> None:
    """Left to the garbage collector, it would warn, and so fail a test that runs with `-W error`."""
    refusal = HTTPError("http://east", 503, "Service Unavailable", Message(), io.BytesIO())

    def refuses_once(op: Invocation, asked: int) -> bool:
        if asked == 1:
            raise refusal
        return False

    client = Mistaken(refuses_once)
    play(tmp_path, lambda workload, client_id: ObjectClient(client))
    assert refusal.closed


@pytest.mark.parametrize("url", ["localhost:8000/orders", "http://localhost:None/"])
def test_a_url_that_cannot_work_is_suspicious(url: str) -> None:
    with pytest.raises((URLError, InvalidURL)) as raised:
        urlopen(url, timeout=30)  # noqa: S310  the scheme is the mistake
    assert defects.is_suspicious([raised.value])


def test_tls_to_a_server_without_it_is_suspicious() -> None:
    reply = ssl.MemoryBIO()
    reply.write(b"HTTP/1.0 400 Bad request\r\n\r\n")
    client = ssl.create_default_context().wrap_bio(reply, ssl.MemoryBIO(), server_hostname="shop")
    with pytest.raises(ssl.SSLError) as raised:
        client.do_handshake()
    assert defects.is_suspicious([URLError(raised.value), raised.value])


def test_the_errors_of_a_system_that_is_down_are_not_suspicious() -> None:
    assert not defects.is_suspicious([http_error(503)])
    assert not defects.is_suspicious([URLError(ConnectionRefusedError())])
    assert not defects.is_suspicious([ValueError("closed file"), ConnectionResetError()])


def test_a_fault_may_explain_a_suspicious_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(defects, "SUSPICION_GRACE", 0.0)
    found = defects.Defects()
    for _ in range(2):
        for _ in range(defects.TRIES):
            found.suspect(("shop", "pay"), "KeyError: 'id'")
        found.end_suspicion()
        found.check()


def test_a_mistake_that_passes_does_not_end_the_trial(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Libraries raise such errors when a connection breaks: here twice at first, and five times later."""
    monkeypatch.setattr(defects, "GRACE", 0.0)
    client = Mistaken(lambda op, asked: asked <= 2 or 15 <= asked < 20)
    assert worst(play(tmp_path, lambda workload, client_id: ObjectClient(client)).judgements) is Verdict.OK


def test_a_mistake_that_comes_later_and_stays_does_not_accuse_the_system(tmp_path: Path) -> None:
    client = Mistaken(lambda op, asked: asked > 12)
    with pytest.raises(LabError, match="AttributeError") as raised:
        play(tmp_path, lambda workload, client_id: ObjectClient(client), progress_timeout=3.0)
    assert not isinstance(raised.value, Unrecovered)


def test_a_call_that_hangs_is_one_unknown_operation_also_when_it_returns_later(tmp_path: Path) -> None:
    """Its thread must not go on with the script, which the next client has taken over."""
    release, threads = threading.Event(), []

    def hangs(op: Invocation, asked: int) -> bool:
        threads.append(threading.current_thread())
        if asked == 8:
            first._call = (op.op, 0.0, 0.0)  # its time is over
            release.wait(60)
        elif asked == 9:
            release.set()
        return False

    system = Mistaken(hangs)
    first = ObjectClient(system)
    with pytest.raises(LabError, match=r"^1 client failure.* did not return"):
        play(tmp_path, lambda workload, client_id: ObjectClient(system) if first.gone else first)
    threads[0].join(60)
    assert threads.count(threads[0]) == 8
    assert (tmp_path / "history.jsonl").read_text().count('"outcome":"unknown"') == 1


@pytest.mark.real
@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (
            [sys.executable, "-S", "-c", "import nothing"],
            r"did not start \(ModuleNotFoundError: .*'nothing'.*\)",
        ),
        (["sh", "-c", "read hello; echo exec failed; cat"], "a line that is not an answer: .*exec failed"),
        (["no-such-program"], "cannot run 'no-such-program'"),
    ],
)
def test_a_program_that_cannot_start_ends_the_trial(tmp_path: Path, argv: list[str], message: str) -> None:
    local = LocalPrograms("a-test")
    programs = Programs(lambda key: RemoteClient(local.open(key.node, argv, {}), key.node), 600.0)
    with pytest.raises(LabError, match=f"^the client does not work: east/register/0: .*({message})"):
        play(
            tmp_path, lambda workload, client_id: programs.for_workload(client_id.node, "", client_id.number)
        )
