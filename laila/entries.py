"""Entries: a payload with an id. Pools keep an entry's record, and links carry it.

An entry encodes its data when it is made. Later changes to the original object, or to an object that `data` returned,
do not change the entry. A record is the codec's encoding of `[kind, nickname, evolution, data]`; a variable with a
history has its timestamp before the data.
"""

from __future__ import annotations

import io
import time
from enum import Enum
from typing import Any, Final, NamedTuple

import msgpack

from laila import codec
from laila.codec import Encoded
from laila.common import buffers
from laila.common.display.prompt import Wrapper
from laila.common.ids import (
    COPY,
    DIGEST,
    EVOLUTION,
    INDEX,
    is_random_id,
    nickname_id,
    random_id,
    resolve_global_id,
    split_reference,
    without_scope,
)
from laila.errors import BadValue, Corrupt, EntryNotFound, Immutable, UnsupportedType

_SCALARS = frozenset({type(None), bool, int, float, str, bytes, complex})
_MISSING: Final = object()
_NO_RECORD = "these bytes are a value, but not an entry's record"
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


_KINDS = {kind.value: kind for kind in Kind}


class RecordHeader(NamedTuple):
    """The fields of a record before the payload. Only a variable with a history has a timestamp."""

    kind: Kind
    nickname: str | None
    evolution: int
    timestamp: str | None = None


class _Fields:
    """An entry while it is made. Setting its fields takes a fifth of the time of `object.__setattr__` on an entry."""

    __slots__ = (
        "_created",
        "_data",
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
    _created: float | str | None
    """The timestamp in the record; else the time at which this process made the entry, or None."""


class Entry(_Fields, Wrapper):
    """A payload, its id, and for a variable how often it has evolved. Made by `constant` and `variable`.

    Nothing in an entry can be assigned, except the `data` of a variable.
    """

    __slots__ = ()
    _value_hint = "its `.data` is the value"
    _unlisted = "content_reference from_record record"

    def __init__(self, *args: object, **kwargs: object) -> None:
        raise TypeError("entries are made by laila.constant(data), laila.variable(data) and remember")

    @staticmethod
    def _make(header: list[Any], data: Any, global_id: str | None, copy: bool = True) -> Entry:
        """Encode `data` behind the fields of a `RecordHeader`."""
        nickname = header[1]
        if nickname is not None and (not isinstance(nickname, str) or not nickname):
            raise BadValue(f"a nickname is a text with at least one character, not {nickname!r}")
        try:
            encoded = codec.encode([*header, data])
        except UnsupportedType as error:
            # The user's value is the last part of what is encoded.
            path = error.path.replace(f"value[{len(header)}]", "value", 1)
            raise UnsupportedType(
                error.message.replace(error.path, path), path=path, type_name=error.type_name
            ) from None
        if global_id is None:
            global_id = nickname_id(nickname) if nickname is not None else random_id()
        else:
            global_id = _checked_id(global_id, nickname)
        if not copy:
            _freeze(data)
        record = buffers.private(encoded) if copy and encoded.buffers else encoded
        created = header[3] if len(header) > 3 else time.time()
        return Entry._build(global_id, _KINDS[header[0]], nickname, header[2], created, record, data)

    @staticmethod
    def _build(
        global_id: str,
        kind: Kind,
        nickname: str | None,
        evolution: int,
        created: float | str | None,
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
        entry._data = data if type(data) in _SCALARS else _MISSING
        entry.__class__ = Entry
        return entry  # type: ignore[return-value]  # it is an entry now

    def _assign(self, other: Entry) -> None:
        """Take all fields of another entry."""
        for name in _Fields.__slots__:
            object.__setattr__(self, name, getattr(other, name))

    @staticmethod
    def from_record(reference: str, record: Encoded) -> Entry:
        """The entry in a record that was found under this id or nickname. Its payload is not decoded yet.

        Raises Corrupt, and as `require_content`. The buffers must not be written to afterwards.
        """
        header = record_header(record)
        name, selector = split_reference(reference)
        if selector == INDEX:
            raise BadValue(
                f"{reference} lists versions and is no entry; name those: pool.index.candidates(id)"
            )
        if selector:
            require_content(reference, record)
        name = resolve_global_id(name) if without_scope(name) == header.nickname else _strip_scope(name)
        return Entry._build(name, *header, buffers.readonly(record), _MISSING)

    @property
    def data(self) -> Any:
        """The payload: a fresh copy each time, but arrays are read-only views of the entry's own memory.

        Assigning it makes a variable its own next version. Further assignments before `memorize` replace that version.
        """
        if self._data is not _MISSING:
            return self._data
        return payload(buffers.readonly(self.record))

    @data.setter
    def data(self, data: Any) -> None:
        self._assign(self._next(data, self.evolution + (not self.locally_modified)))
        object.__setattr__(self, "locally_modified", True)

    @property
    def state(self) -> EntryState:
        return EntryState.READY

    @property
    def uuid(self) -> str:
        """The `global_id`, under its other name in the public library."""
        return self.global_id

    @property
    def scopes(self) -> list[str]:
        """`["ENTRY"]` or `["MANIFEST"]`, as in the public library."""
        return [type(self).__name__.upper()]

    @property
    def creation_timestamp(self) -> str | None:
        """When this version was made, such as "2026-01-31T12:00:00.123+00:00".

        Only a variable with a history stores it. Other entries have None after they were remembered.
        """
        return _timestamp(self._created) if isinstance(self._created, float) else self._created

    @property
    def reference(self) -> str:
        """The text for `remember` that names exactly this version: `ID@evolution=N` with a history, else the id."""
        return (
            f"{self.global_id}{EVOLUTION}{self.evolution}" if type(self._created) is str else self.global_id
        )

    def content_reference(self) -> str:
        """Return the text for `remember` by which a manifest names this entry: its id and the digest of its record.

        The id of a constant without a nickname is not used again, so the digest only verifies it. Other ids may get
        other content, so a pool keeps a copy of the entry under this text.
        """
        unique = self.kind is Kind.CONSTANT and self.nickname is None and is_random_id(self.global_id)
        return f"{self.global_id}{DIGEST if unique else COPY}{record_digest(self.record)}"

    def evolve(self, data: Any) -> Entry:
        """The next version of a variable: the same id, `evolution` one higher. Raises Immutable for a constant."""
        return self._next(data, self.evolution + 1)

    def _next(self, data: Any, evolution: int) -> Entry:
        if self.kind is not Kind.VARIABLE:
            raise Immutable("a constant is immutable and does not evolve; make a laila.variable")
        return _variable(data, self.nickname, evolution, self.global_id, type(self._created) is str)

    def _to_store(self) -> list[tuple[str, Encoded]]:
        """The keys and records for `memorize`."""
        object.__setattr__(self, "locally_modified", False)
        return [(key, self.record) for key in dict.fromkeys((self.global_id, self.reference))]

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
        return self.global_id == other.global_id and buffers.same(self.record, other.record)

    def __hash__(self) -> int:
        return hash(self.global_id)

    def __reduce__(self) -> str:
        raise TypeError("entries are not pickled; memorize them")

    def __repr__(self) -> str:
        name = f" {self.nickname!r}" if self.nickname else ""
        step = f" evolution {self.evolution}" if self.kind is Kind.VARIABLE else ""
        return f"<{self.kind.value}{name} {self.global_id}{step}>"


class _WithoutPayload(Entry):
    """A remembered entry whose memory the future's `data` has handed out. All but its payload can be read."""

    __slots__ = ()

    @property
    def record(self) -> Encoded:  # type: ignore[override]  # an entry's record cannot be assigned either
        raise BadValue(
            "the future's `.data` has handed out this large value, which its holder may have changed since; use that "
            "value, call `.wait()` or `.result` before `.data`, or remember the entry again"
        )

    @property
    def scopes(self) -> list[str]:
        return ["ENTRY"]

    def _assign(self, other: Entry) -> None:
        object.__setattr__(self, "__class__", Entry)
        self._assign(other)


def entry_without_payload(reference: str, head: bytes) -> Entry:
    """The entry with this head of a record. Using its payload raises BadValue. Raises Corrupt."""
    entry = Entry.from_record(split_reference(reference)[0], Encoded(head, ()))
    object.__setattr__(entry, "__class__", _WithoutPayload)
    return entry


def constant(
    data: Any, *, nickname: str | None = None, global_id: str | None = None, copy: bool = True
) -> Entry:
    """An entry whose payload never changes.

    With a nickname, the id is derived from it and is the same in every process; else the id is random.
    `copy=False` uses the numpy array itself instead of a copy. The array becomes read-only, and the program must not
    write to its memory through a view that was made before.
    Raises: UnsupportedType for a value that the codec does not know, LimitExceeded for one that is too large.
    """
    return Entry._make(["constant", nickname, 0], data, global_id, copy)


def variable(
    data: Any = _MISSING,
    *,
    nickname: str | None = None,
    global_id: str | None = None,
    history: bool = True,
    constitution: None = None,
    manifest: None = None,
) -> Entry:
    """An entry that can change: assign its `data`, or get its next version from `evolve`.

    `remember` gives the version that was memorized last. With `history`, a pool also keeps every memorized version
    until the variable is forgotten: `remember(nickname=…, evolution=2)`. Each `memorize` then sends and writes the
    payload twice. Other arguments and errors as for `constant`.

    `constitution` and `manifest` of the public library raise BadValue, because laila runs no code from a pool.
    """
    if constitution is not None or manifest is not None:
        raise BadValue(NO_CODE)
    if data is _MISSING:
        raise BadValue("a variable needs its first value: laila.variable(data)")
    return _variable(data, nickname, 0, global_id, history)


def _variable(data: Any, nickname: str | None, evolution: int, global_id: str | None, history: bool) -> Entry:
    timestamp = [_timestamp(time.time())] if history else []
    return Entry._make(["variable", nickname, evolution, *timestamp], data, global_id)


def _timestamp(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + f".{int(seconds % 1 * 1000):03}+00:00"


def _checked_id(global_id: object, nickname: str | None) -> str:
    if not isinstance(global_id, str) or not global_id or split_reference(global_id)[1]:
        raise BadValue(f"{global_id!r} cannot be a global_id: it is a text that selects no version")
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
    size = len(record.head)
    reader = msgpack.Unpacker(
        io.BytesIO(record.head),
        read_size=min(size + 1, 256),
        max_buffer_size=size + 1,
        unicode_errors="surrogatepass",
    )
    try:
        count = reader.read_array_header()
        fields = [reader.unpack() for _ in range(count - 1)] if count in (4, 5) else []
    except (ValueError, msgpack.UnpackException):
        fields = []
    match fields:
        case [str(kind), None | str() as nickname, int(evolution)] if kind in _KINDS and evolution >= 0:
            return RecordHeader(_KINDS[kind], nickname, evolution)
        case ["variable", None | str() as nickname, int(evolution), str(timestamp)] if evolution >= 0:
            return RecordHeader(Kind.VARIABLE, nickname, evolution, timestamp)
    raise Corrupt(_NO_RECORD)


def record_digest(record: Encoded) -> str:
    """Return the first 128 bits of the SHA-256 of a record, as hex digits."""
    import hashlib  # only manifests need it

    digest = hashlib.sha256()
    for part in (record.head, *record.buffers):
        digest.update(memoryview(part).nbytes.to_bytes(8))
        digest.update(part)
    return digest.hexdigest()[:32]


def require_content(reference: str, record: Encoded) -> None:
    """Raise EntryNotFound if the reference has a digest, and the record that was found for it has another one."""
    name, selector = split_reference(reference)
    if selector.startswith((DIGEST, COPY)) and selector.partition("=")[2] != record_digest(record):
        raise EntryNotFound(
            f"the entry {name} has other content than the manifest names; look for the manifest in another pool",
            missing=(reference,),
        )


def payload(record: Encoded) -> Any:
    """Decode the payload of a record; arrays use its buffers as they are. Raises Corrupt."""
    value = codec.decode(record)
    if type(value) is not list or len(value) not in (4, 5) or value[0] not in ("constant", "variable"):
        raise Corrupt(_NO_RECORD)
    return value[-1]


def _freeze(data: Any) -> None:
    if not codec.arrays.is_array(type(data)) or data.base is not None or data.dtype.hasobject:
        raise BadValue(
            "copy=False takes a numpy array of numbers that owns its memory, because only that can be made read-only; "
            "leave it out for a view, a tensor or any other value"
        )
    data.flags.writeable = False
