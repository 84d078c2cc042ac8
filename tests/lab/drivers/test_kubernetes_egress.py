"""The rules that confine a namespace. tests/k8s/test_confinement.py tries them on a cluster."""

from __future__ import annotations

import base64
import itertools
from types import SimpleNamespace

import pytest
import yaml
from kubernetes import client

from laila.errors import DeadlineExceeded
from laila.lab.drivers.kubernetes.egress_policies import (
    api_access,
    attempts,
    own_machine,
    post_renderer,
    rules,
    ways_out,
)
from laila.lab.drivers.kubernetes.entrances import matches
from laila.lab.topology.destinations import Destination

OWN = rules.in_namespace("copy")
HTTPS = [{"protocol": "TCP", "port": 443}]
ALLOWED = [{"to": [OWN]}, {"to": [{"ipBlock": {"cidr": "10.1.0.0/16"}}], "ports": HTTPS}]


def resource(kind, name="app", version="v1", **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def policy(selector=None, *egress):
    return resource(
        "NetworkPolicy", version="networking.k8s.io/v1", spec={"podSelector": selector, "egress": [*egress]}
    )


def narrowed(rule):
    changed = policy({}, rule)
    rules.narrow(changed, ALLOWED, "copy")
    assert rules.restricts_egress(changed)
    return changed["spec"]["egress"]


def test_a_rule_for_everywhere_keeps_only_what_is_allowed():
    assert narrowed({}) == ALLOWED
    assert narrowed({"ports": [{"port": 5432}]}) == [{"to": [OWN], "ports": [{"port": 5432}]}]
    assert narrowed({"ports": [{"port": 400, "endPort": 500}]})[1] == ALLOWED[1]


@pytest.mark.parametrize(
    ("block", "common"),
    [
        (
            {"cidr": "0.0.0.0/0", "except": ["10.1.2.0/24", "192.168.0.0/16"]},
            [("10.1.0.0/16", ["10.1.2.0/24"])],
        ),
        ({"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}, []),
        ({"cidr": "10.1.2.3/32"}, [("10.1.2.3/32", [])]),
        ({"cidr": "10.2.0.0/16"}, []),
        ({"cidr": "::/0"}, []),
    ],
)
def test_a_subnet_keeps_only_its_allowed_part(block, common):
    peers = [peer for rule in narrowed({"to": [{"ipBlock": block}]}) for peer in rule["to"]]
    assert [tuple(peer["ipBlock"].values()) for peer in peers if "ipBlock" in peer] == common


@pytest.mark.parametrize("peer", [{}, {"namespaceSelector": {}}])
def test_a_selector_keeps_only_pods_of_the_copy(peer):
    (rule,) = narrowed({"to": [{**peer, "podSelector": {"matchLabels": {"app": "db"}}}]})
    (kept,) = rule["to"]
    assert [
        matches(kept["namespaceSelector"], {"kubernetes.io/metadata.name": n}) for n in ("copy", "prod")
    ] == [
        True,
        False,
    ]
    assert [matches(kept["podSelector"], {"app": app}) for app in ("db", "web")] == [True, False]


def test_the_lab_selects_exactly_the_pods_that_no_policy_of_the_user_does():
    theirs = [
        {"matchLabels": {"app": "db", "tier": "back"}},
        {"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["db", "web"]}]},
        {"matchLabels": {"app": "web"}, "matchExpressions": [{"key": "tier", "operator": "Exists"}]},
    ]
    ours = rules.unselected(list(map(policy, theirs)))
    for app, tier in itertools.product(("db", "web", "job", None), ("back", "front", None)):
        labels = {key: value for key, value in (("app", app), ("tier", tier)) if value}
        assert any(matches(one, labels) for one in ours) != any(matches(one, labels) for one in theirs), (
            labels
        )
    assert rules.unselected([]) == [{}]
    assert rules.unselected([policy({})]) == []


def test_of_a_chart_only_the_policies_and_routes_change():
    other = "\n# no NetworkPolicy\nkind: ConfigMap\ndata:\n  mode: 0o440\n  text: |\n    --- a\n"
    route = resource("Ingress", spec={"rules": [{"host": "shop.example.com"}]})
    listed = yaml.safe_dump(resource("List", items=[policy({}, {}), route]))
    output = post_renderer.adapted(f"---{other}---\n{listed}", ALLOWED, "copy")
    assert output.startswith(f"---{other}---\n")
    narrow, renamed = list(yaml.safe_load_all(output))[1]["items"]
    assert narrow["spec"]["egress"] == ALLOWED
    assert renamed["spec"]["rules"] == [{"host": "shop.example.com.copy.invalid"}]


def role(*verbs):
    return resource("ClusterRole", "role", rules=[{"resources": ["secrets"], "verbs": verbs}])


def binding(name):
    return resource("ClusterRoleBinding", roleRef={"name": name})


def granted(verb, resources, group="", scope=""):
    rules = [{"apiGroups": [group], "resources": [resources], "verbs": [verb]}]
    reference = {"kind": f"{scope}Role", "name": "app"}
    return [resource(f"{scope}Role", rules=rules), resource(f"{scope}RoleBinding", roleRef=reference)]


def marked(kind, key):
    return {**resource(kind), "metadata": {"name": "app", "annotations": {key: "true"}}}


KUBECONFIG = "clusters:\n- cluster: {server: https://prod}\ncontexts: []\n"
EVADES = "lets the copy change its NetworkPolicies or start pods"


@pytest.mark.parametrize(
    ("objects", "way"),
    [
        ([resource("Pod", spec={"hostNetwork": True})], "has `hostNetwork`"),
        (
            [resource("Pod", spec={"volumes": [{"hostPath": {"path": "/run/docker.sock"}}]})],
            "mounts /run/docker.sock",
        ),
        (
            [resource("CiliumNetworkPolicy", version="cilium.io/v2", spec={"egress": [{}]})],
            "has egress rules",
        ),
        ([binding("cluster-admin")], "lets the copy change other namespaces"),
        ([binding("role"), role("get", "delete")], "lets the copy change other namespaces"),
        ([binding("role"), role("get", "list")], ""),
        (granted("get", "nodes/proxy", scope="Cluster"), "lets the copy change other namespaces"),
        (granted("create", "tokenreviews", scope="Cluster"), ""),
        (granted("delete", "networkpolicies", "networking.k8s.io"), EVADES),
        (granted("create", "pods"), EVADES),
        (granted("patch", "deployments", "apps"), EVADES),
        (granted("*", "*", "*"), EVADES),
        ([resource("RoleBinding", roleRef={"kind": "ClusterRole", "name": "edit"})], EVADES),
        (granted("patch", "pods"), ""),
        (granted("update", "leases", "coordination.k8s.io"), ""),
        (granted("*", "*", "shop.example.com"), ""),
        ([resource("ConfigMap", data={"config": KUBECONFIG})], "has a kubeconfig"),
        ([resource("Secret", stringData={"jwt": "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhIn0.c2ln"})], ""),
        ([resource("Pod", spec={"volumes": [{"hostPath": {"path": "/etc"}}]})], "mounts /etc, and so"),
        ([resource("Pod", spec={"volumes": [{"hostPath": {"path": "/etc/localtime"}}]})], ""),
        ([resource("APIService")], "applies to the whole cluster"),
        ([marked("StorageClass", "storageclass.kubernetes.io/is-default-class")], "applies to the whole"),
        ([resource("StorageClass")], ""),
        ([resource("Pod", spec={"hostNetwork": False}), policy({}, {})], ""),
    ],
)
def test_the_ways_past_the_policies_are_found(objects, way):
    found = "".join(ways_out.find(objects, [("v1", "APIService"), ("v1", "StorageClass")]).values())
    assert found.startswith(way)
    assert bool(found) == bool(way)


def with_variable(**variable):
    return resource("Pod", spec={"containers": [{"image": "app", "env": [{"name": "TARGET", **variable}]}]})


@pytest.mark.parametrize(
    ("one", "way"),
    [
        (with_variable(valueFrom={"fieldRef": {"fieldPath": "status.hostIP"}}), "reads `status.hostIP`"),
        (with_variable(valueFrom={"fieldRef": {"fieldPath": "status.podIP"}}), ""),
        (with_variable(value="postgresql://app@10.0.0.5/shop"), "names 10.0.0.5, a machine"),
        (with_variable(value="http://[fd00::5]:9000"), "names fd00::5, a machine"),
        (with_variable(value="http://10.0.0.50:9000"), ""),
        (with_variable(value="10.0.0.6:5432"), ""),
        (resource("ConfigMap", data={"app.ini": "host = Worker.example.com"}), "names worker.example.com"),
        (resource("Pod", spec={"hostAliases": [{"ip": "10.0.0.5", "hostnames": ["db"]}]}), "names 10.0.0.5"),
        (resource("EndpointSlice", endpoints=[{"addresses": ["10.0.0.5"]}]), "names 10.0.0.5"),
    ],
)
def test_the_ways_to_a_pods_own_machine_are_found(one, way):
    machines = {"10.0.0.5", "10.0.0.6", "fd00::5", "worker.example.com"}
    found = "".join(own_machine.find([one], machines, [Destination("10.0.0.6", 5432)]).values())
    assert found.startswith(way)
    assert bool(found) == bool(way)


@pytest.mark.parametrize(
    ("address", "counts"), [("10.9.9.9", True), ("127.0.0.1", False), ("8.8.8.8", False)]
)
def test_any_private_address_may_be_a_machine_if_they_cannot_be_listed(address, counts):
    assert bool(own_machine.find([with_variable(value=f"{address}:80")], None, [])) == counts


def test_the_api_server_is_open_to_all_pods_only_if_an_operator_may_add_some():
    job = resource("Job", spec={"template": {"spec": {"containers": [{}]}}})
    bound = resource("RoleBinding", subjects=[{"kind": "Group", "name": "system:serviceaccounts"}])
    database = resource("Cluster", version="postgresql.cnpg.io/v1")
    jobs = {"matchExpressions": [{"key": "job-name", "operator": "Exists"}]}
    for objects, clients in (([job], []), ([job, bound], [jobs]), ([job, database], [{}])):
        assert api_access.clients(objects, "copy", lambda _: False) == clients


def test_the_hosts_outside_are_listed_without_passwords():
    secrets = ["postgres://a.b:12/3@db.example.com:5432/shop", "redis://a.b:1@cache", "pass.word:123"]
    values = [
        "https://api.example.com/v1",
        "kafka.prod.svc:9092",
        "s3://backups/a",
        "http://web.copy.svc",
        "web:80",
    ]
    objects = [
        resource("Service", "web"),
        resource(
            "Secret",
            data={str(n): base64.b64encode(text.encode()).decode() for n, text in enumerate(secrets)},
        ),
        resource("Pod", spec={"containers": [{"image": "x", "env": [{"value": value} for value in values]}]}),
    ]
    named = ways_out.named_outside(objects)
    assert list(map(str, named)) == [
        "db.example.com:5432",
        "api.example.com",
        "kafka.prod.svc:9092",
        "s3://backups",
    ]
    assert [one for one in named if Destination.parse("api.example.com:443").includes(one)] == [named[1]]


def test_a_pod_that_does_not_show_its_sockets_in_time_spoils_no_run(monkeypatch):
    asked = []

    def run_to_end(program, timeout, what):
        asked.append(program)
        raise DeadlineExceeded(f"waited {timeout} s for {what}")

    monkeypatch.setattr(attempts, "PodProgram", lambda cluster, where, *command, **options: where)
    monkeypatch.setattr(attempts, "run_to_end", run_to_end)
    running = client.V1ContainerState(running=client.V1ContainerStateRunning())
    container = client.V1ContainerStatus(
        name="app", image="", image_id="", ready=True, restart_count=0, state=running
    )
    pod = client.V1Pod(
        metadata=client.V1ObjectMeta(name="web-0"),
        spec=client.V1PodSpec(containers=[]),
        status=client.V1PodStatus(container_statuses=[container]),
    )
    cluster = SimpleNamespace(in_background=lambda work: None)
    pods = SimpleNamespace(listeners=[], cluster=cluster, namespace="copy", all=lambda: [pod])
    attempts.Attempts(None, pods, lambda pod, destination: False, "lab").look()
    assert asked == [("copy", "web-0", "app")]
