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


def open_server_pool(kind: str, address: str) -> Pool:
    """Open a pool of one of the `SERVER_KINDS`. Raises BadConfig, and the errors of the pool."""
    from laila import pools  # it imports only the backend that is used

    if kind == "redis":
        return pools.RedisPool(address)
    if kind == "postgres":
        return pools.PostgresPool(address)
    return pools.S3Pool(address)
