"""The rule by which every store refuses a stale write: an artifact must contain the version that it replaces.

For a version, its lineage decides. A file that a plain `save` wrote has no lineage. It is a new artifact, which may
replace any version, unless the store has had it before. So each version lists the latest such files, and the store
keeps an archive of the earlier ones.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol
from weakref import WeakKeyDictionary

from laila.artifacts import Artifact, Head, create_maif
from laila.artifacts.signing import agent_id_of
from laila.errors import AlreadyPublished, ArtifactError, ArtifactNotFound, BadValue

_origins = WeakKeyDictionary[Artifact, tuple[str, str, str]]()
_ID_DIGITS = 12
_MAX_PLAIN_FILES = 8


class PlainFileArchive(Protocol):
    """The ids of one name's files without a lineage that its versions no longer list."""

    def __contains__(self, file_id: str) -> bool: ...
    def add(self, file_ids: Sequence[str]) -> None: ...


@dataclass(frozen=True, slots=True)
class Base:
    """The version that a new one follows, which may have been removed. `sequence` is 0 without a lineage."""

    sequence: int = 0
    root: str = ""
    plain_files: tuple[str, ...] = ()
    fence: int = 0
    exists: bool = False
    is_removal: bool = False

    def require_fresh(
        self,
        name: str,
        artifact: Artifact,
        load: Callable[[], Artifact],
        archive: PlainFileArchive,
        *,
        was_stored: bool,
    ) -> None:
        """Raise AlreadyPublished if the artifact would erase a write that its author has not seen.

        `load` returns this version. `was_stored` is whether this process knows that the artifact comes from this store.
        """
        if not self.exists:
            if (
                self.is_removal and (was_stored or artifact.version)
            ) or 0 < artifact.sequence < self.sequence:
                raise _stale_error(name, artifact, None)
        elif self.root and artifact.version is not None:
            if not _descends_from(artifact, self.sequence, self.root):
                raise _stale_error(name, artifact, self.sequence)
        elif self.root and (was_stored or self._has_had(artifact, archive)) and not _contains(artifact, load):
            raise _stale_error(name, artifact, self.sequence)

    def name_successor(
        self, name: str, artifact: Artifact, archive: PlainFileArchive, next_fence: Callable[[int], int]
    ) -> None:
        """Give a fresh artifact its next version, unless a save elsewhere has. `next_fence` gets its parent's token."""
        # A new number for the same content would make every other copy of this version stale.
        is_current = artifact.version is not None and artifact.root == self.root
        if (is_current or artifact.sequence > self.sequence) and not artifact.changed:
            return
        listed = plain_files(artifact)
        if artifact.version is None:
            listed = tuple(dict.fromkeys((*self.plain_files, *listed)))
        if len(listed) > _MAX_PLAIN_FILES:
            archive.add(listed[:-1])
            listed = listed[-1:]
        parent = artifact.version or self
        artifact.name_as(
            name,
            sequence=parent.sequence + 1,
            parent=parent.root,
            fence=next_fence(parent.fence),
            plain_files=listed,
        )

    def _has_had(self, artifact: Artifact, archive: PlainFileArchive) -> bool:
        return any(file_id in self.plain_files or file_id in archive for file_id in plain_files(artifact))


def plain_files(file: Artifact | Head) -> tuple[str, ...]:
    """Return the files without a lineage that a version lists, or the id of such a file itself."""
    if file.version is not None:
        return file.version.plain_files
    return (file.file_id[:_ID_DIGITS],) if file.digest else ()


@contextlib.contextmanager
def editing(name: str, current: Artifact | None, publish: Callable[[Artifact], None]) -> Iterator[Artifact]:
    """Yield the current version, or an empty artifact, and publish it if the block adds something."""
    artifact = create_maif(agent_id_of(name)) if current is None else current
    before = artifact.root
    yield artifact
    if artifact.changed or artifact.root != before:
        publish(artifact)


def note_origin(artifact: Artifact, store: str, name: str) -> Artifact:
    """Remember that the store with this id has the artifact under `name` now, and return the artifact."""
    _origins[artifact] = store, name, artifact.digest
    return artifact


def origin_digest(artifact: Artifact, store: str, name: str) -> str:
    """Return the digest that the artifact had in this store, or "" if the store has not loaded or saved it."""
    origin = _origins.get(artifact)
    return origin[2] if origin is not None and origin[:2] == (store, name) else ""


def was_read_from(artifact: Artifact, files: Iterable[Path]) -> bool:
    """Return whether one of these files is the one that the artifact was last loaded from or saved to."""
    return artifact.path is not None and os.path.realpath(artifact.path) in map(os.path.realpath, files)


def require_name(name: str, artifact: Artifact) -> None:
    """Raise BadValue if the artifact is a version of another name, or a tombstone."""
    version = artifact.version
    if version is not None and version.name != name:
        raise BadValue(
            f"this artifact is version {version.sequence} of {version.name!r}, and cannot be saved as {name!r}: "
            "save a copy() of it"
        )
    if version is not None and version.tombstone:
        raise BadValue(f"this is the tombstone of {name!r}; create a new artifact")


def _descends_from(artifact: Artifact, sequence: int, root: str) -> bool:
    """Return whether this version is the artifact's own, is in its history, or directly precedes that history."""
    if sequence >= artifact.sequence:
        return (sequence, root) == (artifact.sequence, artifact.root)
    return any(root in (version.root, version.parent) for version in artifact.history)


def _stale_error(name: str, artifact: Artifact, current: int | None) -> AlreadyPublished:
    """Return the error for a stale artifact. `current` is the number of the stored version, or None if it is gone."""
    own = f"version {artifact.sequence}" if artifact.sequence else "an earlier state"
    if current is None:
        return AlreadyPublished(
            f"this artifact is {own} of {name!r}, which was removed since: to store it again, save a copy() of it"
        )
    stored = f"version {current}" if current else "file"
    return AlreadyPublished(
        f"this artifact is {own} of {name!r}, and does not contain the stored {stored}: load it again and add to "
        "that, or save a copy() of this one in its place"
    )


def _contains(artifact: Artifact, load: Callable[[], Artifact]) -> bool:
    try:
        return _item_ids(load()) <= _item_ids(artifact)
    except (ArtifactError, ArtifactNotFound):
        return False


def _item_ids(artifact: Artifact) -> set[str]:
    return {item["id"] for item in artifact.get_content_list(decrypt=False, decode=False)}
