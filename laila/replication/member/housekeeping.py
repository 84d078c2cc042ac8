"""Keeps a member's directory in step with its table: checkpoints, the log's length, published files and free space."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from laila.replication import timeouts
from laila.replication.commands import FILE, transaction_in
from laila.replication.member import retention
from laila.replication.member.exchange import Exchange
from laila.replication.member.host import Host
from laila.replication.member.retention import Retention
from laila.replication.member.state_machine import StateMachine
from laila.replication.raft.core import HardState, Raft
from laila.replication.raft.messages import LogEntry
from laila.replication.storage import history
from laila.replication.storage.directory import Directory
from laila.replication.storage.snapshots import FOREIGN
from laila.replication.storage.wal import WriteAheadLog

CHECKPOINT_BYTES = 64 << 20
"""The `footprint` of the entries after which a checkpoint is due at once."""
_ENTRY_OVERHEAD = 200
_PAGE = 4096


def footprint(size: int) -> int:
    """Return about how much an entry of this size adds to the table and to SQLite's own log."""
    return 2 * size + _PAGE


class Housekeeping:
    """The upkeep of one member's files. No method may be called in the middle of a transaction but `wrote`."""

    def __init__(
        self,
        directory: Directory,
        wal: WriteAheadLog,
        raft: Raft,
        machine: StateMachine,
        values: Retention,
        exchange: Exchange,
        host: Host,
    ) -> None:
        self._directory, self._wal, self._raft, self._host = directory, wal, raft, host
        self._machine, self._table = machine, machine.table
        self._retention, self._exchange = values, exchange
        self._checkpointed, self._checkpointed_at = self._table.header.applied.position, host.now()
        self._pending = 0
        """The footprint of the entries since the last checkpoint."""
        self._may_shrink = self._syncing_files = self._was_read = False
        self._free, self._total = directory.room()
        directory.keep_reserve(self._free > 0)
        machine.changed_files = {key: revision == FOREIGN for key, revision in self.unsynced_files()}
        self.publish()
        for index in range(self._checkpointed, raft.log.base, -1):
            if not all(directory.values.inode(digest) for digest, _ in raft.log.entry(index).values):
                raft.log.compact(index)  # it had been compacted, but its segment has later entries too
                break

    @property
    def room(self) -> int:
        """The bytes that can still be stored."""
        return self._free - self._pending

    @property
    def spare(self) -> int:
        """The same for what the leader has accepted, which may use half of the reserve."""
        return self.room + self._directory.reserve // 2

    def wrote(self, entries: Sequence[LogEntry]) -> None:
        """Account for entries that were added to the log."""
        for entry in entries:
            self._pending += footprint(len(entry.data))
        if self._is_tight or self._pending > self._free // 4:
            self._measure()

    def publish(self) -> None:
        """Bring the published files up to date."""
        files, changed = self._directory.files, self._machine.changed_files
        for key, was_absent in changed.items():
            if row := self._table.get(key):
                files.write(row, foreign=was_absent)
            else:
                files.path(key).unlink(missing_ok=True)
        changed.clear()

    def republish(self, keys: Iterable[bytes]) -> None:
        """Write the published files among these keys again, and have the next checkpoint follow soon."""
        for key in keys:
            if key.startswith(FILE) and (row := self._table.get(key, value=False)):
                self._machine.changed_files[key] = True
                self._table.database.execute(
                    "INSERT OR REPLACE INTO unsynced_files VALUES (?, ?)", (key, row.revision)
                )
        self.publish()
        self._may_shrink = True

    def maintain(self, state: HardState, *, tick: bool) -> None:
        """Make a checkpoint if one is due."""
        values = self._retention
        while values.restored:
            self._directory.repairs += 1
            self.republish(self._table.keys_with(values.restored.pop()))
        if tick:
            self._measure()
            values.expire(self._host.now(), tight=self._is_tight)
        applied = self._table.header.applied.position
        if (applied > self._checkpointed and self._pending > min(CHECKPOINT_BYTES, self.room)) or (
            self._was_read and not values.snapshots
        ):
            self.checkpoint(state)
        elif tick and (self._is_tight or self._host.now() - self._checkpointed_at >= timeouts.CHECKPOINT):
            self._checkpointed_at = self._host.now()
            if (
                applied > self._checkpointed
                or self._may_shrink
                or values.has_candidates
                or values.missing
                or min(self._replicated(), applied) > self._raft.log.base
                or self._table.history.is_due(self._host.wall())
            ):
                self.checkpoint(state)

    def commit(self) -> None:
        """Let other connections see the table as it is."""
        self._machine.sessions.save()
        self._table.commit()

    def checkpoint(self, state: HardState) -> None:
        """Make the table durable, and then drop the entries and values that are no longer needed."""
        table, log, values = self._table, self._raft.log, self._retention
        applied = table.header.applied.position
        values.release(table.history.trim(table.header.revision, self._host.wall()))
        values.limit_readers(full=self.room < 0)
        self._machine.sessions.save()
        self._was_read, shrink = bool(values.snapshots), applied == self._checkpointed or self._is_tight
        self._may_shrink = table.checkpoint(is_read=self._was_read, shrink=shrink)
        self._checkpointed, self._checkpointed_at = applied, self._host.now()
        log.compact(self._compactable(applied))
        self._wal.compact(log.base, state, log.stable)
        self._pending = sum(footprint(len(entry.data)) for entry in log.slice(applied + 1))
        values.collect()
        self._sync_files()
        self._measure()
        if not self._is_tight:
            self._directory.keep_reserve(True)

    @property
    def _is_tight(self) -> bool:
        """Whether a removal should free its space at once, at the cost of the history."""
        return self.room < min(2 * history.MAX_BYTES, self._total // 8)

    def _measure(self) -> None:
        self._free, self._total = self._directory.room()
        if self._is_tight and self._table.history.keeps_values:
            self._may_shrink = True
        self._table.history.keeps_values = not self._is_tight

    def _replicated(self) -> int:
        leader = self._raft.leader
        return self._raft.replicated if leader is None else leader.replicated

    def _compactable(self, applied: int) -> int:
        """Return the index up to which the log is not kept for other members, who get a snapshot if they need it."""
        log, leader, contacts = self._raft.log, self._raft.leader, self._exchange.contacts
        followers = {} if leader is None else leader.followers
        moving = [one.match for id, one in followers.items() if one.active and not contacts[id].stuck]
        needed, allowance = min(moving, default=applied), retention.allowance(self._table, moving=True)
        in_memory = replaced = 0
        for index in range(applied, max(log.base, min(self._replicated(), applied)), -1):
            entry = log.entry(index)
            in_memory += entry.size + _ENTRY_OVERHEAD
            if entry.values:
                replaced += sum(
                    size for digest, size in entry.values if not self._table.uses(digest, history=False)
                )
                transaction = transaction_in(entry.data)
                if transaction and not self._retention.missing.keys().isdisjoint(transaction.parts):
                    return index  # nobody could apply it
            for_stalled = in_memory + replaced <= retention.STALLED_BYTES and not self._is_tight
            for_moving = index > needed and in_memory <= retention.MOVING_BYTES and replaced <= allowance
            if not (for_stalled or for_moving):
                return index
        return min(self._replicated(), applied)

    def unsynced_files(self) -> list[tuple[bytes, int]]:
        return list(self._table.database.execute("SELECT key, revision FROM unsynced_files"))

    def _sync_files(self) -> None:
        """Until the published files are durable, the table lists them, and they are written again at each start."""

        def synced(outcome: Any) -> None:
            self._syncing_files, self._may_shrink = False, True
            if outcome is None:
                query = "DELETE FROM unsynced_files WHERE key = ? AND revision = ?"
                self._table.database.executemany(query, files)

        if not self._syncing_files and (files := self.unsynced_files()):
            self._syncing_files = True
            self._host.spawn(partial(self._directory.files.sync, [key for key, _ in files]), synced)
