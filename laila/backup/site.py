"""`Site`: the storage of which a backup is taken, or into which one is restored."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from laila.agents.task_logs import TaskLogs
from laila.artifacts import Artifact
from laila.backup.archive import BackupSummary
from laila.backup.dump import Dump
from laila.pools.base import Pool
from laila.stores.keys import StoreKeys
from laila.stores.rows import VersionSummary
from laila.stores.shared import SharedArtifactStore
from laila.stores.table_store import TableStore


class UnfitNames(NamedTuple):
    """The names that a site cannot hold, each with the reason."""

    artifacts: dict[str, str]
    tasks: dict[str, str]


class Site(ABC):
    """The artifacts, tasks and entries in one place. All methods raise the errors of the storage.

    Attributes:
        id: Hex digits that change when the site is lost and created again, and that differ for a copy of it.
        location: How messages refer to the site.
        keys: The default keys of this process. Another trust set would switch off `require_readable`.
        store: Saves and removes artifacts as the site's programs do.
        pool: Where the entries are, unless the site has none, or they cannot be reached.
    """

    id: str
    location: str
    keys: StoreKeys
    logs: TaskLogs
    store: TableStore | SharedArtifactStore
    pool: Pool | None = None

    @abstractmethod
    def exists(self) -> bool:
        """Return whether any program has used the site. If not, its address is probably mistyped."""

    @abstractmethod
    def export(self, dump: Dump) -> None:
        """Add everything to a backup. Without a snapshot, tasks come first, since results may name later artifacts."""

    @abstractmethod
    def application(self, name: str) -> Site:
        """Return the site of one application in this one. Raises BadConfig if this is an application's site."""

    def without_entries(self) -> Site:
        """Return a site that exports only the artifacts and tasks of this one."""
        return self

    def unfit_names(self, artifacts: Collection[str], tasks: Iterable[str]) -> UnfitNames:
        """Return those of a backup's names that cannot be restored here."""
        return UnfitNames({}, {})

    @abstractmethod
    def names(self) -> list[str]:
        """Return the names of the artifacts that have not expired."""

    @abstractmethod
    def time(self) -> float:
        """Return the Unix time by which the artifacts expire."""

    @abstractmethod
    def remove_expired(self, names: Collection[str]) -> None:
        """Remove those of these artifacts whose time is up."""

    @abstractmethod
    def read(self, name: str) -> Artifact:
        """Return an artifact without verifying it. Raises ArtifactError and FileNotFoundError."""

    @abstractmethod
    def digests(self, names: Sequence[str]) -> list[str | None]:
        """Return the digest of each artifact, or None if there is none. Raises ArtifactError."""

    @abstractmethod
    def certify(self, keys: Iterable[bytes], secrets: Sequence[str], *, everywhere: bool) -> None:
        """Store certificates for these keys under each secret. Unless `everywhere`, they count only in this site."""

    def restore_credentials(self, summary: BackupSummary, *, is_whole: bool) -> list[str]:
        """Add a backup's named credentials, and return the names of those that are valid. A directory has none."""
        return []

    def skip_revisions(self, revision: int) -> None:  # noqa: B027  # only replicas have revisions
        """Never issue a revision that the store of a backup at this revision may have issued."""

    def limit_level(self, level: int) -> None:  # noqa: B027  # only replicas have a level
        """Stay at the compatibility level of a backup until the operator finishes the upgrade."""

    def take_over_from(self, origin: str) -> None:  # noqa: B027  # nobody follows a directory
        """Let the running clients of the table with this id move here, because its backup is restored."""

    @abstractmethod
    def allow_older_versions(self) -> None:
        """Make all readers forget which versions they have seen."""

    @abstractmethod
    def add(self, artifacts: Sequence[tuple[str, Artifact]]) -> None:
        """Store the very files of these artifacts, except under names that exist."""

    @abstractmethod
    def replace(self, name: str, artifact: Artifact) -> None:
        """Save the items of an artifact as the next version of a name, which expires when that artifact does."""

    @abstractmethod
    def add_earlier(self, name: str, artifact: Artifact) -> None:
        """Keep the very file of an earlier version."""

    @abstractmethod
    def add_removal(self, name: str, last: VersionSummary) -> None:
        """Record the last version of a removed artifact, unless there is such a record."""

    @abstractmethod
    def add_plain_files(self, name: str, file_ids: Sequence[str]) -> None:
        """Add the missing ids to a name's `PlainFileArchive`."""
