"""The rows `expiring/NAME`, which mark the artifacts of a table that have a ttl. retention.py has the rules."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from itertools import batched
from typing import NamedTuple

import msgspec

from laila.artifacts import Version
from laila.coordination.table import ANY_VERSION, RowWrite, StoredRow, Table
from laila.errors import ArtifactError, LailaError, UpgradeRequired
from laila.stores import retention, rows
from laila.stores.rows import EXPIRING, PAGE, VersionSummary, key_of

_GRACE = 3600.0
"""Seconds after its time until which a marker without an artifact may belong to a save that is under way."""


class Marker(NamedTuple):
    """When the version with this root was saved, and when it expires. The signed file has the last word."""

    root: str
    at: float
    expires: float

    @classmethod
    def of(cls, row: StoredRow | None) -> Marker | None:
        with contextlib.suppress(msgspec.DecodeError):
            marker: Marker = msgspec.msgpack.decode(row.summary if row else b"", type=cls)
            return marker
        return None


def marking(version: Version | None) -> list[RowWrite]:
    """Return the writes that must precede that of a version: its marker, if it expires."""
    if version is None or version.expires is None:
        return []
    marker = msgspec.msgpack.encode(Marker(version.root, version.at, version.expires))
    return [RowWrite(marker_key(version.name), ANY_VERSION, summary=marker)]


def marker_key(name: str) -> str:
    return f"{EXPIRING}/{name}"


def _may_expire(row: StoredRow | None) -> bool:
    """Return False if the summary has an attestation, which it cannot have for a version with a ttl."""
    if row is None:
        return False
    try:
        return VersionSummary.parse("", row.summary).attestation is None
    except ArtifactError, UpgradeRequired:
        return True


class ExpiryRows:
    """Tells which artifacts of a table have expired by its server's clock, without verifying them. Thread-safe."""

    def __init__(self, table: Table) -> None:
        self._table = table

    def names(self) -> list[str]:
        return self._table.names(EXPIRING)

    def marker_of(self, name: str, row: StoredRow | None) -> StoredRow | None:
        """Return the marker of the artifact in `row`. This takes no request if its summary rules out a ttl."""
        if not _may_expire(row):
            return None
        return self._table.get([marker_key(name)], values=False)[0]

    def expired(self, names: Sequence[str]) -> list[str]:
        if not names:
            return []
        now = self._table.time()
        return [name for name, row, marker in self._read(names) if self.has_expired(name, row, marker, now)]

    def has_expired(
        self, name: str, row: StoredRow | None, marker_row: StoredRow | None, now: float | None = None
    ) -> bool:
        """Return whether the time of the artifact in `row` is up."""
        if row is None or marker_row is None:
            return False
        clock = self._table.time if now is None else lambda: now
        with contextlib.suppress(ArtifactError):
            summary = VersionSummary.parse(name, row.summary)
            marker = Marker.of(marker_row)
            if marker is not None and marker.root == summary.root:
                return marker.expires <= clock()
            if summary.attestation is None:  # the marker is that of a save which has failed
                (stored,) = self._table.get([key_of(name)])
                if stored is not None and stored.version == row.version:
                    return retention.is_expired(rows.verified(name, stored.value, None).version, clock)
        return False

    def unmark(self, name: str, marker: StoredRow | None) -> None:
        """Delete the marker of a version that has gone. One that stays only costs a read, so no error is raised."""
        if marker is not None:
            with contextlib.suppress(LailaError):
                self._table.delete(marker_key(name), marker.version)

    def prune(self) -> None:
        """Delete the markers of versions that have gone."""
        now = self._table.time()
        for name, row, marker_row in self._read(self.names()):
            marker = Marker.of(marker_row)
            if not _may_expire(row) and (marker is None or marker.expires + _GRACE < now):
                self.unmark(name, marker_row)

    def _read(self, names: Sequence[str]) -> Iterator[tuple[str, StoredRow | None, StoredRow | None]]:
        """Yield each name with the summaries of its artifact and its marker."""
        for page in batched(names, PAGE, strict=False):
            found = self._table.get([*map(key_of, page), *map(marker_key, page)], values=False)
            yield from zip(page, found[: len(page)], found[len(page) :], strict=True)
