"""The Helm chart without a cluster. It equals the overlays, so their policies hold for it too."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from api_server import ApiServer
from policies import HERE, PEERS, config_of
from policy_network import admits
from rendering import CHART, NAMESPACE, ROOT, Manifests, Thing, helm, matches, render, template

from laila.replication.raft.messages import MAX_MEMBERS
from tests.support.pages import blocks

pytestmark = pytest.mark.real

MONITORING = {
    "monitoring": {name: {"enabled": True} for name in ("serviceMonitor", "prometheusRule", "dashboard")}
}
HELM_ONLY = {
    "app.kubernetes.io/instance",
    "app.kubernetes.io/managed-by",
    "app.kubernetes.io/version",
    "helm.sh/chart",
    "helm.sh/resource-policy",
    "laila.cluster",
    "laila.topology",
    "namespace",
}


def without_helm(value: Any) -> Any:
    if isinstance(value, list):
        return [without_helm(item) for item in value]
    if isinstance(value, dict):
        kept = {key: without_helm(item) for key, item in value.items() if key not in HELM_ONLY}
        return {key: item for key, item in kept.items() if (key, item) != ("annotations", {})}
    return value


def comparable(manifests: Manifests) -> dict[tuple[str, str], Thing]:
    """The objects, with the nodes' environment as the kubelet computes it."""
    m = manifests.copy()
    m.node["env"] = m.environment("laila-0", {})
    m.node.pop("envFrom", None)
    return {
        (thing["kind"], thing["metadata"]["name"]): without_helm(thing)
        for thing in m.things
        if thing["kind"] != "ConfigMap"
    }


def leaves(value: Any) -> list[Any]:
    if isinstance(value, dict):
        value = list(value.values())
    return [leaf for item in value for leaf in leaves(item)] if isinstance(value, list) else [value]


@pytest.mark.smoke
@pytest.mark.parametrize("major", [3, 4])
@pytest.mark.parametrize("topology", ["replicated", "shared-volume"])
def test_the_overlays_equal_the_chart(clusters: dict[str, Manifests], topology: str, major: int) -> None:
    assert comparable(template({"topology": topology}, major=major)) == comparable(clusters[topology])


def test_the_production_overlay_equals_the_documented_values(clusters: dict[str, Manifests]) -> None:
    (block,) = (block for block in blocks("docs/operate/kubernetes.md") if block.section == "Configure")
    repository, digest = clusters["production"].node["image"].split("@")
    values = yaml.safe_load(block.text) | {"image": {"repository": repository, "digest": digest}}
    assert comparable(template(values)) == comparable(clusters["production"])


def test_the_backup_component_equals_the_chart(k8s: Path) -> None:
    overlay = k8s / "overlays/backup"
    overlay.mkdir()
    (overlay / "kustomization.yaml").write_text(
        "resources: [../replicated]\ncomponents: [../../components/backup]"
    )
    m = Manifests(json.loads(json.dumps(render(overlay)).replace("$(POD_NAMESPACE)", NAMESPACE)))
    (container,) = m.one("CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    container["env"].remove(m.env[0])  # POD_NAMESPACE; the chart knows its namespace
    assert comparable(m) == comparable(template({"backup": {"enabled": True, "existingClaim": "backups"}}))


def test_an_nfs_export_becomes_a_volume_that_only_the_claim_can_take() -> None:
    export = {"server": "files.example.org", "path": "/exports/laila"}
    m = template(
        {"topology": "shared-volume", "sharedVolume": {"nfs": export | {"mountOptions": ["nfsvers=3"]}}}
    )
    volume, claim = m.one("PersistentVolume"), m.one("PersistentVolumeClaim")
    assert (volume["spec"]["nfs"], volume["spec"]["mountOptions"]) == (export, ["nfsvers=3"])
    assert volume["spec"]["claimRef"] == {"namespace": NAMESPACE, "name": claim["metadata"]["name"]}
    assert (claim["spec"]["volumeName"], claim["spec"]["storageClassName"]) == (
        volume["metadata"]["name"],
        "",
    )
    assert m.volume_of("/mnt/shared")["persistentVolumeClaim"] == {"claimName": claim["metadata"]["name"]}


@pytest.mark.parametrize(("kind", "port"), [("postgres", 5432), ("s3", 443)])
def test_one_value_makes_the_nodes_stateless(kind: str, port: int, api_server: ApiServer) -> None:
    m = template({"topology": kind}, kubeconfig=api_server.kubeconfig)
    config = config_of(m)
    place = f"{kind}:/run/secrets/server/url"
    assert list(map(str, config.pools)) == ["scratch=memory", f"cluster={place}"]
    assert m.environment("laila-0", {})["LAILA_STORE"] == place
    assert m.volume_of("/run/secrets/server")["secret"]["secretName"] == "laila-server"
    assert (config.replicas, config.statefulset, m.pod["automountServiceAccountToken"]) == ((), None, False)
    assert not {"volumeClaimTemplates", "lifecycle"} & {*m.nodes, *m.node}
    assert not m.all("Role") + m.all("PersistentVolumeClaim")
    assert m.all("Service") == template({}).all("Service")
    assert m.one("NetworkPolicy")["spec"]["egress"][2] == {"ports": [{"port": port, "protocol": "TCP"}]}
    test = json.dumps(m.one("Pod"))
    assert "--pool cluster" in test
    assert "replicas" not in test
    assert "laila-server" not in test


def test_monitoring_is_the_same_in_both_forms(observability: Manifests) -> None:
    chart = template(MONITORING)
    for rule in (rule for group in chart.one("PrometheusRule")["spec"]["groups"] for rule in group["rules"]):
        rule["expr"] = rule["expr"].replace(f'namespace="{NAMESPACE}", ', "")
    for thing in observability.things:
        assert without_helm(chart.one(thing["kind"])) == thing


@pytest.mark.parametrize("file", sorted((CHART / "ci").iterdir()), ids=lambda file: file.stem)
def test_no_value_is_ignored(file: Path) -> None:
    values = yaml.safe_load(file.read_text())
    things = template(values).things
    assert template(values, major=3).things == things
    rendered = json.dumps(things)
    assert [leaf for leaf in leaves(values) if json.dumps(leaf).strip('"') not in rendered] == []


def test_optional_objects_can_be_left_out() -> None:
    values = {name: {"enabled": False} for name in ("networkPolicy", "podDisruptionBudget")}
    values |= {name: {"create": False} for name in ("rbac", "serviceAccount")}
    assert {thing["kind"] for thing in template(values).things} == {"StatefulSet", "Service"}
    shared = template({"topology": "shared-volume", "sharedVolume": {"existingClaim": "mine"}})
    assert not shared.all("PersistentVolumeClaim")
    assert shared.volume_of("/mnt/shared")["persistentVolumeClaim"] == {"claimName": "mine"}


@pytest.mark.parametrize("major", [3, 4])
def test_openshift_may_choose_the_ids(major: int) -> None:
    ids = dict.fromkeys(["runAsUser", "runAsGroup", "fsGroup"])
    assert not ids.keys() & template({"podSecurityContext": ids}, major=major).pod["securityContext"]


def test_two_releases_stay_apart(api_server: ApiServer) -> None:
    shop, other = (template(MONITORING, name, kubeconfig=api_server.kubeconfig) for name in ("shop", "laila"))
    assert all(thing["metadata"]["name"].startswith("shop-laila") for thing in shop.things)
    assert not re.search(r"(?<!shop-)laila-(peers|secret|\d\.laila)", json.dumps(shop.things))

    policy = shop.one("NetworkPolicy")["spec"]
    selectors = [{"matchLabels": service["spec"]["selector"]} for service in shop.all("Service")]
    selectors += [
        shop.nodes["selector"],
        shop.one("PodDisruptionBudget")["spec"]["selector"],
        policy["podSelector"],
    ]
    for selector in selectors:
        assert matches(selector, shop.pod_labels)
        assert not matches(selector, other.pod_labels)
        assert not matches(selector, shop.one("Pod")["metadata"]["labels"])
    for release in (shop, other):
        for labels in (release.pod_labels, release.one("Pod")["metadata"]["labels"]):
            assert admits(policy, "ingress", HERE, labels, PEERS, HERE) is (release is shop)


def test_alerts_see_only_their_release() -> None:
    groups = template(MONITORING, "shop").one("PrometheusRule")["spec"]["groups"]
    for rule in (rule for group in groups for rule in group["rules"]):
        selectors = re.findall(r"\b(?:up|laila_[\w:]+|kube\w+)\b(\{[^}]*\})?", rule["expr"])
        assert selectors
        assert all(NAMESPACE in selector and "shop-laila" in selector for selector in selectors), rule


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replicas": 5}, "replicas"),
        ({"replicaCount": 0}, "replicaCount"),
        ({"replicaCount": MAX_MEMBERS + 1}, "replicaCount"),
        ({"topology": "shared"}, "shared-volume"),
        ({"sharedVolume": {"nfs": {"server": "files"}}}, "needs topology=shared-volume"),
        ({"image": {"repository": "laila-node:dev"}}, "repository"),
        ({"image": {"tag": 1.0}}, "tag.*string"),  # would deploy the tag 1
        ({"image": {"tag": 0o123456}}, "tag.*string"),
        ({"env": {"MY_VERSION": 1.10}}, "MY_VERSION.*string"),
        ({"env": {"LAILA_AWAIT_NAMES": True}}, "LAILA_AWAIT_NAMES.*string"),
        ({"env": {"LAILA_GRACE": "2m"}}, "LAILA_GRACE"),  # the pod would be killed before its end
        ({"persistence": {"size": "10GB"}}, "size"),
        ({"networkPolicy": {"apiServer": {"ports": []}}}, "ports"),  # would open every port
        ({"fullnameOverride": "x" * 46}, "at most 45"),
        ({"backup": {"enabled": True}}, "one destination"),
        ({"backup": {"enabled": True}, "topology": "shared-volume"}, "needs topology=replicated"),
        ({"backup": {"s3": {"url": "s3://key:secret@bucket"}}}, "url"),  # would show in the pod's spec
    ],
)
def test_bad_values_are_refused(values: Thing, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        template(values)


@pytest.mark.parametrize("text", ["1.0", "0123456"])
def test_a_string_that_looks_like_a_number_stays_as_it_was_written(text: str) -> None:
    values = {"image": {"tag": text}, "env": {"MY_ID": text}, "serviceAccount": {"name": text}}
    (nodes,) = (thing for thing in template(values).things if thing["kind"] == "StatefulSet")
    pod = nodes["spec"]["template"]["spec"]
    assert pod["serviceAccountName"] == text
    assert pod["containers"][0]["image"] == f"laila-node:{text}"
    assert {"name": "MY_ID", "value": text} in pod["containers"][0]["env"]


@pytest.mark.parametrize("count", [1, 2, MAX_MEMBERS])
def test_scaling_restarts_no_pod(count: int) -> None:
    assert template({"replicaCount": count}).nodes["template"] == template({}).nodes["template"]


def test_the_published_chart_names_the_published_image(tmp_path: Path) -> None:
    """If this fails after a new version in pyproject.toml, change Chart.yaml too."""
    helm()  # skips where there is none
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    subprocess.run(
        [ROOT / "tools/release/chart", "registry.example.org/node", tmp_path], check=True, timeout=60
    )
    published = template(MONITORING, chart=tmp_path / f"laila-{version}.tgz")
    assert published.node["image"] == f"registry.example.org/node:{version}"
    assert published.one("PrometheusRule")["spec"]["groups"]


@pytest.mark.parametrize("values", [{}, {name: {"fullnameOverride": name} for name in ("orders", "cache")}])
def test_two_copies_in_one_parent_stay_apart(values: Thing, tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/laila")
    copies = [{"name": "laila", "version": "*", "alias": alias} for alias in ("orders", "cache")]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": copies}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    shop = template(values, "shop", chart=tmp_path)
    names = [(thing["kind"], thing["metadata"]["name"]) for thing in shop.things]
    assert len(set(names)) == len(names)
    pods = [thing["spec"]["template"]["metadata"]["labels"] for thing in shop.all("StatefulSet")]
    selectors = [{"matchLabels": thing["spec"]["selector"]} for thing in shop.all("Service")]
    selectors += [
        thing["spec"]["selector"] for thing in (*shop.all("StatefulSet"), *shop.all("PodDisruptionBudget"))
    ]
    selectors += [thing["spec"]["podSelector"] for thing in shop.all("NetworkPolicy")]
    assert [sum(matches(selector, labels) for labels in pods) for selector in selectors] == [1] * 10


def test_a_common_label_of_kustomize_shuts_nobody_out(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "k8s", tmp_path / "k8s")
    overlay = {
        "resources": ["k8s/overlays/replicated"],
        "components": ["k8s/components/backup"],
        "labels": [{"pairs": {"team": "shop"}, "includeSelectors": True}],
    }
    (tmp_path / "kustomization.yaml").write_text(yaml.safe_dump(overlay))
    policies = {
        thing["metadata"]["name"]: thing["spec"] for thing in Manifests(render(tmp_path)).all("NetworkPolicy")
    }
    system = {"kubernetes.io/metadata.name": "kube-system"}
    for policy in policies.values():
        assert admits(policy, "egress", system, {"k8s-app": "kube-dns"}, 53, HERE)
    assert admits(policies["laila"], "ingress", HERE, {"laila.peer": "allowed"}, PEERS, HERE)
