"""The worker threads for pools that block on disks and networks.

Calls of one source on the same key run in the order in which they arrived, and one on `ALL_KEYS` keeps its order with
each of them. All others run in parallel. When no further thread can be started, the existing workers run all calls.
A call that has to wait for anything but its pool raises Postponed: it is run again in a thread that may wait, keeps its
place in the order, and blocks no worker.

Each pool has its own workers, so the calls that wait for one pool do not delay those on another.

Group commit: puts that would wait for a worker anyway queue for their pool, and one worker stores them together. Each
is answered when its group is on disk. A put that the group could not store is run alone, and so gets its own error.

A thread that makes one call after the other runs them itself, because two thread switches cost as much as a round trip:
its call is *deferred* until it waits. If it does anything else, a worker takes the call within `_MAX_DEFERRAL`. A
deferred call is the executor's only one, so it enters the order of keys only if a second call arrives.

Ctrl-C may come after a call has entered that order and before a worker has it, and later calls on its keys would wait
forever. So those steps can be repeated, and are after an interrupt.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import weakref
from _thread import LockType, allocate_lock
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from laila.entries.worker_threads import WorkerThreads
from laila.errors import Busy, Closed, PeerLost
from laila.pools.backend import Backend, Served
from laila.system.runtime import interrupts
from laila.system.runtime.key_order import ALL_KEYS, KeyOrder, Ordered
from laila.system.runtime.mutex import Flag
from laila.system.runtime.watchdog import Watchdog

if TYPE_CHECKING:
    from laila.entries.pool_operations import Put
    from laila.pools.base import Pool

MAX_GROUP = 2048
"""The maximum number of puts in one group commit."""
MAX_GROUPED_BYTES = 65_536
"""Largest record that joins a group; a larger one would delay the others."""
_MAX_DEFERRAL = 0.04
_NO_THREAD = "can't start new thread"
"""The text of Python's error when no thread can be started."""
_thread = threading.local()


class Postponed(BaseException):
    """Raised by a call that must wait and has had no effect yet. A pool's error handling must not catch it."""


def may_wait() -> bool:
    """Return whether a call in this thread may block on anything but its pool. If not, it raises Postponed."""
    return getattr(_thread, "may_wait", True)


def leave_workers() -> None:
    """Raise Postponed in a worker. A call that will take long does that first, so that it delays no short ones."""
    if not may_wait():
        raise Postponed


def _start_worker(*, may_wait: bool) -> None:
    _thread.may_wait = may_wait


class _Lane:
    """The threads of one pool, which start on demand. They end when the lane is closed or freed."""

    def __init__(self, count: int, name: str, outlasts_main_thread: bool) -> None:
        self.must_finish = Flag()
        """Set unless Ctrl-C may abandon stuck calls. It may only those to a server that were made before it."""
        threads = partial(
            WorkerThreads, must_finish=self.must_finish, outlasts_main_thread=outlasts_main_thread
        )
        self.workers = threads(count, f"laila-worker-{name}", partial(_start_worker, may_wait=False))
        self.waiting = threads(count, f"laila-waiting-{name}", partial(_start_worker, may_wait=True))
        self.calls = 0
        """The number of unfinished calls."""
        self.keys = 0
        """The number of keys in unfinished calls."""
        self.queued_pools: list[Pool] = []
        """Those whose `is_queued` it has set, until it has no calls left."""

    def try_submit(self, call: Callable[[], object]) -> bool:
        """Hand a call to the workers. Returns False if the program is exiting or there is no worker."""
        try:
            self.workers.submit(call)
        except RuntimeError:
            return False
        return True


@dataclass(slots=True, eq=False)
class _Task(Ordered):
    call: Callable[[], object]
    lane: _Lane
    barrier_of: Pool | None
    """The pool, if the call is on all of its keys."""
    is_counted: bool = False
    begun_group: deque[tuple[_Task, Put]] | None = None
    """The queue that this put has started. Two workers may share it, but the put must not be in two."""
    begun: LockType = field(default_factory=allocate_lock)
    """Acquired by the first worker that gets the call, and never released."""


@dataclass(slots=True, eq=False)
class _Deferred:
    """A call that its caller may run. It gets a `task` when it is no longer the only call."""

    call: Callable[[], object]
    keys: Callable[[], Sequence[Hashable]]
    pool: Pool
    started: bool = False
    task: _Task | None = None


class KeyedExecutor:
    """Runs calls in worker threads, in order for each key. `close` waits for the submitted calls.

    Calls are refused once the main thread has ended, except with `outlasts_main_thread`; see `WorkerThreads`.
    """

    def __init__(self, workers: int, name: str, *, outlasts_main_thread: bool = False) -> None:
        self._new_lane = partial(_Lane, workers, name, outlasts_main_thread)
        self._common = self._new_lane()
        self._common.must_finish.set()
        self._lanes: weakref.WeakKeyDictionary[Backend, _Lane] = weakref.WeakKeyDictionary()
        self._lock = threading.RLock()
        self._idle = threading.Condition(self._lock)
        self._running = 0
        self._order: KeyOrder[_Task] = KeyOrder()
        self._count = workers
        self._groups: dict[Pool, deque[tuple[_Task, Put]]] = {}
        """The puts that wait for a group commit, for each pool that has one running or due."""
        self._closed = False
        self._draining = False
        self._deferred: _Deferred | None = None
        self._waiter = 0
        """The thread that last waited for a call without a timeout. Only its calls are deferred."""
        self._pid = os.getpid()
        release = partial(_release_deferred, weakref.ref(self))
        self._watchdog = Watchdog(_MAX_DEFERRAL, release)
        atexit.register(partial(_release_at_exit, weakref.ref(self)))

    def submit(
        self,
        call: Callable[[], object],
        keys: Sequence[Hashable] = (),
        put: Put | None = None,
        *,
        pool: Pool | None = None,
        is_poll: bool = False,
    ) -> None:
        """Run `call` in a worker of `pool`, or commit `put` in a group instead. `call` must not raise.

        A program that has been interrupted still waits for the calls that it makes afterwards, but not for a poll.
        Raises Closed, and Busy when there is no worker and none can be started; then `call` is not run.
        """
        if self._deferred is not None:
            self.release_deferred()
        with self._lock:
            if self._deferred is not None:  # another thread has deferred one just now
                self.release_deferred()
            if self._draining:
                raise _stopping()
            if self._closed:
                raise Closed("this node is closing; it accepts no more calls")
            task = self._new_task(call, keys, pool)
            if interrupts.follows_ctrl_c() and not is_poll:
                task.lane.must_finish.set()
            interrupts.complete(self._admit, task, put)

    def _admit(self, task: _Task, put: Put | None) -> None:
        """Queue a call behind others, in a group or for a worker. Idempotent while the lock is held."""
        self._enter(task)
        if task.behind or (put is not None and self._join_group(task, put)):
            return
        try:
            task.lane.workers.submit(partial(self._run_once, task))
        except RuntimeError as error:
            interrupts.raise_if_interrupt(error)
            self._forget(task)
            if _NO_THREAD not in str(error):
                raise Closed(f"this program is exiting; it accepts no more calls ({error})") from error
            raise Busy(f"this node {error}; try again in a moment") from error

    def backlog(self, pool: Pool) -> int:
        """Return the number of keys in the unfinished calls on a pool."""
        with self._lock:
            return self._lane(pool).keys

    def _lane(self, pool: Pool | None) -> _Lane:
        if pool is None:
            return self._common
        whole = pool.backend.whole  # clients name applications, and must not get more threads that way
        lane = self._lanes.get(whole)
        if lane is None:
            for closed in [backend for backend in self._lanes if backend.closed]:
                del self._lanes[closed]
            lane = self._new_lane()
            if not isinstance(whole, Served) and not pool.transactional:
                lane.must_finish.set()
            self._lanes[whole] = lane
        return lane

    def _new_task(self, call: Callable[[], object], keys: Sequence[Hashable], pool: Pool | None) -> _Task:
        """Return a task that has not entered yet. Call it with the lock."""
        first = keys[0] if keys and type(keys[0]) is tuple else ()
        if not first or first[-1] is not ALL_KEYS:
            return _Task(keys, call, self._lane(pool), None)
        keys = [first, *(key for key in self._order.last if type(key) is tuple and key[:2] == first[:2])]
        return _Task(keys, call, self._lane(pool), pool)

    def _enter(self, task: _Task) -> None:
        """Count a call, and give it its place in the order. Idempotent while the lock is held."""
        lane = task.lane
        if not task.is_counted:
            lane.keys += len(task.keys)  # the only call here, so no signal is handled between these lines
            lane.calls += 1
            self._running += 1
            task.is_counted = True
        self._order.enter(task)
        if task.barrier_of is not None:
            task.barrier_of.is_queued = True
            lane.queued_pools.append(task.barrier_of)
        elif lane.queued_pools and task.keys and type(first := task.keys[0]) is tuple:
            self._order.follow(task, (*first[:2], ALL_KEYS))

    def defer(self, call: Callable[[], object], keys: Callable[[], Sequence[Hashable]], pool: Pool) -> bool:
        """Keep a call for this thread to run in `run_deferred`. Return False if it must be submitted instead."""
        with self._lock:
            if self._running or self._deferred or self._waiter != threading.get_ident():
                return False
            if self._closed or self._draining or interrupts.follows_ctrl_c():
                return False
            try:
                self._watchdog.feed()
            except Busy:
                return False
            self._deferred = _Deferred(call, keys, pool)
        return True

    def run_deferred(self) -> None:
        """Run the deferred call if it is this thread's, which is about to wait without a timeout."""
        if self._waiter != threading.get_ident():
            self.release_deferred()
            self._waiter = threading.get_ident() if may_wait() else 0
            return
        own = None
        try:
            with self._lock:
                if self._deferred is None or self._deferred.started:
                    return
                own = self._deferred
                own.started = True
            own.call()
        finally:
            if own is not None:
                with self._lock:
                    if own.task is None:
                        self._deferred = None
                for follower in () if own.task is None else self._finished(own.task):
                    self._run(follower)

    def release_deferred(self) -> None:
        """Make the deferred call an ordinary one, if there is one. A worker runs it, unless its caller already does."""
        with self._lock:
            if (deferred := self._deferred) is None:
                return
            task = self._new_task(deferred.call, deferred.keys(), deferred.pool)
            has_thread = interrupts.complete(self._hand_over, deferred, task)
        if not has_thread:
            self._run_once(task)

    def _hand_over(self, deferred: _Deferred, task: _Task) -> bool:
        """Return whether a thread has the deferred call now. Idempotent while the lock is held."""
        self._enter(task)
        deferred.task = task
        self._deferred = None
        if deferred.started:
            return True
        self._waiter = 0
        return task.lane.try_submit(partial(self._run_once, task))

    def _join_group(self, task: _Task, put: Put) -> bool:
        """Queue a put for a group commit, if it is small and would have to wait. Call it with the lock."""
        queue = self._groups.get(put.pool)
        if queue is None and task.lane.calls <= self._count:
            return False
        if put.record.nbytes > MAX_GROUPED_BYTES:
            return False
        if queue is not None:
            if not queue or queue[-1][0] is not task:
                queue.append((task, put))
            return True
        # In this order, even a second Ctrl-C leaves no registered queue without a worker.
        queue = task.begun_group or deque([(task, put)])
        task.begun_group = queue
        if not task.lane.try_submit(partial(self._commit, task.lane, put.pool, queue)):
            queue.clear()
            return False
        self._groups[put.pool] = queue
        return True

    def _commit(self, lane: _Lane, pool: Pool, queue: deque[tuple[_Task, Put]]) -> None:
        """Store the next group of a queue, and answer its calls."""
        while True:
            with self._lock:
                group = [queue.popleft() for _ in range(min(len(queue), MAX_GROUP))]
            if not group:
                return
            stored = set()
            failure = None
            try:
                stored = pool._put_group([(put.key, put.record) for _, put in group])
            except Exception as error:  # the waiting callers get the error
                failure = error
            with self._lock:
                if not queue and self._groups.get(pool) is queue:
                    del self._groups[pool]
                # The next group waits behind the other calls, so that a stream of puts does not keep a worker.
                last = not queue or lane.try_submit(partial(self._commit, lane, pool, queue))
            self._answer(group, stored, failure)
            if last:
                return

    def _answer(self, group: list[tuple[_Task, Put]], stored: set[str], failure: Exception | None) -> None:
        """Answer the calls of a group. Their callbacks run after that, because one may wait for another call."""
        ready: list[_Task] = []
        with_callbacks: list[_Task] = []
        for task, put in group:
            ended = failure is not None or put.key in stored
            if not ended:
                ready.append(task)
                continue
            callbacks = None
            try:
                callbacks = put.ended(failure)
            except Exception as error:  # the other calls still get their answers
                sys.excepthook(type(error), error, error.__traceback__)
            if callbacks is None:
                ready += self._finished(task)
            else:
                task.call = callbacks  # later calls on the entry wait for them
                with_callbacks.append(task)
        left = [task for task in ready + with_callbacks if not self._try_start(task)]
        with ExitStack() as stack:  # runs every task, even after a callback raised
            for task in reversed(left):
                stack.callback(self._run, task)

    def _try_start(self, task: _Task) -> bool:
        return task.lane.try_submit(partial(self._run, task))

    def _run_once(self, task: _Task) -> None:
        if task.begun.acquire(False):
            self._run(task)

    def _run(self, task: _Task) -> None:
        ready = [task]
        while ready:
            task = ready.pop(0)
            postponed = False
            try:
                postponed = self._run_or_postpone(task)
            finally:
                if not postponed:
                    ready += self._finished(task)

    def _run_or_postpone(self, task: _Task) -> bool:
        """Run the call. Return whether it has to wait, so that another thread runs it again."""
        try:
            task.call()
        except Postponed:
            try:
                task.lane.waiting.submit(partial(self._run, task))
            except RuntimeError:  # there is no such thread: the call waits in this one
                _thread.may_wait = True
                try:
                    task.call()
                finally:
                    _thread.may_wait = False
            else:
                return True
        return False

    def _finished(self, task: _Task) -> list[_Task]:
        """Submit the calls that waited for this one. Return those that the workers do not take."""
        with self._lock:
            free = self._forget(task)
        return free and [follower for follower in free if not self._try_start(follower)]

    def _forget(self, task: _Task) -> list[_Task]:
        self._running -= 1
        task.lane.calls -= 1
        task.lane.keys -= len(task.keys)
        while not task.lane.calls and task.lane.queued_pools:
            task.lane.queued_pools.pop().is_queued = False
        if self._draining or self._closed:  # only then does a thread wait
            self._idle.notify_all()
        return self._order.leave(task)

    def stop_refusal(self) -> PeerLost | None:
        """Return the error that a new call gets since `drain`, if any."""
        return _stopping() if self._draining else None

    def drain(self, timeout: float) -> None:
        """Refuse new calls as if their link had ended, and wait up to `timeout` seconds for the submitted ones."""
        self._draining = True
        self.release_deferred()
        with self._lock:
            self._idle.wait_for(lambda: self._running == 0, timeout)

    def close(self, timeout: float | None = None) -> None:
        """Refuse new calls, and wait for the submitted ones, at most `timeout` seconds."""
        self._closed = True
        self.release_deferred()
        with self._lock:
            if timeout is None and interrupts.follows_ctrl_c():
                done = self._await_while_progressing()
            else:
                done = self._idle.wait_for(lambda: self._running == 0, timeout)
            lanes = [self._common, *self._lanes.values()]
        for lane in lanes:
            lane.workers.close(done)
            lane.waiting.close(done)

    def _await_while_progressing(self) -> bool:
        """Return whether all calls have ended, without a long silence between two. Call it with the lock."""
        while running := self._running:
            self._idle.wait_for(lambda: self._running == 0, interrupts.patience())
            lanes = (self._common, *self._lanes.values())
            if self._running == running and not any(lane.calls and lane.must_finish.is_set for lane in lanes):
                interrupts.note_silence()
                interrupts.note_interrupt()  # the exit must not wait for them either
                return False
        return True


def _release_deferred(reference: weakref.ref[KeyedExecutor]) -> None:
    if (executor := reference()) is not None and executor._pid == os.getpid():
        executor.release_deferred()


def _release_at_exit(reference: weakref.ref[KeyedExecutor]) -> None:
    """Run the deferred call. No worker takes calls any more, so this thread would wait for a silent server."""
    executor = reference()
    if executor is None or (deferred := executor._deferred) is None:
        return
    if interrupts.follows_ctrl_c() and not executor._lane(deferred.pool).must_finish.is_set:
        interrupts.clean_up_briefly(partial(_release_deferred, reference))
    else:
        _release_deferred(reference)


def _stopping() -> PeerLost:
    return PeerLost("this node is stopping; the call was not run", executed="no")
