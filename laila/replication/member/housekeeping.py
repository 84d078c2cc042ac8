"""Keeps a member's directory in step with its table: checkpoints, the log's length, published files and free space.

The file system's free space overstates what a member can store, because entries take more disk after they are logged.
The *footprint* of an entry estimates what it needs until the next checkpoint has ended (footprint.py). The *reserve*
is a part of the disk that is kept free for removals. All measures are in bytes:

    _disk_free                 what the file system had free beyond the reserve, when it was last asked
    _logged_bytes              the footprints of the entries that the last checkpoint does not cover
    _applied_bytes             the part of `_logged_bytes` whose entries have been applied
    _unmerged_bytes            what the last checkpoint left in SQLite's log, which has yet to be copied to the table
    reservations.unwritten     the space that was promised to large values, and that they have yet to fill
    free_bytes                 _disk_free less the logged, unmerged and unwritten bytes; the leader admits writes by it
    free_bytes_with_reserve    free_bytes + half of the reserve, for work that has been admitted already

A committed entry cannot be refused, so there must be space to apply it. A checkpoint frees space by replacing the
estimates with what the entries really took. One is due at once when `_logged_bytes` exceeds `free_bytes` or
`CHECKPOINT_BYTES`, or when the next entry would not fit beside `_applied_bytes`. Otherwise checkpoints follow a timer.

The disk is *low* when `free_bytes` is less than twice the capacity of the history. The history then keeps no values,
the log keeps less for stalled members, and every tick may make a checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from laila.replication import timeouts
from laila.replication.commands import FILE, transaction_in
from laila.replication.member import retention
from laila.replication.member.exchange import Exchange
from laila.replication.member.footprint import footprint_of, rows_within
from laila.replication.member.host import Host
from laila.replication.member.retention import Retention
from laila.replication.member.state_machine import StateMachine
from laila.replication.raft.core import HardState, Raft
from laila.replication.raft.messages import LogEntry
from laila.replication.storage import history
from laila.replication.storage.directory import Directory
from laila.replication.storage.pages import PAGE
from laila.replication.storage.snapshots import FOREIGN
from laila.replication.storage.wal import WriteAheadLog

CHECKPOINT_BYTES = 64 << 20
"""The footprint of the entries after which a checkpoint is due at once."""
_ENTRY_OVERHEAD = 200
_SHRINK_PAGES = 4096
"""The most unused pages that one checkpoint gives back."""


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
        self._directory = directory
        self._wal = wal
        self._raft = raft
        self._host = host
        self._machine = machine
        self._table = machine.table
        self._retention = values
        self._exchange = exchange
        self._checkpointed = self._table.header.applied.position
        self._checkpointed_at = host.now()
        self._logged_bytes = self._unapplied_footprint()
        """Bytes needed by the entries that are in the log, but not covered by the last checkpoint."""
        self._applied_bytes = 0
        """Bytes needed by the entries applied since the last checkpoint."""
        self._unmerged_bytes = self._table.journal_size()
        """The size of SQLite's log after the last checkpoint. Merging that into the table may take as much again."""
        self._may_shrink = False
        self._syncing_files = False
        self._was_read = False
        self._disk_free = 0
        self._disk_size = 0
        self._measure()
        directory.keep_reserve(self._disk_free > 0)
        machine.changed_files = {key: revision == FOREIGN for key, revision in self.unsynced_files()}
        self.publish()
        for index in range(self._checkpointed, raft.log.base, -1):
            if not all(directory.values.inode(digest) for digest, _ in raft.log.entry(index).values):
                raft.log.compact(index)  # it had been compacted, but its segment has later entries too
                break

    @property
    def free_bytes(self) -> int:
        """The bytes that can still be stored."""
        promised = self._logged_bytes + self._unmerged_bytes + self._retention.reservations.unwritten
        return self._disk_free - promised

    @property
    def free_bytes_with_reserve(self) -> int:
        """The bytes left for writes that the leader has already accepted, which may use half of the reserve."""
        return self.free_bytes + self._directory.reserve // 2

    @property
    def checkpoint_is_near(self) -> bool:
        """Whether a checkpoint is due or soon will be, because of the space that the entries take."""
        return self._disk_is_low or self._logged_bytes > min(CHECKPOINT_BYTES, self.free_bytes // 2)

    def wrote(self, entries: Sequence[LogEntry]) -> None:
        """Account for entries that were added to the log."""
        for entry in entries:
            self._logged_bytes += footprint_of(entry)
        if self._logged_bytes > self._disk_free // 4 or self._disk_is_low:
            self._measure()

    def claim_space(self, entry: LogEntry) -> bool:
        """Account for an entry that is about to be applied. Return False if it fits only after a checkpoint."""
        claimed = self._applied_bytes + footprint_of(entry)
        if (
            self._applied_bytes
            and claimed > self._disk_free - self._unmerged_bytes + self._directory.reserve // 2
        ):
            return False
        self._applied_bytes = claimed
        return True

    def publish(self) -> None:
        """Bring the published files up to date."""
        files = self._directory.files
        changed = self._machine.changed_files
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
            values.expire(self._host.now(), tight=self._disk_is_low)
        applied = self._table.header.applied.position
        if (applied > self._checkpointed and self._logged_bytes > min(CHECKPOINT_BYTES, self.free_bytes)) or (
            self._was_read and not values.snapshots
        ):
            self.checkpoint(state)
        elif tick and (self._disk_is_low or self._host.now() - self._checkpointed_at >= timeouts.CHECKPOINT):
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
        table = self._table
        log = self._raft.log
        values = self._retention
        applied = table.header.applied.position
        rows = rows_within(self.free_bytes_with_reserve, table)
        values.release(table.history.trim(table.header.revision, self._host.wall(), rows))
        values.limit_readers(self.free_bytes)
        self._machine.sessions.save()
        self._was_read = bool(values.snapshots)
        self._may_shrink = table.checkpoint(is_read=self._was_read, shrink=self._pages_to_give_back())
        self._checkpointed = applied
        self._checkpointed_at = self._host.now()
        log.compact(self._compactable(applied))
        self._wal.compact(log.base, state, log.stable)
        self._logged_bytes = self._unapplied_footprint()
        self._applied_bytes = 0
        self._unmerged_bytes = table.journal_size()
        values.collect()
        self._sync_files()
        self._measure()
        if not self._disk_is_low:
            self._directory.keep_reserve(True)

    @property
    def _disk_is_low(self) -> bool:
        """Whether so little space is free that a removal should free its own at once, at the cost of the history."""
        return self.free_bytes < 2 * history.capacity(self._disk_size)

    def _measure(self) -> None:
        self._retention.reservations.measured()
        self._disk_free, self._disk_size = self._directory.disk_space()
        if self._table.history.resize(self._disk_size, keep_values=not self._disk_is_low):
            self._may_shrink = True

    def _unapplied_footprint(self) -> int:
        return sum(map(footprint_of, self._raft.log.slice(self._table.header.applied.position + 1)))

    def _pages_to_give_back(self) -> int:
        """Return how many unused pages a checkpoint may return to the file system.

        A busy table needs its free pages again. Giving one back moves another, which takes space in SQLite's log.
        """
        if self._table.header.applied.position > self._checkpointed and not self._disk_is_low:
            return 0
        return min(_SHRINK_PAGES, max(16, self.free_bytes_with_reserve // (4 * PAGE)))

    def _replicated(self) -> int:
        leader = self._raft.leader
        return self._raft.replicated if leader is None else leader.replicated

    def _compactable(self, applied: int) -> int:
        """Return the index up to which the log is not kept for other members, who get a snapshot if they need it."""
        log = self._raft.log
        leader = self._raft.leader
        contacts = self._exchange.contacts
        followers = {} if leader is None else leader.followers
        moving = [one.match for id, one in followers.items() if one.active and not contacts[id].stuck]
        needed = min(moving, default=applied)
        allowance = retention.allowance(self._table, moving=True)
        # Even a full disk keeps a few entries, because a snapshot needs space for a second table.
        stalled_bytes = retention.STALLED_BYTES
        if self._disk_is_low:
            stalled_bytes = min(stalled_bytes, self._directory.reserve // 8)
        in_memory = 0
        replaced = 0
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
            for_stalled = in_memory + replaced <= stalled_bytes
            for_moving = index > needed and in_memory <= retention.MOVING_BYTES and replaced <= allowance
            if not (for_stalled or for_moving):
                return index
        return min(self._replicated(), applied)

    def unsynced_files(self) -> list[tuple[bytes, int]]:
        return list(self._table.database.execute("SELECT key, revision FROM unsynced_files"))

    def _sync_files(self) -> None:
        """Make the published files durable in the background.

        Until the published files are durable, the table lists them, and they are written again at each start.
        """

        def synced(outcome: Any) -> None:
            self._syncing_files = False
            self._may_shrink = True
            if outcome is None:
                query = "DELETE FROM unsynced_files WHERE key = ? AND revision = ?"
                self._table.database.executemany(query, files)

        if not self._syncing_files and (files := self.unsynced_files()):
            self._syncing_files = True
            self._host.spawn(partial(self._directory.files.sync, [key for key, _ in files]), synced)
