"""What a forked child, or a worker that gets a pickled task, can do with the objects of its parent."""

from __future__ import annotations

import os
import pickle
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

import laila
from laila.errors import Closed
from laila.macros.defaults import DefaultPolicy
from laila.maif import create_maif
from laila.peering.peer import Peer
from laila.pools import FilesystemPool, MemoryPool
from tests.peering.support import SECRET, node
from tests.support.children import in_child

pytestmark = pytest.mark.real
FORKED = "this process was forked"


@contextmanager
def held_by_another_thread(*locks: threading.Lock) -> Iterator[None]:
    taken, done = threading.Event(), threading.Event()

    def hold() -> None:
        with ExitStack() as stack:
            for lock in locks:
                stack.enter_context(lock)
            taken.set()
            done.wait()

    thread = threading.Thread(target=hold)
    thread.start()
    try:
        taken.wait()
        yield
    finally:
        done.set()
        thread.join()


@pytest.fixture
def peer() -> Iterator[Peer]:
    with node("server") as (_, protocol), DefaultPolicy() as client:
        yield client.peers[client.communication.add_peer(protocol.advertise, SECRET)]


def test_a_task_can_mention_laila() -> None:
    assert pickle.loads(pickle.dumps(laila)) is laila  # noqa: S301  # this test's own bytes
    cloudpickle = pytest.importorskip("cloudpickle")
    script: dict[str, object] = {"__name__": "__main__"}
    exec("import laila\ndef task(): return laila.constant(7).data", script)  # noqa: S102  # as above
    assert cloudpickle.loads(cloudpickle.dumps(script["task"]))() == 7


def test_an_open_object_in_a_task_is_refused_with_advice(peer: Peer, tmp_path: Path) -> None:
    with laila.SharedArtifactStore(tmp_path) as store, MemoryPool() as pool:
        for thing in (peer, store, pool):
            with pytest.raises(
                TypeError, match=r"cannot be pickled or copied; (send its address|use laila.connect)"
            ):
                pickle.dumps(thing)


def test_a_child_uses_the_replicated_store_of_its_parent(tmp_path: Path) -> None:
    def check() -> None:
        with store.edit("name") as artifact:
            artifact.add_text("child")
        store.close()

    with laila.ReplicatedStore([tmp_path / name for name in "abc"]) as store:
        store.save("name", create_maif("writer"))
        with held_by_another_thread(store._client._lock):
            in_child(check)
        assert store.load("name").texts == ["child"]


def test_a_child_whose_active_policy_was_a_peer_does_not_memorize_into_its_own_memory(peer: Peer) -> None:
    def refused() -> None:
        error = laila.memorize(laila.constant(1)).exception
        assert isinstance(error, Closed)
        assert FORKED in str(error)
        assert not error.retryable

    def check() -> None:
        refused()
        own_peer = laila.add_peer(peer.address, SECRET)
        refused()
        laila.memorize(laila.constant(1, nickname="named"), policy=own_peer).wait()
        laila.active_policy = laila.peers[own_peer]
        laila.memorize(laila.constant(2, nickname="active")).wait()

    laila.active_policy = peer
    in_child(check)
    assert [peer.remember(nickname=name).data for name in ("named", "active")] == [1, 2]


def test_nor_does_a_child_whose_default_pool_was_on_a_disk(tmp_path: Path) -> None:
    def check() -> None:
        assert isinstance(laila.memorize(laila.constant(1)).exception, Closed)
        DefaultPolicy()
        laila.memorize(laila.constant(1)).wait()

    with DefaultPolicy() as policy:
        policy.memory.alpha_pool = FilesystemPool(tmp_path)
        laila.active_policy = policy
        in_child(check)


def test_a_child_does_not_wait_for_a_call_that_a_worker_of_its_parent_runs() -> None:
    release = threading.Event()

    class Slow(MemoryPool):
        capabilities = replace(MemoryPool.capabilities, blocking=True)

        def get(self, key: str) -> None:
            release.wait(120)

    def check() -> None:
        assert FORKED in str(call.exception)

    with DefaultPolicy() as policy:
        policy.memory.extend(Slow(), "slow")
        call = policy.remember("x", pool_nickname="slow")
        try:
            in_child(check)
        finally:
            release.set()
        assert isinstance(call.exception, KeyError)


def test_an_agent_works_in_a_child_that_was_forked_during_a_heartbeat(tmp_path: Path) -> None:
    def check() -> None:
        agent.heartbeat()
        agent.publish_result("task", {"by": "child"})
        agent.close()

    with laila.DistributedAgent("worker", tmp_path) as agent:
        agent.register()
        with held_by_another_thread(agent._mutex, agent._clock._mutex):
            in_child(check)
        assert agent.wait_result("task")["result"] == {"by": "child"}


def test_a_child_that_was_forked_during_a_write_does_not_keep_the_pool_locked(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path) as pool:
        with pool.backend._swap_lock(exclusive=True):
            if not (child := os.fork()):
                signal.pause()
        try:
            pool.put("key", laila.constant(1).record)
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
