"""Runs workers on empty tasks: `python -m benchmarks.agent_driver WORK COUNT`."""

from __future__ import annotations

import multiprocessing
import os
import random
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila import DistributedAgent

from .driver import say
from .processes import begin_child
from .works import Numbers, check

SECRET = secrets.token_hex(32)
TIMEOUT = 300.0
FORK = multiprocessing.get_context("fork")
_registered: list[Barrier] = []
"""The barrier of the current workers. They must inherit it, because it cannot be pickled."""


@dataclass(slots=True)
class Usage:
    """The CPU seconds and fsyncs of a worker's loop, and the number of tasks that it ran."""

    seconds: float = 0.0
    fsyncs: int = 0
    tasks: int = 0


def new_agent(storage: Any, agent_id: str = "", **options: Any) -> DistributedAgent:
    """Return an agent with a new key. Its id is that of this process by default."""
    key = Ed25519PrivateKey.generate()
    return DistributedAgent(
        agent_id or f"worker-{os.getpid()}", storage, identity=key, secret=SECRET, **options
    )


def serve(agent: DistributedAgent, function: Callable[[str], dict[str, Any]], tasks: Iterable[str]) -> None:
    """Run the worker loop: `agent.run`, or the one that the documentation of an --against build has instead."""
    if hasattr(agent, "run"):
        agent.run(function, tasks)
        return
    for pending in [tasks] if isinstance(tasks, list) else ([task] for task in tasks):
        while pending := agent.pending_tasks(pending):
            random.shuffle(pending)
            for task in pending:
                if agent.claim_task(task):
                    agent.publish_result(task, function(task))
            time.sleep(0.1)


def work(storage: str, count: int) -> Usage:
    """Run the worker loop, once all workers have registered, until all tasks have finished."""
    usage = Usage()
    fsync = os.fsync

    def counted_fsync(descriptor: int) -> None:
        usage.fsyncs += 1
        fsync(descriptor)

    def empty(task: str) -> dict[str, Any]:
        usage.tasks += 1
        return {}

    with new_agent(storage) as agent:
        agent.start_heartbeat()
        _registered[0].wait(TIMEOUT)
        os.fsync = counted_fsync  # type: ignore[assignment]  # laila only passes descriptors
        began = time.process_time()
        serve(agent, empty, [f"task-{number}" for number in range(count)])
        usage.seconds = time.process_time() - began
        os.fsync = fsync
    return usage


def run(storage: str, count: int, processes: int) -> Usage:
    """Run workers in new processes, and return their total usage."""
    _registered[:] = [FORK.Barrier(processes)]
    with ProcessPoolExecutor(processes, FORK) as executor:
        used = list(executor.map(work, [storage] * processes, [count] * processes))
    return Usage(
        sum(usage.seconds for usage in used),
        sum(usage.fsyncs for usage in used),
        sum(usage.tasks for usage in used),
    )


def workers(count: int) -> Numbers:
    folder = tempfile.mkdtemp(prefix="agents-")
    one = run(f"{folder}/one", count, 1)
    four = run(f"{folder}/four", count, 4)
    check(one.tasks == four.tasks == count, "not every task ran exactly once")
    return {
        "workers.one": count / one.seconds,
        "workers.four": count / four.seconds,
        "workers.cost": four.seconds / one.seconds,
        "workers.fsyncs": four.fsyncs / count,
        "workers.inodes": len({path.stat().st_ino for path in Path(folder, "four").rglob("*")}) / count,
    }


def restart(count: int) -> Numbers:
    folder = tempfile.mkdtemp(prefix="agents-")
    run(folder, count, 1)
    again = run(folder, count, 1)
    check(again.tasks == 0, "a finished task ran again")
    return {"restart.rate": count / again.seconds}


if __name__ == "__main__":
    begin_child()
    try:
        say(dict({"workers": workers, "restart": restart}[sys.argv[1]](int(sys.argv[2]))))
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
