"""Check whether the nodes of a store can reach each other at the addresses in its membership.

A client may reach every node through addresses of its own while the nodes cannot repair each other. Only the nodes can
tell.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from laila.errors import LailaError
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.members.replica_addresses import SCHEME, ReplicaAddresses
from laila.stores.replicated.model.configuration import Configuration, SignedMembership, verify_identity
from laila.stores.replicated.model.quorum_call import ReplicaGroup, Responses
from laila.stores.replicated.model.replica import NodeReport, Replica


def probe_members(
    replica: Replica, make_addresses: Callable[[], ReplicaAddresses], timeout: float
) -> dict[str, str]:
    """Ask the other nodes of the store for their identity. This runs on the node that serves `replica`.

    Returns a reason, by id, for each member that does not answer within `timeout` seconds or is a different replica.
    """
    document = replica.membership()
    if document is None:
        return {}
    own = replica.identity().replica
    with contextlib.closing(make_addresses()) as addresses:
        view = SignedMembership.read(document, addresses.trust).view
        nodes = {
            member.id: addresses.open(member.where) for member in view if member.where.startswith(SCHEME)
        }
        nodes.pop(own, None)
        with ReplicaGroup(nodes, addresses.timeouts) as group:
            answers = group.ask(
                nodes,
                partial(verify_identity, view, blank=True),
                min(timeout, addresses.timeouts.reachability),
            )
    return answers.reasons({})


def ask_nodes(members: MemberConnections, ids: Collection[str], timeout: float) -> Responses[dict[str, str]]:
    """Have these members run `probe_members`. Each answer lists those among them that the member cannot reach."""

    def call(id: str, replica: Replica) -> dict[str, str]:
        failed = replica.unreachable_members(min(timeout / 2, members.timeouts.reachability))
        return {other: reason for other, reason in failed.items() if other in ids}

    return members.replicas.ask(ids, call, timeout)


@dataclass(frozen=True, slots=True)
class MemberSurvey:
    """The state of a store's members at one moment. All keys are member ids."""

    view: Configuration
    counting: Mapping[str, NodeReport]
    absent: Mapping[str, str]
    """Why each of the other members does not count in quorums."""
    unreachable: Mapping[str, Collection[str]]
    """The counting members that each one cannot reach."""


def survey_members(members: MemberConnections, clients: Sequence[str], timeout: float) -> MemberSurvey:
    """Ask the members of the newest membership whether they count and stay. Each round takes up to `timeout` seconds.

    `clients` has the ids of the peers that they would have to serve.
    Unlike `ReplicatedStore.status`, this compares no names, so it is quick for a store of any size.
    """

    def call(view: Configuration, id: str, replica: Replica) -> NodeReport | None:
        identity = verify_identity(view, id, replica, blank=True)
        document = replica.membership()
        if document is not None and document != members.document.data:
            with contextlib.suppress(LailaError):  # a new member that cannot be opened is reported as absent
                members.take(SignedMembership.read(document, members.trust))
        return replica.node_report(clients) if identity.store and not identity.rebuilding else None

    while True:
        view = members.view
        answers = members.replicas.ask(view.where, partial(call, view), timeout)
        if members.view is view:
            break
    counting = {id: report for id, report in answers.got.items() if report is not None}
    absent = answers.reasons({}) | dict.fromkeys(answers.got.keys() - counting, "it is being rebuilt")
    return MemberSurvey(view, counting, absent, ask_nodes(members, counting, timeout).got)
