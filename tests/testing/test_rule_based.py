"""Workloads with their own operations, rules and model, on real nodes."""

import asyncio
import io
import itertools
import json
import time
from functools import partial
from types import SimpleNamespace
from urllib.error import HTTPError

import pytest

from laila.errors import BadConfig
from laila.lab.report.recheck import recheck
from laila.lab.run.plan import Plan
from laila.lab.run.rules import method_client
from laila.lab.run.rules.runner import RULE_INTERVAL
from laila.testing import (
    Lab,
    Model,
    RuleBasedWorkload,
    always,
    at_end,
    eventually,
    ok,
    operation,
    sometimes,
)
from tests.support.ledger import PORT, Ledger, write_topology

pytestmark = pytest.mark.real


@pytest.fixture(scope="module", autouse=True)
def lab_home(tmp_path_factory):
    """These tests share one lab, and so its home."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(tmp_path_factory.mktemp("lab-home")))
        yield


@pytest.fixture(scope="session", autouse=True)
def event_loop():
    """The loop of `async` methods lasts as long as the process."""
    return method_client._event_loop()


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ledger")
    with Lab.start(write_topology(folder, dedupe=False), driver="process", out=folder) as lab:
        yield lab


@pytest.fixture
def lab(started):
    started.begin_test(defaults=Plan(settle=0, brief=True))
    return started


def verdicts(result):
    return {one.name: one.verdict.value for one in result.judgements}


def test_a_violation_names_its_operation_and_the_node_that_answered(lab):
    lab.run(Ledger, faults="drop-request:match=book@gateway/store").check()
    result = lab.run(Ledger, faults="drop-reply:match=book@gateway/store")
    with pytest.raises(AssertionError, match=r"(?s)booked twice.*node: gateway answered book\(\)"):
        result.check()
    (cause,) = result.result.causes
    assert "retrying after" in str(cause["fault_logs"])
    assert [row["op"] for row in cause["why"]["rows"]] == ["book()", "booked_once()"]
    again = recheck(result.folder)
    assert (again.same, again.verdict.value) == (True, "failed")


def test_each_kind_of_rule_can_hold_fail_or_stay_undecided(lab):
    class Rules(RuleBasedWorkload):
        timeout = 0.3

        def setup(self):
            self.polls, self.checks = itertools.count(), itertools.count()

        @operation(value=[{1, 2}])
        def transfer(self, value):  # a built-in operation has this name too
            return value

        @operation(precondition=lambda self: False)
        def disabled(self): ...

        @always
        def fails_once(self):
            return next(self.checks) != 0

        @always
        def unreachable(self):
            raise ConnectionError

        @eventually
        def converges(self):
            assert next(self.polls) >= 2

        @eventually(within=0.2)
        def diverges(self):
            pytest.fail("never")

        @at_end
        def sees_convergence(self):
            assert next(self.polls) == 3

        @sometimes
        def happens(self):
            return True

        @sometimes
        def returns_nothing(self): ...

    result = lab.run(Rules)
    assert verdicts(result) == {
        **dict.fromkeys(("converges", "sees_convergence", "happens", "transfer succeeds"), "ok"),
        **dict.fromkeys(("fails_once", "diverges"), "illegal"),
        **dict.fromkeys(("unreachable", "returns_nothing", "disabled succeeds"), "unknown"),
    }
    assert recheck(result.folder).same
    assert {cause["node"] for cause in result.result.causes} == {""}


def test_async_methods_share_a_loop_and_each_client_has_a_connection(lab):
    class Streams(RuleBasedWorkload):
        def __init__(self, events):
            self.events = events

        async def connect(self):
            reader, writer = await asyncio.open_connection(*self.node.address(PORT).split(":"))
            self.events.append(writer)
            return SimpleNamespace(reader=reader, writer=writer, aclose=partial(close, writer))

        @operation
        async def ping(self):
            self.connection.writer.write(b"PING\n")
            assert await self.connection.reader.readline() == b"wrong\n"

        async def teardown(self):
            self.events.append("teardown")

    async def close(writer):
        writer.close()
        await writer.wait_closed()

    result = lab.run(partial(Streams, events := []), clients_on="gateway", clients=2)
    assert verdicts(result)["ping"] == "illegal"
    assert result.result.causes[0]["node"] == "gateway"
    assert events.pop() == "teardown"
    assert [writer.is_closing() for writer in events] == [True] * 3


class Counter(Model):
    initial = 0

    def step(self, value, call):
        return value + 1, value + 1


@pytest.mark.parametrize(("skip", "verdict"), [(ConnectionError, "ok"), (None, "illegal")])
def test_a_model_allows_only_what_unknown_outcomes_explain(lab, monkeypatch, tmp_path, skip, verdict):
    numbers = itertools.count(1)

    class Tickets(RuleBasedWorkload):
        model = Counter

        @operation
        def draw(self):
            if (number := next(numbers)) in (2, 3) and skip:
                raise skip
            return number if skip else number + (number > 2)

    result = lab.run(Tickets)
    assert (result.verdict, recheck(result.folder).same) == (verdict, True)
    monkeypatch.chdir(tmp_path)
    assert "Counter was not found; run this command in the directory" in recheck(result.folder).text


def test_clients_work_where_they_are_placed_and_may_name_who_answered(lab):
    placed = set()

    class Client:
        answering = "store"

        def __init__(self, node):
            placed.add(node.name)

        def invoke(self, op):
            # Every write is lost, also that of the setup, so the final read shows it whatever the clients did before.
            return ok(None, node=self.answering)

    result = lab.run("register:keys=1", client=Client, clients_on="gateway", faults="pause@store")
    assert (placed, {cause["node"] for cause in result.result.causes}) == ({"gateway"}, {"store"})
    Client.answering = "stoer"
    assert "names the node 'stoer'" in lab.run("register", client=Client).error


def test_mistakes_get_advice(lab):
    class Typo(Ledger):
        @operation
        def book(self):
            return self.missing

    assert "has no attribute 'missing' (test_rule_based.py, line" in lab.run(Typo).error
    for message, mistake in {
        "use functools.partial": lambda: lab.run(Ledger()),
        "has no operations": lambda: lab.run(RuleBasedWorkload),
        "already a workload called Ledger": lambda: lab.run(Ledger, Ledger),
        "there is no node 'api'": lambda: lab.run(Ledger, clients_on="api"),
        "missing a required argument: 'order'": lambda: operation(lambda self, order: None),
        "list of choices or a function": lambda: operation(order="one"),
        "pass options by name": lambda: eventually(10),
        "is a generator": lambda: always(lambda self: (yield)),
    }.items():
        with pytest.raises(BadConfig, match=message):
            mistake()


def test_no_other_exception_hides_a_violation(lab):
    calls = itertools.count()

    async def violate():
        pytest.fail("wrong")

    class Hidden(Ledger):
        def setup(self):
            self.pool = None

        def connect(self):
            return self.pool

        @at_end
        async def in_a_group(self):
            async with asyncio.TaskGroup() as group:
                group.create_task(violate())

        @at_end
        def under_a_failed_cleanup(self):
            try:
                assert self.pool
            finally:
                raise ConnectionError

        @always
        def with_a_broken_message(self):
            assert next(calls), self.typo

    found = verdicts(lab.run(Hidden))
    assert found["in_a_group"] == found["under_a_failed_cleanup"] == "illegal"
    assert found["with_a_broken_message"] == "unknown"


def test_the_responses_that_a_workload_raises_are_closed(lab):
    refusals = {}

    def refuse_once(where):
        if where not in refusals:
            refusals[where] = HTTPError("http://gateway", 503, "Service Unavailable", None, io.BytesIO())
            raise refusals[where]

    class Refused(RuleBasedWorkload):
        def connect(self):
            refuse_once("connect")

        @operation
        def call(self):
            refuse_once("call")

    lab.run(Refused, clients_on="gateway", clients=1)
    assert {where: refusal.closed for where, refusal in refusals.items()} == {"connect": True, "call": True}


def test_a_replay_can_waive_conditions_but_nothing_else(lab):
    class Unmet(Ledger):
        @sometimes
        def never(self): ...

    assert not lab.run(Unmet).check(sometimes=False).ok
    with pytest.raises(AssertionError, match="booked twice"):
        lab.run(Unmet, faults="drop-reply:match=book@gateway/store").check(sometimes=False)


def test_rules_keep_their_pace_during_a_kill_and_each_operation_counts_once(lab):
    evaluated = []

    class Watched(RuleBasedWorkload):
        @operation
        def work(self):
            pass

        @always
        def holds(self):
            evaluated.append(time.monotonic())

    result = lab.run(Watched, faults="kill:for=0.1@gateway")
    assert len(evaluated) <= 3 + (evaluated[-1] - evaluated[0]) / RULE_INTERVAL
    lines = (result.folder / "history.jsonl").read_text().splitlines()
    recorded = sum(json.loads(line).get("what") == "invoke" for line in lines)
    assert result.result.sentence.startswith(f"{recorded:,} operations through")
    assert f"of {recorded:,} operations judged again" in recheck(result.folder).text
    assert any(step.detail.startswith(f"{recorded} operations judged") for step in result.result.steps)
