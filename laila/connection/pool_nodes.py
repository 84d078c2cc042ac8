"""The nodes that serve a pool, as one process knows them: those of its address, and those that they name.

A client has the address `laila://laila:7400/cluster`, a name of three nodes:

    the name leads to node2     it is asked for its `PoolOffer`, and for the id of its table
    the offer names a replica   from now on, rows and entries go straight to the leader (replication/remote.py)
    it names node1 and node3    they are dialed and asked too, and are used once they show the same table
    node2 is paused             a lock's renewal is answered by node1 instead
    all three lose their disks  the name leads to a node with another table, so calls wait
    a backup is restored there  that table records it (coordination/succession.py), and the client follows

Through a tunnel, node1 and node3 never answer, and all calls go through node2. Only the address decides which table is
meant. A node that another has named is never followed to a different one.

No call waits for this work. `_survey` runs in the timers' thread after each event of a link, after each answer, and
once a second. It publishes an immutable `View`, which callers read without a lock.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import os
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import msgspec

from laila.codec import Buffer
from laila.coordination.succession import other_store, restore_keys
from laila.coordination.table import TableInfo
from laila.entries.table_operations import TABLE_SERVICE, PoolOffer, TableRequest
from laila.errors import (
    AccessDenied,
    BadConfig,
    Closed,
    CredentialRevoked,
    DeadlineExceeded,
    LailaError,
    PeerLost,
    PoolClosed,
    ProtocolError,
    UnknownPool,
    Unreachable,
)
from laila.net.futures import Future
from laila.net.network import Network
from laila.net.remote_nodes import LinkedNode
from laila.net.transport.link import Link
from laila.pools.backend import is_transient
from laila.replication.addresses import DEFAULT_POOL, NodesAddress, is_usable, node_address, split_node
from laila.replication.client import Client, end_feeds
from laila.replication.links import Links, StillConnecting
from laila.replication.remote import RemoteTransport
from laila.replication.served_names import pools_of, refuse_replica
from laila.system.runtime import deadlines
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.mutex import Condition
from laila.system.runtime.timers import call_later
from laila.trust.keyring import Secret

log = logging.getLogger("laila.connection")

SURVEY_INTERVAL = 1.0
REFRESH_INTERVAL = 5.0
"""Seconds after which a node is asked for its offer again."""
COMPARISON_TIMEOUT = 2.0
"""The most seconds that the first calls wait for all nodes to say which table they serve."""
_SAME_TIME = 3 * REFRESH_INTERVAL
"""Seconds within which the answers of two nodes must come from the same table."""
_FORGET_AFTER = 60.0
"""Seconds for which a node is still dialed after the last offer that named it, since it may only be restarting."""
_ROW_TIMEOUT = 10.0
"""Seconds for which one attempt on a row waits for a leader, as it would in a node."""
_MAX_LEADERLESS = 3.0
"""Seconds after which the only node within reach is left if it knows no leader. A balancer may pick a better one."""


def result_of(future: Future, shape: Any) -> tuple[Any, list[Buffer]]:
    """Wait for the answer to a `TableRequest`, and return its result and its values."""
    try:
        fields, values = future.wait()
    except (Closed, PoolClosed, DeadlineExceeded) as error:  # the node is stopping, or is stuck
        raise PeerLost(str(error)) from error
    try:
        return msgspec.convert(fields.get("result"), shape), values
    except msgspec.ValidationError as error:
        raise ProtocolError(f"the answer of the service {TABLE_SERVICE} is invalid: {error}") from None


@dataclass(slots=True)
class _Question[T]:
    """A request that a node gets from time to time, and its last answer. That outlasts a transient error."""

    shape: type[T]
    answer: T | None = None
    error: LailaError | None = None
    ended_at: float = -math.inf
    _future: Future | None = None

    @property
    def is_unanswered(self) -> bool:
        return self.answer is None and self.error is None

    def ask(
        self, peer: LinkedNode, request: TableRequest, max_age: float, on_end: Callable[[], None]
    ) -> None:
        """Send the request, unless it is under way or its last outcome is younger than `max_age`."""
        if self.error is not None:
            max_age = min(max_age, SURVEY_INTERVAL / 2)
        if self._future is None and SYSTEM.now() - self.ended_at >= max_age:
            try:
                self._future = peer.invoke(TABLE_SERVICE, request.to_wire())
            except PeerLost:  # its link has just ended, which brings about another survey
                return
            self._future.add_done_callback(partial(_observe, on_end))
            self._future.detach()

    def collect(self) -> None:
        if self._future is None or not self._future.done:
            return
        future, self._future = self._future, None
        self.ended_at = SYSTEM.now()
        try:
            self.answer = result_of(future, self.shape)[0]
            self.error = None
        except LailaError as error:
            self.error = error
            if not is_transient(error):
                self.answer = None


def _observe(on_end: Callable[[], None], ended: Future) -> None:
    _ = ended.exception  # or a failure that no survey collects would be logged as unread
    on_end()


@dataclass(slots=True, eq=False)
class Node:
    """One run of a connected node. `is_listed` says whether the address itself leads to it."""

    address: str
    peer: LinkedNode
    instance: str
    is_listed: bool = False
    offer: _Question[PoolOffer] = field(default_factory=lambda: _Question(PoolOffer))
    table: _Question[TableInfo] = field(default_factory=lambda: _Question(TableInfo))
    restores: _Question[list[int | None]] = field(default_factory=lambda: _Question(list[int | None]))
    """Whether it has the rows that record a restore. Only a node with another table is asked."""
    failed_at: float = -math.inf
    """When a call last failed here. The node is then used only if all others have failed since."""

    @property
    def link(self) -> Link | None:
        """The link for new calls, or None if the node has gone, is stopping, or may have given it up."""
        link = self.peer.link_for_calls
        if link is None or link.retired_as == "closing" or self.peer.instance != self.instance:
            return None
        return None if link.may_be_dead else link

    @property
    def name(self) -> str:
        return self.peer.name or split_node(self.address)[0]

    @property
    def place(self) -> tuple[str, str]:
        """What a node keeps when it loses its disk: its name, and the address that it advertises."""
        link = self.peer.last_link
        return self.peer.name, link.peer.listen if link is not None and link.peer is not None else ""

    @property
    def table_id(self) -> str | None:
        """The id of the node's table, which is "" for a new one. None until the node has answered both questions."""
        if self.offer.answer is None or self.table.answer is None:
            return None
        return self.table.answer.id

    @property
    def records_restore(self) -> bool:
        return any(row is not None for row in self.restores.answer or ())

    @property
    def is_recent(self) -> bool:
        return SYSTEM.now() - self.table.ended_at < _SAME_TIME


class View(NamedTuple):
    """What one survey has found.

    Attributes:
        problem: Why there are no `nodes`, if there are none.
        nodes: Those that serve the table, in the order in which this process prefers them.
        info: That of the table which this process uses, even while no node serves it.
        replicas: The way to the pool's replicas, if the process may use them directly.
        lock_refusal: Why a named lock might not exclude the other clients of this address, or "".
        is_compared: Whether all nodes have answered or failed, or have had their time for that.
    """

    problem: LailaError
    nodes: tuple[Node, ...] = ()
    info: TableInfo = TableInfo("")
    replicas: RemoteTransport | None = None
    lock_refusal: str = ""
    is_compared: bool = False

    def error(self) -> LailaError:
        """Return a copy of the problem. A traceback would pile up on the view's own."""
        return type(self.problem)(**self.problem.fields())

    def pick(self, lock_key: str = "") -> Node:
        """Return the node for a call. Raises the reason why there is none.

        All clients of a lock pick the same node, whose writes then never conflict. With rendezvous hashing they also
        do if one of them knows a node more, and the loss of a node moves only its own locks.
        """
        nodes = [node for node in self.nodes if node.link is not None]
        if not nodes:
            raise self.error()
        if lock_key:
            nodes.sort(key=lambda node: _hash(node.peer.global_id + lock_key))
        return min(nodes, key=lambda node: node.failed_at)


def _hash(text: str) -> bytes:
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest()


class PoolNodes:
    """Keeps the links to the nodes of a pool. Thread-safe. It closes by itself once `owner` has been freed.

    `known` is a view of the same address, whose nodes are dialed too. With `owns_network`, the network is stopped once
    the owner has been freed. Raises BadConfig.
    """

    def __init__(
        self,
        address: NodesAddress,
        secret: Secret | None,
        network: Network[Any],
        owner: object,
        *,
        known: View | None = None,
        owns_network: bool = False,
    ) -> None:
        address.require_ports()
        self.address = replace(address, application="")
        self._given_address = address
        self.view = View(StillConnecting(f"no node of {self.address} has answered yet"))
        self.revocation = ""
        """What a node has said if the credential was revoked or has expired, until another one is accepted."""
        self._listed = sorted(set(address.members()))
        self._secret = secret
        self._network = network
        self._owner = weakref.ref(owner)
        self._owns_network = owns_network
        self._creates = False
        self._links = Links(network, secret)
        self._salt = os.urandom(8).hex()  # clients spread over the nodes
        self._changed = Condition()
        self._closed = False
        self._is_due = False
        self._cancel_timer: Callable[[], None] = lambda: None
        self._nodes: dict[str, Node] = {}
        self._errors: dict[str, LailaError] = {}
        """Why each of the other addresses has no link."""
        self._named: dict[str, tuple[str, float]] = {}
        """For each address in an offer: the node's id, and when it was last named."""
        self._dialed: set[str] = set()
        self._comparing_since = SYSTEM.now()
        self._info: TableInfo | None = None
        self._is_bound = False
        """Whether the table has an id, and the nodes were compared by it."""
        self._places: set[tuple[str, str]] = set()
        """Those of the nodes that have served this table."""
        self._former_ids: set[str] = set()
        self._replicas: RemoteTransport | None = None
        self._client: Client | None = None
        self._led_at = SYSTEM.now()
        if known is not None and known.info.id:
            self._info = known.info
            self._is_bound = True
            self.view = self.view._replace(info=known.info)
            self._places = {node.place for node in known.nodes}
            self._named = {node.address: (node.peer.global_id, SYSTEM.now()) for node in known.nodes}
        self._network.events.observers.add(self._survey_soon)
        self._survey_soon()

    @property
    def is_revocable(self) -> bool:
        return self._links.has_named_credential

    def require(self, *, create: bool = False, compared: bool = False) -> View:
        """Return a view through which calls can be made. Waits briefly for the first answers. Raises their errors.

        Args:
            create: Give a new table its id.
            compared: Also wait for the answers of the other nodes.
        """
        if create:
            self.create_table()

        def is_settled() -> bool:
            return self.view.is_compared or (bool(self.view.nodes) and not compared)

        if not is_settled():
            with self._changed:
                self._changed.wait_for(is_settled, deadlines.within(COMPARISON_TIMEOUT + 2 * SURVEY_INTERVAL))
        view = self.view
        if view.nodes or (view.replicas is not None and view.replicas.has_leader):
            return view
        raise self.explained(view.error())

    def create_table(self) -> None:
        """Have a new table get its id, before the first write. Does not wait. A process that only reads gives none."""
        if self._creates:
            return
        with self._changed:
            if self._creates:
                return
            is_new = not (self._closed or self.view.info.id)
            if is_new:
                for node in self._nodes.values():
                    node.table = _Question(TableInfo)
                self._comparing_since = SYSTEM.now()
                self.view = View(self.view.problem)
            self._creates = True
        if is_new:
            self._survey_soon()

    def client(self) -> Client:
        """Return the session in which this process reads and writes rows at the leader. Raises Unreachable."""
        if (client := self._client) is None:
            raise Unreachable(f"the replicas of {self.address} may no longer be used directly")
        return client

    def explained(self, error: LailaError) -> LailaError:
        """Return this error, or a better one if the address has the name of a replica. That takes a request."""
        if isinstance(error, UnknownPool | AccessDenied):
            with self._changed:
                nodes = list(self._nodes.values())
            for node in nodes[:1]:
                try:
                    refuse_replica(self._given_address, pools_of(node.peer))
                except BadConfig as advice:
                    return advice
                except LailaError:
                    break
        return error

    def avoid(self, node: Node) -> None:
        """Send the next calls to another node, if there is one."""
        node.failed_at = SYSTEM.now()
        with contextlib.suppress(Closed):  # the program is exiting
            self._links.redial(node.address)  # a load balancer may choose another node

    def leave(self, node: Node) -> None:
        """Give up the link to a node that answers but cannot serve, so that its address is dialed again."""
        node.failed_at = SYSTEM.now()
        if (link := node.link) is not None:
            link.retire("closing", "this client tries another node, because that one cannot serve it")
            link.end_long_polls()

    def close(self) -> None:
        with self._changed:
            if self._closed:
                return
            self._closed = True
            self._cancel_timer()
            self._publish(View(Closed(f"the connection to {self.address} was closed"), is_compared=True))
        self._network.events.observers.discard(self._survey_soon)
        self._close_replicas()
        self._links.close()

    def _close_replicas(self) -> None:
        if self._replicas is not None and self._client is not None:
            self._replicas.close()
            end_feeds(self._client)
        self._replicas = None
        self._client = None

    # -- the survey --

    def _survey_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            call_later(0.0, self._survey)

    def _survey(self) -> None:
        if self._network.forked:  # a thread of the parent may have held the lock
            return
        self._is_due = False
        if not self._closed and (self._owner() is None or self._network.stop_reason):
            self.close()
            # Stopping it waits for its links, which the timers' thread must not. At exit it is stopped already.
            if self._owns_network and not self._network.stop_reason:
                threading.Thread(target=self._network.stop, name="laila-close", daemon=True).start()
        with self._changed:
            if self._closed:
                return
            self._cancel_timer()
            self._cancel_timer = call_later(SURVEY_INTERVAL, self._survey)
            for node in self._nodes.values():
                node.offer.collect()
                node.table.collect()
                node.restores.collect()
            before = self._nodes
            self._nodes = {}
            self._errors = {}
            self._connect(self._listed, before, is_listed=True)
            conflict = None
            try:
                self._choose_table()
            except BadConfig as error:
                conflict = error
            self._connect(self._other_addresses(before), before, is_listed=False)
            self._note_revocation()
            view = self._look() if conflict is None else View(conflict, is_compared=True)
            self._is_bound |= view.is_compared and bool(self._table_id)
            self._ask()
            self._publish(view._replace(info=self._info or view.info))

    def _note_revocation(self) -> None:
        errors = [*self._errors.values(), *(node.offer.error for node in self._nodes.values())]
        if revoked := [error for error in errors if isinstance(error, CredentialRevoked)]:
            self.revocation = revoked[0].message
        elif self._nodes:
            self.revocation = ""

    def _publish(self, view: View) -> None:
        self.view = view
        self._changed.notify_all()

    def _connect(self, addresses: Iterable[str], before: dict[str, Node], *, is_listed: bool) -> None:
        """Add the nodes to which these addresses lead now. What they have answered in the same run still counts."""
        for address in addresses:
            try:
                peer = self._links.peer(address, is_urgent=is_listed and not self.view.nodes)
            except LailaError as error:
                self._errors[address] = error
                continue
            if peer.global_id in self._nodes:
                continue
            node = before.get(peer.global_id)
            if node is None or node.peer is not peer or node.instance != peer.instance:
                node = Node(address, peer, peer.instance)
            node.address = address
            node.is_listed = is_listed
            self._nodes[peer.global_id] = node

    def _other_addresses(self, before: dict[str, Node]) -> list[str]:
        """Return the addresses of the further nodes that may serve the pool, and stop dialing any others."""
        self._note_offers([node for node in before.values() if self._serves_table(node)])
        others = {address for address, (node_id, _) in self._named.items() if node_id not in self._nodes}
        if self._replicas is None:
            if any(node.offer.answer and node.offer.answer.replica for node in self._nodes.values()):
                others &= self._dialed  # the replicas will name their members
        else:
            members = [split_node(member)[0] for member in self._replicas.members]
            addresses = {node_address(member, self.address.name) for member in members if ":" in member}
            # A member that is recorded by its name can be reached once that node is a peer.
            has_named_members = any(":" not in member for member in members)
            others = addresses | others if has_named_members else addresses
        others.difference_update(self._listed)
        for address in self._dialed - others:
            self._links.drop(address)
        self._dialed = others
        return sorted(others)

    def _note_offers(self, serving: list[Node]) -> None:
        for node in serving:
            assert node.offer.answer is not None
            for node_id, where in node.offer.answer.other_nodes:
                with contextlib.suppress(BadConfig):
                    if is_usable(address := node_address(where, self.address.name), node.address):
                        self._named[address] = node_id, node.offer.ended_at
        if serving:
            oldest = SYSTEM.now() - _FORGET_AFTER
            self._named = {address: named for address, named in self._named.items() if named[1] > oldest}

    @property
    def _table_id(self) -> str:
        return "" if self._info is None else self._info.id

    def _serves_table(self, node: Node) -> bool:
        if self._info is None or node.table_id != self._info.id:
            return False
        return node.is_listed or bool(self._info.id)  # all new tables look alike

    def _ask(self) -> None:
        ids = {node.table_id for node in self._nodes.values()} - {None}
        # A node keeps its table, unless the server behind it is restored. Then the next node to start shows that.
        max_age = REFRESH_INTERVAL if len(ids) > 1 or "" in ids else math.inf
        own = self._table_id
        if own and ids - {own}:  # calls may be waiting for a restore
            max_age = SURVEY_INTERVAL / 2
        for node in self._nodes.values():
            node.offer.ask(node.peer, self._request("offer"), REFRESH_INTERVAL, self._survey_soon)
            if node.is_listed:
                # At first, ids show whether the nodes have one pool. Later, a blank table gets not even that write.
                do = "info" if self._creates and not self._is_bound else "stored_info"
                node.table.ask(node.peer, self._request(do), max_age, self._survey_soon)
            elif own:  # asked only now, the same table must have that id
                node.table.ask(node.peer, self._request("stored_info"), max_age, self._survey_soon)
            if own and node.is_listed and node.table_id and node.table_id != own:
                keys = restore_keys({own, *self._former_ids}, node.table_id, self._given_address.application)
                request = self._request("status_bytes", keys)
                node.restores.ask(node.peer, request, SURVEY_INTERVAL / 2, self._survey_soon)

    def _request(self, do: str, keys: Sequence[str] = ()) -> TableRequest:
        return TableRequest(do, self.address.name, keys)

    def _choose_table(self) -> None:
        """Adopt the table to which the address leads. Raises BadConfig if it leads to several."""
        listed = [node for node in self._nodes.values() if node.is_listed and node.table_id is not None]
        listed = [node for node in listed if node.table_id] or listed
        if not listed:
            return
        offer = listed[0].offer.answer
        assert offer is not None
        (table_id, count), *others = Counter(node.table_id for node in listed).most_common()
        # A majority outvotes a node that has returned with the disk of an earlier store.
        if others and (offer.is_per_node or 2 * count <= len(self._listed)):
            if offer.is_replicated and self._table_id:  # the nodes are being replaced
                return
            if len({node.table_id for node in listed if node.is_recent}) > 1:
                raise self._different_pools(", ".join(split_node(node.address)[0] for node in listed))
            return
        listed = [node for node in listed if node.table_id == table_id]
        places = {node.place for node in listed}
        if self._table_id and table_id != self._table_id:
            if offer.is_per_node and (offer.has_peers or len(self._listed) > 1) and not places & self._places:
                self.avoid(listed[0])
                raise self._different_pools(
                    f"{listed[0].name} and at the node that this process has used so far"
                )
            if not self._may_move_to(listed):
                return
            log.info("%s leads to a new store, restored from a backup; going on with that one", self.address)
            self._former_ids.add(self._table_id)
            self._places = set()
            for node in self._nodes.values():
                node.restores = _Question(list[int | None])
        self._info = listed[0].table.answer
        self._places |= places

    def _may_move_to(self, nodes: list[Node]) -> bool:
        """Whether the table of these nodes has taken the place of this process's."""
        if self._replicas is not None and self._replicas.has_leader:  # the other may be a copy for staging
            return False
        return nodes[0].table_id not in self._former_ids and any(node.records_restore for node in nodes)

    def _different_pools(self, where: str) -> BadConfig:
        example = "" if self.address.name == DEFAULT_POOL else f", such as {DEFAULT_POOL!r}"
        return BadConfig(
            f"the pool {self.address.name!r} is not the same at {where}; use a pool that all nodes share{example}, "
            "which is replicated or in one server"
        )

    def _look(self) -> View:
        serving = [node for node in self._nodes.values() if self._serves_table(node)]
        serving.sort(key=lambda node: (not node.is_listed, _hash(self._salt + node.peer.global_id)))
        offer = serving[0].offer.answer if serving else None
        is_compared = self._is_compared(offer)
        problem = self._problem()
        if offer is None or self._info is None:
            replicas = self._replicas if is_transient(problem) else None
            return View(problem, info=self.view.info, replicas=replicas, is_compared=is_compared)
        if offer.is_per_node and not is_compared:  # or two clients might each begin with another node
            return View(problem)
        self._follow_replicas(offer.replica, self._info.id, serving)
        return View(
            problem, tuple(serving), self._info, self._replicas, self._lock_refusal(offer), is_compared
        )

    def _is_compared(self, offer: PoolOffer | None) -> bool:
        """Return whether the first calls need not wait for further answers."""
        asks_others = (
            offer is not None and not offer.is_replicated and self._info is not None and self._info.id
        )
        awaited = {*self._listed, *(self._dialed if asks_others else ())}
        unanswered = [
            address for address, error in self._errors.items() if isinstance(error, StillConnecting)
        ]
        for node in self._nodes.values():
            if node.offer.error is None and (node.offer.is_unanswered or node.table.is_unanswered):
                unanswered.append(node.address)
        if awaited.isdisjoint(unanswered):
            if offer is None:  # all are down, and will be compared when they return
                self._comparing_since = SYSTEM.now()
            return True
        return SYSTEM.now() > self._comparing_since + COMPARISON_TIMEOUT

    def _problem(self) -> LailaError:
        """Return the error for a call that finds no node."""
        errors = []
        by_address = {node.address: node for node in self._nodes.values()}
        for address in self._listed:
            error = self._errors.get(address)
            if (node := by_address.get(address)) is not None:
                error = node.offer.error or node.table.error
                if self._table_id and node.table_id not in (None, self._table_id):
                    return Unreachable(other_store(split_node(address)[0]))
            errors.append(error or Unreachable(f"{split_node(address)[0]} is not ready"))
        refusals = [error for error in errors if not is_transient(error)]
        if self.revocation:
            return CredentialRevoked(self.revocation)
        if 2 * len(refusals) > len(errors):  # the others are down, and would hardly answer differently
            return refusals[0]
        return Unreachable(f"no node of {self.address} answers: {'; '.join(map(str, errors))}")

    def _lock_refusal(self, offer: PoolOffer) -> str:
        """Return why one address, which may be a balancer's, cannot be trusted with locks."""
        # The peers of replicas may well belong to another cluster.
        if offer.is_replicated or len(self._listed) > 1:
            return ""
        answered = [node for node in self._nodes.values() if node.table_id is not None and node.is_recent]
        if len({node.table_id for node in answered}) < 2:
            return ""
        return str(self._different_pools(", ".join(sorted(node.name for node in answered))))

    def _follow_replicas(self, replica: str, store: str, serving: list[Node]) -> None:
        if not replica:
            self._close_replicas()  # if an access rule was added
            return
        if self._replicas is None:
            listed = replace(self.address, name=replica).members()
            self._replicas = RemoteTransport(sorted(set(listed)), self._network, self._secret)
            self._client = Client(self._replicas, min(_ROW_TIMEOUT, self._network.limits.request_timeout))
        unlisted = None if serving[0].is_listed else node_address(split_node(serving[0].address)[0], replica)
        self._replicas.follow(store, unlisted)
        now = SYSTEM.now()
        is_led = self._replicas.has_leader and not self._replicas.is_stale
        if is_led or len(serving) > 1 or len(self._listed) > 1:
            self._led_at = now
        elif now > self._led_at + _MAX_LEADERLESS:
            self._led_at = now
            self.leave(serving[0])
