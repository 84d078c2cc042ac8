"""The other members of a directory's store, recorded outside that directory.

A blank replica cannot tell a first start from a lost disk, and a program that lists only it would create a second
store. This record, in the cache of the user or the node, says whom to ask first. Errors in keeping it are ignored.
"""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path

from laila.errors import LailaError
from laila.system.files.durable_files import cache_home, private_directory, replace_durably
from laila.system.runtime.interrupts import ignoring

_RECORDS = "members"


def record_of(root: Path, advertised: str) -> Path:
    """Return the file with a directory's former members. Raises BadConfig.

    A node that advertises another address is not the former member, and gets another file.
    """
    digest = hashlib.sha256(os.fsencode(f"{root}\0{advertised}")).hexdigest()[:32]
    return cache_home() / _RECORDS / digest


def read(root: Path, advertised: str) -> list[str]:
    with ignoring(LailaError, OSError, ValueError, TypeError):
        return [str(address) for address in json.loads(record_of(root, advertised).read_bytes())]
    return []


def write(root: Path, advertised: str, addresses: list[str]) -> None:
    if read(root, advertised) != addresses:
        with ignoring(LailaError, OSError):
            private_directory(cache_home(), _RECORDS)
            replace_durably(record_of(root, advertised), json.dumps(addresses).encode(), 0o600)
