"""Taking a backup: all artifacts and entries of one snapshot, which is the store at one revision.

A backup reads a snapshot of the leader, and a restore writes through the log. A copy of a replica's files belongs to
one membership and one format, and could not be merged into a store or moved to another pool.
"""

from __future__ import annotations

from collections.abc import Callable

from laila.artifacts import Signer, TrustSet
from laila.artifacts.stores import rows
from laila.backup.archive import (
    BackupSummary,
    BackupWriter,
    OnProgress,
    no_progress,
)
from laila.codec import Buffer
from laila.errors import ArtifactError, Corrupt, UntrustedSigner
from laila.replication.client import Client
from laila.replication.commands import FILE, Row
from laila.replication.pool import ENTRY, record_of
from laila.replication.replica_table import ReplicaTable, name_of


def dump(
    client: Client,
    signer: Signer,
    trust: TrustSet,
    write: Callable[[Buffer], object],
    progress: OnProgress = no_progress,
) -> BackupSummary:
    """Write a backup through `write`. Untrusted artifacts are listed as `missing`. Raises QuorumLost."""

    def write_and_renew(data: Buffer) -> None:
        write(data)
        renew()

    trust.learn(rows.certificates(ReplicaTable(lambda: client)))
    with client.snapshot(rows.allocate) as (header, snapshot, renew):
        writer = BackupWriter(write_and_renew, client.transport.store, header.revision, signer)
        summary, total = writer.summary, sum(header.totals.get(space, (0, 0))[0] for space in (ENTRY, FILE))
        for row in snapshot:
            _add(writer, row, trust)
            progress(summary.artifacts + summary.entries + len(summary.missing), total, summary.bytes)
        return writer.finish()


def _add(writer: BackupWriter, row: Row, trust: TrustSet) -> None:
    assert row.value is not None
    missing = writer.summary.missing
    if row.key.startswith(FILE):
        name = name_of(row)
        try:
            artifact = rows.verified(name, row.value, trust)
        except UntrustedSigner as error:
            missing[name] = f"its signer {error.signer} is not trusted"
        except ArtifactError:
            missing[name] = "it is not a valid artifact"
        else:
            writer.add_artifact(name, artifact, row.value)
    elif row.key.startswith(ENTRY):
        key = row.key.removeprefix(ENTRY)
        try:
            record = record_of(row)
        except Corrupt:
            missing[f"entry:{key.decode(errors='replace')}"] = "it is not a valid entry"
        else:
            writer.add_entry(key, record, row.revision)
