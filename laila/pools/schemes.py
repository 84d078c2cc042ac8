"""Chooses the backend for the address of a server. Nodes, commands and `laila.connect` all ask here."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from laila.pools.base import Pool

_KINDS = {
    "postgres": "postgres",
    "postgresql": "postgres",
    "redis": "redis",
    "rediss": "redis",
    "unix": "redis",
    "s3": "s3",
}
SERVER_KINDS = ("redis", "postgres", "s3")
DURABLE_SERVER_KINDS = ("postgres", "s3")
"""The servers that keep every acknowledged write, which artifacts, tasks and locks rely on."""


def server_kind(address: str) -> str | None:
    """Return the kind of pool that the scheme of an address selects, such as "postgres", or None."""
    scheme, separator, _ = address.partition("://")
    return _KINDS.get(scheme) if separator else None


def open_server_pool(kind: str, address: str, application: str = "", beside: Pool | None = None) -> Pool:
    """Open a pool of one of the `SERVER_KINDS`, or an application in it.

    With `beside`, an open pool of the same address, it stays with the store of that one. Raises BadConfig, and the
    errors of the pool.
    """
    from laila import pools  # it imports only the backend that is used
    from laila.pools.backends.server import ServerBackend

    pool: pools.RedisPool | pools.PostgresPool | pools.S3Pool
    if kind == "redis":
        pool = pools.RedisPool(address)
    elif kind == "postgres":
        pool = pools.PostgresPool(address)
    else:
        pool = pools.S3Pool(address)
    if beside is None:
        pool.backend.binding.application = application
    else:
        assert isinstance(beside.backend.whole, ServerBackend)
        pool.backend.binding = beside.backend.whole.binding
    return pool.only_application(application) if application else pool
