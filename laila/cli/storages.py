"""The argument that says where a store or agents keep their data."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from laila.errors import BadConfig

if TYPE_CHECKING:
    from laila.tables.opening import Storage

STORAGE_HELP = (
    "a shared directory, postgresql://…, s3://…, laila://HOST:PORT/POOL, or KIND:PLACE as in LAILA_POOLS, such as "
    "postgres:URL_FILE"
)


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
