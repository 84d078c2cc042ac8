"""Taking a backup: what a site exports is verified, and then either written or listed as missing.

A backup has no locks, leases, heartbeats or registrations, because running agents register again by themselves. It has
no certificates either: a restore issues new ones for the writers that were trusted here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from laila.agents.signatures import Signatures
from laila.agents.task_logs import Record
from laila.artifacts import Artifact, Signer, TrustSet, storing
from laila.artifacts.trust import CertifiedKey
from laila.backup.archive import (
    TASK,
    UNSETTLED,
    BackupSummary,
    BackupWriter,
    OnProgress,
    backup_name,
    no_progress,
)
from laila.backup.batches import batches
from laila.backup.task_records import TaskRecords
from laila.codec import Buffer, Encoded
from laila.errors import (
    ArtifactError,
    ArtifactNotFound,
    BadName,
    Corrupt,
    LimitExceeded,
    RolledBack,
    UntrustedSigner,
)
from laila.pools.backend import Backend, Tagged
from laila.pools.ids import (
    MEMBERS,
    application_entry,
    is_entry,
    split_application_entry,
)
from laila.pools.pool_table import with_tags
from laila.stores import retention
from laila.system.name_rules import check_name, is_application_name
from laila.system.runtime.clock import SYSTEM

MAX_PASSES = 5
"""How often a pool without snapshots is searched for entries that have changed during the backup."""
_PAGE = 1000
_MAX_NOTES = 20


class Dump:
    """One backup of the site with the id `store`, which is written through `write`.

    Attributes:
        total: The number of names, if the site knows it.
        keep_alive: Called after each write, however slow the destination is.
        now: Returns the time by which the site's artifacts expire.
    """

    def __init__(
        self,
        store: str,
        signer: Signer,
        trust: TrustSet,
        write: Callable[[Buffer], object],
        progress: OnProgress = no_progress,
    ) -> None:
        self._trust = trust
        self._certificates: list[CertifiedKey] = []
        self._trust_in: dict[str, TrustSet] = {}
        self.total: int | None = None
        self.keep_alive: Callable[[], object] = lambda: None
        self.now: Callable[[], float] = SYSTEM.wall
        self._artifacts: set[str] = set()
        self._destination = write
        self._progress = progress
        self._signatures = Signatures(TrustSet())
        self._writer = BackupWriter(self._write, store, signer)
        self.summary = self._writer.summary
        self.add_row = self._writer.add_row

    def learn(self, certificates: Iterable[CertifiedKey]) -> None:
        """Take the renewed certificates of the site."""
        self._certificates += certificates
        self._trust_in.clear()

    def trust_in(self, application: str = "") -> TrustSet:
        """Return whose signatures count in an application of the backup, or with "" in the site itself."""
        return self._scoped_trust(application or self.summary.application)

    def _scoped_trust(self, application: str) -> TrustSet:
        if application not in self._trust_in:
            self._trust_in[application] = self._trust.for_application(application)
            self._trust_in[application].learn(self._certificates)
        return self._trust_in[application]

    def _add_signer(self, key: str | None, certificate: bytes | None, application: str) -> None:
        is_general = self._scoped_trust("").trusts(bytes.fromhex(key or ""), certificate)
        self._writer.add_signer(key or "", certificate, None if is_general else application)

    def add_artifact(self, name: str, load: Callable[[], Artifact], application: str = "") -> None:
        full_name = backup_name(application, name)
        try:
            check_name("artifact", name)
            artifact = load()
            storing.require_valid(artifact, self.trust_in(application))
            retention.require_unexpired(artifact.version, self.now)
        except ArtifactNotFound:  # it has expired, or was removed after the listing
            return
        except UntrustedSigner as error:
            self.summary.missing[full_name] = f"its signer {error.signer} is not trusted"
        except RolledBack as error:
            self.summary.missing[full_name] = str(error)
        except ArtifactError, BadName:
            self.summary.missing[full_name] = "it is not a valid artifact"
        else:
            self._writer.add_artifact(full_name, artifact)
            self._add_signer(artifact.signer, artifact.certificate, application)
            self._artifacts.add(full_name)
            self.note_application(application)
        self._report()

    def add_earlier(
        self, name: str, sequence: int, load: Callable[[], Artifact], application: str = ""
    ) -> None:
        """Add a replaced file of an artifact that has been added.

        An invalid one is only noted. Nothing can repair it, so it would make every later backup incomplete.
        """
        full_name = backup_name(application, name)
        if full_name not in self._artifacts:
            return
        try:
            artifact = retention.require_version(load(), name, sequence)
            storing.require_valid(artifact, self.trust_in(application))
        except ArtifactNotFound:  # a later one has displaced it
            return
        except (ArtifactError, LimitExceeded) as error:
            if len(self.summary.notes) < _MAX_NOTES:
                self.summary.notes.append(
                    f"the earlier version {sequence} of {full_name} is NOT included: {error}"
                )
        else:
            self._writer.add_earlier(application, artifact)
            self._add_signer(artifact.signer, artifact.certificate, application)

    def add_task(
        self, task_id: str, records: Iterable[bytes], public: Record | None = None, application: str = ""
    ) -> None:
        """Add the trusted records of a task. It is missing if it seems to have a result, but no trusted one."""
        full_name = backup_name(application, TASK + task_id)
        task = TaskRecords.parse(task_id, records, self._signatures, public)
        trusted = task.trusted_by(self.trust_in(application))
        if task.results and not trusted.results:
            self.summary.missing[full_name] = f"its signer {task.results[0].file.signer} is not trusted"
        elif task.is_damaged and not trusted.results:
            self.summary.missing[full_name] = "it has a damaged record, and no result"
        if trusted.records:
            self.add_row(full_name, msgspec.msgpack.encode([record.data for record in trusted.records]))
            for record in trusted.records:
                self._add_signer(record.file.signer, record.file.certificate, application)
            self.summary.tasks += 1
            self.note_application(application)
        self._report()

    def add_entry(self, key: str, record: Encoded, revision: int = 0) -> None:
        self._writer.add_entry(key.encode(), record, revision)
        self.summary.entries += 1
        self.note_application(split_application_entry(key)[0])
        self._report()

    def note_application(self, application: str) -> None:
        """List an application in the summary. "" is none."""
        if application not in self.summary.applications and is_application_name(application):
            self.summary.applications.append(application)

    def add_small_entries(self, entries: list[tuple[bytes, bytes]]) -> None:
        """Add keys and their records as replicas store them. A call for each would take most of a backup's time."""
        if entries:
            self._writer.add_small_entries(entries)
            self.summary.entries += len(entries)
            self._report()

    def skip_damaged_entry(self, key: str) -> None:
        self.summary.missing[f"entry:{key}"] = "it is not a valid entry"

    def skip_oversized(self, name: str, error: LimitExceeded) -> None:
        self.summary.missing[name] = (
            f"it is larger than {error.limit}={error.allowed} allows; raise that limit, or back up the pool at its "
            "own address instead of through nodes"
        )

    def add_entries(self, backend: Backend) -> None:
        """Add the entries of a pool without snapshots.

        A manifest needs its members as they were at one moment. So each further pass adds the changes since the last
        one. When a pass finds none, the backup is the pool as it was before that pass.
        """
        records = with_tags(backend)
        saved: dict[str, str] = {}
        manifests: list[tuple[str, str]] | None = None
        for _ in range(MAX_PASSES):
            before = saved.copy()
            keys = sorted({*filter(is_entry, backend.keys()), *saved})
            if manifests is None:
                manifests = [
                    split for split in map(split_application_entry, keys) if split[1].endswith(MEMBERS)
                ]
            for start in range(0, len(keys), _PAGE):
                self._add_changes(records, keys[start : start + _PAGE], saved)
            if saved == before:
                return
        # A manifest that was the same throughout the last pass has kept its members. A removed one needs none.
        for application, pointer in manifests or ():
            name = application_entry(application, pointer.removesuffix(MEMBERS))
            own = [key for key in (name, application_entry(application, pointer)) if key in saved]
            if any(tags := records.tags(own)) and tags != list(map(before.get, own)):
                self.summary.missing[f"entry:{name}"] = UNSETTLED
        self.summary.notes.append(
            "the entries kept changing, so they are not all from one moment: a new manifest, or the history of a "
            "variable that was written during the backup, may be incomplete"
        )

    def finish(self) -> BackupSummary:
        self.keep_alive = lambda: None
        return self._writer.finish()

    def _add_changes(self, records: Tagged, keys: Sequence[str], saved: dict[str, str]) -> None:
        """Add the entries that do not have their tag in `saved`, and update that."""
        try:
            sizes = (size or 0 for size in records.sizes(keys))
            for batch in batches(zip(keys, sizes, strict=True)):
                known = [key for key in batch if key in saved]
                tags = dict(zip(known, records.tags(known), strict=True))
                changed = [key for key in batch if key not in saved or tags[key] != saved[key]]
                for key, tagged in zip(changed, records.read_tagged(changed), strict=True):
                    if saved.pop(key, None) is not None:
                        self._writer.withdraw_entry(key.encode())
                        self.summary.entries -= 1
                    if tagged is not None:
                        self.add_entry(key, tagged[0])
                        saved[key] = tagged[1]
        except Corrupt:
            if len(keys) == 1:
                self.skip_damaged_entry(keys[0])
                return
            for key in keys:
                self._add_changes(records, [key], saved)

    def _write(self, data: Buffer) -> None:
        self._destination(data)
        self.keep_alive()

    def _report(self) -> None:
        self._progress(self.summary.names + len(self.summary.missing), self.total, self.summary.bytes)
