"""The built-in topologies on Kubernetes: the lab installs laila's Helm chart, as it would any other."""

from __future__ import annotations

from dataclasses import replace

from laila.errors import BadConfig
from laila.lab.topology import KubernetesSpec, NodeSpec, Topology
from laila.net.limits import Limits
from laila.system.files.shipped import CHART

RELEASE = "laila"
DEAD_AFTER = Limits().dead_after
"""A node's default `dead_after` in seconds, which pods have because the lab does not configure them."""


def from_chart(topology: Topology) -> Topology:
    """Return a built-in topology whose nodes are the chart's pods, `laila-0` and so on. Raises BadConfig."""
    if any(volume.networked for volume in topology.volumes):
        raise BadConfig("on Kubernetes the shared volume comes from the default storage class; omit --volume")
    count = len(topology.nodes)
    values = {"topology": topology.name, "replicaCount": count, "image": image_values(topology.image)}
    return replace(
        topology,
        nodes=tuple(
            NodeSpec(f"{RELEASE}-{number}", workload=f"statefulset/{RELEASE}", replica=number)
            for number in range(count)
        ),
        extra_nodes=(),
        dead_after=DEAD_AFTER,
        source=KubernetesSpec(chart=str(CHART), release=RELEASE, set=values, pod_security="restricted"),
    )


def image_values(image: str) -> dict[str, str]:
    """Split the name of an image into the fields of the chart's value `image`."""
    name, _, digest = image.partition("@")
    repository, colon, tag = name.rpartition(":")
    if not colon or "/" in tag:  # that colon belongs to a registry's port
        repository = name
        tag = "latest"
    return {"repository": repository, "tag": tag, "digest": digest}
