"""The sites that keep artifacts and tasks in a table: a pool, the pool of nodes, and replicas."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache, partial
from pathlib import Path

from laila.agents.on_pool import CONTENT_SPACES, LIVENESS_SPACES, TASKS, PoolStorage, records_in
from laila.artifacts import Artifact, TrustSet, storing
from laila.backup import credentials
from laila.backup.archive import PLAIN_FILES, REMOVAL, BackupSummary, backup_name
from laila.backup.dump import Dump
from laila.backup.site import Site
from laila.codec import Buffer
from laila.coordination.application_table import ApplicationTable, keys_in, split_application, table_of
from laila.coordination.credential_registry import CREDENTIALS
from laila.coordination.lock_queue import LOCK_SPACES
from laila.coordination.succession import record_restore
from laila.coordination.table import RowWrite, StoredRow, Table, space_of
from laila.errors import BadConfig, Corrupt, LimitExceeded
from laila.pools.base import Pool
from laila.pools.ids import APPLICATION_ENTRY, NO_ENTRIES, split_application_entry
from laila.pools.record_format import bare_prefix
from laila.replication import deferred_level
from laila.replication.addresses import is_node, joined_address
from laila.replication.admin import revision_floor
from laila.replication.batch import Batch, Value
from laila.replication.client import Client
from laila.replication.commands import ENTRY, FILE, ROW, Row
from laila.replication.pool import ReplicatedPool, record_of
from laila.replication.protocol import ANY, SkipTo
from laila.replication.replica_table import ReplicaTable, replica_key, table_key
from laila.stores import rows
from laila.stores.expiry_rows import marking
from laila.stores.kept_rows import KeptRows
from laila.stores.replicated.adoption import ADOPTED, adopt_files, waiting_names
from laila.stores.rows import VersionSummary, key_of
from laila.stores.shared.on_pool import OnPool
from laila.stores.table_store import PlainFileRows, TableStore
from laila.system.files.durable_files import cache_home
from laila.system.name_rules import is_application_name
from laila.system.records import later_release
from laila.system.runtime.clock import SYSTEM
from laila.trust.keyring import Keyring

ENTRIES = "the entries"
"""Their name among those that a backup lacks."""
_TIMEOUT = 30.0
_GROUP_BYTES = 256 << 10
_NO_ENTRIES = tuple(f"{end}{mark}".encode() for end in NO_ENTRIES for mark in ("", APPLICATION_ENTRY))
_APPLICATION_ENTRY = APPLICATION_ENTRY.encode()
_NO_ROW = ENTRY
_PLAIN = "plain"
_NOT_EXPORTED = (
    *LIVENESS_SPACES,
    *LOCK_SPACES,
    CREDENTIALS,
    rows.CERTIFICATES,
    rows.RESTORES,
    rows.REMOVALS,
    rows.KEPT,
    rows.EXPIRING,
)
"""The spaces whose rows a restore does not need. Removals are exported only if they have a signer."""


class TableSite(Site):
    """A table, and its `pool` unless nodes serve it.

    `trust` has the signers whose versions may be replaced. `entries_at` tells where the entries are, if there are
    any that this site cannot reach. `client` is that of the table's replicas, if it has any.
    """

    def __init__(
        self,
        table: Table,
        pool: Pool | None,
        trust: TrustSet,
        secret: Keyring | None,
        entries_at: str = "",
        *,
        client: Client | None = None,
    ) -> None:
        self._entries_at = entries_at
        self._client = client
        self._is_whole = True
        """False if the entries are left out."""
        self.location = table.location
        self.id = hashlib.sha256(f"{table.location} {table.stored_info().id}".encode()).hexdigest()
        if pool is None:  # with `--keep`, backups without the entries must not displace those that have them
            self.id = hashlib.sha256(self.id.encode()).hexdigest()
        self.keys = rows.store_keys(table, None, None, secret)
        self.logs = PoolStorage(table, trust, SYSTEM, None).logs
        self.pool = pool
        self.table = table
        self._trust = trust
        self._secret = secret
        self.store: TableStore = TableStore(table, rows.store_keys(table, None, trust, secret), _TIMEOUT)

    def exists(self) -> bool:
        return (
            bool(self._entries_at)
            or self.table.is_in_use(CONTENT_SPACES)
            or (self.pool is not None and self.pool.count() > 0)
        )

    def export(self, dump: Dump) -> None:
        self._describe(dump)
        self._export_together(dump, keys_in(self.table, (TASKS, rows.REMOVALS, _PLAIN)))
        for key in keys_in(self.table, [rows.ARTIFACTS]):  # they may have any size
            self._export_alone(dump, key)
        earlier = _EarlierExport(dump, self.table)
        for key in keys_in(self.table, [rows.EARLIER]):  # after them, so that none is replaced unseen
            earlier.add(key)
        if self.pool is not None:
            dump.add_entries(self.pool.backend)
        elif self._entries_at:
            dump.summary.missing[ENTRIES] = (
                f"nodes do not export those of this pool; use --store {self._entries_at}, or pass --without-entries"
            )
        else:
            dump.summary.notes.append("it has no entries")

    def _describe(self, dump: Dump) -> None:
        dump.now = self.time
        dump.summary.application = self.table.application
        dump.learn(rows.certificates(self.table))
        credentials.export_credentials(self.table, dump.summary)
        if self._is_whole:
            dump.summary.origin = self.table.stored_info().id
        if self._client is not None:
            dump.summary.level = deferred_level.level_of(self._client)

    def without_entries(self) -> Site:
        site = TableSite(self.table, None, self._trust, self._secret, client=self._client)
        site._is_whole = False
        return site

    def limit_level(self, level: int) -> None:
        if self._client is not None:
            deferred_level.limit(self._client, level)

    def take_over_from(self, origin: str) -> None:
        record_restore(self.table, origin)

    def _export_together(self, dump: Dump, keys: list[str]) -> None:
        remaining = dict.fromkeys(keys)
        try:
            for key, row in self.table.scan(keys):
                _export_row(dump, key, row)
                del remaining[key]
        except LimitExceeded:
            for key in remaining:
                self._export_alone(dump, key)

    def _export_alone(self, dump: Dump, key: str) -> None:
        try:
            (row,) = self.table.get([key])
        except LimitExceeded as error:
            application, own_key = split_application(key)
            dump.skip_oversized(backup_name(application, own_key.removeprefix(f"{rows.ARTIFACTS}/")), error)
            return
        if row is not None:
            _export_row(dump, key, row)

    def application(self, name: str) -> Site:
        pool = self.pool and self.pool.application(name)
        table = ApplicationTable(self.table, name)
        return ApplicationSite(table, pool, self._trust, self._secret, self._entries_at, client=self._client)

    def names(self) -> list[str]:
        expired = set(self.store.expired(self.store.expiring()))
        return [name for name in self.store.names() if name not in expired]

    def time(self) -> float:
        return self.table.time()

    def remove_expired(self, names: Collection[str]) -> None:
        for name in self.store.expired([name for name in self.store.expiring() if name in names]):
            self.store.remove_expired(name)

    def read(self, name: str) -> Artifact:
        return rows.verified(name, self.store.row(name).value, None)

    def digests(self, names: Sequence[str]) -> list[str | None]:
        found = zip(names, self.table.get(list(map(key_of, names)), values=False), strict=True)
        return [
            None if row is None else VersionSummary.parse(name, row.summary).digest for name, row in found
        ]

    def certify(self, keys: Iterable[bytes], secrets: Sequence[str], *, everywhere: bool) -> None:
        rows.add_certificates(self.table.whole if everywhere else self.table, keys, secrets)

    def restore_credentials(self, summary: BackupSummary, *, is_whole: bool) -> list[str]:
        return credentials.restore_credentials(self.table, summary, is_whole=is_whole)

    def allow_older_versions(self) -> None:
        if not self.table.info().detects_rollback:
            OnPool(self.table, self.store.keys, cache_home(), 0, _TIMEOUT, "").restored()

    def add(self, artifacts: Sequence[tuple[str, Artifact]]) -> None:
        for name, artifact in artifacts:
            summary = rows.summary_of(artifact, self.keys.signer)
            own = RowWrite(key_of(name), None, storing.file_bytes(artifact), summary)
            self.table.write_all([*marking(artifact.version), own])

    def replace(self, name: str, artifact: Artifact) -> None:
        self.store.save(name, artifact.copy(), expires=artifact.version.expires if artifact.version else None)

    def add_earlier(self, name: str, artifact: Artifact) -> None:
        summary = rows.summary_of(artifact, self.keys.signer)
        self.store.kept.add(name, artifact.sequence, storing.file_bytes(artifact), summary)

    def add_removal(self, name: str, last: VersionSummary) -> None:
        self.table.put(f"{rows.REMOVALS}/{name}", None, summary=last.packed())

    def add_plain_files(self, name: str, file_ids: Sequence[str]) -> None:
        archive = PlainFileRows(self.table, name)
        archive.add([file_id for file_id in file_ids if file_id not in archive])


class ApplicationSite(TableSite):
    """The artifacts, tasks and entries of one application."""

    def application(self, name: str) -> Site:
        raise BadConfig(
            f"nothing was restored: this backup has applications of its own, such as {name!r}; choose one with "
            "--application, or restore all of them into an address that names no application"
        )


class ReplicaSite(TableSite):
    """Replicas. A backup is a snapshot of the leader, and a restore writes through the log.

    A copy of a replica's files would belong to one membership and one format. A restored store has a new id, as in
    etcd, so a surviving disk or program of the old one is refused instead of mixing two histories.
    """

    _client: Client

    def __init__(
        self, pool: ReplicatedPool, trust: TrustSet, secret: Keyring | None, address: str = ""
    ) -> None:
        """`address` is how a command names the replicas, by default as their list."""
        client = pool.backend.client
        table = ReplicaTable(lambda: client)
        table.location = address or joined_address(sorted(client.transport.listed))
        super().__init__(table, pool, trust, secret, client=client)
        directories = [Path(address) for address in self._client.transport.listed if not is_node(address)]
        adopt_files(self._client, directories, self.store.keys)

    def export(self, dump: Dump) -> None:
        self._describe(dump)
        for name in filter(None, waiting_names(self._client) or ()):
            dump.summary.missing[name] = (
                "its file is not part of the store, because its signer is not trusted"
            )
        with self._client.snapshot() as (summary, snapshot, renew):
            dump.keep_alive = renew
            dump.summary.revision = summary.revision
            dump.total = sum(summary.totals.get(space, (0, 0))[0] for space in (ENTRY, FILE, ROW))
            _export_snapshot(dump, snapshot, _EarlierExport(dump, self.table))

    def skip_revisions(self, revision: int) -> None:
        # The backup's store may have issued any number of revisions after it.
        has_gone_back = self._client.next_change([_NO_ROW], None)[0] < revision
        self._client.request(
            SkipTo(ANY, max(revision_floor(), revision + 1), begins_history=has_gone_back), doubts=[]
        )

    def add(self, artifacts: Sequence[tuple[str, Artifact]]) -> None:
        batch = Batch()
        for name, artifact in artifacts:
            summary = rows.summary_of(artifact, self.keys.signer)
            for marker in marking(artifact.version):
                batch.put(replica_key(marker.key), Value([]), summary=marker.summary)
            batch.put(
                replica_key(key_of(name)),
                Value([storing.file_bytes(artifact)]),
                summary=summary,
                replace=False,
            )
        self._client.commit(batch)


class _EarlierExport:
    """Exports the kept files of a table, but not those of an artifact that was removed since (stores/retention.py)."""

    def __init__(self, dump: Dump, table: Table) -> None:
        self._dump = dump
        self._table = table
        self._has_files = lru_cache(maxsize=1)(self._is_listed)  # the files of a name follow each other

    def add(self, key: str, file: Buffer | None = None) -> None:
        """Export the row with this key. Its `file` is read unless it is given."""
        application, own_key = split_application(key)
        name, _, number = own_key.removeprefix(f"{rows.EARLIER}/").partition("/")
        is_valid = number.isdecimal() and (not application or is_application_name(application))
        if not is_valid or not self._has_files(application, name):
            return
        if file is None:
            load = partial(self._kept(application).load, name, int(number))
        else:
            load = partial(rows.verified, name, file, None)
        self._dump.add_earlier(name, int(number), load, application)

    def _is_listed(self, application: str, name: str) -> bool:
        return bool(self._kept(application).sequences(name))

    def _kept(self, application: str) -> KeptRows:
        return KeptRows(table_of(self._table, application), self._dump.trust_in(application))


def _export_snapshot(dump: Dump, snapshot: Iterable[Row], earlier: _EarlierExport) -> None:
    """A store may have millions of small entries, so they take the shortest way."""
    small: list[tuple[bytes, bytes]] = []
    total = 0
    for row in snapshot:
        key = row.key
        value = row.value or b""
        if key[:1] == ROW and space_of(table_key(key)) == rows.EARLIER:
            earlier.add(table_key(key), value)  # the keys of all artifacts sort before these
        elif key[:1] in (FILE, ROW):
            _export_row(dump, table_key(key), StoredRow("", row.summary or b"", value))
        elif key == ADOPTED or (key[:1] == ENTRY and key.endswith(_NO_ENTRIES)):
            continue
        elif key[:1] != ENTRY:
            _note_unknown(dump, key[:1].hex())
        elif type(value) is bytes and value.startswith(bare_prefix(len(value))):
            if key.endswith(_APPLICATION_ENTRY):
                dump.note_application(split_application_entry(key[1:].decode(errors="replace"))[0])
            small.append((key[1:], value))
            total += len(key) + len(value)
            if total >= _GROUP_BYTES:
                dump.add_small_entries(small)
                small = []
                total = 0
        else:
            name = key[1:].decode(errors="replace")
            try:
                dump.add_entry(name, record_of(row), row.revision)
            except Corrupt:
                dump.skip_damaged_entry(name)
    dump.add_small_entries(small)


def _export_row(dump: Dump, key: str, row: StoredRow) -> None:
    application, own_key = split_application(key)
    if application and not is_application_name(application):  # no address leads to such a row
        return
    space, _, name = own_key.partition("/")
    if space == rows.ARTIFACTS:
        dump.add_artifact(name, partial(rows.verified, name, row.value, None), application)
    elif space == TASKS:
        dump.add_task(name, records_in(row), application=application)
    elif space == rows.REMOVALS and rows.signer_of(row):
        dump.add_row(backup_name(application, REMOVAL + name), row.summary)
    elif space == _PLAIN:
        dump.add_row(backup_name(application, PLAIN_FILES + name), row.value)
    elif space not in _NOT_EXPORTED:
        _note_unknown(dump, space)


def _note_unknown(dump: Dump, kind: str) -> None:
    dump.summary.missing[f"rows of the kind {kind!r:.50}"] = str(later_release("this kind"))
