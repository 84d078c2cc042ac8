"""Opens the table of a pool, or of its address."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from laila.errors import BadConfig
from laila.system.clock import SYSTEM, Clock
from laila.system.files.paths import local_path
from laila.system.keyring import Secret

if TYPE_CHECKING:
    from laila.peering.policy import Policy
    from laila.pools.base import Pool
    from laila.pools.table import Table, TableInfo
    from laila.tables.retrying_table import RetryingTable

Storage: TypeAlias = "str | os.PathLike[str] | Pool"
"""A directory, a pool, or the address of a pool."""
_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")
_CHOICES = (
    "a directory, a pool, postgresql://USER@HOST/DATABASE, s3://BUCKET/PREFIX or laila://HOST:PORT/POOL"
)


def directory_of(storage: Storage, locks: object = None) -> Path | None:
    """Return `storage` if it is a path, and None if it is a pool or an address, for which `locks` raise BadConfig."""
    if isinstance(storage, os.PathLike) or (isinstance(storage, str) and not _SCHEME.match(storage)):
        return local_path(storage, "the shared directory (an address must be a string)")
    if locks is not None:
        raise BadConfig("a pool needs no lock service, because its writes are conditional; leave out `locks`")
    return None


def open_table(
    storage: Storage,
    secret: Secret | None = None,
    policy: Policy | None = None,
    *,
    lazily: bool = False,
    create: bool = True,
    clock: Clock = SYSTEM,
) -> RetryingTable:
    """Connect to the table of a pool or an address. Closing it leaves a pool of the caller open.

    Args:
        storage: A pool, the address of a server, or `laila://HOST:PORT[,HOST:PORT…]/POOL[/APPLICATION]`.
        secret: Authenticates connections to nodes.
        policy: The policy that connects to nodes. Defaults to the active one.
        lazily: Contact no server yet. The first call then raises what this would.
        create: Give a new table its id. A program that only reads passes False.
        clock: Times the retries during an outage.

    Raises:
        BadConfig: The address cannot be served. The message has no password.
        StorageError: The server does not answer, or has no safe conditional writes.
        LinkError: No node answers.
    """
    from laila.tables.retrying_table import RetryingTable  # a store on a directory needs no pools

    with contextlib.ExitStack() as opened:
        if isinstance(storage, str) and storage.startswith("laila://"):
            from laila.replication.addresses import DEFAULT_POOL, NodesAddress
            from laila.tables.application_table import table_of
            from laila.tables.node_table import NodeTable

            address = NodesAddress.parse(storage, DEFAULT_POOL)
            nodes = table_of(opened.enter_context(NodeTable(address, secret, policy)), address.application)
            # Nodes may start together with their applications.
            info = None if lazily else _info(RetryingTable(nodes, clock=clock), create=create)
            return RetryingTable(nodes, info, opened.pop_all().close, clock)
        pool = opened.enter_context(open_pool(storage)) if isinstance(storage, str) else _checked(storage)
        table = pool.table
        info = None if lazily else _info(table, create=create)
        return RetryingTable(table, info, opened.pop_all().close, clock)


def _info(table: Table, *, create: bool) -> TableInfo:
    return table.info() if create else table.stored_info()


def table_opener(storage: Storage, secret: Secret | None) -> Callable[[], RetryingTable] | None:
    """Return a picklable function that opens the same table in another process, or None if no other can."""
    if isinstance(storage, str):
        return partial(open_table, storage, secret)
    opener = _checked(storage).opener
    return None if opener is None else partial(_table_of_new_pool, opener)


def _table_of_new_pool(opener: Callable[[], Pool]) -> RetryingTable:
    from laila.tables.retrying_table import RetryingTable

    pool = opener()
    return RetryingTable(pool.table, on_close=pool.close)


def open_pool(address: str) -> Pool:
    """Return the pool at the address of a server. Raises BadConfig."""
    from laila import pools

    scheme = address.partition("://")[0] if _SCHEME.match(address) else ""
    if scheme in ("postgresql", "postgres"):
        return pools.PostgresPool(address)
    if scheme == "s3":
        return pools.S3Pool(address)
    raise BadConfig(f"artifacts and agents cannot be kept at {scheme}://…; use {_CHOICES}")


def _checked(pool: object) -> Pool:
    from laila.pools.base import Pool

    if not isinstance(pool, Pool):
        raise BadConfig(f"expected {_CHOICES}, not {type(pool).__name__}")
    return pool
