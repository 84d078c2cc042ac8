"""Programs that use a replicated store and pool while their nodes restart."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from laila import Limits, Policy, constant
from laila.replication.commands import MAX_INLINE_VALUE
from tests.node.replicated_nodes import Balancer, connect, content, leader_first, open_store, text
from tests.support.effort import amount
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture
def program() -> Iterator[Policy]:
    """A program whose dialers, left alone, would not dial a second time during a test."""
    with Policy(name="program", limits=Limits(reconnect_min=3600, reconnect_max=3600)) as policy:
        yield policy


def test_a_rolling_restart_fails_no_call(nodes: Nodes, cluster: list[Running], program: Policy) -> None:
    done, over = Counter[object](), threading.Event()

    def save(count: int) -> None:
        store.save("plan", text(str(count), size=count % 2 * (MAX_INLINE_VALUE + 1)))
        loaded = store.load("plan")
        assert (content(loaded), loaded.sequence) == (str(count), count + 1)

    def memorize(count: int) -> None:
        writes = [peer.memorize(constant([count, step], nickname="last")) for step in range(5)]
        assert peer.remember(nickname="last").data == [count, 4]
        assert [write.exception for write in writes] == [None] * 5
        assert peer.update("count", lambda old: old + 1, default=0).data == count + 1

    def repeat(call: Callable[[int], None]) -> None:
        while not over.wait(amount(0.05, 0.01)):
            call(done[call])
            done[call] += 1

    def await_calls() -> None:
        before = done.copy()
        wait_until(lambda: any(one.done() for one in writers) or len(done - before) == 2, "more calls")

    with (
        ThreadPoolExecutor() as threads,
        open_store(cluster, policy=program) as store,
        closing(Balancer(cluster)) as balancer,
        connect(nodes, balancer.address) as peer,
    ):
        waiting = threads.submit(peer.wait_for, "end", timeout=300)
        writers = [threads.submit(repeat, call) for call in (save, memorize)]
        try:
            for node in leader_first(cluster) * amount(1, 4):
                await_calls()
                assert node.stop() == 0
                await_calls()
                node.start().ready()
        finally:
            over.set()
        for writer in writers:
            writer.result()
        peer.memorize(constant(True, nickname="end")).wait()
        assert waiting.result().data


@pytest.mark.thorough
def test_opening_and_saving_wait_for_a_majority_that_is_starting(nodes: Nodes, program: Policy) -> None:
    cluster = [nodes.node(name, "--replicas", f"store={nodes.folder / name}") for name in ("n1", "n2", "n3")]
    first, second, third = cluster
    first.start().ready()

    def await_redial() -> None:
        def attempts() -> int:
            return sum(one.attempts for one in program.communication.dialers if one.address == second.address)

        before = attempts()
        wait_until(lambda: call.done() or attempts() > before + 1, "attempts to dial")

    with ThreadPoolExecutor() as threads:
        call = threads.submit(open_store, cluster, policy=program, timeout=60)
        await_redial()
        second.start()
        third.start()  # a new store needs all listed nodes
        with call.result() as store:
            second.ready().kill()
            third.kill()
            call = threads.submit(store.save, "plan", text("one"))
            await_redial()
            second.start()
            call.result()
            assert content(store.load("plan")) == "one"
