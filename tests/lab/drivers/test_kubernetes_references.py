"""What the spec of an application's pod says about its variables, its secrets and its way to the nodes."""

from __future__ import annotations

from typing import Any

import pytest

from laila.lab.drivers.kubernetes import manifests, references
from laila.lab.drivers.kubernetes.entrances import NodePort, OtherPod, blocked

MOUNT = {"volumeMounts": [{"name": "files", "mountPath": "/run/laila"}]}


def test_variables_come_from_the_spec_and_from_config_maps() -> None:
    container = {
        "envFrom": [{"configMapRef": {"name": "settings"}, "prefix": "LAILA_"}],
        "env": [
            {"name": "HOST", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "NODE"}}},
            {"name": "LOCKS", "value": "laila://$(HOST)/cluster"},
            {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
            {"name": "OWN", "value": "laila://$(POD):7400"},
        ],
    }
    assert references.environment(container, {"settings": {"NODE": "laila:7400"}}.__getitem__) == {
        "LAILA_NODE": "laila:7400",
        "HOST": "laila:7400",
        "LOCKS": "laila://laila:7400/cluster",
    }


def test_the_secret_behind_a_path() -> None:
    renamed = {"secretName": "mine", "items": [{"key": "key", "path": "secret"}]}
    pod = {"volumes": [{"name": "files", "secret": renamed}]}
    assert references.secrets_at(pod, MOUNT, "/run/laila/secret") == [("mine", "key")]
    assert references.secrets_at(pod, MOUNT, "/etc/secret") == []
    pod["volumes"].append(
        {"name": "outer", "projected": {"sources": [{"secret": {"name": name}} for name in "ab"]}}
    )
    nested = {"volumeMounts": [{"name": "outer", "mountPath": "/run"}, *MOUNT["volumeMounts"]]}
    assert references.secrets_at(pod, nested, "/run/laila/secret") == [("mine", "key")]
    assert references.secrets_at(pod, nested, "/run/secret") == [("a", "secret"), ("b", "secret")]


@pytest.mark.parametrize(
    ("container", "volume", "way"),
    [
        (MOUNT, {"secret": {"secretName": "mine"}}, "mounts the Secret mine at /run/laila"),
        (
            MOUNT,
            {"projected": {"sources": [{"secret": {"name": "mine"}}]}},
            "mounts the Secret mine at /run/laila",
        ),
        (MOUNT, {"secret": {"secretName": "mine", "items": [{"key": "other"}]}}, ""),
        (MOUNT, {"secret": {"secretName": "credential"}}, ""),
        ({}, {"secret": {"secretName": "mine"}}, ""),
        (
            {"volumeMounts": [{**MOUNT["volumeMounts"][0], "subPath": "other"}]},
            {"secret": {"secretName": "mine"}},
            "",
        ),
        ({"envFrom": [{"secretRef": {"name": "mine"}}]}, {}, "has the Secret mine in its variables"),
        (
            {"env": [{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "mine", "key": "secret"}}}]},
            {},
            "has it in the variable KEY",
        ),
    ],
)
def test_the_ways_in_which_a_pod_gets_a_secret(
    container: dict[str, Any], volume: dict[str, Any], way: str
) -> None:
    pod = {"containers": [{}], "initContainers": [container], "volumes": [{"name": "files", **volume}]}
    assert references.secret_access(pod, "mine", "secret") == way


def test_a_policy_admits_an_application_by_its_own_labels() -> None:
    port = NodePort(7400, "peers", {"app": "laila"}, frozenset())
    rule = {"from": [{"podSelector": {"matchLabels": {"laila.peer": "allowed"}}}]}
    spec = {"policyTypes": ["Ingress"], "podSelector": {"matchLabels": port.labels}, "ingress": [rule]}
    policies = [{"metadata": {"name": "laila"}, "spec": spec}]
    assert blocked(port, policies, {}, OtherPod("shop-1", {"laila.peer": "allowed"})) == ""
    assert blocked(port, [], {}, OtherPod("shop-1", {})) == ""
    assert "the NetworkPolicy laila does not admit shop-1" in blocked(
        port, policies, {}, OtherPod("shop-1", {})
    )


@pytest.mark.parametrize(("destination", "is_blocked"), [("db", True), ("laila", False)])
def test_an_egress_rule_must_lead_to_the_nodes(destination: str, is_blocked: bool) -> None:
    port = NodePort(7400, "peers", {"app": "laila"}, frozenset())
    rule = {"to": [{"podSelector": {"matchLabels": {"app": destination}}}]}
    spec = {"policyTypes": ["Egress"], "podSelector": {}, "egress": [rule]}
    problem = blocked(port, [{"metadata": {"name": "strict"}, "spec": spec}], {}, OtherPod("shop-1", {}))
    assert ("does not let shop-1 connect" in problem) is is_blocked


def test_a_copy_takes_neither_the_hosts_nor_the_node_ports_of_the_deployment() -> None:
    def service(name: str, number: int) -> dict[str, Any]:
        return {"kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"nodePort": number}]}}

    ingress: dict[str, Any] = {"kind": "Ingress", "spec": {"rules": [{"host": "shop.example"}, {}]}}
    manifests.rename_hosts([ingress], "copy")
    assert ingress["spec"]["rules"] == [{"host": "shop.example.copy.invalid"}, {"host": "copy.invalid"}]
    services = [service("taken", 30001), service("free", 30002), service("a", 30003), service("b", 30003)]
    manifests.move_node_ports(services, {30001, 30003})
    assert [one["spec"]["ports"][0].get("nodePort") for one in services] == [None, 30002, 30003, 30003]
