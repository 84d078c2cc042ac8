"""The register over real directories: what a quorum promises, with replicas that fail, hang, lie and forget."""

from __future__ import annotations

import itertools
import random
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from laila.artifacts import Signer, TrustSet, create_maif
from laila.common.ids import node_id
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    BadConfig,
    BadValue,
    MembershipStale,
    PeerLost,
    QuorumLost,
    RolledBack,
    StorageError,
    Unreachable,
    UntrustedSigner,
)
from laila.peering.transport.identity import Identity
from laila.stores.replicated.model import quorum_call
from laila.stores.replicated.model.configuration import Quorums
from laila.stores.replicated.model.replica import Listing
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Suspect, Tag, VersionInfo, first_ballot
from laila.stores.replicated.remote.peer_replica import Unavailable
from tests.stores.replicated.cluster import Client, Cluster, cluster
from tests.stores.replicated.timing import override_timeouts
from tests.support.effort import amount
from tests.support.waiting import wait_until

A, B, C = (f"{number:032x}" for number in range(3))


@pytest.fixture
def signer() -> Signer:
    return Signer(Identity.ephemeral())


@pytest.fixture
def trust(signer: Signer) -> TrustSet:
    return TrustSet([signer])


@pytest.fixture
def three(tmp_path: Path, signer: Signer, trust: TrustSet) -> Iterator[Cluster]:
    with cluster(tmp_path, signer, trust) as made:
        yield made


def test_what_was_saved_is_loaded_and_all_replicas_have_the_same_bytes(three: Cluster) -> None:
    client = three.client()
    assert client.load("plan") is None
    client.save("plan", "one")
    client.save("plan", "two")
    assert client.text("plan") == "two"
    three.close_clients()
    assert len({three.file(id, "plan").read_bytes() for id in (A, B, C)}) == 1


def test_a_minority_may_be_away(three: Cluster) -> None:
    client = three.client()
    three.replicas[B].down(Unreachable("it is away"))
    client.save("plan", "one")
    assert client.text("plan") == "one"
    wait_until(lambda: client.owed == {(B, "plan")}, "what the one that is away is owed")
    three.replicas[B].up()
    three.replicas[A].down(StorageError("its disk broke", reason="EIO"))
    assert client.text("plan") == "one"


def test_without_a_majority_nothing_is_claimed(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.replicas[A].down(StorageError("its disk broke", reason="EIO"))
    three.replicas[C].down(Unavailable("node C does not answer"))
    for call in (lambda: client.load("plan"), lambda: client.save("plan", "two")):
        with pytest.raises(QuorumLost) as lost:
            call()
        assert lost.value.needed == 2
        assert lost.value.reasons == {
            three.replicas[A].where: "its disk broke",
            three.replicas[C].where: "node C does not answer",
        }
        assert "node C does not answer" in str(lost.value)


@pytest.mark.parametrize("call", ["fetch", "put"])
def test_a_call_in_flight_waits_for_a_node_that_restarts(three: Cluster, call: str) -> None:
    """While it waits it only probes: a large version is not transferred again and again."""
    three.plant("plan", 1, A, B, C)
    client, probes = three.client(timeout=60), itertools.count()
    three.replicas[B].down(Unreachable("it is down"))

    def probed(stat: Callable[..., object], names: list[str], number: int) -> object:
        if names and call == "put":
            return stat(names, number)
        if not names and next(probes) == 5:
            three.replicas[C].up()
        raise Unreachable("it is starting")

    three.replicas[C].faults = {"": PeerLost("it stopped", executed="maybe"), "stat": probed}
    if call == "put":
        client.save("plan", "plan 1")
    assert client.text("plan") == "plan 1"
    assert three.replicas[A].calls[call] <= len(DEFAULT_TIMEOUTS.quorum_backoff) + 2


def test_a_call_waits_only_where_that_can_help_and_only_until_its_timeout(three: Cluster) -> None:
    three.replicas[B].down(StorageError("its disk broke", reason="EIO"))
    three.replicas[C].down(Unreachable("it is down"))
    with pytest.raises(QuorumLost, match="it is down") as lost:
        three.client(timeout=1).load("plan")
    assert three.replicas[C].where in lost.value.unreachable
    three.replicas[A].down(StorageError("its disk broke", reason="EIO"))
    with pytest.raises(QuorumLost) as lost:
        three.client(timeout=3600).load("plan")
    assert lost.value.unreachable == []


def test_a_write_names_the_replicas_that_an_earlier_attempt_reached(
    three: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried = set[object]()

    def put(replica: object, *_: object) -> None:
        again = replica in tried
        tried.add(replica)
        raise Unavailable("away") if again else PeerLost("the link ended", executed="maybe")

    monkeypatch.setattr(type(three.replicas[A]), "put", put)
    with pytest.raises(QuorumLost) as lost:
        three.client().save("plan", "one")
    assert lost.value.maybe == sorted(replica.where for replica in three.replicas.values())


def test_a_write_that_reached_too_few_is_unknown_and_says_where_it_may_be(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    for id in (B, C):
        three.replicas[id].faults = {"put": StorageError("no space", reason="ENOSPC")}
    artifact = create_maif("writer")
    artifact.add_text("two")
    with pytest.raises(QuorumLost) as lost:
        client.save_artifact("plan", artifact)
    assert lost.value.stored == [three.replicas[A].where]
    assert lost.value.maybe == [three.replicas[B].where, three.replicas[C].where]
    for id in (B, C):
        three.replicas[id].up()
    client.save_artifact("plan", artifact)  # the same version again, not another one
    assert client.load("plan").sequence == 2  # type: ignore[union-attr]
    assert client.text("plan") == "two"


def test_a_read_writes_back_so_that_no_later_read_is_older(three: Cluster) -> None:
    """The version is on one replica only: who reads it puts it on a majority before it returns it."""
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    writer = three.client()
    for id in (B, C):
        three.replicas[id].faults = {"put": StorageError("no space", reason="ENOSPC")}
    with pytest.raises(QuorumLost):
        writer.save("plan", "two")
    for id in (B, C):
        three.replicas[id].up()
    three.replicas[C].down(Unavailable("away"))
    assert three.client().text("plan") == "two"  # A and B
    three.replicas[C].up()
    three.replicas[A].down(Unavailable("away"))
    assert three.client().text("plan") == "two"  # B and C


def test_a_version_that_too_few_have_is_not_shown(three: Cluster) -> None:
    """A load says why, and what to do; that no save works is another error."""
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    for id in (B, C):
        three.replicas[id].faults = {"put": StorageError("it is read-only", reason="EROFS")}
    with pytest.raises(QuorumLost):
        three.client().save("plan", "two")
    three.replicas[C].down(Unavailable("away"))
    with pytest.raises(QuorumLost, match="cannot read 'plan': its version 2 is on too few.*it is read-only"):
        three.client().text("plan")


def test_a_read_does_not_wait_for_a_replica_that_hangs(three: Cluster) -> None:
    client = three.client(timeout=300)
    client.save("plan", "one")
    three.close_clients()
    for hanging in (A, B, C):
        client = three.client(timeout=300)
        three.replicas[hanging].hold()
        began = time.monotonic()
        assert client.text("plan") == "one"
        client.save("plan", "one")
        assert time.monotonic() - began < 150
        three.replicas[hanging].release()


def test_who_hangs_for_ever_is_reported_at_the_deadline(three: Cluster) -> None:
    client = three.client(timeout=0.5)
    three.replicas[A].hold()
    three.replicas[B].hold()
    with pytest.raises(QuorumLost, match=r"no answer within 0\.5 s"):
        client.load("plan")


def test_a_damaged_replica_is_read_around_and_healed(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one " * 500)
    three.close_clients()
    for damaged in (A, B, C):
        path = three.file(damaged, "plan")
        data = bytearray(path.read_bytes())
        data[len(data) // 3] ^= 1
        path.write_bytes(data)
        fresh = three.client()
        for id in {A, B, C} - {damaged}:
            three.replicas[id].faults = {"fetch": StorageError("not now", reason="EIO")}
        with pytest.raises(QuorumLost):
            fresh.text("plan")  # it is asked for the bytes, at last, and cannot give them
        for id in {A, B, C} - {damaged}:
            three.replicas[id].up()
        good = three.file(next(iter({A, B, C} - {damaged})), "plan")
        wait_until(
            lambda path=path, good=good: (  # type: ignore[misc]
                three.client().text("plan") and path.exists() and path.read_bytes() == good.read_bytes()
            ),
            "the damaged file is good again",
        )
        three.close_clients()


def test_a_forger_is_not_believed(three: Cluster, tmp_path: Path) -> None:
    """A replica that shows what a stranger signed, or says that it has what it cannot show, does not count."""
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    stranger = Signer(Identity.ephemeral())
    made = create_maif("x")
    made.add_text("forged")
    made.name_as("plan", sequence=9)
    forged = VersionFile.encode("plan", made, stranger, TrustSet([stranger]))
    invalid_peer = VersionInfo(Tag(2**40, first_ballot(2**40), "f" * 64, "f" * 64), "f" * 64, False, 100, 0.0)
    for id in (A, B, C):
        three.replicas[id].faults = {
            "stat": lambda method, *arguments: [invalid_peer],
            "fetch": lambda method, *arguments: forged,
        }
        reader = three.client()
        assert reader.text("plan") in {"one", "two"}
        reader.save("plan", "two")
        assert reader.load("plan").sequence < 2**20  # type: ignore[union-attr]
        three.replicas[id].up()


def test_a_replica_that_went_back_is_told_so(three: Cluster) -> None:
    """It acknowledged version 2 and has version 1 again: it does not count, until it was healed."""
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    old = three.file(A, "plan").read_bytes()
    client = three.client()
    client.save("plan", "two")
    three.replicas[A].calls.clear()
    wait_until(lambda: three.file(A, "plan").read_bytes() != old, "the second version is there")
    three.replicas[A].faults = {"stat": lambda method, names, number: [_info_of(old, three.trust)]}
    three.replicas[A].faults["fetch"] = lambda method, name, number: VersionFile.of_bytes(
        "plan", old, three.trust
    )
    wait_until(
        lambda: client.text("plan") == "two" and three.replicas[A].calls.get("mark_suspect"), "it was told"
    )
    three.replicas[B].down(Unavailable("away"))
    with pytest.raises(QuorumLost, match="an older state was put back"):
        client.text("plan")


def _info_of(data: bytes, trust: TrustSet) -> VersionInfo:
    with VersionFile.of_bytes("plan", data, trust) as copy:
        return copy.info


@pytest.mark.parametrize("names", [("plan",), ()], ids=["one name", "all names"])
def test_a_quorum_that_went_back_is_noticed_by_who_saw_more(three: Cluster, names: tuple[str, ...]) -> None:
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    old = three.file(A, "plan").read_bytes()
    client = three.client()
    client.save("plan", "two")
    three.close_clients()  # else the reader writes back, and then refuses those replicas by their acknowledgements
    reader = three.client()
    assert reader.text("plan") == "two"
    for id in (A, B, C):
        three.replicas[id].faults = {
            "stat": lambda method, names, number: [_info_of(old, three.trust)],
            "fetch": lambda method, name, number: VersionFile.of_bytes("plan", old, three.trust),
        }
    with pytest.raises(RolledBack, match="has version 1.*already seen version 2"):
        reader.text("plan")
    reader.register.forget_seen(*names)
    assert reader.text("plan") == "one"


def test_forgotten_stays_forgotten(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    client = three.client()
    three.replicas[C].down(Unavailable("away"))
    client.forget("plan")
    assert client.text("plan") is None
    three.replicas[C].up()
    assert three.file(C, "plan").exists()
    three.replicas[A].down(Unavailable("away"))
    assert three.client().text("plan") is None
    assert three.client().register.names() == []
    three.replicas[A].up()
    client.save("plan", "again")
    assert client.load("plan").sequence == 3  # type: ignore[union-attr]


def test_a_replica_that_missed_a_forget_is_owed_it_and_healed(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    client = three.client()
    three.replicas[C].down(Unavailable("away"))
    client.forget("plan")
    three.close_clients()
    assert client.owed == {(C, "plan")}
    three.replicas[C].up()

    def gone() -> bool:
        (found,) = three.replicas[C].stat(["plan"], three.view.number)
        return isinstance(found, VersionInfo) and found.gone

    assert not gone()
    # A load that had its quorum before this replica answered leaves it alone; the next one finds it.
    wait_until(lambda: three.client().load("plan") is None and gone(), "a reader heals the replica")


@pytest.mark.parametrize("full", [(1, 2), (3, 4)], ids=["most old members", "most next members"])
def test_while_the_members_change_a_save_needs_both_groups(
    tmp_path: Path, signer: Signer, trust: TrustSet, full: tuple[int, int]
) -> None:
    """Else a cancelled change loses what only the next members have, and a finished one what only the old ones have."""
    with cluster(tmp_path, signer, trust, 5) as five:
        all_members = five.view.members
        five.view = replace(five.view, members=all_members[:3], next=(all_members[0], *all_members[3:]))
        client = five.client(timeout=5.0)
        client.save("plan", "one")
        for number in full:
            five.replicas[all_members[number].id].faults = {"put": StorageError("no space", reason="ENOSPC")}
        with pytest.raises(QuorumLost):
            client.save("plan", "two")


def test_a_newer_membership_that_cannot_be_found_is_told_at_once(three: Cluster) -> None:
    client, looked = three.client(), []
    client.register.members.stale = looked.append  # type: ignore[method-assign]
    for replica in three.replicas.values():
        replica.down(MembershipStale("it knows membership 9", number=9))
    with pytest.raises(MembershipStale):
        client.text("plan")
    assert len(looked) == 1


@pytest.mark.parametrize("near", [A, B, C])
def test_the_bytes_come_from_this_machine_when_it_has_them(
    three: Cluster, near: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    override_timeouts(monkeypatch, hedge_delay=60.0)  # on a slow machine, another one would be asked too
    three.client().save("plan", "one")
    three.close_clients()
    for id, replica in three.replicas.items():
        replica.remote = id != near  # type: ignore[misc]
        replica.calls.clear()
    assert three.client().text("plan") == "one"
    assert [id for id, replica in three.replicas.items() if "fetch" in replica.calls] == [near]
    assert three.replicas[near].calls["fetch"] == 1


def test_names_are_those_that_a_quorum_has(three: Cluster) -> None:
    client = three.client()
    for name in ("a", "b", "c"):
        client.save(name, name)
    three.replicas[B].down(Unavailable("away"))
    client.save("d", "d")
    client.forget("b")
    three.replicas[B].up()
    assert client.register.names() == ["a", "c", "d"]
    three.replicas[A].down(Unavailable("away"))
    assert three.client().register.names() == ["a", "c", "d"]


def test_an_artifact_is_continued_only_where_it_is_the_newest(three: Cluster) -> None:
    first, second = three.client(), three.client()
    artifact = first.save("plan", "one")
    loaded = second.load("plan")
    assert loaded is not None
    artifact.add_text("two")
    first.save_artifact("plan", artifact)
    loaded.add_text("also two")
    with pytest.raises(AlreadyPublished, match="version 2 was saved since"):
        second.save_artifact("plan", loaded)
    assert [version.sequence for version in first.load("plan").history] == [1, 2]  # type: ignore[union-attr]
    first.forget("plan")
    with pytest.raises(AlreadyPublished, match="forgotten since"):
        first.save_artifact("plan", artifact)
    with pytest.raises(BadValue, match="copy"):
        first.save_artifact("other", artifact)
    assert first.save_artifact("plan", artifact.copy()).sequence == 4


def test_another_signer_makes_another_version(three: Cluster, signer: Signer) -> None:
    other = Signer(Identity.ephemeral())
    three.trust = TrustSet([signer, other])
    three.client().save("plan", "one")
    client = three.client(other)
    loaded = client.load("plan")
    assert loaded is not None
    with pytest.raises(UntrustedSigner):
        VersionFile.encode("plan", loaded.copy(), Signer(Identity.ephemeral()), three.trust)


def test_rebuilding_replicas_take_versions_and_do_not_count_in_reads(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.rebuilding.add(A)
    three.replicas[B].down(Unavailable("away"))
    with pytest.raises(QuorumLost, match="being rebuilt"):
        client.load("plan")
    three.replicas[B].up()
    assert client.text("plan") == "one"


def test_quorums_must_meet() -> None:
    with pytest.raises(BadConfig, match="need not overlap"):
        Quorums(write=1, read=1).check(3)
    Quorums(write=1, read=1, stale=True).check(3)
    Quorums(write=3, read=1).check(3)
    for wrong in (0, 4, True, "2"):
        with pytest.raises(BadConfig, match="from 1 to 3"):
            Quorums(write=wrong).check(3)  # type: ignore[arg-type]


def test_concurrent_writers_and_readers_see_one_register(three: Cluster) -> None:
    """Each reader sees versions rise, and what was acknowledged before it began; replicas come and go meanwhile."""
    clients = [three.client(timeout=30) for _ in range(4)]
    acknowledged = [0]
    lock = threading.Lock()
    errors: list[str] = []
    stop = threading.Event()

    def write(client: Client) -> None:
        for _ in range(15):
            try:
                artifact = client.save("plan", "text")
            except QuorumLost:  # two of them were away at the same moment
                continue
            with lock:
                acknowledged[0] = max(acknowledged[0], artifact.sequence)

    def read(client: Client) -> None:
        last: Tag | None = None
        while not stop.is_set():
            with lock:
                floor = acknowledged[0]
            try:
                copy = client.register.read("plan")
            except QuorumLost:
                continue
            if copy is None:
                found = Tag(0, first_ballot(0), "", "")
            else:
                with copy:
                    found = copy.info.tag
            if found.sequence < floor or (last is not None and found < last):
                errors.append(f"read {found} after {last}, acknowledged was {floor}")
            last = found

    def break_things() -> None:
        rng = random.Random(7)  # noqa: S311  repeatable on purpose
        while not stop.is_set():
            victim = three.replicas[rng.choice((A, B, C))]
            victim.down(Unreachable("a while"))
            time.sleep(rng.uniform(0, 0.02))
            victim.up()
            time.sleep(rng.uniform(0, 0.02))

    writers = [threading.Thread(target=write, args=(client,)) for client in clients[:2]]
    others = [threading.Thread(target=read, args=(client,)) for client in clients[2:]]
    others.append(threading.Thread(target=break_things))
    for thread in (*writers, *others):
        thread.start()
    for thread in writers:
        thread.join(120)
    stop.set()
    for thread in others:
        thread.join(60)
    assert not errors
    assert acknowledged[0] >= 5


def test_an_unsure_replica_counts_again_after_it_was_given_the_newest(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    three.replicas[A].replica.mark_suspect("plan", "a test says so")
    [found] = three.replicas[A].replica.stat(["plan"], 1)
    assert isinstance(found, Suspect)
    client = three.client()

    def counts() -> bool:
        assert client.text("plan") == "one"
        return isinstance(three.replicas[A].replica.stat(["plan"], 1)[0], VersionInfo)

    wait_until(counts, "it counts again")


def test_a_replica_that_acknowledges_a_save_with_an_older_version_does_not_count(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    old = three.file(A, "plan").read_bytes()
    for id in (B, C):
        three.replicas[id].faults = {"put": lambda method, copy, number: _info_of(old, three.trust)}
    client = three.client(timeout=5.0)
    with pytest.raises(QuorumLost):
        client.save("plan", "two")
    assert client.owed == {(B, "plan"), (C, "plan")}


def test_a_replica_that_cannot_show_what_it_reports_does_not_count(three: Cluster) -> None:
    """A and B acknowledged version 2. B went back and is damaged, C missed it, and A answers late: it is waited for."""
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    old = three.file(C, "plan").read_bytes()
    three.replicas[C].down(Unavailable("away"))
    three.client().save("plan", "two")
    three.close_clients()
    three.replicas[C].up()
    three.replicas[C].remote = True  # type: ignore[misc]  # so B is asked for the bytes first

    def damaged(method: Any, *arguments: Any) -> Any:
        threading.Timer(0.3, three.replicas[A].release).start()
        raise ArtifactCorrupt("it is damaged")

    three.replicas[B].faults = {
        "stat": lambda method, names, number: [_info_of(old, three.trust)],
        "fetch": damaged,
    }
    three.replicas[A].hold()
    assert three.client().text("plan") == "two"


def test_a_lost_directory_is_no_empty_one(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    shutil.rmtree(three.replicas[A].where)
    client = three.client()
    assert client.text("plan") == "one"
    three.replicas[B].down(Unavailable("away"))
    with pytest.raises(QuorumLost):
        client.text("plan")


def test_what_is_said_of_a_name_is_put_back_first(three: Cluster) -> None:
    """A tombstone that only one replica has: who is told that the name is gone may rely on it."""
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    client = three.client()
    for id in (B, C):
        three.replicas[id].faults = {"put": StorageError("no space", reason="ENOSPC")}
    with pytest.raises(QuorumLost):
        client.forget("plan")
    for id in (B, C):
        three.replicas[id].up()
    three.replicas[C].down(Unavailable("away"))
    said = three.client().register.agreed("plan")
    assert said is not None
    assert said.gone
    three.replicas[C].up()
    three.replicas[A].down(Unavailable("away"))
    assert three.client().text("plan") is None


def test_a_lone_claim_is_no_fact(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    tombstone = VersionInfo(Tag(2, first_ballot(2), "f" * 64, "f" * 64), "f" * 64, True, 100, 0.0)
    three.replicas[A].faults = {
        "stat": lambda method, names, number: [tombstone for _ in names],
        "fetch": lambda method, name, number: None,
        "names": lambda method, number: Listing(["phantom"], []),
    }
    for _ in range(5):
        said = three.client().register.agreed("plan")
        assert said is not None
        assert not said.gone
        assert three.client().register.names() == ["plan"]


def test_a_replica_is_told_once_that_it_went_back(three: Cluster) -> None:
    """Its mark stands for it from then on: what it is given again is good."""
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    old = three.file(A, "plan").read_bytes()
    client = three.client()
    client.save("plan", "two")
    wait_until(
        lambda: client.register.calls.acknowledged.get((A, "plan")), "it acknowledged the second version"
    )
    three.replicas[A].calls.clear()
    told = three.replicas[A].calls

    def went_back(method: Any, *arguments: Any) -> Any:
        if told.get("mark_suspect"):
            return method(*arguments)
        if arguments[0] == "plan":
            return VersionFile.of_bytes("plan", old, three.trust)
        return [_info_of(old, three.trust)]

    three.replicas[A].faults = {"stat": went_back, "fetch": went_back}
    wait_until(lambda: client.text("plan") == "two" and told.get("mark_suspect"), "it was told")
    wait_until(
        lambda: (
            client.text("plan") == "two"
            and isinstance(three.replicas[A].replica.stat(["plan"], 1)[0], VersionInfo)
        ),
        "it counts again",
    )
    for _ in range(6):
        assert client.text("plan") == "two"
    assert told["mark_suspect"] == 1


def test_a_load_does_not_return_before_a_majority_has_what_it_returns(three: Cluster) -> None:
    client = three.client()
    client.save("plan", "one")
    three.close_clients()
    writer = three.client()
    for id in (B, C):
        three.replicas[id].faults = {"put": StorageError("no space", reason="ENOSPC")}
    with pytest.raises(QuorumLost):
        writer.save("plan", "two")
    holding = threading.Event()

    def held(method: Any, *arguments: Any) -> Any:
        holding.wait(60)
        return method(*arguments)

    three.replicas[B].faults = {"put": held}
    three.replicas[C].down(Unavailable("away"))  # so that a quorum is A, which has it, and B, which does not
    loaded: list[str | None] = []
    loading = threading.Thread(target=lambda: loaded.append(three.client(timeout=60).text("plan")))
    loading.start()
    wait_until(lambda: three.replicas[B].calls.get("put", 0) > 1, "it puts what it read")
    loading.join(0.5)
    assert not loaded  # it has the bytes, and must not show them yet
    holding.set()
    loading.join(60)
    assert loaded == ["two"]


def calls(three: Cluster, what: str) -> int:
    return sum(replica.calls.get(what, 0) for replica in three.replicas.values())


@pytest.fixture
def reader(three: Cluster, monkeypatch: pytest.MonkeyPatch) -> Client:
    """It has just loaded version 1 of "plan", and asks only A and B. No time limit passes."""
    override_timeouts(monkeypatch, read_cache=600.0, hedge_delay=600.0, preferred_quorum=600.0)
    override_timeouts(monkeypatch, preferred_quorum_min_wait=600.0)
    three.plant("plan", 1, A, B, C)
    client = three.client(timeout=600)
    three.replicas[C].down(Unavailable("away"))
    three.replicas[C].remote = True  # type: ignore[misc]  # so it is not asked for the bytes
    assert client.text("plan") == "plan 1"
    client.register.newest("plan")
    wait_until(lambda: three.replicas[C].calls.get("stat") == 2, "all calls have begun")
    for replica in three.replicas.values():
        replica.calls.clear()
    three.replicas[C].up()
    return client


def test_a_load_of_the_same_version_asks_a_quorum_and_fetches_nothing(three: Cluster, reader: Client) -> None:
    first, second = reader.load("plan"), reader.load("plan")
    assert [replica.calls for replica in three.replicas.values()] == [{"stat": 2}, {"stat": 2}, {}]
    assert first is not None
    assert second is not None
    first.add_text("only in the first")
    assert [item["text"] for item in second.get_content_list()] == ["plan 1"]
    assert reader.text("plan") == "plan 1"


@pytest.mark.parametrize("quorum", [(A, B), (A, C), (B, C)])
def test_a_load_sees_a_version_that_another_program_saved_just_now(
    three: Cluster, reader: Client, quorum: tuple[str, str]
) -> None:
    three.plant("plan", 2, *quorum)
    assert reader.text("plan") == "plan 2"


def test_the_others_are_asked_when_the_last_quorum_fails(
    three: Cluster, reader: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At once, and not only in a retry."""
    override_timeouts(monkeypatch, quorum_backoff=())
    three.replicas[A].down(Unavailable("away"))
    assert reader.register.newest("plan", wait=False) is not None
    assert three.replicas[C].calls == {"stat": 1}


def test_a_version_that_was_loaded_just_now_still_needs_a_quorum(three: Cluster, reader: Client) -> None:
    three.replicas[A].down(Unavailable("away"))
    assert reader.text("plan") == "plan 1"
    three.replicas[B].down(Unavailable("away"))
    with pytest.raises(QuorumLost):
        reader.text("plan")


def test_the_bytes_are_fetched_again_after_a_while(three: Cluster, reader: Client, monkeypatch) -> None:
    override_timeouts(monkeypatch, read_cache=0.0)
    assert reader.text("plan") == "plan 1"
    assert calls(three, "fetch") == 1


def test_all_are_asked_when_one_of_the_last_quorum_hangs(three: Cluster, reader: Client, monkeypatch) -> None:
    override_timeouts(monkeypatch, preferred_quorum_min_wait=0.01)
    reader.register.rounds._answered(three.view, [A, B], 0.0)
    three.replicas[A].hold()
    assert reader.register.newest("plan").sequence == 1  # type: ignore[union-attr]


def test_a_signer_that_is_no_longer_trusted_is_refused_in_the_next_load(
    three: Cluster, signer: Signer, monkeypatch: pytest.MonkeyPatch
) -> None:
    override_timeouts(monkeypatch, read_cache=600.0)
    known = {node_id(signer.public_key)}
    three.plant("plan", 1, A, B, C)
    three.trust = TrustSet(node_ids=known)
    client = three.client()
    assert client.text("plan") == "plan 1"
    known.clear()
    with pytest.raises(UntrustedSigner):
        client.text("plan")


def test_a_name_that_cannot_be_stored_fails_no_other_name_of_its_round(three: Cluster, monkeypatch) -> None:
    override_timeouts(monkeypatch, batch_linger=600.0)
    go = threading.Event()

    def put(method: Any, copy: VersionFile, number: int) -> Any:
        assert go.wait(60)
        if copy.name == "bad":
            raise StorageError("its lock is held", reason="EBUSY")
        return method(copy, number)

    for replica in three.replicas.values():
        replica.faults = {"put": put}
    client = three.client(timeout=600)
    monkeypatch.setattr(client.register, "with_retries", lambda work, *_, **__: work(three.view))  # no retry
    rounds = client.register.rounds._promises  # those who share it also share the put
    with ThreadPoolExecutor(4) as pool:
        pool.submit(client.save, "first", "text")
        wait_until(lambda: calls(three, "put") == 3, "the first round runs")
        saves = {name: pool.submit(client.save, name, name) for name in ("a", "bad", "z")}
        wait_until(lambda: rounds._next is not None and len(rounds._next.requests) == 3, "the others wait")
        go.set()
    assert isinstance(saves["bad"].exception(), QuorumLost)
    assert [saves[name].exception() or three.client().text(name) for name in "az"] == ["a", "z"]


def test_a_replica_that_hangs_holds_few_bytes(three: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its queue is bounded; further calls are refused, and become hints."""
    monkeypatch.setattr(quorum_call, "MAX_QUEUED_BYTES", 7 << 20)
    client = three.client()
    client.save("plan-0", "first")
    three.close_clients()
    client = three.client()
    three.replicas[C].hold()
    text = "x" * (3 << 20)
    for number in range(amount(16, 40)):
        client.save(f"plan-{number % 4}", text + str(number))
    queue = client.register.replicas._queues[C]
    assert sum(round.weight for round, _ in list(queue._work)) <= quorum_call.MAX_QUEUED_BYTES
    assert any(id == C for id, _ in client.owed)
    three.replicas[C].release()


@pytest.mark.parametrize("size", [1, 1 << 20])
def test_more_saves_at_once_than_may_wait_for_a_dead_replica(
    three: Cluster, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The replicas are sound and only busy: nothing is refused."""
    monkeypatch.setattr(quorum_call, "MAX_QUEUED_CALLS", 4)
    monkeypatch.setattr(quorum_call, "MAX_QUEUED_BYTES", 4 << 20)

    def slow(method: Any, *arguments: Any) -> Any:
        time.sleep(0.1)
        return method(*arguments)

    for replica in three.replicas.values():
        replica.faults = {"put": slow}
    client = three.client(timeout=300)
    saves = amount(12, 24)
    with ThreadPoolExecutor(saves) as pool:
        list(pool.map(lambda number: client.save(f"plan-{number}", "x" * size), range(saves)))
