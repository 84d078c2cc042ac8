"""The verbs memorize, remember, forget, exists and keys, the same for a policy's own memory and for a peer's.

Result shapes: one positional id, entry or nickname gives a single payload in `.data`. The plural keywords `entry_ids=`
and `entries=` given a list, and any list, give lists. `remember(entry_ids=x)` gives a list even for one id, as in the
public library. A batch is one call with one future.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ..codec import Buffer, Encoded
from ..common import buffers
from ..common.display import Shown
from ..common.ids import nickname_id
from ..entries import Entry, unpack_record
from ..errors import BadValue, EntryNotFound, LailaError, ProtocolError
from ..futures import Future, collect
from .wire.messages import (
    EXISTS,
    FORGET,
    INVOKE,
    KEYS,
    MEMORIZE,
    REMEMBER,
    Opcode,
    ServiceAnswer,
    join_records,
    new_tuple,
    unpack,
)

if TYPE_CHECKING:
    from ..pools.base import Pool

Ids = str | Entry | Iterable[str | Entry]
Entries = Entry | Iterable[Entry]


_told = ""
_quiet = False


def _tell(what: str, error: BaseException, others: int = 0) -> None:
    """Log the failure of a call whose future was never read, and how many `others` failed like it. The same failure is
    not logged twice in a row.
    """
    global _told
    text = f"{type(error).__name__}: {error}"
    if text != _told and not _quiet and not sys.is_finalizing():
        import logging  # imported only after a failure

        _told = text
        more = f" ({others} more calls failed like it)" if others else ""
        logging.getLogger("laila").error("%s failed, and its result was never read: %s%s", what, text, more)


_unread: set[weakref.ref[CallFuture]] = set()
"""The failed futures that still exist."""
_watching = 0
"""The process that logs them at its end."""


def tell_unread() -> None:
    """Log the failures that were never read, one line for each kind of error. For the end of a process: futures that
    are held until then are deleted too late to log anything.
    """
    found: dict[type, list[CallFuture]] = {}
    for reference in list(_unread):
        future = reference()
        if future is not None and future._error is not None and not future._looked:
            future._looked = True
            found.setdefault(type(future._error), []).append(future)
    for first, *others in found.values():
        assert first._error is not None
        _tell(first.what, first._error, len(others))


@contextlib.contextmanager
def left_to_parent() -> Iterator[None]:
    """Log no failure of an earlier call in a forked child, also none of the block: the parent gets the answers."""
    global _quiet
    _quiet = True
    yield
    _quiet = False
    for reference in list(_unread):
        if (future := reference()) is not None:
            future._looked = True
    _unread.clear()


class CallFuture(Future):
    """The future of one call."""

    _unlisted = "answered answered_in_batch entries failed ids keep named op persist plural read stored"
    __slots__ = ("ids", "keep", "op", "persist", "plural")

    def __init__(self, op: Opcode, ids: Sequence[str], plural: bool, persist: bool = False) -> None:
        Future.__init__(self, "", len(ids) if plural else 1)
        self.op = op
        self.ids = ids
        self.plural = plural
        self.persist = persist
        self.keep: Callable[[CallFuture, list[Encoded]], None] | None = None
        """Stores what a peer answered in this node's default pool, and then completes the future."""

    def __bool__(self) -> bool:
        if self.op is EXISTS:  # `if laila.exists(…):` would always hold
            raise TypeError("the future of exists is neither true nor false: its `.data` has the answer")
        return True

    def __del__(self) -> None:
        if self._error is not None and not self._looked:
            _tell(self.what, self._error)

    def reject(self, error: BaseException, callbacks: bool = True) -> None:
        global _watching
        _unread.add(weakref.ref(self, _unread.discard))
        if _watching != os.getpid():
            _watching = os.getpid()
            at_exit(tell_unread)
        super().reject(error, callbacks)

    @property
    def what(self) -> str:
        """The name of the call for messages."""
        verb = self.op.name.lower()
        return f"{verb} {self.ids[0]}" if len(self.ids) == 1 else verb

    def answered(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> None:
        """Complete the future with a peer's reply."""
        try:
            value = self.read(envelope, buffers)
        except LailaError as error:
            self.reject(error)
        else:
            (self.keep or CallFuture.resolve)(self, value)

    def answered_in_batch(self, value: Any) -> None:
        """Complete the future with its value in a peer's reply to a batch: a head, or for a memorize 1."""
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

    def failed(self, error: LailaError) -> None:
        self.reject(error)

    def read(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> Any:
        """The value in the reply, still encoded. Raises ProtocolError."""
        value = unpack(envelope)
        if self.op is REMEMBER:
            if type(value) is not list or len(value) != 2:
                raise ProtocolError("the other side's answer to remember cannot be read")
            records = join_records(value[0], value[1], buffers)
            if len(records) != len(self.ids):
                raise ProtocolError("the other side answered with more entries than were asked for, or fewer")
            return records
        if not _believable(self.op, value, len(self.ids)):
            raise ProtocolError(f"the other side's answer to {self.op.name.lower()} is invalid")
        return ServiceAnswer(value, buffers) if self.op is INVOKE else value

    def _to_data(self, value: Any) -> Any:
        if self.op is REMEMBER:
            if self.plural:
                data = [unpack_record(record)[3] for record in value]
                large = any(record.buffers for record in value)
            else:
                data, large = unpack_record(value[0])[3], value[0].buffers
            if large:
                self._value = None  # the caller may change this memory from now on
            return data
        if self.op is MEMORIZE:
            return list(self.ids) if self.plural else self.ids[0]
        if self.op is EXISTS:
            return value if self.plural else value[0]
        return value

    def _to_result(self, value: Any) -> Any:
        if self.op is not REMEMBER:
            return self.data
        if value is None:
            raise BadValue(
                "`.data` has handed out the large values of this answer, which its holder may have changed since; "
                "ask for `.result` before `.data`, or for the entry again"
            )
        # The caller may change the payload in `data`, but an entry must not change: so the entry gets a copy.
        entries = [
            Entry.from_record(key, buffers.private(record))
            for key, record in zip(self.ids, value, strict=True)
        ]
        return entries if self.plural else entries[0]


class Put(NamedTuple):
    """A call that memorizes one entry and may join a group commit."""

    pool: Pool
    key: str
    record: Encoded
    ended: Callable[[Exception | None], Callable[[], None] | None]
    """Answers the call with the error or None. It runs no code of the caller, but may return a function that does."""


class MemoryApi(Shown, ABC):
    """The operations on a memory, of this process or of another node."""

    def memorize(
        self, *args: Entries, entries: Entries | None = None, pool_nickname: str | None = None
    ) -> CallFuture:
        """Store entries, replacing those with the same ids. `.data` is the id, or the list of ids.

        Raises (from the future): UnknownPool, AccessDenied, StorageError, LimitExceeded, PeerLost, DeadlineExceeded.
        """
        if len(args) == 1 and entries is None and type(entry := args[0]) is Entry:  # the most frequent case
            future = CallFuture(MEMORIZE, [entry.global_id], False)
            return self._start(future, pool_nickname, (future.ids, [entry.record]))
        given, plural = _one_or_many(args, entries, "memorize takes an entry, or a list of entries")
        ids, records = [], []
        for entry in given:
            if not isinstance(entry, Entry):
                raise BadValue(
                    f"memorize takes entries, not {type(entry).__name__}: wrap it, laila.constant(value)"
                )
            ids.append(entry.global_id)
            records.append(entry.record)
        return self._start(CallFuture(MEMORIZE, ids, plural), pool_nickname, (ids, records))

    def remember(
        self,
        *args: Ids,
        entry_ids: Ids | None = None,
        nickname: str | Iterable[str] | None = None,
        pool_nickname: str | None = None,
        persist: bool = False,
    ) -> CallFuture:
        """Fetch entries. `.data` is the payload, or the list of payloads; `.result` the entry or entries.

        `persist=True` also keeps them in this process' default pool.
        Raises (from the future): EntryNotFound, UnknownPool, AccessDenied, Corrupt, PeerLost, DeadlineExceeded.
        """
        if len(args) == 1 and type(key := args[0]) is str and key and entry_ids is None and nickname is None:
            ids, plural = [key], False  # the most frequent case
        else:
            ids, plural = _ids(args, entry_ids, nickname, "remember")
        return self._start(CallFuture(REMEMBER, ids, plural, persist), pool_nickname, ids)

    def forget(
        self,
        *args: Ids,
        entry_ids: Ids | None = None,
        nickname: str | Iterable[str] | None = None,
        pool_nickname: str | None = None,
        missing_ok: bool = False,
    ) -> CallFuture:
        """Remove entries. `.data` is how many there were. Raises EntryNotFound unless `missing_ok`."""
        ids, plural = _ids(args, entry_ids, nickname, "forget")
        return self._start(CallFuture(FORGET, ids, plural), pool_nickname, [ids, missing_ok])

    def exists(
        self,
        *args: Ids,
        entry_ids: Ids | None = None,
        nickname: str | Iterable[str] | None = None,
        pool_nickname: str | None = None,
    ) -> CallFuture:
        """Whether entries are there. `.data` is a bool, or a list of bools."""
        ids, plural = _ids(args, entry_ids, nickname, "exists")
        return self._start(CallFuture(EXISTS, ids, plural), pool_nickname, ids)

    def keys(self, pool_nickname: str | None = None) -> CallFuture:
        """All ids in a pool, sorted, in `.data`."""
        return self._start(CallFuture(KEYS, (), True), pool_nickname, None)

    def _start(self, future: CallFuture, pool: str | None, arguments: Any) -> CallFuture:
        if pool is not None and (type(pool) is not str or not pool):
            raise BadValue(f"a pool's nickname is a text, not {pool!r}")
        collect(future)
        try:
            self._call(future, pool, arguments)
        except LailaError as error:
            if not future.done:
                future.reject(error)
        return future

    @abstractmethod
    def _call(self, future: CallFuture, pool: str | None, arguments: Any) -> None:
        """Start the call. Complete the future now or later, or raise the error."""


def _believable(op: Opcode, value: Any, count: int) -> bool:
    """Whether a peer's answer has the expected type and length."""
    if op is MEMORIZE:
        return type(value) is int and value == count
    if op is FORGET:
        return type(value) is int and 0 <= value <= count
    if op is EXISTS:
        return type(value) is list and len(value) == count and all(type(one) is bool for one in value)
    if op is INVOKE:
        return type(value) is dict
    kind = str if op is KEYS else dict
    return type(value) is list and all(type(one) is kind for one in value)


def perform(op: Opcode, pool: Pool, nickname: str | None, arguments: Any) -> Any:
    """Carry out an operation with encoded records, for a local call or a peer's request.

    `arguments` as `arguments_of` returns them. Raises EntryNotFound, which names the missing entries; then `forget` has
    removed nothing.
    """
    if op is REMEMBER:
        found = [pool.get(arguments[0])] if len(arguments) == 1 else pool.get_many(arguments)
        if None in found:
            raise _not_found(
                [one for one, record in zip(arguments, found, strict=True) if record is None], nickname
            )
        return found
    if op is MEMORIZE:
        ids, records = arguments
        if len(ids) == 1:
            pool.put(ids[0], records[0])
        else:
            pool.put_many(list(zip(ids, records, strict=True)))
        return len(ids)
    if op is FORGET:
        ids, missing_ok = arguments
        if not missing_ok:
            missing = [one for one, here in zip(ids, pool.exists_many(ids), strict=True) if not here]
            if missing:
                raise _not_found(missing, nickname)
        return pool.delete_many(ids)
    return pool.exists_many(arguments) if op is EXISTS else sorted(pool.keys())


def may_block(pool: Pool) -> bool:
    """Whether an operation on this pool, or on one that it reads through to, may wait."""
    while not pool.capabilities.blocking:
        upstream = pool.upstream
        if upstream is None:
            return False
        pool = upstream
    return True


def _not_found(missing: Sequence[str], nickname: str | None) -> EntryNotFound:
    from ..pools.pool_registry import ALPHA  # `import laila` needs no pools

    nickname = nickname or ALPHA
    shown = ", ".join(missing[:3]) + (f" and {len(missing) - 3} more" if len(missing) > 3 else "")
    return EntryNotFound(
        f"pool {nickname!r} has no entry {shown}; memorize it first, or name the pool that it is in",
        missing=tuple(missing[:20]),
        pool=nickname,
    )


def _one_or_many(args: tuple[Any, ...], keyword: Any, usage: str) -> tuple[list[Any], bool]:
    if (len(args) == 1) == (keyword is not None) or len(args) > 1:
        raise BadValue(f"{usage}; several go in one list")
    value = args[0] if args else keyword
    if isinstance(value, (Entry, str)) or not isinstance(value, Iterable):
        return [value], False
    return list(value), True


def _ids(
    args: tuple[Any, ...], entry_ids: Any, nickname: str | Iterable[str] | None, verb: str
) -> tuple[list[str], bool]:
    usage = f"{verb} takes an id, entry_ids=… or nickname=…"
    if nickname is not None:
        if args or entry_ids is not None:
            raise BadValue(f"{usage}, one of them")
        if isinstance(nickname, str):
            return [nickname_id(nickname)], False
        return [nickname_id(one) for one in nickname], True
    given, plural = _one_or_many(args, entry_ids, usage)
    ids = []
    for one in given:
        if isinstance(one, Entry):
            ids.append(one.global_id)
        elif isinstance(one, str) and one:
            ids.append(str(one))
        else:
            raise BadValue(f"{one!r} is no id; {usage}")
    return ids, plural or entry_ids is not None


def at_exit(call: Callable[[], object]) -> None:
    """Run `call` when this process and its threads have ended, also when multiprocessing has forked it. It may be run
    twice.
    """
    atexit.register(call)
    process = sys.modules.get("multiprocessing.process")
    if process is not None and process.parent_process() is not None:
        # Such a process ends by os._exit, which runs no function of atexit.
        from multiprocessing.util import Finalize

        # It also runs its finalizers before it waits for threads. `_shutdown` waits for them, and may be called twice.
        Finalize(None, lambda: (threading._shutdown(), call()), exitpriority=-1)  # type: ignore[attr-defined]
