"""The worker: replicas come to agree by themselves, and it says how far they are."""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import pytest

from laila.artifacts import Signer, TrustSet
from laila.errors import StorageError, Unreachable
from laila.peering.transport.identity import Identity
from laila.stores.replicated.model.quorum_call import ReplicaGroup
from laila.stores.replicated.model.replica import ReplicaIdentity
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.register.quorum_register import QuorumRegister
from laila.stores.replicated.repair.anti_entropy import AntiEntropyWorker
from laila.stores.replicated.repair.hinted_handoff import EVERYTHING, Hints
from laila.stores.replicated.repair.repair import Repair
from tests.stores.replicated.cluster import STORE, Cluster, cluster
from tests.support.waiting import wait_until

A, B, C = (f"{number:032x}" for number in range(3))
NEVER = 10_000.0


class Harness:
    """A cluster, and the workers of its nodes."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder
        self.groups: list[ReplicaGroup] = []
        self.workers: list[AntiEntropyWorker] = []
        self.hints = Hints(folder / "hints")

    def repair(self, rebuilt: Callable[[], None]) -> Repair:
        replicas = ReplicaGroup(self.cluster.replicas)
        self.groups.append(replicas)
        return Repair(QuorumRegister(self.cluster.members(replicas)), rebuilt=rebuilt)

    def worker(
        self,
        rebuilt: Callable[[], None] = lambda: None,
        interval: float = NEVER,
        scrub_every: float = 1e12,
        **options: Any,
    ) -> AntiEntropyWorker:
        settings: dict[str, Any] = {
            "timeouts": Timeouts(compare_interval=interval, scrub_interval=scrub_every)
        }
        repair = self.repair(rebuilt)
        worker = AntiEntropyWorker(repair, options.pop("hints", self.hints), **(settings | options))
        self.workers.append(worker)
        return worker

    def plant(self, name: str, sequence: int, *ids: str) -> None:
        self.cluster.plant(name, sequence, *ids)

    def sequence(self, id: str, name: str) -> int:
        found = self.cluster.replicas[id].replica.stat([name], 1)[0]
        return getattr(found, "sequence", 0)

    def same(self) -> bool:
        replicas = self.cluster.replicas.values()
        return len({replica.replica.branches([""])[0].digest for replica in replicas}) == 1

    def where(self, id: str) -> str:
        return self.cluster.replicas[id].where


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    signer = Signer(Identity.ephemeral())
    with cluster(tmp_path, signer, TrustSet([signer])) as made:
        harness = Harness(made, tmp_path)
        try:
            yield harness
        finally:
            for replica in made.replicas.values():
                replica.release()
            for worker in harness.workers:
                worker.close()
                assert not worker._thread.is_alive()
            for replicas in harness.groups:
                replicas.close()


def compared(worker: AntiEntropyWorker, times: int = 1) -> bool:
    return bool(worker.status()["comparisons"] >= times)


def of(worker: AntiEntropyWorker, id: str) -> dict[str, Any]:
    found: dict[str, Any] = next(one for one in worker.status()["replicas"] if one["id"] == id)
    return found


def test_replicas_come_to_agree_by_themselves(harness: Harness) -> None:
    harness.plant("plan", 2, A, B)
    harness.plant("list", 1, C)
    worker = harness.worker()
    wait_until(lambda: compared(worker))
    assert harness.same()
    status = worker.status()
    assert (status["repairs"], status["failures"], status["problem"]) == (3, 0, None)
    assert json.loads(json.dumps(status)) == status


def test_it_goes_on_comparing(harness: Harness) -> None:
    worker = harness.worker(interval=0.05)
    wait_until(lambda: compared(worker, 2))
    harness.plant("plan", 1, B)
    wait_until(harness.same)


def test_it_delivers_hints_as_soon_as_the_replica_answers(harness: Harness) -> None:
    """Without comparing: nobody calls it, and the interval is long."""
    worker = harness.worker()
    wait_until(lambda: compared(worker))
    harness.plant("plan", 1, A, B)
    worker.record_hint(C, "plan")
    wait_until(lambda: not harness.hints.pending())
    assert harness.sequence(C, "plan") == 1
    assert worker.status()["comparisons"] == 1


def test_it_converges_after_a_replica_returns(harness: Harness) -> None:
    worker = harness.worker(interval=1.0)
    harness.cluster.replicas[C].down(Unreachable("it is not there"))
    worker.wake()
    wait_until(lambda: "it is not there" in str(worker.status()["problem"]))
    for number in range(20):
        harness.plant(f"name-{number}", 1, A, B)
        worker.record_hint(C, f"name-{number}")
    assert of(worker, C)["owed"] == 20
    harness.cluster.replicas[C].up()
    wait_until(lambda: not harness.hints.pending())
    assert harness.same()
    wait_until(lambda: worker.status()["problem"] is None)


def test_it_tries_at_once_when_it_is_told_that_a_replica_is_back(harness: Harness) -> None:
    worker = harness.worker()
    wait_until(lambda: compared(worker))
    replica = harness.cluster.replicas[C]
    replica.down(Unreachable("it is not there"))
    harness.plant("plan", 1, A, B)
    worker.record_hint(C, "plan")
    wait_until(lambda: C in worker._tries and worker._tries[C][0] >= 2, "it did not wait longer and longer")
    with worker._mutex:
        worker._tries[C] = (NEVER, time.monotonic() + NEVER)
    replica.up()
    assert harness.hints.pending()
    worker.wake(C)
    wait_until(lambda: not harness.hints.pending())
    assert harness.sequence(C, "plan") == 1
    wait_until(lambda: compared(worker, 2), "who was away may have missed more than what was owed here")


def test_debts_of_a_process_that_died_are_paid(harness: Harness) -> None:
    harness.plant("plan", 1, A, B)
    harness.hints.record_hint(C, "plan")
    harness.hints.take(C)  # and then it was killed
    harness.worker(mine={A})  # so that only what is owed brings it to C
    wait_until(lambda: not harness.hints.pending())
    assert harness.sequence(C, "plan") == 1


def test_a_hint_for_everything_is_a_comparison(harness: Harness) -> None:
    harness.hints = Hints(harness.folder / "hints", limit=0)  # so that each hint is one for all names
    harness.plant("plan", 1, A, B)
    harness.hints.record_hint(C, "another")
    worker = harness.worker(mine={A})
    wait_until(lambda: not harness.hints.pending())
    assert harness.sequence(C, "plan") == 1
    harness.cluster.replicas[C].down(Unreachable("it is not there"))
    harness.hints.record_hint(C, "another")
    worker.wake()
    wait_until(lambda: C in worker._tries)
    assert harness.hints.pending() == {C: [EVERYTHING]}
    assert of(worker, C)["owed"] == "everything"


def test_what_could_not_be_paid_is_still_owed(harness: Harness) -> None:
    """It answers, and takes nothing: a full disk."""
    harness.plant("plan", 1, A, B)
    harness.cluster.replicas[C].faults["put"] = StorageError("no space left")
    worker = harness.worker(mine={A})
    worker.record_hint(C, "plan")
    wait_until(lambda: worker.status()["failures"])
    worker.wake(C)
    wait_until(lambda: worker.status()["failures"] >= 2)
    assert harness.hints.pending() == {C: ["plan"]}
    harness.cluster.replicas[C].up()
    worker.wake(C)
    wait_until(lambda: not harness.hints.pending())
    assert harness.sequence(C, "plan") == 1


def test_debts_to_who_is_no_member_are_dropped(harness: Harness) -> None:
    harness.hints.record_hint("f" * 32, "plan")
    harness.worker()
    wait_until(lambda: not harness.hints.pending())


def test_each_node_pulls_for_its_own_replica(harness: Harness) -> None:
    """So three nodes do not all put the same to the same one."""
    harness.plant("plan", 1, A)
    worker = harness.worker(mine={B})
    wait_until(lambda: compared(worker))
    assert [harness.sequence(id, "plan") for id in (A, B)] == [1, 1]


def test_a_neighbour_without_a_keeper_is_seen_to_now_and_then(harness: Harness) -> None:
    harness.plant("old", 1, A, B)
    worker = harness.worker(mine={A}, interval=0.05)
    wait_until(lambda: compared(worker, 5))
    assert harness.same()


def test_nodes_that_keep_the_same_store_at_the_same_time(harness: Harness) -> None:
    for number in range(30):
        harness.plant(f"name-{number}", 1, (A, B, C)[number % 3])
    for id in (A, B, C):
        harness.worker(mine={id}, interval=0.2, hints=Hints(harness.folder / f"hints-{id}"))
    wait_until(harness.same)
    assert all(harness.sequence(id, f"name-{number}") == 1 for id in (A, B, C) for number in range(30))


def test_a_replica_that_lost_everything_is_rebuilt(harness: Harness) -> None:
    harness.plant("plan", 1, A, B)
    harness.cluster.replicas[C].set_identity(ReplicaIdentity(STORE, C, rebuilding=True))
    harness.cluster.rebuilding.add(C)
    notified: list[int] = []
    worker = harness.worker(lambda: notified.append(1), mine={C})
    wait_until(lambda: not harness.cluster.replicas[C].identity().rebuilding)
    assert harness.sequence(C, "plan") == 1
    wait_until(lambda: notified)
    wait_until(lambda: worker.status()["comparisons"])  # and it goes on


def test_it_reads_the_bytes_at_rest_and_mends_what_is_damaged(harness: Harness, tmp_path: Path) -> None:
    for number in range(10):
        harness.plant(f"name-{number}", 1, A, B, C)
    file = harness.cluster.file(B, "name-3")
    raw = bytearray(file.read_bytes())
    raw[700] ^= 1
    status = file.stat()
    file.write_bytes(raw)
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    worker = harness.worker(scrub_every=1.0, state=tmp_path / "state")
    wait_until(lambda: worker.status()["scrubs"])
    assert harness.sequence(B, "name-3") == 1
    assert harness.cluster.replicas[B].replica.check("name-3", 1).valid
    worker.close()
    # Another one knows when that was, and does not begin anew.
    later = harness.worker(scrub_every=NEVER, state=tmp_path / "state")
    wait_until(lambda: compared(later))
    assert later._due["scrub"] - time.monotonic() > NEVER / 2


def test_only_its_own_replica_is_scrubbed(harness: Harness) -> None:
    for number in range(5):
        harness.plant(f"name-{number}", 1, A, B, C)
    worker = harness.worker(mine={B}, scrub_every=1.0)
    wait_until(lambda: worker.status()["scrubs"])
    calls = [harness.cluster.replicas[id].calls.get("scrub", 0) for id in (A, B, C)]
    assert calls[0] == calls[2] == 0
    assert calls[1] >= 1


def test_whatever_goes_wrong_it_goes_on(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    worker = harness.worker(interval=0.05)
    wait_until(lambda: compared(worker))

    def broken(*values: Any, **named: Any) -> NoReturn:
        raise RuntimeError("nobody expected this")

    repair = worker.repair
    run = repair.run
    with caplog.at_level(logging.WARNING, "laila.stores.replicated"):
        repair.run = broken  # type: ignore[method-assign]
        worker.wake()
        wait_until(lambda: "nobody expected this" in str(worker._problems))
        wait_until(  # it is logged after it is noted
            lambda: any("nobody expected this" in str(getattr(one, "reason", "")) for one in caplog.records)
        )
        assert worker._thread.is_alive()
    repair.run = run  # type: ignore[method-assign]
    harness.plant("plan", 1, A)
    worker.wake()
    wait_until(lambda: harness.same() and worker.status()["problem"] is None)


def test_it_ends_within_seconds_also_when_a_replica_hangs(harness: Harness) -> None:
    harness.plant("plan", 1, A, B)
    worker = harness.worker()
    wait_until(lambda: compared(worker))
    harness.cluster.replicas[C].hold()
    asked = harness.cluster.replicas[C].calls["identity"]
    worker.wake()
    wait_until(lambda: harness.cluster.replicas[C].calls["identity"] > asked)
    started = time.monotonic()
    worker.close()
    assert time.monotonic() - started < 60
    assert not worker._thread.is_alive()
    worker.close()
    names = [thread.name for thread in threading.enumerate()]
    assert "laila-anti-entropy" not in names
    assert not any(name.startswith("laila-repair") for name in names)


def test_quorums_that_others_lost_are_counted(harness: Harness) -> None:
    worker = harness.worker()
    worker.note_quorum_lost()
    assert worker.status()["quorum_failures"] == 1
