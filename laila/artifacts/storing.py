"""What stores, backups and commands need of an `Artifact`, beyond the interface that MAIF programs use.

These are functions, so that an artifact's methods remain those of the public library.
"""

from __future__ import annotations

from typing import Any

from laila.artifacts.artifact import Artifact
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.items import contents
from laila.artifacts.trust import TrustSet
from laila.errors import BadValue


def require_artifact(method: str, value: object) -> None:
    """Raise BadValue unless `value`, passed to this method of a store, is an artifact."""
    if not isinstance(value, Artifact):
        raise BadValue(
            f"{method} takes an artifact, such as one from create_maif(), not {type(value).__name__}"
        )


def from_buffer(source: InputBuffer, trust: TrustSet | None) -> Artifact:
    """Load an artifact from a buffer that is already open. Raises like `Artifact.load`."""
    return Artifact._from_buffer(source, trust)


def require_valid(artifact: Artifact, trust: TrustSet | None = None) -> None:
    """Verify an artifact, and raise ArtifactCorrupt, Unsigned or UntrustedSigner if that fails."""
    artifact._require(trust)


def file_bytes(artifact: Artifact) -> memoryview:
    """Return the file that was last loaded or saved, with the signatures that it has."""
    return artifact._file_bytes()


def signed_bytes(artifact: Artifact) -> memoryview:
    """Return the `file_bytes`. An earlier version that was cut out of a later one is signed by this process."""
    if artifact._document is not None and artifact._document.is_excerpt:
        return memoryview(artifact._detached().to_bytes())
    return artifact._file_bytes()


def item_bytes(artifact: Artifact) -> list[memoryview]:
    """Return the stored bytes of each item, decrypted. Raises like `Artifact.get_content_list`."""
    items = artifact._stored_items(describe=lambda index, block: {"data": block.data})
    return [memoryview(item["data"]) for item in items]


def previews(artifact: Artifact) -> list[dict[str, Any]]:
    """Return the `contents.preview` of each item. Nothing is decrypted."""
    return artifact._stored_items(decrypt=False, describe=contents.preview)


def earlier_version(artifact: Artifact, sequence: int) -> Artifact | None:
    """Return the version with this number if a verified artifact is that one, or has grown from it."""
    return artifact._earlier_version(sequence)


def detached(artifact: Artifact) -> Artifact:
    """Return a second object in the same state. A store signs that before it knows whether the save will succeed."""
    return artifact._detached()


def continue_from(artifact: Artifact, saved: Artifact, before: Artifact) -> None:
    """Make an artifact the version that was saved from its earlier state `before`. Items added since stay unsaved."""
    artifact._continue_from(saved, before)


def have_same_items(first: Artifact, second: Artifact) -> bool:
    """Whether one artifact could be a `copy` of the other, which gives each item a new id and time."""

    def content(artifact: Artifact) -> list[object]:
        return [(item.kind, item.metadata, item.data) for item in artifact._items()]

    return content(first) == content(second)
