"""Decides whether a node may stop now: whether each of its stores keeps a quorum without it.

Two nodes must not both get a yes by counting on each other. So a node that reserves its turn first marks itself as
stopping, and only then asks the others. Of two that do this at once, at least one sees the other's mark; it withdraws
its own and asks again later. Marks expire, so a caller that goes away blocks nobody for long.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from laila.common.keyring import Keyring
from laila.errors import LailaError
from laila.node.http import Response, Route
from laila.node.status import NodeStatus, disk_problems, json_response

if TYPE_CHECKING:
    from laila.node.replicas import ServedReplica
    from laila.stores.replicated.members.reachability import MemberSurvey

log = logging.getLogger("laila.node")

STAYING, WAITING, STOPPING = "staying", "waiting", "stopping"
"""The intents that a node reports to its peers."""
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
    """The answer of `/may-stop`. The codes are listed in docs/operate/node.md."""

    code: str
    reason: str

    @property
    def allowed(self) -> bool:
        return self.code == "ok"


def judge(survey: MemberSurvey, own: str, leaving: frozenset[str] = frozenset()) -> StopVerdict:
    """Decide whether the member `own` may stop. `leaving` has the members that are about to be removed."""
    view = survey.view
    if own not in view.where:
        return StopVerdict("ok", "this node is not a member")
    others = {id: state for id, state in survey.counting.items() if id != own}
    absent = {id: reason for id, reason in survey.absent.items() if id != own}
    if not view.has_quorum({own, *others}):
        return StopVerdict("no-quorum", f"there is no quorum even with this node: {_listed(survey, absent)}")
    if own in leaving:
        return StopVerdict("leaving", "this node is still a member; the others are removing it")
    for id, state in others.items():
        if reason := "it is stopping" if state.intent == STOPPING else state.problem:
            absent[id] = reason
    staying = others.keys() - absent.keys()
    for id in staying:
        unreachable = staying.intersection(survey.unreachable.get(id, ()))
        if unreachable and not view.has_quorum(staying - unreachable):
            absent[id] = f"it cannot reach {', '.join(sorted(view.where[other] for other in unreachable))}"
    staying -= absent.keys()
    if leaving:
        view = replace(view, next=tuple(member for member in view if member.id not in leaving))
    if view.has_quorum(staying):
        return StopVerdict("ok", f"{len(staying)} of {len(view.where)} members stay, which is a quorum")
    if not absent and not leaving and not view.next:
        return StopVerdict(
            "no-spare", f"a quorum needs all {len(view.where)} members; add more to avoid an outage"
        )
    if all(state.intent != STAYING for state in others.values()) and not leaving:
        return StopVerdict("shutdown", "all running members are stopping, so none would be left for a quorum")
    details = _listed(survey, absent) or "the membership is changing"
    return StopVerdict("needed", f"the quorum needs this node: {details}")


def _listed(survey: MemberSurvey, reasons: Mapping[str, str]) -> str:
    from laila.stores.replicated.model.quorum_call import listed  # few nodes need it

    return listed({survey.view.where[id]: reason for id, reason in reasons.items()})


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
        now, (intent, expires) = time.monotonic(), self._intent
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
        else:
            self._intent = WAITING, time.monotonic() + WAITING_LEASE
        if verdict.code != self._logged:
            self._logged = verdict.code
            log.info("may stop" if verdict.allowed else "waiting to stop", extra={"reason": verdict.reason})
        return verdict

    def _disk_problems(self, *replicas: ServedReplica) -> list[str]:
        return disk_problems(served.path for served in replicas or self._node.replicas if served.path)

    def _check_replica(self, served: ServedReplica) -> StopVerdict:
        from laila.stores.replicated.members.reachability import survey_members  # few nodes need it

        try:
            identity = served.replica.identity()
        except (LailaError, OSError) as error:
            return StopVerdict("ok", f"it cannot be read, so no quorum includes it: {error}")
        if not identity.store or identity.rebuilding or self._disk_problems(served):
            return StopVerdict("ok", "it does not count in quorums")
        if (store := served.current_store) is None:
            if not served.is_member():
                return StopVerdict("ok", "this node is not a member")
            return StopVerdict("no-quorum", served.unavailable_reason() or "its store is not open yet")
        survey = survey_members(store._members, served.service.clients(), SURVEY_TIMEOUT)
        scaler = self._node.scaler
        leaving = frozenset() if scaler is None else scaler.leaving(served, survey.view)
        return judge(survey, identity.replica, leaving)


def _response(verdict: StopVerdict) -> Response:
    answer = {"may_stop": verdict.allowed, "code": verdict.code, "reason": verdict.reason}
    return json_response(answer, 200 if verdict.allowed else 503)
