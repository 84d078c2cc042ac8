"""Which earlier versions of an artifact can be loaded, and when an artifact expires. All stores follow these rules.

A version begins with all blocks of the one that it grew from, so it contains that one, and nothing more is stored. Only
a save that *replaces* the artifact would lose something. The store then keeps the replaced file:

    create, add, add      current: 1-2-3
    create                current: 4        kept: 1-2-3
    add                   current: 4-5      kept: 1-2-3
    revert to 2           current: 6        kept: 1-2-3, 4-5

A kept file is known by the number of its last version, here 3 and 5. Version 2 is cut out of the first file that
reaches it. The file is kept before its successor is published, so a crash in between leaves only a spare copy of the
current version. The rollback guard sees the current file alone.

A removal deletes the kept files. But a program of 0.1.0 does not know them, so they also name the removal after which
they were kept. Those that name another one than the latest are never loaded, and only wait for their deletion.

The time at which an artifact expires is signed with its version. A *marker* beside the artifact says that it has one,
so that a listing need not read the others. The marker is written first, and so is never missing.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Protocol

from laila.artifacts import Artifact, Head, Version, storing
from laila.errors import ArtifactCorrupt, ArtifactError, ArtifactNotFound, BadValue, NotAnArtifact

log = logging.getLogger("laila.stores")
DEFAULT_KEEP = 10
MAX_KEEP = 1000
MAX_TTL = 1e10
"""Seconds: about 300 years."""


class KeptFiles(Protocol):
    """The replaced files of a store's artifacts. One that has gone meanwhile raises ArtifactNotFound."""

    def sequences(self, name: str) -> list[int]:
        """Return the number of each file's last version, in ascending order."""

    def load(self, name: str, sequence: int) -> Artifact:
        """Return a file, fully verified."""

    def version(self, name: str, sequence: int) -> Version:
        """Return the last version of a file. It is signed by a trusted key, but the content need not be read."""


def check_keep(keep: int | None) -> int | None:
    if keep is not None and (type(keep) is not int or not 0 <= keep <= MAX_KEEP):
        raise BadValue(f"keep_versions must be an integer from 0 to {MAX_KEEP}, not {keep!r}")
    return keep


def check_ttl(ttl: float) -> float:
    is_number = isinstance(ttl, int | float) and not isinstance(ttl, bool)
    if not is_number or not (0 < ttl <= MAX_TTL or ttl == math.inf):
        raise BadValue(f"a ttl must be a positive number of seconds, or math.inf for no limit, not {ttl!r}")
    return ttl


def to_keep(kept: Sequence[int], replaced: int, keep: int | None) -> list[int]:
    """Return the files to keep once another one is replaced.

    A writer without a setting of its own, such as a command, never keeps fewer than it finds.
    """
    if keep is None:
        keep = max(DEFAULT_KEEP, len(kept))
    earlier = [sequence for sequence in kept if sequence < replaced]
    return [*earlier, replaced][-keep:] if keep else []


def replaces(artifact: Artifact, sequence: int, root: str) -> bool:
    """Return whether saving an artifact would lose the stored version with this number and root."""
    if sequence == 0 or artifact.root == root:  # a file without a lineage has no number to be loaded by
        return False
    return all(version.root != root for version in artifact.history)


def require_version[F: (Artifact, Head)](file: F, name: str, sequence: int) -> F:
    """Return a kept file, or raise ArtifactCorrupt if another one was put in its place."""
    if (file.name, file.sequence) != (name, sequence):
        raise ArtifactCorrupt(
            f"version {file.sequence} of {file.name!r} is where version {sequence} was kept", path=name
        )
    return file


def load_version(name: str, sequence: int, load_current: Callable[[], Artifact], kept: KeptFiles) -> Artifact:
    """Return one version of an artifact. Raises like `Store.load`."""
    try:
        current = load_current()
    except ArtifactCorrupt, NotAnArtifact:  # this is when an earlier version is needed most
        if found := _from_kept(name, sequence, kept):
            return found
        raise
    found = storing.earlier_version(current, sequence)
    if found is None and sequence < current.sequence:
        found = _from_kept(name, sequence, kept)
    if found is None:
        raise ArtifactNotFound(
            f"{name!r} is at version {current.sequence}, and the store has no version {sequence} of it; its history "
            "lists those that can be loaded"
        )
    return found


def _from_kept(name: str, sequence: int, kept: KeptFiles) -> Artifact | None:
    for last in kept.sequences(name):
        if last >= sequence:
            with contextlib.suppress(ArtifactNotFound):
                return storing.earlier_version(kept.load(name, last), sequence)
    return None


def history(name: str, lineage: Sequence[Version], kept: KeptFiles) -> tuple[Version, ...]:
    """Return the versions of the kept files, followed by those in the `lineage` of the current one."""
    if not lineage:
        return ()
    versions: dict[int, Version] = {}
    previous = 0
    for last in kept.sequences(name):
        if last >= lineage[0].sequence:
            break
        has_one_version = last == previous + 1
        previous = last
        try:
            found = (kept.version(name, last),) if has_one_version else kept.load(name, last).history
        except ArtifactNotFound:
            continue
        except ArtifactError as error:
            log.warning("version %d of %r cannot be loaded: %s", last, name, error)
            continue
        versions.update((version.sequence, version) for version in found)
    return (*versions.values(), *lineage)


def later_expiry(one: Version | None, other: Version | None) -> float | None:
    """Return when the longer-lived of two versions expires, or None if it never does."""
    if one is None or one.expires is None or other is None or other.expires is None:
        return None
    return max(one.expires, other.expires)


def is_expired(version: Version | None, now: Callable[[], float]) -> bool:
    """Return whether the time of a version is up. `now` may cost a request, and is called only if it has one."""
    return version is not None and version.expires is not None and version.expires <= now()


def require_unexpired(version: Version | None, now: Callable[[], float]) -> None:
    if version is not None and is_expired(version, now):
        when = f"{datetime.fromtimestamp(version.expires or 0, UTC):%Y-%m-%d %H:%M:%S} UTC"
        raise ArtifactNotFound(f"the artifact {version.name!r} has expired, at {when}")
