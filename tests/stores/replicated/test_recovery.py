"""After a majority has lost its data, `recover` continues with what is left, and only when it is asked to."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from laila.errors import QuorumLost, StorageError, Unreachable
from laila.maif import create_maif
from laila.peering.transport.identity import Identity
from laila.stores.replicated.repair.repair import Repair
from laila.stores.replicated.repair.reports import RepairReport
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from laila.stores.replicated.store import ReplicatedStore

Open = Callable[[], ReplicatedStore]


@pytest.fixture
def places(tmp_path: Path) -> list[Path]:
    return [tmp_path / name for name in "abc"]


@pytest.fixture
def open_store(places: list[Path]) -> Iterator[Open]:
    """Opens a store whose replicas all have the name `kept`, and a tombstone of the name `forgotten`."""
    identity = Identity.ephemeral()
    with ExitStack() as stores:

        def open_store() -> ReplicatedStore:
            return stores.enter_context(ReplicatedStore(places, identity=identity, background=False))

        with open_store() as store:
            save(store, "kept", "first")
            save(store, "forgotten", "first")
            store.forget("forgotten")
            assert store.repair().ok
        yield open_store


def save(store: ReplicatedStore, name: str, text: str) -> None:
    artifact = create_maif(name)
    artifact.add_text(text)
    store.save(name, artifact)


def load(store: ReplicatedStore, name: str) -> str:
    return str(store.load(name).get_content_list()[0]["text"])


def lose_disks(*places: Path) -> None:
    for place in places:
        shutil.rmtree(place)
        place.mkdir()


def test_the_store_works_again_and_its_members_can_be_changed(
    open_store: Open, places: list[Path], tmp_path: Path
) -> None:
    lose_disks(*places[1:])
    store = open_store()
    store.repair()
    with pytest.raises(QuorumLost):
        store.load("kept")
    assert store.recover() == [str(place) for place in places[1:]]
    assert store.compare().ok
    assert store.names() == ["kept"]
    store.replace_replica(places[0], tmp_path / "d")
    assert load(store, "kept") == "first"


def test_nothing_changes_while_a_quorum_counts(open_store: Open, places: list[Path]) -> None:
    lose_disks(places[2])
    assert open_store().recover() == []
    assert not (places[2] / "kept.maif").exists()


def test_it_waits_for_a_member_that_is_not_reachable_yet(
    open_store: Open, places: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    lose_disks(*places[1:])
    store, errors = open_store(), [Unreachable("the name does not resolve") for _ in range(2)]
    identity = DirectoryReplica.identity

    def late_identity(replica: DirectoryReplica) -> Any:
        if replica.where == str(places[2]) and errors:
            raise errors.pop()
        return identity(replica)

    monkeypatch.setattr(DirectoryReplica, "identity", late_identity)
    assert store.recover() == [str(place) for place in places[1:]]
    assert load(store, "kept") == "first"


def test_a_member_that_does_not_answer_may_have_newer_versions(open_store: Open, places: list[Path]) -> None:
    lose_disks(places[1])
    store = open_store()
    shutil.rmtree(places[2])
    with pytest.raises(QuorumLost, match="a recovery needs every member to answer"):
        store.recover()
    assert not store.status()["quorum"]


@pytest.mark.parametrize("holder", [1, 2])
def test_a_newer_version_on_a_lost_member_is_kept(
    open_store: Open, places: list[Path], holder: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on a member whose rebuild had begun, or whose files were put back by hand."""
    older = (places[0] / "kept.maif").read_bytes()
    with open_store() as store:
        save(store, "kept", "second")
        assert store.repair().ok
    newer = (places[0] / "kept.maif").read_bytes()
    lose_disks(*places[1:])
    (places[0] / "kept.maif").write_bytes(older)
    (places[holder] / "kept.maif").write_bytes(newer)
    store, run, seen = open_store(), Repair.run, []

    def run_and_load(repair: Repair, **options: Any) -> RepairReport:
        report = run(repair, **options)
        seen.append(load(open_store(), "kept"))  # a save that followed an older version would be overruled
        return report

    monkeypatch.setattr(Repair, "run", run_and_load)
    store.recover()
    assert store.compare().ok
    assert set(seen) == {"second"}


def test_a_damaged_file_of_the_survivor_costs_only_its_name(open_store: Open, places: list[Path]) -> None:
    with open_store() as store:
        save(store, "damaged", "first")
        assert store.repair().ok
    lose_disks(*places[1:])
    (places[0] / "damaged.maif").write_bytes(b"not an artifact")
    store = open_store()
    store.recover()
    assert store.names() == ["kept"]


def test_an_interrupted_recovery_leaves_no_empty_quorum_and_can_be_repeated(
    open_store: Open, places: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise StorageError("the disk is full", reason="ENOSPC")

    lose_disks(*places[1:])
    store = open_store()
    with monkeypatch.context() as patch:
        patch.setattr(DirectoryReplica, "put", fail)
        with pytest.raises(QuorumLost, match="the disk is full; run the recovery again"):
            store.recover()
    with pytest.raises(QuorumLost):
        store.load("kept")
    store.recover()
    assert load(store, "kept") == "first"
