"""Entries for the tests of replicas, and adapters that let tests which were written for artifacts run on entries."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from laila.stores.replicated.model import entry_format
from laila.stores.replicated.model.replica import Health, Listing, Replica
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import ENTRY, Found
from tests.stores.replicated.versions import Author


def entry(key: str, sequence: int, text: str = "", *, gone: bool = False, size: int = 0) -> VersionFile:
    """An unverified version of `entry:KEY`."""
    payload = (text or f"version {sequence} of {key}").encode().ljust(size or 1000, b".")
    header = entry_format.header(ENTRY + key, sequence, 1.5, gone, b"receipts")
    return VersionFile.of_bytes(ENTRY + key, header + payload, None)


class EntryAuthor(Author):
    """Writes entries instead of artifacts."""

    def version(
        self, name: str, sequence: int, text: str = "", *, gone: bool = False, size: int = 0
    ) -> VersionFile:
        copy = entry(
            name, sequence, f"version {sequence} of {name} by {self.key}: {text}", gone=gone, size=size
        )
        copy.require(self.trust)
        return copy


class ByKey:
    """A replica whose entries are named without their prefix."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica

    def __getattr__(self, attribute: str) -> Any:
        found = getattr(self.replica, attribute)
        if attribute in ("fetch", "check", "mark_suspect", "clear_suspect"):
            return lambda key, *more: found(ENTRY + key, *more)
        return found

    def stat(self, keys: Sequence[str], number: int) -> list[Found]:
        return self.replica.stat([ENTRY + key for key in keys], number)

    def names(self, number: int) -> Listing:
        listing = self.replica.names(number)
        return Listing(_keys(listing.live), _keys(listing.suspect))

    def quarantined(self) -> list[str]:
        return _keys(self.replica.quarantined())

    def scrub(self) -> Iterator[tuple[str, Health]]:
        return ((name.removeprefix(ENTRY), health) for name, health in self.replica.scrub())


def _keys(names: Sequence[str]) -> list[str]:
    return [name.removeprefix(ENTRY) for name in names]
