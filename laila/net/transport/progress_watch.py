"""The timeouts of one link: fails the calls that make no progress, and tells the other side that its own advance.

A fixed deadline would fail a large value on a slow network. So a call fails only after `request_timeout` without
progress. It makes progress while its body or that of its answer moves, while the other side reports that its work
advances, and while it may still be on its way (round_trips.py).

Suppose that the timeout is 30 s, and that Ann sends Bob an array that takes 100 s to arrive and 40 s to write:

1. At each of Ann's ticks, more of the body has left, so `check` renews the call.
2. At each of Bob's ticks during the write, its `Activity` has advanced, so `check` sends a progress report. At Ann,
   `reported` renews the call.
3. If Bob's disk hangs, the reports stop, and 30 s later Ann's `check` fails the call.
"""

from __future__ import annotations

import time
import weakref

from laila.errors import DeadlineExceeded, PeerLost
from laila.net.transport.multiplexer import Multiplexer
from laila.net.transport.spooling import BodyReader
from laila.net.wire.frames import FrameKind
from laila.net.wire.messages import pack_error


class ProgressWatch:
    """When the calls and bodies of a link last advanced. Times are monotonic seconds."""

    __slots__ = ("_checked_at", "_link", "_receiving_since", "_renewed", "_sending_since")

    def __init__(self, link: Multiplexer) -> None:
        # In a cycle, a closed link would keep its buffers until the next garbage collection.
        self._link: Multiplexer = weakref.proxy(link)
        self._checked_at = time.monotonic()
        self._renewed: dict[int, float] = {}
        """When each call that has made progress last did so, by request id."""
        self._receiving_since = self._checked_at, 0
        """Since when the session has received the same number of bytes of bodies, and that number."""
        self._sending_since = self._checked_at, 0
        """Since when large answers have been waiting without a chunk being sent, and the number of chunks."""

    def reported(self, request_id: int) -> None:
        """Handle a progress report of the other side. The id 0 stands for the bytes of the link as a whole."""
        link = self._link
        if not request_id or getattr(link.pending_call(request_id), "large", False):
            link.receipts += 1
        self._renew(request_id, time.monotonic())
        if (FrameKind.REPLY_BODY, request_id) in link.session.receiving:  # it waits for a disk
            self._receiving_since = time.monotonic(), link.session.body_bytes_in

    def check(self, now: float) -> None:
        """Report the progress of the other side's requests, and fail the calls of this side that make none."""
        link = self._link
        session = link.session
        since, self._checked_at = self._checked_at, now
        if session.waiting:
            self._watch_sources(now)
        if session.receiving:
            link.review_bodies()
        with link.lock:
            for request_id, activity in link.activities.copy().items():
                if activity.has_advanced(since):
                    session.report_progress(request_id)
            self._renew_offers_locked(since, now)
            for request_id in session.moving():
                self._renew(request_id, now)
            awaited = sum(body.size for body in session.receiving.values() if body.is_awaited)
            if session.out_bytes:
                link.flush_locked()
        timeout = link.limits.request_timeout
        delay = link.round_trips.delay(now, link.last_contact)
        self._drop_untaken_answers(now, timeout + delay)
        if session.receiving:  # a body may be leaving room for one that was cancelled since
            for budget in link.budgets.calls, link.budgets.internal:
                budget.serve()
        if not awaited or session.body_bytes_in != self._receiving_since[1]:
            self._receiving_since = now, session.body_bytes_in
        elif now - self._receiving_since[0] > timeout + delay:  # other bodies wait for this memory
            link.refuse(
                PeerLost(f"{link.where()} sent nothing of a body of {awaited} bytes for {timeout:g} s")
            )
            return
        for request_id in list(self._renewed):
            if request_id not in link.pending:
                del self._renewed[request_id]
        self._expire_calls(since, now, delay)

    def _watch_sources(self, now: float) -> None:
        """Keep both sides from giving up on a body that waits for this side's disk, or for its turn to use it."""
        link = self._link
        session = link.session
        with link.lock:
            starved = [body for body in session.waiting.values() if body.credit and not body.is_ready]
            for body in starved:
                if body.kind == FrameKind.REPLY_BODY:
                    session.report_progress(body.request_id)
            if starved and not any(body.loaded or body.is_ready for body in session.unsent_answers):
                self._sending_since = now, session.chunks_sent  # the other side has nothing to take
        for body in starved:
            if isinstance(body.source, BodyReader):
                body.source.fail_if_stalled(now, link.limits.request_timeout / 2)

    def _expire_calls(self, since: float, now: float, delay: float) -> None:
        """Fail the calls without progress. `delay` is how long a message may be on its way at present."""
        link = self._link
        timeout = link.limits.request_timeout
        waits = self._receiving_since[0] < now
        for request_id, (call, deadline) in link.pending.copy().items():
            age = now - self._renewed.get(request_id, deadline - timeout)
            if age >= timeout + delay:
                link.give_up(request_id, f"{link.where()} gave no answer in time")
            elif age > now - since:
                waits = True
                if age < delay:  # it may not even have arrived yet
                    link.progressed_at = now
                    call.progressed(now)
        if waits and link.round_trips.sent_at is None:
            link.ping(now)  # its round trip tells whether the network is slow, or the peer

    def _renew_offers_locked(self, since: float, now: float) -> None:
        """Count it as progress of a call if its body waits for memory behind transfers that advance."""
        session = self._link.session
        for (kind, request_id), body in session.receiving.items():
            if not body.accepted and body.waits_for is not None and body.waits_for.has_advanced(since):
                if kind == FrameKind.REQUEST_BODY:
                    session.report_progress(request_id)
                else:
                    self._renew(request_id, now)

    def _drop_untaken_answers(self, now: float, timeout: float) -> None:
        """Free the large answers of a peer that takes none of them, because others may be waiting for the memory."""
        link = self._link
        session = link.session
        with link.lock:
            if session.chunks_sent != self._sending_since[1] or not session.unsent_answers:
                self._sending_since = now, session.chunks_sent
            elif now - self._sending_since[0] > timeout:
                error = DeadlineExceeded(
                    f"the call has run, but its answer was not taken for {timeout:.0f} s"
                )
                session.drop_answers(pack_error(error))
                link.flush_locked()

    def _renew(self, request_id: int, now: float) -> None:
        """Record that a call has made progress, which restarts its timeout."""
        if (call := self._link.pending_call(request_id)) is not None:
            self._renewed[request_id] = now
            self._link.progressed_at = now
            call.progressed(now)
