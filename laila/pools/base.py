"""The interface of all pools: a map from keys to encoded records, with read-through to an upstream pool.

Strategy: a store implements the few *local* operations at the end of `Pool` and states its guarantees in
`capabilities`. Read-through, batches, `pool[key]` and closing are implemented here once. So all stores behave alike,
and one conformance suite (tests/pools/pool_conformance.py) tests them all.

Rules
- A record is immutable after it is put: pools keep and return its buffers without copying them. Entries snapshot their
  data, so `pool[key] = value` follows this rule by itself.
- Reads (`get`, `get_many`, `[]`, `in`) continue upstream. `get` and `get_many` copy the found records into
  every pool on the way, and never overwrite a newer write there.
- Writes, `swap`, deletes, `exists`, `keys`, `count`, `nbytes` and `empty` are local. So a deleted key comes back from
  upstream when it is there too: delete it in each pool that has it.
- An expired record is absent for reads, conditions and `keys`. `count` and `nbytes` include it until it is reclaimed.
  The methods that a store implements know nothing of expiry (expiry.py).
- When such a copy fails (a full disk, a read-only or bounded pool), the read still succeeds. The failure is counted in
  `fill_failures` and kept in `last_fill_failure`.
"""

from __future__ import annotations

import os
import re
import threading
import uuid
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, TypeVar, overload

from laila.codec import Encoded
from laila.errors import BadConfig, BadValue, Corrupt, EntryNotFound, LailaError, LimitExceeded, PoolClosed
from laila.pools.entries import Entry, constant, payload, record_digest
from laila.pools.expiry import NOTICE_KEY, Expiry
from laila.pools.ids import split_reference
from laila.pools.listing import PEEK, EntryListing, EntrySummary, Peek, check_prefix, listing
from laila.pools.subscriptions import Feed, Subscriptions
from laila.pools.variable_index import VariableIndex
from laila.system.buffers import readonly
from laila.system.closable import Closable
from laila.system.display.formatting import size
from laila.system.display.prompt import Facts, HtmlRepr
from laila.system.files.home import expanded
from laila.system.forks import unlocked_in_child

T = TypeVar("T")

MAX_KEY_BYTES = 65_536
"""Longest key, in bytes of UTF-8."""

_FINGERPRINT_FROM = 1 << 16
"""Bytes from which reading a watched record again costs more than asking for its fingerprint."""
_MAX_FINGERPRINTS = 1024
_SWAP_TRIES = 10
MAYBE_CHANGED = "the change may have been made: check before trying again"
"""Ends the message of a StorageError if the outcome of the write is unknown."""

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
"""A name that is valid in every server and file system."""

# One for all pools: the check for a cycle and the link are one step.
_upstream_lock = unlocked_in_child(threading.Lock())


@dataclass(frozen=True, slots=True)
class PoolCapabilities:
    """The guarantees of a kind of pool, available as `pool.capabilities`.

    Example:
        >>> from laila.pools import MemoryPool
        >>> MemoryPool.capabilities.durable
        False

    Attributes:
        durable: An acknowledged write is on disk and survives kill -9 and power loss. It is false if that depends on a
            server's settings, as with Redis and S3 (docs/operate/servers.md).
        blocking: An operation may wait for a disk or a network: do not call it in an event loop.
        shared: Several processes may open the same store at once.
    """

    durable: bool
    blocking: bool
    shared: bool


class KeyChange(NamedTuple):
    """A write or a removal of a key. With neither, `version` is the point up to which there has been no change."""

    key: str
    version: str
    record: Encoded | None = None
    removed: bool = False


def check_key(key: str) -> bytes:
    """Return the key as UTF-8. Raises BadValue if it is not a string, and LimitExceeded if it is too long."""
    if not isinstance(key, str):
        raise BadValue(f"a key must be a str, not {type(key).__name__}")
    try:
        encoded = key.encode()
    except UnicodeEncodeError as error:
        raise BadValue(f"the key {key[:80]!a} is not valid Unicode: {error.reason}") from None
    if len(encoded) > MAX_KEY_BYTES:
        raise LimitExceeded(
            f"a key of {len(encoded)} bytes is longer than max_key_bytes={MAX_KEY_BYTES}",
            limit="max_key_bytes", allowed=MAX_KEY_BYTES, got=len(encoded),
        )  # fmt: skip
    return encoded


def pool_path(path: str | os.PathLike[str] | None, nickname: str | None, suffix: str = "") -> Path:
    """Return `path` made absolute, or else the nickname's path in the user's data directory. Raises BadConfig."""
    if path is not None:
        return Path(path).absolute()
    if not isinstance(nickname, str) or not NAME.fullmatch(nickname):
        raise BadConfig(
            "a pool on a disk needs a path, or a nickname of up to 63 letters, digits, '.', '_' and '-'"
        )
    home = Path(os.environ.get("XDG_DATA_HOME", ""))
    if not home.is_absolute():
        home = expanded("~/.local/share", "give the pool a path, or set XDG_DATA_HOME to a directory")
    return home / "laila" / "pools" / f"{nickname}{suffix}"


class Pool(HtmlRepr, Closable):
    """The base class of all pools: a thread-safe store of entries by key.

    Register a pool with `laila.memory.extend` to use it through the verbs, or use it directly like a dict:
    `pool[key] = value` stores a value or an `Entry`, and `pool[key]` returns the payload. `get` and `put` transfer
    encoded records unchanged. Close it with `close`, or use it as a context manager. To write a backend of your own,
    subclass `KeyValuePool`.

    Example:
        >>> from laila.pools import MemoryPool
        >>> with MemoryPool() as cache, MemoryPool() as origin:
        ...     origin["answer"] = 42
        ...     cache.upstream = origin
        ...     cache["answer"]
        42

    Args:
        nickname: The name under which `laila.memory.extend` registers the pool by default.
    """

    capabilities: ClassVar[PoolCapabilities]
    kind: ClassVar[str]
    """Short name of the store, such as "memory", for configuration and status pages."""
    _unlisted = "commits_groups leave_to_parent put_group"
    commits_groups = False
    """Whether `put_group` is much faster than the same number of `put` calls in several threads."""
    _is_log = False
    """Whether all writes have one order. Such a pool implements `_atomically`, `_commit_if` and `_next_change`."""
    _peeks_cheaply = False
    """Whether `_peek_many` costs no more than `_exists_many`."""
    _not_durable = "no"
    """What a notebook shows as "durable" when `capabilities.durable` is false."""
    _where = ""
    """The place of the records, such as a path; empty when they are in memory."""
    _recheck_interval = 1.0
    """Seconds after which a caller that waits for a key reads it again, for writes that were not reported."""

    def __init__(self, nickname: str | None = None) -> None:
        self.nickname = nickname
        """The name under which `laila.memory.extend` registers the pool, unless it is given another."""
        self.global_id = str(uuid.uuid4())
        self.fill_failures = 0
        self.last_fill_failure: LailaError | None = None
        self._upstream: Pool | None = None
        self._closed = False
        self._subscriptions = Subscriptions()
        """A store notifies them after each of its writes."""
        self._fingerprints: dict[str, tuple[object, str]] = {}
        """The fingerprint and the version of large records that are watched."""
        self._expiry = Expiry(self, in_memory=not self.capabilities.blocking)

    # -- read-through ------------------------------------------------------------------------------------

    def get(self, key: str) -> Encoded | None:
        """Return the record for `key`, or None if no pool has it. A record found upstream is also stored here.

        Raises:
            Corrupt: The record is damaged.
            StorageError: The backend cannot be read.
            PoolClosed: The pool was closed.
        """
        return self.get_many((key,))[0]

    def get_many(self, keys: Sequence[str]) -> list[Encoded | None]:
        """Return the records in the order of `keys`, with None for missing ones. Each pool gets a single batch."""
        records = self._expiry.hide(keys, self._get_many(keys))
        if self._upstream is None or None not in records:
            return records
        missing = list(
            dict.fromkeys(key for key, record in zip(keys, records, strict=True) if record is None)
        )
        by_key = {
            key: record
            for key, record in zip(missing, self._upstream.get_many(missing), strict=True)
            if record is not None
        }
        if by_key:
            self._fill(list(by_key.items()))
        return [
            by_key.get(key) if record is None else record for key, record in zip(keys, records, strict=True)
        ]

    def exists(self, key: str) -> bool:
        """Whether this pool itself has a record, as in the public library. `key in pool` also asks upstream."""
        return self._has_many((key,))[0]

    def contains_many(self, keys: Sequence[str]) -> list[bool]:
        """Return for each key whether `get` would find a record, with one batch per pool. Copies nothing."""
        here = self._has_many(keys)
        if self._upstream is None or all(here):
            return here
        missing = [key for key, there in zip(keys, here, strict=True) if not there]
        upstream = iter(self._upstream.contains_many(missing))
        return [there or next(upstream) for there in here]

    def _has_many(self, keys: Sequence[str]) -> list[bool]:
        """Return for each key whether this pool has a record that has not expired."""
        if not (self._expiry.in_use or self._peeks_cheaply):
            if not self.capabilities.blocking or not keys:
                return self._exists_many(keys)
            *here, may_expire = self._exists_many([*keys, NOTICE_KEY])
            if not may_expire:
                return here
        live = set(self._expiry.live(keys))
        return [key in live for key in keys]

    @property
    def upstream(self) -> Pool | None:
        """The pool that is read for keys missing from this one. Assign a pool, or None to remove it.

        Raises BadValue if the assignment would create a cycle.
        """
        return self._upstream

    @upstream.setter
    def upstream(self, pool: Pool | None) -> None:
        if pool is not None and not isinstance(pool, Pool):
            raise BadValue(f"upstream must be a pool, not {type(pool).__name__}")
        with _upstream_lock:
            link = pool
            while link is not None:
                if link is self:
                    raise BadValue(f"{pool!r} already reads through to {self!r}; the chain would be a cycle")
                link = link._upstream
            self._upstream = pool

    proxy_to = upstream  # its name in the public library

    def __lshift__(self, other: Pool) -> Pool:
        """`a << b`: a reads through to b. Returns b, so `a << b << c` is the chain a, b, c.

        Closing `a` does not close `b`.
        """
        if not isinstance(other, Pool):
            return NotImplemented
        self.upstream = other
        return other

    def _fill(self, items: Sequence[tuple[str, Encoded]]) -> None:
        try:
            with self.index.storing(dict(items)):
                items = self._expiry.before_write(items)
                self._put_many(items, replace=False)
                self._expiry.after_write(items)
        except LailaError as error:
            self.fill_failures += 1
            self.last_fill_failure = error.with_traceback(None)

    # -- waiting for writes ------------------------------------------------------------------------------

    def _feed(self) -> Feed | None:
        """Return the backend's notifications about the writes of other processes, if it has any."""
        return None

    def _fingerprint(self, key: str) -> object:
        """Return a value that changes with the key's record and is cheaper to read, or None if there is none."""
        return None

    def _next_change(self, keys: Sequence[str], after: str | None) -> KeyChange:
        """Return the first change of any of these keys after a version, or with None their current record."""
        raise NotImplementedError

    def _get_unless(self, key: str, version: str | None) -> tuple[Encoded | None, str] | None:
        """Like `get_versioned`, but without the record if it has this version. A large one is then not read again."""
        known = self._fingerprints.get(key)
        fingerprint = self._fingerprint(key) if known is not None and version is not None else None
        if version is not None and fingerprint is not None and known == (fingerprint, version):
            return None, version
        current = self.get_versioned(key)
        if current is None or current[1] != version:
            return current
        if current[0].nbytes >= _FINGERPRINT_FROM:
            if len(self._fingerprints) >= _MAX_FINGERPRINTS:
                self._fingerprints.clear()
            # The fingerprint belongs to this record only if it was the same before and after the read.
            unchanged = fingerprint is not None and fingerprint == self._fingerprint(key)
            self._fingerprints[key] = (fingerprint if unchanged else None), current[1]
        return None, current[1]

    # -- user level --------------------------------------------------------------------------------------

    def __getitem__(self, key: str) -> Any:
        """Return the payload; None for a missing key, as in the public library. `key in pool` tells the two apart."""
        record = self.get(key)
        return None if record is None else payload(readonly(record))

    def __setitem__(self, key: str, value: Any) -> None:
        """Store an Entry, or any value as a constant."""
        entry = value if isinstance(value, Entry) else constant(value)
        self.put(key, entry.record)

    def __delitem__(self, key: str) -> None:
        """Remove the entry here, with its history. Raises EntryNotFound (a KeyError) if it is not here."""
        check_key(key)

        def remove(pool: Pool) -> bool:
            pool.index.remove([key])
            return pool.delete(key)

        if not self._atomically(remove, frees_space=True):
            raise EntryNotFound(f"no entry {key!r} in {self!r}", missing=(key,), pool=self.global_id)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self.contains_many((key,))[0]

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self.keys())

    @overload
    def keys(self, *, include_index: bool = False) -> list[str]: ...
    @overload
    def keys(self, *, prefix: str) -> EntryListing: ...
    def keys(self, *, prefix: str | None = None, include_index: bool = False) -> list[str] | EntryListing:
        """Return the ids of this pool's own entries, in arbitrary order. Concurrent changes may or may not appear.

        Args:
            prefix: List the entries whose nicknames begin with this, sorted and with details, as `laila.keys` does.
            include_index: List every stored record instead: also those of histories and manifests, and expired ones.

        Raises:
            BadValue: The prefix is not a string, or both arguments were given.
        """
        if prefix is not None:
            check_prefix(prefix)
            if include_index:
                raise BadValue("keys takes either prefix= or include_index=, not both")
            return listing(self._matching(prefix))
        keys = list(self._all_keys())
        if include_index:
            return keys
        ids = [key for key in keys if not split_reference(key)[1]]
        return self._expiry.live(ids) if self._expiry.in_use or NOTICE_KEY in keys else ids

    def _matching(self, prefix: str) -> list[tuple[str, EntrySummary]]:
        """Return the rows of a listing."""
        return self._expiry.live_matching(prefix)

    def remove_expired(self) -> int:
        """Reclaim the space of all expired entries now, and return the number of records removed.

        A background thread normally does this. Call it if only short-lived programs open the pool.
        """
        return self._expiry.scan()

    @property
    def index(self) -> VariableIndex:
        """The stored versions of variables."""
        return VariableIndex(self)

    def __bool__(self) -> bool:
        return True  # an empty pool is true, so that `if pool:` tests for None

    def __repr__(self) -> str:
        parts = (type(self).__name__, self._where, self.global_id[:8], "closed" if self._closed else "")
        return f"<{' '.join(filter(None, parts))}>"

    def _facts(self) -> Facts:
        counted = not (self.capabilities.blocking or self._closed)  # a disk or a server may take long
        return {
            "kind": self.kind + " (closed)" * self._closed,
            "place": self._where or None,
            "durable": "yes" if self.capabilities.durable else self._not_durable,
            "records": f"{self.count():,}" if counted else None,
            "size": size(self.nbytes()) if counted else None,
            "reads through to": self._upstream,
        }

    @property
    def place(self) -> str:
        """The pool's kind and location, the same in every process. For a pool in memory, its kind and id."""
        return f"{self.kind}:{self._where.strip() or self.global_id}"

    # -- closing -----------------------------------------------------------------------------------------

    @property
    def closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        """Release files and connections. Later operations raise PoolClosed; closing again does nothing."""
        if not self._closed:
            self._closed = True
            self._subscriptions.close()
            self._expiry.close()
            self._close()

    def _check_open(self) -> None:
        if self._closed:
            raise PoolClosed(f"{self!r} was closed", reason="closed")

    # -- local operations: what a store implements -------------------------------------------------------

    def put(self, key: str, record: Encoded) -> None:
        """Store or replace one record. A durable pool has it on disk when this returns.

        Raises:
            BadValue: The key is invalid.
            LimitExceeded: The key or the record is too large, or the pool is full.
            StorageError: The backend cannot be written. The old record is intact.
            PoolClosed: The pool was closed.
        """
        self.put_many([(key, record)])

    def put_many(self, items: Sequence[tuple[str, Encoded]]) -> None:
        """Store several records, atomically unless the backend says otherwise. For duplicate keys, the last wins."""
        items = self._expiry.before_write(items)
        self._put_many(items, replace=True)
        self._expiry.after_write(items)

    def put_group(self, items: Sequence[tuple[str, Encoded]]) -> set[str]:
        """Store the records of independent calls together (group commit); return the keys of those that were stored.

        The other records are unchanged, and `put` stores each or raises its own error. A pool without `commits_groups`
        stores none. Raises StorageError if records were replaced but could not be made durable.
        """
        return set()

    def swap(self, key: str, before: Encoded | None, after: Encoded) -> bool:
        """Compare and swap: store `after` if this pool's current record equals `before`, and return whether it did.

        Pass None as `before` to require that there is no record. The operation is atomic for all users of the backend,
        including other processes, and with respect to their puts and deletes. Records are compared byte for byte.
        Raises Corrupt and the errors of `put`. If a server does not answer, the StorageError says that the change may
        have been made.
        """
        if before is not None and self._expiry.hide([key], [before])[0] is None:
            return False
        ((_, after),) = items = self._expiry.before_write([(key, after)])
        swapped = self._replace_if(key, before, after) or (
            before is None and self._replace_expired(key, after)
        )
        if swapped:
            self._expiry.after_write(items)
        return swapped

    def _replace_expired(self, key: str, record: Encoded) -> bool:
        """Store a record unless there is one that has not expired. An expired one may be reclaimed at any moment."""
        for _ in range(_SWAP_TRIES):
            if self.exists(key):
                break
            stored = self._get_many([key])
            if self._expiry.hide([key], stored)[0] is None and self._replace_if(key, stored[0], record):
                return True
        return False

    @abstractmethod
    def _replace_if(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        """Atomically replace the stored record `before` with `after`. None stands for no record, but not in both."""

    def get_versioned(self, key: str) -> tuple[Encoded, str] | None:
        """Return this pool's own record and its version, or None. The version is an opaque string for `put_if`.

        By default it is a digest of the record, so a record that is stored again has its former version again.
        """
        record = self._expiry.hide((key,), self._get_many((key,)))[0]
        return None if record is None else (record, record_digest(record))

    def put_if(self, key: str, record: Encoded, version: str | None) -> str | None:
        """Store a record if the key still has this version, or with None if it has no record in this pool.

        Returns the new version, or None if the condition failed. It is as atomic as `swap`, and raises its errors.
        """
        before = None
        if version is not None:
            before, current = self.get_versioned(key) or (None, None)
            if current != version:
                return None
        record = self._expiry.dated(record)
        return record_digest(record) if self.swap(key, before, record) else None

    def _atomically(self, work: Callable[[Pool], T], *, frees_space: bool = False) -> T:
        """Run `work` on this pool, as one transaction if the pool has those. It may then run several times."""
        return work(self)

    def _commit_if(self, versions: Mapping[str, str | None], work: Callable[[Pool], object]) -> str | None:
        """Like `put_if`, for the versions of several keys and all writes of `work`."""
        raise BadValue(
            f"a {self.kind} pool has no transactions, so a condition applies to a single entry other than a manifest; "
            "use a replicated pool, or memorize the data first, and then its id in one entry on the condition"
        )

    def _require_atomic_swap(self) -> None:
        """Raise BadValue if this kind of pool cannot keep the promise of `swap` against other processes."""

    def delete(self, key: str) -> bool:
        """Remove the record from this pool only, and return whether it existed."""
        return self.delete_many((key,)) == 1

    @abstractmethod
    def delete_many(self, keys: Sequence[str]) -> int:
        """Remove several records from this pool only, and return how many existed."""

    @abstractmethod
    def _all_keys(self) -> Iterator[str]:
        """Return the keys of all records here."""

    @abstractmethod
    def count(self) -> int:
        """Return the number of records in this pool, including those for the history of variables."""

    @abstractmethod
    def nbytes(self) -> int:
        """Return the size of this pool's records in bytes, including the backend's overhead for them."""

    def probe(self) -> None:
        """Check that the backend can be read, and raise its error if it cannot."""
        self.count()

    @abstractmethod
    def empty(self) -> None:
        """Remove every record from this pool."""

    @abstractmethod
    def _put_many(self, items: Sequence[tuple[str, Encoded]], *, replace: bool) -> None:
        """Store the records; without `replace` only those whose key is not here yet."""

    @abstractmethod
    def _get_many(self, keys: Sequence[str]) -> list[Encoded | None]:
        """Return the records here in the order of the keys."""

    def _exists_many(self, keys: Sequence[str]) -> list[bool]:
        return [record is not None for record in self._get_many(keys)]

    def _peek_many(self, keys: Sequence[str]) -> list[Peek | None]:
        """Return the beginning and the size of each record. By default they are read whole, one at a time."""
        peeks: list[Peek | None] = []
        for key in keys:
            try:
                record = self._get_many([key])[0]
                peeks.append(None if record is None else (record.head[:PEEK], record.nbytes))
            except Corrupt:
                peeks.append((b"", 0))
        return peeks

    @abstractmethod
    def _close(self) -> None: ...


class StoredPool(Pool):
    """A pool on a disk or in a server. Keys are validated here, and passed to the backend as UTF-8."""

    def _put_many(self, items: Sequence[tuple[str, Encoded]], *, replace: bool) -> None:
        self._check_open()
        if batch := {check_key(key): record for key, record in items}:
            self._store(batch, replace=replace)
            self._subscriptions.notify(key for key, _ in items)

    def _replace_if(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        self._check_open()
        if after is None:
            return before is not None and self._remove_if(check_key(key), before)
        if swapped := self._swap(check_key(key), before, after):
            self._subscriptions.notify((key,))
        return swapped

    def delete_many(self, keys: Sequence[str]) -> int:
        self._check_open()
        batch = list(dict.fromkeys(map(check_key, keys)))
        return self._remove(batch) if batch else 0

    def _get_many(self, keys: Sequence[str]) -> list[Encoded | None]:
        self._check_open()
        return self._read(list(map(check_key, keys))) if keys else []

    def _exists_many(self, keys: Sequence[str]) -> list[bool]:
        self._check_open()
        return self._find(list(map(check_key, keys))) if keys else []

    def _peek_many(self, keys: Sequence[str]) -> list[Peek | None]:
        self._check_open()
        return self._peek(list(map(check_key, keys))) if keys else []

    def _decoded(self, keys: Iterable[bytes]) -> Iterator[str]:
        """Decode the backend's keys to strings. Raises Corrupt."""
        try:
            return iter([bytes(key).decode() for key in keys])
        except (TypeError, ValueError) as error:
            raise Corrupt(f"{self!r} is damaged: a key is not text; did another program write it?") from error

    @abstractmethod
    def _read(self, keys: list[bytes]) -> list[Encoded | None]:
        """Return the records in the order of the keys."""

    @abstractmethod
    def _find(self, keys: list[bytes]) -> list[bool]:
        """Return for each key whether it is here."""

    @abstractmethod
    def _peek(self, keys: list[bytes]) -> list[Peek | None]:
        """Return the beginning and the size of each record, without verifying its checksum."""

    @abstractmethod
    def _store(self, batch: dict[bytes, Encoded], *, replace: bool) -> None:
        """Store the records; without `replace` only those whose key is not here yet."""

    @abstractmethod
    def _swap(self, key: bytes, before: Encoded | None, after: Encoded) -> bool: ...

    @abstractmethod
    def _remove(self, keys: list[bytes]) -> int:
        """Remove the records of these keys, which are distinct; return how many there were."""

    @abstractmethod
    def _remove_if(self, key: bytes, record: Encoded) -> bool:
        """Atomically remove the key if it has this record, and return whether it did."""
