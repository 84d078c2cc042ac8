"""The part of a table that belongs to one application, as in `laila://node1:7400/cluster/shop`.

Two programs on one pool would share their task names, and each would clean up the other's results. So the rows of an
application are in spaces of their own: its task `image-1` is the row `tasks@shop/image-1`. Stores, agents and locks see
an ordinary table, and need not know.

No list of applications is kept, because it could be lost or fall behind. Backups and the rotation of a secret, which
must cover all of them, find them by their rows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from laila.codec import Buffer
from laila.coordination.lock_queue import LockCall, Reply, Submission
from laila.coordination.survey import Survey
from laila.coordination.table import (
    APPLICATION_SEPARATOR,
    ListedRow,
    RowWrite,
    SizedRow,
    StoredRow,
    Table,
    TableInfo,
)
from laila.servers.server_address import with_application
from laila.system.name_rules import is_application_name
from laila.trust.grants import COMMON_SPACES


def application_key(application: str, key: str) -> str:
    """Return the key, or the space, under which the whole table has one of an application. "" means none."""
    space, slash, name = key.partition("/")
    if not application or space in COMMON_SPACES:
        return key
    return f"{space}{APPLICATION_SEPARATOR}{application}{slash}{name}"


def application_id(table_id: str, application: str) -> str:
    """Return the id of an application's part of the table with this id."""
    return hashlib.sha256(f"{table_id}/{application}".encode()).hexdigest()


def split_application(key: str) -> tuple[str, str]:
    """Return the application of a key in the whole table, or "", and the key as that application knows it."""
    full_space, slash, name = key.partition("/")
    space, _, application = full_space.partition(APPLICATION_SEPARATOR)
    return application, f"{space}{slash}{name}"


def keys_in(table: Table, spaces: Iterable[str]) -> list[str]:
    """Return the keys in these spaces of a table, including those of all its applications."""
    keys: list[str] = []
    for space in spaces:
        # Whoever may write a table chooses its keys, and the name of an application may become a path.
        applications = filter(is_application_name, table.applications(space))
        for full_space in (space, *(application_key(application, space) for application in applications)):
            keys += [f"{full_space}/{name}" for name in table.names(full_space)]
    return keys


def table_of(table: Table, application: str) -> Table:
    """Return the part of a table that belongs to an application, or the table itself for ""."""
    return ApplicationTable(table, application) if application else table


class ApplicationTable(Table):
    """The rows of one application in another table, which stays its caller's to close."""

    def __init__(self, table: Table, application: str) -> None:
        self.location = with_application(table.location, application)
        if table.argument is not None:
            self.argument = table.argument._replace(where=with_application(table.argument.where, application))
        self._table = table
        self.application = application

    @property
    def whole(self) -> Table:
        return self._table

    def info(self) -> TableInfo:
        return self._own_info(self._table.info())

    def stored_info(self) -> TableInfo:
        return self._own_info(self._table.stored_info())

    def is_in_use(self, spaces: Sequence[str]) -> bool:
        return self.has_rows(spaces)  # every name has an id, even a mistyped one

    def _own_info(self, info: TableInfo) -> TableInfo:
        if not info.id:
            return info
        return info._replace(id=application_id(info.id, self.application))

    def time(self) -> float:
        return self._table.time()

    def get(self, keys: Sequence[str], *, values: bool = True) -> list[StoredRow | None]:
        return self._table.get(self._keys(keys), values=values)

    def summary(self, key: str) -> bytes | None:
        return self._table.summary(self._key(key))

    def status_bytes(self, keys: Sequence[str]) -> list[int | None]:
        return self._table.status_bytes(self._keys(keys))

    def versions(self, keys: Sequence[str]) -> list[str | None]:
        return self._table.versions(self._keys(keys))

    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        return self._table.put(self._key(key), version, value, summary)

    def is_revocable(self) -> bool:
        return self._table.is_revocable()

    def revocation(self) -> str:
        return self._table.revocation()

    def has_transactions(self) -> bool:
        return self._table.has_transactions()

    def write_all(self, writes: Sequence[RowWrite]) -> bool:
        return self._table.write_all([write._replace(key=self._key(write.key)) for write in writes])

    def delete(self, key: str, version: str) -> bool:
        return self._table.delete(self._key(key), version)

    def names(self, space: str, limit: int | None = None) -> list[str]:
        return self._table.names(self._key(space), limit)

    def names_from(self, space: str, prefix: str, after: str = "") -> tuple[list[str], bool]:
        return self._table.names_from(self._key(space), prefix, after)

    def sized(self, keys: Sequence[str]) -> list[SizedRow | None]:
        return self._table.sized(self._keys(keys))

    def listing(self, space: str) -> list[ListedRow]:
        return self._table.listing(self._key(space))

    def applications(self, space: str) -> list[str]:
        return []  # they do not nest

    def application_names(self) -> list[str]:
        return self._table.application_names()

    def survey(self, application: str, largest: int = 0) -> Survey:
        return self._table.survey(application, largest)

    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        return self._table.wait(self._key(key), version, timeout, patient=patient)

    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        return self._table.submit_lock_calls(
            [replace(call, key=self._key(call.key)) for call in calls], reply
        )

    def end_waits(self) -> None:
        self._table.end_waits()

    def _key(self, key: str) -> str:
        return application_key(self.application, key)

    def _keys(self, keys: Sequence[str]) -> list[str]:
        return list(map(self._key, keys))
