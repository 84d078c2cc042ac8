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

from laila.connection.embedded.address import EmbeddedAddress, is_embedded, is_plainly_a_path
from laila.connection.embedded.clock import ExactClock, clock_in
from laila.connection.embedded.directory import StoreDirectory, no_store
from laila.connection.retries import MAX_OUTAGE
from laila.errors import BadConfig
from laila.pools.schemes import DURABLE_SERVER_KINDS, open_server_pool, server_kind
from laila.servers.server_address import split
from laila.system.call_log import CallLog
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

    _embedded: EmbeddedAddress | None
    _keyring: Keyring | None
    _identity: Identity | None
    _call_log: CallLog | None

    @abstractmethod
    def _table(self, *, create: bool) -> RetryingTable:
        """Return a table that has contacted no server yet, and whose `close` leaves the connection open."""

    @abstractmethod
    def _table_opener(self) -> Callable[[], RetryingTable]:
        """Return what `table_opener` does."""


def secret_for(storage: Storage, secret: Secret | None) -> Keyring | None:
    """Return the keyring of a store or an agent: the one that it was given, or that of its connection.

    An embedded store has its own, so a program that is configured for a cluster can use one as it is.
    """
    if (keyring := embedded_keyring(storage)) is not None:
        return keyring
    if secret is None and isinstance(storage, TableSource):
        return storage._keyring
    return cluster_keyring(secret)


def embedded_keyring(storage: Storage) -> Keyring | None:
    """Return the secret of an embedded store, or None for any other storage. Raises StorageError and BadConfig."""
    if isinstance(storage, TableSource):
        return None if storage._embedded is None else storage._keyring
    directory = _embedded_directory(storage)
    return None if directory is None else directory.open(MAX_OUTAGE)


def _embedded_directory(storage: str | os.PathLike[str] | Pool) -> StoreDirectory | None:
    address = storage if isinstance(storage, str | os.PathLike) else _checked(storage).place
    return StoreDirectory(EmbeddedAddress.parse(address).root) if is_embedded(address) else None


def identity_for(storage: Storage) -> Identity | None:
    """Return the key with which the stores and agents of a connection sign by default, if it has one."""
    return storage._identity if isinstance(storage, TableSource) else None


def call_log_of(storage: Storage) -> CallLog | None:
    """Return the log for the calls of a connection's stores. Other storage has none."""
    return storage._call_log if isinstance(storage, TableSource) else None


def split_application(address: str) -> tuple[str, str]:
    """Return the address of a server without its option `application`, and that option. Raises BadConfig."""
    options, whole = split("a pool", address, ("application",), {})
    if "application" not in options:
        return address, ""
    return whole, check_application_name(options["application"])


def is_store_address(text: str) -> bool:
    """Return whether this is an address that `laila.connect` takes: of nodes, PostgreSQL, S3 or an embedded store."""
    return text.startswith("laila://") or server_kind(text) in DURABLE_SERVER_KINDS or is_embedded(text)


def directory_of(storage: Storage, locks: object = None) -> Path | None:
    """Return `storage` if it is the path of a shared directory, or else None. Then `locks` raise BadConfig."""
    is_path = isinstance(storage, os.PathLike) or (isinstance(storage, str) and not _SCHEME.match(storage))
    if is_path and not is_embedded(storage):
        assert isinstance(storage, str | os.PathLike)
        if is_plainly_a_path(storage) and "?application=" in os.fsdecode(storage):
            raise BadConfig(str(no_store(EmbeddedAddress.parse(storage).root)))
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
        storage: A pool, the address of a server or of an embedded store, or
            `laila://HOST:PORT[,HOST:PORT…]/POOL[/APPLICATION]`.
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
                opened.enter_context(open_pool(os.fspath(storage), beside))
                if isinstance(storage, str | os.PathLike)
                else _checked(storage)
            ).table
            info = None if lazily else _info(table, create=create)
        retrying = RetryingTable(
            table, info, opened.pop_all().close, clock, create=create, is_detached=beside is not None
        )
        return with_store_clock(retrying, storage)


def with_store_clock(table: RetryingTable, storage: str | os.PathLike[str] | Pool) -> RetryingTable:
    """Let a table of an embedded store follow that store's clock at once. It would ask a server only now and then."""
    if (directory := _embedded_directory(storage)) is not None:
        table.clock = ExactClock(clock_in(directory.clock))
    return table


def _info(table: Table, *, create: bool) -> TableInfo:
    return table.info() if create else table.stored_info()


def table_opener(storage: Storage, secret: Secret | None) -> Callable[[], RetryingTable] | None:
    """Return a picklable function that opens the same table in another process, or None if no other can."""
    if isinstance(storage, str | os.PathLike):
        if is_embedded(storage):  # the other process may have another working directory
            return partial(open_table, EmbeddedAddress.parse(storage).place)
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
    """Return the pool at the address of a server or an embedded store, which may have the option `application`.

    `beside` is an open pool of the same address, whose store this one stays with. Raises BadConfig.
    """
    if is_embedded(address):
        from laila.connection.embedded.pool import open_embedded

        return open_embedded(EmbeddedAddress.parse(address))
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
