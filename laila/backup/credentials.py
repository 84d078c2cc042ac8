"""The named credentials in a backup. A restore merges them into the registry, so it undoes no revocation there.

A backup of a whole pool has all records. That of one application has only the revocations that concern it, and a
restore of a part brings back only revocations. Those matter even in a blank pool, which accepts an offline credential
without a record.
"""

from __future__ import annotations

import msgspec

from laila.backup.archive import BackupSummary
from laila.coordination.credential_registry import CredentialRecord, CredentialRegistry
from laila.coordination.table import Table
from laila.errors import AccessDenied, Corrupt

CREDENTIALS = "the credentials"
"""Their name among those that a backup lacks."""


def export_credentials(table: Table, summary: BackupSummary) -> None:
    """Add the records that concern a table, which may be an application's part. Raises the errors of the table."""
    try:
        _, records = CredentialRegistry(table.whole).read()
    except AccessDenied:  # a named credential makes this backup, and its word on others would not count
        return
    except Corrupt as error:
        summary.missing[CREDENTIALS] = str(error)
        return
    if table.application:
        records = [
            record
            for record in records
            if record.revoked is not None and table.application in record.named.applications
        ]
    summary.credentials = [[record.text, record.created, record.revoked] for record in records]


def restore_credentials(table: Table, summary: BackupSummary, *, is_whole: bool) -> list[str]:
    """Merge a backup's records into a table's registry. After a whole restore, return the names of all valid ones."""
    records = msgspec.convert(summary.credentials, list[CredentialRecord])
    if not is_whole or table.application:
        records = [record for record in records if record.revoked is not None]
    if not (records or is_whole):
        return []
    merged = CredentialRegistry(table.whole).merge(records, replace_damaged=True)
    if not is_whole:
        return []
    now = table.time()
    valid = [record.named for record in merged if record.state(now) == "valid"]
    return sorted({named.name for named in valid if table.application in ("", *named.applications)})
