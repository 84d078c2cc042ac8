"""The loop behind `DistributedAgent.run`: it works through tasks beside other workers, and sleeps while it cannot.

Ann and Bob both run the list [a, b, c]:

1. Each *looks* at all three, which takes one request. They are open.
2. Both claim a. Ann wins and calls the function. Bob has met a rival, so he goes on from a random place in the list.
3. Bob looks at a again. It is running, under a lease that is good for 24 more seconds. He sleeps until the first of:
   a changes, any worker announces a release, the 24 seconds are over, or, with an iterator, a new name arrives.
4. Ann dies. After the 24 seconds Bob finds that her lease has expired, takes a over, and publishes its result.
5. Before he returns, he looks once more at what he has published, because a failover may have lost some of it.

Bob watches just one of the tasks that he waits for, since he cannot return before that one has ended anyway. So when
many workers are idle, a result wakes few of them.

Had a clean-up removed a finished task that was still on Bob's list, he would have taken it for a new one. So his lease
has a *horizon*, and clean-up spares what has finished since then. For a list, that is when the run began. For an
iterator it moves on with each look, as long as he is not behind the other workers.
Whoever removes one task by its name, or has it run again, does not wait for that, and tells him instead (notices.py).
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import random
import signal
from collections import deque
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from queue import Empty
from typing import Any, NamedTuple

from laila.agents.leases import Holdings
from laila.agents.notices import MAX_ENDED, EndedTasks, Notices
from laila.agents.records import Claim
from laila.agents.sigterm import on_sigterm
from laila.agents.storage import AgentStorage
from laila.agents.tasks import Status, Tasks, TaskState
from laila.agents.wakeups import NameSource, Watch
from laila.errors import BadName, BadValue, Closed, LailaError, LockLost, StorageError
from laila.system.display.progress import TerminalLine, is_turned_off, on_terminal
from laila.system.name_rules import check_name
from laila.system.runtime.backoff import doubling
from laila.system.runtime.interrupts import PATIENCE, clean_up, note_interrupt

Work = Callable[[str], Mapping[str, Any] | None]

log = logging.getLogger("laila.agents")
MAX_PENDING = 1000
"""The most unfinished tasks that a worker takes from an iterator."""
_FIRST_PAUSE = 0.05
_MAX_PAUSE = 2.0
"""Seconds between two attempts during an outage."""
_MIN_LOOK_INTERVAL = 0.02
_LOOK_INTERVAL_PER_TASK = 0.001
"""Seconds for each open task. With a long list, looks then take a small share of the time."""
_DRAW_INTERVAL = 0.1


class RunSummary(NamedTuple):
    """What has become of the tasks of one `DistributedAgent.run`.

    Attributes:
        finished: How many have got a result, from any worker, or were removed meanwhile.
        failed: How many were given up, have an invalid name, or were finished under another secret.
        pending: How many had not ended when the agent was closed.
        published: How many results this worker has published.
    """

    finished: int
    failed: int
    pending: int
    published: int


@dataclass(frozen=True, slots=True)
class AgentParts:
    """What a worker uses of its `DistributedAgent`: its state, and its methods of these or similar names."""

    agent_id: str
    expiry: float
    storage: AgentStorage
    tasks: Tasks
    holdings: Holdings
    releases: Watch
    is_closed: Callable[[], bool]
    require_open: Callable[[], None]
    start_heartbeat: Callable[[], object]
    start_keeper: Callable[[], None]
    heartbeat: Callable[[], None]
    prepare_run: Callable[[], None]
    own_claim: Callable[[], Claim]
    look: Callable[[Collection[str], Mapping[str, Claim]], dict[str, TaskState]]
    claim_task: Callable[[object, str], bool]
    publish_result: Callable[[str, Mapping[str, Any]], object]
    release: Callable[[str, BaseException | None, float], None]


class Terminated(SystemExit):
    """SIGTERM has ended a run."""

    def __init__(self) -> None:
        super().__init__(128 + signal.SIGTERM)


class _Published(NamedTuple):
    task_id: str
    began_at: int
    published_at: float
    """A monotonic time."""


class Worker:
    """One call of `DistributedAgent.run`. Only `wake` may be called from another thread."""

    def __init__(self, agent: AgentParts, function: Work, tasks: Iterable[str], retry_delay: float) -> None:
        self._agent = agent
        self._clock = agent.storage.clock.local
        self._function = function
        self._retry_delay = retry_delay
        self._wakeups = self._clock.queue()
        self._random = random.Random()  # noqa: S311  # it only spreads the workers
        self._pending: dict[str, Claim | None] = {}
        """The tasks that have not ended, in their order, each with its holder at the last look."""
        self._source: NameSource | None = None
        if isinstance(tasks, Collection):
            self._pending = dict.fromkeys(check_name("task", task_id) for task_id in tasks)
        else:
            self._source = NameSource(iter(tasks), MAX_PENDING, self.wake)
        self._notices = Notices(agent.storage)
        self._ended = EndedTasks(max(MAX_ENDED, len(self._pending)))
        self._known_reruns: Container[str] = ()
        self._reruns_read_at = self._clock.now()
        self._started: set[str] = set()
        """The pending tasks that are known to have had a log since their names were last given."""
        self._newest = ""
        self._names_are_new = False
        """Whether the last name from the iterator was that of a new task, which this worker could claim."""
        self._open: list[str] = []
        """The tasks to claim, from last to first."""
        self._position = 0
        """The index in `_open` of the task that is next."""
        self._doubtful: dict[str, None] = {}
        """The pending tasks whose state is unknown: new ones, and those of lost races."""
        self._unconfirmed = deque[_Published]()
        self._recently_finished: Callable[[], list[str]] = list
        self._watched: tuple[str, Watch] | None = None
        self._looked_at = 0.0
        self._next_look = 0.0
        self._has_news = False
        self._has_release = False
        self._pid = os.getpid()
        self._is_terminated = False
        self._is_interruptible = False
        self._has_registered = False
        self._finished = 0
        self._failed = 0
        self._published = 0
        self._line = TerminalLine() if on_terminal() and not is_turned_off() else None
        self._drawn_at = 0.0

    def run(self) -> RunSummary:
        """Return when all tasks have ended, or the agent is closed."""
        agent = self._agent
        try:
            with on_sigterm(self._terminate):
                self._persist(self._begin)
                while self._step():
                    pass
                self._withdraw_horizon()
            if self._is_terminated:
                raise Terminated
        except Closed:
            if not agent.is_closed():
                raise
        finally:
            agent.holdings.horizons.pop(self, None)
            agent.releases.remove(self._on_release)
            self._unwatch()
            if self._source is not None:
                self._source.stop()
            self._clear_line()
        if self._source is not None and self._source.error is not None:
            raise self._source.error
        return RunSummary(self._finished, self._failed, len(self._pending), self._published)

    def wake(self) -> None:
        """End the worker's sleep. A signal handler may call this."""
        if self._wakeups.empty():
            self._wakeups.put(None)

    def _begin(self) -> None:
        self._agent.start_heartbeat()
        self._has_registered = True
        self._set_horizon(self._agent.storage.clock.refresh())
        self._agent.prepare_run()
        self._recently_finished = self._agent.tasks.follow_finished()
        self._agent.releases.add(self._on_release)
        if self._source is not None:
            self._source.start(self._clock)

    def _step(self) -> bool:
        """Do the next thing, and return whether there is more to do."""
        self._check_stop()
        if self._clock.now() >= self._look_time():
            self._read(self._look_at_all)
        elif self._open:
            self._attempt_next()
        elif self._take_names() or (self._doubtful and not self._expects_names()):
            self._resolve_doubts()
        elif self._pending or (self._source is not None and not self._source.is_exhausted):
            self._read(self._idle)
        else:
            self._read(partial(self._confirm, len(self._unconfirmed)))
            return bool(self._pending)
        return True

    # -- finding work ------------------------------------------------------------------------------------

    def _take_names(self) -> bool:
        """Take the names that the iterator has yielded, as far as there is capacity. Return whether there were any."""
        names = [] if self._source is None else self._source.take(MAX_PENDING - len(self._pending))
        if names:
            self._end_finished()  # or else the news of a former task with such a name would end the new one
        for name in names:
            try:
                self._newest = check_name("task", name)
            except BadName as error:  # raising it would end every worker, also after each restart
                self._failed += 1
                self._warn("a task is skipped: %s", error)
            else:
                self._pending.setdefault(name)
                self._started.discard(name)
                self._doubtful[name] = None
        return bool(names)

    def _resolve_doubts(self) -> None:
        if self._names_are_new and list(self._doubtful) == [self._newest] and not self._pending[self._newest]:
            # The claim of a single new name shows by itself if the task exists, so the task starts a request sooner.
            self._doubtful.clear()
            self._agent.storage.logs.assume_new(self._newest)
            self._attempt(self._newest)
        else:
            self._read(lambda: self._look(list(self._doubtful)))

    def _expects_names(self) -> bool:
        return self._source is not None and not self._source.is_exhausted and len(self._pending) < MAX_PENDING

    def _look_time(self) -> float:
        earliest = self._looked_at + _MIN_LOOK_INTERVAL + _LOOK_INTERVAL_PER_TASK * len(self._open)
        if self._has_news or self._has_release:
            return earliest
        return max(earliest, self._next_look)

    def _look_at_all(self) -> None:
        agent = self._agent
        agent.own_claim()  # this raises if the agent has lost its id
        began_at = agent.storage.clock.now()
        self._has_news = False
        self._end_finished()
        if self._has_release:
            self._has_release = False
            self._pending = dict.fromkeys(self._pending)
            self._reruns_read_at = -math.inf
        self._next_look = 0.0  # so that a look which fails is repeated
        agent.releases.arm()
        if self._clock.now() >= self._reruns_read_at + agent.expiry:
            self._take_reruns()
        if self._source is not None:
            settled_at = self._clock.now() - agent.expiry
            self._confirm(sum(published.published_at < settled_at for published in self._unconfirmed))
        self._open = []
        self._next_look = min(self._look(list(self._pending)), self._clock.now() + agent.expiry)
        self._looked_at = self._clock.now()
        if self._source is not None and (not self._source.has_names or self._newest in self._pending):
            self._set_horizon(min(began_at, self._unconfirmed[0].began_at) if self._unconfirmed else began_at)

    def _take_reruns(self) -> None:
        """Take up those of this run's tasks that somebody wants to run again."""
        read_at = self._clock.now()
        reruns = self._notices.reruns()
        self._end_finished()  # or else the news of the former result would end the task again
        for notice, task_id in reruns.items():
            if notice not in self._known_reruns and (task_id in self._pending or self._reopen(task_id)):
                self._pending[task_id] = None
                self._started.discard(task_id)
        self._known_reruns = reruns.keys()
        self._reruns_read_at = read_at

    def _reopen(self, task_id: str) -> bool:
        """Stop counting a task as ended. Return False if this run has not ended it, or has forgotten that."""
        status = self._ended.pop(task_id)
        if status is Status.FINISHED:
            self._finished -= 1
        elif status is Status.FAILED:
            self._failed -= 1
        return status is not None

    def _removed(self, task_ids: list[str]) -> set[str]:
        """Return those of these tasks, which have had logs and are open now, that somebody has removed on purpose."""
        announced = self._notices.removed(task_ids) if task_ids else []
        if not announced:
            return set()
        logs = self._agent.storage.logs.read_many(announced)
        return {task_id for task_id, log in zip(announced, logs, strict=True) if not log}

    def _look(self, task_ids: list[str]) -> float:
        """Find out what has become of some pending tasks. Return the monotonic time at which to look again."""
        agent = self._agent
        holders = {task_id: holder for task_id in task_ids if (holder := self._pending[task_id])}
        states = agent.look(task_ids, holders) if task_ids else {}
        reopened = [
            name for name, state in states.items() if name in self._started and state.status is Status.OPEN
        ]
        for task_id in self._removed(reopened):
            states[task_id] = TaskState(Status.FINISHED)
        now = agent.storage.clock.now()
        seconds = agent.expiry
        for task_id, state in reversed(states.items()):
            self._doubtful.pop(task_id, None)
            if not state.is_pending:
                self._end(task_id, state.status)
            elif state.until is None or self._is_own_leftover(task_id, state):
                self._pending[task_id] = None
                self._open.append(task_id)
            else:
                self._pending[task_id] = state.holder
                self._started.add(task_id)
                seconds = min(seconds, (state.until - now) / 1000)
        self._position = len(self._open) - 1
        self._next_look = min(self._next_look, self._clock.now() + seconds)
        return self._clock.now() + seconds

    def _is_own_leftover(self, task_id: str, state: TaskState) -> bool:
        """Whether a task has a claim of this process, but nobody here works on it."""
        holdings = self._agent.holdings
        return (
            state.holder is not None
            and state.holder.lease in holdings.leases
            and task_id not in holdings.tasks
        )

    def _confirm(self, count: int) -> None:
        """Check that the oldest results of this worker are still stored, and repeat the tasks of lost ones."""
        if not count:
            return
        self._end_finished()  # or else the news of a lost result would end its task again
        task_ids = [published.task_id for published in list(self._unconfirmed)[:count]]
        states = self._agent.look(task_ids, {})
        removed = self._removed([name for name, state in states.items() if state.status is Status.OPEN])
        for _ in task_ids:
            self._unconfirmed.popleft()
        for task_id, state in states.items():
            if state.is_pending and task_id not in self._pending and task_id not in removed:
                self._warn("the storage has lost the result of task %r, so it runs again", task_id)
                self._reopen(task_id)
                self._pending[task_id] = None
                self._doubtful[task_id] = None

    def _end_finished(self) -> None:
        """End the tasks that other workers have announced as finished, which saves reading their results."""
        for task_id in self._recently_finished():
            if task_id in self._pending:
                self._end(task_id, Status.FINISHED)

    def _end(self, task_id: str, status: Status) -> None:
        del self._pending[task_id]
        self._doubtful.pop(task_id, None)
        self._started.discard(task_id)
        self._ended.add(task_id, status)
        if status is Status.FINISHED:
            self._finished += 1
        else:
            self._failed += 1
        if status is Status.FAILED:
            argument = self._agent.storage.argument
            listing = "the agent's tasks()" if argument is None else argument.command("agents")
            self._warn("task %r was given up; %s lists its failures", task_id, listing)
        if self._watched is not None and self._watched[0] == task_id:
            self._unwatch()

    def _set_horizon(self, at: int) -> None:
        # The clock of another process may lag behind this one's by the time between two heartbeats.
        self._agent.holdings.horizons[self] = max(1, at - int(self._agent.expiry * 1000))

    def _withdraw_horizon(self) -> None:
        """Let a clean-up that follows this run remove its tasks."""
        del self._agent.holdings.horizons[self]
        with contextlib.suppress(LailaError):  # then the next heartbeat does it
            self._agent.heartbeat()

    # -- working -----------------------------------------------------------------------------------------

    def _attempt_next(self) -> None:
        self._end_finished()
        while self._open:
            self._position %= len(self._open)
            task_id = self._open.pop(self._position)
            if task_id in self._pending:
                self._position -= 1
                self._attempt(task_id)
                return
            self._jump()

    def _jump(self) -> None:
        """Go on elsewhere after meeting a rival. Workers that each keep to a stretch of the list rarely meet again."""
        self._position = self._random.randint(0, len(self._open))

    def _attempt(self, task_id: str) -> None:
        agent = self._agent
        self._names_are_new = False
        if self._persist(lambda: agent.tasks.looks_finished(task_id)):
            self._end(task_id, Status.FINISHED)
        elif self._persist(partial(agent.claim_task, self, task_id)):
            self._started.add(task_id)
            self._work_on(task_id)
            self._names_are_new = task_id == self._newest and task_id not in self._pending
            return
        else:
            self._started.add(task_id)
            self._doubtful[task_id] = None
        self._jump()

    def _work_on(self, task_id: str) -> None:
        try:
            began_at = self._persist(self._agent.storage.clock.now)
            self._draw(f"running {task_id}")
            try:
                work = partial(self._interruptibly, partial(self._function, task_id))
                result = self._agent.holdings.keeper.call_guarded(task_id, work)
            except BaseException as error:
                if os.getpid() != self._pid:  # a child that the function has forked must not become a worker
                    raise
                if self._is_terminated:  # the function's own clean-up may have replaced the SystemExit
                    raise Terminated from error
                if (ending := _ending_in(error)) is not None:
                    raise ending from ending.__cause__
                self._fail(task_id, error)
                return
            if os.getpid() != self._pid:
                raise SystemExit
            is_published = self._publish(task_id, {} if result is None else result)
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt | Terminated):
                clean_up(partial(self._release, task_id, None))
            elif isinstance(error, LailaError):  # not the task's fault either
                self._release(task_id, None)
            else:
                self._release(task_id, error)
            raise
        if is_published:
            self._published += 1
            self._unconfirmed.append(_Published(task_id, began_at, self._clock.now()))
            self._end(task_id, Status.FINISHED)

    def _publish(self, task_id: str, result: Mapping[str, Any]) -> bool:
        """Publish a result, however long that takes. Return False if it is invalid, or the task has another owner."""
        agent = self._agent
        while True:
            try:
                self._persist(partial(agent.publish_result, task_id, result))
            except BadValue as error:
                self._fail(task_id, error)
                return False
            except LockLost as error:
                self._release(task_id, None)
                # The storage may have lost the claim, or whoever took the task over may have given it up.
                if not self._persist(partial(agent.claim_task, self, task_id)):
                    self._check_stop()
                    self._warn("the result of task %r is discarded: %s", task_id, error)
                    return False
            else:
                return True

    def _fail(self, task_id: str, error: BaseException) -> None:
        if not self._agent.is_closed():
            self._clear_line()
            log.warning("task %r has failed", task_id, exc_info=error)
        self._release(task_id, error)
        self._has_news = True  # the look tells when to retry

    def _release(self, task_id: str, error: BaseException | None) -> None:
        self._doubtful[task_id] = None
        with contextlib.suppress(LailaError):  # then the next heartbeat that succeeds releases it
            self._agent.release(task_id, error, self._retry_delay)

    # -- waiting -----------------------------------------------------------------------------------------

    def _idle(self) -> None:
        if self._expects_names():
            self._agent.start_keeper()  # so that the first task need not wait for it
        elif self._watched is None:
            task_id = self._random.choice(list(self._pending))
            watch = Watch(partial(self._agent.storage.logs.next_change, task_id, patient=True), self._clock)
            watch.arm()
            watch.add(self._on_change)
            self._watched = task_id, watch
            self._pending[task_id] = None
            self._doubtful[task_id] = None  # it may have changed since the last look
            return
        elif not self._watched[1].start():
            self._unwatch()
            self._has_news = True
        if not self._agent.releases.start():
            self._has_release = True
        self._draw("waiting for other workers or a retry" if self._pending else "waiting for tasks", now=True)
        self._sleep(self._look_time() - self._clock.now())

    def _unwatch(self) -> None:
        if self._watched is not None:
            self._watched[1].remove(self._on_change)
            self._watched = None

    def _on_change(self) -> None:
        self._has_news = True
        self.wake()

    def _on_release(self) -> None:
        self._has_release = True
        self.wake()

    def _sleep(self, seconds: float) -> None:
        with contextlib.suppress(Empty):
            self._wakeups.get(timeout=max(0.0, seconds))

    def _read(self, call: Callable[[], object]) -> None:
        """Like `_persist`, for a call that holds no task. SIGTERM then need not wait for a server that is down."""
        self._interruptibly(partial(self._persist, call))

    def _persist[T](self, call: Callable[[], T]) -> T:
        """Repeat a call until the storage serves it. Raises Closed, SystemExit, and errors that waiting cannot end."""
        pauses = doubling(_FIRST_PAUSE, _MAX_PAUSE)
        has_failed = False
        while True:
            try:
                result = call()
            except LailaError as error:
                self._check_stop()
                if not self._is_outage(error):
                    raise
                if not has_failed:
                    has_failed = True
                    self._warn("worker %r waits for its storage: %s", self._agent.agent_id, error)
            else:
                if has_failed:
                    self._warn("worker %r has reached its storage again", self._agent.agent_id)
                return result
            self._draw("waiting for the storage", now=True)
            self._sleep(next(pauses))
            self._check_stop()

    def _is_outage(self, error: LailaError) -> bool:
        from laila.pools.backend import is_transient  # a worker on a directory needs no pools

        if isinstance(error, StorageError) and error.retryable and error.reason != "EACCES":
            # A full or read-only disk is a mistake in the settings at first, and later something to wait for.
            return self._has_registered or (self._agent.storage.is_remote and is_transient(error))
        return is_transient(error)

    # -- stopping ----------------------------------------------------------------------------------------

    def _check_stop(self) -> None:
        if self._is_terminated:
            raise Terminated
        self._agent.require_open()

    def _interruptibly[T](self, call: Callable[[], T]) -> T:
        """Make a call that SIGTERM ends at once."""
        try:
            self._is_interruptible = True
            if self._is_terminated:
                raise Terminated
            return call()
        finally:
            self._is_interruptible = False

    def _terminate(self) -> float | None:
        """Handle SIGTERM. Return the seconds after which to be called again, if a write is under way."""
        is_repeated, self._is_terminated = self._is_terminated, True
        self.wake()
        if self._is_interruptible or is_repeated:
            note_interrupt()
            raise Terminated
        # A claim or a result is written first, so that no work is lost. But a server may be down.
        return PATIENCE if self._agent.storage.is_remote else None

    # -- reporting ---------------------------------------------------------------------------------------

    def _warn(self, message: str, *arguments: object) -> None:
        self._clear_line()
        log.warning(message, *arguments)

    def _draw(self, activity: str, *, now: bool = False) -> None:
        if self._line is None or (not now and self._clock.now() < self._drawn_at + _DRAW_INTERVAL):
            return
        self._drawn_at = self._clock.now()
        ended = self._finished + self._failed
        share = ended / (ended + len(self._pending)) if self._source is None else None
        counts = f"{self._finished:,} finished, {self._failed:,} failed, {len(self._pending):,} to go"
        self._line.draw(self._agent.agent_id, share, f"{counts}; {activity}")

    def _clear_line(self) -> None:
        if self._line is not None:
            self._line.clear()
            self._drawn_at = 0.0


def _ending_in(error: BaseException) -> BaseException | None:
    """Return the SystemExit or KeyboardInterrupt that an error is, or that it has as a group of asyncio or trio."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(_ending_in, error.exceptions)), None)
    return error if isinstance(error, SystemExit | KeyboardInterrupt) else None
