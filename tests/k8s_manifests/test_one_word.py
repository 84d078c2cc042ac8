"""Image, manifests, settings, compose and the lab's topologies say the same."""

from __future__ import annotations

import re

import image
import pytest
from policies import config_of
from rendering import ROOT, Manifests, quantity

from laila.lab.topology import Topology
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.nodes import laila_node
from laila.promises.system import UID

pytestmark = pytest.mark.real

TOPOLOGIES = {"replicated": replicated(), "shared-volume": shared_volume()}


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_overlays_and_topologies_say_the_same(clusters: dict[str, Manifests], name: str) -> None:
    """As many nodes with the same pools, replicas, shared volumes, memory and image."""
    m, topology = clusters[name], TOPOLOGIES[name]
    settings, places = m.settings, places_of(topology)
    assert m.nodes["replicas"] == len(topology.nodes)
    assert m.node["image"] == topology.image
    for node in topology.nodes:
        assert set(re.sub("laila://.*/", "replicated:", settings["LAILA_POOLS"]).split(",")) == {
            pool.text(places) for pool in laila_node(topology, node.name).pools
        }
        assert settings.get("LAILA_REPLICAS", "") == ",".join(
            one.text(places) for one in laila_node(topology, node.name).replicas
        )
    assert settings.get("LAILA_VOLUMES", "") == ",".join(volume.at for volume in topology.volumes)
    assert quantity(m.node["resources"]["limits"]["memory"]) >= topology.resources.memory_mib << 20
    assert quantity(m.node["resources"]["limits"]["cpu"]) == topology.resources.cpus


def places_of(topology: Topology) -> dict[str, str]:
    state = image.environment()["LAILA_STATE_DIR"]
    return {"state": state, **{volume.name: volume.at for volume in topology.volumes}}


def test_the_image_is_made_for_these_places(clusters: dict[str, Manifests]) -> None:
    """Settings of the manifests are the image's where it has them; what it makes for the node to write is mounted."""
    m, variables = clusters["replicated"], image.environment()
    for name in ("LAILA_LISTEN", "LAILA_STATUS", "LAILA_STATE_DIR"):
        assert m.settings[name] == variables[name]
    config = config_of(m)
    assert image.ports() == {config.listen.port, config.status.port}
    mounted = {*m.mounted(), *clusters["shared-volume"].mounted()}
    assert image.directories() <= mounted
    assert variables["HOME"] in mounted


def test_the_user_is_one_everywhere(clusters: dict[str, Manifests]) -> None:
    for m in clusters.values():
        assert m.pod["securityContext"]["runAsUser"] == image.user()[0] == UID


def test_the_guide_names_files_that_are_there() -> None:
    import re

    text = (ROOT / "docs/operate/kubernetes.md").read_text()
    named = set(re.findall(r"\bk8s/[\w./-]*[\w-]", text))
    assert {"k8s/chart", "k8s/overlays"} <= named
    for place in named:
        assert (ROOT / place).exists() or place.startswith("k8s/overlays/mine"), place
