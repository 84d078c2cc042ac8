"""Locks across processes and machines: in files, on laila's nodes, in S3, Redis, etcd, PostgreSQL or Kubernetes.

>>> from laila.locks import connect
>>> with connect("./locks") as service, service.lock("report") as hold:
...     hold.check()  # raises LockLost if the lock is no longer held

Use `flock` on a single host, or on a shared volume that `laila volume check` reports as SAFE. Otherwise use the nodes
or a server. No lock service can stop a holder that is paused between its last check and its write. To be safe
against that, the storage must compare `hold.token`, which increases with every exclusive hold, and reject a lower one.

`volumecheck/` is the check of a volume, and `exclusive_run/` runs a program under a lock. The package may import
`connection` and the packages below it. Start reading at `base.py`, and then at `flock.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

from laila.connection.embedded.address import is_embedded
from laila.errors import BadConfig
from laila.locks.addresses import is_advisory, lock_directory
from laila.locks.base import Hold, Holder, Lock, LockCapabilities, LockService
from laila.locks.exiting import release_at_exit
from laila.pools.schemes import server_kind
from laila.system.lazy import lazy_names

if TYPE_CHECKING:
    from laila.locks.flock import FlockService

__all__ = ["FlockService", "Hold", "Holder", "Lock", "LockCapabilities", "LockService", "connect"]


def connect(url: str, **options: Any) -> LockService:
    """Return the lock service at `url`. Close it when you are done, or use it as a context manager.

    Args:
        url: One of the following.

            - A directory for lock files, as a path or as `flock:/mnt/shared/locks`.
            - `laila://HOST:PORT[,HOST:PORT…]/POOL[/APPLICATION]`: a pool that the nodes share, such as `cluster`. The
              credential is the option `secret`, or else in the file that LAILA_SECRET_FILE names.
            - The directory of an embedded store: the locks of `laila.connect` there.
            - `s3://BUCKET/PREFIX`, with the options of `S3Pool`.
            - `redis://[user:password@]host[:port][/db]`, `rediss://...` for TLS, or `unix:///run/redis.sock`. The
              server must keep its data; see docs/operate/servers.md.
            - `etcd://host[:port]`, or `etcds://...` for TLS.
            - `postgresql://user@host/database?pool=laila`, or with the option `application`: rows of that pool, as for
              `laila.connect` and nodes. With `?locks=advisory` instead: advisory locks, which end with a connection.
            - `kubernetes://NAMESPACE[?context=NAME][&kubeconfig=FILE]`, which uses one Lease object per lock.
        **options: `node` is this node's name in messages about the holder. The servers also accept `ttl` (seconds
            until a dead holder's lock is released, 10 by default), `timeout` (seconds per request, 5 by default) and
            `prefix` (prepended to every lock name). These three can be given in the URL too, as in `?ttl=5s`.

    Raises:
        BadConfig: The scheme or an option is unknown, or the address is mangled or ambiguous.
        LockUnavailable: The directory's volume is not mounted. Servers are not contacted until first use.
        UnsafeVolume: Locks on the directory's volume are not known to exclude other nodes.
    """
    scheme = url.partition(":")[0] if lock_directory(url) is None else "flock"
    if is_embedded(url):
        scheme = "laila"  # the same locks as those of a connection
    if scheme not in _SCHEMES:
        known = ", ".join(f"{s}:" for s in _SCHEMES)
        raise BadConfig(
            f"there is no lock service for the scheme {scheme!r}; "
            f"use a directory, or a URL that begins with one of {known}"
        )
    module, name = _SCHEMES[scheme]
    if server_kind(url) == "postgres" and not is_advisory(url):
        module, name = _SCHEMES["laila"]
    open_service: Callable[..., LockService] = getattr(import_module(f".{module}", __name__), name)
    try:
        service = open_service(url.removeprefix("flock:"), **options)
    except TypeError as error:
        raise BadConfig(
            f"the {scheme} lock service cannot be opened with {sorted(options)}: {error}"
        ) from error
    release_at_exit(service)
    return service


_SCHEMES = {
    "flock": ("flock", "FlockService"),
    **dict.fromkeys(("redis", "rediss", "unix"), ("redis_lock", "RedisService")),
    **dict.fromkeys(("etcd", "etcds"), ("etcd_lock", "EtcdService")),
    **dict.fromkeys(("postgresql", "postgres"), ("postgres_lock", "PostgresService")),
    **dict.fromkeys(("laila", "s3"), ("table_lock", "connect_table")),
    "kubernetes": ("kubernetes_lock", "KubernetesService"),
}
"""The module and the class for each kind of address; they are imported when they are needed."""
__getattr__ = lazy_names(__name__, {".flock": "FlockService"})


def __dir__() -> list[str]:
    return __all__
