"""The rows by which a store says whose place it takes, so that the running clients of that one may move to it.

    the table 3f… is lost       its clients wait, because the address now leads to a blank table, 9c…
    a restore into 9c… begins   they go on waiting: half of their data is missing
    the restore has finished    it writes `restores/3f…-to-9c…` there, and the clients move

The backup of one application counts only for the clients of that application, and only under the same name. A recovery
of replicas, and a server's own restore, keep the table's id and need no record. These rows are not part of a backup.
"""

from __future__ import annotations

from collections.abc import Iterable

from laila.coordination.application_table import application_id
from laila.coordination.table import ANY_VERSION, Table


def record_restore(table: Table, origin: str) -> None:
    """Record that a backup of the table with the id `origin` is restored here. Either may be an application's part."""
    table.put(_key(origin, table.info().id), ANY_VERSION)


def restore_keys(used: Iterable[str], found: str, application: str) -> list[str]:
    """Return the keys of the rows, any of which lets a client move to the table with the id `found`.

    `used` are the ids of its own table and of those whose place that has taken, since a backup may be restored twice.
    """
    keys = []
    for origin in sorted(used):
        keys.append(_key(origin, found))
        if application:
            keys.append(_key(application_id(origin, application), application_id(found, application)))
    return keys


def other_store(where: str) -> str:
    """Say why a client does not use what it finds at an address."""
    return (
        f"{where} has a blank store or another one than this process has used, and no finished restore of that one's "
        "backup; correct the address or restore the backup there, or restart this process to use what is there"
    )


def _key(origin: str, target: str) -> str:
    return f"restores/{origin}-to-{target}"
