"""The replicated pool: entries as rows of a replicated table.

The value of a row is the record in the format of the other pools, without its key. Its label is the entry's name, and
its summary the record's header, so a listing reads only the rows that match. The members expire rows themselves.

What takes several steps in another pool, such as storing a manifest or a variable's version, runs against a
`_Transaction`, which notes what was read and collects the writes. They are committed if all reads still hold, and
otherwise the steps run again.
"""

from __future__ import annotations

import math
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

from laila.codec import Encoded
from laila.errors import BadValue, Busy, Corrupt, LailaError, OutcomeUnknown, QuorumLost, StorageError
from laila.pools.backends import record_format
from laila.pools.base import KeyChange, Pool, PoolCapabilities, StoredPool, check_key
from laila.pools.entries import MAX_TIME, deadline_of, header_of, retention_of
from laila.pools.expiry import Expiry, Items
from laila.pools.ids import (
    COPY,
    EVOLUTION,
    INDEX,
    MEMBERS,
    NAMED_ID,
    NAMED_VERSION,
    pin_key,
    split_reference,
)
from laila.pools.listing import EntrySummary, Peek, listed_name, summary_of
from laila.pools.subscriptions import Feed
from laila.replication import timeouts
from laila.replication.addresses import Location
from laila.replication.admin import Admin
from laila.replication.client import Batch, Client, Value
from laila.replication.commands import ABSENT, PRESENT, Row
from laila.replication.opening import Connection
from laila.replication.protocol import ANY, GetStatus
from laila.system.buffers import same
from laila.system.keyring import Secret, cluster_keyring

if TYPE_CHECKING:
    from laila.peering.policy import Policy

T = TypeVar("T")

ENTRY = b"e"
"""Begins the key of every row of the pool."""
_NAME, _PIN, _VERSIONS, _LISTS = b"n", b"p", b"v", b"m"
"""Begin the labels of entries, of manifests' pins and of a variable's versions; and the label of manifests' lists."""
_EMPTY_BATCH = 2000
_random = random.SystemRandom()


def record_of(row: Row) -> Encoded:
    """Return the record in a row of the pool. Raises Corrupt."""
    assert row.value is not None
    return record_format.unpack(row.value, b"", f"the entry {row.key[1:].decode(errors='replace')}")


def _value_of(record: Encoded, expiry: Expiry) -> Value:
    return Value(list(record_format.pack(b"", expiry.dated(record))))


def _lifetime(record: Encoded) -> tuple[float | None, float | None]:
    """Return a record's time to live if that has not begun, and otherwise its deadline."""
    deadline = deadline_of(record)
    return (retention_of(record).ttl, None) if deadline == MAX_TIME else (None, deadline)


def _put(batch: Batch, key: bytes, record: Encoded, value: Value, *, replace: bool = True) -> None:
    text = key.decode()
    name, selector = split_reference(text)
    header, nickname = header_of(record)
    (ttl, expires), label, keeper = _lifetime(record), None, None
    if not selector:
        label = _NAME + listed_name(text, nickname).encode(errors="replace")
    elif selector.startswith(EVOLUTION):
        label = _VERSIONS + name.encode()
    elif selector.startswith((NAMED_ID, NAMED_VERSION)):
        label = _PIN + key
    elif selector.startswith(f"{MEMBERS}="):
        label = _LISTS
    if selector == INDEX:  # it lasts as long as any of its versions, which may be written after it
        ttl, expires, keeper = timeouts.HISTORY, None, _VERSIONS + name.encode()
    elif selector.startswith(COPY):
        ttl = expires = None
    elif (ttl, expires) != (None, None) and (pin := pin_key(text)):
        keeper = _PIN + pin.encode()
    summary = record.nbytes.to_bytes(8) + header
    batch.put(
        ENTRY + key,
        value,
        label=label,
        summary=summary,
        ttl=ttl,
        keeper=keeper,
        replace=replace,
        expires=expires,
    )


def _peek(row: Row | None) -> Peek | None:
    summary = b"" if row is None else row.summary or b""
    return None if row is None else (summary[8:], int.from_bytes(summary[:8]))


def _key_of(row: Row) -> bytes:
    return row.key[1:]


def _summary_of(row: Row) -> tuple[str, EntrySummary]:
    head, size = _peek(row) or (b"", 0)
    try:
        summary = summary_of(head, size)._replace(expires=row.expires)
    except Corrupt:  # it is a value, but not an entry's record
        summary = EntrySummary(size=size)
    return _key_of(row).decode(), summary


def _revision(version: str | None) -> int | None:
    """Return the revision that a version stands for, or None if this pool cannot have given it."""
    if version is None:
        return ABSENT
    return (
        int(version)
        if version.isascii() and version.isdecimal() and 0 < int(version[:20]) < 1 << 63
        else None
    )


class _ExpiryByMembers(Expiry):
    """Every row that the members still have is live, whatever the clock of this process says."""

    def expired(self, expiries: Iterable[tuple[str, float | None]]) -> set[str]:
        return set()

    def read_clock(self) -> float:
        return -math.inf

    def before_write(self, items: Items) -> Items:
        return items  # `_value_of` dates them, once for all attempts of a transaction

    def scan(self) -> int:
        return 0

    def supervise(self) -> None:
        """The leader does that."""


class ReplicatedPool(StoredPool):
    """A pool on several replicas, which keeps working while a minority of them is down.

    All reads and writes take effect in one order, for all keys and processes. A write is acknowledged when it is on the
    disks of a majority. A list of entries, a manifest, and a variable with its history are each one transaction.
    Entries carry a digest and no signatures; for signed values, use `Artifact.add_value` and `ReplicatedStore`, which
    may share the same replicas. A forked child opens its own connections on first use.

    Example:
        Keep a value in three directories::

            import laila
            from laila import ReplicatedPool

            with ReplicatedPool(["data/a", "data/b", "data/c"]) as pool:
                laila.memorize(laila.constant({"rate": 0.01}, nickname="settings"), pool=pool).wait()
                assert laila.remember("settings", pool=pool).data == {"rate": 0.01}

    Args:
        replicas: Directories, or addresses like `laila://node1:7400/store`. If all are blank, they become the members
            of a new store. Otherwise one member is enough to find the others.
        secret: The cluster's secret, or a credential. Defaults to the content of `LAILA_SECRET_FILE`.
        nickname: The name under which `laila.memory.extend` registers the pool by default.
        timeout: The seconds without progress after which an operation fails. The default is 30.
        policy: The policy whose links are used. Defaults to the active one.

    Raises:
        QuorumLost: No majority answers. Every operation can raise this; a write may then still take effect, once.
        BadConfig: An argument is invalid, or the list mixes directories and nodes.
        MixedReplicas: A listed replica belongs to another store, or is a copy of a member.
    """

    kind = "replicated"
    capabilities = PoolCapabilities(durable=True, blocking=True, shared=True)
    commits_groups = True
    _is_log = True
    _recheck_interval = math.inf

    def __init__(
        self,
        replicas: Sequence[Location] | Client,
        *,
        secret: Secret | None = None,
        nickname: str | None = None,
        timeout: float | None = None,
        policy: Policy | None = None,
    ) -> None:
        super().__init__(nickname)
        self._expiry = _ExpiryByMembers(self, in_memory=False)
        self._expiry.use_server_clock(self._server_time)
        self._connection = Connection(replicas, cluster_keyring(secret), policy, timeout)
        self._where = self._connection().transport.store

    @property
    def admin(self) -> Admin:
        """The status of the replicas, and changes of their membership."""
        return Admin(self._client)

    @property
    def _client(self) -> Client:
        self._check_open()
        return self._connection()

    def close(self) -> None:
        self._connection.close()  # first, because that ends the long poll of the feed
        super().close()

    # -- conditions and transactions --

    def get_versioned(self, key: str) -> tuple[Encoded, str] | None:
        """Return the record and its version, or None. The version is a revision of the store, which only increases."""
        (row,) = self._client.get([ENTRY + check_key(key)])
        return None if row is None else (record_of(row), str(row.revision))

    def put_if(self, key: str, record: Encoded, version: str | None) -> str | None:
        batch, encoded, revision = Batch(), check_key(key), _revision(version)
        if revision is None:
            return None
        batch.require(ENTRY + encoded, revision)
        _put(batch, encoded, record, _value_of(record, self._expiry))
        result = self._client.commit(batch)
        return None if result is None else str(result.revision)

    def _swap(self, key: bytes, before: Encoded | None, after: Encoded) -> bool:
        return self._atomically(lambda view: view._replace_if(key.decode(), before, after))

    def _remove_if(self, key: bytes, record: Encoded) -> bool:
        return self._atomically(lambda view: view._replace_if(key.decode(), record, None), frees_space=True)

    def _atomically(self, work: Callable[[Pool], T], *, frees_space: bool = False) -> T:
        return self._transact(work, frees_space)[0]

    def _commit_if(self, versions: Mapping[str, str | None], work: Callable[[Pool], object]) -> str | None:
        def conditional(view: _Transaction) -> bool:
            if holds := view.revisions(list(versions)) == list(map(_revision, versions.values())):
                work(view)
            return holds

        holds, revision = self._transact(conditional, False)
        return str(revision) if holds else None

    def _transact(self, work: Callable[[_Transaction], T], frees_space: bool) -> tuple[T, int]:
        """Run `work` until its reads hold. Return its result, and the revision of its writes."""
        client, values = self._client, dict[int, tuple[Encoded, Value]]()
        pause, deadline = 0.0, math.inf
        while True:
            began, view = time.monotonic(), _Transaction(self, client, values)
            with client.transport.exclusive():
                try:
                    outcome = work(view)
                except (QuorumLost, StorageError):
                    raise
                except LailaError:  # it may have read parts of two states
                    if client.commit(view.batch(writes=False), frees_space=True):
                        raise
                else:
                    if not view.writes and view.requests <= 1:
                        return outcome, 0
                    if result := client.commit(view.batch(writes=True), frees_space=frees_space):
                        return outcome, result.revision
            now = time.monotonic()
            deadline = min(deadline, now + client.timeout)
            if now > deadline:
                raise Busy(
                    f"nothing was written: others kept changing the same entries for {client.timeout:g} s"
                )
            pause = min(2 * (pause or now - began), timeouts.RETRY)
            time.sleep(_random.uniform(0, pause))

    # -- waiting for writes --

    def _feed(self) -> Feed:
        return lambda keys: self._client.follow(ENTRY, keys)

    def _fingerprint(self, key: str) -> object:
        (row,) = self._client.get([ENTRY + check_key(key)], values=False)
        return row and row.revision

    def _next_change(self, keys: Sequence[str], after: str | None) -> KeyChange:
        revision = _revision(after) or None
        now, change = self._client.next_change([ENTRY + check_key(key) for key in keys], revision)
        if change is None:
            return KeyChange(keys[0], str(now))
        key, record = change.key.removeprefix(ENTRY).decode(), change.row and record_of(change.row)
        return KeyChange(key, str(change.revision), record, removed=record is None)

    # -- batches --

    def put_group(self, items: Sequence[tuple[str, Encoded]]) -> set[str]:
        rounds: list[dict[str, Encoded]] = []
        writes: Counter[str] = Counter()
        for key, record in items:  # a watch gets every version, so each write of a key has its own revision
            if writes[key] == len(rounds):
                rounds.append({})
            rounds[writes[key]][key] = record
            writes[key] += 1
        for number, batch in enumerate(rounds):
            try:
                self.put_many(list(batch.items()))
            except LailaError as error:
                if number:  # as it is, it would tell the earlier rounds that nothing was stored
                    raise OutcomeUnknown(f"the entry may or may not have been stored: {error}") from error
                if isinstance(error, BadValue | StorageError):
                    return set()  # each call gets its own error
                raise
        return set(writes)

    def _read(self, keys: list[bytes]) -> list[Encoded | None]:
        return [row and record_of(row) for row in self._client.get([ENTRY + key for key in keys])]

    def _find(self, keys: list[bytes]) -> list[bool]:
        return [row is not None for row in self._client.get([ENTRY + key for key in keys], values=False)]

    def _has_many(self, keys: Sequence[str]) -> list[bool]:
        return self._exists_many(keys)

    def _peek(self, keys: list[bytes]) -> list[Peek | None]:
        return list(map(_peek, self._client.get([ENTRY + key for key in keys], values=False)))

    def _store(self, batch: dict[bytes, Encoded], *, replace: bool) -> None:
        writes = Batch()
        for key, record in batch.items():
            _put(writes, key, record, _value_of(record, self._expiry), replace=replace)
        self._client.commit(writes)

    def _remove(self, keys: list[bytes]) -> int:
        batch = Batch()
        for key in keys:
            batch.delete(ENTRY + key)
        result = self._client.commit(batch, frees_space=True)
        assert result is not None
        return result.deleted

    # -- all keys --

    def _all_keys(self) -> Iterator[str]:
        return self._decoded(self._client.scan(ENTRY, _key_of))

    def _matching(self, prefix: str) -> list[tuple[str, EntrySummary]]:
        return self._client.labelled(_NAME + prefix.encode(errors="replace"), _summary_of)

    def count(self) -> int:
        return self._client.totals(ENTRY)[0]

    def nbytes(self) -> int:
        return self._client.totals(ENTRY)[1]

    def empty(self) -> None:
        keys = self._client.scan(ENTRY, _key_of)
        start, size = 0, _EMPTY_BATCH
        while start < len(keys):
            try:
                self._remove(keys[start : start + size])
            except StorageError as error:
                if error.reason != "ENOSPC" or size == 1:
                    raise
                size //= 2  # a full disk has room for small removals only
            else:
                start, size = start + size, min(_EMPTY_BATCH, 2 * size)

    def _server_time(self) -> float:
        return float(self._client.request(GetStatus(ANY))["time"])

    def _close(self) -> None:
        """`close` has done it."""


class _Transaction(StoredPool):
    """One attempt at a transaction, as a pool that only its caller uses. `values` outlasts the attempts."""

    kind = ReplicatedPool.kind
    capabilities = PoolCapabilities(durable=True, blocking=True, shared=False)

    def __init__(
        self, pool: ReplicatedPool, client: Client, values: dict[int, tuple[Encoded, Value]]
    ) -> None:
        super().__init__()
        self._expiry = pool._expiry
        self._pool, self._client, self._values, self._upstream = pool, client, values, pool.upstream
        self.writes: dict[bytes, Encoded | None] = {}
        self.requests = 0
        self._rows: dict[bytes, Row | None] = {}
        self._exact: set[bytes] = set()
        """The keys of which more than the existence was used."""
        self._lists_read_at: int | None = None

    def batch(self, *, writes: bool) -> Batch:
        batch = Batch()
        for key, row in self._rows.items():
            batch.require(
                ENTRY + key, ABSENT if row is None else row.revision if key in self._exact else PRESENT
            )
        if self._lists_read_at is not None:
            batch.require_not_written(_LISTS, self._lists_read_at)
        for key, record in self.writes.items() if writes else ():
            if record is None:
                batch.delete(ENTRY + key)
                continue
            if id(record) not in self._values:
                self._values[id(record)] = record, _value_of(record, self._expiry)
            _put(batch, key, record, self._values[id(record)][1])
        return batch

    def revisions(self, keys: list[str]) -> list[int]:
        encoded = list(map(check_key, keys))
        self._exact.update(encoded)
        self._load(encoded, values=False)
        return [row.revision if (row := self._rows[key]) else ABSENT for key in encoded]

    def _load(self, keys: list[bytes], *, values: bool) -> None:
        rows = self._rows
        wanted = [
            key
            for key in dict.fromkeys(keys)
            if key not in self.writes
            and (key not in rows or (values and (row := rows[key]) and row.value is None))
        ]
        if not wanted:
            return
        self.requests += 1
        fetched = self._client.get([ENTRY + key for key in wanted], values=values)
        for key, row in zip(wanted, fetched, strict=True):
            earlier = rows.get(key)
            if earlier and (row is None or (key in self._exact and row.revision != earlier.revision)):
                # The comparison of the earlier read fails, so the transaction is repeated.
                raise Busy("an entry changed during the transaction")
            rows[key] = row

    def _read(self, keys: list[bytes]) -> list[Encoded | None]:
        self._load(keys, values=True)
        self._exact.update(key for key in keys if key not in self.writes)
        return [
            self.writes[key] if key in self.writes else (row := self._rows[key]) and record_of(row)
            for key in keys
        ]

    def _find(self, keys: list[bytes]) -> list[bool]:
        self._load(keys, values=False)
        return [(self.writes[key] if key in self.writes else self._rows[key]) is not None for key in keys]

    def _has_many(self, keys: Sequence[str]) -> list[bool]:
        return self._exists_many(keys)

    def _peek(self, keys: list[bytes]) -> list[Peek | None]:
        self._load(keys, values=False)
        self._exact.update(key for key in keys if key not in self.writes)
        return [
            ((record := self.writes[key]) and (header_of(record)[0], record.nbytes))
            if key in self.writes
            else _peek(self._rows[key])
            for key in keys
        ]

    def _store(self, batch: dict[bytes, Encoded], *, replace: bool) -> None:
        present = [False] * len(batch) if replace else self._find(list(batch))
        self.writes.update(item for item, exists in zip(batch.items(), present, strict=True) if not exists)

    def _swap(self, key: bytes, before: Encoded | None, after: Encoded | None) -> bool:
        if swapped := same(self._read([key])[0], before):
            self.writes[key] = after
        return swapped

    def _remove_if(self, key: bytes, record: Encoded) -> bool:
        return self._swap(key, record, None)

    def _remove(self, keys: list[bytes]) -> int:
        present = [key for key, exists in zip(keys, self._find(keys), strict=True) if exists]
        self.writes.update(dict.fromkeys(present))
        return len(present)

    def _all_keys(self) -> Iterator[str]:
        """Return only the keys of manifests' lists, which are all that a transaction needs to enumerate."""
        if self._lists_read_at is None:
            self._lists_read_at = self._client.seen
        self.requests += 1
        keys = set(self._client.labelled(_LISTS, _key_of)) | self.writes.keys()
        return self._decoded(key for key in keys if self.writes.get(key, key) is not None)

    def count(self) -> int:
        return self._pool.count()

    def nbytes(self) -> int:
        return self._pool.nbytes()

    def empty(self) -> None:
        raise NotImplementedError("emptying a pool is no transaction")

    def _close(self) -> None:
        """It holds nothing."""
