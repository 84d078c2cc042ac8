"""What a member says about itself: a short view for clients, and a full status for operators."""

from __future__ import annotations

from typing import Any

from laila.replication import timeouts
from laila.replication.commands import ALLOWED_LEVEL, allowed_level
from laila.replication.member.clock import time_bounds
from laila.replication.member.host import Host
from laila.replication.member.member import Member
from laila.replication.states import BEHIND, BLANK, NO_QUORUM, OK, REBUILDING, REMOVED
from laila.replication.storage import former_members
from laila.version import LEVEL, full_version


def view_of(member: Member, host: Host, version: tuple[Any, ...] = ()) -> dict[str, Any]:
    """Return who the member is, and whom it takes for the leader and the other members."""
    identity = member.directory.identity
    raft = member.raft
    leader = member.exchange.contacts.get(raft.leader_id)
    return {
        "version": version,
        "id": identity.member,
        "store": identity.store,
        "epoch": identity.epoch,
        "node": host.node,
        "advertised": host.advertised,
        "term": raft.term,
        "leader": raft.leader_id,
        "leader_node": host.node if leader is None else leader.node,
        "members": raft.log.membership,
        "membership_index": raft.log.membership_index,
        "revision": member.machine.table.header.revision,
    }


def status_of(member: Member, host: Host) -> dict[str, Any]:
    raft = member.raft
    exchange = member.exchange
    header = member.machine.table.header
    others = [other for other in raft.log.membership if other.id != raft.id]
    unreachable = {other.address: host.problem(exchange.address_of(other.id)) for other in others}
    state, reason = state_of(member, host)
    if state == NO_QUORUM:
        problems = (
            (other.address, exchange.problems.get(other.id) or unreachable[other.address]) for other in others
        )
        reason += "".join(f"; {address}: {problem}" for address, problem in problems if problem)
    leader = exchange.contacts.get(raft.leader_id)
    if state in (BEHIND, REBUILDING) and leader is not None and leader.level > LEVEL:
        reason += (
            f"; the leader runs a later release than laila {full_version()}, which the store may need by now"
        )
    followers = {} if raft.leader is None else raft.leader.followers
    refusal, former = ("", []) if raft.log.last else creation_refusal(member, host)
    earliest_time, latest_time = time_bounds(exchange, host, header)
    return view_of(member, host) | {
        "state": state,
        "reason": reason,
        "software": full_version(),
        "level": header.level,
        "supported_level": LEVEL,
        "allowed_level": allowed_level(member.machine.table.get(ALLOWED_LEVEL)),
        "time": latest_time,
        "earliest_time": earliest_time,
        "last_index": raft.log.last,
        "received": member.transfers.received,
        "last_term": raft.log.last_term,
        "lag": 0 if leader is None else max(0, leader.commit - raft.log.last),
        "hears_leader": host.now() - exchange.from_leader[0] < timeouts.RETRY,
        "rows": sum(count for count, _ in header.totals.values()),
        "bytes": header.size,
        "free_bytes": max(0, member.housekeeping.free_bytes),
        "disk_is_late": member.disk.is_late,
        "repairs": member.directory.repairs,
        "missing": len(member.retention.missing),
        "quarantined": sum(1 for _ in member.directory.quarantine.iterdir()),
        "cannot_reach": {address: reason for address, reason in unreachable.items() if reason},
        "refusal": refusal,
        "former_members": former,
        "followers": {
            id: {
                "lag": max(0, raft.log.commit - progress.match),
                "problem": exchange.problems.get(id) or ("" if progress.active else "it does not answer"),
                "behind": id in exchange.contacts and exchange.contacts[id].behind,
            }
            for id, progress in followers.items()
        },
    }


def state_of(member: Member, host: Host) -> tuple[str, str]:
    """Return the member's state, and unless that is OK the reason. While it is OK, another member may stop."""
    raft = member.raft
    problem = member.catch_up.problem
    own = next((peer for peer in raft.log.membership if peer.id == raft.id), None)
    behind = member.is_behind()
    led = host.now() - member.lag.heard_at < timeouts.ANSWER
    if not member.directory.identity.store:
        return BLANK, "it belongs to no store"
    if member.exchange.excluded:
        return REMOVED, f"{member.exchange.excluded}; `laila replicas members add` adds it again"
    if own is None or not own.voter:
        if led:
            return REBUILDING, f"it is being rebuilt; {problem}" if problem else "it is being rebuilt"
        return (
            REBUILDING,
            "it waits for a leader to rebuild it; without a majority, run `laila replicas recover`, "
            "which gives up the writes that only the lost replicas had",
        )
    if not led:
        voters = sum(peer.voter for peer in raft.log.membership)
        return NO_QUORUM, f"it reaches no majority of the {voters} members of its store"
    if member.disk.hangs:
        return BEHIND, f"the disk of {member.directory.root} does not respond; check it"
    if behind:
        return (
            BEHIND,
            f"it cannot catch up: {problem}" if problem else "it has not applied the latest writes yet",
        )
    if lacking := len(member.retention.missing.keys() - member.catch_up.unobtainable):
        return BEHIND, f"it is fetching {lacking:,} large values that it has lost"
    if _is_full_alone(member):
        return (
            BEHIND,
            "its disk is full, so it could not stand in for another member; enlarge it, or free some",
        )
    return OK, ""


def _is_full_alone(member: Member) -> bool:
    """Whether this member's disk is full while another one has space.

    If all disks are full, the members stay ready, since reads and removals must still reach them.
    """
    if member.housekeeping.free_bytes > 0:
        return False
    exchange = member.exchange
    if member.raft.leader is None:
        others = [exchange.contacts.get(member.raft.leader_id)]
    else:
        others = [answer.sender for answer in exchange.answers()[0]]
    return any(other is not None and other.free_bytes > member.directory.reserve for other in others)


def creation_refusal(member: Member, host: Host) -> tuple[str, list[str]]:
    """Return why no store may be created on a member without a log, or "", and who may have its former store."""
    directory = member.directory
    since = host.now() - timeouts.NO_PROGRESS
    claimants = [address for address, time in member.exchange.claimants.items() if address and time > since]
    refusal, known = host.survey()
    if claimants and not refusal:
        refusal = f"{claimants[-1]} has its store, and rebuilds it while a majority works"
    elif directory.identity.orphaned and not refusal:
        refusal = (
            f"its identity was destroyed, and its data is in {directory.quarantine}; use an empty directory"
        )
    remembered = former_members.read(directory.root, host.advertised)
    return refusal, sorted({*claimants, *known, *remembered})
