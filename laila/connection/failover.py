"""The calls on the entries of nodes: they wait while no node can take them, and go to the next one if theirs fails.

A call is sent again only if that cannot apply it twice: it is a read, or it is known not to have run. A node that is
stopping refuses new calls in that way, so a planned restart fails no call. Calls keep their order: while one is held,
later ones are held behind it, and none goes to another link until the previous link has answered all of its calls. Any
call may have to be sent again, so one on the same entry waits for its answer, unless both only read.

A node that reports no quorum may be cut off from the others. Its link is given up, so that the address is dialed again.
So is that of a node whose disk does not respond.

The calls on a replicated pool wait here only until a leader is known. Its own client then repeats them, and can do so
even after a lost answer.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from laila.connection.pool_nodes import Node, PoolNodes
from laila.entries.call_future import CallFuture
from laila.entries.versioned_calls import VersionedFuture
from laila.errors import Busy, Closed, DeadlineExceeded, LailaError, PeerLost, QuorumLost, StorageError
from laila.net.futures import Future
from laila.net.limits import Limits
from laila.net.long_poll import MAX_HOLD
from laila.net.transport.link import Link
from laila.net.transport.multiplexer import is_long_poll
from laila.net.wire.messages import KEYS, WRITES
from laila.pools.backend import is_transient
from laila.pools.base import Pool
from laila.pools.ids import resolve_ids
from laila.replication.addresses import replicas_command

RETRY_INTERVAL = 0.05
"""Seconds between attempts to send the held calls."""
_MIN_WAIT = 1.0
"""Seconds by which a wait is held beyond its own timeout, so that a short one outlasts a change of nodes."""
_POLL_INTERVAL = 0.005
"""The same during the first of those intervals, in which a new connection or a new leader is usually ready."""


@dataclass(slots=True, eq=False)
class _Call:
    number: int
    future: CallFuture
    send: Callable[[Link], None]
    run: Callable[[Pool], None]
    node: Node | None = None
    link: Link | None = None
    error: LailaError | None = None
    """Why the last attempt has failed."""
    keys: frozenset[str] = frozenset()
    """The ids and nicknames of its entries. A wait has none, because it keeps no order."""
    wait_ends: float = math.inf
    """For a wait: the monotonic time at which its caller's own timeout ends."""
    deadline: float | None = None
    """The monotonic time at which the call is given up. It is set when the call is held."""


class Failover:
    """Sends calls to one of the nodes, and is the driver of their futures. Thread-safe.

    `replicated_pool` returns the pool on which calls run directly, or None while they cannot. `in_io_thread` tells
    whether the caller must not wait.
    """

    def __init__(
        self,
        nodes: PoolNodes,
        replicated_pool: Callable[[], Pool | None],
        limits: Limits,
        in_io_thread: Callable[[], bool],
    ) -> None:
        self._nodes = nodes
        self._replicated_pool = replicated_pool
        self._limits = limits
        self._in_io_thread = in_io_thread
        self._changed = threading.Condition()
        self._numbers = itertools.count()
        self._sent: dict[Future, _Call] = {}
        self._held: dict[Future, _Call] = {}
        self._link: Link | None = None
        self._sent_by_key: dict[str, set[_Call]] = {}
        self._has_news = False
        """Whether a call has ended since the held ones were last tried."""
        self._sender: threading.Thread | None = None
        """The thread that sends the held calls. It runs only while there are any."""
        self._closed = False

    @property
    def is_idle(self) -> bool:
        """Whether no call is held, so that a new one would overtake none."""
        return self._sender is None

    def submit(self, future: CallFuture, send: Callable[[Link], None], run: Callable[[Pool], None]) -> None:
        """Call `send` with a link or `run` with the pool, now or later. Waits while `max_requests` calls are held."""
        future.driver = self
        with self._changed:
            while len(self._held) >= self._limits.max_requests:
                if self._must_not_wait():
                    raise Busy(
                        f"{len(self._held)} calls are waiting for {self._nodes.address}; try again later"
                    )
                self._changed.wait()
            if self._closed:
                raise Closed(f"the connection to {self._nodes.address} was closed")
            call = _new_call(next(self._numbers), future, send, run)
            future.add_done_callback(lambda _: self._forget(call))
            if self._sender is not None or not self._assign_link(call):
                self._hold(call)
                return
        try:
            self._send(call)
        except BaseException:
            self._forget(call)
            raise

    def retry(self, future: CallFuture, error: LailaError) -> bool:
        """Hold a failed call if it may be sent again, and return whether it is held."""
        call = self._sent.get(future)
        if call is None or call.node is None:
            return False
        is_stopping = isinstance(error, Closed) and is_long_poll(future)
        if not (is_stopping or is_transient(error)) or isinstance(error, DeadlineExceeded):
            return False
        if isinstance(error, QuorumLost) or (isinstance(error, StorageError) and error.reason == "hung"):
            self._nodes.leave(call.node)
        elif not isinstance(error, Busy):
            self._nodes.avoid(call.node)
        if future.op in WRITES and not (isinstance(error, Busy) or getattr(error, "executed", "") == "no"):
            return False
        with self._changed:
            is_overdue = call.deadline is not None and self._deadline_of(call) < time.monotonic()
            if self._closed or is_overdue or future not in self._sent:
                return False
            self._unsend(call)
            call.error = error
            self._hold(call)
        return True

    def drive(self, future: Future, deadline: float | None) -> None:
        """Wait for a call. The caller reads the link only briefly, because the answer may come on another one."""
        if self._must_not_wait() and (deadline is None or deadline > time.monotonic()):
            raise RuntimeError("the I/O thread must not wait for an answer")
        if (call := self._sent.get(future)) is not None and (link := call.link) is not None:
            soon = time.monotonic() + RETRY_INTERVAL
            link.drive(future, soon if deadline is None else min(soon, deadline))
            if future.done:
                return
            link.drive(future, 0.0)  # leaves the answer to the I/O thread
        future.block(deadline)

    def cancel(self, future: Future) -> None:
        with self._changed:
            held = self._held.pop(future, None)
            sent = self._sent.get(future)
        if held is not None:
            future.reject(DeadlineExceeded(f"{future.what}: its caller no longer waits; it has not run"))
        elif sent is not None and sent.link is not None:
            sent.link.cancel(future)

    def close(self, timeout: float = 0.0) -> None:
        """Give unfinished writes `timeout` seconds, then fail the held calls and repeat no more."""
        with self._changed:
            self._changed.wait_for(lambda: not self._has_writes(), timeout)
            self._closed = True
            sender = self._sender
        if sender is not None and not self._must_not_wait():
            sender.join(1.0)

    def leave_to_parent(self) -> None:
        """Fail the held calls in a forked child, which has no thread that would send them."""
        self._changed = threading.Condition()
        self._closed = True
        self._sender = None
        for future in list(self._held):
            future.reject(PeerLost(f"{future.what}: this process was forked; the call stays with the parent"))

    # -- with the lock --

    def _has_writes(self) -> bool:
        return any(call.future.op in WRITES for calls in (self._held, self._sent) for call in calls.values())

    def _assign_link(self, call: _Call) -> bool:
        """Record the call as sent on the link to a node. Return False if it cannot be sent now."""
        view = self._nodes.view
        if view.replicas is not None or not view.nodes:
            return False
        try:
            node = view.pick()
        except LailaError:
            return False
        link = node.link
        if link is None or (link is not self._link and self._awaits_answers()) or self._would_overtake(call):
            return False
        if link is not call.link and is_long_poll(call.future):
            call.deadline = None  # one wait may outlast several nodes of a rollout
        self._link = link
        call.node = node
        call.link = link
        self._sent[call.future] = call
        for key in call.keys:
            self._sent_by_key.setdefault(key, set()).add(call)
        return True

    def _unsend(self, call: _Call) -> None:
        if self._sent.pop(call.future, None) is not None:
            for key in call.keys:
                self._sent_by_key[key].discard(call)
                if not self._sent_by_key[key]:
                    del self._sent_by_key[key]

    def _would_overtake(self, call: _Call) -> bool:
        """Return whether a call could take effect before one that was sent earlier, if that is sent again."""
        if call.future.op is KEYS:
            earlier: Iterable[_Call] = self._sent.values()
        else:
            earlier = (other for key in call.keys for other in self._sent_by_key.get(key, ()))
        return any(call.future.op in WRITES or other.future.op in WRITES for other in earlier)

    def _deadline_of(self, call: _Call) -> float:
        # A long transfer may outlast several nodes of a rollout.
        timeout = self._limits.request_timeout
        return max(call.deadline or time.monotonic() + timeout, call.future.progressed_at + timeout)

    def _awaits_answers(self) -> bool:
        return not all(map(is_long_poll, self._sent))

    def _hold(self, call: _Call) -> None:
        if self._sender is None:
            sender = threading.Thread(target=self._run, name="laila-failover", daemon=True)
            sender.start()
            self._sender = sender
        call.deadline = self._deadline_of(call)
        self._held[call.future] = call

    # -- without the lock --

    def _must_not_wait(self) -> bool:
        return threading.current_thread() is self._sender or self._in_io_thread()

    def _forget(self, call: _Call) -> None:
        with self._changed:
            self._unsend(call)
            self._has_news = True
            self._changed.notify_all()

    def _send(self, call: _Call) -> None:
        link = call.link
        assert link is not None
        try:
            call.send(link)
        except PeerLost as error:
            call.future.failed(error)

    def _run(self) -> None:
        began = time.monotonic()
        while True:
            pause = _POLL_INTERVAL if time.monotonic() < began + RETRY_INTERVAL else RETRY_INTERVAL
            with self._changed:
                self._changed.wait_for(lambda: self._has_news, pause)
                self._has_news = False
            self._send_held()
            self._expire()
            with self._changed:
                if not self._held:
                    self._sender = None
                    self._changed.notify_all()
                    return

    def _send_held(self) -> None:
        """Send the held calls, oldest first, until there is no way or one of them has been refused."""
        last = -1
        while True:
            pool = self._replicated_pool()
            with self._changed:
                call = min(self._held.values(), key=lambda held: held.number, default=None)
                if call is None or call.number <= last or self._closed:
                    return
                if not (self._assign_link(call) if pool is None else not self._awaits_answers()):
                    return
                del self._held[call.future]
                self._changed.notify_all()
            last = call.number
            try:
                if pool is None:
                    self._send(call)
                else:
                    call.run(pool)
                call.future.detach()
            except Exception as error:  # its caller gets the error
                call.future.reject(error)

    def _expire(self) -> None:
        """Fail the held calls whose time is up, and all of them if waiting would not help."""
        view = self._nodes.view
        refusal = None if view.nodes or is_transient(view.problem) else self._nodes.explained(view.error())
        now = time.monotonic()

        def is_over(call: _Call) -> bool:
            if view.is_compared and call.wait_ends + _MIN_WAIT < now:
                return True
            # Calls that a node is answering have timeouts of their own, and the held ones only wait for their turn.
            return (call.deadline or now) < now and not self._awaits_answers()

        with self._changed:
            expired = [call for call in self._held.values() if self._closed or refusal or is_over(call)]
            for call in expired:
                del self._held[call.future]
            self._changed.notify_all()
        for call in expired:
            call.future.reject(type(refusal)(**refusal.fields()) if refusal else self._not_taken(call))

    def _not_taken(self, call: _Call) -> LailaError:
        what = call.future.what
        if self._closed:
            return Closed(f"{what}: the connection was closed before a node took the call; it has not run")
        if call.error is not None and not isinstance(call.error, PeerLost | Closed):
            return call.error
        view = self._nodes.view
        waited = "its timeout" if call.wait_ends < time.monotonic() else f"{self._limits.request_timeout:g} s"
        if view.nodes and view.replicas is not None:
            problems = view.replicas.problems()
            details = "; ".join(f"{address}: {problem}" for address, problem in problems.items())
            return QuorumLost(
                f"{what}: no majority of the replicas has answered for {waited}, and the call has not run ({details}); "
                f"see {replicas_command(view.replicas.listed, 'status')}",
                executed="no",
                reasons=problems,
            )
        return PeerLost(
            f"{what}: no node took the call within {waited}; it has not run ({view.problem})", executed="no"
        )


def _new_call(
    number: int, future: CallFuture, send: Callable[[Link], None], run: Callable[[Pool], None]
) -> _Call:
    call = _Call(number, future, send, run)
    if not isinstance(future, VersionedFuture):
        call.keys = frozenset(resolve_ids(future.ids, nicknames=True))
    elif not future.long_poll:
        call.keys = frozenset(future.request.ids)
    elif future.request.seconds < MAX_HOLD:
        call.wait_ends = time.monotonic() + future.request.seconds
    return call
