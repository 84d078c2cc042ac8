"""Random calls on every kind of pool, compared with a model, while calls of the backend fail or lose their replies.

A call that succeeds has its whole effect. One that fails has none, unless its error says that it may have run; then
each entry has its old value or its new one. LAILA_TEST_SEEDS sets the number of sequences.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test

import laila
from laila.entries.memory_api import MemoryApi
from laila.errors import BadValue, ConditionFailed, EntryNotFound, Immutable, OutcomeUnknown, StorageError
from laila.net.wire.frames import MAX_INLINE
from laila.pools import (
    FilesystemPool,
    MemoryPool,
    Pool,
    PostgresPool,
    RedisPool,
    S3Pool,
    SqlitePool,
    histories,
    manifest_index,
)
from tests.locks.servers import DurablePostgresServer, RedisServer, started
from tests.peering.support import SECRET, node
from tests.pools.model import Model, Value
from tests.pools.s3_server import shared_server
from tests.support.clock import HastyClock
from tests.support.effort import amount
from tests.support.lossy_proxy import LossyProxy

TTL = 3600
READS = ("read", "find", "peek", "keys", "read_versioned")
WRITES = ("write", "swap", "remove", "remove_unchanged", "write_if", "transact")
CHOSEN_UUID = "5d1c7a52-6f0e-4b7d-8a34-90c2e7f1b6a8"
ODD_NAMES = (
    "0b7e7dee-87b0-4c3a-9d5e-3c1f6a2b8e41",
    "ENTRY:job",
    "job@index",
    "job@evolution=1",
    "job@host:1",
)


@dataclass
class Fault:
    """The backend fails `count` times after `skip` calls of these methods; with `lost`, after doing the work."""

    methods: tuple[str, ...]
    skip: int
    count: int
    lost: bool


FAULTS = st.one_of(
    st.none(),
    st.builds(Fault, st.just(WRITES), st.integers(0, 2), st.just(1), st.booleans()),
    st.builds(Fault, st.just(READS + WRITES), st.integers(0, 20), st.sampled_from([1, 1000]), st.booleans()),
)
SIZES = st.sampled_from([0, 2_000_000, *range(MAX_INLINE - 200, MAX_INLINE, 25)])
"""Most are near the size from which a request no longer fits into one frame."""
NAMES, MANIFESTS = st.sampled_from(["a", "b"]), st.sampled_from(["m", "n"])


class Subject:
    """A pool whose backend fails on demand, and the route to it. `other` is another program's way to its server."""

    def __init__(self, pool: Pool, memory: MemoryApi, proxy: LossyProxy | None, other: Pool | None) -> None:
        self.pool, self.memory, self.proxy, self.other = pool, memory, proxy, other
        self.fault: Fault | None = None
        self.hit = False
        self.clock = HastyClock(time.time())
        if not pool.transactional:  # replicas use their own clocks
            pool.backend.clock = self.clock
        pool.expiry.in_background = False
        for name in READS + WRITES:
            if hasattr(pool.backend, name):
                setattr(pool.backend, name, self._failing(name, getattr(pool.backend, name)))

    def _failing(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            fault = self.fault
            if fault is None or name not in fault.methods:
                return method(*arguments, **options)
            fault.skip -= 1
            if not -fault.count <= fault.skip < 0:
                return method(*arguments, **options)
            self.hit, executed = True, "maybe" if fault.lost and name in WRITES else "no"
            if fault.lost:
                method(*arguments, **options)
            raise StorageError(f"{name} has failed", reason="ECONNRESET", executed=executed)

        return call


class Calls(RuleBasedStateMachine):
    def __init__(self, subject: Subject) -> None:
        super().__init__()
        subject.pool.empty()
        self.subject, self.memory, self.model = subject, subject.memory, Model()
        self.cache = MemoryPool()
        self.cache.upstream = subject.pool
        self.numbers = itertools.count()
        self.entries: dict[Value, laila.Entry] = {}
        self.manifests: list[tuple[laila.Manifest, list[Value]]] = []
        self.memorized_again: set[str] = set()

    def new(self, name: str | None, history: int = 0, expires: bool = False, evolves: bool = True) -> Value:
        number, ttl = next(self.numbers), TTL if expires else None
        stored = [value for key, value in self.model.values.items() if key != name == value.name]
        earlier = sorted(stored, key=lambda value: value.evolution)
        if history and evolves and earlier:
            entry, expires = self.entries[earlier[-1]].evolve(number, history=history), earlier[-1].expires
        elif history:
            entry = laila.variable(number, nickname=name, history=history, ttl=ttl)
        elif name == CHOSEN_UUID:
            entry = laila.constant(number, global_id=name, ttl=ttl)
        else:
            entry = laila.constant(number, nickname=name, ttl=ttl)
        value = Value(name or entry.global_id, number, expires, history, entry.evolution, unnamed=not name)
        self.entries[value] = entry
        if history and earlier:
            assert self.fits(value) == (evolves or earlier[-1].evolution == 0)
        return value

    def fits(self, value: Value) -> bool:
        if value.history:
            entry = self.entries[value]
            try:
                histories.require_fit(self.subject.pool, entry.reference, entry.record)
            except Immutable:
                return False
        return True

    # -- calling and comparing

    def attempt(
        self, call: Callable[[], object], effect: Callable[[Model], object], fault: Fault | None
    ) -> str:
        """Make a call, and compare the pool with the model. Return whether it ran: "yes", "no" or "maybe"."""
        after, executed = copy.deepcopy(self.model), "yes"
        effect(after)
        self.subject.fault, self.subject.hit = copy.copy(fault), False
        try:
            call()
        except (StorageError, OutcomeUnknown) as error:
            if not self.subject.hit:
                raise
            executed = error.executed
        finally:
            self.subject.fault = None
        if executed == "yes":
            self.model = after
        self.compare(after if executed == "maybe" else self.model)
        return executed

    def compare(self, alternative: Model) -> None:
        """Each entry must be as in the model or in the alternative. The model then takes what was seen."""
        references = sorted({key for value in self.entries for key in (value.name, value.reference)})
        present = list(itertools.compress(references, self.memory.exists(references).data))
        by_number = {value.number: value for value in self.entries}
        seen = dict(zip(present, map(by_number.get, self.memory.remember(present).data), strict=True))
        for key in references:
            allowed = [self.model.values.get(key), alternative.values.get(key)]
            if key in self.model.optional | alternative.optional:
                allowed.append(None)
            assert seen.get(key) in allowed, key
        self.model.values = seen
        for name, leaves in alternative.manifests.items():
            choices = [leaves, self.model.manifests.get(name)]
            assert self.load(name, by_number) in choices, name

    def load(self, name: str, by_number: dict[int, Value]) -> list[Value] | None:
        try:
            blueprint = self.memory.remember(name).data
        except EntryNotFound:
            return None
        assert self.cache[laila.resolve_global_id(name)] == blueprint
        return [by_number[number] for number in self.memory.remember(blueprint["leaves"]).data]

    def write(self, value: Value, call: Callable[[], object], fault: Fault | None) -> None:
        if not self.fits(value):
            with pytest.raises((Immutable, ConditionFailed), match="another run"):
                call()
            self.compare(self.model)
            return
        executed = self.attempt(call, lambda model: model.memorize(value), fault)
        if value.history and executed == "maybe":
            self.model.take_place(value, None)
            if self.model.values.get(value.reference) == value:
                self.model.optional.add(value.reference)
        elif value.history and executed == "yes":
            assert sum(key.startswith(f"{value.name}@") for key in self.model.values) <= value.history

    def insist(
        self, call: Callable[[], object], effect: Callable[[Model], object], fault: Fault | None
    ) -> str:
        """Like `attempt`, but repeat a call that may have run, as its caller would."""
        executed = self.attempt(call, effect, fault)
        self.model.tidy = self.model.tidy and not self.subject.hit
        return self.attempt(call, effect, None) if executed == "maybe" else executed

    # -- entries

    @rule(name=NAMES, history=st.integers(0, 3), expires=st.booleans(), evolves=st.booleans(), fault=FAULTS)
    def memorize(self, name: str, history: int, expires: bool, evolves: bool, fault: Fault | None) -> None:
        value = self.new(name, history, expires, evolves)
        self.write(value, lambda: self.memory.memorize(self.entries[value]).wait(), fault)

    @rule(name=NAMES, history=st.integers(2, 3), faults=st.lists(FAULTS, min_size=3, max_size=4))
    def evolve(self, name: str, history: int, faults: list[Fault | None]) -> None:
        for fault in faults:
            self.memorize(name, history, False, True, fault)

    @rule(name=NAMES, history=st.integers(0, 2), overtaken=st.booleans(), fault=FAULTS)
    def memorize_on_a_condition(self, name: str, history: int, overtaken: bool, fault: Fault | None) -> None:
        condition: dict[str, Any] = {"if_absent": True}
        if name in self.model.values:
            condition = {"if_version": self.memory.remember(name, versioned=True).result.version}
        value = self.new(name, history)
        if overtaken:
            self.memorize(name, 0, False, False, None)
            assert isinstance(
                self.memory.memorize(self.entries[value], **condition).exception, ConditionFailed
            )
            self.compare(self.model)
        else:
            self.write(value, lambda: self.memory.memorize(self.entries[value], **condition).wait(), fault)

    @rule(name=NAMES, fault=FAULTS)
    def update(self, name: str, fault: Fault | None) -> None:
        old = self.model.values.get(name)
        value = replace(
            old or Value(name, 0), number=next(self.numbers), evolution=old.evolution + 1 if old else 0
        )
        self.entries[value] = laila.constant(0, nickname=name)
        if old:
            self.entries[value] = self.memory.remember(name).result._updated(lambda _: value.number)

        def function(number: int | None) -> int:
            assert number == (old and old.number)
            return value.number

        self.write(value, lambda: self.memory.update(name, function, default=None), fault)
        if old and self.model.values.get(name) == value:  # `update` has made an entry of its own
            self.entries[value] = self.memory.remember(name).result

    @precondition(lambda self: self.model.values)
    @rule(data=st.data(), fault=FAULTS)
    def forget(self, data: st.DataObject, fault: Fault | None) -> None:
        named = [key for key, value in self.model.values.items() if not value.unnamed]
        key = data.draw(st.sampled_from(["a", *named]))
        self.attempt(
            lambda: self.memory.forget(key, missing_ok=True).wait(), lambda model: model.forget(key), fault
        )

    @precondition(lambda self: not self.subject.pool.transactional)
    @rule(reclaims=st.booleans(), fault=FAULTS)
    def pass_time(self, reclaims: bool, fault: Fault | None) -> None:
        self.subject.clock.advance(TTL + 1)
        self.model.expire()
        self.attempt(lambda: reclaims and self.subject.pool.remove_expired(), lambda model: None, fault)

    @rule(name=NAMES)
    def list_by_prefix(self, name: str) -> None:
        listed = [key.nickname for key in self.memory.keys(prefix=name).data]
        assert listed == ([name] if name in self.model.values else [])

    @rule(name=st.sampled_from(ODD_NAMES))
    def use_an_odd_name(self, name: str) -> None:
        try:
            entry = laila.constant(1, nickname=name)
        except BadValue:
            return
        self.memory.memorize(entry).wait()
        assert self.memory.exists(name).data
        assert self.memory.update(name, lambda number: number + 1, default=0).data == 2
        assert self.memory.remember(nickname=name).data == self.memory.wait_for(name, timeout=60).data == 2
        assert self.memory.forget(name).data == 1

    @rule(name=NAMES, sizes=st.lists(SIZES, min_size=1, max_size=2))
    def memorize_without_waiting(self, name: str, sizes: list[int]) -> None:
        value = self.new(name)
        entries = [*(laila.constant(bytes(size), nickname=name) for size in sizes), self.entries[value]]
        self.write(value, lambda: [call.wait() for call in list(map(self.memory.memorize, entries))], None)

    @precondition(lambda self: self.subject.proxy)
    @rule(name=NAMES)
    def lose_a_reply_while_another_program_writes(self, name: str) -> None:
        """The backend's own retries are below the other faults, so this one is on the wire."""
        subject, first, second = self.subject, self.new(name), self.new(name)
        marker = b"LAILA"  # the beginning of a stored record
        subject.pool.backend.give_id()  # which a new pool would store first, with the same marker
        mishap = subject.proxy.lose_reply(marker, pause=True)
        call = self.memory.memorize(self.entries[first])
        assert mishap.answered.wait(60)
        assert self.memory.remember(name, pool=subject.other).data == first.number
        self.memory.memorize(self.entries[second], pool=subject.other).wait()
        mishap.may_continue.set()
        assert call.exception is None or call.exception.executed == "maybe"
        self.model.memorize(second)
        self.compare(self.model)

    # -- manifests

    @rule(
        name=MANIFESTS, history=st.integers(0, 2), expires=st.booleans(), shares=st.booleans(), fault=FAULTS
    )
    def save_manifest(
        self, name: str, history: int, expires: bool, shares: bool, fault: Fault | None
    ) -> None:
        leaves = [self.new(CHOSEN_UUID), self.new(None, expires=expires), self.new("a", history, expires)]
        if shares and self.manifests:
            leaves = [*self.manifests[-1][1][-2:], leaves[1]]
        manifest = laila.Manifest({"leaves": [self.entries[leaf] for leaf in leaves]}, nickname=name)
        self.manifests.append((manifest, leaves))
        unfit = [leaf for leaf in leaves if not self.fits(leaf)]
        self.insist(
            lambda: self.memory.memorize(manifest).wait(),
            lambda model: model.save_manifest(name, leaves, unfit),
            fault,
        )

    @precondition(lambda self: self.manifests)
    @rule(position=st.integers(0, 2))
    def memorize_a_leaf_again(self, position: int) -> None:
        leaf = self.manifests[-1][1][position]
        if leaf.expires and leaf.unnamed:  # its expired record would count as in use until it is reclaimed
            return
        self.memorized_again.add(leaf.name)
        self.write(leaf, lambda: self.memory.memorize(self.entries[leaf]).wait(), None)

    @precondition(lambda self: self.manifests)
    @rule(age=st.integers(0, 2), fault=FAULTS)
    def forget_manifest(self, age: int, fault: Fault | None) -> None:
        manifest, leaves = self.manifests[-1 - age % len(self.manifests)]

        def effect(model: Model) -> None:
            if model.manifests.get(manifest.nickname) == leaves:
                model.forget_manifest(manifest.nickname)
            else:  # it was replaced or never stored, so at most its own content goes
                held = list(itertools.chain(*model.manifests.values()))
                own = [
                    leaf for leaf in leaves if leaf not in held and model.values.get(leaf.reference) == leaf
                ]
                model.optional.update(leaf.reference for leaf in own)

        self.insist(lambda: self.memory.forget(manifest, missing_ok=True).wait(), effect, fault)

    @precondition(lambda self: len(self.entries) > 6)
    @rule()
    def forget_everything(self) -> None:
        manifests = [manifest for manifest, _ in reversed(self.manifests)]
        for entry in (*manifests, "a", "b", CHOSEN_UUID, *sorted(self.memorized_again)):
            self.memory.forget(entry, missing_ok=True).wait()
        self.subject.pool.remove_expired()
        assert set(self.subject.pool.keys(include_index=True)) <= {"laila@expiry"}
        self.model, self.entries, self.manifests = Model(), {}, []


@contextlib.contextmanager
def opened(kind: str, directory: Path) -> Iterator[Subject]:
    with contextlib.ExitStack() as stack:
        proxy = other = None
        if kind in SERVED:
            pool_class, server_class = SERVED[kind]
            server = (
                shared_server()
                if kind == "s3"
                else stack.enter_context(contextlib.closing(started(server_class)))
            )
            proxy = stack.enter_context(LossyProxy(server.port))
            other = stack.enter_context(pool_class(server.url, pool="model"))
            pool = pool_class(server.url.replace(f":{server.port}", f":{proxy.port}"), pool="model")
        else:
            pool = LOCAL[kind](directory / "pool")
        stack.enter_context(pool)
        memory, _ = stack.enter_context(node("owner"))
        memory.memory.alpha_pool = pool
        if kind == "relay":
            (relay, listener), (caller, _) = (
                stack.enter_context(node("relay")),
                stack.enter_context(node("caller")),
            )
            for policy in (memory, caller):
                policy.add_peer(f"127.0.0.1:{listener.port}", SECRET)
            memory = caller.peers[relay.global_id].at(memory.global_id)
        yield Subject(pool, memory, proxy, other)


LOCAL: dict[str, Callable[[Path], Pool]] = {
    "memory": lambda path: MemoryPool(),
    "files": FilesystemPool,
    "sqlite": SqlitePool,
    "replicas": lambda path: laila.ReplicatedPool([path / name for name in "abc"]),
    "relay": SqlitePool,
}
SERVED = {
    "redis": (RedisPool, RedisServer),
    "postgres": (PostgresPool, DurablePostgresServer),
    "s3": (S3Pool, None),
}


@pytest.mark.parametrize(
    ("kind", "sequences"),
    [
        ("memory", 40),
        ("files", 15),
        ("sqlite", 10),
        ("replicas", 4),
        ("relay", 8),
        pytest.param("redis", 5, marks=pytest.mark.real),
        pytest.param("postgres", 4, marks=pytest.mark.real),
        pytest.param("s3", 1, marks=[pytest.mark.real, pytest.mark.thorough, pytest.mark.xdist_group("s3")]),
    ],
)
@pytest.mark.thorough(but=["memory", "replicas"])
def test_a_pool_follows_the_model(
    kind: str, sequences: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_index, "LEASE", 0.0)  # a failed call may leave its lock behind
    count = int(os.environ.get("LAILA_TEST_SEEDS", amount(sequences, 10 * sequences)))
    effort = settings(
        max_examples=count,
        report_multiple_bugs=False,
        stateful_step_count=20,
        suppress_health_check=list(HealthCheck),
    )
    with opened(kind, tmp_path) as subject:
        run_state_machine_as_test(lambda: Calls(subject), settings=effort)


@pytest.mark.real
def test_the_reply_to_the_first_write_of_a_pool_may_be_lost(tmp_path: Path) -> None:
    with opened("redis", tmp_path) as subject:
        Calls(subject).lose_a_reply_while_another_program_writes("a")
        assert subject.memory.remember("a").data == 1


def test_a_call_that_is_refused_after_its_first_change_says_that_it_may_have_run(tmp_path: Path) -> None:
    with opened("memory", tmp_path) as subject:
        subject.memory.memorize(laila.variable(1, nickname="a", history=2)).wait()
        subject.fault = Fault(WRITES, skip=1, count=1, lost=False)
        with pytest.raises(StorageError) as caught:
            subject.memory.forget("a").wait()
        assert caught.value.executed == "maybe"
