"""Answers the requests of peers. It works on encoded records only and never decodes a payload.

Requests on pools that may wait go to worker threads; the others are answered at once in the thread that read them.
Requests use this node's own memory, not the active policy of the process.
"""

from __future__ import annotations

import mmap
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from ..codec import Buffer
from ..common.buffers import MAP_FROM, counted
from ..common.limits import Limits
from ..common.stats import Stats
from ..errors import Busy, LailaError, LimitExceeded, ProtocolError
from ..pools.base import Pool
from ..pools.pool_registry import ALPHA, PoolRegistry
from .keyed_executor import KeyedExecutor, Postponed, may_wait
from .memory_api import may_block, perform
from .services import AccessRules, Caller, Handler, Services
from .transport.link import Link
from .wire.messages import WRITES, Call, Opcode, ServiceAnswer, arguments_of, pack, split_records

Out = tuple[bytes, Sequence[Buffer]]
"""The envelope and the buffers of an answer."""
_NAMES = {op: op.name.lower() for op in Opcode}


@dataclass(frozen=True)
class RequestHandler:
    """Answers calls with one node's memory and services."""

    memory: PoolRegistry
    access: AccessRules
    limits: Limits
    stats: Stats
    lanes: Callable[[], KeyedExecutor]
    services: Services
    answers: AnswerBudget

    def serve(self, call: Call, buffers: Sequence[Buffer], asker: Caller, ticket: PeerReply) -> None:
        """Answer a call, now or from a worker thread. Raises ProtocolError for a call that cannot be read."""
        started = time.perf_counter()
        work: Callable[[], Out]
        try:
            if call.op is Opcode.POOLS:
                work = partial(self._pools, asker)
            elif call.op is Opcode.INVOKE:
                question = arguments_of(call, buffers)
                if self.access.rules:
                    self.access.check(asker, f"service:{call.pool}", write=True)
                work = partial(_invoked, self.services.find(call.pool), asker, question, buffers)
                # An error of any kind is sent to the caller, which would wait for ever without it.
                self.services.lanes.submit(partial(self._run, call, work, started, ticket, BaseException))
                return
            else:
                nickname = call.pool or ALPHA
                pool = self.memory.pool(nickname)
                if self.access.rules:
                    self.access.check(asker, nickname, write=call.op in WRITES)
                work = partial(self._answer, pool, nickname, call, buffers)
                if may_block(pool):
                    keys = [(asker.node_id, pool.global_id, key) for key in _keys_of(call)]
                    self.lanes().submit(partial(self._run, call, work, started, ticket), keys)
                    return
        except ProtocolError:
            raise
        except LailaError as error:
            self.stats.served(_NAMES[call.op], time.perf_counter() - started, error)
            ticket.failed(error)
            return
        self._run(call, work, started, ticket)

    def _run(
        self,
        call: Call,
        work: Callable[[], Out],
        started: float,
        ticket: PeerReply,
        reported: type[BaseException] = Exception,
    ) -> None:
        """Send the result of `work`, or its error."""
        try:
            envelope, out = work()
        except reported as error:
            self.stats.served(_NAMES[call.op], time.perf_counter() - started, error)
            ticket.failed(error)
            return
        ticket.answered(envelope, out)
        self.stats.served(_NAMES[call.op], time.perf_counter() - started, None)

    def _answer(self, pool: Pool, nickname: str, call: Call, buffers: Sequence[Buffer]) -> Out:
        arguments = arguments_of(call, buffers)
        given = arguments[0] if call.op is Opcode.FORGET else arguments or ()
        if len(given) > self.limits.max_batch:
            raise LimitExceeded(
                f"{len(given)} entries in one call; this node allows max_batch={self.limits.max_batch}: "
                "use several calls",
                limit="max_batch",
                allowed=self.limits.max_batch,
                got=len(given),
            )
        if call.op is not Opcode.REMEMBER:
            return pack(perform(call.op, pool, nickname, arguments)), ()
        with self.answers.reading():
            heads, counts, out = split_records(perform(call.op, pool, nickname, arguments))
        return pack((heads, counts)), out

    def _pools(self, asker: Caller) -> Out:
        found = [
            {
                "name": nickname,
                "kind": pool.kind,
                "durable": pool.capabilities.durable,
                "read": self.access.allowed(asker.node_id, asker.name, nickname, False),
                "write": self.access.allowed(asker.node_id, asker.name, nickname, True),
            }
            for nickname, pool in self.memory.pools.items()
        ]
        return pack(found), ()


def _invoked(handler: Handler, asker: Caller, question: dict[str, Any], buffers: Sequence[Buffer]) -> Out:
    answer = handler(asker, question, buffers)
    words, out = (answer.words, answer.buffers) if isinstance(answer, ServiceAnswer) else (answer, ())
    return pack(dict(words)), out


def _keys_of(call: Call) -> Sequence[str]:
    arguments = call.arguments
    if call.op is Opcode.MEMORIZE or call.op is Opcode.FORGET:
        arguments = arguments[0] if type(arguments) is list and arguments else []
    return arguments if type(arguments) is list and all(type(key) is str for key in arguments) else ()


class AnswerBudget:
    """The memory for large answers. A pool on a disk reads one only when there is room for it.

    Pools allocate the memory of a large record with `buffers.allocate`, before they read it. The first such allocation
    of a call waits until the largest answer would fit, so calls never wait for each other. The memory counts until it
    is freed, which is when the answer was sent, or its link is gone.
    """

    def __init__(self, limits: Limits) -> None:
        self._most = limits.max_body
        self._size = max(limits.body_budget, limits.max_body)
        self._patience = limits.request_timeout
        self._used = 0
        self._changed = threading.Condition()
        """Reentrant, because memory may be freed at any moment, also while it is held."""

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Count the large allocations of this thread in the block, and of those that it gives a part of the work to
        (`buffers.counted`). They raise LimitExceeded and Busy.
        """
        taken, turn = [0, 0], threading.Lock()
        end = time.monotonic() + self._patience if may_wait() else None

        def take(size: int) -> None:
            with turn:
                self._take(taken, size, end)

        with counted(take, self._note):
            try:
                yield
            finally:
                if taken[1]:
                    self._give(taken[1])  # what is still in use was counted by itself

    def _take(self, taken: list[int], size: int, end: float | None) -> None:
        """`taken`: the bytes that this call has read, and those that are kept free for its answer. Raises Postponed
        without `end` when it must wait: a peer that takes no answers must not hold up the calls of others.
        """
        if taken[0] + size > self._most:
            raise LimitExceeded(
                f"the answer has more than max_body={self._most} bytes; ask for fewer entries in one call",
                limit="max_body",
                allowed=self._most,
                got=taken[0] + size,
            )
        if size >= MAP_FROM and not taken[1]:
            with self._changed:
                while self._used and self._used + self._most > self._size:
                    if end is None:
                        raise Postponed
                    if not self._changed.wait(end - time.monotonic()):
                        raise Busy("this node has no memory for large answers now; try again later")
                self._used += self._most
            taken[1] = self._most
        taken[0] += size

    def _note(self, area: mmap.mmap) -> None:
        with self._changed:
            self._used += len(area)
        weakref.finalize(area, self._give, len(area)).atexit = False

    def _give(self, size: int) -> None:
        with self._changed:
            self._used -= size
            self._changed.notify_all()


class PeerReply:
    """Sends an answer to the peer that asked. The answer comes from this node, or from the node that the call was
    relayed to.
    """

    __slots__ = ("_link", "_request_id", "_thread")

    def __init__(self, link: Link, request_id: int, *, relayed: bool = False) -> None:
        self._link = link
        self._request_id = request_id
        # The thread that reads the link flushes once for all events that it handled; other threads must flush
        # themselves.
        self._thread = 0 if relayed else threading.get_ident()

    what = "a relayed call"

    def answered(self, envelope: bytes, buffers: Sequence[Buffer]) -> None:
        self._link.reply(self._request_id, envelope, buffers, flush=threading.get_ident() != self._thread)

    def failed(self, error: BaseException) -> None:
        self._link.reply(self._request_id, error, flush=threading.get_ident() != self._thread)
