"""The address of an embedded store: a path, which options may follow, as in `./data?application=shop`."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qsl

from laila.connection.embedded.directory import has_store, no_store
from laila.errors import BadConfig
from laila.servers.server_address import with_application
from laila.system.files.durable_files import reported
from laila.system.files.paths import local_path
from laila.system.name_rules import check_application_name

_OPTIONS = ("application", "ttl", "timeout", "prefix")
_QUERY = re.compile(r"\?([^?/=]*(?:=[^?]*)?)\Z")


@dataclass(frozen=True, slots=True)
class EmbeddedAddress:
    """An absolute directory, and the application in it or "". `query` has all options as they were written."""

    root: Path
    application: str = ""
    query: str = ""

    @classmethod
    def parse(cls, address: str | os.PathLike[str]) -> EmbeddedAddress:
        """Raises BadConfig for a path that looks mangled, and for an unknown option."""
        path, query = _split(address)
        options = parse_qsl(query, keep_blank_values=True)
        names = [name for name, _ in options]
        if not set(names) <= set(_OPTIONS) or len(set(names)) < len(names):
            raise BadConfig(f"the options of an embedded store are {', '.join(_OPTIONS)}, each at most once")
        application = dict(options).get("application")
        if application is not None:
            check_application_name(application)
        with reported("find the directory of the embedded store"):
            root = local_path(path, "the directory of an embedded store").resolve()
        local_path(root, "the absolute path of the embedded store")  # other processes are given that one
        return cls(root, application or "", query)

    @property
    def place(self) -> str:
        """The address without the options of locks."""
        return with_application(str(self.root), self.application) if self.application else str(self.root)

    def __str__(self) -> str:
        return f"{self.root}?{self.query}" if self.query else str(self.root)


def is_embedded(address: object) -> bool:
    """Return whether this is the address of an embedded store that exists."""
    if not isinstance(address, str | os.PathLike):
        return False
    path = _split(address)[0]
    return bool(path) and "://" not in path and has_store(Path(path))


def is_plainly_a_path(address: object) -> bool:
    """Return whether an address can only be meant as a directory. `localhost/cluster` may lack its scheme."""
    if isinstance(address, str):
        return address.startswith(("/", "./", "../", "~")) and not address.startswith("//")
    return isinstance(address, os.PathLike)


def require_existing(address: str) -> None:
    """Raise NotFound if `laila.connect` would create an embedded store at this address."""
    if is_plainly_a_path(address) and not is_embedded(address):
        raise no_store(EmbeddedAddress.parse(address).root)


def _split(address: str | os.PathLike[str]) -> tuple[str, str]:
    text = os.fsdecode(address)
    query = _QUERY.search(text)
    if query is None:
        return text, ""
    return text[: query.start()], query[1]
