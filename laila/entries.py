"""Entries: a payload with an id. Pools keep an entry's record, and links carry it.

An entry encodes its data when it is made. Later changes to the original object, or to an object that `data` returned,
do not change the entry. A record is the codec's encoding of `[kind, nickname, evolution, data]`.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, Final, final

from . import codec
from .codec import Encoded
from .common import buffers
from .common.ids import nickname_id, random_id
from .errors import BadValue, Corrupt, UnsupportedType

_SCALARS = frozenset({type(None), bool, int, float, str, bytes, complex})
_MISSING: Final = object()


class Kind(Enum):
    CONSTANT = "constant"
    VARIABLE = "variable"


class EntryState(Enum):
    """The state of an entry, named as in the public library."""

    READY = "ready"
    """The payload is here."""


_KINDS = {kind.value: kind for kind in Kind}
_CONSTANT = Kind.CONSTANT  # looking up a member of an enum takes as long as a call


class _Fields:
    """An entry while it is made. Setting its fields takes a fifth of the time of `object.__setattr__` on an entry."""

    __slots__ = ("_data", "evolution", "global_id", "kind", "nickname", "record")

    global_id: str
    kind: Kind
    nickname: str | None
    evolution: int
    record: Encoded
    """The encoded entry, as pools keep it."""
    _data: Any


@final
class Entry(_Fields):
    """A payload, its id, and for a variable how often it has evolved. Immutable; made by `constant` and `variable`."""

    __slots__ = ()

    def __init__(self, *args: object, **kwargs: object) -> None:
        raise TypeError("entries are made by laila.constant(data), laila.variable(data) and remember")

    @classmethod
    def _make(
        cls,
        kind: Kind,
        data: Any,
        nickname: str | None,
        evolution: int,
        global_id: str | None,
        copy: bool = True,
    ) -> Entry:
        if nickname is not None and (not isinstance(nickname, str) or not nickname):
            raise BadValue(f"a nickname is a text with at least one character, not {nickname!r}")
        try:
            encoded = codec.encode([kind._value_, nickname, evolution, data])
        except UnsupportedType as error:
            # The user's value is the fourth part of what is encoded.
            path = error.path.replace("value[3]", "value", 1)
            raise UnsupportedType(
                error.message.replace(error.path, path), path=path, type_name=error.type_name
            ) from None
        if not copy:
            _freeze(data)
        record = buffers.private(encoded) if copy and encoded.buffers else encoded
        if global_id is None:
            global_id = nickname_id(nickname) if nickname is not None else random_id()
        return cls._build(global_id, kind, nickname, evolution, record, data)

    @classmethod
    def _build(
        cls, global_id: str, kind: Kind, nickname: str | None, evolution: int, record: Encoded, data: Any
    ) -> Entry:
        entry = _Fields()
        entry.global_id = global_id
        entry.kind = kind
        entry.nickname = nickname
        entry.evolution = evolution
        entry.record = record
        entry._data = data if type(data) in _SCALARS else _MISSING
        entry.__class__ = cls
        return entry  # type: ignore[return-value]  # it is an entry now

    @classmethod
    def from_record(cls, global_id: str, record: Encoded) -> Entry:
        """The entry that this record holds. Raises Corrupt. The buffers must not be written to afterwards."""
        kind, nickname, evolution, data = unpack_record(buffers.readonly(record))
        return cls._build(global_id, _KINDS[kind], nickname, evolution, record, data)

    @property
    def data(self) -> Any:
        """The payload: a fresh copy each time, but arrays are read-only views of the entry's own memory."""
        if self._data is not _MISSING:
            return self._data
        return unpack_record(buffers.readonly(self.record))[3]

    @property
    def state(self) -> EntryState:
        return EntryState.READY

    def evolve(self, data: Any) -> Entry:
        """The next state of a variable: the same id, `evolution` one higher. Raises BadValue for a constant."""
        if self.kind is not Kind.VARIABLE:
            raise BadValue("a constant does not evolve; make a laila.variable")
        return Entry._make(Kind.VARIABLE, data, self.nickname, self.evolution + 1, self.global_id)

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"an entry is immutable: {name} cannot be set")

    def __delattr__(self, name: str) -> None:
        raise AttributeError(f"an entry is immutable: {name} cannot be deleted")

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


def constant(
    data: Any, *, nickname: str | None = None, global_id: str | None = None, copy: bool = True
) -> Entry:
    """An entry whose payload never changes.

    With a nickname, the id is derived from it and is the same in every process; else the id is random.
    `copy=False` uses the numpy array itself instead of a copy. The array becomes read-only, and the program must not
    write to its memory through a view that was made before.
    Raises: UnsupportedType for a value that the codec does not know, LimitExceeded for one that is too large.
    """
    return Entry._make(_CONSTANT, data, nickname, 0, global_id, copy)


def variable(data: Any, *, nickname: str | None = None, global_id: str | None = None) -> Entry:
    """An entry that can change: `evolve` returns its next state. Arguments and errors as for `constant`."""
    return Entry._make(Kind.VARIABLE, data, nickname, 0, global_id)


def unpack_record(record: Encoded) -> list[Any]:
    """Kind, nickname, evolution and payload of a record; arrays use its buffers as they are. Raises Corrupt."""
    value = codec.decode(record)
    if type(value) is not list or len(value) != 4 or value[0] not in _KINDS:
        raise Corrupt("these bytes are a value, but not an entry's record")
    return value


def _freeze(data: Any) -> None:
    if not codec.arrays.is_array(type(data)) or data.base is not None or data.dtype.hasobject:
        raise BadValue(
            "copy=False takes a numpy array of numbers that owns its memory, because only that can be made read-only; "
            "leave it out for a view, a tensor or any other value"
        )
    data.flags.writeable = False
