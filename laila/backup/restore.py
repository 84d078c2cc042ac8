"""Restoring a backup. It writes what the target lacks, so it works for any site, and can be repeated.

An artifact that the store does not have gets the very bytes of the backup, with their version number and signatures.
One that it has is never rolled back: to overwrite it, the backup's content becomes its next version.

Nor is a variable: if the target has later versions, the backup's value is stored once more, after them.

A finished task conflicts only with another result. An unfinished one never replaces what the target knows about it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal

import msgspec

from laila.agents.liveness import AgentClock
from laila.agents.records import Claim, Failure
from laila.agents.signatures import Signatures
from laila.agents.task_logs import Record
from laila.agents.tasks import Tasks
from laila.artifacts import TrustSet
from laila.backup.archive import (
    PLAIN_FILES,
    REMOVAL,
    TASK,
    OnProgress,
    VerifiedBackup,
    backup_name,
    no_progress,
)
from laila.backup.batches import batches
from laila.backup.site import Site
from laila.backup.task_records import IntactRecord, TaskRecords
from laila.codec import Encoded
from laila.errors import ArtifactError, Busy, ConditionFailed, UntrustedSigner
from laila.pools import manifest_index
from laila.pools.base import Pool
from laila.pools.entries import header_of, with_evolution
from laila.pools.ids import (
    APPLICATION_ENTRY,
    EVOLUTION,
    INDEX,
    NAMED_ID,
    NAMED_VERSION,
    application_entry,
    is_entry,
    selects,
    split_application_entry,
    split_reference,
)
from laila.stores import rows
from laila.system.buffers import same
from laila.system.clock import SYSTEM
from laila.system.keyring import Keyring
from laila.system.name_rules import is_application_name

OnConflict = Literal["fail", "keep", "overwrite"]
_MAX_ATTEMPTS = 100


@dataclass(slots=True)
class RestoreReport:
    """The number of names of a backup, by what became of them.

    Attributes:
        unchanged: The target had the backup's version already.
        kept: It had another version, and still has.
        skipped: Entries, if the target cannot take them, or they were not asked for.
        unfit: The artifacts and tasks that the target cannot hold under their names, each with the reason.
    """

    restored: int = 0
    unchanged: int = 0
    kept: int = 0
    overwritten: int = 0
    skipped: int = 0
    unfit: dict[str, str] = field(default_factory=dict)


def restore_backup(
    site: Site,
    backup: VerifiedBackup,
    trust: TrustSet,
    on_conflict: OnConflict = "fail",
    progress: OnProgress = no_progress,
    *,
    entries: bool = True,
) -> RestoreReport:
    """Write a backup into a site whose programs have this `trust`. After an error of its storage, repeat the call.

    Raises:
        ConditionFailed: The site has other versions of some names, and `on_conflict` is "fail". Nothing was written.
        UntrustedSigner: The site belongs to another secret; or there is none, and the backup's writers are not trusted.
        Denied: The site belongs to a cluster, and this process cannot sign for that.
    """
    tally = _Tally(backup, on_conflict, progress)
    whole = _Restore(site, backup, "", trust, tally)
    parts = [whole]
    for application in filter(None, backup.artifact_digests):
        parts.append(_Restore(site.application(application), backup, application, trust, tally))
    pool = site.pool if entries else None
    if pool is not None:
        whole.compare_entries(pool)
    for part in parts:
        part.compare_artifacts()
        part.compare_tasks()
    if on_conflict == "fail":
        _require_no_conflict(sorted({name for part in parts for name in part.conflicts()}))
    for part in parts:
        part.certify_writers()
    site.skip_revisions(backup.summary.revision)
    for part in parts:
        part.write_artifacts()
    if pool is not None:
        whole.write_entries(pool)
    else:
        tally.report.skipped = backup.summary.entries
    for part in parts:
        part.write_tasks()  # last, because a result may tell its reader to load something
    return tally.report


def _require_no_conflict(conflicts: list[str]) -> None:
    if conflicts:
        raise ConditionFailed(
            f"nothing was restored: the target has other versions of {len(conflicts):,} of the backup's names, "
            f"such as {', '.join(conflicts[:3])}. Pass --keep-existing to restore only the others, or --overwrite "
            "to replace these too"
        )


class _Tally:
    """Decides what becomes of each name of a backup, and counts that."""

    def __init__(self, backup: VerifiedBackup, on_conflict: OnConflict, progress: OnProgress) -> None:
        self.report = RestoreReport()
        self.on_conflict = on_conflict
        self._total = backup.summary.names
        self._progress = progress
        self._done = 0
        self._bytes = 0

    def takes(self, equal: bool | None, size: int) -> bool:
        """Count a name, and return whether to write it. `equal` is None if the target does not have it."""
        self._done += 1
        self._bytes += size
        self._progress(self._done, self._total, self._bytes)
        if equal is None:
            self.report.restored += 1
            return True
        if equal:
            self.report.unchanged += 1
            return False
        if self.on_conflict == "keep":
            self.report.kept += 1
            return False
        self.report.overwritten += 1
        return True


class _Restore:
    """The restore of one application into its site, or with "" of the names that belong to none."""

    def __init__(
        self, site: Site, backup: VerifiedBackup, application: str, trust: TrustSet, tally: _Tally
    ) -> None:
        self._site = site
        self._backup = backup
        self._application = application
        saved = backup.artifact_digests[application]
        self._unfit = site.unfit_names(saved, (task_id for task_id, _ in backup.rows(TASK, application)))
        for name, reason in (self._unfit.artifacts | self._unfit.tasks).items():
            tally.report.unfit[backup_name(application, name)] = reason
        self._digests = {name: digest for name, digest in saved.items() if name not in self._unfit.artifacts}
        self._trust = trust
        self._tally = tally
        self._on_conflict = tally.on_conflict
        self._signatures = Signatures(trust)
        self._signatures.signer = site.keys.signer
        # The names that the target has, and whether with the backup's version.
        self._entries: dict[str, bool] = {}
        self._artifacts: dict[str, bool] = {}
        self._tasks: dict[str, bool] = {}
        self._nicknames: dict[tuple[str, str], str] = {}
        """Those of the entries that differ, by `_owner_of`."""
        self._unusable: set[str] = set()
        """The artifacts to overwrite that are damaged or untrusted, so that no version can follow them."""

    def compare_entries(self, pool: Pool) -> None:
        for batch in self._entry_batches() if pool.count() else ():
            for (key, record), stored in zip(
                batch, pool.backend.read([key for key, _ in batch]), strict=True
            ):
                if stored is not None:
                    self._entries[key] = same(stored, record)
                if stored is not None and self._may_name_a_conflict(key) and (name := header_of(record)[1]):
                    self._nicknames[_owner_of(key)] = name

    def _may_name_a_conflict(self, key: str) -> bool:
        """Return whether a record differs, or is a version: of a manifest's variable, only the index may differ."""
        return not self._entries[key] or selects(split_application_entry(key)[1], EVOLUTION)

    def compare_artifacts(self) -> None:
        for name in self._digests.keys() & self._site.names():
            try:
                stored = self._site.read(name)
                stored._require()
            except FileNotFoundError:
                continue
            except ArtifactError:
                stored = None
            self._artifacts[name] = stored is not None and stored.digest == self._digests[name].hex()
            if not self._artifacts[name] and self._on_conflict == "overwrite":
                if stored is not None:
                    self._site.keys.require_readable(name, stored.signer, stored.certificate)
                if stored is None or not (stored.verify(self._site.keys.trust) or stored.verify(self._trust)):
                    self._unusable.add(name)
        for name in self._additions()[:1]:
            self._site.keys.require_readable(name)

    def compare_tasks(self) -> None:
        existing = set(self._site.logs.task_ids())
        for task_id, saved in self._saved_tasks() if existing else ():
            if task_id not in existing:
                continue
            _, stored = self._stored_task(task_id)
            if _differ(saved, stored):
                self._tasks[task_id] = False
                for record in stored.results if self._on_conflict == "overwrite" else ():
                    self._site.keys.require_readable(task_id, record.file.signer, record.file.certificate)
            elif not _lacking(saved, stored):
                self._tasks[task_id] = True

    def conflicts(self) -> Iterator[str]:
        """Yield the names of which the target has another version."""
        for compared in (self._artifacts, self._tasks):
            for name, equal in compared.items():
                if not equal:
                    yield backup_name(self._application, name)
        for application, entry_id in self._differing_entries():
            yield backup_name(application, self._nicknames.get((application, entry_id), entry_id))

    def _differing_entries(self) -> set[tuple[str, str]]:
        return {_owner_of(key) for key, equal in self._entries.items() if not equal}

    def certify_writers(self) -> None:
        _certify_writers(self._site, self._backup.summary.writers, self._trust)

    def write_artifacts(self) -> None:
        for name in self._unusable:
            self._site.remove(name)
        # First, so that no reader finds an older version without the record. The target may have been lost and written
        # again, so even the next version of a name may be older than one that a reader has seen.
        if self._additions() or (self._on_conflict == "overwrite" and not all(self._artifacts.values())):
            self._site.allow_older_versions()
        for name, data in self._backup.rows(REMOVAL, self._application):
            self._site.add_removal(name, rows.VersionSummary.parse(name, data))
        for name, data in self._backup.rows(PLAIN_FILES, self._application):
            self._site.add_plain_files(name, data.decode(errors="ignore").split())
        for versions in batches((item, len(item[1])) for item in self._backup.artifacts(self._application)):
            new = []
            for name, file in versions:
                if name in self._digests and self._tally.takes(self._artifacts.get(name), len(file)):
                    artifact = rows.verified(name, file, None)
                    if name in self._artifacts and name not in self._unusable:
                        self._site.replace(name, artifact.copy())
                    else:
                        new.append((name, artifact))
            self._site.add(new)

    def write_tasks(self) -> None:
        for task_id, saved in self._saved_tasks():
            size = sum(len(record.data) for record in saved.records)
            if not self._tally.takes(self._tasks.get(task_id), size):
                continue
            if not any(self._write_task(task_id, saved) for _ in range(_MAX_ATTEMPTS)):
                raise Busy(f"agents keep changing task {task_id!r}; stop them, and run the restore again")

    def write_entries(self, whole: Pool) -> None:
        overwritten: dict[tuple[str, str], list[str]] = {}
        if self._on_conflict == "overwrite":
            overwritten = {owner: [] for owner in self._differing_entries()}
        ids: dict[str, list[str]] = {}
        for application, entry_id in overwritten:
            ids.setdefault(application, []).append(entry_id)
        with contextlib.ExitStack() as stack:
            for application, names in ids.items():
                stack.enter_context(manifest_index.replacing(_part_of(whole, application), names))
            self._write_records(whole, overwritten)
        for (application, entry_id), versions in overwritten.items():
            _make_latest(_part_of(whole, application), entry_id, versions)

    def _write_records(self, pool: Pool, versions: dict[tuple[str, str], list[str]]) -> None:
        """Write the records of all entries, and add to `versions` those that the backup has of these variables."""
        # Pins come first, so that an expired entry which a manifest keeps is not removed on arrival.
        for pins in (True, False):
            for batch in self._entry_batches(pins=pins):
                for stored, _ in batch if versions else ():
                    if selects(key := split_application_entry(stored)[1], EVOLUTION):
                        versions.get(_owner_of(stored), []).append(key)
                items = [
                    (key, record)
                    for key, record in batch
                    if self._tally.takes(self._entries.get(key), record.nbytes)
                ]
                for application, own_items in _by_application(items).items():
                    self._write_batch(pool, application, own_items)

    def _write_batch(self, whole: Pool, application: str, items: list[tuple[str, Encoded]]) -> None:
        """Write the entries of one application through its own pool, which keeps their indexes and their expiry."""

        def compared(key: str) -> bool | None:
            return self._entries.get(application_entry(application, key))

        pool = _part_of(whole, application)
        # Keeping or replacing an index would hide the other side's versions, so both are merged.
        pool.index.include([key for key, _ in items if compared(split_reference(key)[0] + INDEX) is False])
        pool.put_many([item for item in items if compared(item[0]) is None], replace=False)
        pool.put_many(
            [item for item in items if compared(item[0]) is not None and not item[0].endswith(INDEX)]
        )

    def _additions(self) -> list[str]:
        """Return the artifacts that will get the backup's own file."""
        return [name for name in self._digests if name not in self._artifacts or name in self._unusable]

    def _saved_tasks(self) -> Iterator[tuple[str, TaskRecords]]:
        for task_id, data in self._backup.rows(TASK, self._application):
            if task_id not in self._unfit.tasks:
                yield task_id, TaskRecords.parse(task_id, msgspec.msgpack.decode(data), self._signatures)

    def _stored_task(self, task_id: str) -> tuple[list[Record], TaskRecords]:
        log = list(self._site.logs.read(task_id))
        public = self._site.logs.public_result(task_id)
        return log, TaskRecords.parse(task_id, (record.data for record in log), self._signatures, public)

    def _write_task(self, task_id: str, saved: TaskRecords) -> bool:
        """Append what a task lacks. Return False if it must be read again."""
        logs = self._site.logs
        log, stored = self._stored_task(task_id)
        if _differ(saved, stored) and task_id not in self._tasks:  # it was finished during the restore
            return True
        lacking = _lacking(saved, stored)
        has_other_claim = lacking and stored.records and lacking[0].is_void_after(stored.records[-1])
        if _differ(saved, stored) or (has_other_claim and not stored.results):
            logs.remove(task_id, log)
            return False
        for record in lacking:
            is_certified_result = record in saved.results and self._site.keys.signer.certificate is not None
            status_byte = self._signatures.own_status_byte if is_certified_result else 0
            if (written := logs.append(task_id, log, record.data, status_byte=status_byte)) is None:
                return False
            log.append(written)
            if record in saved.results:
                logs.make_public(task_id, written, None)
        if lacking and isinstance(claim := lacking[-1].content, Claim):
            # Its process may be alive, and have ended this claim long ago.
            tasks = Tasks(logs, self._signatures, lambda claims: {}, AgentClock(lambda: 0, SYSTEM))
            tasks.release(task_id, [claim.lease], Failure())
        logs.sync(task_id)
        return True

    def _entry_batches(self, *, pins: bool | None = None) -> Iterator[list[tuple[str, Encoded]]]:
        def wanted(key: str) -> bool:
            return is_entry(key) and pins in (
                None,
                split_reference(key.removesuffix(APPLICATION_ENTRY))[1].startswith((NAMED_ID, NAMED_VERSION)),
            )

        return batches((item, item[1].nbytes) for item in self._backup.entries(wanted))


def _owner_of(stored: str) -> tuple[str, str]:
    """Return the application and the id of the entry to which a record belongs, such as one of its versions."""
    application, key = split_application_entry(stored)
    if application and not is_application_name(application):
        return "", stored
    return application, split_reference(key)[0]


def _part_of(whole: Pool, application: str) -> Pool:
    return whole.application(application) if application else whole


def _make_latest(pool: Pool, entry_id: str, restored: list[str]) -> None:
    """Make an overwritten entry the highest version of its history, and the `restored` versions the most recent."""
    if (highest := pool.index.latest(entry_id)) is None:
        return
    if not restored:  # it had no history at the time of the backup
        pool.index.prune(entry_id)
        return
    head, version = pool.backend.read([entry_id, max(restored, key=_evolution_of)])
    record = version if head is None else head  # a manifest stores only the version
    if record is None:
        return
    with pool.index.storing(dict.fromkeys(restored, record)):
        pass
    if highest not in restored:
        evolution = _evolution_of(highest) + 1
        keys = [f"{entry_id}{EVOLUTION}{evolution}"]
        if head is not None:
            keys.append(entry_id)
        manifest_index.store(pool, keys, [with_evolution(record, evolution)] * len(keys))


def _evolution_of(key: str) -> int:
    return int(key.rpartition("=")[2])


def _by_application(items: list[tuple[str, Encoded]]) -> dict[str, list[tuple[str, Encoded]]]:
    """Group entries by their application, each with the key that it has there."""
    groups: dict[str, list[tuple[str, Encoded]]] = {}
    for stored, record in items:
        application, key = split_application_entry(stored)
        if not is_application_name(application):  # no address leads to such a record
            application = ""
            key = stored
        groups.setdefault(application, []).append((key, record))
    return groups


def _differ(saved: TaskRecords, stored: TaskRecords) -> bool:
    """Return whether a task is finished in the backup and in the target, but the target lacks the backup's result."""
    contents = [record.content for record in stored.results]
    return bool(saved.results and contents) and saved.results[0].content not in contents


def _lacking(saved: TaskRecords, stored: TaskRecords) -> list[IntactRecord]:
    """Return the rest of the backup's log if the target has its beginning, and otherwise only the missing results."""
    files = [record.data for record in stored.records]
    if files == [record.data for record in saved.records[: len(files)]]:
        return saved.records[len(files) :]
    return [record for record in saved.results if record.data not in files]


def _certify_writers(site: Site, writers: list[list[str]], trust: TrustSet) -> None:
    """Make the backup's signers trusted under the current secret, as a rotation does."""
    secret = site.keys.secret
    current = trust if secret is None else TrustSet(secret=Keyring(secret.secrets[:1]))
    keys = {
        bytes.fromhex(key)
        for key, certificate in writers
        if current.trusts(bytes.fromhex(key), bytes.fromhex(certificate) or None) is None
    }
    if secret is not None:
        site.certify(keys, secret.secrets)
    elif keys:
        options = " ".join(f"--trust {key.hex()}" for key in sorted(keys))
        raise UntrustedSigner(
            f"nothing was restored: others have signed parts of this backup; pass --secret-file, or {options}"
        )
