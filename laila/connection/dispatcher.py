"""Decides when each call of a connection runs, whether it is tried again, and when it is given up.

A program stores A, reads A and reads B, and its node stops:

    memorize A    sent; the node answers that it is stopping, and has not run it    sent again to another node
    remember A    behind the write, because calls on one entry keep their order     sent when that is answered
    remember B    sent; its link is lost                                            sent again, since it only reads

If no node returns, all three fail when the connection's timeout has passed since the program made them.

**One thread owns all of this state.** A program's thread can be interrupted at any line, and a signal handler or a
finalizer can make a call in the middle of another. So such a thread only adds its call to `_new`, which is one step.

**A thread that waits for one call after the other runs them itself,** because two thread switches cost as much as a
round trip. Its call stays in `_new` until it waits; if it does anything else, the dispatcher takes the call within
`_TICK`. The caller holds the call's `claim` while it runs it, and has nothing to undo. If the dispatcher finds that
claim free and the call unanswered, the caller was interrupted, and the calls behind it go on.
"""

from __future__ import annotations

import math
import queue
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from laila.connection import attempts
from laila.connection.calls import Call, EntryOrder, Stage
from laila.connection.retries import LARGE_WRITE, may_repeat, retry_pauses
from laila.connection.routes import Route
from laila.entries.call_future import CallFuture
from laila.entries.keyed_executor import MAX_GROUP, KeyedExecutor
from laila.entries.replaced_fields import ReplacedEntries
from laila.entries.versioned_calls import VersionedFuture
from laila.entries.worker_threads import WorkerThreads
from laila.errors import Closed, DeadlineExceeded, LailaError, LimitExceeded, PeerLost
from laila.net.link_future import left_to_parent
from laila.net.long_poll import MAX_HOLD
from laila.net.network import drain_timeout
from laila.net.transport.link import Link
from laila.pools.backend import MAYBE_CHANGED, is_transient
from laila.pools.base import Pool
from laila.system.call_log import CallLog
from laila.system.runtime import call_trace, interrupts, reentry
from laila.system.runtime.activity import Activity
from laila.system.runtime.call_trace import FAILOVER, QUEUE
from laila.system.runtime.deadlines import GRACE, Deadline
from laila.system.runtime.mutex import Flag

WORKERS = 8
"""The most attempts that run on a pool at once, beside those that callers run themselves."""
MAX_UNFINISHED = 16_384
"""A thread that may block waits before it makes more calls than this. An event loop never does."""
_TICK = 0.04
_AWAKE = 0.5
"""Seconds for which the thread goes on ticking after a call."""
_QUICK_TICK = 0.005
"""The same during the first tick without a route, in which a new link or a new leader is usually ready."""
_MAX_SCANNED = 64
"""With more new calls than this, a caller does not look among them for one that it would overtake."""
_CROWD = 3
"""With more unfinished calls than this, small writes are committed together."""
_MAX_GROUPS = 2
"""The most group commits at once. The writes that come meanwhile form the next one."""
_MAX_READ_GROUP = 500
"""The most reads that share a request."""

_NEW = Stage.NEW  # looking up members of an enum is slow
_WITH_CALLER = Stage.WITH_CALLER


class _Habit(threading.local):
    waits = False
    """Whether this thread has waited for its last call without a timeout, and so probably will for the next."""


class Dispatcher:
    """The calls of one process on one route. Thread-safe. Its thread ends when it is closed or freed."""

    def __init__(self, route: Route, timeout: float, log: CallLog) -> None:
        self.route = route
        self._log = log
        self._timeout = timeout
        self._habit = _Habit()
        self._new: dict[Call, None] = {}
        # The class is looked up only now, since gevent may replace it after laila was imported.
        self._inbox: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._is_awake = False
        """Whether the thread will look at `_new` within a tick."""
        self._was_used = False
        self._end_reason = ""
        self._has_ended = False
        self._is_forked = False
        # Only the dispatcher's thread changes these.
        self._calls: dict[Call, None] = {}
        self._order = EntryOrder()
        self._with_callers: set[Call] = set()
        self._ready: deque[Call] = deque()
        self._pausing: dict[Call, float] = {}
        self._with_workers: set[Call] = set()
        self._busy_workers = 0
        self._groups = 0
        self._sent_waits: set[Call] = set()
        self._awake_until = 0.0
        self._next_expiry = math.inf
        self._answered_at = -math.inf
        self._routeless_since: float | None = None
        self._must_finish = Flag()
        self._workers = WorkerThreads(
            WORKERS, "laila-call", lambda: None, self._must_finish, outlasts_main_thread=True
        )
        self._readers = KeyedExecutor(WORKERS, "waits", outlasts_main_thread=True)
        weakref.finalize(self, self._inbox.put, None).atexit = False
        self._thread = threading.Thread(
            target=_serve, args=(self._inbox,), name="laila-dispatcher", daemon=True
        )
        self._thread.start()

    # ---- in a program's thread: every step is complete in itself ----

    def submit(
        self, future: CallFuture, arguments: Any = None, begin: Callable[[], None] | None = None
    ) -> None:
        """Start a call, or with `begin` a series. Raises Closed."""
        if len(self._calls) + len(self._new) > MAX_UNFINISHED:
            self._await_room()
        if self._end_reason:
            raise Closed(self._end_reason)
        call = self._call_for(future, arguments, begin)
        habit = self._habit
        is_deferred = habit.waits and not call.is_wait and begin is None
        habit.waits = False
        self._was_used = True
        self._new[call] = None
        if not (is_deferred and self._is_awake):
            self._wake()
        if call.writes and interrupts.follows_ctrl_c():
            self._must_finish.set()  # Ctrl-C abandons only the calls that were made before it

    def _call_for(self, future: CallFuture, arguments: Any, begin: Callable[[], None] | None) -> Call:
        own = None
        if isinstance(future, VersionedFuture):
            own = future.timeout
            if future.long_poll:
                seconds = future.request.seconds
                patience = self._timeout if seconds >= MAX_HOLD else min(self._timeout, GRACE)
                return Call(self, future, None, Deadline(seconds + patience, patience), seconds < MAX_HOLD)
        if own is None:
            return Call(self, future, arguments, Deadline(self._timeout, self._timeout), False, begin)
        seconds = max(own, min(self._timeout, GRACE))
        return Call(self, future, arguments, Deadline(seconds, min(seconds, self._timeout)), True)

    def _await_room(self) -> None:
        if self.must_not_wait() or _is_in_event_loop():
            return
        while len(self._calls) + len(self._new) > MAX_UNFINISHED and not self._end_reason:
            self._wake()
            time.sleep(_QUICK_TICK)

    def _wake(self) -> None:
        if self._has_ended:
            self._reject_late()
        elif self._inbox.empty():  # whatever is in there has the same effect
            self._inbox.put(self._work)

    def _reject_late(self) -> None:
        """Fail the calls that the dispatcher has not seen, or has left to their callers, when it was closed."""
        for call in (*list(self._new), *list(self._calls)):
            if not (call.future.done or call.is_with_caller or call.stage is Stage.SENT):
                call.future.reject(self._closed_error(call))

    def must_not_wait(self) -> bool:
        """Whether this thread is needed for the answers: it is laila's own, or in the middle of a call."""
        is_own = threading.get_ident() == self._thread.ident or self.route.is_io_thread()
        return is_own or reentry.is_in_request()

    def wait_for(self, call: Call, until: float | None) -> None:
        """Return when a call has ended, or at the monotonic time `until`."""
        future = call.future
        if self._is_forked:
            future.reject(Closed(f"{future.what}: this process was forked; the answer goes to the parent"))
            return
        if until is not None and until <= time.monotonic():
            self._wake()
            return
        if self.must_not_wait():
            self._wake()
            raise RuntimeError(f"{future.what} has started, but {reentry.REFUSAL}")
        if until is None:
            self._habit.waits = True
            call.is_awaited = True
            if self._is_crowded(call):
                if self._groups < _MAX_GROUPS or not self._is_awake:  # otherwise the end of a commit wakes it
                    self._wake()
                future.block(None)
            elif call.stage is _NEW and call.begin is None and call.thread == threading.get_ident():
                call.deadline.run_request(self._run_in_caller, call)
        if not future.done:
            self._wake()
            future.block(until)
        if call.followers:
            self._wake()
        if future.done:
            call.log_end(self._log)

    def _is_crowded(self, call: Call) -> bool:
        """Whether this write had better share a commit with others, which costs less than one for each."""
        if not call.writes or len(self._new) + len(self._calls) <= _CROWD:
            return False
        pool = self.route.pool()
        return pool is not None and attempts.group_of(pool, call) is not None

    def _run_in_caller(self, call: Call) -> None:
        future = call.future
        with call.claim:
            if call.stage is not _NEW or call.is_wait or self._would_overtake(call):
                return
            pool = self.route.pool()
            if pool is None:
                self._send_in_caller(call)
            elif pool.transactional:  # a server's client library may block where no deadline reaches
                call.stage = _WITH_CALLER
                call.trace.begin_request()
                call_trace.make_current((call.trace,))
                try:
                    value = attempts.run_on(pool, self.route.name, call)
                except LailaError as error:
                    interrupts.raise_if_interrupt(error)
                    if is_transient(error):
                        call.error = error
                    else:
                        future.reject(error)
                else:
                    future.resolve(value)
        if future.done:
            self._new.pop(call, None)

    def _send_in_caller(self, call: Call) -> None:
        if call.writes:
            self.route.prepare_write()
        node = self.route.node()
        link = None if node is None else node.link
        if link is None or not link.has_capacity or call.future.at_risk:
            return
        call.node = node
        call.link = link
        call.stage = _WITH_CALLER
        try:
            attempts.send_over(link, self.route.name, call, is_awaited=True)
        except LailaError as error:
            call.error = error
            return
        link.drive(call.future, time.monotonic() + _TICK)  # only briefly: the answer may come on another link
        if not call.future.done:
            link.share()
            call.stage = Stage.SENT

    def _would_overtake(self, call: Call) -> bool:
        # In this order, because the dispatcher enters a call in `_order` before it removes it from `_new`.
        new = list(self._new)
        if len(new) > _MAX_SCANNED:
            return True
        for earlier in new:
            if earlier is call:
                return self._order.delays(call)
            if not earlier.future.done and call.must_follow(earlier):
                return True
        return True  # the dispatcher has seen it

    def take_step(self, series: Call, future: CallFuture, arguments: Any) -> None:
        self._tell(
            self._take_step, series, Call(self, future, arguments, series.deadline, False, step_of=series)
        )

    def cancel(self, call: Call) -> None:
        self._tell(self._cancel, call)

    def take_back(self, call: Call, error: LailaError) -> bool:
        """Return whether the dispatcher will decide about a call that has failed on a link."""
        if self._is_forked or self._has_ended or not (is_transient(error) or isinstance(error, Closed)):
            return False
        self._tell(self._failed_on_link, call, error)
        return True

    def drain(self) -> None:
        """Wait for the unfinished calls, until they have made no progress for a few seconds."""
        patience = drain_timeout()
        began = time.monotonic()
        self._wake()
        while calls := [
            call for call in (*list(self._new), *list(self._calls)) if _is_worth_waiting_for(call, began)
        ]:
            is_in_outage = self.route.pool() is None and self.route.node() is None and self.route.is_settled
            if is_in_outage and not any(call.writes for call in calls):
                return
            progressed_at = max(began, self._answered_at, *(call.progressed_at for call in calls))
            if time.monotonic() > progressed_at + patience or not self._thread.is_alive():
                return
            calls[-1].future.block(time.monotonic() + _TICK)

    def close(self) -> None:
        """Refuse new calls, `drain` the others, fail those that are left, and close the route."""
        self._end_reason = "the connection was closed"
        self._tell(self._end_waits)
        try:
            self.drain()
        finally:
            self._tell(self._end_all)
            self._thread.join(GRACE)
            self.route.close()
            self._workers.close(done=not self._busy_workers and self._is_worker_free())
            self._readers.close(_TICK)

    def _is_worker_free(self) -> bool:
        return not threading.current_thread().name.startswith(
            "laila-call"
        )  # a callback may close the connection

    def leave_to_parent(self) -> None:
        """Stop in a forked child. Under gevent the thread is a greenlet, which the child has too."""
        self._is_forked = True
        self._end_reason = "this process was forked"
        with left_to_parent():
            self.route.leave_to_parent()

    def _tell(self, action: Callable[..., object], *arguments: object) -> None:
        """Have the dispatcher's thread do something."""
        self._inbox.put(partial(self._work, partial(action, *arguments)))

    # ---- in the dispatcher's thread ----

    def _work(
        self, action: Callable[[], object] | None = None
    ) -> tuple[Callable[[], Any], float | None] | None:
        """Do what is due. Return the next step, with the seconds after which it is taken if nothing else happens."""
        if self._is_forked or self._has_ended:
            if action is not None and self._has_ended:
                action()
            return None
        self._is_awake = True
        self._admit()
        if action is not None:
            action()
        if self._has_ended:
            return None
        if not self._inbox.empty():
            return self._work, 0.0  # calls that are started together can share a commit or a packet
        now = time.monotonic()
        self._review_callers()
        if self._pausing:
            self._end_pauses(now)
        if now >= self._next_expiry:
            self._expire(now)
        self._start_ready(now)
        return self._next_step(now)

    def _next_step(self, now: float) -> tuple[Callable[[], Any], float | None] | None:
        if self._routeless_since is not None and now < self._routeless_since + _TICK:
            return self._work, _QUICK_TICK
        if self._pausing:
            return self._work, min(_TICK, max(0.0, min(self._pausing.values()) - now))
        if self._was_used:
            self._was_used = False
            self._awake_until = now + _AWAKE
        if now < self._awake_until or self._new or self._with_callers or self._ready:
            return self._work, _TICK
        self._is_awake = False
        if self._new:  # its caller has seen the thread awake
            return self._work, 0.0
        if self._calls:
            return self._work, min(max(_TICK, self._next_expiry - now), MAX_HOLD)
        return None

    def _admit(self) -> None:
        new = list(self._new)
        while new and new[-1].is_with_caller:  # nothing waits for these
            new.pop()
        for call in new:
            if not call.future.done:
                self._enter(call)
                for earlier in self._order.enter(call):
                    self._put_behind(call, earlier)
                self._take_over(call)
            self._new.pop(call, None)

    def _enter(self, call: Call) -> None:
        self._calls[call] = None
        self._next_expiry = min(self._next_expiry, call.deadline.ends)

    def _take_step(self, series: Call, step: Call) -> None:
        if self._has_ended:  # which has failed the series
            return
        series.step = step
        step.stage = Stage.BEHIND
        self._enter(step)
        self._release(step)

    def _put_behind(self, call: Call, earlier: Call) -> None:
        call.before.add(earlier)
        earlier.followers.append(call)

    def _review_callers(self) -> None:
        for call in list(self._with_callers):
            self._take_over(call)

    def _take_over(self, call: Call) -> None:
        """Go on with a call from wherever its caller has left it, unless that is still running it."""
        if not call.claim.acquire(False):
            self._with_callers.add(call)
            return
        stage = call.stage
        if stage is _NEW:
            call.stage = Stage.BEHIND
        call.claim.release()
        self._with_callers.discard(call)
        if call.future.done:
            self._answered(call)
        elif stage is _NEW:
            self._release(call)
        elif stage is Stage.SENT:
            self._follow(call)
        elif call.error is not None:
            self._failed(call, call.error)
        else:
            call.future._observed = True  # the program has got the exception
            outcome = f"; {MAYBE_CHANGED}" if call.writes else ""
            self._give_up(call, PeerLost(f"{call.future.what} was interrupted{outcome}"))

    def _release(self, call: Call) -> None:
        if not call.before and call.stage is Stage.BEHIND and call in self._calls:
            call.stage = Stage.READY
            self._ready.append(call)
            if self._routeless_since is not None:
                call.trace.enter(FAILOVER)

    def _follow(self, call: Call) -> None:
        """Learn when someone else completes the future."""
        call.future.add_done_callback(lambda _: self._tell(self._answered, call))

    # -- starting attempts --

    def _start_ready(self, now: float) -> None:
        ready = self._ready
        links: set[Link] = set()
        is_routed = True
        while ready:
            call = ready[0]
            if call.future.done:
                ready.popleft()
                continue
            if call.begin is not None:
                ready.popleft()
                call.stage = Stage.IN_STEPS
                self._follow(call)
                call.begin()
                continue
            if call.writes:
                self.route.prepare_write()
            pool = self.route.pool()
            node = None if pool is not None else self.route.node()
            link = None if node is None else node.link
            is_routed = pool is not None or link is not None
            if pool is not None and not call.is_wait:
                # A call that pauses keeps its worker, so a server that is down gets only a few attempts at a time.
                is_groupable = call.writes and attempts.group_of(pool, call) is not None
                if self._busy_workers + len(self._pausing) >= WORKERS or (
                    is_groupable and self._groups >= _MAX_GROUPS
                ):
                    break
            elif pool is None and (link is None or not link.has_capacity):
                break
            ready.popleft()
            call.node = node
            call.link = link
            try:
                if link is not None:
                    links.add(link)
                    self._send(call, link)
                elif pool is not None:
                    self._start_on(pool, call)
            except Exception as error:  # the waiting caller gets the error
                self._failed(call, error)
        for link in links:
            link.share()
        if not is_routed:
            self._note_no_route(now)
        elif self._routeless_since is not None:
            self._routeless_since = None
            for call in ready:
                call.trace.enter(QUEUE)

    def _note_no_route(self, now: float) -> None:
        if self._routeless_since is None:
            self._routeless_since = now
            for call in self._ready:
                call.trace.enter(FAILOVER)
        if (refusal := self.route.refusal()) is not None:
            while self._ready:
                self._give_up(self._ready.popleft(), type(refusal)(**refusal.fields()))

    def _send(self, call: Call, link: Link) -> None:
        if call.future.at_risk and call.replaced is None:
            call.stage = Stage.BEHIND
            call.replaced = ReplacedEntries(call.future.at_risk, partial(self._read_before, call))
            return
        if call.is_wait:
            _require_room_for_wait(len(self._sent_waits), link)
            self._sent_waits.add(call)
        call.stage = Stage.SENT
        attempts.send_over(link, self.route.name, call, is_awaited=True)
        self._follow(call)

    def _read_before(self, write: Call, future: VersionedFuture) -> None:
        """Start a read in the turn of a write, which goes on when it has ended."""
        read = Call(self, future, None, write.deadline, write.has_own_timeout, step_of=write)
        read.stage = Stage.BEHIND
        self._enter(read)
        self._put_behind(write, read)
        self._release(read)

    def _start_on(self, pool: Pool, call: Call) -> None:
        if not pool.transactional:
            call.activity = Activity()
        if call.is_wait:
            call.stage = Stage.POLLING
            call.trace.begin_request()
            self._follow(call)
            attempts.start_waiting(pool, self.route.name, call, self._readers, _watched)
            return
        calls = [call]
        group = attempts.group_of(pool, call)
        is_group = group is not None and call.writes
        if group is not None:
            size = MAX_GROUP if call.writes else _MAX_READ_GROUP
            while self._ready and len(calls) < size and attempts.group_of(pool, self._ready[0]) is group:
                if not (other := self._ready.popleft()).future.done:
                    calls.append(other)
        for one in calls:
            one.stage = Stage.WITH_WORKER
            one.trace.begin_request()
        self._with_workers.update(calls)
        self._busy_workers += 1
        self._groups += is_group
        try:
            self._workers.submit(partial(self._run_in_worker, pool, calls, is_group))
        except RuntimeError:  # no thread can be started, as when the interpreter is exiting
            self._run_in_worker(pool, calls, is_group)

    def _run_in_worker(self, pool: Pool, calls: list[Call], is_group: bool) -> None:
        """Run one attempt, or a group of them. This is the only step that a worker takes."""
        first = calls[0]
        failure = None
        answers: dict[Call, Any] = {}
        try:
            if len(calls) > 1:
                answers = _watched(first, partial(_traced, calls, attempts.run_together, pool, calls))
            elif not first.future.done:
                answers[first] = _watched(
                    first, partial(_traced, calls, attempts.run_on, pool, self.route.name, first)
                )
        except Exception as error:  # the waiting caller gets the error
            failure = error
        for call, value in answers.items():
            with call.claim:  # the dispatcher may be giving it up
                if not call.future.done:
                    call.future.resolve(value, callbacks=False)
        self._tell(self._worker_ended, calls, is_group, failure)
        for call in answers:  # last, because one may wait for another call
            call.future._run_callbacks()

    # -- the end of an attempt --

    def _worker_ended(self, calls: list[Call], is_group: bool, failure: Exception | None) -> None:
        self._busy_workers -= 1
        self._groups -= is_group
        self._with_workers.difference_update(calls)
        for call in calls:
            if call.future.done:
                self._answered(call)
            elif failure is not None:
                self._failed(call, failure)
            else:
                call.must_run_alone = True
                call.stage = Stage.READY
                self._ready.append(call)

    def _failed_on_link(self, call: Call, error: LailaError) -> None:
        if not call.claim.acquire(
            timeout=2 * _TICK
        ):  # a caller that has sent it is about to stop reading the link
            self._tell(self._failed_on_link, call, error)
            return
        call.claim.release()
        self._admit()
        self._review_callers()
        if call.future.done:
            return
        self._sent_waits.discard(call)
        if isinstance(error, Closed) and call.is_wait:  # the node is stopping
            error = PeerLost(str(error), executed="no")
        self._failed(call, error)

    def _failed(self, call: Call, error: Exception) -> None:
        call.link = None
        if not isinstance(error, LailaError) or not is_transient(error):
            self._note_answer(call)
            self._give_up(call, error)
            return
        self.route.note_failure(call, error)
        call.trace.fail(error)
        call.error = error
        now = time.monotonic()
        call.deadline.advance(call.progressed_at)
        if call.pauses is None:
            call.pauses = retry_pauses()
            call.retries_end = call.deadline.ends
        is_over = self._has_ended or call.is_cancelled or now + _TICK >= call.retries_end
        if is_over or not may_repeat(error, writes=call.writes):
            self._give_up(call, error)
            return
        call.stage = Stage.PAUSING
        self._pausing[call] = now + next(call.pauses)

    def _end_pauses(self, now: float) -> None:
        due = [call for call, ends in self._pausing.items() if ends <= now]
        for call in reversed(due):
            del self._pausing[call]
            call.stage = Stage.READY
            self._ready.appendleft(call)

    def _answered(self, call: Call) -> None:
        if call not in self._calls or call in self._with_workers:
            return
        if not _is_silence(call.future._error):
            self._note_answer(call)
        self._forget(call)

    def _note_answer(self, call: Call) -> None:
        if not call.is_wait:
            self._answered_at = time.monotonic()
            call.deadline.advance(self._answered_at)

    def _forget(self, call: Call) -> None:
        """Remove a call that has ended, and let those behind it go on."""
        self._pausing.pop(call, None)
        self._sent_waits.discard(call)
        if not call.is_awaited:
            call.log_end(self._log)
        if (
            call.before or call not in self._calls
        ):  # in the middle of a queue, it stays for the sake of the order
            return
        del self._calls[call]
        self._order.leave(call)
        if call.followers and _is_silence(call.future._error):
            self._next_expiry = 0.0  # theirs has probably come too
        ended = [call]
        while ended:
            call = ended.pop()
            for follower in call.followers:
                follower.before.discard(call)
                self._inherit_progress(follower, call.deadline.progressed_at)
                if not follower.future.done:
                    self._release(follower)
                elif not follower.before and follower in self._calls and follower not in self._with_workers:
                    del self._calls[follower]
                    self._order.leave(follower)
                    ended.append(follower)
            call.followers = []

    def _inherit_progress(self, call: Call, progressed_at: float) -> None:
        """A call that waits behind others is not late while those advance."""
        if not call.has_own_timeout:
            call.deadline.advance(progressed_at)

    # -- giving up --

    def _expire(self, now: float) -> None:
        self._next_expiry = math.inf
        queue_moved_at = max([self._answered_at, *(call.progressed_at for call in self._with_workers)])
        for call in list(self._calls):
            call.deadline.advance(call.progressed_at)
            if call.stage is Stage.BEHIND:
                for earlier in call.before:
                    self._inherit_progress(call, earlier.deadline.progressed_at)
            elif call.stage is Stage.READY and call.error is None:
                self._inherit_progress(call, queue_moved_at)
            if call.future.done:
                continue
            # One that has not begun is not begun for its last moment, which would only leave a write in doubt.
            margin = _TICK if call.stage in (Stage.BEHIND, Stage.READY) else 0.0
            if now + margin < call.deadline.ends or self._ends_by_itself(call):
                self._next_expiry = min(self._next_expiry, max(call.deadline.ends, now + _TICK))
            else:
                self._give_up(call, self._timeout_of(call))

    def _ends_by_itself(self, call: Call) -> bool:
        if call in self._with_callers or call.step in self._calls:
            return True
        if (
            call.stage is Stage.WITH_WORKER
        ):  # the client of replicas obeys the deadline, and knows what has happened
            return call.activity is None or _size_of(call) > LARGE_WRITE
        return call.has_own_timeout and not self.route.is_settled

    def _timeout_of(self, call: Call) -> LailaError:
        waited = "its timeout" if call.has_own_timeout else f"{self._timeout:g} s"
        if call.error is not None and not call.may_have_run and not isinstance(call.error, PeerLost | Closed):
            return call.error
        return self.route.silence(call, waited)

    def _give_up(self, call: Call, error: Exception) -> None:
        future = call.future
        if call.link is not None and not call.link.take_back(future) and call.stage is Stage.SENT:
            # The link is completing it, or is handing it back.
            self._next_expiry = min(self._next_expiry, time.monotonic() + _TICK)
            return
        if (
            call.stage is Stage.POLLING
            and isinstance(future, VersionedFuture)
            and future.end_operation(error)
        ):
            return
        with call.claim:
            if not future.done:
                future.reject(error, callbacks=False)
        if call not in self._with_workers:  # otherwise it may still take effect, so it keeps its place
            self._forget(call)
        future._run_callbacks()
        if call.step is not None:
            self._cancel(call.step)

    def _cancel(self, call: Call) -> None:
        call.is_cancelled = True  # if a link is just handing it back, it is not sent again
        if call in self._calls and not call.future.done and call not in self._with_callers:
            self._give_up(
                call, DeadlineExceeded(f"{call.future.what}: its caller no longer waits; {call.outcome}")
            )

    def _end_waits(self) -> None:
        for call in list(self._calls):
            if call.is_wait and not call.future.done:
                self._give_up(call, Closed(f"{self._end_reason} while this call waited for a write"))

    def _end_all(self) -> None:
        self._has_ended = True
        self._is_awake = False
        self._admit()
        for call in list(self._calls):
            if not call.future.done and call not in self._with_callers:
                self._give_up(call, self._closed_error(call))
        self._inbox.put(None)

    def _closed_error(self, call: Call) -> Closed:
        return Closed(f"{call.future.what}: {self._end_reason} before its answer; {call.outcome}")


def _serve(inbox: queue.SimpleQueue[Callable[[], Any] | None]) -> None:
    """The dispatcher's thread. It refers to the dispatcher only while that has something to do."""
    planned: tuple[Callable[[], Any], float | None] | None = None
    while True:
        try:
            step = inbox.get(timeout=None if planned is None else planned[1])
        except queue.Empty:
            assert planned is not None
            step = planned[0]
        if step is None:
            return
        try:
            planned = step()
        except Exception as error:  # the other calls must still end
            sys.excepthook(type(error), error, error.__traceback__)
        del step


def _watched(call: Call, work: Callable[[], Any]) -> Any:
    """Run work for a call, so that its stations know the deadline and report their progress."""
    if call.activity is not None:
        return call.deadline.run_request(call.activity.run_to_end, work)
    return call.deadline.run_request(work)


def _traced(calls: list[Call], work: Callable[..., Any], *arguments: object) -> Any:
    """Run work for calls within `_watched`, so that its stations say where their time goes."""
    call_trace.make_current([call.trace for call in calls])
    return work(*arguments)


def _require_room_for_wait(waiting: int, link: Link) -> None:
    assert link.peer is not None
    allowed = link.peer.max_requests // 2
    if waiting >= allowed:
        raise LimitExceeded(
            f"{allowed} calls of this connection are waiting for a write already; follow many entries with one "
            "watch(prefix=…), or give the nodes a larger max_requests",
            limit="max_requests", allowed=allowed, got=waiting + 1,
        )  # fmt: skip


def _is_worth_waiting_for(call: Call, since: float) -> bool:
    """Of the calls that begin during a drain, only those of callbacks are. A daemon thread may never stop."""
    if call.future.done or call.is_wait:
        return False
    return call.deadline.began <= since or any(
        thread.ident == call.thread and thread.name.startswith("laila-") for thread in threading.enumerate()
    )


def _is_silence(error: BaseException | None) -> bool:
    return isinstance(error, LailaError) and is_transient(error)


def _size_of(call: Call) -> int:
    if isinstance(call.future, VersionedFuture):
        return sum(record.nbytes for _, record in call.future.request.items)
    if call.writes and not isinstance(call.arguments[1], bool):
        return sum(record.nbytes for record in call.arguments[1])
    return 0


def _is_in_event_loop() -> bool:
    asyncio = sys.modules.get("asyncio")
    sniffio = sys.modules.get("sniffio")
    in_trio = sniffio is not None and sniffio.thread_local.name == "trio"
    return in_trio or (asyncio is not None and asyncio._get_running_loop() is not None)
