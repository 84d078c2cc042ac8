"""Interleavings from the dissertation that chance reaches too rarely, and the rules that keep a leader in place."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from laila.replication.raft import leader
from laila.replication.raft.core import HardState, Raft
from laila.replication.raft.leader import ELECTION_TICKS
from laila.replication.raft.log import Applied, RaftLog
from laila.replication.raft.messages import AppendRequest, LogEntry, MemberInfo, Message, VoteRequest


class Group:
    """Raft cores whose messages are delivered at once, but only among the members that a step names."""

    def __init__(self, terms: dict[str, list[int]], commit: int = 0, learners: str = "") -> None:
        membership = tuple(MemberInfo(id, id, voter=id not in learners) for id in terms)
        self.raft = {}
        for id, log_terms in terms.items():
            log = RaftLog(Applied(membership=membership), 0, [LogEntry(term) for term in log_terms])
            log.commit = commit
            latest = max(term for one in terms.values() for term in (0, *one))
            self.raft[id] = Raft(id, HardState(latest), log, (max, min)[id == "c"])

    def deliver(self, among: str, passes: Callable[[Message], bool] = lambda message: True) -> None:
        moved = True
        while moved:
            moved = False
            for sender in among:
                ready = self.raft[sender].ready()
                self.raft[sender].persisted(ready)
                for to, message in ready.early + ready.messages:
                    if to in among and passes(message):
                        self.raft[to].step(sender, message)
                        moved = True

    def tick(self, among: str, count: int) -> None:
        for _ in range(count):
            for id in among:
                self.raft[id].tick()
            self.deliver(among)

    def elect(self, among: str, passes: Callable[[Message], bool] = lambda message: True) -> Raft:
        self.raft[among[0]].campaign()
        self.deliver(among, passes)
        assert self.raft[among[0]].leader is not None
        return self.raft[among[0]]


def test_an_entry_of_an_earlier_term_is_not_committed_by_counting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Figure 3.7: a majority has the entry of term 2, but c, with its entry of term 3, could still be elected."""
    monkeypatch.setattr(leader, "MAX_APPEND_BYTES", 1)
    group = Group({"a": [1], "b": [1], "c": [1, 3]}, commit=1)
    group.raft["a"].log.append(2, [LogEntry(2, b"contested")])
    first = group.elect(
        "ab",
        lambda one: (
            not (isinstance(one, AppendRequest) and one.previous_index == 2 == group.raft["b"].log.last)
        ),
    )
    assert group.raft["b"].log.term(2) == 2
    assert first.log.commit == 1
    group.raft["b"].leader_lost()
    group.raft["c"].term = first.term
    group.elect("cb")
    assert group.raft["b"].log.term(2) == 3


def test_an_append_commits_only_what_it_has_matched() -> None:
    follower = Group({"a": [1, 1, 3], "b": [1, 1, 2]}).raft["b"]
    follower.step("a", AppendRequest(3, 1, 1, [LogEntry(1)], 3, False))
    assert follower.log.commit == 2


def test_a_late_append_cuts_off_nothing() -> None:
    follower = Group({"a": [1, 1, 1], "b": [1, 1, 1]}).raft["b"]
    follower.step("a", AppendRequest(1, 1, 1, [LogEntry(1)], 0, False))
    assert follower.log.last == 3


def test_a_read_waits_for_a_round_that_begins_after_it() -> None:
    group = Group({id: [] for id in "abc"})
    deposed = group.elect("abc").leader
    group.tick("abc", 1)
    group.raft["c"].leader_lost()
    group.elect("bc")
    assert deposed is not None
    assert deposed.read_barrier()[0] > deposed.confirmed


def test_a_learner_confirms_no_read() -> None:
    group = Group({id: [] for id in "abcd"}, learners="d")
    deposed = group.elect("abcd").leader
    assert deposed is not None
    group.raft["c"].leader_lost()
    group.elect("bc")
    round, _ = deposed.read_barrier()
    group.tick("ad", 1)
    assert deposed.followers["d"].round >= round > deposed.confirmed


def test_a_leader_counts_its_own_entry_only_after_its_fsync() -> None:
    """It sends an entry while it writes it."""
    group = Group({id: [] for id in "abc"})
    first, follower = group.elect("abc"), group.raft["b"]
    assert first.leader is not None
    index, writing = first.leader.append(b"entry"), first.ready()
    follower.step("a", dict(writing.early)["b"])
    first.step("b", dict(follower.ready().messages)["a"])
    assert first.leader.followers["b"].match == index > first.log.commit
    first.persisted(writing)
    assert first.log.commit == index


def test_the_members_change_one_at_a_time() -> None:
    group = Group({id: [] for id in "abcde"})
    first = group.elect("abcde")
    assert first.leader is not None
    first.leader.reconfigure(first.log.membership[:-1])
    group.deliver("ab")
    assert not first.leader.may_reconfigure
    group.tick("abc", 2)
    assert first.leader.may_reconfigure


def test_a_new_leader_changes_no_members_before_its_first_entry_is_committed() -> None:
    """A change of its predecessor may be on a minority, and their majorities need not overlap with a second one's."""
    group = Group({id: [1] for id in "abcd"}, commit=1)
    new = group.elect("abc", lambda message: not isinstance(message, AppendRequest)).leader
    assert new is not None
    assert not new.may_reconfigure
    group.tick("abc", 2)
    assert new.may_reconfigure


@pytest.mark.parametrize("voters", ["ab", "abc", "abce"])
def test_a_learner_that_leads_needs_a_majority_of_the_voters_for_everything(voters: str) -> None:
    group = Group({**{id: [1] for id in voters}, "d": [1, 2]}, commit=1, learners="d")
    learner, majority = group.raft["d"], voters[: len(voters) // 2 + 1]
    learner.campaign()
    group.deliver("d" + voters)
    assert learner.leader is None, "nobody has needed its vote"

    learner.step("a", VoteRequest(3, 1, 1, pre_vote=True, transfer=False))
    learner.campaign()
    group.deliver("d" + majority[:-1])
    assert not learner.leader_id
    group.elect("d" + majority, lambda message: not isinstance(message, AppendRequest))
    group.tick("d" + majority[:-1], 3)
    assert learner.log.commit == 1
    assert not any(member.voter for member in learner.log.membership if member.id == "d")
    group.tick("d" + majority, 3)
    assert learner.log.commit == learner.log.membership_index == 4


def test_a_promotion_that_was_never_committed_does_not_prevent_elections() -> None:
    """b needs three votes of four, since it has promoted d. c is down, d has a newer log than b, and a an older one."""
    group = Group({"a": [1], "b": [1], "c": [1, 3], "d": [1, 3]}, commit=1, learners="d")
    promoted = tuple(MemberInfo(id, id) for id in "abcd")
    group.raft["b"].log.append(2, [LogEntry(2), LogEntry(2, b"", promoted)])
    group.tick("abd", 5 * ELECTION_TICKS)
    for id in "abd":
        log = group.raft[id].log
        assert (group.raft[id].leader_id, log.membership, log.commit) == ("d", promoted, 4)


def test_a_membership_ends_when_its_entry_is_replaced() -> None:
    """a has removed d, but told nobody. If that stayed in force, a and b would be a majority."""
    group = Group({id: [1] for id in "abcd"}, commit=1)
    first = group.raft["a"]
    everyone = first.log.membership
    first.log.append(2, [LogEntry(1, b"", everyone[:3])])
    group.elect("bcd")
    group.tick("abcd", 3)
    assert first.log.term(2) == 2
    first.campaign(transfer=True)
    group.deliver("ab")
    assert first.leader is None
    assert first.log.membership == everyone


def test_a_snapshot_does_not_replace_a_log_that_has_its_last_entry() -> None:
    follower = Group({"a": [1, 1, 2]}).raft["a"]
    assert not follower.lacks(Applied(2, 1))
    assert follower.lacks(Applied(3, 3))
    assert follower.lacks(Applied(4, 2))


def test_a_member_that_returns_from_isolation_does_not_depose_the_leader() -> None:
    group = Group({id: [] for id in "abc"})
    first = group.elect("abc")
    term = first.term
    group.tick("c", 10 * ELECTION_TICKS)
    group.tick("abc", 3 * ELECTION_TICKS)
    assert (first.leader_id, first.term, group.raft["c"].leader_id) == ("a", term, "a")


def test_a_leader_without_a_quorum_steps_down() -> None:
    group = Group({id: [] for id in "abc"})
    first = group.elect("abc")
    group.tick("a", ELECTION_TICKS + 1)
    assert first.leader is None


def test_leadership_is_handed_over_without_a_tick() -> None:
    group = Group({id: [] for id in "abc"})
    first = group.elect("abc").leader
    assert first is not None
    first.append(b"not yet sent")
    first.transfer("b")
    group.deliver("abc")
    assert [raft.leader_id for raft in group.raft.values()] == ["b"] * 3
    assert group.raft["b"].log.entry(2).data == b"not yet sent"


def test_a_lost_link_shortens_the_election_only_if_a_majority_has_lost_it() -> None:
    group = Group({id: [] for id in "abc"})
    group.elect("abc")
    group.raft["b"].leader_lost()
    group.tick("bc", 4)
    assert group.raft["b"].leader is None
    group.raft["c"].leader_lost()
    group.tick("bc", ELECTION_TICKS // 2)
    assert any(group.raft[id].leader for id in "bc")


def test_a_split_vote_is_repeated_soon() -> None:
    group = Group({id: [] for id in "abc"})
    for id in "bc":
        group.raft[id].campaign(transfer=True)
    group.deliver("bc")
    assert not any(raft.leader for raft in group.raft.values())
    group.tick("bc", ELECTION_TICKS // 2)
    assert any(raft.leader for raft in group.raft.values())


@pytest.mark.parametrize(("ids", "ticks"), [("abc", 0), ("abcde", 1)])
def test_a_trailing_candidate_does_not_prolong_a_failover(ids: str, ticks: int) -> None:
    """The leader a is gone, and the first timer to expire is that of c, which lacks an entry."""
    group = Group({id: [1, 1] if id in "abd" else [1] for id in ids})
    group.raft["c"].campaign()
    group.deliver(ids[1:])
    for _ in range(ticks):
        assert {raft.term for raft in group.raft.values()} == {1}
        group.raft["b"].tick()
        group.deliver(ids[1:])
    assert group.raft["b"].leader is not None
