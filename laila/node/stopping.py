"""Decides whether a node may stop now: whether each of its stores keeps a quorum without it.

Two nodes must not both get a yes by counting on each other. So a node that reserves its turn first marks itself as
stopping, and only then asks the others. Of two that do this at once, at least one sees the other's mark; it withdraws
its own and asks again later. Marks expire, so a caller that goes away blocks nobody for long.

A stop hook protects the quorum, not `OnDelete` with a job. The hook also covers `kubectl delete pod`, `kubectl rollout
restart` and GitOps tools, needs no right to delete pods, and is the same command under systemd. It cannot cancel a
stop, so it holds the pod only for its grace period.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from laila.errors import LailaError
from laila.node.http import Response, Route
from laila.node.status import NodeStatus, disk_problems, json_response
from laila.replication.states import BEHIND, BLANK, NO_QUORUM, OK
from laila.system.runtime.concurrency import in_parallel
from laila.trust.keyring import Keyring

if TYPE_CHECKING:
    from laila.node.replicas import ServedReplica
    from laila.replication.raft.messages import Membership

log = logging.getLogger("laila.node")

# The intents that a node reports to its peers.
STAYING = "staying"
WAITING = "waiting"
STOPPING = "stopping"

RESERVATION = 60.0
"""Seconds for which a node that was allowed to stop counts as stopped."""
WAITING_LEASE = 10.0
"""Seconds for which a node that was refused counts as waiting."""
MIN_UPTIME = 10.0
"""Seconds until a node covers for another. One in a crash loop never gets there."""
RECONNECT_TIMEOUT = 60.0
"""Seconds after a node's start for which others wait for their clients to find it. Cluster DNS caches for 30."""
SURVEY_TIMEOUT = 2.0


@dataclass(frozen=True, slots=True)
class StopVerdict:
    """The answer of `/may-stop`. The codes are listed in docs/operate/upgrades.md."""

    code: str
    reason: str

    @property
    def allowed(self) -> bool:
        return self.code == "ok"


@dataclass(frozen=True, slots=True)
class MemberReport:
    """What another voter says. `absent` is why it counts in no quorum, and `problem` why it cannot cover for long."""

    absent: str = ""
    intent: str = STAYING
    problem: str = ""
    cannot_reach: Collection[str] = field(default_factory=tuple)


def judge(
    members: Membership, own: str, reports: Mapping[str, MemberReport], leaving: frozenset[str] = frozenset()
) -> StopVerdict:
    """Decide whether the member `own` may stop. `leaving` has the members that are about to be removed."""
    voters = {member.id: member.address for member in members if member.voter}
    if own not in voters:
        return StopVerdict("ok", "this node is not a member")
    absent = {id: report.absent for id, report in reports.items() if report.absent}
    running = {id: report for id, report in reports.items() if not report.absent}

    def listed() -> str:
        return "; ".join(f"{voters[id]}: {reason}" for id, reason in absent.items())

    if not _is_quorum({own, *running}, voters):
        return StopVerdict("no-quorum", f"there is no quorum even with this node: {listed()}")
    if own in leaving:
        return StopVerdict("leaving", "this node is still a member; the others are removing it")
    for id, report in running.items():
        if reason := "it is stopping" if report.intent == STOPPING else report.problem:
            absent[id] = reason
    staying = running.keys() - absent.keys()
    for id in staying:
        unreachable = {other for other in staying if voters[other] in running[id].cannot_reach}
        if unreachable and not _is_quorum(staying - unreachable, voters):
            absent[id] = f"it cannot reach {', '.join(sorted(voters[other] for other in unreachable))}"
    staying -= absent.keys()
    if _is_quorum(staying, voters) and _is_quorum(staying, voters.keys() - leaving):
        return StopVerdict("ok", f"{len(staying)} of {len(voters)} members stay, which is a quorum")
    if not absent and not leaving and len(voters) == len(members):
        return StopVerdict(
            "no-spare", f"a quorum needs all {len(voters)} members; add more to avoid an outage"
        )
    if all(report.intent != STAYING for report in running.values()) and not leaving:
        return StopVerdict("shutdown", "all running members are stopping, so none would be left for a quorum")
    return StopVerdict("needed", f"the quorum needs this node: {listed() or 'the membership is changing'}")


def _is_quorum(ids: Collection[str], voters: Collection[str]) -> bool:
    return 2 * sum(id in voters for id in ids) > len(voters)


def _ask(served: ServedReplica, id: str, address: str) -> MemberReport:
    from laila.replication.protocol import ANY, GetStatus, Intent  # few nodes need these

    ask = served.client.transport.to_member
    try:
        status: dict[str, Any] = ask(address, GetStatus(served.client.transport.store), SURVEY_TIMEOUT)
        report = ask(address, Intent(ANY, tuple(served.service.clients)), SURVEY_TIMEOUT)
    except LailaError as error:
        return MemberReport(absent=str(error))
    if status["id"] != id or status["state"] not in (OK, BEHIND, NO_QUORUM):
        return MemberReport(absent=status["reason"] or "it has lost its data")
    problem = report["problem"] or status["reason"]
    if not problem and status.get("disk_is_late"):
        problem = "its disk has not responded just now"
    return MemberReport("", report["intent"], problem, status["cannot_reach"])


class StopGuard:
    """Answers `/may-stop`, and tells peers whether they can count on this node."""

    def __init__(self, node: NodeStatus) -> None:
        self._node = node
        self._started = time.monotonic()
        self._intent = STAYING, 0.0
        """The intent, and the monotonic time at which it expires."""
        self._reserved_until = 0.0
        """When the last yes expires. A later refusal does not withdraw it, because its caller may stop the node."""
        self._logged = ""

    def route(self, keyring: Keyring) -> Route:
        return Route(
            lambda: _response(self.check()),
            slow=True,
            post=lambda: _response(self.reserve()),
            keyring=keyring,
        )

    def report(self, clients: Sequence[str]) -> dict[str, str]:
        """Return this node's intent, and why it cannot cover for a node with these clients, or ""."""
        now = time.monotonic()
        intent, expires = self._intent
        if self._node.phase == "draining" or now < self._reserved_until:
            intent = STOPPING
        elif now >= expires:
            intent = STAYING
        problems = self._disk_problems()
        if now - self._started < MIN_UPTIME:
            problems.append(f"it has been up for less than {MIN_UPTIME:g} s")
        elif now - self._started < RECONNECT_TIMEOUT and (policy := self._node.policy) is not None:
            others = set(clients) - {policy.global_id}
            if missing := sum(not policy.communication.is_connected(client) for client in others):
                problems.append(f"{missing} of this node's clients have not connected to it yet")
        return {"intent": intent, "problem": "; ".join(problems)}

    def check(self) -> StopVerdict:
        """Ask the other members, and decide. This changes nothing."""
        if self._node.phase != "ready":
            return StopVerdict("ok", f"the node is {self._node.phase}")
        verdicts = []
        for served in self._node.replicas:
            verdict = self._check_replica(served)
            verdicts.append(replace(verdict, reason=f"replica {served.name}: {verdict.reason}"))
        # A refusal that waiting can resolve comes first, because a stop hook lets the others pass.
        verdicts.sort(key=lambda verdict: (verdict.code not in ("needed", "leaving"), verdict.allowed))
        return verdicts[0] if verdicts else StopVerdict("ok", "this node serves no replica")

    def reserve(self) -> StopVerdict:
        """Decide like `check`. After a yes, the other nodes no longer count on this one."""
        self._intent = STOPPING, time.monotonic() + RESERVATION
        verdict = self.check()
        if verdict.allowed:
            self._reserved_until = time.monotonic() + RESERVATION
            for served in self._node.replicas:
                served.hand_over()
        else:
            self._intent = WAITING, time.monotonic() + WAITING_LEASE
        if verdict.code != self._logged:
            self._logged = verdict.code
            log.info("may stop" if verdict.allowed else "waiting to stop", extra={"reason": verdict.reason})
        return verdict

    def _disk_problems(self, *replicas: ServedReplica) -> list[str]:
        return disk_problems(served.path for served in replicas or self._node.replicas)

    def _check_replica(self, served: ServedReplica) -> StopVerdict:
        try:
            status = served.status()
        except LailaError as error:
            return StopVerdict("ok", f"it cannot be read, so no quorum includes it: {error}")
        if status["state"] not in (OK, BEHIND, NO_QUORUM) or self._disk_problems(served):
            return StopVerdict(
                "ok", "it is blank" if status["state"] == BLANK else "it does not count in quorums"
            )
        members: Membership = status["members"]
        others = {
            member.id: member.address for member in members if member.voter and member.id != status["id"]
        }
        reports = in_parallel(lambda id: _ask(served, id, others[id]), others)
        scaler = self._node.scaler
        leaving = frozenset() if scaler is None else scaler.leaving(served, members)
        verdict = judge(members, status["id"], reports, leaving)
        if scaler is None or verdict.allowed:
            return verdict
        return replace(verdict, reason="; ".join([verdict.reason, *scaler.unplaced()]))


def _response(verdict: StopVerdict) -> Response:
    answer = {"may_stop": verdict.allowed, "code": verdict.code, "reason": verdict.reason}
    return json_response(answer, 200 if verdict.allowed else 503)
