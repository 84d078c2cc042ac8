"""Unknown outcomes hide nothing: unsent calls fail, excuses are counted, and excuses alone give no verdict ok."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.request import urlopen

import pytest

from laila.errors import LabError
from laila.lab import workloads
from laila.lab.checkers import atomic, convergence, peering, queues, sessions, sets, swaps, transactions
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Judgement, Verdict
from laila.lab.checkers.wing_gong import Bounds
from laila.lab.report.result import RunResult, StepResult
from laila.lab.run import trial_steps as trials
from laila.lab.run.client import ClientResult, ObjectClient
from laila.lab.topology import NodeSpec
from laila.lab.workloads.base import ClientId, Invocation
from laila.testing import Lab, Node, ok
from tests.support.compose_projects import IMAGE, need_engine
from tests.support.histories import done, kind_of, read, refused, seeded, swap, write

# -- a call that has sent nothing


def reach(name: str, port: int) -> str:
    if name == "down":
        raise LabError("cannot reach down: it is exited")
    return f"{name}:{port}"


LAB: Any = SimpleNamespace(
    ports=set(),
    driver=SimpleNamespace(
        client_address=reach, declared_ports=lambda name: (), topology=SimpleNamespace(node=NodeSpec)
    ),
)
UP, DOWN = (Node(name, LAB) for name in ("up", "down"))


def asks(*nodes: Node) -> Callable[[], ClientResult]:
    return lambda: ok(len([node.address(80) for node in nodes]))


def reconnects() -> ClientResult:
    try:
        raise ConnectionResetError
    except OSError:
        return ok(DOWN.address(80))


def tries_twice() -> ClientResult:
    try:
        return ok(DOWN.address(80))
    except LabError:
        return ok(DOWN.address(80))


def is_busy() -> ClientResult:
    raise RuntimeError("the server is busy")


def goes_on() -> ClientResult:
    with suppress(LabError):
        DOWN.address(80)
    raise LabError("an error of something else")


@pytest.mark.parametrize(
    ("calls", "outcomes"),
    [
        ([("dequeue", asks(UP)), ("dequeue", asks(DOWN))], [OK, FAIL]),
        ([("dequeue", tries_twice)], [FAIL]),
        ([("dequeue", asks(UP, DOWN))], [UNKNOWN]),
        ([("dequeue", reconnects)], [UNKNOWN]),
        ([("dequeue", goes_on)], [UNKNOWN]),
        ([("dequeue", asks()), ("dequeue", asks(DOWN)), ("dequeue", asks(DOWN))], [OK, UNKNOWN, FAIL]),
        ([("acquire", asks(UP)), ("read", asks(DOWN)), ("acquire", asks(DOWN))], [OK, UNKNOWN, FAIL]),
        ([("dequeue", asks()), ("dequeue", asks(UP)), ("dequeue", asks(DOWN))], [OK, OK, UNKNOWN]),
        ([("dequeue", asks()), ("dequeue", is_busy), ("dequeue", asks(DOWN))], [OK, UNKNOWN, UNKNOWN]),
    ],
    ids=[
        "first",
        "twice",
        "second node",
        "reconnect",
        "other error",
        "open connection",
        "holds a lock",
        "new connection",
        "connection after an error",
    ],
)
def test_the_error_of_an_address_is_a_failure_if_nothing_can_have_been_sent(
    calls: list[tuple[str, Callable[[], ClientResult]]], outcomes: list[str]
) -> None:
    with closing(ObjectClient(SimpleNamespace(invoke=lambda op: op.value()))) as client:
        assert [client.invoke(Invocation(op, "x", call), 60).outcome for op, call in calls] == outcomes


# -- queues


def queue_run(
    seed: int, survivors: Callable[[list[str]], list[str]], error: str = UNKNOWN, takes: int = 0
) -> Judgement:
    """Play the workload with one client on a queue that is down for 200 operations, and then holds `survivors`.

    The first `takes` dequeues during the outage time out, and take a message. All others end at once with `error`.
    """
    workload, rng = workloads.make("queue", within=1), seeded(seed)
    client_id, held, ops, now = ClientId("n/0", "n", 0, 1, ("n",)), list[str](), list[Op](), 0.0
    for script, count in (
        (workload.setup(client_id), 99),
        (workload.script(client_id, rng), 400),
        (workload.finish(client_id), 999),
    ):
        with suppress(StopIteration):
            asked = next(script)
            for _ in range(count):
                held = survivors(held) if len(ops) == 330 else held
                outcome, result, seconds = error if 130 <= len(ops) < 330 else OK, None, 0.05
                if asked.op == "enqueue":
                    if outcome == OK:
                        held.append(asked.value)
                elif outcome == OK:
                    result = held.pop(0) if held else None
                elif takes:
                    takes, held, outcome, seconds = takes - 1, held[1:], UNKNOWN, 2.0
                end = math.inf if outcome == UNKNOWN else now + seconds
                ops.append(
                    Op(f"n/0#{len(ops)}", "n", asked.op, asked.key, asked.value, result, now, end, outcome)
                )
                now += seconds + 0.01
                asked = script.send(ops[-1])
    (found,) = workload.judge(ops)
    return found


def test_a_queue_that_forgets_all_it_holds_is_never_ok() -> None:
    for seed in range(5):
        assert kind_of(queue_run(seed, lambda held: [], FAIL, takes=1)) == queues.LOST
        assert "may have lost all its messages" in queue_run(seed, lambda held: [], takes=60).reason


def test_dequeues_that_fail_at_once_do_not_excuse_a_partial_loss() -> None:
    found = queue_run(1, lambda held: held[:-5])
    assert found.verdict is Verdict.UNKNOWN
    assert found.reason.endswith("sent nothing (missing messages that unanswered dequeues may have taken: 5)")


@pytest.mark.parametrize("error", [UNKNOWN, FAIL])
def test_a_correct_queue_is_ok_and_its_excuses_are_counted(error: str) -> None:
    for seed in range(10):
        assert str(queue_run(seed, list, error)) == "queue queue: ok"
        found = queue_run(seed, list, error, takes=3)
        assert str(found) == "queue queue: ok, missing messages that unanswered dequeues may have taken: 3"


def test_a_dequeue_after_the_last_empty_one_excuses_nothing() -> None:
    ops = [done("enqueue", 0, 1, value="a"), done("dequeue", 2, 3), done("dequeue", 4, None)]
    assert kind_of(queues.judge(ops, "x")) == queues.LOST


def test_a_refused_enqueue_or_addition_may_be_repeated() -> None:
    for judge, change, query, result in (
        (queues.judge, "enqueue", "dequeue", "a"),
        (sets.judge, "add", "list", ["a"]),
    ):
        ops = [
            refused(change, 0, 1, value="a"),
            done(change, 2, 3, value="a"),
            done(query, 4, 5, result=result),
        ]
        assert kind_of(judge(ops, "x")) == "ok"


def test_the_summaries_of_a_run_have_the_excuses() -> None:
    found = replace(queue_run(1, list, takes=3), workload="queue")
    context: Any = SimpleNamespace(trial=SimpleNamespace(judgements=[found], operations={}))
    steps = (StepResult("judge-queue", "queue", "ok", trials.verdict_of("queue", "", context)),)
    result = RunResult("r", "t", "process", "", ("n",), 1, "", 0.0, 1.0, steps, (found.to_dict(),))
    assert steps[0].detail.endswith("may have taken: 3")
    assert result.sentence.endswith("The report explains 3 inconclusive results.")


SERVER = """
import json
from http.server import BaseHTTPRequestHandler, HTTPServer

messages = []

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        if message := json.loads(self.rfile.read(int(self.headers["Content-Length"]))):
            messages.append(message)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(messages.pop(0) if messages and not message else None).encode())

HTTPServer(("", 8000), Handler).serve_forever()
"""


@pytest.mark.container
@pytest.mark.long
@pytest.mark.thorough
def test_a_queue_in_memory_does_not_pass_a_kill(tmp_path: Path) -> None:
    def client(node: Node) -> SimpleNamespace:
        def invoke(op: Invocation) -> ClientResult:
            with urlopen(f"http://{node.address(8000)}/", json.dumps(op.value).encode(), 4) as answer:
                return ok(json.load(answer))

        return SimpleNamespace(invoke=invoke)

    need_engine()
    service = {"image": IMAGE, "entrypoint": ["python3", "-c", SERVER], "healthcheck": {"disable": True}}
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"queue": service}}))
    (tmp_path / "app.toml").write_text('compose = "compose.yaml"\n')
    with Lab.start(str(tmp_path / "app.toml"), out=tmp_path / "runs", seed=1) as lab:
        result = lab.run("queue:within=0.5", client=client, faults="kill:for=2")
    assert result.verdict != "ok"
    assert "missing" in str(result.judgements[0])
    records = map(json.loads, (result.folder / "history.jsonl").read_text().splitlines())
    assert {one["outcome"] for one in records if "LabError" in one.get("error", "")} == {FAIL}


# -- the other checkers

LATE = [write(1, 0, None), write(2, 2, 3, "node1/0#1")]
"""The write of 1 has no answer. If a read finds 1 now, it took effect late, or the write of 2 is lost."""


@pytest.mark.parametrize(
    "judge",
    [atomic.judge, sessions.judge, lambda ops, key: swaps.judge(ops, key, needs_swap=False)],
    ids=["register", "sessions", "cas"],
)
def test_a_write_that_takes_effect_late_is_an_excuse(judge: Callable[[list[Op], str], Judgement]) -> None:
    late = read(1, 6, 7, "node1/0#1")
    found = judge([*LATE, read(2, 4, 5, "node1/0#1"), late], "x")
    assert (found.verdict, found.excuses[-19:]) == (Verdict.OK, "took effect late: 1")
    assert judge([*LATE, late], "x").verdict is Verdict.UNKNOWN
    assert str(judge([*LATE, read(1, 1, 1.5), read(2, 4, 5)], "x")).endswith(": ok")


def test_an_unanswered_write_of_a_session_takes_effect_once() -> None:
    reads = [read(value, 4 + 2 * n, 5 + 2 * n) for n, value in enumerate((1, 2, 1, 2))]
    found = sessions.judge([*LATE, *reads], "x")
    assert (kind_of(found), found.why.offender) == (sessions.NO_ORDER, reads[2])


def test_sessions_on_a_store_that_keeps_nothing_are_unknown() -> None:
    assert (
        "may keep nothing"
        in sessions.judge([write(1, 0, None), read(None, 1, 2), read(None, 3, 4)], "x").reason
    )


@pytest.mark.parametrize(("value", "kind"), [(77, atomic.PHANTOM), ("first", swaps.READ_WRONG)])
def test_timeouts_do_not_hide_a_value_that_cannot_be_there(value: Any, kind: str) -> None:
    rng = seeded(1)
    ops = [write("first", -2, -1), *(swap(*rng.sample(range(5), 2), True, 0, None) for _ in range(30))]
    for at in range(1, 40):
        ops += [
            write(at % 5, at, at + 0.5),
            write((at + 1) % 5, at, at + 0.5),
            read((at + 2) % 5, at, at + 0.5),
        ]
    assert kind_of(swaps.judge([*ops, read(value, 50, 51)], "x", Bounds(points=20))) == kind


def test_an_unanswered_removal_is_an_excuse() -> None:
    ops = [done("add", 0, 1, value="a"), done("remove", 2, None, value="a")]
    assert "may have lost every element" in sets.judge([*ops, done("list", 4, 5, result=[])], "x").reason
    found = sets.judge([*ops, done("add", 0, 1, value="b"), done("list", 4, 5, result=["b"])], "x")
    assert str(found) == "set x: ok, missing elements that unanswered removals may have taken: 1"


def test_final_reads_wait_for_the_rest_of_an_unanswered_transaction_and_report_its_loss() -> None:
    workload, client_id = (
        workloads.make("transactions", keys=2, ratio=0.7),
        ClientId("n/0", "n", 0, 2, ("n",)),
    )

    def first(wanted: Callable[[list[list[Any]]], bool]) -> tuple[Any, list[list[Any]]]:
        """Return a script and its first such transaction. The store refuses all before it."""
        steps = next(script := workload.script(client_id, seeded(1))).value
        while not wanted(steps):
            steps = script.send(refused("txn", 0, 0, value=steps)).value
        return script, steps

    _, half = first(
        lambda steps: [step[:2] for step in steps] == [["append", "list-0"], ["append", "list-1"]]
    )
    reader, steps = first(lambda steps: steps == [["r", "list-0", None]])
    lists = {"list-0": [half[0][2]]}

    def answer(steps: list[list[Any]], at: float, key: str) -> Op:
        return done(
            "txn", at, at + 0.1, key=key, value=steps, result=[["r", k, lists.get(k)] for _, k, _ in steps]
        )

    ops = [done("txn", 0, None, value=half), answer(steps, 1, transactions.DURING)]
    reader.send(ops[-1])
    with suppress(StopIteration):
        asked = next(closing_script := workload.finish(client_id))
        while True:
            ops.append(answer(asked.value, len(ops), asked.key))
            asked = closing_script.send(ops[-1])
    assert ops[-1].start - ops[2].start >= 5
    assert [kind_of(one) for one in transactions.judge(ops, "read-committed")] == [transactions.LOST]


def test_a_node_that_is_silent_until_after_the_limit_has_not_converged_in_time() -> None:
    ops = [done("digest", at, at + 1, "a/0", result={"k": "1"}) for at in (0, 9)]
    ops += [done("digest", at, None, "b/0") for at in (0, 6)] + [
        done("digest", 9, 10, "b/0", result={"k": "1"})
    ]
    assert "b did not respond after 5 s" in convergence.judge(ops, 5).reason


def test_failed_requests_do_not_hide_a_one_sided_link() -> None:
    ops = [done("peers", at, at, "a/0", result=["b"]) for at in range(30)]
    ops += [done("peers", at, at if at % 3 else None, "b/0", result=[]) for at in range(30)]
    assert "disagreed nearly whenever both answered" in peering.judge(ops, 3)[0].reason
    ops += [done("peers", at, at, f"{a}/0", result=[b]) for at in range(30, 40) for a, b in ("ab", "ba")]
    assert str(peering.judge(ops, 3)[0]).endswith(
        "ok, one-sided links of over 3 s that failed requests interrupted: 1"
    )
