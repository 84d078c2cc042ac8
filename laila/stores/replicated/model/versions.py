"""The versions of a name: their order, the state of a name on a replica, and the next version of an artifact.

The file of a version contains its history, so saving a loaded artifact is refused if a newer version is found. A new
artifact follows the current version, whatever that is. The check is not atomic: two overlapping saves may still create
two versions with the same number. The greater tag then wins, as in any multi-writer register.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from laila.artifacts import Artifact, Head, Signer, create_maif
from laila.artifacts.signing import agent_id_of
from laila.errors import AlreadyPublished, BadValue
from laila.stores.replicated.model.field_types import FLAG, HASH, NUMBER, TIME, FieldType, exact


class Tag(NamedTuple):
    """Orders versions by number, then writer, then digest. Two different files never have the same tag."""

    sequence: int
    writer: str
    """The public key that signed it, 64 hex digits."""
    digest: str
    """SHA-256 of all bytes before the footer, 64 hex digits."""

    def __str__(self) -> str:
        return f"{self.sequence} by {self.writer[:8]} ({self.digest[:8]})"


@dataclass(frozen=True, slots=True)
class VersionInfo:
    """A version of a name, or with `gone` the tombstone that marks it as forgotten."""

    tag: Tag
    root: str
    """The Merkle root, 64 hex digits."""
    gone: bool
    size: int
    """The size of the file, in bytes."""
    at: float
    """Seconds since the epoch, by the writer's clock. This is informational: no decision depends on it."""

    @property
    def sequence(self) -> int:
        return self.tag.sequence

    def encode(self) -> list[Any]:
        """Return the fields as a list, for messages, logs and indexes."""
        return [*self.tag, self.root, self.gone, self.size, self.at]

    @classmethod
    def of(cls, found: Artifact | Head, size: int, at: float) -> Self:
        """Describe a signed artifact, or a file's head."""
        version = found.version
        gone = version is not None and version.tombstone
        at = version.at if version is not None else at
        writer = sys.intern(found.signer or "")  # one string per writer, not one per file
        return cls(Tag(found.sequence, writer, found.digest), found.root, gone, size, at)


_FIELDS = exact(list, "a list of 7 values", lambda value: len(value) == 7)
_KINDS = NUMBER, HASH, HASH, HASH, FLAG, NUMBER, TIME


@functools.lru_cache(maxsize=1024, typed=True)  # each replica reports the same version, in several rounds
def _version(*fields: Any) -> VersionInfo:
    sequence, writer, digest, *more = [kind.decode(item) for kind, item in zip(_KINDS, fields, strict=True)]
    return VersionInfo(Tag(sequence, sys.intern(writer), digest), *more)


def _decode_version(value: Any) -> VersionInfo:
    try:
        return _version(*_FIELDS.decode(value))
    except TypeError:  # a list or a map cannot be a cache key
        raise ValueError("expected a version") from None


VERSION = FieldType(_decode_version, VersionInfo.encode)
"""A version as a list of plain values."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """The answer of a replica whose version was damaged, or replaced with an older one. It does not count."""

    reason: str
    mark: str = ""
    """The random id of the mark on that replica, for `clear_suspect`. It is empty if there is no mark."""


Found = VersionInfo | Suspect | None
"""The state of a name on a replica. None means that the replica never had it."""


def suspect_marks(found: Mapping[str, object]) -> dict[str, str]:
    """Return the suspect marks among the answers of replicas about one name, by replica."""
    return {id: state.mark for id, state in found.items() if isinstance(state, Suspect) and state.mark}


def follow(name: str, artifact: Artifact, newest: VersionInfo | None, signer: Signer) -> None:
    """Name the artifact as the version after `newest`.

    An artifact that is already the newest version, or whose earlier save failed, keeps its version.

    Raises:
        AlreadyPublished: There are newer versions than the one that was loaded.
        BadValue: The artifact is a version of another name, or a tombstone.
        ArtifactCorrupt: The artifact is damaged.
    """
    version = artifact.version
    sequence, root = (0, "") if newest is None else (newest.sequence, newest.root)
    if version is None:
        artifact.name_as(name, sequence=sequence + 1, parent=root)
        return
    if version.name != name:
        raise BadValue(
            f"this artifact is version {version.sequence} of {version.name!r}, and cannot be saved as {name!r}: save "
            "a copy() of it"
        )
    if version.tombstone:
        raise BadValue(f"this is the tombstone of {name!r}; create a new artifact, or use forget()")
    if newest is not None and not _descends_from(artifact, newest):
        what = "it was forgotten" if newest.gone else f"version {newest.sequence} was saved"
        raise AlreadyPublished(
            f"this artifact is version {version.sequence} of {name!r}, and {what} since: load it again and add to "
            "that, or save a copy() of this one in its place"
        )
    if not artifact.changed and artifact.signer != signer.public_key.hex():
        artifact.name_as(name, sequence=version.sequence + 1, parent=version.root, fence=version.fence)


def tombstone(name: str, newest: VersionInfo) -> Artifact:
    """Create the version that marks a name as forgotten."""
    artifact = create_maif(agent_id_of(name))
    artifact.name_as(name, sequence=newest.sequence + 1, parent=newest.root, tombstone=True)
    return artifact


def _descends_from(artifact: Artifact, newest: VersionInfo) -> bool:
    """Return whether the newest version is this artifact's own, in its history, or its predecessor."""
    if (artifact.sequence, artifact.root) == (newest.sequence, newest.root):
        return artifact.digest == newest.tag.digest
    if newest.gone or newest.sequence >= artifact.sequence:
        return False
    return any(newest.root in (version.root, version.parent) for version in artifact.history)
