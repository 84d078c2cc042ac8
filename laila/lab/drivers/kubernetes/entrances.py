"""Works out from a namespace's Services and NetworkPolicies how applications reach a port of the nodes.

The policies say which labels an application needs:

    ingress: [{from: [{podSelector: NODES}, {podSelector: {matchLabels: {laila.peer: allowed}}}], ports: [7400]}]

The first peer admits the nodes themselves, and the second is for applications. These functions take plain objects.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from laila.lab.drivers.deployment import Entrance
from laila.lab.drivers.kubernetes.manifests import Object

_NAME = "app.kubernetes.io/name"


@dataclass(frozen=True, slots=True)
class NodePort:
    """A port of the nodes' pods."""

    number: int
    name: str
    """Its name in the pod's spec, if it has one."""
    labels: Mapping[str, str]
    """The labels of a node's pod."""
    other_ports: frozenset[int | str]
    """The numbers and names of the pod's other ports."""

    def is_named_by(self, port: object) -> bool:
        return port in (self.number, self.name)


def through_services(
    port: NodePort, services: Sequence[Object], pods: Sequence[Mapping[str, str]]
) -> Entrance:
    """Return the addresses of the Services that are meant for the port. `pods` are the labels of all pods."""
    addresses = {}
    for service in services:
        name = service["metadata"]["name"]
        spec = service["spec"]
        selector = spec.get("selector") or {}
        selects_nodes = selector.items() <= port.labels.items()
        selects_others = not selects_nodes and any(selector.items() <= labels.items() for labels in pods)
        if spec.get("clusterIP") == "None" or not selector or selects_others:
            continue
        for item in spec.get("ports") or ():
            target = item.get("targetPort", item["port"])
            is_meant = port.is_named_by(target) or port.number == item["port"]
            if is_meant and not selects_nodes:
                wrong = _written(
                    {key: value for key, value in selector.items() if port.labels.get(key) != value}
                )
                return Entrance(
                    "", problem=f"the Service {name} selects no pod: the nodes lack the label {wrong}"
                )
            if selects_nodes and (is_meant or target not in port.other_ports):
                addresses[f"{name}:{item['port']}"] = f"the Service {name}"
    return Entrance("", addresses)


def past_policies(
    entrance: Entrance, port: NodePort, policies: Sequence[Object], namespace: Mapping[str, str]
) -> Entrance:
    """Add the labels with which a pod passes the policies. `namespace` has the labels of the nodes' namespace."""
    guards = [
        policy
        for policy in policies
        if "Ingress" in policy["spec"]["policyTypes"]
        and matches(policy["spec"].get("podSelector"), port.labels)
    ]
    if not guards:
        return replace(entrance, origin="a pod of its own")
    elsewhere = False
    admitted = []
    for peer in (peer for policy in guards for peer in _peers(policy, port)):
        if "ipBlock" in peer or not matches(peer.get("namespaceSelector"), namespace):
            elsewhere = True
        elif not _is_own(labels := _satisfying(peer.get("podSelector")), port.labels):
            admitted.append(labels)
    names = ", ".join(policy["metadata"]["name"] for policy in guards)
    if admitted:
        origin = f"a pod with the label {_written(admitted[0])}" if admitted[0] else "a pod of its own"
        return replace(entrance, origin=origin, place=admitted[0])
    if elsewhere:
        return replace(
            entrance, not_checked=f"the NetworkPolicy {names} admits them only from outside the namespace"
        )
    problem = (
        f"the NetworkPolicy {names} admits no application to port {port.number}; add a rule for their pods"
    )
    return replace(entrance, problem=entrance.problem or problem)


def matches(selector: Object | None, labels: Mapping[str, str]) -> bool:
    """Whether labels match a label selector of the API. An empty one matches all."""
    selector = selector or {}
    for term in selector.get("matchExpressions") or ():
        has = labels.get(term["key"]) in term["values"] if term.get("values") else term["key"] in labels
        if has != (term["operator"] in ("In", "Exists")):
            return False
    return bool((selector.get("matchLabels") or {}).items() <= labels.items())


def _peers(policy: Object, port: NodePort) -> Iterator[Object]:
    """Yield the peers that a policy admits to the port. A rule without peers admits all."""
    for rule in policy["spec"].get("ingress") or ():
        if any(_covers(item, port) for item in rule.get("ports") or [{}]):
            yield from rule.get("from") or [{}]


def _covers(item: Object, port: NodePort) -> bool:
    if item.get("protocol", "TCP") != "TCP":
        return False
    if "endPort" in item:
        return bool(item["port"] <= port.number <= item["endPort"])
    return "port" not in item or port.is_named_by(item["port"])


def _satisfying(selector: Object | None) -> dict[str, str]:
    """Return labels that match a selector."""
    selector = selector or {}
    labels = dict(selector.get("matchLabels") or {})
    for term in selector.get("matchExpressions") or ():
        if term["operator"] in ("In", "Exists"):
            labels.setdefault(term["key"], (term.get("values") or ["yes"])[0])
    return labels


def _is_own(labels: Mapping[str, str], node: Mapping[str, str]) -> bool:
    """Whether these labels stand for the nodes, or for other pods of the same system, such as its backups."""
    if _NAME in labels:
        return labels[_NAME] == node.get(_NAME)
    return bool(labels) and _NAME not in node and labels.items() <= node.items()


def _written(labels: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in labels.items())
