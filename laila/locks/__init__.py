"""Locks across threads, processes and nodes: one interface over flock, Redis, etcd, PostgreSQL and Kubernetes.

>>> from laila.locks import connect
>>> with connect("./locks") as service, service.lock("report") as hold:
...     hold.check()  # raises LockLost when the lock is no longer held

Which service to use: `flock` on one host, or on a shared volume that `laila volume check` calls SAFE; one of the others
where there is no such volume. No service stops a holder that was paused between its last check and its write. So the
storage must compare `hold.token`, which rises with every exclusive hold, and refuse a smaller one.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

from laila.errors import BadConfig
from laila.locks.base import Hold, Holder, Lock, LockCapabilities, LockService

if TYPE_CHECKING:
    from laila.locks.flock import FlockService

__all__ = ["FlockService", "Hold", "Holder", "Lock", "LockCapabilities", "LockService", "connect"]


def connect(url: str, **options: Any) -> LockService:
    """Return the lock service at an address. Options are the service's own, such as `node="n1"`.

    - a path, or `flock:/mnt/shared/locks`: lock files in this directory
    - `redis://[user:password@]host[:port][/db]`, `rediss://...` (TLS), `unix:///run/redis.sock`
    - `etcd://host[:port]`, `etcds://...` (TLS)
    - `postgresql://user@host/database`
    - `kubernetes://NAMESPACE[?context=NAME][&kubeconfig=FILE]`, one Lease object per name

    Raises BadConfig for an unknown kind of address or an unknown option, and LockUnavailable when the service does.
    """
    scheme, colon, _ = url.partition(":")
    if not colon or "/" in scheme:
        scheme = "flock"
        url = f"flock:{url}"
    if scheme not in _SCHEMES:
        known = ", ".join(f"{s}:" for s in _SCHEMES)
        raise BadConfig(
            f"no lock service is reached by an address that begins with {scheme!r}; "
            f"give a directory, or one that begins with one of {known}"
        )
    module, name = _SCHEMES[scheme]
    open_service: Callable[..., LockService] = getattr(import_module(f".{module}", __name__), name)
    try:
        return open_service(url.removeprefix("flock:"), **options)
    except TypeError as error:
        raise BadConfig(
            f"a lock service of kind {scheme} cannot be opened with {sorted(options)}: {error}"
        ) from error


_SCHEMES = {
    "flock": ("flock", "FlockService"),
    **dict.fromkeys(("redis", "rediss", "unix"), ("redis_lock", "RedisService")),
    **dict.fromkeys(("etcd", "etcds"), ("etcd_lock", "EtcdService")),
    **dict.fromkeys(("postgresql", "postgres"), ("postgres_lock", "PostgresService")),
    "kubernetes": ("kubernetes_lock", "KubernetesService"),
}
"""The module and the class for each kind of address; they are imported when they are needed."""


def __getattr__(name: str) -> Any:
    if name == "FlockService":
        from laila.locks.flock import FlockService

        return FlockService
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
