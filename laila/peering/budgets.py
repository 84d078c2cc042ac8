"""The memory that a peer's request may take: for its decoded arguments, and for its answer."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait

from laila.codec import Encoded
from laila.codec.msgpack_head import tokens
from laila.entries.keyed_executor import Postponed, leave_workers, may_wait
from laila.errors import Busy, Corrupt, LimitExceeded, ProtocolError
from laila.net.limits import MIB, Limits
from laila.net.transport.memory_budget import MemoryBudget, MemoryClaim
from laila.net.transport.multiplexer import Multiplexer
from laila.net.wire.frames import MAX_INLINE
from laila.system.memory.buffers import MAP_FROM, MemoryReservation, counted, in_memory
from laila.system.runtime.activity import checkpoint

VALUE_COST = 384
"""Bytes of Python objects for each value of a request while it is served, such as an id or a head."""
_TEXT_COPIES = 4
"""The factor by which an id grows in memory.

An id is copied when it is resolved and encoded for a backend, and one wide character makes it this much larger.
"""
_ROW_COST = 1200
"""Bytes of memory for each row of a transaction, as measured."""
_ROW_COPIES = 5
"""How many copies exist of a value that travels in its transaction, as measured."""
_IN_TRANSACTION = 64 * 1024
"""The size of the largest value that travels in its transaction, in bytes."""
_KEY_COPIES = 12
"""How many copies of an id a transaction makes, as measured.

An id is both the key and the label of its row, in the log, the table and each member's message.
"""
_ALLOWANCE = 4 * MIB
"""Bytes that every request may take, so that a small `max_body` still admits a few thousand entries."""
_PACE_INTERVAL = 0.002
_LINK_CHECK_INTERVAL = 0.1
_STEP = 64 * 1024
"""Bytes that a read claims in advance, so that it need not ask again for each small record."""


def decoding_cost(envelope: bytes, buffers: int, limits: Limits) -> int:
    """Estimate the memory for serving a request, beside its body. Raises LimitExceeded and ProtocolError."""
    allowed = 2 * limits.max_body + _ALLOWANCE - len(envelope)
    cost = len(envelope) + VALUE_COST * buffers
    try:
        for count, text in tokens(envelope):
            cost += VALUE_COST * count + _TEXT_COPIES * text
            if cost > allowed:
                raise _too_costly(cost, allowed, limits)
    except Corrupt:
        raise ProtocolError("the other side sent an envelope that is not msgpack") from None
    return cost


def check_transaction(keys: Sequence[str], records: Sequence[Encoded], limits: Limits) -> None:
    """Raise LimitExceeded if one transaction of a replicated pool would need too much memory for these entries."""
    cost = sum(map(_row_cost, records))
    cost += _KEY_COPIES * sum(len(key.encode(errors="replace")) for key in keys)
    if cost > (allowed := 2 * limits.max_body + _ALLOWANCE):
        raise _too_costly(cost, allowed, limits)


def _row_cost(record: Encoded) -> int:
    if (size := record.nbytes) <= _IN_TRANSACTION:
        return _ROW_COST + _ROW_COPIES * size
    return _ROW_COST + len(record.head) + in_memory(record.buffers)


def _too_costly(cost: int, allowed: int, limits: Limits) -> LimitExceeded:
    return LimitExceeded(
        f"the entries and ids of this call need more memory than max_body={limits.max_body} allows: "
        "use several calls, or give the receiver a larger Limits(max_body=…)",
        limit="max_body", allowed=allowed, got=cost,
    )  # fmt: skip


def check_answer(size: int, limits: Limits) -> None:
    if size > limits.max_body:
        raise LimitExceeded(
            f"the answer has more than max_body={limits.max_body} bytes; ask for fewer entries in one call, "
            "or give this node a larger max_body",
            limit="max_body", allowed=limits.max_body, got=size,
        )  # fmt: skip


class AnswerBudget:
    """The memory budget for large answers. A disk pool reads a large record only when there is capacity for it.

    Pools report what they read to `buffers.counted`. From `MAP_FROM` bytes on, a call claims what it reads. If there is
    no capacity, it gives everything back, waits, and starts over: calls that waited with a part could block each other.
    A smaller answer waits only for the earlier ones on its own link, unless the links together have a large backlog.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.memory = MemoryBudget(max(limits.body_budget, limits.max_body))

    def read[T](
        self, link: Multiplexer, pool: str, work: Callable[[], T]
    ) -> tuple[T, MemoryReservation | None]:
        """Return the result of `work`, and a reservation of what it has read. Keep that until the answer has been sent.

        Raises LimitExceeded or Busy. If it would have to wait in a worker, it raises Postponed: a peer that does not
        take its answers must not block the calls of others.
        """
        return _Read(self.memory, self._limits, link, pool).run(work)


class _Read:
    """Counts the bytes that one call reads, also in helper threads. Without a deadline, its thread must not wait."""

    def __init__(self, memory: MemoryBudget, limits: Limits, link: Multiplexer, pool: str) -> None:
        self._memory = memory
        self._limits = limits
        self._link = link
        self._pool = pool
        self._deadline = time.monotonic() + limits.request_timeout if may_wait() else None
        self._lock = threading.Lock()
        self._size = 0
        self._needed = 0
        self._claimed = 0
        self._claim: MemoryClaim | None = None
        self._ended = False

    def run[T](self, work: Callable[[], T]) -> tuple[T, MemoryReservation | None]:
        kept = 0
        try:
            result = self._repeat(work)
            kept = self._size
        finally:
            with self._lock:
                self._ended = True  # a helper thread may outlive a read that has failed
            if self._claim is not None:
                self._memory.resize(self._claim, kept)
        if self._claim is not None:
            return result, self._link.reservation_of(self._claim)
        return result, MemoryReservation(unclaimed=kept)

    def _repeat[T](self, work: Callable[[], T]) -> T:
        while True:
            try:
                with counted(self._count):
                    return work()
            except Postponed:
                if self._deadline is None:
                    raise
            with self._lock:
                self._size = 0
                if self._claim is not None:
                    self._claim.release()
                # Doubling keeps the number of attempts small.
                self._needed = min(2 * self._needed, self._limits.max_body)
                self._claim = self._wait_for_capacity(self._deadline)
                self._claimed = self._needed

    def _count(self, size: int | None) -> None:
        if size is None:
            leave_workers()
            return
        with self._lock:
            if self._ended:
                return
            total = self._size + size
            check_answer(total, self._limits)
            must_claim = total >= MAP_FROM or (total > MAX_INLINE and self._link.budgets.backlogs.crowded)
            if must_claim and total > self._claimed:
                self._grow(total + _STEP)
                self._claimed = self._needed
            elif self._claim is None and self._size <= MAX_INLINE < total:
                self._keep_pace()
            self._size = total

    def _grow(self, size: int) -> None:
        self._needed = size
        if self._claim is not None:
            if not self._memory.resize(self._claim, size):
                raise Postponed
        elif self._deadline is not None:
            self._claim = self._wait_for_capacity(self._deadline)
        else:
            self._claim = self._memory.take(size, self._link, self._pool)
            if self._claim is None:
                raise Postponed

    def _wait_for_capacity(self, deadline: float) -> MemoryClaim:
        granted: Future[MemoryClaim] = Future()
        gave_up = threading.Event()

        def use(claim: MemoryClaim) -> bool:
            if awaited := granted.set_running_or_notify_cancel():
                granted.set_result(claim)
            return awaited

        self._memory.ask(self._needed, self._link, self._pool, use, lambda: not gave_up.is_set())
        while not granted.done() and not self._link.closed and time.monotonic() < deadline:
            wait([granted], _LINK_CHECK_INTERVAL)
        if not granted.cancel():
            return granted.result()
        gave_up.set()
        self._memory.serve()
        raise Busy("this node has no memory for large answers now; try again later")

    def _keep_pace(self) -> None:
        allowed = self._limits.outbox // 4
        while sum(min(body.left, MAP_FROM) for body in self._link.unsent_answers()) > allowed:
            if self._deadline is None:
                raise Postponed
            if time.monotonic() > self._deadline:
                raise Busy("too many answers are waiting for this link; read those first")
            checkpoint()
            time.sleep(_PACE_INTERVAL)
