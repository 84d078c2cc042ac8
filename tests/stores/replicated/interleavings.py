"""A model checker for the real proposer, register and acceptor, on three replicas of one entry.

A client is a deterministic function of the answers to its rounds, so it is replayed up to its next round, and needs no
thread. A round reaches any two replicas, one step each, in any order with the steps of other clients. Every state is
also judged as if all unfinished clients had died there: a last reader asks each quorum, and the results must be
linearizable, version numbers included, which exposes a write that took effect twice.
"""

from __future__ import annotations

import contextlib
import functools
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations, islice
from types import SimpleNamespace
from typing import Any, NamedTuple

from laila.artifacts import TrustSet
from laila.errors import StorageError
from laila.stores.replicated.model.ballots import NO_PROMISE, Grant, NameAcceptor, Promise
from laila.stores.replicated.model.configuration import Configuration, Member
from laila.stores.replicated.model.quorum_call import Responses
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import VersionInfo
from laila.stores.replicated.register.entry_writes import EntryWrite, WriterId, payload_of
from laila.stores.replicated.register.proposer import VersionProposer
from laila.stores.replicated.register.quorum_register import QuorumRegister

NAME, IDS = "entry:key", "abc"
VIEW = Configuration("store", 1, tuple(Member(id, id) for id in IDS))
TIMEOUTS = Timeouts(clock=SimpleNamespace(now=lambda: 1.0), preferred_quorum=0.0)
TRUST = TrustSet()


class Op(NamedTuple):
    """A read, or a write of a value (None deletes), perhaps only over the version with the number `over`."""

    writes: bool = False
    value: bytes | None = None
    over: int | None = None


READ = Op()


class Disk(NamedTuple):
    info: VersionInfo | None = None
    data: bytes = b""
    promise: Promise = NO_PROMISE


class Acceptor:
    """A replica with the real acceptor. `between()` is called before each access to the disk."""

    def __init__(self, disk: Disk, between: Callable[[], None] = lambda: None) -> None:
        self.disk, self.between = disk, between
        self.rules = NameAcceptor(self, self._stored, lambda: True)
        self.promise = self.rules.promise

    def _stored(self, names: Sequence[str], number: int) -> list[VersionInfo | None]:
        self.between()
        return [self.disk.info]

    def read(self, names: Sequence[str]) -> list[Promise]:
        return [self.disk.promise]

    def update(self, names: Sequence[str], change: Callable[[str, Promise], Promise]) -> None:
        self.between()
        self.disk = self.disk._replace(promise=change(NAME, self.disk.promise))

    def stat(self, names: Sequence[str], number: int) -> list[VersionInfo | None]:
        return self.rules.judged(names, [self.disk.info])

    def fetch(self, name: str, number: int) -> VersionFile | None:
        return self.rules.judged_copy(self.disk.info and VersionFile(NAME, self.disk.info, self.disk.data))

    def look_up(self, names: Sequence[str], number: int) -> list[VersionFile | None]:
        return [self.fetch(NAME, number)]

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        (copy,) = copies
        self.disk = stored(self.disk, copy.info, bytes(copy.read(0, copy.size)))
        return self.rules.judged_puts(copies, [self.disk.info])


def stored(disk: Disk, info: VersionInfo | None, data: bytes) -> Disk:
    newer = info is not None and (disk.info is None or disk.info.tag < info.tag)
    return disk._replace(info=info, data=data) if newer else disk


@functools.cache
def _interned(value: Any) -> Any:
    """Return one object for all equal values. Its id is much faster to hash and compare than its fields."""
    return value


@dataclass(frozen=True)
class Answer:
    """A replica's answer. Unlike the value, the key tells preempted versions from others."""

    key: int
    value: Any = field(compare=False)


def _serial(value: object) -> int:
    return id(_interned(value))


def _key(value: Any) -> object:
    if isinstance(value, list | Grant):
        return tuple(map(_key, value))
    info = value.info if isinstance(value, VersionFile) else value
    return (info.tag, info.preempted) if isinstance(info, VersionInfo) else info


Answers = frozenset[tuple[str, Answer]]


@functools.cache
def _by_replica(answers: Answers) -> tuple[int, ...]:
    keys = {id: answer.key for id, answer in answers}
    return tuple(keys.get(id, 0) for id in IDS)


class _Suspended(BaseException):
    """The replayed client has reached a round without answers."""


class _Stub:
    def __init__(self, respond: Callable[..., Any]) -> None:
        self._respond = respond

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return functools.partial(self._respond, method)


class Client:
    """A client after some rounds: the `results` of its finished operations, and the `requests` of its next round."""

    def __init__(self, ops: Sequence[Op], number: int, rounds: tuple[Answers, ...] = ()) -> None:
        self.ops, self.rounds = ops, rounds
        self.heard = [tuple(_by_replica(answers)[at] for answers in rounds) for at in range(len(IDS))]
        self.results: list[object] = []
        self.requests: dict[str, tuple[str, tuple[Any, ...]]] = {}
        self.after = functools.cache(lambda answers: Client(ops, number, (*rounds, answers)))
        self.deliver = functools.cache(self._deliver)
        self._unplayed = list(rounds)
        with contextlib.suppress(_Suspended):
            self._replay(WriterId(number.to_bytes(8)))

    def _deliver(self, id: str, disk: Disk) -> tuple[Disk, Answer]:
        acceptor, (method, arguments) = Acceptor(disk), self.requests[id]
        value = getattr(acceptor, method)(*arguments)
        return _interned(acceptor.disk), Answer(_serial(_key(value)), value)

    def _replay(self, writer: WriterId) -> None:
        replicas = dict.fromkeys(IDS, SimpleNamespace(remote=True, makes_promises=True))
        members = SimpleNamespace(
            replicas=SimpleNamespace(ask=self._ask, by_id=replicas),
            view=VIEW,
            trust=TRUST,
            timeout=1.0,
            timeouts=TIMEOUTS,
            rebuilding=lambda id: False,
            verify_identity=lambda *_: None,
        )
        proposer, limit = VersionProposer(QuorumRegister(members)), TimeLimit(1.0, TIMEOUTS)
        for op in self.ops:
            if op.writes:
                condition = functools.partial(_is_number, op.over)
                info = proposer.write(
                    NAME, EntryWrite(NAME, op.value and [op.value], condition, writer), limit
                )
                self.results.append(info and info.sequence)
            else:
                copy = proposer.register.read(NAME, limit)
                self.results.append(
                    (copy.info.sequence, bytes(payload_of(copy)) or None) if copy else (0, None)
                )

    def _ask(
        self, ids: Iterable[str], call: Callable[..., Any], limit: object, *_: Any, **__: Any
    ) -> Responses[Any]:
        if not isinstance(limit, TimeLimit):  # a read repair, which `background` covers
            return Responses()
        if self._unplayed:
            answers = dict(self._unplayed.pop(0))
            got = {id: call(id, _Stub(lambda *_, id=id: answers[id].value)) for id in sorted(answers)}
            return Responses(got, {id: StorageError("lost") for id in ids if id not in got})
        for id in sorted(ids):
            with contextlib.suppress(_Suspended):
                call(id, _Stub(functools.partial(self._record, id)))
        raise _Suspended

    def _record(self, id: str, method: str, *arguments: Any) -> None:
        self.requests[id] = method, arguments
        raise _Suspended


def _is_number(number: int | None, current: VersionInfo | None) -> bool:
    return number in (None, current.sequence if current else 0)


class Running(NamedTuple):
    client: Client
    answers: Answers = frozenset()
    began: tuple[tuple[int, ...], ...] = ()
    """For each operation that has begun, how many each client had finished by then."""


@dataclass(frozen=True, slots=True)
class State:
    disks: tuple[Disk, ...]
    running: tuple[Running, ...]

    def key(self) -> object:
        """Return what is equal for states that differ only in which replica is which."""
        columns: list[Iterable[object]] = [map(id, self.disks)]
        for client, answers, _ in self.running:
            columns += client.heard, _by_replica(answers)
        return *sorted(zip(*columns, strict=True)), *(running.began for running in self.running)

    def steps(self, index: int) -> Iterator[State]:
        """Yield the states after one request of this client has been answered."""
        client, answers, began = self.running[index]
        if len(began) == len(client.results):
            began += (tuple(len(other.client.results) for other in self.running),)
        for id in sorted(client.requests.keys() - dict(answers).keys()):
            disk, answer = client.deliver(id, self.disks[IDS.index(id)])
            now = Running(client, answers | {(id, answer)}, began)
            if len(now.answers) >= len(client.requests) - 1:
                now = Running(client.after(now.answers), frozenset(), began)
            yield State(_with(self.disks, IDS.index(id), disk), _with(self.running, index, now))

    def background(self, earlier: Sequence[Client], rng: random.Random) -> State:
        """Return the state after a repair, or after a late or duplicated request of an `earlier` round."""
        at, client, source = rng.randrange(3), rng.choice(earlier), rng.choice(self.disks)
        if IDS[at] in client.requests and rng.random() < 0.5:
            disk = client.deliver(IDS[at], self.disks[at])[0]
        else:
            disk = _interned(stored(self.disks[at], source.info, source.data))
        return replace(self, disks=_with(self.disks, at, disk))


def _with(values: tuple[Any, ...], index: int, value: Any) -> tuple[Any, ...]:
    return (*values[:index], value, *values[index + 1 :])


class Checker:
    """Explores the runs of these clients. Raises AssertionError at the first state that is not linearizable."""

    def __init__(self, *programs: Sequence[Op]) -> None:
        self._programs = programs
        self._start = State(
            (_interned(Disk()),) * 3,
            tuple(Running(Client(ops, number)) for number, ops in enumerate(programs)),
        )
        self._reader = Client([READ], len(programs))
        self._judged = set[object]()
        self._last_read = functools.cache(self._read_quorum)
        self._linearizable = functools.cache(self._search)
        self.outcomes = set[tuple[tuple[object, ...], ...]]()
        """The results of the clients, in all states."""

    def explore(self, rounds: int) -> int:
        """Visit every state in which the clients have had up to this many rounds together. Return their number."""
        seen, stack = {self._start.key()}, [self._start]
        while stack:
            state = stack.pop()
            self._judge(state)
            begun = sum(len(one.client.rounds) + bool(one.answers) for one in state.running)
            for index, one in enumerate(state.running):
                if begun < rounds or one.answers:
                    # The replicas are interchangeable, so the very first round needs to reach only the first two.
                    for after in islice(state.steps(index), 1 if begun == bool(one.answers) else None):
                        if (key := after.key()) not in seen:
                            seen.add(key)
                            stack.append(after)
        return len(seen)

    def walk(self, rng: random.Random, steps: int = 200) -> None:
        """Follow one random run, with repairs and late requests."""
        state, earlier, index = self._start, [], -1
        for _ in range(steps):
            active = [index for index, one in enumerate(state.running) if one.client.requests]
            if not active:
                return
            if rng.random() < 0.3 or index not in active:
                index = rng.choice(active)
            if earlier and rng.random() < 0.2:
                state = state.background(earlier, rng)
            else:
                earlier.append(state.running[index].client)
                state = rng.choice(list(state.steps(index)))
            self._judge(state)

    def _judge(self, state: State) -> None:
        results = tuple(tuple(one.client.results) for one in state.running)
        began = tuple(one.began for one in state.running)
        if (key := (results, began, *map(id, state.disks))) in self._judged:
            return
        self._judged.add(key)
        self.outcomes.add(results)
        for last in set(map(self._last_read, combinations(state.disks, 2))):
            done = (0,) * len(results)
            assert self._linearizable(results, began, last, done, (0, None)), f"{results}, and then {last}"

    def _read_quorum(self, quorum: tuple[Disk, Disk]) -> object:
        """Return what a read finds on these two disks. The replicas are interchangeable, so they are the first two."""
        client, disks = self._reader, dict(zip(IDS[:2], quorum, strict=True))
        while client.requests:
            assert len(client.rounds) < 30, "a read without competitors does not end"
            answers = {}
            for id in client.requests.keys() & disks.keys():
                disks[id], answers[id] = client.deliver(id, disks[id])
            client = client.after(frozenset(answers.items()))
        return client.results[0]

    def _search(self, results: Any, began: Any, last: object, done: tuple[int, ...], register: Any) -> bool:
        """Return whether the operations after the `done` ones have a legal order that ends with `last`."""
        if register == last and all(count >= len(own) for count, own in zip(done, results, strict=True)):
            return True
        for index, at in enumerate(done):
            if at == len(began[index]) or any(map(int.__lt__, done, began[index][at])):
                continue
            op, after, result = self._programs[index][at], register, register
            if op.writes:
                result = register[0] + 1 if op.over in (None, register[0]) else None
                after = register if result is None else (result, op.value)
            if results[index][at : at + 1] in ((), (result,)) and self._linearizable(
                results, began, last, _with(done, index, at + 1), after
            ):
                return True
        return False
