"""A program that uses a replicated store while its nodes restart."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from laila.artifacts import Artifact, create_maif
from laila.common.limits import Limits
from laila.macros.defaults import DefaultPolicy
from laila.stores.replicated.model.version_file import CHUNK
from laila.stores.replicated.store import ReplicatedStore
from tests.support.effort import amount
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def three(nodes: Nodes) -> list[Running]:
    return [nodes.node(name, "--replicas", f"store={nodes.folder / name}") for name in ("n1", "n2", "n3")]


def places(cluster: list[Running]) -> list[str]:
    return [f"laila://{node.address}/store" for node in cluster]


def artifact(text: str, size: int = 0) -> Artifact:
    made = create_maif("writer")
    made.add_text(text)
    made.add_binary(bytes(size))
    return made


def text(store: ReplicatedStore, name: str) -> str:
    return str(store.load(name).get_content_list()[0]["text"])


@pytest.fixture
def program() -> Iterator[DefaultPolicy]:
    """A program whose dialers, left alone, would not dial a second time during a test."""
    with DefaultPolicy(name="program", limits=Limits(reconnect_min=3600, reconnect_max=3600)) as policy:
        yield policy


def test_a_rolling_restart_fails_no_call(nodes: Nodes, program: DefaultPolicy) -> None:
    cluster = [node.start() for node in three(nodes)]
    for node in cluster:
        node.ready()
    done, over = {"small": 0, "large": 0}, threading.Event()

    def write(name: str, size: int) -> None:
        while not over.wait(amount(0.5, 0.1) if size else amount(0.1, 0.02)):
            store.save(name, artifact(str(done[name]), size))
            assert text(store, name) == str(done[name])
            done[name] += 1

    def served() -> None:
        before = dict(done)
        wait_until(
            lambda: any(one.done() for one in writers) or all(done[name] > before[name] + 1 for name in done),
            "more saves",
        )

    with (
        ReplicatedStore(places(cluster), secret=nodes.secret, policy=program) as store,
        ThreadPoolExecutor() as threads,
    ):
        writers = [threads.submit(write, "small", 0), threads.submit(write, "large", CHUNK + 1)]
        try:
            for node in cluster * amount(1, 4):
                served()
                assert node.stop() == 0
                served()
                node.start().ready()
        finally:
            over.set()
        for writer in writers:
            writer.result()


def test_opening_and_saving_wait_for_a_majority_that_is_starting(
    nodes: Nodes, program: DefaultPolicy
) -> None:
    first, second, third = cluster = three(nodes)
    first.start().ready()

    def dialed_again_and_again() -> None:
        def attempts() -> int:
            return sum(one.attempts for one in program.communication.dialers if one.address == second.address)

        before = attempts()
        wait_until(lambda: call.done() or attempts() > before + 5, "attempts to dial")

    with ThreadPoolExecutor() as threads:
        call = threads.submit(
            ReplicatedStore, places(cluster), secret=nodes.secret, policy=program, timeout=60
        )
        dialed_again_and_again()
        second.start()
        third.start()  # a new store needs all listed nodes
        with call.result() as store:
            second.kill()
            third.kill()
            call = threads.submit(store.save, "plan", artifact("one"))
            dialed_again_and_again()
            second.start()
            call.result()
            assert text(store, "plan") == "one"
