"""The replicas that a node serves to its peers: their configuration, their state, and their maintenance.

The page, the status document and the metrics show one view per served store: the state of the local replica, and the
last known state of the others. A view asks no other node.

The membership document in a replica names the store and its other members. While the replica belongs to no store
there is no such document, and the maintenance thread checks again every second. Its store borrows the served replica,
so that no file is verified twice. It compares all replicas every few seconds; replicas that agree exchange only
digests.

A node is ready only while its replicas count in quorums, because an orchestrator stops the next node as soon as this
one is ready. A blank replica cannot tell a new cluster from a lost disk, so the maintenance thread asks the peers.
"""

from __future__ import annotations

import logging
import threading
import time
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.common.clock import CachedGauge, Pace
from laila.errors import BadConfig, LailaError, StorageError
from laila.node.pools import PoolConfig
from laila.node.settings import checked_name, distinct, kind_of, named, path

if TYPE_CHECKING:
    from laila.artifacts import TrustSet
    from laila.node.discovery import Discovery
    from laila.peering.peer import Peer
    from laila.peering.policy import Policy
    from laila.peering.transport.identity import Identity
    from laila.stores.replicated.model.replica import Replica
    from laila.stores.replicated.remote.replica_service import ReplicaService
    from laila.stores.replicated.store import ReplicatedStore

log = logging.getLogger("laila.node.replicas")

OK = "ok"
BEHIND = "behind"
REBUILDING = "rebuilding"
BLANK = "blank"
UNREACHABLE = "unreachable"
FOREIGN = "foreign"
STATES = (OK, BEHIND, REBUILDING, BLANK, UNREACHABLE, FOREIGN)
"""The states of a replica."""
COUNTING = (OK, BEHIND)
"""The states of replicas that count in a quorum."""

SERVICE = "replica/"
_POOL = "pool:"
_WAS_MEMBER = (
    "it belongs to a store: it is rebuilt while a majority counts, or else by `laila replicas recover`"
)
EVERY = 1.0
"""Seconds between two checks of a replica that belongs to no store."""
COMPARED = 4.0
"""Seconds between two comparisons, at least. Slow comparisons are rarer (see `Pace`)."""
PATIENCE = 5.0
"""Seconds after which a replica without an answer counts as unreachable."""
RENEWED = 10.0
"""Seconds between two runs of `renew`, at least, while the cluster changes its secret. Slow runs are rarer,
as above.
"""
LONGEST = 30.0
"""Seconds between two attempts to open or compare a store while a member does not answer, at most."""


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """One served replica: its name, and its directory or pool."""

    name: str
    path: Path | None = None
    pool: str | None = None

    def __post_init__(self) -> None:
        checked_name(self.name, "name of a replica")

    @property
    def where(self) -> str:
        return f"{_POOL}{self.pool}" if self.pool is not None else str(self.path)

    def __str__(self) -> str:
        return f"{self.name}={self.where}"


def replicas(value: Any, base: Path) -> tuple[ReplicaConfig, ...]:
    what = 'a table like [replicas], or text like "store=/var/lib/laila/replica"'
    form = "replica; write NAME=PATH, like 'store=/var/lib/laila/replica', or NAME=pool:NICKNAME"
    found = named(value, what, form, lambda name, place: _replica(name, place, base))
    distinct((replica.name for replica in found), "the replica {!r} is named twice; give each its own name")
    distinct(
        (str(replica.path.absolute()) for replica in found if replica.path is not None),
        "two replicas use the path {}; give each its own, or they fail together",
    )
    return found


def _replica(name: str, place: Any, base: Path) -> ReplicaConfig:
    if not isinstance(place, str):
        raise BadConfig(f"replica {name!r} is {kind_of(place)}; write a path or pool:NICKNAME in quotes")
    place = place.strip()
    if not place:
        raise BadConfig(f"replica {name!r} has no place; write {name}=PATH, or {name}=pool:NICKNAME")
    if place.startswith(_POOL):
        return ReplicaConfig(name, pool=place.removeprefix(_POOL))
    return ReplicaConfig(name, path=path(place, base))


def check_pools(found: Sequence[ReplicaConfig], pools: Sequence[PoolConfig]) -> None:
    """Check the pools of the replicas. Raises BadConfig for a pool that does not exist or is not durable."""
    kinds = {pool.name: pool.kind for pool in pools}
    for replica in found:
        if replica.pool is None:
            continue
        kind = kinds.get(replica.pool)
        if kind is None:
            known = ", ".join(sorted(kinds)) or "none"
            raise BadConfig(
                f"replica {replica.name!r} is to be kept in pool {replica.pool!r}, which `pools` does not name "
                f"(it names {known}); add it there"
            )
        if kind == "memory":
            raise BadConfig(
                f"replica {replica.name!r} is to be kept in pool {replica.pool!r}, which is lost when the node "
                "stops; use a durable pool, or a path"
            )


def open_replica(
    config: ReplicaConfig, trust: TrustSet, policy: Policy, state: Path | None = None
) -> Replica:
    """Open the replica. `state`: the directory for its saved index. Raises StorageError or another LailaError."""
    if config.pool is not None:
        from laila.stores.replicated.storage.pool_replica import PoolReplica

        return PoolReplica(policy.memory.pool(config.pool), trust, where=config.where, store=config.name)
    from laila.stores.replicated.storage.logged_replica import LoggedReplica

    assert config.path is not None  # `_replica` sets either a pool or a path
    return LoggedReplica(config.path.absolute(), trust, where=config.where, state=state, logs=True)


def trust_of(identity: Identity, secrets: Sequence[str]) -> TrustSet:
    """The keys that the replicas of a node trust: the node's own, and those certified under any of the cluster's
    secrets.
    """
    from laila.artifacts import TrustSet

    return TrustSet([identity], secret=secrets[0], also_accept=secrets[1:])


@dataclass(frozen=True, slots=True)
class PeerSurvey:
    """What the configured peers say of their replicas of one name. By default: all are blank, or serve none."""

    holder: str | None = None
    """The address of a peer whose replica belongs to a store."""
    unanswered: Sequence[str] = ()
    """Why it is not known of some peers."""

    @property
    def objection(self) -> str | None:
        """Why a blank replica cannot be taken for part of a new cluster; None if it can."""
        if self.holder is not None:
            return (
                f"{self.holder} has the store: a member is rebuilt while a majority counts, a new node needs "
                "`laila replicas members add`, and a lost majority `laila replicas recover`"
            )
        return f"a peer may have the store: {'; '.join(self.unanswered)}" if self.unanswered else None


def survey_peers(name: str, trust: TrustSet, policy: Policy, discovery: Discovery) -> PeerSurvey:
    """Ask the configured peers for their replica `name`. Waits up to `PATIENCE` seconds for each one that is linked."""
    from laila.stores.replicated.remote.peer_replica import PeerReplica

    def has_store(address: str, peer: Peer) -> bool:
        try:
            return bool(PeerReplica(address, lambda: peer, f"{SERVICE}{name}", trust, PATIENCE).stamp().store)
        except StorageError as error:
            if error.reason == "UnknownService":
                return False
            raise

    unanswered = discovery.lacking()
    for dialer in discovery.dialers():
        peer = policy.communication.peers.get(dialer.peer_id) if dialer.peer_id else None
        try:
            if peer is None or not peer.connected:
                unanswered.append(f"{dialer.address} does not answer")
            elif has_store(dialer.address, peer):
                return PeerSurvey(holder=dialer.address)
        except LailaError as error:
            unanswered.append(str(error))
    return PeerSurvey(unanswered=unanswered)


class ServedReplica:
    """One served replica: its state, and from `maintain` on its maintenance."""

    def __init__(self, name: str, service: ReplicaService) -> None:
        self.name = name
        self.replica = service.replica
        self.where = self.replica.where
        self.service = service
        self._gauge = CachedGauge()
        self._secrets: Sequence[str] = ()
        self._renew_at = 0.0
        self._renewals, self._comparisons = Pace(), Pace()
        self._over = threading.Event()
        self._lock = threading.Lock()
        self._store: ReplicatedStore | None = None
        self._trouble: str | None = None
        self._own = ""
        self._found: dict[str, Any] | None = None
        self._reached: dict[str, float] = {}
        self._thread: threading.Thread | None = None
        self._survey: Callable[[], PeerSurvey] = PeerSurvey
        self._blank_reason: str | None = None
        """Why the node is not ready if the replica is blank; None when its peers are blank too."""

    def maintain(
        self,
        open_store: Callable[[str], ReplicatedStore],
        secrets: Iterable[str] = (),
        survey: Callable[[], PeerSurvey] = PeerSurvey,
    ) -> None:
        """Start the maintenance thread. `open_store(id)` opens the store, in which the replica has the member id `id`.

        `secrets`: those that the node accepts. With more than one, the signers of the replica's versions are certified
        under each. `survey`: see `survey_peers`. Call `end` before the node's links are closed.
        """
        self._survey = survey
        # Not left to the thread, so that a node without peers is ready as soon as it logs that.
        self._blank_reason = survey().objection
        self.service.peer_with_store = lambda: survey().holder
        self._secrets = tuple(dict.fromkeys(secrets))
        self.service.taken = self._took
        self._thread = threading.Thread(
            target=self._run, args=(open_store,), name=f"laila-caretaker-{self.name}", daemon=True
        )
        self._thread.start()

    def not_ready_reason(self) -> str | None:
        """Why no other node may be stopped in reliance on this replica, or None. Waits at most for the local disk."""
        try:
            stamp = self.replica.stamp()
        except (LailaError, OSError) as error:
            return f"replica {self.name}: {error}"
        if stamp.rebuilding:
            return (
                f"replica {self.name} is being rebuilt; that needs a majority that counts, "
                "or else `laila replicas recover`"
            )
        if not stamp.store and (reason := self._blank_reason):
            return f"replica {self.name} is blank, and {reason}"
        return None

    def view(self) -> dict[str, Any]:
        """The state of the replica, and what is known of the others, as `/status.json` shows it (docs/operate/node.md).

        None means unknown. Waits at most for the local disk.
        """
        from laila.artifacts import Artifact  # few nodes need it

        view: dict[str, Any] = {
            "store": self.name,
            "where": self.where,
            "state": UNREACHABLE,
            **dict.fromkeys(
                ("error", "number", "quorum", "names", "suspect", "quarantined", "lag", "compared")
            ),
            "changing": False,
            **{name: self.service.counts[name] for name in ("puts", "fetches", "bytes_in", "bytes_out")},
            **dict.fromkeys(("repairs", "quorum_failures", "owed"), 0),
            "members": [],
        }
        try:
            stamp, document = self.replica.stamp(), self.replica.membership()
            view |= {
                "state": REBUILDING if stamp.rebuilding else OK if stamp.replica else BLANK,
                "number": None if document is None else Artifact.from_bytes(document).sequence,
                **self._gauge.take("", lambda: replica_counts(self.replica)),
            }
        except (LailaError, OSError) as error:
            view["error"] = str(error)
        store, found = self._store, self._found
        if store is None or found is None:
            return view | {"error": view["error"] or self._trouble}
        here = {
            one["id"] for one in found["replicas"] if one["id"] == self._own or one["where"] == self.where
        }
        return completed(view, found, store.anti_entropy.status(), here, dict(self._reached))

    def end(self) -> None:
        """Stop the maintenance thread. Waits at most about 10 seconds for it. Idempotent."""
        with self._lock:
            self._over.set()
        if self._store is not None:
            self._store.close()  # this also ends a running comparison
        if self._thread is not None:
            self._thread.join(10.0)

    def close(self) -> None:
        """Close the service and the replica."""
        self.service.close()
        self.replica.close()

    def _took(self, name: str) -> None:
        """Record a hint for each unreachable member: it missed the version that the local replica just took.

        Hints are in the node's state directory. So they are delivered also after a restart, and when the client that
        saved the version has ended.
        """
        store, found = self._store, self._found
        if store is None or found is None:
            return
        for one in found["replicas"]:
            if one["state"] == UNREACHABLE and one["id"] != self._own:
                store.anti_entropy.record_hint(one["id"], name)

    def _run(self, open_store: Callable[[str], ReplicatedStore]) -> None:
        pause = EVERY
        while not self._over.is_set():
            try:
                if self._store is not None:
                    pause = self._compare(self._store)
                elif self.replica.membership() is not None:
                    self._blank_reason = _WAS_MEMBER
                    self._open(open_store)
                    pause = 0.0
                else:
                    self._blank_reason = self._survey().objection
                    pause = EVERY
                self._trouble = None
            except Exception as error:  # the thread must survive every error
                if self._over.is_set():
                    return
                if self._trouble is None:
                    log.warning("cannot care for it", extra={"replica": self.name, "reason": str(error)})
                self._trouble, pause = str(error), min(2 * max(pause, EVERY), LONGEST)
            self._over.wait(pause)

    def _open(self, open_store: Callable[[str], ReplicatedStore]) -> None:
        from laila.stores.replicated.members.bootstrap import MembershipDiffers

        # The store is opened with only the local replica, under another address than peers use; the membership document
        # names the others.
        warnings.simplefilter("ignore", MembershipDiffers)
        self._own = self.replica.stamp().replica
        store = open_store(self._own)
        store.anti_entropy.wake()
        with self._lock:
            if not self._over.is_set():
                self._store = store
        if self._store is None:
            store.close()
            return
        members = [member.where for member in store.members]
        log.info(
            "maintaining a store",
            extra={"replica": self.name, "store": store.view.store, "members": members},
        )

    def _compare(self, store: ReplicatedStore) -> float:
        """Compare all replicas; return the seconds until the next comparison."""
        from laila.stores.replicated.members.member_connections import renew

        started = time.monotonic()
        if len(self._secrets) > 1 and started >= self._renew_at:
            try:
                if keys := renew(self.replica, self.service.trust, self._secrets, store.view.number):
                    words = {"replica": self.name, "keys": keys}
                    log.info("certified signers under every secret", extra=words)
            except LailaError as error:  # the comparison must run also when this fails
                log.warning("could not certify signers", extra={"replica": self.name, "reason": str(error)})
            self._renew_at = started + max(RENEWED, self._renewals.pause(time.monotonic() - started))
        found = store.status(timeout=PATIENCE, between_nodes=False)
        own = next((one for one in found["replicas"] if one["id"] == self._own), None)
        if (own is None or own["state"] == FOREIGN) and self.replica.stamp().replica not in ("", self._own):
            # The store was opened with another member id: a new replica gets its stamp after the membership, and an
            # emptied one can join again.
            self._store = self._found = None
            store.close()
            return 0.0
        if not found["quorum"]:
            store.anti_entropy.note_quorum_lost()
        now = time.time()
        self._reached.update({one["id"]: now for one in found["replicas"] if one["behind"] is not None})
        self._found = found
        if own is not None and own["state"] in (BEHIND, REBUILDING):
            store.anti_entropy.wake(self._own)
        pause = max(COMPARED, self._comparisons.pause(time.monotonic() - started))
        # Waiting for a member that hangs is no work.
        return min(pause, LONGEST) if any(one["state"] == UNREACHABLE for one in found["replicas"]) else pause


def replica_counts(replica: Replica) -> dict[str, Any]:
    """The numbers of its `names`, of `quarantined` files and of `suspect` names. May wait for disks.

    Raises: LailaError when the replica does not answer.
    """
    from laila.stores.replicated.model.replica import ANY

    names = replica.names(ANY)
    return {
        "names": len(names.live),
        "quarantined": len(replica.quarantined()),
        "suspect": len(names.unsure),
    }


def completed(
    view: Mapping[str, Any],
    found: Mapping[str, Any],
    kept: Mapping[str, Any],
    here: Collection[str],
    reached: Mapping[str, float],
) -> dict[str, Any]:
    """Add to a view what the node knows of the other replicas of the store.

    `found`: the last result of `ReplicatedStore.status()`; `kept`: the result of `AntiEntropyWorker.status()`; `here`:
    member ids of the replicas that this node serves; `reached`: time of each replica's last answer, seconds of the
    epoch.
    """
    owed = {one["id"]: one["owed"] for one in kept["replicas"]}
    members = []
    for one in found["replicas"]:
        id, missed = one["id"], owed.get(one["id"], 0)
        member = {name: one[name] for name in ("id", "where", "state", "behind")}
        member |= {"here": id in here, "error": one["error"] or None, "compared": reached.get(id)}
        if id in here and view["state"] not in COUNTING:  # the local state is newer than the last comparison
            member |= {"state": view["state"], "error": view["error"] or member["error"]}
        # "everything": the number of local names is the best estimate
        members.append(member | {"owed": missed if isinstance(missed, int) else view["names"] or 1})
    well = all(one["state"] in COUNTING for one in members)  # errors of one member are shown with that member
    return {
        **view,
        **{name: found[name] for name in ("number", "changing", "quorum")},
        **{name: kept[name] for name in ("repairs", "quorum_failures")},
        "error": view["error"] or (kept["trouble"] if well else None),
        "lag": next((one["behind"] for one in members if one["here"]), None),
        "owed": sum(one["owed"] for one in members if not one["here"]),
        "compared": max((one["compared"] for one in members if one["compared"] is not None), default=None),
        "members": members,
    }
