"""Clients that update one row take turns. All times are simulated."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from unittest import mock

import pytest

import laila
from laila.replication import timeouts
from laila.replication.batch import Batch, Value
from laila.replication.client import Client
from tests.replication.cluster import EPOCH, Cluster
from tests.replication.programs import connect
from tests.replication.scripts import LARGE, head, read, write

pytestmark = pytest.mark.linux
KEY = b"ekey"


@pytest.fixture
def clients(world: Cluster) -> list[Client]:
    world.delay = lambda: 0.001
    write(world, {KEY: b""})
    return [connect(world, [head(world).advertised]) for _ in range(8)]


def wait_of(world: Cluster, client: Client, seconds: float = 10.0) -> float:
    """Return how long a read for an update takes."""

    def measure() -> float:
        began = world.now
        assert client.get_for_update(KEY, seconds)
        return world.now - began

    return float(world.run_program(measure))


def test_contending_updates_never_conflict_and_keep_their_order(
    world: Cluster, clients: list[Client]
) -> None:
    def append(number: int, client: Client) -> None:
        for _ in range(5):
            row, batch = client.get_for_update(KEY, 10.0), Batch()
            batch.require(KEY, row.revision)
            batch.put(KEY, Value([row.value, b"%d" % number]))
            committed.append(client.commit(batch) is not None)

    committed: list[bool] = []
    for number, client in enumerate(clients):
        world.start_program(partial(append, number, client))
    world.until(lambda: len(committed) == 40, "the updates did not end")
    assert all(committed)
    order = read(world, KEY)
    assert order == order[:8] * 5


def test_a_client_that_does_not_write_delays_the_others_once(world: Cluster, clients: list[Client]) -> None:
    first, second, *others = (wait_of(world, client) for client in clients)
    assert max(first, *others) < 0.02 < second < 2 * timeouts.TICK


def test_a_client_does_not_wait_for_itself_or_longer_than_it_asks(
    world: Cluster, clients: list[Client]
) -> None:
    def read_thrice() -> float:
        began = world.now
        for client, seconds in (clients[0], 10.0), (clients[0], 10.0), (clients[1], 0.0):
            client.get_for_update(KEY, seconds)
        return world.now - began

    assert world.run_program(read_thrice) < timeouts.TICK / 2


def test_a_read_for_an_update_finds_what_a_read_does(world: Cluster, clients: list[Client]) -> None:
    write(world, {KEY: LARGE})
    assert world.run_program(lambda: clients[0].get_for_update(KEY, 1.0)).value == LARGE
    write(world, {KEY: b""}, expires=EPOCH)
    assert world.run_program(lambda: clients[0].get_for_update(KEY, 1.0)) is None


def test_only_update_asks_for_a_turn(tmp_path: Path) -> None:
    with laila.ReplicatedPool([tmp_path]) as pool:
        client = pool.backend.client
        laila.memorize(laila.variable(1, nickname="count"), pool=pool).wait()
        with mock.patch.object(client, "get_for_update", wraps=client.get_for_update) as asked:
            laila.remember("count", pool=pool, versioned=True).wait()
            assert not asked.called
            assert laila.update("count", lambda count: count + 1, pool=pool).data == 2
            assert asked.called
