"""The calls of a peer behind a load balancer: they wait while its node is replaced, and then go to the next node.

A call is sent again only if that cannot apply it twice: it is a read, or it is known not to have run. A node that is
stopping refuses new calls in that way, so a planned restart fails no call. Calls keep their order: while one is held,
later ones are held behind it, and none goes to another link until the previous link has answered all of its calls.

A node that reports no quorum may be cut off from the others. Its link is given up, so that the address is dialed again.
So is that of a node whose disk does not respond.

Failover between nodes is opt-in. Most pools belong to one node, and silently switching nodes would look like data loss.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from laila.errors import Busy, Closed, DeadlineExceeded, LailaError, PeerLost, QuorumLost, StorageError
from laila.peering.futures import Future
from laila.peering.limits import Limits
from laila.peering.transport.link import Link
from laila.peering.verbs.call_future import CallFuture
from laila.peering.wire.messages import WRITES

RETRY_INTERVAL = 0.05
"""Seconds between attempts to send the held calls."""


@dataclass(slots=True, eq=False)
class _Call:
    number: int
    future: CallFuture
    send: Callable[[Link], None]
    link: Link | None = None
    has_left_node: bool = False
    deadline: float | None = None
    """The monotonic time at which the call is given up. It is set when the call is held."""


class Failover:
    """Sends calls to whichever node answers at `address`, and is the driver of their futures. Thread-safe.

    `route` returns the current link, or raises PeerLost. `in_io_thread` tells whether the caller must not wait.
    """

    def __init__(
        self, address: str, route: Callable[[], Link], limits: Limits, in_io_thread: Callable[[], bool]
    ) -> None:
        self.address = address
        self._route = route
        self._limits = limits
        self._in_io_thread = in_io_thread
        self._changed = threading.Condition()
        self._numbers = itertools.count()
        self._sent: dict[Future, _Call] = {}
        self._held: dict[Future, _Call] = {}
        self._link: Link | None = None
        self._refused: tuple[Link | None, float] = None, 0.0
        """The link of a node that is stopping, and the monotonic time until which it gets no more calls."""
        self._sender: threading.Thread | None = None
        """The thread that sends the held calls. It runs only while there are any."""
        self._closed = False

    def submit(self, future: CallFuture, send: Callable[[Link], None]) -> None:
        """Call `send` with a link, now or when there is one. Waits while `max_requests` calls are held."""
        future.driver = self
        future.add_done_callback(self._forget)
        with self._changed:
            while len(self._held) >= self._limits.max_requests:
                if self._must_not_wait():
                    raise Busy(f"{len(self._held)} calls are waiting for {self.address}; try again later")
                self._changed.wait()
            call = _Call(next(self._numbers), future, send)
            if self._sender is not None or not self._assign_link(call):
                self._hold(call)
                return
        try:
            self._send(call)
        except BaseException:
            self._forget(future)
            raise

    def retry(self, future: CallFuture, error: LailaError) -> bool:
        """Hold a failed call if it may be sent again, and return whether it is held."""
        is_unfit = isinstance(error, QuorumLost) or (
            isinstance(error, StorageError) and error.reason == "hung"
        )
        if is_unfit or isinstance(error, PeerLost):
            repeatable = getattr(error, "executed", "") == "no" or future.op not in WRITES
        else:
            repeatable = isinstance(error, Closed) and _is_long_poll(future)
        if is_unfit and (sent := self._sent.get(future)) is not None:
            repeatable = repeatable and not sent.has_left_node
            sent.has_left_node = True
            if sent.link is not None and not sent.link.retired_as:
                sent.link.retire(
                    "closing", "this client tries another node, because that one cannot serve it"
                )
                sent.link.end_long_polls()
        with self._changed:
            if not repeatable or self._closed or future not in self._sent:
                return False
            call = self._sent.pop(future)
            self._refused = call.link, time.monotonic() + self._limits.request_timeout / 2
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
        """Record the call as sent on the current link. Return False if it cannot be sent yet."""
        try:
            link = self._route()
        except LailaError:
            return False
        refused, until = self._refused
        if link.retired_as == "closing" or (link is refused and time.monotonic() < until):
            return False
        if link is not self._link and self._awaits_answers():
            return False
        if link is not call.link and _is_long_poll(call.future):
            call.deadline = None  # one wait may outlast several nodes of a rollout
        self._link = link
        call.link = link
        self._sent[call.future] = call
        return True

    def _awaits_answers(self) -> bool:
        return not all(map(_is_long_poll, self._sent))

    def _hold(self, call: _Call) -> None:
        if self._sender is None:
            sender = threading.Thread(target=self._run, name="laila-failover", daemon=True)
            sender.start()
            self._sender = sender
        timeout = self._limits.request_timeout
        # A long transfer may outlast several nodes of a rollout.
        call.deadline = max(call.deadline or time.monotonic() + timeout, call.future.progressed_at + timeout)
        self._held[call.future] = call

    # -- without the lock --

    def _must_not_wait(self) -> bool:
        return threading.current_thread() is self._sender or self._in_io_thread()

    def _forget(self, future: Future) -> None:
        with self._changed:
            self._sent.pop(future, None)
            self._changed.notify_all()

    def _send(self, call: _Call) -> None:
        link = call.link
        assert link is not None
        try:
            call.send(link)
        except PeerLost as error:
            call.future.failed(error)

    def _run(self) -> None:
        while True:
            time.sleep(RETRY_INTERVAL)
            self._expire()
            self._send_held()
            with self._changed:
                if not self._held:
                    self._sender = None
                    return

    def _send_held(self) -> None:
        """Send the held calls, oldest first, until there is no link or one of them has been refused."""
        last = -1
        while True:
            with self._changed:
                call = min(self._held.values(), key=lambda held: held.number, default=None)
                if call is None or call.number <= last or not self._assign_link(call):
                    return
                del self._held[call.future]
            last = call.number
            try:
                self._send(call)
                call.future.detach()
            except Exception as error:  # its caller gets the error
                call.future.reject(error)

    def _expire(self) -> None:
        now = time.monotonic()
        timeout = self._limits.request_timeout
        with self._changed:
            expired = [call for call in self._held.values() if self._closed or (call.deadline or now) < now]
            for call in expired:
                del self._held[call.future]
        when = "before the peer was closed" if self._closed else f"within {timeout:g} s"
        for call in expired:
            text = f"{call.future.what}: no node at {self.address} took the call {when}; it has not run"
            call.future.reject(PeerLost(text, executed="no"))


def _is_long_poll(future: Future) -> bool:
    return getattr(future, "long_poll", False)
