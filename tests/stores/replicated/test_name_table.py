"""Entries, promises and the ballots of artifacts in a directory replica."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import random
import shutil
import sqlite3
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import cycle, product
from pathlib import Path
from typing import Any

import pytest

from laila.artifacts import TrustSet
from laila.errors import ArtifactError, MembershipStale, StorageError
from laila.lab.drivers.linux import disks
from laila.stores.replicated.model.ballots import NEXT
from laila.stores.replicated.model.merkle_tree import NameTree
from laila.stores.replicated.model.replica import RESTORED, Replica
from laila.stores.replicated.model.versions import Suspect, first_ballot
from laila.stores.replicated.storage import entry_storage, name_table, replica_log
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from laila.stores.replicated.storage.entry_storage import MAX_INLINE_SIZE
from laila.stores.replicated.storage.write_ahead_log import DATA
from tests.stores.replicated import test_directory_replica
from tests.stores.replicated.entries import ByKey, EntryAuthor, entry
from tests.stores.replicated.replica_conformance import ReplicaConformance, found, held
from tests.stores.replicated.test_write_ahead_log import (
    Served,
    crashed,
    damaged_copy,
    flipped,
    segments,
    states,
    zeroed,
)
from tests.stores.replicated.timing import override_timeouts
from tests.stores.replicated.versions import ANOTHER, IDENTITY, ME, Author, bytes_of, clear_suspect
from tests.stores.shared.child import Child, run
from tests.stores.shared.mounts import mounted
from tests.stores.shared.test_power_cut import cut, disk  # noqa: F401  # a fixture
from tests.support.effort import amount
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

Opener = Callable[..., DirectoryReplica]
A, B = "entry:a", "entry:b"
PAGE = 4096


@pytest.fixture(autouse=True)
def always_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node logs everything, and a checkpoint comes only when the test asks for it."""
    monkeypatch.setattr(replica_log, "BUSY_THRESHOLD", 0)
    override_timeouts(monkeypatch, log_idle=600.0, close=120.0)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "replica"


@pytest.fixture
def again(path: Path, trust: TrustSet) -> Iterator[Opener]:
    """Opens a directory as another program would."""
    with contextlib.ExitStack() as stack:
        yield lambda at=path, kind=DirectoryReplica: stack.enter_context(contextlib.closing(kind(at, trust)))


@pytest.fixture
def replica(again: Opener) -> DirectoryReplica:
    (replica := again()).set_identity(IDENTITY)
    return replica


@pytest.fixture
def node(replica: DirectoryReplica, again: Opener) -> DirectoryReplica:
    return again(kind=Served)


def table(path: Path | str) -> Path:
    return Path(path, ".laila", "table")


def execute(path: Path | str, statement: str, *values: object) -> list[Any]:
    with contextlib.closing(sqlite3.connect(table(path), isolation_level=None)) as connection:
        return connection.execute(statement, values).fetchall()


# --- the suite for all replicas


class TestEntries(ReplicaConformance):
    """With entries in the table."""

    kind = DirectoryReplica

    # Entries have no signatures, and other rules for names.
    test_what_nobody_trusted_has_signed_is_refused = test_what_nobody_has_signed_is_refused = None
    test_only_valid_certificates_are_stored = test_names_that_are_none_are_refused = None
    # These need a file per name, another process or unprefixed names in the tree. Tests below replace them.
    test_a_version_that_vanished_is_missed = test_an_older_version_that_was_put_back_does_not_count = None
    test_a_version_that_was_restored_on_purpose_is_read = None
    test_processes_that_put_at_once_leave_the_greatest = None
    test_branches_agree_with_stat = test_the_digest_changes_with_every_change = None
    test_one_that_is_rebuilt_takes_versions_and_counts_when_it_is_done = None

    @pytest.fixture(autouse=True)
    def _replicas(self) -> None:
        self.replicas: list[DirectoryReplica] = []

    @pytest.fixture
    def author(self, trust: TrustSet) -> Author:
        return EntryAuthor(ME, trust)

    @pytest.fixture
    def another(self, trust: TrustSet) -> Author:
        return EntryAuthor(ANOTHER, trust)

    def opened(self, place: str, trust: TrustSet) -> Any:
        self.replicas.append(self.kind(place, trust))
        return ByKey(self.replicas[-1])

    def row(self, name: str) -> name_table.NameRow:
        self.replicas[0].checkpoint()
        return self.replicas[0]._storage.table.row(f"entry:{name}")

    def stored(self, place: str, name: str) -> bytes:
        return execute(place, "SELECT data FROM bodies WHERE id = ?", self.row(name).body)[0][0]

    def overwrite(self, place: str, name: str, data: bytes | None) -> None:
        execute(place, "UPDATE bodies SET data = ? WHERE id = ?", data, self.row(name).body)


@pytest.mark.thorough(but=["another_program", "several_versions", "threads_that_put", "older_membership"])
class TestLoggedEntries(TestEntries):
    kind = Served


@pytest.mark.thorough(but=["flipped_bit", "takes_the_place", "threads_that_put"])
class TestEntriesInFiles(TestEntries):
    @pytest.fixture(autouse=True)
    def _all_large(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(entry_storage, "MAX_INLINE_SIZE", 0)

    def stored(self, place: str, name: str) -> bytes:
        return Path(place, ".laila", "values", self.row(name).info.tag.digest).read_bytes()

    def overwrite(self, place: str, name: str, data: bytes | None) -> None:
        Path(place, ".laila", "values", self.row(name).info.tag.digest).write_bytes(data)


# --- both kinds together


def test_the_tree_and_the_counts_cover_files_the_table_and_the_log(node, replica, author) -> None:
    expected, prefixes = {}, ["", *(f"{byte:02x}" for byte in range(256)), "0000"]
    node.promise({"entry:only promised": NEXT}, 0)
    for sequence, count in enumerate((10, 60, 30), 1):
        node.checkpoint()
        copies = [entry(f"a/{key}", sequence, gone=key % 7 == sequence) for key in range(count)]
        copies.insert(3, author.version("doc", sequence))
        assert node.put_many(copies, 0) == [copy.info for copy in copies]
        replica.mark_suspect(A, "as a test")
        replica.clear_suspect(A, None, found(replica, A).mark)
        expected |= {copy.name: copy.info for copy in copies}
        tree, live = NameTree(expected.items()), sorted(name for name in expected if not expected[name].gone)
        for one in (node, replica):
            assert one.branches(prefixes) == list(map(tree.branch, prefixes))
            assert (one.names(0).live, one.count_names()) == (live, (len(live), 0))
            assert one.stat(list(expected), 0) == list(expected.values())
            assert list(map(bytes_of, one.look_up([copy.name for copy in copies], 0))) == list(
                map(bytes_of, copies)
            )


def test_entries_take_little_memory_and_an_idle_replica_unpacks_none(replica, again, monkeypatch) -> None:
    replica.put_many([entry(f"{key:060}", 1, size=10) for key in range(3000)], 0)
    tracemalloc.start()
    try:
        (opened := again()).branches([""])
        assert tracemalloc.get_traced_memory()[0] < 3000 * 300
    finally:
        tracemalloc.stop()
    monkeypatch.delattr(name_table.Heads, "__iter__")
    monkeypatch.delattr(name_table, "_row_in")
    assert (opened.branches([""])[0].count, opened.count_names()) == (3000, (3000, 0))


def test_replaced_entries_leave_nothing_behind(replica, path) -> None:
    large, values = MAX_INLINE_SIZE + 1, path / ".laila" / "values"
    for sequence, size in enumerate((10, large, large, 10, 10, large), 1):
        for copy in (first := entry("a", sequence, size=size), first.under(first.info.tag.ballot + 1)):
            replica.put(copy, 0)
            assert (found(replica, A), held(replica, A)) == (copy.info, bytes_of(copy))
            assert len(list(values.iterdir())) + len(execute(path, "SELECT id FROM bodies")) == 1
    (values / "left by a kill").touch()
    assert dict(replica.scrub())[A].valid
    assert len(list(values.iterdir())) == 1


def test_the_format_changes_with_the_first_record_that_earlier_builds_would_overlook(
    node, path, author
) -> None:
    node.put(author.version("doc", 1), 0)
    assert (found(node, A), (path / ".laila" / "format").read_text()) == (None, "replica 1\n")
    node.promise({"doc": NEXT}, 0)
    assert (path / ".laila" / "format").read_text() == "replica 2\n"


@pytest.mark.parametrize("gone", [False, True])
def test_an_artifact_keeps_its_ballot(replica, again, author, gone) -> None:
    other, first, second = again(), author.version("doc", 1, gone=gone), author.version("doc", 2)
    for copy in (first, first.under(first_ballot(1) + 1), first.under(first_ballot(1) + 2), second):
        assert replica.put(copy, 0) == copy.info
        for one in (replica, other, again()):
            assert one.branches([""])[0].entries == (("doc", copy.info),)
            assert found(one) == one.fetch("doc", 0).info == one.check("doc", 0).found == copy.info


@pytest.mark.parametrize("change", ["put", "logged put", "promise", "membership", "rebuild", "close"])
def test_the_fast_path_sees_every_change_immediately(node, replica, again, author, change) -> None:
    node.put(entry("a", 1), 0)
    wait_until(
        lambda: (
            found(node, A) and not (node._fast._verified[0].unsettled or node._storage.wal._listed.unsettled)
        ),
        timeout=60,
    )
    if change.endswith("put"):
        info = (replica if change == "put" else again(kind=Served)).put(entry("a", 2), 0)
        assert found(node, A) == info
    elif change == "promise":
        replica.promise({A: first_ballot(9)}, 0)
        assert node.put(entry("a", 2), 0).preempted
    elif change == "rebuild":
        replica._records.start_rebuild()
        assert isinstance(found(node, A), Suspect)
        assert node.put(entry("a", 2), 0).preempted
    else:
        replica.learn(author.membership(1)) if change == "membership" else node.close()
        with pytest.raises(MembershipStale if change == "membership" else StorageError):
            found(node, A)


# --- promises


def test_promises_are_listed_in_order_and_a_withdrawn_vote_stays_withdrawn(node, replica, again) -> None:
    node.put_many([entry("a", 1), entry("a has no promise", 1)], 0)
    node.promise({A: first_ballot(2), "doc": 7}, 0)
    assert not found(replica, A).preempted
    replica.adopt_promises({A: first_ballot(2), B: 5, "entry:ä": 6})
    for _ in "before", "after the checkpoint":
        for one in (node, replica, again()):
            assert found(one, A).preempted
            assert one.promises("", 2) == [("doc", 7), (A, first_ballot(2))]
            assert one.promises(A, 9) == [(B, 5), ("entry:ä", 6)]
        node.checkpoint()


def take_ballots(replica: Replica) -> list[int]:
    """Promise and write; return the ballots that were granted."""
    ballots = []
    for _ in range(amount(15, 100)):
        (grant,) = replica.promise({A: NEXT}, 0)
        assert grant.granted
        assert replica.put(entry("b", grant.ballot), 0).sequence >= grant.ballot
        assert replica.fetch(B, 0).info.sequence >= grant.ballot
        ballots.append(grant.ballot)
    return ballots


def take_ballots_in_child(kind: Any, path: Path) -> list[int]:
    with contextlib.closing(kind(path, TrustSet([]))) as replica:
        return take_ballots(replica)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_threads_and_forked_processes_never_get_the_same_ballot(node, replica, path, monkeypatch) -> None:
    override_timeouts(monkeypatch, log_idle=0.005, checkpoint_interval=0.01)
    replica.put(entry("b", 1), 0)
    with ThreadPoolExecutor(3) as threads:
        local = threads.map(take_ballots, (node, node, replica))
        with multiprocessing.get_context("fork").Pool(2) as children:
            forked = children.starmap_async(take_ballots_in_child, [(Served, path), (DirectoryReplica, path)])
            ballots = sorted(ballot for some in (*forked.get(120), *local) for ballot in some)
    assert ballots == list(range(ballots[0], ballots[0] + len(ballots)))
    assert (found(node, B).sequence, replica.identity(), replica.quarantined()) == (ballots[-1], IDENTITY, [])


def test_promises_that_wait_share_one_write(node, monkeypatch) -> None:
    sizes, write, go = [], node._storage.wal._write, threading.Event()
    monkeypatch.setattr(
        node._storage.wal,
        "_write",
        lambda items: sizes.append(len(items[0])) or (go.wait(60) and write(items)),
    )
    with ThreadPoolExecutor(4) as pool:
        grants = [pool.submit(node.promise, {A: 1}, 0)]
        wait_until(lambda: sizes, timeout=60)
        grants += [pool.submit(node.promise, {name: 2}, 0) for name in (A, B, B)]
        wait_until(lambda: len(node._promises._waiting) == 4, timeout=60)
        go.set()
    assert (sum(grant.result()[0].granted for grant in grants), sizes) == (3, [1, 2])


def test_a_damaged_log_loses_no_promise_and_only_the_damaged_entry(node, path, again) -> None:
    node.promise({A: 5}, 0)
    node.put_many([entry("a", 1), entry("b", 1)], 0)
    left = damaged_copy(path, lambda data: flipped(data.index(b"version 1 of b"))(flipped(DATA + 12)(data)))
    for _ in "before", "after the checkpoint":
        assert (again(left).promises("", 9), states(again(left), [A, B])) == ([(A, 5)], "1?")
    assert (segments(left), again(left).identity()) == ([], IDENTITY)


# --- damage

COPIES = [entry(f"key {key:03}", 1, size=100) for key in range(100)]
PROMISES = {copy.name: 7 for copy in COPIES}


@pytest.fixture
def filled(replica: DirectoryReplica, path: Path) -> Path:
    replica.adopt_promises(PROMISES)
    replica.put_many(COPIES, 0)
    return path


def count_suspect(replica: DirectoryReplica) -> int | None:
    """Assert that no answer is wrong. Return how many names are suspect, or None if the replica is being rebuilt."""
    suspect = 0
    for copy in COPIES:
        try:
            assert held(replica, copy.name) == bytes_of(copy)
        except ArtifactError:
            assert isinstance(found(replica, copy.name), Suspect)
            suspect += 1
    replica.put(entry("new", 1), 0)
    if replica.identity().rebuilding:
        return None
    assert dict(replica.promises("", 999)) == PROMISES
    return suspect


def test_damage_anywhere_in_the_table_is_never_mistaken_for_absence(filled, again) -> None:
    data, chance = table(filled).read_bytes(), random.Random(0)  # noqa: S311
    offsets = [*chance.sample(range(120), amount(3, 120)), *chance.sample(range(len(data)), amount(5, 200))]
    pages = chance.sample(range(0, len(data), PAGE), amount(5, len(data) // PAGE))
    offsets += [page + chance.randrange(20) for page in pages for _ in range(amount(1, 5))]
    for at, damage in [*((at, flipped(at)) for at in offsets), *((at, zeroed(at, PAGE)) for at in pages)]:
        table(left := crashed(filled)).write_bytes(damage(data))
        with contextlib.closing(again(left)) as opened:
            assert count_suspect(opened) is not None or at < PAGE, "only the schema has no second copy"
        shutil.rmtree(left)


@pytest.mark.parametrize("copy", ["heads", "spare_heads"])
def test_a_scrub_restores_a_row_from_its_other_copy(filled, replica, again, copy) -> None:
    execute(filled, f"DELETE FROM {copy} WHERE id = 150")  # noqa: S608
    damaged = table(filled).read_bytes()
    assert all(health.valid for _, health in replica.scrub())
    (name,) = replica.quarantined()
    assert (filled / ".laila" / "quarantine" / name).read_bytes() == damaged
    assert (count_suspect(again()), replica.quarantined()) == (0, [name])


def test_a_row_that_is_lost_twice_starts_a_rebuild_which_keeps_the_others(filled, replica, again) -> None:
    for copy in "heads", "spare_heads":
        execute(filled, f"DELETE FROM {copy} WHERE id = 150")  # noqa: S608
    assert not again().promise({COPIES[49].name: 1}, 0)[0].granted
    assert (replica.identity().rebuilding, replica.branches([""])[0].count) == (True, 99)
    assert all(health.valid for _, health in replica.scrub())


LOSSES: dict[str, Callable[[Path], object]] = {
    "deleted": Path.unlink,
    "emptied": lambda file: file.write_bytes(b""),
    "truncated": lambda file: os.truncate(file, 5 * PAGE),
    "a link": lambda file: file.symlink_to(file.rename(file.with_name("elsewhere"))),
}


@pytest.mark.parametrize(
    ("running", "loss"),
    amount([*zip(cycle([True, False]), LOSSES), (False, "deleted")], [*product([False, True], LOSSES)]),
)
def test_a_lost_table_starts_a_rebuild(filled, replica, again, loss, running) -> None:
    LOSSES[loss](table(filled))
    assert count_suspect(replica if running else again()) is None
    replica.put_many(COPIES, 0)
    replica.adopt_promises(PROMISES)
    replica.set_identity(IDENTITY)
    for name in replica.names(0).suspect:
        clear_suspect(replica, None, name)
    assert count_suspect(replica) == count_suspect(again()) == 0


def test_a_backup_without_identity_and_table_is_a_blank_replica(filled, again) -> None:
    table(left := crashed(filled)).unlink()
    (left / ".laila" / "replica.json").unlink()
    again(left).set_identity(IDENTITY)
    assert (again(left).identity(), found(again(left), A)) == (IDENTITY, None)


@pytest.mark.parametrize("on_purpose", [False, True])
def test_an_older_table_that_was_put_back(replica, path, again, on_purpose) -> None:
    replica.put_many([entry("a", 1), entry("c", 1)], 0)
    old = table(path).read_bytes()
    replica.promise({"doc": 9}, 0)
    replica.put_many([entry("a", 2), entry("b", 1)], 0)
    table(path).write_bytes(old)
    if on_purpose:
        again().set_identity(replace(IDENTITY, incarnation=f"{RESTORED}1"))
    for one in (replica, again()):
        assert states(one, [A, B, "entry:c"]) == ("1-1" if on_purpose else "??1")
        assert one.promises("", 9) == ([] if on_purpose else [("doc", 9)])


# --- kills, power cuts and failing disks


@pytest.mark.thorough(but=["logged"])
@pytest.mark.parametrize("what", ["entries", "logged-entries"])
def test_killed_at_every_line_of_a_promise_and_a_put(path: Path, what: str) -> None:
    """The promise, a small and a large entry and a contested artifact are each old or new; new if acknowledged."""
    before, partly = [2] * 4, 0
    for one in test_directory_replica.kills(what, path, amount(25, 150)):
        for old, now in zip(before, one["witness"], strict=True):
            assert now in ((one["number"],) if one["acknowledged"] else (old, one["number"])), one
        partly += 0 < one["witness"].count(one["number"]) < 4
        before = one["witness"]
    assert partly


PROGRAM = f"""{test_directory_replica.PROGRAM}
from tests.stores.replicated.entries import entry
A = "entry:a"
stored = put(replica, entry("a", 1))
"""
FULL = """
subprocess.run(f"cat /dev/zero > {path}/filler", shell=True, capture_output=True)
for call in (lambda: put(replica, entry("a", 2)), lambda: put(replica, entry("a", 2, size=1 << 20)),
             lambda: replica.promise({A: 0}, 0)):
    assert reason(call).startswith("ENOSPC"), reason(call)
assert replica.fetch(A, 0).info == found(A, DirectoryReplica(path / "replica", trust)) == stored
(path / "filler").unlink()
assert put(replica, entry("a", 2)).sequence == 2 and replica.identity() == IDENTITY
"""
READ_ONLY = """
put(replica, entry("bad", 1))
replica.close()
table = path / "replica/.laila/table"
table.write_bytes(table.read_bytes().replace(b"1 of bad", b"1 of BAD"))
subprocess.run(["mount", "-o", "remount,ro", str(path)], check=True)
replica = DirectoryReplica(path / "replica", trust)
for call in (lambda: put(replica, entry("a", 2)), lambda: replica.promise({A: 0}, 0)):
    assert reason(call).startswith("EROFS"), reason(call)
assert {name: health.valid for name, health in replica.scrub()} == {A: True, "entry:bad": False}
assert isinstance(found("entry:bad", replica), Suspect) and replica.count_names() == (1, 1)
assert replica.fetch(A, 0).info == stored
subprocess.run(["mount", "-o", "remount,rw", str(path)], check=True)
assert put(replica, entry("a", 2)).sequence == 2 and replica.quarantined() == []
"""
UNMOUNTED = """
place = path / "mounted"
place.mkdir()
mount = lambda: subprocess.run(["mount", "--bind", str(path / "replica"), str(place)], check=True)
mount()
replica = DirectoryReplica(place, trust)
assert found(A, replica) == stored
subprocess.run(["umount", "--lazy", str(place)], check=True)
for call in (lambda: found(A, replica), lambda: put(replica, entry("a", 2)), lambda: replica.promise({A: 0}, 0)):
    assert reason(call).startswith("ESTALE")
assert list(place.iterdir()) == []
mount()
assert put(replica, entry("a", 2)).sequence == 2 and replica.identity() == IDENTITY
"""


@pytest.mark.parametrize("program", [FULL, READ_ONLY, UNMOUNTED], ids=["full", "read-only", "unmounted"])
def test_a_disk_that_fails_is_reported_and_loses_nothing(program: str, tmp_path: Path) -> None:
    mount = tmp_path / "mount"
    assert run(f"{PROGRAM}{program}print('fine')", mount, before=mounted(mount, "size=4m")) == "fine\n"


WRITER = """
replica = DirectoryReplica(path / "replica", trust, logs=sys.argv[2] == "logged")
for sequence in range(2, 100_000):
    replica.promise({A: 0}, 0)
    copy = entry("a", sequence, size=100_000 if sequence % 7 == 0 else 1000)
    copy.require(trust)
    replica.put(copy, 0)
    if sequence == 50:
        replica.promise({"entry:b": 9}, 0)
        print("acknowledged", flush=True)
        if sys.argv[3] == "waits":
            input()
"""


@pytest.mark.skipif(
    bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
)
@pytest.mark.thorough(but=["direct-waits"])
@pytest.mark.parametrize("then", ["waits", "continues"])
@pytest.mark.parametrize("how", ["direct", "logged"])
def test_what_was_acknowledged_survives_a_power_cut(disk, trust, how, then) -> None:  # noqa: F811  # a fixture
    made, place = disk
    with Child(PROGRAM + WRITER, place, how, then) as child:
        assert child.hear() == "acknowledged"
        cut(made, place, child)
    with contextlib.closing(DirectoryReplica(place / "replica", trust)) as replica:
        assert replica.fetch(A, 0).info.sequence >= 50
        assert (replica.promises(A, 9), replica.identity(), replica.quarantined()) == ([(B, 9)], IDENTITY, [])
