"""Large values, and nothing else, on hung and full disks. A small write would reveal the fault to its member.

Each trial is an epilogue of the simulator. It begins on a calm network with all members, and nothing is repeated: a
call that fails is a violation, unless a majority cannot store it.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

from laila.errors import StorageError
from laila.replication import client, timeouts, window
from laila.replication.client import Client
from laila.replication.member import transfers
from laila.replication.member.host import outcome_of
from laila.replication.member.status import state_of
from laila.replication.states import OK
from tests.replication.cluster import Cluster, Machine
from tests.replication.invariants import HUNG, require
from tests.replication.programs import SimulatedTransport, put

SIZE = 1_000_000
TIMEOUT = 10.0
"""That of a node's own client, which is the least patient one."""
_REAL_LIMITS = {name: getattr(window, name) for name in ("FULL_PIECE", "MAX_WINDOW")}
"""The simulator's pieces are too small for values that can fill a disk."""


def hung_leader(cluster: Cluster) -> None:
    _leader(cluster).disk.hung_since = cluster.now
    _require_stored(cluster, "a leader whose disk hangs blocks large writes")


def hang_during_a_write(cluster: Cluster) -> None:
    """The disk hangs while a value is uploaded, verified or pulled."""
    victim = cluster.chance.choice([_leader(cluster), cluster.chance.choice(cluster.voters())])
    cluster.after(cluster.chance.uniform(0, 0.3), lambda: setattr(victim.disk, "hung_since", cluster.now))
    _require_stored(cluster, "a disk that hangs during a large write fails it")
    cluster.until(lambda: victim.disk.hangs, "the disk does not hang")


def hung_source(cluster: Cluster) -> None:
    """The leader's disk hangs as soon as it has a value, so the others wait for its pieces."""
    leader = _leader(cluster)
    before = set(leader.disk.metadata.glob("values/*"))
    end = cluster.now + timeouts.LAG

    def hang() -> None:
        pulling = any(
            any(one.disk.metadata.glob("incoming/*")) for one in cluster.voters() if one is not leader
        )
        if pulling and set(leader.disk.metadata.glob("values/*")) - before:
            leader.disk.hung_since = cluster.now
        elif cluster.now < end:
            cluster.after(0.002, hang)

    hang()
    _require_stored(cluster, "members wait for the pieces of a former leader")


def hang_during_a_read(cluster: Cluster) -> None:
    value = _require_stored(cluster, "a large write fails")
    settle(cluster)
    _leader(cluster).disk.hung_since = cluster.now
    _require_value(cluster, b"trial-0", value, "a leader whose disk hangs blocks large reads")


def hang_while_idle(cluster: Cluster) -> None:
    """The invariants notice if the member stays ready."""
    victim = cluster.chance.choice(cluster.voters())
    victim.disk.hung_since = cluster.now
    cluster.pass_time(HUNG + 1)
    require(cluster.leader() not in (victim, None), "an idle leader whose disk hangs leads on")


def failing_leader(cluster: Cluster) -> None:
    disk = _leader(cluster).disk
    disk.failure = OSError(errno.EIO, "simulated")
    disk.countdown = 1
    _require_stored(cluster, "an error of the leader's disk fails a large write")


def full_leader(cluster: Cluster) -> None:
    _set_free_space(cluster, cluster.chance.choice((0.1, 0.5, 0.9)), [_leader(cluster)])
    for follower in cluster.voters():
        if follower is not _leader(cluster):
            _set_free_space(cluster, 1.5, [follower])
    _require_stored(cluster, "a full leader refuses what the others can store")


def simultaneous_writes(cluster: Cluster) -> None:
    _set_free_space(cluster, 2.5, cluster.voters())
    outcomes = _write(cluster, 4)
    stored = sum(not isinstance(outcome, Exception) for outcome in outcomes.values())
    require(stored >= 2, f"{stored} of four writes are stored, although there is space for two")


def full_majority(cluster: Cluster) -> None:
    """The disks fill up before or during a write, which its error must then not leave in doubt."""
    full = [one for one in cluster.voters() if one is not _leader(cluster)]
    for machine in full:
        machine.disk.full = "new files"
    cluster.pass_time(cluster.chance.choice((0, 1)))
    (error,) = _write(cluster, 1).values()
    require(isinstance(error, StorageError), f"a write to full disks ends with {error!r}")
    require(error.executed == "no", "a write that was never proposed is said to have perhaps run")


TRIALS = (
    hung_leader, hang_during_a_write, hung_source, hang_during_a_read, hang_while_idle, failing_leader, full_leader,
    simultaneous_writes, full_majority,
)  # fmt: skip


def run(cluster: Cluster, trial: Callable[[Cluster], None]) -> None:
    """Run a trial, and heal the disks. All members must be ready again then. Raises Violation."""
    settle(cluster)
    with (
        mock.patch.multiple(window, **_REAL_LIMITS),
        mock.patch.object(client, "MAX_WINDOW", window.MAX_WINDOW),
        mock.patch.object(transfers, "MAX_WINDOW", window.MAX_WINDOW),
    ):
        _run(cluster, trial)
    cluster.counts[trial.__name__] += 1


def _run(cluster: Cluster, trial: Callable[[Cluster], None]) -> None:
    trial(cluster)
    for machine in cluster.machines.values():
        machine.disk.hung_since = math.inf
        machine.disk.capacity = None
        machine.disk.full = ""
    settle(cluster)


def settle(cluster: Cluster) -> None:
    """Wait until the members are ready, and have no checkpoint left to make."""
    cluster.until(
        lambda: (
            cluster.has_converged()
            and all(one.member and state_of(one.member, one)[0] == OK for one in cluster.voters())
        ),
        "the members do not become ready",
    )
    cluster.pass_time(3 * timeouts.CHECKPOINT)


def _leader(cluster: Cluster) -> Machine:
    leader = cluster.leader()
    assert leader is not None
    return leader


def _set_free_space(cluster: Cluster, values: float, machines: list[Machine]) -> None:
    for machine in machines:
        machine.disk.capacity = machine.disk.used() + int(values * SIZE)
    cluster.pass_time(2 * timeouts.TICK)


def _write(cluster: Cluster, count: int) -> dict[bytes, Any]:
    """Write large values at once. Return the value or the error of each key, which later reads must bear out."""

    def program(key: bytes, value: bytes) -> None:
        outcome = outcome_of(partial(put, Client(SimulatedTransport(cluster), TIMEOUT), {key: value}))
        outcomes[key] = outcome if isinstance(outcome, Exception) else value

    outcomes: dict[bytes, Any] = {}
    for number in range(count):
        cluster.start_program(partial(program, b"trial-%d" % number, cluster.chance.randbytes(SIZE)))
    cluster.until(lambda: len(outcomes) == count, "a large write hangs")
    for key, outcome in outcomes.items():
        if isinstance(outcome, StorageError) and outcome.executed == "no":
            _require_value(cluster, key, None, "a write that is said not to have run has taken effect")
    return outcomes


def _require_stored(cluster: Cluster, failure: str) -> bytes:
    ((key, outcome),) = _write(cluster, 1).items()
    require(not isinstance(outcome, Exception), f"{failure}: {outcome!r:.200}")
    _require_value(cluster, key, outcome, "a large value cannot be read back")
    return bytes(outcome)


def _require_value(cluster: Cluster, key: bytes, value: bytes | None, failure: str) -> None:
    def read() -> bytes | None:
        (row,) = Client(SimulatedTransport(cluster), TIMEOUT).get([key])
        return row and bytes(row.value)

    found = cluster.run_program(lambda: [outcome_of(read)], failure)[0]
    require(found == value, f"{failure}: {found!r:.200}")
