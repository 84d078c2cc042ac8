"""Opens the table of a pool, or of its address."""

from __future__ import annotations

import contextlib
import os
import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from laila.errors import BadConfig
from laila.pools.schemes import DURABLE_SERVER_KINDS, open_server_pool, server_kind
from laila.servers.server_address import split
from laila.system.files.paths import local_path
from laila.system.name_rules import check_application_name
from laila.system.runtime.clock import SYSTEM, Clock
from laila.trust.keyring import Keyring, Secret, cluster_keyring

if TYPE_CHECKING:
    from laila.connection.retrying_table import RetryingTable
    from laila.coordination.table import Table, TableInfo
    from laila.net.owners import NetworkOwner
    from laila.pools.base import Pool
    from laila.trust.identity import Identity

type Storage = str | os.PathLike[str] | Pool | TableSource
"""A directory, a pool, the address of a pool, or a connection to one."""
_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")
_CHOICES = (
    "a directory, a pool, postgresql://USER@HOST/DATABASE, s3://BUCKET/PREFIX or laila://HOST:PORT/POOL"
)


class TableSource(ABC):
    """What stores and agents need of a connection (laila/client.py), which lends them its links."""

    _keyring: Keyring | None
    _identity: Identity | None

    @abstractmethod
    def _table(self, *, create: bool) -> RetryingTable:
        """Return a table that has contacted no server yet, and whose `close` leaves the connection open."""

    @abstractmethod
    def _table_opener(self) -> Callable[[], RetryingTable]:
        """Return what `table_opener` does."""


def secret_for(storage: Storage, secret: Secret | None) -> Keyring | None:
    """Return the keyring of a store or an agent: the one that it was given, or that of its connection."""
    if secret is None and isinstance(storage, TableSource):
        return storage._keyring
    return cluster_keyring(secret)


def identity_for(storage: Storage) -> Identity | None:
    """Return the key with which the stores and agents of a connection sign by default, if it has one."""
    return storage._identity if isinstance(storage, TableSource) else None


def split_application(address: str) -> tuple[str, str]:
    """Return the address of a server without its option `application`, and that option. Raises BadConfig."""
    options, whole = split("a pool", address, ("application",), {})
    if "application" not in options:
        return address, ""
    return whole, check_application_name(options["application"])


def is_store_address(text: str) -> bool:
    """Return whether this is an address that `laila.connect` takes: of nodes, PostgreSQL or S3."""
    return text.startswith("laila://") or server_kind(text) in DURABLE_SERVER_KINDS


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
    policy: NetworkOwner | None = None,
    *,
    lazily: bool = False,
    create: bool = True,
    clock: Clock = SYSTEM,
    beside: Pool | None = None,
) -> RetryingTable:
    """Connect to the table of a pool or an address. Closing it leaves a pool of the caller open.

    Args:
        storage: A pool, the address of a server, or `laila://HOST:PORT[,HOST:PORT…]/POOL[/APPLICATION]`.
        secret: Authenticates connections to nodes.
        policy: The policy that connects to nodes. Defaults to the active one.
        lazily: Contact no server yet. The first call then raises what this would.
        create: Give a new table its id. A program that only reads passes False.
        clock: Times the retries during an outage.
        beside: The pool of a connection, as for `open_pool`.

    Raises:
        BadConfig: The address cannot be served. The message has no password.
        StorageError: The server does not answer, or has no safe conditional writes.
        LinkError: No node answers.
    """
    from laila.connection.retrying_table import RetryingTable  # a store on a directory needs no pools

    if isinstance(storage, TableSource):
        return storage._table(create=create)
    with contextlib.ExitStack() as opened:
        if isinstance(storage, str) and storage.startswith("laila://"):
            from laila.connection.node_table import NodeTable
            from laila.coordination.application_table import table_of
            from laila.replication.addresses import DEFAULT_POOL, NodesAddress

            address = NodesAddress.parse(storage, DEFAULT_POOL)
            table = table_of(
                opened.enter_context(NodeTable.open(address, secret, policy)), address.application
            )
            # Nodes may start together with their applications.
            info = None if lazily else _info(RetryingTable(table, clock=clock), create=create)
        else:
            table = (
                opened.enter_context(open_pool(storage, beside))
                if isinstance(storage, str)
                else _checked(storage)
            ).table
            info = None if lazily else _info(table, create=create)
        return RetryingTable(
            table, info, opened.pop_all().close, clock, create=create, is_detached=beside is not None
        )


def _info(table: Table, *, create: bool) -> TableInfo:
    return table.info() if create else table.stored_info()


def table_opener(storage: Storage, secret: Secret | None) -> Callable[[], RetryingTable] | None:
    """Return a picklable function that opens the same table in another process, or None if no other can."""
    if isinstance(storage, str):
        return partial(open_table, storage, secret)
    if isinstance(storage, TableSource):
        return storage._table_opener()
    opener = _checked(storage).opener
    return None if opener is None else partial(_table_of_new_pool, opener)


def _table_of_new_pool(opener: Callable[[], Pool]) -> RetryingTable:
    from laila.connection.retrying_table import RetryingTable

    pool = opener()
    return RetryingTable(pool.table, on_close=pool.close)


def open_pool(address: str, beside: Pool | None = None) -> Pool:
    """Return the pool at the address of a server, which may have the option `application`. Raises BadConfig.

    `beside` is an open pool of the same address, whose store this one stays with.
    """
    kind = server_kind(address)
    if kind is None or kind not in DURABLE_SERVER_KINDS:
        scheme = address.partition("://")[0] if _SCHEME.match(address) else ""
        raise BadConfig(f"artifacts and agents cannot be kept at {scheme}://…; use {_CHOICES}")
    return open_server_pool(kind, *split_application(address), beside)


def _checked(pool: object) -> Pool:
    from laila.pools.base import Pool

    if not isinstance(pool, Pool):
        raise BadConfig(f"expected {_CHOICES}, not {type(pool).__name__}")
    return pool
