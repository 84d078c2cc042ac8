"""Decides how long a member keeps the files of its large values. Nothing else adds or removes such a file.

A row does not contain a large value, only its digest. The value is a file with that digest as its name. Deleting the
file when the row is replaced would be too early, and keeping it for ever would fill the disk. Follow one file:

1. A client uploads a model. No row names the file yet, so the upload's *lease* keeps it.
2. The client's transaction is appended to the log, and then applied to the table. The lease ends: the log and the
   table name the file now.
3. A reader begins to download the model, under a lease of its own.
4. Another client replaces the row. The table's history still names the file, for watchers, and so does the log, for
   members that are behind.
5. The history and the log are shortened, and the download ends. Nothing names the file any more, and the next
   checkpoint removes it.

So the rule is: **a file stays while the table, the log or a lease names it.** A lease belongs to an upload, a download,
a snapshot, or a member that catches up. It ends when its holder is done, or has made no progress for `NO_PROGRESS`
seconds, as after the death of a client.

A lease also *reserves* the space for the values that it is going to receive. Otherwise several writers would each be
promised the same space, and all fail halfway. While space is short, or after a link was lost, writers are *suspected*:
each must make its next request within `ANSWER` seconds.

A file may be damaged, so its existence proves nothing. A member stores a log entry only after it has read the entry's
values from its disk and found their digests, which the lease records as `verified`.

A slow reader or an absent member would keep replaced values without end. So the log and the readers may each keep only
their `allowance`. Beyond that, a member gets a snapshot instead of the log, and a reader has to start again.

A value is *missing* if it is named but has no intact file. Only reads of its own row fail, and the member fetches it
from the others when it can.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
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
from laila.replication.storage.table import TableFile
from laila.replication.storage.values import IncomingValue, Values

STALLED_BYTES = 32 << 20
"""How much replaced data is kept for a member that is away or stuck, or for a reader that has paused."""
MOVING_BYTES = 256 << 20
"""How much replaced data is kept for a member or a reader that makes progress."""
_FULL_BYTES = 1 << 20
"""How much replaced data is kept for readers even on a full disk. Otherwise the limit is the space that is left."""
MAX_WRITES = 10_000
"""The most leases of writers. Those of downloads are at most as many as the files."""

# The kinds of lease. The member itself holds those of the kind `OWN`.
WRITE = "write"
DOWNLOAD = "download"
SNAPSHOT = "snapshot"
OWN = "own"


def allowance(table: TableFile, *, moving: bool) -> int:
    """Return the bytes of replaced data that may be kept for a holder. The larger a store, the longer it takes."""
    return table.header.size + (MOVING_BYTES if moving else STALLED_BYTES)


@dataclass(slots=True, eq=False)
class ValueLease:
    """The files that one upload, download, snapshot or repair keeps, and the state of that work.

    Attributes:
        key: The kind of lease, such as `WRITE`, and the id of its holder.
        renewed: The monotonic time of its last progress.
        workers: The number of tasks that work for it. It does not expire meanwhile.
        values: The size of each value that it keeps, by digest.
        verified: The values that this member has read from its disk and found intact.
        spread: The values that a quorum of members has verified.
        progress: The bytes that it has received or verified.
        outcome: What the task in the background has returned; None before that has begun, and False while it runs.
        uploads: The files that are being received from a client, by their digest and size.
        snapshot: The open snapshot, for a lease of the kind `SNAPSHOT`.
        owner: The role of a snapshot's reader.
        reserved: The size of each value for which it was given space.
        unwritten: The bytes of that space that it has not filled yet.
        spread_at: The monotonic time at which the leader first asked the others to fetch the reserved values.
        is_suspected: Whether its writer may be gone.
        has_ended: Whether it has ended, though tasks may still work for it.
    """

    key: tuple[str, Hashable]
    renewed: float
    workers: int = 0
    values: dict[bytes, int] = field(default_factory=dict)
    verified: dict[bytes, int] = field(default_factory=dict)
    spread: dict[bytes, int] = field(default_factory=dict)
    progress: int = 0
    outcome: Any = None
    uploads: dict[tuple[bytes, int], IncomingValue] = field(default_factory=dict)
    snapshot: Snapshot | None = None
    owner: int = 0
    reserved: dict[bytes, int] = field(default_factory=dict)
    unwritten: int = 0
    spread_at: float = math.inf
    is_suspected: bool = False
    has_ended: bool = False


class Reservations:
    """The space on one member's disk that is promised to leases, and the space that is about to become free.

    Attributes:
        sizes: The bytes that each lease was given, whether it has written them or not.
        total: Their sum.
        unwritten: The promised bytes that the last measurement of the disk does not include.
        returning: The bytes that were freed so recently that they may still be on the disks.
    """

    def __init__(self, leases: Mapping[Any, ValueLease], host: Host) -> None:
        self._leases = leases
        self._host = host
        self.sizes: dict[ValueLease, int] = {}
        self.total = 0
        self.unwritten = 0
        self._freed: deque[tuple[float, int]] = deque()
        self.returning = 0

    def add(self, lease: ValueLease, values: Mapping[bytes, int]) -> None:
        """Promise a lease the space for values that it has none for yet."""
        if size := sum(values.values()):
            lease.reserved.update(values)
            lease.unwritten += size
            lease.spread_at = math.inf
            self.sizes[lease] = self.sizes.get(lease, 0) + size
            self.total += size
            self.unwritten += size

    def remove(self, lease: ValueLease) -> int:
        """Take back the space that a lease has not filled. Return all that it was given."""
        size = self.sizes.pop(lease, 0)
        self.total -= size
        self.unwritten -= lease.unwritten
        lease.reserved.clear()
        lease.unwritten = 0
        return size

    def measured(self) -> None:
        """Note that the disk is being measured, with all that has been written so far."""
        self.unwritten = sum(lease.unwritten for lease in self.sizes)
        while self._freed and self._host.now() - self._freed[0][0] > timeouts.ANSWER:
            self.returning -= self._freed.popleft()[1]

    def freed(self, size: int) -> None:
        """Note bytes that are no longer needed. Each member removes them at one of its next checkpoints."""
        if size:
            self._freed.append((self._host.now(), size))
            self.returning += size

    def unreserved(self) -> int:
        """Return the bytes that writers hold without a reservation, such as those fetched under an earlier leader."""
        return sum(
            sum(lease.values.values())
            for (kind, _), lease in self._leases.items()
            if kind == WRITE and lease not in self.sizes
        )

    def suspect_writers(self) -> None:
        for (kind, _), lease in self._leases.items():
            if kind == WRITE:
                lease.is_suspected = True


class Retention:
    """The files of one member's large values, and their leases.

    Attributes:
        missing: The size of each missing value, by digest.
        restored: Values that were missing, and whose published files are still to be written. The member clears it.
        snapshots: The leases that have a snapshot.
        reservations: The space that the leases were promised.
    """

    def __init__(self, values: Values, table: TableFile, log: RaftLog, host: Host) -> None:
        self._values = values
        self._table = table
        self._log = log
        self._host = host
        self._leases: dict[tuple[str, Hashable], ValueLease] = {}
        self.reservations = Reservations(self._leases, host)
        self._writes = 0
        self._log_version: tuple[int, ...] = ()
        self._log_values: dict[bytes, int] = {}
        self.snapshots: list[ValueLease] = []
        self._candidates = set(values.digests())
        """The files that nothing may name any more. `collect` examines only these."""
        named = dict(table.large_values()) | self._unapplied()
        self.missing = {digest: size for digest, size in named.items() if digest not in self._candidates}
        self.restored: set[bytes] = set()

    # -- leases --

    def lease(self, kind: str, holder: Hashable) -> ValueLease:
        """Return a holder's lease, which is renewed or new. Raises Busy."""
        if (lease := self.renew(kind, holder)) is None:
            if kind == WRITE:
                if self._writes >= MAX_WRITES:
                    raise Busy(f"{MAX_WRITES:,} uploads are using this member already; try again later")
                self._writes += 1
            lease = ValueLease((kind, holder), self._host.now())
            self._leases[kind, holder] = lease
        return lease

    def renew(self, kind: str, holder: Hashable) -> ValueLease | None:
        """Renew and return a holder's lease, if it has one."""
        if lease := self._leases.get((kind, holder)):
            lease.renewed = self._host.now()
            lease.is_suspected = False
        return lease

    @contextlib.contextmanager
    def working_for(self, lease: ValueLease, values: Mapping[bytes, int]) -> Iterator[None]:
        """Add values to a lease, which then lasts at least for the block."""
        lease.values.update(values)
        lease.workers += 1
        try:
            yield
        finally:
            lease.workers -= 1
            lease.renewed = self._host.now()
            if lease.has_ended:
                self._release(lease)

    def end(self, kind: str, holder: Hashable, *, stored: bool = False) -> None:
        """End a holder's lease, if it has one. The free space of values that were `stored` does not become free."""
        if lease := self._leases.pop((kind, holder), None):
            lease.has_ended = True
            size = self.reservations.remove(lease)
            if not stored:
                self.reservations.freed(size)
            if kind == WRITE:
                self._writes -= 1
            self._release(lease)

    def expire(self, now: float, *, tight: bool = False) -> None:
        """End the leases without progress. On a `tight` disk, what a dead writer has left must go sooner."""
        for lease in list(self._leases.values()):
            is_suspected = lease.is_suspected or (tight and lease.key[0] == WRITE)
            patience = timeouts.ANSWER if is_suspected else timeouts.NO_PROGRESS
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
        for digest in digests:
            if digest in self.missing:
                del self.missing[digest]
                self.restored.add(digest)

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
        """Note that the table or the log is about to stop naming these values."""
        self._candidates.update(digests)

    def replace(self, row: Row) -> None:
        """Note that the table no longer has a row with a large value. The snapshots that have it keep the value."""
        self._candidates.add(row.digest)
        self.reservations.freed(row.size)
        for lease in self.snapshots:
            if lease.snapshot is not None and row.revision <= lease.snapshot.header.revision:
                lease.values[row.digest] = row.size

    def limit_readers(self, free_bytes: int) -> None:
        """End the oldest reads until the others keep no more than their allowance. Call it before a checkpoint."""
        readers = [lease for lease in self._leases.values() if lease.key[0] in (DOWNLOAD, SNAPSHOT)]
        kept = set[bytes]()
        kept_bytes = 0
        now = self._host.now()
        journal = self._table.journal_size() if self.snapshots else 0  # it cannot be emptied meanwhile
        for lease in reversed(
            readers
        ):  # the newest first, so that the oldest are the ones to exceed the limit
            replaced = [digest for digest in lease.values.keys() - kept if not self._table.uses(digest)]
            size = kept_bytes + sum(lease.values[digest] for digest in replaced)
            moving = now - lease.renewed < timeouts.ANSWER
            limit = min(allowance(self._table, moving=moving), max(_FULL_BYTES, free_bytes))
            if size + (journal if lease.snapshot else 0) > limit:
                self.end(*lease.key)
            else:
                kept.update(replaced)
                kept_bytes = size

    @property
    def has_candidates(self) -> bool:
        return bool(self._candidates)

    def collect(self) -> None:
        """Remove the files that nothing names. Call it when the table and the compacted log are durable."""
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
        version = log.base, log.last, log.last_term
        if self._log_version != version:
            self._log_version = version
            self._log_values = self._named_after(log.base)
        return self._log_values

    def _unapplied(self) -> dict[bytes, int]:
        return self._named_after(self._table.header.applied.position)

    def _named_after(self, index: int) -> dict[bytes, int]:
        return {digest: size for entry in self._log.slice(index + 1) for digest, size in entry.values}

    def _release(self, lease: ValueLease) -> None:
        self._candidates.update(lease.values)
        lease.verified.clear()
        while lease.uploads:
            lease.uploads.popitem()[1].discard()
        if lease in self.snapshots and lease.snapshot is not None:
            self.snapshots.remove(lease)
            lease.snapshot.close()


def _remove(paths: list[Path]) -> None:
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            path.unlink()
