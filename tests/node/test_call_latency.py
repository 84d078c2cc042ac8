"""`laila_call_seconds` has an application's calls from their arrival to their answer, and nothing else."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from prometheus_client.parser import text_string_to_metric_families

import laila
from laila.coordination.held_locks import held_locks
from tests.locks.servers import DurablePostgresServer, started
from tests.node.replicated_nodes import configure, connect, leader_first, start
from tests.support.pauses import pause
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

type Served = tuple[list[Running], laila.Connection]


def totals(running: Sequence[Running], name: str, label: str = "kind") -> Counter[str]:
    found = Counter[str]()
    for node in running:
        for family in text_string_to_metric_families(node.get("/metrics").body.decode()):
            for sample in family.samples:
                if sample.name == name:
                    found[sample.labels[label]] += sample.value
    return found


def calls(running: Sequence[Running]) -> Counter[str]:
    return totals(running, "laila_call_seconds_count")


def expect_calls(running: Sequence[Running], action: Callable[[], object], **expected: int) -> None:
    before = calls(running)
    action()
    # A node records a call just after it has sent the answer.
    wait_until(lambda: (calls(running) - before).total() >= sum(expected.values()), f"the calls {expected}")
    assert calls(running) - before == expected


@pytest.fixture(scope="module", params=["replicas", "stateless", "own pool"])
def served(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with ExitStack() as stack:
        nodes = stack.enter_context(closing(Nodes(tmp_path_factory.mktemp("nodes"))))
        flags: tuple[str, ...] = ()
        if request.param == "stateless":
            server = stack.enter_context(closing(started(DurablePostgresServer)))
            flags = ("--pools", f"alpha=postgres:{nodes.file('server', server.url)}")
        running = start(configure(nodes) if request.param == "replicas" else [nodes.node("n1", *flags)])
        with connect(nodes, running[0].address, "shop") as connection:
            connection.memorize(laila.constant(0, nickname="first")).wait()
            wait_until(lambda: calls(running)["write"])
            yield running, connection


def test_each_call_counts_once_and_under_its_kind(served: Served) -> None:
    running, connection = served

    expect_calls(running, lambda: connection.memorize(laila.constant(1, nickname="a")).wait(), write=1)
    expect_calls(running, lambda: connection.remember("a").wait(), read=1)
    absent = laila.constant(1, nickname="b")
    expect_calls(running, lambda: connection.memorize(absent, if_absent=True).wait(), transaction=1)
    expect_calls(running, lambda: connection.lock("free").acquire().release(), lock=2)


def test_waits_and_raft_are_no_calls(served: Served) -> None:
    running, connection = served

    def watch() -> None:
        assert list(connection.watch("absent", timeout=0.3)) == []
        connection.memorize(laila.constant(1, nickname="after")).wait()

    before = calls(running)
    watch()
    wait_until(lambda: calls(running)["write"] > before["write"])
    assert calls(running) - before == {"write": 1}


def test_the_rows_of_artifacts_count(served: Served) -> None:
    running, connection = served
    before = calls(running)
    connection.artifacts.create("plan", "text")
    wait_until(lambda: (calls(running) - before).keys() >= {"read", "transaction", "lock"})


def test_the_wait_for_a_held_lock_is_no_call(served: Served) -> None:
    running, connection = served
    lock = connection.lock("held", ttl=600)

    def has_waiter() -> bool:
        return any(held.waiters for held in held_locks(connection._table(create=False)))

    before = calls(running)["lock"]
    with ThreadPoolExecutor(1) as executor:
        with lock:
            waiter = executor.submit(lambda: lock.acquire().release())
            wait_until(has_waiter)
        waiter.result()
    lock.holder()
    wait_until(lambda: calls(running)["lock"] - before >= 4)
    assert calls(running)["lock"] - before == 4  # one acquisition, two releases, and the question


@pytest.mark.parametrize("served", ["replicas"], indirect=True)
def test_a_write_includes_its_wait_for_the_majority(served: Served) -> None:
    running, connection = served
    _, *followers = leader_first(running)
    before = totals(running, "laila_call_seconds_sum")["write"]
    try:
        for node in followers:
            pause(node.process.pid)
        write = connection.memorize(laila.constant(1, nickname="slow"))
        with pytest.raises(laila.errors.DeadlineExceeded):
            write.wait(0.5)
    finally:
        for node in followers:
            node.signal(signal.SIGCONT)
    write.wait()
    wait_until(lambda: totals(running, "laila_call_seconds_sum")["write"] - before > 0.1, "the slow write")
