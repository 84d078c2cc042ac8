"""Call many replicas at once, each in its own threads, so that a replica that hangs does not block the others.

The caller continues as soon as the answers suffice. The other calls continue in the background: a late put still
updates its replica. Threads are started on demand and end after some time without work. When too many calls wait for a
replica, those whose callers have gone on are cancelled.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, TypeVar

from ...common.closable import Closable
from ...errors import Busy, Closed, MembershipStale, QuorumLost
from .replica import Replica

T = TypeVar("T")

THREADS = 8
"""Maximum parallel calls to one replica."""
MOST = 256
"""Maximum calls that wait for one replica after their callers have gone on."""
HEAVIEST = 64 << 20
"""Maximum bytes that the waiting calls for one replica may keep after their callers have gone on: copies, in memory
or in files without a name.
"""
TICK = 0.1
IDLE = 5.0
"""Seconds after which a thread without work ends."""
GRACE = 5.0
"""Seconds that closing waits for running calls: a dead disk must not keep a program from ending."""


@dataclass(slots=True)
class Responses(Generic[T]):
    """The answers and errors, by member id. `silent` have not answered yet."""

    got: dict[str, T] = field(default_factory=dict)
    failed: dict[str, Exception] = field(default_factory=dict)
    silent: set[str] = field(default_factory=set)
    waited: float = 0.0
    """Seconds."""

    @property
    def outdated(self) -> MembershipStale | None:
        """The error of a replica that knows a newer membership."""
        return next((error for error in self.failed.values() if isinstance(error, MembershipStale)), None)

    def reasons(self, where: Mapping[str, str], late: str = "") -> dict[str, str]:
        """Why the failed and silent replicas do not count, in words, by location. `late`: the words for the silent."""
        words = {id: str(error) for id, error in self.failed.items()}
        words |= dict.fromkeys(self.silent, late or f"no answer within {self.waited:.1f} s")
        return {where.get(id, id): text for id, text in sorted(words.items())}


def said_of(where: str, words: str) -> str:
    """Put the location before a message about a replica, without repeating it."""
    return f"{where}: {words.removeprefix(f'{where} ')}"


def listed(reasons: Mapping[str, str]) -> str:
    """The reasons by location, in words."""
    return "; ".join(said_of(where, reason) for where, reason in reasons.items()) or "they did not answer"


def no_quorum(problem: str, reasons: Mapping[str, str], needed: int, advice: str = "") -> QuorumLost:
    """The error for too few answers."""
    return QuorumLost(f"{problem}: {listed(reasons)}{advice}", needed=needed, reasons=reasons)


class ReplicaGroup(Closable):
    """Replicas by member id. Safe under threads. Close it; the end of a `with` block does so without waiting."""

    def __init__(self, replicas: Mapping[str, Replica]) -> None:
        self._lock = threading.Lock()
        self._queues = {id: _ReplicaQueue(id, replica) for id, replica in replicas.items()}
        self._closed = False

    @property
    def replicas(self) -> dict[str, Replica]:
        """The replicas that can be called, by member id."""
        with self._lock:
            return {id: queue.replica for id, queue in self._queues.items()}

    def admit(self, id: str, replica: Replica) -> None:
        """Add a replica."""
        with self._lock:
            if self._closed:
                raise Closed("this store was closed; open it again")
            self._queues[id] = _ReplicaQueue(id, replica)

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
        timeout: float,
        enough: Callable[[Responses[T]], bool] = lambda answers: False,
        weight: int = 0,
    ) -> Responses[T]:
        """Run `call(id, replica)` for each id, until `enough` is true, all have ended, or `timeout` seconds.

        `weight`: bytes that each call keeps until it has ended.
        """
        with self._lock:
            queues = {} if self._closed else dict(self._queues)
        round = _Round[T](ids)
        for id in list(round.answers.silent):
            if id not in queues:
                round.end(id, Closed("it is not open here"))
            elif refusal := queues[id].take(partial(round.run, id, queues[id].replica, call), round, weight):
                round.end(id, refusal)
        found = round.wait(enough, timeout)
        for id in list(found.silent):
            if refusal := queues[id].relieve(round):
                found.silent.discard(id)
                found.failed[id] = refusal
        return found

    def close(self, grace: float = GRACE) -> None:
        """Refuse new calls and wait up to `grace` seconds for running ones. Idempotent. Does not close the replicas."""
        with self._lock:
            self._closed = True
            queues = list(self._queues.values())
        threads = [thread for queue in queues for thread in queue.close()]
        deadline = time.monotonic() + grace
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - time.monotonic()))

    def __exit__(self, *error: object) -> None:
        self.close(grace=0.0)


class _Round(Generic[T]):
    """One call to several replicas."""

    def __init__(self, ids: Iterable[str]) -> None:
        self.answers: Responses[T] = Responses(silent=set(ids))
        self._changed = threading.Condition()

    def run(self, id: str, replica: Replica, call: Callable[[str, Replica], T]) -> None:
        try:
            self.end(id, call(id, replica))
        except Exception as error:
            self.end(id, error)

    def end(self, id: str, outcome: T | Exception) -> None:
        with self._changed:
            self.answers.silent.discard(id)
            if isinstance(outcome, Exception):
                self.answers.failed[id] = _without_frames(outcome)
            else:
                self.answers.got[id] = outcome
            self._changed.notify_all()

    def wait(self, enough: Callable[[Responses[T]], bool], timeout: float) -> Responses[T]:
        """Wait until the answers suffice or time is up. Return a snapshot."""
        began = time.monotonic()
        deadline = began + timeout
        with self._changed:
            while self.answers.silent and not enough(self.answers):
                left = deadline - time.monotonic()
                if left <= 0:
                    break
                self._changed.wait(min(left, TICK))  # the result of `enough` may depend on the time
            answers = self.answers
            waited = time.monotonic() - began
            return Responses(dict(answers.got), dict(answers.failed), set(answers.silent), waited)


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

    def __init__(self, id: str, replica: Replica) -> None:
        self.replica = replica
        self._name = f"laila-replica-{id[:8]}"
        self._work: deque[tuple[Callable[[], None], int, object]] = deque()
        self._ready = threading.Condition()
        self._threads: set[threading.Thread] = set()
        self._idle = 0
        self._closed = False

    def take(self, work: Callable[[], None], round: _Round[T], weight: int) -> Exception | None:
        """Add a call, and start a thread if none is free. Return an error when no thread can run the call."""
        with self._ready:
            if self._closed:
                return Closed("it was closed")
            if self._idle <= len(self._work) and len(self._threads) < THREADS:
                # Daemons: a call that hangs on a dead disk must not keep the interpreter from ending.
                thread = threading.Thread(target=self._serve, name=self._name, daemon=True)
                try:
                    thread.start()
                    self._threads.add(thread)
                except RuntimeError as error:  # the system has no further thread now
                    if not self._threads:
                        return Busy(f"no thread can be started to ask it ({error}); try again in a moment")
            self._work.append((work, weight, round))
            self._ready.notify()
        return None

    def relieve(self, round: _Round[T]) -> Exception | None:
        """Cancel a call without a waiting caller if the queue keeps too many calls or bytes. Return its error."""
        with self._ready:
            if len(self._work) <= MOST and sum(weight for _, weight, _ in self._work) <= HEAVIEST:
                return None
            left = deque(one for one in self._work if one[2] is not round)
            if len(left) == len(self._work):
                return None
            self._work = left
        return Busy(f"{len(left)} calls wait for it already; it does not answer, or not fast enough")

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
                    self._ready.wait_for(lambda: self._work or self._closed, IDLE)
                    self._idle -= 1
                if not self._work:
                    self._threads.discard(threading.current_thread())
                    return
                work = self._work.popleft()[0]
            work()
            del work
