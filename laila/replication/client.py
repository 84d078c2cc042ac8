"""Reads and transactions on a store. Each request is repeated until a leader answers it, and takes effect once."""

from __future__ import annotations

import contextlib
import hashlib
import os
import time
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from typing import Any

from laila.codec import Buffer
from laila.common import buffers
from laila.common.activity import checkpoint
from laila.common.mutex import new_mutex
from laila.errors import (
    BadValue,
    Corrupt,
    HistoryCompacted,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    QuorumLost,
    RolledBack,
)
from laila.replication import timeouts
from laila.replication.commands import (
    MAX_INLINE_OPERATIONS,
    MAX_INLINE_VALUE,
    Operation,
    Result,
    Row,
    Status,
    pack,
)
from laila.replication.member.transfers import MIN_PIECE, next_piece_size
from laila.replication.storage.history import Change
from laila.replication.storage.table import Header
from laila.replication.transport import Transport

Allocate = Callable[[int], memoryview]
"""Returns writable memory for a large value of this size."""
_KEYS_PER_REQUEST = 2000
_ATTEMPTS = 20
_END = b"\xff"
"""Follows every key and label that has a given prefix, since UTF-8 has no such byte."""


class Value:
    """The bytes of a value, in pieces that must not change. A large one is sent only once, however often it is put."""

    __slots__ = ("data", "digest", "pieces", "sent", "size")

    def __init__(self, pieces: Sequence[Buffer]) -> None:
        self.pieces = [memoryview(piece).cast("B") for piece in pieces]
        self.size = sum(map(len, self.pieces))
        self.data = b"".join(self.pieces) if self.size <= MAX_INLINE_VALUE else None
        hash = hashlib.sha256()
        for piece in self.pieces if self.data is None else [self.data]:
            hash.update(piece)
        self.digest, self.sent = hash.digest(), False

    def read(self, offset: int, size: int) -> Buffer:
        parts = []
        for piece in self.pieces:
            if size > 0 and offset < len(piece):
                parts.append(piece[offset : offset + size])
                size -= len(parts[-1])
            offset = max(0, offset - len(piece))
        return parts[0] if len(parts) == 1 else b"".join(parts)


class Batch:
    """The comparisons and writes of one transaction. It has at most one write for each key."""

    __slots__ = ("comparisons", "large", "writes")

    def __init__(self) -> None:
        self.comparisons: list[tuple[Any, ...]] = []
        self.writes: dict[bytes, tuple[Any, ...]] = {}
        self.large: dict[bytes, Value] = {}

    def require(self, key: bytes, revision: int) -> None:
        """Commit only if the key's row has this revision, which may be `ABSENT` or `PRESENT`."""
        self.comparisons.append((Operation.IF_REVISION, key, revision))

    def require_not_written(self, label: bytes, revision: int) -> None:
        """Commit only if no row with this label has been written after this revision."""
        self.comparisons.append((Operation.IF_NOT_WRITTEN, label, revision))

    def put(
        self,
        key: bytes,
        value: Value,
        *,
        label: bytes | None = None,
        summary: bytes | None = None,
        ttl: float | None = None,
        keeper: bytes | None = None,
        replace: bool = True,
    ) -> None:
        """Write a row; see `Row`. `ttl` is in seconds. Without `replace`, an existing row stays as it is."""
        if value.data is None:
            self.large[value.digest] = value
        fields = value.data, value.size, value.digest, label, summary, ttl, keeper, replace
        self.writes[key] = (Operation.PUT, key, *fields)

    def delete(self, key: bytes) -> None:
        self.writes[key] = Operation.DELETE, key


class Client:
    """One session with a store. Thread-safe. Every read is linearizable.

    All methods raise QuorumLost after `timeout` seconds without progress, and RolledBack if the store has gone back
    behind a revision that this client has seen.

    Attributes:
        seen: The highest revision that an answer has had.
    """

    def __init__(self, transport: Transport, timeout: float = timeouts.NO_PROGRESS) -> None:
        self.transport, self.timeout = transport, timeout
        self.seen, self._store = 0, ""
        self._session, self._sequence = os.urandom(16), 0
        self._unfinished: dict[int, None] = {}
        self._lock = new_mutex()

    def get(
        self, keys: Sequence[bytes], *, values: bool = True, allocate: Allocate = buffers.allocate
    ) -> list[Row | None]:
        """Return the row of each key, or None. Values are verified, and repaired if necessary. Raises Corrupt."""
        rows: list[Row | None] = []
        with self.transport.exclusive():
            while len(rows) < len(keys):
                page, _ = self._read("get", keys[len(rows) : len(rows) + _KEYS_PER_REQUEST], values)
                for fields in page:
                    row = None if fields is None else Row._make(fields)
                    rows.append(self._with_value(row, allocate) if values and row else row)
        return rows

    def scan(self, prefix: bytes) -> Iterator[Row]:
        """Yield the rows whose keys have this prefix, in order and without values. Each page is one read."""
        start, more = prefix, True
        while more:
            page, more = self._read("scan", start, prefix + _END)
            yield from map(Row._make, page)
            start = page[-1][0] + b"\0" if page else start

    def labelled(self, prefix: bytes) -> Iterator[Row]:
        """Like `scan`, for labels."""
        start, after, more = prefix, b"", True
        while more:
            page, more = self._read("labelled", start, prefix + _END, after)
            yield from map(Row._make, page)
            start, after = (page[-1][4], page[-1][0]) if page else (start, after)

    def totals(self, prefix: bytes) -> tuple[int, int]:
        """Return the number and the total size of the rows whose keys begin with this byte."""
        count, size = self._read("totals").get(prefix, (0, 0))
        return count, size

    def revision(self) -> int:
        return self._read_at("totals")[0]

    def next_change(
        self, keys: Sequence[bytes], after: int | None, allocate: Allocate = buffers.allocate
    ) -> tuple[int, Change | None]:
        """Return the store's revision, and the first change of these keys after `after`, or with None their row.

        Raises HistoryCompacted.
        """
        with self.transport.exclusive():
            for _ in range(_ATTEMPTS):
                revision, change = self._read_at("next_change", keys, after)
                if isinstance(change, str):
                    raise HistoryCompacted(change)
                if change is None or change[2] is None:
                    return revision, change and Change(*change)
                if row := self._loaded(Row._make(change[2]), allocate):
                    return revision, Change(row.key, row.revision, row)
        raise _damaged(keys[0])

    def follow(self, prefix: bytes, names: Collection[str]) -> Generator[Iterable[str], None, None]:
        """A feed for `Subscriptions` to the keys with this prefix. All subscribers share its one long poll."""
        revision, keys = self.revision(), None
        while True:
            changed = names if keys is None else [key[1:].decode() for key in keys if key.startswith(prefix)]
            idle = keys is not None and not any(name in names for name in changed)
            yield changed
            if idle:  # the writes of other keys are fetched in batches
                time.sleep(timeouts.TICK / 10)
            revision, keys = self.request("changes", revision, True, allowance=timeouts.LONG_POLL)

    def commit(self, batch: Batch, *, frees_space: bool = False) -> Result | None:
        """Run a transaction. Return None if a comparison failed.

        Args:
            batch: The transaction.
            frees_space: It removes more than it adds, so it is accepted even when the disks are full.

        Raises:
            StorageError: The disks are full. Nothing was written.
            QuorumLost: Its `executed` says whether the transaction may still take effect.
            OutcomeUnknown: The transaction was repeated after so many other clients that its result is gone.
        """
        operations, parts = _packed([*batch.comparisons, *batch.writes.values()])
        large = [*batch.large.values(), *parts]
        with self._lock:
            sequence = self._sequence = self._sequence + 1
            self._unfinished[sequence] = None
        try:
            with self.transport.exclusive():
                result = self._commit(sequence, operations, parts, large, frees_space)
        finally:
            with self._lock:
                del self._unfinished[sequence]
        if result.status == Status.INVALID:
            raise BadValue("the store refused the transaction as invalid; nothing was written")
        if result.status == Status.ROLLED_BACK:
            raise self._rolled_back(result.revision)
        self.seen = max(self.seen, result.revision)
        return result if result.status == Status.COMMITTED else None

    @contextlib.contextmanager
    def snapshot(self, allocate: Allocate = buffers.allocate) -> Iterator[tuple[Header, Iterator[Row]]]:
        """Yield the store's header at one revision, and all its rows then, in order and with verified values."""

        def rows() -> Iterator[Row]:
            after = b""
            while page := self.request("snapshot_page", id, after):
                for fields in page:
                    row = Row._make(fields[:9])
                    loaded = self._loaded(row, allocate) or self._with_value(row, allocate)
                    if loaded is None or loaded.digest != row.digest:
                        raise _damaged(row.key)
                    yield row._replace(value=loaded.value)
                after = page[-1][0]

        with self.transport.exclusive():
            id, header, _ = self.request("open_snapshot", self.revision())
            try:
                yield Header.unpack(header), rows()
            finally:
                with contextlib.suppress(NotLeader, QuorumLost):
                    self.transport.to_leader("close_snapshot", (id,), time.monotonic() + timeouts.ANSWER)

    def request(
        self, name: str, *arguments: Any, allowance: float = 0.0, doubts: list[str] | None = None
    ) -> Any:
        """Return the leader's answer. `allowance` extends the timeout. `doubts` gets each attempt that may have run."""
        deadline = time.monotonic() + self.timeout + allowance
        while True:
            try:
                return self.transport.to_leader(name, arguments, deadline)
            except NotLeader as error:
                if doubts is not None and error.executed != "no":
                    doubts.append(error.message)
                if time.monotonic() > deadline:
                    raise self._quorum_lost(error, maybe=bool(doubts)) from None
            except QuorumLost as error:
                error.executed = "maybe" if doubts else error.executed
                raise
            checkpoint()

    # -- reading --

    def _read(self, name: str, *arguments: Any) -> Any:
        return self._read_at(name, *arguments)[1]

    def _read_at(self, name: str, *arguments: Any) -> tuple[int, Any]:
        seen = self._seen()
        revision, answer = self.request(name, *arguments)
        if revision < seen:
            raise self._rolled_back(revision)
        self.seen = max(self.seen, revision)
        return revision, answer

    def _seen(self) -> int:
        if self._store != self.transport.store:  # a node's member has joined a store
            self._store, self.seen = self.transport.store, 0
        return self.seen

    def _with_value(self, row: Row, allocate: Allocate) -> Row | None:
        """Return this version of a row with its value, or a later one if it has been replaced meanwhile."""
        for _ in range(_ATTEMPTS):
            if loaded := self._loaded(row, allocate):
                return loaded
            (fields,), _ = self._read("get", [row.key], True)
            if fields is None:
                return None
            row = Row._make(fields)
        raise _damaged(row.key)

    def _loaded(self, row: Row, allocate: Allocate) -> Row | None:
        """Return a row with its verified value. If that is gone or damaged, have it repaired, and return None."""
        if row.value is not None:
            if type(row.value) is bytes and hashlib.sha256(row.value).digest() == row.digest:
                return row
        elif (value := self._download(row, allocate)) is not None:
            return row._replace(value=value)  # type: ignore[arg-type]  # large values are not copied into bytes
        try:
            self.request("repair", row.key, allowance=row.size / MIN_PIECE / 100)
        except NotFound:
            raise _damaged(row.key) from None
        return None

    def _download(self, row: Row, allocate: Allocate) -> memoryview | None:
        value, hash, offset, size = allocate(row.size), hashlib.sha256(), 0, 4 * MIN_PIECE
        while offset < row.size:
            began = time.monotonic()
            try:
                piece = self.request("download", row.digest, offset, min(size, row.size - offset))
            except NotFound:
                return None
            if not piece:
                return None
            value[offset : offset + len(piece)] = piece
            hash.update(piece)
            offset, size = offset + len(piece), next_piece_size(size, time.monotonic() - began)
            checkpoint()
        return value if hash.digest() == row.digest else None

    # -- writing --

    def _commit(
        self, sequence: int, operations: bytes, parts: list[Value], large: list[Value], frees: bool
    ) -> Result:
        doubts: list[str] = []
        seen = self._seen()
        for _ in range(_ATTEMPTS):
            with self._lock:
                finished = next(iter(self._unfinished))
            transaction = (
                self._session,
                sequence,
                finished,
                seen,
                operations,
                tuple(part.digest for part in parts),
            )
            values = tuple((value.digest, value.size) for value in large)
            try:
                for value in large:
                    self._send(value, frees)
                answer = self.request(
                    "write", transaction, values, frees, allowance=len(parts), doubts=doubts
                )
            except NotFound:  # another member leads now
                for value in large:
                    value.sent = False
                continue
            except (OSError, QuorumLost) as error:
                if doubts and getattr(error, "executed", "no") == "no":
                    raise self._quorum_lost(error, maybe=True) from error
                raise
            result = Result(*answer)
            if result.status != Status.SESSION_EXPIRED:
                return result
            if doubts:
                raise OutcomeUnknown("the write may or may not have taken effect; read before you repeat it")
            seen = result.revision
        raise self._quorum_lost(NotLeader("the leader keeps changing"), maybe=bool(doubts))

    def _send(self, value: Value, frees_space: bool) -> None:
        """Get a large value to the leader, and from there to a quorum."""
        if value.sent:
            return
        id, offset, size = os.urandom(16), 0, 4 * MIN_PIECE
        while offset < value.size:
            began, piece = time.monotonic(), value.read(offset, size)
            self.request("upload", id, value.digest, value.size, offset, piece, frees_space)
            offset, size = offset + len(piece), next_piece_size(size, time.monotonic() - began)
            checkpoint()
        best, deadline = -1, 0.0
        while (progress := self.request("spread", value.digest, value.size)) is not True:
            if progress > best:
                best, deadline = progress, time.monotonic() + self.timeout
            elif time.monotonic() > deadline:
                raise self._quorum_lost(NotLeader("the other members do not take the value"), maybe=False)
            else:
                time.sleep(timeouts.TICK)
            checkpoint()
        value.sent = True

    # -- errors --

    def _quorum_lost(self, cause: Exception, *, maybe: bool) -> QuorumLost:
        problems = self.transport.problems()
        details = "; ".join(f"{address}: {problem}" for address, problem in problems.items()) or str(cause)
        outcome = "the write may still take effect" if maybe else "nothing was read or written"
        return QuorumLost(
            f"no majority of the replicas has answered for {self.timeout:g} s, and {outcome} ({details}); see "
            "`laila replicas status`",
            executed="maybe" if maybe else "no",
            reasons=problems,
        )

    def _rolled_back(self, revision: int) -> RolledBack:
        return RolledBack(
            f"the store is at revision {revision}, but this process has seen {self.seen}: its disks were rolled back. "
            "Put the newest ones back, or accept the older state with `laila replicas recover`"
        )


def _damaged(key: bytes) -> Corrupt:
    name = key[1:].decode(errors="replace")
    return Corrupt(f"{name!r} is damaged on every replica; write it again, forget it, or restore a backup")


def _packed(operations: Iterable[tuple[Any, ...]]) -> tuple[bytes, list[Value]]:
    """Return the packed operations if they are small, or else their parts."""
    groups: list[list[tuple[Any, ...]]] = [[]]
    size = 0
    for operation in operations:
        if size > MAX_INLINE_OPERATIONS:
            groups.append([])
            size = 0
        groups[-1].append(operation)
        size += 100 + sum([len(field) for field in operation if type(field) is bytes])
    if len(groups) == 1:
        return pack(groups[0]), []
    return b"", [Value([pack(group)]) for group in groups]
