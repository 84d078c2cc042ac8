"""Threads share rounds: each gets its own answer, from a round that began after its request."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from laila.stores.replicated.model.configuration import Configuration, Member
from laila.stores.replicated.model.quorum_call import Responses
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS
from laila.stores.replicated.register import shared_rounds
from laila.stores.replicated.register.shared_rounds import SharedRounds
from tests.stores.replicated.timing import override_timeouts
from tests.support.waiting import wait_until

VIEW = Configuration("5" * 32, 1, (Member("a", "/a"),))


class Asking:
    """Rounds that run until `go` is set. The replica answers each request in capitals."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.pool = pool
        self.rounds = SharedRounds(self.run, DEFAULT_TIMEOUTS)
        self.pending: queue.Queue[tuple[int, list[str]]] = queue.Queue()
        self.go = threading.Event()

    def run(self, view: Configuration, requests: Sequence[str], limit: TimeLimit) -> Responses[list[str]]:
        go = self.go
        self.pending.put((view.number, list(requests)))
        assert go.wait(60)
        if "fail" in requests:
            raise KeyboardInterrupt
        return Responses({"a": [request.upper() for request in requests]})

    def ask(self, request: str, view: Configuration = VIEW, seconds: float = 600) -> Future[Any]:
        return self.pool.submit(self.rounds.ask, view, request, TimeLimit(seconds, DEFAULT_TIMEOUTS))

    def wait(self, request: str, view: Configuration = VIEW) -> Future[Any]:
        """Ask, and return when the request waits for its round."""
        future = self.ask(request, view)
        wait_until(lambda: request in getattr(self.rounds._next, "requests", ()), timeout=60)
        return future


@pytest.fixture
def asking(monkeypatch: pytest.MonkeyPatch) -> Iterator[Asking]:
    """A first round runs."""
    override_timeouts(monkeypatch, batch_linger=600.0)
    with ThreadPoolExecutor(8) as pool:
        made = Asking(pool)
        first = made.ask("first")
        assert made.pending.get(timeout=60) == (1, ["first"])
        yield made
        made.go.set()
    assert first.result() == (Responses({"a": "FIRST"}), True)


def test_requests_that_come_during_a_round_share_the_next_one(asking: Asking) -> None:
    futures = [asking.wait(request) for request in "xyz"]
    asking.go.set()
    assert [future.result(60) for future in futures] == [(Responses({"a": one}), False) for one in "XYZ"]
    assert asking.pending.get(timeout=60) == (1, ["x", "y", "z"])
    assert asking.pending.empty()


def test_a_running_round_takes_no_request(asking: Asking) -> None:
    first, asking.go = asking.go, threading.Event()
    asking.wait("x")
    first.set()
    assert asking.pending.get(timeout=60) == (1, ["x"])
    later = asking.wait("y")
    asking.go.set()
    assert later.exception(60) is None
    assert asking.pending.get(timeout=1) == (1, ["y"])


def test_a_slow_round_is_not_waited_for(asking: Asking, monkeypatch: pytest.MonkeyPatch) -> None:
    override_timeouts(monkeypatch, batch_linger=0.0)
    asking.ask("x")
    assert asking.pending.get(timeout=30) == (1, ["x"])


def test_requests_that_waited_in_vain_are_not_sent_together(asking: Asking) -> None:
    rounds = asking.rounds
    round = rounds._open(VIEW, TimeLimit(0.0, DEFAULT_TIMEOUTS), time.monotonic())
    round.requests += ["x", "y"]
    rounds._lead(round)
    assert (round.answers, asking.pending.empty()) == (Responses(), True)


def test_a_round_without_a_leading_thread_stops_no_later_request(asking: Asking) -> None:
    """As after Ctrl-C between two lines, or in a forked child."""
    now = time.monotonic()
    asking.rounds._open(VIEW, TimeLimit(600.0, DEFAULT_TIMEOUTS), now - 601)
    asking.go.set()
    assert asking.ask("x").result(60) == (Responses({"a": "X"}), True)


def test_a_round_has_one_membership_and_a_limit(asking: Asking, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_rounds, "MAX_BATCH", 2)
    for request in "xyz":
        asking.wait(request)
    assert asking.pending.get(timeout=60) == (1, ["x", "y"])
    asking.wait("newer", replace(VIEW, number=2))
    asking.go.set()
    assert sorted(asking.pending.get(timeout=60) for _ in range(2)) == [(1, ["z"]), (2, ["newer"])]


def test_the_others_ask_again_when_the_leading_thread_is_interrupted(asking: Asking) -> None:
    leader, other = asking.wait("fail"), asking.wait("x")
    asking.go.set()
    assert isinstance(leader.exception(60), KeyboardInterrupt)
    assert other.result(60) == (Responses(silent={"a"}), False)
    assert asking.ask("y").result(60) == (Responses({"a": "Y"}), True)


def test_a_request_ends_at_its_own_deadline(asking: Asking) -> None:
    asking.wait("x")
    assert asking.ask("y", seconds=0.01).result(60) == (Responses(silent={"a"}), False)


def test_partners_take_turns(asking: Asking) -> None:
    """Otherwise the threads of a busy process stay spread over the rounds of both phases."""
    second = SharedRounds(asking.run, DEFAULT_TIMEOUTS, asking.rounds)
    own = asking.wait("own")
    other = asking.pool.submit(second.ask, VIEW, "other", TimeLimit(600, DEFAULT_TIMEOUTS))
    wait_until(lambda: second._next is not None, timeout=60)
    asking.go.set()
    assert (own.exception(60), other.exception(60)) == (None, None)
    assert [asking.pending.get(timeout=60)[1] for _ in range(2)] == [["other"], ["own"]]
