"""Threads of one program share their rounds: one message to each replica carries the questions of all that wait.

A question that finds no round running is asked at once, alone. The others wait until that round has its quorum, and
then are asked together by the thread that came first. So a single caller never waits, and the rounds grow with the
load, as in the group commit of PostgreSQL.

- A question joins only a round that has not begun. Otherwise a read might miss a write that ended before it began.
- A shared round is an attempt. A caller whose answers are no quorum asks again, alone. So a name with a problem, such
  as a damaged file or a lock that is held, fails no other name, and delays them by `Timeouts.batch` at most.
- Sharing saves processor time, not waiting. So after `Timeouts.batch_linger` a round counts as slow: the questions that
  wait for it are asked alone, and later ones do not wait. That also ends a round whose leading thread was interrupted.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from laila.stores.replicated.model.configuration import Configuration
from laila.stores.replicated.model.quorum_call import Responses
from laila.stores.replicated.model.replica import MAX_BATCH
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import Timeouts

Q = TypeVar("Q")
A = TypeVar("A")


@dataclass(eq=False, repr=False, slots=True)
class _Shared(Generic[Q, A]):
    """One round: its questions, and a held lock for each thread that waits for its answers."""

    view: Configuration
    limit: TimeLimit
    since: float
    """When it was opened, or when it began; monotonic."""
    requests: list[Q] = field(default_factory=list)
    waiting: list[threading.Lock] = field(default_factory=list)
    turn: threading.Lock | None = None
    """Held until the round may begin."""
    answers: Responses[list[A]] | None = None


class SharedRounds(Generic[Q, A]):
    """Rounds of one kind. `run(view, requests, limit)` asks the replicas; each answers with a list, in order."""

    def __init__(
        self, run: Callable[[Configuration, Sequence[Q], TimeLimit], Responses[list[A]]], timeouts: Timeouts
    ) -> None:
        self._timeouts = timeouts
        self._run = run
        self._mutex = threading.Lock()
        self._running: _Shared[Q, A] | None = None
        """The round that began last, until it ends."""
        self._next: _Shared[Q, A] | None = None

    def ask(self, view: Configuration, request: Q, limit: TimeLimit) -> tuple[Responses[A], bool]:
        """Return the answers to a question, and whether it was asked alone: then `run` was given the caller's
        `limit` itself. Raises what `run` raises.
        """
        now = self._timeouts.clock.now()
        with self._mutex:
            round = self._next if self._is_recent(self._next, now) else None
            joins = round is not None and round.view is view and len(round.requests) < MAX_BATCH
            if round is None or not joins:
                round = self._open(view, limit, now)
            position, answered = len(round.requests), _held()
            round.requests.append(request)
            if joins:
                round.limit = limit if limit.end < round.limit.end else round.limit
                round.waiting.append(answered)
        if joins:
            longest = self._timeouts.batch_linger + self._timeouts.batch
            answered.acquire(timeout=max(0.0, min(longest, 0.75 * (limit.end - now))))
        else:
            self._lead(round)
        if round.answers is None:  # the leading thread was interrupted, or its call failed
            return Responses(silent=set(view.where)), False
        return round.answers.at(position), len(round.requests) == 1

    def _open(self, view: Configuration, limit: TimeLimit, now: float) -> _Shared[Q, A]:
        """Make a round. It takes further questions while it has to wait. The caller holds the mutex."""
        round: _Shared[Q, A] = _Shared(view, limit, now)
        if self._is_recent(self._running, now) or self._is_recent(self._next, now):
            self._release_next()
            self._next, round.turn = round, _held()
        else:
            self._running, self._next = round, None
        return round

    def _lead(self, round: _Shared[Q, A]) -> None:
        try:
            if round.turn is not None:
                soon = round.turn.acquire(
                    timeout=min(self._timeouts.batch_linger, _half_time_left(round) / 2)
                )
                with self._mutex:
                    self._running, round.since = round, self._timeouts.clock.now()
                    if self._next is round:
                        self._next = None
                if not soon and len(round.requests) > 1:
                    round.answers = Responses()  # nothing was asked
                    return
            limit = round.limit
            if len(round.requests) > 1:
                limit = TimeLimit(
                    min(self._timeouts.batch, _half_time_left(round)), self._timeouts, fixed=True
                )
            round.answers = self._run(round.view, round.requests, limit)
        finally:
            with self._mutex:
                if self._next is round:
                    self._next = None
                for answered in round.waiting:  # first, so that their next questions can join the next round
                    answered.release()
                if self._running is round:
                    self._running = None
                    self._release_next()

    def _release_next(self) -> None:
        """Let the waiting round begin. The caller holds the mutex."""
        if self._next is not None and self._next.turn is not None and self._next.turn.locked():
            self._next.turn.release()

    def _is_recent(self, round: _Shared[Q, A] | None, now: float) -> bool:
        return round is not None and now - round.since < self._timeouts.batch_linger


def _half_time_left(round: _Shared[Q, A]) -> float:
    """Seconds; the other half is left for the questions that must be asked again."""
    return round.limit.left / 2


def _held() -> threading.Lock:
    """Return a lock that one thread waits for, and another releases: an Event takes ten times as long."""
    lock = threading.Lock()
    lock.acquire()
    return lock
