"""Work on a table takes no more disk than its member has, and never leaves the table between two states."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from laila import ReplicatedPool
from laila.errors import Busy, HistoryCompacted
from laila.replication import protocol, timeouts
from laila.replication.commands import Put, Row, Transaction
from laila.replication.member.footprint import footprint_of, removals_within, rows_within
from laila.replication.member.state_machine import StateMachine
from laila.replication.protocol import ANY
from laila.replication.single_reads import totals
from laila.replication.storage import pages, table
from laila.replication.storage.history import Position
from laila.replication.storage.table import Header, TableFile
from tests.replication.cluster import Cluster
from tests.replication.programs import connect, put
from tests.replication.scripts import digest, followers, head, member, read, write

pytestmark = pytest.mark.linux

MIB = 1 << 20


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[TableFile]:
    path = tmp_path / "table"
    table.seal(table.create(path), path, Header())
    with contextlib.closing(TableFile(path)) as new:
        yield new


def row(size: int) -> Row:
    value = bytes(size)
    return Row(b"e" + os.urandom(16), 1, size, digest(value), expires=1.0, anchor=b"anchor", value=value)


def logged(opened: TableFile) -> int:
    """Return the bytes that were written to SQLite's log since the last call."""
    opened.commit()
    size = opened.journal_size()
    opened.checkpoint(is_read=False, shrink=0)
    return size


def test_holding_a_row_does_not_write_its_value_again(opened: TableFile) -> None:
    opened.replace(None, large := row(60_000))
    logged(opened)
    opened.hold(large.key)
    assert logged(opened) < 5 * pages.PAGE


def test_a_row_whose_anchor_was_removed_before_a_restart_is_due(opened: TableFile) -> None:
    opened.replace(None, held := row(10))
    opened.hold(held.key)
    machine = StateMachine(opened, Mock(), Mock(), time.time)
    assert (machine.next_due, list(machine.due_keys(2.0))) == (held.expires, [held.key])


@pytest.mark.parametrize("outdated", ["versions", "values"])
def test_the_history_is_trimmed_as_fast_as_the_space_allows(opened: TableFile, outdated: str) -> None:
    for revision in range(2, 5000):
        opened.history.add(row(1000), revision, 0.0, removed=True)
    logged(opened)
    now = 2 * timeouts.HISTORY if outdated == "versions" else 0.0
    opened.history.resize(1 << 40, keep_values=outdated == "versions")
    for _ in range(100):
        opened.history.trim(5000, now, rows_within(MIB, opened))
        assert logged(opened) < MIB
        if not opened.history.is_due(now):
            break
    assert not opened.database.execute("SELECT count(digest) FROM history").get


def test_changes_of_labels_that_were_trimmed_are_not_passed_over(opened: TableFile) -> None:
    opened.history.add(row(10), 2, 0.0, removed=True)
    opened.history.trim(2, 2 * timeouts.HISTORY, 10)
    assert opened.history.labelled(b"", b"\xff", 2, Position(0, b""), 10) == []
    with pytest.raises(HistoryCompacted):
        opened.history.labelled(b"", b"\xff", 1, Position(0, b""), 10)


def test_a_step_removes_only_the_rows_for_which_there_is_space(opened: TableFile) -> None:
    rows = [row(1000) for _ in range(2000)]
    for stored in rows:
        opened.replace(None, stored)
    logged(opened)
    keys = [stored.key for stored in rows]
    assert removals_within(1 << 30, keys, opened).keys == tuple(keys)
    step = removals_within(MIB, keys, opened)
    assert step.lacks_space
    assert 0 < len(step.keys) < len(keys)
    assert step.footprint <= MIB


def test_a_damaged_page_in_the_log_stops_a_checkpoint_before_it_begins(opened: TableFile) -> None:
    for _ in range(100):
        opened.replace(None, row(1000))
    opened.commit()
    before = opened.path.read_bytes()
    with Path(f"{opened.path}-wal").open("r+b") as log:
        log.seek(-100, os.SEEK_END)
        log.write(b"?")
    with pytest.raises(pages.PageDamaged):
        opened.checkpoint(is_read=False, shrink=0)
    assert opened.path.read_bytes() == before


@pytest.mark.parametrize("small", ["all disks", "the followers' disks"])
def test_writes_that_arrive_together_share_the_space(
    world: Cluster, monkeypatch: pytest.MonkeyPatch, small: str
) -> None:
    usage = SimpleNamespace(f_frsize=MIB, f_blocks=32, f_bavail=6)
    for machine in world.machines.values() if small == "all disks" else followers(world):
        monkeypatch.setattr(machine.disk, "usage", lambda: usage)
    world.pass_time(2)
    leader, answers, value = head(world), list[Any](), bytes(60_000)
    log = member(leader).raft.log
    first = log.last + 1
    for number in range(100):
        put = Put(b"e%d" % number, value, len(value), digest(value))
        transaction = Transaction(os.urandom(16), 1, 0, 0, (put,))
        leader.replica.handle(protocol.Write(ANY, transaction, (), False), answers.append)
    assert 2 * MIB < sum(map(footprint_of, log.slice(first))) < 4 * MIB
    assert all(isinstance(answer, Busy) for answer in answers), "the others are asked to try again"


def test_reads_do_not_wait_for_the_end_of_a_long_expiry(world: Cluster) -> None:
    write(world, {b"e%04d" % number: bytes(100) for number in range(2000)}, ttl=10.0)
    for machine in world.machines.values():
        machine.disk.full = "new files"
    kept = member(head(world)).machine.table.header.totals
    world.until(lambda: kept[b"e"][0] < 2000, "nothing expired")
    assert world.run_program(lambda: totals(connect(world), b"e"))[0]
    assert world.run_program(lambda: connect(world).scan(b"e", bool))
    assert read(world, b"e1999") is None
    assert kept[b"e"][0]
    world.until(lambda: not kept[b"e"][0], "the expiry did not end")


@pytest.mark.parametrize("then", ["count", "list"])
@pytest.mark.parametrize(("rows", "length"), [(2100, 8), (280, 60_000)])
@pytest.mark.thorough(but=["2100"])
def test_requests_wait_for_all_steps_of_an_expiry_on_a_large_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rows: int, length: int, then: str
) -> None:
    keys, deadline = [b"e%0*d" % (length, number) for number in range(rows)], time.time() + 3600
    now = [time.time()]
    monkeypatch.setattr(time, "time", lambda: now[0])
    with ReplicatedPool([tmp_path]) as pool:
        client = pool.backend.client
        put(client, dict.fromkeys(keys, b""), expires=deadline)
        now[0] = deadline + 1
        assert not (totals(client, b"e")[0] if then == "count" else client.scan(b"e", bool))


def test_followers_that_gather_entries_do_not_run_out_of_space(world: Cluster) -> None:
    def usage(root: Path) -> SimpleNamespace:
        used = sum(file.stat().st_size for file in root.rglob("*") if file.is_file())
        return SimpleNamespace(f_frsize=1, f_blocks=5 * MIB, f_bavail=max(0, 5 * MIB - used))

    def overwrite() -> None:
        client = connect(world)
        for _ in range(60):
            put(client, {b"ekey": os.urandom(60_000)})

    world.delay = lambda: 0.0005
    for machine in world.machines.values():
        machine.disk.usage = partial(usage, machine.disk.root)  # type: ignore[method-assign]
    world.pass_time(1)
    world.run_program(overwrite)
