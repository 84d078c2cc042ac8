"""The replicated store: signed artifacts, stored by name on several replicas.

`save`, `load` and `verify_replicas` have the interface of the program in tests/seeds/replication.py. Reads and writes
are in register/, the membership is in members/, the repair of replicas that fell behind is in repair/, and the
interface of a replica is in model/replica.py.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from laila.artifacts import Artifact, Signer, TrustSet, Version, create_maif, default_identity
from laila.artifacts.artifact import require_artifact
from laila.artifacts.signing import agent_id_of
from laila.common.clock import RateLimit
from laila.common.closable import Closable
from laila.common.keyring import Secret, cluster_keyring
from laila.common.name_rules import check_name
from laila.common.system.durable_files import cache_home, private_directory
from laila.errors import (
    ArtifactNotFound,
    BadConfig,
    BadName,
    BadValue,
    Closed,
    LailaError,
    QuorumLost,
    StorageError,
)
from laila.locks.callers import in_thread
from laila.peering.policy import policies
from laila.pooling.subscriptions import Notifications, Subscriptions
from laila.stores.replicated.members.bootstrap import Bootstrap
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.members.reconfiguration import FINISH_OR_UNDO, Reconfiguration
from laila.stores.replicated.members.replica_addresses import (
    SCHEME,
    ReplicaAddresses,
    ReplicaPlace,
    close_quietly,
    where_of,
)
from laila.stores.replicated.model.configuration import NAME, Configuration, Member, Quorums
from laila.stores.replicated.model.replica import RESTORED, Replica
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Suspect, Tag, VersionInfo, check_version_name, is_entry
from laila.stores.replicated.register import artifact_writes
from laila.stores.replicated.register.edit_lock import EditLock
from laila.stores.replicated.register.entries import Entries
from laila.stores.replicated.register.proposer import VersionProposer
from laila.stores.replicated.register.quorum_register import QuorumRegister
from laila.stores.replicated.register.write_feed import follow_members
from laila.stores.replicated.repair.anti_entropy import AntiEntropyWorker, scrub
from laila.stores.replicated.repair.hinted_handoff import Hints
from laila.stores.replicated.repair.recovery import recover
from laila.stores.replicated.repair.repair import Repair
from laila.stores.replicated.repair.reports import (
    Comparison,
    Progress,
    RepairReport,
    ScrubReport,
    add_reachability,
    compare,
    compare_all,
    describe,
)

if TYPE_CHECKING:
    from laila.peering.policy import Policy
    from laila.peering.transport.identity import Identity


P = ParamSpec("P")
T = TypeVar("T")
Steps = Callable[[str], None] | None
log = logging.getLogger("laila.stores.replicated")


def _for_coroutines(method: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Return an async version of a method. It runs in its own thread and never blocks the event loop.

    Cancellation ends only the wait. A save that has started continues, so the caller does not learn its outcome.
    """

    @wraps(method)
    async def call(*values: P.args, **named: P.kwargs) -> T:
        return await in_thread(partial(method, *values, **named))

    return call


class ReplicatedStore(Closable):
    """Stores signed artifacts by name on several replicas, and keeps working while a minority of them is down.

    While a majority of the replicas answers, every name is a linearizable register: in every process, `load` returns
    the version that `save` acknowledged, or a newer one. A replica that was offline, lost its disk or was damaged is
    repaired. A call that cannot reach a majority keeps reconnecting, and raises `QuorumLost` when it times out.

    The replicas that are listed when the store is first opened become its members; use `add_replica` and
    `remove_replica` to change them. A node is recorded under the address that it advertises, and can be listed by any
    address that reaches it. The store is thread-safe.

    Example:
        Save an artifact to three directories, and load it again::

            from laila import ReplicatedStore
            from laila.maif import create_maif

            with ReplicatedStore(["data/primary", "data/backup1", "data/backup2"]) as store:
                artifact = create_maif("planner")
                artifact.add_text("Ship on Friday")
                store.save("plan", artifact)
                assert store.load("plan").sequence == 1

    Args:
        replicas: The replicas, in any mix of directories, `laila://NODE/STORE` addresses, `Pool` objects and
            `pool:NICKNAME` strings.
        write_quorum: How many replicas must store a version before `save` returns. Defaults to a majority.
        read_quorum: How many replicas must answer a read. Defaults to a majority.
        allow_stale_reads: Allow quorums whose sum does not exceed the number of replicas. This gives up
            linearizability, and acknowledged versions can be lost.
        identity: The identity that signs saved versions. Defaults to that of this node or user.
        trust: The signers whose versions are accepted. Defaults to `identity` and everyone who knows `secret`.
        secret: The cluster's secret. It authenticates connections to nodes, and makes the processes that share it trust
            each other's signatures. Defaults to the content of `LAILA_SECRET_FILE`.
        policy: The policy whose links and pools are used. Defaults to the oldest one of this process, if any.
        timeout: The deadline of a save or a load, in seconds, even while its bytes are flowing. By default there is no
            deadline, and a call fails after 30 seconds without progress.
        state: A private directory for saved indexes, and for hints about versions that replicas missed. Defaults to the
            cache directory of this user or node.
        background: Whether a thread of this store repairs the replicas. Without it, they are repaired by `repair`, by
            later reads, and by their nodes.
        maintain: The ids of the members that this thread repairs first, such as a node's own. Defaults to all.
        create: Whether to create the store if all listed replicas are new. If false, that case raises `QuorumLost`.
        timeouts: All other durations, and the clock. The defaults rarely need changing.

    Raises:
        BadConfig: An argument is invalid.
        QuorumLost: Too few replicas answer to find or create the store.
        MixedReplicas: A listed replica belongs to another store, is not a member, or is a copy of one.
        StorageError: The `state` directory is unusable.
    """

    def __init__(
        self,
        replicas: Sequence[ReplicaPlace],
        *,
        write_quorum: int | None = None,
        read_quorum: int | None = None,
        allow_stale_reads: bool = False,
        identity: Identity | None = None,
        trust: TrustSet | None = None,
        secret: Secret | None = None,
        policy: Policy | None = None,
        timeout: float | None = None,
        state: str | os.PathLike[str] | None = None,
        background: bool = True,
        maintain: Collection[str] = (),
        create: bool = True,
        timeouts: Timeouts = DEFAULT_TIMEOUTS,
    ) -> None:
        self._timeouts = timeouts
        self._fixed_timeout = timeout is not None
        timeout = timeouts.no_progress if timeout is None else timeout
        if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not 0 < timeout < 1e9:
            raise BadConfig(f"timeout must be a positive number of seconds, not {timeout!r}")
        self._given = _labels(replicas)
        quorums = Quorums(write_quorum, read_quorum, allow_stale_reads)
        quorums.check(len(self._given))
        own_identity = identity or default_identity()
        secret = cluster_keyring(secret)
        self._signer = Signer.of(own_identity, secret)
        self._trust = trust or TrustSet.default(own_identity, secret)
        self._timeout = float(timeout)
        self._state = None if state is None else Path(state).absolute()
        self._background = background
        self._maintain = frozenset(maintain)
        self._lock = threading.Lock()
        self._anti_entropy: AntiEntropyWorker | None = None
        self._closed = False
        self._pid = os.getpid()
        self._subscriptions = Subscriptions()
        self._locations = ReplicaAddresses(
            self._trust,
            policy=policy or next(iter(policies()), None),
            secret=secret,
            timeout=self._timeout,
            state=self._state,
            timeouts=timeouts,
        )
        self._members = self._bootstrap(replicas, quorums, create)
        self._register = QuorumRegister(self._members, self._record_hint)
        self._proposer = VersionProposer(self._register)
        self.entries = Entries(self._proposer, self._call)
        """The store's unsigned values. Use them through `laila.pools.ReplicatedPool`."""
        self._repair = Repair(self._register, rebuilt=self._renew)
        self._members.on_rebuilding = self._rebuild
        self._members.on_restored = self._register.forget_seen
        if background:
            self._deliver_hints()

    def _bootstrap(
        self, replicas: Sequence[ReplicaPlace], quorums: Quorums, create: bool
    ) -> MemberConnections:
        """Open the replicas and find the store's members. On failure, close everything that was opened."""
        opened: list[Replica] = []
        try:
            opened += [self._locations.open(place) for place in replicas]
            return Bootstrap(
                opened,
                self._locations.open,
                self._signer,
                self._trust,
                quorums,
                self._timeout,
                create,
                self._timeouts,
            ).run()
        except BaseException:
            close_quietly(opened)
            self._locations.close()
            raise

    # -- save, load, verify --

    def save(self, name: str, artifact: Artifact) -> Version:
        """Save an artifact as the next version of `name`, durably on a write quorum.

        Saving a loaded artifact is a compare-and-swap: it succeeds only if the loaded version is still the current one,
        so of two overlapping saves one raises `AlreadyPublished`. Load it again and repeat the addition, or use `edit`.
        A new artifact replaces whatever version is current.

        Args:
            name: The name of the artifact in the store.
            artifact: A new artifact, or one that was loaded under this name.

        Returns:
            The version that was saved.

        Raises:
            QuorumLost: Too few replicas answered, and later reads may or may not return the version. Save the same
                artifact again when they are back.
            AlreadyPublished: A newer version was saved after the artifact was loaded. Nothing was saved.
            OutcomeUnknown: Competing saves hide whether this one took effect.
            ReplicaError: The artifact was loaded, and some member is too old for conditional writes.
            BadName: The name is invalid.
            BadValue: `artifact` is not an artifact, or is a version of another name.
            UntrustedSigner: The store's trust set does not include its own identity.
            ArtifactCorrupt: The artifact is damaged.
            StorageError: The temporary file of a large artifact cannot be written.
        """
        with self._call(name) as limit:
            require_artifact("save", artifact)
            artifact_writes.save(self._proposer, name, artifact, self._signer, limit)
        version = artifact.version
        assert version is not None
        return version

    @contextlib.contextmanager
    def edit(self, name: str, *, create: bool = False) -> Iterator[Artifact]:
        """Lock an artifact against other edits, yield its latest version, and save your additions when the block ends.

        Nothing is saved if the block raises or adds nothing. The lock of a dead process is taken over after ten
        seconds. `save` and `forget` do not wait for the lock.

        Example:
            Add to an artifact that other processes add to as well::

                with store.edit("notes", create=True) as notes:
                    notes.add_text("Ship on Friday")

        Args:
            name: The name of the artifact in the store.
            create: If true, start with an empty artifact instead of raising `ArtifactNotFound`.

        Raises:
            LockTimeout: One other edit held the lock for the store's whole `timeout`.
            AlreadyPublished: Another version was saved during the block, by `save` or by an edit that took the lock
                over. Nothing was saved. The other errors are those of `load` and `save`.
        """
        self._check(name)
        with EditLock(self.entries, name, self._timeout, self._timeouts):
            try:
                artifact, new = self.load(name), False
            except ArtifactNotFound:
                if not create:
                    raise
                artifact, new = create_maif(agent_id_of(name)), True
            before = artifact.root
            yield artifact
            if artifact.changed or artifact.root != before:
                with self._call(name) as limit:
                    artifact_writes.save(self._proposer, name, artifact, self._signer, limit, if_absent=new)

    def load(self, name: str) -> Artifact:
        """Return the newest version of an artifact, verified, once a write quorum has it.

        Args:
            name: The name of the artifact in the store.

        Raises:
            ArtifactNotFound: The name was never saved, or was forgotten. This is a `FileNotFoundError`.
            QuorumLost: Too few replicas answered.
            RolledBack: This process has already seen a newer version than the replicas have.
            BadName: The name is invalid.
        """
        with self._call(name) as limit:
            copy = self._register.read(name, limit)
        if copy is None:
            raise ArtifactNotFound(f"Artifact {name} not found in any replica")
        if copy.info.gone:
            raise ArtifactNotFound(
                f"Artifact {name} not found: it was forgotten (version {copy.info.sequence})"
            )
        return copy.artifact(self._trust)

    def verify_replicas(self, name: str) -> dict[str, dict[str, Any]]:
        """Have each replica read and verify every byte of an artifact. This changes nothing.

        Args:
            name: The name of the artifact in the store.

        Returns:
            A result for each replica, keyed as the replica was listed. It has the keys `exists`, `valid` (complete,
            with a trusted signature), `version`, `digest` (SHA-256 in hex), `lag` (the number of versions behind the
            newest, or None if unknown) and `error` (empty if the replica has the newest version). The failure of a
            replica is reported there instead of being raised.
        """
        self._check(name, entries=True)
        number = self.view.number
        self._register.rounds.wait_for_puts(name, self._timeouts.running_puts)
        answers = self._members.ask(lambda id, replica: replica.check(name, number))
        return compare(answers, {member.id: self._label(member) for member in self.view})

    # -- names and history --

    def forget(self, name: str, *, missing_ok: bool = False) -> None:
        """Delete an artifact. It does not reappear when a replica that is offline now comes back.

        Args:
            name: The name of the artifact in the store.
            missing_ok: Do nothing if the artifact does not exist.

        Raises:
            ArtifactNotFound: The artifact does not exist, and `missing_ok` is false.
            QuorumLost: Too few replicas answered, and the outcome is unknown.
        """
        with self._call(name) as limit:
            if not artifact_writes.forget(self._proposer, name, self._signer, limit) and not missing_ok:
                raise ArtifactNotFound(f"Artifact {name} not found in any replica, so it cannot be forgotten")

    def names(self, *, settled: bool = True) -> list[str]:
        """Return the names of all artifacts, sorted.

        Args:
            settled: If false, return every name that any replica of a read quorum lists, even a forgotten one. Nothing
                is written back to the replicas then.

        Raises:
            QuorumLost: Too few replicas answered.
        """
        with self._call() as limit:
            return self._register.names(limit, settled=settled)

    def exists(self, name: str) -> bool:
        """Return whether `load` would find an artifact. Raises QuorumLost and BadName."""
        with self._call(name) as limit:
            newest = self._register.agreed(name, limit)
        return newest is not None and not newest.gone

    def version(self, name: str) -> Version | None:
        """Return the newest version's number, root and time; None if it has no lineage. Raises like `load`."""
        return self.load(name).version

    def history(self, name: str) -> tuple[Version, ...]:
        """Return the versions in the lineage of the newest one, oldest first. Raises like `load`."""
        return self.load(name).history

    def watch(self, name: str, *, timeout: float | None = None, interval: float = 0.5) -> Iterator[Artifact]:
        """Yield the current version of an artifact, and then each new one.

        A save wakes the iterator. Of the versions that are saved while the caller is busy, only the newest is yielded.
        The iterator keeps waiting while there is no version or no quorum.

        Args:
            name: The name of the artifact in the store.
            timeout: Stop after this many seconds without a new version. By default the iterator never stops.
            interval: The seconds between checks for saves that nobody reports, such as those of another process
                straight into a directory.
        """
        self._check(name)
        if not interval > 0:
            raise BadValue(f"interval must be a positive number of seconds, not {interval!r}")
        return self._watch(name, timeout, interval)

    def _watch(self, name: str, timeout: float | None, interval: float) -> Iterator[Artifact]:
        last = None
        while (copy := self._next_version(name, last, timeout, interval)) is not None:
            last, artifact = copy.info.tag, copy.artifact(self._trust)
            del copy  # otherwise its file stays open until the caller asks for the next version
            yield artifact

    def _next_version(
        self, name: str, last: Tag | None, timeout: float | None, interval: float
    ) -> VersionFile | None:
        """Wait for a live version after `last`, or return None at the timeout."""

        def is_new(info: VersionInfo) -> bool:  # the same version can come again under a higher ballot
            return not info.gone and (last is None or (info.tag > last and info.tag.digest != last.digest))

        end = math.inf if timeout is None else self._timeouts.clock.now() + timeout
        saved = threading.Event()
        self._subscriptions.add(name, saved.set, lambda _: self._follow(self._subscriptions))
        try:
            while True:
                saved.clear()
                self._check()
                with contextlib.suppress(QuorumLost):  # wait for a quorum, or for the timeout
                    newest = self._register.newest(name, wait=False)
                    if newest is not None and is_new(newest):
                        copy = self._register.read(name)
                        if copy is not None and is_new(copy.info):
                            return copy
                if (left := end - self._timeouts.clock.now()) <= 0:
                    return None
                saved.wait(min(interval, left))
        finally:
            self._subscriptions.remove(name, saved.set)

    def _follow(self, subscriptions: Subscriptions, name_of: Callable[[str], str] = str) -> Notifications:
        return follow_members(self._members, self._check, subscriptions, name_of)

    def forget_seen(self, *names: str) -> None:
        """Accept older versions of these names, or of all names, after a deliberate restore.

        Other processes remember the newer versions until they exit or call this too.
        """
        self._check(*names, entries=True)
        self._register.forget_seen(*names)

    # -- repair and verification --

    def repair(
        self,
        *names: str,
        rate: float | None = None,
        progress: Callable[[Progress], None] | None = None,
        cancel: threading.Event | None = None,
    ) -> RepairReport:
        """Bring every replica up to the newest version of these names, or of all names.

        Without names, only digests are compared, which misses damage in bytes that were never read; use `scrub` for
        that. With names, each replica first verifies every byte of them. Damaged files are kept in quarantine.

        Args:
            *names: The names to repair. Defaults to all.
            rate: The maximum transfer rate, in bytes per second. Unlimited by default.
            progress: Called with a `Progress` as the repair advances.
            cancel: Set this event to stop the repair early.

        Returns:
            A report. Failures are listed in it instead of being raised.
        """
        self._verify_identity(*names)
        if names:
            self._distrust_damaged(names)
        return self._repair.run(
            names or None, rate=RateLimit(rate, clock=self._timeouts.clock), progress=progress, cancel=cancel
        )

    def compare(self) -> Comparison:
        """Compare all names on all replicas by their digests, without reading any content."""
        self._verify_identity()
        return compare_all(self._members, self._label)

    def accept(self, name: str) -> Version | None:
        """Continue with the newest surviving version of a name that a majority of the replicas has lost.

        This is never needed while a majority still has the name.

        Returns:
            The accepted version, or None if none is left or the name is that of an entry (`entry:KEY`).

        Raises:
            QuorumLost: No majority answered.
        """
        self._verify_identity(name)
        info = self._repair.accept_loss(name)
        self._register.forget_seen(name)
        return None if info is None or info.gone or is_entry(name) else self.version(name)

    def restored(self) -> list[str]:
        """Make the versions on the replicas current again, after all their disks were rolled back to snapshots.

        Every running process and node follows within seconds.

        Returns:
            The names of the artifacts in the store.

        Raises:
            QuorumLost: A member did not answer. It might still have newer versions, and would bring them back.
            StorageError: A replica cannot be written.
        """
        self._verify_identity()
        incarnation = f"{RESTORED}{uuid.uuid4().hex[:16]}"

        def declare(id: str, replica: Replica) -> bool:
            now = replica.identity()
            return replica.set_identity(replace(now, incarnation=incarnation), now)

        answers = self._members.ask(declare)
        if answers.failed or answers.silent:
            reasons = answers.reasons(self.view.where)
            needed = len(self.view.all_members)
            raise QuorumLost(f"not all replicas answered: {reasons}", needed=needed, reasons=reasons)
        # After this wait every process has read the new incarnation, and no longer marks older versions as lost.
        time.sleep(2 * self._timeouts.identity_cache)
        self._members.expire_identities()
        self._verify_identity()
        names = self.names(settled=False)
        number = self.view.number
        listings = self._members.ask(lambda id, replica: replica.names(number)).got.values()
        for name in sorted({*names, *(name for listing in listings for name in listing.suspect)}):
            self.accept(name)
        return names

    def recover(self) -> list[str]:
        """Continue with the surviving replicas after a majority has permanently lost its data.

        The lost members are rebuilt from the others, and count again. **An acknowledged save that only they had is
        lost**, so first put back any disk that still exists. No process may be changing the membership meanwhile.

        Returns:
            The locations of the rebuilt members. If the store still has a quorum, nothing is changed and the list is
            empty.

        Raises:
            QuorumLost: Not every member answered, with its data or empty. It is safe to repeat the call.
        """
        self._check()
        self._register.forget_seen()
        return recover(self._members, self._changes(None), self._repair)

    def scrub(
        self,
        *,
        rate: float | None = None,
        progress: Callable[[Progress], None] | None = None,
        cancel: threading.Event | None = None,
    ) -> ScrubReport:
        """Have every replica read and verify all its stored bytes, and repair the damaged versions.

        Args:
            rate: The maximum read rate of all replicas together, in bytes per second. Unlimited by default.
            progress: Called with a `Progress` as the scrub advances.
            cancel: Set this event to stop the scrub early.
        """
        self._verify_identity()
        return scrub(
            self._repair, rate=RateLimit(rate, clock=self._timeouts.clock), progress=progress, cancel=cancel
        )

    def status(self, *, timeout: float | None = None, between_nodes: bool = True) -> dict[str, Any]:
        """Return whether the store has a quorum, and the state of each replica, without reading any content.

        Args:
            timeout: The seconds after which a replica is reported as unreachable. Defaults to the store's timeout.
            between_nodes: Also have each node call the others. Its row then has `cannot_reach`, with a reason for each
                member that answers this process but not that node.

        Returns:
            A JSON-serializable dictionary. `quorum` says whether enough replicas count, `replicas` has a row for each
            member, and `lost` lists the names that only `accept` can bring back.
        """
        self._check()
        found = describe(self._members, self._label, timeout)
        self._proposer.record_upgrade(self._maintain)
        if between_nodes:
            add_reachability(self._members, found["replicas"], timeout or self._timeout)
        return found

    @property
    def anti_entropy(self) -> AntiEntropyWorker:
        """The worker that repairs replicas in the background. It is started on first use."""
        self._check()  # before taking the lock, which may be held forever in a forked child
        with self._lock:
            self._check()
            if self._anti_entropy is None:
                self._anti_entropy = AntiEntropyWorker(
                    self._repair,
                    self._hints,
                    mine=self._maintain,
                    timeouts=self._timeouts,
                    state=self._hints.directory.parent,
                )
            return self._anti_entropy

    # -- for coroutines --

    async def watch_async(
        self, name: str, *, timeout: float | None = None, interval: float = 0.5
    ) -> AsyncIterator[Artifact]:
        """Yield the current version and then each new one, like `watch`."""
        watching = self.watch(name, timeout=timeout, interval=interval)
        while (artifact := await in_thread(partial(next, watching, None))) is not None:
            yield artifact

    save_async = _for_coroutines(save)
    load_async = _for_coroutines(load)
    forget_async = _for_coroutines(forget)
    exists_async = _for_coroutines(exists)
    names_async = _for_coroutines(names)
    history_async = _for_coroutines(history)
    verify_replicas_async = _for_coroutines(verify_replicas)
    repair_async = _for_coroutines(repair)

    # -- members --

    @property
    def view(self) -> Configuration:
        """The current membership: its number, its members, and during a change the next members."""
        return self._members.view

    @property
    def members(self) -> tuple[Member, ...]:
        """The members, each with its id and location."""
        return self.view.all_members

    def add_replica(self, place: ReplicaPlace, *, progress: Steps = None) -> Configuration:
        """Add a replica to the store. It counts in quorums once it has all versions.

        Args:
            place: A blank replica, or a former member, in any form that the constructor accepts.
            progress: Called with a description of each step.

        Returns:
            The new membership.

        Raises:
            MembershipBusy: Another change came first, or is in progress.
            QuorumLost: Too few members answered. If the change had begun, the store works under the joint membership
                until `resume_change` or `cancel_change` ends it.
            MixedReplicas: The replica belongs to another store.
        """
        return self._changes(progress).add(place)

    def remove_replica(
        self, where: ReplicaPlace, *, lost: bool = False, progress: Steps = None
    ) -> Configuration:
        """Remove a replica from the store, and return the new membership. Raises like `add_replica`.

        Args:
            where: The member's location or id.
            lost: The member is gone permanently, and need not learn of the change.
            progress: Called with a description of each step.
        """
        return self._changes(progress).remove(where, lost=lost)

    def replace_replica(
        self, where: ReplicaPlace, place: ReplicaPlace, *, lost: bool = False, progress: Steps = None
    ) -> Configuration:
        """Replace a member with a new replica, and return the new membership. Raises like `add_replica`.

        A member that only got a new disk needs no replacement: a repair rebuilds it.

        Args:
            where: The location or id of the member that leaves.
            place: The new replica.
            lost: The member that leaves is gone permanently, and need not learn of the change.
            progress: Called with a description of each step.
        """
        return self._changes(progress).replace(where, place, lost=lost)

    def set_replicas(
        self, places: Sequence[ReplicaPlace], *, lost: bool = False, progress: Steps = None
    ) -> Configuration:
        """Make exactly these replicas the members, in one change, and return the new membership.

        Nothing is changed if they are the members already. All new replicas must answer, and enough of the others for a
        quorum. Raises like `add_replica`.

        Args:
            places: The members that stay, and blank replicas or former members.
            lost: The members that leave are gone permanently, and need not learn of the change.
            progress: Called with a description of each step.
        """
        if len(_labels(places)) < len(places):
            raise BadConfig("a replica is listed twice; each replica needs its own location")
        return self._changes(progress).set(places, lost=lost)

    def update_addresses(self, *, progress: Steps = None) -> Configuration:
        """Record the addresses that the nodes advertise after they have moved. No data is copied.

        A majority must answer. A member that does not answer, or advertises no usable address, keeps its old one.
        Raises like `add_replica`, and BadConfig if two members would have the same address.

        Example:
            List the nodes at their new addresses::

                with ReplicatedStore(["laila://new1:7400/store", "laila://new2:7400/store"]) as store:
                    store.update_addresses()
        """
        return self._changes(progress).update_addresses()

    def resume_change(self, *, lost: bool = False, progress: Steps = None) -> Configuration:
        """Finish an interrupted membership change, even if its vote was not completed. Does nothing if there is none.

        Args:
            lost: The member that leaves is gone permanently, and need not learn of the change.
            progress: Called with a description of each step.
        """
        return self._changes(progress).resume(lost=lost)

    def cancel_change(self, *, progress: Steps = None) -> Configuration:
        """Undo an unfinished membership change, and return to the old members. Does nothing if there is none."""
        return self._changes(progress).cancel()

    def renew_members(self, *, lost: bool = False, progress: Steps = None) -> Configuration:
        """Give a new vote to the members that lost theirs along with their data. Call this after a rebuild.

        It decides one more membership with the same members, and does nothing if every member that answers has a vote.

        Args:
            lost: Use this when so many votes are lost that no decision is possible. With it you confirm that no process
                is changing the membership now, and that no process that is still running was changing it when the votes
                were lost. All members must answer. If the remaining votes contain a membership that was being decided,
                it is completed. During a change, the votes are only restored, so that the change can continue.
            progress: Called with a description of each step.
        """
        return self._changes(progress).renew(lost=lost)

    # -- closing --

    def close(self) -> None:
        """Wait for running calls, then release all resources. Idempotent. Loaded artifacts remain usable."""
        if os.getpid() != self._pid:  # its threads and links are the parent's
            return
        with self._lock:
            if self._closed:
                return
            self._closed = True
            worker = self._anti_entropy
        if worker is not None:
            worker.close()
        self._subscriptions.close()
        self._members.close()
        self._locations.close()

    def __repr__(self) -> str:
        view = self.view
        closed = " closed" if self._closed else ""
        return f"<ReplicatedStore {view.store[:8]}… of {len(view.all_members)} replicas{closed}>"

    # -- internals --

    def _check(self, *names: str, entries: bool = False) -> None:
        """Raise Closed if the store is closed, and BadName unless each name is an artifact's or one of `entries`."""
        if os.getpid() != self._pid:
            raise Closed(
                "this process was forked, and the threads and links of this replicated store stay with its parent; "
                "open the store again in this process"
            )
        if self._closed:
            raise Closed("this replicated store was closed; open it again")
        for name in names:
            if (check_version_name(name) if entries else check_name("artifact", name)) == NAME:
                raise BadName(
                    f"{NAME!r} is reserved for the store's membership document; choose another name"
                )

    def _distrust_damaged(self, names: Sequence[str]) -> None:
        """Let the replicas check these names and mark damaged versions as suspect."""
        number = self.view.number

        def call(id: str, replica: Replica) -> None:
            for name in names:
                health = replica.check(name, number)
                found = health.found
                marked = isinstance(found, Suspect) and found.mark
                if found is not None and not health.valid and not marked:
                    replica.mark_suspect(name, health.error or "it is damaged")

        self._members.ask(call)

    def _verify_identity(self, *names: str) -> None:
        """Before a repair, verify the identity of all members, which enrols blank ones. Raises like `_check`."""
        self._check(*names, entries=True)
        self._members.ask(lambda id, replica: None)

    def _label(self, member: Member) -> str:
        """Return the string by which the caller listed this member, or else its location in the membership."""
        replica = self._members.replicas.by_id.get(member.id)
        if replica is not None and replica.where.startswith(SCHEME) and replica.where in self._given:
            return self._given[replica.where]
        return self._given.get(member.where, member.where)

    @contextlib.contextmanager
    def _call(self, *names: str) -> Iterator[TimeLimit]:
        """Run a read or a write within its time limit, and count quorum failures. Raises Closed and BadName."""
        self._check(*names)
        limit = TimeLimit(self._timeout, self._timeouts, fixed=self._fixed_timeout)
        try:
            yield limit
        except QuorumLost as error:
            if limit.interrupted_transfer:
                error.message = (
                    f"the timeout of {self._timeout:g} s ended this call while a transfer was in progress; open the "
                    f"store with a larger `timeout`, or without one ({error.message})"
                )
                error.args = (error.message,)
            if self._anti_entropy is not None:
                self._anti_entropy.note_quorum_lost()
            raise

    def _record_hint(self, id: str, name: str) -> None:
        """Record a version that a replica missed; without a background thread the next repair finds it."""
        if self._background and not self._closed:
            with contextlib.suppress(Closed):
                self.anti_entropy.record_hint(id, name)

    def _rebuild(self, id: str) -> None:
        if self._background and not self._closed:
            with contextlib.suppress(Closed):
                self.anti_entropy.wake(id)

    def _deliver_hints(self) -> None:
        """Start the background thread if an earlier process left hints. Disable it if hints cannot be stored."""
        try:
            pending = self._hints.pending()
        except (StorageError, BadConfig) as error:
            if self._state is not None:
                raise
            log.warning("background repair is disabled: %s", error)
            self._background = False
        else:
            if pending:
                self.anti_entropy.wake()

    @cached_property
    def _hints(self) -> Hints:
        """This process's hints, inside the private directory for its state. Raises StorageError, BadConfig."""
        return Hints(private_directory(self._state or cache_home(), f"replicas-{self.view.store}") / "owed")

    def _changes(self, progress: Steps) -> Reconfiguration:
        self._check()
        return Reconfiguration(self._members, self._signer, self._catch_up, progress or (lambda step: None))

    def _renew(self) -> None:
        """After a rebuild, read the identities again, and restore the replica's vote on the next membership."""
        self._members.expire_identities()
        try:
            self.renew_members()
        except LailaError as error:  # it is repeated after the next rebuild
            log.info("a rebuilt replica has no vote yet", extra={"reason": str(error)})

    def _catch_up(self, view: Configuration) -> None:
        """Copy every name to a write quorum of the next members, before they count."""
        report = self._repair.run()
        if missing := report.caught_up(view):
            advice = "When they answer,"
            if report.unknown:
                advice = (
                    "If a member is permanently lost and a name is damaged on another one, `laila replicas accept "
                    "NAME` continues with the newest version left; `laila replicas verify` lists such names. Then"
                )
            raise QuorumLost(
                f"the next replicas could not be brought up to date: {missing}. {advice} {FINISH_OR_UNDO}",
                reasons=report.unreachable,
            )


def _labels(replicas: Sequence[ReplicaPlace]) -> dict[str, str]:
    """Return the string that the caller gave for each replica, by location. Raises BadConfig."""
    if isinstance(replicas, str | bytes | os.PathLike) or not isinstance(replicas, Sequence) or not replicas:
        raise BadConfig(
            "expected a list of replicas, such as ['/data/primary', '/data/backup1', '/data/backup2'], not "
            f"{replicas!r}"
        )
    return {
        where_of(place): os.fspath(place) if isinstance(place, str | os.PathLike) else where_of(place)
        for place in replicas
    }
