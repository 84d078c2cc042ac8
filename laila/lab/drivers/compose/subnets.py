"""The fixed subnets of a compose project, and the fixed addresses in them."""

from __future__ import annotations

import ipaddress
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from laila.lab.drivers.compose.file import Table

_IPV4_ADDRESS = re.compile(r"\d{1,3}(?:\.\d{1,3}){3}")


def parse(pools: Sequence[Mapping[str, str]] | None, key: str) -> list[Any]:
    """Return the subnets of a network's address pools. Compose reports those that are invalid."""
    with suppress(ValueError):
        return [ipaddress.ip_network(pool[key], strict=False) for pool in pools or () if pool.get(key)]
    return []


def fixed(network: Table | None) -> list[Any]:
    """Return the subnets that a compose file gives a network."""
    return parse(_pools(network), "subnet")


def is_movable(table: Table, network: str) -> bool:
    """Whether no setting of the project names an address in a network's fixed subnets."""
    own = fixed(table["networks"][network])
    settings = json.dumps([table["services"], table.get("configs")])
    for text in _IPV4_ADDRESS.findall(settings):
        with suppress(ValueError):
            if any(ipaddress.ip_address(text) in subnet for subnet in own):
                return False
    return all(subnet.version == 4 for subnet in own)


def contested_addresses(table: Table) -> Iterator[str]:
    """Describe the fixed addresses that another service gets if it starts first, as it may after a reboot.

    The engine then ignores `depends_on`, and gives each container the lowest free address of the network's range.
    """
    for key, network in (table.get("networks") or {}).items():
        members = {
            name: (service["networks"][key] or {}).get("ipv4_address")
            for name, service in table["services"].items()
            if key in (service.get("networks") or ())
        }
        rivals = [name for name, address in members.items() if not address]
        if not (rivals and fixed(network)):
            continue
        given_first = set(islice(_free_addresses(_pools(network)), len(rivals)))
        for name, address in members.items():
            if address in given_first:
                yield (
                    f"{name} has the fixed address {address}, which the engine gives to {rivals[0]} or another service "
                    f"if that starts first, as after a reboot; give the network {key} an `ip_range` without it"
                )


def _free_addresses(pools: Sequence[Table]) -> Iterator[str]:
    for pool in pools:
        (subnet,) = parse([pool], "subnet") or [None]
        if subnet is None or subnet.version != 4:
            continue
        (allowed,) = parse([pool], "ip_range") or [subnet]
        addresses = (str(one) for one in allowed if subnet.network_address < one < subnet.broadcast_address)
        reserved = {*(pool.get("aux_addresses") or {}).values(), pool.get("gateway") or next(addresses, "")}
        yield from (address for address in addresses if address not in reserved)


def _pools(network: Table | None) -> Sequence[Table]:
    return ((network or {}).get("ipam") or {}).get("config") or ()
