"""Entries: a payload with an id. Pools store an entry's record, and links carry it.

An entry encodes its data when it is created. Later changes to the original object, or to an object that `data`
returned, do not affect it. A record is the codec's encoding of one of these lists:

    [kind, nickname, evolution, data]                                    a pool's own lists, and what digests cover
    [kind, nickname, evolution, timestamp, data]
    [kind, nickname, evolution, timestamp, history, data]                a variable with a bounded history
    [kind, nickname, evolution, timestamp, history, ttl, expires, data]  an entry that expires

The timestamp is a string for a variable with a history (see lineage.py), and else a Unix time. `history` is true if the
variable names no bound of its own, so that the pool keeps the one that it has. The pool also sets `expires` when it
stores the record, as Redis and etcd do, or else a writer with a slow clock would replace a live entry with an expired
one. In an entry, `expires` is always `MAX_TIME`.

An entry's time, deadline and bound are in its record, not in the backend. So every pool, cache and copy has them
without a new schema. Manifests and `==` ignore the deadline, and the time of a plain constant, so that equal constants
still share their storage.

In a record that a manifest has stored, the kind ends with its `Origin`. A plain `memorize` overwrites that, and so
takes the entry away from the manifest without a lookup. Digests ignore the origin, and an `Entry` has none.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from enum import Enum
from typing import Any, Final, NamedTuple

import msgpack

from laila import codec
from laila.codec import Buffer, Encoded
from laila.codec.decoder import BYTEARRAY_BUFFER, BYTES_BUFFER, TypeTag
from laila.codec.msgpack_head import check_bytes, pack
from laila.codec.unknown_fields import Rewrite
from laila.errors import BadValue, Corrupt, EntryNotFound, Immutable, UnsupportedType
from laila.pools.ids import (
    COPY,
    DIGEST,
    EVOLUTION,
    INDEX,
    checked_nickname_id,
    is_generated_id,
    random_id,
    resolve_global_id,
    split_reference,
    without_scope,
)
from laila.pools.lineage import Lineage, lineage_of, new_mark, stamped, time_of
from laila.system.display.prompt import Wrapper
from laila.system.files.extents import pieces_of
from laila.system.memory import buffers
from laila.system.runtime.clock import SYSTEM

DEFAULT_HISTORY = 10
"""How many versions of a variable a pool keeps until it is given another bound."""
MAX_VERSIONS = 100_000
"""The maximum number of versions of a variable in a pool."""
MAX_TIME = 1e11
"""The latest Unix time in a record, so that every time is a valid date."""
MAX_HEAD = 4 << 20
"""Beyond this size, a payload moves from the head to a buffer: a node holds heads in memory, but not buffers."""
_MOVED = b"\xc1"
"""Stands in the head for a payload that is the record's last buffer. No msgpack value begins with this byte."""
EXPIRING = b"\x98"
"""The first byte of a record that expires: msgpack's code for a list of eight. Reads need not parse other records."""
_MAX_TTL = 1e10
_SHORT_LIST = 0x90
"""With its length added, msgpack's code for a list of up to 15 items."""
_USUAL_HEADER = 256
_LENGTHS = (4, 5, 6, 8)
_SCALARS = frozenset({type(None), bool, int, float, str, bytes, complex})
_MISSING: Final = object()
_NO_RECORD = "these bytes are a value, but not an entry's record that this release can read"
NO_CODE = (
    "laila runs no code from a pool or a peer, because every writer could then take over this process; "
    "compute the value in your program and memorize the result, or offer the function as a service"
)


class Kind(Enum):
    CONSTANT = "constant"
    VARIABLE = "variable"


class EntryState(Enum):
    """The state of an entry, named as in the public library."""

    READY = "ready"
    """The payload is here."""


class Origin(Enum):
    """How a record came into its pool, which decides whether a manifest may remove it."""

    DIRECT = ""
    """The entry was memorized on its own."""
    MANIFEST = "+manifest"
    BORROWED = "+borrowed"
    """A manifest stored the record over an unnamed entry that had been memorized on its own."""


_KINDS = {kind.value + origin.value: kind for kind in Kind for origin in Origin}
_PACKED_KINDS = {
    msgpack.packb(kind.value + origin.value): (kind, origin) for kind in Kind for origin in Origin
}


class Retention(NamedTuple):
    """How many versions a pool keeps, for how many seconds, and until which Unix time. None means no limit."""

    history: int | None = None
    """How many versions are kept. True means the bound that the pool already has for this variable."""
    ttl: float | None = None
    expires: float | None = None


_FOREVER = Retention()


class RecordHeader(NamedTuple):
    """The fields of a record before the payload."""

    kind: Kind
    nickname: str | None
    evolution: int
    timestamp: float | str | None = None
    retention: Retention = _FOREVER


class _Fields:
    """An entry under construction. Setting its fields is five times as fast as `object.__setattr__` on an entry."""

    __slots__ = (
        "_created",
        "_data",
        "_ends_branch",
        "_retention",
        "_untraceable",
        "_version",
        "evolution",
        "global_id",
        "kind",
        "locally_modified",
        "nickname",
        "record",
    )

    global_id: str
    kind: Kind
    nickname: str | None
    evolution: int
    locally_modified: bool
    """Whether `data` was assigned since this object was last given to `memorize`."""
    record: Encoded
    """The encoded entry, as pools keep it."""
    _data: Any
    _version: str | None
    _created: float | str | None
    """The timestamp in the record."""
    _retention: Retention
    _ends_branch: bool
    """Whether this program has made this version, and none from it yet."""
    _untraceable: set[type] | None
    """Unless it is None, the entry may lack unknown fields of one that it replaces; see `Rewrite.untraceable`."""


class Entry(_Fields, Wrapper):
    """An immutable snapshot of a value, with an id under which pools store it.

    Entries come from `laila.constant`, `laila.variable` and `laila.remember`. Only the `data` of a variable can be
    assigned.

    Example:
        >>> import laila
        >>> entry = laila.constant([1, 2], nickname="pair")
        >>> entry.data.append(3)  # changes a copy
        >>> entry.data
        [1, 2]

    Attributes:
        global_id: The id. It is derived from the nickname if there is one, and random otherwise.
        nickname: The nickname, or None.
        kind: Whether the entry is a constant or a variable.
        evolution: The version number of a variable, counted from 0.
        locally_modified: Whether `data` has been assigned since this object was last passed to `memorize`.
    """

    __slots__ = ()
    _value_hint = "its `.data` is the value"
    _unlisted = "content_reference from_record record"

    def __init__(self, *args: object, **kwargs: object) -> None:
        raise TypeError("entries are created by laila.constant(data), laila.variable(data) and remember")

    @staticmethod
    def _make(
        header: list[Any], data: Any, global_id: str | None, copy: bool = True, rewrite: Rewrite | None = None
    ) -> Entry:
        """Encode `data` after the fields of a `RecordHeader`."""
        nickname = header[1]
        if nickname is not None and (not isinstance(nickname, str) or not nickname):
            raise BadValue(f"a nickname must be a non-empty string, not {nickname!r}")
        if rewrite is None and type(data) not in _SCALARS:
            rewrite = Rewrite(None)
        try:
            encoded = codec.encode([*header, data], rewrite)
        except UnsupportedType as error:
            # The user's value is the last part of what is encoded.
            path = error.path.replace(f"value[{len(header)}]", "value", 1)
            raise UnsupportedType(
                error.message.replace(error.path, path), path=path, type_name=error.type_name
            ) from None
        if global_id is None:
            global_id = checked_nickname_id(nickname) if nickname is not None else random_id()
        else:
            global_id = _checked_id(global_id, nickname)
        if not copy:
            _freeze(data)
        record = buffers.private(encoded) if copy and encoded.buffers else encoded
        if len(record.head) > MAX_HEAD:
            record = _with_payload_in_buffer(record)
        retention = Retention(*header[4:]) if len(header) > 4 else _FOREVER
        entry = Entry._build(
            global_id, _KINDS[header[0]], nickname, header[2], header[3], retention, record, data
        )
        if rewrite is not None:
            object.__setattr__(entry, "_untraceable", rewrite.untraceable)
        return entry

    @staticmethod
    def _build(
        global_id: str,
        kind: Kind,
        nickname: str | None,
        evolution: int,
        created: float | str | None,
        retention: Retention,
        record: Encoded,
        data: Any,
    ) -> Entry:
        entry = _Fields()
        entry.global_id = global_id
        entry.kind = kind
        entry.nickname = nickname
        entry.evolution = evolution
        entry.locally_modified = False
        entry.record = record
        entry._created = created
        entry._version = None
        entry._ends_branch = False
        entry._untraceable = None
        entry._retention = retention
        entry._data = data if type(data) in _SCALARS else _MISSING
        entry.__class__ = Entry
        return entry  # type: ignore[return-value]  # it is an entry now

    def _assign(self, other: Entry) -> None:
        """Take all fields of another entry."""
        for name in _Fields.__slots__:
            object.__setattr__(self, name, getattr(other, name))

    @staticmethod
    def from_record(reference: str, record: Encoded) -> Entry:
        """Return the entry for a record that was found under this id or nickname, without decoding its payload.

        The record's buffers must not be modified afterwards. Raises Corrupt, and the errors of `require_content`.
        """
        name, selector = split_reference(reference)
        if selector == INDEX:
            raise BadValue(
                f"{reference} is an index of versions, not an entry; list them with pool.index.candidates(id)"
            )
        if selector:
            require_content(reference, record)
        record = with_origin(with_deadline(record, MAX_TIME), Origin.DIRECT)
        header = record_header(record)
        name = resolve_global_id(name) if without_scope(name) == header.nickname else _strip_scope(name)
        return Entry._build(name, *header, buffers.readonly(record), _MISSING)

    @property
    def data(self) -> Any:
        """The payload. Each access returns a fresh copy, except that arrays are read-only views of the entry.

        Assigning it advances a variable to its next version. Further assignments before `memorize` replace that
        version.
        """
        if self._data is not _MISSING:
            return self._data
        return payload(buffers.readonly(self.record))

    @data.setter
    def data(self, data: Any) -> None:
        self._assign(
            self._next(data, self.evolution + (not self.locally_modified), self._rewrite())._at_version(
                self._version
            )
        )
        object.__setattr__(self, "locally_modified", True)

    def _writable_data(self) -> Any:
        return payload(buffers.private(self.record))

    @property
    def version(self) -> str:
        """The version that the entry had in its pool when it was read: an opaque string for `if_version=` and `after=`.

        Raises BadValue unless the entry comes from `remember(…, versioned=True)`, `update`, `wait_for` or `watch`.
        """
        if self._version is None:
            raise BadValue(
                "this entry was not read with its version; use laila.remember(…, versioned=True).result"
            )
        return self._version

    def _at_version(self, version: str | None) -> Entry:
        object.__setattr__(self, "_version", version)
        return self

    @property
    def removed(self) -> bool:
        """Whether this stands for the removal of an entry, as `watch` yields it. Its `data` is then None."""
        return False

    @property
    def state(self) -> EntryState:
        return EntryState.READY

    @property
    def uuid(self) -> str:
        """The public library's name for `global_id`."""
        return self.global_id

    @property
    def scopes(self) -> list[str]:
        """`["ENTRY"]`, as in the public library."""
        return ["ENTRY"]

    @property
    def creation_timestamp(self) -> str | None:
        """When this version was created, such as "2026-01-31T12:00:00.123+00:00".

        It is None for an entry that was stored without a time.
        """
        if isinstance(self._created, str):
            return time_of(self._created)
        return None if self._created is None else _timestamp(self._created)

    @property
    def reference(self) -> str:
        """The string with which `remember` fetches this version: `ID@evolution=N` with a history, else the id."""
        return (
            f"{self.global_id}{EVOLUTION}{self.evolution}" if type(self._created) is str else self.global_id
        )

    def content_reference(self) -> str:
        """Return the string by which a manifest refers to this entry: its id and the digest of its record.

        The id of a constant without a nickname is never reused, so the digest only verifies it. Other ids can be
        overwritten or expire, so a pool keeps a copy of the entry under this string.
        """
        selector = DIGEST if self._is_unique() and self._retention.ttl is None else COPY
        return f"{self.global_id}{selector}{content_digest(self.record)}"

    def _is_unique(self) -> bool:
        return self.kind is Kind.CONSTANT and self.nickname is None and is_generated_id(self.global_id)

    def _updated(self, function: Callable[[Any], Any]) -> Entry:
        """Return the entry that replaces this one in an `update`. Raises Immutable if its id is never reused."""
        rewrite = Rewrite(with_payload_in_head(self.record))
        data = function(payload(buffers.private(self.record), rewrite))
        if self.kind is Kind.VARIABLE or self._is_unique():
            entry = self._next(data, self.evolution + 1, rewrite)
        else:
            header = _header("constant", self.nickname, 0, 0, self._retention.ttl)
            entry = Entry._make(header, data, self.global_id, rewrite=rewrite)
        rewrite.refuse_conversions(data)
        return entry

    def _rewrite(self) -> Rewrite | None:
        return Rewrite(with_payload_in_head(self.record))

    def evolve(self, data: Any, *, history: int | None = None) -> Entry:
        """Return the next version of a variable, with the same id and `ttl`.

        Args:
            data: The new value.
            history: How many versions to keep from now on, as for `laila.variable`. By default it is unchanged.

        Raises:
            Immutable: The entry is a constant.
            UnsupportedType: The value cannot be encoded, or would lose stored fields that this program's class lacks.
        """
        return self._next(data, self.evolution + 1, self._rewrite(), history)

    def _next(self, data: Any, evolution: int, rewrite: Rewrite | None, history: int | None = None) -> Entry:
        if self.kind is not Kind.VARIABLE:
            raise Immutable("a constant is immutable and does not evolve; make a laila.variable")
        if history is not None:
            history = _checked_history(history)
        else:
            history = self._retention.history if type(self._created) is str else 0
        lineage = lineage_of(self._created)
        if lineage is None or not self._ends_branch:
            lineage = Lineage(0 if lineage is None else lineage.run, new_mark(SYSTEM.wall()), evolution)
        header = _header("variable", self.nickname, evolution, history, self._retention.ttl, lineage)
        entry = Entry._make(header, data, self.global_id, rewrite=rewrite)
        object.__setattr__(self, "_ends_branch", False)
        object.__setattr__(entry, "_ends_branch", True)
        return entry

    def _at_risk(self) -> list[Entry]:
        """Return the entries that `memorize` must compare with those that they replace, by `_require_fields_of`."""
        if self._untraceable is None or self._is_unique():
            return []
        return [self]

    def _require_fields_of(self, stored: Encoded) -> None:
        """Raise UnsupportedType if replacing this record would lose fields that this program does not know."""
        codec.require_unknown_fields(
            with_payload_in_head(stored), with_payload_in_head(self.record), self._untraceable or set()
        )

    def _to_store(self) -> list[tuple[str, Encoded]]:
        """The keys and records for `memorize`."""
        object.__setattr__(self, "locally_modified", False)
        items = [(self.global_id, self.record)]
        if (reference := self.reference) != self.global_id:
            items.append((reference, self.record))
        return items

    def _members(self) -> list[str] | None:
        """The ids of the entries that `remember` fetches in place of this one, and `forget` removes with it."""
        return None

    def _remembered(self, future: Any) -> None:
        """Take note of the call that fetches the members."""

    def __setattr__(self, name: str, value: object) -> None:
        if name != "data":
            raise Immutable(f"an entry is immutable: {name} cannot be set")
        object.__setattr__(self, name, value)

    def __delattr__(self, name: str) -> None:
        raise Immutable(f"an entry is immutable: {name} cannot be deleted")

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Entry):
            return NotImplemented
        return self.global_id == other.global_id and buffers.same(
            _content(self.record), _content(other.record)
        )

    def __hash__(self) -> int:
        return hash(self.global_id)

    def __reduce__(self) -> str:
        raise TypeError("entries are not pickled; memorize them")

    def __repr__(self) -> str:
        name = f" {self.nickname!r}" if self.nickname else ""
        step = f" evolution {self.evolution}" if self.kind is Kind.VARIABLE else ""
        return f"<{self.kind.value}{name} {self.global_id}{step}>"


class _WithoutPayload(Entry):
    """A remembered entry whose buffers the future's `data` has given away. Everything but its payload is readable."""

    __slots__ = ()

    @property
    def record(self) -> Encoded:  # type: ignore[override]  # an entry's record cannot be assigned either
        raise BadValue(
            "the future's `.data` has already returned this large value, which may have been modified since; use that "
            "value, call `.wait()` or `.result` before `.data`, or remember the entry again"
        )

    def _rewrite(self) -> None:
        return None

    def _assign(self, other: Entry) -> None:
        object.__setattr__(self, "__class__", Entry)
        self._assign(other)


class _Removal(Entry):
    __slots__ = ()

    @property
    def removed(self) -> bool:
        return True

    def __repr__(self) -> str:
        name = f" {self.nickname!r}" if self.nickname else ""
        return f"<removal of{name} {self.global_id}>"


def removal(global_id: str, version: str, nickname: str | None = None) -> Entry:
    """Return what `watch` yields for the removal of an entry."""
    entry = constant(None, global_id=global_id)._at_version(version)
    object.__setattr__(entry, "nickname", nickname)
    object.__setattr__(entry, "__class__", _Removal)
    return entry


class _Name(_WithoutPayload):
    """What `watch` yields with `values=False`."""

    __slots__ = ()

    @property
    def record(self) -> Encoded:  # type: ignore[override]
        raise BadValue("a watch with values=False has only ids, nicknames and versions; remember the entry")

    def __repr__(self) -> str:
        name = f" {self.nickname!r}" if self.nickname else ""
        return f"<write of{name} {self.global_id}>"


def name_record(nickname: str | None) -> Encoded:
    """Return the record that stands for an entry in a watch without values."""
    return Encoded(msgpack.packb(["constant", nickname, 0, None], unicode_errors="surrogatepass"))


def name_entry(global_id: str, record: Encoded) -> Entry:
    """Return the entry of a `name_record`."""
    entry = Entry.from_record(global_id, record)
    object.__setattr__(entry, "__class__", _Name)
    return entry


def entry_without_payload(reference: str, head: bytes) -> Entry:
    """Build an entry from the head of a record alone. Accessing its payload raises BadValue. Raises Corrupt."""
    entry = Entry.from_record(split_reference(reference)[0], Encoded(head, ()))
    object.__setattr__(entry, "__class__", _WithoutPayload)
    return entry


def constant(
    data: Any,
    *,
    nickname: str | None = None,
    global_id: str | None = None,
    ttl: float | None = None,
    copy: bool = True,
) -> Entry:
    """Create an entry whose payload never changes.

    Example:
        >>> import laila
        >>> entry = laila.constant({"rate": 0.01}, nickname="settings")
        >>> laila.memorize(entry).data == entry.global_id
        True

    Args:
        data: The value. It is encoded immediately, so later changes to it do not affect the entry.
        nickname: A name from which the id is derived, so that it is the same in every process. It may not be a UUID.
        global_id: An explicit id. Without this and without a nickname, the id is random.
        ttl: The time to live, in seconds from each `memorize`. Then the pool treats the entry as absent and removes it.
        copy: If false, use a numpy array's memory instead of copying it. The array becomes read-only, and you must not
            write to it through a view that was created earlier.

    Raises:
        UnsupportedType: The value contains a type that cannot be encoded; see `laila.register`.
        LimitExceeded: The value is too large or too deeply nested.
        BadValue: An argument is invalid, or `copy=False` was given for anything but an array that owns its memory.
    """
    if ttl is None:  # the most frequent case
        return Entry._make(["constant", nickname, 0, SYSTEM.wall()], data, global_id, copy)
    return Entry._make(_header("constant", nickname, 0, 0, ttl), data, global_id, copy)


def variable(
    data: Any = _MISSING,
    *,
    nickname: str | None = None,
    global_id: str | None = None,
    history: int = True,
    ttl: float | None = None,
    constitution: None = None,
    manifest: None = None,
) -> Entry:
    """Create an entry that can change: assign its `data`, or get its next version from `evolve`.

    `remember` returns the version that was memorized last. A pool keeps one history of a variable: once that has gone
    beyond version 0, `memorize` raises Immutable for a version that does not continue it.

    Example:
        >>> import laila
        >>> step = laila.variable(1, nickname="step")
        >>> _ = laila.memorize(step).wait()
        >>> step.data = 2
        >>> _ = laila.memorize(step).wait()
        >>> laila.remember("step").data, laila.remember("step", evolution=0).data
        (2, 1)

    Args:
        data: The first value.
        nickname: A name from which the id is derived, so that it is the same in every process. It may not be a UUID.
        global_id: An explicit id. Without this and without a nickname, the id is random.
        history: How many of the most recently memorized versions a pool keeps, up to 100,000. True leaves the bound
            of a stored variable as it is, and means 10 for a new one. Each `memorize` sends and writes the payload
            twice, unless this is 0 or False.
        ttl: The time to live of each version, in seconds from its `memorize`. Then the pool treats the version as
            absent and removes it.
        constitution: Not supported, because laila never runs code from a pool.
        manifest: Not supported, for the same reason.

    Raises:
        UnsupportedType: The value contains a type that cannot be encoded; see `laila.register`.
        LimitExceeded: The value is too large or too deeply nested.
        BadValue: There is no first value, an argument is invalid, or an unsupported one was given.
    """
    if constitution is not None or manifest is not None:
        raise BadValue(NO_CODE)
    if data is _MISSING:
        raise BadValue("a variable needs its first value: laila.variable(data)")
    mark = new_mark(SYSTEM.wall())
    header = _header("variable", nickname, 0, _checked_history(history), ttl, Lineage(mark, mark, 0))
    entry = Entry._make(header, data, global_id)
    object.__setattr__(entry, "_ends_branch", True)
    return entry


def _header(
    kind: str,
    nickname: str | None,
    evolution: int,
    history: int | None,
    ttl: float | None,
    lineage: Lineage | None = None,
) -> list[Any]:
    """Return the header of a new record. `history` is 0 for none, and None for one without a bound."""
    now = SYSTEM.wall()
    timestamp = now if history == 0 or lineage is None else stamped(_timestamp(now), lineage)
    header = [kind, nickname, evolution, timestamp]
    if ttl is None:
        return [*header, history] if history else header
    check_ttl(ttl)
    return [*header, history or None, float(ttl), MAX_TIME]


def check_ttl(ttl: object) -> None:
    if isinstance(ttl, bool) or not isinstance(ttl, int | float) or not 0 < ttl <= _MAX_TTL:
        raise BadValue(f"ttl= takes a number of seconds above 0 and up to {_MAX_TTL:g}, or None, not {ttl!r}")


def _checked_history(history: object) -> int:
    if not isinstance(history, int) or not 0 <= history <= MAX_VERSIONS:
        raise BadValue(f"history= takes the number of versions to keep, 0 to {MAX_VERSIONS}, not {history!r}")
    return history or 0


def _timestamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")


def _checked_id(global_id: object, nickname: str | None) -> str:
    if not isinstance(global_id, str) or not global_id or split_reference(global_id)[1]:
        raise BadValue(
            f"{global_id!r} cannot be a global_id: it must be a non-empty string without a version"
        )
    if without_scope(global_id) == nickname != resolve_global_id(global_id):
        raise BadValue(
            f"{nickname!r} cannot be both the id and the nickname of an entry; give only the nickname"
        )
    return _strip_scope(global_id)


def _strip_scope(global_id: str) -> str:
    """The UUID in an id of the public library, such as "LAILA:ENTRY:<uuid>"; any other id as it is."""
    bare = without_scope(global_id)
    return bare if bare != global_id and resolve_global_id(global_id) == bare else global_id


def record_header(record: Encoded) -> RecordHeader:
    """Read the fields before the payload, but not the payload. Raises Corrupt."""
    fields = _header_fields(record.head)[0]
    count = len(fields)
    if not count:
        raise Corrupt(_NO_RECORD)
    name, nickname, evolution = fields[:3]
    kind = _KINDS.get(name) if type(name) is str else None
    timestamp = fields[3] if count > 3 else None
    retention = Retention(*fields[4:]) if count > 4 else _FOREVER
    if (
        kind is not None
        and (nickname is None or type(nickname) is str)
        and type(evolution) is int
        and evolution >= 0
        and (_is_time(timestamp) or count == 3 or (type(timestamp) is str and kind is Kind.VARIABLE))
        and (retention is _FOREVER or _is_valid(retention))
    ):
        return tuple.__new__(RecordHeader, (kind, nickname, evolution, timestamp, retention))
    raise Corrupt(_NO_RECORD)


def header_of(record: Encoded) -> tuple[bytes, str | None]:
    """Return the bytes of a record before its payload, and its nickname. Neither is checked."""
    fields, end = _header_fields(record.head)
    return bytes(record.head[:end]), fields[1] if fields and type(fields[1]) is str else None


def _header_fields(head: bytes) -> tuple[list[Any], int]:
    """Return the unchecked fields before the payload, and the payload's offset. No fields if they cannot be read."""
    count = head[0] - _SHORT_LIST if head else 0
    if count not in _LENGTHS:
        return [], 0
    size = _USUAL_HEADER
    while True:
        # In a list that is one item shorter, the payload is extra data. An `Unpacker` takes far longer to create.
        beginning = bytes((head[0] - 1,)) + head[1:size]
        try:
            fields = msgpack.unpackb(
                beginning, max_array_len=_LENGTHS[-1], max_map_len=0, unicode_errors="surrogatepass"
            )
        except msgpack.ExtraData as rest:
            return rest.unpacked, len(beginning) - len(rest.extra)
        except ValueError, msgpack.UnpackException:
            if size >= len(head):
                return [], 0
            size *= 16
        else:
            return fields, len(beginning)


def _is_time(seconds: object) -> bool:
    return type(seconds) is float and 0 <= seconds <= MAX_TIME


def _is_valid(retention: Retention) -> bool:
    history, ttl, expires = retention
    if history is not None and (not isinstance(history, int) or history < 1):
        return False
    return ttl is expires is None or (_is_time(ttl) and _is_time(expires))


def retention_of(record: Encoded) -> Retention:
    """Return how long a pool keeps this record: forever, if it is not an entry's."""
    try:
        return record_header(record).retention
    except Corrupt:
        return _FOREVER


def deadline_of(record: Encoded) -> float | None:
    """Return the Unix time at which a record expires, or None."""
    return retention_of(record).expires if record.head[:1] == EXPIRING else None


def with_deadline(record: Encoded, deadline: float) -> Encoded:
    """Return a record that expires at this Unix time instead. One that does not expire is returned as it is."""
    if deadline_of(record) in (None, deadline):
        return record
    fields, end = _header_fields(record.head)
    header = msgpack.packb([*fields[:-1], deadline], unicode_errors="surrogatepass")
    return Encoded(b"".join((EXPIRING, header[1:], memoryview(record.head)[end:])), record.buffers)


def with_evolution(record: Encoded, evolution: int) -> Encoded:
    """Return a variable's record with another version number."""
    fields, end = _header_fields(record.head)
    header = msgpack.packb([*fields[:2], evolution, *fields[3:]], unicode_errors="surrogatepass")
    head = memoryview(record.head)
    return Encoded(b"".join((head[:1], header[1:], head[end:])), record.buffers)


def _packed_kind(head: bytes) -> bytes:
    """Return the first field of a record as it is encoded. A short string has its length in its first byte."""
    return bytes(head[1 : 2 + (head[1] & 0x1F)]) if len(head) > 1 else b""


def origin_of(head: bytes) -> Origin | None:
    """Return the origin of the record that begins with these bytes, or None if they do not tell."""
    return _PACKED_KINDS.get(_packed_kind(head), (None, None))[1]


def with_origin(record: Encoded, origin: Origin) -> Encoded:
    """Return a record with this origin instead. One that is not an entry's is returned as it is."""
    old = _packed_kind(record.head)
    kind, current = _PACKED_KINDS.get(old, (None, None))
    if kind is None or current is origin:
        return record
    head = memoryview(record.head)
    new = msgpack.packb(kind.value + origin.value)
    return Encoded(b"".join((head[:1], new, head[1 + len(old) :])), record.buffers)


def _content(record: Encoded) -> Encoded:
    """Return the record without its origin, its deadline, or a timestamp that only listings show, for comparisons."""
    record = with_origin(record, Origin.DIRECT)
    fields, end = _header_fields(record.head)
    if len(fields) != 4 or type(fields[3]) is not float:
        return with_deadline(record, MAX_TIME)
    head = memoryview(record.head)
    start = end - 9  # msgpack's float has 9 bytes, and 0x94 begins a list of four
    return Encoded(b"".join((b"\x94", head[1:start], head[end:])), record.buffers)


def content_digest(record: Encoded) -> str:
    """Return the digest by which a manifest names a record. It is the same for equal constants, whenever created."""
    return record_digest(_content(record))


def record_digest(record: Encoded) -> str:
    """Return the first 128 bits of the SHA-256 of a record, as hex digits."""
    import hashlib  # only manifests need it

    digest = hashlib.sha256()
    for part in (record.head, *record.buffers):
        digest.update(codec.nbytes_of(part).to_bytes(8))
        for piece in pieces_of([part]):
            digest.update(piece)
    return digest.hexdigest()[:32]


def require_content(reference: str, record: Encoded) -> None:
    """Raise EntryNotFound if the reference contains a digest that the record does not match."""
    name, selector = split_reference(reference)
    if not selector.startswith((DIGEST, COPY)):
        return
    digest = selector.partition("=")[2]
    if digest != content_digest(record):
        raise EntryNotFound(
            f"the entry {name} does not match the manifest's digest; look for the manifest in another pool",
            missing=(reference,),
        )


def _with_payload_in_buffer(record: Encoded) -> Encoded:
    end = _header_fields(record.head)[1]
    return Encoded(record.head[:end] + _MOVED, (*record.buffers, memoryview(record.head)[end:]))


def _is_payload_in_buffer(record: Encoded) -> bool:
    head = record.head
    return bool(record.buffers) and head[-1:] == _MOVED and _header_fields(head)[1] == len(head) - 1


def with_payload_in_head(record: Encoded) -> Encoded:
    """Return a record as the codec has encoded it."""
    if not _is_payload_in_buffer(record):
        return record
    return Encoded(b"".join((record.head[:-1], record.buffers[-1])), record.buffers[:-1])


def with_packed_payload(entry: Entry, packed: Buffer) -> Entry:
    """Return an entry like this one, whose payload is the given msgpack. That is not copied, and must not change."""
    head = entry.record.head
    return Entry.from_record(entry.global_id, Encoded(head[: _header_fields(head)[1]] + _MOVED, (packed,)))


def packed_payload(record: Encoded) -> memoryview | None:
    """Return the msgpack of a payload that is too large for the head."""
    return memoryview(record.buffers[-1]) if _is_payload_in_buffer(record) else None


def with_bytes_payload(entry: Entry, data: Buffer) -> Entry:
    """Return an entry like this one, whose payload is these bytes. They are not copied, and must not change."""
    head = entry.record.head
    record = Encoded(head[: _header_fields(head)[1]] + _reference_to(data, BYTES_BUFFER), (data,))
    check_bytes(record.nbytes)
    return Entry.from_record(entry.global_id, record)


def bytes_payload(record: Encoded) -> tuple[str, memoryview] | None:
    """Return the name of the type and the content of a payload that is large bytes or a large bytearray."""
    if len(record.buffers) == 1:
        for tag in (BYTES_BUFFER, BYTEARRAY_BUFFER):
            if record.head[_header_fields(record.head)[1] :] == _reference_to(record.buffers[0], tag):
                return tag.name, memoryview(record.buffers[0])
    return None


def _reference_to(only_buffer: Buffer, tag: TypeTag) -> bytes:
    return pack([tag.packed, 0, codec.nbytes_of(only_buffer)])


def lends_buffers(record: Encoded) -> bool:
    """Whether the decoded payload may use the memory of the record."""
    return len(record.buffers) > (1 if _is_payload_in_buffer(record) else 0)


def payload(record: Encoded, rewrite: Rewrite | None = None) -> Any:
    """Decode the payload of a record; arrays use its buffers as they are. Raises Corrupt."""
    value = codec.decode(with_payload_in_head(record) if record.buffers else record, rewrite)
    if (
        type(value) is not list
        or len(value) not in _LENGTHS
        or type(value[0]) is not str
        or value[0] not in _KINDS
    ):
        raise Corrupt(_NO_RECORD)
    return value[-1]


def _freeze(data: Any) -> None:
    if not codec.arrays.is_array(type(data)) or data.base is not None or data.dtype.hasobject:
        raise BadValue(
            "copy=False takes a numpy array of numbers that owns its memory, because only that can be made read-only; "
            "leave it out for a view, a tensor or any other value"
        )
    data.flags.writeable = False
