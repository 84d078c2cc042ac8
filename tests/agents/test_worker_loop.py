"""`DistributedAgent.run`.

In real time the expiry is an hour, so a worker that relied on its timers would make a test time out.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import os
import pty
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from laila import DistributedAgent
from laila.agents import RunSummary, signatures
from laila.agents import worker as worker_module
from laila.agents.agent import DEFAULT_EXPIRY
from laila.agents.task_logs import VolumeTaskLogs
from laila.connection import retrying_table
from laila.coordination.table import ANY_VERSION
from laila.errors import BadName, BadValue, Denied, StorageError, TaskFailed
from laila.pools import Pool
from laila.pools.pool_table import PoolTable
from laila.system.runtime.clock import Clock
from laila.trust.identity import Identity
from tests.agents.support import WAIT_TIMEOUT, counted, task_statuses
from tests.agents.workers import STORAGES, Gate, Make, running
from tests.coordination.storages import opened_storage
from tests.locks.servers import DurablePostgresServer, started
from tests.peering.support import SECRET
from tests.support.clock import ManualClock
from tests.support.forked import Forked
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real  # each worker has a keeper process


@pytest.fixture
def timed_agent(storage: Pool | str, shared: Path, clock: ManualClock, agent_in: Make) -> Make:
    """Makes agents with the default expiry on the manual clock, on a volume or in memory."""

    def make_one(agent_id: str, **options: Any) -> DistributedAgent:
        agent = agent_in(agent_id, **{"clock": clock, "expiry": DEFAULT_EXPIRY, **options})
        # An agent's first reading of a volume's clock adds the age of its file, which is real time.
        for path in shared.glob("agents/.clock/*"):
            os.utime(path, (time.time() + 3600,) * 2)
        agent.agents()
        return agent

    if isinstance(storage, Pool):
        storage.backend.clock = clock
    return make_one


class ObservedClock(Clock):
    """The real time. `sleepers` has one item for each `run` that is in a long sleep."""

    def __init__(self) -> None:
        self.sleepers: set[object] = set()

    def queue(self) -> SimpleQueue[Any]:
        sleepers = self.sleepers

        class Wakeups(SimpleQueue[Any]):
            def get(self, block: bool = True, timeout: float | None = None) -> Any:
                if timeout is not None and timeout > 10:
                    sleepers.add(self)
                try:
                    return super().get(block, timeout)
                finally:
                    sleepers.discard(self)

        return Wakeups()


@pytest.mark.thorough(but=["volume", "nodes", "postgres"])
@pytest.mark.parametrize("storage", STORAGES, indirect=True)
def test_workers_run_each_task_once(agent_in: Make) -> None:
    tasks = [f"task-{number}" for number in range(40)]
    calls: list[str] = []
    futures = [running(agent_in(name), calls.append, tasks) for name in "abc"]
    summaries = [future.result(WAIT_TIMEOUT) for future in futures]
    assert sorted(calls) == sorted(tasks)
    assert {summary[:3] for summary in summaries} == {(40, 0, 0)}
    assert sum(summary.published for summary in summaries) == 40
    assert agent_in("late").run(calls.append, iter(tasks)) == (40, 0, 0, 0)


def test_a_single_worker_keeps_the_order(make: Make) -> None:
    calls: list[str] = []
    make("worker").run(calls.append, list("cabca"))
    assert calls == list("cab")


@pytest.mark.thorough(but=["volume", "nodes", "postgres"])
@pytest.mark.parametrize("storage", STORAGES, indirect=True)
def test_an_idle_worker_is_woken_by_a_release_and_by_a_result(agent_in: Make) -> None:
    clock = ObservedClock()
    holder = agent_in("holder", clock=clock).start_heartbeat()
    tasks = [f"task-{number}" for number in range(20)]
    assert all(map(holder.claim_task, tasks))
    calls: list[str] = []
    future = running(agent_in("idle", clock=clock), calls.append, tasks)
    for task in tasks[:2]:  # it watches only one task
        wait_until(lambda: clock.sleepers)
        holder.release_task(task)
        assert holder.wait_result(task, WAIT_TIMEOUT)["agent_id"] == "idle"
    wait_until(lambda: clock.sleepers)
    for task in tasks[2:]:
        holder.publish_result(task, {})
    assert future.result(WAIT_TIMEOUT) == (20, 0, 0, 2)


@pytest.mark.parametrize("storage", ["memory"], indirect=True)
def test_one_look_at_running_tasks_takes_three_requests(
    timed_agent: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks = [f"task-{number}" for number in range(40)]
    for number in range(4):
        assert all(map(timed_agent(f"busy-{number}").start_heartbeat().claim_task, tasks[number::4]))
    idle = timed_agent("idle").start_heartbeat()
    assert not idle.claim_task(tasks[0])
    requests: list[str] = []
    for name in ("get", "status_bytes", "put"):
        call = getattr(PoolTable, name)
        monkeypatch.setattr(
            PoolTable, name, lambda *args, call=call, **options: requests.append("") or call(*args, **options)
        )
    assert not any(map(idle.claim_task, idle.pending_tasks(tasks)))
    assert len(requests) == 3


@pytest.mark.parametrize("storage", ["volume", "memory"], indirect=True)
def test_retries_wait_longer_each_time_whichever_worker_makes_them(
    timed_agent: Make, clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(task: str) -> None:
        attempts.append(clock.now())
        raise ConnectionError("the mail server restarts")

    attempts: list[float] = []
    workers = [timed_agent(f"worker-{number}").start_heartbeat() for number in range(4)]
    for worker, delay in zip(workers, (0, 2, 4, 8), strict=True):
        outcome = clock.submit(partial(worker.run, fail, ["mail"]))
        clock.advance(delay + 0.5)
        worker.close()
        assert outcome.result(WAIT_TIMEOUT) == (0, 0, 1, 0)
    assert [later - earlier for earlier, later in itertools.pairwise(attempts)] == pytest.approx(
        [2, 4, 8], abs=0.1
    )
    assert "the mail server restarts" in caplog.text


def test_a_task_is_retried_and_then_given_up(make: Make, clock: ManualClock) -> None:
    def work(task: str) -> Any:
        calls[task] += 1
        if task == "flaky" and calls[task] < 3:
            raise ConnectionError
        return {"value": float("nan")} if task == "invalid" else {}

    calls = Counter[str]()
    worker = make("worker", max_attempts=3, clock=clock)
    assert clock.run(lambda: worker.run(work, ["flaky", "invalid"])) == (1, 1, 0, 1)
    assert calls == {"flaky": 3, "invalid": 3}
    assert task_statuses(worker) == {"flaky": "finished", "invalid": "failed"}


def test_workers_outlast_an_outage_and_keep_their_results(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(retrying_table, "MAX_OUTAGE", 0.0)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(contextlib.closing(started(DurablePostgresServer)))
        busy, idle = (
            stack.enter_context(DistributedAgent(name, server.url, expiry=3600)) for name in ("busy", "idle")
        )
        gate = Gate("report")
        futures = [running(busy, gate, ["report"])]
        gate.await_call()
        futures.append(running(idle, gate, ["report"]))
        server.stop()
        gate.open.set()
        wait_until(lambda: "'busy' waits for its storage" in caplog.text)
        server.start()
        assert [future.result(WAIT_TIMEOUT) for future in futures] == [(1, 0, 0, 1), (1, 0, 0, 0)]
    assert gate.calls == ["report"]


def test_a_worker_waits_for_a_volume_that_has_gone(
    make: Make, shared: Path, clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    def work(task: str) -> None:
        calls.append(task)
        if task == "first":
            shared.rename(away)

    calls: list[str] = []
    away = shared.with_name("away")
    outcome = clock.submit(partial(make("worker", clock=clock).run, work, ["first", "second"]))
    clock.advance(100)
    assert caplog.text.count("waits for its storage") == 1
    away.rename(shared)
    clock.advance(2)
    assert outcome.result(0) == (2, 0, 0, 2)
    assert calls == ["first", "second"]


@pytest.mark.parametrize("storage", ["memory"], indirect=True)
def test_a_new_worker_watches_for_one_expiry_before_it_takes_over(
    timed_agent: Make, clock: ManualClock
) -> None:
    healthy, dead = timed_agent("healthy"), timed_agent("dead")
    for holder in (healthy, dead):
        holder.register()
        assert holder.claim_task(holder.agent_id)
    clock.advance(100_000)  # the outage
    calls: list[str] = []
    clock.submit(partial(timed_agent("new").run, calls.append, ["healthy", "dead"]))
    clock.advance(DEFAULT_EXPIRY - 1)
    assert calls == []
    healthy.heartbeat()
    clock.advance(2)
    assert calls == ["dead"]


@pytest.mark.parametrize("storage", ["volume", "memory"], indirect=True)
def test_the_task_of_a_dead_worker_is_taken_over(timed_agent: Make, clock: ManualClock) -> None:
    worker = timed_agent("worker").start_heartbeat()
    clock.advance(2 * DEFAULT_EXPIRY)
    dead = timed_agent("dead")
    dead.register()
    assert dead.claim_task("task")
    clock.advance(10)
    outcome = clock.submit(partial(worker.run, lambda task: None, ["task"]))
    clock.advance(DEFAULT_EXPIRY - 11)
    assert not outcome.done()
    clock.advance(2)
    assert outcome.result(0) == (1, 0, 0, 1)


@pytest.mark.long
@pytest.mark.xdist_group("s3")
def test_on_every_server_a_claim_ends_after_the_default_expiry(shared: Path) -> None:
    """The one test that waits for a real expiry, on all storages at the same time."""
    with contextlib.ExitStack() as stack:
        kinds = ("nodes", "postgres", "redis", "s3")
        storages = [shared, *(stack.enter_context(opened_storage(kind, shared.parent)) for kind in kinds)]
        takeovers = {}
        for storage in storages:
            alive, dead, worker = (
                stack.enter_context(DistributedAgent(name, storage, secret=SECRET))
                for name in ("alive", "dead", "worker")
            )
            assert alive.start_heartbeat().claim_task("kept")
            dead.register()
            assert dead.claim_task("left")
            takeovers[worker] = running(worker, lambda task: None, ["left"])
        for worker, takeover in takeovers.items():
            assert takeover.result(DEFAULT_EXPIRY + WAIT_TIMEOUT) == (1, 0, 0, 1), worker
            assert task_statuses(worker) == {"kept": "running", "left": "finished"}, worker


@pytest.mark.parametrize("storage", ["memory"], indirect=True)
def test_a_heartbeat_ends_the_claim_of_a_lost_result(agent_in: Make, storage: Pool) -> None:
    first = agent_in("first").start_heartbeat()
    second = agent_in("second").start_heartbeat()
    assert first.claim_task("lost")
    assert first.claim_task("held")
    first.heartbeat()
    (row,) = storage.table.get(["tasks/lost"])
    first.publish_result("lost", {})
    storage.table.put("tasks/lost", ANY_VERSION, row.value, row.summary)
    first.heartbeat()
    assert first.claim_task("new")
    assert task_statuses(second) == {"lost": "open", "held": "running", "new": "running"}
    assert second.claim_task("lost")


@pytest.mark.parametrize("storage", ["memory"], indirect=True)
def test_a_worker_repeats_a_lost_result_and_publishes_after_a_lost_claim(
    agent_in: Make, storage: Pool
) -> None:
    def work(task: str) -> None:
        calls.append(task)
        if calls == ["first", "second"]:
            for lost in calls:
                storage.table.delete(f"tasks/{lost}", ANY_VERSION)

    calls: list[str] = []
    worker = agent_in("worker")
    assert worker.run(work, ["first", "second"]) == (2, 0, 0, 3)
    assert calls == ["first", "second", "first"]
    assert task_statuses(worker) == {"first": "finished", "second": "finished"}


@pytest.mark.parametrize("storage", ["memory"], indirect=True)
def test_an_endless_worker_does_not_confirm_the_result_of_a_long_task_at_once(
    timed_agent: Make, storage: Pool, clock: ManualClock
) -> None:
    def work(task: str) -> None:
        calls.append(task)
        if len(calls) == 1:
            clock.sleep(2 * DEFAULT_EXPIRY)

    calls: list[str] = []
    names = clock.queue()
    names.put("long")
    clock.submit(partial(timed_agent("worker").run, work, iter(names.get, "")))
    clock.advance(2 * DEFAULT_EXPIRY + 1)
    assert storage.table.delete("tasks/long", ANY_VERSION)
    clock.advance(2 * DEFAULT_EXPIRY)
    assert calls == ["long", "long"]
    names.put("")


def test_an_endless_iterator_is_read_only_so_far_ahead(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    def work(task: str) -> None:
        calls.append(task)
        assert next(yielded) - 2 * len(calls) <= 2 * 5
        if len(calls) == 30:
            worker.close()

    monkeypatch.setattr(worker_module, "MAX_PENDING", 5)
    yielded = itertools.count()
    calls: list[str] = []
    worker = make("worker", max_attempts=1)
    summary = worker.run(work, map(str, yielded))
    assert (summary.finished, summary.failed) == (29, 0)


def test_an_agent_keeps_only_so_much_of_the_results_that_it_has_read(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signatures, "MAX_CACHED_TEXT", 20_000)
    worker = make("worker")
    tasks = [f"task-{number}" for number in range(8)]
    filler = "kept" * 2500
    worker.run(lambda task: {"text": filler}, tasks)
    assert all(map(worker.get_result, tasks))
    files = [kept for kept in gc.get_objects() if type(kept) is signatures.SignedFile]
    assert sum(filler in item.text for file in files for item in file.texts) <= 3


def test_a_worker_retries_while_its_iterator_blocks(
    make: Make, clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    def work(task: str) -> None:
        calls.append(task)
        if len(calls) == 1:
            raise ConnectionError

    def names() -> Iterator[str]:
        yield from iter(queue.get, "")
        raise KeyError("the iterator's own error")

    queue = clock.queue()
    calls: list[str] = []
    outcome = clock.submit(partial(make("worker", clock=clock).run, work, names()))
    for task in ("first", "second"):
        queue.put("no/name")
        queue.put(task)
        clock.advance(3)
    queue.put("last")
    queue.put("")
    clock.advance(1)
    with pytest.raises(KeyError, match="own error"):
        outcome.result(0)
    assert calls == ["first", "first", "second", "last"]
    assert "'no/name' cannot name a task" in caplog.text


@pytest.mark.parametrize("storage", ["volume", "memory"], indirect=True)
def test_clean_up_spares_new_results_and_what_a_worker_has_yet_to_see(
    timed_agent: Make, clock: ManualClock
) -> None:
    slow, fast, cleaner = (timed_agent(name, expiry=100) for name in ("slow", "fast", "cleaner"))
    fast.run(lambda task: None, ["old"])
    clock.advance(200)
    gate = Gate("a")
    future = running(slow, gate, list("abc"))
    gate.await_call()
    fast.run(gate, list("bc"))
    clock.advance(200)
    assert cleaner.remove_tasks("finished") == []
    assert cleaner.remove_tasks("finished", older_than=0) == ["old"]
    gate.open.set()
    assert future.result(WAIT_TIMEOUT) == (3, 0, 0, 1)
    assert gate.calls == list("abc")
    clock.advance(50)
    assert cleaner.remove_tasks("finished", older_than=150) == ["b", "c"]


@pytest.mark.parametrize("storage", ["volume"], indirect=True)
def test_clean_up_goes_on_beside_an_endless_worker(timed_agent: Make, clock: ManualClock) -> None:
    names = clock.queue()
    names.put("task")
    outcome = clock.submit(partial(timed_agent("worker").run, lambda task: None, iter(names.get, "")))
    cleaner = timed_agent("cleaner")
    assert cleaner.remove_tasks("finished", older_than=0) == []
    clock.advance(4 * DEFAULT_EXPIRY)
    assert cleaner.remove_tasks("finished", older_than=0) == ["task"]
    assert not outcome.done()
    names.put("")
    assert outcome.result(WAIT_TIMEOUT) == (1, 0, 0, 1)


def test_bad_arguments_are_refused_before_any_attempt(make: Make, tmp_path: Path) -> None:
    async def coroutine(task: str) -> None:
        pass

    worker = make("worker")
    for function, tasks in ((["task"], print), (coroutine, ["task"]), (print, "task"), (print, 3)):
        with pytest.raises(BadValue):
            worker.run(function, tasks)
    with pytest.raises(BadName):
        worker.run(print, ["task", "no/name"])
    with pytest.raises(BadValue, match="retry_delay"):
        worker.run(print, ["task"], retry_delay=-1)
    assert worker.tasks() == []
    lost = make("lost", tmp_path / "lost")
    (tmp_path / "lost").rename(tmp_path / "elsewhere")
    with pytest.raises(StorageError):
        lost.run(print, ["task"])


def test_a_worker_ends_when_another_process_has_taken_its_id(make: Make) -> None:
    with pytest.raises(Denied, match="registered again"):
        make("worker").run(lambda task: make("worker").register(), ["first", "second"])


WORKER = """
import signal, sys, time
from laila import DistributedAgent

def work(task):
    if task == "long":
        try:
            print("working", flush=True)
            while True:
                time.sleep(0.1)
        finally:
            if not sys.argv[2:]:
                raise OSError("the function's clean-up fails")

with DistributedAgent("worker", sys.argv[1], expiry=3600) as worker:
    if sys.argv[2:]:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    worker.run(work, ["short"])
    assert sys.argv[2:] or signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    worker.run(work, ["short", "long"])
"""


@pytest.mark.parametrize(("arguments", "status", "failures"), [([], 143, 0), (["own handler"], 7, 1)])
def test_sigterm_frees_the_task(
    make: Make, shared: Path, arguments: list[str], status: int, failures: int
) -> None:
    with Forked([sys.executable, "-c", WORKER, shared, *arguments], stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() == b"working\n"
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(WAIT_TIMEOUT) == status
    long, _ = make("reader").tasks()
    assert (long["status"], len(long["failures"])) == ("open", failures)


WORKER_WITHOUT_ANSWER = """
import sys, time
from laila import DistributedAgent
from laila.agents.task_logs import VolumeTaskLogs

def survey(*_):
    print("asking", flush=True)
    while True:
        time.sleep(0.1)

VolumeTaskLogs.survey = survey
with DistributedAgent("worker", sys.argv[1]) as worker:
    worker.run(print, ["task"])
"""


def test_sigterm_does_not_wait_for_a_look_at_the_tasks(shared: Path) -> None:
    with Forked([sys.executable, "-c", WORKER_WITHOUT_ANSWER, shared], stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() == b"asking\n"
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(WAIT_TIMEOUT) == 143


FORKING_WORKER = """
import os, signal, sys, time
from laila import DistributedAgent

def work(task):
    if not (child := os.fork()):
        if task == "terminated":
            time.sleep(3600)
        return {"returns": {}}[task]
    if task == "terminated":
        os.kill(child, signal.SIGTERM)  # at once, while the child still returns from the fork
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)

with DistributedAgent("worker", sys.argv[1], expiry=3600) as worker:
    print(tuple(worker.run(work, ["terminated", "raises", "returns"])))
"""


def test_a_child_of_the_function_ends_and_never_becomes_a_worker(shared: Path) -> None:
    with Forked([sys.executable, "-c", FORKING_WORKER, shared], stdout=subprocess.PIPE) as worker:
        assert worker.wait(WAIT_TIMEOUT) == 0
        assert worker.stdout.read().splitlines() == [b"-15", b"1", b"0", b"(3, 0, 0, 3)"]


@pytest.mark.parametrize("setting", ["1", "0"])
def test_a_terminal_shows_the_progress_and_may_go_away(shared: Path, setting: str) -> None:
    terminal, device = pty.openpty()
    environ = os.environ | {"TERM": "xterm", "COLUMNS": "120", "LAILA_PROGRESS": setting}
    command = [sys.executable, "-c", WORKER, shared]
    with Forked(command, stdout=device, stderr=device, env=environ) as worker:
        os.close(device)
        shown = b""
        while b"working\r\n" not in shown:
            shown += os.read(terminal, 4096)
        os.close(terminal)
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(WAIT_TIMEOUT) == 143
    if setting == "0":
        assert shown == b"working\r\n"
    else:
        assert b"50%" in shown
        assert b"1 finished, 0 failed, 1 to go; running long" in shown


@pytest.mark.parametrize("storage", ["volume"], indirect=True)
def test_on_one_machine_a_worker_reads_only_the_new_results_of_strangers(
    agent_in: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    def overtake(task: str) -> None:
        ran.append(task)
        if task == "first":
            fellow.run(lambda _: None, others)
            stranger.run(lambda _: None, ["foreign"])
            reads.clear()

    worker, fellow = agent_in("worker"), agent_in("fellow")
    stranger = agent_in("stranger", secret=None, identity=Identity.ephemeral())
    others = [f"task-{number}" for number in range(30)]
    ran: list[str] = []
    reads = counted(monkeypatch, VolumeTaskLogs, "public_result")
    assert worker.run(overtake, ["first", *others, "foreign"]) == RunSummary(32, 0, 0, 2)
    assert ran == ["first", "foreign"]
    assert reads.total() < len(others)


@pytest.mark.parametrize("storage", ["memory"], indirect=True)
def test_a_single_new_name_is_claimed_without_a_look(agent_in: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    def names() -> Iterator[str]:
        for task in ("first", "second", "finished", "third"):
            yield task
            reader.wait_result(task, WAIT_TIMEOUT)

    def status_bytes(table: PoolTable, keys: list[str]) -> list[int | None]:
        surveyed.extend(keys)
        return real(table, keys)

    def work(task: str) -> None:
        surveys_before[task] = surveyed.count(f"tasks/{task}")

    reader = agent_in("reader")
    reader.publish_result("finished", {})
    surveyed: list[str] = []
    surveys_before: dict[str, int] = {}
    real = PoolTable.status_bytes
    monkeypatch.setattr(PoolTable, "status_bytes", status_bytes)
    assert agent_in("worker").run(work, names()) == RunSummary(4, 0, 0, 3)
    assert (list(surveys_before), surveys_before["second"]) == (["first", "second", "third"], 0)


@pytest.mark.parametrize("storage", ["memory"], indirect=True)
def test_a_failure_names_the_original_error_of_a_long_chain(agent_in: Make) -> None:
    def work(task: str) -> None:
        error: Exception = FileNotFoundError(2, "No such file", "input.csv")
        for _ in range(5):
            error, cause = RuntimeError("a step has failed " * 50), error
            error.__cause__ = cause
        raise error

    worker = agent_in("worker", max_attempts=1)
    worker.run(work, ["poison"])
    with pytest.raises(TaskFailed, match=r"input\.csv"):
        worker.wait_result("poison")


@pytest.mark.parametrize("storage", ["memory"], indirect=True)
@pytest.mark.parametrize("kind", [asyncio.CancelledError, GeneratorExit, BaseException])
def test_whatever_the_function_raises_is_a_failed_attempt(agent_in: Make, kind: type[BaseException]) -> None:
    def work(task: str) -> None:
        if task == "poison":
            raise kind from FileNotFoundError(2, "No such file", "input.csv")

    worker = agent_in("worker", max_attempts=1)
    assert worker.run(work, ["poison", "next"]) == RunSummary(1, 1, 0, 1)
    with pytest.raises(
        TaskFailed, match=r"test_worker_loop.py:\d+, in work\); caused by .*input.csv"
    ) as raised:
        worker.wait_result("poison")
    assert not raised.value.retryable
