"""The verbs name pools, nodes and versions in our spelling and in that of the public LAILA library."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import laila
from laila import errors
from laila.codec import decode, encode
from laila.entries.memory_api import MemoryApi
from laila.macros.defaults import DefaultPolicy, DefaultTCPProtocol
from laila.peering import policy as policies
from laila.peering.peer import Peer
from laila.pools import FilesystemPool, MemoryPool, Pool, manifest_index, variable_index
from laila.pools.ids import MAX_NICKNAMES
from tests.peering.support import FAST, SECRET, node
from tests.support.clock import ManualClock
from tests.support.ports import free_port
from tests.support.waiting import wait_until

Pair = tuple[DefaultPolicy, DefaultPolicy, Peer]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Two linked nodes, of which the first is active, and its proxy of the second."""
    with node("here") as (here, _), node("there") as (there, listener), laila.using(here):
        yield here, there, here.peers[laila.add_peer(f"tcp://127.0.0.1:{listener.bound_port}", SECRET)]


@pytest.fixture(params=["here", "there", "here on disk", "there on disk"])
def place(request: pytest.FixtureRequest, pair: Pair, tmp_path: Path) -> tuple[MemoryApi, Pool]:
    """A node to call, and its default pool."""
    here, there, peer = pair
    owner, called = (here, here) if request.param.startswith("here") else (there, peer)
    if request.param.endswith("disk"):
        owner.memory.alpha_pool = FilesystemPool(tmp_path)
    return called, owner.alpha_pool


# ---- pools and nodes ----


def test_a_pool_is_named_by_nickname_id_or_object(pair: Pair) -> None:
    store = pair[0].memory.pool("store")
    entry = laila.constant(1)
    laila.memorize(entry, pool=store).wait()
    for how in ("pool", "dst_pool", "pool_nickname", "pool_id"):
        for name in ("store", store.global_id, store):
            assert laila.remember(entry, **{how: name}).data == 1
    assert laila.keys(store).data == laila.keys(dst_pool="store").data == [entry.global_id]
    unlisted = MemoryPool()
    laila.memorize(entry, pool=unlisted).wait()
    assert (entry.global_id in unlisted, entry.global_id in laila.alpha_pool) == (True, False)


def test_a_node_is_named_by_id_name_or_object(pair: Pair) -> None:
    here, there, peer = pair
    entry = laila.constant(1)
    laila.memorize(entry, policy=peer).wait()
    assert (entry.global_id in there.alpha_pool, entry.global_id in here.alpha_pool) == (True, False)
    for how in ("policy", "dst_policy", "policy_id"):
        for name in (there.global_id, "there", peer, there):
            assert laila.remember(entry, **{how: name}).data == 1
    with laila.using(peer):
        assert not laila.exists(entry, policy="here").data
    assert laila.forget(entry, policy="there").data == 1


def test_a_policy_of_this_process_is_found_without_a_link_only_if_it_has_been_active(pair: Pair) -> None:
    here, there, _ = pair
    here.communication.remove_peer(there.global_id)
    there._was_active = False
    with pytest.raises(ConnectionError, match="add_peer"):
        laila.remember("x", policy=there.global_id)
    with laila.using(there):
        laila.memorize(laila.constant(1, nickname="x")).wait()
    assert laila.remember("x", policy="there").data == 1  # it has been active now


def test_a_peer_cannot_take_the_calls_for_an_id_by_its_name(pair: Pair) -> None:
    with DefaultPolicy() as absent:
        absent_id = absent.global_id
    with DefaultPolicy(name=absent_id) as other:
        other.communication.add_peer(f"loopback://{pair[0].global_id}", SECRET)
        with pytest.raises(errors.UnknownPeer):
            laila.memorize(laila.constant(1), policy=absent_id)


def test_wrong_names_of_pools_and_nodes(pair: Pair) -> None:
    entry = laila.constant(1)
    with pytest.raises(TypeError, match="nickname or id there"):
        laila.memorize(entry, policy="there", pool=MemoryPool())
    with pytest.raises(errors.BadValue, match="named twice"):
        laila.memorize(entry, pool="a", dst_pool="b")
    with pytest.raises(errors.BadValue, match="policy= takes"):
        laila.memorize(entry, policy=5)
    for verb in (laila.memorize, laila.remember, laila.forget, laila.exists):
        with pytest.raises(TypeError, match="no argument affinity="):
            verb(entry, affinity=1)
    with pytest.raises(TypeError, match="no argument src_pool="):
        laila.forget(entry, src_pool="store")


def test_access_rules_hold_for_a_pool_that_is_named_by_its_id(pair: Pair) -> None:
    _, there, peer = pair
    store = there.memory.pool("store")
    store["k"] = 1
    assert peer.remember("k", pool=store.global_id).data == 1
    there.communication.access.add("deny * store")
    with pytest.raises(errors.AccessDenied):
        peer.remember("k", pool=store.global_id).wait()


def test_addresses_of_peers() -> None:
    with node("there") as (there, listener):
        at = f"127.0.0.1:{listener.port}"
        for uri in (at, f"ws://{at}/", f"loopback://{there.global_id}"):
            with DefaultPolicy() as here:
                assert here.central.communication.add_peer(uri, SECRET) == there.global_id
                assert there.global_id in laila.remote_policies
        for uri, advice in (
            (f"udp://{at}", "tcp://"),
            ("loopback://x", "listens"),
            (SECRET, "and then the secret"),
        ):
            with pytest.raises(errors.BadConfig, match=advice) as caught:
                there.communication.add_peer(uri, at)
            assert SECRET not in str(caught.value)


def test_a_peer_may_leave_during_a_loop_over_the_peers(pair: Pair) -> None:
    here, there, peer = pair
    views = [(table.values(), table.items()) for table in (here.peers, laila.remote_policies)]
    here.communication.remove_peer(there.global_id)
    for values, items in views:
        assert peer in list(values)
        assert (there.global_id, peer) in list(items)


def test_an_assigned_uuid_becomes_the_name_and_never_the_id(pair: Pair) -> None:
    with DefaultPolicy() as named:
        with pytest.warns(UserWarning, match="comes from its key"):
            named.uuid = laila.resolve_global_id("sensor")
        named.central.communication.policy_id = named.central.command.policy_id = named.global_id
        with pytest.raises(errors.BadValue, match="comes from its key"):
            named.central.command.policy_id = named.name
        named.communication.add_peer(f"loopback://{pair[0].global_id}", SECRET)
        entry = laila.constant(1)
        laila.memorize(entry, policy="sensor").wait()
        assert entry.global_id in named.alpha_pool


def test_entries_are_copied_between_nodes_in_both_directions(pair: Pair) -> None:
    here, there, _ = pair
    entries = [laila.constant(np.arange(10_000)), laila.variable(2)]
    ids = laila.memorize(entries, policy="there").data
    with node("far") as (far, _):
        there.communication.add_peer(f"loopback://{far.global_id}", SECRET)
        assert list(laila.memorize(ids, src_policy="there", dst_policy="far", dst_pool="store")) == ids
        assert far.remember(ids, pool="store").wait() == entries
        laila.forget(ids, policy="there").wait()
        back = laila.remember(
            ids[0], src_policy="there", src_pool="store", dst_policy="far", dst_pool="store"
        )
        assert (back.data, there.keys("store").data, here.keys().data) == (ids[0], ids[:1], [])
    with pytest.raises(errors.EntryNotFound), laila.guarantee:
        laila.memorize("missing", src_pool="store")


# ---- what a call gives ----


def test_wait_and_await_give_the_entry_and_data_the_value(place: tuple[MemoryApi, Pool]) -> None:
    called, entry = place[0], laila.constant([1], nickname="one")
    assert called.memorize(entry).wait() == entry.global_id

    async def awaited() -> object:
        return await called.remember([entry])

    future = called.remember(entry)
    assert (future.wait(60), future.data, asyncio.run(awaited())) == (entry, [1], [entry])
    assert laila.runtime.result(future) == laila.runtime.wait(future) == entry
    assert id(future) in policy_of(called).future_bank


def policy_of(called: MemoryApi) -> DefaultPolicy:
    return next(policy for policy in laila.local_policies.values() if policy.owns(called))


def test_a_change_of_the_value_changes_neither_the_entry_nor_the_pool(place: tuple[MemoryApi, Pool]) -> None:
    called = place[0]
    future = called.remember(called.memorize(laila.constant(np.zeros(100_000))).data)
    entry = future.wait()
    future.data[0] = 1
    assert entry.data[0] == future.wait().data[0] == called.remember(entry).data[0] == 0


def test_an_asynchronous_guarantee_does_not_ask_for_entries(pair: Pair) -> None:
    key = laila.memorize(laila.constant(np.zeros(100_000))).data

    async def work() -> None:
        async with laila.guarantee_async:
            laila.remember(key).data[0] = 1

    asyncio.run(work())


def test_a_string_that_is_not_an_id_is_a_nickname(place: tuple[MemoryApi, Pool]) -> None:
    called, pool = place
    entry = laila.constant(np.arange(500_000), nickname="weights")
    called.memorize(entry)  # the next call keeps its order, although it names the entry otherwise
    for text in ("weights", "ENTRY:weights", f"LAILA:ENTRY:{entry.global_id}"):
        assert called.remember(text).wait() == entry
        assert laila.resolve_global_id(text) == entry.global_id
    pool["weights"] = "an id comes first"
    assert called.remember("weights").data == "an id comes first"
    assert [called.forget("weights").data for _ in range(2)] == [1, 1]
    assert not called.exists("weights").data


def test_of_two_entries_with_one_id_the_last_is_stored(place: tuple[MemoryApi, Pool]) -> None:
    """A call with two entries is no part of a group commit, which takes one entry of each call."""
    called, pool = place
    called.memorize([laila.constant(n, global_id="user@host") for n in (1, 2)]).wait()
    assert pool["user@host"] == 2


# ---- the history of variables ----


def test_a_variable_keeps_its_versions(place: tuple[MemoryApi, Pool]) -> None:
    called, pool = place
    variable = laila.variable(0, nickname="v")
    assert called.memorize(variable).data == variable.global_id
    for value in (10, 20, 30):
        variable.data = "replaced before it is stored"
        variable.data = value
        assert variable.locally_modified
        called.memorize(variable)
    assert (called.memorize([variable]).data, variable.locally_modified) == ([variable.global_id], False)
    assert [called.remember(nickname="v", evolution=n).data for n in (0, 1, 3, -1, -4)] == [0, 10, 30, 30, 0]
    assert called.remember("v").wait() == called.remember("ENTRY:v@evolution=3").wait() == variable
    assert called.exists(["v@evolution=4", "v@evolution=-5", "v@evolution=-0"]).data == [False] * 3
    assert called.keys().data == pool.keys() == [variable.global_id]
    assert len(pool.keys(include_index=True)) == 6
    assert pool.index.latest(variable.global_id) == variable.reference
    assert called.forget(variable, evolution=2).data == 1
    assert decode(pool.get(f"{variable.global_id}@index"))[4] == [[0, 1], [3, 3]]
    assert called.remember("v@evolution=-2").data == 10
    assert (called.forget(nickname="v").data, pool.count()) == (1, 0)


def test_a_version_is_found_by_its_timestamp(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    for number, seconds in enumerate((86400.25, 86401.5)):
        with monkeypatch.context() as patch:
            patch.setattr("laila.pools.entries.SYSTEM", ManualClock(seconds))
            variable = laila.variable(0, nickname="v") if not number else laila.remember("v").wait().evolve(1)
        laila.memorize(variable).wait()
    found = laila.remember("v@creation_timestamp=1970-01-02T00:00:00.250+00:00").wait()
    assert (found.data, found.creation_timestamp) == (0, "1970-01-02T00:00:00.250+00:00")
    assert not laila.exists("v@creation_timestamp=1970-01-02T00:00:00.251+00:00").data


def test_a_variable_without_history_is_one_record(pair: Pair) -> None:
    laila.memorize(laila.variable(0, nickname="v", history=False)).wait()
    later = laila.remember("v").wait().evolve(1)
    laila.memorize(later).wait()
    assert (laila.alpha_pool.count(), later.reference) == (1, later.global_id)


def test_an_old_version_that_is_kept_does_not_replace_the_latest(pair: Pair) -> None:
    first = laila.variable("first", nickname="v")
    laila.memorize([first, first.evolve("second")], policy="there").wait()
    laila.remember("v", policy="there", persist=True).wait()
    laila.remember("v@evolution=-2", policy="there", persist=True).wait()
    assert [laila.remember(text).data for text in ("v", "v@evolution=0")] == ["second", "first"]
    laila.forget("v").wait()
    assert laila.alpha_pool.count() == 0


def test_a_copy_of_a_variable_has_the_versions_that_are_named(place: tuple[MemoryApi, Pool]) -> None:
    called, pool = place
    first = laila.variable("first", global_id=f"LAILA:ENTRY:{laila.resolve_global_id('v')}")
    laila.memorize([first, first.evolve("second")], pool="store").wait()
    for text in ("v", "v@evolution=0"):
        laila.memorize(text, src_pool="store", policy=called).wait()
    assert called.remember(["v", "v@evolution=-2"]).data == ["second", "first"]
    with pytest.raises(errors.BadValue, match="index of versions"):
        laila.memorize("v@index", src_pool="store", policy=called).wait()
    pool.delete(first.global_id)
    called.forget("v").wait()  # only its history is left
    assert pool.count() == 0


def test_a_call_works_on_a_bounded_number_of_versions(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(variable_index, "MAX_PER_CALL", 100)
    pool = pair[1].alpha_pool
    pool["v@evolution=5000"] = "highest"
    pool.put("v@index", encode(["constant", None, 0, [[0, 5000]], [], [], [None, []]]))
    assert pair[2].remember("v@evolution=-1").data == "highest"
    for future in (pair[2].exists("v@evolution=-2"), pair[2].forget("v")):
        with pytest.raises(errors.LimitExceeded, match="name fewer variables"):
            future.wait()
    assert pool.count() == 2


def test_a_pool_in_front_sees_versions_that_are_stored_later(pair: Pair) -> None:
    back = laila.alpha_pool << MemoryPool()
    variable = laila.variable(0, nickname="v")
    for value in (1, 2):
        variable.data = value
        laila.memorize(variable, pool=back).wait()
        assert laila.remember("v@evolution=-1").data == value


def test_no_version_of_two_writers_is_lost_from_the_index(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = MemoryPool()
    swap = pool.backend.swap
    versions = list(
        itertools.accumulate(range(5), laila.Entry.evolve, initial=laila.variable(0, global_id="v"))
    )

    def overtaken(*arguments: object) -> bool:
        monkeypatch.undo()
        manifest_index.store(pool, ["v@evolution=5"], [versions[5].record])
        return swap(*arguments)

    monkeypatch.setattr(pool.backend, "swap", overtaken)
    manifest_index.store(pool, ["v@evolution=1"], [versions[1].record])
    assert pool.index.candidates("v") == ["v@evolution=1", "v@evolution=5"]


@pytest.mark.parametrize(
    "ranges", ["text", [[1]], [[2, 1]], [[0.0, 1]], [[0, variable_index.MAX_VERSIONS]], None]
)
def test_a_damaged_index_says_how_to_go_on(pair: Pair, ranges: object) -> None:
    laila.alpha_pool["v"] = 1
    laila.alpha_pool.put("v@index", encode(["constant", None, 0, ranges]))
    with pytest.raises(errors.Corrupt, match="forget 'v@index'"):
        laila.forget("v").wait()
    assert [laila.forget(key).data for key in ("v@index", "v")] == [1, 1]


# ---- manifests ----


def test_a_manifest_stores_fetches_and_removes_a_tree(place: tuple[MemoryApi, Pool]) -> None:
    called, pool = place
    step = laila.variable(1)
    manifest = laila.manifest(
        {"layers": [laila.constant(np.zeros(100_000))], "step": step}, nickname="checkpoint"
    )
    first = step.content_reference()
    step.data = 2
    assert manifest.realized["step"].data == 1
    assert manifest.memorize(policy=called).data == manifest.global_id
    called.memorize(step).wait()

    loaded = laila.manifest(
        called.remember(laila.manifest(nickname="checkpoint").global_id).data, nickname="checkpoint"
    )
    assert (loaded, list(loaded), len(loaded), loaded.scopes) == (manifest, list(manifest), 2, ["MANIFEST"])
    assert dict(loaded.items()) == loaded.blueprint == {"layers": [next(iter(manifest))], "step": first}
    loaded.remember(policy=called).data[0][0] = 7
    assert (loaded.realized["layers"][0].data[0], loaded.realized["step"].data) == (0, 1)
    loaded.forget(policy=called).wait()
    assert pool.keys() == [step.global_id]


def test_each_checkpoint_keeps_its_version_of_a_variable(place: tuple[MemoryApi, Pool]) -> None:
    called, weights = place[0], laila.variable(0, nickname="weights")
    called.memorize(weights).wait()
    checkpoints = []
    for step in (1, 2):
        weights.data = step
        checkpoints.append(laila.manifest({"weights": weights}))
        checkpoints[-1].realized["weights"].data = "changes no manifest"
        checkpoints[-1].memorize(policy=called).wait()
    assert [one.remember(policy=called).data for one in checkpoints] == [[1], [2]]
    assert called.remember(["weights", "weights@evolution=-1"]).data == [0, 2]


def test_manifests_are_copied_and_forgotten_whole(pair: Pair) -> None:
    source, pushed, pulled = MemoryPool(), MemoryPool(), MemoryPool()
    both = [laila.manifest({"value": laila.constant(number)}) for number in (1, 2)]
    laila.memorize(both, pool=source).wait()
    laila.memorize(both, src_pool=source, dst_pool=pushed).wait()
    for one in both:
        laila.remember(one, src_pool=pulled, dst_pool=source).wait()
    assert sorted(source) == sorted(pushed) == sorted(pulled)
    with pytest.raises(errors.BadValue, match="no versions"):
        laila.forget(both[0], evolution=0, pool=source)
    assert (laila.forget(both, pool=source).data, source.keys()) == (4, [])


def test_a_manifest_refuses_entries_that_would_replace_each_other() -> None:
    first, second = (laila.constant(number, nickname="weight") for number in (1, 2))
    for other in (second, laila.manifest({"inner": second})):
        with pytest.raises(errors.BadValue, match="two different entries"):
            laila.manifest({"a": first, "b": other})
    with pytest.raises(errors.BadValue, match="same nickname"):
        laila.manifest({"a": first}, nickname="weight")
    assert len(laila.manifest({"a": first, "b": laila.constant(1, nickname="weight")})) == 2


def test_mistakes_with_manifests(pair: Pair) -> None:
    with pytest.raises(errors.BadValue, match=r"not int: wrap it"):
        laila.manifest({"a": 1})
    with pytest.raises(errors.BadValue, match="load its blueprint first"):
        laila.manifest(nickname="stored").memorize()


# ---- mistakes ----


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"a": 1}, "not dict: wrap it"),
        ([1, 2], "not list: wrap it"),
        (b"abc", "not bytes: wrap it"),
        (np.zeros((2, 2)), "not ndarray: wrap it"),
        (np.array(1), "not ndarray: wrap it"),
        ([laila.constant(1), 2], "not int: wrap it"),
        ({"a": laila.constant(1)}, "laila.manifest"),
    ],
)
def test_a_value_in_place_of_an_entry(pair: Pair, value: object, message: str) -> None:
    with pytest.raises(errors.BadValue, match=message):
        laila.memorize(value)


def test_an_unknown_nickname_is_named(place: tuple[MemoryApi, Pool]) -> None:
    for verb in (place[0].remember, place[0].forget):
        for nickname in ("lost", ["lost"], iter(["lost"])):
            with pytest.raises(RuntimeError, match="no entry with the nickname 'lost'"):
                verb(nickname=nickname).wait()


def test_a_miss_in_the_own_process_names_policy_and_the_version(pair: Pair) -> None:
    with pytest.raises(errors.EntryNotFound, match="'v' in the version 9 .* policy= asks a peer"):
        laila.remember(nickname="v", evolution=9).wait()
    assert "policy=" not in str(laila.remember("v", policy="there").exception)


def test_a_secret_with_its_line_break() -> None:
    with pytest.raises(errors.WeakSecret, match=r"\.strip\(\)"):
        DefaultTCPProtocol(peer_secret_key=f"{SECRET}\n")


def test_a_peer_that_came_back_with_a_new_id_is_named_and_found_by_its_name() -> None:
    port = free_port()
    with DefaultPolicy(limits=FAST) as here:
        with node("there", port=port):
            old = here.peers[here.communication.add_peer(f"127.0.0.1:{port}", SECRET)]
        wait_until(lambda: not old.connected)
        with node("there", port=port) as (new, _):
            wait_until(lambda: here.communication.is_connected(new.global_id))
            assert f"has the new id {new.global_id}" in str(old.keys().exception)
            assert here.keys(policy="there").data == []


def test_a_thread_that_began_inside_using_is_told_once(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    def careful() -> None:
        with laila.using(pair[2]):
            laila.keys().wait()

    with laila.using(pair[2]), caplog.at_level(logging.WARNING, "laila"):
        for name, work in (
            ("careful", careful),
            ("careless", lambda: [laila.keys().wait() for _ in range(2)]),
        ):
            thread = threading.Thread(target=work, name=name)
            thread.start()
            thread.join()
    (logged,) = (text for text in caplog.messages if "laila.using" in text)
    assert "the thread careless began during `with laila.using" in logged


def test_after_terminate_a_new_memory_says_so(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"_policies": [], "_active": None, "_reset_reason": ""}.items():
        monkeypatch.setattr(policies, name, value)  # the policies of other tests stay open
    for begin_anew, count in ((DefaultPolicy, 0), (lambda: laila.memory, 0), (lambda: None, 1)):
        DefaultPolicy()
        laila.terminate()
        begin_anew()
        assert laila.keys().data == laila.keys().data == []
        assert caplog.text.count("laila.terminate() has closed the earlier one") == count
    laila.terminate()


def test_after_terminate_no_memory_takes_the_place_of_a_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"_policies": [], "_active": None, "_reset_reason": "", "_was_outside": False}.items():
        monkeypatch.setattr(policies, name, value)
    DefaultPolicy().memory.alpha_pool = laila.pools.SqlitePool(tmp_path / "pool")
    laila.terminate()
    with pytest.raises(errors.Closed, match=r"create a laila\.Policy"):
        laila.memorize(laila.constant(1)).wait()
    with DefaultPolicy():
        assert laila.keys().data == []


def test_a_forked_child_is_told_why_it_has_no_peers(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    here, _, peer = pair
    if not (child := os.fork()):
        try:
            signal.alarm(120)  # another thread may have held a lock of a library
            logged = [str(one.keys().exception) for one in (here, peer)]
            thread = threading.Thread(target=lambda: laila.peers)  # outside the block of `using`
            thread.start()
            thread.join()
            os._exit(sum("this process was forked" in text for text in (*logged, caplog.text)))
        finally:
            os._exit(99)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3


def test_a_list_that_is_too_long_for_nicknames_says_so() -> None:
    with node("here") as (here, _):
        here.memorize(laila.constant(1, nickname="one")).wait()
        assert not any(here.exists(["absent"] * (MAX_NICKNAMES + 1)).data)
        for verb in (here.remember, here.exists, here.forget):
            with pytest.raises(errors.LimitExceeded, match="takes only ids, so split"):
                verb(["one"] * (MAX_NICKNAMES + 1)).wait()
