"""The memory that a peer's request may take: for its decoded arguments, and for its answer."""

from __future__ import annotations

import mmap
import threading
import time
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from laila.codec import Encoded
from laila.codec.msgpack_head import tokens
from laila.errors import Busy, Corrupt, LimitExceeded, ProtocolError
from laila.peering.limits import MIB, Limits
from laila.peering.transport.multiplexer import Multiplexer
from laila.peering.verbs.keyed_executor import Postponed, may_wait
from laila.peering.wire.frames import MAX_INLINE
from laila.system.activity import checkpoint
from laila.system.buffers import MAP_FROM, Lease, counted

VALUE_COST = 384
"""Bytes of Python objects for each value of a request while it is served, such as an id or a head."""
_TEXT_COPIES = 4
"""An id is copied when it is resolved and encoded for a backend, and one wide character makes it this much larger."""
_ROW_COST, _ROW_COPIES, _IN_TRANSACTION = 1600, 5, 64 * 1024
"""Measured: the bytes for each row of a transaction, and the copies of a value that is small enough to be in it."""
_ALLOWANCE = 4 * MIB
"""What every request may take, so that a small `max_body` still admits a few thousand entries."""
_PACE_INTERVAL = 0.002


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


def check_transaction(records: Sequence[Encoded], limits: Limits) -> None:
    """Raise LimitExceeded if one transaction of a replicated pool would need too much memory for these records."""
    sizes = (record.nbytes for record in records)
    cost = sum(_ROW_COST + (_ROW_COPIES * size if size <= _IN_TRANSACTION else size) for size in sizes)
    if cost > (allowed := 2 * limits.max_body + _ALLOWANCE):
        raise _too_costly(cost, allowed, limits)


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


@dataclass(slots=True)
class _Read:
    """What one call has read so far. Without a `deadline`, its thread must not wait."""

    link: Multiplexer | None
    deadline: float | None
    size: int = 0
    reserved: bool = False
    areas: list[weakref.ref[mmap.mmap]] = field(default_factory=list)


class AnswerBudget:
    """The memory budget for large answers. A disk pool reads a large record only when there is room for it.

    Pools report what they read to `buffers.counted`. A call that reaches `MAP_FROM` bytes waits until the largest
    answer would fit, so it never waits again. The memory counts until it is freed, which is when the answer was sent,
    or its link is gone. A smaller answer waits only for the earlier ones on its own link.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._size = max(limits.body_budget, limits.max_body)
        self._used = 0
        self._changed = threading.Condition()
        """Reentrant, because memory may be freed at any moment, even while it is held."""

    @contextmanager
    def reading(self, link: Multiplexer | None = None) -> Iterator[Lease]:
        """Count what the block reads, including in helper threads. Keep the lease until the answer has been sent.

        A read may raise LimitExceeded or Busy. If it would have to wait in a worker, it raises Postponed: a peer that
        does not take its answers must not block the calls of others.
        """
        read = _Read(link, time.monotonic() + self._limits.request_timeout if may_wait() else None)
        lease, lock = Lease(), threading.Lock()

        def take(size: int) -> None:
            with lock:
                self._take(read, size)

        def track(area: mmap.mmap) -> None:
            read.areas.append(weakref.ref(area))
            self._track(area)

        kept = 0
        try:
            with counted(take, track):
                yield lease
            if read.reserved:  # the areas that are still in use count by themselves
                kept = max(0, read.size - sum(len(area() or b"") for area in read.areas))
                lease.until_freed(partial(self._release, kept))
        finally:
            if read.reserved:
                self._release(self._limits.max_body - kept)

    def _take(self, read: _Read, size: int) -> None:
        total = read.size + size
        check_answer(total, self._limits)
        if not read.reserved:
            if total >= MAP_FROM:
                self._reserve(read.deadline)
                read.reserved = True
            elif read.link is not None and read.size <= MAX_INLINE < total:
                self._keep_pace(read.link, read.deadline)
        read.size = total

    def _reserve(self, deadline: float | None) -> None:
        with self._changed:
            while self._used and self._used + self._limits.max_body > self._size:
                if deadline is None:
                    raise Postponed
                if not self._changed.wait(deadline - time.monotonic()):
                    raise Busy("this node has no memory for large answers now; try again later")
            self._used += self._limits.max_body

    def _keep_pace(self, link: Multiplexer, deadline: float | None) -> None:
        while sum(min(body.left, MAP_FROM) for body in link.unsent_answers()) > self._limits.outbox // 4:
            if deadline is None:
                raise Postponed
            if time.monotonic() > deadline:
                raise Busy("too many answers are waiting for this link; read those first")
            checkpoint()
            time.sleep(_PACE_INTERVAL)

    def _track(self, area: mmap.mmap) -> None:
        with self._changed:
            self._used += len(area)
        weakref.finalize(area, self._release, len(area)).atexit = False

    def _release(self, size: int) -> None:
        with self._changed:
            self._used -= size
            self._changed.notify_all()
