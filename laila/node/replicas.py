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
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.common.clock import CachedGauge, Pace
from laila.errors import BadConfig, LailaError, QuorumLost, StorageError, UntrustedSigner
from laila.node.pools import REPLICATED, PoolConfig
from laila.node.settings import checked_name, distinct, kind_of, named, path

if TYPE_CHECKING:
    from laila.artifacts import TrustSet
    from laila.node.discovery import Discovery
    from laila.peering.peer import Peer
    from laila.peering.policy import Policy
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
POLL_INTERVAL = 1.0
"""Seconds between two checks of a replica that belongs to no store."""
WAITING_INTERVAL = 0.1
"""The same, while a call is waiting for the store."""
COMPARE_INTERVAL = 4.0
"""Minimum interval between comparisons, in seconds. Slow comparisons run less often (see `Pace`)."""
BUSY_PUTS = 1000
"""With more versions than this in one interval, the next comparison waits for up to `MAX_RETRY_INTERVAL`."""
PEER_TIMEOUT = 5.0
"""Seconds after which a replica without an answer counts as unreachable."""
MAX_RETRY_INTERVAL = 30.0
"""Maximum interval between attempts to open or compare a store while a member is unreachable, in seconds."""


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """One served replica: its name, and its directory or pool."""

    name: str
    path: Path | None = None
    pool: str | None = None

    def __post_init__(self) -> None:
        checked_name(self.name, "replica name")

    @property
    def where(self) -> str:
        return f"{_POOL}{self.pool}" if self.pool is not None else str(self.path)

    def __str__(self) -> str:
        return f"{self.name}={self.where}"


def replicas(value: Any, base: Path) -> tuple[ReplicaConfig, ...]:
    what = 'a table like [replicas], or a string like "store=/var/lib/laila/replica"'
    form = "replica; expected NAME=PATH, like 'store=/var/lib/laila/replica', or NAME=pool:NICKNAME"
    found = named(value, what, form, lambda name, location: _replica(name, location, base))
    distinct((replica.name for replica in found), "the replica {!r} is defined twice; use unique names")
    distinct(
        (str(replica.path.absolute()) for replica in found if replica.path is not None),
        "two replicas use the path {}; give each its own, or they fail together",
    )
    return found


def _replica(name: str, location: Any, base: Path) -> ReplicaConfig:
    if not isinstance(location, str):
        raise BadConfig(f"replica {name!r} is {kind_of(location)}; write a path or pool:NICKNAME in quotes")
    location = location.strip()
    if not location:
        raise BadConfig(f"replica {name!r} has no location; use {name}=PATH, or {name}=pool:NICKNAME")
    if location.startswith(_POOL):
        return ReplicaConfig(name, pool=location.removeprefix(_POOL))
    return ReplicaConfig(name, path=path(location, base))


def check_pools(found: Sequence[ReplicaConfig], pools: Sequence[PoolConfig]) -> None:
    """Check the pools that replicas use, and the replicas that pools use. Raises BadConfig."""
    for pool in pools:
        if pool.replica is not None and all(replica.name != pool.replica for replica in found):
            raise BadConfig(
                f"pool {pool.name!r} uses replica {pool.replica!r}, which this node does not serve; "
                f"add {pool.replica}=PATH"
            )
    kinds = {pool.name: pool.kind for pool in pools}
    for replica in found:
        if replica.pool is None:
            continue
        kind = kinds.get(replica.pool)
        if kind is None:
            known = ", ".join(sorted(kinds)) or "none"
            raise BadConfig(
                f"replica {replica.name!r} uses pool {replica.pool!r}, which is not in `pools` "
                f"(defined: {known}); add it there"
            )
        if kind == REPLICATED:
            raise BadConfig(
                f"replica {replica.name!r} uses pool {replica.pool!r}, which is itself replicated; "
                "use a pool of this node alone, or a path"
            )
        if kind == "memory":
            raise BadConfig(
                f"replica {replica.name!r} uses pool {replica.pool!r}, which is lost when the node "
                "stops; use a durable pool, or a path"
            )


def open_replica(
    config: ReplicaConfig, trust: TrustSet, policy: Policy, state: Path | None = None
) -> Replica:
    """Open the replica. `state`: the directory for its saved index. Raises StorageError or another LailaError."""
    if config.pool is not None:
        from laila.stores.replicated.storage.pool_replica import PoolReplica

        return PoolReplica(policy.memory.pool(config.pool), trust, where=config.where, store=config.name)
    from laila.stores.replicated.storage.directory_replica import DirectoryReplica

    assert config.path is not None  # `_replica` sets either a pool or a path
    directory = config.path.absolute()
    open_directory = partial(DirectoryReplica, directory, trust, where=config.where, state=state, logs=True)
    replica = open_directory()
    if directory.is_symlink() or directory.is_mount() or not replica.left_under_retired_secret():
        return replica
    # Its files can be neither verified nor replaced any more, so it can join again only as a blank replica.
    replica.close()
    aside = directory.rename(f"{directory}.removed-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}")
    log.warning("moved the data of a former member aside", extra={"replica": config.name, "to": str(aside)})
    return open_directory()


@dataclass(frozen=True, slots=True)
class PeerSurvey:
    """What the configured peers report about their replicas of one name. By default, all are blank or serve none."""

    holder: str | None = None
    """The address of a peer whose replica belongs to a store."""
    unanswered: Sequence[str] = ()
    """For each peer that did not answer, the reason."""

    @property
    def refusal_reason(self) -> str | None:
        """Why a blank replica cannot be assumed to belong to a new cluster, or None if it can."""
        if self.holder is not None:
            return (
                f"{self.holder} has the store: a member is rebuilt while a majority counts, a new node needs "
                "`laila replicas members add` (a pod joins by itself), and "
                "a lost majority `laila replicas recover`"
            )
        return f"a peer may have the store: {'; '.join(self.unanswered)}" if self.unanswered else None


def survey_peers(name: str, trust: TrustSet, policy: Policy, discovery: Discovery) -> PeerSurvey:
    """Ask the configured peers about their replica `name`. Waits up to `PEER_TIMEOUT` for each connected peer."""
    from laila.stores.replicated.remote.peer_replica import PeerReplica

    def has_store(address: str, peer: Peer) -> bool:
        try:
            return bool(
                PeerReplica(address, lambda: peer, f"{SERVICE}{name}", trust, PEER_TIMEOUT).identity().store
            )
        except StorageError as error:
            if error.reason == "UnknownService":
                return False
            raise

    unanswered = discovery.unresolved_reasons()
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
    """One served replica: its state and, once `maintain` has been called, its maintenance thread."""

    def __init__(self, name: str, service: ReplicaService, path: Path | None = None) -> None:
        self.name = name
        self.path = path
        """The replica's directory, if it has one."""
        self.replica = service.replica
        self.where = self.replica.where
        self.service = service
        self._gauge = CachedGauge()
        self._compared_at = 0.0
        self._puts = 0
        self._comparisons = Pace()
        self._stopped = threading.Event()
        self._wake = threading.Event()
        self._opened = threading.Condition()
        self._waiting = 0
        """The number of calls that are waiting for the store."""
        self.on_open: Callable[[], None] = lambda: None
        """Called whenever the store has been opened."""
        self.create_store: Callable[[], None] | None = None
        """Creates the store. It is called while a call waits for it, if this replica and all peers are blank."""
        self.will_join = False
        """Whether the node's StatefulSet includes it, so that it becomes a member without an operator."""
        self._store: ReplicatedStore | None = None
        self._last_error: str | None = None
        self._member_id = ""
        self._last_status: dict[str, Any] | None = None
        self._last_contact: dict[str, float] = {}
        self._thread: threading.Thread | None = None
        self._survey: Callable[[], PeerSurvey] = PeerSurvey
        self._blank_reason: str | None = None
        """Why the node is not ready if the replica is blank; None when its peers are blank too."""

    def maintain(
        self,
        open_store: Callable[[str], ReplicatedStore],
        survey: Callable[[], PeerSurvey] = PeerSurvey,
    ) -> None:
        """Start the maintenance thread. `open_store(id)` opens the store, in which the replica has the member id `id`.

        For `survey`, see `survey_peers`. Call `end` before the node's links are closed.
        """
        self._survey = survey
        # Not left to the thread, so that a node without peers is ready as soon as it logs that.
        self._blank_reason = survey().refusal_reason
        self.service.peer_with_store = lambda: survey().holder
        self.service.taken = self._record_hints
        self._thread = threading.Thread(
            target=self._run, args=(open_store,), name=f"laila-maintenance-{self.name}", daemon=True
        )
        self._thread.start()

    def not_ready_reason(self) -> str | None:
        """Why this replica cannot yet cover for a stopped node, or None. Blocks only on the local disk."""
        try:
            identity = self.replica.identity()
        except (LailaError, OSError) as error:
            return f"replica {self.name}: {error}"
        if identity.rebuilding:
            return (
                f"replica {self.name} is being rebuilt; that needs a majority that counts, "
                "or else `laila replicas recover`"
            )
        if not identity.store and (reason := self._blank_reason):
            return f"replica {self.name} is blank, and {reason}"
        return None

    def store(self, timeout: float) -> ReplicatedStore:
        """Return the node's store, waiting up to `timeout` seconds for it to be opened or created.

        Do not keep it: it is replaced when the replica joins again. Raises QuorumLost.
        """
        with self._opened:
            if self._store is None:
                self._waiting += 1
                self._wake.set()
                self._opened.wait_for(lambda: self._store is not None or self._stopped.is_set(), timeout)
                self._waiting -= 1
            if (store := self._store) is not None:
                return store
        reason = self.unavailable_reason() or f"the store of replica {self.name} is not open yet; try again"
        raise QuorumLost(f"nothing was read or written: {reason}")

    @property
    def current_store(self) -> ReplicatedStore | None:
        """The node's store if it is open. Unlike `store`, this never waits or creates one."""
        return self._store

    def is_member(self) -> bool | None:
        """Whether the replica has joined its store and not left it; None if it is blank or cannot be read."""
        from laila.stores.replicated.model.configuration import SignedMembership

        try:
            own, document = self.replica.identity().replica, self.replica.membership()
            if not own or document is None:
                return False if own else None
            view = SignedMembership.read(document, None).view
        except UntrustedSigner:
            return False
        except (LailaError, OSError):
            return None
        if (store := self._store) is not None and store.view.number > view.number:
            view = store.view
        member = any(member.id == own for member in view.members)
        if member and store is None:
            self._wake.set()  # a former member that has joined again is still in its backoff
        return member

    def absent_members(self) -> set[str]:
        """The locations of the other members that did not count at the last comparison."""
        found = self._last_status or {"replicas": []}
        return {entry["where"] for entry in found["replicas"] if entry["state"] not in COUNTING}

    def unavailable_reason(self) -> str | None:
        """Why the store cannot be used, as far as the maintenance thread knows, or None. Never blocks."""
        if self._store is not None:
            found = self._last_status
            if found is None or found["quorum"]:
                return None
            return f"the store of replica {self.name} has no quorum; see `laila replicas status`"
        if error := self._last_error:
            return f"the store of replica {self.name} cannot be opened: {error}"
        if reason := self._blank_reason:
            return None if reason == _WAS_MEMBER else f"replica {self.name} is blank, and {reason}"
        if self.create_store is None:
            return (
                f"replica {self.name} belongs to no store; set the pool's initial_members, "
                "or open the replicas once from a program"
            )
        return None

    def view(self) -> dict[str, Any]:
        """The state of the replica, and what is known of the others, as `/status.json` shows it (docs/operate/node.md).

        None means unknown. Blocks only on the local disk.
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
            identity, document = self.replica.identity(), self.replica.membership()
            view |= {
                "state": REBUILDING if identity.rebuilding else OK if identity.replica else BLANK,
                "number": None if document is None else Artifact.from_bytes(document).sequence,
                **self._gauge.take("", lambda: replica_counts(self.replica)),
            }
        except (LailaError, OSError) as error:
            view["error"] = str(error)
        store, found = self._store, self._last_status
        if store is None or found is None:
            return view | {"error": view["error"] or self._last_error}
        here = {
            entry["id"]
            for entry in found["replicas"]
            if entry["id"] == self._member_id or entry["where"] == self.where
        }
        return completed(view, found, store.anti_entropy.status(), here, dict(self._last_contact))

    def end(self) -> None:
        """Stop the maintenance thread, waiting up to about 10 seconds for it. Idempotent."""
        with self._opened:
            self._stopped.set()
            self._opened.notify_all()
        self._wake.set()
        if self._store is not None:
            self._store.close()  # this also ends a running comparison
        if self._thread is not None:
            self._thread.join(10.0)

    def close(self) -> None:
        """Close the service and the replica."""
        self.service.close()
        self.replica.close()

    def _record_hints(self, name: str) -> None:
        """Record a hint for each unreachable member: it missed the version that the local replica just took.

        Hints are in the node's state directory. So they are still delivered after a restart, or after the client that
        saved the version has exited.
        """
        store, found = self._store, self._last_status
        if store is None or found is None:
            return
        for entry in found["replicas"]:
            if entry["state"] == UNREACHABLE and entry["id"] != self._member_id:
                store.anti_entropy.record_hint(entry["id"], name)

    def _run(self, open_store: Callable[[str], ReplicatedStore]) -> None:
        pause = POLL_INTERVAL
        while not self._stopped.is_set():
            try:
                if self._store is not None:
                    pause = self._compare(self._store)
                elif self.replica.membership() is not None:
                    self._blank_reason = _WAS_MEMBER
                    self._open(open_store)
                    pause = 0.0
                else:
                    pause = self._check_blank()
                self._last_error = None
            except Exception as error:  # the thread must survive every error
                if self._stopped.is_set():
                    return
                if self._last_error is None:
                    log.warning(
                        "replica maintenance failed", extra={"replica": self.name, "reason": str(error)}
                    )
                self._last_error, pause = str(error), min(2 * max(pause, POLL_INTERVAL), MAX_RETRY_INTERVAL)
            if self._store is None and self._waiting:
                self._stopped.wait(min(pause, WAITING_INTERVAL))
            else:
                self._wake.wait(pause)
            self._wake.clear()

    def _check_blank(self) -> float:
        """Ask the peers, and create the store if it is needed and none has it. Return the seconds to pause."""
        self._blank_reason = self._survey().refusal_reason
        if self._waiting and self._blank_reason is None and self.create_store is not None:
            self.create_store()
        return POLL_INTERVAL

    def _open(self, open_store: Callable[[str], ReplicatedStore]) -> None:
        from laila.stores.replicated.members.bootstrap import MembershipDiffers

        # The store is opened with only the local replica, under another address than peers use; the membership document
        # names the others.
        warnings.simplefilter("ignore", MembershipDiffers)
        self._member_id = self.replica.identity().replica
        store = open_store(self._member_id)
        store.anti_entropy.wake()
        with self._opened:
            if not self._stopped.is_set():
                self._store = store
                self._opened.notify_all()
        if self._store is None:
            store.close()
            return
        self.on_open()
        members = [member.where for member in store.members]
        log.info(
            "maintaining a store",
            extra={"replica": self.name, "store": store.view.store, "members": members},
        )

    def _too_busy_to_compare(self, now: float) -> bool:
        """Return whether to skip a comparison, which in a busy, healthy store finds only the writes in flight."""
        before, self._puts = self._puts, self.service.counts["puts"]
        found = self._last_status
        return (
            self._puts - before > BUSY_PUTS
            and now - self._compared_at < MAX_RETRY_INTERVAL
            and found is not None
            and all(entry["state"] in COUNTING for entry in found["replicas"])
        )

    def _compare(self, store: ReplicatedStore) -> float:
        """Compare all replicas; return the seconds until the next comparison."""
        started = time.monotonic()
        if self._too_busy_to_compare(started):
            return COMPARE_INTERVAL
        self._compared_at = started
        found = store.status(timeout=PEER_TIMEOUT, between_nodes=False)
        own = next((entry for entry in found["replicas"] if entry["id"] == self._member_id), None)
        unlisted = own is None or own["state"] == FOREIGN
        if unlisted and self.replica.identity().replica not in ("", self._member_id):
            # The store was opened with another member id: a new replica gets its stamp after the membership, and an
            # emptied one can join again.
            self._store = self._last_status = None
            store.close()
            return 0.0
        if not found["quorum"]:
            store.anti_entropy.note_quorum_lost()
        now = time.time()
        self._last_contact.update(
            {entry["id"]: now for entry in found["replicas"] if entry["behind"] is not None}
        )
        self._last_status = found
        if own is not None and own["state"] in (BEHIND, REBUILDING):
            store.anti_entropy.wake(self._member_id)
        pause = max(COMPARE_INTERVAL, self._comparisons.pause(time.monotonic() - started))
        # Time spent waiting for a hung member does not count as work.
        return (
            min(pause, MAX_RETRY_INTERVAL)
            if any(entry["state"] == UNREACHABLE for entry in found["replicas"])
            else pause
        )


def replica_counts(replica: Replica) -> dict[str, Any]:
    """Return the replica's counts of `names`, `quarantined` files and `suspect` names. May block on disks.

    Raises LailaError if the replica does not respond.
    """
    live, suspect = replica.count_names()
    return {"names": live, "quarantined": len(replica.quarantined()), "suspect": suspect}


def completed(
    view: Mapping[str, Any],
    found: Mapping[str, Any],
    anti_entropy: Mapping[str, Any],
    here: Collection[str],
    reached: Mapping[str, float],
) -> dict[str, Any]:
    """Extend a view with what the node knows about the store's other replicas.

    `found` is the last result of `ReplicatedStore.status()`, and `kept` that of `AntiEntropyWorker.status()`. `here`
    has the member ids of the replicas that this node serves, and `reached` the time of each replica's last response, in
    seconds since the epoch.
    """
    owed = {entry["id"]: entry["owed"] for entry in anti_entropy["replicas"]}
    members = []
    for entry in found["replicas"]:
        id, missed = entry["id"], owed.get(entry["id"], 0)
        member = {name: entry[name] for name in ("id", "where", "state", "behind")}
        member |= {"here": id in here, "error": entry["error"] or None, "compared": reached.get(id)}
        if id in here and view["state"] not in COUNTING:  # the local state is newer than the last comparison
            member |= {"state": view["state"], "error": view["error"] or member["error"]}
        # "everything": the number of local names is the best estimate
        members.append(member | {"owed": missed if isinstance(missed, int) else view["names"] or 1})
    # Errors of one member are shown with that member.
    healthy = all(entry["state"] in COUNTING for entry in members)
    return {
        **view,
        **{name: found[name] for name in ("number", "changing", "quorum")},
        **{name: anti_entropy[name] for name in ("repairs", "quorum_failures")},
        "error": view["error"] or (anti_entropy["problem"] if healthy else None),
        "lag": next((entry["behind"] for entry in members if entry["here"]), None),
        "owed": sum(entry["owed"] for entry in members if not entry["here"]),
        "compared": max(
            (entry["compared"] for entry in members if entry["compared"] is not None), default=None
        ),
        "members": members,
    }
