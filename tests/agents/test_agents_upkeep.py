"""A directory in long use: the worker loop, new keys, cleaning up, and deletion or restoration."""

from __future__ import annotations

import itertools
import os
import shutil
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import pytest

from laila.agents import DistributedAgent
from laila.errors import Closed, Denied, LockLost, StorageError, UntrustedSigner
from laila.stores.shared import store_directory
from laila.system.files.mounts import mount_of
from laila.trust.authorities import credential
from laila.trust.identity import Identity
from laila.trust.keyring import Role
from laila.trust.secret import new_secret
from tests.agents.seed import seed_class
from tests.agents.support import ids, mounts, task_statuses
from tests.stores.shared.child import run
from tests.stores.shared.mounts import mounted
from tests.support.clock import ManualClock
from tests.support.effort import THOROUGH
from tests.support.system_calls import Stopped

pytestmark = pytest.mark.real  # agents start a keeper process

Make = Callable[..., DistributedAgent]
STOPS = {"link", "replace", "rename", "unlink", "fsync"} if THOROUGH else {"link", "replace"}
"""The system calls before which an agent is paused."""


@pytest.fixture(params=["ext4", "nfs", "cifs"])
def any_volume(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        store_directory, "mount_of", lambda path: replace(mount_of(path), fstype=request.param)
    )


@pytest.fixture
def start(make: Make, clock: ManualClock) -> Make:
    """Registers an agent of one cluster, with a new key each time."""
    secret = new_secret()

    def start_one(agent_id: str, **options: Any) -> DistributedAgent:
        agent = make(agent_id, identity=Identity.ephemeral(), secret=secret, clock=clock, **options)
        agent.register()
        return agent

    return start_one


@pytest.mark.usefixtures("any_volume")
def test_the_loop_survives_bad_tasks(start: Make, clock: ManualClock) -> None:
    runs = Counter[str]()

    def work(task: str) -> dict[str, Any]:
        runs[task] += 1
        return {"mean": numpy.float32(task)}

    worker = start("worker", max_attempts=2)
    clock.run(lambda: worker.run(work, ["raises", "nan", "0.5"]))
    assert runs == {"raises": 2, "nan": 2, "0.5": 1}
    assert task_statuses(worker) == {"raises": "failed", "nan": "failed", "0.5": "finished"}


def test_the_loop_ends_at_close_and_frees_its_task(start: Make) -> None:
    worker = start("worker", max_attempts=1)
    worker.run(lambda task: {"closed": worker.close()}, ["first", "second"])
    assert list(task_statuses(start("reader")).values()) == ["open"]


def test_the_loop_frees_its_task_at_sys_exit(start: Make) -> None:
    worker = start("worker", max_attempts=1)
    with pytest.raises(SystemExit):
        worker.run(sys.exit, ["task"])
    assert task_statuses(worker) == {"task": "failed"}


def test_closing_during_a_call_raises_closed(make: Make) -> None:
    worker = make("worker")
    paused = Stopped(worker.start_heartbeat, 1, only={"link"})
    worker.close()
    assert isinstance(paused.finish(), Closed)


def test_a_new_key_takes_the_id_of_a_closed_agent(start: Make) -> None:
    start("worker").close()
    assert start("worker").claim_task("task")


@pytest.mark.parametrize("until", ["fails too", "closes", "idles"])
def test_a_broken_worker_leaves_its_task_to_a_busy_one(start: Make, clock: ManualClock, until: str) -> None:
    broken = start("broken")
    healthy = start("healthy")
    assert healthy.claim_task("long")
    assert broken.claim_task("task")
    broken.release_task("task", "no driver")
    assert not any(map(broken.claim_task, broken.pending_tasks(["task", "long"])))
    healthy.publish_result("long", {})
    if until == "fails too":
        assert healthy.claim_task("task")
        healthy.release_task("task", "bad input")
    elif until == "closes":
        healthy.close()
    else:
        clock.advance(4000)
        healthy.heartbeat()
    assert broken.claim_task("task")


def test_work_under_another_secret_is_neither_repeated_nor_removed(
    start: Make, make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    worker = start("worker")
    published = worker.publish_result("task", {})
    secretless = make("secretless", identity=Identity.ephemeral()).start_heartbeat()
    with pytest.raises(UntrustedSigner):
        secretless.claim_task("task")
    other = make("other", secret=new_secret())
    assert other.run(pytest.fail, ["task"]).failed == 1
    assert "'task' is skipped" in caplog.text
    assert task_statuses(other) == {"task": "untrusted"}
    for stranger in (secretless, other):
        stranger.publish_result("task", {})
        assert stranger.remove_tasks("finished", older_than=0) == []
    assert worker.get_result("task") == published


def test_readers_get_the_result_that_replaces_a_strangers(
    start: Make, make: Make, shared: Path, clock: ManualClock
) -> None:
    make("stranger").publish_result("task", {})
    worker = start("worker")
    assert worker.claim_task("task")
    waiting = clock.submit(lambda: worker.wait_result("task"))
    worker.publish_result("task", {})
    clock.advance(1)
    assert waiting.result(0)["agent_id"] == "worker"
    assert seed_class()("seed", str(shared)).get_result("task")["agent_id"] == "worker"
    assert worker.remove_tasks("finished", older_than=0) == ["task"]


@pytest.mark.parametrize("late_record", ["tombstone", "result"])
def test_a_late_record_costs_no_acknowledged_result(
    start: Make, monkeypatch: pytest.MonkeyPatch, late_record: str
) -> None:
    """The task is removed and finished again just before the record is linked, and gets another result just after."""
    late, first, second = map(start, ("late", "first", "second"))
    first.publish_result("task", {"run": 1})
    link = os.link

    def overtaken(source: Path, target: Path, **options: Any) -> None:
        if Path(source).is_dir():  # this only makes the client look a name up again
            link(source, target, **options)
        monkeypatch.setattr(os, "link", link)
        assert first.remove_tasks("finished", older_than=0) == ["task"]
        first.publish_result("task", {"run": 2})
        link(source, target, **options)
        second.publish_result("task", {"run": 2})

    monkeypatch.setattr(os, "link", overtaken)
    if late_record == "tombstone":
        assert late.remove_tasks("finished", older_than=0) == []
    else:
        late.publish_result("task", {})
    assert [found["agent_id"] for found in first.get_results("task")][:2] == ["first", "second"]


def test_a_read_only_agent_needs_the_secret_to_write(make: Make) -> None:
    secret = new_secret()
    reader = make("worker", secret=credential(secret, Role.READ))
    for write in (reader.register, partial(reader.publish_result, "task", {})):
        with pytest.raises(Denied, match="needs the secret"):
            write()
    make("worker", secret=secret).publish_result("task", {})
    assert reader.get_result("task")["status"] == "ok"


def test_a_member_removes_an_expired_stranger(start: Make, make: Make, clock: ManualClock) -> None:
    member = start("member")
    stranger = make("stranger", clock=clock)
    stranger.register()
    assert member.remove_expired_agents() == []
    clock.advance(4000)
    member.heartbeat()
    assert member.remove_expired_agents() == ["stranger"]
    assert ids(member.agents()) == ["member"]
    clock.advance(4000)
    assert stranger.remove_expired_agents() == []


def test_results_outlive_keys_and_registrations(start: Make, clock: ManualClock, shared: Path) -> None:
    reader = start("reader")
    for night in range(3):
        start("nightly").publish_result(f"night-{night}", {})
        clock.advance(4000)
        reader.heartbeat()
        if night:
            assert reader.remove_expired_agents() == ["nightly"]
    assert ids(reader.agents()) == ids(seed_class()("seed", str(shared)).get_active_agents()) == ["reader"]
    start("nightly")
    assert ids(reader.get_active_agents()) == ["nightly", "reader"]
    assert [found["status"] for found in reader.results()] == ["ok"] * 3


@pytest.mark.usefixtures("any_volume")
def test_removing_leaves_no_files_and_a_paused_agent_returns(
    start: Make, clock: ManualClock, shared: Path
) -> None:
    cleaner = start("cleaner")
    worker = start("worker")
    for task in ("task", "task.1"):
        assert worker.claim_task(task)
        worker.publish_result(task, {"run": 1})
    clock.advance(4000)
    cleaner.heartbeat()
    assert cleaner.remove_tasks("failed") == []
    assert cleaner.remove_tasks("finished", older_than=0) == ["task", "task.1"]
    assert cleaner.remove_expired_agents() == ["worker"]
    assert [*shared.rglob("task*"), *shared.rglob("worker*")] == []
    assert worker.claim_task("task")
    worker.publish_result("task", {"run": 2})
    assert cleaner.get_result("task")["result"] == {"run": 2}
    assert ids(cleaner.get_active_agents()) == ["cleaner", "worker"]


@pytest.mark.usefixtures("any_volume")
def test_a_paused_worker_cannot_publish_into_a_removed_task(start: Make, clock: ManualClock) -> None:
    late = start("late")
    other = start("other")
    assert late.claim_task("task")
    paused = Stopped(lambda: late.publish_result("task", {}), 1, only={"fsync"})
    clock.advance(4000)
    assert other.claim_task("task")
    other.publish_result("task", {})
    assert other.remove_tasks("finished", older_than=0) == ["task"]
    assert other.claim_task("task")
    assert isinstance(paused.finish(), LockLost)
    other.publish_result("task", {})
    assert ids(other.get_results("task")) == ["other"]


@pytest.mark.thorough(but=["cifs"])
@pytest.mark.usefixtures("any_volume")
def test_a_removal_that_is_overtaken_erases_no_later_result(start: Make, shared: Path) -> None:
    """The remover stops before each of its calls in turn, and loses its lock there."""
    remover = start("remover")
    worker = start("worker", max_attempts=1)
    for stop in itertools.count(1):
        assert worker.claim_task("task")
        worker.release_task("task", "an error")
        paused = Stopped(partial(remover.remove_tasks, "failed"), stop, only=STOPS)
        (shared / "agent_states.lock").unlink()
        worker.remove_tasks("failed")
        assert worker.claim_task("task")
        published = worker.publish_result("task", {"stop": stop})
        assert isinstance(paused.finish(), list | LockLost | StorageError)
        assert worker.get_results("task") == [published]
        assert worker.remove_tasks("finished", older_than=0) == ["task"]
        if not paused.call:
            break
    assert stop > 2


@pytest.mark.real
@mounts
def test_finished_tasks_can_be_removed_from_a_full_volume(shared: Path) -> None:
    shared.mkdir()
    program = """
import contextlib, sys
from laila import DistributedAgent
agent = DistributedAgent("worker", sys.argv[1])
agent.publish_result("first", {"text": "x" * 40_000})
with contextlib.suppress(OSError), open(sys.argv[1] + "/filler", "wb") as file:
    file.write(bytes(1 << 20))
print(agent.remove_tasks("finished", older_than=0), agent.publish_result("second", {})["status"])
"""
    assert run(program, shared, before=mounted(shared, "size=128k")) == "['first'] ok\n"


def test_agents_leave_an_emptied_directory_alone(start: Make, shared: Path) -> None:
    worker = start("worker")
    assert worker.claim_task("task")
    shutil.rmtree(shared)
    with pytest.raises(StorageError):
        worker.heartbeat()
    shared.mkdir()
    for call in (
        worker.heartbeat,
        lambda: worker.publish_result("task", {}),
        lambda: worker.claim_task("next"),
    ):
        with pytest.raises(StorageError, match="is now blank or another store"):
            call()
    worker.close()
    assert list(shared.iterdir()) == []
    assert start("worker").claim_task("task")


@pytest.mark.parametrize("since", ["nothing", "a registration", "a restart"])
def test_agents_go_on_in_a_restored_directory(start: Make, shared: Path, tmp_path: Path, since: str) -> None:
    worker = start("worker")
    other = start("other")
    worker.publish_result("kept", {})
    assert worker.claim_task("task")
    shutil.copytree(shared, tmp_path / "backup")
    worker.publish_result("task", {})
    if since == "a registration":
        worker.register()
    elif since == "a restart":
        worker.deregister()
        worker = start("worker")
    signers = [agent["signer"] for agent in other.get_active_agents()]
    shutil.rmtree(shared)
    shutil.copytree(tmp_path / "backup", shared)
    worker.heartbeat()
    assert [agent["signer"] for agent in other.get_active_agents()] == signers
    assert other.pending_tasks(["kept", "task"]) == ["task"]
    assert other.claim_task("task")
    assert worker.claim_task("next")
    assert not other.claim_task("next")
