"""The caller's side of conditional writes, `update` and `wait_for`.

`update` and `wait_for` take several calls. Each is a generator of *steps*, which yields the futures to wait for. So one
implementation serves threads and coroutines, and a user's function always runs in its caller.

Conditions and waits are calls of a built-in service, not operations of the link. So a relay passes them on without
knowing them.

An entry has a version only with `versioned=True`. Most pools must hash the record for it, and batches have no field
for it. Otherwise `entry.version` raises, because a None could turn a conditional write into a plain one.
"""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator, Callable, Generator, Hashable, Iterator
from contextlib import closing
from enum import Enum
from functools import partial
from typing import Any, NamedTuple

from laila.codec import Buffer
from laila.entries.call_future import CallFuture
from laila.entries.turns import Turn
from laila.entries.versioned_operations import (
    READ,
    WAITS,
    VersionedAnswer,
    VersionedRequest,
    opcode_of,
)
from laila.errors import (
    BadValue,
    Closed,
    ConditionFailed,
    DeadlineExceeded,
    EntryNotFound,
    LailaError,
    PeerLost,
    ProtocolError,
    RemoteError,
    RolledBack,
)
from laila.net.futures import Future
from laila.net.long_poll import MAX_HOLD, LongPoll
from laila.net.wire.messages import REMEMBER, unpack
from laila.pools.backend import is_transient
from laila.pools.entries import Entry, check_ttl, removal, variable
from laila.pools.ids import resolve_global_id, without_scope
from laila.pools.operations import outcome_unknown
from laila.system.runtime.call_trace import QUEUE, CallTrace
from laila.system.runtime.exits import is_left_at_exit
from laila.system.runtime.interrupts import raise_if_interrupt
from laila.system.runtime.timers import call_later

# The bounds of the longest pause after a conflict, in seconds.
_MIN_BACKOFF = 0.001
_MAX_BACKOFF = 0.5

_UPDATE_TIMEOUT = 60.0
_OUTAGE_PAUSE = 0.5
_MAX_TURN_WAIT = 0.5
"""The seconds for which a pool may hold the read of an update while others are updating the entry."""

type Steps[T] = Generator[Future, None, T]


class NotGiven(Enum):
    """The default of an argument for which None would mean something else."""

    NOT_GIVEN = 0

    def __repr__(self) -> str:
        return "..."


NOT_GIVEN = NotGiven.NOT_GIVEN


class Default(NamedTuple):
    """What an `update` begins with if there is no entry."""

    data: Any
    ttl: float | None

    def check(self) -> None:
        """Raise BadValue now, rather than on the day when the entry is missing."""
        if self.ttl is None:
            return
        if self.data is NOT_GIVEN:
            raise BadValue("ttl= is for an entry that update creates, so it needs default= too")
        check_ttl(self.ttl)


class VersionedFuture(CallFuture):
    """The future of a conditional `memorize` or `forget`, or of a `remember` whose entry has its version."""

    _unlisted = "accept answer_from end_operation request resumes timeout"
    __slots__ = ("_operation", "_outcome", "_version", "request", "resumes", "timeout")

    def __init__(self, request: VersionedRequest, nickname: str | None = None) -> None:
        super().__init__(opcode_of(request), [request.key], False)
        self.request = request.checked()
        self.long_poll = request.do in WAITS
        self.timeout: float | None = None
        """The seconds that a connection gives this call, in place of its own timeout."""
        self.resumes = False
        """Whether a wait outlasts an outage. A connection sets it, because its address leads to the pool again."""
        self.entries = []  # `data` then copies the buffers, which may be a local pool's
        self._version: str | None = None
        self._operation: LongPoll | None = None
        self._outcome = (False, False)
        """Whether the answer has a record, and whether it reports a removal."""
        if nickname is not None and self.op is REMEMBER:
            self.named = [nickname]

    @property
    def what(self) -> str:
        return f"wait for {self.named[0]}" if self.long_poll else super().what

    def answer_from(self, operation: LongPoll) -> None:
        """Complete this future when an operation in this process ends."""
        self._operation = operation
        operation.add_done_callback(self._operation_ended)

    def end_operation(self, error: Exception) -> bool:
        """Fail the operation that was to answer this future, and return whether there is one."""
        if (operation := self._operation) is not None:
            operation.end(error)
        return operation is not None

    def _operation_ended(self, operation: Future) -> None:
        self._operation = None
        if (error := operation.exception) is not None:
            self.reject(error)
        else:
            self.resolve(self.accept(operation.data))

    def answered_in_batch(self, value: Any) -> None:
        self.reject(ProtocolError("the other side sent a batch reply to a request that was not batched"))

    def read(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> Any:
        return self.accept(VersionedAnswer.from_wire(self.request.do, unpack(envelope), buffers))

    def accept(self, answer: Any) -> Any:
        """Note what an answer says of the entry, and return the value for this future."""
        if answer.key != self.request.key and answer.key != resolve_global_id(self.request.key):
            raise ProtocolError("the other side answered with another entry than was requested")
        self.ids = [answer.key]
        self._version = answer.version
        self._outcome = (answer.record is not None, answer.removed)
        self.request = self.request._replace(items=())
        return [answer.record] if answer.forgotten is None else answer.forgotten

    def reject(self, error: BaseException, callbacks: bool = True) -> None:
        if self.request.writes and (
            isinstance(error, DeadlineExceeded | ProtocolError | RemoteError)
            or (isinstance(error, PeerLost) and error.executed != "no")
        ):
            error = outcome_unknown(self.request.key, error)
        super().reject(error, callbacks)

    def abandon(self) -> None:
        self._observed = True
        if (operation := self._operation) is not None:
            operation.abandon()
        else:
            super().abandon()

    def _to_result(self, value: Any) -> Any:
        result = super()._to_result(value)
        return result._at_version(self._version) if self.op is REMEMBER else result


Send = Callable[..., VersionedFuture]
"""Starts a `VersionedRequest`, and takes its `timeout`."""


def run[T](steps: Steps[T]) -> T:
    """Run steps in this thread, and return their result."""
    with closing(steps):
        try:
            while True:
                next(steps).finish(None)
        except LailaError as error:
            raise_if_interrupt(error)
            raise
        except StopIteration as end:
            result: T = end.value
            return result


async def run_async[T](steps: Steps[T]) -> T:
    """Run steps in this task, and return their result."""
    with closing(steps):
        try:
            while True:
                await next(steps)._ended()
        except StopIteration as end:
            result: T = end.value
            return result


def deadline_of(timeout: float | None) -> float:
    """Return the monotonic time at which a timeout expires. Raises BadValue."""
    if timeout is None:
        return math.inf
    if not isinstance(timeout, int | float) or not timeout >= 0:
        raise BadValue(f"timeout must be a number of seconds that is not negative, or None, not {timeout!r}")
    return time.monotonic() + timeout


def polling(
    send: Send, request: VersionedRequest, deadline: float, *, outlasts_rollback: bool = False
) -> Steps[VersionedFuture]:
    """The steps of one long poll, which return its ended future.

    With `outlasts_rollback`, a store that has gone back counts as an outage, until its operator recovers it.
    """
    has_warned = False
    while True:
        future = send(request._replace(seconds=min(max(0.0, deadline - time.monotonic()), MAX_HOLD)))
        try:
            yield future
        finally:  # after Ctrl-C, or when the task was cancelled
            future.abandon()
        error = future.exception
        if isinstance(error, Closed) and is_left_at_exit():
            raise SystemExit  # which ends a thread without a traceback
        left = deadline - time.monotonic()
        is_outage = future.resumes and isinstance(error, LailaError) and is_transient(error)
        if left <= 0 or not (is_outage or (outlasts_rollback and isinstance(error, RolledBack))):
            return future
        if not has_warned:
            import logging  # imported only after a failure

            has_warned = True
            logging.getLogger("laila").warning("laila: still trying to %s: %s", future.what, error)
        yield _pause(min(_OUTAGE_PAUSE, left))


def waiting(send: Send, do: str, key: str, after: str | None, timeout: float | None) -> Steps[Entry | None]:
    """The steps that return the entry once it has another version than `after`, or None at the timeout."""
    deadline = deadline_of(timeout)
    while True:
        future = yield from polling(send, VersionedRequest(do, key, after), deadline)
        current, removed = future._outcome
        if future.exception is not None or current:
            entry: Entry = future.result
            return entry
        after = future._version or after
        if removed and after is not None:
            return removal(future.ids[0], after)
        if time.monotonic() >= deadline:
            return None


def watching(wait: Callable[[str | None], Steps[Entry | None]], after: str | None) -> Iterator[Entry]:
    while (entry := run(wait(after))) is not None:
        after = entry.version
        yield entry


async def watching_async(
    wait: Callable[[str | None], Steps[Entry | None]], after: str | None
) -> AsyncIterator[Entry]:
    while (entry := await run_async(wait(after))) is not None:
        after = entry.version
        yield entry


def updating(
    send: Send,
    place: Hashable,
    named: str | Entry,
    function: Callable[[Any], Any],
    default: Default,
    timeout: float | NotGiven | None,
    trace: CallTrace,
) -> Steps[Entry]:
    """The steps of `update` in the pool that `place` stands for."""
    if not callable(function):
        raise BadValue(
            "update takes an id or a nickname, and then a function from the old value to the new one"
        )
    default.check()
    seconds = _UPDATE_TIMEOUT if isinstance(timeout, NotGiven) else timeout
    deadline = deadline_of(seconds)
    if timeout is not NOT_GIVEN and deadline < math.inf:
        send = partial(_send_until, send, deadline)
    key = named.global_id if isinstance(named, Entry) else named
    with Turn((place, key)) as turn:
        trace.enter(QUEUE)
        yield from turn.awaiting(deadline)
        entry = yield from _attempting(send, key, named, function, default, deadline, trace)
    if entry is None:
        raise ConditionFailed(
            f"nothing was stored: other writers kept changing {key} for {seconds:g} s; "
            "give update a longer timeout=, or spread the updates over several entries"
        )
    return entry


def _send_until(send: Send, deadline: float, request: VersionedRequest) -> VersionedFuture:
    return send(request, timeout=deadline - time.monotonic())


def _attempting(
    send: Send,
    key: str,
    named: str | Entry,
    function: Callable[[Any], Any],
    default: Default,
    deadline: float,
    trace: CallTrace,
) -> Steps[Entry | None]:
    """Only ConditionFailed leads to another attempt: it proves that nothing was stored. None follows the last one."""
    from laila.system.runtime.jitter import jitter  # `import laila` does not need `random`

    backoff = _MIN_BACKOFF
    while True:
        started = time.monotonic()
        patience = min(max(0.0, deadline - started), _MAX_TURN_WAIT)
        yield (read := _unlogged(send(VersionedRequest(READ, key, seconds=patience))))
        trace.end_request()
        if isinstance(read.exception, EntryNotFound) and default.data is not NOT_GIVEN:
            # Through an entry, so that a function that changes its argument gets a fresh default in each attempt.
            data = function(variable(default.data, history=False)._writable_data())
            entry = _first(named, data, default.ttl)
            request = VersionedRequest.write({entry.global_id: None}, [(entry.global_id, entry.record)])
        else:
            old: Entry = read.result
            entry = old._updated(function)
            request = VersionedRequest.write({entry.global_id: old.version}, entry._to_store())
        yield (write := _unlogged(send(request)))
        if not isinstance(write.exception, ConditionFailed):
            write.wait()
            return entry._at_version(write._version)
        trace.lose_race()
        now = time.monotonic()
        if now >= deadline:
            return None
        backoff = min(2 * max(backoff, now - started), _MAX_BACKOFF)
        # Not the global generator: workers often seed it alike, and their results must not depend on conflicts.
        yield _pause(min(jitter.uniform(0, backoff), deadline - now))


def _unlogged(step: VersionedFuture) -> VersionedFuture:
    """The caller gets a step's error. If it has been cancelled, it knows already that the outcome is open."""
    step._observed = True
    return step


def _first(named: str | Entry, data: Any, ttl: float | None) -> Entry:
    """Return a new variable that `remember` finds by this id, nickname or entry."""
    if isinstance(named, Entry):
        global_id = named.global_id
        nickname = named.nickname
    else:
        global_id = resolve_global_id(named)
        name = without_scope(named)
        nickname = None if name == global_id else name
    return variable(data, nickname=nickname, global_id=global_id, history=False, ttl=ttl)


def _pause(seconds: float) -> Future:
    future = Future("a pause")
    call_later(seconds, lambda: future.resolve(None))
    return future
