"""The egress rules of a copy's NetworkPolicies. These functions take plain objects.

Policies only add allowances. One that lets every pod reach the namespace would repair a user's policy that forbids too
much, and a user's policy that allows port 443 would open the way to their bucket. So, given the *allowed* rules:

- A pod that a user's policy selects gets what both that policy and the allowed rules permit (`narrow`).
- Every other pod gets the allowed rules (`unselected`).
"""

from __future__ import annotations

import copy
import ipaddress
import itertools
from collections.abc import Iterator, Sequence

from laila.errors import BadConfig
from laila.lab.drivers.kubernetes.manifests import NAMESPACE_NAME, Object

_OPPOSITES = {"In": "NotIn", "NotIn": "In", "Exists": "DoesNotExist", "DoesNotExist": "Exists"}
_MAX_SELECTORS = 512
Term = tuple[str, str, tuple[str, ...]]
"""The key, the operator and the values of one requirement of a label selector."""


def restricts_egress(resource: Object) -> bool:
    """Whether an object is a NetworkPolicy of the type Egress. Without `policyTypes`, its rules decide."""
    if resource.get("kind") != "NetworkPolicy" or resource.get("apiVersion") != "networking.k8s.io/v1":
        return False
    spec = resource.get("spec") or {}
    if spec.get("policyTypes"):
        return "Egress" in spec["policyTypes"]
    return bool(spec.get("egress"))


def in_namespace(name: str, pods: Object | None = None) -> Object:
    """Return the peer for the pods of a namespace that match a selector, by default all."""
    return {"namespaceSelector": {"matchLabels": {NAMESPACE_NAME: name}}, "podSelector": pods or {}}


def narrow(policy: Object, allowed: Sequence[Object], namespace: str) -> None:
    """Remove from a policy what no allowed rule permits. Each of those has `to`."""
    spec = policy["spec"]
    spec["policyTypes"] = spec.get("policyTypes") or ["Ingress", "Egress"]  # also if no rule is left
    narrowed = []
    for rule, limit in itertools.product(spec.get("egress") or (), allowed):
        peers = limit["to"]
        if rule.get("to"):
            pairs = itertools.product(rule["to"], limit["to"])
            peers = [peer for own, other in pairs for peer in _common_peer(own, other, namespace)]
        ports = rule.get("ports") or limit.get("ports")
        if rule.get("ports") and limit.get("ports"):
            ports = [port for port in limit["ports"] if any(_covers(own, port) for own in rule["ports"])]
            if not ports:
                continue
        if peers:
            narrowed.append({"to": peers, "ports": ports} if ports else {"to": peers})
    spec["egress"] = narrowed


def unselected(policies: Sequence[Object]) -> list[Object]:
    """Return selectors that together match exactly the pods which none of these policies selects. Raises BadConfig.

    Such a pod fails at least one requirement of each policy, and a selector cannot say "or".
    """
    choices = {frozenset[Term]()}
    for policy in policies:
        terms = _terms(policy["spec"].get("podSelector"))
        failures = [(key, _OPPOSITES[operator], values) for key, operator, values in terms]
        extended = {choice | {failure} for choice in choices for failure in failures}
        choices = {choice for choice in extended if not any(other < choice for other in extended)}
        if len(choices) > _MAX_SELECTORS:
            raise BadConfig(
                "the NetworkPolicies have too many different selectors for the lab to confine the other pods; add a "
                "policy of the type Egress that selects all pods"
            )
    return [_selector(terms) for terms in sorted(map(sorted, choices))]


def for_some(
    pods: Object, rule: Object, policies: Sequence[Object], namespace: str
) -> list[tuple[Object, list[Object]]]:
    """Return the selectors and rules that allow one more rule to some pods, as far as the user's policies do."""
    found = [(_both(pods, selector), [rule]) for selector in unselected(policies)]
    for policy in copy.deepcopy(policies):
        narrow(policy, [rule], namespace)
        if policy["spec"]["egress"]:
            found.append((_both(pods, policy["spec"].get("podSelector")), policy["spec"]["egress"]))
    return found


def _both(one: Object | None, other: Object | None) -> Object:
    return _selector([*_terms(one), *_terms(other)])


def _terms(selector: Object | None) -> list[Term]:
    selector = selector or {}
    terms: list[Term] = [(key, "In", (value,)) for key, value in (selector.get("matchLabels") or {}).items()]
    for term in selector.get("matchExpressions") or ():
        if term.get("operator") not in _OPPOSITES:
            raise BadConfig(
                f"a selector of a NetworkPolicy has the unknown operator {term.get('operator')!r}"
            )
        terms.append((term["key"], term["operator"], tuple(term.get("values") or ())))
    return terms


def _selector(terms: Sequence[Term]) -> Object:
    expressions = [
        {"key": key, "operator": operator, "values": list(values)} for key, operator, values in terms
    ]
    return {"matchExpressions": expressions} if expressions else {}


def _common_peer(own: Object, allowed: Object, namespace: str) -> Iterator[Object]:
    """Yield what two peers have in common. An `ipBlock` of the user's is taken to include the addresses of pods."""
    if "ipBlock" in allowed:
        if "ipBlock" in own:
            yield from _common_block(own["ipBlock"], allowed["ipBlock"])
    elif "ipBlock" in own:
        yield allowed
    else:
        if own.get("namespaceSelector") is None:
            own = in_namespace(namespace, own.get("podSelector"))
        yield {key: _both(own.get(key), allowed.get(key)) for key in ("namespaceSelector", "podSelector")}


def _common_block(own: Object, allowed: Object) -> Iterator[Object]:
    """Two subnets either have nothing in common, or one contains the other."""
    networks = [ipaddress.ip_network(block["cidr"], strict=False) for block in (own, allowed)]
    if not networks[0].overlaps(networks[1]):
        return
    common = max(networks, key=lambda network: network.prefixlen)
    exceptions = [ipaddress.ip_network(cidr, strict=False) for cidr in own.get("except") or ()]
    exceptions = [network for network in exceptions if network.overlaps(common)]
    if all(network.prefixlen > common.prefixlen for network in exceptions):
        yield {"ipBlock": {"cidr": str(common), "except": list(map(str, exceptions))}}


def _covers(own: Object, allowed: Object) -> bool:
    """Whether an entry of `ports` includes an allowed port. Only a pod knows the number of a name, so that may."""
    if own.get("protocol", "TCP") != allowed["protocol"]:
        return False
    first = own.get("port")
    if not isinstance(first, int) or not isinstance(allowed["port"], int):
        return True
    return bool(first <= allowed["port"] <= own.get("endPort", first))
