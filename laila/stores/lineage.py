"""The rule by which every store refuses a stale write: an artifact must contain the version that it replaces.

Each version names its parent, so an artifact carries its *lineage*: the chain of versions that it grew from.

    Ann loads version 3, adds a line and saves      1 - 2 - 3 - 4
    Bob loads version 3, adds a line and saves      1 - 2 - 3          refused: it lacks version 4, and so Ann's line
    Bob loads again, adds his line and saves        1 - 2 - 3 - 4 - 5

A *plain file* has no lineage. `Artifact.save(path)` outside of a store writes one, and so does the public MAIF library.
It counts as a new artifact, which may replace any version. But that alone would let a stale write in:

    Ann saves the plain file draft.maif as "plan"   version 1
    Bob adds a line                                 version 2
    Ann runs her script again, with draft.maif      refused: the store has had this file, and it lacks Bob's line

To notice that, each version lists the ids of the latest plain files that were saved under its name. When the list grows
too long, the earlier ids move to the store's `PlainFileArchive`.

A removal keeps the last number, so a copy that was loaded before the removal cannot bring the artifact back either.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol
from weakref import WeakKeyDictionary

from laila.artifacts import Artifact, Head, create_maif
from laila.artifacts.signing import agent_id_of
from laila.errors import AlreadyPublished, ArtifactError, ArtifactNotFound, BadValue


class _Origin(NamedTuple):
    store: str
    name: str
    digest: str


_origins = WeakKeyDictionary[Artifact, _Origin]()
"""Where this process last loaded or saved each artifact. For a plain file, nothing else shows that it may be stale."""
_ID_DIGITS = 12
_MAX_PLAIN_FILES = 8


class PlainFileArchive(Protocol):
    """The ids of one name's files without a lineage that its versions no longer list."""

    def __contains__(self, file_id: str) -> bool: ...
    def add(self, file_ids: Sequence[str]) -> None: ...


@dataclass(frozen=True, slots=True)
class Base:
    """What a store has under a name: the version that the next one follows.

    Attributes:
        sequence: The number of that version; 0 for a plain file, and if the name is new.
        root: Its Merkle root, which identifies its content. Empty if that is unknown, as for a damaged file.
        plain_files: The ids of the plain files that it lists.
        fence: The fencing token with which it was written.
        exists: Whether the store has an artifact under the name now.
        is_removal: Whether the version has been removed.
    """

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
            predates_removal = self.is_removal and (was_stored or artifact.version is not None)
            if predates_removal or 0 < artifact.sequence < self.sequence:
                raise _stale_error(name, artifact, None)
            return
        if not self.root:  # the stored file is damaged, so there is nothing to erase
            return
        if artifact.version is not None:
            is_fresh = _descends_from(artifact, self.sequence, self.root)
        elif was_stored or self._has_had(artifact, archive):
            is_fresh = _contains(artifact, load)
        else:
            is_fresh = True  # a new artifact
        if not is_fresh:
            raise _stale_error(name, artifact, self.sequence)

    def name_successor(
        self,
        name: str,
        artifact: Artifact,
        archive: PlainFileArchive,
        next_fence: Callable[[int], int],
        expires: float | None,
    ) -> None:
        """Assign the next version number, unless a save to another store has already done so.

        `next_fence` returns the fencing token of the new version, given that of its parent. `expires` is as for
        `Artifact.name_as`.
        """
        # A new number for the same content would make every other copy of this version stale.
        is_current = artifact.version is not None and artifact.root == self.root
        if (is_current or artifact.sequence > self.sequence) and not artifact.changed and expires is None:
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
            expires=expires,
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
    _origins[artifact] = _Origin(store, name, artifact.digest)
    return artifact


def origin_digest(artifact: Artifact, store: str, name: str) -> str:
    """Return the digest that the artifact had in this store, or "" if the store has not loaded or saved it."""
    origin = _origins.get(artifact)
    if origin is None or (origin.store, origin.name) != (store, name):
        return ""
    return origin.digest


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
    except ArtifactError, ArtifactNotFound:
        return False


def _item_ids(artifact: Artifact) -> set[str]:
    return {item["id"] for item in artifact.get_content_list(decrypt=False, decode=False)}
