"""The `Table` of a replicated store. An artifact is the row of a published file; other rows have their own prefix."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import repeat

from laila.codec import Buffer
from laila.coordination.lock_queue import LOCK_SPACES
from laila.coordination.survey import Survey
from laila.coordination.table import (
    ANY_VERSION,
    APPLICATION_SEPARATOR,
    FILE_SPACE,
    DirectTable,
    RowWrite,
    SizedRow,
    StoredRow,
    TableInfo,
    space_of,
)
from laila.replication.batch import Batch, Value
from laila.replication.client import END, Client
from laila.replication.commands import ABSENT, FILE, FILE_SUFFIX, Row
from laila.replication.commands import ROW as ROW
from laila.replication.leader_wait import LeaderWait
from laila.replication.loading import Allocate
from laila.replication.protocol import ANY, AwaitRow, GetStatus, Scan
from laila.replication.surveys import applications_on, survey_replicas
from laila.system.memory import buffers
from laila.system.name_rules import is_application_name
from laila.system.runtime.subscriptions import Subscription, Wake

_UPKEEP = ("certificates", "credentials", "plain", "removed", *LOCK_SPACES)
"""These small rows may use a disk's reserve, because locks, a removal, a revocation and a rotation need them."""


def replica_key(key: str) -> bytes:
    """Return the key under which the replicas have a row of the table."""
    space, _, name = key.partition("/")
    return FILE + (name + FILE_SUFFIX).encode() if space == FILE_SPACE else ROW + key.encode()


def table_key(key: bytes) -> str:
    """Return the table's key for one of the replicas that begins with `FILE` or `ROW`."""
    text = key[1:].decode()
    return f"{FILE_SPACE}/{text.removesuffix(FILE_SUFFIX)}" if key.startswith(FILE) else text


def revision_of(version: str | None) -> int | None:
    """Return the revision that a version stands for, or None if replicas cannot have given it."""
    if version is None:
        return ABSENT
    is_revision = (
        version.isascii() and version.isdecimal() and len(version) < 20 and 0 < int(version) < 1 << 63
    )
    return int(version) if is_revision else None


class ReplicaTable(DirectTable):
    """A `Table` on replicas.

    `client` returns the client of the calling process, and `allocate` the memory for a large value.
    """

    def __init__(self, client: Callable[[], Client], allocate: Allocate = buffers.allocate) -> None:
        super().__init__("the replicas")
        self._client = client
        self._allocate = allocate

    def info(self) -> TableInfo:
        client = self._client()
        if not client.transport.store:  # a node's member is still joining
            client.revision()
        return TableInfo(client.transport.store, detects_rollback=True)

    def time(self) -> float:
        return float(self._client().request(GetStatus(ANY))["time"])

    def time_bounds(self) -> tuple[float, float]:
        status = self._client().request(GetStatus(ANY))
        return float(status["earliest_time"]), float(status["time"])

    def get(self, keys: Sequence[str], *, values: bool = True) -> list[StoredRow | None]:
        rows = self._client().get(list(map(replica_key, keys)), values=values, allocate=self._allocate)
        return [row and StoredRow(str(row.revision), row.summary or b"", row.value or b"") for row in rows]

    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        if (batch := _conditional(key, version)) is None:
            return None
        batch.put(replica_key(key), Value([value]), summary=summary)
        result = self._client().commit(batch, frees_space=space_of(key) in _UPKEEP)
        return None if result is None else str(result.revision)

    def has_transactions(self) -> bool:
        return True

    def write_all(self, writes: Sequence[RowWrite]) -> bool:
        batch = Batch()
        for key, version, value, summary in writes:
            if (condition := _conditional(key, version)) is None:
                return False
            batch.comparisons += condition.comparisons
            if value is None:
                batch.delete(replica_key(key))
            else:
                batch.put(replica_key(key), Value([value]), summary=summary)
        return self._client().commit(batch) is not None

    def delete(self, key: str, version: str) -> bool:
        if (batch := _conditional(key, version)) is None:
            return False
        batch.delete(replica_key(key))
        result = self._client().commit(batch, frees_space=True)
        return result is not None and result.deleted > 0

    def names(self, space: str, limit: int | None = None) -> list[str]:
        prefix = FILE if space == FILE_SPACE else replica_key(f"{space}/")
        return sorted(self._client().scan(prefix, name_of, first_page=limit is not None)[:limit])

    def names_from(self, space: str, prefix: str, after: str = "") -> tuple[list[str], bool]:
        first = (FILE if space == FILE_SPACE else replica_key(f"{space}/")) + prefix.encode()
        start = replica_key(f"{space}/{after}") + b"\0" if after else first
        page, more = self._client().read(Scan(ANY, start, first + END))
        names = (name_of(Row._make(fields)) for fields in page)
        return [
            name for name in names if name.startswith(prefix)
        ], more  # "a." begins the key of the artifact "a"

    def sized(self, keys: Sequence[str]) -> list[SizedRow | None]:
        rows = self._client().get(list(map(replica_key, keys)), values=False)
        return [row and SizedRow(row.size, row.summary or b"") for row in rows]

    def applications(self, space: str) -> list[str]:
        prefix = f"{space}{APPLICATION_SEPARATOR}"
        keys = self._client().scan(ROW + prefix.encode(), lambda row: table_key(row.key))
        return sorted({key.removeprefix(prefix).partition("/")[0] for key in keys})

    def application_names(self) -> list[str]:
        return sorted(filter(is_application_name, applications_on(self._client())))

    def survey(self, application: str, largest: int = 0) -> Survey:
        return survey_replicas(self._client(), application, largest)

    def subscribe(
        self, key: str, version: str | None, seconds: float, wake: Wake, *, patient: bool = False
    ) -> Subscription:
        revision = revision_of(version)
        if revision is None:  # no row can have this version, as the first read will show
            return Subscription(lambda: None, repeat(0.0))
        stored = replica_key(key)
        request = partial(AwaitRow, ANY, stored, revision)
        return LeaderWait(self._client(), request, stored.decode(), seconds, wake).start()


def _conditional(key: str, version: str | None) -> Batch | None:
    batch = Batch()
    if version != ANY_VERSION:
        if (revision := revision_of(version)) is None:
            return None
        batch.require(replica_key(key), revision)
    return batch


def name_of(row: Row) -> str:
    return table_key(row.key).partition("/")[2]
