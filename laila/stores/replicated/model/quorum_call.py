"""Call many replicas at once, each in its own threads, so that a hung replica does not block the others.

The caller continues as soon as it has enough answers. The remaining calls continue in the background, so a late put
still updates its replica. Threads start on demand and exit when idle. When too many calls are queued for a replica,
those whose callers have moved on are cancelled. So are transfers of large versions, at their next piece, unless the
caller asks to keep them.

A call to a node has a fast path: the calling thread sends it, and the thread that reads the link completes it, which
saves two thread switches. If it fails in any way, it is repeated in a thread of the replica, which can block and handle
errors.
"""

from __future__ import annotations

import os
import shlex
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from laila.common.activity import Abandoned, Activity
from laila.common.closable import Closable
from laila.errors import (
    ArtifactError,
    Busy,
    Closed,
    DeadlineExceeded,
    Denied,
    LailaError,
    LinkError,
    MembershipStale,
    PeerLost,
    QuorumLost,
    ReplicaError,
    Unreachable,
)
from laila.peering.call_future import CallFuture
from laila.stores.replicated.model.replica import PARALLEL, PendingRequest, Replica
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts

T = TypeVar("T")
U = TypeVar("U")
Begin = Callable[[str, Replica], PendingRequest[T] | None]

MAX_QUEUED_CALLS = 256
"""The maximum number of calls that stay queued for one replica after their callers have moved on."""
MAX_QUEUED_BYTES = 64 << 20
"""The maximum total size of the copies that those calls keep alive, in memory or in anonymous files."""
LOST_MAJORITY = (
    "Bring them back. If their data is permanently lost, put an empty replica in the place of each missing one, and "
    "run `laila replicas recover`"
)
"""The advice when so many members are missing that neither a repair nor a membership change is possible."""


@dataclass(slots=True)
class Responses(Generic[T]):
    """The answers and errors of one call, by member id. The members in `silent` have not answered yet."""

    got: dict[str, T] = field(default_factory=dict)
    failed: dict[str, Exception] = field(default_factory=dict)
    silent: set[str] = field(default_factory=set)
    waited: float = 0.0
    """The seconds that the caller waited."""

    @property
    def outdated(self) -> MembershipStale | None:
        """The error of a replica that knows a newer membership."""
        for error in self.failed.values():
            if isinstance(error, MembershipStale):
                return error
        return None

    @property
    def unreachable(self) -> set[str]:
        """The replicas that may answer later: those that are silent, and those whose link is down."""
        down = [id for id, error in self.failed.items() if isinstance(error, LinkError) and error.retryable]
        return self.silent.union(down)

    def at(self: Responses[list[U]], position: int) -> Responses[U]:
        """Return the answers to one of several requests that were sent together."""
        got = {id: answers[position] for id, answers in self.got.items()}
        return Responses(got, dict(self.failed), set(self.silent), self.waited)

    def reasons(self, where: Mapping[str, str], late: str = "") -> dict[str, str]:
        """Return why the failed and silent replicas do not count, by location. `late` is the reason for silent ones."""
        messages = {id: str(error) for id, error in self.failed.items()}
        messages |= dict.fromkeys(self.silent, late or f"no answer within {self.waited:.1f} s")
        return {where.get(id, id): text for id, text in sorted(messages.items())}


def with_location(where: str, message: str) -> str:
    """Prefix a message about a replica with its location, without repeating the location."""
    return f"{where}: {message.removeprefix(f'{where} ')}"


def listed(reasons: Mapping[str, str]) -> str:
    """Join the reasons of several replicas into one message."""
    return (
        "; ".join(with_location(where, reason) for where, reason in reasons.items()) or "they did not answer"
    )


def accept_advice(name: str) -> str:
    """Return the advice for a name that too many replicas have lost."""
    return (
        "Too many replicas have lost it, so its newest version is unknown. Bring back every replica that still "
        f"exists, then run `laila replicas accept {shlex.quote(name)}` to continue with the newest version left"
    )


def no_quorum(
    problem: str, reasons: Mapping[str, str], needed: int, advice: str = "", unreachable: Sequence[str] = ()
) -> QuorumLost:
    """Return the error for a missing quorum."""
    message = f"{problem}: {listed(reasons)}{advice}"
    return QuorumLost(message, needed=needed, reasons=reasons, unreachable=unreachable)


class ReplicaGroup(Closable):
    """Replicas by member id, each with its own call queue. Thread-safe.

    Close it after use. Leaving a `with` block closes it without waiting for running calls.
    """

    def __init__(self, replicas: Mapping[str, Replica], timeouts: Timeouts = DEFAULT_TIMEOUTS) -> None:
        self.timeouts = timeouts
        self._lock = threading.Lock()
        self._queues = {id: _ReplicaQueue(id, replica, timeouts) for id, replica in replicas.items()}
        self._closed = False

    @property
    def by_id(self) -> dict[str, Replica]:
        """The replicas that can be called, by member id."""
        with self._lock:
            return {id: queue.replica for id, queue in self._queues.items()}

    def admit(self, id: str, replica: Replica) -> None:
        """Add a replica, or replace the one with this id, whose running calls continue."""
        with self._lock:
            if self._closed:
                raise Closed("this store was closed; open it again")
            before, self._queues[id] = self._queues.get(id), _ReplicaQueue(id, replica, self.timeouts)
        if before is not None:
            before.close()

    def dismiss(self, id: str) -> Replica:
        """Remove a replica and return it. Running calls continue. The caller closes it."""
        with self._lock:
            queue = self._queues.pop(id)
        queue.close()
        return queue.replica

    def ask(
        self,
        ids: Iterable[str],
        call: Callable[[str, Replica], T],
        timeout: float | TimeLimit,
        enough: Callable[[Responses[T]], bool] = lambda answers: False,
        weight: int = 0,
        begin: Begin[T] | None = None,
        keep: Callable[[Responses[T]], bool] = lambda answers: False,
    ) -> Responses[T]:
        """Run `call(id, replica)` for each id, until `enough` is true, all calls have ended, or `timeout` has passed.

        `weight` is the number of bytes that each call keeps alive. `begin(id, replica)` starts the same call without
        blocking, or returns None. `keep(answers)` decides whether unfinished transfers continue in the background.
        """
        with self._lock:
            queues = {} if self._closed else dict(self._queues)
        round = _Round(ids, call, enough, weight, self.timeouts)
        for id in list(round.answers.silent):
            if id not in queues:
                round.end(id, Closed("it is not open here"))
            elif begin is None or not queues[id].begin(round, begin):
                queues[id].take(round)
        kept = False
        try:
            limit = (
                timeout if isinstance(timeout, TimeLimit) else TimeLimit(timeout, self.timeouts, fixed=True)
            )
            found = round.wait(limit)
            kept = not found.silent or keep(found)
        finally:
            round.activity.abandoned = not kept
        for id in list(found.silent):
            if refusal := queues[id].shed_load(round):
                found.silent.discard(id)
                found.failed[id] = refusal
        return found

    def close(self, grace: float | None = None) -> None:
        """Refuse new calls and wait up to `grace` seconds for running ones. Idempotent. Does not close the replicas."""
        with self._lock:
            self._closed = True
            queues = list(self._queues.values())
        clock = self.timeouts.clock
        deadline = clock.now() + (self.timeouts.close if grace is None else grace)
        for queue in queues:
            queue.settle(deadline)
        threads = [thread for queue in queues for thread in queue.close()]
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - clock.now()))

    def __exit__(self, *error: object) -> None:
        self.close(grace=0.0)


class _Round(Generic[T]):
    """One call to several replicas."""

    def __init__(
        self,
        ids: Iterable[str],
        call: Callable[[str, Replica], T],
        enough: Callable[[Responses[T]], bool],
        weight: int,
        timeouts: Timeouts,
    ) -> None:
        self._timeouts = timeouts
        self.answers: Responses[T] = Responses(silent=set(ids))
        self.weight = weight
        self.activity = Activity()
        """Shared by the calls in the replicas' threads."""
        self.futures: list[CallFuture] = []
        """The futures of the calls that took the fast path."""
        self._call = call
        self._enough = enough
        self._mutex = threading.Lock()
        self._waiting = False
        self._woken = threading.Lock()
        """Held, unless the caller has a reason to wake up. A Condition takes several times as long."""
        self._woken.acquire()

    def run(self, id: str, replica: Replica, before: Exception | None) -> None:
        """Make the call. `before` is the error of an earlier attempt."""
        try:
            self.end(id, self.activity.run(self._call, id, replica))
        except Abandoned:
            self.end(id, DeadlineExceeded("its caller is no longer waiting"))
        except Exception as error:
            self.end(id, _error_to_report(before, error))

    def end(self, id: str, outcome: T | Exception) -> None:
        with self._mutex:
            answers = self.answers
            answers.silent.discard(id)
            if isinstance(outcome, Exception):
                answers.failed[id] = _without_frames(outcome)
            else:
                answers.got[id] = outcome
            if self._waiting and self._woken.locked() and self._is_done():
                self._woken.release()

    def wait(self, limit: TimeLimit) -> Responses[T]:
        """Wait until the answers suffice or time is up. Return a snapshot."""
        began = self._timeouts.clock.now()
        while True:
            limit.progressed(self.activity.progressed_at)
            with self._mutex:
                now, answers = self._timeouts.clock.now(), self.answers
                self._waiting = not self._is_done() and now < limit.end
                if not self._waiting:
                    return Responses(
                        dict(answers.got), dict(answers.failed), set(answers.silent), now - began
                    )
            # Wake up periodically, because `enough` may depend on the time.
            if not self._woken.acquire(timeout=min(limit.end - now, self._timeouts.poll_interval)):
                for future in self.futures:
                    limit.progressed(future.progressed_at)

    def _is_done(self) -> bool:
        return not self.answers.silent or self._enough(self.answers)


def not_executed(error: Exception) -> bool:
    """Return whether a put that failed with this error certainly had no effect."""
    if isinstance(error, PeerLost):
        return error.executed == "no"
    return isinstance(error, ArtifactError | Busy | Denied | ReplicaError | Unreachable)


def _error_to_report(before: Exception | None, error: Exception) -> Exception:
    """Choose the error of a repeated call. It is that of the first attempt if only that attempt may have run."""
    if before is None or isinstance(before, MembershipStale) or not_executed(before):
        return error
    return before if not_executed(error) and not isinstance(error, MembershipStale) else error


def _without_frames(error: Exception) -> Exception:
    """Remove the tracebacks of an error: their frames would keep the copy of a failed call in memory."""
    left: list[BaseException | None] = [error]
    done = set[int]()
    while left:
        one = left.pop()
        if one is not None and id(one) not in done:  # an error may be the cause of its own context
            done.add(id(one))
            one.__traceback__ = None
            left += [one.__cause__, one.__context__]
    return error


class _ReplicaQueue:
    """The call queue and the threads of one replica."""

    def __init__(self, id: str, replica: Replica, timeouts: Timeouts) -> None:
        self.replica = replica
        self._timeouts = timeouts
        self._id = id
        self._pid = os.getpid()
        self._work: deque[tuple[_Round[Any], Exception | None]] = deque()
        self._ready = threading.Condition()
        self._threads: set[threading.Thread] = set()
        self._pending: set[_Round[Any]] = set()
        """The rounds whose call took the fast path and has not ended."""
        self._idle = 0
        self._closed = False

    def begin(self, round: _Round[T], begin: Begin[T]) -> bool:
        """Try the fast path, unless the replica has a backlog. Return whether the call was sent."""
        if self._closed or self._work or len(self._pending) >= PARALLEL:
            return False
        try:
            pending = begin(self._id, self.replica)
        except LailaError:  # it was not sent
            return False
        if pending is None:
            return False
        try:
            self._pending.add(round)
            round.futures.append(pending.future)
            pending.future.add_done_callback(lambda _: self._answered(round, pending))
        except BaseException:  # after Ctrl-C, the callback that frees its slot may never run
            self._pending.discard(round)
            raise
        pending.future.detach()
        return True

    def _answered(self, round: _Round[T], pending: PendingRequest[T]) -> None:
        if os.getpid() != self._pid:  # a forked child fails all calls of its parent's links
            return
        try:
            round.end(self._id, pending.result())
        except Exception as error:
            self.take(round, _without_frames(error))
        except BaseException:
            # Ctrl-C in the thread that reads the link, which need not be the caller's.
            self.take(round, PeerLost("the thread that read the answer was interrupted", executed="maybe"))
            raise
        finally:
            self._pending.discard(round)

    def settle(self, deadline: float) -> None:
        """Wait for the calls that took the fast path, at most until the deadline."""
        while self._pending and os.getpid() == self._pid and self._timeouts.clock.now() < deadline:
            time.sleep(0.002)

    def take(self, round: _Round[T], before: Exception | None = None) -> None:
        """Queue a call, or fail it if no thread can run it. `before` is the error of an earlier attempt."""
        with self._ready:
            refusal = Closed("it was closed") if self._closed else self._start_thread()
            if refusal is None:
                self._work.append((round, before))
                self._ready.notify()
                return
        round.end(self._id, _error_to_report(before, refusal))

    def _start_thread(self) -> Exception | None:
        """Start a thread if none is idle. Return an error if the replica has no thread at all."""
        if self._idle <= len(self._work) and len(self._threads) < PARALLEL:
            # A daemon, because a call that hangs on a dead disk must not keep the interpreter from exiting.
            thread = threading.Thread(target=self._serve, name=f"laila-replica-{self._id[:8]}", daemon=True)
            try:
                thread.start()
                self._threads.add(thread)
            except RuntimeError as error:  # the system is out of threads
                if not self._threads:
                    return Busy(f"no thread can be started to call it ({error}); try again in a moment")
        return None

    def shed_load(self, round: _Round[T]) -> Exception | None:
        """Cancel a call whose caller has moved on, if the queue is too long or too large. Return the call's error."""
        with self._ready:
            if (
                len(self._work) <= MAX_QUEUED_CALLS
                and sum(queued.weight for queued, _ in self._work) <= MAX_QUEUED_BYTES
            ):
                return None
            # A repeated call stays: its first attempt may have run, and Busy would deny that.
            left = deque(queued for queued in self._work if queued[0] is not round or queued[1] is not None)
            if len(left) == len(self._work):
                return None
            self._work = left
        return Busy(f"{len(left)} calls are already waiting for it; it is not answering, or is too slow")

    def close(self) -> list[threading.Thread]:
        """Refuse new calls. Return the threads, which end after the waiting calls."""
        with self._ready:
            self._closed = True
            self._ready.notify_all()
            return list(self._threads)

    def _serve(self) -> None:
        while True:
            with self._ready:
                if not self._work and not self._closed:
                    self._idle += 1
                    self._ready.wait_for(lambda: self._work or self._closed, self._timeouts.worker_idle)
                    self._idle -= 1
                if not self._work:
                    self._threads.discard(threading.current_thread())
                    return
                round, before = self._work.popleft()
            round.run(self._id, self.replica, before)
            del round
