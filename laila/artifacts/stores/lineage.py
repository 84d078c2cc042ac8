"""The rule by which every store refuses a stale write: an artifact must contain the version that it replaces.

For a version, its lineage decides. A file that a plain `save` wrote has no lineage. It is a new artifact, which may
replace any version, unless the store has had it before. So each version lists such files: the first one and the latest.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Protocol
from weakref import WeakKeyDictionary

from laila.artifacts import Artifact, Head
from laila.errors import AlreadyPublished, ArtifactError, ArtifactNotFound, BadValue

_origins = WeakKeyDictionary[Artifact, tuple[str, str, str]]()
_ID_DIGITS = 12
_MAX_PLAIN_FILES = 32


class StoredVersion(Protocol):
    """What a store knows of its current version without loading it. `sequence` is 0 for a file without a lineage."""

    @property
    def sequence(self) -> int: ...
    @property
    def root(self) -> str: ...
    @property
    def plain_files(self) -> tuple[str, ...]: ...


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


def descends_from(artifact: Artifact, sequence: int, root: str) -> bool:
    """Return whether this version is the artifact's own, is in its history, or directly precedes that history."""
    if sequence >= artifact.sequence:
        return (sequence, root) == (artifact.sequence, artifact.root)
    return any(root in (version.root, version.parent) for version in artifact.history)


def plain_files(file: Artifact | Head, earlier: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Return the `Version.plain_files` of a store that has this file, after a version that listed `earlier`."""
    if file.version is not None:
        return file.version.plain_files
    own = file.file_id[:_ID_DIGITS]
    if not file.digest or own in earlier:
        return earlier
    first, *others = *earlier, own
    return first, *others[1 - _MAX_PLAIN_FILES :]


def is_stale(
    artifact: Artifact, current: StoredVersion, load: Callable[[], Artifact], *, was_stored: bool
) -> bool:
    """Return whether the artifact would erase a write that its author has not seen.

    Args:
        artifact: The artifact to be saved.
        current: The version that it would replace.
        load: Loads that version. It is called only for a file without a lineage that the store has had.
        was_stored: Whether this process knows that the artifact comes from this store.
    """
    if artifact.version is not None:
        return not descends_from(artifact, current.sequence, current.root)
    if not was_stored and artifact.file_id[:_ID_DIGITS] not in current.plain_files:
        return False
    try:
        return not _item_ids(load()) <= _item_ids(artifact)
    except (ArtifactError, ArtifactNotFound):
        return True


def stale_error(name: str, artifact: Artifact, current: int | None) -> AlreadyPublished:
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


def _item_ids(artifact: Artifact) -> set[str]:
    return {item["id"] for item in artifact.get_content_list(decrypt=False, decode=False)}
