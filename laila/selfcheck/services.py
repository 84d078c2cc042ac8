"""Recognize laila nodes among the services of a compose project, or among containers, before any of them is asked."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

_RUNS_NODE = re.compile(r"(^|[\s/;&])laila(\.cli\.main)?\s+node(\s|$)")
_NODE_VARIABLES = ("LAILA_PEERS", "LAILA_CONFIG", "LAILA_ADVERTISE")
"""Variables that only a node has. An application has a name and a secret too, and may copy the nodes' common ones."""


def node_services(services: Mapping[str, Any]) -> dict[str, Any]:
    """Return the services that are nodes. One that the others dial is meant to be a node, whatever it runs."""
    dialed = {
        peer.strip().rpartition(":")[0]
        for service in filter(is_node, services.values())
        for peer in (service["environment"].get("LAILA_PEERS") or "").split(",")
    }
    return {name: service for name, service in services.items() if name in dialed or is_node(service)}


def is_node(service: Mapping[str, Any]) -> bool:
    """Whether a service runs `laila node`, judging by its command, image, variables and secrets."""
    entrypoint = service.get("entrypoint") or []
    command = service.get("command") or []
    if _RUNS_NODE.search(" ".join([*entrypoint, *command])):
        return True
    if any(secret["source"].endswith("_credential") for secret in service.get("secrets", ())):
        return False  # a node needs the secret itself
    has_settings = any(service["environment"].get(name) for name in _NODE_VARIABLES)
    if entrypoint:  # it may be a script that starts the node
        return has_settings
    has_image = "laila-node" in service.get("image", "")
    if not command:
        return has_settings or (has_image and "LAILA_NAME" in service["environment"])
    # `node server.js` is Node.js.
    has_only_flags = all(word.startswith("--") for word in command[1:2])
    return command[0] == "node" and has_only_flags and (has_settings or has_image or "--config" in command)
