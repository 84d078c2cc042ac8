"""The keys and the contents of a replica's entries in a pool.

    replica/<store>/format                           the format of these entries (format_file.py)
    replica/<store>/stamp                            the identity of the replica
    replica/<store>/membership                       the number and the key of the newest membership document
    replica/<store>/membership/<number>.<random>     the document
    replica/<store>/ballot                           the acceptor's state
    replica/<store>/vouchers                         key certificates for a new cluster secret
    replica/<store>/head/<name>                      a slot: the state of a name, in a few bytes
    replica/<store>/promise/<name>                   the ballot that was promised for a name
    replica/<store>/body/<name>/<digest>.<random>/0  the first PART bytes of a version; then /1, …
    replica/<store>/quarantine/<name>/<random>       a note about a damaged body, which stays in its place

- Entries that several processes may change at the same time are changed only by `Pool.swap`: identity, membership,
  ballot, slots, promises.
- A body is complete before a slot names it. Its key is unique and is never written again. So the process that
  replaced a slot may delete the old body, and deletes no other one.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, Self

from laila.artifacts import TrustSet
from laila.codec import Encoded
from laila.common.activity import checkpoint
from laila.common.name_rules import check_name
from laila.common.system.format_file import REPLICA, unknown_format
from laila.errors import ArtifactCorrupt, Corrupt, StorageError
from laila.pools import Pool
from laila.stores.replicated.model.field_types import STRING, FieldType, optional, row
from laila.stores.replicated.model.version_file import IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import VERSION, Suspect, is_version_name
from laila.stores.replicated.storage.known_names import Slot

PART = 8 << 20
"""The number of a version's bytes in one entry. This bounds the memory that a transfer needs."""
_BODY = b"laila body"
_BATCH = 5000
"""The number of slots in one request."""
UNREADABLE = Encoded(b"unreadable")
"""A placeholder for the entry of a slot that the pool cannot return."""
_RECEIPTS = 8
"""The position of the only field of a version that is bytes, which JSON cannot hold."""


def _convert_receipts(fields: Any, convert: Callable[[Any], Any]) -> list[Any]:
    return [convert(field) if at == _RECEIPTS else field for at, field in enumerate(fields)]


_INFO = optional(
    FieldType(
        lambda fields: VERSION.decode(_convert_receipts(fields, bytes.fromhex)),
        lambda info: _convert_receipts(info.encode(), bytes.hex),
    )
)
_MARK = optional(row(Suspect, STRING, STRING))


@dataclass(frozen=True, slots=True)
class NameRecord(Slot):
    """The state of one name, and the entry that it was read from."""

    body: str = ""
    """The key of the version, without the part numbers, or empty if there is none."""
    parts: int = 0
    entry: Encoded | None = field(default=None, compare=False)

    def with_new_mark(self, reason: str) -> NameRecord:
        """Return the same record with a new suspect mark."""
        return replace(self, suspect=Suspect(reason, secrets.token_hex(8)), problem="")

    def record(self) -> Encoded:
        info, suspect = _INFO.encode(self.info), _MARK.encode(self.suspect)
        return written({"stand": info, "body": self.body, "parts": self.parts, "fear": suspect})

    @classmethod
    def of(cls, entry: Encoded | None) -> Self:
        """Read a slot's entry."""
        if entry is None:
            return cls()
        try:
            fields = parsed(entry)
            info, suspect = _INFO.decode(fields["stand"]), _MARK.decode(fields["fear"])
            body, parts = fields["body"], fields["parts"]
            if type(body) is not str or type(parts) is not int or (info is None) != (not body):
                raise ValueError("a version must have a body")
        except (Corrupt, KeyError, ValueError, TypeError):
            return cls(problem="its record is damaged", entry=entry)
        return cls(info, suspect, body=body, parts=parts, entry=entry)


def parsed(record: Encoded) -> dict[str, Any]:
    """Return the fields of a small entry. Raises Corrupt."""
    try:
        fields = json.loads(record.head)
    except ValueError:
        fields = None
    if type(fields) is not dict:
        raise Corrupt("it is not an entry of a replica")
    return fields


def written(fields: dict[str, Any]) -> Encoded:
    return Encoded(json.dumps(fields).encode())


def content(record: Encoded) -> bytes:
    """Return the bytes in an entry."""
    return b"".join(bytes(buffer) for buffer in record.buffers)


class PoolLayout:
    """Reads and writes the entries in which `pool` holds one store's replica. Methods raise StorageError or Corrupt."""

    def __init__(self, pool: Pool, store: str) -> None:
        self._pool = pool
        self._root = f"replica/{check_name('store', store)}/"
        self.records = {name: self._root + name for name in ("stamp", "membership", "ballot", "vouchers")}
        """The key of each record, by its name."""
        self.identity, self.membership, self.ballot, self.certificates = self.records.values()
        self._format = f"{self._root}format"
        self._promises = f"{self._root}promise/"
        self._heads, self._bodies, self._notes = (
            f"{self._root}{what}/" for what in ("head", "body", "quarantine")
        )

    @property
    def pool(self) -> Pool:
        """The pool. Raises StorageError if it has an upstream, because it would return entries of another pool."""
        if self._pool.upstream is not None:
            raise StorageError(
                f"{self._pool!r} reads through to {self._pool.upstream!r}, so it returns entries of another pool; "
                "give the replica its own pool, without an upstream",
                reason="EINVAL",
            )
        return self._pool

    def check_format(self, where: str) -> bool:
        """Return whether the format is recorded. Raises StorageError if this build does not support it."""
        try:
            record = self.pool.get(self._format)
        except Corrupt:
            record = UNREADABLE
        if record is not None and record.head != REPLICA.encode():
            raise unknown_format(where, bytes(record.head), REPLICA, f"its entry {self._format!r}")
        return record is not None

    def write_format(self) -> None:
        """Record the format, unless another process has already done so."""
        self.pool.swap(self._format, None, Encoded(REPLICA.encode()))

    # -- slots --

    def head(self, name: str) -> str:
        return self._heads + name

    def names(self) -> list[str]:
        """Return the names of all slots, unsorted."""
        return [name for name in self._below(self._heads) if is_version_name(name)]

    def heads(self, names: Iterable[str]) -> Iterator[tuple[str, Encoded | None]]:
        """Yield each name with its slot's entry, or UNREADABLE."""
        left = iter(names)
        while some := list(islice(left, _BATCH)):
            try:
                yield from zip(some, self.pool.get_many([self.head(name) for name in some]), strict=True)
            except Corrupt:
                for name in some:
                    try:
                        entry = self.pool.get(self.head(name))
                    except Corrupt:
                        entry = UNREADABLE
                    yield name, entry

    # -- promises --

    def promise(self, name: str) -> str:
        return self._promises + name

    def promised_names(self) -> list[str]:
        """Return the names that have a promise, unsorted."""
        return [name for name in self._below(self._promises) if is_version_name(name)]

    # -- bodies --

    def store(self, copy: VersionFile) -> NameRecord:
        """Write a version's bytes, durably. Return the record, which the caller puts into the slot."""
        body = f"{self._bodies}{copy.name}/{copy.info.tag.digest[:16]}.{secrets.token_hex(8)}"
        parts = 0
        try:
            for _, piece in copy.chunks(PART):
                parts += 1
                self.pool.put(f"{body}/{parts - 1}", Encoded(_BODY, (bytes(piece),)))
        except BaseException:
            self._pool.delete_many(_parts(body, parts))
            raise
        return NameRecord(copy.info, body=body, parts=parts)

    def open(self, name: str, slot: NameRecord, trust: TrustSet) -> VersionFile | None:
        """Return the version that a slot names, verified, or None if its bytes are missing. Raises ArtifactError."""
        assert slot.info is not None
        incoming = IncomingVersion(name, slot.info.size)
        at = 0
        for key in _parts(slot.body, slot.parts):
            if at:
                checkpoint()
            try:
                record = self.pool.get(key)
            except Corrupt as error:
                raise ArtifactCorrupt(str(error), path=name) from error
            if record is None:
                return None
            for piece in record.buffers:
                incoming.write(at, piece)
                at += memoryview(piece).nbytes
        copy = incoming.seal(trust).under(slot.info.tag.ballot)
        if copy.info != slot.info:
            raise ArtifactCorrupt(
                f"the copy of {name!r} that is stored as version {slot.info.tag} is a different version",
                path=name,
            )
        return copy

    def whole(self, slot: NameRecord) -> bool:
        """Return whether every part of the slot's version exists."""
        return all(self.pool.contains_many(_parts(slot.body, slot.parts)))

    def drop(self, slot: NameRecord) -> None:
        """Delete a body that its slot no longer refers to."""
        if slot.body:
            self.pool.delete_many(_parts(slot.body, slot.parts))

    def orphans(self) -> dict[str, list[str]]:
        """Return the bodies that no slot or note refers to, with their keys.

        They are unfinished, or their writer was killed.
        """
        bodies: dict[str, list[str]] = {}
        notes = []
        for key in self.pool.keys(include_index=True):
            if key.startswith(self._bodies):
                bodies.setdefault(key.rpartition("/")[0], []).append(key)
            elif key.startswith(self._notes):
                notes.append(key)
        named = set()
        for _, entry in self.heads(self.names()):
            slot = NameRecord.of(entry)
            if slot.problem:
                raise Corrupt("a slot cannot be read")
            named.add(slot.body)
        for note in self.pool.get_many(notes):
            named.add(str(parsed(note).get("body")) if note is not None else "")
        return {body: keys for body, keys in bodies.items() if body not in named}

    # -- quarantine --

    def note(self, name: str, slot: NameRecord, reason: str) -> str:
        """Write a note that keeps the slot's bytes for inspection, even once no slot refers to them. Return its key."""
        if not slot.body:
            return ""
        key = f"{self._notes}{name}/{secrets.token_hex(8)}"
        fields = {"body": slot.body, "parts": slot.parts, "stand": _INFO.encode(slot.info), "reason": reason}
        self.pool.put(key, written(fields))
        return key

    def noted(self) -> list[str]:
        """Return the names with something in quarantine, sorted."""
        return sorted({note.rpartition("/")[0] for note in self._below(self._notes)})

    def _below(self, prefix: str) -> list[str]:
        """Return the keys with this prefix, without it."""
        keys = self.pool.keys(include_index=True)
        return [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]

    # -- records --

    def entry_of(self, record: str, data: bytes, number: int) -> Encoded:
        """Return the entry for the content of a record.

        A membership document is written under its own key, and the entry has that key and its `number`.
        """
        if record == "stamp":
            return Encoded(data)
        entry = Encoded(f"laila {record}".encode(), (data,))
        if record != "membership":
            return entry
        key = f"{self.membership}/{number}.{secrets.token_hex(8)}"
        self.pool.put(key, entry)
        return written({"number": number, "document": key})


def _parts(body: str, parts: int) -> list[str]:
    return [f"{body}/{part}" for part in range(parts)]
