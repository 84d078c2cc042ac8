"""The replicas that a node serves: their state, and what the node does for them.

A node is ready only while its members are voters that have caught up, because an orchestrator stops the next node as
soon as this one is ready. A blank replica cannot tell a new cluster from a lost disk, so the node asks its peers.

A node's replicated pool lists its initial members, like etcd's `initial-cluster`. `peers` cannot serve as that list: it
differs between nodes, and a `dns:` name may have only one address so far.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from laila.errors import LailaError, UnknownService
from laila.net.callers import REPLICA_SERVICE
from laila.node import health
from laila.node.replica_settings import ReplicaConfig
from laila.replication import timeouts
from laila.replication.addresses import OWN, node_address
from laila.replication.states import BEHIND, BLANK, OK, REBUILDING, UNKNOWN, UNREACHABLE
from laila.system.host_port import ListenAddress
from laila.trust.keyring import Keyring

if TYPE_CHECKING:
    from laila.node.discovery import Discovery
    from laila.peering.policy import Policy

log = logging.getLogger("laila.node.replicas")

SCRUB_RATE = 16 << 20
"""The bytes per second that the weekly scrub reads."""
LEADER_TIMEOUT = 0.5
"""Seconds for which a follower's status waits for what the leader knows about the other members."""
_SHOWN = (
    "term",
    "revision",
    "rows",
    "bytes",
    "free_bytes",
    "lag",
    "repairs",
    "missing",
    "quarantined",
    "level",
)


class ServedReplica:
    """One served replica. The constructor starts its member, and raises a LailaError if the directory is unusable.

    Attributes:
        client: The node's own client of the store.
        initial_members: If set, returns the nodes on which the store is created when all of them are blank.
    """

    def __init__(self, config: ReplicaConfig, policy: Policy, secret: Keyring, advertise: str | None) -> None:
        from laila.replication.admin import Admin  # few nodes need these
        from laila.replication.client import Client
        from laila.replication.remote import RemoteTransport
        from laila.replication.service import ReplicaService

        self.name = config.name
        self.path = config.path.absolute()
        self.service = ReplicaService(
            self.path,
            policy.communication,
            policy.communication.access,
            secret,
            node_address(advertise, self.name) if advertise else "",
        )
        self.service.creation_refusal = "its node is still starting"
        self.service.start()
        policy.services.offer_inline(REPLICA_SERVICE + self.name, self.service)
        policy.services.guards[REPLICA_SERVICE + self.name] = self.service.guard
        # A peer should get QuorumLost rather than a timeout, even if its call first had to wait for a worker.
        self._transport = RemoteTransport([OWN], policy.communication, secret, self.service)
        self.client = Client(self._transport, policy.limits.request_timeout / 6)
        self.admin = Admin(self.client)
        self.initial_members: Callable[[], Sequence[ListenAddress]] | None = None
        self._blank_reason = self.service.creation_refusal
        self._listening_since = math.inf
        self._name = policy.name
        self._stopped = threading.Event()

    def maintain(self, discovery: Discovery) -> None:
        """Begin to look for the store while the replica is blank, and to scrub it. Call `end` before links close."""
        self._listening_since = time.monotonic()
        threading.Thread(
            target=self._run, args=(discovery,), name=f"laila-replica-{self.name}", daemon=True
        ).start()

    def status(self) -> dict[str, Any]:
        """Return the member's status. Raises a LailaError if its directory is unusable or does not respond."""
        from laila.replication.protocol import ANY, GetStatus

        try:
            status: dict[str, Any] = self.service.submit(GetStatus(ANY)).wait(timeouts.ANSWER / 2)
        except TimeoutError as error:
            raise LailaError(f"{self.path} does not respond; check its disk") from error
        return status

    def not_ready_reason(self) -> str | None:
        """Return why this replica cannot serve clients or cover for a stopped node, or None."""
        try:
            status = self.status()
        except LailaError as error:
            return f"replica {self.name}: {error}"
        if status["state"] == BLANK:
            reason = (
                status["refusal"]
                or self._blank_reason
                or ("its store is being created" if self.initial_members else "")
            )
            return f"replica {self.name} is blank, and {reason}" if reason else None
        if newer := self._transport.newer_store():  # with a quorum each, both would serve one address
            return (
                f"replica {self.name} belongs to an earlier store than {newer}; delete the volumes of the store "
                "that you do not want"
            )
        return f"replica {self.name}: {status['reason']}" if status["reason"] else None

    def unavailable_reason(self) -> str | None:
        """Return why the node's pool on this replica cannot be used, or None."""
        if not self.client.transport.store and not self._blank_reason and not self.initial_members:
            return (
                f"replica {self.name} belongs to no store; set the pool's initial_members, or open the replicas once "
                "from a program"
            )
        return self.not_ready_reason()

    def view(self) -> dict[str, Any]:
        """Return what `/status.json` shows of this replica. None means unknown."""
        view = self._facts()
        return view | {"health": health.of_store(view)}

    def _facts(self) -> dict[str, Any]:
        view: dict[str, Any] = {
            "store": self.name,
            "where": str(self.path),
            "id": None,
            **dict.fromkeys((*_SHOWN, "mixed_versions")),
        }
        try:
            status = self.status()
        except LailaError as error:
            return view | {
                "state": UNREACHABLE,
                "error": str(error),
                "leader": False,
                "quorum": None,
                "members": [],
            }
        of_leader = self._status_of_leader(status)
        members = [_member_view(status, of_leader, *member) for member in status["members"]]
        for member in members:
            if member["here"]:
                member |= {"name": self._name, "version": status["software"]}
            else:  # one that is down keeps its name, and does not count as upgraded
                hello = self.service.links.last_hello(member["where"])
                member |= {"name": hello and hello.name, "version": hello and hello.software}
        return view | {
            **{name: status[name] for name in _SHOWN},
            "id": status["store"] or None,
            "state": status["state"],
            "error": status["reason"] or None,
            "leader": status["leader"] == status["id"],
            "quorum": bool(status["leader"]) if status["store"] else None,
            "mixed_versions": len({member["version"] for member in members if member["version"]}) > 1,
            "members": members,
        }

    def _status_of_leader(self, status: dict[str, Any]) -> dict[str, Any] | None:
        """Return the status of the leader that this member follows, or None if it has none to ask."""
        from laila.replication.protocol import ANY, GetStatus

        if status["leader"] == status["id"]:
            return status
        addresses = [address for id, address, _ in status["members"] if id == status["leader"]]
        if not addresses or not status["hears_leader"]:
            return None
        try:
            answer: dict[str, Any] = self.service.links.call(addresses[0], GetStatus(ANY), LEADER_TIMEOUT)
        except LailaError:
            return None
        return answer if answer["leader"] == answer["id"] == status["leader"] else None

    def hand_over(self) -> None:
        """If this member leads, let another one take over, so that writes do not wait for an election."""
        from laila.replication.protocol import ANY, HandOver

        with contextlib.suppress(LailaError):
            self.service.submit(HandOver(ANY)).wait(timeouts.ANSWER)

    def end(self) -> None:
        self._stopped.set()
        self.client.transport.close()

    def _run(self, discovery: Discovery) -> None:
        reported = ""
        while not self._stopped.wait(timeouts.ANSWER if self.client.transport.store else timeouts.TICK * 2):
            try:
                if self.client.transport.store and self.status()["last_index"]:
                    self.service.creation_refusal = ""
                    self.service.known_members = ()
                    self._scrub_if_due()
                else:
                    self._look_for_store(discovery)
            except Exception as error:  # the thread must survive every error
                if str(error) != reported and not self._stopped.is_set():
                    log.warning(
                        "replica maintenance failed", extra={"replica": self.name, "reason": str(error)}
                    )
                reported = str(error)

    def _look_for_store(self, discovery: Discovery) -> None:
        self.service.creation_refusal = self._survey(discovery)
        status = self.status()
        self._blank_reason = status["refusal"] or self.admin.former_store(status["former_members"])
        if self._blank_reason or self.initial_members is None:
            return
        try:
            addresses = self._initial_addresses()
            if self.admin.create(addresses):
                log.info("created a store", extra={"replica": self.name, "members": addresses})
        except LailaError as error:
            self._blank_reason = f"its store cannot be created yet: {error}"
            self._stopped.wait(timeouts.RETRY)

    def _initial_addresses(self) -> list[str]:
        """Return the addresses on which a new store is created. Raises a LailaError."""
        members = self.initial_members() if self.initial_members else ()
        return [node_address(str(member), self.name) for member in members]

    def _survey(self, discovery: Discovery) -> str:
        """Return why this replica cannot be taken for part of a new cluster, or ""."""
        from laila.replication.links import Call
        from laila.replication.protocol import ANY, View

        unanswered = discovery.unresolved_reasons()
        for dialer in discovery.dialers():
            peer = self.service.links.network.peers.get(dialer.peer_id)
            try:
                if peer is None or not peer.connected:
                    unanswered.append(f"{dialer.address} does not answer")
                    continue
                if members := Call(peer, self.name, View(ANY)).wait(timeouts.ANSWER)["members"]:
                    self.service.known_members = [address for _, address, _ in members]
                    return (
                        f"{dialer.address} has the store: a member is rebuilt while a majority works, a new node needs "
                        "`laila replicas members add` (a pod joins by itself), and a lost majority `laila replicas "
                        "recover`"
                    )
            except UnknownService:
                continue
            except LailaError as error:
                unanswered.append(str(error))
        with contextlib.suppress(LailaError):  # a Pending pod is not a peer yet, and may have the store
            self.service.known_members = self._initial_addresses() or self.service.known_members
        is_early = time.monotonic() < self._listening_since + timeouts.LAG
        if is_early and not unanswered and not discovery.dialers():
            return "it has no peers to ask, and waits a moment for a store that it may have been a member of"
        return f"a peer may have the store: {'; '.join(unanswered)}" if unanswered else ""

    def _scrub_if_due(self) -> None:
        stamp = self.path / ".laila" / "scrubbed"
        if not stamp.exists():
            stamp.touch()
        if abs(time.time() - stamp.stat().st_mtime) > timeouts.SCRUB:
            (totals,) = self.admin.scrub([OWN], rate=SCRUB_RATE)["replicas"].values()
            log.log(
                logging.WARNING if totals["lost"] or totals["error"] else logging.INFO,
                "scrubbed",
                extra=totals,
            )
            stamp.touch()


def _member_view(
    status: dict[str, Any], of_leader: dict[str, Any] | None, id: str, address: str, voter: bool
) -> dict[str, Any]:
    """Describe a member as this node sees it. Only the leader knows how far the others are behind."""
    follower = {} if of_leader is None else of_leader["followers"].get(id, {})
    lag = follower.get("lag")
    error = follower.get("problem") or status["cannot_reach"].get(address)
    if id == status["id"]:
        state = BEHIND if status["state"] == OK and follower.get("behind") else status["state"]
        lag = status["lag"]
        error = status["reason"]
    elif of_leader is not None and id == of_leader["id"]:
        state = of_leader["state"]
        lag = 0
        error = of_leader["reason"]
    elif error:
        state = UNREACHABLE
    elif not voter:
        state = REBUILDING
    elif not follower:
        state = UNKNOWN
    else:
        state = BEHIND if follower["behind"] else OK
    flags = {"here": id == status["id"], "leader": id == status["leader"], "voter": voter}
    return {"id": id, "where": address, **flags, "state": state, "lag": lag, "error": error or None}
