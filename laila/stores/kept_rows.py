"""The rows in which a table keeps replaced artifacts. retention.py has the rules.

    kept/NAME              an `Index` of the name's kept files
    earlier/NAME/NUMBER    a kept file, with the summary that it had as the current one

A save hands these writes and its own to `Table.write_all`, which on replicas is one transaction. Elsewhere the order
makes up for that: a file is listed before it is written, and deleted before it leaves the list. So the index may name a
file that is missing, but a crash leaves no file that nothing names.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Sequence
from itertools import batched
from typing import NamedTuple

import msgspec

from laila.artifacts import Artifact, TrustSet, Version
from laila.codec import Buffer
from laila.coordination.table import ANY_VERSION, RowWrite, StoredRow, Table
from laila.errors import ArtifactCorrupt, ArtifactNotFound, Busy
from laila.stores import retention, rows
from laila.stores.rows import EARLIER, KEPT, PAGE, REMOVALS, VersionSummary


class Index(NamedTuple):
    """The last version of each kept file, and the `removal_id` of the name at the time."""

    removal: bytes = b""
    sequences: tuple[int, ...] = ()

    @classmethod
    def of(cls, row: StoredRow | None) -> Index:
        """Parse a row. A damaged one lists nothing, and `KeptRows.prune` deletes its files."""
        with contextlib.suppress(msgspec.DecodeError):
            index: Index = msgspec.msgpack.decode(row.value if row else b"", type=cls)
            return index
        return cls()

    def live(self, removal: StoredRow | None) -> list[int]:
        """Return the files, unless the artifact has been removed since they were kept."""
        return sorted(self.sequences) if self.removal == removal_id(removal) else []


def removal_id(removal: StoredRow | None) -> bytes:
    return b"" if removal is None else hashlib.sha256(removal.summary).digest()[:16]


class KeptRows:
    """The `KeptFiles` of a table. Thread-safe. `keep` is the store's `keep_versions`."""

    def __init__(self, table: Table, trust: TrustSet, keep: int | None = None) -> None:
        self._table = table
        self._trust = trust
        self._keep = keep

    def sequences(self, name: str) -> list[int]:
        index, removal = self._table.get([f"{KEPT}/{name}", f"{REMOVALS}/{name}"])
        return Index.of(index).live(removal)

    def load(self, name: str, sequence: int) -> Artifact:
        (row,) = self._table.get([_key(name, sequence)])
        if row is None:
            raise ArtifactNotFound(f"version {sequence} of {name!r} is no longer kept")
        return retention.require_version(rows.verified(name, row.value, self._trust), name, sequence)

    def version(self, name: str, sequence: int) -> Version:
        with contextlib.suppress(ArtifactCorrupt):
            summary = VersionSummary.parse(name, self._table.summary(_key(name, sequence)))
            if summary.sequence == sequence and (version := summary.attested_version(name, self._trust)):
                return version
        return self.load(name, sequence).history[-1]

    def keeping(
        self,
        name: str,
        sequence: int,
        replaced: StoredRow,
        index: StoredRow | None,
        removal: StoredRow | None,
    ) -> list[RowWrite]:
        """Return the writes that keep a replaced row, and drop the oldest. All rows were read with their values."""
        wanted = retention.to_keep(Index.of(index).live(removal), sequence, self._keep)
        if not wanted and index is None:
            return []
        writes = _relisting(name, wanted, index, removal)
        if wanted:
            writes.append(RowWrite(_key(name, sequence), ANY_VERSION, replaced.value, replaced.summary))
        return writes

    def clearing(self, name: str, index: StoredRow | None, removal: StoredRow | None) -> list[RowWrite]:
        """Return the writes that delete the files which were kept before the latest removal."""
        return _relisting(name, Index.of(index).live(removal), index, removal)

    def add(self, name: str, sequence: int, file: Buffer, summary: bytes) -> None:
        """Keep a file from a backup, and drop none. Raises Busy."""
        index, removal = self._table.get([f"{KEPT}/{name}", f"{REMOVALS}/{name}"])
        wanted = sorted({*Index.of(index).live(removal), sequence})
        writes = _relisting(name, wanted, index, removal)
        if not self._table.write_all([*writes, RowWrite(_key(name, sequence), ANY_VERSION, file, summary)]):
            raise Busy(f"a program is changing {name!r}; stop it, and run the restore again")

    def delete(self, name: str, index: StoredRow | None) -> None:
        """Delete the files that an index lists, and then the index."""
        if index is None:
            return
        for sequence in Index.of(index).sequences:
            self._table.delete(_key(name, sequence), ANY_VERSION)
        self._table.delete(f"{KEPT}/{name}", index.version)

    def delete_unlisted(self, name: str, sequence: int) -> None:
        """Delete a file unless the index lists it, as when a writer was overtaken by a removal."""
        # In this order, because a file is listed before it is written.
        (version,) = self._table.versions([_key(name, sequence)])
        if version is not None and sequence not in self.sequences(name):
            self._table.delete(_key(name, sequence), version)

    def prune(self) -> None:
        """Delete what programs of 0.1.0 have left of the artifacts that they removed, and all unlisted files."""
        listed: set[str] = set()
        for page in batched(self._table.names(KEPT), PAGE, strict=False):
            indexes = self._table.get([f"{KEPT}/{name}" for name in page])
            removals = self._table.get([f"{REMOVALS}/{name}" for name in page], values=False)
            for name, index, removal in zip(page, indexes, removals, strict=True):
                if sequences := Index.of(index).live(removal):
                    listed.update(f"{name}/{sequence}" for sequence in sequences)
                else:
                    self.delete(name, index)
        for file in self._table.names(EARLIER):
            name, _, number = file.partition("/")
            if file not in listed and number.isdecimal():
                self.delete_unlisted(name, int(number))


def _relisting(
    name: str, wanted: Sequence[int], index: StoredRow | None, removal: StoredRow | None
) -> list[RowWrite]:
    """Return the writes that delete all other files, and list the wanted ones."""
    dropped = [sequence for sequence in Index.of(index).sequences if sequence not in wanted]
    listing = msgspec.msgpack.encode(Index(removal_id(removal), tuple(wanted)))
    return [
        *(RowWrite(_key(name, sequence), ANY_VERSION, None) for sequence in dropped),
        RowWrite(f"{KEPT}/{name}", index and index.version, listing),
    ]


def _key(name: str, sequence: int) -> str:
    return f"{EARLIER}/{name}/{sequence}"
