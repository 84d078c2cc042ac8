"""What the built-in topologies become on Kubernetes. tests/k8s runs them."""

from __future__ import annotations

import pytest

from laila.errors import BadConfig
from laila.lab.run.plan import plan_check
from laila.lab.run.system import system_of
from laila.lab.topology import Topology
from laila.promises import steps, topologies
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.chart import image_values


def on(driver: str, topology: Topology) -> Topology:
    return system_of(topology).for_driver(topology, driver)


def step_keys(*checked: Topology) -> set[str]:
    return {step.key for topology in checked for step in plan_check(topology)[1].steps}


@pytest.mark.parametrize("name", ["replicated", "shared-volume"])
def test_a_built_in_topology_is_the_chart_only_on_kubernetes(name: str) -> None:
    built_in = topologies.load(name, 4)
    pods = on("kubernetes", built_in)
    assert pods.all_names == ("laila-0", "laila-1", "laila-2", "laila-3")
    assert (pods.source.set["topology"], pods.source.set["replicaCount"]) == (name, 4)
    assert not any(node.command for node in pods.nodes)
    assert on("kubernetes", pods).completed() == pods
    assert on("docker", built_in) == built_in


def test_pods_get_all_steps_but_those_that_they_cannot_have() -> None:
    built_in = replicated(), shared_volume()
    assert step_keys(*built_in) - step_keys(*(on("kubernetes", one) for one in built_in)) == steps.NOT_ON_PODS


def test_a_kind_of_volume_is_refused() -> None:
    with pytest.raises(BadConfig, match="omit --volume"):
        on("kubernetes", shared_volume(kind="sshfs"))


@pytest.mark.parametrize(
    ("image", "repository", "tag", "digest"),
    [
        ("node", "node", "latest", ""),
        ("host:5000/node", "host:5000/node", "latest", ""),
        ("host:5000/node:1@sha256:ab", "host:5000/node", "1", "sha256:ab"),
    ],
)
def test_an_image_becomes_values(image: str, repository: str, tag: str, digest: str) -> None:
    assert image_values(image) == {"repository": repository, "tag": tag, "digest": digest}
