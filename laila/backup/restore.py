"""Restoring a backup. It writes what the target lacks, so it works for any members, and can be repeated.

An artifact that the store does not have gets the very bytes of the backup, with their version number and signatures.
One that it has is never rolled back: to overwrite it, the backup's content becomes its next version.

A restored store has a new id, as in etcd. A surviving disk or program of the old one is refused, instead of mixing two
histories.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal, TypeVar

from laila.artifacts import TrustSet
from laila.artifacts.stores import rows
from laila.artifacts.stores.replicated.store import ReplicatedStore
from laila.artifacts.stores.rows import VersionSummary
from laila.backup.archive import OnProgress, VerifiedBackup, no_progress
from laila.codec import Encoded
from laila.errors import ConditionFailed, UntrustedSigner
from laila.pools.base import Pool
from laila.pools.expiry import NOTICE_KEY
from laila.pools.ids import INDEX, NAMED_ID, NAMED_VERSION, split_reference
from laila.replication.admin import revision_floor
from laila.replication.client import Batch, Client, Value
from laila.replication.commands import MAX_INLINE_OPERATIONS
from laila.replication.pool import ReplicatedPool
from laila.replication.protocol import ANY, SkipTo
from laila.replication.replica_table import ReplicaTable, replica_key
from laila.system.buffers import same
from laila.system.keyring import Keyring

T = TypeVar("T")
OnConflict = Literal["fail", "keep", "overwrite"]
_ROW_OVERHEAD = 400


@dataclass(slots=True)
class RestoreReport:
    """The number of names of a backup, by what became of them.

    Attributes:
        unchanged: The target had the backup's version already.
        kept: It had another version, and still has.
        skipped: Artifacts, if the target is a pool.
    """

    restored: int = 0
    unchanged: int = 0
    kept: int = 0
    overwritten: int = 0
    skipped: int = 0


def restore_entries(
    pool: Pool, backup: VerifiedBackup, on_conflict: OnConflict = "fail", progress: OnProgress = no_progress
) -> RestoreReport:
    """Write the entries of a backup into any pool. Raises ConditionFailed like `restore_backup`."""
    restore = _Restore(backup, on_conflict, progress)
    restore.compare_entries(pool)
    restore.require_no_conflict()
    restore.write_entries(pool)
    restore.report.skipped = backup.summary.artifacts
    return restore.report


def restore_backup(
    client: Client,
    backup: VerifiedBackup,
    trust: TrustSet,
    secret: Keyring | None,
    on_conflict: OnConflict = "fail",
    progress: OnProgress = no_progress,
) -> RestoreReport:
    """Write a backup into a store whose cluster has this `secret`, and whose programs have this `trust`.

    Raises:
        ConditionFailed: The store has other versions of some names, and `on_conflict` is "fail". Nothing was written.
        UntrustedSigner: There is no secret, and the signers of the artifacts are not trusted.
        QuorumLost: No majority answered. Repeat the call to continue.
    """
    restore = _Restore(backup, on_conflict, progress)
    with ReplicatedPool(client) as pool, ReplicatedStore(client, trust=trust, secret=secret) as store:
        restore.compare_entries(pool)
        restore.compare_artifacts(client)
        restore.require_no_conflict()
        _certify_writers(client, backup.summary.writers, trust, secret)
        # The backup's store may have issued any number of revisions after it.
        client.request(SkipTo(ANY, max(revision_floor(), backup.summary.revision + 1)))
        restore.write_artifacts(client, store)
        restore.write_entries(pool)
    return restore.report


class _Restore:
    def __init__(self, backup: VerifiedBackup, on_conflict: OnConflict, progress: OnProgress) -> None:
        self._backup, self._on_conflict, self._progress = backup, on_conflict, progress
        self.report = RestoreReport()
        self._entries: dict[str, bool] = {}
        self._artifacts: dict[str, bool] = {}
        """The names that the target has, and whether with the backup's version."""
        self._done = self._bytes = 0

    def compare_entries(self, pool: Pool) -> None:
        for batch in self._entry_batches() if pool.count() else ():
            for (key, record), stored in zip(
                batch, pool.backend.read([key for key, _ in batch]), strict=True
            ):
                if stored is not None:
                    self._entries[key] = same(stored, record)

    def compare_artifacts(self, client: Client) -> None:
        digests = self._backup.artifact_digests
        for name, row in zip(
            digests,
            ReplicaTable(lambda: client).get(list(map(rows.key_of, digests)), values=False),
            strict=True,
        ):
            if row is not None:
                self._artifacts[name] = VersionSummary.parse(name, row.summary).digest == digests[name].hex()

    def require_no_conflict(self) -> None:
        conflicts = sorted(name for name, equal in (self._artifacts | self._entries).items() if not equal)
        if conflicts and self._on_conflict == "fail":
            raise ConditionFailed(
                f"nothing was restored: the target has other versions of {len(conflicts):,} of the backup's names, "
                f"such as {', '.join(conflicts[:3])}. Pass --keep-existing to restore only the others, or --overwrite "
                "to replace these too"
            )

    def write_artifacts(self, client: Client, store: ReplicatedStore) -> None:
        for versions in _batches((item, len(item[1])) for item in self._backup.artifacts()):
            batch = Batch()
            for name, data in versions:
                if self._takes(self._artifacts.get(name), len(data)):
                    artifact = rows.verified(name, data, None)
                    if name in self._artifacts:
                        store.save(name, artifact.copy())
                    else:
                        batch.put(
                            replica_key(rows.key_of(name)),
                            Value([data]),
                            summary=VersionSummary.of(artifact).packed(),
                            replace=False,
                        )
            client.commit(batch)

    def write_entries(self, pool: Pool) -> None:
        # Pins come first, so that an expired entry which a manifest keeps is not removed on arrival.
        for pins in (True, False):
            for batch in self._entry_batches(pins=pins):
                items = [
                    (key, record)
                    for key, record in batch
                    if self._takes(self._entries.get(key), record.nbytes)
                ]
                # Keeping or replacing an index would hide the other side's versions, so both are merged.
                keys = [
                    key for key, _ in items if self._entries.get(split_reference(key)[0] + INDEX) is False
                ]
                pool.index.include(keys)
                pool.put_many([item for item in items if item[0] not in self._entries], replace=False)
                pool.put_many(
                    [item for item in items if item[0] in self._entries and not item[0].endswith(INDEX)]
                )

    def _entry_batches(self, *, pins: bool | None = None) -> Iterator[list[tuple[str, Encoded]]]:
        def wanted(key: str) -> bool:
            return key != NOTICE_KEY and pins in (
                None,
                split_reference(key)[1].startswith((NAMED_ID, NAMED_VERSION)),
            )

        return _batches((item, item[1].nbytes) for item in self._backup.entries(wanted))

    def _takes(self, equal: bool | None, size: int) -> bool:
        """Count a name, and return whether to write it. `equal` is None if the target does not have it."""
        outcome = {None: "restored", True: "unchanged", False: "overwritten"}[equal]
        outcome = "kept" if equal is False and self._on_conflict == "keep" else outcome
        setattr(self.report, outcome, getattr(self.report, outcome) + 1)
        self._done, self._bytes = self._done + 1, self._bytes + size
        self._progress(self._done, self._backup.summary.artifacts + self._backup.summary.entries, self._bytes)
        return outcome in ("restored", "overwritten")


def _batches(sized: Iterable[tuple[T, int]]) -> Iterator[list[T]]:
    """Group items so that each group fits into one entry of the log."""
    batch, total = list[T](), 0
    for item, size in sized:
        if batch and total + size > MAX_INLINE_OPERATIONS:
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size + _ROW_OVERHEAD
    if batch:
        yield batch


def _certify_writers(
    client: Client, writers: list[list[str]], trust: TrustSet, secret: Keyring | None
) -> None:
    """Make the artifacts' signers trusted under the current secret, as a rotation does."""
    current = trust if secret is None else TrustSet(secret=Keyring(secret.secrets[:1]))
    keys = {
        bytes.fromhex(key)
        for key, certificate in writers
        if current.trusts(bytes.fromhex(key), bytes.fromhex(certificate) or None) is None
    }
    if secret is not None:
        rows.add_certificates(ReplicaTable(lambda: client), keys, secret.secrets)
    elif keys:
        options = " ".join(f"--trust {key.hex()}" for key in sorted(keys))
        raise UntrustedSigner(
            f"nothing was restored: others have signed artifacts in this backup; pass --secret-file, or {options}"
        )
