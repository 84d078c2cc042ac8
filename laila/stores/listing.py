"""Listings of artifacts with their sizes and versions. They read no content, and verify nothing."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from itertools import batched
from typing import NamedTuple

from laila.artifacts import read_head
from laila.coordination.table import Table
from laila.errors import ArtifactError, UpgradeRequired
from laila.stores import retention
from laila.stores.expiry_rows import ExpiryRows, Marker, marker_key
from laila.stores.rows import ARTIFACTS, PAGE, VersionSummary, key_of, pages_of_names
from laila.stores.shared.store_directory import SUFFIX, StoreDirectory, names_in
from laila.system.files.durable_files import reported_unless_missing
from laila.system.runtime.clock import SYSTEM


class ListedArtifact(NamedTuple):
    """The current version of a name. What is unknown, as for a damaged file or one without a lineage, is None.

    Attributes:
        size: The stored bytes, without those of replaced versions.
        saved: The Unix time of the save.
        expires: The Unix time at which its ttl ends.
    """

    name: str
    size: int
    version: int | None = None
    saved: float | None = None
    expires: float | None = None


def list_directory(directory: StoreDirectory, prefix: str) -> Iterator[ListedArtifact]:
    """Yield the artifacts whose names begin with a prefix. Raises StorageError."""
    for name in names_in(directory.root, SUFFIX):
        if name.startswith(prefix):
            with contextlib.suppress(FileNotFoundError), reported_unless_missing(f"read {name}{SUFFIX}"):
                yield from _listed_file(directory, name)


def _listed_file(directory: StoreDirectory, name: str) -> list[ListedArtifact]:
    path = directory.artifact(name)
    try:
        head = directory.read_current(path, lambda: read_head(path))
    except ArtifactError:
        return [ListedArtifact(name, path.stat().st_size)]
    version = head.version
    if version is None:
        return [ListedArtifact(name, head.size)]
    if retention.is_expired(version, SYSTEM.wall):
        return []
    return [ListedArtifact(name, head.size, version.sequence, version.at, version.expires)]


def list_table(table: Table, prefix: str) -> Iterator[ListedArtifact]:
    """Yield the artifacts whose names begin with a prefix, a page at a time. Raises the errors of the table."""
    for names in pages_of_names(table, ARTIFACTS, prefix):
        for page in batched(names, PAGE, strict=False):
            yield from _listed_rows(table, page)


def _listed_rows(table: Table, names: tuple[str, ...]) -> list[ListedArtifact]:
    listed: dict[str, ListedArtifact] = {}
    unattested: dict[str, str] = {}  # the roots of those that may have a ttl
    for name, row in zip(names, table.sized(list(map(key_of, names))), strict=True):
        if row is None:
            continue
        try:
            summary = VersionSummary.parse(name, row.summary)
        except ArtifactError, UpgradeRequired:
            listed[name] = ListedArtifact(name, row.size)
            continue
        saved = None if summary.attestation is None else summary.attestation.at
        listed[name] = ListedArtifact(name, row.size, summary.sequence or None, saved)
        if saved is None:
            unattested[name] = summary.root
    if not unattested:
        return list(listed.values())
    markers = map(Marker.of, table.get(list(map(marker_key, unattested)), values=False))
    for (name, root), marker in zip(unattested.items(), markers, strict=True):
        if marker is not None and marker.root == root:
            listed[name] = listed[name]._replace(saved=marker.at, expires=marker.expires)
    expired = set(ExpiryRows(table).expired(list(unattested)))
    return [artifact for name, artifact in listed.items() if name not in expired]
