"""The writes of entries, and the receipts by which a preempted write learns whether it took effect.

Each version lists the most recent writers of its name, each with the number of its last version: the sessions of a
replicated state machine (Ongaro, 2014, section 6.3). A process has one write of a name in progress at a time, so any
later version tells it the outcome, unless `MAX_RECEIPTS` other processes have written since.
"""

from __future__ import annotations

import hashlib
import os
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from laila.codec import Buffer
from laila.common import buffers
from laila.common.system.durable_files import reported
from laila.stores.replicated.model import entry_format
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import MAX_RECEIPTS_SIZE, Tag, VersionInfo, first_ballot
from laila.stores.replicated.register.proposer import Write

_RECEIPT = struct.Struct("<8sQ")
MAX_RECEIPTS = MAX_RECEIPTS_SIZE // _RECEIPT.size
Condition = Callable[[VersionInfo | None], bool]


def version_of(info: VersionInfo | None) -> str | None:
    """Return the string by which a condition names a version, or None if the entry is absent.

    The digest keeps it unique even when a restored backup makes the numbers repeat.
    """
    return None if info is None or info.gone else f"{info.sequence}-{info.tag.digest[:16]}"


def is_version(version: str | None) -> Condition:
    """Return the condition that the entry has this version or, for None, is absent."""
    return lambda current: version_of(current) == version


def payload_of(copy: VersionFile) -> Buffer:
    """Return the payload of a verified version. Raises StorageError."""
    start = len(entry_format.header_of(copy.name, copy.info))
    if copy.descriptor < 0:
        return copy.read(start, copy.size)
    with reported(f"read {copy.name!r}"):
        return buffers.read(copy.descriptor, copy.size)[start:]


@dataclass(slots=True)
class WriterId:
    """The random id of one open store in receipts."""

    value: bytes = field(default_factory=lambda: os.urandom(8))


@dataclass(eq=False, repr=False)
class EntryWrite(Write):
    """A write of these pieces of a payload or, for None, of a tombstone."""

    name: str
    payload: Sequence[Buffer] | None
    condition: Condition | None
    writer: WriterId

    def applies(self, current: VersionInfo | None) -> bool:
        return self.condition is None or self.condition(current)

    def successor(self, current: VersionInfo | None) -> VersionFile:
        sequence, writer = 1 if current is None else current.sequence + 1, self.writer.value
        receipts = _RECEIPT.pack(writer, sequence)
        if current is not None:
            others = [_RECEIPT.pack(*receipt) for receipt in _receipts(current) if receipt[0] != writer]
            receipts += b"".join(others[: MAX_RECEIPTS - 1])
        at, gone = time.time(), self.payload is None
        data = b"".join([entry_format.header(self.name, sequence, at, gone, receipts), *(self.payload or ())])
        tag = Tag(sequence, first_ballot(sequence), "", hashlib.sha256(data).hexdigest())
        return VersionFile(self.name, VersionInfo(tag, "", gone, len(data), at, receipts), data)

    def took_effect(self, proposal: VersionInfo, later: VersionInfo) -> bool | None:
        receipts = _receipts(later)
        if _receipts(proposal)[0] in receipts:
            return True
        complete = len(receipts) < MAX_RECEIPTS or receipts[-1][1] <= proposal.sequence
        return False if complete else None

    def abandon(self) -> None:
        # The proposal may still be chosen, and the next write would mistake its receipt for its own.
        self.writer.value = WriterId().value


def _receipts(info: VersionInfo) -> list[tuple[bytes, int]]:
    """Return the writers and the numbers of their last versions, newest first."""
    whole = len(info.receipts) - len(info.receipts) % _RECEIPT.size
    return list(_RECEIPT.iter_unpack(info.receipts[:whole]))
