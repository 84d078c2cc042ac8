"""Each state of the membership in which a store stops has a way out. The tests run the command that the error names."""

from __future__ import annotations

import contextlib
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila import ReplicatedStore
from laila.artifacts import TrustSet, create_maif
from laila.cli.main import main
from laila.errors import LailaError, QuorumLost
from laila.stores.replicated.members.bootstrap import Bootstrap
from laila.stores.replicated.model.replica import Replica
from laila.stores.replicated.model.versions import Suspect
from laila.stores.replicated.storage.clones import is_clone
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from tests.stores.replicated.faulty import Faulty
from tests.stores.replicated.timing import override_timeouts
from tests.support.waiting import wait_until

pytestmark = pytest.mark.filterwarnings("ignore::laila.stores.replicated.members.bootstrap.MembershipDiffers")

PROBE = f"clone-{'5' * 32}"


class Interrupted(Exception):
    """The program that changes the members dies."""


def die_before_copying(step: str) -> None:
    if step.startswith("copying every name"):
        raise Interrupted


def opened(*places: Path) -> ReplicatedStore:
    return ReplicatedStore(places, background=False)


def create(*places: Path, names: tuple[str, ...] = ("plan",), **quorums: int) -> None:
    with ReplicatedStore(places, background=False, **quorums) as store:  # type: ignore[arg-type]
        for name in names:
            artifact = create_maif("writer")
            artifact.add_text(name)
            store.save(name, artifact)
        assert store.repair().ok


@contextlib.contextmanager
def replica_at(place: Path) -> Iterator[Replica]:
    with contextlib.closing(DirectoryReplica(place, TrustSet.default())) as replica:
        yield replica


def empty(place: Path) -> None:
    shutil.rmtree(place, ignore_errors=True)
    place.mkdir()


def follow(error: pytest.ExceptionInfo[LailaError], command: str, at: Path, name: str = "") -> None:
    """Run a command, which the error must have named."""
    assert f"`laila replicas {command}`" in str(error.value)
    assert main(["replicas", *command.replace("NAME", name).split(), "--replica", str(at)]) == 0


def assert_works(*places: Path) -> None:
    with opened(*places) as store:
        assert not store.view.next
        assert [member.where for member in store.members] == list(map(str, places))
        store.save("plan", store.load("plan").copy())


@pytest.fixture
def a(tmp_path: Path) -> Path:
    return tmp_path / "a"


@pytest.fixture
def b(tmp_path: Path) -> Path:
    return tmp_path / "b"


@pytest.fixture
def c(tmp_path: Path) -> Path:
    return tmp_path / "c"


@pytest.fixture
def d(tmp_path: Path) -> Path:
    return tmp_path / "d"


# -- the mark that tells a copy from a second path --


def test_a_probe_that_was_left_behind_stops_nothing(a: Path, b: Path, c: Path, d: Path) -> None:
    create(a, b, c)
    shutil.rmtree(c)
    with replica_at(a) as replica:
        replica.mark_suspect(PROBE, PROBE)
    with opened(a, b, c) as store:
        assert store.names() == ["plan"]
        store.replace_replica(c, d, lost=True)
    assert not list(a.glob(".laila/suspect/*"))
    assert_works(a, b, d)


def test_a_lost_artifact_is_not_taken_for_a_probe_because_of_its_name(a: Path, b: Path, c: Path) -> None:
    create(a, b, c, names=(PROBE,))
    with replica_at(a) as replica:
        replica.mark_suspect(PROBE, "it is damaged")
    with opened(a, b, c) as store:
        assert store.status()["replicas"][0]["suspect"] == 1
        shutil.rmtree(c)
        with pytest.raises(QuorumLost, match="it is damaged"):
            store.load(PROBE)


def test_a_probe_on_a_slow_disk_is_removed_when_it_ends(
    a: Path, b: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(a)
    b.symlink_to(a)
    override_timeouts(monkeypatch, all_members=0.2)
    gave_up, marked, run, open_replica = threading.Event(), threading.Event(), Bootstrap.run, DirectoryReplica

    def slowly(mark: object, name: str, reason: str) -> None:
        assert callable(mark)
        mark(name, reason)
        marked.set()
        assert gave_up.wait(60)

    def open_as_a_node(where: object) -> Replica:
        replica = Faulty(open_replica(a, TrustSet.default()))
        replica.where, replica.faults = "laila://n1:7400/store", {"mark_suspect": slowly}
        return replica

    def run_with_a_slow_original(self: Bootstrap) -> object:
        self.open = open_as_a_node
        return run(self)

    monkeypatch.setattr(Bootstrap, "run", run_with_a_slow_original)
    with opened(b):
        gave_up.set()
        assert marked.wait(60)
        wait_until(lambda: not list(a.glob(".laila/suspect/*")), "the mark is removed")


def test_a_repair_that_removes_a_running_probe_does_not_make_a_copy_of_the_member(a: Path) -> None:
    create(a)
    with replica_at(a) as replica, replica_at(a) as same:
        original = Faulty(same)

        def mark_and_clear(mark: object, name: str, reason: str) -> None:
            original.up()
            same.mark_suspect(name, reason)
            found = same.stat([name], 1)[0]
            assert isinstance(found, Suspect)
            same.clear_suspect(name, None, found.mark)

        original.where, original.faults = "laila://n1:7400/store", {"mark_suspect": mark_and_clear}
        assert not is_clone(replica, original, 1)


# -- changes that cannot go on --


def test_a_name_is_damaged_on_a_survivor(a: Path, b: Path, c: Path, d: Path) -> None:
    create(a, b, c)
    shutil.rmtree(c)
    with replica_at(a) as replica:
        replica.mark_suspect("plan", "it is damaged")
    with opened(a, b, c) as store, pytest.raises(QuorumLost, match="'plan'") as error:
        store.replace_replica(c, d, lost=True)
    follow(error, "accept NAME", a, "plan")
    follow(error, "members resume", a)
    assert_works(a, b, d)


def test_the_new_member_is_lost_and_the_old_ones_are_no_majority_without_it(a: Path, b: Path) -> None:
    create(a)
    with opened(a) as store, pytest.raises(Interrupted):
        store.add_replica(b, progress=die_before_copying)
    shutil.rmtree(b)
    with opened(a) as store:
        with pytest.raises(QuorumLost, match="`laila replicas recover`"):
            store.load("plan")
        with pytest.raises(QuorumLost, match="empty replica") as error:
            store.cancel_change()
    empty(b)
    follow(error, "recover", a)
    assert main(["replicas", "members", "cancel", "--replica", str(a)]) == 0
    assert_works(a)


def test_one_of_two_members_is_lost(a: Path, b: Path) -> None:
    create(a, b)
    shutil.rmtree(b)
    with opened(a, b) as store, pytest.raises(QuorumLost, match="empty replica") as error:
        store.remove_replica(b, lost=True)
    empty(b)
    follow(error, "recover", a)
    assert_works(a, b)


def test_a_lost_member_is_needed_to_end_the_old_quorums(a: Path, b: Path, c: Path, d: Path) -> None:
    create(a, b, c, write_quorum=3, read_quorum=1)
    shutil.rmtree(c)
    with opened(a, b, c) as store, pytest.raises(QuorumLost) as error:
        store.replace_replica(c, d)
    follow(error, "members resume --lost", a)
    assert_works(a, b, d)


def test_a_majority_loses_its_votes_during_a_change(a: Path, b: Path, c: Path, d: Path) -> None:
    """Two disks are exchanged, one after the other, while the change waits."""
    create(a, b, c)
    with opened(a, b, c) as store, pytest.raises(Interrupted):
        store.replace_replica(c, d, progress=die_before_copying)
    for place in (a, b):
        empty(place)
        with opened(c) as store:
            assert store.repair().rebuilt == [str(place)]
    with opened(c) as store, pytest.raises(QuorumLost) as error:
        store.resume_change()
    follow(error, "members renew --lost", a)
    assert main(["replicas", "members", "resume", "--replica", str(a)]) == 0
    assert_works(a, b, d)


def test_votes_are_lost_and_so_is_a_member(a: Path, b: Path, c: Path, d: Path) -> None:
    create(a, b, c)
    empty(a)
    opened(a, b, c).close()  # it is enrolled, and no repair gives it a vote
    with opened(a, b, c) as store:
        store._repair._rebuilt = lambda: None
        assert store.repair().rebuilt == [str(a)]
        shutil.rmtree(c)
        with pytest.raises(QuorumLost, match="empty replica") as error:
            store.replace_replica(c, d, lost=True)
    empty(c)
    follow(error, "members renew --lost", a)
    with opened(a, b, c) as store:
        store.replace_replica(c, d)
    assert_works(a, b, d)
