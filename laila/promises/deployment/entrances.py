"""The addresses that the lab's application dials: those that the deployment's own applications are given."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from laila.errors import BadConfig
from laila.lab.drivers.deployment import Application, Deployment, Entrance
from laila.promises.inventory import Inventory
from laila.promises.services import given_addresses
from laila.replication.addresses import SCHEME, NodesAddress
from laila.system.host_port import split_address


def entrances_of(
    deployment: Deployment, applications: Sequence[Application], nodes: Mapping[str, Inventory]
) -> tuple[Entrance, ...]:
    """Return an entrance for each application that has an address of the nodes, or else those that they offer."""
    ports = {node: inventory.ports["peers"] for node, inventory in nodes.items()}
    served = {name for inventory in nodes.values() for name in (*inventory.pools, *inventory.replicas)}
    if not any(
        node.replicas or any(pool.is_shared for pool in node.pools.values()) for node in nodes.values()
    ):
        served = set()  # the verdicts on the promises say that the nodes share nothing
    entrances = []
    for application in applications:
        addresses: dict[str, str] = {}
        problems = []
        for variable, value in given_addresses(application):
            title = f"{variable} of {application.title}"
            try:
                _require_one_pool(value, nodes)
                addresses |= {
                    one: f"{one} ({title})" for one in _nodes_in(value, served) if one not in addresses
                }
            except BadConfig as error:
                problems.append(f"{title} is wrong: {error}")
        if addresses or problems:
            entrance = deployment.entrance_of(application, ports)
            entrances.append(
                replace(entrance, addresses=addresses, problem=next(iter(problems), entrance.problem))
            )
    return tuple(entrances or deployment.entrances(ports))


def _require_one_pool(value: str, nodes: Mapping[str, Inventory]) -> None:
    """Raise BadConfig if an address may lead to any of several nodes, and names a pool of which each has its own."""
    if not value.startswith(SCHEME):
        return
    address = NodesAddress.parse(value, "")
    pools = next(iter(nodes.values())).pools
    shared = [name for name, pool in pools.items() if pool.is_shared]
    if address.name not in pools or address.name in shared or not shared:
        return
    own_hosts = {split_address(node.advertise)[0] for node in nodes.values() if node.advertise}
    own_names = {*nodes, *(node.name for node in nodes.values())}
    host = address.nodes[0].rpartition(":")[0] or address.nodes[0]
    if len(address.nodes) > 1 or not (host in own_hosts or host.partition(".")[0] in own_names):
        raise BadConfig(
            f"it may lead to any node, and each has its own pool {address.name}; name the pool {shared[0]}, or one node"
        )


def _nodes_in(value: str, served: set[str]) -> list[str]:
    """Return each `host:port` in an address. Raises BadConfig, also for a name that a nonempty `served` lacks."""
    if not value.startswith(SCHEME):
        split_address(value)
        return [value]
    address = NodesAddress.parse(value, "")
    if served and address.name and address.name not in served:
        raise BadConfig(
            f"the nodes have no pool or store {address.name}; they have {', '.join(sorted(served))}"
        )
    return [node for node in address.nodes if ":" in node]  # the others name the application's peers
