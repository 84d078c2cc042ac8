"""Claimed tasks run once, are taken over from dead workers, and keep one result."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from laila.artifacts.stores.agents import DistributedAgent
from laila.errors import AlreadyPublished, ArtifactNotFound, Denied, LockLost, StorageError, UntrustedSigner
from laila.peering.transport.identity import Identity
from tests.artifacts.stores.agents.support import WAIT_TIMEOUT, flip, ids
from tests.support.forked import Forked

Make = Callable[..., DistributedAgent]
Start = Callable[[str, str], Forked]

WORKER = """
import sys
from laila import DistributedAgent

with DistributedAgent(*sys.argv[1:], expiry=3600).start_heartbeat() as agent:
    print("ready", flush=True)
    input()
    for task in map(str, range(40)):
        if agent.claim_task(task):
            print(task)
            agent.publish_result(task, {})
"""
STOPS_BEFORE_COMMIT = """
import os, signal, sys
from laila import DistributedAgent
from laila.errors import LockLost

def stop(event, arguments):
    if event == "os.link" and os.fspath(arguments[1]).endswith("/2.maif"):
        print("ready", flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)

with DistributedAgent(*sys.argv[1:], expiry=0.3).start_heartbeat() as agent:
    assert agent.claim_task("task")
    sys.addaudithook(stop)
    try:
        agent.publish_result("task", {"by": "first"})
    except LockLost as error:
        print(error)
"""


@pytest.fixture
def start(shared: Path) -> Iterator[Start]:
    with contextlib.ExitStack() as stack:

        def start_one(program: str, agent_id: str) -> Forked:
            command = [sys.executable, "-c", program, agent_id, shared]
            child = stack.enter_context(
                Forked(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
            stack.callback(child.kill)
            assert child.stdout.readline() == "ready\n"
            return child

        yield start_one


@pytest.fixture
def holder(make: Make) -> DistributedAgent:
    agent = make("holder").start_heartbeat()
    assert agent.claim_task("task")
    return agent


@pytest.fixture
def other(make: Make) -> DistributedAgent:
    return make("other").start_heartbeat()


def take_over(agent: DistributedAgent) -> None:
    end = time.monotonic() + WAIT_TIMEOUT
    while not agent.claim_task("task"):
        assert time.monotonic() < end
        time.sleep(0.02)


@pytest.mark.real
def test_four_workers_run_40_tasks_40_times(other: DistributedAgent, start: Start) -> None:
    workers = [start(WORKER, f"worker-{number}") for number in range(4)]
    for worker in workers:
        print(file=worker.stdin, flush=True)
    runs = [int(task) for worker in workers for task in worker.communicate(timeout=120)[0].split()]
    assert [worker.returncode for worker in workers] == [0] * 4
    assert sorted(runs) == list(range(40))
    assert [result["status"] for result in other.results()] == ["ok"] * 40


@pytest.mark.real
def test_a_killed_workers_task_is_taken_over(other: DistributedAgent, start: Start) -> None:
    start(STOPS_BEFORE_COMMIT, "first").kill()
    take_over(other)
    other.publish_result("task", {})
    assert ids(other.get_results("task")) == ["other"]


@pytest.mark.real
@pytest.mark.parametrize("state", ["claimed", "finished"])
def test_a_paused_worker_cannot_publish_after_a_takeover(
    other: DistributedAgent, start: Start, state: str
) -> None:
    first = start(STOPS_BEFORE_COMMIT, "first")
    take_over(other)
    if state == "finished":
        other.publish_result("task", {"by": "other"})
    end = time.monotonic() + WAIT_TIMEOUT
    while first.poll() is None:  # a signal that arrives before it has stopped is lost
        assert time.monotonic() < end
        first.send_signal(signal.SIGCONT)
        time.sleep(0.02)
    assert f"agent 'other' has {state} it" in first.stdout.read()
    other.publish_result("task", {"by": "other"})
    assert [found["result"] for found in other.get_results("task")] == [{"by": "other"}]


def test_only_the_holder_publishes_or_releases(holder: DistributedAgent, other: DistributedAgent) -> None:
    other.release_task("task")
    assert not other.claim_task("task")
    assert not holder.claim_task("task")
    with pytest.raises(LockLost, match="'holder' has claimed"):
        other.publish_result("task", {})
    assert holder.publish_result("task", {"n": 1}) == holder.publish_result("task", {"n": 1})
    with pytest.raises(AlreadyPublished):
        holder.publish_result("task", {"n": 2})
    holder.release_task("task")
    holder.deregister()
    assert not other.claim_task("task")


@pytest.mark.parametrize("how", ["release", "deregister", "restart", "damage"])
def test_a_claim_ends_early(
    holder: DistributedAgent, other: DistributedAgent, make: Make, shared: Path, how: str
) -> None:
    if how == "release":
        holder.release_task("task")
    elif how == "deregister":
        holder.deregister()
    elif how == "restart":
        make("holder").register()
        with pytest.raises(Denied, match="its own id"):
            holder.claim_task("next")
    else:
        flip(next(shared.rglob("1.maif")), 900)
    assert other.claim_task("task")
    with pytest.raises(LockLost):
        holder.publish_result("task", {})


def test_a_committed_result_is_published_by_the_next_worker(
    holder: DistributedAgent, other: DistributedAgent, shared: Path
) -> None:
    obstacle = shared / "results" / ".by-agent"
    obstacle.touch()
    with pytest.raises(StorageError):
        holder.publish_result("task", {"n": 1})
    obstacle.unlink()
    assert other.get_result("task") is None
    assert not other.claim_task("task")
    found = other.get_result("task")
    assert (found["agent_id"], found["result"]) == ("holder", {"n": 1})


def test_a_task_with_a_damaged_result_runs_again(holder: DistributedAgent, shared: Path) -> None:
    holder.publish_result("task", {"n": 1})
    flip(shared / "results" / "task.maif", 900)
    assert holder.claim_task("task")
    holder.publish_result("task", {"n": 2})
    assert holder.get_result("task")["result"] == {"n": 2}


def test_a_result_without_a_claim_finishes_a_task(other: DistributedAgent) -> None:
    other.publish_result("task", {})
    assert not other.claim_task("task")


def test_claiming_needs_a_registration_and_trust(holder: DistributedAgent, make: Make) -> None:
    with pytest.raises(ArtifactNotFound, match="register"):
        make("new").claim_task("next")
    with pytest.raises(UntrustedSigner):
        make("stranger", identity=Identity.ephemeral()).claim_task("task")
