"""What the lab reads from Kubernetes objects: storage that outlives them, their namespace, and the way in."""

from __future__ import annotations

import base64
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest
from kubernetes import client

from laila.errors import BadConfig
from laila.lab.drivers.deployment import Entrance
from laila.lab.drivers.kubernetes import manifests
from laila.lab.drivers.kubernetes.entrances import NodePort, OtherPod, past_policies, through_services
from laila.lab.drivers.kubernetes.manifests import Object
from laila.lab.drivers.kubernetes.storage import ClusterStorage

NODE = {"app.kubernetes.io/name": "laila", "app.kubernetes.io/component": "node"}
PORT = NodePort(7400, "peers", NODE, frozenset({7480, "status"}))
ONE_WRITER = ["ReadWriteOnce"]


def outliving(*objects: Object) -> list[str]:
    """In a cluster whose default class deletes, whose class `kept` retains, and whose class `disks` has a volume."""

    def storage_class(name: str, policy: str, **annotations: str) -> Any:
        metadata = client.V1ObjectMeta(
            name=name, annotations=annotations, creation_timestamp=datetime(2027, 1, 1, tzinfo=UTC)
        )
        return client.V1StorageClass(metadata=metadata, provisioner="any", reclaim_policy=policy)

    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    classes = [storage_class("standard", "Delete", **default), storage_class("kept", "Retain")]
    classes.append(storage_class("disks", "Delete"))
    spec = client.V1PersistentVolumeSpec(storage_class_name="disks", access_modes=ONE_WRITER)
    volumes = [client.V1PersistentVolume(metadata=client.V1ObjectMeta(name="disk-0"), spec=spec)]
    cluster = SimpleNamespace(
        request=lambda action, items: SimpleNamespace(items=items),
        api=client.ApiClient(),
        core=SimpleNamespace(list_persistent_volume=volumes),
        client=SimpleNamespace(StorageV1Api=lambda api: SimpleNamespace(list_storage_class=classes)),
    )
    return ClusterStorage(cluster).outliving(objects)


def claim(**spec: Any) -> Object:
    return {
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data"},
        "spec": {"accessModes": ONE_WRITER, **spec},
    }


def job(source: Object, **mount: Any) -> Object:
    pod = {
        "containers": [{"volumeMounts": [{"name": "data", **mount}]}],
        "volumes": [{"name": "data", **source}],
    }
    return {"kind": "CronJob", "spec": {"jobTemplate": {"spec": {"template": {"spec": pod}}}}}


NFS = {"nfs": {"server": "files", "path": "/export"}}


@pytest.mark.parametrize(
    ("resource", "found"),
    [
        (claim(), ""),
        (claim(storageClassName="disks"), "the prepared PersistentVolumes disk-0"),
        (claim(storageClassName="kept"), "the class kept, which retains them"),
        (claim(volumeName="mine"), "the PersistentVolume mine"),
        (
            {"kind": "StatefulSet", "spec": {"volumeClaimTemplates": [claim(storageClassName="disks")]}},
            "disk-0",
        ),
        (job({"ephemeral": {"volumeClaimTemplate": claim(storageClassName="kept")}}), "the class kept"),
        (
            {"kind": "PersistentVolume", "metadata": {"name": "a"}, "spec": NFS},
            "the NFS export files:/export",
        ),
        (job(NFS), "the NFS export files:/export"),
        (job(NFS, readOnly=True), ""),
        (job({"hostPath": {"path": "/srv"}}), "the machines' directory /srv"),
        (job({"emptyDir": {}}), ""),
    ],
)
def test_storage_that_outlives_the_namespace_is_found(resource: Object, found: str) -> None:
    assert [found in text for text in outliving(resource)] == ([True] if found else [])


def test_the_objects_may_define_a_class_but_not_name_an_unknown_one() -> None:
    own = {"kind": "StorageClass", "metadata": {"name": "own"}, "reclaimPolicy": "Retain"}
    assert outliving(own, claim(storageClassName="own")) == [
        "new volumes of the class own, which retains them"
    ]
    with pytest.raises(BadConfig, match="needs the storage class own, and the cluster has only: standard"):
        outliving(claim(storageClassName="own"))


@pytest.mark.parametrize(
    ("url", "is_refused"),
    [
        ("postgresql://app:pass@postgres/app", True),
        ("s3://key:secret@bucket?endpoint=http://minio:9000", True),
        ("postgresql://app:pass@laila:5432/app", False),
        ("postgresql://app:pass@postgres.prod.svc/app", False),
        ("s3://key:secret@bucket", False),
    ],
)
def test_a_server_of_the_real_namespace_is_refused(url: str, is_refused: bool) -> None:
    objects = [service(), {"kind": "Secret", "metadata": {"name": "server"}, "stringData": {"url": url}}]
    with pytest.raises(BadConfig, match="NAMESPACE.svc") if is_refused else nullcontext():
        manifests.require_local_servers(objects)


def service(name: str = "laila", target: int | str = "peers", port: int = 7400, **labels: str) -> Object:
    spec = {"selector": NODE | labels, "ports": [{"port": port, "targetPort": target}]}
    return {"kind": "Service", "metadata": {"name": name}, "spec": spec}


@pytest.mark.parametrize(
    "address", ["dns:laila.prod.svc:7400", "laila-0.laila.prod.svc.cluster.local", "laila.prod:7400"]
)
def test_an_own_service_in_another_namespace_is_refused(address: str) -> None:
    config_map = {"kind": "ConfigMap", "metadata": {"name": "node"}, "data": {"peers": address}}
    secret = {**config_map, "kind": "Secret", "data": {"peers": base64.b64encode(address.encode()).decode()}}
    for holder in (config_map, secret):
        with pytest.raises(BadConfig, match='`namespace = "prod"`'):
            manifests.require_local_addresses([service(), holder], "copy")
        manifests.require_local_addresses([service(), holder], "prod")
        manifests.require_local_addresses([service("other"), holder], "copy")


def test_only_the_services_for_the_port_are_ways_in() -> None:
    services = [
        service(),
        service("metrics", "status", 7480),
        service("typo", 7401, 80),
        service("theirs", app="shop"),
    ]
    entrance = through_services(
        PORT, services, [OtherPod("their-0", NODE | {"app": "shop"}, frozenset({7400}))]
    )
    assert (list(entrance.addresses), entrance.problem) == (["laila:7400", "typo:80"], "")
    entrance = through_services(PORT, services, [])
    assert entrance.problem == "the Service theirs selects no pod: the nodes lack the label app=shop"


def test_a_service_that_leads_elsewhere_is_tried_or_named() -> None:
    web = OtherPod("web", {"app": "web", "team": "shop"})
    for selector in (None, {"app": "web"}):
        stray = service()
        stray["spec"]["selector"] = selector
        assert list(through_services(PORT, [stray], [web]).addresses) == ["laila:7400"]
    mixed = service(target=7400)
    mixed["spec"]["selector"] = {"team": "shop"}
    port = replace(PORT, labels=NODE | {"team": "shop"})
    assert "also selects web" in through_services(port, [mixed], [web]).problem


def test_a_policy_that_lets_no_application_out() -> None:
    def policy(name: str, direction: str, selector: Object, **rules: Any) -> Object:
        spec = {"podSelector": {"matchLabels": selector}, "policyTypes": [direction], **rules}
        return {"metadata": {"name": name}, "spec": spec}

    label = {"laila.peer": "allowed"}
    policies = [
        policy("laila", "Ingress", NODE, ingress=[{"from": [{"podSelector": {"matchLabels": label}}]}])
    ]
    policies.append(policy("deny", "Egress", {}))
    shop = OtherPod("shop-1", label | {"app": "shop", "pod-template-hash": "1"})
    assert "deny lets no pod out" in past_policies(Entrance(""), PORT, policies, {}).not_checked
    assert "does not let shop-1 connect" in past_policies(Entrance(""), PORT, policies, {}, [shop]).problem
    policies.append(policy("shop", "Egress", {"app": "shop"}, egress=[{}]))
    assert past_policies(Entrance(""), PORT, policies, {}, [shop]).place == label | {"app": "shop"}


def entrance_past(*peers: Object, port: int = 7400) -> Entrance:
    rule = {"from": [{"podSelector": {"matchLabels": NODE}}, *peers], "ports": [{"port": port}]}
    spec = {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [rule]}
    return past_policies(
        Entrance(""), PORT, [{"metadata": {"name": "laila"}, "spec": spec}], {"team": "shop"}
    )


def test_the_policies_say_which_labels_an_application_needs() -> None:
    allowed = {
        "podSelector": {"matchExpressions": [{"key": "laila.peer", "operator": "In", "values": ["allowed"]}]}
    }
    backups = {"podSelector": {"matchLabels": NODE | {"app.kubernetes.io/component": "backup"}}}
    assert entrance_past(backups, allowed).place == {"laila.peer": "allowed"}
    assert "admits no application" in entrance_past(backups).problem
    any_node = {"podSelector": {"matchLabels": {"app.kubernetes.io/component": "node"}}}
    assert "admits no application" in entrance_past(any_node).problem
    assert "admits no application" in entrance_past(allowed, port=7480).problem
    assert entrance_past({"namespaceSelector": {"matchLabels": {"team": "shop"}}}) == Entrance(
        "a pod of its own"
    )
    elsewhere = entrance_past({"namespaceSelector": {"matchLabels": {"team": "other"}}})
    assert (elsewhere.problem, "outside the namespace" in elsewhere.not_checked) == ("", True)
