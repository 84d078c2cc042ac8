"""Calls to several replicas at once: without threads left, and begun by the calling thread."""

from __future__ import annotations

import math
import threading
from types import SimpleNamespace

import pytest

from laila.errors import Busy, PeerLost, StorageError, Unreachable
from laila.futures import Future
from laila.stores.replicated.model import quorum_call
from laila.stores.replicated.model.quorum_call import ReplicaGroup, not_executed
from laila.stores.replicated.model.replica import PARALLEL, PendingRequest
from tests.stores.replicated.memory_replica import MemoryReplica


def test_a_replica_answers_again_when_threads_can_be_started_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    group = ReplicaGroup({"a": MemoryReplica("a")})
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        for _ in range(PARALLEL):
            answers = group.ask("a", lambda id, _: id, 60)
            assert isinstance(answers.failed["a"], Busy)
    assert group.ask("a", lambda id, _: id, 60).got == {"a": "a"}
    group.close()


def test_an_error_that_is_the_cause_of_its_context_ends_the_call() -> None:
    """PeerReplica raises such a one when the bytes of a version were not valid three times."""

    def fail(id: str, replica: object) -> None:
        cause = ValueError("not valid")
        try:
            raise RuntimeError("torn") from cause
        except RuntimeError:
            raise cause from None

    group = ReplicaGroup({"a": MemoryReplica("a")})
    ended = threading.Event()

    def ask() -> None:
        assert isinstance(group.ask("a", fail, 60).failed["a"], ValueError)
        ended.set()

    threading.Thread(target=ask, daemon=True).start()
    assert ended.wait(60)
    group.close()


def pending(future: Future) -> PendingRequest[str]:
    return PendingRequest(future, future.wait)


def test_a_begun_call_needs_no_thread_and_one_that_fails_is_repeated_in_one() -> None:
    good, bad = Future(), Future()
    good.resolve("begun")
    bad.reject(Busy("ask again"))
    futures = {"a": good, "b": bad}
    with ReplicaGroup({id: MemoryReplica(id) for id in "abc"}) as group:
        answers = group.ask(
            "abc",
            lambda id, _: "called",
            60,
            begin=lambda id, _: pending(futures[id]) if id in futures else None,
        )
    assert answers.got == {"a": "begun", "b": "called", "c": "called"}


NOT_SENT, MAYBE = PeerLost("it was not sent", executed="no"), PeerLost("the link ended", executed="maybe")


@pytest.mark.parametrize(
    ("first", "second"),
    [(MAYBE, Unreachable("away")), (StorageError("fsync", reason="EIO"), NOT_SENT), (NOT_SENT, MAYBE)],
)
def test_a_call_that_may_have_run_is_not_reported_as_one_that_has_not(
    first: Exception, second: Exception
) -> None:
    lost = Future()
    lost.reject(first)

    def call(id: str, replica: object) -> str:
        raise second

    with ReplicaGroup({"a": MemoryReplica("a")}) as group:
        assert not not_executed(group.ask("a", call, 60, begin=lambda *_: pending(lost)).failed["a"])


def test_a_call_is_repeated_after_an_interrupt_but_not_in_a_forked_child(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    called, future = threading.Event(), Future()
    with ReplicaGroup({"a": MemoryReplica("a")}) as group:
        group.ask("a", lambda *_: called.set(), 0, begin=lambda *_: pending(future))
        with monkeypatch.context() as child:
            child.setattr(group._queues["a"], "_pid", 0)
            future.reject(MAYBE)
        assert not group._queues["a"]._threads
        future = Future()
        group.ask("a", lambda *_: called.set(), 0, begin=lambda *_: pending(future))
        with pytest.raises(KeyboardInterrupt):
            future.reject(KeyboardInterrupt())
        assert called.wait(60)


def test_a_forked_child_does_not_wait_for_the_calls_of_its_parent(monkeypatch: pytest.MonkeyPatch) -> None:
    future = Future()
    with ReplicaGroup({"a": MemoryReplica("a")}) as group:
        group.ask("a", lambda *_: None, 0, begin=lambda *_: pending(future))
        with monkeypatch.context() as child:
            child.setattr(group._queues["a"], "_pid", 0)
            child.setattr(quorum_call, "time", SimpleNamespace(sleep=None))
            group._queues["a"].settle(math.inf)
        future.resolve("late")


def test_few_calls_are_begun_for_a_replica_that_hangs_and_closing_waits_for_them() -> None:
    futures: list[Future] = []

    def begin(id: str, replica: object) -> PendingRequest[str]:
        futures.append(Future())
        return pending(futures[-1])

    group = ReplicaGroup({"a": MemoryReplica("a")})
    for _ in range(3 * PARALLEL):
        group.ask("a", lambda id, _: id, 0, begin=begin)
    assert len(futures) == PARALLEL
    answering = threading.Timer(0.05, lambda: [future.resolve("late") for future in futures])
    answering.start()
    group.close(grace=60)
    assert all(future.done for future in futures)
    answering.join()


def test_an_interrupt_while_a_call_is_begun_leaves_nothing_for_closing_to_wait_for() -> None:
    class Interrupted(Future):
        def add_done_callback(self, callback: object) -> None:
            raise KeyboardInterrupt

    with ReplicaGroup({"a": MemoryReplica("a")}) as group:
        with pytest.raises(KeyboardInterrupt):
            group.ask("a", lambda id, _: id, 0, begin=lambda *_: pending(Interrupted()))
        assert not group._queues["a"]._pending
