"""The replicated store: signed artifacts by name, on several replicas.

`save`, `load` and `verify_replicas` have the interface of the program in tests/seeds/replication.py. Reads and writes
of a name are in quorum_register.py, the membership is in configuration.py, the repair of replicas that fell behind is
in repair.py and anti_entropy.py, and the interface of a replica is in replica.py.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from laila.artifacts import Artifact, Signer, TrustSet, Version, default_identity
from laila.artifacts.artifact import require_artifact
from laila.artifacts.trust import known_secret
from laila.common.clock import RateLimit
from laila.common.closable import Closable
from laila.common.name_rules import check_name
from laila.common.system.durable_files import cache_home, private_directory
from laila.errors import (
    AlreadyPublished,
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
from laila.stores.replicated.members.bootstrap import Bootstrap
from laila.stores.replicated.members.reconfiguration import FINISH_OR_UNDO, Reconfiguration
from laila.stores.replicated.members.replica_addresses import (
    SCHEME,
    ReplicaAddresses,
    ReplicaPlace,
    close_quietly,
    where_of,
)
from laila.stores.replicated.model.configuration import NAME, WRITE, Configuration, Member, Quorums
from laila.stores.replicated.model.replica import RESTORED, Replica
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.upload_order import UploadOrder
from laila.stores.replicated.model.version_file import SMALL, VersionFile
from laila.stores.replicated.model.versions import Suspect, follow, tombstone
from laila.stores.replicated.register.quorum_register import QuorumRegister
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
    """Return a method for coroutines. It runs in its own thread and never blocks the event loop.

    Cancelling ends only the wait. A save that has started continues, so its outcome is unknown to the caller.
    """

    @wraps(method)
    async def call(*values: P.args, **named: P.kwargs) -> T:
        return await in_thread(partial(method, *values, **named))

    return call


class ReplicatedStore(Closable):
    """Artifacts by name on `replicas`: each a directory, `laila://NODE/STORE`, a Pool or `pool:NICKNAME`, mixed.

    While a majority of them answers, every name behaves like one register in one place: `load` returns the version
    that `save` acknowledged, or a newer one, in every program. A replica that was away, lost its disk or was damaged
    is repaired. A call that cannot reach a majority keeps dialing, and raises `QuorumLost` after `timeout`.

    `write_quorum`, `read_quorum`: other numbers than majorities. Their sum must be above the number of replicas unless
    `allow_stale_reads` is set, which gives up the guarantee above. `identity` signs (default: this node's or user's).
    `secret` is the cluster's: with it other programs trust this store's signatures, and this store trusts theirs.
    `trust` replaces this set of trusted signers. `policy`: its links and pools are used (default: the active one, if
    any). `timeout`: maximum seconds of a save or a load, also while its bytes flow; without it, a call fails after 30
    seconds without progress. `state`: a private directory for saved indexes, and for hints about versions that replicas
    missed. With `background`, a thread of this store repairs the replicas; otherwise `repair`, later reads and their
    nodes do. `maintain`: ids of the members that this thread repairs first, for example a node's own; empty: all.
    `create`: whether a store may be created when all listed replicas are new; if not, that raises QuorumLost.

    The replicas in the list at the first use of the store are its members from then on; see `add_replica`. A node is
    recorded with the address that it advertises, and may be listed by any address that leads to it. Raises:
    QuorumLost, MixedReplicas, BadConfig, StorageError.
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
        secret: str | None = None,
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
            raise BadConfig(f"timeout is a number of seconds above 0, not {timeout!r}")
        self._given = _labels(replicas)
        quorums = Quorums(write_quorum, read_quorum, allow_stale_reads)
        quorums.check(len(self._given))
        own_identity = identity or default_identity()
        self._signer = Signer.of(own_identity, secret or known_secret())
        self._trust = trust or TrustSet.default(own_identity, secret)
        self._timeout = float(timeout)
        self._state = None if state is None else Path(state).absolute()
        self._background = background
        self._maintain = frozenset(maintain)
        self._lock = threading.Lock()
        self._anti_entropy: AntiEntropyWorker | None = None
        self._closed = False
        self._pid = os.getpid()
        self._locations = ReplicaAddresses(
            self._trust,
            policy=policy or next(iter(policies()), None),
            secret=secret,
            timeout=self._timeout,
            state=self._state,
            timeouts=timeouts,
        )
        opened: list[Replica] = []
        try:
            opened += [self._locations.open(place) for place in replicas]
            self._members = Bootstrap(
                opened,
                self._locations.open,
                self._signer,
                self._trust,
                quorums,
                self._timeout,
                create,
                timeouts,
            ).run()
        except BaseException:
            close_quietly(opened)
            self._locations.close()
            raise
        self._register = QuorumRegister(self._members, self._record_hint)
        self._repair = Repair(self._register, rebuilt=self._renew)
        self._members.on_rebuilding = self._rebuild
        self._members.on_restored = self._register.forget_seen
        if background:
            self._deliver_hints()

    # -- save, load, verify ------------------------------------------------------------------------------

    def save(self, name: str, artifact: Artifact) -> Version:
        """Save the artifact as the next version of `name`, durably on a write quorum. Return the version.

        This is not a compare-and-swap. AlreadyPublished is raised for a loaded artifact that is found to be out of
        date, but that check is not atomic with the write: two saves that overlap in time both succeed, and only one
        remains. So a loop of load, add and save loses additions of concurrent writers, even if it retries. Give each
        addition its own name instead ("Several writers" in docs/library/replication.md):

            store.save(f"note-{uuid.uuid4().hex}", addition)

        After QuorumLost it is unknown whether later reads will return the version; save the same artifact again when
        replicas answer. Raises: BadName, BadValue, AlreadyPublished, QuorumLost, UntrustedSigner, ArtifactCorrupt,
        StorageError.
        """
        with self._call(name) as limit:
            require_artifact("save", artifact)
            newest = self._register.newest(name, limit)
            try:
                follow(name, artifact, newest, self._signer)
            except AlreadyPublished:  # a single replica may have reported a wrong version
                follow(name, artifact, self._register.agreed(name, limit), self._signer)
            copy = VersionFile.encode(name, artifact, self._signer, self._trust)
            limit.restart(self._timeouts.clock.now())  # signing a large artifact takes long
            if copy.size > SMALL:
                copy.order = UploadOrder(self.view.needed(WRITE), limit.end, self._timeouts)
            self._register.write(copy, limit)
        version = artifact.version
        assert version is not None  # follow() named it
        return version

    def load(self, name: str) -> Artifact:
        """Return the newest version, verified, once a write quorum has it.

        Raises: ArtifactNotFound (a FileNotFoundError) when there never was one or it was forgotten, QuorumLost,
        RolledBack when this program has seen a newer one, BadName.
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
        """Let each replica read and verify every byte of a name. Return the results by replica, as it was given.

        `exists`, `valid` (complete, with a trusted signature), `version`, `digest` (SHA-256, hex), `lag` (versions
        behind the newest, None when unknown), `error` (words; empty when it has the newest). Changes nothing. Errors
        of replicas are not raised but returned.
        """
        self._check(name)
        number = self.view.number
        self._register.rounds.wait_for_puts(name, self._timeouts.running_puts)
        answers = self._members.ask(lambda id, replica: replica.check(name, number))
        return compare(answers, {member.id: self._label(member) for member in self.view})

    # -- names and history -------------------------------------------------------------------------------

    def forget(self, name: str, *, missing_ok: bool = False) -> None:
        """Forget an artifact. Its versions on replicas that are away now do not come back.

        Raises: ArtifactNotFound, unless `missing_ok`; QuorumLost, as `save`.
        """
        with self._call(name) as limit:
            newest = self._register.agreed(name, limit)
            if newest is None or newest.gone:
                if missing_ok:
                    return
                raise ArtifactNotFound(f"Artifact {name} not found in any replica, so it cannot be forgotten")
            copy = VersionFile.encode(name, tombstone(name, newest), self._signer, self._trust)
            self._register.write(copy, limit)

    def names(self, *, settled: bool = True) -> list[str]:
        """Return the names of all artifacts, sorted. With `settled` false: all names that any replica of a read
        quorum lists, also forgotten ones; then nothing is written to replicas, as a load might do. Raises QuorumLost.
        """
        with self._call() as limit:
            return self._register.names(limit, settled=settled)

    def exists(self, name: str) -> bool:
        """Return whether `load` would find an artifact. Raises QuorumLost, BadName."""
        with self._call(name) as limit:
            newest = self._register.agreed(name, limit)
        return newest is not None and not newest.gone

    def version(self, name: str) -> Version | None:
        """Return the newest version's number, root and time; None for a file without a lineage. Raises as `load`."""
        return self.load(name).version

    def history(self, name: str) -> tuple[Version, ...]:
        """Return the versions in the newest one's lineage, oldest first. Raises as `load`."""
        return self.load(name).history

    def watch(self, name: str, *, timeout: float | None = None, interval: float = 0.5) -> Iterator[Artifact]:
        """Yield the present version and then each new one; end after `timeout` seconds without a new one.

        Checks every `interval` seconds; of several new versions only the newest is returned. Waits while there is no
        version, or no quorum answers.
        """
        self._check(name)
        if not interval > 0:
            raise BadValue(f"interval is a number of seconds above 0, not {interval!r}")
        return self._watch(name, timeout, interval)

    def _watch(self, name: str, timeout: float | None, interval: float) -> Iterator[Artifact]:
        last = None
        end = None if timeout is None else self._timeouts.clock.now() + timeout
        while True:
            self._check()
            try:
                newest = self._register.newest(name, wait=False)
                if newest is not None and not newest.gone and (last is None or newest.tag > last):
                    copy = self._register.read(name)
                    if copy is not None:
                        last = copy.info.tag
                        artifact = None if copy.info.gone else copy.artifact(self._trust)
                        del copy  # its file would stay open until the caller asks for the next version
                        if artifact is not None:
                            yield artifact
                            end = None if timeout is None else self._timeouts.clock.now() + timeout
                            continue
            except QuorumLost:
                pass  # wait until a quorum answers or the time is over
            left = interval if end is None else min(interval, end - self._timeouts.clock.now())
            if left <= 0:
                return
            time.sleep(left)

    def forget_seen(self, *names: str) -> None:
        """Accept the replicas' versions of these names, or of all, as the newest, after older ones were restored on
        purpose. Other programs remember newer versions until they end or call this too.
        """
        self._check(*names)
        self._register.forget_seen(*names)

    # -- repair and verification -------------------------------------------------------------------------

    def repair(
        self,
        *names: str,
        rate: float | None = None,
        progress: Callable[[Progress], None] | None = None,
        cancel: threading.Event | None = None,
    ) -> RepairReport:
        """Bring every replica to the newest version of these names, or of all. `rate`: maximum bytes per second.

        Without names, only digests are compared, which does not find damage that was never read: `scrub` does. Given
        names are first read byte by byte on each replica. Damaged files are kept in quarantine. The report lists the
        failures.
        """
        self._verify_identity(*names)
        if names:
            self._distrust_damaged(names)
        return self._repair.run(
            names or None, rate=RateLimit(rate, clock=self._timeouts.clock), progress=progress, cancel=cancel
        )

    def compare(self) -> Comparison:
        """Compare all names on all replicas, by digests: no content is read."""
        self._verify_identity()
        return compare_all(self._members, self._label)

    def accept(self, name: str) -> Version | None:
        """Accept the newest version that is left of a name, after a majority lost it; None: nothing is left.

        Never needed while a majority has it. Raises QuorumLost when a majority does not answer.
        """
        self._verify_identity(name)
        info = self._repair.accept_loss(name)
        self._register.forget_seen(name)
        return None if info is None or info.gone else self.version(name)

    def restored(self) -> list[str]:
        """Make the versions on the replicas current again, after a backup of all replicas was restored on purpose.

        Every running program and node follows within seconds. Return the names. All members must answer: one that
        still has newer versions would bring them back. Raises QuorumLost, StorageError.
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
            raise QuorumLost(f"not all replicas answer: {reasons}", needed=needed, reasons=reasons)
        # After this wait every process has read the new incarnation, and no longer marks older versions as lost.
        time.sleep(2 * self._timeouts.identity_cache)
        self._members.expire_identities()
        self._verify_identity()
        names = self.names(settled=False)
        for name in names:
            self.accept(name)
        return names

    def recover(self) -> list[str]:
        """Continue with the replicas that are left after a majority has lost its data for good.

        The lost members are rebuilt from the others and count again. **An acknowledged save that only they had is
        lost**, so first put back any disk that still exists. No program may be changing the members meanwhile.

            store.recover()  # ['laila://n2:7400/store', 'laila://n3:7400/store']

        Returns the locations of the rebuilt members. While a quorum counts, nothing is changed and the list is empty.
        Raises QuorumLost unless every member answers, with its data or empty; the call can then be repeated.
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
        """Let every replica read and verify all its bytes at rest, and repair damaged versions."""
        self._verify_identity()
        return scrub(
            self._repair, rate=RateLimit(rate, clock=self._timeouts.clock), progress=progress, cancel=cancel
        )

    def status(self, *, timeout: float | None = None, between_nodes: bool = True) -> dict[str, Any]:
        """Return whether there is a quorum, and the state of each replica (reports.py). JSON-ready.

        Reads no content. Replicas that do not answer within `timeout` seconds (default: the store's) are reported as
        unreachable. With `between_nodes`, each node also calls the others, and its row has `cannot_reach`: the reason
        for each member that answers this program but not that node.
        """
        self._check()
        found = describe(self._members, self._label, timeout)
        if between_nodes:
            add_reachability(self._members, found["replicas"], timeout or self._timeout)
        return found

    @property
    def anti_entropy(self) -> AntiEntropyWorker:
        """The anti-entropy worker, which repairs replicas in the background; started at the first use."""
        self._check()  # before the lock, which a forked child may find held for ever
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

    # -- for coroutines ----------------------------------------------------------------------------------

    async def watch_async(
        self, name: str, *, timeout: float | None = None, interval: float = 0.5
    ) -> AsyncIterator[Artifact]:
        """Yield the current version and then each new one, as `watch` does."""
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

    # -- members -----------------------------------------------------------------------------------------

    @property
    def view(self) -> Configuration:
        """The membership: its number, its members, and the next members during a change."""
        return self._members.view

    @property
    def members(self) -> tuple[Member, ...]:
        """The replicas, with id and location."""
        return self.view.all_members

    def add_replica(self, place: ReplicaPlace, *, progress: Steps = None) -> Configuration:
        """Add a replica: a blank one, or one that was a member before. It counts once it has all versions.

        Like every change of the members, it calls `progress` with a text for each step and returns the new membership.
        Raises: MembershipBusy when another change came first or is in progress; QuorumLost when too few members
        answer: a change that has started is then joint, and `resume_change` continues it; MixedReplicas.
        """
        return self._changes(progress).add(place)

    def remove_replica(
        self, where: ReplicaPlace, *, lost: bool = False, progress: Steps = None
    ) -> Configuration:
        """Remove a replica, by location or id. `lost`: it is gone for ever and need not learn of the change."""
        return self._changes(progress).remove(where, lost=lost)

    def replace_replica(
        self, where: ReplicaPlace, place: ReplicaPlace, *, lost: bool = False, progress: Steps = None
    ) -> Configuration:
        """Replace a replica by a new one. A member whose disk was exchanged needs no such change: repair rebuilds it.
        `lost`: as for `remove_replica`.
        """
        return self._changes(progress).replace(where, place, lost=lost)

    def update_addresses(self, *, progress: Steps = None) -> Configuration:
        """Record the addresses that the nodes advertise now, after they have moved. No data is copied.

            with ReplicatedStore(["laila://new1:7400/store", "laila://new2:7400/store"]) as store:
                store.update_addresses()

        A majority must answer. A member that does not answer, or advertises no usable address, keeps its address.
        Raises as `add_replica`, and BadConfig when two members would have the same address.
        """
        return self._changes(progress).update_addresses()

    def resume_change(self, *, lost: bool = False, progress: Steps = None) -> Configuration:
        """Finish a change that another program started, also one whose vote did not end. Does nothing when there is
        none. `lost`: as for `remove_replica`.
        """
        return self._changes(progress).resume(lost=lost)

    def cancel_change(self, *, progress: Steps = None) -> Configuration:
        """Return to the old members during a change. Does nothing when there is none."""
        return self._changes(progress).cancel()

    def renew_members(self, *, lost: bool = False, progress: Steps = None) -> Configuration:
        """Give a new vote to members that lost theirs with all their data, by one more membership with the same
        members. Does nothing when all members that answer have a vote. Call it after a replica was rebuilt.

        `lost` is for the case that so many votes are lost that no decision is possible. With it the caller confirms
        that no program is changing the members now, and that no program that still runs was changing them when the
        votes were lost. All members must answer then. If the remaining votes contain a membership that was being
        decided, it is completed. During a change it only gives the votes back, so that the change can go on.
        """
        return self._changes(progress).renew(lost=lost)

    # -- closing -----------------------------------------------------------------------------------------

    def close(self) -> None:
        """Wait for running calls, then release everything. Idempotent; loaded artifacts stay usable."""
        if os.getpid() != self._pid:  # its threads and links are the parent's
            return
        with self._lock:
            if self._closed:
                return
            self._closed = True
            worker = self._anti_entropy
        if worker is not None:
            worker.close()
        self._members.close()
        self._locations.close()

    def __repr__(self) -> str:
        view = self.view
        closed = " closed" if self._closed else ""
        return f"<ReplicatedStore {view.store[:8]}… of {len(view.all_members)} replicas{closed}>"

    # -- parts -------------------------------------------------------------------------------------------

    def _check(self, *names: str) -> None:
        """Raise Closed when the store is closed, and BadName for a name that no artifact can have."""
        if os.getpid() != self._pid:
            raise Closed(
                "this process was forked, and the threads and links of this replicated store stay with its parent; "
                "open the store again here"
            )
        if self._closed:
            raise Closed("this replicated store was closed; open it again")
        for name in names:
            if check_name("artifact", name) == NAME:
                raise BadName(f"{NAME!r} is the name of the store's own membership document; choose another")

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
        """Check the identity of all members, which enrols blank ones, before a repair. Raises as `_check`."""
        self._check(*names)
        self._members.ask(lambda id, replica: None)

    def _label(self, member: Member) -> str:
        """Return the text by which the caller listed this member, else its location in the membership."""
        replica = self._members.replicas.by_id.get(member.id)
        if replica is not None and replica.where.startswith(SCHEME) and replica.where in self._given:
            return self._given[replica.where]
        return self._given.get(member.where, member.where)

    @contextlib.contextmanager
    def _call(self, *names: str) -> Iterator[TimeLimit]:
        """Run a read or a write within its time limit, and count it when it has no quorum. Raises Closed, BadName."""
        self._check(*names)
        limit = TimeLimit(self._timeout, self._timeouts, fixed=self._fixed_timeout)
        try:
            yield limit
        except QuorumLost as error:
            if limit.interrupted_transfer:
                error.message = (
                    f"the timeout of {self._timeout:g} s ended this call while a transfer was under way; open the "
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
        """Start the background thread if an earlier program left hints. Without a directory for them there is none."""
        try:
            pending = self._hints.pending()
        except (StorageError, BadConfig) as error:
            if self._state is not None:
                raise
            log.warning("no repairs in the background: %s", error)
            self._background = False
        else:
            if pending:
                self.anti_entropy.wake()

    @cached_property
    def _hints(self) -> Hints:
        """This program's hints, inside the private directory for its state. Raises StorageError, BadConfig."""
        return Hints(private_directory(self._state or cache_home(), f"replicas-{self.view.store}") / "owed")

    def _changes(self, progress: Steps) -> Reconfiguration:
        self._check()
        return Reconfiguration(self._members, self._signer, self._catch_up, progress or (lambda step: None))

    def _renew(self) -> None:
        """After a rebuild, read the stamps again, and give the replica a vote on the next membership again."""
        self._members.expire_identities()
        try:
            self.renew_members()
        except LailaError as error:  # it is repeated after the next rebuild
            log.info("a rebuilt replica has no vote yet", extra={"reason": str(error)})

    def _catch_up(self, view: Configuration) -> None:
        """Bring every name to a write quorum of the next members before they count."""
        report = self._repair.run()
        if missing := report.caught_up(view):
            advice = "When they answer,"
            if report.unknown:
                advice = (
                    "If a member is lost for good and a name is damaged on another one, `laila replicas accept NAME` "
                    "takes the newest version that is left; `laila replicas verify` lists such names. Then"
                )
            raise QuorumLost(
                f"the next replicas could not be brought up to date: {missing}. {advice} {FINISH_OR_UNDO}",
                reasons=report.unreachable,
            )


def _labels(replicas: Sequence[ReplicaPlace]) -> dict[str, str]:
    """Return the text that the caller gave for each replica, by location. Raises BadConfig."""
    if isinstance(replicas, str | bytes | os.PathLike) or not isinstance(replicas, Sequence) or not replicas:
        raise BadConfig(
            "give a list of replicas, such as ['/data/primary', '/data/backup1', '/data/backup2'], not "
            f"{replicas!r}"
        )
    return {
        where_of(place): os.fspath(place) if isinstance(place, str | os.PathLike) else where_of(place)
        for place in replicas
    }
