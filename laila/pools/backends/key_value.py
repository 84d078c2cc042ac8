"""The base class for custom pools, which need only a few methods on keys and bytes."""

from __future__ import annotations

import inspect
import threading
import time
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import deepcopy
from typing import Any, ClassVar

from laila.codec import Encoded
from laila.errors import BadConfig, BadValue, LailaError, StorageError
from laila.pools.backends.record_format import pack, unpack
from laila.pools.base import Pool, PoolCapabilities, check_key
from laila.system.forks import unlocked_in_child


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
        super().__init__(nickname)
        self.__lock = unlocked_in_child(threading.RLock())
        if self._has_server_time:
            self._expiry.use_server_clock(self._checked_time)
        own = [cls for cls in type(self).__mro__ if cls not in KeyValuePool.__mro__]
        for name in {name for cls in own for name in inspect.get_annotations(cls)}:
            declared: Any = getattr(type(self), name, None)
            if name in settings:
                setattr(self, name, settings.pop(name))
            elif type(declared).__module__.startswith("pydantic"):
                factory = declared.default_factory
                setattr(self, name, factory() if factory else deepcopy(declared.default))
        if settings:
            raise BadConfig(f"{type(self).__name__} has no setting {min(settings)}; annotate it in the class")

    def atomic(self) -> AbstractContextManager[object]:
        """The pool's reentrant lock, for a `with` block. laila holds it during each call of the methods below."""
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
        return time.time()

    def _empty(self) -> None:
        """Remove all keys."""
        for key in list(self._keys()):
            self._delete(key)

    def _close(self) -> None:
        """Release files and connections."""

    @contextmanager
    def _translate_errors(self, doing: str, keys: Iterable[str] = ()) -> Iterator[None]:
        self._check_open()
        for key in keys:
            check_key(key)
        try:
            with self.__lock:
                yield
        except LailaError:
            raise
        except Exception as error:
            raise StorageError(f"cannot {doing} {self!r}: {error!r}", reason="EIO") from error

    @property
    def _has_server_time(self) -> bool:
        return type(self)._server_time is not KeyValuePool._server_time

    def _checked_time(self) -> float:
        with self._translate_errors("read the time for"):
            return float(self._server_time())

    def _get_many(self, keys: Sequence[str]) -> list[Encoded | None]:
        with self._translate_errors("read", keys):
            records = [(key, self._read(key)) for key in keys]
            return [
                None if data is None else unpack(data, key.encode(), f"{key!r} in {self!r}")
                for key, data in records
            ]

    def _exists_many(self, keys: Sequence[str]) -> list[bool]:
        with self._translate_errors("read", keys):
            return [bool(self._exists(key)) for key in keys]

    def _put_many(self, items: Sequence[tuple[str, Encoded]], *, replace: bool) -> None:
        with self._translate_errors("write to", (key for key, _ in items)):
            for key, record in dict(items).items():
                if replace or not self._exists(key):
                    self._write(key, b"".join(pack(key.encode(), record)))
        self._subscriptions.notify(key for key, _ in items)

    def _require_atomic_swap(self) -> None:
        if type(self)._swap is KeyValuePool._swap:
            raise BadValue(
                f"{type(self).__name__} cannot make conditional writes, because laila cannot keep other processes out "
                "of its store; override `_swap` with the store's own compare-and-swap, or use another kind of pool"
            )

    def _replace_if(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        if after is None and self.capabilities.shared:
            self._require_atomic_swap()  # or else reclaiming an expired entry could remove a newer one
            if not self._has_server_time:
                raise BadValue(
                    f"{type(self).__name__} cannot reclaim expired entries, because this machine's clock may be "
                    "fast; override `_server_time` with the store's own clock"
                )
        with self._translate_errors("write to", [key]):
            old, new = (
                None if record is None else b"".join(pack(key.encode(), record)) for record in (before, after)
            )
            swapped = self._swap(key, old, new)
        self._subscriptions.notify([key])
        return swapped

    def delete_many(self, keys: Sequence[str]) -> int:
        with self._translate_errors("delete from", keys):
            present = [key for key in dict.fromkeys(keys) if self._exists(key)]
            for key in present:
                self._delete(key)
            return len(present)

    def empty(self) -> None:
        with self._translate_errors("delete from"):
            self._empty()

    def _all_keys(self) -> Iterator[str]:
        with self._translate_errors("list"):
            return iter(list(self._keys()))

    def count(self) -> int:
        return len(list(self._all_keys()))

    def nbytes(self) -> int:
        with self._translate_errors("read"):
            return sum(len(self._read(key) or b"") for key in list(self._keys()))
