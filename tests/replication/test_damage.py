"""A member whose table, identity or values are damaged gives no wrong answer, and is repaired or rebuilt."""

from __future__ import annotations

import contextlib
import math
import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from blake3 import blake3

from laila.errors import NotFound
from laila.replication import protocol
from laila.replication.batch import Batch, Value
from laila.replication.commands import ABSENT, Row
from laila.replication.protocol import ANY
from laila.replication.storage import pages, snapshots, table
from laila.replication.storage.table import Header, TableFile
from tests.replication import programs
from tests.replication.cluster import Cluster
from tests.replication.programs import connect
from tests.replication.scripts import LARGE, admin, followers, head, large_value, member, read, rot, write
from tests.support.effort import amount

pytestmark = pytest.mark.linux
ROWS = [
    Row(key, number + 1, len(key), blake3(key).digest(), b"label-%d" % (number % 7), value=key)
    for number, key in enumerate(b"ekey-%03d" % number for number in range(120))
]


def flip(path: Path, position: int, bit: int = 0) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes([byte ^ 1 << bit]))


def filled_table(path: Path) -> TableFile:
    """Return an open table whose rows are committed, and only in SQLite's log."""
    table.seal(table.create(path), path, Header())
    opened = TableFile(path)
    for row in ROWS:
        opened.replace(None, row)
    opened.commit()
    return opened


def answers(path: Path) -> object:
    """Return what a table answers through each of its indexes, or None if it reports damage."""
    try:
        with contextlib.closing(TableFile(path)) as opened:
            rows = [opened.get(row.key) for row in ROWS]
            return rows, list(opened.scan(b"", b"\xff")), list(opened.labelled(b"", b"\xff")), opened.header
    except Exception as error:
        if not table.is_damage(error):
            raise
        return None


def test_no_flipped_bit_changes_what_a_table_answers(tmp_path: Path) -> None:
    intact, path, chance = tmp_path / "intact", tmp_path / "table", random.Random(1)  # noqa: S311  # it must repeat
    filled_table(intact).close(merge=True)
    expected, data, noticed = answers(intact), intact.read_bytes(), 0
    used = [position for position, byte in enumerate(data) if byte]
    for position in [
        *range(100),
        *chance.sample(used, amount(200, 5000)),
    ]:  # the file's header, and any others
        path.write_bytes(data)
        flip(path, position, chance.randrange(8))
        answer = answers(path)
        assert answer in (expected, None), position
        noticed += answer is None
        if answer is None and snapshots.salvage(path, tmp_path / "salvaged"):
            assert answers(tmp_path / "salvaged")[1:] == expected[1:], position
        for leftover in [*tmp_path.glob("table*"), *tmp_path.glob("salvaged*")]:
            leftover.unlink()
    assert noticed > 200


def test_a_damaged_page_in_the_log_of_sqlite_is_neither_read_nor_checkpointed(tmp_path: Path) -> None:
    path, log = tmp_path / "table", tmp_path / "table-wal"
    with contextlib.closing(filled_table(path)) as opened:
        flip(log, log.read_bytes().rindex(b"ekey-060") + 1)
        with contextlib.closing(snapshots.Snapshot(path)) as snapshot, pytest.raises(pages.PageDamaged):
            snapshot.page(b"")
        with pytest.raises(pages.PageDamaged):
            opened.checkpoint(is_read=False, shrink=0)


def test_the_index_of_the_log_of_sqlite_has_no_file_that_could_be_damaged(tmp_path: Path) -> None:
    with contextlib.closing(filled_table(path := tmp_path / "table")):
        assert sorted(one.name for one in tmp_path.iterdir()) == ["table", "table-wal"]
        with contextlib.closing(snapshots.Snapshot(path)) as snapshot:
            assert snapshot.read(lambda reader: reader.get(ROWS[0].key)) == ROWS[0]


@pytest.mark.real
def test_a_table_is_not_opened_with_the_index_from_before_another_process_wrote(tmp_path: Path) -> None:
    program = (
        "import sys, pathlib; from laila.replication.storage.table import TableFile;"
        "table = TableFile(pathlib.Path(sys.argv[1])); table.delete(table.get(b'ekey-000')); table.commit()"
    )
    with contextlib.closing(filled_table(path := tmp_path / "table")):
        subprocess.run([sys.executable, "-c", program, path], check=True, timeout=60)
        with contextlib.closing(TableFile(path)) as second:
            assert second.get(b"ekey-000") is None


@pytest.mark.parametrize("size", [0, 1])
def test_a_member_whose_table_was_truncated_is_rebuilt(world: Cluster, size: int) -> None:
    write(world, {b"ekey": b"value"})
    victim = followers(world)[0]
    victim.crash(power=False)
    (victim.disk.metadata / "table").write_bytes(bytes(size))
    victim.start()
    world.until(world.has_converged, "it was not rebuilt")
    assert member(victim).machine.table.get(b"ekey")


@pytest.mark.parametrize("name", ["incoming", "quarantine"])
def test_a_directory_that_is_removed_from_a_running_member_comes_back(world: Cluster, name: str) -> None:
    leader = head(world)
    shutil.rmtree(leader.disk.metadata / name)
    world.pass_time(2)
    assert (leader.disk.metadata / name).is_dir()
    write(world, {b"ekey": LARGE})
    world.until(world.has_converged, "not all have the value")


def test_a_deadline_of_minus_zero_is_stored_as_zero(world: Cluster) -> None:
    """With apsw 3.53, SQLite returns it as 0.0. Every member took its table for damaged."""
    write(world, {b"eanchor": b""}, label=b"label")
    write(world, {b"ekey": b""}, expires=-0.0, anchor=b"label")
    (row,) = world.run_program(lambda: connect(world).get([b"ekey"]))
    assert math.copysign(1, row.expires) == 1


def test_a_watch_gets_a_replaced_value_that_is_damaged_from_another_member(world: Cluster) -> None:
    start = write(world, {b"ekey": b"first"})
    write(world, {b"ekey": LARGE})
    write(world, {b"ekey": b"last"})
    world.until(world.has_converged, "not all have the values")
    rot(world, head(world), LARGE)
    _, change = world.run_program(lambda: connect(world).next_change([b"ekey"], start))
    assert change.row.value == LARGE


def test_a_backup_gets_a_replaced_value_that_is_damaged_from_another_member(world: Cluster) -> None:
    def back_up() -> list[bytes]:
        with connect(world).snapshot() as snapshot:
            programs.put(connect(world), {b"ekey": large_value()})
            rot(world, world.leader(), LARGE)
            return [bytes(row.value) for row in snapshot.rows]

    write(world, {b"ekey": LARGE})
    assert world.run_program(back_up) == [LARGE]


def test_a_page_that_was_written_to_the_wrong_place_is_noticed(tmp_path: Path) -> None:
    filled_table(path := tmp_path / "table").close(merge=True)
    data = path.read_bytes()
    path.write_bytes(data[: -pages.PAGE] + data[-2 * pages.PAGE : -pages.PAGE])
    with contextlib.closing(pages.connect(path)) as database, pytest.raises(pages.PageDamaged):
        database.execute("PRAGMA integrity_check").fetchall()


def test_a_table_that_lacks_a_row_is_not_salvaged(tmp_path: Path) -> None:
    opened = filled_table(path := tmp_path / "table")
    opened.database.execute("DELETE FROM rows WHERE key = ?", (ROWS[5].key,))
    opened.commit()
    opened.close(merge=True)
    assert not snapshots.salvage(path, tmp_path / "salvaged")


@pytest.mark.parametrize("world", [1, 3], indirect=True)
def test_a_damaged_index_hides_no_row_and_costs_no_member(world: Cluster) -> None:
    write(world, {b"eunique": b"first"})
    world.pass_time(5)
    path, ids = head(world).disk.metadata / "table", {one.raft.id for one in world.members()}
    for machine in world.machines.values():
        machine.crash(power=False)
    data = path.read_bytes()
    index_leaves = [
        at for at in range(0, len(data), pages.PAGE) if data[at] == 10
    ]  # the page type, in the file format
    (index,) = [at for at in index_leaves if b"eunique" in data[at : at + pages.PAGE]]
    flip(path, data.index(b"eunique", index) + 1)
    for machine in world.machines.values():
        machine.start()
    batch = Batch()
    batch.require(b"eunique", ABSENT)
    batch.put(b"eunique", Value([b"second"]))
    assert world.run_program(lambda: connect(world).commit(batch)) is None
    world.until(world.has_converged, "the table was not repaired")
    assert read(world, b"eunique") == b"first"
    assert {one.raft.id for one in world.members()} == ids
    assert sum(one.directory.repairs for one in world.members()) == 1


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_member_that_applies_an_entry_differently_is_rebuilt(world: Cluster, role: str) -> None:
    write(world, {b"ekey": b"first"})
    world.until(world.has_converged, "not all have the row")
    victim = head(world) if role == "leader" else followers(world)[0]
    ids, world.invariants.paused = {one.raft.id for one in world.members()}, True
    member(victim).machine.table.database.execute("DELETE FROM rows")  # as if its disk had lost a write
    kept = ids - {member(victim).raft.id}
    write(world, {b"ekey": b"second"}, replace=False)
    world.until(lambda: member(victim).raft.id not in ids and world.has_converged(), "it was not rebuilt")
    assert [one.machine.table.get(b"ekey").value for one in world.members()] == [b"first"] * 3
    assert {one.raft.id for one in world.members()} > kept


def test_verify_reads_the_whole_table(world: Cluster) -> None:
    write(world, {b"ekey": b"value"})
    world.until(world.has_converged, "not all have the row")
    assert world.run_program(admin(world).compare)["ok"]
    member(followers(world)[0]).machine.table.database.execute("DELETE FROM rows")
    assert not world.run_program(admin(world).compare)["ok"]


@pytest.mark.parametrize("field", [b'"member": "', b'"epoch": '])
def test_a_flipped_bit_changes_no_identity(world: Cluster, field: bytes) -> None:
    victim = followers(world)[0]
    identity, path = member(victim).directory.identity, victim.disk.metadata / "member.json"
    victim.crash(power=False)
    flip(path, path.read_bytes().index(field) + len(field))
    victim.start()
    assert member(victim).directory.identity == identity


def test_damaged_values_are_fetched_from_another_member(world: Cluster) -> None:
    write(world, {b"esmall": b"small"})
    write(world, {b"/large.maif": LARGE})
    world.until(world.has_converged, "not all have the values")
    victim, *others = world.machines.values()
    member(victim).machine.table.database.execute("UPDATE rows SET value = x'00' WHERE key = ?", (b"esmall",))
    (victim.disk.root / "large.maif").unlink()
    (victim.disk.root / "large.maif").write_bytes(b"wrong")
    for key in (b"esmall", b"/large.maif"):
        assert world.ask(victim, protocol.Check(ANY, key, 0))[1]
        assert world.ask(victim, protocol.Repair(ANY, key))
        assert world.ask(victim, protocol.Check(ANY, key, 0))[1] == ""
    for machine in (victim, *others):
        rot(world, machine, LARGE)
    assert isinstance(world.ask(victim, protocol.Repair(ANY, b"/large.maif")), NotFound)


@pytest.mark.parametrize("statement", ["UPDATE rows SET revision = 1", "DELETE FROM rows"])
def test_a_scrub_finds_a_damaged_table_and_the_member_is_rebuilt(world: Cluster, statement: str) -> None:
    write(world, {b"ekey": b"value"})
    world.pass_time(5)
    victim = followers(world)[0]
    old_id = member(victim).raft.id
    member(victim).machine.table.database.execute(statement)  # so the pages have right checksums
    assert not world.run_program(lambda: admin(world).scrub())["ok"]
    world.until(lambda: member(victim).raft.id != old_id and world.has_converged(), "it was not rebuilt")
    assert member(victim).machine.table.get(b"ekey") is not None
    assert list(victim.disk.root.glob(".laila/quarantine/*/table"))
