"""The base class for custom pools, which need only a few methods on keys and bytes."""

from __future__ import annotations

import threading
import weakref
from abc import abstractmethod
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import deepcopy
from typing import Any, ClassVar

from laila.codec import Encoded
from laila.errors import BadConfig, BadValue, LailaError, StorageError
from laila.pools.backend import Backend, Usage, encode_keys
from laila.pools.base import Pool, PoolCapabilities
from laila.pools.entries import deadline_of
from laila.pools.record_format import pack, unpack
from laila.servers.server_clock import ServerClock
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.forks import unlocked_in_child


class KeyValuePool(Pool):
    """A base class for a pool in any key-value store. Implement `_read`, `_write`, `_delete` and `_keys`.

    laila calls these methods in its worker threads, one at a time, and reports their exceptions as StorageError. `swap`
    is atomic only within this process, so the verbs refuse conditional writes unless you override `_swap`. If the store
    is durable or shared, declare that in `capabilities`. A shared one reclaims expired entries only if you override
    `_swap` and `_server_time`.

    Example:
        >>> from laila.pools import KeyValuePool
        >>> class DictPool(KeyValuePool):
        ...     data: dict
        ...     def _read(self, key): return self.data.get(key)
        ...     def _write(self, key, value): self.data[key] = value
        ...     def _delete(self, key): del self.data[key]
        ...     def _keys(self): return list(self.data)
        >>> pool = DictPool(data={})
        >>> pool["answer"] = 42
        >>> pool["answer"]
        42

    Args:
        nickname: The name under which `laila.memory.extend` registers the pool by default.
        **settings: Values for the attributes that the subclass annotates. Defaults may be declared with pydantic's
            `Field` and `PrivateAttr`, as in the public LAILA library.

    Raises:
        BadConfig: A setting is not annotated in the subclass.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=False, blocking=True, shared=False)
    kind: ClassVar[str] = "custom"

    def __init__(self, *, nickname: str | None = None, **settings: Any) -> None:
        self.__lock = unlocked_in_child(threading.RLock())
        super().__init__(_KeyValueBackend(self, self.__lock), nickname)
        own = [cls for cls in type(self).__mro__ if cls not in KeyValuePool.__mro__]
        for name in {name for cls in own for name in get_annotations(cls, format=Format.STRING)}:
            declared: Any = getattr(type(self), name, None)
            if name in settings:
                setattr(self, name, settings.pop(name))
            elif type(declared).__module__.startswith("pydantic"):
                factory = declared.default_factory
                setattr(self, name, factory() if factory else deepcopy(declared.default))
        if settings:
            raise BadConfig(f"{type(self).__name__} has no setting {min(settings)}; annotate it in the class")

    def __setattr__(self, name: str, value: Any) -> None:
        if name in ("backend", "changes", "expiry", "transactional") and name in vars(self):
            raise BadConfig(f"every pool has an attribute {name}; rename that of {type(self).__name__}")
        super().__setattr__(name, value)

    def atomic(self) -> AbstractContextManager[object]:
        """The pool's reentrant lock, for a `with` block. laila holds it while it calls `_read`, `_write` and so on."""
        return self.__lock

    @abstractmethod
    def _read(self, key: str) -> bytes | None:
        """Return the bytes of a key, or None."""

    @abstractmethod
    def _write(self, key: str, value: bytes) -> None:
        """Store or replace the bytes of a key."""

    @abstractmethod
    def _delete(self, key: str) -> None:
        """Remove a key that exists."""

    @abstractmethod
    def _keys(self) -> Iterable[str]:
        """Return all keys."""

    def _exists(self, key: str) -> bool:
        """Whether a key exists. Override it if that is cheaper than a read."""
        return self._read(key) is not None

    def _swap(self, key: str, before: bytes | None, after: bytes | None) -> bool:
        """Replace the bytes `before` with `after`, and return whether it did. None stands for a missing key.

        Override it with the store's own atomic operation if other processes use the store.
        """
        if self._read(key) != before:
            return False
        if after is None:
            self._delete(key)
        else:
            self._write(key, after)
        return True

    def _server_time(self) -> float:
        """Return the Unix time by which entries expire. Override it with the store's own clock, if it has one."""
        return SYSTEM.wall()

    def _empty(self) -> None:
        """Remove all keys."""
        for key in list(self._keys()):
            self._delete(key)

    def _close(self) -> None:
        """Release files and connections."""


class _KeyValueBackend(Backend):
    """Calls the methods that a subclass of `KeyValuePool` implements."""

    def __init__(self, pool: KeyValuePool, lock: AbstractContextManager[object]) -> None:
        self._lock = lock
        self._pool: KeyValuePool = weakref.proxy(pool)
        kind = type(pool)
        self._kind = kind
        if kind._server_time is not KeyValuePool._server_time:
            self.clock = ServerClock.of(self._server_time)
        if kind._swap is KeyValuePool._swap:
            self.swap_refusal = (
                f"{kind.__name__} cannot make conditional writes, because laila cannot keep other processes out "
                "of its store; override `_swap` with the store's own compare-and-swap, or use another kind of pool"
            )

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        with self._calling("read", keys) as pool:
            stored = [(key, pool._read(key)) for key in keys]
            return [
                None
                if data is None
                else unpack(memoryview(data).toreadonly(), key.encode(), f"{key!r} in {self.owner}")
                for key, data in stored
            ]

    def find(self, keys: Sequence[str]) -> list[bool]:
        with self._calling("read", keys) as pool:
            return [bool(pool._exists(key)) for key in keys]

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        with self._calling("write to", records) as pool:
            for key, record in records.items():
                if replace or not pool._exists(key):
                    pool._write(key, _packed(key, record))

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        if after is None and self._pool.capabilities.shared:
            if self.swap_refusal:  # reclaiming an expired entry could remove a newer one
                raise BadValue(self.swap_refusal)
            expires = before is not None and deadline_of(before) is not None
            if expires and self._kind._server_time is KeyValuePool._server_time:
                raise BadValue(
                    f"{self._kind.__name__} cannot remove entries that expire, because this machine's clock may be "
                    "fast; override `_server_time` with the store's own clock"
                )
        with self._calling("write to", [key]) as pool:
            return pool._swap(key, before and _packed(key, before), after and _packed(key, after))

    def remove(self, keys: Sequence[str]) -> int:
        with self._calling("delete from", keys) as pool:
            present = [key for key in keys if pool._exists(key)]
            for key in present:
                pool._delete(key)
            return len(present)

    def keys(self) -> list[str]:
        with self._calling("list") as pool:
            return list(pool._keys())

    def measure(self, *, sizes: bool) -> Usage:
        keys = self.keys()
        with self._calling("read") as pool:
            return Usage(len(keys), sum(len(pool._read(key) or b"") for key in keys) if sizes else 0)

    def clear(self) -> None:
        with self._calling("delete from") as pool:
            pool._empty()

    def close(self) -> None:
        self._pool._close()

    def _server_time(self) -> float:
        with self._calling("read the time for") as pool:
            return float(pool._server_time())

    @contextmanager
    def _calling(self, doing: str, keys: Iterable[str] = ()) -> Iterator[KeyValuePool]:
        """Check the keys, take the pool's lock, and raise the errors of the block as StorageError."""
        encode_keys(self, keys)
        try:
            with self._lock:
                yield self._pool
        except LailaError:
            raise
        except Exception as error:
            raise StorageError(f"cannot {doing} {self.owner}: {error!r}", reason="EIO") from error


def _packed(key: str, record: Encoded) -> bytes:
    return b"".join(pack(key.encode(), record))
