"""laila's client programs by kind. The hidden command `laila lab client KIND` runs one on a node."""

from __future__ import annotations

from importlib import import_module

from laila.errors import BadConfig
from laila.promises.clients.base import ClientBase

KINDS = {
    "node": "node.NodeClient",
    "application": "node.ApplicationClient",
    "cluster": "cluster.ClusterClient",
    "memory": "node.MemoryClient",
    "replicas": "replicas.ReplicasClient",
    "members": "replicas.MembersClient",
    "shared": "volume.SharedClient",
    "locks": "volume.LocksClient",
    "node-locks": "cluster.NodeLocksClient",
    "agents": "volume.AgentsClient",
    "entries": "replicas.EntriesClient",
    "lists": "lists.ListsClient",
    "files": "files.FilesClient",
}


def kind(name: str) -> type[ClientBase]:
    """Return the class of a client program, importing only its own module. Raises BadConfig for an unknown kind."""
    if name not in KINDS:
        raise BadConfig(f"unknown kind of client {name!r}; choose from {', '.join(KINDS)}")
    module, _, class_name = KINDS[name].partition(".")
    client_class: type[ClientBase] = getattr(import_module(f"{__name__}.{module}"), class_name)
    return client_class
