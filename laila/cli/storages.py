"""The option `--store`, with which every command names the storage of artifacts and tasks."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from laila.cli.application_hints import application_hint
from laila.cli.command import Option, option, timeout_option
from laila.cli.identity import IDENTITY_OPTION, command_connection
from laila.errors import BadConfig, NotFound

if TYPE_CHECKING:
    from laila.connection.opening import Storage
    from laila.pools.base import Pool
    from laila.system.memory.scratch import Scratch
    from laila.trust.keyring import Secret

STORE_ENV = "LAILA_STORE"
LOCKS_ENV = "LAILA_LOCKS"
REPLICAS = "replicas:"
"""Says that directories are replicas, as in `--store replicas:/data/a`. Several directories are always replicas."""
STORAGE_HELP = (
    "a shared directory, an embedded store, postgresql://…, s3://…, laila://HOST:PORT,…/POOL[/APPLICATION], "
    "or KIND:PLACE as in LAILA_POOLS, such as postgres:URL_FILE; ?application=NAME may follow an embedded store, a "
    "server or a PLACE"
)
NODES_OPTIONS = (IDENTITY_OPTION, timeout_option(30.0, "time to wait for nodes that do not answer"))
"""What `connected_storage` needs, beside --secret-file."""
_LOCAL_KINDS = ("filesystem", "sqlite")


@contextlib.contextmanager
def values_on_disk() -> Iterator[Scratch]:
    """Keep large values out of this command's memory, which it may share with a node. It is also a decorator."""
    from laila.net.limits import memory
    from laila.system.memory.scratch import Scratch

    scratch = Scratch(max_in_memory=memory() // 4)
    with scratch.in_use():
        yield scratch


def store_option(text: str = STORAGE_HELP) -> Option:
    return option("--store WHERE", f"{text} (or {STORE_ENV})", action="append", default=[])


def named_stores(arguments: argparse.Namespace) -> list[str]:
    """Return the values of `--store`, or else that of its variable. Raises BadConfig if there is none."""
    stores: list[str] = arguments.store or [os.environ.get(STORE_ENV, "")]
    if not all(store.strip() for store in stores):
        raise BadConfig(f"no storage was specified; pass --store WHERE, or set {STORE_ENV}")
    return stores


def named_store(arguments: argparse.Namespace) -> str:
    """Return the only value of `--store`. Raises BadConfig."""
    store, *others = named_stores(arguments)
    if others:
        raise BadConfig("this command works on one storage; pass --store only once")
    return store


def locks_of(arguments: argparse.Namespace, storage: Storage) -> str | None:
    """Return `--locks`. Raises BadConfig if only the variable names a service, and this storage could use one.

    A directory does not record its lock service, and the variable may be meant for `laila lock` alone.
    """
    from laila.connection.opening import directory_of

    locks: str | None = arguments.locks
    if locks is None and os.environ.get(LOCKS_ENV) and directory_of(storage) is not None:
        raise BadConfig(
            f'{LOCKS_ENV} is set; pass --locks "${LOCKS_ENV}" if the programs of {storage} use that lock service, '
            f"and otherwise run this with `env -u {LOCKS_ENV}`"
        )
    return locks


def names_pool(text: str) -> bool:
    """Return whether an argument is meant as an address or as KIND:PLACE, rather than as a shared directory."""
    from laila.connection.embedded.address import is_embedded

    return (
        "://" in text
        or is_embedded(text)
        or (re.match(r"\w+:", text) is not None and not Path(text).is_dir())
    )


def application_in(store: str) -> str:
    """Return the application that an argument names, or "". Raises BadConfig."""
    from laila.connection.embedded.address import EmbeddedAddress, is_embedded
    from laila.connection.opening import split_application
    from laila.replication.addresses import DEFAULT_POOL, NodesAddress, is_node

    if is_node(store):
        return NodesAddress.parse(store, DEFAULT_POOL).application
    if is_embedded(store):
        return EmbeddedAddress.parse(store).application
    if names_pool(store) and "application=" in store:
        return split_application(store)[1]
    return ""


@contextlib.contextmanager
def open_storage(text: str, *, create: bool = False) -> Iterator[Storage]:
    """Yield the pool that an argument names. A directory and the address of nodes stay as they are.

    Without `create`, the path of a local pool must exist. Raises BadConfig, and the errors of the pool.
    """
    if not names_pool(text) or text.startswith("laila://"):
        yield text
        return
    with _open_pool(text, create=create) as pool:
        yield pool


@contextlib.contextmanager
def connected_storage(arguments: argparse.Namespace, text: str) -> Iterator[Storage]:
    """Yield what `open_storage` does, but for nodes a connection with the command's credential and key."""
    from laila.connection.embedded.address import is_embedded

    is_connected = text.startswith("laila://") or is_embedded(text)
    with command_connection(arguments, text) if is_connected else open_storage(text) as storage:
        yield storage


def require_store(storage: Storage, secret: Secret | None = None) -> None:
    """Raise NotFound unless a program has used this storage. It changes nothing there."""
    from laila.agents.on_pool import CONTENT_SPACES
    from laila.connection.opening import directory_of, open_table
    from laila.stores.shared.store_directory import has_store
    from laila.trust.keyring import cluster_keyring

    if (path := directory_of(storage)) is not None:
        if not has_store(path):
            raise no_store(str(path))
        return
    with open_table(storage, cluster_keyring(secret), create=False) as table:
        if not table.is_in_use(CONTENT_SPACES):
            raise NotFound(application_hint(table).explain(no_store(table.location).message))


def no_store(location: str) -> NotFound:
    return NotFound(f"there is no store at {location}; name the one that your programs use")


def _open_pool(text: str, *, create: bool) -> Pool:
    from laila.connection.embedded.address import is_embedded
    from laila.connection.opening import open_pool, split_application

    if is_embedded(text):
        return open_pool(text)
    address, application = split_application(text) if "application=" in text else (text, "")
    pool = _open_whole_pool(address, create=create)
    return pool.only_application(application) if application else pool


def _open_whole_pool(text: str, *, create: bool) -> Pool:
    from laila.connection.opening import open_pool
    from laila.node import pools  # `laila secret new` must start quickly
    from laila.pools.schemes import SERVER_KINDS, server_kind

    kind, _, place = text.partition(":")
    if server_kind(text) == "redis":
        config = pools.PoolConfig("store", "redis", url=text)
    elif place.startswith("//"):
        return open_pool(text)
    elif kind in _LOCAL_KINDS and "," in place and Path(place).exists():  # LAILA_POOLS would split it
        config = pools.PoolConfig("store", kind, Path(place))
    else:
        is_mistyped_address = kind in SERVER_KINDS and "@" in place and "://" not in text
        if is_mistyped_address or kind not in (*_LOCAL_KINDS, *SERVER_KINDS) or "," in place:
            raise BadConfig(f"this is not one persistent pool; specify {STORAGE_HELP}")
        (config,) = pools.pools(f"store={text}", Path())
    if config.path and not create and _is_blank(config.path):  # opening it would make it a pool
        raise no_store(text)
    if config.kind == "redis" and config.url and (password := os.environ.get("REDISCLI_AUTH")):
        from laila.pools import RedisPool
        from laila.servers.server_address import with_options

        return RedisPool(with_options(config.url, {"password": password}))
    return pools.open_pool(config)


def _is_blank(path: Path) -> bool:
    from laila.system.files.durable_files import reported

    with reported(f"read {path}"):
        if path.is_dir():
            return not any(path.iterdir())
        return not path.exists() or path.stat().st_size == 0
