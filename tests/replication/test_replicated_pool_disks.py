"""A store on small disks refuses writes in time, and can always be read and freed."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

import laila
from laila.errors import QuorumLost, StorageError
from laila.replication import protocol
from laila.replication.batch import Batch, Value
from laila.replication.client import Client
from laila.replication.local import LocalTransport
from laila.replication.member import housekeeping
from laila.replication.member.replica import Replica
from laila.replication.pool import ReplicatedPool
from laila.replication.protocol import ANY
from tests.replication.programs import put
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture
def replica(request: pytest.FixtureRequest, tmp_path: Path, mounts: Callable[..., None]) -> Path:
    """A directory on a disk of 16 MiB, or as many as the parameter."""
    (disk := tmp_path / "disk").mkdir()
    mounts("-t", "tmpfs", "-o", f"size={getattr(request, 'param', 16)}m", "tmpfs", disk)
    return disk / "replica"


@pytest.fixture
def pool(replica: Path) -> Iterator[ReplicatedPool]:
    with ReplicatedPool([replica]) as opened:
        yield opened


@pytest.fixture
def client(pool: ReplicatedPool, replica: Path) -> Iterator[Client]:
    transport = LocalTransport([str(replica)], 60, create=False)
    yield Client(transport)
    transport.close()


def fill(
    client: Client,
    size: int = 1500,
    *,
    each: Callable[[Batch], object] = id,
    frees_space: bool = False,
    **options: float,
) -> int:
    """Write rows in a random order of keys until the store refuses, and return their number."""
    for rows in itertools.count(0, 20):
        batch = Batch()
        for _ in range(20):
            batch.put(b"e" + os.urandom(8).hex().encode(), Value([bytes(size)]), **options)
        each(batch)
        try:
            client.commit(batch, frees_space=frees_space)
        except StorageError as error:
            assert "nothing was stored" in str(error)  # noqa: PT017  # the loop ends here
            return rows
    raise AssertionError


def test_a_full_store_can_be_emptied(pool: ReplicatedPool, client: Client) -> None:
    assert fill(client) == pool.count() > 4000
    everything = Batch()
    for key in client.scan(b"e", lambda row: row.key):
        everything.delete(key)
    with pytest.raises(StorageError, match="a few at a time, since a removal needs space"):
        client.commit(everything, frees_space=True)
    pool.empty()
    assert not pool.count()
    laila.memorize(laila.constant(bytes(1 << 20)), pool=pool).wait()


def test_all_rows_of_a_full_store_can_expire_at_once(
    pool: ReplicatedPool, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    deadline = time.time() + 3600
    assert fill(client, expires=deadline)
    monkeypatch.setattr(time, "time", lambda: deadline + 1)
    with ReplicatedPool(client.transport.listed) as later:
        wait_until(lambda: not later.count())


@pytest.mark.parametrize("replica", [32], indirect=True)
def test_long_keys_among_short_ones_can_expire_on_a_full_disk(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    deadline = time.time() + 3600
    for number in range(45):
        put(client, {b"ea%d" % number + bytes(60_000): b""}, expires=deadline)
    put(client, {b"eb%d" % number: b"" for number in range(3000)}, expires=deadline)
    lasting = fill(client)
    monkeypatch.setattr(time, "time", lambda: deadline + 1)
    with ReplicatedPool(client.transport.listed) as later:
        wait_until(lambda: later.count() == lasting)


@pytest.mark.parametrize(("rows", "size"), [(100, 60_000), (3000, 1500)])
@pytest.mark.thorough(but=["100-60000"])
def test_a_full_disk_can_hold_and_release_the_rows_of_an_anchor(
    client: Client, monkeypatch: pytest.MonkeyPatch, rows: int, size: int
) -> None:
    deadline = time.time() + 3600
    put(client, {b"eanchor": b""}, label=b"anchor")
    for first in range(0, rows, 20):
        held = {b"e%d" % number: bytes(size) for number in range(first, first + 20)}
        put(client, held, expires=deadline, anchor=b"anchor")
    lasting = fill(client)
    monkeypatch.setattr(time, "time", lambda: deadline + 1)
    with ReplicatedPool(client.transport.listed) as later:
        for _ in range(10):
            assert later.count() == lasting + rows + 1
        batch = Batch()
        batch.delete(b"eanchor")
        later.backend.client.commit(batch, frees_space=True)
    with ReplicatedPool(client.transport.listed) as reopened:
        wait_until(lambda: reopened.count() == lasting)


def test_a_member_starts_on_a_disk_that_another_program_has_filled(
    replica: Path, pool: ReplicatedPool
) -> None:
    laila.memorize(laila.constant(bytes(5 << 20)), pool=pool).wait()
    pool.close()
    with contextlib.suppress(OSError), (replica.parent / "other").open("wb", buffering=0) as other:
        while other.write(bytes(4096)):
            pass
    started = Replica(replica, mock.Mock(place=str(replica), now=time.monotonic, randint=random.randint))
    assert started.directory.lock()
    started.open()
    assert started.member is not None, started.error
    started.close(clean=False)
    started.directory.unlock()


def test_a_claim_to_free_space_does_not_fill_the_disk(pool: ReplicatedPool, client: Client) -> None:
    fill(client, each=lambda batch: batch.delete(b"eabsent"), frees_space=True)
    with pytest.raises(StorageError, match="nothing was stored"):
        for number in range(1000):
            batch = Batch()
            batch.delete(b"eabsent")
            batch.put(b"e%d" % number, Value([bytes(20_000)]))
            client.commit(batch, frees_space=True)
    pool.empty()
    assert not pool.count()


@pytest.mark.parametrize("replica", [64], indirect=True)
def test_an_open_snapshot_does_not_fill_the_disk(
    pool: ReplicatedPool, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Slow writes first let SQLite's log grow to 14 MiB, which its merge needs again. Then they come in a burst."""
    batches, usual = itertools.count(), housekeeping.CHECKPOINT_BYTES

    def pace(_: Batch) -> None:
        batch = next(batches)
        monkeypatch.setattr(housekeeping, "CHECKPOINT_BYTES", 0 if batch < 12 else usual)
        if batch == 12:
            assert client.request(protocol.GetStatus(ANY))["free_bytes"] < 35 << 20

    with client.transport.exclusive():
        client.request(protocol.OpenSnapshot(ANY, 0))
        rows = fill(client, 60_000, each=pace)
    assert pool.count() == rows > 800


def test_a_damaged_table_without_space_for_its_copy_says_what_to_do(
    client: Client, pool: ReplicatedPool, replica: Path
) -> None:
    fill(client)
    pool.close()
    client.transport.close()
    with (replica / ".laila" / "table").open("r+b") as file:
        file.seek(4 * 4096 - 100)  # in the index of the keys
        file.write(b"?")
    advice = "too full for a repaired copy; enlarge the disk"
    with pytest.raises(QuorumLost, match=advice), ReplicatedPool([replica], timeout=5) as reopened:
        list(reopened.keys())


def test_a_replica_may_be_reached_through_a_symbolic_link(tmp_path):
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    with ReplicatedPool([tmp_path / "link" / name for name in "abc"], timeout=10) as pool:
        pool["answer"] = 42
    with ReplicatedPool([tmp_path / "real" / name for name in "abc"], timeout=10) as pool:
        assert pool["answer"] == 42
