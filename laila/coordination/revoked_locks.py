"""Ends the holds and the waits of a credential that was revoked, however long their leases are.

A node gives each request of a named credential an id that begins with the credential's (peering/granted_calls.py). They
are removed like requests whose leases have expired, so the next holder learns that it has taken the lock over.
"""

from __future__ import annotations

from itertools import batched

import msgspec

from laila.coordination.application_table import application_key
from laila.coordination.lock_queue import LOCK_SPACES, MARKED_ID, WANTED_EXCLUSIVELY, LockCall, LockRequest
from laila.coordination.lock_rows import decode_queue, encode_queue
from laila.coordination.table import StoredRow, Table
from laila.trust.grants import NamedCredential

_BATCH = 256


def end_locks(table: Table, named: NamedCredential) -> None:
    """Remove the credential's requests from the locks in a whole table. Raises the errors of the table."""
    for application in sorted(named.writable):
        for kind in LOCK_SPACES:
            space = application_key(application, kind)
            for keys in batched((f"{space}/{name}" for name in table.names(space)), _BATCH, strict=False):
                for key, row in zip(keys, table.get(keys), strict=True):
                    while row is not None and not _remove_requests(table, key, row, named):
                        (row,) = table.get([key])


def _remove_requests(table: Table, key: str, row: StoredRow, named: NamedCredential) -> bool:
    """Return False if the row has changed meanwhile."""

    def is_revoked(request: LockRequest) -> bool:
        return len(request.id) == MARKED_ID and request.id.hex().startswith(named.id)

    try:
        queue = decode_queue(row.value)
    except msgspec.DecodeError, UnicodeError:  # the next call on that lock replaces it
        return True
    if not any(map(is_revoked, queue.requests)):
        return True
    queue.apply(LockCall("renew", key), table.time(), is_revoked)
    summary = b"" if all(request.shared for request in queue.requests) else WANTED_EXCLUSIVELY
    return table.put(key, row.version, encode_queue(queue), summary) is not None
