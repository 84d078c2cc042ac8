"""Work of a member that has to wait: for its disk, for another member, or for its own state.

A task is a coroutine that runs in the member's thread, so it needs no locks. Only its jobs run elsewhere, and those
touch nothing but the files that they are given. Closing the member ends all of its tasks.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any

from laila.errors import DeadlineExceeded, LailaError
from laila.replication import timeouts
from laila.replication.member.host import Host, Reply
from laila.replication.protocol import Request
from laila.replication.storage.table import disk_errors
from laila.system.runtime.interrupts import raise_if_interrupt

type Task[T] = Coroutine[Any, Any, T]


class _Callback:
    """Suspends a task until the callback that `begin` gets is called, with a result or an exception."""

    def __init__(self, begin: Callable[[Reply], object]) -> None:
        self._begin = begin

    def __await__(self) -> Generator[Any, Any, Any]:
        outcome = yield self._begin
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


class Tasks:
    """The tasks of one member.

    Attributes:
        jobs: The number of their jobs that are running.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._running: dict[Task[Any], Reply] = {}
        self._conditions: list[tuple[Callable[[], object], float, Reply]] = []
        self.jobs = 0
        self._asked: dict[object, tuple[str, float, Reply]] = {}
        """The address and the monotonic time of each request that awaits its answer."""
        self._patience: dict[str, float] = {}

    def start(self, task: Task[Any], done: Reply) -> None:
        """Run a task. `done` gets its result, its LailaError or its OSError. Other errors close the member."""
        self._running[task] = done
        self._resume(task, None)

    async def run[T](self, job: Callable[[], T]) -> T:
        """Run a function in the background."""
        self.jobs += 1
        try:
            result: T = await _Callback(partial(self._host.spawn, disk_errors()(job)))
        finally:
            self.jobs -= 1
        return result

    def ask(self, address: str, request: Request) -> Awaitable[Any]:
        """Send a request to another member at once. Awaiting the result returns its answer, or raises a LailaError."""
        return self.answer_of(partial(self._send, address, request))

    def answer_of(self, call: Callable[[Reply], object]) -> Awaitable[Any]:
        """Call a function at once. Awaiting the result returns what it answers through the `Reply` that it gets."""
        answers: list[Any] = []
        waiting: list[Reply] = []
        call(lambda answer: waiting.pop()(answer) if waiting else answers.append(answer))
        return _Callback(lambda resume: resume(answers[0]) if answers else waiting.append(resume))

    async def until(self, condition: Callable[[], object], seconds: float) -> bool:
        """Wait for a condition, and return whether it holds. The table may be read then, and by the condition."""
        deadline = self._host.now() + seconds
        return bool(await _Callback(lambda resume: self._conditions.append((condition, deadline, resume))))

    async def between_transactions(self) -> None:
        """Wait until the table may be read."""
        await self.until(lambda: True, 0.0)

    def check_conditions(self) -> bool:
        """Resume the tasks whose time has come, and return whether there were any. Only between transactions."""
        if not self._conditions:
            return False
        now = self._host.now()
        waiting, self._conditions = self._conditions, []
        resumed = False
        for position, wait in enumerate(waiting):
            condition, deadline, resume = wait
            if (holds := condition()) or now >= deadline:
                resumed = True
                resume(holds)
                if self._host.now() - now > timeouts.TICK / 2:  # heartbeats and writes come before the others
                    self._conditions[:0] = waiting[position + 1 :]
                    break
            else:
                self._conditions.append(wait)
        return resumed

    def give_up_on_silent(self, leader: str) -> None:
        """Fail the requests that a member is slow to answer, so that another one is asked. Its disk may hang.

        A leader is replaced in that case. A member gets twice the time after each failure, as its link may be slow.
        """
        now = self._host.now()
        silent = {}
        for address, asked_at, _ in self._asked.values():
            patience = self._patience.get(address, timeouts.ANSWER)
            if address != leader and now - asked_at > patience:
                silent[address] = patience
        self._patience.update((address, 2 * patience) for address, patience in silent.items())
        for token, (address, _, done) in list(self._asked.items()):
            if address in silent and self._asked.pop(token, None) is not None:
                done(DeadlineExceeded(f"it has not answered for {silent[address]:g} s"))

    def close(self) -> None:
        self._conditions.clear()
        self._asked.clear()
        while self._running:
            self._running.popitem()[0].close()

    def _send(self, address: str, request: Request, done: Reply) -> None:
        def answered(answer: Any) -> None:
            if self._host.now() - asked_at < timeouts.ANSWER:
                self._patience.pop(address, None)
            if self._asked.pop(token, None):
                done(answer)

        token = object()
        asked_at = self._host.now()
        self._asked[token] = address, asked_at, done
        self._host.send(address, request, answered)

    def _resume(self, task: Task[Any], outcome: Any) -> None:
        if task not in self._running:
            return
        try:
            begin = task.send(outcome)
        except StopIteration as end:
            outcome = end.value
        except (LailaError, OSError) as error:
            raise_if_interrupt(error)
            outcome = error
        else:
            begin(partial(self._resume, task))
            return
        self._running.pop(task)(outcome)
