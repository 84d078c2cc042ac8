"""While many rows expire, a request waits only for its own. The rows that are left show how long it has waited."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from laila import ReplicatedPool
from laila.errors import NotLeader
from laila.replication import protocol
from laila.replication.batch import Batch, Value
from laila.replication.client import Client
from laila.replication.commands import ABSENT, PRESENT
from laila.replication.member import expiry
from laila.replication.protocol import ANY
from laila.replication.single_reads import totals
from laila.replication.storage.table import TableFile
from tests.replication.cluster import EPOCH, Cluster
from tests.replication.programs import connect, put
from tests.replication.scripts import followers, head, member, read, write

pytestmark = pytest.mark.linux

CROWD = [b"c%03d" % number for number in range(300)]
DUE = [b"edue%d" % number for number in range(5)]
"""These are the last in the queue."""
LASTING = [b"elasting%d" % number for number in range(5)]
DEADLINE = EPOCH + 5


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "STEP_ROWS", 2)


def left(world: Cluster) -> int:
    return member(head(world)).machine.table.header.totals[b"c"][0]


def begin_expiry(world: Cluster) -> int:
    """Return the revision of the rows in `DUE`."""
    write(world, dict.fromkeys(CROWD, b""), expires=DEADLINE)
    write(world, dict.fromkeys(LASTING, b""), label=b"name-a")
    revision = write(world, dict.fromkeys(DUE, b""), label=b"name-b", expires=DEADLINE)
    world.until(lambda: left(world) < len(CROWD), "nothing expired")
    world.pass_time(0.1)  # the members know each other's clocks only to within a round trip
    return revision


def present(client: Client, keys: list[bytes]) -> list[bytes]:
    return [row.key for row in client.get(keys) if row]


def replaces(client: Client, keys: list[bytes], revision: int) -> bool:
    batch = Batch()
    for key in keys:
        batch.require(key, revision)
        batch.put(key, Value([b"new"]))
    return client.commit(batch) is not None


def label_is_unused(client: Client) -> bool:
    batch = Batch()
    batch.require_not_written(b"name-b", 0)
    return client.commit(batch) is not None


CALLS: dict[str, Callable[[Client], object]] = {
    "revision": Client.revision,
    "get a lasting row": lambda client: present(client, LASTING[:1]),
    "get a due row": lambda client: not present(client, DUE[-1:]),
    "get both": lambda client: present(client, LASTING + DUE) == LASTING,
    "scan": lambda client: client.scan(b"e", lambda row: row.key) == LASTING,
    "labelled": lambda client: client.labelled(b"name", lambda row: row.key) == LASTING,
    "watch": lambda client: client.next_change(DUE[-1:], None)[1] is None,
    "replace lasting rows": lambda client: replaces(client, LASTING, PRESENT),
    "renew a due row": lambda client: not replaces(client, DUE[-1:], PRESENT),
    "create": lambda client: replaces(client, DUE, ABSENT),
    "compare a label": label_is_unused,
}


@pytest.mark.parametrize("call", CALLS)
def test_a_request_waits_only_for_its_own_rows(world: Cluster, call: str) -> None:
    begin_expiry(world)
    assert world.run_program(lambda: CALLS[call](connect(world)))
    assert left(world) > len(CROWD) * 0.8


@pytest.mark.parametrize("call", ["get both", "scan", "labelled", "create"])
def test_a_call_of_several_requests_waits_only_for_its_own_rows(
    world: Cluster, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    begin_expiry(world)
    monkeypatch.setattr("laila.replication.storage.table.PAGE_BYTES", 500)
    monkeypatch.setattr(protocol, "MAX_KEYS", 4)
    monkeypatch.setattr("laila.replication.batch.MAX_INLINE_OPERATIONS", 200)
    assert world.run_program(lambda: CALLS[call](connect(world)))
    assert left(world) > len(CROWD) / 2


def test_a_read_overtakes_those_that_depend_on_all_rows(world: Cluster) -> None:
    def back_up() -> None:
        with connect(world).snapshot() as snapshot:
            counts.append(snapshot.summary.totals[b"c"][0])

    begin_expiry(world)
    counts: list[int] = []
    world.start_program(back_up)
    world.start_program(lambda: counts.append(totals(connect(world), b"c")[0]))
    world.start_program(lambda: counts.append(len(connect(world).scan(b"c", bool))))
    world.pass_time(0.3)
    assert read(world, DUE[-1]) is None
    assert left(world) > len(CROWD) / 2
    world.until(lambda: len(counts) == 3, "they were not answered")
    assert counts == [0, 0, 0]


def test_a_watch_sees_the_removal_of_a_due_row_that_is_overwritten(world: Cluster) -> None:
    revision = begin_expiry(world)
    write(world, {DUE[-1]: b"new"})
    assert world.run_program(lambda: connect(world).next_change(DUE[-1:], revision))[1].row is None
    assert left(world)


def test_a_row_lasts_exactly_as_long_as_its_anchors(world: Cluster) -> None:
    write(world, {b"epin": b""}, label=b"pin", expires=DEADLINE)
    write(world, {b"eversion": b""}, label=b"versions", anchor=b"pin", expires=EPOCH)
    write(world, {b"eindex": b""}, anchor=b"versions", expires=EPOCH)
    write(world, {b"ekept": b"value"}, anchor=b"name-a", expires=DEADLINE)
    write(world, {b"ecycle": b"value"}, label=b"itself", anchor=b"itself", expires=DEADLINE)
    begin_expiry(world)
    assert [read(world, key) for key in (b"eindex", b"ekept", b"ecycle")] == [None, b"value", b"value"]
    assert left(world)


def test_puts_whose_deadline_has_passed_starve_no_read(world: Cluster) -> None:
    def put_late() -> None:
        client = connect(world)
        while True:
            put(client, {b"c%d" % next(numbers): b""}, expires=EPOCH)

    numbers = itertools.count()
    for _ in range(24):
        world.start_program(put_late)
    world.pass_time(0.5)
    assert world.run_program(lambda: totals(connect(world), b"c"), seconds=1) == (0, 0)


def test_waiting_requests_are_refused_when_the_leader_loses_its_quorum(world: Cluster) -> None:
    begin_expiry(world)
    answers: list[Any] = []
    for request in protocol.Totals(ANY), protocol.Scan(ANY, b"c", b"d"):
        head(world).handle(request, answers.append)
    world.pass_time(0.3)
    for machine in followers(world):
        machine.crash(power=False)
    world.pass_time(3)
    assert list(map(type, answers)) == [NotLeader, NotLeader]


def test_in_directories_a_call_removes_only_its_share(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, removed, delete = [time.time()], list[None](), TableFile.delete
    monkeypatch.setattr(time, "time", lambda: now[0])
    monkeypatch.setattr(TableFile, "delete", lambda table, row: removed.append(delete(table, row)))
    with ReplicatedPool([tmp_path]) as pool:
        client = pool.backend.client
        put(client, dict.fromkeys(CROWD + DUE, b""), ttl=100.0)
        now[0] += 101
        pool.probe()
        assert not present(client, DUE[-1:])
        assert len(removed) < 20
        put(client, {b"enew%d" % number: b"" for number in range(100)}, ttl=100.0)
        assert 100 < len(removed) < 150, "expiry keeps up with the writes"
