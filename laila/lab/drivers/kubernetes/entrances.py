"""Works out from a namespace's Services and NetworkPolicies how applications reach a port of the nodes.

The policies say which labels an application needs:

    ingress: [{from: [{podSelector: NODES}, {podSelector: {matchLabels: {laila.peer: allowed}}}], ports: [7400]}]

The first peer admits the nodes themselves, and the second is for applications. These functions take plain objects.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from laila.lab.drivers.deployment import Entrance
from laila.lab.drivers.kubernetes.manifests import Object

_NAME = "app.kubernetes.io/name"
_COMPONENT = "app.kubernetes.io/component"
_OF_CONTROLLERS = re.compile("hash$|controller-uid$|job-name$|pod-name$|pod-index$")
"""Matches the keys of the labels that tie a pod to its workload."""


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


@dataclass(frozen=True, slots=True)
class OtherPod:
    """A pod of the namespace that is not a node."""

    name: str
    labels: Mapping[str, str]
    ports: frozenset[int | str] = frozenset()
    """The numbers and names of the ports that it declares."""


def through_services(port: NodePort, services: Sequence[Object], others: Sequence[OtherPod]) -> Entrance:
    """Return the addresses of the Services that are meant for the port."""
    addresses = {}
    for service in services:
        name = service["metadata"]["name"]
        spec = service["spec"]
        selector = spec.get("selector") or {}
        selects_nodes = bool(selector) and selector.items() <= port.labels.items()
        selected = [pod for pod in others if selector and selector.items() <= pod.labels.items()]
        is_of_other_nodes = not selects_nodes and any(is_own(pod.labels, port.labels) for pod in selected)
        if spec.get("clusterIP") == "None" or spec.get("type") == "ExternalName" or is_of_other_nodes:
            continue
        for item in spec.get("ports") or ():
            target = item.get("targetPort", item["port"])
            is_meant = port.is_named_by(target) or port.number == item["port"]
            if not is_meant and (not selects_nodes or target in port.other_ports):
                continue
            if selector and not selects_nodes and not selected:
                wrong = _written(
                    {key: value for key, value in selector.items() if port.labels.get(key) != value}
                )
                return Entrance(
                    "", problem=f"the Service {name} selects no pod: the nodes lack the label {wrong}"
                )
            # A pod that lacks a named port gets no connections.
            reached = [pod for pod in selected if isinstance(target, int) or target in pod.ports]
            if selects_nodes and (strays := [pod.name for pod in reached if port.number not in pod.ports]):
                return Entrance(
                    "", problem=f"the Service {name} also selects {strays[0]}, which is not a node"
                )
            addresses[f"{name}:{item['port']}"] = f"the Service {name}"
    return Entrance("", addresses)


def past_policies(
    entrance: Entrance,
    port: NodePort,
    policies: Sequence[Object],
    namespace: Mapping[str, str],
    others: Sequence[OtherPod] = (),
) -> Entrance:
    """Add the labels with which a pod passes the policies. `namespace` has the labels of the nodes' namespace."""
    guards = _selecting(policies, "Ingress", port.labels)
    elsewhere = False
    admitted: list[dict[str, str]] = [] if guards else [{}]
    for peer in (peer for policy in guards for peer in _peers(policy, port)):
        if "ipBlock" in peer or not matches(peer.get("namespaceSelector"), namespace):
            elsewhere = True
        elif not is_own(labels := _satisfying(peer.get("podSelector")), port.labels):
            admitted.append(labels)
    if admitted:
        return _leaving(entrance, admitted[0], port, policies, namespace, others)
    if elsewhere:
        reason = f"the NetworkPolicy {_names(guards)} admits them only from outside the namespace"
        return replace(entrance, not_checked=reason)
    problem = f"the NetworkPolicy {_names(guards)} admits no application to port {port.number}"
    return replace(entrance, problem=entrance.problem or f"{problem}; add a rule for their pods")


def blocked(port: NodePort, policies: Sequence[Object], namespace: Mapping[str, str], pod: OtherPod) -> str:
    """Say which policy keeps a pod of the nodes' namespace away from their port; empty if none does."""
    guards = _selecting(policies, "Ingress", port.labels)
    peers = [peer for policy in guards for peer in _peers(policy, port)]
    is_admitted = any(
        matches(peer.get("namespaceSelector"), namespace) and matches(peer.get("podSelector"), pod.labels)
        for peer in peers
    )
    if guards and not is_admitted:
        return f"the NetworkPolicy {_names(guards)} does not admit {pod.name} to port {port.number}; label its pods"
    guards = _selecting(policies, "Egress", pod.labels)
    if guards and not _lets_out(guards, port, namespace):
        return _no_egress(guards, pod, port)
    return ""


def _no_egress(policies: Sequence[Object], pod: OtherPod, port: NodePort) -> str:
    return (
        f"the NetworkPolicy {_names(policies)} does not let {pod.name} connect to port {port.number}; add an egress "
        "rule for its pods"
    )


def _leaving(
    entrance: Entrance,
    labels: Mapping[str, str],
    port: NodePort,
    policies: Sequence[Object],
    namespace: Mapping[str, str],
    others: Sequence[OtherPod],
) -> Entrance:
    """Place the application's pod, which the policies must also let out. A real one shows which labels it has."""
    origin = f"a pod with the label {_written(labels)}" if labels else "a pod of its own"
    guards = _selecting(policies, "Egress", labels)
    is_let_out = not guards or _lets_out(guards, port, namespace)
    real = [pod for pod in others if labels and labels.items() <= pod.labels.items()]
    real = [pod for pod in real if not is_own(pod.labels, port.labels)]
    if not is_let_out and real:
        labels = {key: value for key, value in real[0].labels.items() if not _OF_CONTROLLERS.search(key)}
        if not _lets_out(guards := _selecting(policies, "Egress", labels), port, namespace):
            return replace(entrance, problem=entrance.problem or _no_egress(guards, real[0], port))
        origin = f"a pod with the labels of {real[0].name}"
    elif not is_let_out and not entrance.problem:
        return replace(
            entrance, not_checked=f"the NetworkPolicy {_names(guards)} lets no pod out without its own rule"
        )
    return replace(entrance, origin=origin, place=labels)


def _selecting(policies: Sequence[Object], direction: str, labels: Mapping[str, str]) -> list[Object]:
    return [
        policy
        for policy in policies
        if direction in policy["spec"]["policyTypes"] and matches(policy["spec"].get("podSelector"), labels)
    ]


def _lets_out(policies: Sequence[Object], port: NodePort, namespace: Mapping[str, str]) -> bool:
    """Whether a rule allows connections to the nodes. An `ipBlock` is taken to include their addresses."""
    return any(
        matches(peer.get("namespaceSelector"), namespace) and matches(peer.get("podSelector"), port.labels)
        for policy in policies
        for rule in policy["spec"].get("egress") or ()
        if any(_covers(item, port) for item in rule.get("ports") or [{}])
        for peer in rule.get("to") or [{}]
    )


def _names(policies: Sequence[Object]) -> str:
    return ", ".join(policy["metadata"]["name"] for policy in policies)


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


def is_own(labels: Mapping[str, str], node: Mapping[str, str]) -> bool:
    """Whether these labels stand for the nodes, or for other pods of the same system, such as its backups."""
    if _NAME in labels:
        return labels[_NAME] == node.get(_NAME)
    is_specific = (
        _COMPONENT in labels or _NAME not in node
    )  # other labels may be common to the whole namespace
    return bool(labels) and is_specific and labels.items() <= node.items()


def _written(labels: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in labels.items())
