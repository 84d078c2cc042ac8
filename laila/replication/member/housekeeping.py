"""Keeps a member's directory in step with its table: checkpoints, the log's length, published files and free space."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from laila.replication import timeouts
from laila.replication.member.host import Host
from laila.replication.member.state_machine import StateMachine
from laila.replication.member.transfers import Snapshots, Transfers
from laila.replication.raft.core import HardState, Raft
from laila.replication.raft.messages import LogEntry
from laila.replication.storage import history
from laila.replication.storage.directory import Directory
from laila.replication.storage.snapshots import FOREIGN
from laila.replication.storage.wal import WriteAheadLog

CHECKPOINT_BYTES = 64 << 20
"""The `footprint` of the entries after which a checkpoint is due at once."""
LOG_BYTES = 32 << 20
"""How much of the log is kept for a member that is away. Beyond that it gets a snapshot."""
MAX_LOG_BYTES = 256 << 20
"""The same for a member that is catching up. Large values do not count, because they take no memory."""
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
        host: Host,
        transfers: tuple[Transfers, Snapshots],
    ) -> None:
        self._directory, self._wal, self._raft, self._host = directory, wal, raft, host
        self._machine, self._table = machine, machine.table
        self._transfers, self._snapshots = transfers
        self._checkpointed, self._checkpointed_at = self._table.header.applied.position, host.now()
        self._pending = 0
        """The footprint of the entries since the last checkpoint."""
        self._may_shrink = self._syncing_files = False
        self._free, self._total = directory.room()
        directory.keep_reserve(self._free > 0)
        machine.released.update(directory.values.digests())
        machine.changed_files = {key: revision == FOREIGN for key, revision in self.unsynced_files()}
        self.publish()
        for index in range(self._checkpointed, raft.log.base, -1):
            if not all(directory.values.has(digest) for digest, _ in raft.log.entry(index).values):
                raft.log.compact(index)  # it had been compacted, but its segment has later entries too
                break

    @property
    def room(self) -> int:
        """The bytes that can still be stored."""
        return self._free - self._pending

    def wrote(self, entries: Sequence[LogEntry]) -> None:
        """Account for entries that were added to the log."""
        for entry in entries:
            self._pending += footprint(len(entry.data))
            self._machine.released.update(digest for digest, _ in entry.values)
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

    def maintain(self, state: HardState, *, tick: bool) -> None:
        """Make a checkpoint if one is due."""
        if tick:
            self._measure()
        applied = self._table.header.applied.position
        if applied > self._checkpointed and self._pending > min(CHECKPOINT_BYTES, self.room):
            self.checkpoint(state)
        elif tick and (self._is_tight or self._host.now() - self._checkpointed_at >= timeouts.CHECKPOINT):
            self._checkpointed_at = self._host.now()
            if (
                applied > self._checkpointed
                or self._may_shrink
                or self._machine.released
                or self._transfers.in_use
                or min(self._replicated(), applied) > self._raft.log.base
                or self._table.history.is_due(self._host.wall())
            ):
                self.checkpoint(state)

    def request_checkpoint(self) -> None:
        self._may_shrink = True

    def commit(self) -> None:
        """Let other connections see the table as it is."""
        self._machine.sessions.save()
        self._table.commit(durable=False)

    def checkpoint(self, state: HardState) -> None:
        """Make the table durable, and then drop the entries and values that are no longer needed."""
        table, log = self._table, self._raft.log
        applied = table.header.applied.position
        self._machine.released.update(table.history.trim(table.header.revision, self._host.wall()))
        self._machine.sessions.save()
        self._may_shrink = table.commit(durable=True, shrink=applied == self._checkpointed or self._is_tight)
        self._checkpointed, self._checkpointed_at = applied, self._host.now()
        log.compact(self._compactable(applied))
        self._wal.compact(log.base, state, log.stable)
        self._pending = sum(footprint(len(entry.data)) for entry in log.slice(applied + 1))
        self._collect_values()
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
        """Return the index up to which no other member is likely to need the log."""
        log, leader = self._raft.log, self._raft.leader
        followers = () if leader is None else leader.followers.values()
        needed = min((progress.match for progress in followers if progress.active), default=applied)
        in_memory = on_disk = 0
        for index in range(applied, max(log.base, min(self._replicated(), applied)), -1):
            entry = log.entry(index)
            in_memory += len(entry.data) + _ENTRY_OVERHEAD
            on_disk += sum(size for _, size in entry.values)
            for_absent = in_memory + on_disk <= LOG_BYTES and not self._is_tight
            if not (for_absent or (index > needed and in_memory <= MAX_LOG_BYTES)):
                return index
        return min(self._replicated(), applied)

    def _collect_values(self) -> None:
        now, in_use, candidates = self._host.now(), self._transfers.in_use, self._machine.released
        if self._is_tight:  # a forgotten value must not keep its space because it was just written or read
            for digest in candidates:
                in_use.pop(digest, None)
        for digest in [digest for digest, deadline in in_use.items() if deadline < now or self.room < 0]:
            del in_use[digest]
            candidates.add(digest)
        if not candidates or self._snapshots.in_use:
            return
        log = self._raft.log
        in_log = {digest for entry in log.slice(log.base + 1) for digest, _ in entry.values}
        unused = [digest for digest in candidates - in_log - in_use.keys() if not self._table.uses(digest)]
        candidates &= in_log
        if paths := list(filter(None, map(self._directory.values.retire, unused))):
            self._host.spawn(partial(_remove, paths), lambda _: None)

    def unsynced_files(self) -> list[tuple[bytes, int]]:
        return self._table.database.execute("SELECT key, revision FROM unsynced_files").fetchall()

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


def _remove(paths: list[Path]) -> None:
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            path.unlink()
