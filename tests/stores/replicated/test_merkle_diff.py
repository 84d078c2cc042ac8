"""Comparing replicas by their Merkle trees: what is found, and how little is asked for."""

from __future__ import annotations

import hashlib
import random
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import pytest

from laila.errors import StorageError
from laila.stores.replicated.model import merkle_tree
from laila.stores.replicated.model.merkle_tree import BATCH, NameTree, TreeDifference, TreeWalk
from laila.stores.replicated.model.quorum_call import ReplicaGroup
from laila.stores.replicated.model.replica import MerkleNode
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo, first_ballot
from tests.stores.replicated.memory_replica import MemoryReplica
from tests.support.effort import amount

WRITER = "a" * 64


def info(name: str, sequence: int, *, gone: bool = False) -> VersionInfo:
    digest = hashlib.sha256(f"{name} {sequence}".encode()).hexdigest()
    return VersionInfo(Tag(sequence, first_ballot(sequence), WRITER, digest), digest, gone, 1000, 1.0)


class TreeReplica(MemoryReplica):
    """Nothing but a Merkle tree, the real one."""

    def __init__(self, entries: Mapping[str, Found]) -> None:
        super().__init__("memory")
        self.tree = NameTree(entries.items())
        self.asked: list[int] = []
        self.sent = 0
        self.fails_at: int | None = None
        self.open = threading.Event()
        self.open.set()

    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        self.asked.append(len(prefixes))
        if self.fails_at is not None and len(self.asked) > self.fails_at:
            raise StorageError("the disk is gone")
        self.open.wait(60)
        parts = [self.tree.branch(prefix) for prefix in prefixes]
        self.sent += sum(len(part.entries) for part in parts)
        return parts

    def close(self) -> None:
        self.open.set()


@contextmanager
def group_of(*tree_replicas: TreeReplica) -> Iterator[tuple[ReplicaGroup, list[str]]]:
    replicas = {"abcdef"[place]: tree_replica for place, tree_replica in enumerate(tree_replicas)}
    group = ReplicaGroup(replicas)
    try:
        yield group, list(replicas)
    finally:
        for tree_replica in tree_replicas:
            tree_replica.close()
        group.close()


def compared(
    *tree_replicas: TreeReplica, timeout: float = 600.0
) -> tuple[dict[str, dict[str, Found]], TreeWalk]:
    with group_of(*tree_replicas) as (group, ids):
        walk = TreeWalk(group, ids, timeout=timeout)
        return {one.name: dict(one.found) for one in walk}, walk


def names(count: int) -> dict[str, Found]:
    return {f"name-{number}": info(f"name-{number}", 1) for number in range(count)}


def test_replicas_that_agree_cost_one_exchange_each() -> None:
    entries = names(amount(1000, 10_000))
    tree_replicas = [TreeReplica(entries) for _ in range(3)]
    found, walk = compared(*tree_replicas)
    assert found == {}
    assert walk.exchanges == {"a": 1, "b": 1, "c": 1}
    assert (sum(tree_replica.sent for tree_replica in tree_replicas), walk.names, walk.share) == (
        0,
        len(entries),
        1.0,
    )


def test_three_of_very_many_names_are_found_by_comparing_a_few_hundred() -> None:
    entries = names(amount(20_000, 100_000))
    tree_replicas = [TreeReplica(entries) for _ in range(3)]
    newer, gone = info("name-5", 2), info("name-17777", 2, gone=True)
    tree_replicas[0].tree.set("name-5", newer)
    tree_replicas[1].tree.set("name-14000", None)
    tree_replicas[2].tree.set("name-17777", gone)
    found, walk = compared(*tree_replicas)
    assert found == {
        "name-5": {"a": newer, "b": entries["name-5"], "c": entries["name-5"]},
        "name-14000": {"a": entries["name-14000"], "b": None, "c": entries["name-14000"]},
        "name-17777": {"a": entries["name-17777"], "b": entries["name-17777"], "c": gone},
    }
    assert sum(tree_replica.sent for tree_replica in tree_replicas) < 300
    assert max(walk.exchanges.values()) <= 4
    assert walk.share == pytest.approx(1.0)


def test_a_blank_replica_is_asked_no_more_than_once() -> None:
    entries = names(5_000)
    found, walk = compared(TreeReplica(entries), TreeReplica({}), TreeReplica(entries))
    assert found == {name: {"a": one, "b": None, "c": one} for name, one in entries.items()}
    assert walk.exchanges["b"] == 1
    assert walk.exchanges["a"] < 30
    assert walk.share == pytest.approx(1.0)


@pytest.mark.parametrize("seed", range(amount(6, 12)))
def test_it_finds_what_a_comparison_of_all_names_finds(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where a part is small on one replica and large on another."""
    rng = random.Random(seed)  # noqa: S311  # to be had again
    base = names(rng.choice([0, 5, 32, 33, 40, 300, 2000]))
    sides: list[dict[str, Found]] = []
    for _ in range(rng.choice([2, 3, 5])):
        side = dict(base)
        for _ in range(rng.choice([0, 1, 10, 400])):
            name = f"name-{rng.randrange(2500)}"
            one: Found = rng.choice([info(name, 2), info(name, 3, gone=True), Suspect("damaged"), None])
            side.pop(name, None)
            if one is not None:
                side[name] = one
        sides.append(side)
    expected: dict[str, dict[str, Found]] = {}
    for name in {name for side in sides for name in side}:
        have = {"abcdef"[place]: side.get(name) for place, side in enumerate(sides)}
        if len(set(have.values())) > 1 or any(isinstance(one, Suspect) for one in have.values()):
            expected[name] = have
    for batch in (1, BATCH):
        monkeypatch.setattr(merkle_tree, "BATCH", batch)
        found, walk = compared(*(TreeReplica(side) for side in sides))
        assert found == expected
        assert not walk.unreachable


def test_what_all_are_unsure_of_is_a_difference() -> None:
    found, _ = compared(TreeReplica({"plan": Suspect("damaged")}), TreeReplica({"plan": Suspect("damaged")}))
    assert list(found) == ["plan"]


def test_an_exchange_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merkle_tree, "BATCH", 64)
    tree_replicas = [TreeReplica(names(500)), TreeReplica({})]
    _, walk = compared(*tree_replicas)
    assert max(tree_replicas[0].asked) <= 64 < sum(tree_replicas[0].asked)
    assert walk.exchanges["a"] == len(tree_replicas[0].asked)


@pytest.mark.parametrize("after", [0, 1])
def test_one_that_cannot_be_asked_is_left_out(after: int) -> None:
    entries = names(3_000)
    tree_replicas = [
        TreeReplica(entries),
        TreeReplica(entries),
        TreeReplica({**entries, "more": info("more", 1)}),
    ]
    tree_replicas[1].fails_at = after
    found, walk = compared(*tree_replicas)
    assert {name: set(have) for name, have in found.items()} == {"more": {"a", "c"}}
    assert [str(error) for error in walk.unreachable.values()] == ["the disk is gone"]
    assert walk.asked == {"a", "c"}


def test_one_that_hangs_is_left_out_after_its_time() -> None:
    tree_replicas = [TreeReplica(names(10)), TreeReplica(names(10)), TreeReplica(names(11))]
    tree_replicas[1].open.clear()
    found, walk = compared(*tree_replicas, timeout=3.0)
    assert list(found) == ["name-10"]
    assert "no answer within 3 s" in str(walk.unreachable["b"])


@pytest.mark.parametrize(
    "answer",
    [
        [],
        [MerkleNode("ab", bytes(16), 0)],
        [MerkleNode("", bytes(16), 1, branches=b"short")],
        [MerkleNode("", bytes(16), 0), MerkleNode("", bytes(16), 0)],
    ],
)
def test_an_answer_that_cannot_be_leaves_its_sender_out(answer: list[MerkleNode]) -> None:
    class InvalidPeer(TreeReplica):
        def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
            return answer

    found, walk = compared(InvalidPeer({}), TreeReplica(names(5)), TreeReplica(names(6)))
    assert list(found) == ["name-5"]
    assert list(walk.unreachable) == ["a"]


def test_names_of_another_part_are_no_answer() -> None:
    class InvalidPeer(TreeReplica):
        def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
            if prefixes == [""]:
                return super().branches(prefixes)
            entries = tuple(names(3).items())
            return [MerkleNode(prefix, b"?" * 16, 3, entries=entries) for prefix in prefixes]

    found, walk = compared(InvalidPeer(names(500)), TreeReplica(names(499)), TreeReplica(names(499)))
    assert found == {}
    assert list(walk.unreachable) == ["a"]


def test_it_can_be_given_up() -> None:
    over = threading.Event()
    tree_replicas = [TreeReplica(names(5_000)), TreeReplica({})]
    with group_of(*tree_replicas) as (group, ids):
        walk = TreeWalk(group, ids, stop=over.is_set)
        first: TreeDifference | None = next(iter(walk))
        assert first is not None
        over.set()
        asked = len(tree_replicas[0].asked)
        assert not list(walk)
        assert len(tree_replicas[0].asked) == asked
        assert walk.share < 1
