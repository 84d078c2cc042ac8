"""The step in which large values, which have a path of their own, meet disks that hang or are nearly full."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import DiskThrottling
from laila.lab.drivers.linux import disks
from laila.lab.faults import fault_journal
from laila.lab.faults.disk_faults import SlowFsync
from laila.lab.faults.probes import free_kib, run_script
from laila.lab.faults.schedule import FaultSpec
from laila.lab.run.load import aimed_faults
from laila.lab.run.steps import SkipStep
from laila.promises.nodes import ENTRY, store_of
from laila.promises.session import LailaSession
from laila.promises.steps import replicas
from laila.promises.steps.members import wait_for_voters
from laila.replication import timeouts
from laila.system.files.reserve import kept_free
from laila.system.runtime.concurrency import wait_until

MIN_STATE_MIB = 256
"""The size of the disks that the nodes need for this step."""
_SIZE = 12_000_000
_TOLERANCE = _SIZE // 4
"""The bytes by which a member's free space may differ from the wanted one."""
_WRITERS = 4
_FITTING = 2
_ALLOCATE = """
fallocate -l "$2" "$1" 2>/dev/null ||
python3 -c 'import os, sys; os.posix_fallocate(1, 0, int(sys.argv[1]))' "$2" >"$1"
"""
"""Creates a file of a given size. The node's image has no `fallocate`."""


def large_values_meet_bad_disks(session: LailaSession) -> str:
    """A value is stored if the leader's disk is full or hangs. Of simultaneous writes, those that fit are stored."""
    if not disks.limited(session.driver.run):
        raise SkipStep("the nodes have no disks of their own that could be filled")
    prefix = f"{ENTRY}large-{session.rng.getrandbits(32):08x}"
    keys = [f"{prefix}-{number}" for number in range(2 + _WRITERS)]
    can_hang = not unsupported_reason(session.driver, DiskThrottling)
    wrong = _write_past_hung_disk(session, replicas.leader(session), keys[0]) if can_hang else []
    full = replicas.leader(session)
    with _filled_disks(session, dict.fromkeys(session.names, 1.5) | {full: 0.25}):
        _, with_full_leader = _write_at_once(
            session, keys[1:2], 1, f"all disks but that of {full}, the leader"
        )
    with _filled_disks(session, dict.fromkeys(session.names, _FITTING + 0.7)):
        stored, at_once = _write_at_once(session, keys[2:], _FITTING, "each disk")
    session.fail_on(wrong + with_full_leader + at_once, "large writes went wrong on bad disks")
    for key in keys:
        replicas.must(session, full, "write", key=key, value=None)
    return (
        f"{_SIZE // 10**6} MB were stored although the leader's disk was full{' or hung' if can_hang else ''}; of "
        f"{_WRITERS} such writes at once, {stored} were stored, and the others refused without effect"
    )


def _write_past_hung_disk(session: LailaSession, leader: str, key: str) -> list[str]:
    """Write one large value while the leader's disk takes next to nothing. Return what went wrong."""
    writer = next(node for node in session.names if node != leader)
    spec = FaultSpec(SlowFsync.kind, {"kib": "4"}, groups=((leader,),))
    time.sleep(2.5 * timeouts.CHECKPOINT)  # a checkpoint of earlier writes would notice the disk by itself
    with fault_journal.injected(SlowFsync(aimed_faults(session.context), spec)):
        outcome = replicas.op(session, writer, "write_large", key=key, size=_SIZE)
    wait_for_voters(session, writer, len(session.names), f"after the disk of {leader} had hung")
    return [] if outcome.ok else [f"a write failed while the disk of {leader}, the leader, hung: {outcome}"]


def _write_at_once(session: LailaSession, keys: list[str], fitting: int, where: str) -> tuple[int, list[str]]:
    """Write a large value under each key. Return how many were stored, and what went wrong."""

    def write(position: int) -> tuple[bool, str]:
        node = session.names[position % len(session.names)]
        outcome = replicas.op(session, node, "write_large", key=keys[position], size=_SIZE)
        found = replicas.must(session, node, "read_large", key=keys[position])["digest"]
        if outcome.ok and found != outcome.result["digest"]:
            return True, f"{keys[position]} was not read as written"
        if outcome.ok:
            return True, ""
        if (outcome.reason, outcome.executed, found) != ("ENOSPC", "no", None):
            state = "absent" if found is None else "present"
            return (
                False,
                f"{keys[position]} is {state}, and its write ended with executed={outcome.executed!r}: {outcome}",
            )
        return False, ""

    with ThreadPoolExecutor(len(keys)) as writers:
        outcomes = list(writers.map(write, range(len(keys))))
    stored = sum(is_stored for is_stored, _ in outcomes)
    wrong = [problem for _, problem in outcomes if problem]
    if stored < fitting:
        wrong.insert(0, f"{stored} of {len(keys)} values were stored, with space for {fitting} on {where}")
    return stored, wrong


@contextmanager
def _filled_disks(session: LailaSession, values: Mapping[str, float]) -> Iterator[None]:
    """Fill the disk of each node until it has space for this many values. Afterwards all members must recover."""

    def have_noticed_ballast() -> bool:
        for node, target in targets.items():
            _fill(session, node, target)  # again and again, because a member may still be removing files
        return all(
            abs(_reported_free_bytes(session, node) - target) < _TOLERANCE for node, target in targets.items()
        )

    def have_space_again() -> bool:
        return all(
            _reported_free_bytes(session, node) >= target + _TOLERANCE for node, target in targets.items()
        )

    driver = session.driver
    within = session.thresholds.heal_within
    targets = {node: int(count * _SIZE) for node, count in values.items()}
    # A member that catches up would take an earlier value out of its free space.
    newest = max(_replica_status(session, node)["revision"] for node in targets)
    wait_until(
        lambda: all(_replica_status(session, node)["revision"] >= newest for node in targets),
        within,
        what="all members to catch up",
    )
    with ExitStack() as emptying:
        for node, target in targets.items():
            if _free_bytes(session, node) <= target + _WRITERS * _SIZE:
                raise SkipStep(f"the disk of {node} is too small; raise state_mib")
            ballast = _ballast_of(session, node)
            emptying.callback(run_script, driver, node, "remove the ballast", 'rm -f "$1".*', ballast)
            _fill(session, node, target)
            session.history.event("note", f"{node} has space for {target:,} bytes", node=node)
        wait_until(have_noticed_ballast, within, what="the members to notice the ballast")
        yield
    wait_until(have_space_again, within, what="the members to notice that the ballast is gone")
    wait_for_voters(session, session.names[0], len(session.names), "after the disks had space again")


def _fill(session: LailaSession, node: str, target: int) -> None:
    """Add a file of ballast, if a node's disk has more than this space."""
    surplus = _free_bytes(session, node) - target
    if surplus > _TOLERANCE // 2:
        file = f"{_ballast_of(session, node)}.{secrets.token_hex(4)}"
        run_script(session.driver, node, "fill the disk", _ALLOCATE, file, str(surplus))


def _ballast_of(session: LailaSession, node: str) -> str:
    return f"{session.driver.files.state_path(node)}/.lab-ballast"


def _free_bytes(session: LailaSession, node: str) -> int:
    """Return the space on a node's disk. Its member reports less while it expects writes."""
    free, size = free_kib(session.driver, node, session.driver.files.state_path(node))
    return (free << 10) - kept_free(size << 10)


def _reported_free_bytes(session: LailaSession, node: str) -> int:
    return int(_replica_status(session, node)["free_bytes"])


def _replica_status(session: LailaSession, node: str) -> Mapping[str, Any]:
    served: list[Mapping[str, Any]] = session.must(node, "status")["status"]["replicas"]
    return next(replica for replica in served if replica["store"] == store_of(session.topology))
