"""The name servers that a copy's bridges must reach, so that the engine's resolver still answers its services.

Usually there are none. A real one may also take updates of a real zone, so it passes only where it is needed.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Any

from laila.lab.drivers.compose.egress.rules import NameServer
from laila.lab.drivers.docker import podman

_ASKS_FROM_HOST = (1, 48)
"""The API of Docker 28, whose resolver asks the host's name servers from the host's network, not the container's."""
_SET_IN_ENGINE = "# Overrides: [nameservers"
"""Marks the servers of the engine's setting `dns`, which every version asks from the container's network."""


def needed(client: Any, resolver: str) -> list[NameServer]:
    """Return the servers for this engine, given the `resolv.conf` of a container in the host's network."""
    addresses = re.findall(r"(?m)^nameserver\s+([0-9a-fA-F.:]+)", resolver)
    servers = [NameServer(ipaddress.ip_network(address)) for address in addresses]
    if podman.version(client):  # its resolver listens on each bridge
        return [NameServer(None), *servers]
    version = tuple(map(int, client.api.api_version.split(".")))
    if version < _ASKS_FROM_HOST or _SET_IN_ENGINE in resolver:
        return servers
    return []
