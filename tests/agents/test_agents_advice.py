"""Each test provokes errors or warnings that name a remedy, follows it, and sees them go.

test_registration.py does so for full and unsafe volumes.
"""

from __future__ import annotations

import errno
import os
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from laila.agents import DistributedAgent
from laila.agents.directory import AgentDirectory
from laila.artifacts import TrustSet, create_maif
from laila.cli.main import main
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    ArtifactNotFound,
    BadValue,
    Closed,
    DeadlineExceeded,
    Denied,
    LimitExceeded,
    LockLost,
    StorageError,
    TaskFailed,
    Unsigned,
    UntrustedSigner,
)
from laila.trust.identity import Identity
from laila.trust.secret import new_secret
from tests.agents.seed import seed_class
from tests.agents.support import Nodes, flip, ids
from tests.support.clock import ManualClock
from tests.support.system_calls import Stopped, failing

pytestmark = pytest.mark.real  # agents start a keeper process

Make = Callable[..., DistributedAgent]


def secret_file(path: Path) -> Path:
    path.touch(mode=0o600)
    path.write_text(new_secret())
    return path


def test_register_first_and_again(make: Make) -> None:
    agent = make("worker")
    for task, advice in (("a", r"call register\(\) first"), ("b", r"call register\(\) again")):
        with pytest.raises(ArtifactNotFound, match=advice):
            agent.claim_task(task)
        agent.register()
        assert agent.claim_task(task)
        make("worker").deregister()


def test_register_again_after_a_rollback(make: Make, shared: Path) -> None:
    agent = make("worker", clock=ManualClock())
    agent.register()
    path = shared / "agents" / "worker.maif"
    old = path.read_bytes()
    agent.register()
    reader = make("reader")
    reader.agents()
    path.write_bytes(old)
    assert "have the agent register again" in reader.agents()[0]["problem"]
    agent.register()
    assert ids(reader.get_active_agents()) == ["worker"]


@pytest.mark.parametrize("until", ["it deregisters", "has sent no heartbeat"])
def test_wait_for_an_id(make: Make, nodes: Nodes, until: str) -> None:
    clock = ManualClock()
    owner, second = (make("worker", clock=clock, **nodes.options(number)) for number in range(2))
    owner.register()
    calls = (lambda: second.publish_result("task", {}), second.register)
    for call in calls:
        with pytest.raises(Denied, match=until):
            call()
    if until == "it deregisters":
        owner.deregister()
    else:
        clock.advance(4000)
    for call in calls:
        call()


@pytest.mark.parametrize(("node", "advice"), [(0, "its own id"), (1, "under another id")])
def test_use_another_id(make: Make, nodes: Nodes, node: int, advice: str) -> None:
    clock = ManualClock()
    first = make("worker", clock=clock, **nodes.options(0))
    second = make("worker", clock=clock, **nodes.options(node))
    first.register()
    second.agents()
    clock.advance(4000)
    second.register()
    with pytest.raises(Denied, match=advice):
        first.claim_task("task")
    assert make("another", **nodes.options(0)).start_heartbeat().claim_task("task")


def test_claim_the_task_with_a_longer_expiry(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    clock = ManualClock()
    other = make("other", clock=clock).start_heartbeat()

    def work(expiry: float) -> None:
        worker = make("worker", clock=clock, expiry=expiry)
        worker.register()
        assert worker.claim_task("task")
        clock.advance(2000)
        other.claim_task("task")
        other.release_task("task")
        worker.publish_result("task", {})

    with pytest.raises(LockLost, match="choose an expiry that is longer"):
        work(1000)
    assert "a longer expiry" in caplog.text
    caplog.clear()
    work(3000)
    assert not caplog.text


def test_remove_a_failed_task_and_wait_longer(make: Make) -> None:
    worker = make("worker", max_attempts=1).start_heartbeat()
    assert worker.claim_task("task")
    worker.release_task("task", OSError("no input"))
    with pytest.raises(TaskFailed, match="given up.*no input") as raised:
        worker.wait_result("task", 3600)
    assert main(shlex.split(str(raised.value).split("`")[1])[1:]) == 0
    assert worker.claim_task("task")
    with pytest.raises(DeadlineExceeded, match="wait longer"):
        worker.wait_result("task", 0)
    assert worker.publish_result("task", {}) == worker.wait_result("task", 0)


def test_correct_the_call(make: Make, shared: Path) -> None:
    with pytest.raises(ArtifactNotFound, match="the one that the agents share"):
        AgentDirectory(shared / "other", TrustSet())
    agent = make("worker")
    assert AgentDirectory(shared, TrustSet()).tasks() == []
    for call in (agent.register, agent.pending_tasks):
        with pytest.raises(BadValue, match="wrap a single name in a list"):
            call("name")
        call(["name"])
    with pytest.raises(LimitExceeded, match="refer to it by name"):
        agent.register(metadata={"model": "x" * 70_000})
    agent.register(metadata={"model": "name"})
    agent.publish_result("task", {"n": 1})
    with pytest.raises(AlreadyPublished, match="use another task id"):
        agent.publish_result("task", {"n": 2})
    agent.publish_result("another", {"n": 2})
    agent.close()
    with pytest.raises(Closed, match="create a new DistributedAgent"):
        agent.register()
    make("worker").register()


def test_try_again_after_losing_the_lock(make: Make, shared: Path) -> None:
    agent = make("worker")
    agent.register()
    paused = Stopped(agent.register, 1, only={"replace"})
    (shared / "agent_states.lock").unlink()
    make("other").register()
    assert "acquire it again" in str(paused.finish())
    agent.register()


def test_deregister_with_the_key_that_registered(make: Make, nodes: Nodes) -> None:
    make("worker", **nodes.options(0)).register()
    with pytest.raises(Denied, match="only that key"):
        make("worker", **nodes.options(1)).deregister()
    owner = make("worker", **nodes.options(0))
    owner.deregister()
    assert owner.get_active_agents() == []


@pytest.mark.parametrize("call", ["link", "fsync"])
def test_check_the_mount_and_publish_again(make: Make, call: str) -> None:
    agent = make("worker")
    agent.register()
    assert agent.claim_task("task")
    with failing(call, errno.EIO), pytest.raises(StorageError, match="check the mount, then try again"):
        agent.publish_result("task", {})
    assert [agent.publish_result("task", {})] == agent.get_results("task")


def test_try_again_after_repeated_conflicts(make: Make) -> None:
    agent = make("worker")
    agent.register()
    with failing("link", errno.EEXIST), pytest.raises(StorageError, match="attempts to write it; try again"):
        agent.claim_task("task")
    assert agent.claim_task("task")


def test_stop_the_process_that_plants_registrations(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    link = os.link

    def plant_first(source: Path, target: Path, **options: bool) -> None:
        if Path(target).match("agents/worker.maif"):
            Path(target).write_text("rubbish")
        link(source, target, **options)

    make("other").register()
    agent = make("worker")
    with monkeypatch.context() as patch, pytest.raises(StorageError, match="check the permissions"):
        patch.setattr(os, "link", plant_first)
        agent.register()
    assert agent.register()["status"] == "active"


def test_restore_a_damaged_result_from_a_copy(make: Make, shared: Path) -> None:
    agent = make("worker")
    published = agent.publish_result("task", {})
    copy = (shared / "results" / "task.maif").read_bytes()
    flip(shared / "results" / "task.maif", 900)
    with pytest.raises(ArtifactCorrupt, match="restore it from a replica or a copy") as raised:
        agent.get_result("task")
    Path(raised.value.path).unlink()
    Path(raised.value.path).write_bytes(copy)
    assert agent.get_result("task") == published


def test_have_the_author_sign_a_result(make: Make, shared: Path) -> None:
    (shared / "results").mkdir(parents=True)
    artifact = create_maif("author")
    artifact.add_text('{"task_id": "task", "agent_id": "author", "result": {}, "timestamp": ""}')
    with pytest.warns(UserWarning, match="without signatures"):
        artifact.save(shared / "results" / "task.maif", sign=False)
    reader = make("reader")
    with pytest.raises(Unsigned, match="have its author sign it"):
        reader.get_result("task")
    artifact.save(shared / "results" / "task.maif", sign=True)
    assert reader.get_result("task")


@pytest.mark.parametrize("claims", [False, True])
def test_give_the_writer_the_secret_or_trust_its_key(make: Make, claims: bool) -> None:
    secret = new_secret()
    key = Identity.ephemeral()
    writer = make("writer", identity=key).start_heartbeat()
    if claims:
        assert writer.claim_task("task")
    writer.publish_result("task", {})
    reader = make("reader", secret=secret)
    with pytest.raises(UntrustedSigner, match="give its writer the secret.*save it again, or add the key"):
        reader.get_result("task")
    assert make("reader", trust=TrustSet([key])).get_result("task")
    make("writer", identity=key, secret=secret).publish_result("task", {})
    assert len(writer.get_results("task")) == 1
    assert reader.get_result("task")


def test_give_a_stranger_the_secret(
    make: Make, shared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then it displaces none of the cluster's files."""
    secret = secret_file(tmp_path / "secret")
    member = make("worker", identity=Identity.ephemeral(), secret=secret)
    member.register()
    make("stranger").register()
    with pytest.raises(UntrustedSigner, match="name the secret's file in LAILA_SECRET_FILE"):
        make("worker").register()
    assert ids(seed_class()("seed", str(shared)).get_active_agents()) == ["worker"]
    member.deregister()
    monkeypatch.setenv("LAILA_SECRET_FILE", str(secret))
    make("worker").register()


def test_renew_after_each_rotation(
    make: Make, shared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Results and failures count again, although their agent was removed."""
    old = secret_file(tmp_path / "first")
    worker = make("worker", identity=Identity.ephemeral(), secret=old, max_attempts=1).start_heartbeat()
    assert all(map(worker.claim_task, ["finished", "failed"]))
    worker.publish_result("finished", {})
    worker.release_task("failed", "an error")
    worker.deregister()
    assert worker.remove_expired_agents() == ["worker"]
    for name in ("second", "third"):
        new = secret_file(tmp_path / name)
        monkeypatch.setenv("LAILA_SECRET_FILE", str(new))
        reader = make("reader")
        with pytest.raises(
            UntrustedSigner, match="laila secret renew --also-accept OLD_SECRET_FILE --store /"
        ):
            reader.get_result("finished")
        assert main(["secret", "renew", "--store", str(shared), "--also-accept", str(old)]) == 0
        assert reader.get_result("finished")
        assert reader.pending_tasks(["finished", "failed"]) == []
        old = new
