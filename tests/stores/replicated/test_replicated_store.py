"""The calls of `ReplicatedStore`, while nothing is wrong with its directories."""

from __future__ import annotations

import asyncio
import os
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import laila
from laila import ReplicatedPool, ReplicatedStore
from laila.artifacts import TrustSet
from laila.artifacts.trust import Renewed
from laila.errors import (
    AlreadyPublished,
    ArtifactNotFound,
    BadConfig,
    BadName,
    BadValue,
    Closed,
    LockTimeout,
    QuorumLost,
    UntrustedSigner,
)
from laila.maif import load_maif
from laila.node.renewal import TableRenewal
from laila.replication.client import Client
from laila.stores import rows
from laila.trust.identity import Identity
from laila.trust.keyring import Keyring
from tests.stores.replicated.support import NEW_SECRET, OLD_SECRET, artifact
from tests.stores.shared.child import Child, at_once


def test_everything_about_one_name(store: ReplicatedStore, places: list[Path]) -> None:
    plan = store.load("plan")
    plan.add_text("two")
    assert store.save("plan", plan) == store.save("plan", plan) == store.version("plan")
    assert [version.sequence for version in store.history("plan")] == [1, 2]
    assert (store.names(), store.exists("plan"), store.load("plan").texts) == (["plan"], True, ["one", "two"])
    fine = {"exists": True, "valid": True, "version": 2, "digest": plan.digest, "lag": 0, "error": ""}
    assert store.verify_replicas("plan") == dict.fromkeys(map(str, places), fine)
    assert [load_maif(place / "plan.maif").digest for place in places] == [plan.digest] * 3

    store.remove("plan")
    assert (store.names(), store.exists("plan"), list(places[0].parent.glob("?/*.maif"))) == ([], False, [])
    for call in (store.load, store.history, store.remove):
        with pytest.raises(ArtifactNotFound):
            call("plan")
    store.remove("plan", missing_ok=True)
    with pytest.raises(AlreadyPublished, match="removed since"):
        store.save("plan", plan)


def test_a_large_version_passes_through_a_file(
    store: ReplicatedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rows, "IN_MEMORY", 100_000)
    large = artifact("large", os.urandom(350_000))
    store.save("large", large)
    assert store.load("large").digest == large.digest
    assert all(row["valid"] for row in store.verify_replicas("large").values())


def test_invalid_arguments_create_nothing(tmp_path: Path, places: list[Path]) -> None:
    node = "laila://127.0.0.1:1/store"
    wrong: list[tuple[Any, dict[str, Any], str]] = [
        ([], {}, "or a list of replicas"),
        (str(places[0]), {}, "or a list of replicas"),
        ([*places, tmp_path / "b" / ".." / "a"], {}, "listed twice"),
        (["s3://bucket/x"], {}, "do not support s3"),
        ([3], {}, "not the location of a replica"),
        (["node1:7400"], {}, "looks like a node's address"),
        ([",".join(map(str, places))], {}, "looks like several replicas"),
        ([node], {}, "needs the cluster's secret"),
        (
            [node, "laila://127.0.0.1:2/store", places[0]],
            {"secret": OLD_SECRET},
            "all nodes or all directories",
        ),
        (["laila:///store"], {"secret": OLD_SECRET}, "not an address of nodes"),
        (places, {"timeout": 0}, "timeout"),
        (places, {"timeout": "soon"}, "timeout"),
    ]
    for replicas, options, message in wrong:
        for kind in (ReplicatedStore, ReplicatedPool):
            with pytest.raises(BadConfig, match=message):
                kind(replicas, **options)
    assert not any(place.exists() for place in places)


def test_invalid_names_and_artifacts_are_refused(store: ReplicatedStore) -> None:
    for name in ("../escape", "", "a/b", ".hidden"):
        for call in (store.load, store.remove, store.exists, store.verify_replicas, store.watch):
            with pytest.raises(BadName):
                call(name)
        with pytest.raises(BadName):
            store.save(name, artifact("x"))
    with pytest.raises(BadValue, match="create_maif"):
        store.save("plan", "text")
    with pytest.raises(BadValue, match="save a copy"):
        store.save("other", store.load("plan"))


def test_a_closed_store_says_so(store: ReplicatedStore) -> None:
    loaded = store.load("plan")
    store.close()
    assert loaded.texts == ["one"]
    for call in (
        lambda: store.load("plan"),
        store.names,
        lambda: store.admin,
        lambda: store.save("plan", loaded),
    ):
        with pytest.raises(Closed):
            call()


def test_coroutines_can_verify_replicas(store: ReplicatedStore) -> None:
    verdicts = asyncio.run(store.verify_replicas_async("plan"))
    assert [verdict["valid"] for verdict in verdicts.values()] == [True, True, True]


def test_a_watch_gets_every_version_of_another_program(store: ReplicatedStore, places: list[Path]) -> None:
    watched = store.watch("plan", timeout=60)
    assert next(watched).texts == ["one"]
    with ReplicatedStore(places) as other, ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(next, watched)
        other.save("plan", artifact("two"))
        assert waiting.result().texts == ["two"]
        other.save("plan", artifact("three"))
        other.remove("plan")
        other.save("plan", artifact("four"))
    assert [next(watched).texts, next(watched).texts] == [["three"], ["four"]]
    watched.close()
    assert [found.texts for found in store.watch("plan", timeout=0)] == [["four"]]


def test_of_two_overlapping_saves_one_fails(store: ReplicatedStore) -> None:
    first, second = store.load("plan"), store.load("plan")
    first.add_text("mine")
    second.add_text("yours")
    store.save("plan", first)
    with pytest.raises(AlreadyPublished, match="load it again"):
        store.save("plan", second)
    assert store.save("plan", second.copy()).sequence == 3
    assert store.load("plan").texts == ["one", "yours"]


def test_a_save_whose_answer_was_lost_is_stored_once(
    store: ReplicatedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_answer(client: Client, *arguments: Any, **options: Any) -> None:
        monkeypatch.undo()
        client.commit(*arguments)
        raise QuorumLost("no answer", executed="maybe")

    plan = store.load("plan")
    plan.add_text("two")
    monkeypatch.setattr(Client, "commit", lose_answer)
    with pytest.raises(QuorumLost):
        store.save("plan", plan)
    with store.edit("plan") as later:
        later.add_text("three")
    assert store.save("plan", plan).sequence == 2
    assert store.load("plan").texts == ["one", "two", "three"]


def test_an_edit_saves_only_what_was_added_to_the_current_version(store: ReplicatedStore) -> None:
    with pytest.raises(ArtifactNotFound), store.edit("absent"):
        pass
    with store.edit("plan"), store.edit("empty", create=True):
        pass
    with pytest.raises(ZeroDivisionError), store.edit("plan") as plan:
        plan.add_text("never")
        raise ZeroDivisionError
    assert (store.names(), store.load("plan").sequence) == (["plan"], 1)
    for name in ("plan", "new"):
        with pytest.raises(AlreadyPublished), store.edit(name, create=True) as edited:
            edited.add_text("late")
            store.save(name, artifact("first"))
        assert store.load(name).texts == ["first"]


def test_an_edit_names_the_holder_that_it_waited_for(
    store: ReplicatedStore, places: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    with ReplicatedStore(places) as other:
        with store.edit("plan"), pytest.raises(LockTimeout, match=f"pid {os.getpid()}.*try again"):
            other._engine._timeout = 0.01
            with other.edit("plan"):
                pass
        with other.edit("plan") as plan:
            plan.add_text("after the wait")


@pytest.mark.real
def test_the_lock_of_a_killed_editor_expires(store: ReplicatedStore, places: list[Path]) -> None:
    program = """
import sys, laila
with laila.ReplicatedStore(sys.argv[1:]).edit("plan"):
    print("locked", flush=True), input()
"""
    with Child(program, *places) as child:
        child.hear()
    with store.edit("plan") as plan:
        plan.add_text("two")
    assert store.load("plan").texts == ["one", "two"]


@pytest.mark.real
def test_programs_that_create_and_edit_one_store_at_once_lose_nothing(places: list[Path]) -> None:
    program = """
import sys, laila
print("ready", flush=True), input()
# The last one may wait for all other edits, which takes long on a busy machine.
with laila.ReplicatedStore(sys.argv[2:], secret="0123456789abcdef" * 4, timeout=600) as store:
    for number in range(3):
        with store.edit("notes", create=True) as notes:
            notes.add_text(f"{sys.argv[1]}{number}")
"""
    at_once(program, ["x", *places], ["y", *reversed(places)], ["z", *places])
    with ReplicatedStore(places, secret=OLD_SECRET) as store:
        assert sorted(store.load("notes").texts) == [f"{who}{number}" for who in "xyz" for number in range(3)]
        assert store.admin.compare()["ok"]


def test_trusted_files_of_the_seeds_program_are_adopted(places: list[Path]) -> None:
    for place in places:
        place.mkdir()
        artifact("everywhere").save(place / "plan.maif")
    artifact("once").save(places[2] / "note.maif")
    artifact("foreign").save(places[1] / "foreign.maif", key=Identity.ephemeral())
    with ReplicatedStore(places) as store:
        assert store.names() == ["note", "plan"]
        with store.edit("plan") as plan:
            plan.add_text("more")
        assert store.load("plan").texts == ["everywhere", "more"]
        assert all(row["valid"] for name in store.names() for row in store.verify_replicas(name).values())
        store.remove("note")
    assert (places[1] / "foreign.maif").exists()
    artifact("later").save(places[0] / "note.maif")
    with ReplicatedStore(places) as store:
        assert store.names() == ["plan"]


def test_signers_are_trusted_under_a_new_secret_once_they_are_certified(places: list[Path]) -> None:
    def opened(secret: Any) -> ReplicatedStore:
        return ReplicatedStore(
            places, identity=Identity.ephemeral(), secret=secret, trust=TrustSet(secret=secret)
        )

    with opened(OLD_SECRET) as old, opened(laila.new_secret()) as stranger, opened(NEW_SECRET) as new:
        old.save("ours", artifact("ours"))
        stranger.save("theirs", artifact("theirs"))
        with pytest.raises(UntrustedSigner):
            new.load("ours")
        both = Keyring([NEW_SECRET, OLD_SECRET])
        assert TableRenewal(old._engine.table).renew(both.secrets) == Renewed(1, 1, 1)
    with opened(NEW_SECRET) as new:
        assert new.load("ours").texts == ["ours"]
        assert not any(row["valid"] for row in new.verify_replicas("theirs").values())
        with pytest.raises(UntrustedSigner):
            new.load("theirs")


def test_a_store_does_not_save_what_it_would_not_trust(places: list[Path]) -> None:
    with (
        ReplicatedStore(places, trust=TrustSet([Identity.ephemeral()])) as store,
        pytest.raises(UntrustedSigner, match="its own trust set"),
    ):
        store.save("plan", artifact("one"))


def test_a_pool_and_a_store_share_replicas_and_no_names(store: ReplicatedStore, places: list[Path]) -> None:
    with ReplicatedPool(places) as pool:
        laila.memorize(laila.constant(1, global_id="plan"), pool=pool).wait()
        assert (list(pool), store.names()) == (["plan"], ["plan"])
        pool.empty()
    assert store.load("plan").texts == ["one"]


def test_a_large_block_is_verified_without_a_copy(tmp_path: Path) -> None:
    size = 2 << 20
    saved = artifact("text")
    saved.add_binary(os.urandom(size))
    with ReplicatedStore([tmp_path / "replica"], secret=OLD_SECRET) as store:
        store.save("large", saved)
    file = (tmp_path / "replica" / "large.maif").read_bytes()
    data = memoryview(bytearray(file))
    tracemalloc.start()
    try:
        rows.verified("large", data, TrustSet(secret=OLD_SECRET))
        assert tracemalloc.get_traced_memory()[1] < size
    finally:
        tracemalloc.stop()
    assert bytes(data) == file
