"""Confines the namespace of a run with NetworkPolicies, before any of the user's pods exists.

A pod may reach the other pods of its namespace, the cluster's name servers, and what `reachable` names. The API server
is open to the pods that have rights there, which `api_access` keeps within the namespace.

A cluster does not tell what its policies have dropped. So the list of what was blocked has the hosts that the objects
name, and the addresses that `attempts` has seen pods try.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers import confinement
from laila.lab.drivers.base import Driver
from laila.lab.drivers.kubernetes.cluster import helper_image, spec_of
from laila.lab.drivers.kubernetes.egress_policies import api_access, rules, ways_out
from laila.lab.drivers.kubernetes.egress_policies.attempts import Attempts
from laila.lab.drivers.kubernetes.egress_policies.enforcement import EnforcementProof
from laila.lab.drivers.kubernetes.entrances import matches
from laila.lab.drivers.kubernetes.manifests import Object, nested
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.lab.topology.destinations import Destination

_SERVICE = re.compile(r"(?P<name>[\w-]+)\.(?P<namespace>[\w-]+)\.svc(?:\..+)?")
_DNS_PORTS = (53, 5353)
"""OpenShift's name servers listen on the second."""
_NODE_LOCAL_DNS = "169.254.20.10"
_USUAL_DNS = {
    "matchExpressions": [{"key": "k8s-app", "operator": "In", "values": ["kube-dns", "node-local-dns"]}]
}
_API = Destination("kubernetes.default.svc")


class EgressPolicies(confinement.Confinement):
    """The policies of one run. Methods raise LabError or BadConfig.

    They get `labels`, among which `own_label` marks what is the lab's.
    """

    def __init__(self, driver: Driver, pods: NodePods, labels: Mapping[str, str], own_label: str) -> None:
        self._driver = driver
        self._pods = pods
        self._cluster = pods.cluster
        self._labels = labels
        self._own_label = own_label
        self._open: list[Destination] = []
        """The addresses outside the namespace that every pod may dial."""
        self._api_addresses: list[Destination] = []
        self._api_clients: list[Object] = []
        self._attempts: Attempts | None = None

    def install(self, objects: Sequence[Object]) -> list[Object]:
        """Confine the empty namespace for these objects.

        Returns the rules to which their own policies must be narrowed; none if the copy may reach everything.
        """
        topology = self._driver.topology
        if topology.reaches_everything:
            return []
        namespace = self._pods.namespace
        allowed = [{"to": [rules.in_namespace(namespace)]}]
        allowed += [self._rule_for(one) for one in topology.destinations if not _API.includes(one)]
        policies = list(filter(rules.restricts_egress, objects))
        selectors = rules.unselected(policies)
        pull_secrets = [one for pod in nested(objects, "imagePullSecrets") for one in pod["imagePullSecrets"]]
        proof = EnforcementProof(self._pods, helper_image(spec_of(topology)), self._labels, pull_secrets)
        resolver = proof.run(lambda: self.create({}, []))
        allowed.append(self._name_servers(resolver))
        for selector in selectors:
            self.create(selector, allowed)
        self._open_api_server(objects, policies)
        blocked = [one for one in ways_out.named_outside(objects) if not self._is_reachable(one)]
        confinement.note_blocked(self._driver, list(map(str, blocked)))
        self._attempts = Attempts(self._driver, self._pods, self._passes, self._own_label)
        return allowed

    def blocked(self) -> Sequence[str]:
        if self._attempts is not None:  # only the process that has installed the copy knows all its addresses
            self._attempts.look()
        return confinement.noted(self._driver)

    def close(self) -> None:
        if self._attempts is not None:
            self._attempts.close()
            self._attempts = None

    def create(self, selector: Object, egress: Sequence[Object]) -> None:
        policy = {
            "metadata": {"generateName": "laila-lab-egress-", "labels": self._labels},
            "spec": {"podSelector": selector, "policyTypes": ["Egress"], "egress": egress},
        }
        create = self._cluster.networking.create_namespaced_network_policy
        self._cluster.request("create a NetworkPolicy", create, self._pods.namespace, policy)

    def _open_api_server(self, objects: Sequence[Object], policies: Sequence[Object]) -> None:
        topology = self._driver.topology
        namespace = self._pods.namespace
        if any(map(_API.includes, topology.destinations)):
            self._api_clients = [{}]
        else:
            self._api_clients = api_access.clients(
                objects, namespace, lambda resource: ways_out.name_of(resource) in topology.unconfined
            )
        if not self._api_clients:
            return
        rule = self._api_server()
        for pods in self._api_clients:
            for selector, egress in rules.for_some(pods, rule, policies, namespace):
                self.create(selector, egress)

    def _api_server(self) -> Object:
        """A policy sees the address behind a Service."""
        read = self._cluster.client.DiscoveryV1Api(self._cluster.api).read_namespaced_endpoint_slice
        found = self._cluster.request("tell the addresses of its API server", read, "kubernetes", "default")
        addresses = [address for endpoint in found.endpoints for address in endpoint.addresses]
        read = self._cluster.core.read_namespaced_service
        service = self._cluster.request("tell the address of its API server", read, "kubernetes", "default")
        self._api_addresses = [Destination(service.spec.cluster_ip)]
        self._api_addresses += [
            Destination(address, port.port) for address in addresses for port in found.ports
        ]
        return {"to": _blocks(addresses), "ports": _ports(port.port for port in found.ports)}

    def _name_servers(self, resolver: str) -> Object:
        """Return the rule for the servers in a pod's `resolv.conf`. Any other one may take updates of a real zone."""
        addresses = [*re.findall(r"nameserver\s+([0-9a-fA-F.:]+)", resolver), _NODE_LOCAL_DNS]
        self._open += [Destination(address, port) for address in addresses for port in _DNS_PORTS]
        peers = [rules.in_namespace("kube-system", _USUAL_DNS), *_blocks(addresses)]
        with contextlib.suppress(LabError):  # the user may not list them
            request = self._cluster.core.list_service_for_all_namespaces
            for service in self._cluster.request("list Services", request).items:
                if service.spec.cluster_ip in addresses and service.spec.selector:
                    pods = {"matchLabels": service.spec.selector}
                    peers.append(rules.in_namespace(service.metadata.namespace, pods))
        return {"to": peers, "ports": _ports(_DNS_PORTS)}

    def _rule_for(self, destination: Destination) -> Object:
        if match := _SERVICE.fullmatch(destination.host):
            return self._rule_for_service(match["name"], match["namespace"], destination.port)
        addresses = [destination.host]
        if destination.network is None:
            try:
                addresses = [str(entry[4][0]) for entry in socket.getaddrinfo(destination.host, None)]
            except socket.gaierror as error:
                raise BadConfig(
                    f"reachable: this machine finds no address for {destination.host}; write its subnet, or a "
                    "Service as NAME.NAMESPACE.svc"
                ) from error
        self._open += [Destination(address, destination.port) for address in addresses]
        if destination.port:
            return {"to": _blocks(addresses), "ports": _ports([destination.port])}
        return {"to": _blocks(addresses)}

    def _rule_for_service(self, name: str, namespace: str, port: int) -> Object:
        read = self._cluster.core.read_namespaced_service
        spec = self._cluster.request(f"find the Service {name} in {namespace}", read, name, namespace).spec
        ports = [
            {"protocol": one.protocol, "port": one.target_port}
            for one in spec.ports or ()
            if port in (0, one.port)
        ]
        if not spec.selector or not ports:
            raise BadConfig(
                f"reachable: the Service {name} in {namespace} has no selector, or not that port; write the addresses "
                "behind it"
            )
        self._open.append(Destination(spec.cluster_ip, port))
        return {"to": [rules.in_namespace(namespace, {"matchLabels": spec.selector})], "ports": ports}

    def _is_reachable(self, named: Destination) -> bool:
        return any(one.includes(named) for one in self._driver.topology.destinations)

    def _passes(self, pod: Any, address: Destination) -> bool:
        passing = self._open
        if any(matches(selector, pod.metadata.labels or {}) for selector in self._api_clients):
            passing = passing + self._api_addresses
        return any(one.includes(address) for one in passing)


def _blocks(addresses: Iterable[str]) -> list[Object]:
    return [{"ipBlock": {"cidr": str(ipaddress.ip_network(address))}} for address in dict.fromkeys(addresses)]


def _ports(numbers: Iterable[int]) -> list[Object]:
    return [{"protocol": protocol, "port": number} for number in numbers for protocol in ("TCP", "UDP")]
