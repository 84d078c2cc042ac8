"""Taking a backup: all artifacts and entries of one snapshot, which is the store at one revision.

A backup reads a snapshot of the leader, and a restore writes through the log. A copy of a replica's files belongs to
one membership and one format, and could not be merged into a store or moved to another pool.
"""

from __future__ import annotations

from collections.abc import Callable

from laila.artifacts import Signer, TrustSet
from laila.artifacts.stores.replicated import rows
from laila.artifacts.stores.replicated.backup.archive import (
    BackupSummary,
    BackupWriter,
    OnProgress,
    no_progress,
)
from laila.codec import Buffer
from laila.replication.client import Client
from laila.replication.commands import FILE
from laila.replication.pool import ENTRY, record_of


def dump(
    client: Client,
    signer: Signer,
    trust: TrustSet,
    write: Callable[[Buffer], object],
    progress: OnProgress = no_progress,
) -> BackupSummary:
    """Write a backup through `write`. Raises like `ReplicatedStore.load`."""

    def write_and_renew(data: Buffer) -> None:
        write(data)
        renew()

    trust.learn(rows.certificates(client))
    with client.snapshot(rows.allocate) as (header, snapshot, renew):
        writer = BackupWriter(write_and_renew, client.transport.store, header.revision, signer)
        summary, total = writer.summary, sum(header.totals.get(space, (0, 0))[0] for space in (ENTRY, FILE))
        for row in snapshot:
            assert row.value is not None
            if row.key.startswith(FILE):
                name = rows.name_of(row.key)
                writer.add_artifact(name, rows.verified(name, row.value, trust), row.value)
            elif row.key.startswith(ENTRY):
                writer.add_entry(row.key.removeprefix(ENTRY), record_of(row), row.revision)
            progress(summary.artifacts + summary.entries, total, summary.bytes)
        return writer.finish()
