"""`SharedArtifactStore` and `DistributedAgent` with a pool or an address in place of the directory."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import psycopg
import pytest

import laila
from laila import DistributedAgent, SharedArtifactStore
from laila.connection import retrying_table
from laila.coordination.lock_queue import LockQueue
from laila.coordination.table import ANY_VERSION
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    BadConfig,
    BadValue,
    Closed,
    Denied,
    LailaError,
    LockLost,
    LockReentered,
    LockTimeout,
    RolledBack,
    StorageError,
    UntrustedSigner,
)
from laila.maif import load_maif
from laila.pools import Pool
from laila.pools.pool_table import PoolTable
from laila.system.runtime.reentry import while_idle
from laila.trust.identity import Identity
from tests.coordination.storages import POSTGRES, S3, opened_storage, postgres_server
from tests.peering.support import SECRET
from tests.stores.machines import artifact_with
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until

SEEDS = Path(__file__).parents[1] / "seeds"
everywhere = pytest.mark.parametrize("users", ["replicas", "nodes", POSTGRES, S3], indirect=True)


class Users(contextlib.ExitStack):
    """Opens stores and agents that each have a key and a cache of their own."""

    def __init__(self, storage: Pool | str, home: Path) -> None:
        super().__init__()
        self.storage = storage
        self.home = home

    def store(self, secret: str | None = SECRET, **options: Any) -> SharedArtifactStore:
        key = Identity.ephemeral()
        return self.enter_context(
            SharedArtifactStore(self.storage, self.home / key.node_id, identity=key, secret=secret, **options)
        )

    def agent(self, name: str, secret: str | None = SECRET, **options: Any) -> DistributedAgent:
        agent = DistributedAgent(
            name, self.storage, identity=Identity.ephemeral(), secret=secret, expiry=3600, **options
        )
        return self.enter_context(agent)


@pytest.fixture
def users(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Users]:
    with (
        opened_storage(getattr(request, "param", "memory"), tmp_path) as storage,
        Users(storage, tmp_path) as opened,
    ):
        yield opened


def around_next_put(
    monkeypatch: pytest.MonkeyPatch, key: str, action: Callable[[Callable[[], Any]], Any]
) -> None:
    real = PoolTable.put

    def put(table: PoolTable, written: str, *arguments: Any) -> Any:
        if written != key or PoolTable.put is real:
            return real(table, written, *arguments)
        monkeypatch.setattr(PoolTable, "put", real)
        return while_idle(lambda: action(lambda: real(table, key, *arguments)))  # as another process could

    monkeypatch.setattr(PoolTable, "put", put)


@everywhere
def test_the_programs_of_the_seeds_need_only_another_address(
    users: Users, capsys: pytest.CaptureFixture[str]
) -> None:
    names = {
        "SharedArtifactStore": lambda _: users.store(),
        "DistributedAgent": lambda name, _: users.agent(name),
    }
    for seed in ("shared_store.py", "multi_node.py"):
        exec((SEEDS / seed).read_text().partition("# Usage")[2], names)  # noqa: S102
    assert names["artifact"].texts == ["Content visible to all nodes"]
    assert "Result from worker-1: {'output': 'completed'" in capsys.readouterr().out
    assert [agent["agent_id"] for agent in names["agent2"].get_active_agents()] == ["worker-1", "worker-2"]


@everywhere
def test_every_way_to_write_keeps_the_additions_of_others(users: Users) -> None:
    one = users.store()
    two = users.store()
    with one.locked_artifact("plan", "w") as path:
        artifact_with("a").save(path, sign=True)
    stale = two.load_cached("plan")
    with two.locked_artifact("plan", "w") as path:
        plan = load_maif(path)
        plan.save(path)
        for text in "bc":
            plan.add_text(text)
            plan.save(path, sign=True)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda store, text: store.add("plan", text), (one, two), "de"))
    stale.add_text("late")
    with pytest.raises(AlreadyPublished):
        two.save("plan", stale)
    assert sorted(two.load_cached("plan").texts) == sorted(two.load_cached("plan").texts) == list("abcde")
    with one.locked_artifact("plan") as path, pytest.raises(BadValue, match="'w'"):
        load_maif(path).save(path)
    last = one.version("plan").sequence
    one.remove("plan")
    assert (two.names(), two.exists("plan")) == ([], False)
    users.store().create("plan", "again", exclusive=True)
    assert two.load("plan").sequence == last + 1


@everywhere
def test_a_task_is_taken_over_and_gets_one_result(users: Users) -> None:
    clock = ManualClock(1000.0)
    slow, other = (users.agent(name, clock=clock) for name in ("slow", "other"))
    slow.register()
    other.register()
    assert slow.pending_tasks(["task"]) == other.pending_tasks(["task"]) == ["task"]
    assert (slow.claim_task("task"), other.claim_task("task")) == (True, False)
    clock.advance(3602)
    assert other.claim_task("task")
    with pytest.raises(LockLost):
        slow.publish_result("task", {"by": "slow"})
    other.publish_result("task", {"by": "other"})
    assert (slow.pending_tasks(["task"]), slow.get_result("task")["result"]) == ([], {"by": "other"})
    assert (other.remove_expired_agents(), other.remove_tasks("finished", older_than=0), other.tasks()) == (
        ["slow"],
        ["task"],
        [],
    )


def test_a_file_that_is_copied_or_deleted_in_a_locked_block_counts(users: Users, tmp_path: Path) -> None:
    with SharedArtifactStore(users.storage) as store:
        with store.locked_artifact("plan", "w") as path:
            shutil.copy(artifact_with("copied").save(tmp_path / "local.maif"), path)
        assert store.load("plan").texts == ["copied"]
        with store.locked_artifact("plan", "w") as path:
            Path(path).unlink()
        assert store.names() == users.storage.keys() == []


def test_a_locked_block_discards_no_file_silently(users: Users, tmp_path: Path) -> None:
    def fail_after(write: Callable[[Path], object]) -> None:
        with contextlib.suppress(KeyError), store.locked_artifact("plan", "w") as path:
            write(Path(path))
            raise KeyError

    with SharedArtifactStore(users.storage) as store:
        fail_after(lambda path: shutil.copy(artifact_with("kept").save(tmp_path / "local.maif"), path))
        fail_after(Path.unlink)
        for write, name in ((shutil.move, "plan.old"), (shutil.copy, "other.maif")):
            with pytest.raises(BadValue, match=name), store.locked_artifact("plan", "w") as path:
                write(path, Path(path).with_name(name))
        assert store.load("plan").texts == ["kept"]


def test_a_holder_that_has_lost_its_turn_cannot_publish(
    users: Users, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is paused after its last check, and resumes before its successor has written."""

    def take_over(put: Callable[[], Any]) -> Any:
        table = users.storage.table
        queue = msgspec.msgpack.decode(table.get(["edits/plan"])[0].value, type=LockQueue)
        queue.requests[0] = msgspec.structs.replace(queue.requests[0], expires=0.0)
        table.put("edits/plan", ANY_VERSION, msgspec.msgpack.encode(queue))
        with users.store().edit("plan") as plan:
            plan.add_text("successor")
            return put()

    store = users.store()
    store.create("plan", "first")
    around_next_put(monkeypatch, "artifacts/plan", take_over)
    with pytest.raises(LockLost), store.locked_artifact("plan", "w") as path:
        artifact_with("late").save(path)
    assert store.load("plan").texts == ["first", "successor"]


def test_writers_get_the_lock_in_order_of_arrival(users: Users) -> None:
    def edit(number: int) -> None:
        with users.store().edit("plan") as plan:
            plan.add_text(str(number))

    def queue_length() -> int:
        (row,) = users.storage.table.get(["edits/plan"])
        return len(msgspec.msgpack.decode(row.value, type=LockQueue).requests)

    store = users.store()
    with ThreadPoolExecutor(3) as threads:
        with store.edit("plan", create=True) as plan:
            plan.add_text("first")
            for number in range(3):
                threads.submit(edit, number)
                wait_until(lambda number=number: queue_length() == number + 2)
        edit(3)
    assert store.load("plan").texts == ["first", "0", "1", "2", "3"]
    assert users.storage.table.names("edits") == []


def test_a_lock_names_its_holder(users: Users) -> None:
    store = users.store(node="one")
    with store.edit("plan", create=True):
        assert store.holder("plan").purpose == "editing"
        with pytest.raises(LockReentered):
            store.create("plan", "text")
        with pytest.raises(LockTimeout, match="node one"):
            users.store(timeout=0).create("plan", "text")
    assert store.holder("plan") is None


def test_write_access_to_the_pool_does_not_deceive_a_reader(users: Users) -> None:
    table = users.storage.table
    store = users.store()
    store.create("plan", "one")
    (old,) = table.get(["artifacts/plan"])
    store.add("plan", "two")
    foreign = artifact_with("forged").to_bytes(key=Identity.ephemeral())
    for value, error in (
        (foreign, UntrustedSigner),
        (bytes(old.value).replace(b"one", b"owe"), ArtifactCorrupt),
        (old.value, RolledBack),
    ):
        table.put("artifacts/plan", ANY_VERSION, value, old.summary)
        for use in (store.load, store.load_cached, lambda name: store.create(name, "text")):
            with pytest.raises(error):
                use("plan")
    users.store().restored()
    assert store.load("plan").texts == ["one"]


def test_strangers_neither_replace_artifacts_nor_finish_tasks(users: Users) -> None:
    users.store().create("plan", "one")
    for secret, error in ((None, Denied), (laila.new_secret(), UntrustedSigner)):
        with pytest.raises(error):
            users.store(secret).create("plan", "two")
        with pytest.raises(error):
            users.store(secret).remove("plan")
    users.agent("member").publish_result("first", {})
    users.agent("stranger", None).publish_result("second", {})
    assert users.agent("worker").pending_tasks(["first", "second"]) == ["second"]


@pytest.mark.parametrize(
    "step", ["tasks/claim", "tasks/result", "artifacts/plan", "edits/plan", "agents/worker"]
)
def test_a_write_whose_answer_is_lost_counts_once(
    users: Users, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def lose_answer(put: Callable[[], Any]) -> None:
        put()
        raise StorageError("no answer", reason="ETIMEDOUT")

    around_next_put(monkeypatch, step, lose_answer)
    worker = users.agent("worker").start_heartbeat()
    assert worker.claim_task("claim")
    worker.publish_result("result", {})
    users.store().create("plan", "one")
    assert (len(worker.get_results("result")), users.store().load("plan").sequence) == (1, 1)


@pytest.mark.parametrize("step", ["claim", "release"])
@pytest.mark.parametrize("arrives", ["at once", "late"])
def test_a_write_that_has_failed_blocks_no_task(
    users: Users, monkeypatch: pytest.MonkeyPatch, step: str, arrives: str
) -> None:
    def fail(put: Callable[[], Any]) -> None:
        delayed.append(put)
        if arrives == "at once":
            put()
        raise StorageError("the disk is full", reason="ENOSPC")

    delayed: list[Callable[[], Any]] = []
    worker = users.agent("worker")
    worker.register()
    assert worker.claim_task("release")
    around_next_put(monkeypatch, f"tasks/{step}", fail)
    with pytest.raises(StorageError):
        worker.claim_task(step) or worker.release_task(step, "an error")
    worker.heartbeat()
    assert delayed[0]() is None
    task = worker.tasks()[0]
    assert (task["status"], len(task["failures"])) == ("open", 1 if step == "release" else 0)


def test_a_claim_counts_that_arrives_after_it_seemed_overwritten(
    users: Users, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S3 refuses a repeated write while the first one is still in progress."""

    put = retrying_table.RetryingTable.put

    def arrive_late(table: Any, key: str, *arguments: Any) -> str | None:
        version = put(table, key, *arguments)
        if key == "tasks/task":
            raise retrying_table.Overwritten("the row was not there yet")
        return version

    worker = users.agent("worker").start_heartbeat()
    with monkeypatch.context() as patch:
        patch.setattr(retrying_table.RetryingTable, "put", arrive_late)
        assert (worker.claim_task("task"), worker.claim_task("task")) == (True, False)
    around_next_put(monkeypatch, "tasks/task", lambda put: None)
    worker.release_task("task")
    assert [(task["status"], task["failures"]) for task in worker.tasks()] == [("open", [])]


def test_a_worker_repeats_a_task_whose_result_a_failover_has_lost(users: Users) -> None:
    table = users.storage.table
    worker = users.agent("worker").start_heartbeat()
    assert worker.claim_task("task")
    (claimed,) = table.get(["tasks/task"])
    worker.publish_result("task", {})
    table.put("tasks/task", ANY_VERSION, claimed.value, claimed.summary)
    assert worker.claim_task("task")
    worker.publish_result("task", {})
    assert worker.pending_tasks(["task"]) == []


def test_an_outage_ousts_only_a_worker_that_had_died_before(users: Users) -> None:
    clock = ManualClock()
    other = users.agent("other", clock=clock).start_heartbeat()
    for name, seconds in (("dead", 10_000), ("punctual", 100)):
        worker = users.agent(name, clock=clock)
        worker.register()
        assert worker.claim_task(name)
        clock.advance(seconds)
    clock.jump(5000)  # no heartbeat gets through
    clock.advance(0)
    assert (other.claim_task("dead"), other.claim_task("punctual")) == (True, False)
    clock.advance(3600)
    assert other.claim_task("punctual")


def test_a_signal_handler_may_close_an_agent_during_a_request(
    users: Users, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(put: Callable[[], Any]) -> Any:
        worker.close()
        assert other.tasks()[0]["status"] == "running"  # the interrupted request may hold locks
        return put()

    worker, other = (users.agent(name).start_heartbeat() for name in ("worker", "other"))
    assert worker.claim_task("first")
    around_next_put(monkeypatch, "tasks/second", interrupt)
    with contextlib.suppress(Closed):
        assert not worker.claim_task("second")
    assert [task["failures"] for task in other.tasks()] == [[], []]
    assert (other.claim_task("first"), other.claim_task("second")) == (True, True)


def test_a_watch_and_the_wait_for_a_result_do_not_poll(users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    def get(table: PoolTable, keys: list[str], **options: Any) -> Any:
        reads.update(keys)
        return real_get(table, keys, **options)

    reads = Counter[str]()
    real_get = PoolTable.get
    monkeypatch.setattr(PoolTable, "get", get)
    clock = users.storage.backend.clock = ManualClock()
    store = users.store()
    reader = users.agent("reader", clock=clock)
    worker = users.agent("worker", clock=clock).start_heartbeat()
    with ThreadPoolExecutor(1) as thread, store, reader:  # closing them ends the waits
        plan = clock.submit(partial(next, store.watch("plan")))
        result, never = (clock.submit(partial(reader.wait_result, task, 3600)) for task in ("task", "never"))
        awaited = thread.submit(asyncio.run, reader.wait_result_async("task", 3600))
        clock.until_waiting(5)  # these four, and the worker's heartbeats
        reads.clear()
        clock.advance(4)
        assert (reads["artifacts/plan"], reads["tasks/task"]) == (0, 0)
        store.save("plan", artifact_with("one"))
        worker.publish_result("task", {"done": True})
        assert plan.result(60).texts == ["one"]
        assert result.result(60)["result"] == awaited.result(60)["result"] == {"done": True}
    assert isinstance(never.exception(60), Closed)
    clock.advance(60)  # the thread of the pool's lock queues ends after it has been idle


def test_a_task_takes_two_requests(users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    def counted(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            calls[name] += 1
            return method(*arguments, **options)

        return call

    worker = users.agent("worker").start_heartbeat()
    worker.claim_task("first")
    calls = Counter[str]()
    for name in ("get", "put", "status_bytes", "names", "delete"):
        monkeypatch.setattr(PoolTable, name, counted(name, getattr(PoolTable, name)))
    tasks = [f"task-{number}" for number in range(20)]
    for task in worker.pending_tasks(tasks):
        assert worker.claim_task(task)
        worker.publish_result(task, {})
    assert worker.pending_tasks(tasks) == []
    assert calls == {"put": 40, "status_bytes": 2, "get": 1}


def test_a_slow_survey_hides_no_claim_of_another_thread(
    users: Users, monkeypatch: pytest.MonkeyPatch
) -> None:
    def status_bytes(table: PoolTable, keys: list[str]) -> list[None]:
        for task in tasks:
            claim = partial(worker.claim_task, task)
            assert (while_idle(claim), while_idle(claim)) == (True, False)
        return [None] * len(keys)

    worker = users.agent("worker").start_heartbeat()
    tasks = ["finished", "open"]
    with monkeypatch.context() as patch:
        patch.setattr(PoolTable, "status_bytes", status_bytes)
        worker.pending_tasks(tasks)
    worker.publish_result("finished", {})
    worker.release_task("open")
    assert [task["status"] for task in worker.tasks()] == tasks


def test_a_task_that_was_skipped_as_taken_comes_back(users: Users) -> None:
    one, two = (users.agent(name).start_heartbeat() for name in ("one", "two"))
    tasks = one.pending_tasks([f"task-{number}" for number in range(20)])
    assert all(map(two.claim_task, tasks))
    assert not any(map(one.claim_task, tasks[:10]))
    two.close()
    assert all(map(one.claim_task, one.pending_tasks(tasks)))


@pytest.mark.parametrize(
    "address",
    [
        "postgresql://app:PASSWORD@127.0.0.1:9/app",
        "mysql://app:PASSWORD@db/app",
        "laila://app:PASSWORD@node:7400/cluster",
    ],
)
def test_an_address_never_becomes_a_directory(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for given in (address, Path(address)):
        with pytest.raises(LailaError) as caught:
            SharedArtifactStore(given)
        assert "PASSWORD" not in str(caught.value)
        try:
            with DistributedAgent("worker", given) as agent:  # it may be created while its server is down
                shown = repr(agent)
        except LailaError as error:
            shown = str(error)
        assert "PASSWORD" not in shown
    assert not list(tmp_path.glob("*:"))


@everywhere
def test_a_location_never_becomes_a_local_file(users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(users.home)
    with pytest.raises(BadConfig, match="must be a path"):
        artifact_with("lost").save(users.store().create("plan", "text"))


def test_an_unknown_format_and_a_lock_service_are_refused(users: Users) -> None:
    with pytest.raises(BadConfig, match="leave out `locks`"):
        users.store(locks="redis://host")
    users.storage.table.put("table/identity", None, b"id", b"table 2")
    with pytest.raises(BadConfig, match="format"):
        users.agent("worker").register()
    assert users.storage.count() == 1


@pytest.mark.parametrize("users", [POSTGRES], indirect=True)
@pytest.mark.parametrize(
    "damage",
    [
        "content = overlay(content PLACING 'z' FROM position(%(root)s IN content))",
        "content = overlay(content PLACING '0000000000000000' FROM position(%(signer)s IN content))",
        "content = '', digest = ''",
        "size = -1",
    ],
    ids=["root", "signer", "digest", "size"],
)
def test_a_row_that_was_damaged_by_hand_can_be_removed_and_written_again(users: Users, damage: str) -> None:
    reader = users.store()
    reader.create("plan", "old")
    old = reader.load("plan")
    with psycopg.connect(postgres_server().url) as admin:
        admin.execute(
            f"UPDATE laila_records SET {damage} WHERE position(%(root)s IN content) > 0",  # noqa: S608
            {"root": old.root.encode(), "signer": str(old.signer).encode()},
        )
    fresh = users.store()
    with pytest.raises(ArtifactCorrupt, match="remove"):
        fresh.load("plan")
    fresh.remove("plan")
    fresh.create("plan", "new")
    assert reader.load("plan").root == fresh.load("plan").root


@pytest.mark.parametrize("users", [POSTGRES], indirect=True)
def test_a_wrong_digest_blocks_no_task(users: Users) -> None:
    worker = users.agent("worker").start_heartbeat()
    assert worker.claim_task("edited")
    with psycopg.connect(postgres_server().url) as admin:
        admin.execute("UPDATE laila_records SET digest = 'wrong' WHERE position('tasks/edited' IN key) > 0")
    assert worker.publish_result("edited", {})["status"] == "ok"


@pytest.mark.parametrize("users", ["files"], indirect=True)
def test_a_damaged_file_of_a_pool_can_be_removed(users: Users) -> None:
    store = users.store()
    store.create("plan", "old")
    (file,) = users.home.rglob("laila-artifacts*")
    file.write_bytes(b"damaged")
    with pytest.raises(ArtifactCorrupt, match="remove"):
        store.load("plan")
    store.remove("plan")
    users.store().create("plan", "new")
    assert store.load("plan").texts == ["new"]
