"""The future of a call. It parses the answer of a verb.

`wait()` after `.data` returns entries without their large payloads. `.data` hands out the received memory, which its
holder may change. A copy for a later `wait()` would slow down every large `remember`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from laila.codec import Buffer, Encoded
from laila.errors import EntryNotFound, ProtocolError
from laila.net.futures import Future
from laila.net.link_future import RequestFuture
from laila.net.wire.messages import (
    EXISTS,
    FORGET,
    MEMORIZE,
    REMEMBER,
    Opcode,
    join_records,
    new_tuple,
    unpack,
)
from laila.pools.entries import Entry, entry_without_payload, lends_buffers, payload, require_content
from laila.pools.ids import split_reference
from laila.pools.listing import listing, rows_from_wire
from laila.system.memory import buffers
from laila.system.runtime.call_trace import CallTrace


class CallFuture(RequestFuture):
    """The future of one call."""

    _unlisted = (
        "abandon answered answered_in_batch at_risk entries failed ids keep named op persist plural progressed "
        "progressed_at long_poll read series service stored subject trace"
    )
    __slots__ = (
        "_retained",
        "at_risk",
        "entries",
        "ids",
        "keep",
        "named",
        "persist",
        "plural",
        "subject",
        "trace",
    )

    series: CallFuture | None = None
    """The call of which this one is a step; see series.py."""
    _retained: list[Encoded | bytes]
    """After `data` has handed out the answer's memory: each small record, and the head of each large one."""

    def __init__(self, op: Opcode, ids: Sequence[str], plural: bool, persist: bool = False) -> None:
        Future.__init__(self, "", len(ids) if plural else 1)
        self.op = op
        self.ids = ids
        self.named = ids
        """The caller's names for the entries: nicknames; for memorize, the ids without the versions."""
        self.entries: list[Entry] | None = None
        """The remembered entries, which own the answer's memory; empty if they will be asked for."""
        self.at_risk: Sequence[Entry] = ()
        """The entries of a write that must first be compared with those that they replace; see replaced_fields.py."""
        self.subject: str | None = None
        """For the log: the prefix or the first nickname, if `named` does not have it."""
        self.trace: CallTrace | None = None
        """That of the update of which this call is a step."""
        self.plural = plural
        self.persist = persist
        self.keep: Callable[[CallFuture, list[Encoded]], None] | None = None
        """Stores what a peer answered in this node's default pool, and then completes the future."""

    def __bool__(self) -> bool:
        if self.op is EXISTS:  # `if laila.exists(…):` would always be true
            raise TypeError("the future of exists is neither true nor false: its `.data` has the answer")
        return True

    def reject(self, error: BaseException, callbacks: bool = True) -> None:
        if type(error) is EntryNotFound and self.op is not MEMORIZE and self.named is not self.ids:
            nicknames = dict(zip(self.ids, self.named, strict=True))
            for key in (key for key in error.missing if type(key) is str and key in nicknames):
                version = split_reference(key)[1].replace("@evolution=", " in the version ")
                error.message = error.message.replace(
                    key, f"with the nickname {nicknames[key]!r}{version} ({key})", 1
                )
            error.args = (error.message,)
        super().reject(error, callbacks)

    @property
    def what(self) -> str:
        """The name of the call for messages."""
        verb = self.op.name.lower()
        return f"{verb} {self.ids[0]}" if len(self.ids) == 1 else verb

    def _accept_answer(self, value: Any) -> None:
        (self.keep or CallFuture.resolve)(self, value)

    def answered_in_batch(self, value: Any) -> None:
        """Complete the future from a batch reply. The value is a head, or 1 for a memorize."""
        if self.op is REMEMBER and type(value) is bytes and len(self.ids) == 1:
            records = [new_tuple(Encoded, (value, ()))]
            if self.keep is None:
                self.resolve(records)
            else:
                self.keep(self, records)
        elif len(self.ids) == 1 and self.op is MEMORIZE and type(value) is int and value == 1:
            self.resolve(1)
        else:
            self.reject(ProtocolError(f"the other side's answer to {self.op.name.lower()} is invalid"))

    def stored(self, error: Exception | None) -> Callable[[], None] | None:
        """Complete a memorize after its group commit. Return the function that runs its callbacks, if it has any."""
        if error is None:
            self.resolve(1, False)
        else:
            self.reject(error, False)
        return self._run_callbacks if self._callbacks else None

    def read(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> Any:
        """The value in the reply, still encoded. Raises ProtocolError."""
        value = unpack(envelope)
        if self.op is REMEMBER:
            if type(value) is not list or len(value) != 2:
                raise ProtocolError("the other side's answer to remember cannot be read")
            records = join_records(value[0], value[1], buffers)
            if len(records) != len(self.ids):
                raise ProtocolError(
                    "the other side answered with a different number of entries than was requested"
                )
            return records
        if not _is_valid_answer(self.op, value, len(self.ids)):
            raise ProtocolError(f"the other side's answer to {self.op.name.lower()} is invalid")
        return value

    def _to_data(self, value: Any) -> Any:
        if self.op is REMEMBER:
            if (self.plural or "@" in self.ids[0]) and not self.entries:
                for reference, record in zip(self.ids, value, strict=True):
                    if "@" in reference:
                        require_content(reference, record)
            if any(record.buffers for record in value) if self.plural else value[0].buffers:
                # The caller may change the memory of a payload, but an entry must not change.
                if self.entries is not None:
                    value = list(map(buffers.private, value))
                else:
                    self._value = None
                    self._retained = [record.head if lends_buffers(record) else record for record in value]
            try:
                return list(map(payload, value)) if self.plural else payload(value[0])
            except BaseException:
                self._value = value  # nothing was handed out
                raise
        if self.op is MEMORIZE:
            return list(self.named) if self.plural else self.named[0]
        if self.op is EXISTS:
            return value if self.plural else value[0]
        return value

    def _to_result(self, value: Any) -> Any:
        if self.op is not REMEMBER:
            return self.data
        if not self.entries and value is None:
            self.entries = [
                Entry.from_record(id, left) if isinstance(left, Encoded) else entry_without_payload(id, left)
                for id, left in zip(self.ids, self._retained, strict=True)
            ]
        elif not self.entries:
            self.entries = [Entry.from_record(*pair) for pair in zip(self.ids, value, strict=True)]
        return list(self.entries) if self.plural else self.entries[0]


if TYPE_CHECKING:

    class FutureOf[Data](CallFuture):
        """What a type checker sees of a future whose `data` is its result, and has a known type."""

        @property
        def data(self) -> Data: ...
        @property
        def result(self) -> Data: ...
        def wait(self, timeout: float | None = None) -> Data: ...
        def __await__(self) -> Generator[Any, None, Data]: ...

else:
    FutureOf = CallFuture


class CopyFuture(CallFuture):
    """The future of a copy from one pool to another. Iteration gives the ids, as in the public library."""

    __slots__ = ()

    def __iter__(self) -> Iterator[str]:
        return iter(self.data if self.plural else [self.data])


class _Unchecked(NamedTuple):
    rows: object


class ListingFuture(CallFuture):
    """The future of `keys` with a prefix."""

    __slots__ = ()

    def read(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> Any:
        return _Unchecked(unpack(envelope))  # a long listing takes a while, so the caller's thread checks it

    def _to_data(self, value: Any) -> Any:
        return listing(rows_from_wire(value.rows) if isinstance(value, _Unchecked) else value)


def _is_valid_answer(op: Opcode, value: Any, count: int) -> bool:
    """Whether a peer's answer has the expected type and length."""
    if op is MEMORIZE:
        return type(value) is int and value == count
    if op is FORGET:
        return type(value) is int and 0 <= value <= count
    if op is EXISTS:
        return type(value) is list and len(value) == count and all(type(element) is bool for element in value)
    return type(value) is list and all(type(element) is str for element in value)
