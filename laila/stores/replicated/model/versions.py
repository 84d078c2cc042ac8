"""The versions of a name: their order, their description, and the state of a name on a replica."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Self

from laila.artifacts import Artifact, Head
from laila.common.name_rules import check_name, is_name
from laila.stores.replicated.model.field_types import FieldType

ENTRY = "entry:"
"""The prefix of the names of entries. The name of an artifact cannot contain a colon."""
MAX_ENTRY_NAME = 256
"""The maximum number of characters in the name of an entry."""
MAX_RECEIPTS_SIZE = 1024
_BALLOTS_PER_SEQUENCE = 1 << 20
_MAX_SPACED_SEQUENCE = 1 << 40


def is_entry(name: str) -> bool:
    """Return whether this names an entry rather than an artifact."""
    return name.startswith(ENTRY)


def is_version_name(name: str) -> bool:
    """Return whether `check_version_name` accepts a string."""
    return (len(name) <= MAX_ENTRY_NAME and name.isprintable()) if is_entry(name) else is_name(name)


def check_version_name(name: object) -> str:
    """Return the name of an artifact or an entry. Raises BadName."""
    if type(name) is str and name.startswith(ENTRY) and len(name) <= MAX_ENTRY_NAME and name.isprintable():
        return name
    return check_name("artifact", name)


def first_ballot(sequence: int) -> int:
    """Return the ballot of an uncontested write of this version, which is assumed when none is recorded."""
    return min(sequence, _MAX_SPACED_SEQUENCE) * _BALLOTS_PER_SEQUENCE


class Tag(NamedTuple):
    """Orders versions by number, then ballot, writer and digest. Different bytes never have the same tag.

    The number comes first because it is signed: a replica cannot bring an old artifact back by inventing a ballot.
    """

    sequence: int
    ballot: int
    """The Paxos ballot in which it was proposed (ballots.py). The same bytes may be proposed again in a higher one."""
    writer: str
    """The public key that signed an artifact, 64 hex digits; empty for an entry."""
    digest: str
    """SHA-256 of all bytes except an artifact's footer, 64 hex digits."""

    def __str__(self) -> str:
        writer = f" by {self.writer[:8]}" if self.writer else ""
        return f"{self.sequence}{writer} ({self.digest[:8]})"


@dataclass(frozen=True, slots=True)
class VersionInfo:
    """A version of a name, or with `gone` the tombstone that marks it as forgotten."""

    tag: Tag
    root: str
    """The Merkle root of an artifact, 64 hex digits; empty for an entry."""
    gone: bool
    size: int
    """The size of the file, in bytes."""
    at: float
    """Seconds since the epoch, by the writer's clock. This is informational: no decision depends on it."""
    receipts: bytes = b""
    """For an entry, the last version of each of its recent writers (register/entry_writes.py)."""
    preempted: bool = field(default=False, compare=False)
    """In a replica's answer: it has stored this version, but has not voted for it (ballots.py). Never stored."""

    @property
    def sequence(self) -> int:
        return self.tag.sequence

    def under(self, ballot: int) -> VersionInfo:
        """Describe the same bytes as a proposal in this ballot."""
        if ballot == self.tag.ballot and not self.preempted:
            return self
        return replace(self, tag=self.tag._replace(ballot=ballot), preempted=False)

    def encode(self) -> list[Any]:
        """Return the fields as a list, for messages, logs and indexes. An uncontested artifact has only seven."""
        sequence, ballot, writer, digest = self.tag
        fields = [sequence, writer, digest, self.root, self.gone, self.size, self.at]
        if not writer or self.preempted or ballot != first_ballot(sequence):
            fields += ballot, self.receipts, self.preempted
        return fields

    @classmethod
    def of(cls, found: Artifact | Head, size: int, at: float) -> Self:
        """Describe a signed artifact, or a file's head."""
        version = found.version
        gone = version is not None and version.tombstone
        at = version.at if version is not None else at
        writer = sys.intern(found.signer or "")  # one string per writer, not one per file
        tag = Tag(found.sequence, first_ballot(found.sequence), writer, found.digest)
        return cls(tag, found.root, gone, size, at)


_TYPES = (int, str, str, str, bool, int, float, int, bytes, bool)
_is_hash = re.compile("[0-9a-f]{64}", re.ASCII).fullmatch


def _decode_version(fields: Any) -> VersionInfo:
    """Validate all fields in one step: a field type for each takes three times as long, ten times in a write."""
    if type(fields) is list and len(fields) == 7 and type(fields[0]) is int:
        fields = [*fields, first_ballot(fields[0]), b"", False]
    if type(fields) is list and tuple(map(type, fields)) == _TYPES:
        sequence, writer, digest, root, gone, size, at, ballot, receipts, preempted = fields
        if writer:
            fits_kind = _is_hash(writer) and _is_hash(root) and not receipts
        else:
            fits_kind = not root and len(receipts) <= MAX_RECEIPTS_SIZE
        if fits_kind and _is_hash(digest) and 0 <= sequence | size | ballot < 1 << 63 and at == at:
            tag = Tag(sequence, ballot, sys.intern(writer), digest)
            return VersionInfo(tag, root, gone, size, at, receipts, preempted)
    raise ValueError("expected a version")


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
