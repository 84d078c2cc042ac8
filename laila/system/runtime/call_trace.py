"""Where the time of one call went, and how many attempts it took.

A call is in exactly one phase at any moment, so its phases add up to its duration. Often only the end of a request
shows what its time was, so the running phase can be renamed:

    0.0 s   begin_request    the network, as far as anyone knows
    2.0 s   fail             the leader has not answered: those 2 s were a failover
    2.1 s   begin_request    the second attempt
    2.2 s   end_request      failover 2.1 s, network 0.1 s

The stations below a call find its trace in the context, like its deadline.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from enum import IntEnum
from time import monotonic

from laila.errors import Busy


class Phase(IntEnum):
    QUEUE = 0
    """Behind other calls of this program, or turned away by a busy node."""
    NETWORK = 1
    """From a request to its answer, including the work of the store."""
    CONFLICTS = 2
    """In attempts that another writer has won, and waiting for the holder of a lock."""
    FAILOVER = 3
    """In attempts that have failed, and waiting for a node or a leader."""
    LOCAL = 4
    """In this process, as for signing an artifact or in the function of an update."""


QUEUE, NETWORK, CONFLICTS, FAILOVER, LOCAL = Phase  # looking up members of an enum is slow

_current: ContextVar[Sequence[CallTrace]] = ContextVar("laila_traces", default=())
current = _current.get
"""Returns the traces of the calls that this thread is running: none, one, or several that share a request."""
make_current = _current.set
"""Sets them. Only for a copied context, which ends with the call."""


class CallTrace:
    """The stopwatch of a call that begins now. It has no lock, because only one thread at a time works on a call.

    Attributes:
        seconds: The time that was spent in each `Phase`, without the running one.
        attempts: The first request, and each that follows a failure or a lost race.
    """

    __slots__ = ("_is_new_attempt", "_phase", "_since", "attempts", "began", "seconds")

    def __init__(self, phase: Phase = LOCAL) -> None:
        self.began = monotonic()
        self.seconds = [0.0, 0.0, 0.0, 0.0, 0.0]
        self.attempts = 0
        self._phase = phase
        self._since = self.began
        self._is_new_attempt = True

    def enter(self, phase: Phase) -> None:
        now = monotonic()
        self.seconds[self._phase] += now - self._since
        self._since = now
        self._phase = phase

    def begin_request(self) -> None:
        self.enter(NETWORK)
        if self._is_new_attempt:
            self._is_new_attempt = False
            self.attempts += 1

    def end_request(self) -> None:
        self.enter(LOCAL)

    def fail(self, error: BaseException | None = None) -> None:
        """Note that the running request has failed. The pause before the next one counts likewise."""
        self._phase = QUEUE if isinstance(error, Busy) else FAILOVER
        self._is_new_attempt = True

    def blame_holder(self) -> None:
        """Note that the running request has waited for the holder of a lock."""
        self._phase = CONFLICTS

    def lose_race(self) -> None:
        """Note that another writer has won, which makes all work so far futile."""
        self.enter(CONFLICTS)
        for phase in (NETWORK, LOCAL):
            self.seconds[CONFLICTS] += self.seconds[phase]
            self.seconds[phase] = 0.0
        self._is_new_attempt = True


def enter(phase: Phase) -> None:
    """Call `CallTrace.enter` for the current calls. The functions below are alike."""
    for trace in current():
        trace.enter(phase)


def begin_request() -> None:
    for trace in current():
        trace.begin_request()


def end_request() -> None:
    for trace in current():
        trace.end_request()


def fail(error: BaseException | None = None) -> None:
    for trace in current():
        trace.fail(error)


def blame_holder() -> None:
    for trace in current():
        trace.blame_holder()


def lose_race() -> None:
    for trace in current():
        trace.lose_race()
