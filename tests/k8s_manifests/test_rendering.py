"""Every kustomization renders, and every object is one that the API servers of these versions know, field by field."""

from __future__ import annotations

import copy
import json
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from policy_network import admits
from rendering import (
    CHART,
    CLUSTERS,
    NAMESPACE,
    OBSERVABILITY,
    ROOT,
    Manifests,
    Thing,
    others,
    render,
    template,
)

from laila.cli.main import main

pytestmark = pytest.mark.real

VERSIONS = ("1.27", "1.36")
"""The oldest and the newest. A field that both know is in every version between them."""
FOREIGN = {
    "external-secrets": {"ExternalSecret"},
    OBSERVABILITY: {"ServiceMonitor", "PrometheusRule"},
}
"""Kinds of others, of which no schema is there."""
OURS = [
    "ConfigMap",
    "NetworkPolicy",
    "PodDisruptionBudget",
    "Service",
    "ServiceAccount",
    "StatefulSet",
]


_valid: set[tuple[str, str]] = set()


def validate(thing: Thing, version: str) -> None:
    """The overlays have most objects in common, and each is validated once."""
    if (key := (json.dumps(thing, sort_keys=True), version)) in _valid:
        return
    # the library takes the nearest older schema for a version that it does not have, and says which
    assert kubernetes_validate.validate(thing, version, strict=True) == version
    _valid.add(key)


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("name", [*CLUSTERS, *others()])
def test_every_object_is_valid(everything: dict[str, Manifests], name: str, version: str) -> None:
    foreign = []
    for thing in everything[name].things:
        try:
            validate(thing, version)
        except kubernetes_validate.SchemaNotFoundError:
            foreign.append(thing["kind"])
    assert set(foreign) == FOREIGN.get(name, set())


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("file", ["all-options", "shared-volume", "nfs-volume"])
def test_every_object_of_the_chart_is_valid(file: str, version: str) -> None:
    for thing in template(yaml.safe_load((CHART / f"ci/{file}-values.yaml").read_text())).things:
        if thing["kind"] not in FOREIGN[OBSERVABILITY]:
            validate(thing, version)


@pytest.mark.parametrize("version", VERSIONS)
def test_a_misspelt_field_is_found(clusters: dict[str, Manifests], version: str) -> None:
    """The schemas are strict, or the test above says nothing."""
    things = clusters["replicated"].things
    for thing in things:
        broken = copy.deepcopy(thing)
        broken["colour"] = "blue"
        with pytest.raises(kubernetes_validate.ValidationError):
            validate(broken, version)
    broken = clusters["replicated"].copy()
    broken.node["readinessProbe"]["httpGet"]["port_"] = 1
    with pytest.raises(kubernetes_validate.ValidationError):
        validate(broken.one("StatefulSet"), version)


def test_clusters_have_these_objects_and_no_others(clusters: dict[str, Manifests]) -> None:
    more = {"shared-volume": ["PersistentVolumeClaim"], "external-secrets": ["ExternalSecret"]}
    for name, manifests in clusters.items():
        wanted = sorted({*OURS, *more.get(name, [])})
        if "LAILA_REPLICAS" in manifests.settings:
            wanted = sorted([*wanted, "Service", "Role", "RoleBinding"])
        assert sorted(thing["kind"] for thing in manifests.things) == wanted, name


def test_every_overlay_is_a_cluster_that_is_tested() -> None:
    overlays = {f"overlays/{path.name}" for path in (ROOT / "k8s/overlays").iterdir()}
    assert overlays <= set(CLUSTERS.values())
    assert OBSERVABILITY in others()


def test_the_job_of_workers_is_valid_and_reaches_the_nodes_of_the_chart() -> None:
    job = yaml.safe_load((ROOT / "k8s/examples/workers.yaml").read_text())
    for version in VERSIONS:
        validate(job, version)
    pod = job["spec"]["template"]
    chart = template({})
    policy = chart.one("NetworkPolicy")["spec"]
    namespace = {"kubernetes.io/metadata.name": NAMESPACE}
    (port,) = chart.named("Service", "laila")["spec"]["ports"]
    assert {"name": "LAILA_STORE", "value": f"laila://laila:{port['port']}/cluster"} in pod["spec"][
        "containers"
    ][0]["env"]
    assert admits(policy, "ingress", namespace, pod["metadata"]["labels"], port["port"], namespace)
    assert pod["spec"]["securityContext"] == chart.pod["securityContext"]


def test_the_project_of_laila_init_is_valid_and_reaches_the_nodes_of_its_chart(tmp_path: Path) -> None:
    assert main(["init", "--kubernetes", str(tmp_path)]) == 0
    values = yaml.safe_load((tmp_path / "laila-cluster/values.yaml").read_text())
    chart = template(values, chart=tmp_path / "laila-cluster/chart")
    assert chart.things == template(values).things
    project = Manifests(render(tmp_path))
    for thing in project.things:
        validate(thing, VERSIONS[0])
    pod = project.one("Deployment")["spec"]["template"]
    assert pod["spec"]["containers"][0]["image"] == chart.node["image"]
    namespace = {"kubernetes.io/metadata.name": NAMESPACE}
    policy = chart.one("NetworkPolicy")["spec"]
    assert admits(policy, "ingress", namespace, pod["metadata"]["labels"], 7400, namespace)


def test_the_namespace_admits_restricted_pods_only() -> None:
    (namespace,) = yaml.safe_load_all((ROOT / "k8s/namespace.yaml").read_text())
    for version in VERSIONS:
        validate(namespace, version)
    assert namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"


def test_openshift_chooses_user_and_group(k8s: Path, tmp_path: Path) -> None:
    """With that component no uid is asked for, and the rest of the pod stays restricted."""
    place = k8s / "overlays" / "openshift"
    place.mkdir()
    kustomization = {
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "resources": ["../replicated"],
        "components": ["../../components/openshift"],
    }
    (place / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))
    m = Manifests(render(place))
    wanted = {
        "runAsNonRoot": True,
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    assert m.pod["securityContext"] == wanted
    for version in VERSIONS:
        for thing in m.things:
            validate(thing, version)
