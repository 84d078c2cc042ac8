"""The workloads for stores with transactions: lists, whose reads show every dependency, and a bank."""

from __future__ import annotations

import random
import threading
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from laila.errors import BadConfig
from laila.lab.checkers import bank, transactions
from laila.lab.checkers.dependencies import LEVELS
from laila.lab.checkers.operations import UNKNOWN, Op, hashable
from laila.lab.checkers.verdict import Judgement
from laila.lab.workloads.base import ClientId, Invocation, Keyed, Script
from laila.lab.workloads.builtin import Limited

_LISTS_PER_READ = 16
"""Lists that one final transaction reads."""
_RETRY_INTERVAL = 0.1
"""Seconds before a final read is repeated."""


@dataclass
class Transactions(Limited, Keyed):
    """Many clients read and append to a few lists in transactions: does the store provide its isolation level?

    The clients share the numbering of elements, so that each list has 1, 2, 3, …. A new list replaces a full one.
    """

    isolation: str = "serializable"
    """The level that the store promises. The client or the store's configuration must choose it."""
    keys: int = 4
    """The number of lists in use at one time."""
    steps: int = 4
    """The maximum number of reads and appends in a transaction."""
    ratio: float = 0.5
    """The fraction of appends among the steps."""
    length: int = 32
    """The maximum length of a list."""
    within: float = 5.0
    """Seconds at the end in which an acknowledged append must become visible."""
    pause: float = 0.02
    """The maximum pause between a client's transactions, in seconds."""

    name: ClassVar[str] = "transactions"
    summary: ClassVar[str] = (
        "transactions over several lists keep their isolation level, and no append is lost"
    )
    ops: ClassVar[tuple[str, ...]] = ("txn",)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.isolation not in LEVELS:
            raise BadConfig(
                f"transactions: unknown isolation level {self.isolation!r}; choose from {', '.join(LEVELS)}"
            )
        self._lock = threading.Lock()
        self._appends: dict[int, int] = {}
        """The number of appends requested so far for each of the `keys` list slots."""
        self._due: dict[str, set[Hashable]] = {}
        """For every list, the committed elements that no final read has returned."""
        self._unanswered: dict[tuple[str, Hashable], list[tuple[str, Hashable]]] = {}
        """For the key and element of each append without a response, all appends of its transaction."""

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        while True:
            steps = [self._step(rng) for _ in range(rng.randint(1, self.steps))]
            appends = [(key, element) for what, key, element in steps if what == "append"]
            self._unanswered.update(dict.fromkeys(appends, appends))
            done = yield Invocation("txn", transactions.DURING, steps, pause=rng.uniform(0, self.pause))
            for append in appends if done.outcome != UNKNOWN else ():
                del self._unanswered[append]
            if done.ok:
                for key, element in [*appends, *self._seen_committed(done.result)]:
                    self._due[key].add(element)

    def _seen_committed(self, steps: list[list[Any]] | None) -> Iterator[tuple[str, Hashable]]:
        """Yield the appends of unanswered transactions that have committed, as the reads of these steps show."""
        for what, key, elements in steps or ():
            for element in elements if what == "r" and elements else ():
                yield from self._unanswered.get((key, hashable(element)), ())

    def _step(self, rng: random.Random) -> list[Any]:
        place = rng.randrange(self.keys)
        appends = rng.random() < self.ratio
        with self._lock:
            count = self._appends.get(place, 0) + appends
            self._appends[place] = count
            full, element = divmod(max(count - 1, 0), self.length)
            key = f"{self.prefix}list-{full * self.keys + place}"
            self._due.setdefault(key, set())
        return ["append", key, element + 1] if appends else ["r", key, None]

    def finish(self, client_id: ClientId) -> Script:
        """Read all lists through each node. Reread those that lack an append, since most levels allow stale reads."""
        keys = [] if client_id.number else list(self._due)
        pause = 0.0
        since = None
        while keys:
            for at in range(0, len(keys), _LISTS_PER_READ):
                steps = [["r", key, None] for key in keys[at : at + _LISTS_PER_READ]]
                done = yield Invocation("txn", transactions.CLOSING, steps, pause=0.0 if at else pause)
                for _, key, elements in done.result:
                    self._due[key].difference_update([hashable(element) for element in elements or ()])
            since = done.start if since is None else since
            keys = [key for key in keys if self._due[key] and done.start - since < self.within]
            pause = _RETRY_INTERVAL

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return transactions.judge(ops, self.isolation)


@dataclass
class Bank(Limited, Keyed):
    """Many clients move money between a few accounts and read all balances: the total holds, and none is negative."""

    accounts: int = 5
    total: int = 100
    """The money in all accounts together. At the beginning it is spread evenly."""
    amount: int = 10
    """The maximum amount of one transfer."""
    ratio: float = 0.5
    """The fraction of transfers; the rest are reads."""
    pause: float = 0.02
    """The maximum pause between a client's operations, in seconds."""

    name: ClassVar[str] = "bank"
    summary: ClassVar[str] = "transfers between accounts keep the total, and overdraw no account"
    ops: ClassVar[tuple[str, ...]] = ("open", "transfer", "balances")

    def setup(self, client_id: ClientId) -> Script:
        each, rest = divmod(self.total, self.accounts)
        yield Invocation("open", self.prefix + self.name, [each + (n < rest) for n in range(self.accounts)])

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        while True:
            pause = rng.uniform(0, self.pause)
            if rng.random() < self.ratio:
                payer, payee = rng.sample(range(self.accounts), 2)
                transfer = {"from": payer, "to": payee, "amount": rng.randint(1, self.amount)}
                yield Invocation("transfer", self.prefix + self.name, transfer, pause=pause)
            else:
                yield Invocation("balances", self.prefix + self.name, pause=pause)

    def finish(self, client_id: ClientId) -> Script:
        yield Invocation("balances", self.prefix + self.name)

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return bank.judge_all(ops, self.accounts, self.total)
