"""Answers or relays the requests of peers. It works on encoded records only and never decodes a payload.

Requests on pools that may wait go to worker threads; the others are answered at once in the thread that read them.
Requests use this node's own memory, not the active policy of the process.

A read or a call of a service ends when its caller cancels it or its link is lost: before it begins, or at its next
`checkpoint`. Once a write to a pool has arrived, it always runs to completion.
"""

from __future__ import annotations

import mmap
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from laila.codec import Buffer, Encoded
from laila.errors import (
    AccessDenied,
    Busy,
    Closed,
    LailaError,
    LimitExceeded,
    PeerLost,
    ProtocolError,
    UnknownPeer,
    UnknownPool,
)
from laila.peering.futures import Future
from laila.peering.limits import Limits
from laila.peering.peer import LinkInfo, Peer, PeerTable
from laila.peering.services import PEER_LIST, RELAY, AccessRules, Caller, Handler, Services
from laila.peering.stats import Stats
from laila.peering.transport.multiplexer import Multiplexer
from laila.peering.verbs.keyed_executor import KeyedExecutor, Postponed, may_wait
from laila.peering.verbs.long_poll import LongPoll, LongPolls
from laila.peering.verbs.pool_operations import Put, may_block, perform
from laila.peering.verbs.versioned_operations import (
    READ,
    SERVICE,
    WAITS,
    WRITE,
    VersionedAnswer,
    VersionedOperation,
    VersionedRequest,
)
from laila.peering.wire import frames as wire
from laila.peering.wire.frames import MAX_INLINE
from laila.peering.wire.messages import (
    FORGET,
    INVOKE,
    KEYS,
    MAX_LISTED,
    MEMORIZE,
    PEERS,
    POOLS,
    REMEMBER,
    WRITES,
    Call,
    Opcode,
    ServiceAnswer,
    arguments_of,
    new_tuple,
    pack,
    pack_call,
    split_records,
    unpack_call,
)
from laila.pools.backend import check_key
from laila.pools.base import Pool
from laila.pools.ids import resolve_ids
from laila.pools.pool_registry import ALPHA, PoolRegistry
from laila.system.activity import Abandoned, Activity
from laila.system.buffers import MAP_FROM, counted
from laila.system.keyring import Role

Out = tuple[bytes, Sequence[Buffer]]
"""The envelope and the buffers of an answer."""
Work = Callable[[], Out | LongPoll]
_NAMES = {op: op.name.lower() for op in Opcode}


@dataclass(frozen=True)
class RequestHandler:
    """Answers calls with one node's memory and services."""

    name: str
    memory: PoolRegistry
    access: AccessRules
    limits: Limits
    stats: Stats
    executor: Callable[[], KeyedExecutor]
    services: Services
    answers: AnswerBudget
    peers: PeerTable
    links: Callable[[], list[LinkInfo]]
    check_relayed: Callable[[Multiplexer, str], None]
    long_polls: LongPolls = field(default_factory=LongPolls)

    def requested(self, link: Multiplexer, request: wire.Request) -> None:
        """Answer a request, or relay it. Raises ProtocolError when it cannot be read."""
        call = unpack_call(request.envelope)
        op, name, route, _ = call
        if route is not None:
            try:
                self.check_relayed(link, link.peer_id if route[0] == "to" else route[1])
            except AccessDenied as refusal:
                link.reply(request.request_id, refusal)
                return
            if route[0] == "to":
                self._relay(link, request, route[1], call)
                return
        if op is INVOKE and name == SERVICE:
            self._serve_versioned(link, request.request_id, call, request.buffers)
        else:
            self._serve(link, request.request_id, call, request.buffers)

    def body_refusal(self, link: Multiplexer) -> LailaError | None:
        if self.access.rules and self.access.denies_everything(_caller(link, None)):
            return AccessDenied(
                f"this node's access rules deny this peer everything; allow its id {link.peer_id}"
            )
        return None

    def is_inline(self, service: str | None) -> bool:
        return service in self.services.inline

    def answer_inline(self, link: Multiplexer, op: Opcode, name: str | None, items: list[Any]) -> list[Any]:
        """Answer the items of a batch from a non-blocking pool, as long as they succeed and the answers are small.

        The caller passes the remaining items to `requested`, so an item that failed here runs again and gets its error.
        """
        started = time.perf_counter()
        values: list[Any] = []
        if link.role is Role.READ and op in WRITES:
            return values
        try:
            pool = self.memory.pool(name or ALPHA)
            if self.access.rules:
                self.access.check(_caller(link, None), name or ALPHA, write=op in WRITES)
            if may_block(pool):
                return values
            if op is REMEMBER:
                room = MAX_INLINE
                for key in items:
                    record = pool.get(key)
                    if record is None or record[1] or (room := room - len(record[0])) < 0:
                        break
                    values.append(record[0])  # the head; an index is faster than a name
            else:
                for key, head in items:
                    pool.put(key, new_tuple(Encoded, (head, ())))
                    values.append(1)
        except Exception:  # noqa: S110  # see the docstring
            pass
        if values:
            self.stats.served(_NAMES[op], time.perf_counter() - started, None, len(values))
        return values

    def _relay(self, link: Multiplexer, request: wire.Request, target: str, call: Call) -> None:
        """Send a request on to a peer with its buffers unchanged, and send the answer back."""
        assert link.peer is not None
        activity = link.activities[request.request_id] = Activity()
        op, pool, _, arguments = call
        do = arguments.get("do") if op is INVOKE and pool == SERVICE and type(arguments) is dict else None
        waits = do in WAITS
        relay = PeerReply(link, request.request_id, activity, waits)
        try:
            caller = _caller(link, None)
            self.access.check(caller, RELAY, write=op in WRITES and not waits and do != READ)
            peer = self._find_peer(caller, target)
            next_hop = peer.link_for_calls
            if next_hop is None:
                raise PeerLost(
                    f"{peer.name or target} is not connected to {self.name or 'the relay'}", executed="no"
                )
            if next_hop is link:
                raise UnknownPeer(f"{target!r} is the caller itself; name another node")
            envelope = pack_call(op, pool, arguments, ["from", link.peer_id, link.peer.name, int(link.role)])
            if waits:
                activity.on_abandon = partial(next_hop.cancel, relay)
            # Without ids: the asking node keeps the order of its own calls.
            next_hop.submit(envelope, request.buffers, relay, self.limits.request_timeout)
        except LailaError as error:
            link.reply(request.request_id, error)

    def _serve(self, link: Multiplexer, request_id: int, call: Call, buffers: Sequence[Buffer]) -> None:
        """Answer a call, now or from a worker thread. Raises ProtocolError for an unreadable call of a service."""
        started = time.perf_counter()
        op, name, route, arguments = call
        try:
            if op is POOLS or op is PEERS:
                describe = self._pools if op is POOLS else self._peers
                envelope, out = pack(describe(_caller(link, route))), ()
            elif op is INVOKE:
                work = self._invocation(_caller(link, route), name, arguments, buffers)
                if name in self.services.inline:
                    if link.role is not Role.NODE and link.session.waiting:
                        self._require_reading(link)
                    self._run(link, request_id, op, work, started, Exception)
                    return
                work = _while_awaited(link, request_id, work)
                # An error of any kind is sent to the caller, which would wait forever without it.
                self.services.executor.submit(
                    partial(self._run, link, request_id, op, work, started, BaseException)
                )
                return
            else:
                if self.access.rules:
                    nickname, pool = self._find_pool(_caller(link, route), name, write=op in WRITES)
                else:
                    nickname, pool = self.memory.find(name)
                if op in WRITES and (route is not None or link.role is Role.READ):
                    _caller(link, route).require(Role.WRITE, f"write to pool {nickname!r}")
                if may_block(pool) or op is KEYS:
                    work = partial(self._answer_within_budget, op, pool, nickname, arguments, buffers)
                    if op is REMEMBER or op is KEYS:
                        work = _while_awaited(link, request_id, work)
                    keys = [(link.peer_id, pool.global_id, key) for key in _keys_of(op, arguments)]
                    run = partial(self._run, link, request_id, op, started=started, reported=Exception)
                    grouped = pool.commits_groups and op is MEMORIZE and len(keys) == 1
                    put = _put(pool, arguments, buffers, run) if grouped else None
                    self.executor().submit(partial(run, work), keys, put, pool=pool)
                    return
                envelope, out = self._answer(op, pool, nickname, arguments, buffers)
        except Exception as error:  # the caller gets the error
            if op is INVOKE and route is None and isinstance(error, ProtocolError):
                raise  # this closes the link, which a relay shares with other callers
            self.stats.served(_NAMES[op], time.perf_counter() - started, error)
            link.reply(request_id, error)
            return
        link.reply(request_id, envelope, out)
        self.stats.served(_NAMES[op], time.perf_counter() - started, None)

    def _require_reading(self, link: Multiplexer) -> None:
        """Raise Busy if a client leaves large answers in this node's memory, where no budget counts them."""
        with link.lock:
            unsent = link.session.unsent
        if unsent > self.limits.outbox:
            raise Busy(f"{unsent:,} bytes of answers are waiting for this link; read those first")

    def _serve_versioned(
        self, link: Multiplexer, request_id: int, call: Call, buffers: Sequence[Buffer]
    ) -> None:
        """Answer a call of the built-in service, under the access rules and in the order of its pool's other calls."""
        started = time.perf_counter()
        try:
            request, name = VersionedRequest.from_wire(call[3], buffers)
            caller = _caller(link, call[2])
            # The outcome of a conditional write tells about the entry too.
            nickname, pool = self._find_pool(caller, name, write=False)
            check_key(request.key)
            check_access = partial(self.access.check, caller, nickname)
            if request.do == WRITE:
                caller.require(Role.WRITE, f"write to pool {nickname!r}")
                check_access(write=True)
        except LailaError as error:
            self.stats.served(_NAMES[INVOKE], time.perf_counter() - started, error)
            link.reply(request_id, error)
            return

        def reading() -> AbstractContextManager[None]:
            check_access(write=False)  # a rule may be added during a wait
            return self.answers.reading()

        operation = VersionedOperation(request, pool, nickname, self.executor, reading)
        if request.do in WAITS:
            self._hold(link, request_id, operation)
        else:
            op = MEMORIZE if request.do == WRITE else REMEMBER
            operation.add_done_callback(partial(self._reply, link, request_id, op, started))
        operation.start(link.peer_id)

    def _hold(self, link: Multiplexer, request_id: int, poll: LongPoll) -> None:
        """Answer a request when its poll ends. Half of the link's requests stay free for other calls."""
        assert link.peer is not None
        activity = link.activities.setdefault(request_id, Activity())
        activity.on_abandon = poll.abandon
        # The caller's and a relay's `request_timeout` may be shorter than the wait.
        activity.progressed_at = time.monotonic() + poll.seconds
        poll.add_done_callback(partial(self._reply, link, request_id, INVOKE, None))
        self.long_polls.hold(poll, link, link.peer.max_requests // 2)
        if activity.abandoned:
            poll.abandon()

    def _reply(
        self, link: Multiplexer, request_id: int, op: Opcode, started: float | None, ended: Future
    ) -> None:
        """Send the outcome of a future. `started` is None for a wait, whose time is no latency."""
        self._run(
            link, request_id, op, lambda: _packed(ended.data), started or time.perf_counter(), Exception
        )

    def _run(
        self,
        link: Multiplexer,
        request_id: int,
        op: Opcode,
        work: Work,
        started: float,
        reported: type[BaseException],
    ) -> None:
        """Send the result of `work`, or its error, from a worker thread."""
        try:
            answer = work()
        except reported as error:
            self.stats.served(_NAMES[op], time.perf_counter() - started, error)
            link.reply(request_id, error, flush=True)
            return
        if isinstance(answer, LongPoll):
            self._hold(link, request_id, answer)
            return
        link.reply(request_id, *answer, flush=True)
        self.stats.served(_NAMES[op], time.perf_counter() - started, None)

    def _invocation(
        self, caller: Caller, service: str | None, arguments: Any, buffers: Sequence[Buffer]
    ) -> Work:
        request = arguments_of(INVOKE, arguments, buffers)
        if self.access.rules:
            self.access.check(caller, f"service:{service}", write=True)
        return partial(_invoked, self.services.find(service, caller), caller, request, buffers)

    def _answer_within_budget(
        self, op: Opcode, pool: Pool, nickname: str, arguments: Any, buffers: Sequence[Buffer]
    ) -> Out:
        """Answer from a pool that allocates memory for the records that it reads. A pool in memory allocates none."""
        with self.answers.reading() if op is REMEMBER else nullcontext():
            return self._answer(op, pool, nickname, arguments, buffers)

    def _answer(
        self, op: Opcode, pool: Pool, nickname: str, arguments: Any, buffers: Sequence[Buffer]
    ) -> Out:
        arguments = arguments_of(op, arguments, buffers)
        given = arguments[0] if op is MEMORIZE or op is FORGET else arguments or ()
        if op is not KEYS and len(given) > self.limits.max_batch:
            raise LimitExceeded(
                f"{len(given)} entries in one call; this node allows max_batch={self.limits.max_batch}: "
                "use several calls",
                limit="max_batch",
                allowed=self.limits.max_batch,
                got=len(given),
            )
        value = perform(op, pool, nickname, arguments)
        if op is KEYS and arguments is not None and len(value) > MAX_LISTED:
            raise LimitExceeded(
                f"{len(value)} entries match, and a listing has at most {MAX_LISTED}; give a longer prefix, or list "
                "only the ids",
                limit="max_listed", allowed=MAX_LISTED, got=len(value),
            )  # fmt: skip
        if op is not REMEMBER:
            return pack(value), ()
        heads, counts, out = split_records(value)
        return pack((heads, counts)), out

    def _find_pool(self, caller: Caller, name: str | None, *, write: bool) -> tuple[str, Pool]:
        """Return a pool that the rules let the caller use, and its nickname. No error reveals another pool."""
        try:
            nickname, pool = self.memory.find(name)
        except UnknownPool:
            self.access.check(caller, name or ALPHA, write=write)
            usable = [description["name"] for description in self._pools(caller)]
            if len(usable) == len(self.memory.pools):
                raise
            raise UnknownPool(
                f"there is no pool {name!r}; you may use: {', '.join(usable) or 'none'}"
            ) from None
        self.access.check(caller, nickname, write=write)
        return nickname, pool

    def _find_peer(self, caller: Caller, target: str) -> Peer:
        """Return the target of a relayed call. The error names other peers only if the caller may list them."""
        try:
            return self.peers.named(target)
        except UnknownPeer:
            if self.access.permits(caller, PEER_LIST, write=False):
                raise
            raise UnknownPeer(f"{target!r} does not identify a peer of this node; give its id") from None

    def _pools(self, caller: Caller) -> list[dict[str, Any]]:
        return [
            {
                "name": nickname,
                "kind": pool.kind,
                "durable": pool.capabilities.durable,
                "read": self.access.permits(caller, nickname, write=False),
                "write": caller.role >= Role.WRITE and self.access.permits(caller, nickname, write=True),
            }
            for nickname, pool in self.memory.pools.items()
            if self.access.permits_any(caller, [nickname])
        ]

    def _peers(self, caller: Caller) -> list[dict[str, Any]]:
        self.access.check(caller, PEER_LIST, write=False)
        return [info.as_dict() for info in self.links()]


def _while_awaited(link: Multiplexer, request_id: int, work: Work) -> Work:
    """Wrap `work` so that it reports its progress to the caller, and raises Closed once the caller has gone."""
    activity = link.activities[request_id] = Activity()

    def run() -> Out | LongPoll:
        try:
            if activity.abandoned:
                raise Abandoned
            return activity.run(work)
        except Abandoned:
            raise Closed("the request was not finished, because its caller stopped waiting") from None

    return run


def _invoked(
    handler: Handler, caller: Caller, request: dict[str, Any], buffers: Sequence[Buffer]
) -> Out | LongPoll:
    answer = handler(caller, request, buffers)
    return answer if isinstance(answer, LongPoll) else _packed(answer)


def _packed(answer: Mapping[str, Any] | ServiceAnswer | VersionedAnswer) -> Out:
    if isinstance(answer, VersionedAnswer):
        answer = answer.to_wire()
    fields, out = (answer.fields, answer.buffers) if isinstance(answer, ServiceAnswer) else (answer, ())
    return pack(dict(fields)), out


def _put(
    pool: Pool, arguments: Any, buffers: Sequence[Buffer], run: Callable[[Callable[[], Out]], None]
) -> Put | None:
    """Return a memorize as part of a group commit, or None if it is malformed. `run` sends a function's result."""
    try:
        (key,), (record,) = arguments_of(MEMORIZE, arguments, buffers)
    except ProtocolError:  # the worker answers with it
        return None
    return Put(pool, key, record, lambda error: run(partial(_stored, error)))


def _stored(error: Exception | None) -> Out:
    if error is not None:
        raise error
    return pack(1), ()


def _caller(link: Multiplexer, route: list[Any] | None) -> Caller:
    assert link.peer is not None
    if route is None:
        return Caller(link.peer_id, link.peer.name, None, link.role)
    return Caller(link.peer_id, link.peer.name, (route[1], route[2]), min(link.role, Role(route[3])))


def _keys_of(op: Opcode, arguments: Any) -> Sequence[str]:
    if op is MEMORIZE or op is FORGET:
        arguments = arguments[0] if type(arguments) is list and arguments else []
    if type(arguments) is not list or not all(type(key) is str for key in arguments):
        return ()
    return resolve_ids(arguments, nicknames=op is not MEMORIZE)


class AnswerBudget:
    """The memory budget for large answers. A disk pool reads a large record only when there is room for it.

    Pools allocate the memory of a large record with `buffers.allocate`, before they read it. The first such allocation
    of a call waits until the largest answer would fit, so calls never wait for each other. The memory counts until it
    is freed, which is when the answer was sent, or its link is gone.
    """

    def __init__(self, limits: Limits) -> None:
        self._max_answer = limits.max_body
        self._size = max(limits.body_budget, limits.max_body)
        self._timeout = limits.request_timeout
        self._used = 0
        self._changed = threading.Condition()
        """Reentrant, because memory may be freed at any moment, even while it is held."""

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Count the large allocations in the block, including those of helper threads (see `buffers.counted`).

        An allocation may raise LimitExceeded or Busy.
        """
        taken, lock = [0, 0], threading.Lock()
        end = time.monotonic() + self._timeout if may_wait() else None

        def take(size: int) -> None:
            with lock:
                self._take(taken, size, end)

        with counted(take, self._track):
            try:
                yield
            finally:
                if taken[1]:
                    self._release(taken[1])  # what is still in use was counted by itself

    def _take(self, taken: list[int], size: int, end: float | None) -> None:
        """Reserve `size` bytes. `taken` holds the bytes that this call has read, and those reserved for its answer.

        If it would have to wait and `end` is None, it raises Postponed: a peer that does not read its answers must not
        block the calls of others.
        """
        if taken[0] + size > self._max_answer:
            raise LimitExceeded(
                f"the answer has more than max_body={self._max_answer} bytes; ask for fewer entries in one call",
                limit="max_body",
                allowed=self._max_answer,
                got=taken[0] + size,
            )
        if size >= MAP_FROM and not taken[1]:
            with self._changed:
                while self._used and self._used + self._max_answer > self._size:
                    if end is None:
                        raise Postponed
                    if not self._changed.wait(end - time.monotonic()):
                        raise Busy("this node has no memory for large answers now; try again later")
                self._used += self._max_answer
            taken[1] = self._max_answer
        taken[0] += size

    def _track(self, area: mmap.mmap) -> None:
        with self._changed:
            self._used += len(area)
        weakref.finalize(area, self._release, len(area)).atexit = False

    def _release(self, size: int) -> None:
        with self._changed:
            self._used -= size
            self._changed.notify_all()


@dataclass(frozen=True, slots=True)
class PeerReply:
    """Forwards the answer to a relayed call back to the peer that made it."""

    link: Multiplexer
    request_id: int
    activity: Activity
    long_poll: bool = False
    what = "a relayed call"

    def progressed(self, now: float) -> None:
        self.activity.progressed_at = now

    def answered(self, envelope: bytes, buffers: Sequence[Buffer]) -> None:
        self.link.reply(self.request_id, envelope, buffers, flush=True)

    def failed(self, error: BaseException) -> None:
        self.link.reply(self.request_id, error, flush=True)
