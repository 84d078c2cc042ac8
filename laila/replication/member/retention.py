"""Owns the files of a member's large values. Nothing else adds or removes one.

**A file stays while the table, the log or a lease names it, and is removed at the first checkpoint after that. It
counts, for an entry that is about to be stored, only if its lease has read the digest from the disk.**

The table names the values of its rows and of its history. A lease belongs to whatever is on its way: the uploads of one
transaction, a download, a snapshot, a member that catches up. It ends when its holder is done, or has made no progress
for `NO_PROGRESS` seconds.

Holders of replaced data must not fill the disk. So the log and the readers may each keep only their `allowance`. Beyond
that, a member gets a snapshot instead of the log, and a reader has to start again.

A value that is named but has no intact file is *missing*. It costs only its own row, and is fetched when it can be.
"""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from laila.errors import Busy
from laila.replication import timeouts
from laila.replication.commands import Row
from laila.replication.member.host import Host
from laila.replication.raft.log import RaftLog
from laila.replication.storage.snapshots import Snapshot
from laila.replication.storage.table import Table
from laila.replication.storage.values import IncomingValue, Values

STALLED_BYTES = 32 << 20
"""How much replaced data is kept for a member that is away or stuck, or for a reader that has paused."""
MOVING_BYTES = 256 << 20
"""How much replaced data is kept for a member or a reader that makes progress."""
_FULL_BYTES = 1 << 20
"""How much replaced data is kept for readers even on a full disk. Otherwise the limit is the room that is left."""
MAX_WRITES = 10_000
"""The most leases of writers. Those of downloads are at most as many as the files."""

# The kinds of lease. The member itself holds those of the kind `OWN`.
WRITE = "write"
DOWNLOAD = "download"
SNAPSHOT = "snapshot"
OWN = "own"


def allowance(table: Table, *, moving: bool) -> int:
    """Return the bytes of replaced data that may be kept for a holder. The larger a store, the longer it takes."""
    return table.header.size + (MOVING_BYTES if moving else STALLED_BYTES)


@dataclass(slots=True, eq=False)
class Lease:
    """What one holder keeps. The mappings have the size of each value, by digest.

    Attributes:
        renewed: The monotonic time of its last progress.
        workers: The number of tasks that work for it. It does not expire meanwhile.
        verified: Those of its `values` that it has found intact and durable.
        spread: Those that a quorum has verified.
        progress: The bytes that it has received or verified.
        outcome: What the task in the background has returned; None before that has begun, and False while it runs.
        upload_error: Why a piece could not be written after its request was answered.
        owner: The role of a snapshot's reader.
    """

    key: tuple[str, Hashable]
    renewed: float
    workers: int = 0
    values: dict[bytes, int] = field(default_factory=dict)
    verified: dict[bytes, int] = field(default_factory=dict)
    spread: dict[bytes, int] = field(default_factory=dict)
    progress: int = 0
    outcome: Any = None
    upload: IncomingValue | None = None
    upload_error: Exception | None = None
    snapshot: Snapshot | None = None
    owner: int = 0


class Retention:
    """The files of one member's large values, and their leases.

    Attributes:
        missing: The size of each missing value, by digest.
        restored: Values that were missing, and whose published files are still to be written. The member clears it.
        snapshots: The leases that have a snapshot.
    """

    def __init__(self, values: Values, table: Table, log: RaftLog, host: Host) -> None:
        self._values = values
        self._table = table
        self._log = log
        self._host = host
        self._leases: dict[tuple[str, Hashable], Lease] = {}
        self._writes = 0
        self._log_version: tuple[int, ...] = ()
        self._log_values: dict[bytes, int] = {}
        self.snapshots: list[Lease] = []
        self._candidates = set(values.digests())
        """The files that may have lost their last name."""
        named = dict(table.large_values()) | self._unapplied()
        self.missing = {digest: size for digest, size in named.items() if digest not in self._candidates}
        self.restored: set[bytes] = set()

    # -- leases --

    def lease(self, kind: str, holder: Hashable) -> Lease:
        """Return a holder's lease, which is renewed or new. Raises Busy."""
        if (lease := self.renew(kind, holder)) is None:
            if kind == WRITE:
                if self._writes >= MAX_WRITES:
                    raise Busy(f"{MAX_WRITES:,} uploads are using this member already; try again later")
                self._writes += 1
            lease = Lease((kind, holder), self._host.now())
            self._leases[kind, holder] = lease
        return lease

    def renew(self, kind: str, holder: Hashable) -> Lease | None:
        """Renew and return a holder's lease, if it has one."""
        if lease := self._leases.get((kind, holder)):
            lease.renewed = self._host.now()
        return lease

    @contextlib.contextmanager
    def working_for(self, lease: Lease, values: Mapping[bytes, int]) -> Iterator[None]:
        """Add values to a lease, which then lasts at least for the block."""
        lease.values.update(values)
        lease.workers += 1
        try:
            yield
        finally:
            lease.workers -= 1
            lease.renewed = self._host.now()
            if self._leases.get(lease.key) is not lease:
                self._release(lease)

    def end(self, kind: str, holder: Hashable) -> None:
        if lease := self._leases.pop((kind, holder), None):
            if kind == WRITE:
                self._writes -= 1
            self._release(lease)

    def expire(self, now: float, *, tight: bool = False) -> None:
        """End the leases without progress. On a `tight` disk, what a dead writer has left must go sooner."""
        for lease in list(self._leases.values()):
            patience = timeouts.ANSWER if tight and lease.key[0] == WRITE else timeouts.NO_PROGRESS
            if not lease.workers and now - lease.renewed > patience:
                self.end(*lease.key)

    # -- files --

    def add(self, incoming: IncomingValue) -> None:
        """Give a complete file its name. It counts once the directory has been synced."""
        incoming.path.rename(self._values.path(incoming.digest))
        self._candidates.add(incoming.digest)
        self.found([incoming.digest])

    def found(self, digests: Iterable[bytes]) -> None:
        """Note that these values have intact files."""
        self.restored.update(digest for digest in digests if self.missing.pop(digest, None) is not None)

    def lose(self, digest: bytes, size: int, inode: int) -> bool:
        """Move the damaged file with this inode to quarantine, or with 0 note that there is none.

        Return whether the table or the log still needs the value.
        """
        if self._values.inode(digest) != inode:  # another task has just brought a new file
            return False
        self._values.set_aside(digest)
        for lease in self._leases.values():
            lease.verified.pop(digest, None)
            lease.spread.pop(digest, None)
        if self._table.uses(digest, history=False) or digest in self._in_log():
            self.missing[digest] = size
        return digest in self.missing

    def release(self, digests: Iterable[bytes]) -> None:
        """Note that these values may be about to lose a name."""
        self._candidates.update(digests)

    def replace(self, row: Row) -> None:
        """Note that the table no longer has a row with a large value. The snapshots that have it keep the value."""
        self._candidates.add(row.digest)
        for lease in self.snapshots:
            if lease.snapshot is not None and row.revision <= lease.snapshot.header.revision:
                lease.values[row.digest] = row.size

    def limit_readers(self, room: int) -> None:
        """End the oldest reads until the others keep no more than their allowance. Call it before a checkpoint."""
        readers = [lease for lease in self._leases.values() if lease.key[0] in (DOWNLOAD, SNAPSHOT)]
        kept = set[bytes]()
        kept_bytes = 0
        now = self._host.now()
        journal = self._table.journal_size() if self.snapshots else 0  # it cannot be emptied meanwhile
        for lease in reversed(readers):
            replaced = [digest for digest in lease.values.keys() - kept if not self._table.uses(digest)]
            size = kept_bytes + sum(lease.values[digest] for digest in replaced)
            moving = now - lease.renewed < timeouts.ANSWER
            limit = min(allowance(self._table, moving=moving), max(_FULL_BYTES, room))
            if size + (journal if lease.snapshot else 0) > limit:
                self.end(*lease.key)
            else:
                kept.update(replaced)
                kept_bytes = size

    @property
    def has_candidates(self) -> bool:
        return bool(self._candidates)

    def collect(self) -> None:
        """Remove the files without a name. Call it when the table and the compacted log are durable."""
        if not self._candidates and not self.missing:
            return
        in_log = self._in_log()
        unapplied = self._unapplied()
        uses = self._table.uses
        for digest in self.missing.keys() - unapplied.keys():
            if not uses(digest, history=False):
                del self.missing[digest]
        unnamed = self._candidates.difference(in_log, *(lease.values for lease in self._leases.values()))
        self._candidates.intersection_update(in_log)  # a lease makes its values candidates when it ends
        retired = [self._values.retire(digest) for digest in sorted(unnamed) if not uses(digest)]
        if paths := [path for path in retired if path is not None]:
            self._host.spawn(partial(_remove, paths), lambda _: None)

    def _in_log(self) -> dict[bytes, int]:
        log = self._log
        if self._log_version != (version := (log.base, log.last, log.last_term)):
            self._log_version = version
            self._log_values = self._named_after(log.base)
        return self._log_values

    def _unapplied(self) -> dict[bytes, int]:
        return self._named_after(self._table.header.applied.position)

    def _named_after(self, index: int) -> dict[bytes, int]:
        return {digest: size for entry in self._log.slice(index + 1) for digest, size in entry.values}

    def _release(self, lease: Lease) -> None:
        self._candidates.update(lease.values)
        lease.verified.clear()
        if lease.upload is not None:
            lease.upload.discard()
        if lease in self.snapshots and lease.snapshot is not None:
            self.snapshots.remove(lease)
            lease.snapshot.close()


def _remove(paths: list[Path]) -> None:
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            path.unlink()
