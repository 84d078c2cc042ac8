"""When damage to the records of most replicas stops a store, its messages name the steps that end the stop."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from laila import ReplicatedStore
from laila.cli.main import main
from laila.cli.replica_table import status_lines
from laila.errors import MixedReplicas, QuorumLost
from laila.maif import create_maif


def opened(places: list[Path]) -> ReplicatedStore:
    return ReplicatedStore(places, background=False)


@pytest.fixture
def places(tmp_path: Path) -> list[Path]:
    places = [tmp_path / name for name in "xyz"]
    with opened(places) as store:
        store.save("doc", create_maif("writer"))
    return places


def damage(places: list[Path], record: str) -> None:
    for place in places:
        file = place / ".laila" / record
        file.write_bytes(file.read_bytes()[:-9] + bytes(9))


def remove_what_is_named(message: str) -> None:
    for path in re.findall(r"remove (\S+): the artifacts are kept", message):
        Path(path).unlink()


def test_damaged_identities(places: list[Path]) -> None:
    damage(places[:2], "replica.json")
    with opened(places) as store:
        remove_what_is_named("\n".join(status_lines(store.status())))
    with opened(places) as store:
        with pytest.raises(QuorumLost, match="`laila replicas recover`"):
            store.load("doc")
        store.recover()
        assert store.load("doc").sequence == 1


def test_damaged_votes(places: list[Path], tmp_path: Path) -> None:
    damage(places[:2], "ballot")
    with opened(places) as store, pytest.raises(QuorumLost) as caught:
        store.add_replica(tmp_path / "new")
    remove_what_is_named(str(caught.value))
    with opened(places) as store:
        store.renew_members(lost=True)
        assert len(store.add_replica(tmp_path / "new").members) == 4


def test_a_membership_that_is_damaged_everywhere(places: list[Path]) -> None:
    damage(places, "membership.maif")
    with pytest.raises(MixedReplicas, match="`laila replicas detach --copy DIRECTORY`"):
        opened(places)
    assert main(["replicas", "detach", "--copy", *map(str, places)]) == 0
    with opened(places) as store:
        assert store.load("doc").sequence == 1
