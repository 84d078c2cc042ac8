"""A manifest gives what was memorized in it, whatever happens to other manifests and to the ids of its entries."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import laila
from laila import errors
from laila.entries.memory_api import MemoryApi
from laila.pools import FilesystemPool, MemoryPool, Pool, SqlitePool, manifest_index
from laila.pools.entries import payload
from tests.peering.support import SECRET, node
from tests.support.clock import HastyClock
from tests.support.waiting import wait_until

CHOSEN_UUID = "0b7e7dee-87b0-4c3a-9d5e-3c1f6a2b8e41"
ENTRIES: dict[str, Callable[[Any], laila.Entry]] = {
    "constant": laila.constant,
    "named constant": lambda data: laila.constant(data, nickname="w"),
    "constant with an id": lambda data: laila.constant(data, global_id="w"),
    "constant with a UUID": lambda data: laila.constant(data, global_id=CHOSEN_UUID),
    "variable": lambda data: laila.variable(data, nickname="w"),
    "variable without history": lambda data: laila.variable(data, nickname="w", history=False),
}
each_kind = pytest.mark.parametrize("make", ENTRIES.values(), ids=ENTRIES)


@pytest.fixture(scope="module")
def nodes() -> Iterator[dict[str, tuple[MemoryApi, Pool]]]:
    with node("here") as (here, _), node("there") as (there, listener):
        with laila.using(here):
            peer = here.peers[laila.add_peer(f"tcp://127.0.0.1:{listener.bound_port}", SECRET)]
        yield {"local": (here, here.alpha_pool), "link": (peer, there.alpha_pool)}


@pytest.fixture(params=["local", "link"])
def pool(request: pytest.FixtureRequest, nodes: dict[str, tuple[MemoryApi, Pool]]) -> Iterator[Pool]:
    """The empty default pool of the active policy or peer."""
    active, pool = nodes[request.param]
    pool.empty()
    with laila.using(active):
        yield pool


@pytest.fixture
def local(nodes: dict[str, tuple[MemoryApi, Pool]]) -> Iterator[None]:
    with laila.using(nodes["local"][0]):
        yield


def save(name: str | None, pool: Pool | None = None, **leaves: Any) -> laila.Manifest:
    manifest = laila.manifest(leaves, nickname=name)
    manifest.memorize(pool=pool).wait()
    return manifest


def reopened(name: str, pool: Pool | None = None) -> laila.Manifest:
    return laila.manifest(laila.remember(name, pool=pool).data, nickname=name)


def load(name: str, pool: Pool | None = None) -> dict[str, Any]:
    manifest = reopened(name, pool)
    manifest.remember(pool=pool).wait()
    return {key: entry.data for key, entry in manifest.realized.items()}


def leftovers(pool: Pool) -> list[str]:
    return [key for key in pool.keys(include_index=True) if not key.endswith("@index")]


@each_kind
def test_a_shared_entry_is_stored_once_and_goes_with_the_last_manifest(pool: Pool, make: Any) -> None:
    shared = make(np.arange(100_000))
    save("first", shared=shared, own=laila.constant(1))
    size = pool.nbytes()
    save("second", shared=shared, own=laila.constant(2))
    assert pool.nbytes() < size + 10_000
    reopened("first").forget().wait()
    assert not laila.exists("first").data
    assert (load("second")["shared"][-1], load("second")["own"]) == (99_999, 2)
    assert laila.remember(shared.reference).data[-1] == 99_999
    reopened("second").forget().wait()
    assert leftovers(pool) == []


@each_kind
def test_other_content_under_the_same_id_changes_no_manifest(pool: Pool, make: Any) -> None:
    save("first", w=make(1))
    save("second", w=make(2))
    laila.memorize(latest := make(3)).wait()
    assert (load("first"), load("second"), laila.remember(latest).data) == ({"w": 1}, {"w": 2}, 3)
    laila.forget(latest).wait()
    reopened("second").forget().wait()
    assert load("first") == {"w": 1}


def test_a_resumed_run_changes_no_earlier_checkpoint(pool: Pool) -> None:
    weights = laila.variable("start", nickname="w")
    save("start", w=weights)
    save("best", w=weights.evolve("best"))
    start = reopened("start")
    start.remember().wait()
    save("retry", w=start.realized["w"].evolve("diverged"))
    assert [load(name)["w"] for name in ("start", "best", "retry")] == ["start", "best", "diverged"]


def test_a_random_id_that_is_used_again_gives_an_error(pool: Pool) -> None:
    manifest = save("first", w=(entry := laila.constant(1)))
    laila.memorize(laila.constant(2, global_id=entry.global_id)).wait()
    for read in (
        lambda: load("first"),
        lambda: manifest.remember().data,
        lambda: laila.remember(manifest["w"]).data,
    ):
        with pytest.raises(errors.EntryNotFound, match="does not match"):
            read()


@each_kind
def test_a_manifest_made_of_another_blueprint_keeps_its_entries(pool: Pool, make: Any) -> None:
    first = save("first", w=make(1), head=laila.constant(1))
    save("second", w=first["w"], head=laila.constant(2))
    first.forget().wait()
    assert load("second") == {"w": 1, "head": 2}
    with pytest.raises(errors.EntryNotFound, match="this pool does not have"):
        save("third", head=first["head"])
    reopened("second").forget().wait()
    assert leftovers(pool) == []


@pytest.mark.parametrize("together", [False, True])
def test_a_version_that_a_manifest_names_by_its_number_is_not_replaced(pool: Pool, together: bool) -> None:
    start = laila.variable("start", nickname="w")
    best = start.evolve("best")
    manifests = [
        laila.manifest({"w": leaf}, nickname=name)
        for name, leaf in (("a", best.reference), ("b", "w@evolution=1"))
    ]
    for call in [[best, *manifests]] if together else [best, *manifests]:
        laila.memorize(call).wait()
    for manifest in manifests:
        assert load(manifest.nickname or "") == {"w": "best"}
        laila.memorize(best).wait()
        with pytest.raises(errors.Immutable, match="a manifest names the version"):
            laila.memorize(start.evolve("diverged")).wait()
        manifest.forget().wait()
    laila.memorize(start.evolve("diverged")).wait()


def test_a_blueprint_of_an_earlier_build_is_read_and_forgotten(pool: Pool) -> None:
    shared, own = laila.constant("shared"), laila.variable("own", nickname="w")
    blueprint = laila.constant({"shared": shared.global_id, "own": own.reference}, nickname="old")
    laila.memorize([shared, own, blueprint]).wait()
    save("new", shared=shared)
    assert load("old") == {"shared": "shared", "own": "own"}
    reopened("old").forget().wait()
    assert (load("new"), laila.exists(own.reference).data) == ({"shared": "shared"}, False)


def test_a_manifest_that_is_replaced_or_forgotten_by_name_leaves_no_hidden_copies(pool: Pool) -> None:
    save("kept", w=laila.constant(0, nickname="w"))
    save("latest", w=laila.constant(0, nickname="w"))
    for number in (1, 2):
        save("latest", w=laila.constant(number, nickname="w"))
        assert (load("latest"), load("kept")) == ({"w": number}, {"w": 0})
        assert sum("@manifest_copy" in key for key in leftovers(pool)) == 2
    laila.forget(["latest", "kept"]).wait()
    assert leftovers(pool) == [laila.resolve_global_id("w")]


@pytest.mark.parametrize("name", ["inner", None])
@pytest.mark.parametrize("first", ["inner", "inner by id", "outer", "outer of ids"])
def test_a_manifest_and_one_inside_it_are_forgotten_separately(
    pool: Pool, name: str | None, first: str
) -> None:
    inner = laila.manifest({"w": laila.constant(1, nickname="w")}, nickname=name)
    outer = save("outer", inner=inner)
    if first == "outer of ids":
        reopened("outer").memorize().wait()
    laila.forget({"outer": outer, "inner by id": inner.global_id}.get(first, inner)).wait()
    blueprint = laila.remember(inner.global_id).data if first == "outer" else load("outer")["inner"]
    assert laila.manifest(blueprint).remember().data == [1]
    laila.forget([inner, outer], missing_ok=True).wait()
    assert leftovers(pool) == []


def test_the_entries_of_a_manifest_are_listed_by_name(pool: Pool) -> None:
    save("first", w=laila.constant(1, nickname="weights"))
    assert [key.nickname for key in laila.keys(prefix="w").data] == ["weights"]


def test_forgetting_twice_does_not_touch_the_variable(pool: Pool) -> None:
    weights = laila.variable(0, nickname="w")
    manifest = save("first", w=weights)
    laila.memorize(weights.evolve(1)).wait()
    assert [manifest.forget(missing_ok=True).data for _ in range(2)] == [2, 0]
    assert laila.remember("w").data == 1


@pytest.mark.usefixtures("local")
def test_copies_of_manifests_are_independent_too() -> None:
    source, copy, by_keys = MemoryPool(), MemoryPool(), MemoryPool()
    shared = laila.constant("shared")
    both = [save(name, source, shared=shared, w=laila.constant(name, nickname="w")) for name in "ab"]
    laila.memorize(both, src_pool=source, dst_pool=copy).wait()
    both[1].forget(pool=copy).wait()
    assert load("a", copy) == {"shared": "shared", "w": "a"}
    laila.memorize(source.keys(), src_pool=source, dst_pool=by_keys).wait()
    assert load("b", by_keys) == {"shared": "shared", "w": "b"}
    with pytest.raises(errors.EntryNotFound, match="does not match"):
        load("a", by_keys)


@pytest.mark.usefixtures("local")
def test_a_pool_in_front_gives_no_old_content() -> None:
    back = (front := MemoryPool()) << MemoryPool()
    for name in "ab":
        save(name, back, w=laila.constant(name, nickname="w"))
        assert load(name, front) == {"w": name}


@pytest.mark.usefixtures("local")
def test_a_full_pool_keeps_the_manifest_that_was_to_be_replaced() -> None:
    pool = MemoryPool(max_bytes=10_000)
    save("latest", pool, w=laila.constant(1, nickname="w"))
    before = sorted(leftovers(pool))
    with pytest.raises(errors.LimitExceeded):
        save("latest", pool, w=laila.constant(bytes(10_000), nickname="w"))
    assert (load("latest", pool), sorted(leftovers(pool))) == ({"w": 1}, before)


@pytest.mark.usefixtures("local")
def test_a_pool_that_cannot_take_the_lock_forgets_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(key: str, before: Any, after: Any) -> bool:
        if after is None:
            return swap(key, before, after)
        raise errors.StorageError("the disk is full", reason="ENOSPC")

    with FilesystemPool(tmp_path) as pool:
        manifest = save("first", pool, w=laila.constant(1, nickname="w"))
        swap = pool.backend.swap
        monkeypatch.setattr(pool.backend, "swap", full)
        manifest.forget(pool=pool).wait()
        assert leftovers(pool) == []


@pytest.mark.usefixtures("local")
def test_a_manifest_that_is_memorized_during_the_forget_of_another_program_is_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared, listed, go_on = laila.constant("shared"), threading.Event(), threading.Event()
    waiting = threading.Event()

    def paused(text: str) -> list[str]:
        found = list(keys(text))
        listed.set()
        assert go_on.wait(60)
        return found

    with SqlitePool(tmp_path / "pool") as janitor, SqlitePool(tmp_path / "pool") as trainer:
        old = save("old", janitor, shared=shared)
        keys = janitor.backend.keys_with
        monkeypatch.setattr(janitor.backend, "keys_with", paused)
        forgetting = old.forget(pool=janitor)
        assert listed.wait(60)
        get_many = trainer.backend.read

        def watched(keys: list[str]) -> Any:
            if keys == [manifest_index.LOCK_KEY]:
                waiting.set()
            return get_many(keys)

        monkeypatch.setattr(trainer.backend, "read", watched)
        saving = laila.manifest({"shared": shared}, nickname="new").memorize(pool=trainer)
        wait_until(lambda: waiting.is_set() or saving.done, timeout=60)
        go_on.set()
        forgetting.wait()
        saving.wait()
        assert load("new", trainer) == {"shared": "shared"}


@pytest.mark.usefixtures("local")
def test_the_lock_of_a_dead_program_expires(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path) as pool:
        clock = pool.backend.clock = HastyClock(0)
        pool[manifest_index.LOCK_KEY] = "dead"
        manifest = save("first", pool, w=laila.constant(1))
        assert clock.now() == pytest.approx(manifest_index.LEASE, abs=1)
        pool[manifest_index.LOCK_KEY] = "dead"
        manifest.forget(pool=pool).wait()
        assert clock.now() == pytest.approx(2 * manifest_index.LEASE, abs=1)
        assert leftovers(pool) == []


@pytest.mark.usefixtures("local")
def test_a_forget_that_lost_its_lock_removes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with FilesystemPool(tmp_path) as pool:
        keys = pool.backend.keys

        def lose_the_lock() -> Any:
            pool.delete(manifest_index.LOCK_KEY)
            return keys()

        monkeypatch.setattr(pool.backend, "keys", lose_the_lock)
        with pytest.raises(errors.Busy, match="forget the manifest again"):
            save("first", pool, w=laila.constant(1)).forget(pool=pool).wait()
        assert load("first", pool) == {"w": 1}


def test_a_waiter_leaves_the_lock_to_another_that_has_just_taken_it_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_index, "LEASE", 0.0)
    with FilesystemPool(tmp_path) as pool:
        pool[manifest_index.LOCK_KEY] = "dead"
        read = pool.backend.read
        seen = []

        def overtaken(keys: Any) -> Any:
            records = read(keys)
            seen.append(records[0] and payload(records[0]))
            if len(seen) == 2:  # the waiter is about to remove the dead holder's lock
                pool[manifest_index.LOCK_KEY] = "successor"
            return records

        monkeypatch.setattr(pool.backend, "read", overtaken)
        manifest_index._await_unlocked(pool)
        assert seen[:3] == ["dead", "dead", "successor"]


def test_a_holder_that_stalls_in_its_release_leaves_the_lock_of_its_successor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with FilesystemPool(tmp_path) as pool:
        read = pool.backend.read

        def overtaken(keys: Any) -> Any:
            records = read(keys)
            monkeypatch.undo()
            pool[manifest_index.LOCK_KEY] = "successor"
            return records

        with manifest_index._locked(pool):
            monkeypatch.setattr(pool.backend, "read", overtaken)
        assert manifest_index.LOCK_KEY in pool


def test_a_damaged_list_says_how_to_go_on(pool: Pool) -> None:
    first, second = (save(name, w=laila.constant(name)) for name in "ab")
    (key,) = [key for key in leftovers(pool) if key.startswith(f"{first.global_id}@manifest_members=")]
    pool[key] = 7
    with pytest.raises(errors.Corrupt, match=f"forget '{key}'"):
        second.forget().wait()
    laila.forget(key).wait()
    laila.forget([first, second]).wait()
    assert leftovers(pool) == []


@each_kind
@pytest.mark.parametrize("later", [1, 2], ids=["equal", "different"])
def test_forgetting_spares_what_was_written_since(pool: Pool, make: Any, later: int) -> None:
    manifest = save("first", w=make(1), unnamed=(unnamed := laila.constant(1)))
    newer = [make(later), laila.constant(2, global_id=unnamed.global_id), laila.constant(3, nickname="first")]
    laila.memorize(newer).wait()
    manifest.forget().wait()
    manifest.forget(missing_ok=True).wait()
    assert laila.remember(newer).data == [later, 2, 3]
    laila.forget(newer).wait()
    assert pool.count() == 0


def test_saving_again_removes_the_unnamed_entries_that_no_manifest_has(pool: Pool) -> None:
    shared, counts = laila.constant("shared"), set()
    save("latest", shared=shared)
    save("best", shared=shared)
    for step in range(3):
        save(
            "latest",
            constant=laila.constant(step),
            variable=laila.variable(step),
            inner=laila.manifest({"w": laila.constant(step)}),
        )
        counts.add(pool.count())
    assert (len(counts), load("best")) == (1, {"shared": "shared"})


def test_forgetting_a_replaced_manifest_spares_its_successor(pool: Pool) -> None:
    shared = laila.constant("shared")
    old = save("latest", shared=shared)
    save("latest", renamed=shared)
    with pytest.raises(errors.EntryNotFound, match="has replaced"):
        old.forget().wait()
    old.forget(missing_ok=True).wait()
    assert load("latest") == {"renamed": "shared"}


@pytest.mark.usefixtures("local")
def test_a_save_that_a_forget_of_its_id_has_damaged_does_not_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SqlitePool(tmp_path / "pool") as janitor, SqlitePool(tmp_path / "pool") as trainer:
        old = save("latest", janitor, w=laila.constant(1))
        write = trainer.backend.write

        def overtaken(records: dict[str, Any], **options: Any) -> None:
            if old.global_id in records:
                other.forget(old, pool=janitor).wait()
            write(records, **options)

        with laila.Policy() as other:
            monkeypatch.setattr(trainer.backend, "write", overtaken)
            with pytest.raises(errors.OutcomeUnknown, match="memorize it again"):
                save("latest", trainer, w=old["w"], step=laila.constant(2))


def test_saving_again_spares_entries_that_were_memorized_on_their_own(pool: Pool) -> None:
    own = [laila.constant(0), laila.variable(0), laila.variable(0, history=False)]
    inner = save(None, w=laila.constant(0))
    laila.memorize(own).wait()
    for name in ("latest", "latest", "best"):
        save(name, own=own, inner=inner)
    for name in ("latest", "best"):
        save(name, other=laila.constant(1))
    assert laila.remember([*(entry.reference for entry in own), inner["w"]]).data == [0] * 4


def test_forgetting_spares_a_newer_entry_under_a_plain_id(pool: Pool) -> None:
    laila.memorize([laila.constant("old", nickname=name) for name in "ab"]).wait()
    manifest = save("first", a="a", b="b")
    laila.memorize(laila.constant("new", nickname="a")).wait()
    manifest.forget().wait()
    assert laila.exists(["a", "b"]).data == [True, False]


@pytest.mark.usefixtures("local")
def test_a_manifest_keeps_one_inside_it_that_was_replaced() -> None:
    source, copy = MemoryPool(), MemoryPool()
    save("release", source, model=laila.manifest({"w": laila.constant(1)}, nickname="model"))
    save("model", source, w=laila.constant(2))
    laila.memorize(reopened("release", source), src_pool=source, dst_pool=copy).wait()
    for pool in (source, copy):
        reopened("release", pool).memorize(pool=pool).wait()
        assert laila.remember(load("release", pool)["model"]["w"], pool=pool).data == 1
    reopened("release", copy).forget(pool=copy).wait()
    assert copy.count() == 0


def test_saving_again_spares_an_entry_whose_uuid_the_caller_chose(pool: Pool) -> None:
    save("latest", w=laila.constant(1, global_id=CHOSEN_UUID))
    save("latest", w=laila.constant(2))
    assert laila.remember(CHOSEN_UUID).data == 1


@each_kind
@pytest.mark.parametrize("remembered", [False, True])
def test_forgetting_spares_an_entry_that_was_memorized_again(pool: Pool, make: Any, remembered: bool) -> None:
    laila.memorize(entry := make(1)).wait()
    manifest = save("first", w=entry)
    laila.memorize(laila.remember(entry.reference).result if remembered else entry).wait()
    manifest.forget().wait()
    assert laila.remember(entry.reference).result == entry
    laila.forget(entry.global_id).wait()
    assert pool.count() == 0


@pytest.mark.parametrize("when", ["in the same call", "afterwards", "before another manifest"])
def test_saving_again_spares_entries_that_were_memorized_again(pool: Pool, when: str) -> None:
    own = [
        laila.constant(0),
        laila.constant(0, ttl=3600),
        laila.variable(0),
        laila.variable(0, history=False),
    ]
    inner = laila.manifest({"w": laila.constant(0)})
    manifest = laila.manifest({"own": own, "inner": inner}, nickname="latest")
    for call in [[*own, inner, manifest]] if when == "in the same call" else [manifest, own, inner]:
        laila.memorize(call).wait()
    if when == "before another manifest":
        save("best", own=own, inner=inner)
    for name in ("best", "latest"):
        save(name, other=laila.constant(1))
    assert laila.remember([*(entry.reference for entry in own), inner["w"]]).data == [0] * 5


def test_a_forgotten_manifest_goes_with_the_one_that_it_is_in(pool: Pool) -> None:
    outer = save("outer", inner=(inner := laila.manifest({"w": laila.constant(0)})))
    for call in (inner.memorize, inner.forget, outer.forget):
        call().wait()
    assert pool.count() == 0


@pytest.mark.usefixtures("local")
@each_kind
def test_a_pool_in_front_keeps_no_replaced_blueprint(make: Any) -> None:
    back = (front := MemoryPool()) << MemoryPool()
    save("latest", back, w=make(1))
    reopened("latest", front)
    manifest = save("latest", back, w=make(2))
    assert load("latest", front) == {"w": 2}
    front.upstream = None
    assert manifest.remember(pool=front).data == [2]
