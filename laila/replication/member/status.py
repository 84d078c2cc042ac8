"""What a member says about itself: a short view for clients, and a full status for operators."""

from __future__ import annotations

from typing import Any

from laila.replication import timeouts
from laila.replication.member.host import Host
from laila.replication.member.member import Member
from laila.replication.states import BEHIND, BLANK, MAX_LAG, NO_QUORUM, OK, REBUILDING, REMOVED


def view_of(member: Member, host: Host, version: tuple[Any, ...] = ()) -> dict[str, Any]:
    """Return who the member is, and whom it takes for the leader and the other members."""
    identity, raft = member.directory.identity, member.raft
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
    raft, exchange, totals = member.raft, member.exchange, member.machine.table.header.totals
    others = [other for other in raft.log.membership if other.id != raft.id]
    unreachable = {other.address: host.problem(exchange.address_of(other.id)) for other in others}
    problems = {
        other.address: exchange.problems.get(other.id) or unreachable[other.address] for other in others
    }
    leader = exchange.contacts.get(raft.leader_id)
    lag = 0 if leader is None else max(0, leader.commit - raft.log.last)
    state, reason = _state(member, host, lag, {where: why for where, why in problems.items() if why})
    followers = {} if raft.leader is None else raft.leader.followers
    return view_of(member, host) | {
        "state": state,
        "reason": reason,
        "time": exchange.quorum_time(),
        "last_index": raft.log.last,
        "received": member.transfers.received,
        "last_term": raft.log.last_term,
        "lag": lag,
        "rows": sum(count for count, _ in totals.values()),
        "bytes": sum(size for _, size in totals.values()),
        "room": max(0, member.housekeeping.room),
        "repairs": member.repairs,
        "quarantined": sum(1 for _ in member.directory.quarantine.iterdir()),
        "cannot_reach": {address: reason for address, reason in unreachable.items() if reason},
        "followers": {
            id: {
                "lag": max(0, raft.log.commit - progress.match),
                "problem": exchange.problems.get(id) or ("" if progress.active else "it does not answer"),
            }
            for id, progress in followers.items()
        },
    }


def _state(member: Member, host: Host, lag: int, problems: dict[str, str]) -> tuple[str, str]:
    raft = member.raft
    own = next((peer for peer in raft.log.membership if peer.id == raft.id), None)
    led = bool(raft.leader_id) or host.now() - member.led_at < timeouts.ANSWER
    if not member.directory.identity.store:
        return BLANK, "it belongs to no store"
    if member.exchange.excluded:
        return REMOVED, f"{member.exchange.excluded}; `laila replicas members add` adds it again"
    if own is None or not own.voter:
        if led:
            return REBUILDING, "it is being rebuilt" + (f"; {member.failure}" if member.failure else "")
        return (
            REBUILDING,
            "it waits for a leader to rebuild it; without a majority, run `laila replicas recover`",
        )
    if not led:
        voters = sum(peer.voter for peer in raft.log.membership)
        details = "".join(f"; {address}: {problem}" for address, problem in problems.items())
        return NO_QUORUM, f"it reaches no majority of the {voters} members of its store{details}"
    return (BEHIND, f"it lacks {lag:,} entries of the log") if lag > MAX_LAG else (OK, "")
