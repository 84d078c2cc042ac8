"""The option `--store`, with which every command names the storage of artifacts and tasks."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from laila.cli.command import Option, option
from laila.errors import BadConfig

if TYPE_CHECKING:
    from laila.tables.opening import Storage

STORE_ENV = "LAILA_STORE"
STORAGE_HELP = (
    "a shared directory, postgresql://…, s3://…, laila://HOST:PORT,…/POOL[/APPLICATION], or KIND:PLACE as in "
    "LAILA_POOLS, such as postgres:URL_FILE"
)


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


def names_pool(text: str) -> bool:
    """Return whether an argument is meant as an address or as KIND:PLACE, rather than as a directory."""
    return "://" in text or (re.match(r"\w+:", text) is not None and not Path(text).is_dir())


@contextlib.contextmanager
def open_storage(text: str, *, create: bool = False) -> Iterator[Storage]:
    """Yield the pool that an argument names. A directory and the address of nodes stay as they are.

    Without `create`, the path of a local pool must exist. Raises BadConfig, and the errors of the pool.
    """
    if not names_pool(text) or text.startswith("laila://"):
        yield text
        return
    from laila.node import pools  # `laila secret new` must start quickly
    from laila.tables.opening import open_pool

    kind, _, place = text.partition(":")
    if place.startswith("//") and kind != "redis":
        pool = open_pool(text)
    else:
        is_mistyped_address = kind in pools.SERVED_KINDS and "@" in place and "://" not in text
        if is_mistyped_address or kind not in ("filesystem", "sqlite", *pools.SERVED_KINDS) or "," in place:
            raise BadConfig(f"this is not one persistent pool; specify {STORAGE_HELP}")
        (config,) = pools.pools(f"store={text}", Path())
        if config.path and not (create or config.path.exists()):
            raise BadConfig(f"there is no pool at {config.path}; check the path")
        pool = pools.open_pool(config)
    with pool:
        yield pool
