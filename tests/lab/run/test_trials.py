"""A trial on systems that are right, wrong, dead, silent, or tell rubbish: the verdict says which."""

from __future__ import annotations

import itertools
import json
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab import workloads
from laila.lab.checkers.operations import OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Verdict
from laila.lab.drivers import client_connection
from laila.lab.drivers.base import NodeState
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.drivers.clients import LocalPrograms
from laila.lab.faults.base import FaultContext, FaultRecord
from laila.lab.history.record import History
from laila.lab.report import idle_links
from laila.lab.run import trial as trials
from laila.lab.run.client import Client, ClientResult, ObjectClient, ProgramClient, fail, ok, unknown
from laila.lab.run.client_programs import Programs
from laila.lab.run.exits import Exit, ExitWatch
from laila.lab.run.plan import Plan
from laila.lab.run.signals import interruptible
from laila.lab.run.steps import CheckFailed
from laila.lab.run.trial import Trial, Unrecovered
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload
from laila.lab.workloads.builtin import Register
from tests.lab.run.trials import NODES, trial
from tests.support.clock import ManualClock
from tests.support.labs import no_exits

PROGRAM = """
import json, sys
data = {}
for turn, line in enumerate(sys.stdin):
    request = json.loads(line)
    op, key = request["op"], request.get("key")
    result = {}
    if op == "write": data[key] = request["value"]
    if op == "read": result = {"value": data.get(key)}
    answer = {"id": request["id"], "ok": True, "result": result}
    WRONG
    print(json.dumps(answer), flush=True)
"""
"""A whole system in one process: a client that WRONG makes a bad one."""


class Store:
    """A system in this process: right, unless a subclass is not."""

    def __init__(self) -> None:
        self.data: dict[str, Any] = {}
        self.lock = threading.Lock()

    def invoke(self, asked: Invocation) -> ClientResult:
        with self.lock:
            return self.do(asked)

    def do(self, asked: Invocation) -> ClientResult:
        if asked.op == "write":
            self.data[asked.key] = asked.value
            return ok()
        return ok(self.data.get(asked.key))


class Stale(Store):
    """Every fourth read gives what was there before."""

    def __init__(self) -> None:
        super().__init__()
        self.before: dict[str, Any] = {}
        self.turn = 0

    def do(self, asked: Invocation) -> ClientResult:
        if asked.op == "write":
            self.before[asked.key] = self.data.get(asked.key)
            return super().do(asked)
        self.turn += 1
        return ok((self.before if self.turn % 4 == 0 else self.data).get(asked.key))


class Doubtful(Store):
    """Some writes happen and are not answered, some do not, some are refused for certain; all of it is said."""

    def __init__(self) -> None:
        super().__init__()
        self.writes = 0

    def do(self, asked: Invocation) -> ClientResult:
        if asked.op == "read":
            return super().do(asked)
        self.writes += 1
        match self.writes % 10:
            case 3:
                super().do(asked)
                raise ConnectionResetError("in the middle")
            case 6:
                return unknown("it took too long")
            case 9:
                return fail("not now")
        return super().do(asked)


class FaultyStore(Store):
    """Says of every third write that it refused what it has done."""

    def __init__(self) -> None:
        super().__init__()
        self.writes = 0

    def do(self, asked: Invocation) -> ClientResult:
        output = super().do(asked)
        self.writes += asked.op == "write"
        return fail("not now") if asked.op == "write" and self.writes % 3 == 0 else output


def play(tmp_path: Path, system: Any, *names: str, **more: Any) -> Trial:
    for running in trial(tmp_path, lambda workload, client_id: ObjectClient(system), *names, **more):
        running.run()
    return running


def test_a_system_that_is_right_is_ok(tmp_path: Path) -> None:
    done = play(tmp_path, Store())
    assert {one.verdict for one in done.judgements} == {Verdict.OK}
    assert {one.workload for one in done.judgements} == {"register"}
    assert len(done.ops["register"]) >= 2 * done.min_operations, "before and after the faults"
    assert {op.node for op in done.ops["register"]} == set(NODES)
    lines = (tmp_path / "history.jsonl").read_text().splitlines()
    assert sum(json.loads(line)["what"] == "invoke" for line in lines) == len(done.ops["register"])


@pytest.mark.parametrize(("seconds", "expected"), [(0, "ab"), (20, "ab"), (45, "ababa")])
def test_turns_are_repeated_until_the_time_is_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seconds: float, expected: str
) -> None:
    """Each turn takes 10 s here."""
    clock, turns = ManualClock(), []
    monkeypatch.setattr(trials, "time", SimpleNamespace(monotonic=clock.now, sleep=clock.advance))

    def run_turn(context: object, turn: str, *_: object) -> AbstractContextManager[list[FaultRecord]]:
        turns.append(turn)
        clock.advance(10)
        return nullcontext([FaultRecord(turn, turn, ())])

    for running in trial(tmp_path, None, seconds=seconds, min_operations=0, run_turn=run_turn):
        running.turns = ("a", "b")
        running._inject_faults(clock.now())
    assert "".join(turns) == expected


def test_a_client_releases_its_lock_when_the_trial_ends(tmp_path: Path) -> None:
    def invoke(invocation: Invocation) -> ClientResult:
        running._over.set()
        return ok(1 if invocation.op == "acquire" else None)

    for running in trial(tmp_path, lambda *_: ObjectClient(SimpleNamespace(invoke=invoke)), "lock"):
        client = next(running._make_clients())
        client.run()
        client.close()
    assert [op.op for op in running.ops["lock"]] == ["acquire", "release"]


@pytest.mark.parametrize("unanswered", ["read", "write"])
def test_a_client_releases_its_lock_after_an_unknown_outcome(tmp_path: Path, unanswered: str) -> None:
    """Otherwise it would block every client, and the lab would report a correct system as one that does not recover."""
    invoked: list[str] = []

    def invoke(invocation: Invocation) -> ClientResult:
        invoked.append(invocation.op)
        if invocation.op in (unanswered, "release"):
            running._over.set()
            return unknown("timed out")
        return ok(1 if invocation.op == "acquire" else None)

    invoker = ObjectClient(SimpleNamespace(invoke=invoke))
    invoker.offers = ("acquire", "release", "read", "write")
    for running in trial(tmp_path, lambda *_: invoker, "lock"):
        client = next(running._make_clients())
        client.run()
        client.close()
    assert invoked[-2:] == [unanswered, "release"]
    assert [op.op for op in running.ops["lock"]] == invoked[:-1]


@pytest.mark.real
@pytest.mark.parametrize(("op", "replaced"), [("acquire", True), ("release", True), ("read", False)])
def test_a_program_that_may_hold_a_lock_unnoticed_is_replaced(
    monkeypatch: pytest.MonkeyPatch, op: str, replaced: bool
) -> None:
    """A paused program runs its request later, when nobody waits for the answer."""
    monkeypatch.setattr(client_connection, "MARGIN", 0.0)
    local = LocalPrograms("a-test")
    argv = [sys.executable, "-IS", "-c", PROGRAM.replace("WRONG", "if op != 'hello': continue")]
    programs = Programs(lambda key: RemoteClient(local.open(key.node, argv, {}), key.node), 60.0)
    with closing(programs):
        first = programs.for_workload("east", "locks")
        assert first.invoke(Invocation(op, "a"), 0.05).outcome == UNKNOWN
        assert (programs.for_workload("east", "locks") is not first) == replaced
        assert first.client.gone == replaced


def test_a_slow_first_start_is_not_cut_short_for_a_second_attempt() -> None:
    timeouts: list[float] = []

    def handshake(what: str, timeout: float, optional: bool) -> dict[str, Any]:
        timeouts.append(timeout)
        return {}

    exited: Any = SimpleNamespace(handshake=handshake, gone=True, close=lambda: None)
    programs = Programs(lambda key: exited, ready_within=100.0)
    for node in ("east", "east", "west"):
        programs.for_workload(node, "locks")
    assert timeouts == [90.0, 50.0, 90.0]


def test_a_system_that_does_not_settle_still_gets_its_final_reads(tmp_path: Path) -> None:
    """They show which guarantee is broken, such as that every link is up at the end."""

    def settled() -> None:
        raise CheckFailed("a link is down")

    for running in trial(tmp_path, lambda *_: ObjectClient(Store()), during=lambda: None, settled=settled):
        with pytest.raises(CheckFailed, match="a link is down"):
            running.run()
    assert any(":closing" in op.client for op in running.ops["register"])


def test_peering_is_watched_until_it_can_be_judged() -> None:
    peering = workloads.make("peering", grace=5.0)
    polls = [
        Op(node, node, "peers", "during", None, [peer], second, second + 0.1, "ok", "")
        for second in range(30)
        for node, peer in ("ab", "ba")
    ]
    assert peering.needs_more(polls[:10])
    assert not peering.needs_more(polls[:14])
    assert not peering.needs_more(polls[::2]), "the other node stays down"
    assert peering.needs_more([*polls[:2], *polls[-2:]]), "both answer again after a long stall"


def test_a_system_that_answers_stale_is_illegal_with_the_operations_that_show_it(tmp_path: Path) -> None:
    done = play(tmp_path, Stale())
    bad = [one for one in done.judgements if one.verdict is Verdict.ILLEGAL]
    assert bad
    assert bad[0].why is not None
    assert 1 <= len(bad[0].why.operations) <= 4
    assert bad[0].why.offender.op == "read"
    assert bad[0].violations > 0


def test_what_nobody_knows_accuses_nobody(tmp_path: Path) -> None:
    done = play(tmp_path, Doubtful())
    assert {one.verdict for one in done.judgements} == {Verdict.OK}
    open_ended = [op for op in done.ops["register"] if op.outcome == UNKNOWN]
    assert open_ended
    names = [op.client for op in open_ended]
    assert len(set(names)) == len(names), "a client goes on under another name after what nobody knows"


def test_a_client_that_says_refused_of_what_was_done_is_seen(tmp_path: Path) -> None:
    done = play(tmp_path, FaultyStore(), seconds=1.5)
    assert Verdict.ILLEGAL in {one.verdict for one in done.judgements}


def test_the_same_seed_asks_for_the_same(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.lab.workloads.builtin.FAST_WRITE", 600.0)  # a busy machine makes writes slow
    asked = []
    for turn in (1, 2):
        (tmp_path / str(turn)).mkdir()
        done = play(tmp_path / str(turn), Store(), clients=1)
        own = [op for op in done.ops["register"] if op.client == "east/register/0"]
        asked.append([(op.op, op.key, op.value) for op in own[:20]])
    shown = min(map(len, asked))  # a busy machine may do fewer
    assert shown > 1
    assert asked[0][:shown] == asked[1][:shown]


@pytest.mark.parametrize(("pause", "hurry", "refused"), [(0.0, False, 0), (0.1, True, 0), (0.0, True, 3)])
def test_without_pauses_or_in_a_hurry_a_client_waits_only_after_refusals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pause: float, hurry: bool, refused: int
) -> None:
    waits: list[float] = []
    turns = iter(range(1000))
    system = Refusing(lambda asked: next(turns) < refused)
    monkeypatch.setattr(
        "laila.lab.run.client.time", SimpleNamespace(monotonic=time.monotonic, sleep=waits.append)
    )
    for running in trial(tmp_path, lambda workload, client_id: ObjectClient(system)):
        running.workloads = (Register(pause=pause),)
        running.set_full_speed(hurry)
        client = next(running._make_clients())
        client.over = SimpleNamespace(is_set=lambda: len(system.data) == 4, wait=waits.append)  # type: ignore[assignment]
        client.run()
        client.close()
    assert waits[:-1] == [0.01] * refused  # the last one follows the script


def test_a_system_that_never_answers_shows_nothing(tmp_path: Path) -> None:
    class Dead(Store):
        def do(self, asked: Invocation) -> ClientResult:
            time.sleep(0.6)
            raise TimeoutError("no answer")

    with pytest.raises(LabError, match=r"the workload register could not begin"):
        play(tmp_path, Dead(), progress_timeout=1.5)


class Refusing(Store):
    """Refuses for certain what `refuses` is true of."""

    def __init__(self, refuses: Callable[[Invocation], bool]) -> None:
        super().__init__()
        self.refuses = refuses

    def do(self, asked: Invocation) -> ClientResult:
        return fail("connection refused") if self.refuses(asked) else super().do(asked)


def test_a_system_that_refuses_everything_shows_nothing(tmp_path: Path) -> None:
    with pytest.raises(LabError, match=r"the workload register could not begin on \w+: connection refused"):
        play(tmp_path, Refusing(lambda asked: True), progress_timeout=0.5)


def test_a_node_that_refuses_everything_is_named(tmp_path: Path) -> None:
    """A certain refusal is an answer, and no sign of life: nothing went through west."""
    system, dead = Store(), Refusing(lambda asked: True)

    def start(workload: Workload, client_id: ClientId) -> Client:
        return ObjectClient(dead if client_id.node == "west" else system)

    output = r"the system does not work: 1 s with no fault active .* west/register/0 with connection refused"
    with pytest.raises(LabError, match=output):
        for running in trial(tmp_path, start, progress_timeout=1.0):
            running.run()


@pytest.mark.parametrize(
    ("refused_from", "served_at", "fails_at"), [(0, 15, None), (25, 40, None), (25, 99, 45), (50, 99, 60)]
)
def test_the_time_for_refusals_counts_from_the_first_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused_from: int, served_at: int, fails_at: int | None
) -> None:
    """A client that starts slowly after a fault, and is refused once, does not show a system that stays broken."""
    clock = ManualClock(0.0)
    client = SimpleNamespace(
        client_id=ClientId("west/0", "west", 0, 1, NODES), served=-1.0, refusal="", waits_for_lock=False
    )

    def sleep(seconds: float) -> None:
        clock.advance(seconds)
        client.refusal = "QuorumLost" if clock.now() >= refused_from else ""
        client.served = clock.now() if clock.now() >= served_at else -1.0

    monkeypatch.setattr(trials, "time", SimpleNamespace(monotonic=clock.now, sleep=sleep))
    for running in trial(tmp_path, lambda workload, client_id: ObjectClient(Store()), progress_timeout=60.0):
        running.records.append(FaultRecord("kill", "kill", ("west",), 0.0, 0.0, 0.1, 0.1))
        running.clients = [client]
        with pytest.raises(Unrecovered, match="west/0 with QuorumLost") if fails_at else nullcontext():
            running._all_served("after kill", 0.0)
    assert round(clock.now()) == (fails_at or served_at)


def test_final_reads_that_are_refused_show_a_dead_system(tmp_path: Path) -> None:
    """One name of four is enough: what was written there is out of reach."""
    system: Refusing = Refusing(lambda asked: asked.key.endswith("-2") and asked.key in system.data)
    with pytest.raises(LabError, match=r"still refused, .* with connection refused"):
        play(tmp_path, system, seconds=1.0, progress_timeout=2.0)


def network_fault(kind: str, east_west: int, north_west: int) -> FaultRecord:
    """A fault that is over, with the system's packets that met it on two links."""
    traffic = {("east", "west"): east_west, ("north", "west"): north_west}
    return FaultRecord(kind, kind, ("west",), 0.0, 0.0, 0.1, 0.1, "proof", traffic=traffic)


def test_network_faults_that_met_only_probes_show_nothing(tmp_path: Path) -> None:
    for running in trial(tmp_path, lambda workload, client_id: ObjectClient(Store()), seconds=0.0):
        running.records.append(network_fault("isolate", 0, 0))
        with pytest.raises(LabError, match=r"system's own traffic \(isolate on east-west, north-west\)"):
            running.run()


def test_links_that_were_idle_in_every_fault_of_a_kind_are_listed(tmp_path: Path) -> None:
    for running in trial(tmp_path, lambda workload, client_id: ObjectClient(Store()), seconds=0.0):
        running.records += [network_fault("isolate", 0, 0), network_fault("isolate", 3, 0)]
        running.records.append(network_fault("refuse", 0, 0))
        running.run()
    assert idle_links.find(running.proven_faults()) == {
        "isolate": [["north", "west"]],
        "refuse": [["east", "west"], ["north", "west"]],
    }


def test_a_short_network_fault_waits_for_a_heartbeat(tmp_path: Path) -> None:
    counts = iter((0, 0, 1))

    class Quiet(FaultRecord):
        fault = SimpleNamespace(momentary=False)

        def count_traffic(self) -> None:
            self.traffic = {("east", "west"): next(counts)}

    for running in trial(tmp_path, None, traffic_wait=60.0, min_operations=0):
        running.records.append(record := Quiet("isolate", "isolate", ("west",)))
        running._worked([record])
    assert record.traffic == {("east", "west"): 1}


def test_a_lock_that_others_have_is_no_dead_system(tmp_path: Path) -> None:
    """Most clients are refused, also after a fault, and each gets it now and then."""

    class Locks(Store):
        turn, taken = 0, False

        def do(self, asked: Invocation) -> ClientResult:
            if asked.op == "release":
                self.taken = False
                return ok()
            if asked.op != "acquire":
                return super().do(asked)
            if self.taken:
                return fail("not got in time")
            self.taken, self.turn = True, self.turn + 1
            return ok(self.turn)

    system = Locks()
    for found in trial(
        tmp_path,
        lambda workload, client_id: ObjectClient(system),
        "lock",
        progress_timeout=30.0,
        refusal_timeout=0.0,
    ):
        found.records.append(FaultRecord("pause", "pause", ("east",), 0.0, 0.0, 0.1, 0.1))
        found.run()
    assert found.judgements
    assert Verdict.ILLEGAL not in {one.verdict for one in found.judgements}


def test_a_trial_goes_on_until_clients_have_waited_for_a_lock_often_enough(tmp_path: Path) -> None:
    """A trial of this length has some ten waits."""
    lock, tokens = threading.Lock(), itertools.count(1)

    def invoke(asked: Invocation) -> ClientResult:
        if asked.op == "acquire":
            return ok(next(tokens)) if lock.acquire(timeout=5) else fail()
        lock.release()
        return ok()

    system = SimpleNamespace(invoke=invoke)
    for running in trial(
        tmp_path, lambda workload, client_id: ObjectClient(system), seconds=0, progress_timeout=60.0
    ):
        running.workloads = (workloads.make("lock", waits=30, counter=False, pause=0.0),)
        running.run()
    assert [one.verdict for one in running.judgements] == [Verdict.OK]


def test_a_node_that_stays_down_is_no_pass_though_all_clients_work(tmp_path: Path) -> None:
    """They may talk to a gateway, or to another node."""
    west = SimpleNamespace(topology=SimpleNamespace(names=()), state=lambda node: NodeState.ABSENT)
    store = Store()
    for running in trial(tmp_path, lambda workload, client_id: ObjectClient(store), seconds=0.2):
        running.exits = ExitWatch(west, exits=[Exit(NODES[0], 0.0, "it exited by itself", final=True)])  # type: ignore[arg-type]
        with pytest.raises(Unrecovered, match="it exited by itself, and nothing restarts it"):
            running.run()


def test_an_answer_that_is_none_is_unknown_and_told(tmp_path: Path) -> None:
    class Rubbish(Store):
        def do(self, asked: Invocation) -> Any:
            return "yes"

    with pytest.raises(LabError, match=r"returned 'yes' instead of ok"):
        play(tmp_path, Rubbish(), progress_timeout=1.0)


@pytest.mark.real
@pytest.mark.parametrize(
    ("wrong", "output"),
    [
        ("", ""),
        ("if turn > 30: sys.exit('out of cheese')", r"out of cheese"),
        ("if turn > 30: sys.stderr.write('oh dear\\n'); print('hello')", r"oh dear"),
        ("if turn > 30 and op == 'read': answer['result'] = {'colour': 'red'}", r"'value'"),
        ("if turn == 30: answer['result'] = 'red'", r"malformed answer"),
        ("if turn == 30: answer['ok'] = 'no'", r"malformed answer"),
        ("if turn == 30: answer = '[' * 200_000; print(answer); continue", r"a line that is not an answer"),
        ("answer['clock'] = 5", ""),
        (
            "if turn > 30: sys.stderr.write('zzz\\n'); sys.stderr.flush(); import time; time.sleep(60)",
            r"no answer.*zzz",
        ),
    ],
    ids=["right", "dies", "rubbish", "lies", "text", "ok is text", "deep", "other words", "hangs"],
)
def test_client_programs_of_all_sorts(tmp_path: Path, wrong: str, output: str) -> None:
    """One process is the whole system, so that it is right as long as it works."""
    script = tmp_path / "client.py"
    script.write_text(PROGRAM.replace("WRONG", wrong or "pass"))
    programs = LocalPrograms("a-test")
    program = RemoteClient(programs.open("east", [sys.executable, "-IS", str(script)], {}), "east")
    progress_timeout = 60.0 if not output else 5.0 if "sleep" in wrong else 1.5

    def start(workload: Workload, client_id: ClientId) -> Client:
        return ProgramClient(program)

    try:
        program.must("read", key="any", timeout=60)  # on a busy machine its start uses up the timeout
        for running in trial(
            tmp_path, start, progress_timeout=progress_timeout, op_timeout=0.3, short_final_reads=0.1
        ):
            if output:
                with pytest.raises(LabError, match=f"(?s){output}"):
                    running.run()
            else:
                running.run()
        assert {one.verdict for one in running.judgements} <= {Verdict.OK, Verdict.UNKNOWN}
    finally:
        program.close(0.1)
        programs.kill_all()


class Gives:
    """A client in Python that says ok to everything, and this."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def invoke(self, asked: Invocation) -> ClientResult:
        return ok(self.value)


@pytest.mark.real
@pytest.mark.parametrize(
    ("op", "gives", "wrong"),
    [
        ("read", b"bytes", "is not a JSON value"),
        ("read", object(), "is not a JSON value"),
        ("cas", 1, "true or false"),
        ("cas", None, "true or false"),
        ("acquire", "7", "an integer"),
        ("list", None, "must be a list"),
        ("list", [b"a"], "is not a JSON value"),
        ("peers", None, "a list of names"),
        ("digest", [], "keys to strings"),
    ],
)
def test_a_python_client_that_gives_another_shape_has_said_nothing(op: str, gives: Any, wrong: str) -> None:
    """Neither does that fell a judge, nor is a right system accused by it."""
    with closing(ObjectClient(Gives(gives))) as client:
        told = client.invoke(Invocation(op, "k", ["a", "b"]), 5.0)
    assert (told.outcome, told.value) == (UNKNOWN, None)
    assert f"the client's answer to {op} is invalid" in told.invalid
    assert wrong in told.invalid


@pytest.mark.parametrize(
    ("op", "gives", "result"),
    [
        ("read", ("a", 1), ["a", 1]),
        ("write", "OK", None),
        ("list", {"a"}, ["a"]),
        ("list", ("a", "b"), ["a", "b"]),
        ("acquire", None, None),
        ("peers", frozenset({"b", "a"}), ["a", "b"]),
    ],
)
def test_what_a_python_client_gives_is_kept_as_json(op: str, gives: Any, result: Any) -> None:
    with closing(ObjectClient(Gives(gives))) as client:
        told = client.invoke(Invocation(op, "k"), 5.0)
    assert (told.outcome, told.value, told.invalid) == (OK, result, "")


def test_a_list_that_grows_after_it_was_given_is_what_it_was(tmp_path: Path) -> None:
    class Own(Store):
        """Gives its own list away."""

        def do(self, asked: Invocation) -> ClientResult:
            added = self.data.setdefault(asked.key, [])
            if asked.op == "list":
                return ok(added)
            added.append(asked.value)
            return ok()

    assert {one.verdict for one in play(tmp_path, Own(), "set").judgements} == {Verdict.OK}


@pytest.mark.parametrize("part", ["script", "closing"])
def test_a_workload_that_cannot_go_on_has_shown_nothing(tmp_path: Path, part: str) -> None:
    class Falls(Register):
        def script(self, client_id: ClientId, rng: random.Random) -> Script:
            yield from super().script(client_id, rng) if part == "closing" else iter(())
            raise ZeroDivisionError("of its own")

        def finish(self, client_id: ClientId) -> Script:
            yield from super().finish(client_id)
            if part == "closing":
                raise ZeroDivisionError("of its own")

    context = FaultContext(None, NODES, random.Random(3))  # type: ignore[arg-type]  # noqa: S311
    system = Store()
    with (
        History(tmp_path / "history.jsonl") as history,
        pytest.raises(LabError, match="could not continue: ZeroDivisionError: of its own"),
    ):
        Trial(
            (Falls(),),
            (),
            context,
            history,
            lambda workload, client_id: ObjectClient(system),
            no_exits(),
            seed=3,
            plan=Plan(seconds=0.3, settle=0.1, clients=2),
            warmup=0.1,
            progress_timeout=1.0,
        ).run()


def test_a_trial_without_workloads_ends(tmp_path: Path) -> None:
    """So it is on a volume that is not safe, when only workloads were asked for that need a safe one."""
    context: Any = SimpleNamespace(names=NODES, progress=lambda text: None)
    with History(tmp_path / "history.jsonl") as history:
        trial = Trial(
            (),
            (),
            context,
            history,
            lambda workload, client_id: ObjectClient(Store()),
            no_exits(),
            seed=1,
            warmup=0.0,
            plan=Plan(settle=0.0, clients=2),
        )
        trial.run()
    assert trial.judgements == []


def test_an_interrupt_does_not_wait_for_final_reads(tmp_path: Path) -> None:
    free = threading.Event()
    reader: Any = SimpleNamespace(
        workload=Register(), client_id=ClientId("a", "east", 0, 1, NODES), once=lambda *words: free.wait(60)
    )
    context: Any = SimpleNamespace(names=NODES, progress=lambda text: None)
    with History(tmp_path / "history.jsonl") as history:
        trial = Trial(
            (), (), context, history, lambda workload, client_id: ObjectClient(Store()), no_exits(), seed=1
        )
        trial.clients = [reader]
        threading.Timer(0.3, os.kill, [os.getpid(), signal.SIGINT]).start()
        began = time.monotonic()
        try:
            with interruptible(), pytest.raises(KeyboardInterrupt):  # as in a run; see `interruptible`
                trial._final_reads()
            assert time.monotonic() - began < 30
        finally:
            free.set()


class ReadOnly:
    """The way into a store on a node that cannot write."""

    def __init__(self, store: Store) -> None:
        self.store = store

    def invoke(self, asked: Invocation) -> ClientResult:
        if asked.op == "write":
            raise PermissionError("the volume is not writable")
        return self.store.invoke(asked)


def test_a_node_that_never_completes_some_kind_of_operation_prevents_a_pass(tmp_path: Path) -> None:
    store = Store()

    def start(workload: Workload, client_id: ClientId) -> Client:
        return ObjectClient(ReadOnly(store) if client_id.node == NODES[-1] else store)

    for running in trial(tmp_path, start, "register"):
        running.refusal_timeout = 3.0
        with pytest.raises(LabError, match=f"{NODES[-1]} could never write .* PermissionError: the volume"):
            running.run()
    failed = next(op for op in running.ops["register"] if not op.ok)
    assert "outcome unknown (PermissionError" in str(failed)


def test_errors_count_as_unexplained_only_outside_of_faults(tmp_path: Path) -> None:
    running = play(tmp_path, Doubtful(), "register")
    assert "not now" in [error["text"] for error in running.errors_without_faults().most_common()]
    running.records.append(SimpleNamespace(injecting=running.history.began, healed=time.monotonic()))
    assert running.errors_without_faults().most_common() == []
