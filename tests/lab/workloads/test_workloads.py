"""Workloads on a small system that lives in this test: as it is they pass, and each way of breaking it is found."""

from __future__ import annotations

import dataclasses
import hashlib
import heapq
import itertools
import json
import math
import random
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig
from laila.lab import workloads
from laila.lab.checkers import (
    atomic,
    bank,
    convergence,
    critical_section,
    dependencies,
    integrity,
    locks,
    peering,
    queues,
    sessions,
    sets,
    swaps,
    transactions,
    verdict,
)
from laila.lab.checkers.operations import FAIL, INVOKED, OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Verdict
from laila.lab.history.read import judge_history
from laila.lab.run import trial_steps as trials
from laila.lab.run.plan import Plan
from laila.lab.run.system import System
from laila.lab.topology import ClientSpec
from laila.lab.workloads import protocol
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload
from laila.promises.builtin_topologies import replicated
from laila.promises.system import LailaSystem
from tests.support.effort import amount
from tests.support.histories import kind_of, seeded

NODES = ("node1", "node2", "node3")


class Refused(Exception):
    """The system says no."""


class Busy(Exception):
    """Ask again in a moment."""


@dataclass
class World:
    """One store, one lock service and three nodes, with a clock of their own. `wrong` names what is broken in it."""

    rng: random.Random
    wrong: str = ""
    now: float = 0.0
    store: dict[str, Any] = field(default_factory=dict)
    older: dict[str, Any] = field(default_factory=dict)
    owners: dict[str, str] = field(default_factory=dict)
    token: int = 0
    ops: list[Op] = field(default_factory=list)
    closing: bool = False
    numbers: Any = field(default_factory=itertools.count)
    events: list[tuple[float, int, Callable[[], None]]] = field(default_factory=list)

    def play(self, workload: Workload, seconds: float, clients: int = 2, unknown: float = 0.01) -> list[Op]:
        """Opening, work and closing, as the runner does it."""
        places = [(node, number) for node in NODES for number in range(clients)]
        client_id = [
            ClientId(f"{node}/{number}", node, number, len(places), NODES) for node, number in places
        ]
        self._until_quiet(lambda: self._client(workload.setup(client_id[0]), client_id[0], 0.0, None))
        end = self.now + seconds
        for one in client_id:
            self._client(workload.script(one, self.rng), one, unknown, (workload, end))
        self._until_quiet(lambda: None)
        self.closing = True
        for one in client_id:
            self._client(workload.finish(one), replace(one, name=f"{one.name}:closing"), 0.0, None)
        self._until_quiet(lambda: None)
        return self.ops

    def _until_quiet(self, begin: Callable[[], None]) -> None:
        begin()
        while self.events:
            self.now, _, event = heapq.heappop(self.events)
            event()

    def _at(self, time: float, event: Callable[[], None]) -> None:
        heapq.heappush(self.events, (time, next(self.numbers), event))

    def _client(
        self, script: Script, client_id: ClientId, unknown: float, again: tuple[Workload, float] | None
    ) -> None:
        def go_on(op: Op | None) -> None:
            if again is not None and self.now > again[1]:
                return
            if op is not None and op.outcome == UNKNOWN:
                if again is not None:
                    following = replace(
                        client_id, incarnation=client_id.incarnation + 1, name=f"{client_id.name}'"
                    )
                    self._client(again[0].script(following, self.rng), following, unknown, again)
                return
            try:
                asked = next(script) if op is None else script.send(op)
            except StopIteration:
                return
            start = self.now + asked.pause + self.rng.random() * 0.005
            deadline = start + asked.fields.get("wait", 0.0)
            self._at(start + self.rng.random() * 0.01, lambda: happen(asked, start, deadline))

        def happen(asked: Invocation, start: float, deadline: float) -> None:
            silent = self.rng.random() < unknown
            outcome, result = OK, None
            try:
                if not (silent and self.rng.random() < 0.5):
                    result = self._do(asked, client_id)
            except Busy:
                if self.now < deadline:
                    self._at(self.now + 0.01, lambda: happen(asked, start, deadline))
                    return
                outcome = FAIL
            except Refused:
                outcome = FAIL
            if silent and outcome == OK:
                outcome, result = UNKNOWN, None
                if asked.op == "acquire":
                    self._at(self.now + 0.5, lambda: self._died(client_id, asked.key))
                elif client_id.name in self.owners.values():
                    self._at(self.now + 0.5, lambda: self._died(client_id, ""))
            end = self.now + self.rng.random() * 0.01
            args = protocol.request(asked)
            assert "value" not in args or args["value"] == asked.value
            shown = math.inf if outcome == UNKNOWN else end
            op = Op(
                client_id.name,
                client_id.node,
                asked.op,
                asked.key,
                asked.value,
                result,
                start,
                shown,
                outcome,
            )
            self.ops.append(op)
            self._at(end, lambda: go_on(op))

        self._at(self.now, lambda: go_on(None))

    def _died(self, client_id: ClientId, key: str) -> None:
        """A client that is gone has no lock any more."""
        for name in [
            name for name, owner in self.owners.items() if owner == client_id.name and key in ("", name)
        ]:
            del self.owners[name]

    def _do(self, asked: Invocation, client_id: ClientId) -> Any:
        answer = getattr(self, f"_{asked.op}")(asked, client_id)
        return protocol.result(asked.op, json.loads(json.dumps(answer)), asked.value)

    def _read(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        value = self.store.get(asked.key)
        if self.wrong == "stale" and client_id.node == "node3" and self.rng.random() < 0.1:
            value = self.older.get(asked.key)
        if self.wrong == "damaged" and isinstance(value, str) and self.rng.random() < 0.02:
            value = value[:-3] + "zzz"
        return {"value": value}

    def _write(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        if self.wrong == "dirty" and self.rng.random() < 0.1:
            self.store[asked.key] = asked.value
            raise Refused
        if self.wrong == "forgetful" and self.rng.random() < 0.05:
            return {}
        self.older[asked.key] = self.store.get(asked.key)
        self.store[asked.key] = asked.value
        return {}

    def _cas(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        old, new = asked.value
        fits = self.store.get(asked.key) == old
        if self.wrong == "generous" and self.rng.random() < 0.05:
            return {"swapped": True} if not fits else self._swapped(asked.key, new)
        return self._swapped(asked.key, new) if fits else {"swapped": False}

    def _swapped(self, key: str, new: Any) -> dict[str, Any]:
        self.store[key] = new
        return {"swapped": True}

    def _acquire(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        if asked.key in self.owners and not (self.wrong == "open" and self.rng.random() < 0.05):
            raise Busy
        self.owners[asked.key] = client_id.name
        if not (self.wrong == "tokens" and self.rng.random() < 0.05):
            self.token += 1
        return {"token": self.token}

    def _release(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        if self.owners.get(asked.key) == client_id.name:
            del self.owners[asked.key]
        return {}

    def _add(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        elements = self.store.setdefault(asked.key, [])
        if not (self.wrong == "forgetful" and self.rng.random() < 0.05):
            elements.append(asked.value)
        return {}

    def _remove(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        if asked.value in (elements := self.store.get(asked.key, [])) and self.wrong != "undead":
            elements.remove(asked.value)
        return {}

    def _list(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        return {"values": list(self.store.get(asked.key, []))}

    def _peers(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        hidden = {"one-way": ("node2", "node1"), "cut": ("node2", "node1")}.get(self.wrong)
        if self.wrong == "one-way" and self.closing:
            hidden = None
        return {
            "peers": [node for node in NODES if node != client_id.node and (client_id.node, node) != hidden]
        }

    def _digest(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        reported = {
            key: hashlib.sha256(repr(value).encode()).hexdigest() for key, value in self.store.items()
        }
        if self.wrong == "apart" and client_id.node == "node3":
            reported.popitem()
        return {"digests": reported}

    def _breaks(self, wrong: str, share: float = 0.05) -> bool:
        return self.wrong == wrong and not self.closing and self.rng.random() < share

    def _txn(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        """All steps at one instant. test_checker_transactions.py has a store that interleaves them."""
        if self.wrong == "amnesic" and self.closing:
            self.store.clear()
        steps = []
        for what, key, element in asked.value:
            if what == "append":
                self.store.setdefault(key, []).append(element)
            steps.append([what, key, element if what == "append" else list(self.store.get(key, ()))])
        if self.wrong == "lagging" and all(what == "r" for what, _, _ in steps) and self.now < 6:
            steps = [[what, key, None] for what, key, _ in steps]
        if self._breaks("dirty"):
            raise Refused
        return {"value": steps}

    def _enqueue(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        if not self._breaks("forgetful", 0.2):
            self.store.setdefault(asked.key, []).append(asked.value)
        if self._breaks("dirty"):
            raise Refused
        return {}

    def _dequeue(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        messages = self.store.get(asked.key)
        if not messages or (self.wrong == "lagging" and self.now < 6):
            return {"value": None}
        message = messages[0] if self._breaks("undead") or self.wrong == "stuck" else messages.pop(0)
        return {"value": {"damaged": message} if self._breaks("damaged") else message}

    def _open(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        self.store.setdefault(asked.key, list(asked.value))
        return {}

    def _transfer(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        balances, amount = self.store[asked.key], asked.value["amount"]
        if balances[asked.value["from"]] < amount and self.wrong != "generous":
            return {"transferred": False}
        balances[asked.value["from"]] -= amount
        balances[asked.value["to"]] += 0 if self._breaks("forgetful") else amount
        return {"transferred": True}

    def _balances(self, asked: Invocation, client_id: ClientId) -> dict[str, Any]:
        return {"balances": [] if self.wrong == "amnesic" and self.closing else self.store[asked.key]}


def judged(name: str, wrong: str, seed: int, seconds: float = 4.0, **options: Any) -> list[verdict.Judgement]:
    workload = workloads.make(name, **options)
    return workload.judge(World(seeded(seed), wrong).play(workload, seconds))


OPTIONS: dict[str, dict[str, Any]] = {
    "peering": {"grace": 2.0},
    "sessions": {"pause": 0.01},
    "convergence": {"within": 2.0},
    "queue": {"within": 0.5},
}


@pytest.mark.parametrize("name", workloads.WORKLOADS)
def test_a_right_system_passes_whatever_the_seed(name: str) -> None:
    for seed in range(amount(1, 3)):
        found = judged(name, "", seed, **OPTIONS.get(name, {}))
        assert found
        assert verdict.worst(found) is Verdict.OK, [str(one) for one in found]


@pytest.mark.parametrize(
    ("name", "wrong", "kinds"),
    [
        ("register", "stale", {atomic.STALE, atomic.BACK, atomic.LOST}),
        ("register", "forgetful", {atomic.STALE, atomic.LOST}),
        ("register", "dirty", {atomic.REFUSED}),
        ("register", "damaged", {integrity.DAMAGED, atomic.PHANTOM}),
        (
            "cas",
            "generous",
            {swaps.READ_WRONG, swaps.SWAP_WRONG, swaps.TWICE, atomic.PHANTOM},
        ),
        ("cas", "stale", {swaps.READ_WRONG, swaps.SWAP_WRONG, swaps.KEPT_WRONG}),
        ("lock", "open", {locks.OVERLAP, locks.NOT_INCREASING, critical_section.LOST}),
        ("lock", "tokens", {locks.NOT_INCREASING}),
        ("lock", "forgetful", {critical_section.LOST}),
        ("lock", "dirty", {atomic.REFUSED}),
        ("set", "forgetful", {sets.LOST}),
        ("set", "undead", {sets.RESURRECTED}),
        ("registrations", "forgetful", {sets.LOST}),
        ("sessions", "stale", {sessions.BACKWARDS, sessions.OWN}),
        ("sessions", "forgetful", {sessions.OWN, sessions.BACKWARDS}),
        ("peering", "one-way", {peering.ONE_SIDED}),
        ("peering", "cut", {peering.ONE_SIDED, peering.DOWN}),
        ("convergence", "apart", {convergence.DIFFERENT}),
        ("transactions", "dirty", {transactions.G1A}),
        ("transactions", "amnesic", {transactions.LOST}),
        ("queue", "forgetful", {queues.LOST}),
        ("queue", "undead", {queues.TWICE}),
        ("queue", "stuck", {queues.TWICE}),
        ("queue", "dirty", {queues.REFUSED}),
        ("queue", "damaged", {queues.PHANTOM}),
        ("bank", "forgetful", {bank.TOTAL}),
        ("bank", "generous", {bank.NEGATIVE}),
        ("bank", "amnesic", {bank.ACCOUNTS}),
    ],
)
def test_a_broken_system_is_found(name: str, wrong: str, kinds: set[str]) -> None:
    for seed in range(amount(1, 2)):
        found = judged(name, wrong, seed, **OPTIONS.get(name, {}))
        illegal = {one.why.kind for one in found if one.why is not None}
        assert illegal, [str(one) for one in found]
        assert illegal <= kinds


@pytest.mark.parametrize(("name", "kind"), [("transactions", transactions.LOST), ("queue", queues.LOST)])
def test_final_reads_wait_for_a_store_that_lags(name: str, kind: str) -> None:
    """The clients work for 4 s, and the store shows its data after 6 s."""
    assert [one.verdict for one in judged(name, "lagging", 1)] == [Verdict.OK]
    assert [kind_of(one) for one in judged(name, "lagging", 1, within=1)] == [kind]


def test_stale_snapshots_are_serializable_but_not_strictly() -> None:
    found = judged("transactions", "lagging", 1, isolation="strict-serializable")
    assert [kind_of(one) for one in found] == [dependencies.REAL_TIME]
    assert len(found[0].why.operations) <= 3


def test_a_queue_may_deliver_again_if_it_says_so_but_may_lose_nothing() -> None:
    workload = workloads.make("queue", redelivery=True)
    assert kind_of(*workload.judge(World(seeded(1), "undead").play(workload, 2.0, unknown=0))) == "ok"
    assert kind_of(*judged("queue", "", 1, redelivery=True)) == queues.LOST, (
        "a dequeue without answer took one"
    )


@pytest.mark.parametrize("name", ["transactions", "bank"])
def test_one_client_alone_does_not_test_isolation(name: str) -> None:
    workload, world = workloads.make(name), World(seeded(1))
    world._until_quiet(lambda: world._client(workload.setup(CLIENT_ID), CLIENT_ID, 0.0, None))
    world._until_quiet(
        lambda: world._client(workload.script(CLIENT_ID, world.rng), CLIENT_ID, 0.0, (workload, 1.0))
    )
    world._until_quiet(lambda: world._client(workload.finish(CLIENT_ID), CLIENT_ID, 0.0, None))
    (found,) = workload.judge(world.ops)
    assert (found.verdict, found.reason.rpartition(": ")[2]) == (Verdict.UNKNOWN, "use more clients")


def test_lists_are_numbered_and_replaced_when_they_are_full() -> None:
    steps = [
        step
        for one in asked(workloads.make("transactions", keys=2, length=3, steps=2), 1, 60)
        for step in one.value
    ]
    appended = [(key, element) for what, key, element in steps if what == "append"]
    assert len(set(appended)) == len(appended) > 30
    assert {element for _, element in appended} == {1, 2, 3}


def test_what_is_judged_from_a_saved_history_is_the_same() -> None:
    lines, expected = [], []
    for name in workloads.WORKLOADS:
        workload = workloads.make(name, **OPTIONS.get(name, {}))
        ops = World(seeded(7), "stale").play(workload, 3.0)
        kept = [Op.from_record(json.loads(json.dumps(op.to_record()))) for op in ops]
        expected += [replace(one, workload=name) for one in workload.judge(kept)]
        lines.append(json.dumps({"what": "workload", "workload": name, "options": workload.settings()}))
        lines += [json.dumps({"what": INVOKED, "workload": name, **op.to_record()}) for op in ops]
    assert judge_history(lines) == expected
    assert {one.verdict for one in expected} == {Verdict.OK, Verdict.ILLEGAL}


# -- generators ---------------------------------------------------------------------------------------------

CLIENT_ID = ClientId("node1/0", "node1", 0, 6, NODES)


def asked(workload: Workload, seed: int, count: int, client_id: ClientId = CLIENT_ID) -> list[Invocation]:
    """What a client asks for where everything goes through and nothing is found."""
    found: list[Invocation] = []
    script = workload.script(client_id, seeded(seed))
    invocation = next(script)
    while len(found) < count:
        found.append(invocation)
        result = {"list": [], "peers": [], "acquire": 1, "cas": True}.get(invocation.op)
        what = (client_id.name, client_id.node, invocation.op, invocation.key, invocation.value, result)
        invocation = script.send(Op(*what, len(found), len(found) + 0.5))
    script.close()
    return found


@pytest.mark.parametrize("name", workloads.WORKLOADS)
def test_a_seed_repeats_what_is_asked_and_another_does_not(name: str) -> None:
    first, again, other = (asked(workloads.make(name), seed, 50) for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.parametrize("name", workloads.WORKLOADS)
def test_a_workload_asks_only_for_what_it_says(name: str) -> None:
    workload = workloads.make(name)
    known = {*workload.ops, *workload.optional_ops}
    everything = [*asked(workload, 3, 200), *workload.setup(CLIENT_ID)]
    assert {one.op for one in everything} <= known <= set(protocol.OPS)
    assert set(workload.ops) - {one.op for one in everything} <= {"digest"}, (
        "digests are asked for in the end"
    )
    assert all(one.pause >= 0 for one in everything)


@pytest.mark.parametrize(
    "name", ["register", "cas", "lock", "set", "registrations", "sessions", "convergence", "queue", "bank"]
)
def test_runs_with_other_prefixes_never_meet(name: str) -> None:
    keys = [
        {one.key for one in asked(workloads.make(name, prefix=prefix), 1, 100)} for prefix in ("a-", "b-")
    ]
    assert keys[0].isdisjoint(keys[1])
    assert {key.removeprefix("a-") for key in keys[0]} == {key.removeprefix("b-") for key in keys[1]}


@pytest.mark.parametrize(
    "name", ["register", "cas", "lock", "set", "registrations", "sessions", "convergence"]
)
def test_no_value_is_written_twice_by_any_client_or_incarnation(name: str) -> None:
    workload = workloads.make(name)
    values: list[Any] = []
    for number, incarnation in itertools.product(range(2), range(3)):
        client_id = ClientId(f"node1/{number}", "node1", number, 6, NODES, incarnation)
        for one in asked(workload, 5, 300, client_id):
            if one.op in ("write", "add"):
                values.append(one.value)
            elif one.op == "cas":
                values.append(one.value[1])
    assert len(values) > 50
    assert len(set(values)) == len(values)


def answered(workload: Workload, count: int, answer: Callable[[Op], Op]) -> list[Op]:
    """The operations of one client. Each takes a millisecond and succeeds, unless `answer` changes it."""
    script, now, found = workload.script(CLIENT_ID, seeded(1)), 0.0, []
    one = next(script)
    while len(found) < count:
        now += one.pause
        found.append(
            op := answer(
                Op(CLIENT_ID.name, CLIENT_ID.node, one.op, one.key, one.value, None, now, now + 0.001)
            )
        )
        now, one = op.end, script.send(op)
    return found


def test_a_client_that_replaces_another_adds_nothing_more_to_a_full_set() -> None:
    """Or else lists take longer after each fault, until they time out on a sound system."""
    full = [f"element-{number}" for number in range(20 * CLIENT_ID.clients)]
    ops = answered(workloads.make("set", most=20), 100, lambda op: replace(op, result=full))
    names = [op.op for op in ops]
    assert set(names[names.index("list") :]) == {"list"}


def test_clients_of_a_register_write_in_every_fifth_of_a_second() -> None:
    """PostgreSQL without `synchronous_commit` loses the writes of at most that time."""
    ops = World(seeded(1)).play(workloads.make("register"), 10.0, clients=2, unknown=0.0)
    writes = sorted(op.end for op in ops if op.op == "write")
    assert max(later - earlier for earlier, later in itertools.pairwise(writes)) < 0.2


def test_a_client_writes_during_an_outage_and_then_reads_all_names() -> None:
    workload = workloads.make("register")
    ops = answered(workload, 400, lambda op: replace(op, outcome=FAIL) if 1 < op.start < 2 else op)
    assert {op.op for op in ops if not op.ok} == {"read", "write"}
    back = [(op.op, op.key) for op in ops if op.start >= 2]
    assert back[1:5] == [("read", f"register-{number}") for number in range(4)]


def test_a_client_reads_for_as_long_as_a_slow_write_took() -> None:
    def slowly(op: Op) -> Op:
        return replace(op, end=op.start + 0.3) if op.op == "write" else op

    writes = [op for op in answered(workloads.make("register"), 400, slowly) if op.op == "write"]
    gaps = [later.start - earlier.end for earlier, later in itertools.pairwise(writes)]
    assert 0.25 <= min(gaps) < 0.3


def test_a_client_of_a_register_only_writes_while_a_node_dies() -> None:
    workload = workloads.make("register")
    workload.full_speed = True
    assert {one.op for one in asked(workload, 1, 50)[5:]} == {"write"}


def test_a_large_set_grows_more_slowly_and_does_not_stop() -> None:
    sizes = itertools.count(step=6)  # as with six clients

    def listed(op: Op) -> Op:
        return replace(op, result=range(next(sizes)))

    ops = answered(workloads.make("set"), 2000, listed)
    assert ops[-1].start > 600
    assert "add" in {op.op for op in ops[-10:]}


def test_a_lock_counts_only_where_the_client_can_read_and_write() -> None:
    workload = workloads.make("lock")
    assert {one.op for one in asked(workload, 1, 50)} == {"acquire", "read", "write", "release"}
    workload.offered = ("acquire", "release", "read")
    assert {one.op for one in asked(workload, 1, 50)} == {"acquire", "release"}
    workload.offered = protocol.OPS
    assert "write" in {one.op for one in asked(workload, 1, 50)}
    assert {one.op for one in asked(workloads.make("lock", counter=False), 1, 50)} == {"acquire", "release"}


def test_a_lock_that_was_not_got_is_not_let_go() -> None:
    script = workloads.make("lock").script(CLIENT_ID, seeded(1))
    first = next(script)
    following = script.send(
        Op("node1/0", "node1", "acquire", first.key, None, None, 0, 1, FAIL, "LockTimeout")
    )
    assert (first.op, following.op) == ("acquire", "acquire")
    assert first.fields == {"wait": 5.0}
    assert first.timeout > 5.0


def test_a_writer_of_a_later_incarnation_goes_on_with_greater_numbers() -> None:
    workload = workloads.make("sessions")
    numbers = []
    for incarnation in range(3):
        client_id = replace(CLIENT_ID, incarnation=incarnation)
        numbers += [one.value for one in asked(workload, 1, 100, client_id) if one.op == "write"]
    assert numbers == sorted(numbers)
    second = replace(CLIENT_ID, number=1)
    assert {one.op for one in asked(workload, 1, 100, second)} == {"read"}


# -- by name ------------------------------------------------------------------------------------------------


def test_what_does_not_exist_is_refused_with_what_does() -> None:
    with pytest.raises(BadConfig, match="unknown workload 'lok'; choose from register, cas, lock, set"):
        workloads.make("lok")
    with pytest.raises(BadConfig, match="lock has no option hodl; its options are prefix, keys, wait, hold"):
        workloads.make("lock", hodl=1)


def test_options_are_taken_from_text_and_from_json() -> None:
    workload = workloads.make("lock", wait="2.5", keys="3", counter="false", lease=4, prefix="p-")
    reported = {"prefix": "p-", "wait": 2.5, "keys": 3, "counter": False, "lease": 4.0}
    assert workload.settings() == workloads.defaults("lock") | reported
    for name in workloads.WORKLOADS:
        settings = workloads.make(name).settings()
        assert settings == workloads.defaults(name)
        assert workloads.make(name, **json.loads(json.dumps(settings))).settings() == settings


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("register", {"ratio": 1.5}),
        ("register", {"keys": 0}),
        ("register", {"keys": 2.5}),
        ("register", {"keys": True}),
        ("register", {"pause": float("nan")}),
        ("register", {"pause": "soon"}),
        ("register", {"prefix": 3}),
        ("cas", {"writes": 0.6, "swaps": 0.5}),
        ("cas", {"points": 0}),
        ("lock", {"counter": "maybe"}),
        ("lock", {"hold": -1}),
        ("set", {"most": 0}),
        ("registrations", {"ratio": 0}),
        ("sessions", {"ratio": None}),
        ("peering", {"every": 1.0, "grace": 1.0}),
        ("convergence", {"within": 0}),
        ("transactions", {"isolation": "repeatable read"}),
        ("transactions", {"steps": 0}),
        ("transactions", {"length": 0}),
        ("bank", {"accounts": 1}),
        ("bank", {"amount": 0}),
        ("queue", {"name": "other"}),
    ],
)
def test_options_that_cannot_be_are_refused(name: str, options: dict[str, Any]) -> None:
    with pytest.raises(BadConfig, match=name):
        workloads.make(name, **options)


def test_options_of_the_command_replace_those_of_the_topology() -> None:
    client = ClientSpec(("true",), workloads=("transactions:isolation=read-committed:keys=2", "bank"))
    shape = replace(replicated(), client=client)
    assert list(System().workloads(shape, ())) == ["transactions", "bank"]
    settings = trials.make_workload(
        shape,
        Plan(
            (
                "transactions:keys=9",
                "bank:total=5",
            )
        ),
        "transactions",
    ).settings()
    assert (settings["isolation"], settings["keys"]) == ("read-committed", 9)
    assert LailaSystem().workloads(replicated(), ["register=memory:keys=2", "set:most=3"]) == {
        "register": "memory",
        "set": "replicas",
    }
    assert trials.make_workload(replicated(), Plan(("peering:grace=3",)), "peering").settings()["grace"] == 3


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("register:keys", "as register:OPTION=VALUE, not 'keys'"),
        ("register:kys=2", "register has no option kys"),
        ("register:keys=many", "keys='many' is not a valid int"),
        ("register:keys=2,register:keys=3", "register is named twice"),
    ],
)
def test_a_wrong_option_is_refused_before_a_node_starts(args: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        trials.steps(replicated(), Plan(tuple(args.split(","))))


def test_a_workload_that_did_nothing_is_unknown() -> None:
    for name in workloads.WORKLOADS:
        found = workloads.make(name).judge([])
        assert found
        assert {one.verdict for one in found} == {Verdict.UNKNOWN}
        assert all(one.reason for one in found)


# -- the protocol -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("invocation", "args"),
    [
        (Invocation("read", "k"), {"key": "k"}),
        (Invocation("write", "k", [1]), {"key": "k", "value": [1]}),
        (Invocation("write", "k", None, fields={"token": 7}), {"key": "k", "value": None, "token": 7}),
        (Invocation("cas", "k", ["a", "b"]), {"key": "k", "old": "a", "new": "b"}),
        (Invocation("acquire", "k", fields={"wait": 5.0}), {"key": "k", "wait": 5.0}),
        (Invocation("release", "k"), {"key": "k"}),
        (Invocation("add", "k", "e"), {"key": "k", "value": "e"}),
        (Invocation("list", "k"), {"key": "k"}),
        (Invocation("peers", "during"), {}),
        (Invocation("digest", "all"), {}),
        (Invocation("txn", "lists", [["r", "k", None]]), {"value": [["r", "k", None]]}),
        (Invocation("enqueue", "k", "m"), {"key": "k", "value": "m"}),
        (Invocation("dequeue", "k"), {"key": "k"}),
    ],
)
def test_requests_have_the_documented_fields(invocation: Invocation, args: dict[str, Any]) -> None:
    assert protocol.request(invocation) == args


@pytest.mark.parametrize(
    ("op", "answer", "result"),
    [
        ("read", {"value": None}, None),
        ("read", {"value": [1], "more": 2}, [1]),
        ("write", {}, None),
        ("cas", {"swapped": True}, True),
        ("cas", {"swapped": False}, False),
        ("acquire", {"token": 7}, 7),
        ("acquire", {"token": None}, None),
        ("release", {}, None),
        ("add", {}, None),
        ("list", {"values": ["a"]}, ["a"]),
        ("peers", {"peers": ["b", "a"]}, ["a", "b"]),
        ("digest", {"digests": {"a": "00"}}, {"a": "00"}),
    ],
)
def test_answers_are_understood(op: str, answer: dict[str, Any], result: Any) -> None:
    assert protocol.result(op, answer) == result


@pytest.mark.parametrize(
    ("op", "answer"),
    [
        ("read", {}),
        ("read", None),
        ("write", ["done"]),
        ("write", "ok"),
        ("cas", {}),
        ("cas", {"swapped": 1}),
        ("cas", {"swapped": "yes"}),
        ("acquire", {}),
        ("acquire", {"token": "7"}),
        ("acquire", {"token": True}),
        ("acquire", {"token": 7.0}),
        ("list", {"values": "abc"}),
        ("list", {"values": None}),
        ("peers", {"peers": ["a", 1]}),
        ("peers", {"peers": {"a": 1}}),
        ("digest", {"digests": {"a": 1}}),
        ("digest", {"digests": []}),
        ("dequeue", {}),
        ("transfer", {"transferred": None}),
        ("balances", {"balances": [1, "2"]}),
        ("fly", {}),
    ],
)
def test_rubbish_is_not_a_valid_answer(op: str, answer: Any) -> None:
    with pytest.raises(ValueError, match=r"."):
        protocol.result(op, answer)


@pytest.mark.parametrize(
    "steps",
    [
        None,
        [["r", "x", [1]]],
        [["append", "x", 1], ["r", "y", [1]]],
        [["append", "x", True], ["r", "x", [1]]],
        [["append", "x", 1], ["r", "x", 1]],
        [["append", "x", 1], ["r", "x"]],
        [["r", "x", []], ["append", "x", 1]],
    ],
)
def test_the_answer_to_a_transaction_has_the_steps_of_its_request(steps: Any) -> None:
    request, right = [["append", "x", 1], ["r", "x", None]], [["append", "x", 1], ["r", "x", [1]]]
    assert protocol.result_from_value("txn", (("append", "x", 1), ("r", "x", (1,))), request) == right
    with pytest.raises(ValueError, match=r"value must (be a list of|repeat the steps of the request)"):
        protocol.result("txn", {"value": steps}, request)
    assert protocol.validation_error(Op("a", "n", "txn", "", request, steps, 0, 1))


def test_an_operation_that_nobody_knows_is_refused() -> None:
    with pytest.raises(BadConfig, match="unknown operation 'fly'; choose from read, write, cas"):
        protocol.request(Invocation("fly", "k"))


def test_the_page_names_every_option_with_its_default() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/workloads.md").read_text()
    page = page.partition("options and their defaults")[2].partition("###")[0]
    rows = [line.split("|")[1:3] for line in page.splitlines() if line.startswith("| `")]
    reported = {name: text for names, text in rows for name in re.findall(r"`(\w+)`", names)}
    for name, kind in workloads.WORKLOADS.items():
        for option in dataclasses.fields(kind):  # type: ignore[arg-type]  # every workload is a dataclass
            if option.name not in ("prefix", "offered"):
                shown = re.search(rf"`{option.name}(?:=([\w.-]+))?`", reported[name])
                assert shown is not None, f"{name}: {option.name}"
                assert shown[1] in (None, option.default) or json.loads(shown[1]) == option.default
