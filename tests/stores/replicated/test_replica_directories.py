"""Directories that are missing, blank, damaged, rolled back, copied or moved; killed writers; changes of members."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import laila
from laila import ReplicatedPool, ReplicatedStore
from laila.errors import (
    BadConfig,
    Corrupt,
    LailaError,
    MixedReplicas,
    NotLeader,
    QuorumLost,
    RolledBack,
    StorageError,
)
from laila.maif import load_maif
from laila.replication import local, timeouts
from laila.system.files import mounts
from tests.stores.replicated.support import artifact, damage, unchanged
from tests.stores.shared.child import run
from tests.support.effort import amount
from tests.support.waiting import wait_until

LARGE = os.urandom(100_000)


@pytest.fixture(autouse=True)
def no_pause_before_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "RETRY", 0.0)


@contextlib.contextmanager
def away(*places: Path) -> Iterator[None]:
    moved = [place.rename(f"{place}-away") for place in places]
    yield
    assert not any(place.exists() for place in places), "nothing may be created in place of a missing disk"
    for place, there in zip(places, moved, strict=True):
        there.rename(place)


def wipe(place: Path) -> None:
    shutil.rmtree(place)
    place.mkdir()


def assert_whole(store: ReplicatedStore, places: list[Path], text: str) -> None:
    assert store.load("plan").texts == [text]
    status = store.admin.status()
    assert status["ok"], status
    assert {member.address for member in store.admin.members()} == set(map(str, places))
    assert store.admin.compare()["ok"]
    assert [load_maif(place / "plan.maif").texts for place in places] == [[text]] * len(places)


def test_a_directory_that_was_away_catches_up(store: ReplicatedStore, places: list[Path]) -> None:
    store.save("forgotten", artifact("gone"))
    for number, place in enumerate(places):  # one of them leads
        with away(place):
            store.save("plan", artifact(str(number), LARGE))
            store.remove("forgotten", missing_ok=True)
            row = store.verify_replicas("plan")[str(place)]
            assert (row["exists"], str(place) in row["error"]) == (False, True)
            with ReplicatedStore(places) as other:
                assert other.load("plan").texts == [str(number)]
        assert_whole(store, places, str(number))
    assert not (places[0] / "forgotten.maif").exists()


def test_programs_that_take_turns_keep_the_logs_short(
    places: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "CHECKPOINT", 3600.0)  # no member stays open for so long
    monkeypatch.setattr(local, "timeouts", SimpleNamespace(**vars(timeouts) | {"CHECKPOINT": 0.0}))
    with ReplicatedPool(places) as one, ReplicatedPool(places) as other:
        one["first"] = marker = os.urandom(100)
        other["k"] = one["k"] = 1
        logs = [log.read_bytes() for log in places[0].parent.glob("?/.laila/log/*")]
        assert logs
        assert not any(marker in log for log in logs)


def test_a_minority_neither_reads_nor_writes(store: ReplicatedStore, places: list[Path]) -> None:
    with away(*places[1:]):
        for call in (
            store.names,
            lambda: store.save("plan", artifact("two")),
            lambda: ReplicatedStore(places),
        ):
            with pytest.raises(QuorumLost) as lost:
                call()
            assert (set(lost.value.reasons), lost.value.executed) == (set(map(str, places[1:])), "no")
    assert_whole(store, places, "one")


def test_a_new_store_needs_all_of_its_directories(tmp_path: Path, places: list[Path]) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(LailaError, match="file/c"):
        ReplicatedStore([*places[:2], tmp_path / "file" / "c"])
    with ReplicatedStore(places) as store:
        assert len(store.admin.members()) == 3


def test_a_creation_that_was_interrupted_before_the_first_entry_is_repeated(
    places: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*arguments: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("laila.replication.raft.core.Raft.found", interrupt)
        ReplicatedStore(places)
    with ReplicatedStore(places) as store:
        assert store.admin.status()["ok"]


def cut_table(place: Path) -> None:
    (place / ".laila/table").write_bytes(b"damaged" * 1000)


@pytest.mark.parametrize(
    "fault",
    [wipe, cut_table, lambda place: shutil.rmtree(place / ".laila/log")],
    ids=["blank", "table", "log"],
)
@pytest.mark.thorough(but=["table"])
def test_members_that_lose_their_data_in_turn_are_rebuilt(
    places: list[Path], fault: Callable[[Path], None]
) -> None:
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one", LARGE))
        ids = {member.id for member in store.admin.members()}
    for place in places:
        fault(place)
        with ReplicatedStore(places) as store:
            assert_whole(store, places, "one")
    with ReplicatedStore(places) as store:
        assert not ids & {member.id for member in store.admin.members()}


def test_a_disk_that_is_exchanged_while_a_program_runs_is_rebuilt(
    store: ReplicatedStore, places: list[Path]
) -> None:
    for place in places:
        wipe(place)
        store.save("plan", artifact(place.name))
        assert_whole(store, places, place.name)


def test_a_blank_disk_does_not_make_a_stale_one_a_majority(
    store: ReplicatedStore, places: list[Path]
) -> None:
    with away(places[0]):
        store.save("plan", artifact("two"))
    store.close()
    wipe(places[1])
    with away(places[2]), pytest.raises(QuorumLost):
        ReplicatedStore(places)
    with ReplicatedStore(places) as store:
        assert_whole(store, places, "two")


def test_damaged_values_are_repaired_by_reads_and_scrubs(store: ReplicatedStore, places: list[Path]) -> None:
    store.save("large", artifact("large", LARGE))
    damage(places[0] / "plan.maif")
    (places[1] / "plan.maif").unlink()
    found = [
        (row["exists"], row["valid"]) for row in map(store.verify_replicas("plan").get, map(str, places))
    ]
    assert found == [(True, False), (False, False), (True, True)]
    for place in places:
        damage(place / "large.maif")
        assert store.load("large").texts == ["large"]
        assert not any(row["lost"] or row["error"] for row in store.admin.scrub()["replicas"].values())
    assert store.admin.scrub()["ok"]
    assert_whole(store, places, "one")
    assert any((places[0] / ".laila/quarantine").iterdir())


def test_a_value_that_is_damaged_everywhere_costs_only_its_name(
    store: ReplicatedStore, places: list[Path]
) -> None:
    store.save("large", artifact("large", LARGE))
    for place in places:
        damage(place / "large.maif")
    with pytest.raises(Corrupt, match="damaged on every replica"):
        store.load("large")
    assert [row["lost"] for row in store.admin.scrub()["replicas"].values()] == [["large.maif"]] * 3
    store.save("large", artifact("again", LARGE))
    assert (store.load("large").texts, store.admin.scrub()["ok"]) == (["again"], True)


def roll_back(place: Path) -> None:
    shutil.rmtree(place)
    shutil.copytree(f"{place}-snapshot", place)


def test_one_rolled_back_directory_loses_nothing(store: ReplicatedStore, places: list[Path]) -> None:
    for place in places:
        shutil.copytree(place, f"{place}-snapshot")
        store.save("plan", artifact(place.name))
        roll_back(place)
        assert_whole(store, places, place.name)


def test_a_watch_with_resync_waits_until_a_rollback_is_accepted(
    places: list[Path], caplog: pytest.LogCaptureFixture
) -> None:
    with laila.ReplicatedPool(places) as pool, ThreadPoolExecutor(1) as executor:
        laila.memorize(laila.constant("old", nickname="w/a"), pool=pool).wait()
        for place in places:
            shutil.copytree(place, f"{place}-snapshot")
        for _ in range(10):
            laila.memorize(laila.constant("lost", nickname="w/a"), pool=pool).wait()
        watch = laila.watch(prefix="w/", resync=True, timeout=30, pool=pool)
        assert next(watch).data == "lost"
        for place in places:
            roll_back(place)
        change = executor.submit(next, watch)
        wait_until(lambda: change.done() or "rolled back" in caplog.text)
        pool.admin.recover()
        assert change.result().data == "old"


def test_an_unanswered_change_of_the_store_may_still_take_effect(
    store: ReplicatedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def to_leader(request: object, deadline: float) -> None:
        raise NotLeader("the answer was lost", executed="maybe")

    monkeypatch.setattr(store.admin._client, "timeout", 0.01)
    monkeypatch.setattr(store.admin._client.transport, "to_leader", to_leader)
    with pytest.raises(QuorumLost, match="may still take effect"):
        store.admin.recover()


def test_a_rollback_of_all_is_refused_until_it_is_accepted(
    store: ReplicatedStore, places: list[Path]
) -> None:
    for place in places:
        shutil.copytree(place, f"{place}-snapshot")
    for number in range(10):
        store.save("plan", artifact(str(number)))
    issued = store.admin.status()["revision"]
    for place in places:
        roll_back(place)
    for call in (lambda: store.load("plan"), lambda: store.remove("plan")):
        with pytest.raises(RolledBack, match="laila replicas recover"):
            call()
    assert store.admin.recover()["survivor"] is None
    assert_whole(store, places, "one")
    assert store.admin.status()["revision"] > issued


def test_recovery_continues_from_the_best_survivor_with_new_revisions(tmp_path: Path) -> None:
    places = [tmp_path / name for name in "abcde"]
    with ReplicatedPool(places) as pool:
        with away(places[0]):
            pool["k"] = "kept"
            with away(places[1]):
                for _ in range(10):
                    pool["k"] = "lost"
                issued = int(pool.get_versioned("k")[1])
                for place in places[2:]:
                    wipe(place)
        with pytest.raises(QuorumLost, match="laila replicas recover"):
            pool.get("k")
        with away(places[4]):
            with pytest.raises(QuorumLost, match="--lost"):
                pool.admin.recover()
            assert pool.admin.recover(lost=[places[4]])["survivor"] == str(places[1])
            assert pool["k"] == "kept"
            pool["k"] = "new"
            assert int(pool.get_versioned("k")[1]) > issued
            assert {member.address for member in pool.admin.members()} == set(map(str, places[:4]))
            assert pool.admin.compare()["ok"]


def test_copies_and_other_stores_are_refused_untouched(
    store: ReplicatedStore, places: list[Path], tmp_path: Path
) -> None:
    store.close()
    copies = [shutil.copytree(place, tmp_path / "copies" / place.name) for place in places]
    ReplicatedStore([tmp_path / "other"]).close()
    (tmp_path / "link").symlink_to(places[0])
    with unchanged(tmp_path):
        for listed in ([copies[0], *places[1:]], copies, [*places[:2], tmp_path / "other"]):
            with pytest.raises(MixedReplicas, match="is a copy of|different stores"):
                ReplicatedStore(listed)
        with pytest.raises(BadConfig, match="same directory"):
            ReplicatedStore([*places[:2], tmp_path / "link"])


@pytest.mark.parametrize("across_disks", [False, True])
def test_directories_may_move(store: ReplicatedStore, places: list[Path], across_disks: bool) -> None:
    store.close()
    moved = [place.with_name(f"new-{place.name}") for place in places]
    for place, there in zip(places, moved, strict=True):
        if across_disks:
            shutil.copytree(place, there)
            shutil.rmtree(place)
        else:
            place.rename(there)
    with ReplicatedStore(moved) as store:
        store.save("plan", artifact("two"))
        assert_whole(store, moved, "two")


def test_the_membership_counts_and_not_the_list(store: ReplicatedStore, places: list[Path]) -> None:
    with ReplicatedStore(places[:1]) as one:
        one.save("plan", artifact("two"))
    assert_whole(store, places, "two")


@pytest.mark.parametrize("kind", [ReplicatedStore, ReplicatedPool])
@pytest.mark.parametrize(
    ("members", "listed"), [("a", "abc"), ("abc", "abcd"), ("abc", "axy"), ("abc", "abx")]
)
def test_a_listed_directory_that_would_get_no_data_is_refused(
    tmp_path: Path, kind: type, members: str, listed: str
) -> None:
    kind([tmp_path / name for name in members]).close()
    (tmp_path / "x").mkdir()
    with pytest.raises(BadConfig, match=f"/{listed[-1]} would get no data.*members set"):
        kind([tmp_path / name for name in listed])


def test_members_change_under_a_running_program(
    store: ReplicatedStore, places: list[Path], tmp_path: Path
) -> None:
    new = [tmp_path / name for name in "def"]
    with ReplicatedStore(places) as operator:
        for wanted in ([*places, new[0]], new[:1], [places[0], *new], new):  # a former member returns
            operator.admin.set_members(wanted)
            store.save("plan", artifact(str(wanted), LARGE))
            assert_whole(store, wanted, str(wanted))
        with away(new[0]):
            assert len(operator.admin.remove_member(new[0])) == 2
        assert len(operator.admin.add_member(places[1])) == 3


def test_an_impossible_change_of_members_changes_nothing(
    store: ReplicatedStore, places: list[Path], tmp_path: Path
) -> None:
    ReplicatedStore([tmp_path / "other"]).close()
    admin = store.admin
    for error, call in [
        (BadConfig, lambda: admin.add_member("laila://127.0.0.1:1/store")),
        (BadConfig, lambda: admin.remove_member(tmp_path / "nobody")),
        (BadConfig, lambda: admin.set_members([])),
        (MixedReplicas, lambda: admin.add_member(tmp_path / "other")),
    ]:
        with pytest.raises(error):
            call()
    with away(places[0]), pytest.raises(QuorumLost, match="would remain"):
        admin.remove_member(places[1])
    assert_whole(store, places, "one")


def test_a_directory_of_an_unknown_format_is_refused_untouched(places: list[Path]) -> None:
    (places[1] / ".laila").mkdir(parents=True)
    (places[1] / ".laila" / "format").write_text("replica 99\n")
    with unchanged(places[1]), pytest.raises(StorageError, match="upgrade laila"):
        ReplicatedStore(places)
    assert not places[0].exists()


def test_a_replica_on_a_network_volume_belongs_to_one_host(
    places: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mount = replace(mounts.mount_of(tmp_path), fstype="nfs4")
    monkeypatch.setattr(mounts, "mount_of", lambda path: mount)
    ReplicatedStore(places).close()
    monkeypatch.setattr(socket, "gethostname", lambda: "another")
    with pytest.raises(LailaError, match="only one host may use a replica"):
        ReplicatedStore(places)
    for place in places:
        (place / ".laila/host").unlink()
    ReplicatedStore(places).close()


KILLED = """
import itertools, os, sys
from laila import ReplicatedStore
from laila.errors import LailaError
from tests.stores.replicated.support import artifact
from tests.support.system_calls import Stopped
base, task, step = sys.argv[1], sys.argv[2], int(sys.argv[3])
CHANGES = {"rename", "replace", "link", "unlink", "mkdir", "pwrite", "pwritev", "write", "fsync", "fdatasync"}

def work():
    with ReplicatedStore(places) as store:
        if task == "members":
            store.admin.set_members(wanted)
        else:
            store.save("plan", artifact(str(at), os.urandom(70_000 * (at % 2))))

for at in itertools.count(1, step):
    places = [f"{base}/{at * (task != 'save')}/{name}" for name in "abc"]
    wanted = [*places[1:], f"{places[0]}-new"] if task == "members" else places
    if task != "create":
        with ReplicatedStore(places) as store:
            store.save("plan", artifact("before"))
    if not (pid := os.fork()):
        stopped = Stopped(work, at, CHANGES)
        os._exit(9 if stopped.call else 1 if stopped.finish() else 0)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, 9), at
    with ReplicatedStore(places[1:] if task == "members" else places) as store:
        texts = store.load("plan").texts if store.exists("plan") else []
        before = [] if task == "create" else ["before"]
        after = before if task == "members" else [str(at)]
        assert texts == after or (code and texts == before), (at, texts)
        store.admin.set_members(wanted)
        for report in (store.admin.compare(), store.admin.scrub()):
            assert report["ok"], (at, report)
    if not code:
        break
print(at)
"""


@pytest.mark.real
@pytest.mark.parametrize(("task", "step"), [("create", 31), ("save", 5), ("members", 23)])
@pytest.mark.thorough(but=["save"])
def test_a_program_that_dies_at_any_write_leaves_a_store_that_works(
    tmp_path: Path, task: str, step: int
) -> None:
    finest = 3 if task == "members" else 1  # that task has 500 writes, and each death takes a second
    assert int(run(KILLED, tmp_path, task, amount(step, finest))) > 2 * step
