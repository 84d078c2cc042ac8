"""A member with its open files: it drives Raft, writes the log, and applies what is committed."""

from __future__ import annotations

import logging
import math
from typing import Any

from laila.errors import LailaError, NotLeader
from laila.replication import timeouts
from laila.replication.commands import FILE, Result
from laila.replication.member.exchange import Exchange
from laila.replication.member.host import Host
from laila.replication.member.housekeeping import Housekeeping
from laila.replication.member.leadership import Leadership
from laila.replication.member.state_machine import StateMachine, Steps
from laila.replication.member.transfers import Snapshots, Transfers
from laila.replication.raft.core import Raft
from laila.replication.raft.leader import ELECTION_TICKS
from laila.replication.raft.messages import AppendRequest
from laila.replication.storage.directory import Directory, Storage
from laila.replication.storage.snapshots import SnapshotWriter

log = logging.getLogger("laila.replication")

_APPLY_BATCH = 500
"""The most entries that are applied before messages are handled again."""


class Reopen(Exception):
    """The member's files have been replaced, and must be opened again."""


class Member:
    """One member, from opening its directory until closing it. After any exception, it must be closed.

    Its host calls `flush` after each batch of requests, ticks and callbacks.

    Attributes:
        leadership: Its work as the leader, while it leads.
        led_at: The monotonic time at which it last knew a leader.
        failure: Why the last transfer of a snapshot failed, if it did.
        repairs: The number of damaged values that it has replaced.
    """

    def __init__(self, directory: Directory, storage: Storage, host: Host) -> None:
        self.directory, self._host, self._wal, self._state = directory, host, storage.wal, storage.state
        self.raft = Raft(directory.identity.member, storage.state, storage.log, host.randint)
        self.machine = StateMachine(storage.table, directory.values)
        self.exchange = Exchange(self.raft, directory, host, self._admit)
        self.transfers = Transfers(directory, host, self.sources)
        self.snapshots = Snapshots(directory, host, self.transfers)
        self.housekeeping = Housekeeping(
            directory, storage.wal, self.raft, self.machine, host, (self.transfers, self.snapshots)
        )
        self.exchange.room = self.housekeeping.room
        self.leadership: Leadership | None = None
        self.led_at, self.failure, self.repairs = -math.inf, "", 0
        self._applying: Steps[Result | None] | None = None
        self._ticks, self._ticked, self._snapshot_at = 0, False, -math.inf
        if [member.id for member in storage.log.membership if member.voter] == [self.raft.id]:
            self.raft.campaign()

    @property
    def between_transactions(self) -> bool:
        """Whether the table may be read."""
        return self._applying is None

    def lead(self) -> Leadership:
        """Return the member's leadership. Raises NotLeader."""
        self._follow_role()
        if self.leadership is None:
            raise NotLeader("this member does not lead")
        return self.leadership

    def sources(self) -> list[str]:
        """Return the addresses of the other members, the leader's first."""
        ids = dict.fromkeys([self.raft.leader_id, *(member.id for member in self.raft.log.membership)])
        return [self.exchange.address_of(id) for id in ids if id not in ("", self.raft.id)]

    def tick(self) -> None:
        self._ticks += 1
        self._ticked = True
        if self.raft.leader is not None or not self.exchange.excluded:
            self.raft.tick()
        self._follow_role()
        self.transfers.tick(report=not self._ticks % ELECTION_TICKS)
        self.snapshots.expire(self._host.now())
        if self.leadership is not None:
            self.leadership.tick()

    def flush(self) -> bool:
        """Write, send and apply what is due. Return whether there is more to do at once."""
        self._follow_role()
        if self.leadership is not None:
            self._apply()  # the clients of committed entries need not wait for the next fsync
        self._persist()
        self.exchange.answer()
        more = self._apply()
        if self._applying is None:
            self.housekeeping.maintain(self._state, tick=self._ticked)
            self._ticked = False
        self.exchange.room = self.housekeeping.room
        if self.raft.leader_id:
            self.led_at = self._host.now()
        self._request_snapshot()
        return more

    def checkpoint(self) -> None:
        """Make a checkpoint now, unless a transaction is half applied."""
        if self._applying is None:
            self.housekeeping.checkpoint(self._state)

    def close(self, *, clean: bool) -> None:
        """Close the files. A `clean` close leaves a table that has every applied entry."""
        try:
            if self.leadership is not None:
                self.leadership.end()
            self.snapshots.expire(math.inf)
            if clean:
                self.checkpoint()
        finally:
            self._wal.close()
            self.machine.table.close()

    def _follow_role(self) -> None:
        leader = self.raft.leader
        if self.leadership is not None and self.leadership.leader is not leader:
            self.leadership.end()
            self.leadership = None
        if leader is not None and self.leadership is None:
            log.info("elected", extra={"path": str(self.directory.root), "term": self.raft.term})
            self.leadership = Leadership(
                self.raft, leader, self.machine, self.exchange, self.directory.values, self._host
            )

    def _persist(self) -> None:
        ready = self.raft.ready()
        self.exchange.send(ready.early)
        if ready.state is not None:
            self._wal.append(ready.state, self.raft.log.commit, ready.first, ready.entries)
            self._state = ready.state
            self.housekeeping.wrote(ready.entries)
        self.raft.persisted(ready)
        self.exchange.send(ready.messages)

    def _apply(self) -> bool:
        """Apply committed entries for a short while, and serve reads. Return whether there is more to do at once."""
        log, header, leadership = self.raft.log, self.machine.table.header, self.leadership
        first, last = header.applied.position + 1, min(log.commit, log.stable)
        for index in range(first, min(last + 1, first + _APPLY_BATCH)):
            self._applying = self._applying or self.machine.apply(index, log.entry(index))
            try:
                next(self._applying)
            except StopIteration as end:
                self._applying = None
                if self.machine.changed_files:
                    self.housekeeping.publish()
                if leadership is not None:
                    leadership.applied(index, end.value)
                    leadership.serve_reads()
            else:
                return True
        appended = log.last
        if leadership is not None:
            leadership.serve_reads()
        return header.applied.position < last or log.last > appended

    def _admit(self, request: AppendRequest) -> AppendRequest:
        """Cut off an append before the first entry whose values are not all here, and fetch those."""
        if request.previous_index < self.raft.log.commit or request.term < self.raft.term:
            return request
        for offset, entry in enumerate(request.entries):
            missing = [value for value in entry.values if not self.directory.values.has(value[0])]
            if missing:
                for value in missing[:8]:
                    self.transfers.fetch(None, *value)
                for digest, _ in entry.values:
                    self.transfers.keep(digest)
                return request._replace(entries=request.entries[:offset])
        return request

    def _request_snapshot(self) -> None:
        wanted = self.raft.needs_snapshot and self.raft.leader_id and not self.snapshots.receiving
        if wanted and self._host.now() >= self._snapshot_at:
            self.snapshots.receiving, sources = True, self.sources()
            self._host.spawn(lambda: self.snapshots.receive(sources), self._install)

    def _install(self, snapshot: Any) -> None:
        self.snapshots.receiving, self.raft.needs_snapshot = False, False
        if not isinstance(snapshot, SnapshotWriter):
            if not isinstance(snapshot, LailaError):
                raise snapshot
            self.failure, self._snapshot_at = str(snapshot), self._host.now() + timeouts.RETRY
            return
        self._persist()
        if self.raft.leader is not None or not self.raft.lacks(snapshot.header.applied):
            snapshot.discard()
            return
        self.exchange.answer()
        log.info("installing a snapshot", extra={"path": str(self.directory.root)})
        published = [row.key for row in self.machine.table.scan(FILE, FILE + b"\xff")]
        unsynced = [key for key, _ in self.housekeeping.unsynced_files()]
        snapshot.review_files([*published, *unsynced])
        self.close(clean=False)
        self.directory.install(snapshot.path)
        raise Reopen
