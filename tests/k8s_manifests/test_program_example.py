"""The example of "Your programs" in docs/operate/kubernetes.md. tests/k8s runs it on a real cluster."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from rendering import Manifests, render, tree

from tests.support.pages import blocks

pytestmark = pytest.mark.real


def test_the_pod_is_restricted_and_can_read_the_secret(tmp_path: Path) -> None:
    (example,) = (block for block in blocks("docs/operate/kubernetes.md") if block.language == "yaml")
    overlay = tree(tmp_path / "k8s") / "overlays" / "mine"
    overlay.mkdir()
    (overlay / "my-program.yaml").write_text(example.text)
    (overlay / "kustomization.yaml").write_text(
        yaml.safe_dump({"resources": ["../replicated", "my-program.yaml"]})
    )
    manifests = Manifests(render(overlay))
    pod = manifests.one("Deployment")["spec"]["template"]["spec"]

    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    (container,) = pod["containers"]
    assert container["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
    }

    (secret,) = (volume["secret"] for volume in pod["volumes"] if "secret" in volume)
    assert secret["secretName"] == manifests.one("Secret")["metadata"]["name"]
    assert secret["defaultMode"] == 0o440
    assert pod["securityContext"]["fsGroup"], "without it the files of the secret belong to root's group"
