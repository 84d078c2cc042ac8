"""All kustomizations, rendered once."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from api_server import ApiServer
from rendering import CLUSTERS, OBSERVABILITY, ROOT, Manifests, others, render


@pytest.fixture
def api_server(tmp_path: Path) -> Iterator[ApiServer]:
    with ApiServer(tmp_path / "kubeconfig") as server:
        yield server


@pytest.fixture(scope="session")
def k8s(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of k8s/, to which tests may add overlays."""
    return shutil.copytree(ROOT / "k8s", tmp_path_factory.mktemp("manifests") / "k8s")


@pytest.fixture(scope="session")
def clusters(k8s: Path) -> dict[str, Manifests]:
    return {name: Manifests(render(k8s / where)) for name, where in CLUSTERS.items()}


@pytest.fixture(scope="session")
def everything(clusters: dict[str, Manifests], k8s: Path) -> dict[str, Manifests]:
    """All that can be applied, by its name."""
    return {**clusters, **{place: Manifests(render(k8s / place)) for place in others()}}


@pytest.fixture(scope="session")
def observability(everything: dict[str, Manifests]) -> Manifests:
    return everything[OBSERVABILITY]
