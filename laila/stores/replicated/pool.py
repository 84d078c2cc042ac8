"""The replicated pool: the entries of a replicated store, behind the interface of all pools.

The payload of a version is the record in the format of the other pools (record_format.py), which contains its key. The
version's name is `entry:KEY`, or a hash of the key if that is long or not printable.

Replicas send only whole versions. So that a listing need not fetch a large entry, its writer also stores a *preview*:
its version and its first bytes, under a reserved name. A preview that is missing or stale only costs the whole read.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from laila.codec import Encoded
from laila.common.buffers import same
from laila.common.concurrency import in_parallel
from laila.common.keyring import Secret, cluster_keyring
from laila.common.system.forks import unlocked_in_child
from laila.entries import deadline_of
from laila.errors import BadConfig, LailaError
from laila.pooling.base import PoolCapabilities, StoredPool, check_key
from laila.pooling.listing import PEEK, Peek
from laila.pooling.subscriptions import Feed
from laila.pools import record_format
from laila.stores.replicated.members.replica_addresses import ReplicaPlace
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import ENTRY, VersionInfo, is_version_name
from laila.stores.replicated.register.entries import RESERVED, Entries
from laila.stores.replicated.register.entry_writes import Condition, is_version, payload_of, version_of
from laila.stores.replicated.store import ReplicatedStore

if TYPE_CHECKING:
    from laila.peering.policy import Policy

K = TypeVar("K")
T = TypeVar("T")

_HASHED = f"{RESERVED}sha256="
_WITH_DEADLINE = re.compile(r"(.*)~([0-9]+\.[0-9]+)")
_PREVIEW_FROM = 1 << 20
"""The size from which an entry has a preview, in bytes."""
_THREADS = 64
"""The number of keys of a batch that are in progress at a time. They share their rounds."""


class ReplicatedPool(StoredPool):
    """A pool on several replicas, which keeps working while a minority of them is down.

    Each key is linearizable: reads, writes, deletes and conditional writes take effect in one order for all processes.
    A write is acknowledged when it is on the disks of a majority. A batch is not atomic. Entries carry a digest and no
    signatures; for signed values, use `Artifact.add_value` and `ReplicatedStore`, which may share the same replicas.

    A forked child opens its own connections on first use.

    Example:
        Keep a value in three directories::

            import laila
            from laila.pools import ReplicatedPool

            with ReplicatedPool(["data/a", "data/b", "data/c"]) as pool:
                laila.memorize(laila.constant({"rate": 0.01}, nickname="settings"), pool=pool).wait()
                assert laila.remember("settings", pool=pool).data == {"rate": 0.01}

    Args:
        replicas: The replicas, in any form that `ReplicatedStore` accepts, such as `laila://node1:7400/store`; or an
            open store, which the caller closes.
        secret: The cluster's secret. Defaults to the content of `LAILA_SECRET_FILE`.
        nickname: The name under which `laila.memory.extend` registers the pool by default.
        timeout: The deadline of an operation on one key, in seconds. By default it fails after 30 seconds without
            progress.
        policy: The policy whose links and pools are used. Defaults to the active one, if there is one.
        **options: Further arguments of `ReplicatedStore`.

    Raises:
        QuorumLost: Too few replicas answer. Every operation can raise this; a write may then still take effect, once.
        BadConfig: An argument is invalid.
        MixedReplicas: A listed replica belongs to another store.
    """

    kind = "replicated"
    capabilities = PoolCapabilities(durable=True, blocking=True, shared=True)

    def __init__(
        self,
        replicas: Sequence[ReplicaPlace] | ReplicatedStore,
        *,
        secret: Secret | None = None,
        nickname: str | None = None,
        timeout: float | None = None,
        policy: Policy | None = None,
        **options: Any,
    ) -> None:
        super().__init__(nickname)
        self._open: Callable[..., ReplicatedStore] | None = None
        if isinstance(replicas, ReplicatedStore):
            if options or (secret, timeout, policy) != (None, None, None):
                raise BadConfig("this store is already open; pass its options to ReplicatedStore instead")
            self._store_in_use = replicas
        else:
            secret = cluster_keyring(secret)  # a child that is forked after a rotation needs the new one
            self._open = partial(ReplicatedStore, replicas, secret=secret, timeout=timeout, **options)
            self._store_in_use = self._open(policy=policy)
        self._where = self._store_in_use.view.store
        self._pid = os.getpid()
        self._reopening = unlocked_in_child(threading.Lock())

    @property
    def store(self) -> ReplicatedStore:
        """The store on the same replicas, which has `status`, `repair`, `scrub` and the membership changes."""
        self._check_open()
        if self._pid != os.getpid() and self._open is not None:
            with self._reopening:
                if self._pid != os.getpid():
                    self._store_in_use, self._pid = self._open(create=False), os.getpid()
        return self._store_in_use

    @property
    def _entries(self) -> Entries:
        return self.store.entries

    # -- conditions --

    def get_versioned(self, key: str) -> tuple[Encoded, str] | None:
        """Return the record and its version, or None. A version never comes twice, even if the record does."""
        record, version = self._stored(check_key(key))
        if record is None or self._expiry.hide([key], [record])[0] is None:
            return None
        return record, _with_deadline(str(version), deadline_of(record))

    def put_if(self, key: str, record: Encoded, version: str | None) -> str | None:
        encoded = check_key(key)
        if version is not None and (parts := _WITH_DEADLINE.fullmatch(version)):
            if self._expiry.expired([(key, float(parts[2]))]):
                return None
            version = parts[1]
        expiring = self._expiry.before_write([(key, record)])
        written = self._write(encoded, record, is_version(version))
        if written is None and version is None and not self.exists(key):
            found, expired = self._stored(encoded)
            if self._expiry.hide([key], [found])[0] is None:  # it may be reclaimed at any moment
                written = self._write(encoded, record, lambda current: version_of(current) in (None, expired))
        if written is None:
            return None
        self._expiry.after_write(expiring)
        return _with_deadline(str(version_of(written)), expiring.get(key))

    def _stored(self, key: bytes) -> tuple[Encoded | None, str | None]:
        """Return the record, even an expired one, and its version."""
        copy = self._entries.read(name_of(key))
        return (None, None) if copy is None else (record_in(copy, key), version_of(copy.info))

    def _swap(self, key: bytes, before: Encoded | None, after: Encoded) -> bool:
        while True:
            found, version = self._stored(key)
            if not same(found, before):
                return False
            if self._write(key, after, is_version(version)):
                return True

    def _remove_if(self, key: bytes, record: Encoded) -> bool:
        found, version = self._stored(key)
        return same(found, record) and self._delete(name_of(key), is_version(version))

    # -- waiting for writes --

    def _feed(self) -> Feed:
        return lambda _: self.store._follow(self._subscriptions, lambda key: name_of(key.encode()))

    def _fingerprint(self, key: str) -> object:
        return version_of(self._entries.stat(name_of(check_key(key))))

    # -- batches --

    def _read(self, keys: list[bytes]) -> list[Encoded | None]:
        copies = _each(self._entries.read, map(name_of, keys))
        return [
            None if copy is None else record_in(copy, key) for copy, key in zip(copies, keys, strict=True)
        ]

    def _peek(self, keys: list[bytes]) -> list[Peek | None]:
        return record_format.peek_many(self._beginnings, keys)

    def _beginnings(self, keys: list[bytes], size: int) -> list[bytes | None]:
        return _each(partial(self._beginning, size=size), map(name_of, keys))

    def _beginning(self, name: str, size: int) -> bytes | None:
        info = self._entries.stat(name)
        if info is None:
            return None
        if info.size >= _PREVIEW_FROM and (preview := self._entries.read(_preview_of(name))):
            version, _, beginning = bytes(payload_of(preview)).partition(b" ")
            if version == str(version_of(info)).encode():
                return beginning[:size]
        return self._entries.beginning(name, size)

    def _find(self, keys: list[bytes]) -> list[bool]:
        return [info is not None for info in _each(self._entries.stat, map(name_of, keys))]

    def _store(self, batch: dict[bytes, Encoded], *, replace: bool) -> None:
        condition = None if replace else is_version(None)
        _each(lambda key: self._write(key, batch[key], condition), batch)

    def _remove(self, keys: list[bytes]) -> int:
        return sum(_each(self._delete, map(name_of, keys)))

    def _write(self, key: bytes, record: Encoded, condition: Condition | None) -> VersionInfo | None:
        name, payload = name_of(key), list(record_format.pack(key, record))
        info = self._entries.write(name, payload, condition)
        if info is not None and info.size >= _PREVIEW_FROM:
            beginning = next(record_format.chunks(payload, 8 * len(record.buffers) + len(key) + PEEK))
            with contextlib.suppress(LailaError):  # the write itself has succeeded
                self._entries.write(_preview_of(name), [f"{version_of(info)} ".encode(), beginning])
        return info

    def _delete(
        self, name: str, condition: Condition = lambda current: version_of(current) is not None
    ) -> bool:
        info = self._entries.stat(name)
        if info is None:  # a write would leave a promise for a key that never existed
            return False
        deleted = self._entries.write(name, None, condition) is not None
        if deleted and info.size >= _PREVIEW_FROM:
            with contextlib.suppress(LailaError):
                self._delete(_preview_of(name))
        return deleted

    # -- all keys --

    def _names(self) -> list[str]:
        return [
            name
            for name in self._entries.names()
            if name.startswith(_HASHED) or not name.startswith(RESERVED)
        ]

    def _all_keys(self) -> Iterator[str]:
        names = self._names()
        plain = [name.removeprefix(ENTRY) for name in names if not name.startswith(_HASHED)]
        hashed = _each(self._key_behind, [name for name in names if name.startswith(_HASHED)])
        return iter([*plain, *self._decoded(key for key in hashed if key is not None)])

    def _key_behind(self, name: str) -> bytes | None:
        copy = self._entries.read(name)
        return None if copy is None else record_format.packed_key(payload_of(copy), name)

    def count(self) -> int:
        return len(self._names())

    def nbytes(self) -> int:
        return sum(info.size for info in _each(self._entries.stat, self._names()) if info is not None)

    def probe(self) -> None:
        self._entries.stat(ENTRY)

    def empty(self) -> None:
        _each(self._delete, self._names())

    def _close(self) -> None:
        if self._open is not None:
            self._store_in_use.close()


def name_of(key: bytes) -> str:
    """Return the name under which the replicas keep a key."""
    name = ENTRY + key.decode()
    if is_version_name(name) and not name.startswith(RESERVED):
        return name
    return _HASHED + hashlib.sha256(key).hexdigest()


def _preview_of(name: str) -> str:
    return f"{RESERVED}preview={hashlib.sha256(name.encode()).hexdigest()}"


def _with_deadline(version: str, deadline: float | None) -> str:
    """Return a version as callers see it. With the deadline in it, a conditional write needs no read to check that."""
    return version if deadline is None else f"{version}~{deadline:.6f}"


def record_in(copy: VersionFile, key: bytes) -> Encoded:
    """Return the record in a verified version of this key. Raises Corrupt."""
    return record_format.unpack(payload_of(copy), key, copy.name)


def _each(function: Callable[[K], T], items: Iterable[K]) -> list[T]:
    """Return the result for each item, in order."""
    listed = list(items)
    if len(listed) == 1:
        return [function(listed[0])]
    results = in_parallel(
        function, dict.fromkeys(listed), max_threads=_THREADS, name="laila-pool", fail_fast=True
    )
    return [results[item] for item in listed]
