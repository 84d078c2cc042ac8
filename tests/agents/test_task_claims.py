"""Claimed tasks run once, are taken over from dead workers, and keep one result."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from laila.agents import DistributedAgent
from laila.agents.signatures import Signatures
from laila.artifacts.layout import FOOTER, pack_footer
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    Denied,
    LockLost,
)
from laila.trust.identity import Identity
from laila.trust.secret import new_secret
from tests.agents.seed import seed_class
from tests.agents.support import WAIT_TIMEOUT, counted, flip, ids, task_statuses
from tests.support.clock import ManualClock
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
WAITS_BEFORE_COMMIT = """
import os, sys
from laila import DistributedAgent
from laila.errors import LockLost

def wait(event, arguments):
    if event == "os.link" and os.fspath(arguments[1]).endswith("/task.2.maif") and os.path.isfile(arguments[0]):
        print("ready", flush=True)
        input()

with DistributedAgent(*sys.argv[1:], expiry=3600).start_heartbeat() as agent:
    assert agent.claim_task("task")
    sys.addaudithook(wait)
    try:
        agent.publish_result("task", {"by": "first"})
    except LockLost as error:
        print(error)
"""
FORKS = """
import os, signal, sys, threading, warnings
from laila import DistributedAgent

warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
with DistributedAgent(*sys.argv[1:], expiry=3600).start_heartbeat() as agent:
    assert agent.claim_task("parent")
    for task in ("closed", "task"):
        if os.fork() == 0:
            agent.release_task("parent")
            assert agent.claim_task(task)
            assert threading.active_count() == 2
            if task == "closed":
                agent.close()
            os.kill(os.getpid(), signal.SIGKILL)
        assert os.WIFSIGNALED(os.wait()[1])
    print("ready", flush=True)
    input()
    agent.heartbeat()
    print("alive", flush=True)
    input()
    print(agent.publish_result("parent", {})["status"])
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
def holder(make: Make, clock: ManualClock) -> DistributedAgent:
    agent = make("holder", clock=clock).start_heartbeat()
    assert agent.claim_task("task")
    return agent


@pytest.fixture
def other(make: Make, clock: ManualClock) -> DistributedAgent:
    return make("other", clock=clock).start_heartbeat()


def take_over(agent: DistributedAgent, clock: ManualClock) -> None:
    """Let an hour pass for this agent, in which the holder, which has the real clock, sends no heartbeat."""
    assert not agent.claim_task("task")
    clock.advance(4000)
    assert agent.claim_task("task")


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
def test_a_killed_workers_task_is_taken_over(
    other: DistributedAgent, start: Start, clock: ManualClock
) -> None:
    start(WAITS_BEFORE_COMMIT, "first").kill()
    take_over(other, clock)
    other.publish_result("task", {})
    assert ids(other.get_results("task")) == ["other"]


@pytest.mark.real
@pytest.mark.parametrize("state", ["claimed", "finished"])
def test_a_paused_worker_cannot_publish_after_a_takeover(
    other: DistributedAgent, start: Start, clock: ManualClock, state: str
) -> None:
    first = start(WAITS_BEFORE_COMMIT, "first")
    take_over(other, clock)
    if state == "finished":
        other.publish_result("task", {"by": "other"})
    assert f"agent 'other' has {state} it" in first.communicate("\n", timeout=WAIT_TIMEOUT)[0]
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
        flip(next(shared.rglob("task.1.maif")), 900)
    assert other.claim_task("task")
    with pytest.raises(LockLost):
        holder.publish_result("task", {})


def test_a_committed_result_is_made_public_by_the_next_worker(
    holder: DistributedAgent, other: DistributedAgent, shared: Path
) -> None:
    holder.publish_result("task", {"n": 1})
    (shared / "results" / "task.maif").unlink()
    assert other.pending_tasks(["task"]) == []
    assert seed_class()("reader", str(shared)).get_result("task")["result"] == {"n": 1}


def test_a_task_with_a_damaged_result_runs_again(holder: DistributedAgent, shared: Path) -> None:
    holder.publish_result("task", {"n": 1})
    assert not holder.claim_task("task")
    flip(shared / "results" / "task.maif", 900)
    assert holder.claim_task("task")
    holder.publish_result("task", {"n": 2})
    assert holder.get_result("task")["result"] == {"n": 2}


def test_a_result_without_a_claim_finishes_a_task(other: DistributedAgent) -> None:
    other.publish_result("task", {})
    assert not other.claim_task("task")


@pytest.mark.real
def test_a_forked_childs_claims_are_its_own(
    other: DistributedAgent, start: Start, clock: ManualClock
) -> None:
    parent = start(FORKS, "pool")
    assert task_statuses(other) == {"closed": "open", "parent": "running", "task": "running"}
    clock.advance(4000)
    print(file=parent.stdin, flush=True)
    assert parent.stdout.readline() == "alive\n"
    assert [other.claim_task(task) for task in ("closed", "parent", "task")] == [True, False, True]
    assert parent.communicate("\n", timeout=WAIT_TIMEOUT)[0] == "ok\n"


@pytest.mark.real
def test_a_holder_whose_clock_lags_keeps_its_task(make: Make, shared: Path) -> None:
    other = make("other").start_heartbeat()
    holder = make("holder")
    holder.register()
    assert holder.claim_task("task")
    (shared / "agents" / ".clock" / f"{10**9:015d}").touch()
    assert not other.claim_task("task")


def test_a_task_whose_workers_die_is_given_up_but_accepts_the_last_result(
    make: Make, clock: ManualClock
) -> None:
    first, last, idle = (make(name, clock=clock, max_attempts=2) for name in ("first", "last", "idle"))
    for worker in (first, last, idle):
        worker.register()
    for worker in (first, last):
        assert worker.claim_task("task")
        assert idle.pending_tasks(["task"]) == ["task"]
        clock.advance(4000)
    assert not idle.claim_task("task")
    assert idle.pending_tasks(["task"]) == []
    (task,) = idle.tasks()
    assert (task["status"], len(task["failures"])) == ("failed", 2)
    last.publish_result("task", {})
    assert task_statuses(idle) == {"task": "finished"}


def test_only_errors_count_as_failed_attempts(
    make: Make, other: DistributedAgent, clock: ManualClock
) -> None:
    for end in (
        lambda agent: agent.release_task("task"),
        DistributedAgent.deregister,
        DistributedAgent.close,
    ):
        agent = make("worker", max_attempts=1, clock=clock).start_heartbeat()
        assert agent.claim_task("task")
        end(agent)
    with (
        contextlib.suppress(KeyError),
        make("worker", max_attempts=1, clock=clock).start_heartbeat() as agent,
    ):
        assert agent.claim_task("task")
        raise KeyError("input")
    (failure,) = other.tasks()[0]["failures"]
    assert failure.startswith("agent 'worker' reported KeyError: 'input' (test_task_claims.py:")
    assert not other.claim_task("task")


@pytest.mark.parametrize("error", [SystemExit(2), BaseException("panic"), KeyboardInterrupt()], ids=repr)
def test_every_exception_but_ctrl_c_counts_as_a_failed_attempt(
    holder: DistributedAgent, other: DistributedAgent, error: BaseException
) -> None:
    with pytest.raises(type(error)), holder:
        raise error
    reported = f"agent 'holder' reported {type(error).__name__}: {error}"
    expected = [] if isinstance(error, KeyboardInterrupt) else [reported]
    assert [failure.partition(" (")[0] for failure in other.tasks()[0]["failures"]] == expected


@pytest.mark.parametrize("late", ["result", "release"])
def test_a_late_record_that_is_never_withdrawn_is_void(
    holder: DistributedAgent, other: DistributedAgent, shared: Path, late: str
) -> None:
    if late == "release":
        holder.release_task("task", "an error")
        assert holder.claim_task("task")
    holder.publish_result("task", {})
    path = next(shared.rglob("task.2.maif"))
    record = path.read_bytes()
    other.remove_tasks("finished", older_than=0)
    assert other.claim_task("task")
    path.write_bytes(record)
    assert (task_statuses(other), other.get_result("task")) == ({"task": "running"}, None)
    assert [other.publish_result("task", {})] == holder.get_results("task")


def test_another_instance_is_told_which_process_has_the_claim(holder: DistributedAgent, make: Make) -> None:
    with pytest.raises(LockLost, match=f"same id in process {os.getpid()}"):
        make(holder.agent_id).publish_result("task", {})


@pytest.mark.parametrize("lacks", ["any secret", "the right secret"])
def test_a_stranger_blocks_no_task(make: Make, clock: ManualClock, lacks: str) -> None:
    proper = make("proper", secret=new_secret(), clock=clock, max_attempts=2).start_heartbeat()
    secret = None if lacks == "any secret" else new_secret()
    stranger = make("stranger", identity=Identity.ephemeral(), secret=secret, clock=clock, max_attempts=1)
    stranger.register()
    tasks = ["released", "failed", "finished", "abandoned"]
    assert all(map(stranger.claim_task, tasks))
    assert not any(map(proper.claim_task, tasks))
    stranger.release_task("released")
    stranger.release_task("failed", "no secret")
    stranger.publish_result("finished", {})
    if secret is not None:
        assert stranger.remove_tasks("finished", older_than=0) == ["finished"]
    clock.advance(4000)
    assert proper.pending_tasks(tasks) == tasks
    assert not any(task["failures"] for task in proper.tasks())
    for task in tasks:
        assert proper.claim_task(task)
        assert proper.publish_result(task, {}) == proper.get_result(task)
    assert proper.pending_tasks(tasks) == []


def test_a_known_key_finishes_only_its_own_task_and_only_with_the_secret(make: Make, shared: Path) -> None:
    secret = new_secret()
    make("worker", secret=secret).publish_result("certified", {})
    make("worker").publish_result("uncertified", {})
    shutil.copy(shared / "results" / "certified.maif", shared / "results" / "copied.maif")
    reader = make("reader", identity=Identity.ephemeral(), secret=secret)
    assert reader.pending_tasks(["certified", "uncertified", "copied"]) == ["uncertified", "copied"]


def test_skipping_the_results_of_many_workers_verifies_few(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = new_secret()
    tasks = [f"task-{number}" for number in range(8)]
    for task in tasks:
        make(f"for-{task}", identity=Identity.ephemeral(), secret=secret).publish_result(task, {})
    make("stranger", identity=Identity.ephemeral()).publish_result("foreign", {})
    reader = make("reader", secret=secret)
    calls = counted(monkeypatch, Signatures, "verify")
    assert (reader.pending_tasks(tasks), calls["verify"]) == ([], 4)
    assert reader.pending_tasks(["foreign"]) == ["foreign"]


def test_a_forged_result_is_never_returned_and_then_runs_again(
    holder: DistributedAgent, shared: Path
) -> None:
    holder.publish_result("task", {"is": "honest"})
    assert not holder.claim_task("task")
    path = shared / "results" / "task.maif"
    body = path.read_bytes()[:-FOOTER].replace(b"honest", b"forged")
    path.write_bytes(body + pack_footer(len(body) + FOOTER, hashlib.sha256(body).digest()))
    with pytest.raises(ArtifactCorrupt):
        holder.get_result("task")
    assert holder.claim_task("task")


def test_a_task_takes_one_inode(other: DistributedAgent, shared: Path) -> None:
    for task in "abcd":
        assert other.claim_task(task)
        other.publish_result(task, {})
    assert len({path.stat().st_ino for path in (shared / "results").rglob("*.maif")}) == 4 + 1
