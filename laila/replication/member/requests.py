"""Answers the requests of `replication.protocol`. docs/internals/replica-service.md describes the answers."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NoReturn

import msgspec

from laila.errors import (
    AccessDenied,
    BadValue,
    Busy,
    HistoryCompacted,
    InvalidRequest,
    MixedReplicas,
    NotFound,
    NotLeader,
    UpgradeRequired,
)
from laila.replication import protocol, timeouts
from laila.replication.addresses import check_member_address
from laila.replication.commands import (
    ABSENT,
    ALLOWED_LEVEL,
    MAX_PART,
    Adjust,
    Change,
    Operation,
    Row,
    allowed_level,
    check_operations,
    decode_part,
    pack,
)
from laila.replication.grants import ReplicaGrants
from laila.replication.member import checks, label_changes
from laila.replication.member.clock import bounded
from laila.replication.member.exchange import Superseded
from laila.replication.member.expiry import Accesses, Scope, scope_of_keys, scope_of_labels, scope_of_range
from laila.replication.member.footprint import Footprint
from laila.replication.member.host import Host, Reply
from laila.replication.member.member import Member
from laila.replication.member.retention import SNAPSHOT, WRITE, ValueLease
from laila.replication.member.status import creation_refusal, status_of, view_of
from laila.replication.member.tasks import Task
from laila.replication.member.turns import Turns
from laila.replication.storage import measures
from laila.replication.storage.snapshots import Snapshot, snapshot_ended
from laila.replication.storage.table import Reader, Rows, TableDamaged
from laila.replication.storage.values import Values, read_part
from laila.trust.keyring import Role
from laila.version import LEVEL, full_version

# Each limit is for one role, so that readers can starve neither writers nor members.
MAX_TASKS = 64
"""The most requests that use the disk or other members at once."""
MAX_POLLS = 10_000
MAX_SNAPSHOTS = 32
_POLLS = protocol.Changes, protocol.AwaitRow, protocol.AwaitLabels, protocol.GetForUpdate, protocol.NextChange
_TRANSFERS = protocol.Upload, protocol.Adopt, protocol.Fetch, protocol.Pull, protocol.Inspect
"""The requests that a member refuses while its disk hangs. Each would leave a thread behind that waits for it."""
_FEW_KEYS = 2
"""The most keys that are read at once. A larger read is a task, since it may take long and have a large answer."""
_PROGRESS = 10 * timeouts.TICK
"""The seconds after which a request for long work is answered with its progress."""


class Requests:
    """Dispatches requests to one member. A handler answers through `reply`, or returns a task whose result does."""

    def __init__(self, member: Member, host: Host) -> None:
        self._member = member
        self._host = host
        self._raft = member.raft
        self._machine = member.machine
        self._table = member.machine.table
        self._tasks = member.tasks
        self._retention = member.retention
        self._transfers = member.transfers
        self._turns = Turns(self._table, self._tasks, host)
        kinds: tuple[type[protocol.Request], ...] = (*protocol.REQUESTS, protocol.Adopt)
        self._handlers = {kind: getattr(self, f"_{kind.__struct_config__.tag}") for kind in kinds}
        self._role = Role.NODE
        """The role of the current request."""
        self._grants: ReplicaGrants | None = None
        """Those of its caller, if that has a named credential."""
        self._running = Counter[tuple[Role, bool]]()
        self._is_reading = False
        self._gave_way_at = -math.inf
        self._views: list[tuple[Reply, float]] = []
        self._version = self._view_version()

    def handle(
        self, request: protocol.Request, reply: Reply, role: Role, grants: ReplicaGrants | None = None
    ) -> None:
        """Answer a request now or later. Raises a LailaError to refuse it."""
        own = self._member.directory.identity.store
        self._role = role
        self._grants = grants
        if request.store and request.store != own:
            raise MixedReplicas(f"it belongs to another store ({own[:8]})" if own else "it is blank")
        if type(request) in _TRANSFERS and self._member.disk.hangs:
            raise NotLeader(f"the disk of {self._member.directory.root} does not respond")
        if request.required_level() > self._table.header.level:
            self._take_level(request.required_level())
        task = self._handlers[type(request)](reply, request)
        if task is not None:
            self._start(task, reply, (role, type(request) in _POLLS))

    def _take_level(self, level: int) -> NoReturn:
        """Refuse a request that needs a higher level. A new store takes that level, and the client tries again."""
        if allowed_level(self._table.get(ALLOWED_LEVEL)) < level:
            raise UpgradeRequired(
                f"this request needs the compatibility level {level}, and the store has {self._table.header.level}; "
                f"once all members run laila {full_version()}, as this one does, run `laila replicas finish-upgrade`"
            )
        self._member.lead().adjust(lambda outcome: None, Adjust(level=level))
        raise NotLeader(f"the store is rising to the compatibility level {level}", executed="no")

    def flush(self) -> None:
        """Answer the requests for the view whose time has come."""
        version = self._view_version()
        before = self._version
        if self._views and (version != before or self._views[0][1] <= self._host.now()):
            now = self._host.now()
            view = view_of(self._member, self._host, version)
            views = self._views
            self._views = [] if version != before else [poll for poll in views if poll[1] > now]
            for reply, _ in views[: len(views) - len(self._views)]:
                reply(view)
        self._version = version

    def _start(self, task: Task[Any], reply: Reply, kind: tuple[Role, bool]) -> None:
        def ended(outcome: Any) -> None:
            self._running[kind] -= 1
            reply(outcome)

        role, is_poll = kind
        if self._running[kind] >= (MAX_POLLS if is_poll or role is Role.NODE else MAX_TASKS):
            task.close()
            raise Busy("this member is serving too many requests; try again in a moment")
        self._running[kind] += 1
        self._tasks.start(task, ended)

    def _view_version(self) -> tuple[Any, ...]:
        identity = self._member.directory.identity
        raft = self._raft
        return (
            identity.member,
            identity.store,
            identity.epoch,
            raft.term,
            raft.leader_id,
            raft.log.membership_index,
        )

    async def _reach(self, revision: int) -> None:
        """Continue when this member's table has reached a revision. Raises NotLeader."""
        if not await self._tasks.until(lambda: self._table.header.revision >= revision, timeouts.ANSWER / 2):
            raise NotLeader("it is behind")

    # -- any member --

    def _messages(self, reply: Reply, request: protocol.Deliver) -> None:
        self._member.exchange.receive(reply, request)

    def _view(self, reply: Reply, request: protocol.View) -> None:
        version = self._view_version()
        if request.known != version or version != self._version:
            reply(view_of(self._member, self._host, version))
        elif len(self._views) >= MAX_POLLS:  # the oldest one only has to ask again
            self._views.pop(0)[0](view_of(self._member, self._host, version))
            self._view(reply, request)
        else:
            self._views.append((reply, self._host.now() + timeouts.LONG_POLL))

    def _status(self, reply: Reply, request: protocol.GetStatus) -> None:
        self._member.disk.refresh(lambda: reply(status_of(self._member, self._host)))

    def _intent(self, reply: Reply, request: protocol.Intent) -> None:
        raise BadValue("only a node has an intent")

    def _download(self, reply: Reply, request: protocol.Download) -> Task[protocol.Pieces]:
        return self._transfers.download(request)

    def _pull(self, reply: Reply, request: protocol.Pull) -> Task[Any]:
        return self._transfers.serve(request)

    def _inspect(self, reply: Reply, request: protocol.Inspect) -> Task[bool]:
        return self._transfers.inspect(request.digest, request.size)

    async def _fetch(self, reply: Reply, request: protocol.Fetch) -> bool | int:
        """Return True when this member has the values, or after a while a measure of its progress."""

        async def fetch() -> bool:
            shortfall = await self._transfers.fetch(lease, values, self._member.sources())
            if shortfall.values:
                raise shortfall.error()
            return True

        lease = self._retention.lease(WRITE, request.lease)
        values = dict(request.values)
        if lease.outcome is None:  # at once, since the leader expects this member's next answer to include it
            inode = self._member.directory.values.inode
            self._transfers.reserve(
                lease, {digest: size for digest, size in request.values if not inode(digest)}
            )
            self._member.exchange.free_bytes = self._member.housekeeping.free_bytes
        await self._in_background(lease, fetch)
        return values.keys() <= lease.verified.keys() or lease.progress

    async def _adopt(self, reply: Reply, request: protocol.Adopt) -> None:
        if self._member.leadership is not None:
            self._reserve(request.lease, dict(request.values.keys()), frees_space=request.frees_space)
        elif request.if_leading:
            return
        lease = self._retention.lease(WRITE, request.lease)
        if lease.outcome is None:
            lease.outcome = False  # a `Fetch` waits for this, and then pulls only what is still lacking
            try:
                for (digest, size), pieces in request.values.items():
                    await self._transfers.adopt(lease, digest, size, pieces)
            finally:
                lease.outcome = None

    def _release(self, reply: Reply, request: protocol.Release) -> None:
        self._retention.end(WRITE, request.lease)
        if self._member.leadership is not None and not request.from_leader:
            self._member.leadership.admission.release(request.lease)
        reply(None)

    def _value(self, reply: Reply, request: protocol.GetValue) -> None:
        key = request.key
        digest = request.digest
        row = self._table.get(key)
        value = (
            row.value if row is not None and row.digest == digest else self._table.history.value(key, digest)
        )
        reply(NotFound("this member does not have the value") if value is None else value)

    async def _hash(self, reply: Reply, request: protocol.GetHash) -> int | None:
        await self._reach(request.revision)
        return self._member.agreement.hash_at(request.revision - self._table.header.offset)

    async def _check(self, reply: Reply, request: protocol.Check) -> tuple[Row | None, str]:
        await self._reach(request.revision)
        row, damage = await checks.check(self._member, request.key)
        return row and row._replace(value=None), damage

    async def _repair(self, reply: Reply, request: protocol.Repair) -> str:
        damage = await checks.repair(self._member, request.key)
        if request.digest is not None:
            await checks.repair_replaced(self._member, request.digest)
        return damage

    def _scrub(self, reply: Reply, request: protocol.Scrub) -> Task[Any]:
        return checks.scrub(self._member, request.after)

    def _rebuild(self, reply: Reply, request: protocol.Rebuild) -> None:
        reply(None)
        if request.member == self._raft.id and self._member.directory.identity.store:
            raise TableDamaged("it differs from that of a majority")

    async def _in_background(self, lease: ValueLease, work: Callable[[], Task[bool]]) -> bool:
        """Begin work for a lease unless it is running, and wait a while. Return whether it has ended, or raise."""
        if lease.outcome is None:
            lease.outcome = False
            self._tasks.start(work(), partial(setattr, lease, "outcome"))
        await self._tasks.until(lambda: lease.outcome is not False, _PROGRESS)
        outcome = lease.outcome
        if outcome is not False:
            lease.outcome = None
        if isinstance(outcome, Exception):
            raise outcome
        return bool(outcome)

    # -- snapshots --

    def _open_snapshot(self, reply: Reply, request: protocol.OpenSnapshot) -> Task[Any]:
        # With their ids, a client could have the writes of others acknowledged without running.
        if request.with_sessions and self._role is not Role.NODE:
            raise AccessDenied("only a member may read the sessions; that needs the secret")
        return self._new_snapshot(request, self._role)

    async def _new_snapshot(self, request: protocol.OpenSnapshot, role: Role) -> tuple[bytes, Any, Any]:
        """Open a snapshot. This needs no quorum, because the member that asks may be needed for one."""
        await self._reach(request.revision)
        leases = [lease for lease in self._retention.snapshots if lease.owner == role]
        if len(leases) >= MAX_SNAPSHOTS:
            idlest = min(leases, key=lambda lease: lease.renewed)
            if self._host.now() - idlest.renewed < timeouts.ANSWER:
                raise Busy(
                    f"{MAX_SNAPSHOTS} backups or long reads are using this member already; try again later"
                )
            self._retention.end(*idlest.key)
        self._member.housekeeping.commit()
        lease = self._retention.lease(SNAPSHOT, id := os.urandom(16))
        lease.snapshot = Snapshot(self._table.path)
        lease.owner = role
        self._retention.snapshots.append(lease)
        header = lease.snapshot.header
        summary = {"revision": header.revision, "totals": header.totals}
        if not request.with_sessions:  # a client may be too old for the stored format of the header
            return id, summary, ()
        return id, summary | {"header": header.pack()}, lease.snapshot.read(Reader.sessions)

    def _snapshot(self, id: bytes) -> tuple[ValueLease, Snapshot]:
        lease = self._retention.renew(SNAPSHOT, id)
        if lease is None or lease.snapshot is None:
            raise snapshot_ended()
        return lease, lease.snapshot

    async def _read_snapshot(self, id: bytes, read: Callable[[Snapshot], Any]) -> Any:
        """Read from a snapshot in a job.

        Only one job reads at a time. Many would compete for the GIL with the member's heartbeats.
        """
        self._snapshot(id)
        await self._tasks.until(lambda: not self._is_reading, math.inf)
        _, snapshot = self._snapshot(id)
        self._is_reading = True
        try:
            return await self._tasks.run(partial(read, snapshot))
        finally:
            self._is_reading = False

    def _snapshot_page(self, reply: Reply, request: protocol.SnapshotPage) -> Task[Any]:
        id = protocol.history_id(request.snapshot)  # the function is its own inverse
        if self._retention.renew(SNAPSHOT, id) is not None:
            after = int.from_bytes(request.after[:7])
            return self._read_snapshot(id, lambda snapshot: snapshot.history_page(after))
        return self._read_snapshot(request.snapshot, lambda snapshot: snapshot.page(request.after))

    async def _verify(self, reply: Reply, request: protocol.Verify) -> bool:
        """Return whether the whole table has been verified. Damage closes the member."""

        async def verify() -> bool:
            await self._tasks.run(snapshot.verify)
            return True

        lease, snapshot = self._snapshot(request.snapshot)
        return await self._in_background(lease, verify)

    def _close_snapshot(self, reply: Reply, request: protocol.CloseSnapshot) -> None:
        self._retention.end(SNAPSHOT, request.snapshot)
        reply(None)

    # -- the leader --

    def _write(self, reply: Reply, request: protocol.Write) -> Task[None] | None:
        leadership = self._member.lead()
        if request.transaction.parts:
            leadership.require_values(request)
            return self._write_parts(request, self._grants)
        leadership.write(reply, request, Footprint.of(request.transaction.operations))
        return None

    async def _write_parts(self, request: protocol.Write, grants: ReplicaGrants | None) -> Any:
        footprint = Footprint()
        accesses = Accesses()
        damaged = await self._tasks.run(
            partial(_check_parts, self._member.directory.values, request, footprint, accesses, grants)
        )
        if damaged is not None:
            await self._transfers.inspect(damaged, dict(request.values)[damaged])
            raise NotFound("a part of the transaction is no longer here; send it again")
        return await self._tasks.answer_of(
            lambda reply: self._member.lead().write(reply, request, footprint, accesses)
        )

    async def _upload(self, reply: Reply, request: protocol.Upload) -> bool:
        self._reserve(request.lease, {request.digest: request.size}, frees_space=request.frees_space)
        lease = self._retention.lease(WRITE, request.lease)
        try:
            return await self._transfers.upload(request)
        except OSError:
            if lease.has_ended:  # which has removed its file
                raise NotFound("the upload was interrupted; send the value again") from None
            self._give_way()
            raise

    def _give_way(self) -> None:
        """Have another member lead, because this one's disk has failed. Raises NotLeader unless that is of no use.

        If it leads again so soon, the other disks fail too, and the client must hear of it.
        """
        leadership = self._member.lead()
        if (
            leadership.leader.successor is None
            and self._host.now() - self._gave_way_at > timeouts.NO_PROGRESS
        ):
            self._gave_way_at = self._host.now()
            leadership.hand_over(set(leadership.leader.followers))
        if leadership.leader.successor is not None:
            raise NotLeader("this member's disk has failed, so it hands over")

    def _reserve(self, token: bytes, values: dict[bytes, int], *, frees_space: bool) -> None:
        """Give a writer the space for those of its values that have none yet, on the disks of a quorum."""
        admission = self._member.lead().admission
        housekeeping = self._member.housekeeping
        lease = self._retention.renew(WRITE, token)
        if lease and lease.unwritten and housekeeping.free_bytes_with_reserve < 0:
            self._retention.end(
                WRITE, token
            )  # another program has taken its free space, so it must apply again
            lease = None
        if lease is not None:
            values = {
                digest: size
                for digest, size in values.items()
                if digest not in lease.reserved and digest not in lease.verified
            }
        if values:
            self._member.exchange.free_bytes = housekeeping.free_bytes
            admission.require_space(sum(values.values()), frees_space=frees_space, lease=lease)
            self._retention.reservations.add(self._retention.lease(WRITE, token), values)
            self._member.exchange.free_bytes = housekeeping.free_bytes

    def _spread(self, reply: Reply, request: protocol.Spread) -> Task[Any]:
        return self._spread_values(request, self._grants)

    async def _spread_values(self, request: protocol.Spread, grants: ReplicaGrants | None) -> Any:
        """Return the digests that the leader lacks, or else what `Leadership.spread` answers."""
        self._member.lead()
        lease = self._retention.lease(WRITE, request.lease)
        values = dict(request.values)
        unseen = {}
        if grants is not None:  # its caller must upload these, even if they are here
            unseen = {
                digest: size
                for digest, size in values.items()
                if digest not in lease.verified and not grants.has_seen(digest)
            }
        others = {digest: size for digest, size in values.items() if digest not in unseen}
        if lacking := unseen | await self._transfers.verify(lease, others):
            if not lease.verified.keys().isdisjoint(lacking):
                raise BadValue("a large value has another size than the one that was given")
            self._reserve(request.lease, lacking, frees_space=request.frees_space)
            return tuple(lacking)
        outcome = await self._tasks.answer_of(lambda reply: self._member.lead().spread(reply, request))
        if outcome is True:
            lease.spread.update(item for item in values.items() if item[0] in lease.verified)
        return outcome

    def _get(self, reply: Reply, request: protocol.Get) -> Task[Any] | None:
        def rows(table: Reader) -> Rows:
            return table.page_of_keys(request.keys, values=request.values)

        scope = scope_of_keys(request.keys)
        if request.snapshot or len(request.keys) > _FEW_KEYS:
            return self._read(request.snapshot, scope, rows)
        self._member.lead().read(reply, scope, lambda: rows(self._table))
        return None

    async def _get_for_update(self, reply: Reply, request: protocol.GetForUpdate) -> tuple[int, Row | None]:
        def first_present() -> bytes:
            if request.otherwise is None or self._table.get(request.key, value=False) is not None:
                return request.key
            return request.otherwise

        scope = scope_of_keys([request.key, *filter(None, [request.otherwise])])
        _, key = await self._tasks.answer_of(
            lambda reply: self._member.lead().read(reply, scope, first_present)
        )
        await self._turns.take(key, request.session, request.seconds)
        return self._table.header.revision, self._table.get(key)

    def _scan(self, reply: Reply, request: protocol.Scan) -> Task[Any]:
        scope = scope_of_range(self._table, request.start, request.end)
        return self._read(
            request.snapshot, scope, lambda table: table.page_of_range(request.start, request.end)
        )

    def _labelled(self, reply: Reply, request: protocol.Labelled) -> Task[Any]:
        bounds = request.start, request.end, request.after_key

        def rows(table: Reader) -> Rows:
            return table.page_of_labels(*bounds, values=request.values, limit=request.limit)

        return self._read(request.snapshot, scope_of_labels(self._table, *bounds), rows)

    async def _read(self, id: bytes, scope: Scope, rows: Callable[[Reader], Rows]) -> Any:
        """Return the revision and a page of the current table, or of a snapshot.

        The scope reaches beyond the page, so a snapshot that the client opens for the rest has no due rows in it.
        """
        if id:
            return await self._read_snapshot(
                id,
                lambda snapshot: (snapshot.header.revision, snapshot.read(rows)),
            )
        await self._tasks.answer_of(lambda reply: self._member.lead().read(reply, scope, lambda: None))
        await self._tasks.between_transactions()
        return self._table.header.revision, rows(self._table)

    def _barrier(self, reply: Reply, request: protocol.Barrier) -> None:
        self._member.lead().read(reply, scope_of_keys(request.keys), lambda: None)

    def _totals(self, reply: Reply, request: protocol.Totals) -> None:
        self._member.lead().read(reply, None, lambda: dict(self._table.header.totals))

    def _directories(self, reply: Reply, request: protocol.Directories) -> Task[Any]:
        def read(table: Reader) -> Rows:
            return measures.directories(table, request.start, request.end, of_labels=request.of_labels)

        return self._read(b"", (), read)

    def _measure(self, reply: Reply, request: protocol.Measure) -> Task[Any]:
        measure = partial(measures.measure, request=request)
        return self._read_snapshot(request.snapshot, lambda snapshot: snapshot.read(measure))

    async def _next_change(self, reply: Reply, request: protocol.NextChange) -> Any:
        def read() -> Change | str | None:
            rows = {key: self._table.get(key) for key in request.keys}
            if request.after is None:
                return next((Change(key, row.revision, row) for key, row in rows.items() if row), None)
            try:
                if not self._table.history.has_version(rows, request.after):
                    self._table.header.require_in_history(request.after)
                return self._table.history.next_change(rows, request.after)
            except HistoryCompacted as error:
                return error.message

        # A change after a given one is committed. Only the answer that there is none needs a quorum's word.
        if request.after is not None and await self._is_up_to_date() and isinstance(change := read(), Change):
            return self._table.header.revision, change
        scope = scope_of_keys(request.keys)
        return await self._tasks.answer_of(lambda reply: self._member.lead().read(reply, scope, read))

    async def _changes(self, reply: Reply, request: protocol.Changes) -> tuple[int, list[bytes] | None]:
        leadership = self._member.lead()
        machine = self._machine
        since = request.revision
        await self._tasks.until(
            lambda: machine.last_change > since or self._member.leadership is not leadership,
            timeouts.LONG_POLL if request.wait else 0.0,
        )
        return self._table.header.revision, machine.changed_since(since)

    async def _await_row(self, reply: Reply, request: protocol.AwaitRow) -> bool:
        """Return whether the row has another revision. The usual wait needs no word with the other members."""
        checked = 0

        def differs() -> bool:
            row = self._table.get(request.key, value=False)
            return (ABSENT if row is None else row.revision) != request.revision

        def is_over() -> bool:
            nonlocal checked
            if self._member.leadership is not leadership:
                return True
            if self._machine.last_change <= checked:
                return False
            keys = self._machine.changed_since(checked)
            checked = self._machine.last_change
            return (keys is None or request.key in keys) and differs()

        leadership = self._member.lead()
        await self._tasks.between_transactions()
        if differs():  # a leader that is new or deposed may lack the write that the caller has seen
            scope = scope_of_keys([request.key])
            await self._tasks.answer_of(lambda reply: self._member.lead().read(reply, scope, lambda: None))
            await self._tasks.between_transactions()
        checked = self._table.header.revision
        if not differs():
            await self._tasks.until(is_over, min(request.seconds, timeouts.LONG_POLL))
        return differs()

    async def _label_changes(self, reply: Reply, request: protocol.LabelChanges) -> tuple[int, Any]:
        if request.since is not None and await self._is_up_to_date():
            page = label_changes.next_page(self._machine, request)
            # These changes are committed and in order. Only the answer that there are none needs a quorum's word.
            if isinstance(page, tuple) and page[0]:
                return self._table.header.revision, page
        # What exists must not include rows that are due. A later expiry is a change like any other.
        scope = scope_of_labels(self._table, request.start, request.end) if request.since is None else ()
        await self._tasks.answer_of(lambda reply: self._member.lead().read(reply, scope, lambda: None))
        await self._tasks.between_transactions()
        return self._table.header.revision, label_changes.next_page(self._machine, request)

    async def _is_up_to_date(self) -> bool:
        """Whether this leader has applied all that earlier ones have committed. Raises NotLeader.

        Until then, a client that has seen a later revision would take its answer for a sign of a rollback.
        """
        await self._tasks.between_transactions()
        self._member.lead()
        return self._table.header.applied.term == self._raft.term

    async def _await_labels(self, reply: Reply, request: protocol.AwaitLabels) -> bool:
        checked = request.since

        def is_due() -> bool:
            nonlocal checked
            if self._member.leadership is not leadership:
                return True
            if self._table.header.revision > request.since + protocol.MAX_WATCH_LAG:
                return True
            if self._machine.last_change <= checked:
                return False
            keys = self._machine.changed_since(checked, (request.start, request.end))
            checked = self._machine.last_change
            return keys != []

        leadership = self._member.lead()
        return await self._tasks.until(is_due, min(request.seconds, timeouts.LONG_POLL))

    def _skip_to(self, reply: Reply, request: protocol.SkipTo) -> None:
        self._member.lead().adjust(reply, Adjust(request.revision, begins_history=request.begins_history))

    def _raise_level(self, reply: Reply, request: protocol.RaiseLevel) -> None:
        self._member.lead().adjust(reply, Adjust(level=request.level))

    def _reconfigure(self, reply: Reply, request: protocol.Reconfigure) -> None:
        self._check_addresses(member.address for member in request.members)
        self._member.lead().reconfigure(reply, request.index, request.members)

    async def _hand_over(self, reply: Reply, request: protocol.HandOver) -> None:
        others = {member.id for member in self._raft.log.membership}

        def attempt() -> bool:
            """Return whether there is nothing to wait for. A successor may turn out to have stopped."""
            if self._raft.leader is None:
                return bool(self._raft.leader_id)
            return self._raft.leader.is_voter and not self._member.lead().hand_over(others)

        if self._raft.leader is not None and not attempt():
            await self._tasks.until(attempt, timeouts.ANSWER / 2)

    # -- creating and recovering a store --

    def _introduce(self, reply: Reply, request: protocol.Introduce) -> None:
        self._check_addresses(request.addresses.values())
        self._member.exchange.routes = request.addresses
        reply(None)

    def _found(self, reply: Reply, request: protocol.Found) -> None:
        """Make this member's log the store's, with these members, which must all have empty logs."""
        directory = self._member.directory
        identity = self._member.directory.identity
        store = request.founded
        epoch = request.epoch
        membership = request.members
        self._check_addresses(member.address for member in membership)
        creates = (
            not self._raft.log.last
            and not identity.epoch
            and store == protocol.store_id(one.id for one in membership)
        )
        recovers = store == identity.store != "" and epoch > identity.epoch
        if identity.store not in ("", store) or not (creates or recovers):
            raise MixedReplicas("it belongs to a store already")
        if all(member.id != identity.member for member in membership):
            raise MixedReplicas("its directory has been replaced meanwhile; try again")
        if creates and (refusal := creation_refusal(self._member, self._host)[0]):
            raise MixedReplicas(f"no new store is created here, because {refusal}")
        directory.join(store, epoch)
        self._member.exchange.excluded = ""
        self._member.exchange.superseded = False
        error = 0.0 if request.time is None else self._host.wall() - request.time
        adjust = Adjust(
            request.revision, bounded(error), begins_history=True, level=min(request.level, LEVEL)
        )
        self._raft.found(membership, pack(adjust))
        reply(None)

    def _reset(self, reply: Reply, request: protocol.Reset) -> None:
        identity = self._member.directory.identity
        if identity.store and request.epoch > identity.epoch:
            raise Superseded(request.epoch)
        reply(None)

    def _check_addresses(self, addresses: Iterable[str]) -> None:
        for address in addresses:
            check_member_address(address, node=bool(self._host.node))


def _check_parts(
    values: Values,
    request: protocol.Write,
    footprint: Footprint,
    accesses: Accesses,
    grants: ReplicaGrants | None,
) -> bytes | None:
    """In a job: check and measure a transaction's parts. Return the digest of a damaged one. Raises BadValue."""
    sizes = dict(request.values)
    damaged = list[bytes]()

    def operations() -> Iterator[Operation]:
        for digest in request.transaction.parts:
            if sizes[digest] > MAX_PART:
                raise BadValue(f"a part of a transaction has at most {MAX_PART:,} bytes")
            if (data := read_part(values, digest)) is None:
                damaged.append(digest)
                return
            try:
                part = decode_part(data)
            except msgspec.DecodeError as error:
                raise InvalidRequest.to(
                    "a replica", f"in a part of its transaction, {error!s:.200}"
                ) from None
            if grants is not None:
                grants.check_operations(part)
            for operation in part:
                footprint.add(operation)
                accesses.add(operation)
                yield operation

    check_operations(operations(), sizes)
    return damaged[0] if damaged else None
