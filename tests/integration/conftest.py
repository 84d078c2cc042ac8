"""The deployments that we ship. Each test of this folder runs on every deployment that makes its promise.

The tests of one deployment run one after another, so laila's plugin gives them the same nodes.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from laila.testing import Lab

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
PEERING = "symmetric_peering"
LOCKING = "file_locking"
REPLICAS = "replica_consistency"
AGENTS = "artifacts_and_agents"
ADDRESS = "one_address"
TEAM = "a_teams_applications"
SMOKE = (PEERING, LOCKING, REPLICAS)
"""The promises that come first. A plain `./tools/test` checks only these."""


@dataclass(frozen=True)
class Deployment:
    name: str
    driver: str
    topology: str
    """A built-in topology, or a file relative to the repository."""
    promises: tuple[str, ...]


DEPLOYMENTS = (
    Deployment("processes", "process", "promises", (PEERING, LOCKING, REPLICAS, ADDRESS, TEAM)),
    Deployment(
        "compose-replicated",
        "compose",
        "compose/replicated.yaml",
        (PEERING, LOCKING, REPLICAS, AGENTS, ADDRESS, TEAM),
    ),
    Deployment("compose-shared-volume", "compose", "compose/shared-volume.yaml", (PEERING, LOCKING)),
    Deployment(
        "compose-stateless", "compose", "compose/stateless.toml", (PEERING, LOCKING, AGENTS, ADDRESS, TEAM)
    ),
    Deployment("seaweedfs", "process", "tests/integration/s3.toml", (AGENTS, TEAM)),
    Deployment("LailaCluster", "testcontainers", "", (PEERING, REPLICAS, ADDRESS)),
    Deployment(
        "chart-replicated",
        "kubernetes",
        "k8s/lab/chart-replicated.toml",
        (PEERING, LOCKING, REPLICAS, ADDRESS),
    ),
    Deployment("chart-shared-volume", "kubernetes", "k8s/lab/chart-shared-volume.toml", (PEERING, LOCKING)),
    Deployment(
        "overlay-replicated", "kubernetes", "k8s/lab/replicated.toml", (PEERING, LOCKING, REPLICAS, ADDRESS)
    ),
    Deployment("overlay-shared-volume", "kubernetes", "k8s/lab/shared-volume.toml", (PEERING, LOCKING)),
)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    promise = metafunc.definition.path.stem.removeprefix("test_")
    parameters = [
        pytest.param(deployment, id=deployment.name, marks=marks_of(deployment, promise))
        for deployment in DEPLOYMENTS
        if promise in deployment.promises
    ]
    metafunc.parametrize("deployment", parameters)


def marks_of(deployment: Deployment, promise: str) -> list[pytest.MarkDecorator]:
    if deployment.driver == "kubernetes":
        return [pytest.mark.real, pytest.mark.kubernetes, pytest.mark.xdist_group(deployment.name)]
    marks = [pytest.mark.real, pytest.mark.long]
    if promise in SMOKE:
        marks.append(pytest.mark.smoke)
    if deployment.driver == "process":
        return [*marks, pytest.mark.xdist_group(deployment.name)]
    return [*marks, pytest.mark.container, pytest.mark.xdist_group(f"container {deployment.name}")]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the tests of this folder by deployment instead of by file."""
    own = [item for item in items if item.path.parent == HERE]
    ordered = iter(sorted(own, key=lambda item: DEPLOYMENTS.index(item.callspec.params["deployment"])))
    items[:] = [next(ordered) if item.path.parent == HERE else item for item in items]


@pytest.fixture
def lab(deployment: Deployment, request: pytest.FixtureRequest) -> Lab:
    """The plugin's `lab`, on the test's deployment. With a single deployment, `@pytest.mark.lab(FILE)` is enough."""
    if deployment.driver in ("compose", "testcontainers"):
        request.getfixturevalue("engine")
    if deployment.driver == "testcontainers":
        return request.getfixturevalue("adopted_cluster")
    topology = deployment.topology
    if deployment.name == "compose-stateless":
        topology = request.getfixturevalue("project_with_server") / topology
        request.getfixturevalue("monkeypatch").setenv(
            "LAILA_LAB_USE_REAL_STORAGE", "1"
        )  # the server is outside
    elif deployment.name == "seaweedfs":
        topology = request.getfixturevalue("project_with_s3") / topology
    elif deployment.driver == "compose":
        topology = ROOT / topology
    elif deployment.driver == "kubernetes":
        topology = request.getfixturevalue("manifests") / topology
    request.applymarker(pytest.mark.lab(topology, driver=deployment.driver))
    return request.getfixturevalue("lab")


@pytest.fixture
def s3_address(deployment: Deployment, request: pytest.FixtureRequest) -> str | None:
    """The address of the pool behind the nodes, if that is on S3."""
    return request.getfixturevalue("seaweedfs_pool") if deployment.name == "seaweedfs" else None


@pytest.fixture(scope="package")
def adopted_cluster() -> Iterator[Lab]:
    from laila.testing.containers import LailaCluster

    with LailaCluster() as cluster, Lab.adopt(cluster.nodes) as lab:
        yield lab


@pytest.fixture(scope="session")
def engine() -> None:
    """Skip the test on a machine without containers. In CI it must run."""
    if os.environ.get("CI"):
        return
    if not shutil.which("docker") or subprocess.run(["docker", "version"], capture_output=True).returncode:
        pytest.skip("needs a container engine: run ./tools/setup")


@pytest.fixture(scope="session")
def project_with_server(postgres_for_containers: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a copy of compose/ that has the address of a PostgreSQL server, as an operator's copy would."""
    directory = tmp_path_factory.mktemp("project")
    address = shutil.copytree(ROOT / "compose", directory / "compose") / "server.txt"
    address.write_text(postgres_for_containers)
    address.chmod(0o644)
    server = urlsplit(postgres_for_containers).netloc.rpartition("@")[2]
    address.with_name("stateless.toml").write_text(f'compose = "stateless.yaml"\nreachable = ["{server}"]\n')
    return directory


@pytest.fixture(scope="session")
def project_with_s3(seaweedfs_pool: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a copy of s3.toml, and the address of a SeaweedFS server beside it."""
    directory = tmp_path_factory.mktemp("project")
    copy = directory / HERE.relative_to(ROOT)
    copy.mkdir(parents=True)
    shutil.copy(HERE / "s3.toml", copy)
    (copy / "server.txt").write_text(seaweedfs_pool)
    return directory


@pytest.fixture(scope="session")
def manifests(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a copy of k8s/ that names the image in the test cluster, as an operator's copy would."""
    directory = tmp_path_factory.mktemp("manifests")
    copy = shutil.copytree(ROOT / "k8s", directory / "k8s")
    tag = json.dumps(os.environ["LAILA_TEST_IMAGE"].rpartition(":")[2])
    for file in (*copy.glob("overlays/*/kustomization.yaml"), *copy.glob("lab/chart-*.toml")):
        file.write_text(re.sub(r"(newTag: |tag = )\S+", rf"\g<1>{tag}", file.read_text()))
    return directory
