"""Calls to several replicas at once, when the system has no threads left."""

from __future__ import annotations

import threading

import pytest

from laila.errors import Busy
from laila.stores.replicated.quorum_call import THREADS, ReplicaGroup
from tests.replication.memory_replica import MemoryReplica


def test_a_replica_answers_again_when_threads_can_be_started_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    crowd = ReplicaGroup({"a": MemoryReplica("a")})
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        for _ in range(THREADS):
            answers = crowd.ask("a", lambda id, _: id, 60)
            assert isinstance(answers.failed["a"], Busy)
    assert crowd.ask("a", lambda id, _: id, 60).got == {"a": "a"}
    crowd.close()


def test_an_error_that_is_the_cause_of_its_context_ends_the_call() -> None:
    """PeerReplica raises such a one when the bytes of a version were not valid three times."""

    def fail(id: str, replica: object) -> None:
        cause = ValueError("not valid")
        try:
            raise RuntimeError("torn") from cause
        except RuntimeError:
            raise cause from None

    crowd = ReplicaGroup({"a": MemoryReplica("a")})
    ended = threading.Event()

    def ask() -> None:
        assert isinstance(crowd.ask("a", fail, 60).failed["a"], ValueError)
        ended.set()

    threading.Thread(target=ask, daemon=True).start()
    assert ended.wait(60)
    crowd.close()
