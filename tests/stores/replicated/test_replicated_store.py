"""The store as its users see it: over directories, peers and pools, mixed, and with what goes wrong around it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import uuid
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from laila import ReplicatedStore
from laila.artifacts import Artifact, TrustSet, create_maif
from laila.cli.main import main
from laila.errors import (
    AlreadyPublished,
    ArtifactNotFound,
    BadConfig,
    BadName,
    BadValue,
    Closed,
    MixedReplicas,
    QuorumLost,
    StorageError,
)
from laila.macros.defaults import DefaultPolicy
from laila.peering.wire.messages import Hello
from laila.pools import SqlitePool
from laila.stores.replicated.members.bootstrap import MembershipDiffers
from laila.stores.replicated.model.replica import Listing
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.remote.replica_service import ReplicaService
from laila.stores.replicated.repair.hinted_handoff import Hints
from laila.stores.replicated.storage.clones import detach
from laila.stores.replicated.storage.directory_layout import DirectoryLayout, Stripes
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from tests.peering.support import SECRET, node
from tests.stores.replicated.timing import override_timeouts
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until

THREE = ("primary", "backup1", "backup2")


def artifact(text: str) -> Artifact:
    made = create_maif("important-data")
    made.add_text(text)
    return made


def text(loaded: Artifact) -> str:
    return str(loaded.get_content_list()[0]["text"])


def remove(place: str) -> None:
    """Remove a replica's directory at once, though the store may still write the last copy there."""
    gone = Path(place).rename(f"{place}-{uuid.uuid4().hex}")
    shutil.rmtree(gone, ignore_errors=True)


@pytest.fixture
def places(tmp_path: Path) -> list[str]:
    return [str(tmp_path / name) for name in THREE]


def test_the_given_timeouts_and_clock_reach_the_members_and_their_storage(places: list[str]) -> None:
    clock = ManualClock()
    timeouts = Timeouts(clock=clock, identity_cache=50.0, lock=0.01)
    with ReplicatedStore(places[:1], timeouts=timeouts, background=False) as store:
        store.save("plan", artifact("one"))
        ((id, replica),) = store._members.replicas.by_id.items()
        clock.advance(49.0)
        assert store._members.verified(id)
        clock.advance(2.0)
        assert not store._members.verified(id)
        with (
            contextlib.closing(Stripes(DirectoryLayout(places[0]))) as other,
            other.name("plan"),
            pytest.raises(StorageError, match=r"was held for 0\.01 s"),
        ):
            replica.mark_suspect("plan", "a test")


@pytest.fixture
def store(places: list[str]) -> Iterator[ReplicatedStore]:
    with ReplicatedStore(places) as made:
        yield made


# -- the interface ---------------------------------------------------------------------------------------


def test_save_load_and_everything_about_one_name(store: ReplicatedStore, places: list[str]) -> None:
    made = artifact("Critical information")
    assert store.save("important-data", made).sequence == 1
    assert text(store.load("important-data")) == "Critical information"
    made.add_text("more")
    assert store.save("important-data", made).sequence == 2
    assert [version.sequence for version in store.history("important-data")] == [1, 2]
    assert store.version("important-data").sequence == 2  # type: ignore[union-attr]
    assert store.names() == ["important-data"]
    assert store.exists("important-data")
    found = store.verify_replicas("important-data")
    assert list(found) == places
    digest = store.load("important-data").digest
    assert all(
        row == {"exists": True, "valid": True, "version": 2, "digest": digest, "lag": 0, "error": ""}
        for row in found.values()
    )
    store.forget("important-data")
    assert not store.exists("important-data")
    assert store.names() == []
    for call in (store.load, store.history, store.forget):
        with pytest.raises(FileNotFoundError) as missing:
            call("important-data")
        assert isinstance(missing.value, ArtifactNotFound)
    store.forget("important-data", missing_ok=True)
    assert store.save("important-data", artifact("again")).sequence == 4


def test_what_is_no_store(tmp_path: Path, places: list[str]) -> None:
    wrong: list[tuple[Any, dict[str, Any], str]] = [
        ([], {}, "expected a list"),
        (places[0], {}, "expected a list"),
        ([*places, places[0]], {}, "listed twice"),
        ([*places, str(tmp_path / "." / "primary")], {}, "listed twice"),
        (["s3://bucket/x"], {}, "replicas do not support s3"),
        ([3], {}, "not the location of a replica"),
        (["laila://node1/store"], {}, "peer or a pool of a policy"),
        (["laila://node1:7400/store"], {}, "without the cluster's secret"),
        (["laila:///store"], {"secret": SECRET}, "names no node"),
        (["laila://node1:port/store"], {"secret": SECRET}, "not HOST:PORT"),
        (places, {"write_quorum": 1, "read_quorum": 1}, "need not overlap"),
        (places, {"write_quorum": 4}, "from 1 to 3"),
        (places, {"timeout": 0}, "timeout"),
        (places, {"timeout": "soon"}, "timeout"),
    ]
    for replicas, options, message in wrong:
        with pytest.raises(BadConfig, match=message):
            ReplicatedStore(replicas, **options)
    assert not any(Path(place).exists() for place in places)


def test_what_is_no_name_or_artifact(store: ReplicatedStore) -> None:
    for name in ("../escape", "", "a/b", ".hidden", "laila-membership"):
        for call in (store.load, store.forget, store.exists, store.verify_replicas, store.history):
            with pytest.raises(BadName):
                call(name)
        with pytest.raises(BadName):
            store.save(name, artifact("x"))
    with pytest.raises(BadValue, match="create_maif"):
        store.save("plan", "text")  # type: ignore[arg-type]


def test_a_closed_store_says_so(places: list[str]) -> None:
    store = ReplicatedStore(places)
    store.save("plan", artifact("one"))
    loaded = store.load("plan")
    store.close()
    store.close()
    assert text(loaded) == "one"
    for call in (
        lambda: store.load("plan"),
        store.names,
        store.repair,
        lambda: store.save("plan", artifact("x")),
    ):
        with pytest.raises(Closed):
            call()


def test_the_same_calls_for_coroutines(store: ReplicatedStore) -> None:
    async def work() -> None:
        made = [store.save_async(f"plan-{number}", artifact(str(number))) for number in range(6)]
        versions = await asyncio.gather(*made)
        assert [version.sequence for version in versions] == [1] * 6
        assert text(await store.load_async("plan-3")) == "3"
        assert len(await store.names_async()) == 6
        assert await store.exists_async("plan-1")
        assert (await store.history_async("plan-1"))[0].sequence == 1
        assert all(row["valid"] for row in (await store.verify_replicas_async("plan-1")).values())
        assert (await store.repair_async()).ok
        await store.forget_async("plan-1")
        watched = store.watch_async("plan-2", timeout=20, interval=0.02)
        assert text(await anext(watched)) == "2"
        await store.save_async("plan-2", artifact("2b"))
        assert text(await anext(watched)) == "2b"
        await watched.aclose()  # type: ignore[attr-defined]

    asyncio.run(work())


def test_watching_sees_each_newest_version_and_ends(store: ReplicatedStore) -> None:
    seen: list[str] = []
    began = threading.Event()

    def watch() -> None:
        for found in itertools.islice(store.watch("plan", timeout=60, interval=0.02), 2):
            seen.append(text(found))
            began.set()

    watcher = threading.Thread(target=watch)
    watcher.start()
    time.sleep(0.1)
    store.save("plan", artifact("one"))
    assert began.wait(60)
    store.forget("plan")
    store.save("plan", artifact("two"))
    watcher.join(60)
    assert seen == ["one", "two"]
    assert [text(found) for found in store.watch("plan", timeout=0.1, interval=0.02)] == ["two"]


@pytest.mark.real
def test_a_second_program_sees_what_the_first_saved(places: list[str], store: ReplicatedStore) -> None:
    store.save("plan", artifact("one"))
    program = (
        "import sys\nfrom laila import ReplicatedStore\n"
        "with ReplicatedStore(sys.argv[1:]) as store:\n"
        "    artifact = store.load('plan')\n"
        "    artifact.add_text('two')\n"
        "    print(store.save('plan', artifact).sequence)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, *places], capture_output=True, text=True, timeout=60
    )
    assert done.stdout == "2\n", done.stderr
    assert len(store.load("plan").get_content_list()) == 2


def test_who_was_overtaken_is_told(store: ReplicatedStore, places: list[str]) -> None:
    store.save("plan", artifact("one"))
    first, second = store.load("plan"), store.load("plan")
    first.add_text("mine")
    second.add_text("yours")
    store.save("plan", first)
    with pytest.raises(AlreadyPublished, match="load it again"):
        store.save("plan", second)
    store.save("plan", second.copy())
    assert store.load("plan").get_content_list()[1]["text"] == "yours"


def test_files_of_the_naive_program_are_taken_over(places: list[str]) -> None:
    """It saves `artifact.save(f"{replica}/{name}.maif")` in every directory; so stores may have begun."""
    made = artifact("from before")
    for place in places:
        Path(place).mkdir()
        made.save(f"{place}/old.maif")
    with ReplicatedStore(places) as store:
        assert store.names() == ["old"]
        loaded = store.load("old")
        assert text(loaded) == "from before"
        loaded.add_text("and now")
        assert store.save("old", loaded).sequence == 1
        assert all(row["valid"] and row["version"] == 1 for row in store.verify_replicas("old").values())


# -- what goes wrong with directories --------------------------------------------------------------------


def test_a_directory_that_cannot_be_used_is_one_replica_less(tmp_path: Path) -> None:
    blocked = tmp_path / "file"
    blocked.write_text("in the way")
    places = [str(tmp_path / "primary"), str(tmp_path / "backup1"), str(blocked / "backup2")]
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
        assert text(store.load("plan")) == "one"
        row = store.verify_replicas("plan")[places[2]]
        assert not row["exists"]
        assert row["error"]
        assert store.status()["quorum"]
    with pytest.raises(QuorumLost) as lost:
        ReplicatedStore([str(tmp_path / "new"), *(str(blocked / name) for name in "ab")], timeout=5)
    assert set(lost.value.reasons) == {str(blocked / name) for name in "ab"}


def test_directories_that_vanish_under_the_store(store: ReplicatedStore, places: list[str]) -> None:
    store.save("plan", artifact("one"))
    remove(places[1])
    store.save("plan", artifact("two"))
    assert text(store.load("plan")) == "two"
    remove(places[0])
    with pytest.raises(QuorumLost) as lost:
        store.load("plan")
    assert {places[0], places[1]} <= set(lost.value.reasons)
    with pytest.raises(QuorumLost):
        store.save("plan", artifact("three"))


def test_a_blank_disk_is_filled_before_it_counts(places: list[str], tmp_path: Path) -> None:
    with ReplicatedStore(places, background=False) as store:
        for number in range(8):
            store.save(f"plan-{number}", artifact(str(number)))
        store.forget("plan-7")
        assert store.repair().ok
    remove(places[0])
    Path(places[0]).mkdir()
    with ReplicatedStore(places, background=False) as store:
        states = {row["where"]: row["state"] for row in store.status()["replicas"]}
        assert states == {places[0]: "rebuilding", places[1]: "ok", places[2]: "ok"}
        moved = shutil.move(places[1], tmp_path / "away")
        with pytest.raises(QuorumLost, match="being rebuilt"):  # one that counts, and one that does not yet
            store.load("plan-3")
        shutil.move(moved, places[1])
        report = store.repair()
        assert report.ok
        assert report.rebuilt == [places[0]]
        assert store.view.number > 1  # so that it has a vote on the next change again
        assert all(row["state"] == "ok" for row in store.status()["replicas"])
    remove(places[2])
    with ReplicatedStore(places, background=False) as store:
        assert len(store.names()) == 7
        assert text(store.load("plan-3")) == "3"


def test_a_disk_that_is_exchanged_while_programs_run_is_rebuilt(
    store: ReplicatedStore, places: list[str]
) -> None:
    for number in range(5):
        store.save(f"plan-{number}", artifact(str(number)))
    remove(places[0])
    with pytest.raises(FileNotFoundError):
        store.load("plan-5")
    Path(places[0]).mkdir()
    wait_until(
        lambda: all(row["state"] == "ok" for row in store.status()["replicas"]), "the new disk to be rebuilt"
    )
    assert store.compare().ok
    assert sorted(Path(places[0]).glob("*.maif")) == [
        Path(places[0], f"plan-{number}.maif") for number in range(5)
    ]


@pytest.mark.parametrize("rebuilt", [False, True])
def test_the_list_of_an_exchanged_disk_does_not_count(
    places: list[str], monkeypatch: pytest.MonkeyPatch, rebuilt: bool
) -> None:
    """Neither while the program still trusts the old identity, nor when the rebuild ends just after the listing."""
    override_timeouts(monkeypatch, identity_cache=3600.0)
    with ReplicatedStore(places, background=False) as store:
        assert store.names() == []
        store.repair()  # it has read all identities
        away = Path(places[1]).rename(f"{places[1]}-away")
        with ReplicatedStore(places, background=False) as writer:
            writer.save("plan", artifact("on the first and the third replica"))
        away.rename(places[1])
        remove(places[0])
        Path(places[0]).mkdir()
        honest = DirectoryReplica.names

        def names(replica: DirectoryReplica, number: int) -> Listing:
            if replica.where == places[2]:
                raise StorageError("it is away")
            listing = honest(replica, number)
            if rebuilt and replica.where == places[0]:
                monkeypatch.undo()
                with ReplicatedStore(places, background=False) as other:
                    assert other.repair().rebuilt == [places[0]]
            return listing

        monkeypatch.setattr(DirectoryReplica, "names", names)
        if rebuilt:
            assert store.names() == ["plan"]
        else:
            with pytest.raises(QuorumLost, match="its list does not count"):
                store.names()


READER = """
import os, sys
from laila import ReplicatedStore
from laila.artifacts import TrustSet, default_identity
from laila.cli.main import main
from laila.maif import create_maif
ground = sys.argv[1]
places = [f"{ground}/{name}" for name in ("primary", "backup1", "backup2")]
artifact = create_maif("doc")
artifact.add_text("text")
with ReplicatedStore(places) as store:
    store.save("doc", artifact)
    store.save("gone", artifact.copy())
    store.forget("gone")
    assert store.repair().ok
author = default_identity()
key = author.key.public_key().public_bytes_raw().hex()
arguments = ["replicas", "status", "--replica", ",".join(places), "--trust", key]
main(arguments)  # as root, who can read the modules that it imports
os.environ["LAILA_STATE_DIR"] = state = f"{ground}/reader"
os.mkdir(state)
os.chown(state, 65534, 65534)
os.setegid(65534)
os.seteuid(65534)
with ReplicatedStore(places, trust=TrustSet([author])) as store:
    assert store.load("doc").get_content_list()[0]["text"] == "text"
    assert store.names() == ["doc"]
    assert not store.exists("gone")
    assert all(row["valid"] and not row["error"] for row in store.verify_replicas("doc").values())
    assert [row["state"] for row in store.status()["replicas"]] == ["ok"] * 3
sys.exit(main(arguments))
"""


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become somebody else")
def test_a_user_who_may_only_read_sees_healthy_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory() as ground:  # pytest's own directories are closed to others
        Path(ground).chmod(0o755)
        monkeypatch.setenv("LAILA_STATE_DIR", f"{ground}/author")
        done = subprocess.run(
            [sys.executable, "-c", READER, ground], capture_output=True, text=True, timeout=120
        )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count(" ok ") == 6, done.stdout


def test_a_put_does_not_make_a_directory_that_vanished_just_before(
    places: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would count as an exchanged disk, and the replica would be rebuilt below a missing mount."""
    make = DirectoryLayout.make_metadata_dirs

    def late(layout: DirectoryLayout, **options: Any) -> None:
        if str(layout.root) == places[0] and layout.root.exists():
            remove(places[0])
        make(layout, **options)

    with ReplicatedStore(places, background=False) as store:
        monkeypatch.setattr(DirectoryLayout, "make_metadata_dirs", late)
        store.save("plan", artifact("one"))
        store._register.rounds.wait_for_puts("plan", 60)
    assert not Path(places[0]).exists()


def test_a_missing_directory_is_no_blank_disk(places: list[str]) -> None:
    """It may be one that is not mounted: nothing is made in its place, until somebody makes it."""
    with ReplicatedStore(places, background=False) as store:
        store.save("plan", artifact("one"))
    remove(places[1])
    with ReplicatedStore(places, background=False) as store:
        store.save("plan", artifact("two"))
        row = store.verify_replicas("plan")[places[1]]
        assert "mount its volume, or create an empty directory" in row["error"]
        assert not Path(places[1]).exists()
        Path(places[1]).mkdir()
        assert store.repair().rebuilt == [places[1]]
        assert all(row["valid"] for row in store.verify_replicas("plan").values())


def test_a_store_heals_what_it_owes_by_itself(places: list[str], tmp_path: Path) -> None:
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
        wait_until(lambda: all(row["valid"] for row in store.verify_replicas("plan").values()), "all have it")
        away = tmp_path / "away"
        shutil.move(places[2], away)
        store.save("plan", artifact("two"))
        assert store.verify_replicas("plan")[places[2]]["error"]
        shutil.move(away, places[2])
        wait_until(
            lambda: [row["version"] for row in store.verify_replicas("plan").values()] == [2, 2, 2],
            "the one that was away is up to date",
        )


def test_what_a_replica_that_is_away_misses_is_owed_to_it(places: list[str], tmp_path: Path) -> None:
    """Also when it is found to be away before anything is put: nobody else knows of it, and it is noted on disk."""
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
        shutil.move(places[2], tmp_path / "away")
        time.sleep(DEFAULT_TIMEOUTS.identity_cache + 0.2)
        store.save("plan", artifact("two"))

        def owed() -> int:
            where = {member.id: member.where for member in store.members}
            return {where[row["id"]]: row["owed"] for row in store.anti_entropy.status()["replicas"]}[
                places[2]
            ]

        wait_until(lambda: owed() == 1, "the debt is noted")
    (directory,) = tmp_path.rglob("owed")
    assert list(Hints(directory).pending().values()) == [["plan"]]  # a hint under way has another file name


def test_comparing_all_names_reads_no_content(store: ReplicatedStore, places: list[str]) -> None:
    for number in range(40):
        store.save(f"plan-{number}", artifact(str(number)))
    assert store.repair().ok
    found = store.compare()
    assert (found.ok, found.names, found.exchanges) == (True, 40, 1)
    (Path(places[1]) / "plan-3.maif").unlink()
    found = store.compare()
    assert list(found.differing) == ["plan-3"]
    assert found.differing["plan-3"][places[0]]["version"] == 1
    assert "removed" in found.differing["plan-3"][places[1]]["error"]
    assert found.as_dict()["ok"] is False
    assert store.repair().ok
    assert store.compare().ok
    remove(places[2])
    assert list(store.compare().unreachable) == [places[2]]


def test_a_name_that_a_majority_lost_must_be_accepted(places: list[str]) -> None:
    """Two of three lost it: the third is not believed by itself, until somebody says so."""
    with ReplicatedStore(places, background=False) as store:
        store.save("plan", artifact("one"))
        assert store.repair().ok
        for place in places[:2]:
            (Path(place) / "plan.maif").write_bytes(b"damaged")
        with pytest.raises(QuorumLost):
            store.load("plan")
        with pytest.raises(QuorumLost):
            store.save("plan", artifact("two"))
        assert store.accept("plan").sequence == 1  # type: ignore[union-attr]
        assert text(store.load("plan")) == "one"
        assert [row["valid"] for row in store.verify_replicas("plan").values()] == [True] * 3
        for place in places:
            (Path(place) / "plan.maif").unlink()
        assert store.accept("plan") is None
        assert not store.exists("plan")
        remove(places[0])
        remove(places[1])
        with pytest.raises(QuorumLost, match="the others may have it"):
            store.accept("plan")


def test_repair_of_a_name_finds_what_verifying_it_found(store: ReplicatedStore, places: list[str]) -> None:
    """Damage that nobody has read yet has the right digest in its head."""
    store.save("plan", artifact("one " * 200))
    assert store.repair().ok
    path = Path(places[1]) / "plan.maif"
    data = bytearray(path.read_bytes())
    data[len(data) // 3] ^= 4
    path.write_bytes(data)
    row = store.verify_replicas("plan")[places[1]]
    assert (row["exists"], row["valid"], row["lag"]) == (True, False, None)
    assert store.repair("plan").ok
    assert all(row["valid"] for row in store.verify_replicas("plan").values())


def test_two_stores_mixed_up(tmp_path: Path) -> None:
    for one in "ab":
        with ReplicatedStore([str(tmp_path / f"{one}{number}") for number in range(3)]) as store:
            store.save("plan", artifact(one))
    with pytest.raises(MixedReplicas, match="store"):
        ReplicatedStore([str(tmp_path / name) for name in ("a0", "a1", "b2")])
    shutil.rmtree(tmp_path / "a2")
    shutil.copytree(tmp_path / "b2", tmp_path / "a2")
    with (
        contextlib.suppress(MixedReplicas),
        ReplicatedStore([str(tmp_path / f"a{number}") for number in range(3)]) as store,
    ):
        assert text(store.load("plan")) == "a"
        assert "store" in store.verify_replicas("plan")[str(tmp_path / "a2")]["error"]


def contents_of(directory: str) -> dict[str, bytes]:
    """All but the lock files."""
    files = [path for path in Path(directory).rglob("*") if path.is_file() and path.parent.name != "locks"]
    return {str(path): path.read_bytes() for path in files}


def test_a_copy_of_a_replica_is_refused_and_unchanged(places: list[str], tmp_path: Path) -> None:
    """Opened as the replica itself, a backup would be brought up to date, and programs would write to the original."""
    copy = str(tmp_path / "copy")
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
        assert store.repair().ok  # all have it
        shutil.copytree(places[0], copy)
        store.save("plan", artifact("two"))
    before = contents_of(copy), contents_of(places[0])
    for listed in ([copy], [copy, *places[1:]]):
        with pytest.raises(MixedReplicas, match=f"copy is a copy of {places[0]}.*laila replicas detach"):
            ReplicatedStore(listed)
    assert (contents_of(copy), contents_of(places[0])) == before
    detach(copy)
    with ReplicatedStore([copy]) as store:
        assert text(store.load("plan")) == "one"
        store.save("plan", artifact("of the copy"))
    with ReplicatedStore(places) as store:
        assert text(store.load("plan")) == "two"


def test_copies_of_all_replicas_are_refused_too(places: list[str], tmp_path: Path) -> None:
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
        assert store.repair().ok
    copies = [str(tmp_path / f"test-{name}") for name in THREE]
    for place, copy in zip(places, copies, strict=True):
        shutil.copytree(place, copy)
    with pytest.raises(MixedReplicas, match="is a copy of"):
        ReplicatedStore(copies)
    for copy in copies:
        detach(copy)
    with ReplicatedStore(copies) as store:
        store.save("plan", artifact("a test"))
        assert {member.where for member in store.members} == set(copies)
    with ReplicatedStore(places) as store:
        assert text(store.load("plan")) == "one"


def test_a_replica_that_moved_or_has_two_names_is_no_copy(places: list[str], tmp_path: Path) -> None:
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
    moved, link = tmp_path / "moved", tmp_path / "link"
    Path(places[0]).rename(moved)
    link.symlink_to(places[1])
    with pytest.warns(MembershipDiffers, match="which is the member"):
        store = ReplicatedStore([moved, link])
    with store:
        assert text(store.load("plan")) == "one"


def test_the_search_for_copies_raises_no_alarm(places: list[str]) -> None:
    """A store that is being opened marks a name in a replica, to recognize the place in another one."""
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
        assert store.repair().ok
        with contextlib.closing(DirectoryReplica(Path(places[0]), TrustSet.default())) as marked:
            marked.mark_suspect(f"clone-{'5' * 32}", f"clone-{'5' * 32}")
        assert [row["state"] for row in store.status()["replicas"]] == ["ok"] * 3
        assert store.compare().ok


def test_what_is_no_copy_is_not_detached(places: list[str], tmp_path: Path) -> None:
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
    with pytest.raises(BadConfig, match="is a replica at its own location"):
        detach(places[0])
    snapshot = Path(places[0]).rename(tmp_path / "snapshot")  # one of a whole disk has the inodes of the disk
    assert main(["replicas", "detach", str(snapshot)]) == 2
    assert main(["replicas", "detach", "--copy", str(snapshot)]) == 0
    (tmp_path / "empty").mkdir()
    with pytest.raises(BadConfig, match="belongs to no store"):
        detach(tmp_path / "empty")


def test_the_membership_counts_and_not_the_list(places: list[str], tmp_path: Path) -> None:
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
        store.replace_replica(places[2], str(tmp_path / "new"))
    with pytest.warns(MembershipDiffers, match="new"):
        store = ReplicatedStore(places[:2])
    with store:
        assert [member.where for member in store.members] == [*places[:2], str(tmp_path / "new")]
        assert text(store.load("plan")) == "one"
    uninvited = tmp_path / "uninvited"
    with pytest.warns(MembershipDiffers, match="uninvited is listed, is not a member"):
        ReplicatedStore([*places[:2], uninvited]).close()
    assert not uninvited.exists()
    uninvited.mkdir()
    with pytest.raises((MixedReplicas, BadConfig), match="add_replica"):
        ReplicatedStore([*places[:2], uninvited])


def test_clocks_hours_apart_decide_nothing(places: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    real, real_ns = time.time, time.time_ns
    with ReplicatedStore(places) as ahead, ReplicatedStore(places) as behind:
        for turn in range(4):
            hours = 9 * 3600 * (1 if turn % 2 else -1)
            monkeypatch.setattr(time, "time", lambda hours=hours: real() + hours)
            monkeypatch.setattr(time, "time_ns", lambda hours=hours: real_ns() + hours * 10**9)
            (ahead if turn % 2 else behind).save("plan", artifact(str(turn)))
            assert text(ahead.load("plan")) == text(behind.load("plan")) == str(turn)


# -- peers, pools, and all together ----------------------------------------------------------------------


@contextlib.contextmanager
def served(root: Path, name: str) -> Iterator[tuple[DefaultPolicy, int]]:
    """A node in this process that serves a replica called "store"."""
    with node(name) as (policy, listener):
        trust = TrustSet([policy.identity], secret=SECRET)
        replica = DirectoryReplica(root / name, trust)
        service = ReplicaService(replica, trust, alive=policy.communication.is_connected)
        policy.services.offer("replica/store", service)
        try:
            yield policy, listener.port
        finally:
            service.close()
            replica.close()


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[tuple[DefaultPolicy, int]]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(served(tmp_path, f"node{number}")) for number in range(3)]


def outside() -> DefaultPolicy:
    """A node of its own for the program, which else would be taken for the first of `nodes`."""
    return DefaultPolicy(name="program")


def test_a_node_among_the_replicas_asks_itself_without_a_link(nodes: list[tuple[DefaultPolicy, int]]) -> None:
    places = [f"laila://127.0.0.1:{port}/store" for _, port in nodes]
    with ReplicatedStore(places, secret=SECRET, policy=nodes[0][0], identity=nodes[0][0].identity) as store:
        store.save("plan", artifact("one"))
        wait_until(lambda: all(row["valid"] for row in store.verify_replicas("plan").values()), "all have it")
        assert len(nodes[0][0].communication.links()) == 2


def test_a_node_reaches_its_replica_by_its_own_name_when_it_joins_again(
    nodes: list[tuple[DefaultPolicy, int]], tmp_path: Path
) -> None:
    """A node opens the store with its directory. After a removal it knows only the place in the membership."""
    policy, places = nodes[0][0], [f"laila://node{number}/store" for number in range(3)]
    with outside() as program:
        for number, (_, port) in enumerate(nodes):
            for caller in (program, policy) if number else (program,):
                caller.communication.add_tcpip_peer("127.0.0.1", port, SECRET)
        with ReplicatedStore(places, secret=SECRET, policy=program, background=False) as store:
            assert store.repair().ok
            with pytest.warns(MembershipDiffers):
                own = ReplicatedStore([tmp_path / "node0"], secret=SECRET, policy=policy, background=False)
            with own:
                store.remove_replica(places[0])
                assert (own.names(), len(own.members)) == ([], 2)
                store.add_replica(places[0])
                assert own.names() == []
                assert [row["state"] for row in own.status()["replicas"]] == ["ok"] * 3


def test_a_node_s_own_dialers_are_used_and_stay(nodes: list[tuple[DefaultPolicy, int]]) -> None:
    with outside() as policy:
        kept = [policy.communication.maintain("127.0.0.1", port, SECRET) for _, port in nodes]
        places = [f"laila://127.0.0.1:{port}/store" for _, port in nodes]
        with ReplicatedStore(places, secret=SECRET, policy=policy) as store:
            store.save("plan", artifact("one"))
        assert policy.communication.dialers == kept
        assert not any(dialer.closed for dialer in kept)


def test_over_peers_by_address(nodes: list[tuple[DefaultPolicy, int]], tmp_path: Path) -> None:
    places = [f"laila://127.0.0.1:{port}/store" for _, port in nodes]
    with outside() as policy, ReplicatedStore(places, secret=SECRET, policy=policy) as store:
        store.save("plan", artifact("one"))
        big = create_maif("big")
        big.add_binary(bytes(range(256)) * 20_000)  # 5 MB: in pieces, and by a file on this side
        store.save("big", big)
        assert len(store.load("big").get_content_list()[0]["content"]) == 256 * 20_000
        wait_until(lambda: all(row["valid"] for row in store.verify_replicas("big").values()), "all have it")
        nodes[0][0].close()
        store.save("plan", artifact("two"))
        assert text(store.load("plan")) == "two"
        assert "not connected" in store.verify_replicas("plan")[places[0]]["error"]
        nodes[1][0].close()
        with (
            ReplicatedStore(places, secret=SECRET, policy=policy, timeout=2) as hasty,
            pytest.raises(QuorumLost, match="not connected"),
        ):
            hasty.load("plan")


def test_the_directory_of_a_node_is_known_by_its_path_too(
    nodes: list[tuple[DefaultPolicy, int]], tmp_path: Path
) -> None:
    """It is the same place, reached in another way; a copy of it is not."""
    places = [f"laila://127.0.0.1:{port}/store" for _, port in nodes]
    with outside() as policy:
        with ReplicatedStore(places, secret=SECRET, policy=policy) as store:
            store.save("plan", artifact("one"))
            assert store.repair().ok
        with pytest.warns(MembershipDiffers, match="node0 is listed, which is the member laila://"):
            store = ReplicatedStore([tmp_path / "node0", places[1]], secret=SECRET, policy=policy)
        with store:
            assert text(store.load("plan")) == "one"
            assert store.names() == ["plan"]
        shutil.copytree(tmp_path / "node0", tmp_path / "copy")
        with pytest.raises(MixedReplicas, match="copy is a copy of laila://"):
            ReplicatedStore([tmp_path / "copy"], secret=SECRET, policy=policy)


def test_a_copy_is_told_from_the_directory_of_a_node_that_is_down(
    nodes: list[tuple[DefaultPolicy, int]], tmp_path: Path
) -> None:
    places = [f"laila://127.0.0.1:{port}/store" for _, port in nodes]
    copy = tmp_path / "copy"
    with outside() as policy:
        with ReplicatedStore(places, secret=SECRET, policy=policy) as store:
            store.save("plan", artifact("one"))
            assert store.repair().ok
        shutil.copytree(tmp_path / "node0", copy)
        with pytest.raises(BadConfig, match=f"at its own location.*members remove {places[0]}"):
            detach(tmp_path / "node0")
        nodes[0][0].close()
        before = contents_of(str(copy))
        for listed in ([copy], [copy, *places[1:]]):
            with pytest.raises(
                MixedReplicas, match=f"copy is a copy of {places[0]}, which may still exist.*--lost"
            ):
                ReplicatedStore(listed, secret=SECRET, policy=policy)
        assert contents_of(str(copy)) == before
        (tmp_path / "node0").rename(tmp_path / "moved")  # as a volume that is mounted elsewhere
        with pytest.warns(MembershipDiffers, match="moved is listed, which is the member laila://"):
            store = ReplicatedStore([tmp_path / "moved", places[1]], secret=SECRET, policy=policy)
        with store:
            assert text(store.load("plan")) == "one"
        detach(copy)
        with ReplicatedStore(places, secret=SECRET, policy=policy) as store:
            store.replace_replica(places[0], str(copy), lost=True)
            assert text(store.load("plan")) == "one"
            assert str(copy) in {member.where for member in store.members}


def test_a_copied_pool_is_told_from_its_original_by_its_file(tmp_path: Path) -> None:
    """Its nickname is the same."""

    def opened(file: str) -> str:
        with DefaultPolicy() as policy, SqlitePool(tmp_path / file) as pool:
            policy.memory.extend(pool, pool_nickname="cold")
            with ReplicatedStore(["pool:cold"], policy=policy, background=False) as store:
                if not store.exists("plan"):
                    store.save("plan", artifact(file))
                return text(store.load("plan"))

    assert opened("a.db") == "a.db"
    shutil.copy(tmp_path / "a.db", tmp_path / "copy.db")
    with pytest.raises(MixedReplicas, match=r"pool:cold is a copy of .*a\.db.*detach_pool"):
        opened("copy.db")
    (tmp_path / "a.db").unlink()
    assert opened("copy.db") == "a.db"
    shutil.copy(tmp_path / "copy.db", tmp_path / "a.db")
    assert opened("copy.db") == "a.db"  # it is the original now
    with pytest.raises(MixedReplicas, match=r"is a copy of .*copy\.db"):
        opened("a.db")
    (tmp_path / "copy.db").rename(tmp_path / "renamed.db")
    (tmp_path / "a.db").rename(tmp_path / "copy.db")
    assert opened("renamed.db") == "a.db"


def test_an_identity_without_a_home_is_read_and_gets_one(places: list[str]) -> None:
    """Older versions of laila wrote no home."""
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
    identity = Path(places[0], ".laila", "replica.json")
    fields = json.loads(identity.read_text())
    identity.write_text(json.dumps({key: value for key, value in fields.items() if key != "home"}))
    with ReplicatedStore(places) as store:
        assert text(store.load("plan")) == "one"
    assert json.loads(identity.read_text()) == fields


def test_over_peers_by_name_with_the_program_s_own_links(nodes: list[tuple[DefaultPolicy, int]]) -> None:
    with DefaultPolicy(name="program") as policy:
        for _, port in nodes:
            policy.communication.add_tcpip_peer("127.0.0.1", port, SECRET)
        places = [f"laila://node{number}/store" for number in range(3)]
        with ReplicatedStore(places, policy=policy, secret=SECRET, identity=policy.identity) as store:
            store.save("plan", artifact("one"))
            assert text(store.load("plan")) == "one"
        assert len(policy.communication.links()) == 3  # they are the policy's, and stay


def test_a_wrong_secret_and_a_node_without_a_replica(
    nodes: list[tuple[DefaultPolicy, int]], tmp_path: Path
) -> None:
    places = [f"laila://127.0.0.1:{port}/store" for _, port in nodes]
    with outside() as policy, pytest.raises(QuorumLost) as lost:
        ReplicatedStore(places, secret=uuid.uuid4().hex, timeout=10, policy=policy)
    assert all("secret" in reason for reason in lost.value.reasons.values()), lost.value.reasons
    with outside() as policy:
        ReplicatedStore(places, secret=SECRET, policy=policy).close()
    nodes[2][0].services._handlers.clear()
    with outside() as policy, ReplicatedStore(places, secret=SECRET, policy=policy) as store:
        store.save("plan", artifact("one"))
        assert "LAILA_REPLICAS" in store.verify_replicas("plan")[places[2]]["error"]


def test_a_node_of_another_version_is_one_replica_less(
    nodes: list[tuple[DefaultPolicy, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that speaks no protocol version of ours is named, with what to do; two of three are enough."""
    places = [f"laila://127.0.0.1:{port}/store" for _, port in nodes]
    with outside() as policy:
        ReplicatedStore(places, secret=SECRET, policy=policy).close()
    older = nodes[2][0].communication
    hello = older._hello()
    other = Hello(hello.node_id, "future", hello.instance, first=7, last=9)
    monkeypatch.setattr(older, "_hello", lambda: other)
    with outside() as policy, ReplicatedStore(places, secret=SECRET, policy=policy) as store:
        store.save("plan", artifact("one"))
        assert text(store.load("plan")) == "one"
        assert "upgrade" in store.verify_replicas("plan")[places[2]]["error"]


def test_mixed_at_will(nodes: list[tuple[DefaultPolicy, int]], tmp_path: Path) -> None:
    """A directory, a peer and a pool; each may go."""
    with contextlib.ExitStack() as stack:
        pool, policy = stack.enter_context(SqlitePool(tmp_path / "pool.db")), stack.enter_context(outside())
        places: list[Any] = [tmp_path / "here", f"laila://127.0.0.1:{nodes[0][1]}/store", pool]
        with ReplicatedStore(places, secret=SECRET, background=False, policy=policy) as store:
            store.save("plan", artifact("one"))
            assert store.repair().ok
            found = store.verify_replicas("plan")
            assert next(iter(found)) == str(tmp_path / "here")
            assert len({row["digest"] for row in found.values()}) == 1
            assert all(row["valid"] for row in found.values())
            shutil.rmtree(tmp_path / "here")
            assert text(store.load("plan")) == "one"
            store.save("plan", artifact("two"))
        (tmp_path / "here").mkdir()
        pool.close()
        places[2] = stack.enter_context(SqlitePool(tmp_path / "pool.db"))  # as another program would have it
        with ReplicatedStore(places, secret=SECRET, background=False, policy=policy) as store:
            assert text(store.load("plan")) == "two"
            assert store.repair().ok
            nodes[0][0].close()
            assert text(store.load("plan")) == "two"


def test_warnings_are_for_what_differs_only(places: list[str]) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for order in (places, places[::-1]):
            ReplicatedStore(order).close()
