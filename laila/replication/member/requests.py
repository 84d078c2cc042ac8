"""The requests that a member answers. docs/reference/replica-service.md has their arguments and answers."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from laila.common.keyring import Role
from laila.errors import BadValue, Busy, HistoryCompacted, MixedReplicas, NotFound, NotLeader
from laila.replication import timeouts
from laila.replication.commands import Row, pack
from laila.replication.member import checks
from laila.replication.member.exchange import Superseded
from laila.replication.member.host import Host, Reply, Request
from laila.replication.member.member import Member
from laila.replication.member.status import status_of, view_of
from laila.replication.raft.messages import membership_from_wire
from laila.replication.storage.history import Change
from laila.replication.storage.snapshots import Snapshot
from laila.replication.storage.table import PAGE_BYTES, ROW_OVERHEAD

_OPERATIONS = {
    Role.READ: (
        "view status get scan labelled totals next_change changes download check repair "
        "open_snapshot snapshot_page close_snapshot"
    ),
    Role.WRITE: "write upload spread",
    Role.NODE: "messages fetch value hash scrub skip_to hand_over reconfigure introduce found reset",
}
ROLES = {name: role for role, names in _OPERATIONS.items() for name in names.split()}
"""The least role that may make each request."""


class Requests:
    """Dispatches requests to one member, and holds those that wait for something."""

    def __init__(self, member: Member, host: Host) -> None:
        self._member, self._host, self._raft = member, host, member.raft
        self._machine, self._table = member.machine, member.machine.table
        self._held: list[tuple[Callable[[], bool], float, Callable[[], object]]] = []
        """Conditions, their deadlines, and what to do when either is reached."""
        self._views: list[tuple[Reply, float]] = []
        self._version = self._view_version()

    def handle(self, request: Request, reply: Reply) -> None:
        """Answer a request now or later. Raises a LailaError to refuse it."""
        name, store, *arguments = request
        own = self._member.directory.identity.store
        if name not in ROLES:
            raise BadValue(f"a replica has no operation {name!r}")
        if store and store != own:
            raise MixedReplicas(f"it belongs to another store ({own[:8]})" if own else "it is blank")
        getattr(self, f"_{name}")(reply, *arguments)

    def flush(self) -> None:
        """Answer the held requests whose time has come."""
        now = self._host.now()
        if self._held and self._member.between_transactions:
            held, self._held = self._held, []
            for condition, deadline, then in held:
                if condition() or now >= deadline:
                    then()
                else:
                    self._held.append((condition, deadline, then))
        version, before = self._view_version(), self._version
        if self._views and (version != before or self._views[0][1] <= now):
            view, views = view_of(self._member, self._host, version), self._views
            self._views = [] if version != before else [poll for poll in views if poll[1] > now]
            for reply, _ in views[: len(views) - len(self._views)]:
                reply(view)
        self._version = version

    def _view_version(self) -> tuple[Any, ...]:
        identity, raft = self._member.directory.identity, self._raft
        return (
            identity.member,
            identity.store,
            identity.epoch,
            raft.term,
            raft.leader_id,
            raft.log.membership_index,
        )

    def _when(self, condition: Callable[[], bool], seconds: float, then: Callable[[], object]) -> None:
        self._held.append((condition, self._host.now() + seconds, then))

    def _at_revision(self, reply: Reply, revision: int, then: Callable[[], object]) -> None:
        """Continue when this member's table has reached a revision."""

        def reached() -> bool:
            return self._table.header.revision >= int(revision)

        reached()
        self._when(
            reached, timeouts.ANSWER / 2, lambda: then() if reached() else reply(NotLeader("it is behind"))
        )

    # -- any member --

    def _messages(self, reply: Reply, sender: Sequence[Any], to: str, messages: Sequence[Any]) -> None:
        self._member.exchange.receive(reply, sender, to, messages)

    def _view(self, reply: Reply, known: Sequence[Any] | None) -> None:
        version = self._view_version()
        if known == version == self._version:
            self._views.append((reply, self._host.now() + timeouts.LONG_POLL))
        else:
            reply(view_of(self._member, self._host, version))

    def _status(self, reply: Reply) -> None:
        reply(status_of(self._member, self._host))

    def _download(self, reply: Reply, digest: bytes, offset: int, size: int) -> None:
        self._member.snapshots.renew_all()
        self._member.transfers.download(reply, digest, offset, size)

    def _fetch(self, reply: Reply, digest: bytes, size: int) -> None:
        self._member.transfers.fetch(reply, digest, size)

    def _value(self, reply: Reply, key: bytes, digest: bytes) -> None:
        row = self._table.get(key)
        value = (
            row.value if row is not None and row.digest == digest else self._table.history.value(key, digest)
        )
        reply(NotFound("this member does not have the value") if value is None else value)

    def _snapshot_page(self, reply: Reply, id: bytes, after: bytes) -> None:
        self._host.spawn(partial(self._member.snapshots.get(id).page, bytes(after)), checks.or_fail(reply))

    def _close_snapshot(self, reply: Reply, id: bytes) -> None:
        self._member.snapshots.close(id)
        reply(None)

    def _hash(self, reply: Reply, revision: int) -> None:
        self._at_revision(reply, revision, lambda: reply(self._machine.hashes.get(revision)))

    def _check(self, reply: Reply, key: bytes, revision: int) -> None:
        self._at_revision(reply, revision, partial(checks.check, self._member, self._host, reply, bytes(key)))

    def _repair(self, reply: Reply, key: bytes) -> None:
        self._at_revision(reply, 0, partial(checks.repair, self._member, self._host, reply, bytes(key)))

    def _open_snapshot(self, reply: Reply, revision: int) -> None:
        """This needs no quorum, because the member that asks may be needed for one."""

        def open_snapshot() -> None:
            self._member.housekeeping.commit()
            try:
                reply(self._member.snapshots.add(Snapshot(self._table.path)))
            except Busy as error:
                reply(error)

        self._at_revision(reply, revision, open_snapshot)

    def _scrub(self, reply: Reply, id: bytes, after: bytes) -> None:
        job = partial(checks.scrub_page, self._member.snapshots.get(id), self._member.directory, after)
        self._host.spawn(job, checks.or_fail(reply))

    # -- the leader --

    def _write(self, reply: Reply, transaction: Any, values: Sequence[Any], frees_space: bool) -> None:
        self._member.lead().write(reply, transaction, values, frees_space)

    def _upload(
        self, reply: Reply, id: bytes, digest: bytes, size: int, offset: int, piece: bytes, frees_space: bool
    ) -> None:
        leadership = self._member.lead()
        if not frees_space:
            leadership.require_room(size - offset)
        self._member.transfers.upload(reply, id, digest, size, offset, piece)

    def _spread(self, reply: Reply, digest: bytes, size: int) -> None:
        self._member.transfers.keep(digest)
        self._member.lead().spread(reply, self._member.directory.identity.store, digest, size)

    def _get(self, reply: Reply, keys: Sequence[bytes], values: bool) -> None:
        rows = (self._table.get(key, value=values) for key in _all_bytes(*keys))  # evaluated later
        self._member.lead().read(reply, lambda: _page(rows))

    def _scan(self, reply: Reply, start: bytes, end: bytes) -> None:
        _all_bytes(start, end)
        self._member.lead().read(reply, lambda: _page(self._table.scan(start, end)))

    def _labelled(self, reply: Reply, start: bytes, end: bytes, after_key: bytes) -> None:
        _all_bytes(start, end, after_key)
        self._member.lead().read(reply, lambda: _page(self._table.labelled(start, end, after_key)))

    def _totals(self, reply: Reply) -> None:
        self._member.lead().read(reply, lambda: dict(self._table.header.totals))

    def _next_change(self, reply: Reply, keys: Sequence[bytes], after: int | None) -> None:
        def read() -> Change | str | None:
            rows = {key: self._table.get(key) for key in keys}
            if after is None:
                return next((Change(key, row.revision, row) for key, row in rows.items() if row), None)
            try:
                return self._table.history.next_change(rows, int(after))
            except HistoryCompacted as error:
                return error.message

        _all_bytes(*keys)
        self._member.lead().read(reply, read)

    def _changes(self, reply: Reply, revision: int, wait: bool) -> None:
        leadership, machine, since = self._member.lead(), self._machine, int(revision)
        self._when(
            lambda: machine.last_change > since or self._member.leadership is not leadership,
            timeouts.LONG_POLL if wait else 0.0,
            lambda: reply((self._table.header.revision, machine.changed_since(since))),
        )

    def _skip_to(self, reply: Reply, revision: int) -> None:
        self._member.lead().skip_to(reply, revision)

    def _reconfigure(self, reply: Reply, index: int, members: Sequence[Any]) -> None:
        self._member.lead().reconfigure(reply, index, members)

    def _hand_over(self, reply: Reply) -> None:
        others = {member.id for member in self._raft.log.membership}

        def attempt() -> bool:
            """Return whether there is nothing to wait for. A successor may turn out to have stopped."""
            if self._raft.leader is None:
                return bool(self._raft.leader_id)
            return not self._member.lead().hand_over(others)

        if self._raft.leader is None or attempt():
            reply(None)
        else:
            self._when(attempt, timeouts.ANSWER / 2, lambda: reply(None))

    # -- creating and recovering a store --

    def _introduce(self, reply: Reply, addresses: dict[str, str]) -> None:
        self._member.exchange.routes = dict(addresses)
        reply(None)

    def _found(self, reply: Reply, store: str, epoch: int, members: Sequence[Any], revision: int) -> None:
        """Make this member's log the store's, with these members, which must all have empty logs."""
        directory, membership = self._member.directory, membership_from_wire(members)
        identity = directory.identity
        creates = (
            not self._raft.log.last
            and not identity.epoch
            and store == store_id(member.id for member in membership)
        )
        recovers = store == identity.store and epoch > identity.epoch
        if identity.store not in ("", store) or not (creates or recovers):
            raise MixedReplicas("it belongs to a store already")
        if all(member.id != identity.member for member in membership):
            raise MixedReplicas("its directory has been replaced meanwhile; try again")
        directory.join(store, epoch)
        self._member.exchange.excluded, self._member.exchange.superseded = "", False
        self._raft.found(membership, pack((self._host.wall(), int(revision), None)))
        reply(None)

    def _reset(self, reply: Reply, epoch: int) -> None:
        if not self._member.directory.identity.store or epoch <= self._member.directory.identity.epoch:
            reply(None)
            return
        raise Superseded(epoch)


def store_id(member_ids: Iterable[str]) -> str:
    """Return the id of the store that these blank members form. Programs that create it at once agree on it."""
    return hashlib.sha256(" ".join(sorted(member_ids)).encode()).hexdigest()[:32]


def _all_bytes(*values: bytes) -> tuple[bytes, ...]:
    if not all(type(value) is bytes for value in values):
        raise BadValue("keys and labels are bytes")
    return values


def _page(rows: Iterable[Row | None]) -> tuple[list[Row | None], bool]:
    """Return as many rows as fit into an answer, and whether there may be more."""
    page, size = [], 0
    for row in rows:
        page.append(row)
        size += (
            ROW_OVERHEAD if row is None else ROW_OVERHEAD + len(row.key) + len(row.value or row.label or b"")
        )
        if size >= PAGE_BYTES:
            return page, True
    return page, False
