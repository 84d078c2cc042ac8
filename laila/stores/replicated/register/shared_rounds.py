"""The threads of a process share their rounds: one message to each replica carries all waiting requests.

A request that finds no round running is sent immediately, alone. The others wait until that round has its quorum, and
are then sent together by the thread that came first. A single caller therefore never waits, and the rounds grow with
the load, as in PostgreSQL's group commit.

- A request joins only a round that has not begun. Otherwise a read might miss a write that ended before it began.
- A shared round is only an attempt. A caller whose answers are not a quorum asks again, alone. A name with a problem,
  such as a damaged file or a held lock, therefore fails no other name, and delays them by at most `Timeouts.batch`.
- The threads of a round wake each other in turn, and the next round begins after the last one. They then neither
  compete for the GIL nor miss that round with their next request.
- Sharing saves processor time, not latency. After `Timeouts.batch_linger` a round counts as slow: the requests that are
  waiting for it are sent alone, and later ones do not wait. That also ends a round whose leader was interrupted.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from laila.stores.replicated.model.configuration import Configuration
from laila.stores.replicated.model.quorum_call import Responses
from laila.stores.replicated.model.replica import MAX_BATCH
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import Timeouts

Q = TypeVar("Q")
A = TypeVar("A")


@dataclass(eq=False, repr=False, slots=True)
class _Shared(Generic[Q, A]):
    """One round: its requests, and a held lock for each thread that waits for its answers."""

    view: Configuration
    limit: TimeLimit
    since: float
    """When the round was opened, or when it began."""
    requests: list[Q] = field(default_factory=list)
    waiting: list[threading.Lock] = field(default_factory=list)
    turn: threading.Lock | None = None
    """Held until the round may begin."""
    answers: Responses[list[A]] | None = None
    ended: bool = False


class SharedRounds(Generic[Q, A]):
    """Rounds of one kind. `run(view, requests, limit)` asks the replicas; each answers with a list, in order.

    The `partner` has the rounds with which these alternate, as the two phases of a write do. Busy threads then fall
    into step, and share one round of each kind instead of three.
    """

    def __init__(
        self,
        run: Callable[[Configuration, Sequence[Q], TimeLimit], Responses[list[A]]],
        timeouts: Timeouts,
        partner: SharedRounds[Any, Any] | None = None,
    ) -> None:
        self._timeouts = timeouts
        self._run = run
        self._mutex: threading.Lock = threading.Lock() if partner is None else partner._mutex
        self._partner: SharedRounds[Any, Any] = partner or self
        self._partner._partner = self
        self._running: _Shared[Q, A] | None = None
        """The round that began last, until it ends."""
        self._next: _Shared[Q, A] | None = None

    def ask(self, view: Configuration, request: Q, limit: TimeLimit) -> tuple[Responses[A], bool]:
        """Return the answers to a request, and whether it was sent alone, with the caller's own `limit`.

        Raises whatever `run` raises.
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
        try:
            if joins:
                longest = self._timeouts.batch_linger + self._timeouts.batch
                answered.acquire(timeout=max(0.0, min(longest, 0.75 * (limit.end - now))))
            else:
                self._lead(round)
        finally:
            self._leave(round, answered)
        if round.answers is None:  # the leading thread was interrupted, or its call failed
            return Responses(silent=set(view.where)), False
        return round.answers.at(position), len(round.requests) == 1

    def _open(self, view: Configuration, limit: TimeLimit, now: float) -> _Shared[Q, A]:
        """Create a round. It accepts further requests while it has to wait. The caller holds the mutex."""
        round: _Shared[Q, A] = _Shared(view, limit, now)
        ahead = self._running, self._next, self._partner._running, self._partner._next
        if any(ahead) and any(self._is_recent(other, now) for other in ahead):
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
                round.ended = True
                if self._next is round:
                    self._next = None

    def _leave(self, round: _Shared[Q, A], answered: threading.Lock) -> None:
        """Wake the next thread of a round that has ended. The last one lets the following round begin."""
        with self._mutex:
            if answered in round.waiting:  # it has timed out, or was interrupted
                round.waiting.remove(answered)
            if round.ended and round.waiting:
                round.waiting.pop(0).release()
            elif round.ended and self._running is round:
                self._running = None
                (self if self._partner._next is None else self._partner)._release_next()

    def _release_next(self) -> None:
        """Let the waiting round begin. The caller holds the mutex."""
        if self._next is not None and self._next.turn is not None and self._next.turn.locked():
            self._next.turn.release()

    def _is_recent(self, round: _Shared[Q, A] | None, now: float) -> bool:
        return round is not None and now - round.since < self._timeouts.batch_linger


def _half_time_left(round: _Shared[Q, A]) -> float:
    """Return the seconds for a shared round. The other half is left for the requests that must be repeated."""
    return round.limit.left / 2


def _held() -> threading.Lock:
    """Return an acquired lock for one thread to wait on and another to release. An Event is ten times slower."""
    lock = threading.Lock()
    lock.acquire()
    return lock
