"""The I/O thread: watches the sockets that no calling thread reads itself.

Handlers run in this thread and must not block. Other threads pass work to it with `call_soon`. While requests come in
quick succession the thread polls briefly before it blocks (`Spinner`). With more than three busy sockets it does not
poll at all, to leave the processor to the callers.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Protocol

from laila.net.transport.pollers import new_poller

_MAX_SKIPS = 256
_MAX_SPIN_SOCKETS = 3
_LINKS_PER_TURN = 4
"""For this many busy links, a round has one more step of a handshake, which takes about a millisecond."""
_MAX_TURNS = 32
_SHUTDOWN_ROUNDS = 5
"""How many rounds of calls run at shutdown. A call may add others, such as the one that closes its link's socket."""
_RECOUNT_ROUNDS = 64
"""Number of rounds after which the busy sockets are counted again."""
_IDLE_TIMEOUT = 3600.0
"""Seconds of one wait without a timer."""
_PATROL_INTERVAL = 0.005
_MAX_PATROL_INTERVAL = 0.02
"""Seconds between patrols, at most. Patrols become rarer while callers finish their own work."""


class Patrol(Enum):
    """The result of a patrol."""

    BUSY = "busy"
    """Callers are active and do the work themselves."""
    DONE = "done"
    """No work is left."""
    LATE = "late"
    """Callers had left work; the patrol did it, and none is left."""


class Handler(Protocol):
    low_priority: bool
    """Whether no peer waits for this handler: it is a listening port, or a connection that has not proved the secret.
    Such handlers are served after all others, and only a few in each round: a flood of handshakes must not starve the
    peers, nor busy peers the handshakes.
    """

    def ready(self, mask: int) -> None:
        """The socket is readable, writable, or broken."""

    def patrol(self) -> Patrol:
        """Finish the work that a calling thread left."""


class Spinner:
    """Polls for at most `limit` seconds before a thread blocks, because a wake-up costs more than a request.

    Each round of polling without a result doubles the number of waits that follow without polling.
    """

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self._skip = 0
        self._skips = 1

    def spin(self, poll: Callable[[int], list[tuple[int, int]]]) -> list[tuple[int, int]]:
        """Return the first events that `poll(0)` finds, or none when the thread should block."""
        if not self._limit:
            return []
        if self._skip:
            self._skip -= 1
            return []
        # Events that are there at once say nothing about polling. Where both sides share a core, the other side has
        # often run already; when it has not, polling only keeps it from running.
        if events := poll(0):
            return events
        end = time.perf_counter() + self._limit
        while True:
            events = poll(0)
            if time.perf_counter() > end:
                self._skip = self._skips
                self._skips = min(_MAX_SKIPS, self._skips * 2)
                return events
            if events:
                self._skips = (self._skips + 1) // 2
                return events


class Reactor:
    """One thread with a poller and timers. `close` ends the thread and waits for it."""

    def __init__(self, name: str, *, spin: float = 0.0, failed: Callable[[BaseException], None]) -> None:
        self._poll = new_poller()
        self.modify: Callable[[int, int], None] = self._poll.modify
        """Change the mask of a descriptor."""
        self._handlers: dict[int, Handler] = {}
        self._calls: deque[Callable[[], object]] = deque()
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._spinner = Spinner(spin)
        self._rounds = 0
        self._turn = 0
        self._busy: set[int] = set()
        self._many_busy = False
        self.failed = failed
        self._patrolled: set[Handler] = set()
        self._next_patrol = 0.0
        self._pause = _PATROL_INTERVAL
        self.stopping = False
        self.thread_id: int | None = None
        self.serving_threads: set[int] = set()
        """This thread, and those that may borrow its channels. None of them may wait for an answer."""
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()
        self.thread_id = self._thread.ident

    @property
    def inside(self) -> bool:
        """Whether the caller is the I/O thread."""
        return threading.get_ident() == self.thread_id

    def add(self, descriptor: int, handler: Handler, mask: int) -> None:
        self._handlers[descriptor] = handler
        self._poll.register(descriptor, mask)

    def remove(self, descriptor: int) -> None:
        if self._handlers.pop(descriptor, None) is not None:
            self._poll.unregister(descriptor)

    def call_soon(self, call: Callable[[], object]) -> None:
        """Run `call` in the I/O thread."""
        first = not self._calls
        self._calls.append(call)
        if first and not self.stopping:
            self._poll.wake()

    def call_later(self, delay: float, call: Callable[[], object]) -> None:
        """Run `call` in the I/O thread after `delay` seconds."""
        timer = (time.monotonic() + delay, next(self._order), call)
        if self.inside:
            heapq.heappush(self._timers, timer)
        else:
            self.call_soon(lambda: heapq.heappush(self._timers, timer))

    def patrol(self, handler: Handler) -> None:
        """Call `handler.patrol` within a few milliseconds, and again as long as it has work.

        Callers leave small work for later (a frame to send, a socket to watch again), because waking this thread at
        once costs more than the work itself. They usually do it themselves before the patrol runs.
        """
        self.call_soon(lambda: self._patrolled.add(handler))

    def close(self) -> None:
        """Run the calls that were passed in, end the thread, and close its descriptors."""
        if self.stopping:
            return
        self.stopping = True
        self._poll.wake()
        if not self.inside:
            self._thread.join()
            self._poll.close()

    # ---- the thread ----

    def _run(self) -> None:
        self.serving_threads.add(threading.get_ident())
        busy = False
        while not self.stopping:
            events = self._wait(busy)
            if self.stopping:  # in a forked child under gevent, the sockets are closed by now
                break
            busy = self._handle(events)
            if self._calls:
                self._run_calls()
        for _ in range(_SHUTDOWN_ROUNDS):
            self._run_calls()

    def _wait(self, busy: bool) -> list[tuple[int, int]]:
        """Run the timers and patrols that are due, or else wait until the next of them. Return the ready sockets."""
        now = time.monotonic()
        until = self._timers[0][0] if self._timers else now + _IDLE_TIMEOUT
        if self._patrolled and self._next_patrol < until:
            until = self._next_patrol
        poll = self._poll.poll
        if until <= now:
            self._run_timers()
            self._run_patrols()
            return poll(0)
        if self._calls:  # queued during the calls before; `call_soon` wakes this thread only for the first
            return poll(0)
        if busy and not self._many_busy and (events := self._spinner.spin(poll)):
            return events
        return poll(until - now)

    def _handle(self, events: list[tuple[int, int]]) -> bool:
        """Serve the ready sockets, and return whether there were any."""
        busy = False
        low_priority: list[tuple[int, int, Handler]] = []
        for descriptor, mask in events:
            handler = self._handlers.get(descriptor)
            if handler is None:
                if descriptor == self._poll.wake_descriptor:
                    self._poll.clear()
                continue
            busy = True
            self._busy.add(descriptor)
            if handler.low_priority:
                low_priority.append((descriptor, mask, handler))
                continue
            try:
                handler.ready(mask)
            except Exception as error:  # an error of one link must not end the thread of all links
                self.failed(error)
        if low_priority:
            self._take_turns(low_priority, len(events) - len(low_priority))
        self._rounds += 1
        if self._rounds >= _RECOUNT_ROUNDS:
            self._many_busy = len(self._busy) > _MAX_SPIN_SOCKETS
            self._busy.clear()
            self._rounds = 0
        return busy

    def _take_turns(self, waiting: list[tuple[int, int, Handler]], served: int) -> None:
        """Serve handlers of low priority, in proportion to the others that were served. The rest stay ready."""
        for _ in range(min(len(waiting), 1 + served // _LINKS_PER_TURN, _MAX_TURNS)):
            self._turn += 1
            descriptor, mask, chosen = waiting[self._turn % len(waiting)]
            if self._handlers.get(descriptor) is chosen:
                self._guarded(partial(chosen.ready, mask))

    def _run_calls(self) -> None:
        for _ in range(len(self._calls)):
            self._guarded(self._calls.popleft())

    def _run_timers(self) -> None:
        now = time.monotonic()
        while self._timers and self._timers[0][0] <= now:
            self._guarded(heapq.heappop(self._timers)[2])

    def _run_patrols(self) -> None:
        now = time.monotonic()
        if now < self._next_patrol or not self._patrolled:
            return
        late = False
        for handler in list(self._patrolled):
            try:
                patrol = handler.patrol()
            except Exception as error:  # as above
                patrol = Patrol.DONE
                self.failed(error)
            late = late or patrol is Patrol.LATE
            if patrol is not Patrol.BUSY:
                self._patrolled.discard(handler)
        self._pause = (
            _PATROL_INTERVAL if late or not self._patrolled else min(_MAX_PATROL_INTERVAL, self._pause * 2)
        )
        self._next_patrol = now + self._pause

    def _guarded(self, call: Callable[[], object]) -> None:
        try:
            call()
        except Exception as error:  # as above
            self.failed(error)
