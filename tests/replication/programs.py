"""The programs of a simulation. They use the real `Client`, and check what they are promised."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from blake3 import blake3
from msgspec.structs import replace

from laila.errors import BadValue, Busy, Corrupt, LailaError, LinkError, MixedReplicas, NotLeader, RolledBack
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.replication import timeouts
from laila.replication.admin import Admin
from laila.replication.batch import Batch, Value
from laila.replication.client import Client
from laila.replication.commands import ABSENT, Row
from laila.replication.protocol import Request
from laila.replication.transport import Attempt
from tests.replication.cluster import Cluster, Machine
from tests.replication.invariants import Violation, require
from tests.replication.scheduler import current_thread

KEYS = (b"eplain", b"/published.maif")
LIST = tuple(b"list-%d" % number for number in range(4))
INLINE = 40
"""The largest value that is not a file, in a simulation."""
LARGE = 300


class SimulatedTransport:
    """The `Transport` of a program. Each of its requests takes `slowness` seconds longer."""

    def __init__(self, cluster: Cluster, listed: Sequence[str] = (), slowness: float = 0.0) -> None:
        self._cluster, self._slowness = cluster, slowness
        self.listed, self.store = list(listed or cluster.machines), ""
        self._target = cluster.leader() or cluster.machines[self.listed[0]]

    def to_leader(self, request: Request, deadline: float) -> Any:
        return self._answer(
            partial(self.to_member, self._target.advertised, replace(request, store=self.store), 0)
        )

    def send_ahead(self, request: Request) -> Attempt | None:
        def answer() -> Any:
            if not answers:
                current_thread().wait(waiting.append)
            if isinstance(answers[0], Exception):
                raise answers[0]
            return answers[0]

        def arrived(outcome: Any) -> None:
            answers.append(outcome)
            if waiting:
                waiting.pop()(None)

        if self._slowness:
            return None
        answers: list[Any] = []
        waiting: list[Callable[[Any], None]] = []
        self._cluster.exchange(None, self._target, replace(request, store=self.store), arrived)
        return Attempt(lambda deadline: self._answer(answer), lambda: None)

    def _answer(self, wait: Callable[[], Any]) -> Any:
        cluster = self._cluster
        try:
            return wait()
        except (NotLeader, LinkError, Busy, MixedReplicas) as error:
            latest = cluster.leader() if cluster.chance.random() < 0.7 else None  # it is not always found
            self._target = latest or cluster.chance.choice(list(cluster.machines.values()))
            current_thread().sleep(timeouts.TICK / 4)
            # This network repeats requests, so another copy may have run.
            raise NotLeader(str(error), executed="maybe") from error

    def to_member(self, address: str, request: Request, timeout: float) -> Any:
        thread, cluster = current_thread(), self._cluster
        if self._slowness:
            thread.sleep(self._slowness)
        answer = thread.wait(partial(cluster.exchange, None, cluster.machines[address], request))
        if isinstance(answer, Exception):
            raise answer
        return answer

    def listed_as(self, address: str) -> str:
        return address

    def prepare(self, addresses: Sequence[str]) -> None: ...

    def problems(self) -> dict[str, str]:
        return {}

    def exclusive(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def close(self) -> None: ...


def connect(cluster: Cluster, listed: Sequence[str] = (), slowness: float = 0.0) -> Client:
    return Client(SimulatedTransport(cluster, listed, slowness), timeouts.NO_PROGRESS)


def put(client: Client, values: dict[bytes, bytes], **options: Any) -> int:
    """Write rows in one transaction, and return its revision."""
    batch = Batch()
    for key, value in values.items():
        batch.put(key, Value([value]), **options)
    result = client.commit(batch)
    assert result is not None
    return result.revision


def number_in(row: Row | None) -> int | None:
    return None if row is None else int(bytes(row.value or b"").split()[0])


class Programs:
    """Starts the programs, and keeps what they have done.

    Attributes:
        history: The operations on `KEYS`.
        digests: Those of all values that were written. The other large values are parts of transactions.
        unexpired: For each acknowledged row with a time to live, the simulated time before which it must exist.
    """

    def __init__(self, cluster: Cluster, *, reckless: bool) -> None:
        self._cluster, self._chance, self._reckless = cluster, cluster.chance, reckless
        self.history: list[Op] = []
        self.digests: set[bytes] = set()
        self.unexpired: dict[bytes, float] = {}
        self.stopped = False
        self._numbers = itertools.count(1)

    def start(self) -> None:
        for _ in range(2):
            self.repeat(self._use_a_register)
        others = self._use_a_register, self._use_the_list, self._use_the_list, self._expire, self.back_up
        for work in self._chance.sample(others, 3):
            self.repeat(work)

    def repeat(self, work: Callable[[Client], None]) -> None:
        """Start a program that does this until the faults end."""

        def program() -> None:
            client = connect(self._cluster)
            while not self.stopped:
                self.attempt(partial(work, client))
                current_thread().sleep(self._chance.expovariate(30))

        self._cluster.start_program(program).restart = partial(self.repeat, work)

    def attempt(self, work: Callable[[], object]) -> bool:
        """Return whether work has succeeded. Some errors are violations."""
        try:
            work()
        except Corrupt as error:
            require(self._reckless or self._cluster.invariants.damaged_values, f"a value is lost: {error}")
        except (BadValue, RolledBack) as error:
            raise Violation(f"a valid call was refused: {error!r}") from error
        except LailaError:
            pass
        else:
            self._cluster.counts["operations"] += 1
            return True
        return False

    def value(self, number: int, *, large: bool, salt: bytes = b"") -> bytes:
        data = (b"%d %b" % (number, salt)).ljust(LARGE if large else 0)
        self.digests.add(blake3(data).digest())
        return data

    def new_value(self, *, large: bool) -> bytes:
        return self.value(next(self._numbers), large=large)

    def read(self, client: Client, key: bytes, *, for_update: bool = False) -> Row | None:
        finish = self._begin(client, "read", key, None)
        row = client.get_for_update(key, timeouts.TICK) if for_update else client.get([key])[0]
        finish(number_in(row))
        return row

    def check_expiry(self, client: Client) -> None:
        keys = list(self.unexpired)
        for key, row in zip(keys, client.get(keys, values=False), strict=True):
            early = row is None and self._cluster.now < self.unexpired[key]
            require(self._reckless or not early, "a row has expired early")

    def back_up(self, client: Client) -> None:
        with client.snapshot() as (summary, rows, _):
            count = 0
            for _ in rows:
                count += 1
                current_thread().sleep(self._chance.expovariate(5))
        require(count == sum(rows for rows, _ in summary.totals.values()), "a backup lacks rows")

    def open_alone(self, machine: Machine) -> None:
        """Start a program that lists only this member, which has just lost its disk."""

        def program() -> None:
            admin = Admin(connect(self._cluster, [machine.advertised]))
            while not self.stopped and not (machine.member and machine.member.directory.identity.store):
                with contextlib.suppress(LailaError):
                    require(not admin.create([machine.advertised]), "a second store was created")
                current_thread().sleep(timeouts.TICK)

        self._cluster.start_program(program)

    def _use_a_register(self, client: Client) -> None:
        key, kind = self._chance.choice(KEYS), self._chance.choice(("read", "write", "cas"))
        row = None if kind == "write" else self.read(client, key, for_update=kind == "cas")
        if kind == "read":
            return
        number, batch = next(self._numbers), Batch()
        if kind == "cas":
            batch.require(key, ABSENT if row is None else row.revision)
        batch.put(key, Value([self.value(number, large=self._chance.random() < 0.3)]))
        finish = self._begin(client, kind, key, [number_in(row), number] if kind == "cas" else number)
        position, may_be_repeated = len(self.history) - 1, self._cluster.loss > 0
        try:
            committed = client.commit(batch) is not None
        except LailaError as error:
            # No read may then find its value. Unlike a real link, a lossy network here runs a request twice.
            if getattr(error, "executed", "") == "no" and not may_be_repeated:
                self.history[position] = dataclasses.replace(
                    self.history[position], outcome=FAIL, end=self._cluster.now
                )
            raise
        finish(committed if kind == "cas" else None)

    def _use_the_list(self, client: Client) -> None:
        kind = self._chance.choice(("write", "write", "get", "scan"))
        if kind == "write":
            number, share = next(self._numbers), self._chance.choice((0, 0, 0.5))
            put(
                client,
                {key: self.value(number, large=self._chance.random() < share, salt=key) for key in LIST},
            )
        elif kind == "get":
            require(len(set(map(number_in, client.get(LIST)))) == 1, "a list was read in two states")
        else:
            revisions = client.scan(b"list", lambda row: row.revision)
            require(revisions in ([], revisions[:1] * len(LIST)), "a listing was read in two states")

    def _expire(self, client: Client) -> None:
        key, ttl, began = (
            b"ttl-%d" % next(self._numbers),
            self._chance.choice((0.5, 2.0, 600.0)),
            self._cluster.now,
        )
        put(client, {key: b""}, ttl=ttl)
        self.unexpired[key] = began + ttl
        current_thread().sleep(self._chance.expovariate(2))
        self.check_expiry(client)
        self._outdate(client, key + b"-")

    def _outdate(self, client: Client, prefix: bytes) -> None:
        """Write more rows than a step of expiry removes, with a deadline that has passed by every clock."""
        keys, batch = [prefix + b"%d" % number for number in range(8)], Batch()
        put(client, dict.fromkeys(keys, b""), expires=1.0)
        batch.require(keys[-1], ABSENT)
        finds = self._chance.choice(
            (
                lambda: any(client.get(keys[-1:])),
                lambda: any(client.get(keys)),
                lambda: client.scan(prefix, bool),
                lambda: client.commit(batch) is None,
            )
        )
        require(not finds(), "a row was found after its deadline")
        self._cluster.counts["outdated rows"] += 1

    def _begin(self, client: Client, kind: str, key: bytes, value: Any) -> Callable[[Any], None]:
        """Record an operation as unknown, and return the function that records its result."""
        position, name = len(self.history), f"client-{len(self.history)}"
        record = partial(Op, name, "", kind, key.decode(), value, start=self._cluster.now)
        self.history.append(record(result=None, end=math.inf, outcome=UNKNOWN))

        def finish(result: Any) -> None:
            self.history[position] = record(result=result, end=self._cluster.now, outcome=OK)

        return finish
