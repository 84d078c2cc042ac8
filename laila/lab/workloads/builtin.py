"""The built-in workloads. docs/reference/workloads.md describes what each of them checks."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from laila.errors import BadConfig
from laila.lab.checkers import (
    atomic,
    convergence,
    critical_section,
    integrity,
    locks,
    peering,
    sessions,
    sets,
    swaps,
)
from laila.lab.checkers.locks import SHARED
from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Judgement, Verdict
from laila.lab.checkers.wing_gong import Bounds
from laila.lab.workloads.base import ClientId, Invocation, Keyed, Script, Workload


def unique(client_id: ClientId, sequence: int) -> str:
    """Return a string that is unique to this client and sequence number."""
    return f"{client_id.name}.{client_id.incarnation}.{sequence}"


_LIMITS: Mapping[str, tuple[float, float]] = {
    **dict.fromkeys(("keys", "most", "points", "steps", "length", "total", "amount"), (1, math.inf)),
    "accounts": (2, 10_000),
    **dict.fromkeys(("every", "seconds", "swaps", "within"), (0.001, math.inf)),
    **dict.fromkeys(("removals", "deletes", "shared"), (0, 0.999)),
    "ratio": (0.001, 0.999),
}
"""The minimum and maximum of each option. All other options must be non-negative."""


class Limited(Workload):
    """A workload whose options have limits."""

    def __post_init__(self) -> None:
        """Raise BadConfig if an option is out of range."""
        for name, value in self.settings().items():
            minimum, maximum = _LIMITS.get(name, (0, math.inf))
            if isinstance(value, int | float) and not minimum <= value <= maximum:
                raise BadConfig(
                    f"{self.name}: {name} must be between {minimum:.10g} and {maximum:.10g}, not {value:.10g}"
                )


FAST_WRITE = 0.05
"""A write that takes at most this many seconds is not followed by extra reads."""


@dataclass
class RegisterWorkload(Limited, Keyed):
    """A workload on a few registers. They are written during setup, because a short run might never write some."""

    keys: int = 4
    """The number of keys; small, so that clients compete for them."""
    pause: float = 0.02
    """The maximum pause between a client's operations, in seconds."""

    @property
    def key_names(self) -> list[str]:
        return [f"{self.prefix}{self.name}-{number}" for number in range(self.keys)]

    def setup(self, client_id: ClientId) -> Script:
        for key in self.key_names:
            yield Invocation("write", key, self.value(f"{unique(client_id, 0)}-opening-{key}"))

    def finish(self, client_id: ClientId) -> Script:
        for key in self.key_names:
            yield Invocation("read", key)

    def value(self, text: str) -> str:
        """Return the value to store for this string."""
        return text


@dataclass
class Register(RegisterWorkload):
    """Clients read and write a few keys. Could a single copy have returned every result?

    Every value is unique and carries a checksum. Each client picks its operations and pauses independently, so writes
    arrive steadily. After an error, a client reads all keys as soon as it succeeds again, because new writes would hide
    lost ones.
    """

    ratio: float = 0.25
    """The fraction of writes; the rest are reads."""
    size: int = 64
    """The maximum length of a value, in addition to its writer's name and its checksum."""
    watch: int = 40
    """The maximum number of reads after a slow write, to catch values that appear and vanish while other clients write.
    """

    name: ClassVar[str] = "register"
    summary: ClassVar[str] = "reads and writes are linearizable, and no corrupt value is read"
    ops: ClassVar[tuple[str, ...]] = ("read", "write")

    def value(self, text: str) -> str:
        return integrity.with_checksum(f"{text}:")

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        key_names = self.key_names
        sequence = 0
        succeeded = False
        while True:
            key = rng.choice(key_names)
            pause = rng.uniform(0, self.pause)
            if rng.random() < self.ratio or (self.full_speed and succeeded):
                sequence += 1
                value = integrity.with_checksum(
                    unique(client_id, sequence) + ":" + "x" * rng.randint(0, self.size)
                )
                done = yield Invocation("write", key, value, pause=pause)
            else:
                done = yield Invocation("read", key, pause=pause)
            if done.ok and not succeeded:
                yield from self.finish(client_id)  # reads all keys
            elif done.ok and done.op == "write":
                yield from self._watch(done)
            succeeded = done.ok

    def _watch(self, write: Op) -> Script:
        """Read for as long as a slow write took. Otherwise all clients would soon be waiting on writes."""
        last = write
        until = write.end + (write.end - write.start) - FAST_WRITE
        for key in itertools.islice(itertools.cycle(self.key_names), self.watch):
            if last.end >= until or self.full_speed:
                return
            last = yield Invocation("read", key, pause=self.pause / 2)

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return [*atomic.judge_all(ops), integrity.judge(ops)]


_OPERATIONS_FOR_A_SWAP = 100
"""The number of operations on a key after which the lack of a successful swap is not chance."""


@dataclass
class Swap(RegisterWorkload):
    """Many clients compare-and-set a few keys. Each swap must replace the current value, and only one may do so.

    A client reads a value and swaps it for a new one; sometimes it writes without reading.
    """

    writes: float = 0.1
    """The fraction of plain writes."""
    deletes: float = 0.0
    """The fraction of plain writes that delete the key, by writing None. Swaps may then expect None."""
    swaps: float = 0.5
    """The fraction of swaps; the rest are reads."""
    seconds: float = 20.0
    """Seconds that the checker may search for a valid order of one key's operations."""
    points: int = 1_000_000
    """The maximum number of search states that the checker may visit; each takes about 300 bytes."""

    name: ClassVar[str] = "cas"
    summary: ClassVar[str] = "compare-and-set is linearizable"
    ops: ClassVar[tuple[str, ...]] = ("read", "write", "cas")

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.writes + self.swaps >= 1:
            raise BadConfig("cas: writes and swaps must add up to less than 1, to leave room for reads")

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        known: dict[str, Any] = {}
        key_names = self.key_names
        sequence = 0
        while True:
            key = rng.choice(key_names)
            roll = rng.random()
            pause = rng.uniform(0, self.pause)
            sequence += 1
            if roll < self.writes:
                value = None if roll < self.writes * self.deletes else unique(client_id, sequence)
                done = yield Invocation("write", key, value, pause=pause)
                if done.ok:
                    known[key] = done.value
            elif (
                roll < self.writes + self.swaps and key in known and (self.deletes or known[key] is not None)
            ):
                done = yield Invocation("cas", key, [known[key], unique(client_id, sequence)], pause=pause)
                if done.ok and done.result is True:
                    known[key] = done.value[1]
                else:
                    known.pop(key)  # another client was faster: read again
            else:
                done = yield Invocation("read", key, pause=pause)
                if done.ok:
                    known[key] = done.result

    def needs_more(self, ops: Sequence[Op]) -> bool:
        """Return whether a key still needs a successful swap.

        A key without a successful swap has no verdict, which in a short trial may be only chance.
        """
        swapped = {op.key for op in ops if op.op == "cas" and op.ok and op.result is True}
        return len(swapped) < self.keys and len(ops) < _OPERATIONS_FOR_A_SWAP * self.keys

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return swaps.judge_all(ops, Bounds(self.seconds, self.points))


@dataclass
class LockWorkload(Limited, Keyed):
    """Many clients compete for a few locks: one holder at a time, increasing tokens, and no lost update under a lock.

    A client acquires a lock, reads a counter, writes the next number, and releases the lock. With a shared hold it
    only reads.
    """

    keys: int = 1
    wait: float = 5.0
    """Seconds that a client waits for a lock. If it does not get the lock in time, that is a refusal."""
    hold: float = 0.04
    """The maximum hold time in seconds, in addition to the time for reading and writing."""
    pause: float = 0.07
    """The maximum pause between a release and the next request, in seconds."""
    shared: float = 0.0
    """The fraction of shared holds, if the lock has them: several readers, or one holder."""
    waits: int = 1
    """How many times clients must have waited for each other before there is a verdict."""
    lease: float = 0.0
    """Seconds after which a holder loses the lock; 0 means never."""
    counter: bool = True
    """Whether to increment a counter under the lock, if the client can read and write."""
    fenced: bool = False
    """Whether the counter's store refuses writes with an old token."""
    seconds: float = 20.0
    """Seconds that the checker may search for a valid order."""
    points: int = 1_000_000
    """The maximum number of search states that the checker may visit; each takes about 300 bytes."""

    name: ClassVar[str] = "lock"
    summary: ClassVar[str] = "locks are exclusive, and their tokens increase"
    ops: ClassVar[tuple[str, ...]] = ("acquire", "release")
    optional_ops: ClassVar[tuple[str, ...]] = ("read", "write")

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        counting = self.counter and self.offers(*self.optional_ops)
        sequence = 0
        while True:
            sequence += 1
            key = f"{self.prefix}lock-{rng.randrange(self.keys)}"
            kind = SHARED if rng.random() < self.shared else None
            fields = {"wait": self.wait, **({SHARED: True} if kind else {})}
            pause = rng.uniform(0, self.pause)
            hold = rng.uniform(0, self.hold)
            # 5 s more than the wait, so that the response arrives in time
            got = yield Invocation("acquire", key, kind, self.wait + 5.0, fields, pause)
            if got.ok:
                if counting and kind:
                    yield Invocation("read", f"{key}-counter")
                elif counting:
                    yield from _count(f"{key}-counter", unique(client_id, sequence), got.result, hold / 2)
                yield Invocation("release", key, pause=hold / 2 if counting else hold)

    def finish(self, client_id: ClientId) -> Script:
        """Read the counters. No client holds a lock to write them any more."""
        for number in range(self.keys if self.counter and self.offers(*self.optional_ops) else 0):
            yield Invocation("read", f"{self.prefix}lock-{number}-counter")

    def needs_more(self, ops: Sequence[Op]) -> bool:
        return any(
            0 < locks.count_waits(history) < self.waits
            for history in locks.holds_by_lock(ops, self.lease).values()
        )

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        held = locks.judge_all(ops, self.lease, Bounds(self.seconds, self.points), self.waits)
        return held + critical_section.judge_all(ops, self.fenced, self.lease > 0)


def _count(key: str, mark: str, token: Any, pause: float) -> Script:
    """Read the counter and write the next number, with the token of the hold."""
    read = yield Invocation("read", key)
    if read.ok:
        value = f"{_number(read.result) + 1}:{mark}"
        yield Invocation("write", key, value, fields={"token": token}, pause=pause)


def _number(value: Any) -> int:
    """The counter's number. Any other value counts as 0, and the checker reports it."""
    head = str(value).partition(":")[0]
    return int(head) if head.isdecimal() else 0


@dataclass
class GrowSet(Limited, Keyed):
    """Many clients change one set: acknowledged elements stay, removed ones never return.

    Each client adds unique elements, lists all elements, and removes some of its own where that is offered. The
    history keeps every list, so pauses grow with the square of the set's size, which lets a run last for hours.
    """

    ratio: float = 0.8
    """The fraction of additions among the operations."""
    most: int = 10_000
    """The maximum number of elements that one client adds. It also stops once it lists this many for each client."""
    removals: float = 0.1
    """The fraction of removals among the changes."""
    pause: float = 0.03
    """The maximum pause between a client's operations, in seconds."""

    name: ClassVar[str] = "set"
    summary: ClassVar[str] = "lists contain every acknowledged addition and no removed element"
    ops: ClassVar[tuple[str, ...]] = ("add", "list")
    optional_ops: ClassVar[tuple[str, ...]] = ("remove",)
    what: ClassVar[str] = "elements"
    noun: ClassVar[str] = "element"

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        added = 0
        size = 0
        key = self.prefix + self.what
        mine: list[str] = []
        while True:
            pause = rng.uniform(0, max(self.pause, (size / 6000) ** 2))  # up to 1 s with 6,000 elements
            # A client that replaces another one counts from zero, so every fault would make the set larger.
            is_full = added >= self.most or size >= self.most * client_id.clients
            if is_full or rng.random() >= self.ratio:
                response = yield Invocation("list", key, pause=pause)
                size = len(response.result) if response.ok else size
            elif mine and self.offers(*self.optional_ops) and rng.random() < self.removals:
                yield Invocation("remove", key, mine.pop(rng.randrange(len(mine))), pause=pause)
            else:
                added += 1
                response = yield Invocation(
                    "add", key, f"{self.noun}-{unique(client_id, added)}", pause=pause
                )
                if response.ok:
                    mine.append(response.value)

    def finish(self, client_id: ClientId) -> Script:
        yield Invocation("list", self.prefix + self.what)

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return sets.judge_all(ops, self.noun)


@dataclass
class Registrations(GrowSet):
    """A set of agents: `add` registers one, `list` returns the names of all registered agents."""

    name: ClassVar[str] = "registrations"
    summary: ClassVar[str] = "no acknowledged registration is lost"
    what: ClassVar[str] = "agents"
    noun: ClassVar[str] = "agent"


INCARNATION_STRIDE = 1_000_000
"""A writer that replaces another one starts at the next multiple of this number."""


@dataclass
class Sessions(Limited, Keyed):
    """Each key has one writer, which counts up. No client's reads go backwards, and each reads its own writes.

    The first client on each node writes its own key; all clients read all keys.
    """

    ratio: float = 0.4
    """The fraction of writes among the operations of a writer."""
    pause: float = 0.02
    """The maximum pause between a client's operations, in seconds."""

    name: ClassVar[str] = "sessions"
    summary: ClassVar[str] = "reads are monotonic, and each client reads its own writes"
    ops: ClassVar[tuple[str, ...]] = ("read", "write")

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        own = f"{self.prefix}session-{client_id.node}"
        number = client_id.incarnation * INCARNATION_STRIDE
        while True:
            pause = rng.uniform(0, self.pause)
            if client_id.number == 0 and rng.random() < self.ratio:
                number += 1
                yield Invocation("write", own, number, pause=pause)
            else:
                yield Invocation("read", f"{self.prefix}session-{rng.choice(client_id.nodes)}", pause=pause)

    def finish(self, client_id: ClientId) -> Script:
        for node in client_id.nodes:
            yield Invocation("read", f"{self.prefix}session-{node}")

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return sessions.judge_all(ops)


def _poll_until(request: Invocation, done: Callable[[Op], bool], every: float, within: float) -> Script:
    """Repeat the request every `every` seconds until `done`, for at most `within` seconds."""
    response = yield request
    first = response
    while not done(response) and response.start - first.start < within:
        response = yield replace(request, pause=every)


@dataclass
class Peering(Limited):
    """Every node is polled for its peers. Both ends of a link must agree, and all links must be up at the end.

    One client per node is enough; more clients just poll more often.
    """

    every: float = 0.2
    """Seconds between two requests."""
    grace: float = 10.0
    """Seconds for which only one end of a link may list the other."""
    within: float = 30.0
    """Seconds at the end in which every node must list all others."""

    name: ClassVar[str] = "peering"
    summary: ClassVar[str] = "both ends of every link agree, and every link is up at the end"
    ops: ClassVar[tuple[str, ...]] = ("peers",)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.grace < 2 * self.every:
            raise BadConfig("peering: grace must be at least twice as long as every")

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        while True:
            yield Invocation("peers", peering.DURING, pause=self.every * rng.uniform(0.75, 1.25))

    def finish(self, client_id: ClientId) -> Script:
        others = {node for node in client_id.nodes if node != client_id.node}
        yield from _poll_until(
            Invocation("peers", peering.CLOSING),
            lambda seen: seen.ok and others <= set(seen.result),
            self.every,
            self.within,
        )

    def needs_more(self, ops: Sequence[Op]) -> bool:
        """Return whether more polls are needed.

        Both ends of every link must be observed for longer than `grace`, unless a node stays down.
        """
        watched = ops[-1].start - ops[0].start if ops else 0.0
        latest = {op.node: op for op in ops}.values()
        do_all_answer = len(latest) > 1 and all(
            op.ok and ops[-1].start - op.start < self.grace for op in latest
        )
        is_worth_waiting = watched < 4 * self.grace or do_all_answer
        return is_worth_waiting and self.judge(ops)[0].verdict is Verdict.UNKNOWN

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return peering.judge(ops, self.grace)


@dataclass
class Convergence(Limited, Keyed):
    """Clients write the same keys during faults; after all faults are healed, all nodes must hold the same versions.

    At the end each client asks its own node for the digests, until all are equal.
    """

    keys: int = 16
    within: float = 60.0
    """Seconds in which all nodes must converge, after all faults are healed."""
    every: float = 0.25
    """Seconds between two requests."""
    pause: float = 0.06
    """The maximum pause between a client's writes, in seconds."""

    name: ClassVar[str] = "convergence"
    summary: ClassVar[str] = "all nodes converge once all faults are healed"
    ops: ClassVar[tuple[str, ...]] = ("write", "digest")

    def __post_init__(self) -> None:
        super().__post_init__()
        self._last: dict[str, Any] = {}

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        sequence = 0
        while True:
            sequence += 1
            key = f"{self.prefix}converge-{rng.randrange(self.keys)}"
            yield Invocation("write", key, unique(client_id, sequence), pause=rng.uniform(0, self.pause))

    def finish(self, client_id: ClientId) -> Script:
        """Ask for digests until all nodes are equal. The clients share their responses, so all stop together."""

        def equal(response: Op) -> bool:
            if response.ok:
                self._last[client_id.node] = response.result
            last = [self._last.get(node) for node in client_id.nodes]
            return all(result is not None and result == last[0] for result in last)

        yield from _poll_until(Invocation("digest", "all"), equal, self.every, self.within)

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return [convergence.judge(ops, self.within)]
