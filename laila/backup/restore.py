"""Restoring a backup. It writes what the target lacks, so it works for any site, and can be repeated.

An artifact that the store does not have gets the very bytes of the backup, with their version number and signatures.
One that it has is never rolled back: to overwrite it, the backup's content becomes its next version.

Nor is a variable: if the target has later versions, the backup's value is stored once more, after them. A version that
a manifest names by its number is never changed or removed, unless the backup replaces that manifest too.

An artifact's earlier versions are restored only beside the backup's own file. Otherwise the target has another history.

A finished task conflicts only with another result. An unfinished one never replaces what the target knows about it.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from laila.agents.liveness import AgentClock
from laila.agents.records import Claim, Failure
from laila.agents.signatures import Signatures
from laila.agents.task_logs import Record
from laila.agents.tasks import Tasks
from laila.artifacts import Artifact, TrustSet, storing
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
from laila.backup.entry_restore import EntryRestore
from laila.backup.selection import EVERYTHING, SelectedBackup, Selection
from laila.backup.site import Site
from laila.backup.tally import OnConflict, RestoreReport, Tally
from laila.backup.task_records import IntactRecord, TaskRecords
from laila.errors import ArtifactError, Busy, ConditionFailed, Denied, UntrustedSigner
from laila.stores import retention, rows
from laila.system.runtime.clock import SYSTEM
from laila.trust.keyring import Keyring
from laila.trust.secret import named_in

_MAX_ATTEMPTS = 100


def restore_backup(
    site: Site,
    verified: VerifiedBackup,
    trust: TrustSet,
    on_conflict: OnConflict = "fail",
    progress: OnProgress = no_progress,
    *,
    entries: bool = True,
    selection: Selection = EVERYTHING,
) -> RestoreReport:
    """Write a backup into a site whose programs have this `trust`. After an error of its storage, repeat the call.

    Raises:
        NotFound: The backup lacks a name or the application of the `selection`.
        ConditionFailed: The site has other versions of some names, and `on_conflict` is "fail"; or overwriting them
            would break a manifest. Nothing was written.
        UntrustedSigner: The site belongs to another secret; or there is none, and the backup's writers are not trusted.
        Denied: The site belongs to a cluster, and this process cannot sign for that.
    """
    _require_authority(site, verified, selection)
    backup = SelectedBackup(verified, selection)
    tally = Tally(backup.summary.names, on_conflict, progress)
    parts = [_Restore(site, backup, "", trust, tally)]
    for application in filter(None, backup.artifact_digests):
        parts.append(_Restore(site.application(application), backup, application, trust, tally))
    pool = site.pool if entries else None
    entry_restore = None if pool is None else EntryRestore(pool, backup, tally)
    conflicts = set() if entry_restore is None else entry_restore.compare()
    for part in parts:
        part.compare_artifacts()
        part.compare_tasks()
        conflicts.update(part.conflicts())
    if on_conflict == "fail":
        _require_no_conflict(sorted(conflicts))
    if selection == EVERYTHING:
        site.limit_level(backup.summary.level)
    if not verified.is_confined:  # before the data, which a revoked credential must not reach
        tally.report.credentials = site.restore_credentials(backup.summary, is_whole=selection == EVERYTHING)
    for part in parts:
        part.certify_writers(is_confined=verified.is_confined)
    site.skip_revisions(backup.summary.revision)
    for part in parts:
        part.write_artifacts()
    if entry_restore is None:
        tally.report.skipped = backup.summary.entries
    else:
        entry_restore.write()
    for part in parts:
        part.write_tasks()  # last, because a result may tell its reader to load something
    has_other_data = on_conflict == "keep" and tally.report.kept > 0
    is_complete = not (backup.summary.missing or tally.report.skipped or tally.report.unfit or has_other_data)
    if is_complete and backup.summary.origin:
        site.take_over_from(backup.summary.origin)
    return tally.report


def _require_authority(site: Site, backup: VerifiedBackup, selection: Selection) -> None:
    """Raise Denied if a named credential would write, or would have its backup write, outside of an application."""
    if site.keys.secret is not None and (named := named_in(site.keys.secret.own)):
        raise Denied(f"nothing was restored: {named} may not restore a backup; name the cluster's secret")
    if backup.is_confined and not (site.keys.trust.application or selection.target):
        raise Denied(
            f"nothing was restored: a credential of the application {backup.summary.application!r} has signed this "
            "backup, so it cannot be trusted with a whole storage; name an application in the address"
        )


def _require_no_conflict(conflicts: list[str]) -> None:
    if conflicts:
        raise ConditionFailed(
            f"nothing was restored: the target has other versions of {len(conflicts):,} of the backup's names, "
            f"such as {', '.join(conflicts[:3])}. Pass --keep-existing to restore only the others, or --overwrite "
            "to replace these too"
        )


class _Restore:
    """The restore of one application's artifacts and tasks into its site; with "", of those that belong to none."""

    def __init__(
        self, site: Site, backup: SelectedBackup, application: str, trust: TrustSet, tally: Tally
    ) -> None:
        self._site = site
        self._backup = backup
        self._application = application
        saved = backup.artifact_digests[application]
        self._unfit = site.unfit_names(saved, (task_id for task_id, _ in backup.rows(TASK, application)))
        for name, reason in (self._unfit.artifacts | self._unfit.tasks).items():
            tally.report.unfit[backup_name(application, name)] = reason
        self._digests = {name: digest for name, digest in saved.items() if name not in self._unfit.artifacts}
        trust = trust.for_application(site.keys.trust.application)
        self._trust = trust
        self._tally = tally
        self._on_conflict = tally.on_conflict
        self._signatures = Signatures(trust)
        self._signatures.signer = site.keys.signer
        # The names that the target has, and whether with the backup's version.
        self._artifacts: dict[str, bool] = {}
        self._tasks: dict[str, bool] = {}
        self._unusable: set[str] = set()
        """The artifacts to overwrite that are damaged or untrusted, so that no version can follow them."""
        self._identical: set[str] = set()
        """The artifacts of which the target has the backup's own file."""

    def compare_artifacts(self) -> None:
        for name in self._digests.keys() & self._site.names():
            try:
                stored = self._site.read(name)
                storing.require_valid(stored)
            except FileNotFoundError:
                continue
            except ArtifactError:
                stored = None
            self._artifacts[name] = stored is not None and self._matches(name, stored)
            if not self._artifacts[name] and self._on_conflict == "overwrite":
                if stored is not None:
                    self._site.keys.require_readable(name, stored.signer, stored.certificate)
                if stored is None or not self._is_trusted(stored):
                    self._unusable.add(name)
        for name in self._additions()[:1]:
            self._site.keys.require_readable(name)

    def _matches(self, name: str, stored: Artifact) -> bool:
        """Whether the target has the backup's version, or a later one with its content, as after an overwrite."""
        if stored.digest == self._digests[name].hex():
            self._identical.add(name)
            return True
        saved = rows.verified(name, self._backup.artifact(name, self._application), None)
        is_later = (stored.sequence or 0) > (saved.sequence or 0)
        return is_later and storing.have_same_items(stored, saved) and self._is_trusted(stored)

    def _is_trusted(self, artifact: Artifact) -> bool:
        return artifact.verify(self._site.keys.trust) or artifact.verify(self._trust)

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

    def certify_writers(self, *, is_confined: bool) -> None:
        """Make the backup's signers trusted under the current secret, as a rotation does, and as widely as they were.

        A backup that `is_confined` was made with a named credential, whose word counts only in this application.
        """
        summary = self._backup.summary
        source = self._backup.source_of(self._application)
        if source is None:
            return
        own = summary.application_writers.get(source, [])
        if is_confined:
            self._certify([*own, *summary.writers], everywhere=False)
        else:
            self._certify(summary.writers, everywhere=True)
            self._certify(own, everywhere=False)

    def _certify(self, writers: list[list[str]], *, everywhere: bool) -> None:
        if not writers:
            return
        secret = self._site.keys.secret
        current = self._trust if secret is None else TrustSet(secret=Keyring(secret.secrets[:1]))
        current = current.for_application("" if everywhere else self._trust.application)
        keys = {
            bytes.fromhex(key)
            for key, certificate in writers
            if current.trusts(bytes.fromhex(key), bytes.fromhex(certificate) or None) is None
        }
        if secret is not None:
            self._site.certify(keys, secret.secrets, everywhere=everywhere)
        elif keys:
            options = " ".join(f"--trust {key.hex()}" for key in sorted(keys))
            raise UntrustedSigner(
                f"nothing was restored: others have signed parts of this backup; pass --secret-file, or {options}"
            )

    def write_artifacts(self) -> None:
        self._site.remove_expired(self._digests)
        for name in self._unusable:
            self._site.store.remove(name)
        # First, so that no reader finds an older version without the record. The target may have been lost and written
        # again, so even the next version of a name may be older than one that a reader has seen.
        if self._additions() or (self._on_conflict == "overwrite" and not all(self._artifacts.values())):
            self._site.allow_older_versions()
        for name, data in self._backup.rows(REMOVAL, self._application):
            self._site.add_removal(name, rows.VersionSummary.parse(name, data))
        for name, data in self._backup.rows(PLAIN_FILES, self._application):
            self._site.add_plain_files(name, data.decode(errors="ignore").split())
        files = ((name, self._backup.artifact(name, self._application)) for name in self._digests)
        for batch in batches((item, len(item[1])) for item in files):
            self._write_batch(batch)
        for name, file in self._backup.earlier(self._identical.__contains__, self._application):
            self._site.add_earlier(name, rows.verified(name, file, None))

    def _write_batch(self, files: list[tuple[str, memoryview]]) -> None:
        new = []
        for name, file in files:
            artifact = rows.verified(name, file, None)
            if retention.is_expired(artifact.version, self._site.time):
                self._tally.report.expired += 1
            elif not self._tally.takes(self._artifacts.get(name), len(file)):
                continue
            elif name in self._artifacts and name not in self._unusable:
                self._site.replace(name, artifact)
            else:
                new.append((name, artifact))
        self._site.add(new)
        self._confirm_added([name for name, _ in new])

    def _confirm_added(self, names: list[str]) -> None:
        for name, digest in zip(names, self._site.digests(names), strict=True):
            stored = None if digest is None else digest == self._digests[name].hex()
            if stored:
                self._identical.add(name)
            existed = name in self._artifacts
            self._tally.confirm(backup_name(self._application, name), existed=existed, stored=stored)

    def write_tasks(self) -> None:
        for task_id, saved in self._saved_tasks():
            size = sum(len(record.data) for record in saved.records)
            if not self._tally.takes(self._tasks.get(task_id), size):
                continue
            if not any(self._write_task(task_id, saved) for _ in range(_MAX_ATTEMPTS)):
                raise Busy(f"agents keep changing task {task_id!r}; stop them, and run the restore again")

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
            self._tally.confirm(task_id, existed=False, stored=False)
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
