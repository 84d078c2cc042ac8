"""A deterministic simulator: real members and clients on real files, under faults that come from a seed.

A run has these phases, and `invariants.py` is checked after every step of them:

1. Programs (`programs.py`) use the store under faults (`faults.py`).
2. The faults end, but one machine stays down. The others must commit within a bounded time.
3. It returns. The members must agree, and the history must be linearizable.
4. Some runs have an epilogue, which needs a calm network: a slow upload, a member that is full, a recovery, or large
   values on a bad disk (`disk_trials.py`).

    python -m tests.replication.simulator FIRST LAST      run these seeds, and print those that fail
"""

from __future__ import annotations

import contextlib
import logging
import random
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from blake3 import blake3

from laila.lab.checkers import swaps
from laila.lab.checkers.verdict import Verdict
from laila.replication import batch, client, timeouts, window
from laila.replication.admin import Admin
from laila.replication.member import expiry, hedge, retention, state_machine, transfers
from laila.replication.protocol import ANY, OpenSnapshot
from laila.replication.raft import leader
from laila.replication.storage import history, table, wal
from tests.replication import disk_trials
from tests.replication.cluster import Cluster, Machine
from tests.replication.faults import Faults
from tests.replication.invariants import Invariants, Violation, require
from tests.replication.programs import INLINE, KEYS, LARGE, LIST, Programs, connect, put

COMMIT_WITHIN = 20.0
"""The seconds in which a healed majority must commit. Elections may fail a few times, and back off."""


@contextlib.contextmanager
def small_limits(chance: random.Random) -> Iterator[None]:
    """Make the engine's limits so small that a short run reaches them."""
    choice = chance.choice
    piece, page = choice((100, 1000)), choice((300, 1 << 20))
    limits: list[tuple[Any, dict[str, Any]]] = [
        (wal, {"PADDING": bytes(choice((0, 300)))}),
        (leader, {"MAX_APPEND_BYTES": choice((1, 1, 300, 1 << 20))}),
        (leader, {"MAX_WITHHELD_BYTES": choice((500, 1 << 20)), "APPENDS_PER_TICK": choice((1, 1, 2))}),
        (hedge, {"DELAY": choice((0.005, hedge.DELAY, 0.08))}),
        (retention, {"STALLED_BYTES": choice((0, 2000)), "MOVING_BYTES": 4000}),
        (table, {"CACHE_KIB": choice((8, 2000))}),
        (table.TableFile, {"journal_size": lambda _: 0}),
        (history, {"MAX_BYTES": 2 * LARGE}),
        (state_machine, {"MAX_SESSIONS": choice((2, 100, 100)), "OPERATIONS_PER_STEP": choice((1, 500))}),
        (timeouts, {"CHECKPOINT": choice((0.3, 1.0)), "NO_PROGRESS": 6.0, "HISTORY": 2.0}),
        (batch, {"MAX_INLINE_VALUE": INLINE, "MAX_INLINE_OPERATIONS": choice((150, 1 << 19))}),
        (client, {"MAX_WINDOW": 2 * piece}),
        (transfers, {"MAX_WINDOW": 2 * piece}),
        (window, {"MIN_PIECE": piece // 4, "FULL_PIECE": piece, "MAX_WINDOW": 2 * piece}),
        (expiry, {"STEP_ROWS": 2}),
        (table, {"PAGE_BYTES": page}),
    ]
    with contextlib.ExitStack() as stack:
        for module, values in limits:
            stack.enter_context(mock.patch.multiple(module, **values))
        yield


class Simulation:
    """One run on a cluster. In a `reckless` one, a majority may lose its disks: the store may stop, but stays safe."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self._chance = cluster, cluster.chance
        self._reckless = self._chance.random() < 0.1
        self.programs = Programs(cluster, reckless=self._reckless)
        self._faults = Faults(cluster, self.programs, reckless=self._reckless)

    def run(self, seconds: float) -> None:
        """Raises Violation."""
        self._suffer(seconds)
        if not self._reckless:
            self._commit_with_a_majority()
            self._converge()
            epilogues = self._upload_slowly, self._overwrite_beside_a_stuck_reader, self._idle, self._recover
            if self._chance.random() < 0.4:
                self._chance.choice(epilogues)()
            elif self._chance.random() < 0.25:
                disk_trials.run(self.cluster, self._chance.choice(disk_trials.TRIALS))
        for judgement in swaps.judge_all(self.programs.history):
            require(judgement.verdict is not Verdict.ILLEGAL, f"the history is not linearizable: {judgement}")

    def _suffer(self, seconds: float) -> None:
        cluster, end = self.cluster, self.cluster.now + seconds
        cluster.loss, cluster.lateness = (
            self._chance.choice((0, 0.02, 0.15)),
            self._chance.choice((0, 0.02, 0.2)),
        )
        cluster.probing = True
        self.programs.start()
        while cluster.now < end:
            cluster.pass_time(self._chance.expovariate(3))
            self._faults.inject()
        self.programs.stopped, cluster.probing = True, False

    def _commit_with_a_majority(self) -> None:
        cluster, faults = self.cluster, self._faults
        if self._chance.random() < 0.3:
            faults.damage_values()
        faults.end(down=faults.damaged or self._chance.choice(list(cluster.machines.values())))
        self._retry(
            lambda: put(connect(cluster), {b"ehealed": b""}),
            "a healed majority does not commit",
            COMMIT_WITHIN,
        )

    def _converge(self) -> None:
        cluster, programs = self.cluster, self.programs
        self._faults.end()
        cluster.until(cluster.has_converged, "the members did not converge")
        for key in KEYS:
            cluster.run_program(
                partial(programs.attempt, lambda key=key: programs.read(connect(cluster), key))
            )
        self._retry(lambda: programs.check_expiry(connect(cluster)), "no progress")
        if self._faults.damaged or cluster.invariants.damaged_values:
            self._retry(self._scrub, "a scrub does not end the damage")
        cluster.until(
            lambda: all(thread.dead or thread.killed for thread in cluster.threads), "a program hangs"
        )
        cluster.until(cluster.has_converged, "the members did not converge")
        for machine in cluster.voters():
            self._require_files(machine)

    def _retry(self, work: Any, failure: str, seconds: float = 60.0) -> None:
        def program() -> None:
            while not self.programs.attempt(work):
                client.time.sleep(timeouts.TICK)

        self.cluster.run_program(program, failure, seconds)

    def _scrub(self) -> None:
        admin = Admin(connect(self.cluster, [self._leader().advertised]))
        while any(row["error"] or row["repaired"] for row in admin.scrub()["replicas"].values()):
            client.time.sleep(1)

    def _leader(self) -> Machine:
        return self.cluster.leader() or next(iter(self.cluster.voters() or self.cluster.machines.values()))

    def _require_files(self, machine: Machine) -> None:
        member = machine.member
        assert member is not None
        for row in filter(None, map(member.machine.table.get, (*KEYS, *LIST))):
            if row.digest in self.cluster.invariants.damaged_values:
                continue
            path = member.directory.values.path(row.digest)
            value = row.value or (path.read_bytes() if path.exists() else b"")
            require(blake3(value).digest() == row.digest, "a value is damaged")
            if row.key.startswith(b"/"):
                path = member.directory.files.path(row.key)
                require(
                    path.exists() and path.read_bytes() == value,
                    "a published file is not the current version",
                )

    # -- epilogues --

    def _upload_slowly(self) -> None:
        values = {key: self.programs.new_value(large=True) for key in LIST}
        slow = connect(self.cluster, slowness=timeouts.NO_PROGRESS / 6)
        self.cluster.run_program(
            lambda: put(slow, values), "a slow upload does not end", 25 * timeouts.NO_PROGRESS
        )
        self.cluster.counts["slow upload"] += 1

    def _overwrite_beside_a_stuck_reader(self) -> None:
        """A follower whose disk is full, or a backup that was killed, must not make the others keep everything."""
        cluster, head = self.cluster, self._leader()
        others = [machine for machine in cluster.voters() if machine is not head]
        if self._chance.random() < 0.5:
            others.pop().disk.full = "new files"
        else:
            cluster.ask(head, OpenSnapshot(ANY, 0))
        writer, before = connect(cluster), {machine: _dead_values(machine) for machine in (head, *others)}
        for _ in range(40):
            self._retry(lambda: put(writer, {LIST[0]: self.programs.new_value(large=True)}), "no progress")
        cluster.pass_time(2 * timeouts.CHECKPOINT + 0.5)
        limit = history.MAX_BYTES + retention.MOVING_BYTES + 2 * LARGE
        for machine, earlier in before.items():
            require(LARGE * len(_dead_values(machine) - earlier) <= limit, "disk use is not bounded")
        cluster.counts["stuck reader"] += 1

    def _idle(self) -> None:
        cluster = self.cluster
        cluster.pass_time(timeouts.NO_PROGRESS)
        self._faults.wrong_clock.clock_offset = 7200  # its history may have any earlier time
        cluster.until(
            lambda: (
                not any(
                    _dead_values(one) or any(one.disk.metadata.glob("incoming/*")) for one in cluster.voters()
                )
            ),
            "an idle store keeps more than its live data",
            3 * timeouts.NO_PROGRESS,
        )

    def _recover(self) -> None:
        cluster, survivor, programs = self.cluster, self._faults.wrong_clock, self.programs
        if survivor not in (voters := cluster.voters()):
            return
        began = cluster.now
        self._retry(lambda: put(connect(cluster), {b"ttl": b""}, ttl=600.0), "no progress")
        programs.unexpired[b"ttl"] = began + 600
        cluster.until(cluster.has_converged, "the members did not converge")
        survivor.clock_offset, lost = self._chance.choice((-3600, 3600)), self._chance.random() < 0.5
        others = [machine for machine in cluster.machines.values() if machine is not survivor]
        for machine in others:
            machine.crash(power=False)
            shutil.rmtree(machine.disk.root)
            machine.disk.root.mkdir()
        cluster.pass_time(3)
        damaged, cluster.invariants = (
            cluster.invariants.damaged_values,
            Invariants(lambda: cluster.now, paused=True),
        )
        cluster.invariants.damaged_values = damaged
        for machine in () if lost else others:
            machine.start()
        gone = [machine.advertised for machine in voters if lost and machine is not survivor]
        listed = [machine.advertised for machine in voters]
        self._retry(lambda: Admin(connect(cluster, listed)).recover(lost=gone), "the recovery fails")
        cluster.until(cluster.has_converged, "the members did not converge after a recovery")
        cluster.pass_time(1)
        self._retry(lambda: programs.check_expiry(connect(cluster)), "no progress")
        cluster.counts["recovery"] += 1


def _dead_values(machine: Machine) -> set[bytes]:
    """Return the digests of a member's files that none of its rows has."""
    assert machine.member is not None
    live = {row.digest for row in machine.member.machine.table.scan(b"", b"\xff")}
    return {bytes.fromhex(path.name) for path in machine.disk.metadata.glob("values/*")} - live


class _UnexpectedErrors(logging.Handler):
    """A member survives its own bugs by opening its files again, which must not hide them here."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:
            raise Violation(f"a member raised {record.exc_info[1]!r}") from record.exc_info[1]


def no_unexpected_errors() -> contextlib.AbstractContextManager[Any]:
    logger = logging.getLogger("laila.replication")
    return mock.patch.multiple(logger, handlers=[_UnexpectedErrors()], propagate=False)


def simulate(seed: int, parent: Path, seconds: float = 6.0) -> Simulation:
    """Run one seed, with this much simulated time of faults, in a new directory below `parent`. Raises Violation."""
    chance = random.Random(seed)  # noqa: S311  # it must repeat
    with (
        no_unexpected_errors(),
        small_limits(chance),
        tempfile.TemporaryDirectory(dir=parent) as root,
        Cluster(chance, Path(root).resolve(), chance.choice((3, 3, 3, 5)), spare=1).running() as cluster,
    ):
        invariants, simulation = cluster.invariants, Simulation(cluster)
        simulation.run(seconds)
    cluster.counts["elections"] = len(invariants.leaders)
    cluster.counts["memberships"] = sum(bool(one.membership) for one, _ in invariants.committed.values())
    cluster.counts["snapshots"] = invariants.snapshots
    return simulation


if __name__ == "__main__":
    totals = Counter[str]()
    for one in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        try:
            totals += simulate(one, Path("/dev/shm")).cluster.counts  # noqa: S108  # in memory
        except (Violation, Exception) as violation:
            if sys.argv[1] == sys.argv[2]:
                raise
            totals["FAILED"] += 1
            print(f"seed {one}: {violation!r}"[:300], flush=True)
    print(dict(totals))
    sys.exit(totals["FAILED"] > 0)
