"""The operations on a pool that involve an entry's version: read it, write on a condition, and wait for another one.

On a link they are calls of the built-in service `SERVICE`. A node that does not have it answers with an error, and so
cannot ignore a condition. A relay need not know it.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from laila.codec import Buffer, Encoded
from laila.entries.pool_operations import may_block
from laila.entries.repeated_read import Reading, RepeatedRead, chain_of
from laila.errors import (
    BadValue,
    Closed,
    ConditionFailed,
    InvalidRequest,
    ProtocolError,
)
from laila.net.long_poll import MAX_HOLD
from laila.net.stats import CallKind
from laila.net.wire.messages import (
    MEMORIZE,
    Opcode,
    ServiceAnswer,
    arguments_of,
    refuse_unknown_fields,
    split_records,
)
from laila.pools.backend import START, Page, Position, Transactional, check_key
from laila.pools.entries import Entry
from laila.pools.ids import resolve_global_id, resolve_ids, split_reference
from laila.pools.operations import forget_if, outcome_unknown, require_found, store_if
from laila.pools.prefixes import forget_prefix, read_page
from laila.system.memory.buffers import MemoryReservation
from laila.system.runtime.key_order import ALL_KEYS

if TYPE_CHECKING:
    from laila.entries.keyed_executor import KeyedExecutor
    from laila.pools.base import Pool

SERVICE = "laila/versions"
READ = "read"
WRITE = "write"
WAIT = "wait"
NEXT = "next"
"""Waits like `WAIT`, but for the very next change if the pool keeps them all."""
PREFIX = "prefix"
"""Waits for the changes of all entries whose names begin with the request's key; see prefix_watch.py."""
FORGET = "forget"
LIST = "list"
"""Reads a page of the entries whose names begin with the request's key; see prefix_calls.py."""
FORGET_PREFIX = "forget_prefix"
WAITS = (WAIT, NEXT, PREFIX)
_OPCODES = {WRITE: Opcode.MEMORIZE, FORGET: Opcode.FORGET, FORGET_PREFIX: Opcode.FORGET, LIST: Opcode.KEYS}
MAX_VERSION_LENGTH = 1024
MAX_CURSOR = 1 << 18
_FIELDS = frozenset(
    (
        "do",
        "pool",
        "key",
        "version",
        "seconds",
        "conditions",
        "items",
        "keys",
        "missing_ok",
        "cursor",
        "values",
        "after",
        "limit",
    )
)


class VersionedRequest(NamedTuple):
    """A call on an entry. `version` is the one that a wait ignores; None means absent.

    A write stores `items` if each key in `conditions` has its version. `key` is then the first of those. A
    `FORGET` removes `references` on such conditions.
    """

    do: str
    key: str
    version: str | None = None
    seconds: float = 0.0
    conditions: Mapping[str, str | None] = {}
    items: Sequence[tuple[str, Encoded]] = ()
    references: Sequence[str] = ()
    missing_ok: bool = False
    cursor: bytes = b""
    values: bool = True
    after: Position = START
    limit: int | None = None

    @classmethod
    def write(
        cls, conditions: Mapping[str, str | None], items: Sequence[tuple[str, Encoded]]
    ) -> VersionedRequest:
        return cls(WRITE, next(iter(conditions)), conditions=conditions, items=items)

    @classmethod
    def forget(
        cls, conditions: Mapping[str, str], references: Sequence[str], missing_ok: bool
    ) -> VersionedRequest:
        key = next(iter(conditions))
        return cls(FORGET, key, conditions=conditions, references=references, missing_ok=missing_ok)

    @property
    def writes(self) -> bool:
        return self.do in (WRITE, FORGET, FORGET_PREFIX)

    @property
    def has_prefix(self) -> bool:
        """Whether `key` is the beginning of names."""
        return self.do in (PREFIX, LIST, FORGET_PREFIX)

    @property
    def ids(self) -> Sequence[str]:
        """The ids of the entries whose earlier calls this one must not overtake."""
        if self.has_prefix:
            return ()
        if self.do == WRITE:
            return resolve_ids([key for key, _ in self.items], nicknames=False)
        return resolve_ids(self.references or [self.key], nicknames=True)

    @property
    def is_for_update(self) -> bool:
        """Whether this is a read that a write will follow, and that may wait `seconds` for other such pairs."""
        return self.do == READ and self.seconds > 0

    @property
    def kind(self) -> CallKind | None:
        """What it counts as in the latency metric. None for a wait."""
        if self.do in WAITS:
            return None
        if self.conditions or self.is_for_update:
            return CallKind.TRANSACTION
        return CallKind.WRITE if self.writes else CallKind.READ

    def to_wire(self, pool: str | None) -> tuple[dict[str, Any], Sequence[Buffer]]:
        fields: dict[str, Any] = {"do": self.do, "pool": pool}
        if self.do == LIST:
            return {**fields, "key": self.key, "after": list(self.after), "limit": self.limit}, ()
        if self.do == FORGET_PREFIX:
            return {**fields, "key": self.key}, ()
        if self.do == FORGET:
            fields |= {"conditions": dict(self.conditions), "keys": list(self.references)}
            return {**fields, "missing_ok": self.missing_ok}, ()
        if self.do == PREFIX:
            fields["cursor"] = self.cursor
        if not self.values:
            fields["values"] = False
        if self.do != WRITE:
            fields |= {"key": self.key, "version": self.version}
            return {**fields, "seconds": float(self.seconds)}, ()
        heads, counts, buffers = split_records([record for _, record in self.items])
        items = [[key for key, _ in self.items], heads, counts]
        return {**fields, "conditions": dict(self.conditions), "items": items}, buffers

    @classmethod
    def from_wire(cls, fields: Any, buffers: Sequence[Buffer]) -> tuple[VersionedRequest, str | None]:
        """Return a peer's request and the name of its pool. Raises BadValue."""
        refuse_unknown_fields(SERVICE, fields, _FIELDS)
        match fields:
            case {
                "do": "read" | "wait" | "next" | "prefix" as do,
                "pool": None | str() as pool,
                "key": str(key),
                "version": None | str() as version,
                "seconds": float(seconds),
            } if seconds >= 0 and not buffers:
                cursor = fields.get("cursor", b"")
                if type(cursor) is bytes and len(cursor) <= MAX_CURSOR:
                    values = fields.get("values") is not False
                    request = cls(do, key, version, min(seconds, MAX_HOLD), cursor=cursor, values=values)
                    return request.checked(), pool
            case {
                "do": "list",
                "pool": None | str() as pool,
                "key": str(key),
                "after": [str(name), str(last)],
                "limit": None | int() as limit,
            } if (limit is None or limit > 0) and not buffers:
                check_key(name)
                check_key(last)
                return cls(LIST, key, after=Position(name, last), limit=limit, values=False), pool
            case {"do": "forget_prefix", "pool": None | str() as pool, "key": str(key)} if not buffers:
                return cls(FORGET_PREFIX, key), pool
            case {
                "do": "forget",
                "pool": None | str() as pool,
                "conditions": dict(conditions),
                "keys": list(keys),
                "missing_ok": bool(missing_ok),
            } if conditions and all(type(key) is str for key in keys) and not buffers:
                if conditions.keys() <= set(keys):
                    return cls.forget(conditions, keys, missing_ok).checked(), pool
            case {
                "do": "write",
                "pool": None | str() as pool,
                "conditions": dict(conditions),
                "items": items,
            }:
                with suppress(ProtocolError):
                    keys, records = arguments_of(MEMORIZE, items, buffers)
                    if conditions and conditions.keys() <= set(keys):
                        return cls.write(conditions, list(zip(keys, records, strict=True))).checked(), pool
        raise InvalidRequest.to(
            f"the service {SERVICE}", "its operation is unknown, or its fields do not fit that"
        )

    def checked(self) -> VersionedRequest:
        """Return this request. Raises BadValue if its key or version cannot be used."""
        for key, version in (self.conditions or {self.key: self.version}).items():
            if not self.has_prefix and (selector := split_reference(key)[1]):
                raise BadValue(f"this call works on the latest version of an entry; leave out {selector[1:]}")
            if version is not None or self.do == FORGET:
                check_version(version)
        return self


class VersionedAnswer(NamedTuple):
    """The key and version of an entry, and after a read its record.

    A wait that has run out has no record. Its version, if it has one, is the point from which to continue.
    `forgotten` is the number of entries that were removed, and `page` the answer to a `LIST`.
    """

    key: str
    version: str | None = None
    record: Encoded | None = None
    removed: bool = False
    reservation: MemoryReservation | None = None
    forgotten: int | None = None
    page: Page | None = None

    def to_wire(self) -> ServiceAnswer:
        if self.page is not None:
            return ServiceAnswer(self.page._asdict(), ())
        if self.forgotten is not None:
            return ServiceAnswer({"key": self.key, "forgotten": self.forgotten}, ())
        head, buffers = self.record or (None, ())
        return ServiceAnswer(
            {"key": self.key, "version": self.version, "head": head, "removed": self.removed}, buffers
        )

    @classmethod
    def from_wire(cls, do: str, fields: Any, buffers: Sequence[Buffer]) -> VersionedAnswer:
        """Return a peer's answer to this kind of request. Raises ProtocolError."""
        match do, fields:
            case "read" | "wait" | "next", {"key": str(key), "version": str(version), "head": bytes(head)}:
                return cls(key, version, Encoded(head, tuple(buffers)))
            case "write", {"key": str(key), "version": str(version)}:
                return cls(key, version)
            case "forget" | "forget_prefix", {"key": str(key), "forgotten": int(forgotten)}:
                return cls(key, forgotten=forgotten)
            case "wait" | "next", {"key": str(key), "version": None}:
                return cls(key)
            case "next", {"key": str(key), "version": str(version), "removed": bool(removed)}:
                return cls(key, version, None, removed)
        raise ProtocolError(f"the other side's answer to a {do} of a version is invalid")


def opcode_of(request: VersionedRequest) -> Opcode:
    """Return the plain operation that a request counts as."""
    return _OPCODES.get(request.do, Opcode.REMEMBER)


def check_version(version: object) -> None:
    if not isinstance(version, str) or not 0 < len(version) <= MAX_VERSION_LENGTH:
        raise BadValue(
            f"{version!r:.80} is not a version; take the `.version` of an entry that "
            "laila.remember(…, versioned=True).result gives"
        )


class VersionedOperation(RepeatedRead):
    """One request on a pool. Its value is a `VersionedAnswer`.

    A wait that finds nothing new gives its thread back, and reads again whenever the entry may have changed.
    `reading` runs each read, and returns its result with a reservation of its memory. `writing` runs a write.
    """

    def __init__(
        self,
        request: VersionedRequest,
        pool: Pool,
        nickname: str,
        executor: Callable[[], KeyedExecutor],
        reading: Reading = lambda read: (read(), None),
    ) -> None:
        super().__init__(request.seconds, pool, executor() if may_block(pool) or request.has_prefix else None)
        self._request = request
        self._nickname = nickname
        self.reading = reading
        self.writing: Callable[[Callable[[], VersionedAnswer]], VersionedAnswer] = operator.call
        self.at_risk: Sequence[Entry] = ()
        """The entries of a write of this process that must be compared with those that they replace."""
        self._keys = _keys_of(request)
        self._follows = request.do == NEXT and pool.transactional and pool.upstream is None
        self._after = request.version
        if request.do in WAITS:  # before the first read, so that no write falls between the two
            self._subscribe(self._keys)

    def start(self, source: str, *, defer: bool = False) -> None:
        """Begin, after the earlier calls of this source on the entry."""
        keys: set[object] = {*self._keys, *self._request.conditions, *self._request.ids}
        if self._request.has_prefix:
            # A removal goes on after its caller's timeout, and must not take what that caller writes next.
            keys = {ALL_KEYS} if self._request.writes else set()
        self._submit([(source, self._pool.global_id, key) for key in keys], defer)

    def _run(self) -> None:
        try:
            if self.at_risk:
                self._pool.require_known_fields(self.at_risk)
            if self._request.writes:
                self.end(self.writing(partial(_write, self._pool, self._nickname, self._request)))
            elif self._request.do in (READ, LIST):
                self.end(perform_versioned(self._request, self._pool, self._nickname, self.reading))
            elif not self.done:
                self._check()
        except Exception as error:  # the waiting caller gets the error
            self.end(error)
        except KeyboardInterrupt:  # the caller ran it
            self.end(outcome_unknown(self._request.key, Closed("it was interrupted")))
            raise

    def _read(self) -> VersionedAnswer | None:
        """Return what `remember` would find, unless it has the request's version. Fills no cache."""
        if self._follows:
            change, reservation = self.reading(partial(self._pool.next_change, self._keys, self._after))
            self._after = change.version
            return (
                VersionedAnswer(*change)._replace(reservation=reservation)
                if change.record or change.removed
                else None
            )
        return _current(self._request, self._keys, self._pools, self.reading)

    def _unchanged(self) -> VersionedAnswer:
        return VersionedAnswer(self._request.key, self._after if self._follows else None)

    def _next_pause(self) -> float:
        return min(pool.backend.recheck_interval for pool in self._pools)


def perform_versioned(
    request: VersionedRequest, pool: Pool, nickname: str, reading: Reading = lambda read: (read(), None)
) -> VersionedAnswer:
    """Answer a request that is not a wait, in this thread. Raises EntryNotFound and ConditionFailed."""
    if request.writes:
        return _write(pool, nickname, request)
    if request.do == LIST:
        read = partial(read_page, pool, request.key, request.after, request.limit, values=request.values)
        page, reservation = reading(read)
        return VersionedAnswer(request.key, page=page, reservation=reservation)
    current = _current(request, _keys_of(request), list(chain_of(pool)), reading)
    require_found([request.key], [current], nickname)
    assert current is not None
    return current


def _keys_of(request: VersionedRequest) -> list[str]:
    return list(dict.fromkeys((request.key, resolve_global_id(request.key))))


def _current(
    request: VersionedRequest, keys: Sequence[str], pools: Sequence[Pool], reading: Reading
) -> VersionedAnswer | None:
    if request.is_for_update and len(pools) == 1 and isinstance(backend := pools[0].backend, Transactional):
        found, reservation = reading(partial(backend.read_for_update, keys, request.seconds))
        if found is None:
            return None
        return VersionedAnswer(found[0], found[2], found[1], reservation=reservation)
    for key in keys:
        for pool in pools:
            read = partial(pool.changes.read_unless, pool.get_versioned, key, request.version)
            current, reservation = reading(read)
            if current is not None:
                record, version = current
                return (
                    None if record is None else VersionedAnswer(key, version, record, reservation=reservation)
                )
    return None


def _write(pool: Pool, nickname: str, request: VersionedRequest) -> VersionedAnswer:
    """Store or remove entries on the request's conditions."""
    if request.do == FORGET_PREFIX:
        return VersionedAnswer(request.key, forgotten=forget_prefix(pool, nickname, request.key))
    if pool.upstream is not None:
        raise BadValue(
            f"pool {nickname!r} reads through to another pool, and no condition holds for both at once; "
            "make the conditional write in the last pool of the chain"
        )
    key = request.key
    conditions = request.conditions
    if request.do == FORGET:
        forgotten = forget_if(pool, nickname, conditions, request.references, request.missing_ok)
        if forgotten is not None:
            return VersionedAnswer(key, forgotten=forgotten)
    elif (version := store_if(pool, conditions, request.items)) is not None:
        return VersionedAnswer(key, version)
    subject = f"the entry {key}" if len(conditions) == 1 else f"one of the {len(conditions)} entries"
    subject += f" in pool {nickname!r}"
    if request.do == FORGET:
        raise ConditionFailed(
            f"nothing was removed: {subject} was changed or removed after it was read; read it again"
        )
    if any(conditions.values()):
        problem = "was changed or removed after it was read; read it again, or use laila.update"
    else:
        problem = "exists already; remember it, or leave out if_absent= to replace it"
    raise ConditionFailed(f"nothing was stored: {subject} {problem}")
