"""The network of a client: it dials nodes, and serves them nothing."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from laila.errors import AccessDenied, InvalidRequest, LailaError
from laila.net.limits import Limits
from laila.net.network import Network
from laila.net.peer_table import PeerTable
from laila.net.remote_nodes import LinkedNode
from laila.net.stats import Stats
from laila.net.transport.multiplexer import Multiplexer
from laila.net.wire import frames as wire
from laila.net.wire.messages import PEERS, POOLS, Call, Opcode, pack, unpack_preview
from laila.system.own_name import process_name
from laila.trust.identity import Identity


class _NothingServed:
    """A `RequestServer` without pools, peers or services."""

    def requested(self, link: Multiplexer, request: wire.Request) -> None:
        try:
            op, _, route, _ = unpack_preview(request.envelope)
        except InvalidRequest as error:
            link.reply(request.request_id, error)
            return
        is_question = route is None and op in (POOLS, PEERS)  # a ping is one too
        link.reply(request.request_id, pack([]) if is_question else _refusal())

    def is_inline(self, service: str | None) -> bool:
        return False

    def destination(self, call: Call) -> Hashable | None:
        return None

    def body_refusal(self, link: Multiplexer) -> LailaError | None:
        return _refusal()

    def stop_refusal(self, call: Call) -> LailaError | None:
        return None

    def spool_for(self, link: Multiplexer, call: Call) -> None:
        return None

    def answer_inline(self, link: Multiplexer, op: Opcode, name: str | None, items: list[Any]) -> list[Any]:
        return []


def _refusal() -> AccessDenied:
    return AccessDenied("this is a client of laila.connect, which serves no pool and no service")


def client_network(limits: Limits, principal: Identity | None) -> Network[LinkedNode]:
    """Return a network with a new key of its own. Nodes apply the access rules of `principal` to it, if given."""
    identity = Identity.ephemeral()
    name = process_name("client")
    peers = PeerTable(identity.node_id, name, lambda peer_id: LinkedNode(network, peer_id), lambda _: True)
    network: Network[LinkedNode] = Network(identity, name, limits, peers, _NothingServed(), Stats())
    network.act_for(principal)
    return network
