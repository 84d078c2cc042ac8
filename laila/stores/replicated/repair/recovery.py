"""Recovery from a lost majority: so many members have lost their data that the others cannot rebuild them.

The surviving members may be missing acknowledged versions, so a store never does this automatically.

The order of the steps makes a recovery safe to interrupt and to repeat. Lost members first get their identities and
votes, but do not count yet. They are then filled one at a time, each from all members that count, so no quorum ever
consists of empty replicas. The fullest member comes first: it may have newer versions than the survivors, and those
would override the saves of a quorum that was formed without it.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from laila.errors import QuorumLost
from laila.stores.replicated.members.member_connections import MemberConnections, enrol, share_certificates
from laila.stores.replicated.members.reconfiguration import Reconfiguration
from laila.stores.replicated.model.configuration import READ, WRITE, verify_identity
from laila.stores.replicated.model.quorum_call import listed, no_quorum
from laila.stores.replicated.model.replica import RESTORED, Replica
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.repair.repair import Repair

T = TypeVar("T")


def recover(members: MemberConnections, reconfiguration: Reconfiguration, repair: Repair) -> list[str]:
    """Rebuild the lost members from the survivors, and return their locations. See `ReplicatedStore.recover`."""
    document = members.document
    view = document.view
    identities = _ask_every_member(
        members, lambda id, replica: verify_identity(view, id, replica, blank=True)
    )
    lost = [id for id in view.where if not identities[id].store or identities[id].rebuilding]
    left = identities.keys() - lost
    if view.enough(READ, left) and view.enough(WRITE, left):
        return []

    def prepare(id: str, replica: Replica) -> None:
        if id in lost:
            share_certificates(replica, members.trust)
            identity = enrol(replica, id, document, confirm=lambda: document)
            # This tells running processes to accept versions that are older than those they have seen.
            replica.set_identity(
                replace(identity, incarnation=f"{RESTORED}{uuid.uuid4().hex[:16]}"), identity
            )

    _ask_every_member(members, prepare)
    reconfiguration.restore_votes()
    counts = _ask_every_member(members, lambda id, replica: replica.branches([""])[0].count)
    for id in sorted(lost, key=lambda id: -counts[id]):
        members.expire_identities()
        report = repair.run(targets={id}, from_survivors=True)
        # The member's node may have completed the rebuild itself, once a quorum counted.
        if _ask_every_member(members, lambda id, replica: replica.identity())[id].rebuilding:
            reasons = report.unreachable | {problem.name: problem.reason for problem in report.failed}
            raise QuorumLost(
                f"{view.where[id]} could not be rebuilt: {listed(reasons)}; run the recovery again",
                reasons=report.unreachable,
            )
    members.expire_identities()
    repair.run()  # a lost member may have had newer versions than the survivors; later repairs retry what fails here
    return [view.where[id] for id in lost]


def _ask_every_member(members: MemberConnections, call: Callable[[str, Replica], T]) -> dict[str, T]:
    """Return the answers by member id. Raises QuorumLost unless all answer: a silent one may have newer versions.

    The call is repeated until the timeout while members are unreachable. The name of a new pod resolves only a few
    seconds after the pod has started.
    """
    where, limit = members.view.where, TimeLimit(members.timeout, members.timeouts)
    answers = members.replicas.ask(where, call, limit)
    while (
        answers.failed
        and answers.failed.keys() <= answers.unreachable
        and limit.left > members.timeouts.recovery_retry
    ):
        time.sleep(members.timeouts.recovery_retry)
        answers = members.replicas.ask(where, call, limit)
    if answers.failed or answers.silent:
        raise no_quorum(
            "a recovery needs every member to answer",
            answers.reasons(where),
            len(where),
            "; bring them back, or put an empty replica in the place of each one that is gone",
        )
    return answers.got
