"""Gives a copy its own cache in place of each one that Django or Flask-Caching keeps on a server or in files.

Before the test's request first uses a key, the agent reads that entry. Each trial of a copy begins with those entries,
so a session in the cache still logs it in. Any other key is a miss.

The public methods of the backends are replaced, and not the setting, because the application may hold a backend
already. A call that has no stand-in goes to the backend itself, where the guard stops it. Entries do not expire, so
that a lock lasts however long the lab holds its owner.
"""

from __future__ import annotations

import functools
import inspect
import pickle
import threading
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import takewhile
from time import sleep as pause  # bound now, because tests replace it
from typing import TYPE_CHECKING, Any

from .. import copies, guard, tracing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_LIBRARIES = "django.", "django_redis.", "flask_caching."
_MISSING = object()
_POLL_INTERVAL = 0.005
_atomic = threading.RLock()
_subclasses: set[type] = set()


def hook_django(module: Any) -> None:
    _hook(module, _DjangoCache)


def hook_flask(module: Any) -> None:
    _hook(module, _FlaskCache)


def hook_django_redis(module: Any) -> None:
    hook_django(module)
    tracing.wrap(module.RedisCache, "lock", _lock)


def _hook(module: Any, stand_in: type[_StandIn]) -> None:
    def create(original: Callable[..., None], backend: Any, /, *args: Any, **kwargs: Any) -> None:
        settings = [*args, *kwargs.values()]
        original(backend, *args, **kwargs)
        if "fakeredis" not in repr(settings):  # `caches` resets that, and it knows every command
            backend.laila_lab_location = stand_in.location_of(backend, settings)
            _hook_subclasses(type(backend), stand_in)

    for name, kind in vars(module).items():
        if name.endswith("Cache") and kind.__module__ == module.__name__:
            tracing.wrap(kind, "__init__", create)
            _replace_methods(kind, dir(kind), stand_in, kind.get)


def _hook_subclasses(kind: Any, stand_in: type[_StandIn]) -> None:
    """Replace the overrides that go to the server themselves. Those that call `super()` get to a stand-in anyway."""
    for subclass in takewhile(lambda each: not each.__module__.startswith(_LIBRARIES), kind.__mro__):
        if subclass not in _subclasses:
            _subclasses.add(subclass)
            methods = {
                name: inspect.unwrap(value) for name, value in vars(subclass).items() if callable(value)
            }
            direct = [
                name
                for name, method in methods.items()
                if inspect.isfunction(method) and "super" not in method.__code__.co_names
            ]
            _replace_methods(subclass, direct, stand_in, kind.get)


def _replace_methods(kind: Any, names: Iterable[str], stand_in: type[_StandIn], get: Any) -> None:
    for method in vars(stand_in).keys() & names:
        if not method.startswith("_"):
            tracing.wrap(kind, method, functools.partial(_call, stand_in, get, method))


def _call(
    kind: type[_StandIn], get: Any, name: str, original: Any, backend: Any, /, *args: Any, **kwargs: Any
) -> Any:
    trace = tracing.current()
    if (trace or copies.has_shadow()) and hasattr(backend, "laila_lab_location"):
        stand_in = kind(backend, get)
        method = getattr(stand_in, name)
        arguments = _arguments_for(method, args, kwargs)
        if arguments is not None and copies.has_shadow():
            with _atomic:
                return method(*args, **kwargs)
        if arguments and trace:
            with suppress(Exception), tracing.untraced():  # the application's own call meets the same error
                stand_in.save_entries(arguments, trace.cached)
    return original(backend, *args, **kwargs)


def _arguments_for(method: Any, args: Any, kwargs: Any) -> dict[str, Any] | None:
    try:
        return inspect.signature(method).bind(*args, **kwargs).arguments
    except TypeError:
        return None


class _StandIn:
    """The part of `copies.CACHED` that belongs to a backend. `get` is the backend's own method."""

    def __init__(self, backend: Any, get: Callable[..., Any]) -> None:
        self._backend = backend
        self._real_get = functools.partial(get, backend)

    @staticmethod
    def location_of(backend: Any, settings: list[Any]) -> str:
        """Return what the backends that share their entries have in common."""
        return str(id(backend))

    def save_entries(self, arguments: dict[str, Any], saved: tracing.CacheEntries) -> None:
        """Read the real entries that a call with these arguments is about to use, unless they are saved already."""
        keys = [arguments["key"]] if "key" in arguments else arguments.get("keys", arguments.get("data", ()))
        version = arguments.get("version")
        for key in keys if iter(keys) is not keys else ():  # an iterator would be used up
            if (address := self._address(key, version)) not in saved:
                value = self._read_real(key, version)
                saved[address] = None if value is _MISSING else pickle.dumps(value)

    def _address(self, key: Any, version: Any) -> tuple[str, str]:
        return self._backend.laila_lab_location, str(key)

    def _read_real(self, key: Any, version: Any) -> Any:
        value = self._real_get(key)
        return _MISSING if value is None else value

    def _get(self, key: Any, default: Any = None, version: Any = None) -> Any:
        stored = copies.CACHED.get(self._address(key, version))
        return default if stored is None else pickle.loads(stored)  # noqa: S301  this process has pickled it

    def _has(self, key: Any, version: Any = None) -> bool:
        return copies.CACHED.get(self._address(key, version)) is not None

    def _put(self, key: Any, value: Any, version: Any = None) -> bool:
        copies.CACHED[self._address(key, version)] = pickle.dumps(value)
        return True

    def _delete(self, key: Any, version: Any = None) -> bool:
        existed = self._has(key, version)
        copies.CACHED[self._address(key, version)] = None
        return existed

    def _delete_matching(self, pattern: str) -> int:
        own = [address for address in copies.CACHED if address[0] == self._backend.laila_lab_location]
        return sum(copies.CACHED.pop(each) is not None for each in own if fnmatchcase(each[1], pattern))


class _DjangoCache(_StandIn):
    """Django's cache API, with `nx` and `delete_pattern` of django-redis."""

    get = _StandIn._get
    has_key = _StandIn._has
    delete = _StandIn._delete

    @staticmethod
    def location_of(backend: Any, settings: list[Any]) -> str:
        return str(settings[0])

    def _address(self, key: Any, version: Any) -> tuple[str, str]:
        return super()._address(self._backend.make_key(key, version), version)

    def _read_real(self, key: Any, version: Any) -> Any:
        return self._real_get(key, _MISSING, version)

    def set(
        self, key: Any, value: Any, timeout: Any = _MISSING, version: Any = None, *, nx: bool = False
    ) -> bool:
        if nx and self._has(key, version):
            return False
        self._put(key, value, version)
        return self.touch(key, timeout, version)

    def add(self, key: Any, value: Any, timeout: Any = _MISSING, version: Any = None) -> bool:
        return self.set(key, value, timeout, version, nx=True)

    def touch(self, key: Any, timeout: Any = _MISSING, version: Any = None) -> bool:
        seconds = self._backend.default_timeout if type(timeout) is object else timeout
        has_expired = seconds is not None and float(seconds) <= 0
        return self._delete(key, version) if has_expired else self._has(key, version)

    def incr(self, key: Any, delta: int = 1, version: Any = None) -> Any:
        if self._address(key, version) not in copies.CACHED:  # the real cache may have it, and raise no error
            guard.refuse("its copy counts under a key of the cache that its test's request has not used")
        if not self._has(key, version):
            raise ValueError(f"Key '{key}' not found")
        self._put(key, value := self._get(key, version=version) + delta, version)
        return value

    def decr(self, key: Any, delta: int = 1, version: Any = None) -> Any:
        return self.incr(key, -delta, version)

    def get_many(self, keys: Any, version: Any = None) -> dict[Any, Any]:
        return {key: self._get(key, version=version) for key in keys if self._has(key, version)}

    def set_many(self, data: Any, timeout: Any = _MISSING, version: Any = None) -> list[Any]:
        return [key for key, value in data.items() if not self.set(key, value, timeout, version)]

    def delete_many(self, keys: Any, version: Any = None) -> int:
        return sum(self._delete(key, version) for key in keys)

    def delete_pattern(self, pattern: str, version: Any = None, *, itersize: int = 0) -> int:
        return self._delete_matching(self._backend.make_key(pattern, version))

    def clear(self) -> None:
        self._delete_matching("*")


class _FlaskCache(_StandIn):
    """The API of cachelib, on which the backends of Flask-Caching are built."""

    get = _StandIn._get
    has = _StandIn._has
    delete = _StandIn._delete

    def set(self, key: Any, value: Any, timeout: Any = None) -> bool:
        return self._put(key, value)

    def add(self, key: Any, value: Any, timeout: Any = None) -> bool:
        return not self._has(key) and self._put(key, value)

    def inc(self, key: Any, delta: int = 1) -> Any:
        self._put(key, value := self._get(key, 0) + delta)
        return value

    def dec(self, key: Any, delta: int = 1) -> Any:
        return self.inc(key, -delta)

    def get_many(self, *keys: Any) -> list[Any]:
        return [self._get(key) for key in keys]

    def set_many(self, data: Any, timeout: Any = None) -> list[Any]:
        return [key for key, value in data.items() if self._put(key, value)]

    def delete_many(self, *keys: Any) -> list[Any]:
        return [key for key in keys if self._delete(key)]

    def clear(self) -> bool:
        self._delete_matching("*")
        return True


def _lock(original: Callable[..., Any], backend: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Return redis-py's lock. In a copy, the methods with which it reaches its server use the copy's cache."""
    lock = original(backend, *args, **kwargs)
    if not (copies.has_shadow() and hasattr(backend, "laila_lab_location")):
        return lock
    address = backend.laila_lab_location, str(lock.name)

    def do_acquire(token: bytes) -> bool:
        with _atomic:
            if is_free := not lock.locked():
                copies.CACHED[address] = pickle.dumps(token)
            return is_free

    def do_release(token: bytes) -> None:
        with _atomic:
            copies.CACHED.pop(address, None)

    lock.do_acquire = do_acquire
    lock.do_release = do_release
    lock.do_extend = lambda *_: True
    lock.do_reacquire = lock.do_extend
    lock.locked = lambda: copies.CACHED.get(address) is not None
    lock.owned = lambda: copies.CACHED.get(address) == pickle.dumps(lock.local.token)
    lock.acquire = functools.partial(_acquire, lock)
    return lock


def _acquire(
    lock: Any, sleep: Any = None, blocking: Any = None, blocking_timeout: Any = None, token: Any = None
) -> bool:
    """Wait for a lock without a time limit, because it is the lab that delays the owner."""
    blocks = lock.blocking if blocking is None else blocking
    seconds = lock.blocking_timeout if blocking_timeout is None else blocking_timeout
    while not type(lock).acquire(lock, blocking=False, token=token):
        if not blocks or seconds == 0:
            return False
        copies.worker().has_met_cache_lock = True
        pause(_POLL_INTERVAL)
    return True
