"""`laila lab check` on laila's chart and overlays, with laila's own clients in the nodes' pods."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

import pytest

from laila.selfcheck.chart import image_values
from tests.k8s.drills.release import IMAGE, REPORTS, run

K8S = Path(__file__).parents[2] / "k8s"


def check(*arguments: str) -> set[str]:
    """Run a check that must be ok, and return the kinds of the faults that it proved."""
    laila = Path(sys.executable).with_name("laila")
    result = json.loads(run(laila, "lab", "check", *arguments, "--json", "--out", REPORTS).stdout)
    assert result["driver"] == "kubernetes"
    return {re.split("[:@]", fault["spec"])[0] for fault in result["faults"]}


def overlay_with_test_image(name: str, directory: Path) -> str:
    """Return a copy of a topology in k8s/lab, with an overlay on top that only sets the image."""
    image = image_values(IMAGE)
    kustomization = {
        "resources": [os.path.relpath(K8S / "overlays" / name, directory)],
        "images": [{"name": "laila-node", "newName": image["repository"], "newTag": image["tag"]}],
    }
    (directory / "kustomization.yaml").write_text(json.dumps(kustomization))
    topology = directory / f"{name}.toml"
    topology.write_text((K8S / "lab" / topology.name).read_text().replace(f'"../overlays/{name}"', '"."'))
    return str(topology)


@pytest.mark.parametrize(
    ("name", "workloads", "fault"),
    [("replicated", "set:most=30:pause=0.3", "node-pool-upgrade"), ("shared-volume", "lock", "evict")],
)
def test_an_overlay(name: str, workloads: str, fault: str, tmp_path: Path) -> None:
    assert check(overlay_with_test_image(name, tmp_path), "--workloads", workloads, "--faults", fault) == {
        fault
    }


def test_the_chart_with_a_shared_volume() -> None:
    trial = "--workloads", "register", "--faults", "kill"
    assert check("shared-volume", "--driver", "kubernetes", "--image", IMAGE, *trial) == {"kill"}


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["replicated", "shared-volume"])
def test_the_standard_check_of_the_chart(name: str) -> None:
    assert check(name, "--driver", "kubernetes", "--image", IMAGE) >= {"pause", "evict"}
