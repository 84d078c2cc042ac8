"""The site in a shared directory, which may hold a store, agents, or both. It has no entries."""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from pathlib import Path

from laila.agents.on_volume import VolumeStorage
from laila.agents.signed_files import SUMMARY, AgentFiles
from laila.artifacts import Artifact, TrustSet, create_maif, read_head, storing
from laila.artifacts.signing import agent_id_of, certify
from laila.backup.archive import PLAIN_FILES, REMOVAL, backup_name
from laila.backup.dump import Dump
from laila.backup.site import Site, UnfitNames
from laila.codec import Buffer
from laila.errors import ArtifactError, BadConfig
from laila.replication.storage.directory import Directory
from laila.stores.keys import StoreKeys
from laila.stores.rows import VersionSummary
from laila.stores.shared import SharedArtifactStore
from laila.stores.shared.certificate_file import CertificateFile, store_directories
from laila.stores.shared.kept_files import ExpiryMarkers, KeptOnVolume
from laila.stores.shared.publisher import some_signers
from laila.stores.shared.store_directory import (
    FORMAT,
    METADATA_DIR,
    SUFFIX,
    PlainFileList,
    has_store,
    names_in,
)
from laila.stores.shared.store_locks import StoreLocks, WriterHold
from laila.system.closable import Closable
from laila.system.files.durable_files import AtomicWrite, reported, share
from laila.system.files.volume_verdict import VolumeGuard
from laila.system.name_rules import is_application_name
from laila.system.runtime.clock import SYSTEM
from laila.trust.keyring import Keyring

_TIMEOUT = 30.0
_MIN_TTL = 1e-6

APPLICATIONS = "applications"
"""The subdirectory that has a store for each restored application."""


class VolumeSite(Site, Closable):
    """The artifacts and tasks in a shared directory.

    `locks` is the URL of the directory's lock service. Raises like `SharedArtifactStore`, and BadConfig.
    """

    def __init__(
        self, path: Path, trust: TrustSet, secret: Keyring | None, locks: str | None, *, create: bool
    ) -> None:
        if Directory(path).stored_identity() is not None:
            raise BadConfig(f"{path} is a replica, not a shared directory")
        self._open_application = partial(VolumeSite, trust=trust, secret=secret, locks=locks)
        self._applications = contextlib.ExitStack()
        files = AgentFiles(path, trust, create=create)
        self._files = files
        self._metadata = files.root / METADATA_DIR
        self._other_stores = self._stores_below()
        self._certificates = CertificateFile(files.root)
        self._kept = KeptOnVolume(
            files, trust.with_certificate_source(self._certificates.read, files.argument)
        )
        self._markers = ExpiryMarkers(files)
        self.id = self._stored_id()
        self.location = str(files.root)
        self.keys = StoreKeys(
            None, None, secret, self._certificates.read, partial(some_signers, files), files.argument
        )
        storage = VolumeStorage(files, SYSTEM)
        self.logs = storage.logs
        volume = VolumeGuard(files.root, file_locks=locks is None, example="--locks redis://HOST")
        volume.admit()
        self.store: SharedArtifactStore = SharedArtifactStore(
            path, trust=trust, secret=secret, locks=locks, cache_bytes=0
        )
        self._locks = StoreLocks(files, volume, locks, timeout=_TIMEOUT, node="")
        files.enable_writing(self.keys.signer, self._locks, storage.clock.refresh)

    def close(self) -> None:
        self._applications.close()
        self._locks.close()
        self.store.close()

    def exists(self) -> bool:
        return has_store(self._files.root)

    def application(self, name: str) -> Site:
        """Return the site in `applications/NAME`. On a volume, applications are separated by their directories."""
        self._files.format.write()  # or a repeated restore would find stores in a directory that is none
        return self._applications.enter_context(
            self._open_application(self._files.root / APPLICATIONS / name, create=True)
        )

    def export(self, dump: Dump) -> None:
        self._export(dump, "")
        for path in self._other_stores:
            if path.parent == self._files.root / APPLICATIONS and is_application_name(path.name):
                with self._open_application(path, create=False) as site:
                    site._export(dump, path.name)  # noqa: SLF001
            else:
                dump.summary.notes.append(f"{path} is another store, and is NOT included")

    def _export(self, dump: Dump, application: str) -> None:
        dump.learn(self._certificates.read())
        for task_id in self.logs.task_ids():
            log = [record.data for record in self.logs.read(task_id)]
            dump.add_task(task_id, log, self.logs.public_result(task_id), application)
        for name in self.names():
            dump.add_artifact(name, partial(self.store.load, name), application)
        for name in self._kept.names():
            for sequence in self._kept.sequences(name):
                dump.add_earlier(name, sequence, partial(self._kept.load, name, sequence), application)
        for name in names_in(self._metadata / "removed", SUFFIX):
            with contextlib.suppress(ArtifactError):  # the store ignores such a record too
                tombstone = Artifact.load(self._files.removed(name), trust=dump.trust_in(application))
                dump.add_row(backup_name(application, REMOVAL + name), VersionSummary.of(tombstone).packed())
        for name in names_in(self._metadata / "plain", ".ids"):
            file_ids = self._files.read_bytes(f"{self._metadata}/plain/{name}.ids") or b""
            dump.add_row(backup_name(application, PLAIN_FILES + name), file_ids)
        self._files.require()  # an unmounted volume would look empty

    def names(self) -> list[str]:
        return [name for name in self.store.names() if name != SUMMARY or not self._has_agents()]

    def time(self) -> float:
        return SYSTEM.wall()

    def remove_expired(self, names: Collection[str]) -> None:
        if any(name in names and self._markers.has_expired(name) for name in self._markers.names()):
            self.store.prune()

    def unfit_names(self, artifacts: Collection[str], tasks: Iterable[str]) -> UnfitNames:
        tasks = list(tasks)
        unfit = UnfitNames({}, {})
        if _ignores_case(self._files.root):
            unfit = UnfitNames(
                _case_clashes(self.names(), artifacts), _case_clashes(self.logs.task_ids(), tasks)
            )
        if SUMMARY in artifacts and (tasks or self._has_agents()):
            unfit.artifacts[SUMMARY] = "in a directory with agents or tasks, their summary has this name"
        return unfit

    def _has_agents(self) -> bool:
        return self._files.agents.is_dir() or self._files.results.is_dir()

    def read(self, name: str) -> Artifact:
        path = self._files.artifact(name)
        return self._files.read_current(path, partial(Artifact.load, path))

    def digests(self, names: Sequence[str]) -> list[str | None]:
        paths = map(self._files.artifact, names)
        return [read_head(path).digest if self._files.exists(path) else None for path in paths]

    def certify(self, keys: Iterable[bytes], secrets: Sequence[str], *, everywhere: bool) -> None:
        if pairs := {(key, certify(secret, key)) for key in keys for secret in secrets}:
            self._files.format.write()
            self._certificates.write(pairs.union(self._certificates.read()))

    def allow_older_versions(self) -> None:
        self._files.format.write()
        self.store.restored()

    def add(self, artifacts: Sequence[tuple[str, Artifact]]) -> None:
        for name, artifact in artifacts:
            if artifact.version and artifact.version.expires is not None:
                self._markers.add(name)
            self._add_file(name, self._files.artifact(name), storing.file_bytes(artifact))

    def replace(self, name: str, artifact: Artifact) -> None:
        ttl = None
        if artifact.version and artifact.version.expires is not None:
            ttl = max(artifact.version.expires - self.time(), _MIN_TTL)
        self.store.save(name, artifact.copy(), ttl=ttl)

    def add_earlier(self, name: str, artifact: Artifact) -> None:
        with self._lock(name) as hold:
            self._kept.add(name, artifact.sequence, hold, storing.file_bytes(artifact))

    def add_removal(self, name: str, last: VersionSummary) -> None:
        tombstone = create_maif(agent_id_of(name))
        tombstone.name_as(name, sequence=last.sequence + 1, parent=last.root, plain_files=last.plain_files)
        self._add_file(name, self._files.removed(name), tombstone.to_bytes(key=self.keys.signer))

    def add_plain_files(self, name: str, file_ids: Sequence[str]) -> None:
        archive = PlainFileList(self._files, name)
        with self._lock(name):
            if missing := [file_id for file_id in file_ids if file_id not in archive]:
                archive.add(missing)

    def _lock(self, name: str) -> WriterHold:
        hold = self._locks.claim(name, self._files.artifact(name), "restoring", lambda: 0)
        assert hold is not None
        return hold

    def _add_file(self, name: str, path: Path, data: Buffer) -> None:
        self._files.make_directory(path.parent)
        with self._lock(name) as hold, reported(f"write {path}"):
            if self._files.exists(path):
                return
            # Under this name, the store removes the file of a restore that was killed.
            with AtomicWrite(self._files.root, name=f".{path.name}.{os.urandom(6).hex()}.tmp") as file:
                file.write(data)
                file.sync()
                file.publish(path, rename=hold.staging.replace)
            share(path, path.parent)

    def _stores_below(self) -> list[Path]:
        files = self._files
        stores = set(store_directories(files.root, lambda error: None))
        parts = {root / name for root in stores for name in (files.agents.name, files.results.name)}
        others = sorted(stores - parts - {files.root, files.agents, files.results})
        if others and files.root not in stores:
            raise BadConfig(
                f"{files.root} is not a store, but contains some; name one of them, such as {others[0]}"
            )
        return others

    def _stored_id(self) -> str:
        """Return an id derived from the directory's path and the time of its first use.

        With the path alone, backups of an emptied directory would displace the earlier ones.
        """
        marker = self._files.root / FORMAT  # it is written once, before the first change
        with reported(f"read {marker}"):
            created = marker.stat().st_mtime_ns if marker.exists() else 0
        return hashlib.sha256(f"{self._files.key} {created}".encode()).hexdigest()


def _ignores_case(directory: Path) -> bool:
    with (
        reported(f"write to {directory}"),
        tempfile.NamedTemporaryFile(dir=directory, prefix=".case") as file,
    ):
        return (directory / Path(file.name).name.upper()).exists()


def _case_clashes(existing: Iterable[str], new: Iterable[str]) -> dict[str, str]:
    first = {name.casefold(): name for name in existing}
    return {
        name: f"this volume ignores case, and has {other!r}"
        for name in new
        if (other := first.setdefault(name.casefold(), name)) != name
    }
