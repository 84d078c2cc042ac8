"""The objects that lead a pod to the machine on which it runs. A NetworkPolicy always lets that traffic pass."""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Collection, Iterator, Sequence

from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.lab.drivers.kubernetes.egress_policies import ways_out
from laila.lab.drivers.kubernetes.manifests import Object, nested
from laila.lab.topology.destinations import Destination

_UNBLOCKED = "from which no NetworkPolicy keeps its own pods"
_WORD = re.compile(r"(?<=\[)[0-9a-f:]+(?=\])|[\w.-]+")
"""An IPv6 address as it stands before a port, or else a name or an IPv4 address."""


def machine_addresses(cluster: Cluster) -> set[str] | None:
    """Return the addresses and the qualified names of the machines, or None if the user may not list them."""
    if cluster.denied([("list", "", "nodes")]):
        return None
    machines = cluster.request("list its machines", cluster.core.list_node).items
    addresses = {one.address.lower() for machine in machines for one in machine.status.addresses or ()}
    return {address for address in addresses if "." in address or ":" in address}


def find(
    objects: Sequence[Object], machines: Collection[str] | None, reachable: Sequence[Destination]
) -> dict[str, str]:
    """Describe each object that gives its pods the address of a machine, by its `ways_out.name_of`."""
    found = {}
    for resource in objects:
        if way := next(_ways(resource, machines, reachable), ""):
            found[ways_out.name_of(resource)] = way
    return found


def _ways(
    resource: Object, machines: Collection[str] | None, reachable: Sequence[Destination]
) -> Iterator[str]:
    if any(str(field["fieldPath"]).startswith("status.hostIP") for field in nested(resource, "fieldPath")):
        yield f"reads `status.hostIP`, the address of a machine {_UNBLOCKED}"
    named = {one.host.lower() for one in reachable}
    for host in _hosts_in(resource):
        if host in named or any(one.includes(Destination(host)) for one in reachable):
            continue
        if machines is None and _is_private_address(host):
            yield f"names {host}, which may be a machine {_UNBLOCKED} (you may not list `nodes`)"
        elif machines is not None and host in machines:
            yield f"names {host}, a machine {_UNBLOCKED}"


def _hosts_in(resource: Object) -> Iterator[str]:
    texts = [text for text, _ in ways_out.settings([resource])]
    texts += [str(spec["externalName"]) for spec in nested(resource, "externalName")]
    for text in texts:
        yield from _WORD.findall(text.lower())
    yield from (str(alias["ip"]).lower() for alias in nested(resource, "ip"))  # `hostAliases` and Endpoints
    if resource["kind"] == "EndpointSlice":
        yield from (str(address) for one in nested(resource, "addresses") for address in one["addresses"])


def _is_private_address(word: str) -> bool:
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(word)
        return address.is_private and not (address.is_loopback or address.is_unspecified)
    return False
