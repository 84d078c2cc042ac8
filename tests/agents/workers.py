"""What the tests of the worker loop share: its storages, a loop in a thread, and a task that blocks."""

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any

from laila import DistributedAgent
from laila.agents import RunSummary
from tests.agents.support import WAIT_TIMEOUT
from tests.coordination.storages import POSTGRES, S3

Make = Callable[..., DistributedAgent]
STORAGES = ["volume", "memory", "nodes", "replicas", POSTGRES, S3]


def running(
    agent: DistributedAgent, function: Callable[[str], Any], tasks: Iterable[str], **options: Any
) -> Future[RunSummary]:
    future = Future[RunSummary]()

    def run() -> None:
        try:
            future.set_result(agent.run(function, tasks, **options))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class Gate:
    """A function that records its tasks, and blocks in one of them until it is opened."""

    def __init__(self, task: str) -> None:
        self.calls: list[str] = []
        self.open = threading.Event()
        self._task = task
        self._reached = threading.Event()

    def __call__(self, task: str) -> dict[str, str]:
        self.calls.append(task)
        if task == self._task:
            self._reached.set()
            assert self.open.wait(WAIT_TIMEOUT)
        return {"output": task.upper()}

    def await_call(self) -> None:
        assert self._reached.wait(WAIT_TIMEOUT)
