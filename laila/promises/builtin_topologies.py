"""The topologies that laila ships, and laila's keys in a topology file."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from laila.errors import BadConfig
from laila.lab.drivers.compose import file as compose_file
from laila.lab.run import topology_file
from laila.lab.run.topology_file import Table
from laila.lab.topology import (
    MAX_NODES,
    PLAIN,
    VOLUME_KINDS,
    Commands,
    ComposeSpec,
    KubernetesSpec,
    NodeSpec,
    Topology,
    VolumeSpec,
    node_name,
)
from laila.promises.deployment import compose_review
from laila.promises.file_server.session import SERVER_KINDS
from laila.promises.file_server.system import file_server
from laila.promises.images import NODE
from laila.promises.inventory import Surroundings
from laila.promises.nodes import (
    CLUSTER_POOL,
    DEFAULT_POOLS,
    MIN_REPLICAS,
    PORTS,
    SECRET_FILE,
    STORE,
    LailaNode,
    ReplicaSpec,
)
from laila.promises.services import node_services, node_workloads
from laila.promises.short_checks import SHORT_DEAD_AFTER, DeploymentSystem, PromisesSystem
from laila.promises.stateless.system import KINDS, stateless
from laila.promises.system import STRANGER, LailaSystem
from laila.system.files.shipped import COMPOSE

_DEFAULT_IMAGE = "laila-node:dev"
"""The image of the compose files, unless LAILA_IMAGE names another."""
_LAILA_KEYS = frozenset(field.name for field in dataclasses.fields(LailaNode))
_STRANGER = LailaNode(pools=DEFAULT_POOLS[:1], secret=STRANGER)
_WITH_REPLICA = LailaNode(
    pools=(*DEFAULT_POOLS, CLUSTER_POOL), replicas=(ReplicaSpec(STORE, "{state}/replica"),)
)


def replicated(nodes: int = 3) -> Topology:
    """Nodes that each have their own volume, with a replica of one store. They synchronise only over their links.

    The pool `cluster` is in that store. Two nodes do not have it, because their store would survive no fault.
    """
    settings = _WITH_REPLICA if nodes >= MIN_REPLICAS else replace(_WITH_REPLICA, pools=DEFAULT_POOLS)
    return _mesh("replicated", nodes, settings)


def shared_volume(nodes: int = 3, kind: str = PLAIN) -> Topology:
    """Nodes that all mount one volume at /mnt/shared. `kind` is one of VOLUME_KINDS or SERVER_KINDS."""
    if kind in SERVER_KINDS:
        return file_server(nodes, kind)
    if kind not in VOLUME_KINDS:
        raise BadConfig(f"the volume kind {kind!r} is not one of {', '.join((*VOLUME_KINDS, *SERVER_KINDS))}")
    return _mesh("shared-volume", nodes, LailaNode(), VolumeSpec("shared", "/mnt/shared", kind=kind))


def promises(nodes: int = 3) -> Topology:
    """Nodes that share a volume, and also have a replica each. Their standard check is the short one."""
    if not MIN_REPLICAS <= nodes <= MAX_NODES:
        raise BadConfig(f"--nodes must be {MIN_REPLICAS} to {MAX_NODES} to check replicas, not {nodes}")
    return replace(
        shared_volume(nodes),
        name="promises",
        system=PromisesSystem(default=_WITH_REPLICA),
        dead_after=SHORT_DEAD_AFTER,
        source=Commands(),
    ).completed()


SHIPPED: Mapping[str, Callable[[int], Topology]] = {
    "replicated": replicated,
    "shared-volume": shared_volume,
    "promises": promises,
    **{kind: partial(stateless, kind) for kind in KINDS},
}


def _mesh(name: str, count: int, settings: LailaNode, *volumes: VolumeSpec) -> Topology:
    if not 2 <= count <= MAX_NODES:
        raise BadConfig(f"--nodes must be 2 to {MAX_NODES}, not {count}")
    nodes = tuple(NodeSpec(f"node{number}") for number in range(1, count + 1))
    system = LailaSystem(default=settings, stranger=_STRANGER)
    template = str(COMPOSE / f"{name}.yaml")
    return Topology(name, nodes, volumes=volumes, system=system, source=Commands(template)).completed()


def runs_laila(table: Table, services: Table) -> bool:
    """Whether any service that the table names as a node, or any service if it names none, is a laila node."""
    nodes = table.get("nodes") or ()
    named = [_service_name(node) for node in nodes if isinstance(node, dict)]
    return any(name in node_services(services) for name in named or services)


def has_laila_pods(table: Table) -> bool:
    """Whether `[kubernetes]` has pods that run laila, in a table that lists no nodes. Raises BadConfig or LabError."""
    from laila.lab.drivers.kubernetes import manifests  # only these topologies need it

    spec = KubernetesSpec(**table["kubernetes"])
    return spec.names_pods and not table.get("nodes") and manifests.runs_system(spec, node_workloads)


def from_table(table: Table, services: Table, source: str) -> Topology:
    """Build a topology of laila nodes from a resolved table. `services` are those of its compose project, if any.

    Besides the lab's keys, `[[nodes]]` and the optional `[stranger]` take the fields of `LailaNode`. Raises BadConfig.
    """
    fields = dict(table)
    if services and not fields.get("nodes"):
        fields["nodes"] = _nodes_of(services)
    elif services and isinstance(fields["nodes"], list):
        fields["nodes"] = _with_applications_marked(fields["nodes"], services)
    wants_stranger = "stranger" in fields
    stranger = fields.pop("stranger", {})
    if not isinstance(stranger, dict):
        raise BadConfig(f"{source}: [stranger] must be a table, not {stranger!r}")
    if "client" in fields:
        raise BadConfig(f'{source}: laila has its own clients; remove [client], or set system = "generic"')
    if fields.get("extra_nodes"):
        raise BadConfig(f"{source}: the only extra node of laila is its [stranger]")
    settings: dict[str, LailaNode] = {}
    has_pods = "kubernetes" in fields and KubernetesSpec(**fields["kubernetes"]).names_pods
    if isinstance(fields.get("nodes"), list):
        tables = [node for node in fields["nodes"] if isinstance(node, dict)]
        if not (services or has_pods) and any(node.get("application") for node in tables):
            raise BadConfig(f"{source}: an application must be a service of a compose file, or a pod")
        if any("command" in node for node in tables):
            raise BadConfig(f"{source}: laila nodes run `laila node`, and cannot have a `command`")
        given = sorted(key for node in tables for key in node.keys() & _LAILA_KEYS)
        if given and (services or has_pods):
            raise BadConfig(
                f"{source}: the lab asks the nodes of a deployment for their settings; remove `{given[0]}`"
            )
        settings = {str(node.get("name")): _settings(node, source) for node in tables}
        fields["nodes"] = [_lab_keys(node, services) for node in fields["nodes"]]
    if has_pods or fields.get("attach"):
        if stranger:
            raise BadConfig(
                f"{source}: the lab adds no node to a chart, manifests or a running project; remove [stranger]"
            )
        return deployment(topology_file.from_services(fields, {}, source, node_workloads))
    # No deployment can make its nodes admit a stranger.
    if wants_stranger or not (services or STRANGER in settings):
        fields["extra_nodes"] = [_lab_keys({"name": STRANGER, **stranger}, {})]
    topology = topology_file.from_dict(fields, source=source)
    if services:
        return _of_services(
            topology, services, _settings({**dataclasses.asdict(_STRANGER), **stranger}, source)
        )
    if topology.name in SHIPPED and topology.source == Commands():
        topology = replace(topology, source=SHIPPED[topology.name](MIN_REPLICAS).source)
    system = LailaSystem(nodes=settings, stranger=_settings({"secret": STRANGER, **stranger}, source))
    return replace(topology, system=system).completed()


def _nodes_of(services: Table) -> list[dict[str, Any]]:
    """Return the tables of laila's nodes, and then those of the applications."""
    own = node_services(services)
    nodes = topology_file.nodes_of(own)
    applications = [
        {"name": node_name(name), "service": name, "application": True}
        for name in compose_file.default_nodes(services)
        if name not in own and name != STRANGER
    ]
    return nodes + applications


def _with_applications_marked(nodes: Sequence[Any], services: Table) -> list[Any]:
    """Mark the listed services that do not run laila. Without a recognizable cluster, the list is taken at its word."""
    own = node_services(services)
    tables = [node for node in nodes if isinstance(node, dict)]
    if len(tables) < len(nodes) or sum(_service_name(node) in own for node in tables) < 2:
        return list(nodes)
    return [{"application": _service_name(node) not in own, **node} for node in tables]


def deployment(topology: Topology) -> Topology:
    """Return a topology of services, pods or containers as one of laila nodes that someone else has configured."""
    return replace(topology, system=DeploymentSystem()).completed()


def _of_services(topology: Topology, services: Table, stranger: LailaNode) -> Topology:
    """Return the deployment of a compose file. Raises BadConfig if a copy of it cannot work."""
    names = [node.service or node.name for node in topology.nodes if not node.application]
    nodes = {name: services[name] for name in names if name in services}
    if any(service.get("image") == _DEFAULT_IMAGE != NODE.name for service in nodes.values()):
        # The lab builds that image under another tag.
        topology = replace(
            topology, compose_variables={"LAILA_IMAGE": NODE.name, **topology.compose_variables}
        )
    name = _secret_name(list(nodes.values()))
    assert isinstance(topology.source, ComposeSpec)
    files = compose_review.review(topology.source, nodes, name)
    system = DeploymentSystem(stranger=stranger, secret_name=name, surroundings=Surroundings(files=files))
    return replace(topology.prepared(spares_data=True, allows_stand_ins=True), system=system).completed()


def _secret_name(nodes: Sequence[Table]) -> str:
    """Return the secret of the project in which most nodes find the cluster's secret."""
    names = Counter[str]()
    for node in nodes:
        file = Path(node["environment"].get("LAILA_SECRET_FILE") or SECRET_FILE).name
        names.update(
            secret["source"]
            for secret in node.get("secrets", ())
            if Path(secret.get("target") or secret["source"]).name == file
        )
    return SECRET_FILE if SECRET_FILE in names or not names else names.most_common(1)[0][0]


def _service_name(node: Table) -> str:
    return str(node.get("service") or node.get("name"))


def _settings(node: Table, source: str) -> LailaNode:
    return topology_file.build_part(LailaNode, {key: node[key] for key in node.keys() & _LAILA_KEYS}, source)


def _port_of(address: str) -> int:
    """Return the port of an address, or 0. The node itself says what is wrong with an invalid one."""
    port = address.rpartition(":")[2]
    return int(port) if port.isdecimal() else 0


def _lab_keys(node: Any, services: Table) -> Any:
    """Return a node's table without laila's keys, and with the ports and paths that its service configures."""
    if not isinstance(node, dict):
        return node
    own = {key: value for key, value in node.items() if key not in _LAILA_KEYS}
    if own.get("application") or (service := services.get(_service_name(node))) is None:
        return own
    environment = service["environment"]
    ports = {
        name: _port_of(environment.get(variable) or "") or PORTS[name]
        for name, variable in (("peers", "LAILA_LISTEN"), ("status", "LAILA_STATUS"))
    }
    state, advertise = (environment.get(name) or "" for name in ("LAILA_STATE_DIR", "LAILA_ADVERTISE"))
    return {"ports": ports, "state": state, "advertise": advertise, **own}
