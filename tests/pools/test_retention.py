"""Listings, expiry and bounded histories: through links, across processes and in races. See also pool_conformance."""

from __future__ import annotations

import pickle
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import laila
from laila import errors
from laila.codec import Encoded, encode
from laila.entries.call_future import ListingFuture
from laila.macros.defaults import DefaultPolicy
from laila.net.wire.messages import KEYS, pack
from laila.peering.peer import Peer
from laila.pools import FilesystemPool, MemoryPool, Pool, SqlitePool, expiry, manifest_index
from laila.pools.entries import Entry
from tests.support.clock import ManualClock

HOUR = 3600


@pytest.fixture
def pool() -> Iterator[Pool]:
    with laila.Policy() as policy, laila.using(policy):
        yield policy.alpha_pool


@pytest.fixture
def peer(pool: Pool) -> Iterator[Peer]:
    """A proxy for the node that has `pool`."""
    listener = laila.listen("127.0.0.1:0")
    with laila.Policy() as client:
        yield client.peers[client.add_peer(listener.address, listener.secret)]


def two_hours_later(pool: Pool) -> ManualClock:
    clock = pool.backend.clock = ManualClock(time.time() + 2 * HOUR)
    return clock


def memorize_versions(variable: Entry, count: int) -> Entry:
    """Store this version and the following ones, and return the next."""
    for _ in range(count):
        laila.memorize(variable).wait()
        variable = variable.evolve(variable.evolution + 1)
    return variable


def stored_versions(pool: Pool) -> list[int]:
    return sorted(int(key.split("=")[1]) for key in pool.keys(include_index=True) if "@evolution" in key)


# ---- records ----


def test_the_time_of_a_constant_changes_neither_its_digest_nor_its_equality() -> None:
    value = {"a": (1, 2), "b": bytes(100_000)}
    new, old = (
        laila.constant(value, nickname="n"),
        Entry.from_record("n", encode(["constant", "n", 0, value])),
    )
    assert new.content_reference().endswith("=fa3a6ce4c829aea59e0623774e72d26b")  # from a build without times
    assert (new, new.content_reference()) == (old, old.content_reference())
    assert old.creation_timestamp is None
    assert Entry.from_record("n", new.record).creation_timestamp == new.creation_timestamp


@pytest.mark.parametrize("name", ["ttl", "history"])
@pytest.mark.parametrize("value", [-1, "10", float("nan"), 10**11, 0.0])
def test_an_invalid_limit_is_refused(name: str, value: object) -> None:
    with pytest.raises(errors.BadValue, match=f"{name}= takes"):
        laila.variable(1, **{name: value})


# ---- listings ----


def test_a_listing_through_a_link_is_a_list_of_ids_that_prints_as_a_table(peer: Peer, pool: Pool) -> None:
    unnamed = laila.constant(0)
    peer.memorize([laila.constant(2, nickname="x/2"), laila.variable(1, nickname="x/1"), unnamed]).wait()
    keys = peer.keys(prefix="x/").wait()
    assert peer.remember(keys).data == [1, 2]
    assert peer.remember(keys[0]).data == pool[keys[0]] == 1
    assert laila.Manifest({"all": keys}).blueprint == {"all": keys}
    assert repr(keys) == repr(laila.keys(prefix="x/").data) == repr(pickle.loads(pickle.dumps(keys)))  # noqa: S301
    assert [line.split()[0] for line in repr(keys).splitlines()] == ["nickname", "x/1", "x/2"]
    assert peer.keys(prefix=unnamed.global_id[0]).data == []
    with pytest.raises(errors.BadValue, match="prefix= takes"):
        peer.keys(prefix=b"x/")


def test_a_node_answers_during_a_listing(peer: Peer, pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    pool["k"] = 1
    answered, all_keys = threading.Event(), pool.backend.keys
    monkeypatch.setattr(pool.backend, "keys", lambda: answered.wait(30) and all_keys())
    listing = peer.keys(prefix="")
    assert peer.remember("k").data == 1
    answered.set()
    assert listing.data == ["k"]


@pytest.mark.parametrize("kind", [FilesystemPool, SqlitePool])
def test_a_listing_reads_no_payload(
    kind: type[Pool], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights = Encoded(laila.constant(0, nickname="weights").record.head, (bytes(1000),) * 300)
    with kind(tmp_path / "pool") as pool:
        pool.put("k", weights)
        monkeypatch.setattr(pool.backend, "read", None)
        assert [(key.nickname, key.size) for key in pool.keys(prefix="")] == [("weights", weights.nbytes)]


def test_damaged_and_hostile_records_are_listed_and_stay(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path) as pool:
        pool["torn"] = constant = laila.constant(1, ttl=HOUR)
        next(tmp_path.glob("*/torn.rec")).write_bytes(b"LAILA")
        pool.put("cut", Encoded(constant.record.head[:20]))
        pool.put("date", encode(["variable", None, 0, "0001-01-01T00:00", 1]))
        pool.put("time", encode(["constant", None, 0, 1e300, None, 1.0, float("nan"), 1]))
        assert [key.created for key in pool.keys(prefix="")] == [None] * 4
        assert (pool.remove_expired(), len(pool), "torn" in pool) == (0, 4, True)


@pytest.mark.parametrize(
    "answer", [None, ["id"], [["id", [None, 1, 1e300, None]]], [["id", [1, 1, None, None]]]]
)
def test_an_invalid_listing_from_a_peer_is_refused(answer: object) -> None:
    future = ListingFuture(KEYS, (), True)
    future.answered(pack(answer), ())
    with pytest.raises(errors.ProtocolError, match="no valid details"):
        future.wait()


# ---- expiry ----


def test_the_clock_of_the_node_decides(peer: Peer, pool: Pool) -> None:
    pool.expiry.in_background = False
    key = peer.memorize(laila.constant(1, nickname="n", ttl=HOUR)).data
    assert peer.remember(key).data == 1
    two_hours_later(pool)
    for future in (peer.remember(key), peer.remember(["n"]), peer.forget(key)):
        assert isinstance(future.exception, errors.EntryNotFound)
    assert (peer.exists(key).data, peer.keys().data, peer.keys(prefix="").data) == (False, [], [])


@pytest.mark.parametrize("error", [-2 * HOUR, 2 * HOUR], ids=["slow", "fast"])
def test_the_clock_of_a_writer_has_no_say(peer: Peer, pool: Pool, error: float) -> None:
    clock = pool.backend.clock = ManualClock(time.time() - error)
    names = "plain", "conditional", "variable"
    peer.memorize(laila.constant(1, nickname="plain", ttl=HOUR)).wait()
    peer.memorize(laila.constant(2, nickname="conditional", ttl=HOUR), if_absent=True).wait()
    peer.memorize(laila.variable(3, nickname="variable", ttl=HOUR)).wait()
    clock.advance(HOUR - 1)
    assert peer.remember(list(names)).data == [1, 2, 3]
    clock.advance(2)
    assert peer.exists(list(names)).data == [False] * 3


def test_each_memorize_starts_the_time_again(peer: Peer, pool: Pool) -> None:
    clock = pool.backend.clock = ManualClock(time.time())
    entry = laila.constant(1, nickname="n", ttl=HOUR)
    peer.memorize(entry).wait()
    clock.advance(HOUR - 1)
    remembered = peer.remember("n").result
    assert remembered == entry
    peer.memorize(remembered).wait()
    clock.advance(HOUR - 1)
    assert peer.remember("n").data == 1


def test_a_persisted_copy_keeps_its_deadline(pool: Pool) -> None:
    pool.backend.clock = ManualClock(time.time() - 60)
    with DefaultPolicy() as policy:
        policy.memorize(laila.constant(1, nickname="n", ttl=HOUR), pool=pool).wait()
        policy.remember("n", pool=pool, persist=True).wait()
        assert policy.keys(prefix="n").data[0].expires == pool.keys(prefix="n")[0].expires


def test_conditions_and_waits_take_an_expired_entry_for_absent(peer: Peer, pool: Pool) -> None:
    pool.expiry.in_background = False
    peer.memorize(
        [make(5, nickname=make.__name__, ttl=HOUR) for make in (laila.constant, laila.variable)]
    ).wait()
    version = peer.update("constant", abs).version
    peer.update("variable", abs)
    two_hours_later(pool)
    with pytest.raises(errors.DeadlineExceeded):
        peer.wait_for("constant", timeout=0)
    new = laila.constant("new", nickname="constant")
    assert isinstance(peer.memorize(new, if_version=version).exception, errors.ConditionFailed)
    peer.memorize(new, if_absent=True).wait()
    assert (peer.wait_for("constant").data, peer.update("variable", abs, default=0).data) == ("new", 0)


def test_a_later_write_replaces_the_deadline(pool: Pool) -> None:
    clock = pool.backend.clock = ManualClock(time.time())
    for key, ttl in (("longer", 180), ("never", None), ("last", 60)):
        pool[key] = laila.constant(1, ttl=60)
        pool[key] = laila.constant(2, ttl=ttl)
    for left in (["longer", "never"], ["never"]):
        clock.advance(120)
        assert sorted(pool.keys(include_index=True)) == left


def test_a_cached_copy_expires_and_does_not_hide_a_newer_entry(pool: Pool) -> None:
    origin = pool << MemoryPool()
    origin["k"] = laila.constant("old", ttl=HOUR)
    assert pool["k"] == "old"
    origin["k"] = "new"
    two_hours_later(pool)
    assert pool["k"] == "new"


def test_entries_beyond_the_schedule_are_found_by_a_scan(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "MAX_SCHEDULED", 2)
    clock = pool.backend.clock = ManualClock(time.time())
    for number in range(10):
        pool[str(number)] = laila.constant(1, ttl=HOUR if number < 2 else 60)
        assert len(pool.expiry._queue) <= 2
    clock.advance(61)
    assert pool.count() == 2


@pytest.mark.parametrize(("durations", "scans"), [([30, 0, 0], 3), ([30, 30, 0], 2)])
def test_only_repeatedly_slow_scans_delay_the_next(
    pool: Pool, monkeypatch: pytest.MonkeyPatch, durations: list[int], scans: int
) -> None:
    def slow_keys() -> Iterable[str]:
        clock.sleep(next(remaining))
        return all_keys()

    remaining = iter(durations)
    all_keys = pool.backend.keys
    monkeypatch.setattr(pool.backend, "keys", slow_keys)
    monkeypatch.setattr(expiry, "MAX_SCHEDULED", 0)
    clock = pool.backend.clock = ManualClock(time.time())
    for ttl in (60, 120, 180):
        pool[str(ttl)] = laila.constant(1, ttl=ttl)
    clock.advance(200)
    assert pool.count() == 3 - scans


@pytest.mark.parametrize("successor", ["node", "writer", "reader"])
def test_the_entries_of_a_process_that_has_ended_are_reclaimed(successor: str, tmp_path: Path) -> None:
    with SqlitePool(tmp_path / "pool") as pool:
        pool["k"] = laila.constant(1, ttl=HOUR)
    with SqlitePool(tmp_path / "pool") as pool:
        clock = two_hours_later(pool)
        if successor == "node":
            pool.expiry.supervise()
        elif successor == "writer":
            pool["other"] = laila.constant(1, ttl=3 * HOUR)
        else:
            assert "k" not in pool
        clock.advance(0)
        assert "k" not in pool.keys(include_index=True)


@pytest.mark.parametrize(("ttl", "expected"), [(None, 0), (1000 * HOUR, 1)])
def test_an_idle_node_does_not_scan_again(
    ttl: float | None, expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SqlitePool(tmp_path / "pool") as pool:
        clock = pool.backend.clock = ManualClock(time.time())
        pool["k"] = laila.constant(1, ttl=ttl)
        scans, all_keys = [], pool.backend.keys
        monkeypatch.setattr(pool.backend, "keys", lambda: scans.append(1) or all_keys())
        clock.jump(2 * HOUR)
        pool.expiry.supervise()
        clock.advance(4 * expiry.SCAN_INTERVAL)
        assert len(scans) == expected


# ---- the bound of a history ----


def test_a_history_is_bounded_by_default(peer: Peer, pool: Pool) -> None:
    weights = laila.variable(b"", nickname="weights")
    with laila.guarantee:
        for _ in range(100):
            weights.data = bytes(40_000)
            peer.memorize(weights)
    assert stored_versions(pool) == list(range(91, 101))
    assert pool.nbytes() < 12 * 40_000
    assert (peer.forget("weights").data, pool.count()) == (1, 0)


def test_the_bound_stays_with_a_variable_until_it_is_changed(pool: Pool) -> None:
    memorize_versions(laila.variable(0, nickname="v", history=12), 20)
    memorize_versions(laila.remember("v").wait().evolve(20), 1)
    assert stored_versions(pool) == list(range(9, 21))
    memorize_versions(laila.remember("v").wait().evolve(21, history=2), 1)
    assert stored_versions(pool) == [20, 21]


def test_only_an_explicit_history_changes_the_bound(peer: Peer, pool: Pool) -> None:
    memorize_versions(laila.variable(0, nickname="v", history=20), 1)
    peer.memorize(laila.variable("fresh", nickname="v")).wait()
    memorize_versions(laila.remember("v").wait(), 30)
    assert stored_versions(pool) == list(range(10, 30))
    memorize_versions(laila.remember("v").wait().evolve(30, history=10), 1)
    assert stored_versions(pool) == list(range(21, 31))


def test_a_forgotten_variable_leaves_no_bound_behind(pool: Pool) -> None:
    memorize_versions(laila.variable(0, nickname="v", history=20), 1)
    laila.forget("v").wait()
    memorize_versions(laila.variable(0, nickname="v"), 12)
    assert len(stored_versions(pool)) == 10


@pytest.mark.parametrize(("bound", "expected"), [([12], 12), ([], 15)])
def test_an_index_without_a_bound_takes_that_of_its_versions(
    pool: Pool, bound: list[int], expected: int
) -> None:
    for number in range(12):
        header = ["variable", None, number, "2026-01-01T00:00:00.000+00:00", *bound]
        pool.put(f"v@evolution={number}", encode([*header, 0]))
    pool.put("v@index", encode(["constant", None, 0, [[0, 11]], [[0, 11]], [], [0, []]]))
    following = encode(["variable", None, 12, "2026-01-02T00:00:00.000+00:00", True, 0])
    memorize_versions(laila.Entry.from_record("v", following), 3)
    assert len(stored_versions(pool)) == expected


def test_an_early_version_that_is_stored_again_stays(pool: Pool) -> None:
    first = laila.variable(0, nickname="v", history=3)
    memorize_versions(first, 8)
    laila.memorize(first).wait()
    assert stored_versions(pool) == [0, 6, 7]


def test_what_a_dead_writer_left_is_deleted_by_the_next(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(pool, "delete_many", len)
        variable = memorize_versions(laila.variable(0, history=2), 5)
    memorize_versions(variable, 1)
    assert stored_versions(pool) == [4, 5]


def test_concurrent_writers_leak_no_version(tmp_path: Path) -> None:
    versions = [laila.variable(0, history=2)]
    for number in range(1, 60):
        versions.append(versions[-1].evolve(number))
    with SqlitePool(tmp_path / "pool") as pool, ThreadPoolExecutor(6) as threads:
        for part in (versions[:-2], versions[-2:]):
            list(threads.map(lambda one: manifest_index.store(pool, [one.reference], [one.record]), part))
        assert stored_versions(pool) == [58, 59]


def test_a_version_goes_once_no_manifest_names_it(pool: Pool) -> None:
    variable = laila.variable(0, nickname="v", history=1)
    for number in (0, 4):
        variable = memorize_versions(variable, 1)
        laila.Manifest({"v": f"v@evolution={number}"}, nickname="best").memorize().wait()
        variable = memorize_versions(variable, 3)
        assert stored_versions(pool) == [number, number + 3]


def test_a_manifest_that_comes_too_late_for_a_version_is_refused(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    variable = memorize_versions(laila.variable(0, nickname="v", history=1), 1)
    outcomes = []

    def overtaken(keys: list[str]) -> int:
        monkeypatch.undo()
        outcomes.append(laila.Manifest({"v": "v@evolution=0"}, nickname="late").memorize().exception)
        return pool.delete_many(keys)

    monkeypatch.setattr(pool, "delete_many", overtaken)
    memorize_versions(variable, 1)
    assert "left its variable's history" in str(outcomes[0])
    assert not laila.exists("late").data


def test_refused_writes_change_neither_the_history_nor_its_bound(pool: Pool) -> None:
    variable = memorize_versions(laila.variable(0, nickname="v", history=3), 3)
    pool.max_bytes, count = 100_000, pool.count()
    for _ in range(3):
        variable = variable.evolve(bytes(200_000), history=1)
        for refused in (variable, laila.variable(bytes(200_000))):
            assert isinstance(laila.memorize(refused).exception, errors.LimitExceeded)
    assert pool.count() == count
    memorize_versions(variable.evolve(7, history=True), 1)
    assert stored_versions(pool) == [1, 2, 7]
