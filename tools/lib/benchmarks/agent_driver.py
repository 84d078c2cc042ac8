"""Runs workers on empty tasks: `python -m benchmarks.agent_driver WORK COUNT`."""

from __future__ import annotations

import multiprocessing
import os
import random
import secrets
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila import DistributedAgent

from .driver import say
from .processes import begin_child
from .works import Numbers, check

SECRET = secrets.token_hex(32)


@dataclass(slots=True)
class Usage:
    """The CPU seconds and fsyncs of a worker's loop, and the number of tasks that it ran."""

    seconds: float = 0.0
    fsyncs: int = 0
    tasks: int = 0


def unfinished(agent: DistributedAgent, tasks: list[str]) -> list[str]:
    if hasattr(agent, "pending_tasks"):
        pending = agent.pending_tasks(tasks)
        random.shuffle(pending)
        return pending
    return [task for task in tasks if agent.get_result(task) is None]  # the build of --against


def work(folder: str, count: int) -> Usage:
    """Run the worker loop with a new key until all tasks have finished."""
    usage = Usage()
    fsync = os.fsync

    def counted_fsync(descriptor: int) -> None:
        usage.fsyncs += 1
        fsync(descriptor)

    pending = [f"task-{number}" for number in range(count)]
    key = Ed25519PrivateKey.generate()
    with DistributedAgent(f"worker-{os.getpid()}", folder, identity=key, secret=SECRET) as agent:
        agent.start_heartbeat()
        os.fsync = counted_fsync  # type: ignore[assignment]  # laila only passes descriptors
        began = time.process_time()
        while pending := unfinished(agent, pending):
            for task in pending:
                if agent.claim_task(task):
                    agent.publish_result(task, {})
                    usage.tasks += 1
            time.sleep(0.1)
        usage.seconds = time.process_time() - began
        os.fsync = fsync
    return usage


def run(folder: str, count: int, processes: int) -> Usage:
    """Run workers in new processes, and return their total usage."""
    with ProcessPoolExecutor(processes, multiprocessing.get_context("fork")) as executor:
        used = list(executor.map(work, [folder] * processes, [count] * processes))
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
