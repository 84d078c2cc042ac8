"""Client programs by name: `laila lab subject NAME` runs one beside a node."""

from __future__ import annotations

from importlib import import_module

from laila.errors import BadConfig
from laila.selfcheck.clients.base import ClientBase

MODULES = {
    "memory": "node",
    "replicas": "replicas",
    "shared": "volume",
    "locks": "volume",
    "agents": "volume",
    "files": "files",
}


def kind(name: str) -> type[ClientBase]:
    """The class of a client program. Imports only its own module. Raises BadConfig, which lists the known names."""
    if name not in MODULES:
        raise BadConfig(f"unknown subject {name!r}; there are {', '.join(MODULES)}")
    found: type[ClientBase] = getattr(
        import_module(f"laila.selfcheck.clients.{MODULES[name]}"), name.capitalize()
    )
    return found
