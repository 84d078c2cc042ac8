"""Conditional writes of both kinds of value, on real directories: competitors, dead writers and changing members."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from laila.artifacts import Artifact, create_maif
from laila.codec import Encoded
from laila.common.clock import Clock
from laila.errors import (
    AlreadyPublished,
    ArtifactNotFound,
    BadConfig,
    BadName,
    Busy,
    LockTimeout,
    MembershipStale,
    OutcomeUnknown,
    QuorumLost,
    ReplicaError,
    StorageError,
)
from laila.pools import MemoryPool, ReplicatedPool
from laila.stores.replicated.model.replica import ANY, Replica
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.register import contention, entry_writes
from laila.stores.replicated.register.edit_lock import EditLock
from laila.stores.replicated.repair import repair
from laila.stores.replicated.store import ReplicatedStore
from tests.support.effort import amount

Open = Callable[..., ReplicatedStore]


@pytest.fixture
def open_store(tmp_path: Path) -> Iterator[Open]:
    """Each store that this opens is a separate client of the same three directories."""
    with contextlib.ExitStack() as stores:
        yield lambda **options: stores.enter_context(
            ReplicatedStore([tmp_path / name for name in "abc"], background=False, **options)
        )


def text(value: str) -> Artifact:
    artifact = create_maif("writer")
    artifact.add_text(value)
    return artifact


def replicas(store: ReplicatedStore) -> list[Replica]:
    return [store._members.replicas.by_id[member.id] for member in store.members]


def overtake(store: ReplicatedStore, competitor: Callable[[], object], *, seen: bool) -> None:
    """Run a competitor during this store's next accept, before or after its proposal has reached the replicas."""
    register = store._register

    def accept(copy: VersionFile, limit: Any) -> None:
        del register.accept
        for replica in replicas(store) if seen else ():
            replica.put(copy, ANY)
        competitor()
        register.accept(copy, limit)

    register.accept = accept


def add(store: ReplicatedStore, value: str) -> None:
    artifact = store.load("list")
    artifact.add_text(value)
    store.save("list", artifact)


def refuse(*arguments: object) -> None:
    raise StorageError("it is offline", reason="EIO")


# -- entries --


def test_entries_and_artifacts_share_replicas_and_not_names(open_store: Open) -> None:
    store = open_store()
    pool, artifact = ReplicatedPool(store), text("signed")
    pool["plan"] = np.arange(50_000)
    store.save("plan", artifact)
    with store.edit("plan"):
        assert (store.names(), pool.keys()) == (["plan"], ["plan"])
    found = ReplicatedPool(open_store())["plan"]
    assert np.array_equal(found, np.arange(50_000))
    assert found.flags.aligned
    with pytest.raises(BadName):
        store.load("entry:plan")
    pool.close()
    assert store.load("plan").texts == ["signed"]


def test_a_pool_refuses_options_that_it_could_not_honour(open_store: Open, tmp_path: Path) -> None:
    with pytest.raises(BadConfig, match="already open"):
        ReplicatedPool(open_store(), timeout=5)
    stale = ReplicatedStore(
        [tmp_path / "x", tmp_path / "y"], write_quorum=1, read_quorum=1, allow_stale_reads=True
    )
    with stale, pytest.raises(ReplicaError, match="quorums that overlap"):
        ReplicatedPool(stale)["key"] = 1


def test_a_version_never_comes_twice(open_store: Open) -> None:
    pool, record, versions = ReplicatedPool(open_store()), Encoded(b"same"), []
    for _ in range(3):
        versions.append(pool.put_if("key", record, None))
        versions.append(pool.put_if("key", record, versions[-1]))
        assert pool.put_if("key", record, versions[0]) is None
        assert pool.delete("key")
    assert [version.partition("-")[0] for version in versions] == ["1", "2", "4", "5", "7", "8"]


def test_clients_that_count_lose_nothing_and_count_nothing_twice(open_store: Open) -> None:
    each = amount(5, 10)

    def count(pool: ReplicatedPool) -> None:
        done = 0
        while done < each:
            record, version = pool.get_versioned("n") or (Encoded(b"0"), None)
            done += pool.put_if("n", Encoded(b"%d" % (int(record.head) + 1)), version) is not None

    pools = [ReplicatedPool(open_store(timeout=120)) for _ in range(3)]
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(count, pools))
    assert pools[0].get("n").head == b"%d" % (3 * each)


@pytest.mark.parametrize("seen", [True, False])
def test_an_overtaken_write_learns_whether_it_took_effect(open_store: Open, seen: bool) -> None:
    mine, other = ReplicatedPool(open_store()), ReplicatedPool(open_store())
    overtake(mine.store, lambda: [other.put("key", Encoded(b"other")) for _ in range(3)], seen=seen)
    assert (mine.put_if("key", Encoded(b"mine"), None) is not None) is seen
    record, version = mine.get_versioned("key")
    assert (record.head, version[0]) == (b"other", "4" if seen else "3")


def test_an_outcome_that_too_many_writers_have_hidden_is_unknown(open_store: Open, monkeypatch) -> None:
    monkeypatch.setattr(entry_writes, "MAX_RECEIPTS", 2)
    mine, *others = (ReplicatedPool(open_store()) for _ in range(3))
    overtake(mine.store, lambda: [other.put("key", Encoded(b"other")) for other in others], seen=True)
    with pytest.raises(OutcomeUnknown, match="read it before"):
        mine.put("key", Encoded(b"mine"))
    assert mine.get("key").head == b"other"


def test_the_receipt_of_an_abandoned_write_is_not_mistaken_for_that_of_the_next(open_store: Open) -> None:
    store, writer = open_store(), entry_writes.WriterId()
    failed, following, other = (
        entry_writes.EntryWrite("entry:key", [b"value"], None, id)
        for id in (writer, writer, entry_writes.WriterId())
    )
    overtake(store, refuse, seen=False)
    with store._call() as limit, pytest.raises(StorageError):
        store._proposer.write("entry:key", failed, limit)
    later = other.successor(failed.proposal.info).info
    assert following.took_effect(following.successor(None).info, later) is False


def test_a_read_completes_a_version_whose_writer_and_competitor_both_died(open_store: Open) -> None:
    store = open_store()
    copy = entry_writes.EntryWrite("entry:key", [b"value"], None, entry_writes.WriterId()).successor(None)
    for replica in replicas(store):
        replica.promise({"entry:key": copy.info.tag.ballot + 1}, ANY)
        assert replica.put(copy, ANY).preempted
    found = store.entries.read("entry:key").info.tag
    assert found.digest == copy.info.tag.digest
    assert found.ballot > copy.info.tag.ballot + 1


@pytest.mark.parametrize("how", ["replaced", "rebuilt"])
def test_promises_outlive_the_members_that_made_them(
    open_store: Open, tmp_path: Path, how: str, monkeypatch
) -> None:
    monkeypatch.setattr(repair, "_PROMISE_PAGE", 2)
    store, ballots = open_store(), {f"entry:{number}": 1 << 30 for number in range(5)}
    for replica in replicas(store)[:2]:
        replica.promise(ballots, ANY)
    late = entry_writes.EntryWrite("entry:4", [b"late"], None, entry_writes.WriterId()).successor(None)
    if how == "replaced":
        store.replace_replica(tmp_path / "a", tmp_path / "d")
    else:
        store.close()
        shutil.rmtree(tmp_path / "a")
        (tmp_path / "a").mkdir()
        store = open_store()
        assert replicas(store)[0].put(late, ANY).preempted
        assert store.repair().rebuilt
    assert dict(replicas(store)[0].promises("", 10)) == ballots
    assert replicas(store)[0].put(late, ANY).preempted


def test_a_new_member_gets_small_entries_in_batches_and_large_ones_too(
    open_store: Open, tmp_path: Path, monkeypatch
) -> None:
    pool, alone, repair_one = ReplicatedPool(open_store()), [], repair._Pass._repair
    pool.put_many([(str(number), Encoded(b"small")) for number in range(70)])
    pool.put("large", Encoded(bytes(100_000)))
    pool.delete("0")
    pool.store.close()
    store = open_store()
    assert store.repair().ok
    monkeypatch.setattr(
        repair._Pass, "_repair", lambda self, one: (alone.append(one.name), repair_one(self, one))
    )
    store.add_replica(tmp_path / "d")
    assert alone == ["entry:large"]
    assert len({replica.branches([""])[0].digest for replica in replicas(store)}) == 1


def test_pools_as_replicas_keep_entries_and_are_rebuilt_after_damage_to_a_promise() -> None:
    places = [MemoryPool() for _ in range(3)]
    with ReplicatedPool(places, background=False) as pool:
        pool["key"] = 1
    places[0].put("replica/store/promise/entry:key", Encoded(b"damaged"))
    with ReplicatedPool(places, background=False) as pool:
        with pytest.raises(StorageError, match="being rebuilt"):
            replicas(pool.store)[0].stat(["entry:key"], ANY)
        assert pool["key"] == 1
        assert pool.store.repair().rebuilt
        assert replicas(pool.store)[0].promises("", 9) == replicas(pool.store)[1].promises("", 9) != []


# -- artifacts --


@pytest.mark.parametrize("later", [1, 3])
@pytest.mark.parametrize("seen", [True, False])
def test_of_two_overlapping_saves_of_a_loaded_artifact_none_is_lost(
    open_store: Open, seen: bool, later: int
) -> None:
    mine, other = open_store(), open_store()
    mine.save("list", text("first"))
    overtake(mine, lambda: [add(other, "other") for _ in range(later)], seen=seen)
    with contextlib.nullcontext() if seen else pytest.raises(AlreadyPublished):
        add(mine, "mine")
    assert open_store().load("list").texts == ["first", *["mine"] * seen, *["other"] * later]


def test_an_overtaken_new_artifact_gets_the_next_number(open_store: Open) -> None:
    mine, other, artifact = open_store(), open_store(), text("mine")
    overtake(mine, lambda: other.save("list", text("other")), seen=False)
    assert mine.save("list", artifact).sequence == artifact.sequence == 2
    assert other.load("list").digest == artifact.digest


def test_a_save_whose_trace_was_replaced_has_an_unknown_outcome(open_store: Open) -> None:
    mine, other = open_store(), open_store()
    mine.save("list", text("first"))
    overtake(mine, lambda: [other.save("list", text("new")) for _ in range(2)], seen=True)
    with pytest.raises(OutcomeUnknown):
        add(mine, "mine")


def test_a_plain_save_does_not_count_as_replaced_by_a_version_that_is_only_proposed(open_store: Open) -> None:
    mine, other = open_store(), open_store()
    mine.save("list", text("first"))
    mine._register.rounds.wait_for_puts("list", 60)
    overtake(mine, lambda: [add(other, "other") for _ in range(2)], seen=False)
    a, b, _ = replicas(mine)

    def read(*arguments: Any, **options: Any) -> VersionFile | None:
        del mine._register.read
        unfinished = text("unfinished")
        unfinished.name_as("list", sequence=4, parent=other.load("list").root)
        a.put(VersionFile.encode("list", unfinished, other._signer, other._trust), ANY)
        b.stat = b.fetch = refuse
        return mine._register.read(*arguments, **options)

    mine._register.read = read
    mine.save("list", text("mine"))
    replicas(other)[0].stat = replicas(other)[0].fetch = refuse
    assert other.load("list").texts in (["mine"], ["unfinished"])


@pytest.mark.parametrize("seen", [True, False])
def test_a_save_that_is_repeated_after_an_error_learns_whether_it_took_effect(
    open_store: Open, seen: bool
) -> None:
    mine, other = open_store(), open_store()
    mine.save("list", text("first"))
    artifact = mine.load("list")
    artifact.add_text("mine")
    overtake(mine, refuse, seen=seen)
    with pytest.raises(StorageError):
        mine.save("list", artifact)
    for _ in range(2):
        add(other, "other")
    try:
        mine.save("list", artifact)
    except AlreadyPublished:
        add(mine, "mine")
    assert other.load("list").texts.count("mine") == 1
    with pytest.raises(AlreadyPublished):
        mine.save("list", artifact)


def test_an_error_that_invites_a_retry_is_not_raised_once_a_version_was_sent(open_store: Open) -> None:
    def change_members() -> None:
        raise MembershipStale("the time ran out while the members changed")

    pool = ReplicatedPool(open_store())
    overtake(pool.store, change_members, seen=True)
    with pytest.raises(OutcomeUnknown):
        pool["key"] = 1
    assert pool["key"] == 1


def test_a_slow_save_that_is_always_overtaken_gives_up(open_store: Open, monkeypatch) -> None:
    class Skipping(Clock):
        skipped = 0

        def now(self) -> float:
            return super().now() + self.skipped

    def compete() -> None:
        other.save("list", text("other"))
        assert clock.skipped < 3000

    def prepare(*arguments: Any) -> Any:
        clock.skipped += 250
        overtake(mine, compete, seen=False)
        return real_prepare(*arguments)

    clock = Skipping()
    mine, other = open_store(timeouts=Timeouts(clock=clock, no_progress=600)), open_store()
    real_prepare, mine._register.prepare = mine._register.prepare, prepare
    monkeypatch.setattr(contention._random, "uniform", min)
    with pytest.raises(Busy, match="nothing was written"):
        mine.save("list", text("mine"))
    assert other.load("list").texts == ["other"]


def test_an_edit_may_save_the_artifact_that_it_creates(open_store: Open) -> None:
    store = open_store()
    with store.edit("list", create=True) as artifact:
        artifact.add_text("first")
        store.save("list", artifact)
        artifact.add_text("second")
    assert store.load("list").texts == ["first", "second"]


@pytest.mark.parametrize("loaded", [True, False])
def test_versions_that_the_store_never_got_leave_no_gap(open_store: Open, loaded: bool) -> None:
    store = open_store()
    store.save("list", text("first"))
    artifact = store.load("list") if loaded else text("first")
    artifact.add_text("failed")
    overtake(store, refuse, seen=False)
    with pytest.raises(StorageError):
        store.save("list", artifact)
    artifact.add_text("added")
    assert store.save("list", artifact).sequence == 2
    artifact.add_text("last")
    store.save("list", artifact)
    assert open_store().load("list").texts == ["first", "failed", "added", "last"]


def test_edits_take_turns(open_store: Open) -> None:
    each = amount(2, 4)

    def count(store: ReplicatedStore) -> None:
        for _ in range(each):
            with store.edit("list", create=True) as artifact:
                artifact.add_text(str(len(artifact.texts)))

    stores = [open_store(timeout=120, timeouts=Timeouts(edit_lease=120)) for _ in range(3)]
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(count, stores))
    assert stores[0].load("list").texts == list(map(str, range(3 * each)))


def test_an_edit_that_raises_or_adds_nothing_saves_nothing(open_store: Open) -> None:
    store = open_store(timeouts=Timeouts(edit_lease=3600))
    with pytest.raises(ArtifactNotFound), store.edit("list"):
        pass
    store.save("list", text("first"))
    with contextlib.suppress(KeyError), store.edit("list") as artifact:
        artifact.add_text("dropped")
        raise KeyError
    with store.edit("list"):
        pass
    assert store.load("list").sequence == 1


@pytest.mark.parametrize("exists", [True, False])
def test_an_edit_that_stops_renewing_is_taken_over_and_cannot_save(open_store: Open, exists: bool) -> None:
    paused, other = (open_store(timeouts=Timeouts(edit_lease=lease)) for lease in (3600, 0.1))
    if exists:
        other.save("list", text("first"))
    editing = paused.edit("list", create=True)
    editing.__enter__().add_text("paused")
    with other.edit("list", create=True) as artifact:
        artifact.add_text("other")
    with pytest.raises(AlreadyPublished):
        editing.__exit__(None, None, None)
    assert other.load("list").texts == [*["first"] * exists, "other"]


def test_the_wait_for_a_live_edit_ends_and_names_its_process(open_store: Open) -> None:
    store = open_store(timeouts=Timeouts(edit_lease=0.2))
    waiter = EditLock(store.entries, "list", 0.1, Timeouts(edit_lease=3600))
    with store.edit("list", create=True), pytest.raises(LockTimeout, match=f"pid {os.getpid()}"), waiter:
        pass


# -- members of an older version --


def test_conditions_are_refused_until_every_member_supports_them(open_store: Open) -> None:
    store = open_store()
    older = replicas(store)[2]
    for state, advice in ((False, "an older version of laila runs"), (None, "has not answered since")):
        older.makes_promises = state
        store.save("list", text("plain"))
        with pytest.raises(ReplicaError, match=advice):
            add(store, "conditional")
        with pytest.raises(ReplicaError, match=advice):
            ReplicatedPool(store)["key"] = 1
    assert not any(replica.promises("", 1) for replica in replicas(store))
    open_store(maintain=list(store.view.where)).status()  # as the nodes do
    later = open_store()
    replicas(later)[2].makes_promises = None
    add(later, "one member is down")
    assert later.load("list").texts == ["plain", "one member is down"]


def test_a_write_without_a_quorum_says_whether_it_was_sent(open_store: Open) -> None:
    pool = ReplicatedPool(open_store())
    for method, sent in (("put_many", True), ("promise", False)):
        for replica in replicas(pool.store)[1:]:
            setattr(replica, method, refuse)
        with pytest.raises(QuorumLost) as lost:
            pool[method] = 1
        assert bool(lost.value.stored or lost.value.maybe) is sent
