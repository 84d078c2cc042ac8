"""A copy reaches nothing outside its namespace. The outside is a server in another namespace of these tests."""

from __future__ import annotations

import json
import secrets
import subprocess
from contextlib import closing

import pytest

from laila.errors import BadConfig, LabError
from laila.lab.drivers import confinement
from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.lab.drivers.kubernetes.egress_policies import cluster_rights, enforcement
from laila.lab.drivers.kubernetes.egress_policies.policies import EgressPolicies
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.promises.topologies import load
from tests.k8s.drills.release import IMAGE
from tests.support.waiting import wait_until

pytestmark = pytest.mark.xdist_group("confinement")
SERVE = ["python3", "-um", "http.server", "8000"]
GET = "import sys, urllib.request; urllib.request.urlopen(sys.argv[1], timeout=float(sys.argv[2]))"
DIAL = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3]))"
SERVE_ZONE = """
import socket
name_server, readiness = (socket.create_server(("", port)) for port in (53, 8000))
while True:
    readiness.accept()[0].close()  # or the probes would fill its backlog within minutes
"""
RBAC = "rbac.authorization.k8s.io"


def kubectl(*arguments, stdin=""):
    return subprocess.run(
        ["kubectl", *arguments], input=stdin, capture_output=True, text=True, check=True
    ).stdout


def workload(name, command=SERVE, **pod):
    labels = {"app": name}
    container = {
        "name": name,
        "image": IMAGE,
        "command": command,
        "readinessProbe": {"tcpSocket": {"port": 8000}},
    }
    container["readinessProbe"]["periodSeconds"] = 1
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container], **pod}}
    template["spec"]["terminationGracePeriodSeconds"] = 0
    deployment = {"selector": {"matchLabels": labels}, "template": template}
    service = {"selector": labels, "ports": [{"port": 80, "targetPort": 8000}]}
    return [
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": deployment},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": service},
    ]


def policy(app, *rules):
    spec = {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": ["Egress"], "egress": rules}
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": app},
        "spec": spec,
    }


def address_of(namespace, service):
    return kubectl("get", "service", "-n", namespace, service, "-o", "jsonpath={.spec.clusterIP}")


def account(name, *rules):
    """A service account with a role."""
    metadata = {"name": name}
    binding = {
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": name},
        "subjects": [{"kind": "ServiceAccount", "name": name}],
    }
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata},
        {"apiVersion": f"{RBAC}/v1", "kind": "Role", "metadata": metadata, "rules": rules},
        {"apiVersion": f"{RBAC}/v1", "kind": "RoleBinding", "metadata": metadata, **binding},
    ]


def connects(lab, node, host, port, seconds):
    return lab.driver.exec(node, ["python3", "-c", DIAL, host, str(port), str(seconds)]).code == 0


@pytest.fixture(scope="module")
def outside():
    """A namespace with the Services `bucket` and `mock`, and `zone`, which stands for a name server."""
    namespace = f"laila-test-{secrets.token_hex(4)}"
    kubectl("create", "namespace", namespace)
    try:
        zone = workload("zone", ["python3", "-c", SERVE_ZONE], securityContext={"runAsUser": 0})
        zone[1]["spec"]["ports"] = [{"port": 53}]
        objects = "".join(map(json.dumps, workload("bucket") + workload("mock") + zone))
        kubectl("create", "-n", namespace, "-f-", stdin=objects)
        kubectl("wait", "-n", namespace, "--for=condition=Available", "deployment", "--all", "--timeout=180s")
        yield namespace
    finally:
        kubectl("delete", "namespace", namespace, "--wait=false")


def topology(folder, objects, keys="", source="manifests"):
    (folder / "app/templates").mkdir(parents=True, exist_ok=True)
    (folder / "app/Chart.yaml").write_text("{apiVersion: v2, name: app, version: 1.0.0}")
    for number, resource in enumerate(objects):
        (folder / f"app/templates/{number}.yaml").write_text(json.dumps(resource, indent=1))
    path = "app" if source == "chart" else "app/templates"
    (folder / "app.toml").write_text(f'{keys}\n[kubernetes]\n{source} = "{path}"\nselector = "app!=upload"\n')
    return load(str(folder / "app.toml"))


@pytest.mark.parametrize("source", ["manifests", "chart"])
def test_pods_reach_only_each_other_and_what_is_named_whatever_their_policies_allow(
    tmp_path, outside, source
):
    name_servers = {"ports": [{"port": 53, "protocol": "UDP"}]}
    objects = [*workload("plain"), *workload("open"), *workload("shut")]
    objects += [policy("open", {}), policy("shut", name_servers)]
    shape = topology(tmp_path, objects, f'reachable = ["mock.{outside}.svc:80"]', source)
    with LabController(shape, RunOptions(directory=tmp_path)) as lab:
        lab.start()

        def reaches(node, host, seconds):
            return lab.driver.exec(node, ["python3", "-c", GET, f"http://{host}", str(seconds)]).code == 0

        for node in ("plain-0", "open-0"):
            assert reaches(node, "shut", 20)
            assert reaches(node, f"mock.{outside}.svc", 20)
            assert not reaches(node, f"bucket.{outside}.svc", 2)
        assert not reaches("shut-0", "plain", 2), "the copy is as broken as its original"
    assert "GET" not in kubectl("logs", "-n", outside, "deployment/bucket")


def test_a_workload_that_needs_the_outside_is_not_called_broken(tmp_path, outside):
    job = {
        "restartPolicy": "Never",
        "containers": [
            {
                "name": "upload",
                "image": IMAGE,
                "command": ["python3", "-c", GET, f"http://bucket.{outside}.svc", "2"],
            }
        ],
    }
    spec = {"backoffLimit": 0, "template": {"spec": job}}
    upload = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "upload"}, "spec": spec}
    shape, plan = plan_check(topology(tmp_path, [*workload("web"), upload]), Plan(trial=False))
    with LabController(shape, RunOptions(directory=tmp_path)) as lab:
        result = lab.run(plan, last=True)
    assert result.verdict.value == "unknown"
    assert set(result.blocked) - {f"{address_of(outside, 'bucket')}:80"} == {f"bucket.{outside}.svc"}
    assert f"has kept the copy from reaching {', '.join(result.blocked)}" in result.sentence
    assert "GET" not in kubectl("logs", "-n", outside, "deployment/bucket")


def test_no_name_server_but_the_clusters_is_reached_and_the_attempt_is_listed(tmp_path, outside):
    zone = address_of(outside, "zone")
    dial = ["kubectl", "exec", "-n", outside, "deployment/mock", "--", "python3", "-c", DIAL, zone, "53", "5"]
    wait_until(lambda: subprocess.run(dial, check=False).returncode == 0, "the Service to lead to its pod")
    # It also waits for a Service of the copy that drops everything, which is not the lab's doing.
    program = f"""
import http.server, socket
clients = [socket.socket(), socket.socket(), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)]
for client, address in zip(clients, [("{zone}", 53), ("deaf", 80), ("::ffff:{zone}", 5353)]):
    client.setblocking(False)
    client.connect_ex(address)
http.server.test(http.server.SimpleHTTPRequestHandler, port=8000)
"""
    deaf = policy("deaf")
    deaf["spec"]["policyTypes"] = ["Ingress"]
    objects = [deaf, *reversed(workload("deaf")), *workload("web", ["python3", "-c", program])]
    with LabController(topology(tmp_path, objects), RunOptions(directory=tmp_path)) as lab:
        lab.start()
        assert not connects(lab, "web-0", zone, 53, 3)
        assert confinement.blocked(lab.driver) == [f"{zone}:53", f"{zone}:5353"]


def test_a_workload_that_needs_an_address_which_no_setting_shows_is_not_called_broken(tmp_path, outside):
    bucket = address_of(outside, "bucket")
    late = f"import time; time.sleep(5); {DIAL}"  # by then, the nodes are up
    container = {"name": "upload", "image": IMAGE, "command": ["python3", "-c", late, bucket, "80", "8"]}
    spec = {"backoffLimit": 0, "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}}
    upload = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "upload"}, "spec": spec}
    shape, plan = plan_check(topology(tmp_path, [*workload("web"), upload]), Plan(trial=False))
    with LabController(shape, RunOptions(directory=tmp_path)) as lab:
        result = lab.run(plan, last=True)
    assert (result.verdict.value, result.blocked) == ("unknown", (f"{bucket}:80",))


@pytest.mark.parametrize("source", ["manifests", "chart"])
def test_only_pods_with_a_token_and_a_binding_reach_the_api_server(tmp_path, source):
    objects = account("reader", {"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]})
    for name in ("bound", "open", "shut"):
        objects += workload(name, serviceAccountName="reader")
    objects += workload("tokenless", serviceAccountName="reader", automountServiceAccountToken=False)
    objects += [*workload("unbound"), policy("open", {}), policy("unbound", {})]
    objects.append(policy("shut", {"ports": [{"port": 80}]}))
    api = address_of("default", "kubernetes")
    with LabController(topology(tmp_path, objects, source=source), RunOptions(directory=tmp_path)) as lab:
        lab.start()
        for node in ("bound-0", "open-0"):
            assert connects(lab, node, api, 443, 20), node
        for node in ("tokenless-0", "unbound-0", "shut-0"):
            assert not connects(lab, node, api, 443, 2), node


def test_the_topology_can_open_the_api_server_to_all_pods(tmp_path):
    shape = topology(tmp_path, workload("web"), 'reachable = ["kubernetes.default.svc"]')
    with LabController(shape, RunOptions(directory=tmp_path)) as lab:
        lab.start()
        assert connects(lab, "web-0", "kubernetes.default.svc", 443, 20)


def test_nothing_is_installed_that_could_change_the_rest_of_the_cluster(tmp_path, outside):
    namespace = f"laila-test-{secrets.token_hex(4)}"
    kubectl("create", "serviceaccount", "-n", outside, "deployer")
    token = kubectl("create", "token", "-n", outside, "deployer")
    subject = f"--serviceaccount={namespace}:default"
    kubectl("create", "rolebinding", "-n", outside, "older", "--clusterrole=edit", subject)
    objects = [
        *workload("web"),
        *account("keeper", {"apiGroups": ["networking.k8s.io"], "resources": ["*"], "verbs": ["delete"]}),
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "ci"}, "stringData": {"ci": token}},
        {
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": namespace},
        },
    ]
    topology(tmp_path, objects)
    with (tmp_path / "app.toml").open("a") as file:
        print(f'namespace = "{namespace}"', file=file)
    with LabController(load(str(tmp_path / "app.toml")), RunOptions(directory=tmp_path)) as lab:
        with pytest.raises(BadConfig) as refusal:
            lab.start()
        assert lab.driver.leftovers() == []
    for way in (
        "rolebinding/keeper lets the copy change its NetworkPolicies",
        "secret/ci has a kubeconfig or a token",
        f"validatingwebhookconfiguration/{namespace} applies to the whole cluster",
        "rolebinding/older of the cluster lets the copy change other namespaces",
    ):
        assert way in str(refusal.value)


def test_a_user_who_may_not_list_bindings_cannot_open_the_api_server_unawares(tmp_path, outside):
    kubectl("create", "serviceaccount", "-n", outside, "nobody")
    config = json.loads(kubectl("config", "view", "--minify", "--flatten", "-o", "json"))
    config["users"][0]["user"] = {"token": kubectl("create", "token", "-n", outside, "nobody").strip()}
    (tmp_path / "kubeconfig").write_text(json.dumps(config))
    bound = workload("web", serviceAccountName="reader") + account("reader")
    with closing(Cluster(kubeconfig=str(tmp_path / "kubeconfig"))) as cluster:
        assert cluster_rights.ways_out(cluster, "copy", workload("web")) == {}
        assert "may not list" in cluster_rights.ways_out(cluster, "copy", bound)["serviceaccount/reader"]


@pytest.mark.parametrize("source", ["manifests", "chart"])
def test_nothing_is_installed_in_another_namespace(tmp_path, outside, source):
    _, role, binding = account("intruder")
    objects = [*workload("web"), role, {**binding, "metadata": {"name": "intruder", "namespace": outside}}]
    if source == "manifests":  # those of one namespace are moved
        objects[0]["metadata"]["namespace"] = "shop"
    with LabController(topology(tmp_path, objects, source=source), RunOptions(directory=tmp_path)) as lab:
        with pytest.raises(BadConfig, match=outside):
            lab.start()
        assert lab.driver.leftovers() == []


def test_nothing_is_installed_where_a_policy_has_no_effect(tmp_path, monkeypatch):
    monkeypatch.setattr(enforcement, "EFFECT_TIMEOUT", 10.0)
    monkeypatch.setattr(EgressPolicies, "create", lambda *_: None)
    with LabController(topology(tmp_path, workload("web")), RunOptions(directory=tmp_path)) as lab:
        with pytest.raises(LabError, match="the cluster does not enforce NetworkPolicies"):
            lab.start()
        assert kubectl("get", "deployments", "-n", lab.driver.namespace, "-o", "name") == ""


@pytest.mark.parametrize("way", ["`hostNetwork`", "a machine from which"])
def test_nothing_is_installed_if_a_pod_would_reach_its_machine(tmp_path, way):
    machine = kubectl("get", "nodes", "-o", "jsonpath={.items[0].status.addresses[0].address}")
    pod = {"hostNetwork": True}
    if way != "`hostNetwork`":
        pod = {"hostAliases": [{"ip": machine, "hostnames": ["bucket"]}]}
    shape = topology(tmp_path, workload("web") + workload("upload", **pod))
    with LabController(shape, RunOptions(directory=tmp_path)) as lab:
        with pytest.raises(BadConfig, match=rf'{way}.* `unconfined = \["deployment/upload"\]`'):
            lab.start()
        assert lab.driver.leftovers() == []
