"""The workload for message queues."""

from __future__ import annotations

import random
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import ClassVar

from laila.lab.checkers import queues
from laila.lab.checkers.operations import Op, hashable
from laila.lab.checkers.verdict import Judgement
from laila.lab.workloads.base import ClientId, Invocation, Keyed, Script
from laila.lab.workloads.builtin import Limited, unique

_RETRY_INTERVAL = 0.1
"""Seconds to wait before polling an empty queue again at the end."""
BACKLOG = 32
"""Messages that are enqueued first. A queue that is empty when a fault begins cannot show that it keeps messages."""


@dataclass
class MessageQueue(Limited, Keyed):
    """Clients enqueue and dequeue messages, then drain the queue. No message may be lost or delivered twice."""

    ratio: float = 0.55
    """The fraction of enqueues. More than half, so that the queue holds messages when a fault begins."""
    redelivery: bool = False
    """Whether the queue delivers at least once: a message may arrive twice, and an unanswered dequeue loses none."""
    within: float = 5.0
    """Seconds at the end for which a client waits for the next missing message."""
    pause: float = 0.02
    """The maximum pause between a client's operations, in seconds."""

    name: ClassVar[str] = "queue"
    summary: ClassVar[str] = (
        "every acknowledged message is delivered, and only once unless redelivery is allowed"
    )
    ops: ClassVar[tuple[str, ...]] = ("enqueue", "dequeue")

    def __post_init__(self) -> None:
        super().__post_init__()
        self._acknowledged: set[Hashable] = set()
        self._delivered: set[Hashable] = set()

    def setup(self, client_id: ClientId) -> Script:
        for sequence in range(BACKLOG):
            message = f"{unique(client_id, sequence)}-opening"
            yield Invocation("enqueue", self.prefix + self.name, message)
            self._acknowledged.add(message)  # the setup continues only after a success

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        key = self.prefix + self.name
        sequence = 0
        while True:
            pause = rng.uniform(0, self.pause)
            sequence += 1
            if rng.random() < self.ratio:
                done = yield Invocation("enqueue", key, unique(client_id, sequence), pause=pause)
                if done.ok:
                    self._acknowledged.add(done.value)
            else:
                done = yield Invocation("dequeue", key, pause=pause)
                self._delivered.add(hashable(done.result))

    def finish(self, client_id: ClientId) -> Script:
        """Dequeue until the queue is empty and nothing is missing, or nothing missing arrives for `within` seconds."""
        done = yield Invocation("dequeue", self.prefix + self.name)
        progress = done
        while True:
            message = hashable(done.result)
            if message in self._acknowledged and message not in self._delivered:
                progress = done
            self._delivered.add(message)
            complete = message is None and self._acknowledged <= self._delivered
            if complete or done.start - progress.end > self.within:
                return
            done = yield Invocation("dequeue", done.key, pause=_RETRY_INTERVAL if message is None else 0.0)

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return queues.judge_all(ops, self.redelivery, self.within)
