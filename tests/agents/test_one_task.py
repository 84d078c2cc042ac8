"""Removing one task, and running one again. The expiry is an hour, so no worker finds out by its timers."""

from __future__ import annotations

import json
import queue
from collections import Counter
from pathlib import Path

import pytest

from laila.agents import RunSummary
from laila.agents.notices import EndedTasks
from laila.agents.tasks import Status
from laila.cli.main import main
from laila.errors import BadValue, Busy, TaskFailed, UntrustedSigner
from laila.trust.identity import Identity
from laila.trust.secret import new_secret
from tests.agents.support import WAIT_TIMEOUT, task_statuses
from tests.agents.workers import STORAGES, Gate, Make, running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real  # each worker has a keeper process
everywhere = pytest.mark.parametrize("storage", STORAGES, indirect=True)
on_both_kinds = pytest.mark.parametrize("storage", ["volume", "memory"], indirect=True)


class Attempts(Counter[str]):
    """A function whose result is the number of its calls for the task. The first call for "flaky" fails."""

    def __call__(self, task: str) -> dict[str, int]:
        self[task] += 1
        if (task, self[task]) == ("flaky", 1):
            raise OSError("no input")
        return {"call": self[task]}


@everywhere
def test_a_running_worker_takes_up_its_finished_and_failed_tasks_again(agent_in: Make) -> None:
    names, other_names = queue.SimpleQueue[str | None](), queue.SimpleQueue[str | None]()
    other_calls = Attempts()
    run = running(agent_in("worker", max_attempts=1), Attempts(), iter(names.get, None))
    other_run = running(agent_in("other"), other_calls, iter(other_names.get, None))
    operator = agent_in("operator", timeout=WAIT_TIMEOUT)
    names.put("steady")
    names.put("flaky")
    assert operator.wait_result("steady")["result"] == {"call": 1}
    with pytest.raises(TaskFailed, match="rerun"):
        operator.wait_result("flaky")
    for task in ("flaky", "steady"):
        assert operator.rerun_task(task)
        assert operator.wait_result(task)["result"] == {"call": 2}
    names.put(None)
    other_names.put(None)
    assert run.result(WAIT_TIMEOUT) == RunSummary(finished=2, failed=0, pending=0, published=3)
    assert (other_run.result(WAIT_TIMEOUT).finished, other_calls) == (0, {})


@everywhere
def test_a_held_task_stays_and_a_removed_one_is_not_taken_for_lost(agent_in: Make) -> None:
    gate = Gate("acme.2")
    run = running(agent_in("worker"), gate, ["acme.1", "other.1", "acme.2"])
    gate.await_call()
    operator = agent_in("operator")
    for change in (operator.remove_task, operator.rerun_task):
        with pytest.raises(Busy, match="'worker' is working on it"):
            change("acme.2")
    with pytest.raises(Busy, match="removed: 1; left: 1"):
        operator.remove_tasks(prefix="acme.")
    gate.open.set()
    assert run.result(WAIT_TIMEOUT).published == 3
    assert gate.calls == ["acme.1", "other.1", "acme.2"]
    assert task_statuses(operator) == {"acme.2": "finished", "other.1": "finished"}
    assert [operator.remove_task("acme.2"), operator.remove_task("acme.2")] == [True, False]


@on_both_kinds
def test_a_worker_that_waits_for_a_task_does_not_repeat_it_after_its_removal(agent_in: Make) -> None:
    holder = agent_in("holder").start_heartbeat()
    assert holder.claim_task("theirs")
    gate = Gate("own")
    run = running(agent_in("worker"), gate, ["theirs", "own"])
    gate.await_call()
    holder.release_task("theirs", "it is broken")
    assert holder.remove_task("theirs")
    gate.open.set()
    run.result(WAIT_TIMEOUT)
    assert gate.calls == ["own"]


@on_both_kinds
def test_a_name_that_is_given_again_after_a_removal_gets_a_new_result(agent_in: Make) -> None:
    names = queue.SimpleQueue[str | None]()
    run = running(agent_in("worker"), Attempts(), iter(names.get, None))
    producer = agent_in("producer", timeout=WAIT_TIMEOUT)
    for call in (1, 2, 3):
        names.put("report")
        assert producer.wait_result("report")["result"] == {"call": call}
        assert producer.remove_task("report")
    names.put(None)
    assert run.result(WAIT_TIMEOUT).published == 3


@on_both_kinds
def test_notices_stay_only_while_a_worker_may_need_them(agent_in: Make) -> None:
    def notices() -> list[str]:
        return [name for name in operator._storage.leases.names() if name.startswith(("removal", "rerun"))]

    gate = Gate("task")
    run = running(agent_in("worker"), gate, ["task"])
    gate.await_call()
    operator = agent_in("operator")
    operator.rerun_task("first")
    operator.remove_task("second")
    assert len(notices()) == 2
    gate.open.set()
    run.result(WAIT_TIMEOUT)
    operator.remove_task("task")
    assert notices() == []


@pytest.mark.parametrize("storage", ["volume"], indirect=True)
def test_the_news_of_a_removed_result_does_not_end_a_new_task_of_its_name(agent_in: Make) -> None:
    names = queue.SimpleQueue[str | None]()
    gate = Gate("slow")
    names.put("slow")
    run = running(agent_in("worker"), gate, iter(names.get, None))
    gate.await_call()
    former = agent_in("former")
    former.run(lambda task: {"output": "old"}, ["first", "second"])
    assert former.remove_tasks(prefix="first") + former.remove_tasks(prefix="second") == ["first", "second"]
    for name in ("first", "second", None):
        names.put(name)
    wait_until(names.empty)
    gate.open.set()
    run.result(WAIT_TIMEOUT)
    assert sorted(gate.calls) == ["first", "second", "slow"]


def test_a_result_under_another_secret_stays(make: Make, tmp_path: Path) -> None:
    theirs = make("theirs", secret=new_secret(), identity=Identity.load_or_create(tmp_path / "theirs"))
    theirs.publish_result("task", {})
    own = make("own", secret=new_secret())
    for change in (own.remove_task, own.rerun_task):
        with pytest.raises(UntrustedSigner):
            change("task")
    assert theirs.get_result("task") is not None


@pytest.mark.parametrize("arguments", [{}, {"prefix": ""}, {"prefix": "t", "status": "failed"}])
def test_unclear_arguments_remove_nothing(make: Make, arguments: dict[str, str]) -> None:
    agent = make("worker")
    agent.publish_result("task", {})
    with pytest.raises(BadValue):
        agent.remove_tasks(**arguments)
    assert task_statuses(agent) == {"task": "finished"}


def test_a_run_remembers_only_its_last_tasks() -> None:
    ended = EndedTasks(2)
    for name, status in zip("abc", (Status.FINISHED, Status.FAILED, Status.FINISHED), strict=True):
        ended.add(name, status)
    assert list(map(ended.pop, "abcc")) == [None, Status.FAILED, Status.FINISHED, None]


def test_the_commands(make: Make, shared: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def task(line: str) -> int:
        return main(["task", *line.split(), "--store", str(shared), "--json"])

    agent = make("worker").start_heartbeat()
    agent.run(lambda _: {}, ["acme.1", "acme.2", "one", "again"])
    assert agent.claim_task("held")
    assert task("remove --prefix acme.") == 0
    assert json.loads(capsys.readouterr().out)["removed"] == ["acme.1", "acme.2"]
    lines = "remove one", "remove one", "rerun again", "rerun typo", "remove held", "rerun held", "remove"
    assert list(map(task, lines)) == [0, 1, 0, 1, 1, 1, 2]
    assert task_statuses(agent) == {"held": "running"}
