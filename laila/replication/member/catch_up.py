"""How a member gets what it lacks: the values of the next entries, a snapshot, and the values that it has lost.

A member stores an entry only when it has verified the entry's values, so a committed entry has them on a majority. The
one exception is a value that the leader has lost and no other member offers: waiting for it would stop the store.
"""

from __future__ import annotations

import contextlib
import errno
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from blake3 import blake3
from msgspec.structs import replace

from laila.errors import Corrupt, NotFound, StorageError
from laila.replication import protocol, timeouts
from laila.replication.commands import Row, transaction_in
from laila.replication.member.host import Host
from laila.replication.member.retention import OWN, WRITE, Retention, ValueLease
from laila.replication.member.tasks import Task, Tasks
from laila.replication.member.transfers import Shortfall, Transfers
from laila.replication.raft.core import Raft
from laila.replication.raft.messages import AppendRequest, LogEntry
from laila.replication.storage.directory import Directory
from laila.replication.storage.history import HistoryPage
from laila.replication.storage.snapshots import Page, SnapshotWriter
from laila.replication.storage.table import Header, TableDamaged, TableFile, disk_errors

# The kinds of task.
_LOG = "log"
_SNAPSHOT = "snapshot"
_REPAIR = "repair"


class CatchUp:
    """Fetches what one member lacks.

    `sources` returns the others' addresses, the leader's first. `install` takes a complete snapshot.

    Attributes:
        problem: Why the last attempt to catch up has failed, or "".
        stuck: Whether that is because the disk is full.
        unobtainable: The missing values that no member which answers has.
    """

    def __init__(
        self,
        raft: Raft,
        directory: Directory,
        table: TableFile,
        parts: tuple[Retention, Transfers, Tasks, Host],
        sources: Callable[[], list[str]],
        install: Callable[[SnapshotWriter], None],
    ) -> None:
        self._raft = raft
        self._directory = directory
        self._table = table
        self._retention, self._transfers, self._tasks, self._host = parts
        self._sources = sources
        self._install = install
        self.problem = ""
        self.stuck = False
        self.unobtainable: set[bytes] = set()
        self._running: set[str] = set()
        self._due = dict.fromkeys((_LOG, _SNAPSHOT, _REPAIR), -math.inf)
        """The monotonic time before which each kind of task is not begun again."""
        self._fetched_ahead = False
        self._copying: tuple[str, bytes] | None = None
        """The address and the id of the snapshot that is being copied."""
        self._renewed_at = -math.inf
        self._lost: dict[bytes, int] = {}
        """The values of the next entries that the leader has lost, each with that leader's term."""

    def admit(self, request: AppendRequest) -> AppendRequest:
        """Cut off an append before the first entry whose values are not all verified, and fetch those."""
        log = self._raft.log
        first = request.previous_index + 1
        if request.term < self._raft.term or log.term(request.previous_index) != request.previous_term:
            return request  # Raft refuses it
        admitted = len(request.entries)
        wanted: dict[bytes, int] = {}
        for offset, entry in enumerate(request.entries):
            if entry.values and log.term(first + offset) != entry.term:
                lacking, arriving = self._lacking(entry, request.term)
                if lacking:
                    admitted = min(admitted, offset)
                if not arriving:
                    wanted |= lacking
        if admitted == len(request.entries):
            self.problem = ""
            self.stuck = False
            if self._fetched_ahead and _LOG not in self._running:  # the log names the values from now on
                self._retention.end(OWN, _LOG)
                self._fetched_ahead = False
            return request
        if wanted and _SNAPSHOT not in self._running:
            self._begin(_LOG, partial(self._fetch_for_log, wanted, request.term))
        return replace(request, entries=request.entries[:admitted])

    def stored(self, entries: Sequence[LogEntry]) -> None:
        """Note entries that are in the log now, which keeps their values from here on."""
        lease = None
        for entry in entries:
            for digest, size in entry.values:
                self._retention.release([digest])
                if self._lost.pop(digest, None) is not None:
                    self._retention.lose(digest, size, 0)
                if lease := lease or self._retention.renew(OWN, _LOG):
                    lease.values.pop(digest, None)
                    lease.verified.pop(digest, None)

    def tick(self) -> None:
        if self._copying and self._host.now() - self._renewed_at > timeouts.ANSWER / 2:
            # Verifying the values that are here already takes long, and sends no request.
            source, snapshot = self._copying
            self._renewed_at = self._host.now()
            self._host.send(
                source, protocol.Pull(self._directory.identity.store, (), snapshot), lambda _: None
            )
        if self._retention.missing:
            self._begin(_REPAIR, self._repair)
        else:
            self.unobtainable.clear()

    def request_snapshot(self) -> None:
        """Begin to copy a snapshot of the leader.

        A member without space for the next entry asks for one too, because later entries may free that space.
        """
        if (self._raft.needs_snapshot or self.stuck) and self._raft.leader_id and self._raft.leader is None:
            self._begin(_SNAPSHOT, self._receive_snapshot)

    def _lacking(self, entry: LogEntry, term: int) -> tuple[dict[bytes, int], bool]:
        """Return the values that an entry waits for, and whether its writer's lease is fetching them already."""
        transaction = transaction_in(entry.data)
        parts, token = (transaction.parts, transaction.lease) if transaction else ((), b"")
        writer = self._retention.renew(WRITE, token)
        own = self._retention.renew(OWN, _LOG)
        lacking = {
            digest: size
            for digest, size in entry.values
            if not (own and digest in own.verified)
            and not (writer and digest in writer.verified)
            and (self._lost.get(digest) != term or digest in parts)
        }
        return lacking, bool(writer and writer.workers)

    def _begin(self, kind: str, work: Callable[[], Task[SnapshotWriter | None]]) -> None:
        """Start a task, unless one of its kind is running or has just failed."""

        def ended(outcome: SnapshotWriter | Exception | None) -> None:
            self._running.remove(kind)
            if kind != _REPAIR:
                self.stuck = _is_full(outcome) or (self.stuck and kind == _SNAPSHOT)
                if isinstance(outcome, Exception):
                    self.problem = str(outcome)
                elif not self.stuck:
                    self.problem = ""
            if kind == _SNAPSHOT and self.stuck:
                self._due[kind] = self._host.now() + timeouts.ANSWER
            elif kind != _LOG or outcome is not None:
                self._due[kind] = self._host.now() + timeouts.RETRY
            if isinstance(outcome, SnapshotWriter):
                self._install(outcome)

        if kind not in self._running and self._host.now() >= self._due[kind]:
            self._running.add(kind)
            self._tasks.start(work(), ended)

    async def _fetch_for_log(self, values: dict[bytes, int], term: int) -> None:
        await self._tasks.between_transactions()  # until Raft has seen the append, and knows its leader
        if self._raft.term != term or not self._raft.leader_id:
            return
        self._directory.values.reuse(values)
        self._fetched_ahead = True
        shortfall = await self._transfers.fetch(self._retention.lease(OWN, _LOG), values, self._sources())
        self._lost |= dict.fromkeys(shortfall.lost, term)
        if shortfall.values.keys() - shortfall.lost:
            raise shortfall.error()

    async def _repair(self) -> None:
        lease = self._retention.lease(OWN, _REPAIR)
        try:
            shortfall = await self._transfers.fetch(lease, dict(self._retention.missing), self._sources())
        except OSError:
            shortfall = Shortfall(dict(self._retention.missing))
        finally:
            self._retention.end(*lease.key)
        self.unobtainable = set(shortfall.values)
        log = self._raft.log
        for entry in log.slice(self._table.header.applied.position + 1):
            transaction = transaction_in(entry.data) if entry.values else None
            if transaction and self.unobtainable.intersection(transaction.parts):  # like a damaged entry
                raise TableDamaged("a part of a transaction in its log is lost")

    async def _receive_snapshot(self) -> SnapshotWriter | None:
        """Copy a snapshot of the leader with its large values, unless that has nothing new."""
        sources = self._sources()
        store = self._directory.identity.store
        self._raft.needs_snapshot = False
        id, summary, sessions = await self._tasks.ask(sources[0], protocol.OpenSnapshot(store, 0, True))
        header = Header.unpack(summary["header"])
        lease = self._retention.lease(OWN, id)
        self._copying = sources[0], id
        try:
            if header.applied.position <= self._raft.log.commit:
                return None
            if self.stuck:
                self._transfers.require_space(header.size - self._table.header.size)
            with self._retention.working_for(lease, {}):
                return await self._copy(header, sessions, lease, sources, id)
        except OSError:
            self._retention.end(OWN, id)  # after another error, the next attempt uses its values
            raise
        finally:
            self._copying = None
            self._host.send(sources[0], protocol.CloseSnapshot(store, id), lambda _: None)

    async def _copy(
        self, header: Header, sessions: Any, lease: ValueLease, sources: list[str], id: bytes
    ) -> SnapshotWriter:
        store = self._directory.identity.store
        after = b""
        self._transfers.received = 0
        with disk_errors():
            writer = SnapshotWriter(self._directory.values.temporary(), header, sessions)
        try:
            while page := await self._tasks.ask(sources[0], protocol.SnapshotPage(store, id, after)):
                size = sum(len(fields[0]) + len(fields[8] or b"") for fields in page)
                self._transfers.require_space(size)
                await self._tasks.run(partial(writer.add, await self._completed(page, lease, sources, id)))
                after = page[-1][0]
                self._transfers.received += size
            history_end = await self._copy_history(writer, lease, sources, id)
            await self._tasks.run(partial(writer.finish, history_end))
            await self._tasks.between_transactions()
        except BaseException:
            writer.discard()
            raise
        return writer

    async def _copy_history(
        self, writer: SnapshotWriter, lease: ValueLease, sources: list[str], snapshot: bytes
    ) -> HistoryPage | None:
        """Copy the replaced versions, so that watchers can go on here. Return the last page, or None without them."""
        store = self._directory.identity.store
        after = 0
        while not self.stuck:
            request = protocol.SnapshotPage(store, protocol.history_id(snapshot), after.to_bytes(7))
            try:
                page = HistoryPage._make(await self._tasks.ask(sources[0], request))
                if not page.versions:
                    return page
                # The rows and the log come first, so the history leaves as much space as it takes.
                self._transfers.require_space(2 * (page.size + sum(page.large_values.values())))
            except NotFound, StorageError:
                break
            self._directory.values.reuse(page.large_values)
            shortfall = await self._transfers.fetch(lease, page.large_values, sources, snapshot)
            await self._tasks.run(partial(writer.add_history, page, self._host.wall(), shortfall.values))
            after = page.versions[-1][0]
        return None

    async def _completed(self, page: Page, lease: ValueLease, sources: list[str], snapshot: bytes) -> Page:
        """Return a page once its values are here and intact, but for those that no member which answers has."""
        large = {fields[3]: fields[2] for fields in page if fields[8] is None}
        self._directory.values.reuse(large)
        shortfall = await self._transfers.fetch(lease, large, sources, snapshot)
        if shortfall.values and sources[0] in shortfall.failures:
            raise shortfall.failures[sources[0]]
        rows = list(page)
        for position, fields in enumerate(page):
            if fields[8] is not None and blake3(fields[8]).digest() != fields[3]:
                with contextlib.suppress(NotFound, Corrupt):
                    value = await self._transfers.fetch_inline(Row._make(fields[:9]), sources[1:])
                    rows[position] = (*fields[:8], value, *fields[9:])
        return rows


def _is_full(outcome: Any) -> bool:
    return isinstance(outcome, OSError) and (
        getattr(outcome, "reason", "") == "ENOSPC" or outcome.errno in (errno.ENOSPC, errno.EDQUOT)
    )
